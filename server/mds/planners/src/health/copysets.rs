//! The state of each replica and copyset, and which replicas should lead.
//!
//! Invariant: a replica's state is judged only by evidence from its Raft group. A connection from
//! its chunkserver to the MDS is neither necessary nor sufficient.

use super::{
    ClientFacts, CopysetFacts, DiskFacts, HealthFacts, Presence, ReplicaFacts, SILENCE_MAX,
    is_majority,
};
use crate::balance::LedCopyset;
use crate::room::{CopysetRoom, ReplicaRoom};
use ogee_mds_machine::placement::rows::ReplicaRow;
use ogee_proto::mds::{CopysetState, ReplicaState};
use std::collections::BTreeSet;
use std::time::Duration;

/// The approximate limit on the silent chunkservers that each client is asked to probe.
const PROBED_MAX: usize = 32;
/// A replica that lags more than this cannot replace another one in the majority without stalling
/// IO.
const LAG_MAX: Duration = Duration::from_secs(10);
/// A replica that lags more is not made leader: the transfer would pause IO.
const HEIR_LAG_MAX: Duration = Duration::from_millis(1500);

#[derive(Debug, Clone)]
pub struct CopysetHealth {
    /// The worst state that applies.
    pub state: CopysetState,
    /// In the order of the members.
    pub replicas: Vec<ReplicaState>,
    /// It has a leader with a majority.
    pub is_serving: bool,
    /// It has fewer current replicas than its pool wants.
    pub lacks_replicas: bool,
    /// It serves, but the loss of one replica can stop it.
    pub is_at_risk: bool,
}

/// What the clients together know about chunkservers, by their addresses.
struct ClientEvidence<'a> {
    /// At least one client exists, and none of them has IO that is waiting.
    none_waits: bool,
    reached: BTreeSet<&'a str>,
    /// The addresses that some client has failed to reach, and that no client has reached.
    missed: BTreeSet<&'a str>,
}

impl<'a> ClientEvidence<'a> {
    fn of(clients: &'a [ClientFacts]) -> Self {
        let reached: BTreeSet<&str> =
            clients.iter().flat_map(|client| &client.reached).map(String::as_str).collect();
        let links = clients.iter().flat_map(|client| &client.broken_links);
        let missed = links.filter(|link| link.relay.is_empty()).map(|link| &link.addr[..]);
        Self {
            none_waits: !clients.is_empty() && clients.iter().all(|c| c.waiting.is_empty()),
            missed: missed.filter(|addr| !reached.contains(addr)).collect(),
            reached,
        }
    }
}

impl ReplicaFacts {
    pub fn is_current(&self) -> bool {
        self.has_quorum && self.lag <= LAG_MAX && self.copy.left_bytes == 0
    }

    /// Whether it could take over as leader without a pause.
    pub fn can_lead(&self) -> bool {
        self.has_quorum && self.lag <= HEIR_LAG_MAX
    }
}

impl DiskFacts {
    /// Whether this disk is fit to host leaders. It must be fast and healthy, because a leader
    /// serves the reads.
    fn may_lead(&self) -> bool {
        !self.is_out && !self.daemon.in_maintenance && self.slow.is_none() && !self.is_unhealthy()
    }
}

impl HealthFacts {
    /// Whether new data must wait for a full disk.
    pub(super) fn is_full(&self, copyset: &CopysetFacts) -> bool {
        let room = |member: &ReplicaRow| {
            let disk = self.disk_of(member).filter(|disk| disk.error.is_empty())?;
            let works = self.report_of(member).is_some_and(ReplicaFacts::is_current)
                && !disk.damaged.contains(&member.replica);
            Some(ReplicaRoom {
                is_current: works || disk.daemon.presence == Presence::Awaited,
                is_low: disk.is_low || disk.is_full,
                is_full: disk.is_full,
                is_stale: copyset.is_stale(member),
            })
        };
        CopysetRoom(copyset.members.iter().map(|m| room(m).unwrap_or_default()).collect()).is_full()
    }

    pub(super) fn disk_of(&self, member: &ReplicaRow) -> Option<&DiskFacts> {
        self.disks.get(&member.chunkserver)
    }

    /// What a replica says about itself; `None` if that is not recent.
    pub(super) fn report_of(&self, member: &ReplicaRow) -> Option<&ReplicaFacts> {
        self.disk_of(member).filter(|disk| disk.daemon.reports())?.replicas.get(&member.replica)
    }

    pub(super) fn replica_state(
        &self,
        copyset: &CopysetFacts,
        member: &ReplicaRow,
    ) -> ReplicaState {
        let Some(disk) = self.disk_of(member) else { return ReplicaState::Missing };
        // Other replicas can show that this one works even if it does not report itself: a follower
        // is confirmed by a leader that lists it, and a leader by a follower that has a quorum.
        let is_confirmed = copyset.members.iter().filter_map(|m| self.report_of(m)).any(|peer| {
            let leads = member.chunkserver == copyset.leader;
            peer.has_quorum && (leads || peer.followers.contains(&member.replica))
        });
        if !disk.error.is_empty() || disk.damaged.contains(&member.replica) {
            return ReplicaState::Missing;
        }
        let votes = !copyset.is_stale(member);
        match self.report_of(member) {
            Some(report) if votes && report.is_current() => ReplicaState::Current,
            Some(_) => ReplicaState::Stuck,
            None if disk.daemon.reports() => ReplicaState::Missing,
            None if votes && is_confirmed => ReplicaState::Current,
            None => ReplicaState::Silent,
        }
    }

