//! The receiving side of a Raft snapshot install.
//!
//! A Raft snapshot at position S carries only the layers at S. The receiver fetches the sender's
//! *current* chunk data while the sender keeps applying entries. It fetches one column at a time:
//! all versions of all layers with one chunk index. It skips rows that it already has and that no
//! entry above its own position changed.
//!
//! # Why replay from S converges
//!
//! A column fetched when the sender had applied S' >= S holds the effects of entries up to S'. The
//! receiver then replays the log from S. It refuses exactly the same entries, because fences,
//! minimum seqs and tombstones are those of S. For pages, the argument in the module docs of
//! `store` applies: a fetched page is just a newer file. The set of versions may be newer too:
//! - Suppose a `Merge` at d, S < d <= S', merged a version away. Replayed writes below d
//!   recreate it, without the correct data beneath it. But the target already holds every page of
//!   that version, so the replayed `Merge` copies nothing. The recreated content is never
//!   visible at or above d.
//! - A layer dropped by S' is recreated, and then dropped again by its entry.
//! - A partial write or a flatten reads an older version or a parent, which may have lost the page
//!   by S'. Then the version that the entry writes already holds the page, or nobody reads it.
//!
//! The last point needs an order, because a column is not fetched at one instant. Pages only move
//! to a higher seq or to a child, and both come later in a listing. **INV: if the receiver misses a
//! page, it lists and fetches the rest of the column after the sender lost that page.** It never
//! returns to an earlier layer. `docs/internals/rebuilds.md` has the argument.
//!
//! The receiver removes versions that the sender lacks. If they were merged away, their pages
//! arrive with the target: unless the receiver's versions of a layer are a prefix of the sender's,
//! it fetches all of that layer's rows in the column, however old.
//!
//! A restarted sender that needs the receiver for a majority cannot replay its log first, so its
//! files are newer than its rows. It sends such pages as they are, marked as unverified. The
//! receiver replays the same log over the same bytes (module docs of `store`).
//!
//! # Crashes
//!
//! The receiver marks the install durably before it writes anything. Before writing a reply's data,
//! it persists the sender's position as `install_high`. It flushes a column's data and then writes
//! its rows in one batch. The applied position and the layers change only at the end.
//!
//! So after a crash the position is still the old one, A, and the log from A on still exists
//! (openraft purges it only after the install). Some columns or files are ahead, by entries up to
//! `install_high`. Replay or the next install converges by the same argument. The replica votes and
//! appends as before, but serves no reads until it reaches `install_high`. A leader applies all
//! committed entries, hence `install_high`, before its first lease read.
//!
//! **INV: the receiver keeps none of its rows if the sender is behind its `install_high`.** They
//! may lack pages whose copies that sender has not made yet. So `install_high` outlasts the install
//! and passes from sender to receiver, and an install fails if the sender's position goes back.

use super::fetch::{
    Column, FetchRequest, FetchedRow, ListAnswer, RowsAnswer, by_layer, column_start,
    decode_manifest, list_order, pages_sent,
};
use crate::store::CopysetStore;
use crate::store::copyset_store::WriteGuard;
use crate::store::error::{ChunkStoreError, ChunkStoreErrorKind, Result, blocking};
use crate::store::key::{
    ChunkKey, RowKey, TABLE_LAYER, TABLE_ROW, VersionKey, first_page, pages_of_row, slot_runs,
};
use crate::store::layers::LayerTable;
use crate::store::pages::PageSet;
use crate::store::record::{RecoveryRecord, VersionRecord};
use crate::store::row::Row;
use crate::store::state::{CopysetState, rows_of};
use bytes::Bytes;
use ogee_common::checksum::PAGE;
use ogee_common::id::{ChunkIndex, VolumeSeq};
use ogee_common::limits::{COLUMN_FETCH_ATTEMPTS, ROWS_PER_CHUNK};
use ogee_disk::{Batch, DataFile};
use ogee_raft::api::{Applied, RaftSnapshot, SnapshotSource, StateMachineError};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// An install flushes when it has written to this many files. Each stays open until then, and a
/// column has a file for every clone and snapshot.
const UNFLUSHED_FILES_MAX: usize = 256;

