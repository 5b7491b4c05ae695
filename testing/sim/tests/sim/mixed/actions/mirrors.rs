//! Mirrors between two sites, and failovers in both directions.

use super::super::operator::{Operator, POLL, TIMEOUT};
use super::Outcome;
use crate::mirror::{PEER, Sabotage, pair};
use crate::operator::{at_last, made};
use anyhow::{Context, Result, ensure};
use ogee_client::MdsClient;
use ogee_common::clock;
use ogee_common::name::id_text;
use ogee_proto::MdsErrorKind;
use ogee_proto::mds::MirrorAction::{Demote, Promote, Resync, Sync, Verify};
use ogee_proto::mds::{self as m, MirrorAction, MirrorRole};
use rand::RngExt;
use std::time::Duration;
use tokio::time::sleep;

/// Bytes per second at which a sync takes a few seconds.
const THIN_LINK: u64 = 24 << 10;
/// Both sites sync the time of a sync to milliseconds.
const ROUNDING_MS: u64 = 2;

pub(super) async fn pair_sites(op: &mut Operator) -> Result<()> {
    pair(&op.control, [op.clients[0].mds(), op.clients[1].mds()]).await?;
    for site in 0..2 {
        let request = m::SetSecondarySettingsRequest {
            peer: PEER.into(),
            keep: Some(m::Keep { last: op.rng.random_range(1..=8), ..Default::default() }),
            bandwidth: Some(if op.rng.random_bool(0.3) { THIN_LINK } else { 0 }),
            ..Default::default()
        };
        op.mds(site).set_secondary_settings(request).await?;
        if op.mix.syncs_often {
            tokio::spawn(request_syncs(op.mds(site)));
        }
    }
    Ok(())
}

/// Asks for a sync of all secondary volumes of a site.
fn sync_request() -> m::ChangeMirrorsRequest {
    let selection = Some(m::MirrorSelection { peer: PEER.into(), ..Default::default() });
    m::ChangeMirrorsRequest { action: Sync.into(), selection, ..Default::default() }
}

/// Keeps a site syncing, so that syncs overlap with other actions far more often than the shortest
/// interval of a policy would allow.
async fn request_syncs(mds: MdsClient) {
    loop {
        sleep(ogee_common::rng::jitter(Duration::from_secs(1))).await;
        // A site without secondary volumes refuses, and nothing depends on the answer.
        drop(mds.change_mirrors(sync_request()).await);
    }
}

async fn list(op: &Operator, site: usize) -> Result<Vec<m::Mirror>> {
    let mds = op.mds(site);
    Ok(at_last(|| mds.list_mirrors(Default::default())).await?.mirrors)
}

/// The mirrors of a VM's disks at one site, in the order of the disks.
async fn mirrors_of(op: &Operator, vm: usize, site: usize) -> Result<Vec<m::Mirror>> {
    let all = list(op, site).await?;
    let find = |id: &u64| all.iter().find(|mirror| mirror.volume == *id).cloned();
    let found: Option<_> = op.vms[vm].volumes[site].iter().map(find).collect();
    found.with_context(|| format!("a mirror has disappeared at site {site}: {all:#?}"))
}

/// Creates a mirror policy for a VM unless it is mirrored already, and waits for its first copy.
async fn protect(op: &mut Operator, vm: usize) -> Result<()> {
    if op.vms[vm].is_mirrored() {
        return Ok(());
    }
    let (mds, site) = (op.mds_of(vm), op.vms[vm].site);
    let folders = vec![op.vms[vm].folder.clone()];
    let policy = m::PolicySpec {
        name: op.new_name(),
        filter: Some(m::VolumeFilter { folders, ..Default::default() }),
        together: true,
        ..Default::default()
    };
    let create = async |flatten_clones| {
        let mirror =
            Some(m::MirrorSpec { peer: PEER.into(), interval_seconds: 10, flatten_clones });
        at_last(|| mds.create_policy(m::PolicySpec { mirror: mirror.clone(), ..policy.clone() }))
            .await
    };
    match create(op.rng.random_bool(0.2)).await {
        // The VM is a clone of a volume that the peer may not read.
        Err(error) if error.kind == MdsErrorKind::InvalidArgument => made(create(true).await)?,
        created => made(created)?,
    }
    let began = clock::now();
    loop {
        let (here, there) = (list(op, site).await?, list(op, 1 - site).await?);
        let copy_of = |id: &u64| {
            let disk = &here.iter().find(|mirror| mirror.volume == *id)?.disk;
            let copy = there.iter().find(|mirror| mirror.disk == *disk)?;
            copy.as_of_unix_ms.map(|_| copy.volume)
        };
        if let Some(copies) = op.vms[vm].disks().iter().map(copy_of).collect() {
            op.vms[vm].volumes[1 - site] = copies;
            return Ok(());
        }
        ensure!(began.elapsed() < TIMEOUT, "the first copy does not end: {here:#?} {there:#?}");
        sleep(POLL).await;
    }
}

