//! The per-volume SDK counters that the host's daemon exports at `/metrics`.
//!
//! Invariant: this only reads counters and does not affect the IO path.

use crate::error::{HostError, Result};
use ogee_client::{LATENCY_BUCKETS, OpStats, VolumeStats};
use ogee_metrics::{Latencies, MetricSource, MetricsServer, Page};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

/// Selects the statistics for one kind of IO.
type StatsOf = fn(&VolumeStats) -> &OpStats;

/// Serves metrics until the returned server is dropped. Fails if the address cannot be bound
/// (`ErrorKind::Conflict` if it is in use).
pub fn serve_metrics(addr: SocketAddr, figures: Arc<dyn MetricSource>) -> Result<MetricsServer> {
    MetricsServer::start(addr, figures)
        .map_err(|error| HostError::Metrics { addr, source: error.source })
}

/// The kinds of IO, by their names in metrics and replies.
pub(crate) const KINDS: [(&str, StatsOf); 5] = [
    ("read", |s| &s.read),
    ("write", |s| &s.write),
    ("flush", |s| &s.flush),
    ("discard", |s| &s.discard),
    ("write_zeroes", |s| &s.write_zeroes),
];

/// A counter's name, help text and getter.
type Counter<T> = (&'static str, &'static str, fn(&T) -> u64);

/// Counters of each kind of IO.
const OF_KIND: [Counter<OpStats>; 3] = [
    ("volume_ios", "Completed IOs, including failed ones", |o| o.ops),
    ("volume_io_errors", "IOs that failed", |o| o.errors),
    ("volume_io_bytes", "Bytes of successful IOs", |o| o.bytes),
];

/// Counters of a volume as a whole.
const OF_VOLUME: [Counter<VolumeStats>; 10] = [
    ("volume_local_read_bytes", "Bytes read from this host", |s| s.local_read_bytes),
    ("volume_zone_read_bytes", "Bytes read from other hosts of this zone", |s| s.zone_read_bytes),
    ("volume_remote_read_bytes", "Bytes read from other zones", |s| s.remote_read_bytes),
    ("volume_follower_misses", "Reads that a follower left to the leader", |s| s.follower_misses),
    ("volume_retries", "Unsuccessful attempts, including redirects", |s| s.retries),
    ("volume_redirects", "Attempts answered by a chunkserver that is not the leader", |s| {
        s.redirects
    }),
    ("volume_unknown_outcomes", "Attempts that timed out", |s| s.unknown_outcomes),
    ("volume_checksum_mismatches", "Replies and writes whose checksums did not match", |s| {
        s.checksum_mismatches
    }),
    ("volume_quiesces", "Times that writes were quiesced for a volume snapshot", |s| s.quiesces),
    ("volume_throttled_ios", "IOs that waited for the volume's limits before they began", |s| {
        s.throttled
    }),
];

/// The gauge's name and help text.
const IN_FLIGHT: (&str, &str) = ("volume_ios_in_flight", "IOs in flight");

/// The names of [`VolumeLabels::values`].
pub(crate) const LABELS: [&str; 2] = ["volume", "domain"];

/// The labels that identify a volume's metrics.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct VolumeLabels {
    volume: String,
    domain: String,
}

impl VolumeLabels {
    /// To Prometheus, an empty `domain` is the same as none.
    pub(crate) fn new(volume: &str, domain: &str) -> Self {
        Self { volume: volume.to_owned(), domain: domain.to_owned() }
    }

    pub(crate) fn values(&self) -> [&str; 2] {
        [&self.volume, &self.domain]
    }

    fn and<'a>(&'a self, third: &'a str) -> [&'a str; 3] {
        [&self.volume, &self.domain, third]
    }
}