/// Why an install ended early.
#[derive(Debug, thiserror::Error)]
pub enum InstallError {
    /// The sender was unreachable or refused the request.
    #[error("fetch from the sender")]
    Source(#[source] StateMachineError),
    /// Our store failed, or what the sender sent cannot be used.
    #[error("install fetched data")]
    Store(#[from] ChunkStoreError),
}

impl InstallError {
    /// Whether this replica must stop. Otherwise the install can be retried.
    pub fn is_fatal(&self) -> bool {
        match self {
            Self::Source(_) => false,
            Self::Store(e) => {
                !matches!(e.kind(), ChunkStoreErrorKind::Fetch | ChunkStoreErrorKind::Busy)
            }
        }
    }
}

/// Durably replaces a copyset's state with a Raft snapshot. The caller must checkpoint first. On
/// error, the data fetched so far is kept.
pub(crate) async fn install(
    store: &Arc<CopysetStore>,
    snapshot: &RaftSnapshot,
    source: &impl SnapshotSource,
) -> Result<(), InstallError> {
    let layers = decode_manifest(&snapshot.manifest)?;
    let applied = store.applied();
    let earlier_high = store.state().recovery.install_high;
    let from_index = applied.pos.map_or(0, |p| p.index + 1);
    let sender_index = AtomicU64::new(0);
    let install = Install { store, source, from_index, earlier_high, sender_index };
    store.begin_install().await?;
    let list = install.list(column_start(ChunkIndex(0)), ChunkIndex(u32::MAX)).await?;
    for chunk in store.chunk_indexes() {
        if !list.columns.contains_key(&chunk) {
            install.column(chunk, Column::default(), list.applied).await?;
        }
    }
    for (chunk, column) in list.columns {
        install.column(chunk, column, list.applied).await?;
    }
    Ok(store.finish_install(&snapshot.applied, layers).await?)
}

struct Install<'a, S> {
    store: &'a Arc<CopysetStore>,
    source: &'a S,
    /// Rows changed below this index are already here.
    from_index: u64,
    /// Earlier installs may have left the effects of entries up to this index.
    earlier_high: u64,
    /// The highest applied index that the sender has reported.
    sender_index: AtomicU64,
}

impl<S: SnapshotSource> Install<'_, S> {
    async fn ask(&self, request: FetchRequest) -> Result<Bytes, InstallError> {
        let answer = self.source.fetch(request.encode()).await.map_err(InstallError::Source)?;
        for counter in [&self.store.copied_bytes, &self.store.process().counters.copied_in_bytes] {
            counter.fetch_add(answer.len() as u64, Ordering::Relaxed);
        }
        // Later passes fetch what guests wrote meanwhile. With a limit they might never catch up.
        if self.from_index == 0 {
            self.store.move_throttle.pass(answer.len()).await;
        }
        self.store.process().throttle.pass(answer.len()).await;
        Ok(answer)
    }

    /// Fails if a restart has put the sender behind one of its earlier answers.
    fn note_sender_index(&self, applied: u64) -> Result<()> {
        if applied < self.sender_index.fetch_max(applied, Ordering::Relaxed) {
            return Err(ChunkStoreError::Fetch { what: "position (the sender has restarted)" });
        }
        Ok(())
    }

    /// All parts of a listing, with the applied index of the first.
    async fn list(&self, from: VersionKey, to: ChunkIndex) -> Result<ListAnswer, InstallError> {
        let mut all = self.list_part(from, to).await?;
        while let Some(from) = all.next {
            let part = self.list_part(from, to).await?;
            all.next = part.next;
            for (chunk, column) in part.columns {
                all.columns.entry(chunk).or_default().versions.extend(column.versions);
            }
        }
        Ok(all)
    }

