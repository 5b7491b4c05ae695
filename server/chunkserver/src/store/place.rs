//! Large writes hit the disk only once. Their data is *placed* in the data file before the entry is
//! committed, and the local log keeps only a reference. ADR 0017 says why.
//!
//! ```text
//!  active plane   ── in-place writes ──────────────────────> inactive ── checkpoint ──> freed
//!  inactive plane ── data placed, flushed ── entry applied ──> active
//! ```
//! Each page has a slot in both planes of its file ([`super::row`]). Placed data goes to the
//! *inactive* plane, so nothing is lost if the entry is truncated or refused. Applying the entry
//! *turns* the page: it makes that plane the active one.
//!
//! **INV (a placement owns its slots).** A page is placed only if no log entry since the last
//! durable checkpoint uses that slot. That means: the page was not turned since then
//! ([`super::row::Row::turned`]), no claim covers it, and every entry that was in the log at
//! startup has been applied. So no in-place write, live or replayed, touches placed data before its
//! entry is applied, and replaying that entry only sets the plane bit. A claim ends when an entry
//! at or above its index is applied.
//!
//! **INV (the log can be sent).** Until a durable checkpoint covers an entry, another replica may
//! need it from this log: after a power cut, a majority may have no other copy. So the store
//! checkpoints before an entry overwrites or zeroes a page that was turned since the last
//! checkpoint ([`CopysetStore::must_settle`]). Overwriting the page then makes the log's reference
//! stale. The checksums detect that, and a follower that lacks the entry gets a Raft snapshot. The
//! data and file of a refused entry also stay claimed until a checkpoint covers it.
//!
//! If data cannot be placed (no space, a recently turned page, a replica that is catching up), the
//! whole entry goes into the log. Applying an entry waits for the local placement, even if a
//! majority already has the entry. The inactive plane's blocks are freed once nothing was placed in
//! the version for [`ogee_common::limits::PLANE_KEPT`], so repeated overwrites reuse them.

use super::copyset_store::{CopysetStore, GateGuard, RowLookup};
use super::error::{ChunkStoreError, Result, blocking};
use super::key::{VersionKey, directory, pages_of_row, plane_runs, row_of};
use super::page_io::offset_of;
use super::pages::PageSet;
use super::process::SpaceState;
use super::record::{FORMAT, FieldReader, VersionRecord};
use super::state::{CopysetState, rows_of};
use super::write::{NewPage, pages_in_row, pages_of, rows_touched};
use bytes::{BufMut, Bytes, BytesMut};
use futures_util::future::BoxFuture;
use ogee_common::checksum::{PAGE, crc32c, crc32c_append, crc32c_append_page, fragment_crcs};
use ogee_common::clock::{self, Instant};
use ogee_common::limits::{BUSY_READ_WAIT, CHUNK_BYTES, PAGE_BYTES};
use ogee_disk::DataFile;
use ogee_proto::data::{Command, LayerHeader, Opcode, WriteHeader};
use ogee_raft::api::{LogPos, Placer};
use smallvec::SmallVec;
use std::error::Error;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// A checkpoint becomes due this long after a page is turned.
const SETTLE_AFTER: Duration = Duration::from_secs(1);

/// A write and the location of its data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Placement {
    pub(crate) header: WriteHeader,
    /// For each row that the write touches, the pages placed in the second plane.
    second: SmallVec<[PageSet; 2]>,
}

/// The progress of an entry's placement.
#[derive(Debug, Clone)]
pub(crate) enum PlacementClaim {
    /// Placement has not started yet.
    Expected,
    /// The data is being written.
    Writing(Arc<Placement>),
    /// The data is durable.
    Written(Arc<Placement>),
    /// The entry was refused. No page uses its data, but a follower may need the entry until a
    /// checkpoint covers it.
    Refused(Arc<Placement>),
}

