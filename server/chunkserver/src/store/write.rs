//! Applies Write and Zero entries. The state machine calls this for one admitted entry at a time.
//!
//! Invariant: data goes to fresh blocks, never over old ones. An operation takes all its blocks
//! before it changes a row, so after [`ChunkStoreError::NoBlocks`] it can simply be repeated.
//!
//! # Copy-up
//!
//! Applies CopyUp entries, which carry pages of the backup that a layer is based on (ADR 0016).
//!
//! A copy-up fills only missing pages of the layer's *base version* (seq [`BASE_SEQ`], see
//! [`super::compaction`]), which writes and merges never touch. The backup is immutable and the
//! sender has verified it, so each page has only one possible content. Therefore:
//!
//! - **Readers see no difference.** A base version page is visible exactly where no nearer layer
//!   and no version up to the reader's seq holds the page. Before the copy-up, the reader was told
//!   "missing" there and read the backup. An earlier or later write, zero or discard lies above the
//!   copied-up page and wins. A snapshot sees the page as if it had always been there.
//! - **A copy-up needs no fence, seq or term.** It is idempotent, whoever sends it and however
//!   late. Two hydrators and a guest's client may copy up concurrently.
//! - **A complete layer takes no more pages.** Once it is marked as filled, a copy-up succeeds and
//!   changes nothing. So an old ticket cannot change the snapshots of a shared template.
//! - **Deleted layers stay deleted.** Each copyset keeps a tombstone and layer ids are never
//!   reused, so a late copy-up is refused ([`super::LayerRefusal::LayerGone`]).
//! - **A present page stays present** at every seq that is read. Only `Merge` takes a page
//!   from a version, and it moves the page to a version that every higher needed seq reads. A
//!   client relies on this when it makes a page present and then writes part of it.

use super::block_pool::{BlockRequest, Priority};
use super::compaction::BASE_SEQ;
use super::copyset_store::{CopysetStore, LoadedRows, RowLookup, WriteGuard};
use super::error::{ChunkStoreError, Result};
use super::extent::Extent;
use super::key::{ChunkKey, RowKey, VersionKey, first_page, pages_of_row, row_of};
use super::lookup::{ChunkView, PageSource};
use super::pages::PageSet;
use super::process::count;
use super::row::{PageState, Row};
use super::state::CopysetState;
use ogee_common::checksum::{PAGE, crc32c};
use ogee_common::geometry::{PageFragment, page_fragments};
use ogee_common::limits::{PAGE_BYTES, PAGES_PER_ROW};
use ogee_common::sim::{self, InjectedBug};
use ogee_proto::data::{CopyUpHeader, LayerHeader, WriteHeader, ZeroHeader};
use smallvec::SmallVec;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// A page to be written whole, made from an old page and new bytes.
struct PatchedPage {
    page: u32,
    bytes: Vec<u8>,
    /// The old page failed its checksum, so the result must be stored as damaged. A fresh checksum
    /// would hide the corruption.
    is_damaged: bool,
}

impl PatchedPage {
    fn new_page(&self) -> (u32, NewPage<'_>) {
        (self.page, if self.is_damaged { NewPage::Damaged } else { NewPage::of(&self.bytes) })
    }
}

/// The new content of a page.
#[derive(Debug, Clone, Copy)]
pub(crate) enum NewPage<'a> {
    Data { crc: u32, bytes: &'a [u8] },
    Zero,
    Damaged,
}

impl<'a> NewPage<'a> {
    pub(crate) fn of(bytes: &'a [u8]) -> Self {
        Self::Data { crc: crc32c(bytes), bytes }
    }
}

/// Groups a sorted list of a chunk's pages by the row that they belong to.
fn by_row<T>(pages: &[(u32, T)]) -> impl Iterator<Item = (u8, &[(u32, T)])> {
    let rows = pages.chunk_by(|(a, _), (b, _)| row_of(*a).0 == row_of(*b).0);
    rows.map(|in_row| (row_of(in_row[0].0).0, in_row))
}

