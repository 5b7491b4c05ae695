//! Reads flush and byte counters from the daemons' `/metrics`.
//!
//! Invariant: a daemon that does not answer, or that restarted between samples, reports no figures.

use super::procs::{Process, Sample};
use serde::Serialize;
use std::net::SocketAddr;
use std::time::Duration;

/// A daemon that does not answer within this time is left out.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Size limit of a metrics page. Real pages are far smaller.
const PAGE_BYTES_MAX: u64 = 1 << 20;

/// Cumulative counters of a chunkserver.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Counters {
    /// Durable writes of the log.
    pub(crate) log_flushes: u64,
    /// fdatasync calls on block files.
    pub(crate) data_syncs: u64,
    /// Durable writes of the metadata store.
    pub(crate) meta_syncs: u64,
    pub(crate) log_bytes: u64,
    /// Zeros written to new segments of the log.
    pub(crate) log_filled_bytes: u64,
    pub(crate) data_bytes: u64,
    /// Bytes written to the metadata store in batches.
    pub(crate) meta_bytes: u64,
}

impl Counters {
    /// Parses a metrics page. Returns `None` if it is not from a chunkserver.
    fn parse(page: &str) -> Option<Self> {
        Some(Self {
            log_flushes: value(page, "ogee_wal_flushes_total")?,
            data_syncs: value(page, "ogee_data_syncs_total")?,
            meta_syncs: value(page, "ogee_meta_syncs_total")?,
            log_bytes: value(page, "ogee_wal_written_bytes_total")?,
            log_filled_bytes: value(page, "ogee_wal_filled_bytes_total")?,
            data_bytes: value(page, "ogee_data_written_bytes_total")?,
            meta_bytes: value(page, "ogee_meta_batch_bytes_total")?,
        })
    }

    fn each(self, other: Self, f: impl Fn(u64, u64) -> Option<u64>) -> Option<Self> {
        Some(Self {
            log_flushes: f(self.log_flushes, other.log_flushes)?,
            data_syncs: f(self.data_syncs, other.data_syncs)?,
            meta_syncs: f(self.meta_syncs, other.meta_syncs)?,
            log_bytes: f(self.log_bytes, other.log_bytes)?,
            log_filled_bytes: f(self.log_filled_bytes, other.log_filled_bytes)?,
            data_bytes: f(self.data_bytes, other.data_bytes)?,
            meta_bytes: f(self.meta_bytes, other.meta_bytes)?,
        })
    }
}

fn value(page: &str, name: &str) -> Option<u64> {
    let lines = page.lines().filter_map(|line| line.split_once(' '));
    lines.filter(|(found, _)| *found == name).find_map(|(_, value)| value.trim().parse().ok())
}

async fn scrape(addr: SocketAddr) -> Option<Counters> {
    let fetch = move || {
        let config = ureq::Agent::config_builder().proxy(None).timeout_global(Some(TIMEOUT));
        let mut response =
            config.build().new_agent().get(format!("http://{addr}/metrics")).call()?;
        response.body_mut().with_config().limit(PAGE_BYTES_MAX).read_to_string()
    };
    let page = tokio::task::spawn_blocking(fetch).await.ok()?.ok()?;
    Counters::parse(&page)
}

/// The counters of all processes at one moment of the run.
#[derive(Debug, Clone)]
pub(crate) struct Observation {
    /// Reported by the kernel.
    pub(crate) sample: Sample,
    /// Reported by the chunkservers, in the order of the processes.
    pub(crate) counters: Vec<Option<Counters>>,
}

impl Observation {
    pub(crate) async fn take(processes: &[Process]) -> Self {
        let sample = Sample::take(processes);
        let scrape_one = async |p: &Process| match p.metrics.filter(|_| p.is_chunkserver()) {
            Some(addr) => scrape(addr).await,
            None => None,
        };
        let counters = futures_util::future::join_all(processes.iter().map(scrape_one)).await;
        Self { sample, counters }
    }

    /// Sums the counter increases of all chunkservers. Returns `None` unless all of them reported.
    pub(crate) fn between(processes: &[Process], first: &Self, last: &Self) -> Option<Counters> {
        let pairs = processes.iter().zip(first.counters.iter().zip(&last.counters));
        let mut increases = pairs.filter(|(p, _)| p.is_chunkserver()).map(|(_, pair)| match pair {
            (Some(a), Some(b)) => b.each(*a, u64::checked_sub),
            _ => None,
        });
        let one = increases.next()??;
        increases.try_fold(one, |sum, next| sum.each(next?, u64::checked_add))
    }
}