/// Data that is about to be placed.
struct PlacementJob {
    /// Index in the batch of commands.
    nth: usize,
    pos: LogPos,
    placement: Arc<Placement>,
    data: Bytes,
    /// Whether the data goes through the page cache and stays there.
    is_cached: bool,
}

/// The files that one call of the placer writes. These handles are private: the kernel reports a
/// write-back error once per handle, and the checkpoint's handle must still see it.
#[derive(Default)]
struct PlacementFiles {
    open: Vec<(VersionKey, DataFile)>,
    /// At least one file's name may not be durable.
    is_new: bool,
}

impl PlacementFiles {
    fn of(&mut self, placement: &Placement) -> &mut DataFile {
        let found = self.open.iter_mut().find(|(known, _)| *known == placement.version());
        &mut found.expect("opened with the claim").1
    }

    fn drop_cached(&mut self, placement: &Placement) {
        for (run, second) in placement.runs() {
            self.of(placement).drop_cached(offset_of(run.start, second), (run.len() * PAGE) as u64);
        }
    }
}

impl PlacementClaim {
    const fn placement(&self) -> Option<&Arc<Placement>> {
        match self {
            Self::Expected => None,
            Self::Writing(placement) | Self::Written(placement) | Self::Refused(placement) => {
                Some(placement)
            }
        }
    }
}

impl Placement {
    fn version(&self) -> VersionKey {
        CopysetStore::target(&self.header.at)
    }

    /// Its pages in a row.
    fn pages(&self, row: u8) -> PageSet {
        pages_in_row(&self.header.at, row)
    }

    /// Runs of consecutive pages in the same plane.
    fn runs(&self) -> Vec<(Range<u32>, bool)> {
        let mut runs = vec![];
        for (row, second) in rows_touched(&self.header.at).zip(&self.second) {
            runs.extend(plane_runs(row, [self.pages(row).minus(*second), *second]));
        }
        runs
    }

    /// Encodes the log's reference. Byte table: `docs/internals/formats/chunkserver.md`.
    pub(crate) fn encode(&self) -> Bytes {
        let header = self.header.encode();
        let mut out =
            BytesMut::with_capacity(2 + self.second.len() * PageSet::BYTES + header.len());
        out.put_u8(FORMAT);
        out.put_u8(u8::try_from(self.second.len()).expect("a chunk has 16 rows"));
        self.second.iter().for_each(|set| out.put_slice(&set.encode()));
        out.put_slice(&header);
        out.freeze()
    }

    pub(crate) fn decode(reference: &[u8]) -> Result<Self> {
        let mut fields = FieldReader::bare("reference of the log to placed data", reference);
        let [format, rows] = fields.array::<2>()?;
        let second: SmallVec<[PageSet; 2]> =
            (0..rows).map(|_| Ok(PageSet::decode(&fields.array()?))).collect::<Result<_>>()?;
        let header = WriteHeader::decode(fields.rest()).map_err(|_| fields.error())?;
        let placement = Self { header, second };
        let at = &placement.header.at;
        let sound = rows_touched(at).count() == placement.second.len()
            && rows_touched(at)
                .zip(&placement.second)
                .all(|(row, second)| second.minus(pages_in_row(at, row)).is_empty());
        if format != FORMAT || !is_aligned(at) || !sound {
            return Err(fields.error());
        }
        Ok(placement)
    }
}

fn matches_crcs(data: &[u8], crcs: &[u32]) -> bool {
    data.chunks_exact(PAGE).zip(crcs).all(|(page, crc)| crc32c(page) == *crc)
}

const fn is_aligned(at: &LayerHeader) -> bool {
    at.offset.is_multiple_of(PAGE_BYTES) && at.len.is_multiple_of(PAGE_BYTES)
}

impl CopysetState {
    /// The claimed placements in a version.
    fn placements(&self, version: VersionKey) -> impl Iterator<Item = &Arc<Placement>> {
        let all = self.claims.values().filter_map(PlacementClaim::placement);
        all.filter(move |placement| placement.version() == version)
    }

