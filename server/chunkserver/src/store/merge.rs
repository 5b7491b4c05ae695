//! Applies DropVersion, Merge and DropLayer entries, and splits a DropVersion into Merges.
//!
//! The *givers* are the versions in `(after, seq]`; the *taker* is the oldest in `(seq, next]`.
//! Newest first, each giver copies the pages that the taker lacks and is then removed. A chunk
//! without a taker stays unchanged, and `next` reads the older version. Invariant: no step changes
//! what seqs up to `after` and from `next` on read, because pages are copied before their giver is
//! removed. Merging is idempotent: a repeated order finds no giver.
//!
//! A DropVersion does all this in one entry and blocks other entries: on a 3 GiB volume it delayed
//! a guest write by 21 seconds. So the leader splits the order into one entry per row, throttled in
//! favour of guest IO. A final entry per chunk removes the givers. By the same invariant the early
//! copies are invisible, so repeated entries, entries from an old leader and entries of a finished
//! order are harmless. An entry contains only positions. Its effect depends only on earlier entries
//! and is the same on every replica.

use super::copyset_store::{CopysetStore, GateGuard, LoadedRows};
use super::error::ChunkStoreError;
use super::key::{ChunkKey, VersionKey, first_page, pages_of_row, row_of};
use super::lookup::{ChunkView, PageSource};
use super::pages::PageSet;
use super::state::{CopysetState, rows_of};
use super::write::NewPage;
use ogee_common::checksum::PAGE;
use ogee_common::id::LayerId;
use ogee_common::limits::PAGES_PER_ROW;
use ogee_proto::data::{DropVersionHead, MergeHead};
use std::ops::Range;
use std::sync::Arc;

/// Returns a chunk's givers, newest first, and its taker; `None` if either is missing.
fn merging(
    state: &CopysetState,
    at: ChunkKey,
    order: &DropVersionHead,
) -> Option<(Vec<VersionKey>, VersionKey)> {
    let versions = state.versions(at);
    let key = |seq| VersionKey { at, seq };
    let givers: Vec<_> = versions
        .iter()
        .rev()
        .map(|v| v.seq)
        .filter(|s| *s > order.after && *s <= order.seq)
        .map(key)
        .collect();
    let taker = versions.iter().map(|v| v.seq).find(|s| *s > order.seq && *s <= order.next)?;
    (!givers.is_empty()).then_some((givers, key(taker)))
}

impl CopysetStore {
    /// Deletes every version of a layer.
    pub(crate) async fn drop_layer(&self, layer: LayerId) {
        let gate = self.gate.lock().await;
        let mut state = self.state();
        for at in state.chunks_of(layer) {
            let seqs: Vec<_> = state.versions(at).iter().map(|v| v.seq).collect();
            for seq in seqs {
                self.forget_version(&gate, &mut state, VersionKey { at, seq });
            }
        }
        self.recount(&mut state);
    }

    /// Applies a DropVersion entry.
    pub(crate) async fn drop_version(
        self: &Arc<Self>,
        index: u64,
        order: &DropVersionHead,
    ) -> Result<(), ChunkStoreError> {
        let chunks = self.state().chunks_of(order.layer);
        for at in chunks {
            self.merge_part(index, &MergeHead { order: *order, chunk: at.chunk, row: None })
                .await?;
        }
        Ok(())
    }

    /// Applies a Merge entry.
    pub(crate) async fn merge_part(
        self: &Arc<Self>,
        index: u64,
        head: &MergeHead,
    ) -> Result<(), ChunkStoreError> {
        let at = ChunkKey { layer: head.order.layer, chunk: head.chunk };
        let merging = merging(&self.state(), at, &head.order);
        let Some((givers, taker)) = merging else { return Ok(()) };
        for giver in givers {
            match head.row {
                Some(row) => self.merge_row(index, giver, taker, row).await?,
                None => self.merge(index, giver, taker).await?,
            }
        }
        Ok(())
    }

    /// Splits an order into a sequence of Merges. The list is complete once this replica has
    /// applied everything admitted before the order.
    #[must_use]
    pub fn merges(&self, order: &DropVersionHead) -> Vec<MergeHead> {
        let state = self.state();
        let mut heads = vec![];
        for at in state.chunks_of(order.layer) {
            let Some((givers, _)) = merging(&state, at, order) else { continue };
            let rows = givers
                .iter()
                .filter_map(|giver| state.version(*giver))
                .fold(0, |mask, v| mask | v.record.rows);
            let head = |row| MergeHead { order: *order, chunk: at.chunk, row };
            heads.extend(rows_of(rows).map(|row| head(Some(row))).chain([head(None)]));
        }
        heads
    }

