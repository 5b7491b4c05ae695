//! Verified page reads, and writes that wait for space.
//!
//! Invariant: [`CopysetStore::read_pages`] checks every page against a checksum that was current at
//! some point during the call. Mismatches are listed in [`PagesRead::bad`] and never used as data.

use super::copyset_store::{CopysetStore, GateGuard, LoadedRows, RowLookup};
use super::error::{ChunkStoreError, ChunkStoreErrorKind, blocking};
use super::key::{RowKey, VersionKey, first_page, row_of};
use super::lookup::{ChunkView, PageSource, resolve};
use super::pages::PageSet;
use super::process::count;
use super::state::CopysetState;
use bytes::BytesMut;
use ogee_common::checksum::{PAGE, crc32c};
use ogee_common::limits::{BUSY_READ_WAIT, CHUNK_BYTES, PAGE_BYTES, PAGES_PER_ROW};
use ogee_disk::{DataFile, DiskError, DiskErrorKind, Part};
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
    /// The bad pages that could not be read at all. Their content in `bytes` is meaningless.
    pub(crate) unread: Vec<usize>,
}

/// Byte offset of a page in its file, in the first or the second plane.
pub(crate) fn offset_of(page: u32, second: bool) -> u64 {
    u64::from(page) * u64::from(PAGE_BYTES) + if second { u64::from(CHUNK_BYTES) } else { 0 }
}

impl CopysetStore {
    /// Reads and verifies pages of a chunk. Cached pages need no thread switch. Returns
    /// [`ChunkStoreError::Busy`] if it times out waiting for the gate.
    pub(crate) async fn read_pages(
        self: &Arc<Self>,
        view: &ChunkView,
        pages: Range<u32>,
    ) -> Result<PagesRead, ChunkStoreError> {
        let sources = self.sources_of(view, pages.clone()).await?;
        let read = self.fill(sources, pages.start).await?;
        if read.is_settled() {
            return Ok(read);
        }
        // Either we raced with a write, or the page is damaged. Reread under the gate to find out.
        let gate = tokio::time::timeout(BUSY_READ_WAIT, self.gate.lock())
            .await
            .map_err(|_| ChunkStoreError::Busy)?;
        let read = self.read_pages_gated(&gate, view, pages).await?;
        drop(gate);
        Ok(read)
    }

    /// Like [`CopysetStore::read_pages`], but no write can race, so one read is enough.
    pub(crate) async fn read_pages_gated(
        self: &Arc<Self>,
        _gate: &GateGuard<'_>,
        view: &ChunkView,
        pages: Range<u32>,
    ) -> Result<PagesRead, ChunkStoreError> {
        let sources = self.sources_of(view, pages.clone()).await?;
        self.fill(sources, pages.start).await
    }

    /// Where each page is read from now.
    pub(crate) async fn sources_of(
        self: &Arc<Self>,
        view: &ChunkView,
        pages: Range<u32>,
    ) -> Result<Vec<PageSource>, ChunkStoreError> {
        self.with_loaded_rows(|state, loaded| self.plan(state, loaded, view, pages.clone())).await
    }

    /// The sources, or the rows to load first.
    fn plan(
        &self,
        state: &CopysetState,
        loaded: &LoadedRows,
        view: &ChunkView,
        pages: Range<u32>,
    ) -> Result<Vec<PageSource>, Vec<RowKey>> {
        let versions = state.sources(view);
        let mut out = Vec::with_capacity(pages.len());
        let mut missing = vec![];
        let mut at = pages.start;
        while at < pages.end {
            let (row, first) = row_of(at);
            let end = (first_page(row) + PAGES_PER_ROW).min(pages.end);
            let mut wanted = PageSet::range(first..first + (end - at));
            let found = out.len();
            out.resize(found + (end - at) as usize, PageSource::Absent);
            for version in &versions {
                match self.known_row(state, loaded, version.row(row)) {
                    RowLookup::Absent => {}
                    RowLookup::Unknown => missing.push(version.row(row)),
                    RowLookup::Row(known) => {
                        wanted = resolve(wanted, *version, &known, first, &mut out[found..])
                    }
                }
                if wanted.is_empty() {
                    break;
                }
            }
            at = end;
        }
        if missing.is_empty() { Ok(out) } else { Err(missing) }
    }

