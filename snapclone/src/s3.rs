//! A repository in a bucket of an S3-compatible server. See `docs/internals/s3.md`.
//!
//! Invariants: a request times out only without progress, and has bounded attempts
//! ([`RetryPolicy`]). Blocks wait for a [`TransferWindow`]; nothing else does. An object is created
//! by one conditional put, never a multipart upload. Reads stop at the caller's size limit. A 404
//! may refer to the bucket, so an object is missing only if the server says `NoSuchKey` or a
//! listing omits it. Only the probe is written until the server has passed the
//! create-if-absent test ([`fitness`]). A listing that was cut off is an error. A put
//! whose reply was lost may report "exists", so callers check who wrote the object.

mod credentials;
mod fitness;
mod http;
#[cfg(test)]
pub(crate) mod minio_tests;
#[cfg(test)]
mod slow_tests;
mod versions;
mod window;

use self::credentials::KeySource;
pub(crate) use self::fitness::CreateRule;
use self::http::{RequestWatch, ServerClock};
use self::window::{Requester, Slot, TransferWindow};
use crate::access::{KeyRenewal, S3Keys};
use crate::error::{RepoError, RepoErrorKind, Result};
use crate::layout::{BLOCKS, INDEXES, REPOSITORY};
use crate::object::{ListedObject, ObjectVersion, PAGE_KEYS, Traffic, created_version};
use crate::view::{PastView, is_timeless};
use aws_sdk_s3::Client;
use aws_sdk_s3::config::http::HttpResponse;
use aws_sdk_s3::config::retry::RetryConfig;
use aws_sdk_s3::config::timeout::TimeoutConfig;
use aws_sdk_s3::config::{
    BehaviorVersion, Builder, IdentityCache, Region, RequestChecksumCalculation,
    ResponseChecksumValidation, StalledStreamProtectionConfig,
};
use aws_sdk_s3::error::{ProvideErrorMetadata, SdkError};
use aws_sdk_s3::operation::get_object::GetObjectOutput;
use aws_sdk_s3::operation::put_object::PutObjectError;
use aws_sdk_s3::primitives::{ByteStream, DateTime};
use aws_sdk_s3::types::{ChecksumAlgorithm, Object};
use bytes::Bytes;
use ogee_client::Urgency;
use ogee_common::{clock, rng};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::env;
use std::error::Error;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::OnceCell;
use tokio::task::JoinSet;

/// An attempt of an S3 request ends after this long without progress.
const S3_STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// A request must move this many bytes to count as making progress, so that a server cannot keep it
/// open by trickling.
const S3_PROGRESS_BYTES: u64 = 1024;
/// How often an attempt looks for progress.
const S3_PROGRESS_POLL: Duration = Duration::from_secs(1);
/// Reads of at most this many bytes bypass the transfer window. They are leaves, for which many
/// blocks are waiting.
const S3_SMALL_READ_BYTES: usize = 64 << 10;
/// An S3 request fails after this much time without progress, summed over its attempts and pauses.
const S3_CALL_TIMEOUT: Duration = Duration::from_secs(120);
/// Attempts per S3 request. The pauses total 40 to 81 s, enough to outlast a 30 s outage.
const S3_ATTEMPTS: u32 = 32;
/// Attempts per request (2 to 3 s) until the server has replied once. Its address may be wrong, and
/// a user may be waiting for the error.
const S3_FIRST_ATTEMPTS: u32 = 6;
/// Pause before the first S3 retry. It doubles with each retry.
const S3_RETRY_MIN: Duration = Duration::from_millis(100);
/// The longest pause between two attempts of an S3 request.
const S3_RETRY_MAX: Duration = Duration::from_secs(3);
const DEFAULT_REGION: &str = "us-east-1";
/// Keys are renewed this long before they expire.
const S3_KEYS_RENEWAL: Duration = Duration::from_secs(60);
/// The label of objects that were created under [`CreateRule::FirstVersionWins`].
const FIRST_VERSION_WINS: &str = "ogee-first-version-wins";

/// A bucket's location and connection options.
#[derive(Debug, Clone, Default)]
pub struct S3Options {
    /// The bucket.
    pub bucket: String,
    /// Key prefix, without a trailing slash. May be empty.
    pub prefix: String,
    /// `http://host:port`; `None` is Amazon's endpoint for the region.
    pub endpoint: Option<String>,
    /// The region; `None` is `AWS_REGION` or `us-east-1`.
    pub region: Option<String>,
    /// Put the bucket in the host name. Most servers other than Amazon's expect it in the path.
    pub virtual_hosts: bool,
    /// CA certificates (PEM) to trust instead of the system's.
    pub ca: Option<PathBuf>,
    /// Credentials file; `None` is `AWS_SHARED_CREDENTIALS_FILE` or `~/.aws/credentials`.
    pub credentials: Option<PathBuf>,
    /// Profile in it; `None` is `AWS_PROFILE` or `default`. With neither a file nor a profile, the
    /// environment's keys come first, and the role of the pod or instance last.
    pub profile: Option<String>,
    /// The certificates themselves, in place of `ca`.
    pub ca_pem: Option<String>,
    /// The credentials themselves. With these, no other source is used.
    pub keys: Option<S3Keys>,
    /// Where newer `keys` come from.
    pub renewal: Option<KeyRenewal>,
}

