//! Detects links that lose packets, and distinguishes them from congested links (ADR 0043).
//!
//! A slow reply starts a test of that host. The test repeats *trials*: each sends single packets
//! back and forth on a new connection, and compares the packet counters of the two kernels.
//!
//! Invariants: only the kernel's counters are used, so a busy or paused process is never mistaken
//! for a bad link. One outage affects only one trial, which is not enough to report the link.

use super::delays::host_of;
use super::relay::{PacketCounts, exchange_counts};
use super::{Network, Plane, tcp_info};
use ogee_common::clock::{self, Instant};
use ogee_proto::mds::LossyLink;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

/// Linux waits at least this long before it retransmits a single lost packet.
pub const RETRANSMISSION_DELAY: Duration = Duration::from_millis(200);
/// A trial ends after this many packets, or with the first reply after `TRIAL_TIME`.
const TRIAL_PACKETS: u32 = 64;
const TRIAL_TIME: Duration = Duration::from_secs(1);
const TRIAL_TIMEOUT: Duration = Duration::from_secs(5);
const TRIAL_PAUSE: Duration = Duration::from_secs(1);
const TRIALS_AT_ONCE: usize = 8;
/// Number of recent trials that are evaluated. A link stops being lossy when none of them has lost
/// a packet.
const TRIALS_KEPT: usize = 12;
/// A link is lossy if this many of the recent trials lost packets, and at least 1 % of all packets
/// in one direction were lost.
const LOSSY_TRIALS_MIN: usize = 3;
/// A test ends after this many consecutive trials without any reply, because the link is broken or
/// the daemon is down.
const FAILURES_MAX: u32 = 5;
/// The time between two tests of one host.
const REST: Duration = Duration::from_secs(15);
/// A round trip that is this much longer than usual has waited in a queue.
pub const QUEUE_MIN: Duration = Duration::from_micros(500);
/// How long the shortest round trip stays valid as a baseline. It expires because the route may
/// change.
const BASELINE_LIFE: Duration = Duration::from_secs(24 * 3600);
/// How many round trips [`Network::queue_delay`] takes the median of.
const QUEUE_SAMPLES: u32 = 5;

#[derive(Debug, Clone, Copy, Default)]
struct Trial {
    /// The number of packets that arrived, in whichever direction had fewer.
    passed: u32,
    lost_out: u32,
    lost_back: u32,
    queue: Duration,
}

impl Trial {
    const fn has_loss(&self) -> bool {
        self.lost_out > 0 || self.lost_back > 0
    }

    /// The pause before the next trial. It is longer on a very slow link, where trials would use
    /// much of the bandwidth. It is also longer once the loss is certain, because hundreds of
    /// processes may test one bad link for days.
    fn pause(&self, lossy_trials: usize) -> Duration {
        let is_certain = self.has_loss() && lossy_trials > TRIALS_KEPT;
        let least = if is_certain { 10 * TRIAL_PAUSE } else { TRIAL_PAUSE };
        (self.queue * 20).clamp(least, REST)
    }
}

/// The last trials of one host.
#[derive(Debug, Default)]
struct LossTest {
    trials: VecDeque<Trial>,
    is_lossy: bool,
    /// The queueing delay if congestion explains the loss, and otherwise zero.
    queue: Duration,
}

impl LossTest {
    /// Records a trial and updates the result. Returns whether the test must continue.
    fn record(&mut self, trial: Trial) -> bool {
        if self.trials.len() == TRIALS_KEPT {
            self.trials.pop_front();
        }
        self.trials.push_back(trial);
        let lossy = self.trials.iter().filter(|trial| trial.has_loss()).count();
        let worst = self.permille(|t| t.lost_out).max(self.permille(|t| t.lost_back));
        self.is_lossy = (self.is_lossy && lossy > 0) || (lossy >= LOSSY_TRIALS_MIN && worst >= 10);
        if trial.has_loss() && lossy >= LOSSY_TRIALS_MIN {
            self.queue = self.usual_queue();
        }
        lossy > 0 || self.trials.len() < 2
    }

    fn permille(&self, lost: fn(&Trial) -> u32) -> u32 {
        let sum = |of: fn(&Trial) -> u32| self.trials.iter().map(of).map(u64::from).sum::<u64>();
        let sent = sum(lost) + sum(|trial| trial.passed);
        u32::try_from(1000 * sum(lost) / sent.max(1)).unwrap_or(1000)
    }

    /// The longest queueing delay that at least a third of the lossy trials have seen. A third is
    /// enough to indicate congestion, because even a full queue drains now and then.
    fn usual_queue(&self) -> Duration {
        let lossy = self.trials.iter().filter(|trial| trial.has_loss());
        let mut queues: Vec<Duration> = lossy.map(|trial| trial.queue).collect();
        queues.sort_unstable();
        let queue = queues.get(queues.len() * 2 / 3).copied();
        queue.filter(|queue| *queue >= QUEUE_MIN).unwrap_or_default()
    }
}

