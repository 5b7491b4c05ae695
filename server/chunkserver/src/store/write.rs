//! Applies Write and Zero entries. The state machine calls this for one admitted entry at a time.
//!
//! Invariant: the file is written before the in-memory row is updated, both under the write lock.
//! After a crash, replay makes them consistent again (module docs of `store`).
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
//! - **Deleted layers stay deleted.** Each copyset keeps a tombstone and layer ids are never
//!   reused, so a late copy-up is refused ([`super::LayerRefusal::LayerGone`]).
//! - **A present page stays present** at every seq that is read. Only `Merge` takes a page
//!   from a version, and it moves the page to a version that every higher needed seq reads. A
//!   client relies on this when it makes a page present and then writes part of it.
//!
//! ## Replay and replicas
//!
//! The entry carries its data. It fills the pages that the base version's rows lack at that point
//! in the log, always with the same bytes. After a Raft snapshot install, rows may be ahead of the
//! log. The base version then already has the page, from this entry or an equivalent one. An
//! earlier *partial* write sees the page as absent or, with rows ahead, as copied up. Both give the
//! same result: a client writes part of a page only if the page is already present (then this entry
//! changes nothing) or the backup has zeros there.

use super::compaction::BASE_SEQ;
use super::copyset_store::{CopysetStore, LoadedRows, RowLookup, WriteGuard};
use super::error::{ChunkStoreError, Result};
use super::key::{ChunkKey, RowKey, VersionKey, first_page, pages_of_row, row_of, slot_runs};
use super::lookup::{ChunkView, PageSource};
use super::pages::PageSet;
use super::process::count;
use super::record::VersionRecord;
use super::row::{PageOrigin, PageState};
use ogee_common::checksum::{PAGE, crc32c};
use ogee_common::geometry::{PageFragment, page_fragments};
use ogee_common::limits::{PAGE_BYTES, PAGES_PER_ROW};
use ogee_proto::data::{CopyUpHeader, LayerHeader, WriteHeader, ZeroHeader};
use smallvec::SmallVec;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// A page to be written whole, made from an old page and new bytes.
struct PatchedPage {
    page: u32,
    bytes: Vec<u8>,
    /// The state of the old page.
    old: PageState,
}

impl PatchedPage {
    /// Only a page made from verified bytes gets a checksum.
    fn new_page(&self) -> (u32, NewPage) {
        let new = match self.old {
            PageState::Damaged => NewPage::Damaged,
            PageState::Unverified(origin) => NewPage::Unverified(origin),
            PageState::Absent | PageState::Zero | PageState::Data { .. } => {
                NewPage::Data(crc32c(&self.bytes))
            }
        };
        (self.page, new)
    }
}

/// The new state of a page.
#[derive(Debug, Clone, Copy)]
pub(crate) enum NewPage {
    Data(u32),
    Zero,
    Damaged,
    Unverified(PageOrigin),
    /// The data is hidden from all readers.
    Released,
    /// A shadow write has stored the data; in an earlier process if `replayed`.
    Shadow {
        crc: u32,
        slot_b: bool,
        replayed: bool,
    },
}

