//! The benchmark driver. It compares Ogee with Ceph RBD, a local file and the raw disk, in one run
//! on one machine.
//!
//! | file | what |
//! | --- | --- |
//! | `load.rs`, `system.rs` | what is measured, and on what |
//! | `raw.rs`, `ogee.rs`, `baseline.rs`, `ceph.rs`, `vhost.rs`, `nbd.rs` | the systems |
//! | `generator.rs`, `fio.rs` | load generators and their answers |
//! | `usage.rs`, `quiet.rs` | CPU, memory and disk use from the kernel |
//! | `row.rs`, `targets.rs` | medians; the targets and their verdicts |
//! | `lists.rs`, `boots.rs`, `recovery.rs` | `--lists`, `--boots` and `--recovery` |
//! | `markdown.rs`, `*_part.rs`, `plots.rs`, `machine.rs` | `BENCHMARKS.md` and `docs/bench` |
//! | `scale` | scaling and tail latency |
//!
//! `--only nbd`, `--only baseline` and `--only scale` each measure one part of `BENCHMARKS.md`, and
//! leave the rest unchanged. Environment variables name the builds of `ogee`:
//!
//! | variable | build |
//! | --- | --- |
//! | `OGEE_BIN` | the one to measure |
//! | `OGEE_BASELINE_BIN` | an earlier one to compare with, from `scripts/bench/baseline.sh` |
//! | `OGEE_HOOKS_BIN` | one with the feature `test-hooks`, for `--boots` and `scale-tail` |
//!
//! Invariants:
//! - One group of systems runs at a time. The groups take turns: A B C, A B C.
//! - A run with failed IO or much foreign CPU is repeated. If that does not help, its row gets a
//!   warning.
//! - Only the results in `target/`, the plots and `BENCHMARKS.md` remain afterwards.

mod baseline;
mod baseline_part;
mod boots;
mod builds;
mod ceph;
mod fio;
mod generator;
mod lists;
mod lists_part;
mod load;
mod machine;
mod markdown;
mod nbd;
mod nbd_part;
mod ogee;
mod plots;
mod quiet;
mod raw;
mod recovery;
mod row;
mod scale;
mod server;
mod system;
mod targets;
mod test_cluster;
mod usage;
mod vhost;

use anyhow::{Context, Result, ensure};
use builds::BASELINE_VARIABLE;
use clap::Parser;
use generator::{Settings, realtime_is_permitted};
use load::SEQREAD;
use machine::Environment;
use ogee_common::clock;
use ogee_testkit::{cluster, paths};
use row::{FOREIGN_MAX, Row, Run};
use std::path::{Path, PathBuf};
use std::time::Duration;
use system::{Group, Point};

const ROWS_FILE: &str = "target/bench.json";
const ENVIRONMENT_FILE: &str = "target/bench-environment.json";
/// Maximum attempts at an undisturbed run.
const TRIES: u32 = 3;
/// Each try of [`warm_up`] starts at the beginning, and may take longer than the last.
const WARM_UP_SECONDS: [u32; 5] = [2, 3, 6, 12, 24];
/// After this time, `--quick` stops repeating disturbed runs, so that it ends in time on a busy
/// machine.
const QUICK_REPEATS: Duration = Duration::from_secs(60);
/// The same for `--only scale`, which should take 20 minutes.
const SCALE_REPEATS: Duration = Duration::from_secs(10 * 60);

#[derive(Debug, Parser)]
#[command(
    name = "ogee-bench-driver",
    about = "Measures Ogee beside its peers; writes target/bench.json, BENCHMARKS.md and docs/bench/"
)]
struct Arguments {
    /// Ogee and the raw disk alone, with short runs, in less than five minutes
    #[arg(long)]
    quick: bool,
    /// Interleaved repetitions [default: 5, with --quick 3]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    reps: Option<u32>,
    /// Seconds of one run [default: 8, with --quick 3]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    seconds: Option<u32>,
    /// Working set in MiB [default: 2048, with --quick 1024]
    #[arg(long, value_parser = clap::value_parser!(u64).range(64..))]
    size_mib: Option<u64>,
    /// Only systems and loads with one of these words in SYSTEM/LOAD; comma-separated
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Keep the rows of the last run that this one does not measure; each row has its date
    #[arg(long)]
    keep: bool,
    /// Leave the priority of processes alone
    #[arg(long)]
    no_realtime: bool,
    /// Only regenerate BENCHMARKS.md and the plots from target/bench.json
    #[arg(long)]
    report_only: bool,
    /// Only calls of the control plane, with this many volumes and ten times as many snapshots
    #[arg(long, value_name = "VOLUMES", num_args = 0..=1, default_missing_value = "10000", value_parser = clap::value_parser!(u32).range(200..))]
    lists: Option<u32>,
    /// Only boots of guests from a local clone and from a backup, this many of each kind
    #[arg(long, value_name = "ROUNDS", num_args = 0..=1, default_missing_value = "3", value_parser = clap::value_parser!(u32).range(1..))]
    boots: Option<u32>,
    /// Only the recovery of lost metadata, by number of volumes
    #[arg(long)]
    recovery: bool,
}

