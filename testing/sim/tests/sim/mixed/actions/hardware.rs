//! Changes to the disks of the default pool.

use super::super::operator::{Operator, POLL, TIMEOUT};
use super::{Outcome, mirrors, unless_in_use};
use crate::cluster::{DEFAULT_POOL, Host, Order};
use crate::operator::{at_last, host_of};
use anyhow::{Context, Result, ensure};
use ogee_common::clock;
use ogee_proto::mds as m;
use rand::RngExt;
use rand::seq::SliceRandom;
use std::time::Duration;
use tokio::time::sleep;

/// Long enough for an election, and for the remaining follower to catch up.
const CATCH_UP: Duration = Duration::from_secs(4);

async fn set_pool(op: &Operator, site: usize, replicas: usize) -> Result<Option<m::Pool>> {
    let (mds, replicas) = (op.mds(site), Some(u32::try_from(replicas)?));
    let request = m::SetPoolRequest { name: DEFAULT_POOL.into(), replicas, ..Default::default() };
    op.control.log(format_args!("{request:?} at site {site}"));
    unless_in_use(op, at_last(|| mds.set_pool(request.clone())).await)
}

/// Begins to add or remove replicas, and does not wait for that.
pub(super) async fn set_replicas(op: &mut Operator, _vm: usize) -> Result<Outcome> {
    let site = op.rng.random_range(0..op.clients.len());
    scrub(op, site).await?;
    let replicas = op.rng.random_range(1..=op.control.site(site).pools[0].disks.len());
    Ok(set_pool(op, site, replicas).await?.into())
}

/// Prepares a shutdown of a site, and then cuts the power of its disks one after the other.
///
/// All checks are skipped and the guests keep writing, because an admin who overrides the checks may
/// cause a pause, but must not lose data.
pub(super) async fn power_cycle(op: &mut Operator, _vm: usize) -> Result<Outcome> {
    let site = op.rng.random_range(0..op.clients.len());
    let mds = op.mds(site);
    op.control.pause_faults(true);
    let skip = m::StopCheck::ALL.iter().copied().map(i32::from).collect();
    let request = m::BeginShutdownRequest { seconds: 20, skip };
    at_last(|| mds.begin_shutdown(request.clone())).await?;
    let mut disks = op.control.site(site).pools[0].chunkservers();
    for order in [Order::PowerOff, Order::Start] {
        disks.shuffle(&mut op.rng);
        for host in &disks {
            op.control.log(format_args!("{order:?} on {host}"));
            op.control.order(&[*host], order);
            sleep(Duration::from_millis(op.rng.random_range(100..2_000))).await;
        }
    }
    sleep(CATCH_UP).await;
    op.control.pause_faults(false);
    Ok(Outcome::Done)
}

/// Lets other programs fill some disks of the default pool for a few seconds. Guests may have to
/// wait, and tasks that copy into the pool may fail.
pub(super) async fn fill_disks(op: &mut Operator, _vm: usize) -> Result<Outcome> {
    let site = op.rng.random_range(0..op.clients.len());
    let disks = op.control.site(site).pools[0].disks.clone();
    let fills_all = op.rng.random_bool(0.5);
    let mut devices = vec![];
    for disk in disks.into_iter().filter(|_| fills_all || op.rng.random_bool(0.5)) {
        op.control.note("full", disk.host);
        devices.extend(disk.device);
    }
    op.excuse_tasks(|task| task.site == site);
    for device in &devices {
        device.leave_free(op.rng.random_range(0..1 << 20));
    }
    sleep(Duration::from_millis(op.rng.random_range(1_000..6_000))).await;
    devices.iter().for_each(|device| device.leave_free(u64::MAX));
    // The MDS refuses new moves until it has heard that there is room again.
    sleep(CATCH_UP).await;
    Ok(if devices.is_empty() { Outcome::Skipped } else { Outcome::Done })
}

/// Waits until every chunkserver of the default pool has a current replica of each of its copysets.
async fn wait_until_replicated(op: &Operator, site: usize, disks: &[Host]) -> Result<()> {
    let (mds, began) = (op.mds(site), clock::now());
    while set_pool(op, site, disks.len()).await?.is_none() {
        ensure!(began.elapsed() < TIMEOUT, "the MDS keeps refusing to add replicas");
        sleep(POLL).await;
    }
    loop {
        let status = at_last(|| mds.cluster_status()).await?;
        let pools = at_last(|| mds.list_pools()).await?.pools;
        if status.moves + status.moves_waiting + status.copysets_degraded == 0
            && status.copysets_with_leader == status.copysets
            && pools.iter().all(|pool| pool.copysets_changing == 0)
        {
            return Ok(());
        }
        ensure!(began.elapsed() < TIMEOUT, "the pool does not recover: {:#?}", status.problems);
        sleep(POLL).await;
    }
}