pub(crate) fn pages_of(at: &LayerHeader) -> Range<u32> {
    at.offset / PAGE_BYTES..(at.offset + at.len).div_ceil(PAGE_BYTES)
}

/// The pages that a request covers only in part. There are at most two: its first and its last
/// page.
pub(crate) fn partial_pages(at: &LayerHeader) -> impl Iterator<Item = u32> + use<> {
    let [first, last] = [at.offset, at.offset + at.len]
        .map(|edge| (!edge.is_multiple_of(PAGE_BYTES)).then_some(edge / PAGE_BYTES));
    first.into_iter().chain(last.filter(|_| last != first))
}

pub(crate) fn rows_touched(at: &LayerHeader) -> impl Iterator<Item = u8> + use<> {
    let pages = pages_of(at);
    row_of(pages.start).0..=row_of(pages.end - 1).0
}

pub(crate) fn pages_in_row(at: &LayerHeader, row: u8) -> PageSet {
    let pages = pages_of(at);
    let first = first_page(row);
    let in_row = |page: u32| page.clamp(first, first + PAGES_PER_ROW) - first;
    PageSet::range(in_row(pages.start)..in_row(pages.end))
}

impl CopysetStore {
    pub(crate) fn target(at: &LayerHeader) -> VersionKey {
        VersionKey::new(at.layer, at.chunk, at.seq)
    }

    /// The view from which a partial write at `at` reads the old page.
    fn write_view(&self, at: &LayerHeader) -> ChunkView {
        let chain = self.state().layers.chain(at.layer);
        ChunkView::Layer { at: ChunkKey { layer: at.layer, chunk: at.chunk }, seq: at.seq, chain }
    }

    /// Applies an admitted Write. Returns [`ChunkStoreError::Entry`] on a checksum mismatch.
    pub(crate) async fn write(
        self: &Arc<Self>,
        guard: &WriteGuard<'_>,
        index: u64,
        header: &WriteHeader,
        data: &[u8],
    ) -> Result<()> {
        let at = &header.at;
        let fragments: SmallVec<[PageFragment; 4]> =
            page_fragments(at.offset, data.len()).collect();
        let good = |(f, crc): (&PageFragment, &u32)| crc32c(&data[f.range.clone()]) == *crc;
        if fragments.len() != header.crcs.len() || !fragments.iter().zip(&header.crcs).all(good) {
            return Err(ChunkStoreError::Entry { index });
        }
        let mut patched = vec![];
        for f in fragments.iter().filter(|f| !f.is_whole_page()) {
            let mut page = self.old_page(guard, at, f.page).await?.1;
            page.bytes[f.offset..f.offset + f.range.len()].copy_from_slice(&data[f.range.clone()]);
            patched.push(page);
        }
        let whole = fragments.iter().zip(&header.crcs).filter(|(f, _)| f.is_whole_page());
        let mut pages: SmallVec<[_; 4]> = whole
            .map(|(f, crc)| (f.page, NewPage::Data { crc: *crc, bytes: &data[f.range.clone()] }))
            .collect();
        pages.extend(patched.iter().map(PatchedPage::new_page));
        self.store_pages(guard, index, Self::target(at), &mut pages).await
    }

