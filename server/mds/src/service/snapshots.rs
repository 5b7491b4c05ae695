//! Calls about snapshots, clones and rollback. Multi-command operations run in their own task,
//! under the volume's operation lock.

use super::quiesce::snapshot;
use super::{CallError, Core, RequestId, Result, names, volumes};
use crate::machine::command::{Command, VolumeInfo};
use crate::machine::row::{SnapshotRow, SnapshotState, UnsettledRow, VolumeRow};
use crate::machine::trash::TrashCommand;
use crate::machine::tx::Tx;
use crate::machine::{groups, info, layers, namespace, snapshots};
use crate::refusal::CommandRefusal;
use ogee_common::id::{VolumeId, VolumeSnapshotId};
use ogee_proto::mds;
use std::sync::Arc;
use std::time::Duration;

/// Maximum snapshots settled per round.
const UNSETTLED_MAX: usize = 64;
/// How long to wait for a snapshot's seal: ten heartbeats.
const READY_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs `work` to completion even if the caller is cancelled.
pub(super) async fn detached<T: Send + 'static>(
    work: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    tokio::spawn(work).await.unwrap_or(Err(CallError::Ending))
}

impl Core {
    pub(super) fn volume_at(&self, path: &str) -> Result<VolumeId> {
        self.read(|tx| Ok(namespace::volume(tx, path)?.0))
    }

    pub(crate) async fn create_snapshot(
        self: &Arc<Self>,
        id: RequestId,
        r: mds::CreateSnapshotRequest,
    ) -> Result<mds::Snapshot> {
        let path = names::path("path", &r.path)?;
        let name = names::snapshot(&r.name)?;
        self.lead().await?;
        let volume = self.volume_at(&path)?;
        let core = self.clone();
        let info = detached(async move {
            let op_guard = core.ops.wait(volume).await;
            core.snapshot_head(id, &op_guard, Some(&name)).await
        });
        Ok(info.await?.into())
    }

    pub(crate) async fn list_snapshots(
        &self,
        r: mds::ListSnapshotsRequest,
    ) -> Result<mds::ListSnapshotsReply> {
        let path = names::path("path", &r.path)?;
        self.lead().await?;
        let list = self.read(|tx| info::snapshots(tx, &path))?;
        Ok(mds::ListSnapshotsReply { snapshots: list.into_iter().map(Into::into).collect() })
    }

    pub(crate) async fn delete_snapshot(
        &self,
        id: RequestId,
        r: mds::DeleteSnapshotRequest,
    ) -> Result<mds::Empty> {
        let path = names::path("path", &r.path)?;
        let name = names::snapshot(&r.name)?;
        self.lead().await?;
        let _op_guard = self.ops.wait(self.volume_at(&path)?).await;
        self.propose_once(id, Command::DeleteSnapshot { path, name }).await?;
        Ok(mds::Empty {})
    }

    pub(crate) async fn clone_volume(
        self: &Arc<Self>,
        id: RequestId,
        r: mds::CloneVolumeRequest,
    ) -> Result<mds::Volume> {
        let path = names::path("path", &r.path)?;
        let named = names::optional_snapshot(&r.source_snapshot)?;
        let new_path = names::path("new path", &r.new_path)?;
        let owner = names::owner(&r.owner)?;
        let create_parents = r.create_parents;
        self.lead().await?;
        if let Some(done) = self.answered(id)? {
            return self.described(volumes::volume(done)?);
        }
        let volume = self.volume_at(&path)?;
        if let Some(name) = named {
            let snapshot = self.read(|tx| Ok(snapshots::named(tx, volume, &path, &name)?.0))?;
            self.wait_ready(snapshot).await?;
            let command = Command::CloneVolume { snapshot, new_path, owner, create_parents };
            return self.described(self.change_volume(id, command).await?);
        }
        // Check the name first, to avoid taking a useless snapshot.
        self.refuse_taken(&new_path)?;
        let core = self.clone();
        let info = detached(async move {
            let op_guard = core.ops.wait(volume).await;
            let hidden = core.snapshot_head(None, &op_guard, None).await?;
            core.wait_ready(hidden.id).await?;
            let command =
                Command::CloneVolume { snapshot: hidden.id, new_path, owner, create_parents };
            core.change_volume(id, command).await
        });
        self.described(info.await?)
    }

