//! Calls about members, tickets and tenants.
//!
//! Invariant: a ticket's right and its revision come from one read of the metadata. So a withdrawal
//! either precedes the ticket and is seen, or follows it and voids it.

use super::caller::{Caller, is_shared};
use super::{CallError, Core, RequestId, Result, names, quiesce};
use bytes::Bytes;
use ogee_common::clock::{self, Instant};
use ogee_common::id::{AttachEpoch, ChunkserverId, LayerId, VolumeSeq};
use ogee_common::limits::{HEARTBEAT_INTERVAL, HOSTS_PER_VOLUME_MAX};
use ogee_common::name::check_name;
use ogee_mds_machine::access::{self, AccessCommand, MemberRow};
use ogee_mds_machine::command::{Command, Grant};
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_mds_machine::row::{BackupRow, ChunkserverRow, ClusterRow, Counter, LayerRow};
use ogee_mds_machine::tenants::TenantRow;
use ogee_proto::access::{
    Authority, Certificate, CopyUpRight, Holder, Invitation, Principal, Role, Scope, Ticket,
};
use ogee_proto::data::LIVE_READ_SEQ;
use ogee_proto::mds::{self, CertificateLife};
use ogee_proto::net::Network;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

/// A principal runs if one of its processes has reported within this time.
const RUNNING_WITHIN: Duration = Duration::from_secs(10);
/// How long a withdrawal waits for the chunkservers. Each needs two heartbeats to confirm it.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);
const CONFIRM_POLL: Duration = Duration::from_millis(50);
/// Processes with open volumes under one name. A host may run one for each volume.
const CLIENTS_PER_NAME_MAX: usize = 512;
/// An uncompressed point of P-256.
const PUBLIC_KEY_BYTES: usize = 65;

/// What running processes have told this node.
#[derive(Debug, Default)]
pub(super) struct AccessReports {
    certificates: Mutex<BTreeMap<Principal, (CertificateLife, Instant)>>,
    clients: Mutex<HashMap<String, HashMap<u64, Instant>>>,
    /// Up to which revision each chunkserver has stored the withdrawals.
    pub(super) confirmed: Mutex<HashMap<ChunkserverId, u64>>,
}

impl AccessReports {
    /// Fails with `Limit` if the current caller speaks for too many clients. Each costs the leader
    /// time and memory.
    pub(super) fn count_client(&self, client: u64) -> Result<()> {
        let caller = Caller::current();
        let Some(who) = caller.principal().filter(|who| !who.role.is_trusted()) else {
            return Ok(());
        };
        let mut all = self.clients.lock();
        let own = all.entry(who.name.clone()).or_default();
        if !own.contains_key(&client) {
            own.retain(|_, at| at.elapsed() < RUNNING_WITHIN);
            names::at_most(CLIENTS_PER_NAME_MAX, "clients", own.len() + 1)?;
        }
        own.insert(client, clock::now());
        Ok(())
    }

    /// Notes the certificate that the current caller now has in its folder.
    pub(super) fn note(&self, life: Option<CertificateLife>) {
        if let (Some(who), Some(life)) = (Caller::current().peer.member(), life) {
            self.certificates.lock().insert(who.clone(), (life, clock::now()));
        }
    }
}

fn tenant_message((name, TenantRow { quota, used }): (String, TenantRow)) -> mds::Tenant {
    let [bytes, volumes, snapshots] = quota;
    let quota = Some(mds::Quota { bytes, volumes, snapshots });
    let [bytes, volumes, snapshots] = used;
    mds::Tenant { name, quota, bytes, volumes, snapshots }
}

impl Core {
    fn network(&self) -> &Network {
        &self.nodes.callers.network
    }

    fn authority(&self) -> Result<Arc<Authority>> {
        self.network().authority().ok_or(CallError::NoTls)
    }

    async fn change_access(&self, id: RequestId, command: AccessCommand) -> Result<()> {
        self.propose_once(id, Command::Access(command)).await.map(drop)
    }

    /// The certificates of this node, of chunkservers and of clients with open volumes.
    pub(super) fn certificates_in_use(&self) -> BTreeMap<Principal, CertificateLife> {
        let mut reported = self.access.certificates.lock();
        reported.retain(|_, (_, at)| at.elapsed() < RUNNING_WITHIN);
        let mut all: BTreeMap<_, _> =
            reported.iter().map(|(who, (life, _))| (who.clone(), *life)).collect();
        if let Some(own) = self.network().certificate()
            && let Holder::Member(who) = &own.holder
        {
            all.insert(who.clone(), own.life);
        }
        all
    }

