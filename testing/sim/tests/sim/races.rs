//! Scripted races: links that are held at the one moment that matters, which chance alone hardly
//! ever meets. Half of the worlds have one of two kinds; faults by chance go on between the races.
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

use crate::faults::Faults;
use crate::hosts::Hosts;
use crate::net::Host;
use crate::world::Plan;
use anyhow::{Context, Result};
use rand::RngExt;
use rand::rngs::StdRng;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::watch;

/// Nothing has gone wrong for so long when a race begins: leaders are elected, replicas have caught
/// up.
const CALM_MS: u64 = 500;
/// A race that cannot begin by then is put off.
const TIMEOUT_MS: u64 = 7_000;

/// What a world has more of than others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RaceKind {
    /// Nothing.
    Plain,
    /// Leaders that are cut off from all but a client that hears of no takeover.
    OldLeaders,
    /// Requests of a client that are long on their way, while it hears and answers the MDS.
    SlowClients,
}

impl RaceKind {
    /// That of a seed.
    pub(crate) fn draw(rng: &mut StdRng) -> Self {
        match rng.random_range(0..4) {
            0 => Self::OldLeaders,
            1 => Self::SlowClients,
            _ => Self::Plain,
        }
    }
}

/// See the module's drawing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RaceStep {
    /// The reader makes the volume.
    Begin,
    /// The writer may attach it.
    Made,
    /// Nothing goes on.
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
    pub(crate) race_kind: RaceKind,
    race_step: watch::Sender<RaceStep>,
}

