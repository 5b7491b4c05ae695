//! Calls about members and tenants: invitations, certificates, assignments and withdrawals.

use crate::call::caller::Caller;
use crate::call::error::{CallError, Result};
use crate::call::{convert, names};
use crate::core::{Core, RequestId};
use crate::memory::client_registry::ClientRegistry;
use crate::snapshots::calls::detached;
use crate::volumes::taking::Takeovers;
use ogee_common::clock::{self, Instant};
use ogee_common::id::ChunkserverId;
use ogee_common::limits::HEARTBEAT_INTERVAL;
use ogee_common::name::check_name;
use ogee_mds_machine::Step;
use ogee_mds_machine::access;
use ogee_mds_machine::access::commands::AccessCommand;
use ogee_mds_machine::access::host_groups::ALL;
use ogee_mds_machine::access::invitations::ShownInvitation;
use ogee_mds_machine::access::rows::{InvitationRow, InvitersRow, MemberRow, TenantRow};
use ogee_mds_machine::access::{host_groups, invitations, tenants, withdrawals};
use ogee_mds_machine::chunkservers::rows::ChunkserverRow;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::limits::HOSTS_PER_VOLUME_MAX;
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_mds_machine::row::Counter;
use ogee_mds_machine::service_tasks::rows::TenantTasksRow;
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::volumes::namespace;
use ogee_mds_machine::volumes::rows::VolumeRow;
use ogee_proto::access::{
    AUTHORITY_LIFE, CSI_PREFIX, Certificate, GROUP_PREFIX, Holder, Invitation, Principal, Role,
    Scope,
};
use ogee_proto::mds::{self, CertificateLife};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

/// A principal counts as running if one of its processes has reported within this time.
const RUNNING_WITHIN: Duration = Duration::from_secs(10);
/// How long a withdrawal waits for the chunkservers. Each needs two heartbeats to confirm it.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);
const CONFIRM_POLL: Duration = Duration::from_millis(50);
/// The maximum number of processes with open volumes under one name. A host may run one process for
/// each volume.
const CLIENTS_PER_NAME_MAX: usize = 512;
/// Hosts that one call adds to a group or removes from it. This bounds the command's size.
const HOSTS_PER_CALL_MAX: usize = 512;
/// The maximum number of nodes with unexpired certificates that one CSI controller may enroll,
/// because each node adds rows.
const NODES_PER_CONTROLLER_MAX: usize = 10_000;
/// The size of a public key, which is an uncompressed P-256 point.
const PUBLIC_KEY_BYTES: usize = 65;

/// What running processes have told this node.
#[derive(Debug, Default)]
pub(crate) struct AccessReports {
    certificates: Mutex<BTreeMap<Principal, (CertificateLife, Instant)>>,
    clients: Mutex<HashMap<String, HashMap<u64, Instant>>>,
    /// Up to which revision each chunkserver has stored the withdrawals.
    confirmed: Mutex<HashMap<ChunkserverId, u64>>,
}

fn tenant_message(tx: &Tx<'_>, name: String, row: &TenantRow) -> Step<mds::Tenant> {
    Ok(mds::Tenant {
        quota: Some(row.quota),
        bytes: row.used.bytes,
        volumes: row.used.volumes,
        snapshots: row.used.snapshots,
        trash_bytes: row.trash.bytes,
        trash_items: row.trash.items,
        tasks: tx.get::<TenantTasksRow>(&name)?.map_or(0, |tasks| tasks.open),
        former_removed_unix_ms: tenants::removed_unix_ms(tx, &name)?,
        name,
    })
}

/// Validates the name of a host group that an admin manages, which excludes the built-in `all`.
fn group_name(text: &str) -> Result<String> {
    let why = "`all` is built in, and has every host that has joined; choose another name";
    names::require(text != ALL, "group", why)?;
    names::name("group", text)
}

/// Manages who may use the cluster.
pub(crate) struct Members {
    pub(crate) core: Arc<Core>,
    pub(crate) clients: Arc<ClientRegistry>,
    pub(crate) takeovers: Arc<Takeovers>,
    pub(crate) memory: AccessReports,
}

impl Members {
    async fn change_access(&self, id: RequestId, command: AccessCommand) -> Result<()> {
        self.core.propose_once(id, Command::Access(command)).await.map(drop)
    }

