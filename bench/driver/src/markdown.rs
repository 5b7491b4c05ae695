//! Generates the main part of `BENCHMARKS.md`, and has the helpers for all parts. Each generated
//! part lies between two markers. Text outside the markers is preserved.

use crate::ceph::CEPH_NOCACHE;
use crate::load::{DISK_LOADS, Load, NULL_LOADS};
use crate::machine::Environment;
use crate::ogee::{OGEE, OGEE_VHOST};
use crate::raw::RAW;
use crate::row::{DiskCount, FROM_DISK, Row};
use crate::targets::{Verdict, judge, ratio};

/// A generated part, identified by the name in its markers.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Part(&'static str);

/// The comparison with Ceph, qemu-storage-daemon and the raw disk.
pub(crate) const MAIN: Part = Part("make bench");
pub(crate) const BASELINE: Part = Part("make bench, baseline");
pub(crate) const NBD: Part = Part("make bench, NBD");
pub(crate) const BOOTS: Part = Part("make bench-boots");
pub(crate) const LISTS: Part = Part("make bench-lists");
pub(crate) const RECOVERY: Part = Part("make bench-recovery");
pub(crate) const SCALE: Part = Part("make bench, scaling");

const INTRODUCTION: &str = "\
# Benchmarks

Written by `make bench` and its variants. Compare only ratios within one run. All replicas and all
peers share one disk and the same CPUs.

";

const METHOD: &str = "\
Every figure is a median over the runs. The systems take turns, and only one runs at a time, so a
slow period of the machine affects all of them. CPU is the user and system time of all processes of
a system, including the load generator but not kernel threads. `foreign` is the share of the
machine's CPU that other processes used in the worst run. A run above 25 % is repeated up to twice.
If that does not help, its row gets a warning.

| system | what a completed write means | load generator |
| --- | --- | --- |
| ogee | durable on a majority of 3 replicas | `ogee bench`, SDK |
| ogee-vhost | the same, through `ogee vhost-blk` and a virtqueue | `ogee bench --vhost-socket` |
| ceph-nocache | durable on 3 replicas (`rbd_cache = false`) | fio, librbd |
| ceph-default | possibly only in the client's memory until a flush (`rbd_cache` as installed) | fio, librbd |
| qsd-file | durable in one file (`writethrough=on`, direct IO) | `ogee bench --vhost-socket` |
| raw-disk | depth 1: write + fdatasync, one copy; deeper: direct IO without a flush, so not durable: the disk's ceiling | fio |
| ogee-null, qsd-null | nothing is kept: the cost of the path alone | `ogee bench --vhost-socket` |

- Ceph is Debian's build. It runs on fully written files, with its default settings for SSDs
  (`scripts/bench/ceph.sh`).
- The working set fits into memory. Ogee reads through the page cache, and Ceph through the caches
  of its OSDs (1.5 GiB each). raw-disk and qsd-file bypass all caches. Ogee and Ceph read the whole
  working set before each read load. `from disk` is the share of the load's bytes that still came
  from the disk.
- Ogee's logs have reached their full size. A growing log first fills each new file with zeros.
- qsd-null is null-co with its default `read-zeroes=off`, so it does not touch the guest's memory.
  ogee-null fills read buffers with zeros.
- For raw-disk at depth 1, a latency percentile is the sum of those of the write and of the
  fdatasync. The mean is exact.
- `flushes/1000` and `bytes/byte` are per replica. For `ogee`, the daemons count the flushes. For
  other systems the disk does, and it merges flushes. The disk always counts the bytes, between two
  syncs, so they include writes of the file system and of other processes. `on disk` shows the
  disk's count of both.

";

pub(crate) fn generated(environment: &Environment, rows: &[Row]) -> String {
    let mut text = environment.heading("Measured", |_| true);
    text.push_str(METHOD);
    text.push_str("### Targets\n\n");
    text.push_str(&targets_table(&judge(rows)));
    text.push_str(&by_load(DISK_LOADS.iter().chain(&NULL_LOADS), rows, load_table));
    text.push_str(&warnings(rows));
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

/// A section with the warnings of these rows; empty if there are none.
pub(crate) fn warnings(rows: &[Row]) -> String {
    let warnings =
        rows.iter().flat_map(|row| row.warnings.iter().map(move |warning| (row, warning)));
    let all: String = warnings
        .map(|(row, warning)| format!("- {} {}: {warning}\n", row.system, row.load))
        .collect();
    if all.is_empty() { all } else { format!("\n### Warnings\n\n{all}") }
}

/// A column's header, and the function that formats its cells.
pub(crate) type Column<'a, T> = (&'a str, &'a dyn Fn(&T) -> String);

/// A table with a line for each item.
pub(crate) fn table<T>(items: &[T], columns: &[Column<'_, T>]) -> String {
    let header: Vec<&str> = columns.iter().map(|(header, _)| *header).collect();
    let cells = |item| columns.iter().map(|(_, show)| show(item)).collect();
    grid(&header.join(" | "), &items.iter().map(cells).collect::<Vec<_>>())
}

/// A table of formatted cells under a header like `a | b`. All columns but the first are
/// right-aligned.
pub(crate) fn grid(header: &str, lines: &[Vec<String>]) -> String {
    let rule = " --: |".repeat(header.matches('|').count());
    let body: String = lines.iter().map(|cells| format!("| {} |\n", cells.join(" | "))).collect();
    format!("| {header} |\n| --- |{rule}\n{body}")
}

pub(crate) fn targets_table(verdicts: &[Verdict]) -> String {
    let columns: &[Column<'_, Verdict>] = &[
        ("what", &|v| v.what.clone()),
        ("target", &|v| v.target.clone()),
        ("stretch goal", &|v| v.stretch_goal.clone()),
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
        ("runs", &|r| runs_cell(r)),
    ];
    table(rows, columns)
}

/// The number of runs, with a sign if the row has warnings.
pub(crate) fn runs_cell(row: &Row) -> String {
    format!("{}{}", row.runs, if row.warnings.is_empty() { "" } else { " (!)" })
}

/// Formats a value with `digits` decimal places, or `None` as a dash.
pub(crate) fn fixed(value: impl Into<Option<f64>>, digits: usize) -> String {
    value.into().map_or_else(dash, |value| format!("{value:.digits$}"))
}

/// A share from 0 to 1 in per cent.
pub(crate) fn percent(share: f64) -> String {
    format!("{:.0} %", share * 100.0)
}

/// The cell for a figure that was not measured.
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

/// Returns the file with the text between the part's markers replaced by `generated`. A new part is
/// appended.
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
    fn a_table_has_a_rule_below_its_header() {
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
        assert!(!text.contains("### Warnings"));
    }

    #[test]
    fn warnings_appear_in_the_report() {
        let mut disturbed = row(OGEE, 1.0);
        disturbed.warnings.push("1 of 5 runs with failed IO".to_owned());
        let text = generated(&Environment::default(), &[disturbed]);
        assert!(text.contains("- ogee 4k-randwrite-d32: 1 of 5 runs with failed IO"));
        assert!(text.contains("5 (!)"));
    }

    #[test]
    fn only_the_part_between_the_markers_is_replaced() {
        let first = file(None, MAIN, "one\n");
        assert!(
            first.starts_with("# Benchmarks")
                && first.ends_with("<!-- make bench: begin -->\none\n<!-- make bench: end -->\n")
        );
        let edited = format!("{first}## By hand\n");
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
