//! Lists chunkservers and copysets, each with its present state.

use super::status::ClusterHealth;
use crate::call::caller::Caller;
use crate::call::convert::{self, count_of};
use crate::call::error::Result;
use crate::call::names;
use crate::core::Core;
use crate::memory::liveness::Liveness;
use crate::memory::observed_replicas::ObservedReplicas;
use ogee_common::id::{ChunkserverId, CopysetId};
use ogee_mds_machine::chunkservers::rows::ChunkserverRow;
use ogee_mds_machine::placement::rows::{CopysetRow, LostCopysetRow, MoveRow, OutRow};
use ogee_mds_machine::placement::topology;
use ogee_proto::mds;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

/// Maximum copysets per call: enough for many segments.
const COPYSETS_ASKED_MAX: usize = 4096;

/// Describes chunkservers and copysets.
pub(crate) struct Topology {
    pub(crate) core: Arc<Core>,
    pub(crate) live: Arc<Liveness>,
    pub(crate) observed_replicas: Arc<ObservedReplicas>,
    pub(crate) health: Arc<ClusterHealth>,
}

impl Topology {
    pub(crate) async fn get_copysets(
        &self,
        r: mds::GetCopysetsRequest,
    ) -> Result<mds::CopysetList> {
        names::at_most(COPYSETS_ASKED_MAX, "copysets", r.ids.len())?;
        self.core.lead_even_if_outdated().await?;
        if let Err(refused) = self.core.wait_until_current().await {
            return self.observed_replicas.sighted(&r.ids, refused);
        }
        let rows = self.core.read(|tx| {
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
        let replicas = rows.iter().flat_map(|(_, row)| &row.replicas);
        for id in replicas.map(|replica| replica.chunkserver).collect::<BTreeSet<_>>() {
            list.zones.extend(self.core.row::<ChunkserverRow>(&id)?.map(|row| (id.0, row.zone)));
        }
        let lost = self.core.rows::<LostCopysetRow>()?.into_iter().map(|(id, _)| id.0);
        let asked = lost.filter(|id| r.ids.contains(id));
        list.copysets.extend(asked.map(|id| mds::Copyset { id, ..Default::default() }));
        Ok(list)
    }

    pub(crate) async fn list_copysets(&self) -> Result<mds::CopysetList> {
        self.core.lead_even_if_outdated().await?;
        let facts = self.health.health_facts()?;
        let ids = facts.copysets.iter().map(|copyset| copyset.id.0);
        let health: HashMap<_, _> = ids.zip(facts.copyset_health()).collect();
        let mut list = self.copysets(&self.core.rows::<CopysetRow>()?)?;
        for copyset in &mut list.copysets {
            let Some(health) = health.get(&copyset.id) else { continue };
            copyset.state = health.state.into();
            copyset.replica_states = health.replicas.iter().map(|&r| r.into()).collect();
        }
        Ok(list)
    }

    pub(crate) async fn list_chunkservers(&self) -> Result<mds::ChunkserverList> {
        self.core.lead_even_if_outdated().await?;
        let rows = self.core.read(|tx| {
            let mut rows = vec![];
            for (id, row) in tx.all::<ChunkserverRow>()? {
                let out = tx.get::<OutRow>(&id)?.map(|out| out.reason.to_wire().into());
                rows.push((id, row, topology::hosted(tx, id)?.len(), out));
            }
            Ok(rows)
        })?;
        let full = self.live.full();
        let leads = self.live.lead_counts();
        let show =
            |(id, row, copysets, out): (ChunkserverId, ChunkserverRow, usize, Option<i32>)| {
                let (vitals, silent) = self.live.vitals(id);
                let mut facts = self.health.disk_facts(id, row.addr.clone())?;
                let fault = facts.record.fault_kind();
                let state = match fault.filter(|_| facts.has_cause()) {
                    Some(mds::DiskFaultKind::Hung) => mds::ChunkserverState::Hung,
                    Some(_) => mds::ChunkserverState::Failed,
                    None => self.live.health(id),
                };
                if Caller::current().limited().is_some() {
                    // Hide the disk's paths and serial numbers from tenants.
                    facts = Default::default();
                }
                Ok(mds::Chunkserver {
                    id: id.0,
                    addr: row.addr,
                    pool: row.pool,
                    zone: row.zone,
                    host: row.host,
                    drive: row.drive,
                    capacity_bytes: vitals
                        .as_ref()
                        .map_or(row.capacity_bytes, |v| v.capacity_bytes),
                    reserve_bytes: vitals.as_ref().map_or(0, |v| v.reserve_bytes),
                    file_system_id: vitals.as_ref().map_or(0, |v| v.file_system.id),
                    free_bytes: vitals.map(|v| v.free_bytes),
                    state: state.into(),
                    copysets: count_of(copysets),
                    leaders: count_of(leads(id)),
                    silent_ms: u64::try_from(silent.as_millis()).unwrap_or(u64::MAX),
                    disk_error: facts.trouble().unwrap_or_default(),
                    fault: fault.map(Into::into),
                    bad_pages: facts.record.bad_pages.count,
                    location: Some(facts.record.location),
                    out,
                    full: full.contains(&id),
                    encrypted: self.live.encrypted(id),
                    slow: self.live.slow(id).unwrap_or_default(),
                    load: self.live.load(id).and_then(|load| load.window),
                })
            };
        Ok(mds::ChunkserverList {
            chunkservers: rows.into_iter().map(show).collect::<Result<_>>()?,
        })
    }

    pub(crate) fn copyset(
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
            state: mds::CopysetState::Unspecified.into(),
            replica_states: vec![],
        }
    }

    fn copysets(&self, rows: &[(CopysetId, CopysetRow)]) -> Result<mds::CopysetList> {
        let addrs = self.core.shared.addresses()?;
        let copysets = rows.iter().map(|(id, row)| self.copyset(*id, row, &addrs.all)).collect();
        Ok(mds::CopysetList { copysets, ..Default::default() })
    }
}
