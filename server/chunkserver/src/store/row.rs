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
//! Each page has a *write index*: the index of the log entry that wrote its content. A merge, a
//! flatten and a repair keep it. An entry writes one version, so in a copyset **two pages with the
//! same chunk, number and write index are equal**. A checksum cannot prove that.
//!
//! A cold page may be [compressed](super::compression), and then shares its blocks with other pages
//! of the row. So a change releases the blocks that the row has lost, and not those of the page.
//!
//! A page of a lost row is *unsettled*: it may really be absent, zero or data. It cannot be read
//! until another replica says which. Meanwhile it may keep a block that could turn out to be right.
//!
//! Invariants: only an unsettled page becomes absent, and `last_index` never falls. Addresses are
//! private to a replica; everything else is determined by the log, except for damage.

use super::compression::{CompressedPages, PageAddress};
use super::error::Result;
use super::extent::{Extent, push_extent};
use super::pages::PageSet;
use super::record::{FORMAT, FieldReader, put_varint, seal, unseal};
use ogee_common::checksum::crc32c;
use ogee_common::limits::PAGES_PER_ROW;
use smallvec::SmallVec;

/// A row with fewer data pages than this is always stored whole, because that is cheap enough.
const PATCHED_ROW_PAGES_MIN: usize = 64;
/// A patch has at most this many pages.
const PATCH_PAGES_MAX: usize = 24;
/// Bytes of a stored block number, which limits a chunkserver to 4 PiB.
const ADDRESS_BYTES: usize = 5;
/// Bytes of memory that a row costs in the maps that hold it.
const MAP_ENTRY_BYTES: usize = 160;

/// Set in the write index of an unsettled page. The other bits are the write index of its block, if
/// it has one.
pub(crate) const UNSETTLED: u64 = 1 << 63;

/// The write index of a page that a salvage has marked as lost. No replica ever had its content.
pub(crate) const NEVER_WRITTEN: u64 = 0;

/// Whether a write index identifies real content, which some replica may have.
pub(crate) const fn is_written(write_index: u64) -> bool {
    write_index != NEVER_WRITTEN && write_index < UNSETTLED
}

/// States, checksums and data blocks of 256 pages.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Row {
    /// Raft index of the last entry that changed the row.
    pub last_index: u64,
    /// The index of the last merge or flatten that added pages with an older write index to this
    /// row, or 0. Entries above this index have not changed the true state of the row's unsettled
    /// pages.
    pub inherited_index: u64,
    /// Pages with a block and a checksum.
    mapped: PageSet,
    zero: PageSet,
    damaged: PageSet,
    /// The CRC32C of each page in `mapped`, in page order.
    crcs: SmallVec<[u32; 4]>,
    /// The mapped pages that are compressed, if there are any. The others are *plain*.
    compressed: Option<Box<CompressedPages>>,
    /// The cleaner has already tried to compress the uncompressed pages with a write index up to
    /// this value, so it skips them.
    tried_index: u64,
    /// The uncompressed pages that start an extent, because their block does not directly follow
    /// the block of the previous page.
    extent_starts: PageSet,
    /// The first block of each extent in `extent_starts`.
    addresses: SmallVec<[u64; 2]>,
    /// The pages that start a run of equal write indexes. Only these pages have an entry in
    /// `write_indexes`.
    write_index_starts: PageSet,
    /// The write index for each page in `write_index_starts`.
    write_indexes: SmallVec<[u64; 2]>,
    /// The pages whose true state is unknown because a row was lost. Their write indexes have the
    /// [`UNSETTLED`] bit set.
    unsettled: PageSet,
    /// The pages that have changed since the row was last stored whole. A checkpoint may store just
    /// these pages, as a patch. `None` if the row must be stored whole.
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
        /// Where it is stored.
        address: PageAddress,
    },
    /// This replica has lost the data, and does not know its checksum.
    Damaged,
}