impl S3Options {
    fn region(&self) -> String {
        let region = self.region.clone().or_else(|| variable("AWS_REGION"));
        region.unwrap_or_else(|| DEFAULT_REGION.to_owned())
    }
}

/// The credentials that requests would use, unless they are temporary.
pub(crate) async fn lasting_keys(options: &S3Options) -> Result<Option<S3Keys>> {
    KeySource::new(options, Region::new(options.region()))?.lasting().await
}

#[derive(Debug, Clone)]
pub(crate) struct S3Backend {
    client: Client,
    bucket: String,
    prefix: String,
    retry_policy: RetryPolicy,
    path: Arc<ServerPath>,
    requester: Requester,
    clock: ServerClock,
    facts: Arc<BucketFacts>,
}

/// What a backend and its clones have learnt about their bucket.
#[derive(Debug, Default)]
struct BucketFacts {
    /// Set once any response has included a version id.
    has_versions: AtomicBool,
    is_versioned: OnceCell<bool>,
    rule_without_versions: OnceCell<CreateRule>,
    rule_with_versions: OnceCell<CreateRule>,
    traffic: Mutex<Traffic>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Put {
    Replace,
    IfAbsent,
    /// Like `IfAbsent`, and labelled with [`FIRST_VERSION_WINS`].
    AsFirstVersion,
}

/// A put that the server did not refuse.
struct Stored {
    version: Option<String>,
}

struct Fetched {
    object: Vec<u8>,
    version: Option<String>,
    /// Whether the object has the [`FIRST_VERSION_WINS`] label. This version may then come from a
    /// create that lost the race for its key, so the reader must look up the first version.
    is_labelled: bool,
}

/// One request of a listing.
#[derive(Default)]
struct PageQuery<'a> {
    prefix: &'a str,
    start_after: Option<&'a str>,
    token: Option<String>,
    /// `None` for a full page.
    keys: Option<i32>,
}

struct Page {
    objects: Vec<ListedObject>,
    /// The token of the next page.
    next: Option<String>,
}

/// The transfer windows for one server, which all tasks of the process share.
#[derive(Debug, Default)]
struct ServerPath {
    uploads: TransferWindow,
    downloads: TransferWindow,
    received_bytes: AtomicU64,
}

impl ServerPath {
    /// `server` is an endpoint, or a region of Amazon's.
    fn to(server: &str) -> Arc<Self> {
        static PATHS: Mutex<BTreeMap<String, Weak<ServerPath>>> = Mutex::new(BTreeMap::new());
        let mut paths = PATHS.lock();
        paths.retain(|_, path| path.strong_count() > 0);
        let path = paths.get(server).and_then(Weak::upgrade).unwrap_or_default();
        paths.insert(server.to_owned(), Arc::downgrade(&path));
        path
    }
}

/// The error text for a "busy" response. Such a response proves that the server's address is right,
/// so retrying is worthwhile.
const BUSY: &str = "the server is busy, after all retries";
const STALLED: &str = "the request timed out, after all retries";

impl S3Backend {
    pub(crate) fn new(options: &S3Options) -> Result<Self> {
        let region = options.region();
        let path = ServerPath::to(options.endpoint.as_ref().unwrap_or(&region));
        let region = Region::new(region);
        let clock = ServerClock::default();
        let keys = IdentityCache::lazy().buffer_time(S3_KEYS_RENEWAL).load_timeout(S3_CALL_TIMEOUT);
        let mut builder = Builder::new()
            .behavior_version(BehaviorVersion::latest())
            .region(region.clone())
            .credentials_provider(KeySource::new(options, region)?)
            .identity_cache(keys.build())
            .force_path_style(!options.virtual_hosts)
            .retry_config(RetryConfig::disabled())
            .timeout_config(TimeoutConfig::disabled())
            .stalled_stream_protection(StalledStreamProtectionConfig::disabled())
            // A bucket with Object Lock requires a checksum with each put. Reads need none, because
            // we verify their content.
            .request_checksum_calculation(RequestChecksumCalculation::WhenSupported)
            .response_checksum_validation(ResponseChecksumValidation::WhenRequired)
            .http_client(http::client(options, clock.clone())?);
        builder.set_endpoint_url(options.endpoint.clone());
        let prefix =
            if options.prefix.is_empty() { String::new() } else { format!("{}/", options.prefix) };
        let client = Client::from_conf(builder.build());
        let (retry_policy, requester, facts) = Default::default();
        let bucket = options.bucket.clone();
        Ok(Self { client, bucket, prefix, retry_policy, path, requester, clock, facts })
    }

