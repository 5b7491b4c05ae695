//! Backs up an immutable device: a snapshot opened for reading.
//!
//! The device reports which pages hold data and which changed since the base ([`Base`]). The
//! export skips empty blocks and reuses the references of unchanged ones. Invariants: the index is
//! published after all its blocks are stored; a block of unknown state is read. Memory is bounded
//! by the blocks in flight, two leaves, and the deduplication table.

use crate::error::{RepoError, RepoErrorKind, Result, TransferError};
use crate::index::{BackupGroup, BackupId, BackupReason, FORMAT, Index, Merkle, ref_text};
use crate::layout::BlockRef;
use crate::lazy::is_of;
use crate::limits::{BACKUP_BLOCKS_PARALLEL, BACKUP_LEAF_BLOCKS};
use crate::repository::Repository;
use crate::retention::Retention;
use crate::run::Run;
use crate::site::VolumeSettings;
use crate::succession::{RunGuard, Unguarded};
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use ogee_client::{
    BackupParent, BlockDevice, ExtentKind, ExtentWalk, IoError, ReadData, ReadPiece,
    SnapshotPosition,
};
use ogee_common::clock;
use ogee_common::id::VolumeSeq;
use ogee_common::owner::DiskId;
use ogee_replication::Throttle;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// The volume snapshot to back up.
#[derive(Debug, Clone)]
pub struct Source {
    /// The volume, without a snapshot.
    pub disk: DiskId,
    /// The volume's path.
    pub volume: String,
    /// The snapshot's name.
    pub snapshot: String,
    /// When the snapshot was taken, milliseconds since 1970.
    pub snapshot_unix_ms: u64,
    /// The snapshot's position, then those of its ancestors, nearest first. If empty (unknown), all
    /// data is read, and the next backup cannot use this one as its base.
    pub positions: Vec<SnapshotPosition>,
    /// Read all data instead of building on an earlier backup.
    pub full: bool,
    /// Why the backup is made.
    pub reason: BackupReason,
    /// The retention rules of the backup's policy at this time.
    pub retention: Option<Retention>,
    /// The volumes that are backed up together.
    pub group: Option<BackupGroup>,
    /// For a clone, the backup of its parent snapshot. The index omits one that is gone.
    pub parent: Option<BackupId>,
    /// The settings that a site restore gives the volume.
    pub settings: VolumeSettings,
    /// The backup that the volume was restored from. The volume's first backup is deduplicated
    /// against it.
    pub related: Option<BackupId>,
    /// During a lazy restore, the backup that the snapshot reads through.
    pub backing: Option<BackupParent>,
}

/// The result of [`export`].
#[derive(Debug, Clone)]
pub struct ExportReport {
    /// The index that was published.
    pub index: Index,
    /// Blocks that were stored, leaves included.
    pub new_blocks: u64,
    /// Bytes read from the device.
    pub read_bytes: u64,
    /// Bytes reused from the base without being read.
    pub kept_bytes: u64,
}

/// What the device's extents say about one block.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct BlockState {
    /// Whether any page holds data.
    pub has_data: bool,
    changed: bool,
}

/// Copies the whole device into the repository as one backup. Calls `progress` with the number of
/// newly completed bytes. If the device or the repository fails, no backup is made. The next one
/// reuses the stored blocks.
pub async fn export<D: BlockDevice>(
    repo: &Repository,
    device: &D,
    source: Source,
    throttle: &Throttle,
    progress: impl Fn(u64) + Sync,
) -> Result<ExportReport, TransferError> {
    Box::pin(export_guarded(repo, device, source, (throttle, &Unguarded), progress)).await
}

