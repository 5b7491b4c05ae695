//! Failures of the hypervisors of the VM that is restarted automatically.
//!
//! An action pauses the random faults, so that it can also require that the VM is restarted in
//! time, or is left alone. Between the actions the VM is exposed to everything else, and then it
//! must merely never run twice.

use super::super::hypervisors::{HYPERVISORS, TAKEOVER_SECONDS, daemon_of, owner};
use super::super::operator::{Operator, POLL, TIMEOUT};
use super::Outcome;
use crate::cluster::{DEFAULT_POOL, Host, Order};
use crate::operator::at_last;
use anyhow::{Context, Result, ensure};
use ogee_common::clock::{self, Instant};
use ogee_common::name::{Labels, STATE_OF_LABEL};
use ogee_proto::mds as m;
use rand::RngExt;
use std::time::Duration;
use tokio::time::sleep;

const TAKEOVER: Duration = Duration::from_secs(TAKEOVER_SECONDS as u64);
/// What the guide promises.
const RESTART_LIMIT: Duration = Duration::from_secs(TAKEOVER_SECONDS as u64 + 30);
/// Enough for elections, and for every monitor to report.
const SETTLE: Duration = Duration::from_secs(10);

pub(super) async fn create_protected_vm(op: &mut Operator) -> Result<()> {
    let mds = op.mds(0);
    let mut volumes: Vec<m::Volume> = vec![];
    for path in ["protected", "protected-state"] {
        let label =
            volumes.first().map(|disk| (STATE_OF_LABEL.to_owned(), disk.disk().to_string()));
        let request = m::CreateVolumeRequest {
            path: path.into(),
            size_bytes: 1 << 20,
            pool: DEFAULT_POOL.into(),
            labels: Labels::from_iter(label),
            ..Default::default()
        };
        volumes.push(mds.create_volume(request).await?);
        let to = Some(owner().into());
        mds.hand_over_volume(m::HandOverVolumeRequest {
            path: path.into(),
            to,
            only_if_free: true,
        })
        .await?;
    }
    op.fleet.volumes.set(Some((volumes[0].disk(), volumes[1].disk())));
    HYPERVISORS.into_iter().for_each(|host| op.fleet.power_on(host));
    ensure!(op.fleet.start_by_hand(HYPERVISORS[0]).await, "the protected VM does not start");
    require_running(op).await.map(drop)
}

async fn wait_for(
    op: &Operator,
    what: &str,
    until: Instant,
    is_done: impl Fn() -> bool,
) -> Result<()> {
    while !is_done() {
        op.fleet.check()?;
        ensure!(clock::now() < until, "timed out waiting for {what}: {:?}", op.fleet.guests());
        sleep(POLL).await;
    }
    op.fleet.check()
}

/// Waits until the VM has one guest, which writes and is known to the MDS, and returns its host.
/// Resets the count of attempts, which the actions would otherwise use up.
pub(in super::super) async fn require_running(op: &Operator) -> Result<Host> {
    let (mds, until) = (op.mds(0), clock::now() + TIMEOUT);
    let before = op.fleet.acknowledged();
    loop {
        switch_restart(op, true).await?;
        sleep(Duration::from_secs(1)).await;
        let listed = at_last(|| mds.list_vm_restarts()).await?.vms;
        op.fleet.check()?;
        if let ([(host, true)], [vm]) = (&op.fleet.guests()[..], &listed[..])
            && op.fleet.acknowledged() > before
            && vm.host == format!("hv{host}")
            && vm.fallbacks.len() == HYPERVISORS.len() - 1
        {
            return Ok(*host);
        }
        ensure!(clock::now() < until, "the VM does not run: {:?} {listed:?}", op.fleet.guests());
    }
}

async fn begin(op: &Operator) -> Result<Host> {
    op.control.pause_faults(true);
    sleep(SETTLE).await;
    require_running(op).await
}

async fn end(op: &Operator) -> Result<Outcome> {
    require_running(op).await?;
    op.control.pause_faults(false);
    Ok(Outcome::Done)
}

async fn require_restart(op: &Operator, failed: Host, until: Instant) -> Result<()> {
    let runs_elsewhere = || op.fleet.guests().iter().any(|(host, runs)| *host != failed && *runs);
    wait_for(op, "the restart", until, runs_elsewhere).await
}

/// Cuts the power of the guest's host. Sometimes the host is back before the takeover time.
pub(super) async fn kill_hypervisor(op: &mut Operator, _vm: usize) -> Result<Outcome> {
    let host = begin(op).await?;
    op.control.note("power off hypervisor", host);
    op.fleet.power_off(host);
    if op.rng.random_bool(0.7) {
        require_restart(op, host, clock::now() + RESTART_LIMIT).await?;
    } else {
        sleep(SETTLE).await;
    }
    op.fleet.power_on(host);
    end(op).await
}

