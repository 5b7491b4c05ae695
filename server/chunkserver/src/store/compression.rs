//! Compressed pages: their addresses, their codec, and their layout in data blocks. Pure.
//!
//! Each page is compressed on its own into a zstd *frame*, and the frames of one row are stored end
//! to end. A page keeps the checksum of its plain bytes, so nothing outside the store notices.
//!
//! Invariant: a block with frames belongs to exactly one row, and is released when the last frame
//! of that row leaves it. So the row alone says which blocks it has, and there are no reference
//! counts.

use super::error::Result;
use super::extent::{BLOCK_BYTES, Extent, byte_count, push_extent};
use super::pages::PageSet;
use super::record::{FieldReader, put_varint};
use super::row::{put_pages, take_pages};
use ogee_common::checksum::PAGE;
use ogee_common::sim::{self, InjectedBug};
use std::cell::RefCell;
use std::ops::Range;
use zstd::bulk::{Compressor, Decompressor};

/// The largest compressed size that is worth storing: seven eighths of a page. A page that shrinks
/// less stays uncompressed, because the saving would not justify decompressing it on every read.
const FRAME_BYTES_MAX: u16 = 3584;
/// The fastest normal zstd level. Level 3 would save only 2 % more on pages of 4 KiB.
const ZSTD_LEVEL: i32 = 1;
const LENGTH_BITS: u32 = 12;
/// A flag in the stored length of a frame. It means that the frame does not directly follow the
/// previous frame, so its start is stored too.
const HAS_START: u16 = 1 << 15;

/// Where the data of a page is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PageAddress {
    /// The page fills this data block.
    Plain(u64),
    /// The page is compressed.
    Compressed(Frame),
}

impl PageAddress {
    /// The one or two data blocks that a read of the page needs.
    pub const fn blocks(self) -> Extent {
        match self {
            Self::Plain(block) => block..block + 1,
            Self::Compressed(frame) => frame.blocks(),
        }
    }

    /// The block of a page that is not compressed.
    pub const fn plain_block(self) -> Option<u64> {
        if let Self::Plain(block) = self { Some(block) } else { None }
    }

    pub(crate) const fn frame(self) -> Option<Frame> {
        if let Self::Compressed(frame) = self { Some(frame) } else { None }
    }
}

/// The position and length of a compressed page: 52 bits for its first byte, counted from the start
/// of block 0, and 12 bits for its length.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Frame(u64);

impl Frame {
    /// Returns `None` if the length is 0 or too large, or if the start lies beyond 4 PiB.
    pub const fn new(start: u64, bytes: u16) -> Option<Self> {
        let is_valid = bytes > 0 && bytes <= FRAME_BYTES_MAX && start <= u64::MAX >> LENGTH_BITS;
        if is_valid { Some(Self(start << LENGTH_BITS | bytes as u64)) } else { None }
    }

    const fn start(self) -> u64 {
        self.0 >> LENGTH_BITS
    }

    const fn bytes(self) -> u16 {
        (self.0 % (1 << LENGTH_BITS)) as u16
    }

    const fn end(self) -> u64 {
        self.start() + self.bytes() as u64
    }

    pub(crate) const fn blocks(self) -> Extent {
        self.start() / BLOCK_BYTES..self.end().div_ceil(BLOCK_BYTES)
    }

    /// The frame's byte range, counted from the start of its first block.
    pub(crate) const fn range_in_blocks(self) -> Range<usize> {
        let offset = (self.start() % BLOCK_BYTES) as usize;
        offset..offset + self.bytes() as usize
    }
}

thread_local! {
    static COMPRESSOR: RefCell<Compressor<'static>> =
        RefCell::new(Compressor::new(ZSTD_LEVEL).expect("the level is valid"));
    static DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
}

/// Compresses a page, which takes about 15 µs. Returns `None` if that gains too little.
pub(crate) fn compress(page: &[u8]) -> Option<Vec<u8>> {
    let frame = COMPRESSOR.with_borrow_mut(|zstd| zstd.compress(page)).ok()?;
    (frame.len() <= FRAME_BYTES_MAX.into()).then_some(frame)
}

/// Returns whether `frame` has filled `page`. The caller must still verify the page's checksum.
pub(crate) fn decompress(frame: &[u8], page: &mut [u8]) -> bool {
    DECOMPRESSOR.with_borrow_mut(|zstd| zstd.decompress_to_buffer(frame, page)).ok() == Some(PAGE)
}

/// The fewest blocks that can hold these frames.
pub(crate) fn blocks_for(frames: &[Vec<u8>]) -> u64 {
    frames.iter().map(|frame| frame.len() as u64).sum::<u64>().div_ceil(BLOCK_BYTES)
}

/// Packs as many of `frames` as fit end to end into `extent`, and appends their addresses to
/// `placed`. Returns the content of the blocks that they occupy. At least one frame always fits.
pub(crate) fn pack(frames: &[Vec<u8>], extent: &Extent, placed: &mut Vec<Frame>) -> Vec<u8> {
    let mut content = vec![];
    for frame in frames {
        if content.len() + frame.len() > byte_count(extent) {
            break;
        }
        let start = extent.start * BLOCK_BYTES + content.len() as u64;
        let address = u16::try_from(frame.len()).ok().and_then(|bytes| Frame::new(start, bytes));
        placed.push(address.expect("a frame is shorter than a page"));
        content.extend_from_slice(frame);
    }
    content.resize(content.len().next_multiple_of(PAGE), 0);
    content
}

