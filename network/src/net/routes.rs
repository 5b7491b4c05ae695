//! Tracks which links of this process are broken, and which relay bypasses each of them.
//!
//! One task probes each link that is *monitored* (a daemon's Raft peers) or *suspected* (a request
//! got no answer). A probe sends a small and a large echo.
//!
//! ```text
//!            two probes fail; a relay gets through between them
//!   direct ------------------------------------------------------> relayed
//!     | ^  <----------------- five probes pass -------------------   | ^
//!     | | one probe passes                          no relay does    | | one does
//!     v |                                                            v |
//!   broken: new connections are still tried directly <---------------+-+
//! ```
//! Invariants: nothing here changes the cluster, so a client with a bad link harms nobody else.
//! Data safety never depends on a probe's result. The reasons are in ADR 0026.

use super::delays::{SLACK_MAX, slack_for};
use super::relay::{ECHO, PacketCounts, ask};
use super::tls::DateError;
use super::{Network, Plane, RETRANSMISSION_DELAY, Stream};
use ogee_common::clock::{self, Instant};
use ogee_common::rng;
use ogee_proto::mds::BrokenLink;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

/// The pause between probes. `PROBE_TIMEOUT` is the time allowed for a probe on a fast link.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// On a slow link, the pause is ten times the duration of a probe, up to this limit. Otherwise
/// probes would use much of the link's bandwidth.
const PROBE_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// The payload of the large echo. It exceeds a jumbo frame, so that it detects MTU problems.
static LARGE_ECHO: [u8; 10 << 10] = [0; 10 << 10];
/// Consecutive probes that must pass before a relayed link is used directly again, so that a
/// flapping link does not interrupt IO repeatedly.
const PASSES_TO_RETURN: u32 = 5;
/// How many relays are tried at once.
const RELAYS_TRIED_MAX: usize = 8;
/// A broken link without a relay is forgotten if nobody has needed it for this long.
const FORGET_AFTER: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LinkFault {
    Unreachable,
    DropsLargePackets,
    ClocksDiffer,
}

/// The link to one address, while a task probes it.
#[derive(Debug)]
struct ProbedLink {
    fault: Option<LinkFault>,
    /// Tunnels keep a weak reference to this, and close when it is dropped.
    relay: Option<Arc<str>>,
    /// Probes in a row that have passed.
    passes: u32,
    /// When the fault was found.
    since: Instant,
    needed: Instant,
}

#[derive(Debug, Default)]
struct RouteState {
    links: BTreeMap<String, ProbedLink>,
    monitored: BTreeSet<String>,
    /// The daemons that may relay to each address.
    relays: BTreeMap<String, BTreeSet<String>>,
}

#[derive(Debug)]
pub(super) struct Routes {
    pub(super) runtime: Handle,
    state: Mutex<RouteState>,
}

impl Network {
    /// A network that probes links on `runtime`, and connects around broken ones. Without this
    /// call, the methods about links do nothing. Clones share what the probes find.
    #[must_use]
    pub fn with_probes(self, runtime: Handle) -> Self {
        Self { routes: Some(Arc::new(Routes { runtime, state: Mutex::default() })), ..self }
    }

    /// Notes that the daemons at these `host:port` addresses relay for each other.
    pub fn add_relays(&self, group: &[String]) {
        let Some(routes) = &self.routes else { return };
        let relays = &mut routes.state.lock().relays;
        for addr in group {
            let others = group.iter().filter(|other| *other != addr).cloned();
            relays.entry(addr.clone()).or_default().extend(others);
        }
    }

    /// Notes that the daemons at `relays` also relay to `addr`, but not the other way round.
    pub fn add_relays_to(&self, addr: &str, relays: Vec<String>) {
        let Some(routes) = &self.routes else { return };
        routes.state.lock().relays.entry(addr.to_owned()).or_default().extend(relays);
    }

