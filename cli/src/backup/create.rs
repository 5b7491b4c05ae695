//! `ogee backup create` runs [`Backup`], or leaves that to a task.
//!
//! The source must not change during the copy, so a volume named without a snapshot gets a
//! temporary one. Several such volumes are snapshotted at one consistency point. After `kill -9`
//! the MDS deletes these snapshots.

use super::repo_args::{RepoArgs, transfer_failed};
use crate::connect::Context;
use crate::error::{CliError, ErrorKind};
use crate::output::{Output, Progress, elapsed_seconds, joined};
use crate::sdk_error::call_failed;
use crate::{Result, task};
use clap::Args;
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_cli_support::lookup::stat;
use ogee_client::{Cluster, MdsClient};
use ogee_common::name::{TEMPORARY_SNAPSHOT, VolumeRef, id_text};
use ogee_common::size::{ByteLen, parse_rate};
use ogee_common::{clock, rng};
use ogee_os::signals::StopSignals;
use ogee_proto::Work;
use ogee_proto::mds::{self as m, BackupTask, GroupTask};
use ogee_snapclone::{
    Backup, BackupError, BackupId, BackupProgress, BackupReason, ExportReport, Throttle, Unguarded,
    delete_snapshot, find_snapshot, renew_snapshots, take_frozen_snapshots, take_snapshots,
};
use parking_lot::Mutex;
use serde::Serialize;

#[derive(Debug, Clone, Args)]
pub(crate) struct CreateArgs {
    /// A snapshot, or a volume's current state; several volumes are captured at the same instant
    #[arg(value_name = "VOLUME[@SNAPSHOT]", value_parser = VolumeRef::parse, required = true)]
    sources: Vec<VolumeRef>,
    /// Maximum bytes per second sent to the repository, e.g. 50MiB
    #[arg(long = "bandwidth", value_parser = parse_rate, value_name = "BYTES")]
    throttle: Option<u64>,
    /// Read all data, even if unchanged since the last backup, and store again what is damaged in
    /// the repository
    #[arg(long)]
    full: bool,
    /// Run in the background as a snapclone task; --repo must be a name (ogee repo ls)
    #[arg(long = "background")]
    detach: bool,
    #[command(flatten)]
    pub(super) repo: RepoArgs,
}

#[derive(Debug, Serialize)]
struct CreatedBackup {
    backup: BackupId,
    volume: String,
    snapshot: String,
    generation: u64,
    size_bytes: u64,
    data_bytes: u64,
    new_bytes: u64,
    stored_bytes: u64,
    new_blocks: u64,
    read_bytes: u64,
    kept_bytes: u64,
    root: String,
    seconds: f64,
}

/// Runs `ogee backup create`. If the copy of a volume fails, no backup of that volume is left.
pub(crate) async fn run(context: &Context, args: CreateArgs) -> Result<()> {
    let action = format!("back up {}", joined(&args.sources, ", "));
    create(context, args, Guests::Undisturbed).await.context(action)
}

/// Backs up the volumes of a VM, with its guest frozen if that is possible.
pub(crate) async fn back_up_vm(
    context: &Context,
    sources: Vec<VolumeRef>,
    repo: RepoArgs,
) -> Result<()> {
    let args = CreateArgs { sources, throttle: None, full: false, detach: false, repo };
    Box::pin(create(context, args, Guests::Frozen)).await
}

/// Whether running guests are frozen while the snapshots are taken.
#[derive(Debug, Clone, Copy)]
enum Guests {
    Undisturbed,
    Frozen,
}

async fn create(context: &Context, args: CreateArgs, guests: Guests) -> Result<()> {
    let mut signals = StopSignals::listen()?;
    let cluster = context.copying_cluster()?;
    if args.detach {
        return leave(context, &cluster, args).await;
    }
    let repo = args.repo.open(context).await?;
    let mds = cluster.mds();
    let (all, taken) =
        snapshots_of(context, mds, &args.sources, guests).await.map_err(backup_failed)?;
    let bars = ProgressBars { out: context.out, current: Mutex::default() };
    let backup = Backup {
        cluster: &cluster,
        repo: &repo,
        repository: &args.repo.repo,
        reason: BackupReason::Manual,
        retention: None,
        full: args.full,
        throttle: &Throttle::new(args.throttle.unwrap_or(0)),
        progress: &bars,
    };
    let copy_all = async {
        let mut reports = vec![];
        for (snapshot, given) in all.iter().zip(&args.sources) {
            let copied = copy(&backup, snapshot, &all).await;
            reports.push(if all.len() > 1 { copied.context(given.to_string()) } else { copied }?);
        }
        Ok(reports)
    };
    let done = tokio::select! {
        done = copy_all => done,
        never = renew_snapshots(mds, &taken) => match never {},
        () = signals.wait() => Err(fail::failure("interrupted; the next backup of the volume resumes from here")),
    };
    bars.finish();
    for m::Snapshot { volume, name, .. } in taken {
        if let Err(error) = delete_snapshot(mds, &id_text(volume), &name).await {
            context.out.warn(&format!("{error}; the cluster will delete it"));
        }
    }
    let reports = done?;
    match &reports[..] {
        [report] => context.out.result(report, CreatedBackup::text),
        several => {
            context.out.result(&several, |all| joined(all.iter().map(CreatedBackup::text), "\n"))
        }
    }
}

