//! Calls about chunkservers, pools and copysets, and the heartbeats by which chunkservers learn
//! what to do.

use super::age::{self, Witness};
use super::status::CallError;
use super::{Core, convert, names};
use crate::liveness::{Health, ReportedLeader, Vitals};
use crate::machine::command::Command;
use crate::machine::row::{
    ChunkserverRow, CopysetRow, OutRow, ParentRef, PoolNameRow, PoolRow, TaskKind, TaskRow,
    TaskTodoRow,
};
use crate::machine::{layers, level, tasks, topology};
use crate::placement::{self, Disk};
use crate::refusal::CommandRefusal;
use crate::segments::CandidateCopyset;
use ogee_common::id::{ChunkserverId, CopysetId, LayerId, ReplicaId, Term};
use ogee_common::limits::{COPYSETS_PER_CHUNKSERVER_LIMIT, space_reserve_bytes};
use ogee_common::rng;
use ogee_proto::data::{MERGE_SINCE, NOBODY_READS, RECLAIM_SINCE};
use ogee_proto::mds;
use std::collections::{BTreeMap, HashMap};

/// Maximum copysets per call: enough for many segments.
const COPYSETS_ASKED_MAX: usize = 4096;
/// Maximum task completions accepted per heartbeat. The chunkserver resends the rest.
const DONE_PER_HEARTBEAT_MAX: usize = 4096;
/// Maximum copyset reports per heartbeat. Replicas that moved away are reported for a while too.
const REPORTS_MAX: usize = 2 * COPYSETS_PER_CHUNKSERVER_LIMIT as usize;

/// A disk as segment placement sees it.
pub(crate) struct DiskState {
    up: bool,
    /// Bytes for new data.
    room_bytes: u64,
}

/// A copyset as a candidate for new chunks: its weight is the room on its fullest disk. `None` when
/// no majority of its disks is up.
pub(crate) fn weigh(
    id: CopysetId,
    row: &CopysetRow,
    disks: &HashMap<ChunkserverId, DiskState>,
) -> Option<CandidateCopyset> {
    let states = row.replicas.iter().filter_map(|r| disks.get(&r.chunkserver));
    let (mut up, mut weight) = (0, u64::MAX);
    for disk in states {
        up += usize::from(disk.up);
        weight = weight.min(disk.room_bytes);
    }
    (2 * up > row.replicas.len()).then_some(CandidateCopyset { id, weight })
}

/// Whether the chunkservers support a task's log entries. `reclaims` says that all support Reclaim;
/// `merges` says that their support for incremental merges is known.
fn may_be_ordered(task: &TaskRow, reclaims: bool, merges: impl Fn() -> bool) -> bool {
    match task.kind {
        TaskKind::DropVersion { next: NOBODY_READS, .. } => reclaims,
        TaskKind::DropVersion { .. } => merges(),
        _ => true,
    }
}

impl Core {
    /// Every chunkserver's state as known now.
    pub(crate) fn disks(&self) -> Result<HashMap<ChunkserverId, DiskState>, CallError> {
        let rows = self.read(|tx| Ok(tx.scan::<ChunkserverRow>(&(), None, usize::MAX)?))?;
        let state = |(id, row): (ChunkserverId, ChunkserverRow)| {
            let room = |v: Vitals| {
                if v.full {
                    0
                } else {
                    v.free_bytes.saturating_sub(space_reserve_bytes(v.capacity_bytes))
                }
            };
            let room_bytes = self.live.vitals(id).0.map_or(row.capacity_bytes, room);
            (id, DiskState { up: self.live.health(id) == Health::Up, room_bytes })
        };
        Ok(rows.into_iter().map(state).collect())
    }

