//! WAL bypass by shadow paging: large writes hit the disk only once. A *shadow write* puts their
//! data in the data file before the entry is committed, and the local log keeps only a reference.
//! ADR 0017 says why.
//!
//! ```text
//!  active slot   ── in-place writes ───────────────────────> inactive ── checkpoint ──> freed
//!  inactive slot ── shadow write, flushed ── entry applied ──> active
//! ```
//! Each page has two slots in its file, A and B ([`super::row`]). A shadow write goes to the
//! *inactive* slot, so nothing is lost if the entry is truncated or refused. Applying the entry
//! *flips* the page: it makes that slot the active one.
//!
//! **INV (a shadow write owns its slots).** It takes a slot only if no log entry since the last
//! durable checkpoint uses that slot. That means: the page was not flipped since then
//! ([`super::row::Row::flipped`]), no reservation covers it, and every entry that was in the log at
//! startup has been applied. So no in-place write, live or replayed, touches shadow data before its
//! entry is applied, and replaying that entry only sets the slot bit. A reservation ends when an
//! entry at or above its index is applied.
//!
//! **INV (the log can be sent).** Until a durable checkpoint covers an entry, another replica may
//! need it from this log: after a power cut, a majority may have no other copy. So the store
//! checkpoints before an entry overwrites or zeroes a page that was flipped since the last
//! checkpoint ([`CopysetStore::needs_checkpoint_before`]). Overwriting the page then makes the
//! log's reference stale. The checksums detect that, and a follower that lacks the entry gets a
//! Raft snapshot. The data and file of a refused entry also stay reserved until a checkpoint covers
//! it.
//!
//! If no shadow write is possible (no space, a recently flipped page, a replica that is catching
//! up), the whole entry goes into the log. Applying an entry waits for the local shadow write, even
//! if a majority already has the entry. The blocks of inactive slots are freed once the version has
//! had no shadow write for [`ogee_common::limits::SPARE_SLOT_RETENTION`], so repeated overwrites
//! reuse them.

use super::copyset_store::{CopysetStore, RowLookup, WriteGuard};
use super::error::{ChunkStoreError, Result, blocking};
use super::key::{VersionKey, directory, pages_of_row, row_of, slot_runs};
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
use ogee_raft::api::{LogPos, WalBypass};
use smallvec::SmallVec;
use std::error::Error;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// A checkpoint becomes due this long after a page is flipped.
const CHECKPOINT_AFTER_FLIP: Duration = Duration::from_secs(1);

/// A write and the location of its data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ShadowWrite {
    pub(crate) header: WriteHeader,
    /// For each row that the write touches, the pages written to slot B.
    slot_b: SmallVec<[PageSet; 2]>,
}

/// The progress of an entry's shadow write.
#[derive(Debug, Clone)]
pub(crate) enum ShadowReservation {
    /// The shadow write has not started yet.
    Expected,
    /// The data is being written.
    Writing(Arc<ShadowWrite>),
    /// The data is durable.
    Written(Arc<ShadowWrite>),
    /// The entry was refused. No page uses its data, but a follower may need the entry until a
    /// checkpoint covers it.
    Refused(Arc<ShadowWrite>),
}

/// A shadow write that is about to start.
struct ShadowJob {
    /// Index in the batch of commands.
    nth: usize,
    pos: LogPos,
    shadow: Arc<ShadowWrite>,
    data: Bytes,
    /// Whether the data goes through the page cache and stays there.
    is_cached: bool,
}

/// The files of one batch of shadow writes. These handles are private: the kernel reports a
/// write-back error once per handle, and the checkpoint's handle must still see it.
#[derive(Default)]
struct ShadowFiles {
    open: Vec<(VersionKey, DataFile)>,
    /// At least one file's name may not be durable.
    is_new: bool,
}

impl ShadowFiles {
    fn of(&mut self, shadow: &ShadowWrite) -> &mut DataFile {
        let found = self.open.iter_mut().find(|(known, _)| *known == shadow.version());
        &mut found.expect("opened with the reservation").1
    }

    fn drop_cached(&mut self, shadow: &ShadowWrite) {
        for (run, slot_b) in shadow.runs() {
            self.of(shadow).drop_cached(offset_of(run.start, slot_b), (run.len() * PAGE) as u64);
        }
    }
}

