//! Object storage for a repository: a local directory or S3, with the same format.
//!
//! Invariants: [`Backend::create`] never replaces an object, and exactly one of several concurrent
//! calls for a key wins. Every later read and listing sees a create or delete. Each backend does
//! its own bounded retries. Storage without create-if-absent is detected and refused before it is
//! changed ([`RepoErrorKind::NoCreateIfAbsent`](crate::RepoErrorKind)).

use crate::codec::KeyFile;
use crate::dir::DirBackend;
use crate::error::{RepoError, RepoErrorKind, Result, if_found};
use crate::repository::{NewRepository, Repository};
use crate::s3::{S3Backend, S3Options};
use futures_util::future::BoxFuture;
use ogee_client::Urgency;
use serde::Deserialize;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The storage that holds a repository's objects.
#[derive(Debug, Clone)]
pub struct Backend(BackendKind);

#[derive(Debug, Clone)]
enum BackendKind {
    Dir(DirBackend),
    S3(S3Backend),
}

impl Backend {
    /// Uses a local directory, which is created together with the repository.
    #[must_use]
    pub fn directory(path: &Path) -> Self {
        Self(BackendKind::Dir(DirBackend::new(path)))
    }

    /// Uses a bucket, or a prefix in one. Does not contact the server yet. Refuses invalid options,
    /// missing credentials and an unreadable certificate.
    pub fn s3(options: &S3Options) -> Result<Self> {
        Ok(Self(BackendKind::S3(S3Backend::new(options)?)))
    }

    /// The location as a URL.
    pub(crate) fn url(&self) -> String {
        match &self.0 {
            BackendKind::Dir(dir) => dir.url(),
            BackendKind::S3(s3) => s3.url(),
        }
    }

    /// Lets the reads of this handle go before others while `urgency` is raised.
    pub(crate) fn set_urgency(&mut self, urgency: Urgency) {
        if let BackendKind::S3(s3) = &mut self.0 {
            s3.set_urgency(urgency);
        }
    }

    /// Bytes of objects, whole or not, that this process has received from the server, if any.
    pub(crate) fn received_bytes(&self) -> u64 {
        match &self.0 {
            BackendKind::Dir(_) => 0,
            BackendKind::S3(s3) => s3.received_bytes(),
        }
    }

    /// Builds the error for a missing repository, with the most likely cause.
    pub(crate) fn no_repository(&self) -> RepoError {
        let why = match &self.0 {
            BackendKind::Dir(dir) => {
                if let Err(error) = dir.check_mounted() {
                    return error;
                }
                "repository not found; if it is on a separate disk, check that the disk is mounted"
            }
            BackendKind::S3(_) => {
                "repository not found; check the server, the bucket and the prefix"
            }
        };
        RepoError::new(RepoErrorKind::NoRepository, "open", self.url(), why)
    }

