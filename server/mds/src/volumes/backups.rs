//! Calls that create, list and complete volumes based on backups.

use super::namespace::Volumes;
use crate::call::caller::Caller;
use crate::call::error::{CallError, Result};
use crate::call::{convert, names};
use crate::core::{Core, RequestId};
use crate::memory::client_registry::ClientRegistry;
use crate::memory::liveness::Liveness;
use crate::memory::reported_logs::ReportedLogs;
use crate::placement::segments::Segments;
use ogee_common::id::{AttachEpoch, CopysetId, LayerId, PoolId, VolumeId, VolumeSnapshotId};
use ogee_common::limits::{
    BACKUP_BLOCK_BYTES_MAX, BACKUP_BLOCK_BYTES_MIN, HEARTBEAT_INTERVAL, SEGMENT_BYTES,
    VOLUME_BYTES_MAX,
};
use ogee_common::{clock, rng};
use ogee_mds_machine::Step;
use ogee_mds_machine::cluster::rows::ClusterRow;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::layers::filled;
use ogee_mds_machine::layers::rows::LayerRow;
use ogee_mds_machine::outcome::CommandOutcome;
use ogee_mds_machine::placement::rows::{CopysetRow, LostChunkserverRow, ReplicaRow, SalvageRow};
use ogee_mds_machine::placement::salvage::SalvageCommand;
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_mds_machine::row::Counter;
use ogee_mds_machine::snapshots::rows::SnapshotRow;
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::volumes::backups::PLACEMENTS_MAX;
use ogee_mds_machine::volumes::info::page;
use ogee_mds_machine::volumes::rows::BackupRow;
use ogee_mds_machine::volumes::{backups, encryption, namespace};
use ogee_mds_machine::{layers, volumes};
use ogee_mds_planners::segments;
use ogee_proto::key::data_key_of;
use ogee_proto::mds;
use std::sync::Arc;
use std::time::Duration;

/// Maximum layers per page of a listing.
const LISTED_MAX: usize = 256;
/// How long the completion of a layer waits for its replicas.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(6);
/// How long to wait for the copysets to record that a volume is filled. It is shorter than a call's
/// timeout for one attempt.
const MARK_TIMEOUT: Duration = Duration::from_millis(1500);

/// The members of each copyset of a hydrating layer, except lost ones. Returns `None` during a
/// salvage, or if there has been one that the hydrator does not know about.
fn replicas_of(tx: &Tx<'_>, layer: LayerId, salvages: u64) -> Step<Option<Vec<Vec<ReplicaRow>>>> {
    let mut groups = vec![];
    if tx.has::<BackupRow>(&layer)? {
        if salvages != tx.last_id(Counter::Salvage)? {
            return Ok(None);
        }
        let lost = tx.all::<LostChunkserverRow>()?;
        for copyset in layers::copysets(tx, layer, &tx.expect(&layer)?)? {
            if tx.has::<SalvageRow>(&copyset)? {
                return Ok(None);
            }
            let mut members = tx.expect::<CopysetRow>(&copyset)?.replicas;
            members.retain(|r| lost.iter().all(|(id, _)| *id != r.chunkserver));
            groups.push(members);
        }
    }
    Ok(Some(groups))
}

/// Validates the backup in a request. Fails with `InvalidArgument`.
fn row_of(parent: &mds::BackupParent) -> Result<BackupRow> {
    let digest = |what, bytes: &[u8]| -> Result<[u8; 32]> {
        bytes.try_into().map_err(|_| CallError::Argument { what, wanted: "32 bytes" })
    };
    let blocks = BACKUP_BLOCK_BYTES_MIN..=BACKUP_BLOCK_BYTES_MAX;
    let is_block = blocks.contains(&parent.block_bytes) && parent.block_bytes.is_power_of_two();
    names::require(is_block, "block size", "256 KiB, 512 KiB or 1 MiB")?;
    let is_size = (1..=VOLUME_BYTES_MAX).contains(&parent.size_bytes);
    names::require(is_size, "size of the backup", "1 byte to 64 TiB")?;
    Ok(BackupRow {
        repository: names::name("repository", &parent.repository)?,
        backup: names::id("backup", parent.backup)?,
        root: digest("root", &parent.root)?,
        leaves: digest("leaves", &parent.leaves)?,
        size_bytes: parent.size_bytes,
        block_bytes: parent.block_bytes,
        as_of_unix_ms: parent.as_of_unix_ms,
    })
}

