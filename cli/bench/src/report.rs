//! The result: one JSON object, or a table.
//!
//! Invariant: a figure that was not measured is `null` and shown as `-`, never 0.

use super::args::BenchArgs;
use super::procs::{Process, Sample, UsageDelta};
use super::scrape::{Amplification, Flushes};
use super::tally::LatencyRow;
use ogee_common::size::ByteLen;
use ogee_common::table::Table;
use serde::Serialize;
use std::collections::BTreeMap;
use std::fmt::Write as _;

/// The JSON document of `ogee volume bench`. Latencies in microseconds.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    pub(crate) system: &'static str,
    /// As given with `--rw`.
    pub(crate) load: String,
    /// IO size.
    pub(crate) block_bytes: u64,
    /// IOs in flight per job.
    pub(crate) depth: u32,
    /// Jobs per volume.
    pub(crate) jobs: u32,
    pub(crate) volumes: usize,
    /// Reads, writes and discards together.
    #[serde(flatten)]
    pub(crate) all: LatencyRow,
    /// Bytes read and written per second.
    pub(crate) bytes_per_second: f64,
    pub(crate) read: Option<LatencyRow>,
    pub(crate) write: Option<LatencyRow>,
    pub(crate) discard: Option<LatencyRow>,
    /// Flushes are not included in `all`.
    pub(crate) flush: Option<LatencyRow>,
    /// CPU time per IO, by process and in total.
    pub(crate) cpu_us_per_io: BTreeMap<String, f64>,
    /// Share of the machine's CPU used by unmonitored processes, 0 to 1.
    pub(crate) foreign_cpu: Option<f64>,
    /// Chunkserver flushes per 1,000 writes and replica.
    pub(crate) flushes_per_1000: Option<f64>,
    pub(crate) flushes_per_1000_of: Option<Flushes>,
    /// Bytes that chunkservers write to the log, block files and metadata store, per byte written
    /// and replica. Data that is overwritten before it reaches the disk counts each time. `/proc`
    /// cannot measure this: it counts a whole page cache folio, up to 2 MiB, for one dirty page.
    pub(crate) write_amplification: Option<f64>,
    pub(crate) write_amplification_of: Option<Amplification>,
    /// Bytes written per process according to `/proc`, which counts whole dirty folios.
    pub(crate) written_bytes: BTreeMap<String, u64>,
    /// Memory of each process at the end.
    pub(crate) rss_bytes: BTreeMap<String, u64>,
    /// Failed IOs and wrong blocks.
    pub(crate) errors: u64,
    pub(crate) first_error: Option<String>,
    /// Blocks that were read and compared; `null` without `--verify`.
    pub(crate) verified_blocks: Option<u64>,
    /// Measured time.
    pub(crate) seconds: f64,
}

impl Report {
    pub(crate) fn new(args: &BenchArgs, all: LatencyRow, seconds: f64) -> Self {
        Self {
            system: "ogee",
            load: args.rw.name(),
            block_bytes: args.bs,
            depth: args.iodepth,
            jobs: args.numjobs,
            volumes: args.volumes.len(),
            all,
            bytes_per_second: all.iops * args.bs as f64,
            seconds,
            ..Self::default()
        }
    }

    /// Adds the figures by process, from the samples at both ends of the window.
    pub(crate) fn add_processes(&mut self, processes: &[Process], first: &Sample, last: &Sample) {
        let by_name = |values: &[Option<u64>]| -> Vec<(String, u64)> {
            let pairs = processes.iter().zip(values);
            pairs.filter_map(|(process, value)| Some((process.name.clone(), (*value)?))).collect()
        };
        let used = UsageDelta::between(first, last);
        let rss: Vec<_> = last.usage.iter().map(|usage| usage.map(|u| u.rss_bytes)).collect();
        self.foreign_cpu = used.foreign_cpu;
        self.rss_bytes.extend(by_name(&rss));
        self.written_bytes.extend(by_name(&used.written_bytes));
        if self.all.ios > 0 {
            let mut cpu_us = by_name(&used.cpu_us);
            cpu_us.push(("total".to_owned(), used.cpu_us.iter().flatten().sum()));
            let per_io = |(name, us): (String, u64)| (name, us as f64 / self.all.ios as f64);
            self.cpu_us_per_io = cpu_us.into_iter().map(per_io).collect();
        }
    }

