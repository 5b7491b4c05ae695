//! Hosts: each a process on a tokio runtime of its own with a paused clock, all on one thread, one
//! after the other, a millisecond at a time.
//!
//! Invariants: a host runs only in [`Hosts::step`], with its own network and disk; ending its
//! runtime drops every task at once, which is a SIGKILL; loss of power is that and the loss of what
//! was not flushed. Clocks of hosts run at slightly different rates. A disk can be copied at any
//! moment, since nobody runs then, and put back while its host is down.

use super::net::{self, Host, Net};
use anyhow::{Context, Result, ensure};
use ogee_chunkserver::store::{BLOCKS_FOLDER, check};
use ogee_common::sim::{self, SimEvent};
use ogee_disk::{DataDir, FaultPlan, MemStore, SimulatedDevice, SimulatedDisk};
use send_wrapper::SendWrapper;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// One step of time.
pub(crate) const STEP_NS: u64 = 1_000_000;

/// The time at which a simulation starts. It is well after 0, so that the initial lease of a fresh
/// replica has already expired.
pub(super) const START_NS: u64 = 1_000_000_000_000;

/// The main future of a process.
pub(crate) type ProcessMain = Pin<Box<dyn Future<Output = Result<()>>>>;

/// Creates the main future of a process, given how often its host has started before.
pub(crate) type Begin = Box<dyn Fn(u32) -> ProcessMain>;

struct Running {
    runtime: Runtime,
    main: JoinHandle<Result<()>>,
    start: Instant,
    steps: u64,
}

/// A host.
pub(crate) struct Machine {
    begin: Begin,
    begun: u32,
    running: Option<Running>,
    disk: SimulatedDisk,
    pub(super) device: Option<Arc<SimulatedDevice>>,
    /// Steps per step of the world.
    clock_rate: f64,
    behind: f64,
    /// It is stopped and does not run.
    pub(crate) frozen: bool,
    /// An injected failure may end its process.
    pub(crate) may_end: bool,
    /// Its process may refuse to start or to continue, in this run and in later ones: its disk is
    /// not what it should be.
    pub(crate) may_refuse: bool,
    /// Why its process last ended, if it was allowed to.
    pub(crate) last_error: Option<String>,
    /// The offline check may find bad pages.
    pub(crate) has_damaged_data: bool,
    /// The offline check may find anything.
    pub(crate) has_damaged_index: bool,
}

/// A host's disk as it was at some moment. Taking another copy or putting it back does not change
/// it.
pub(crate) struct DiskCopy {
    files: PathBuf,
    meta: MemStore,
}

/// All hosts.
pub(crate) struct Hosts {
    /// The network.
    pub(crate) net: Net,
    /// The world's time, nanoseconds.
    pub(crate) now: u64,
    machines: BTreeMap<Host, Machine>,
    /// Where the folders of all hosts lie, and copies of them.
    root: PathBuf,
    copies: u32,
    /// What the processes have recorded since the last [`Hosts::take_events`].
    events: Vec<(Host, SimEvent)>,
}

fn new_plan(device: Option<Arc<SimulatedDevice>>) -> Arc<FaultPlan> {
    let plan = device.map_or_else(FaultPlan::new, FaultPlan::on_device);
    plan.watch_power();
    plan
}

impl Hosts {
    /// None yet.
    pub(crate) fn new(net: Net, root: PathBuf) -> Self {
        Self { net, now: START_NS, machines: BTreeMap::new(), root, copies: 0, events: vec![] }
    }

    /// Adds a host with an empty disk that is not started.
    pub(super) fn add(&mut self, host: Host, clock_rate: f64, begin: Begin) {
        let disk = SimulatedDisk { faults: new_plan(None), meta: Arc::new(MemStore::new()) };
        let frozen = false;
        let may_end = false;
        let may_refuse = false;
        let machine = Machine {
            begin,
            begun: 0,
            running: None,
            disk,
            device: None,
            clock_rate,
            behind: 0.0,
            frozen,
            may_end,
            may_refuse,
            last_error: None,
            has_damaged_data: false,
            has_damaged_index: false,
        };
        self.machines.insert(host, machine);
    }

