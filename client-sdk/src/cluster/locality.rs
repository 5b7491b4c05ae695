//! Chooses the replica for a read: one on this host, then one in this zone, else the leader.
//!
//! A chunkserver is on this host if it has one of our addresses, and its zone is then ours. A
//! replica that refuses reads is avoided for a while. So is a chunkserver that is silent, or much
//! slower than the leaders. The pause doubles for as long as the trouble lasts.
//!
//! Invariant: the choice affects only speed. `path/nearby.rs` makes any choice safe.

use crate::cluster::routing::{ReplicaAddr, RouteTable};
use ogee_common::clock::{self, Instant};
use ogee_common::id::{ChunkserverId, CopysetId, Term};
use ogee_proto::mds::CopysetList;
use ogee_proto::net::is_own_address;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

const PAUSE_MAX: Duration = Duration::from_secs(10);
/// The first pause of a chunkserver. It is long enough to measure the leaders.
const CHUNKSERVER_PAUSE_MIN: Duration = Duration::from_millis(100);
/// The first pause of a replica. Single refusals are normal under a write load.
const REPLICA_PAUSE_MIN: Duration = Duration::from_micros(100);
/// Speed is judged over at least this time and this many reads.
const SAMPLE_TIME: Duration = Duration::from_millis(250);
const SAMPLE_READS: u32 = 8;
/// A read is *fast* within this time, plus the time for its bytes.
const FAST_READ: Duration = Duration::from_millis(2);
const FAST_BYTE: Duration = Duration::from_nanos(10);
/// A chunkserver that is not fast is avoided if the leaders are this many times faster.
const SLOW_FACTOR: f64 = 3.0;
/// After this time the leaders are measured again.
const COMPARISON_LIFE: Duration = Duration::from_secs(30);

/// How far away a chunkserver is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Distance {
    Host,
    Zone,
    #[default]
    Far,
}

/// Where a read goes first.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ReadSource {
    /// A follower and its leader's term. `None` stands for the leader.
    pub(crate) follower: Option<(ReplicaAddr, Term)>,
    /// A nearby chunkserver that is being avoided. A read from the leader shows whether that pays.
    pub(crate) avoided: Option<ChunkserverId>,
}

/// Why a follower did not serve a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FollowerFault {
    /// The replica lags, installs or is damaged.
    Refused,
    /// The chunkserver is down or hangs.
    Silent,
}

#[derive(Debug, Default)]
struct Pause {
    until: Option<Instant>,
    /// Zero once the trouble is over.
    length: Duration,
}

impl Pause {
    fn covers(&self, time: Instant) -> bool {
        self.until.is_some_and(|until| time < until)
    }

    fn begin(&mut self, at_least: Duration) {
        self.length = (self.length * 2).max(at_least).min(PAUSE_MAX);
        self.until = Some(clock::now() + self.length);
    }
}

/// The times of some reads.
#[derive(Debug, Default)]
struct SpeedSample {
    first: Option<Instant>,
    reads: u32,
    took: Duration,
    if_fast: Duration,
}

impl SpeedSample {
    fn add(&mut self, began: Instant, now: Instant, len: u32) {
        self.first.get_or_insert(now);
        self.reads += 1;
        self.took += now - began;
        self.if_fast += FAST_READ + FAST_BYTE * len;
    }

    fn age(&self, now: Instant) -> Option<Duration> {
        self.first.map(|first| now - first)
    }

    /// Up to 1 for fast reads, whatever their size.
    fn slowness(&self) -> f64 {
        self.took.div_duration_f64(self.if_fast)
    }
}

#[derive(Debug, Default)]
struct KnownChunkserver {
    addr: String,
    is_local: bool,
    zone: Option<String>,
    distance: Distance,
    last_served: Option<Instant>,
    pause: Pause,
    replica_pauses: BTreeMap<CopysetId, Pause>,
    own_speed: SpeedSample,
    /// Of the reads that went to leaders in its last pause.
    leaders_speed: SpeedSample,
}

impl KnownChunkserver {
    fn avoid(&mut self, at_least: Duration) {
        self.pause.begin(at_least.max(CHUNKSERVER_PAUSE_MIN));
        self.own_speed = SpeedSample::default();
        self.leaders_speed = SpeedSample::default();
    }

    /// A deep queue also makes reads slow. Only the leaders, under the same load, show which it is.
    fn judge_speed(&mut self, now: Instant) {
        let slowness = std::mem::take(&mut self.own_speed).slowness();
        let is_compared = self.leaders_speed.age(now).is_some_and(|age| age < COMPARISON_LIFE);
        let tolerated = if is_compared { SLOW_FACTOR * self.leaders_speed.slowness() } else { 0.0 };
        if slowness > tolerated.max(1.0) {
            self.avoid(Duration::ZERO);
        } else {
            self.pause.length = Duration::ZERO;
        }
    }
}

