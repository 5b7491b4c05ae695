//! Backup repositories that the cluster knows by name (ADR 0057).
//!
//! Invariants: a name means the same repository until it is removed, and it is not removed while a
//! lazy restore or an active policy uses it. The secrets have a row of their own, which no metadata
//! copy holds.

pub mod refusal;
pub mod rows;

use crate::access::tenants;
use crate::layers::rows::LayerRow;
use crate::outcome::CommandOutcome;
use crate::policies::rows::PolicyRow;
use crate::refusal::CommandRefusal;
use crate::repositories::refusal::{REPOSITORIES_MAX, RepositoryRefusal};
use crate::repositories::rows::{RepositoryRow, RepositorySecretsRow};
use crate::tx::Tx;
use crate::volumes::backups;
use crate::volumes::rows::{BackupRow, VolumeRow};
use crate::{Step, access};
use ogee_common::id::LayerId;
use ogee_proto::access::{Principal, Scope};
use ogee_proto::mds::{RepositorySecrets, RepositorySpec};
use serde::{Deserialize, Serialize};

/// Commands on repositories. Add new variants at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RepositoryCommand {
    Add { spec: RepositorySpec, secrets: RepositorySecrets },
    Set { spec: RepositorySpec, secrets: RepositorySecrets, revision: u64 },
    Remove { name: String },
}

fn refuse<T>(why: RepositoryRefusal) -> Step<T> {
    Err(CommandRefusal::Repository(why).into())
}

/// Fails with `NotFound`.
pub fn find(tx: &Tx<'_>, name: &str) -> Step<RepositoryRow> {
    if let Some(row) = tx.get(&name.to_owned())? {
        return Ok(row);
    }
    let known = tx.all::<RepositoryRow>()?.into_iter().map(|(name, _)| name).collect();
    refuse(RepositoryRefusal::Unknown { name: name.to_owned(), known })
}

/// The secrets of a repository, which may be empty. `None` if a recovery has lost them.
pub fn secrets_of(tx: &Tx<'_>, spec: &RepositorySpec) -> Step<Option<RepositorySecrets>> {
    let stored = tx.get::<RepositorySecretsRow>(&spec.name)?.map(|row| row.0);
    Ok(stored.or_else(|| (!spec.stores_secrets()).then(RepositorySecrets::default)))
}

/// The layers that still read from a repository. Reads the rows of all lazy layers.
pub fn lazy_layers(tx: &Tx<'_>, name: &str) -> Step<Vec<LayerId>> {
    let all = tx.all::<BackupRow>()?.into_iter();
    Ok(all.filter(|(_, backup)| backup.repository == name).map(|(layer, _)| layer).collect())
}

/// Whether a host may have a repository's secrets, because it may attach a volume that reads from
/// that repository.
///
/// The secrets give access to the backups of all volumes, so a tenant must not be able to have them
/// sent to a host. Otherwise it could restore a volume lazily and assign it to a host that it has
/// compromised. For the same reason, Kubernetes nodes never get the secrets, because their
/// controller can impersonate any node.
pub fn is_needed_by(tx: &Tx<'_>, spec: &RepositorySpec, host: &Principal) -> Step<bool> {
    if host.tenant().is_some() || host.enrollment().is_some() {
        return Ok(false);
    }
    let counts_tenants =
        host.scope == Scope::All || spec.for_tenant_volumes || !spec.stores_secrets();
    for layer in lazy_layers(tx, &spec.name)? {
        // Include the layer's own volume. Its head may no longer descend from this layer, but one
        // of its snapshots may still need the backup.
        let own = tx.expect::<LayerRow>(&layer)?.volume;
        for volume in backups::heads_above(tx, layer)?.into_iter().chain([own]) {
            if let Some(row) = tx.get::<VolumeRow>(&volume)?
                && access::reaches(tx, host, volume)?
                && (counts_tenants || tenants::of(tx, &row)?.is_none())
            {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Fails with `InUse` while a lazy restore reads from the repository, or an active policy uses it.
/// Without its repository, such a policy would be shown as healthy until its next run was overdue.
pub fn refuse_in_use(tx: &Tx<'_>, name: &str) -> Step<()> {
    if !lazy_layers(tx, name)?.is_empty() {
        return refuse(RepositoryRefusal::Hydrating(name.to_owned()));
    }
    let mut policies = tx.all::<PolicyRow>()?.into_iter().map(|(_, row)| row.spec);
    match policies.find(|spec| spec.repository == name && !spec.paused) {
        Some(spec) => refuse(RepositoryRefusal::UsedByPolicy(spec.name)),
        None => Ok(()),
    }
}

pub(crate) fn run(tx: &mut Tx<'_>, command: &RepositoryCommand, now_unix_ms: u64) -> Step {
    match command {
        RepositoryCommand::Add { spec, secrets } => {
            if tx.has::<RepositoryRow>(&spec.name)? {
                return refuse(RepositoryRefusal::Taken(spec.name.clone()));
            }
            if tx.all::<RepositoryRow>()?.len() >= REPOSITORIES_MAX {
                return refuse(RepositoryRefusal::TooMany);
            }
            store(tx, spec, secrets, now_unix_ms.max(1));
        }
        RepositoryCommand::Set { spec, secrets, revision } => {
            let old = find(tx, &spec.name)?;
            if old.revision != *revision {
                return refuse(RepositoryRefusal::Changed);
            }
            if old.spec.id != spec.id {
                return refuse(RepositoryRefusal::OtherRepository(spec.name.clone()));
            }
            store(tx, spec, secrets, revision + 1);
        }
        RepositoryCommand::Remove { name } => {
            find(tx, name)?;
            refuse_in_use(tx, name)?;
            tx.delete::<RepositoryRow>(name);
            tx.delete::<RepositorySecretsRow>(name);
        }
    }
    Ok(CommandOutcome::Done)
}

fn store(tx: &mut Tx<'_>, spec: &RepositorySpec, secrets: &RepositorySecrets, revision: u64) {
    tx.put(&spec.name, &RepositoryRow { spec: spec.clone(), revision });
    tx.put(&spec.name, &RepositorySecretsRow(secrets.clone()));
}
