//! Reads a device sequentially with many reads in flight, and passes the data to a [`Sink`] on a
//! separate thread.
//!
//! Used by `export` and `checksum`. Holes of any size are skipped without reading. Invariants: the
//! sink sees every byte once, in order. A read error or sink error stops the copy; the sink's error
//! takes precedence.

use crate::Result;
use crate::sdk_error::io_failed;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use ogee_cli_support::fail::OrError;
use ogee_cli_support::progress::Progress;
use ogee_client::{
    BlockDevice, Extent, ExtentKind, ExtentWalk, IoError, ReadData, SnapshotPosition,
};
use ogee_common::limits::REQUEST_BYTES_MAX;
use tokio::sync::mpsc;

/// Bounds both the reads in flight and the sink's queue, to 16 MiB each.
const PIECES_IN_FLIGHT: usize = 16;
/// Size of one read.
const BLOCK_BYTES: u64 = REQUEST_BYTES_MAX as u64;
/// Maximum zero range per call, because some sinks must write or hash the zeros.
const ZEROS_BYTES: u64 = 1 << 30;

/// Consumes a device's bytes in order. Methods may block. An error stops the copy.
pub(crate) trait Sink: Send + 'static {
    /// Consumes `data` at byte `offset`. [`copy_out`] passes whole 1 MiB blocks, except at the end.
    fn put(&mut self, offset: u64, data: &ReadData) -> Result<()>;

    /// Consumes `len` zero bytes at byte `offset`, aligned as for [`Sink::put`].
    fn zeros(&mut self, offset: u64, len: u64) -> Result<()>;
}

/// Copies the whole device into the sink and returns the sink.
pub(crate) async fn copy_out<D: BlockDevice, S: Sink>(
    device: &D,
    sink: S,
    progress: &Progress,
) -> Result<S> {
    copy(device, pieces(device), sink, progress).await
}

/// Copies the ranges that changed after `since`, including zeroed ones, or all data if it is
/// `None`. The sink gets ranges of any length, with at most 1 MiB of data per call.
pub(crate) async fn copy_changes<D: BlockDevice, S: Sink>(
    device: &D,
    since: Option<SnapshotPosition>,
    sink: S,
    progress: &Progress,
) -> Result<S> {
    copy(device, changes(device, since, progress.clone()), sink, progress).await
}

/// Copies all data of a device to one that reads as zeros, and is at least as large.
pub async fn copy_to_device<D: BlockDevice>(from: &D, to: &D, progress: &Progress) -> Result<()> {
    let copy_range = |CopyRange { offset, len, content }| async move {
        if matches!(content, RangeContent::Unread) {
            let read = from.read(offset, u32::try_from(len).expect("one block")).await?;
            to.write(offset, read.to_vec().into()).await?;
        }
        progress.advance(len);
        Ok(())
    };
    let ranges = changes(from, None, progress.clone());
    ranges.try_for_each_concurrent(PIECES_IN_FLIGHT, copy_range).await.map_err(io_failed)
}

async fn copy<D: BlockDevice, S: Sink>(
    device: &D,
    pieces: impl Stream<Item = Result<CopyRange, IoError>>,
    sink: S,
    progress: &Progress,
) -> Result<S> {
    let (sender, receiver) = mpsc::channel(PIECES_IN_FLIGHT);
    let writer_progress = progress.clone();
    let writer = tokio::task::spawn_blocking(move || drain(sink, receiver, &writer_progress));
    // Returns early if the sink fails, because that drops the receiver.
    let fed = feed(device, pieces, &sender).await;
    drop(sender);
    let sink = writer.await.or_failure("write the copy")??;
    fed?;
    Ok(sink)
}

#[derive(Debug)]
struct CopyRange {
    offset: u64,
    len: u64,
    content: RangeContent,
}

#[derive(Debug)]
enum RangeContent {
    Zeros,
    /// Not read yet.
    Unread,
    Data(ReadData),
}

/// All pieces in order: blocks to read, and zeros between them.
fn pieces<D: BlockDevice>(device: &D) -> impl Stream<Item = Result<CopyRange, IoError>> {
    stream::try_unfold(ExtentWalk::new(device, None), |mut walk| async move {
        let offset = walk.position();
        let skipped = walk.skip_empty(BLOCK_BYTES, offset + ZEROS_BYTES).await?;
        if skipped > 0 {
            let zeros = CopyRange { offset, len: skipped, content: RangeContent::Zeros };
            return Ok(Some((zeros, walk)));
        }
        let mut content = RangeContent::Zeros;
        while let Some(extent) = walk.next(offset + BLOCK_BYTES).await? {
            if extent.kind == ExtentKind::Data {
                content = RangeContent::Unread;
            }
        }
        let len = walk.position() - offset;
        Ok((len > 0).then_some((CopyRange { offset, len, content }, walk)))
    })
}

