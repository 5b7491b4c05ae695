//! Which gateway owns an NVMe export.
//!
//! Any choice is safe, because each ownership period has its own attach epoch, but each change of
//! owner pauses the hosts' IO. Invariant: an owner that reports and works loses its export only to
//! a gateway that all the export's hosts can reach.

use ogee_common::id::NvmeGatewayId;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

/// A gateway reports every second. A gap of this length restarts the time for which it has reported
/// steadily.
pub const REPORT_GAP: Duration = Duration::from_secs(3);
/// A gateway that is silent for this long is down.
pub const SILENCE: Duration = Duration::from_secs(4);
/// The time that gateways get to find a new leader.
pub const LEADER_SEARCH: Duration = Duration::from_secs(10);
/// For this long, a gateway that could not serve an export is the last choice for it. It still gets
/// the export if it reports no problem and the owner leaves a host waiting.
const RETRY_AFTER: Duration = Duration::from_secs(30);
/// Only a gateway that has run for this long gets exports for the sake of balance.
const PROVEN_AFTER: Duration = Duration::from_mins(5);

/// One gateway of an export.
#[derive(Debug, Clone, Default)]
pub struct PathFacts {
    pub gateway: NvmeGatewayId,
    /// For how long it has reported without a gap. `None` during one.
    pub heard_for: Option<Duration>,
    pub is_down: bool,
    pub is_stopping: bool,
    /// It says that it cannot serve this export.
    pub has_problem: bool,
    /// The time since it lost this export because it did not serve it.
    pub failed_ago: Option<Duration>,
    /// The hosts that were connected at its last report.
    pub hosts: BTreeSet<u64>,
    /// The number of exports that it owns.
    pub owned: usize,
}

impl PathFacts {
    fn has_failed_lately(&self) -> bool {
        self.failed_ago.is_some_and(|ago| ago < RETRY_AFTER)
    }

    /// Whether this gateway is healthy enough to be given an export whose current owner may still
    /// work.
    pub fn is_sound(&self) -> bool {
        self.is_willing() && !self.has_problem && !self.has_failed_lately()
    }

    fn is_willing(&self) -> bool {
        self.heard_for.is_some() && !self.is_stopping
    }
}

/// How far the owner has got with its ownership period.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HolderState {
    Attaching,
    Active,
    /// It has given up, or its process was replaced.
    Ended,
}

/// What a caller waits for the owner to confirm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Awaited {
    Size,
    /// That no write of a removed host can be applied any more.
    Drain,
}

#[derive(Debug, Clone)]
pub struct OwnerFacts {
    pub path: PathFacts,
    pub state: HolderState,
    /// The chunkservers receive the owner's keep-alives, so it may still be serving its hosts even
    /// if it cannot reach the MDS.
    pub is_heard_elsewhere: bool,
    pub awaited: Option<Awaited>,
}

/// Why an export needs a new ownership period.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HandOverReason {
    Vacant,
    Down,
    Stopping,
    /// The owner is down, and only a fence can stop a removed host.
    Unreachable,
    /// The owner reaches the chunkservers but not the MDS, so the MDS cannot tell whether its hosts
    /// are still connected to it.
    Unheard,
    Failing,
    NotAttaching,
    Lagging,
    HostsElsewhere,
    Balance,
}

impl HandOverReason {
    /// How long this condition must persist before the export gets a new owner.
    pub const fn time_limit(self) -> Duration {
        Duration::from_secs(match self {
            Self::Vacant | Self::Down | Self::Stopping => 0,
            Self::Unreachable | Self::Failing | Self::Balance => 2,
            // A host connects its paths one after the other, so give it time to reach the owner
            // too.
            Self::HostsElsewhere => 4,
            Self::Lagging => 8,
            Self::NotAttaching => 15,
            Self::Unheard => 30,
        })
    }
}

