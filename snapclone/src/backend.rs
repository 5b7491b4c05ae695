//! Object storage for a repository: a local directory or S3, with the same format.
//!
//! Invariants: [`Backend::create`] never replaces an object, and exactly one of several concurrent
//! calls for a key wins. Every later read and listing sees a create or delete. Each backend does
//! its own bounded retries. Storage without create-if-absent is detected and refused before it is
//! changed ([`RepoErrorKind::NoCreateIfAbsent`](crate::RepoErrorKind)). A handle that shows the
//! storage as of an earlier time is read-only.

use crate::access::{KeyRenewal, S3Keys, Secret};
use crate::codec::KeyFile;
use crate::dir::DirBackend;
use crate::error::{RepoError, RepoErrorKind, Result, if_found};
use crate::object::{BucketLocking, ListedObject, ObjectLock, ObjectVersion, PAGE_KEYS, Traffic};
use crate::repository::{NewRepository, Repository};
use crate::s3::{S3Backend, S3Options};
use crate::view::{PastView, is_timeless};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use ogee_client::Urgency;
use ogee_common::clock;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The longest wait for the storage's clock to reach a requested time. A server reports whole
/// seconds, so the current time can appear to be in its future.
const AS_OF_WAIT_MAX: Duration = Duration::from_secs(2);
/// The most objects that a stream of histories buffers, for storage without versioning.
const HISTORIES_BATCH: usize = 100_000;

/// The storage that holds a repository's objects.
#[derive(Debug, Clone)]
pub struct Backend {
    kind: BackendKind,
    /// The past state that this handle shows, or `None` for the current state.
    past: Option<PastView>,
}

#[derive(Debug, Clone)]
enum BackendKind {
    Dir(DirBackend),
    S3(S3Backend),
}

impl Backend {
    /// Uses a local directory, which is created together with the repository.
    #[must_use]
    pub fn directory(path: &Path) -> Self {
        Self { kind: BackendKind::Dir(DirBackend::new(path)), past: None }
    }

    /// Uses a bucket, or a prefix in one. Does not contact the server yet. Refuses invalid options,
    /// and unreadable files of credentials or certificates.
    pub fn s3(options: &S3Options) -> Result<Self> {
        Ok(Self { kind: BackendKind::S3(S3Backend::new(options)?), past: None })
    }

