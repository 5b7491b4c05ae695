//! The receiving side of a Raft snapshot install. `docs/internals/rebuilds.md` has the argument.
//!
//! A Raft snapshot at position S carries only the layers. The receiver walks through the *columns*
//! (a column is all chunk versions with the same chunk index, in any layer of the copyset) and asks
//! for a [`Delta`] of each: what has changed since it last saw them. A delta brings its columns to
//! one exact position, S or later. Every second the receiver also asks again for the columns that
//! it has already copied, and so follows the guests' writes without needing the sender's log.
//!
//! Invariants:
//! - A delta and its position take effect at one instant, for readers and for checkpoints. So an
//!   install may break anywhere. The log or any other sender continues from there.
//! - A page keeps its local block unless a later entry has replaced or deleted it. In particular,
//!   our copy is kept if the sender cannot read its own.
//! - Cold pages are compressed before they are stored, so a copy needs no more room than its
//!   source.
//! - Rate limits apply only to pages from before the copy began, so guests cannot outrun it.

use super::fetch::{DeltaPart, FetchRequest, Manifest, PagesAnswer, decode_weight};
use super::fetch_pace::FetchPace;
use crate::store::CopysetStore;
use crate::store::block_pool::{Allocation, BlockRequest, Priority};
use crate::store::compression::{self, PageAddress};
use crate::store::copyset_store::LoadedRows;
use crate::store::delta::{Delta, DeltaRequest, PageId};
use crate::store::error::{ChunkStoreError, ChunkStoreErrorKind, Result};
use crate::store::extent::{BlockSet, Extent};
use crate::store::key::{RowKey, VersionKey, first_page, pages_of_row};
use crate::store::positions::{ALL_COLUMNS, Columns};
use crate::store::row::{PageState, Row, UNSETTLED, is_written};
use bytes::Bytes;
use ogee_common::checksum::PAGE;
use ogee_common::limits::PAGES_PER_CHUNK;
use ogee_common::sim::{self, InjectedBug};
use ogee_common::{clock, failpoint};
use ogee_raft::api::{Applied, LogPos, RaftSnapshot, SnapshotSource, StateMachineError};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long the copy runs before it pauses to update the columns that it has already copied.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);
/// Updating copied columns takes at most this many times as long as copying new ones, so that the
/// copy always ends.
const FOLLOW_SHARE_MAX: u32 = 4;
/// The most ranges of columns that one request lists, each with its own log position. (A *column*
/// is all chunk versions with the same chunk index, in any layer of the copyset.) A range takes at
/// most 15 bytes, so this bounds the size of the request.
const REQUEST_RUNS_MAX: usize = 2048;
/// After waiting this long for space, the install fails and is retried, because the data that it
/// wants may have been deleted meanwhile.
const ROOM_WAIT_MAX: Duration = Duration::from_secs(10);
/// Rows that are loaded together.
const BATCH_ROWS: usize = 256;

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
        use ChunkStoreErrorKind::{Busy, Fetch, NoSpace};
        matches!(self, Self::Store(e) if !matches!(e.kind(), Fetch | Busy | NoSpace))
    }
}

/// Replaces a copyset's state with a Raft snapshot. The caller must checkpoint afterwards. On
/// error, the columns fetched so far are kept.
pub(crate) async fn install(
    store: &Arc<CopysetStore>,
    snapshot: &RaftSnapshot,
    source: &impl SnapshotSource,
) -> Result<(), InstallError> {
    let manifest = Manifest::decode(&snapshot.manifest)?;
    let target = snapshot.applied.pos.ok_or(ChunkStoreError::Fetch { what: "position" })?;
    let revives = store.state().deleted_layers().any(|layer| !manifest.layers.is_gone(layer));
    if revives || store.newest_position().is_some_and(|own| manifest.terms.excludes(own)) {
        return Err(store.diverged().into());
    }
    let began_index = store.progress.lock().begin(target.index);
    let pace = Mutex::new(FetchPace::new(store.process().tuning.fetch_pages));
    let cold_index = manifest.cold.cold_index;
    let copied = Install { store, source, target, began_index, cold_index, pace }.copy_all().await;
    store.progress.lock().end();
    copied?;
    store.finish_install(&snapshot.applied, manifest).await;
    Ok(())
}