    /// The pages of a row that any claim covers.
    fn claimed(&self, version: VersionKey, row: u8) -> PageSet {
        self.placements(version).fold(PageSet::EMPTY, |all, one| all.union(one.pages(row)))
    }

    pub(crate) fn is_placing(&self, version: VersionKey) -> bool {
        self.claims.values().any(
            |claim| matches!(claim, PlacementClaim::Writing(placement) if placement.version() == version),
        )
    }

    /// Whether a version's file holds data of an entry that is unapplied or may still be sent.
    pub(crate) fn is_claimed(&self, version: VersionKey) -> bool {
        self.placements(version).next().is_some()
    }

    /// Releases claims up to `index`, whose entries were applied or truncated. A refused entry
    /// keeps its claim until a checkpoint covers it.
    pub(crate) fn end_claims(&mut self, index: u64) {
        if !self.claims.is_empty() {
            let held = self.checkpointed.pos.map_or(0, |pos| pos.index);
            self.claims.retain(|(claimed, _), claim| {
                *claimed > index || (matches!(claim, PlacementClaim::Refused(_)) && *claimed > held)
            });
        }
    }

    pub(crate) fn may_place(&self) -> bool {
        self.servable()
            && !self.installing
            && self.log_end.is_some_and(|end| self.applied_index() >= end)
    }
}

/// Places the data of large writes for the log of a copyset's replica.
#[derive(Debug)]
pub struct CopysetPlacer {
    store: Arc<CopysetStore>,
    is_leader: AtomicBool,
}

impl CopysetPlacer {
    /// Creates a placer. `store` must be the one that the replica's state machine uses.
    pub const fn new(store: Arc<CopysetStore>) -> Self {
        Self { store, is_leader: AtomicBool::new(true) }
    }

    /// The header of a large write of whole pages.
    fn placeable(&self, command: &Bytes) -> Option<WriteHeader> {
        let is_large = command.len() >= self.store.process.tuning.placed_bytes_min? as usize;
        if !is_large || command.first() != Some(&(Opcode::Write as u8)) {
            return None;
        }
        let Ok(Command::Write(header, _)) = Command::decode(command) else { return None };
        is_aligned(&header.at).then_some(header)
    }
}

impl Placer for CopysetPlacer {
    fn opened(&self, log_end: u64) {
        self.store.state().log_end = Some(log_end);
    }

    fn expect(&self, pos: LogPos, command: &Bytes) -> bool {
        let Some(header) = self.placeable(command) else { return false };
        if self.store.process.space_state() != SpaceState::Roomy {
            return false;
        }
        let mut state = self.store.state();
        // The attach epoch is not checked until the entry is applied.
        let is_gone = state.layers.is_gone(header.at.layer);
        if is_gone || !state.may_place() {
            return false;
        }
        state.claims.entry((pos.index, pos.term.0)).or_insert(PlacementClaim::Expected);
        true
    }

    fn place(&self, commands: Vec<(LogPos, Bytes)>) -> BoxFuture<'_, Vec<Option<Bytes>>> {
        Box::pin(self.store.place(commands, self.is_leader.load(Ordering::Relaxed)))
    }

    fn leads(&self, is_leader: bool) {
        self.is_leader.store(is_leader, Ordering::Relaxed);
    }

    fn checksum(&self, before: u32, command: &Bytes) -> Option<u32> {
        let header = self.placeable(command)?;
        let with_header = crc32c_append(before, &command[..header.encoded_len()]);
        Some(header.crcs.into_iter().fold(with_header, crc32c_append_page))
    }

    fn refused(&self, index: u64, command: &Bytes) {
        self.store.fail_if_damaged(index, command);
    }

    fn command_bytes(&self, reference: &Bytes) -> usize {
        Placement::decode(reference).map_or(0, |placement| placement.header.at.len as usize)
    }

    fn recall(&self, reference: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        Box::pin(self.store.recall(reference))
    }
}

