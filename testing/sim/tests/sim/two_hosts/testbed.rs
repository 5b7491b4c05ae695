//! The machines of a world with two storage hosts, their faults, and the judgement at the end.
//!
//! A guest shares its machine's links, but outlives it. So each fault meets requests in flight.

use super::rivals;
use crate::disasters::MDS_GROUP;
use crate::faults::Faults;
use crate::hosts::{DiskCopy, Hosts, address};
use crate::invariants::{self, Invariants, history};
use crate::net::{Host, Net};
use crate::operator::{self, OperatorArgs, Task, TaskBoard};
use crate::world::{RunSummary, chunkserver_config, mds_config};
use anyhow::{Context, Result, ensure};
use ogee_chunkserver::ChunkserverConfig;
use ogee_client::Cluster;
use ogee_common::sim::{self, SimEvent};
use ogee_disk::{DiskOp, Fault, FaultRule};
use ogee_proto::mds as m;
use rand::RngExt;
use rand::rngs::StdRng;
use std::future::pending;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Machines 0 and 1 have disks.
pub(super) const ARBITER: usize = 2;
/// By machine.
const NODES: [Host; 3] = [1, 2, 3];
const FIRST_DISK: Host = 11;
const ARBITER_DISK: Host = 16;
const FIRST_GUEST: Host = 21;
const OPERATOR: Host = 31;
const GUEST_PAUSE_MS: u64 = 300;
const DISK_HANGS_FOR: Duration = Duration::from_secs(16);
const STATUS_POLL: Duration = Duration::from_millis(300);
const TIMEOUT_MS: u64 = 90_000;

struct Guest {
    host: Host,
    machine: usize,
    tasks: Arc<TaskBoard>,
    history: PathBuf,
    /// It may be fenced, so nobody counts its requests.
    is_rival: bool,
}

pub(super) struct Testbed<'a> {
    pub(super) hosts: Hosts,
    pub(super) rng: StdRng,
    faults: &'a mut Faults,
    root: PathBuf,
    invariants: Invariants,
    disks: Vec<Host>,
    guests: Vec<Guest>,
    rivals_stop: Arc<AtomicBool>,
    /// Membership entries that replicas have appended.
    memberships: u64,
    /// Only `ogee mds recover` would make the cluster whole again.
    has_lost_metadata: bool,
    steps: u64,
}

fn machine_of(disk: Host) -> usize {
    if disk == ARBITER_DISK { ARBITER } else { usize::from((disk - FIRST_DISK) % 2) }
}

impl<'a> Testbed<'a> {
    /// A whole cluster, with a guest on each storage machine.
    pub(super) fn start(
        root: &Path,
        disks: Host,
        faults: &'a mut Faults,
        mut rng: StdRng,
    ) -> Result<Self> {
        let hosts = Hosts::new(Net::new(rng.random()).with_local_clients(), root.to_owned());
        sim::set_ns(hosts.now);
        let mut bed = Self {
            hosts,
            rng,
            faults,
            root: root.to_owned(),
            invariants: Invariants::default(),
            disks: (FIRST_DISK..FIRST_DISK + disks).collect(),
            guests: vec![],
            rivals_stop: Arc::default(),
            memberships: 0,
            has_lost_metadata: false,
            steps: 0,
        };
        (0..NODES.len()).try_for_each(|machine| bed.add_machine(machine))?;
        bed.wait_for_disks()?;
        bed.operate("make the pool", |cluster| async move {
            let request = m::CreatePoolRequest { name: "default".into(), replicas: 2, copysets: 2 };
            Ok(cluster.mds().create_pool(request).await.map(drop)?)
        })?;
        (0..ARBITER).try_for_each(|machine| bed.add_guest(machine))?;
        bed.served_within(TIMEOUT_MS)?;
        bed.wait_until_whole()?;
        bed.pass(0..500)?;
        Ok(bed)
    }

    fn add_machine(&mut self, machine: usize) -> Result<()> {
        let clock_rate = self.rng.random_range(0.98..1.02);
        let root = self.root.clone();
        self.hosts.add(
            NODES[machine],
            clock_rate,
            Box::new(move |begun| {
                let config = mds_config(&root, &NODES, NODES[machine], begun);
                Box::pin(async { Ok(ogee_mds::run(config, pending()).await?) })
            }),
        )?;
        self.disks_of(machine).into_iter().try_for_each(|disk| self.add_disk(disk, clock_rate))
    }

