//! Calls that create, change, list and remove pools.
//!
//! Invariant: the MDS refuses to create or enlarge a pool beyond what its disks can hold, but does
//! not apply that check when the number of replicas is lowered.

use super::view::Views;
use crate::call::convert::count_of;
use crate::call::error::{CallError, Result};
use crate::call::names;
use crate::core::{Core, RequestId};
use crate::memory::liveness::Liveness;
use crate::placement::space::Spaces;
use ogee_common::id::{ChunkserverId, PoolId};
use ogee_common::rng;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::placement::pools::PoolCommand;
use ogee_mds_machine::placement::rows::{
    AcceptedRiskRow, CompressionRow, CopysetRow, OutRow, PoolNameRow, PoolRow,
};
use ogee_mds_machine::placement::topology;
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_mds_machine::volumes::namespace;
use ogee_mds_planners::growth::RoomForReplicas;
use ogee_mds_planners::placement::{self, Disk, PlacementError};
use ogee_proto::mds;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Manages pools.
pub(crate) struct Pools {
    pub(crate) core: Arc<Core>,
    pub(crate) live: Arc<Liveness>,
    pub(crate) views: Arc<Views>,
    pub(crate) spaces: Arc<Spaces>,
    /// Copysets that one chunkserver may hold.
    pub(crate) copysets_max: u32,
}

impl Pools {
    pub(crate) async fn create_pool(
        &self,
        id: RequestId,
        r: mds::CreatePoolRequest,
    ) -> Result<mds::Pool> {
        let name = names::name("pool", &r.name)?;
        self.core.lead().await?;
        if self.core.answered(id)?.is_some() {
            return self.pool(name);
        }
        if self.core.row::<PoolNameRow>(&name)?.is_some() {
            return Err(CommandRefusal::PoolTaken { name }.into());
        }
        let command = PoolCommand::Create {
            name: name.clone(),
            replicas: r.replicas,
            copysets_wanted: r.copysets,
            copysets: self.plan_pool(&name, r.replicas, r.copysets)?,
        };
        self.core.propose_once(id, Command::Pool(command)).await?;
        self.pool(name)
    }

    pub(crate) async fn set_pool(
        &self,
        id: RequestId,
        r: mds::SetPoolRequest,
    ) -> Result<mds::Pool> {
        let name = names::name("pool", &r.name)?;
        self.core.lead().await?;
        if self.core.answered(id)?.is_none() {
            self.set_shape(id, &name, &r).await?;
        }
        // A retry repeats this, because the call may have ended between the two commands.
        if let Some(is_accepted) = r.accept_risk {
            let command = PoolCommand::AcceptRisk { name: name.clone(), is_accepted };
            self.core.propose(Command::Pool(command)).await?;
        }
        if r.compression.is_some() || r.compress_after_seconds.is_some() || r.compress_now {
            let command = PoolCommand::Compress {
                name: name.clone(),
                is_on: r.compression,
                after_seconds: r.compress_after_seconds,
                pass: r.compress_now.then(ogee_common::rng::nonzero_u64),
            };
            self.core.propose(Command::Pool(command)).await?;
        }
        self.pool(name)
    }

    /// Checks the whole request, and sets the numbers of replicas and copysets.
    async fn set_shape(&self, id: RequestId, name: &str, r: &mds::SetPoolRequest) -> Result<()> {
        let (pool, row) = self.core.read(|tx| {
            let pool = namespace::pool(tx, name)?;
            Ok((pool, tx.expect::<PoolRow>(&pool)?))
        })?;
        let replicas = r.replicas.unwrap_or(row.replicas);
        let wanted = "only a pool with one replica has a risk to accept";
        names::require(replicas == 1 || !r.accept_risk(), "option", wanted)?;
        let was_compressed = self.core.row::<CompressionRow>(&pool)?.is_some_and(|it| it.is_on);
        let is_tuned = r.compress_now || r.compress_after_seconds.is_some();
        let wanted = "the pool is not compressed; add --compression zstd";
        names::require(!is_tuned || r.compression.unwrap_or(was_compressed), "option", wanted)?;
        names::require(r.compress_after_seconds != Some(0), "age of cold pages", "at least 1 s")?;
        if !(1..=row.replicas).contains(&replicas) || r.copysets > Some(row.copysets) {
            // A new pool of this shape must be possible.
            let copysets = r.copysets.unwrap_or(row.copysets_wanted).max(row.copysets);
            self.plan_pool(name, replicas, copysets)?;
            self.check_room_for_replicas(pool, replicas)?;
        }
        let command = PoolCommand::Set {
            name: name.to_owned(),
            replicas: r.replicas,
            copysets_wanted: r.copysets,
        };
        self.core.propose_once(id, Command::Pool(command)).await?;
        Ok(())
    }

