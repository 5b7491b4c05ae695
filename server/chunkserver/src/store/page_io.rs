//! Verified page reads, and writes that wait for space.
//!
//! Invariant: [`CopysetStore::read_pages`] checks every page against a checksum that was current at
//! some point during the call. Mismatches are listed in [`PagesRead::bad`] and never used as data.

use super::copyset_store::{CopysetStore, LoadedRows, RowReader, WriteGuard};
use super::error::{ChunkStoreError, ChunkStoreErrorKind, Result, blocking};
use super::key::{RowKey, VersionKey, first_page, row_of};
use super::lookup::{ChunkView, PageSource, resolve};
use super::pages::PageSet;
use super::process::count;
use super::row::PageState;
use bytes::BytesMut;
use ogee_common::checksum::{PAGE, crc32c};
use ogee_common::limits::{BUSY_READ_WAIT, CHUNK_BYTES, PAGE_BYTES, PAGES_PER_ROW};
use ogee_disk::{DataFile, DiskError, DiskErrorKind, Part};
use smallvec::SmallVec;
use std::error::Error;
use std::ops::Range;
use std::sync::Arc;

/// Holes up to this many bytes are punched on the caller's thread; larger ones on the blocking
/// pool.
const PUNCH_INLINE_BYTES: u64 = 256 << 10;
/// Log one line per this many pauses for space.
const NO_SPACE_LOG_EVERY: u64 = 60;

/// Pages as they were at one moment.
#[derive(Debug)]
pub(crate) struct PagesRead {
    /// Where each page came from.
    pub(crate) sources: Vec<PageSource>,
    /// The pages; zeros where the source says so.
    pub(crate) bytes: BytesMut,
    /// Indexes of pages that failed verification.
    pub(crate) bad: Vec<usize>,
    /// The bad pages that could not be read, or whose file was lost. Their `bytes` mean nothing.
    pub(crate) unread: Vec<usize>,
}

/// Byte offset of a page in its file, in slot A or B.
pub(crate) fn offset_of(page: u32, slot_b: bool) -> u64 {
    u64::from(page) * u64::from(PAGE_BYTES) + if slot_b { u64::from(CHUNK_BYTES) } else { 0 }
}

impl CopysetStore {
    /// Reads and verifies pages of a chunk. Cached pages need no thread switch. Returns
    /// [`ChunkStoreError::Busy`] if it times out waiting for the write lock.
    pub(crate) async fn read_pages(
        self: &Arc<Self>,
        view: &ChunkView,
        pages: Range<u32>,
    ) -> Result<PagesRead> {
        let sources = self.sources_of(view, pages.clone()).await?;
        let read = self.fill(sources, pages.start).await?;
        if read.is_settled() {
            return Ok(read);
        }
        // Either we raced with a write, or the page is damaged. Reread under the write lock to find
        // out.
        let guard = tokio::time::timeout(BUSY_READ_WAIT, self.write_lock.lock())
            .await
            .map_err(|_| ChunkStoreError::Busy)?;
        self.read_pages_locked(&guard, view, pages).await
    }

    /// Like [`CopysetStore::read_pages`], but no write can race, so one read is enough.
    pub(crate) async fn read_pages_locked(
        self: &Arc<Self>,
        _guard: &WriteGuard<'_>,
        view: &ChunkView,
        pages: Range<u32>,
    ) -> Result<PagesRead> {
        let sources = self.sources_of(view, pages.clone()).await?;
        self.fill(sources, pages.start).await
    }

    /// Where each page is read from now.
    pub(crate) async fn sources_of(
        self: &Arc<Self>,
        view: &ChunkView,
        pages: Range<u32>,
    ) -> Result<Vec<PageSource>> {
        self.with_loaded_rows(|rows| Self::plan(rows, view, pages.clone())).await
    }