    /// Creates the bucket, without retries. Succeeds if these credentials have created it before.
    pub(crate) async fn create_bucket(&self) -> Result<()> {
        use aws_sdk_s3::types::{BucketLocationConstraint, CreateBucketConfiguration};
        // Amazon refuses a request that names the default region.
        let region = self.client.config().region().map(Region::as_ref);
        let place = region.filter(|region| *region != DEFAULT_REGION).map(|region| {
            let region = BucketLocationConstraint::from(region);
            CreateBucketConfiguration::builder().location_constraint(region).build()
        });
        let request =
            self.client.create_bucket().bucket(&self.bucket).set_create_bucket_configuration(place);
        let verb = "create bucket";
        match tokio::time::timeout(S3_CALL_TIMEOUT, request.send()).await {
            Ok(Err(e)) if code(&e) != Some("BucketAlreadyOwnedByYou") => {
                Err(failed(verb, &self.bucket, e))
            }
            Ok(_) => Ok(()),
            Err(_) => {
                let why = "the request timed out";
                Err(RepoError::new(RepoErrorKind::Unavailable, verb, &self.bucket, why))
            }
        }
    }

    pub(crate) fn take_own_turns(&mut self) {
        self.requester = Requester::default();
    }

    pub(crate) fn set_urgency(&mut self, urgency: Urgency) {
        self.requester.urgency = urgency;
    }

    pub(crate) fn received_bytes(&self) -> u64 {
        self.path.received_bytes.load(Relaxed)
    }

