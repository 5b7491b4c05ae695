//! `ogee volume move --with-clones` and `ogee pool drain`, which move many volumes.
//!
//! They move one volume at a time, oldest first. A template has then arrived before its clones,
//! which is all that the MDS needs to keep them shared. The commands store nothing: when one is
//! repeated, it moves the volumes that are still left.

use super::{request_for, wait};
use crate::domain::volumes::all_volumes;
use crate::error::ErrorKind;
use crate::output::{counted, table};
use crate::{Context, Result, names};
use clap::Args;
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_cli_support::lookup::stat;
use ogee_client::MdsClient;
use ogee_common::name::{VolumePath, parse_id};
use ogee_common::size::{ByteLen, parse_rate};
use ogee_proto::{MdsErrorKind, mds as m};
use serde::Serialize;
use std::collections::BTreeSet;

pub(crate) const DRAIN_HELP: &str = "\
Examples:
  ogee pool drain old --into nvme --dry-run
  ogee pool drain old --into nvme

It moves one volume at a time while the guests keep running, and clones continue to share their
data. If you interrupt it, the current move continues; repeat the command for the rest.";

#[derive(Debug, Clone, Args)]
pub(crate) struct DrainArgs {
    /// The pool to empty
    #[arg(value_parser = names::plain)]
    name: String,
    /// The pool that gets the volumes
    #[arg(long = "into", alias = "to", value_name = "POOL", value_parser = names::plain)]
    to: String,
    /// Maximum bytes per second for the first copy of each volume, e.g. 200MiB
    #[arg(long = "bandwidth", value_parser = parse_rate, value_name = "BYTES")]
    throttle: Option<u64>,
    /// Only list the volumes, and estimate the space that they need
    #[arg(long)]
    dry_run: bool,
}

pub(super) struct Destination {
    pub(super) pool: String,
    /// Bytes per second, or 0 for no limit.
    pub(super) throttle: u64,
    pub(super) dry_run: bool,
}

pub(super) async fn move_family(
    context: &Context,
    path: &VolumePath,
    to: &Destination,
) -> Result<()> {
    let mds = context.mds()?;
    let template = stat(&mds, path).await?;
    let request =
        m::PoolMoveRequest { list_descendants: true, ..request_for(&template, &to.pool, 0) };
    let plan = mds.plan_pool_move(request).await.context(format!("move {path}"))?;
    let family = BTreeSet::from_iter(plan.descendants.into_iter().chain([template.id]));
    // If the caller is a tenant, `oldest_first` leaves out the clones that belong to others.
    let is_left = |it: &m::Volume| family.contains(&it.id) && it.pool_name != to.pool;
    let volumes = oldest_first(&mds, is_left).await?;
    move_all(context, &volumes, to).await
}

pub(crate) async fn drain(context: &Context, args: DrainArgs) -> Result<()> {
    let DrainArgs { name, to, throttle, dry_run } = args;
    let pools = context.client()?.pools().await?;
    if let Some(unknown) = [&name, &to].into_iter().find(|it| pools.iter().all(|p| p.name != **it))
    {
        return Err(fail::not_found(format!("there is no pool {unknown:?}; see: ogee pool ls")));
    }
    if name == to {
        return Err(fail::usage(format!(
            "--into must name another pool than {name}; see: ogee pool ls"
        )));
    }
    let mds = context.mds()?;
    let volumes = oldest_first(&mds, |volume| volume.pool_name == name).await?;
    let to = Destination { pool: to, throttle: throttle.unwrap_or(0), dry_run };
    move_all(context, &volumes, &to).await?;
    if !dry_run {
        warn_of_remains(context, &mds, &name).await?;
    }
    Ok(())
}

/// Warns of the volumes that are still in a drained pool: deleted volumes cannot be moved, and new
/// ones may have been created there meanwhile.
async fn warn_of_remains(context: &Context, mds: &MdsClient, pool: &str) -> Result<()> {
    let mut remains = crate::adopt::all_volumes(mds).await?;
    remains.retain(|volume| volume.pool_name == pool);
    let (deleted, new): (Vec<_>, Vec<_>) =
        remains.iter().partition(|it| parse_id(&it.path).is_some());
    if !new.is_empty() {
        let new = counted(new.len(), "new volume");
        context.out.warn(&format!("{pool} has {new}; repeat this command"));
    }
    if !deleted.is_empty() {
        context.out.warn(&format!(
            "{pool} still holds data of {}; to move one, restore it and repeat this command. See: \
             ogee trash ls, and for snapshots that have outlived their volume: ogee snapshot ls",
            counted(deleted.len(), "deleted volume")
        ));
    }
    Ok(())
}