impl ShadowReservation {
    const fn shadow(&self) -> Option<&Arc<ShadowWrite>> {
        match self {
            Self::Expected => None,
            Self::Writing(shadow) | Self::Written(shadow) | Self::Refused(shadow) => Some(shadow),
        }
    }
}

impl ShadowWrite {
    fn version(&self) -> VersionKey {
        CopysetStore::target(&self.header.at)
    }

    /// Its pages in a row.
    fn pages(&self, row: u8) -> PageSet {
        pages_in_row(&self.header.at, row)
    }

    /// Runs of consecutive pages in the same slot.
    fn runs(&self) -> Vec<(Range<u32>, bool)> {
        let mut runs = vec![];
        for (row, slot_b) in rows_touched(&self.header.at).zip(&self.slot_b) {
            runs.extend(slot_runs(row, [self.pages(row).minus(*slot_b), *slot_b]));
        }
        runs
    }

    /// Encodes the log's reference. Byte table: `docs/internals/formats/chunkserver.md`.
    pub(crate) fn encode(&self) -> Bytes {
        let header = self.header.encode();
        let mut out =
            BytesMut::with_capacity(2 + self.slot_b.len() * PageSet::BYTES + header.len());
        out.put_u8(FORMAT);
        out.put_u8(u8::try_from(self.slot_b.len()).expect("a chunk has 16 rows"));
        self.slot_b.iter().for_each(|set| out.put_slice(&set.encode()));
        out.put_slice(&header);
        out.freeze()
    }

    pub(crate) fn decode(reference: &[u8]) -> Result<Self> {
        let mut fields = FieldReader::bare("reference of the log to shadow data", reference);
        let [format, rows] = fields.array::<2>()?;
        let slot_b: SmallVec<[PageSet; 2]> =
            (0..rows).map(|_| Ok(PageSet::decode(&fields.array()?))).collect::<Result<_>>()?;
        let header = WriteHeader::decode(fields.rest()).map_err(|_| fields.error())?;
        let shadow = Self { header, slot_b };
        let at = &shadow.header.at;
        let sound = rows_touched(at).count() == shadow.slot_b.len()
            && rows_touched(at)
                .zip(&shadow.slot_b)
                .all(|(row, slot_b)| slot_b.minus(pages_in_row(at, row)).is_empty());
        if format != FORMAT || !is_aligned(at) || !sound {
            return Err(fields.error());
        }
        Ok(shadow)
    }
}

fn matches_crcs(data: &[u8], crcs: &[u32]) -> bool {
    data.chunks_exact(PAGE).zip(crcs).all(|(page, crc)| crc32c(page) == *crc)
}

const fn is_aligned(at: &LayerHeader) -> bool {
    at.offset.is_multiple_of(PAGE_BYTES) && at.len.is_multiple_of(PAGE_BYTES)
}

impl CopysetState {
    /// The shadow writes that hold a reservation in a version.
    fn shadow_writes(&self, version: VersionKey) -> impl Iterator<Item = &Arc<ShadowWrite>> {
        let all = self.reservations.values().filter_map(ShadowReservation::shadow);
        all.filter(move |shadow| shadow.version() == version)
    }

    /// The pages of a row that any reservation covers.
    fn reserved(&self, version: VersionKey, row: u8) -> PageSet {
        self.shadow_writes(version).fold(PageSet::EMPTY, |all, one| all.union(one.pages(row)))
    }

    pub(crate) fn is_writing_shadow(&self, version: VersionKey) -> bool {
        self.reservations.values().any(
            |reservation| matches!(reservation, ShadowReservation::Writing(shadow) if shadow.version() == version),
        )
    }

    /// Whether a version's file holds data of an entry that is unapplied or may still be sent.
    pub(crate) fn is_reserved(&self, version: VersionKey) -> bool {
        self.shadow_writes(version).next().is_some()
    }

    /// Releases reservations up to `index`, whose entries were applied or truncated. A refused
    /// entry keeps its reservation until a checkpoint covers it.
    pub(crate) fn end_reservations(&mut self, index: u64) {
        if !self.reservations.is_empty() {
            let held = self.checkpointed.pos.map_or(0, |pos| pos.index);
            self.reservations.retain(|(reserved, _), reservation| {
                *reserved > index
                    || (matches!(reservation, ShadowReservation::Refused(_)) && *reserved > held)
            });
        }
    }