/// The runs of one point.
struct Series {
    point: Point,
    runs: Vec<Run>,
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    if arguments.report_only {
        let text = std::fs::read_to_string(root().join(ENVIRONMENT_FILE))?;
        let environment = serde_json::from_str(&text)?;
        let rows = read_rows()?;
        return report(&environment, &rows, &rows);
    }
    // Removed, with all data, when it is dropped or this process dies.
    let scratch = paths::scratch()?;
    let settings = Settings {
        size: arguments.size_mib.unwrap_or(if arguments.quick { 1024 } else { 2048 }) << 20,
        ramp: 1,
        runtime: arguments.seconds.unwrap_or(if arguments.quick { 3 } else { 8 }),
        realtime: !arguments.no_realtime && realtime_is_permitted(),
        ogee: if arguments.boots.is_some() { builds::with_hooks()? } else { cluster::binary()? },
        folder: scratch.path().to_owned(),
    };
    let repetitions = arguments.reps.unwrap_or(if arguments.quick { 3 } else { 5 });
    let environment = Environment::of(&settings, repetitions);
    if let Some(volumes) = arguments.lists {
        let all = lists::measure(volumes)?;
        let recorded = (volumes, volumes * lists::SNAPSHOTS_EACH);
        return part(markdown::LISTS, &lists_part::generated(&environment, recorded, &all));
    }
    if let Some(rounds) = arguments.boots {
        let all = boots::measure(&settings.ogee, rounds)?;
        return part(markdown::BOOTS, &boots::generated(&environment, &all));
    }
    if arguments.recovery {
        return part(markdown::RECOVERY, &recovery::generated(&environment, &recovery::measure()?));
    }
    for (name, value) in &environment.facts {
        println!("{name}: {value}");
    }
    let earlier = if arguments.keep { read_rows().unwrap_or_default() } else { vec![] };
    let save = |now: Vec<Row>| -> Result<Vec<Row>> {
        let rows = row::merge(earlier.clone(), now);
        std::fs::create_dir_all(root().join("target"))?;
        std::fs::write(root().join(ROWS_FILE), serde_json::to_string_pretty(&rows)?)?;
        std::fs::write(root().join(ENVIRONMENT_FILE), serde_json::to_string_pretty(&environment)?)?;
        Ok(rows)
    };
    if !arguments.quick && builds::baseline().is_none() {
        println!("no earlier build to compare with: {BASELINE_VARIABLE} is not set");
    }
    let mut plan = plan(&arguments);
    ensure!(
        !plan.is_empty(),
        "nothing to measure; --only takes substrings of SYSTEM/LOAD, as in ogee/4k-randwrite-d32"
    );
    let mut rows = vec![];
    let start = clock::now();
    let repeats_until = repeats_until(&arguments);
    for repetition in 1..=repetitions {
        let takes_part = |e: &&mut Entry| e.failure.is_none() && e.group.turns() >= repetition;
        for entry in plan.iter_mut().filter(takes_part) {
            let seconds = start.elapsed().as_secs();
            let what = entry.group.what();
            println!("[{seconds:>4} s] repetition {repetition} of {repetitions}: {what}");
            let repeats = start.elapsed() <= repeats_until && entry.group.repeats_disturbed_runs();
            let tries = if repeats { TRIES } else { 1 };
            if let Err(error) = entry.take_turn(&settings, repetition, tries) {
                eprintln!("{what}: failed, and is excluded from later repetitions: {error:#}");
                entry.failure = Some(error);
            }
        }
        // Save after each repetition, so that an interrupted run keeps its results.
        rows = save(plan.iter().flat_map(Entry::rows).collect())?;
    }
    report(&environment, &rows, &plan.iter().flat_map(Entry::rows).collect::<Vec<_>>())?;
    match plan.into_iter().find_map(|entry| entry.failure) {
        None => Ok(()),
        Some(error) => Err(error.context("not everything was measured")),
    }
}

