//! `ogee backup create`.
//!
//! The source must not change during the copy, so a volume named without a snapshot gets a
//! temporary one. Several such volumes are snapshotted at one consistency point. After `kill -9`
//! these snapshots (named `backup-*`) remain until the user deletes them.

use super::repo_args::{RepoArgs, transfer_failed};
use crate::connect::{Context, end_reading};
use crate::open::open_volume;
use crate::output::{Progress, elapsed_seconds, joined};
use crate::sdk_error::call_failed;
use crate::{Result, task};
use clap::Args;
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_cli_support::lookup::{by_id, snapshots, stat};
use ogee_client::{BlockDevice, Cluster, OpenMode};
use ogee_common::name::{VolumeRef, id_text, parse_id};
use ogee_common::size::{ByteLen, parse_bytes};
use ogee_common::{clock, rng};
use ogee_os::signals::StopSignals;
use ogee_proto::Work;
use ogee_proto::mds::{self as m, BackupTask, GroupTask};
use ogee_snapclone::service::is_reserved_snapshot;
use ogee_snapclone::{ExportReport, Repository, Source, Throttle, export};
use serde::Serialize;

#[derive(Debug, Clone, Args)]
pub(crate) struct CreateArgs {
    /// A snapshot, or a volume's current state; several volumes are captured at the same instant
    #[arg(value_name = "VOLUME[@SNAPSHOT]", value_parser = VolumeRef::parse, required = true)]
    sources: Vec<VolumeRef>,
    /// Maximum bytes per second sent to the repository, e.g. 50MiB
    #[arg(long, value_parser = parse_bytes, value_name = "BYTES")]
    throttle: Option<u64>,
    /// Read all data, even if unchanged since the last backup, and store again what is damaged in
    /// the repository
    #[arg(long)]
    full: bool,
    /// Run in the background as a snapclone task; --repo names a repository in its configuration
    #[arg(long)]
    detach: bool,
    #[command(flatten)]
    repo: RepoArgs,
}

