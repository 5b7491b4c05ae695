//! The secrets of backup repositories. Invariant: their debug form shows nothing, because requests
//! and commands are logged.

use crate::mds::{RepositorySecrets, RepositorySpec};
use std::fmt;

impl fmt::Debug for RepositorySecrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

impl RepositorySpec {
    /// Whether the cluster is meant to hold the encryption key or the S3 credentials.
    pub const fn stores_secrets(&self) -> bool {
        self.stores_key || self.stores_credentials
    }

    /// Whether the repository's objects are encrypted.
    pub const fn is_encrypted(&self) -> bool {
        self.stores_key || !self.key_file.is_empty()
    }
}
