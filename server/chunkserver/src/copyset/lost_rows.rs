//! Learns from other replicas which pages a lost row held (`docs/internals/index-damage.md`).
//!
//! A row that cannot be read counts as 256 damaged pages, and merges, flattens and installs pass
//! those on. So a damaged page may really be absent or zero. [`super::repair`] fetches the pages
//! that have data, and this module *settles* the others.
//!
//! Invariant: a page is settled only by a peer that has applied every entry that left it damaged,
//! and that holds the effect of no entry which this replica has not applied.

use super::fetch::{FetchRequest, ListAnswer, RowsAnswer};
use super::repair::RepairOutcome;
use super::serving::ReadError;
use crate::store::compaction::merging;
use crate::store::error::Result;
use crate::store::key::{first_page, pages_of_row};
use crate::store::pages::PageSet;
use crate::store::row::{PageState, Row};
use crate::store::state::rows_of;
use crate::store::{BASE_SEQ, ChunkKey, CopysetStore, RowKey, VersionKey};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use ogee_common::id::VolumeSeq;
use ogee_proto::data::{MergeHeader, PageMapHeader, PageMapReply};
use ogee_raft::api::SnapshotSource;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Poll count and interval while this replica catches up with a peer.
const CATCH_UP_POLLS: usize = 20;
const CATCH_UP_PAUSE: Duration = Duration::from_millis(5);

/// A peer's row, and where it stands in the log.
struct Testimony {
    /// Empty if the peer has no such row.
    row: Row,
    /// The row holds the effects of all entries up to this one,
    applied: u64,
    /// and of none above this one.
    newest: u64,
    /// The peer's versions of the chunk.
    seqs: Vec<VolumeSeq>,
}

/// A peer's row, which is empty if it has none, and its applied index. `None` without an answer.
pub(super) async fn fetch_row(peer: &impl SnapshotSource, key: RowKey) -> Option<(Row, u64)> {
    let request = FetchRequest::Row { version: key.version, row: key.row };
    let mut answer = RowsAnswer::decode(&peer.fetch(request.encode()).await.ok()?).ok()?;
    match answer.rows.pop() {
        Some(theirs) => (theirs.row == key.row).then_some((theirs.meta, answer.applied)),
        None => Some((Row::default(), answer.applied)),
    }
}

async fn ask(peer: &impl SnapshotSource, key: RowKey) -> Option<Testimony> {
    let (row, applied) = fetch_row(peer, key).await?;
    let at = key.version.at;
    let request = FetchRequest::List { from: VersionKey { at, seq: BASE_SEQ }, to: at.chunk };
    let list = ListAnswer::decode(&peer.fetch(request.encode()).await.ok()?).ok()?;
    let listed = list.columns.values().flat_map(|column| &column.versions);
    let seqs = listed.filter(|(version, _)| version.at == at).map(|(v, _)| v.seq).collect();
    let newest = list.applied.max(list.install_high).max(row.last_index);
    // Otherwise the peer has restarted between the two answers.
    (list.applied >= applied).then_some(Testimony { row, applied, newest, seqs })
}

impl CopysetStore {
    /// A row as it is now; empty if there is none.
    async fn current_row(self: &Arc<Self>, key: RowKey) -> Result<Arc<Row>> {
        Ok(self.with_loaded_rows(|rows| rows.get(key)).await?.unwrap_or_default())
    }

    /// Ends the repair of a page for which no peer had data: it may never have had any.
    pub(super) async fn settle_page(
        self: &Arc<Self>,
        key: RowKey,
        page: u32,
        so_far: RepairOutcome,
        others: &[impl SnapshotSource],
    ) -> Result<RepairOutcome> {
        if so_far == RepairOutcome::Good || !self.current_row(key).await?.damaged().contains(page) {
            return Ok(so_far);
        }
        // The disk may have failed only for a moment, so read the row again.
        self.process.rows.lock().remove(&(self.id, key));
        let settled = self.settle_row(key, others).await?;
        Ok(match settled {
            _ if !self.current_row(key).await?.damaged().contains(page) => RepairOutcome::Good,
            RepairOutcome::OutOfStep | RepairOutcome::Postponed
                if so_far == RepairOutcome::Lost =>
            {
                settled
            }
            _ => so_far,
        })
    }

