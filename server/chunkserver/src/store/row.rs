//! [`Row`]: the index of 256 pages of a chunk version. Pure.
//!
//! A page is in exactly one [`PageState`]. A write of the whole page leads to *data* from every
//! state, and zeroing it leads to *zero*. A write to part of a page that fails its checksum leaves
//! it *damaged*, until a repair fetches it from another replica.
//!
//! Consecutive pages in consecutive blocks share one address, in memory and on disk. A large row
//! with few changes is stored as its old record plus a *patch*, so that one random write does not
//! cost 2 KiB of index.
//!
//! Invariants: only a damaged page becomes absent, and `last_index` never decreases. Addresses are
//! private to a replica; all else is a function of the log, except for damage.

use super::error::Result;
use super::extent::{Extent, push_extent};
use super::pages::PageSet;
use super::record::{FORMAT, FieldReader, seal, unseal};
use ogee_common::checksum::crc32c;
use ogee_common::limits::PAGES_PER_ROW;
use smallvec::SmallVec;

/// A record with fewer data pages is cheap enough to rewrite.
const PATCHED_ROW_PAGES_MIN: usize = 64;
/// A patch has at most this many pages.
const PATCH_PAGES_MAX: usize = 24;
/// Bytes of a stored block number, which limits a chunkserver to 4 PiB.
const ADDRESS_BYTES: usize = 5;
/// Bytes of memory that a row costs in the maps that hold it.
const MAP_ENTRY_BYTES: usize = 160;

/// States, checksums and data blocks of 256 pages.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Row {
    /// Raft index of the last entry that changed the row.
    pub last_index: u64,
    /// Pages with a block and a checksum.
    mapped: PageSet,
    zero: PageSet,
    damaged: PageSet,
    /// One for each mapped page.
    crcs: SmallVec<[u32; 4]>,
    /// Mapped pages whose block does not follow that of the page before.
    extent_starts: PageSet,
    /// The block of each of those.
    addresses: SmallVec<[u64; 2]>,
    /// The pages changed since the row was stored whole; `None` if that record takes no patch.
    patched: Option<PageSet>,
}

/// The state of one page in a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PageState {
    /// This version does not hold the page; check older ones.
    Absent,
    /// Reads as zeros, whatever older versions hold.
    Zero,
    /// Data with a checksum.
    Data {
        /// CRC32C of the page.
        crc: u32,
        /// The data block that holds it.
        block: u64,
    },
    /// This replica has lost the data, and does not know its checksum. If it lost the whole row,
    /// the page may really be absent or zero.
    Damaged,
}

impl PageState {
    /// The data block of the page, if it has one.
    pub const fn block(self) -> Option<u64> {
        if let Self::Data { block, .. } = self { Some(block) } else { None }
    }
}

/// How a checkpoint stores a row.
#[derive(Debug, Clone, Copy)]
pub(crate) enum RowForm {
    Whole { replaces_patch: bool },
    Patch,
}

impl Row {
    /// Stands for a row that cannot be read, and that no entry above `last_index` has changed.
    pub(crate) fn lost(last_index: u64) -> Self {
        Self { last_index, damaged: PageSet::ALL, ..Self::default() }
    }

    /// Makes damaged pages absent: another replica has proved that the row never held them.
    pub(crate) fn forget_damaged(&mut self, pages: PageSet) {
        self.damaged = self.damaged.minus(pages);
        // A patch cannot say that.
        self.patched = None;
    }

    /// The state of a page.
    #[must_use]
    pub fn page(&self, page: u32) -> PageState {
        match self.block(page) {
            Some(block) => PageState::Data { crc: self.crcs[self.mapped.rank(page)], block },
            None if self.zero.contains(page) => PageState::Zero,
            None if self.damaged.contains(page) => PageState::Damaged,
            None => PageState::Absent,
        }
    }

    fn block(&self, page: u32) -> Option<u64> {
        if page >= PAGES_PER_ROW || !self.mapped.contains(page) {
            return None;
        }
        let start = self.extent_starts.last_up_to(page).expect("a mapped page lies in an extent");
        Some(self.addresses[self.extent_starts.rank(start)] + u64::from(page - start))
    }

    /// Pages that mask older versions.
    pub fn held(&self) -> PageSet {
        self.data().union(self.zero)
    }

    /// Pages with data, damaged ones included.
    pub fn data(&self) -> PageSet {
        self.mapped.union(self.damaged)
    }

    /// Pages with a data block.
    pub const fn mapped(&self) -> PageSet {
        self.mapped
    }

    /// Pages that read as zeros.
    pub const fn zero(&self) -> PageSet {
        self.zero
    }

    /// Pages whose data is lost.
    pub const fn damaged(&self) -> PageSet {
        self.damaged
    }

    /// Whether a page is damaged.
    pub fn needs_repair(&self) -> bool {
        !self.damaged.is_empty()
    }

    /// The data blocks, in the order of their pages.
    pub fn extents(&self) -> Vec<Extent> {
        let mut extents = vec![];
        for block in self.mapped.iter().filter_map(|page| self.block(page)) {
            push_extent(&mut extents, block..block + 1);
        }
        extents
    }