    pub(crate) fn may_bypass(&self) -> bool {
        self.servable()
            && !self.installing
            && self.log_end.is_some_and(|end| self.applied_index() >= end)
    }
}

/// Lets large writes bypass the log of a copyset's replica.
#[derive(Debug)]
pub struct CopysetBypass {
    store: Arc<CopysetStore>,
    is_leader: AtomicBool,
}

impl CopysetBypass {
    /// Creates the bypass. `store` must be the one that the replica's state machine uses.
    pub const fn new(store: Arc<CopysetStore>) -> Self {
        Self { store, is_leader: AtomicBool::new(true) }
    }

    /// The header of a large write of whole pages.
    fn eligible(&self, command: &Bytes) -> Option<WriteHeader> {
        let is_large = command.len() >= self.store.process.tuning.bypass_bytes_min? as usize;
        if !is_large || command.first() != Some(&(Opcode::Write as u8)) {
            return None;
        }
        let Ok(Command::Write(header, _)) = Command::decode(command) else { return None };
        is_aligned(&header.at).then_some(header)
    }
}

impl WalBypass for CopysetBypass {
    fn opened(&self, log_end: u64) {
        self.store.state().log_end = Some(log_end);
    }

    fn expect(&self, pos: LogPos, command: &Bytes) -> bool {
        let Some(header) = self.eligible(command) else { return false };
        if self.store.process.space_state() == SpaceState::Full {
            return false;
        }
        let mut state = self.store.state();
        // The attach epoch is not checked until the entry is applied.
        let is_gone = state.layers.is_gone(header.at.layer);
        if is_gone || !state.may_bypass() {
            return false;
        }
        state.reservations.entry((pos.index, pos.term.0)).or_insert(ShadowReservation::Expected);
        true
    }

    fn write_data(&self, commands: Vec<(LogPos, Bytes)>) -> BoxFuture<'_, Vec<Option<Bytes>>> {
        Box::pin(self.store.shadow_write(commands, self.is_leader.load(Ordering::Relaxed)))
    }

    fn leads(&self, is_leader: bool) {
        self.is_leader.store(is_leader, Ordering::Relaxed);
    }

    fn checksum(&self, before: u32, command: &Bytes) -> Option<u32> {
        let header = self.eligible(command)?;
        let with_header = crc32c_append(before, &command[..header.encoded_len()]);
        Some(header.crcs.into_iter().fold(with_header, crc32c_append_page))
    }

    fn refused(&self, index: u64, command: &Bytes) {
        self.store.fail_if_damaged(index, command);
    }

    fn command_bytes(&self, reference: &Bytes) -> usize {
        ShadowWrite::decode(reference).map_or(0, |shadow| shadow.header.at.len as usize)
    }

    fn read_back(&self, reference: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        Box::pin(self.store.read_back(reference))
    }
}

