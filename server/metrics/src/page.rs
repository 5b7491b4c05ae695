//! Renders one scrape as text. Pure.
//!
//! Invariants: every name starts with `ogee_`, every metric has a help line, and counters end with
//! `_total` as OpenMetrics 1.0 requires.

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, NoLabelSet, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use std::fmt::{self, Debug};
use std::sync::Arc;

/// A source of metrics. The server thread calls it once per scrape; it must not block for long.
pub trait MetricSource: Debug + Send + Sync + 'static {
    /// Writes all metrics to the page. Should fail only if a [`Page`] method fails.
    fn fill(&self, page: &mut Page<'_>) -> fmt::Result;

    /// The list of daemons for Prometheus to scrape, in the JSON format of `http_sd_config`. `None`
    /// if this source provides no such list.
    fn targets(&self) -> Option<String> {
        None
    }
}

/// The output of one scrape. A write error aborts the scrape.
#[derive(Debug)]
pub struct Page<'a>(DescriptorEncoder<'a>);

/// Histogram buckets double from 128 µs to 2 s.
const LATENCY_BOUNDS_LOG2: std::ops::Range<usize> = 7..22;

/// A latency distribution.
#[derive(Debug)]
pub struct Latencies {
    /// The sum of all latencies.
    pub sum_micros: u64,
    /// Entry `i` counts latencies from 2^i up to 2^(i+1) microseconds.
    pub log2: Vec<u64>,
}

fn seconds(micros: u64) -> f64 {
    micros as f64 / 1e6
}

