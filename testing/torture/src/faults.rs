//! Injects a seeded schedule of faults into the fleet. Invariants:
//! - Every fault is undone, when it expires or by [`Faults::heal`].
//! - No process has two faults at once, so each can be undone independently.
//! - A separate process thaws a frozen disk, even if the director dies.
//! - A daemon may exit during or shortly after a disk fault. It is then restarted.

use super::fleet::Fleet;
use anyhow::{Context, Result};
use ogee_common::clock::{self, Instant};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// Maximum number of concurrent faults.
const ACTIVE_MAX: usize = 3;
/// Free bytes left on a filled disk.
const FULL_LEFT: u64 = 1 << 20;

/// How to undo a fault.
#[derive(Debug)]
enum Undo {
    Start(String),
    StartClient(String, String),
    Continue(String),
    Open(Vec<(String, String)>),
    Empty(PathBuf),
    Thaw(Child),
    RepairDisk(String),
    SetClock(String),
}

/// Disk faults for the log, block files and metadata store, as rules of
/// `server/disk/src/fault_file.rs`.
const DISK_FAULTS: [(&str, &str); 12] = [
    ("disk: flush of the log fails", "sync segment- {skip} 1 errno:5"),
    ("disk: short write of the log", "write segment- {skip} 1 torn:{bytes}"),
    ("disk: write of the log fails", "write segment- {skip} 1 errno:5"),
    ("disk: flush of a block file fails", "sync blocks/ {few} 1 errno:5"),
    ("disk: short write of a block file", "write blocks/ {skip} 1 torn:{bytes}"),
    ("disk: write of a block file fails", "write blocks/ {skip} 1 errno:5"),
    ("disk: reads of block files fail", "read blocks/ {skip} {times} errno:5"),
    ("disk: flush of metadata fails", "sync meta {few} 1 errno:5"),
    ("disk: write of metadata fails", "write meta {few} 1 errno:5"),
    ("disk: no space for new files", "create - 0 {times} errno:28"),
    ("disk: no space for data", "write blocks/ {skip} {times} errno:28"),
    ("disk: slow", "sync - 0 always delay:{delay}"),
];
/// A daemon may still exit this long after a disk fault has ended.
const GRACE: Duration = Duration::from_secs(20);

/// The faults of a run.
#[derive(Debug)]
pub(super) struct Faults {
    rng: StdRng,
    seed: u64,
    began: Instant,
    active: Vec<(Instant, HashSet<String>, Undo)>,
    /// Daemons that had a disk fault, and until when they may exit because of it.
    may_exit: HashMap<String, Instant>,
    /// Number of injected faults by kind.
    pub counts: BTreeMap<&'static str, u32>,
    /// One line per injected fault.
    pub log: Vec<String>,
}

impl Faults {
    /// Creates a schedule determined by `rng`.
    #[must_use]
    pub(super) fn new(mut rng: StdRng) -> Self {
        let seed = rng.random();
        Self {
            rng,
            seed,
            began: clock::now(),
            active: vec![],
            may_exit: HashMap::new(),
            counts: BTreeMap::new(),
            log: vec![],
        }
    }

    fn note(&mut self, kind: &'static str, what: &str) {
        *self.counts.entry(kind).or_default() += 1;
        self.log.push(format!("{:8.3} s: {kind} {what}", self.began.elapsed().as_secs_f64()));
    }

    /// The pause before the next step.
    pub(super) fn pause(&mut self) -> Duration {
        Duration::from_millis(self.rng.random_range(100..2_500))
    }

    fn millis(&mut self, from: u64, to: u64) -> Duration {
        // Log-uniform, because short faults are as interesting as long ones.
        let from = from as f64;
        let to = to as f64;
        Duration::from_secs_f64(from * (to / from).powf(self.rng.random()) / 1e3)
    }

