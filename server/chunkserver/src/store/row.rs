//! [`Row`]: the metadata of 256 pages of a chunk version. Pure.
//!
//! A page is in exactly one [`PageState`]. Only the row determines which, not the data file. A
//! write of the whole page leads to *data* from every state, and zeroing it leads to *zero*. A
//! write to part of a page that fails its checksum leaves the page without one:
//!
//! ```text
//!  data(crc) ─┬─ in a replay, when the file may be newer than the row ──> unverified ─┐
//!      ^      └─ at any other time ─────────────────────────────────────> damaged ────┤
//!      └────────────────────── repair, with the other replicas ───────────────────────┘
//! ```
//!
//! A data file has two *slots* for every page: A in its first half, B in its second. One bit per
//! page selects the *active* slot, initially A. Only a shadow write *flips* that bit
//! (`super::wal_bypass`). All other writes go to the active slot.
//!
//! Invariants: data and zero pages are disjoint, pages without a checksum are a subset of data
//! pages, and `last_index` never decreases.

use super::error::Result;
use super::pages::PageSet;
use super::record::{FORMAT, FieldReader, seal, unseal};
use ogee_common::checksum::crc32c;
use ogee_common::limits::PAGES_PER_ROW;

/// Bytes of a row in memory, roughly; for sizing the cache.
pub const ROW_MEMORY_BYTES: usize = std::mem::size_of::<Row>() + 64;

/// Flag in the encoded row: the set of pages without a checksum follows.
const FLAG_NO_CHECKSUM: u8 = 1;
/// Flag in the stored row: the set of pages in slot B follows. Never sent to other
/// replicas, because each replica chooses its own slots.
const FLAG_SLOT_B: u8 = 2;

/// Bitmaps and checksums of 256 pages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Row {
    /// Raft index of the last entry that changed the row.
    pub last_index: u64,
    data: PageSet,
    zero: PageSet,
    /// Damaged and unverified pages. Their slot in `crcs` holds 0 or a [`PageOrigin`].
    no_checksum: PageSet,
    /// Pages changed since the process started; in memory only, see the recovery horizon.
    touched: PageSet,
    /// Pages whose active slot is B, whether or not they hold data.
    slot_b: PageSet,
    /// Pages flipped or released since the last durable checkpoint. Replay would still need their
    /// old slots. In memory only.
    flipped: PageSet,
    crcs: [u32; PAGES_PER_ROW as usize],
}

/// The state of one page in a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PageState {
    /// This version does not hold the page; check older ones.
    Absent,
    /// Reads as zeros, whatever older versions hold.
    Zero,
    /// Data with this checksum is in the file.
    Data {
        /// CRC32C of the page.
        crc: u32,
        /// Whether it was written since the process started.
        touched: bool,
    },
    /// The data is known to be wrong.
    Damaged,
    /// The data is probably right, but no checksum proves it. No client gets it before a repair.
    Unverified(PageOrigin),
}

/// Where the bytes of an unverified page come from. The numbers are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PageOrigin {
    /// This replica's own disk. Rot on another disk cannot have changed them.
    Local = 1,
    /// Another replica, with a Raft snapshot. They share any rot of the original.
    Fetched = 2,
}

impl Default for Row {
    fn default() -> Self {
        Self {
            last_index: 0,
            data: PageSet::EMPTY,
            zero: PageSet::EMPTY,
            no_checksum: PageSet::EMPTY,
            touched: PageSet::EMPTY,
            slot_b: PageSet::EMPTY,
            flipped: PageSet::EMPTY,
            crcs: [0; PAGES_PER_ROW as usize],
        }
    }
}

impl Row {
    /// The state of a page.
    #[must_use]
    pub fn page(&self, page: u32) -> PageState {
        if self.zero.contains(page) {
            PageState::Zero
        } else if self.no_checksum.contains(page) {
            match self.crcs[page as usize] {
                n if n == PageOrigin::Local as u32 => PageState::Unverified(PageOrigin::Local),
                n if n == PageOrigin::Fetched as u32 => PageState::Unverified(PageOrigin::Fetched),
                _ => PageState::Damaged,
            }
        } else if self.data.contains(page) {
            PageState::Data { crc: self.crcs[page as usize], touched: self.touched.contains(page) }
        } else {
            PageState::Absent
        }
    }

    /// Pages that mask older versions.
    pub fn held(&self) -> PageSet {
        self.data.union(self.zero)
    }

    /// Pages with data in the file, damaged ones included.
    pub const fn data(&self) -> PageSet {
        self.data
    }

    /// Pages that read as zeros.
    pub const fn zero(&self) -> PageSet {
        self.zero
    }

    /// Pages whose active slot is B.
    pub const fn slot_b(&self) -> PageSet {
        self.slot_b
    }

    /// Pages flipped or released since the last durable checkpoint.
    pub const fn flipped(&self) -> PageSet {
        self.flipped
    }

    /// Replaces the slot bits of a fetched row with this replica's.
    #[must_use]
    pub fn with_slots(self, slot_b: PageSet) -> Self {
        Self { slot_b, ..self }
    }

    /// Clears the `flipped` bits of `before`, the copy of this row that a checkpoint made durable.
    #[must_use]
    pub fn settled(&self, before: &Self) -> Self {
        Self { flipped: self.flipped.minus(before.flipped), ..self.clone() }
    }

    /// Pages whose data is known to be wrong.
    pub fn damaged(&self) -> PageSet {
        let mut damaged = PageSet::EMPTY;
        for page in self.no_checksum.iter().filter(|page| self.page(*page) == PageState::Damaged) {
            damaged.insert(page);
        }
        damaged
    }