    pub(crate) fn traffic(&self) -> MutexGuard<'_, Traffic> {
        self.facts.traffic.lock()
    }

    fn name(&self, key: &str) -> String {
        format!("{}{key}", self.prefix)
    }

    pub(crate) fn url(&self) -> String {
        format!("s3://{}/{}", self.bucket, self.prefix.trim_end_matches('/'))
    }

    pub(crate) async fn create(&self, key: &str, object: Vec<u8>) -> Result<bool> {
        let rule = self.create_rule().await?;
        let upload = |how| {
            in_own_task("write", key, self.clone().upload(key.to_owned(), object.into(), how))
        };
        // A plain conditional put is enough if the server refuses existing keys. It is also enough
        // for a block, whose key determines its content, so it does not matter which of several
        // puts wins.
        if rule == CreateRule::ServerRefuses || key.starts_with(BLOCKS) {
            return Ok(upload(Put::IfAbsent).await?.is_some());
        }
        if self.exists(key).await? {
            return Ok(false);
        }
        match upload(Put::AsFirstVersion).await? {
            Some(stored) => self.is_first_version(key, stored).await,
            None => Ok(false),
        }
    }

    async fn upload(self, key: String, body: Bytes, how: Put) -> Result<Option<Stored>> {
        let key = key.as_str();
        let mut slot = None;
        if key.starts_with(BLOCKS) {
            let entered = self.path.uploads.enter(&self.requester, Some(body.len() as u64)).await;
            slot = Some(entered.map_err(|why| unavailable("write", key, why))?);
        }
        let is_unanswered = AtomicBool::new(false);
        let attempt = || async {
            // After an unanswered put, check whether the object exists: the put may have arrived.
            // Also, SeaweedFS and MinIO can refuse a put before reading its body and reset the
            // connection, so that we might never see the refusal.
            if is_unanswered.swap(false, Relaxed) && self.is_listed(key).await.unwrap_or(false) {
                return Ok(None);
            }
            is_unanswered.store(true, Relaxed);
            self.put_once(key, body.clone(), how).await.map_err(|e| {
                is_unanswered.store(matches!(status(&e), None | Some(502)), Relaxed);
                failed("write", key, *e)
            })
        };
        let stored = self.retry_policy.call_in(slot.as_ref(), "write", key, attempt).await?;
        if let Some(slot) = slot.filter(|_| stored.is_some()) {
            slot.deliver();
        }
        Ok(stored)
    }

    /// Checks for the object with one listing request. The first page suffices, because a key sorts
    /// before all other keys that start with it.
    async fn is_listed(&self, key: &str) -> Result<bool> {
        let page = self.page_once(&PageQuery { prefix: key, ..PageQuery::default() }).await?;
        if page.objects.is_empty() && page.next.is_some() {
            return Err(unavailable("list", key, "the listing begins with an empty page"));
        }
        Ok(page.objects.iter().any(|object| object.key == key))
    }

    pub(crate) async fn replace(&self, key: &str, object: Vec<u8>) -> Result<()> {
        self.create_rule().await?;
        self.put(key, object.into(), Put::Replace).await.map(drop)
    }

    /// Returns `None` if the server refuses because the object exists.
    async fn put(&self, key: &str, body: Bytes, how: Put) -> Result<Option<Stored>> {
        let attempt = || async {
            self.put_once(key, body.clone(), how).await.map_err(|e| failed("write", key, *e))
        };
        self.retry_policy.call("write", key, attempt).await
    }

    async fn put_once(
        &self,
        key: &str,
        body: Bytes,
        how: Put,
    ) -> Result<Option<Stored>, Box<SdkError<PutObjectError, HttpResponse>>> {
        self.traffic().count_write(body.len());
        let put = self.client.put_object().bucket(&self.bucket).key(self.name(key));
        let put = match how {
            Put::Replace => put,
            Put::IfAbsent => put.if_none_match("*"),
            Put::AsFirstVersion => put.if_none_match("*").metadata(FIRST_VERSION_WINS, "1"),
        };
        let put = put.checksum_algorithm(ChecksumAlgorithm::Crc32);
        match put.body(ByteStream::from(body)).send().await {
            Ok(answer) => Ok(Some(Stored { version: self.note_version(answer.version_id) })),
            Err(e) if how != Put::Replace && status(&e) == Some(412) => Ok(None),
            Err(e) => Err(Box::new(e)),
        }
    }

    /// Returns the version id from a response, or `None` if it is empty or "null". Also remembers
    /// that the bucket has versions.
    fn note_version(&self, id: Option<String>) -> Option<String> {
        let id = id.filter(|id| !id.is_empty() && id != "null");
        self.facts.has_versions.fetch_or(id.is_some(), Relaxed);
        id
    }

    pub(crate) async fn get(&self, key: &str, max: usize) -> Result<Vec<u8>> {
        let newest = self.fetch(key, None, max).await?;
        if newest.is_labelled && newest.version.is_some() {
            let first = self.first_version(key).await?;
            if first.id != newest.version {
                return self.get_version(&first, max).await;
            }
        }
        Ok(newest.object)
    }

    /// Reads an object as `view` sees it. That takes a listing and a read.
    pub(crate) async fn get_past(&self, key: &str, view: PastView, max: usize) -> Result<Vec<u8>> {
        let history = self.history(key).await?;
        let past = view.of(&history);
        let Some(newest) = past.first() else {
            let original = self.redated(&history, view).await?;
            return self.get_version(original.ok_or_else(|| RepoError::not_found(key))?, max).await;
        };
        let fetched = self.fetch(key, newest.id.clone(), max).await?;
        match created_version(past) {
            Some(first) if fetched.is_labelled && first != newest => {
                self.get_version(first, max).await
            }
            _ => Ok(fetched.object),
        }
    }

    /// Whether [`S3Backend::get_past`] would find the object.
    pub(crate) async fn existed(&self, key: &str, view: PastView) -> Result<bool> {
        let history = self.history(key).await?;
        Ok(!view.of(&history).is_empty() || self.redated(&history, view).await?.is_some())
    }

    /// For an object that does not exist in `view`, returns its oldest version if that may have
    /// existed at the time after all, because its date may have been reset since. On radosgw 16
    /// this also applies to indexes: see [`S3Backend::lock_moves_date`].
    async fn redated<'a>(
        &self,
        history: &'a [ObjectVersion],
        view: PastView,
    ) -> Result<Option<&'a ObjectVersion>> {
        let Some(original) = PastView::Originals.of(history).first() else { return Ok(None) };
        let is_later = matches!(view, PastView::AsOf(time) if original.stored_unix_ms > time);
        let may_be_older = is_timeless(&original.key)
            || is_later && original.key.starts_with(INDEXES) && self.is_labelled(original).await?;
        Ok(may_be_older.then_some(original))
    }

    async fn is_labelled(&self, version: &ObjectVersion) -> Result<bool> {
        let key = &version.key;
        let attempt = || async {
            self.traffic().reads += 1;
            // Use GET and drop the body, because a failed HEAD does not say why it failed.
            let get = self.client.get_object().bucket(&self.bucket).key(self.name(key));
            let answer = get.set_version_id(version.id.clone()).send().await;
            Ok(has_label(&answer.map_err(|e| failed("read", key, e))?))
        };
        self.retry_policy.call("read", key, attempt).await
    }

    pub(crate) async fn stores_lost_creates(&self) -> Result<bool> {
        Ok(self.create_rule().await? == CreateRule::FirstVersionWins)
    }

    /// radosgw 16 resets a version's date when its lock is set. We recognise that server by the way
    /// it handles conditional puts ([`CreateRule::FirstVersionWins`]).
    pub(crate) async fn lock_moves_date(&self, key: &str) -> Result<bool> {
        let is_found_anyway = is_timeless(key) || key.starts_with(INDEXES);
        Ok(!is_found_anyway && self.create_rule().await? == CreateRule::FirstVersionWins)
    }

    pub(crate) async fn get_version(&self, version: &ObjectVersion, max: usize) -> Result<Vec<u8>> {
        Ok(self.fetch(&version.key, version.id.clone(), max).await?.object)
    }

    async fn fetch(&self, key: &str, version: Option<String>, max: usize) -> Result<Fetched> {
        in_own_task("read", key, self.clone().download(key.to_owned(), version, max)).await
    }

    async fn download(self, key: String, version: Option<String>, max: usize) -> Result<Fetched> {
        let key = key.as_str();
        let mut slot = None;
        if key.starts_with(BLOCKS) && max > S3_SMALL_READ_BYTES {
            let entered = self.path.downloads.enter(&self.requester, None).await;
            slot = Some(entered.map_err(|why| unavailable("read", key, why))?);
        }
        let attempt = || self.get_once(key, version.clone(), max, slot.as_ref());
        let fetched = self.retry_policy.call_in(slot.as_ref(), "read", key, attempt).await?;
        if let Some(slot) = slot {
            slot.resize(fetched.object.len() as u64);
            slot.deliver();
        }
        Ok(fetched)
    }

    async fn get_once(
        &self,
        key: &str,
        version: Option<String>,
        max: usize,
        slot: Option<&Slot<'_>>,
    ) -> Result<Fetched> {
        self.traffic().reads += 1;
        let get = self.client.get_object().bucket(&self.bucket).key(self.name(key));
        let mut answer = match get.set_version_id(version).send().await {
            Ok(answer) => answer,
            Err(e) if status(&e) == Some(404) && !says_what_is_missing(&e) => {
                return Err(self.not_found(key).await);
            }
            Err(e) => return Err(failed("read", key, e)),
        };
        if let Some(slot) = slot {
            slot.resize(answer.content_length.map_or(u64::MAX, i64::unsigned_abs).min(max as u64));
        }
        let mut object = Vec::new();
        while let Some(part) = answer.body.next().await {
            let why = "the response ended early";
            let cut =
                |e| RepoError::new(RepoErrorKind::Unavailable, "read all of", key, why).because(e);
            let part = part.map_err(cut)?;
            if object.len() + part.len() > max {
                return Err(RepoError::corrupt(key, "object too large"));
            }
            self.path.received_bytes.fetch_add(part.len() as u64, Relaxed);
            self.traffic().read_bytes += part.len() as u64;
            object.extend_from_slice(&part);
        }
        let is_labelled = has_label(&answer);
        Ok(Fetched { object, version: self.note_version(answer.version_id), is_labelled })
    }

    /// Resolves an ambiguous 404: the object is missing only if its bucket exists.
    async fn not_found(&self, key: &str) -> RepoError {
        let (kind, why) = match self.is_listed(key).await {
            Ok(false) => (RepoErrorKind::NotFound, "it does not exist"),
            Ok(true) => (RepoErrorKind::Unavailable, "the server lists it but cannot find it"),
            Err(error) => return error,
        };
        RepoError::new(kind, "read", key, why)
    }

    /// Uses a listing, because HEAD cannot tell a missing bucket from a missing object.
    pub(crate) async fn exists(&self, key: &str) -> Result<bool> {
        Ok(self.page(key, None, PAGE_KEYS).await?.iter().any(|object| object.key == key))
    }

    /// The server's time, rounded down to a second.
    pub(crate) async fn server_unix_ms(&self) -> Result<u64> {
        self.exists(REPOSITORY).await?;
        self.clock.unix_ms().ok_or_else(|| {
            let why = "the server's answers have no Date header";
            RepoError::new(RepoErrorKind::Unusable, "read the clock of", self.url(), why)
        })
    }

    pub(crate) async fn list<T>(
        &self,
        prefix: &str,
        keep: impl Fn(&str) -> Option<T>,
    ) -> Result<Vec<T>> {
        let query = PageQuery { prefix, ..PageQuery::default() };
        self.collect(query, usize::MAX, move |object| keep(&object.key)).await
    }

    pub(crate) async fn page(
        &self,
        prefix: &str,
        start_after: Option<&str>,
        limit: usize,
    ) -> Result<Vec<ListedObject>> {
        let keys = i32::try_from(limit).ok().filter(|_| limit < PAGE_KEYS);
        self.collect(PageQuery { prefix, start_after, token: None, keys }, limit, Some).await
    }

    /// Lists until `keep` has kept `limit` objects.
    async fn collect<T>(
        &self,
        mut query: PageQuery<'_>,
        limit: usize,
        keep: impl Fn(ListedObject) -> Option<T>,
    ) -> Result<Vec<T>> {
        let mut found = Vec::new();
        while found.len() < limit {
            let attempt = || self.page_once(&query);
            let page = self.retry_policy.call("list", query.prefix, attempt).await?;
            found.extend(page.objects.into_iter().filter_map(&keep).take(limit - found.len()));
            if page.next.is_none() {
                break;
            }
            // If a short page is not the last, the server met many delete markers. Ask for full
            // pages from now on.
            query = PageQuery { prefix: query.prefix, token: page.next, ..PageQuery::default() };
        }
        Ok(found)
    }

    /// Fetches one page of a listing and checks that it is complete. The library accepts a response
    /// that was cut off, and garbage collection would treat the remaining objects as deleted.
    async fn page_once(&self, query: &PageQuery<'_>) -> Result<Page> {
        self.traffic().lists += 1;
        let prefix = query.prefix;
        let list = self.client.list_objects_v2().bucket(&self.bucket).prefix(self.name(prefix));
        let list = list
            .set_start_after(query.start_after.map(|key| self.name(key)))
            .set_continuation_token(query.token.clone())
            .set_max_keys(query.keys);
        let page = list.send().await.map_err(|e| list_failed("list", prefix, e))?;
        self.traffic().listed_keys += page.contents().len() as u64;
        // A truncated response may lack either keys or the key count, because servers send them in
        // different orders. So require a count that matches the keys.
        let is_counted =
            page.key_count().is_some_and(|n| usize::try_from(n) == Ok(page.contents().len()));
        let objects = page.contents().iter().map(|object| self.listed(object)).collect();
        let (Some(objects), Some(has_more), true) = (objects, page.is_truncated, is_counted) else {
            return Err(unavailable(
                "list",
                prefix,
                "the listing is truncated or has no key count",
            ));
        };
        let next = page.next_continuation_token.filter(|_| has_more);
        if has_more && (next.is_none() || next == query.token) {
            let why = "the server returned the same page again";
            return Err(RepoError::new(RepoErrorKind::Failure, "list", prefix, why));
        }
        Ok(Page { objects, next })
    }

    /// Returns `None` if the entry is incomplete.
    fn listed(&self, object: &Object) -> Option<ListedObject> {
        Some(ListedObject {
            key: object.key()?.strip_prefix(&self.prefix)?.to_owned(),
            bytes: object.size?.unsigned_abs(),
            stored_unix_ms: unix_ms(object.last_modified()?),
        })
    }

    pub(crate) async fn delete(&self, key: &str) -> Result<()> {
        self.create_rule().await?;
        let attempt = || async {
            self.traffic().deletes += 1;
            let delete = self.client.delete_object().bucket(&self.bucket).key(self.name(key));
            match delete.send().await {
                Err(e) if code(&e) != Some("NoSuchKey") => Err(failed("delete", key, e)),
                _ => Ok(()),
            }
        };
        self.retry_policy.call("delete", key, attempt).await
    }
}