/// The path to another host.
#[derive(Debug)]
struct HostPath {
    own_ip: IpAddr,
    /// The shortest round trip, and when it was measured.
    baseline: Duration,
    baseline_at: Instant,
    test: Option<LossTest>,
    rests_until: Instant,
}

#[derive(Debug)]
pub(super) struct HostPaths {
    by_host: Mutex<BTreeMap<String, HostPath>>,
    turns: Semaphore,
}

impl Default for HostPaths {
    fn default() -> Self {
        Self { by_host: Mutex::default(), turns: Semaphore::new(TRIALS_AT_ONCE) }
    }
}

fn shortest_round_trip(socket: &TcpStream) -> Option<Duration> {
    let micros = tcp_info(socket)?.tcpi_min_rtt;
    (micros != u32::MAX).then(|| Duration::from_micros(micros.into()))
}

/// Our address, if the connection leaves this host.
fn outward_ip(socket: &TcpStream) -> Option<IpAddr> {
    let own = socket.local_addr().ok()?.ip();
    (!own.is_loopback() && own != socket.peer_addr().ok()?.ip()).then_some(own)
}

impl HostPaths {
    /// Updates the baseline from a new connection to `host:port`. Returns the connection's queueing
    /// delay, or `None` if it is local or has no measurement.
    pub(super) fn note_connection(&self, addr: &str, socket: &TcpStream) -> Option<Duration> {
        let own_ip = outward_ip(socket)?;
        let round_trip = shortest_round_trip(socket)?;
        let now = clock::now();
        let mut by_host = self.by_host.lock();
        let path = by_host.entry(host_of(addr).to_owned()).or_insert(HostPath {
            own_ip,
            baseline: round_trip,
            baseline_at: now,
            test: None,
            rests_until: now,
        });
        if round_trip < path.baseline || path.baseline_at.elapsed() > BASELINE_LIFE {
            path.baseline = round_trip;
        }
        let queue = round_trip - path.baseline;
        if queue < QUEUE_MIN {
            path.baseline_at = now;
        }
        path.own_ip = own_ip;
        Some(queue)
    }

    /// Records a trial for the host of `addr`. Returns whether the test must continue.
    fn record(&self, addr: &str, trial: Trial) -> bool {
        let host = host_of(addr);
        let mut by_host = self.by_host.lock();
        let Some(test) = by_host.get_mut(host).and_then(|path| path.test.as_mut()) else {
            return false;
        };
        let was_lossy = test.is_lossy;
        let goes_on = test.record(trial);
        tracing::debug!(host, ?trial, "tested a link for loss");
        match (was_lossy, test.is_lossy) {
            (false, true) => tracing::info!(host, queue = ?test.queue, "the link loses packets"),
            (true, false) => tracing::info!(host, "the link no longer loses packets"),
            _ => {}
        }
        goes_on
    }

    fn end_test(&self, addr: &str) {
        if let Some(path) = self.by_host.lock().get_mut(host_of(addr)) {
            path.test = None;
            path.rests_until = clock::now() + REST;
        }
    }
}

impl Network {
    /// Tests in the background whether the link to `host:port` loses packets. Cheap to repeat. Call
    /// it when a reply has spent at least [`RETRANSMISSION_DELAY`] in transit.
    pub fn suspect_loss(&self, addr: &str) {
        let Some(routes) = &self.routes else { return };
        let mut by_host = self.paths.by_host.lock();
        let Some(path) = by_host.get_mut(host_of(addr)) else { return };
        if path.test.is_none() && clock::now() >= path.rests_until {
            path.test = Some(LossTest::default());
            let direct = Self { routes: None, ..self.clone() };
            routes.runtime.spawn(test_link(direct, Arc::downgrade(routes), addr.to_owned()));
        }
    }

    /// The links that lose 1 % of their packets or more, sorted by host.
    pub fn lossy_links(&self) -> Vec<LossyLink> {
        let describe = |(host, path): (&String, &HostPath)| {
            let test = path.test.as_ref().filter(|test| test.is_lossy)?;
            Some(LossyLink {
                host: host.clone(),
                own_host: host_of(&SocketAddr::new(path.own_ip, 0).to_string()).to_owned(),
                lost_out_permille: test.permille(|trial| trial.lost_out),
                lost_back_permille: test.permille(|trial| trial.lost_back),
                queue_micros: clock::micros(test.queue),
            })
        };
        self.paths.by_host.lock().iter().filter_map(describe).collect()
    }

