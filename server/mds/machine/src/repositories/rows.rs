//! The rows of backup repositories. `docs/internals/formats/mds.md` has their byte formats.

use ogee_proto::mds::{RepositorySecrets, RepositorySpec};
use serde::{Deserialize, Serialize};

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
