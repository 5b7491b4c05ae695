//! The command line and the tests. Each seed runs in a process of its own.
//!
//! - `one SEED [BUG] [PROFILE]` runs one seed in this process.
//! - `--seeds N [--from M] [--jobs J] [--bug NAME] [--profile NAME]` runs many.
//! - Anything else goes to the test harness. Each test uses one core.
//!
//! An injected bug has a default profile, in which the code that it breaks matters.

use crate::cluster::invariants::{FOLLOWER_READS, flushed};
use crate::cluster::{CORRUPT_PAGES, Coverage, Setup, links};
use crate::{healing, mixed, overload, profiles};
use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::{Parser, ValueEnum};
use libtest_mimic::{Arguments, Trial};
use ogee_common::sim::InjectedBug;
use std::collections::BTreeMap;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

/// A bug must be found within so many seeds.
const SEEDS: u64 = 200;
/// Each test runs this many seeds; `make sim` runs more.
const FAULT_SEEDS: u64 = 10;
const DISASTER_SEEDS: u64 = 3;
const MIXED_SEEDS: u64 = 10;
/// Enough seeds of the mixed profile to include every action.
const QUICK_SEEDS: u64 = 50;
const QUICK_RESTART_SEEDS: u64 = 4;
/// The injected bugs: name, and the profile in which they are looked for.
const BUGS: [(&str, InjectedBug, &str); 44] = [
    ("ack-before-flush", InjectedBug::AckBeforeFlush, "faults"),
    ("skip-fence", InjectedBug::SkipFence, "faults"),
    ("forget-row", InjectedBug::ForgetRow, "faults"),
    ("early-block-reuse", InjectedBug::EarlyBlockReuse, "faults"),
    ("ignore-lease", InjectedBug::IgnoreLease, "faults"),
    ("skip-lease-wait", InjectedBug::SkipLeaseWait, "faults"),
    ("ignore-read-index", InjectedBug::IgnoreReadIndex, "faults"),
    ("stale-vote", InjectedBug::StaleVote, "faults"),
    ("unflushed-copy", InjectedBug::UnflushedCopy, "faults"),
    ("early-quiesce-ack", InjectedBug::EarlyQuiesceAck, "faults"),
    ("ignore-newer-metadata", InjectedBug::IgnoreNewerMetadata, "disasters"),
    ("empty-voter", InjectedBug::EmptyVoter, "disasters"),
    ("cloned-identity", InjectedBug::ClonedIdentity, "disasters"),
    ("status-ignores-clients", InjectedBug::StatusIgnoresClients, "partial"),
    ("stop-ignores-links", InjectedBug::StopIgnoresLinks, "partial"),
    ("install-drops-good-pages", InjectedBug::InstallDropsGoodPages, "healing"),
    ("trim-during-install", InjectedBug::TrimDuringInstall, "healing"),
    ("ignore-keep-alives", InjectedBug::IgnoreKeepAlives, "ownership"),
    ("ignore-migration", InjectedBug::IgnoreMigration, "ownership"),
    ("broken-hold", InjectedBug::BrokenHold, "pool-moves"),
    ("stale-failover", InjectedBug::StaleFailover, "two-hosts"),
    ("trust-older-node", InjectedBug::TrustOlderNode, "two-hosts"),
    ("double-failover", InjectedBug::DoubleFailover, "two-hosts"),
    ("trust-lazy-parent", InjectedBug::TrustLazyParent, "lazy"),
    ("show-parent-under-zeros", InjectedBug::ShowParentUnderZeros, "lazy"),
    ("commit-half-sync", InjectedBug::CommitHalfSync, "mirror"),
    ("promote-half-sync", InjectedBug::PromoteHalfSync, "mirror"),
    ("nvme-shared-epoch", InjectedBug::NvmeSharedEpoch, "nvme"),
    ("nvme-lazy-fence", InjectedBug::NvmeLazyFence, "nvme"),
    ("nvme-no-succession", InjectedBug::NvmeNoSuccession, "nvme"),
    ("nvme-old-connections", InjectedBug::NvmeOldConnections, "nvme"),
    ("nvme-reused-nqn", InjectedBug::NvmeReusedNqn, "nvme"),
    ("nvme-stale-size", InjectedBug::NvmeStaleSize, "nvme"),
    ("nvme-final-refusal", InjectedBug::NvmeFinalRefusal, "nvme"),
    ("nvme-early-removal", InjectedBug::NvmeEarlyRemoval, "nvme"),
    ("nvme-stale-reads", InjectedBug::NvmeStaleReads, "nvme"),
    ("move-shrinks-layer", InjectedBug::MoveShrinksLayer, "mirrors-and-moves"),
    ("move-ignores-hidden-snapshot", InjectedBug::MoveIgnoresHiddenSnapshot, "mirrors-and-moves"),
    ("late-mirror-worker", InjectedBug::LateMirrorWorker, "mirrors-and-moves"),
    ("restart-without-wait", InjectedBug::RestartWithoutWait, "restarts"),
    ("lease-ignores-silence", InjectedBug::LeaseIgnoresSilence, "restarts"),
    ("start-without-report", InjectedBug::StartWithoutReport, "restarts"),
    ("forget-destination", InjectedBug::ForgetDestination, "restarts"),
    ("release-shared-block", InjectedBug::ReleaseSharedBlock, "compression"),
];

