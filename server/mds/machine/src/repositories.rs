//! Backup repositories that the cluster knows by name (ADR 0057).
//!
//! Invariants: a name means the same repository until it is removed, and it is not removed while a
//! lazy restore or an active policy uses it. The secrets have a row of their own, which no metadata
//! copy holds.

use super::row::{BackupRow, LayerRow, PolicyRow, VolumeRow};
use super::{CommandOutcome, CommandRefusal, Step, Tx, access, backups, tenants};
use ogee_common::id::LayerId;
use ogee_proto::MdsErrorKind;
use ogee_proto::access::{Principal, Scope};
use ogee_proto::mds::{RepositorySecrets, RepositorySpec};
use serde::{Deserialize, Serialize};

/// A snapclone names the cluster's repositories and its own in one call, and each get half of it.
pub const REPOSITORIES_MAX: usize = ogee_common::limits::SERVICE_TASK_CHOICES_MAX / 2;

/// The settings of the repository whose name is the key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositoryRow {
    pub spec: RepositorySpec,
    /// Grows with each change. It starts at the time of the addition in milliseconds, so that it
    /// differs from that of an earlier repository with the same name.
    pub revision: u64,
}

/// The secrets of the repository whose name is the key. A recovery drops the row.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositorySecretsRow(pub RepositorySecrets);

/// Commands on repositories. Add new variants at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RepositoryCommand {
    Add { spec: RepositorySpec, secrets: RepositorySecrets },
    Set { spec: RepositorySpec, secrets: RepositorySecrets, revision: u64 },
    Remove { name: String },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum RepositoryRefusal {
    /// `known` lists the names that exist.
    #[error("there is no repository {name:?}; {}", choices(.known))]
    Unknown { name: String, known: Vec<String> },
    #[error("repository {0} exists already; to change it: ogee repo set {0} --help")]
    Taken(String),
    #[error("there are {REPOSITORIES_MAX} repositories already; remove one: ogee repo rm --help")]
    TooMany,
    #[error("somebody else has changed the repository meanwhile; repeat the command")]
    Changed,
    #[error(
        "that location holds a different repository than {0}; add it under another name: \
         ogee repo add --help"
    )]
    OtherRepository(String),
    #[error(
        "lazily restored volumes still read from repository {0}; wait for their hydrate tasks \
         (ogee task ls), or delete them and purge them from the trash"
    )]
    Hydrating(String),
    #[error(
        "the keys of repository {0} were lost in a recovery of the metadata; supply the file that \
         you saved: ogee repo set {0} --from FILE"
    )]
    SecretsLost(String),
    #[error(
        "policy {0} makes backups there; first change its --repo, remove it, or pause it: ogee \
         policy pause {0}"
    )]
    UsedByPolicy(String),
}

fn choices(known: &[String]) -> String {
    match known {
        [] => "to add one: ogee repo add --help".to_owned(),
        known => format!("the cluster has: {}", known.join(", ")),
    }
}

impl RepositoryRefusal {
    pub const fn kind(&self) -> MdsErrorKind {
        match self {
            Self::Unknown { .. } => MdsErrorKind::NotFound,
            Self::Taken(_) => MdsErrorKind::AlreadyExists,
            Self::TooMany => MdsErrorKind::Limit,
            Self::Changed | Self::Hydrating(_) | Self::UsedByPolicy(_) => MdsErrorKind::InUse,
            Self::OtherRepository(_) => MdsErrorKind::InvalidArgument,
            Self::SecretsLost(_) => MdsErrorKind::NeedsKey,
        }
    }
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
/// The secrets open the backups of all volumes, so a tenant must not be able to direct them to a
/// host. It could otherwise restore a volume lazily and assign it to a host that it has captured.
/// For the same reason, Kubernetes nodes never get them: their controller can pose as any node.
pub fn is_needed_by(tx: &Tx<'_>, spec: &RepositorySpec, host: &Principal) -> Step<bool> {
    if host.tenant().is_some() || host.enrollment().is_some() {
        return Ok(false);
    }
    let counts_tenants =
        host.scope == Scope::All || spec.for_tenant_volumes || !spec.stores_secrets();
    for layer in lazy_layers(tx, &spec.name)? {
        // The layer's own volume may have moved on, and need the backup only for a snapshot.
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
/// Status would call such a policy healthy until its next run is overdue.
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