/// Carries out a mirror command for all disks of a VM at one site. A refusal is retried, because
/// the command may be early, as when the peer is restarting or a pool move has yet to end.
async fn change(
    op: &Operator,
    vm: usize,
    site: usize,
    action: MirrorAction,
    force: bool,
) -> Result<Vec<m::MirrorChange>> {
    let paths = op.vms[vm].volumes[site].iter().copied().map(id_text).collect();
    let mut request = m::ChangeMirrorsRequest {
        action: action.into(),
        selection: Some(m::MirrorSelection { paths, ..Default::default() }),
        force,
        ..Default::default()
    };
    op.control.log(format_args!("{action:?} at site {site}"));
    let began = clock::now();
    loop {
        let obstacle = match op.mds(site).change_mirrors(request.clone()).await {
            Ok(reply) if reply.waits_for.is_empty() => return Ok(reply.changes),
            Ok(reply) => {
                request.since_unix_ms = reply.since_unix_ms;
                reply.waits_for
            }
            Err(error) => {
                request.since_unix_ms = 0;
                error.message
            }
        };
        if began.elapsed() > TIMEOUT {
            let mirrors = mirrors_of(op, vm, site).await?;
            anyhow::bail!("{action:?} at site {site} does not succeed: {obstacle}: {mirrors:#?}");
        }
        sleep(POLL).await;
    }
}

/// Syncs a VM, after which the secondary must have every write from before the call.
pub(super) async fn sync(op: &mut Operator, vm: usize) -> Result<Outcome> {
    protect(op, vm).await?;
    let secondary = 1 - op.vms[vm].site;
    let asked_ms = clock::unix_ms();
    change(op, vm, secondary, Sync, false).await?;
    let began = clock::now();
    // Another sync may end while the disks are being read one after the other.
    let found = loop {
        let newest = |all: Vec<m::Mirror>| Vec::from_iter(all.into_iter().map(|it| it.snapshot));
        let before = newest(mirrors_of(op, vm, secondary).await?);
        let found = op.read_vm(vm, secondary).await;
        if before == newest(mirrors_of(op, vm, secondary).await?) {
            break found?;
        }
        ensure!(began.elapsed() < TIMEOUT, "the secondary cannot be read between two syncs");
    };
    let timeline = op.vms[vm].guest.timeline.borrow();
    let checked = timeline.require_state(&found, asked_ms - ROUNDING_MS);
    checked.context("the secondary after a sync").map(|()| Outcome::Done)
}

/// Syncs a stopped VM, and fails unless both sites then have its newest state and the same sizes.
pub(in super::super) async fn require_equal_sites(op: &Operator, vm: usize) -> Result<()> {
    let (primary, secondary) = (op.vms[vm].site, 1 - op.vms[vm].site);
    let began = clock::now();
    let follows = |mirror: &m::Mirror| mirror.role() == MirrorRole::Secondary;
    while !mirrors_of(op, vm, secondary).await?.iter().all(follows) {
        ensure!(began.elapsed() < TIMEOUT, "the demoted site does not become the secondary");
        sleep(POLL).await;
    }
    change(op, vm, secondary, Sync, false).await?;
    op.require_current(vm, primary).await?;
    op.require_current(vm, secondary).await?;
    let [first, second] = &op.vms[vm].volumes;
    for (first, second) in first.iter().zip(second) {
        let first = op.stat(0, &id_text(*first)).await?.size_bytes;
        let second = op.stat(1, &id_text(*second)).await?.size_bytes;
        ensure!(first == second, "a disk has {first} bytes at one site, and {second} at the other");
    }
    Ok(())
}

