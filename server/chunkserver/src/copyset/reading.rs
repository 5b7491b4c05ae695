//! Client reads.
//!
//! INV: every page is verified against its checksum before it is returned. A mismatch yields
//! [`ReadError::Corrupt`], and [`super::repair`] then fetches the page from another replica. With
//! pages and rows cached, a read costs only copies and checksums. Otherwise it adds one hand-off to
//! the blocking pool for rows and one for pages.

use crate::store::error::{ChunkStoreError, ChunkStoreErrorKind};
use crate::store::key::{ChunkKey, VersionKey};
use crate::store::lookup::ChunkView;
use crate::store::page_io::PagesRead;
use crate::store::{CopysetStore, LayerRefusal, PageSource};
use bytes::Bytes;
use ogee_common::checksum::{PAGE, ZERO_PAGE_CRC, crc32c};
use ogee_common::geometry::page_fragments;
use ogee_common::id::{AttachEpoch, VolumeSeq};
use ogee_common::limits::PAGE_BYTES;
use ogee_proto::data::{Ancestor, LayerHead, ReadHead, Status};
use std::sync::Arc;

/// The source of a read's ancestry.
#[derive(Debug, Clone)]
pub enum ReadChain {
    /// The chain stored by OpenLayer; empty if the layer is unknown.
    Known,
    /// From the request of a read-only client.
    Given(Arc<[Ancestor]>),
}

/// What to read.
#[derive(Debug, Clone)]
pub struct ReadRange {
    /// The chunk.
    pub at: ChunkKey,
    /// Newest visible seq.
    pub seq: VolumeSeq,
    /// Parents.
    pub chain: ReadChain,
    /// First byte in the chunk.
    pub offset: u32,
    /// Bytes, at least 1; offset and length lie inside the chunk.
    pub len: u32,
}

impl ReadChain {
    /// Picks the chain for a request. Read-only clients (epoch 0) supply their own.
    #[must_use]
    pub fn of(epoch: AttachEpoch, chain: &[Ancestor]) -> Self {
        if epoch.0 == 0 { Self::Given(chain.into()) } else { Self::Known }
    }
}

/// The newest seq visible to a request. An attached client is the only writer and sees its whole
/// layer. Its own seq may be merged away if a snapshot is taken and deleted during the read.
pub(crate) const fn seq_seen(at: &LayerHead) -> VolumeSeq {
    if at.epoch.0 == 0 { at.seq } else { VolumeSeq(u64::MAX) }
}

impl ReadRange {
    /// The range of a request.
    #[must_use]
    pub fn of(head: &ReadHead) -> Self {
        let at = &head.at;
        let chain = ReadChain::of(at.epoch, &head.chain);
        let key = ChunkKey { layer: at.layer, chunk: at.chunk };
        Self { at: key, seq: seq_seen(at), chain, offset: at.offset, len: at.len }
    }
}

/// What was read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReadOutcome {
    /// The whole range reads as zeros.
    AllZero,
    /// The bytes.
    Data {
        /// The range, contiguous.
        bytes: Bytes,
        /// One CRC32C for each touched page, of the fragment in it.
        crcs: Vec<u32>,
    },
}

/// The reply to a client's read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadAnswer {
    /// What was read.
    pub outcome: ReadOutcome,
    /// For each page touched, whether no version holds it. Empty unless requested.
    pub missing: Vec<bool>,
}

