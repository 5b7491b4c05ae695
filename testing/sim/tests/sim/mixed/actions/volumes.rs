//! Volumes, snapshots, rollbacks and the trash.

use super::super::audit::{KnownSnapshot, observations};
use super::super::content::STRIDES_MAX;
use super::super::operator::{Operator, POLL, TIMEOUT};
use super::{Feature, Outcome, unless_gone, unless_in_use};
use crate::cluster::DEFAULT_POOL;
use crate::operator::{at_last, made};
use anyhow::{Context, Result, ensure};
use ogee_common::clock;
use ogee_common::name::{TASK_SNAPSHOT, id_text};
use ogee_proto::{MdsErrorKind, mds as m};
use rand::RngExt;
use rand::seq::IndexedRandom;
use std::rc::Rc;

pub(super) async fn create_tenant(op: &Operator) -> Result<()> {
    let quota = m::Quota { bytes: Some(1 << 40), volumes: Some(100), ..Default::default() };
    for client in &op.clients {
        client
            .mds()
            .set_tenant(m::SetTenantRequest { name: "acme".into(), quota: Some(quota) })
            .await?;
    }
    Ok(())
}

/// A data key under the cluster's wrapping key. It is fixed, because new keys come from the kernel
/// and would make two runs of a seed differ.
fn wrapped_key() -> m::WrappedKey {
    let wrapped = "200a762ede4ab88f0b637e3553c396eed0acfdd7d86db332b2c16051047cf818fe710de5\
                   dcd892ab6361b5c7089a20101a3f3d6a8c058a31ba687219e24a7015d1779293d77df15b";
    m::WrappedKey {
        name: "main".into(),
        fingerprint: 0x3159_2b65_dcaa_b6b1,
        data_key: 0xb559_8fc5_8486_8ca1,
        wrapped: wrapped.into(),
    }
}

pub(super) async fn create_vm(op: &mut Operator) -> Result<usize> {
    let site = op.rng.random_range(0..op.clients.len());
    let vm = op.plan_vm(site).context("there is no room for a VM")?;
    let disks = op.rng.random_range(1..=2);
    for disk in 0..disks {
        let is_encrypted = op.mix.has(Feature::Encryption) && disk + 1 == disks;
        let request = m::CreateVolumeRequest {
            path: vm.path_of(disk),
            size_bytes: op.rng.random_range(1..=2) * op.mix.layout.stride_bytes,
            create_parents: true,
            pool: DEFAULT_POOL.into(),
            sector_bytes: op.mix.layout.sector_bytes,
            key: is_encrypted.then(wrapped_key),
            ..Default::default()
        };
        op.mds(site).create_volume(request).await?;
    }
    op.add_vm(vm, &Vec::from_iter((0..disks).map(|disk| (disk, Rc::default())))).await
}

/// Takes a snapshot of all disks together, which must contain every write from before the call.
pub(super) async fn snapshot(op: &mut Operator, vm: usize) -> Result<Outcome> {
    let (mds, name, disks) = (op.mds_of(vm), op.new_name(), op.vms[vm].disks());
    let member = |id: &u64| m::CreateSnapshotRequest { path: id_text(*id), name: name.clone() };
    let (asked_ms, began) = (clock::unix_ms(), clock::now());
    if let [only] = &disks[..] {
        made(at_last(|| mds.create_snapshot(member(only))).await)?;
    } else {
        let group = m::CreateSnapshotGroupRequest { members: disks.iter().map(member).collect() };
        match at_last(|| mds.create_snapshot_group(group.clone())).await {
            // A group snapshot can bypass only one client that does not answer.
            Err(error) if error.kind == MdsErrorKind::InUse => return Ok(Outcome::Skipped),
            created => made(created)?,
        }
    }
    loop {
        let mut taken = op.snapshots_of(vm, op.vms[vm].site).await?;
        taken.retain(|known| known.listed.name == name);
        if taken.len() == disks.len() {
            op.vms[vm].guest.timeline.borrow().require_state(&observations(&taken), asked_ms)?;
            return Ok(Outcome::Done);
        }
        ensure!(began.elapsed() < TIMEOUT, "snapshot {name} does not become ready");
        tokio::time::sleep(POLL).await;
    }
}

/// A random snapshot of a VM at `site`, and mostly also its namesakes on the other disks.
pub(super) async fn choose_snapshots(
    op: &mut Operator,
    vm: usize,
    site: usize,
) -> Result<Vec<KnownSnapshot>> {
    let mut all = op.snapshots_of(vm, site).await?;
    // The oldest snapshot is the most likely to have another size or parent than the volume.
    let chosen = if op.rng.random_bool(0.4) { all.first() } else { all.choose(&mut op.rng) };
    let Some(m::Snapshot { id, name, .. }) = chosen.map(|known| known.listed.clone()) else {
        return Ok(vec![]);
    };
    let takes_all = op.rng.random_bool(0.7);
    all.retain(|known| known.listed.id == id || takes_all && known.listed.name == name);
    Ok(all)
}