struct Install<'a, S> {
    store: &'a Arc<CopysetStore>,
    source: &'a S,
    /// The position of the Raft snapshot. The install is complete when every column has reached it.
    target: LogPos,
    /// The log index at which the copy began. Pages with a later write index are new writes, which
    /// are not rate-limited.
    began_index: u64,
    /// Pages up to this write index are stored compressed.
    cold_index: u64,
    pace: Mutex<FetchPace>,
}

/// Why a delta is fetched.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Pass {
    Copy,
    Follow,
}

/// How a transfer ended.
struct Step {
    /// The first column after the transfer's delta.
    end: u64,
    /// Set if the delta was skipped for lack of free blocks: the allocation request that failed.
    lacking: Option<BlockRequest>,
}

/// A received delta that is being prepared for the store.
struct Draft {
    /// The delta. Its rows mark a page as damaged for as long as the page has no local block.
    delta: Delta,
    /// Our versions that the sender no longer has.
    removed: BTreeSet<VersionKey>,
    /// The removed versions that pass blocks on to a newer version, as the missed merge would have
    /// done.
    donors: BTreeSet<VersionKey>,
    donated: BlockSet,
    /// The pages that must be fetched, because this replica has no copy of them.
    wanted: Vec<PageId>,
}

/// A page that has arrived, with its checksum.
type FetchedPage = (PageId, u32, Bytes);

/// Stores the fetched pages of a delta in the blocks that were allocated for the delta, and records
/// their addresses in its rows.
struct Filling<'a> {
    store: &'a CopysetStore,
    delta: &'a mut Delta,
    unused: VecDeque<Extent>,
    /// The cold pages of the current row. They are held back until the row is complete, so that
    /// they can be compressed and packed together.
    cold: Vec<FetchedPage>,
}

impl Filling<'_> {
    fn set(&mut self, id: PageId, state: PageState) {
        let (key, page) = id.in_row();
        self.delta.rows.get_mut(&key).expect("the delta names it").set(page, state);
    }

    /// Stores whole blocks at the start of the first unused extent, which must be long enough.
    fn put_blocks(&mut self, content: &[u8]) {
        let mut buffer = self.store.process().pool.buffer();
        for bytes in content.chunks(PAGE) {
            buffer.put(self.unused[0].next().expect("the extent is long enough"), bytes);
        }
        if self.unused[0].is_empty() {
            self.unused.pop_front();
        }
    }

    fn put_plain(&mut self, (id, crc, bytes): &FetchedPage) {
        self.set(*id, PageState::plain(*crc, self.unused[0].start));
        self.put_blocks(bytes);
    }

    async fn put_cold(&mut self, page: FetchedPage) -> Result<()> {
        if self.cold.last().is_some_and(|(last, ..)| last.in_row().0 != page.0.in_row().0) {
            self.finish_row().await?;
        }
        self.cold.push(page);
        Ok(())
    }

    async fn finish_row(&mut self) -> Result<()> {
        let pages = std::mem::take(&mut self.cold);
        if pages.is_empty() {
            return Ok(());
        }
        let compress = self.store.process().on_pool(move |_| {
            Ok(Vec::from_iter(pages.into_iter().map(|page| (compression::compress(&page.2), page))))
        });
        let (mut shrunk, mut frames) = (vec![], vec![]);
        for (frame, page) in compress.await? {
            match frame {
                Some(frame) => {
                    frames.push(frame);
                    shrunk.push(page);
                }
                None => self.put_plain(&page),
            }
        }
        let mut placed = vec![];
        while placed.len() < frames.len() {
            let content = compression::pack(&frames[placed.len()..], &self.unused[0], &mut placed);
            self.put_blocks(&content);
        }
        for ((id, crc, _), frame) in shrunk.into_iter().zip(placed) {
            self.set(id, PageState::Data { crc, address: PageAddress::Compressed(frame) });
        }
        Ok(())
    }
}

