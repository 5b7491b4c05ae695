//! Options that select a repository, and conversion of repository errors.

use crate::error::{CliError, ErrorKind};
use crate::output::joined;
use crate::sdk_error::{call_failed, io_failed};
use crate::{Context, Result};
use clap::Args;
use jiff::Timestamp;
use ogee_cli_support::duration::SECONDS;
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_common::clock;
use ogee_common::name::check_name;
use ogee_os::process::shell_words;
use ogee_proto::MdsErrorKind;
use ogee_snapclone::{RepoError, RepoErrorKind, RepoLocation, Repository, TransferError};
use std::error::Error;
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::Arc;

/// The command that errors recommend for finding a backup. It works only with the options that
/// name the repository, which [`CliError::with_options_for`] inserts.
pub(crate) const LIST_COMMAND: &str = "ogee backup ls";

/// Options that name a repository.
#[derive(Debug, Clone, Args)]
pub(crate) struct RepoArgs {
    /// A name from ogee repo ls or --repo-config; or file:///folder or s3://bucket/prefix
    /// [default: the cluster's only repository]
    #[arg(long, env = "OGEE_REPO", value_name = "URL|NAME", help_heading = "Repository")]
    #[arg(default_value = "", hide_default_value = true)]
    pub repo: String,
    /// Key file of an encrypted repository: 64 hexadecimal digits, as from openssl rand -hex 32
    #[arg(long, env = "OGEE_REPO_KEY_FILE", value_name = "FILE", help_heading = "Repository")]
    key_file: Option<PathBuf>,
    /// S3 server, http(s)://host:port; default: Amazon's
    #[arg(long, env = "OGEE_S3_ENDPOINT", value_name = "URL", help_heading = "Repository")]
    endpoint: Option<String>,
    /// S3 region [default: AWS_REGION or us-east-1]
    #[arg(long, value_name = "NAME", help_heading = "Repository")]
    region: Option<String>,
    /// Put the bucket's name into the host name, not into the path
    #[arg(long, help_heading = "Repository")]
    virtual_hosts: bool,
    /// CA certificates (PEM) to verify the S3 server with, instead of the system's
    #[arg(long, env = "OGEE_S3_CA", value_name = "FILE", help_heading = "Repository")]
    ca: Option<PathBuf>,
    /// Credentials file [default: AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY,
    /// ~/.aws/credentials, or the role of the pod or instance]
    #[arg(long, value_name = "FILE", help_heading = "Repository")]
    credentials: Option<PathBuf>,
    /// Profile in the credentials file
    #[arg(long, value_name = "NAME", help_heading = "Repository")]
    profile: Option<String>,
}

/// Options of a command that only reads a repository.
#[derive(Debug, Clone, Args)]
pub(crate) struct ReadArgs {
    #[command(flatten)]
    pub present: RepoArgs,
    /// Read the repository as it was then, by the storage's clock: 2026-03-01T12:00Z, or "2d ago".
    /// Only a versioned bucket brings back what was overwritten or deleted since
    #[arg(long, value_name = "TIME", value_parser = past_time, help_heading = "Repository")]
    pub as_of: Option<u64>,
}

impl Deref for ReadArgs {
    type Target = RepoArgs;

    fn deref(&self) -> &RepoArgs {
        &self.present
    }
}

impl ReadArgs {
    pub(crate) async fn open(&self, context: &Context) -> Result<Repository> {
        if self.as_of.is_none() {
            return self.present.open(context).await;
        }
        let opened =
            self.location(context).await?.open_as_of(self.as_of).await.map_err(repo_failed);
        opened.context(format!("open repository {}", self.repo))
    }
}

/// Parses a time with its zone, or `DURATION ago`, into milliseconds since 1970. The zone is
/// required, because a wrong guess could select a time after a ransomware attack.
pub(crate) fn past_time(text: &str) -> std::result::Result<u64, &'static str> {
    let unix_ms = match text.strip_suffix(" ago") {
        Some(duration) => SECONDS.parser::<u64>(0..=u32::MAX)(duration)
            .ok()
            .and_then(|seconds| clock::unix_ms().checked_sub(seconds * 1000)),
        None => text.parse().ok().and_then(|time: Timestamp| time.as_millisecond().try_into().ok()),
    };
    unix_ms.filter(|unix_ms| *unix_ms > 0).ok_or(
        "expected a time with its zone, such as 2026-03-01T12:00Z or 2026-03-01T13:00+01:00, \
         or \"2d ago\"",
    )
}