    /// The certificates of this node, of chunkservers and snapclones, and of clients with open
    /// volumes.
    pub(crate) fn certificates_in_use(&self) -> BTreeMap<Principal, CertificateLife> {
        let mut reported = self.memory.certificates.lock();
        reported.retain(|_, (_, at)| at.elapsed() < RUNNING_WITHIN);
        let mut all: BTreeMap<_, _> =
            reported.iter().map(|(who, (life, _))| (who.clone(), *life)).collect();
        if let Some(own) = self.core.network().certificate()
            && let Holder::Member(who) = &own.holder
        {
            all.insert(who.clone(), own.life);
        }
        all
    }

    /// Ends this node's connections to revoked names, on followers too. Runs until it is dropped.
    pub(crate) async fn follow_revocations(self: Arc<Self>) {
        let mut known = 0;
        while self.core.network().tls_dir().is_some() {
            let step = self.core.nodes.jobs.begin("revocations");
            match self.core.read(|tx| withdrawals::all(tx, known)) {
                Ok(Some(news)) => {
                    let names = news.list.into_iter().filter(|w| w.revoked).map(|w| w.name);
                    // Advance even if storing the revocations fails. They take effect in memory
                    // anyway, and later ones must not be held up.
                    known = news.through;
                    // A failure to store them is harmless, because the next start reads them from
                    // the rows.
                    if let Err(error) = step.end(self.core.network().revoke(names.collect()).await)
                    {
                        tracing::warn!(target: "controlpath", %error, "store revoked names");
                    }
                }
                other => drop(step.end(other)),
            }
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        }
    }

    /// Records in the metadata the names that this host knows to be revoked, because a metadata
    /// recovery may have lost their rows.
    pub(crate) async fn restore_revocations(&self) -> Result<()> {
        let mut result = Ok(());
        for name in
            self.core.network().revoked().into_iter().filter(|name| check_name(name).is_ok())
        {
            if !self.core.read(|tx| access::is_revoked(tx, &name))? {
                let revoked = self.change_access(None, AccessCommand::Revoke { name }).await;
                result = result.and(revoked.map(drop));
            }
        }
        result
    }

    /// Checks that this node leads and may admit `who`. A storage host may join even while the
    /// metadata is outdated, because the recovery may need its disks.
    async fn lead_to_admit(&self, who: &Principal) -> Result<()> {
        match who.role {
            Role::Storage => self.core.lead_even_if_outdated().await,
            _ => self.core.lead().await,
        }
    }

    /// Protects the names of CSI controllers. A controller can impersonate every node whose name
    /// derives from its own, so no other host may have such a name, and no other tenant may have a
    /// controller of the same name.
    fn check_reserved_name(&self, who: &Principal) -> Result<()> {
        if !who.name.starts_with(CSI_PREFIX) {
            return Ok(());
        }
        let why = "names that begin with csi_ are reserved for `ogee daemon csi secret`; choose \
            another";
        names::require(who.enrolls_nodes(), "name", why)?;
        let is_free = self.members()?.keys().all(|other| other.name != who.name || other == who);
        names::require(is_free, "name", "another tenant's controller has it; choose another")
    }

    pub(crate) async fn invite(&self, r: mds::InviteRequest) -> Result<mds::InviteReply> {
        let bad = |_| CallError::Argument { what: "principal", wanted: "ROLE:NAME[@TENANT]" };
        let who: Principal = r.principal.parse().map_err(bad)?;
        names::require(
            who != Invitation::of_setup(),
            "name",
            "ogee setup uses it; choose another",
        )?;
        // A token cannot invite a trusted role. Otherwise a compromised service could obtain the
        // certificate authority's key, or an admin's rights.
        let caller = Caller::current();
        if who.role.is_trusted() && caller.on_behalf_of.is_some() {
            let why = "may invite this role only with its own certificate: ogee access invite";
            return Err(CommandRefusal::denied(&caller, why).into());
        }
        let may_have_groups = r.groups.is_empty() || who.scope == Scope::Assigned;
        names::require(may_have_groups, "group", "only hosts with assigned volumes have groups")?;
        names::at_most(HOSTS_PER_VOLUME_MAX, "groups", r.groups.len())?;
        let groups = r.groups.iter().map(|group| group_name(group)).collect::<Result<Vec<_>>>()?;
        self.lead_to_admit(&who).await?;
        self.check_reserved_name(&who)?;
        if self.core.read(|tx| access::is_revoked(tx, &who.name))? {
            return Err(CommandRefusal::denied(
                &who.name,
                "is revoked permanently; choose another name",
            )
            .into());
        }
        if let Some(tenant) = who.tenant().map(str::to_owned) {
            self.core.row::<TenantRow>(&tenant)?.ok_or(CommandRefusal::NoSuchTenant(tenant))?;
        }
        let authority = self.core.authority()?;
        let invitation = Invitation::new(&authority, who.clone(), self.core.nodes.addrs())
            .map_err(|e| CallError::Issue(e.into()))?;
        let id = invitation.id().ok_or(CallError::NoTls)?;
        let row = InvitationRow {
            principal: who,
            by: Caller::current().principal().ok_or(CallError::NoTls)?.name.clone(),
            groups,
            expires_unix_ms: access::rows::expiry_unix_ms(clock::unix_ms()),
        };
        self.change_access(None, AccessCommand::Invite { id: id.clone(), row }).await?;
        Ok(mds::InviteReply { token: invitation.to_token(), id })
    }