    pub(crate) async fn heartbeat(
        &self,
        r: mds::HeartbeatRequest,
    ) -> Result<mds::HeartbeatReply, CallError> {
        let id = ChunkserverId(names::id("chunkserver", r.chunkserver)?);
        let uuid = names::uuid("uuid", &r.uuid)?;
        if r.copysets.len().max(r.failed.len()) > REPORTS_MAX {
            return Err(CallError::TooMany { what: "copyset reports", max: REPORTS_MAX });
        }
        self.lead_at_any_age().await?;
        self.begin_lead().await?;
        let seen = age::mark(r.seen.as_ref());
        let witness = Witness { id, addr: &r.addr, cluster: &r.cluster, seen };
        if !self.may_order(&witness).await? {
            self.sightings.note(&r);
            if r.cluster.is_empty() {
                // An older build would mistake the empty reply for orders.
                return Err(CommandRefusal::Outdated { chunkserver: id }.into());
            }
            let recovery = self.recovery.wanted_from(id);
            return Ok(mds::HeartbeatReply {
                outdated: true,
                recovery,
                ..mds::HeartbeatReply::default()
            });
        }
        self.sightings.clear();
        let row = self.read(|tx| topology::identified(tx, id, uuid))?;
        if let Some(reply) = self.refuse_stranger(id, &row, &r).await? {
            return Ok(reply);
        }
        self.confirmed_by(id)?;
        let copied = r.copysets.iter().filter(|c| c.copied_bytes > 0);
        let vitals = Vitals {
            capacity_bytes: r.capacity_bytes,
            free_bytes: r.free_bytes,
            full: r.full,
            disk_error: r.disk_error.clone(),
            failed: r.failed.iter().map(|f| ReplicaId(f.replica)).collect(),
            scrub: r.scrub.unwrap_or_default(),
            verify: r.verify.unwrap_or_default(),
            protocol: r.protocol,
            protocol_min: r.protocol_min,
            copied: copied.map(|c| (CopysetId(c.copyset), c.copied_bytes)).collect(),
            version: r.version.clone(),
            level: r.level,
        };
        self.live.heard(id, vitals);
        if let Some(load) = r.load {
            self.live.note_load(id, &row.pool, load);
        }
        if let Some(space) = &r.space {
            self.spaces.note(id, space);
        }
        for report in &r.copysets {
            let leader = ReportedLeader {
                chunkserver: ChunkserverId(report.leader),
                term: Term(report.term),
            };
            self.live.leads(CopysetId(report.copyset), leader);
            self.live.applies(CopysetId(report.copyset), id, report.applied);
        }
        self.take_reports(id, &r).await?;
        self.orders(id, &row, &r)
    }

    /// Commits the news in a heartbeat: created replicas, finished moves and finished tasks.
    async fn take_reports(
        &self,
        id: ChunkserverId,
        r: &mds::HeartbeatRequest,
    ) -> Result<(), CallError> {
        let hosted = self.read(|tx| topology::hosted(tx, id))?;
        let reported: HashMap<u32, u64> =
            r.copysets.iter().map(|c| (c.copyset, c.replica)).collect();
        let replicas: Vec<(CopysetId, ReplicaId)> = hosted
            .iter()
            .flat_map(|(copyset, row)| row.replicas.iter().map(|replica| (*copyset, replica)))
            .filter(|(_, replica)| replica.chunkserver == id && !replica.created)
            .filter(|(copyset, replica)| reported.get(&copyset.0) == Some(&replica.replica.0))
            .map(|(copyset, replica)| (copyset, replica.replica))
            .chain(self.joined(id, &hosted, &reported)?)
            .collect();
        if !replicas.is_empty() {
            self.propose(None, Command::ReplicasCreated { replicas }).await?;
        }
        self.settle_moves(id, &r.copysets).await?;
        let done =
            r.done.iter().take(DONE_PER_HEARTBEAT_MAX).map(|d| (d.task, CopysetId(d.copyset)));
        let done = self.read(|tx| {
            let mut known = vec![];
            for (task, copyset) in done {
                let is_hosted = hosted.iter().any(|(c, _)| *c == copyset);
                if is_hosted && tx.get::<TaskTodoRow>(&(copyset, task))?.is_some() {
                    known.push((task, copyset));
                }
            }
            Ok(known)
        })?;
        if !done.is_empty() {
            self.propose(None, Command::TasksDone { done }).await?;
            self.progress.send_modify(|n| *n += 1);
        }
        Ok(())
    }

