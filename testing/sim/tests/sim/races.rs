//! The profile `faults`: random faults under the torture test's load, and scripted races.
//!
//! A race consists of links that are held at the one moment that matters, which chance alone hardly
//! ever meets. Half of the worlds have one of two kinds; faults by chance continue between the
//! races.
//!
//! | race | what the driver does | what it is for |
//! | --- | --- | --- |
//! | old leader | the chunkserver that serves a reader is cut off from everybody else, and the reader from all other servers; meanwhile another client attaches and writes through a new leader | leases, fences of readers that hear of no takeover |
//! | old follower | the same, if the reader reads from a follower; the leader then stays | read leases |
//! | slow writes | all that a writer sends to chunkservers is in flight for long, then a snapshot is taken and read, then the writes arrive, then it is read again | quiesces, seals |
//!
//! Those who read, write and take snapshots are the two actors (`race_clients.rs`), with a volume
//! of their own. They and the driver agree on the step:
//!
//! ```text
//!   Begin ─reader─> Made ─writer─> Rest ─reader─> Ready ─driver─> Run ──────────────────driver─> Rest   (old leader)
//!                                                   Ready ─driver─> Warm ─driver─> Run ─reader─> RunSummary ─driver─> Again ─reader─> Rest   (slow writes)
//!   any but Begin and Made ─whoever gives up─> Rest;   any ─the world heals─> Over
//! ```
//! Invariants: a race begins only when no fault is open and none has been for [`CALM_MS`]; no fault
//! is injected while one runs; everything it holds is let go at its end. So what makes a race come
//! out is the protocol, not luck.

use crate::cluster::{ClusterSpec, DEFAULT_POOL, FaultBias, FaultSchedule, FaultTargets, Host};
use crate::cluster::{PoolSpec, Scenario, Setup, SimCluster, SiteSpec};
use crate::race_clients::{self, ActorArgs};
use crate::workload::{self, ADMIN, CLIENTS, Workload, mds_addresses};
use anyhow::{Context, Result};
use ogee_common::sim::SimEvent;
use rand::RngExt;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::watch;

/// Nothing has gone wrong for so long when a race begins: leaders are elected, replicas have caught
/// up.
const CALM_MS: u64 = 500;
/// A race that cannot begin by then is put off.
const TIMEOUT_MS: u64 = 7_000;

const READER: Host = 41;
const WRITER: Host = 42;

/// Runs one seed of the profile.
pub(crate) fn run(mut setup: Setup) -> Result<()> {
    let rng = &mut setup.rng;
    let mds: &[Host] = if rng.random_bool(0.4) { &[1] } else { &[1, 2, 3] };
    let disks: &[Host] = if rng.random_bool(0.7) { &[11, 12, 13] } else { &[11, 12, 13, 14] };
    let bias = match rng.random_range(0..4) {
        0 => FaultBias::OldLeaders,
        1 => FaultBias::SlowClients,
        _ => FaultBias::None,
    };
    let site = SiteSpec::new(mds, vec![PoolSpec::new(DEFAULT_POOL, 3, 3, disks)]);
    let spec = ClusterSpec { has_clock_drift: true, ..ClusterSpec::of(site) };
    let mut cluster = SimCluster::start(setup, &spec)?;
    let mut workload = Workload::start(&mut cluster)?;
    let script = Arc::new(Script::new(bias));
    let racers: &[Host] = if bias == FaultBias::None { &[] } else { &[READER, WRITER] };
    if !racers.is_empty() {
        start_racers(&mut cluster, &script)?;
    }
    workload.add_clients(&mut cluster, ogee_torture::client::WORKERS)?;
    cluster.faults.targets =
        FaultTargets { clients: CLIENTS.into(), operators: vec![ADMIN], bias, spares_mds: false };
    cluster.faults.schedule = FaultSchedule::Always;
    cluster.faults.slow_down_some_flushes(&mut cluster.hosts)?;
    let length_ms = cluster.rng.random_range(8_000..16_000);
    let mut races = Races::new(cluster, script);
    races.pass(length_ms)?;
    workload.finish(races.end(), racers)
}

/// Starts the reader and the writer, and waits until both have their volume.
fn start_racers(cluster: &mut SimCluster, script: &Arc<Script>) -> Result<()> {
    let [reader, writer] = [READER, WRITER].map(|_| {
        let (number, file) = cluster.control.histories.file();
        let mds = mds_addresses(&cluster.control);
        ActorArgs { number, mds, seed: cluster.rng.random(), file, script: script.clone() }
    });
    cluster.spawn_once(READER, race_clients::reader(reader))?;
    cluster.spawn_once(WRITER, race_clients::writer(writer))?;
    cluster.until("the volume of the races", workload::TIMEOUT_MS, |_| {
        !matches!(script.race_step(), RaceStep::Begin | RaceStep::Made)
    })
}

