//! [`Caller`]: who sent the call that is running, and what lists may show to it.

use super::error::Result;
use super::names;
use ogee_common::clock::{self, Instant};
use ogee_common::id::VolumeId;
use ogee_mds_machine::access::tenants;
use ogee_mds_machine::service_tasks::rows::ServiceTaskRow;
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::{Step, unless_refused};
use ogee_mds_machine::{access, service_tasks};
use ogee_network::net::Peer;
use ogee_proto::access::{Principal, Scope};
use ogee_proto::{PRINCIPAL_METADATA, Work, mds};
use std::fmt;
use std::sync::Arc;

tokio::task_local! {
    static CALLER: Arc<Caller>;
}

/// The sender of a call. The default is the MDS itself.
#[derive(Debug, Default)]
pub(crate) struct Caller {
    pub(crate) peer: Peer,
    /// If a service calls on behalf of a user, the owner of that user's token.
    pub(crate) on_behalf_of: Option<Principal>,
    /// The commands of this call carry its principal, so that every node logs them.
    pub(crate) is_audited: bool,
    /// When the call began to wait for its turn.
    pub(crate) arrived: Option<Instant>,
}

impl Caller {
    pub(crate) fn of<T>(call: &tonic::Request<T>, is_audited: bool) -> Result<Arc<Self>> {
        let claimed = call.metadata().get(PRINCIPAL_METADATA);
        let on_behalf_of = claimed.and_then(|value| value.to_str().ok()?.parse().ok());
        names::require(claimed.is_some() == on_behalf_of.is_some(), "principal", "ROLE:NAME")?;
        let peer = call.extensions().get::<Peer>().cloned().unwrap_or_default();
        // A tenant's own console calls on behalf of itself.
        let on_behalf_of = on_behalf_of.filter(|who| Some(who) != peer.member());
        Ok(Arc::new(Self { peer, on_behalf_of, is_audited, arrived: Some(clock::now()) }))
    }

    /// The caller whose handler is running.
    pub(crate) fn current() -> Arc<Self> {
        CALLER.try_with(Arc::clone).unwrap_or_default()
    }

    /// Makes this the current caller of `handler`.
    pub(crate) fn runs<F: Future>(self: Arc<Self>, handler: F) -> impl Future<Output = F::Output> {
        CALLER.scope(self, handler)
    }

    /// Whose rights apply.
    pub(crate) fn principal(&self) -> Option<&Principal> {
        self.on_behalf_of.as_ref().or(self.peer.member())
    }

    /// The principal, unless it has access to all volumes.
    pub(crate) fn limited(&self) -> Option<&Principal> {
        self.principal().filter(|who| who.scope != Scope::All)
    }

    /// Whether a list may show this volume.
    pub(crate) fn sees(&self, tx: &Tx<'_>, volume: VolumeId) -> Step<bool> {
        let Some(who) = self.limited() else { return Ok(true) };
        Ok(unless_refused(access::reaches(tx, who, volume))? == Some(true))
    }

    /// What the caller may know about a volume. For another tenant's volume, that is only what it
    /// needs to read a shared snapshot. The caller reads under its own IO ceiling, so that the
    /// other tenant's limits cannot slow it down.
    pub(crate) fn view_of(&self, tx: &Tx<'_>, volume: mds::Volume) -> Step<mds::Volume> {
        if self.sees(tx, VolumeId(volume.id))? {
            return Ok(volume);
        }
        Ok(mds::Volume {
            limits: volume.limits.filter(|_| volume.tenant.is_empty()),
            ceiling: Some(tenants::ceiling(tx, self.tenant())?.into()),
            id: volume.id,
            cluster: volume.cluster,
            adopted_disk: volume.adopted_disk,
            path: volume.path,
            tenant: volume.tenant,
            size_bytes: volume.size_bytes,
            sector_bytes: volume.sector_bytes,
            created_unix_ms: volume.created_unix_ms,
            pool: volume.pool,
            pool_name: volume.pool_name,
            key: volume.key,
            ..mds::Volume::default()
        })
    }

    /// The tenant to which the caller is limited.
    pub(crate) fn tenant(&self) -> Option<&str> {
        self.principal()?.tenant()
    }

    /// Whether reports from a member of `tenant` count in this caller's status. They do if the
    /// member belongs to no tenant, or to the caller's.
    pub(crate) fn trusts(&self, tenant: Option<&str>) -> bool {
        tenant.is_none() || tenant == self.tenant()
    }

    /// Whether a list may show this task.
    pub(crate) fn sees_task(&self, tx: &Tx<'_>, task: &ServiceTaskRow) -> Step<bool> {
        self.limited().map_or(Ok(true), |who| reaches_task(tx, who, task))
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.on_behalf_of {
            Some(principal) => principal.fmt(f),
            None => self.peer.fmt(f),
        }
    }
}

/// Whether a task is a principal's own, and not that of an earlier tenant with the same name.
pub(crate) fn reaches_task(tx: &Tx<'_>, who: &Principal, task: &ServiceTaskRow) -> Step<bool> {
    let Some(tenant) = who.tenant() else { return Ok(who.scope == Scope::All) };
    let work = service_tasks::present_work(tx, &task.work, &task.sources)?;
    Ok(is_task_of(who, &work)
        && tenants::removed_unix_ms(tx, tenant)?.is_none_or(|then| then < task.created_unix_ms))
}

/// Whether a task concerns only a principal's volumes. The task's paths may be out of date, which
/// is safe because a volume never leaves its tenant.
pub(crate) fn is_task_of(who: &Principal, work: &Work) -> bool {
    let is_own = |tenant: &str| who.tenant() == Some(tenant);
    match work {
        Work::Backup(task) => who.covers(&task.volume),
        Work::Group(task) => {
            !task.volumes.is_empty() && task.volumes.iter().all(|path| who.covers(path))
        }
        Work::Restore(task) => {
            who.covers(&task.volume) && task.tenant.as_deref().is_none_or(is_own)
        }
        Work::Move(task) => who.covers(&task.volume),
        Work::Hydrate(task) => who.covers(&task.volume),
        Work::Verify(task) => task.tenant.as_deref().is_some_and(is_own),
        Work::Remove(_)
        | Work::Gc(_)
        | Work::Prune(_)
        | Work::Lock(_)
        | Work::Init(_)
        | Work::Site(_) => false,
    }
}
