//! What a replica answers without changing its data: reads and page maps for clients, and fetches
//! for other replicas.
//!
//! # Reads
//!
//! INV: every page is verified against its checksum before it is returned. A mismatch yields
//! [`ReadError::Corrupt`], and [`super::repair`] then fetches the page from another replica. With
//! pages and rows cached, a read costs only copies and checksums. Otherwise it adds one hand-off to
//! the blocking pool for rows, and pages come from [`ogee_disk::ColdReads`].
//!
//! # Page maps
//!
//! Page maps tell clients which pages of a chunk hold data, and which may have changed since an
//! earlier moment.
//!
//! Only metadata rows are read, each one atomically. The caller has taken a read barrier, so the
//! map is exact for data that is no longer being written.
//!
//! ## Why no change is missed
//!
//! The moment is a `(layer, seq)` of the viewed layer or an ancestor, at or below the seq that the
//! view sees. All changes since then are in *newer* versions: those of nearer layers, and those of
//! that layer above that seq. **INV: a page that no newer version holds reads the same at both
//! moments**, as data or as zeros. Without merges and flattens this follows from the lookup rule.
//! Later operations preserve it:
//!
//! - *A merge* moves pages up within their layer, from `(after, seq]` to a version
//!   in `(seq, next]`. The viewed seq is still needed, so `next` does not exceed it, and no page
//!   leaves the newer versions. A page may enter them if the moment itself is no longer needed.
//!   That only causes a false positive, so the moment's snapshot may be deleted.
//! - *A flatten* adds pages to the base version (seq 0). In the moment's own layer that version is
//!   never newer, and both moments see it alike (`store::compaction`). In a nearer layer it is
//!   newer, so all its pages count as changed. For a reader with the pre-flatten ancestry, merges
//!   may have moved an ancestor's pages out of reach. But then the base version holds those pages,
//!   or a version above it does, which is also newer.
//! - *A zero* marks pages but never removes them from a version.
//!
//! For a moment in an unrelated layer or later than the view, every page counts as changed. With a
//! later moment, a merge could have moved pages out of the versions in between.
//!
//! ## Chunk lists
//!
//! A chunk list names the chunks that have a newer version, without reading any row. Entries are
//! applied during the walk, so it visits the oldest ancestor first. That misses nothing, because a
//! flatten copies pages only to nearer layers, and their source is deleted only afterwards.
//!
//! # Fetches
//!
//! The sending side of installs, repairs and comparisons. It runs while entries are applied.
//! Invariant: a page that fails its checksum is never sent.

use super::fetch::{DeltaPart, FetchRequest, Manifest, PagesAnswer, RowAnswer, encode_weight};
use crate::store::copyset_store::RowReader;
use crate::store::delta::PageId;
use crate::store::error::{ChunkStoreError, ChunkStoreErrorKind, Result};
use crate::store::key::{ChunkKey, RowKey, VersionKey, row_of, runs_of};
use crate::store::layers::LayerTable;
use crate::store::lookup::ChunkView;
use crate::store::page_io::PagesRead;
use crate::store::pages::PageSet;
use crate::store::row::PageState;
use crate::store::{CopysetStore, LayerRefusal, PageSource};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use ogee_common::checksum::{PAGE, ZERO_PAGE_CRC, crc32c};
use ogee_common::clock;
use ogee_common::geometry::page_fragments;
use ogee_common::id::{AttachEpoch, ChunkIndex, LayerId, VolumeSeq};
use ogee_common::limits::{PAGE_BYTES, ROWS_PER_CHUNK};
use ogee_proto::data::{
    Ancestor, ChunkListHeader, ChunkListReply, ChunkPages, LayerHeader, PageMapHeader,
    PageMapReply, ReadHeader, Status,
};
use ogee_raft::api::{FetchHandler, RaftSnapshot, StateMachineError};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The source of a read's ancestry.
#[derive(Debug, Clone)]
pub enum ReadChain {
    /// Use the ancestry that this copyset recorded when the layer was opened. It is empty if the
    /// layer is unknown.
    Known,
    /// Use the ancestry that a read-only client sent with its request.
    Given(Arc<[Ancestor]>),
}

