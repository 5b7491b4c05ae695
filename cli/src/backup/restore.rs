//! `ogee restore`: creates a volume from a backup, in the original cluster or another.
//!
//! The volume is named `VOLUME.restoring` until all data is verified and flushed. With `--lazy` it
//! is renamed once it references the backup and no removal of that backup is in progress.
//! `--replace` then gives that content to the existing volume, in one step like a rollback.

use super::repo_args::{RepoArgs, open_configured, repo_failed, transfer_failed};
use crate::output::{Progress, elapsed_seconds};
use crate::volume::sector_size;
use crate::{Context, Result, names, task};
use clap::Args;
use ogee_cli_support::fail::{self, ErrorContext, OrError};
use ogee_cli_support::lookup::{FoundVolume, whole};
use ogee_cli_support::staging::{
    VolumeSpec, create, create_on, delete_on_error, fill_with, refuse_taken, rename,
    volume_bytes_for,
};
use ogee_cli_support::work::unless_stopped;
use ogee_client::{Cluster, Volume};
use ogee_common::clock;
use ogee_common::name::{VolumePath, id_text};
use ogee_common::size::{ByteLen, parse_bytes};
use ogee_host::open::look_up;
use ogee_os::signals::StopSignals;
use ogee_proto::Work;
use ogee_proto::mds::RestoreTask;
use ogee_proto::{MdsErrorKind, mds as m};
use ogee_snapclone::{BackupId, Index, RepoErrorKind, Repository, Throttle, parent_of, restore};
use serde::Serialize;

/// Suffix of the volume's name until the restore is complete.
/// A recovery of the metadata knows it too.
const SUFFIX: &str = ".restoring";
const DEFAULT_POOL: &str = "default";

#[derive(Debug, Clone, Args)]
pub(crate) struct RestoreArgs {
    /// A prefix of the backup id, or VOLUME or VOLUME@SNAPSHOT for its newest backup
    backup: String,
    /// The new volume; missing folders are created
    #[arg(value_parser = VolumePath::parse)]
    volume: VolumePath,
    /// The pool of chunkservers that holds it [default: default]
    #[arg(long, value_parser = names::plain)]
    pool: Option<String>,
    /// Logical sector size, 512 or 4096; cannot be changed later [default: that of the backup]
    #[arg(long, value_name = "BYTES", value_parser = sector_size)]
    sector_size: Option<u32>,
    /// Maximum bytes per second read from the repository, e.g. 50MiB
    #[arg(long, value_parser = parse_bytes, value_name = "BYTES")]
    throttle: Option<u64>,
    /// Make the volume usable immediately: reads fetch from the backup on demand, and a task copies
    /// the rest. --repo is the repository's name in --repo-config; until the volume is complete,
    /// every client that opens it needs that name in its configuration
    #[arg(long, conflicts_with = "detach")]
    lazy: bool,
    /// With --lazy: do not submit the task; see ogee volume hydrate
    #[arg(long, requires = "lazy")]
    no_hydrate: bool,
    /// Run in the background as a snapclone task; --repo names a repository in its configuration
    #[arg(long)]
    detach: bool,
    /// Roll an existing volume back to the backup. It must not be in use. It keeps its id,
    /// snapshots, owner, hosts and schedules, and its former content goes to the trash
    #[arg(long, conflicts_with_all = ["detach", "sector_size", "pool"])]
    replace: bool,
    #[command(flatten)]
    repo: RepoArgs,
}

#[derive(Debug, Serialize)]
struct RestoreView {
    volume: String,
    backup: String,
    size_bytes: u64,
    read_bytes: u64,
    seconds: f64,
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

/// Settings of the new volume, from the arguments, the backup or the volume it replaces.
struct VolumeSettings {
    path: VolumePath,
    pool: String,
    sector_bytes: u32,
    replaces: Option<m::Volume>,
}

impl VolumeSettings {
    fn spec(&self, index: &Index) -> VolumeSpec<'_> {
        VolumeSpec {
            path: &self.path,
            suffix: SUFFIX,
            size_bytes: volume_bytes_for(index.size_bytes, self.sector_bytes),
            pool: &self.pool,
            sector_bytes: self.sector_bytes,
        }
    }
}