impl RepoArgs {
    /// Chooses the cluster's only repository if the user has named none.
    pub(crate) async fn apply_default(&mut self, context: &Context) -> Result<()> {
        if !self.repo.is_empty() {
            return Ok(());
        }
        let mut names = vec![];
        if context.names_cluster() {
            let listed = crate::repo::list(&context.mds()?).await?;
            names.extend(listed.into_iter().map(|repository| repository.name));
        }
        match &names[..] {
            [only] => self.repo.clone_from(only),
            [] => {
                return Err(fail::usage(
                    "give --repo URL, or add a repository: ogee repo add --help",
                ));
            }
            _ => return Err(fail::usage(format!("give --repo with one of: {}", names.join(", ")))),
        }
        Ok(())
    }

    pub(crate) async fn open(&self, context: &Context) -> Result<Repository> {
        self.location(context).await?.open().await.map_err(|e| self.not_opened(context, e))
    }

    /// Opens the repository even if an attacker has overwritten or deleted its description.
    pub(crate) async fn open_for_maintenance(&self, context: &Context) -> Result<Repository> {
        self.location(context)
            .await?
            .open_for_maintenance()
            .await
            .map_err(|e| self.not_opened(context, e))
    }

    fn not_opened(&self, context: &Context, error: RepoError) -> CliError {
        let is_missing = error.kind == RepoErrorKind::NoRepository;
        let error = repo_failed(error);
        if is_missing {
            let options = self.words(context);
            error.with_advice(&format!("to create a new one: ogee backup init{options}"))
        } else {
            error.within(format!("open repository {}", self.repo))
        }
    }

    /// The options, formatted for pasting into a shell. Each has a space before it.
    pub(crate) fn words(&self, context: &Context) -> String {
        let path = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
        let options = [
            ("repo", Some(self.repo.clone())),
            ("repo-config", path(&context.global.repo_config)),
            ("key-file", path(&self.key_file)),
            ("endpoint", self.endpoint.clone()),
            ("region", self.region.clone()),
            ("ca", path(&self.ca)),
            ("credentials", path(&self.credentials)),
            ("profile", self.profile.clone()),
        ];
        let given = options
            .into_iter()
            .filter_map(|(name, value)| Some(format!(" --{name} {}", shell_words(&[value?]))));
        let hosts = if self.virtual_hosts { " --virtual-hosts" } else { "" };
        format!("{}{hosts}", given.collect::<String>())
    }

    /// The repository's location. A name is looked up in `--repo-config`, and then in the cluster.
    pub(crate) async fn location(&self, context: &Context) -> Result<RepoLocation> {
        if is_url(&self.repo) {
            return Ok(self.given());
        }
        configured(context, &self.name(context)?).await
    }

    fn given(&self) -> RepoLocation {
        RepoLocation {
            url: self.repo.clone(),
            key_file: self.key_file.clone(),
            endpoint: self.endpoint.clone(),
            region: self.region.clone(),
            virtual_hosts: self.virtual_hosts,
            ca: self.ca.clone(),
            credentials: self.credentials.clone(),
            profile: self.profile.clone(),
            ..RepoLocation::default()
        }
    }

    /// The name by which daemons know the repository.
    pub(crate) fn name(&self, context: &Context) -> Result<String> {
        let plain = RepoLocation { url: self.repo.clone(), ..RepoLocation::default() };
        if !is_url(&self.repo) && self.given() != plain {
            let text = format!(
                "--repo {} is a name, which has its own settings; omit the other repository \
                 options, and unset OGEE_S3_ENDPOINT, OGEE_S3_CA and OGEE_REPO_KEY_FILE",
                self.repo
            );
            return Err(fail::usage(text));
        }
        name_of(context, &self.given())
    }
}