    /// Settles the damaged pages of a row. `Good` means that those which remain have data.
    async fn settle_row(
        self: &Arc<Self>,
        key: RowKey,
        others: &[impl SnapshotSource],
    ) -> Result<RepairOutcome> {
        let began_at = self.current_row(key).await?.last_index;
        let mut answers: FuturesUnordered<_> =
            (0..others.len()).map(|nth| ask(&others[nth], key)).collect();
        let mut outcome = RepairOutcome::Lost;
        let mut unknown = PageSet::ALL;
        while let Some(answer) = answers.next().await {
            match answer {
                Some(peer) if self.adopt(key, began_at, &peer).await? => {
                    unknown = unknown.intersection(peer.row.damaged());
                }
                Some(_) => outcome = RepairOutcome::OutOfStep,
                None if outcome == RepairOutcome::Lost => outcome = RepairOutcome::Postponed,
                None => {}
            }
            if unknown.intersection(self.current_row(key).await?.damaged()).is_empty() {
                return Ok(RepairOutcome::Good);
            }
        }
        Ok(outcome)
    }

    /// Makes our damaged pages absent or zero where the peer's are, if it is in step. Returns
    /// whether it is. Our row's last change was at `began_at` when we asked.
    async fn adopt(self: &Arc<Self>, key: RowKey, began_at: u64, peer: &Testimony) -> Result<bool> {
        for _ in 0..CATCH_UP_POLLS {
            if self.state().applied_index() >= peer.newest {
                break;
            }
            tokio::time::sleep(CATCH_UP_PAUSE).await;
        }
        let guard = self.write_lock.lock().await;
        let loaded = self.rows_to_change(key.version, pages_of_row(key.row)).await?;
        let Some(ours) = self.loaded_row(&loaded, key) else { return Ok(true) };
        let mut state = self.state();
        // A page that was written whole is not damaged, so such writes need not reach the peer.
        let damaged_at = began_at.max(ours.last_index.min(state.last_damage_index));
        // A merge that only one side has made would have moved pages into the row or out of it.
        let is_below = |seq: &VolumeSeq| *seq > BASE_SEQ && *seq <= key.version.seq;
        let seqs = state.versions(key.version.at).iter().map(|version| version.seq);
        let is_in_step = state.may_rewrite()
            && peer.applied >= damaged_at
            && state.applied_index() >= peer.newest.max(state.recovery.install_high)
            && seqs.filter(is_below).eq(peer.seqs.iter().copied().filter(is_below));
        if !is_in_step || ours.damaged().minus(peer.row.data()).is_empty() {
            return Ok(is_in_step);
        }
        let absent = ours.damaged().minus(peer.row.held());
        let zero = ours.damaged().intersection(peer.row.zero()).iter();
        let zero: Vec<_> = zero.map(|page| (first_page(key.row) + page, PageState::Zero)).collect();
        self.process.rows.lock().remove(&(self.id, key));
        state.change_row(key, || ours, |row| row.forget_damaged(absent));
        // Index 0: the row keeps the index of its last change.
        self.set_pages(&guard, &mut state, 0, key.version, &zero, &loaded);
        state.want_checkpoint();
        Ok(true)
    }

    /// Serves a client's page map request. The caller has just taken a read barrier on this
    /// replica, and `others` are all other voters. Never returns [`ReadError::Corrupt`].
    ///
    /// A lazy restore skips the pages that the map shows. So the map shows a damaged page only if
    /// it has data, or is damaged on every replica.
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
                match self.settle_row(key, others).await.map_err(ReadError::of_store)? {
                    RepairOutcome::Good | RepairOutcome::Lost => settled.insert(key),
                    _ => return Err(ReadError::NotReady),
                };
            }
        }
    }

    /// Repairs the lost rows that a merge would read. Returns whether the leader may propose it.
    /// A replica that has lost either row of a merge has lost both afterwards.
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
            let held = self.pages_now(&[version], Row::held).await?;
            for row in rows_of(u16::MAX) {
                while held[usize::from(row)] == PageSet::ALL
                    && let Some(page) =
                        self.current_row(version.row(row)).await?.damaged().iter().next()
                {
                    match self.repair(version, first_page(row) + page, others).await? {
                        RepairOutcome::Good => {}
                        RepairOutcome::Lost => break,
                        _ => return Ok(false),
                    }
                }
            }
        }
        Ok(true)
    }
}