/// What all volumes of a client know about the chunkservers of their copysets.
#[derive(Debug, Default)]
pub(crate) struct Locality(Mutex<BTreeMap<ChunkserverId, KnownChunkserver>>);

impl Locality {
    pub(crate) fn learn(&self, list: &CopysetList) {
        let mut all = self.0.lock();
        for replica in list.copysets.iter().flat_map(|copyset| &copyset.replicas) {
            let known = all.entry(ChunkserverId(replica.chunkserver)).or_default();
            if known.addr != replica.addr {
                known.addr.clone_from(&replica.addr);
                known.is_local =
                    known.addr.parse().is_ok_and(|a: SocketAddr| is_own_address(a.ip()));
            }
        }
        for (id, zone) in &list.zones {
            all.entry(ChunkserverId(*id)).or_default().zone = Some(zone.clone());
        }
        let local = all.values().filter(|known| known.is_local);
        let own_zones: BTreeSet<String> = local.filter_map(|known| known.zone.clone()).collect();
        for known in all.values_mut() {
            known.distance = match &known.zone {
                _ if known.is_local => Distance::Host,
                Some(zone) if own_zones.contains(zone) => Distance::Zone,
                _ => Distance::Far,
            };
        }
    }

    pub(crate) fn distance(&self, chunkserver: ChunkserverId) -> Distance {
        self.0.lock().get(&chunkserver).map_or(Distance::Far, |known| known.distance)
    }

    /// A follower is chosen only if it is nearer than the leader.
    pub(crate) fn choose(&self, routes: &RouteTable, copyset: CopysetId) -> ReadSource {
        let Some(leader) = routes.target(copyset) else { return ReadSource::default() };
        let mut nearest = self.distance(leader.chunkserver);
        let mut source = ReadSource::default();
        if nearest == Distance::Host {
            return source;
        }
        let replicas = routes.replicas(copyset);
        let all = self.0.lock();
        for replica in replicas {
            let nearer = all.get(&replica.chunkserver).filter(|known| known.distance < nearest);
            let Some(known) = nearer else { continue };
            let now = clock::now();
            if known.pause.covers(now) {
                source.avoided = Some(replica.chunkserver);
                // Another follower is no yardstick: it may be just as slow.
                if known.leaders_speed.reads < SAMPLE_READS {
                    return ReadSource { follower: None, ..source };
                }
            } else if !known.replica_pauses.get(&copyset).is_some_and(|pause| pause.covers(now)) {
                nearest = known.distance;
                source.follower = Some((replica, leader.term));
            }
        }
        source
    }

    /// Records that a follower has served a read of `len` bytes.
    pub(crate) fn served(&self, by: ChunkserverId, copyset: CopysetId, began: Instant, len: u32) {
        let now = clock::now();
        let mut all = self.0.lock();
        let Some(known) = all.get_mut(&by) else { return };
        known.last_served = Some(now);
        if known.pause.covers(began) {
            return;
        }
        known.replica_pauses.remove(&copyset);
        known.own_speed.add(began, now, len);
        if known.own_speed.reads >= SAMPLE_READS && known.own_speed.age(now) >= Some(SAMPLE_TIME) {
            known.judge_speed(now);
        }
    }

    pub(crate) fn has_served_within(&self, chunkserver: ChunkserverId, time: Duration) -> bool {
        let last = self.0.lock().get(&chunkserver).and_then(|known| known.last_served);
        last.is_some_and(|at| at.elapsed() < time)
    }

    /// Records a read that has avoided a chunkserver.
    pub(crate) fn served_instead(&self, of: ChunkserverId, began: Instant, len: u32) {
        if let Some(known) = self.0.lock().get_mut(&of) {
            known.leaders_speed.add(began, clock::now(), len);
        }
    }

    /// Begins a pause of at least the time that was lost. Reads that fail together count once.
    pub(crate) fn failed(
        &self,
        at: ChunkserverId,
        copyset: CopysetId,
        began: Instant,
        fault: FollowerFault,
    ) {
        let mut all = self.0.lock();
        let Some(known) = all.get_mut(&at).filter(|known| !known.pause.covers(began)) else {
            return;
        };
        if fault == FollowerFault::Silent {
            return known.avoid(began.elapsed() * 2);
        }
        let pause = known.replica_pauses.entry(copyset).or_default();
        if !pause.covers(began) {
            pause.begin(began.elapsed().max(REPLICA_PAUSE_MIN));
        }
    }
}
