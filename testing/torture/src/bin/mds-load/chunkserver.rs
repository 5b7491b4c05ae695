//! A chunkserver without a disk. It reports what a busy one reports, as often, and obeys its
//! orders at once. A table that all of them share stands in for the Raft groups.

use crate::World;
use crate::link::{Link, call};
use anyhow::{Result, ensure};
use ogee_common::limits::{CHUNK_BYTES, HEARTBEAT_INTERVAL, MDS_ATTEMPT_TIMEOUT};
use ogee_common::{clock, rng};
use ogee_proto::{BUILD_VERSION, feature_level, mds};
use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::task::JoinHandle;

const CAPACITY_BYTES: u64 = 8_000_000_000_000;
/// The space reports pretend that each volume has three replicas of 16 GiB.
const CHUNKS_PER_VOLUME: u32 = 3 * 1024;
/// These three are as in `server/chunkserver/src/daemon/layers/space.rs`.
const LAYERS_PER_HEARTBEAT: f64 = 100.0;
const HEARTBEATS_PER_REPORT_MIN: f64 = 5.0;
const LAYERS_PER_PART: usize = 20_000;

/// The true state of the copysets.
#[derive(Default)]
pub(crate) struct Groups {
    copysets: HashMap<u32, mds::Copyset>,
    /// The chunkservers that have died.
    dead: HashSet<u32>,
}

struct Chunkserver {
    link: Arc<Link>,
    /// The fields that last from one heartbeat to the next.
    state: mds::HeartbeatRequest,
    /// Its replica of each copyset.
    held: BTreeMap<u32, u64>,
    /// A space report is due when this reaches 1.
    space_due: f64,
    space_parts: VecDeque<mds::SpaceReport>,
    fetch: Option<JoinHandle<Result<Option<mds::MetadataVersion>>>>,
}

/// Runs the chunkserver with this number until its host dies.
pub(crate) async fn run(world: Arc<World>, number: u32) -> Result<()> {
    let link = Link::new(&world, MDS_ATTEMPT_TIMEOUT);
    let host = number / world.args.disks_per_host;
    let port = 7100 + number % world.args.disks_per_host;
    let own = mds::RegisterChunkserverRequest {
        uuid: rand::random::<[u8; 16]>().to_vec().into(),
        addr: format!("127.1.{}.{}:{port}", host / 250, host % 250 + 1),
        pool: "default".into(),
        zone: format!("host-{host}"),
        host: format!("host-{host}"),
        capacity_bytes: CAPACITY_BYTES,
        incarnation: rng::nonzero_u64(),
        level: feature_level(),
        ..Default::default()
    };
    let granted = loop {
        tokio::time::sleep(rng::jitter(HEARTBEAT_INTERVAL)).await;
        let reply = call!(link.register_chunkserver(own.clone())).await?;
        if !reply.wait {
            break reply;
        }
    };
    let state = mds::HeartbeatRequest {
        chunkserver: granted.id,
        cluster: granted.cluster,
        uuid: own.uuid,
        addr: own.addr,
        incarnation: own.incarnation,
        capacity_bytes: CAPACITY_BYTES,
        free_bytes: CAPACITY_BYTES / 3,
        version: BUILD_VERSION.into(),
        level: own.level,
        ..Default::default()
    };
    let mut disk = Chunkserver {
        link: link.clone(),
        state,
        held: BTreeMap::new(),
        space_due: rand::random(),
        space_parts: VecDeque::new(),
        fetch: None,
    };
    while host >= world.dead_hosts.load(Relaxed) {
        let reply = call!(link.heartbeat(disk.report())).await?;
        ensure!(reply.version.is_some(), "the MDS refuses chunkserver {}: {reply:?}", granted.id);
        disk.obey(reply);
        // A real one also just tries again later.
        if let Some(ended) = disk.fetch.take_if(|fetch| fetch.is_finished())
            && let Ok(version) = ended.await?
        {
            disk.state.copy = version;
            world.copies.fetch_add(1, Relaxed);
        }
        if disk.state.done.is_empty() {
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        }
    }
    world.groups.lock().dead.insert(granted.id);
    Ok(())
}

async fn fetch_copy(link: Arc<Link>) -> Result<Option<mds::MetadataVersion>> {
    let request = |copy, page| mds::CopyMetadataRequest { copy, page };
    let first = call!(link.copy_metadata(request(0, 0))).await?;
    for page in 1..first.pages {
        call!(link.copy_metadata(request(first.copy, page))).await?;
    }
    Ok(first.version)
}