/// Runs a transfer even while its caller is not polled, as in a stream that reads ahead. Dropping
/// the future cancels it.
fn in_own_task<T: Send + 'static>(
    verb: &'static str,
    key: &str,
    transfer: impl Future<Output = Result<T>> + Send + 'static,
) -> impl Future<Output = Result<T>> {
    let mut task = JoinSet::new();
    task.spawn(transfer);
    async move {
        let ended = task.join_next().await.expect("it was spawned");
        ended.map_err(|e| RepoError::thread(verb, key, e))?
    }
}

fn unavailable(verb: &'static str, key: &str, why: &'static str) -> RepoError {
    RepoError::new(RepoErrorKind::Unavailable, verb, key, why)
}

fn has_label(answer: &GetObjectOutput) -> bool {
    answer.metadata().is_some_and(|all| all.contains_key(FIRST_VERSION_WINS))
}

/// Dates before 1970 count as 0.
fn unix_ms(date: &DateTime) -> u64 {
    date.to_millis().ok().and_then(|ms| ms.try_into().ok()).unwrap_or(0)
}

fn status<E>(error: &SdkError<E, HttpResponse>) -> Option<u16> {
    error.raw_response().map(|r| r.status().as_u16())
}

fn code<E: ProvideErrorMetadata>(error: &SdkError<E, HttpResponse>) -> Option<&str> {
    error.as_service_error().and_then(ProvideErrorMetadata::code)
}