    /// Reads the bytes of planned pages and verifies them.
    async fn fill(
        &self,
        sources: Vec<PageSource>,
        first: u32,
    ) -> Result<PagesRead, ChunkStoreError> {
        // Zero-fill only the gaps between reads.
        let mut bytes = BytesMut::with_capacity(sources.len() * PAGE);
        let (mut cold, mut failed) = (vec![], vec![]);
        for run in self.runs(&sources, first, &mut failed) {
            bytes.resize(run.range.start, 0);
            match run.file.append_nowait(&mut bytes, run.range.len(), run.offset) {
                Ok(true) => {}
                Ok(false) => cold.push(run),
                Err(e) => {
                    tracing::warn!(
                        copyset = self.id.0,
                        error = &e as &dyn std::error::Error,
                        "read of a page failed"
                    );
                    failed.push(run.range);
                }
            }
        }
        bytes.resize(sources.len() * PAGE, 0);
        if !cold.is_empty() {
            let (read, unread) = self
                .process
                .cold_reads
                .read(bytes, cold)
                .await
                .map_err(|_| ChunkStoreError::Stopped)?;
            bytes = read;
            for (range, e) in unread {
                tracing::warn!(
                    copyset = self.id.0,
                    error = &e as &dyn std::error::Error,
                    "read of a page failed"
                );
                failed.push(range);
            }
        }
        // An unreadable page is bad even if the zeros in the buffer happen to match its checksum.
        let is_unread = |i: &usize| failed.iter().any(|range| range.contains(&(i * PAGE)));
        let is_bad = |i: &usize| match sources[*i] {
            PageSource::Data { crc, .. } => {
                is_unread(i) || crc32c(&bytes[i * PAGE..(i + 1) * PAGE]) != crc
            }
            PageSource::Damaged { .. } => true,
            _ => false,
        };
        let bad: Vec<usize> = (0..sources.len()).filter(is_bad).collect();
        let unread = bad.iter().copied().filter(is_unread).collect();
        Ok(PagesRead { sources, bytes, bad, unread })
    }

    /// Groups pages into contiguous reads. Adds byte ranges without a file to `failed`.
    fn runs(
        &self,
        sources: &[PageSource],
        first: u32,
        failed: &mut Vec<Range<usize>>,
    ) -> Vec<Part> {
        let place_at = |i: usize| sources.get(i).and_then(PageSource::place);
        let mut runs = vec![];
        let mut at = 0;
        while at < sources.len() {
            let place = place_at(at);
            let end = (at..)
                .find(|i| *i >= sources.len() || place_at(*i) != place)
                .unwrap_or(sources.len());
            if let Some((version, second)) = place {
                let range = at * PAGE..end * PAGE;
                match self.file_to_read(version) {
                    Some(file) => runs.push(Part {
                        file,
                        offset: offset_of(first, second) + (at * PAGE) as u64,
                        range,
                    }),
                    None => failed.push(range),
                }
            }
            at = end;
        }
        runs
    }

    /// The open file of a version, or `None` when it is not there (removed meanwhile, or lost).
    pub(crate) fn file_to_read(&self, version: VersionKey) -> Option<Arc<DataFile>> {
        let born = {
            let state = self.state();
            if let Some(dirty) = state.dirty_files.get(&version) {
                return Some(Arc::clone(&dirty.file));
            }
            state.version(version)?.born
        };
        if let Some(file) = self.process.with_files(|files| files.get(&(self.id, version))) {
            return Some(file);
        }
        match self.process.dir.open_data(&version.file_name(self.id)) {
            Ok(file) => {
                let file = Arc::new(file);
                // Cache the handle only if the version was not removed or recreated meanwhile.
                let state = self.state();
                if state.version(version).is_some_and(|v| v.born == born) {
                    self.process
                        .with_files(|files| files.insert((self.id, version), Arc::clone(&file)));
                }
                Some(file)
            }
            Err(e) => {
                tracing::warn!(
                    copyset = self.id.0,
                    error = &e as &dyn std::error::Error,
                    "cannot open a data file"
                );
                None
            }
        }
    }

    /// The file of a version for writing, created if missing and marked dirty.
    pub(crate) fn file_to_write(
        &self,
        gate: &GateGuard<'_>,
        version: VersionKey,
    ) -> Result<Arc<DataFile>, ChunkStoreError> {
        if let Some(file) = self.state().dirty_file_to_write(version) {
            return Ok(file);
        }
        let cached = self.process.with_files(|files| files.get(&(self.id, version)));
        let (file, created) = match cached {
            Some(file) => (file, false),
            None => {
                let (file, created) = self.open_or_create(gate, version)?;
                (Arc::new(file), created)
            }
        };
        let mut state = self.state();
        // A running placement, or one in a killed process, may have created the file without making
        // its name durable.
        let created = created || state.is_placing(version) || state.orphans.contains(&version);
        state.add_dirty_file(version, Arc::clone(&file), created);
        self.process.with_files(|files| files.remove(&(self.id, version)));
        self.recount(&mut state);
        Ok(file)
    }

    pub(crate) fn open_or_create(
        &self,
        _gate: &GateGuard<'_>,
        version: VersionKey,
    ) -> Result<(DataFile, bool), DiskError> {
        let dir = &self.process.dir;
        let name = version.file_name(self.id);
        let file = match dir.open_data(&name) {
            Err(e) if e.kind() == DiskErrorKind::NotFound => dir.create_data(&name)?,
            other => other?,
        };
        // Set the size once, so that a trailing hole reads as zeros. This also completes an
        // interrupted creation. The second plane is added on demand.
        let created = file.size()? < u64::from(CHUNK_BYTES);
        if created {
            file.set_size(u64::from(CHUNK_BYTES))?;
        }
        Ok((file, created))
    }

