//! Reads a whole device in order with many reads in flight, and hands the data to a [`Sink`] on a
//! thread of its own.
//!
//! Used by `export` and `checksum`. What holds nothing is not read and costs no time, however large
//! it is. Invariants: the sink sees every byte of the device once, in order; a failed read or a
//! failed sink ends the copy, and the sink's error is the one that is told.

use crate::error::{CliError, ErrorKind};
use crate::output::Progress;
use crate::sdk_error::io_failed;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use ogee_client::{BlockDevice, Extent, ExtentKind, ExtentWalk, IoError, Moment, ReadData};
use ogee_common::limits::REQUEST_BYTES_MAX;
use tokio::sync::mpsc;

/// Reads in flight, and pieces that wait for the sink: 16 MiB each.
const PIECES_IN_FLIGHT: usize = 16;
/// Bytes that are read at once.
const BLOCK_BYTES: u64 = REQUEST_BYTES_MAX as u64;
/// Most zeros that a sink gets at once: some of them must be written or hashed after all.
const ZEROS_BYTES: u64 = 1 << 30;

/// Takes the bytes of a device in order. Called on a thread that may block.
pub(crate) trait Sink: Send + 'static {
    /// Takes `data`, which lies at byte `offset`: whole blocks of 1 MiB but for the last one.
    ///
    /// # Errors
    /// When it cannot be kept; the copy ends.
    fn put(&mut self, offset: u64, data: &ReadData) -> Result<(), CliError>;

    /// Takes `len` bytes of zeros, which lie at byte `offset`: whole blocks too.
    ///
    /// # Errors
    /// As [`Sink::put`].
    fn zeros(&mut self, offset: u64, len: u64) -> Result<(), CliError>;
}

/// Copies the whole device into the sink and hands the sink back.
///
/// # Errors
/// A read that failed, or what the sink said.
pub(crate) async fn copy_out<D: BlockDevice, S: Sink>(
    device: &D,
    sink: S,
    progress: &Progress,
) -> Result<S, CliError> {
    copy(device, pieces(device), sink, progress).await
}

/// Copies what changed after a moment, also what became zeros; without a moment, all that holds
/// data. The sink gets ranges of any length, at most 1 MiB of data at once.
///
/// # Errors
/// As [`copy_out`].
pub(crate) async fn copy_changes<D: BlockDevice, S: Sink>(
    device: &D,
    since: Option<Moment>,
    sink: S,
    progress: &Progress,
) -> Result<S, CliError> {
    copy(device, changes(device, since, progress.clone()), sink, progress).await
}

async fn copy<D: BlockDevice, S: Sink>(
    device: &D,
    pieces: impl Stream<Item = Result<Piece, IoError>>,
    sink: S,
    progress: &Progress,
) -> Result<S, CliError> {
    let (sender, receiver) = mpsc::channel(PIECES_IN_FLIGHT);
    let told = progress.clone();
    let writer = tokio::task::spawn_blocking(move || drain(sink, receiver, &told));
    // Ends early when the sink failed: then nobody receives.
    let fed = feed(device, pieces, &sender).await;
    drop(sender);
    let drained = match writer.await {
        Ok(drained) => drained,
        Err(e) => Err(CliError::caused(ErrorKind::Failure, "write the copy", e)),
    };
    let sink = drained?;
    fed?;
    Ok(sink)
}

/// A part of the device.
#[derive(Debug)]
struct Piece {
    offset: u64,
    len: u64,
    content: Content,
}

#[derive(Debug)]
enum Content {
    Zeros,
    /// Not read yet.
    Unread,
    Data(ReadData),
}

/// All pieces in order: blocks to read, and zeros between them.
fn pieces<D: BlockDevice>(device: &D) -> impl Stream<Item = Result<Piece, IoError>> {
    stream::try_unfold(ExtentWalk::new(device, None), |mut walk| async move {
        let offset = walk.position();
        let skipped = walk.skip_empty(BLOCK_BYTES, offset + ZEROS_BYTES).await?;
        if skipped > 0 {
            return Ok(Some((Piece { offset, len: skipped, content: Content::Zeros }, walk)));
        }
        let mut content = Content::Zeros;
        while let Some(extent) = walk.next(offset + BLOCK_BYTES).await? {
            if extent.kind == ExtentKind::Data {
                content = Content::Unread;
            }
        }
        let len = walk.position() - offset;
        Ok((len > 0).then_some((Piece { offset, len, content }, walk)))
    })
}

/// The ranges of [`copy_changes`] in order. What did not change is progress when it is passed.
fn changes<D: BlockDevice>(
    device: &D,
    since: Option<Moment>,
    progress: Progress,
) -> impl Stream<Item = Result<Piece, IoError>> {
    // Second: what is left of an extent with data.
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
                    return Ok(Some((
                        Piece { offset, len, content: Content::Zeros },
                        (walk, data),
                    )));
                }
            }
            let (offset, len) = (data.start, BLOCK_BYTES.min(data.end - data.start));
            data.start += len;
            Ok(Some((Piece { offset, len, content: Content::Unread }, (walk, data))))
        }
    })
}

async fn read<D: BlockDevice>(device: &D, piece: Piece) -> Result<Piece, IoError> {
    let Content::Unread = piece.content else { return Ok(piece) };
    // A block is no longer than a request.
    let len = u32::try_from(piece.len).unwrap_or(REQUEST_BYTES_MAX);
    let data = device.read(piece.offset, len).await?;
    Ok(Piece { content: Content::Data(data), ..piece })
}

async fn feed<D: BlockDevice>(
    device: &D,
    pieces: impl Stream<Item = Result<Piece, IoError>>,
    sender: &mpsc::Sender<Piece>,
) -> Result<(), CliError> {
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
    mut receiver: mpsc::Receiver<Piece>,
    progress: &Progress,
) -> Result<S, CliError> {
    while let Some(Piece { offset, len, content }) = receiver.blocking_recv() {
        match content {
            Content::Data(data) => sink.put(offset, &data)?,
            Content::Zeros | Content::Unread => sink.zeros(offset, len)?,
        }
        progress.advance(len);
    }
    Ok(sink)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_client::MemoryDevice;

    struct Collect {
        bytes: Vec<u8>,
        fail_at: Option<u64>,
    }

    impl Sink for Collect {
        fn put(&mut self, offset: u64, data: &ReadData) -> Result<(), CliError> {
            assert_eq!(offset, self.bytes.len() as u64, "in order and without gaps");
            if self.fail_at.is_some_and(|at| offset >= at) {
                return Err(CliError::new(ErrorKind::NoSpace, "the disk is full"));
            }
            self.bytes.extend(data.to_vec());
            Ok(())
        }

        fn zeros(&mut self, offset: u64, len: u64) -> Result<(), CliError> {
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
