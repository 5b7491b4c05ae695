//! Clones, which become VMs of their own, and the deletion of VMs that others were cloned from.

use super::super::operator::Operator;
use super::volumes::choose_snapshots;
use super::{Outcome, unless_gone, unless_in_use};
use crate::operator::at_last;
use anyhow::Result;
use ogee_client::MdsCallError;
use ogee_common::clock;
use ogee_common::name::id_text;
use ogee_proto::{MdsErrorKind, mds as m};
use rand::RngExt;

/// Returns whether the clone exists now.
async fn clone(op: &Operator, site: usize, request: m::CloneVolumeRequest) -> Result<bool> {
    let mds = op.mds(site);
    let request = m::CloneVolumeRequest { create_parents: true, ..request };
    op.control.log(format_args!("{request:?} at site {site}"));
    match at_last(|| mds.clone_volume(request.clone())).await {
        Err(MdsCallError { kind: MdsErrorKind::AlreadyExists, .. }) => Ok(true),
        answer => Ok(unless_gone(op, answer)?.is_some()),
    }
}

/// Clones a snapshot at either site.
pub(super) async fn clone_snapshot(op: &mut Operator, vm: usize) -> Result<Outcome> {
    let site = op.rng.random_range(0..op.clients.len());
    let (Some(new), Some(parent)) = (op.plan_vm(site), choose_snapshots(op, vm, site).await?.pop())
    else {
        return Ok(Outcome::Skipped);
    };
    let request = m::CloneVolumeRequest {
        path: id_text(parent.listed.volume),
        source_snapshot: id_text(parent.listed.id),
        new_path: new.path_of(0),
        ..Default::default()
    };
    if !clone(op, site, request).await? {
        return Ok(Outcome::Skipped);
    }
    op.add_vm(new, &[(0, parent.content)]).await.map(|_| Outcome::Done)
}

/// Clones a volume under its guest, which takes a hidden snapshot.
pub(super) async fn clone_live(op: &mut Operator, vm: usize) -> Result<Outcome> {
    let site = op.vms[vm].site;
    let Some(new) = op.plan_vm(site) else { return Ok(Outcome::Skipped) };
    let (disk, id) = op.choose_disk(vm);
    let asked_ms = clock::unix_ms();
    let new_path = new.path_of(0);
    let request = m::CloneVolumeRequest {
        path: id_text(id),
        new_path: new_path.clone(),
        ..Default::default()
    };
    if !clone(op, site, request).await? {
        return Ok(Outcome::Skipped);
    }
    let content = op.read(site, &new_path).await?;
    op.vms[vm].guest.timeline.borrow().require_state(&[(disk, content.clone())], asked_ms)?;
    op.add_vm(new, &[(0, content)]).await.map(|_| Outcome::Done)
}

pub(super) async fn flatten(op: &mut Operator, vm: usize) -> Result<Outcome> {
    let mds = op.mds_of(vm);
    let request = m::FlattenVolumeRequest { path: id_text(op.choose_disk(vm).1), cancel: false };
    Ok(unless_in_use(op, at_last(|| mds.flatten_volume(request.clone())).await)?.into())
}

pub(super) async fn delete_vm(op: &mut Operator, vm: usize) -> Result<Outcome> {
    if op.live_vms().len() == 1 {
        return Ok(Outcome::Skipped);
    }
    op.shut_down(vm).await?;
    op.vms[vm].is_deleted = true;
    let mds = op.mds_of(vm);
    for id in op.vms[vm].disks() {
        let request = m::TrashVolumeRequest { path: id_text(id), take: false };
        unless_gone(op, at_last(|| mds.trash_volume(request.clone())).await)?;
    }
    Ok(Outcome::Done)
}
