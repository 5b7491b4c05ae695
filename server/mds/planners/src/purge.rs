//! Chooses the items of the trash that are purged early to make room on a full disk.
//!
//! A purge cannot be undone, so this counts only bytes that are certain to be freed. Disks report
//! their usage per layer, so an item counts for nothing while its layer has another snapshot or a
//! clone that stays.
//!
//! Invariants: nothing is chosen unless the choice frees enough. An item is never chosen if its
//! retention is longer than the default, or if its volume has its own retention.

use ogee_common::id::LayerId;
use ogee_mds_machine::Step;
use ogee_mds_machine::layers::rows::{ChildRow, LayerRow};
use ogee_mds_machine::snapshots::is_in_trash;
use ogee_mds_machine::snapshots::rows::{LayerSnapshotRow, SnapshotRow};
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::volumes::rows::VolumeRow;
use ogee_mds_machine::volumes::trash::{TrashEntry, TrashItems, hours_of};
use ogee_mds_machine::{layers, mirrors};

/// A set of trash items, and the bytes of one layer that purging all of them would free.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PurgeOffer {
    pub items: TrashItems,
    pub bytes: u64,
}

/// The layers that an item keeps alive, maybe together with others.
pub fn layers_of(tx: &Tx<'_>, entry: TrashEntry) -> Step<Vec<LayerId>> {
    let own = match entry {
        TrashEntry::Volume(id) => tx.get::<VolumeRow>(&id)?.map(|row| row.layer),
        TrashEntry::Snapshot(id) => tx.get::<SnapshotRow>(&id)?.map(|row| row.layer),
    };
    let Some(own) = own else { return Ok(vec![]) };
    let ancestry = layers::ancestry(tx, &tx.expect(&own)?)?;
    Ok(ancestry.iter().map(|parent| parent.layer).chain([own]).collect())
}

/// Collects the trash items that keep a layer's data alive. Each method returns `false` if
/// something that may not be purged keeps that data too.
struct Holders<'a> {
    tx: &'a Tx<'a>,
    default_keep_ms: u64,
    items: TrashItems,
}

impl Holders<'_> {
    fn add_item(&mut self, entry: TrashEntry) -> Step<bool> {
        let Some((retention, volume)) = entry.find(self.tx)? else { return Ok(false) };
        if retention.keep_ms > self.default_keep_ms || hours_of(self.tx, volume)?.is_some() {
            return Ok(false);
        }
        self.items.insert(retention.order, entry);
        Ok(true)
    }

    fn add_head(&mut self, layer: LayerId) -> Step<bool> {
        let Some(row) = self.tx.get::<LayerRow>(&layer)? else { return Ok(false) };
        Ok(!row.head || self.add_item(TrashEntry::Volume(row.volume))?)
    }

    /// Adds the trash items that hold the layer's snapshots or their clones. The maximum ancestry
    /// depth bounds the recursion.
    fn add_snapshots(&mut self, layer: LayerId) -> Step<bool> {
        for (at, LayerSnapshotRow(id)) in self.tx.under::<LayerSnapshotRow>(&layer)? {
            let row: SnapshotRow = self.tx.expect(&id)?;
            // A snapshot that a mirror holds is released only by purging its volume, which ends the
            // mirror.
            let is_mirrored = mirrors::is_pinned(self.tx, row.volume, id)?;
            if !row.hidden
                || is_mirrored && !self.add_item(TrashEntry::Volume(row.volume))?
                || is_in_trash(self.tx, id)? && !self.add_item(TrashEntry::Snapshot(id))?
            {
                return Ok(false);
            }
            for ((_, _, child), ChildRow) in self.tx.under::<ChildRow>(&at)? {
                if !self.add_head(child)? || !self.add_snapshots(child)? {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }
}

/// The trash items whose purge would free space of `layer`, or `None` if there are none. The layer
/// has `newest_bytes` on the disk that its newest seq reads, and `older_bytes` that only snapshots
/// read.
pub fn offer(
    tx: &Tx<'_>,
    layer: LayerId,
    newest_bytes: u64,
    older_bytes: u64,
    default_keep_ms: u64,
) -> Step<Option<PurgeOffer>> {
    let mut holders = Holders { tx, default_keep_ms, items: TrashItems::new() };
    if !holders.add_snapshots(layer)? {
        return Ok(None);
    }
    let bytes = older_bytes + if holders.add_head(layer)? { newest_bytes } else { 0 };
    let items = holders.items;
    Ok((bytes > 0 && !items.is_empty()).then_some(PurgeOffer { items, bytes }))
}

/// Combines offers that together free at least `lacking_bytes`, and prefers the oldest. It drops
/// each offer that is not needed, newest first. Returns `None` if nothing is lacking or all offers
/// together are not enough.
pub fn choose(mut offers: Vec<PurgeOffer>, lacking_bytes: u64) -> Option<PurgeOffer> {
    let mut bytes: u64 = offers.iter().map(|offer| offer.bytes).sum();
    if lacking_bytes == 0 || bytes < lacking_bytes {
        return None;
    }
    offers.sort_by_key(|offer| offer.items.keys().next_back().copied());
    let mut items = TrashItems::new();
    for offer in offers.into_iter().rev() {
        if bytes - offer.bytes >= lacking_bytes {
            bytes -= offer.bytes;
        } else {
            items.extend(offer.items);
        }
    }
    Some(PurgeOffer { items, bytes })
}