impl CreatedBackup {
    fn text(&self) -> String {
        let [size, data, read] = [self.size_bytes, self.data_bytes, self.read_bytes].map(ByteLen);
        let [new, stored] = [self.new_bytes, self.stored_bytes].map(ByteLen);
        let Self { volume, snapshot, backup, seconds, .. } = self;
        let what = format!("{size}, {data} of data, {read} read, {new} new, {stored} stored");
        format!("backed up {volume}@{snapshot} as {backup}: {what}, {seconds:.1} s")
    }
}

/// Checks that the sources exist, then submits the backup as a snapclone task.
async fn leave(context: &Context, cluster: &Cluster, mut args: CreateArgs) -> Result<()> {
    for source in &mut args.sources {
        *source = context.by_name(source.clone()).await?;
    }
    let repository = args.repo.name(context)?;
    for source in &args.sources {
        match &source.snapshot {
            Some(name) => {
                let found = find_snapshot(cluster.mds(), source.path.as_str(), name).await;
                found.map_err(backup_failed)?;
            }
            None => drop(stat(cluster.mds(), &source.path).await?),
        }
    }
    let throttle = args.throttle.unwrap_or(0);
    let full = args.full;
    let work = match &args.sources[..] {
        [VolumeRef { path, snapshot }] => Work::Backup(BackupTask {
            volume: path.to_string(),
            snapshot: snapshot.clone(),
            throttle,
            full,
            policy: None,
        }),
        several if several.iter().any(|source| source.snapshot.is_some()) => {
            let text = "--background backs up several volumes from one consistency point; omit the snapshot names, or run one command per snapshot";
            return Err(fail::usage(text));
        }
        several => {
            let volumes = several.iter().map(|source| source.path.to_string()).collect();
            Work::Group(GroupTask { volumes, throttle, full, policy: None })
        }
    };
    task::leave(context, &work, repository).await
}

/// Snapshots, at one consistency point, all sources that name no snapshot. Returns all snapshots to
/// copy, and the temporary ones among them.
async fn snapshots_of(
    context: &Context,
    mds: &MdsClient,
    sources: &[VolumeRef],
    guests: Guests,
) -> std::result::Result<(Vec<m::Snapshot>, Vec<m::Snapshot>), BackupError> {
    let mut existing = vec![];
    for VolumeRef { path, snapshot } in sources {
        existing.push(match snapshot {
            Some(name) => Some(find_snapshot(mds, path.as_str(), name).await?),
            None => None,
        });
    }
    let live = sources.iter().filter(|source| source.snapshot.is_none());
    let live: Vec<String> = live.map(ToString::to_string).collect();
    let name = format!("{TEMPORARY_SNAPSHOT}{:016x}", rng::nonzero_u64());
    let (taken, warnings) = match guests {
        Guests::Undisturbed => (take_snapshots(mds, &live, &name).await?, vec![]),
        Guests::Frozen => take_frozen_snapshots(mds, &live, &name).await?,
    };
    warnings.iter().for_each(|text| context.out.warn(text));
    let mut new = taken.iter().cloned();
    let all = existing.into_iter().filter_map(|found| found.or_else(|| new.next())).collect();
    Ok((all, taken))
}

pub(crate) fn backup_failed(error: BackupError) -> CliError {
    match error {
        BackupError::NoSnapshot { .. } => fail::not_found(error.to_string()),
        BackupError::Call { action, error } => call_failed(&action, &error),
        BackupError::Open(error) => CliError::caused(ErrorKind::Failure, "open a snapshot", error),
        BackupError::Transfer(error) => transfer_failed(error),
    }
}

/// One bar for each snapshot in turn.
struct ProgressBars {
    out: Output,
    current: Mutex<Option<Progress>>,
}

impl ProgressBars {
    fn finish(&self) {
        if let Some(bar) = self.current.lock().take() {
            bar.finish();
        }
    }
}

impl BackupProgress for ProgressBars {
    fn begin(&self, snapshot: &m::Snapshot, is_parent: bool) {
        self.finish();
        let label = if is_parent { "parent" } else { "backup" };
        *self.current.lock() = Some(Progress::new(label, snapshot.size_bytes, self.out.json));
    }

    fn advance(&self, bytes: u64) {
        if let Some(bar) = &*self.current.lock() {
            bar.advance(bytes);
        }
    }

    fn warn(&self, text: &str) {
        self.finish();
        self.out.warn(text);
    }
}

async fn copy(
    backup: &Backup<'_>,
    snapshot: &m::Snapshot,
    all: &[m::Snapshot],
) -> Result<CreatedBackup> {
    let start = clock::now();
    let ExportReport { index, new_blocks, read_bytes, kept_bytes } =
        backup.copy(snapshot, all, &Unguarded).await.map_err(backup_failed)?;
    if let Err(error) = backup.note(&index).await {
        backup.progress.warn(&error.to_string());
    }
    Ok(CreatedBackup {
        backup: index.id,
        volume: index.volume,
        snapshot: index.snapshot,
        generation: index.generation,
        size_bytes: index.size_bytes,
        data_bytes: index.data_bytes,
        new_bytes: index.new_bytes,
        stored_bytes: index.stored_bytes,
        new_blocks,
        read_bytes,
        kept_bytes,
        root: index.root,
        seconds: elapsed_seconds(start),
    })
}