pub(crate) fn pages_of(at: &LayerHeader) -> Range<u32> {
    at.offset / PAGE_BYTES..(at.offset + at.len).div_ceil(PAGE_BYTES)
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
        let guard = self.write_lock.lock().await;
        let mut patched = vec![];
        for f in fragments.iter().filter(|f| !f.is_whole_page()) {
            let mut page = self.old_page(&guard, index, at, f.page).await?.1;
            page.bytes[f.offset..f.offset + f.range.len()].copy_from_slice(&data[f.range.clone()]);
            patched.push(page);
        }
        let whole = fragments.iter().zip(&header.crcs).filter(|(f, _)| f.is_whole_page());
        let mut pages: SmallVec<[(u32, NewPage); 4]> =
            whole.map(|(f, crc)| (f.page, NewPage::Data(*crc))).collect();
        let mut pieces = SmallVec::<[(u32, &[u8]); 3]>::new();
        if let (Some((first, _)), Some(f)) =
            (pages.first(), fragments.iter().find(|f| f.is_whole_page()))
        {
            pieces.push((*first, &data[f.range.start..f.range.start + pages.len() * PAGE]));
        }
        for p in &patched {
            pieces.push((p.page, &p.bytes));
            pages.push(p.new_page());
        }
        let target = Self::target(at);
        let loaded = self.rows_to_change(target, pages_of(at)).await?;
        self.state().ensure_version(target, VersionRecord::default());
        self.write_file(&guard, target, &loaded, &pieces).await?;
        self.set_pages(&guard, index, target, &pages, &loaded);
        Ok(())
    }

    /// Applies an admitted Zero. Whole pages become zero pages. A partial page is written like
    /// data, unless it already reads as zeros.
    pub(crate) async fn zero(self: &Arc<Self>, index: u64, header: &ZeroHeader) -> Result<()> {
        let at = &header.at;
        let guard = self.write_lock.lock().await;
        let target = Self::target(at);
        let first_whole = at.offset.div_ceil(PAGE_BYTES);
        let whole = first_whole..((at.offset + at.len) / PAGE_BYTES).max(first_whole);
        let mut patched = vec![];
        let touched = pages_of(at);
        for page in touched.clone().filter(|p| !whole.contains(p)) {
            let (source, mut old) = self.old_page(&guard, index, at, page).await?;
            if !source.is_zero() {
                let start = at.offset.max(page * PAGE_BYTES) - page * PAGE_BYTES;
                let end = (at.offset + at.len).min((page + 1) * PAGE_BYTES) - page * PAGE_BYTES;
                old.bytes[start as usize..end as usize].fill(0);
                patched.push(old);
            }
        }
        let masks = !whole.is_empty() && (header.masks || self.must_mask(at, target));
        if patched.is_empty() && !masks {
            return Ok(());
        }
        let loaded = self.rows_to_change(target, touched).await?;
        self.state().ensure_version(target, VersionRecord::default());
        let pieces: Vec<(u32, &[u8])> =
            patched.iter().map(|p| (p.page, p.bytes.as_slice())).collect();
        if !pieces.is_empty() {
            self.write_file(&guard, target, &loaded, &pieces).await?;
        }
        let mut pages: Vec<(u32, NewPage)> = patched.iter().map(PatchedPage::new_page).collect();
        if masks {
            self.punch_data(&guard, target, whole.clone(), &loaded).await?;
            pages.extend(whole.map(|p| (p, NewPage::Zero)));
        }
        self.set_pages(&guard, index, target, &pages, &loaded);
        Ok(())
    }

    /// Whether zero marks are needed because this version, an older one or a parent may hold data.
    fn must_mask(&self, at: &LayerHeader, target: VersionKey) -> bool {
        let state = self.state();
        let has_chain = state.layers.get(at.layer).is_some_and(|l| !l.chain.is_empty());
        has_chain || state.versions(target.at).iter().any(|v| v.seq <= at.seq)
    }

    /// Frees the blocks of pages that hold data.
    async fn punch_data(
        &self,
        guard: &WriteGuard<'_>,
        target: VersionKey,
        pages: Range<u32>,
        loaded: &LoadedRows,
    ) -> Result<()> {
        let mut at = pages.start;
        let mut holes: Vec<(Range<u32>, bool)> = vec![];
        while at < pages.end {
            let (row, first) = row_of(at);
            let end = (first_page(row) + PAGES_PER_ROW).min(pages.end);
            if let RowLookup::Row(known) = self.known_row(&self.state(), loaded, target.row(row)) {
                let data = known.data().intersection(PageSet::range(first..first + (end - at)));
                for (run, slot_b) in slot_runs(row, data.split(known.slot_b())) {
                    match holes.last_mut() {
                        Some((last, its)) if last.end == run.start && *its == slot_b => {
                            last.end = run.end
                        }
                        _ => holes.push((run, slot_b)),
                    }
                }
            }
            at = end;
        }
        for (hole, slot_b) in holes {
            self.punch(guard, target, hole, slot_b).await?;
        }
        Ok(())
    }

    /// Reads the page that a partial write changes, and verifies it by the recovery horizon rule.
    async fn old_page(
        self: &Arc<Self>,
        guard: &WriteGuard<'_>,
        index: u64,
        at: &LayerHeader,
        page: u32,
    ) -> Result<(PageSource, PatchedPage)> {
        let read = self.read_pages_locked(guard, &self.write_view(at), page..page + 1).await?;
        let source = read.sources[0];
        let is_replayed = read.may_be_newer(0)
            && source.version() == Some(Self::target(at))
            && index <= self.state().lenient_until;
        let old = if is_replayed {
            count(&self.process.counters.unverified_pages);
            // An interrupted install may have written another replica's bytes here.
            let is_fetched = self.state().recovery.installing;
            PageState::Unverified(if is_fetched { PageOrigin::Fetched } else { PageOrigin::Local })
        } else {
            if !read.bad.is_empty() {
                self.report_damage(&source, at.chunk.0, page);
            }
            read.state(0)
        };
        Ok((source, PatchedPage { page, bytes: read.bytes.to_vec(), old }))
    }

    /// Queues a page that failed verification for repair. Counts and logs it, unless it is merely
    /// unverified: that is normal after a crash.
    pub(crate) fn report_damage(&self, source: &PageSource, chunk: u32, page: u32) {
        if let Some(version) = source.version() {
            self.state().find(version.row(row_of(page).0));
        }
        if matches!(source, PageSource::Unverified { .. }) {
            return;
        }
        count(&self.process.counters.corrupt_pages);
        let copyset = self.id.0;
        tracing::error!(copyset, chunk, page, ?source, "stored page does not match its checksum");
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

    /// Records the new page states. `loaded` must have been loaded under the same guard.
    pub(crate) fn set_pages(
        &self,
        _guard: &WriteGuard<'_>,
        index: u64,
        target: VersionKey,
        pages: &[(u32, NewPage)],
        loaded: &LoadedRows,
    ) {
        let mut state = self.state();
        for in_row in pages.chunk_by(|(a, _), (b, _)| row_of(*a).0 == row_of(*b).0) {
            let key = target.row(row_of(in_row[0].0).0);
            if !state.dirty_rows.contains_key(&key) {
                self.process.rows.lock().remove(&(self.id, key));
            }
            let clean = || loaded.get(&key).map(|(_, row)| Arc::clone(row)).unwrap_or_default();
            let row = state.row_mut(key, index, clean);
            let shape = (row.data(), row.zero());
            for (page, new) in in_row {
                let page = row_of(*page).1;
                match new {
                    NewPage::Data(crc) => row.set_data(page, *crc),
                    NewPage::Zero => row.set_zero(page),
                    NewPage::Damaged => row.set_damaged(page),
                    NewPage::Unverified(origin) => row.set_unverified(page, *origin),
                    NewPage::Released => row.release(page),
                    NewPage::Shadow { crc, slot_b, replayed } => {
                        row.set_shadow(page, *crc, *slot_b, *replayed)
                    }
                }
            }
            let needs_repair = row.needs_repair();
            if (row.data(), row.zero()) != shape {
                state.note_reshaped(target);
            }
            if needs_repair {
                state.find(key);
            }
            state.record_digest(key, index);
        }
        self.recount(&mut state);
    }

    /// Whether a Write would allocate blocks because the target version lacks data for some page.
    /// If so, do not propose it. This may block on a metadata read, so call it only when
    /// [`CopysetStore::space_state`] forbids allocating.
    #[must_use]
    pub fn needs_space(&self, at: &LayerHeader) -> bool {
        let target = Self::target(at);
        rows_touched(at).any(|row| {
            !pages_in_row(at, row).minus(self.pages_with_data(target.row(row))).is_empty()
        })
    }

    /// The pages of a row that hold data. This may block on a metadata read.
    pub(crate) fn pages_with_data(&self, key: RowKey) -> PageSet {
        let known = self.known_row(&self.state(), &LoadedRows::new(), key);
        match known {
            RowLookup::Absent => PageSet::EMPTY,
            RowLookup::Row(row) => row.data(),
            // Treat an unreadable row as empty. The next user of the row reports the error.
            RowLookup::Unknown => match self.read_row(key) {
                Ok(Some(row)) => row.data(),
                _ => PageSet::EMPTY,
            },
        }
    }

    /// Applies an admitted CopyUp entry. Returns [`ChunkStoreError::Entry`] on a checksum mismatch.
    pub(crate) async fn copy_up(
        self: &Arc<Self>,
        index: u64,
        header: &CopyUpHeader,
        data: &[u8],
    ) -> Result<()> {
        if !header.pages.matches(data) {
            return Err(ChunkStoreError::Entry { index });
        }
        let guard = self.write_lock.lock().await;
        let target = VersionKey::new(header.layer, header.chunk, BASE_SEQ);
        let row = header.pages.row;
        let first = first_page(header.pages.row);
        let loaded = self.rows_to_change(target, pages_of_row(row)).await?;
        let held =
            self.loaded_row(&loaded, target.row(row)).map_or(PageSet::EMPTY, |row| row.held());
        let carried = PageSet::decode(&header.pages.data)
            .iter()
            .zip(data.chunks_exact(PAGE))
            .zip(&header.pages.crcs);
        let mut pages = vec![];
        let mut pieces = vec![];
        for ((page, bytes), crc) in carried.filter(|((page, _), _)| !held.contains(*page)) {
            pages.push((first + page, NewPage::Data(*crc)));
            pieces.push((first + page, bytes));
        }
        let zero = PageSet::decode(&header.pages.zero).minus(held);
        pages.extend(zero.iter().map(|page| (first + page, NewPage::Zero)));
        if pages.is_empty() {
            return Ok(());
        }
        self.state().ensure_version(target, VersionRecord::default());
        if !pieces.is_empty() {
            self.write_file(&guard, target, &loaded, &pieces).await?;
        }
        self.set_pages(&guard, index, target, &pages, &loaded);
        self.process.counters.copied_up_pages.fetch_add(pages.len() as u64, Ordering::Relaxed);
        Ok(())
    }
}
