//! Copies an image's nonzero data to a device, many blocks in parallel.
//!
//! The device must initially read as zeros, as a new volume does. Holes in the image are not read,
//! and zeros are not written. Blocks are split at multiples of [`BLOCK_BYTES`] and every page is
//! planned at most once, so no two writes in flight touch the same page.

use super::source::ImageSource;
use crate::Result;
use crate::error::CliError;
use crate::sdk_error::io_failed;
use crate::sparse::nonzero_runs;
use bytes::Bytes;
use futures_util::{Stream, TryStreamExt, stream};
use ogee_cli_support::progress::Progress;
use ogee_cli_support::work::blocking;
use ogee_client::BlockDevice;
use ogee_common::limits::{PAGE_BYTES, REQUEST_BYTES_MAX};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Bytes of one block: one request of the data protocol.
pub(super) const BLOCK_BYTES: u64 = REQUEST_BYTES_MAX as u64;
/// Blocks in flight: 16 MiB, enough to keep several chunkservers busy.
pub(super) const BLOCKS_IN_FLIGHT: usize = 16;
/// Zeros shorter than this are written with their neighbours: a request costs more than 64 KiB of
/// zeros.
pub(super) const CELL_BYTES: usize = 64 << 10;
/// Maximum range per `next_data` query.
const PLAN_BYTES: u64 = 256 << 20;

pub(super) const READING: &str = "read the image";

/// Statistics of a finished copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UploadStats {
    /// Virtual size of the disk.
    pub image_bytes: u64,
    /// Bytes read from the image; holes are not read.
    pub read_bytes: u64,
    /// Bytes written to the device; zeros are not written.
    pub written_bytes: u64,
}

/// Copies the whole image to the start of `device` and flushes. A failure leaves the device
/// partially written.
pub(crate) async fn upload<D: BlockDevice>(
    source: &Arc<ImageSource>,
    device: &D,
    progress: &Progress,
) -> Result<UploadStats> {
    let read = AtomicU64::new(0);
    let written = AtomicU64::new(0);
    let copy = |block: Range<u64>| {
        let read = &read;
        let written = &written;
        async move {
            let len = block.end - block.start;
            written.fetch_add(copy_block(source, device, block).await?, Ordering::Relaxed);
            read.fetch_add(len, Ordering::Relaxed);
            progress.advance(len);
            Ok(())
        }
    };
    blocks(source, progress).try_for_each_concurrent(BLOCKS_IN_FLIGHT, copy).await?;
    device.flush().await.map_err(io_failed)?;
    let read_bytes = read.into_inner();
    let written_bytes = written.into_inner();
    Ok(UploadStats { image_bytes: source.size_bytes, read_bytes, written_bytes })
}

/// Copies one block and returns the bytes written.
async fn copy_block<D: BlockDevice>(
    source: &Arc<ImageSource>,
    device: &D,
    block: Range<u64>,
) -> Result<u64> {
    let from = Arc::clone(source);
    // The device may end within the last page.
    let end = block.end.min(source.size_bytes.next_multiple_of(device.info().sector_bytes.into()));
    let len = usize::try_from(end - block.start).unwrap_or(usize::MAX);
    let data = Bytes::from(blocking(READING, move || from.read(block.start, len)).await?);
    let runs: Vec<Range<usize>> = nonzero_runs(&data, CELL_BYTES).collect();
    let mut written = 0;
    for run in runs {
        written += run.len() as u64;
        let at = block.start + run.start as u64;
        device.write(at, data.slice(run)).await.map_err(io_failed)?;
    }
    Ok(written)
}

/// The blocks of the image that may hold data, in order. Skipped holes count as progress.
fn blocks(
    source: &Arc<ImageSource>,
    progress: &Progress,
) -> impl Stream<Item = Result<Range<u64>>> {
    // Everything before `position` is planned or a hole.
    let ranges = stream::try_unfold(0, move |position: u64| async move {
        let image = Arc::clone(source);
        let found = blocking(READING, move || image.next_data(position, PLAN_BYTES)).await?;
        let Some(found) = found else {
            progress.advance(source.size_bytes.saturating_sub(position));
            return Ok::<_, CliError>(None);
        };
        let pages = page_aligned(&found, position);
        progress.advance(pages.start - position);
        Ok((!pages.is_empty()).then_some((pages.clone(), pages.end)))
    });
    ranges.map_ok(|pages| stream::iter(cut(pages).map(Ok::<_, CliError>))).try_flatten()
}

/// Widens a range to whole pages, but not below `floor`, the page-aligned end of the plan so far.
fn page_aligned(range: &Range<u64>, floor: u64) -> Range<u64> {
    let page = u64::from(PAGE_BYTES);
    (range.start / page * page).max(floor)..range.end.div_ceil(page) * page
}

/// Cuts a range at multiples of the block size.
fn cut(range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let mut at = range.start;
    std::iter::from_fn(move || {
        let start = at;
        at = ((start / BLOCK_BYTES + 1) * BLOCK_BYTES).min(range.end);
        (start < range.end).then_some(start..at)
    })
}

#[cfg(test)]
mod tests;
