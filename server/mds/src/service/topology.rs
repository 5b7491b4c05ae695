//! Calls about chunkservers and copysets, and the heartbeats by which chunkservers learn
//! what to do.

use super::convert::count_of;
use super::freshness::{self, Witness};
use super::{Core, Result, convert, names};
use crate::liveness::{Vitals, clock_skew_ms};
use ogee_common::id::{ChunkserverId, CopysetId, LayerId, ReplicaId};
use ogee_common::limits::COPYSETS_PER_CHUNKSERVER_LIMIT;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_mds_machine::row::{
    ChunkserverRow, CopysetRow, LostChunkserverRow, LostCopysetRow, MoveRow, OutRow, TaskKind,
    TaskRow, TaskTodoRow,
};
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::{Step, access, layers, tasks, topology};
use ogee_mds_planners::recovery::salvage;
use ogee_proto::mds::{self, layer_task::Kind};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashMap};

/// Maximum copysets per call: enough for many segments.
const COPYSETS_ASKED_MAX: usize = 4096;
/// Maximum task completions accepted per heartbeat. The chunkserver resends the rest.
const DONE_PER_HEARTBEAT_MAX: usize = 4096;
/// Maximum copyset reports per heartbeat. Replicas that moved away are reported for a while too.
const REPORTS_MAX: usize = 2 * COPYSETS_PER_CHUNKSERVER_LIMIT as usize;
/// Maximum spans of deleted layers per heartbeat reply.
const DELETED_SPANS_MAX: usize = 512;

fn deleted_layers(tx: &Tx<'_>, from: u64) -> Step<mds::DeletedLayers> {
    let spans = layers::deleted(tx, LayerId(from), DELETED_SPANS_MAX + 1)?;
    let next = spans.get(DELETED_SPANS_MAX).map_or(0, |span| span.start().0);
    let page = spans.iter().take(DELETED_SPANS_MAX);
    let spans = page.map(|span| mds::LayerSpan { first: span.start().0, last: span.end().0 });
    Ok(mds::DeletedLayers { spans: spans.collect(), next })
}

/// A task for a chunkserver, without its copysets.
fn layer_task(tx: &Tx<'_>, id: u64, row: &TaskRow) -> Step<mds::LayerTask> {
    let kind = match row.kind {
        TaskKind::Fence(epoch) => Kind::Fence(epoch.0),
        TaskKind::Seal(seq) => Kind::Seal(seq.0),
        TaskKind::DropLayer => Kind::DropLayer(mds::Empty {}),
        TaskKind::DropVersion { after, seq, next } => {
            Kind::DropVersion(mds::DropVersion { after: after.0, seq: seq.0, next: next.0 })
        }
        TaskKind::Flatten { needed } => {
            let ancestry = layers::ancestry(tx, &tx.expect(&row.layer)?)?;
            let chain = ancestry.iter().map(|p| mds::Ancestor { layer: p.layer.0, seq: p.seq.0 });
            Kind::Flatten(mds::Flatten { needed: needed.0, chain: chain.collect() })
        }
    };
    Ok(mds::LayerTask { id, layer: row.layer.0, copysets: vec![], kind: Some(kind) })
}