    /// A read-only view of the storage as it was at `unix_ms`, in milliseconds since 1970 by its own
    /// clock. Storage without versions can only hide the objects that came later.
    ///
    /// # Errors
    /// [`RepoErrorKind::Unusable`] for a time in the future, because that view could still change.
    pub fn as_of(&self, unix_ms: u64) -> BoxFuture<'_, Result<Self>> {
        Box::pin(async move {
            let ahead = Duration::from_millis(unix_ms.saturating_sub(self.server_unix_ms().await?));
            if ahead > AS_OF_WAIT_MAX {
                let why = "by the storage's clock that time is in the future; name an earlier one";
                return Err(RepoError::new(RepoErrorKind::Unusable, "open", self.url(), why));
            }
            tokio::time::sleep(ahead).await;
            Ok(Self { kind: self.kind.clone(), past: Some(PastView::AsOf(unix_ms)) })
        })
    }

    /// The time that was given to [`Backend::as_of`].
    #[must_use]
    pub fn as_of_unix_ms(&self) -> Option<u64> {
        match self.past? {
            PastView::AsOf(unix_ms) => Some(unix_ms),
            PastView::Originals => None,
        }
    }

    /// A read-only view of the oldest version of every object, deleted or not.
    pub(crate) fn originals(&self) -> Self {
        Self { kind: self.kind.clone(), past: Some(PastView::Originals) }
    }

    /// The same storage as it is now.
    pub(crate) fn present(&self) -> Self {
        Self { kind: self.kind.clone(), past: None }
    }

    fn writable(&self) -> Result<&BackendKind> {
        if self.past.is_some() {
            let why = "the past cannot be changed; omit --as-of";
            return Err(RepoError::new(RepoErrorKind::Unusable, "change", self.url(), why));
        }
        Ok(&self.kind)
    }

    /// The traffic that this backend, its clones and its views have caused so far.
    #[must_use]
    pub fn traffic(&self) -> Traffic {
        match &self.kind {
            BackendKind::Dir(dir) => *dir.traffic(),
            BackendKind::S3(s3) => *s3.traffic(),
        }
    }

    /// The storage's time in milliseconds since 1970. A server rounds it down to a second.
    pub(crate) fn server_unix_ms(&self) -> BoxFuture<'_, Result<u64>> {
        Box::pin(async move {
            match &self.kind {
                BackendKind::Dir(_) => Ok(clock::unix_ms()),
                BackendKind::S3(s3) => s3.server_unix_ms().await,
            }
        })
    }

    /// The location as a URL.
    pub(crate) fn url(&self) -> String {
        match &self.kind {
            BackendKind::Dir(dir) => dir.url(),
            BackendKind::S3(s3) => s3.url(),
        }
    }

    /// A handle that shares connections, credentials and the probe of the server with this one, but
    /// gets its own fair share of a busy link.
    #[must_use]
    pub fn for_task(&self) -> Self {
        let mut handle = self.clone();
        if let BackendKind::S3(s3) = &mut handle.kind {
            s3.take_own_turns();
        }
        handle
    }

    /// Gives the reads of this handle priority while `urgency` is raised.
    pub(crate) fn set_urgency(&mut self, urgency: Urgency) {
        if let BackendKind::S3(s3) = &mut self.kind {
            s3.set_urgency(urgency);
        }
    }

    /// Bytes of objects, whole or not, that this process has received from the server, if any.
    pub(crate) fn received_bytes(&self) -> u64 {
        match &self.kind {
            BackendKind::Dir(_) => 0,
            BackendKind::S3(s3) => s3.received_bytes(),
        }
    }

    /// Builds the error for a missing repository, with the most likely cause.
    pub(crate) fn no_repository(&self) -> RepoError {
        let why = match &self.kind {
            BackendKind::Dir(dir) => {
                if let Err(error) = dir.check_mounted() {
                    return error;
                }
                "repository not found; check that this is the right host, and that its disk is mounted"
            }
            BackendKind::S3(_) => {
                "repository not found; check the server, the bucket and the prefix. If it was deleted \
                from a versioned bucket, --as-of TIME still reads it"
            }
        };
        RepoError::new(RepoErrorKind::NoRepository, "open", self.url(), why)
    }

    /// Checks that the storage can accept backups now.
    pub(crate) fn is_fit(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            match self.writable()? {
                BackendKind::Dir(dir) => dir.check_mounted(),
                BackendKind::S3(s3) => s3.create_rule().await.map(drop),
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
            match self.writable()? {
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
            match self.writable()? {
                BackendKind::Dir(dir) => dir.replace(key, object).await,
                BackendKind::S3(s3) => s3.replace(key, object).await,
            }
        })
    }

    /// Makes all objects created so far durable. Fails if the expected disk is not mounted.
    pub(crate) async fn settle(&self) -> Result<()> {
        match &self.kind {
            BackendKind::Dir(dir) => dir.settle().await,
            BackendKind::S3(_) => Ok(()),
        }
    }

    /// Drops an object from this host's page cache. A missing object is not an error.
    pub(crate) async fn evict(&self, key: String) -> Result<()> {
        match &self.kind {
            BackendKind::Dir(dir) => dir.evict(key).await,
            BackendKind::S3(_) => Ok(()),
        }
    }

    /// Reads an object of at most `max` bytes.
    pub(crate) fn get<'a>(&'a self, key: &'a str, max: usize) -> BoxFuture<'a, Result<Vec<u8>>> {
        Box::pin(async move {
            match (&self.kind, self.past) {
                (BackendKind::Dir(_), Some(PastView::AsOf(_)))
                    if !is_timeless(key) && !self.exists(key).await? =>
                {
                    Err(RepoError::not_found(key))
                }
                (BackendKind::Dir(dir), _) => dir.get(key, max).await,
                (BackendKind::S3(s3), None) => s3.get(key, max).await,
                (BackendKind::S3(s3), Some(view)) => s3.get_past(key, view, max).await,
            }
        })
    }

    /// Like [`Backend::get`], but a missing object is `None`.
    pub(crate) async fn find(&self, key: &str, max: usize) -> Result<Option<Vec<u8>>> {
        if_found(self.get(key, max).await)
    }

    pub(crate) fn exists<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            match (&self.kind, self.past) {
                (BackendKind::Dir(dir), _) => {
                    let until = self.as_of_unix_ms().unwrap_or(u64::MAX);
                    Ok(dir.describe(key).await?.is_some_and(|o| o.stored_unix_ms <= until))
                }
                (BackendKind::S3(s3), None) => s3.exists(key).await,
                (BackendKind::S3(s3), Some(view)) => s3.existed(key, view).await,
            }
        })
    }

    /// Maps and filters the keys under `prefix` (which ends in `/`) through `keep`, in any order.
    pub(crate) async fn list<T: Send + 'static>(
        &self,
        prefix: &str,
        keep: impl Fn(&str) -> Option<T> + Send + 'static,
    ) -> Result<Vec<T>> {
        if self.past.is_some() {
            let all = self.page(prefix, None, usize::MAX).await?;
            return Ok(all.iter().filter_map(|object| keep(&object.key)).collect());
        }
        match &self.kind {
            BackendKind::Dir(dir) => dir.list(prefix, keep).await,
            BackendKind::S3(s3) => s3.list(prefix, keep).await,
        }
    }

    /// Lists the first `limit` objects under `prefix` whose keys come after `start_after`, in
    /// ascending order. A shorter result means that there are no more.
    pub(crate) fn page<'a>(
        &'a self,
        prefix: &'a str,
        start_after: Option<&'a str>,
        limit: usize,
    ) -> BoxFuture<'a, Result<Vec<ListedObject>>> {
        Box::pin(async move {
            // Some S3 servers reject a `start_after` outside the prefix, so handle that case here:
            // a start before the prefix lists everything, and one after it lists nothing.
            let start_after = start_after.filter(|start| *start >= prefix);
            if start_after.is_some_and(|start| !start.starts_with(prefix)) {
                return Ok(vec![]);
            }
            match (&self.kind, self.past) {
                (BackendKind::Dir(dir), _) => {
                    let until = self.as_of_unix_ms().unwrap_or(u64::MAX);
                    dir.page(prefix, start_after, limit, until).await
                }
                (BackendKind::S3(s3), None) => s3.page(prefix, start_after, limit).await,
                (BackendKind::S3(_), Some(view)) => {
                    let seen = move |history: Vec<ObjectVersion>| {
                        let version = view.of(&history).first().cloned();
                        std::future::ready(Ok(version.map(ListedObject::from)))
                    };
                    let histories = self.histories_after(prefix, start_after, limit).await?;
                    histories.try_filter_map(seen).take(limit).try_collect().await
                }
            }
        })
    }

    /// Like [`Backend::delete`], but succeeds if the credentials may not delete. The object is then
    /// left to garbage collection.
    pub(crate) async fn tidy(&self, key: &str) -> Result<()> {
        match self.delete(key).await {
            Err(e) if e.kind == RepoErrorKind::Denied => Ok(()),
            done => done,
        }
    }

    /// Deletes an object. A missing object is not an error.
    pub(crate) fn delete<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            match self.writable()? {
                BackendKind::Dir(dir) => dir.delete(key).await,
                BackendKind::S3(s3) => s3.delete(key).await,
            }
        })
    }

    /// Deletes temporary objects older than `age`, which crashed writers leave behind, and returns
    /// their count. If the writer of such an object is in fact still alive, its write fails.
    pub(crate) async fn sweep(&self, age: Duration) -> Result<u64> {
        match self.writable()? {
            BackendKind::Dir(dir) => dir.sweep(age).await,
            BackendKind::S3(s3) => s3.sweep().await,
        }
    }
}