    /// Checks that the storage can accept backups now.
    pub(crate) fn is_fit(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            match &self.0 {
                BackendKind::Dir(dir) => dir.check_mounted(),
                BackendKind::S3(s3) => s3.sound().await,
            }
        })
    }

    /// Creates an object. Returns `false` if it already exists.
    pub(crate) fn create<'a>(
        &'a self,
        key: &'a str,
        object: Vec<u8>,
    ) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            match &self.0 {
                BackendKind::Dir(dir) => dir.create(key, object).await,
                BackendKind::S3(s3) => s3.create(key, object).await,
            }
        })
    }

    /// Creates or replaces an object.
    pub(crate) fn replace<'a>(
        &'a self,
        key: &'a str,
        object: Vec<u8>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            match &self.0 {
                BackendKind::Dir(dir) => dir.replace(key, object).await,
                BackendKind::S3(s3) => s3.replace(key, object).await,
            }
        })
    }

    /// Makes all objects created so far durable. Fails if the expected disk is not mounted.
    pub(crate) async fn settle(&self) -> Result<()> {
        match &self.0 {
            BackendKind::Dir(dir) => dir.settle().await,
            BackendKind::S3(_) => Ok(()),
        }
    }

    /// Drops an object from this host's page cache. A missing object is not an error.
    pub(crate) async fn evict(&self, key: String) -> Result<()> {
        match &self.0 {
            BackendKind::Dir(dir) => dir.evict(key).await,
            BackendKind::S3(_) => Ok(()),
        }
    }

    /// Reads an object of at most `max` bytes.
    pub(crate) fn get<'a>(&'a self, key: &'a str, max: usize) -> BoxFuture<'a, Result<Vec<u8>>> {
        Box::pin(async move {
            match &self.0 {
                BackendKind::Dir(dir) => dir.get(key, max).await,
                BackendKind::S3(s3) => s3.get(key, max).await,
            }
        })
    }

    /// Like [`Backend::get`], but a missing object is `None`.
    pub(crate) async fn find(&self, key: &str, max: usize) -> Result<Option<Vec<u8>>> {
        if_found(self.get(key, max).await)
    }

    pub(crate) fn exists<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            match &self.0 {
                BackendKind::Dir(dir) => dir.exists(key).await,
                BackendKind::S3(s3) => s3.exists(key).await,
            }
        })
    }

    /// Maps and filters the keys under `prefix` (which ends in `/`) through `keep`, in any order.
    pub(crate) async fn list<T: Send + 'static>(
        &self,
        prefix: &str,
        keep: impl Fn(&str) -> Option<T> + Send + 'static,
    ) -> Result<Vec<T>> {
        match &self.0 {
            BackendKind::Dir(dir) => dir.list(prefix, keep).await,
            BackendKind::S3(s3) => s3.list(prefix, keep).await,
        }
    }

    /// Deletes an object. A missing object is not an error.
    pub(crate) fn delete<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            match &self.0 {
                BackendKind::Dir(dir) => dir.delete(key).await,
                BackendKind::S3(s3) => s3.delete(key).await,
            }
        })
    }

    /// Deletes temporary objects older than `age`, which crashed writers leave behind, and returns
    /// their count. A live writer whose temporary object is that old fails.
    pub(crate) async fn sweep(&self, age: Duration) -> Result<u64> {
        match &self.0 {
            BackendKind::Dir(dir) => dir.sweep(age).await,
            BackendKind::S3(s3) => s3.sweep(age).await,
        }
    }
}

/// A repository's location and access options, from the command line or the service configuration.
///
/// Invariant: invalid options are rejected before any server is contacted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RepoLocation {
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

impl RepoLocation {
    /// Opens the repository. Fails like [`RepoLocation::backend`] and [`Repository::open`].
    pub async fn open(&self) -> Result<Repository> {
        Repository::open(self.backend()?, self.key()?).await
    }

    /// Creates the repository. Fails like [`RepoLocation::backend`] and [`Repository::create`].
    pub async fn create(&self, block_bytes: Option<u32>) -> Result<Repository> {
        let new = NewRepository { key: self.key()?, block_bytes };
        Repository::create(self.backend()?, new).await
    }

    pub(crate) fn key(&self) -> Result<Option<KeyFile>> {
        self.key_file.as_deref().map(KeyFile::read).transpose()
    }

    /// Builds the storage backend without contacting a server. Fails if the location is invalid
    /// ([`RepoErrorKind::Unusable`]), or credentials are missing.
    pub fn backend(&self) -> Result<Backend> {
        let bad = |what: &str, why| RepoError::new(RepoErrorKind::Unusable, "use", what, why);
        if let Some(path) = self.url.strip_prefix("file://") {
            let absolute = Path::new(path).is_absolute();
            let path = absolute.then(|| Backend::directory(Path::new(path)));
            return path.ok_or_else(|| bad(&self.url, "the path must be absolute: file:///folder"));
        }
        let wanted = "expected file:///folder or s3://bucket/prefix";
        let rest = self.url.strip_prefix("s3://").ok_or_else(|| bad(&self.url, wanted))?;
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        if bucket.is_empty() {
            return Err(bad(&self.url, wanted));
        }
        let is_http = |e: &str| e.starts_with("http://") || e.starts_with("https://");
        if let Some(e) = self.endpoint.as_deref().filter(|e| !is_http(e)) {
            return Err(bad(e, "expected http://host:port or https://host:port"));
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
    fn an_invalid_location_is_refused() {
        let location = |url: &str| RepoLocation {
            url: url.to_owned(),
            endpoint: Some("ftp://x".to_owned()),
            ..RepoLocation::default()
        };
        assert!(location("file:///srv/backup").backend().is_ok());
        for bad in ["", "/srv", "file://srv", "s3://", "s3:///a", "s3://bucket", "main"] {
            assert_eq!(
                location(bad).backend().map(drop).expect_err(bad).kind,
                RepoErrorKind::Unusable,
                "{bad}"
            );
        }
    }
}
