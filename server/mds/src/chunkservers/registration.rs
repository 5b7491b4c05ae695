//! Chunkserver registration, and identity checks on heartbeats.
//!
//! [`crate::memory::claims`] decides which process may hold an identity;
//! [`ogee_mds_machine::chunkservers::identity`] tracks its disk's high-water mark. If a process
//! does not hold the identity, the MDS sends it no orders, ignores its reports, and gives its
//! address to no other chunkserver.

use crate::call::error::{CallError, Result};
use crate::call::names;
use crate::cluster::upgrades::Upgrades;
use crate::core::{Core, freshness};
use crate::memory::claims::Claims;
use crate::memory::liveness::Liveness;
use crate::placement::view::Views;
use crate::recovery::metadata::{MetadataRecovery, Witness};
use crate::recovery::salvage::Salvages;
use ogee_common::id::{ChunkserverId, CopysetId};
use ogee_common::limits::HEARTBEAT_INTERVAL;
use ogee_common::sim::{self, InjectedBug};
use ogee_mds_machine::chunkservers::identity;
use ogee_mds_machine::chunkservers::identity::{Claim, IdentityCommand};
use ogee_mds_machine::chunkservers::rows::{ChunkserverRow, ChunkserverUuidRow, IdentityRow};
use ogee_mds_machine::cluster::rows::{ClusterRow, MetadataVersion};
use ogee_mds_machine::command::Command;
use ogee_mds_machine::outcome::CommandOutcome;
use ogee_mds_machine::placement::rows::{CopysetRow, FailoverRow, LostChunkserverRow, ReplicaRow};
use ogee_mds_machine::placement::salvage::SalvageCommand;
use ogee_mds_machine::placement::topology::Registration;
use ogee_mds_machine::placement::{PAIR, topology};
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_mds_machine::row::Counter;
use ogee_proto::mds::{
    self, RegisterChunkserverReply as Reply, RegisterChunkserverRequest as Request,
};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Added to a disk's stored high-water mark so that the disk counts as an older copy. It is more
/// than a mark can rise while the disk is out of contact.
const LEAP: u64 = 1 << 32;

/// The holder of an identity at the time a claim is checked.
struct IdentityHolder {
    /// 0 for a disk that has never registered.
    id: ChunkserverId,
    row: Option<ChunkserverRow>,
    identity: IdentityRow,
}

/// Decides which process may act as a chunkserver.
pub(crate) struct Registrar {
    pub(crate) core: Arc<Core>,
    pub(crate) live: Arc<Liveness>,
    pub(crate) claims: Arc<Claims>,
    pub(crate) upgrades: Arc<Upgrades>,
    pub(crate) views: Arc<Views>,
    pub(crate) recovery: Arc<MetadataRecovery>,
    pub(crate) salvages: Arc<Salvages>,
}

