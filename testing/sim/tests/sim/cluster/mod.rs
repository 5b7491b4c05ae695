//! [`SimCluster`], the one simulated cluster on which every profile runs.
//!
//! It starts the real daemons from a [`ClusterSpec`], and owns the network, the random faults, the
//! invariants and the history. A profile adds actors with [`SimCluster::spawn`], and lets time pass
//! through [`Scenario`]. Everything that happens follows from the seed.
//!
//! | file | contents |
//! | --- | --- |
//! | `spec.rs`, `daemons.rs` | the description of a cluster, and how its daemons are configured |
//! | `scenario.rs` | the driver loop |
//! | `control.rs` | what actors can ask of the cluster; the log |
//! | `hosts.rs` | processes on paused clocks; kills and power cuts |
//! | `net.rs`, `links.rs` | connections, delays and partitions; bandwidth and queues |
//! | `entropy.rs` | random bytes and the time of day |
//! | `faults.rs`, `corruption.rs` | random faults; flipped bits on a disk |
//! | `invariants/`, `history.rs` | what is checked after every step, and at the end |

mod control;
mod corruption;
mod daemons;
pub(crate) mod entropy;
mod faults;
mod history;
mod hosts;
pub(crate) mod invariants;
pub(crate) mod links;
mod net;
mod scenario;
mod spec;

pub(crate) use control::{Control, Order, wrapping_key};
pub(crate) use corruption::{CORRUPT_PAGES, flip_bit};
pub(crate) use daemons::{REPOSITORY, gateway_name};
pub(crate) use faults::{FaultBias, FaultSchedule, FaultTargets, Faults};
pub(crate) use history::{Coverage, Histories};
pub(crate) use hosts::{DiskCopy, Hosts, address, folder};
pub(crate) use net::{Host, Net, addr};
pub(crate) use scenario::Scenario;
pub(crate) use spec::{ClusterSpec, DEFAULT_POOL, DiskSpec, PoolSpec, SiteSpec};

use anyhow::{Context, Result};
use hosts::{Begin, STEP_NS};
use invariants::Invariants;
use links::Links;
use ogee_common::sim::{self, InjectedBug, SimEvent};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// What a profile starts from.
pub(crate) struct Setup {
    pub(crate) seed: u64,
    pub(crate) rng: StdRng,
    pub(crate) control: Control,
}

impl Setup {
    /// Makes the calling thread, which must be a new one, the thread of a simulation. The files of
    /// all hosts are created below `root`.
    pub(crate) fn new(seed: u64, bug: Option<InjectedBug>, root: &Path) -> Self {
        entropy::seed(seed);
        if let Some(bug) = bug {
            sim::inject(bug);
        }
        let mut rng = StdRng::seed_from_u64(seed);
        let control = Control::new(root, Net::new(rng.random()));
        Self { seed, rng, control }
    }
}

pub(crate) struct SimCluster {
    pub(crate) hosts: Hosts,
    pub(crate) rng: StdRng,
    pub(crate) control: Control,
    pub(crate) faults: Faults,
    /// One for each site, because all sites number their Raft groups alike.
    pub(crate) invariants: Vec<Invariants>,
    has_clock_drift: bool,
    /// The site of each daemon.
    sites: BTreeMap<Host, usize>,
    /// The hosts whose last order was [`Order::Run`].
    supervised: BTreeSet<Host>,
}

impl SimCluster {
    /// Starts all daemons and creates the pools.
    pub(crate) fn boot(setup: Setup, spec: &ClusterSpec) -> Result<Self> {
        let mut cluster = Self::start(setup, spec)?;
        cluster.create_pools()?;
        Ok(cluster)
    }

