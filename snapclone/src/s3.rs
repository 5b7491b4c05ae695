//! A repository in a bucket of any S3-compatible server that honours `If-None-Match: *`.
//!
//! Invariants: a request times out only without progress, and has bounded attempts
//! ([`RetryPolicy`]). Blocks wait for a [`TransferWindow`]; nothing else does. An object is created
//! by one conditional put, never a multipart upload. Reads stop at the caller's size limit. A 404
//! may refer to the bucket, so an object is missing only if the server says `NoSuchKey` or a
//! listing omits it. Only probes are written or deleted until the server has passed the
//! create-if-absent test ([`S3Backend::probe`]). A listing that was cut off is an error. A put
//! whose reply was lost may report "exists", so callers check who wrote the object.
//!
//! Credentials come from the named profile, else the environment, else the default profile.

mod http;
#[cfg(test)]
mod slow_tests;
mod window;

use self::http::RequestWatch;
use self::window::{Requester, Slot, TransferWindow};
use crate::error::{RepoError, RepoErrorKind, Result};
use crate::layout::{BLOCKS, PROBES, parse_probe, probe_key};
use crate::secret_file::read_secret;
use aws_sdk_s3::Client;
use aws_sdk_s3::config::http::HttpResponse;
use aws_sdk_s3::config::retry::RetryConfig;
use aws_sdk_s3::config::timeout::TimeoutConfig;
use aws_sdk_s3::config::{
    BehaviorVersion, Builder, Credentials, Region, RequestChecksumCalculation,
    ResponseChecksumValidation, StalledStreamProtectionConfig,
};
use aws_sdk_s3::error::{ProvideErrorMetadata, SdkError};
use aws_sdk_s3::operation::list_objects_v2::ListObjectsV2Output;
use aws_sdk_s3::operation::put_object::PutObjectError;
use aws_sdk_s3::primitives::ByteStream;
use bytes::Bytes;
use ogee_client::Urgency;
use ogee_common::{clock, rng};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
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
/// Fewer bytes are not progress, so that a server cannot hold a request by a trickle.
const S3_PROGRESS_BYTES: u64 = 1024;
/// How often an attempt looks for progress.
const S3_PROGRESS_POLL: Duration = Duration::from_secs(1);
/// Reads of at most this many bytes pass the window. They are leaves, for which many blocks wait.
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
/// Longest such pause.
const S3_RETRY_MAX: Duration = Duration::from_secs(3);
/// How long the objects that probe an S3 server's features are kept: longer than any probe runs.
const S3_PROBE_KEPT: Duration = Duration::from_secs(24 * 3600);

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
    /// Profile in it; `None` is the environment's keys, `AWS_PROFILE` or `default`.
    pub profile: Option<String>,
}

const PROBE_BYTES_MAX: usize = 16;

#[derive(Debug, Clone)]
pub(crate) struct S3Backend {
    client: Client,
    bucket: String,
    prefix: String,
    retry_policy: RetryPolicy,
    path: Arc<ServerPath>,
    requester: Requester,
    /// Set once the server has passed the create-if-absent probe.
    is_sound: Arc<OnceCell<()>>,
}

/// The way to one server, which all tasks of the process share.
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

/// A server that says this is the right one, and worth waiting for.
const BUSY: &str = "the server is busy, after all retries";
const STALLED: &str = "the request timed out, after all retries";
const IGNORES: &str = "the S3 server ignores If-None-Match and overwrites objects, so backups would get lost; nothing was changed. \
    Use another server or a folder; existing backups can be copied to it";
const REFUSES: &str = "the S3 server does not support If-None-Match on PUT, \
    without which backups would get lost; nothing was changed. \
    Use a newer server, another one or a folder; existing backups can be copied to it";

impl S3Backend {
    pub(crate) fn new(options: &S3Options) -> Result<Self> {
        let region = options.region.clone().or_else(|| variable("AWS_REGION"));
        let region = region.unwrap_or_else(|| "us-east-1".to_owned());
        let path = ServerPath::to(options.endpoint.as_ref().unwrap_or(&region));
        let mut builder = Builder::new()
            .behavior_version(BehaviorVersion::latest())
            .region(Region::new(region))
            .credentials_provider(credentials(options)?)
            .force_path_style(!options.virtual_hosts)
            .retry_config(RetryConfig::disabled())
            .timeout_config(TimeoutConfig::disabled())
            .stalled_stream_protection(StalledStreamProtectionConfig::disabled())
            // Many servers do not support the newer checksums, and our objects carry their own.
            .request_checksum_calculation(RequestChecksumCalculation::WhenRequired)
            .response_checksum_validation(ResponseChecksumValidation::WhenRequired)
            .http_client(http::client(options.ca.as_deref())?);
        builder.set_endpoint_url(options.endpoint.clone());
        let prefix =
            if options.prefix.is_empty() { String::new() } else { format!("{}/", options.prefix) };
        let client = Client::from_conf(builder.build());
        let (retry_policy, requester, is_sound) = Default::default();
        let bucket = options.bucket.clone();
        Ok(Self { client, bucket, prefix, retry_policy, path, requester, is_sound })
    }