/// What to read.
#[derive(Debug, Clone)]
pub struct ReadRange {
    /// The chunk.
    pub at: ChunkKey,
    /// Newest visible seq.
    pub seq: VolumeSeq,
    /// The ancestor layers, from which pages that the layer lacks are read.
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

    fn resolve(&self, layers: &LayerTable, layer: LayerId) -> Arc<[Ancestor]> {
        match self {
            Self::Given(chain) => Arc::clone(chain),
            Self::Known => layers.chain(layer),
        }
    }
}

/// The newest seq that a request may see. An attached client is the layer's only writer, so it sees
/// all versions. The seq in its request is not used as a limit, because if a snapshot is taken and
/// deleted during the read, that seq's data may be merged into a newer version.
pub(crate) const fn seq_seen(at: &LayerHeader) -> VolumeSeq {
    if at.epoch.0 == 0 { at.seq } else { VolumeSeq(u64::MAX) }
}

impl ReadRange {
    /// The range of a request.
    #[must_use]
    pub fn of(header: &ReadHeader) -> Self {
        let at = &header.at;
        let chain = ReadChain::of(at.epoch, &header.chain);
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
        /// One CRC32C for each page that the range touches, covering only the part of the page that
        /// lies in the range.
        crcs: Vec<u32>,
    },
}

/// The reply to a client's read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadAnswer {
    /// What was read.
    pub outcome: ReadOutcome,
    /// For each page in the range, whether it is absent from the layer and all its ancestors. Empty
    /// unless the client asked for this.
    pub missing: Vec<bool>,
}

/// Why a read failed.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// A fence or tombstone forbids the read.
    #[error("read refused")]
    Refused(#[source] LayerRefusal),
    /// A page fails its checksum, has none, or cannot be read. Another replica may have it.
    #[error("page {page} of chunk {} does not match its checksum", .at.chunk)]
    Corrupt {
        /// The chunk that was read.
        at: ChunkKey,
        /// The page of the chunk.
        page: u32,
        /// The version that holds the page.
        version: VersionKey,
    },
    /// The replica is starting, installing, or waits for another replica to repair a page.
    /// Retry later.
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
    pub const fn status(&self) -> Status {
        match self {
            Self::Refused(refusal) => refusal.status(),
            Self::Corrupt { .. } => Status::Corrupt,
            Self::NotReady => Status::NotReady,
            Self::Store(_) => Status::DiskFailed,
        }
    }

    /// Status (u16, little-endian) and head of the reply, as for a command.
    pub fn reply(&self) -> Vec<u8> {
        match self {
            Self::Refused(refusal) => refusal.reply(),
            _ => self.status().code().to_le_bytes().to_vec(),
        }
    }
}

impl CopysetStore {
    /// Serves a verified client read. The caller has just taken a read barrier on this replica.
    pub async fn read(self: &Arc<Self>, header: &ReadHeader) -> Result<ReadAnswer, ReadError> {
        self.process().guests.served();
        self.process().unread.read(header.at.layer);
        self.admit_read(&header.at).map_err(ReadError::Refused)?;
        let mut range = ReadRange::of(header);
        if let Some(hidden @ 1..) = header.thin {
            let chain = range.chain.resolve(&self.state().layers, range.at.layer);
            let shown = chain.len().saturating_sub(hidden.into());
            range.chain = ReadChain::Given(chain[..shown].into());
        }
        let read = self.read_verified(&range).await;
        // Check again after reading, because if the layer or snapshot was deleted meanwhile, some
        // pages may wrongly have read as zeros.
        self.admit_read(&header.at).map_err(ReadError::Refused)?;
        let read = read?;
        let missing = match header.thin.is_some() {
            true => read.sources.iter().map(|source| *source == PageSource::Absent).collect(),
            false => vec![],
        };
        Ok(ReadAnswer { outcome: outcome(&range, &read), missing })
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
        Ok(ChunkView::Layer { at, seq, chain: chain.resolve(&state.layers, at.layer) })
    }

