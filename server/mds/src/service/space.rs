//! Disk usage of volumes, snapshots, the trash and the cluster itself.
//!
//! Chunkservers count bytes per layer ([`mds::SpaceReport`]), and the rows say who owns each layer.
//! The counts are in memory only; a new leader has them after a few heartbeats. Invariant: every
//! counted byte appears in exactly one total.

use super::convert::count_of;
use super::{Core, Result, names};
use crate::machine::row::{
    ChunkserverRow, LayerRow, LayerSnapshotRow, ParentRef, SnapshotRow, VolumeRow,
};
use crate::machine::trash::{has_clones, has_snapshot, has_volume};
use crate::machine::tx::Tx;
use crate::machine::{Step, layers};
use ogee_common::id::{ChunkserverId, CopysetId, LayerId, VolumeId, VolumeSnapshotId};
use ogee_proto::mds;
use parking_lot::Mutex;
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};

/// Layers looked up between two yields. The leader does nothing else during a batch.
const LAYERS_AT_ONCE: usize = 100;

/// The last space report of each chunkserver.
#[derive(Debug, Default)]
pub(crate) struct Spaces {
    whole: Mutex<BTreeMap<ChunkserverId, mds::SpaceReport>>,
    /// Reports whose last part has yet to come.
    partial: Mutex<BTreeMap<ChunkserverId, mds::SpaceReport>>,
}

impl Spaces {
    /// For each copyset, the bytes of its largest replica on these chunkservers.
    pub(super) fn replica_bytes(
        &self,
        on: impl Fn(ChunkserverId) -> bool,
    ) -> HashMap<CopysetId, u64> {
        let reports = self.whole.lock();
        let mut sizes = HashMap::new();
        for (_, report) in reports.iter().filter(|(id, _)| on(**id)) {
            for (copyset, bytes) in &report.copyset_bytes {
                let size = sizes.entry(CopysetId(*copyset)).or_insert(0);
                *size = *bytes.max(size);
            }
        }
        sizes
    }

    /// Takes a part of a report. A report that lacks a part is ignored; the next one follows soon.
    pub(super) fn note(&self, id: ChunkserverId, part: &mds::SpaceReport) {
        let continues = |so_far: &mds::SpaceReport| {
            so_far.counted_unix_ms == part.counted_unix_ms
                && so_far.layers.len() as u64 == part.layers_before
        };
        let earlier = self.partial.lock().remove(&id).filter(continues);
        let report = match earlier {
            Some(mut so_far) => {
                so_far.layers.extend_from_slice(&part.layers);
                so_far
            }
            None if part.layers_before == 0 => part.clone(),
            None => return,
        };
        let reports = if part.layers_after == 0 { &self.whole } else { &self.partial };
        reports.lock().insert(id, report);
    }

    /// Bytes of all chunks on a chunkserver, if it has counted them.
    pub(super) fn data_bytes(&self, id: ChunkserverId) -> Option<u64> {
        let reports = self.whole.lock();
        let layers = &reports.get(&id)?.layers;
        Some(layers.iter().map(|l| l.newest_bytes + l.older_bytes + l.unread_bytes).sum())
    }

    /// Sums the reports of these chunkservers, overall and per layer.
    fn of(&self, ids: &[ChunkserverId]) -> (mds::Space, BTreeMap<LayerId, mds::LayerSpace>) {
        let mut reports = self.whole.lock();
        reports.retain(|id, _| ids.contains(id));
        let mut layers: BTreeMap<LayerId, mds::LayerSpace> = BTreeMap::new();
        for space in reports.values().flat_map(|report| &report.layers) {
            let sum = layers.entry(LayerId(space.layer)).or_default();
            sum.newest_bytes += space.newest_bytes;
            sum.older_bytes += space.older_bytes;
            sum.unread_bytes += space.unread_bytes;
        }
        let all = mds::Space {
            log_bytes: reports.values().map(|r| r.log_bytes).sum(),
            metadata_bytes: reports.values().map(|r| r.metadata_bytes).sum(),
            counted_unix_ms: reports.values().map(|r| r.counted_unix_ms).min().unwrap_or(0),
            counted: count_of(reports.len()),
            chunkservers: count_of(ids.len()),
            ..mds::Space::default()
        };
        (all, layers)
    }
}

/// An item in the trash. Bytes shared by several snapshots there are charged to the newest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TrashEntry {
    Volume(VolumeId),
    Snapshot(VolumeSnapshotId),
}

/// What keeps a part of a layer alive, from the weakest claim to the strongest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum SpaceOwner {
    Trash(TrashEntry),
    Snapshots,
    Volume,
}

/// Attributes bytes to volumes, snapshots and the trash.
struct SpaceAccounts {
    /// If set, count only this volume.
    of: Option<VolumeId>,
    /// Cached ancestry of each volume; `None` if the volume is in the trash.
    chains: HashMap<VolumeId, Option<Vec<ParentRef>>>,
    sums: mds::Space,
    /// `sums.trash_bytes` by item.
    trash: BTreeMap<TrashEntry, u64>,
}

