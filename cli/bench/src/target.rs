//! The interface between the load loop and the device under test.
//!
//! `sdk_target.rs` and `vhost_target.rs` implement it. Invariants:
//! - A [`Target`] stays on one thread and runs on that thread's current-thread runtime.
//! - Each IO in flight has one buffer, and owns it until its future completes.
//! - Futures are not dropped before they complete, except when the process exits.

use super::plan::IoKind;
use ogee_cli_support::error::CliError;
use std::error::Error;

pub(crate) type Cause = Box<dyn Error + Send + Sync>;

pub(crate) type IoResult = Result<(), TargetError>;

#[derive(Debug, thiserror::Error)]
#[error("{verb} of {len} bytes at {offset}")]
pub(crate) struct TargetError {
    /// Whether the device has failed permanently, so that further IO is pointless.
    pub(crate) is_final: bool,
    /// `read`, `write`, `flush` or `discard`.
    pub(crate) verb: &'static str,
    /// In bytes.
    pub(crate) offset: u64,
    /// In bytes.
    pub(crate) len: u64,
    #[source]
    pub(crate) source: Cause,
}

/// The buffer of one IO. The target decides where it lives, for example in memory shared with a
/// device. It is at least sector-aligned if the target does direct IO.
pub(crate) trait IoBuffer {
    /// Returns the whole buffer for the caller to fill with write data. It keeps its previous
    /// contents, but they are unspecified after a read.
    fn fill(&mut self) -> &mut [u8];

    /// The data returned by the last read.
    fn contents(&mut self) -> &[u8];
}

/// A device under load. Offsets and lengths are bytes and multiples of 512.
pub(crate) trait Target: 'static {
    type Buffer: IoBuffer;

    /// Allocates a buffer for IOs of up to `len` bytes. Called once per IO in flight, before the
    /// load starts.
    fn buffer(&self, len: usize) -> Result<Self::Buffer, TargetError>;

    /// Does one IO.
    /// - A read puts `len` bytes into the buffer.
    /// - A write takes the buffer's first `len` bytes. On error its outcome is unknown.
    /// - A flush waits until every completed write is durable. `offset` and `len` are 0.
    /// - A discard makes the range read as zeros and frees its space.
    async fn io(
        &self,
        io_kind: IoKind,
        offset: u64,
        len: u32,
        buffer: &mut Self::Buffer,
    ) -> IoResult;

    /// Background work, such as reaping completions, that runs on the same runtime as the IO. The
    /// future must not complete; it is dropped when the load ends.
    fn drive(&self) -> impl Future<Output = ()> {
        std::future::pending()
    }
}

/// Describes a device before the threads start, and opens it on each of them.
pub(crate) trait Source: Clone + Send + 'static {
    type Target: Target;

    /// Name of the device, for messages.
    fn name(&self) -> String;

    fn size_bytes(&self) -> u64;

    /// Opens the device for one job, on the job's runtime.
    async fn open(&self) -> Result<Self::Target, CliError>;
}