    pub(crate) async fn list_invitations(&self) -> Result<mds::InvitationList> {
        self.core.lead_even_if_outdated().await?;
        let mut rows = self.core.rows::<InvitationRow>()?;
        rows.retain(|(_, row)| row.expires_unix_ms > clock::unix_ms());
        rows.sort_by_key(|(_, row)| row.expires_unix_ms);
        let invitations = rows.into_iter().map(|(id, row)| mds::OpenInvitation {
            id,
            principal: row.principal.to_string(),
            invited_by: row.by,
            expires_unix_ms: row.expires_unix_ms,
        });
        Ok(mds::InvitationList { invitations: invitations.collect() })
    }

    pub(crate) async fn cancel_invitations(
        &self,
        request: RequestId,
        r: mds::CancelInvitationsRequest,
    ) -> Result<mds::Empty> {
        let id = (!r.all).then(|| names::name("invitation", &r.id)).transpose()?;
        self.change_access(request, AccessCommand::CancelInvitations { id }).await?;
        Ok(mds::Empty {})
    }

    pub(crate) async fn join(&self, r: mds::JoinRequest) -> Result<mds::Issued> {
        names::require(r.public_key.len() == PUBLIC_KEY_BYTES, "public key", "a point of P-256")?;
        let own = self.core.network().certificate().ok_or(CallError::NoTls)?;
        let invitation = Caller::current().peer.certificate.clone().ok_or(CallError::NoTls)?;
        // Check the expiry again, because the invitation may have expired since the connection was
        // opened.
        let (Holder::Invited(who), false) = (&invitation.holder, invitation.life.left().is_zero())
        else {
            let why = "has expired; create a new one: ogee access invite ROLE";
            return Err(CommandRefusal::denied(&"this token", why).into());
        };
        self.lead_to_admit(who).await?;
        self.check_reserved_name(who)?;
        let id = Invitation::id_of(&invitation);
        // Outdated metadata may lack the revocation, but this host remembers it.
        if let Some(row) = self.core.row::<InvitationRow>(&id)?
            && self.core.network().revoked().contains(&row.by)
        {
            return Err(CommandRefusal::denied(&"this token", "is from a revoked admin").into());
        }
        let command = AccessCommand::UseInvitation(ShownInvitation {
            id,
            principal: who.clone(),
            expires_unix_ms: invitation.life.expires_unix_s.saturating_mul(1000),
            public_key: r.public_key.to_vec(),
        });
        self.change_access(None, command).await?;
        // A CSI controller gets a long-lived certificate, because it reads it from a Kubernetes
        // Secret and cannot store a renewed one.
        let life = if who.enrolls_nodes() { AUTHORITY_LIFE } else { own.life.length() };
        let new = Certificate::new(Holder::Member(who.clone()), &r.public_key, life);
        let authority_key = (who.role == Role::Storage).then_some(self.core.authority()?.key_pem());
        Ok(mds::Issued { authority_key, ..self.issue(&new).await? })
    }

