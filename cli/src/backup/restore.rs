//! `ogee restore`: creates a volume from a backup, in the original cluster or another.
//!
//! The volume is named `VOLUME.restoring` until all data is verified and flushed. With `--lazy` it
//! is renamed once it references the backup and no removal of that backup is in progress.
//! `--replace` keeps the old volume under another name, so the rollback can be undone.

use super::place::{RepoArgs, repo_failed, transfer_failed};
use crate::connect::{COMMAND_IO_TIMEOUT, Context};
use crate::error::CliError;
use crate::open::{close_volume, look_up, open_volume};
use crate::output::{Progress, elapsed_ms};
use crate::signals::StopSignals;
use crate::volume::sector_size;
use crate::{names, task};
use clap::Args;
use ogee_client::{Cluster, OpenMode};
use ogee_common::clock;
use ogee_common::limits::{PAGE_BYTES, SECTOR_BYTES, VOLUME_BYTES_MIN};
use ogee_common::name::{VolumePath, VolumeRef};
use ogee_common::size::{ByteLen, parse_bytes};
use ogee_host::fail::{self, Doing};
use ogee_host::half_made::{
    ReplacedVolume, VolumeSpec, create, create_on, refuse_taken, rename, take_back, take_place,
};
use ogee_proto::{MdsErrorKind, mds as m};
use ogee_snapclone::service::{RestoreTask, Work};
use ogee_snapclone::{Index, Repository, RestoreReport, Throttle, parent_of, restore};
use serde::Serialize;

/// Suffix of the volume's name until the restore is complete.
const SUFFIX: &str = ".restoring";
const DEFAULT_POOL: &str = "default";

/// Arguments of `ogee restore`.
#[derive(Debug, Clone, Args)]
pub(crate) struct RestoreArgs {
    /// A prefix of the backup id, or VOLUME or VOLUME@SNAPSHOT for its newest backup
    backup: String,
    /// The new volume; missing folders are created
    #[arg(value_parser = VolumePath::parse)]
    volume: VolumePath,
    /// The owner, who may delete the volume
    #[arg(long, value_parser = names::plain)]
    owner: Option<String>,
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
    /// Roll a volume back: the new one inherits its name, owner, pool, limits and trash time. The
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
    owner: Option<String>,
    pool: String,
    sector_bytes: u32,
    limits: Option<m::VolumeLimits>,
}