    fn plan(rows: &mut RowReader<'_>, view: &ChunkView, pages: Range<u32>) -> Vec<PageSource> {
        let versions = rows.state.sources(view);
        let mut out = Vec::with_capacity(pages.len());
        let mut at = pages.start;
        while at < pages.end {
            let (row, first) = row_of(at);
            let end = (first_page(row) + PAGES_PER_ROW).min(pages.end);
            let mut wanted = PageSet::range(first..first + (end - at));
            let found = out.len();
            out.resize(found + (end - at) as usize, PageSource::Absent);
            for version in &versions {
                if let Some(known) = rows.get(version.row(row)) {
                    wanted = resolve(wanted, *version, &known, first, &mut out[found..]);
                }
                if wanted.is_empty() {
                    break;
                }
            }
            at = end;
        }
        out
    }

    /// Reads the bytes of planned pages and verifies them.
    async fn fill(&self, sources: Vec<PageSource>, first: u32) -> Result<PagesRead> {
        // Zero-fill only the gaps between reads.
        let mut bytes = BytesMut::with_capacity(sources.len() * PAGE);
        let mut cold = vec![];
        let mut failed = vec![];
        let warn = |e: DiskError| {
            tracing::warn!(copyset = self.id.0, error = &e as &dyn Error, "read of a page failed");
        };
        for run in self.runs(&sources, first, &mut failed) {
            bytes.resize(run.range.start, 0);
            match run.file.append_nowait(&mut bytes, run.range.len(), run.offset) {
                Ok(true) => {}
                Ok(false) => cold.push(run),
                Err(e) => {
                    warn(e);
                    failed.push(run.range);
                }
            }
        }
        bytes.resize(sources.len() * PAGE, 0);
        if !cold.is_empty() {
            let read = self.process.cold_reads.read(bytes, cold).await;
            let (read, unread) = read.map_err(|_| ChunkStoreError::Stopped)?;
            bytes = read;
            for (range, e) in unread {
                warn(e);
                failed.push(range);
            }
        }
        // An unreadable page is bad even if the zeros in the buffer happen to match its checksum.
        let is_unread = |i: &usize| failed.iter().any(|range| range.contains(&(i * PAGE)));
        let is_bad = |i: &usize| match sources[*i] {
            PageSource::Data { crc, .. } => {
                is_unread(i) || crc32c(&bytes[i * PAGE..(i + 1) * PAGE]) != crc
            }
            PageSource::Damaged { .. } | PageSource::Unverified { .. } => true,
            PageSource::Absent | PageSource::Zero => false,
        };
        let bad: Vec<usize> = (0..sources.len()).filter(is_bad).collect();
        // The holes of a file that was made again must not pass for unverified bytes.
        let is_lost = |i: usize| sources[i].version().is_some_and(|v| self.state().is_file_lost(v));
        let unread = bad.iter().copied().filter(|i| is_unread(i) || is_lost(*i)).collect();
        Ok(PagesRead { sources, bytes, bad, unread })
    }

    /// Groups pages into contiguous reads. Adds byte ranges without a file to `failed`.
    fn runs(
        &self,
        sources: &[PageSource],
        first: u32,
        failed: &mut Vec<Range<usize>>,
    ) -> Vec<Part> {
        let mut runs = vec![];
        let mut at = 0;
        for run in sources.chunk_by(|a, b| a.location() == b.location()) {
            let range = at..at + run.len() * PAGE;
            at = range.end;
            let Some((version, slot_b)) = run[0].location() else { continue };
            let offset = offset_of(first, slot_b) + range.start as u64;
            match self.file_to_read(version) {
                Some(file) => runs.push(Part { file, offset, range }),
                None => failed.push(range),
            }
        }
        runs
    }

    /// The open file of a version, or `None` when it is not there (removed meanwhile, or lost).
    pub(crate) fn file_to_read(&self, version: VersionKey) -> Option<Arc<DataFile>> {
        let created_at = {
            let state = self.state();
            if let Some(dirty) = state.dirty_files.get(&version) {
                return Some(Arc::clone(&dirty.file));
            }
            state.version(version)?.created_at
        };
        if let Some(file) = self.process.files.lock().get(&(self.id, version)) {
            return Some(file);
        }
        match self.process.dir.open_data(&version.file_name(self.id)) {
            Ok(file) => {
                let file = Arc::new(file);
                // Cache the handle only if the version was not removed or recreated meanwhile.
                let state = self.state();
                if state.version(version).is_some_and(|v| v.created_at == created_at) {
                    self.process.files.lock().insert((self.id, version), Arc::clone(&file));
                }
                Some(file)
            }
            Err(e) => {
                let error = &e as &dyn Error;
                tracing::warn!(copyset = self.id.0, error, "cannot open a data file");
                None
            }
        }
    }