/// The profile and the injected bug that `names` select, in any order. Without a profile, that of
/// the bug is used.
fn parse_names(names: &[&str]) -> Result<(&'static str, Option<InjectedBug>)> {
    let mut profile = None;
    let mut injected = None;
    for name in names {
        if let Some(bug) = BUGS.iter().find(|(known, ..)| known == name) {
            injected = Some(bug);
        } else if let Some(known) = profiles::names().find(|known| known == name) {
            profile = Some(known);
        } else {
            bail!(
                "unknown bug or profile {name:?}\nprofiles: {}\ninjected bugs: {}",
                Vec::from_iter(profiles::names()).join(", "),
                BUGS.map(|(bug, ..)| bug).join(", ")
            );
        }
    }
    let own = injected.map_or(profiles::DEFAULT, |(_, _, own)| *own);
    Ok((profile.unwrap_or(own), injected.map(|(_, bug, _)| *bug)))
}

/// The values that an environment variable lists, separated by commas.
pub(crate) fn names_in<T: ValueEnum>(variable: &str) -> Result<Vec<T>> {
    let parse = |name| {
        T::from_str(name, false).map_err(|_| {
            let all = T::value_variants().iter().filter_map(T::to_possible_value);
            let all = Vec::from_iter(all.map(|value| value.get_name().to_owned()));
            anyhow!("{variable} contains {name:?}; choose from {}", all.join(","))
        })
    };
    std::env::var(variable).unwrap_or_default().split_terminator(',').map(parse).collect()
}

/// Reads the command line and does it.
///
/// # Errors
/// A violation; a bug that was not found.
pub(crate) fn main() -> Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    if args.first().is_some_and(|w| w == "one") {
        let seed = args.get(1).context("missing seed")?.parse().context("invalid seed")?;
        let names: Vec<&str> = args.iter().skip(2).map(String::as_str).collect();
        return one(seed, parse_names(&names)?);
    }
    if !args.iter().any(|arg| arg == "--seeds") {
        libtest_mimic::run(&Arguments::from_args(), trials()).exit();
    }
    let SeedRange { seeds, from, jobs, bug, profile } = SeedRange::parse();
    let names: Vec<&str> = bug.iter().chain(&profile).map(String::as_str).collect();
    parse_names(&names)?;
    if bug.is_some() {
        find_bug(&names, from, seeds, jobs)
    } else {
        run_seeds(from, seeds, jobs, &names).map(drop)
    }
}

/// Simulates a range of seeds
#[derive(Parser)]
struct SeedRange {
    /// Number of seeds
    #[arg(long)]
    seeds: u64,
    /// First seed
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// Seeds that run at the same time
    #[arg(long, default_value_t = 2)]
    jobs: u64,
    /// Inject this bug, and succeed once a seed finds it
    #[arg(long)]
    bug: Option<String>,
    /// Run this profile instead of the default one; an unknown name lists all names
    #[arg(long)]
    profile: Option<String>,
}