    /// Ends this node's connections to revoked names, on followers too. Runs until it is dropped.
    pub(crate) async fn follow_revocations(self: Arc<Self>) {
        let mut known = 0;
        while self.network().tls_dir().is_some() {
            if let Ok(Some(news)) = self.read(|tx| access::withdrawals(tx, known)) {
                let names = news.list.into_iter().filter(|w| w.revoked).map(|w| w.name);
                // The rows have them for the next start.
                if let Err(error) = self.network().revoke(names.collect()).await {
                    tracing::warn!(target: "controlpath", %error, "store revoked names");
                }
                known = news.through;
            }
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        }
    }

    /// Records the names that this host knows as revoked. A recovery may have lost their rows.
    pub(crate) async fn restore_revocations(&self) -> Result<()> {
        for name in self.network().revoked().into_iter().filter(|name| check_name(name).is_ok()) {
            if !self.read(|tx| access::is_revoked(tx, &name))? {
                self.change_access(None, AccessCommand::Revoke { name }).await?;
            }
        }
        Ok(())
    }

    pub(crate) async fn invite(&self, r: mds::InviteRequest) -> Result<mds::InviteReply> {
        let bad = |_| CallError::Argument { what: "principal", wanted: "ROLE:NAME[@TENANT]" };
        let who: Principal = r.principal.parse().map_err(bad)?;
        self.lead().await?;
        if self.read(|tx| access::is_revoked(tx, &who.name))? {
            return Err(CommandRefusal::denied(
                &who.name,
                "is revoked for good; choose another name",
            )
            .into());
        }
        if let Some(tenant) = who.tenant().map(str::to_owned) {
            self.row::<TenantRow>(&tenant)?.ok_or(CommandRefusal::NoSuchTenant(tenant))?;
        }
        let invitation = Invitation::new(&*self.authority()?, who, self.nodes.addrs());
        Ok(mds::InviteReply {
            token: invitation.map_err(|e| CallError::Issue(e.into()))?.to_token(),
        })
    }

    pub(crate) async fn join(&self, r: mds::JoinRequest) -> Result<mds::Issued> {
        names::require(r.public_key.len() == PUBLIC_KEY_BYTES, "public key", "a point of P-256")?;
        let own = self.network().certificate().ok_or(CallError::NoTls)?;
        let invitation = Caller::current().peer.certificate.clone().ok_or(CallError::NoTls)?;
        // The connection may have outlasted it.
        let (Holder::Invited(who), false) = (&invitation.holder, invitation.life.left().is_zero())
        else {
            let why = "has expired; make a new one: ogee access invite";
            return Err(CommandRefusal::denied(&"this token", why).into());
        };
        let command = AccessCommand::UseInvitation {
            invitation: hex::encode(&invitation.public_key),
            public_key: r.public_key.to_vec(),
        };
        self.change_access(None, command).await?;
        let new = Certificate::new(Holder::Member(who.clone()), &r.public_key, own.life.length());
        let authority_key = (who.role == Role::Storage).then_some(self.authority()?.key_pem());
        Ok(mds::Issued { authority_key, ..self.issue(&new).await? })
    }

    pub(crate) async fn renew_certificate(&self) -> Result<mds::Issued> {
        let old = Caller::current().peer.certificate.clone().ok_or(CallError::NoTls)?;
        self.issue(&old.renewed()).await
    }

    async fn issue(&self, new: &Certificate) -> Result<mds::Issued> {
        // Storage hosts name themselves, and renew without the MDS.
        if let Holder::Member(who) = &new.holder
            && who.role != Role::Storage
        {
            let CertificateLife { issued_unix_s, expires_unix_s } = new.life;
            let row = MemberRow { issued_unix_s, expires_unix_s };
            self.change_access(None, AccessCommand::NoteMember { principal: who.to_string(), row })
                .await?;
        }
        let authority = self.authority()?;
        Ok(mds::Issued {
            certificate: authority.sign(new).map_err(|e| CallError::Issue(e.into()))?,
            authority: authority.certificate_pem().to_owned(),
            authority_key: None,
        })
    }