    /// Whether a page is damaged or unverified.
    pub fn needs_repair(&self) -> bool {
        !self.no_checksum.is_empty()
    }

    /// CRC32C over the page states and checksums; `None` if the row needs repair, since that is
    /// local to a replica. Excludes `last_index`, which may be higher in a fetched row.
    pub fn digest(&self) -> Option<u32> {
        if self.needs_repair() {
            return None;
        }
        let crcs: Vec<u8> =
            self.data.iter().flat_map(|page| self.crcs[page as usize].to_le_bytes()).collect();
        Some(crc32c(&[&self.data.encode()[..], &self.zero.encode()[..], &crcs].concat()))
    }

    /// Turns another replica's row into ours: this process changed none of its pages, and its
    /// unverified pages are copies.
    #[must_use]
    pub fn into_fetched(mut self) -> Self {
        for page in self.no_checksum.minus(self.damaged()).iter() {
            self.set_unverified(page, PageOrigin::Fetched);
        }
        Self { touched: PageSet::EMPTY, ..self }
    }

    /// Records that an entry changed the row.
    pub fn changed_by(&mut self, index: u64) {
        self.last_index = self.last_index.max(index);
    }

    /// Marks a page as holding data with this checksum.
    pub fn set_data(&mut self, page: u32, crc: u32) {
        self.zero.remove(page);
        self.no_checksum.remove(page);
        self.data.insert(page);
        self.touched.insert(page);
        self.crcs[page as usize] = crc;
    }

    /// Records a page of a shadow write. `replayed` means that an earlier process wrote it. Even
    /// then, a page that changed slots since the last checkpoint holds this entry's bytes: an
    /// overwrite would have had to wait for a checkpoint that covers the entry.
    pub fn set_shadow(&mut self, page: u32, crc: u32, slot_b: bool, replayed: bool) {
        self.set_data(page, crc);
        if self.slot_b.contains(page) != slot_b {
            self.flipped.insert(page);
        } else if replayed {
            self.touched.remove(page);
        }
        if slot_b {
            self.slot_b.insert(page);
        } else {
            self.slot_b.remove(page);
        }
    }

    /// Marks a page as zero.
    pub fn set_zero(&mut self, page: u32) {
        self.data.remove(page);
        self.no_checksum.remove(page);
        self.zero.insert(page);
        self.touched.insert(page);
    }

    /// Marks a page as damaged.
    pub fn set_damaged(&mut self, page: u32) {
        self.zero.remove(page);
        self.data.insert(page);
        self.no_checksum.insert(page);
        self.touched.insert(page);
        self.crcs[page as usize] = 0;
    }

    /// Marks a page as unverified.
    pub fn set_unverified(&mut self, page: u32, origin: PageOrigin) {
        self.set_damaged(page);
        self.crcs[page as usize] = origin as u32;
    }

    /// Releases a hidden page's data. A zero mark remains, so that nothing refills the page. Its
    /// blocks can be freed after the next checkpoint.
    pub fn release(&mut self, page: u32) {
        if self.data.contains(page) {
            self.set_zero(page);
            self.flipped.insert(page);
        }
    }

    /// Appends the fields that are sent to other replicas, without format version and checksum.
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        self.put_with(PageSet::EMPTY, out);
    }

    fn put_with(&self, slot_b: PageSet, out: &mut Vec<u8>) {
        let flag = |set: PageSet, flag| if set.is_empty() { 0 } else { flag };
        let flags = flag(self.no_checksum, FLAG_NO_CHECKSUM) | flag(slot_b, FLAG_SLOT_B);
        out.extend_from_slice(&[flags, 0, 0]);
        out.extend_from_slice(&self.last_index.to_le_bytes());
        out.extend_from_slice(&self.data.encode());
        out.extend_from_slice(&self.zero.encode());
        if flags & FLAG_NO_CHECKSUM != 0 {
            out.extend_from_slice(&self.no_checksum.encode());
        }
        if flags & FLAG_SLOT_B != 0 {
            out.extend_from_slice(&slot_b.encode());
        }
        for page in self.data.iter() {
            out.extend_from_slice(&self.crcs[page as usize].to_le_bytes());
        }
    }

    pub(crate) fn take(fields: &mut FieldReader<'_>) -> Result<Self> {
        let [flags, _, _] = fields.array::<3>()?;
        let mut row = Self { last_index: fields.u64()?, ..Self::default() };
        row.data = PageSet::decode(&fields.array()?);
        row.zero = PageSet::decode(&fields.array()?);
        if flags & FLAG_NO_CHECKSUM != 0 {
            row.no_checksum = PageSet::decode(&fields.array()?);
        }
        if flags & FLAG_SLOT_B != 0 {
            row.slot_b = PageSet::decode(&fields.array()?);
        }
        let sound = row.data.intersection(row.zero).is_empty()
            && row.no_checksum.minus(row.data).is_empty();
        if flags & !(FLAG_NO_CHECKSUM | FLAG_SLOT_B) != 0 || !sound {
            return Err(fields.error());
        }
        for page in row.data.iter() {
            row.crcs[page as usize] = fields.u32()?;
        }
        Ok(row)
    }

    /// Encodes the row as it is stored under `key`.
    #[must_use]
    pub fn encode(&self, key: &[u8]) -> Vec<u8> {
        let mut body = vec![FORMAT];
        self.put_with(self.slot_b, &mut body);
        seal(key, body)
    }

    /// Decodes a stored row. Fails if it is damaged or belongs to another key.
    pub fn decode(key: &[u8], record: &[u8]) -> Result<Self> {
        unseal("metadata row", key, record, Self::take)
    }
}
