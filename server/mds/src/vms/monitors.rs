//! The leader's memory of what the VM monitors have last reported. It is reset in each term.

use ogee_common::clock::{self, Instant};
use ogee_common::id::Term;
use ogee_mds_planners::restarts::{HostFacts, Hosts};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;

/// A monitor reports every two seconds. One that has been silent for this long gets no work.
pub(super) const REPORT_LIFE: Duration = Duration::from_secs(8);
/// Longer than any takeover time, so that forgetting a host changes no decision.
const FORGET_AFTER: Duration = Duration::from_secs(48 * 3600);

struct LastReport {
    at: Instant,
    /// The client id of the host daemon.
    client: u64,
    facts: HostFacts,
}

#[derive(Default)]
struct MonitorsState {
    term: Term,
    since: Option<Instant>,
    hosts: BTreeMap<String, LastReport>,
}

#[derive(Default)]
pub(crate) struct Monitors(Mutex<MonitorsState>);

impl Monitors {
    /// Notes that this node leads in `term`, and discards the reports of earlier terms.
    pub(crate) fn enter(&self, term: Term) {
        let mut state = self.0.lock();
        if term > state.term {
            *state = MonitorsState { term, since: Some(clock::now()), hosts: BTreeMap::new() };
        }
    }

    pub(super) fn note(&self, host: &str, client: u64, facts: HostFacts) {
        let hosts = &mut self.0.lock().hosts;
        hosts.retain(|_, report| report.at.elapsed() < FORGET_AFTER);
        hosts.insert(host.to_owned(), LastReport { at: clock::now(), client, facts });
    }

    /// For how long this leader has not heard a host's monitor.
    pub(super) fn silence(&self, host: &str) -> Duration {
        let state = self.0.lock();
        let last = state.hosts.get(host).map(|report| report.at).or(state.since);
        last.map_or(Duration::ZERO, |at| at.elapsed())
    }

    /// Whether this node has led for long enough to have heard every monitor that is running.
    pub(super) fn has_heard_all(&self) -> bool {
        self.0.lock().since.is_some_and(|since| since.elapsed() >= REPORT_LIFE)
    }

    /// The hosts whose monitors are reporting.
    pub(super) fn alive(&self) -> Hosts {
        let state = self.0.lock();
        let alive = state.hosts.iter().filter(|(_, report)| report.at.elapsed() < REPORT_LIFE);
        alive.map(|(name, report)| (name.clone(), report.facts.clone())).collect()
    }

    /// Whether a monitor is reporting beside the host daemon with this client id.
    pub(super) fn watches(&self, client: u64) -> bool {
        let is_its = |it: &LastReport| it.client == client && it.at.elapsed() < REPORT_LIFE;
        self.0.lock().hosts.values().any(is_its)
    }
}
