//! Chunkserver registration, and identity checks on heartbeats.
//!
//! [`crate::claims`] decides which process may hold an identity; [`crate::machine::identity`]
//! tracks what its disk has promised. If a process does not hold the identity, the MDS sends it no
//! orders, ignores its reports, and gives its address to no other chunkserver.

use super::age::{self, Witness};
use super::status::CallError;
use super::{Core, names};
use crate::liveness::Health;
use crate::machine::command::{Command, CommandOutcome, DecodeError, Registration};
use crate::machine::identity::{self, Claim, IdentityCommand};
use crate::machine::row::{
    ChunkserverRow, ChunkserverUuidRow, ClusterRow, CopysetRow, Counter, CounterRow, IdentityRow,
    Mark, ReplicaRow,
};
use crate::machine::topology;
use crate::refusal::CommandRefusal;
use ogee_common::id::{ChunkserverId, CopysetId};
use ogee_common::limits::HEARTBEAT_INTERVAL;
use ogee_common::sim::{self, Canary};
use ogee_proto::mds;
use std::collections::BTreeMap;

/// More than a disk can promise while it is out of contact.
const LEAP: u64 = 1 << 32;

/// The holder of an identity at the time a claim is checked.
struct IdentityHolder {
    /// 0 for a disk that has never registered.
    id: ChunkserverId,
    row: Option<ChunkserverRow>,
    identity: IdentityRow,
}

impl Core {
    pub(crate) async fn register_chunkserver(
        &self,
        r: mds::RegisterChunkserverRequest,
    ) -> Result<mds::RegisterChunkserverReply, CallError> {
        let new = Registration {
            uuid: names::uuid("uuid", &r.uuid)?,
            id: ChunkserverId(r.id),
            cluster: if r.cluster.is_empty() {
                None
            } else {
                Some(names::uuid("cluster", &r.cluster)?)
            },
            addr: names::addr(&r.addr)?,
            pool: names::name("pool", &r.pool)?,
            zone: names::name("zone", &r.zone)?,
            host: names::name("host", &r.host)?,
            capacity_bytes: r.capacity_bytes,
        };
        self.lead_at_any_age().await?;
        let level = self.level()?;
        if r.level < level {
            return Err(CallError::OlderBuild);
        }
        if r.id != 0 {
            self.begin_lead().await?;
            let seen = self.seen_of_disk(r.id, r.seen.as_ref())?;
            let witness = Witness { id: new.id, addr: &r.addr, cluster: &r.cluster, seen };
            if !self.may_order(&witness).await? {
                return Err(CommandRefusal::Outdated { chunkserver: new.id }.into());
            }
        }
        if !r.new_disk
            && let Err(taken) = self.read(|tx| identity::refuse_taken_address(tx, &new))
        {
            return refused(taken, r.incarnation);
        }
        if r.ask_only {
            return Ok(mds::RegisterChunkserverReply::default());
        }
        let holder = self.read(|tx| {
            // A new disk may have crashed after it was registered and before it wrote its id down.
            let of_uuid = tx.get::<ChunkserverUuidRow>(&new.uuid)?.filter(|_| new.id.0 == 0);
            let id = of_uuid.map_or(new.id, |row| row.0);
            Ok(IdentityHolder { id, row: tx.get(&id)?, identity: identity::of(tx, id)? })
        })?;
        if let Some(reply) = self.judge(&new, &holder, &r)? {
            return Ok(reply);
        }
        self.live.restarted(holder.id);
        if r.incarnation == 0 || level == 0 {
            return self.register_older_build(new).await;
        }
        self.claim(new, &holder, &r).await
    }

    /// The mark that a disk has seen. If this metadata never issued the disk's id, newer metadata
    /// did.
    fn seen_of_disk(&self, id: u32, seen: Option<&mds::MetadataMark>) -> Result<Mark, CallError> {
        let last = self.read(|tx| {
            Ok(tx.get::<CounterRow>(&(Counter::Chunkserver as u8))?.map_or(0, |row| row.last))
        })?;
        let seen = age::mark(seen);
        Ok(if u64::from(id) <= last { seen } else { age::beyond(seen) })
    }

