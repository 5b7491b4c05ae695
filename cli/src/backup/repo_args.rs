//! Options that select a repository, and conversion of repository errors.

use crate::error::{CliError, ErrorKind};
use crate::output::joined;
use crate::sdk_error::io_failed;
use crate::{Context, Result};
use clap::Args;
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_cli_support::shell_words;
use ogee_common::name::check_name;
use ogee_snapclone::{
    Index, RepoError, RepoErrorKind, RepoLocation, Repositories, Repository, TransferError,
};
use std::error::Error;
use std::path::PathBuf;
use std::sync::Arc;

/// Options that name a repository.
#[derive(Debug, Clone, Args)]
pub(crate) struct RepoArgs {
    /// file:///folder or s3://bucket/prefix
    #[arg(long, env = "OGEE_REPO", value_name = "URL", help_heading = "Repository")]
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
    /// Credentials file [default: AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or
    /// ~/.aws/credentials]
    #[arg(long, value_name = "FILE", help_heading = "Repository")]
    credentials: Option<PathBuf>,
    /// Profile in the credentials file
    #[arg(long, value_name = "NAME", help_heading = "Repository")]
    profile: Option<String>,
}

impl RepoArgs {
    pub(crate) async fn open(&self) -> Result<Repository> {
        self.location().open().await.map_err(|e| {
            let is_missing = e.kind == RepoErrorKind::NoRepository;
            let error = repo_failed(e);
            if is_missing {
                error.with_advice(&format!("to create a new one: ogee backup init{}", self.words()))
            } else {
                error.within(format!("open repository {}", self.repo))
            }
        })
    }

    /// Opens the repository and finds a backup by its id or its volume.
    pub(crate) async fn find(&self, backup: &str) -> Result<(Repository, Index)> {
        let repo = self.open().await?;
        let index = repo.find(backup).await.map_err(repo_failed)?;
        Ok((repo, index))
    }

    /// The options, formatted for pasting into a shell.
    fn words(&self) -> String {
        let path = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
        let options = [
            ("repo", Some(self.repo.clone())),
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

    pub(crate) fn location(&self) -> RepoLocation {
        RepoLocation {
            url: self.repo.clone(),
            key_file: self.key_file.clone(),
            endpoint: self.endpoint.clone(),
            region: self.region.clone(),
            virtual_hosts: self.virtual_hosts,
            ca: self.ca.clone(),
            credentials: self.credentials.clone(),
            profile: self.profile.clone(),
        }
    }

    /// The repository's name in snapclone's configuration. Fails if the user gave a URL or
    /// connection options.
    pub(crate) fn name(&self) -> Result<String> {
        let plain = RepoLocation { url: self.repo.clone(), ..RepoLocation::default() };
        if self.location() != plain || check_name(&self.repo).is_err() {
            let text = "with --detach or --lazy, --repo must name a repository in snapclone's configuration; omit the other repository options";
            return Err(fail::usage(text));
        }
        Ok(self.repo.clone())
    }
}

/// Opens the repository `name` of `--repo-config`. `no_config` and `unknown` begin the messages for
/// a missing file and for a name that is not in it.
pub(crate) async fn open_configured(
    context: &Context,
    name: &str,
    no_config: &str,
    unknown: &str,
) -> Result<(Repositories, Repository)> {
    let all = context.repositories()?.ok_or_else(|| fail::usage(no_config))?;
    let names = joined(all.names(), ", ");
    let unknown = || fail::usage(format!("{unknown} in the configuration, which has: {names}"));
    let repo = all.location(name).ok_or_else(unknown)?.open().await.map_err(repo_failed);
    Ok((all, repo.context(format!("open repository {name}"))?))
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
