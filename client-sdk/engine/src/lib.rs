//! The client engine: [`Cluster`] (the control plane), [`Volume`] (an open volume) and the
//! [`BlockDevice`] trait that front ends are written against.
//!
//! Other programs use the crate `ogee-sdk`, in `client-sdk`.
//!
//! Used by vhost-blk, nbd, snapclone and the command line. `docs/internals/invariants.md` lists the
//! invariants. The arguments for them are in `session.rs` (order of retries),
//! `attachment/admission.rs` (exact snapshots), `attachment/fence.rs` (one writer) and
//! `qos/token_bucket.rs` (limits).
//!
//! Large async functions return a boxed future. Otherwise every crate that awaits one would compile
//! it again.
//!
//! Modules import only from their own row and from rows below it, and never in a cycle:
//!
//! | modules | what |
//! | --- | --- |
//! | `guest_disk` | a volume that may attach later: migrations and upgrades |
//! | `volume` | an open volume: attach, handles, control task, detach |
//! | `backed` | IO during a lazy restore |
//! | `path` | IO: splitting, sending and retrying |
//! | `attachment` | the state of one open volume |
//! | `session` | one thread's connections to chunkservers |
//! | `cluster` | the state and the background tasks of one client |
//! | `mds_calls`, `mds_client` | calls to the MDS |
//! | `block_device`, `congestion`, `qos`, `stats` and the rest | shared types |

mod any_device;
mod attachment;
mod backed;
mod backup_source;
mod block_device;
mod cluster;
mod congestion;
mod control;
pub mod discovery;
pub mod encryption;
mod extent_walk;
mod failed_reads;
mod failure;
mod guest_disk;
mod io_threads;
pub mod limits;
mod lost_disk;
mod mds_calls;
mod mds_client;
mod memory;
mod path;
mod qos;
mod send_queue;
mod session;
mod stats;
mod volume;

pub use any_device::AnyDevice;
pub use attachment::profile::PageRun;
pub use attachment::types::{AttachInfo, AttachOptions, OpenError, OpenMode};
pub use attachment::write_order::{QueuedWrite, WriteOrder};
pub use backed::layer::{BackupLayer, DifferentBlock};
pub use backed::parent_cache::ParentCache;
pub use backup_source::{
    BackupError, BackupErrorKind, BackupOpener, BackupParent, BackupSource, BlockDigest,
    UnknownRepository, Urgency,
};
pub use block_device::{
    Arrival, BlockDevice, DeviceInfo, Extent, ExtentKind, IoError, IoErrorKind, IoFuture, ReadData,
    ReadPiece, SnapshotPosition,
};
pub use cluster::Cluster;
pub use cluster::certificate::RenewalError;
pub use cluster::config::{ClusterConfig, LimitsPolicy, Workload};
pub use cluster::locality::unknown_zone_warning;
pub use cluster::reported::ReportedRefusal;
pub use control::{AbortOnDrop, RuntimeThread};
pub use extent_walk::ExtentWalk;
pub use guest_disk::{GuestDisk, TakeOverAt};
pub use io_threads::IoThreads;
pub use lost_disk::LostDisk;
pub use mds_client::{MdsCallError, MdsClient, on_behalf_of};
pub use memory::{MemoryCounters, MemoryDevice};
pub use path::space::VolumeSpace;
pub use send_queue::SendQueue;
pub use session::share_connections_on_this_thread;
pub use stats::{LATENCY_BUCKETS, OpStats, VolumeStats};
pub use volume::{DetachError, Volume};
