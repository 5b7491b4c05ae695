//! Reads and writes the index and the allocation bitmap in the metadata store. Every function that
//! takes the store does blocking IO. Byte tables: `docs/internals/formats/chunkserver.md`.
//!
//! Invariant: the bitmap contains exactly the blocks that the stored rows refer to, because both
//! change in one batch. The only exception is removing or replacing an unreadable row, whose blocks
//! are unknown. That batch also asks the next start to rebuild the bitmap from the rows.

use super::error::{ChunkStoreError, ChunkStoreErrorKind, Result};
use super::extent::{BlockSet, SlabBits};
use super::key::{
    KIND_APPLIED, KIND_RECOVERY, RowKey, TABLE_BITMAP, TABLE_COPYSET, TABLE_ROW, TABLE_VERSION,
    VersionKey, copyset_key,
};
use super::record::{FORMAT, RecoveryRecord, VersionRecord, decode_applied, seal, unseal};
use super::row::{Row, RowForm};
use super::state::rows_of;
use ogee_common::id::CopysetId;
use ogee_disk::{Batch, Durability, KeyValue, MetaStore, Table};
use ogee_raft::api::Applied;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// Records per scan, and per batch of a rebuild.
const SCAN_RECORDS: usize = 4096;
/// If this key exists in [`TABLE_BITMAP`], the bitmap may contain leaked blocks and must be
/// rebuilt.
const REBUILD_KEY: &[u8] = b"rebuild";

/// Visits the records whose keys start with `prefix`, in order.
pub(crate) fn scan(
    meta: &dyn MetaStore,
    table: Table,
    prefix: &[u8],
    mut visit: impl FnMut(KeyValue) -> Result<()>,
) -> Result<()> {
    let end = ogee_disk::meta::prefix_end(prefix);
    let mut from = Bound::Included(prefix.to_vec());
    loop {
        let start = from.as_ref().map(Vec::as_slice);
        let records = meta.scan(table, start, end.as_deref(), SCAN_RECORDS)?;
        let Some((last, _)) = records.last() else { return Ok(()) };
        from = Bound::Excluded(last.clone());
        records.into_iter().try_for_each(&mut visit)?;
    }
}

/// Turns a damaged record into `None`. Errors of the metadata store itself remain.
pub(crate) fn unless_damaged<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ChunkStoreErrorKind::Corrupt => Ok(None),
        other => other.map(Some),
    }
}

/// Like [`unless_damaged`], but also returns `None` if the read hit corruption in the metadata
/// store itself.
pub(crate) fn unless_unreadable<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ChunkStoreErrorKind::MetaCorrupt => Ok(None),
        other => unless_damaged(other),
    }
}

pub(crate) fn read_recovery(meta: &dyn MetaStore, copyset: CopysetId) -> Result<RecoveryRecord> {
    let key = copyset_key(copyset, KIND_RECOVERY);
    let record = meta.get(TABLE_COPYSET, &key)?;
    record.map_or(Ok(RecoveryRecord::default()), |record| RecoveryRecord::decode(&key, &record))
}

pub(crate) fn read_applied(meta: &dyn MetaStore, copyset: CopysetId) -> Result<Applied> {
    let key = copyset_key(copyset, KIND_APPLIED);
    let record = meta.get(TABLE_COPYSET, &key)?;
    record.map_or(Ok(Applied::default()), |record| decode_applied(&key, &record))
}

/// The log index of a copyset's last checkpoint, or 0. It is `u64::MAX` if the record is damaged,
/// because that replica will never replay anything.
pub fn checkpoint_index(meta: &dyn MetaStore, copyset: CopysetId) -> Result<u64> {
    let applied = unless_damaged(read_applied(meta, copyset))?;
    Ok(applied.map_or(u64::MAX, |applied| applied.pos.map_or(0, |pos| pos.index)))
}

/// Reads a row and applies its patch. These are two separate reads, so the caller must discard the
/// result if a checkpoint wrote the row meanwhile.
pub fn read_row(meta: &dyn MetaStore, copyset: CopysetId, key: RowKey) -> Result<Option<Row>> {
    decode_row(copyset, key, |key| Ok(meta.get(TABLE_ROW, key)?))
}

