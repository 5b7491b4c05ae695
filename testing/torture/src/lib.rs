//! A torture test with real processes and seeded faults. Clients compete for volumes while an
//! administrator takes snapshots, clones and rolls back. At the end, the whole history is checked
//! and the replicas are compared. Then each disk must pass the offline check.
//!
//! | file | what it is |
//! | --- | --- |
//! | `network.rs` | a network and mount namespace for each process; one-way packet loss |
//! | `fleet.rs` | daemon and client processes; each chunkserver has its own loop-mounted disk |
//! | `faults.rs` | the seeded fault schedule |
//! | `client.rs` | a client: attaches with `steal`, writes, reads, loses the volume, repeats |
//! | `admin.rs` | the administrator |
//! | `replicas.rs` | checks that all replicas are identical; the offline check |
//!
//! [`run`] is the director and needs root. It re-executes this program as client and administrator,
//! so its caller must call [`run_role`] first in `main`. Invariants:
//! - The seed determines all random choices but not the timing, so a rerun is not an exact replay.
//! - After all faults are healed, IO resumes and the cluster becomes healthy again.
//! - The folder of a failed run is kept.
//!
//! Replica moves are tested in `testing/process/tests/process/lost_disk.rs` instead.

pub mod admin;
pub mod client;
mod faults;
mod fleet;
mod network;
pub mod operator;
pub mod replicas;

use anyhow::{Context, Result, bail, ensure};
use faults::Faults;
use fleet::Fleet;
use ogee_common::clock;
use ogee_history::{Checked, History, Layer, Target, check, parse};
use ogee_test_support::wait::{self, Watchdog};
use ogee_testkit::paths;
use ogee_testkit::reaper::Reaper;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, TryRecvError, sync_channel};
use std::time::Duration;

/// A run continues until it has injected this many faults, however slow the machine is.
const FAULTS_MIN: u32 = 6;
/// The same for the operations of clients.
const OPERATIONS_MIN: usize = 500;
/// Capacity of the queue of output lines from the administrator.
const LINES_MAX: usize = 64;

/// The parameters of a run.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// Seeds the faults, clients and operations.
    pub seed: u64,
    /// Faults are injected for at least this long.
    pub length: Duration,
}

/// The results of a run.
#[derive(Debug, Clone)]
pub struct TortureReport {
    /// What the history checker checked.
    pub checked: Checked,
    /// Faults by kind.
    pub faults: BTreeMap<&'static str, u32>,
    /// The administrator's final output, and the result of the offline check.
    pub summary: Vec<String>,
}

/// If this process was started as a client or administrator, runs that role and returns true.
pub fn run_role() -> Result<bool> {
    let mut words = std::env::args().skip(1);
    let role = words.next().unwrap_or_default();
    if role != "client" && role != "admin" {
        return Ok(false);
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .context("start the runtime")?;
    if role == "client" {
        runtime.block_on(client::run(client::ClientArgs::parse(words)?, client::stop_flag()))?;
    } else {
        runtime
            .block_on(Box::pin(admin::run(admin::AdminArgs::parse(words)?, client::stop_flag())))?;
    }
    Ok(true)
}

/// Which volume a client uses: two fight over the first.
fn volume_of(client: &str) -> &'static str {
    admin::VOLUMES[usize::from(client == "client-3")]
}

/// Runs the torture test once.
///
/// # Errors
/// A consistency violation or any unexpected failure. The message names the kept folder and the
/// command that repeats the run.
pub fn run(options: Options) -> Result<TortureReport> {
    let folder = paths::scratch_folder()?;
    let reaper = Reaper::of_folder(&folder)?;
    let mut faults = Faults::new(StdRng::seed_from_u64(options.seed));
    let result = direct(options, &folder, &mut faults);
    std::fs::write(folder.join("faults.log"), faults.log.join("\n") + "\n")
        .context("write the log of faults")?;
    match result {
        Ok((checked, summary)) => {
            Ok(TortureReport { checked, faults: std::mem::take(&mut faults.counts), summary })
        }
        Err(error) => {
            // The histories may reveal more than the error that ended the run.
            let error = match check_folder(&folder) {
                Err(also) if !error.to_string().contains("violations") => {
                    error.context(format!("{also:#}"))
                }
                _ => error,
            };
            let kept = paths::logs()?.join(format!(
                "torture-{}-{}",
                options.seed,
                ogee_common::clock::unix_ms()
            ));
            keep(&folder, &kept).with_context(|| format!("keep {}", folder.display()))?;
            drop(reaper);
            let seed = options.seed;
            let seconds = options.length.as_secs();
            let counts = &faults.counts;
            Err(error.context(format!(
                "seed {seed}: faults {counts:?}; see {} (faults.log, histories, logs, data); repeat: torture --seed {seed} --seconds {seconds}; check the histories again: torture --check {}",
                kept.display(),
                kept.display()
            )))
        }
    }
}

