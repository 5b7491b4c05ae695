//! Copies a streamed raw disk to the device as it arrives.
//!
//! The size is certain only at the end, so the device grows on demand. Invariant: the copy succeeds
//! only if the input is complete, matches its checksum, and is as long as its partition table
//! or file system requires.

use super::input::{Input, not_read};
use super::kind::{TAIL_BYTES, declared_bytes};
use super::upload::{BLOCK_BYTES, BLOCKS_IN_FLIGHT, CELL_BYTES, UploadStats};
use crate::Result;
use crate::error::CliError;
use crate::sdk_error::io_failed;
use crate::sparse::nonzero_runs;
use bytes::Bytes;
use futures_util::{TryStreamExt, stream};
use ogee_cli_support::fail::{self, OrError};
use ogee_client::BlockDevice;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::mpsc;

/// A disk that can be read once.
pub(super) struct StreamedDisk {
    path: PathBuf,
    disk: Box<dyn Read + Send>,
    /// The underlying, possibly compressed, input.
    input: Input,
    /// A copy of the first bytes of `disk`.
    pub head: Vec<u8>,
    /// Lower bound for the disk's size.
    pub size_bytes: u64,
    /// The size required by the partition table or file system.
    whole_bytes: Option<u64>,
    /// Whether to look for a VHD footer at the end and leave it out. A fixed-size VHD is a raw disk
    /// followed by such a footer.
    may_be_vhd: bool,
}

struct PendingWrite {
    offset: u64,
    data: Bytes,
}

impl StreamedDisk {
    /// `disk` begins with `head`. `is_plain` means `--format raw`: take the bytes as they are.
    /// Otherwise this fails if the input is shorter than `head` declares.
    pub(super) fn new(
        path: &Path,
        (head, disk): (Vec<u8>, Box<dyn Read + Send>),
        (input, input_bytes): (Input, Option<u64>),
        is_plain: bool,
    ) -> Result<Self> {
        let whole_bytes = declared_bytes(&head).filter(|_| !is_plain);
        if let Some(bytes) = input_bytes {
            refuse_cut(whole_bytes, bytes, path, "raw")?;
        }
        // The input may end with a VHD footer, which is no part of the disk.
        let known = input_bytes.unwrap_or(head.len() as u64).saturating_sub(TAIL_BYTES as u64);
        let size_bytes = known.max(whole_bytes.unwrap_or(0));
        let path = path.to_owned();
        Ok(Self { path, disk, input, head, size_bytes, whole_bytes, may_be_vhd: !is_plain })
    }

    /// Copies the disk to the start of `device`, which must read as zeros, and flushes. `grow` must
    /// extend the device to at least the given size. A failure leaves the device partially written.
    pub(super) async fn upload<D: BlockDevice>(
        self,
        device: &D,
        grow: impl AsyncFn(u64) -> Result<()>,
    ) -> Result<UploadStats> {
        let (sender, receiver) = mpsc::channel(BLOCKS_IN_FLIGHT);
        let arrived = Arc::new(AtomicU64::new(0));
        let reading = {
            let arrived = Arc::clone(&arrived);
            let sector_bytes = device.info().sector_bytes;
            tokio::task::spawn_blocking(move || self.read_all(&sender, &arrived, sector_bytes))
        };
        let make_room = async |end: u64| {
            if end > device.info().size_bytes { grow(end).await } else { Ok(()) }
        };
        let written = AtomicU64::new(0);
        let make_room = &make_room;
        let arrived = &*arrived;
        let pieces = stream::try_unfold(receiver, |mut receiver| async move {
            let Some(piece): Option<PendingWrite> = receiver.recv().await else { return Ok(None) };
            if piece.offset + piece.data.len() as u64 > device.info().size_bytes {
                // Grow to cover everything received so far, rather than once per piece.
                make_room(arrived.load(Ordering::Acquire)).await?;
            }
            Ok::<_, CliError>(Some((piece, receiver)))
        });
        let write = |piece: PendingWrite| {
            written.fetch_add(piece.data.len() as u64, Ordering::Relaxed);
            async move { device.write(piece.offset, piece.data).await.map_err(io_failed) }
        };
        pieces.try_for_each_concurrent(BLOCKS_IN_FLIGHT, write).await?;
        let read = reading.await;
        let image_bytes = read.or_failure("read the image")??;
        make_room(image_bytes).await?;
        device.flush().await.map_err(io_failed)?;
        let written_bytes = written.into_inner();
        Ok(UploadStats { image_bytes, read_bytes: image_bytes, written_bytes })
    }

    /// Sends the nonzero ranges and returns the disk's size. Blocks.
    fn read_all(
        mut self,
        sender: &mpsc::Sender<PendingWrite>,
        arrived: &AtomicU64,
        sector_bytes: u32,
    ) -> Result<u64> {
        let mut at = 0;
        let mut block = self.block()?;
        loop {
            // Read one block ahead to detect the last block.
            let next = if block.len() as u64 == BLOCK_BYTES { self.block()? } else { vec![] };
            if next.is_empty() {
                block.truncate(block.len() - self.footer_bytes(&block));
            }
            let end = at + block.len() as u64;
            block.resize(block.len().next_multiple_of(sector_bytes as usize), 0);
            arrived.store(at + block.len() as u64, Ordering::Release);
            let data = Bytes::from(block);
            for run in nonzero_runs(&data, CELL_BYTES) {
                let offset = at + run.start as u64;
                if sender.blocking_send(PendingWrite { offset, data: data.slice(run) }).is_err() {
                    // The writer has failed and reports its own error.
                    return Ok(0);
                }
            }
            if next.is_empty() {
                refuse_cut(self.whole_bytes, end, &self.path, "raw")?;
                self.input.finish()?;
                return Ok(end);
            }
            at = end;
            block = next;
        }
    }

    /// The next bytes: a whole block, unless the disk ends before.
    fn block(&mut self) -> Result<Vec<u8>> {
        let mut block = Vec::with_capacity(usize::try_from(BLOCK_BYTES).unwrap_or(0));
        self.disk.by_ref().take(BLOCK_BYTES).read_to_end(&mut block).map_err(not_read)?;
        Ok(block)
    }

    fn footer_bytes(&self, last: &[u8]) -> usize {
        let tail = last.len().checked_sub(TAIL_BYTES).and_then(|at| last.get(at..));
        let is_vhd = self.may_be_vhd && tail.is_some_and(|t| t.starts_with(b"conectix"));
        if is_vhd { TAIL_BYTES } else { 0 }
    }
}

/// Rejects a truncated disk. An aborted download or a broken pipe just looks like a shorter disk.
pub(super) fn refuse_cut(
    whole_bytes: Option<u64>,
    size_bytes: u64,
    path: &Path,
    format: &str,
) -> Result<()> {
    match whole_bytes {
        Some(whole) if whole > size_bytes => Err(fail::usage(format!(
            "{} is truncated: its disk has {size_bytes} bytes, and its partition table or file \
             system needs {whole}; get the complete image, or import it as it is (unpack it first): \
             --format {format}",
            path.display()
        ))),
        Some(_) | None => Ok(()),
    }
}