    pub(crate) async fn remove_pool(
        &self,
        id: RequestId,
        r: mds::RemovePoolRequest,
    ) -> Result<mds::Empty> {
        let name = names::name("pool", &r.name)?;
        self.core.propose_once(id, Command::Pool(PoolCommand::Remove { name })).await?;
        Ok(mds::Empty {})
    }

    pub(crate) async fn list_pools(&self) -> Result<mds::PoolList> {
        self.core.lead_even_if_outdated().await?;
        Ok(mds::PoolList { pools: self.pools()? })
    }

    /// Plans a new pool on the disks that name it. With 0 copysets, their number follows the disks.
    fn plan_pool(
        &self,
        name: &str,
        replicas: u32,
        copysets: u32,
    ) -> Result<Vec<Vec<ChunkserverId>>> {
        let disks = self.core.read(|tx| {
            let mut disks = vec![];
            for (id, row) in topology::chunkservers_of(tx, name)? {
                if !tx.has::<OutRow>(&id)? {
                    disks.push(Disk { id, zone: row.zone });
                }
            }
            Ok(disks)
        })?;
        let max = self.copysets_max;
        let wanted = match copysets {
            0 => placement::default_copysets(disks.len(), replicas),
            n if n as usize > disks.len() * max as usize => {
                let needed = n as usize / disks.len().max(1);
                return Err(CallError::Placement(PlacementError::TooManyCopysets { needed, max }));
            }
            n => n,
        };
        placement::plan(&disks, replicas, wanted, max, rng::nonzero_u64())
            .map_err(CallError::Placement)
    }

    /// Refuses a number of replicas that would fill the pool's disks, because that would stop the
    /// guests' writes.
    fn check_room_for_replicas(&self, pool: PoolId, replicas: u32) -> Result<()> {
        match self.views.view()?.room_for_replicas(pool, replicas as usize) {
            RoomForReplicas::Enough => Ok(()),
            RoomForReplicas::Lacking { bytes } => Err(CallError::NoRoomForReplicas { bytes }),
            RoomForReplicas::Unknown => Err(CallError::RoomUnknown),
        }
    }

    fn pool(&self, name: String) -> Result<mds::Pool> {
        let pool = self.pools()?.into_iter().find(|p| p.name == name);
        pool.ok_or_else(|| CommandRefusal::NoSuchPool { name }.into())
    }

    fn pools(&self) -> Result<Vec<mds::Pool>> {
        self.core.read(|tx| {
            let copysets = tx.all::<CopysetRow>()?;
            let mut pools = vec![];
            for (id, row) in tx.all::<PoolRow>()? {
                let servers = topology::chunkservers_of(tx, &row.name)?;
                let zones: BTreeSet<&str> = servers.iter().map(|(_, s)| &s.zone[..]).collect();
                let own = copysets.iter().filter(|(_, c)| c.pool == id);
                let changing =
                    own.filter(|(_, c)| c.replicas.len() != row.replicas as usize).count();
                let compression = tx.get::<CompressionRow>(&id)?.filter(|row| row.is_on);
                let data = self.spaces.data_on(servers.iter().map(|(id, _)| *id));
                // The last report of a dead disk would show the pass as running forever.
                let is_up = |id: &ChunkserverId| self.live.health(*id) == mds::ChunkserverState::Up;
                let up = Vec::from_iter(servers.iter().map(|(id, _)| *id).filter(is_up));
                let pass = compression.as_ref().map(|row| row.pass);
                pools.push(mds::Pool {
                    compress_after_seconds: compression.map(|row| row.after_seconds),
                    logical_bytes: data.logical_bytes,
                    stored_bytes: data.logical_bytes.saturating_sub(data.saved_bytes),
                    compressing: self.spaces.compressing(up.into_iter(), pass),
                    id: id.0,
                    name: row.name,
                    replicas: row.replicas,
                    copysets: row.copysets,
                    chunkservers: count_of(servers.len()),
                    zones: count_of(zones.len()),
                    copysets_wanted: row.copysets_wanted,
                    copysets_changing: count_of(changing),
                    risk_accepted: tx.has::<AcceptedRiskRow>(&id)?,
                });
            }
            Ok(pools)
        })
    }
}