    pub(crate) fn set_urgency(&mut self, urgency: Urgency) {
        self.requester.urgency = urgency;
    }

    pub(crate) fn received_bytes(&self) -> u64 {
        self.path.received_bytes.load(Relaxed)
    }

    fn name(&self, key: &str) -> String {
        format!("{}{key}", self.prefix)
    }

    pub(crate) fn url(&self) -> String {
        format!("s3://{}/{}", self.bucket, self.prefix.trim_end_matches('/'))
    }

    pub(crate) async fn create(&self, key: &str, object: Vec<u8>) -> Result<bool> {
        self.sound().await?;
        in_own_task("write", key, self.clone().upload(key.to_owned(), object.into())).await
    }

    async fn upload(self, key: String, body: Bytes) -> Result<bool> {
        let key = key.as_str();
        let mut slot = None;
        if key.starts_with(BLOCKS) {
            let entered = self.path.uploads.enter(&self.requester, Some(body.len() as u64)).await;
            slot = Some(entered.map_err(|why| unavailable("write", key, why))?);
        }
        let is_unanswered = AtomicBool::new(false);
        let attempt = || async {
            // The last put may have arrived. Also, a server may refuse before it has read the body,
            // and reset the connection (SeaweedFS and MinIO do). That can destroy every refusal.
            if is_unanswered.swap(false, Relaxed) && self.is_listed(key).await.unwrap_or(false) {
                return Ok(false);
            }
            is_unanswered.store(true, Relaxed);
            self.put_once(key, body.clone(), true).await.map_err(|e| {
                is_unanswered.store(matches!(status(&e), None | Some(502)), Relaxed);
                failed("write", key, *e)
            })
        };
        let is_new = self.retry_policy.call_in(slot.as_ref(), "write", key, attempt).await?;
        if let Some(slot) = slot.filter(|_| is_new) {
            slot.deliver();
        }
        Ok(is_new)
    }

    /// Whether one attempt finds the object. A key sorts before all keys that start with it.
    async fn is_listed(&self, key: &str) -> Result<bool> {
        let name = self.name(key);
        let page = self.page(key, None).await?;
        if page.contents().is_empty() && page.is_truncated() == Some(true) {
            return Err(unavailable("list", key, "the listing begins with an empty page"));
        }
        Ok(page.contents().iter().any(|o| o.key() == Some(&name)))
    }

    pub(crate) async fn replace(&self, key: &str, object: Vec<u8>) -> Result<()> {
        self.sound().await?;
        self.put(key, object, false).await.map(drop)
    }

    /// Returns `false` if `if_absent` is set and the object exists.
    async fn put(&self, key: &str, object: Vec<u8>, if_absent: bool) -> Result<bool> {
        let body = Bytes::from(object);
        let attempt = || async {
            self.put_once(key, body.clone(), if_absent).await.map_err(|e| failed("write", key, *e))
        };
        self.retry_policy.call("write", key, attempt).await
    }

    async fn put_once(
        &self,
        key: &str,
        body: Bytes,
        if_absent: bool,
    ) -> Result<bool, Box<SdkError<PutObjectError, HttpResponse>>> {
        let put = self.client.put_object().bucket(&self.bucket).key(self.name(key));
        let put = put.set_if_none_match(if_absent.then(|| "*".to_owned()));
        match put.body(ByteStream::from(body)).send().await {
            Ok(_) => Ok(true),
            Err(e) if if_absent && status(&e) == Some(412) => Ok(false),
            Err(e) => Err(Box::new(e)),
        }
    }

    /// Checks that the server supports create-if-absent. Each writing process probes once, because
    /// a repository can move to another server.
    pub(crate) async fn sound(&self) -> Result<()> {
        self.is_sound.get_or_try_init(|| Box::pin(self.probe())).await.map(drop)
    }

