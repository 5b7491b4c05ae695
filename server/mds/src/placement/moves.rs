//! Marks lost chunkservers out and drives replica moves.
//!
//! The leader plans once a second ([`Moves::manage_replicas`], [`ogee_mds_planners::rebuild`]); the
//! rest happens in heartbeats. The MDS tells the target to create a replica, and the copyset's
//! leader to add it and remove the old one. It then adopts the membership that this leader reports
//! as committed. Any step may be repeated or lost. Invariant: the MDS orders a replica deleted only
//! if the rows show it as replaced or being rebuilt in place. Unknown replicas are kept and listed.

use super::view::Views;
use crate::call::convert::{self, count_of};
use crate::call::error::{CallError, Result};
use crate::call::names;
use crate::core::Core;
use crate::memory::liveness::Liveness;
use ogee_common::id::{ChunkserverId, CopysetId, ReplicaId};
use ogee_common::{clock, sim};
use ogee_mds_machine::Step;
use ogee_mds_machine::chunkservers::disks::DiskCommand;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::placement;
use ogee_mds_machine::placement::moves::{ReplicaStatus, replica_status};
use ogee_mds_machine::placement::rows::{
    CopysetRow, MoveRow, MoveState, OutReason, OutRow, RebalanceLimitRow, ReplicaRow,
};
use ogee_mds_machine::tx::Tx;
use ogee_mds_planners::balance;
use ogee_mds_planners::health::HealthFacts;
use ogee_mds_planners::rebalance::Transfer;
use ogee_mds_planners::rebuild::{ClusterView, MoveAction};
use ogee_proto::mds::{self, Empty};
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The lowest limit for moves of replicas. Below it, a move may never catch up with guests' writes.
const MOVE_BYTES_PER_SECOND_MIN: u64 = 1 << 20;

#[derive(Default)]
pub(crate) struct MoveMemory {
    /// The new replica of each copyset's latest move, and when this process first saw it.
    seen: Mutex<HashMap<CopysetId, (Option<ReplicaId>, clock::Instant)>>,
    /// Each move's share of the operator's limit, in bytes per second; 0 means no limit.
    limit: AtomicU64,
}

/// Moves replicas and leaders between chunkservers.
pub(crate) struct Moves {
    pub(crate) core: Arc<Core>,
    pub(crate) live: Arc<Liveness>,
    pub(crate) views: Arc<Views>,
    /// A chunkserver that is silent for this long is marked out.
    pub(crate) rebuild_after: Duration,
    pub(crate) memory: MoveMemory,
}

impl Moves {
    /// Marks silent chunkservers out and returning ones in, then starts and cancels moves.
    pub(crate) async fn manage_replicas(&self) -> Result<()> {
        let mut view = self.views.view()?;
        let out: HashMap<_, _> = self.core.rows::<OutRow>()?.into_iter().collect();
        let ids: Vec<ChunkserverId> = view.chunkservers.keys().copied().collect();
        let mut result = Ok(());
        for id in ids {
            let (_, silent) = self.live.vitals(id);
            let up = self.live.is_up(id);
            let reason = match out.get(&id).map(|row| row.reason) {
                Some(OutReason::Silent) if up && self.live.heard_of(id) => None,
                None if !up && silent >= self.rebuild_after && view.may_give_up(id) => {
                    Some(OutReason::Silent)
                }
                _ => continue,
            };
            tracing::warn!(target: "controlpath", chunkserver = %id, out = reason.is_some(), "a chunkserver is given up or taken back");
            match self.core.propose(Command::SetOut { chunkserver: id, reason }).await {
                // The refused command changed nothing, so the view is still valid and the rebuilds
                // of other disks can continue.
                Err(error @ CallError::Refused(_)) => {
                    result = Err(error);
                    continue;
                }
                other => drop(other?),
            }
            if let Some(known) = view.chunkservers.get_mut(&id) {
                known.out = reason.is_some();
            }
        }
        // Plan on a blocking thread, because after the loss of a zone it tries every disk for every
        // copyset.
        let planning = sim::spawn_blocking(move || {
            let mut actions = view.plan();
            if actions.is_empty() {
                actions.extend(view.rebalance());
            }
            let growth = if actions.is_empty() { view.growth() } else { None };
            (view, actions, growth)
        });
        let (view, actions, growth) = planning.await.map_err(|_| CallError::Ending)?;
        let limit = self.core.row::<RebalanceLimitRow>(&())?;
        // While any copyset lacks replicas, lift the limit for all moves, because rebuilds may be
        // waiting for their slots.
        let limit = limit.filter(|_| !view.lacks_replicas()).map_or(0, |row| row.0);
        let moves = (view.moves.len() + actions.len()).max(1);
        self.memory.limit.store(limit / moves as u64, Ordering::Relaxed);
        let command_of = |action: MoveAction| match action {
            MoveAction::Start { copyset, conf_epoch, removed, to } => {
                Command::StartMove { copyset, conf_epoch, removed, to }
            }
            MoveAction::Remove { copyset, conf_epoch, removed } => {
                Command::StartRemoval { copyset, conf_epoch, removed }
            }
            MoveAction::Cancel { copyset, added } => Command::CancelMove { copyset, added },
        };
        for command in actions.into_iter().map(command_of).chain(growth.map(Command::Pool)) {
            tracing::info!(target: "controlpath", ?command, "replica move");
            match self.core.propose(command).await {
                // A refusal means that the plan was stale. The next round plans again.
                Ok(_) | Err(CallError::Refused(_)) => {}
                Err(error) => return Err(error),
            }
        }
        result
    }

