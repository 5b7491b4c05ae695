//! Copies what is readable of a damaged index into a new metadata store
//! (`docs/internals/index-damage.md`). Every function blocks.
//!
//! Invariant: whatever cannot be read is stored as damaged, never left out. Otherwise reads would
//! fall through a missing row or version and silently return older data.

use super::error::Result;
use super::index::{self, unless_unreadable};
use super::key::{
    KIND_APPLIED, KIND_RECOVERY, TABLE_COPYSET, TABLE_LAYER, TABLE_ROW, TABLE_VERSION, VersionKey,
    copyset_key, layer_key,
};
use super::record::{RecoveryRecord, VersionRecord};
use super::state::rows_of;
use ogee_common::id::{CopysetId, LayerId};
use ogee_disk::{Batch, Durability, MetaStore, Table};
use std::collections::BTreeSet;

/// A value that never decodes, so that its replica fails to load and is rebuilt.
const DAMAGED_RECORD: &[u8] = &[];

fn put(meta: &dyn MetaStore, table: Table, key: &[u8], record: &[u8]) -> Result<()> {
    let mut batch = Batch::new();
    batch.put(table, key, record);
    Ok(meta.write(batch, Durability::Deferred)?)
}

/// Copies the records whose keys start with `prefix`.
pub(crate) fn copy_records(
    from: &dyn MetaStore,
    to: &dyn MetaStore,
    table: Table,
    prefix: &[u8],
) -> Result<()> {
    index::scan(from, table, prefix, |(key, record)| put(to, table, &key, &record))
}

/// Copies the index of these replicas, and builds its bitmap. Returns the replicas of which
/// nothing is left, because neither their versions nor their rows could be listed.
pub fn copy_index(
    from: &dyn MetaStore,
    to: &dyn MetaStore,
    copysets: &[CopysetId],
) -> Result<Vec<CopysetId>> {
    let mut given_up = vec![];
    for &copyset in copysets {
        let Some(versions) = list_versions(from, copyset)? else {
            put(to, TABLE_COPYSET, &copyset_key(copyset, KIND_RECOVERY), DAMAGED_RECORD)?;
            given_up.push(copyset);
            continue;
        };
        for key in [KIND_APPLIED, KIND_RECOVERY].map(|kind| copyset_key(copyset, kind)) {
            match unless_unreadable(from.get(TABLE_COPYSET, &key).map_err(Into::into))? {
                Some(Some(record)) => put(to, TABLE_COPYSET, &key, &record)?,
                Some(None) => {}
                None => put(to, TABLE_COPYSET, &key, DAMAGED_RECORD)?,
            }
        }
        let layers = copy_records(from, to, TABLE_LAYER, &copyset.0.to_be_bytes());
        if unless_unreadable(layers)?.is_none() {
            put(to, TABLE_LAYER, &layer_key(copyset, LayerId(0)), DAMAGED_RECORD)?;
        }
        versions.into_iter().try_for_each(|version| copy_version(from, to, copyset, version))?;
    }
    // Rebuilding the bitmap also stores a placeholder for each row that could not be copied, so
    // that its pages count as lost instead of absent.
    index::rebuild_bitmap(to)?;
    Ok(given_up)
}

/// Lists a copyset's versions from the version table or, if that is unreadable, from the row table.
/// Either is complete, because every version has a record and at least one row.
fn list_versions(meta: &dyn MetaStore, copyset: CopysetId) -> Result<Option<BTreeSet<VersionKey>>> {
    for table in [TABLE_VERSION, TABLE_ROW] {
        let mut versions = BTreeSet::new();
        let listed = index::scan(meta, table, &copyset.0.to_be_bytes(), |(key, _)| {
            versions.extend(key.get(..VersionKey::BYTES).and_then(VersionKey::decode));
            Ok(())
        });
        if unless_unreadable(listed)?.is_some() {
            return Ok(Some(versions));
        }
    }
    Ok(None)
}

/// Copies a version's readable rows and its record. A lost record is derived from the rows.
fn copy_version(
    from: &dyn MetaStore,
    to: &dyn MetaStore,
    copyset: CopysetId,
    version: VersionKey,
) -> Result<()> {
    let key = version.encode(copyset);
    let stored = unless_unreadable(from.get(TABLE_VERSION, &key).map_err(Into::into))?.flatten();
    let stored = stored.and_then(|record| VersionRecord::decode(&key, &record).ok());
    let mut derived = VersionRecord { needs_repair: true, ..VersionRecord::default() };
    // Read each row by its key. A point read is less likely to hit corruption than a scan, because
    // it skips the SST files that lack the key.
    for number in rows_of(stored.map_or(u16::MAX, |record| record.rows)) {
        let row_key = version.row(number).encode(copyset);
        let last_index =
            match unless_unreadable(index::read_row(from, copyset, version.row(number)))? {
                Some(Some(row)) => {
                    put(to, TABLE_ROW, &row_key, &row.encode(&row_key))?;
                    row.last_index
                }
                Some(None) => continue,
                None => newest_index(to, copyset)?,
            };
        derived.rows |= 1 << number;
        derived.last_index = derived.last_index.max(last_index);
    }
    put(to, TABLE_VERSION, &key, &stored.unwrap_or(derived).encode(&key))
}

/// An upper bound for the last index of any stored row. Returns 0 if the records are unreadable, in
/// which case the replica never applies another entry.
fn newest_index(meta: &dyn MetaStore, copyset: CopysetId) -> Result<u64> {
    let applied = unless_unreadable(index::read_applied(meta, copyset))?.unwrap_or_default();
    let RecoveryRecord { ahead, .. } =
        unless_unreadable(index::read_recovery(meta, copyset))?.unwrap_or_default();
    Ok(ahead.highest().max(applied.pos).map_or(0, |pos| pos.index))
}
