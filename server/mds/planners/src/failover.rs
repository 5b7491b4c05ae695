//! Decides which of two replicas continues alone, and when the copyset has both its voters again.
//! Pure. `docs/internals/two-replicas.md` explains why this is safe.
//!
//! Invariant: after one replica has been granted the right to continue alone, no other replica gets
//! a grant until a leader of a later term has reported that all members vote. Safety does not
//! depend on the timeouts and preferences here, which only decide how soon guest IO resumes.

use crate::health::SILENCE_MAX;
use ogee_common::id::{CopysetId, ReplicaId};
use ogee_common::sim::{self, InjectedBug};
use ogee_mds_machine::command::Command;
use ogee_mds_machine::placement::PAIR;
use ogee_mds_machine::placement::failover::FailoverStep;
use ogee_mds_machine::placement::rows::{CopysetRow, FailoverRow, MoveRow, MoveState, ReplicaRow};
use ogee_proto::mds::CopysetReport;
use std::collections::BTreeSet;
use std::time::Duration;

/// How long a replica waits for a partner that has stopped for maintenance.
const WAIT_FOR_STOPPED: Duration = Duration::from_secs(2);
/// How long it waits for a partner that is dead or cut off. This is longer than a restart or an
/// election takes.
const WAIT_FOR_ABSENT: Duration = Duration::from_secs(4);
/// How long it waits for a partner that sends heartbeats but does not ask to continue alone. Such a
/// partner is starting, or its disk hangs.
const WAIT_FOR_RUNNING: Duration = Duration::from_secs(7);
/// How long it waits if the MDS can reach the partner, but not the waiting replica. Clients
/// probably cannot reach the waiting replica either, so the partner gets time to be chosen first.
const WAIT_IF_OUT_OF_REACH: Duration = Duration::from_secs(12);
/// Granted terms are multiples of this. They are so far ahead of the current term that elections do
/// not reach them before the grant is used.
const TERM_STEP: u64 = 1024;

/// Whether large packets get from the MDS to a chunkserver and back, directly or through a relay.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Reach {
    #[default]
    Unknown,
    Reached,
    Missed,
}

/// What the MDS knows about the partner of a replica that asks to continue alone.
#[derive(Debug, Clone, Copy, Default)]
pub struct Partner {
    /// The age of the last heartbeat from the partner's chunkserver.
    pub silent: Duration,
    /// How long the partner has been waiting for the asking replica.
    pub stalled: Duration,
    pub is_damaged: bool,
    /// The partner's chunkserver has not created the replica yet.
    pub is_new: bool,
    pub in_maintenance: bool,
    /// The whole cluster is shutting down, so the asking replica is about to stop too. A failover
    /// would only make the partner stale.
    pub is_shutdown: bool,
    /// The partner is chosen if both replicas ask. All copysets must prefer the same host.
    pub is_preferred: bool,
    /// How long the probes from the asking replica to the partner have been failing.
    pub cut_for: Duration,
    pub reach: Reach,
    /// Whether the MDS can reach the asking replica.
    pub own_reach: Reach,
}

impl Partner {
    /// Whether a replica that has waited this long should continue without this partner.
    pub fn is_given_up(&self, waited: Duration) -> bool {
        // With a wrong MTU, the partner may still lead and send small packets, while no client
        // write reaches it. No replica is then waiting, so rely on the probes instead of on
        // `waited`.
        let is_out_of_reach = self.cut_for >= WAIT_FOR_ABSENT
            && (self.own_reach, self.reach) == (Reach::Reached, Reach::Missed)
            && !self.is_new;
        if self.is_shutdown {
            self.is_damaged
        } else if self.is_damaged || is_out_of_reach {
            true
        } else if self.silent >= SILENCE_MAX {
            waited >= if self.in_maintenance { WAIT_FOR_STOPPED } else { WAIT_FOR_ABSENT }
        } else if self.reach == Reach::Reached
            && self.own_reach != Reach::Reached
            && waited < WAIT_IF_OUT_OF_REACH
        {
            false
        } else if self.stalled >= WAIT_FOR_ABSENT {
            waited >= WAIT_FOR_ABSENT && !self.is_preferred
        } else {
            waited >= WAIT_FOR_RUNNING && !self.is_new
        }
    }
}

