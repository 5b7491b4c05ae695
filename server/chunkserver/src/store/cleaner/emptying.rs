//! [`SlabEmptier`]: decides when to empty slabs, and moves their pages into the gaps of others.
//!
//! There is no reverse map from blocks to pages. So a *pass* picks many victim slabs, and searches
//! the whole index once for their pages.
//!
//! Invariants: a pass begins only if it can regain a fixed share of the used space, which justifies
//! the cost of the search. After a pass that gained little, the next waits until other work has
//! freed as many blocks as that pass moved.

use super::moves::MoveOutcome;
use crate::store::block_pool::{BlockPool, unless_full};
use crate::store::copyset_store::CopysetStore;
use crate::store::error::Result;
use crate::store::extent::{BLOCK_BYTES, SLAB_BLOCKS};
use crate::store::index;
use crate::store::key::{RowKey, TABLE_CLEANER};
use crate::store::process::ChunkStore;
use crate::store::row::Row;
use ogee_common::id::CopysetId;
use ogee_common::limits::PAGES_PER_ROW;
use ogee_disk::{Batch, MetaStore};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// A pass must be able to regain at least `1 / GAIN_SHARE` of the used blocks.
const GAIN_SHARE: u64 = 64;
/// One pass moves at most about this multiple of the minimum gain (see `GAIN_SHARE`). Passes are
/// kept short because the slabs become empty only near the end of a pass.
const PASS_GAINS: u64 = 8;
/// The most blocks that the cleaner moves in order to regain one.
const COST_MAX: u64 = 15;
/// The cleaner starts returning free space to the file system once the number of used blocks has
/// fallen below its peak by `1 / SHRUNK_SHARE` of the current number.
const SHRUNK_SHARE: u64 = 4;
/// The cleaner tolerates free blocks in partly used slabs up to `1 / KEPT_SHARE` of the used
/// blocks, because the last gaps are the shortest and cost the most to regain.
const KEPT_SHARE: u64 = 8;
/// Rows that one step searches.
const SEARCHED_ROWS: usize = 128;
/// A pass ends early if it still has no free blocks for its next row after this many checkpoints,
/// each of which was run to free some.
const ATTEMPTS_MAX: u32 = 8;
/// In [`TABLE_CLEANER`]: the [`SpaceDebt`].
const DEBT_KEY: &[u8] = b"debt";

/// Tracks how much free space should be returned to the file system. It distinguishes the gaps left
/// by deletions from those left by overwrites, which later overwrites will fill.
#[derive(Debug, Clone, Copy, Default)]
struct SpaceDebt {
    /// The highest number of used blocks since `owed` was last set, plus the blocks by which the
    /// pool has grown to keep data contiguous. A large drop from this peak indicates a deletion.
    peak: u64,
    /// The number of free blocks in partly used slabs that the cleaner should still return to the
    /// file system.
    owed: u64,
}

impl SpaceDebt {
    fn encode(self) -> Vec<u8> {
        [self.peak, self.owed].map(u64::to_le_bytes).concat()
    }

    fn decode(record: &[u8]) -> Option<Self> {
        let (&[peak, owed], []) = record.as_chunks() else { return None };
        Some(Self { peak: u64::from_le_bytes(peak), owed: u64::from_le_bytes(owed) })
    }

    fn update(&mut self, now: &PoolCounts) {
        let excess = (now.gaps + now.released).saturating_sub(now.used / KEPT_SHARE);
        self.peak = self.peak.max(now.used);
        // Normally usage must fall by a fixed share before it counts as a deletion. While the
        // cleaner is already returning space, a small fall is enough, so that the rest of a slow
        // deletion is counted too.
        let share = if self.owed > 0 { 0 } else { now.used / SHRUNK_SHARE };
        if self.peak - now.used >= share.max(now.gain_min) {
            *self = Self { peak: now.used, owed: excess };
        }
        self.owed = Some(self.owed.min(excess)).filter(|owed| *owed >= now.gain_min).unwrap_or(0);
    }
}

/// The pool at one moment, in blocks.
#[derive(Debug, Clone, Copy)]
struct PoolCounts {
    used: u64,
    released: u64,
    /// Free blocks in partly used slabs.
    gaps: u64,
    /// The running total of freed blocks.
    freed: u64,
    /// The smallest gain that justifies a pass.
    gain_min: u64,
}

