//! Raft snapshots: a point-in-time dump of every table. Format: a version byte, then postcard.
//!
//! A dump is a list of pages, and the snapshot's manifest holds them all. Metadata copies and
//! recoveries use the same page format. Invariants: all pages reflect the log position in the
//! dump's `AppliedRow`. The receiver writes nothing until it has decoded every page.

use crate::row::{AppliedRow, Row as _};
use crate::tables::TABLES;
use crate::tx::{RowError, decode_row};
use bytes::Bytes;
use ogee_disk::meta::{MetaStore, Row, Table};
use serde::{Deserialize, Serialize};

/// Version of manifests and pages.
const VERSION: u8 = 1;
/// A page is full at this size. A recovery puts each page into one log entry.
const PAGE_BYTES: usize = 1792 << 10;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct DumpRow {
    table: u8,
    key: Vec<u8>,
    value: Vec<u8>,
}

#[derive(Debug, thiserror::Error)]
pub enum DumpError {
    #[error("malformed")]
    Malformed(#[from] postcard::Error),
    #[error("written by another version")]
    Version,
    #[error("it has a row of unknown table {0}")]
    UnknownTable(u8),
    #[error("it does not say how far the log is applied")]
    NoPosition,
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_extend(value, vec![VERSION]).expect("plain data always encodes")
}

fn decode<'b, T: Deserialize<'b>>(bytes: &'b [u8]) -> Result<T, DumpError> {
    match bytes.split_first() {
        Some((&VERSION, body)) => Ok(postcard::from_bytes(body)?),
        _ => Err(DumpError::Version),
    }
}

/// Copies all rows into a manifest and returns it with their log position. Blocks while it reads.
pub(crate) fn manifest(store: &dyn MetaStore) -> Result<(Bytes, AppliedRow), RowError> {
    let mut applied = None;
    let pages = pages(store, TABLES, &mut |table, value| {
        if table == AppliedRow::TABLE.number {
            applied = Some(value.to_vec());
        }
    })?;
    // There is no applied row before the first entry, and nothing to send to a replica.
    let applied = applied.map_or(Ok(AppliedRow::default()), |row| decode_row(&row))?;
    let pages: Vec<&[u8]> = pages.iter().map(|page| &page[..]).collect();
    Ok((encode(&pages).into(), applied))
}

/// Dumps a consistent view of `tables` into pages. Calls `visit` for each row.
pub fn pages(
    store: &dyn MetaStore,
    tables: &[Table],
    visit: &mut dyn FnMut(u8, &[u8]),
) -> Result<Vec<Bytes>, RowError> {
    let mut pages = vec![];
    let mut page = vec![];
    let mut bytes = 0;
    store.dump(tables, &mut |table, key, value| {
        visit(table, value);
        bytes += key.len() + value.len() + 16;
        page.push(DumpRow { table, key: key.to_vec(), value: value.to_vec() });
        if bytes >= PAGE_BYTES {
            pages.push(Bytes::from(encode(&std::mem::take(&mut page))));
            bytes = 0;
        }
        true
    })?;
    pages.push(Bytes::from(encode(&page)));
    Ok(pages)
}

/// Decodes a page. Fails if it is corrupt or comes from an incompatible build.
pub fn read_page(page: &[u8]) -> Result<Vec<Row>, DumpError> {
    checked(decode(page)?)
}

/// Decodes all rows of a manifest.
pub(crate) fn read_manifest(manifest: &[u8]) -> Result<Vec<Row>, DumpError> {
    let mut rows = vec![];
    for page in decode::<Vec<&[u8]>>(manifest)? {
        rows.extend(read_page(page)?);
    }
    if !rows.iter().any(|r| r.table == AppliedRow::TABLE.number) {
        return Err(DumpError::NoPosition);
    }
    Ok(rows)
}

/// Refuses rows of a table that this build does not know.
fn checked(rows: Vec<DumpRow>) -> Result<Vec<Row>, DumpError> {
    if let Some(row) = rows.iter().find(|r| !TABLES.iter().any(|t| t.number == r.table)) {
        return Err(DumpError::UnknownTable(row.table));
    }
    Ok(rows.into_iter().map(|r| Row { table: r.table, key: r.key, value: r.value }).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::rows::PoolNameRow;
    use crate::tx::Tx;
    use ogee_common::id::PoolId;
    use ogee_disk::meta::{Durability, MemStore};

    fn store(rows: u32, name_bytes: usize) -> MemStore {
        let store = MemStore::new();
        let mut tx = Tx::new(&store);
        tx.put(&(), &AppliedRow { pos: Some((1, 2)), membership: vec![3] });
        for n in 0..rows {
            tx.put(&format!("{n:0name_bytes$}"), &PoolNameRow(PoolId(n)));
        }
        store.write(tx.into_batch(), Durability::Deferred).expect("write");
        store
    }

    #[test]
    fn small_and_large_states_arrive_whole() {
        for rows in [3, 9_000] {
            let (manifest, applied) = manifest(&store(rows, 1_000)).expect("dump");
            assert_eq!(applied.pos, Some((1, 2)));
            assert_eq!(read_manifest(&manifest).expect("read").len(), rows as usize + 1);
        }
    }

    #[test]
    fn useless_snapshots_are_refused() {
        let read = |rows: &[DumpRow]| read_manifest(&encode(&vec![encode(&rows)]));
        assert!(matches!(read_manifest(&[9]), Err(DumpError::Version)));
        let foreign = DumpRow { table: 254, key: vec![], value: vec![] };
        assert!(matches!(read(&[foreign]), Err(DumpError::UnknownTable(254))));
        assert!(matches!(read(&[]), Err(DumpError::NoPosition)));
    }
}