/// Replaces one part of `BENCHMARKS.md`.
fn part(part: markdown::Part, generated: &str) -> Result<()> {
    println!("{generated}");
    let path = root().join("BENCHMARKS.md");
    let earlier = std::fs::read_to_string(&path).ok();
    std::fs::write(&path, markdown::file(earlier.as_deref(), part, generated))
        .with_context(|| format!("write {}", path.display()))
}

/// After this time disturbed runs are not repeated any more.
fn repeats_until(arguments: &Arguments) -> Duration {
    match (arguments.quick, has_scale(&arguments.only)) {
        (true, _) => QUICK_REPEATS,
        (_, true) => SCALE_REPEATS,
        _ => Duration::MAX,
    }
}

fn read_rows() -> Result<Vec<Row>> {
    let path = root().join(ROWS_FILE);
    let text =
        std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
    serde_json::from_str(&text).with_context(|| format!("read {}", path.display()))
}

/// Regenerates each part for which `now` has a row. The other parts stay unchanged.
fn report(environment: &Environment, rows: &[Row], now: &[Row]) -> Result<()> {
    let (of_scale, others): (Vec<Row>, Vec<Row>) = rows.iter().cloned().partition(scale::has);
    let (of_nbd, others): (Vec<Row>, Vec<Row>) = others.into_iter().partition(nbd_part::has);
    let (paired, others): (Vec<Row>, Vec<Row>) = others.into_iter().partition(baseline_part::has);
    let path = root().join("BENCHMARKS.md");
    let mut text = std::fs::read_to_string(&path).ok();
    let mut put = |part, new: String| text = Some(markdown::file(text.as_deref(), part, &new));
    if now.iter().any(|row| !nbd_part::has(row) && !scale::has(row) && !baseline_part::has(row)) {
        plots::write(&root().join("docs/bench"), &others)?;
        put(markdown::MAIN, markdown::generated(environment, &others));
    }
    if now.iter().any(baseline_part::has) {
        put(markdown::BASELINE, baseline_part::generated(environment, &paired));
        println!("{}", baseline_part::table(&paired));
    }
    if now.iter().any(nbd_part::has) {
        put(markdown::NBD, nbd_part::generated(environment, &of_nbd));
    }
    if now.iter().any(scale::has) {
        scale::part::plot(&root().join("docs/bench"), &of_scale)?;
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let part = scale::part::generated(environment, &of_scale, u32::try_from(cores)?.into());
        put(markdown::SCALE, part);
    }
    std::fs::write(&path, text.unwrap_or_default())
        .with_context(|| format!("write {}", path.display()))?;
    let all = [
        targets::judge(rows),
        targets::judge_nbd(rows),
        targets::judge_all(scale::targets(), rows),
    ];
    for verdict in all.iter().flatten() {
        let Some(measured) = &verdict.measured else { continue };
        println!(
            "{:<90} target {:>9}  {measured:>9}  {}",
            verdict.what, verdict.target, verdict.verdict
        );
    }
    println!("written: target/bench.json, BENCHMARKS.md, docs/bench/");
    Ok(())
}

/// Whether `--only` selects the scaling experiments. They do not run by default.
fn has_scale(only: &[String]) -> bool {
    only.iter().any(|word| word.starts_with("scale"))
}

/// All groups that this run measures.
fn groups(quick: bool, only: &[String]) -> Vec<Box<dyn Group>> {
    let mut all: Vec<Box<dyn Group>> = vec![Box::new(raw::Raw), Box::new(ogee::Ogee::default())];
    if !quick {
        if let Some(program) = builds::baseline() {
            all.push(Box::new(baseline::TwoBuilds::new(program)));
        }
        all.push(Box::new(ceph::Ceph::default()));
        let devices = [vhost::QSD_OVER_A_FILE, vhost::OGEE_NULL_DEVICE, vhost::QSD_NULL_DEVICE];
        for program in devices.into_iter().chain([nbd::OGEE, nbd::QEMU, nbd::QEMU_UNCACHED]) {
            all.push(Box::new(server::Server::new(program)));
        }
    }
    if has_scale(only) {
        all.extend(scale::groups());
    }
    all
}

/// Whether a point is among those that were asked for.
fn is_wanted(point: &Point, quick: bool, only: &[String]) -> bool {
    let name = point.name();
    let named = only.is_empty() || only.iter().any(|word| name.contains(word.as_str()));
    named && !(quick && [ogee::OGEE_VHOST, ogee::OGEE_NBD].contains(&point.system))
}

