//! Client SDK of Ogee: [`Cluster`] (the control plane), [`Volume`] (an open volume) and the
//! [`BlockDevice`] trait that front ends are written against.
//!
//! Used by vhost-blk, nbd, snapclone and the command line. `docs/internals/invariants.md` lists the
//! invariants. The arguments for them are in `path/session.rs` (order of retries),
//! `path/admission.rs` (exact snapshots), `path/fence.rs` (one writer) and `limits/token_bucket.rs`
//! (limits).
//!
//! # Example
//!
//! ```no_run
//! use ogee_client::{BlockDevice, Cluster, ClusterConfig, OpenMode, Volume};
//! use ogee_common::name::VolumeRef;
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let config = ClusterConfig { mds: vec!["mds1:7000".into()], ..ClusterConfig::default() };
//! let cluster = Cluster::connect(config).await?;
//! let name = VolumeRef::parse("vm1")?;
//! let volume = Volume::open(&cluster, &name, OpenMode::ReadWrite { steal: false }).await?;
//!
//! volume.write(0, vec![7; 4096].into()).await?;
//! assert_eq!(volume.read(0, 4096).await?.to_vec(), [7; 4096]);
//! volume.detach().await?;
//! # Ok(())
//! # }
//! ```

mod attachment;
mod backed;
mod block_device;
mod cluster;
mod control;
mod extent_walk;
mod health;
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
pub use cluster::{Cluster, ClusterConfig, LimitsPolicy, Workload};
pub use extent_walk::ExtentWalk;
pub use health::ReportedRefusal;
pub use incoming::{IncomingEnd, IncomingVolume};
pub use mds_client::{MdsCallError, MdsClient};
pub use memory::{MemoryCounters, MemoryDevice};
pub use path::session::share_connections_on_this_thread;
pub use path::space::VolumeSpace;
pub use path::write_order::{QueuedWrite, WriteOrder};
pub use standby::StandbyVolume;
pub use stats::{LATENCY_BUCKETS, OpStats, VolumeStats};
pub use volume::{DetachError, OpenError, OpenMode, Volume, serial};