impl<S: SnapshotSource> Install<'_, S> {
    async fn ask(&self, request: FetchRequest) -> Result<Bytes, InstallError> {
        let began = clock::now();
        let answer = self.source.fetch(request.encode()).await.map_err(InstallError::Source)?;
        self.pace.lock().note_round_trip(began.elapsed());
        let counter = &self.store.process().counters.copied_in_bytes;
        counter.fetch_add(answer.len() as u64, Ordering::Relaxed);
        Ok(answer)
    }

    async fn copy_all(&self) -> Result<(), InstallError> {
        while let Some(request) = self.walk().await? {
            let room = tokio::time::timeout(ROOM_WAIT_MAX, self.store.wait_for_blocks(request));
            room.await.map_err(|_| ChunkStoreError::NoBlocks(request))??;
        }
        Ok(())
    }

    /// Goes through all columns once. If it had to skip some for lack of space, returns the request
    /// for blocks that failed.
    async fn walk(&self) -> Result<Option<BlockRequest>, InstallError> {
        let weight = self.ask(FetchRequest::Weight(self.store.delta_request(ALL_COLUMNS))).await?;
        self.store.progress.lock().begin_walk(decode_weight(&weight)?);
        let mut rest = ALL_COLUMNS;
        let mut lacking = None;
        let mut follow_at = clock::now() + FOLLOW_INTERVAL;
        // When space is short, continue as long as we have data in later columns, because their
        // deltas may delete some of it and so make room.
        let has_any =
            |columns: &Columns| self.store.state().columns(columns.clone()).next().is_some();
        while !rest.is_empty() && (lacking.is_none() || has_any(&rest)) {
            let step = self.transfer(rest.clone(), Pass::Copy).await?;
            rest.start = step.end;
            lacking = lacking.or(step.lacking);
            let began = clock::now();
            if began >= follow_at && lacking.is_none() {
                let mut behind = 0..rest.start;
                while !behind.is_empty() {
                    behind.start = self.transfer(behind.clone(), Pass::Follow).await?.end;
                }
                follow_at = clock::now() + FOLLOW_INTERVAL.max(began.elapsed() / FOLLOW_SHARE_MAX);
            }
        }
        Ok(lacking)
    }

    /// Brings a prefix of `columns` up to date, if there is enough space.
    async fn transfer(&self, columns: Columns, pass: Pass) -> Result<Step, InstallError> {
        let columns = self.store.state().window(&columns);
        let request = self.store.delta_request(columns);
        let first = DeltaPart::decode(&self.ask(FetchRequest::Delta(request.clone())).await?)?;
        let transfer = first.transfer;
        let step = self.receive(&request, first, pass).await;
        if !matches!(step, Err(InstallError::Source(_))) {
            self.ask(FetchRequest::Close { transfer }).await?;
        }
        step
    }

    async fn receive(
        &self,
        request: &DeltaRequest,
        first: DeltaPart,
        pass: Pass,
    ) -> Result<Step, InstallError> {
        let store = self.store;
        let transfer = first.transfer;
        let delta = self.whole_delta(request, first).await?;
        let columns = request.columns.start..delta.end;
        let mut draft = store.draft(delta, &columns).await?;
        let columns = columns.start..draft.delta.end;
        let weight = if pass == Pass::Copy { draft.delta.weight } else { 0 };
        store.progress.lock().plan(weight, self.old_bytes(&draft.wanted));
        failpoint::hit_async("install-delta").await;
        // Allocate all blocks at once. Two installs that each held a part could deadlock.
        let fresh = match store.take_blocks(draft.wanted.len()).await {
            Err(ChunkStoreError::NoBlocks(request)) => {
                return Ok(Step { end: columns.end, lacking: Some(request) });
            }
            fresh => fresh?,
        };
        let unused = fresh.extents().iter().filter(|it| !it.is_empty()).cloned().collect();
        let mut filling = Filling { store, delta: &mut draft.delta, unused, cold: vec![] };
        let mut rest = &draft.wanted[..];
        while !rest.is_empty() {
            let count = match pass {
                Pass::Copy => self.pace.lock().pages(),
                Pass::Follow => store.process().tuning.fetch_pages,
            };
            let pages = rest.split_off(..count.min(rest.len())).expect("it has so many");
            let answer = self.fetch_pages(transfer, pages).await?;
            let process = store.process();
            let _batch =
                (self.old_bytes(pages) > 0).then(|| process.throttle.work(&process.guests));
            for (id, found) in pages.iter().zip(answer.pages) {
                // Neither the sender nor this replica has a readable copy. The page stays marked as
                // damaged, and a later repair asks the other replicas for it.
                let Some((crc, bytes)) = found else { continue };
                if id.write_index <= self.cold_index {
                    filling.put_cold((*id, crc, bytes)).await?;
                } else {
                    filling.put_plain(&(*id, crc, bytes));
                }
            }
            store.limit_buffer().await?;
        }
        filling.finish_row().await?;
        let unused = filling.unused.into_iter().flatten().collect();
        store.apply_draft(draft, &columns, fresh, unused).await?;
        if store.checkpoint_due() {
            store.checkpoint().await?;
        }
        Ok(Step { end: columns.end, lacking: None })
    }

    async fn whole_delta(
        &self,
        request: &DeltaRequest,
        mut part: DeltaPart,
    ) -> Result<Delta, InstallError> {
        let transfer = part.transfer;
        let mut encoded = part.bytes.to_vec();
        while !part.is_last {
            let next = FetchRequest::DeltaPart { transfer, offset: encoded.len() as u64 };
            part = DeltaPart::decode(&self.ask(next).await?)?;
            encoded.extend_from_slice(&part.bytes);
        }
        let delta = Delta::decode(request, &encoded)?;
        if delta.pos < self.target {
            return Err(ChunkStoreError::Fetch { what: "position (the sender went back)" }.into());
        }
        Ok(delta)
    }

    /// The size of those pages that were written before the copy began.
    fn old_bytes(&self, pages: &[PageId]) -> usize {
        PAGE * pages.iter().filter(|page| page.write_index <= self.began_index).count()
    }

    async fn fetch_pages(
        &self,
        transfer: u64,
        pages: &[PageId],
    ) -> Result<PagesAnswer, InstallError> {
        let old_bytes = self.old_bytes(pages);
        let is_paced = old_bytes > 0;
        if is_paced {
            self.store.move_throttle.pass(old_bytes).await;
            self.store.process().throttle.pass(old_bytes).await;
            let interval = self.pace.lock().interval(old_bytes / PAGE);
            self.store.process().link_share.take_turn(interval).await;
        }
        let request = FetchRequest::Pages { transfer, is_paced, pages: pages.to_vec() };
        let began = clock::now();
        let encoded = self.ask(request).await?;
        let took = began.elapsed();
        let mut answer = PagesAnswer::decode(&encoded)?;
        let transit = took.saturating_sub(Duration::from_micros(answer.service_micros));
        let has_guests = answer.has_guests || self.store.process().guests.is_recent();
        self.pace.lock().note_pages(pages.len(), transit, has_guests);
        if answer.pages.len() != pages.len() {
            return Err(ChunkStoreError::Fetch { what: "pages" }.into());
        }
        // For pages that the sender cannot read, look for a local copy in another version, such as
        // the source of a flatten that this replica missed.
        let all = pages.iter().copied().zip(&mut answer.pages);
        let (missing, gaps): (Vec<_>, Vec<_>) = all.filter(|(_, sent)| sent.is_none()).unzip();
        if !sim::injected(InjectedBug::InstallDropsGoodPages) {
            let own = self.store.copies_of(&missing).await?;
            gaps.into_iter().zip(own.pages).for_each(|(gap, copy)| *gap = copy);
        }
        self.store.progress.lock().advance(old_bytes);
        Ok(answer)
    }
}

