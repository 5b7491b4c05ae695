//! Finds the keys for S3, as Amazon's tools do.
//!
//! If the cluster or a recovery file holds keys, or else if a file or profile is named, that is the
//! only source. Otherwise the first of these is used: the environment, the default profile, a web
//! identity token, the container's role, the instance's role. The S3 client asks again before keys
//! expire, and every 15 minutes for keys that never do. Files are read anew each time, so keys can
//! be rotated without a restart.

use super::{S3Options, http, variable};
use crate::access::{S3Keys, Secret};
use crate::error::{RepoError, RepoErrorKind, Result};
use crate::secret_file::read_secret;
use aws_config::default_provider::credentials::DefaultCredentialsChain;
use aws_config::profile::ProfileFileCredentialsProvider;
use aws_config::provider_config::ProviderConfig;
use aws_credential_types::Credentials;
use aws_credential_types::provider::error::CredentialsError;
use aws_credential_types::provider::{self, ProvideCredentials, future};
use aws_sdk_s3::config::{BehaviorVersion, Region};
use ogee_common::clock;
use parking_lot::Mutex;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, UNIX_EPOCH};

const VERB: &str = "read credentials";
/// The S3 client asks for the cluster's keys again before they are this old.
const CLUSTER_KEYS_LIFE: Duration = Duration::from_mins(5);
/// How long to wait for new keys from the MDS. S3 requests wait meanwhile, so an unreachable MDS
/// must not delay them for long.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct KeySource {
    options: S3Options,
    region: Region,
    has_loaded: AtomicBool,
    /// The newest version of [`S3Options::keys`].
    given: Mutex<Option<S3Keys>>,
}

impl KeySource {
    /// Refuses a credentials file that is named and unreadable, or open to all users.
    pub(super) fn new(options: &S3Options, region: Region) -> Result<Self> {
        let uses_default = options.profile.is_some() || variable("AWS_ACCESS_KEY_ID").is_none();
        let default = default_file().filter(|file| uses_default && file.exists());
        if let Some(file) = options.credentials.clone().or(default)
            && options.keys.is_none()
        {
            read_file(&file)?;
        }
        let given = Mutex::new(options.keys.clone());
        Ok(Self { options: options.clone(), region, has_loaded: AtomicBool::new(false), given })
    }

    /// The keys, or `None` if they are temporary.
    pub(super) async fn lasting(&self) -> Result<Option<S3Keys>> {
        let keys = Box::pin(self.load()).await;
        let keys = keys.map_err(|e| failure(&e).expect("it is an error about credentials"))?;
        Ok(keys.session_token().is_none().then(|| S3Keys {
            access_key_id: Secret(keys.access_key_id().to_owned()),
            secret_access_key: Secret(keys.secret_access_key().to_owned()),
        }))
    }

    /// The keys that were given, or their successors.
    async fn given(&self) -> Option<Credentials> {
        let renewal = self.options.renewal.as_ref().filter(|_| self.options.keys.is_some());
        if let Some(renewal) = renewal.filter(|_| self.has_loaded.load(Relaxed))
            && let Ok(Some(newer)) = tokio::time::timeout(RENEWAL_TIMEOUT, renewal.0()).await
        {
            *self.given.lock() = Some(newer);
        }
        let S3Keys { access_key_id, secret_access_key } = self.given.lock().clone()?;
        let expiry = renewal
            .map(|_| UNIX_EPOCH + Duration::from_millis(clock::unix_ms()) + CLUSTER_KEYS_LIFE);
        Some(Credentials::new(access_key_id.0, secret_access_key.0, None, expiry, "ogee"))
    }