    /// Starts all daemons without letting any time pass. See [`Scenario::create_pools`].
    pub(crate) fn start(setup: Setup, spec: &ClusterSpec) -> Result<Self> {
        let Setup { rng, control, .. } = setup;
        let hosts = Hosts::new(control.net.clone(), control.root.clone());
        sim::set_ns(hosts.now);
        if spec.has_real_sizes {
            sim::use_real_sizes();
        }
        if spec.has_local_reads {
            control.net.enable_local_reads();
        }
        if let Some(queue_ms) = spec.link_queue_ms {
            control.net.set_links(Links::new(queue_ms));
        }
        control.lock().now_ms = hosts.now / STEP_NS;
        let mut cluster = Self {
            hosts,
            rng,
            faults: Faults::new(control.clone()),
            control,
            invariants: vec![],
            has_clock_drift: spec.has_clock_drift,
            sites: BTreeMap::new(),
            supervised: BTreeSet::new(),
        };
        spec.sites.iter().try_for_each(|site| cluster.add_site(site))?;
        Ok(cluster)
    }

    /// Starts the daemons of another site.
    pub(crate) fn add_site(&mut self, site: &SiteSpec) -> Result<()> {
        let number = self.invariants.len();
        self.invariants.push(Invariants::default());
        self.control.lock().sites.push(site.clone());
        for &host in &site.mds {
            self.add_daemon(number, host, daemons::mds(&self.control.root, site, host));
            self.hosts.start(host)?;
        }
        for pool in &site.pools {
            for disk in &pool.disks {
                self.install_disk(number, pool.name, disk)?;
                self.hosts.start(disk.host)?;
            }
        }
        for &host in &site.workers {
            self.install_worker(number, host);
            self.hosts.start(host)?;
        }
        for &host in &site.gateways {
            self.add_daemon(number, host, daemons::gateway(&self.control, number, host));
            self.hosts.start(host)?;
        }
        Ok(())
    }

    fn add_daemon(&mut self, site: usize, host: Host, begin: Begin) {
        let drifts = self.has_clock_drift && self.rng.random_bool(0.7);
        let clock_rate = if drifts { self.rng.random_range(0.98..1.02) } else { 1.0 };
        self.sites.insert(host, site);
        self.hosts.add(host, clock_rate, begin);
    }

    /// Prepares a chunkserver without starting it, and without making it a part of the site.
    pub(crate) fn install_disk(&mut self, site: usize, pool: &str, disk: &DiskSpec) -> Result<()> {
        let begin = daemons::chunkserver(&self.control.root, &self.control.site(site), pool, disk);
        self.add_daemon(site, disk.host, begin);
        match &disk.device {
            Some(device) => self.hosts.use_device(disk.host, device.clone()),
            None => Ok(()),
        }
    }

    /// Adds a chunkserver to a pool and starts it.
    pub(crate) fn add_disk(&mut self, site: usize, pool: usize, disk: DiskSpec) -> Result<()> {
        self.install_disk(site, self.control.site(site).pools[pool].name, &disk)?;
        self.hosts.start(disk.host)?;
        self.control.lock().sites[site].pools[pool].disks.push(disk);
        Ok(())
    }

    /// Powers a chunkserver off and removes it from its site, so that nothing starts it again.
    pub(crate) fn destroy_disk(&mut self, host: Host) -> Result<()> {
        for pool in self.control.lock().sites.iter_mut().flat_map(|site| &mut site.pools) {
            pool.disks.retain(|disk| disk.host != host);
        }
        self.hosts.power_off(host, &mut |_| 0)
    }

    /// Prepares a snapclone worker without starting it.
    pub(crate) fn install_worker(&mut self, site: usize, host: Host) {
        self.add_daemon(site, host, daemons::worker(&self.control, site, host));
    }