/// Whether the simulation has injected one of the bugs that show only if an install fetches all
/// data. The install then skips its optimisation of fetching just the changes.
fn has_bug_of_fetching_everything() -> bool {
    sim::injected(InjectedBug::InstallDropsGoodPages)
        || sim::injected(InjectedBug::TrimDuringInstall)
}

/// Nothing else changes rows during an install, so the rows that these methods read cannot become
/// outdated.
impl CopysetStore {
    /// The newest log entry whose effects this replica holds. After an install, it can be later
    /// than the applied position.
    pub fn newest_position(&self) -> Option<LogPos> {
        let state = self.state();
        state.applied.pos.max(state.recovery.ahead.highest())
    }

    fn delta_request(&self, mut columns: Columns) -> DeltaRequest {
        let state = self.state();
        let next = |pos: Option<LogPos>| pos.max(state.applied.pos).map_or(0, |pos| pos.index + 1);
        let runs = state.recovery.ahead.runs(&columns).take(REQUEST_RUNS_MAX);
        let mut from_indexes: BTreeMap<_, _> =
            runs.map(|(start, pos)| (start, next(pos))).collect();
        if from_indexes.len() == REQUEST_RUNS_MAX
            && let Some((start, _)) = from_indexes.pop_last()
        {
            columns.end = start;
        }
        if has_bug_of_fetching_everything() {
            from_indexes.values_mut().for_each(|index| *index = 0);
        }
        DeltaRequest { columns, from_indexes }
    }