    async fn load(&self) -> provider::Result {
        if let Some(given) = self.given().await {
            return Ok(given);
        }
        let S3Options { credentials, profile, .. } = &self.options;
        let client = http::role_client(&self.options);
        let config = ProviderConfig::without_region()
            .with_region(Some(self.region.clone()))
            .with_behavior_version(Some(BehaviorVersion::latest()))
            .with_http_client(client.map_err(CredentialsError::invalid_configuration)?);
        if credentials.is_none() && profile.is_none() {
            let chain = DefaultCredentialsChain::builder().region(self.region.clone());
            return chain.configure(config).build().await.provide_credentials().await;
        }
        let mut source = ProfileFileCredentialsProvider::builder().configure(&config);
        if let Some(profile) = profile {
            source = source.profile_name(profile);
        }
        // The new names of these types are in a crate that is internal to the SDK.
        #[allow(deprecated)]
        if let Some(file) = credentials {
            use aws_config::profile::profile_file::{ProfileFileKind, ProfileFiles};
            let text = read_file(file).map_err(CredentialsError::invalid_configuration)?;
            let files = ProfileFiles::builder().with_contents(ProfileFileKind::Credentials, text);
            source = source.profile_files(files.build());
        }
        source.build().provide_credentials().await.map_err(|error| match error {
            CredentialsError::CredentialsNotLoaded(_) => {
                CredentialsError::invalid_configuration("the profile is missing, or has no keys")
            }
            other => other,
        })
    }
}

impl ProvideCredentials for KeySource {
    fn provide_credentials<'a>(&'a self) -> future::ProvideCredentials<'a>
    where
        Self: 'a,
    {
        future::ProvideCredentials::new(async {
            let keys = Box::pin(self.load()).await;
            let has_loaded = self.has_loaded.fetch_or(keys.is_ok(), Relaxed);
            // If keys were loaded before, report a transient error. A metadata service that is down
            // for a moment looks the same as a host that has none.
            keys.map_err(|e| if has_loaded { CredentialsError::provider_error(e) } else { e })
        })
    }
}

/// Describes the failure of a request, if it failed for want of keys.
pub(super) fn failure(error: &(dyn Error + 'static)) -> Option<RepoError> {
    let causes = || std::iter::successors(Some(error), |&error| error.source());
    let failure = |kind, why| RepoError::new(kind, VERB, "for S3", why);
    let failure = match causes().find_map(|cause| cause.downcast_ref::<CredentialsError>())? {
        CredentialsError::CredentialsNotLoaded(_) => {
            let why = "no credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, name a \
                file, or give the instance or pod a role";
            return Some(failure(RepoErrorKind::Denied, why));
        }
        CredentialsError::InvalidConfiguration(_) => {
            failure(RepoErrorKind::Denied, "check the credentials file and the profile")
        }
        _ => failure(RepoErrorKind::Unavailable, "their source failed, after all retries"),
    };
    let cause = causes().last()?.to_string().replace('\n', " ");
    Some(failure.because(std::io::Error::other(cause)))
}

fn default_file() -> Option<PathBuf> {
    let at_home = || variable("HOME").map(|home| Path::new(&home).join(".aws/credentials"));
    variable("AWS_SHARED_CREDENTIALS_FILE").map(PathBuf::from).or_else(at_home)
}

fn read_file(file: &Path) -> Result<String> {
    read_secret(file, VERB, |e| {
        let name = file.display().to_string();
        RepoError::new(RepoErrorKind::Denied, VERB, name, "cannot read the file").because(e)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::KeyRenewal;
    use std::sync::Arc;

    fn keys(id: &str) -> S3Keys {
        S3Keys { access_key_id: Secret(id.into()), secret_access_key: Secret("s".into()) }
    }

    #[tokio::test]
    async fn the_keys_of_the_cluster_are_renewed_and_outlast_its_outage() {
        let answers = Mutex::new(vec![None, Some(keys("new")), None]);
        let renewal = KeyRenewal(Arc::new(move || {
            Box::pin(std::future::ready(answers.lock().pop().expect("an answer")))
        }));
        let options =
            S3Options { keys: Some(keys("old")), renewal: Some(renewal), ..S3Options::default() };
        let source = KeySource::new(&options, Region::new("r")).unwrap();
        for expected in ["old", "old", "new", "new"] {
            let provided = source.provide_credentials().await.unwrap();
            assert_eq!(provided.access_key_id(), expected);
            assert!(provided.expiry().is_some(), "the S3 client must ask again");
        }
    }
}