/// Anything that is not a valid name is treated as a URL, and fails later if it is not one.
pub(crate) fn is_url(repo: &str) -> bool {
    check_name(repo).is_err()
}

/// The name in `given.url`, or the name that the configuration has for that URL.
pub(crate) fn name_of(context: &Context, given: &RepoLocation) -> Result<String> {
    let url = &given.url;
    if !is_url(url) {
        return Ok(url.clone());
    }
    let is_same = |known: &RepoLocation| {
        known.url.trim_end_matches('/') == url.trim_end_matches('/')
            && (given.endpoint.is_none() || known.endpoint == given.endpoint)
    };
    let all = context.repositories()?;
    let names = Vec::from_iter(all.local().iter().filter(|(_, known)| is_same(known)));
    match names[..] {
        [(name, _)] => Ok(name.clone()),
        _ => Err(fail::usage(format!(
            "daemons know repositories by name; give the name of {url} (ogee repo ls), or add it \
             first: ogee repo add NAME {url}"
        ))),
    }
}

async fn configured(context: &Context, name: &str) -> Result<RepoLocation> {
    let all = context.repositories()?;
    if let Some(local) = all.location(name) {
        return Ok(local);
    }
    let elsewhere = match joined(all.local().keys(), ", ") {
        none if none.is_empty() => "a file that describes it works too: --repo-config FILE".into(),
        names => format!("--repo-config has: {names}"),
    };
    if !context.names_cluster() {
        return Err(fail::usage(format!(
            "--repo {name} is not a URL (file:///folder or s3://bucket/prefix), and there is no \
             cluster to ask for that name; {elsewhere}"
        )));
    }
    all.find(&*context.mds()?, name).await.map_err(|error| {
        let failed = call_failed(&format!("look up repository {name}"), &error);
        let is_unknown = error.kind == MdsErrorKind::NotFound;
        if is_unknown || error.kind.passes() { failed.with_advice(&elsewhere) } else { failed }
    })
}

pub(crate) fn repo_failed(error: RepoError) -> CliError {
    let kind = match error.kind {
        RepoErrorKind::NotFound | RepoErrorKind::NoRepository | RepoErrorKind::NoStorage => {
            ErrorKind::NotFound
        }
        RepoErrorKind::Unavailable => ErrorKind::Unavailable,
        RepoErrorKind::NoSpace | RepoErrorKind::Limit => ErrorKind::NoSpace,
        RepoErrorKind::WrongKey | RepoErrorKind::Unusable | RepoErrorKind::NoCreateIfAbsent => {
            ErrorKind::Usage
        }
        RepoErrorKind::Abandoned | RepoErrorKind::RepositoryExists => ErrorKind::Conflict,
        RepoErrorKind::Corrupt | RepoErrorKind::Denied | RepoErrorKind::Failure => {
            ErrorKind::Failure
        }
    };
    let what = error.to_string();
    match error.source {
        // The S3 client puts details in nested sources; the top level prints the whole chain.
        // An `Arc` of an error implements `Error`; a `Box` does not.
        Some(source) => CliError::caused(kind, what, Arc::<dyn Error + Send + Sync>::from(source)),
        None => CliError::new(kind, what),
    }
}

pub(crate) fn transfer_failed(error: TransferError) -> CliError {
    match error {
        TransferError::Repo(e) => repo_failed(e),
        TransferError::Volume(e) => io_failed(e),
        e @ TransferError::Withdrawn => fail::conflict(e.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_needs_its_zone_and_may_be_copied_from_a_listing() {
        for text in ["2000-02-29 00:00:00Z", "2000-02-29T00:00Z", "2000-02-29T01:00:00.000+01:00"] {
            assert_eq!(past_time(text), Ok(951_782_400_000), "{text}");
        }
        for text in ["", "2000-02-29", "2000-02-29 00:00", "1970-01-01T00:00Z", "2d", "x ago"] {
            assert!(past_time(text).is_err(), "{text}");
        }
        assert!(past_time("2d ago").expect("valid") < past_time("47h ago").expect("valid"));
    }
}