impl CopysetStore {
    /// See [`Placer::place`]. The data goes through the page cache only if a guest is likely to
    /// read it here: on a leader, and not during a bulk write ([`super::unread`]).
    async fn place(
        self: &Arc<Self>,
        commands: Vec<(LogPos, Bytes)>,
        is_leader: bool,
    ) -> Vec<Option<Bytes>> {
        let mut references = vec![None; commands.len()];
        let mut jobs = vec![];
        let mut files = PlacementFiles::default();
        {
            // An entry holds the gate while it waits for space. That must not block the shared log.
            let Ok(gate) = tokio::time::timeout(BUSY_READ_WAIT, self.gate.lock()).await else {
                let mut state = self.state();
                for (reference, (pos, _)) in references.iter_mut().zip(&commands) {
                    let key = (pos.index, pos.term.0);
                    // Keep the claim on written data: the log may already refer to it.
                    match state.claims.get(&key) {
                        Some(PlacementClaim::Written(placement)) => {
                            *reference = Some(placement.encode())
                        }
                        _ => drop(state.claims.remove(&key)),
                    }
                }
                drop(state);
                self.placed.notify_waiters();
                return references;
            };
            for (nth, (pos, command)) in commands.into_iter().enumerate() {
                let key = (pos.index, pos.term.0);
                // The same entry is appended again, after its replacement was truncated.
                if let Some(PlacementClaim::Written(placement)) = self.state().claims.get(&key) {
                    references[nth] = Some(placement.encode());
                    continue;
                }
                // Every replica has verified the data on arrival; a follower by `Placer::checksum`.
                // The leader acknowledges the write, so it looks once more.
                if is_leader && self.fail_if_damaged(pos.index, &command) {
                    self.state().claims.remove(&key);
                    continue;
                }
                match self.claim(&gate, nth, pos, &command, &mut files).await {
                    Ok(Some(job)) => jobs.push(job),
                    Ok(None) => drop(self.state().claims.remove(&key)),
                    Err(error) => {
                        self.note(&error);
                        self.state().claims.remove(&key);
                    }
                }
            }
            for PlacementJob { placement, is_cached, .. } in &mut jobs {
                let at = &placement.header.at;
                *is_cached = is_leader && self.process.unread.placed(at.layer, at.len);
            }
            self.state().places_directly = jobs.iter().any(|job| !job.is_cached);
        }
        if !jobs.is_empty() {
            let store = Arc::clone(self);
            let jobs = Arc::new(jobs);
            let work = Arc::clone(&jobs);
            let written = blocking(move || {
                store.write_placed(&work, &mut files)?;
                // Direct IO is not always possible.
                let uncached = work.iter().filter(|job| !job.is_cached);
                uncached.for_each(|job| files.drop_cached(&job.placement));
                Ok(())
            })
            .await
            .inspect_err(|error| self.note(error));
            let mut state = self.state();
            for job in jobs.iter() {
                let key = (job.pos.index, job.pos.term.0);
                if written.is_err() {
                    state.claims.remove(&key);
                    continue;
                }
                references[job.nth] = Some(job.placement.encode());
                if let Some(claim) = state.claims.get_mut(&key) {
                    *claim = PlacementClaim::Written(Arc::clone(&job.placement));
                }
            }
        }
        self.placed.notify_waiters();
        references
    }

    /// Whether `command` is a write that does not match its checksums. If so, this marks the
    /// replica as damaged, and the daemon soon stops it.
    fn fail_if_damaged(&self, index: u64, command: &Bytes) -> bool {
        let Ok(Command::Write(header, data)) = Command::decode(command) else { return false };
        let is_damaged = !fragment_crcs(header.at.offset, &data).eq(header.crcs);
        if is_damaged {
            self.note(&ChunkStoreError::Entry { index });
        }
        is_damaged
    }

