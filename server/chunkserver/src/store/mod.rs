//! The chunk store: pages in the data blocks of a few large files, their index, and checkpoints.
//! The copyset state machine (`crate::copyset`) feeds it committed log entries in order. Reads call
//! it directly. `docs/internals/chunk-store.md` explains the design.
//!
//! **INV: nothing overwrites a block that the last checkpoint, or the log after it, refers to.**
//! So after a crash the checkpoint is exactly as it was, and replay verifies every page it reads.
//!
//! | file | what |
//! | --- | --- |
//! | `key`, `record`, `row`, `layers`, `pages`, `extent` | names, formats, pure parts |
//! | `block_pool`, `allocator`, `block_files`, `write_buffer`, `bad_sectors` | the data blocks |
//! | `index`, `check` | rows and allocation bitmap as they are stored; the offline check |
//! | `rescue` | copying what is readable of a damaged index |
//! | `process`, `cache`, `short_reads`, `tuning` | what all copysets of a process share |
//! | `copyset_store`, `state` | one copyset: memory, loading |
//! | `lookup`, `page_io`, `running_reads` | which version a page is read from; verified reads |
//! | `write` | the effects of writes, zeros and copy-ups |
//! | `compaction` | merges, reclaims, flattens: they change no read |
//! | `cleaner` | empties slabs, orders what is read in sequence, and compresses cold pages |
//! | `compression` | the addresses, codec and layout of compressed pages |
//! | `unfilled` | pages of a restore or import that a salvage finds missing |
//! | `wal_bypass`, `reservations` | data of large writes, written before their entry is committed |
//! | `checkpoint` | making changes durable, and freeing blocks |
//! | `deletion` | deleting layers and replicas, in steps |
//! | `positions`, `delta`, `transfers`, `progress` | copying columns to another replica |
//! | `backpressure` | waiting for a slow or full disk |
//! | `bad_pages` | what could not be repaired, for status |
//! | `space` | what the layers hold, and take on the disk |

mod allocator;
mod backpressure;
pub mod bad_pages;
mod bad_sectors;
mod block_files;
pub(crate) mod block_pool;
pub(crate) mod cache;
pub mod check;
pub(crate) mod checkpoint;
mod cleaner;
pub mod compaction;
pub mod compression;
pub(crate) mod copyset_store;
mod deletion;
pub mod delta;
pub mod error;
pub mod extent;
pub mod index;
pub mod key;
pub mod layers;
pub mod lookup;
mod merged;
pub(crate) mod page_io;
pub mod pages;
pub mod positions;
pub mod process;
mod progress;
pub mod record;
pub mod rescue;
pub(crate) mod reservations;
mod room;
pub mod row;
mod running_reads;
mod short_reads;
mod space;
pub(crate) mod state;
pub(crate) mod throttle;
mod transfers;
mod tuning;
mod unfilled;
mod unread;
pub(crate) mod wal_bypass;
pub(crate) mod write;
mod write_buffer;

pub use crate::copyset::serving::{ReadAnswer, ReadChain, ReadError, ReadOutcome, ReadRange};
pub use block_files::{BLOCKS_FOLDER, block_location};
pub use block_pool::{BlockRequest, BlockUsage, Priority};
pub use cleaner::CleanerStep;
pub use compaction::{BASE_SEQ, FlattenOrder};
pub use compression::PageAddress;
pub use copyset_store::{CopysetStore, ReplicaFault};
pub use error::{ChunkStoreError, ChunkStoreErrorKind};
pub use key::{ChunkKey, RowKey, VersionKey};
pub use layers::{LayerInfo, LayerRefusal, LayerTable};
pub use lookup::{ChunkView, PageSource};
pub use merged::MergedSeqs;
pub use process::{ChunkStore, SpaceState, StoreCounters};
pub use room::FullDiskRole;
pub use space::{LayerInventory, LayerSpace, SpaceAnswers, SpaceCache, SpaceQuestions};
pub use throttle::Throttle;
pub use tuning::StoreTuning;
pub use wal_bypass::CopysetBypass;
