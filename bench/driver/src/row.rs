//! Figures of one run, and of several runs of the same load on the same system.
//!
//! Invariants: a figure that was not measured is `None`, never 0. Each figure of a row is the
//! median over its runs. A row that includes a disturbed run has a warning.

use crate::load::Load;
use crate::system::Point;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

/// One run. Latencies in microseconds.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Run {
    pub(crate) iops: f64,
    pub(crate) mean_us: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
    pub(crate) p999_us: f64,
    pub(crate) max_us: f64,
    pub(crate) errors: u64,
    /// Seconds that were measured.
    pub(crate) seconds: f64,
    /// CPU microseconds for each IO, by process, and in `total`.
    pub(crate) cpu_us_per_io: BTreeMap<String, f64>,
    /// Share of the machine's CPU that neither the system under test nor the kernel's own threads
    /// took, 0 to 1.
    pub(crate) foreign_cpu: f64,
    /// Memory of all daemons at the end.
    pub(crate) rss_bytes: Option<u64>,
    /// Cache flushes per 1,000 writes and replica, as counted by the daemons, or else by the disk.
    pub(crate) flushes_per_1000: Option<f64>,
    /// Bytes written per byte of load and replica, as counted by the disk.
    pub(crate) write_amplification: Option<f64>,
    /// The daemons' breakdowns of flushes and bytes.
    pub(crate) parts: BTreeMap<String, Value>,
    /// Results that only some experiments have. Each name includes its unit.
    pub(crate) figures: BTreeMap<String, f64>,
    /// Flushes and bytes as counted by the disk. It merges flushes, and also sees the file system's
    /// own writes.
    pub(crate) disk: Option<DiskCount>,
}

/// What the disk counted, for each replica.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct DiskCount {
    /// Cache flushes for 1,000 writes.
    pub(crate) flushes_per_1000: f64,
    /// Bytes written for each byte.
    pub(crate) write_amplification: f64,
}

impl Run {
    pub(crate) fn cpu_total(&self) -> Option<f64> {
        self.cpu_us_per_io.get(TOTAL).copied()
    }
}

/// Name of a figure: bytes that the disk read for each byte that a load read.
pub(crate) const FROM_DISK: &str = "from disk";
/// Name of the sum in [`Run::cpu_us_per_io`].
pub(crate) const TOTAL: &str = "total";
/// Name of the load generator there.
pub(crate) const CLIENT: &str = "client";
/// Name of an NBD server there.
pub(crate) const NBD_SERVER: &str = "nbd";
/// Name of `ogee vhost-blk` of a volume there.
pub(crate) const VHOST_SERVER: &str = "vhost-blk";

/// Medians over the runs of one load on one system. [`Load`] and [`Run`] explain the fields that
/// they have too.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Row {
    pub(crate) system: String,
    pub(crate) load: String,
    pub(crate) block_bytes: u32,
    pub(crate) depth: u16,
    pub(crate) jobs: u16,
    pub(crate) iops: f64,
    pub(crate) iops_min: f64,
    pub(crate) iops_max: f64,
    pub(crate) mean_us: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
    pub(crate) p999_us: f64,
    /// The slowest IO of all runs.
    pub(crate) max_us: f64,
    /// CPU of all processes.
    pub(crate) cpu_us_per_io: Option<f64>,
    /// The same by process.
    pub(crate) cpu_us_per_io_by_process: BTreeMap<String, f64>,
    /// The same of each run, in order.
    #[serde(default)]
    pub(crate) cpu_us_per_io_runs: BTreeMap<String, Vec<f64>>,
    pub(crate) flushes_per_1000: Option<f64>,
    pub(crate) write_amplification: Option<f64>,
    /// Of the last run.
    #[serde(flatten)]
    pub(crate) parts: BTreeMap<String, Value>,
    #[serde(default)]
    pub(crate) figures: BTreeMap<String, f64>,
    pub(crate) disk: Option<DiskCount>,
    /// Of the worst run.
    pub(crate) foreign_cpu: f64,
    pub(crate) rss_bytes: Option<u64>,
    /// Failed IOs of all runs.
    pub(crate) errors: u64,
    /// Seconds of one run.
    pub(crate) seconds: f64,
    pub(crate) runs: usize,
    /// Their IOPS, in order.
    pub(crate) iops_runs: Vec<f64>,
    /// A row for each run alone, in order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) each_run: Vec<Self>,
    /// When the last run ended.
    pub(crate) date: String,
    /// Why the figures may be unreliable.
    pub(crate) warnings: Vec<String>,
}

impl Row {
    /// CPU of everything but the load generator.
    pub(crate) fn daemon_cpu(&self) -> Option<f64> {
        let client = self.cpu_us_per_io_by_process.get(CLIENT)?;
        self.cpu_us_per_io.map(|total| total - client)
    }