/// Manages the volumes that still read from a backup.
pub(crate) struct LazyVolumes {
    pub(crate) core: Arc<Core>,
    pub(crate) clients: Arc<ClientRegistry>,
    pub(crate) live: Arc<Liveness>,
    pub(crate) logs: Arc<ReportedLogs>,
    pub(crate) segments: Arc<Segments>,
    pub(crate) volumes: Arc<Volumes>,
}

impl LazyVolumes {
    /// Validates a backup, and chooses the placements for a lazy layer in `pool` with `key`.
    pub(crate) fn plan(
        &self,
        pool: PoolId,
        key: Option<&mds::WrappedKey>,
        backup: &mds::BackupParent,
    ) -> Result<(BackupRow, Vec<Vec<CopysetId>>)> {
        let is_alike = backup.data_key == data_key_of(key);
        names::require(is_alike, "backup", "one with the same data key as the volume")?;
        let backup = row_of(backup)?;
        let candidates = self.segments.candidates(pool)?;
        let choose = |_| segments::choose(&candidates, rng::nonzero_u64()).ok_or(CallError::NoRoom);
        let segments = 0..backup.size_bytes.div_ceil(SEGMENT_BYTES);
        Ok((backup, segments.take(PLACEMENTS_MAX).map(choose).collect::<Result<_>>()?))
    }

    pub(crate) async fn create_lazy_volume(
        &self,
        id: RequestId,
        r: mds::CreateLazyVolumeRequest,
    ) -> Result<mds::Volume> {
        let missing = |what| CallError::Argument { what, wanted: "there must be one" };
        let wish = r.volume.ok_or(missing("volume"))?;
        let backup = r.backup.ok_or(missing("backup"))?;
        let path = names::path("path", &wish.path)?;
        let (pool, options) = names::pool_and_options(&wish)?;
        let parent = (r.parent_snapshot != 0).then_some(VolumeSnapshotId(r.parent_snapshot));
        self.core.lead().await?;
        let (pool_id, key) = self.core.read(|tx| {
            let Some(parent) = parent else {
                return Ok((namespace::pool(tx, &pool)?, options.key.clone()));
            };
            let parent: SnapshotRow = tx.get(&parent)?.ok_or(CommandRefusal::SnapshotGone)?;
            Ok((tx.expect::<LayerRow>(&parent.layer)?.pool, encryption::key_of(tx, parent.volume)?))
        })?;
        let (backup, placements) = self.plan(pool_id, key.as_ref(), &backup)?;
        let size_bytes = wish.size_bytes;
        let create_parents = wish.create_parents;
        let command = Command::CreateLazyVolume {
            path,
            size_bytes,
            create_parents,
            pool,
            options,
            labels: names::labels(wish.labels)?,
            backup,
            placements,
            parent,
        };
        self.volumes.described(self.core.change_volume(id, command).await?)
    }

    /// Records that a layer no longer needs its backup. Idempotent. It first waits until all
    /// replicas have the pages, because any of them may become the survivor of a salvage, and the
    /// pages that it lacked would be lost.
    pub(crate) async fn complete_backup_parent(
        &self,
        r: mds::CompleteBackupParentRequest,
    ) -> Result<mds::Empty> {
        let layer = LayerId(names::id("layer", r.layer)?);
        self.core.lead().await?;
        let groups = self
            .core
            .read(|tx| replicas_of(tx, layer, r.salvages))?
            .ok_or(CallError::ReplicaBehind)?;
        let caught_up = tokio::time::timeout(CATCH_UP_TIMEOUT, self.catch_up(&groups)).await;
        caught_up.map_err(|_| CallError::ReplicaBehind)?;
        let command = Command::CompleteBackup { layer, salvages: r.salvages };
        if self.core.propose(command).await? != CommandOutcome::Done {
            return Err(CallError::OTHER_OUTCOME);
        }
        self.tell_complete(layer);
        if let Some(row) = self.core.row::<LayerRow>(&layer)? {
            self.wait_for_marks(row.volume).await;
        }
        Ok(mds::Empty {})
    }

    /// Records the end of a full restore or an import.
    pub(crate) async fn mark_filled(&self, r: mds::MarkFilledRequest) -> Result<mds::Empty> {
        let volume = VolumeId(names::id("volume", r.volume)?);
        let epoch = AttachEpoch(names::id("epoch", r.epoch)?);
        self.core.propose(Command::Salvage(SalvageCommand::MarkFilled { volume, epoch })).await?;
        self.wait_for_marks(volume).await;
        Ok(mds::Empty {})
    }