/// Checks the target name before copying gigabytes. The last step is the authoritative check.
async fn look_first(
    cluster: &Cluster,
    args: &RestoreArgs,
    index: &Index,
) -> Result<VolumeSettings> {
    if !args.replace {
        refuse_taken(cluster, &args.volume).await?;
        return Ok(VolumeSettings {
            path: args.volume.clone(),
            pool: args.pool.as_deref().unwrap_or(DEFAULT_POOL).to_owned(),
            sector_bytes: args.sector_size.unwrap_or(index.sector_bytes),
            replaces: None,
        });
    }
    let old = look_up(cluster, &whole(&args.volume)).await?;
    if let Some(m::Migration { to, .. }) = &old.migration {
        let text = format!("the guest of {} is migrating to {to}; shut it down first", old.path);
        return Err(fail::conflict(text).with_reason(MdsErrorKind::Attached.as_str()));
    }
    if old.attached {
        let by = match old.owner.as_ref().and_then(m::Owner::parsed) {
            Some(owner) => format!("{} and belongs to {owner}", old.attached_by),
            None => old.attached_by,
        };
        let why = ogee_proto::attached_text(&old.path, &by, old.client_gone);
        let text = format!("{} is {why}", args.volume);
        return Err(fail::conflict(text).with_reason(MdsErrorKind::Attached.as_str()));
    }
    let is_own =
        index.volume_id == old.id && index.cluster.starts_with(&format!("{:016x}", old.cluster));
    if !is_own && args.backup.split('@').next() == Some(old.path.as_str()) {
        return Err(fail::conflict(format!(
            "the newest such backup, {}, is of another volume with this name; give the id of the \
             backup that you mean; see: ogee backup ls",
            index.id
        )));
    }
    if old.sector_bytes != index.sector_bytes {
        return Err(fail::usage(format!(
            "the backup has sectors of {} bytes, and the volume of {}; restore it under a new \
             name, without --replace",
            index.sector_bytes, old.sector_bytes
        )));
    }
    Ok(VolumeSettings {
        path: VolumePath::parse(&old.path).or_failure(old.path.clone())?,
        pool: old.pool_name.clone(),
        sector_bytes: old.sector_bytes,
        replaces: Some(old),
    })
}

/// Gives the staged volume its final name, or its content to the volume that it is for. Returns the
/// path that has the content now.
async fn put_in_place(
    cluster: &Cluster,
    staged: &FoundVolume,
    settings: &VolumeSettings,
    index: &Index,
) -> Result<(String, Option<ReplacedVolume>)> {
    let Some(old) = &settings.replaces else {
        rename(cluster, staged, &settings.path).await?;
        return Ok((settings.path.to_string(), None));
    };
    let request = m::ReplaceContentRequest {
        path: id_text(old.id),
        source: staged.id.to_string(),
        name: format!("backup-{}", index.id),
    };
    let done = cluster.mds().replace_content(request).await.context("replace its content")?;
    let replaced = ReplacedVolume { undo: done.undo, size_bytes_before: old.size_bytes };
    Ok((done.volume.unwrap_or_default().path, Some(replaced)))
}

fn how_to_undo(path: &str, replaced: Option<&ReplacedVolume>) -> String {
    match replaced.map(|replaced| &replaced.undo) {
        None => String::new(),
        Some(None) => "\nthe trash does not keep its former content".to_owned(),
        Some(Some(undo)) => {
            format!(
                "\nto undo this: ogee trash restore {path}@{undo} && ogee rollback {path}@{undo}"
            )
        }
    }
}

/// A failure leaves at most a `.restoring` volume, which the error mentions.
pub(crate) async fn run(context: &Context, args: RestoreArgs) -> Result<()> {
    let action = format!("restore {} as {}", args.backup, args.volume);
    act(context, args).await.context(action)
}

async fn act(context: &Context, mut args: RestoreArgs) -> Result<()> {
    if !args.replace {
        args.volume = context.by_name(whole(&args.volume)).await?.path;
    }
    if args.detach {
        return leave(context, args).await;
    }
    if args.lazy {
        return lazily(context, args).await;
    }
    let mut signals = StopSignals::listen()?;
    let (repo, index) = args.repo.find(context, &args.backup).await?;
    let cluster = context.copying_cluster()?;
    let traits = look_first(&cluster, &args, &index).await?;
    let start = clock::now();
    let spec = traits.spec(&index);
    let temporary = create(&cluster, &spec).await?;
    let throttle = Throttle::new(args.throttle.unwrap_or(0));
    let progress = Progress::new("restore", index.size_bytes, context.out.json);
    let copy = async |volume: &Volume| {
        let advance = |bytes| progress.advance(bytes);
        restore(&repo, &index, volume, &throttle, advance).await.map_err(transfer_failed)
    };
    let filled = unless_stopped(&mut signals, fill_with(&cluster, &temporary, copy)).await;
    progress.finish();
    let report = delete_on_error(&cluster, &temporary, filled).await?;
    let named = put_in_place(&cluster, &temporary, &traits, &index).await;
    let (path, replaced) = delete_on_error(&cluster, &temporary, named).await?;
    let report = RestoreView {
        volume: path,
        backup: index.id,
        size_bytes: spec.size_bytes,
        read_bytes: report.read_bytes,
        seconds: elapsed_seconds(start),
        replaced,
    };
    context.out.result(&report, |r @ RestoreView { backup, volume, seconds, .. }| {
        let size = ByteLen(r.size_bytes);
        let read = ByteLen(r.read_bytes);
        let rest = how_to_undo(&r.volume, r.replaced.as_ref());
        format!("restored {backup} as {volume}: {size}, {read} read, {seconds:.1} s{rest}")
    })
}

