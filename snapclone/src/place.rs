//! A repository's location and access options, from the command line or the service configuration.
//!
//! Invariant: invalid options are rejected before any server is contacted.

use crate::backend::Backend;
use crate::error::{RepoError, RepoErrorKind};
use crate::key_file::KeyFile;
use crate::repository::{NewRepository, Repository};
use crate::s3::S3Options;
use serde::Deserialize;
use std::path::{Path, PathBuf};

/// A repository's location and access options.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Place {
    /// `file:///folder` or `s3://bucket/prefix`.
    pub url: String,
    /// Key file of an encrypted repository: 64 hexadecimal digits.
    pub key_file: Option<PathBuf>,
    /// S3 server, `http(s)://host:port`; by default Amazon's.
    pub endpoint: Option<String>,
    /// S3 region; by default `AWS_REGION` or `us-east-1`.
    pub region: Option<String>,
    /// Put the bucket name in the host name instead of the path. Always on for Amazon's server.
    #[serde(default)]
    pub virtual_hosts: bool,
    /// CA certificates (PEM) to verify the S3 server with, instead of the system's.
    pub ca: Option<PathBuf>,
    /// Credentials file; by default the environment's keys, or `~/.aws/credentials`.
    pub credentials: Option<PathBuf>,
    /// Profile in the credentials file.
    pub profile: Option<String>,
}

impl Place {
    /// Opens the repository.
    ///
    /// # Errors
    /// [`RepoErrorKind::Unusable`] if the location is invalid; see also [`Repository::open`].
    pub async fn open(&self) -> Result<Repository, RepoError> {
        Repository::open(self.backend()?, self.key()?).await
    }

    /// Creates the repository.
    ///
    /// # Errors
    /// [`RepoErrorKind::Unusable`] if the location is invalid; see also [`Repository::create`].
    pub async fn create(&self, block_bytes: Option<u32>) -> Result<Repository, RepoError> {
        let new = NewRepository { key: self.key()?, block_bytes };
        Repository::create(self.backend()?, new).await
    }

    pub(crate) fn key(&self) -> Result<Option<KeyFile>, RepoError> {
        self.key_file.as_deref().map(KeyFile::read).transpose()
    }

    /// Builds the storage backend without contacting a server.
    ///
    /// # Errors
    /// The location is invalid ([`RepoErrorKind::Unusable`]), or credentials are missing.
    pub fn backend(&self) -> Result<Backend, RepoError> {
        let bad = |what: &str, why| RepoError::new(RepoErrorKind::Unusable, "use", what, why);
        if let Some(path) = self.url.strip_prefix("file://") {
            let absolute = Path::new(path).is_absolute();
            let path = absolute.then(|| Backend::directory(Path::new(path)));
            return path.ok_or_else(|| bad(&self.url, "the path must be absolute: file:///folder"));
        }
        let wanted = "write file:///folder or s3://bucket/prefix";
        let rest = self.url.strip_prefix("s3://").ok_or_else(|| bad(&self.url, wanted))?;
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        if bucket.is_empty() {
            return Err(bad(&self.url, wanted));
        }
        let is_http = |e: &str| e.starts_with("http://") || e.starts_with("https://");
        if let Some(e) = self.endpoint.as_deref().filter(|e| !is_http(e)) {
            return Err(bad(e, "write http://host:port or https://host:port"));
        }
        Backend::s3(&S3Options {
            bucket: bucket.to_owned(),
            prefix: prefix.trim_matches('/').to_owned(),
            endpoint: self.endpoint.clone(),
            region: self.region.clone(),
            virtual_hosts: self.virtual_hosts || self.endpoint.is_none(),
            ca: self.ca.clone(),
            credentials: self.credentials.clone(),
            profile: self.profile.clone(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_that_makes_no_sense_is_refused() {
        let place = |url: &str| Place {
            url: url.to_owned(),
            endpoint: Some("ftp://x".to_owned()),
            ..Place::default()
        };
        assert!(place("file:///srv/backup").backend().is_ok());
        for bad in ["", "/srv", "file://srv", "s3://", "s3:///a", "s3://bucket", "main"] {
            assert_eq!(
                place(bad).backend().map(drop).expect_err(bad).kind,
                RepoErrorKind::Unusable,
                "{bad}"
            );
        }
    }
}