    /// Loads the rows with these keys, and leaves out any that do not exist.
    pub(super) async fn existing_rows(
        self: &Arc<Self>,
        keys: &[RowKey],
    ) -> Result<BTreeMap<RowKey, Arc<Row>>> {
        let mut found = BTreeMap::new();
        for keys in keys.chunks(BATCH_ROWS) {
            let batch = self.with_loaded_rows(|rows| {
                Vec::from_iter(keys.iter().filter_map(|key| Some((*key, rows.get(*key)?))))
            });
            found.extend(batch.await?);
        }
        Ok(found)
    }

    /// Drops the parts of a delta for columns that are already up to date here, and returns the
    /// local versions to remove. If there are many, it shortens the delta.
    fn narrow(&self, delta: &mut Delta, columns: &Columns) -> BTreeSet<VersionKey> {
        let state = self.state();
        let is_behind = |chunk| state.position_of(chunk) < Some(delta.pos);
        let listed: Vec<_> = match delta.lists_all {
            true => state.columns(columns.clone()).map(|(chunk, _)| chunk).collect(),
            false => delta.remaining.keys().copied().collect(),
        };
        let mut removed = BTreeSet::new();
        let mut rows = 0;
        for chunk in listed.into_iter().filter(|chunk| is_behind(*chunk)) {
            if rows >= self.process.tuning.delta_pages {
                delta.end = chunk.0.into();
                break;
            }
            for (key, version) in state.column_after(chunk, None) {
                if delta.remaining.get(&chunk).is_none_or(|all| !all.contains(&key)) {
                    removed.insert(key);
                    rows += version.record.rows.count_ones() as usize;
                }
            }
        }
        let is_wanted = |chunk| is_behind(chunk) && u64::from(chunk.0) < delta.end;
        delta.rows.retain(|key, _| is_wanted(key.version.at.chunk));
        removed
    }

    /// Reuses local blocks for the pages of a delta that this replica already has, and lists the
    /// pages that must be fetched.
    async fn draft(self: &Arc<Self>, mut delta: Delta, columns: &Columns) -> Result<Draft> {
        let removed = self.narrow(&mut delta, columns);
        // A local copy of a page is either in the same row, or in an older version that the sender
        // has merged away.
        let holders = |key: RowKey| {
            let older = removed.range(..key.version).rev();
            let merged = older.take_while(move |other| other.at == key.version.at);
            std::iter::once(key).chain(merged.map(move |version| version.row(key.row)))
        };
        let keys: Vec<_> = delta.rows.keys().copied().flat_map(holders).collect();
        let ours = self.existing_rows(&keys).await?;
        let mut donors = BTreeSet::new();
        let mut donated = BlockSet::default();
        let mut wanted = vec![];
        for (key, row) in &mut delta.rows {
            let holders: Vec<_> =
                holders(*key).filter_map(|key| ours.get_key_value(&key)).collect();
            // A local block may be reused by only one row, although several compressed pages of
            // that row may share it. So collect this row's blocks, and mark them as taken
            // afterwards.
            let mut gained = vec![];
            for page in row.damaged().iter() {
                let write_index = row.write_index(page).expect("it is held");
                // Normally a local copy is reused only if its write index matches. If the sender
                // has lost the row, the right write index is unknown, so keep our newest copy and
                // mark it as unsettled: it may still prove to be correct.
                let mark = write_index & UNSETTLED;
                let kept = holders.iter().find_map(|(holder, old)| {
                    let own = old.write_index(page).map(|own| own & !UNSETTLED | mark);
                    let own = own.filter(|own| mark != 0 || *own == write_index)?;
                    let blocks = old.page(page).address()?.blocks();
                    let is_free = !blocks.clone().any(|block| donated.contains(block));
                    is_free.then_some((*holder, old.page(page), own, blocks))
                });
                let kept = kept.filter(|_| !has_bug_of_fetching_everything());
                let Some((holder, state, write_index, blocks)) = kept else {
                    let page = first_page(key.row) + page;
                    wanted.extend(is_written(write_index).then_some(PageId {
                        version: key.version,
                        page,
                        write_index,
                    }));
                    continue;
                };
                row.write(page, state, write_index);
                if holder != key {
                    donors.insert(holder.version);
                    gained.push(blocks);
                }
            }
            donated.extend(gained);
        }
        Ok(Draft { delta, removed, donors, donated, wanted })
    }