#[derive(Debug, Serialize)]
struct CreatedBackup {
    backup: String,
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

/// A failed copy leaves no backup of that volume.
pub(crate) async fn run(context: &Context, args: CreateArgs) -> Result<()> {
    let action = format!("back up {}", joined(&args.sources, ", "));
    create(context, args).await.context(action)
}

async fn create(context: &Context, args: CreateArgs) -> Result<()> {
    let mut signals = StopSignals::listen()?;
    let cluster = context.copying_cluster()?;
    if args.detach {
        return leave(context, &cluster, args).await;
    }
    let repo = args.repo.open(context).await?;
    let (names, taken) = snapshots_of(&cluster, &args.sources).await?;
    let throttle = Throttle::new(args.throttle.unwrap_or(0));
    let copy_all = async {
        let mut reports = vec![];
        for (name, given) in names.iter().zip(&args.sources) {
            let copied = copy(context, &cluster, &repo, name, (&args, &throttle)).await;
            reports.push(if names.len() > 1 { copied.context(given.to_string()) } else { copied }?);
        }
        Ok(reports)
    };
    let done = tokio::select! {
        done = copy_all => done,
        () = signals.wait() => Err(fail::failure("interrupted; the next backup of the volume resumes from here")),
    };
    // By id, because a volume may have been renamed or deleted meanwhile.
    for m::Snapshot { volume, name: snapshot, .. } in taken {
        let path = id_text(volume);
        let name = format!("{path}@{snapshot}");
        let request = m::DeleteSnapshotRequest { path, name: snapshot };
        let gone = match cluster.mds().delete_snapshot(request.clone()).await {
            // An operator may not delete for good.
            Err(e) if e.kind == ogee_proto::MdsErrorKind::Denied => {
                cluster.mds().trash_snapshot(request).await.map(drop)
            }
            gone => gone,
        };
        if let Err(e) = gone {
            context.out.warn(&call_failed(&format!("delete snapshot {name}"), &e).chain());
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
        match source.snapshot {
            Some(_) => drop(find(cluster, source).await?),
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
            keep: None,
            reserved_snapshot: snapshot.as_deref().is_some_and(is_reserved_snapshot),
        }),
        several if several.iter().any(|source| source.snapshot.is_some()) => {
            let text = "--detach backs up several volumes from one consistency point; omit the snapshot names, or run one command per snapshot";
            return Err(fail::usage(text));
        }
        several => {
            let volumes = several.iter().map(|source| source.path.to_string()).collect();
            Work::Group(GroupTask { volumes, group: String::new(), throttle, full, keep: None })
        }
    };
    task::leave(context, &work, repository).await
}

/// Snapshots, at one consistency point, all sources that name no snapshot. Returns all snapshots to
/// copy, by id, and the temporary ones among them.
async fn snapshots_of(
    cluster: &Cluster,
    sources: &[VolumeRef],
) -> Result<(Vec<VolumeRef>, Vec<m::Snapshot>)> {
    let mut existing = vec![];
    for source in sources {
        existing.push(match source.snapshot {
            Some(_) => Some(find(cluster, source).await?),
            None => None,
        });
    }
    let name = format!("backup-{:016x}", rng::nonzero_u64());
    let named =
        |source: &VolumeRef| VolumeRef { path: source.path.clone(), snapshot: Some(name.clone()) };
    let taken: Vec<VolumeRef> =
        sources.iter().filter(|source| source.snapshot.is_none()).map(named).collect();
    let request =
        |of: &VolumeRef| m::CreateSnapshotRequest { path: of.path.to_string(), name: name.clone() };
    let made = match &taken[..] {
        [] => Ok(vec![]),
        [one] => cluster.mds().create_snapshot(request(one)).await.map(|made| vec![made]),
        several => {
            let group =
                m::CreateSnapshotGroupRequest { members: several.iter().map(request).collect() };
            cluster.mds().create_snapshot_group(group).await.map(|made| made.snapshots)
        }
    };
    let made = made.context(format!("create snapshot {}", joined(&taken, ", ")))?;
    let mut new = made.iter();
    let all = existing.iter().filter_map(|found| found.as_ref().or_else(|| new.next()));
    let all = all.map(|one| VolumeRef { path: by_id(one.volume), snapshot: Some(id_text(one.id)) });
    Ok((all.collect(), made))
}

/// Looks up a snapshot, by name or by id.
async fn find(cluster: &Cluster, wanted: &VolumeRef) -> Result<m::Snapshot> {
    let name = wanted.snapshot.as_deref().unwrap_or_default();
    let volume = wanted.path.as_str();
    let all = snapshots(cluster.mds(), &wanted.path).await?;
    let found = all.into_iter().find(|one| one.name == name || Some(one.id) == parse_id(name));
    found.ok_or_else(|| {
        fail::not_found(format!("there is no snapshot {name:?} of volume {volume:?}"))
    })
}

async fn copy(
    context: &Context,
    cluster: &Cluster,
    repo: &Repository,
    name: &VolumeRef,
    (args, throttle): (&CreateArgs, &Throttle),
) -> Result<CreatedBackup> {
    let start = clock::now();
    let status = cluster.mds().cluster_status().await.context("get the cluster status")?;
    let found = find(cluster, name).await?;
    let volume = open_volume(cluster, name, OpenMode::ReadOnly).await?;
    let source = Source {
        cluster: hex::encode(&status.cluster),
        volume_id: volume.attach_info().volume.0,
        volume: found.volume_path,
        snapshot: found.name,
        snapshot_unix_ms: found.created_unix_ms,
        positions: volume.positions(),
        full: args.full,
    };
    let progress = Progress::new("backup", volume.info().size_bytes, context.out.json);
    let copied =
        Box::pin(export(repo, &volume, source, throttle, |bytes| progress.advance(bytes))).await;
    end_reading(context, &volume, &progress).await;
    let ExportReport { index, new_blocks, read_bytes, kept_bytes } =
        copied.map_err(transfer_failed)?;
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