impl Registrar {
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
            drive: match &r.drive[..] {
                "" => String::new(),
                drive => names::name("drive", drive)?,
            },
            capacity_bytes: r.capacity_bytes,
        };
        names::id("incarnation", r.incarnation)?;
        self.core.lead_even_if_outdated().await?;
        self.upgrades.refuse_older_build(r.level)?;
        if r.id != 0 {
            self.core.begin_lead().await?;
            let seen = self.seen_of_disk(r.id, r.seen.as_ref())?;
            let witness = Witness { id: new.id, addr: &r.addr, cluster: &r.cluster, seen };
            if !self.recovery.may_order(&witness).await? {
                return Err(CommandRefusal::Outdated { chunkserver: new.id }.into());
            }
            if self.core.row::<LostChunkserverRow>(&new.id)?.is_some() {
                return Ok(Reply { lost: true, ..Default::default() });
            }
        }
        if !r.new_disk
            && let Err(taken) = self.core.read(|tx| identity::refuse_taken_address(tx, &new))
        {
            return refused(taken);
        }
        if r.ask_only {
            return Ok(Reply::default());
        }
        let holder = self.core.read(|tx| {
            // A new disk may have crashed after it was registered and before it wrote its id down.
            let of_uuid = tx.get::<ChunkserverUuidRow>(&new.uuid)?.filter(|_| new.id.0 == 0);
            let id = of_uuid.map_or(new.id, |row| row.0);
            Ok(IdentityHolder { id, row: tx.get(&id)?, identity: identity::of(tx, id)? })
        })?;
        if let Some(reply) = self.judge(&new, &holder, &r)? {
            return Ok(reply);
        }
        self.live.restarted(holder.id);
        self.claim(new, &holder, &r).await
    }

    /// The metadata version that a disk has seen. If this metadata never issued the disk's id,
    /// newer metadata must have, so the result is a version beyond this metadata.
    fn seen_of_disk(
        &self,
        id: u32,
        seen: Option<&mds::MetadataVersion>,
    ) -> Result<MetadataVersion> {
        let last = self.core.read(|tx| Ok(tx.last_id(Counter::Chunkserver)?))?;
        let seen = freshness::from_message(seen);
        Ok(if u64::from(id) <= last { seen } else { freshness::beyond(seen) })
    }

    /// Returns the reply for a claim that must wait or is refused; `None` if it may proceed.
    fn judge(
        &self,
        new: &Registration,
        holder: &IdentityHolder,
        r: &Request,
    ) -> Result<Option<Reply>> {
        let id = holder.id;
        let incarnation = holder.identity.incarnation;
        let wait = || Ok(Some(Reply { wait: true, ..Default::default() }));
        if r.accept_older && (!self.claims.is_informed() || self.may_have_died()?) {
            // Before accepting an older copy of a disk, the leader must know which other
            // chunkservers are alive, to tell which copysets have a majority without this disk. It
            // does not know yet.
            return wait();
        }
        // A disk that is unknown or was removed has no holder to compete with, so it may proceed.
        let Some(row) = holder.row.as_ref().filter(|row| row.uuid == new.uuid) else {
            return Ok(None);
        };
        if sim::injected(InjectedBug::ClonedIdentity) {
            return Ok(None);
        }
        // `high_water_mark` never decreases across a restart. A lower value means a copy of the
        // disk.
        let is_as_left = r.high_water_mark
            >= holder.identity.high_water_mark.max(self.claims.high_water_mark(id));
        let is_restart =
            row.addr == new.addr && is_as_left && !self.claims.was_replaced(id, r.incarnation);
        if r.incarnation == incarnation || is_restart || self.claims.is_silent(id) {
            return Ok(None);
        }
        if self.claims.lives_beside(id, r.incarnation) {
            let holder = Some(holder_of(id, row));
            return Ok(Some(Reply { holder, ..Default::default() }));
        }
        wait()
    }

    /// Whether a chunkserver that still counts as up has missed several heartbeats.
    pub(crate) fn may_have_died(&self) -> Result<bool> {
        let rows = self.core.rows::<ChunkserverRow>()?;
        let is_unsure = |id| self.live.is_up(id) && self.live.vitals(id).1 > 4 * HEARTBEAT_INTERVAL;
        Ok(rows.into_iter().any(|(id, _)| is_unsure(id)))
    }

    async fn claim(
        &self,
        new: Registration,
        holder: &IdentityHolder,
        r: &Request,
    ) -> Result<Reply> {
        let id = holder.id;
        let identity = holder.identity;
        let remembered = self.claims.high_water_mark(id);
        let is_known =
            holder.row.as_ref().is_some_and(|row| row.addr == new.addr && row.uuid == new.uuid);
        let accepted = if r.accept_older { self.without_majority(id)? } else { vec![] };
        self.go_on_without_absent(id, &accepted).await?;
        if !accepted.is_empty() {
            let copysets = accepted.iter().map(|id| CopysetId(*id)).collect();
            self.salvages.go_back(SalvageCommand::AcceptOlder { copysets }).await?;
        }
        if is_known
            && identity.incarnation == r.incarnation
            && r.high_water_mark >= identity.high_water_mark.max(remembered)
        {
            // The process already holds the identity, so this call is a keep-alive or a retry after
            // a lost reply, and no row changes.
            self.claims.heard(id, r.high_water_mark, identity.high_water_mark);
            let cluster =
                self.core.row::<ClusterRow>(&())?.ok_or(CommandRefusal::NotFormed)?.cluster;
            return Ok(Reply { accepted, ..granted(id, cluster) });
        }
        let is_cloned = sim::injected(InjectedBug::ClonedIdentity);
        let high_water_mark = if is_cloned { identity.high_water_mark.max(remembered) } else { 0 };
        let claim = Claim {
            registration: new,
            incarnation: r.incarnation,
            high_water_mark: r.high_water_mark.max(high_water_mark),
            remembered,
            instead_of: identity.incarnation,
            new_disk: r.new_disk,
        };
        let outcome =
            match self.core.propose(Command::Identity(IdentityCommand::Claim(claim))).await {
                Err(error)
                    if error.is_refusal(|refusal| *refusal == CommandRefusal::PlanOutdated) =>
                {
                    // Another process has claimed the identity since the check. Have this one wait,
                    // until it is clear which of the two is alive.
                    return Ok(Reply { wait: true, ..Default::default() });
                }
                Err(error) => return refused(error),
                Ok(outcome) => outcome,
            };
        let CommandOutcome::Claimed { id, cluster, older_than } = outcome else {
            return Err(CallError::OTHER_OUTCOME);
        };
        if older_than > 0 {
            let high_water_mark = r.high_water_mark;
            let addr = &r.addr;
            tracing::warn!(target: "controlpath", chunkserver = %id, high_water_mark, older_than, addr, "a disk was restored from an older copy");
        }
        self.claims.taken(id, r.incarnation, identity.incarnation);
        self.displace_others(id)?;
        self.core.confirmed_by(id)?;
        Ok(Reply { high_water_mark: older_than, accepted, ..granted(id, cluster) })
    }

    /// Marks other chunkservers with the same address as down: their disk or directory was
    /// replaced.
    fn displace_others(&self, id: ChunkserverId) -> Result<()> {
        let rows = self.core.rows::<ChunkserverRow>()?;
        let addr = rows.iter().find(|(other, _)| *other == id).map(|(_, row)| &row.addr);
        let others = rows.iter().filter(|(other, row)| *other != id && Some(&row.addr) == addr);
        others.for_each(|(other, _)| self.live.displace(*other));
        Ok(())
    }

    /// Marks the absent disks as older copies, so that they are rebuilt when they return. This is
    /// needed because a majority that includes an accepted older copy may diverge from them. Call
    /// this before the accepted replicas open.
    async fn go_on_without_absent(&self, id: ChunkserverId, accepted: &[u32]) -> Result<()> {
        let mut absent = BTreeMap::new();
        for (copyset, row) in self.core.read(|tx| topology::hosted(tx, id))? {
            let others =
                row.replicas.iter().map(|replica| replica.chunkserver).filter(|other| *other != id);
            let (working, away): (Vec<_>, Vec<_>) =
                others.partition(|other| self.live.is_up(*other));
            // With two replicas, the older copy may date from a time when it was the only voter, so
            // it can form a majority alone.
            let may_diverge =
                2 * (working.len() + 1) > row.replicas.len() || row.replicas.len() == PAIR as usize;
            if accepted.contains(&copyset.0) && may_diverge {
                for other in away {
                    let saved = self.core.read(|tx| identity::of(tx, other))?.high_water_mark;
                    let high_water_mark = saved.max(self.claims.high_water_mark(other));
                    absent.insert(other, high_water_mark.saturating_add(LEAP));
                }
            }
        }
        if !absent.is_empty() {
            tracing::warn!(target: "controlpath", away = ?absent.keys(), accepted = %id, "older copies are accepted: these disks are rebuilt when they come back");
            let marks = absent.into_iter().collect();
            self.core
                .propose(Command::Identity(IdentityCommand::SaveHighWaterMarks { marks }))
                .await?;
        }
        Ok(())
    }

    /// The chunkserver's copysets that cannot be rebuilt, because the other working replicas are
    /// not a majority.
    fn without_majority(&self, id: ChunkserverId) -> Result<Vec<u32>> {
        let view = self.views.view()?;
        let is_up = |id| self.live.is_up(id);
        let failovers = BTreeMap::from_iter(self.core.rows::<FailoverRow>()?);
        let is_alone = |(copyset, row): &(CopysetId, CopysetRow)| {
            let added = view.moves.get(copyset).and_then(|m| m.added).filter(|r| r.created);
            // Hosts come back one at a time, so a rebuild may have begun that can never finish. Its
            // new replica can be ignored only if it is known to be empty. Once it has received
            // anything, it may be a voter that the older copies do not know about.
            let may_have_data = |target| {
                !is_up(target)
                    || !self.live.heard_of(target)
                    || self.live.applied(*copyset, target) > 0
            };
            let is_deleted =
                |r: &ReplicaRow| added.is_some_and(|added| added.chunkserver == r.chunkserver);
            let works = |r: &&ReplicaRow| {
                r.chunkserver != id
                    && is_up(r.chunkserver)
                    && !view.failed.contains(&r.replica)
                    && !view.stale.contains(&r.replica)
                    && !is_deleted(r)
            };
            let one_is_enough = match failovers.get(copyset) {
                Some(known) => known.sole.is_some(),
                None => [view.wanted(row), row.replicas.len()] == [PAIR as usize; 2],
            };
            let needed = if one_is_enough { 1 } else { row.replicas.len() / 2 + 1 };
            !added.is_some_and(|added| may_have_data(added.chunkserver))
                && row.replicas.iter().filter(works).count() < needed
        };
        let hosted = self.core.read(|tx| topology::hosted(tx, id))?;
        Ok(hosted.into_iter().filter(is_alone).map(|(copyset, _)| copyset.0).collect())
    }

    /// Returns `None` if the heartbeat comes from the identity's holder, or else the reply to send.
    pub(crate) fn refuse_outsider(
        &self,
        id: ChunkserverId,
        row: &ChunkserverRow,
        r: &mds::HeartbeatRequest,
    ) -> Result<Option<mds::HeartbeatReply>> {
        if sim::injected(InjectedBug::ClonedIdentity) {
            return Ok(None);
        }
        let known = self.core.read(|tx| identity::of(tx, id))?;
        let incarnation = names::id("incarnation", r.incarnation)?;
        if incarnation != known.incarnation || r.addr != row.addr {
            if self.claims.lives_beside(id, incarnation) {
                let holder = Some(holder_of(id, row));
                return Ok(Some(mds::HeartbeatReply { holder, ..Default::default() }));
            }
            return Ok(Some(mds::HeartbeatReply { register: true, ..Default::default() }));
        }
        self.claims.heard(id, r.high_water_mark, known.high_water_mark);
        Ok(None)
    }

    /// Writes the disks' high-water marks to the log, if a save is due.
    pub(crate) async fn save_high_water_marks(&self) -> Result<()> {
        let marks = self.claims.unsaved();
        if !marks.is_empty() {
            let command = IdentityCommand::SaveHighWaterMarks { marks: marks.clone() };
            self.core.propose(Command::Identity(command)).await?;
            self.claims.saved(&marks);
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

/// Turns `AddressTaken` into a reply that names the previous holder.
fn refused(error: CallError) -> Result<Reply> {
    if let CallError::Refused(refusal) = &error
        && let CommandRefusal::AddressTaken { id, addr, host } = &**refusal
    {
        let holder = mds::Holder { chunkserver: id.0, addr: addr.clone(), host: host.clone() };
        return Ok(Reply { holder: Some(holder), ..Default::default() });
    }
    Err(error)
}
