//! Which gateways an export has.
//!
//! Invariants: each gateway of an export is registered, and its certificate already gives it access
//! to the volume, so becoming a gateway grants no new right. The export's owner is one of its
//! gateways.

use crate::limits::NVME_PATHS_MAX;
use crate::nvme::owners::begin_holding;
use crate::nvme::refusal::NvmeRefusal;
use crate::nvme::rows::{NvmeExportRow, NvmeGatewayRow};
use crate::nvme::{name_of, store};
use crate::row::Counter;
use crate::tx::Tx;
use crate::{Step, access};
use ogee_common::id::{NvmeExportId, NvmeGatewayId, VolumeId};
use std::collections::BTreeSet;
use std::ops::RangeInclusive;

const PATHS_BY_DEFAULT: usize = 4;
/// The number of ranges of controller ids. Together they stay below 0xfff0, where the reserved ids
/// begin.
const RANGES: u8 = 63;
const RANGE_IDS: u32 = 1024;

impl NvmeExportRow {
    /// The controller ids that a gateway may use. Each path has its own range, because Linux
    /// refuses a path whose controller has the same id as another path's.
    pub fn controller_ids(&self, gateway: NvmeGatewayId) -> RangeInclusive<u32> {
        let below = u32::from(self.paths[&gateway]) * RANGE_IDS;
        below + 1..=below + RANGE_IDS
    }

    /// Adds a path with the next free range of controller ids. Ranges are assigned cyclically and
    /// not reused at once, because a host may still have the controller of a removed path.
    fn add_path(&mut self, gateway: NvmeGatewayId) {
        while !self.paths.contains_key(&gateway) {
            self.last_range = (self.last_range + 1) % RANGES;
            if self.paths.values().all(|range| *range != self.last_range) {
                self.paths.insert(gateway, self.last_range);
            }
        }
    }
}

fn may_serve(tx: &Tx<'_>, gateway: NvmeGatewayId, volume: VolumeId) -> Step<bool> {
    let Some(row) = tx.get::<NvmeGatewayRow>(&gateway)? else { return Ok(false) };
    let Some(who) = row.principal else { return Ok(true) };
    Ok(!access::is_revoked(tx, &who.name)? && access::reaches(tx, &who, volume)?)
}

pub(super) fn out_of_reach(
    tx: &Tx<'_>,
    gateway: &NvmeGatewayRow,
    volume: VolumeId,
) -> Step<NvmeRefusal> {
    let path = name_of(tx, volume, None)?;
    let advice = match &gateway.principal {
        Some(who) if who.tenant().is_none() && !access::is_revoked(tx, &who.name)? => {
            format!("for each gateway's host: ogee volume assign {path} {}", who.name)
        }
        _ => "see: ogee nvme gateway ls".to_owned(),
    };
    Ok(NvmeRefusal::OutOfReach { gateway: gateway.name.clone(), path, advice })
}

/// Adds paths through `candidates`, in their order, up to the default number.
pub(super) fn fill_paths(
    tx: &Tx<'_>,
    row: &mut NvmeExportRow,
    candidates: &[NvmeGatewayId],
) -> Step<()> {
    for gateway in candidates {
        if row.paths.len() < PATHS_BY_DEFAULT && may_serve(tx, *gateway, row.volume)? {
            row.add_path(*gateway);
        }
    }
    Ok(())
}

pub(super) fn pin_paths(
    tx: &mut Tx<'_>,
    row: &mut NvmeExportRow,
    wanted: &BTreeSet<NvmeGatewayId>,
) -> Step<()> {
    if wanted.len() > NVME_PATHS_MAX {
        return Err(NvmeRefusal::TooManyPaths.into());
    }
    for id in wanted {
        let gateway = tx.get(id)?.ok_or_else(|| NvmeRefusal::NoSuchGateway(id.to_string()))?;
        if !may_serve(tx, *id, row.volume)? {
            return Err(out_of_reach(tx, &gateway, row.volume)?.into());
        }
        row.add_path(*id);
    }
    row.paths.retain(|id, _| wanted.contains(id));
    row.is_pinned = true;
    depose_if_removed(tx, row)
}

fn depose_if_removed(tx: &mut Tx<'_>, row: &mut NvmeExportRow) -> Step<()> {
    match row.owner {
        Some(owner) if !row.paths.contains_key(&owner.gateway) => begin_holding(tx, row, None),
        _ => Ok(()),
    }
}

/// Removes the paths that an export may no longer have, and adds those that it lacks.
pub(super) fn review(tx: &mut Tx<'_>, id: NvmeExportId, mut row: NvmeExportRow) -> Step<()> {
    let before = row.paths.clone();
    for gateway in before.keys() {
        if !may_serve(tx, *gateway, row.volume)? {
            row.paths.remove(gateway);
        }
    }
    if !row.is_pinned && row.paths.len() < PATHS_BY_DEFAULT {
        let mut all = Vec::from_iter(tx.all::<NvmeGatewayRow>()?.into_iter().map(|(id, _)| id));
        // Start at a different gateway for each export, so that the exports of a removed gateway
        // are spread over the others.
        let first = id.0.checked_rem(all.len() as u64).unwrap_or(0);
        all.rotate_left(usize::try_from(first).expect("less than a length"));
        fill_paths(tx, &mut row, &all)?;
    }
    if row.paths == before {
        return Ok(());
    }
    depose_if_removed(tx, &mut row)?;
    store(tx, id, row)
}

pub(super) fn review_all(tx: &mut Tx<'_>) -> Step<()> {
    tx.all::<NvmeExportRow>()?.into_iter().try_for_each(|(id, row)| review(tx, id, row))
}

/// Removes a tenant's gateways, so that the hosts of a later tenant with the same name are not sent
/// to them.
pub(super) fn forget_those_of(tx: &mut Tx<'_>, tenant: &str) -> Step<()> {
    let mut all = tx.all::<NvmeGatewayRow>()?;
    all.retain(|(_, row)| row.tenant() == Some(tenant));
    for (id, _) in &all {
        tx.delete::<NvmeGatewayRow>(id);
    }
    if all.is_empty() { Ok(()) } else { review_all(tx) }
}

/// Registers a gateway process. Does nothing if another process has registered under this name
/// since the leader checked.
pub(super) fn register(tx: &mut Tx<'_>, new: &NvmeGatewayRow, instead_of: u64) -> Step<()> {
    let known = tx.all::<NvmeGatewayRow>()?.into_iter().find(|(_, row)| row.name == new.name);
    let Some((gateway, old)) = known else {
        let gateway = NvmeGatewayId(tx.next_id(Counter::NvmeGateway)?);
        tx.put(&gateway, new);
        return review_all(tx);
    };
    if old.incarnation != instead_of {
        return Ok(());
    }
    tx.put(&gateway, new);
    if old.addr != new.addr {
        for (id, row) in tx.all::<NvmeExportRow>()? {
            if row.paths.contains_key(&gateway) {
                store(tx, id, row)?;
            }
        }
    }
    if old.principal == new.principal { Ok(()) } else { review_all(tx) }
}
