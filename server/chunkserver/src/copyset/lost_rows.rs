//! Learns from other replicas which pages a lost row held (`docs/internals/index-damage.md`).
//!
//! If a row cannot be read, all its 256 pages are *unsettled*: this replica does not know whether
//! they hold data, are zero or are absent. Pages stay unsettled through merges, flattens and
//! installs. A repair first settles them: it learns their states and write indexes. Then it fetches
//! their data, as for any damaged page.
//!
//! Invariant: a page is settled only by a peer that has applied every entry that may have changed
//! it, and whose row holds the effect of no entry which this replica has not applied.

use super::fetch::RowAnswer;
use super::repair::RepairOutcome;
use super::serving::ReadError;
use crate::store::compaction::merging;
use crate::store::copyset_store::{LoadedRows, WriteGuard};
use crate::store::error::Result;
use crate::store::key::first_page;
use crate::store::pages::PageSet;
use crate::store::row::Row;
use crate::store::state::rows_of;
use crate::store::{ChunkKey, CopysetStore, RowKey};
use ogee_proto::data::{MergeHeader, PageMapHeader, PageMapReply};
use ogee_raft::api::SnapshotSource;
use std::collections::BTreeSet;
use std::sync::Arc;

impl CopysetStore {
    pub(super) async fn unsettled_pages(self: &Arc<Self>, key: RowKey) -> Result<PageSet> {
        self.with_loaded_rows(|rows| rows.get(key).map_or(PageSet::EMPTY, |row| row.unsettled()))
            .await
    }

    /// Replaces the unknown states of a row's unsettled pages with those in a peer's answer, but
    /// only if the peer's row is known to reflect the same log entries as ours.
    pub(super) fn settle(
        &self,
        _guard: &WriteGuard<'_>,
        key: RowKey,
        loaded: &LoadedRows,
        peer: &RowAnswer,
    ) {
        let Some(ours) = self.loaded_row(loaded, key) else { return };
        let mut state = self.state();
        let is_proved = !ours.unsettled().minus(peer.row.unsettled()).is_empty()
            && state.may_rewrite()
            && peer.applied >= ours.inherited_index
            && state.applied_index() >= peer.last_index()
            // Both sides must have the same versions, because a merge that only one has applied
            // would have moved pages into or out of the row.
            && state.seqs_up_to(key.version) == peer.seqs;
        if is_proved {
            let mut outdated = vec![];
            let settle = |row: &mut Row| row.settle(&peer.row, |block| outdated.push(block));
            state.change_row(key, || self.take_clean_row(loaded, key), settle);
            outdated.into_iter().for_each(|block| state.release(block..block + 1));
            state.want_checkpoint();
            self.recount(&mut state);
        }
    }

    /// Tries to settle all pages of a row. Returns true if that succeeded, or if no replica can
    /// settle the rest.
    async fn settle_row(
        self: &Arc<Self>,
        key: RowKey,
        others: &[impl SnapshotSource],
    ) -> Result<bool> {
        while let Some(page) = self.unsettled_pages(key).await?.iter().next() {
            let outcome = self.repair(key.version, first_page(key.row) + page, others).await?;
            if self.unsettled_pages(key).await?.contains(page) {
                return Ok(outcome == RepairOutcome::Lost);
            }
        }
        Ok(true)
    }

    /// Serves a client's page map request. The caller has just taken a read barrier on this
    /// replica, and `others` are all other voters. Never returns [`ReadError::Corrupt`].
    ///
    /// A lazy restore does not fetch the pages that the map shows as present, so a wrong guess
    /// would leave a page missing. The map therefore shows an unsettled page only if no replica can
    /// settle it.
    pub async fn page_map(
        self: &Arc<Self>,
        header: &PageMapHeader,
        others: &[impl SnapshotSource],
    ) -> Result<PageMapReply, ReadError> {
        let mut settled = BTreeSet::new();
        loop {
            let mut damaged = BTreeSet::new();
            let map = self.local_page_map(header, &mut damaged).await?;
            if damaged.is_subset(&settled) {
                return Ok(map);
            }
            for key in &damaged - &settled {
                if !self.settle_row(key, others).await.map_err(ReadError::of_store)? {
                    return Err(ReadError::NotReady);
                }
                settled.insert(key);
            }
        }
    }

    /// Repairs the lost rows that a merge would read, and returns whether the leader may propose
    /// the merge. This comes first because on a replica that has lost the source or the target row,
    /// the merge spreads the loss to the pages of both.
    pub async fn prepare_merge(
        self: &Arc<Self>,
        header: &MergeHeader,
        others: &[impl SnapshotSource],
    ) -> Result<bool> {
        let at = ChunkKey { layer: header.order.layer, chunk: header.chunk };
        let merging = merging(&self.state(), at, &header.order);
        let Some((mut versions, target)) = merging else { return Ok(true) };
        versions.push(target);
        for version in versions {
            let unsettled = self.pages_now(&[version], Row::unsettled).await?;
            for row in rows_of(u16::MAX).filter(|row| !unsettled[usize::from(*row)].is_empty()) {
                if !self.settle_row(version.row(row), others).await? {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }
}