    /// The file of a version for writing, created if missing and marked dirty.
    pub(crate) fn file_to_write(
        &self,
        guard: &WriteGuard<'_>,
        version: VersionKey,
    ) -> Result<Arc<DataFile>> {
        if let Some(file) = self.state().dirty_file_to_write(version) {
            return Ok(file);
        }
        let cached = self.process.files.lock().get(&(self.id, version));
        let (file, created) = match cached {
            Some(file) => (file, false),
            None => {
                let (file, created) = self.open_or_create(guard, version)?;
                (Arc::new(file), created)
            }
        };
        let mut state = self.state();
        // A running shadow write, or one in a killed process, may have created the file without
        // making its name durable.
        let created =
            created || state.is_writing_shadow(version) || state.orphans.contains(&version);
        state.add_dirty_file(version, Arc::clone(&file), created);
        self.process.files.lock().remove(&(self.id, version));
        self.recount(&mut state);
        Ok(file)
    }

    pub(crate) fn open_or_create(
        &self,
        guard: &WriteGuard<'_>,
        version: VersionKey,
    ) -> Result<(DataFile, bool), DiskError> {
        let dir = &self.process.dir;
        let name = version.file_name(self.id);
        let file = match dir.open_data(&name) {
            Err(e) if e.kind() == DiskErrorKind::NotFound => dir.create_data(&name)?,
            other => other?,
        };
        // Set the size once, so that a trailing hole reads as zeros. This also completes an
        // interrupted creation. The B slots are added on demand.
        let created = file.size()? < u64::from(CHUNK_BYTES);
        if created {
            self.note_file_created(guard, version);
            file.set_size(u64::from(CHUNK_BYTES))?;
        }
        Ok((file, created))
    }