    /// Builds the heartbeat reply: the replicas to host and the work to do.
    fn orders(
        &self,
        id: ChunkserverId,
        row: &ChunkserverRow,
        r: &mds::HeartbeatRequest,
    ) -> Result<mds::HeartbeatReply, CallError> {
        self.read(|tx| {
            let hosted = topology::hosted(tx, id)?;
            let of_pool = topology::chunkservers_of(tx, &row.pool)?;
            let addrs: HashMap<ChunkserverId, String> =
                of_pool.into_iter().map(|(id, row)| (id, row.addr)).collect();
            // A chunkserver with a Reclaim entry in its log cannot be downgraded.
            let is_final = level::of(tx)? > 0;
            let reclaim =
                is_final && self.all_speak(RECLAIM_SINCE, addrs.keys().copied()) == Some(true);
            let steps =
                std::cell::LazyCell::new(|| self.all_speak(MERGE_SINCE, addrs.keys().copied()));
            let mut work: BTreeMap<u64, (TaskRow, Vec<u32>)> = BTreeMap::new();
            let mut ancestries: HashMap<LayerId, Vec<ParentRef>> = HashMap::new();
            for report in r.copysets.iter().filter(|c| c.leader == id.0) {
                for (task, row) in tasks::of_copyset(tx, CopysetId(report.copyset))? {
                    if !may_be_ordered(&row, reclaim, || steps.is_some()) {
                        continue;
                    }
                    if matches!(row.kind, TaskKind::Flatten { .. })
                        && !ancestries.contains_key(&row.layer)
                    {
                        ancestries
                            .insert(row.layer, layers::ancestry(tx, &tx.expect(&row.layer)?)?);
                    }
                    work.entry(task).or_insert_with(|| (row, vec![])).1.push(report.copyset);
                }
            }
            let create = hosted
                .iter()
                .flat_map(|(_, row)| &row.replicas)
                .filter(|replica| replica.chunkserver == id && !replica.created)
                .map(|replica| replica.replica.0)
                .collect();
            let orders = self.move_orders(tx, id, &hosted, r, &addrs)?;
            let hand_overs = self.live.hand_overs_of(id).into_iter();
            let full = self.live.full();
            let mark = crate::machine::age::mark(tx)?;
            let rank = addrs.keys().filter(|other| **other < id).count();
            Ok(mds::HeartbeatReply {
                mds: self.nodes.addrs(),
                hand_over: hand_overs
                    .map(|o| mds::HandOver { copyset: o.copyset.0, replica: o.to.0 })
                    .collect(),
                mark: Some(age::message(mark)),
                keep_copy: is_final
                    && self.copies.is_due(id, rank, age::mark(r.copy.as_ref()), mark),
                recovery: self.recovery.wanted_from(id),
                reclaim,
                outdated: false,
                join: orders.join,
                moves: orders.moves,
                drop: orders.drop,
                scrub: self.live.scrub_order(id),
                verify: self.live.verify_order(id),
                host: hosted
                    .iter()
                    .filter(|(_, row)| row.replicas.iter().any(|r| r.chunkserver == id))
                    .map(|(id, row)| self.copyset(*id, row, &addrs))
                    .collect(),
                create,
                tasks: work
                    .into_iter()
                    .map(|(id, (row, copysets))| {
                        let ancestry = ancestries.get(&row.layer).map_or(&[][..], Vec::as_slice);
                        convert::task(
                            id,
                            &row,
                            copysets,
                            ancestry,
                            matches!(row.kind, TaskKind::DropVersion { .. })
                                && steps.unwrap_or_default(),
                        )
                    })
                    .collect(),
                peers: addrs
                    .iter()
                    .map(|(id, addr)| mds::Peer { chunkserver: id.0, addr: addr.clone() })
                    .collect(),
                full: hosted
                    .iter()
                    .filter(|(_, row)| row.replicas.iter().any(|r| full.contains(&r.chunkserver)))
                    .map(|(id, _)| id.0)
                    .collect(),
                ..mds::HeartbeatReply::default()
            })
        })
    }