/// Like [`export`], but `guard` can stop the run after it opens and before it publishes.
pub async fn export_guarded<D: BlockDevice>(
    repo: &Repository,
    device: &D,
    source: Source,
    (throttle, guard): (&Throttle, &impl RunGuard),
    progress: impl Fn(u64) + Sync,
) -> Result<ExportReport, TransferError> {
    assert_eq!(source.disk.snapshot, None, "a backup belongs to a volume");
    let run = Arc::new(Run::start(repo, &source).await?);
    guard.opened(&run.record.target).await?;
    let parent = run.bases.iter().find(|base| Some(base.id) == source.parent);
    let backing = source.backing.as_ref().and_then(|backing| Base::backing(&run.bases, backing));
    // A lazily restored layer reads its missing pages from its backing backup, never from the older
    // layers below it, which have lower ids. So a backup of one of those layers cannot serve as the
    // base.
    let base = Base::choose(&run.bases, source.disk.cluster, &source.positions)
        .filter(|base| backing.is_none_or(|backing| base.position.layer >= backing.position.layer))
        .or(backing);
    let relatives = [base, backing].into_iter().flatten().map(|base| base.index).chain(parent);
    let disks = relatives.map(|index| index.disk).chain([source.disk]).collect();
    let damage_seen = repo.damage_digest(disks).await?;
    let base = base.filter(|base| !source.full && base.index.damage_seen == damage_seen);
    let mut index = Index {
        format: FORMAT,
        id: run.record.target.id,
        generation: run.record.target.generation,
        disk: source.disk,
        reason: source.reason,
        retention: source.retention,
        group: source.group,
        parent: parent.map(|parent| parent.id),
        settings: source.settings,
        damage_seen,
        volume: source.volume,
        snapshot: source.snapshot,
        snapshot_unix_ms: source.snapshot_unix_ms,
        layer: source.positions.first().map_or(0, |m| m.layer.0),
        seq: source.positions.first().map_or(0, |m| m.seq.0),
        made_unix_ms: 0,
        size_bytes: device.info().size_bytes,
        sector_bytes: device.info().sector_bytes,
        block_bytes: repo.block_bytes,
        data_bytes: 0,
        page_bytes: 0,
        own_bytes: 0,
        new_bytes: 0,
        stored_bytes: 0,
        root: String::new(),
        leaves: Vec::new(),
    };
    let mut merkle = Merkle::new(&repo.codec);
    let mut read_bytes = 0;
    let mut kept_bytes = 0;
    let leaves = index.blocks().div_ceil(BACKUP_LEAF_BLOCKS as u64);
    let mut walk = ExtentWalk::new(device, base.map(|base| base.position));
    let too_large =
        |_| RepoError::new(RepoErrorKind::Limit, "back up", "volume", "it is too large");
    for leaf in 0..leaves {
        let leaf = usize::try_from(leaf).map_err(too_large)?;
        let Some(held) = contents(&mut walk, &index, leaf).await? else {
            merkle.zeros(index.leaf_len(leaf));
            index.leaves.push(ref_text(BlockRef::ZEROS));
            progress(leaf_bytes(&index, leaf));
            run.refresh().await?;
            continue;
        };
        let kept = match &base {
            Some(base) => base.leaf(repo, &index, leaf).await?,
            None => Vec::new(),
        };
        let plan: Vec<_> = (first_block(leaf)..).zip(plan(&held, &kept)).collect();
        for (i, known) in &plan {
            match known {
                None => read_bytes += u64::from(index.block_len(*i)),
                Some(block) if block.is_zeros() => {}
                Some(_) => kept_bytes += u64::from(index.block_len(*i)),
            }
        }
        let blocks = export_leaf(&run, device, &index, plan, throttle, &progress).await?;
        index.data_bytes += data_bytes(&index, leaf, &blocks);
        merkle.leaf(&blocks);
        index.leaves.push(match base {
            // Reuse the base's leaf, which was just read and verified.
            Some(base) if blocks == kept && base.index.leaf_len(leaf) == kept.len() => {
                base.index.leaves[leaf].clone()
            }
            _ => ref_text(run.store_leaf(&blocks, throttle).await?),
        });
        run.refresh().await?;
    }
    index.root = merkle.root(index.size_bytes);
    match base.map(|base| base.index) {
        Some(same) if same.root == index.root && same.parent == index.parent => {
            index.page_bytes = same.page_bytes;
            index.own_bytes = same.own_bytes;
        }
        _ => count_pages(&run, device, parent, &mut index).await?,
    }
    index.new_bytes = run.added.new_bytes.load(Relaxed);
    index.stored_bytes = run.added.stored_bytes.load(Relaxed);
    index.made_unix_ms = clock::unix_ms();
    guard.publishes().await?;
    run.publish(&index).await?;
    Ok(ExportReport { index, new_blocks: run.added.blocks.load(Relaxed), read_bytes, kept_bytes })
}

/// Counts the bytes that a restore will write, by page. Counting blocks would overstate scattered
/// pages up to 256 times.
async fn count_pages<D: BlockDevice>(
    run: &Run,
    device: &D,
    parent: Option<&Index>,
    index: &mut Index,
) -> Result<(), TransferError> {
    let mut walk = ExtentWalk::new(device, parent.and_then(Index::position));
    while let Some(extent) = walk.next(u64::MAX).await? {
        if extent.kind == ExtentKind::Data {
            index.page_bytes += extent.len;
            index.own_bytes += if extent.changed { extent.len } else { 0 };
        }
        run.refresh().await?;
    }
    // Pages that the guest has filled with zeros were counted above, but all-zero blocks are not
    // stored or restored. So cap the counts at the bytes that the backup holds.
    index.page_bytes = index.page_bytes.min(index.data_bytes);
    index.own_bytes = index.own_bytes.min(index.page_bytes);
    Ok(())
}

