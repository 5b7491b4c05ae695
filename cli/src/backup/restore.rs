//! `ogee backup restore`: gives a new or an existing volume the content of a backup, from this
//! cluster or another. [`Restore`] is the procedure; this file adds arguments, signals and the
//! report.

use super::repo_args::{ReadArgs, repo_failed, transfer_failed};
use super::site::{self, SiteArgs};
use crate::output::{Progress, elapsed_seconds};
use crate::sdk_error::call_failed;
use crate::volume::sector_size;
use crate::{Context, Result, names, task};
use clap::Args;
use futures_util::future::BoxFuture;
use ogee_cli_support::error::{CliError, ErrorKind};
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_cli_support::lookup::whole;
use ogee_cli_support::staging::refuse_taken;
use ogee_cli_support::work::unless_stopped;
use ogee_client::OpenError;
use ogee_common::clock;
use ogee_common::name::VolumePath;
use ogee_common::size::{ByteLen, parse_rate};
use ogee_os::signals::StopSignals;
use ogee_proto::{MdsErrorKind, Work, mds as m};
use ogee_snapclone::{
    Asker, Index, NewVolume, Repository, Restore, RestoreDriver, RestoreError, RestoreMode,
    RestoreTarget, Restored, Throttle, replaceable,
};
use serde::Serialize;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

#[derive(Debug, Clone, Args)]
pub(crate) struct RestoreArgs {
    /// A prefix of the backup id; or VOLUME, VOLUME@SNAPSHOT or a disk id for its newest backup
    #[arg(required_unless_present = "all", conflicts_with = "all")]
    backup: Option<String>,
    /// The new volume; missing folders are created. With --replace, the existing one
    #[arg(value_parser = VolumePath::parse, required_unless_present = "all")]
    volume: Option<VolumePath>,
    /// The pool of chunkservers that holds it [default: default]. With --all, the pool for volumes
    /// whose own does not exist
    #[arg(long, value_parser = names::plain)]
    pub(super) pool: Option<String>,
    /// Logical sector size, 512 or 4096; cannot be changed later [default: that of the backup]
    #[arg(long, value_name = "BYTES", value_parser = sector_size, conflicts_with = "all")]
    sector_size: Option<u32>,
    /// Maximum bytes per second read from the repository, e.g. 50MiB
    #[arg(long = "bandwidth", value_parser = parse_rate, value_name = "BYTES")]
    pub(super) throttle: Option<u64>,
    /// Make the volume usable immediately: reads fetch from the backup on demand, and a task copies
    /// the rest. --repo must be a name (ogee repo ls); until the volume is complete, every client
    /// that opens it reads from the repository
    #[arg(long)]
    pub(super) lazy: bool,
    /// With --lazy: do not submit the task; see ogee volume hydrate
    #[arg(long, requires = "lazy", conflicts_with = "detach")]
    pub(super) no_hydrate: bool,
    /// Run in the background as a snapclone task; --repo must be a name (ogee repo ls)
    #[arg(long = "background", conflicts_with = "all")]
    detach: bool,
    /// Restore an existing volume in place, fetching only what differs. It must not be in use. It
    /// keeps its id, snapshots, owner and hosts, and its former content goes to the trash
    #[arg(long, conflicts_with_all = ["sector_size", "pool", "all"])]
    replace: bool,
    #[command(flatten)]
    pub(super) site: SiteArgs,
    #[command(flatten)]
    pub(super) repo: ReadArgs,
}

#[derive(Debug, Serialize)]
struct RestoreView {
    volume: String,
    backup: String,
    size_bytes: u64,
    read_bytes: u64,
    written_bytes: u64,
    seconds: f64,
    /// With `--lazy`: the id of the hydrate task; 0 if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    task: Option<u64>,
    /// Set with `--replace`.
    #[serde(flatten)]
    replaced: Option<ReplacedVolume>,
}

#[derive(Debug, Serialize)]
struct ReplacedVolume {
    /// The snapshot in the trash that holds the former content.
    undo: Option<String>,
    size_bytes_before: u64,
}

