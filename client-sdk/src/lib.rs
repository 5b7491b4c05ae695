//! The client engine: [`Cluster`] (the control plane), [`Volume`] (an open volume) and the
//! [`BlockDevice`] trait that front ends are written against.
//!
//! Other programs use the crate `ogee-sdk`, in `client-sdk/rust`.
//!
//! Used by vhost-blk, nbd, snapclone and the command line. `docs/internals/invariants.md` lists the
//! invariants. The arguments for them are in `path/session.rs` (order of retries),
//! `path/admission.rs` (exact snapshots), `path/fence.rs` (one writer) and `limits/token_bucket.rs`
//! (limits).

mod attachment;
mod backed;
mod block_device;
mod certificate;
mod cluster;
mod control;
mod deferred;
pub mod discovery;
mod extent_walk;
mod health;
mod host_conf;
mod incoming;
mod limits;
mod mds_calls;
mod mds_client;
mod memory;
mod path;
mod renew;
mod standby;
mod stats;
mod volume;
mod watch;

pub use attachment::AttachInfo;
pub use backed::layer::BackupLayer;
pub use backed::profile::PageRun;
pub use backed::source::{
    BackupError, BackupErrorKind, BackupOpener, BackupParent, BackupSource, BlockDigest,
    UnknownRepository,
};
pub use block_device::{
    Arrival, BlockDevice, DeviceInfo, Extent, ExtentKind, IoError, IoErrorKind, ReadData,
    ReadPiece, SnapshotPosition,
};
pub use certificate::RenewalError;
pub use cluster::{Cluster, ClusterConfig, LimitsPolicy, Workload};
pub use control::{AbortOnDrop, RuntimeThread};
pub use deferred::DeferredVolume;
pub use extent_walk::ExtentWalk;
pub use health::ReportedRefusal;
pub use incoming::{IncomingEnd, IncomingVolume};
pub use mds_client::{MdsCallError, MdsClient, on_behalf_of};
pub use memory::{MemoryCounters, MemoryDevice};
pub use path::session::share_connections_on_this_thread;
pub use path::space::VolumeSpace;
pub use path::write_order::{QueuedWrite, WriteOrder};
pub use standby::StandbyVolume;
pub use stats::{LATENCY_BUCKETS, OpStats, VolumeStats};
pub use volume::{DetachError, OpenError, OpenMode, Volume, serial};