    /// Maps page-aligned pieces to file offsets in each page's active plane. The caller must have
    /// loaded the rows.
    pub(crate) fn at_places<'a>(
        &self,
        version: VersionKey,
        loaded: &LoadedRows,
        pieces: &[(u32, &'a [u8])],
    ) -> Vec<(u64, &'a [u8])> {
        let mut placed = Vec::with_capacity(pieces.len());
        for (first, bytes) in pieces {
            let (mut page, mut rest) = (*first, *bytes);
            while !rest.is_empty() {
                let (row, at) = row_of(page);
                let second = self.second_plane(&self.state(), loaded, version, row);
                let is_second = second.contains(at);
                let last = PAGES_PER_ROW.min(
                    at + u32::try_from(rest.len().div_ceil(PAGE)).expect("a chunk has 4096 pages"),
                );
                let run = (at..last).take_while(|p| second.contains(*p) == is_second).count();
                let (now, behind) = rest.split_at(rest.len().min(run * PAGE));
                placed.push((offset_of(page, is_second), now));
                page += u32::try_from(run).expect("a row has 256 pages");
                rest = behind;
            }
        }
        placed
    }

    /// The pages of a row that are in the second plane. The caller must have loaded the row.
    pub(crate) fn second_plane(
        &self,
        state: &CopysetState,
        loaded: &LoadedRows,
        version: VersionKey,
        row: u8,
    ) -> PageSet {
        self.known_row(state, loaded, version.row(row))
            .loaded()
            .map_or(PageSet::EMPTY, |row| row.second())
    }

    /// Writes page-aligned pieces to a version's file ([`CopysetStore::at_places`]), waiting if the
    /// disk is full. Any other error is fatal for the replica.
    pub(crate) async fn write_file(
        &self,
        gate: &GateGuard<'_>,
        version: VersionKey,
        loaded: &LoadedRows,
        pieces: &[(u32, &[u8])],
    ) -> Result<(), ChunkStoreError> {
        let pieces = self.at_places(version, loaded, pieces);
        let mut pauses = 0;
        loop {
            let result = self.file_to_write(gate, version).and_then(|file| {
                pieces.iter().try_for_each(|(offset, bytes)| Ok(file.write_at(bytes, *offset)?))
            });
            match result {
                Ok(()) => break,
                Err(e) if e.kind() == ChunkStoreErrorKind::NoSpace => {
                    self.pause_for_space(&mut pauses, &e).await
                }
                Err(e) => return Err(e),
            }
        }
        let written: u64 = pieces.iter().map(|(_, bytes)| bytes.len() as u64).sum();
        let mut state = self.state();
        state.unsubmitted += written;
        if let Some(dirty) = state.dirty_files.get_mut(&version) {
            dirty.unsubmitted += written;
        }
        Ok(())
    }

    /// Frees the blocks of a range of pages in one plane.
    pub(crate) async fn punch(
        &self,
        gate: &GateGuard<'_>,
        version: VersionKey,
        pages: Range<u32>,
        second: bool,
    ) -> Result<(), ChunkStoreError> {
        let (offset, len) = (
            offset_of(pages.start, second),
            offset_of(pages.end, second) - offset_of(pages.start, second),
        );
        let mut pauses = 0;
        loop {
            let result = match self.file_to_write(gate, version) {
                Ok(file) if len <= PUNCH_INLINE_BYTES => {
                    file.punch_hole(offset, len).map_err(ChunkStoreError::from)
                }
                Ok(file) => blocking(move || Ok(file.punch_hole(offset, len)?)).await,
                Err(e) => Err(e),
            };
            match result {
                Ok(()) => return Ok(()),
                Err(e) if e.kind() == ChunkStoreErrorKind::NoSpace => {
                    self.pause_for_space(&mut pauses, &e).await
                }
                Err(e) => return Err(e),
            }
        }
    }

    /// Sleeps before a retry on a full disk.
    pub(crate) async fn pause_for_space(&self, pauses: &mut u64, error: &ChunkStoreError) {
        if pauses.is_multiple_of(NO_SPACE_LOG_EVERY) {
            let error = error as &dyn std::error::Error;
            tracing::error!(
                copyset = self.id.0,
                error,
                pauses,
                "disk full: a committed entry waits for space"
            );
        }
        *pauses += 1;
        count(&self.process.counters.no_space_pauses);
        tokio::time::sleep(self.process.tuning.no_space_pause).await;
    }

    /// Returns the files due for write-back, once enough was written since the last time. The
    /// caller starts write-back on the blocking pool. This makes nothing durable.
    pub(crate) fn writeback(&self) -> Option<Vec<Arc<DataFile>>> {
        let mut state = self.state();
        if state.unsubmitted < self.process.tuning.writeback_bytes {
            return None;
        }
        state.unsubmitted = 0;
        let written = state.dirty_files.values_mut().filter(|d| d.unsubmitted > 0);
        Some(written.map(|d| (std::mem::take(&mut d.unsubmitted), Arc::clone(&d.file)).1).collect())
    }
}

impl PagesRead {
    /// Whether the result is final, so that rereading under the gate would not help.
    fn is_settled(&self) -> bool {
        self.bad.iter().all(|i| matches!(self.sources[*i], PageSource::Damaged { .. }))
    }
}
