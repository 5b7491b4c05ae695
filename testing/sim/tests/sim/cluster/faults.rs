//! Random faults: kills, freezes, power cuts, broken links and disk errors.
//!
//! Each fault is undone after at most a few seconds. Faults may overlap, but none of them destroys
//! flushed data, so a correct cluster recovers from any combination.

use super::control::Control;
use super::hosts::{Hosts, STEP_NS};
use super::net::Host;
use super::spec::SiteSpec;
use anyhow::Result;
use ogee_disk::{DiskOp, Fault, FaultRule};
use rand::RngExt;
use rand::rngs::StdRng;
use std::time::Duration;

/// The processes that random faults may hit, in addition to the chunkservers of all sites.
#[derive(Debug, Clone, Default)]
pub(crate) struct FaultTargets {
    /// Whether the MDS nodes are left alone, for scripts that cannot tolerate a failed call.
    pub(crate) spares_mds: bool,
    /// Processes that may be killed and cut off, such as guests, workers and gateways.
    pub(crate) clients: Vec<Host>,
    /// Processes whose links may fail, but which are never killed because they run the script.
    pub(crate) operators: Vec<Host>,
    pub(crate) bias: FaultBias,
}

/// A kind of fault that is drawn more often than all others together.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum FaultBias {
    #[default]
    None,
    /// A leader is cut off from everyone except a client that does not hear of the new leader.
    OldLeaders,
    /// A client's requests are delayed while the client still answers the MDS.
    SlowClients,
}

/// When random faults happen.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum FaultSchedule {
    /// No faults begin, and open ones stay open.
    #[default]
    Never,
    Always,
    /// Faults happen during `burst_ms` of every `period_ms`, and are then healed. The calm in
    /// between lets long operations such as a flatten or a mirror sync finish.
    Bursts {
        period_ms: u64,
        burst_ms: u64,
    },
}

/// The hosts from which the victims of one fault are drawn.
struct Victims {
    mds: Vec<Host>,
    chunkservers: Vec<Host>,
    targets: FaultTargets,
}

#[derive(Debug, Clone, Copy)]
enum Later {
    Start(Host),
    LetGo(Host, Host),
    Thaw(Host),
    Replace(Host),
}

/// The random faults of a cluster.
#[derive(Debug)]
pub(crate) struct Faults {
    pub(crate) targets: FaultTargets,
    pub(crate) schedule: FaultSchedule,
    control: Control,
    /// The millisecond of the next fault, or 0 if it has yet to be drawn.
    next: u64,
    later: Vec<(u64, Later)>,
}

impl Faults {
    pub(super) fn new(control: Control) -> Self {
        Self {
            targets: FaultTargets::default(),
            schedule: FaultSchedule::Never,
            control,
            next: 0,
            later: vec![],
        }
    }

    fn victims(&self) -> Victims {
        let sites = self.control.lock().sites.clone();
        let mds = sites.iter().flat_map(|site| site.mds.clone());
        Victims {
            mds: mds.filter(|_| !self.targets.spares_mds).collect(),
            chunkservers: sites.iter().flat_map(SiteSpec::chunkservers).collect(),
            targets: self.targets.clone(),
        }
    }

    /// Begins and ends the faults that are due.
    pub(super) fn step(&mut self, hosts: &mut Hosts, rng: &mut StdRng) -> Result<()> {
        let now = hosts.now / STEP_NS;
        let is_calm = match self.schedule {
            FaultSchedule::Never => return Ok(()),
            FaultSchedule::Always => false,
            FaultSchedule::Bursts { period_ms, burst_ms } => now % period_ms >= burst_ms,
        };
        if is_calm || self.control.lock().are_faults_paused {
            return if self.is_open() { self.heal(hosts) } else { Ok(()) };
        }
        for (_, what) in Vec::from_iter(self.later.extract_if(.., |(at, _)| *at <= now)) {
            undo(hosts, what)?;
        }
        if self.next == 0 {
            self.next = now + rng.random_range(200..2_000);
        }
        if now >= self.next {
            self.next = now + rng.random_range(50..1_800);
            self.one(hosts, &self.victims(), rng, now)?;
        }
        Ok(())
    }

