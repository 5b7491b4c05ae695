//! Many seeds: each in a process of its own, several at a time; injected bugs; the words of the command
//! line.
//!
//! `one SEED [BUG] [PROFILE]` runs one world here; `--seeds N [--from M] [--jobs J] [--bug
//! NAME] [--profile NAME]` runs many; without words: what CI runs. A bug has a profile of its
//! own, in which its guard matters.

use crate::disasters::Profile;
use crate::faults::Faults;
use crate::world;
use anyhow::{Context, Result, bail, ensure};
use ogee_common::sim::InjectedBug;
use std::collections::BTreeMap;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

/// A bug must be found within so many seeds.
const SEEDS: u64 = 200;
/// Worlds with faults in the gate; `make torture` runs more.
const GATE_SEEDS: u64 = 60;
/// Worlds with disasters in CI; each takes five seconds.
const DISASTERS: u64 = 12;
/// The injected bugs: name, and the profile in which they are looked for.
const BUGS: [(&str, InjectedBug, Profile); 10] = [
    ("ack-before-flush", InjectedBug::AckBeforeFlush, Profile::Faults),
    ("skip-fence", InjectedBug::SkipFence, Profile::Faults),
    ("forget-row", InjectedBug::ForgetRow, Profile::Faults),
    ("ignore-lease", InjectedBug::IgnoreLease, Profile::Faults),
    ("stale-vote", InjectedBug::StaleVote, Profile::Faults),
    ("unflushed-copy", InjectedBug::UnflushedCopy, Profile::Faults),
    ("early-quiesce-ack", InjectedBug::EarlyQuiesceAck, Profile::Faults),
    ("ignore-newer-metadata", InjectedBug::IgnoreNewerMetadata, Profile::Disasters),
    ("empty-voter", InjectedBug::EmptyVoter, Profile::Disasters),
    ("cloned-identity", InjectedBug::ClonedIdentity, Profile::Disasters),
];

/// Profile and bug of a world, from their names in any order; without a profile that of the
/// bug.
fn cast(names: &[&str]) -> Result<(Profile, Option<InjectedBug>)> {
    let mut profile = None;
    let mut planted = None;
    for name in names {
        match BUGS.iter().find(|(known, ..)| known == name) {
            Some(bug) => planted = Some(bug),
            None => {
                let known = BUGS.map(|(n, ..)| n);
                let found = Profile::parse(name).with_context(|| {
                    format!("no bug and no profile {name:?}; injected bugs are {known:?}")
                })?;
                profile = Some(found);
            }
        }
    }
    let own = planted.map_or(Profile::Faults, |(_, _, own)| *own);
    Ok((profile.unwrap_or(own), planted.map(|(_, bug, _)| *bug)))
}

/// Reads the command line and does it.
///
/// # Errors
/// A violation; a bug that was not found.
pub(crate) fn main() -> Result<()> {
    let words: Vec<String> = std::env::args().skip(1).collect();
    if words.iter().any(|w| w == "--list") {
        println!("sim: test");
        return Ok(());
    }
    if words.first().is_some_and(|w| w == "one") {
        let seed = words
            .get(1)
            .context("one: which seed?")?
            .parse()
            .context("one: the seed is a number")?;
        let names: Vec<&str> = words.iter().skip(2).map(String::as_str).collect();
        return one(seed, cast(&names)?);
    }
    let number = |name: &str, default: u64| -> Result<u64> {
        let at = words.iter().position(|w| w == name);
        let value = at.and_then(|i| words.get(i + 1));
        value.map_or(Ok(default), |v| {
            v.parse().with_context(|| format!("{name}: {v:?} is no number"))
        })
    };
    let jobs = number("--jobs", 2)?;
    let from = number("--from", 1)?;
    let seeds = number("--seeds", GATE_SEEDS)?;
    let after = |name: &str| {
        words.iter().position(|w| w == name).and_then(|i| words.get(i + 1)).map(String::as_str)
    };
    let profile = after("--profile");
    cast(profile.as_slice())?;
    if let Some(name) = after("--bug") {
        let names: Vec<&str> = [name].into_iter().chain(profile).collect();
        cast(&names)?;
        return find(&names, from, seeds, jobs)
            .map(|seed| println!("bug {name}: found by seed {seed}"));
    }
    let traces = many(from, seeds, jobs, profile.as_slice())?;
    if words.iter().any(|w| w == "--seeds") {
        return Ok(());
    }
    let (seed, first) = traces.first_key_value().context("no seed ran")?;
    let again = start(*seed, &[])?;
    ensure!(trace_of(&again.1) == Some(*first), "seed {seed} does not repeat itself");
    many(from, DISASTERS, jobs, &[Profile::Disasters.name()])?;
    for (name, ..) in &BUGS {
        println!("bug {name}: found by seed {}", find(&[name], 1, SEEDS, jobs)?);
    }
    Ok(())
}