impl PageState {
    /// The state of an uncompressed page that is stored in `block`.
    pub const fn plain(crc: u32, block: u64) -> Self {
        Self::Data { crc, address: PageAddress::Plain(block) }
    }

    /// Where the page is stored, if it has data.
    pub const fn address(self) -> Option<PageAddress> {
        if let Self::Data { address, .. } = self { Some(address) } else { None }
    }

    /// The data block of the page, if it has data that is not compressed.
    pub fn plain_block(self) -> Option<u64> {
        self.address()?.plain_block()
    }
}

/// How a checkpoint stores a row.
#[derive(Debug, Clone, Copy)]
pub(crate) enum RowForm {
    Whole { replaces_patch: bool },
    Patch,
}

impl Row {
    /// Returns the placeholder for an unreadable row, in which all pages are unsettled. No entry
    /// above `last_index` may have changed the row.
    pub(crate) fn lost(last_index: u64) -> Self {
        let mut row = Self { last_index, inherited_index: last_index, ..Self::default() };
        for page in 0..PAGES_PER_ROW {
            row.write(page, PageState::Damaged, UNSETTLED);
        }
        row
    }

    /// A row that the entry at `index` has filled, in the consecutive blocks from `first_block` on.
    pub fn filled(index: u64, first_block: u64, crcs: &[u32; PAGES_PER_ROW as usize]) -> Self {
        let mut row = Self { last_index: index, ..Self::default() };
        row.write(0, PageState::plain(crcs[0], first_block), index);
        Self { mapped: PageSet::ALL, crcs: SmallVec::from_slice(crcs), ..row }
    }

    /// Marks every page as zero, like calling [`Row::write`] for each. Returns the data blocks that
    /// the row used before.
    pub(crate) fn zero_all(&mut self, write_index: u64) -> Vec<Extent> {
        let old = std::mem::take(self);
        self.write(0, PageState::Zero, write_index);
        self.zero = PageSet::ALL;
        self.last_index = old.last_index;
        self.inherited_index = old.inherited_index;
        self.patched = old.patched.map(|_| PageSet::ALL);
        old.extents()
    }

    /// Pages whose true state this replica does not know.
    pub const fn unsettled(&self) -> PageSet {
        self.unsettled
    }

    /// The pages that this row is known to hold, as data or zero, and that therefore hide the same
    /// pages of older versions.
    pub fn settled(&self) -> PageSet {
        self.held().minus(self.unsettled)
    }

    /// Gives the unsettled pages the states and write indexes that they have in `truth`, a peer's
    /// copy of the row. Pages that are unsettled there too stay unsettled. Passes each block that
    /// turns out to be outdated to `release`.
    pub(crate) fn settle(&mut self, truth: &Self, release: impl FnMut(u64)) {
        let pages = self.unsettled.minus(truth.unsettled);
        let mut new = self.only(self.held().minus(pages));
        for page in pages.iter() {
            if let Some(write_index) = truth.write_index(page) {
                let state = match truth.page(page) {
                    PageState::Zero => PageState::Zero,
                    _ if self.write_index(page) == Some(write_index | UNSETTLED) => self.page(page),
                    _ => PageState::Damaged,
                };
                new.write(page, state, write_index);
            }
        }
        self.blocks_only_of(self.mapped.minus(new.mapped)).into_iter().for_each(release);
        *self = new;
    }

    /// The state of a page.
    #[must_use]
    pub fn page(&self, page: u32) -> PageState {
        let frame = || self.compressed.as_ref()?.get(page).map(PageAddress::Compressed);
        match self.block(page).map(PageAddress::Plain).or_else(frame) {
            Some(address) => PageState::Data { crc: self.crcs[self.mapped.rank(page)], address },
            None if self.zero.contains(page) => PageState::Zero,
            None if self.damaged.contains(page) => PageState::Damaged,
            None => PageState::Absent,
        }
    }