    /// No new faults until [`Faults::resume`].
    pub(crate) fn rest(&mut self) {
        self.next = u64::MAX;
    }

    /// The next fault comes at `next`, milliseconds.
    pub(crate) fn resume(&mut self, next: u64) {
        self.next = next;
    }

    /// Whether something is broken now.
    pub(crate) fn is_open(&self) -> bool {
        !self.later.is_empty()
    }

    fn one(
        &mut self,
        hosts: &mut Hosts,
        victims: &Victims,
        rng: &mut StdRng,
        now: u64,
    ) -> Result<()> {
        let FaultTargets { clients, operators, bias, .. } = &victims.targets;
        let servers: Vec<Host> = victims.mds.iter().chain(&victims.chunkservers).copied().collect();
        let everybody: Vec<Host> = [&servers[..], clients, operators].concat();
        let server = servers[rng.random_range(0..servers.len())];
        let other = everybody[rng.random_range(0..everybody.len())];
        let storage = victims.chunkservers[rng.random_range(0..victims.chunkservers.len())];
        let back = now + rng.random_range(20..2_500);
        if *bias != FaultBias::None && rng.random_bool(0.6) {
            let client = clients[rng.random_range(0..clients.len())];
            return match bias {
                FaultBias::OldLeaders => self.old_leader(
                    hosts,
                    victims,
                    (storage, client),
                    now + rng.random_range(2_500..6_000),
                ),
                _ => self.slow_client(hosts, victims, client, now + rng.random_range(100..1_800)),
            };
        }
        match rng.random_range(0..20) {
            0..=3 => self.kill(hosts, server, back),
            4 if clients.is_empty() => Ok(()),
            4 => self.kill(hosts, clients[rng.random_range(0..clients.len())], back),
            5 => self.power(hosts, &[server], rng, now),
            6..=8 => self.power(hosts, &servers, rng, now),
            9..=10 => self.hold(hosts, "hold", &[(server, other)], back),
            11 => {
                let links: Vec<(Host, Host)> =
                    everybody.iter().flat_map(|o| [(server, *o), (*o, server)]).collect();
                self.hold(hosts, "isolate", &links, back)
            }
            12..=13 => {
                hosts.net.cut(server, other);
                self.control.note("cut", (server, other));
                Ok(())
            }
            14..=16 => {
                if hosts.is_up(server) {
                    hosts.machine(server)?.frozen = true;
                    self.later.push((back, Later::Thaw(server)));
                    self.control.note("freeze", server);
                }
                Ok(())
            }
            17 => self.disk(
                hosts,
                storage,
                (DiskOp::Sync, libc::EIO),
                ("EIO", now),
                rng.random_range(0..4),
            ),
            18 => self.disk(
                hosts,
                storage,
                (DiskOp::Write, libc::EIO),
                ("EIO", now),
                rng.random_range(0..4),
            ),
            _ => self.disk(hosts, storage, (DiskOp::Create, libc::ENOSPC), ("ENOSPC", now), 0),
        }
    }

    /// Servers hear nothing of a chunkserver, nor it of them; a client hears nothing of the MDS.
    fn old_leader(
        &mut self,
        hosts: &mut Hosts,
        victims: &Victims,
        (storage, client): (Host, Host),
        back: u64,
    ) -> Result<()> {
        let others = victims.chunkservers.iter().chain(&victims.mds).filter(|o| **o != storage);
        let mut links: Vec<(Host, Host)> =
            others.flat_map(|o| [(storage, *o), (*o, storage)]).collect();
        links.extend(victims.mds.iter().flat_map(|m| [(client, *m), (*m, client)]));
        self.hold(hosts, "old leader", &links, back)
    }