    /// Roughly the memory that it takes to keep the row.
    pub fn memory_bytes(&self) -> usize {
        // A vector that grows doubles its capacity.
        size_of::<Self>()
            + MAP_ENTRY_BYTES
            + size_of_val(&self.crcs[..]).next_power_of_two()
            + size_of_val(&self.addresses[..]).next_power_of_two()
    }

    /// CRC32C over the page states and checksums; `None` if the row needs repair, since that is
    /// local to a replica. Excludes `last_index`, which may be higher in a fetched row.
    pub fn digest(&self) -> Option<u32> {
        if self.needs_repair() {
            return None;
        }
        let crcs: Vec<u8> = self.crcs.iter().flat_map(|crc| crc.to_le_bytes()).collect();
        Some(crc32c(&[&self.mapped.encode()[..], &self.zero.encode()[..], &crcs].concat()))
    }

    /// Records that an entry changed the row.
    pub fn changed_by(&mut self, index: u64) {
        self.last_index = self.last_index.max(index);
    }

    /// Changes a page and returns the block that it had. Panics for [`PageState::Absent`].
    pub fn set(&mut self, page: u32, state: PageState) -> Option<u64> {
        let old = self.block(page);
        let before = page.checked_sub(1).and_then(|before| self.block(before));
        let after = self.block(page + 1);
        self.set_address(page, state.block(), before);
        if after.is_some() {
            self.set_address(page + 1, after, state.block());
        }
        let crc = if let PageState::Data { crc, .. } = state { Some(crc) } else { None };
        set_value(&mut self.mapped, &mut self.crcs, page, crc);
        self.zero.remove(page);
        self.damaged.remove(page);
        match state {
            PageState::Data { .. } => {}
            PageState::Zero => self.zero.insert(page),
            PageState::Damaged => self.damaged.insert(page),
            PageState::Absent => panic!("a page never becomes absent"),
        }
        if let Some(patched) = &mut self.patched {
            patched.insert(page);
        }
        old
    }

    /// Starts an extent at `page`, unless its block follows the block of the page `before`.
    fn set_address(&mut self, page: u32, block: Option<u64>, before: Option<u64>) {
        let address = block.filter(|block| before.is_none_or(|before| before + 1 != *block));
        set_value(&mut self.extent_starts, &mut self.addresses, page, address);
    }

    pub(crate) const fn takes_patches(&self) -> bool {
        self.patched.is_some()
    }

    /// Decides how a checkpoint stores the row, and assumes from now on that it did.
    pub(crate) fn begin_store(&mut self) -> RowForm {
        if self.patched.is_some_and(|patched| patched.len() <= PATCH_PAGES_MAX) {
            return RowForm::Patch;
        }
        let replaces_patch = self.takes_patches();
        self.note_stored_whole();
        RowForm::Whole { replaces_patch }
    }

    fn note_stored_whole(&mut self) {
        self.patched = (self.mapped.len() >= PATCHED_ROW_PAGES_MIN).then_some(PageSet::EMPTY);
    }

    /// A copy that has no stored record to patch.
    pub(crate) fn unstored(&self) -> Self {
        Self { patched: None, ..self.clone() }
    }

    /// A row with only the pages that have changed since this one was stored whole.
    pub(crate) fn patch(&self) -> Self {
        let mut patch = Self { last_index: self.last_index, ..Self::default() };
        for page in self.patched.unwrap_or_default().iter() {
            patch.set(page, self.page(page));
        }
        patch
    }

    pub(crate) fn apply_patch(&mut self, patch: &Self) {
        self.changed_by(patch.last_index);
        for page in patch.held().iter() {
            self.set(page, patch.page(page));
        }
    }

    /// Appends the fields that are sent to other replicas: all but the addresses.
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.last_index.to_le_bytes());
        for pages in [self.mapped, self.zero, self.damaged] {
            put_pages(pages, out);
        }
        self.crcs.iter().for_each(|crc| out.extend_from_slice(&crc.to_le_bytes()));
    }

    /// Reads what [`Row::put`] wrote. The blocks are numbered from 0, as the pages of a message.
    pub(crate) fn take(fields: &mut FieldReader<'_>) -> Result<Self> {
        let mut row = Self { last_index: fields.u64()?, ..Self::default() };
        row.mapped = take_pages(fields)?;
        row.zero = take_pages(fields)?;
        row.damaged = take_pages(fields)?;
        if row.held().len() != row.mapped.len() + row.zero.len() + row.damaged.len() {
            return Err(fields.error());
        }
        let (crcs, _) = fields.take(4 * row.mapped.len())?.as_chunks();
        row.crcs = crcs.iter().map(|crc| u32::from_le_bytes(*crc)).collect();
        for run in row.mapped.runs() {
            row.extent_starts.insert(run.start);
            row.addresses.push(row.mapped.rank(run.start) as u64);
        }
        Ok(row)
    }

    /// Encodes the row as it is stored under `key`.
    #[must_use]
    pub fn encode(&self, key: &[u8]) -> Vec<u8> {
        let mut body = Vec::with_capacity(160 + (4 + ADDRESS_BYTES) * self.crcs.len());
        body.push(FORMAT);
        self.put(&mut body);
        put_pages(self.extent_starts, &mut body);
        for address in &self.addresses {
            body.extend_from_slice(&address.to_le_bytes()[..ADDRESS_BYTES]);
        }
        seal(key, body)
    }

    /// Decodes a stored row. Fails if it is damaged or belongs to another key.
    pub fn decode(key: &[u8], record: &[u8]) -> Result<Self> {
        unseal("metadata row", key, record, |fields| {
            let mut row = Self::take(fields)?;
            let starts = take_pages(fields)?;
            // Each run of mapped pages begins with an address.
            if !row.extent_starts.minus(starts).union(starts.minus(row.mapped)).is_empty() {
                return Err(fields.error());
            }
            row.extent_starts = starts;
            let address = |stored: &[u8]| {
                let mut bytes = [0; 8];
                bytes[..ADDRESS_BYTES].copy_from_slice(stored);
                u64::from_le_bytes(bytes)
            };
            let stored = fields.take(ADDRESS_BYTES * starts.len())?;
            row.addresses = stored.chunks_exact(ADDRESS_BYTES).map(address).collect();
            row.note_stored_whole();
            Ok(row)
        })
    }
}

