//! Snapshot services for backups: expires their temporary snapshots, and lists and arbitrates the
//! parents of clones.
//!
//! Renewals and claims are kept only in the leader's memory, because losing them cannot damage
//! data. At worst, a backup fails because its snapshot has expired, or two backups both hold a
//! claim and copy the same parent twice.

use crate::call::caller::Caller;
use crate::call::error::Result;
use crate::call::{convert, names};
use crate::core::Core;
use crate::memory::ops::VolumeOps;
use ogee_common::clock::{self, Instant};
use ogee_common::id::VolumeSnapshotId;
use ogee_common::limits::SNAPSHOT_GROUP_VOLUMES_MAX;
use ogee_common::name::{id_text, is_temporary_snapshot};
use ogee_mds_machine::command::Command;
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_mds_machine::service_tasks::rows::ServiceTaskRow;
use ogee_mds_machine::snapshots;
use ogee_mds_machine::snapshots::rows::{SnapshotRow, SnapshotState, TemporaryRow};
use ogee_proto::mds;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// How many runs of the leader's expiry job, one second apart, a temporary snapshot survives
/// without a renewal. Counting runs excludes the time without a leader, when nobody can renew.
const SILENT_ROUNDS_MAX: u32 = 60;
/// How long a claim lasts without a renewal.
const CLAIM_LASTS: Duration = Duration::from_secs(15);

#[derive(Default)]
pub(crate) struct BackupSnapshotsMemory {
    silent_rounds: BTreeMap<VolumeSnapshotId, u32>,
    claims: BTreeMap<VolumeSnapshotId, ParentClaim>,
}

struct ParentClaim {
    claimant: u64,
    renewed: Instant,
}

/// Expires temporary snapshots, and serves the calls about the parents of clones.
pub(crate) struct BackupSnapshots {
    pub(crate) core: Arc<Core>,
    pub(crate) ops: Arc<VolumeOps>,
    pub(crate) memory: Mutex<BackupSnapshotsMemory>,
}

impl BackupSnapshots {
    pub(crate) async fn list_clone_parents(
        &self,
        r: mds::SnapshotRequest,
    ) -> Result<mds::ListSnapshotsReply> {
        self.core.lead().await?;
        let caller = Caller::current();
        self.core.read(|tx| {
            let mut snapshots = vec![];
            for parent in snapshots::commands::clone_parents(tx, VolumeSnapshotId(r.snapshot))? {
                if !parent.shared && !caller.sees(tx, parent.volume)? {
                    break;
                }
                snapshots.push(convert::snapshot(parent));
            }
            Ok(mds::ListSnapshotsReply { snapshots })
        })
    }

    pub(crate) async fn claim_parent(
        &self,
        r: mds::ClaimParentRequest,
    ) -> Result<mds::ClaimParentReply> {
        self.core.lead().await?;
        let snapshot = VolumeSnapshotId(r.snapshot);
        self.core.row::<SnapshotRow>(&snapshot)?.ok_or(CommandRefusal::SnapshotGone)?;
        let claims = &mut self.memory.lock().claims;
        claims.retain(|_, claim| claim.renewed.elapsed() < CLAIM_LASTS);
        let granted = claims.get(&snapshot).is_none_or(|claim| claim.claimant == r.claimant);
        if granted && r.release {
            claims.remove(&snapshot);
        } else if granted {
            claims.insert(snapshot, ParentClaim { claimant: r.claimant, renewed: clock::now() });
        }
        Ok(mds::ClaimParentReply { granted })
    }

    pub(crate) async fn renew_snapshots(
        &self,
        r: mds::RenewSnapshotsRequest,
    ) -> Result<mds::Empty> {
        names::at_most(SNAPSHOT_GROUP_VOLUMES_MAX, "snapshots", r.snapshots.len())?;
        self.core.lead().await?;
        let caller = Caller::current();
        for id in r.snapshots.into_iter().map(VolumeSnapshotId) {
            if let Some(row) = self.core.row::<SnapshotRow>(&id)?
                && self.core.read(|tx| caller.sees(tx, row.volume))?
            {
                self.memory.lock().silent_rounds.remove(&id);
            }
        }
        Ok(mds::Empty {})
    }

    /// Deletes the temporary snapshots whose task has ended. Those without a task are deleted when
    /// the backup command has stopped renewing them.
    pub(crate) async fn expire_snapshots(&self) -> Result<()> {
        let all = BTreeMap::from_iter(self.core.rows::<TemporaryRow>()?);
        self.memory.lock().silent_rounds.retain(|id, _| all.contains_key(id));
        let mut result = Ok(());
        for (id, TemporaryRow { task }) in all {
            let is_needed = match task {
                Some(task) => {
                    self.core.row::<ServiceTaskRow>(&task)?.is_some_and(|row| row.state.is_open())
                }
                None => self.count_round(id) <= SILENT_ROUNDS_MAX,
            };
            if !is_needed {
                // Continue after a failure, so that one snapshot does not block the others.
                result = result.and(self.delete(id).await);
            }
        }
        result
    }

    fn count_round(&self, id: VolumeSnapshotId) -> u32 {
        *self.memory.lock().silent_rounds.entry(id).and_modify(|rounds| *rounds += 1).or_insert(1)
    }

    async fn delete(&self, id: VolumeSnapshotId) -> Result<()> {
        let row = self.core.row::<SnapshotRow>(&id)?;
        let Some(row) = row.filter(|row| is_temporary_snapshot(&row.name)) else {
            return Ok(());
        };
        if row.state == SnapshotState::Confirming {
            return Ok(());
        }
        let Some(_op_guard) = self.ops.try_now(row.volume) else { return Ok(()) };
        tracing::info!(target: "controlpath", volume = row.volume.0, snapshot = row.name, "deleting the snapshot of a backup that has ended");
        // Delete by name instead of by id, so that the snapshot survives if a user has just renamed
        // it in order to keep it.
        let command = Command::DeleteSnapshot { path: id_text(row.volume.0), name: row.name };
        self.core.propose(command).await.map(drop)
    }
}
