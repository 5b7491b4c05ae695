//! The chunkserver process: identity, configuration, data server, heartbeats and background work.
//!
//! `ogee chunkserver` calls [`run`]. Everything runs on one current-thread runtime, so a request
//! stays on the thread that received it (ADR 0003). Invariants: a data directory keeps one identity
//! for life (`superblock`). An empty replica is created only when the MDS says that it never
//! existed (`copysets`). Once a session opens a newer connection, requests on its older ones are
//! refused (`sessions`).

mod ballast_keeping;
mod block_keeping;
mod catalog;
pub mod config;
mod control;
mod copying;
mod copysets;
mod damage;
mod data_server;
mod error;
mod identity;
mod load;
mod maintenance;
mod mds_channel;
mod metadata_witness;
mod metrics;
mod moves;
mod offline;
mod older_copy;
mod reclaiming;
mod recovery_report;
mod repair_worker;
mod run;
mod salvage;
mod schedule;
mod scrub;
mod sessions;
mod space;
mod superblock;
mod tickets;
mod tombstones;

pub use config::{ChunkserverConfig, LARGE_WRITE_KIB};
pub use error::{DaemonError, DaemonErrorKind, REPLACE_DISK_ADVICE};
pub use identity::StartOptions;
pub use offline::OfflineStore;
pub use run::{run, run_with};
pub(crate) use superblock::superblock_fuzz;