/// Sets or removes a page's value in a list that has one value for each page of `pages`.
fn set_value<A: smallvec::Array>(
    pages: &mut PageSet,
    values: &mut SmallVec<A>,
    page: u32,
    value: Option<A::Item>,
) {
    match (pages.contains(page), value) {
        (true, Some(value)) => values[pages.rank(page)] = value,
        (false, Some(value)) => {
            values.insert(pages.rank(page), value);
            pages.insert(page);
        }
        (true, None) => {
            values.remove(pages.rank(page));
            pages.remove(page);
        }
        (false, None) => {}
    }
}

/// Appends a length byte, then the page numbers or, from 32 pages on, the bitmap.
fn put_pages(pages: PageSet, out: &mut Vec<u8>) {
    let len = pages.len().min(PageSet::BYTES);
    out.push(u8::try_from(len).expect("at most 32"));
    if len == PageSet::BYTES {
        out.extend_from_slice(&pages.encode());
    } else {
        out.extend(pages.iter().map(|page| page.to_le_bytes()[0]));
    }
}

fn take_pages(fields: &mut FieldReader<'_>) -> Result<PageSet> {
    let len = usize::from(fields.u8()?);
    if len == PageSet::BYTES {
        return Ok(PageSet::decode(&fields.array()?));
    }
    let mut pages = PageSet::EMPTY;
    fields.take(len)?.iter().for_each(|page| pages.insert((*page).into()));
    Ok(pages)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{VersionKey, index};
    use ogee_common::id::{ChunkIndex, CopysetId, LayerId, VolumeSeq};
    use ogee_disk::{Batch, Durability, MemStore, MetaStore};
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn agrees_with_an_array_through_checkpoints(
            steps in prop::collection::vec(
                (0u32..256, prop_oneof![3 => 1u32..8, 1 => 60u32..256], 0u32..6, any::<bool>()),
                1..20,
            ),
        ) {
            let meta = MemStore::new();
            let key = VersionKey::new(LayerId(1), ChunkIndex(2), VolumeSeq(3)).row(4);
            let mut row = Row::default();
            let mut plain = [PageState::Absent; 256];
            for (index, (first, len, kind, checkpoints)) in (1..).zip(steps) {
                row.changed_by(index);
                for page in first..256.min(first + len) {
                    let block = u64::from(kind) << 36 | u64::from(page);
                    let state = match kind {
                        0 => PageState::Zero,
                        1 => PageState::Damaged,
                        _ => PageState::Data { crc: page * len, block },
                    };
                    let old = std::mem::replace(&mut plain[page as usize], state);
                    prop_assert_eq!(row.set(page, state), old.block());
                }
                prop_assert!((0..256).map(|page| row.page(page)).eq(plain));
                prop_assert_eq!(row.addresses.len(), row.extents().len());
                if checkpoints {
                    let mut batch = Batch::new();
                    let form = row.begin_store();
                    index::put_row(&mut batch, CopysetId(1), key, &row, form);
                    meta.write(batch, Durability::Synced).expect("write");
                    let stored = index::read_row(&meta, CopysetId(1), key).expect("read");
                    prop_assert_eq!(stored.as_ref(), Some(&row));
                }
            }
        }
    }

    #[test]
    fn a_random_write_to_a_scattered_row_stores_a_tenth_of_it() {
        let mut row = Row::default();
        let mut stored_bytes = 0;
        for n in 0..2560 {
            row.set(n * 77 % 256, PageState::Data { crc: n, block: n.into() });
            stored_bytes += match row.begin_store() {
                RowForm::Patch => row.patch().encode(&[]).len(),
                RowForm::Whole { .. } => row.encode(&[]).len(),
            };
        }
        assert_eq!(row.encode(&[]).len(), 2385);
        assert!(stored_bytes / 2560 < 250, "{} bytes", stored_bytes / 2560);
    }
}