    /// Everybody who has joined or runs, with the certificate's life and whether it runs.
    fn members(&self) -> Result<BTreeMap<Principal, (CertificateLife, bool)>> {
        let joined = self.rows::<MemberRow>()?.into_iter().filter_map(|(who, row)| {
            let MemberRow { issued_unix_s, expires_unix_s } = row;
            Some((who.parse().ok()?, (CertificateLife { issued_unix_s, expires_unix_s }, false)))
        });
        let running = self.certificates_in_use().into_iter().map(|(who, life)| (who, (life, true)));
        Ok(joined.chain(running).collect())
    }

    pub(crate) async fn list_members(&self) -> Result<mds::MemberList> {
        self.lead().await?;
        let withdrawals = self.read(|tx| access::withdrawals(tx, 0))?.unwrap_or_default().list;
        let revoked: Vec<_> =
            withdrawals.into_iter().filter(|w| w.revoked).map(|w| w.name).collect();
        let members = self.members()?.into_iter().filter(|(who, _)| !revoked.contains(&who.name));
        let members = members.map(|(who, (life, running))| mds::Member {
            principal: who.to_string(),
            life: Some(life),
            running,
        });
        Ok(mds::MemberList { members: members.collect(), revoked })
    }

    pub(crate) async fn revoke(&self, r: mds::RevokeRequest) -> Result<mds::Withdrawn> {
        let name = names::name("name", &r.name)?;
        let is_own = Caller::current().principal().is_some_and(|who| who.name == name);
        names::require(!is_own, "name", "it is your own; ask another admin")?;
        self.lead().await?;
        let roles: Vec<_> = self
            .members()?
            .into_keys()
            .filter(|who| who.name == name)
            .map(|who| who.role)
            .collect();
        if roles.contains(&Role::Storage) {
            return Err(CallError::RevokesStorage(name));
        }
        // A typo must not look like success.
        if roles.is_empty() && !r.even_if_unknown {
            return Err(CommandRefusal::NoSuchMember(name).into());
        }
        self.change_access(None, AccessCommand::Revoke { name }).await?;
        self.wait_for_chunkservers().await
    }

    async fn wait_for_chunkservers(&self) -> Result<mds::Withdrawn> {
        let last = self.read(|tx| Ok(tx.last_id(Counter::Withdrawal)?))?;
        let mut unconfirmed: Vec<_> =
            self.rows::<ChunkserverRow>()?.into_iter().map(|(id, _)| id).collect();
        let began = clock::now();
        loop {
            unconfirmed
                .retain(|id| self.access.confirmed.lock().get(id).copied().unwrap_or(0) < last);
            if unconfirmed.is_empty() || began.elapsed() >= CONFIRM_TIMEOUT {
                return Ok(mds::Withdrawn {
                    unconfirmed: unconfirmed.iter().map(|id| id.0).collect(),
                });
            }
            tokio::time::sleep(CONFIRM_POLL).await;
        }
    }

    pub(crate) async fn assign_volume(
        &self,
        id: RequestId,
        r: mds::AssignVolumeRequest,
    ) -> Result<mds::Withdrawn> {
        let mds::AssignVolumeRequest { path, add, remove } = r;
        let path = names::path("path", &path)?;
        names::at_most(HOSTS_PER_VOLUME_MAX, "hosts", add.len().max(remove.len()))?;
        self.lead().await?;
        let members = self.members()?;
        for name in add.iter().chain(&remove) {
            let host = Principal {
                role: Role::Host,
                name: names::name("host", name)?,
                scope: Scope::Assigned,
            };
            if !members.contains_key(&host) {
                return Err(CommandRefusal::NoSuchMember(host.to_string()).into());
            }
        }
        let withdraws = !remove.is_empty();
        let done =
            self.change_access(id, AccessCommand::Assign { path: path.clone(), add, remove }).await;
        done.map_err(|error| self.blame_client(&path, error))?;
        if withdraws { self.wait_for_chunkservers().await } else { Ok(mds::Withdrawn::default()) }
    }

    pub(crate) async fn share_snapshot(
        &self,
        r: mds::ShareSnapshotRequest,
    ) -> Result<mds::Snapshot> {
        let path = names::path("path", &r.path)?;
        let name = names::existing_snapshot(&r.name)?;
        let command = Command::Access(AccessCommand::Share { path, name, shared: r.shared });
        Ok(quiesce::snapshot(self.propose(command).await?)?.into())
    }

