//! `ogee snapshot`, `ogee clone` and `ogee rollback`: one metadata transaction each, whatever the
//! size.

use crate::names::{self, SnapshotRef};
use crate::output::{counted, date, elapsed_ms, joined, or_dash, table};
use crate::trash::how_to_restore;
use crate::volume::VolumeDetails;
use crate::{Context, Result};
use clap::{Args, Subcommand};
use ogee_cli_support::fail::ErrorContext;
use ogee_common::clock;
use ogee_common::name::{VolumePath, VolumeRef};
use ogee_common::size::ByteLen;
use ogee_proto::mds as m;
use serde::Serialize;

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Take a consistent snapshot, even during writes; several volumes are captured at one instant
    #[command(
        after_help = "Examples:\n  ogee snapshot create tenant-a/web/disk0@before-upgrade\n  \
        ogee snapshot create tenant-a/db/data@nightly tenant-a/db/log@nightly\n\n\
        Several snapshots are made all or none, and are one moment: none of them has a write that was made after\n\
        another's was acknowledged without having that other one too."
    )]
    Create {
        /// The snapshot; snapshots of several volumes are taken at the same instant
        #[arg(value_name = "VOLUME@SNAPSHOT", value_parser = names::snapshot, required = true)]
        snapshots: Vec<SnapshotRef>,
    },
    /// List the snapshots of a volume
    #[command(after_help = "Example:\n  ogee snapshot ls tenant-a/web/disk0")]
    Ls {
        /// The volume
        #[arg(value_parser = VolumePath::parse)]
        volume: VolumePath,
    },
    /// Delete a snapshot that has no clones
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
    /// The owner, who may delete the new volume
    #[arg(long, value_parser = names::plain)]
    owner: Option<String>,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct RollbackArgs {
    /// The snapshot to go back to
    #[arg(value_name = "VOLUME@SNAPSHOT", value_parser = names::snapshot)]
    snapshot: SnapshotRef,
    /// Take the volume from the client that has it attached
    #[arg(long)]
    detach: bool,
}

#[derive(Debug, Clone, Serialize)]
struct SnapshotView {
    id: u64,
    name: String,
    volume: String,
    size_bytes: u64,
    created_unix_ms: u64,
    layer: u64,
    seq: u64,
    ready: bool,
    clones: u32,
    /// How consistency was ensured: `quiesced`, `detached` or `bypassed`.
    consistency: String,
    /// Snapshots with the same number were taken at one consistency point.
    group: Option<u64>,
}

/// JSON output for the snapshots of one group.
#[derive(Debug, Serialize)]
struct GroupView {
    group: u64,
    snapshots: Vec<SnapshotView>,
}

impl SnapshotView {
    fn how(&self) -> &str {
        match &self.consistency[..] {
            "quiesced" => "its client paused writes",
            "detached" => "not attached",
            "bypassed" => "its client did not answer; crash-consistent",
            other => other,
        }
    }
}