    async fn take_blocks(&self, count: usize) -> Result<Allocation> {
        // An install may hold these blocks for a long time, so use a priority that leaves part of
        // the pool's headroom for guests' overwrites.
        let priority = if count > 0 { Priority::Growth } else { Priority::Overwrite };
        let request = BlockRequest { blocks: count as u64, priority };
        loop {
            if let Ok(fresh) = self.process.pool.allocate(request) {
                return Ok(fresh);
            }
            self.make_room(request).await?;
        }
    }

    /// Applies a draft, which brings `columns` to its position. The fetched pages are in the blocks
    /// of `fresh`; `unused` lists the blocks that were left over.
    async fn apply_draft(
        self: &Arc<Self>,
        draft: Draft,
        columns: &Columns,
        fresh: Allocation,
        unused: Vec<u64>,
    ) -> Result<()> {
        let Draft { delta, removed, donors, donated, .. } = draft;
        let guard = self.write_lock.lock().await;
        let mut loaded = LoadedRows::new();
        for version in &removed {
            loaded.extend(self.rows_to_change(*version, 0..PAGES_PER_CHUNK).await?);
        }
        for key in delta.rows.keys() {
            loaded.extend(self.rows_to_change(key.version, pages_of_row(key.row)).await?);
        }
        let mut state = self.state();
        state.taken.extend(fresh.into_extents());
        let mut released = unused;
        let mut suspect = BTreeSet::new();
        for version in removed.difference(&donors) {
            self.delete_version(&guard, &mut state, *version, &loaded);
        }
        for donor in donors {
            for (number, row) in self.detach_version(&guard, &mut state, donor, &loaded) {
                let blocks = row.extents().into_iter().flatten();
                released.extend(blocks.filter(|block| !donated.contains(*block)));
                if state.note_repaired(donor.row(number)) {
                    suspect.insert((donor.at, number));
                }
            }
        }
        for (key, changes) in &delta.rows {
            let change = |row: &mut Row| {
                row.copy_from(changes, changes.held(), |block| released.push(block));
            };
            state.change_row(*key, || self.take_clean_row(&loaded, *key), change);
            if suspect.contains(&(key.version.at, key.row)) {
                state.find(*key);
            }
        }
        released.into_iter().for_each(|block| state.release(block..block + 1));
        state.note_installed(columns, delta.pos);
        state.want_checkpoint();
        self.recount(&mut state);
        Ok(())
    }

    /// Takes over the position and the layers of the Raft snapshot.
    async fn finish_install(&self, applied: &Applied, manifest: Manifest) {
        let _guard = self.write_lock.lock().await;
        let mut state = self.state();
        state.layers.replace(manifest.layers);
        state.recovery.terms = manifest.terms;
        state.note_cold_mark(manifest.cold);
        state.applied.membership = applied.membership.clone();
        if let Some(pos) = applied.pos {
            state.note_applied(pos);
        }
    }
}