    /// Probes the link to `addr` in the background until it works. Cheap to repeat.
    pub fn suspect(&self, addr: &str) {
        let Some(routes) = &self.routes else { return };
        let needed = clock::now();
        let links = &mut routes.state.lock().links;
        if let Some(link) = links.get_mut(addr) {
            link.needed = needed;
            return;
        }
        let link = ProbedLink { fault: None, relay: None, passes: 0, since: needed, needed };
        links.insert(addr.to_owned(), link);
        let direct = Self { routes: None, ..self.clone() };
        routes.runtime.spawn(watch_link(direct, Arc::downgrade(routes), addr.to_owned()));
    }

    /// Suspects the links to all daemons that [`Network::add_relays`] has named.
    pub fn suspect_all(&self) {
        let Some(routes) = &self.routes else { return };
        let all: Vec<String> = routes.state.lock().relays.keys().cloned().collect();
        all.iter().for_each(|addr| self.suspect(addr));
    }

    /// Probes these links every second, until the next call names others.
    pub fn monitor(&self, addrs: &BTreeSet<String>) {
        let Some(routes) = &self.routes else { return };
        routes.state.lock().monitored.clone_from(addrs);
        addrs.iter().for_each(|addr| self.suspect(addr));
    }

    /// The links whose probes fail, sorted by address. The peer may simply be down.
    pub fn broken_links(&self) -> Vec<BrokenLink> {
        let Some(routes) = &self.routes else { return vec![] };
        let describe = |(addr, link): (&String, &ProbedLink)| {
            Some(BrokenLink {
                addr: addr.clone(),
                passes_small_packets: link.fault? == LinkFault::DropsLargePackets,
                clocks_differ: link.fault? == LinkFault::ClocksDiffer,
                seconds: link.since.elapsed().as_secs(),
                relay: link.relay.as_deref().unwrap_or_default().to_owned(),
            })
        };
        routes.state.lock().links.iter().filter_map(describe).collect()
    }

    /// The monitored addresses that the last probe has reached, directly or through a relay.
    pub fn reached(&self) -> Vec<String> {
        let Some(routes) = &self.routes else { return vec![] };
        let state = routes.state.lock();
        let works = |link: &ProbedLink| link.passes > 0 || link.relay.is_some();
        let is_reached = |addr: &&String| state.links.get(*addr).is_some_and(works);
        state.monitored.iter().filter(is_reached).cloned().collect()
    }

    /// The daemon through which new connections to `addr` go.
    pub(crate) fn relay_to(&self, addr: &str) -> Option<Arc<str>> {
        self.routes.as_ref()?.state.lock().links.get(addr)?.relay.clone()
    }
}