    /// Claims the slots for an entry's pages. Returns `None` if a slot is taken.
    async fn claim(
        self: &Arc<Self>,
        gate: &GateGuard<'_>,
        nth: usize,
        pos: LogPos,
        command: &Bytes,
        files: &mut PlacementFiles,
    ) -> Result<Option<PlacementJob>> {
        let Ok(Command::Write(header, data)) = Command::decode(command) else { return Ok(None) };
        let version = Self::target(&header.at);
        let loaded = self.rows_to_change(version, pages_of(&header.at)).await?;
        {
            // A write that is sure to be refused may target a removed version. Replay may still
            // need that version, and we no longer know which of its planes are active.
            let state = self.state();
            let layer = state.layers.get(header.at.layer);
            let is_late = layer.is_none_or(|layer| layer.gone || header.at.seq < layer.min_seq);
            if is_late
                || state.removed.contains_key(&version)
                || !state.may_place()
                || pos.index <= state.applied_index()
            {
                return Ok(None);
            }
        }
        self.open_to_place(gate, version, files)?;
        let mut state = self.state();
        let mut second = SmallVec::new();
        for row in rows_touched(&header.at) {
            let pages = pages_in_row(&header.at, row);
            let known = self.known_row(&state, &loaded, version.row(row)).loaded();
            let (turned, lives_in_second) =
                known.map(|row| (row.turned(), row.second())).unwrap_or_default();
            if !pages.intersection(turned.union(state.claimed(version, row))).is_empty() {
                return Ok(None);
            }
            second.push(pages.minus(lives_in_second));
        }
        let placement = Arc::new(Placement { header, second });
        let claim = PlacementClaim::Writing(Arc::clone(&placement));
        state.claims.insert((pos.index, pos.term.0), claim);
        state.spare_planes.insert(version, clock::now());
        Ok(Some(PlacementJob { nth, pos, placement, data, is_cached: true }))
    }

    /// Opens a version's file and extends it to both planes. No other task creates files meanwhile.
    fn open_to_place(
        &self,
        gate: &GateGuard<'_>,
        version: VersionKey,
        files: &mut PlacementFiles,
    ) -> Result<()> {
        if files.open.iter().any(|(known, _)| *known == version) {
            return Ok(());
        }
        let (file, created) = self.open_or_create(gate, version)?;
        if file.size()? < 2 * u64::from(CHUNK_BYTES) {
            file.set_size(2 * u64::from(CHUNK_BYTES))?;
        }
        let state = self.state();
        files.is_new |= created
            || state.version(version).is_none()
            || state.dirty_files.get(&version).is_some_and(|file| file.created);
        files.open.push((version, file));
        Ok(())
    }

    /// Writes the data of claims to their files and flushes those. Blocks.
    fn write_placed(&self, jobs: &[PlacementJob], files: &mut PlacementFiles) -> Result<()> {
        // Flush names first, so that they are durable even if a write fails.
        if files.is_new {
            self.flush_names()?;
        }
        for job in jobs {
            let file = files.of(&job.placement);
            let first = pages_of(&job.placement.header.at).start;
            for (run, second) in job.placement.runs() {
                let at = (run.start - first) as usize * PAGE;
                let data = &job.data[at..][..run.len() * PAGE];
                let to = offset_of(run.start, second);
                // The other plane's copy is about to be replaced. Its memory can take the new one.
                file.drop_cached(offset_of(run.start, !second), data.len() as u64);
                if job.is_cached { file.write_at(data, to)? } else { file.write_direct(data, to)? }
            }
        }
        for (_, file) in &files.open {
            if let Err(error) = file.sync_data() {
                // After any flush error we no longer know what is durable in this file, including
                // the data of other entries.
                self.checkpoint_failed.store(true, Ordering::SeqCst);
                let error = &error as &dyn Error;
                tracing::error!(copyset = self.id.0, error, "placed data cannot be flushed");
                return Err(ChunkStoreError::CheckpointFailed);
            }
        }
        let pages = jobs.iter().map(|job| job.placement.header.crcs.len() as u64).sum();
        self.process.counters.placed_pages.fetch_add(pages, Ordering::Relaxed);
        Ok(())
    }