    /// Undoes expired faults and injects at most one new one.
    pub(super) fn step(&mut self, fleet: &mut Fleet) -> Result<()> {
        self.undo(fleet, clock::now())?;
        self.restart_after_disk_faults(fleet)?;
        if self.active.len() >= ACTIVE_MAX {
            return Ok(());
        }
        let free: Vec<String> = fleet
            .processes
            .iter()
            .map(|p| p.name.clone())
            .filter(|n| n != "admin" && !self.has_fault(n))
            .collect();
        let of = |prefix: &str| {
            free.iter().filter(|n| n.starts_with(prefix)).cloned().collect::<Vec<_>>()
        };
        let mds = of("mds-");
        let chunkservers = of("cs-");
        let clients = of("client-");
        let daemons: Vec<String> = mds.iter().chain(&chunkservers).cloned().collect();
        let kind = self.rng.random_range(0..28);
        let rng = &mut self.rng;
        let victims = match kind {
            0..=2 | 13..=15 => &chunkservers,
            3..=4 => &mds,
            5..=6 => &clients,
            20..=23 => &chunkservers,
            24 => &mds,
            25..=26 => &daemons,
            _ => &free,
        };
        let Some(victim) = victims.choose(rng).cloned() else { return Ok(()) };
        match kind {
            0..=4 => self.kill(fleet, victim),
            5 => self.kill_client(fleet, victim),
            6..=8 => self.stop(fleet, victim),
            9..=10 => self.partition(fleet, &victim, &free),
            11..=12 => self.isolate(fleet, victim),
            13 => self.fill(fleet, victim),
            14 => self.freeze(fleet, victim),
            15 | 26 => self.end(fleet, victim),
            16 if free.len() == fleet.processes.len() - 1 => self.roll(
                fleet,
                [("rolling restart", &chunkservers[..]), ("rolling restart of the MDS", &mds[..])],
            ),
            17 if self.active.is_empty() => self.kill_all(fleet, &chunkservers),
            18 => self.kill_leader(fleet, &mds),
            19 => self.lose_mds(fleet, &clients),
            20..=24 => self.break_disk(fleet, victim),
            25 => self.set_clock(fleet, victim),
            27 => self.reset(fleet, &victim),
            _ => Ok(()),
        }
    }

    fn has_fault(&self, name: &str) -> bool {
        self.active.iter().any(|(_, names, _)| names.contains(name))
    }

    fn add(&mut self, length: Duration, names: impl IntoIterator<Item = String>, undo: Undo) {
        self.active.push((clock::now() + length, names.into_iter().collect(), undo));
    }

    fn kill(&mut self, fleet: &mut Fleet, victim: String) -> Result<()> {
        fleet.process(&victim)?.kill()?;
        self.note(if victim.starts_with("mds") { "kill MDS" } else { "kill chunkserver" }, &victim);
        let length = self.millis(20, 8_000);
        self.add(length, [victim.clone()], Undo::Start(victim));
        Ok(())
    }

    fn kill_leader(&mut self, fleet: &mut Fleet, free: &[String]) -> Result<()> {
        let hub = super::network::HUB;
        let mds = fleet.mds.clone();
        let mut command = fleet.network.command(hub, &ogee_testkit::cluster::binary()?)?;
        let output = command
            .args(["status", "--json"])
            .env("OGEE_MDS", mds)
            .output()
            .context("ask for the leader")?;
        let status: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let leader = status["mds"]
            .as_array()
            .and_then(|list| list.iter().find(|m| m["leader"] == true))
            .and_then(|m| m["id"].as_u64());
        let victim = format!("mds-{}", leader.unwrap_or(0));
        if !free.contains(&victim) {
            return Ok(());
        }
        fleet.process(&victim)?.kill()?;
        self.note("kill MDS leader", &victim);
        let length = self.millis(20, 8_000);
        self.add(length, [victim.clone()], Undo::Start(victim));
        Ok(())
    }

    fn kill_client(&mut self, fleet: &mut Fleet, victim: String) -> Result<()> {
        fleet.process(&victim)?.kill()?;
        self.note("kill client", &victim);
        let length = self.millis(20, 8_000);
        let volume = super::volume_of(&victim);
        self.add(length, [victim.clone()], Undo::StartClient(victim, volume.to_owned()));
        Ok(())
    }

    fn kill_all(&mut self, fleet: &mut Fleet, chunkservers: &[String]) -> Result<()> {
        self.note("kill all chunkservers", "");
        for victim in chunkservers {
            fleet.process(victim)?.kill()?;
            let length = self.millis(20, 3_000);
            self.add(length, [victim.clone()], Undo::Start(victim.clone()));
        }
        Ok(())
    }

    fn end(&mut self, fleet: &mut Fleet, victim: String) -> Result<()> {
        fleet.process(&victim)?.end()?;
        fleet.process(&victim)?.wait()?;
        self.note(if victim.starts_with("mds") { "end MDS" } else { "end chunkserver" }, &victim);
        self.add(Duration::ZERO, [victim.clone()], Undo::Start(victim));
        Ok(())
    }