/// Probes one link until that is no longer needed, or the network is dropped.
async fn watch_link(network: Network, routes: Weak<Routes>, addr: String) {
    let mut kept: Option<Stream> = None;
    let mut last_took = Duration::ZERO;
    // Probes that were too slow for their round keep running here. If one completes, it raises the
    // slack for later probes.
    let mut stragglers = JoinSet::new();
    for round in 0_usize.. {
        let Some(routes) = routes.upgrade() else { return };
        // Reconnect now and then, because a firewall may block only new connections. A TLS
        // handshake is costly, so the whole process makes only about one per second.
        let renew_every = routes.state.lock().monitored.len().max(2);
        let old = kept.take_if(|_| !round.is_multiple_of(renew_every));
        let began = clock::now();
        let mut probes = JoinSet::new();
        let first = start_probe(&mut probes, &network, &addr, old);
        let timing: JoinSet<_> =
            kept.take().map(|old| time_echoes(old, first.clone())).into_iter().collect();
        let mut passed = first_pass(&mut probes, PROBE_TIMEOUT).await;
        let mut relay = None;
        let mut fault = LinkFault::Unreachable;
        if passed.is_none() {
            relay = find_relay(&network, &routes, &addr).await;
            // Try once more, because the peer may only have restarted or paused. The first probe
            // keeps running too.
            let second = start_probe(&mut probes, &network, &addr, None);
            passed = first_pass(&mut probes, PROBE_TIMEOUT).await;
            // Recompute the slack in each iteration, because it may grow while we wait.
            let late = clock::now();
            let slack = || network.slack(&addr).max(slack_for(*first.slowest_echo.lock()));
            while passed.is_none() && !probes.is_empty() && late.elapsed() < slack() {
                passed = first_pass(&mut probes, slack().saturating_sub(late.elapsed())).await;
            }
            if second.awaits_large_echo.load(Ordering::Relaxed) {
                fault = LinkFault::DropsLargePackets;
            } else if [&first, &second].iter().any(|it| it.clocks_differ.load(Ordering::Relaxed)) {
                fault = LinkFault::ClocksDiffer;
            }
        }
        drop(timing);
        // Below, use the faster of the last two rounds, because one slow round may be a pause of
        // the peer.
        let took = if passed.is_some() { began.elapsed() } else { Duration::ZERO };
        let has_repeated = passed.as_ref().is_some_and(|s| PacketCounts::of(s).repeated > 0);
        if has_repeated || took >= RETRANSMISSION_DELAY {
            Network { routes: Some(routes.clone()), ..network.clone() }.suspect_loss(&addr);
        }
        let usual = took.min(std::mem::replace(&mut last_took, took));
        network.note_round_trip(&addr, usual / 2);
        while stragglers.try_join_next().is_some() {}
        if passed.is_none() && stragglers.is_empty() {
            stragglers = probes;
        }
        let fault = passed.is_none().then_some(fault);
        if !routes.state.lock().record(&addr, fault, relay) {
            return;
        }
        kept = passed;
        drop(routes);
        let pause = if network.is_congested(&addr) { PROBE_INTERVAL_MAX } else { usual * 10 };
        tokio::time::sleep(pause.clamp(PROBE_INTERVAL, PROBE_INTERVAL_MAX)).await;
    }
}

/// The running probes of one link. A probe that succeeds returns its connection for reuse.
type Probes = JoinSet<Option<Stream>>;

/// What a probe has found so far.
#[derive(Default)]
struct ProbeProgress {
    /// The longest round trip of the small echoes.
    slowest_echo: Mutex<Duration>,
    /// Whether the small echo returned quickly and the large one has not returned, which indicates
    /// an MTU problem.
    awaits_large_echo: AtomicBool,
    /// Whether the handshake failed because a certificate is expired or not yet valid.
    clocks_differ: AtomicBool,
}

impl ProbeProgress {
    async fn small_echo(&self, stream: &mut Stream) -> Option<Duration> {
        let took = echo(stream, &[]).await?;
        let mut slowest = self.slowest_echo.lock();
        *slowest = took.max(*slowest);
        Some(took)
    }
}

/// Times echoes on the old connection while a new connection is slow to open, to find out whether
/// the link itself has become slow.
async fn time_echoes(mut old: Stream, progress: Arc<ProbeProgress>) -> Option<()> {
    loop {
        tokio::time::sleep(PROBE_TIMEOUT / 8).await;
        progress.small_echo(&mut old).await?;
    }
}

fn start_probe(
    probes: &mut Probes,
    network: &Network,
    addr: &str,
    old: Option<Stream>,
) -> Arc<ProbeProgress> {
    let shared = Arc::<ProbeProgress>::default();
    let progress = shared.clone();
    let network = network.clone();
    let addr = addr.to_owned();
    let echoes = async move {
        let began = clock::now();
        let mut stream = match old {
            Some(stream) => stream,
            None => {
                let connected = network.connect_host(&addr, Plane::Relay).await;
                let clocks_differ = connected.as_ref().is_err_and(DateError::is_cause_of);
                progress.clocks_differ.store(clocks_differ, Ordering::Relaxed);
                connected.ok()?
            }
        };
        let small = progress.small_echo(&mut stream).await?;
        // Suspect an MTU problem only if the small echo was quick. If even that was slow, the cause
        // is a busy peer, not the size of the packets.
        progress.awaits_large_echo.store(began.elapsed() < PROBE_TIMEOUT / 4, Ordering::Relaxed);
        let large = echo(&mut stream, &LARGE_ECHO).await;
        progress.awaits_large_echo.store(false, Ordering::Relaxed);
        network.note_round_trip(&addr, small.min(large?));
        Some(stream)
    };
    probes.spawn(async move { tokio::time::timeout(SLACK_MAX * 2, echoes).await.ok()? });
    shared
}