    pub(crate) async fn enroll_node(&self, r: mds::EnrollNodeRequest) -> Result<mds::Issued> {
        names::require(r.public_key.len() == PUBLIC_KEY_BYTES, "public key", "a point of P-256")?;
        let own = self.core.network().certificate().ok_or(CallError::NoTls)?;
        let controller = Caller::current().peer.member().cloned().ok_or(CallError::NoTls)?;
        let wanted = "letters, digits, '.' and '-'; at most 254 together with the controller's";
        let node =
            controller.node(&r.node).ok_or(CallError::Argument { what: "node name", wanted })?;
        self.core.lead().await?;
        if self.core.read(|tx| access::is_revoked(tx, &node.name))? {
            let why = "is revoked permanently; reinstall the node under another name";
            return Err(CommandRefusal::denied(&node.name, why).into());
        }
        let mut others = self.members()?;
        others.retain(|who, (life, _)| {
            let is_sibling = who.enrollment().is_some_and(|(by, _)| by == controller.name);
            is_sibling && *who != node && !life.left().is_zero()
        });
        names::at_most(NODES_PER_CONTROLLER_MAX, "nodes", others.len() + 1)?;
        self.issue(&Certificate::new(Holder::Member(node), &r.public_key, own.life.length())).await
    }

    pub(crate) async fn renew_certificate(&self) -> Result<mds::Issued> {
        let old = Caller::current().peer.certificate.clone().ok_or(CallError::NoTls)?;
        self.issue(&old.renewed()).await
    }

    async fn issue(&self, new: &Certificate) -> Result<mds::Issued> {
        // Storage hosts get no member row, because they choose their own names and renew their
        // certificates without the MDS.
        if let Holder::Member(who) = &new.holder
            && who.role != Role::Storage
        {
            let CertificateLife { issued_unix_s, expires_unix_s } = new.life;
            let row = MemberRow { issued_unix_s, expires_unix_s };
            self.change_access(None, AccessCommand::NoteMember { principal: who.to_string(), row })
                .await?;
        }
        let authority = self.core.authority()?;
        Ok(mds::Issued {
            certificate: authority.sign(new).map_err(|e| CallError::Issue(e.into()))?,
            authority: authority.certificate_pem().to_owned(),
            authority_key: None,
        })
    }

    /// All principals that have joined or are running, each with its certificate's validity and
    /// whether it is running.
    fn members(&self) -> Result<BTreeMap<Principal, (CertificateLife, bool)>> {
        let joined = self.core.rows::<MemberRow>()?.into_iter().filter_map(|(who, row)| {
            let MemberRow { issued_unix_s, expires_unix_s } = row;
            Some((who.parse().ok()?, (CertificateLife { issued_unix_s, expires_unix_s }, false)))
        });
        let running = self.certificates_in_use().into_iter().map(|(who, life)| (who, (life, true)));
        Ok(joined.chain(running).collect())
    }

    pub(crate) async fn list_members(&self) -> Result<mds::MemberList> {
        self.core.lead().await?;
        let withdrawals = self.core.read(|tx| withdrawals::all(tx, 0))?.unwrap_or_default().list;
        let revoked: Vec<_> =
            withdrawals.into_iter().filter(|w| w.revoked).map(|w| w.name).collect();
        let members = self.members()?.into_iter().filter(|(who, _)| !revoked.contains(&who.name));
        let mut inviters = BTreeMap::from_iter(self.core.rows::<InvitersRow>()?);
        let members = members.map(|(who, (life, running))| mds::Member {
            invited_by: Vec::from_iter(inviters.remove(&who.to_string()).unwrap_or_default().0),
            principal: who.to_string(),
            life: Some(life),
            running,
        });
        Ok(mds::MemberList { members: members.collect(), revoked })
    }

    pub(crate) async fn revoke(&self, r: mds::RevokeRequest) -> Result<mds::Revoked> {
        let name = names::name("name", &r.name)?;
        let is_own = Caller::current().principal().is_some_and(|who| who.name == name);
        names::require(!is_own, "name", "it is your own; ask another admin")?;
        self.core.lead().await?;
        let roles: Vec<_> = self
            .members()?
            .into_keys()
            .filter(|who| who.name == name)
            .map(|who| who.role)
            .collect();
        if roles.contains(&Role::Storage) {
            return Err(CallError::RevokesStorage(name));
        }
        // Refuse an unknown name, so that a typing error does not look like a successful
        // revocation.
        if roles.is_empty() && !r.even_if_unknown {
            return Err(CommandRefusal::NoSuchMember(name).into());
        }
        let storage = self.members()?.into_keys().filter(|who| who.role == Role::Storage);
        let spared: BTreeSet<_> =
            storage.chain(Caller::current().principal().cloned()).map(|who| who.name).collect();
        let command = match r.with_invited {
            true => AccessCommand::RevokeWithInvited { name: name.clone(), spared: spared.clone() },
            false => AccessCommand::Revoke { name: name.clone() },
        };
        self.change_access(None, command).await?;
        let unconfirmed = self.wait_for_chunkservers().await?.unconfirmed;
        let mut done = mds::Revoked { unconfirmed, ..Default::default() };
        for who in self.core.read(|tx| invitations::invited_by(tx, &name, &spared))? {
            if who.role != Role::Storage
                && self.core.read(|tx| access::is_revoked(tx, &who.name))?
            {
                done.invited_revoked.push(who.to_string());
            } else {
                done.invited_remaining.push(who.to_string());
            }
        }
        Ok(done)
    }