fn trial(name: &str, test: impl FnOnce() -> Result<()> + Send + 'static) -> Trial {
    Trial::test(name.replace('-', "_"), || test().map_err(|error| format!("{error:#}").into()))
}

/// Each profile, with the number of its tests in `make test-system` and of the seeds in each test.
const BATCHES: [(&str, u64, u64); 12] = [
    ("mixed", 6, MIXED_SEEDS),
    ("faults", 6, FAULT_SEEDS),
    ("disasters", 4, DISASTER_SEEDS),
    ("partial", 3, FAULT_SEEDS),
    ("healing", 4, FAULT_SEEDS),
    ("ownership", 2, FAULT_SEEDS),
    ("copying", 2, DISASTER_SEEDS),
    ("two-hosts", 1, FAULT_SEEDS),
    ("lazy", 2, DISASTER_SEEDS),
    ("mirror", 2, DISASTER_SEEDS),
    ("pool-moves", 1, FAULT_SEEDS),
    ("nvme", 1, FAULT_SEEDS),
];

/// The tests of `make test`, whose names begin with `quick::`.
fn quick_trials() -> Vec<Trial> {
    let mut trials = vec![trial("quick::mixed_seeds_take_every_action", || {
        // Other seeds than those of `make test-system`.
        let mixed = run_seeds(1001, QUICK_SEEDS, 1, &["mixed"])?;
        // Few of those seeds have a protected VM, and each has time for only some of its actions.
        let restarts = run_seeds(1, QUICK_RESTART_SEEDS, 1, &["restarts"])?;
        let summaries = String::from_iter(mixed.into_values().chain(restarts.into_values()));
        let is_missing = |name: &&str| !summaries.contains(&format!("{name:?}:"));
        let missing =
            Vec::from_iter(mixed::action_names().chain([CORRUPT_PAGES]).filter(is_missing));
        ensure!(missing.is_empty(), "no seed has carried out {missing:?}");
        Ok(())
    })];
    for (profile, ..) in BATCHES {
        trials.push(trial(&format!("quick::{profile}_passes_and_repeats_itself"), move || {
            let seeds = if profile == "mixed" { 5 } else { 1 };
            let [first, second] = [(); 2].map(|()| run_seeds(1, seeds, 1, &[profile]));
            ensure!(first? == second?, "two runs of the same seed differ");
            Ok(())
        }));
    }
    trials
}

fn trials() -> Vec<Trial> {
    let mut system_tests = quick_trials();
    for (profile, batches, seeds) in BATCHES {
        for from in (0..batches).map(|batch| 1 + batch * seeds) {
            let name = format!("{profile}::seeds_{from}_to_{}", from + seeds - 1);
            system_tests
                .push(trial(&name, move || run_seeds(from, seeds, 1, &[profile]).map(drop)));
        }
    }
    system_tests.push(trial("failover::a_guest_waits_only_briefly", || {
        run_seeds(1, DISASTER_SEEDS, 1, &["failover"]).map(drop)
    }));
    system_tests.push(trial("copying::the_cost_follows_the_changes_and_not_the_size", || {
        run_seeds(0, 1, 1, &["copying"]).map(drop)
    }));
    system_tests.push(trial("nvme::a_successor_that_fails_at_once_gives_the_volume_back", || {
        run_seeds(1, 3, 1, &["nvme-successor"]).map(drop)
    }));
    for scenario in overload::names() {
        system_tests.push(trial(&format!("overload::{scenario}"), move || {
            let (passed, figures) = start(1, &[scenario])?;
            println!("{figures}");
            ensure!(passed, "replay: make sim SEED=1 PROFILE={scenario}");
            Ok(())
        }));
    }
    for (bug, ..) in BUGS {
        system_tests
            .push(trial(&format!("finds_bug::{bug}"), move || find_bug(&[bug], 1, SEEDS, 1)));
    }
    let unit_tests = [
        trial("the_majority_check_is_exact", flushed::test_the_check),
        trial("the_timeline_rejects_wrong_copies", mixed::test_the_oracle),
        trial("connections_share_links_evenly", links::test_the_sharing),
    ];
    system_tests.into_iter().map(|test| test.with_ignored_flag(true)).chain(unit_tests).collect()
}