    /// Reads and verifies a range of a chunk. Without a read barrier, use it only on immutable
    /// versions. Never returns [`ReadError::Refused`].
    pub async fn read_range(self: &Arc<Self>, range: &ReadRange) -> Result<ReadOutcome, ReadError> {
        Ok(outcome(range, &self.read_verified(range).await?))
    }

    async fn read_verified(self: &Arc<Self>, range: &ReadRange) -> Result<PagesRead, ReadError> {
        let view = self.view(range.at, range.seq, &range.chain)?;
        let first = range.offset / PAGE_BYTES;
        let pages = first..(range.offset + range.len).div_ceil(PAGE_BYTES);
        self.note_client_read(&view, &pages);
        let read = self.read_for_client(&view, pages).await.map_err(ReadError::of_store)?;
        if let Some((page, source)) = read.bad_pages(first).next() {
            if !self.servable() {
                return Err(ReadError::NotReady);
            }
            self.report_damage(&source, range.at.chunk.0, page);
            let version = source.version().expect("only a page with data can be bad");
            return Err(ReadError::Corrupt { at: range.at, page, version });
        }
        Ok(read)
    }
}

fn outcome(range: &ReadRange, read: &PagesRead) -> ReadOutcome {
    let first = range.offset / PAGE_BYTES;
    if read.sources.iter().all(PageSource::is_zero) {
        return ReadOutcome::AllZero;
    }
    let start = (range.offset - first * PAGE_BYTES) as usize;
    let len = range.len as usize;
    let bytes = read.bytes.slice(start..start + len);
    let crcs =
        page_fragments(range.offset, len).map(|f| match read.sources[(f.page - first) as usize] {
            PageSource::Data { crc, .. } if f.range.len() == PAGE => crc,
            _ if f.range.len() == PAGE => ZERO_PAGE_CRC,
            _ => crc32c(&bytes[f.range]),
        });
    let crcs = crcs.collect();
    ReadOutcome::Data { bytes, crcs }
}

/// The versions that were written after an earlier point in a volume's history (the *moment*), and
/// whose pages therefore count as changed.
#[derive(Debug, Clone, PartialEq, Eq)]
enum NewerVersions {
    /// The moment is not in the history of the layer being read, so every version counts as newer.
    All,
    /// All versions of the `nearer` layers, which lie between the reader and the moment's layer,
    /// and the versions of the moment's layer above its seq.
    Than { nearer: Vec<LayerId>, moment: Ancestor },
}

impl NewerVersions {
    fn than(view: &ChunkView, moment: Ancestor) -> Self {
        let mut nearer = vec![];
        for (layer, seq) in view.levels().1 {
            if layer == moment.layer {
                return if moment.seq <= seq { Self::Than { nearer, moment } } else { Self::All };
            }
            nearer.push(layer);
        }
        Self::All
    }

    fn has(&self, version: VersionKey) -> bool {
        match self {
            Self::All => true,
            Self::Than { nearer, moment } => {
                let layer = version.at.layer;
                nearer.contains(&layer) || (layer == moment.layer && version.seq > moment.seq)
            }
        }
    }
}

/// The page map of one row.
#[derive(Debug, Default)]
struct RowMap {
    data: PageSet,
    zero: PageSet,
    changed: PageSet,
    /// The rows with unsettled pages. Their true state is unknown, so the map shows them as holding
    /// data.
    damaged: Vec<RowKey>,
}

impl RowMap {
    fn of(
        rows: &mut RowReader<'_>,
        view: &ChunkView,
        newer: Option<&NewerVersions>,
        row: u8,
    ) -> Self {
        let mut map = Self::default();
        let mut wanted = PageSet::ALL;
        // Versions come newest first, so those newer than the moment precede all others.
        for version in rows.state.sources(view) {
            let is_newer = newer.is_some_and(|newer| newer.has(version));
            if wanted.is_empty() && !is_newer {
                break;
            }
            let Some(known) = rows.get(version.row(row)) else { continue };
            map.data = map.data.union(known.data().intersection(wanted));
            map.zero = map.zero.union(known.zero().intersection(wanted));
            if !known.unsettled().intersection(wanted).is_empty() {
                map.damaged.push(version.row(row));
            }
            wanted = wanted.minus(known.held());
            if is_newer {
                map.changed = map.changed.union(known.held());
            }
        }
        map
    }
}