/// Copies the folder for debugging, and keeps the disk images sparse.
fn keep(folder: &Path, kept: &Path) -> Result<()> {
    network::run(
        std::process::Command::new("cp").args(["-a", "--sparse=always"]).arg(folder).arg(kept),
    )
    .map(drop)
}

fn direct(options: Options, folder: &Path, faults: &mut Faults) -> Result<(Checked, Vec<String>)> {
    let mut rng = StdRng::seed_from_u64(!options.seed);
    let chunkservers = rng.random_range(3..=5);
    let mut fleet = Fleet::start(folder, chunkservers, 3, 3)?;
    let lines = listen(fleet.start_admin(rng.random(), chunkservers)?);
    let ready = next_line(&lines, &mut fleet).context("make the cluster")?;
    ensure!(ready == "ready", "the administrator printed {ready:?}");
    fleet.settle()?;
    for n in 1..=3 {
        let name = format!("client-{n}");
        fleet.start_client(&name, volume_of(&name), options.seed)?;
    }
    let deadline = clock::now() + options.length;
    let mut overtime = None;
    while clock::now() < deadline || !has_tested_enough(&fleet, faults)? {
        if clock::now() >= deadline {
            overtime
                .get_or_insert_with(|| Watchdog::new("IO and a snapshot under faults"))
                .check()?;
        }
        faults.step(&mut fleet)?;
        fleet.check_alive(|name| faults.is_dead(name))?;
        std::thread::sleep(faults.pause());
    }
    faults.heal(&mut fleet)?;
    resume(&mut fleet)?;
    for name in fleet.names("client-") {
        fleet.process(&name)?.finish();
        let status = fleet.process(&name)?.wait()?;
        ensure!(status.success(), "{name} ended with {status}; see its log");
    }
    fleet.process("admin")?.finish();
    let mut summary = vec![];
    loop {
        summary.push(
            next_line(&lines, &mut fleet)
                .with_context(|| format!("the end; so far: {summary:?}"))?,
        );
        if summary.last().is_some_and(|line| line.starts_with("compared")) {
            break;
        }
    }
    let is_clean =
        summary.iter().any(|line| line.starts_with("scrubbed") && line.ends_with(", 0 bad"));
    let is_excused = faults.counts.keys().any(|kind| kind.starts_with("disk: reads"));
    ensure!(
        is_clean || is_excused,
        "pages are bad although no disk refused to be read: {summary:?}"
    );
    summary.push(format!("checked {} blocks offline", fleet.check_disks()?));
    let histories = std::mem::take(&mut fleet.histories);
    drop(fleet);
    let checked = check_files(&histories)?;
    ensure!(checked.snapshots > 0, "no snapshot was checked");
    Ok((checked, summary))
}

/// Whether the run had enough faults and operations, and has read a snapshot.
fn has_tested_enough(fleet: &Fleet, faults: &Faults) -> Result<bool> {
    let operations = read_history(&fleet.histories)?.ops;
    Ok(faults.counts.values().sum::<u32>() >= FAULTS_MIN
        && operations.len() >= OPERATIONS_MIN
        && operations.iter().any(|op| matches!(op.target, Target::Snapshot(_))))
}

/// Forwards the output lines of a process to a channel.
fn listen(output: std::process::ChildStdout) -> Receiver<String> {
    let (send, receive) = sync_channel(LINES_MAX);
    std::thread::spawn(move || {
        for line in BufReader::new(output).lines().map_while(Result::ok) {
            if send.send(line).is_err() {
                break;
            }
        }
    });
    receive
}