    /// Creates the same object twice. The server must refuse the second put and keep the first. If
    /// this process dies, a later [`S3Backend::sweep`] deletes the object.
    async fn probe(&self) -> Result<()> {
        let key = probe_key(clock::unix_ms(), rng::nonzero_u64());
        let unfit = |why| RepoError::new(RepoErrorKind::NoCreateIfAbsent, "use", self.url(), why);
        if let Err(error) = self.put(&key, b"first".to_vec(), true).await {
            // Find out whether the server rejects the header or every put.
            let is_header = matches!(error.kind, RepoErrorKind::Failure | RepoErrorKind::Unusable)
                && self.put(&key, b"first".to_vec(), false).await.is_ok();
            if !is_header {
                return Err(error);
            }
            let _ = self.remove(&key).await;
            return Err(unfit(REFUSES).because(error));
        }
        let second = self.put(&key, b"second".to_vec(), true).await;
        let left = self.get(&key, PROBE_BYTES_MAX).await;
        // If this fails, a later sweep deletes the probe.
        let _ = self.remove(&key).await;
        match (second, left) {
            (Ok(false), Ok(left)) if left == b"first" => Ok(()),
            (Err(error), _) => Err(error),
            (_, Err(error)) if error.kind != RepoErrorKind::NotFound => Err(error),
            _ => Err(unfit(IGNORES)),
        }
    }

    /// Deletes probes of dead processes. Keeps recent probes regardless of `age`: deleting one that
    /// is in use would make the server appear to replace objects.
    pub(crate) async fn sweep(&self, age: Duration) -> Result<u64> {
        let age = u64::try_from(age.max(S3_PROBE_KEPT).as_millis()).unwrap_or(u64::MAX);
        let written = |key: &str| parse_probe(key).map(|unix_ms| (key.to_owned(), unix_ms));
        let mut swept = 0;
        for (key, unix_ms) in self.list(PROBES, written).await? {
            if unix_ms.saturating_add(age) <= clock::unix_ms() {
                self.delete(&key).await?;
                swept += 1;
            }
        }
        Ok(swept)
    }

    pub(crate) async fn get(&self, key: &str, max: usize) -> Result<Vec<u8>> {
        in_own_task("read", key, self.clone().download(key.to_owned(), max)).await
    }

    async fn download(self, key: String, max: usize) -> Result<Vec<u8>> {
        let key = key.as_str();
        let mut slot = None;
        if key.starts_with(BLOCKS) && max > S3_SMALL_READ_BYTES {
            let entered = self.path.downloads.enter(&self.requester, None).await;
            slot = Some(entered.map_err(|why| unavailable("read", key, why))?);
        }
        let attempt = || self.get_once(key, max, slot.as_ref());
        let object = self.retry_policy.call_in(slot.as_ref(), "read", key, attempt).await?;
        if let Some(slot) = slot {
            slot.resize(object.len() as u64);
            slot.deliver();
        }
        Ok(object)
    }

    async fn get_once(&self, key: &str, max: usize, slot: Option<&Slot<'_>>) -> Result<Vec<u8>> {
        let get = self.client.get_object().bucket(&self.bucket).key(self.name(key));
        let mut answer = match get.send().await {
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
            object.extend_from_slice(&part);
        }
        Ok(object)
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
        let found = self.list(key, |found| (found == key).then_some(())).await?;
        Ok(!found.is_empty())
    }

    pub(crate) async fn list<T>(
        &self,
        prefix: &str,
        keep: impl Fn(&str) -> Option<T>,
    ) -> Result<Vec<T>> {
        let mut found = Vec::new();
        let mut token = None;
        loop {
            let page =
                self.retry_policy.call("list", prefix, || self.page(prefix, token.clone())).await?;
            let keys = page.contents().iter().filter_map(|o| o.key()?.strip_prefix(&self.prefix));
            found.extend(keys.filter_map(&keep));
            let next = page.next_continuation_token().map(str::to_owned);
            if page.is_truncated() != Some(true) {
                return Ok(found);
            }
            if next.is_none() || next == token {
                let why = "the server returned the same page again";
                return Err(RepoError::new(RepoErrorKind::Failure, "list", prefix, why));
            }
            token = next;
        }
    }

    /// Fetches one page of a listing and checks that it is complete. The library accepts a response
    /// that was cut off, and garbage collection would treat the remaining objects as deleted.
    async fn page(&self, prefix: &str, token: Option<String>) -> Result<ListObjectsV2Output> {
        let list = self.client.list_objects_v2().bucket(&self.bucket).prefix(self.name(prefix));
        let page = list.set_continuation_token(token).send().await.map_err(|e| {
            let mut error = failed("list", prefix, e);
            // For a listing, "not found" always means the bucket.
            if error.kind == RepoErrorKind::NotFound {
                error.kind = RepoErrorKind::NoStorage;
            }
            error
        })?;
        // Some servers send the count before the keys, others after.
        let is_counted =
            page.key_count().is_some_and(|n| usize::try_from(n) == Ok(page.contents().len()));
        // The size comes after the key.
        let are_whole = page.contents().iter().all(|o| o.key().is_some() && o.size().is_some());
        if page.is_truncated().is_some() && is_counted && are_whole {
            return Ok(page);
        }
        let why = "the listing is truncated or has no key count";
        Err(RepoError::new(RepoErrorKind::Unavailable, "list", prefix, why))
    }