    /// The block of a plain page.
    fn block(&self, page: u32) -> Option<u64> {
        if page >= PAGES_PER_ROW || !self.plain().contains(page) {
            return None;
        }
        let start = self.extent_starts.last_up_to(page).expect("a plain page lies in an extent");
        Some(self.addresses[self.extent_starts.rank(start)] + u64::from(page - start))
    }

    /// The index of the entry that wrote a page's content; `None` if the page is absent.
    #[must_use]
    pub fn write_index(&self, page: u32) -> Option<u64> {
        let holds = |pages: &PageSet| page < PAGES_PER_ROW && pages.contains(page);
        if !(holds(&self.mapped) || holds(&self.zero) || holds(&self.damaged)) {
            return None;
        }
        let start =
            self.write_index_starts.last_up_to(page).expect("a held page has a write index");
        Some(self.write_indexes[self.write_index_starts.rank(start)])
    }

    /// The pages that the entry at `from_index` or a later one may have changed. A replica that has
    /// applied only the earlier entries may lack them.
    #[must_use]
    pub fn changed_from(&self, from_index: u64) -> PageSet {
        if self.inherited_index >= from_index {
            return self.held();
        }
        let mut changed = PageSet::EMPTY;
        let ends = self.write_index_starts.iter().skip(1).chain([PAGES_PER_ROW]);
        for ((start, end), write_index) in
            self.write_index_starts.iter().zip(ends).zip(&self.write_indexes)
        {
            if *write_index >= from_index {
                changed = changed.union(PageSet::range(start..end));
            }
        }
        changed.intersection(self.settled())
    }

    /// A row with only these of its pages.
    #[must_use]
    pub fn only(&self, pages: PageSet) -> Self {
        if pages == self.held() {
            return Self { patched: None, ..self.clone() };
        }
        let mut part = Self::default();
        part.copy_from(self, pages, drop);
        Self { tried_index: self.tried_index, ..part }
    }

    /// A copy without checksums and addresses. Its data pages count as damaged.
    #[must_use]
    pub fn outline(&self) -> Self {
        Self {
            last_index: self.last_index,
            inherited_index: self.inherited_index,
            zero: self.zero,
            damaged: self.data(),
            write_index_starts: self.write_index_starts,
            write_indexes: self.write_indexes.clone(),
            unsettled: self.unsettled,
            ..Self::default()
        }
    }

    /// Copies those of `pages` that `other` holds, with their write indexes and block addresses.
    /// Passes each block that this replaces to `release`.
    pub fn copy_from(&mut self, other: &Self, pages: PageSet, mut release: impl FnMut(u64)) {
        self.changed_by(other.last_index);
        self.inherited_index = self.inherited_index.max(other.inherited_index);
        for page in pages.iter() {
            let Some(write_index) = other.write_index(page) else { continue };
            self.write(page, other.page(page), write_index).for_each(&mut release);
        }
    }

    /// The pages that this row holds, as data or zero. They hide the same pages of older versions.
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

    /// Mapped pages that are compressed.
    pub fn compressed(&self) -> PageSet {
        self.compressed.as_ref().map_or(PageSet::EMPTY, |all| all.pages())
    }

    /// Mapped pages that have a block of their own.
    pub fn plain(&self) -> PageSet {
        self.mapped.minus(self.compressed())
    }

    /// The number of blocks that compression saves in this row. It can be negative if overwrites
    /// have left only a few frames, each of which spans two blocks.
    pub(crate) fn saved_blocks(&self) -> i16 {
        let count = |number: usize| i16::try_from(number).expect("a row has 256 pages");
        self.compressed
            .as_ref()
            .map_or(0, |all| count(all.pages().len()) - count(all.block_count()))
    }

    /// The data blocks that these pages use and no other page of the row shares.
    pub(crate) fn blocks_only_of(&self, pages: PageSet) -> Vec<u64> {
        let mut blocks = Vec::from_iter(pages.iter().filter_map(|page| self.block(page)));
        if let Some(all) = &self.compressed {
            let shared = all.blocks_of(PageSet::ALL.minus(pages));
            let own = all.blocks_of(pages).into_iter();
            blocks.extend(own.filter(|block| shared.binary_search(block).is_err()));
        }
        blocks
    }