fn decode_row(
    copyset: CopysetId,
    key: RowKey,
    mut get: impl FnMut(&[u8]) -> Result<Option<Vec<u8>>>,
) -> Result<Option<Row>> {
    let row_key = key.encode(copyset);
    let Some(record) = get(&row_key)? else { return Ok(None) };
    let mut row = Row::decode(&row_key, &record)?;
    let patch_key = key.encode_patch(copyset);
    if row.takes_patches()
        && let Some(patch) = get(&patch_key)?
    {
        row.apply_patch(&Row::decode(&patch_key, &patch)?);
    }
    Ok(Some(row))
}

/// Reads several rows of a version, like [`read_row`]. Bit r of `rows` selects row r. A row that is
/// missing or unreadable gives `None`.
pub(crate) fn read_version(
    meta: &dyn MetaStore,
    copyset: CopysetId,
    version: VersionKey,
    rows: u16,
) -> Result<Vec<(RowKey, Option<Row>)>> {
    // One scan is cheaper than many point reads. If the scan hits corruption, fall back to point
    // reads, which fail only for the rows that are really affected.
    let scan = || Ok(meta.scan_prefix(TABLE_ROW, &version.encode(copyset), usize::MAX)?);
    let scanned = if rows.count_ones() > 2 { unless_unreadable(scan())? } else { None };
    let mut scanned = scanned.map(BTreeMap::from_iter);
    let read = |key| {
        let row = match &mut scanned {
            Some(records) => decode_row(copyset, key, |key| Ok(records.remove(key))),
            None => read_row(meta, copyset, key),
        };
        Ok((key, unless_unreadable(row)?.flatten()))
    };
    rows_of(rows).map(|row| version.row(row)).map(read).collect()
}

/// Adds the deletion of a version's record and of its rows to the batch. Bit r of `rows` selects
/// row r.
pub(crate) fn delete_version(batch: &mut Batch, copyset: CopysetId, key: VersionKey, rows: u16) {
    batch.delete(TABLE_VERSION, &key.encode(copyset));
    for row in rows_of(rows) {
        batch.delete(TABLE_ROW, &key.row(row).encode(copyset));
        batch.delete(TABLE_ROW, &key.row(row).encode_patch(copyset));
    }
}

pub(crate) fn put_row(
    batch: &mut Batch,
    copyset: CopysetId,
    key: RowKey,
    row: &Row,
    form: RowForm,
) {
    match form {
        RowForm::Patch => {
            let key = key.encode_patch(copyset);
            batch.put(TABLE_ROW, &key, &row.patch().encode(&key));
        }
        RowForm::Whole { replaces_patch } => {
            // Delete any old patch, which would otherwise be applied to the new record. Do so even
            // if we know of none, because an unreadable row that this one replaces may have had a
            // patch.
            if replaces_patch || row.takes_patches() {
                batch.delete(TABLE_ROW, &key.encode_patch(copyset));
            }
            let key = key.encode(copyset);
            batch.put(TABLE_ROW, &key, &row.encode(&key));
        }
    }
}

pub(super) fn decode_version(
    key: &[u8],
    record: &[u8],
) -> Option<(CopysetId, VersionKey, VersionRecord)> {
    let copyset = CopysetId(u32::from_be_bytes(*key.first_chunk()?));
    Some((copyset, VersionKey::decode(key)?, VersionRecord::decode(key, record).ok()?))
}

/// Visits the stored rows of one copyset or of all, which must not change meanwhile. Returns how
/// many records were damaged or missing.
pub fn visit_rows(
    meta: &dyn MetaStore,
    only: Option<CopysetId>,
    mut visit: impl FnMut(CopysetId, RowKey, &Row),
) -> Result<u64> {
    let mut damaged = 0;
    let prefix = only.map_or(vec![], |copyset| copyset.0.to_be_bytes().to_vec());
    scan(meta, TABLE_VERSION, &prefix, |(key, record)| {
        let Some((copyset, version, record)) = decode_version(&key, &record) else {
            damaged += 1;
            return Ok(());
        };
        for (key, row) in read_version(meta, copyset, version, record.rows)? {
            match row {
                Some(row) => visit(copyset, key, &row),
                None => damaged += 1,
            }
        }
        Ok(())
    })?;
    Ok(damaged)
}

pub(crate) fn slab_number(key: &[u8]) -> Result<u64> {
    let key = key.try_into().map_err(|_| ChunkStoreError::Record { what: "slab key" })?;
    Ok(u64::from_be_bytes(key))
}