/// Makes the other site the primary in the model. A secondary cannot move between pools, so the
/// VM's open tasks may fail.
fn swap_sites(op: &mut Operator, vm: usize) {
    op.vms[vm].site = 1 - op.vms[vm].site;
    op.excuse_tasks(|task| task.vm == vm);
}

pub(super) async fn planned_failover(op: &mut Operator, vm: usize) -> Result<Outcome> {
    protect(op, vm).await?;
    op.shut_down(vm).await?;
    let old = op.vms[vm].site;
    change(op, vm, old, Demote, false).await?;
    change(op, vm, 1 - old, Promote, false).await?;
    swap_sites(op, vm);
    op.require_current(vm, 1 - old).await?;
    require_equal_sites(op, vm).await.map(|()| Outcome::Done)
}

/// Asks for a sync, and usually returns soon after it has begun to copy.
async fn begin_sync(op: &mut Operator, vm: usize) -> Result<()> {
    const LOOK_EVERY: Duration = Duration::from_millis(40);
    let secondary = 1 - op.vms[vm].site;
    // The site may refuse, for example because it is not yet the secondary again.
    drop(op.mds(secondary).change_mirrors(sync_request()).await);
    for _ in 0..50 {
        if mirrors_of(op, vm, secondary).await?.iter().any(|mirror| mirror.total_bytes > 0) {
            break;
        }
        sleep(LOOK_EVERY).await;
    }
    let longest_ms = [1, 30, 500][op.rng.random_range(0..3)];
    sleep(Duration::from_millis(op.rng.random_range(0..longest_ms))).await;
    Ok(())
}

/// Promotes the secondary while the guest may still be writing at the old primary, and then
/// abandons those writes.
pub(super) async fn forced_failover(op: &mut Operator, vm: usize) -> Result<Outcome> {
    protect(op, vm).await?;
    let old = op.vms[vm].site;
    if op.rng.random_bool(0.7) {
        begin_sync(op, vm).await?;
    }
    let changes = change(op, vm, 1 - old, Promote, true).await?;
    let as_of = changes.iter().filter_map(|change| change.mirror.as_ref()?.as_of_unix_ms).min();
    op.shut_down(vm).await?;
    swap_sites(op, vm);
    let promoted = op.read_vm(vm, 1 - old).await?;
    {
        let mut timeline = op.vms[vm].guest.timeline.borrow_mut();
        let since_ms = as_of.unwrap_or(0).saturating_sub(ROUNDING_MS);
        timeline.require_state(&promoted, since_ms).context("the promoted volumes")?;
        timeline.replace(&promoted);
    }
    if op.rng.random_bool(0.5) {
        op.boot(vm).await?;
    }
    change(op, vm, old, Demote, false).await?;
    change(op, vm, old, Resync, false).await?;
    op.shut_down(vm).await?;
    require_equal_sites(op, vm).await.map(|()| Outcome::Done)
}

/// Has Ogee compare the sites, which must not find a difference.
pub(super) async fn verify(op: &mut Operator, vm: usize) -> Result<Outcome> {
    protect(op, vm).await?;
    for change in change(op, vm, 1 - op.vms[vm].site, Verify, false).await? {
        let found = change.mirror.and_then(|mirror| mirror.verification).unwrap_or_default();
        ensure!(found.finished_unix_ms > 0 && found.differing_bytes == 0, "{found:?}");
    }
    Ok(Outcome::Done)
}

/// Has all data copied into the secondary again, as after a difference was found.
pub(super) async fn repair(op: &mut Operator, vm: usize) -> Result<Outcome> {
    protect(op, vm).await?;
    change(op, vm, 1 - op.vms[vm].site, Resync, true).await?;
    if op.rng.random_bool(0.5) { sync(op, vm).await } else { Ok(Outcome::Done) }
}

pub(super) async fn limit_bandwidth(op: &mut Operator, vm: usize) -> Result<Outcome> {
    let mds = op.mds(1 - op.vms[vm].site);
    let bandwidth = Some(THIN_LINK * op.rng.random_range(0..3));
    let request =
        m::SetSecondarySettingsRequest { peer: PEER.into(), bandwidth, ..Default::default() };
    at_last(|| mds.set_secondary_settings(request.clone())).await?;
    Ok(Outcome::Done)
}

pub(super) async fn break_link(op: &mut Operator, _vm: usize) -> Result<Outcome> {
    Sabotage::Cut.apply(&op.control);
    Ok(Outcome::Done)
}