impl From<m::Snapshot> for SnapshotView {
    fn from(s: m::Snapshot) -> Self {
        Self {
            id: s.id,
            name: s.name,
            volume: s.volume_path,
            size_bytes: s.size_bytes,
            created_unix_ms: s.created_unix_ms,
            layer: s.layer,
            seq: s.seq,
            ready: s.ready,
            clones: s.children,
            consistency: s.consistency,
            group: Some(s.group).filter(|g| *g != 0),
        }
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
    result: VolumeDetails,
    /// The previous size, if the rollback changed it.
    #[serde(skip_serializing_if = "Option::is_none")]
    size_bytes_before: Option<u64>,
}

pub(crate) async fn run(context: &Context, command: SnapshotCommand) -> Result<()> {
    let mds = context.connected_mds().await?;
    let out = context.out;
    match command {
        SnapshotCommand::Create { snapshots } => match &snapshots[..] {
            [snapshot] => {
                let start = clock::now();
                let reply = mds.create_snapshot(request_of(snapshot)).await;
                let reply = reply.context(format!("create snapshot {snapshot}"))?;
                let timed =
                    Timed { result: SnapshotView::from(reply), elapsed_ms: elapsed_ms(start) };
                out.result(&timed, |t| {
                    format!("created {snapshot} in {:.1} ms ({})", t.elapsed_ms, t.result.how())
                })
            }
            several => {
                let members = several.iter().map(request_of).collect();
                let start = clock::now();
                let reply =
                    mds.create_snapshot_group(m::CreateSnapshotGroupRequest { members }).await;
                let reply = reply.context(format!("create snapshots {}", first_names(several)))?;
                let snapshots = reply.snapshots.into_iter().map(SnapshotView::from).collect();
                let result = GroupView { group: reply.group, snapshots };
                let timed = Timed { result, elapsed_ms: elapsed_ms(start) };
                out.result(&timed, |t| created(several, t))
            }
        },
        SnapshotCommand::Ls { volume } => {
            let found = ogee_cli_support::lookup::snapshots(&mds, &volume).await?;
            let snapshots: Vec<SnapshotView> = found.into_iter().map(SnapshotView::from).collect();
            out.result(&snapshots, |s| listing(s))
        }
        SnapshotCommand::Rm { snapshot, now } => {
            let path = snapshot.volume.to_string();
            let name = snapshot.name.clone();
            let request = m::DeleteSnapshotRequest { path, name };
            let start = clock::now();
            let done = if now {
                mds.delete_snapshot(request).await.map(|()| m::Trashed::default())
            } else {
                mds.trash_snapshot(request).await
            };
            let until = done.context(format!("delete snapshot {snapshot}"))?.until_unix_ms;
            let result =
                serde_json::json!({"deleted": snapshot.to_string(), "until_unix_ms": until});
            let timed = Timed { result, elapsed_ms: elapsed_ms(start) };
            out.result(&timed, |_| how_to_restore(&snapshot.to_string(), until))
        }
    }
}

fn request_of(snapshot: &SnapshotRef) -> m::CreateSnapshotRequest {
    m::CreateSnapshotRequest { path: snapshot.volume.to_string(), name: snapshot.name.clone() }
}

fn first_names(snapshots: &[SnapshotRef]) -> String {
    const SHOWN: usize = 4;
    joined(snapshots.iter().take(SHOWN), ", ") + if snapshots.len() > SHOWN { ", ..." } else { "" }
}

/// One line per snapshot, and one about the group.
fn created(snapshots: &[SnapshotRef], timed: &Timed<GroupView>) -> String {
    let GroupView { group, snapshots: made } = &timed.result;
    let line =
        |(name, made): (&SnapshotRef, &SnapshotView)| format!("created {name} ({})\n", made.how());
    let lines: String = snapshots.iter().zip(made).map(line).collect();
    let all = counted(made.len(), "snapshot");
    format!("{lines}{all} at one consistency point, group {group}, in {:.1} ms", timed.elapsed_ms)
}

pub(crate) async fn clone_volume(context: &Context, args: CloneArgs) -> Result<()> {
    let mds = context.connected_mds().await?;
    let source = args.source;
    let target = args.target;
    let request = m::CloneVolumeRequest {
        path: source.path.to_string(),
        source_snapshot: source.snapshot.clone().unwrap_or_default(),
        new_path: target.to_string(),
        owner: args.owner.unwrap_or_default(),
        create_parents: true,
    };
    let start = clock::now();
    let reply = mds.clone_volume(request).await.context(format!("clone {source} to {target}"))?;
    let timed = Timed { result: VolumeDetails::from(reply), elapsed_ms: elapsed_ms(start) };
    context.out.result(&timed, |t| format!("cloned {source} to {target} in {:.1} ms", t.elapsed_ms))
}

pub(crate) async fn rollback(context: &Context, args: RollbackArgs) -> Result<()> {
    let mds = context.connected_mds().await?;
    let snapshot = args.snapshot;
    let before = ogee_cli_support::lookup::stat(&mds, &snapshot.volume).await?.size_bytes;
    let request = m::RollbackVolumeRequest {
        path: snapshot.volume.to_string(),
        snapshot: snapshot.name.clone(),
        detach: args.detach,
    };
    let start = clock::now();
    let reply = mds.rollback_volume(request).await;
    let reply = reply.context(format!("roll back to {snapshot}"))?;
    let resized = Some(before).filter(|before| *before != reply.size_bytes);
    let done = RollbackView { size_bytes_before: resized, result: VolumeDetails::from(reply) };
    let timed = Timed { result: done, elapsed_ms: elapsed_ms(start) };
    let volume = &snapshot.volume;
    let name = &snapshot.name;
    context.out.result(&timed, |t| {
        let done = format!("rolled {volume} back to {name} in {:.1} ms", t.elapsed_ms);
        let Some(before) = resized.map(ByteLen) else { return done };
        let now = ByteLen(t.result.result.view.size_bytes);
        format!("{done}\nits size was rolled back too: {now}, was {before}")
    })
}

fn listing(snapshots: &[SnapshotView]) -> String {
    table(snapshots)
        .column("NAME", |s| &s.name)
        .column("SIZE", |s| ByteLen(s.size_bytes))
        .column("CLONES", |s| s.clones)
        .column("STATE", |s| if s.ready { "ready" } else { "sealing" })
        .column("GROUP", |s| or_dash(s.group))
        .column("CREATED", |s| date(s.created_unix_ms))
        .counted("snapshot")
}