/// Object versions and Object Lock. The methods that read them always see the full history, even on
/// a handle that shows an earlier time.
impl Backend {
    /// Whether the storage keeps versions, or once did. Assumes so if our credentials may not ask.
    pub(crate) fn is_versioned(&self) -> BoxFuture<'_, Result<bool>> {
        Box::pin(async move {
            let BackendKind::S3(s3) = &self.kind else { return Ok(false) };
            s3.is_versioned().await
        })
    }

    /// Whether this server may store a new version of an object even for a [`Backend::create`] that
    /// returned `false` because the key existed.
    pub(crate) async fn stores_lost_creates(&self) -> Result<bool> {
        let BackendKind::S3(s3) = &self.kind else { return Ok(false) };
        s3.stores_lost_creates().await
    }

    /// Whether `key` has a version or a delete marker.
    pub(crate) async fn has_any_version(&self, key: &str) -> Result<bool> {
        match &self.kind {
            BackendKind::Dir(dir) => Ok(dir.describe(key).await?.is_some()),
            BackendKind::S3(s3) => Ok(!s3.history(key).await?.is_empty()),
        }
    }

    /// The versions and delete markers of each key under `prefix`, newest first. No list is empty.
    pub(crate) fn histories<'a>(
        &'a self,
        prefix: &'a str,
    ) -> BoxStream<'a, Result<Vec<ObjectVersion>>> {
        stream::once(self.histories_after(prefix, None, HISTORIES_BATCH)).try_flatten().boxed()
    }

    /// `wanted` is the expected number of histories, as a hint for the batch size. It is no limit.
    async fn histories_after<'a>(
        &'a self,
        prefix: &'a str,
        start_after: Option<&'a str>,
        wanted: usize,
    ) -> Result<BoxStream<'a, Result<Vec<ObjectVersion>>>> {
        if let BackendKind::S3(s3) = &self.kind
            && s3.is_versioned().await?
        {
            return Ok(s3.histories(prefix, start_after, wanted));
        }
        let batch = wanted.clamp(PAGE_KEYS, HISTORIES_BATCH);
        let first = Some(start_after.unwrap_or_default().to_owned());
        let batches = stream::try_unfold(first, move |start: Option<String>| async move {
            let Some(start) = start else { return Ok::<_, RepoError>(None) };
            let objects = self.present().page(prefix, Some(&start), batch).await?;
            let next = objects.get(batch - 1).map(|last| last.key.clone());
            let histories = objects.into_iter().map(|object| Ok(vec![ObjectVersion::from(object)]));
            Ok(Some((stream::iter(histories), next)))
        });
        Ok(batches.try_flatten().boxed())
    }

    /// Reads a version of at most `max` bytes.
    pub(crate) fn get_version<'a>(
        &'a self,
        version: &'a ObjectVersion,
        max: usize,
    ) -> BoxFuture<'a, Result<Vec<u8>>> {
        Box::pin(async move {
            match &self.kind {
                BackendKind::Dir(dir) => dir.get(&version.key, max).await,
                BackendKind::S3(s3) => s3.get_version(version, max).await,
            }
        })
    }

    /// Destroys a version, if it still exists. Returns `false` if it is locked.
    pub(crate) fn delete_version<'a>(
        &'a self,
        version: &'a ObjectVersion,
    ) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            match self.writable()? {
                BackendKind::Dir(dir) => dir.delete(&version.key).await.map(|()| true),
                BackendKind::S3(s3) => s3.delete_version(version).await,
            }
        })
    }

    /// The bucket's Object Lock configuration, or `None` if the storage has no Object Lock.
    pub(crate) fn locking(&self) -> BoxFuture<'_, Result<Option<BucketLocking>>> {
        Box::pin(async move {
            let BackendKind::S3(s3) = &self.kind else { return Ok(None) };
            s3.locking().await
        })
    }

    /// A version's lock, if it has one. The lock may have expired.
    pub(crate) fn lock_of<'a>(
        &'a self,
        version: &'a ObjectVersion,
    ) -> BoxFuture<'a, Result<Option<ObjectLock>>> {
        Box::pin(async move {
            let BackendKind::S3(s3) = &self.kind else { return Ok(None) };
            s3.lock_of(version).await
        })
    }

    /// Locks a version at least until `lock` expires.
    pub(crate) fn set_lock<'a>(
        &'a self,
        version: &'a ObjectVersion,
        lock: ObjectLock,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let BackendKind::S3(s3) = self.writable()? else {
                let why = "a folder has no Object Lock";
                return Err(RepoError::new(RepoErrorKind::Unusable, "lock", self.url(), why));
            };
            s3.set_lock(version, lock).await
        })
    }

    /// Whether [`Backend::set_lock`] would reset this object's date, as radosgw 16 does. The object
    /// would then be missing when the repository is read as of an earlier time.
    pub(crate) fn lock_moves_date<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let BackendKind::S3(s3) = &self.kind else { return Ok(false) };
            s3.lock_moves_date(key).await
        })
    }
}

