//! A repository in a bucket of any S3-compatible server that honours `If-None-Match: *`.
//!
//! Invariants: every request has bounded time and attempts ([`RetryPolicy`]). An object is created
//! by one conditional put, never a multipart upload. Reads stop at the caller's size limit. A 404
//! may refer to the bucket, so an object is missing only if the server says `NoSuchKey` or a
//! listing omits it. Only probes are written or deleted until the server has passed the
//! create-if-absent test ([`S3Backend::probe`]). A listing that was cut off is an error. A put
//! whose reply was lost may report "exists", so callers check who wrote the object.
//!
//! Credentials come from the named profile, else the environment, else the default profile.

use crate::error::{RepoError, RepoErrorKind, Result};
use crate::layout::{PROBES, parse_probe, probe_key};
use crate::secret_file::read_secret;
use aws_sdk_s3::Client;
use aws_sdk_s3::config::http::HttpResponse;
use aws_sdk_s3::config::retry::RetryConfig;
use aws_sdk_s3::config::timeout::TimeoutConfig;
use aws_sdk_s3::config::{
    BehaviorVersion, Builder, Credentials, Region, RequestChecksumCalculation,
    ResponseChecksumValidation,
};
use aws_sdk_s3::error::{ProvideErrorMetadata, SdkError};
use aws_sdk_s3::operation::list_objects_v2::ListObjectsV2Output;
use aws_sdk_s3::operation::put_object::PutObjectError;
use aws_sdk_s3::primitives::ByteStream;
use aws_smithy_http_client::tls::rustls_provider::CryptoMode;
use aws_smithy_http_client::tls::{Provider, TlsContext, TrustStore};
use bytes::Bytes;
use ogee_common::{clock, rng};
use std::collections::HashMap;
use std::env;
use std::error::Error;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::OnceCell;

/// Timeout for one attempt of an S3 request.
const S3_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for an S3 request, including all retries.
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
    /// Set once the server has passed the create-if-absent probe.
    is_sound: Arc<OnceCell<()>>,
}

/// A server that says this is the right one, and worth waiting for.
const BUSY: &str = "the server is busy, after all retries";
const IGNORES: &str = "the S3 server ignores If-None-Match and overwrites objects, so backups would get lost; nothing was changed. \
    Use another server or a folder; existing backups can be copied to it";
const REFUSES: &str = "the S3 server does not support If-None-Match on PUT, \
    without which backups would get lost; nothing was changed. \
    Use a newer server, another one or a folder; existing backups can be copied to it";

impl S3Backend {
    pub(crate) fn new(options: &S3Options) -> Result<Self> {
        let region = options.region.clone().or_else(|| variable("AWS_REGION"));
        let timeouts = TimeoutConfig::builder()
            .connect_timeout(S3_ATTEMPT_TIMEOUT / 3)
            .operation_attempt_timeout(S3_ATTEMPT_TIMEOUT)
            .build();
        let mut builder = Builder::new()
            .behavior_version(BehaviorVersion::latest())
            .region(Region::new(region.unwrap_or_else(|| "us-east-1".to_owned())))
            .credentials_provider(credentials(options)?)
            .force_path_style(!options.virtual_hosts)
            .retry_config(RetryConfig::disabled())
            .timeout_config(timeouts)
            // Many servers do not support the newer checksums, and our objects carry their own.
            .request_checksum_calculation(RequestChecksumCalculation::WhenRequired)
            .response_checksum_validation(ResponseChecksumValidation::WhenRequired)
            .http_client(http_client(options)?);
        builder.set_endpoint_url(options.endpoint.clone());
        let prefix =
            if options.prefix.is_empty() { String::new() } else { format!("{}/", options.prefix) };
        let client = Client::from_conf(builder.build());
        let (retry_policy, is_sound) = Default::default();
        Ok(Self { client, bucket: options.bucket.clone(), prefix, retry_policy, is_sound })
    }

    fn name(&self, key: &str) -> String {
        format!("{}{key}", self.prefix)
    }

    pub(crate) fn url(&self) -> String {
        format!("s3://{}/{}", self.bucket, self.prefix.trim_end_matches('/'))
    }