/// A group and its results.
struct Entry {
    group: Box<dyn Group>,
    series: Vec<Series>,
    /// The error that excludes this group from later repetitions.
    failure: Option<anyhow::Error>,
}

fn plan(arguments: &Arguments) -> Vec<Entry> {
    let entry = |group: Box<dyn Group>| {
        let wanted = |point: &Point| is_wanted(point, arguments.quick, &arguments.only);
        let points = group.points().into_iter().filter(wanted);
        let series: Vec<Series> = points.map(|point| Series { point, runs: vec![] }).collect();
        (!series.is_empty()).then_some(Entry { group, series, failure: None })
    };
    groups(arguments.quick, &arguments.only).into_iter().filter_map(entry).collect()
}

impl Entry {
    /// Brings the group up, runs the loads of one turn, and brings it down.
    fn take_turn(&mut self, settings: &Settings, repetition: u32, tries: u32) -> Result<()> {
        let done = self.measure(settings, repetition, tries);
        // Also after a failure: nothing may run beside the next group.
        let stopped = self.group.stop().with_context(|| format!("stop {}", self.group.what()));
        done.and(stopped)
    }

    fn measure(&mut self, settings: &Settings, repetition: u32, tries: u32) -> Result<()> {
        self.group.start(settings).with_context(|| format!("start {}", self.group.what()))?;
        for point in self.group.turn(repetition) {
            let Some(one) = self.series.iter_mut().find(|one| one.point == point) else { continue };
            let seed = one.runs.len() as u64 + 1;
            let run = undisturbed(&mut *self.group, settings, &one.point, (seed, tries))?;
            println!("    {:<32} {}", one.point.name(), summary(&run));
            one.runs.push(run);
        }
        Ok(())
    }

    /// The rows of what was measured so far.
    fn rows(&self) -> Vec<Row> {
        let date = machine::date();
        let measured = self.series.iter().filter(|one| !one.runs.is_empty());
        measured.map(|one| row::row(&one.point, &one.runs, &date)).collect()
    }
}

/// The first run without failed IO and much foreign CPU, or the best of several.
fn undisturbed(
    group: &mut dyn Group,
    settings: &Settings,
    point: &Point,
    (seed, tries): (u64, u32),
) -> Result<Run> {
    let mut best: Option<Run> = None;
    for attempt in 0..tries {
        if group.caches_reads() && !point.load.pattern.writes() {
            warm_up(group, settings, point.system)
                .with_context(|| format!("fill the cache for {}", point.name()))?;
        }
        let run =
            group.run(settings, point, seed).with_context(|| format!("run {}", point.name()))?;
        let is_good = run.errors == 0 && run.foreign_cpu <= FOREIGN_MAX;
        let badness = |run: &Run| (run.errors > 0, run.foreign_cpu);
        if best.as_ref().is_none_or(|best| badness(&run) < badness(best)) {
            best = Some(run);
        }
        if is_good {
            break;
        }
        if attempt + 1 < tries {
            println!("    {}: disturbed; repeating the run", point.name());
        }
    }
    best.context("no run was made")
}

/// Reads the whole working set. Some machines evict idle pages within seconds, and Ceph's caches
/// are empty after a restart. A load would then measure the disk by chance.
fn warm_up(group: &mut dyn Group, settings: &Settings, system: &'static str) -> Result<()> {
    for runtime in WARM_UP_SECONDS {
        let settings = Settings { ramp: 0, runtime, ..settings.clone() };
        let run = group.run(&settings, &Point { system, load: SEQREAD }, 0)?;
        if run.iops * run.seconds * f64::from(SEQREAD.block_bytes) >= settings.size as f64 {
            return Ok(());
        }
    }
    eprintln!("    {system} did not read the whole working set: measuring anyway");
    Ok(())
}

