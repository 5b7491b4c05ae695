//! Templates: the parent snapshots of mirrored clones. Each template is sent to a peer only once,
//! however many clones it has.
//!
//! The secondary site receives a template in a temporary volume, the *carrier*, and then purges
//! that volume, which leaves only the snapshot. If the template's real volume is a secondary too,
//! the snapshot moves to that volume. Invariant: a peer can refer only to templates that it has
//! sent or was offered.

use crate::layers::gc;
use crate::layers::rows::{ChildRow, LayerRow, ParentRef};
use crate::mirrors::eligibility::CARRIER_PREFIX;
use crate::mirrors::refusal::MirrorRefusal;
use crate::mirrors::rows::{MirrorRow, SourceTemplate, TemplateIdRow, TemplateRow};
use crate::mirrors::{eligibility, points};
use crate::snapshots::rows::{LayerSnapshotRow, SnapshotNameRow, SnapshotRow};
use crate::tx::Tx;
use crate::volumes::namespace::ROOT;
use crate::volumes::options;
use crate::volumes::rows::{EntryRow, VolumeOptionsRow, VolumeRow};
use crate::{Step, cluster, layers, mirrors};
use ogee_common::id::{PeerId, VolumeId, VolumeSnapshotId};
use ogee_common::owner::DiskId;
use ogee_proto::key::data_key_of;

/// The maximum number of templates of one volume. Each adds a layer at the secondary.
pub const TEMPLATES_MAX: usize = 8;
/// How many of a snapshot's clones are examined to find out whether any of them is mirrored.
const CHILDREN_SEARCHED_MAX: usize = 64;
/// How long a received template is kept while it has no clone, and how long an unfinished copy of a
/// template is kept.
const WAITS_MS: u64 = 86_400_000;

/// The templates that a mirrored snapshot depends on, nearest first. They include snapshots of its
/// own volume, so that a template and its volume share their data at the secondary too.
pub fn of(tx: &Tx<'_>, snapshot: VolumeSnapshotId) -> Step<Vec<VolumeSnapshotId>> {
    let top: SnapshotRow = tx.get(&snapshot)?.ok_or(MirrorRefusal::Changed)?;
    let mirror = mirrors::of(tx, top.volume)?;
    let mut found = vec![];
    if mirror.terms.flatten_clones {
        return Ok(found);
    }
    let mut above = top.volume;
    for at in [top.as_parent()].into_iter().chain(layers::ancestry(tx, &tx.expect(&top.layer)?)?) {
        let volume = tx.expect::<LayerRow>(&at.layer)?.volume;
        for ((_, seq), LayerSnapshotRow(id)) in
            tx.under::<LayerSnapshotRow>(&at.layer)?.into_iter().rev()
        {
            let is_parent = seq == at.seq && volume != above;
            let is_read = seq <= at.seq && id != snapshot;
            let is_template = is_parent || is_read && has_mirrored_clone(tx, id, mirror.peer)?;
            if is_template && eligibility::may_travel(tx, id, mirror.peer)? {
                found.push(id);
            }
        }
        above = volume;
    }
    found.truncate(TEMPLATES_MAX);
    Ok(found)
}