/// See the module's drawing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RaceStep {
    /// The reader makes the volume.
    Begin,
    /// The writer may attach it.
    Made,
    /// Nothing continues.
    Rest,
    /// The reader is ready.
    Ready,
    /// The writer writes, nothing is held yet.
    Warm,
    /// The race.
    Run,
    /// The reader has read the snapshot.
    RunSummary,
    /// The writes have arrived: the reader reads the snapshot again.
    Again,
    /// The world ends.
    Over,
}

/// What driver and actors agree on.
#[derive(Debug)]
pub(crate) struct Script {
    /// Which race.
    pub(crate) race_kind: FaultBias,
    race_step: watch::Sender<RaceStep>,
}

impl Script {
    /// The script of a world.
    pub(crate) fn new(race_kind: FaultBias) -> Self {
        Self { race_kind, race_step: watch::Sender::new(RaceStep::Begin) }
    }

    /// The current step.
    pub(crate) fn race_step(&self) -> RaceStep {
        *self.race_step.borrow()
    }

    /// Changes the step; the last one stays.
    pub(crate) fn set(&self, to: RaceStep) {
        self.race_step.send_if_modified(|race_step| {
            let changes = *race_step != RaceStep::Over && *race_step != to;
            if changes {
                *race_step = to;
            }
            changes
        });
    }

    /// Changes the step, if it is `from`.
    pub(crate) fn advance(&self, from: RaceStep, to: RaceStep) -> bool {
        self.race_step.send_if_modified(|race_step| {
            let changes = *race_step == from;
            if changes {
                *race_step = to;
            }
            changes
        })
    }

    /// Waits for a step, and for the end in any case.
    pub(crate) async fn until(&self, wanted: impl Fn(RaceStep) -> bool) -> Result<RaceStep> {
        let mut scenarios = self.race_step.subscribe();
        let race_step = scenarios
            .wait_for(|race_step| *race_step == RaceStep::Over || wanted(*race_step))
            .await;
        race_step.map(|race_step| *race_step).context("the script is gone")
    }
}

/// Where the driver is; times are milliseconds of the world.
#[derive(Debug, Clone, Copy)]
enum Phase {
    /// Faults by chance.
    Chance { until: u64 },
    /// No new ones; the last was over at `since`.
    Calm { since: u64, timeout: u64 },
    /// The old leader is cut off.
    Apart { until: u64 },
    /// The writer gets going.
    Warms { until: u64 },
    /// Its writes hang, more and more of them.
    Piles { until: u64 },
    /// The snapshot is taken while they hang.
    Taken { until: u64 },
    /// They arrive.
    Lands { until: u64 },
    /// The reader finishes.
    Ends { timeout: u64 },
}

/// Runs races between the random faults.
struct Races {
    cluster: SimCluster,
    script: Arc<Script>,
    phase: Phase,
    /// Held by the present race.
    links: Vec<(Host, Host)>,
    /// What the reader had received from each chunkserver when it became calm.
    heard: BTreeMap<Host, u64>,
}

impl Scenario for Races {
    fn cluster(&mut self) -> &mut SimCluster {
        &mut self.cluster
    }

    fn after_step(&mut self, _events: &[SimEvent]) -> Result<()> {
        let now = self.cluster.now();
        match self.phase {
            _ if self.script.race_kind == FaultBias::None => {}
            Phase::Chance { until } if now >= until => {
                self.cluster.faults.rest();
                self.calm(now + TIMEOUT_MS);
            }
            Phase::Calm { timeout, .. } if now >= timeout => self.give_way(),
            Phase::Calm { timeout, .. }
                if self.cluster.faults.is_open() || self.script.race_step() != RaceStep::Ready =>
            {
                self.calm(timeout)
            }
            Phase::Calm { since, .. } if now >= since + CALM_MS => match self.script.race_kind {
                FaultBias::OldLeaders => self.part()?,
                _ => {
                    self.script.advance(RaceStep::Ready, RaceStep::Warm);
                    self.phase = Phase::Warms { until: self.soon(30..120) };
                }
            },
            Phase::Warms { until } if now >= until => {
                self.cluster.control.note("race: slow writes", WRITER);
                self.hold(self.chunkservers().into_iter().map(|disk| (WRITER, disk)));
                self.phase = Phase::Piles { until: self.soon(40..90) };
            }
            _ => self.continue_race(now),
        }
        Ok(())
    }
}