    pub(crate) async fn create(&self, key: &str, object: Vec<u8>) -> Result<bool> {
        self.sound().await?;
        let body = Bytes::from(object);
        let attempt = || async {
            match self.put_once(key, body.clone(), true).await {
                // A server may refuse before it has read the body, and reset the connection
                // (SeaweedFS and MinIO do). The reset can destroy the refusal in every attempt.
                Err(e) if matches!(status(&e), None | Some(502)) && self.is_listed(key).await => {
                    Ok(false)
                }
                done => done.map_err(|e| failed("write", key, *e)),
            }
        };
        self.retry_policy.call("write", key, attempt).await
    }

    /// Whether one attempt finds the object. A key sorts before all keys that start with it.
    async fn is_listed(&self, key: &str) -> bool {
        let name = self.name(key);
        let page = self.page(key, None).await;
        page.is_ok_and(|page| page.contents().iter().any(|o| o.key() == Some(&name)))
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
        self.retry_policy.call("read", key, || self.get_once(key, max)).await
    }

    async fn get_once(&self, key: &str, max: usize) -> Result<Vec<u8>> {
        let get = self.client.get_object().bucket(&self.bucket).key(self.name(key));
        let mut body = match get.send().await {
            Ok(answer) => answer.body,
            Err(e) if status(&e) == Some(404) && !says_what_is_missing(&e) => {
                return Err(self.not_found(key).await);
            }
            Err(e) => return Err(failed("read", key, e)),
        };
        let mut object = Vec::new();
        while let Some(part) = body.next().await {
            let why = "the response ended early";
            let cut =
                |e| RepoError::new(RepoErrorKind::Unavailable, "read all of", key, why).because(e);
            let part = part.map_err(cut)?;
            if object.len() + part.len() > max {
                return Err(RepoError::corrupt(key, "object too large"));
            }
            object.extend_from_slice(&part);
        }
        Ok(object)
    }

    /// Resolves an ambiguous 404: the object is missing only if its bucket exists.
    async fn not_found(&self, key: &str) -> RepoError {
        let (kind, why) = match self.exists(key).await {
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

fn http_client(options: &S3Options) -> Result<aws_sdk_s3::config::SharedHttpClient> {
    let tls =
        aws_smithy_http_client::Builder::new().tls_provider(Provider::Rustls(CryptoMode::Ring));
    let Some(path) = &options.ca else { return Ok(tls.build_https()) };
    let name = path.display().to_string();
    let unusable = |why| RepoError::new(RepoErrorKind::Unusable, "read certificates", &name, why);
    let pem = std::fs::read(path).map_err(|e| RepoError::file("read certificates", &name, e))?;
    if !pem.windows(27).any(|w| w == b"-----BEGIN CERTIFICATE-----") {
        return Err(unusable("no PEM certificate found"));
    }
    let store = TrustStore::empty().with_pem_certificate(pem);
    let context = TlsContext::builder().with_trust_store(store).build();
    let context = context.map_err(|e| unusable("invalid certificates").because(e))?;
    Ok(tls.tls_context(context).build_https())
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
/// Invariants: each call has bounded attempts and time, independent of other calls. Backoff is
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
        let until = clock::now() + S3_CALL_TIMEOUT;
        let mut attempts = 0;
        let mut before: Option<Box<dyn Error + Send + Sync>> = None;
        loop {
            // Boxed because the future is large and many calls run concurrently.
            let error = match tokio::time::timeout_at(until, Box::pin(attempt())).await {
                Ok(Err(error)) if error.kind == RepoErrorKind::Unavailable => error,
                Ok(done) => {
                    self.has_answered.store(true, Relaxed);
                    return done;
                }
                Err(_) => {
                    let why = "the request timed out, after all retries";
                    let error = RepoError::new(RepoErrorKind::Unavailable, verb, key, why);
                    return Err(RepoError { source: before, ..error });
                }
            };
            self.has_answered.fetch_or(error.why == BUSY, Relaxed);
            attempts += 1;
            let most =
                if self.has_answered.load(Relaxed) { S3_ATTEMPTS } else { S3_FIRST_ATTEMPTS };
            let pause = rng::jitter(pause(attempts));
            if attempts >= most || clock::now() + pause >= until {
                return Err(error);
            }
            if attempts == S3_FIRST_ATTEMPTS {
                let why: &dyn std::error::Error = &error;
                tracing::warn!(target: "controlpath", error = why, "a request to the backup storage failed; retrying");
            }
            before = Some(Box::new(error));
            tokio::time::sleep(pause).await;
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