    pub(crate) async fn delete(&self, key: &str) -> Result<()> {
        self.sound().await?;
        self.remove(key).await
    }

    async fn remove(&self, key: &str) -> Result<()> {
        let attempt = || async {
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

fn status<E>(error: &SdkError<E, HttpResponse>) -> Option<u16> {
    error.raw_response().map(|r| r.status().as_u16())
}

fn code<E: ProvideErrorMetadata>(error: &SdkError<E, HttpResponse>) -> Option<&str> {
    error.as_service_error().and_then(ProvideErrorMetadata::code)
}

/// Whether a 404 names the object or the bucket.
fn says_what_is_missing<E: ProvideErrorMetadata>(error: &SdkError<E, HttpResponse>) -> bool {
    matches!(code(error), Some("NoSuchKey" | "NoSuchBucket"))
}

/// Classifies a failed request. `Unavailable` errors are retried.
fn failed<E>(verb: &'static str, key: &str, error: SdkError<E, HttpResponse>) -> RepoError
where
    E: ProvideErrorMetadata + Error + Send + Sync + 'static,
{
    use RepoErrorKind as K;
    let (kind, why) = match (code(&error), status(&error)) {
        (Some("NoSuchBucket"), _) => (K::NoStorage, "no such bucket; create it first"),
        (Some("NoSuchKey"), _) => (K::NotFound, "it does not exist"),
        (Some("QuotaExceeded" | "XMinioStorageFull"), _) | (_, Some(507)) => {
            (K::NoSpace, "the bucket is full")
        }
        (Some("InvalidAccessKeyId"), _) => (K::Denied, "the server does not know the access key"),
        (Some("SignatureDoesNotMatch"), _) => (K::Denied, "the secret key is wrong"),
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
        (_, Some(501)) => (K::Unusable, "the server does not support conditional writes"),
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

fn credentials(options: &S3Options) -> Result<Credentials> {
    let explicit = options.profile.is_some() || options.credentials.is_some();
    if let (false, Some(id), Some(secret)) =
        (explicit, variable("AWS_ACCESS_KEY_ID"), variable("AWS_SECRET_ACCESS_KEY"))
    {
        let token = variable("AWS_SESSION_TOKEN");
        return Ok(Credentials::new(id, secret, token, None, "environment"));
    }
    let named = || variable("AWS_SHARED_CREDENTIALS_FILE").map(PathBuf::from);
    let at_home = || variable("HOME").map(|home| PathBuf::from(home).join(".aws/credentials"));
    let file = options.credentials.clone().or_else(named).or_else(at_home).unwrap_or_default();
    let name = file.display().to_string();
    let denied = |why| RepoError::new(RepoErrorKind::Denied, "read credentials", &name, why);
    let why = "no credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or name a file";
    let text = read_secret(&file, "read credentials", |e| denied(why).because(e))?;
    let profile = options.profile.clone().or_else(|| variable("AWS_PROFILE"));
    let why = "the profile is missing, or lacks aws_access_key_id or aws_secret_access_key";
    profile_keys(&text, profile.as_deref().unwrap_or("default")).ok_or_else(|| denied(why))
}

/// The keys of a profile in the text of a credentials file.
fn profile_keys(text: &str, profile: &str) -> Option<Credentials> {
    let mut inside = false;
    let mut keys = HashMap::new();
    for line in text.lines().map(str::trim).filter(|l| !l.starts_with(['#', ';'])) {
        if let Some(name) = line.strip_prefix('[').and_then(|l| l.strip_suffix(']')) {
            inside = name.trim() == profile;
        } else if let Some((key, value)) = line.split_once('=').filter(|_| inside) {
            keys.insert(key.trim(), value.trim().to_owned());
        }
    }
    let id = keys.remove("aws_access_key_id")?;
    let secret = keys.remove("aws_secret_access_key")?;
    Some(Credentials::new(id, secret, keys.remove("aws_session_token"), None, "file"))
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
            // A proxy or a tunnel may buffer a whole block, and so hide its progress.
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
        // The count starts anew if the attempt goes on with another connection.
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

    #[test]
    fn a_profile_is_found_among_others() {
        let text = "# x\n[default]\naws_access_key_id = a\naws_secret_access_key=b=c\n\n[other]\naws_access_key_id=d\n";
        let keys = profile_keys(text, "default").expect("found");
        assert_eq!(
            (keys.access_key_id(), keys.secret_access_key(), keys.session_token()),
            ("a", "b=c", None)
        );
        assert!(profile_keys(text, "other").is_none() && profile_keys(text, "none").is_none());
    }

    fn refused() -> RepoError {
        RepoError::new(RepoErrorKind::Unavailable, "read", "x", "it is overloaded")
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
