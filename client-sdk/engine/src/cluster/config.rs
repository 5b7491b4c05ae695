//! What a program chooses when it connects to a cluster.

use crate::backup_source::BackupOpener;
use crate::encryption::Keyring;
use ogee_network::net::Network;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

/// What a client writes for. This decides what happens when a pool runs out of space.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum Workload {
    /// A disk in use. Its writes may take all space, and then wait for more, or for the IO timeout.
    /// An error would make a file system abort its journal.
    #[default]
    Guest,
    /// Work that can be repeated, such as an import. Its writes fail with
    /// [`crate::IoErrorKind::NoSpace`] while there is still space for guests. It gives way to
    /// guests on a busy link or disk.
    Bulk,
}

/// Whether a client enforces a volume's rate limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum LimitsPolicy {
    /// Enforce them. The default, for daemons that serve a volume.
    #[default]
    Obey,
    /// Ignore them. For administrative commands that copy a volume.
    Ignore,
}

/// How to reach a cluster and how its volumes behave.
#[derive(Debug, Clone, Default)]
pub struct ClusterConfig {
    /// Addresses of the MDS nodes, `host:port`; at least one.
    pub mds: Vec<String>,
    /// Do not adopt the addresses that the MDS reports for its nodes, as they would bypass a proxy.
    pub is_behind_proxy: bool,
    /// The transport: plain TCP by default, or TLS.
    pub network: Network,
    /// Reads prefer replicas in this zone. If this host runs a chunkserver, replicas in that
    /// chunkserver's zone are preferred as well.
    pub zone: Option<String>,
    /// Describes this client in `volume show`: host, program, pid.
    pub description: String,
    /// The client id; `None` picks a new one. A client can take over its own attach immediately, so
    /// set this only if the previous process with this id is known to be dead.
    pub client: Option<NonZeroU64>,
    /// An IO that takes longer fails with [`crate::IoErrorKind::TimedOut`]; `None` retries for
    /// ever. With [`Workload::Bulk`], the time counts from the last progress of any slow IO.
    pub io_timeout: Option<Duration>,
    /// How a write behaves when the cluster is full.
    pub workload: Workload,
    /// Set for benchmarks. A benchmark simulates a guest, so it does not yield to guest IO even if
    /// its workload is `Bulk`.
    pub is_benchmark: bool,
    /// Whether this client enforces rate limits.
    pub limits: LimitsPolicy,
    /// The repositories this client can read. If `None`, the MDS refuses it any volume that still
    /// needs a backup.
    pub backups: Option<Arc<dyn BackupOpener>>,
    /// The keys for encrypted volumes. By default there are none, and such a volume is refused.
    pub keys: Keyring,
}