/// The rows about one copyset.
#[derive(Debug, Clone)]
pub struct PairState {
    pub id: CopysetId,
    pub row: CopysetRow,
    /// The number of replicas that its pool wants.
    pub wanted: u32,
    pub moving: Option<MoveRow>,
    pub failover: Option<FailoverRow>,
}

impl PairState {
    /// A member, or the replica that a move adds.
    pub fn replica(&self, id: u64) -> Option<ReplicaRow> {
        let added = self.moving.as_ref().and_then(|moving| moving.added);
        self.row.replicas.iter().copied().chain(added).find(|r| r.replica.0 == id)
    }

    /// The grant for a replica that has waited long enough for its partner. Returns `None` if the
    /// replica may be stale, or has not used its previous grant yet.
    pub fn grant(&self, report: &CopysetReport) -> Option<FailoverStep> {
        let replica = self.replica(report.replica)?.replica;
        let granted = match self.failover {
            None if self.wanted == PAIR => 0,
            // The pool wants more replicas, but the copyset still has only two. Allow a failover,
            // because adding the third may take hours.
            None if self.wanted > PAIR && self.row.replicas.len() == PAIR as usize => 0,
            Some(known) if known.sole == Some(replica) => {
                (report.term > known.term).then_some(known.term)?
            }
            Some(known) if sim::injected(InjectedBug::StaleFailover) => known.term,
            _ => return None,
        };
        let term = (report.term.max(granted) / TERM_STEP + 2).checked_mul(TERM_STEP)?;
        Some(FailoverStep::Grant { replica, term })
    }

    /// The copyset's failover, if the report comes from a later term than the failover's grant.
    fn failover_before(&self, report: &CopysetReport) -> Option<FailoverRow> {
        self.failover.filter(|known| report.term > known.term)
    }

    /// The step that follows from the committed membership in a leader's report: ending the
    /// failover, or recording one that the metadata has forgotten.
    pub fn review(&self, report: &CopysetReport) -> Option<FailoverStep> {
        let known = self.failover_before(report)?;
        let members: BTreeSet<u64> = self.row.replicas.iter().map(|r| r.replica.0).collect();
        if members == report.voters.iter().copied().collect() {
            // End the failover only when the sole replica is in this later term too, because it can
            // then no longer use its grant.
            let is_void = known.sole.is_none_or(|ReplicaId(sole)| {
                members.contains(&sole)
                    && (sole == report.replica || report.followers.contains(&sole))
            });
            return (is_void && self.stray(report).is_none()).then_some(FailoverStep::End);
        }
        match (known.sole, &report.voters[..]) {
            // The group has one voter, but the metadata has forgotten which. Record the failover
            // with a term that is already over, so that the grant permits nothing new.
            (None, &[only]) => {
                let replica = self.replica(only)?.replica;
                Some(FailoverStep::Grant { replica, term: report.term - 1 })
            }
            _ => None,
        }
    }

    /// The command that ends a replica move which a failover has interrupted or made unnecessary.
    pub fn end_of_move(&self, report: &CopysetReport) -> Option<Command> {
        let sole = self.failover_before(report)?.sole.filter(|sole| report.voters == [sole.0])?;
        let moving = self.moving.as_ref()?;
        let copyset = self.id;
        let has_left = |id: ReplicaId| !report.learners.contains(&id.0);
        match moving.added.map(|added| added.replica) {
            Some(added) if added == sole => Some(Command::FinishMove { copyset, added }),
            Some(added) => (moving.state == MoveState::Cancelling && has_left(added))
                .then_some(Command::EndMove { copyset, added }),
            None => {
                let stale = self.row.replicas.iter().map(|r| r.replica).filter(|id| *id != sole);
                let removed = stale.max_by_key(|id| has_left(*id))?;
                let conf_epoch = self.row.conf_epoch;
                let command = Command::FinishRemoval { copyset, conf_epoch, removed };
                (report.conf_epoch == conf_epoch).then_some(command)
            }
        }
    }

