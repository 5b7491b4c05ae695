//! Group snapshots: quiesce every attached client, commit all snapshots in one command, release the
//! clients, confirm. Runs on the leader, under the operation locks of all the volumes.
//!
//! ```text
//!   all quiesce, or nobody is attached ─> CreateGroup ─────────────> release ─> ConfirmGroup
//!   one does not quiesce ───────────────> CreateGroup ─> its seal ─> release ─> ConfirmGroup
//!   two do not quiesce ────────────────────────────────────────────> release: refused
//!   a quiesce broke, or a volume changed, before the end ──────────> release ─> DropGroup, retry
//! ```
//!
//! [`ogee_mds_machine::snapshots::groups`] explains why the group snapshot is exact. Invariants:
//! - Quiesces last until the commit and, if a client was bypassed, until its seal is done. The
//!   group is confirmed only if no quiesce broke before then. All clients are released, even on
//!   failure.
//! - Locks are taken in volume id order, so two groups cannot deadlock.
//! - If the leader dies before it confirms, the next leader's `leader_tasks` or the next snapshot
//!   of one of the volumes drops the group. An unfinished group is never mistaken for a complete
//!   one.

use super::calls::{detached, refuse_twice};
use super::quiesce::{ATTEMPTS, Quiesced, Quiescer};
use crate::call::error::{CallError, Result};
use crate::call::{convert, names};
use crate::core::{Core, RequestId};
use crate::memory::client_registry::ClientRegistry;
use crate::memory::ops::{VolumeOpGuard, VolumeOps};
use futures_util::future::join_all;
use ogee_common::clock::{self, Instant};
use ogee_common::id::{SnapshotGroupId, VolumeId, VolumeSnapshotId};
use ogee_common::limits::{QUIESCE_RELEASE_AFTER, QUIESCE_TIMEOUT};
use ogee_common::name::id_text;
use ogee_mds_machine::attach;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::outcome::{CommandOutcome, SnapshotInfo};
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_mds_machine::snapshots::groups;
use ogee_mds_machine::snapshots::groups::GroupPart;
use ogee_mds_machine::snapshots::rows::Consistency;
use ogee_mds_machine::tx::Tx;
use ogee_proto::mds;
use std::sync::Arc;

#[derive(Debug, Clone)]
struct GroupVolume {
    volume: VolumeId,
    path: String,
    name: String,
}

/// An attached client and its quiesce, if it acknowledged one.
#[derive(Debug, Clone, Copy)]
struct GroupClient {
    volume: VolumeId,
    quiesced: Option<Quiesced>,
}

type Group = (SnapshotGroupId, Vec<SnapshotInfo>);

fn group(outcome: CommandOutcome) -> Result<Group> {
    match outcome {
        CommandOutcome::Group { group, snapshots } => Ok((group, snapshots)),
        _ => Err(CallError::OTHER_OUTCOME),
    }
}

/// Whether an immediate retry may succeed, because a volume or client changed concurrently. If a
/// volume is gone, the retry reports which one.
fn may_start_again(error: &CallError) -> bool {
    let changed =
        |r: &CommandRefusal| matches!(r, CommandRefusal::Moved { .. } | CommandRefusal::VolumeGone);
    matches!(error, CallError::QuiesceBroken) || error.is_refusal(changed)
}

/// Takes snapshots of several volumes at one consistency point.
pub(crate) struct SnapshotGroups {
    pub(crate) core: Arc<Core>,
    pub(crate) clients: Arc<ClientRegistry>,
    pub(crate) ops: Arc<VolumeOps>,
    pub(crate) quiescer: Arc<Quiescer>,
}

impl SnapshotGroups {
    pub(crate) async fn create_snapshot_group(
        self: &Arc<Self>,
        request: RequestId,
        r: mds::CreateSnapshotGroupRequest,
    ) -> Result<mds::SnapshotGroup> {
        let members = names::group(&r.members)?;
        self.core.lead().await?;
        let wanted = members.into_iter().map(|(path, name)| {
            let volume = self.core.volume_at(&path)?;
            Ok(GroupVolume { volume, path, name })
        });
        let wanted = wanted.collect::<Result<Vec<_>>>()?;
        refuse_twice(wanted.iter().map(|w| (w.volume, &w.path)))?;
        let this = self.clone();
        let taken = detached(async move {
            let mut volumes: Vec<VolumeId> = wanted.iter().map(|w| w.volume).collect();
            volumes.sort();
            let mut turns = vec![];
            for volume in &volumes {
                turns.push(this.ops.wait(*volume).await);
            }
            this.snapshot_group(request, &wanted, &turns).await
        });
        let (group, snapshots) = taken.await?;
        let snapshots = snapshots.into_iter().map(convert::snapshot).collect();
        Ok(mds::SnapshotGroup { group: group.0, snapshots })
    }

    /// Takes hidden snapshots of the locked volumes. The caller must make something refer to the
    /// snapshots before it releases the locks, or the leader deletes them.
    pub(crate) async fn take_hidden(
        &self,
        turns: &[VolumeOpGuard],
    ) -> Result<Vec<VolumeSnapshotId>> {
        let hidden = |volume| GroupVolume { volume, path: id_text(volume.0), name: String::new() };
        let wanted = Vec::from_iter(turns.iter().map(VolumeOpGuard::volume).map(hidden));
        let (_, snapshots) = self.snapshot_group(None, &wanted, turns).await?;
        Ok(snapshots.iter().map(|snapshot| snapshot.id).collect())
    }