    /// The subset of `pages` that was written by an entry above `index`.
    pub(crate) fn written_after(&self, pages: PageSet, index: u64) -> PageSet {
        let mut later = PageSet::EMPTY;
        pages.iter().filter(|page| self.write_index(*page) > Some(index)).for_each(|page| {
            later.insert(page);
        });
        later
    }

    /// The cold pages to compress and the compressed pages to repack. Empty unless that is expected
    /// to free at least an eighth of the row's blocks.
    pub(crate) fn worth_compressing(&self, cold_index: u64) -> PageSet {
        let untried = self.written_after(self.plain(), self.tried_index);
        let untried = untried.minus(self.written_after(untried, cold_index));
        let (packed, wasted) =
            self.compressed.as_ref().map_or((0, 0), |all| (all.block_count(), all.wasted_blocks()));
        let gain_min = ((self.plain().len() + packed) / 8).max(1);
        if untried.len() / 2 + wasted < gain_min {
            PageSet::EMPTY
        } else if 2 * wasted < gain_min {
            untried
        } else {
            untried.union(self.compressed())
        }
    }

    /// Records that the plain pages up to this write index are incompressible.
    pub(crate) fn note_tried(&mut self, cold_index: u64) {
        self.tried_index = self.tried_index.max(cold_index);
    }

    /// Pages that read as zeros.
    pub const fn zero(&self) -> PageSet {
        self.zero
    }

    /// Pages whose data is lost.
    pub const fn damaged(&self) -> PageSet {
        self.damaged
    }

    /// Whether a page is damaged or unsettled.
    pub fn needs_repair(&self) -> bool {
        !self.damaged.union(self.unsettled).is_empty()
    }

    /// The data blocks: those of the plain pages in their order, and then the others.
    pub fn extents(&self) -> Vec<Extent> {
        let mut extents = vec![];
        let plain = self.plain();
        let ends = self.extent_starts.iter().skip(1).map(|page| plain.rank(page));
        let mut done = 0;
        for (first, end) in self.addresses.iter().zip(ends.chain([plain.len()])) {
            push_extent(&mut extents, *first..first + (end - done) as u64);
            done = end;
        }
        self.compressed.iter().for_each(|all| all.push_extents(&mut extents));
        extents
    }

    /// Roughly the memory that it takes to keep the row.
    pub fn memory_bytes(&self) -> usize {
        // Round up to a power of two to estimate each vector's capacity, which doubles as it grows.
        size_of::<Self>()
            + MAP_ENTRY_BYTES
            + self.compressed.as_ref().map_or(0, |all| all.memory_bytes())
            + size_of_val(&self.crcs[..]).next_power_of_two()
            + size_of_val(&self.addresses[..]).next_power_of_two()
            + size_of_val(&self.write_indexes[..]).next_power_of_two()
    }

    /// CRC32C over the page states and checksums; `None` if the row needs repair, since that is
    /// local to a replica.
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

    /// Like [`Row::write`], but the page keeps its write index. A page that was absent gets the
    /// row's last index.
    pub fn set(&mut self, page: u32, state: PageState) -> Extent {
        self.write(page, state, self.write_index(page).unwrap_or(self.last_index))
    }

