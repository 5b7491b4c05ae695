//! `ogee snapshot`, `ogee volume clone` and `ogee snapshot rollback`: one metadata transaction
//! each, whatever the size.

use crate::encrypted_copy::EncryptedCopy;
use crate::labels::{self, LabelArgs};
use crate::names::{self, SnapshotRef};
use crate::output::{counted, date, elapsed_ms, joined, or_dash, table};
use crate::trash::how_to_restore;
use crate::volume::volume_size;
use crate::{Context, Result};
use clap::{Args, Subcommand};
use ogee_cli_support::fail;
use ogee_common::clock;
use ogee_common::name::{VolumePath, VolumeRef};
use ogee_common::size::ByteLen;
use ogee_proto::mds::Consistency;
use ogee_sdk::{
    CloneOptions, DeleteOptions, Labels, RollbackOptions, Selector, SnapshotInfo, VolumeInfo,
};
use serde::Serialize;

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Take a consistent snapshot, even during writes; several volumes are captured at one instant
    #[command(
        after_help = "Examples:\n  ogee snapshot create tenant-a/web/disk0@before-upgrade\n  \
        ogee snapshot create tenant-a/db/data@nightly tenant-a/db/log@nightly\n\n\
        Snapshots of several volumes are atomic: either all are created or none. They are also\n\
        crash-consistent as a group: if one contains a write, the group contains every write\n\
        that was acknowledged before that write began."
    )]
    Create {
        /// The snapshot; snapshots of several volumes are taken at the same instant
        #[arg(value_name = "VOLUME@SNAPSHOT", value_parser = names::snapshot, required = true)]
        snapshots: Vec<SnapshotRef>,
        /// Succeed if the snapshot exists already
        #[arg(long)]
        exist_ok: bool,
    },
    /// List the snapshots of a volume, or of all volumes
    #[command(after_help = "Example:\n  ogee snapshot ls tenant-a/web/disk0")]
    Ls {
        /// The volume
        #[arg(value_parser = VolumePath::parse)]
        volume: Option<VolumePath>,
        /// Only snapshots with this label
        #[arg(long, value_name = "KEY=VALUE", value_parser = names::label)]
        label: Vec<(String, String)>,
    },
    /// Show one snapshot
    #[command(after_help = "Example:\n  ogee snapshot show golden@v1 --json")]
    Show {
        /// The snapshot
        #[arg(value_name = "VOLUME@SNAPSHOT", value_parser = names::snapshot)]
        snapshot: SnapshotRef,
    },
    /// Roll a volume back to one of its snapshots; instant at any size
    #[command(
        after_help = "Examples:\n  ogee snapshot rollback vm1@before-upgrade\n  ogee snapshot rollback db/data@nightly --whole-group"
    )]
    Rollback(RollbackArgs),
    /// Set, remove or show labels
    #[command(after_help = "Example:\n  ogee snapshot label golden@v1 os=debian")]
    Label(LabelArgs),
    /// Let every tenant read and clone a snapshot, such as a golden image
    #[command(after_help = "Example:\n  ogee snapshot share debian@12")]
    Share {
        /// The snapshot
        #[arg(value_name = "VOLUME@SNAPSHOT", value_parser = names::snapshot)]
        snapshot: SnapshotRef,
        /// End the sharing; clones that exist stay
        #[arg(long)]
        stop: bool,
    },
    /// Delete a snapshot; its clones keep their data
    #[command(after_help = "Example:\n  ogee snapshot rm tenant-a/web/disk0@before-upgrade")]
    Rm {
        /// The snapshot
        #[arg(value_name = "VOLUME@SNAPSHOT", value_parser = names::snapshot)]
        snapshot: SnapshotRef,
        /// Delete it permanently, bypassing the trash
        #[arg(long)]
        now: bool,
    },
}

