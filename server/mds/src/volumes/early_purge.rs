//! Purges items of the trash before their retention expires, if that frees enough space on a full
//! disk.
//!
//! A purge cannot be undone, so in any doubt the trash is kept.
//!
//! Invariants: a purge happens only for a disk that is up, stays in its pool, and is not about to
//! get space in another way. Its usage must have been measured after it became full and after the
//! last purge. [`ogee_mds_planners::purge`] chooses the items.

use crate::call::error::Result;
use crate::core::Core;
use crate::memory::liveness::{Liveness, STEADY_FOR};
use crate::placement::full_disks::growth_bytes;
use crate::placement::space::{DiskContents, Spaces};
use ogee_common::clock::{self, Instant};
use ogee_common::id::ChunkserverId;
use ogee_mds_machine::Step;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::layers::rows::TaskKind;
use ogee_mds_machine::layers::tasks;
use ogee_mds_machine::placement;
use ogee_mds_machine::placement::rows::{MoveRow, OutRow};
use ogee_mds_machine::placement::topology;
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::volumes::trash::{TrashCommand, TrashEntry};
use ogee_mds_planners::purge::{self, PurgeOffer};
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// Items in one command. If more are needed, the next purge takes them.
const ITEMS_MAX: usize = 1024;

/// What the leader remembers of disks that lack space.
#[derive(Debug, Default)]
pub(super) struct FullDisks {
    /// For each full disk, the time after which its usage must have been measured to be valid.
    since: Mutex<BTreeMap<ChunkserverId, Instant>>,
    /// For each disk, the most bytes that other programs' files may take. Above this limit they
    /// have consumed much of what the last purge freed, so purging more of the trash would not
    /// help.
    other_bytes_max: Mutex<BTreeMap<ChunkserverId, u64>>,
}

impl FullDisks {
    pub(super) fn observe(&self, live: &Liveness) {
        let full = live.full();
        let mut since = self.since.lock();
        since.retain(|id, _| full.contains(id));
        for id in full {
            since.entry(id).or_insert_with(clock::now);
        }
    }
}

/// One check of the full disks.
pub(super) struct EarlyPurge<'a> {
    pub(super) core: &'a Core,
    pub(super) live: &'a Liveness,
    pub(super) spaces: &'a Spaces,
    pub(super) disks: &'a FullDisks,
    pub(super) default_keep_ms: u64,
    pub(super) trash: Vec<TrashEntry>,
}

impl EarlyPurge<'_> {
    /// Checks the full disk that has waited longest, and purges items for it if that helps. The
    /// purge may relieve other disks too.
    pub(super) async fn run(&self) -> Result<()> {
        let mut waiting: Vec<_> =
            self.disks.since.lock().iter().map(|(id, at)| (*at, *id)).collect();
        waiting.sort_unstable();
        let counted = waiting
            .into_iter()
            .find_map(|(at, id)| Some((id, self.spaces.contents_since(id, at)?)));
        let Some((id, contents)) = counted else { return Ok(()) };
        self.disks.since.lock().insert(id, clock::now());
        let offers = self.offers(&contents).await?;

        // Require the disk to have been up for a while, because a new leader does not yet know
        // which replicas are behind.
        let is_steady = self.live.steady(STEADY_FOR).contains(&id);
        let vitals = self.live.vitals(id).0.filter(|vitals| vitals.full && is_steady);
        let Some(vitals) = vitals else { return Ok(()) };
        let other_bytes =
            vitals.capacity_bytes.saturating_sub(vitals.free_bytes + contents.total_bytes);
        if self.disks.other_bytes_max.lock().get(&id).is_some_and(|max| other_bytes > *max) {
            return Ok(());
        }
        let Some(growth) = self.core.read(|tx| self.pending_growth(tx, id))? else { return Ok(()) };
        let unread_bytes = contents.layers.values().map(|[.., unread]| unread).sum();
        let lacking =
            vitals.lacking_bytes.saturating_add_signed(growth).saturating_sub(unread_bytes);
        let Some(PurgeOffer { items, bytes }) = purge::choose(offers, lacking) else {
            return Ok(());
        };
        // Invalidate all measurements before proposing, because the purge may take effect even if
        // its reply is lost.
        self.disks.since.lock().clear();
        self.disks.other_bytes_max.lock().insert(id, other_bytes + bytes / 2);
        let items = items.into_iter().take(ITEMS_MAX).collect();
        tracing::warn!(target: "controlpath", chunkserver = %id, ?items, "a disk is full: trash is purged early");
        let command = TrashCommand::Evict { items, full_disk: Some(id) };
        self.core.propose(Command::Trash(command)).await.map(drop)
    }

    async fn offers(&self, contents: &DiskContents) -> Result<Vec<PurgeOffer>> {
        let mut unseen = contents.layers.clone();
        let mut offers = vec![];
        for entry in &self.trash {
            self.core.read(|tx| {
                for layer in purge::layers_of(tx, *entry)? {
                    if let Some([newest, older, _]) = unseen.remove(&layer) {
                        offers.extend(purge::offer(
                            tx,
                            layer,
                            newest,
                            older,
                            self.default_keep_ms,
                        )?);
                    }
                }
                Ok(())
            })?;
            tokio::task::consume_budget().await;
        }
        Ok(offers)
    }

    /// By how many bytes the disk's replicas will grow when they catch up; it may be negative.
    /// Returns `None`, so that nothing is purged, if that is unknown, if space is about to be freed
    /// anyway, or if a copyset could not carry out a deletion.
    fn pending_growth(&self, tx: &Tx<'_>, id: ChunkserverId) -> Step<Option<i64>> {
        if tx.has::<OutRow>(&id)? {
            return Ok(None);
        }
        let mut sum = 0;
        for (copyset, row) in topology::hosted(tx, id)? {
            let Some(own) = row.replicas.iter().find(|r| r.chunkserver == id) else {
                return Ok(None);
            };
            let leaves =
                tx.get::<MoveRow>(&copyset)?.is_some_and(|m| m.removed == Some(own.replica));
            let deletes = tasks::of_copyset(tx, copyset)?.iter().any(|(_, task)| {
                matches!(task.kind, TaskKind::DropLayer | TaskKind::DropVersion { .. })
            });
            let voters = placement::voters(tx, copyset, &row)?;
            let current = voters.iter().filter(|r| self.live.replica_room(r).is_current);
            if leaves || deletes || 2 * current.count() <= voters.len() {
                return Ok(None);
            }
            // Count any replica that lags, because a few seconds of lag may be gigabytes.
            if !self.live.replica_facts(own).is_some_and(|facts| facts.can_lead()) {
                match growth_bytes(self.live, self.spaces, copyset, &row, own) {
                    Some(bytes) => sum += bytes,
                    None => return Ok(None),
                }
            }
        }
        Ok(Some(sum))
    }
}
