//! `ogee restore`: creates a volume from a backup, in the original cluster or another.
//!
//! The volume is named `VOLUME.restoring` until all data is verified and flushed. With `--lazy` it
//! is renamed once it references the backup and no removal of that backup is in progress.
//! `--replace` keeps the old volume under another name, so the rollback can be undone.

use super::repo_args::{RepoArgs, open_configured, repo_failed, transfer_failed};
use crate::output::{Progress, elapsed_seconds};
use crate::volume::sector_size;
use crate::{Context, Result, names, task};
use clap::Args;
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_cli_support::lookup::whole;
use ogee_cli_support::staging::{
    ReplacedVolume, VolumeSpec, create, create_on, delete_on_error, fill_with, refuse_taken,
    rename, replace_volume, volume_bytes_for,
};
use ogee_cli_support::work::unless_stopped;
use ogee_client::{Cluster, Volume};
use ogee_common::clock;
use ogee_common::name::VolumePath;
use ogee_common::size::{ByteLen, parse_bytes};
use ogee_host::open::look_up;
use ogee_os::signals::StopSignals;
use ogee_proto::Work;
use ogee_proto::mds::RestoreTask;
use ogee_proto::{MdsErrorKind, mds as m};
use ogee_snapclone::{BackupId, Index, RepoErrorKind, Repository, Throttle, parent_of, restore};
use serde::Serialize;

/// Suffix of the volume's name until the restore is complete.
const SUFFIX: &str = ".restoring";
const DEFAULT_POOL: &str = "default";