/// Checks the target name before copying gigabytes. The final rename is the authoritative check.
async fn look_first(
    cluster: &Cluster,
    args: &RestoreArgs,
    index: &Index,
) -> Result<VolumeSettings, CliError> {
    if !args.replace {
        refuse_taken(cluster, &args.volume).await?;
        return Ok(VolumeSettings {
            owner: args.owner.clone(),
            pool: args.pool.as_deref().unwrap_or(DEFAULT_POOL).to_owned(),
            sector_bytes: args.sector_size.or(index.sector_bytes).unwrap_or(SECTOR_BYTES),
            limits: None,
        });
    }
    let old = look_up(cluster, &VolumeRef { path: args.volume.clone(), snapshot: None }).await?;
    if old.attached {
        let text =
            format!("{} is in use by {}; stop that client first", args.volume, old.attached_by);
        return Err(fail::conflict(text).with_reason(MdsErrorKind::Attached.as_str()));
    }
    let owner = args.owner.clone().or(Some(old.owner).filter(|owner| !owner.is_empty()));
    let list = cluster.mds().list_pools().await.doing("list pools")?;
    Ok(VolumeSettings {
        owner,
        pool: inherited_pool(args.pool.as_deref(), old.pool, &list.pools).to_owned(),
        sector_bytes: index.sector_bytes.unwrap_or(old.sector_bytes.max(SECTOR_BYTES)),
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
) -> Result<Option<ReplacedVolume>, CliError> {
    if args.replace {
        let old =
            look_up(cluster, &VolumeRef { path: args.volume.clone(), snapshot: None }).await?;
        if old.trash_hours.is_some() {
            crate::trash::keep(cluster.mds(), temporary, old.trash_hours).await?;
        }
        return take_place(cluster, temporary, &args.volume).await.map(Some);
    }
    rename(cluster, temporary, &args.volume).await.map(|()| None)
}

fn and_replaced(replaced: Option<&ReplacedVolume>) -> String {
    replaced.map(ToString::to_string).unwrap_or_default()
}

/// Runs `ogee restore`. A failure leaves at most a `.restoring` volume, which the error mentions.
pub(crate) async fn run(context: &Context, args: RestoreArgs) -> Result<(), CliError> {
    let doing = format!("restore {} as {}", args.backup, args.volume);
    act(context, args).await.doing(doing)
}

async fn act(context: &Context, args: RestoreArgs) -> Result<(), CliError> {
    if args.detach {
        return leave(context, args).await;
    }
    if args.lazy {
        return lazily(context, args).await;
    }
    let mut signals = StopSignals::listen()?;
    let repo = args.repo.open().await?;
    let index = repo.find(&args.backup).await.map_err(repo_failed)?;
    let cluster = context.copying_cluster()?;
    let traits = look_first(&cluster, &args, &index).await?;
    let start = clock::now();
    let size_bytes = index.size_bytes.next_multiple_of(u64::from(PAGE_BYTES)).max(VOLUME_BYTES_MIN);
    let wish = VolumeSpec {
        path: &args.volume,
        suffix: SUFFIX,
        size_bytes,
        owner: traits.owner.as_deref(),
        pool: &traits.pool,
        sector_bytes: traits.sector_bytes,
        limits: traits.limits,
    };
    let temporary = create(&cluster, &wish).await?;
    let throttle = Throttle::new(args.throttle.unwrap_or(0));
    let progress = Progress::new("restore", index.size_bytes, context.out.is_json());
    let filled = tokio::select! {
        filled = fill(&cluster, &temporary, (&repo, &index), &throttle, &progress) => filled,
        () = signals.wait() => Err(fail::interrupted()),
    };
    progress.finish();
    let named = match filled {
        Ok(report) => name_it(&cluster, &temporary, &args).await.map(|replaced| (report, replaced)),
        Err(e) => Err(e),
    };
    let (report, replaced) = match named {
        Ok(named) => named,
        Err(e) => return Err(take_back(&cluster, &temporary, e).await),
    };
    let report = RestoreView {
        volume: args.volume.to_string(),
        backup: index.id,
        size_bytes,
        read_bytes: report.read_bytes,
        seconds: elapsed_ms(start) / 1000.0,
        replaced,
    };
    context.out.result(&report, |r| {
        let rest = and_replaced(r.replaced.as_ref());
        format!(
            "restored {} as {}: {}, {} read, {:.1} s{rest}",
            r.backup,
            r.volume,
            ByteLen(r.size_bytes),
            ByteLen(r.read_bytes),
            r.seconds
        )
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
async fn lazily(context: &Context, args: RestoreArgs) -> Result<(), CliError> {
    let name = args.repo.name()?;
    let usage = |text: String| fail::usage(text);
    let all = context.repositories()?.ok_or_else(|| {
        usage(
            "with --lazy name the configuration of the repositories: --repo-config FILE".to_owned(),
        )
    })?;
    let place = all.place(&name).ok_or_else(|| {
        let names = all.names().collect::<Vec<_>>().join(", ");
        usage(format!("with --lazy --repo is the name of a repository in the configuration, which has: {names}"))
    })?;
    let repo =
        place.open().await.map_err(|e| repo_failed(e).within(format!("open repository {name}")))?;
    let index = repo.find(&args.backup).await.map_err(repo_failed)?;
    let cluster = context.cluster(Some(COMMAND_IO_TIMEOUT))?;
    let traits = look_first(&cluster, &args, &index).await?;
    let size_bytes = index.size_bytes.next_multiple_of(u64::from(PAGE_BYTES)).max(VOLUME_BYTES_MIN);
    let wish = VolumeSpec {
        path: &args.volume,
        suffix: SUFFIX,
        size_bytes,
        owner: traits.owner.as_deref(),
        pool: &traits.pool,
        sector_bytes: traits.sector_bytes,
        limits: traits.limits,
    };
    let parent = parent_of(&index, &name).map_err(repo_failed)?;
    let (temporary, volume) = create_on(&cluster, &wish, parent).await?;
    // A concurrent `backup rm` may have checked for dependent volumes before ours existed. If so,
    // it left a record or a mark in the repository.
    let kept = repo.refuse_removed(index.backup_id()).await.map_err(repo_failed);
    let named = match kept {
        Ok(()) => name_it(&cluster, &temporary, &args).await,
        Err(refused) => Err(refused),
    };
    let replaced = match named {
        Ok(replaced) => replaced,
        Err(e) => return Err(take_back(&cluster, &temporary, e).await),
    };
    let path = args.volume.to_string();
    let task = match volume.backup.as_ref().filter(|_| !args.no_hydrate) {
        Some(parent) => {
            task::leave_hydrate(cluster.mds(), &path, parent, args.throttle.unwrap_or(0))
                .await
                .map_err(|e| {
                    e.with_advice(&format!(
                        "the volume is there; have it filled: ogee volume hydrate {path}"
                    ))
                })?
        }
        None => 0,
    };
    let report = LazyRestoreView { volume: path, backup: index.id, size_bytes, task, replaced };
    context.out.result(&report, |r| {
        let rest = if r.task == 0 {
            "nobody fills it".to_owned()
        } else {
            format!("task {} fills it", r.task)
        };
        let before = and_replaced(r.replaced.as_ref());
        format!(
            "{} stands on backup {}: {}; {rest}{before}",
            r.volume,
            r.backup,
            ByteLen(r.size_bytes)
        )
    })
}

/// Submits the restore as a snapclone task.
async fn leave(context: &Context, args: RestoreArgs) -> Result<(), CliError> {
    let repository = args.repo.name()?;
    refuse_taken(&context.cluster(Some(COMMAND_IO_TIMEOUT))?, &args.volume).await?;
    let work = Work::Restore(RestoreTask {
        backup: args.backup,
        volume: args.volume.to_string(),
        owner: args.owner.unwrap_or_default(),
        pool: args.pool.unwrap_or_else(|| DEFAULT_POOL.to_owned()),
        sector_bytes: args.sector_size.unwrap_or(0),
        throttle: args.throttle.unwrap_or(0),
    });
    task::leave(context, &work, repository).await
}

/// Attaches, copies, flushes and detaches.
async fn fill(
    cluster: &Cluster,
    path: &VolumePath,
    (repo, index): (&Repository, &Index),
    throttle: &Throttle,
    progress: &Progress,
) -> Result<RestoreReport, CliError> {
    let name = VolumeRef { path: path.clone(), snapshot: None };
    let volume = open_volume(cluster, &name, OpenMode::ReadWrite { steal: false }).await?;
    let copied =
        Box::pin(restore(repo, index, &volume, throttle, |bytes| progress.advance(bytes))).await;
    let closed = close_volume(&volume).await;
    let report = copied.map_err(transfer_failed)?;
    closed?;
    Ok(report)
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