impl PoolCounts {
    fn of(store: &ChunkStore) -> Self {
        let usage = store.pool.usage();
        let used = usage.used_bytes / BLOCK_BYTES;
        let headroom = store.tuning.headroom_bytes / BLOCK_BYTES;
        let allocator = store.pool.allocator();
        Self {
            used,
            released: usage.released_bytes / BLOCK_BYTES,
            gaps: allocator.free_blocks() - allocator.empty_slabs() * SLAB_BLOCKS,
            freed: allocator.freed_blocks(),
            gain_min: (used / GAIN_SHARE).max(headroom + SLAB_BLOCKS),
        }
    }
}

struct Pass {
    before: PoolCounts,
    /// The total size, in blocks, of the slabs that this pass set out to empty.
    planned: u64,
    moved: u64,
    /// The copysets that remain to be searched. The last one is the current one.
    copysets: Vec<CopysetId>,
    /// The last row that was searched in the current copyset.
    cursor: Option<RowKey>,
    /// The rows found so far that have pages in the slabs being emptied.
    owners: VecDeque<RowKey>,
    /// How often moving the first of `owners` has failed for lack of room.
    attempts: u32,
    /// Whether the pass has skipped a row because no gap was large enough for one of its long runs.
    has_left_runs: bool,
}

#[derive(Default)]
pub(super) struct SlabEmptier {
    debt: SpaceDebt,
    stored_debt: SpaceDebt,
    /// The number of used and released blocks at the last call of `plan`.
    allocated: u64,
    /// After a pass that gained little, the next pass waits until [`PoolCounts::freed`] reaches
    /// this value, or until a copyset in `skipped` can move pages again.
    resumes_at: u64,
    /// The copysets whose pages the last pass could not move.
    skipped: Vec<CopysetId>,
    /// Whether the next pass may split long runs, because the last one gained too little by keeping
    /// them whole.
    may_split: bool,
    pass: Option<Pass>,
}

impl SlabEmptier {
    pub(super) fn load(meta: &dyn MetaStore, pool: &BlockPool) -> Result<Self> {
        let record = meta.get(TABLE_CLEANER, DEBT_KEY).map_err(Into::into);
        let record = index::unless_unreadable(record)?.flatten();
        let stored = record.and_then(|record| SpaceDebt::decode(&record));
        let allocator = pool.allocator();
        // If no record was stored, assume that all existing gaps come from deletions, so that their
        // space is returned to the file system.
        let unknown = SpaceDebt { peak: allocator.used_blocks() + allocator.gap_blocks(), owed: 0 };
        let debt = stored.unwrap_or(unknown);
        Ok(Self { debt, stored_debt: stored.unwrap_or_default(), ..Self::default() })
    }

    pub(super) const fn is_running(&self) -> bool {
        self.pass.is_some()
    }

    /// Accounts for pages that were rewritten in sequential order. Their old blocks leave gaps,
    /// which count like those of a deletion.
    pub(super) const fn note_ordered(&mut self, pages: u64) {
        self.debt.peak = self.debt.peak.saturating_add(pages);
    }

