//! `ogee repo add` and `ogee repo set`.
//!
//! Invariants: the cluster gets only settings with which this command has opened the repository. A
//! new key is in the recovery file before anything is encrypted with it, so that repeating an
//! interrupted `repo add` completes it.

use super::settings::Settings;
use super::view::RepoView;
use super::{find, list, recovery_file, require_added, stored_location};
use crate::backup::repo_args::repo_failed;
use crate::confirm::Confirm;
use crate::connect::{Context, Mds};
use crate::error::{CliError, ErrorKind};
use crate::{Result, backup, names};
use clap::Args;
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_cli_support::work::Poller;
use ogee_common::clock;
use ogee_proto::access::Role;
use ogee_proto::mds as m;
use ogee_snapclone::{RepoErrorKind, RepoLocation, Repository, Secret};
use std::path::Path;
use std::time::Duration;

/// A snapclone gives up on a server that it cannot reach after about half a minute.
const CHECKS_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Args)]
pub(crate) struct AddArgs {
    /// The name by which commands, tasks and policies will know it
    #[arg(value_parser = names::plain)]
    pub(super) name: String,
    /// s3://bucket/prefix or file:///folder. It is created if it does not exist, except with --from
    #[arg(required_unless_present = "from")]
    url: Option<String>,
    #[command(flatten)]
    settings: Settings,
    /// Do not encrypt a new repository
    #[arg(long, conflicts_with_all = ["key_file", "from"])]
    no_encryption: bool,
    /// For a new repository: 256K, 512K or 1M (the default). Smaller blocks compress about 4 %
    /// worse, but make backups of scattered changes smaller
    #[arg(long, value_name = "BYTES", value_parser = backup::block_size, conflicts_with = "from")]
    block_size: Option<u32>,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct SetArgs {
    /// The repository
    #[arg(value_parser = names::plain)]
    pub(super) name: String,
    /// Where the repository is now, after you have moved or copied it
    #[arg(long)]
    url: Option<String>,
    #[command(flatten)]
    settings: Settings,
    #[command(flatten)]
    confirm: Confirm,
}

pub(super) async fn add(context: &Context, mds: &Mds, args: AddArgs) -> Result<()> {
    let AddArgs { name, settings, .. } = &args;
    require_admin(context)?;
    if list(mds).await?.iter().any(|known| known.name == *name && known.spec.is_some()) {
        return Err(fail::conflict(format!("it exists already; see: ogee repo set {name} --help")));
    }
    let from = settings.from.as_deref().map(|path| recovery_file::read(path, name)).transpose()?;
    let mut location = from.clone().unwrap_or_else(|| RepoLocation {
        // Store the region, because the daemons do not have this command's environment.
        region: std::env::var("AWS_REGION").ok().filter(|region| !region.is_empty()),
        ..RepoLocation::default()
    });
    location.url = args.url.clone().unwrap_or(location.url);
    let is_host_local = settings.host_local == Some(true);
    let mut location = settings.apply(location, is_host_local, from.is_none()).await?;
    if !is_host_local && !args.no_encryption && location.key.is_none() {
        let interrupted = settings.save.as_deref().and_then(|it| recovery_file::earlier(it, name));
        location.key = interrupted.filter(|old| old.url == location.url).and_then(|old| old.key);
    }

    let found = find_repository(&location, from.is_some()).await?;
    let is_new = !matches!(found, Found::Repository(_));
    if is_new && !args.no_encryption && !is_encrypted(&location) {
        if is_host_local {
            return Err(fail::usage("--host-local needs --key-file FILE, or --no-encryption"));
        }
        location.key = Some(Secret::new_key());
    }
    require_saving(name, settings, &location, from.as_ref())?;
    if let Some(path) = &settings.save {
        recovery_file::write(path, name, &location).await?;
    }
    let repo = match found {
        Found::Repository(repo) => *repo,
        Found::Nothing { lacks_bucket } => create(context, &args, &location, lacks_bucket).await?,
    };
    if !is_encrypted(&location) && !args.no_encryption {
        context.out.warn("this repository exists already, and is not encrypted");
    }
    let mut access = location.for_cluster(name, repo.id());
    access.spec.get_or_insert_default().for_tenant_volumes =
        settings.for_tenant_volumes == Some(true);
    mds.add_repository(access).await.context("tell the cluster")?;
    report(context, mds, name, settings.save.as_deref(), Some(is_new)).await
}

pub(super) async fn set(context: &Context, mds: &Mds, args: SetArgs) -> Result<()> {
    let SetArgs { name, settings, .. } = &args;
    require_admin(context)?;
    let listed = require_added(find(mds, name).await?)?;
    let old = listed.spec.unwrap_or_default();
    let before = match &settings.from {
        Some(path) => recovery_file::read(path, name)?,
        // Drop the repository id, so that opening a different repository does not fail here. The
        // MDS compares the ids too, and has a better message.
        None => RepoLocation { id: None, ..stored_location(mds, name).await? },
    };
    let was_host_local = !old.key_file.is_empty() || !old.credentials_file.is_empty();
    let is_host_local = settings.host_local.unwrap_or(was_host_local);
    let url = args.url.clone().unwrap_or_else(|| before.url.clone());
    let location = RepoLocation { url, ..before.clone() };
    let location = settings.apply(location, is_host_local, false).await?;
    let repo = location.open().await.map_err(repo_failed)?;
    if location != before {
        // Credentials that may only read would make the next backups fail.
        repo.check_writable().await.map_err(repo_failed)?;
    }
    if settings.from.is_some() || location != before {
        require_saving(name, settings, &location, Some(&before))?;
    }
    if let Some(path) = &settings.save {
        recovery_file::check_writable(path, name, &location)?;
    }

    let mut access = location.for_cluster(name, repo.id());
    access.revision = listed.revision;
    access.spec.get_or_insert_default().for_tenant_volumes =
        settings.for_tenant_volumes.unwrap_or(old.for_tenant_volumes);
    let access = &access;
    let change = |confirm| async move {
        let request = m::SetRepositoryRequest { access: Some(access.clone()), confirm };
        mds.set_repository(request).await.context("tell the cluster")
    };
    args.confirm.ask_if_needed(change).await?;
    if let Some(path) = &settings.save {
        let advice = format!("the change was made; run: ogee repo show {name} --save FILE");
        recovery_file::write(path, name, &location).await.map_err(|e| e.with_advice(&advice))?;
    }
    report(context, mds, name, settings.save.as_deref(), None).await
}

/// Checks the role first, because the MDS would refuse a non-admin only after this command had
/// created the repository.
fn require_admin(context: &Context) -> Result<()> {
    match context.cluster()?.principal().filter(|who| who.role != Role::Admin) {
        None => Ok(()),
        Some(who) => {
            Err(CliError::new(ErrorKind::Denied, format!("{who} may not do this; ask an admin")))
        }
    }
}

const fn is_encrypted(location: &RepoLocation) -> bool {
    location.key.is_some() || location.key_file.is_some()
}

/// Requires `--save`, unless a restore needs no secret, or the operator has already saved the same
/// secrets (`saved`).
fn require_saving(
    name: &str,
    settings: &Settings,
    location: &RepoLocation,
    saved: Option<&RepoLocation>,
) -> Result<()> {
    let needs_secrets = is_encrypted(location) || location.s3_keys.is_some();
    if settings.save.is_some() || !needs_secrets || saved == Some(location) {
        return Ok(());
    }
    Err(fail::usage(format!(
        "once this cluster is lost, a restore needs the repository's location and keys; add \
         --save {name}.toml, and keep that file outside this site"
    )))
}

enum Found {
    Repository(Box<Repository>),
    Nothing { lacks_bucket: bool },
}

/// With `must_exist`, it is an error that the location has no repository.
async fn find_repository(location: &RepoLocation, must_exist: bool) -> Result<Found> {
    let error = match location.open().await {
        Ok(repo) => return Ok(Found::Repository(Box::new(repo))),
        Err(error) => error,
    };
    match error.kind {
        // An attacker may have overwritten or hidden the description in a versioned bucket.
        RepoErrorKind::NoRepository | RepoErrorKind::Corrupt | RepoErrorKind::WrongKey
            if must_exist =>
        {
            let original = location.open_for_maintenance().await.map_err(|_| repo_failed(error))?;
            Ok(Found::Repository(Box::new(original)))
        }
        RepoErrorKind::NoRepository => Ok(Found::Nothing { lacks_bucket: false }),
        RepoErrorKind::NoStorage if !must_exist && location.folder().is_none() => {
            Ok(Found::Nothing { lacks_bucket: true })
        }
        RepoErrorKind::WrongKey if !is_encrypted(location) => {
            Err(repo_failed(error).with_advice("use --key-file FILE, or --from RECOVERY-FILE"))
        }
        _ => Err(repo_failed(error)),
    }
}

async fn create(
    context: &Context,
    args: &AddArgs,
    location: &RepoLocation,
    lacks_bucket: bool,
) -> Result<Repository> {
    location.create_storage(lacks_bucket).await.map_err(repo_failed)?;
    if lacks_bucket {
        context.out.warn(
            "created the bucket without versioning or Object Lock, so whoever has its \
             credentials can delete the backups; see the guide: ransomware.md",
        );
    }
    location.create(args.block_size).await.map_err(repo_failed)
}

/// Waits until every snapclone has tried the new settings, and shows the result. Fails if one of
/// them cannot use the repository.
async fn report(
    context: &Context,
    mds: &Mds,
    name: &str,
    saved: Option<&Path>,
    created: Option<bool>,
) -> Result<()> {
    let began = clock::now();
    let mut listed = find(mds, name).await?;
    let mut poller = Poller::default();
    while listed.checks.iter().any(|check| !check.is_done) && began.elapsed() < CHECKS_TIMEOUT {
        poller.pause().await;
        listed = find(mds, name).await?;
    }
    let failed = listed.checks.iter().find(|it| !it.is_done || !it.error.is_empty()).cloned();
    if listed.checks.is_empty() {
        context.out.warn(
            "no snapclone runs, so no task or policy makes backups; on each storage host, run: \
             systemctl enable --now ogee-snapclone",
        );
    }
    let view = RepoView { saved: saved.map(Path::to_owned), created, ..listed.into() };
    context.out.result(&view, RepoView::text)?;
    let Some(m::RepositoryCheck { host, is_done, error, .. }) = failed else { return Ok(()) };
    let why = if is_done { &error } else { "it has not answered" };
    Err(fail::failure(format!(
        "the cluster has the settings, but the snapclone on {host} cannot use them: {why}; correct \
         that host or run ogee repo set, and check with: ogee repo show {name}"
    )))
}