    /// Puts the files of a host that has not started yet on a device.
    pub(super) fn use_device(&mut self, host: Host, device: Arc<SimulatedDevice>) -> Result<()> {
        let machine = self.machine(host)?;
        machine.device = Some(device);
        machine.disk.faults = new_plan(machine.device.clone());
        Ok(())
    }

    /// The store that replaces RocksDB on a host.
    pub(crate) fn metadata_store(&mut self, host: Host) -> Result<Arc<MemStore>> {
        Ok(self.machine(host)?.disk.meta.clone())
    }

    /// Copies a host's disk as a process that was killed now would leave it.
    pub(crate) fn copy_disk(&mut self, host: Host) -> Result<DiskCopy> {
        self.copies += 1;
        let files = self.root.join(format!("copy-{}", self.copies));
        copy_folder(&folder(&self.root, host), &files)?;
        Ok(DiskCopy { files, meta: self.machine(host)?.disk.meta.copy() })
    }

    /// Gives a host that is down another disk: a copy, or an empty one.
    pub(crate) fn replace_disk(&mut self, host: Host, copy: Option<&DiskCopy>) -> Result<()> {
        ensure!(!self.is_up(host), "the disk of host {host} is in use");
        let files = folder(&self.root, host);
        if files.exists() {
            std::fs::remove_dir_all(&files).context("take a disk out")?;
        }
        if let Some(copy) = copy {
            copy_folder(&copy.files, &files)?;
        }
        let meta = Arc::new(copy.map_or_else(MemStore::new, |c| c.meta.copy()));
        let machine = self.machine(host)?;
        machine.disk = SimulatedDisk { faults: new_plan(None), meta };
        // An empty disk is started as one that was never used.
        machine.begun = if copy.is_none() { 0 } else { machine.begun.max(1) };
        Ok(())
    }

    /// The host.
    pub(crate) fn machine(&mut self, host: Host) -> Result<&mut Machine> {
        self.machines.get_mut(&host).context("no such host")
    }

    /// Whether its process runs.
    pub(crate) fn is_up(&self, host: Host) -> bool {
        self.machines.get(&host).is_some_and(|m| m.running.is_some())
    }

    /// Starts its process.
    pub(crate) fn start(&mut self, host: Host) -> Result<()> {
        self.net.power(host, true);
        let wire = self.net.wire(host);
        let machine = self.machine(host)?;
        if machine.running.is_some() {
            return Ok(());
        }
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build()?;
        let begun = machine.begun;
        machine.begun += 1;
        machine.frozen = false;
        machine.may_end = false;
        let main = inside(wire, &machine.disk.clone(), || {
            // All runtimes share this thread, so a process need not be `Send`.
            let main = SendWrapper::new((machine.begin)(begun));
            runtime.block_on(async { (tokio::spawn(main), Instant::now()) })
        });
        machine.running = Some(Running { runtime, main: main.0, start: main.1, steps: 0 });
        collect_events(&mut self.events, host);
        Ok(())
    }

    /// Kills its process.
    pub(crate) fn kill(&mut self, host: Host) -> Result<()> {
        let wire = self.net.wire(host);
        let machine = self.machine(host)?;
        let disk = machine.disk.clone();
        let running = machine.running.take();
        inside(wire, &disk, || drop(running));
        // Failures were of that run.
        machine.disk.faults.clear();
        collect_events(&mut self.events, host);
        self.check_chunk_store(host)
    }

    /// Runs the offline check on the disk of a host that is down, if it is a chunkserver's.
    fn check_chunk_store(&mut self, host: Host) -> Result<()> {
        let folder = folder(&self.root, host);
        let machine = self.machine(host)?;
        if machine.has_damaged_index || !folder.join(BLOCKS_FOLDER).exists() {
            return Ok(());
        }
        let dir = DataDir::open(&folder)?;
        let data = (!machine.has_damaged_data).then_some(&dir);
        let report = check::check(&*machine.disk.meta, data, |_, _| ())?;
        ensure!(
            report.is_consistent() && !report.bitmap_is_stale && report.bad_pages == 0,
            "the chunk store of host {host} fails its check: {report:?}"
        );
        Ok(())
    }

