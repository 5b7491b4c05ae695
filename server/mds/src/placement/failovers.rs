//! The MDS as the arbiter of copysets with two replicas. It runs [`ogee_mds_planners::failover`] on
//! each heartbeat, so a replica that asks to continue alone gets its grant in the reply to the same
//! heartbeat.
//!
//! Invariant: a chunkserver is told only of grants that are committed.

use super::reach::ReachProbes;
use crate::call::error::Result;
use crate::core::Core;
use crate::memory::liveness::Liveness;
use crate::memory::reported_logs::ReportedLogs;
use crate::nodes::watch::NodeWatch;
use ogee_common::id::{ChunkserverId, CopysetId};
use ogee_common::sim::{self, InjectedBug};
use ogee_mds_machine::Step;
use ogee_mds_machine::chunkservers::maintenance;
use ogee_mds_machine::chunkservers::rows::{ChunkserverRow, MaintenanceRow, NodeMarksRow};
use ogee_mds_machine::command::Command;
use ogee_mds_machine::placement;
use ogee_mds_machine::placement::failover::{FailoverChange, FailoverStep};
use ogee_mds_machine::placement::rows::{CopysetRow, FailoverRow, PoolRow, ReplicaRow};
use ogee_mds_machine::tx::Tx;
use ogee_mds_planners::failover::{PairState, Partner, Reach};
use ogee_mds_planners::health::SILENCE_MAX;
use ogee_proto::mds::{self, CopysetReport};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// A chunkserver gets its votes back only after it has been up for this long. Otherwise one that
/// keeps crashing would pause guest IO again and again.
const RETURN_AFTER: Duration = Duration::from_secs(3);
/// A disk whose log write has waited this long may be hung. Its replicas are then not chosen to
/// continue alone unless they ask.
const FLUSH_WAIT_MAX: Duration = Duration::from_secs(1);

/// Decides which replica continues alone, and orders the other one to be added back later.
pub(crate) struct Failovers {
    pub(crate) core: Arc<Core>,
    pub(crate) live: Arc<Liveness>,
    pub(crate) logs: Arc<ReportedLogs>,
    pub(crate) watch: Arc<NodeWatch>,
    pub(crate) probes: ReachProbes,
}

/// How many sole replicas each zone has.
type SolesByZone = BTreeMap<String, usize>;

fn soles_by_zone(tx: &Tx<'_>) -> Step<SolesByZone> {
    let mut counts = SolesByZone::new();
    for (id, _) in tx.all::<FailoverRow>()? {
        if let [sole] = placement::voters(tx, id, &tx.expect(&id)?)?[..] {
            *counts.entry(tx.expect::<ChunkserverRow>(&sole.chunkserver)?.zone).or_default() += 1;
        }
    }
    Ok(counts)
}

/// The rows of a report's copyset. `None` unless the copyset has failed over, or `may_need` says
/// that it may need to.
fn state_of(tx: &Tx<'_>, report: &CopysetReport, may_need: bool) -> Step<Option<PairState>> {
    let id = CopysetId(report.copyset);
    let failover = tx.get::<FailoverRow>(&id)?;
    if failover.is_none() && !may_need {
        return Ok(None);
    }
    let Some(row) = tx.get::<CopysetRow>(&id)? else { return Ok(None) };
    let wanted = tx.expect::<PoolRow>(&row.pool)?.replicas;
    Ok(Some(PairState { id, row, wanted, moving: tx.get(&id)?, failover }))
}

/// How long the probes from a heartbeat's sender to this disk have failed, if they do.
fn cut_for(r: &mds::HeartbeatRequest, disk: &ChunkserverRow) -> Option<Duration> {
    let link = r.broken_links.iter().find(|link| link.addr == disk.addr);
    link.map(|link| Duration::from_secs(link.seconds))
}

impl Failovers {
    /// Commits the failovers that a heartbeat begins or ends.
    pub(crate) async fn take_reports(&self, r: &mds::HeartbeatRequest) -> Result<()> {
        let term = self.core.log.lead().borrow().term;
        let is_checked = self.watch.is_checked(term);
        let commands = self.core.read(|tx| {
            let may_grant = is_checked || !tx.has::<NodeMarksRow>(&())?;
            let mut commands = vec![];
            let mut changes = vec![];
            let mut soles = None;
            let may_stand_in = !r.broken_links.is_empty()
                && Duration::from_micros(r.flush_wait_micros) < FLUSH_WAIT_MAX;
            for report in &r.copysets {
                // A report of a failed replica counts as a request too, because a partner that has
                // lost entries still answers Raft heartbeats, and so causes no stall.
                let asks =
                    report.stalled_ms > 0 || r.failed.iter().any(|f| f.copyset == report.copyset);
                let Some(state) = state_of(tx, report, asks || may_stand_in)? else { continue };
                let may_need = asks || state.failover.is_none();
                let own = state.replica(report.replica);
                let Some(own) = own.filter(|own| own.chunkserver.0 == r.chunkserver) else {
                    continue;
                };
                commands.extend(state.end_of_move(report));
                let mut step = state.review(report);
                if may_need && may_grant && let Some(grant) = state.grant(report) {
                    let soles = match &mut soles {
                        Some(known) => known,
                        unknown => unknown.insert(soles_by_zone(tx)?),
                    };
                    if self.gives_up_partner(tx, r, &state, own, soles)? {
                        step = Some(grant);
                    }
                }
                let conf_epoch = state.row.conf_epoch;
                let change = |step| FailoverChange { copyset: state.id, conf_epoch, step };
                changes.extend(step.map(change));
            }
            for FailoverChange { copyset, step, .. } in &changes {
                if *step == FailoverStep::End {
                    tracing::info!(target: "controlpath", %copyset, "all replicas are current");
                } else {
                    tracing::warn!(target: "controlpath", %copyset, ?step, "one replica continues alone");
                }
            }
            commands.extend((!changes.is_empty()).then_some(Command::Failover(changes)));
            Ok(commands)
        })?;
        for command in commands {
            self.core.propose(command).await?;
        }
        Ok(())
    }