#[derive(Debug, Clone, Args)]
pub(crate) struct RestoreArgs {
    /// A prefix of the backup id, or VOLUME or VOLUME@SNAPSHOT for its newest backup
    backup: String,
    /// The new volume; missing folders are created
    #[arg(value_parser = VolumePath::parse)]
    volume: VolumePath,
    /// The pool of chunkservers that holds it [default: default, or that of the replaced volume]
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
    /// Roll a volume back: the new one inherits its name, hosts, pool, limits and trash time. The
    /// old one must not be in use; it is kept with its snapshots as VOLUME.replaced-TIME
    #[arg(long, conflicts_with_all = ["detach", "sector_size"])]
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

/// Settings of the new volume, from the arguments, the backup or the volume it replaces.
struct VolumeSettings {
    pool: String,
    sector_bytes: u32,
    limits: Option<m::VolumeLimits>,
}

impl VolumeSettings {
    fn spec<'a>(&'a self, path: &'a VolumePath, index: &Index) -> VolumeSpec<'a> {
        VolumeSpec {
            path,
            suffix: SUFFIX,
            size_bytes: volume_bytes_for(index.size_bytes, self.sector_bytes),
            pool: &self.pool,
            sector_bytes: self.sector_bytes,
            limits: self.limits,
        }
    }
}

/// Checks the target name before copying gigabytes. The final rename is the authoritative check.
async fn look_first(
    cluster: &Cluster,
    args: &RestoreArgs,
    index: &Index,
) -> Result<VolumeSettings> {
    if !args.replace {
        refuse_taken(cluster, &args.volume).await?;
        return Ok(VolumeSettings {
            pool: args.pool.as_deref().unwrap_or(DEFAULT_POOL).to_owned(),
            sector_bytes: args.sector_size.unwrap_or(index.sector_bytes),
            limits: None,
        });
    }
    let old = look_up(cluster, &whole(&args.volume)).await?;
    if old.attached {
        let why = ogee_proto::attached_text(&old.path, &old.attached_by, old.client_gone);
        let text = format!("{} is {why}", args.volume);
        return Err(fail::conflict(text).with_reason(MdsErrorKind::Attached.as_str()));
    }
    let list = cluster.mds().list_pools().await.context("list pools")?;
    Ok(VolumeSettings {
        pool: inherited_pool(args.pool.as_deref(), old.pool, &list.pools).to_owned(),
        sector_bytes: index.sector_bytes,
        limits: old.limits,
    })
}

/// The pool of a volume that replaces one in the pool with the id `old`.
fn inherited_pool<'a>(wanted: Option<&'a str>, old: u32, pools: &'a [m::Pool]) -> &'a str {
    let old = pools.iter().find(|pool| pool.id == old).map(|pool| pool.name.as_str());
    wanted.or(old).unwrap_or(DEFAULT_POOL)
}

/// Gives the volume its final name. Returns the replaced volume, if any.
async fn name_it(
    cluster: &Cluster,
    temporary: &VolumePath,
    args: &RestoreArgs,
) -> Result<Option<ReplacedVolume>> {
    if args.replace {
        let old = look_up(cluster, &whole(&args.volume)).await?;
        if old.trash_hours.is_some() {
            crate::trash::keep(cluster.mds(), temporary, old.trash_hours).await?;
        }
        if !old.labels.is_empty() {
            let client = ogee_sdk::Client::from_engine(cluster.clone());
            client.set_labels(temporary.as_str(), &old.labels, &[]).await?;
        }
        if !old.hosts.is_empty() {
            let client = ogee_sdk::Client::from_engine(cluster.clone());
            client.assign_volume(temporary.as_str(), &old.hosts, &[]).await?;
        }
        return replace_volume(cluster, temporary, &args.volume).await.map(Some);
    }
    rename(cluster, temporary, &args.volume).await.map(|()| None)
}

fn and_replaced(replaced: Option<&ReplacedVolume>) -> String {
    replaced.map(ToString::to_string).unwrap_or_default()
}

/// A failure leaves at most a `.restoring` volume, which the error mentions.
pub(crate) async fn run(context: &Context, args: RestoreArgs) -> Result<()> {
    let action = format!("restore {} as {}", args.backup, args.volume);
    act(context, args).await.context(action)
}

async fn act(context: &Context, mut args: RestoreArgs) -> Result<()> {
    args.volume = context.by_name(whole(&args.volume)).await?.path;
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
    let spec = traits.spec(&args.volume, &index);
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
    let named = name_it(&cluster, &temporary, &args).await;
    let replaced = delete_on_error(&cluster, &temporary, named).await?;
    let report = RestoreView {
        volume: args.volume.to_string(),
        backup: index.id,
        size_bytes: spec.size_bytes,
        read_bytes: report.read_bytes,
        seconds: elapsed_seconds(start),
        replaced,
    };
    context.out.result(&report, |r @ RestoreView { backup, volume, seconds, .. }| {
        let size = ByteLen(r.size_bytes);
        let read = ByteLen(r.read_bytes);
        let rest = and_replaced(r.replaced.as_ref());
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
    let spec = traits.spec(&args.volume, &index);
    let parent = parent_of(&index, &name).map_err(repo_failed)?;
    let (temporary, volume) = create_on(&cluster, &spec, parent).await?;
    let kept = keep_backup(context, &cluster, &repo, index.backup_id()).await;
    delete_on_error(&cluster, &temporary, kept).await?;
    let named = name_it(&cluster, &temporary, &args).await;
    let replaced = delete_on_error(&cluster, &temporary, named).await?;
    let path = args.volume.to_string();
    let throttle = args.throttle.unwrap_or(0);
    let task = match volume.backup.as_ref().filter(|_| !args.no_hydrate) {
        Some(parent) => task::leave_hydrate(cluster.mds(), &path, parent, throttle).await,
        None => Ok(0),
    };
    let advice = format!("the volume was created; to fill it: ogee volume hydrate {path}");
    let task = task.map_err(|e| e.with_advice(&advice))?;
    let backup = index.id;
    let size_bytes = spec.size_bytes;
    let report = LazyRestoreView { volume: path, backup, size_bytes, task, replaced };
    context.out.result(&report, |r| {
        let who = if task == 0 { "nobody".to_owned() } else { format!("task {task}") };
        let size = ByteLen(r.size_bytes);
        let before = and_replaced(r.replaced.as_ref());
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replacement_stays_in_the_pool_unless_the_user_names_another() {
        let pool = |id, name: &str| m::Pool { id, name: name.to_owned(), ..Default::default() };
        let pools = [pool(1, "default"), pool(2, "fast")];
        assert_eq!(inherited_pool(None, 2, &pools), "fast");
        assert_eq!(inherited_pool(Some("default"), 2, &pools), "default");
    }
}
