//! Chooses the replica for a read: one on this host, then one in this zone, else the leader.
//!
//! A chunkserver is on this host if it has one of the host's addresses, and its zone then counts as
//! ours. A replica that refuses reads is avoided for a while. So is a chunkserver that does not
//! respond or is much slower than the others, even for copysets that it leads. The pause doubles
//! for as long as the problem persists.
//!
//! Invariant: the choice affects only speed. `path/nearby.rs` makes any choice safe.

use crate::cluster::routing::{ReplicaAddr, RouteTable};
use crate::mds_client::MdsClient;
use ogee_common::clock::{self, Instant};
use ogee_common::id::{ChunkserverId, CopysetId, Term};
use ogee_network::net::is_own_address;
use ogee_proto::mds::CopysetList;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

const PAUSE_MAX: Duration = Duration::from_secs(10);
/// How long reads avoid a chunkserver after its first fault. This is long enough to measure the
/// speed of the other chunkservers for comparison.
const CHUNKSERVER_PAUSE_MIN: Duration = Duration::from_millis(100);
/// Initial time for which a replica is avoided. It is short because occasional refusals are normal
/// under a write load.
const REPLICA_PAUSE_MIN: Duration = Duration::from_micros(100);
/// Interval between checks of whether an unresponsive chunkserver is back.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A chunkserver's speed is evaluated once it has had reads in flight for this long.
const SAMPLE_TIME: Duration = Duration::from_millis(500);
/// A fixed cost in bytes that is added to each read when throughput is measured, so that workloads
/// with different read sizes can be compared.
const READ_OVERHEAD_BYTES: u32 = 16 << 10;
/// A chunkserver counts as *fast*, and is never avoided for being slow, if its mean read latency is
/// within this limit or its throughput reaches the rate below.
const FAST_LATENCY: Duration = Duration::from_millis(2);
const FAST_BYTES_PER_SECOND: f64 = 100e6;
/// A chunkserver that is not fast is avoided if the others are this many times faster.
const SLOW_FACTOR: f64 = 2.0;
/// How long a measurement of the other chunkservers stays valid.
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
    /// The follower to read from, and its leader's term. `None` means the leader.
    pub(crate) follower: Option<(ReplicaAddr, Term)>,
    /// The speed sample to which the read's duration is added, if any.
    pub(crate) measures: Option<SpeedOf>,
}

/// One side of the comparison between a nearby chunkserver and the others.
#[derive(Debug, Clone, Copy)]
pub(crate) enum SpeedOf {
    Nearest(ChunkserverId),
    OthersThan(ChunkserverId),
}

/// Why a follower did not serve a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FollowerFault {
    /// The replica is behind, is installing a Raft snapshot, or is damaged.
    Refused,
    /// The chunkserver is down or hangs.
    Silent,
}

#[derive(Debug, Default)]
struct Pause {
    until: Option<Instant>,
    /// Length of the last pause; reset to zero once the problem is over.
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

/// Timing statistics for a series of reads.
#[derive(Debug, Default)]
struct SpeedSample {
    first_end: Option<Instant>,
    last_end: Option<Instant>,
    /// The time during which any read was in flight.
    busy: Duration,
    latencies: Duration,
    reads: u32,
    bytes: f64,
}

impl SpeedSample {
    fn add(&mut self, began: Instant, now: Instant, len: u32) {
        self.first_end.get_or_insert(now);
        self.busy += now - self.last_end.replace(now).map_or(began, |last| last.max(began));
        self.latencies += now - began;
        self.reads += 1;
        self.bytes += f64::from(len + READ_OVERHEAD_BYTES);
    }

    /// Whether the sample can be evaluated before a read that started at `began` is added. The
    /// sample must cover `SAMPLE_TIME`, and the read must have started after the sample's first
    /// read ended. Reads that were in flight together may complete together, so splitting them
    /// would distort the speed.
    fn is_complete_before(&self, began: Instant) -> bool {
        self.busy >= SAMPLE_TIME && self.first_end <= Some(began)
    }

