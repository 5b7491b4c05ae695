//! `BENCHMARKS.md`: its generated parts, each between two marks, and the text of the main one. What
//! people wrote around the marks is kept.

use crate::bars::{Verdict, judge, ratio};
use crate::ceph::CEPH_NOCACHE;
use crate::load::{DISK_LOADS, Load, NULL_LOADS};
use crate::machine::Environment;
use crate::ogee::{OGEE, OGEE_VHOST};
use crate::raw::RAW;
use crate::row::{DiskCount, FROM_DISK, Row};

/// A generated part, by the name in its marks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Part(&'static str);

/// All but the parts below.
pub(crate) const MAIN: Part = Part("make bench");
pub(crate) const BASELINE: Part = Part("make bench, baseline");
pub(crate) const NBD: Part = Part("make bench, NBD");
pub(crate) const BOOTS: Part = Part("make bench-boots");
pub(crate) const LISTS: Part = Part("make bench-lists");
pub(crate) const RECOVERY: Part = Part("make bench-recovery");
pub(crate) const SCALE: Part = Part("make bench, scaling");

const INTRODUCTION: &str = "\
# Benchmarks

Written by `make bench` (nearly all of it), `make bench-quick` (Ogee and the raw disk alone), `make bench-baseline` (the earlier build), `make bench-nbd` (the part about NBD), `make bench-scale` (scaling
and tail), `make bench-lists` (the control plane), `make bench-recovery` (lost metadata) and `make bench-boots` (guests that boot from a backup). Compare ratios within one run, never absolute figures
of two machines or two runs. All replicas and all peers share one disk and the same CPUs.

";

const HOW: &str = "\
Every figure is a median over the runs; the systems take turns, one up at a time, so a slow hour of the machine meets all of them. CPU is that of all
processes of a system, load generator included, from `/proc`, user and system, without the kernel's own threads. `foreign` is
the worst run's share of the machine's CPU that others took; a run above 25 % is repeated up to twice and marked if it stays.

| system | what a completed write means | load generator |
| --- | --- | --- |
| ogee | durable on a majority of 3 replicas | `ogee bench`, SDK |
| ogee-vhost | the same, through `ogee vhost-blk` and a virtqueue | `ogee bench --vhost-socket` |
| ceph-nocache | durable on 3 replicas (`rbd_cache = false`) | fio, librbd |
| ceph-default | possibly only in the client's memory until a flush (`rbd_cache` as installed) | fio, librbd |
| qsd-file | durable in one file (`writethrough=on`, direct IO) | `ogee bench --vhost-socket` |
| raw-disk | depth 1: write + fdatasync, one copy; deeper: direct IO without a flush, so not durable: the disk's ceiling | fio |
| ogee-null, qsd-null | nothing is kept: the cost of the path alone | `ogee bench --vhost-socket` |

Ceph is Debian's, on files that were written in full, with the settings it gives itself on a solid-state disk (`scripts/bench/ceph.sh`).
The working set fits into memory: Ogee reads through the kernel's page cache, Ceph through the caches of its OSDs (1.5 GiB each), raw-disk and qsd-file
past all caches. Ogee and Ceph read all of it before each load that reads; `from disk` is what the disk read during that load, as a share of its bytes.
Ogee's logs have their full size: until then, they fill each new segment with zeros first.
qsd-null is null-co with its default `read-zeroes=off`, which leaves the guest's memory alone; ogee-null writes zeros into it. On raw-disk at
depth 1 a latency percentile is the sum of those of the write and of the fdatasync; the mean is exact.
Flushes per 1,000 writes and bytes per byte are for each replica. Flushes are on `ogee` as its daemons count them, elsewhere as the disk does, which
merges them; bytes are the disk's count, from an empty to an emptied page cache, so they hold the file system's own writes and those of
others; `on disk` is the disk's count of both on every system.


";

pub(crate) fn generated(environment: &Environment, rows: &[Row]) -> String {
    let mut text = environment.heading("Measured", |_| true);
    text.push_str(HOW);
    text.push_str("### Bars\n\n");
    text.push_str(&bars_table(&judge(rows)));
    text.push_str("\nBars that `make bench-scale` measures: idle groups, longest IO at a kill or a hang, first writes on a clone, stall at a snapshot, tail.\n");
    text.push_str(&by_load(DISK_LOADS.iter().chain(&NULL_LOADS), rows, load_table));
    text.push_str(&marks(rows));
    text.push_str("\nPlots: ![IOPS](docs/bench/iops.svg) ![latency](docs/bench/latency.svg) ![CPU](docs/bench/cpu.svg)\n");
    text
}

