//! Calls about snapshots, clones and rollback. Multi-command operations run in their own task,
//! under the volume's operation lock.

use super::quiesce::Quiescer;
use crate::call::caller::Caller;
use crate::call::convert::{self, changed_snapshot};
use crate::call::error::{CallError, Result};
use crate::call::names;
use crate::core::{Core, RequestId};
use crate::memory::client_registry::ClientRegistry;
use crate::memory::ops::{VolumeOpGuard, VolumeOps};
use crate::placement::pool_room::PoolRoom;
use crate::volumes::backups::LazyVolumes;
use crate::volumes::namespace::{LIST_MAX, Volumes};
use crate::volumes::taking::Takeovers;
use crate::volumes::trash::Trash;
use ogee_common::id::{VolumeId, VolumeSnapshotId};
use ogee_common::limits::SNAPSHOT_GROUP_VOLUMES_MAX;
use ogee_common::name::id_text;
use ogee_mds_machine::Step;
use ogee_mds_machine::attach::taking::is_unfenced;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::outcome::{CommandOutcome, SnapshotInfo, VolumeInfo};
use ogee_mds_machine::pool_moves::commands::PoolMoveCommand;
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_mds_machine::snapshots::clones::RollbackPart;
use ogee_mds_machine::snapshots::rows::{SnapshotRow, SnapshotState, UnsettledRow};
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::volumes::replacement::{Replacement, StagedContent};
use ogee_mds_machine::volumes::rows::VolumeRow;
use ogee_mds_machine::volumes::{encryption, info, replacement};
use ogee_mds_machine::{layers, snapshots};
use ogee_proto::{MdsErrorKind, mds};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The most unfinished snapshots that one call of `settle_snapshots` handles.
const UNSETTLED_MAX: usize = 64;
/// How long to wait for a snapshot's seal: ten heartbeats.
const READY_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs `work` to completion even if the caller is cancelled.
pub(crate) async fn detached<T: Send + 'static>(
    work: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    let result = tokio::spawn(Caller::current().runs(work)).await;
    // The work has released its locks, so other operations may run before the caller continues.
    ogee_common::sim::maybe_stall().await;
    result.unwrap_or(Err(CallError::Ending))
}

/// Refuses a request that names a volume twice, by path or by id, because the call would deadlock
/// on that volume's operation lock.
pub(crate) fn refuse_twice<'a>(
    mut volumes: impl Iterator<Item = (VolumeId, &'a String)>,
) -> Result<()> {
    let mut seen = BTreeSet::new();
    let twice = volumes.find(|(id, _)| !seen.insert(*id));
    twice.map_or(Ok(()), |(_, path)| Err(CallError::Twice { path: path.clone() }))
}

/// Returns the snapshots that the caller may see: those of its own volumes, and shared ones.
fn for_caller(tx: &Tx<'_>, all: Vec<SnapshotInfo>) -> Step<Vec<mds::Snapshot>> {
    let caller = Caller::current();
    let mut shown = vec![];
    for snapshot in all {
        if snapshot.shared || caller.sees(tx, snapshot.volume)? {
            shown.push(convert::snapshot(snapshot));
        }
    }
    Ok(shown)
}

/// Takes and lists snapshots, clones them and rolls back to them.
pub(crate) struct Snapshots {
    pub(crate) core: Arc<Core>,
    pub(crate) clients: Arc<ClientRegistry>,
    pub(crate) ops: Arc<VolumeOps>,
    pub(crate) takeovers: Arc<Takeovers>,
    pub(crate) volumes: Arc<Volumes>,
    pub(crate) trash: Arc<Trash>,
    pub(crate) quiescer: Arc<Quiescer>,
    pub(crate) lazy_volumes: Arc<LazyVolumes>,
    pub(crate) pool_room: Arc<PoolRoom>,
}

impl Snapshots {
    pub(crate) async fn create_snapshot(
        self: &Arc<Self>,
        id: RequestId,
        r: mds::CreateSnapshotRequest,
    ) -> Result<mds::Snapshot> {
        let path = names::path("path", &r.path)?;
        let name = names::new_snapshot(&r.name)?;
        self.core.lead().await?;
        let volume = self.core.volume_at(&path)?;
        let this = self.clone();
        let info = detached(async move {
            let op_guard = this.ops.wait(volume).await;
            this.quiescer.snapshot_head(id, &op_guard, Some(&name)).await
        });
        Ok(convert::snapshot(info.await?))
    }