    /// How many pages a Merge of one row would copy now; `None` if the chunk has nothing to merge.
    pub async fn merge_pages(
        self: &Arc<Self>,
        head: &MergeHead,
    ) -> Result<Option<usize>, ChunkStoreError> {
        let at = ChunkKey { layer: head.order.layer, chunk: head.chunk };
        let merging = merging(&self.state(), at, &head.order);
        let Some((givers, taker)) = merging else { return Ok(None) };
        let Some(row) = head.row else { return Ok(Some(0)) };
        let pages = pages_of_row(row);
        let mut lacking: Vec<bool> = self
            .sources_of(&ChunkView::Version(taker), pages.clone())
            .await?
            .iter()
            .map(|s| *s == PageSource::Absent)
            .collect();
        let mut copied = 0;
        for giver in givers {
            let given = self.sources_of(&ChunkView::Version(giver), pages.clone()).await?;
            for (lacking, source) in lacking.iter_mut().zip(&given) {
                copied += usize::from(*lacking && *source != PageSource::Absent);
                *lacking &= *source == PageSource::Absent;
            }
        }
        Ok(Some(copied))
    }

    async fn merge(
        self: &Arc<Self>,
        index: u64,
        giver: VersionKey,
        taker: VersionKey,
    ) -> Result<(), ChunkStoreError> {
        let rows = self.state().version(giver).map_or(0, |v| v.record.rows);
        for row in rows_of(rows) {
            self.merge_row(index, giver, taker, row).await?;
            tokio::task::yield_now().await;
        }
        let gate = self.gate.lock().await;
        let mut state = self.state();
        self.forget_version(&gate, &mut state, giver);
        self.recount(&mut state);
        Ok(())
    }

    async fn merge_row(
        self: &Arc<Self>,
        index: u64,
        giver: VersionKey,
        taker: VersionKey,
        row: u8,
    ) -> Result<(), ChunkStoreError> {
        let gate = self.gate.lock().await;
        let first = first_page(row);
        let loaded = self.rows_to_change(taker, pages_of_row(row)).await?;
        let from = self.rows_to_change(giver, pages_of_row(row)).await?;
        let (zero, data) = {
            let state = self.state();
            let get = |loaded, key: VersionKey| {
                self.known_row(&state, loaded, key.row(row)).loaded().unwrap_or_default()
            };
            let (from, to) = (get(&from, giver), get(&loaded, taker));
            let lacking = PageSet::range(0..PAGES_PER_ROW).minus(to.held());
            (from.zero().intersection(lacking), from.data().intersection(lacking))
        };
        let mut pages: Vec<(u32, NewPage)> =
            zero.iter().map(|p| (first + p, NewPage::Zero)).collect();
        for run in data.runs() {
            let run = first + run.start..first + run.end;
            pages.extend(self.copy_run(&gate, giver, taker, &loaded, run).await?);
        }
        if !pages.is_empty() {
            self.set_pages(&gate, index, taker, &pages, &loaded);
        }
        Ok(())
    }

    /// Copies pages and their checksums from `giver` to `taker`. Returns their new states.
    async fn copy_run(
        self: &Arc<Self>,
        gate: &GateGuard<'_>,
        giver: VersionKey,
        taker: VersionKey,
        loaded: &LoadedRows,
        run: Range<u32>,
    ) -> Result<Vec<(u32, NewPage)>, ChunkStoreError> {
        debug_assert_eq!(row_of(run.start).0, row_of(run.end - 1).0);
        let read = self.read_pages_gated(gate, &ChunkView::Version(giver), run.clone()).await?;
        self.write_file(gate, taker, loaded, &[(run.start, &read.bytes)]).await?;
        debug_assert_eq!(read.bytes.len(), run.len() * PAGE);
        let mut pages = Vec::with_capacity(run.len());
        for (i, page) in run.enumerate() {
            let new = match read.sources[i] {
                // Mark the copy as damaged: a fresh checksum would hide the corruption.
                PageSource::Data { .. } if read.bad.contains(&i) => {
                    self.report_damage(&read.sources[i], giver.at.chunk.0, page);
                    NewPage::Damaged
                }
                PageSource::Data { crc, .. } => NewPage::Data(crc),
                _ => NewPage::Damaged,
            };
            pages.push((page, new));
        }
        Ok(pages)
    }
}