    async fn wait_for_chunkservers(&self) -> Result<mds::Withdrawn> {
        let last = self.core.read(|tx| Ok(tx.last_id(Counter::Withdrawal)?))?;
        let mut unconfirmed: Vec<_> =
            self.core.rows::<ChunkserverRow>()?.into_iter().map(|(id, _)| id).collect();
        let began = clock::now();
        loop {
            unconfirmed
                .retain(|id| self.memory.confirmed.lock().get(id).copied().unwrap_or(0) < last);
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
        let mds::AssignVolumeRequest { path, add, remove, even_if_unknown } = r;
        let path = names::path("path", &path)?;
        names::at_most(HOSTS_PER_VOLUME_MAX, "hosts", add.len().max(remove.len()))?;
        self.core.lead().await?;
        // Names that are already assigned need not be known, because a group may have lost its last
        // host since.
        let assigned =
            self.core.read(|tx| access::of(tx, namespace::volume_even_if_deleted(tx, &path)?.0))?;
        for name in &add {
            names::name("host or group", name.strip_prefix(GROUP_PREFIX).unwrap_or(name))?;
        }
        if !even_if_unknown {
            self.require_known(
                add.iter().chain(&remove).filter(|name| !assigned.hosts.contains(*name)),
            )?;
        }
        let withdraws = !remove.is_empty();
        if withdraws {
            self.takeovers.cancel_dead_migration(&path).await?;
        }
        let done =
            self.change_access(id, AccessCommand::Assign { path: path.clone(), add, remove }).await;
        done.map_err(|error| self.takeovers.blame_client(&path, error))?;
        if withdraws { self.wait_for_chunkservers().await } else { Ok(mds::Withdrawn::default()) }
    }

    /// Fails with `NotFound` unless each name is a known host or `group:NAME`, so that a typing
    /// error does not look like success.
    fn require_known<'a>(&self, given: impl Iterator<Item = &'a String>) -> Result<()> {
        let members = self.members()?;
        for name in given {
            if let Some(group) = name.strip_prefix(GROUP_PREFIX) {
                let group = names::name("group", group)?;
                let hosts = self.core.read(|tx| host_groups::hosts_in(tx, name))?;
                hosts.ok_or(CommandRefusal::NoSuchGroup(group))?;
            } else {
                let host = host_groups::host(&names::name("host", name)?);
                members.get(&host).ok_or_else(|| CommandRefusal::NoSuchMember(host.to_string()))?;
            }
        }
        Ok(())
    }

    pub(crate) async fn change_host_group(
        &self,
        id: RequestId,
        r: mds::ChangeHostGroupRequest,
    ) -> Result<mds::Withdrawn> {
        let mds::ChangeHostGroupRequest { group, add, remove, even_if_unknown } = r;
        let group = group_name(&group)?;
        names::at_most(HOSTS_PER_CALL_MAX, "hosts", add.len() + remove.len())?;
        for host in add.iter().chain(&remove) {
            names::name("host", host)?;
        }
        self.core.lead().await?;
        let withdraws = !remove.is_empty();
        if self.core.answered(id)?.is_none() {
            let present = self.core.read(host_groups::all)?.remove(&group).unwrap_or_default();
            if withdraws && present.is_empty() {
                return Err(CommandRefusal::NoSuchGroup(group).into());
            }
            // Do not require the group's present hosts to be known, because a host that was invited
            // into the group may never have joined.
            let new = add.iter().chain(&remove).filter(|host| !present.contains(host));
            if !even_if_unknown {
                self.require_known(new)?;
            }
            let command = AccessCommand::ChangeGroup { group, add, remove };
            while let Err(error) = self.change_access(id, command.clone()).await {
                let CallError::Refused(refusal) = &error else { return Err(error) };
                let CommandRefusal::HostInUse { path, .. } = &**refusal else { return Err(error) };
                if !self.takeovers.cancel_dead_migration(path).await? {
                    return Err(error);
                }
            }
        }
        if withdraws { self.wait_for_chunkservers().await } else { Ok(mds::Withdrawn::default()) }
    }