    /// Whether all live chunkservers in `ids` support data protocol version `since`. `None` if one
    /// has not reported yet.
    fn all_speak(&self, since: u16, ids: impl Iterator<Item = ChunkserverId>) -> Option<bool> {
        let up: Vec<ChunkserverId> = ids.filter(|id| self.live.health(*id) == Health::Up).collect();
        let versions: Option<Vec<u32>> =
            up.into_iter().map(|id| Some(self.live.vitals(id).0?.protocol)).collect();
        Some(versions?.into_iter().all(|version| version >= u32::from(since)))
    }

    fn copyset(
        &self,
        id: CopysetId,
        row: &CopysetRow,
        addrs: &HashMap<ChunkserverId, String>,
    ) -> mds::Copyset {
        let leader = self.live.leader(id);
        let replica = |r: &crate::machine::row::ReplicaRow| mds::Replica {
            replica: r.replica.0,
            chunkserver: r.chunkserver.0,
            addr: addrs.get(&r.chunkserver).cloned().unwrap_or_default(),
        };
        mds::Copyset {
            id: id.0,
            pool: row.pool.0,
            replicas: row.replicas.iter().map(replica).collect(),
            leader: leader.chunkserver.0,
            term: leader.term.0,
            conf_epoch: row.conf_epoch,
            state: String::new(),
        }
    }

    fn copysets(&self, rows: &[(CopysetId, CopysetRow)]) -> Result<mds::CopysetList, CallError> {
        let servers = self.read(|tx| Ok(tx.scan::<ChunkserverRow>(&(), None, usize::MAX)?))?;
        let addrs = servers.into_iter().map(|(id, row)| (id, row.addr)).collect();
        Ok(mds::CopysetList {
            copysets: rows.iter().map(|(id, row)| self.copyset(*id, row, &addrs)).collect(),
        })
    }

    pub(crate) async fn get_copysets(
        &self,
        r: mds::GetCopysetsRequest,
    ) -> Result<mds::CopysetList, CallError> {
        if r.ids.len() > COPYSETS_ASKED_MAX {
            return Err(CallError::TooMany { what: "copysets", max: COPYSETS_ASKED_MAX });
        }
        self.lead_at_any_age().await?;
        if let Err(refused) = self.wait_until_current().await {
            return self.sighted(&r.ids, refused);
        }
        let rows = self.read(|tx| {
            let mut rows = vec![];
            for id in r.ids.iter().map(|id| CopysetId(*id)) {
                if let Some(row) = tx.get::<CopysetRow>(&id)? {
                    rows.push((id, row));
                }
            }
            Ok(rows)
        })?;
        self.copysets(&rows)
    }

    pub(crate) async fn list_copysets(&self) -> Result<mds::CopysetList, CallError> {
        self.lead_at_any_age().await?;
        let scene = self.scene()?;
        let mut list = self.copysets(&scene.copysets)?;
        for (copyset, health) in list.copysets.iter_mut().zip(self.copyset_health(&scene)) {
            copyset.state = health.word().to_owned();
        }
        Ok(list)
    }