/// The ranges for [`copy_changes`], in order. Skipped ranges count as progress.
fn changes<D: BlockDevice>(
    device: &D,
    since: Option<SnapshotPosition>,
    progress: Progress,
) -> impl Stream<Item = Result<CopyRange, IoError>> {
    // The range is the remainder of the current data extent.
    let start = (ExtentWalk::new(device, since), 0..0);
    stream::try_unfold(start, move |(mut walk, mut data)| {
        let progress = progress.clone();
        async move {
            while data.is_empty() {
                let offset = walk.position();
                let extent = walk.next(offset + ZEROS_BYTES).await?;
                let Some(Extent { len, kind, changed }) = extent else { return Ok(None) };
                let is_data = kind == ExtentKind::Data;
                if !changed || (since.is_none() && !is_data) {
                    progress.advance(len);
                } else if is_data {
                    data = offset..offset + len;
                } else {
                    let zeros = CopyRange { offset, len, content: RangeContent::Zeros };
                    return Ok(Some((zeros, (walk, data))));
                }
            }
            let offset = data.start;
            let len = BLOCK_BYTES.min(data.end - data.start);
            data.start += len;
            Ok(Some((CopyRange { offset, len, content: RangeContent::Unread }, (walk, data))))
        }
    })
}

async fn read<D: BlockDevice>(device: &D, piece: CopyRange) -> Result<CopyRange, IoError> {
    let RangeContent::Unread = piece.content else { return Ok(piece) };
    // The conversion cannot fail, because a piece to be read is at most `REQUEST_BYTES_MAX` long.
    let len = u32::try_from(piece.len).unwrap_or(REQUEST_BYTES_MAX);
    let data = device.read(piece.offset, len).await?;
    Ok(CopyRange { content: RangeContent::Data(data), ..piece })
}

async fn feed<D: BlockDevice>(
    device: &D,
    pieces: impl Stream<Item = Result<CopyRange, IoError>>,
    sender: &mpsc::Sender<CopyRange>,
) -> Result<()> {
    let reads = pieces.map_ok(|piece| read(device, piece)).try_buffered(PIECES_IN_FLIGHT);
    let mut reads = std::pin::pin!(reads);
    while let Some(piece) = reads.next().await {
        if sender.send(piece.map_err(io_failed)?).await.is_err() {
            return Ok(());
        }
    }
    Ok(())
}

fn drain<S: Sink>(
    mut sink: S,
    mut receiver: mpsc::Receiver<CopyRange>,
    progress: &Progress,
) -> Result<S> {
    while let Some(CopyRange { offset, len, content }) = receiver.blocking_recv() {
        match content {
            RangeContent::Data(data) => sink.put(offset, &data)?,
            RangeContent::Zeros | RangeContent::Unread => sink.zeros(offset, len)?,
        }
        progress.advance(len);
    }
    Ok(sink)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::{CliError, ErrorKind};
    use ogee_client::MemoryDevice;

    struct Collect {
        bytes: Vec<u8>,
        fail_at: Option<u64>,
    }

    impl Sink for Collect {
        fn put(&mut self, offset: u64, data: &ReadData) -> Result<()> {
            assert_eq!(offset, self.bytes.len() as u64, "in order and without gaps");
            if self.fail_at.is_some_and(|at| offset >= at) {
                return Err(CliError::new(ErrorKind::NoSpace, "the disk is full"));
            }
            self.bytes.extend(data.to_vec());
            Ok(())
        }

        fn zeros(&mut self, offset: u64, len: u64) -> Result<()> {
            assert_eq!(offset, self.bytes.len() as u64, "in order and without gaps");
            self.bytes.resize(self.bytes.len() + usize::try_from(len).expect("fits"), 0);
            Ok(())
        }
    }

    fn device(len: usize) -> (MemoryDevice, Vec<u8>) {
        let bytes: Vec<u8> =
            (0..len).map(|i| u8::try_from(i / 4096 % 251).expect("below 251")).collect();
        (MemoryDevice::with_data(bytes.clone(), true), bytes)
    }

    #[tokio::test]
    async fn every_byte_arrives_once_and_in_order() {
        let (device, bytes) = device((5 << 20) + 12_288);
        let sink = Collect { bytes: vec![], fail_at: None };
        let quiet = Progress::new("test", 0, true);
        let sink = copy_out(&device, sink, &quiet).await.expect("copied");
        assert_eq!(sink.bytes, bytes);
    }

    #[tokio::test]
    async fn a_failing_sink_ends_the_copy_with_its_own_error() {
        let (device, _) = device(64 << 20);
        let sink = Collect { bytes: vec![], fail_at: Some(2 << 20) };
        let error = copy_out(&device, sink, &Progress::new("test", 0, true))
            .await
            .map(|_| ())
            .expect_err("fails");
        assert_eq!(error.kind(), ErrorKind::NoSpace);
    }
}