impl Page<'_> {
    /// Writes counters of elapsed time, one for each combination of label values. The values are
    /// passed in microseconds and exported in seconds.
    pub fn seconds_by<'v, const N: usize>(
        &mut self,
        name: &str,
        meaning: &str,
        labels: [&str; N],
        values: impl IntoIterator<Item = ([&'v str; N], u64)>,
    ) -> fmt::Result {
        let mut family = self.0.encode_descriptor(name, meaning, None, MetricType::Counter)?;
        for (value, micros) in values {
            let labels: [(&str, &str); N] = std::array::from_fn(|i| (labels[i], value[i]));
            ConstCounter::new(seconds(micros)).encode(family.encode_family(&labels)?)?;
        }
        Ok(())
    }

    /// Latency histograms, one for each combination of label values.
    pub fn latencies_by<'v, const N: usize>(
        &mut self,
        name: &str,
        meaning: &str,
        labels: [&str; N],
        values: impl IntoIterator<Item = ([&'v str; N], Latencies)>,
    ) -> fmt::Result {
        let mut family = self.0.encode_descriptor(name, meaning, None, MetricType::Histogram)?;
        for (value, Latencies { sum_micros, log2 }) in values {
            let labels: [(&str, &str); N] = std::array::from_fn(|i| (labels[i], value[i]));
            let bounds =
                LATENCY_BOUNDS_LOG2.map(|power| seconds(1 << power)).chain([f64::INFINITY]);
            let mut buckets: Vec<(f64, u64)> = bounds.map(|bound| (bound, 0)).collect();
            let last = buckets.len() - 1;
            for (power, count) in log2.iter().enumerate() {
                buckets[(power + 1).saturating_sub(LATENCY_BOUNDS_LOG2.start).min(last)].1 += count;
            }
            let sum = seconds(sum_micros);
            let count = log2.iter().sum();
            family
                .encode_family(&labels)?
                .encode_histogram::<NoLabelSet>(sum, count, &buckets, None)?;
        }
        Ok(())
    }

    /// Writes a counter as `ogee_<name>_total`. The last word of the name is the unit.
    pub fn counter(&mut self, name: &str, meaning: &str, value: u64) -> fmt::Result {
        let metric = ConstCounter::new(value);
        metric.encode(self.0.encode_descriptor(name, meaning, None, MetricType::Counter)?)
    }

    /// Writes counters with one label as `ogee_<name>_total{label="..."}`.
    pub fn counters<'v>(
        &mut self,
        name: &str,
        meaning: &str,
        label: &str,
        values: impl IntoIterator<Item = (&'v str, u64)>,
    ) -> fmt::Result {
        self.counters_by(name, meaning, [label], values.into_iter().map(|(value, n)| ([value], n)))
    }

    /// Writes counters with several labels as `ogee_<name>_total{a="...",b="..."}`. Each set of
    /// label values must be unique.
    pub fn counters_by<'v, const N: usize>(
        &mut self,
        name: &str,
        meaning: &str,
        labels: [&str; N],
        values: impl IntoIterator<Item = ([&'v str; N], u64)>,
    ) -> fmt::Result {
        let mut family = self.0.encode_descriptor(name, meaning, None, MetricType::Counter)?;
        for (value, count) in values {
            let labels: [(&str, &str); N] = std::array::from_fn(|i| (labels[i], value[i]));
            ConstCounter::new(count).encode(family.encode_family(&labels)?)?;
        }
        Ok(())
    }

    /// Writes gauges with one label as `ogee_<name>{label="..."}`.
    pub fn gauges<'v>(
        &mut self,
        name: &str,
        meaning: &str,
        label: &str,
        values: impl IntoIterator<Item = (&'v str, u64)>,
    ) -> fmt::Result {
        self.gauges_by(name, meaning, [label], values.into_iter().map(|(value, n)| ([value], n)))
    }

    /// Writes gauges with several labels.
    pub fn gauges_by<'v, const N: usize>(
        &mut self,
        name: &str,
        meaning: &str,
        labels: [&str; N],
        values: impl IntoIterator<Item = ([&'v str; N], u64)>,
    ) -> fmt::Result {
        let mut family = self.0.encode_descriptor(name, meaning, None, MetricType::Gauge)?;
        for (value, count) in values {
            let labels: [(&str, &str); N] = std::array::from_fn(|i| (labels[i], value[i]));
            ConstGauge::new(count).encode(family.encode_family(&labels)?)?;
        }
        Ok(())
    }

    /// Writes a gauge as `ogee_<name>`.
    pub fn gauge(&mut self, name: &str, meaning: &str, value: u64) -> fmt::Result {
        let metric = ConstGauge::new(value);
        metric.encode(self.0.encode_descriptor(name, meaning, None, MetricType::Gauge)?)
    }
}

#[derive(Debug)]
struct Adapter(Arc<dyn MetricSource>);

impl Collector for Adapter {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        self.0.fill(&mut Page(encoder))
    }
}

/// Renders the text of a scrape.
pub fn render(metrics: &Arc<dyn MetricSource>) -> Result<String, fmt::Error> {
    let mut registry = Registry::with_prefix("ogee");
    registry.register_collector(Box::new(Adapter(metrics.clone())));
    let mut out = String::new();
    text::encode(&mut out, &registry)?;
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug)]
    struct Sample;

    impl MetricSource for Sample {
        fn fill(&self, page: &mut Page<'_>) -> fmt::Result {
            page.counter("wal_flushes", "Durable writes of the log", 17)?;
            page.counters(
                "volume_ios",
                "IOs that ended",
                "kind",
                [("read", 3), ("write", u64::MAX)],
            )?;
            page.gauge("raft_groups_led", "Groups that this process leads", 0)?;
            page.counters_by(
                "ios",
                "By both",
                ["volume", "kind"],
                [(["a/b", "read"], 1), (["c", "read"], 2)],
            )?;
            page.gauges("open", "Of each", "volume", [("a/b", 1)])
        }
    }

    #[test]
    fn a_page_is_what_prometheus_reads() {
        let metrics: Arc<dyn MetricSource> = Arc::new(Sample);
        let text = render(&metrics).expect("rendered");
        let expected = "\
# HELP ogee_wal_flushes Durable writes of the log
# TYPE ogee_wal_flushes counter
ogee_wal_flushes_total 17
# HELP ogee_volume_ios IOs that ended
# TYPE ogee_volume_ios counter
ogee_volume_ios_total{kind=\"read\"} 3
ogee_volume_ios_total{kind=\"write\"} 18446744073709551615
# HELP ogee_raft_groups_led Groups that this process leads
# TYPE ogee_raft_groups_led gauge
ogee_raft_groups_led 0
# HELP ogee_ios By both
# TYPE ogee_ios counter
ogee_ios_total{volume=\"a/b\",kind=\"read\"} 1
ogee_ios_total{volume=\"c\",kind=\"read\"} 2
# HELP ogee_open Of each
# TYPE ogee_open gauge
ogee_open{volume=\"a/b\"} 1
# EOF
";
        assert_eq!(text, expected);
    }
}