/// Whether a 404 names the object or the bucket.
fn says_what_is_missing<E: ProvideErrorMetadata>(error: &SdkError<E, HttpResponse>) -> bool {
    matches!(code(error), Some("NoSuchKey" | "NoSuchVersion" | "NoSuchBucket"))
}

/// For a listing, "not found" always means the bucket.
fn list_failed<E>(verb: &'static str, prefix: &str, error: SdkError<E, HttpResponse>) -> RepoError
where
    E: ProvideErrorMetadata + Error + Send + Sync + 'static,
{
    let mut error = failed(verb, prefix, error);
    if error.kind == RepoErrorKind::NotFound {
        error.kind = RepoErrorKind::NoStorage;
    }
    error
}

/// Classifies a failed request. `Unavailable` errors are retried.
fn failed<E>(verb: &'static str, key: &str, error: SdkError<E, HttpResponse>) -> RepoError
where
    E: ProvideErrorMetadata + Error + Send + Sync + 'static,
{
    use RepoErrorKind as K;
    if let Some(failure) = credentials::failure(&error) {
        return failure;
    }
    let (kind, why) = match (code(&error), status(&error)) {
        (Some("NoSuchBucket"), _) => (K::NoStorage, "no such bucket; create it first"),
        (Some("NoSuchKey" | "NoSuchVersion"), _) => (K::NotFound, "it does not exist"),
        (Some("QuotaExceeded" | "XMinioStorageFull"), _) | (_, Some(507)) => {
            (K::NoSpace, "the bucket is full")
        }
        (Some("InvalidAccessKeyId"), _) => (K::Denied, "the server does not know the access key"),
        (Some("SignatureDoesNotMatch"), _) => (K::Denied, "the secret key is wrong"),
        (Some("ExpiredToken"), _) => (K::Denied, "the session token has expired"),
        (Some("BadDigest" | "XAmzContentChecksumMismatch"), _) => {
            (K::Unavailable, "the upload arrived damaged, after all retries")
        }
        (Some("RequestTimeTooSkewed"), _) => {
            (K::Denied, "the clock of this machine or of the server is wrong")
        }
        (Some("RequestTimeout"), _) => (K::Unavailable, "the upload timed out, after all retries"),
        (_, Some(401 | 403)) => {
            (K::Denied, "access denied; check the credentials and the bucket's permissions")
        }
        (_, Some(404)) => (
            K::NoStorage,
            "the server finds neither it nor the bucket; check the bucket's name and --endpoint",
        ),
        (_, Some(501)) => (K::Unusable, "the server does not support the request"),
        (_, Some(429 | 503)) => (K::Unavailable, BUSY),
        // 409: another conditional write of the key is under way.
        (_, Some(409 | 500..=599)) => {
            (K::Unavailable, "the server is overloaded or broken, after all retries")
        }
        (_, Some(200..=299)) => (K::Unavailable, "invalid response, after all retries"),
        (_, Some(_)) => (K::Failure, "the server refused the request"),
        (_, None) if matches!(error, SdkError::ConstructionFailure(_)) => {
            (K::Failure, "invalid request")
        }
        // Treat this as an outage, so that guests and tasks wait until an expired certificate is
        // renewed.
        (_, None) if http::is_untrusted(&error) => {
            (K::Unavailable, "the server's certificate is not trusted; check --ca and --endpoint")
        }
        (_, None) => (K::Unavailable, "the server does not answer; check --endpoint"),
    };
    let failure = RepoError::new(kind, verb, key, why);
    // The SDK would print most of the server's answers as a debug dump.
    let Some(code) = code(&error) else { return failure.because(error) };
    let message = error.message().map(|text| format!(" {text:?}")).unwrap_or_default();
    failure.because(std::io::Error::other(format!("the server says {code:?}{message}")))
}

/// An environment variable, unless it is empty.
fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|v| !v.is_empty())
}