/// A repository's location and access options, from the command line, a file or the cluster.
///
/// Invariant: invalid options are rejected before any server is contacted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RepoLocation {
    /// `file:///folder` or `s3://bucket/prefix`.
    pub url: String,
    /// Key file of an encrypted repository: 64 hexadecimal digits.
    pub key_file: Option<PathBuf>,
    /// The key itself, in place of `key_file`.
    pub key: Option<Secret>,
    /// S3 server, `http(s)://host:port`; by default Amazon's.
    pub endpoint: Option<String>,
    /// S3 region; by default `AWS_REGION` or `us-east-1`.
    pub region: Option<String>,
    /// Put the bucket name in the host name instead of the path. This is always done if
    /// `endpoint` is not set.
    #[serde(default)]
    pub virtual_hosts: bool,
    /// CA certificates (PEM) to verify the S3 server with, instead of the system's.
    pub ca: Option<PathBuf>,
    /// The certificates themselves, in place of `ca`.
    pub ca_pem: Option<String>,
    /// Credentials file; by default the environment's keys, `~/.aws/credentials`, or the role of the
    /// pod or instance.
    pub credentials: Option<PathBuf>,
    /// Profile in the credentials file.
    pub profile: Option<String>,
    /// The credentials themselves, in place of `credentials` and `profile`.
    pub s3_keys: Option<S3Keys>,
    /// The id that the cluster has recorded. A repository with another id is refused.
    #[serde(skip)]
    pub id: Option<String>,
    /// Set to the repository's name if the cluster has lost its key and credentials in a recovery
    /// of the MDS metadata.
    #[serde(skip)]
    pub lost_secrets_of: Option<String>,
    /// Where newer `s3_keys` come from.
    #[serde(skip)]
    pub renewal: Option<KeyRenewal>,
}