    /// Formats the report as a table.
    #[must_use]
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)] // shown rounded
    pub fn text(&self) -> String {
        let head = format!(
            "{} of {}, depth {}, {} x {} jobs, {:.1} s, {}/s",
            self.load,
            ByteLen(self.block_bytes),
            self.depth,
            self.volumes,
            self.jobs,
            self.seconds,
            ByteLen(self.bytes_per_second as u64),
        );
        let mut table =
            Table::new(&["", "IOPS", "MEAN us", "P50 us", "P99 us", "P99.9 us", "MAX us"]);
        let kinds = [
            ("all", Some(self.all)),
            ("read", self.read),
            ("write", self.write),
            ("discard", self.discard),
            ("flush", self.flush),
        ];
        for (name, row) in kinds {
            let Some(r) = row else { continue };
            let [mean, p50, p99, p999, max] =
                [r.mean_us, r.p50_us, r.p99_us, r.p999_us, r.max_us].map(|us| format!("{us:.1}"));
            table.row([name.to_owned(), format!("{:.0}", r.iops), mean, p50, p99, p999, max]);
        }
        let mut processes = Table::new(&["PROCESS", "CPU us/IO", "MEMORY"]);
        for (name, cpu) in &self.cpu_us_per_io {
            let memory =
                self.rss_bytes.get(name).map_or("-".to_owned(), |b| ByteLen(*b).to_string());
            processes.row([name.clone(), format!("{cpu:.2}"), memory]);
        }
        let ratio = |v: Option<f64>| v.map_or("-".to_owned(), |v| format!("{v:.2}"));
        let flushes = self.flushes_per_1000_of.map_or(String::new(), |f| {
            format!(" (log {:.2}, data {:.2}, metadata {:.2})", f.log, f.data, f.meta)
        });
        let bytes = self.write_amplification_of.map_or(String::new(), |a| {
            let Amplification { log, log_fill, data, meta } = a;
            format!(" (log {log:.2}, new log {log_fill:.2}, data {data:.2}, metadata {meta:.2})")
        });
        let mut text = format!("{head}\n\n{table}\n{processes}\n");
        let figures = [
            ("foreign CPU, share of the machine", ratio(self.foreign_cpu)),
            ("flushes per 1000 writes", ratio(self.flushes_per_1000) + &flushes),
            ("bytes written per byte and replica", ratio(self.write_amplification) + &bytes),
        ];
        for (name, value) in figures {
            // Writing to a String cannot fail.
            let _ = writeln!(text, "{name:<36} {value}");
        }
        if let Some(blocks) = self.verified_blocks {
            let _ = writeln!(text, "{:<36} {blocks}", "blocks compared");
        }
        let _ = write!(text, "{:<36} {}", "errors", self.errors);
        if let Some(error) = &self.first_error {
            let _ = write!(text, " ({error})");
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::procs::{MachineCpu, Usage};

    #[test]
    fn figures_by_process_are_per_io_and_the_dead_are_left_out() {
        let names = ["bench", "cs-1", "cs-2"];
        let processes: Vec<Process> = (1u32..)
            .zip(names)
            .map(|(pid, name)| Process { name: name.to_owned(), pid, metrics: None })
            .collect();
        let usage = |cpu_us, written_bytes| Some(Usage { cpu_us, rss_bytes: 7, written_bytes });
        let machine = Some(MachineCpu { busy_us: 0, total_us: 0 });
        let first = Sample { usage: vec![usage(0, 0), usage(100, 1000), usage(50, 0)], machine };
        let last =
            Sample { usage: vec![usage(500, 0), usage(400, 3000), usage(250, 500)], machine };
        let between = |last: &Sample, ios| {
            let all = LatencyRow { ios, ..LatencyRow::default() };
            let mut report = Report { all, ..Report::default() };
            report.add_processes(&processes, &first, last);
            report
        };
        let by = between(&last, 100);
        assert_eq!(by.cpu_us_per_io.get("bench"), Some(&5.0));
        assert_eq!(by.cpu_us_per_io.get("total"), Some(&10.0));
        assert_eq!((by.written_bytes.get("bench"), by.foreign_cpu), (Some(&0), None));
        let dead = Sample { usage: vec![usage(500, 0), usage(400, 3000), None], machine };
        let by = between(&dead, 100);
        assert_eq!((by.written_bytes.len(), by.rss_bytes.len()), (2, 2));
        assert!(between(&last, 0).cpu_us_per_io.is_empty());
    }
}