    /// Requests leadership transfers to even out the number of leaders per chunkserver.
    pub(crate) fn balance_leads(&self, health: &HealthFacts) {
        let mut leads: Vec<_> =
            health.copysets.iter().filter_map(|c| health.succession(c)).collect();
        for led in leads.iter_mut().filter(|led| self.live.was_asked(led.copyset)) {
            led.heirs.clear();
        }
        let capacity = |id: &ChunkserverId| Some((*id, self.live.vitals(*id).0?.capacity_bytes));
        let orders = balance::plan(&leads, &health.disks.keys().filter_map(capacity).collect());
        for order in &orders {
            tracing::info!(target: "controlpath", ?order, "a lead is to change hands");
        }
        self.live.ask_hand_overs(orders);
    }

    /// Ends the moves whose copyset leader reports the final membership. Cancels a rebuild in place
    /// whose old replica works again, because an operator accepted it.
    pub(crate) async fn settle_moves(
        &self,
        id: ChunkserverId,
        reports: &[mds::CopysetReport],
    ) -> Result<()> {
        let failed = self.live.vitals(id).0.map(|vitals| vitals.failed).unwrap_or_default();
        let commands = self.core.read(|tx| {
            let mut commands = vec![];
            for report in reports {
                let copyset = CopysetId(report.copyset);
                let Some(moving) = tx.get::<MoveRow>(&copyset)? else { continue };
                let replica = ReplicaId(report.replica);
                let works_again = moving.removed == Some(replica) && !failed.contains(&replica);
                if let Some(added) = moving.added.filter(|added| added.chunkserver == id)
                    && works_again
                    && moving.state == MoveState::Adding
                {
                    commands.push(Command::CancelMove { copyset, added: added.replica });
                } else if report.leader == id.0 && !report.voters.is_empty() {
                    let row: CopysetRow = tx.expect(&copyset)?;
                    commands.extend(settled(copyset, &row, &moving, report));
                }
            }
            Ok(commands)
        })?;
        for command in commands {
            tracing::info!(target: "controlpath", ?command, "replica move ends");
            self.core.propose(command).await?;
        }
        Ok(())
    }

    /// Whether a majority of the copyset, not counting the replica being replaced, has sent healthy
    /// heartbeats since the move began. The planner's view is not enough, because a chunkserver
    /// still counts as up for some seconds after it has died, or after the MDS has started.
    fn majority_outlived(&self, id: CopysetId, voters: &[ReplicaRow], moving: &MoveRow) -> bool {
        // Measure the move's age locally, because the date in the row may come from another host's
        // clock.
        let new = (moving.added.map(|added| added.replica), clock::now());
        let seen = self.memory.seen.lock().get(&id).copied();
        let seen = seen.filter(|(replica, _)| *replica == new.0).unwrap_or(new);
        self.memory.seen.lock().insert(id, seen);
        let age = seen.1.elapsed();
        let works = |r: &&ReplicaRow| {
            let (vitals, silent) = self.live.vitals(r.chunkserver);
            let room = self.live.replica_room(r);
            Some(r.replica) != moving.removed
                && (room.is_current || !room.is_full)
                && silent < age
                && self.live.is_up(r.chunkserver)
                && vitals.is_some_and(|vitals| !vitals.failed.contains(&r.replica))
        };
        2 * voters.iter().filter(works).count() > voters.len()
    }