impl CopysetStore {
    /// See [`WalBypass::write_data`]. The data goes through the page cache only if a guest is
    /// likely to read it here: on a leader, and not during a bulk write ([`super::unread`]).
    async fn shadow_write(
        self: &Arc<Self>,
        commands: Vec<(LogPos, Bytes)>,
        is_leader: bool,
    ) -> Vec<Option<Bytes>> {
        let mut references = vec![None; commands.len()];
        let mut jobs = vec![];
        let mut files = ShadowFiles::default();
        {
            // An entry holds the write lock while it waits for space. That must not block the
            // shared log.
            let Ok(guard) = tokio::time::timeout(BUSY_READ_WAIT, self.write_lock.lock()).await
            else {
                let mut state = self.state();
                for (reference, (pos, _)) in references.iter_mut().zip(&commands) {
                    let key = (pos.index, pos.term.0);
                    // Keep the reservation on written data: the log may already refer to it.
                    match state.reservations.get(&key) {
                        Some(ShadowReservation::Written(shadow)) => {
                            *reference = Some(shadow.encode())
                        }
                        _ => drop(state.reservations.remove(&key)),
                    }
                }
                drop(state);
                self.shadow_done.notify_waiters();
                return references;
            };
            for (nth, (pos, command)) in commands.into_iter().enumerate() {
                let key = (pos.index, pos.term.0);
                // The same entry is appended again, after its replacement was truncated.
                if let Some(ShadowReservation::Written(shadow)) =
                    self.state().reservations.get(&key)
                {
                    references[nth] = Some(shadow.encode());
                    continue;
                }
                // Every replica has verified the data on arrival; a follower by
                // `WalBypass::checksum`. The leader acknowledges the write, so it verifies it
                // again.
                if is_leader && self.fail_if_damaged(pos.index, &command) {
                    self.state().reservations.remove(&key);
                    continue;
                }
                match self.reserve_slots(&guard, nth, pos, &command, &mut files).await {
                    Ok(Some(job)) => jobs.push(job),
                    Ok(None) => drop(self.state().reservations.remove(&key)),
                    Err(error) => {
                        self.note(&error);
                        self.state().reservations.remove(&key);
                    }
                }
            }
            for ShadowJob { shadow, is_cached, .. } in &mut jobs {
                let at = &shadow.header.at;
                *is_cached = is_leader && self.process.unread.written(at.layer, at.len);
            }
            self.state().shadow_is_direct = jobs.iter().any(|job| !job.is_cached);
        }
        if !jobs.is_empty() {
            let store = Arc::clone(self);
            let jobs = Arc::new(jobs);
            let work = Arc::clone(&jobs);
            let written = blocking(move || {
                store.write_shadow_data(&work, &mut files)?;
                // Direct IO is not always possible.
                let uncached = work.iter().filter(|job| !job.is_cached);
                uncached.for_each(|job| files.drop_cached(&job.shadow));
                Ok(())
            })
            .await
            .inspect_err(|error| self.note(error));
            let mut state = self.state();
            for job in jobs.iter() {
                let key = (job.pos.index, job.pos.term.0);
                if written.is_err() {
                    state.reservations.remove(&key);
                    continue;
                }
                references[job.nth] = Some(job.shadow.encode());
                if let Some(reservation) = state.reservations.get_mut(&key) {
                    *reservation = ShadowReservation::Written(Arc::clone(&job.shadow));
                }
            }
        }
        self.shadow_done.notify_waiters();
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

    /// Reserves the slots for an entry's pages. Returns `None` if a slot is taken.
    async fn reserve_slots(
        self: &Arc<Self>,
        guard: &WriteGuard<'_>,
        nth: usize,
        pos: LogPos,
        command: &Bytes,
        files: &mut ShadowFiles,
    ) -> Result<Option<ShadowJob>> {
        let Ok(Command::Write(header, data)) = Command::decode(command) else { return Ok(None) };
        let version = Self::target(&header.at);
        let loaded = self.rows_to_change(version, pages_of(&header.at)).await?;
        {
            // A write that is sure to be refused may target a removed version. Replay may still
            // need that version, and we no longer know which of its slots are active.
            let state = self.state();
            let layer = state.layers.live(header.at.layer).ok().flatten();
            let is_late = layer.is_none_or(|layer| header.at.seq < layer.min_seq);
            if is_late
                || state.removed.contains_key(&version)
                || !state.may_bypass()
                || pos.index <= state.applied_index()
            {
                return Ok(None);
            }
        }
        self.open_for_shadow(guard, version, files)?;
        let mut state = self.state();
        let mut slot_b = SmallVec::new();
        for row in rows_touched(&header.at) {
            let pages = pages_in_row(&header.at, row);
            let known = self.known_row(&state, &loaded, version.row(row)).loaded();
            let (flipped, active_in_b) =
                known.map(|row| (row.flipped(), row.slot_b())).unwrap_or_default();
            if !pages.intersection(flipped.union(state.reserved(version, row))).is_empty() {
                return Ok(None);
            }
            slot_b.push(pages.minus(active_in_b));
        }
        let shadow = Arc::new(ShadowWrite { header, slot_b });
        let reservation = ShadowReservation::Writing(Arc::clone(&shadow));
        state.reservations.insert((pos.index, pos.term.0), reservation);
        state.spare_slots.insert(version, clock::now());
        Ok(Some(ShadowJob { nth, pos, shadow, data, is_cached: true }))
    }

    /// Opens a version's file and extends it to hold the B slots. No other task creates files
    /// meanwhile.
    fn open_for_shadow(
        &self,
        guard: &WriteGuard<'_>,
        version: VersionKey,
        files: &mut ShadowFiles,
    ) -> Result<()> {
        if files.open.iter().any(|(known, _)| *known == version) {
            return Ok(());
        }
        let (file, created) = self.open_or_create(guard, version)?;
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

    /// Performs shadow writes and flushes their files. Blocks.
    fn write_shadow_data(&self, jobs: &[ShadowJob], files: &mut ShadowFiles) -> Result<()> {
        // Flush names first, so that they are durable even if a write fails.
        if files.is_new {
            self.flush_names()?;
        }
        for job in jobs {
            let file = files.of(&job.shadow);
            let first = pages_of(&job.shadow.header.at).start;
            for (run, slot_b) in job.shadow.runs() {
                let at = (run.start - first) as usize * PAGE;
                let data = &job.data[at..][..run.len() * PAGE];
                let to = offset_of(run.start, slot_b);
                // The other slot's copy is about to be replaced. Its memory can take the new one.
                file.drop_cached(offset_of(run.start, !slot_b), data.len() as u64);
                if job.is_cached { file.write_at(data, to)? } else { file.write_direct(data, to)? }
            }
        }
        for (_, file) in &files.open {
            if let Err(error) = file.sync_data() {
                // After any flush error we no longer know what is durable in this file, including
                // the data of other entries.
                self.checkpoint_failed.store(true, Ordering::SeqCst);
                let error = &error as &dyn Error;
                tracing::error!(copyset = self.id.0, error, "shadow data cannot be flushed");
                return Err(ChunkStoreError::CheckpointFailed);
            }
        }
        let pages = jobs.iter().map(|job| job.shadow.header.crcs.len() as u64).sum();
        self.process.counters.wal_bypass_pages.fetch_add(pages, Ordering::Relaxed);
        Ok(())
    }

    /// Returns the shadow write, if any, of the entry about to be applied. Waits for it to
    /// complete.
    pub(crate) async fn shadow(&self, pos: LogPos) -> Option<Arc<ShadowWrite>> {
        if self.state().reservations.is_empty() {
            return None;
        }
        loop {
            let notified = self.shadow_done.notified();
            tokio::pin!(notified);
            notified.as_mut().enable();
            match self.state().reservations.get(&(pos.index, pos.term.0)) {
                None => return None,
                Some(ShadowReservation::Written(shadow) | ShadowReservation::Refused(shadow)) => {
                    return Some(Arc::clone(shadow));
                }
                Some(ShadowReservation::Expected | ShadowReservation::Writing(_)) => {}
            }
            notified.await;
        }
    }

    /// Waits until no direct write to a version's file is in flight. Another write to that file
    /// would block the thread, and so all copysets. The write lock keeps new shadow writes out.
    pub(crate) async fn after_direct_writes(&self, _guard: &WriteGuard<'_>, version: VersionKey) {
        loop {
            let notified = self.shadow_done.notified();
            let is_busy = {
                let state = self.state();
                state.shadow_is_direct && state.is_writing_shadow(version)
            };
            if !is_busy {
                return;
            }
            notified.await;
        }
    }

    /// Whether an in-place write or zero would destroy shadow data that no checkpoint covers yet.
    #[must_use]
    pub fn needs_checkpoint_before(&self, at: &LayerHeader) -> bool {
        let version = Self::target(at);
        let state = self.state();
        // A row with a page that was flipped since the last checkpoint is dirty.
        let known = |row| Some((row, state.dirty_rows.get(&version.row(row))?));
        rows_touched(at)
            .filter_map(known)
            .any(|(row, known)| !known.flipped().intersection(pages_in_row(at, row)).is_empty())
    }

    /// Applies an admitted Write that bypassed the log. `replayed`: an earlier process wrote its
    /// data.
    pub(crate) async fn flip(
        self: &Arc<Self>,
        index: u64,
        shadow: &ShadowWrite,
        replayed: bool,
    ) -> Result<()> {
        let guard = self.write_lock.lock().await;
        let at = &shadow.header.at;
        let target = shadow.version();
        let loaded = self.rows_to_change(target, pages_of(at)).await?;
        self.state().ensure_version(target, VersionRecord::default());
        let mut pages = Vec::with_capacity(shadow.header.crcs.len());
        for (page, crc) in pages_of(at).zip(&shadow.header.crcs) {
            let (row, in_row) = row_of(page);
            let nth = usize::from(row - row_of(pages_of(at).start).0);
            let slot_b = shadow.slot_b[nth].contains(in_row);
            pages.push((page, NewPage::Shadow { crc: *crc, slot_b, replayed }));
        }
        self.set_pages(&guard, index, target, &pages, &loaded);
        self.state().flipped_since.get_or_insert_with(clock::now);
        Ok(())
    }

    /// Whether a background checkpoint is due for flipped pages. It saves later in-place writes
    /// from waiting for one, and lets those pages take shadow writes again.
    pub fn flips_need_checkpoint(&self) -> bool {
        let since = self.state().flipped_since;
        since.is_some_and(|since| {
            clock::now().saturating_duration_since(since) >= CHECKPOINT_AFTER_FLIP
        })
    }

    /// See [`WalBypass::read_back`].
    async fn read_back(self: &Arc<Self>, reference: Bytes) -> Option<Bytes> {
        let store = Arc::clone(self);
        let read = blocking(move || {
            let shadow = ShadowWrite::decode(&reference)?;
            let file = store.process.dir.open_data(&shadow.version().file_name(store.id))?;
            let header = shadow.header.encode();
            let mut command = BytesMut::zeroed(header.len() + shadow.header.at.len as usize);
            command[..header.len()].copy_from_slice(&header);
            let first = pages_of(&shadow.header.at).start;
            for (run, slot_b) in shadow.runs() {
                let at = header.len() + (run.start - first) as usize * PAGE;
                let into = &mut command[at..at + run.len() * PAGE];
                file.read_at(into, offset_of(run.start, slot_b))?;
            }
            let is_whole = matches_crcs(&command[header.len()..], &shadow.header.crcs);
            Ok(is_whole.then(|| command.freeze()))
        });
        read.await.unwrap_or_else(|error| {
            let error = &error as &dyn Error;
            tracing::warn!(copyset = self.id.0, error, "cannot read what the log refers to");
            None
        })
    }

    /// Versions whose inactive slots have been idle long enough to free; all of them on a full
    /// disk.
    fn spare_slots(&self, state: &CopysetState) -> Vec<(VersionKey, Instant)> {
        let kept = match self.process.space_state() {
            SpaceState::Full => Duration::ZERO,
            SpaceState::Available | SpaceState::Low => self.process.tuning.spare_slot_retention,
        };
        let now = clock::now();
        let all = state.spare_slots.iter().map(|(version, since)| (*version, *since));
        all.filter(|(_, since)| now.saturating_duration_since(*since) >= kept).collect()
    }

    /// The number of versions that are due for [`CopysetStore::free_spare_slots`].
    pub fn spare_slots_due(&self) -> usize {
        self.spare_slots(&self.state()).len()
    }

    /// Frees the inactive slots of up to `most` versions and removes orphan files that the log did
    /// not need. Call it periodically; it costs one lock when idle. Returns the number of versions.
    pub async fn free_spare_slots(self: &Arc<Self>, most: usize) -> Result<usize> {
        let has_work = {
            let state = self.state();
            let is_full = self.process.space_state() == SpaceState::Full;
            !state.orphans.is_empty()
                || is_full && !state.spare_slots_found
                || most > 0 && !self.spare_slots(&state).is_empty()
        };
        if !has_work {
            return Ok(0);
        }
        let store = Arc::clone(self);
        uncancellable(async move { store.free_spare_slots_now(most).await }).await
    }

    async fn free_spare_slots_now(self: &Arc<Self>, most: usize) -> Result<usize> {
        // Skip this round if a checkpoint is running, as it may remove the same files. Also skip if
        // the write lock is busy: an entry that waits for space holds it for a long time.
        let Ok(exclusive) = self.checkpointing.try_lock() else { return Ok(0) };
        if self.write_lock.try_lock().is_err() {
            return Ok(0);
        }
        if self.process.space_state() == SpaceState::Full {
            self.find_spare_slots().await?;
        }
        let (mut due, orphans) = {
            let state = self.state();
            if !state.may_bypass() {
                return Ok(0);
            }
            (self.spare_slots(&state), state.orphans.clone())
        };
        due.truncate(most);
        for version in orphans {
            let guard = self.write_lock.lock().await;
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
                // `unlink` puts a reserved file back on the orphan list.
                self.unlink(&guard, vec![version]).await?;
            }
        }
        drop(exclusive);
        let freed = due.len();
        for (version, since) in due {
            let rows = self.state().version(version).map_or(0, |v| v.record.rows);
            let mut is_free = true;
            for row in rows_of(rows) {
                is_free = is_free && self.free_row_slots_now(version, row).await?;
            }
            let mut state = self.state();
            if is_free && state.spare_slots.get(&version) == Some(&since) {
                state.spare_slots.remove(&version);
            }
        }
        Ok(freed)
    }

    /// Scans once for versions with B slots, to find shadow writes made by earlier processes.
    async fn find_spare_slots(self: &Arc<Self>) -> Result<()> {
        if std::mem::replace(&mut self.state().spare_slots_found, true) {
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
                state.spare_slots.entry(version).or_insert_with(clock::now);
            }
        }
        Ok(())
    }