    /// Begins a pass if one is due. `is_moving` says that ordering or compression is at work. Both
    /// also empty slabs, so only a shortage of space starts a pass meanwhile.
    pub(super) async fn plan(&mut self, store: &ChunkStore, is_moving: bool) -> Result<()> {
        let now = PoolCounts::of(store);
        if !store.pool.is_freeing() {
            self.note_ordered(store.pool.grown_for_runs.swap(0, Ordering::Relaxed));
            self.debt.update(&now);
        }
        let SpaceDebt { peak, owed } = self.stored_debt;
        if peak.abs_diff(self.debt.peak).max(owed.abs_diff(self.debt.owed)) >= now.gain_min {
            self.stored_debt = self.debt;
            let mut batch = Batch::new();
            batch.put(TABLE_CLEANER, DEBT_KEY, &self.debt.encode());
            store.remember(batch).await?;
        }
        // Wait while usage is falling, because a running deletion may empty the slabs without any
        // copying.
        let before = std::mem::replace(&mut self.allocated, now.used + now.released);
        let is_shrinking = self.allocated + SLAB_BLOCKS < before;
        let is_ready = |id: &CopysetId| store.movable_copyset(*id).is_some();
        if self.is_running()
            || is_shrinking
            || (now.freed < self.resumes_at && !self.skipped.iter().any(is_ready))
        {
            return Ok(());
        }
        let owed = if is_moving || store.is_deleting() { 0 } else { self.debt.owed };
        let wanted = owed.max(store.pool.shortage_blocks()?);
        let possible = now.gaps.saturating_sub(now.used / GAIN_SHARE);
        let planned = if store.tuning.cleans_eagerly {
            u64::from(store.pool.allocator().add_victim(SLAB_BLOCKS)) * SLAB_BLOCKS
        } else if wanted > 0 && possible >= now.gain_min {
            let wanted = wanted.clamp(now.gain_min, possible);
            store.on_pool(move |pool| Ok(pick_victims(pool, wanted, now.gain_min))).await?
        } else {
            return Ok(());
        };
        self.skipped.clear();
        self.pass = Some(Pass {
            before: now,
            planned,
            moved: 0,
            copysets: store.copysets.lock().keys().rev().copied().collect(),
            cursor: None,
            owners: VecDeque::new(),
            attempts: 0,
            has_left_runs: false,
        });
        Ok(())
    }

    /// Continues with the pass. Returns how many pages it moved; `None` if there is no pass.
    pub(super) async fn step(&mut self, store: &ChunkStore) -> Result<Option<u64>> {
        let Some(pass) = &mut self.pass else { return Ok(None) };
        let goes_on = store.pool.allocator().victim_slabs() > 0 && pass.attempts < ATTEMPTS_MAX;
        let Some(&id) = pass.copysets.last().filter(|_| goes_on) else {
            return self.end_pass(store).await.map(|()| Some(0));
        };
        let Some(copyset) = store.movable_copyset(id) else {
            self.skipped.push(id);
            pass.leave_copyset();
            return Ok(Some(0));
        };
        if pass.owners.is_empty() {
            let rows = copyset.rows_after(pass.cursor, SEARCHED_ROWS);
            pass.cursor = rows.last().copied();
            if rows.is_empty() {
                pass.leave_copyset();
                if copyset.state().released_blocks() > 0 {
                    copyset.checkpoint().await?;
                }
                return Ok(Some(0));
            }
            pass.owners = copyset.search_rows(rows, has_blocks_in_victim).await?;
        }
        pass.evacuate(&copyset, self.may_split).await.map(Some)
    }

    async fn end_pass(&mut self, store: &ChunkStore) -> Result<()> {
        let Some(Pass { before, planned, moved, has_left_runs, .. }) = self.pass.take() else {
            return Ok(());
        };
        let spared = store.on_pool(|pool| Ok(spare_victims(pool))).await?;
        let now = PoolCounts::of(store);
        let gained = before.gaps.saturating_sub(now.gaps);
        tracing::debug!(planned, spared, moved, gained, "a pass of the cleaner has ended");
        let is_retried = has_left_runs || !self.skipped.is_empty();
        let paid = if is_retried { planned - spared } else { planned };
        self.debt.owed = self.debt.owed.saturating_sub(paid);
        self.allocated = now.used + now.released;
        let gain_min = if store.tuning.cleans_eagerly { 1 } else { before.gain_min };
        let has_paid_off = gained >= (before.gain_min / 4).max(moved / COST_MAX);
        self.may_split = has_left_runs && !has_paid_off;
        // If the pass gained little, wait until other work has freed as many blocks as the pass
        // moved. `moved` appears twice because the pass's own moves also count as freed blocks.
        self.resumes_at = if has_paid_off || self.may_split {
            0
        } else {
            before.freed + moved + moved.max(gain_min)
        };
        Ok(())
    }
}