    /// Returns the reply for a claim that must wait or is refused; `None` if it may proceed.
    fn judge(
        &self,
        new: &Registration,
        holder: &IdentityHolder,
        r: &mds::RegisterChunkserverRequest,
    ) -> Result<Option<mds::RegisterChunkserverReply>, CallError> {
        let (id, incarnation) = (holder.id, holder.identity.incarnation);
        let wait = || Ok(Some(mds::RegisterChunkserverReply { wait: true, ..Default::default() }));
        if r.accept_older && (!self.claims.is_informed() || self.may_have_died()?) {
            // It is too early to tell which copysets have a majority without this disk.
            return wait();
        }
        // The disk is unknown or was removed.
        let Some(row) = holder.row.as_ref().filter(|row| row.uuid == new.uuid) else {
            return Ok(None);
        };
        if sim::planted(Canary::ClonedIdentity) {
            return Ok(None);
        }
        // `promised` never decreases across a restart. A lower value means a copy of the disk.
        let is_as_left = r.incarnation == 0
            || r.promised >= holder.identity.promised.max(self.claims.promised(id));
        let is_restart =
            row.addr == new.addr && is_as_left && !self.claims.was_replaced(id, r.incarnation);
        if (r.incarnation != 0 && r.incarnation == incarnation)
            || is_restart
            || self.claims.is_silent(id)
        {
            return Ok(None);
        }
        if r.incarnation == 0 {
            return Err(CommandRefusal::WrongIdentity(id).into());
        }
        if self.claims.lives_beside(id, r.incarnation) {
            let holder = Some(holder_of(id, row));
            return Ok(Some(mds::RegisterChunkserverReply { holder, ..Default::default() }));
        }
        wait()
    }

    /// Whether a chunkserver that still counts as up has missed several heartbeats.
    pub(super) fn may_have_died(&self) -> Result<bool, CallError> {
        let rows = self.read(|tx| Ok(tx.scan::<ChunkserverRow>(&(), None, usize::MAX)?))?;
        let is_unsure = |id| {
            self.live.health(id) == Health::Up && self.live.vitals(id).1 > 4 * HEARTBEAT_INTERVAL
        };
        Ok(rows.into_iter().any(|(id, _)| is_unsure(id)))
    }

    async fn claim(
        &self,
        new: Registration,
        holder: &IdentityHolder,
        r: &mds::RegisterChunkserverRequest,
    ) -> Result<mds::RegisterChunkserverReply, CallError> {
        let (id, identity) = (holder.id, holder.identity);
        let remembered = self.claims.promised(id);
        let is_known =
            holder.row.as_ref().is_some_and(|row| row.addr == new.addr && row.uuid == new.uuid);
        let accepted = if r.accept_older { self.without_majority(id)? } else { vec![] };
        self.go_on_without_absent(id, &accepted).await?;
        if is_known
            && identity.incarnation == r.incarnation
            && r.promised >= identity.promised.max(remembered)
        {
            // A keepalive, or a retry after a lost reply. There is nothing to write.
            self.claims.heard(id, r.promised, identity.promised);
            let cluster = self.read(|tx| {
                Ok(tx.get::<ClusterRow>(&())?.ok_or(CommandRefusal::NotFormed)?.cluster)
            })?;
            let (id, cluster) = (id.0, cluster.to_vec().into());
            return Ok(mds::RegisterChunkserverReply {
                id,
                cluster,
                accepted,
                ..Default::default()
            });
        }
        let promised = if sim::planted(Canary::ClonedIdentity) {
            identity.promised.max(remembered)
        } else {
            0
        };
        let claim = Claim {
            registration: new,
            incarnation: r.incarnation,
            promised: r.promised.max(promised),
            remembered,
            instead_of: identity.incarnation,
            new_disk: r.new_disk,
        };
        let outcome = match self
            .propose(None, Command::Identity(IdentityCommand::Claim(claim)))
            .await
        {
            Err(error) if error.is_refusal(|refusal| *refusal == CommandRefusal::PlanOutdated) => {
                // Another process won the race. Wait to see which one is alive.
                return Ok(mds::RegisterChunkserverReply { wait: true, ..Default::default() });
            }
            Err(error) => return refused(error, r.incarnation),
            Ok(outcome) => outcome,
        };
        let CommandOutcome::Claimed { id, cluster, older_than } = outcome else {
            return Err(CallError::Answer(DecodeError::Trailing));
        };
        if older_than > 0 {
            let (promised, addr) = (r.promised, &r.addr);
            tracing::warn!(target: "controlpath", chunkserver = %id, promised, older_than, addr, "a disk was restored from an older copy");
        }
        self.claims.taken(id, r.incarnation, identity.incarnation);
        self.displace_others(id)?;
        self.confirmed_by(id)?;
        let (id, cluster) = (id.0, cluster.to_vec().into());
        Ok(mds::RegisterChunkserverReply {
            id,
            cluster,
            promised: older_than,
            accepted,
            ..Default::default()
        })
    }

