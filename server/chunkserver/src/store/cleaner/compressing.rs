//! [`ColdCompressor`]: compresses cold pages, which are the pages whose write index is at or below
//! their copyset's *cold mark*.
//!
//! The leader advances the mark with log entries, and each replica compresses at its own pace.
//! Invariants: only cold pages are ever compressed, and a pass looks only at the rows that have
//! changed since the mark of the previous pass.

use super::moves::MoveOutcome;
use crate::store::copyset_store::CopysetStore;
use crate::store::error::Result;
use crate::store::key::{ALL_LAYERS, RowKey};
use crate::store::process::ChunkStore;
use ogee_common::id::CopysetId;
use ogee_common::limits::{PAGE_BYTES, PAGES_PER_ROW};
use ogee_proto::data::ColdMark;
use std::collections::VecDeque;
use std::sync::{Arc, Weak};

/// Rows that one step searches.
const SEARCHED_ROWS: usize = 128;

/// One pass over a replica's rows, which compresses the pages up to `cold_index`.
struct Pass {
    /// A reference rather than the copyset's id, because the pass must start again if the replica
    /// is replaced.
    copyset: Weak<CopysetStore>,
    cold_index: u64,
    /// The last row searched.
    cursor: Option<RowKey>,
    /// The searched rows that are worth compressing.
    rows: VecDeque<RowKey>,
}

#[derive(Default)]
pub(super) struct ColdCompressor {
    pass: Option<Pass>,
    /// The copyset of the latest pass. Copysets take turns, so that a busy one does not starve the
    /// others.
    last: Option<CopysetId>,
}

impl ColdCompressor {
    fn begin_pass(&mut self, store: &ChunkStore) -> Option<Pass> {
        let ids = Vec::from_iter(store.copysets.lock().keys().copied());
        let (earlier, later) = ids.split_at(ids.partition_point(|id| Some(*id) <= self.last));
        let mut movable = later.iter().chain(earlier).filter_map(|id| store.movable_copyset(*id));
        let copyset = movable.find(|copyset| copyset.awaits_compression())?;
        self.last = Some(copyset.id);
        let cold_index = copyset.cold_mark().cold_index;
        let copyset = Arc::downgrade(&copyset);
        Some(Pass { copyset, cold_index, cursor: None, rows: VecDeque::new() })
    }

    /// Compresses roughly one row's worth of pages, and returns how many pages it read. Returns
    /// `None` if there is nothing to compress or no space for the result.
    pub(super) async fn step(&mut self, store: &ChunkStore) -> Result<Option<u64>> {
        if self.pass.is_none() {
            self.pass = self.begin_pass(store);
        }
        let Some(pass) = &mut self.pass else { return Ok(None) };
        let copyset = pass.copyset.upgrade().and_then(|known| {
            store.movable_copyset(known.id).filter(|now| Arc::ptr_eq(now, &known))
        });
        let Some(copyset) = copyset else {
            self.pass = None;
            return Ok(Some(0));
        };
        let cold_index = pass.cold_index;
        if pass.rows.is_empty() {
            let mut keys = copyset.rows_after(pass.cursor, SEARCHED_ROWS);
            pass.cursor = keys.last().copied();
            if keys.is_empty() {
                // Record that the pass is complete. The next checkpoint stores this together with
                // the changed rows, so a crash cannot keep one without the other.
                copyset.state().recovery.compressed_index = cold_index;
                self.pass = None;
                return Ok(Some(0));
            }
            keys.retain(|key| copyset.has_changed_since_compression(*key));
            let search = copyset
                .search_rows(keys, move |_, row| !row.worth_compressing(cold_index).is_empty());
            pass.rows = search.await?;
        }
        let mut read = 0;
        while read < PAGES_PER_ROW.into()
            && let Some(key) = pass.rows.pop_front()
        {
            let MoveOutcome::Moved(pages) = copyset.compress(key, cold_index).await? else {
                // There is no room for this row now. Retry it last, because compressing other rows
                // may make room.
                pass.rows.push_back(key);
                store.free_some_blocks().await?;
                return Ok(Some(read).filter(|read| *read > 0));
            };
            read += pages;
        }
        Ok(Some(read))
    }
}

impl CopysetStore {
    /// Which pages count as cold, as of the last applied entry.
    pub fn cold_mark(&self) -> ColdMark {
        self.state().recovery.cold
    }

    /// Whether some cold pages may still be waiting for the cleaner to compress them.
    pub fn awaits_compression(&self) -> bool {
        let recovery = &self.state().recovery;
        recovery.compressed_index < recovery.cold.cold_index
    }

    fn has_changed_since_compression(&self, key: RowKey) -> bool {
        let state = self.state();
        let last_index = state.version(key.version).map(|version| version.row_index(key.row));
        last_index > Some(state.recovery.compressed_index)
    }

    /// The number of bytes that compression saves in this copyset.
    pub async fn saved_bytes(&self) -> u64 {
        let mut blocks = 0;
        let walk = self.walk_chunks(ALL_LAYERS, |_, _, versions| {
            blocks += versions.iter().map(|it| i64::from(it.record.saved_blocks)).sum::<i64>();
        });
        walk.await;
        u64::try_from(blocks).unwrap_or(0) * u64::from(PAGE_BYTES)
    }
}
