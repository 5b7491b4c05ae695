//! The part "Scaling and tail" of `BENCHMARKS.md`, and its plots.
//!
//! Invariant: a table without measurements is omitted, together with its explanation.

use super::{clones, idle, limits, memory, rebuild, shapes, stalls, tail, targets};
use crate::load::{
    IDLE, Load, RANDREAD_D32, RANDWRITE_D1, RANDWRITE_D32, READS_BY_DEPTH, VERIFIED,
    WRITES_BY_DEPTH,
};
use crate::machine::Environment;
use crate::markdown::{dash, fixed, grid, percent, targets_table, thousands, warnings};
use crate::plots::{self, Panel};
use crate::row::{Row, find};
use crate::targets::judge_all;
use anyhow::Result;
use std::path::Path;

/// Programs that this part does not use.
const UNUSED_PROGRAMS: [&str; 4] = ["Ceph", "qemu-storage-daemon", "qemu-nbd", "fio"];

const METHOD: &str = "\
Each repetition starts new clusters with `ogee dev up`, one at a time. `ogee bench` does random
4 KiB IO through the SDK, on pages that were written beforehand. Figures are medians over the runs.
CPU is that of all processes, including the load generator. All chunkservers share one disk and few
cores. So the tables show the overhead of more chunkservers, not the gain from more machines.

";

/// A parameter that one table varies.
struct Dimension {
    title: &'static str,
    column: &'static str,
    /// Name, system, and a load for each of [`KINDS`].
    steps: Vec<(String, &'static str, [Load; 2])>,
}

const KINDS: [&str; 2] = ["writes", "reads"];

fn dimensions() -> [Dimension; 4] {
    let depths = WRITES_BY_DEPTH.into_iter().zip(READS_BY_DEPTH);
    let depths =
        depths.map(|(write, read)| (write.depth.to_string(), shapes::DEPTH, [write, read]));
    let volumes = shapes::VOLUMES
        .map(|(system, count, at)| (count.to_string(), system, shapes::volume_loads(at)));
    let deep = |(system, count): (&'static str, u32)| {
        (count.to_string(), system, [RANDWRITE_D32, RANDREAD_D32])
    };
    let copysets = shapes::COPYSETS.map(deep);
    let servers = shapes::CHUNKSERVERS.map(deep);
    [
        ("Queue depth", "depth", depths.collect()),
        ("Volumes, 64 IOs in flight on all together", "volumes", volumes.to_vec()),
        ("Copysets on three chunkservers, depth 32", "copysets", copysets.to_vec()),
        ("Chunkservers, 16 copysets for three, depth 32", "chunkservers", servers.to_vec()),
    ]
    .map(|(title, column, steps)| Dimension { title, column, steps })
}

/// The column headers for [`load_cells`].
const WRITES: &str = "writes/s | min | max | p50 us | p99 | CPU us/write";
const READS: &str = "reads/s | min | max | p50 us | p99 | CPU us/read";

impl Dimension {
    /// The rows of one of [`KINDS`], with the names of their steps.
    fn measured<'a>(&self, rows: &'a [Row], kind: usize) -> Vec<(String, &'a Row)> {
        let row = |(name, system, loads): &(String, &'static str, [Load; 2])| {
            Some((name.clone(), find(rows, system, &loads[kind])?))
        };
        self.steps.iter().filter_map(row).collect()
    }

    fn text(&self, rows: &[Row], cores: f64) -> String {
        let header =
            format!("{} | {WRITES} | flushes/1000 | {READS} | foreign | runs", self.column);
        let cells = |(name, system, [write, read]): &(String, &'static str, [Load; 2])| {
            let write = find(rows, system, write);
            let read = find(rows, system, read);
            let foreign =
                [write, read].into_iter().flatten().map(|row| row.foreign_cpu).fold(0.0, f64::max);
            let runs = [write, read].into_iter().flatten().map(|row| row.runs).min()?;
            let mut cells = vec![name.clone()];
            cells.extend(load_cells(write));
            cells.push(fixed(write.and_then(|row| row.flushes_per_1000), 0));
            cells.extend(load_cells(read));
            cells.extend([percent(foreign), runs.to_string()]);
            Some(cells)
        };
        let limits = [0, 1].map(|kind| limits::of_fastest(&self.measured(rows, kind), cores));
        let [writes, reads] = limits.map(|text| text.unwrap_or_else(|| "not measured".to_owned()));
        let sentence = format!("Writes: {writes}. Reads: {reads}.");
        cases(self.title, &header, self.steps.iter().map(cells), &sentence)
    }
}