    /// Registers without an incarnation: the chunkserver sent none, or the cluster is at level 0.
    async fn register_older_build(
        &self,
        new: Registration,
    ) -> Result<mds::RegisterChunkserverReply, CallError> {
        match self.propose(None, Command::RegisterChunkserver(new)).await? {
            CommandOutcome::Registered { id, cluster } => {
                self.displace_others(id)?;
                self.confirmed_by(id)?;
                let (id, cluster) = (id.0, cluster.to_vec().into());
                Ok(mds::RegisterChunkserverReply { id, cluster, ..Default::default() })
            }
            _ => Err(CallError::Answer(DecodeError::Trailing)),
        }
    }

    /// Marks other chunkservers with the same address as down: their disk or directory was
    /// replaced.
    fn displace_others(&self, id: ChunkserverId) -> Result<(), CallError> {
        let rows = self.read(|tx| Ok(tx.scan::<ChunkserverRow>(&(), None, usize::MAX)?))?;
        let addr = rows.iter().find(|(other, _)| *other == id).map(|(_, row)| &row.addr);
        let others = rows.iter().filter(|(other, row)| *other != id && Some(&row.addr) == addr);
        others.for_each(|(other, _)| self.live.displace(*other));
        Ok(())
    }

    /// Marks absent disks as older copies, so that they are rebuilt when they return. A majority
    /// that includes an accepted older copy may diverge from them. Call this before the accepted
    /// replicas open.
    async fn go_on_without_absent(
        &self,
        id: ChunkserverId,
        accepted: &[u32],
    ) -> Result<(), CallError> {
        let mut absent = BTreeMap::new();
        for (copyset, row) in self.read(|tx| topology::hosted(tx, id))? {
            let others =
                row.replicas.iter().map(|replica| replica.chunkserver).filter(|other| *other != id);
            let (working, away): (Vec<_>, Vec<_>) =
                others.partition(|other| self.live.health(*other) == Health::Up);
            if accepted.contains(&copyset.0) && 2 * (working.len() + 1) > row.replicas.len() {
                for other in away {
                    let promised = self
                        .read(|tx| identity::of(tx, other))?
                        .promised
                        .max(self.claims.promised(other));
                    absent.insert(other, promised.saturating_add(LEAP));
                }
            }
        }
        if !absent.is_empty() {
            tracing::warn!(target: "controlpath", away = ?absent.keys(), accepted = %id, "older copies are accepted: these disks are rebuilt when they come back");
            let promised = absent.into_iter().collect();
            self.propose(None, Command::Identity(IdentityCommand::Promised { promised })).await?;
        }
        Ok(())
    }

    /// The chunkserver's copysets that cannot be rebuilt, because the other working replicas are
    /// not a majority.
    fn without_majority(&self, id: ChunkserverId) -> Result<Vec<u32>, CallError> {
        let scene = self.scene()?;
        let is_up = |id| self.live.health(id) == Health::Up;
        let is_alone = |(copyset, row): &(CopysetId, CopysetRow)| {
            let moving = scene.moves.get(copyset).filter(|moving| moving.added.created);
            // Hosts come back one by one, so a rebuild may have begun that can never go on. But a
            // new replica that has received anything may be a voter that the copies do not know.
            let may_have_data = |target| {
                !is_up(target)
                    || !self.live.heard_of(target)
                    || self.live.applied(*copyset, target) > 0
            };
            let is_deleted = |r: &ReplicaRow| {
                moving.is_some_and(|moving| moving.added.chunkserver == r.chunkserver)
            };
            let works = |r: &&ReplicaRow| {
                r.chunkserver != id
                    && is_up(r.chunkserver)
                    && !scene.failed.contains(&r.replica)
                    && !is_deleted(r)
            };
            !moving.is_some_and(|moving| may_have_data(moving.added.chunkserver))
                && 2 * row.replicas.iter().filter(works).count() <= row.replicas.len()
        };
        let hosted = self.read(|tx| topology::hosted(tx, id))?;
        Ok(hosted.into_iter().filter(is_alone).map(|(copyset, _)| copyset.0).collect())
    }