    /// Returns the placement, if any, of the entry about to be applied. Waits for it to complete.
    pub(crate) async fn placement(&self, pos: LogPos) -> Option<Arc<Placement>> {
        if self.state().claims.is_empty() {
            return None;
        }
        loop {
            let news = self.placed.notified();
            tokio::pin!(news);
            news.as_mut().enable();
            match self.state().claims.get(&(pos.index, pos.term.0)) {
                None => return None,
                Some(PlacementClaim::Written(placement) | PlacementClaim::Refused(placement)) => {
                    return Some(Arc::clone(placement));
                }
                Some(PlacementClaim::Expected | PlacementClaim::Writing(_)) => {}
            }
            news.await;
        }
    }

    /// Waits until no direct write to a version's file is in flight. Another write to that file
    /// would block the thread, and so all copysets. The gate keeps new placements out.
    pub(crate) async fn after_direct_writes(&self, _gate: &GateGuard<'_>, version: VersionKey) {
        loop {
            let news = self.placed.notified();
            let is_busy = {
                let state = self.state();
                state.places_directly && state.is_placing(version)
            };
            if !is_busy {
                return;
            }
            news.await;
        }
    }

    /// Whether an in-place write or zero would destroy placed data that no checkpoint covers yet.
    #[must_use]
    pub fn must_settle(&self, at: &LayerHeader) -> bool {
        let version = Self::target(at);
        let state = self.state();
        // A row with a page that was turned since the last checkpoint is dirty.
        let known = |row| Some((row, state.dirty_rows.get(&version.row(row))?));
        rows_touched(at)
            .filter_map(known)
            .any(|(row, known)| !known.turned().intersection(pages_in_row(at, row)).is_empty())
    }

    /// Applies an admitted Write whose data is placed. `replayed`: an earlier process placed it.
    pub(crate) async fn turn(
        self: &Arc<Self>,
        index: u64,
        placement: &Placement,
        replayed: bool,
    ) -> Result<()> {
        let gate = self.gate.lock().await;
        let at = &placement.header.at;
        let target = placement.version();
        let loaded = self.rows_to_change(target, pages_of(at)).await?;
        self.state().ensure_version(target, VersionRecord::default());
        let mut pages = Vec::with_capacity(placement.header.crcs.len());
        for (page, crc) in pages_of(at).zip(&placement.header.crcs) {
            let (row, in_row) = row_of(page);
            let nth = usize::from(row - row_of(pages_of(at).start).0);
            let second = placement.second[nth].contains(in_row);
            pages.push((page, NewPage::Placed { crc: *crc, second, replayed }));
        }
        self.set_pages(&gate, index, target, &pages, &loaded);
        self.state().turned_since.get_or_insert_with(clock::now);
        Ok(())
    }

    /// Whether a background checkpoint is due for turned pages. It saves later in-place writes from
    /// waiting for one, and lets those pages be placed again.
    pub fn should_settle(&self) -> bool {
        let since = self.state().turned_since;
        since.is_some_and(|since| clock::now().saturating_duration_since(since) >= SETTLE_AFTER)
    }

    /// See [`Placer::recall`].
    async fn recall(self: &Arc<Self>, reference: Bytes) -> Option<Bytes> {
        let store = Arc::clone(self);
        let read = blocking(move || {
            let placement = Placement::decode(&reference)?;
            let file = store.process.dir.open_data(&placement.version().file_name(store.id))?;
            let header = placement.header.encode();
            let mut command = BytesMut::zeroed(header.len() + placement.header.at.len as usize);
            command[..header.len()].copy_from_slice(&header);
            let first = pages_of(&placement.header.at).start;
            for (run, second) in placement.runs() {
                let at = header.len() + (run.start - first) as usize * PAGE;
                let into = &mut command[at..at + run.len() * PAGE];
                file.read_at(into, offset_of(run.start, second))?;
            }
            let is_whole = matches_crcs(&command[header.len()..], &placement.header.crcs);
            Ok(is_whole.then(|| command.freeze()))
        });
        read.await.unwrap_or_else(|error| {
            let error = &error as &dyn Error;
            tracing::warn!(copyset = self.id.0, error, "cannot read what the log refers to");
            None
        })
    }