impl RepoLocation {
    /// Opens the repository. Fails like [`RepoLocation::backend`] and [`Repository::open`].
    pub async fn open(&self) -> Result<Repository> {
        self.open_on(self.backend()?).await
    }

    /// Opens the repository on a backend of this location, and checks its id.
    pub(crate) async fn open_on(&self, backend: Backend) -> Result<Repository> {
        let opened = Repository::open(backend, self.key()?).await;
        let Some(id) = &self.id else { return opened };
        match opened {
            Ok(repo) if repo.id() != id => {
                let why = "this is a different repository than the one that was added to the \
                    cluster; check that the right disk is mounted, and that all hosts share it";
                Err(RepoError::new(RepoErrorKind::Unusable, "open", &self.url, why))
            }
            // The repository is known to have existed, so the error must not advise creating it.
            Err(e) if e.kind == RepoErrorKind::NoRepository => {
                Err(RepoError { kind: RepoErrorKind::NoStorage, ..e })
            }
            opened => opened,
        }
    }

    /// Opens the repository as it was at `unix_ms` (see [`Backend::as_of`]), or as it is.
    pub async fn open_as_of(&self, unix_ms: Option<u64>) -> Result<Repository> {
        let Some(unix_ms) = unix_ms else { return self.open().await };
        self.open_on(self.backend()?.as_of(unix_ms).await?).await
    }

    /// Creates the repository. Fails like [`RepoLocation::backend`] and [`Repository::create`].
    pub async fn create(&self, block_bytes: Option<u32>) -> Result<Repository> {
        if self.id.is_some() {
            let why = "it was created when it was added to the cluster; to start anew, remove its \
                name and add it again: ogee repo rm --help";
            let kind = RepoErrorKind::RepositoryExists;
            return Err(RepoError::new(kind, "create a repository at", &self.url, why));
        }
        let new = NewRepository { key: self.key()?, block_bytes };
        Repository::create(self.backend()?, new).await
    }