impl CopysetStore {
    /// Like [`CopysetStore::page_map`], but unsettled pages count as data. Adds their rows to
    /// `damaged`.
    pub(super) async fn local_page_map(
        self: &Arc<Self>,
        header: &PageMapHeader,
        damaged: &mut BTreeSet<RowKey>,
    ) -> Result<PageMapReply, ReadError> {
        self.admit_read(&header.at).map_err(ReadError::Refused)?;
        let at = ChunkKey { layer: header.at.layer, chunk: header.at.chunk };
        let view =
            self.view(at, seq_seen(&header.at), &ReadChain::of(header.at.epoch, &header.chain))?;
        let map = self.map_view(&view, header.since, damaged).await;
        // Check again: a concurrent deletion may have left the map incomplete.
        self.admit_read(&header.at).map_err(ReadError::Refused)?;
        map
    }

    /// Maps the pages of a view, and those that may have changed after `since`. Without a read
    /// barrier, use it only on immutable versions.
    pub async fn page_map_of(
        self: &Arc<Self>,
        view: &ChunkView,
        since: Option<Ancestor>,
    ) -> Result<PageMapReply, ReadError> {
        self.map_view(view, since, &mut BTreeSet::new()).await
    }

    /// Serves a client's request for a chunk list. The caller has just taken a read barrier.
    pub async fn chunk_list(
        &self,
        ChunkListHeader(header): &ChunkListHeader,
    ) -> Result<ChunkListReply, ReadError> {
        let at = ChunkKey { layer: header.at.layer, chunk: header.at.chunk };
        let view =
            self.view(at, seq_seen(&header.at), &ReadChain::of(header.at.epoch, &header.chain))?;
        let list = self.chunk_list_of(&view, header.since).await;
        // Check last: a concurrent deletion may have left the list incomplete.
        self.admit_read(&header.at).map_err(ReadError::Refused)?;
        list
    }

    /// Lists the first chunks, starting at the view's chunk, that may have changed after `since`.
    /// If `since` is `None`, it lists the chunks that hold any page. Refuses a `since` that is not
    /// in the view's history.
    pub async fn chunk_list_of(
        &self,
        view: &ChunkView,
        since: Option<Ancestor>,
    ) -> Result<ChunkListReply, ReadError> {
        if since.is_some_and(|moment| NewerVersions::than(view, moment) == NewerVersions::All) {
            return Err(ReadError::Refused(LayerRefusal::BadRequest));
        }
        let (first, levels) = view.levels();
        let mut newer = vec![];
        for (layer, seq) in levels {
            let moment = since.filter(|moment| moment.layer == layer);
            let oldest = moment.map_or(0, |moment| moment.seq.0.saturating_add(1));
            newer.push((layer, VolumeSeq(oldest)..=seq));
            if moment.is_some() {
                break;
            }
        }
        let mut chunks = BTreeSet::new();
        for (layer, seqs) in newer.into_iter().rev() {
            if seqs.is_empty() || !self.state().may_reach(layer, *seqs.start()) {
                continue;
            }
            let key = |chunk| ChunkKey { layer, chunk };
            let keys = key(first)..=key(ChunkIndex(u32::MAX));
            let mut found = 0;
            let walk = self.walk_chunks_while(keys, |_, at, versions| {
                if versions.iter().any(|version| seqs.contains(&version.seq)) {
                    chunks.insert(at.chunk);
                    found += 1;
                }
                found < ChunkListReply::CHUNKS_MAX
            });
            walk.await;
        }
        if !self.servable() {
            return Err(ReadError::NotReady);
        }
        Ok(ChunkListReply(chunks.into_iter().take(ChunkListReply::CHUNKS_MAX).collect()))
    }

