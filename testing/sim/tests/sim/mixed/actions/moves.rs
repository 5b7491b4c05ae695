//! Moves between pools, which continue while the operator takes further actions.

use super::super::features::POOLS;
use super::super::operator::{OpenTask, Operator, Promise};
use super::{Outcome, clones, unless_in_use};
use crate::operator::at_last;
use anyhow::Result;
use ogee_common::name::id_text;
use ogee_proto::mds as m;
use rand::RngExt;
use std::time::Duration;

/// Bytes per second at which a move takes a few seconds.
const SLOW: u64 = 64 << 10;

fn moved_volume(task: &OpenTask) -> Option<(usize, u64)> {
    if let Promise::Moved { volume, .. } = task.promise { Some((task.site, volume)) } else { None }
}

pub(in super::super) async fn start_move(op: &mut Operator, vm: usize) -> Result<Outcome> {
    op.check_ended_tasks().await?;
    let (mds, site, (_, volume)) = (op.mds_of(vm), op.vms[vm].site, op.choose_disk(vm));
    if op.tasks.iter().any(|task| moved_volume(task) == Some((site, volume))) {
        return Ok(Outcome::Skipped);
    }
    let path = id_text(volume);
    let pool = POOLS[usize::from(op.stat(site, &path).await?.pool_name == POOLS[0])];
    let throttle = if op.rng.random_bool(0.3) { SLOW } else { 0 };
    let request = m::PoolMoveRequest { path, pool: pool.into(), throttle, ..Default::default() };
    op.control.log(format_args!("{request:?}"));
    let started = unless_in_use(op, at_last(|| mds.start_pool_move(request.clone())).await)?;
    let Some(task) = started else { return Ok(Outcome::Skipped) };
    let promise = Promise::Moved { volume, pool };
    op.tasks.push(OpenTask { vm, site, id: task.id, promise, may_fail: false });
    Ok(Outcome::Done)
}

/// Clones a VM twice and starts to move both clones, which then share their template.
pub(super) async fn move_siblings(op: &mut Operator, vm: usize) -> Result<Outcome> {
    let first = op.vms.len();
    let is_live = op.rng.random_bool(0.5);
    for _ in 0..2 {
        match is_live {
            true => clones::clone_live(op, vm).await?,
            false => clones::clone_snapshot(op, vm).await?,
        };
    }
    for clone in first..op.vms.len() {
        start_move(op, clone).await?;
        // The second move may or may not find the template in the new pool.
        tokio::time::sleep(Duration::from_millis(op.rng.random_range(0..3_000))).await;
    }
    Ok(if op.vms.len() > first { Outcome::Done } else { Outcome::Skipped })
}

pub(super) async fn cancel_move(op: &mut Operator, vm: usize) -> Result<Outcome> {
    let is_meant = |task: &&mut OpenTask| task.vm == vm && moved_volume(task).is_some();
    let Some(task) = op.tasks.iter_mut().find(is_meant) else { return Ok(Outcome::Skipped) };
    task.may_fail = true;
    let (site, request) = (task.site, m::ServiceTaskRequest { id: task.id });
    let mds = op.mds(site);
    Ok(unless_in_use(op, at_last(|| mds.cancel_service_task(request)).await)?.into())
}
