//! The heartbeats by which chunkservers report, and learn what to do.

use super::pacing::pace;
use super::registration::Registrar;
use crate::access::members::Members;
use crate::call::error::{CallError, Result};
use crate::call::names;
use crate::cluster::upgrades::Upgrades;
use crate::core::{Core, freshness};
use crate::health::scrubs;
use crate::health::topology::Topology;
use crate::memory::client_registry::LifeSign;
use crate::memory::liveness::{Liveness, Vitals, clock_skew_ms};
use crate::memory::observed_replicas::ObservedReplicas;
use crate::placement::failovers::Failovers;
use crate::placement::full_disks;
use crate::placement::moves::Moves;
use crate::placement::space::Spaces;
use crate::recovery::copies::MetadataCopies;
use crate::recovery::metadata::{MetadataRecovery, Witness};
use crate::recovery::salvage::Salvages;
use crate::volumes::taking::Takeovers;
use ogee_common::id::{ChunkserverId, CopysetId, LayerId, ReplicaId};
use ogee_common::limits::COPYSETS_PER_CHUNKSERVER_LIMIT;
use ogee_common::sim::{self, InjectedBug};
use ogee_mds_machine::Step;
use ogee_mds_machine::access::withdrawals;
use ogee_mds_machine::chunkservers::rows::ChunkserverRow;
use ogee_mds_machine::cluster::rows::MetricsRow;
use ogee_mds_machine::cluster::version;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::layers::rows::{TaskKind, TaskRow, TaskTodoRow};
use ogee_mds_machine::layers::tasks;
use ogee_mds_machine::layers::tasks::UrgentTasks;
use ogee_mds_machine::placement::rows::{
    CompressionRow, CopysetRow, LostChunkserverRow, MoveRow, PoolNameRow,
};
use ogee_mds_machine::placement::topology;
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::{layers, placement};
use ogee_mds_planners::recovery::salvage;
use ogee_proto::mds;
use ogee_proto::mds::layer_task::Kind;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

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
        TaskKind::MarkFilled => Kind::MarkFilled(mds::Empty {}),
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

/// Passes each part of a heartbeat to the component that handles it, and collects their orders for
/// the reply.
pub(crate) struct Heartbeats {
    pub(crate) core: Arc<Core>,
    pub(crate) live: Arc<Liveness>,
    pub(crate) observed_replicas: Arc<ObservedReplicas>,
    pub(crate) spaces: Arc<Spaces>,
    pub(crate) upgrades: Arc<Upgrades>,
    pub(crate) moves: Arc<Moves>,
    pub(crate) failovers: Arc<Failovers>,
    pub(crate) members: Arc<Members>,
    pub(crate) topology: Arc<Topology>,
    pub(crate) copies: Arc<MetadataCopies>,
    pub(crate) recovery: Arc<MetadataRecovery>,
    pub(crate) salvages: Arc<Salvages>,
    pub(crate) registrar: Arc<Registrar>,
    pub(crate) takeovers: Arc<Takeovers>,
}