    async fn map_view(
        self: &Arc<Self>,
        view: &ChunkView,
        since: Option<Ancestor>,
        damaged: &mut BTreeSet<RowKey>,
    ) -> Result<PageMapReply, ReadError> {
        let newer = since.map(|moment| NewerVersions::than(view, moment));
        let mut data = ChunkPages::none();
        let mut zero = ChunkPages::none();
        let mut changed = ChunkPages::none();
        for row in (0..16u8).take(ROWS_PER_CHUNK as usize) {
            let map = self.with_loaded_rows(|rows| RowMap::of(rows, view, newer.as_ref(), row));
            let map = map.await.map_err(ReadError::of_store)?;
            data.set_row(row, &map.data.encode());
            zero.set_row(row, &map.zero.encode());
            changed.set_row(row, &map.changed.encode());
            damaged.extend(map.damaged);
            tokio::task::yield_now().await;
        }
        if !self.servable() {
            return Err(ReadError::NotReady);
        }
        let changed = newer
            .map(|newer| if newer == NewerVersions::All { ChunkPages::all() } else { changed });
        Ok(PageMapReply { data, zero, changed })
    }
}

/// Serves other replicas' fetch requests from a copyset's store.
#[derive(Debug)]
pub struct CopysetFetch {
    store: Arc<CopysetStore>,
}

impl CopysetFetch {
    /// Creates the handler.
    pub const fn new(store: Arc<CopysetStore>) -> Self {
        Self { store }
    }
}

impl FetchHandler for CopysetFetch {
    fn fetch(&self, request: Bytes) -> BoxFuture<'_, Result<Bytes, StateMachineError>> {
        Box::pin(async move {
            let answer = self.store.serve_fetch(&request).await;
            answer.map_err(|e| StateMachineError { verb: "answer a fetch", source: Box::new(e) })
        })
    }
}

impl CopysetStore {
    /// Builds a Raft snapshot at the position of the last checkpoint. It holds no pages, because
    /// the receiver fetches those separately.
    pub(crate) fn raft_snapshot(&self) -> RaftSnapshot {
        let state = self.state();
        let manifest = Manifest::encode(&state.layers, &state.recovery.terms, state.recovery.cold);
        RaftSnapshot { applied: state.checkpointed.clone(), manifest }
    }

    /// Serves another replica's fetch request. May run while entries are applied.
    ///
    /// # Errors
    /// [`ChunkStoreError::Fetch`] for a malformed request; [`ChunkStoreError::Busy`] while this
    /// replica is not ready; otherwise the disk failed.
    pub async fn serve_fetch(self: &Arc<Self>, request: &[u8]) -> Result<Bytes> {
        let request = FetchRequest::decode(request)?;
        if !self.state().loaded {
            return Err(ChunkStoreError::Busy);
        }
        let copied = match request {
            FetchRequest::Row { key, pages } => {
                return Ok(self.row_now(key, pages).await?.encode());
            }
            FetchRequest::Digests { .. } if !self.servable() => return Err(ChunkStoreError::Busy),
            FetchRequest::Digests { after, to } => {
                return Ok(self.digests(after, to).await?.encode());
            }
            FetchRequest::Copies(pages) => return Ok(self.copies_of(&pages).await?.encode()),
            FetchRequest::Weight(request) => encode_weight(self.delta_weight(&request).await),
            FetchRequest::Delta(request) => self.delta_part(self.open_transfer(request), 0).await?,
            FetchRequest::DeltaPart { transfer, offset } => {
                self.delta_part(transfer, offset).await?
            }
            FetchRequest::Pages { transfer, is_paced, pages } => {
                let process = self.process();
                let began = clock::now();
                if is_paced {
                    process.serving.pass(0).await;
                }
                let _batch = is_paced.then(|| process.serving.work(&process.guests));
                let pages = self.transferred_pages(transfer, &pages).await?;
                let service_micros = clock::micros(began.elapsed());
                PagesAnswer { has_guests: process.guests.is_recent(), service_micros, pages }
                    .encode()
            }
            FetchRequest::Close { transfer } => {
                self.close_transfer(transfer);
                Bytes::new()
            }
        };
        self.process.counters.copied_out_bytes.fetch_add(copied.len() as u64, Ordering::Relaxed);
        Ok(copied)
    }