/// Holds or releases all traffic between two sets of hosts.
fn separate(op: &Operator, some: &[Host], others: &[Host], is_cut: bool) {
    for (a, b) in some.iter().flat_map(|a| others.iter().map(move |b| (*a, *b))) {
        for (from, to) in [(a, b), (b, a)] {
            if is_cut { op.control.net.hold(from, to) } else { op.control.net.release(from, to) }
        }
    }
}

fn chunkservers(op: &Operator) -> Vec<Host> {
    op.control.site(0).pools.iter().flat_map(|pool| pool.chunkservers()).collect()
}

/// Cuts the guest's host off for a random time, which often ends in the middle of the restart.
pub(super) async fn cut_off_hypervisor(op: &mut Operator, _vm: usize) -> Result<Outcome> {
    let host = begin(op).await?;
    let storage = [op.control.site(0).mds, chunkservers(op)].concat();
    let is_long = op.rng.random_bool(0.4);
    op.control.note("cut off hypervisor", (host, is_long));
    separate(op, &[host, daemon_of(host)], &storage, true);
    if is_long {
        require_restart(op, host, clock::now() + RESTART_LIMIT).await?;
    } else {
        sleep(TAKEOVER.mul_f64(op.rng.random_range(0.5..1.6))).await;
    }
    separate(op, &[host, daemon_of(host)], &storage, false);
    end(op).await
}

/// The monitor still reports, but the guest's IO hangs.
pub(super) async fn hang_host_daemon(op: &mut Operator, _vm: usize) -> Result<Outcome> {
    let host = begin(op).await?;
    op.control.note("hang host daemon", host);
    op.control.order(&[daemon_of(host)], Order::Freeze);
    if op.rng.random_bool(0.7) {
        require_restart(op, host, clock::now() + RESTART_LIMIT).await?;
    } else {
        sleep(TAKEOVER.mul_f64(op.rng.random_range(0.5..1.6))).await;
    }
    op.control.order(&[daemon_of(host)], Order::Start);
    end(op).await
}

/// Cuts the MDS off from the chunkservers and from the guest's host, which must not disturb the
/// guest. Sometimes that host is then cut off just before the MDS returns. The MDS has not heard it
/// for the takeover time by then, although the guest has only just been confirmed.
pub(super) async fn lose_mds(op: &mut Operator, _vm: usize) -> Result<Outcome> {
    let host = begin(op).await?;
    let (mds, disks, own) = (op.control.site(0).mds, chunkservers(op), [host, daemon_of(host)]);
    op.control.note("lose MDS", host);
    let before = op.fleet.disturbances.get();
    separate(op, &mds, &[&disks[..], &own].concat(), true);
    sleep(TAKEOVER + SETTLE).await;
    ensure!(op.fleet.disturbances.get() == before, "an outage of the MDS has disturbed the guest");
    let is_cut_off = op.rng.random_bool(0.7);
    if is_cut_off {
        separate(op, &own, &disks, true);
        // Until then, the chunkservers would pass on the daemon's last keep-alive.
        sleep(Duration::from_millis(2_100)).await;
    }
    for (node, disk) in mds.iter().flat_map(|node| disks.iter().map(move |disk| (node, disk))) {
        op.control.net.cut(*node, *disk);
    }
    separate(op, &mds, &disks, false);
    if is_cut_off {
        require_restart(op, host, clock::now() + 2 * RESTART_LIMIT).await?;
    }
    separate(op, &own, &[mds, disks].concat(), false);
    end(op).await
}

/// Restarts the host daemon, the monitor or both, which must not disturb the guest.
pub(super) async fn restart_daemons(op: &mut Operator, _vm: usize) -> Result<Outcome> {
    let host = begin(op).await?;
    let both = [host, daemon_of(host)];
    let victims = [&both[..1], &both[1..], &both][op.rng.random_range(0..3)];
    op.control.note("restart on hypervisor", victims);
    let before = op.fleet.disturbances.get();
    op.control.order(victims, Order::Kill);
    sleep(Duration::from_millis(op.rng.random_range(100..5_000))).await;
    op.control.order(victims, Order::Start);
    sleep(TAKEOVER).await;
    ensure!(op.fleet.disturbances.get() == before, "the restart has disturbed the guest");
    end(op).await
}

