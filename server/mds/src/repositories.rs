//! Calls about backup repositories (ADR 0057), and what the snapclones report about them.
//!
//! Invariant: secrets leave the MDS only in the replies to `get_repository_access` and
//! `report_repositories`.

use crate::access::members::Members;
use crate::call::caller::Caller;
use crate::call::error::{CallError, Result};
use crate::call::names;
use crate::core::{Core, RequestId};
use crate::limits::SERVICE_TASK_LEASE;
use crate::memory::leases::Leases;
use ogee_common::clock::{self, Instant};
use ogee_common::limits::SERVICE_TASK_CHOICES_MAX;
use ogee_mds_machine::Step;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::policies::rows::PolicyRow;
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_mds_machine::repositories;
use ogee_mds_machine::repositories::refusal::RepositoryRefusal;
use ogee_mds_machine::repositories::rows::RepositoryRow;
use ogee_mds_machine::repositories::{RepositoryCommand, secrets_of};
use ogee_mds_machine::service_tasks::rows::{OpenServiceTaskRow, ServiceTaskRow};
use ogee_mds_machine::tx::Tx;
use ogee_proto::mds::{self, RepositoryCheck, RepositorySecrets, RepositorySpec};
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// A snapclone reports every 2 s. After this long without a report it counts as stopped.
const WORKER_SILENCE_MAX: Duration = Duration::from_secs(15);
/// The longest setting, secret or reported error, in bytes.
const TEXT_BYTES_MAX: usize = 1024;
/// The maximum size of a repository's CA certificates, which are part of every reply to a
/// snapclone's report.
const CA_BYTES_MAX: usize = 32 << 10;

type Reports = BTreeMap<u64, (mds::RepositoriesReport, Instant)>;

/// Keeps the repositories, and hands their secrets to those who need them.
pub(crate) struct Repositories {
    pub(crate) core: Arc<Core>,
    pub(crate) leases: Arc<Leases>,
    pub(crate) members: Arc<Members>,
    /// The last report of each snapclone, by the number under which it takes tasks.
    pub(crate) reports: Mutex<Reports>,
}

/// Validates a request, and notes in the settings which secrets it has.
fn checked(access: mds::RepositoryAccess) -> Result<(RepositorySpec, RepositorySecrets)> {
    let mut spec = access.spec.unwrap_or_default();
    let secrets = access.secrets.unwrap_or_default();
    spec.name = names::name("repository", &spec.name)?;
    spec.stores_key = !secrets.key.is_empty();
    spec.stores_credentials = !secrets.secret_access_key.is_empty();
    let RepositorySpec { id, url, endpoint, region, key_file, credentials_file, profile, .. } =
        &spec;
    let RepositorySecrets { key, access_key_id, secret_access_key } = &secrets;
    let settings = [id, url, endpoint, region, key_file, credentials_file, profile];
    for text in settings.into_iter().chain([key, access_key_id, secret_access_key]) {
        names::require(text.len() <= TEXT_BYTES_MAX, "setting", "at most 1 KiB")?;
    }
    names::require(spec.ca_pem.len() <= CA_BYTES_MAX, "CA file", "at most 32 KiB")?;
    names::require(!id.is_empty() && !url.is_empty(), "repository", "one with an id and a URL")?;
    // Listings and metadata copies show the endpoint.
    names::require(!endpoint.contains('@'), "endpoint", "a URL without a user or password")?;
    Ok((spec, secrets))
}

fn access_of(tx: &Tx<'_>, row: RepositoryRow) -> Step<mds::RepositoryAccess> {
    let secrets = secrets_of(tx, &row.spec)?;
    Ok(mds::RepositoryAccess { spec: Some(row.spec), secrets, revision: row.revision })
}

fn is_usable(check: &RepositoryCheck) -> bool {
    check.is_done && check.error.is_empty()
}

/// Fails with `NeedsConfirmation` unless `losses` is empty.
fn refuse_losses(losses: &[String]) -> Result<()> {
    if losses.is_empty() { Ok(()) } else { Err(CallError::NeedsConfirmation(losses.join("; "))) }
}

fn key_loss(name: &str) -> String {
    format!(
        "the cluster forgets the encryption key, and no backup can be restored without a copy of \
         it (ogee repo show {name} --save FILE writes one)"
    )
}