async fn oldest_first(
    mds: &MdsClient,
    is_wanted: impl Fn(&m::Volume) -> bool,
) -> Result<Vec<m::Volume>> {
    let mut volumes = Vec::from_iter(all_volumes(mds, is_wanted).await?.into_values());
    volumes.sort_by_key(|volume| volume.id);
    Ok(volumes)
}

#[derive(Serialize)]
struct Failure {
    volume: String,
    error: String,
}

async fn move_all(context: &Context, volumes: &[m::Volume], to: &Destination) -> Result<()> {
    if to.dry_run {
        return show_plan(context, volumes, to).await;
    }
    let mut moved = vec![];
    let mut failed = vec![];
    for (number, volume) in (1..).zip(volumes) {
        context.out.note(&format!("[{number}/{}] moving {}", volumes.len(), volume.path));
        match move_one(context, volume, to).await {
            Ok(has_moved) => moved.extend(has_moved.then_some(&volume.path)),
            // The cluster does not answer, so every further move would wait for the same timeout.
            Err(error) if error.kind() == ErrorKind::Unavailable => return Err(error),
            Err(error) => {
                context.out.warn(&error.chain());
                failed.push(Failure { volume: volume.path.clone(), error: error.chain() });
            }
        }
    }
    let view = serde_json::json!({"pool": to.pool, "moved": moved, "failed": failed});
    let text = format!("moved {} to pool {}", counted(moved.len(), "volume"), to.pool);
    context.out.result(&view, |_| text)?;
    match failed.len() {
        0 => Ok(()),
        count => Err(fail::failure(format!(
            "{} did not move; fix the causes above, and repeat this command",
            counted(count, "volume")
        ))),
    }
}

/// Returns false if the volume has been deleted since it was listed.
async fn move_one(context: &Context, volume: &m::Volume, to: &Destination) -> Result<bool> {
    let request = request_for(volume, &to.pool, to.throttle);
    let task = match context.mds()?.start_pool_move(request).await {
        Err(error) if error.kind == MdsErrorKind::AlreadyExists => return Ok(true),
        Err(error) if error.kind == MdsErrorKind::NotFound => return Ok(false),
        started => started.context(format!("move {}", volume.path))?,
    };
    wait(context, task.id, &volume.path, &volume.pool_name).await.map(|_| true)
}

#[derive(Serialize)]
struct PlannedMove {
    volume: String,
    from_pool: String,
    copy_bytes: u64,
}

async fn show_plan(context: &Context, volumes: &[m::Volume], to: &Destination) -> Result<()> {
    let mds = context.mds()?;
    let mut moves = vec![];
    let mut room_bytes = 0;
    // Count each template only once. The plan of every clone includes its template, but only the
    // first move copies it.
    let mut arrived = BTreeSet::new();
    for volume in volumes {
        let plan = mds.plan_pool_move(request_for(volume, &to.pool, 0)).await;
        let plan = plan.context(format!("move {}", volume.path))?;
        let is_shared = !arrived.insert(plan.parent.clone()) && plan.stays_clone;
        let (template, snapshot) = plan.parent.split_once('@').unwrap_or((&plan.parent, ""));
        let has_moved = !snapshot.is_empty() && arrived.contains(&format!("{template}@"));
        arrived.insert(format!("{}@", volume.path));
        let saved_bytes = if is_shared || has_moved { plan.shared_bytes } else { 0 };
        room_bytes = plan.room_bytes;
        let copy_bytes = plan.copy_bytes - saved_bytes;
        moves.push(PlannedMove {
            volume: volume.path.clone(),
            from_pool: plan.from_pool,
            copy_bytes,
        });
    }
    let copy_bytes: u64 = moves.iter().map(|it| it.copy_bytes).sum();
    let view = serde_json::json!({
        "to_pool": to.pool, "moves": moves, "copy_bytes": copy_bytes, "room_bytes": room_bytes,
    });
    context.out.result(&view, |_| {
        if moves.is_empty() {
            return "no volume would move".to_owned();
        }
        let list = table(&moves)
            .column("VOLUME", |it| &it.volume)
            .column("FROM", |it| &it.from_pool)
            .column("DATA", |it| ByteLen(it.copy_bytes))
            .counted("volume");
        let only = if copy_bytes > room_bytes { "only " } else { "" };
        let [copy, room] = [copy_bytes, room_bytes].map(ByteLen);
        format!("{list}\nthat is about {copy}, and {} has room for {only}{room}", to.pool)
    })
}