/// The size of each history file in bytes.
fn history_sizes(fleet: &Fleet) -> Vec<u64> {
    fleet.histories.iter().map(|path| path.metadata().map_or(0, |file| file.len())).collect()
}

/// Waits for the administrator's next line. Its reads count as progress.
fn next_line(lines: &Receiver<String>, fleet: &mut Fleet) -> Result<String> {
    wait::with_progress("a line from the administrator", || match lines.try_recv() {
        Err(TryRecvError::Disconnected) => {
            fleet.process("admin")?.wait()?;
            fleet.check_alive(|name| name != "admin")?;
            bail!("the administrator ended")
        }
        line => Ok((line.ok(), history_sizes(fleet).iter().sum())),
    })
}

/// Waits until three histories have grown, as a sign that the clients make progress.
fn resume(fleet: &mut Fleet) -> Result<()> {
    let before = history_sizes(fleet);
    // Only the histories of running processes grow: three clients and the administrator.
    wait::for_count("IO to resume after the last fault", 3, || {
        fleet.check_alive(|_| false)?;
        let sizes = history_sizes(fleet).into_iter().zip(&before);
        Ok(sizes.filter(|(now, before)| *now > *before + 2_000).count() as u64)
    })
}

/// Checks the histories of a folder that was kept.
pub fn check_folder(folder: &Path) -> Result<Checked> {
    let mut histories = vec![];
    for n in 1.. {
        let path = folder.join(format!("history-{n}"));
        if !path.exists() {
            break;
        }
        histories.push(path);
    }
    check_files(&histories)
}

fn read_history(histories: &[PathBuf]) -> Result<History> {
    let mut events = vec![];
    for path in histories {
        // A client may have been killed before it created its file.
        let text = if path.exists() { std::fs::read_to_string(path)? } else { String::new() };
        events.extend(parse(&text).with_context(|| format!("read {}", path.display()))?);
    }
    History::new(events)
}

/// Merges the history files and checks the result.
pub fn check_files(histories: &[PathBuf]) -> Result<Checked> {
    let mut history = read_history(histories)?;
    add_unrecorded_layers(&mut history, histories)?;
    check(&history).map_err(|violations| {
        let text: Vec<String> = violations.iter().map(ToString::to_string).collect();
        anyhow::anyhow!("{} violations:\n{}", violations.len(), text.join("\n"))
    })
}

/// Adds layers that only a client saw. A retried rollback can create one, forked from the same
/// snapshot.
fn add_unrecorded_layers(history: &mut History, histories: &[PathBuf]) -> Result<()> {
    let numbers = |path: PathBuf| -> Result<Vec<Vec<u64>>> {
        let text = std::fs::read_to_string(path).unwrap_or_default();
        text.lines()
            .map(|line| line.split(' ').map(|word| word.parse().context("no number")).collect())
            .collect()
    };
    let with = |path: &PathBuf, end: &str| PathBuf::from(format!("{}{end}", path.display()));
    let mut attached = vec![];
    let mut rollbacks = vec![];
    for path in histories {
        attached.extend(numbers(with(path, ".attached"))?);
        rollbacks.extend(numbers(with(path, ".rollbacks"))?);
    }
    for attach in attached {
        let [volume, layer] = attach[..] else { continue };
        let of = |r: &&Vec<u64>| matches!(r[..], [v, _, old, new] if v == volume && old < layer && layer < new);
        if history.layers.contains_key(&layer) {
            continue;
        }
        let rollback = rollbacks.iter().find(of).with_context(|| {
            format!("nobody knows where layer {layer} of volume {volume} comes from")
        })?;
        let sectors = history.layers.values().find(|l| l.volume == volume).map_or(0, |l| l.sectors);
        history.layers.insert(layer, Layer { volume, sectors, parent: Some(rollback[1]) });
    }
    let unknown = history.ops.iter().find_map(|op| match op.target {
        Target::Layer(layer) if !history.layers.contains_key(&layer) => Some(layer),
        _ => None,
    });
    unknown.map_or(Ok(()), |layer| bail!("nobody knows layer {layer}"))
}