impl Repositories {
    fn reports(&self) -> MutexGuard<'_, Reports> {
        let mut reports = self.reports.lock();
        reports.retain(|_, (_, at)| at.elapsed() < WORKER_SILENCE_MAX);
        reports
    }

    /// The names that were added, and those in the configuration files of running snapclones.
    fn names(&self) -> Result<BTreeSet<String>> {
        let added = self.core.rows::<RepositoryRow>()?.into_iter().map(|(name, _)| name);
        let reports = self.reports();
        let checks = reports.values().flat_map(|(report, _)| &report.checks);
        Ok(added.chain(checks.filter(|it| it.is_local).map(|it| it.name.clone())).collect())
    }

    /// Fails with `NotFound` for a name that neither the cluster nor a running snapclone knows.
    ///
    /// A cluster that has no repository and no running snapclone accepts any name, because the
    /// snapclone whose configuration defines it may yet be started.
    pub(crate) async fn require_known(&self, name: &str) -> Result<()> {
        self.core.lead().await?;
        let known = self.names()?;
        let has_workers = !self.reports().is_empty();
        if known.contains(name) || (known.is_empty() && !has_workers) {
            return Ok(());
        }
        if !has_workers && self.leases.led_for() < SERVICE_TASK_LEASE {
            return Err(CallError::WorkersAwaited);
        }
        let known = known.into_iter().collect();
        let unknown = RepositoryRefusal::Unknown { name: name.to_owned(), known };
        Err(CommandRefusal::Repository(unknown).into())
    }

    /// The repositories whose tasks a snapclone must leave to others, because another snapclone can
    /// open them and this one cannot. If none can open a repository, any snapclone takes its tasks,
    /// so that they show the error.
    pub(crate) fn better_elsewhere(&self, owner: u64) -> BTreeSet<String> {
        let reports = self.reports();
        let usable = |(report, _): &(mds::RepositoriesReport, Instant)| {
            let checks = report.checks.iter().filter(|check| is_usable(check));
            BTreeSet::from_iter(checks.map(|check| check.name.clone()))
        };
        let anywhere: BTreeSet<_> = reports.values().flat_map(usable).collect();
        &anywhere - &reports.get(&owner).map(usable).unwrap_or_default()
    }

    fn policies_of(&self, name: &str) -> Result<Vec<String>> {
        let specs = self.core.rows::<PolicyRow>()?.into_iter().map(|(_, row)| row.spec);
        Ok(specs.filter(|spec| spec.repository == name).map(|spec| spec.name).collect())
    }

    async fn change(&self, id: RequestId, command: RepositoryCommand) -> Result<mds::Empty> {
        self.core.propose_once(id, Command::Repository(Box::new(command))).await?;
        Ok(mds::Empty {})
    }

    pub(crate) async fn add_repository(
        &self,
        id: RequestId,
        r: mds::RepositoryAccess,
    ) -> Result<mds::Empty> {
        let (spec, secrets) = checked(r)?;
        let name = spec.name.clone();
        let added = self.change(id, RepositoryCommand::Add { spec, secrets }).await?;
        self.leases.repository_added(&name);
        Ok(added)
    }

    pub(crate) async fn set_repository(
        &self,
        id: RequestId,
        r: mds::SetRepositoryRequest,
    ) -> Result<mds::Empty> {
        let access = r.access.unwrap_or_default();
        let revision = access.revision;
        let (spec, secrets) = checked(access)?;
        self.core.lead().await?;
        // Skip the check if the revision differs. The request is then either a retry that has
        // already taken effect, or the state machine will refuse it.
        let is_current = |old: &RepositoryRow| old.revision == revision && old.spec.id == spec.id;
        let old = self.core.row::<RepositoryRow>(&spec.name)?.filter(is_current);
        if let Some(old) = old.filter(|_| !r.confirm) {
            refuse_losses(&self.losses_of_change(&old.spec, &spec)?)?;
        }
        self.change(id, RepositoryCommand::Set { spec, secrets, revision }).await
    }

    fn losses_of_change(&self, old: &RepositorySpec, new: &RepositorySpec) -> Result<Vec<String>> {
        let mut losses = vec![];
        if old.stores_key && !new.stores_key {
            losses.push(key_loss(&old.name));
        }
        let is_new_file = |old: &str, new: &str| !new.is_empty() && old != new;
        let relies_on_hosts = (old.stores_credentials && !new.stores_credentials)
            || is_new_file(&old.key_file, &new.key_file)
            || is_new_file(&old.credentials_file, &new.credentials_file)
            || (old.url != new.url && new.url.starts_with("file:"));
        let policies = self.policies_of(&old.name)?;
        if relies_on_hosts && !policies.is_empty() {
            losses.push(format!(
                "the backups of {} stop unless the storage hosts have the new files, folder or \
                 credentials",
                policies.join(", ")
            ));
        }
        if !self.core.read(|tx| repositories::lazy_layers(tx, &old.name))?.is_empty() {
            if (&old.url, &old.endpoint) != (&new.url, &new.endpoint) {
                let loss = "lazy restores keep reading from the old location until their volumes \
                    are attached again and the snapclones are restarted";
                losses.push(loss.to_owned());
            }
            if relies_on_hosts || (old.for_tenant_volumes && !new.for_tenant_volumes) {
                let loss = "hosts may lose access to volumes that are being restored lazily";
                losses.push(loss.to_owned());
            }
        }
        Ok(losses)
    }

    pub(crate) async fn remove_repository(
        &self,
        id: RequestId,
        r: mds::RemoveRepositoryRequest,
    ) -> Result<mds::Empty> {
        let name = names::name("repository", &r.name)?;
        self.core.lead().await?;
        if !r.confirm && self.core.answered(id)?.is_none() {
            let old = self.core.read(|tx| repositories::find(tx, &name))?;
            self.core.read(|tx| repositories::refuse_in_use(tx, &name))?;
            refuse_losses(&self.losses_of_removal(&old.spec)?)?;
        }
        self.change(id, RepositoryCommand::Remove { name }).await
    }

    fn losses_of_removal(&self, old: &RepositorySpec) -> Result<Vec<String>> {
        let mut losses = vec![];
        let policies = self.policies_of(&old.name)?;
        if !policies.is_empty() {
            losses
                .push(format!("these paused policies cannot be resumed: {}", policies.join(", ")));
        }
        let mut tasks = 0;
        for (task, _) in self.core.rows::<OpenServiceTaskRow>()? {
            let row = self.core.row::<ServiceTaskRow>(&task)?;
            tasks += usize::from(row.is_some_and(|row| row.repository == old.name));
        }
        if tasks > 0 {
            losses
                .push(format!("unfinished tasks that need the repository cannot finish: {tasks}"));
        }
        if old.stores_key {
            losses.push(key_loss(&old.name));
        }
        Ok(losses)
    }

    pub(crate) async fn list_repositories(&self) -> Result<mds::RepositoryList> {
        self.core.lead().await?;
        let is_limited = Caller::current().limited().is_some();
        let listed = |name| match is_limited {
            true => Ok(mds::ListedRepository { name, ..Default::default() }),
            false => self.described(name),
        };
        let repositories = self.names()?.into_iter().map(listed).collect::<Result<_>>()?;
        Ok(mds::RepositoryList { repositories })
    }

    fn described(&self, name: String) -> Result<mds::ListedRepository> {
        let row = self.core.row::<RepositoryRow>(&name)?;
        let revision = row.as_ref().map_or(0, |row| row.revision);
        let mut checks = vec![];
        for (report, _) in self.reports().values() {
            let own = report.checks.iter().find(|check| check.name == name);
            // A snapclone that has not seen these settings yet is about to check them.
            let pending = row.is_some().then(RepositoryCheck::default);
            let check = own.filter(|check| check.revision == revision).cloned().or(pending);
            checks.extend(check.map(|it| RepositoryCheck { host: report.host.clone(), ..it }));
        }
        checks.sort_by(|a, b| a.host.cmp(&b.host));
        let spec = row.map(|row| row.spec);
        let secrets = spec.as_ref().map(|spec| self.core.read(|tx| secrets_of(tx, spec)));
        Ok(mds::ListedRepository {
            lacks_secrets: secrets.transpose()?.is_some_and(|secrets| secrets.is_none()),
            policies: self.policies_of(&name)?,
            lazy_restores: self.core.read(|tx| repositories::lazy_layers(tx, &name))?.len() as u64,
            name,
            spec,
            revision,
            checks,
        })
    }

    pub(crate) async fn get_repository_access(
        &self,
        r: mds::RepositoryRequest,
    ) -> Result<mds::RepositoryAccess> {
        let name = names::name("repository", &r.name)?;
        self.core.lead().await?;
        let access = self.core.read(|tx| access_of(tx, repositories::find(tx, &name)?))?;
        if access.secrets.is_none() {
            return Err(CommandRefusal::Repository(RepositoryRefusal::SecretsLost(name)).into());
        }
        Ok(access)
    }

    pub(crate) async fn report_repositories(
        &self,
        mut r: mds::RepositoriesReport,
    ) -> Result<mds::RepositoryAccessList> {
        let owner = names::id("owner", r.owner)?;
        names::at_most(SERVICE_TASK_CHOICES_MAX, "repositories", r.checks.len())?;
        names::require(r.host.len() <= TEXT_BYTES_MAX, "host", "at most 1 KiB")?;
        for check in &mut r.checks {
            names::name("repository", &check.name)?;
            check.error.truncate(check.error.floor_char_boundary(TEXT_BYTES_MAX));
        }
        self.core.lead().await?;
        self.members.note_certificate(r.certificate);
        self.reports().insert(owner, (r, clock::now()));
        let repositories = self.core.read(|tx| {
            let rows = tx.all::<RepositoryRow>()?.into_iter();
            rows.map(|(_, row)| access_of(tx, row)).collect()
        })?;
        Ok(mds::RepositoryAccessList { repositories })
    }
}