    /// Versions whose inactive plane has been idle long enough to free; all of them on a full disk.
    fn spare_planes(&self, state: &CopysetState) -> Vec<(VersionKey, Instant)> {
        let kept = match self.process.space_state() {
            SpaceState::Full => Duration::ZERO,
            SpaceState::Roomy => self.process.tuning.plane_kept,
        };
        let now = clock::now();
        let all = state.spare_planes.iter().map(|(version, since)| (*version, *since));
        all.filter(|(_, since)| now.saturating_duration_since(*since) >= kept).collect()
    }

    /// The number of versions that are due for [`CopysetStore::free_planes`].
    pub fn planes_due(&self) -> usize {
        self.spare_planes(&self.state()).len()
    }

    /// Frees the inactive planes of up to `most` versions and removes orphan files that the log did
    /// not need. Call it periodically; it costs one lock when idle. Returns the number of versions.
    pub async fn free_planes(self: &Arc<Self>, most: usize) -> Result<usize> {
        let has_work = {
            let state = self.state();
            let is_full = self.process.space_state() == SpaceState::Full;
            !state.orphans.is_empty()
                || is_full && !state.planes_found
                || most > 0 && !self.spare_planes(&state).is_empty()
        };
        if !has_work {
            return Ok(0);
        }
        let store = Arc::clone(self);
        to_the_end(async move { store.free_planes_now(most).await }).await
    }

    async fn free_planes_now(self: &Arc<Self>, most: usize) -> Result<usize> {
        // Skip this round if a checkpoint is running, as it may remove the same files. Also skip if
        // the gate is busy: an entry that waits for space holds it for a long time.
        let Ok(turn) = self.checkpointing.try_lock() else { return Ok(0) };
        if self.gate.try_lock().is_err() {
            return Ok(0);
        }
        if self.process.space_state() == SpaceState::Full {
            self.find_planes().await?;
        }
        let (mut due, orphans) = {
            let state = self.state();
            if !state.may_place() {
                return Ok(0);
            }
            (self.spare_planes(&state), state.orphans.clone())
        };
        due.truncate(most);
        for version in orphans {
            let gate = self.gate.lock().await;
            let is_needed = {
                let state = self.state();
                state.version(version).is_some() || state.removed.contains_key(&version)
            };
            if is_needed {
                // A later writer finds the file and assumes that its name is durable.
                let store = Arc::clone(self);
                blocking(move || Ok(store.flush_names()?)).await.inspect_err(|e| self.note(e))?;
            }
            self.state().orphans.retain(|orphan| *orphan != version);
            if !is_needed {
                // `unlink` puts a claimed file back on the orphan list.
                self.unlink(&gate, vec![version]).await?;
            }
        }
        drop(turn);
        let freed = due.len();
        for (version, since) in due {
            let rows = self.state().version(version).map_or(0, |v| v.record.rows);
            let mut is_free = true;
            for row in rows_of(rows) {
                is_free = is_free && self.free_plane_now(version, row).await?;
            }
            let mut state = self.state();
            if is_free && state.spare_planes.get(&version) == Some(&since) {
                state.spare_planes.remove(&version);
            }
        }
        Ok(freed)
    }

    /// Scans once for versions with a second plane, to find placements made by earlier processes.
    async fn find_planes(self: &Arc<Self>) -> Result<()> {
        if std::mem::replace(&mut self.state().planes_found, true) {
            return Ok(());
        }
        let store = Arc::clone(self);
        let found = blocking(move || {
            let dir = &store.process.dir;
            let own = directory(store.id);
            let mut found = vec![];
            for name in dir.list(&own)? {
                let Some(version) = VersionKey::parse_name(&name) else { continue };
                // The file may have been removed meanwhile.
                let size = dir.open_data(&format!("{own}/{name}")).and_then(|file| file.size());
                if size.is_ok_and(|bytes| bytes > u64::from(CHUNK_BYTES)) {
                    found.push(version);
                }
            }
            Ok(found)
        });
        let found = found.await?;
        let mut state = self.state();
        for version in found {
            if state.version(version).is_some() {
                state.spare_planes.entry(version).or_insert_with(clock::now);
            }
        }
        Ok(())
    }