fn has_mirrored_clone(tx: &Tx<'_>, id: VolumeSnapshotId, peer: PeerId) -> Step<bool> {
    let row: SnapshotRow = tx.expect(&id)?;
    if row.clones == 0 {
        return Ok(false);
    }
    for ((.., child), _) in
        tx.scan::<ChildRow>(&(row.layer, row.seq), None, CHILDREN_SEARCHED_MAX)?
    {
        let clone = tx.expect::<LayerRow>(&child)?.volume;
        let shares = |mirror: MirrorRow| mirror.peer == peer && !mirror.terms.flatten_clones;
        if clone != row.volume && tx.get(&clone)?.is_some_and(shares) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Lets the peer read the templates of a snapshot.
pub(super) fn offer(tx: &mut Tx<'_>, snapshot: VolumeSnapshotId) -> Step<()> {
    for template in of(tx, snapshot)? {
        let clone = tx.expect::<SnapshotRow>(&snapshot)?.volume;
        let peer = mirrors::of(tx, clone)?.peer;
        let volume = tx.expect::<SnapshotRow>(&template)?.volume;
        let id = DiskId { cluster: cluster::id(tx)?, volume, snapshot: Some(template) };
        let new = TemplateRow { id, offered_for: None, received_unix_ms: 0 };
        let row = tx.get(&(template, peer))?.unwrap_or(new);
        pin(tx, template, peer, &TemplateRow { offered_for: Some(clone), ..row })?;
    }
    Ok(())
}

pub(super) fn pin(
    tx: &mut Tx<'_>,
    snapshot: VolumeSnapshotId,
    peer: PeerId,
    row: &TemplateRow,
) -> Step<()> {
    if let Some(other) = find(tx, peer, row.id)?.filter(|other| *other != snapshot) {
        release(tx, other, peer)?;
    }
    tx.put(&(peer, row.id.to_string()), &TemplateIdRow(snapshot));
    tx.put(&(snapshot, peer), row);
    Ok(())
}

pub(super) fn find(tx: &Tx<'_>, peer: PeerId, id: DiskId) -> Step<Option<VolumeSnapshotId>> {
    Ok(tx.get::<TemplateIdRow>(&(peer, id.to_string()))?.map(|row| row.0))
}

pub fn is_unused(tx: &Tx<'_>, id: VolumeSnapshotId, peer: PeerId, now_unix_ms: u64) -> Step<bool> {
    let Some(row) = tx.get::<TemplateRow>(&(id, peer))? else { return Ok(false) };
    let snapshot: SnapshotRow = tx.expect(&id)?;
    let waits = row.received_unix_ms > 0 && now_unix_ms < row.received_unix_ms + WAITS_MS;
    Ok(snapshot.hidden && snapshot.clones + snapshot.rollbacks == 0 && !waits)
}

/// The carriers of partly received templates whose transfer has been idle for `WAITS_MS`.
pub fn abandoned(tx: &Tx<'_>, now_unix_ms: u64) -> Step<Vec<VolumeId>> {
    let is_abandoned =
        |row: MirrorRow| row.is_template() && row.received.offer_unix_ms + WAITS_MS < now_unix_ms;
    let mut found = vec![];
    for (_, entry) in tx.under::<EntryRow>(&(ROOT, CARRIER_PREFIX.to_owned()))? {
        if let EntryRow::Volume(id) = entry
            && tx.get(&id)?.is_some_and(is_abandoned)
        {
            found.push(id);
        }
    }
    Ok(found)
}

/// Stops keeping a snapshot as a template for `peer`. If the snapshot is hidden and nothing else
/// needs it, the leader deletes it later.
pub(super) fn release(tx: &mut Tx<'_>, snapshot: VolumeSnapshotId, peer: PeerId) -> Step<()> {
    let row: TemplateRow = tx.expect(&(snapshot, peer))?;
    tx.delete::<TemplateRow>(&(snapshot, peer));
    tx.delete::<TemplateIdRow>(&(peer, row.id.to_string()));
    tx.get(&snapshot)?.map_or(Ok(()), |row| gc::put_snapshot(tx, snapshot, &row))
}

/// Whether a volume has the same sector size and data key as `other`, so that the two can share
/// layers.
pub(super) fn is_like(tx: &Tx<'_>, volume: VolumeId, other: &VolumeOptionsRow) -> Step<bool> {
    let format = |of: &VolumeOptionsRow| (of.sector_bytes, data_key_of(of.key.as_ref()));
    Ok(format(&options::of(tx, volume)?) == format(other))
}

/// Moves a received template from its carrier to the secondary of the volume that it is a snapshot
/// of, if that secondary exists.
pub(super) fn reunite(tx: &mut Tx<'_>, peer: PeerId, template: &SourceTemplate) -> Step<()> {
    let Some(id) = find(tx, peer, template.id)? else { return Ok(()) };
    let Some((home, mirror)) = mirrors::by_disk(tx, peer, template.disk)? else { return Ok(()) };
    let mut row: SnapshotRow = tx.expect(&id)?;
    let carrier = row.volume;
    let layer: LayerRow = tx.expect(&row.layer)?;
    let is_carried =
        eligibility::is_purged_carrier(tx, carrier)? && row.hidden && layer.snapshots == 1;
    let fits = mirror.is_secondary()
        && tx.expect::<VolumeRow>(&home)?.pool == layer.pool
        && is_like(tx, home, &options::of(tx, carrier)?)?;
    if !is_carried || !fits {
        return Ok(());
    }
    gc::change_volume(tx, row.layer, home)?;
    tx.delete::<SnapshotNameRow>(&(carrier, row.name.clone()));
    tx.put(&(home, row.name.clone()), &SnapshotNameRow(id));
    row.volume = home;
    for ((.., child), _) in tx.under::<ChildRow>(&(row.layer, row.seq))? {
        if tx.expect::<LayerRow>(&child)?.volume == home {
            row.clones -= 1;
            row.rollbacks += 1;
        }
    }
    tx.put(&id, &row);
    if let Some(name) = &template.name {
        points::show(tx, id, name)?;
    }
    // Make the oldest of the volume's own layers its first layer. Otherwise the template that it
    // has just received would be shown as its clone parent.
    let mut volume: VolumeRow = tx.expect(&home)?;
    while let Some(ParentRef { layer, .. }) =
        tx.get::<LayerRow>(&volume.first_layer)?.and_then(|first| first.parent)
        && tx.expect::<LayerRow>(&layer)?.volume == home
    {
        volume.first_layer = layer;
    }
    tx.put(&home, &volume);
    gc::forget_volume_if_unused(tx, carrier)
}