    async fn delta_part(self: &Arc<Self>, transfer: u64, offset: u64) -> Result<Bytes> {
        let mut part = DeltaPart { transfer, is_last: false, bytes: Bytes::new() };
        if let Some(all) = self.encoded_delta(transfer).await? {
            let start = usize::try_from(offset).unwrap_or(usize::MAX).min(all.len());
            let end = all.len().min(start + self.process.tuning.fetch_pages * PAGE);
            part.is_last = end == all.len();
            part.bytes = all.slice(start..end);
        }
        Ok(part.encode())
    }

    async fn transferred_pages(
        &self,
        transfer: u64,
        pages: &[PageId],
    ) -> Result<Vec<Option<(u32, Bytes)>>> {
        let PagesRead { sources, bytes, bad } = self.read_transferred(transfer, pages).await?;
        let page = |(i, source)| match source {
            PageSource::Data { crc, .. } if !bad.contains(&i) => {
                Some((crc, bytes.slice(i * PAGE..(i + 1) * PAGE)))
            }
            _ => None,
        };
        Ok(sources.into_iter().enumerate().map(page).collect())
    }

    /// Reads a row under the write lock, so that it matches one log position, together with those
    /// `wanted` pages that pass their checksum.
    async fn row_now(self: &Arc<Self>, key: RowKey, wanted: PageSet) -> Result<RowAnswer> {
        let chunk = key.version.at.chunk;
        let guard = self.write_lock.lock().await;
        let applied = self.state().position_of(chunk).map_or(0, |pos| pos.index);
        let mut row =
            self.with_loaded_rows(|rows| rows.get(key)).await?.unwrap_or_default().outline();
        let seqs = self.state().seqs_up_to(key.version);
        let mut data = vec![];
        for run in runs_of(key.row, wanted.intersection(row.data()).minus(row.unsettled())) {
            let view = ChunkView::Version(key.version);
            let read = self.read_pages_locked(&guard, &view, run.clone()).await?;
            for (i, page) in run.enumerate() {
                match read.sources[i] {
                    PageSource::Data { crc, .. } if !read.bad.contains(&i) => {
                        let block = (data.len() / PAGE) as u64;
                        row.set(row_of(page).1, PageState::plain(crc, block));
                        data.extend_from_slice(read.page(i));
                    }
                    source => self.report_damage(&source, chunk.0, page),
                }
            }
        }
        Ok(RowAnswer { applied, seqs, row, data: data.into() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn moment(layer: u64, seq: u64) -> Ancestor {
        Ancestor { layer: LayerId(layer), seq: VolumeSeq(seq) }
    }

    #[test]
    fn newer_is_what_is_nearer_or_above_in_the_same_layer() {
        let at = ChunkKey { layer: LayerId(3), chunk: ChunkIndex(0) };
        let view = ChunkView::Layer {
            at,
            seq: VolumeSeq(8),
            chain: Arc::new([moment(2, 5), moment(1, 3)]),
        };
        let newer = |since: Ancestor| {
            let newer = NewerVersions::than(&view, since);
            let all = [(3, 8), (3, 4), (3, 0), (2, 5), (2, 4), (2, 0), (1, 3), (1, 0)];
            let key = |(layer, seq)| VersionKey::new(LayerId(layer), ChunkIndex(0), VolumeSeq(seq));
            all.into_iter().filter(|v| newer.has(key(*v))).count()
        };
        assert_eq!(newer(moment(3, 8)), 0);
        assert_eq!(
            newer(moment(3, 4)),
            1,
            "a base version is older than every moment of its layer"
        );
        assert_eq!(newer(moment(2, 5)), 3);
        assert_eq!(newer(moment(2, 4)), 4);
        assert_eq!(newer(moment(1, 2)), 7);
        for foreign in [moment(3, 9), moment(2, 6), moment(7, 1)] {
            assert_eq!(NewerVersions::than(&view, foreign), NewerVersions::All, "{foreign:?}");
        }
    }
}