    /// Changes a page, and returns the blocks (at most two) that the row no longer uses. Panics for
    /// [`PageState::Absent`].
    pub fn write(&mut self, page: u32, state: PageState, write_index: u64) -> Extent {
        assert!(page < PAGES_PER_ROW, "a page number is relative to its row");
        let (old, new) = (self.block(page), state.plain_block());
        // A merge, flatten or repair can add a page with an old write index. Lower `tried_index`,
        // so that the cleaner still tries to compress that page.
        if write_index <= self.tried_index
            && new.is_some()
            && (old.is_none() || self.write_index(page) != Some(write_index))
        {
            self.tried_index = write_index.saturating_sub(1);
        }
        self.set_write_index(page, write_index);
        let before = page.checked_sub(1).and_then(|before| self.block(before));
        let after = self.block(page + 1);
        self.set_address(page, new, before);
        if after.is_some() {
            self.set_address(page + 1, after, new);
        }
        let mut released = old.filter(|_| old != new).map_or(0..0, |block| block..block + 1);
        let frame = state.address().and_then(PageAddress::frame);
        if frame.is_some() || self.compressed.is_some() {
            let left = self.compressed.get_or_insert_default().set(page, frame);
            self.compressed.take_if(|all| all.pages().is_empty());
            if !left.is_empty() {
                released = left;
            }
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
        released
    }

    fn set_write_index(&mut self, page: u32, write_index: u64) {
        if write_index >= UNSETTLED {
            self.unsettled.insert(page);
        } else {
            self.unsettled.remove(page);
        }
        let before = page.checked_sub(1).and_then(|before| self.write_index(before));
        let after = self.write_index(page + 1);
        let own = (before != Some(write_index)).then_some(write_index);
        set_value(&mut self.write_index_starts, &mut self.write_indexes, page, own);
        if after.is_some() {
            let next = after.filter(|after| *after != write_index);
            set_value(&mut self.write_index_starts, &mut self.write_indexes, page + 1, next);
        }
    }

    /// Starts an extent at `page`, unless its block follows the block of the page `before`.
    fn set_address(&mut self, page: u32, block: Option<u64>, before: Option<u64>) {
        let address = block.filter(|block| before.is_none_or(|before| before + 1 != *block));
        set_value(&mut self.extent_starts, &mut self.addresses, page, address);
    }

    pub(crate) const fn takes_patches(&self) -> bool {
        self.patched.is_some()
    }

    /// Decides whether a checkpoint stores the whole row or a patch, and updates the row on the
    /// assumption that the checkpoint succeeds.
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

    /// A row with only the pages that have changed since this one was stored whole.
    pub(crate) fn patch(&self) -> Self {
        self.only(self.patched.unwrap_or_default())
    }

    pub(crate) fn apply_patch(&mut self, patch: &Self) {
        self.copy_from(patch, patch.held(), drop);
        self.tried_index = patch.tried_index;
    }

    /// Appends the fields that are sent to other replicas: all but the addresses.
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        self.put_states(out);
        self.put_write_indexes(out);
    }

    fn put_write_indexes(&self, out: &mut Vec<u8>) {
        put_varint(self.inherited_index, out);
        put_pages(self.write_index_starts, out);
        self.write_indexes
            .iter()
            .for_each(|write_index| put_varint(self.last_index.wrapping_sub(*write_index), out));
    }