/// A VM that was shut down stays off, even if its last host then dies. Sometimes that host's daemon
/// is down already, so that the disk remains attached, or a migration has just failed.
pub(super) async fn power_guest_off(op: &mut Operator, _vm: usize) -> Result<Outcome> {
    let host = begin(op).await?;
    let [stays_attached, has_failed_migration] = [(); 2].map(|()| op.rng.random_bool(0.5));
    op.control.note("shut protected VM down", (host, stays_attached, has_failed_migration));
    if has_failed_migration {
        let to = other_hypervisor(op, host);
        ensure!(op.fleet.begin_migration(host, to).await, "the protected VM does not migrate");
        op.fleet.power_off(to);
        sleep(SETTLE).await;
        op.fleet.power_on(to);
    }
    if stays_attached {
        op.control.order(&[daemon_of(host)], Order::Kill);
    }
    op.fleet.stop_guest(host);
    sleep(SETTLE).await;
    op.fleet.power_off(host);
    sleep(RESTART_LIMIT).await;
    ensure!(op.fleet.guests().is_empty(), "a VM that was off has been started");
    op.fleet.power_on(host);
    let next = any_hypervisor(op);
    ensure!(op.fleet.start_by_hand(next).await, "the protected VM does not start");
    end(op).await
}

fn any_hypervisor(op: &mut Operator) -> Host {
    HYPERVISORS[op.rng.random_range(0..HYPERVISORS.len())]
}

fn other_hypervisor(op: &mut Operator, host: Host) -> Host {
    let others = Vec::from_iter(HYPERVISORS.into_iter().filter(|other| *other != host));
    others[op.rng.random_range(0..others.len())]
}

async fn switch_restart(op: &Operator, is_on: bool) -> Result<()> {
    let (_, state) = op.fleet.volumes.get().context("there is no protected VM")?;
    let (mds, request) = (op.mds(0), m::SetVmRestartRequest { volume: state.volume.0, is_on });
    at_last(|| mds.set_vm_restart(request)).await?;
    Ok(())
}

/// Starts the VM by hand on a host that dies or is cut off as soon as the start has returned.
pub(super) async fn fail_after_start(op: &mut Operator, _vm: usize) -> Result<Outcome> {
    let (old, host) = (begin(op).await?, any_hypervisor(op));
    let [dies, loses_leader] = [(); 2].map(|()| op.rng.random_bool(0.5));
    op.control.note("fail after start", (host, dies, loses_leader));
    let storage = [op.control.site(0).mds, chunkservers(op)].concat();
    op.fleet.stop_guest(old);
    sleep(SETTLE).await;
    ensure!(op.fleet.start_by_hand(host).await, "the protected VM does not start");
    if dies {
        op.fleet.power_off(host);
    }
    separate(op, &[host, daemon_of(host)], &storage, true);
    let mut until = clock::now() + RESTART_LIMIT;
    if loses_leader {
        // The next leader knows only what is in the log, and measures the takeover time anew.
        op.control.order(&op.control.site(0).mds, Order::Kill);
        sleep(Duration::from_secs(1)).await;
        op.control.order(&op.control.site(0).mds, Order::Start);
        until += SETTLE;
    }
    require_restart(op, host, until).await?;
    separate(op, &[host, daemon_of(host)], &storage, false);
    if dies {
        op.fleet.power_on(host);
    }
    end(op).await
}

/// Migrates the guest to a host that dies at once, before or after it has attached the disk. The
/// source then reports that it no longer has the guest, as it would after a shutdown.
pub(super) async fn kill_after_migration(op: &mut Operator, _vm: usize) -> Result<Outcome> {
    let source = begin(op).await?;
    let host = other_hypervisor(op, source);
    let [attaches, reboots] = [0.6, 0.3].map(|share| op.rng.random_bool(share));
    op.control.note("power off after migration", (source, host, attaches, reboots));
    ensure!(op.fleet.begin_migration(source, host).await, "the protected VM does not migrate");
    op.fleet.switch_over(source, host);
    ensure!(!attaches || op.fleet.finish_migration(host).await, "the guest gets no disk");
    op.fleet.power_off(host);
    if reboots {
        sleep(Duration::from_secs(1)).await;
    } else {
        require_restart(op, host, clock::now() + RESTART_LIMIT).await?;
    }
    op.fleet.power_on(host);
    end(op).await
}

/// Switches the restart on while the guest's host is cut off. That host will not suspend the guest,
/// so the VM must be reported as down instead of being restarted.
pub(super) async fn protect_cut_off_guest(op: &mut Operator, _vm: usize) -> Result<Outcome> {
    let host = begin(op).await?;
    op.control.note("protect a guest that is cut off", host);
    let storage = [op.control.site(0).mds, chunkservers(op)].concat();
    switch_restart(op, false).await?;
    sleep(SETTLE).await;
    separate(op, &[host, daemon_of(host)], &storage, true);
    switch_restart(op, true).await?;
    sleep(RESTART_LIMIT).await;
    op.fleet.check()?;
    let mds = op.mds(0);
    let listed = at_last(|| mds.list_vm_restarts()).await?.vms;
    ensure!(listed.iter().any(|vm| !vm.trouble.is_empty()), "nothing is reported: {listed:?}");
    separate(op, &[host, daemon_of(host)], &storage, false);
    end(op).await
}