/// IOPS with extremes, two percentiles and CPU.
fn load_cells(row: Option<&Row>) -> [String; 6] {
    let Some(row) = row else { return std::array::from_fn(|_| dash()) };
    let [iops, min, max] = [row.iops, row.iops_min, row.iops_max].map(thousands);
    [iops, min, max, fixed(row.p50_us, 0), fixed(row.p99_us, 0), fixed(row.cpu_us_per_io, 1)]
}

/// A table of named cases, and the sentence below it. Cases that were not measured are left out.
fn cases(
    title: &str,
    header: &str,
    rows: impl IntoIterator<Item = Option<Vec<String>>>,
    sentence: &str,
) -> String {
    let rows: Vec<Vec<String>> = rows.into_iter().flatten().collect();
    if rows.is_empty() {
        String::new()
    } else {
        format!("\n### {title}\n\n{}\n{sentence}\n", grid(header, &rows))
    }
}

fn figure(row: &Row, name: &str, digits: usize) -> String {
    fixed(row.figures.get(name).copied(), digits)
}

fn tail_text(rows: &[Row]) -> String {
    let case = |name: &str, system, load: &Load, also: Option<&str>| {
        let row = find(rows, system, load)?;
        let mut cells = vec![name.to_owned()];
        cells.extend(load_cells(Some(row)));
        let also = also.map_or_else(dash, |name| figure(row, name, 0));
        cells.extend([fixed(row.p999_us, 0), fixed(row.max_us, 0), also, row.runs.to_string()]);
        Some(cells)
    };
    let header =
        format!("random writes, depth 32 | {WRITES} | p99.9 | longest us | checkpoints | runs");
    let load = &RANDWRITE_D32;
    let count = Some(tail::CHECKPOINT_COUNT);
    let all = vec![
        case("undisturbed", tail::PLAIN, load, count),
        case("one of three disks 100 ms late with each flush", tail::SLOW_DISK, load, count),
        case("during checkpoints", tail::CHECKPOINTS, load, count),
        case("four chunkservers, undisturbed", rebuild::PLAIN, load, None),
        case("four chunkservers, one being rebuilt on the others", rebuild::REBUILD, load, None),
    ];
    let sentence = "A write waits only for the faster two of three replicas. Checkpoints and\n\
        rebuilds compete with the writes for the disk and the cores.";
    cases("Tail", &header, all, sentence)
}

fn clones_text(rows: &[Row]) -> String {
    let case = |name: &str, system, load: &Load| {
        let row = find(rows, system, load)?;
        let mut cells = vec![name.to_owned(), load.depth.to_string()];
        cells.extend(load_cells(Some(row)));
        cells.extend([figure(row, clones::LONGEST_S, 3), row.runs.to_string()]);
        Some(cells)
    };
    let header = format!("random writes | depth | {WRITES} | longest s | runs");
    let all = vec![
        case("a plain volume", clones::PLAIN, &RANDWRITE_D1),
        case("the first ones on a clone", clones::CLONE, &RANDWRITE_D1),
        case("a plain volume", clones::PLAIN, &RANDWRITE_D32),
        case("a snapshot is taken meanwhile", clones::SNAPSHOT, &RANDWRITE_D32),
    ];
    let sentence = "A clone's first write to a chunk creates a file. Its first write to a page\n\
        copies nothing. A snapshot pauses new writes until those in flight have\n\
        completed and the MDS has recorded it.";
    cases("Clones and snapshots", &header, all, sentence)
}

fn stalls_text(rows: &[Row]) -> String {
    let case = |name: &str, system| {
        let row = find(rows, system, &VERIFIED)?;
        let median = figure(row, stalls::LONGEST_S, 2);
        let longest = fixed(row.max_us / 1e6, 2);
        Some(vec![name.to_owned(), median, longest, row.runs.to_string()])
    };
    let all = vec![
        case("a follower is killed", stalls::FOLLOWER),
        case("the leader is killed", stalls::LEADER),
        case("the leader hangs for 10 s", stalls::HANG),
    ];
    let sentence = "A new leader must wait until the old leader's lease has expired. If the\n\
        leader hangs, the client retries after its attempt has timed out.";
    cases("Pauses", "longest operation when | median s | longest s | runs", all, sentence)
}

