//! The options of `repo add` and `repo set` that say how to reach a repository.
//!
//! Invariant: no option takes a secret as its value, because the process list shows arguments.

use crate::Result;
use crate::backup::repo_args::repo_failed;
use clap::Args;
use ogee_cli_support::fail::{self, OnFile};
use ogee_snapclone::{RepoErrorKind, RepoLocation};
use std::path::{Path, PathBuf};

#[derive(Debug, Clone, Args)]
pub(crate) struct Settings {
    /// Take the location and the keys from a recovery file, or from snapclone's configuration
    #[arg(long, value_name = "FILE")]
    pub(super) from: Option<PathBuf>,
    /// Write the recovery file, which a restore without this cluster needs. It has the repository's
    /// location and keys, but no temporary S3 credentials
    #[arg(long, value_name = "FILE")]
    pub(super) save: Option<PathBuf>,
    /// S3 server, http(s)://host:port [default: Amazon's]
    #[arg(long, value_name = "URL")]
    endpoint: Option<String>,
    /// S3 region [default: AWS_REGION or us-east-1]
    #[arg(long, value_name = "NAME")]
    region: Option<String>,
    /// Put the bucket's name into the host name, not into the path
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    virtual_hosts: Option<bool>,
    /// CA certificates (PEM) to verify the S3 server with, instead of the system's
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// File with the S3 credentials, in the format of ~/.aws/credentials
    #[arg(long, value_name = "FILE")]
    credentials: Option<PathBuf>,
    /// Profile in the credentials file
    #[arg(long, value_name = "NAME")]
    profile: Option<String>,
    /// Take the S3 credentials from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or from
    /// ~/.aws/credentials. This is the default for a new repository
    #[arg(long, conflicts_with_all = ["credentials", "profile"])]
    default_credentials: bool,
    /// File with the encryption key: 64 hexadecimal digits, as from openssl rand -hex 32
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Store no secret in the cluster. Each host reads --key-file and --credentials at these paths
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    pub(super) host_local: Option<bool>,
    /// Also give the repository's keys to hypervisors that attach a tenant's lazily restored
    /// volume. The keys open all backups, and a tenant can have them sent to any of your
    /// hypervisors
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    pub(super) for_tenant_volumes: Option<bool>,
}

impl Settings {
    /// Applies the given options to `location`. Unless `is_host_local`, the result holds the
    /// secrets themselves and not the names of their files. With `needs_credentials`, it gets the
    /// default credentials if no option names others.
    pub(super) async fn apply(
        &self,
        mut location: RepoLocation,
        is_host_local: bool,
        needs_credentials: bool,
    ) -> Result<RepoLocation> {
        location.endpoint = self.endpoint.clone().or(location.endpoint);
        location.region = self.region.clone().or(location.region);
        location.virtual_hosts = self.virtual_hosts.unwrap_or(location.virtual_hosts);
        if location.endpoint.as_ref().is_some_and(|endpoint| endpoint.contains('@')) {
            return Err(fail::usage("--endpoint must not have a password; use --credentials FILE"));
        }
        if self.ca.is_some() {
            (location.ca, location.ca_pem) = (self.ca.clone(), None);
        }
        if self.key_file.is_some() {
            (location.key_file, location.key) = (self.key_file.clone(), None);
        }
        if self.default_credentials {
            (location.credentials, location.profile, location.s3_keys) = (None, None, None);
        } else if self.credentials.is_some() || self.profile.is_some() {
            location.credentials = self.credentials.clone().or(location.credentials);
            (location.profile, location.s3_keys) = (self.profile.clone(), None);
        }
        location.load_ca().map_err(repo_failed)?;
        if is_host_local {
            return without_secrets(location);
        }
        location.load_key().map_err(repo_failed)?;
        let names_source = location.credentials.is_some() || location.profile.is_some();
        if names_source || self.default_credentials || needs_credentials {
            let advice = "to give credentials, use --credentials FILE or set AWS_ACCESS_KEY_ID and \
                          AWS_SECRET_ACCESS_KEY";
            location.load_s3_keys().await.map_err(|error| match error.kind {
                // The URL or an option is invalid, which credentials would not change.
                RepoErrorKind::Unusable => repo_failed(error),
                _ => repo_failed(error).with_advice(advice),
            })?;
        }
        Ok(location)
    }
}

fn without_secrets(location: RepoLocation) -> Result<RepoLocation> {
    if location.key.is_some() {
        return Err(fail::usage(
            "--host-local needs the key in a file on each host: --key-file FILE",
        ));
    }
    let absolute = |path: &Path| std::path::absolute(path).on_file("find", path);
    Ok(RepoLocation {
        key_file: location.key_file.as_deref().map(absolute).transpose()?,
        credentials: location.credentials.as_deref().map(absolute).transpose()?,
        s3_keys: None,
        ..location
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::{Command, FromArgMatches};

    async fn refusal(url: &str, options: &[&str]) -> String {
        let command = Settings::augment_args(Command::new("add").no_binary_name(true));
        let settings = Settings::from_arg_matches(&command.get_matches_from(options)).unwrap();
        let location = RepoLocation { url: url.to_owned(), ..RepoLocation::default() };
        settings.apply(location, false, true).await.unwrap_err().chain()
    }

    #[tokio::test]
    async fn only_a_bucket_gets_advice_about_credentials() {
        assert_eq!(
            refusal("/srv/b", &[]).await,
            "use /srv/b: give a folder as a URL: file:///srv/b"
        );
        for url in ["srv/b", "file://srv/b", "https://example.org/b"] {
            let text = refusal(url, &[]).await;
            assert!(text.contains("file:///folder") && !text.contains("credentials"), "{text}");
        }
        let text = refusal("s3://bucket", &["--credentials", "/nonexistent"]).await;
        assert!(text.contains("AWS_ACCESS_KEY_ID"), "{text}");
    }
}