    /// A learner that is still in the group, although it has been replaced.
    pub fn stray(&self, report: &CopysetReport) -> Option<ReplicaId> {
        self.failover_before(report)?;
        report.learners.iter().copied().find(|id| self.replica(*id).is_none()).map(ReplicaId)
    }

    /// The stale member, if the leader that sent this report may add it back to the group.
    pub fn returning(&self, report: &CopysetReport) -> Option<ReplicaRow> {
        let sole = self.failover_before(report)?.sole?;
        self.row.replicas.iter().copied().find(|r| r.replica != sole && r.created)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_common::id::{ChunkserverId, PoolId};

    const GRANTED: u64 = 2 * TERM_STEP;

    fn replica(n: u32) -> ReplicaRow {
        ReplicaRow { replica: ReplicaId(n.into()), chunkserver: ChunkserverId(n), created: true }
    }

    fn whole() -> PairState {
        let replicas = vec![replica(1), replica(2)];
        let row = CopysetRow { pool: PoolId(1), conf_epoch: 0, replicas };
        PairState { id: CopysetId(1), row, wanted: 2, moving: None, failover: None }
    }

    fn failed_over(sole: Option<u64>) -> PairState {
        let row = FailoverRow { sole: sole.map(ReplicaId), term: GRANTED, since_unix_ms: 0 };
        PairState { failover: Some(row), ..whole() }
    }

    fn report(replica: u64, term: u64, voters: &[u64], learners: &[u64]) -> CopysetReport {
        let [voters, learners] = [voters, learners].map(<[u64]>::to_vec);
        CopysetReport { replica, term, voters, learners, ..Default::default() }
    }

    fn grant(replica: u64, term: u64) -> Option<FailoverStep> {
        Some(FailoverStep::Grant { replica: ReplicaId(replica), term })
    }

    #[test]
    fn only_a_replica_that_cannot_be_stale_gets_a_term() {
        let asks = |replica, term| report(replica, term, &[], &[]);
        assert_eq!(whole().grant(&asks(2, 5)), grant(2, GRANTED));
        assert_eq!(whole().grant(&asks(3, 5)), None, "no member");
        let mut growing = PairState { wanted: 3, ..whole() };
        assert_eq!(growing.grant(&asks(2, 5)), grant(2, GRANTED));
        growing.row.replicas.push(replica(3));
        assert_eq!(growing.grant(&asks(2, 5)), None);
        for term in [5, GRANTED + 1] {
            assert_eq!(failed_over(Some(1)).grant(&asks(2, term)), None);
            assert_eq!(failed_over(None).grant(&asks(2, term)), None);
        }
        assert_eq!(failed_over(Some(1)).grant(&asks(1, GRANTED)), None, "it has one");
        assert_eq!(failed_over(Some(1)).grant(&asks(1, GRANTED + 1)), grant(1, 2 * GRANTED));
    }

    #[test]
    fn only_a_report_from_after_the_grant_ends_a_failover() {
        let state = failed_over(Some(1));
        assert_eq!(state.review(&report(1, 5, &[1, 2], &[])), None);
        assert_eq!(state.review(&report(1, GRANTED + 1, &[1], &[2])), None);
        assert_eq!(state.review(&report(1, GRANTED + 1, &[], &[])), None);
        assert_eq!(state.review(&report(1, GRANTED + 1, &[1, 2], &[7])), None);
        assert_eq!(state.review(&report(1, GRANTED + 1, &[1, 2], &[])), Some(FailoverStep::End));
        let alone = report(2, GRANTED + 9, &[2], &[1]);
        assert_eq!(failed_over(None).review(&alone), grant(2, GRANTED + 8));
    }

    #[test]
    fn a_move_never_ends_by_retiring_the_sole_replica() {
        let copyset = CopysetId(1);
        let end = |sole, added, learners: &[u64]| {
            let state = MoveState::Cancelling;
            let moving = MoveRow { removed: Some(ReplicaId(1)), added, state, started_unix_ms: 0 };
            let pair = PairState { moving: Some(moving), ..failed_over(Some(sole)) };
            pair.end_of_move(&report(sole, GRANTED + 1, &[sole], learners))
        };
        let added = ReplicaId(3);
        assert_eq!(end(1, Some(replica(3)), &[2, 3]), None);
        assert_eq!(end(1, Some(replica(3)), &[2]), Some(Command::EndMove { copyset, added }));
        assert_eq!(end(3, Some(replica(3)), &[2]), Some(Command::FinishMove { copyset, added }));
        let other = Command::FinishRemoval { copyset, conf_epoch: 0, removed: ReplicaId(2) };
        assert_eq!(end(1, None, &[2]), Some(other));
    }

    #[test]
    fn when_both_ask_only_the_preferred_one_goes_on() {
        let long = Duration::from_secs(60);
        let asking = Partner { stalled: long, ..Partner::default() };
        let preferred = Partner { is_preferred: true, ..asking };
        assert!(asking.is_given_up(WAIT_FOR_ABSENT) && !preferred.is_given_up(long));
        assert!(Partner { silent: SILENCE_MAX, ..preferred }.is_given_up(WAIT_FOR_ABSENT));
        let cut_off_from_mds = Partner { silent: long, ..Partner::default() };
        assert!(!cut_off_from_mds.is_given_up(Duration::ZERO));
    }

    #[test]
    fn during_a_shutdown_only_a_damaged_partner_is_given_up() {
        let long = Duration::from_secs(600);
        let stopped = Partner { silent: long, in_maintenance: true, ..Partner::default() };
        assert!(stopped.is_given_up(long));
        let in_shutdown = Partner { is_shutdown: true, ..stopped };
        assert!(!in_shutdown.is_given_up(long));
        assert!(Partner { is_damaged: true, ..in_shutdown }.is_given_up(long));
    }

    #[test]
    fn a_partner_that_nobody_reaches_is_given_up_although_no_replica_waits() {
        let partner = Partner {
            cut_for: WAIT_FOR_ABSENT,
            reach: Reach::Missed,
            own_reach: Reach::Reached,
            is_preferred: true,
            ..Partner::default()
        };
        assert!(partner.is_given_up(Duration::ZERO));
        for kept in [
            Partner { cut_for: Duration::from_secs(1), ..partner },
            Partner { reach: Reach::Reached, ..partner },
            Partner { reach: Reach::Unknown, ..partner },
            Partner { own_reach: Reach::Missed, ..partner },
        ] {
            assert!(!kept.is_given_up(Duration::ZERO), "{kept:?}");
        }
    }

    #[test]
    fn a_replica_that_is_out_of_reach_lets_its_partner_win() {
        for own_reach in [Reach::Unknown, Reach::Missed] {
            for stalled in [Duration::ZERO, WAIT_FOR_RUNNING] {
                let partner =
                    Partner { own_reach, reach: Reach::Reached, stalled, ..Partner::default() };
                assert!(!partner.is_given_up(WAIT_FOR_RUNNING));
                assert!(partner.is_given_up(WAIT_IF_OUT_OF_REACH));
                assert!(Partner { silent: SILENCE_MAX, ..partner }.is_given_up(WAIT_FOR_ABSENT));
            }
        }
    }
}
