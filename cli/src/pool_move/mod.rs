//! `ogee volume move`, and the wait of `ogee volume clone --pool`.
//!
//! Invariant: the command only starts and watches a task. If it is interrupted, the move continues.

pub(crate) mod several;

use crate::output::counted;
use crate::{Context, Result, names, task, volume_space};
use clap::Args;
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_cli_support::lookup::stat;
use ogee_common::name::{VolumePath, id_text};
use ogee_common::size::{ByteLen, parse_rate};
use ogee_proto::MdsErrorKind;
use ogee_proto::mds::{self as m, TaskState};
use serde_json::json;
use std::time::Duration;
use tokio::time::timeout;

/// How long a dry run counts the volume's data, before it settles for the MDS's estimate.
const COUNT_TIME_MAX: Duration = Duration::from_secs(10);

pub(crate) const HELP: &str = "Examples:\n  ogee volume move db --pool nvme --dry-run\n  \
    ogee volume move db --pool nvme\n  ogee volume move golden --pool nvme --with-clones\n  \
    ogee volume move db --cancel\n\n\
    The volume keeps its id, snapshots and policies. Its guest is slowed if it writes faster than\n\
    the copy, and pauses briefly at the end. If you interrupt this command, the move continues.";

#[derive(Debug, Clone, Args)]
pub(crate) struct MoveArgs {
    /// The volume
    #[arg(value_parser = VolumePath::parse)]
    volume: VolumePath,
    /// Its new pool; see: ogee pool ls
    #[arg(long, value_parser = names::plain, required_unless_present = "cancel")]
    pool: Option<String>,
    /// Maximum bytes per second for the first copy, e.g. 200MiB
    #[arg(long = "bandwidth", value_parser = parse_rate, value_name = "BYTES")]
    throttle: Option<u64>,
    /// Then move its clones and their clones, one at a time; they continue to share their data
    #[arg(long, conflicts_with_all = ["no_wait", "cancel"])]
    with_clones: bool,
    /// Only show what would be copied, and which data would no longer be shared
    #[arg(long)]
    dry_run: bool,
    /// Start the move, and do not wait for it
    #[arg(long, conflicts_with = "dry_run")]
    no_wait: bool,
    /// Stop the volume's move, and delete what it has copied
    #[arg(long, conflicts_with_all = ["pool", "throttle", "dry_run", "no_wait"])]
    cancel: bool,
}

/// Warnings about effects of this move that the user may not expect.
fn notices(path: &VolumePath, plan: &m::PoolMovePlan) -> Vec<String> {
    let m::PoolMovePlan { from_pool, to_pool, parent_name: parent, .. } = plan;
    let mut lines = vec![];
    if plan.stays_clone {
        lines.push(match plan.shared_bytes {
            0 => format!("{path} continues to share data with other clones of {parent}"),
            bytes => format!(
                "{to_pool} gets a copy of {parent} (up to {}), which all of its clones there share",
                ByteLen(bytes)
            ),
        });
    } else if !parent.is_empty() {
        // Name no size for 0, which may only mean that the chunkservers have not counted the shared
        // data yet.
        let what = match plan.shared_bytes {
            0 => "data".to_owned(),
            bytes => format!("up to {}", ByteLen(bytes)),
        };
        lines
            .push(format!("{path} shares {what} with {parent}; in {to_pool} it gets its own copy"));
    }
    if plan.clones > 0 {
        let clones = counted(plan.clones, "clone");
        lines.push(format!(
            "{from_pool} keeps {clones} of {path}, with the shared data; --with-clones moves them too"
        ));
    }
    if plan.to_replicas < plan.from_replicas {
        let fewer = counted(plan.to_replicas, "replica");
        lines.push(format!("{to_pool} keeps only {fewer}, and {from_pool} {}", plan.from_replicas));
    }
    lines
}

fn show_plan(context: &Context, path: &VolumePath, plan: &m::PoolMovePlan) -> Result<()> {
    let m::PoolMovePlan { from_pool, to_pool, .. } = plan;
    let [copy, room] = [plan.copy_bytes, plan.room_bytes].map(ByteLen);
    let snapshots = counted(plan.snapshots, "snapshot");
    let only = if plan.copy_bytes > plan.room_bytes { "only " } else { "" };
    let mut lines = vec![
        format!("{path} would move from {from_pool} to {to_pool}, with {snapshots}"),
        format!("that is about {copy}, and {to_pool} has room for {only}{room}"),
    ];
    lines.extend(notices(path, plan));
    let view = json!({
        "volume": path.as_str(), "from_pool": from_pool, "to_pool": to_pool,
        "snapshots": plan.snapshots, "copy_bytes": plan.copy_bytes, "room_bytes": plan.room_bytes,
        "parent": plan.parent, "shared_bytes": plan.shared_bytes, "clones": plan.clones,
        "stays_clone": plan.stays_clone, "parent_name": plan.parent_name,
    });
    context.out.result(&view, |_| lines.join("\n"))
}

