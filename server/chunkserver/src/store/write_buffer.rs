//! [`WriteBuffer`]: pages that have a data block, but are not in the block files yet. Pure.
//!
//! The event loop must not write to a block file: it would wait for the file's lock, which a direct
//! write holds until the device answers. It puts pages here, and another thread writes them in runs.
//!
//! Invariant: a page stays readable here until it is in the file.

use super::block_files::FILE_BLOCKS;
use super::extent::Extent;
use ogee_common::checksum::PAGE;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The pages of one write-back.
#[derive(Debug, Default)]
pub(crate) struct PageBatch {
    bytes: Vec<u8>,
    /// Where each block's page begins in `bytes`.
    offsets: BTreeMap<u64, usize>,
    /// Blocks that are no longer needed, but may be freed only after this write-back. If one were
    /// reused earlier, the write-back could overwrite its new content.
    pub(crate) abandoned: Vec<Extent>,
}

impl PageBatch {
    /// The writes to make, each with its first block, in order.
    pub(crate) fn runs(&self) -> Vec<(u64, &[u8])> {
        let pages: Vec<_> = self.offsets.iter().map(|(block, at)| (*block, *at)).collect();
        let runs = pages.chunk_by(|(block, at), (next, next_at)| {
            *next == block + 1 && *next_at == at + PAGE && !next.is_multiple_of(FILE_BLOCKS)
        });
        runs.map(|run| (run[0].0, &self.bytes[run[0].1..][..run.len() * PAGE])).collect()
    }

    fn get(&self, block: u64) -> Option<&[u8]> {
        Some(&self.bytes[*self.offsets.get(&block)?..][..PAGE])
    }
}

#[derive(Debug, Default)]
pub(crate) struct WriteBuffer {
    filling: PageBatch,
    writing: Option<Arc<PageBatch>>,
}

impl WriteBuffer {
    pub(crate) fn put(&mut self, block: u64, page: &[u8]) {
        assert_eq!(page.len(), PAGE, "a block holds one page");
        self.filling.offsets.insert(block, self.filling.bytes.len());
        self.filling.bytes.extend_from_slice(page);
    }

    pub(crate) fn abandon(&mut self, extents: Vec<Extent>) {
        self.filling.abandoned.extend(extents);
    }

    pub(crate) fn get(&self, block: u64) -> Option<&[u8]> {
        self.filling.get(block).or_else(|| self.writing.as_ref()?.get(block))
    }

    /// Bytes whose write-back has not begun.
    pub(crate) const fn waiting_bytes(&self) -> usize {
        self.filling.bytes.len()
    }

    /// The batch of the last write-back if that failed, so that it can be written again.
    pub(crate) fn unfinished(&self) -> Option<Arc<PageBatch>> {
        self.writing.clone()
    }

    /// Takes all waiting pages as the batch for a write-back. The previous write-back must have
    /// ended.
    pub(crate) fn begin_writeback(&mut self) -> Arc<PageBatch> {
        assert!(self.writing.is_none(), "one write-back at a time");
        // The next batch will be about as large, and growing it would copy the pages again.
        let bytes = Vec::with_capacity(self.filling.bytes.len() * 3 / 2);
        let next = PageBatch { bytes, ..PageBatch::default() };
        Arc::clone(self.writing.insert(Arc::new(std::mem::replace(&mut self.filling, next))))
    }

    pub(crate) fn end_writeback(&mut self) {
        let written = self.writing.take();
        assert!(written.is_some(), "only a write-back that has begun can end");
    }
}