    async fn list_part(
        &self,
        from: VersionKey,
        to: ChunkIndex,
    ) -> Result<ListAnswer, InstallError> {
        let part = ListAnswer::decode(&self.ask(FetchRequest::List { from, to }).await?)?;
        if part.next.is_some_and(|next| list_order(&next) <= list_order(&from)) {
            return Err(ChunkStoreError::Fetch { what: "list of versions" }.into());
        }
        self.note_sender_index(part.applied)?;
        self.store.raise_install_high(part.install_high).await?;
        Ok(part)
    }

    /// Fetches a column, layer by layer, and makes it durable as a unit. The sender listed it at
    /// index `listed_at`.
    async fn column(
        &self,
        chunk: ChunkIndex,
        column: Column,
        listed_at: u64,
    ) -> Result<(), InstallError> {
        let is_ahead = self.earlier_high > listed_at;
        let usable = if is_ahead { vec![] } else { self.store.column_versions(chunk) };
        let ours = by_layer(usable.into_iter());
        let mut draft = ColumnDraft { chunk, listed_at, ..ColumnDraft::default() };
        let mut rest = VecDeque::from(column.versions);
        let mut longest = 0;
        let mut fetches = 0;
        while let Some(at) = rest.front().map(|(version, _)| version.at) {
            // Clones that appear faster than we fetch them must not fill the disk.
            longest = rest.len().max(longest);
            fetches += 1;
            if fetches > COLUMN_FETCH_ATTEMPTS * longest {
                let what = "column (its versions keep changing)";
                return Err(ChunkStoreError::Fetch { what }.into());
            }
            let listed = first_layer(&rest, at);
            let have = ours.get(&at).map_or(&[][..], Vec::as_slice);
            let missed = self.fetch_layer(&listed, have, &mut draft).await?;
            if missed != Missed::Nothing {
                let mut list = self.list(VersionKey { at, seq: VolumeSeq(0) }, chunk).await?;
                rest = list.columns.remove(&chunk).unwrap_or_default().versions.into();
                let before = std::mem::replace(&mut draft.listed_at, list.applied);
                let now = first_layer(&rest, at);
                if missed == Missed::Version || now.keys().ne(listed.keys()) {
                    for (version, index) in &listed {
                        // A version ahead of the sender's log may change under the same index.
                        let is_same = *index <= before && now.get(version) == Some(index);
                        // Whether a part of a version is enough depends on the listing.
                        if !is_same || draft.fetched.get(version) != Some(&true) {
                            draft.forget(*version);
                        }
                    }
                    continue;
                }
            }
            draft.versions.extend(rest.drain(..listed.len()).map(|(version, _)| version));
        }
        // This answer is at least as new as every fetched row and every part of a listing.
        let newest = self.list_part(column_start(chunk), chunk).await?;
        self.store.raise_install_high(newest.applied).await?;
        let _batch = self.store.process().throttle.work(&self.store.process().guests);
        Ok(self.store.commit_column(draft).await?)
    }

    /// Fetches what `draft` lacks of one layer's `listed` versions, and writes the data to the
    /// files. This replica has the seqs in `have`.
    async fn fetch_layer(
        &self,
        listed: &BTreeMap<VersionKey, u64>,
        have: &[VolumeSeq],
        draft: &mut ColumnDraft,
    ) -> Result<Missed, InstallError> {
        let is_prefix = listed.keys().map(|version| &version.seq).take(have.len()).eq(have);
        let mut missed = Missed::Nothing;
        for (version, last_index) in listed {
            let incremental = is_prefix && have.contains(&version.seq);
            let is_drafted = draft.fetched.contains_key(version);
            let is_here = is_drafted || incremental && *last_index < self.from_index;
            // After a miss, the listing is too old to tell that a version is unchanged.
            if is_here && missed == Missed::Nothing {
                continue;
            }
            if is_drafted {
                draft.forget(*version);
            }
            let from_index = if incremental { self.from_index } else { 0 };
            draft.written.insert(*version);
            missed = missed.max(self.fetch_version(*version, from_index, draft).await?);
            self.store.limit_unflushed_files().await?;
            if missed == Missed::Version {
                break;
            }
            draft.fetched.insert(*version, !incremental);
        }
        Ok(missed)
    }