    /// Creates a missing folder so that the daemons can use it. With `lacks_bucket`, it creates the
    /// bucket, without versioning or Object Lock; that needs credentials that allow it.
    pub async fn create_storage(&self, lacks_bucket: bool) -> Result<()> {
        match self.backend()?.kind {
            BackendKind::Dir(dir) => dir.create_for_daemons(),
            BackendKind::S3(s3) if lacks_bucket => s3.create_bucket().await,
            BackendKind::S3(_) => Ok(()),
        }
    }

    pub(crate) fn key(&self) -> Result<Option<KeyFile>> {
        match &self.key {
            Some(digits) => KeyFile::parse(digits, &format!("of {}", self.url)).map(Some),
            None => self.key_file.as_deref().map(KeyFile::read).transpose(),
        }
    }

    /// The folder of a `file://` location.
    pub fn folder(&self) -> Option<&Path> {
        self.url.strip_prefix("file://").map(Path::new)
    }

    /// Builds the storage backend without contacting a server. Fails if the location is invalid
    /// ([`RepoErrorKind::Unusable`]), or a file that it names is unreadable.
    pub fn backend(&self) -> Result<Backend> {
        if let Some(name) = &self.lost_secrets_of {
            let why = "its keys were lost in a recovery of the metadata";
            let advice =
                format!("supply the file that you saved: ogee repo set {name} --from FILE");
            let error = RepoError::new(RepoErrorKind::WrongKey, "use", &self.url, why);
            return Err(error.because(std::io::Error::other(advice)));
        }
        match self.s3_options()? {
            Some(options) => Backend::s3(&options),
            None => Ok(Backend::directory(self.folder().expect("it is no bucket"))),
        }
    }

    /// Validates the location. `None` for a folder.
    pub(crate) fn s3_options(&self) -> Result<Option<S3Options>> {
        let bad = |what: &str, why| RepoError::new(RepoErrorKind::Unusable, "use", what, why);
        if let Some(path) = self.folder() {
            let absolute = path.is_absolute().then_some(None);
            return absolute
                .ok_or_else(|| bad(&self.url, "the path must be absolute: file:///folder"));
        }
        if self.url.starts_with('/') {
            let url = std::io::Error::other(format!("file://{}", self.url));
            return Err(bad(&self.url, "give a folder as a URL").because(url));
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
        Ok(Some(S3Options {
            bucket: bucket.to_owned(),
            prefix: prefix.trim_matches('/').to_owned(),
            endpoint: self.endpoint.clone(),
            region: self.region.clone(),
            virtual_hosts: self.virtual_hosts || self.endpoint.is_none(),
            ca: self.ca.clone(),
            credentials: self.credentials.clone(),
            profile: self.profile.clone(),
            ca_pem: self.ca_pem.clone(),
            keys: self.s3_keys.clone(),
            renewal: self.renewal.clone(),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::REPOSITORY;

    #[tokio::test]
    async fn a_folder_is_paged_in_the_order_of_its_keys_and_its_past_hides_later_objects() {
        let folder = tempfile::tempdir().expect("a folder");
        let backend = Backend::directory(folder.path());
        // A folder sorts with its slash: after `-` and before digits.
        let keys = ["a/b-", "a/b/c", "a/b/d/e", "a/b0", "a/c", REPOSITORY];
        for key in keys.iter().rev() {
            backend.create(key, vec![]).await.expect("created");
        }
        for prefix in ["", "a/", "a/b", "a/b/", "none/"] {
            for after in keys.into_iter().chain(["", "a/b/", "a/b/d", "z"]) {
                let page = backend.page(prefix, Some(after), 2).await.expect("listed");
                let all = keys.into_iter().filter(|key| key.starts_with(prefix) && *key > after);
                assert!(page.iter().map(|o| &o.key).eq(all.take(2)), "{prefix} {after}: {page:?}");
            }
        }
        let old = std::fs::File::open(folder.path().join("a/c")).expect("it is there");
        old.set_modified(std::time::UNIX_EPOCH).expect("set");
        let past = backend.as_of(1).await.expect("it is past");
        assert_eq!(past.page("a/", None, 1).await.expect("listed")[0].key, "a/c");
        assert_eq!(past.find("a/b0", 1).await.expect("answered"), None);
    }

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