    pub(crate) async fn list_snapshots(
        &self,
        r: mds::ListSnapshotsRequest,
    ) -> Result<mds::ListSnapshotsReply> {
        let path = names::path("path", &r.path)?;
        self.core.lead().await?;
        let snapshots = self.core.read(|tx| for_caller(tx, info::snapshots(tx, &path)?))?;
        Ok(mds::ListSnapshotsReply { snapshots })
    }

    pub(crate) async fn list_all_snapshots(
        &self,
        r: mds::ListAllSnapshotsRequest,
    ) -> Result<mds::SnapshotPage> {
        self.core.lead().await?;
        self.core.read(|tx| {
            let after = VolumeSnapshotId(r.after);
            let rows = tx.scan::<SnapshotRow>(&(), Some(&after), LIST_MAX)?;
            let next_after = rows.get(LIST_MAX - 1).map(|(id, _)| id.0);
            let snapshots = for_caller(tx, info::visible(tx, &rows)?)?;
            Ok(mds::SnapshotPage { snapshots, next_after })
        })
    }

    pub(crate) async fn clone_volume(
        self: &Arc<Self>,
        id: RequestId,
        r: mds::CloneVolumeRequest,
    ) -> Result<mds::Volume> {
        let path = names::path("path", &r.path)?;
        let named = names::optional_snapshot(&r.source_snapshot)?;
        let new_path = names::path("new path", &r.new_path)?;
        let create_parents = r.create_parents;
        self.core.lead().await?;
        if let Some(done) = self.core.answered(id)? {
            return self.volumes.described(convert::changed_volume(done)?);
        }
        if named.is_none() {
            // Check that the clone's name is free before snapshotting the live volume, so that a
            // refused clone does not pause the guest for nothing.
            self.refuse_taken(&new_path)?;
        }
        let size_bytes = r.size_bytes;
        let labels = names::labels(r.labels)?;
        let pool = (!r.pool.is_empty()).then(|| names::name("pool", &r.pool)).transpose()?;
        if let Some(pool) = &pool {
            self.pool_room.require_for_clone(pool, &path, named.as_deref())?;
        }
        let clone_of = move |snapshot| match pool {
            None => Command::CloneVolume { snapshot, new_path, create_parents, size_bytes, labels },
            Some(pool) => Command::PoolMove(PoolMoveCommand::Clone {
                snapshot,
                new_path,
                create_parents,
                size_bytes,
                labels,
                pool,
            }),
        };
        if let Some(name) = named {
            let snapshot = self.core.read(|tx| Ok(snapshots::find(tx, &path, &name)?.0))?;
            self.wait_ready(snapshot).await?;
            return self.volumes.described(self.core.change_volume(id, clone_of(snapshot)).await?);
        }
        let volume = self.core.volume_at(&path)?;
        let this = self.clone();
        let info = detached(async move {
            let op_guard = this.ops.wait(volume).await;
            let hidden = this.quiescer.snapshot_head(None, &op_guard, None).await?;
            this.wait_ready(hidden.id).await?;
            this.core.change_volume(id, clone_of(hidden.id)).await
        });
        self.volumes.described(info.await?)
    }

    fn refuse_taken(&self, path: &str) -> Result<()> {
        match self.core.volume_at(path) {
            Ok(_) => Err(CommandRefusal::PathTaken { path: path.to_owned() }.into()),
            Err(e) if e.is_refusal(|r| matches!(r, CommandRefusal::NoSuchVolume { .. })) => Ok(()),
            Err(e) => Err(e),
        }
    }