/// One world, in this process.
fn one(seed: u64, (profile, bug): (&'static str, Option<InjectedBug>)) -> Result<()> {
    let filter = std::env::var("RUST_LOG").is_ok();
    if filter {
        tracing_subscriber::fmt()
            .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
            .with_writer(std::io::stderr)
            .init();
    }
    let memory = std::path::Path::new("/dev/shm");
    let parent = if memory.is_dir() { memory.to_owned() } else { std::env::temp_dir() };
    let root =
        tempfile::Builder::new().prefix("ogee-sim-").tempdir_in(parent).context("make a folder")?;
    // Daemons put paths into errors that the MDS stores, so the folder's random name would make two
    // runs of a seed differ. This process runs only one seed, and can reach it by a fixed name.
    std::env::set_current_dir(root.path()).context("enter the folder")?;
    let path = std::path::Path::new("/proc/self/cwd");
    let thread = std::thread::Builder::new().name("sim".to_owned()).stack_size(64 << 20);
    let thread = thread.spawn(move || simulate(Setup::new(seed, bug, path), profile, filter))?;
    let result = thread.join().unwrap_or_else(|_| bail!("the simulation itself panicked"));
    if result.is_err() && std::env::var("OGEE_SIM_KEEP").is_ok() {
        println!("kept {}", root.keep().display());
    }
    result
}

/// Runs a profile, checks the history, and prints the summary that [`run_seeds`] parses.
fn simulate(setup: Setup, profile: &str, prints_log: bool) -> Result<()> {
    let control = setup.control.clone();
    let result = match (profiles::run(profile, setup), control.histories.check()) {
        (Ok(()), checked) => checked,
        (Err(error), Ok(_)) => Err(error),
        // Wrong data often makes a script fail later, and the history shows the cause.
        (Err(error), Err(violation)) => Err(violation.context(format!("{error:#}"))),
    };
    if prints_log || result.is_err() {
        println!("log:\n  {}", control.logged().join("\n  "));
    }
    let Coverage { operations, snapshots } = result?;
    println!("follower reads {}", FOLLOWER_READS.load(Ordering::Relaxed));
    println!(
        "trace {:016x} operations {operations} snapshots {snapshots} ms {} counts {:?}",
        control.net.trace(),
        control.elapsed_ms(),
        control.counts()
    );
    Ok(())
}

/// Runs a seed in a process of its own, with the named profile and bug: whether it passed, and
/// its output.
fn start(seed: u64, names: &[&str]) -> Result<(bool, String)> {
    let program = std::env::current_exe().context("find this program")?;
    let mut command = Command::new(program);
    command
        .arg("one")
        .arg(seed.to_string())
        .args(names)
        .stdin(Stdio::null())
        .env("RUST_BACKTRACE", "0");
    // Else the allocator reads the simulated clock, and each reading shows in the trace.
    command.env("MIMALLOC_PURGE_DELAY", "-1");
    let done = command.output().context("start a simulation")?;
    let text = format!(
        "{}{}",
        String::from_utf8_lossy(&done.stdout),
        String::from_utf8_lossy(&done.stderr)
    );
    Ok((done.status.success(), text))
}

/// The line with a run's trace hash and its counts.
fn summary_of(text: &str) -> Option<String> {
    text.lines().find(|line| line.starts_with("trace ")).map(str::to_owned)
}

/// Runs seeds until all are done or one of them ends the search.
fn for_each_seed(
    from: u64,
    seeds: u64,
    jobs: u64,
    names: &[&str],
    on_result: &(dyn Fn(u64, bool, &str) -> bool + Sync),
) -> Result<()> {
    let next = AtomicU64::new(from);
    let work = || -> Result<()> {
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= from + seeds {
                return Ok(());
            }
            let (passed, text) = start(seed, names)?;
            if !on_result(seed, passed, &text) {
                next.store(from + seeds, Ordering::Relaxed);
            }
        }
    };
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..jobs).map(|_| scope.spawn(work)).collect();
        workers
            .into_iter()
            .try_for_each(|w| w.join().unwrap_or_else(|_| bail!("a worker panicked")))
    })
}