    fn put_states(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.last_index.to_le_bytes());
        for pages in [self.mapped, self.zero, self.damaged] {
            put_pages(pages, out);
        }
        self.crcs.iter().for_each(|crc| out.extend_from_slice(&crc.to_le_bytes()));
    }

    /// Reads what [`Row::put`] wrote. The data pages get block numbers from 0 upwards, which are
    /// their positions in the message.
    pub(crate) fn take(fields: &mut FieldReader<'_>) -> Result<Self> {
        let mut row = Self::take_states(fields)?;
        row.take_write_indexes(fields)?;
        Ok(row)
    }

    fn take_write_indexes(&mut self, fields: &mut FieldReader<'_>) -> Result<()> {
        self.inherited_index = fields.varint()?;
        let starts = take_pages(fields)?;
        // Reject a record in which a run of held pages starts without a write index, or in which an
        // absent page has one.
        if !self.write_index_starts.minus(starts).union(starts.minus(self.held())).is_empty() {
            return Err(fields.error());
        }
        self.write_index_starts = starts;
        self.write_indexes.clear();
        for page in starts.iter() {
            let write_index = self.last_index.wrapping_sub(fields.varint()?);
            if page.checked_sub(1).and_then(|before| self.write_index(before)) == Some(write_index)
            {
                return Err(fields.error());
            }
            self.write_indexes.push(write_index);
        }
        if self.write_indexes.iter().any(|write_index| *write_index >= UNSETTLED) {
            for page in self.held().iter() {
                if self.write_index(page) >= Some(UNSETTLED) {
                    self.unsettled.insert(page);
                }
            }
        }
        Ok(())
    }

    /// Reads the page states and checksums. Every page gets the row's last index as its write
    /// index.
    fn take_states(fields: &mut FieldReader<'_>) -> Result<Self> {
        let mut row = Self { last_index: fields.u64()?, ..Self::default() };
        row.mapped = take_pages(fields)?;
        row.zero = take_pages(fields)?;
        row.damaged = take_pages(fields)?;
        if row.last_index >= UNSETTLED
            || row.held().len() != row.mapped.len() + row.zero.len() + row.damaged.len()
        {
            return Err(fields.error());
        }
        let (crcs, _) = fields.take(4 * row.mapped.len())?.as_chunks();
        row.crcs = crcs.iter().map(|crc| u32::from_le_bytes(*crc)).collect();
        for run in row.mapped.runs() {
            row.extent_starts.insert(run.start);
            row.addresses.push(row.mapped.rank(run.start) as u64);
        }
        for run in row.held().runs() {
            row.write_index_starts.insert(run.start);
            row.write_indexes.push(row.last_index);
        }
        Ok(row)
    }

    /// Encodes the row as it is stored under `key`.
    #[must_use]
    pub fn encode(&self, key: &[u8]) -> Vec<u8> {
        let mut body = Vec::with_capacity(200 + (8 + ADDRESS_BYTES) * self.crcs.len());
        body.push(FORMAT);
        self.put_states(&mut body);
        put_pages(self.extent_starts, &mut body);
        for address in &self.addresses {
            body.extend_from_slice(&address.to_le_bytes()[..ADDRESS_BYTES]);
        }
        // Omit the write indexes if they all equal `last_index`, as after one large write.
        let was_tried = self.tried_index > 0 || self.compressed.is_some();
        if was_tried
            || self.inherited_index > 0
            || self.write_indexes.iter().any(|write_index| *write_index != self.last_index)
        {
            self.put_write_indexes(&mut body);
        }
        if was_tried {
            put_varint(self.tried_index, &mut body);
            self.compressed.as_deref().unwrap_or(&CompressedPages::default()).put(&mut body);
        }
        seal(key, body)
    }

    /// Decodes a stored row. Fails if it is damaged or belongs to another key.
    pub fn decode(key: &[u8], record: &[u8]) -> Result<Self> {
        unseal("metadata row", key, record, |fields| {
            let mut row = Self::take_states(fields)?;
            let starts = take_pages(fields)?;
            row.extent_starts = starts;
            let address = |stored: &[u8]| {
                let mut bytes = [0; 8];
                bytes[..ADDRESS_BYTES].copy_from_slice(stored);
                u64::from_le_bytes(bytes)
            };
            let stored = fields.take(ADDRESS_BYTES * starts.len())?;
            row.addresses = stored.chunks_exact(ADDRESS_BYTES).map(address).collect();
            if !fields.rest().is_empty() {
                row.take_write_indexes(fields)?;
            }
            if !fields.rest().is_empty() {
                row.tried_index = fields.varint()?;
                let all = CompressedPages::take(fields)?;
                row.compressed = (!all.pages().is_empty()).then(|| Box::new(all));
            }
            // Each run of plain pages begins with an address, and only plain pages have one.
            if !row.plain().runs().all(|run| starts.contains(run.start))
                || !starts.minus(row.plain()).is_empty()
                || !row.compressed().minus(row.mapped).is_empty()
            {
                return Err(fields.error());
            }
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
    assert_eq!(values.len(), pages.len(), "each page of the set has one value");
}

/// Appends a length byte, then the page numbers or, from 32 pages on, the bitmap.
pub(crate) fn put_pages(pages: PageSet, out: &mut Vec<u8>) {
    let len = pages.len().min(PageSet::BYTES);
    out.push(u8::try_from(len).expect("at most 32"));
    if len == PageSet::BYTES {
        out.extend_from_slice(&pages.encode());
    } else {
        out.extend(pages.iter().map(|page| page.to_le_bytes()[0]));
    }
}

pub(crate) fn take_pages(fields: &mut FieldReader<'_>) -> Result<PageSet> {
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
    use crate::store::compression::Frame;
    use crate::store::{VersionKey, index};
    use ogee_common::id::{ChunkIndex, CopysetId, LayerId, VolumeSeq};
    use ogee_disk::{Batch, Durability, MemStore, MetaStore};
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn agrees_with_an_array_through_checkpoints(
            steps in prop::collection::vec(
                (0u32..256, prop_oneof![3 => 1u32..8, 1 => 60u32..256], 0u32..8, any::<bool>()),
                1..20,
            ),
        ) {
            let meta = MemStore::new();
            let key = VersionKey::new(LayerId(1), ChunkIndex(2), VolumeSeq(3)).row(4);
            let mut row = Row::default();
            let mut plain = [PageState::Absent; 256];
            let mut write_indexes = [None; 256];
            for (index, (first, len, kind, checkpoints)) in (1..).zip(steps) {
                row.changed_by(index);
                for page in first..256.min(first + len) {
                    let block = u64::from(kind) << 36 | u64::from(page);
                    let state = match kind {
                        0 => PageState::Zero,
                        1 => PageState::Damaged,
                        2 | 3 => {
                            let frame = Frame::new((index << 40) + u64::from(page) * 1500, 1500);
                            PageState::Data { crc: page, address: PageAddress::Compressed(frame.unwrap()) }
                        }
                        _ => PageState::plain(page * len, block),
                    };
                    let old = std::mem::replace(&mut plain[page as usize], state);
                    let blocks = |state: &PageState| state.address().map_or(0..0, PageAddress::blocks);
                    let is_lost = |block: &u64| !plain.iter().any(|it| blocks(it).contains(block));
                    prop_assert!(row.write(page, state, index).eq(blocks(&old).filter(is_lost)));
                    write_indexes[page as usize] = Some(index);
                }
                prop_assert!((0..256).map(|page| row.write_index(page)).eq(write_indexes));
                let newer = (0..256).filter(|page| write_indexes[*page as usize] > Some(index / 2));
                prop_assert!(row.changed_from(index / 2 + 1).iter().eq(newer));
                prop_assert!((0..256).map(|page| row.page(page)).eq(plain));
                prop_assert_eq!(row.addresses.len(), row.only(row.plain()).extents().len());
                row.note_tried(index / 2);
                let (mut at_once, mut by_page) = (row.clone(), row.clone());
                let mut singly = Vec::from_iter((0..256).flat_map(|p| by_page.write(p, PageState::Zero, index)));
                let mut all = Vec::from_iter(at_once.zero_all(index).into_iter().flatten());
                singly.sort_unstable();
                all.sort_unstable();
                prop_assert_eq!(all, singly);
                prop_assert_eq!(at_once, Row { tried_index: 0, ..by_page });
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
            row.changed_by(u64::from(n) * 1000);
            row.write(n * 77 % 256, PageState::plain(n, n.into()), row.last_index);
            stored_bytes += match row.begin_store() {
                RowForm::Patch => row.patch().encode(&[]).len(),
                RowForm::Whole { .. } => row.encode(&[]).len(),
            };
        }
        assert_eq!(row.encode(&[]).len(), 3169);
        assert!(stored_bytes / 2560 < 330, "{} bytes", stored_bytes / 2560);
    }
}