fn summary(run: &Run) -> String {
    let cpu = markdown::fixed(run.cpu_total(), 1);
    let figures: String =
        run.figures.iter().map(|(name, value)| format!("  {name} {value:.3}")).collect();
    format!(
        "{:>10} IOPS  p50 {:>9.1}  p99 {:>9.1}  p99.9 {:>9.1} us  CPU {cpu:>8} us/IO  foreign {:>3.0} %{}{figures}",
        markdown::thousands(run.iops),
        run.p50_us,
        run.p99_us,
        run.p999_us,
        run.foreign_cpu * 100.0,
        if run.errors > 0 { "  FAILED IO" } else { "" },
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use load::{RANDWRITE_D1, RANDWRITE_D32};
    use std::collections::VecDeque;

    struct Scripted(VecDeque<Run>);

    impl Group for Scripted {
        fn what(&self) -> &'static str {
            "a script"
        }
        fn points(&self) -> Vec<Point> {
            vec![]
        }
        fn start(&mut self, _: &Settings) -> Result<()> {
            Ok(())
        }
        fn run(&mut self, _: &Settings, _: &Point, _: u64) -> Result<Run> {
            self.0.pop_front().context("more runs than expected")
        }
        fn stop(&mut self) -> Result<()> {
            Ok(())
        }
    }

    fn best_of(runs: &[(f64, u64, f64)]) -> (f64, usize) {
        let run = |&(iops, errors, foreign_cpu): &(f64, u64, f64)| Run {
            iops,
            errors,
            foreign_cpu,
            ..Run::default()
        };
        let mut group = Scripted(runs.iter().map(run).collect());
        let here = PathBuf::from("/");
        let settings = Settings {
            size: 0,
            ramp: 0,
            runtime: 1,
            realtime: false,
            ogee: here.clone(),
            folder: here,
        };
        let point = Point { system: "s", load: RANDWRITE_D32 };
        let best = undisturbed(&mut group, &settings, &point, (1, TRIES)).expect("a run");
        (best.iops, group.0.len())
    }

    #[test]
    fn a_disturbed_run_is_repeated_and_the_least_disturbed_kept() {
        assert_eq!(best_of(&[(1.0, 0, 0.1), (2.0, 0, 0.0)]), (1.0, 1), "the first was good");
        assert_eq!(best_of(&[(1.0, 0, 0.5), (2.0, 0, 0.2)]), (2.0, 0));
        assert_eq!(
            best_of(&[(1.0, 0, 0.5), (2.0, 0, 0.4), (3.0, 0, 0.6), (4.0, 0, 0.0)]),
            (2.0, 1)
        );
        assert_eq!(best_of(&[(1.0, 3, 0.0), (2.0, 0, 0.6), (3.0, 1, 0.0)]), (2.0, 0));
    }

    #[test]
    fn only_selects_points_by_substring() {
        let point = Point { system: "ogee", load: RANDWRITE_D1 };
        let other = Point { system: "ogee-vhost", load: RANDWRITE_D1 };
        assert!(
            is_wanted(&point, true, &[])
                && !is_wanted(&other, true, &[])
                && is_wanted(&other, false, &[])
        );
        assert!(
            is_wanted(&point, false, &["randwrite-d1".to_owned()])
                && !is_wanted(&point, false, &["ceph".to_owned()])
        );
        assert!(
            is_wanted(&point, false, &["ogee/".to_owned()])
                && !is_wanted(&other, false, &["ogee/".to_owned()])
        );
    }

    #[test]
    fn scaling_and_tail_are_measured_when_they_are_asked_for_and_then_alone() {
        let chosen = |word: &str| -> Vec<Point> {
            let only = [word.to_owned()];
            let all = groups(false, &only);
            all.iter()
                .flat_map(|group| group.points())
                .filter(|point| is_wanted(point, false, &only))
                .collect()
        };
        let here = |point: &Point| point.system.starts_with(scale::PREFIX);
        let all = chosen("scale");
        let copysets = chosen("scale-copysets");
        assert!(all.len() > 40 && all.iter().all(here), "{} points", all.len());
        assert_eq!(copysets.len(), 8);
        assert!(!chosen("d32").iter().any(here));
        let names: std::collections::BTreeSet<String> = all.iter().map(Point::name).collect();
        assert_eq!(names.len(), all.len(), "two rows of one name");
    }

    #[test]
    fn one_word_chooses_all_that_is_compared_with_nbd_and_nothing_else() {
        let only = ["nbd".to_owned()];
        let all: Vec<Point> =
            groups(false, &only).iter().flat_map(|group| group.points()).collect();
        let chosen: Vec<Point> =
            all.into_iter().filter(|point| is_wanted(point, false, &only)).collect();
        assert!(chosen.iter().all(|point| nbd_part::has(&Row {
            load: point.load.name.to_owned(),
            ..Row::default()
        })));
        let named = |system| chosen.iter().filter(|point| point.system == system).count();
        assert_eq!(
            (named(ogee::OGEE_VHOST), named(ogee::OGEE_NBD), named(nbd::OGEE_NBD_FILE)),
            (2, 4, 2)
        );
        assert_eq!(
            (named(nbd::QEMU_NBD_FILE), named(nbd::QEMU_NBD_DIRECT), chosen.len()),
            (2, 2, 12)
        );
    }
}