    pub(crate) async fn list_host_groups(&self) -> Result<mds::HostGroupList> {
        self.core.lead().await?;
        self.core.read(|tx| {
            let mut groups = vec![];
            for (name, all) in host_groups::all(tx)? {
                let mut hosts = vec![];
                for host in all {
                    if !access::is_revoked(tx, &host)? {
                        hosts.push(host);
                    }
                }
                groups.push(mds::HostGroup { name, hosts });
            }
            Ok(mds::HostGroupList { groups })
        })
    }

    pub(crate) async fn share_snapshot(
        &self,
        r: mds::ShareSnapshotRequest,
    ) -> Result<mds::Snapshot> {
        let path = names::path("path", &r.path)?;
        let name = names::existing_snapshot(&r.name)?;
        let command = Command::Access(AccessCommand::Share { path, name, shared: r.shared });
        convert::changed_snapshot(self.core.propose(command).await?).map(convert::snapshot)
    }

    /// Sends the current state, which includes the tenant's IO ceiling, to the clients of the
    /// tenant's volumes.
    async fn tell_writers(&self, tenant: &String) -> Result<()> {
        for volume in self.clients.watched() {
            if let Some(row) = self.core.row::<VolumeRow>(&volume)?
                && self.core.read(|tx| tenants::of(tx, &row))?.as_ref() == Some(tenant)
            {
                self.clients.refresh(volume, || self.core.current(volume));
            }
            tokio::task::consume_budget().await;
        }
        Ok(())
    }

    pub(crate) async fn set_tenant(
        self: &Arc<Self>,
        r: mds::SetTenantRequest,
    ) -> Result<mds::Tenant> {
        let name = names::name("tenant", &r.name)?;
        let mut quota = Box::new(r.quota.unwrap_or_default());
        let ceiling = names::limit_changes(quota.ceiling.as_ref())?.apply(Default::default());
        quota.ceiling = (!ceiling.is_none()).then(|| ceiling.into());
        let this = self.clone();
        let tenant = name.clone();
        detached(async move {
            let command = AccessCommand::SetTenant { name: tenant.clone(), quota };
            this.change_access(None, command).await?;
            this.tell_writers(&tenant).await
        })
        .await?;
        let row =
            self.core.row(&name)?.ok_or_else(|| CommandRefusal::NoSuchTenant(name.clone()))?;
        self.core.read(|tx| tenant_message(tx, name, &row))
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
        self.core.lead().await?;
        let mut rows = self.core.rows::<TenantRow>()?;
        if let Some(who) = Caller::current().limited() {
            rows.retain(|(name, _)| who.tenant() == Some(name));
        }
        self.core.read(|tx| {
            let tenants = rows.into_iter().map(|(name, row)| tenant_message(tx, name, &row));
            Ok(mds::TenantList { tenants: tenants.collect::<Step<_>>()? })
        })
    }

    /// Counts a client under the current caller's name. Fails with `Limit` if that name has too
    /// many, because each client costs the leader time and memory.
    pub(crate) fn count_client(&self, client: u64) -> Result<()> {
        let caller = Caller::current();
        let Some(who) = caller.principal().filter(|who| !who.role.is_trusted()) else {
            return Ok(());
        };
        let mut all = self.memory.clients.lock();
        let own = all.entry(who.name.clone()).or_default();
        if !own.contains_key(&client) {
            own.retain(|_, at| at.elapsed() < RUNNING_WITHIN);
            names::at_most(CLIENTS_PER_NAME_MAX, "clients", own.len() + 1)?;
        }
        own.insert(client, clock::now());
        Ok(())
    }

    /// Notes the certificate that the current caller now has in its folder.
    pub(crate) fn note_certificate(&self, life: Option<CertificateLife>) {
        if let (Some(who), Some(life)) = (Caller::current().peer.member(), life) {
            self.memory.certificates.lock().insert(who.clone(), (life, clock::now()));
        }
    }

    /// Notes up to which revision a chunkserver has stored the withdrawals.
    pub(crate) fn note_withdrawals(&self, id: ChunkserverId, through: u64) {
        self.memory.confirmed.lock().insert(id, through);
    }
}