    /// The health of each copyset, in the order of `self.copysets`.
    pub fn copyset_health(&self) -> Vec<CopysetHealth> {
        let clients = ClientEvidence::of(&self.clients);
        self.copysets.iter().map(|copyset| self.judge(copyset, &clients)).collect()
    }

    /// The addresses that clients should probe. If most replicas of a copyset are silent, only
    /// clients can tell whether they are dead or merely cut off from the MDS.
    pub fn to_probe(&self) -> Vec<String> {
        let mut all = BTreeSet::new();
        for CopysetFacts { members, .. } in &self.copysets {
            let daemons = members.iter().filter_map(|member| Some(&self.disk_of(member)?.daemon));
            let silent = daemons.filter(|daemon| daemon.silent > SILENCE_MAX);
            if all.len() < PROBED_MAX && is_majority(silent.clone().count(), members.len()) {
                all.extend(silent.map(|daemon| &daemon.addr));
            }
        }
        all.into_iter().cloned().collect()
    }

    /// Whether the replicas that the MDS does not hear may be serving guests among themselves.
    fn may_serve_unheard(&self, copyset: &CopysetFacts, clients: &ClientEvidence<'_>) -> bool {
        let size = copyset.members.len();
        let disks = copyset.members.iter().filter_map(|member| self.disk_of(member));
        let unheard = disks.filter(|disk| !disk.daemon.reports());
        let among = |addrs: &BTreeSet<&str>| {
            unheard.clone().filter(|disk| addrs.contains(&disk.daemon.addr[..])).count()
        };
        let is_unrefuted =
            unheard.clone().count() == size && is_majority(size - among(&clients.missed), size);
        clients.none_waits && (is_unrefuted || is_majority(among(&clients.reached), size))
    }

    fn judge(&self, copyset: &CopysetFacts, clients: &ClientEvidence<'_>) -> CopysetHealth {
        let members = &copyset.members;
        let disks = || members.iter().filter_map(|member| self.disk_of(member));
        let replicas: Vec<_> = members.iter().map(|m| self.replica_state(copyset, m)).collect();
        let count = |wanted| replicas.iter().filter(|state| **state == wanted).count();
        let current = count(ReplicaState::Current);
        let voters = members.iter().zip(&replicas).filter(|(member, _)| !copyset.is_stale(member));
        let present = voters.clone().filter(|(_, state)| **state != ReplicaState::Missing);
        let is_serving = !copyset.is_being_salvaged
            && members.iter().filter_map(|m| self.report_of(m)).any(|r| r.has_quorum)
            && is_majority(present.count(), voters.count());
        let is_unknown = disks().any(|disk| disk.daemon.presence == Presence::Awaited)
            || (copyset.is_new && count(ReplicaState::Silent) == 0)
            || (is_majority(count(ReplicaState::Silent), members.len())
                && self.may_serve_unheard(copyset, clients));
        let lacks_replicas = current < members.len().max(copyset.wanted);
        let needed = if copyset.can_fail_over() { 1 } else { members.len() / 2 + 1 };
        let is_at_risk = is_serving && current <= needed;
        let worst_first = [
            (!is_serving && !is_unknown, CopysetState::Stopped),
            (!is_serving, CopysetState::Unknown),
            (self.is_full(copyset), CopysetState::Full),
            (is_at_risk, CopysetState::AtRisk),
            (lacks_replicas, CopysetState::Degraded),
        ];
        let worst = worst_first.into_iter().find(|(applies, _)| *applies);
        let state = worst.map_or(CopysetState::Ok, |(_, state)| state);
        CopysetHealth { state, replicas, is_serving, lacks_replicas, is_at_risk }
    }

    /// Who may take over as leader, for the balancer. `None` if no member is known to lead.
    pub fn succession(&self, copyset: &CopysetFacts) -> Option<LedCopyset> {
        let members = &copyset.members;
        let leader = self.disk_of(members.iter().find(|m| m.chunkserver == copyset.leader)?)?;
        let steady =
            || members.iter().filter_map(|m| self.disk_of(m)).filter(|disk| disk.daemon.is_steady);
        let reach = |from: &DiskFacts| {
            steady().filter(|other| from.daemon.is_linked_with(&other.daemon)).count()
        };
        // A leadership transfer is not worth its risk while a member is down, unless the leader's
        // disk or link is bad. Still require a majority then, because under heavy packet loss the
        // leader itself does not count as steady.
        let is_bad = leader.slow.is_some() || leader.is_unhealthy();
        let losses = self.lossy_links(copyset, copyset.leader);
        let needed = |heir| match is_bad || self.lossy_links(copyset, heir) < losses {
            true => steady().count().max(members.len() / 2 + 1),
            false => members.len(),
        };
        let is_fit = |member: &&ReplicaRow| {
            self.replica_state(copyset, member) == ReplicaState::Current
                && self.report_of(member).is_some_and(ReplicaFacts::can_lead)
                && self.disk_of(member).is_some_and(|disk| {
                    // A disk that is not fit to lead is still better than a leader's disk that
                    // hangs, as long as it has reported no fault.
                    (disk.may_lead() || (leader.record.hangs() && !disk.has_cause()))
                        && (!disk.is_full || leader.is_full)
                        && disk.daemon.is_steady
                        && reach(disk) == needed(member.chunkserver)
                })
        };
        let others = members.iter().filter(|member| member.chunkserver != copyset.leader);
        let is_moving = copyset.next_members.is_some();
        let led = LedCopyset {
            copyset: copyset.id,
            leader: copyset.leader,
            heirs: others.filter(|member| !is_moving && is_fit(member)).copied().collect(),
            must_leave: !leader.may_lead() || reach(leader) < members.len(),
        };
        Some(self.avoid_loss(copyset, led))
    }
}