    /// Samples the round trip to a daemon for the duration `time`, and returns by how much it
    /// exceeds the shortest round trip to any host. `None` if the daemon is on this host or does
    /// not answer.
    pub async fn queue_delay(&self, addr: SocketAddr, time: Duration) -> Option<Duration> {
        let baseline = self.paths.by_host.lock().values().map(|path| path.baseline).min()?;
        let sample = async |number: u32| {
            sleep(time / 2 * number / QUEUE_SAMPLES).await;
            let socket = timeout(time / 2, TcpStream::connect(addr)).await.ok()?.ok()?;
            outward_ip(&socket).and(shortest_round_trip(&socket))
        };
        let samples = futures_util::future::join_all((0..QUEUE_SAMPLES).map(sample)).await;
        let mut samples: Vec<Duration> = samples.into_iter().flatten().collect();
        samples.sort_unstable();
        Some(samples.get(samples.len() / 2)?.saturating_sub(baseline))
    }
}

/// Runs trials until the link is clean or broken, or `owner` is dropped.
async fn test_link<T>(network: Network, owner: Weak<T>, addr: String) {
    let mut failures = 0;
    let mut lossy_trials = 0;
    while failures < FAILURES_MAX && owner.strong_count() > 0 {
        let turn = network.paths.turns.acquire().await;
        let mut trial = Trial::default();
        // Ignore a timeout or error, because a partial trial still has useful counts.
        let _ = timeout(TRIAL_TIMEOUT, run_trial(&network, &addr, &mut trial)).await;
        failures = if trial.passed == 0 { failures + 1 } else { 0 };
        if trial.passed > 0 && !network.paths.record(&addr, trial) {
            break;
        }
        sleep(TRIAL_PAUSE).await;
        drop(turn);
        lossy_trials += usize::from(trial.has_loss());
        sleep(trial.pause(lossy_trials) - TRIAL_PAUSE).await;
    }
    network.paths.end_test(&addr);
}

async fn run_trial(network: &Network, addr: &str, trial: &mut Trial) -> Option<()> {
    let mut stream = network.connect_host(addr, Plane::Relay).await.ok()?;
    let began = clock::now();
    for number in 0..TRIAL_PACKETS {
        let before = PacketCounts::of(&stream);
        let peer = exchange_counts(&mut stream).await.ok()?;
        let after = PacketCounts::of(&stream);
        if number == 0 {
            // Measure the queueing delay right after the first packet. The kernel reports the
            // connection's shortest round trip, and later that would come from a moment when the
            // queue was empty.
            trial.queue = network.paths.note_connection(addr, stream.socket()?)?;
        }
        trial.passed = peer.received.min(after.received);
        trial.lost_out = before.lost_towards(peer);
        trial.lost_back = peer.lost_towards(after);
        if number > 0 && began.elapsed() >= TRIAL_TIME {
            break;
        }
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn losing(lost_out: u32, queue_micros: u64) -> Trial {
        Trial { passed: 63, lost_out, lost_back: 0, queue: Duration::from_micros(queue_micros) }
    }

    fn after(trials: impl IntoIterator<Item = Trial>) -> LossTest {
        let mut test = LossTest::default();
        trials.into_iter().for_each(|trial| assert!(test.record(trial)));
        test
    }

    #[test]
    fn a_clean_link_costs_two_trials() {
        assert!(!after([losing(0, 0)]).record(losing(0, 0)));
    }

    #[test]
    fn a_lasting_loss_is_tested_slowly_and_its_end_quickly() {
        let pause = |lost, lossy_trials| losing(lost, 0).pause(lossy_trials).as_secs();
        assert_eq!([pause(5, 3), pause(5, 100), pause(0, 100)], [1, 10, 1]);
    }

    #[test]
    fn neither_an_outage_nor_a_rare_loss_makes_a_link_lossy() {
        assert!(!after([9, 9, 0, 0].map(|lost| losing(lost, 0))).is_lossy);
        assert!(!after([1, 0, 0, 1, 0, 0, 1].map(|lost| losing(lost, 0))).is_lossy);
    }

    #[test]
    fn a_link_stays_lossy_until_many_trials_are_clean() {
        let mut test = after([losing(7, 80); 3]);
        assert_eq!((test.permille(|t| t.lost_out), test.queue), (100, Duration::ZERO));
        for _ in 1..TRIALS_KEPT {
            assert!(test.record(losing(0, 0)) && test.is_lossy);
        }
        assert!(!test.record(losing(0, 0)) && !test.is_lossy);
    }

    #[test]
    fn a_full_link_does_not_become_a_faulty_one_when_its_queue_drains() {
        let mut test = after([losing(3, 9000), losing(3, 20), losing(3, 9000), losing(3, 20)]);
        while test.record(losing(0, 0)) {
            assert_eq!(test.queue, Duration::from_millis(9));
        }
    }
}
