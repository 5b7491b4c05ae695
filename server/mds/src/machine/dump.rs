//! Raft snapshots: a point-in-time dump of every table. Format: a version byte, then postcard.
//!
//! A dump is split into pages. A single page is embedded in the manifest. Otherwise the manifest
//! holds the page count, the sender keeps its last dump in memory, and the receiver fetches each
//! page. Invariants: all pages reflect the log position in the dump's applied row. The receiver
//! writes nothing until it has decoded every page. The sender refuses requests for an older dump,
//! and the install is retried with a new manifest.

use super::failed;
use super::row::{AppliedRow, Row as _, TABLES};
use super::tx::{RowError, decode_row};
use bytes::Bytes;
use ogee_common::rng;
use ogee_disk::meta::{MetaStore, Row, Table};
use ogee_raft::{MANIFEST_BYTES_MAX, SnapshotSource, StateMachineError};
use serde::{Deserialize, Serialize};

/// Version of manifests, pages and requests for them.
const VERSION: u8 = 1;
/// A page is full at this size. That leaves room in a manifest for one more row (a reply of at most
/// 4 MiB) and its header.
const PAGE_BYTES: usize = MANIFEST_BYTES_MAX / 4;
/// Maximum pages that a receiver accepts: 64 GiB of metadata, more than any cluster has.
const PAGES_MAX: u32 = 1 << 16;

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Manifest {
    /// All rows, inline.
    Whole(Vec<DumpRow>),
    /// The receiver must fetch the pages.
    Paged { dump: u64, pages: u32 },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct DumpRow {
    table: u8,
    key: Vec<u8>,
    value: Vec<u8>,
}

#[derive(Debug, Serialize, Deserialize)]
struct PageRequest {
    dump: u64,
    page: u32,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum DumpError {
    #[error("malformed")]
    Malformed(#[from] postcard::Error),
    #[error("written by another version")]
    Version,
    #[error("a page of a dump that is gone")]
    Gone,
    #[error("{0} pages are too many")]
    TooMany(u32),
    #[error("it has a row of unknown table {0}")]
    UnknownTable(u8),
    #[error("it does not say how far the log is applied")]
    NoPosition,
}

/// A point-in-time copy of all rows.
pub(super) struct Dump {
    id: u64,
    pages: Vec<Bytes>,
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

impl Dump {
    /// Copies the rows and returns them with their log position. Blocks while it reads.
    pub(super) fn take(store: &dyn MetaStore) -> Result<(Self, AppliedRow), RowError> {
        let mut applied = None;
        let pages = pages(store, TABLES, &mut |table, value| {
            if table == AppliedRow::TABLE.number {
                applied = Some(value.to_vec());
            }
        })?;
        // There is no applied row before the first entry, and nothing to send to a replica.
        let applied = applied.map_or(Ok(AppliedRow::default()), |row| decode_row(&row))?;
        Ok((Self { id: rng::nonzero_u64(), pages }, applied))
    }

    pub(super) fn manifest(&self) -> Bytes {
        let manifest = match &self.pages[..] {
            [only] => Manifest::Whole(decode(only).expect("the page was encoded here")),
            pages => {
                let pages = u32::try_from(pages.len()).expect("pages of megabytes");
                Manifest::Paged { dump: self.id, pages }
            }
        };
        encode(&manifest).into()
    }

    /// Returns the dump if a receiver will need to fetch its pages.
    pub(super) fn keep(self) -> Option<Self> {
        (self.pages.len() > 1).then_some(self)
    }
}

/// Dumps a consistent view of `tables` into pages. Calls `visit` for each row.
pub(crate) fn pages(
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
pub(crate) fn read_page(page: &[u8]) -> Result<Vec<Row>, DumpError> {
    checked(decode(page)?)
}

pub(super) fn page(dump: Option<&Dump>, request: &[u8]) -> Result<Bytes, DumpError> {
    let request: PageRequest = decode(request)?;
    let dump = dump.filter(|d| d.id == request.dump).ok_or(DumpError::Gone)?;
    dump.pages.get(request.page as usize).cloned().ok_or(DumpError::Gone)
}

/// Fetches all rows that a manifest describes.
pub(super) async fn receive(
    manifest: Bytes,
    source: &(impl SnapshotSource + 'static),
) -> Result<Vec<Row>, StateMachineError> {
    let bad = |e| failed("read a metadata snapshot", e);
    let rows = match decode(&manifest).map_err(bad)? {
        Manifest::Whole(rows) => rows,
        Manifest::Paged { pages, .. } if pages > PAGES_MAX => {
            return Err(bad(DumpError::TooMany(pages)));
        }
        Manifest::Paged { dump, pages } => {
            let mut rows: Vec<DumpRow> = vec![];
            for page in 0..pages {
                let page = source.fetch(encode(&PageRequest { dump, page }).into()).await?;
                rows.extend(decode::<Vec<DumpRow>>(&page).map_err(bad)?);
            }
            rows
        }
    };
    let rows = checked(rows).map_err(bad)?;
    if !rows.iter().any(|r| r.table == AppliedRow::TABLE.number) {
        return Err(bad(DumpError::NoPosition));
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
    use crate::machine::row::PoolNameRow;
    use crate::machine::tx::Tx;
    use ogee_common::id::PoolId;
    use ogee_disk::meta::{Durability, MemStore};

    struct Sender(Option<Dump>);

    impl SnapshotSource for Sender {
        async fn fetch(&self, request: Bytes) -> Result<Bytes, StateMachineError> {
            page(self.0.as_ref(), &request).map_err(|e| failed("fetch", e))
        }
    }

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

    async fn received(store: &MemStore) -> (usize, Vec<Row>) {
        let (dump, applied) = Dump::take(store).expect("dump");
        assert_eq!(applied.pos, Some((1, 2)));
        let manifest = dump.manifest();
        let pages = dump.pages.len();
        assert!(manifest.len() <= MANIFEST_BYTES_MAX);
        (pages, receive(manifest, &Sender(dump.keep())).await.expect("receive"))
    }

    #[tokio::test]
    async fn small_and_large_states_arrive_whole() {
        let (pages, rows) = received(&store(3, 10)).await;
        assert_eq!((pages, rows.len()), (1, 4));
        let (pages, rows) = received(&store(9_000, 1_000)).await;
        assert!(pages > 4, "{pages}");
        assert_eq!(rows.len(), 9_001);
    }

    #[tokio::test]
    async fn useless_snapshots_are_refused() {
        let (large, _) = Dump::take(&store(9_000, 1_000)).expect("dump");
        let (other, _) = Dump::take(&store(9_000, 1_000)).expect("dump");
        assert!(receive(large.manifest(), &Sender(Some(other))).await.is_err());
        assert!(receive(Bytes::from_static(&[9]), &Sender(None)).await.is_err());
        let foreign = Manifest::Whole(vec![DumpRow { table: 200, key: vec![], value: vec![] }]);
        assert!(receive(encode(&foreign).into(), &Sender(None)).await.is_err());
        let empty = Manifest::Whole(vec![]);
        assert!(receive(encode(&empty).into(), &Sender(None)).await.is_err());
        let huge = Manifest::Paged { dump: 1, pages: PAGES_MAX + 1 };
        assert!(receive(encode(&huge).into(), &Sender(None)).await.is_err());
    }
}
