//! The leader's side of layer tasks that copy or move pages: flattens, and merges of versions that no
//! snapshot needs (`crate::store::compaction`).
//!
//! Invariants: the process runs one flatten and one merge at a time, under one shared rate limit. A
//! task continues only while heartbeats repeat the order and this replica leads. It is done only if
//! nothing is left to copy after all entries from before the order were applied here. Tasks keep no
//! state: the next leader resumes from the data that it finds. On a full disk, flattens pause, but
//! merges continue because they free space. Guests wait for a salvage, so it has no rate
//! limit, and its flattens do not queue.

use crate::daemon::config::ChunkserverConfig;
use crate::daemon::replicas::copysets::HostedReplica;
use crate::store::FlattenOrder;
use crate::store::pages::PageSet;
use crate::store::state::rows_of;
use crate::store::throttle::Throttle;
use futures_util::future::join_all;
use ogee_common::id::{ChunkIndex, LayerId, VolumeSeq};
use ogee_common::limits::PAGE_BYTES;
use ogee_proto::data::{Ancestor, Command, DropVersionHeader, MergeHeader, NOBODY_READS, Status};
use ogee_proto::mds;
use parking_lot::Mutex;
use std::collections::HashSet;
use std::time::Duration;

/// Delay before retrying on a replica that is out of space.
const PAUSE: Duration = Duration::from_secs(1);
/// Timeout of one proposal. Copysets are processed one at a time, so without it a stuck copyset
/// would block all others. A proposal that times out is harmless if it is still applied later.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// For the rate limit, merging one chunk counts as copying this many pages. A merge copies no data,
/// but it rewrites the chunk's metadata rows.
const MERGE_COST_PAGES: usize = 16;
/// The number of merges proposed together, so that they share one round trip and one flush. A
/// mirror needs a merge for each changed chunk in every sync. A larger batch would delay the guest
/// writes that are applied after it.
const MERGES_PARALLEL: usize = 8;

/// The lock that lets one flatten run at a time. A salvage runs without it.
type FlattenTurn<'a> = Option<tokio::sync::MutexGuard<'a, ()>>;

/// Schedules the flattens and merges of this process.
#[derive(Debug)]
pub(crate) struct Copying {
    pub(crate) throttle: Throttle,
    /// One flatten at a time.
    flattens: tokio::sync::Mutex<()>,
    /// One merge at a time.
    pub(crate) merges: tokio::sync::Mutex<()>,
    /// The (task, copyset) pairs in the last heartbeat reply.
    ordered: Mutex<HashSet<(u64, u32)>>,
    /// The ids of the ordered tasks that are salvages, which are exempt from the rate limit.
    salvages: Mutex<HashSet<u64>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CopyOutcome {
    /// Nothing is left to copy.
    Done,
    /// Interrupted. The task is retried if the MDS still orders it.
    Broken,
}

/// Decodes a flatten task; `None` if it is invalid or of another kind.
pub(crate) fn order_of(task: &mds::LayerTask) -> Option<FlattenOrder> {
    let Some(mds::layer_task::Kind::Flatten(order)) = &task.kind else { return None };
    let ancestor = |a: &mds::Ancestor| Ancestor { layer: LayerId(a.layer), seq: VolumeSeq(a.seq) };
    let chain: Vec<Ancestor> = order.chain.iter().map(ancestor).collect();
    let sound = !chain.is_empty()
        && chain.len() <= ogee_common::limits::ANCESTRY_DEPTH_MAX
        && task.layer != 0;
    sound.then(|| FlattenOrder {
        layer: LayerId(task.layer),
        needed: VolumeSeq(order.needed),
        chain: chain.into(),
    })
}

/// Decodes a merge task; `None` for any other task.
pub(crate) fn merge_of(task: &mds::LayerTask) -> Option<DropVersionHeader> {
    let Some(mds::layer_task::Kind::DropVersion(order)) = &task.kind else { return None };
    Some(DropVersionHeader {
        layer: LayerId(task.layer),
        after: VolumeSeq(order.after),
        seq: VolumeSeq(order.seq),
        next: VolumeSeq(order.next),
    })
}

impl Copying {
    pub(crate) fn of_config(config: &ChunkserverConfig) -> Self {
        Self::with_throttle(Throttle::new(u64::from(config.flatten_mib_per_second) << 20))
    }