/// Adds `taken` to the bitmap and then removes `released`, in `stored` and in the batch. Fails
/// without a change if a block would be allocated twice or freed twice.
pub(crate) fn change_bitmap(
    stored: &mut BlockSet,
    batch: &mut Batch,
    taken: &BlockSet,
    released: &BlockSet,
) -> Result<()> {
    if taken.minus(stored) != *taken || released.minus(stored).minus(taken).count() > 0 {
        return Err(ChunkStoreError::Record { what: "the allocation of a data block" });
    }
    let slabs: BTreeSet<u64> = taken.slabs().chain(released.slabs()).map(|(n, _)| n).collect();
    for slab in slabs {
        let bits = stored.slab(slab).union(&taken.slab(slab)).minus(&released.slab(slab));
        put_bitmap(batch, slab, &bits);
        stored.set_slab(slab, bits);
    }
    Ok(())
}

fn put_bitmap(batch: &mut Batch, slab: u64, bits: &SlabBits) {
    let key = slab.to_be_bytes();
    if *bits == SlabBits::default() {
        return batch.delete(TABLE_BITMAP, &key);
    }
    let mut body = vec![FORMAT];
    body.extend_from_slice(bits.0.map(u64::to_le_bytes).as_flattened());
    batch.put(TABLE_BITMAP, &key, &seal(&key, body));
}

pub(crate) fn request_bitmap_rebuild(batch: &mut Batch) {
    batch.put(TABLE_BITMAP, REBUILD_KEY, &[]);
}

/// The stored bitmap; `None` if it must be rebuilt.
pub(crate) fn read_bitmap(meta: &dyn MetaStore) -> Result<Option<BlockSet>> {
    if meta.get(TABLE_BITMAP, REBUILD_KEY)?.is_some() {
        return Ok(None);
    }
    let mut blocks = BlockSet::default();
    let scanned = scan(meta, TABLE_BITMAP, &[], |(key, record)| {
        let mut bits = SlabBits::default();
        unseal("allocation bitmap", &key, &record, |fields| {
            bits.0.iter_mut().try_for_each(|word| fields.u64().map(|read| *word = read))
        })?;
        blocks.set_slab(slab_number(&key)?, bits);
        Ok(())
    });
    Ok(unless_damaged(scanned)?.map(|()| blocks))
}

/// Replaces the bitmap with the blocks of all readable rows. Unreadable rows are overwritten as
/// lost, so that they cannot become readable again after their blocks have been reused. The store
/// must not be in use.
pub(crate) fn rebuild_bitmap(meta: &dyn MetaStore) -> Result<BlockSet> {
    tracing::warn!("rebuilding the allocation bitmap from the index");
    let mut blocks = BlockSet::default();
    let mut batch = Batch::new();
    // Keep the rebuild marker set until the last batch, so that a crash during the rebuild causes
    // another rebuild.
    request_bitmap_rebuild(&mut batch);
    let write_if_large = |batch: &mut Batch| -> Result<()> {
        if batch.len() >= SCAN_RECORDS {
            meta.write(std::mem::take(batch), Durability::Deferred)?;
        }
        Ok(())
    };
    scan(meta, TABLE_VERSION, &[], |(key, record)| {
        let Some((copyset, version, stored)) = decode_version(&key, &record) else {
            // Fail instead of skipping the version. The index rescue at the next start will recover
            // its rows, so their blocks must not be reused.
            return Err(ChunkStoreError::Record { what: "version record" });
        };
        let mut record = VersionRecord { blocks: 0, saved_blocks: 0, ..stored };
        for (key, row) in read_version(meta, copyset, version, stored.rows)? {
            if let Some(row) = row {
                blocks.extend(row.extents());
                record.saved_blocks += row.saved_blocks();
                record.blocks += u16::try_from(row.mapped().len()).expect("a row has 256 pages");
            } else {
                let form = RowForm::Whole { replaces_patch: true };
                put_row(&mut batch, copyset, key, &Row::lost(stored.last_index), form);
                record.needs_repair = true;
            }
        }
        if record != stored {
            batch.put(TABLE_VERSION, &key, &record.encode(&key));
        }
        write_if_large(&mut batch)
    })?;
    batch.delete_prefix(TABLE_BITMAP, &[]);
    request_bitmap_rebuild(&mut batch);
    for (slab, bits) in blocks.slabs() {
        put_bitmap(&mut batch, slab, bits);
        write_if_large(&mut batch)?;
    }
    batch.delete(TABLE_BITMAP, REBUILD_KEY);
    meta.write(batch, Durability::Synced)?;
    Ok(blocks)
}
