//! The per-volume SDK counters that `ogee vhost-blk` and `ogee nbd serve` export at `/metrics`.
//!
//! Invariant: this only reads counters and does not affect the IO path.

use crate::error::{HostError, Result};
use ogee_client::{LATENCY_BUCKETS, OpStats, Volume, VolumeStats};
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
const OF_VOLUME: [Counter<VolumeStats>; 6] = [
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

/// Writes counters summed over all volumes, and latencies by volume.
pub fn fill(volumes: &[Volume], page: &mut Page<'_>) -> std::fmt::Result {
    let stats: Vec<VolumeStats> = volumes.iter().map(Volume::stats).collect();
    let sum = |value: fn(&VolumeStats) -> u64| stats.iter().map(value).sum::<u64>();
    for (name, meaning, value) in OF_KIND {
        let of = |of_kind: StatsOf| stats.iter().map(|s| value(of_kind(s))).sum();
        page.counters(name, meaning, "kind", KINDS.map(|(kind, of_kind)| (kind, of(of_kind))))?;
    }
    page.gauge(IN_FLIGHT.0, IN_FLIGHT.1, sum(|s| s.inflight))?;
    for (name, meaning, value) in OF_VOLUME {
        page.counter(name, meaning, sum(value))?;
    }
    let named: Vec<_> =
        volumes.iter().map(|v| v.attach_info().name.to_string()).zip(stats).collect();
    fill_latencies(&by_name(&named), page)
}

/// Writes the metrics with a `volume` label. Volumes with the same name are summed, because a page
/// must not repeat a series.
pub fn fill_by_volume(volumes: &[(String, VolumeStats)], page: &mut Page<'_>) -> std::fmt::Result {
    let by_name = by_name(volumes);
    for (name, meaning, value) in OF_KIND {
        let values = by_name.iter().flat_map(|(volume, stats)| {
            KINDS.map(|(kind, of_kind)| ([*volume, kind], sum(stats, |s| value(of_kind(s)))))
        });
        page.counters_by(name, meaning, ["volume", "kind"], values)?;
    }
    let inflight = by_name.iter().map(|(volume, stats)| (*volume, sum(stats, |s| s.inflight)));
    page.gauges(IN_FLIGHT.0, IN_FLIGHT.1, "volume", inflight)?;
    for (name, meaning, value) in OF_VOLUME {
        let values = by_name.iter().map(|(volume, stats)| (*volume, sum(stats, value)));
        page.counters(name, meaning, "volume", values)?;
    }
    fill_latencies(&by_name, page)
}

type StatsByName<'a> = BTreeMap<&'a str, Vec<&'a VolumeStats>>;

fn by_name(volumes: &[(String, VolumeStats)]) -> StatsByName<'_> {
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
            ([*volume, kind], Latencies { sum_micros: sum(stats, |s| of(s).micros), log2 })
        })
    });
    page.latencies_by("volume_latency_seconds", "Latency of IOs", ["volume", "kind"], latencies)?;
    let stages = by_name.iter().flat_map(|(volume, stats)| {
        [
            ([*volume, "limits"], sum(stats, |s| s.limit_micros)),
            ([*volume, "retries"], sum(stats, |s| s.retry_micros)),
            ([*volume, "network"], sum(stats, |s| s.transit_micros)),
            ([*volume, "chunkserver"], sum(stats, |s| s.server_micros)),
        ]
    });
    page.seconds_by("volume_stage_seconds", "Where IOs spent time", ["volume", "stage"], stages)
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
            fill_by_volume(&volumes.map(|(name, stats)| (name.to_owned(), stats)), page)
        }
    }

    #[test]
    fn figures_have_the_name_of_their_volume_once() {
        let figures: Arc<dyn MetricSource> = Arc::new(Two);
        let page = ogee_metrics::render(&figures).expect("rendered");
        for line in [
            "ogee_volume_ios_total{volume=\"b@s\",kind=\"read\"} 7",
            "ogee_volume_ios_total{volume=\"team/a\",kind=\"read\"} 3",
            "ogee_volume_ios_total{volume=\"team/a\",kind=\"write_zeroes\"} 0",
            "ogee_volume_ios_in_flight{volume=\"b@s\"} 2",
            "ogee_volume_retries_total{volume=\"team/a\"} 0",
        ] {
            assert_eq!(page.lines().filter(|found| *found == line).count(), 1, "{line}:\n{page}");
        }
    }
}
