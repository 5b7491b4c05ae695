//! Why a command about a backup repository was refused.

use ogee_proto::MdsErrorKind;
use serde::{Deserialize, Serialize};

/// The maximum number of repositories. A snapclone lists the cluster's repositories and its locally
/// configured ones in a single call, so each kind gets half of that call's limit.
pub const REPOSITORIES_MAX: usize = ogee_common::limits::SERVICE_TASK_CHOICES_MAX / 2;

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
        "policy {0} writes backups to this repository; first change its --repo, remove it, or \
         pause it: ogee policy pause {0}"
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