    /// Throughput while busy. Unlike the latency, it does not get worse with a deep queue.
    fn bytes_per_second(&self) -> f64 {
        self.bytes / self.busy.as_secs_f64()
    }

    fn is_fast(&self) -> bool {
        self.latencies <= FAST_LATENCY * self.reads
            || self.bytes_per_second() >= FAST_BYTES_PER_SECOND
    }
}

#[derive(Debug, Default)]
struct KnownChunkserver {
    addr: String,
    is_local: bool,
    zone: Option<String>,
    distance: Distance,
    last_served: Option<Instant>,
    /// When to check the chunkserver next. Set only while it is unresponsive.
    next_check: Option<Instant>,
    pause: Pause,
    replica_pauses: BTreeMap<CopysetId, Pause>,
    own_speed: SpeedSample,
    /// Speed of the reads that went to other chunkservers during this one's last pause.
    others_speed: SpeedSample,
}

impl KnownChunkserver {
    fn avoid(&mut self, at_least: Duration) {
        self.pause.begin(at_least.max(CHUNKSERVER_PAUSE_MIN));
        self.own_speed = SpeedSample::default();
        self.others_speed = SpeedSample::default();
    }

    /// Whether reads should avoid this chunkserver. Calls `check` if it is unresponsive and the
    /// next check is due.
    fn is_avoided(&mut self, now: Instant, check: impl FnOnce()) -> bool {
        if self.next_check.is_some_and(|at| at <= now) {
            self.next_check = Some(now + CHECK_INTERVAL);
            check();
        }
        self.next_check.is_some() || self.pause.covers(now)
    }

    fn refuses(&self, copyset: CopysetId, now: Instant) -> bool {
        self.replica_pauses.get(&copyset).is_some_and(|pause| pause.covers(now))
    }