    async fn wait_ready(&self, id: VolumeSnapshotId) -> Result<()> {
        let ready = |tx: &Tx<'_>| {
            let row: SnapshotRow = tx.get(&id)?.ok_or(CommandRefusal::SnapshotGone)?;
            Ok((row.state == SnapshotState::Ready).then_some(()))
        };
        self.core.wait_for_tasks("sealing the copysets", READY_TIMEOUT, ready).await
    }

    pub(crate) async fn rollback_volume(
        self: &Arc<Self>,
        id: RequestId,
        r: mds::RollbackVolumeRequest,
    ) -> Result<mds::Volume> {
        let request = mds::RollbackVolumesRequest { members: vec![r] };
        let done = self.rollback_volumes(id, request).await?.members.pop();
        done.and_then(|done| done.volume).ok_or(CallError::OTHER_OUTCOME)
    }

    pub(crate) async fn rollback_volumes(
        self: &Arc<Self>,
        id: RequestId,
        mut r: mds::RollbackVolumesRequest,
    ) -> Result<mds::RollbackVolumesReply> {
        names::require(!r.members.is_empty(), "snapshots", "at least one")?;
        names::at_most(SNAPSHOT_GROUP_VOLUMES_MAX, "volumes", r.members.len())?;
        for member in &mut r.members {
            member.path = names::path("path", &member.path)?;
            member.snapshot = names::existing_snapshot(&member.snapshot)?;
        }
        self.core.lead().await?;
        let this = self.clone();
        detached(async move {
            let outcome = match this.core.answered(id)? {
                Some(outcome) => outcome,
                None => this.commit_rollback(id, &r.members).await?,
            };
            Ok(mds::RollbackVolumesReply { members: this.finish_rollback(outcome).await? })
        })
        .await
    }

    pub(crate) async fn stage_content(
        self: &Arc<Self>,
        id: RequestId,
        r: mds::StageContentRequest,
    ) -> Result<mds::Volume> {
        let old_path = names::path("path", &r.path)?;
        let path = names::path("new path", &r.new_path)?;
        self.core.lead().await?;
        if let Some(done) = self.core.answered(id)? {
            return self.volumes.described(convert::changed_volume(done)?);
        }
        self.refuse_taken(&path)?;
        let volume = self.core.volume_at(&old_path)?;
        let this = self.clone();
        let info = detached(async move {
            let op_guard = this.ops.wait(volume).await;
            let row = this.core.read(|tx| replacement::unused(tx, volume))?;
            let key = this.core.read(|tx| encryption::key_of(tx, volume))?;
            let plan = |backup| this.lazy_volumes.plan(row.pool, key.as_ref(), backup);
            let (backup, placements) = r.backup.as_ref().map(plan).transpose()?.unzip();
            let wanted = StagedContent {
                volume,
                path,
                base: this.base_for(&op_guard, &row, &r).await?,
                size_bytes: r.size_bytes,
                backup,
                placements: placements.unwrap_or_default(),
            };
            this.core.change_volume(id, Command::StageContent(wanted)).await
        });
        self.volumes.described(info.await?)
    }

    /// Chooses the snapshot that restored content is written on top of. If the requested base is
    /// unsuitable, falls back from the head to the volume's clone parent, and then to no base.
    async fn base_for(
        &self,
        op_guard: &VolumeOpGuard,
        row: &VolumeRow,
        r: &mds::StageContentRequest,
    ) -> Result<Option<VolumeSnapshotId>> {
        // A lazy restore writes nothing, so it cannot zero the part of a base beyond the backup's
        // end. Its base must therefore be no larger than the backup.
        let bytes_max = if r.backup.is_some() { r.size_bytes } else { u64::MAX };
        if r.base() == mds::ContentBase::Head
            && row.size_bytes <= bytes_max
            && self.core.read(|tx| replacement::is_fit_base(tx, row.layer))?
        {
            match self.quiescer.snapshot_head(None, op_guard, None).await {
                Ok(hidden) => return self.wait_ready(hidden.id).await.map(|()| Some(hidden.id)),
                Err(e) if e.is_refusal(|refusal| refusal.kind() == MdsErrorKind::Limit) => {}
                Err(e) => return Err(e),
            }
        }
        if r.base() == mds::ContentBase::Nothing {
            return Ok(None);
        }
        self.core.read(|tx| replacement::parent_base(tx, row, bytes_max))
    }

    pub(crate) async fn replace_content(
        &self,
        id: RequestId,
        r: mds::ReplaceContentRequest,
    ) -> Result<mds::RolledBack> {
        let path = names::path("path", &r.path)?;
        let source = names::path("source", &r.source)?;
        let name = names::snapshot(&r.name)?;
        self.core.lead().await?;
        let outcome = match self.core.answered(id)? {
            Some(outcome) => outcome,
            None => {
                let volume = self.core.volume_at(&path)?;
                let source = self.core.volume_at(&source)?;
                let _op_guard = self.ops.wait(volume).await;
                let row: VolumeRow = self.core.row(&volume)?.ok_or(CommandRefusal::VolumeGone)?;
                if row.attached.is_none() && self.core.read(|tx| is_unfenced(tx, volume))? {
                    self.takeovers.require_fencing(&path, &row)?;
                }
                let keep_ms = self.trash.trash_keeps_ms(&id_text(volume.0))?;
                let wanted =
                    Replacement { volume, source, name, size_bytes: r.size_bytes, keep_ms };
                let done = self.core.propose_once(id, Command::ReplaceContent(wanted)).await;
                done.map_err(|error| self.takeovers.blame_client(&path, error))?
            }
        };
        self.finish_rollback(outcome).await?.pop().ok_or(CallError::OTHER_OUTCOME)
    }

    async fn finish_rollback(&self, outcome: CommandOutcome) -> Result<Vec<mds::RolledBack>> {
        let CommandOutcome::RolledBack(done) = outcome else {
            return Err(CallError::OTHER_OUTCOME);
        };
        for (info, _) in &done {
            self.clients.ended(info.id, info.epoch);
        }
        let mut members = vec![];
        for (info, undo) in done {
            self.wait_fenced(&info).await?;
            members.push(mds::RolledBack { volume: Some(self.volumes.described(info)?), undo });
        }
        Ok(members)
    }

    async fn commit_rollback(
        &self,
        id: RequestId,
        members: &[mds::RollbackVolumeRequest],
    ) -> Result<CommandOutcome> {
        let volumes = members.iter().map(|member| self.core.volume_at(&member.path));
        let volumes = volumes.collect::<Result<Vec<_>>>()?;
        refuse_twice(volumes.iter().copied().zip(members.iter().map(|member| &member.path)))?;
        // Locks are taken in the order of ids, so two groups cannot deadlock.
        let mut op_guards = vec![];
        for volume in BTreeSet::from_iter(&volumes) {
            op_guards.push(self.ops.wait(*volume).await);
        }
        let mut parts = vec![];
        let mut attached = None;
        for (volume, member) in volumes.into_iter().zip(members) {
            let mds::RollbackVolumeRequest { path, snapshot, detach } = member;
            self.wait_ready(self.core.read(|tx| snapshots::named(tx, volume, path, snapshot))?.0)
                .await?;
            let row: VolumeRow = self.core.row(&volume)?.ok_or(CommandRefusal::VolumeGone)?;
            if row.attached.is_some() && !detach {
                attached = attached.or(Some(path));
            } else if row.attached.is_some() || self.core.read(|tx| is_unfenced(tx, volume))? {
                self.takeovers.require_fencing(path, &row)?;
            }
            // Refer to the volume by id, because another volume may take its name while this call
            // waits.
            let path = id_text(volume.0);
            let ends = row.attached.filter(|_| *detach).map(|a| a.epoch);
            let keep_ms = self.trash.trash_keeps_ms(&path)?;
            parts.push(RollbackPart { path, snapshot: snapshot.clone(), ends, keep_ms });
        }
        let done = self.core.propose_once(id, Command::RollbackVolumes { parts }).await;
        done.map_err(|error| match attached {
            Some(path) => self.takeovers.blame_client(path, error),
            None => error,
        })
    }

    /// Waits until the copysets reject the writes of every client that was detached, by this call
    /// or earlier. The volume cannot be attached until then.
    async fn wait_fenced(&self, info: &VolumeInfo) -> Result<()> {
        let fenced = |tx: &Tx<'_>| Ok(layers::is_fenced(tx, info.id)?.then_some(()));
        let what = "fencing the detached client (the rollback is done)";
        self.core.wait_for_tasks(what, READY_TIMEOUT, fenced).await
    }

    /// Drops, removes or seals the snapshots that a previous leader or a failed operation left
    /// unfinished. After an error, the next run retries.
    pub(crate) async fn settle_snapshots(&self) -> Result<()> {
        let unsettled =
            self.core.read(|tx| Ok(tx.scan::<UnsettledRow>(&(), None, UNSETTLED_MAX)?))?;
        let mut result = Ok(());
        for (id, UnsettledRow) in unsettled {
            // Continue after a failure, so that one snapshot does not block the others.
            result = result.and(self.settle_snapshot(id).await);
        }
        result
    }

    async fn settle_snapshot(&self, id: VolumeSnapshotId) -> Result<()> {
        let Some(row) = self.core.row::<SnapshotRow>(&id)? else { return Ok(()) };
        // Skip the snapshot if its volume is locked, because the operation that is taking it may
        // still be running.
        let Some(_op_guard) = self.ops.try_now(row.volume) else { return Ok(()) };
        let Some(row) = self.core.row::<SnapshotRow>(&id)? else { return Ok(()) };
        if let Some(group) = self.core.read(|tx| snapshots::group_in_progress(tx, id))? {
            self.core.propose(Command::DropGroup { group }).await?;
        } else if row.hidden && row.clones + row.rollbacks == 0 {
            self.core.propose(Command::ReapSnapshot { snapshot: id }).await?;
        } else if row.state == SnapshotState::Confirming {
            changed_snapshot(self.core.propose(Command::SealSnapshot { snapshot: id }).await?)?;
        }
        Ok(())
    }
}