    /// The part of a heartbeat reply that is about moves: `join`, `moves` and `drop`.
    pub(crate) fn move_orders(
        &self,
        tx: &Tx<'_>,
        id: ChunkserverId,
        hosted: &[(CopysetId, CopysetRow)],
        r: &mds::HeartbeatRequest,
        addrs: &HashMap<ChunkserverId, String>,
    ) -> Step<mds::HeartbeatReply> {
        let mut orders = mds::HeartbeatReply::default();
        let mut own: BTreeSet<(u32, u64)> = BTreeSet::new();
        let mut rebuilt: BTreeSet<(u32, u64)> = BTreeSet::new();
        for (copyset, row) in hosted {
            let voters = placement::voters(tx, *copyset, row)?;
            // A rebuild in place deletes the old replica first, and that may be the last copy. So
            // wait until a majority of the others has proved to be alive.
            let must_wait = |moving: &MoveRow| {
                moving.target() == Some(id)
                    && r.held.iter().any(|held| Some(ReplicaId(held.replica)) == moving.removed)
                    && (moving.state == MoveState::Cancelling
                        || !self.majority_outlived(*copyset, &voters, moving))
            };
            let moving = tx.get::<MoveRow>(copyset)?.filter(|moving| !must_wait(moving));
            let replaced =
                moving.as_ref().filter(|m| m.target() == Some(id)).and_then(|m| m.removed);
            rebuilt.extend(replaced.map(|replica| (copyset.0, replica.0)));
            let of_row = row.replicas.iter().filter(|r| r.chunkserver == id).map(|r| r.replica);
            own.extend(of_row.filter(|r| Some(*r) != replaced).map(|r| (copyset.0, r.0)));
            let Some(moving) = moving else { continue };
            if let Some(added) = moving.added.filter(|added| added.chunkserver == id) {
                own.insert((copyset.0, added.replica.0));
                if moving.state == MoveState::Adding {
                    let replica = added.replica.0;
                    let create = !added.created;
                    let bytes_per_second = self.memory.limit.load(Ordering::Relaxed);
                    let copyset = copyset.0;
                    orders.join.push(mds::Join { copyset, replica, create, bytes_per_second });
                }
            }
        }
        for copyset in r.copysets.iter().filter(|c| c.leader == id.0).map(|c| c.copyset) {
            let Some(moving) = tx.get::<MoveRow>(&CopysetId(copyset))? else { continue };
            let cancel = moving.state == MoveState::Cancelling;
            // Order the Raft leader to add the new replica only once that replica has been created,
            // because it could not respond before.
            if moving.added.is_none_or(|added| added.created) || cancel {
                let row: CopysetRow = tx.expect(&CopysetId(copyset))?;
                orders.moves.push(mds::MoveOrder {
                    copyset,
                    added: moving.added.map(|added| convert::replica(&added, addrs)),
                    removed: moving.removed.map_or(0, |removed| removed.0),
                    cancel,
                    members: row.replicas.iter().map(|r| r.replica.0).collect(),
                    conf_epoch: row.conf_epoch,
                });
            }
        }
        let mut orphans = vec![];
        for held in r.held.iter().filter(|held| !own.contains(&(held.copyset, held.replica))) {
            let copyset = CopysetId(held.copyset);
            let replica = ReplicaId(held.replica);
            let is_rebuilt = rebuilt.contains(&(held.copyset, held.replica));
            if is_rebuilt || replica_status(tx, copyset, replica)? == ReplicaStatus::Retired {
                orders.drop.push(*held);
                if !tx.has::<CopysetRow>(&copyset)? {
                    // The copyset was removed together with its pool.
                    self.live.forget_leader(copyset);
                }
            } else {
                orphans.push((copyset, replica));
            }
        }
        self.live.note_orphans(id, &orphans);
        Ok(orders)
    }