impl Script {
    /// The script of a world.
    pub(crate) fn new(race_kind: RaceKind) -> Self {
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
        let mut scenes = self.race_step.subscribe();
        let race_step =
            scenes.wait_for(|race_step| *race_step == RaceStep::Over || wanted(*race_step)).await;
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

/// The driver of the races of one world.
#[derive(Debug)]
pub(crate) struct Races {
    script: Arc<Script>,
    phase: Phase,
    /// Held by the present race.
    links: Vec<(Host, Host)>,
    /// What the reader had received from each chunkserver when it became calm.
    heard: BTreeMap<Host, u64>,
}

impl Races {
    /// The driver; the first race comes soon.
    pub(crate) fn new(script: Arc<Script>, now: u64, rng: &mut StdRng) -> Self {
        Self {
            script,
            phase: Phase::Chance { until: now + rng.random_range(100..1_000) },
            links: vec![],
            heard: BTreeMap::new(),
        }
    }

    /// Does what is due.
    pub(crate) fn step(
        &mut self,
        hosts: &mut Hosts,
        plan: &Plan,
        faults: &mut Faults,
        rng: &mut StdRng,
    ) -> Result<()> {
        let Some([reader, writer]) = plan.actors else { return Ok(()) };
        let now = hosts.now / 1_000_000;
        match self.phase {
            Phase::Chance { until } if now >= until => {
                faults.rest();
                self.calm(hosts, plan, reader, now + TIMEOUT_MS);
            }
            Phase::Calm { timeout, .. } if now >= timeout => self.give_way(faults, now, rng),
            Phase::Calm { timeout, .. }
                if faults.is_open() || self.script.race_step() != RaceStep::Ready =>
            {
                self.calm(hosts, plan, reader, timeout)
            }
            Phase::Calm { since, .. } if now >= since + CALM_MS => match self.script.race_kind {
                RaceKind::OldLeaders => self.part(hosts, plan, faults, rng)?,
                _ => {
                    self.script.advance(RaceStep::Ready, RaceStep::Warm);
                    self.phase = Phase::Warms { until: now + rng.random_range(30..120) };
                }
            },
            Phase::Warms { until } if now >= until => {
                faults.note(now, "race: slow writes", &writer);
                self.hold(hosts, plan.chunkservers.iter().map(|c| (writer, *c)));
                self.phase = Phase::Piles { until: now + rng.random_range(40..90) };
            }
            _ => self.go_on(hosts, faults, now, rng),
        }
        Ok(())
    }

    /// The later phases of a race.
    fn go_on(&mut self, hosts: &Hosts, faults: &mut Faults, now: u64, rng: &mut StdRng) {
        let race_step = self.script.race_step();
        match self.phase {
            Phase::Apart { until } if now >= until => {
                self.release(hosts);
                self.script.advance(RaceStep::Run, RaceStep::Rest);
                self.give_way(faults, now, rng);
            }
            Phase::Piles { until } if now >= until => {
                self.script.advance(RaceStep::Warm, RaceStep::Run);
                // A quiesce that waits for these writes ends well when they come within its 2 s;
                // sometimes it is to end otherwise.
                let longest = if rng.random_bool(0.7) {
                    rng.random_range(900..1_400)
                } else {
                    rng.random_range(1_400..3_000)
                };
                self.phase = Phase::Taken { until: now + longest };
            }
            Phase::Taken { until } if now >= until || race_step != RaceStep::Run => {
                self.release(hosts);
                self.phase = Phase::Lands { until: now + rng.random_range(60..300) };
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
                _ => self.give_way(faults, now, rng),
            },
            _ => {}
        }
    }

    /// Cuts off the chunkserver that serves the reader, together with the reader.
    fn part(
        &mut self,
        hosts: &Hosts,
        plan: &Plan,
        faults: &mut Faults,
        rng: &mut StdRng,
    ) -> Result<()> {
        let Some([reader, writer]) = plan.actors else { return Ok(()) };
        let now = hosts.now / 1_000_000;
        let status = |c: &Host| {
            hosts.net.carried(*c, reader).saturating_sub(self.heard.get(c).copied().unwrap_or(0))
        };
        let leader = *plan
            .chunkservers
            .iter()
            .max_by_key(|c| status(c))
            .context("a world without chunkservers")?;
        let servers: Vec<Host> =
            plan.mds.iter().chain(&plan.chunkservers).copied().filter(|s| *s != leader).collect();
        let others = servers.iter().chain(&plan.clients).copied().chain([plan.admin, writer]);
        let apart = others.map(|o| (leader, o)).chain(servers.iter().map(|s| (reader, *s)));
        let both: Vec<(Host, Host)> = apart.flat_map(|(a, b)| [(a, b), (b, a)]).collect();
        faults.note(now, "race: old leader", &leader);
        self.hold(hosts, both.into_iter());
        self.script.advance(RaceStep::Ready, RaceStep::Run);
        self.phase = Phase::Apart { until: now + rng.random_range(4_500..6_500) };
        Ok(())
    }

    fn calm(&mut self, hosts: &Hosts, plan: &Plan, reader: Host, timeout: u64) {
        self.heard =
            plan.chunkservers.iter().map(|c| (*c, hosts.net.carried(*c, reader))).collect();
        self.phase = Phase::Calm { since: hosts.now / 1_000_000, timeout };
    }

    /// Leaves the field to chance for a while.
    fn give_way(&mut self, faults: &mut Faults, now: u64, rng: &mut StdRng) {
        faults.resume(now + rng.random_range(50..1_000));
        self.phase = Phase::Chance { until: now + rng.random_range(1_000..3_000) };
    }

    fn hold(&mut self, hosts: &Hosts, links: impl Iterator<Item = (Host, Host)>) {
        for (from, to) in links {
            hosts.net.hold(from, to);
            self.links.push((from, to));
        }
    }

    fn release(&mut self, hosts: &Hosts) {
        for (from, to) in self.links.drain(..) {
            hosts.net.release(from, to);
        }
    }

    /// Ends what goes on; the actors finish.
    pub(crate) fn end(&mut self, hosts: &Hosts) {
        self.release(hosts);
        self.script.set(RaceStep::Over);
    }
}