/// Chooses the emptiest slabs for a pass, up to a total size of `wanted` blocks, and returns that
/// size. Chooses none if the total would be less than half of `gain_min`. The allocator's lock is
/// taken for one slab at a time, so that writes are not delayed.
fn pick_victims(pool: &BlockPool, wanted: u64, gain_min: u64) -> u64 {
    let mut picked = 0;
    while picked + SLAB_BLOCKS <= wanted {
        let mut allocator = pool.allocator();
        if allocator.victim_blocks() >= PASS_GAINS * gain_min
            || !allocator.add_victim(SLAB_BLOCKS * COST_MAX / (COST_MAX + 1))
        {
            break;
        }
        picked += SLAB_BLOCKS;
    }
    if picked < gain_min / 2 { picked - spare_victims(pool) } else { picked }
}

/// Makes all victims normal slabs again, and returns their size in blocks.
fn spare_victims(pool: &BlockPool) -> u64 {
    std::iter::from_fn(|| pool.allocator().spare_victim().then_some(SLAB_BLOCKS)).sum()
}

impl Pass {
    fn leave_copyset(&mut self) {
        self.copysets.pop();
        self.cursor = None;
        self.owners.clear();
    }

    /// Moves roughly one row's worth of pages out of the slabs being emptied, and returns how many
    /// it moved.
    async fn evacuate(&mut self, copyset: &Arc<CopysetStore>, may_split: bool) -> Result<u64> {
        let store = &copyset.process;
        let before = self.moved;
        while self.moved - before < PAGES_PER_ROW.into()
            && let Some(key) = self.owners.pop_front()
        {
            let pages = match copyset.evacuate(key, may_split).await? {
                MoveOutcome::Moved(pages) => pages,
                MoveOutcome::WouldSplit => {
                    self.has_left_runs = true;
                    continue;
                }
                MoveOutcome::Postponed => {
                    self.owners.push_front(key);
                    self.attempts += 1;
                    store.free_some_blocks().await?;
                    break;
                }
            };
            self.attempts = 0;
            self.moved += pages;
            store.counters.evacuated_pages.fetch_add(pages, Ordering::Relaxed);
        }
        Ok(self.moved - before)
    }
}

impl ChunkStore {
    /// Checkpoints the copyset that has the most released blocks, in order to free them.
    pub(super) async fn free_some_blocks(&self) -> Result<()> {
        unless_full(self.on_pool(|pool| pool.write_back()).await)?;
        let healthy = self.open_copysets().into_iter().filter(|copyset| copyset.fault().is_none());
        let holder = healthy.max_by_key(|copyset| copyset.state().released_blocks());
        match holder.filter(|copyset| copyset.state().released_blocks() > 0) {
            Some(copyset) => copyset.checkpoint().await.map(drop),
            None => Ok(()),
        }
    }
}

fn has_blocks_in_victim(pool: &BlockPool, row: &Row) -> bool {
    // Checking both ends of an extent is enough. A row is smaller than a slab, so its extents touch
    // at most two slabs each.
    row.extents().iter().any(|run| {
        let allocator = pool.allocator();
        allocator.is_in_victim(run.start) || allocator.is_in_victim(run.end - 1)
    })
}

impl CopysetStore {
    /// Returns the rows among `keys` that satisfy `is_wanted`. The result is only a hint, because
    /// rows may change meanwhile. The search bypasses the row cache so as not to evict the guests'
    /// rows, and skips unreadable rows, which the scrub will find.
    pub(super) async fn search_rows(
        self: &Arc<Self>,
        keys: Vec<RowKey>,
        is_wanted: impl Fn(&BlockPool, &Row) -> bool + Send + 'static,
    ) -> Result<VecDeque<RowKey>> {
        self.process.counters.searched_rows.fetch_add(keys.len() as u64, Ordering::Relaxed);
        let dirty: Vec<_> =
            keys.iter().map(|key| self.state().dirty_rows.get(key).cloned()).collect();
        let meta = Arc::clone(&self.process.meta);
        let id = self.id;
        let search = self.process.on_pool(move |pool| {
            let mut owners = VecDeque::new();
            for (key, mut row) in keys.into_iter().zip(dirty) {
                if row.is_none() {
                    let stored = index::unless_unreadable(index::read_row(&*meta, id, key))?;
                    row = stored.flatten().map(Arc::new);
                }
                owners.extend(row.filter(|row| is_wanted(pool, row)).map(|_| key));
            }
            Ok(owners)
        });
        search.await
    }
}
