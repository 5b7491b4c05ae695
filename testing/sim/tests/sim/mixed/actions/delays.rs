//! Delays, which stretch the gaps between the steps of an operation so that others can get between.

use super::super::operator::Operator;
use super::Outcome;
use crate::cluster::{Host, Order};
use anyhow::Result;
use rand::RngExt;
use std::time::Duration;

fn delay_flushes(op: &mut Operator, hosts: &[Host]) -> Outcome {
    let ms = op.rng.random_range(10..150);
    // At most a few seconds in total, so that whatever the delays hinder can finish later.
    let order = Order::DelayFlushes { ms, count: op.rng.random_range(1_000..6_000) / ms };
    op.control.log(format_args!("{order:?} on {hosts:?}"));
    op.control.order(hosts, order);
    Outcome::Done
}

/// Gives some sites slow disks for their metadata, until a fault restarts the MDS.
pub(super) fn choose_metadata_disks(op: &mut Operator) {
    for site in 0..op.clients.len() {
        if op.rng.random_bool(0.5) {
            let order = Order::DelayFlushes { ms: op.rng.random_range(10..60), count: u64::MAX };
            op.control.log(format_args!("{order:?} on the MDS of site {site}"));
            op.control.order(&op.control.site(site).mds, order);
        }
    }
}

/// Makes the next commands of the VM's MDS take long to commit.
pub(super) async fn slow_metadata(op: &mut Operator, vm: usize) -> Result<Outcome> {
    let nodes = op.control.site(op.vms[vm].site).mds;
    Ok(delay_flushes(op, &nodes))
}

pub(super) async fn slow_disk(op: &mut Operator, vm: usize) -> Result<Outcome> {
    let pools = op.control.site(op.vms[vm].site).pools;
    let chunkservers = pools[op.rng.random_range(0..pools.len())].chunkservers();
    Ok(delay_flushes(op, &chunkservers))
}

/// Freezes a guest's process for a few seconds, so that snapshots must bypass it.
pub(super) async fn hang_guest(op: &mut Operator, vm: usize) -> Result<Outcome> {
    if !op.vms[vm].guest.is_running() {
        return Ok(Outcome::Skipped);
    }
    let (control, host) = (op.control.clone(), op.vms[vm].guest.host);
    let length = Duration::from_millis(op.rng.random_range(500..5_000));
    control.order(&[host], Order::Freeze);
    tokio::spawn(async move {
        tokio::time::sleep(length).await;
        control.order(&[host], Order::Start);
    });
    Ok(Outcome::Done)
}
