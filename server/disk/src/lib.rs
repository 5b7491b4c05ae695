//! Disk access: the data directory, block files, log files and the metadata store.
//!
//! The Raft log (`ogee-wal`), the chunk store and the MDS use this crate instead of `std::fs`,
//! io_uring or RocksDB. They define the file formats. Every operation consults an optional
//! [`FaultPlan`], so that a test disk can fail, tear writes or fill up.
//!
//! Invariants: a failure always carries its kind, operation and path. A directory has at most one
//! owner ([`DataDir`] holds a lock). Only `io.rs` and `cold_reads.rs` contain unsafe code.

mod admission;
pub mod aligned;
mod ballast;
pub mod cold_reads;
pub mod data_dir;
pub mod data_file;
mod device;
pub mod encryption;
pub mod error;
pub mod fault;
pub mod fault_file;
mod io;
pub mod log_file;
pub mod meta;
mod power;
mod running_io;
mod simulated;
mod watermark;

pub use aligned::{ALIGN, AlignedBuf, huge_pages};
pub use ballast::Ballast;
pub use cold_reads::{ColdReads, Part, ReadRoute};
pub use data_dir::{DataDir, DiskUsage};
pub use data_file::{DataCounters, DataFile};
pub use device::SimulatedDevice;
pub use error::{DiskError, DiskErrorKind};
pub use fault::{DiskOp, Fault, FaultPlan, FaultRule};
pub use io::{largest_folio_bytes, release_pages};
pub use log_file::{LogEngine, LogFile, LogWriter};
pub use meta::{
    Batch, Durability, KeyValue, MemStore, MetaCounters, MetaStore, OverflowStore, RocksStore, Row,
    RowSink, StoreError, StoreErrorKind, Table,
};
pub use running_io::{IoGuard, RunningIo};
pub use simulated::{SimulatedDisk, open_meta, require_meta, rewrite_meta, simulate};
pub use watermark::{Watermark, WatermarkValue};