/// A table with a title for each of the loads that has rows.
pub(crate) fn by_load<'a>(
    loads: impl Iterator<Item = &'a Load>,
    rows: &[Row],
    table: fn(&[&Row]) -> String,
) -> String {
    let section = |load: &Load| {
        let of: Vec<&Row> = rows.iter().filter(|row| row.load == load.name).collect();
        (!of.is_empty()).then(|| format!("\n### {}\n\n{}", load.name, table(&of)))
    };
    loads.filter_map(section).collect()
}

/// What a reader must know of these rows; empty if there is nothing.
pub(crate) fn marks(rows: &[Row]) -> String {
    let marks = rows.iter().flat_map(|row| row.marks.iter().map(move |mark| (row, mark)));
    let all: String =
        marks.map(|(row, mark)| format!("- {} {}: {mark}\n", row.system, row.load)).collect();
    if all.is_empty() { all } else { format!("\n### Marks\n\n{all}") }
}

/// The head of a column, and how an item is shown in it.
pub(crate) type Column<'a, T> = (&'a str, &'a dyn Fn(&T) -> String);

/// A table with a line for each item.
pub(crate) fn table<T>(items: &[T], columns: &[Column<'_, T>]) -> String {
    let head: Vec<&str> = columns.iter().map(|(head, _)| *head).collect();
    let cells = |item| columns.iter().map(|(_, show)| show(item)).collect();
    grid(&head.join(" | "), &items.iter().map(cells).collect::<Vec<_>>())
}

/// A table of ready cells under a head like `a | b`. The first column is text, the others are
/// figures.
pub(crate) fn grid(head: &str, lines: &[Vec<String>]) -> String {
    let rule = " --: |".repeat(head.matches('|').count());
    let body: String = lines.iter().map(|cells| format!("| {} |\n", cells.join(" | "))).collect();
    format!("| {head} |\n| --- |{rule}\n{body}")
}

pub(crate) fn bars_table(verdicts: &[Verdict]) -> String {
    let columns: &[Column<'_, Verdict>] = &[
        ("what", &|v| v.what.clone()),
        ("bar", &|v| v.bar.clone()),
        ("aim", &|v| v.aim.clone()),
        ("measured", &|v| v.measured.clone().unwrap_or_else(dash)),
        ("", &|v| v.verdict.clone()),
    ];
    table(verdicts, columns)
}

fn load_table(rows: &[&Row]) -> String {
    let against = |row: &Row, peer: &str| {
        let peer = rows.iter().find(|row| row.system == peer).filter(|peer| peer.iops > 0.0);
        peer.map_or_else(dash, |peer| ratio(row.iops / peer.iops))
    };
    let is_ours = |row: &Row| row.system == OGEE || row.system == OGEE_VHOST;
    let disk = |d: DiskCount| format!("{:.0}, {:.2}", d.flushes_per_1000, d.write_amplification);
    let columns: &[Column<'_, &Row>] = &[
        ("system", &|r| if is_ours(r) { format!("**{}**", r.system) } else { r.system.clone() }),
        ("IOPS", &|r| thousands(r.iops)),
        ("min", &|r| thousands(r.iops_min)),
        ("max", &|r| thousands(r.iops_max)),
        ("MB/s", &|r| fixed(r.bytes_per_second() / 1e6, 0)),
        ("x Ceph", &|r| against(r, CEPH_NOCACHE)),
        ("x raw", &|r| against(r, RAW)),
        ("mean us", &|r| fixed(r.mean_us, 1)),
        ("p50", &|r| fixed(r.p50_us, 1)),
        ("p99", &|r| fixed(r.p99_us, 1)),
        ("p99.9", &|r| fixed(r.p999_us, 1)),
        ("CPU us/IO", &|r| fixed(r.cpu_us_per_io, 2)),
        ("of it daemons", &|r| fixed(r.daemon_cpu(), 2)),
        ("flushes/1000", &|r| fixed(r.flushes_per_1000, 0)),
        ("bytes/byte", &|r| fixed(r.write_amplification, 2)),
        ("on disk", &|r| r.disk.map_or_else(dash, disk)),
        ("from disk", &|r| r.figures.get(FROM_DISK).copied().map_or_else(dash, percent)),
        ("memory MB", &|r| r.rss_bytes.map_or_else(dash, |v| (v >> 20).to_string())),
        ("foreign", &|r| percent(r.foreign_cpu)),
        ("runs", &|r| marked_runs(r)),
    ];
    table(rows, columns)
}

/// The number of runs, with a sign if the row has marks.
pub(crate) fn marked_runs(row: &Row) -> String {
    format!("{}{}", row.runs, if row.marks.is_empty() { "" } else { " (!)" })
}

/// A figure with so many digits behind the point, or a dash.
pub(crate) fn fixed(value: impl Into<Option<f64>>, digits: usize) -> String {
    value.into().map_or_else(dash, |value| format!("{value:.digits$}"))
}

/// A share from 0 to 1 in per cent.
pub(crate) fn percent(share: f64) -> String {
    format!("{:.0} %", share * 100.0)
}

/// What stands for a figure that was not measured.
pub(crate) fn dash() -> String {
    "-".to_owned()
}

/// A rounded number with commas.
pub(crate) fn thousands(value: f64) -> String {
    let digits = format!("{value:.0}");
    let lead = digits.len() % 3;
    let (first, rest) = digits.split_at(lead);
    let groups = rest.as_bytes().chunks(3).map(String::from_utf8_lossy);
    let parts: Vec<_> =
        (!first.is_empty()).then(|| first.into()).into_iter().chain(groups).collect();
    parts.join(",")
}

/// The whole file: `generated` in the place of what was between the marks of the part, or at the
/// end.
pub(crate) fn file(earlier: Option<&str>, Part(name): Part, generated: &str) -> String {
    let begin = format!("<!-- {name}: begin -->");
    let end = format!("<!-- {name}: end -->");
    let part = format!("{begin}\n{generated}{end}\n");
    let Some(earlier) = earlier else { return format!("{INTRODUCTION}{part}") };
    let end_len = end.len();
    match (earlier.find(&begin), earlier.find(&end)) {
        (Some(begin), Some(end)) if begin < end => {
            let after = earlier[end + end_len..].trim_start_matches('\n');
            let gap = if after.is_empty() { "" } else { "\n" };
            format!("{}{part}{gap}{after}", &earlier[..begin])
        }
        _ => format!("{}\n\n{part}", earlier.trim_end()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::RANDWRITE_D32;

    fn row(system: &str, iops: f64) -> Row {
        let load = RANDWRITE_D32;
        Row {
            system: system.to_owned(),
            load: load.name.to_owned(),
            block_bytes: load.block_bytes,
            iops,
            runs: 5,
            ..Row::default()
        }
    }

    #[test]
    fn numbers_have_commas() {
        for (value, text) in [
            (0.0, "0"),
            (999.4, "999"),
            (1000.0, "1,000"),
            (12_345.6, "12,346"),
            (1e6, "1,000,000"),
        ] {
            assert_eq!(thousands(value), text);
        }
    }

    #[test]
    fn a_table_has_a_rule_below_its_head() {
        let text = table::<u8>(&[1], &[("a", &|_| "x".to_owned()), ("b", &|n| n.to_string())]);
        assert_eq!(text, "| a | b |\n| --- | --: |\n| x | 1 |\n");
    }

    #[test]
    fn a_load_is_compared_with_its_peers() {
        let ours = row(OGEE, 9000.0);
        let ceph = row(CEPH_NOCACHE, 1000.0);
        let text = generated(&Environment::default(), &[ours, ceph]);
        assert!(text.contains("| **ogee** | 9,000 |"), "{text}");
        assert!(text.contains("9.00 x"));
        assert!(!text.contains("### 4k-randread-d32\n"), "a load without rows has no table");
        assert!(!text.contains("### Marks"));
    }

    #[test]
    fn marks_are_told() {
        let mut disturbed = row(OGEE, 1.0);
        disturbed.marks.push("1 of 5 runs with failed IO".to_owned());
        let text = generated(&Environment::default(), &[disturbed]);
        assert!(text.contains("- ogee 4k-randwrite-d32: 1 of 5 runs with failed IO"));
        assert!(text.contains("5 (!)"));
    }

    #[test]
    fn only_the_part_between_the_marks_is_replaced() {
        let first = file(None, MAIN, "one\n");
        assert!(
            first.starts_with("# Benchmarks")
                && first.ends_with("<!-- make bench: begin -->\none\n<!-- make bench: end -->\n")
        );
        let edited = format!("{}## By hand\n", first);
        let second = file(Some(&edited), MAIN, "two\n");
        assert!(
            second.contains("two")
                && !second.contains("one\n")
                && second.ends_with("\n## By hand\n")
        );
        assert_eq!(file(Some(&second), MAIN, "two\n"), second, "the same again");
        assert!(file(Some("# Mine\n"), MAIN, "x\n").starts_with("# Mine\n\n"));
        let both = file(Some(&second), NBD, "three\n");
        assert!(
            both.starts_with(second.trim_end())
                && both.ends_with(
                    "<!-- make bench, NBD: begin -->\nthree\n<!-- make bench, NBD: end -->\n"
                )
        );
        assert_eq!(
            file(Some(&both), MAIN, "four\n"),
            both.replace("two\n", "four\n"),
            "the other part stays"
        );
    }
}
