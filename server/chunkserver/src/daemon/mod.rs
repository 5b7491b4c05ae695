//! The chunkserver process: identity, configuration, data server, heartbeats and background work.
//!
//! `ogee daemon chunkserver` calls [`run`]. Everything runs on one current-thread runtime, so a
//! request stays on the thread that received it (ADR 0003).
//!
//! Modules import only from rows below their own:
//!
//! | modules | what |
//! | --- | --- |
//! | `offline` | the data directory of a stopped chunkserver |
//! | `run` | startup and shutdown |
//! | `checkpoints`, `metrics` | purging the log; the `/metrics` page |
//! | `heartbeat` | reports to the MDS, and its orders |
//! | `clients`, `layers` | the data server; flattens and merges |
//! | `replicas` | the hosted replicas, their moves and scrubs |
//! | `disk` | identity, damage and free space of the data directory |
//! | `config`, `error`, `mds_channel` | shared by all |

mod checkpoints;
mod clients;
pub mod config;
mod disk;
mod error;
mod heartbeat;
mod layers;
mod mds_channel;
mod metrics;
mod offline;
mod replicas;
mod run;

pub use config::{ChunkserverConfig, LARGE_WRITE_KIB};
pub use disk::hardware::{drives_of, locate};
pub use disk::identity::StartOptions;
pub(crate) use disk::superblock::superblock_fuzz;
pub use disk::used::{DiskPlacement, UsedDisk};
pub use error::{DaemonError, DaemonErrorKind, REPLACE_DISK_ADVICE};
pub use offline::OfflineStore;
pub use run::{run, run_with};
