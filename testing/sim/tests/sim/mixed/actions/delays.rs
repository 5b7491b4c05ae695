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
    Ok(hang(op, op.vms[vm].guest.host, 5_000))
}

/// Freezes a worker at either site, sometimes until another one has taken over its tasks.
pub(super) async fn hang_worker(op: &mut Operator, _vm: usize) -> Result<Outcome> {
    let workers = op.control.site(op.rng.random_range(0..op.clients.len())).workers;
    let longest_ms = if workers.len() > 1 { 25_000 } else { 3_000 };
    let worker = workers[op.rng.random_range(0..workers.len())];
    Ok(hang(op, worker, longest_ms))
}

fn hang(op: &mut Operator, host: Host, longest_ms: u64) -> Outcome {
    let control = op.control.clone();
    let length = Duration::from_millis(op.rng.random_range(500..longest_ms));
    control.log(format_args!("host {host} hangs for {length:?}"));
    control.order(&[host], Order::Freeze);
    tokio::spawn(async move {
        tokio::time::sleep(length).await;
        control.order(&[host], Order::Start);
    });
    Outcome::Done
}