    /// Frees the inactive slots of a row's pages, and both slots of pages without data. Returns
    /// `false` if some are still needed.
    pub(crate) async fn free_plane_of(
        self: &Arc<Self>,
        version: VersionKey,
        row: u8,
    ) -> Result<bool> {
        let store = Arc::clone(self);
        to_the_end(async move { store.free_plane_now(version, row).await }).await
    }

    async fn free_plane_now(self: &Arc<Self>, version: VersionKey, row: u8) -> Result<bool> {
        let Ok(_gate) = tokio::time::timeout(BUSY_READ_WAIT, self.gate.lock()).await else {
            return Ok(false);
        };
        let loaded = self.rows_to_change(version, pages_of_row(row)).await?;
        let (data, second, needed) = {
            let state = self.state();
            let RowLookup::Row(known) = self.known_row(&state, &loaded, version.row(row)) else {
                return Ok(true);
            };
            (known.data(), known.second(), known.turned().union(state.claimed(version, row)))
        };
        let free = PageSet::ALL.minus(needed);
        let is_empty = free.minus(data);
        let planes =
            [free.intersection(second).union(is_empty), free.minus(second).union(is_empty)];
        let Some(file) = self.file_to_read(version) else { return Ok(true) };
        blocking(move || {
            let has_second = file.size()? > u64::from(CHUNK_BYTES);
            for (hole, is_second) in plane_runs(row, planes).filter(|run| has_second || !run.1) {
                file.punch_hole(offset_of(hole.start, is_second), (hole.len() * PAGE) as u64)?;
            }
            Ok(())
        })
        .await
        .inspect_err(|e| self.note(e))?;
        Ok(needed.is_empty())
    }
}

/// Runs `work` to completion even if the caller is cancelled, as at shutdown. The work punches
/// holes and removes files under the gate. Releasing the gate early could destroy a new write.
async fn to_the_end<T: Send + 'static>(
    work: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    tokio::spawn(work).await.map_err(|_| ChunkStoreError::Stopped)?
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_common::id::{AttachEpoch, ChunkIndex, CopysetId, LayerId, Term, VolumeSeq};

    fn placement(first: u32, pages: u32) -> Placement {
        let at = LayerHeader {
            copyset: CopysetId(1),
            chunk: ChunkIndex(2),
            layer: LayerId(3),
            seq: VolumeSeq(4),
            epoch: AttachEpoch(5),
            term: Term(6),
            offset: first * PAGE_BYTES,
            len: pages * PAGE_BYTES,
        };
        let second = rows_touched(&at)
            .map(|row| pages_in_row(&at, row).minus(PageSet::range(0..9)))
            .collect();
        Placement { header: WriteHeader { at, crcs: (0..pages).collect() }, second }
    }

    #[test]
    fn a_reference_is_read_back_and_never_believed_when_cut_or_of_another_shape() {
        let whole = placement(250, 20);
        let bytes = whole.encode();
        assert_eq!(Placement::decode(&bytes).expect("decode"), whole);
        assert_eq!(whole.runs(), [(250..256, true), (256..265, false), (265..270, true)]);
        for len in 0..bytes.len() {
            assert!(Placement::decode(&bytes[..len]).is_err(), "{len} bytes");
        }
        let elsewhere = Placement { second: SmallVec::from_elem(PageSet::range(0..1), 2), ..whole };
        assert!(Placement::decode(&elsewhere.encode()).is_err(), "pages that it does not write");
    }
}
