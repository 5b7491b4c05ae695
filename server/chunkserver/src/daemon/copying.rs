//! Layer tasks that copy pages: flattens (`crate::store::flatten`) and merges of versions that no
//! snapshot needs any more (`crate::store::merge`). What the leader of a copyset does for them.
//!
//! Invariants: of each kind one copyset has its turn at a time in this process, all at one
//! configured pace; it goes on only while heartbeats repeat the order and this replica leads; it is
//! reported done only when nothing was left to copy after everything from before the order was
//! applied here. It keeps no state: whoever leads next looks at what is there and goes on behind
//! it. While the disk is full nothing is flattened; merges go on slowly, because they give space.

use super::config::ChunkserverConfig;
use super::copysets::Hosted;
use crate::store::error::{ChunkStoreError, ChunkStoreErrorKind};
use crate::store::pace::Pace;
use crate::store::pages::PageSet;
use crate::store::{FlattenOrder, SpaceState};
use ogee_common::id::{ChunkIndex, LayerId, VolumeSeq};
use ogee_common::limits::PAGE_BYTES;
use ogee_proto::data::{Ancestor, Command, DropVersionHead, MergeHead, NOBODY_READS, Status};
use ogee_proto::mds;
use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// Pause before a replica that is not in order, or has no space, is asked again.
const PAUSE: Duration = Duration::from_secs(1);

/// The copying of this process.
#[derive(Debug)]
pub(super) struct Copying {
    pub(super) pace: Pace,
    /// One flatten at a time.
    flattens: tokio::sync::Mutex<()>,
    /// One merge at a time.
    pub(super) merges: tokio::sync::Mutex<()>,
    /// Every replica knows Reclaim entries.
    reclaims: AtomicBool,
    /// (task, copyset) of the last heartbeat.
    ordered: Mutex<HashSet<(u64, u32)>>,
}

/// How the copying for a copyset ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ended {
    /// Nothing is left to copy.
    Done,
    /// It is to be tried again if it is still ordered.
    Broken,
}