/// The compressed pages of a row.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct CompressedPages {
    pages: PageSet,
    /// The location of each page in `pages`, in page order.
    frames: Vec<Frame>,
    /// The number of blocks that the frames touch.
    blocks: usize,
}

impl CompressedPages {
    pub(crate) const fn pages(&self) -> PageSet {
        self.pages
    }

    pub(crate) const fn block_count(&self) -> usize {
        self.blocks
    }

    /// The blocks that packing the frames again would free.
    pub(crate) fn wasted_blocks(&self) -> usize {
        let bytes: usize = self.frames.iter().map(|frame| usize::from(frame.bytes())).sum();
        self.blocks.saturating_sub(bytes.div_ceil(PAGE))
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        size_of::<Self>() + size_of_val(&self.frames[..]).next_power_of_two()
    }

    pub(crate) fn get(&self, page: u32) -> Option<Frame> {
        self.pages.contains(page).then(|| self.frames[self.pages.rank(page)])
    }

    fn touches(&self, block: u64) -> bool {
        self.frames.iter().any(|frame| frame.blocks().contains(&block))
    }

    /// Sets or removes the frame of a page. Returns the blocks that no frame touches any more.
    pub(crate) fn set(&mut self, page: u32, new: Option<Frame>) -> Extent {
        let old = self.get(page);
        if old == new {
            return 0..0;
        }
        let gained = new.map_or(0..0, Frame::blocks).filter(|block| !self.touches(*block)).count();
        let at = self.pages.rank(page);
        self.frames.splice(at..at + usize::from(old.is_some()), new);
        match new {
            Some(_) => self.pages.insert(page),
            None => self.pages.remove(page),
        }
        let old = old.map_or(0..0, Frame::blocks);
        let mut left = old.clone().filter(|block| !self.touches(*block));
        let left = left.next().map_or(0..0, |first| first..left.next().unwrap_or(first) + 1);
        self.blocks = self.blocks + gained - left.clone().count();
        if sim::injected(InjectedBug::ReleaseSharedBlock) { old } else { left }
    }

    /// The blocks that the frames of these pages touch, in ascending order.
    pub(crate) fn blocks_of(&self, pages: PageSet) -> Vec<u64> {
        let frames = pages.intersection(self.pages).iter().filter_map(|page| self.get(page));
        let mut blocks = Vec::from_iter(frames.flat_map(Frame::blocks));
        blocks.sort_unstable();
        blocks.dedup();
        blocks
    }

    pub(crate) fn push_extents(&self, extents: &mut Vec<Extent>) {
        for block in self.blocks_of(self.pages) {
            push_extent(extents, block..block + 1);
        }
    }

    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        put_pages(self.pages, out);
        let mut next = None;
        for frame in &self.frames {
            let has_start = next != Some(frame.start());
            let flag = if has_start { HAS_START } else { 0 };
            out.extend_from_slice(&(frame.bytes() | flag).to_le_bytes());
            if has_start {
                put_varint(frame.start(), out);
            }
            next = Some(frame.end());
        }
    }

    pub(crate) fn take(fields: &mut FieldReader<'_>) -> Result<Self> {
        let mut all = Self { pages: take_pages(fields)?, ..Self::default() };
        for _ in 0..all.pages.len() {
            let length = fields.u16()?;
            let start = match length & HAS_START {
                0 => all.frames.last().map(|previous| previous.end()),
                _ => Some(fields.varint()?),
            };
            let frame = start.and_then(|start| Frame::new(start, length & !HAS_START));
            all.frames.push(frame.ok_or_else(|| fields.error())?);
        }
        all.blocks = all.blocks_of(all.pages).len();
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    #[test]
    fn a_frame_never_leaves_its_extent() {
        let frames = [3000, 3000, 3000].map(|bytes| vec![7; bytes]);
        let mut placed = vec![];
        assert_eq!(pack(&frames, &(5..7), &mut placed).len(), 2 * PAGE);
        assert_eq!(pack(&frames[2..], &(9..20), &mut placed).len(), PAGE);
        assert_eq!(Vec::from_iter(placed.iter().map(|it| it.blocks())), [5..6, 5..7, 9..10]);
    }

    #[test]
    fn only_a_whole_page_counts_as_decompressed() {
        let mut page = [0; PAGE];
        let frame = compress(&[7; PAGE]).unwrap();
        assert!(decompress(&frame, &mut page) && page == [7; PAGE]);
        assert!(!decompress(&frame[..frame.len() - 1], &mut page));
        assert!(!decompress(&compress(&[7; PAGE - 1]).unwrap(), &mut page));
        assert!(!decompress(&compress(&[7; PAGE + 1]).unwrap(), &mut page));
    }

    proptest! {
        #[test]
        fn a_block_is_released_exactly_when_its_last_frame_leaves(
            changes in prop::collection::vec(
                (0u32..12, prop::option::of((0u64..40_000, 1..=FRAME_BYTES_MAX))), 0..80)
        ) {
            let mut all = CompressedPages::default();
            for (page, new) in changes {
                let before = BTreeSet::from_iter(all.blocks_of(PageSet::ALL));
                let released = all.set(page, new.and_then(|(start, bytes)| Frame::new(start, bytes)));
                let after = BTreeSet::from_iter(all.blocks_of(PageSet::ALL));
                prop_assert_eq!(BTreeSet::from_iter(released), &before - &after);
                prop_assert_eq!(all.block_count(), after.len());
            }
            let mut record = vec![];
            all.put(&mut record);
            prop_assert_eq!(CompressedPages::take(&mut FieldReader::bare("", &record)).unwrap(), all);
        }
    }
}