/// Retries for one server, with a separate budget for each call. Clones share their state.
///
/// The S3 library's retries share one budget per process. A burst of errors drains it, and then
/// calls fail at once that would have succeeded a second later. This loop replaces those retries.
///
/// Invariants: each call has bounded attempts, and bounded time without progress. Backoff is
/// exponential, with jitter. Permanent errors are not retried. Retries outlast an outage of 30 s if
/// the server has answered before or says that it is busy. Otherwise they take a few seconds.
#[derive(Debug, Clone, Default)]
struct RetryPolicy {
    has_answered: Arc<AtomicBool>,
}

impl RetryPolicy {
    /// Retries `attempt` while it fails with [`RepoErrorKind::Unavailable`], within the budget.
    /// `verb` and `key` are for error messages. Fails with the last attempt's error, or
    /// [`RepoErrorKind::Unavailable`] on timeout.
    async fn call<T, F: Future<Output = Result<T>>>(
        &self,
        verb: &'static str,
        key: &str,
        attempt: impl Fn() -> F,
    ) -> Result<T> {
        self.call_in(None, verb, key, attempt).await
    }

    /// Like [`RetryPolicy::call`], for a request that may have a place in a window.
    async fn call_in<T, F: Future<Output = Result<T>>>(
        &self,
        slot: Option<&Slot<'_>>,
        verb: &'static str,
        key: &str,
        attempt: impl Fn() -> F,
    ) -> Result<T> {
        let mut wasted = Duration::ZERO;
        let mut stall_timeout = S3_STALL_TIMEOUT;
        let mut attempts = 0;
        let mut before: Option<Box<dyn Error + Send + Sync>> = None;
        loop {
            // A proxy or a tunnel may buffer a whole block, so that a healthy transfer shows no
            // progress. Allow at least twice its expected duration before treating it as stalled.
            let expected = slot.map(Slot::begin_attempt).unwrap_or_default();
            let limit = stall_timeout.max(expected * 2).min(S3_CALL_TIMEOUT * 3 / 4);
            // Boxed because the future is large and many calls run concurrently.
            let (outcome, silence) =
                until_stalled(limit.min(S3_CALL_TIMEOUT - wasted), Box::pin(attempt())).await;
            let error = match outcome {
                Some(Err(error)) if error.kind == RepoErrorKind::Unavailable => error,
                Some(done) => {
                    self.has_answered.store(true, Relaxed);
                    return done;
                }
                None => {
                    if slot.is_some() {
                        stall_timeout = S3_STALL_TIMEOUT * 2;
                    }
                    RepoError { source: before.take(), ..unavailable(verb, key, STALLED) }
                }
            };
            self.has_answered.fetch_or(error.why == BUSY, Relaxed);
            attempts += 1;
            let most =
                if self.has_answered.load(Relaxed) { S3_ATTEMPTS } else { S3_FIRST_ATTEMPTS };
            let pause = rng::jitter(pause(attempts));
            wasted += silence + pause;
            if attempts >= most || wasted >= S3_CALL_TIMEOUT {
                if let Some(slot) = slot {
                    slot.give_up(wasted, error.why);
                }
                return Err(error);
            }
            if attempts == S3_FIRST_ATTEMPTS {
                let why: &dyn std::error::Error = &error;
                tracing::warn!(target: "controlpath", error = why, "a request to the backup storage failed; retrying");
            }
            before = if error.why == STALLED { error.source } else { Some(Box::new(error)) };
            tokio::time::sleep(pause).await;
        }
    }
}

/// Runs an attempt, or ends it after `limit` without progress. Also returns the time since its last
/// progress.
async fn until_stalled<F: Future>(limit: Duration, attempt: F) -> (Option<F::Output>, Duration) {
    let watch = RequestWatch::default();
    let mut attempt = std::pin::pin!(watch.over(attempt));
    let mut moved_at = clock::now();
    let mut seen_bytes = None;
    loop {
        let wait = limit.saturating_sub(moved_at.elapsed()).min(S3_PROGRESS_POLL);
        if let Ok(done) = tokio::time::timeout(wait, &mut attempt).await {
            return (Some(done), moved_at.elapsed());
        }
        // The count starts anew if the attempt continues with another connection.
        if let Some(bytes) = watch.moved_bytes()
            && bytes.abs_diff(*seen_bytes.get_or_insert(bytes)) >= S3_PROGRESS_BYTES
        {
            seen_bytes = Some(bytes);
            moved_at = clock::now();
        } else if moved_at.elapsed() >= limit {
            watch.reset();
            return (None, limit);
        }
    }
}