    fn add_disk(&mut self, disk: Host, clock_rate: f64) -> Result<()> {
        let root = self.root.clone();
        self.hosts.add(
            disk,
            clock_rate,
            Box::new(move |_| {
                let host = format!("host-{}", machine_of(disk));
                let usual = chunkserver_config(&root, &NODES, disk);
                let config = ChunkserverConfig { zone: host.clone(), host, ..usual };
                Box::pin(async { Ok(ogee_chunkserver::run(config, pending()).await?) })
            }),
        )
    }

    pub(super) fn give_the_arbiter_a_disk(&mut self) -> Result<()> {
        self.disks.push(ARBITER_DISK);
        self.add_disk(ARBITER_DISK, 1.0)?;
        self.wait_for_disks()
    }

    fn wait_for_disks(&mut self) -> Result<()> {
        let disks = u32::try_from(self.disks.len())?;
        self.wait_for_status("all disks are up", move |status| status.chunkservers_up == disks)
    }

    /// Starts a guest, which makes its own volume.
    pub(super) fn add_guest(&mut self, machine: usize) -> Result<()> {
        self.add_client(machine, false)
    }

    /// Starts a rival on each storage machine.
    pub(super) fn add_rivals(&mut self) -> Result<()> {
        self.operate("make the rivals' volume", |cluster| async move {
            let path = rivals::VOLUME.to_owned();
            let size_bytes = u64::from(rivals::SECTORS) * 512;
            let request = m::CreateVolumeRequest { path, size_bytes, ..Default::default() };
            Ok(cluster.mds().create_volume(request).await.map(drop)?)
        })?;
        (0..ARBITER).try_for_each(|machine| self.add_client(machine, true))?;
        self.pass(200..1_000)
    }

    fn add_client(&mut self, machine: usize, is_rival: bool) -> Result<()> {
        let stop = self.rivals_stop.clone();
        let host = FIRST_GUEST + Host::try_from(self.guests.len())?;
        let tasks = Arc::<TaskBoard>::default();
        let history = self.root.join(format!("history-{host}"));
        self.guests.push(Guest {
            host,
            machine,
            tasks: tasks.clone(),
            history: history.clone(),
            is_rival,
        });
        let seed = self.rng.random();
        self.hosts.add(
            host,
            1.0,
            Box::new(move |_| {
                let args = OperatorArgs {
                    number: host.into(),
                    mds: NODES.map(address).into(),
                    seed,
                    file: history.clone(),
                    chunkservers: 0,
                    tasks: tasks.clone(),
                };
                let stop = stop.clone();
                Box::pin(async move {
                    match is_rival {
                        true => rivals::run(args, machine == 0, stop).await,
                        false => operator::guest(args, GUEST_PAUSE_MS, true).await,
                    }
                })
            }),
        )
    }

    pub(super) fn disks_of(&self, machine: usize) -> Vec<Host> {
        self.disks.iter().copied().filter(|disk| machine_of(*disk) == machine).collect()
    }

    fn daemons_of(&self, machine: usize) -> Vec<Host> {
        [vec![NODES[machine]], self.disks_of(machine)].concat()
    }

    fn note(&mut self, kind: &'static str, whom: &dyn std::fmt::Debug) {
        self.faults.note(self.hosts.now / 1_000_000, kind, whom);
    }

    /// Ends or hangs all daemons of a machine.
    pub(super) fn stop_machine(&mut self, machine: usize) -> Result<()> {
        let how = self.rng.random_range(0..3);
        self.note(["power", "kill", "freeze"][how], &machine);
        for host in self.daemons_of(machine) {
            match how {
                0 => self.hosts.power_off(host, &mut |n| self.rng.random_range(0..=n))?,
                1 => self.hosts.kill(host)?,
                _ => self.hosts.machine(host)?.frozen = true,
            }
        }
        Ok(())
    }