    async fn snapshot_group(
        &self,
        request: RequestId,
        wanted: &[GroupVolume],
        turns: &[VolumeOpGuard],
    ) -> Result<Group> {
        let mut attempts = ATTEMPTS;
        let until = clock::now() + QUIESCE_RELEASE_AFTER;
        loop {
            self.core.lead().await?;
            self.quiescer.drop_leftovers(turns).await?;
            // A cached answer means that an earlier attempt of this request was confirmed. Any
            // unconfirmed attempt has just been dropped.
            if let Some(confirmed) = self.core.answered(request)? {
                return group(confirmed);
            }
            attempts -= 1;
            match self.group_once(request, wanted).await {
                Err(e) if attempts > 0 && clock::now() < until && may_start_again(&e) => {
                    tracing::debug!(target: "controlpath", error = %e, "the group starts again");
                }
                other => return other,
            }
        }
    }

    async fn group_once(&self, request: RequestId, wanted: &[GroupVolume]) -> Result<Group> {
        let mut parts = vec![];
        for GroupVolume { volume, path, name } in wanted {
            let missing = || CommandRefusal::NoSuchVolume { path: path.clone() };
            let expected =
                self.core.read(|tx| attach::expected(tx, &tx.get(volume)?.ok_or_else(missing)?))?;
            let volume = *volume;
            let name = name.clone();
            parts.push(GroupPart { volume, name, expected, consistency: Consistency::Detached });
        }
        let attached = parts.iter().filter_map(|p| Some((p.volume, p.expected.attached?)));
        let clients = join_all(attached.map(|(volume, epoch)| async move {
            GroupClient { volume, quiesced: self.quiescer.quiesce_client(volume, epoch).await }
        }));
        let clients = clients.await;
        let attached = parts.iter_mut().filter(|p| p.expected.attached.is_some());
        for (part, client) in attached.zip(&clients) {
            part.consistency = if client.quiesced.is_some() {
                Consistency::Quiesced
            } else {
                Consistency::Bypassed
            };
        }
        let committed = self.commit_group(wanted, parts, &clients).await;
        // Release the clients even if the commit failed.
        for client in &clients {
            self.let_go(client.volume);
        }
        self.end_group(request, committed?).await
    }

    /// Commits the group and waits until the consistency point is reached. All but a bypassed
    /// client stay quiesced throughout.
    async fn commit_group(
        &self,
        wanted: &[GroupVolume],
        parts: Vec<GroupPart>,
        clients: &[GroupClient],
    ) -> Result<CommittedGroup> {
        let bypassed: Vec<VolumeId> =
            clients.iter().filter(|c| c.quiesced.is_none()).map(|c| c.volume).collect();
        if bypassed.len() > 1 {
            let of = |w: &&GroupVolume| bypassed.contains(&w.volume);
            return Err(CallError::Unreachable {
                volumes: wanted.iter().filter(of).map(|w| w.path.clone()).collect(),
            });
        }
        let (group, _) = group(self.core.propose(Command::CreateGroup { parts }).await?)?;
        let Some(bypassed) = bypassed.first() else {
            return Ok(CommittedGroup { group, sound: self.all_quiesced(clients) });
        };
        // The bypassed client is not quiesced, so send it the new seq right away.
        self.let_go(*bypassed);
        let latest = clock::now() + (QUIESCE_RELEASE_AFTER - QUIESCE_TIMEOUT);
        let until = clients
            .iter()
            .filter_map(|c| c.quiesced)
            .map(Quiesced::lasts_until)
            .fold(latest, Instant::min);
        let limit = until.saturating_duration_since(clock::now());
        let what = "sealing off a client that does not answer, while the others are quiesced,";
        let sealed = |tx: &Tx<'_>| Ok(groups::bypassed_are_sealed(tx, group)?.then_some(()));
        if let Err(error) = self.core.wait_for_tasks(what, limit, sealed).await {
            self.drop_group(group).await;
            return Err(error);
        }
        Ok(CommittedGroup { group, sound: self.all_quiesced(clients) })
    }

    async fn end_group(&self, request: RequestId, committed: CommittedGroup) -> Result<Group> {
        let CommittedGroup { group: id, sound } = committed;
        if !sound {
            self.drop_group(id).await;
            return Err(CallError::QuiesceBroken);
        }
        let confirmed = self.core.propose_once(request, Command::ConfirmGroup { group: id }).await;
        if matches!(confirmed, Err(CallError::Refused(_))) {
            self.drop_group(id).await;
        }
        group(confirmed?)
    }

    /// Whether every acknowledged quiesce is still unbroken. Ignores a bypassed client.
    fn all_quiesced(&self, clients: &[GroupClient]) -> bool {
        let mut quiesces = clients.iter().filter_map(|c| Some((c.volume, c.quiesced?)));
        quiesces.all(|(volume, h)| {
            self.clients.is_quiesced(volume, h.token) && clock::now() < h.lasts_until()
        })
    }

    fn let_go(&self, volume: VolumeId) {
        self.clients.release(volume, || self.core.current(volume));
    }

    /// Deletes an unconfirmed group snapshot. If this fails, the leader's background job deletes it
    /// later.
    async fn drop_group(&self, group: SnapshotGroupId) {
        if let Err(error) = self.core.propose(Command::DropGroup { group }).await {
            tracing::info!(target: "controlpath", %group, error = %error, "a group is left to be dropped later");
        }
    }
}

/// A committed group.
#[derive(Debug, Clone, Copy)]
struct CommittedGroup {
    group: SnapshotGroupId,
    /// Every quiesce was unbroken until the consistency point.
    sound: bool,
}
