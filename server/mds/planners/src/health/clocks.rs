//! Finds the hosts whose wall clock is wrong.
//!
//! A daemon whose clock is off by less than a month reports its time. With a larger error, TLS
//! refuses its connections, and only the probes of other daemons can distinguish it from a dead
//! daemon.

use super::problems::{DaemonsByAddr, NamedDaemon};
use super::{DaemonFacts, HealthFacts, Presence, Problem, ProblemKind};
use ogee_network::net::host_of;
use std::collections::{BTreeMap, BTreeSet};

/// The largest skew that is tolerated. It is far more than the time that a report takes to arrive.
const CLOCK_SKEW_MAX_MS: u64 = 10_000;
pub(super) const SET_CLOCK: &str = "on that host: timedatectl set-ntp true";

/// Formats a duration in the largest unit that fits at least twice, rounded to a whole number.
fn roughly(ms: u64) -> String {
    let units = [(86_400_000, "days"), (3_600_000, "h"), (60_000, "min")];
    let rounded = |unit: u64| ms.saturating_add(unit / 2) / unit;
    // Reports are a little late, so two hours may arrive as slightly less.
    let fitting = units.into_iter().find(|(unit, _)| ms.saturating_add(1000) >= 2 * unit);
    let (unit, name) = fitting.unwrap_or((1000, "s"));
    format!("{} {name}", rounded(unit))
}

impl HealthFacts {
    /// Returns a test for whether a daemon is silent because its host's clock is far off.
    pub(super) fn cut_off_by_clock(&self) -> impl Fn(&DaemonFacts) -> bool {
        let daemons = self.disks.values().map(|disk| &disk.daemon).chain(self.mds.nodes.values());
        let links = daemons.flat_map(|daemon| &daemon.broken_links);
        // Judge whole hosts, because no daemon probes a chunkserver that shares no copyset with it.
        let hosts =
            BTreeSet::from_iter(links.filter(|l| l.clocks_differ).map(|l| host_of(&l.addr)));
        move |daemon| daemon.presence == Presence::Silent && hosts.contains(host_of(&daemon.addr))
    }

    /// One problem for each wrong clock.
    pub(super) fn check_clocks(&self, daemons: &DaemonsByAddr<'_>, found: &mut Vec<Problem>) {
        let is_cut_off = self.cut_off_by_clock();
        let is_known =
            |facts: &DaemonFacts| (facts.reports() && facts.is_steady) || is_cut_off(facts);
        let mut known = Vec::from_iter(daemons.values().filter(|daemon| is_known(daemon.facts)));
        // Let one daemon represent each clock, so that a host with many disks cannot outvote the
        // others. Prefer a chunkserver, because its name includes the name of its host.
        known.sort_by_key(|it| self.mds.nodes.values().any(|node| node.addr == it.facts.addr));
        let mut by_host: BTreeMap<&str, Vec<&NamedDaemon<'_>>> = BTreeMap::new();
        for daemon in known {
            let clocks = by_host.entry(host_of(&daemon.facts.addr)).or_default();
            let is_same = |other: &&NamedDaemon<'_>| {
                other.facts.presence == daemon.facts.presence
                    && other.facts.clock_skew_ms.abs_diff(daemon.facts.clock_skew_ms)
                        <= CLOCK_SKEW_MAX_MS
            };
            if !clocks.iter().any(is_same) {
                clocks.push(daemon);
            }
        }
        let clocks = Vec::from_iter(by_host.into_values().flatten());
        // The skews are relative to the MDS leader, whose own clock may be the wrong one. So take
        // the median as the correct time. Of two medians, take the one nearer to the leader's
        // clock.
        let reporting = clocks.iter().filter(|daemon| daemon.facts.reports());
        let mut skews = Vec::from_iter(reporting.map(|daemon| daemon.facts.clock_skew_ms));
        skews.sort_unstable();
        let medians = [skews.len().saturating_sub(1) / 2, skews.len() / 2];
        let medians = medians.into_iter().filter_map(|at| skews.get(at).copied());
        let usual_ms = medians.min_by_key(|ms| ms.unsigned_abs()).unwrap_or(0);
        for NamedDaemon { name, facts } in clocks {
            let skew_ms = facts.clock_skew_ms.saturating_sub(usual_ms);
            let what = if is_cut_off(facts) {
                "wrong by weeks or more, so that certificates are refused for their dates"
                    .to_owned()
            } else if skew_ms.unsigned_abs() > CLOCK_SKEW_MAX_MS {
                let way = if skew_ms > 0 { "ahead of" } else { "behind" };
                format!("{} {way} the other hosts", roughly(skew_ms.unsigned_abs()))
            } else {
                continue;
            };
            let text = format!("the clock of {name} is {what} ({SET_CLOCK})");
            found.push(ProblemKind::ClockSkew.about(name, text));
        }
    }
}