impl Races {
    fn new(mut cluster: SimCluster, script: Arc<Script>) -> Self {
        let phase = Phase::Chance { until: cluster.now() + cluster.rng.random_range(100..1_000) };
        Self { cluster, script, phase, links: vec![], heard: BTreeMap::new() }
    }

    /// A time that is a random number of milliseconds from now.
    fn soon(&mut self, ms: std::ops::Range<u64>) -> u64 {
        self.cluster.now() + self.cluster.rng.random_range(ms)
    }

    fn chunkservers(&self) -> Vec<Host> {
        self.cluster.control.site(0).chunkservers()
    }

    /// The later phases of a race.
    fn continue_race(&mut self, now: u64) {
        let race_step = self.script.race_step();
        match self.phase {
            Phase::Apart { until } if now >= until => {
                self.release();
                self.script.advance(RaceStep::Run, RaceStep::Rest);
                self.give_way();
            }
            Phase::Piles { until } if now >= until => {
                self.script.advance(RaceStep::Warm, RaceStep::Run);
                // A quiesce that waits for these writes succeeds if they arrive within its 2 s.
                // Sometimes it must time out instead.
                let is_in_time = self.cluster.rng.random_bool(0.7);
                let until = self.soon(if is_in_time { 900..1_400 } else { 1_400..3_000 });
                self.phase = Phase::Taken { until };
            }
            Phase::Taken { until } if now >= until || race_step != RaceStep::Run => {
                self.release();
                self.phase = Phase::Lands { until: self.soon(60..300) };
            }
            Phase::Lands { until } if now >= until => {
                self.script.advance(RaceStep::RunSummary, RaceStep::Again);
                self.phase = Phase::Ends { timeout: now + TIMEOUT_MS };
            }
            Phase::Ends { timeout } => match race_step {
                // It gives up; the reader finds that out by itself.
                RaceStep::Run | RaceStep::RunSummary | RaceStep::Again if now >= timeout => {
                    self.script.set(RaceStep::Rest)
                }
                // The snapshot came after the writes, as it should.
                RaceStep::RunSummary => self.script.set(RaceStep::Again),
                RaceStep::Run | RaceStep::Again => {}
                _ => self.give_way(),
            },
            _ => {}
        }
    }

    /// Cuts off the chunkserver that serves the reader, together with the reader.
    fn part(&mut self) -> Result<()> {
        let net = &self.cluster.hosts.net;
        let served = |disk: &Host| {
            net.carried(*disk, READER).saturating_sub(self.heard.get(disk).copied().unwrap_or(0))
        };
        let leader =
            self.chunkservers().into_iter().max_by_key(served).context("no chunkservers")?;
        let mut servers = [self.cluster.control.site(0).mds, self.chunkservers()].concat();
        servers.retain(|server| *server != leader);
        let others = servers.iter().chain(&CLIENTS).copied().chain([ADMIN, WRITER]);
        let apart = others.map(|o| (leader, o)).chain(servers.iter().map(|s| (READER, *s)));
        self.cluster.control.note("race: old leader", leader);
        self.hold(apart.flat_map(|(a, b)| [(a, b), (b, a)]));
        self.script.advance(RaceStep::Ready, RaceStep::Run);
        self.phase = Phase::Apart { until: self.soon(4_500..6_500) };
        Ok(())
    }

    fn calm(&mut self, timeout: u64) {
        let heard = |disk| (disk, self.cluster.hosts.net.carried(disk, READER));
        self.heard = self.chunkservers().into_iter().map(heard).collect();
        self.phase = Phase::Calm { since: self.cluster.now(), timeout };
    }

    /// Lets random faults happen for a while.
    fn give_way(&mut self) {
        let next_fault = self.soon(50..1_000);
        self.cluster.faults.resume(next_fault);
        self.phase = Phase::Chance { until: self.soon(1_000..3_000) };
    }

    fn hold(&mut self, links: impl Iterator<Item = (Host, Host)>) {
        for (from, to) in links {
            self.cluster.hosts.net.hold(from, to);
            self.links.push((from, to));
        }
    }

    fn release(&mut self) {
        for (from, to) in self.links.drain(..) {
            self.cluster.hosts.net.release(from, to);
        }
    }

    /// Ends the present race, and tells the reader and the writer to finish.
    fn end(mut self) -> SimCluster {
        self.release();
        self.script.set(RaceStep::Over);
        self.cluster
    }
}