    /// Maps page-aligned pieces to file offsets in each page's active slot. The caller must have
    /// loaded the rows.
    pub(crate) fn at_active_slots<'a>(
        &self,
        version: VersionKey,
        loaded: &LoadedRows,
        pieces: &[(u32, &'a [u8])],
    ) -> SmallVec<[(u64, &'a [u8]); 3]> {
        let mut located = SmallVec::with_capacity(pieces.len());
        for (first, bytes) in pieces {
            let mut page = *first;
            let mut rest = *bytes;
            while !rest.is_empty() {
                let (row, at) = row_of(page);
                let slot_b = self.pages_in_slot_b(loaded, version.row(row));
                let is_slot_b = slot_b.contains(at);
                let last = PAGES_PER_ROW.min(
                    at + u32::try_from(rest.len().div_ceil(PAGE)).expect("a chunk has 4096 pages"),
                );
                let run = (at..last).take_while(|p| slot_b.contains(*p) == is_slot_b).count();
                let (now, behind) = rest.split_at(rest.len().min(run * PAGE));
                located.push((offset_of(page, is_slot_b), now));
                page += u32::try_from(run).expect("a row has 256 pages");
                rest = behind;
            }
        }
        located
    }

    /// The pages of a row that are in slot B. The caller must have loaded the row.
    pub(crate) fn pages_in_slot_b(&self, loaded: &LoadedRows, key: RowKey) -> PageSet {
        self.loaded_row(loaded, key).map_or(PageSet::EMPTY, |row| row.slot_b())
    }

    /// Writes the result of [`CopysetStore::at_active_slots`] to a version's file, without retries.
    pub(crate) fn write_at(
        &self,
        guard: &WriteGuard<'_>,
        version: VersionKey,
        pieces: &[(u64, &[u8])],
    ) -> Result<()> {
        let file = self.file_to_write(guard, version)?;
        pieces.iter().try_for_each(|(offset, bytes)| Ok(file.write_at(bytes, *offset)?))
    }

    /// Writes page-aligned pieces to a version's file ([`CopysetStore::at_active_slots`]), waiting
    /// if the disk is full. Any other error is fatal for the replica.
    pub(crate) async fn write_file(
        &self,
        guard: &WriteGuard<'_>,
        version: VersionKey,
        loaded: &LoadedRows,
        pieces: &[(u32, &[u8])],
    ) -> Result<()> {
        self.after_direct_writes(guard, version).await;
        let pieces = self.at_active_slots(version, loaded, pieces);
        self.retry_when_full(|| async { self.write_at(guard, version, &pieces) }).await?;
        let written: u64 = pieces.iter().map(|(_, bytes)| bytes.len() as u64).sum();
        let mut state = self.state();
        state.unsubmitted += written;
        if let Some(dirty) = state.dirty_files.get_mut(&version) {
            dirty.unsubmitted += written;
        }
        Ok(())
    }

    /// Frees the blocks of a range of pages in slot A or B.
    pub(crate) async fn punch(
        &self,
        guard: &WriteGuard<'_>,
        version: VersionKey,
        pages: Range<u32>,
        slot_b: bool,
    ) -> Result<()> {
        let offset = offset_of(pages.start, slot_b);
        let len = offset_of(pages.end, slot_b) - offset;
        self.after_direct_writes(guard, version).await;
        self.retry_when_full(|| async move {
            let file = self.file_to_write(guard, version)?;
            let punch = move || Ok(file.punch_hole(offset, len)?);
            if len <= PUNCH_INLINE_BYTES { punch() } else { blocking(punch).await }
        })
        .await
    }

    /// Repeats `attempt`, with pauses, for as long as it finds the disk full.
    pub(crate) async fn retry_when_full<F: Future<Output = Result<()>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> Result<()> {
        let mut pauses = 0_u64;
        loop {
            let full = match attempt().await {
                Err(e) if e.kind() == ChunkStoreErrorKind::NoSpace => e,
                other => return other,
            };
            if pauses.is_multiple_of(NO_SPACE_LOG_EVERY) {
                let error = &full as &dyn Error;
                tracing::error!(
                    copyset = self.id.0,
                    error,
                    pauses,
                    "disk full: a committed entry waits for space"
                );
            }
            pauses += 1;
            count(&self.process.counters.no_space_pauses);
            tokio::time::sleep(self.process.tuning.no_space_pause).await;
        }
    }
}

impl PagesRead {
    /// The number and source of each bad page. `first` is the first page that was read.
    pub(crate) fn bad_pages(&self, first: u32) -> impl Iterator<Item = (u32, PageSource)> {
        let page = move |i| first + u32::try_from(i).expect("a chunk has few pages");
        self.bad.iter().copied().map(move |i| (page(i), self.sources[i]))
    }

    /// The state of the `i`th page as it was found: damaged if it failed its checksum or could not
    /// be read.
    pub(crate) fn state(&self, i: usize) -> PageState {
        match self.sources[i] {
            PageSource::Absent => PageState::Absent,
            PageSource::Zero => PageState::Zero,
            PageSource::Data { crc, touched, .. } if !self.bad.contains(&i) => {
                PageState::Data { crc, touched }
            }
            PageSource::Unverified { origin, .. } if !self.unread.contains(&i) => {
                PageState::Unverified(origin)
            }
            _ => PageState::Damaged,
        }
    }

    /// Whether the `i`th page fails its checksum in the way that a page does whose file is newer
    /// than its row. A page that cannot be read, or that this process wrote, does not.
    pub(crate) fn may_be_newer(&self, i: usize) -> bool {
        matches!(self.sources[i], PageSource::Data { touched: false, .. })
            && self.bad.contains(&i)
            && !self.unread.contains(&i)
    }

    /// Whether the result is final, so that rereading under the write lock would not help.
    fn is_settled(&self) -> bool {
        self.bad.iter().all(|i| matches!(self.sources[*i], PageSource::Damaged { .. }))
    }
}