    /// Stops a storage machine, or leaves it half alive.
    pub(super) fn break_machine(&mut self, machine: usize) -> Result<()> {
        let disk = self.disks_of(machine)[0];
        match self.rng.random_range(0..6) {
            0 => {
                self.note("dead disk", &disk);
                self.hosts.kill(disk)?;
            }
            1 => {
                self.note("hung disk", &disk);
                self.hosts.faults(disk)?.add(FaultRule {
                    op: DiskOp::Sync,
                    path_contains: "segment-".to_owned(),
                    skip: 0,
                    times: 1,
                    fault: Fault::Delay(DISK_HANGS_FOR),
                });
            }
            2 => {
                // Its replicas become stale in full view of the guests.
                self.note("only guests reach", &machine);
                let own = self.daemons_of(machine);
                let others = [self.daemons_of(1 - machine), self.daemons_of(ARBITER)].concat();
                self.hold(&own, &others, Net::hold);
                self.hold(&others, &own, Net::hold);
            }
            _ => self.stop_machine(machine)?,
        }
        Ok(())
    }

    /// Breaks the link between two machines: one way or both, for all packets or for large ones.
    pub(super) fn cut(&mut self, from: usize, to: usize) {
        let [near, far] = [from, to].map(|machine| {
            let guests = self.guests.iter().filter(|guest| guest.machine == machine);
            Vec::from_iter(guests.map(|guest| guest.host).chain(self.daemons_of(machine)))
        });
        let only_large = self.rng.random_bool(0.3);
        let ways = self.rng.random_range(1..=2);
        for (senders, receivers) in [(&near, &far), (&far, &near)].into_iter().take(ways) {
            let kind = if only_large { "large packets lost" } else { "all packets lost" };
            self.note(kind, &(senders, receivers));
            self.hold(senders, receivers, if only_large { Net::hold_large } else { Net::hold });
        }
    }

    fn hold(&self, senders: &[Host], receivers: &[Host], how: fn(&Net, Host, Host)) {
        for from in senders {
            receivers.iter().for_each(|to| how(&self.hosts.net, *from, *to));
        }
    }

    pub(super) fn image_of_arbiter(&mut self) -> Result<DiskCopy> {
        self.hosts.copy_disk(NODES[ARBITER])
    }

    pub(super) fn restore_arbiter(&mut self, image: &DiskCopy) -> Result<()> {
        self.note("older image", &ARBITER);
        self.hosts.kill(NODES[ARBITER])?;
        self.hosts.replace_disk(NODES[ARBITER], Some(image))?;
        self.invariants.forget(MDS_GROUP);
        self.has_lost_metadata = true;
        self.revive(ARBITER)
    }

    pub(super) fn revive(&mut self, machine: usize) -> Result<()> {
        for host in self.daemons_of(machine) {
            self.hosts.machine(host)?.frozen = false;
            self.hosts.faults(host)?.clear();
            self.hosts.start(host)?;
        }
        Ok(())
    }

    pub(super) fn mend(&mut self) -> Result<()> {
        self.note("mended", &());
        self.hosts.net.mend();
        (0..NODES.len()).try_for_each(|machine| self.revive(machine))
    }

    fn step(&mut self) -> Result<()> {
        self.steps += 1;
        self.hosts.step()?;
        for event in sim::take_events() {
            self.memberships += u64::from(matches!(event, SimEvent::MembersAppended { .. }));
            self.hosts.net.note(invariants::parts(&event));
            self.invariants.record(event)?;
        }
        Ok(())
    }

    pub(super) fn pass(&mut self, ms: Range<u64>) -> Result<()> {
        (0..self.rng.random_range(ms)).try_for_each(|_| self.step())
    }

    /// Whether `is_done` became true in time.
    fn until(&mut self, limit_ms: u64, is_done: impl Fn(&Self) -> bool) -> Result<bool> {
        let end = self.steps + limit_ms;
        while self.steps < end && !is_done(self) {
            self.step()?;
        }
        Ok(is_done(self))
    }

    /// Stops within the next change of members or just after it, if one comes soon.
    pub(super) fn pass_until_members_change(&mut self) -> Result<()> {
        let before = self.memberships;
        self.until(7_000, |bed| bed.memberships > before)?;
        let longest = [2, 15, 700][self.rng.random_range(0..3)];
        self.pass(0..longest)
    }

    /// How many requests of each guest were answered.
    pub(super) fn requests(&self) -> Vec<u64> {
        self.guests.iter().filter(|it| !it.is_rival).map(|guest| guest.tasks.requests()).collect()
    }

    /// Each guest gets more answers than a lease could give it, and never waits longer than this.
    pub(super) fn served_within(&mut self, limit_ms: u64) -> Result<()> {
        let mut longest = 0;
        for _ in 0..6 {
            let began = self.steps;
            let before = self.requests();
            let is_served = |bed: &Self| bed.requests().iter().zip(&before).all(|(a, b)| a > b);
            ensure!(self.until(limit_ms, is_served)?, "a guest has waited for {limit_ms} ms");
            longest = longest.max(self.steps - began);
        }
        self.note("served after", &longest);
        Ok(())
    }