    /// Frees the inactive slots of a row's pages, and both slots of pages without data. Returns
    /// `false` if some are still needed.
    pub(crate) async fn free_row_slots(
        self: &Arc<Self>,
        version: VersionKey,
        row: u8,
    ) -> Result<bool> {
        let store = Arc::clone(self);
        uncancellable(async move { store.free_row_slots_now(version, row).await }).await
    }

    async fn free_row_slots_now(self: &Arc<Self>, version: VersionKey, row: u8) -> Result<bool> {
        let Ok(_guard) = tokio::time::timeout(BUSY_READ_WAIT, self.write_lock.lock()).await else {
            return Ok(false);
        };
        let loaded = self.rows_to_change(version, pages_of_row(row)).await?;
        let (data, slot_b, needed) = {
            let state = self.state();
            let RowLookup::Row(known) = self.known_row(&state, &loaded, version.row(row)) else {
                return Ok(true);
            };
            (known.data(), known.slot_b(), known.flipped().union(state.reserved(version, row)))
        };
        let free = PageSet::ALL.minus(needed);
        let is_empty = free.minus(data);
        let slots = [free.intersection(slot_b).union(is_empty), free.minus(slot_b).union(is_empty)];
        let Some(file) = self.file_to_read(version) else { return Ok(true) };
        blocking(move || {
            let has_slot_b = file.size()? > u64::from(CHUNK_BYTES);
            for (hole, is_slot_b) in slot_runs(row, slots).filter(|run| has_slot_b || !run.1) {
                file.punch_hole(offset_of(hole.start, is_slot_b), (hole.len() * PAGE) as u64)?;
            }
            Ok(())
        })
        .await
        .inspect_err(|e| self.note(e))?;
        Ok(needed.is_empty())
    }
}