#[derive(Debug, Serialize)]
struct LazyRestoreView {
    volume: String,
    backup: String,
    size_bytes: u64,
    /// Id of the hydrate task; 0 if there is none.
    task: u64,
    /// Set with `--replace`.
    #[serde(flatten)]
    replaced: Option<ReplacedVolume>,
}

/// Creates a volume on top of the backup and submits a task to hydrate it.
async fn lazily(context: &Context, args: RestoreArgs) -> Result<()> {
    let name = args.repo.name(context)?;
    let (_, repo) = open_configured(context, &name).await?;
    let index = repo.find(&args.backup).await.map_err(repo_failed)?;
    let cluster = context.cluster()?;
    let traits = look_first(&cluster, &args, &index).await?;
    let spec = traits.spec(&index);
    let parent = parent_of(&index, &name).map_err(repo_failed)?;
    let volume = create_on(&cluster, &spec, parent).await?;
    let temporary = FoundVolume::from(&volume);
    let kept = keep_backup(context, &cluster, &repo, index.backup_id()).await;
    delete_on_error(&cluster, &temporary, kept).await?;
    let named = put_in_place(&cluster, &temporary, &traits, &index).await;
    let (path, replaced) = delete_on_error(&cluster, &temporary, named).await?;
    let throttle = args.throttle.unwrap_or(0);
    let task = match volume.backup.as_ref().filter(|_| !args.no_hydrate) {
        Some(parent) => task::leave_hydrate(cluster.mds(), &path, parent, throttle).await,
        None => Ok(0),
    };
    let advice = format!("the volume is usable; to fill it: ogee volume hydrate {path}");
    let task = task.map_err(|e| e.with_advice(&advice))?;
    let backup = index.id;
    let size_bytes = spec.size_bytes;
    let report = LazyRestoreView { volume: path, backup, size_bytes, task, replaced };
    context.out.result(&report, |r| {
        let who = if task == 0 { "nobody".to_owned() } else { format!("task {task}") };
        let size = ByteLen(r.size_bytes);
        let before = how_to_undo(&r.volume, r.replaced.as_ref());
        format!("{} depends on backup {}: {size}; {who} fills it{before}", r.volume, r.backup)
    })
}

/// Protects the backup below a new volume from removal.
async fn keep_backup(
    context: &Context,
    cluster: &Cluster,
    repo: &Repository,
    id: BackupId,
) -> Result<()> {
    use RepoErrorKind::{Denied, NoCreateIfAbsent, NoSpace};
    let status = cluster.mds().cluster_status().await.context("get the cluster status")?;
    match repo.pin(id, &status.cluster).await {
        // After a disaster, a repository that can only be read must be enough.
        Err(e) if matches!(e.kind, Denied | NoCreateIfAbsent | NoSpace) => {
            let risk = format!("other clusters can remove backup {id} while the volume needs it");
            context.out.warn(&repo_failed(e).within(risk).chain());
        }
        pinned => pinned.map_err(repo_failed)?,
    }
    // A concurrent `backup rm` may have checked for dependent volumes before ours existed. If so,
    // it left a record or a mark in the repository.
    repo.refuse_removed(id).await.map_err(repo_failed)
}

/// Submits the restore as a snapclone task.
async fn leave(context: &Context, args: RestoreArgs) -> Result<()> {
    let repository = args.repo.name(context)?;
    refuse_taken(&context.cluster()?, &args.volume).await?;
    let work = Work::Restore(RestoreTask {
        backup: args.backup,
        volume: args.volume.to_string(),
        tenant: None,
        pool: args.pool.unwrap_or_else(|| DEFAULT_POOL.to_owned()),
        sector_bytes: args.sector_size.unwrap_or(0),
        throttle: args.throttle.unwrap_or(0),
    });
    task::leave(context, &work, repository).await
}
