//! The first line of `ogee status`: are guests served, and what could stop them? Pure.

use crate::output::{counted, joined};
use ogee_proto::mds as m;
use serde::Serialize;

/// Cluster health from the guests' point of view.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Health {
    /// All guests are served, even after one more failure.
    Served,
    /// All guests are served, but one more failure may stall some, or an operator must act.
    AtRisk,
    /// The IO of some guests is stalled.
    Stalled,
}

impl Health {
    /// Exits with the code for `--exit-code` unless the cluster is healthy.
    pub(super) fn exit_unless_served(self) {
        match self {
            Self::Served => {}
            Self::AtRisk => std::process::exit(8),
            Self::Stalled => std::process::exit(9),
        }
    }
}

/// Returns the overall health and the problems, worst first.
pub(super) fn judge(s: &m::ClusterStatusReply) -> (Health, Vec<String>) {
    if s.outdated_by > 0 {
        // Outdated metadata also has stale copyset information, so report nothing else.
        let reason = format!(
            "the metadata is older than the cluster (chunkserver {} has seen newer): nothing can be created, attached or deleted until it is \
             recovered: ogee mds recover",
            s.outdated_by
        );
        return (Health::AtRisk, vec![reason]);
    }
    let mut reasons: Vec<(Health, String)> = vec![];
    let mut add = |health, count: u32, subject: String, problem: &str| {
        if count > 0 {
            reasons.push((health, format!("{subject} {problem}")));
        }
    };
    let copysets = |n: u32| format!("{n} of {} copysets", s.copysets);
    let problem =
        "have no leader or no majority of replicas, and IO on them waits (ogee cluster outage)";
    add(Health::Stalled, s.copysets_stopped, copysets(s.copysets_stopped), problem);
    let problem = "FULL: no new data on their copysets (ogee cluster chunkservers)";
    let full = s.chunkservers_full;
    add(Health::Stalled, full, verb(full, "chunkserver"), problem);
    let problem = "stop if they lose one more replica (ogee cluster moves)";
    add(Health::AtRisk, s.copysets_at_risk, copysets(s.copysets_at_risk), problem);
    let problem = "behind and not catching up";
    add(Health::AtRisk, s.replicas_stuck, verb(s.replicas_stuck, "replica"), problem);
    if s.mds_may_fail == 0 {
        let down = s.mds.iter().filter(|n| !n.up && !n.role.is_empty() && n.role != "removed");
        let down = u32::try_from(down.count()).unwrap_or(u32::MAX);
        let problem = "down; if one more fails, nothing can be created or attached (ogee mds ls)";
        add(Health::AtRisk, down, verb(down, "MDS node"), problem);
    }
    let problem = "no backups any more (ogee backup schedule ls)";
    add(Health::AtRisk, s.schedules_failing, makes(s.schedules_failing), problem);
    let problem = "unknown to the metadata and kept (ogee cluster orphans)";
    add(Health::Served, s.orphans, verb(s.orphans, "replica"), problem);
    for (ids, what) in [(&s.slow, "slower than peers"), (&s.nearly_full, "nearly full")] {
        let reason =
            format!("{what}: chunkserver {} (ogee cluster chunkservers)", joined(ids, ", "));
        reasons.extend((!ids.is_empty()).then_some((Health::Served, reason)));
    }
    let versions = match s.daemons_older {
        0 => {
            "all daemons are upgraded, but the upgrade is not finalised yet (ogee cluster upgrade)"
                .to_owned()
        }
        n => format!("versions are mixed: {} older (ogee cluster upgrade)", verb(n, "daemon")),
    };
    reasons.extend(s.upgrading.then_some((Health::Served, versions)));
    reasons.sort_by_key(|(health, _)| std::cmp::Reverse(*health));
    let worst = reasons.first().map_or(Health::Served, |(health, _)| *health);
    (worst, reasons.into_iter().map(|(_, reason)| reason).collect())
}

fn makes(n: u32) -> String {
    format!("{} {}", counted(n, "schedule"), if n == 1 { "makes" } else { "make" })
}

fn verb(n: u32, noun: &str) -> String {
    let is = if n == 1 { "is" } else { "are" };
    format!("{} {is}", counted(n, noun))
}

pub(super) fn headline(health: Health, reasons: &[String]) -> String {
    let word = match health {
        Health::Served => "OK: all guests are served",
        Health::AtRisk => "AT RISK: guests are served",
        Health::Stalled => "STALLED: some guests wait",
    };
    match reasons {
        [] => word.to_owned(),
        reasons => format!("{word}; {}", reasons.join("; ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(status: &m::ClusterStatusReply) -> (Health, String) {
        let (health, reasons) = judge(status);
        (health, headline(health, &reasons))
    }

    #[test]
    fn the_first_line_says_the_worst_first_and_what_to_type() {
        let good = m::ClusterStatusReply { copysets: 16, ..m::ClusterStatusReply::default() };
        assert_eq!(line(&good), (Health::Served, "OK: all guests are served".to_owned()));
        let degraded = m::ClusterStatusReply { copysets_at_risk: 3, ..good.clone() };
        let (health, text) = line(&degraded);
        assert_eq!(health, Health::AtRisk);
        assert!(text.contains("3 of 16 copysets stop"), "{text}");
        let node = |up| m::MdsPeer { role: "voter".into(), up, ..Default::default() };
        let nodes = m::ClusterStatusReply {
            mds: vec![node(true), node(true), node(false)],
            ..good.clone()
        };
        let (health, text) = line(&nodes);
        assert!(
            health == Health::AtRisk
                && text.contains("1 MDS node is down")
                && text.ends_with("(ogee mds ls)"),
            "{text}"
        );
        assert_eq!(
            line(&m::ClusterStatusReply { mds_may_fail: 1, ..nodes }).0,
            Health::Served,
            "four of five"
        );
        let (health, text) = line(&m::ClusterStatusReply { schedules_failing: 1, ..good.clone() });
        assert!(
            health == Health::AtRisk
                && text.ends_with("1 schedule makes no backups any more (ogee backup schedule ls)"),
            "{text}"
        );
        let mixed = m::ClusterStatusReply { upgrading: true, daemons_older: 2, ..good.clone() };
        let (health, text) = line(&mixed);
        assert!(
            health == Health::Served
                && text.ends_with("2 daemons are older (ogee cluster upgrade)"),
            "{text}"
        );
        let old = m::ClusterStatusReply { outdated_by: 2, copysets_stopped: 16, ..good.clone() };
        let (health, text) = line(&old);
        assert!(health == Health::AtRisk && text.ends_with("ogee mds recover"), "{text}");
        let dead = m::ClusterStatusReply { copysets_stopped: 8, orphans: 1, ..degraded };
        let (health, text) = line(&dead);
        assert_eq!(health, Health::Stalled);
        assert!(
            text.starts_with(
                "STALLED: some guests wait; 8 of 16 copysets have no leader or no majority"
            ),
            "{text}"
        );
        assert!(
            text.ends_with("1 replica is unknown to the metadata and kept (ogee cluster orphans)"),
            "{text}"
        );
    }
}