    /// Applies an admitted Zero. Whole pages become zero pages. A partial page is written like
    /// data, unless it already reads as zeros.
    pub(crate) async fn zero(
        self: &Arc<Self>,
        guard: &WriteGuard<'_>,
        index: u64,
        header: &ZeroHeader,
    ) -> Result<()> {
        let at = &header.at;
        let target = Self::target(at);
        let first_whole = at.offset.div_ceil(PAGE_BYTES);
        let whole = first_whole..((at.offset + at.len) / PAGE_BYTES).max(first_whole);
        let mut patched = vec![];
        let mut marked: Vec<u32> = whole.clone().collect();
        for page in pages_of(at).filter(|p| !whole.contains(p)) {
            let (source, mut old) = self.old_page(guard, at, page).await?;
            if source.is_zero() {
                // The page already reads as zeros, but mark it as zero anyway. A replica that has
                // lost the row cannot know this and will write the page, and all replicas must end
                // up with the same versions.
                marked.push(page);
            } else {
                let start = at.offset.max(page * PAGE_BYTES) - page * PAGE_BYTES;
                let end = (at.offset + at.len).min((page + 1) * PAGE_BYTES) - page * PAGE_BYTES;
                old.bytes[start as usize..end as usize].fill(0);
                patched.push(old);
            }
        }
        let mut pages: Vec<_> = patched.iter().map(PatchedPage::new_page).collect();
        if header.masks || self.must_mask(at, target) {
            pages.extend(marked.into_iter().map(|p| (p, NewPage::Zero)));
        }
        self.store_pages(guard, index, target, &mut pages).await
    }

    /// Whether zeroing must store zero marks. They are needed if this version, an older version or
    /// an ancestor layer may hold data that has to be hidden.
    fn must_mask(&self, at: &LayerHeader, target: VersionKey) -> bool {
        let state = self.state();
        let has_chain = state.layers.get(at.layer).is_some_and(|l| !l.chain.is_empty());
        has_chain || state.versions(target.at).iter().any(|v| v.seq <= at.seq)
    }

    /// Reads and verifies the page that a partial write changes.
    async fn old_page(
        self: &Arc<Self>,
        guard: &WriteGuard<'_>,
        at: &LayerHeader,
        page: u32,
    ) -> Result<(PageSource, PatchedPage)> {
        let read = self.read_pages_locked(guard, &self.write_view(at), page..page + 1).await?;
        let source = read.sources[0];
        let is_damaged = !read.bad.is_empty();
        if is_damaged {
            self.report_damage(&source, at.chunk.0, page);
        }
        Ok((source, PatchedPage { page, bytes: read.bytes.to_vec(), is_damaged }))
    }

    /// Queues a page that failed verification for repair. Counts and logs it.
    pub(crate) fn report_damage(&self, source: &PageSource, chunk: u32, page: u32) {
        if let Some(version) = source.version() {
            self.state().find(version.row(row_of(page).0));
        }
        count(&self.process.counters.corrupt_pages);
        let copyset = self.id.0;
        // Do not log pages that are already marked as damaged. They were logged when they were
        // found, and there may be millions.
        if source.address().is_some() {
            tracing::error!(
                copyset,
                chunk,
                page,
                ?source,
                "stored page does not match its checksum"
            );
        }
    }

    /// Loads the existing rows that cover `pages`, so that they can be changed without waiting.
    pub(crate) async fn rows_to_change(
        self: &Arc<Self>,
        target: VersionKey,
        pages: Range<u32>,
    ) -> Result<LoadedRows> {
        let mut loaded = LoadedRows::new();
        let rows = row_of(pages.start).0..=row_of(pages.end - 1).0;
        loop {
            let mut missing = vec![];
            {
                let state = self.state();
                for row in rows.clone() {
                    match self.known_row(&state, &loaded, target.row(row)) {
                        RowLookup::Unknown => missing.push(target.row(row)),
                        RowLookup::Absent => {}
                        // Pin a clean row against eviction. Dirty rows are never evicted, and a
                        // second reference would force a copy on write.
                        RowLookup::Row(known) => {
                            if let Some(stamp) = state.stamp(target)
                                && !state.dirty_rows.contains_key(&target.row(row))
                            {
                                loaded.insert(target.row(row), (stamp, known));
                            }
                        }
                    }
                }
            }
            if missing.is_empty() {
                return Ok(loaded);
            }
            self.load_rows(missing, &mut loaded).await?;
        }
    }