/// First block of a leaf.
pub(crate) fn first_block(leaf: usize) -> u64 {
    leaf as u64 * BACKUP_LEAF_BLOCKS as u64
}

/// Bytes of a leaf's blocks that are not all zeros.
pub(crate) fn data_bytes(index: &Index, leaf: usize, blocks: &[BlockRef]) -> u64 {
    let numbered = (first_block(leaf)..).zip(blocks);
    numbered.filter(|(_, b)| !b.is_zeros()).map(|(i, _)| u64::from(index.block_len(i))).sum()
}

/// Bytes of the volume that a leaf covers.
pub(crate) fn leaf_bytes(index: &Index, leaf: usize) -> u64 {
    let start = first_block(leaf) * u64::from(index.block_bytes);
    let blocks = index.leaf_len(leaf) as u64;
    index.size_bytes.saturating_sub(start).min(blocks * u64::from(index.block_bytes))
}

/// Returns the state of each block of a leaf, or `None` if the device has no data there. `walk`
/// must be at the start of the leaf.
pub(crate) async fn contents<D: BlockDevice>(
    walk: &mut ExtentWalk<D>,
    index: &Index,
    leaf: usize,
) -> Result<Option<Vec<BlockState>>, IoError> {
    let block = u64::from(index.block_bytes);
    let start = first_block(leaf) * block;
    let len = leaf_bytes(index, leaf);
    let end = start + len;
    if walk.skip_empty(len, end).await? == len {
        return Ok(None);
    }
    let mut held = vec![BlockState::default(); index.leaf_len(leaf)];
    while let Some(extent) = walk.next(end).await? {
        let stop = walk.position() - start;
        for i in (stop - extent.len) / block..=(stop - 1) / block {
            let content = usize::try_from(i).ok().and_then(|i| held.get_mut(i));
            let Some(content) = content else { continue };
            content.has_data |= extent.kind == ExtentKind::Data;
            content.changed |= extent.changed;
        }
    }
    Ok(Some(held))
}

/// Returns each block's reference, or `None` if the block must be read.
fn plan(held: &[BlockState], kept: &[BlockRef]) -> Vec<Option<BlockRef>> {
    let decide = |(i, content): (usize, &BlockState)| match content {
        BlockState { has_data: false, .. } => Some(BlockRef::ZEROS),
        BlockState { changed: false, .. } => kept.get(i).copied(),
        BlockState { .. } => None,
    };
    held.iter().enumerate().map(decide).collect()
}

async fn export_leaf<D: BlockDevice>(
    run: &Arc<Run>,
    device: &D,
    index: &Index,
    plan: Vec<(u64, Option<BlockRef>)>,
    throttle: &Throttle,
    progress: &(impl Fn(u64) + Sync),
) -> Result<Vec<BlockRef>, TransferError> {
    let copy = |(i, known): (u64, Option<BlockRef>)| async move {
        let len = index.block_len(i);
        let block = match known {
            Some(known) => known,
            None => {
                let data = device.read(i * u64::from(index.block_bytes), len).await?;
                match contiguous(&data) {
                    Some(content) => run.store(content, throttle).await?,
                    None => BlockRef::ZEROS,
                }
            }
        };
        progress(u64::from(len));
        // Send heartbeats per block. On a slow link, a whole leaf takes longer than garbage
        // collection waits before it abandons the run.
        run.refresh().await?;
        Ok::<_, TransferError>((i, block))
    };
    // Complete blocks out of order. Otherwise unchanged blocks would fill the buffer, and scattered
    // changes would be copied one at a time.
    let copies = stream::iter(plan).map(copy).buffer_unordered(BACKUP_BLOCKS_PARALLEL);
    Ok(copies.try_collect::<BTreeMap<_, _>>().await?.into_values().collect())
}

/// Joins the pieces of a read into one buffer; `None` if the data is known to be all zeros.
fn contiguous(data: &ReadData) -> Option<Bytes> {
    match &data.pieces[..] {
        [ReadPiece::Data(bytes)] => Some(bytes.clone()),
        pieces if pieces.iter().all(|p| matches!(p, ReadPiece::Zeros(_))) => None,
        _ => Some(Bytes::from(data.to_vec())),
    }
}