pub(super) async fn roll_back(op: &mut Operator, vm: usize) -> Result<Outcome> {
    let (mds, site) = (op.mds_of(vm), op.vms[vm].site);
    let snapshots = choose_snapshots(op, vm, site).await?;
    if snapshots.is_empty() {
        return Ok(Outcome::Skipped);
    }
    op.shut_down(vm).await?;
    let member = |known: &KnownSnapshot| m::RollbackVolumeRequest {
        path: id_text(known.listed.volume),
        snapshot: id_text(known.listed.id),
        detach: false,
    };
    let request = m::RollbackVolumesRequest { members: snapshots.iter().map(member).collect() };
    op.control.log(format_args!("{request:?}"));
    if unless_gone(op, at_last(|| mds.rollback_volumes(request.clone())).await)?.is_none() {
        return Ok(Outcome::Skipped);
    }
    op.vms[vm].guest.timeline.borrow_mut().replace(&observations(&snapshots));
    for KnownSnapshot { listed, .. } in &snapshots {
        let size_bytes = op.stat(site, &id_text(listed.volume)).await?.size_bytes;
        ensure!(size_bytes == listed.size_bytes, "the rollback has left {size_bytes} bytes");
    }
    op.require_current(vm, site).await.map(|()| Outcome::Done)
}

pub(super) async fn grow(op: &mut Operator, vm: usize) -> Result<Outcome> {
    let mut outcome = Outcome::Skipped;
    for id in op.vms[vm].disks() {
        if op.rng.random_bool(0.8) && grow_disk(op, vm, id, 1).await? {
            outcome = Outcome::Done;
        }
    }
    Ok(outcome)
}

/// Adds up to `strides` to a disk, and returns whether it has grown.
async fn grow_disk(op: &Operator, vm: usize, id: u64, strides: u64) -> Result<bool> {
    let (mds, path, stride_bytes) = (op.mds_of(vm), id_text(id), op.mix.layout.stride_bytes);
    let old_bytes = op.stat(op.vms[vm].site, &path).await?.size_bytes;
    let size_bytes = (old_bytes + strides * stride_bytes).min(STRIDES_MAX * stride_bytes);
    if size_bytes == old_bytes {
        return Ok(false);
    }
    let request = m::ExtendVolumeRequest { path, size_bytes };
    op.control.log(format_args!("{request:?}"));
    Ok(unless_in_use(op, at_last(|| mds.extend_volume(request.clone())).await)?.is_some())
}

/// Grows all disks of a VM as far as possible, which exposes any data hidden beyond their ends.
pub(in super::super) async fn grow_fully(op: &Operator, vm: usize) -> Result<()> {
    for id in op.vms[vm].disks() {
        grow_disk(op, vm, id, STRIDES_MAX).await?;
    }
    Ok(())
}

/// Deletes a snapshot at either site, which may also be one that a mirror has created.
pub(super) async fn delete_snapshot(op: &mut Operator, vm: usize) -> Result<Outcome> {
    let site = op.rng.random_range(0..op.clients.len());
    let Some(KnownSnapshot { listed, .. }) = choose_snapshots(op, vm, site).await?.pop() else {
        return Ok(Outcome::Skipped);
    };
    let mds = op.mds(site);
    let request =
        m::DeleteSnapshotRequest { path: id_text(listed.volume), name: id_text(listed.id) };
    op.control.log(format_args!("{request:?} at site {site}"));
    // A backup cannot complete without the temporary snapshot that it reads.
    op.excuse_tasks(|task| {
        task.site == site && listed.name == format!("{TASK_SNAPSHOT}{}", task.id)
    });
    Ok(unless_gone(op, at_last(|| mds.trash_snapshot(request.clone())).await)?.into())
}

pub(super) async fn shut_down(op: &mut Operator, vm: usize) -> Result<Outcome> {
    op.shut_down(vm).await.map(|()| Outcome::Done)
}

pub(super) async fn rename(op: &mut Operator, vm: usize) -> Result<Outcome> {
    let (mds, (disk, id), suffix) = (op.mds_of(vm), op.choose_disk(vm), op.new_name());
    let new_path = format!("{}-{suffix}", op.vms[vm].path_of(disk));
    let request = m::RenameVolumeRequest { path: id_text(id), new_path, create_parents: true };
    made(at_last(|| mds.rename_volume(request.clone())).await).map(|()| Outcome::Done)
}

/// Recovers a deleted snapshot, or the content from before a rollback. The audit then checks it.
pub(super) async fn recover_snapshot(op: &mut Operator, vm: usize) -> Result<Outcome> {
    let mds = op.mds_of(vm);
    let mut items = at_last(|| mds.list_trash()).await?.items;
    items.retain(|item| item.snapshot != 0 && item.path.starts_with(&op.vms[vm].folder));
    let Some(item) = items.choose(&mut op.rng) else { return Ok(Outcome::Skipped) };
    let request =
        m::RecoverTrashRequest { volume: 0, snapshot: item.snapshot, name: op.new_name() };
    op.control.log(format_args!("{request:?}"));
    let recovered = unless_gone(op, at_last(|| mds.recover_trash(request.clone())).await)?;
    op.audit_again(vm).await.map(|()| recovered.into())
}

pub(super) async fn purge_trash(op: &mut Operator, vm: usize) -> Result<Outcome> {
    let mds = op.mds_of(vm);
    let items = at_last(|| mds.list_trash()).await?.items;
    let Some(item) = items.choose(&mut op.rng) else { return Ok(Outcome::Skipped) };
    let request = m::PurgeTrashRequest { volume: item.volume, snapshot: item.snapshot };
    op.control.log(format_args!("{request:?}"));
    Ok(unless_gone(op, at_last(|| mds.purge_trash(request)).await)?.into())
}