/// Flushes per 1,000 writes and replica.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub(crate) struct Flushes {
    pub(crate) log: f64,
    pub(crate) data: f64,
    pub(crate) meta: f64,
}

impl Flushes {
    /// `replica_writes` is the number of writes times the replica count. Returns `None` if it is 0.
    pub(crate) fn of(counters: &Counters, replica_writes: u64) -> Option<Self> {
        let per = |n: u64| n as f64 * 1000.0 / replica_writes as f64;
        let [log, data, meta] =
            [counters.log_flushes, counters.data_syncs, counters.meta_syncs].map(per);
        (replica_writes > 0).then_some(Self { log, data, meta })
    }

    pub(crate) fn sum(&self) -> f64 {
        self.log + self.data + self.meta
    }
}

/// Bytes written to files, per byte written and replica.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub(crate) struct Amplification {
    /// Batches of the write-ahead log.
    pub(crate) log: f64,
    /// Zeros that new segments of the log are filled with.
    pub(crate) log_fill: f64,
    pub(crate) data: f64,
    /// Batches of the metadata store.
    pub(crate) meta: f64,
}

impl Amplification {
    /// `replica_bytes` is the bytes written times the replica count. Returns `None` if it is 0.
    pub(crate) fn of(counters: &Counters, replica_bytes: u64) -> Option<Self> {
        let per = |n: u64| n as f64 / replica_bytes as f64;
        let [log, log_fill, data, meta] = [
            counters.log_bytes,
            counters.log_filled_bytes,
            counters.data_bytes,
            counters.meta_bytes,
        ]
        .map(per);
        (replica_bytes > 0).then_some(Self { log, log_fill, data, meta })
    }

    pub(crate) fn sum(&self) -> f64 {
        self.log + self.log_fill + self.data + self.meta
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: &str = "# HELP ogee_wal_flushes Durable.\nogee_wal_flushes_total 7\n\
        ogee_data_syncs_total 1\nogee_meta_syncs_total 2\nogee_wal_written_bytes_total 8192\n\
        ogee_wal_filled_bytes_total 12288\n\
        ogee_data_written_bytes_total 4096\nogee_meta_batch_bytes_total 100\nogee_x{kind=\"a\"} 3\n# EOF\n";

    fn process(name: &str) -> Process {
        Process { name: name.to_owned(), pid: 1, metrics: None }
    }

    fn observation(counters: Vec<Option<Counters>>) -> Observation {
        Observation { sample: Sample { usage: vec![], machine: None }, counters }
    }

    #[test]
    fn a_page_is_read_by_name() {
        let c = Counters::parse(PAGE).expect("a chunkserver's page");
        assert_eq!((c.log_flushes, c.data_syncs, c.meta_syncs), (7, 1, 2));
        assert_eq!((c.log_bytes, c.data_bytes, c.meta_bytes), (8192, 4096, 100));
        assert_eq!(
            Counters::parse("ogee_wal_flushes_total 7\n"),
            None,
            "an MDS has no block files"
        );
        assert_eq!(value(PAGE, "ogee_wal_flushes"), None);
    }

    #[test]
    fn counters_are_summed_only_if_every_chunkserver_reported_twice() {
        let c = |log_flushes| Some(Counters { log_flushes, ..Counters::default() });
        let processes = [process("bench"), process("cs-1"), process("cs-2")];
        let first = observation(vec![None, c(10), c(20)]);
        let between = |last| {
            Observation::between(&processes, &first, &observation(last)).map(|c| c.log_flushes)
        };
        assert_eq!(between(vec![None, c(15), c(27)]), Some(12));
        assert_eq!(between(vec![None, c(15), None]), None, "one does not answer");
        assert_eq!(between(vec![None, c(15), c(3)]), None, "one restarted");
        assert_eq!(Observation::between(&processes[..1], &first, &first), None);
    }

    #[test]
    fn figures_are_by_replica() {
        let counters = Counters::parse(PAGE).expect("parsed");
        let flushes = Flushes::of(&counters, 100).expect("some writes");
        assert_eq!(
            (flushes.log, flushes.data, flushes.meta, flushes.sum()),
            (70.0, 10.0, 20.0, 100.0)
        );
        let bytes = Amplification::of(&counters, 4096).expect("some bytes");
        assert_eq!((bytes.log, bytes.log_fill, bytes.data), (2.0, 3.0, 1.0));
        assert_eq!((Flushes::of(&counters, 0), Amplification::of(&counters, 0)), (None, None));
    }
}
