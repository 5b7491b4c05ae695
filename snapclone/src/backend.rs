//! Object storage for a repository: a local directory or S3, with the same format.
//!
//! Invariants: [`Backend::create`] never replaces an object, and exactly one of several concurrent
//! calls for a key wins. Every later read and listing sees a create or delete. Each backend does
//! its own bounded retries. Storage without create-if-absent is detected and refused before it is
//! changed ([`RepoErrorKind::NoCreateIfAbsent`](crate::RepoErrorKind)).

use crate::dir::DirBackend;
use crate::error::{RepoError, RepoErrorKind};
use crate::s3::{S3Backend, S3Options};
use std::path::Path;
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

    /// Uses a bucket, or a prefix in one. Does not contact the server yet.
    ///
    /// # Errors
    /// Invalid options, missing credentials, or an unreadable certificate.
    pub fn s3(options: &S3Options) -> Result<Self, RepoError> {
        Ok(Self(BackendKind::S3(S3Backend::new(options)?)))
    }

    /// The location as a URL.
    pub(crate) fn place(&self) -> String {
        match &self.0 {
            BackendKind::Dir(dir) => dir.place(),
            BackendKind::S3(s3) => s3.place(),
        }
    }

    /// Builds the error for a missing repository, with the most likely cause.
    pub(crate) fn no_repository(&self) -> RepoError {
        let why = match &self.0 {
            BackendKind::Dir(dir) => match dir.unmounted() {
                Some(error) => return error,
                None => {
                    "there is no repository; if it is on a disk of its own, that may not be mounted"
                }
            },
            BackendKind::S3(_) => {
                "there is no repository; look at the server, the bucket and the prefix"
            }
        };
        RepoError::new(RepoErrorKind::NoRepository, "open", self.place(), why)
    }

    /// Checks that the storage can accept backups now.
    pub(crate) async fn is_fit(&self) -> Result<(), RepoError> {
        match &self.0 {
            BackendKind::Dir(dir) => dir.unmounted().map_or(Ok(()), Err),
            BackendKind::S3(s3) => s3.sound().await,
        }
    }

    /// Creates an object. Returns `false` if it already exists.
    pub(crate) async fn create(&self, key: &str, object: Vec<u8>) -> Result<bool, RepoError> {
        match &self.0 {
            BackendKind::Dir(dir) => dir.create(key, object).await,
            BackendKind::S3(s3) => s3.create(key, object).await,
        }
    }

    /// Creates or replaces an object.
    pub(crate) async fn replace(&self, key: &str, object: Vec<u8>) -> Result<(), RepoError> {
        match &self.0 {
            BackendKind::Dir(dir) => dir.replace(key, object).await,
            BackendKind::S3(s3) => s3.replace(key, object).await,
        }
    }

    /// Makes all objects created so far durable. Fails if the expected disk is not mounted.
    pub(crate) async fn settle(&self) -> Result<(), RepoError> {
        match &self.0 {
            BackendKind::Dir(dir) => dir.settle().await,
            BackendKind::S3(_) => Ok(()),
        }
    }

    /// Reads an object of at most `max` bytes.
    pub(crate) async fn get(&self, key: &str, max: usize) -> Result<Vec<u8>, RepoError> {
        match &self.0 {
            BackendKind::Dir(dir) => dir.get(key, max).await,
            BackendKind::S3(s3) => s3.get(key, max).await,
        }
    }

    /// Like [`Backend::get`], but a missing object is `None`.
    pub(crate) async fn find(&self, key: &str, max: usize) -> Result<Option<Vec<u8>>, RepoError> {
        match self.get(key, max).await {
            Err(e) if e.kind == RepoErrorKind::NotFound => Ok(None),
            found => found.map(Some),
        }
    }

    pub(crate) async fn exists(&self, key: &str) -> Result<bool, RepoError> {
        match &self.0 {
            BackendKind::Dir(dir) => dir.exists(key).await,
            BackendKind::S3(s3) => s3.exists(key).await,
        }
    }

    /// Maps and filters the keys under `prefix` (which ends in `/`) through `keep`, in any order.
    pub(crate) async fn list<T: Send + 'static>(
        &self,
        prefix: &str,
        keep: impl Fn(&str) -> Option<T> + Send + 'static,
    ) -> Result<Vec<T>, RepoError> {
        match &self.0 {
            BackendKind::Dir(dir) => dir.list(prefix, keep).await,
            BackendKind::S3(s3) => s3.list(prefix, keep).await,
        }
    }

    /// Deletes an object. A missing object is not an error.
    pub(crate) async fn delete(&self, key: &str) -> Result<(), RepoError> {
        match &self.0 {
            BackendKind::Dir(dir) => dir.delete(key).await,
            BackendKind::S3(s3) => s3.delete(key).await,
        }
    }

    /// Deletes temporary objects older than `age`, which crashed writers leave behind, and returns
    /// their count. A live writer whose temporary object is that old fails.
    pub(crate) async fn sweep(&self, age: Duration) -> Result<u64, RepoError> {
        match &self.0 {
            BackendKind::Dir(dir) => dir.sweep(age).await,
            BackendKind::S3(s3) => s3.sweep(age).await,
        }
    }
}