    /// Prepares an actor without starting it. Each start of its host calls `main`.
    pub(crate) fn install<F>(&mut self, host: Host, main: impl Fn() -> F + 'static)
    where
        F: Future<Output = Result<()>> + 'static,
    {
        self.hosts.add(host, 1.0, Box::new(move |_| Box::pin(main())));
    }

    /// Starts an actor. If a fault restarts its host, `main` is called again.
    pub(crate) fn spawn<F>(&mut self, host: Host, main: impl Fn() -> F + 'static) -> Result<()>
    where
        F: Future<Output = Result<()>> + 'static,
    {
        self.install(host, main);
        self.hosts.start(host)
    }

    /// Starts an actor whose host is never restarted.
    pub(crate) fn spawn_once(
        &mut self,
        host: Host,
        main: impl Future<Output = Result<()>> + 'static,
    ) -> Result<()> {
        let main = Cell::new(Some(Box::pin(main)));
        self.spawn(host, move || main.take().expect("this actor starts only once"))
    }

    /// The simulated time in milliseconds.
    pub(crate) const fn now(&self) -> u64 {
        self.hosts.now / STEP_NS
    }

    /// The folder that contains the files of a host.
    pub(crate) fn folder_of(&self, host: Host) -> std::path::PathBuf {
        folder(&self.control.root, host)
    }

    /// Cuts the power of a host, which loses a random part of what it had not flushed.
    pub(crate) fn power_off(&mut self, host: Host) -> Result<()> {
        self.hosts.power_off(host, &mut |changes| self.rng.random_range(0..=changes))
    }

    /// Ends all random faults that are open, and starts the daemons that they have stopped.
    pub(crate) fn heal(&mut self) -> Result<()> {
        self.faults.heal(&mut self.hosts)
    }

    /// Kills all daemons, which runs the offline check on the store of every chunkserver.
    pub(crate) fn shut_down(&mut self) -> Result<()> {
        let daemons = Vec::from_iter(self.sites.keys().copied());
        daemons.into_iter().try_for_each(|host| self.hosts.kill(host))
    }

    /// Carries out an order immediately. Actors use [`Control::order`] instead.
    pub(crate) fn obey(&mut self, host: Host, order: Order) -> Result<()> {
        self.supervised.remove(&host);
        match order {
            Order::Kill => self.hosts.kill(host)?,
            Order::Freeze => self.hosts.machine(host)?.frozen = true,
            Order::PowerOff => self.power_off(host)?,
            Order::Start => {
                self.hosts.machine(host)?.frozen = false;
                self.hosts.start(host)?;
            }
            Order::DelayFlushes { ms, count } => {
                self.hosts.faults(host)?.add(faults::delayed_flushes(0, count, ms));
            }
            Order::Stop => self.control.lock().asked_to_stop.extend([host]),
            Order::Run => {
                self.control.lock().asked_to_stop.remove(&host);
                self.hosts.machine(host)?.frozen = false;
                self.supervised.insert(host);
            }
            Order::CorruptPages => self.corrupt_pages(host)?,
            Order::Destroy => self.destroy_disk(host)?,
            Order::ExpectSalvage { copyset } => {
                self.invariants[self.sites[&host]].salvage_without_loss(copyset.into());
            }
            Order::AddDisk { site, pool } => self.add_disk(site, pool, DiskSpec::new(host))?,
        }
        Ok(())
    }

    /// Lets one millisecond pass, checks the invariants, and returns the events of that time.
    fn step(&mut self) -> Result<Vec<SimEvent>> {
        let orders = std::mem::take(&mut self.control.lock().orders);
        for (host, order) in orders {
            self.obey(host, order)?;
        }
        for host in &self.supervised {
            if !self.hosts.is_up(*host) {
                self.hosts.start(*host)?;
            }
        }
        self.faults.step(&mut self.hosts, &mut self.rng)?;
        self.control.lock().now_ms += 1;
        self.hosts.step()?;
        let mut events = vec![];
        for (host, event) in self.hosts.take_events() {
            self.control.net.note(invariants::parts(&event));
            let site = self.sites.get(&host).copied().unwrap_or(0);
            self.invariants[site].record(event).with_context(|| format!("on host {host}"))?;
            events.push(event);
        }
        Ok(events)
    }
}