    /// Drains a chunkserver or takes it back, together with the others of its drive.
    pub(crate) async fn set_out(&self, r: mds::SetOutRequest) -> Result<Empty> {
        let named = ChunkserverId(names::id("chunkserver", r.chunkserver)?);
        let reason = r.out.then_some(OutReason::Asked);
        self.core.lead().await?;
        let mut all = vec![named];
        for id in self.core.read(|tx| placement::topology::on_drive_of(tx, named))? {
            let is_lost =
                self.core.row::<OutRow>(&id)?.is_some_and(|out| out.reason == OutReason::Lost);
            if id != named && !is_lost {
                all.push(id);
            }
        }
        if !r.out {
            // Clear the errors of all its chunkservers first, or any of them could mark the drive
            // out again at once.
            for &id in &all {
                self.core.propose(Command::Disk(DiskCommand::ClearErrors { id })).await?;
            }
        }
        for chunkserver in all {
            self.core.propose(Command::SetOut { chunkserver, reason }).await?;
        }
        Ok(Empty {})
    }

    pub(crate) async fn list_orphans(&self) -> Result<mds::OrphanList> {
        self.core.lead_even_if_outdated().await?;
        let orphan = |(chunkserver, copyset, replica): (ChunkserverId, CopysetId, ReplicaId)| {
            mds::Orphan { chunkserver: chunkserver.0, copyset: copyset.0, replica: replica.0 }
        };
        Ok(mds::OrphanList { orphans: self.live.orphans().into_iter().map(orphan).collect() })
    }

    pub(crate) async fn delete_orphan(&self, r: mds::Orphan) -> Result<Empty> {
        let chunkserver = ChunkserverId(names::id("chunkserver", r.chunkserver)?);
        let copyset = CopysetId(r.copyset);
        let replica = ReplicaId(r.replica);
        self.core.lead().await?;
        if !self.live.orphans().contains(&(chunkserver, copyset, replica)) {
            return Err(CallError::NoSuchOrphan { chunkserver, replica });
        }
        self.core.propose(Command::DeleteOrphan { chunkserver, copyset, replica }).await?;
        Ok(Empty {})
    }

    pub(crate) async fn limit_rebalance(&self, r: mds::LimitRebalanceRequest) -> Result<Empty> {
        let bytes_per_second = r.bytes_per_second;
        let is_valid = bytes_per_second == 0 || bytes_per_second >= MOVE_BYTES_PER_SECOND_MIN;
        names::require(is_valid, "limit", "at least 1MiB, or 0 for none")?;
        self.core.propose(Command::LimitRebalance { bytes_per_second }).await?;
        Ok(Empty {})
    }

    pub(crate) async fn pause_rebalance(&self, r: mds::PauseRebalanceRequest) -> Result<Empty> {
        self.core.propose(Command::PauseRebalance { paused: r.paused }).await?;
        Ok(Empty {})
    }

    pub(crate) async fn show_rebalance(&self) -> Result<mds::Rebalance> {
        self.core.lead_even_if_outdated().await?;
        let view = self.views.view()?;
        let preview = sim::spawn_blocking(move || (view.rebalance_preview(), view));
        let (planned, view) = preview.await.map_err(|_| CallError::Ending)?;
        let disk = |(id, replicas): (ChunkserverId, u64)| {
            let count = |of: fn(&Transfer) -> ChunkserverId| {
                planned.iter().filter(|t| of(t) == id).count() as u64
            };
            let room = view.chunkservers.get(&id).and_then(|c| c.room);
            mds::DiskShare {
                chunkserver: id.0,
                replicas,
                replicas_then: (replicas + count(|t| t.to)).saturating_sub(count(|t| t.from)),
                capacity_bytes: room.map_or(0, |r| r.capacity_bytes),
                free_bytes: room.map_or(0, |r| r.free_bytes),
            }
        };
        let step = |t: &Transfer| mds::Move {
            copyset: t.copyset.0,
            from: t.from.0,
            to: t.to.0,
            state: mds::MoveState::Planned.into(),
            bytes: t.bytes,
            ..mds::Move::default()
        };
        let limit = self.core.row::<RebalanceLimitRow>(&())?;
        Ok(mds::Rebalance {
            plan: planned.iter().map(step).collect(),
            limit_bytes_per_second: limit.map_or(0, |row| row.0),
            waits: view.rebalance_waits(),
            paused: view.rebalance_paused,
            disks: view.replicas_per_disk().into_iter().map(disk).collect(),
            moves: count_of(planned.len()),
            bytes: planned.iter().map(|t| t.bytes).sum(),
            running: count_of(view.moves.len()),
        })
    }