/// Why a read failed.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// A fence or tombstone forbids the read.
    #[error("read refused")]
    Refused(#[source] LayerRefusal),
    /// A page does not match its checksum, or its file is gone. Another replica may have it.
    #[error("page {page} of chunk {} does not match its checksum", .at.chunk)]
    Corrupt {
        /// The chunk that was read.
        at: ChunkKey,
        /// The page of the chunk.
        page: u32,
        /// The version that holds the page.
        version: VersionKey,
    },
    /// The replica is starting, installing, or stalled by a full disk. Retry later.
    #[error("the replica cannot be read now")]
    NotReady,
    /// The store failed.
    #[error("read chunk")]
    Store(#[source] ChunkStoreError),
}

impl ReadError {
    pub(crate) fn of_store(error: ChunkStoreError) -> Self {
        match error.kind() {
            ChunkStoreErrorKind::Busy => Self::NotReady,
            _ => Self::Store(error),
        }
    }

    /// The status to answer with.
    #[must_use]
    pub const fn status(&self) -> Status {
        match self {
            Self::Refused(refusal) => refusal.status(),
            Self::Corrupt { .. } => Status::Corrupt,
            Self::NotReady => Status::NotReady,
            Self::Store(_) => Status::DiskFailed,
        }
    }

    /// Status (u16, little-endian) and head of the reply, as for a command.
    #[must_use]
    pub fn reply(&self) -> Vec<u8> {
        match self {
            Self::Refused(refusal) => refusal.reply(),
            _ => self.status().code().to_le_bytes().to_vec(),
        }
    }
}

impl CopysetStore {
    /// Serves a verified client read. The caller has just taken a read barrier on this replica.
    pub async fn read(self: &Arc<Self>, head: &ReadHead) -> Result<ReadAnswer, ReadError> {
        self.process().guests.served();
        self.process().unread.read(head.at.layer);
        self.caught_up();
        self.admit_read(&head.at).map_err(ReadError::Refused)?;
        let range = ReadRange::of(head);
        let read = self.read_verified(&range).await;
        // Check again: a concurrent deletion may have left the result incomplete.
        self.admit_read(&head.at).map_err(ReadError::Refused)?;
        let read = read?;
        let missing = match head.tells_missing {
            true => read.sources.iter().map(|source| *source == PageSource::Absent).collect(),
            false => vec![],
        };
        Ok(ReadAnswer { outcome: outcome(&range, read), missing })
    }

    /// Builds the view for a read, or returns [`ReadError::NotReady`].
    pub(crate) fn view(
        &self,
        at: ChunkKey,
        seq: VolumeSeq,
        chain: &ReadChain,
    ) -> Result<ChunkView, ReadError> {
        let state = self.state();
        if !state.servable() {
            return Err(ReadError::NotReady);
        }
        let chain = match chain {
            ReadChain::Given(chain) => Arc::clone(chain),
            ReadChain::Known => {
                state.layers.get(at.layer).map(|l| Arc::clone(&l.chain)).unwrap_or_default()
            }
        };
        Ok(ChunkView::Layer { at, seq, chain })
    }

    /// Reads and verifies a range of a chunk. Without a read barrier, use it only on immutable
    /// versions. Never returns [`ReadError::Refused`].
    pub async fn read_range(self: &Arc<Self>, range: &ReadRange) -> Result<ReadOutcome, ReadError> {
        Ok(outcome(range, self.read_verified(range).await?))
    }

    async fn read_verified(self: &Arc<Self>, range: &ReadRange) -> Result<PagesRead, ReadError> {
        let view = self.view(range.at, range.seq, &range.chain)?;
        let first = range.offset / PAGE_BYTES;
        let pages = first..(range.offset + range.len).div_ceil(PAGE_BYTES);
        let read = self.read_pages(&view, pages).await.map_err(ReadError::of_store)?;
        if let Some(bad) = read.bad.first() {
            if !self.servable() {
                return Err(ReadError::NotReady);
            }
            let page = first + u32::try_from(*bad).expect("a chunk has few pages");
            let source = &read.sources[*bad];
            self.report_damage(source, range.at.chunk.0, page);
            let version = source.version().expect("only a page with data can be bad");
            return Err(ReadError::Corrupt { at: range.at, page, version });
        }
        Ok(read)
    }
}

fn outcome(range: &ReadRange, read: PagesRead) -> ReadOutcome {
    let first = range.offset / PAGE_BYTES;
    if read.sources.iter().all(PageSource::is_zero) {
        return ReadOutcome::AllZero;
    }
    let start = (range.offset - first * PAGE_BYTES) as usize;
    let len = range.len as usize;
    let bytes = read.bytes.freeze().slice(start..start + len);
    let crcs =
        page_fragments(range.offset, len).map(|f| match read.sources[(f.page - first) as usize] {
            PageSource::Data { crc, .. } if f.range.len() == PAGE => crc,
            _ if f.range.len() == PAGE => ZERO_PAGE_CRC,
            _ => crc32c(&bytes[f.range]),
        });
    let crcs = crcs.collect();
    ReadOutcome::Data { bytes, crcs }
}
