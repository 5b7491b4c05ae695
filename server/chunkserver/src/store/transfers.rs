//! The sending side of an install. A *transfer* is one [`Delta`] with its pages.
//!
//! ```text
//!  gather rows, in batches ──> freeze, between two entries ──> serve pages ──> close
//! ```
//! Invariant: no block of a frozen delta is freed before its transfer ends. So the receiver gets
//! its columns as of one instant, however slow it is and whatever guests write meanwhile. Blocks
//! are withheld only in memory, not in the stored bitmap, so a crash leaks none.

use super::copyset_store::{CopysetStore, RowReader};
use super::delta::{Delta, DeltaRequest, PageId};
use super::error::{ChunkStoreError, Result};
use super::extent::BlockSet;
use super::key::VersionKey;
use super::lookup::PageSource;
use super::page_io::PagesRead;
use super::positions::Columns;
use super::row::{PageState, Row};
use super::state::{CopysetState, Version};
use bytes::Bytes;
use ogee_common::clock::{self, Instant};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Versions whose rows are loaded together.
const BATCH_VERSIONS: usize = 32;
/// A request for a delta returns after gathering rows for this long, even if the delta is
/// incomplete, so that the receiver does not time out. The receiver then asks again.
const GATHER_TIME_MAX: Duration = Duration::from_millis(500);
/// Bounds the size of a delta: its list of the versions that still exist has at most about
/// `LISTED_PER_PAGE * delta_pages` entries.
const LISTED_PER_PAGE: usize = 16;
/// A receiver that is silent for this long is assumed dead. The limit is high because a low rate
/// limit can pause a receiver for minutes.
const IDLE_MAX: Duration = Duration::from_secs(600);
/// Open transfers of one replica. Each receiver needs one.
const TRANSFERS_MAX: usize = 8;

const ENDED: ChunkStoreError = ChunkStoreError::Fetch { what: "transfer (it has ended)" };

/// The changed pages of a version.
#[derive(Debug)]
struct VersionChanges {
    /// The value of [`Version::changed_at`] when `rows` were gathered. If it differs now, they are
    /// outdated.
    changed_at: u64,
    rows: Vec<(u8, Row)>,
}

#[derive(Debug)]
struct Gathering {
    request: DeltaRequest,
    /// The part of the request that the delta will cover.
    columns: Columns,
    /// The last version gathered.
    cursor: Option<VersionKey>,
    versions: BTreeMap<VersionKey, VersionChanges>,
    pages: usize,
}

#[derive(Debug)]
struct Frozen {
    delta: Delta,
    encoded: Bytes,
    blocks: BlockSet,
}

#[derive(Debug)]
enum Stage {
    Gathering(Box<Gathering>),
    Frozen(Arc<Frozen>),
}

/// The open transfers of a replica.
#[derive(Debug, Default)]
pub(crate) struct Transfers {
    last_id: u64,
    /// The open transfers by id, each with the time of its last request.
    open: BTreeMap<u64, (Instant, Stage)>,
    /// Blocks that checkpoints have released, but that must not be reused yet because an open
    /// transfer still reads them.
    pub(super) withheld: BlockSet,
}

impl Transfers {
    /// Takes blocks that a checkpoint is about to free, and holds back those that an open transfer
    /// still reads. Returns the rest, which the caller may free.
    pub(super) fn withhold(&mut self, mut blocks: BlockSet) -> BlockSet {
        for (_, stage) in self.open.values() {
            let Stage::Frozen(frozen) = stage else { continue };
            for (slab, pinned) in frozen.blocks.slabs() {
                let all = blocks.slab(slab);
                let free = all.minus(pinned);
                self.withheld.set_slab(slab, self.withheld.slab(slab).union(&all.minus(&free)));
                blocks.set_slab(slab, free);
            }
        }
        blocks
    }

    fn frozen(&mut self, id: u64) -> Result<Arc<Frozen>> {
        let Some((used_at, Stage::Frozen(frozen))) = self.open.get_mut(&id) else {
            return Err(ENDED);
        };
        *used_at = clock::now();
        Ok(Arc::clone(frozen))
    }

    fn take_gathering(&mut self, id: u64) -> Option<Box<Gathering>> {
        let is_gathering =
            |_: &u64, open: &mut (Instant, Stage)| matches!(open.1, Stage::Gathering(_));
        match self.open.extract_if(id..=id, is_gathering).next()? {
            (_, (_, Stage::Gathering(gathering))) => Some(gathering),
            _ => None,
        }
    }

    fn keep(&mut self, id: u64, stage: Stage) {
        self.open.insert(id, (clock::now(), stage));
    }
}