fn idle_text(rows: &[Row]) -> String {
    let cells = find(rows, idle::IDLE_COPYSETS, &IDLE).map(|row| {
        let [core, mds] = [idle::CORE_PERCENT, idle::MDS_PERCENT].map(|name| figure(row, name, 1));
        vec![core, mds, figure(row, idle::RSS_MIB, 0), percent(row.foreign_cpu)]
    });
    let header =
        "busiest chunkserver, % of a core | MDS, % of a core | largest chunkserver, MiB | foreign";
    let sentence = "An idle chunkserver sends five Raft heartbeats a second for each copyset\n\
        that it leads. It reports its copysets to the MDS twice a second.";
    cases("1,000 idle copysets, a replica of each on three chunkservers", header, [cells], sentence)
}

fn memory_text(rows: &[Row]) -> String {
    let cells = find(rows, memory::MEMORY, &IDLE)
        .map(|row| vec![figure(row, memory::BASE_MIB, 0), figure(row, memory::MIB_PER_TIB, 0)]);
    let [low, high] = memory::LEVELS_GIB;
    let header = format!("chunkserver with {low} GiB, MiB | more for each TiB, MiB");
    let sentence = format!(
        "Extrapolated from {low} and {high} GiB, with one page written per MiB.\n\
        Caches are not included: the log keeps 64 MiB, and `metadata_cache_mib`\n\
        (256) limits the page metadata, of which a TiB has 1.5 to 3.5 GiB."
    );
    cases("Memory", &header, [cells], &sentence)
}

/// The section. `cores` is what the machine has.
pub(crate) fn generated(environment: &Environment, rows: &[Row], cores: f64) -> String {
    let mut text = environment.heading("Scaling and tail", |name| !UNUSED_PROGRAMS.contains(&name));
    text.push_str(METHOD);
    text.push_str("### Targets of scaling and tail\n\n");
    text.push_str(&targets_table(&judge_all(targets(), rows)));
    text.extend(dimensions().iter().map(|dimension| dimension.text(rows, cores)));
    text.extend([idle_text, memory_text, tail_text, clones_text, stalls_text].map(|of| of(rows)));
    text.push_str(&warnings(rows));
    text.push_str("\nPlots: ![IOPS](docs/bench/scale-iops.svg) ![CPU](docs/bench/scale-cpu.svg)\n");
    text
}

/// Draws writes and reads of each table, below each other.
pub(crate) fn plot(folder: &Path, rows: &[Row]) -> Result<()> {
    let mut panels = vec![];
    for (kind, what) in KINDS.into_iter().enumerate() {
        for dimension in dimensions() {
            let title = format!("{what} by {}", dimension.column);
            panels.push(Panel { title, bars: dimension.measured(rows, kind) });
        }
    }
    plots::write_scale(folder, &panels)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scale;

    fn row(system: &str, load: Load, iops: f64) -> Row {
        let names = [idle::CORE_PERCENT, stalls::LONGEST_S, clones::LONGEST_S, memory::MIB_PER_TIB];
        let figures = names.map(|name| (name.to_owned(), 0.25)).into();
        let system = system.to_owned();
        let load = load.name.to_owned();
        let cpu_us_per_io = Some(150.0);
        Row {
            system,
            load,
            iops,
            p99_us: iops,
            p999_us: iops,
            cpu_us_per_io,
            figures,
            runs: 3,
            ..Row::default()
        }
    }

    #[test]
    fn every_measured_point_appears_in_the_report() {
        let points: Vec<_> = scale::groups().iter().flat_map(|group| group.points()).collect();
        let rows: Vec<Row> = (1u32..)
            .zip(&points)
            .map(|(n, point)| row(point.system, point.load, f64::from(n * 1000 + 7)))
            .collect();
        assert!(rows.iter().all(scale::has));
        let text = generated(&Environment::default(), &rows, 2.0);
        for row in
            rows.iter().filter(|row| ![IDLE.name, VERIFIED.name].contains(&row.load.as_str()))
        {
            assert!(
                text.contains(&thousands(row.iops)),
                "{} {} is not in {text}",
                row.system,
                row.load
            );
        }
        assert_eq!(text.matches("\n### ").count(), 1 + 4 + 2 + 3, "{text}");
        assert!(text.contains("| a follower is killed | 0.25 |"), "{text}");
        assert!(
            !text.contains("not measured"),
            "every target and every sentence has its figures: {text}"
        );
    }

    #[test]
    fn what_was_not_measured_has_no_table() {
        let text = generated(
            &Environment::default(),
            &[row(shapes::DEPTH, WRITES_BY_DEPTH[4], 5000.0)],
            2.0,
        );
        assert_eq!(text.matches("\n### ").count(), 2, "{text}");
        assert!(text.contains("| 64 | 5,000 |") && text.contains("Reads: not measured."), "{text}");
    }
}