    async fn fetch_version(
        &self,
        version: VersionKey,
        from_index: u64,
        draft: &mut ColumnDraft,
    ) -> Result<Missed, InstallError> {
        let mut missed = Missed::Nothing;
        let mut from_row = 0;
        while u32::from(from_row) < ROWS_PER_CHUNK {
            let answer = self.ask(FetchRequest::Rows { version, from_index, from_row }).await?;
            let answer = RowsAnswer::decode(&answer)?;
            self.note_sender_index(answer.applied)?;
            if answer.gone {
                return Ok(Missed::Version);
            }
            let asked_for = |row: &FetchedRow| row.row >= from_row && row.row < answer.next_row;
            if answer.next_row <= from_row || !answer.rows.iter().all(asked_for) {
                return Err(ChunkStoreError::Fetch { what: "rows of a version" }.into());
            }
            self.store.raise_install_high(answer.applied).await?;
            let _batch = self.store.process().throttle.work(&self.store.process().guests);
            for row in answer.rows {
                if row.meta.last_index > draft.listed_at && !row.meta.zero().is_empty() {
                    missed = Missed::Pages;
                }
                let slot_b = self.store.write_fetched(version, &row).await?;
                let key = version.row(row.row);
                draft.rows.push((key, row.meta.into_fetched().with_slots(slot_b)));
            }
            from_row = answer.next_row;
        }
        Ok(missed)
    }
}

/// What the sender may have lost between a listing and a fetch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Missed {
    Nothing,
    /// A row has changed and has zero pages. A reclaim may have made them.
    Pages,
    /// A listed version is gone.
    Version,
}

/// The versions of `at` that begin a listing, each with the index of its last change.
fn first_layer(listing: &VecDeque<(VersionKey, u64)>, at: ChunkKey) -> BTreeMap<VersionKey, u64> {
    listing.iter().copied().take_while(|(version, _)| version.at == at).collect()
}

/// A fetched column, before it replaces ours.
#[derive(Debug, Default)]
struct ColumnDraft {
    chunk: ChunkIndex,
    /// The sender's applied index at the latest listing.
    listed_at: u64,
    /// Every version that the column has afterwards.
    versions: BTreeSet<VersionKey>,
    /// Versions with fetched rows. `true` means that the version has no other rows.
    fetched: BTreeMap<VersionKey, bool>,
    rows: Vec<(RowKey, Row)>,
    /// Versions whose files any attempt may have written.
    written: BTreeSet<VersionKey>,
}

impl ColumnDraft {
    fn forget(&mut self, version: VersionKey) {
        self.fetched.remove(&version);
        self.rows.retain(|(key, _)| key.version != version);
    }
}

/// The changes that commit a column, computed before anything is written.
struct ColumnChange {
    records: Vec<(VersionKey, VersionRecord)>,
    removed: Vec<(VersionKey, u16)>,
    /// Rows to delete from versions that remain.
    dropped_rows: Vec<RowKey>,
    files: Vec<Arc<DataFile>>,
    created: bool,
}

impl CopysetStore {
    /// Chunks of any layer.
    fn chunk_indexes(&self) -> BTreeSet<ChunkIndex> {
        self.state().all_versions().map(|(key, _)| key.at.chunk).collect()
    }

    /// Flushes and releases the files that an install has written, if they are many.
    async fn limit_unflushed_files(self: &Arc<Self>) -> Result<()> {
        let _guard = self.write_lock.lock().await;
        let (keys, files): (Vec<_>, Vec<_>) = {
            let state = self.state();
            if state.dirty_files.len() < UNFLUSHED_FILES_MAX.min(self.process.tuning.open_files) {
                return Ok(());
            }
            state.dirty_files.iter().map(|(key, dirty)| (*key, Arc::clone(&dirty.file))).unzip()
        };
        let store = Arc::clone(self);
        blocking(move || store.flush_files(files.iter(), true)).await?;
        let mut state = self.state();
        keys.into_iter().for_each(|key| self.clean_file(&mut state, key));
        self.recount(&mut state);
        Ok(())
    }

