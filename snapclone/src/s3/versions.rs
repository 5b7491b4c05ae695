//! Versions and Object Lock.
//!
//! Invariants: a key's history is complete, even if it spans several pages of a listing. The
//! version at which the next page starts is not returned before that page has been read, so callers
//! may delete the versions that they get.

use super::{PAGE_KEYS, Put, S3Backend, code, failed, list_failed, status, unavailable, unix_ms};
use crate::error::{RepoErrorKind, Result};
use crate::object::{BucketLocking, LockMode, ObjectLock, ObjectVersion};
use aws_sdk_s3::config::interceptors::AfterDeserializationInterceptorContextRef;
use aws_sdk_s3::config::{ConfigBag, Intercept, RuntimeComponents};
use aws_sdk_s3::error::{BoxError, ProvideErrorMetadata};
use aws_sdk_s3::operation::list_object_versions::ListObjectVersionsOutput;
use aws_sdk_s3::primitives::DateTime;
use aws_sdk_s3::types::{DefaultRetention, ObjectLockRetention, ObjectLockRetentionMode};
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use std::collections::{BTreeMap, HashSet};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// The error codes with which servers report that a bucket or a version has no lock.
const NO_LOCK: [&str; 2] =
    ["ObjectLockConfigurationNotFoundError", "NoSuchObjectLockConfiguration"];

/// The server's markers for the start of a page of versions.
#[derive(Debug, Clone, PartialEq, Eq)]
struct PageStart {
    key: Option<String>,
    version: Option<String>,
}

/// A listing of versions that is under way.
struct VersionListing {
    prefix: String,
    /// `None` after the last page.
    next: Option<PageStart>,
    page_keys: usize,
    /// Keys that are not handed out yet. The last may continue in the next page.
    pending: BTreeMap<String, SplitHistory>,
}

/// One key's versions and delete markers, which the S3 library separates. Each are newest first.
#[derive(Default)]
struct SplitHistory {
    latest: Option<ObjectVersion>,
    versions: Vec<ObjectVersion>,
    markers: Vec<ObjectVersion>,
    ids: HashSet<Option<String>>,
}

impl SplitHistory {
    fn add(&mut self, version: ObjectVersion, is_latest: Option<bool>) {
        // Skip duplicates. MinIO lists a key's versions again from the start if the version at
        // which a page begins has been deleted.
        if !self.ids.insert(version.id.clone()) {
            return;
        }
        if is_latest == Some(true) && self.latest.is_none() {
            self.latest = Some(version);
        } else if version.is_delete_marker {
            self.markers.push(version);
        } else {
            self.versions.push(version);
        }
    }

    /// Merges the versions and delete markers, newest first. Versions keep the server's order,
    /// because the dates of concurrent puts may contradict it.
    fn merge(self) -> Vec<ObjectVersion> {
        let mut merged = Vec::from_iter(self.latest);
        let mut markers = self.markers.into_iter().peekable();
        for version in self.versions {
            let is_newer = |marker: &ObjectVersion| marker.stored_unix_ms >= version.stored_unix_ms;
            merged.extend(std::iter::from_fn(|| markers.next_if(is_newer)));
            merged.push(version);
        }
        merged.extend(markers);
        merged
    }
}

/// Fails a listing that lacks its closing XML tag. The library accepts a truncated listing, and a
/// listing of versions has no key count that would reveal it.
#[derive(Debug)]
struct WholeListing;

impl Intercept for WholeListing {
    fn name(&self) -> &'static str {
        "WholeListing"
    }

    fn read_after_deserialization(
        &self,
        context: &AfterDeserializationInterceptorContextRef<'_>,
        _: &RuntimeComponents,
        _: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        let response = context.response();
        let body = response.body().bytes().unwrap_or_default();
        let last_tag = body.rsplit(|byte| *byte == b'<').next().unwrap_or_default();
        if response.status().is_success() && !last_tag.starts_with(b"/List") {
            return Err("the listing is truncated".into());
        }
        Ok(())
    }
}

impl S3Backend {
    /// Whether the bucket keeps versions, or once did. If the credentials cannot find out, the
    /// answer is yes.
    pub(crate) async fn is_versioned(&self) -> Result<bool> {
        if self.facts.has_versions.load(Relaxed) {
            return Ok(true);
        }
        self.facts.is_versioned.get_or_try_init(|| Box::pin(self.ask_versioning())).await.copied()
    }

    async fn ask_versioning(&self) -> Result<bool> {
        let (verb, url) = ("read the versioning of", self.url());
        let attempt = || async {
            self.traffic().reads += 1;
            match self.client.get_bucket_versioning().bucket(&self.bucket).send().await {
                Ok(answer) => Ok(Some(answer.status.is_some_and(|s| !s.as_str().is_empty()))),
                Err(e) if status(&e) == Some(501) => Ok(Some(false)),
                // The credentials may not ask, or the answer is unreadable, as with moto. The reply
                // to a put then shows whether the bucket has versions.
                Err(e) if matches!(status(&e), Some(200 | 400 | 403 | 405)) => Ok(None),
                Err(e) => Err(failed(verb, &url, e)),
            }
        };
        if let Some(is_versioned) = self.retry_policy.call(verb, &url, attempt).await? {
            return Ok(is_versioned);
        }
        match self.put_probe(Put::Replace).await {
            Err(e) if e.kind == RepoErrorKind::Denied => Ok(true),
            stored => Ok(stored?.is_some_and(|stored| stored.version.is_some())),
        }
    }