    /// Decides whether to avoid this chunkserver for being slow. It is compared with the others
    /// under the same load, because all disks may be slow or this host may be busy.
    fn judge_speed(&mut self, now: Instant) {
        let next = SpeedSample { last_end: self.own_speed.last_end, ..SpeedSample::default() };
        let own = std::mem::replace(&mut self.own_speed, next);
        let others = &self.others_speed;
        if own.is_fast() {
            self.pause.length = Duration::ZERO;
        } else if others.last_end.is_none_or(|at| now >= at + COMPARISON_LIFE) {
            self.avoid(Duration::ZERO);
        } else if others.bytes_per_second() > SLOW_FACTOR * own.bytes_per_second() {
            self.avoid(own.busy * 2);
        } else {
            self.pause.length = Duration::ZERO;
        }
    }
}

/// Returns a warning if no chunkserver is in `zone`, the zone that this client is configured with.
/// Returns `None` if the MDS does not answer.
pub async fn unknown_zone_warning(mds: &MdsClient, zone: &str) -> Option<String> {
    let disks = mds.list_chunkservers().await.ok()?.chunkservers;
    let zones = BTreeSet::from_iter(disks.iter().map(|disk| disk.zone.as_str()));
    (!zones.is_empty() && !zones.contains(zone)).then(|| {
        format!(
            "OGEE_ZONE is {zone:?}, but no disk is in that zone, so it has no effect; correct it \
             in the environment or in /etc/ogee/client.conf; `ogee disk ls` lists the zones"
        )
    })
}

/// What all volumes of a client know about the chunkservers of their copysets.
#[derive(Debug, Default)]
pub(crate) struct Locality(Mutex<BTreeMap<ChunkserverId, KnownChunkserver>>);

impl Locality {
    /// Updates the chunkservers' addresses, zones and distances from `list`. Our zones are
    /// `own_zone` and those of the chunkservers on this host.
    pub(crate) fn learn(&self, list: &CopysetList, own_zone: Option<&str>) {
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
        let own_zones: BTreeSet<String> = local
            .filter_map(|known| known.zone.as_deref())
            .chain(own_zone)
            .map(Into::into)
            .collect();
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

    /// Chooses the replica for a read; the leader if all replicas are equally near. Reads never
    /// wait for a chunkserver that was unresponsive. Instead, `check` must probe it in the
    /// background and call [`Self::heard`] if it answers.
    pub(crate) fn choose(
        &self,
        routes: &RouteTable,
        copyset: CopysetId,
        check: impl Fn(ReplicaAddr),
    ) -> ReadSource {
        let Some(leader) = routes.target(copyset) else { return ReadSource::default() };
        let replicas = routes.replicas(copyset);
        let mut all = self.0.lock();
        let distance = |id| all.get(&id).map_or(Distance::Far, |known| known.distance);
        let leaders_distance = distance(leader.chunkserver);
        if replicas.iter().all(|replica| distance(replica.chunkserver) == leaders_distance) {
            return ReadSource::default();
        }
        let follows = |replica: &ReplicaAddr| replica.chunkserver != leader.chunkserver;
        let nearest = replicas.iter().min_by_key(|r| (distance(r.chunkserver), follows(r)));
        let Some((&nearest, known)) = nearest.and_then(|r| Some((r, all.get_mut(&r.chunkserver)?)))
        else {
            return ReadSource::default();
        };
        let now = clock::now();
        if !known.is_avoided(now, || check(nearest)) {
            if follows(&nearest) && known.refuses(copyset, now) {
                return ReadSource::default();
            }
            return ReadSource {
                follower: follows(&nearest).then_some((nearest, leader.term)),
                measures: Some(SpeedOf::Nearest(nearest.chunkserver)),
            };
        }
        let measures = Some(SpeedOf::OthersThan(nearest.chunkserver));
        if follows(&nearest) {
            return ReadSource { follower: None, measures };
        }
        let stand_in = replicas.into_iter().filter(follows).find(|replica| {
            all.get_mut(&replica.chunkserver).is_some_and(|known| {
                !known.is_avoided(now, || check(*replica)) && !known.refuses(copyset, now)
            })
        });
        stand_in.map_or_else(ReadSource::default, |replica| ReadSource {
            follower: Some((replica, leader.term)),
            measures,
        })
    }

    /// Records that a silent chunkserver has answered.
    pub(crate) fn heard(&self, chunkserver: ChunkserverId) {
        if let Some(known) = self.0.lock().get_mut(&chunkserver) {
            known.next_check = None;
        }
    }

    /// Records that the chosen replica has served a read of `len` bytes.
    pub(crate) fn served(&self, source: ReadSource, copyset: CopysetId, began: Instant, len: u32) {
        let Some(side @ (SpeedOf::Nearest(nearest) | SpeedOf::OthersThan(nearest))) =
            source.measures
        else {
            return;
        };
        let mut all = self.0.lock();
        let now = clock::now();
        if let Some(follower) = source.follower.and_then(|(at, _)| all.get_mut(&at.chunkserver)) {
            follower.last_served = Some(now);
            follower.replica_pauses.remove(&copyset);
        }
        let Some(known) = all.get_mut(&nearest) else { return };
        if matches!(side, SpeedOf::OthersThan(_)) {
            return known.others_speed.add(began, now, len);
        }
        known.last_served = Some(now);
        if known.own_speed.is_complete_before(began) {
            known.judge_speed(now);
        }
        if !known.pause.covers(began) {
            known.own_speed.add(began, now, len);
        }
    }

    pub(crate) fn has_served_since(&self, chunkserver: ChunkserverId, time: Instant) -> bool {
        self.0.lock().get(&chunkserver).is_some_and(|known| known.last_served > Some(time))
    }

    /// Records a failed follower read, and avoids the follower for at least the time that the read
    /// lost. Concurrent reads that fail together count once.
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
            known.next_check = Some(clock::now());
            return known.avoid(began.elapsed() * 2);
        }
        let pause = known.replica_pauses.entry(copyset).or_default();
        if !pause.covers(began) {
            pause.begin(began.elapsed().max(REPLICA_PAUSE_MIN));
        }
    }
}