    /// Restarts daemons one at a time, as an upgrade does.
    fn roll(&mut self, fleet: &mut Fleet, choices: [(&'static str, &[String]); 2]) -> Result<()> {
        let (whom, victims) = choices[self.rng.random_range(0..2)];
        self.note(whom, "");
        for victim in victims {
            fleet.process(victim)?.end()?;
            fleet.process(victim)?.wait()?;
            fleet.start_daemon(victim)?;
            std::thread::sleep(self.millis(300, 3_000));
        }
        Ok(())
    }

    /// Resets every connection of a process, even in mid-transfer.
    fn reset(&mut self, fleet: &mut Fleet, victim: &str) -> Result<()> {
        fleet.network.reset(victim)?;
        self.note("cut connections", victim);
        Ok(())
    }

    fn stop(&mut self, fleet: &mut Fleet, victim: String) -> Result<()> {
        fleet.process(&victim)?.stop(true)?;
        let length = self.millis(100, 20_000);
        self.note(
            if victim.starts_with("client") { "stop client" } else { "stop daemon" },
            &format!("{victim} for {length:.1?}"),
        );
        self.add(length, [victim.clone()], Undo::Continue(victim));
        Ok(())
    }

    /// Drops packets between two processes, in one direction or both.
    fn partition(&mut self, fleet: &mut Fleet, victim: &str, free: &[String]) -> Result<()> {
        let others: Vec<&String> = free.iter().filter(|n| *n != victim).collect();
        let Some(other) = others.choose(&mut self.rng).map(|n| (*n).clone()) else { return Ok(()) };
        let mut ways = vec![(victim.to_owned(), other.clone())];
        let kind = if self.rng.random_bool(0.3) {
            ways.push((other.clone(), victim.to_owned()));
            "partition a pair"
        } else {
            "partition a pair one way"
        };
        self.block(fleet, &ways)?;
        let length = self.millis(300, 20_000);
        self.note(kind, &format!("{victim} to {other} for {length:.1?}"));
        self.add(length, [victim.to_owned(), other], Undo::Open(ways));
        Ok(())
    }

    /// Drops all outgoing packets of a process, all incoming ones, or both.
    fn isolate(&mut self, fleet: &mut Fleet, victim: String) -> Result<()> {
        let others: Vec<String> =
            fleet.network.names().filter(|n| *n != victim).map(str::to_owned).collect();
        let way = self.rng.random_range(0..4);
        let mut ways = vec![];
        for other in others.into_iter().chain([super::network::HUB.to_owned()]) {
            if way != 1 {
                ways.push((victim.clone(), other.clone()));
            }
            if way != 0 {
                ways.push((other, victim.clone()));
            }
        }
        self.block(fleet, &ways)?;
        let length = self.millis(300, 15_000);
        let kind = ["cut off, sends nothing", "cut off, hears nothing", "cut off", "cut off"][way];
        self.note(kind, &format!("{victim} for {length:.1?}"));
        self.add(length, [victim], Undo::Open(ways));
        Ok(())
    }

    /// Cuts a client off from the MDS only, so it misses quiesces, takeovers and rollbacks.
    fn lose_mds(&mut self, fleet: &mut Fleet, clients: &[String]) -> Result<()> {
        let Some(victim) = clients.choose(&mut self.rng).cloned() else { return Ok(()) };
        let ways: Vec<_> =
            fleet.names("mds-").into_iter().map(|mds| (victim.clone(), mds)).collect();
        self.block(fleet, &ways)?;
        let length = self.millis(1_000, 20_000);
        self.note("client loses the MDS", &format!("{victim} for {length:.1?}"));
        self.add(length, [victim], Undo::Open(ways));
        Ok(())
    }

    fn block(&mut self, fleet: &Fleet, ways: &[(String, String)]) -> Result<()> {
        ways.iter().try_for_each(|(from, to)| fleet.network.block(from, to))
    }

    fn fill(&mut self, fleet: &mut Fleet, victim: String) -> Result<()> {
        let path = fleet.disk(&victim)?.join("filler");
        let space =
            rustix::fs::statvfs(&fleet.disk(&victim)?).context("look at the disk's space")?;
        let bytes = (space.f_bavail * space.f_frsize).saturating_sub(FULL_LEFT);
        let file = std::fs::File::create(&path).context("fill the disk")?;
        // This may fail if the chunkserver allocates concurrently, but the disk is full either way.
        let _ = rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, bytes.max(1));
        let length = self.millis(500, 12_000);
        self.note("fill disk", &format!("{victim} for {length:.1?}"));
        self.add(length, [victim], Undo::Empty(path));
        Ok(())
    }

    fn freeze(&mut self, fleet: &mut Fleet, victim: String) -> Result<()> {
        let path = fleet.disk(&victim)?;
        let length = self.millis(50, 6_000);
        // The script enters the folder first: the path disappears if the director dies and takes
        // the namespace's holder with it.
        let script = r#"cd "$1" && fsfreeze -f . || exit 1; sleep "$2"; fsfreeze -u ."#;
        let mut command = Command::new("sh");
        command.args(["-c", script, "sh"]).arg(path).arg(format!("{:.3}", length.as_secs_f64()));
        let child =
            command.stdin(Stdio::null()).stdout(Stdio::null()).spawn().context("freeze a disk")?;
        self.note("freeze disk", &format!("{victim} for {length:.1?}"));
        self.add(length, [victim], Undo::Thaw(child));
        Ok(())
    }

    /// Makes a disk operation of a daemon fail or run slowly for a while.
    fn break_disk(&mut self, fleet: &mut Fleet, victim: String) -> Result<()> {
        let Some((kind, rule)) = DISK_FAULTS.choose(&mut self.rng).copied() else { return Ok(()) };
        let mut number = |below: u64| self.rng.random_range(0..below).to_string();
        let skip = number(400);
        let few = number(6);
        let bytes = number(8_192);
        let times = (1 + self.rng.random_range(0..20)).to_string();
        let delay = self.millis(10, 400).as_millis().to_string();
        let words = [
            ("{skip}", skip),
            ("{few}", few),
            ("{bytes}", bytes),
            ("{times}", times),
            ("{delay}", delay),
        ];
        let rule =
            words.iter().fold(rule.to_owned(), |rule, (word, value)| rule.replace(word, value));
        fleet.set_disk_fault(&victim, &rule)?;
        let length = self.millis(500, 15_000);
        self.note(kind, &format!("{victim} ({rule}) for {length:.1?}"));
        self.may_exit.insert(victim.clone(), clock::now() + length + GRACE);
        self.add(length, [victim.clone()], Undo::RepairDisk(victim));
        Ok(())
    }

    /// Shifts the wall clock of a daemon for a while.
    fn set_clock(&mut self, fleet: &mut Fleet, victim: String) -> Result<()> {
        let seconds = self.millis(1_000, 400_000_000_000).as_secs();
        let sign = if self.rng.random_bool(0.5) { '+' } else { '-' };
        fleet.set_clock(&victim, &format!("{sign}{seconds}"))?;
        let length = self.millis(500, 15_000);
        self.note("clock jumps", &format!("{victim} by {sign}{seconds} s for {length:.1?}"));
        self.add(length, [victim.clone()], Undo::SetClock(victim));
        Ok(())
    }

    /// Restarts daemons that exited because of a disk fault.
    fn restart_after_disk_faults(&mut self, fleet: &mut Fleet) -> Result<()> {
        for name in self.may_exit.keys().cloned().collect::<Vec<_>>() {
            if self.has_fault(&name) {
                continue;
            }
            if fleet.process(&name)?.has_ended()? {
                self.note("ended by its disk", &name);
                fleet.start_daemon(&name)?;
            } else if self.may_exit.get(&name).is_some_and(|until| *until > clock::now()) {
                continue;
            }
            self.may_exit.remove(&name);
        }
        Ok(())
    }

    fn undo(&mut self, fleet: &mut Fleet, now: Instant) -> Result<()> {
        let (over, active) =
            std::mem::take(&mut self.active).into_iter().partition(|(until, _, _)| *until <= now);
        self.active = active;
        let over: Vec<_> = over;
        for (_, _, undo) in over {
            match undo {
                Undo::Start(name) => fleet.start_daemon(&name)?,
                Undo::StartClient(name, volume) => fleet.start_client(&name, &volume, self.seed)?,
                Undo::Continue(name) => fleet.process(&name)?.stop(false)?,
                Undo::Open(ways) => {
                    ways.iter().try_for_each(|(from, to)| fleet.network.open(from, to))?
                }
                Undo::Empty(path) => std::fs::remove_file(&path).context("empty the disk")?,
                Undo::Thaw(mut child) => drop(child.wait().context("thaw a disk")?),
                Undo::RepairDisk(name) => fleet.set_disk_fault(&name, "")?,
                Undo::SetClock(name) => fleet.set_clock(&name, "+0")?,
            }
        }
        Ok(())
    }

    /// Undoes everything.
    pub(super) fn heal(&mut self, fleet: &mut Fleet) -> Result<()> {
        self.undo(fleet, clock::now() + Duration::from_secs(86_400))?;
        while !self.may_exit.is_empty() {
            self.restart_after_disk_faults(fleet)?;
            fleet.check_alive(|name| self.is_dead(name))?;
            std::thread::sleep(Duration::from_millis(100));
        }
        Ok(())
    }

    /// Whether a process is dead on purpose.
    #[must_use]
    pub(super) fn is_dead(&self, name: &str) -> bool {
        let dead =
            |undo: &Undo| matches!(undo, Undo::Start(n) | Undo::StartClient(n, _) if n == name);
        self.may_exit.contains_key(name) || self.active.iter().any(|(_, _, undo)| dead(undo))
    }
}

impl Drop for Faults {
    fn drop(&mut self) {
        for (_, _, undo) in &mut self.active {
            if let Undo::Thaw(child) = undo {
                // Wait for the thaw: a disk must not stay frozen.
                drop(child.wait());
            }
        }
    }
}