impl SpaceAccounts {
    fn chain(&mut self, tx: &Tx<'_>, volume: VolumeId) -> Step<Option<&[ParentRef]>> {
        if let Entry::Vacant(entry) = self.chains.entry(volume) {
            let row = if has_volume(tx, volume)? { None } else { tx.get::<VolumeRow>(&volume)? };
            let chain = row.map(|row| layers::ancestry(tx, &tx.expect(&row.layer)?));
            entry.insert(chain.transpose()?);
        }
        Ok(self.chains.get(&volume).and_then(|chain| chain.as_deref()))
    }

    /// What keeps this snapshot's data alive.
    fn need(&mut self, tx: &Tx<'_>, id: VolumeSnapshotId) -> Step<SpaceOwner> {
        let row: SnapshotRow = tx.expect(&id)?;
        let chain = self.chain(tx, row.volume)?;
        let gone = chain.is_none();
        let depends_on_it = chain.is_some_and(|chain| chain.contains(&row.as_parent()));
        Ok(match () {
            () if depends_on_it => SpaceOwner::Volume,
            () if !row.hidden || has_clones(tx, &row)? => SpaceOwner::Snapshots,
            () if has_snapshot(tx, id)? => SpaceOwner::Trash(TrashEntry::Snapshot(id)),
            () if gone => SpaceOwner::Trash(TrashEntry::Volume(row.volume)),
            () => SpaceOwner::Snapshots,
        })
    }

    /// Adds a layer's usage. Data visible at the newest seq is charged to that seq's reader, older
    /// data to the strongest other claim.
    fn add(&mut self, tx: &Tx<'_>, layer: LayerId, space: &mds::LayerSpace) -> Step<()> {
        let row = tx.get::<LayerRow>(&layer)?;
        if self.of.is_some_and(|volume| row.as_ref().is_none_or(|row| row.volume != volume)) {
            return Ok(());
        }
        self.charge(None, space.unread_bytes);
        let Some(row) = row.filter(|row| !row.dropping) else {
            self.charge(None, space.newest_bytes + space.older_bytes);
            return Ok(());
        };
        let mut needs = vec![];
        for (_, LayerSnapshotRow(snapshot)) in tx.under::<LayerSnapshotRow>(&layer)? {
            needs.push(self.need(tx, snapshot)?);
        }
        let newest = match row.head {
            true if self.chain(tx, row.volume)?.is_some() => Some(SpaceOwner::Volume),
            true => Some(SpaceOwner::Trash(TrashEntry::Volume(row.volume))),
            false => needs.pop(),
        };
        self.charge(newest, space.newest_bytes);
        self.charge(needs.into_iter().max(), space.older_bytes);
        Ok(())
    }

    fn charge(&mut self, need: Option<SpaceOwner>, bytes: u64) {
        let sum = match need {
            Some(SpaceOwner::Volume) => &mut self.sums.volume_bytes,
            Some(SpaceOwner::Snapshots) => &mut self.sums.snapshot_bytes,
            Some(SpaceOwner::Trash(entry)) => {
                *self.trash.entry(entry).or_default() += bytes;
                &mut self.sums.trash_bytes
            }
            None => &mut self.sums.unread_bytes,
        };
        *sum += bytes;
    }
}

impl Core {
    pub(crate) async fn get_space(&self, r: mds::GetSpaceRequest) -> Result<mds::Space> {
        self.lead().await?;
        let of = match r.path.as_str() {
            "" => None,
            path => Some(self.volume_at(&names::path("path", path)?)?),
        };
        Ok(self.accounts(of).await?.sums)
    }

    /// Bytes on all disks that only the trash needs; `None` until a disk has reported.
    pub(super) async fn held_by_trash(&self) -> Result<Option<BTreeMap<TrashEntry, u64>>> {
        let accounts = self.accounts(None).await?;
        Ok((accounts.sums.counted > 0).then_some(accounts.trash))
    }

    async fn accounts(&self, of: Option<VolumeId>) -> Result<SpaceAccounts> {
        let ids: Vec<_> = self.rows::<ChunkserverRow>()?.into_iter().map(|(id, _)| id).collect();
        let (mut sums, layers) = self.spaces.of(&ids);
        if of.is_some() {
            sums.log_bytes = 0;
            sums.metadata_bytes = 0;
        }
        let mut accounts =
            SpaceAccounts { of, chains: HashMap::new(), sums, trash: BTreeMap::new() };
        let layers: Vec<_> = layers.into_iter().collect();
        for some in layers.chunks(LAYERS_AT_ONCE) {
            self.read(|tx| {
                some.iter().try_for_each(|(layer, space)| accounts.add(tx, *layer, space))
            })?;
            tokio::task::yield_now().await;
        }
        Ok(accounts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_counts_only_when_all_its_parts_have_come() {
        let spaces = Spaces::default();
        let note = |count: u64, layer: u64| {
            let part = mds::SpaceReport {
                counted_unix_ms: count,
                layers: vec![mds::LayerSpace { layer, newest_bytes: count, ..Default::default() }],
                layers_before: layer,
                layers_after: 2 - layer,
                ..Default::default()
            };
            spaces.note(ChunkserverId(1), &part);
            spaces.data_bytes(ChunkserverId(1))
        };
        assert_eq!([note(1, 0), note(1, 1), note(1, 2)], [None, None, Some(3)]);
        assert_eq!([note(2, 0), note(2, 2)], [Some(3); 2], "a part is lost");
        assert_eq!([note(3, 0), note(4, 1), note(4, 2)], [Some(3); 3], "parts of two counts");
    }
}