/// One world, in this process.
fn one(seed: u64, (profile, bug): (Profile, Option<InjectedBug>)) -> Result<()> {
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
    let path = root.path().to_owned();
    let thread = std::thread::Builder::new().name("sim".to_owned()).stack_size(64 << 20).spawn(
        move || {
            let mut faults = Faults::default();
            let result = world::run(seed, profile, bug, &path, &mut faults);
            (result, faults.log)
        },
    )?;
    let Ok((result, log)) = thread.join() else { bail!("the simulation itself panicked") };
    match result {
        Ok(shown) => {
            println!(
                "trace {:016x} operations {} snapshots {} ms {} faults {:?}",
                shown.trace, shown.operations, shown.snapshots, shown.steps, shown.faults
            );
            Ok(())
        }
        Err(error) => {
            println!("faults:\n  {}", log.join("\n  "));
            if std::env::var("OGEE_SIM_KEEP").is_ok() {
                println!("kept {}", root.keep().display());
            }
            Err(error)
        }
    }
}

/// Runs a seed in a process of its own, with the named profile and bug: whether it held, and
/// what was said.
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

fn trace_of(text: &str) -> Option<u64> {
    let line = text.lines().find(|line| line.starts_with("trace "))?;
    u64::from_str_radix(line.split(' ').nth(1)?, 16).ok()
}

/// Runs seeds until all are done or one of them ends the search.
fn each(
    from: u64,
    seeds: u64,
    jobs: u64,
    names: &[&str],
    see: &(dyn Fn(u64, bool, &str) -> bool + Sync),
) -> Result<()> {
    let next = AtomicU64::new(from);
    let work = || -> Result<()> {
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= from + seeds {
                return Ok(());
            }
            let (held, text) = start(seed, names)?;
            if !see(seed, held, &text) {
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

/// Runs seeds that must hold; the traces by seed.
fn many(from: u64, seeds: u64, jobs: u64, names: &[&str]) -> Result<BTreeMap<u64, u64>> {
    let failed = Mutex::new(BTreeMap::new());
    let traces = Mutex::new(BTreeMap::new());
    let operations = AtomicU64::new(0);
    let done = AtomicU64::new(0);
    each(from, seeds, jobs, names, &|seed, held, text| {
        if let Some(trace) = trace_of(text).filter(|_| held) {
            traces.lock().unwrap_or_else(PoisonError::into_inner).insert(seed, trace);
            let count = text
                .split("operations ")
                .nth(1)
                .and_then(|t| t.split(' ').next())
                .and_then(|t| t.parse().ok());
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
    println!("{seeds} seeds from {from}: no violation in {} operations", operations.into_inner());
    Ok(traces.into_inner().unwrap_or_else(PoisonError::into_inner))
}

/// The first seed that finds a planted bug, the first of the names. It must hold without it.
fn find(names: &[&str], from: u64, seeds: u64, jobs: u64) -> Result<u64> {
    let found = Mutex::new(None);
    each(from, seeds, jobs, names, &|seed, held, text| {
        if !held {
            println!("{}", text.lines().find(|l| l.starts_with("Error")).unwrap_or_default());
            *found.lock().unwrap_or_else(PoisonError::into_inner) = Some(seed);
        }
        held
    })?;
    let found = found.into_inner().unwrap_or_else(PoisonError::into_inner);
    let seed = found.with_context(|| format!("bug {} was not found by {seeds} seeds", names[0]))?;
    // The same profile, without the bug.
    let profile = BUGS
        .iter()
        .find(|(known, ..)| *known == names[0])
        .map_or("faults", |(_, _, profile)| profile.name());
    let (held, text) = start(seed, &[names.get(1).copied().unwrap_or(profile)])?;
    ensure!(held, "seed {seed} fails without the bug {} as well\n{text}", names[0]);
    Ok(seed)
}
