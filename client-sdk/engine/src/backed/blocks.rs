//! Maps a backup block to its range in a chunk, and compares the block with the cluster's content
//! page by page.

use crate::attachment::layout::chunk_at;
use crate::backup_source::BackupParent;
use crate::block_device::{IoErrorKind, ReadPiece};
use crate::failure::Result;
use crate::path::attempt::DataPath;
use crate::path::io::ChunkDevice;
use bytes::{Bytes, BytesMut};
use ogee_common::checksum::PAGE;
use ogee_common::geometry::ChunkSpan;
use ogee_common::id::CopysetId;
use ogee_common::limits::{CHUNK_BYTES, PAGE_BYTES};
use ogee_proto::data::ChunkPages;
use std::ops::Range;

impl BackupParent {
    /// A block's place in its chunk, in whole pages.
    pub(crate) fn span(&self, block: u64) -> ChunkSpan {
        let start = self.block_start(block);
        let len = self.block_len(block).next_multiple_of(PAGE);
        ChunkSpan {
            chunk: chunk_at(start),
            offset: u32::try_from(start % u64::from(CHUNK_BYTES)).expect("a chunk is bounded"),
            len: u32::try_from(len).expect("a block is bounded"),
            buffer_offset: 0,
        }
    }

    /// A block's pages in its chunk.
    pub(crate) fn pages(&self, block: u64) -> Range<u32> {
        let ChunkSpan { offset, len, .. } = self.span(block);
        offset / PAGE_BYTES..(offset + len) / PAGE_BYTES
    }

    /// Whether all pages of a block are among those `present` in its chunk.
    pub(crate) fn is_present(&self, block: u64, present: &ChunkPages) -> bool {
        self.pages(block).all(|page| present.contains(page))
    }

    /// The content of a block without data.
    pub(crate) fn zeros(&self, block: u64) -> Bytes {
        BytesMut::zeroed(self.block_len(block)).freeze()
    }
}

/// Reads a backup block's range from the cluster, ignoring the backup. Returns `None` if a page is
/// damaged.
pub(crate) async fn read_block(
    path: DataPath<'_>,
    copyset: CopysetId,
    backup: &BackupParent,
    block: u64,
) -> Result<Option<Bytes>> {
    match path.read_span(copyset, backup.span(block)).await {
        Ok(ReadPiece::Data(data)) => Ok(Some(data.slice(..backup.block_len(block)))),
        Ok(ReadPiece::Zeros(_)) => Ok(Some(backup.zeros(block))),
        Err(failure) if failure.kind == IoErrorKind::Corrupt => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// Whether page number `page` of the backup block `content` differs from the same page of `shown`,
/// the data read from the cluster. True if `shown` is `None`, which means that the cluster's data
/// is damaged.
pub(crate) fn differs(content: &[u8], shown: Option<&[u8]>, page: usize) -> bool {
    shown.is_none_or(|shown| shown.chunks(PAGE).nth(page) != content.chunks(PAGE).nth(page))
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_common::id::LayerId;

    #[test]
    fn a_block_is_present_when_all_its_pages_are() {
        let backup = BackupParent {
            layer: LayerId(1),
            repository: String::new(),
            backup: 1,
            root: [0; 32],
            leaves: [0; 32],
            size_bytes: (17 << 20) + 4096 + 512,
            block_bytes: 1 << 20,
            as_of_unix_ms: None,
        };
        let mut present = ChunkPages::none();
        (256..511).for_each(|page| present.insert(page));
        assert!(!backup.is_present(1, &present));
        present.insert(511);
        assert!(backup.is_present(1, &present) && !backup.is_present(2, &present));
        assert_eq!(backup.pages(17), 256..258, "the last block has a page and a part of one");
    }
}