    /// Returns `None` if the heartbeat comes from the identity's holder, or else the reply to send.
    ///
    /// # Errors
    /// `WrongCluster` for an older build, which understands no such reply.
    pub(super) async fn refuse_stranger(
        &self,
        id: ChunkserverId,
        row: &ChunkserverRow,
        r: &mds::HeartbeatRequest,
    ) -> Result<Option<mds::HeartbeatReply>, CallError> {
        if sim::planted(Canary::ClonedIdentity) {
            return Ok(None);
        }
        let known = self.read(|tx| identity::of(tx, id))?;
        // The rows store no incarnations until the upgrade is finalised.
        let incarnation = if self.level()? == 0 { 0 } else { r.incarnation };
        let is_at_home = r.addr.is_empty() || r.addr == row.addr;
        if incarnation == 0 && !is_at_home {
            // Older builds register only at startup, and may have moved while the MDS was down.
            if !self.claims.is_silent(id) {
                return Err(CommandRefusal::WrongIdentity(id).into());
            }
            self.moved(id, row, &r.addr).await?;
        } else if incarnation != 0 && (incarnation != known.incarnation || !is_at_home) {
            if self.claims.lives_beside(id, incarnation) {
                let holder = Some(holder_of(id, row));
                return Ok(Some(mds::HeartbeatReply { holder, ..Default::default() }));
            }
            return Ok(Some(mds::HeartbeatReply { register: true, ..Default::default() }));
        }
        self.claims.heard(id, r.promised, known.promised);
        Ok(None)
    }

    /// Updates the address of a chunkserver that runs an older build.
    async fn moved(
        &self,
        id: ChunkserverId,
        row: &ChunkserverRow,
        addr: &str,
    ) -> Result<(), CallError> {
        let registration = Registration {
            uuid: row.uuid,
            id,
            cluster: None,
            addr: names::addr(addr)?,
            pool: row.pool.clone(),
            zone: row.zone.clone(),
            host: row.host.clone(),
            capacity_bytes: row.capacity_bytes,
        };
        self.propose(None, Command::RegisterChunkserver(registration)).await.map(|_| ())
    }

    /// Writes the disks' promises to the log, if a save is due.
    pub(crate) async fn save_promises(&self) -> Result<(), CallError> {
        if self.level()? == 0 {
            return Ok(());
        }
        let promised = self.claims.unsaved();
        if !promised.is_empty() {
            let command = IdentityCommand::Promised { promised: promised.clone() };
            self.propose(None, Command::Identity(command)).await?;
            self.claims.saved(&promised);
        }
        Ok(())
    }
}

fn holder_of(id: ChunkserverId, row: &ChunkserverRow) -> mds::Holder {
    mds::Holder { chunkserver: id.0, addr: row.addr.clone(), host: row.host.clone() }
}

/// Turns `AddressTaken` into a reply that names the previous holder, if the caller supports that.
fn refused(error: CallError, incarnation: u64) -> Result<mds::RegisterChunkserverReply, CallError> {
    match &error {
        CallError::Refused(refusal) if incarnation != 0 => match &**refusal {
            CommandRefusal::AddressTaken { id, addr, host } => {
                let holder =
                    mds::Holder { chunkserver: id.0, addr: addr.clone(), host: host.clone() };
                Ok(mds::RegisterChunkserverReply { holder: Some(holder), ..Default::default() })
            }
            _ => Err(error),
        },
        _ => Err(error),
    }
}