impl Heartbeats {
    pub(crate) async fn heartbeat(
        &self,
        mut r: mds::HeartbeatRequest,
    ) -> Result<mds::HeartbeatReply> {
        let id = ChunkserverId(names::id("chunkserver", r.chunkserver)?);
        let uuid = names::uuid("uuid", &r.uuid)?;
        names::at_most(REPORTS_MAX, "copyset reports", r.copysets.len().max(r.failed.len()))?;
        self.core.lead_even_if_outdated().await?;
        self.core.begin_lead().await?;
        let seen = freshness::from_message(r.seen.as_ref());
        let witness = Witness { id, addr: &r.addr, cluster: &r.cluster, seen };
        let may_order = self.recovery.may_order(&witness).await;
        if matches!(may_order, Err(CallError::RivalDisk(_))) {
            // Tell the chunkserver to register instead of failing the call. A chunkserver ignores
            // failed heartbeats, but stops if its registration is refused.
            return Ok(mds::HeartbeatReply { register: true, ..Default::default() });
        }
        if !may_order? {
            self.observed_replicas.note(&r);
            let recovery = self.recovery.wanted_from(id);
            return Ok(mds::HeartbeatReply { outdated: true, recovery, ..Default::default() });
        }
        self.observed_replicas.clear();
        if self.core.row::<LostChunkserverRow>(&id)?.is_some() {
            return Ok(mds::HeartbeatReply { lost: true, ..Default::default() });
        }
        let row = self.core.read(|tx| topology::identified(tx, id, uuid))?;
        if let Some(reply) = self.registrar.refuse_outsider(id, &row, &r)? {
            return Ok(reply);
        }
        self.upgrades.refuse_older_build(r.level)?;
        self.core.confirmed_by(id)?;
        self.salvages.take_salvage_reports(&mut r).await?;
        let vitals = Vitals {
            capacity_bytes: r.capacity_bytes,
            free_bytes: r.free_bytes,
            reserve_bytes: r.reserve_bytes,
            full: r.full,
            lacking_bytes: r.lacking_bytes,
            low_space: r.low_space,
            encrypted: r.encrypted,
            disk_error: r.disk_error.clone(),
            failed: r.failed.iter().map(|f| ReplicaId(f.replica)).collect(),
            scrub: r.scrub.unwrap_or_default(),
            verify: r.verify.unwrap_or_default(),
            file_system: r.file_system.unwrap_or_default(),
            keeps_replicas: !r.held.is_empty(),
            different_records: r.different_records,
            protocol: r.protocol,
            protocol_min: r.protocol_min,
            version: r.version.clone(),
            level: r.level,
            broken_links: r.broken_links.clone(),
            lossy_links: r.lossy_links.clone(),
            limited_identities: r.limited_identities.clone(),
            failing_jobs: r.failing_jobs.clone(),
            clock_skew_ms: clock_skew_ms(r.unix_ms),
        };
        self.live.note_bad_rows(id, std::mem::take(&mut r.bad_rows));
        if !sim::injected(InjectedBug::IgnoreKeepAlives) {
            self.takeovers.hear(r.clients.iter().copied().map(LifeSign::KeepAlive));
        }
        self.live.heard(id, vitals);
        self.members.note_certificate(r.certificate);
        self.members.note_withdrawals(id, r.withdrawals_through);
        if let Some(load) = r.load.clone() {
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
        pace(&self.core, &reply).await?;
        Ok(reply)
    }

    /// Commits the news in a heartbeat: created replicas, finished moves and finished tasks.
    async fn take_reports(&self, id: ChunkserverId, r: &mds::HeartbeatRequest) -> Result<()> {
        let hosted = self.core.read(|tx| topology::hosted(tx, id))?;
        // Do this before committing the first replica, after which a copyset no longer looks new.
        for (copyset, row) in &hosted {
            self.live.note_if_new(*copyset, &row.replicas);
        }
        let reported: HashMap<u32, u64> =
            r.copysets.iter().map(|c| (c.copyset, c.replica)).collect();
        let replicas = self.core.read(|tx| {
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
            self.core.propose(Command::ReplicasCreated { replicas }).await?;
        }
        self.moves.settle_moves(id, &r.copysets).await?;
        self.failovers.take_reports(r).await?;
        let done =
            r.done.iter().take(DONE_PER_HEARTBEAT_MAX).map(|d| (d.task, CopysetId(d.copyset)));
        let done = self.core.read(|tx| {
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
            self.core.propose(Command::TasksDone { done }).await?;
            self.core.tasks_progressed();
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
        let addresses = self.core.shared.addresses()?;
        let addrs = &addresses.all;
        let peers =
            addresses.by_pool.get(&row.pool).ok_or(CommandRefusal::NoSuchChunkserver(id))?;
        let new_peers = if r.peers_digest == peers.digest { &[] } else { &peers.list[..] };
        self.core.read(|tx| {
            let hosted = topology::hosted(tx, id)?;
            let mut work: BTreeMap<u64, mds::LayerTask> = BTreeMap::new();
            let urgent = &mut UrgentTasks::default();
            for report in r.copysets.iter().filter(|c| c.leader == id.0) {
                for (task, row) in tasks::of_copyset_with(tx, CopysetId(report.copyset), urgent)? {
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
            let orders = self.moves.move_orders(tx, id, &hosted, r, addrs)?;
            let hand_overs = self.live.hand_overs_of(id).into_iter();
            let version = version::current(tx)?;
            let rank = peers.list.partition_point(|(other, _)| *other < id);
            let is_own = |row: &CopysetRow| row.replicas.iter().any(|r| r.chunkserver == id);
            // Tell a retired replica who the remaining members are, because it may hold the last
            // good copy of some of their pages.
            let mut retired = vec![];
            for copyset in orders.drop.iter().map(|held| CopysetId(held.copyset)) {
                let row = tx.get::<CopysetRow>(&copyset)?.filter(|row| !is_own(row));
                retired.extend(row.map(|row| (copyset, row)));
            }
            let own = hosted.iter().filter(|(_, row)| is_own(row)).chain(&retired);
            let compression = match tx.get(&row.pool)? {
                Some(PoolNameRow(pool)) => tx.get::<CompressionRow>(&pool)?.filter(|it| it.is_on),
                None => None,
            };
            let mut reply = mds::HeartbeatReply {
                compression: compression.map(|it| mds::CompressionOrder {
                    after_seconds: it.after_seconds,
                    pass: it.pass,
                }),
                mds: self.core.nodes.addrs(),
                probe_round: self.topology.health.probe_round(),
                metrics: Some(tx.get(&())? == Some(MetricsRow(true))),
                space_questions: r.space.as_ref().and_then(|_| self.spaces.questions()),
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
                scrub: scrubs::open_order(tx, id, r.scrub.unwrap_or_default())?,
                verify: self.live.verify_order(id),
                salvages: salvage::orders(tx, &hosted)?,
                host: own.map(|(id, row)| self.topology.copyset(*id, row, addrs)).collect(),
                create,
                withdrawals: withdrawals::all(tx, r.withdrawals_through)?,
                tasks: work.into_values().collect(),
                deleted: r.deleted_from.map(|from| deleted_layers(tx, from)).transpose()?,
                peers: new_peers
                    .iter()
                    .map(|(id, addr)| mds::Peer { chunkserver: id.0, addr: addr.clone() })
                    .collect(),
                peers_digest: peers.digest,
                ..orders
            };
            for copyset in &hosted {
                let sole = placement::sole(tx, copyset.0)?;
                full_disks::add_orders(&self.live, &self.spaces, id, copyset, sole, &mut reply);
            }
            self.failovers.add_orders(tx, r, &mut reply)?;
            Ok(reply)
        })
    }
}