    fn refuse_taken(&self, path: &str) -> Result<()> {
        match self.volume_at(path) {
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
        self.wait_for_tasks("sealing the copysets", READY_TIMEOUT, ready).await
    }

    pub(crate) async fn rollback_volume(
        self: &Arc<Self>,
        id: RequestId,
        r: mds::RollbackVolumeRequest,
    ) -> Result<mds::Volume> {
        let path = names::path("path", &r.path)?;
        let name = names::snapshot(&r.snapshot)?;
        self.lead().await?;
        let core = self.clone();
        let info = detached(async move {
            if let Some(done) = core.answered(id)? {
                return core.finish_rollback(volumes::volume(done)?, r.detach).await;
            }
            let volume = core.volume_at(&path)?;
            let _op_guard = core.ops.wait(volume).await;
            let snapshot = core.read(|tx| Ok(snapshots::named(tx, volume, &path, &name)?.0))?;
            core.wait_ready(snapshot).await?;
            let row: VolumeRow = core.row(&volume)?.ok_or(CommandRefusal::VolumeGone)?;
            let ends = row.attached.filter(|_| r.detach).map(|a| a.epoch);
            let command = match core.trash_keeps_ms(&path)? {
                Some(keep_ms) => {
                    let rollback = TrashCommand::Rollback {
                        path: path.clone(),
                        snapshot: name,
                        ends,
                        keep_ms,
                    };
                    Command::Trash(rollback)
                }
                None => Command::RollbackVolume { path: path.clone(), snapshot: name, ends },
            };
            let done = core.change_volume(id, command).await;
            core.finish_rollback(done.map_err(|e| core.blame_client(&path, e))?, r.detach).await
        });
        self.described(info.await?)
    }

    /// Waits until no client that was detached, now or earlier, can write. Nobody can attach the
    /// volume before that.
    async fn finish_rollback(&self, info: VolumeInfo, detaches: bool) -> Result<VolumeInfo> {
        if detaches {
            self.clients.ended(info.id, info.epoch);
        }
        let fenced = |tx: &Tx<'_>| Ok(layers::is_fenced(tx, info.id)?.then_some(()));
        let what = "fencing the detached client (the rollback is done)";
        self.wait_for_tasks(what, READY_TIMEOUT, fenced).await?;
        Ok(info)
    }

    /// Settles snapshots that a previous leader or a failed operation left unfinished. After an
    /// error, the next round retries.
    pub(crate) async fn settle_snapshots(&self) -> Result<()> {
        let unsettled = self.read(|tx| Ok(tx.scan::<UnsettledRow>(&(), None, UNSETTLED_MAX)?))?;
        for (id, UnsettledRow) in unsettled {
            let Some(row) = self.row::<SnapshotRow>(&id)? else { continue };
            // An operation that is still taking the snapshot holds this lock.
            let Some(_op_guard) = self.ops.try_now(row.volume) else { continue };
            let Some(row) = self.row::<SnapshotRow>(&id)? else { continue };
            if row.hidden && row.clones + row.rollbacks == 0 {
                self.propose(Command::ReapSnapshot { snapshot: id }).await?;
            } else if let Some(group) = self.read(|tx| groups::in_progress(tx, id))? {
                self.propose(Command::DropGroup { group }).await?;
            } else if row.state == SnapshotState::Confirming {
                snapshot(self.propose(Command::SealSnapshot { snapshot: id }).await?)?;
            }
        }
        Ok(())
    }
}