    /// Runs an operator's command to its end, on a machine with good links.
    fn operate<F>(
        &mut self,
        what: &str,
        command: impl Fn(Cluster) -> F + Copy + Send + 'static,
    ) -> Result<()>
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let main = move || async move {
            let work = command(operator::connect(NODES.map(address).into(), "operator")?);
            work.await
        };
        self.hosts.add(OPERATOR, 1.0, Box::new(move |_| Box::pin(main())))?;
        let has_ended = self.until(2 * TIMEOUT_MS, |bed| !bed.hosts.is_up(OPERATOR));
        ensure!(has_ended.with_context(|| what.to_owned())?, "{what}: it does not end");
        Ok(())
    }

    fn wait_for_status(
        &mut self,
        what: &str,
        is_so: impl Fn(&m::ClusterStatusReply) -> bool + Copy + Send + 'static,
    ) -> Result<()> {
        self.operate(what, move |cluster| async move {
            let began = ogee_common::clock::now();
            loop {
                let status = cluster.mds().cluster_status().await;
                if status.as_ref().is_ok_and(is_so) {
                    return Ok(());
                }
                ensure!(began.elapsed() < Duration::from_millis(TIMEOUT_MS), "{status:?}");
                tokio::time::sleep(STATUS_POLL).await;
            }
        })
    }

    pub(super) fn wait_for_problem(&mut self, kind: m::ProblemKind) -> Result<()> {
        self.wait_for_status("status names the problem", move |status| {
            status.problems.iter().any(|problem| problem.kind() == kind)
        })
    }

    /// Waits until status says that either machine may die.
    pub(super) fn wait_until_whole(&mut self) -> Result<()> {
        self.wait_for_status("the pool becomes whole", |status| {
            status.health() == m::Severity::Served
                && status.moves + status.moves_waiting + status.copysets_degraded == 0
        })
    }

    pub(super) fn take_out(&mut self, disk: Host) -> Result<()> {
        self.note("out", &disk);
        self.operate("take a disk out", move |cluster| async move {
            let all = cluster.mds().list_chunkservers().await?.chunkservers;
            let chunkserver = all.iter().find(|it| it.addr == address(disk)).context("no disk")?.id;
            Ok(cluster
                .mds()
                .set_out(m::SetOutRequest { chunkserver, out: true })
                .await
                .map(drop)?)
        })
    }

    pub(super) fn set_replicas(&mut self, count: u32) -> Result<()> {
        self.note("replicas", &count);
        self.operate("change the pool", move |cluster| async move {
            let name = "default".into();
            let request = m::SetPoolRequest { name, replicas: Some(count), copysets: None };
            Ok(cluster.mds().set_pool(request).await.map(drop)?)
        })
    }

    /// Mends everything, reads everything and compares the replicas.
    fn heal(&mut self) -> Result<()> {
        self.mend()?;
        self.wait_until_whole()?;
        self.rivals_stop.store(true, Ordering::Relaxed);
        for guest in &self.guests {
            guest.tasks.ask(Task::End);
        }
        let have_ended = |bed: &Self| bed.guests.iter().all(|guest| !bed.hosts.is_up(guest.host));
        ensure!(self.until(TIMEOUT_MS, have_ended)?, "a guest does not end");
        self.operate("compare the replicas", |cluster| async move {
            ogee_torture::replicas::compare(&cluster).await.map(drop)
        })
    }

    /// Heals the cluster if it can, and checks the history.
    pub(super) fn finish(mut self) -> Result<RunSummary> {
        if !self.has_lost_metadata {
            self.heal()?;
        }
        self.guests.iter().try_for_each(|guest| self.hosts.kill(guest.host))?;
        NODES.into_iter().chain(self.disks.clone()).try_for_each(|host| self.hosts.kill(host))?;
        let histories: Vec<_> = self.guests.into_iter().map(|guest| guest.history).collect();
        let checked = history::explained(|| ogee_torture::check_files(&histories))?;
        Ok(RunSummary {
            trace: self.hosts.net.trace(),
            operations: checked.operations,
            snapshots: checked.snapshots,
            faults: std::mem::take(&mut self.faults.counts),
            steps: self.steps,
        })
    }
}