    /// The versions of one key, newest first.
    pub(crate) async fn history(&self, key: &str) -> Result<Vec<ObjectVersion>> {
        if !self.is_versioned().await? {
            let listed = self.page(key, None, PAGE_KEYS).await?.into_iter();
            return Ok(listed.filter(|object| object.key == key).map(Into::into).collect());
        }
        let first = self.histories(key, None, PAGE_KEYS).try_next().await?;
        Ok(first.filter(|history| history[0].key == key).unwrap_or_default())
    }

    /// The history of each key, in key order. `wanted` is how many the caller expects to take,
    /// which determines the page size.
    pub(crate) fn histories(
        &self,
        prefix: &str,
        start_after: Option<&str>,
        wanted: usize,
    ) -> BoxStream<'_, Result<Vec<ObjectVersion>>> {
        let listing = VersionListing {
            prefix: prefix.to_owned(),
            next: Some(PageStart { key: start_after.map(|key| self.name(key)), version: None }),
            // Allow three entries for each wanted key: its original version, one overwrite and one
            // delete marker.
            page_keys: (3 * wanted.min(PAGE_KEYS) + 1).min(PAGE_KEYS),
            pending: BTreeMap::new(),
        };
        let histories = stream::try_unfold(listing, move |mut listing| async move {
            while listing.pending.len() < 2
                && let Some(start) = listing.next.take()
            {
                self.read_page(&mut listing, &start).await?;
            }
            Ok(listing.pending.pop_first().map(|(_, history)| (history.merge(), listing)))
        });
        // Filter out `start_after` itself, which radosgw includes in the listing.
        let start_after = start_after.unwrap_or_default().to_owned();
        histories
            .try_filter(move |history| std::future::ready(history[0].key > start_after))
            .boxed()
    }

    async fn read_page(&self, listing: &mut VersionListing, start: &PageStart) -> Result<()> {
        let prefix = &listing.prefix;
        let verb = "list the versions of";
        let attempt = || async {
            self.traffic().lists += 1;
            let list = self.client.list_object_versions().bucket(&self.bucket);
            let list = list
                .prefix(self.name(prefix))
                .set_key_marker(start.key.clone())
                .set_version_id_marker(start.version.clone())
                .set_max_keys(listing.page_keys.try_into().ok());
            let page = list.customize().interceptor(WholeListing).send().await;
            page.map_err(|e| list_failed(verb, prefix, e))
        };
        let page = self.retry_policy.call(verb, prefix, attempt).await?;
        self.traffic().listed_keys += (page.versions().len() + page.delete_markers().len()) as u64;
        let invalid = || unavailable(verb, prefix, "the listing is invalid");
        self.gather(&page, &mut listing.pending).ok_or_else(invalid)?;
        if page.is_truncated.ok_or_else(invalid)? {
            let version = page.next_version_id_marker.filter(|id| !id.is_empty());
            let next = PageStart { key: page.next_key_marker, version };
            if next.key.is_none() || next == *start {
                return Err(invalid());
            }
            listing.next = Some(next);
            listing.page_keys = PAGE_KEYS;
        }
        Ok(())
    }

    /// Returns `None` if an entry is incomplete.
    fn gather(
        &self,
        page: &ListObjectVersionsOutput,
        histories: &mut BTreeMap<String, SplitHistory>,
    ) -> Option<()> {
        let marker = |key: Option<&str>, id: Option<&str>, date: Option<&DateTime>| {
            Some(ObjectVersion {
                key: key?.strip_prefix(&self.prefix)?.to_owned(),
                id: Some(id?.to_owned()),
                bytes: 0,
                stored_unix_ms: unix_ms(date?),
                is_delete_marker: true,
            })
        };
        for entry in page.versions() {
            let version = ObjectVersion {
                bytes: entry.size?.unsigned_abs(),
                is_delete_marker: false,
                ..marker(entry.key(), entry.version_id(), entry.last_modified())?
            };
            histories.entry(version.key.clone()).or_default().add(version, entry.is_latest);
        }
        for entry in page.delete_markers() {
            let marker = marker(entry.key(), entry.version_id(), entry.last_modified())?;
            histories.entry(marker.key.clone()).or_default().add(marker, entry.is_latest);
        }
        Some(())
    }

    /// Returns `false` if the version is locked.
    pub(crate) async fn delete_version(&self, version: &ObjectVersion) -> Result<bool> {
        self.create_rule().await?;
        let key = &version.key;
        let attempt = || async {
            self.traffic().deletes += 1;
            let delete = self.client.delete_object().bucket(&self.bucket).key(self.name(key));
            match delete.set_version_id(version.id.clone()).send().await {
                Ok(_) => Ok(true),
                Err(e) if matches!(code(&e), Some("NoSuchKey" | "NoSuchVersion")) => Ok(true),
                Err(e) if e.message().is_some_and(names_a_lock) => Ok(false),
                Err(e) => Err(failed("delete a version of", key, e)),
            }
        };
        match self.retry_policy.call("delete", key, attempt).await {
            // Not every server says why it refuses a deletion, so check whether the version is
            // locked.
            Err(e) if e.kind == RepoErrorKind::Denied => {
                let refused_unix_ms = self.clock.unix_ms().unwrap_or(u64::MAX);
                match self.lock_of(version).await {
                    Ok(Some(lock)) if lock.until_unix_ms >= refused_unix_ms => Ok(false),
                    _ => Err(e),
                }
            }
            deleted => deleted,
        }
    }

    pub(crate) async fn locking(&self) -> Result<Option<BucketLocking>> {
        let (verb, url) = ("read the Object Lock settings of", self.url());
        let attempt = || async {
            self.traffic().reads += 1;
            match self.client.get_object_lock_configuration().bucket(&self.bucket).send().await {
                Ok(answer) => Ok(answer.object_lock_configuration),
                Err(e) if status(&e) == Some(501) => Ok(None),
                Err(e) if code(&e).is_some_and(|code| NO_LOCK.contains(&code)) => Ok(None),
                Err(e) => Err(failed(verb, &url, e)),
            }
        };
        let settings = self.retry_policy.call(verb, &url, attempt).await?;
        Ok(settings.filter(|settings| settings.object_lock_enabled.is_some()).map(|settings| {
            let default = settings.rule().and_then(|rule| rule.default_retention());
            BucketLocking { default: default.and_then(default_lock) }
        }))
    }

    pub(crate) async fn lock_of(&self, version: &ObjectVersion) -> Result<Option<ObjectLock>> {
        if version.is_delete_marker || version.id.is_none() {
            return Ok(None);
        }
        let (verb, key) = ("read the lock of", &version.key);
        let attempt = || async {
            self.traffic().reads += 1;
            let get = self.client.get_object_retention().bucket(&self.bucket).key(self.name(key));
            match get.set_version_id(version.id.clone()).send().await {
                Ok(answer) => Ok(answer.retention),
                Err(e) if code(&e).is_some_and(|code| NO_LOCK.contains(&code)) => Ok(None),
                // The bucket has no Object Lock.
                Err(e) if code(&e) == Some("InvalidRequest") => Ok(None),
                Err(e) => Err(failed(verb, key, e)),
            }
        };
        Ok(self.retry_policy.call(verb, key, attempt).await?.and_then(|retention| {
            let until_unix_ms = unix_ms(retention.retain_until_date()?);
            Some(ObjectLock { mode: lock_mode(retention.mode()?)?, until_unix_ms })
        }))
    }

    pub(crate) async fn set_lock(&self, version: &ObjectVersion, lock: ObjectLock) -> Result<()> {
        let key = &version.key;
        let mode = match lock.mode {
            LockMode::Governance => ObjectLockRetentionMode::Governance,
            LockMode::Compliance => ObjectLockRetentionMode::Compliance,
        };
        // Round up, because some servers drop fractions of a second, which would shorten the lock.
        let until = DateTime::from_secs(lock.until_unix_ms.div_ceil(1000).cast_signed());
        let retention = ObjectLockRetention::builder().mode(mode).retain_until_date(until).build();
        let attempt = || async {
            self.traffic().writes += 1;
            let put = self.client.put_object_retention().bucket(&self.bucket).key(self.name(key));
            let put = put.set_version_id(version.id.clone()).retention(retention.clone());
            put.send().await.map(drop).map_err(|e| failed("lock", key, e))
        };
        let error = match self.retry_policy.call("lock", key, attempt).await {
            Err(e) if matches!(e.kind, RepoErrorKind::Denied | RepoErrorKind::Failure) => e,
            done => return done,
        };
        // The server refuses to shorten a lock, and another process may just have set a longer one.
        // That counts as success.
        match self.lock_of(version).await {
            Ok(Some(set)) if set.until_unix_ms >= lock.until_unix_ms => Ok(()),
            _ => Err(error),
        }
    }
}

/// Whether an error message refers to a lock. Servers have no common error code for a locked
/// version.
fn names_a_lock(message: &str) -> bool {
    message.contains("object lock") || message.contains("WORM")
}

fn lock_mode(mode: &ObjectLockRetentionMode) -> Option<LockMode> {
    match mode {
        ObjectLockRetentionMode::Governance => Some(LockMode::Governance),
        ObjectLockRetentionMode::Compliance => Some(LockMode::Compliance),
        _ => None,
    }
}

fn default_lock(default: &DefaultRetention) -> Option<(LockMode, Duration)> {
    let count = |number: Option<i32>| u64::from(number.unwrap_or(0).unsigned_abs());
    let days = count(default.days) + 365 * count(default.years);
    Some((lock_mode(default.mode()?)?, Duration::from_secs(days * 86_400)))
}