    /// Takes its power away: of what was not flushed, `survive(n)` of `n` changes remain.
    pub(crate) fn power_off(
        &mut self,
        host: Host,
        survive: &mut dyn FnMut(usize) -> usize,
    ) -> Result<()> {
        self.net.power(host, false);
        self.kill(host)?;
        let machine = self.machine(host)?;
        machine.disk.faults.power_cut(survive).context("cut the power")?;
        machine.device.iter().for_each(|device| device.drop_caches());
        machine.disk.faults = new_plan(machine.device.clone());
        machine.disk.meta.power_cut(survive(machine.disk.meta.deferred()));
        self.check_chunk_store(host)
    }

    /// A millisecond passes.
    ///
    /// # Errors
    /// A process ended that had no reason.
    pub(super) fn step(&mut self) -> Result<()> {
        self.now += STEP_NS;
        sim::set_ns(self.now);
        self.net.step(self.now);
        let mut ended = vec![];
        for (host, machine) in &mut self.machines {
            machine.behind += machine.clock_rate;
            let Some(running) = machine.running.as_mut().filter(|_| !machine.frozen) else {
                continue;
            };
            let wire = self.net.wire(*host);
            let disk = machine.disk.clone();
            let turns = machine.behind.floor();
            machine.behind -= turns;
            inside(wire, &disk, || {
                if turns > 20.0 {
                    // It was stopped: its clock jumps.
                    running.start += Duration::from_millis(turns_of(turns) - 1);
                    let gap = Duration::from_millis(turns_of(turns) - 1);
                    running.runtime.block_on(async { tokio::time::advance(gap).await });
                }
                for _ in 0..if turns > 20.0 { 1 } else { turns_of(turns) } {
                    running.steps += 1;
                    let until = running.start + Duration::from_millis(running.steps);
                    running.runtime.block_on(async { tokio::time::sleep_until(until).await });
                }
            });
            collect_events(&mut self.events, *host);
            if running.main.is_finished() {
                ended.push(*host);
            }
        }
        ended.into_iter().try_for_each(|host| self.ended(host))
    }

    /// Takes the recorded events, each with the host whose process recorded it.
    pub(super) fn take_events(&mut self) -> Vec<(Host, SimEvent)> {
        std::mem::take(&mut self.events)
    }

    fn ended(&mut self, host: Host) -> Result<()> {
        let machine = self.machine(host)?;
        let Some(running) = machine.running.as_mut() else { return Ok(()) };
        let result = running.runtime.block_on(&mut running.main);
        let allowed = machine.may_end || machine.may_refuse;
        self.kill(host)?;
        match result.context("a process panicked")? {
            Err(error) if !allowed => {
                Err(error.context(format!("the process of host {host} ended")))
            }
            ended => {
                self.machine(host)?.last_error = ended.err().map(|error| format!("{error:#}"));
                Ok(())
            }
        }
    }

    /// A plan of failures for its disk.
    pub(crate) fn faults(&mut self, host: Host) -> Result<Arc<FaultPlan>> {
        Ok(self.machine(host)?.disk.faults.clone())
    }
}

fn collect_events(events: &mut Vec<(Host, SimEvent)>, host: Host) {
    events.extend(sim::take_events().into_iter().map(|event| (host, event)));
}

#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)] // a small whole number
fn turns_of(turns: f64) -> u64 {
    turns as u64
}

fn inside<T>(
    wire: Arc<dyn ogee_network::net::Wire>,
    disk: &SimulatedDisk,
    work: impl FnOnce() -> T,
) -> T {
    ogee_network::net::use_wire(Some(wire));
    ogee_disk::simulate(Some(disk.clone()));
    let out = work();
    ogee_network::net::use_wire(None);
    ogee_disk::simulate(None);
    out
}

/// Copies a folder; holes of files stay holes.
fn copy_folder(from: &Path, to: &Path) -> Result<()> {
    let done = Command::new("cp")
        .args(["-a", "--sparse=always"])
        .args([from, to])
        .status()
        .context("start cp")?;
    ensure!(done.success(), "cp {} {}: {done}", from.display(), to.display());
    Ok(())
}

/// The folder of a host's files.
pub(crate) fn folder(root: &Path, host: Host) -> PathBuf {
    root.join(format!("host-{host}"))
}

/// Its address, as text.
pub(crate) fn address(host: Host) -> String {
    net::addr(host).to_string()
}