impl Core {
    pub(crate) async fn heartbeat(
        &self,
        mut r: mds::HeartbeatRequest,
    ) -> Result<mds::HeartbeatReply> {
        let id = ChunkserverId(names::id("chunkserver", r.chunkserver)?);
        let uuid = names::uuid("uuid", &r.uuid)?;
        names::at_most(REPORTS_MAX, "copyset reports", r.copysets.len().max(r.failed.len()))?;
        self.lead_even_if_outdated().await?;
        self.begin_lead().await?;
        let seen = freshness::from_message(r.seen.as_ref());
        let witness = Witness { id, addr: &r.addr, cluster: &r.cluster, seen };
        if !self.may_order(&witness).await? {
            self.observed_replicas.note(&r);
            let recovery = self.recovery.wanted_from(id);
            return Ok(mds::HeartbeatReply { outdated: true, recovery, ..Default::default() });
        }
        self.observed_replicas.clear();
        if self.row::<LostChunkserverRow>(&id)?.is_some() {
            return Ok(mds::HeartbeatReply { lost: true, ..Default::default() });
        }
        let row = self.read(|tx| topology::identified(tx, id, uuid))?;
        if let Some(reply) = self.refuse_stranger(id, &row, &r)? {
            return Ok(reply);
        }
        self.refuse_older_build(r.level)?;
        self.confirmed_by(id)?;
        self.take_salvage_reports(&mut r).await?;
        let copied = r.copysets.iter().filter(|c| c.copied_bytes > 0);
        let vitals = Vitals {
            capacity_bytes: r.capacity_bytes,
            free_bytes: r.free_bytes,
            full: r.full,
            low_space: r.low_space,
            encrypted: r.encrypted,
            disk_error: r.disk_error.clone(),
            failed: r.failed.iter().map(|f| ReplicaId(f.replica)).collect(),
            scrub: r.scrub.unwrap_or_default(),
            verify: r.verify.unwrap_or_default(),
            different_records: r.different_records,
            protocol: r.protocol,
            protocol_min: r.protocol_min,
            copied: copied.map(|c| (CopysetId(c.copyset), c.copied_bytes)).collect(),
            version: r.version.clone(),
            level: r.level,
            broken_links: r.broken_links.clone(),
            clock_skew_ms: clock_skew_ms(r.unix_ms),
        };
        self.live.heard(id, vitals);
        self.access.note(r.certificate);
        self.access.confirmed.lock().insert(id, r.withdrawals_through);
        if let Some(load) = r.load {
            self.live.note_load(id, &row.pool, load);
        }
        if let Some(space) = &r.space {
            self.spaces.note(id, space);
        }
        self.live.note_replicas(
            id,
            &r.copysets,
            std::time::Duration::from_micros(r.flush_wait_micros),
        );
        self.take_reports(id, &r).await?;
        let reply = self.orders(id, &row, &r)?;
        self.pace(&reply).await?;
        Ok(reply)
    }