impl Chunkserver {
    fn report(&mut self) -> mds::HeartbeatRequest {
        let own = self.state.chunkserver;
        let micros = clock::micros(self.link.world.began.elapsed());
        // Everything happens once a millisecond, and takes 100 µs.
        let count = micros / 1000;
        let mut request = mds::HeartbeatRequest {
            high_water_mark: count,
            unix_ms: clock::unix_ms(),
            space: self.space(),
            load: Some(mds::DiskLoad {
                micros,
                lag: Some(mds::LoopLag { probes: count, ..Default::default() }),
                flushes: count,
                flush_micros: 100 * count,
                reads: count,
                read_micros: 100 * count,
                ..Default::default()
            }),
            ..self.state.clone()
        };
        let Groups { copysets, dead } = &mut *self.link.world.groups.lock();
        for (&copyset, &replica) in &self.held {
            let Some(group) = copysets.get_mut(&copyset) else { continue };
            let voters: Vec<u64> = group.replicas.iter().map(|r| r.replica).collect();
            if dead.contains(&group.leader) && voters.contains(&replica) {
                group.leader = own;
                group.term += 1;
            }
            let mut report = mds::CopysetReport {
                copyset,
                replica,
                leader: group.leader,
                term: group.term,
                applied: count,
                has_quorum: true,
                ..Default::default()
            };
            if group.leader == own {
                let living = group.replicas.iter().filter(|r| !dead.contains(&r.chunkserver));
                report.followers = living.map(|r| r.replica).filter(|r| *r != replica).collect();
                report.voters.clone_from(&voters);
            }
            request.copysets.push(report);
            request.held.push(mds::HeldReplica { copyset, replica });
            request.logs.push(mds::ReplicaLog {
                replica,
                term: group.term,
                index: count,
                voters: vec![mds::VoterSet { replicas: voters }],
                whole: true,
            });
        }
        request
    }

    fn space(&mut self) -> Option<mds::SpaceReport> {
        let world = &self.link.world;
        let volumes = world.volumes.load(Relaxed);
        // The chance that a volume has a chunk on this disk.
        let share =
            1.0 - (-f64::from(CHUNKS_PER_VOLUME) / f64::from(world.args.chunkservers)).exp();
        let heartbeats = f64::from(world.args.volumes) * share / LAYERS_PER_HEARTBEAT;
        self.space_due += 1.0 / heartbeats.max(HEARTBEATS_PER_REPORT_MIN);
        if self.space_due >= 1.0 {
            self.space_due -= 1.0;
            let chunks = (CHUNKS_PER_VOLUME / world.args.chunkservers).max(1);
            let newest_bytes = u64::from(chunks) * u64::from(CHUNK_BYTES);
            let layers: Vec<_> = (1..=u64::from(volumes))
                .filter(|_| rand::random_bool(share))
                .map(|layer| mds::LayerSpace { layer, newest_bytes, ..Default::default() })
                .collect();
            let each = newest_bytes * layers.len() as u64 / self.held.len().max(1) as u64;
            let counted_unix_ms = clock::unix_ms();
            for (number, part) in layers.chunks(LAYERS_PER_PART).enumerate() {
                let before = number * LAYERS_PER_PART;
                self.space_parts.push_back(mds::SpaceReport {
                    counted_unix_ms,
                    layers: part.to_vec(),
                    layers_before: before as u64,
                    layers_after: (layers.len() - before - part.len()) as u64,
                    copyset_bytes: self.held.keys().map(|copyset| (*copyset, each)).collect(),
                    ..Default::default()
                });
            }
        }
        self.space_parts.pop_front()
    }

    fn obey(&mut self, reply: mds::HeartbeatReply) {
        let own = self.state.chunkserver;
        self.state.seen = reply.version;
        self.state.peers_digest = reply.peers_digest;
        self.state.done.clear();
        for task in &reply.tasks {
            let done = |&copyset| mds::TaskDone { task: task.id, copyset };
            self.state.done.extend(task.copysets.iter().map(done));
        }
        if reply.keep_copy && self.fetch.is_none() {
            self.fetch = Some(tokio::spawn(fetch_copy(self.link.clone())));
        }
        let copysets = &mut self.link.world.groups.lock().copysets;
        for copyset in reply.host {
            let replica = copyset.replicas.iter().find(|r| r.chunkserver == own);
            self.held.extend(replica.map(|r| (copyset.id, r.replica)));
            let leader = copyset.replicas[0].chunkserver;
            copysets.entry(copyset.id).or_insert(mds::Copyset { leader, term: 1, ..copyset });
        }
        self.held.retain(|_, replica| reply.drop.iter().all(|gone| gone.replica != *replica));
        self.held.extend(reply.join.iter().map(|join| (join.copyset, join.replica)));
        for order in reply.hand_over {
            if let Some(group) = copysets.get_mut(&order.copyset)
                && let Some(heir) = group.replicas.iter().find(|r| r.replica == order.replica)
            {
                group.leader = heir.chunkserver;
                group.term += 1;
            }
        }
        for order in reply.moves.into_iter().filter(|order| !order.cancel) {
            let Some(group) = copysets.get_mut(&order.copyset) else { continue };
            group
                .replicas
                .retain(|r| r.replica != order.removed && Some(r) != order.added.as_ref());
            group.replicas.extend(order.added);
            if group.replicas.iter().all(|r| r.chunkserver != group.leader) {
                group.leader = group.replicas[0].chunkserver;
                group.term += 1;
            }
        }
    }
}