/// Why an export should change hands, and to whom. `paths` includes the owner's.
pub fn hand_over(
    owner: Option<&OwnerFacts>,
    paths: &[PathFacts],
) -> Option<(HandOverReason, Option<NvmeGatewayId>)> {
    use HandOverReason as Reason;
    let best = |is_fit: &dyn Fn(&PathFacts) -> bool| {
        let fit = paths.iter().filter(|path| path.is_willing() && is_fit(path));
        let best = fit.min_by_key(|path| {
            (path.has_problem, path.has_failed_lately(), Reverse(path.hosts.len()), path.owned)
        });
        best.map(|path| path.gateway)
    };
    let Some(OwnerFacts { path: own, state, is_heard_elsewhere, awaited }) = owner else {
        return best(&|_| true).map(|to| (Reason::Vacant, Some(to)));
    };
    let to_other = |reason, applies: bool, is_fit: &dyn Fn(&PathFacts) -> bool| {
        let is_other = |path: &PathFacts| path.gateway != own.gateway && !path.has_problem;
        best(&|path| applies && is_other(path) && is_fit(path)).map(|to| (reason, Some(to)))
    };
    let has_all_hosts = |path: &PathFacts| path.hosts.is_superset(&own.hosts);
    if *state == HolderState::Ended {
        return Some((Reason::Vacant, best(&|_| true)));
    }
    if own.is_down {
        let must_fence = *awaited == Some(Awaited::Drain);
        let is_fit = |path: &PathFacts| {
            // Require a successor that has reported steadily. If the MDS leader has missed the
            // reports of both gateways, it may have been cut off itself.
            path.heard_for >= Some(REPORT_GAP)
                && (!is_heard_elsewhere || (has_all_hosts(path) && !path.hosts.is_empty()))
        };
        return to_other(Reason::Down, true, &is_fit)
            .or_else(|| must_fence.then(|| (Reason::Unreachable, best(&|_| true))))
            .or_else(|| to_other(Reason::Unheard, true, &|path| !path.hosts.is_empty()));
    }
    // The remaining reasons need a recent report from the owner.
    own.heard_for?;
    let has_more_hosts =
        |path: &PathFacts| has_all_hosts(path) && path.hosts.len() > own.hosts.len();
    let is_idler = |path: &PathFacts| {
        path.heard_for >= Some(PROVEN_AFTER)
            && path.failed_ago.is_none()
            && has_all_hosts(path)
            && path.owned + 1 < own.owned
    };
    let is_attaching = *state == HolderState::Attaching;
    let is_lagging = awaited.is_some_and(|what| what == Awaited::Drain || !is_attaching);
    to_other(Reason::Stopping, own.is_stopping, &|_| true)
        .or_else(|| to_other(Reason::Failing, own.has_problem, &|_| true))
        .or_else(|| is_lagging.then(|| (Reason::Lagging, best(&|_| true))))
        .or_else(|| to_other(Reason::HostsElsewhere, true, &has_more_hosts))
        .or_else(|| to_other(Reason::NotAttaching, is_attaching, &PathFacts::is_sound))
        .or_else(|| to_other(Reason::Balance, true, &is_idler))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gateway_that_has_just_recovered_takes_over_from_an_owner_that_lacks_a_host() {
        let plan = |owner_hosts: &[u64], has_problem| {
            let path = |id, hosts: &[u64]| PathFacts {
                gateway: NvmeGatewayId(id),
                heard_for: Some(REPORT_GAP),
                hosts: hosts.iter().copied().collect(),
                ..PathFacts::default()
            };
            let owner = OwnerFacts {
                path: path(1, owner_hosts),
                state: HolderState::Active,
                is_heard_elsewhere: false,
                awaited: None,
            };
            let other =
                PathFacts { failed_ago: Some(Duration::ZERO), has_problem, ..path(2, &[7, 8]) };
            hand_over(Some(&owner), &[owner.path.clone(), other])
        };
        let takes_over = Some((HandOverReason::HostsElsewhere, Some(NvmeGatewayId(2))));
        assert_eq!(plan(&[], false), takes_over);
        assert_eq!(plan(&[7], false), takes_over);
        assert_eq!(plan(&[], true), None);
        assert_eq!(plan(&[7, 8], false), None);
    }
}
