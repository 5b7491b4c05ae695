//! Chunkserver registration, and identity checks on heartbeats.
//!
//! [`crate::claims`] decides which process may hold an identity; [`crate::machine::identity`]
//! tracks what its disk has promised. If a process does not hold the identity, the MDS sends it no
//! orders, ignores its reports, and gives its address to no other chunkserver.

use super::age::{self, Witness};
use super::{CallError, Core, Result, names};
use crate::machine::command::{Command, CommandOutcome, Registration};
use crate::machine::identity::{self, Claim, IdentityCommand};
use crate::machine::row::{
    ChunkserverRow, ChunkserverUuidRow, ClusterRow, CopysetRow, Counter, IdentityRow, Mark,
    ReplicaRow,
};
use crate::machine::topology;
use crate::refusal::CommandRefusal;
use ogee_common::id::{ChunkserverId, CopysetId};
use ogee_common::limits::HEARTBEAT_INTERVAL;
use ogee_common::sim::{self, Canary};
use ogee_proto::mds::{
    self, RegisterChunkserverReply as Reply, RegisterChunkserverRequest as Request,
};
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
    pub(crate) async fn register_chunkserver(&self, r: Request) -> Result<Reply> {
        let new = Registration {
            uuid: names::uuid("uuid", &r.uuid)?,
            id: ChunkserverId(r.id),
            cluster: (!r.cluster.is_empty())
                .then(|| names::uuid("cluster", &r.cluster))
                .transpose()?,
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
            return Ok(Reply::default());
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
    fn seen_of_disk(&self, id: u32, seen: Option<&mds::MetadataMark>) -> Result<Mark> {
        let last = self.read(|tx| Ok(tx.last_id(Counter::Chunkserver)?))?;
        let seen = age::mark(seen);
        Ok(if u64::from(id) <= last { seen } else { age::beyond(seen) })
    }

    /// Returns the reply for a claim that must wait or is refused; `None` if it may proceed.
    fn judge(
        &self,
        new: &Registration,
        holder: &IdentityHolder,
        r: &Request,
    ) -> Result<Option<Reply>> {
        let (id, incarnation) = (holder.id, holder.identity.incarnation);
        let wait = || Ok(Some(Reply { wait: true, ..Default::default() }));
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
            return Ok(Some(Reply { holder, ..Default::default() }));
        }
        wait()
    }

    /// Whether a chunkserver that still counts as up has missed several heartbeats.
    pub(super) fn may_have_died(&self) -> Result<bool> {
        let rows = self.rows::<ChunkserverRow>()?;
        let is_unsure = |id| self.live.is_up(id) && self.live.vitals(id).1 > 4 * HEARTBEAT_INTERVAL;
        Ok(rows.into_iter().any(|(id, _)| is_unsure(id)))
    }

    async fn claim(
        &self,
        new: Registration,
        holder: &IdentityHolder,
        r: &Request,
    ) -> Result<Reply> {
        let (id, identity) = (holder.id, holder.identity);
        let remembered = self.claims.promised(id);
        let is_known =
            holder.row.as_ref().is_some_and(|row| row.addr == new.addr && row.uuid == new.uuid);
        let accepted = if r.accept_older { self.without_majority(id)? } else { vec![] };
        self.go_on_without_absent(id, &accepted).await?;
        for copyset in &accepted {
            self.live.forget_leader(CopysetId(*copyset));
        }
        if is_known
            && identity.incarnation == r.incarnation
            && r.promised >= identity.promised.max(remembered)
        {
            // A keepalive, or a retry after a lost reply. There is nothing to write.
            self.claims.heard(id, r.promised, identity.promised);
            let cluster = self.row::<ClusterRow>(&())?.ok_or(CommandRefusal::NotFormed)?.cluster;
            return Ok(Reply { accepted, ..granted(id, cluster) });
        }
        let is_cloned = sim::planted(Canary::ClonedIdentity);
        let promised = if is_cloned { identity.promised.max(remembered) } else { 0 };
        let claim = Claim {
            registration: new,
            incarnation: r.incarnation,
            promised: r.promised.max(promised),
            remembered,
            instead_of: identity.incarnation,
            new_disk: r.new_disk,
        };
        let outcome = match self.propose(Command::Identity(IdentityCommand::Claim(claim))).await {
            Err(error) if error.is_refusal(|refusal| *refusal == CommandRefusal::PlanOutdated) => {
                // Another process won the race. Wait to see which one is alive.
                return Ok(Reply { wait: true, ..Default::default() });
            }
            Err(error) => return refused(error, r.incarnation),
            Ok(outcome) => outcome,
        };
        let CommandOutcome::Claimed { id, cluster, older_than } = outcome else {
            return Err(CallError::OTHER_OUTCOME);
        };
        if older_than > 0 {
            let (promised, addr) = (r.promised, &r.addr);
            tracing::warn!(target: "controlpath", chunkserver = %id, promised, older_than, addr, "a disk was restored from an older copy");
        }
        self.claims.taken(id, r.incarnation, identity.incarnation);
        self.displace_others(id)?;
        self.confirmed_by(id)?;
        Ok(Reply { promised: older_than, accepted, ..granted(id, cluster) })
    }

    /// Registers without an incarnation: the chunkserver sent none, or the cluster is at level 0.
    async fn register_older_build(&self, new: Registration) -> Result<Reply> {
        match self.propose(Command::RegisterChunkserver(new)).await? {
            CommandOutcome::Registered { id, cluster } => {
                self.displace_others(id)?;
                self.confirmed_by(id)?;
                Ok(granted(id, cluster))
            }
            _ => Err(CallError::OTHER_OUTCOME),
        }
    }

    /// Marks other chunkservers with the same address as down: their disk or directory was
    /// replaced.
    fn displace_others(&self, id: ChunkserverId) -> Result<()> {
        let rows = self.rows::<ChunkserverRow>()?;
        let addr = rows.iter().find(|(other, _)| *other == id).map(|(_, row)| &row.addr);
        let others = rows.iter().filter(|(other, row)| *other != id && Some(&row.addr) == addr);
        others.for_each(|(other, _)| self.live.displace(*other));
        Ok(())
    }

    /// Marks absent disks as older copies, so that they are rebuilt when they return. A majority
    /// that includes an accepted older copy may diverge from them. Call this before the accepted
    /// replicas open.
    async fn go_on_without_absent(&self, id: ChunkserverId, accepted: &[u32]) -> Result<()> {
        let mut absent = BTreeMap::new();
        for (copyset, row) in self.read(|tx| topology::hosted(tx, id))? {
            let others =
                row.replicas.iter().map(|replica| replica.chunkserver).filter(|other| *other != id);
            let (working, away): (Vec<_>, Vec<_>) =
                others.partition(|other| self.live.is_up(*other));
            if accepted.contains(&copyset.0) && 2 * (working.len() + 1) > row.replicas.len() {
                for other in away {
                    let saved = self.read(|tx| identity::of(tx, other))?.promised;
                    let promised = saved.max(self.claims.promised(other));
                    absent.insert(other, promised.saturating_add(LEAP));
                }
            }
        }
        if !absent.is_empty() {
            tracing::warn!(target: "controlpath", away = ?absent.keys(), accepted = %id, "older copies are accepted: these disks are rebuilt when they come back");
            let promised = absent.into_iter().collect();
            self.propose(Command::Identity(IdentityCommand::Promised { promised })).await?;
        }
        Ok(())
    }

    /// The chunkserver's copysets that cannot be rebuilt, because the other working replicas are
    /// not a majority.
    fn without_majority(&self, id: ChunkserverId) -> Result<Vec<u32>> {
        let scene = self.scene()?;
        let is_up = |id| self.live.is_up(id);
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
    /// Fails with `WrongCluster` for an older build, which understands no such reply.
    pub(super) async fn refuse_stranger(
        &self,
        id: ChunkserverId,
        row: &ChunkserverRow,
        r: &mds::HeartbeatRequest,
    ) -> Result<Option<mds::HeartbeatReply>> {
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
    async fn moved(&self, id: ChunkserverId, row: &ChunkserverRow, addr: &str) -> Result<()> {
        let ChunkserverRow { uuid, pool, zone, host, capacity_bytes, .. } = row.clone();
        let addr = names::addr(addr)?;
        let registration =
            Registration { uuid, id, cluster: None, addr, pool, zone, host, capacity_bytes };
        self.propose(Command::RegisterChunkserver(registration)).await.map(|_| ())
    }

    /// Writes the disks' promises to the log, if a save is due.
    pub(crate) async fn save_promises(&self) -> Result<()> {
        if self.level()? == 0 {
            return Ok(());
        }
        let promised = self.claims.unsaved();
        if !promised.is_empty() {
            let command = IdentityCommand::Promised { promised: promised.clone() };
            self.propose(Command::Identity(command)).await?;
            self.claims.saved(&promised);
        }
        Ok(())
    }
}

fn granted(id: ChunkserverId, cluster: [u8; 16]) -> Reply {
    Reply { id: id.0, cluster: cluster.to_vec().into(), ..Default::default() }
}

fn holder_of(id: ChunkserverId, row: &ChunkserverRow) -> mds::Holder {
    mds::Holder { chunkserver: id.0, addr: row.addr.clone(), host: row.host.clone() }
}

/// Turns `AddressTaken` into a reply that names the previous holder, if the caller supports that.
fn refused(error: CallError, incarnation: u64) -> Result<Reply> {
    if let CallError::Refused(refusal) = &error
        && let CommandRefusal::AddressTaken { id, addr, host } = &**refusal
        && incarnation != 0
    {
        let holder = mds::Holder { chunkserver: id.0, addr: addr.clone(), host: host.clone() };
        return Ok(Reply { holder: Some(holder), ..Default::default() });
    }
    Err(error)
}