    fn with_throttle(throttle: Throttle) -> Self {
        let (flattens, merges) = Default::default();
        Self { throttle, flattens, merges, ordered: Mutex::default(), salvages: Mutex::default() }
    }

    /// Records the tasks that the MDS currently orders. All others stop.
    pub(crate) fn follow(&self, tasks: &[mds::LayerTask], salvages: &[mds::Salvage]) {
        *self.salvages.lock() = salvages.iter().map(|order| order.task).collect();
        let wanted =
            tasks.iter().filter(|task| order_of(task).is_some() || merge_of(task).is_some());
        let wanted = wanted
            .flat_map(|task| task.copysets.iter().map(|copyset| (task.id, *copyset)))
            .chain(salvages.iter().map(|order| (order.task, order.copyset)))
            .collect();
        *self.ordered.lock() = wanted;
    }

    fn is_salvage(&self, task: u64) -> bool {
        self.salvages.lock().contains(&task)
    }

    async fn turn_to_flatten(&self, task: u64) -> FlattenTurn<'_> {
        if self.is_salvage(task) { None } else { Some(self.flattens.lock().await) }
    }

    /// Waits while `must_wait` is true. Meanwhile it releases the lock that allows one flatten at a
    /// time, so that flattens in copysets with free space can run.
    async fn pause_while<'a>(
        &'a self,
        task: u64,
        turn: &mut FlattenTurn<'a>,
        must_wait: impl Fn() -> bool,
    ) {
        *turn = None;
        while must_wait() {
            tokio::time::sleep(PAUSE).await;
        }
        *turn = self.turn_to_flatten(task).await;
    }

    /// Applies the rate limit after a task has copied `pages`.
    async fn pace(&self, task: u64, pages: usize) {
        if !self.is_salvage(task) {
            self.throttle.pass(pages * PAGE_BYTES as usize).await;
        }
    }

    fn is_ordered(&self, task: u64, copyset: u32) -> bool {
        self.ordered.lock().contains(&(task, copyset))
    }

    fn goes_on(&self, hosted: &HostedReplica, task: u64) -> bool {
        self.is_ordered(task, hosted.copyset.0) && hosted.group.is_leader()
    }

    /// Flattens a layer in a copyset that is led here.
    pub(crate) async fn flatten(
        &self,
        hosted: &HostedReplica,
        task: u64,
        order: &FlattenOrder,
    ) -> CopyOutcome {
        let mut turn = self.turn_to_flatten(task).await;
        let goes_on = || self.goes_on(hosted, task);
        // Proposing fails if the layer has been deleted. The task is then retried until the MDS
        // withdraws it.
        let propose =
            |chunk, row, pages| proposed(hosted, Command::Flatten(order.header(chunk, row, pages)));
        // Start with an entry that copies nothing. Once it is applied here, all earlier entries are
        // too, and the ancestors accept no more writes, so the list of rows to copy is complete.
        if !goes_on() || !propose(ChunkIndex(0), 0, PageSet::EMPTY).await {
            return CopyOutcome::Broken;
        }
        let chunks = hosted.store.flatten_rows(order).await.into_iter();
        for (chunk, row) in chunks.flat_map(|(at, mask)| rows_of(mask).map(move |row| (at, row))) {
            let Some(pages) = self.pages(hosted, task, order, (chunk, row), &mut turn).await else {
                return CopyOutcome::Broken;
            };
            if pages.is_empty() {
                tokio::task::yield_now().await;
                continue;
            }
            let batch = self.throttle.work(&hosted.store.process().guests);
            if !goes_on() || !propose(chunk, row, pages).await {
                return CopyOutcome::Broken;
            }
            drop(batch);
            self.pace(task, pages.len()).await;
            ogee_common::failpoint::hit_async("pages-copied").await;
        }
        tracing::info!(copyset = %hosted.copyset, layer = order.layer.0, "layer flattened");
        CopyOutcome::Done
    }

    /// Merges versions of a layer in a copyset that is led here.
    pub(crate) async fn merge(
        &self,
        hosted: &HostedReplica,
        task: u64,
        order: &DropVersionHeader,
    ) -> CopyOutcome {
        let _exclusive = self.merges.lock().await;
        let goes_on = || self.goes_on(hosted, task);
        // The barrier ensures that all entries from before the order are applied.
        if !goes_on() || !has_applied_all(hosted).await {
            return CopyOutcome::Broken;
        }
        // First record the order in the copyset, which makes it refuse reads of the deleted
        // snapshot. This is needed even if there is no data to merge.
        if !hosted.store.is_merged(order)
            && !proposed(hosted, Command::Merge(announcement(order))).await
        {
            return CopyOutcome::Broken;
        }
        if order.next == NOBODY_READS {
            return self.free_behind(hosted, order, &goes_on).await;
        }
        for headers in hosted.store.merges(order).await.chunks(MERGES_PARALLEL) {
            let batch = self.throttle.work(&hosted.store.process().guests);
            let merges = headers.iter().map(|header| proposed(hosted, Command::Merge(*header)));
            if !goes_on() || join_all(merges).await.contains(&false) {
                return CopyOutcome::Broken;
            }
            drop(batch);
            self.pace(task, headers.len() * MERGE_COST_PAGES).await;
            ogee_common::failpoint::hit_async("pages-copied").await;
        }
        CopyOutcome::Done
    }

    /// Frees the data that was written to a layer after its last remaining snapshot. This applies
    /// to a layer that is no longer a volume's head, so nothing can read that data.
    async fn free_behind(
        &self,
        hosted: &HostedReplica,
        order: &DropVersionHeader,
        goes_on: &impl Fn() -> bool,
    ) -> CopyOutcome {
        for header in hosted.store.unread_behind(order).await {
            if !goes_on() || !proposed(hosted, Command::Reclaim(header)).await {
                return CopyOutcome::Broken;
            }
            tokio::task::yield_now().await;
        }
        CopyOutcome::Done
    }

    /// Returns the pages of a row that the flatten must copy. Waits first if the copyset lacks
    /// space.
    async fn pages<'a>(
        &'a self,
        hosted: &HostedReplica,
        task: u64,
        order: &FlattenOrder,
        (chunk, row): (ChunkIndex, u8),
        turn: &mut FlattenTurn<'a>,
    ) -> Option<PageSet> {
        let goes_on = || self.goes_on(hosted, task);
        let has_room = || {
            hosted.store.may_flatten(self.is_salvage(task)) && !hosted.group.needs_full_follower()
        };
        while goes_on() {
            match hosted.store.flatten_pages(order, chunk, row, &hosted.group.others()).await {
                Ok(pages) if pages.is_empty() || has_room() => return Some(pages),
                Ok(_) => self.pause_while(task, turn, || !has_room() && goes_on()).await,
                Err(error) => {
                    let error = &error as &dyn std::error::Error;
                    tracing::error!(copyset = %hosted.copyset, error, "look for pages to flatten");
                    return None;
                }
            }
        }
        None
    }
}