/// The versions in `columns` that have changes which the requester lacks, in order of chunk, layer
/// and seq, starting after `cursor`.
fn changed_versions<'a>(
    state: &'a CopysetState,
    request: &'a DeltaRequest,
    columns: &Columns,
    cursor: Option<VersionKey>,
) -> impl Iterator<Item = (VersionKey, &'a Version)> + use<'a> {
    let start = cursor.map_or(columns.start, |key| key.at.chunk.0.into());
    let all = state.columns(start..columns.end);
    let changed = all.filter(|(chunk, marks)| marks.last_change >= request.first_missing(*chunk));
    changed.flat_map(move |(chunk, _)| {
        let from_index = request.first_missing(chunk);
        let versions = state.column_after(chunk, cursor.filter(|key| key.at.chunk == chunk));
        versions.filter(move |(_, version)| version.record.last_index >= from_index)
    })
}

fn changes_of(rows: &mut RowReader<'_>, key: VersionKey, from_index: u64) -> VersionChanges {
    let version = rows.state.version(key);
    let numbers = version.into_iter().flat_map(|version| version.rows_changed_from(from_index));
    let changed = numbers.filter_map(|number| {
        let row = rows.get(key.row(number)).filter(|row| row.last_index >= from_index)?;
        Some((number, row.only(row.changed_from(from_index))))
    });
    VersionChanges { rows: changed.collect(), changed_at: version.map_or(0, |v| v.changed_at) }
}

impl CopysetStore {
    /// Estimates the size of a copy: the number of data blocks in all versions that have changes
    /// which the requester lacks.
    pub(crate) async fn delta_weight(&self, request: &DeltaRequest) -> u64 {
        let mut weight = 0;
        let mut rest = request.columns.clone();
        loop {
            let window = self.state().window(&rest);
            weight += changed_versions(&self.state(), request, &window, None)
                .map(|(_, version)| u64::from(version.record.blocks))
                .sum::<u64>();
            rest.start = window.end;
            if rest.is_empty() {
                return weight;
            }
            tokio::task::yield_now().await;
        }
    }

    /// Opens a transfer and returns its id.
    pub(crate) fn open_transfer(&self, request: DeltaRequest) -> u64 {
        let columns = self.state().window(&request.columns);
        let versions = BTreeMap::new();
        let gathering = Gathering { request, columns, cursor: None, versions, pages: 0 };
        let mut transfers = self.transfers.lock();
        transfers.last_id += 1;
        let id = transfers.last_id;
        transfers.keep(id, Stage::Gathering(Box::new(gathering)));
        let idlest = transfers.open.iter().map(|(id, (used_at, _))| (*used_at, *id)).min();
        let surplus = idlest.filter(|_| transfers.open.len() > TRANSFERS_MAX);
        drop(transfers);
        if let Some((_, surplus)) = surplus {
            self.close_transfer(surplus);
        }
        id
    }

    pub(crate) fn close_transfer(&self, id: u64) {
        self.close_transfers(|other, _| other == id);
    }

    /// Ends the transfers whose receivers have died. Call it now and then.
    pub fn close_idle_transfers(&self) {
        self.close_transfers(|_, used_at| used_at.elapsed() > IDLE_MAX);
    }

    /// Closes all transfers if they are holding back any blocks, in order to free those blocks. The
    /// receivers then request their deltas again.
    pub(super) fn free_withheld_blocks(&self) {
        let withholds = self.transfers.lock().withheld.count() > 0;
        self.close_transfers(|_, _| withholds);
    }

    fn close_transfers(&self, is_over: impl Fn(u64, Instant) -> bool) {
        let mut transfers = self.transfers.lock();
        if transfers.open.extract_if(.., |id, (used_at, _)| is_over(*id, *used_at)).count() > 0 {
            let withheld = std::mem::take(&mut transfers.withheld);
            let free = transfers.withhold(withheld);
            self.process.pool.allocator().free(&free);
        }
    }

    /// The encoded delta of a transfer; `None` if it takes another call to gather it.
    pub(crate) async fn encoded_delta(self: &Arc<Self>, id: u64) -> Result<Option<Bytes>> {
        let gathering = self.transfers.lock().take_gathering(id);
        if let Some(mut gathering) = gathering {
            let began = clock::now();
            while self.gather_batch(&mut gathering).await? {
                if began.elapsed() > GATHER_TIME_MAX {
                    self.transfers.lock().keep(id, Stage::Gathering(gathering));
                    return Ok(None);
                }
                tokio::task::yield_now().await;
            }
            self.freeze(id, *gathering).await?;
        }
        Ok(Some(self.transfers.lock().frozen(id)?.encoded.clone()))
    }

    async fn load_changes(
        self: &Arc<Self>,
        request: &DeltaRequest,
        keys: &[VersionKey],
    ) -> Result<Vec<(VersionKey, VersionChanges)>> {
        let changes = self.with_loaded_rows(|rows| {
            let from_index = |key: &VersionKey| request.first_missing(key.at.chunk);
            keys.iter().map(|key| (*key, changes_of(rows, *key, from_index(key)))).collect()
        });
        changes.await
    }

    /// Gathers some versions while entries are applied. Returns whether more should follow.
    async fn gather_batch(self: &Arc<Self>, gathering: &mut Gathering) -> Result<bool> {
        let Gathering { request, columns, cursor, versions, pages } = gathering;
        let keys: Vec<_> = changed_versions(&self.state(), request, columns, *cursor)
            .map(|(key, _)| key)
            .take(BATCH_VERSIONS)
            .collect();
        for (key, changes) in self.load_changes(request, &keys).await? {
            let begins_column = cursor.is_some_and(|last| last.at.chunk != key.at.chunk);
            if begins_column && *pages >= self.process.tuning.delta_pages {
                columns.end = key.at.chunk.0.into();
                return Ok(false);
            }
            *pages += changes.rows.iter().map(|(_, row)| row.data().len().max(1)).sum::<usize>();
            *cursor = Some(key);
            versions.insert(key, changes);
        }
        Ok(keys.len() == BATCH_VERSIONS)
    }

    /// Completes a delta under the write lock, so that it matches exactly one log position. Only
    /// the rows that have changed since they were gathered are loaded again, which keeps the lock
    /// short.
    async fn freeze(self: &Arc<Self>, id: u64, gathering: Gathering) -> Result<()> {
        let Gathering { request, mut columns, mut versions, .. } = gathering;
        let _guard = self.write_lock.lock().await;
        let mut changed = vec![];
        let mut outdated = vec![];
        let mut delta = {
            let state = self.state();
            let mut delta = self.delta_without_rows(&state, &request, &columns)?;
            columns.end = delta.end;
            for (key, version) in changed_versions(&state, &request, &columns, None) {
                delta.weight += u64::from(version.record.blocks);
                match versions.remove(&key).filter(|known| known.changed_at == version.changed_at) {
                    Some(known) => changed.push((key, known)),
                    None => outdated.push(key),
                }
            }
            delta
        };
        changed.extend(self.load_changes(&request, &outdated).await?);
        for (key, changes) in changed {
            delta.rows.extend(changes.rows.into_iter().map(|(number, row)| (key.row(number), row)));
        }
        let blocks = delta.rows.values().flat_map(Row::extents).collect();
        let frozen = Frozen { encoded: delta.encode(&request).into(), delta, blocks };
        self.transfers.lock().keep(id, Stage::Frozen(Arc::new(frozen)));
        Ok(())
    }

    /// Builds a delta with its position and its removals, but no rows yet. It may cover only a
    /// prefix of `columns`.
    fn delta_without_rows(
        &self,
        state: &CopysetState,
        request: &DeltaRequest,
        columns: &Columns,
    ) -> Result<Delta> {
        // After an install, this replica's own columns may be at different positions. A delta has
        // one position, so it ends where that changes.
        let own: Vec<_> = state.recovery.ahead.runs(columns).take(2).collect();
        let pos = own[0].1.max(state.applied.pos).ok_or(ChunkStoreError::Busy)?;
        let mut end = own.get(1).map_or(columns.end, |(start, _)| *start);
        let is_untracked = |index: &u64| (1..=state.removals_known_after).contains(index);
        let lists_all = request.from_indexes.range(..end).any(|(_, index)| is_untracked(index));
        let mut remaining = BTreeMap::new();
        let mut listed = 0;
        for (chunk, marks) in state.columns(columns.start..end) {
            if listed >= LISTED_PER_PAGE * self.process.tuning.delta_pages {
                end = chunk.0.into();
                break;
            }
            let last_removal = state.last_removal(chunk, marks);
            if lists_all || (1..=last_removal).contains(&request.first_missing(chunk)) {
                let all: BTreeSet<_> =
                    state.column_after(chunk, None).map(|(key, _)| key).collect();
                listed += all.len().max(1);
                remaining.insert(chunk, all);
            }
        }
        Ok(Delta { pos, end, weight: 0, remaining, lists_all, rows: BTreeMap::new() })
    }

    /// Reads and verifies pages of a transfer's delta.
    pub(crate) async fn read_transferred(&self, id: u64, pages: &[PageId]) -> Result<PagesRead> {
        let frozen = self.transfers.lock().frozen(id)?;
        let source = |wanted: &PageId| {
            let (key, page) = wanted.in_row();
            let version = key.version;
            let row = frozen.delta.rows.get(&key);
            match row
                .filter(|row| row.write_index(page) == Some(wanted.write_index))
                .map(|row| row.page(page))
            {
                Some(PageState::Data { crc, address }) => {
                    Ok(PageSource::Data { version, crc, address })
                }
                Some(PageState::Damaged) => Ok(PageSource::Damaged { version }),
                _ => Err(ENDED),
            }
        };
        let read = self.fill(pages.iter().map(source).collect::<Result<_>>()?).await?;
        // Check that the transfer is still open. If it ended during the read, its blocks may have
        // been reused for other data.
        self.transfers.lock().frozen(id)?;
        for i in &read.bad {
            self.report_damage(&read.sources[*i], pages[*i].version.at.chunk.0, pages[*i].page);
        }
        Ok(read)
    }
}