/// The round trip of one echo.
async fn echo(stream: &mut Stream, body: &[u8]) -> Option<Duration> {
    let began = clock::now();
    ask(stream, ECHO, body).await.ok().map(|()| began.elapsed())
}

async fn first_pass<T: 'static>(probes: &mut JoinSet<Option<T>>, limit: Duration) -> Option<T> {
    let deadline = clock::now() + limit;
    loop {
        if let Ok(Some(passed)) =
            tokio::time::timeout_at(deadline, probes.join_next()).await.ok()??
        {
            return Some(passed);
        }
    }
}

/// The present relay if it still works, or else the fastest of some others.
async fn find_relay(network: &Network, routes: &Routes, addr: &str) -> Option<Arc<str>> {
    let try_relay = |relay: Arc<str>| {
        let network = network.clone();
        let addr = addr.to_owned();
        async move {
            let mut stream = network.tunnel(&relay, &addr, Plane::Relay).await.ok()?;
            echo(&mut stream, &LARGE_ECHO).await.map(|_| relay)
        }
    };
    let slack =
        routes.state.lock().relays.get(addr)?.iter().map(|relay| network.slack(relay)).max();
    let limit = PROBE_TIMEOUT + network.slack(addr).max(slack?);
    let (present, fault) =
        routes.state.lock().links.get(addr).map(|link| (link.relay.clone(), link.fault))?;
    // If the last round found no relay, try only one. The peer is probably down, and all other
    // clients are looking for relays to it too.
    let count = if present.is_none() && fault.is_some() { 1 } else { RELAYS_TRIED_MAX };
    if let Some(present) = present
        && let Ok(Some(relay)) = tokio::time::timeout(limit, try_relay(present)).await
    {
        return Some(relay);
    }
    let mut others: Vec<Arc<str>> =
        routes.state.lock().relays.get(addr)?.iter().map(|relay| relay[..].into()).collect();
    rng::shuffle(&mut others);
    let mut tries: JoinSet<_> = others.into_iter().take(count).map(try_relay).collect();
    first_pass(&mut tries, limit).await
}

impl RouteState {
    /// Records the result of a round of probes. Returns whether the link needs more.
    fn record(&mut self, addr: &str, fault: Option<LinkFault>, relay: Option<Arc<str>>) -> bool {
        let Some(link) = self.links.get_mut(addr) else { return false };
        link.passes = if fault.is_none() { link.passes.saturating_add(1) } else { 0 };
        if link.relay.is_some() && (1..PASSES_TO_RETURN).contains(&link.passes) {
            return true;
        }
        if link.fault.is_none() {
            link.since = clock::now();
        }
        let relay = relay.filter(|_| fault.is_some());
        if link.fault != fault || link.relay != relay {
            log_change(addr, fault, relay.as_deref());
            link.fault = fault;
            link.relay = relay;
        }
        let is_needed = self.monitored.contains(addr)
            || link.relay.is_some()
            || (fault.is_some() && link.needed.elapsed() < FORGET_AFTER);
        if !is_needed {
            self.links.remove(addr);
        }
        is_needed
    }
}

fn log_change(peer: &str, fault: Option<LinkFault>, relay: Option<&str>) {
    match fault {
        None => tracing::info!(peer, "the peer can be reached again"),
        Some(LinkFault::DropsLargePackets) => {
            tracing::warn!(peer, relay, "small packets pass, but large ones do not; check the MTU");
        }
        Some(LinkFault::ClocksDiffer) => {
            tracing::warn!(peer, "certificates are refused for their dates; check both clocks");
        }
        Some(LinkFault::Unreachable) if relay.is_some() => {
            tracing::warn!(peer, relay, "cannot reach the peer directly; using a relay");
        }
        // Not a warning, because this is normal while the peer restarts.
        Some(LinkFault::Unreachable) => tracing::info!(peer, "cannot reach the peer"),
    }
}