/// What is to be flattened, from the wire; `None` when it makes no sense.
pub(super) fn order_of(task: &mds::LayerTask) -> Option<FlattenOrder> {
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

/// What is to be merged step by step, from the wire; `None` for every other task.
pub(super) fn merge_of(task: &mds::LayerTask) -> Option<DropVersionHead> {
    let Some(mds::layer_task::Kind::DropVersion(order)) = &task.kind else { return None };
    order.steps.then(|| drop_version(task.layer, order))
}

/// The order as the log has it.
pub(super) const fn drop_version(layer: u64, order: &mds::DropVersion) -> DropVersionHead {
    DropVersionHead {
        layer: LayerId(layer),
        after: VolumeSeq(order.after),
        seq: VolumeSeq(order.seq),
        next: VolumeSeq(order.next),
    }
}

impl Copying {
    pub(super) fn of_config(config: &ChunkserverConfig) -> Self {
        let pace = Pace::new(u64::from(config.flatten_mib_per_second) << 20);
        Self::at_pace(pace)
    }

    fn at_pace(pace: Pace) -> Self {
        let (flattens, merges) = Default::default();
        Self { pace, flattens, merges, reclaims: AtomicBool::new(false), ordered: Mutex::default() }
    }

    /// Whether Reclaim entries may be proposed.
    pub(super) fn may_reclaim(&self) -> bool {
        self.reclaims.load(Ordering::Relaxed)
    }

    /// What the MDS wants now; everything else stops.
    pub(super) fn follow(&self, tasks: &[mds::LayerTask], reclaims: bool) {
        self.reclaims.store(reclaims, Ordering::Relaxed);
        let wanted =
            tasks.iter().filter(|task| order_of(task).is_some() || merge_of(task).is_some());
        let wanted = wanted
            .flat_map(|task| task.copysets.iter().map(|copyset| (task.id, *copyset)))
            .collect();
        *self.ordered.lock().unwrap_or_else(PoisonError::into_inner) = wanted;
    }

    fn is_ordered(&self, task: u64, copyset: u32) -> bool {
        self.ordered.lock().unwrap_or_else(PoisonError::into_inner).contains(&(task, copyset))
    }

    /// Flattens a layer in a copyset that is led here.
    pub(super) async fn flatten(&self, hosted: &Hosted, task: u64, order: &FlattenOrder) -> Ended {
        let _turn = self.flattens.lock().await;
        let goes_on = || self.is_ordered(task, hosted.copyset.0) && hosted.group.is_leader();
        // Everything below it in the log is applied here when this has been, and the ancestors
        // change no more.
        if !goes_on() || !propose(hosted, order, (ChunkIndex(0), 0), PageSet::EMPTY).await {
            return Ended::Broken;
        }
        for at in hosted.store.flatten_rows(order) {
            while !hosted.store.may_flatten() && goes_on() {
                tokio::time::sleep(PAUSE).await;
            }
            let Some(pages) = self.pages(hosted, order, at, &goes_on).await else {
                return Ended::Broken;
            };
            if pages.is_empty() {
                tokio::task::yield_now().await;
                continue;
            }
            let portion = self.pace.work(&hosted.store.process().guests);
            if !goes_on() || !propose(hosted, order, at, pages).await {
                return Ended::Broken;
            }
            drop(portion);
            self.pace.pass(pages.len() * PAGE_BYTES as usize).await;
        }
        tracing::info!(copyset = %hosted.copyset, layer = order.layer.0, "layer flattened");
        Ended::Done
    }

    /// Merges versions of a layer in a copyset that is led here.
    pub(super) async fn merge(&self, hosted: &Hosted, task: u64, order: &DropVersionHead) -> Ended {
        let _turn = self.merges.lock().await;
        let goes_on = || self.is_ordered(task, hosted.copyset.0) && hosted.group.is_leader();
        // Whoever leads surely has applied everything from before the order.
        if !goes_on() || hosted.group.read_barrier().await.is_err() {
            return Ended::Broken;
        }
        if order.next == NOBODY_READS && !self.may_reclaim() {
            // As soon as every replica knows the entries.
            return Ended::Broken;
        }
        // First of all, and also where nothing is to be merged: nobody reads the deleted snapshot
        // any more.
        if !hosted.store.is_merged(order)
            && !proposed(hosted, Command::Merge(announcement(order))).await
        {
            return Ended::Broken;
        }
        if order.next == NOBODY_READS {
            return self.free_behind(hosted, order, &goes_on).await;
        }
        for head in hosted.store.merges(order) {
            let pages = match hosted.store.merge_pages(&head).await {
                Ok(Some(pages)) => pages,
                Ok(None) => continue,
                Err(error) => {
                    tracing::error!(copyset = %hosted.copyset, error = &error as &dyn std::error::Error, "look for pages to merge");
                    return Ended::Broken;
                }
            };
            if pages == 0 && head.row.is_some() {
                continue;
            }
            let portion = self.pace.work(&hosted.store.process().guests);
            if !goes_on() || !proposed(hosted, Command::Merge(head)).await {
                return Ended::Broken;
            }
            drop(portion);
            self.pace.pass(pages * PAGE_BYTES as usize).await;
            if head.row.is_none() && hosted.store.space_state() == SpaceState::Full {
                // What went gives its space back with the next checkpoint. Until then each chunk
                // takes some of what the disks have left.
                tokio::time::sleep(PAUSE).await;
            }
        }
        Ended::Done
    }

    /// Frees everything behind the last snapshot of a layer that is no head.
    async fn free_behind(
        &self,
        hosted: &Hosted,
        order: &DropVersionHead,
        goes_on: &impl Fn() -> bool,
    ) -> Ended {
        for head in hosted.store.unread_behind(order) {
            if !goes_on() || !proposed(hosted, Command::Reclaim(head)).await {
                return Ended::Broken;
            }
            tokio::task::yield_now().await;
        }
        Ended::Done
    }

    async fn pages(
        &self,
        hosted: &Hosted,
        order: &FlattenOrder,
        at: (ChunkIndex, u8),
        goes_on: &impl Fn() -> bool,
    ) -> Option<PageSet> {
        while goes_on() {
            match hosted.store.flatten_pages(order, at, &hosted.group.others()).await {
                Ok(pages) => return Some(pages),
                Err(error) if is_passing(&error) => tokio::time::sleep(PAUSE).await,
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

/// A step that merges nothing, because there is no such chunk, and makes an order known to the
/// copyset.
const fn announcement(order: &DropVersionHead) -> MergeHead {
    MergeHead { order: *order, chunk: ChunkIndex(u32::MAX), row: None }
}

fn is_passing(error: &ChunkStoreError) -> bool {
    error.kind() == ChunkStoreErrorKind::Busy
}

/// Whether the entry was applied. A layer that is gone has nothing to copy: the MDS takes the order
/// back.
async fn propose(
    hosted: &Hosted,
    order: &FlattenOrder,
    (chunk, row): (ChunkIndex, u8),
    pages: PageSet,
) -> bool {
    proposed(hosted, Command::Flatten(order.head(chunk, row, pages))).await
}

pub(super) async fn proposed(hosted: &Hosted, command: Command) -> bool {
    match hosted.group.propose(command.encode(), None).await {
        Ok(done) => done
            .reply
            .first_chunk()
            .is_some_and(|code| Status::parse(u16::from_le_bytes(*code)) == Status::Ok),
        Err(error) => {
            tracing::debug!(copyset = %hosted.copyset, %error, "copying is tried again with the next heartbeat");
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
        let copying = Copying::at_pace(Pace::new(0));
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
        let merge =
            |steps| Kind::DropVersion(mds::DropVersion { after: 1, seq: 2, next: 3, steps });
        copying.follow(
            &[flatten, task(8, Kind::Seal(1)), task(9, merge(true)), task(10, merge(false))],
            true,
        );
        assert!(
            copying.is_ordered(9, 5) && !copying.is_ordered(10, 5),
            "what is one entry needs no order that stands"
        );
        assert!(copying.is_ordered(7, 5) && copying.is_ordered(7, 6));
        assert!(!copying.is_ordered(8, 5) && !copying.is_ordered(7, 4));
        copying.follow(&[], false);
        assert!(!copying.is_ordered(7, 5));
    }
}