    /// Whether its own chunkserver or its partner's reports the replica as damaged.
    fn is_damaged(&self, state: &PairState, replica: ReplicaRow) -> bool {
        let reporters = state.row.replicas.iter().chain([&replica]);
        let mut all = reporters.filter_map(|member| self.live.vitals(member.chunkserver).0);
        all.any(|vitals| vitals.failed.contains(&replica.replica))
    }

    fn gives_up_partner(
        &self,
        tx: &Tx<'_>,
        r: &mds::HeartbeatRequest,
        state: &PairState,
        own: ReplicaRow,
        soles: &SolesByZone,
    ) -> Step<bool> {
        let sets = self.logs.voters(own);
        let needs_own =
            |set: &mds::VoterSet| set.replicas.len() <= 2 && set.replicas.contains(&own.replica.0);
        if !sets.iter().all(needs_own) || self.is_damaged(state, own) {
            return Ok(false);
        }
        let stalled = |of| self.live.replica_facts(&of).unwrap_or_default().stalled;
        let rank = |disk: &ChunkserverRow, id: ChunkserverId| {
            (soles.get(&disk.zone).copied(), Reverse((disk.zone.clone(), id)))
        };
        let own_disk: ChunkserverRow = tx.expect(&own.chunkserver)?;
        let own_rank = rank(&own_disk, own.chunkserver);
        for &id in sets.iter().flat_map(|set| &set.replicas).filter(|id| **id != own.replica.0) {
            // This voter is no longer a member. It may have been retired just as it got its vote
            // back.
            let Some(other) = state.replica(id) else { return Ok(state.failover.is_some()) };
            let disk: ChunkserverRow = tx.expect(&other.chunkserver)?;
            let (vitals, silent) = self.live.vitals(other.chunkserver);
            // A new MDS leader has not heard from the partner's chunkserver yet. Give it time to
            // report, because it may also ask to continue alone, or reveal that the metadata is
            // outdated.
            if vitals.is_none() && silent < SILENCE_MAX {
                continue;
            }
            let cut = cut_for(r, &disk);
            let waited = stalled(own);
            // If both replicas seem to be running, the fault may lie with either, so probe both.
            let is_disputed = if waited.is_zero() { cut.is_some() } else { silent < waited };
            let [own_reach, reach] = match is_disputed && state.failover.is_none() {
                true => [&own_disk, &disk].map(|it| self.probes.reach(&self.core.nodes, &it.addr)),
                false => [Reach::Unknown; 2],
            };
            let partner = Partner {
                silent,
                stalled: stalled(other),
                is_damaged: self.is_damaged(state, other),
                is_new: !other.created,
                in_maintenance: tx.has::<MaintenanceRow>(&disk.host)?,
                is_shutdown: state.failover.is_none()
                    && maintenance::is_shutting_down(tx, &own_disk.host)?,
                is_preferred: state.failover.is_none() && rank(&disk, other.chunkserver) > own_rank,
                cut_for: cut.unwrap_or_default(),
                reach,
                own_reach,
            };
            if partner.is_given_up(waited) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Adds to a heartbeat reply the open grants, and the orders that bring stale members back into
    /// their groups.
    pub(crate) fn add_orders(
        &self,
        tx: &Tx<'_>,
        r: &mds::HeartbeatRequest,
        reply: &mut mds::HeartbeatReply,
    ) -> Step<()> {
        for report in &r.copysets {
            let Some(state) = state_of(tx, report, false)? else { continue };
            let &CopysetReport { copyset, replica, .. } = report;
            if let Some(FailoverRow { sole: Some(sole), term, .. }) = state.failover
                && (sole.0 == replica || sim::injected(InjectedBug::DoubleFailover))
                && report.term <= term
            {
                reply.failovers.push(mds::Failover { copyset, replica, term });
            }
            if report.leader != r.chunkserver || state.moving.is_some() {
                continue;
            }
            let order = |replica, chunkserver, cancel| {
                let added = Some(mds::Replica { replica, chunkserver, ..Default::default() });
                mds::MoveOrder { copyset, added, cancel, ..Default::default() }
            };
            if let Some(stray) = state.stray(report) {
                reply.moves.push(order(stray.0, 0, true));
            } else if let Some(stale) = state.returning(report)
                && (!report.learners.contains(&stale.replica.0)
                    || (self.may_vote(&state, stale)
                        && cut_for(r, &tx.expect(&stale.chunkserver)?).is_none()))
            {
                reply.moves.push(order(stale.replica.0, stale.chunkserver.0, false));
            }
        }
        Ok(())
    }

    /// Whether a stale member keeps up well enough to vote again, which makes writes wait for it.
    fn may_vote(&self, state: &PairState, stale: ReplicaRow) -> bool {
        self.live.replica_facts(&stale).is_some_and(|facts| facts.is_current() && facts.can_lead())
            && !self.is_damaged(state, stale)
            && self.live.steady(RETURN_AFTER).contains(&stale.chunkserver)
    }
}