    /// Waits briefly until the copysets have recorded that the volume is filled. Until a copyset
    /// has that mark, a salvage treats the volume's holes there as lost data. That errs on the safe
    /// side, so a copyset that is down need not hold up the caller.
    async fn wait_for_marks(&self, volume: VolumeId) {
        let recorded = |tx: &Tx<'_>| Ok(filled::is_recorded(tx, volume)?.then_some(()));
        let _ = self.core.wait_for_tasks("marking a volume", MARK_TIMEOUT, recorded).await;
    }

    /// Waits until each replica has all that its group has committed by now.
    async fn catch_up(&self, groups: &[Vec<ReplicaRow>]) {
        let pause = || tokio::time::sleep(HEARTBEAT_INTERVAL / 10);
        // Wait for two heartbeats, because the first may have been sent before this call began.
        for _ in 0..2 {
            let began = clock::now();
            while !groups.iter().flatten().all(|r| self.live.heard_after(r.chunkserver, began)) {
                pause().await;
            }
        }
        let log_ends = |group: &[ReplicaRow]| self.logs.ends(group);
        let goals: Vec<_> = groups.iter().map(|group| log_ends(group).into_iter().max()).collect();
        for (group, goal) in groups.iter().zip(goals) {
            while log_ends(group).into_iter().min() < goal {
                pause().await;
            }
        }
    }

    /// Tells the clients that write to this layer or its descendants that the layer no longer needs
    /// its backup. This is only an optimization: a client that misses the message asks the MDS when
    /// it finds the backup gone.
    fn tell_complete(&self, layer: LayerId) {
        for volume in self.core.read(|tx| backups::heads_above(tx, layer)).unwrap_or_default() {
            self.clients.refresh(volume, || self.core.current(volume));
        }
    }

    pub(crate) async fn list_backup_parents(
        &self,
        r: mds::ListBackupParentsRequest,
    ) -> Result<mds::BackupParentList> {
        self.core.lead().await?;
        let limit = if r.limit == 0 { LISTED_MAX } else { LISTED_MAX.min(r.limit as usize) };
        let (listed, cluster) = self.core.read(|tx| {
            let cluster: ClusterRow = tx.get(&())?.ok_or(CommandRefusal::NotFormed)?;
            Ok((backups::list(tx, LayerId(r.after), limit + 1)?, cluster.cluster))
        })?;
        let (listed, more) = page(listed, limit);
        let mut parents: Vec<_> = listed.into_iter().map(convert::backup_parent).collect();
        for parent in &mut parents {
            let ancestor =
                self.core.read(|tx| volumes::lazy_ancestor(tx, LayerId(parent.layer)))?;
            parent.lazy_ancestor = ancestor.map_or(0, |(layer, _)| layer.0);
        }
        if Caller::current().limited().is_some() {
            // Hide the details, but list every layer, because a client assumes that an unlisted
            // layer is complete.
            for parent in &mut parents {
                *parent = mds::BackupParent { layer: parent.layer, ..Default::default() };
            }
        }
        let salvages = self.core.read(|tx| Ok(tx.last_id(Counter::Salvage)?))?;
        Ok(mds::BackupParentList { parents, more, salvages, cluster: cluster.to_vec().into() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_backup_that_makes_sense_is_taken() {
        let good = mds::BackupParent {
            layer: 0,
            repository: "main".to_owned(),
            backup: 7,
            root: vec![1; 32].into(),
            leaves: vec![2; 32].into(),
            size_bytes: 1 << 30,
            block_bytes: 256 << 10,
            ..Default::default()
        };
        assert_eq!(row_of(&good).expect("good").root, [1; 32]);
        let bad: [fn(&mut mds::BackupParent); 6] = [
            |p| p.repository = "a/b".to_owned(),
            |p| p.backup = 0,
            |p| p.root = vec![1; 31].into(),
            |p| p.leaves = vec![].into(),
            |p| p.size_bytes = 0,
            |p| p.block_bytes = 3 << 17,
        ];
        for change in bad {
            let mut parent = good.clone();
            change(&mut parent);
            assert!(row_of(&parent).is_err(), "{parent:?}");
        }
    }
}