/// Runs `work` to completion even if the caller is cancelled, as at shutdown. The work punches
/// holes and removes files under the write lock. Releasing the write lock early could destroy a new
/// write.
async fn uncancellable<T: Send + 'static>(
    work: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    tokio::spawn(work).await.map_err(|_| ChunkStoreError::Stopped)?
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_common::id::{AttachEpoch, ChunkIndex, CopysetId, LayerId, Term, VolumeSeq};

    fn shadow(first: u32, pages: u32) -> ShadowWrite {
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
        let slot_b = rows_touched(&at)
            .map(|row| pages_in_row(&at, row).minus(PageSet::range(0..9)))
            .collect();
        ShadowWrite { header: WriteHeader { at, crcs: (0..pages).collect() }, slot_b }
    }

    #[test]
    fn a_reference_round_trips_and_a_malformed_one_is_refused() {
        let whole = shadow(250, 20);
        let bytes = whole.encode();
        assert_eq!(ShadowWrite::decode(&bytes).expect("decode"), whole);
        assert_eq!(whole.runs(), [(250..256, true), (256..265, false), (265..270, true)]);
        for len in 0..bytes.len() {
            assert!(ShadowWrite::decode(&bytes[..len]).is_err(), "{len} bytes");
        }
        let elsewhere =
            ShadowWrite { slot_b: SmallVec::from_elem(PageSet::range(0..1), 2), ..whole };
        assert!(ShadowWrite::decode(&elsewhere.encode()).is_err(), "pages that it does not write");
    }
}