/// The maximum backoff after `attempts` attempts. Jitter shortens it by up to half.
fn pause(attempts: u32) -> Duration {
    let doubled = 1u32.checked_shl(attempts.saturating_sub(1)).unwrap_or(u32::MAX);
    S3_RETRY_MIN.saturating_mul(doubled).min(S3_RETRY_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    fn refused() -> RepoError {
        RepoError::new(RepoErrorKind::Unavailable, "read", "x", "it is overloaded")
    }

    #[tokio::test]
    async fn a_server_with_an_untrusted_certificate_is_told_from_one_that_hangs_up() {
        let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let provider = ogee_network::net::crypto_provider();
        let tls = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![own.cert.der().clone()], own.signing_key.into())
            .unwrap();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let keys = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&keys, "[a]\naws_access_key_id=a\naws_secret_access_key=b").unwrap();
        let options = S3Options {
            bucket: "bucket".to_owned(),
            endpoint: Some(format!("https://{}", listener.local_addr().unwrap())),
            credentials: Some(keys.path().to_owned()),
            profile: Some("a".to_owned()),
            ..S3Options::default()
        };
        let server = std::thread::spawn(move || {
            let mut tls = rustls::ServerConnection::new(Arc::new(tls)).unwrap();
            tls.complete_io(&mut listener.accept().unwrap().0).unwrap_err();
            drop(listener.accept().unwrap());
        });
        let s3 = S3Backend::new(&options).unwrap();
        for why in ["certificate is not trusted", "does not answer"] {
            let answer = s3.client.get_object().bucket("bucket").key("x").send().await;
            let error = failed("read", "x", answer.unwrap_err());
            assert!(error.why.contains(why), "{error:?}");
            assert_eq!(error.kind, RepoErrorKind::Unavailable);
        }
        server.join().unwrap();
    }

    /// Calls a server that fails for `storm`. Returns success, attempt count and elapsed time.
    async fn in_storm(retry_policy: &RetryPolicy, storm: Duration) -> (bool, u32, Duration) {
        let start = clock::now();
        let attempts = Cell::new(0);
        let attempt = || async {
            attempts.set(attempts.get() + 1);
            if start.elapsed() < storm { Err(refused()) } else { Ok(()) }
        };
        let done = retry_policy.call("read", "x", attempt).await;
        (done.is_ok(), attempts.get(), start.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn a_storm_is_waited_out_by_each_call_and_a_server_that_never_answered_is_not() {
        let retry_policy = RetryPolicy::default();
        let (is_done, attempts, took) = in_storm(&retry_policy, Duration::from_secs(30)).await;
        assert!(
            !is_done && attempts == S3_FIRST_ATTEMPTS && took < Duration::from_secs(4),
            "{attempts} attempts in {took:?}"
        );
        assert!(in_storm(&retry_policy, Duration::ZERO).await.0, "it answers");
        // Enough calls to drain any shared budget.
        for _ in 0..200 {
            let (is_done, _, took) = in_storm(&retry_policy, Duration::from_secs(35)).await;
            assert!(is_done && took <= Duration::from_secs(35) + S3_RETRY_MAX, "{took:?}");
        }
        let (is_done, attempts, took) = in_storm(&retry_policy, Duration::from_secs(3600)).await;
        assert!(
            !is_done && attempts == S3_ATTEMPTS && took < S3_CALL_TIMEOUT,
            "{attempts} attempts in {took:?}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn what_cannot_pass_is_not_repeated_and_what_hangs_ends() {
        let retry_policy = RetryPolicy::default();
        let attempts = Cell::new(0);
        let denied = || async {
            attempts.set(attempts.get() + 1);
            Err::<(), _>(RepoError::new(RepoErrorKind::Denied, "read", "x", "no"))
        };
        assert_eq!(
            retry_policy.call("read", "x", denied).await.expect_err("refused").kind,
            RepoErrorKind::Denied
        );
        assert_eq!(attempts.get(), 1);
        let start = clock::now();
        let error = retry_policy
            .call("read", "x", std::future::pending::<Result<(), RepoError>>)
            .await
            .expect_err("it hangs");
        assert!(
            error.kind == RepoErrorKind::Unavailable
                && start.elapsed() < S3_CALL_TIMEOUT + S3_RETRY_MIN,
            "{:?}",
            start.elapsed()
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_that_is_busy_from_the_start_is_waited_for() {
        for status in [429_u16, 503] {
            let start = clock::now();
            let attempt = || async {
                if start.elapsed() >= Duration::from_secs(30) {
                    return Ok(());
                }
                let response = HttpResponse::new(status.try_into().expect("a status"), "".into());
                Err(failed::<PutObjectError>("write", "x", SdkError::response_error("", response)))
            };
            RetryPolicy::default().call("write", "x", attempt).await.expect("waited out");
        }
    }
}