/// Runs seeds that must pass, and returns the summary of each.
fn run_seeds(from: u64, seeds: u64, jobs: u64, names: &[&str]) -> Result<BTreeMap<u64, String>> {
    let failed = Mutex::new(BTreeMap::new());
    let traces = Mutex::new(BTreeMap::new());
    let operations = AtomicU64::new(0);
    let done = AtomicU64::new(0);
    let with_follower_reads = AtomicU64::new(0);
    for_each_seed(from, seeds, jobs, names, &|seed, passed, text| {
        if let Some(trace) = summary_of(text).filter(|_| passed) {
            traces.lock().unwrap_or_else(PoisonError::into_inner).insert(seed, trace);
            let count = text
                .split("operations ")
                .nth(1)
                .and_then(|t| t.split(' ').next())
                .and_then(|t| t.parse().ok());
            let has_any = !text.contains("follower reads 0\n");
            with_follower_reads.fetch_add(has_any.into(), Ordering::Relaxed);
            operations.fetch_add(count.unwrap_or(0), Ordering::Relaxed);
        } else {
            println!(
                "seed {seed} failed; replay: make sim SEED={seed}{}\n{text}",
                names.iter().map(|n| format!(" PROFILE={n}")).collect::<String>()
            );
            failed.lock().unwrap_or_else(PoisonError::into_inner).insert(seed, ());
        }
        let n = done.fetch_add(1, Ordering::Relaxed) + 1;
        if n.is_multiple_of(50) {
            println!("{n} seeds, {} operations", operations.load(Ordering::Relaxed));
        }
        true
    })?;
    let failed: Vec<u64> =
        failed.into_inner().unwrap_or_else(PoisonError::into_inner).into_keys().collect();
    ensure!(failed.is_empty(), "{} of {seeds} seeds failed: {failed:?}", failed.len());
    if seeds >= FAULT_SEEDS && parse_names(names)?.0 == "faults" {
        ensure!(2 * with_follower_reads.into_inner() > seeds, "followers hardly served reads");
    }
    println!("{seeds} seeds from {from}: no violation in {} operations", operations.into_inner());
    Ok(traces.into_inner().unwrap_or_else(PoisonError::into_inner))
}

/// Looks for a seed that fails with the injected bug, the first of `names`, and passes without it.
fn find_bug(names: &[&str], from: u64, seeds: u64, jobs: u64) -> Result<()> {
    let found = Mutex::new(None);
    // Each of these two oracles must find its own bug.
    let oracle = match parse_names(names)?.1 {
        Some(InjectedBug::InstallDropsGoodPages) => healing::NO_HARM,
        Some(InjectedBug::TrimDuringInstall) => healing::PROGRESS,
        _ => "",
    };
    for_each_seed(from, seeds, jobs, names, &|seed, passed, text| {
        let is_found = !passed && text.contains(oracle);
        if is_found {
            println!("{}", text.lines().find(|l| l.starts_with("Error")).unwrap_or_default());
            *found.lock().unwrap_or_else(PoisonError::into_inner) = Some(seed);
        }
        !is_found
    })?;
    let found = found.into_inner().unwrap_or_else(PoisonError::into_inner);
    let seed = found.with_context(|| format!("bug {} was not found by {seeds} seeds", names[0]))?;
    // The same profile, without the bug.
    let (passed, text) = start(seed, &[parse_names(names)?.0])?;
    ensure!(passed, "seed {seed} fails without the bug {} as well\n{text}", names[0]);
    println!("bug {}: found by seed {seed}", names[0]);
    Ok(())
}
