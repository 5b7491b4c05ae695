//! [`Control`], the handle through which simulated processes reach the cluster that runs them.
//!
//! A process cannot kill or start another one directly, because the cluster is in the middle of a
//! step while the process runs. It leaves an [`Order`] instead, which the cluster carries out before
//! the next step. The handle also outlives the cluster, so that the log and the history are still
//! available after a failure.

use super::daemons::REPOSITORY;
use super::history::Histories;
use super::hosts::{START_NS, STEP_NS, address};
use super::net::{Host, Net};
use super::spec::SiteSpec;
use anyhow::Result;
use ogee_client::encryption::{Keyring, WrappingKey};
use ogee_client::{Cluster, ClusterConfig};
use ogee_snapclone::{RepoLocation, Repositories};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// What the cluster shall do with the process of a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Order {
    Kill,
    /// Like SIGSTOP.
    Freeze,
    /// Kills the process and loses a random part of what it had not flushed.
    PowerOff,
    /// Thaws the process, or starts it once.
    Start,
    /// Thaws or starts the process, and starts it again whenever it exits by itself.
    Run,
    /// Like SIGTERM. Only gateways support it.
    Stop,
    /// Makes each of the next `count` flushes of its log take `ms` milliseconds longer.
    DelayFlushes {
        ms: u64,
        count: u64,
    },
    /// Flips one bit in a random half of the blocks that a chunkserver has checkpointed. On a
    /// simulated device, some of these blocks become unreadable instead.
    CorruptPages,
    /// Powers a chunkserver off and removes it from the cluster permanently.
    Destroy,
    /// Tells the invariants that this chunkserver will soon form the copyset alone, under a new
    /// replica id, and will then commit whatever it has flushed.
    ExpectSalvage {
        copyset: u32,
    },
    /// Adds a chunkserver with an empty disk on this host.
    AddDisk {
        site: usize,
        pool: usize,
    },
}

#[derive(Debug, Default)]
pub(super) struct ControlState {
    /// The simulated time in milliseconds.
    pub(super) now_ms: u64,
    /// The sites as they are now, with the disks that were added or destroyed since the start.
    pub(super) sites: Vec<SiteSpec>,
    pub(super) orders: Vec<(Host, Order)>,
    pub(super) are_faults_paused: bool,
    /// Gateways that have received [`Order::Stop`].
    pub(super) asked_to_stop: BTreeSet<Host>,
    /// Gateways that have begun to shut down and have not started again. Withdrawing the order
    /// does not interrupt a shutdown.
    pub(super) shutting_down: BTreeSet<Host>,
    counts: BTreeMap<&'static str, u32>,
    log: Vec<String>,
}

/// Clones share all state.
#[derive(Debug, Clone)]
pub(crate) struct Control {
    pub(crate) net: Net,
    pub(crate) histories: Histories,
    /// The folder that contains the files of all hosts.
    pub(super) root: PathBuf,
    state: Arc<Mutex<ControlState>>,
}

/// The key that wraps the data keys of all encrypted volumes.
pub(crate) fn wrapping_key() -> WrappingKey {
    WrappingKey::parse("main", &"5a".repeat(32), "the simulation").expect("the key is well-formed")
}

impl Control {
    pub(crate) fn new(root: &Path, net: Net) -> Self {
        Self { net, histories: Histories::new(root), root: root.to_owned(), state: Arc::default() }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, ControlState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The present description of a site.
    pub(crate) fn site(&self, site: usize) -> SiteSpec {
        self.lock().sites[site].clone()
    }

    /// The backup repository that all sites share.
    pub(crate) fn repository(&self) -> RepoLocation {
        let url = format!("file://{}", self.root.join("repository").display());
        RepoLocation { url, ..RepoLocation::default() }
    }

    /// The configuration of a client that has the encryption key and can read the repository.
    pub(crate) fn client_config(&self, site: usize, description: &str) -> ClusterConfig {
        let repositories = Repositories::new([(REPOSITORY.to_owned(), self.repository())]);
        ClusterConfig {
            mds: self.site(site).mds.into_iter().map(address).collect(),
            description: description.to_owned(),
            backups: Some(Arc::new(repositories)),
            keys: Keyring::default().with(wrapping_key()),
            ..ClusterConfig::default()
        }
    }

    /// Creates a client of a site. It must be called from within a simulated process.
    pub(crate) fn connect(&self, site: usize, description: &str) -> Result<Cluster> {
        Ok(Cluster::connect_lazy(self.client_config(site, description))?)
    }

    /// Has the cluster carry out `order` on each of the `hosts` before its next step.
    pub(crate) fn order(&self, hosts: &[Host], order: Order) {
        self.lock().orders.extend(hosts.iter().map(|host| (*host, order)));
    }

    /// Whether a gateway is in the middle of an orderly shutdown.
    pub(crate) fn is_any_gateway_stopping(&self) -> bool {
        !self.lock().shutting_down.is_empty()
    }

    /// Pauses or resumes the random faults. Pausing also heals those that are open.
    pub(crate) fn pause_faults(&self, are_paused: bool) {
        self.lock().are_faults_paused = are_paused;
    }

    /// Logs a fault or an operator action, and counts it under `kind` for the summary.
    pub(crate) fn note(&self, kind: &'static str, details: impl Debug) {
        self.count(kind);
        let mut state = self.lock();
        let line = format!("{} {kind} {details:?}", state.now_ms);
        state.log.push(line);
    }

    /// Counts something for the summary without logging it.
    pub(crate) fn count(&self, kind: &'static str) {
        *self.lock().counts.entry(kind).or_default() += 1;
    }

    /// Logs a line without counting it.
    pub(crate) fn log(&self, text: impl std::fmt::Display) {
        let mut state = self.lock();
        let line = format!("{}   {text}", state.now_ms);
        state.log.push(line);
    }

    /// Everything that was logged, each line beginning with the simulated millisecond.
    pub(crate) fn logged(&self) -> Vec<String> {
        self.lock().log.clone()
    }

    /// The simulated milliseconds since the start.
    pub(crate) fn elapsed_ms(&self) -> u64 {
        self.lock().now_ms.saturating_sub(START_NS / STEP_NS)
    }

    /// How often each kind was noted.
    pub(crate) fn counts(&self) -> BTreeMap<&'static str, u32> {
        self.lock().counts.clone()
    }
}