    /// CPU of the process that the load generator talks to, if that is an NBD server or a vhost
    /// daemon of a volume.
    pub(crate) fn server_cpu(&self) -> Option<f64> {
        of_server(&self.cpu_us_per_io_by_process).copied()
    }

    /// The same of each run; empty if it is not known.
    pub(crate) fn server_cpu_runs(&self) -> &[f64] {
        of_server(&self.cpu_us_per_io_runs).map_or(&[], Vec::as_slice)
    }

    pub(crate) fn bytes_per_second(&self) -> f64 {
        self.iops * f64::from(self.block_bytes)
    }
}

fn of_server<T>(by_process: &BTreeMap<String, T>) -> Option<&T> {
    by_process.get(NBD_SERVER).or_else(|| by_process.get(VHOST_SERVER))
}

/// The median; 0 if there are no values.
pub(crate) fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut all: Vec<f64> = values.into_iter().collect();
    all.sort_by(f64::total_cmp);
    match (all.len(), all.get(all.len() / 2)) {
        (_, None) => 0.0,
        (n, Some(high)) if n % 2 == 0 => f64::midpoint(all[n / 2 - 1], *high),
        (_, Some(middle)) => *middle,
    }
}

fn median_of_known(values: impl Iterator<Item = Option<f64>>) -> Option<f64> {
    let known: Vec<f64> = values.flatten().collect();
    (!known.is_empty()).then(|| median(known))
}

/// For each name, its values in the order of the runs that have one.
fn by_name(runs: &[Run], of: fn(&Run) -> &BTreeMap<String, f64>) -> BTreeMap<String, Vec<f64>> {
    let mut all = BTreeMap::<String, Vec<f64>>::new();
    for (name, value) in runs.iter().flat_map(of) {
        all.entry(name.clone()).or_default().push(*value);
    }
    all
}

pub(crate) fn find<'a>(rows: &'a [Row], system: &str, load: &Load) -> Option<&'a Row> {
    rows.iter().find(|row| row.system == system && row.load == load.name)
}

/// More foreign CPU than this share of the machine disturbs a run.
pub(crate) const FOREIGN_MAX: f64 = 0.25;

/// Summarises the runs of a point. There must be at least one.
pub(crate) fn row(point: &Point, runs: &[Run], date: &str) -> Row {
    let each_run = runs.chunks(1).map(|run| medians_of(point, run, date)).collect();
    Row { each_run, ..medians_of(point, runs, date) }
}

#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)] // a median of memory sizes
fn medians_of(&Point { system, load }: &Point, runs: &[Run], date: &str) -> Row {
    let of = |f: fn(&Run) -> f64| median(runs.iter().map(f));
    let medians = |all: BTreeMap<String, Vec<f64>>| -> BTreeMap<String, f64> {
        all.into_iter().map(|(name, values)| (name, median(values))).collect()
    };
    let mut cpu_by_process = by_name(runs, |r| &r.cpu_us_per_io);
    let cpu_total = cpu_by_process.remove(TOTAL);
    let disk =
        |f: fn(&DiskCount) -> f64| median_of_known(runs.iter().map(|r| r.disk.as_ref().map(f)));
    let flushes = disk(|d| d.flushes_per_1000);
    let bytes = disk(|d| d.write_amplification);
    let rss = median_of_known(runs.iter().map(|r| r.rss_bytes.map(|b| b as f64)));
    Row {
        system: system.to_owned(),
        load: load.name.to_owned(),
        block_bytes: load.block_bytes,
        depth: load.depth,
        jobs: load.jobs,
        iops: of(|r| r.iops),
        iops_min: runs.iter().map(|r| r.iops).fold(f64::INFINITY, f64::min),
        iops_max: runs.iter().map(|r| r.iops).fold(0.0, f64::max),
        mean_us: of(|r| r.mean_us),
        p50_us: of(|r| r.p50_us),
        p99_us: of(|r| r.p99_us),
        p999_us: of(|r| r.p999_us),
        max_us: runs.iter().map(|r| r.max_us).fold(0.0, f64::max),
        cpu_us_per_io: cpu_total.map(median),
        cpu_us_per_io_by_process: medians(cpu_by_process.clone()),
        cpu_us_per_io_runs: cpu_by_process,
        flushes_per_1000: median_of_known(runs.iter().map(|r| r.flushes_per_1000)),
        write_amplification: median_of_known(runs.iter().map(|r| r.write_amplification)),
        parts: runs.last().map(|r| r.parts.clone()).unwrap_or_default(),
        figures: medians(by_name(runs, |r| &r.figures)),
        disk: flushes
            .zip(bytes)
            .map(|(f, b)| DiskCount { flushes_per_1000: f, write_amplification: b }),
        foreign_cpu: runs.iter().map(|r| r.foreign_cpu).fold(0.0, f64::max),
        rss_bytes: rss.map(|b| b as u64),
        errors: runs.iter().map(|r| r.errors).sum(),
        seconds: of(|r| r.seconds),
        runs: runs.len(),
        iops_runs: runs.iter().map(|r| r.iops).collect(),
        each_run: vec![],
        date: date.to_owned(),
        warnings: warnings(runs),
    }
}

