//! The chunk store: chunk versions as sparse files, their bitmaps and checksums, and checkpoints.
//! The copyset state machine (`crate::copyset`) feeds it committed log entries in order. Reads call
//! it directly.
//!
//! | file | what |
//! | --- | --- |
//! | `key`, `record`, `row`, `layers`, `pages` | names, formats, pure parts |
//! | `lookup` | which version a page is read from (pure) |
//! | `process`, `cache` | what all copysets of a process share |
//! | `copyset_store`, `state` | one copyset: memory, loading |
//! | `page_io` | verified reads; writes that wait for space |
//! | `write` | the effects of writes, zeros and copy-ups |
//! | `compaction` | merges, reclaims and flattens: they change no read |
//! | `wal_bypass` | data of large writes, written before their entry is committed |
//! | `checkpoint` | making them durable |
//! | `space` | what the layers hold, and take on the disk |
//!
//! # What is durable when
//!
//! Applying an entry changes data files (page cache) and dirty rows (memory). A checkpoint flushes
//! the dirty files. It then writes dirty rows, versions, layers and the applied position in one
//! synced batch. Last, it unlinks the files of removed versions. So after a crash, *the files may
//! be newer than the rows, never older*, and the log holds every change that the rows lack.
//!
//! **INV (replay converges).** Replaying the log from the checkpoint over such files gives the same
//! bytes, bitmaps and checksums. For each kind of operation:
//! - A whole-page write or zero depends on nothing.
//! - A partial write to a page that its own version holds reads the page from the file, which may
//!   be newer. If no entry after the checkpoint writes a sector, that sector is the same in every
//!   state of the page. Otherwise the last write to the sector is replayed.
//! - A partial write that creates the page in its version reads an *older* version or a parent.
//!   Those are immutable: a version accepts writes only until a request with a higher seq is
//!   admitted (`min_seq`), and opening a child raises the parent's `min_seq` above the seq that the
//!   child sees ([`LayerTable::open`]). All writes to them come earlier in the log and are replayed
//!   first. Hole punches and in-place writes touch only the newest version. A removed version keeps
//!   its file until a checkpoint covers the removal.
//! - A merge reads the older version, immutable as above, and fills only pages that
//!   the newer one lacks at that point in the log.
//! - A reclaim marks the listed pages as zero. Their blocks are freed only after a checkpoint
//!   covers the entry (`compaction`).
//! - A flatten reads ancestors, immutable as above, and fills only pages that the layer's base
//!   version lacks (`compaction`).
//! - A copy-up carries its data and fills only pages that the base version lacks. Earlier partial
//!   writes read the same content with or without it (`write`).
//! - A write that bypassed the log (`wal_bypass`) writes nothing. No earlier entry touches
//!   the shadow data, and later entries are replayed over it.
//! - `min_seq`, fences and tombstones are written in the same batch as the applied position, so
//!   replay refuses exactly the same entries.
//!
//! # ADR: verification of read-modify-write during replay
//!
//! *Context.* Replay must not fail on a page whose file content is newer than its checksum. But it
//! must not give a corrupt page a fresh, valid checksum either.
//!
//! *Choice.* The store persists a recovery horizon H, and raises it before applying an entry above
//! H. Each checkpoint sets H [`ogee_common::limits::HORIZON_ENTRIES`] ahead, so this normally costs
//! nothing. After a restart, the stored H bounds what the previous process can have applied. The
//! end of the local log does not: a leader may apply entries that only its followers have flushed.
//!
//! A partial write that meets a checksum mismatch is kept, but the page gets no checksum.
//! - It becomes *unverified* if the file may be newer than the row: the entry is at or below that
//!   H, the replica has not caught up ([`CopysetStore::caught_up`]), the page is in the version
//!   being written, this process has not changed it, and the disk read succeeded.
//! - Otherwise it becomes *damaged*.
//!
//! Both states are durable, and pass to every copy of the page. No client gets such a page until
//! it is fully overwritten, zeroed or repaired. The difference is that the bytes of an unverified
//! page count as evidence in a repair ([`crate::copyset::repair`]). They must: after a power cut
//! of all hosts, no replica has a checksum for the page.
//!
//! *Rejected.* Trusting the file gave rot a valid checksum. Saving the old page before each partial
//! write would cost a flush. A checksum for each sector would take eight times the metadata.
//!
//! *Price.* After a crash, the first read of such a page waits for a second replica. See
//! [`StoreCounters::unverified_pages`]. *Status.* Accepted.
//!
//! # ADR: committed entries and a full disk
//!
//! A committed entry cannot be refused. So the leader does not propose writes that would allocate
//! while [`CopysetStore::space_state`] is `Full`, that is, while any replica's disk is down to its
//! reserve. Heartbeats tell the leader about the other disks. If a write still hits ENOSPC, the
//! store retries until it succeeds: the copyset stalls, keeps serving reads, and resumes by itself.

pub(crate) mod cache;
pub(crate) mod checkpoint;
pub mod compaction;
pub(crate) mod copyset_store;
pub mod error;
pub mod key;
pub mod layers;
pub mod lookup;
mod merged;
pub(crate) mod page_io;
pub mod pages;
pub mod process;
pub mod record;
pub mod row;
mod space;
pub(crate) mod state;
pub(crate) mod throttle;
mod unread;
pub(crate) mod wal_bypass;
pub(crate) mod write;
mod writeback;

pub use crate::copyset::serving::{ReadAnswer, ReadChain, ReadError, ReadOutcome, ReadRange};
pub use compaction::{BASE_SEQ, FlattenOrder};
pub use copyset_store::{CopysetStore, ReplicaFault};
pub use error::{ChunkStoreError, ChunkStoreErrorKind};
pub use key::{ChunkKey, RowKey, VersionKey};
pub use layers::{LayerInfo, LayerRefusal, LayerTable};
pub use lookup::{ChunkView, PageSource};
pub use merged::MergedSeqs;
pub use process::{ChunkStore, SpaceState, StoreCounters, StoreTuning};
pub use space::{LayerInventory, LayerSpace, SpaceCache};
pub use throttle::Throttle;
pub use wal_bypass::CopysetBypass;
