//! A volume, accessed through the SDK, as a benchmark target.
//!
//! Invariant: this module does not allocate in the steady state. A write passes the SDK a reference
//! to the buffer. A read keeps the pieces as received and joins them only on demand. Refilling a
//! buffer reclaims its bytes, which needs no copy once the SDK has dropped its reference.

use super::plan::IoKind;
use super::target::{IoBuffer, IoResult, Source, Target, TargetError};
use bytes::{Bytes, BytesMut};
use ogee_cli_support::error::CliError;
use ogee_client::{BlockDevice, IoError, IoErrorKind, ReadData, ReadPiece};

/// Opens the same device for each job.
#[derive(Debug, Clone)]
pub(crate) struct SdkSource<D> {
    pub(crate) name: String,
    /// Each job gets its own handle to this device.
    pub(crate) device: D,
}

impl<D: BlockDevice> Source for SdkSource<D> {
    type Target = SdkTarget<D>;

    fn name(&self) -> String {
        self.name.clone()
    }

    fn size_bytes(&self) -> u64 {
        self.device.info().size_bytes
    }

    async fn open(&self) -> Result<SdkTarget<D>, CliError> {
        Ok(SdkTarget(self.device.for_thread()))
    }
}

#[derive(Debug)]
pub(crate) struct SdkTarget<D>(D);

#[derive(Debug, Default)]
pub(crate) struct SdkBuffer {
    /// The write data while it is being filled; empty otherwise.
    open: BytesMut,
    /// The write data, frozen for sharing with the SDK.
    frozen: Bytes,
    read: ReadData,
    /// A contiguous copy of `read`, if it arrived in pieces.
    joined: Vec<u8>,
}

impl SdkBuffer {
    /// The first `len` bytes that were filled in, for the SDK.
    fn payload(&mut self, len: usize) -> Bytes {
        if !self.open.is_empty() {
            self.frozen = std::mem::take(&mut self.open).freeze();
        }
        if len == self.frozen.len() { self.frozen.clone() } else { self.frozen.slice(..len) }
    }
}

impl IoBuffer for SdkBuffer {
    fn fill(&mut self) -> &mut [u8] {
        if self.open.is_empty() {
            // Copies only if the SDK still holds the bytes, as it may after a write that failed.
            let frozen = std::mem::take(&mut self.frozen);
            self.open = frozen.try_into_mut().unwrap_or_else(|shared| BytesMut::from(&shared[..]));
        }
        &mut self.open
    }

    fn contents(&mut self) -> &[u8] {
        if let [ReadPiece::Data(bytes)] = &self.read.pieces[..] {
            return bytes;
        }
        self.joined.clear();
        for piece in &self.read.pieces {
            match piece {
                ReadPiece::Data(bytes) => self.joined.extend_from_slice(bytes),
                ReadPiece::Zeros(n) => self.joined.resize(self.joined.len() + *n as usize, 0),
            }
        }
        &self.joined
    }
}

impl<D: BlockDevice> Target for SdkTarget<D> {
    type Buffer = SdkBuffer;

    fn buffer(&self, len: usize) -> Result<SdkBuffer, TargetError> {
        Ok(SdkBuffer { open: BytesMut::zeroed(len), ..SdkBuffer::default() })
    }

    async fn io(&self, io_kind: IoKind, offset: u64, len: u32, buffer: &mut SdkBuffer) -> IoResult {
        let done = match io_kind {
            IoKind::Read => self.0.read(offset, len).await.map(|data| buffer.read = data),
            IoKind::Write => self.0.write(offset, buffer.payload(len as usize)).await,
            IoKind::Flush => self.0.flush().await,
            IoKind::Discard => self.0.discard(offset, len.into()).await,
        };
        done.map_err(failed)
    }
}

fn failed(error: IoError) -> TargetError {
    let is_final = matches!(
        error.kind,
        IoErrorKind::Fenced | IoErrorKind::Closed | IoErrorKind::Gone | IoErrorKind::ReadOnly
    );
    let IoError { verb, offset, len, .. } = error;
    TargetError { is_final, verb, offset, len, source: Box::new(error) }
}
