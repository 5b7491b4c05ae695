//! The catalog: names, sizes, snapshots and placement of all volumes, kept in the metadata store.
//!
//! The file `metadata-copy` can be deleted or corrupted while the disk keeps serving. The catalog
//! holds the same bytes next to the layer records, so a disk that can serve a layer also knows its
//! volume. Checkpoints share this store, so updates must be small: the bytes are split into
//! content-defined pieces, and only new pieces are written.
//!
//! | key in table 42 | value |
//! | --- | --- |
//! | empty | the keys of all pieces, in order |
//! | 8 bytes: a hash of the piece | the piece |
//!
//! Invariants: each update is one batch. The content is used only if its own CRC matches.

use bytes::Bytes;
use ogee_disk::meta::{Batch, Durability, MetaStore, StoreError, Table};
use ogee_proto::metadata_copy::MetadataCopy;
use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hasher as _};
use std::sync::Arc;

const TABLE_CATALOG: Table = Table::new(42, "catalog");
const PIECE_BYTES_MIN: usize = 2 << 10;
const PIECE_BYTES_MAX: usize = 64 << 10;
/// A piece ends where the top `CUT_BITS` bits of the rolling hash are zero, which happens once in
/// 8 KiB on average. The search starts after `PIECE_BYTES_MIN`, so pieces average about 10 KiB.
const CUT_BITS: u32 = 13;

pub(super) struct Catalog {
    meta: Arc<dyn MetaStore>,
    /// Keys of the pieces known to be stored and intact.
    pieces: BTreeSet<[u8; 8]>,
}

impl Catalog {
    pub(super) fn new(meta: Arc<dyn MetaStore>) -> Self {
        Self { meta, pieces: BTreeSet::new() }
    }

    /// The bytes of a [`MetadataCopy`]; `None` if they are missing or damaged. Blocks.
    pub(super) fn read(&mut self) -> Option<Bytes> {
        self.pieces.clear();
        let get = |key: &[u8]| self.meta.get(TABLE_CATALOG, key).ok().flatten();
        let list = get(&[])?;
        let keys = list.as_chunks::<8>().0;
        let mut bytes = vec![];
        for key in keys {
            bytes.extend(get(key)?);
        }
        let bytes = Bytes::from(bytes);
        MetadataCopy::decode(&bytes).ok()?;
        self.pieces.extend(keys);
        Some(bytes)
    }

    /// Replaces the content, which is durable by the next checkpoint at the latest. Blocks.
    pub(super) fn write(&mut self, mut bytes: &[u8]) -> Result<(), StoreError> {
        let old = std::mem::take(&mut self.pieces);
        let mut keys = vec![];
        let mut batch = Batch::new();
        if old.is_empty() {
            batch.delete_range(TABLE_CATALOG, &[], None);
        }
        while !bytes.is_empty() {
            let (piece, rest) = bytes.split_at(first_cut(bytes));
            // `DefaultHasher` may change between builds. That is harmless, because a new build then
            // just writes all pieces once more under new keys.
            let mut hasher = DefaultHasher::new();
            hasher.write(piece);
            let key = hasher.finish().to_be_bytes();
            if !old.contains(&key) {
                batch.put(TABLE_CATALOG, &key, piece);
            }
            keys.push(key);
            bytes = rest;
        }
        batch.put(TABLE_CATALOG, &[], keys.as_flattened());
        let new = BTreeSet::from_iter(keys);
        old.difference(&new).for_each(|key| batch.delete(TABLE_CATALOG, key));
        self.meta.write(batch, Durability::Deferred)?;
        self.pieces = new;
        Ok(())
    }
}

/// Returns the length of the first piece of `bytes`. A rolling (gear) hash of the preceding 64
/// bytes chooses the cut, so an insertion changes only the pieces around it.
fn first_cut(bytes: &[u8]) -> usize {
    let mut hash = 0_u64;
    let end = bytes.len().min(PIECE_BYTES_MAX);
    let is_cut = |at: &usize| {
        let gear = (u64::from(bytes[*at]) + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        hash = (hash << 1).wrapping_add(gear ^ (gear >> 29));
        hash.leading_zeros() >= CUT_BITS
    };
    (PIECE_BYTES_MIN..end).find(is_cut).unwrap_or(end)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_disk::meta::MemStore;

    fn copy(volumes: impl Iterator<Item = u32>) -> Vec<u8> {
        let rows: String = volumes.map(|n| format!("tenant/vm-{n} layer {}\n", n * 7)).collect();
        let pages = vec![rows.into()];
        MetadataCopy { cluster: [1; 16], version: Default::default(), taken_unix_ms: 1, pages }
            .encode()
    }

    #[test]
    fn a_small_change_writes_few_pieces_and_damage_is_repaired() {
        let meta = Arc::new(MemStore::new());
        let mut catalog = Catalog::new(meta.clone());
        assert_eq!(catalog.read(), None);
        catalog.write(&copy(0..50_000)).expect("written");
        let before = catalog.pieces.clone();
        let next = copy((0..50_000).filter(|n| *n != 1_000));
        catalog.write(&next).expect("written");
        let new = catalog.pieces.difference(&before).count();
        assert!(before.len() > 80 && new < 8, "{new} of {}", before.len());
        let rows = || meta.scan_prefix(TABLE_CATALOG, &[], usize::MAX).expect("rows");
        assert_eq!(rows().len(), catalog.pieces.len() + 1, "old pieces are gone");
        assert!(Catalog::new(meta.clone()).read().is_some_and(|bytes| bytes == next));

        let mut damage = Batch::new();
        damage.put(TABLE_CATALOG, &rows()[5].0, b"corruption");
        meta.write(damage, Durability::Deferred).expect("written");
        assert_eq!(catalog.read(), None);
        catalog.write(&next).expect("written");
        assert!(catalog.read().is_some_and(|bytes| bytes == next));
    }
}