#[derive(Debug, Clone, Args)]
pub(crate) struct CloneArgs {
    /// What to clone: a snapshot, or a volume's current state (which is snapshotted first)
    #[arg(value_name = "VOLUME[@SNAPSHOT]", value_parser = VolumeRef::parse)]
    source: VolumeRef,
    /// The new volume; missing folders are created
    #[arg(value_name = "NEW_VOLUME", value_parser = VolumePath::parse)]
    target: VolumePath,
    /// The clone's pool. If it differs from the source's, the clone is moved there and no longer
    /// shares data with the source
    #[arg(long, value_parser = names::plain)]
    pool: Option<String>,
    /// Do not wait for that move; the clone can be used meanwhile
    #[arg(long, requires = "pool", conflicts_with = "encrypt")]
    no_wait: bool,
    /// Its size, if it is to be larger than the source
    #[arg(long, value_parser = volume_size)]
    size: Option<u64>,
    /// A label; may be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = names::label)]
    label: Vec<(String, String)>,
    /// Succeed if exactly this clone exists already
    #[arg(long)]
    exist_ok: bool,
    /// Copy all data, and encrypt the copy with a new data key under the key of this name. Without
    /// this, a clone is encrypted exactly as its source is
    #[arg(long, value_name = "KEY", value_parser = crate::key::name, conflicts_with = "exist_ok")]
    encrypt: Option<String>,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct RollbackArgs {
    /// The snapshot to go back to; several volumes go back together or not at all
    #[arg(value_name = "VOLUME@SNAPSHOT", value_parser = names::snapshot, required = true)]
    snapshots: Vec<SnapshotRef>,
    /// Also roll back all volumes whose snapshots were taken together with this one
    #[arg(long = "whole-group")]
    group: bool,
    /// Take the volume from the client that has it attached
    #[arg(long = "steal")]
    detach: bool,
}

/// JSON output for the snapshots of one group.
#[derive(Debug, Serialize)]
struct GroupView {
    group: u64,
    snapshots: Vec<SnapshotInfo>,
}

fn how(view: &SnapshotInfo) -> &str {
    match Consistency::parse(&view.consistency).unwrap_or_default() {
        Consistency::Quiesced => "its client paused writes",
        Consistency::Detached => "not attached",
        Consistency::Bypassed => "its client did not answer; crash-consistent",
        Consistency::Unspecified => &view.consistency,
    }
}

/// A result with the latency of its MDS call, measured by the client.
#[derive(Debug, Serialize)]
struct Timed<T> {
    #[serde(flatten)]
    result: T,
    elapsed_ms: f64,
}

#[derive(Debug, Serialize)]
struct RollbackView {
    #[serde(flatten)]
    result: VolumeInfo,
    /// The snapshot in the trash that holds the former content.
    undo: Option<String>,
    /// The previous size, if the rollback changed it.
    #[serde(skip_serializing_if = "Option::is_none")]
    size_bytes_before: Option<u64>,
}

pub(crate) async fn run(context: &Context, command: SnapshotCommand) -> Result<()> {
    let client = context.connected_client().await?;
    let out = context.out;
    let start = clock::now();
    match command {
        SnapshotCommand::Rollback(args) => Box::pin(rollback(context, args)).await,
        SnapshotCommand::Create { snapshots, exist_ok } => match &snapshots[..] {
            [snapshot @ SnapshotRef { volume, name }] => {
                let result = if exist_ok {
                    client.ensure_snapshot(volume.as_str(), name).await?
                } else {
                    client.create_snapshot(volume.as_str(), name).await?
                };
                out.result(&Timed { result, elapsed_ms: elapsed_ms(start) }, |t| {
                    format!("created {snapshot} in {:.1} ms ({})", t.elapsed_ms, how(&t.result))
                })
            }
            _ if exist_ok => Err(fail::usage("--exist-ok takes one snapshot; omit it")),
            several => {
                let snapshots = client.create_snapshot_group(&selectors(several)).await?;
                let group = snapshots.first().and_then(|s| s.group).unwrap_or(0);
                let timed =
                    Timed { result: GroupView { group, snapshots }, elapsed_ms: elapsed_ms(start) };
                out.result(&timed, |t| created(several, t))
            }
        },
        SnapshotCommand::Ls { volume, label } => {
            let mut all = match &volume {
                Some(volume) => client.snapshots(volume.as_str()).await?,
                None => client.list_snapshots(&Labels::new(), 0, usize::MAX).await?,
            };
            all.retain(|s| label.iter().all(|(key, value)| s.labels.get(key) == Some(value)));
            out.result(&all, |all| listing(all, volume.is_none()))
        }
        SnapshotCommand::Show { snapshot } => {
            let found = [client.snapshot(snapshot.to_string()).await?];
            out.one_or_all(&found, true, |found| listing(found, true))
        }
        SnapshotCommand::Label(args) => labels::run(context, args).await,
        SnapshotCommand::Share { snapshot, stop } => {
            let state = if stop { "not shared" } else { "shared with all tenants" };
            let done = client.share_snapshot(snapshot.to_string(), !stop).await?;
            out.result(&done, |_| format!("{snapshot} is {state}"))
        }
        SnapshotCommand::Rm { snapshot, now } => {
            let found = client.snapshot(snapshot.to_string()).await?;
            let name = format!("{}@{}", found.volume, found.name);
            let until = client
                .delete_snapshot(&found, &DeleteOptions::new().permanently(now))
                .await?
                .until_unix_ms;
            let mut text = how_to_restore(&name, until);
            if found.clones > 0 {
                text += &format!("\nits data stays for {}", counted(found.clones, "clone"));
            }
            let result = serde_json::json!({"deleted": name, "until_unix_ms": until});
            out.result(&Timed { result, elapsed_ms: elapsed_ms(start) }, |_| text)
        }
    }
}

fn selectors(snapshots: &[SnapshotRef]) -> Vec<Selector> {
    snapshots.iter().map(|snapshot| snapshot.to_string().into()).collect()
}

/// One line per snapshot, and one about the group.
fn created(snapshots: &[SnapshotRef], timed: &Timed<GroupView>) -> String {
    let GroupView { group, snapshots: made } = &timed.result;
    let line =
        |(name, made): (&SnapshotRef, &SnapshotInfo)| format!("created {name} ({})\n", how(made));
    let lines: String = snapshots.iter().zip(made).map(line).collect();
    let all = counted(made.len(), "snapshot");
    format!("{lines}{all} at one consistency point, group {group}, in {:.1} ms", timed.elapsed_ms)
}

pub(crate) async fn clone_volume(context: &Context, args: CloneArgs) -> Result<()> {
    let CloneArgs { source, target, pool, no_wait, size, label, exist_ok, encrypt } = args;
    if let Some(key) = encrypt {
        let labels = label.into_iter().collect();
        return Box::pin(EncryptedCopy { source, target, pool, size, labels, key }.run(context))
            .await;
    }
    let client = context.connected_client().await?;
    let options = CloneOptions::new().size_bytes(size).labels(label).exist_ok(exist_ok);
    let options = options.pool(pool.unwrap_or_default()).wait(false);
    let start = clock::now();
    let mut result = client.clone_volume(source.to_string(), target.as_str(), &options).await?;
    let mut text = format!("cloned {source} to {target} in {:.1} ms", elapsed_ms(start));
    match result.move_task {
        Some(task) if no_wait => text += &format!("; it is moving: ogee task watch {task}"),
        Some(task) => {
            let to = result.moving_to.clone().unwrap_or_default();
            let advice =
                format!("the clone exists; to continue: ogee volume move {target} --pool {to}");
            let moved = crate::pool_move::wait(context, task, target.as_str(), &result.pool).await;
            let read = moved.map_err(|error| error.followed_by(&advice))?;
            result = client.volume(&result).await?;
            text = format!("cloned {source} to {target} in pool {}; {read} were read", result.pool);
        }
        None => {}
    }
    context.out.result(&Timed { result, elapsed_ms: elapsed_ms(start) }, |_| text)
}

/// For several volumes, the JSON is an array.
pub(crate) async fn rollback(context: &Context, args: RollbackArgs) -> Result<()> {
    let options = RollbackOptions::new().force(args.detach).whole_group(args.group);
    roll_back_together(context, &args.snapshots, &options, args.group).await
}

pub(crate) async fn roll_back_together(
    context: &Context,
    snapshots: &[SnapshotRef],
    options: &RollbackOptions,
    always_array: bool,
) -> Result<()> {
    let client = context.connected_client().await?;
    let mut named = vec![];
    for snapshot in snapshots {
        named.push((client.volume(snapshot.volume.as_str()).await?, snapshot.name.as_str()));
    }
    let start = clock::now();
    let all = client.rollback(&selectors(snapshots), options).await?;
    let elapsed_ms = elapsed_ms(start);
    let mut lines = vec![];
    let mut kept = vec![];
    let mut views = vec![];
    for done in all {
        let VolumeInfo { id, ref path, size_bytes, .. } = done.volume;
        let asked = named.iter().find(|(before, _)| before.id == id);
        let to = asked.map_or("its snapshot of the group", |(_, name)| name);
        lines.push(format!("rolled {path} back to {to} in {elapsed_ms:.1} ms"));
        let size_bytes_before =
            asked.map(|(before, _)| before.size_bytes).filter(|size| *size != size_bytes);
        if let Some(before) = size_bytes_before.map(ByteLen) {
            lines.push(format!(
                "its size was rolled back too: {}, was {before}",
                ByteLen(size_bytes)
            ));
        }
        match &done.undo {
            Some(undo) => kept.push(format!("{path}@{undo}")),
            // The trash is turned off, or the volume has as many snapshots as it may have.
            None => lines.push("its former content was not kept, so you cannot undo this".into()),
        }
        views.push(Timed {
            result: RollbackView { result: done.volume, undo: done.undo, size_bytes_before },
            elapsed_ms,
        });
    }
    if kept.len() == views.len() {
        let restores = joined(kept.iter().map(|name| format!("ogee trash restore {name}")), " && ");
        lines
            .push(format!("to undo this: {restores} && ogee snapshot rollback {}", kept.join(" ")));
    }
    match &views[..] {
        [one] if !always_array => context.out.result(one, |_| lines.join("\n")),
        _ => context.out.result(&views, |_| lines.join("\n")),
    }
}

fn listing(snapshots: &[SnapshotInfo], with_volumes: bool) -> String {
    let name = |s: &SnapshotInfo| match &s.deleted_volume {
        Some(path) => format!("{}@{} (of the deleted {path})", s.volume, s.name),
        None if with_volumes => format!("{}@{}", s.volume, s.name),
        None => s.name.clone(),
    };
    table(snapshots)
        .column("NAME", name)
        .column("ID", |s| s.id)
        .column("SIZE", |s| ByteLen(s.size_bytes))
        .column("CLONES", |s| s.clones)
        .column("STATE", |s| match (s.ready, s.shared) {
            (false, _) => "sealing",
            (true, false) => "ready",
            (true, true) => "shared",
        })
        .column("GROUP", |s| or_dash(s.group))
        .column("CREATED", |s| date(s.created_unix_ms))
        .counted("snapshot")
}
