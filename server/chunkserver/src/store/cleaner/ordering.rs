//! [`OrderQueue`]: the rows that clients have read sequentially but whose pages are scattered on
//! disk. The cleaner *orders* such a row by rewriting it into consecutive blocks.
//!
//! Invariants: a row is ordered at most once for each such read. It stays in the queue while there
//! is no free space, and the stored copy of the queue keeps it until its new layout is durable.

use super::moves::MoveOutcome;
use super::sequence::RowMasks;
use crate::store::copyset_store::CopysetStore;
use crate::store::error::Result;
use crate::store::index;
use crate::store::key::{ChunkKey, TABLE_CLEANER, layer_key};
use crate::store::process::ChunkStore;
use crate::store::state::rows_of;
use ogee_common::id::{ChunkIndex, CopysetId, LayerId};
use ogee_disk::{Batch, MetaStore};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Roughly how many sequentially read rows one step checks for being scattered.
const ADMITTED_ROWS: u32 = 128;
/// The most chunks that one step removes from the queue because they need no more work.
const DROPPED_CHUNKS: usize = 256;
const LAST_CHUNK: ChunkKey = ChunkKey { layer: LayerId(u64::MAX), chunk: ChunkIndex(u32::MAX) };

fn encode_key(copyset: CopysetId, at: ChunkKey) -> Vec<u8> {
    [&layer_key(copyset, at.layer)[..], &at.chunk.0.to_be_bytes()].concat()
}

fn decode(key: &[u8], record: &[u8]) -> Option<((CopysetId, ChunkKey), u16)> {
    let (copyset, rest) = key.split_first_chunk()?;
    let (layer, chunk) = rest.split_first_chunk()?;
    let chunk = ChunkIndex(u32::from_be_bytes(chunk.try_into().ok()?));
    let at = ChunkKey { layer: LayerId(u64::from_be_bytes(*layer)), chunk };
    let rows = u16::from_le_bytes(record.try_into().ok()?);
    Some(((CopysetId(u32::from_be_bytes(*copyset)), at), rows))
}

#[derive(Default)]
pub(super) struct OrderQueue {
    /// Rows that were read in sequence, and may be scattered.
    unchecked: RowMasks,
    rows: RowMasks,
    /// The row that was ordered last. The cursor moves round-robin, so that a busy row cannot
    /// starve the others.
    cursor: Option<(CopysetId, ChunkKey, u8)>,
}

impl OrderQueue {
    pub(super) fn load(meta: &dyn MetaStore) -> Result<Self> {
        let mut queue = Self::default();
        index::unless_unreadable(index::scan(meta, TABLE_CLEANER, &[], |(key, record)| {
            queue.rows.extend(decode(&key, &record));
            Ok(())
        }))?;
        Ok(queue)
    }

    /// Checks some of the rows that were recently read in sequence, and queues those that are
    /// scattered. Returns whether more rows remain to be checked.
    pub(super) async fn admit(&mut self, store: &ChunkStore) -> Result<bool> {
        if self.unchecked.is_empty() {
            self.unchecked = std::mem::take(&mut store.sequential_reads.lock().found);
        }
        let mut batch = Batch::new();
        let mut checked = 0;
        while checked < ADMITTED_ROWS
            && let Some(((id, at), read)) = self.unchecked.pop_first()
        {
            checked += read.count_ones();
            let Some(copyset) = store.healthy_copyset(id) else { continue };
            let known = self.rows.get(&(id, at)).copied().unwrap_or(0);
            let mut mask = known;
            for row in rows_of(read & !known) {
                mask |= u16::from(copyset.is_scattered(at, row).await?) << row;
            }
            if mask != known {
                self.rows.insert((id, at), mask);
                batch.put(TABLE_CLEANER, &encode_key(id, at), &mask.to_le_bytes());
            }
            tokio::task::yield_now().await;
        }
        store.counters.unordered_chunks.store(self.rows.len() as u64, Ordering::Relaxed);
        if !batch.is_empty() {
            store.remember(batch).await?;
        }
        Ok(!self.unchecked.is_empty())
    }

    /// Orders one row and returns how many pages it moved. Returns `None` if there is no room, or
    /// at the end of a sweep through the queue.
    pub(super) async fn step(&mut self, store: &ChunkStore) -> Result<Option<u64>> {
        let mut done = Batch::new();
        let mut moved = None;
        for _ in 0..DROPPED_CHUNKS {
            let from = match self.cursor {
                None => Bound::Unbounded,
                Some((id, at, u8::MAX)) => Bound::Excluded((id, at)),
                Some((id, at, _)) => Bound::Included((id, at)),
            };
            let Some((&(id, at), &mask)) = self.rows.range((from, Bound::Unbounded)).next() else {
                self.cursor = None;
                break;
            };
            if let Some(copyset) = store.healthy_copyset(id) {
                if !copyset.state().may_rewrite() {
                    self.cursor = Some((id, LAST_CHUNK, u8::MAX));
                    continue;
                }
                if !copyset.state().versions(at).is_empty() {
                    moved = self.order_next(&copyset, at, mask, &mut done).await?;
                    break;
                }
            }
            self.rows.remove(&(id, at));
            done.delete(TABLE_CLEANER, &encode_key(id, at));
            moved = Some(0);
        }
        if !done.is_empty() {
            store.remember(done).await?;
        }
        Ok(moved)
    }

    /// Orders the next row of the cursor's chunk, or else goes on to the next chunk.
    async fn order_next(
        &mut self,
        copyset: &Arc<CopysetStore>,
        at: ChunkKey,
        mask: u16,
        done: &mut Batch,
    ) -> Result<Option<u64>> {
        let key = (copyset.id, at);
        let Some(row) = rows_of(mask).find(|row| Some((copyset.id, at, *row)) > self.cursor) else {
            self.cursor = Some((copyset.id, at, u8::MAX));
            if mask == 0 {
                self.rows.remove(&key);
                copyset.checkpoint().await?;
                done.delete(TABLE_CLEANER, &encode_key(copyset.id, at));
            }
            return Ok(Some(0));
        };
        self.rows.insert(key, mask & !(1 << row));
        let MoveOutcome::Moved(pages) = copyset.order(at, row).await? else {
            self.rows.insert(key, mask);
            return Ok(None);
        };
        self.cursor = Some((copyset.id, at, row));
        copyset.process.counters.ordered_pages.fetch_add(pages, Ordering::Relaxed);
        Ok(Some(pages))
    }
}