    pub(crate) async fn list_moves(self: &Arc<Self>) -> Result<mds::MoveList> {
        self.core.lead_even_if_outdated().await?;
        let view = self.views.view()?;
        let this = self.clone();
        sim::spawn_blocking(move || this.moves_of(&view)).await.map_err(|_| CallError::Ending)
    }

    pub(crate) fn moves_of(&self, view: &ClusterView) -> mds::MoveList {
        let sizes = view.sizes();
        let copysets: HashMap<_, _> = view.copysets.iter().map(|(id, row)| (id, row)).collect();
        let show =
            |(id, row): (&CopysetId, _)| self.show(*id, row, copysets.get(id).copied(), sizes(*id));
        let mut moves: Vec<mds::Move> = view.moves.iter().map(show).collect();
        moves.sort_by_key(|m| (m.started_unix_ms, m.copyset));
        for (id, row) in &view.copysets {
            moves.extend(row.replicas.iter().filter_map(|member| self.show_catch_up(*id, member)));
        }
        let queued = view.copysets.iter().map(|(id, row)| {
            let running = usize::from(view.moves.get(id).is_some_and(|m| m.added.is_some()));
            sizes(*id) * view.missing(row).saturating_sub(running) as u64
        });
        let loads = view.chunkservers.keys().filter_map(|id| self.live.load(*id));
        let rate = loads.map(|load| load.copy_rate).sum();
        mds::MoveList {
            waiting: count_of(view.waiting()),
            stranded: count_of(view.stranded()),
            bytes_left: moves.iter().map(|m| m.bytes - m.copied_bytes).chain(queued).sum(),
            bytes_per_second: if moves.is_empty() { 0 } else { rate },
            moves,
        }
    }

    /// `None` unless a member is fetching what it has missed.
    fn show_catch_up(&self, id: CopysetId, member: &ReplicaRow) -> Option<mds::Move> {
        let to = member.chunkserver;
        let copy = self.live.copy(to, member.replica);
        (copy.left_bytes > 0 && self.live.is_up(to)).then(|| mds::Move {
            copyset: id.0,
            to: to.0,
            started_unix_ms: clock::unix_ms().saturating_sub(copy.elapsed_ms),
            state: mds::MoveState::CatchingUp.into(),
            applied: self.live.applied(id, to),
            leader_applied: self.live.applied(id, self.live.leader(id).chunkserver),
            bytes: copy.copied_bytes.saturating_add(copy.left_bytes),
            copied_bytes: copy.copied_bytes,
            ..mds::Move::default()
        })
    }

    fn show(
        &self,
        id: CopysetId,
        row: &MoveRow,
        copyset: Option<&CopysetRow>,
        bytes: u64,
    ) -> mds::Move {
        let from = copyset
            .and_then(|c| c.replicas.iter().find(|r| Some(r.replica) == row.removed))
            .map_or(0, |r| r.chunkserver.0);
        let (state, bytes) = match (row.state, row.added.map(|added| added.created)) {
            (_, None) => (mds::MoveState::Removing, 0),
            (MoveState::Cancelling, _) => (mds::MoveState::Cancelling, bytes),
            (MoveState::Adding, Some(false)) => (mds::MoveState::Waiting, bytes),
            (MoveState::Adding, Some(true)) => (mds::MoveState::Copying, bytes),
        };
        let to = row.target().unwrap_or(ChunkserverId(0));
        let applied = |chunkserver| self.live.applied(id, chunkserver);
        let copy = row.added.map(|added| self.live.copy(to, added.replica)).unwrap_or_default();
        // Prefer the size that the receiving chunkserver reports to our own estimate.
        let bytes = match copy.left_bytes {
            0 => bytes,
            left => copy.copied_bytes.saturating_add(left),
        };
        mds::Move {
            bytes,
            copied_bytes: copy.copied_bytes.min(bytes),
            copyset: id.0,
            from,
            to: to.0,
            started_unix_ms: row.started_unix_ms,
            state: state.into(),
            applied: applied(to),
            leader_applied: applied(self.live.leader(id).chunkserver),
        }
    }
}