    /// Our versions of a chunk index, of all layers, in order.
    fn column_versions(&self, chunk: ChunkIndex) -> Vec<VersionKey> {
        let state = self.state();
        state.all_versions().map(|(key, _)| key).filter(|key| key.at.chunk == chunk).collect()
    }

    /// Marks the copyset as being installed, durably. Nothing may be dirty.
    async fn begin_install(self: &Arc<Self>) -> Result<()> {
        self.change_recovery(|now| RecoveryRecord { installing: true, ..now }).await?;
        // Files may now get ahead of rows. Evict the cached rows to clear their `touched` bits.
        let mut state = self.state();
        assert!(!state.is_dirty(), "an install begins from a checkpoint");
        state.cleaned += 1;
        let rows = state
            .all_versions()
            .flat_map(|(key, v)| rows_of(v.record.rows).map(move |row| key.row(row)));
        self.evict_rows(rows);
        Ok(())
    }

    /// Records durably that the files may hold the sender's data up to `index`.
    async fn raise_install_high(self: &Arc<Self>, index: u64) -> Result<()> {
        if index <= self.state().recovery.install_high {
            return Ok(());
        }
        self.change_recovery(|now| RecoveryRecord {
            install_high: index,
            horizon: now.horizon.max(index),
            ..now
        })
        .await?;
        let mut state = self.state();
        state.lenient_until = state.lenient_until.max(index);
        Ok(())
    }

    /// Writes the pages of a fetched row to the version's file. The row itself is written with the
    /// column. Returns the pages that live in slot B on this replica.
    async fn write_fetched(
        self: &Arc<Self>,
        version: VersionKey,
        row: &FetchedRow,
    ) -> Result<PageSet> {
        let guard = self.write_lock.lock().await;
        let first = first_page(row.row);
        let loaded = self.rows_to_change(version, pages_of_row(row.row)).await?;
        let slot_b = self.pages_in_slot_b(&loaded, version.row(row.row));
        let mut data = row.data.as_ref();
        let mut pieces: Vec<(u32, &[u8])> = vec![];
        for run in pages_sent(&row.meta).runs() {
            let (now, rest) = data.split_at(run.len() * PAGE);
            pieces.push((first + run.start, now));
            data = rest;
        }
        if !pieces.is_empty() {
            self.write_file(&guard, version, &loaded, &pieces).await?;
        }
        Ok(slot_b)
    }

    /// Replaces a column with a fetched one: flushes its files, writes its rows in one batch, then
    /// frees obsolete files and blocks.
    async fn commit_column(self: &Arc<Self>, draft: ColumnDraft) -> Result<()> {
        let guard = self.write_lock.lock().await;
        let work = Arc::new((self.column_change(&guard, &draft), draft));
        let store = Arc::clone(self);
        let flush = Arc::clone(&work);
        blocking(move || store.flush_files(flush.0.files.iter(), flush.0.created)).await?;
        let (change, draft) = &*work;
        self.write_batch(self.column_batch(change, draft)).await?;
        self.replace_column(&guard, change, draft);
        self.unlink(&guard, change.removed.iter().map(|(key, _)| *key).collect()).await?;
        self.punch_unused(&guard, draft).await
    }

    fn column_change(&self, _guard: &WriteGuard<'_>, draft: &ColumnDraft) -> ColumnChange {
        let mut ours = draft.written.clone();
        ours.extend(self.column_versions(draft.chunk));
        let state = self.state();
        let record = |key: &VersionKey| state.record_to_store(*key);
        let gone = ours.iter().filter(|key| !draft.versions.contains(key));
        let removed = gone.map(|key| (*key, record(key).map_or(0, |r| r.rows))).collect();
        let mut dropped_rows = vec![];
        let mut records: BTreeMap<VersionKey, VersionRecord> = BTreeMap::new();
        for (key, whole) in &draft.fetched {
            let old = record(key).unwrap_or_default();
            if *whole {
                dropped_rows.extend(rows_of(old.rows).map(|row| key.row(row)));
            }
            records.insert(*key, if *whole { VersionRecord::default() } else { old });
        }
        for (key, row) in &draft.rows {
            let record = records.entry(key.version).or_default();
            record.rows |= 1 << key.row;
            record.needs_repair |= row.needs_repair();
            record.last_index = record.last_index.max(row.last_index);
        }
        let dirty: Vec<_> =
            draft.fetched.keys().filter_map(|key| state.dirty_files.get(key)).collect();
        ColumnChange {
            records: records.into_iter().collect(),
            removed,
            dropped_rows,
            files: dirty.iter().map(|d| Arc::clone(&d.file)).collect(),
            created: dirty.iter().any(|d| d.created),
        }
    }