    /// The rows that a write to `at` will change, and that are not in memory.
    pub(crate) fn uncached_rows(&self, at: &LayerHeader) -> SmallVec<[RowKey; 2]> {
        let state = self.state();
        let none = LoadedRows::new();
        let rows = rows_touched(at).map(|row| Self::target(at).row(row));
        rows.filter(|key| matches!(self.known_row(&state, &none, *key), RowLookup::Unknown))
            .collect()
    }

    /// Loads rows into the cache concurrently, so that writes need not load them one after the
    /// other. This is only an optimisation, so errors are ignored: a write loads any missing row
    /// itself and reports the error then.
    pub(crate) async fn prefetch_rows(self: &Arc<Self>, rows: Vec<RowKey>) {
        let load =
            |key| async move { drop(self.load_rows(vec![key], &mut LoadedRows::new()).await) };
        futures_util::future::join_all(rows.into_iter().map(load)).await;
    }

    /// Atomically gives pages of a version new content. The data goes to the write buffer.
    pub(crate) async fn store_pages(
        self: &Arc<Self>,
        guard: &WriteGuard<'_>,
        index: u64,
        target: VersionKey,
        pages: &mut [(u32, NewPage<'_>)],
    ) -> Result<()> {
        pages.sort_unstable_by_key(|(page, _)| *page);
        let (Some(first), Some(last)) = (pages.first(), pages.last()) else { return Ok(()) };
        let loaded = self.rows_to_change(target, first.0..last.0 + 1).await?;
        let needed = pages.iter().filter(|(_, new)| matches!(new, NewPage::Data { .. })).count();
        // The write counts as an overwrite only if it frees as many blocks as it takes. Only plain
        // pages count as freed, because a compressed page may share its block with others.
        let (mut replaced, mut paid) = (0, 0);
        for (row, in_row) in by_row(pages) {
            let old = self.loaded_row(&loaded, target.row(row));
            let (mapped, plain) = old.map(|row| (row.mapped(), row.plain())).unwrap_or_default();
            replaced += in_row.iter().filter(|(page, _)| mapped.contains(row_of(*page).1)).count();
            paid += in_row.iter().filter(|(page, _)| plain.contains(row_of(*page).1)).count();
        }
        let priority = if needed > paid { Priority::Growth } else { Priority::Overwrite };
        let pool = &self.process.pool;
        let fresh = pool.allocate(BlockRequest { blocks: needed as u64, priority })?;
        let states: SmallVec<[_; 4]> = {
            let mut blocks = fresh.blocks();
            let mut buffer = pool.buffer();
            let mut store = |new| match new {
                NewPage::Data { crc, bytes } => {
                    let block = blocks.next().expect("one for each page");
                    buffer.put(block, bytes);
                    PageState::plain(crc, block)
                }
                NewPage::Zero => PageState::Zero,
                NewPage::Damaged => PageState::Damaged,
            };
            let states = pages.iter().map(|(page, new)| (*page, store(*new))).collect();
            assert!(blocks.next().is_none(), "each fresh block goes to a page");
            states
        };
        let mut state = self.state();
        state.taken.extend(fresh.into_extents());
        self.set_pages(guard, &mut state, index, target, &states, &loaded);
        if needed < replaced {
            state.want_checkpoint();
        }
        Ok(())
    }

    /// Returns the stored form of a row that is about to be changed, and removes it from the row
    /// cache, where it would become stale.
    pub(crate) fn take_clean_row(&self, loaded: &LoadedRows, key: RowKey) -> Arc<Row> {
        self.process.rows.lock().remove(&(self.id, key));
        loaded.get(&key).map(|(_, row)| Arc::clone(row)).unwrap_or_default()
    }

    /// Call this after an entry that fills the absent pages of a row. If the row has unsettled
    /// pages, the entry may have changed their true state. Recording its index ensures that a peer
    /// which has not applied the entry is not used to settle them.
    pub(crate) fn note_fill(
        &self,
        state: &mut CopysetState,
        index: u64,
        key: RowKey,
        loaded: &LoadedRows,
    ) {
        let known = self.known_row(state, loaded, key).loaded();
        if known.is_some_and(|row| !row.unsettled().is_empty()) {
            let change = |row: &mut Row| {
                row.changed_by(index);
                row.inherited_index = index;
            };
            state.change_row(key, || self.take_clean_row(loaded, key), change);
        }
    }

    /// Creates an empty row on behalf of the entry at `index`, unless the row exists.
    pub(crate) fn ensure_row(&self, index: u64, key: RowKey, loaded: &LoadedRows) {
        let mut state = self.state();
        if matches!(self.known_row(&state, loaded, key), RowLookup::Absent) {
            state.change_row(key, || self.take_clean_row(loaded, key), |row| row.changed_by(index));
            self.recount(&mut state);
        }
    }

    /// Records the new page states and releases the old blocks. `loaded` must have been loaded
    /// under the same guard. With index 0 the pages keep their write indexes: only their blocks
    /// change.
    #[expect(clippy::too_many_arguments, reason = "two of them are the locks")]
    pub(crate) fn set_pages(
        &self,
        _guard: &WriteGuard<'_>,
        state: &mut CopysetState,
        index: u64,
        target: VersionKey,
        pages: &[(u32, PageState)],
        loaded: &LoadedRows,
    ) {
        let mut old_blocks = SmallVec::<[Extent; 4]>::new();
        for (row, in_row) in by_row(pages) {
            let key = target.row(row);
            // An existing row must be dirty or loaded. Otherwise the change would start from an
            // empty row, and lose all the row's other pages.
            assert!(
                state.dirty_rows.contains_key(&key)
                    || loaded.contains_key(&key)
                    || state.version(target).is_none_or(|it| it.record.rows >> row & 1 == 0),
                "an existing row is loaded before it is changed"
            );
            let clean = || self.take_clean_row(loaded, key);
            state.change_row(key, clean, |row: &mut Row| {
                row.changed_by(index);
                // Fast path for zeroing a whole row, because discarding a volume does so millions
                // of times.
                let is_whole = index > 0 && in_row.len() == PAGES_PER_ROW as usize;
                if is_whole && in_row.iter().all(|(_, new)| *new == PageState::Zero) {
                    return old_blocks.extend(row.zero_all(index));
                }
                for (page, new) in in_row {
                    let page = row_of(*page).1;
                    let write_index =
                        if index == 0 { row.write_index(page).unwrap_or(0) } else { index };
                    let lost = row.write(page, *new, write_index);
                    old_blocks.extend(Some(lost).filter(|blocks| !blocks.is_empty()));
                }
            });
            state.record_digest(key, index);
        }
        let released = old_blocks.iter().cloned();
        if sim::injected(InjectedBug::EarlyBlockReuse) {
            self.process.pool.allocator().free(&released.clone().collect());
        }
        released.for_each(|extent| state.release(extent));
        self.recount(state);
    }

    /// Whether a Write would take more space, because some page is cold or has no data in the
    /// target version. If so, do not propose it. This may block on a metadata read, so call it only
    /// when [`CopysetStore::space_state`] forbids allocating.
    #[must_use]
    pub fn needs_space(&self, at: &LayerHeader) -> bool {
        let target = Self::target(at);
        rows_touched(at).any(|row| {
            !pages_in_row(at, row).minus(self.overwritable_pages(target.row(row))).is_empty()
        })
    }

    /// Whether a Zero would take more space, because it covers only a part of a page that is cold,
    /// or that an older version or a parent holds. The rest of that page then needs a block of its
    /// own. This may block like [`CopysetStore::needs_space`].
    #[must_use]
    pub fn zero_needs_space(&self, at: &LayerHeader) -> bool {
        partial_pages(at).any(|page| self.partial_zero_needs_space(at, page))
    }

    fn partial_zero_needs_space(&self, at: &LayerHeader, page: u32) -> bool {
        /// The search blocks the event loop, and a chunk may have thousands of versions. After this
        /// many rows, assume that an older one holds data.
        const ROWS_SEARCHED_MAX: usize = 32;
        let (row, page) = row_of(page);
        let view = self.write_view(at);
        let sources = self.state().sources(&view);
        let rows = sources.iter().filter_map(|key| Some((*key, self.readable_row(key.row(row))?)));
        for (searched, (version, row)) in rows.enumerate() {
            if searched == ROWS_SEARCHED_MAX {
                return true;
            }
            if row.held().contains(page) {
                if version != Self::target(at) {
                    return row.data().contains(page);
                }
                let cold_index = self.cold_mark().cold_index;
                return cold_index > 0
                    && row.mapped().contains(page)
                    && row.write_index(page) <= Some(cold_index);
            }
        }
        false
    }

    /// Whether a write must wait until versions of its chunk are merged. The limit exists because a
    /// hostile client can create a version with every write, and a repair must list all versions of
    /// a chunk in one message.
    #[must_use]
    pub fn has_too_many_versions(&self, at: &LayerHeader) -> bool {
        /// The limit is four times the number of snapshots that a volume can have, so normal use
        /// never reaches it.
        const VERSIONS_MAX: usize = 16_384;
        self.state().versions(Self::target(at).at).len() >= VERSIONS_MAX
    }

    /// The pages of a row whose overwrite frees a block on every replica. A cold page does not
    /// count even if it is still plain here, because another replica may have compressed it. This
    /// may block on a metadata read.
    fn overwritable_pages(&self, key: RowKey) -> PageSet {
        let cold_index = self.cold_mark().cold_index;
        self.readable_row(key)
            .map_or(PageSet::EMPTY, |row| row.written_after(row.plain(), cold_index))
    }

    /// A row, unless it is absent or unreadable. This may block on a metadata read.
    fn readable_row(&self, key: RowKey) -> Option<Arc<Row>> {
        let known = self.known_row(&self.state(), &LoadedRows::new(), key);
        match known {
            RowLookup::Absent => None,
            RowLookup::Row(row) => Some(row),
            // Ignore a read error here. The next operation that needs the row reports it.
            RowLookup::Unknown => self.read_row(key).ok().flatten().map(Into::into),
        }
    }

    /// Applies an admitted CopyUp entry. Returns [`ChunkStoreError::Entry`] on a checksum mismatch.
    pub(crate) async fn copy_up(
        self: &Arc<Self>,
        guard: &WriteGuard<'_>,
        index: u64,
        header: &CopyUpHeader,
        data: &[u8],
    ) -> Result<()> {
        if !header.pages.matches(data) {
            return Err(ChunkStoreError::Entry { index });
        }
        if self.state().layers.was_filled(header.layer) {
            return Ok(());
        }
        let target = VersionKey::new(header.layer, header.chunk, BASE_SEQ);
        let row = header.pages.row;
        let first = first_page(header.pages.row);
        let loaded = self.rows_to_change(target, pages_of_row(row)).await?;
        let known = self.loaded_row(&loaded, target.row(row));
        let held = known.map_or(PageSet::EMPTY, |row| row.held());
        let carried = PageSet::decode(&header.pages.data)
            .iter()
            .zip(data.chunks_exact(PAGE))
            .zip(&header.pages.crcs);
        let mut pages = vec![];
        for ((page, bytes), crc) in carried.filter(|((page, _), _)| !held.contains(*page)) {
            pages.push((first + page, NewPage::Data { crc: *crc, bytes }));
        }
        let zero = PageSet::decode(&header.pages.zero).minus(held);
        pages.extend(zero.iter().map(|page| (first + page, NewPage::Zero)));
        self.store_pages(guard, index, target, &mut pages).await?;
        self.note_fill(&mut self.state(), index, target.row(row), &loaded);
        self.process.counters.copied_up_pages.fetch_add(pages.len() as u64, Ordering::Relaxed);
        Ok(())
    }
}