    /// Nothing of what a client sends gets to a chunkserver for a while; then all of it does.
    fn slow_client(
        &mut self,
        hosts: &mut Hosts,
        victims: &Victims,
        client: Host,
        back: u64,
    ) -> Result<()> {
        let links: Vec<(Host, Host)> = victims.chunkservers.iter().map(|c| (client, *c)).collect();
        self.hold(hosts, "slow client", &links, back)
    }

    fn kill(&mut self, hosts: &mut Hosts, host: Host, back: u64) -> Result<()> {
        if hosts.is_up(host) {
            self.control.note("kill", host);
            hosts.kill(host)?;
            self.later.push((back, Later::Start(host)));
        }
        Ok(())
    }

    fn power(
        &mut self,
        hosts: &mut Hosts,
        whom: &[Host],
        rng: &mut StdRng,
        now: u64,
    ) -> Result<()> {
        self.control.note(if whom.len() > 1 { "power-all" } else { "power" }, whom);
        for host in whom.iter().filter(|h| hosts.is_up(**h)).copied().collect::<Vec<_>>() {
            hosts.power_off(host, &mut |n| rng.random_range(0..=n))?;
            self.later.push((now + rng.random_range(10..1_500), Later::Start(host)));
        }
        Ok(())
    }

    fn hold(
        &mut self,
        hosts: &mut Hosts,
        kind: &'static str,
        links: &[(Host, Host)],
        back: u64,
    ) -> Result<()> {
        self.control.note(kind, links[0]);
        for (from, to) in links {
            hosts.net.hold(*from, *to);
            self.later.push((back, Later::LetGo(*from, *to)));
        }
        Ok(())
    }

    fn disk(
        &mut self,
        hosts: &mut Hosts,
        host: Host,
        what: (DiskOp, i32),
        (kind, now): (&'static str, u64),
        skip: u64,
    ) -> Result<()> {
        if !hosts.is_up(host) {
            return Ok(());
        }
        let (op, errno) = what;
        let times = if errno == libc::ENOSPC { u64::MAX } else { 1 };
        hosts.faults(host)?.add(FaultRule {
            op,
            path_contains: String::new(),
            skip,
            times,
            fault: Fault::Errno(errno),
        });
        hosts.machine(host)?.may_end = true;
        self.control.note(kind, (host, op));
        self.later.push((now + 1_500, Later::Replace(host)));
        Ok(())
    }

    /// Ends every open fault, and starts all servers that are down.
    pub(super) fn heal(&mut self, hosts: &mut Hosts) -> Result<()> {
        for (_, what) in std::mem::take(&mut self.later) {
            undo(hosts, what)?;
        }
        let Victims { mds, chunkservers, .. } = self.victims();
        mds.into_iter().chain(chunkservers).try_for_each(|host| hosts.start(host))
    }

    /// Makes a few log flushes of each chunkserver slow, one host after the other. Otherwise a
    /// leader nearly always flushes before a follower replies, which hides a commit that does not
    /// wait for the leader's flush.
    pub(crate) fn slow_down_some_flushes(&self, hosts: &mut Hosts) -> Result<()> {
        for (order, host) in (1..).zip(self.victims().chunkservers) {
            hosts.faults(host)?.add(delayed_flushes(20 * order, 8, 15));
        }
        Ok(())
    }
}

/// A rule that delays `times` flushes of a server's log by `ms` each, after skipping the first ones.
pub(super) fn delayed_flushes(skip: u64, times: u64, ms: u64) -> FaultRule {
    let fault = Fault::Delay(Duration::from_millis(ms));
    FaultRule { op: DiskOp::Sync, path_contains: "segment-".to_owned(), skip, times, fault }
}

fn undo(hosts: &mut Hosts, what: Later) -> Result<()> {
    match what {
        Later::Start(host) => hosts.start(host)?,
        Later::LetGo(from, to) => hosts.net.release(from, to),
        Later::Thaw(host) => hosts.machine(host)?.frozen = false,
        Later::Replace(host) => {
            // A disk that failed ended replicas or the process: an operator starts it again.
            hosts.kill(host)?;
            hosts.start(host)?;
        }
    }
    Ok(())
}