impl RestoreView {
    fn text(&self) -> String {
        let Self { backup, volume, seconds, .. } = self;
        let [size, read, written] =
            [self.size_bytes, self.read_bytes, self.written_bytes].map(ByteLen);
        let depends = format!("{volume} depends on backup {backup}: {size}");
        let done = match self.task {
            None => format!(
                "restored {backup} as {volume}: {size}, {read} read, {written} written, \
                 {seconds:.1} s"
            ),
            Some(0) => format!("{depends}; to fill it: ogee volume hydrate {volume}"),
            Some(task) => format!("{depends}; task {task} fills it"),
        };
        match self.replaced.as_ref().map(|replaced| &replaced.undo) {
            None => done,
            Some(None) => format!("{done}\nthe trash does not keep its former content"),
            Some(Some(undo)) => format!(
                "{done}\nto undo this: ogee trash restore {volume}@{undo} && \
                 ogee snapshot rollback {volume}@{undo}"
            ),
        }
    }
}

/// Drives a restore for a command. Unlike a task, a command does not record its staging volume
/// anywhere, so it cannot resume an earlier restore.
#[derive(Debug)]
struct CommandDriver {
    /// The id of the staging volume that is being filled, or 0 if there is none.
    staging: AtomicU64,
    progress: Progress,
}

impl RestoreDriver for CommandDriver {
    fn note<'a>(
        &'a self,
        volume: Option<&'a m::Volume>,
    ) -> BoxFuture<'a, std::result::Result<(), RestoreError>> {
        self.staging.store(volume.map_or(0, |volume| volume.id), Relaxed);
        Box::pin(async { Ok(()) })
    }

    fn noted(&self) -> Option<u64> {
        Some(self.staging.load(Relaxed)).filter(|id| *id != 0)
    }

    fn advance(&self, bytes: u64) {
        self.progress.advance(bytes);
    }
}

/// A failure leaves at most a `.restoring` volume, which the error mentions.
pub(crate) async fn run(context: &Context, args: RestoreArgs) -> Result<()> {
    let (Some(backup), Some(volume)) = (&args.backup, &args.volume) else {
        return Box::pin(site::run(context, &args)).await;
    };
    let done = async {
        let path =
            if args.replace { volume.clone() } else { context.by_name(whole(volume)).await?.path };
        if args.detach {
            return leave(context, &args, backup, &path).await;
        }
        Box::pin(restore_here(context, &args, backup, path)).await
    };
    done.await.context(format!("restore {backup} as {volume}"))
}

async fn restore_here(
    context: &Context,
    args: &RestoreArgs,
    backup: &str,
    path: VolumePath,
) -> Result<()> {
    let name = args.lazy.then(|| args.repo.name(context)).transpose()?;
    let cluster = context.copying_cluster()?;
    let repo = args.repo.open(context).await?;
    let asker = Asker { mds: Some(cluster.mds()), tenant: None };
    let index = repo.resolve_to_restore(backup, &asker).await.map_err(repo_failed)?;
    // A backup that is marked as damaged gets here only if the user named it by id. Warn for a lazy
    // restore, whose guest would run into the damage; a full restore finds it while copying.
    if args.lazy && repo.is_damaged(&index.key()).await.unwrap_or(false) {
        context.out.warn(&format!(
            "backup {} was found damaged, so the guest may get IO errors; see: ogee backup ls {}{}",
            index.id,
            index.disk,
            args.repo.words(context)
        ));
    }
    let mut size_bytes_before = None;
    let target = if args.replace {
        let old = replaceable(cluster.mds(), path.as_str()).await.map_err(restore_failed)?;
        size_bytes_before = Some(old.size_bytes);
        RestoreTarget::InPlace { volume: old.id }
    } else {
        let pool = args.pool.clone().unwrap_or_default();
        RestoreTarget::New(NewVolume::plain(path, pool, args.sector_size))
    };
    let rate = args.throttle.unwrap_or(0);
    let throttle = Throttle::new(rate);
    let mode = name.as_deref().map_or(RestoreMode::Eager(&throttle), |repository| {
        RestoreMode::Lazy { repository, hydrate: (!args.no_hydrate).then_some(rate) }
    });
    let progress = Progress::new("restore", index.size_bytes, context.out.json || args.lazy);
    let driver = &CommandDriver { staging: AtomicU64::new(0), progress };
    let restore = Restore { cluster: &cluster, repo: &repo, index: &index, target, mode, driver };
    let start = clock::now();
    let done = run_unless_stopped(&restore, &args.repo.repo).await;
    driver.progress.finish();
    let Restored { volume, undo, read_bytes, written_bytes, hydrate_task, warning } = done?;
    if let Some(warning) = warning {
        context.out.warn(&warning);
    }
    let view = RestoreView {
        volume: volume.path,
        backup: index.id.to_string(),
        size_bytes: volume.size_bytes,
        read_bytes,
        written_bytes,
        seconds: elapsed_seconds(start),
        task: args.lazy.then(|| hydrate_task.unwrap_or(0)),
        replaced: size_bytes_before
            .map(|size_bytes_before| ReplacedVolume { undo, size_bytes_before }),
    };
    let key = volume.key.map(|key| format!("\nit opens with key {key}")).unwrap_or_default();
    context.out.result(&view, |view| view.text() + &key)
}