    pub(crate) async fn set_tenant(&self, r: mds::SetTenantRequest) -> Result<mds::Tenant> {
        let name = names::name("tenant", &r.name)?;
        let mds::Quota { bytes, volumes, snapshots } = r.quota.unwrap_or_default();
        let quota = [bytes, volumes, snapshots];
        self.change_access(None, AccessCommand::SetTenant { name: name.clone(), quota }).await?;
        let row = self.row(&name)?.ok_or_else(|| CommandRefusal::NoSuchTenant(name.clone()))?;
        Ok(tenant_message((name, row)))
    }

    pub(crate) async fn remove_tenant(
        &self,
        id: RequestId,
        r: mds::RemoveTenantRequest,
    ) -> Result<mds::Empty> {
        let name = names::name("tenant", &r.name)?;
        self.change_access(id, AccessCommand::RemoveTenant { name }).await?;
        Ok(mds::Empty {})
    }

    pub(crate) async fn list_tenants(&self) -> Result<mds::TenantList> {
        self.lead().await?;
        let mut rows = self.rows::<TenantRow>()?;
        if let Some(who) = Caller::current().limited() {
            rows.retain(|(name, _)| who.tenant() == Some(name));
        }
        Ok(mds::TenantList { tenants: rows.into_iter().map(tenant_message).collect() })
    }

    /// The current caller's ticket for a grant; empty without TLS.
    pub(super) fn ticket_for(&self, grant: &Grant, is_snapshot: bool) -> Result<Bytes> {
        let Some(holder) = Caller::current().peer.member().cloned() else {
            return Ok(Bytes::new());
        };
        self.seal(Ticket {
            cluster: grant.cluster,
            holder,
            revision: 0,
            volume: grant.volume.id,
            layer: grant.layer,
            epoch: grant.epoch,
            seqs: match (is_snapshot, grant.epoch.0) {
                (true, _) => grant.seq..=grant.seq,
                (false, 0) => LIVE_READ_SEQ..=LIVE_READ_SEQ,
                // It must be able to follow later snapshots without the MDS.
                (false, _) => grant.seq..=VolumeSeq(LIVE_READ_SEQ.0 - 1),
            },
            ancestry: grant.ancestry.clone(),
            copy_up: grant
                .backup
                .as_ref()
                .map_or(CopyUpRight::None, |(layer, _)| CopyUpRight::Allowed(*layer)),
        })
    }

    /// Seals a ticket with the present revision, if its holder has that right now.
    fn seal(&self, mut ticket: Ticket) -> Result<Bytes> {
        self.read(|tx| {
            let is_reader = ticket.epoch.0 == 0;
            let reads_shared = is_reader && is_shared(tx, ticket.layer, *ticket.seqs.start())?;
            if !reads_shared && !access::reaches(tx, &ticket.holder, ticket.volume)? {
                return Err(access::out_of_scope(&ticket.holder).into());
            }
            if let CopyUpRight::Allowed(layer) = ticket.copy_up
                && !tx.has::<BackupRow>(&layer)?
            {
                ticket.copy_up = CopyUpRight::Needless(layer);
            }
            ticket.revision = access::revision(tx)?;
            Ok(())
        })?;
        Ok(self.authority()?.tickets().seal(&ticket))
    }

    pub(crate) async fn get_ticket(&self, r: mds::GetTicketRequest) -> Result<mds::SealedTicket> {
        self.lead_for_guest().await?;
        let holder = Caller::current().peer.member().cloned().ok_or(CallError::NoTls)?;
        let cluster = self.row::<ClusterRow>(&())?.ok_or(CommandRefusal::NotFormed)?.cluster;
        let ticket = if r.old.is_empty() && holder.role.is_trusted() {
            let layer = LayerId(r.layer);
            let row: LayerRow = self.row(&layer)?.ok_or(CommandRefusal::NoSuchLayer(layer))?;
            Ticket {
                cluster,
                holder,
                revision: 0,
                volume: row.volume,
                layer,
                epoch: AttachEpoch(0),
                // The base version and the first writes: see `ogee_client::BackupLayer`.
                seqs: VolumeSeq(0)..=VolumeSeq(1),
                ancestry: vec![],
                copy_up: CopyUpRight::Allowed(layer),
            }
        } else {
            let old = self.authority()?.tickets().open(&r.old, &holder, cluster);
            old.ok_or_else(|| CommandRefusal::denied(&holder, "did not get this ticket here"))?
        };
        Ok(mds::SealedTicket { ticket: self.seal(ticket)? })
    }
}