    pub(crate) async fn list_chunkservers(&self) -> Result<mds::ChunkserverList, CallError> {
        self.lead_at_any_age().await?;
        let rows = self.read(|tx| {
            let mut rows = vec![];
            for (id, row) in tx.scan::<ChunkserverRow>(&(), None, usize::MAX)? {
                let out = tx.get::<OutRow>(&id)?.map_or("", |out| out.reason.as_str()).to_owned();
                rows.push((id, row, topology::hosted(tx, id)?.len(), out));
            }
            Ok(rows)
        })?;
        let full = self.live.full();
        let show = |(id, row, copysets, out): (ChunkserverId, ChunkserverRow, usize, String)| {
            let (vitals, silent) = self.live.vitals(id);
            let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
            mds::Chunkserver {
                id: id.0,
                addr: row.addr,
                pool: row.pool,
                zone: row.zone,
                host: row.host,
                capacity_bytes: vitals.as_ref().map_or(row.capacity_bytes, |v| v.capacity_bytes),
                free_bytes: vitals.as_ref().map_or(0, |v| v.free_bytes),
                state: self.live.health(id).as_str().to_owned(),
                copysets: count(copysets),
                leaders: count(self.live.led_by(id)),
                silent_ms: u64::try_from(silent.as_millis()).unwrap_or(u64::MAX),
                disk_error: vitals.map_or_else(String::new, |v| v.trouble()),
                out,
                full: full.contains(&id),
                slow: self.live.slow(id).unwrap_or_default(),
                load: self.live.load(id).and_then(|load| load.window),
            }
        };
        Ok(mds::ChunkserverList { chunkservers: rows.into_iter().map(show).collect() })
    }

    pub(crate) async fn create_pool(
        &self,
        id: Option<[u8; 16]>,
        r: mds::CreatePoolRequest,
    ) -> Result<mds::Pool, CallError> {
        let name = names::name("pool", &r.name)?;
        self.lead().await?;
        if self.answered(id)?.is_some() {
            return self.pool(name);
        }
        let servers = self.read(|tx| {
            if tx.get::<PoolNameRow>(&name)?.is_some() {
                return Err(CommandRefusal::PoolTaken { name: name.clone() }.into());
            }
            let mut servers = topology::chunkservers_of(tx, &name)?;
            let out: HashMap<ChunkserverId, OutRow> =
                tx.scan::<OutRow>(&(), None, usize::MAX)?.into_iter().collect();
            servers.retain(|(id, _)| !out.contains_key(id));
            Ok(servers)
        })?;
        let disks: Vec<Disk> =
            servers.into_iter().map(|(id, row)| Disk { id, zone: row.zone }).collect();
        let max = self.copysets_max;
        let wanted = match r.copysets {
            0 => placement::default_copysets(disks.len(), r.replicas),
            n if n as usize > disks.len() * max as usize => {
                let needed = n as usize / disks.len().max(1);
                return Err(CallError::Placement(placement::PlacementError::TooManyCopysets {
                    needed,
                    max,
                }));
            }
            n => n,
        };
        let plan = placement::plan(&disks, r.replicas, wanted, max, rng::nonzero_u64())
            .map_err(CallError::Placement)?;
        self.propose(
            id,
            Command::CreatePool { name: name.clone(), replicas: r.replicas, copysets: plan },
        )
        .await?;
        self.pool(name)
    }

    fn pool(&self, name: String) -> Result<mds::Pool, CallError> {
        let pools = self.pools()?;
        pools
            .into_iter()
            .find(|p| p.name == name)
            .ok_or_else(|| CommandRefusal::NoSuchPool { name }.into())
    }

    fn pools(&self) -> Result<Vec<mds::Pool>, CallError> {
        self.read(|tx| {
            let mut pools = vec![];
            for (id, row) in tx.scan::<PoolRow>(&(), None, usize::MAX)? {
                let servers = topology::chunkservers_of(tx, &row.name)?;
                let zones: std::collections::BTreeSet<&str> =
                    servers.iter().map(|(_, s)| &s.zone[..]).collect();
                let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
                let (chunkservers, zones) = (count(servers.len()), count(zones.len()));
                let PoolRow { name, replicas, copysets } = row;
                pools.push(mds::Pool { id: id.0, name, replicas, copysets, chunkservers, zones });
            }
            Ok(pools)
        })
    }

    pub(crate) async fn list_pools(&self) -> Result<mds::PoolList, CallError> {
        self.lead_at_any_age().await?;
        Ok(mds::PoolList { pools: self.pools()? })
    }
}
