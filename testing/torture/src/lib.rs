//! A torture test with real processes and seeded faults. Clients compete for volumes while an
//! administrator takes snapshots, clones and rolls back. At the end, the whole history is checked
//! and the replicas are compared.
//!
//! | file | what it is |
//! | --- | --- |
//! | `network.rs` | a network and mount namespace for each process; one-way packet loss |
//! | `fleet.rs` | daemon and client processes; each chunkserver has its own loop-mounted disk |
//! | `faults.rs` | the seeded fault schedule |
//! | `client.rs` | a client: attaches with `steal`, writes, reads, loses the volume, repeats |
//! | `admin.rs` | the administrator |
//! | `replicas.rs` | checks that all replicas are identical |
//!
//! [`run`] is the director and needs root. It re-executes this program as client and administrator,
//! so its caller must call [`play`] first in `main`. Invariants:
//! - The seed determines all random choices but not the timing, so a rerun is not an exact replay.
//! - After all faults are healed, IO resumes and the cluster becomes healthy in bounded time.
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
use ogee_testkit::paths;
use ogee_testkit::reaper::Reaper;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::Duration;

/// Timeout for setting up the cluster.
const READY_LIMIT: Duration = Duration::from_secs(120);
/// After all faults are healed, the clients must resume IO within this time.
const RESUME_LIMIT: Duration = Duration::from_secs(60);
/// For reading everything and comparing the replicas.
const END_LIMIT: Duration = Duration::from_secs(300);
/// Capacity of the queue of output lines from the administrator.
const LINES_MAX: usize = 64;

/// The parameters of a run.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// Seeds the faults, clients and operations.
    pub seed: u64,
    /// How long faults are injected.
    pub length: Duration,
}

/// The results of a run.
#[derive(Debug, Clone)]
pub struct TortureReport {
    /// What the history checker checked.
    pub checked: Checked,
    /// Faults by kind.
    pub faults: BTreeMap<&'static str, u32>,
    /// The administrator's final output.
    pub said: Vec<String>,
}

/// If this process was started as a client or administrator, runs that role and returns true.
pub fn play() -> Result<bool> {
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
        Ok((checked, said)) => {
            Ok(TortureReport { checked, faults: std::mem::take(&mut faults.counts), said })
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
    let says = listen(fleet.start_admin(rng.random(), chunkservers)?);
    let ready = hear(&says, READY_LIMIT, &mut fleet).context("make the cluster")?;
    ensure!(ready == "ready", "the administrator said {ready:?}");
    fleet.settle()?;
    for n in 1..=3 {
        let name = format!("client-{n}");
        fleet.start_client(&name, volume_of(&name), options.seed)?;
    }
    let deadline = clock::now() + options.length;
    while clock::now() < deadline {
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
    let mut said = vec![];
    loop {
        said.push(
            hear(&says, END_LIMIT, &mut fleet)
                .with_context(|| format!("the end; so far: {said:?}"))?,
        );
        if said.last().is_some_and(|line| line.starts_with("compared")) {
            break;
        }
    }
    let is_clean =
        said.iter().any(|line| line.starts_with("scrubbed") && line.ends_with(", 0 bad"));
    let is_excused = faults.counts.keys().any(|kind| kind.starts_with("disk: reads"));
    ensure!(is_clean || is_excused, "pages are bad although no disk refused to be read: {said:?}");
    let histories = std::mem::take(&mut fleet.histories);
    drop(fleet);
    Ok((check_files(&histories)?, said))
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

fn hear(says: &Receiver<String>, limit: Duration, fleet: &mut Fleet) -> Result<String> {
    match says.recv_timeout(limit) {
        Ok(line) => Ok(line),
        Err(RecvTimeoutError::Timeout) => bail!("the administrator said nothing for {limit:?}"),
        Err(RecvTimeoutError::Disconnected) => {
            fleet.process("admin")?.wait()?;
            fleet.check_alive(|name| name != "admin")?;
            bail!("the administrator ended")
        }
    }
}

/// Waits until three histories have grown, as a sign that the clients make progress.
fn resume(fleet: &mut Fleet) -> Result<()> {
    let newest = |fleet: &Fleet| -> Result<BTreeMap<PathBuf, u64>> {
        fleet
            .histories
            .iter()
            .map(|path| Ok((path.clone(), std::fs::metadata(path).map_or(0, |m| m.len()))))
            .collect()
    };
    let before = newest(fleet)?;
    let began = clock::now();
    // Only the histories of running processes grow: three clients and the administrator.
    loop {
        fleet.check_alive(|_| false)?;
        let going = newest(fleet)?
            .iter()
            .filter(|(path, len)| before.get(*path).is_none_or(|b| **len > *b + 2_000))
            .count();
        if going >= 3 {
            return Ok(());
        }
        ensure!(
            began.elapsed() < RESUME_LIMIT,
            "only {going} histories grow {RESUME_LIMIT:?} after the last fault was healed"
        );
        std::thread::sleep(Duration::from_millis(100));
    }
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

/// Merges the history files and checks the result.
pub fn check_files(histories: &[PathBuf]) -> Result<Checked> {
    let mut events = vec![];
    for path in histories {
        // A client may have been killed before it created its file.
        let text = if path.exists() { std::fs::read_to_string(path)? } else { String::new() };
        events.extend(parse(&text).with_context(|| format!("read {}", path.display()))?);
    }
    let mut history = History::new(events)?;
    name_strangers(&mut history, histories)?;
    check(&history).map_err(|violations| {
        let text: Vec<String> = violations.iter().map(ToString::to_string).collect();
        anyhow::anyhow!("{} violations:\n{}", violations.len(), text.join("\n"))
    })
}

/// Adds layers that only a client saw. A retried rollback can create one, forked from the same
/// snapshot.
fn name_strangers(history: &mut History, histories: &[PathBuf]) -> Result<()> {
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
    let stranger = history.ops.iter().find_map(|op| match op.target {
        Target::Layer(layer) if !history.layers.contains_key(&layer) => Some(layer),
        _ => None,
    });
    stranger.map_or(Ok(()), |layer| bail!("nobody knows layer {layer}"))
}
