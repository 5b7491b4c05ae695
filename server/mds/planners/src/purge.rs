//! Chooses the items of the trash that are purged early to make room on a full disk.
//!
//! A purge is final, so this counts only bytes that are certain to be freed. Disks count by layer.
//! So an item is of no use while its layer has another snapshot that stays, or a clone that stays.
//! Invariants: nothing is chosen unless it frees enough. Nothing is chosen that somebody asked to
//! keep.

use ogee_common::id::LayerId;
use ogee_mds_machine::Step;
use ogee_mds_machine::layers::rows::{ChildRow, LayerRow};
use ogee_mds_machine::snapshots::is_in_trash;
use ogee_mds_machine::snapshots::rows::{LayerSnapshotRow, SnapshotRow};
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::volumes::rows::VolumeRow;
use ogee_mds_machine::volumes::trash::{TrashEntry, TrashItems, hours_of};
use ogee_mds_machine::{layers, mirrors};

/// Items that free a part of a layer if they all go.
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

/// Collects the items that hold something. Each method returns whether nothing else holds it.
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

    /// The maximum ancestry depth bounds the recursion.
    fn add_snapshots(&mut self, layer: LayerId) -> Step<bool> {
        for (at, LayerSnapshotRow(id)) in self.tx.under::<LayerSnapshotRow>(&layer)? {
            let row: SnapshotRow = self.tx.expect(&id)?;
            // The purge of a volume ends its mirror.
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

/// What the trash can free of a layer that has so many bytes on the disk: `newest_bytes` that its
/// newest seq reads, and `older_bytes` that only snapshots read.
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

/// The oldest offers that free `lacking_bytes`, without those that are not needed for that.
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