/// Corrupts many pages on one of three replicas. Whatever reads them, be it a guest, a backup, a
/// move or a mirror, must get the right data from another replica.
pub(super) async fn corrupt_pages(op: &mut Operator, _vm: usize) -> Result<Outcome> {
    let site = op.rng.random_range(0..op.clients.len());
    let disks = op.control.site(site).pools[0].chunkservers();
    // With two replicas, a fault could take away the only good copy.
    if disks.len() < 3 {
        return Ok(Outcome::Skipped);
    }
    if op.corrupt_disks[site].is_none() {
        op.control.pause_faults(true);
        sleep(CATCH_UP).await;
        wait_until_replicated(op, site, &disks).await?;
        op.control.pause_faults(false);
    }
    let host = *op.corrupt_disks[site].get_or_insert(disks[op.rng.random_range(0..disks.len())]);
    op.control.note("corrupt", host);
    op.control.order(&[host], Order::CorruptPages);
    Ok(Outcome::Done)
}

/// Scrubs the corrupt disk of a site until it has no bad page, so that any replica may remain alone.
async fn scrub(op: &mut Operator, site: usize) -> Result<()> {
    let Some(host) = op.corrupt_disks[site].take() else { return Ok(()) };
    let (mds, began) = (op.mds(site), clock::now());
    let known = at_last(|| mds.list_chunkservers()).await?.chunkservers;
    let disk = known.iter().find(|it| host_of(&it.addr) == Some(host)).context("no such disk")?.id;
    let request = m::OrderScrubRequest { chunkservers: vec![disk], ..Default::default() };
    loop {
        // A fault may interrupt the scrub or make it skip a copyset, so it may take several orders.
        let order = at_last(|| mds.order_scrub(request.clone())).await?.order;
        sleep(CATCH_UP).await;
        let scrubs = at_last(|| mds.list_scrubs()).await?.scrubs;
        let report = scrubs.into_iter().find(|it| it.chunkserver == disk).and_then(|it| it.report);
        let is_clean = |it: &m::ScrubReport| {
            let has_ended = it.order == order && it.finished_unix_ms >= it.started_unix_ms;
            has_ended && !it.running && it.skipped == 0 && it.bad == 0
        };
        if report.as_ref().is_some_and(is_clean) {
            return Ok(());
        }
        ensure!(began.elapsed() < TIMEOUT, "scrubs do not repair the disk: {report:?}");
    }
}

/// Destroys all disks of the default pool but one, declares them lost, and replaces them.
///
/// The disks die one after the other, so every committed write is on the survivor, and all data must
/// be intact. Ogee cannot know that, and must take all precautions of a real loss, while moves,
/// syncs and backups are running. The preset `healing` covers survivors that are behind.
pub(super) async fn declare_loss(op: &mut Operator, _vm: usize) -> Result<Outcome> {
    let site = op.rng.random_range(0..op.clients.len());
    let mds = op.mds(site);
    let mut disks = op.control.site(site).pools[0].chunkservers();
    op.control.pause_faults(true);
    // A declared loss ends all attaches.
    for vm in op.live_vms() {
        if op.vms[vm].site == site {
            op.shut_down(vm).await?;
        }
    }
    // Status takes a moment to notice what the last faults have done.
    sleep(CATCH_UP).await;
    wait_until_replicated(op, site, &disks).await?;
    scrub(op, site).await?;
    disks.shuffle(&mut op.rng);
    let lost = disks.split_off(1);
    for host in &lost {
        op.control.note("destroy", host);
        op.control.order(&[*host], Order::Destroy);
        sleep(CATCH_UP).await;
    }
    op.excuse_tasks(|task| task.site == site);
    let known = at_last(|| mds.list_chunkservers()).await?.chunkservers;
    let is_lost = |it: &&m::Chunkserver| host_of(&it.addr).is_some_and(|host| lost.contains(&host));
    let chunkservers = known.iter().filter(is_lost).map(|it| it.id).collect();
    for copyset in at_last(|| mds.list_copysets()).await?.copysets {
        if copyset.replicas.iter().any(|replica| host_of(&replica.addr) == Some(disks[0])) {
            op.control.order(&disks, Order::ExpectSalvage { copyset: copyset.id });
        }
    }
    let request = m::DeclareLostRequest { chunkservers, ..Default::default() };
    let began = clock::now();
    // The MDS refuses until the disks have been silent for long enough.
    let reply = loop {
        match mds.declare_lost(request.clone()).await {
            Ok(reply) => break reply,
            Err(error) => ensure!(began.elapsed() < TIMEOUT, "declare the loss: {error}"),
        }
        sleep(POLL).await;
    };
    ensure!(reply.lost.is_empty(), "copysets {:?} were given up despite a survivor", reply.lost);
    for _ in &lost {
        op.control.order(&[op.next_disk], Order::AddDisk { site, pool: 0 });
        disks.push(op.next_disk);
        op.next_disk += 1;
    }
    // A secondary that the loss may have damaged cannot be promoted until it was copied again.
    for vm in op.live_vms() {
        if op.vms[vm].is_mirrored() {
            mirrors::sync(op, vm).await?;
        }
        op.audit_again(vm).await?;
    }
    sleep(CATCH_UP).await;
    op.control.pause_faults(false);
    Ok(Outcome::Done)
}