/// A Merge of a nonexistent chunk. It moves nothing and only records the order in the copyset.
const fn announcement(order: &DropVersionHeader) -> MergeHeader {
    MergeHeader { order: *order, chunk: ChunkIndex(u32::MAX) }
}

/// Takes a read barrier, with the timeout of a proposal.
pub(crate) async fn has_applied_all(hosted: &HostedReplica) -> bool {
    matches!(tokio::time::timeout(PROPOSE_TIMEOUT, hosted.group.read_barrier()).await, Ok(Ok(_)))
}

pub(crate) async fn proposed(hosted: &HostedReplica, command: Command) -> bool {
    if let Command::Merge(header) = &command
        && !hosted.store.prepare_merge(header, &hosted.group.others()).await.unwrap_or(false)
    {
        return false;
    }
    let proposal = hosted.group.propose(command.encode(), None);
    let Ok(answer) = tokio::time::timeout(PROPOSE_TIMEOUT, proposal).await else { return false };
    match answer {
        Ok(done) => done
            .reply
            .first_chunk()
            .is_some_and(|code| Status::parse(u16::from_le_bytes(*code)) == Status::Ok),
        Err(error) => {
            tracing::debug!(copyset = %hosted.copyset, %error, "copying failed; will retry with the next heartbeat");
            false
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_proto::mds::layer_task::Kind;

    fn task(id: u64, kind: Kind) -> mds::LayerTask {
        mds::LayerTask { id, layer: 2, copysets: vec![5, 6], kind: Some(kind) }
    }

    #[test]
    fn only_what_the_last_heartbeat_repeats_is_ordered() {
        let copying = Copying::with_throttle(Throttle::new(0));
        let chain = vec![mds::Ancestor { layer: 1, seq: 3 }];
        let flatten = task(7, Kind::Flatten(mds::Flatten { needed: 4, chain }));
        let order = order_of(&flatten).expect("an order");
        assert_eq!((order.layer, order.needed, order.chain.len()), (LayerId(2), VolumeSeq(4), 1));
        assert!(
            order_of(&task(7, Kind::Flatten(mds::Flatten::default()))).is_none(),
            "no ancestors"
        );
        let many =
            vec![mds::Ancestor { layer: 1, seq: 3 }; ogee_common::limits::ANCESTRY_DEPTH_MAX + 1];
        assert!(
            order_of(&task(7, Kind::Flatten(mds::Flatten { needed: 4, chain: many }))).is_none(),
            "too many"
        );
        let merge = Kind::DropVersion(mds::DropVersion { after: 1, seq: 2, next: 3 });
        copying.follow(&[flatten, task(8, Kind::Seal(1)), task(9, merge)], &[]);
        assert!(copying.is_ordered(9, 5));
        assert!(copying.is_ordered(7, 5) && copying.is_ordered(7, 6));
        assert!(!copying.is_ordered(8, 5) && !copying.is_ordered(7, 4));
        copying.follow(&[], &[]);
        assert!(!copying.is_ordered(7, 5));
    }

    #[tokio::test(start_paused = true)]
    async fn a_salvage_waits_neither_for_other_flattens_nor_for_the_rate_limit() {
        let copying = Copying::with_throttle(Throttle::new(1));
        copying.follow(&[], &[mds::Salvage { task: 8, copyset: 5, ..Default::default() }]);
        assert!(copying.is_ordered(8, 5));
        let _running = copying.turn_to_flatten(7).await;
        copying.pace(7, 1).await;
        for (task, goes_on) in [(8, true), (9, false)] {
            let turn = tokio::time::timeout(PAUSE, copying.turn_to_flatten(task)).await;
            let paced = tokio::time::timeout(PAUSE, copying.pace(task, 1)).await;
            assert_eq!((turn.is_ok(), paced.is_ok()), (goes_on, goes_on));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_paused_flatten_lets_another_run_and_then_takes_its_turn_again() {
        let copying = Copying::with_throttle(Throttle::new(0));
        let is_low = std::cell::Cell::new(true);
        let mut turn = copying.turn_to_flatten(7).await;
        let other = async {
            let _turn =
                tokio::time::timeout(PAUSE, copying.turn_to_flatten(8)).await.expect("a turn");
            is_low.set(false);
        };
        tokio::join!(copying.pause_while(7, &mut turn, || is_low.get()), other);
        assert!(turn.is_some());
    }
}