    fn column_batch(&self, change: &ColumnChange, draft: &ColumnDraft) -> Batch {
        let mut batch = self.removal_batch(&change.removed);
        change.dropped_rows.iter().for_each(|key| batch.delete(TABLE_ROW, &key.encode(self.id)));
        let rows = draft.rows.iter().map(|(key, row)| (key, row));
        self.put_records(&mut batch, rows, &change.records);
        batch
    }

    /// Updates the in-memory state to match the written batch.
    fn replace_column(&self, guard: &WriteGuard<'_>, change: &ColumnChange, draft: &ColumnDraft) {
        let mut state = self.state();
        for (key, _) in &change.removed {
            self.forget_version(guard, &mut state, *key);
            state.removed.remove(key);
            // A version that vanished during the fetch has a file, but never had a record.
            state.dirty_files.remove(key);
        }
        // Queue bad pages for repair now: the sender may lose its disk before the next read.
        for (key, _) in draft.rows.iter().filter(|(_, row)| row.needs_repair()) {
            state.find(*key);
        }
        for (key, record) in &change.records {
            state.set_record(*key, *record);
            self.clean_file(&mut state, *key);
        }
        state.cleaned += 1;
        let fetched = draft.rows.iter().map(|(key, _)| key);
        self.evict_rows(change.dropped_rows.iter().chain(fetched).copied());
        self.recount(&mut state);
    }

    /// Moves a file that needs no more flush from the dirty ones to the cache.
    fn clean_file(&self, state: &mut CopysetState, key: VersionKey) {
        if let Some(dirty) = state.dirty_files.remove(&key) {
            self.process.files.lock().insert((self.id, key), dirty.file);
        }
    }

    /// Frees the blocks of pages without data in the fetched rows. A crash before this step leaks
    /// the blocks until they are overwritten.
    async fn punch_unused(
        self: &Arc<Self>,
        guard: &WriteGuard<'_>,
        draft: &ColumnDraft,
    ) -> Result<()> {
        for (key, row) in &draft.rows {
            if row.data().is_empty() {
                continue;
            }
            // Punch only the active slot: the log may refer to data in the other one.
            let unused = PageSet::ALL.minus(row.data());
            for (run, slot_b) in slot_runs(key.row, unused.split(row.slot_b())) {
                self.punch(guard, key.version, run, slot_b).await?;
            }
            // The holes need not be durable: nothing reads there.
            let mut state = self.state();
            self.clean_file(&mut state, key.version);
            self.recount(&mut state);
        }
        Ok(())
    }

    /// Finishes an install by writing the Raft snapshot's position and layers in one synced batch.
    async fn finish_install(self: &Arc<Self>, applied: &Applied, layers: LayerTable) -> Result<()> {
        let index = applied.pos.map_or(0, |p| p.index);
        let ahead = index.saturating_add(self.process.tuning.horizon_entries);
        let horizon = ahead.max(self.state().lenient_until);
        let recovery = RecoveryRecord { horizon, installing: false, ..self.state().recovery };
        let mut batch = Batch::new();
        batch.delete_prefix(TABLE_LAYER, &self.id.0.to_be_bytes());
        layers.iter().for_each(|(layer, info)| self.put_layer(&mut batch, layer, info));
        self.put_position(&mut batch, applied, recovery);
        self.write_batch(batch).await?;
        let mut state = self.state();
        state.layers = layers;
        state.applied = applied.clone();
        state.checkpointed = applied.clone();
        state.recovery = recovery;
        Ok(())
    }
}