pub(crate) async fn run(context: &Context, args: MoveArgs) -> Result<()> {
    let path = &args.volume;
    let Some(pool) = args.pool else { return cancel(context, path).await };
    let throttle = args.throttle.unwrap_or(0);
    if args.with_clones {
        let destination = several::Destination { pool, throttle, dry_run: args.dry_run };
        return several::move_family(context, path, &destination).await;
    }
    let mds = context.mds()?;
    let action = || format!("move {path}");
    let volume = stat(&mds, path).await?;
    let report = |task: u64, state: TaskState, text: String| {
        let view =
            json!({"volume": volume.path, "pool": pool, "task": task, "state": state.as_str()});
        context.out.result(&view, |_| text)
    };
    let already_there = || report(0, TaskState::Done, format!("{path} is in pool {pool} already"));
    if volume.pool_name == pool && volume.move_task == 0 {
        return already_there();
    }
    let request = request_for(&volume, &pool, throttle);
    let mut plan = mds.plan_pool_move(request.clone()).await.context(action())?;
    if args.dry_run {
        if volume.move_task != 0 && volume.moving_to != pool {
            return Err(fail::conflict(format!(
                "{path} is moving to pool {}; wait, or stop that: ogee volume move {path} --cancel",
                volume.moving_to
            )));
        }
        // Count the data now, because the MDS's estimate lacks the latest writes, which may be all
        // of a new volume's data.
        let count = Box::pin(volume_space::count(context, path));
        if let Ok(Ok(now)) = timeout(COUNT_TIME_MAX, count).await {
            let at_least = if plan.stays_clone { now.own_bytes } else { now.data_bytes };
            plan.copy_bytes = plan.copy_bytes.max(at_least);
            if !plan.parent.is_empty() && !plan.stays_clone && plan.shared_bytes == 0 {
                plan.shared_bytes = now.data_bytes.saturating_sub(now.own_bytes);
            }
        }
        return show_plan(context, path, &plan);
    }
    let task = match mds.start_pool_move(request).await {
        // The volume's move has just finished.
        Err(error) if error.kind == MdsErrorKind::AlreadyExists => return already_there(),
        started => started.context(action())?,
    };
    if volume.move_task == 0 {
        notices(path, &plan).iter().for_each(|line| context.out.warn(line));
    } else if args.throttle.is_some() {
        context.out.warn(&format!("{path} is moving already, and keeps the throttle of that move"));
    }
    let id = task.id;
    if args.no_wait {
        if !task.waits_for.is_empty() {
            context.out.warn(&format!("task {id} waits for {}", task.waits_for));
        }
        let text = format!("task {id} moves {path} to pool {pool}; see: ogee task watch {id}");
        return report(id, task.state(), text);
    }
    let read = wait(context, id, path.as_str(), &plan.from_pool).await?;
    report(id, TaskState::Done, format!("moved {path} to pool {pool}; {read} were read"))
}

fn request_for(volume: &m::Volume, pool: &str, throttle: u64) -> m::PoolMoveRequest {
    let path = id_text(volume.id);
    m::PoolMoveRequest { path, pool: pool.to_owned(), throttle, list_descendants: false }
}

/// Shows a move's progress until it ends. Returns how much it has copied.
pub(crate) async fn wait(
    context: &Context,
    id: u64,
    path: &str,
    from_pool: &str,
) -> Result<ByteLen> {
    let view = task::wait(context, &context.mds()?, id, "move").await?;
    let stays = format!("{path} has not left pool {from_pool}");
    match view.state {
        TaskState::Done => Ok(ByteLen(view.done_bytes)),
        TaskState::Cancelled => Err(fail::conflict(format!("{stays}: its move was cancelled"))),
        _ => Err(fail::failure(format!("{stays}: {}", task::why(&view)))),
    }
}

async fn cancel(context: &Context, path: &VolumePath) -> Result<()> {
    let mds = context.mds()?;
    let m::Volume { move_task: id, moving_to, pool_name, .. } = stat(&mds, path).await?;
    let mut text = format!("{path} is not moving; it is in pool {pool_name}");
    if id != 0 {
        let task = mds.cancel_service_task(m::ServiceTaskRequest { id }).await;
        if task.context(format!("cancel the move of {path}"))?.state() == TaskState::Done {
            return Err(fail::conflict(format!(
                "{path} has just arrived in pool {moving_to}; to go back: ogee volume move {path} \
                 --pool {pool_name}"
            )));
        }
        text = format!("cancelled the move; {path} stays in pool {pool_name}");
    }
    context.out.result(&json!({"volume": path.as_str(), "pool": pool_name, "task": id}), |_| text)
}