/// The base of an incremental backup: the export reuses its unchanged blocks without reading them.
///
/// Invariants: the base is one of the run's bases, so it is intact and its blocks are protected. It
/// has the content of a position in this cluster that the snapshot can be compared with. When in
/// doubt, the export reads the block. The device, not this type, determines what changed.
#[derive(Debug, Clone, Copy)]
struct Base<'a> {
    index: &'a Index,
    position: SnapshotPosition,
}

impl<'a> Base<'a> {
    /// Picks the closest base: in the nearest layer of `positions`, the newest backup that is not
    /// newer than that layer's position.
    fn choose(bases: &'a [Index], cluster: u64, positions: &[SnapshotPosition]) -> Option<Self> {
        let of_cluster = bases.iter().filter(|index| index.disk.cluster == cluster);
        let ranked = of_cluster.filter_map(|index| {
            let position = index.position()?;
            let depth = positions.iter().position(|seen| seen.layer == position.layer)?;
            (position.seq <= positions[depth].seq)
                .then_some(((Reverse(depth), position.seq), Self { index, position }))
        });
        // Of two backups of the same snapshot, prefer the newer, because it may have replaced
        // damaged blocks. It comes first in `bases`, and `max_by_key` returns the last of equal
        // elements, so iterate in reverse.
        ranked.rev().max_by_key(|(rank, _)| *rank).map(|(_, base)| base)
    }

    /// Returns the backup that a lazily restored volume reads from as a base, because that backup
    /// equals the volume's content before the first write. A backup that is read as of an earlier
    /// time cannot be a base, because its blocks may have been overwritten since.
    fn backing(bases: &'a [Index], backing: &BackupParent) -> Option<Self> {
        let index = bases.iter().find(|index| is_of(index, backing))?;
        let position = SnapshotPosition { layer: backing.layer, seq: VolumeSeq(0) };
        backing.as_of_unix_ms.is_none().then_some(Self { index, position })
    }

    /// Returns the base's blocks in a leaf, up to the first whose length differs in the new backup.
    /// A damaged leaf yields no blocks.
    async fn leaf(&self, repo: &Repository, new: &Index, leaf: usize) -> Result<Vec<BlockRef>> {
        let Some(block_ref) = self.index.leaf_refs().nth(leaf).flatten() else {
            return Ok(Vec::new());
        };
        let mut blocks = match repo.leaf(self.index, leaf, block_ref).await {
            Err(e) if e.kind == RepoErrorKind::Corrupt => {
                tracing::warn!(target: "controlpath", error = %e, "a leaf of the base is damaged: everything is read");
                return Ok(Vec::new());
            }
            blocks => blocks?,
        };
        // If the volume has grown, the base's last block may be shorter than the same block is now,
        // and then cannot be reused.
        let first = first_block(leaf);
        let same = (first..)
            .take(blocks.len())
            .take_while(|i| self.index.block_len(*i) == new.block_len(*i))
            .count();
        blocks.truncate(same);
        Ok(blocks)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_common::id::LayerId;

    fn index(cluster: u64, layer: u64, seq: u64) -> Index {
        let sample = crate::index::tests::sample();
        Index { disk: DiskId { cluster, ..sample.disk }, layer, seq, ..sample }
    }

    #[test]
    fn the_nearest_base_is_chosen_and_none_that_cannot_be_compared() {
        let position = |layer, seq| SnapshotPosition { layer: LayerId(layer), seq: VolumeSeq(seq) };
        let chosen = |bases: &[Index], positions: &[SnapshotPosition]| {
            Base::choose(bases, 1, positions).map(|b| (b.position.layer.0, b.position.seq.0))
        };
        let seen = [position(5, 7), position(4, 3)];
        let all = [
            index(1, 4, 3),
            index(1, 5, 2),
            index(1, 5, 6),
            index(1, 5, 8),
            index(1, 0, 0),
            index(2, 5, 7),
        ];
        assert_eq!(
            chosen(&all, &seen),
            Some((5, 6)),
            "not the one behind it, nor that of another cluster"
        );
        assert_eq!(chosen(&all[..1], &seen), Some((4, 3)), "what it depends on");
        assert_eq!(chosen(&[index(1, 4, 4), index(1, 0, 0), index(1, 9, 1)], &seen), None);
        assert_eq!(chosen(&all, &[]), None, "nothing is known of the snapshot");
    }
}