fn warnings(runs: &[Run]) -> Vec<String> {
    let disturbed = runs.iter().filter(|r| r.foreign_cpu > FOREIGN_MAX).count();
    let failed = runs.iter().filter(|r| r.errors > 0).count();
    let mut warnings = vec![];
    if disturbed > 0 {
        let all = runs.len();
        let most = FOREIGN_MAX * 100.0;
        warnings.push(format!("{disturbed} of {all} runs with more than {most:.0} % foreign CPU"));
    }
    if failed > 0 {
        warnings.push(format!("{failed} of {} runs with failed IO", runs.len()));
    }
    warnings
}

/// New rows replace earlier rows of the same system and load. Other earlier rows stay.
pub(crate) fn merge(earlier: Vec<Row>, now: Vec<Row>) -> Vec<Row> {
    let is_new =
        |old: &Row| !now.iter().any(|new| (&new.system, &new.load) == (&old.system, &old.load));
    let mut all: Vec<Row> = earlier.into_iter().filter(is_new).collect();
    all.extend(now);
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::RANDWRITE_D32;

    fn run(iops: f64) -> Run {
        let cpu = [(TOTAL.to_owned(), 1e6 / iops), (CLIENT.to_owned(), 1.0)].into();
        Run {
            iops,
            p50_us: iops / 10.0,
            max_us: iops,
            seconds: 8.0,
            cpu_us_per_io: cpu,
            ..Run::default()
        }
    }

    fn point(system: &'static str) -> Point {
        Point { system, load: RANDWRITE_D32 }
    }

    #[test]
    fn the_median_is_the_middle() {
        assert_eq!(median([3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median([4.0, 1.0, 2.0, 3.0]), 2.5);
        assert_eq!(median([7.0]), 7.0);
        assert_eq!(median([]), 0.0);
    }

    #[test]
    fn each_figure_of_a_row_is_a_median_by_itself_and_extremes_are_kept() {
        let mut runs = vec![run(100.0), run(400.0), run(200.0)];
        runs[1].p50_us = 1.0;
        runs[2].flushes_per_1000 = Some(50.0);
        runs[0].errors = 2;
        for (run, longest) in runs.iter_mut().zip([3.0, 9.0, 4.0]) {
            run.figures.insert("longest_s".to_owned(), longest);
        }
        runs[2].foreign_cpu = 0.4;
        let row = row(&point("a"), &runs, "today");
        assert_eq!((row.iops, row.iops_min, row.iops_max, row.runs), (200.0, 100.0, 400.0, 3));
        assert_eq!((row.p50_us, row.max_us, row.errors), (10.0, 400.0, 2));
        assert_eq!(row.cpu_us_per_io, Some(5000.0));
        assert_eq!(row.daemon_cpu(), Some(4999.0));
        assert_eq!(row.cpu_us_per_io_runs, BTreeMap::from([(CLIENT.to_owned(), vec![1.0; 3])]));
        assert!(row.server_cpu().is_none() && row.server_cpu_runs().is_empty());
        assert_eq!(
            (row.flushes_per_1000, row.write_amplification, row.disk),
            (Some(50.0), None, None)
        );
        assert_eq!(row.figures, BTreeMap::from([("longest_s".to_owned(), 4.0)]));
        assert_eq!(row.warnings.len(), 2, "{:?}", row.warnings);
        let clean = super::row(&point("a"), &[run(100.0)], "today");
        assert!(clean.warnings.is_empty());
    }

    #[test]
    fn new_rows_replace_old_ones_of_the_same_name() {
        let of = |system: &'static str, iops, date: &str| row(&point(system), &[run(iops)], date);
        let merged = merge(
            vec![of("a", 1.0, "old"), of("b", 2.0, "old")],
            vec![of("a", 3.0, "new"), of("c", 4.0, "new")],
        );
        let found: Vec<(&str, f64, &str)> =
            merged.iter().map(|r| (&*r.system, r.iops, &*r.date)).collect();
        assert_eq!(found, [("b", 2.0, "old"), ("a", 3.0, "new"), ("c", 4.0, "new")]);
    }

    #[test]
    fn rows_survive_json() {
        let row = row(&point("a"), &[run(3.0)], "today");
        let text = serde_json::to_string(&row).expect("JSON");
        assert_eq!(serde_json::from_str::<Row>(&text).expect("read"), row);
        for key in [
            "system",
            "load",
            "block_bytes",
            "depth",
            "iops",
            "mean_us",
            "p50_us",
            "p99_us",
            "p999_us",
            "cpu_us_per_io",
            "flushes_per_1000",
            "write_amplification",
            "runs",
        ] {
            assert!(text.contains(&format!("\"{key}\":")), "{key}");
        }
    }
}