/// The command that ends a move, if the group has reached its final membership.
fn settled(
    copyset: CopysetId,
    row: &CopysetRow,
    moving: &MoveRow,
    report: &mds::CopysetReport,
) -> Option<Command> {
    let voters: BTreeSet<ReplicaId> = report.voters.iter().map(|v| ReplicaId(*v)).collect();
    let old: BTreeSet<ReplicaId> = row.replicas.iter().map(|r| r.replica).collect();
    let Some(ReplicaRow { replica: added, .. }) = moving.added else {
        // Check the epoch too, because a late report from before the group grew would show the same
        // voters.
        let conf_epoch = row.conf_epoch;
        let removed = *old.difference(&voters).next()?;
        let one_left = voters.is_subset(&old) && voters.len() + 1 == old.len();
        return (one_left && report.conf_epoch == conf_epoch).then_some(Command::FinishRemoval {
            copyset,
            conf_epoch,
            removed,
        });
    };
    if voters == moving.members_after(row).iter().map(|r| r.replica).collect() {
        // The group has committed the new membership. If the move was being cancelled, the
        // cancellation came too late, so finish it anyway.
        return Some(Command::FinishMove { copyset, added });
    }
    let gone = !report.learners.contains(&added.0);
    (moving.state == MoveState::Cancelling && voters == old && gone)
        .then_some(Command::EndMove { copyset, added })
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_common::id::PoolId;

    #[test]
    fn a_move_ends_when_the_group_says_so_and_not_before() {
        let copyset = CopysetId(7);
        let replica = |n: u64| ReplicaRow {
            replica: ReplicaId(n),
            chunkserver: ChunkserverId(1),
            created: true,
        };
        let row = CopysetRow {
            pool: PoolId(1),
            conf_epoch: 1,
            replicas: vec![replica(1), replica(2), replica(3)],
        };
        let moving = |state| MoveRow {
            removed: Some(ReplicaId(2)),
            added: Some(replica(9)),
            state,
            started_unix_ms: 0,
        };
        let report = |voters: &[u64], learners: &[u64]| mds::CopysetReport {
            voters: voters.to_vec(),
            learners: learners.to_vec(),
            ..mds::CopysetReport::default()
        };
        let added = ReplicaId(9);
        for state in [MoveState::Adding, MoveState::Cancelling] {
            let done = settled(copyset, &row, &moving(state), &report(&[1, 3, 9], &[]));
            assert_eq!(done, Some(Command::FinishMove { copyset, added }));
            assert_eq!(settled(copyset, &row, &moving(state), &report(&[1, 2, 3, 9], &[])), None);
            assert_eq!(settled(copyset, &row, &moving(state), &report(&[1, 2, 3], &[9])), None);
        }
        let adding = moving(MoveState::Adding);
        let cancelling = moving(MoveState::Cancelling);
        assert_eq!(settled(copyset, &row, &adding, &report(&[1, 2, 3], &[])), None);
        let ended = settled(copyset, &row, &cancelling, &report(&[1, 2, 3], &[]));
        assert_eq!(ended, Some(Command::EndMove { copyset, added }));

        let removal = MoveRow { added: None, ..adding };
        let after = |voters: &[u64], conf_epoch| {
            let report = mds::CopysetReport { conf_epoch, ..report(voters, &[]) };
            settled(copyset, &row, &removal, &report)
        };
        let done = Command::FinishRemoval { copyset, conf_epoch: 1, removed: ReplicaId(3) };
        assert_eq!(after(&[1, 2], 1), Some(done), "the move had named that one before");
        assert_eq!(after(&[1, 2], 0), None, "a report from before the order");
        assert_eq!(after(&[1, 2, 3], 1), None);
    }
}