/// Restores one backup with a progress bar, for a command that restores several.
pub(crate) async fn restore_eagerly(
    context: &Context,
    repo: &Repository,
    repository: &str,
    index: &Index,
    target: RestoreTarget<'_>,
) -> Result<m::Volume> {
    let cluster = &context.copying_cluster()?;
    let mode = RestoreMode::Eager(&Throttle::new(0));
    let progress = Progress::new("restore", index.size_bytes, context.out.json);
    let driver = &CommandDriver { staging: AtomicU64::new(0), progress };
    let restore = Restore { cluster, repo, index, target, mode, driver };
    let done = Box::pin(run_unless_stopped(&restore, repository)).await;
    driver.progress.finish();
    Ok(done?.volume)
}

/// Runs a restore. A signal interrupts the copy, but not the commit.
async fn run_unless_stopped(restore: &Restore<'_>, repository: &str) -> Result<Restored> {
    let mut signals = StopSignals::listen()?;
    let &Restore { cluster, repo, index, .. } = restore;
    let stage = async {
        match restore.stage().await {
            Err(error) if error.is_damage() => {
                repo.report_loss(&index.key(), cluster.mds(), repository).await;
                Err(restore_failed(error).followed_by(&index.damage_advice()))
            }
            staged => staged.map_err(restore_failed),
        }
    };
    let done = match unless_stopped(&mut signals, stage).await {
        Ok(staged) => restore.commit(staged).await.map_err(restore_failed),
        Err(error) => Err(error),
    };
    if done.is_err() && restore.driver.noted().is_some() && restore.discard().await.is_err() {
        let advice = "if it has left NAME.restoring: ogee volume rm NAME.restoring --force";
        return done.map_err(|error| error.with_advice(advice));
    }
    done
}

pub(super) fn restore_failed(error: RestoreError) -> CliError {
    let text = error.to_string();
    match error {
        RestoreError::Exists { .. }
        | RestoreError::Appeared { .. }
        | RestoreError::StagingTaken { .. } => {
            fail::conflict(text).with_reason(MdsErrorKind::AlreadyExists.as_str())
        }
        RestoreError::InUse { .. } => {
            fail::conflict(text).with_reason(MdsErrorKind::Attached.as_str())
        }
        RestoreError::StagingGone { .. } => fail::conflict(text),
        RestoreError::SectorSize { .. } | RestoreError::OtherEncryption | RestoreError::Name(_) => {
            fail::usage(text)
        }
        RestoreError::NotNoted => fail::failure(text),
        RestoreError::Call { action, error } => call_failed(&action, &error),
        RestoreError::Open(OpenError::Attach { source, .. }) => call_failed(&text, &source),
        RestoreError::Open(error) => CliError::caused(ErrorKind::Failure, "open a volume", error),
        RestoreError::Transfer(error) => transfer_failed(error),
    }
}

/// Submits the restore as a snapclone task.
async fn leave(
    context: &Context,
    args: &RestoreArgs,
    backup: &str,
    path: &VolumePath,
) -> Result<()> {
    let repository = args.repo.name(context)?;
    let cluster = context.cluster()?;
    if args.replace {
        replaceable(cluster.mds(), path.as_str()).await.map_err(restore_failed)?;
    } else {
        refuse_taken(&cluster, path).await?;
    }
    let work = Work::Restore(m::RestoreTask {
        backup: backup.to_owned(),
        volume: path.to_string(),
        tenant: None,
        pool: args.pool.clone().unwrap_or_default(),
        sector_bytes: args.sector_size.unwrap_or(0),
        throttle: args.throttle.unwrap_or(0),
        lazy: args.lazy,
        replace: args.replace,
        as_of_unix_ms: args.repo.as_of,
    });
    task::leave(context, &work, repository).await
}