/// Volumes with the same labels are summed, because a page must not repeat a series.
pub(crate) fn fill_by_volume(
    volumes: &[(VolumeLabels, VolumeStats)],
    page: &mut Page<'_>,
) -> std::fmt::Result {
    let by_name = by_name(volumes);
    for (name, meaning, value) in OF_KIND {
        let values = by_name.iter().flat_map(|(volume, stats)| {
            KINDS.map(|(kind, of_kind)| (volume.and(kind), sum(stats, |s| value(of_kind(s)))))
        });
        page.counters_by(name, meaning, ["volume", "domain", "kind"], values)?;
    }
    let inflight =
        by_name.iter().map(|(volume, stats)| (volume.values(), sum(stats, |s| s.inflight)));
    page.gauges_by(IN_FLIGHT.0, IN_FLIGHT.1, LABELS, inflight)?;
    for (name, meaning, value) in OF_VOLUME {
        let values = by_name.iter().map(|(volume, stats)| (volume.values(), sum(stats, value)));
        page.counters_by(name, meaning, LABELS, values)?;
    }
    fill_latencies(&by_name, page)
}

type StatsByName<'a> = BTreeMap<&'a VolumeLabels, Vec<&'a VolumeStats>>;

fn by_name(volumes: &[(VolumeLabels, VolumeStats)]) -> StatsByName<'_> {
    let mut by_name = StatsByName::new();
    for (name, stats) in volumes {
        by_name.entry(name).or_default().push(stats);
    }
    by_name
}

fn fill_latencies(by_name: &StatsByName<'_>, page: &mut Page<'_>) -> std::fmt::Result {
    let [reads, writes, ..] = KINDS;
    let latencies = by_name.iter().flat_map(|(volume, stats)| {
        [reads, writes].map(|(kind, of)| {
            let log2 =
                (0..LATENCY_BUCKETS).map(|i| sum(stats, |s| of(s).latency_us_log2[i])).collect();
            (volume.and(kind), Latencies { sum_micros: sum(stats, |s| of(s).micros), log2 })
        })
    });
    page.latencies_by(
        "volume_latency_seconds",
        "Latency of IOs",
        ["volume", "domain", "kind"],
        latencies,
    )?;
    let stages = by_name.iter().flat_map(|(volume, stats)| {
        [
            (volume.and("limits"), sum(stats, |s| s.limit_micros)),
            (volume.and("queue"), sum(stats, |s| s.queue_micros)),
            (volume.and("retries"), sum(stats, |s| s.retry_micros)),
            (volume.and("network"), sum(stats, |s| s.transit_micros)),
            (volume.and("chunkserver"), sum(stats, |s| s.server_micros)),
        ]
    });
    page.seconds_by(
        "volume_stage_seconds",
        "Where IOs spent time",
        ["volume", "domain", "stage"],
        stages,
    )
}

fn sum(stats: &[&VolumeStats], value: impl Fn(&VolumeStats) -> u64) -> u64 {
    stats.iter().map(|s| value(s)).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug)]
    struct Two;

    impl MetricSource for Two {
        fn fill(&self, page: &mut Page<'_>) -> std::fmt::Result {
            let of = |ops, inflight| VolumeStats {
                read: OpStats { ops, ..OpStats::default() },
                inflight,
                ..VolumeStats::default()
            };
            let volumes = [("b@s", of(2, 1)), ("team/a", of(3, 0)), ("b@s", of(5, 1))];
            fill_by_volume(
                &volumes.map(|(name, stats)| (VolumeLabels::new(name, "a\"b"), stats)),
                page,
            )
        }
    }

    #[test]
    fn figures_have_the_name_of_their_volume_once() {
        let figures: Arc<dyn MetricSource> = Arc::new(Two);
        let page = ogee_metrics::render(&figures).expect("rendered");
        for line in [
            r#"ogee_volume_ios_total{volume="b@s",domain="a\"b",kind="read"} 7"#,
            r#"ogee_volume_ios_total{volume="team/a",domain="a\"b",kind="read"} 3"#,
            r#"ogee_volume_ios_total{volume="team/a",domain="a\"b",kind="write_zeroes"} 0"#,
            r#"ogee_volume_ios_in_flight{volume="b@s",domain="a\"b"} 2"#,
            r#"ogee_volume_retries_total{volume="team/a",domain="a\"b"} 0"#,
        ] {
            assert_eq!(page.lines().filter(|found| *found == line).count(), 1, "{line}:\n{page}");
        }
    }
}