    /// Commits the news in a heartbeat: created replicas, finished moves and finished tasks.
    async fn take_reports(&self, id: ChunkserverId, r: &mds::HeartbeatRequest) -> Result<()> {
        let hosted = self.read(|tx| topology::hosted(tx, id))?;
        let reported: HashMap<u32, u64> =
            r.copysets.iter().map(|c| (c.copyset, c.replica)).collect();
        let replicas = self.read(|tx| {
            let mut created = vec![];
            for (copyset, row) in &hosted {
                let joining = tx.get::<MoveRow>(copyset)?.and_then(|moving| moving.added);
                for new in row.replicas.iter().chain(&joining).filter(|replica| !replica.created) {
                    if new.chunkserver == id && reported.get(&copyset.0) == Some(&new.replica.0) {
                        created.push((*copyset, new.replica));
                    }
                }
            }
            Ok(created)
        })?;
        if !replicas.is_empty() {
            self.propose(Command::ReplicasCreated { replicas }).await?;
        }
        self.settle_moves(id, &r.copysets).await?;
        let done =
            r.done.iter().take(DONE_PER_HEARTBEAT_MAX).map(|d| (d.task, CopysetId(d.copyset)));
        let done = self.read(|tx| {
            let mut known = vec![];
            for (task, copyset) in done {
                let is_hosted = hosted.iter().any(|(c, _)| *c == copyset);
                if is_hosted && tx.has::<TaskTodoRow>(&(copyset, task))? {
                    known.push((task, copyset));
                }
            }
            Ok(known)
        })?;
        if !done.is_empty() {
            self.propose(Command::TasksDone { done }).await?;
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
    ) -> Result<mds::HeartbeatReply> {
        let addresses = self.shared.addresses()?;
        let addrs = &addresses.all;
        let peers =
            addresses.by_pool.get(&row.pool).ok_or(CommandRefusal::NoSuchChunkserver(id))?;
        let new_peers = if r.peers_digest == peers.digest { &[] } else { &peers.list[..] };
        self.read(|tx| {
            let hosted = topology::hosted(tx, id)?;
            let mut work: BTreeMap<u64, mds::LayerTask> = BTreeMap::new();
            for report in r.copysets.iter().filter(|c| c.leader == id.0) {
                for (task, row) in tasks::of_copyset(tx, CopysetId(report.copyset))? {
                    let task = match work.entry(task) {
                        Entry::Occupied(known) => known.into_mut(),
                        Entry::Vacant(new) => new.insert(layer_task(tx, task, &row)?),
                    };
                    task.copysets.push(report.copyset);
                }
            }
            let create = hosted
                .iter()
                .flat_map(|(_, row)| &row.replicas)
                .filter(|replica| replica.chunkserver == id && !replica.created)
                .map(|replica| replica.replica.0)
                .collect();
            let orders = self.move_orders(tx, id, &hosted, r, addrs)?;
            let hand_overs = self.live.hand_overs_of(id).into_iter();
            let version = ogee_mds_machine::version::current(tx)?;
            let rank = peers.list.partition_point(|(other, _)| *other < id);
            let is_own = |row: &CopysetRow| row.replicas.iter().any(|r| r.chunkserver == id);
            let hosted_on = |holds: fn(&Vitals) -> bool| -> Vec<u32> {
                let is_on = |row: &CopysetRow| {
                    row.replicas.iter().any(|r| self.live.is_up_with(r.chunkserver, holds))
                };
                hosted.iter().filter(|(_, row)| is_on(row)).map(|(id, _)| id.0).collect()
            };
            let own = hosted.iter().filter(|(_, row)| is_own(row));
            Ok(mds::HeartbeatReply {
                mds: self.nodes.addrs(),
                hand_over: hand_overs
                    .map(|o| mds::HandOver { copyset: o.copyset.0, replica: o.to.0 })
                    .collect(),
                version: Some(freshness::message(version)),
                keep_copy: self.copies.is_due(
                    id,
                    rank,
                    freshness::from_message(r.copy.as_ref()),
                    version,
                ),
                recovery: self.recovery.wanted_from(id),
                scrub: self.live.scrub_order(id),
                verify: self.live.verify_order(id),
                salvages: salvage::orders(tx, &hosted)?,
                host: own.map(|(id, row)| self.copyset(*id, row, addrs)).collect(),
                create,
                withdrawals: access::withdrawals(tx, r.withdrawals_through)?,
                tasks: work.into_values().collect(),
                deleted: r.deleted_from.map(|from| deleted_layers(tx, from)).transpose()?,
                peers: new_peers
                    .iter()
                    .map(|(id, addr)| mds::Peer { chunkserver: id.0, addr: addr.clone() })
                    .collect(),
                peers_digest: peers.digest,
                full: hosted_on(|vitals| vitals.full),
                low_space: hosted_on(|vitals| vitals.low_space),
                ..orders
            })
        })
    }

    fn copyset(
        &self,
        id: CopysetId,
        row: &CopysetRow,
        addrs: &HashMap<ChunkserverId, String>,
    ) -> mds::Copyset {
        let leader = self.live.leader(id);
        mds::Copyset {
            id: id.0,
            pool: row.pool.0,
            replicas: row.replicas.iter().map(|r| convert::replica(r, addrs)).collect(),
            leader: leader.chunkserver.0,
            term: leader.term.0,
            conf_epoch: row.conf_epoch,
            state: String::new(),
            replica_states: vec![],
        }
    }

    fn copysets(&self, rows: &[(CopysetId, CopysetRow)]) -> Result<mds::CopysetList> {
        let addrs = self.shared.addresses()?;
        let copysets = rows.iter().map(|(id, row)| self.copyset(*id, row, &addrs.all)).collect();
        Ok(mds::CopysetList { copysets })
    }

    pub(crate) async fn get_copysets(
        &self,
        r: mds::GetCopysetsRequest,
    ) -> Result<mds::CopysetList> {
        names::at_most(COPYSETS_ASKED_MAX, "copysets", r.ids.len())?;
        self.lead_even_if_outdated().await?;
        if let Err(refused) = self.wait_until_current().await {
            return self.sighted(&r.ids, refused);
        }
        let rows = self.read(|tx| {
            let mut rows = vec![];
            for id in r.ids.iter().map(|id| CopysetId(*id)) {
                let Some(mut row) = tx.get::<CopysetRow>(&id)? else { continue };
                // A new replica may lead before the move ends, so clients need its address.
                if let Some(added) = tx.get::<MoveRow>(&id)?.and_then(|moving| moving.added)
                    && row.replicas.iter().all(|r| r.chunkserver != added.chunkserver)
                {
                    row.replicas.push(added);
                }
                rows.push((id, row));
            }
            Ok(rows)
        })?;
        let mut list = self.copysets(&rows)?;
        let lost = self.rows::<LostCopysetRow>()?.into_iter().map(|(id, _)| id.0);
        let asked = lost.filter(|id| r.ids.contains(id));
        list.copysets.extend(asked.map(|id| mds::Copyset { id, ..Default::default() }));
        Ok(list)
    }

    pub(crate) async fn list_copysets(&self) -> Result<mds::CopysetList> {
        self.lead_even_if_outdated().await?;
        let facts = self.health_facts()?;
        let ids = facts.copysets.iter().map(|copyset| copyset.id.0);
        let health: HashMap<_, _> = ids.zip(facts.copyset_health()).collect();
        let mut list = self.copysets(&self.rows::<CopysetRow>()?)?;
        for copyset in &mut list.copysets {
            let Some(health) = health.get(&copyset.id) else { continue };
            copyset.state = health.state.as_str().to_owned();
            copyset.replica_states = health.replicas.iter().map(|r| r.as_str().into()).collect();
        }
        Ok(list)
    }

    pub(crate) async fn list_chunkservers(&self) -> Result<mds::ChunkserverList> {
        self.lead_even_if_outdated().await?;
        let rows = self.read(|tx| {
            let mut rows = vec![];
            for (id, row) in tx.all::<ChunkserverRow>()? {
                let out = tx.get::<OutRow>(&id)?.map_or("", |out| out.reason.as_str()).to_owned();
                rows.push((id, row, topology::hosted(tx, id)?.len(), out));
            }
            Ok(rows)
        })?;
        let full = self.live.full();
        let leads = self.live.lead_counts();
        let show = |(id, row, copysets, out): (ChunkserverId, ChunkserverRow, usize, String)| {
            let (vitals, silent) = self.live.vitals(id);
            mds::Chunkserver {
                id: id.0,
                addr: row.addr,
                pool: row.pool,
                zone: row.zone,
                host: row.host,
                capacity_bytes: vitals.as_ref().map_or(row.capacity_bytes, |v| v.capacity_bytes),
                free_bytes: vitals.as_ref().map_or(0, |v| v.free_bytes),
                state: self.live.health(id).as_str().to_owned(),
                copysets: count_of(copysets),
                leaders: count_of(leads(id)),
                silent_ms: u64::try_from(silent.as_millis()).unwrap_or(u64::MAX),
                disk_error: vitals.map_or_else(String::new, |v| v.trouble()),
                out,
                full: full.contains(&id),
                encrypted: self.live.encrypted(id),
                slow: self.live.slow(id).unwrap_or_default(),
                load: self.live.load(id).and_then(|load| load.window),
            }
        };
        Ok(mds::ChunkserverList { chunkservers: rows.into_iter().map(show).collect() })
    }
}
