//! Executes one request against the device. `transmission.rs` owns the futures.
//!
//! Invariants: a failed IO fails only its own request. A read of the wrong length is an error, and
//! its data never reaches the client. A write holds its slot in the export's write order from
//! before it starts until it ends. Every completed write is durable, so FUA needs no extra work.
//! A read waits for earlier overlapping writes that came over TCP. Their client may have died
//! unnoticed, and a client that takes over must not see data change after it has read it.

use crate::backlog::{Backlog, HeldWrite};
use crate::context::{self, ContextExtents, StatusExtent};
use crate::odd_range;
use crate::reply::RequestOutcome;
use crate::request::{Command, RequestRefusal};
use crate::succession::Succession;
use crate::wire::Errno;
use bytes::{Bytes, BytesMut};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use ogee_client::{
    AnyDevice, BlockDevice, IoError, IoErrorKind, QueuedWrite, SnapshotPosition, WriteOrder,
};
use ogee_common::limits::REQUEST_BYTES_MAX;
use std::sync::Arc;

/// Bytes that one NBD cache request reads; the rest of its range is not read ahead.
const NBD_CACHE_BYTES_MAX: u64 = 32 << 20;
/// Extents per context in one NBD reply: 32 KiB with extended headers.
const NBD_EXTENTS_MAX: usize = 2048;
/// Maximum number of device queries for one NBD block status request. The device is asked again
/// only while all results so far form a single extent.
const NBD_STATUS_QUESTIONS_MAX: usize = 16;
/// Concurrent zero-filled writes, of `REQUEST_BYTES_MAX` each, per NBD request with NO_HOLE.
const NBD_ZERO_WRITES_PARALLEL: usize = 8;

/// One server thread's view of an export.
#[derive(Debug, Clone)]
pub(crate) struct OpenExport {
    /// This thread's own handle.
    pub(crate) device: AnyDevice,
    /// The logical sector size, which is the unit of device IO.
    pub(crate) sector_bytes: u32,
    /// See [`crate::NbdConfig::ignore_no_hole`].
    pub(crate) ignore_no_hole: bool,
    /// Shared by all threads.
    pub(crate) order: Arc<WriteOrder>,
    /// Shared by all threads.
    pub(crate) succession: Arc<Succession>,
    /// The snapshot of each `qemu:dirty-bitmap:` context, in order.
    pub(crate) changed_since: Vec<SnapshotPosition>,
}

/// A request that is ready to run. A write already has its slot in the write order.
#[derive(Debug)]
pub(crate) struct RequestWork {
    command: Command,
    payload: Bytes,
    queued: Option<QueuedWrite>,
    held: Option<HeldWrite>,
}

impl RequestWork {
    /// Enters a write into the export's write order.
    pub(crate) fn new(
        command: Command,
        payload: Bytes,
        export: &OpenExport,
        backlog: &Backlog<'_>,
        is_tcp: bool,
    ) -> Self {
        let range = match &command {
            Command::Write { offset } => Some(*offset..offset + payload.len() as u64),
            Command::Trim { offset, len } | Command::WriteZeroes { offset, len, .. } => {
                Some(*offset..offset + len)
            }
            Command::Read { offset, len, .. } => {
                backlog.touch(&(*offset..offset + u64::from(*len)));
                None
            }
            Command::BlockStatus { offset, len, .. } => {
                backlog.touch(&(*offset..offset + len));
                None
            }
            _ => None,
        };
        // A partial-sector write rewrites the whole sector.
        let range = range.map(|range| odd_range::whole(range, export.sector_bytes));
        let queued = range.clone().map(|range| {
            backlog.touch(&range);
            export.order.enter(range)
        });
        let held = range.and_then(|range| backlog.hold(&range));
        if is_tcp && let Some(write) = &queued {
            write.block_reads();
        }
        Self { command, payload, queued, held }
    }

    /// Whether the request modifies the device.
    pub(crate) const fn is_change(&self) -> bool {
        self.queued.is_some()
    }

    /// The number of bytes that the request keeps in memory until it is answered.
    pub(crate) fn bytes(&self) -> usize {
        match self.command {
            Command::Read { len, .. } => len as usize,
            Command::Cache { .. } => REQUEST_BYTES_MAX as usize,
            Command::WriteZeroes { allocate: true, .. } => REQUEST_BYTES_MAX as usize,
            _ => self.payload.len(),
        }
    }
}

/// Executes a request. Returns `None` if the request never ran and must get no reply, so that a
/// client that is still alive resends it.
///
/// The future holds a clone of `at_device` once it no longer waits for other requests, which lets
/// the caller count the requests at the device.
pub(crate) async fn execute(
    export: &OpenExport,
    work: RequestWork,
    at_device: &Arc<()>,
) -> Option<RequestOutcome> {
    if let Some(held) = work.held
        && !held.may_run().await
    {
        return None;
    }
    if let Some(queued) = &work.queued {
        queued.ready().await;
    }
    match work.command {
        Command::Read { offset, len, .. } => {
            export.order.ready_to_read(offset..offset + u64::from(len)).await;
        }
        // Wait for earlier overlapping writes as a read does, because a reported hole tells the
        // client that the range reads as zeros.
        Command::BlockStatus { offset, len, .. } => {
            export.order.ready_to_read(offset..offset + len).await;
        }
        _ => {}
    }
    let _at_device = Arc::clone(at_device);
    Some(call(export, work.command, work.payload).await.unwrap_or_else(|error| {
        tracing::debug!(target: "datapath", %error, "request failed");
        RequestOutcome::Failed(refusal(error.kind))
    }))
    // Dropping `work.queued` here unblocks overlapping writes.
}

async fn call(
    export: &OpenExport,
    command: Command,
    payload: Bytes,
) -> Result<RequestOutcome, IoError> {
    let device = &export.device;
    let sector = export.sector_bytes;
    match command {
        Command::Read { offset, len, one_chunk } => {
            let data = odd_range::read(device, sector, offset, len).await?;
            if data.len() != len as usize {
                tracing::error!(target: "datapath", offset, len, got = data.len(), "read returned the wrong length");
                return Ok(failed(Errno::Io, "invalid reply from the device"));
            }
            return Ok(RequestOutcome::Read { data, one_chunk });
        }
        Command::Write { offset } => odd_range::write(device, sector, offset, payload).await?,
        Command::Flush => match device.flush().await {
            // The source of a migration flushes when it quits, after it has been fenced. Report
            // success, because all its completed writes are durable.
            Err(error) if error.kind == IoErrorKind::Fenced => {}
            flushed => flushed?,
        },
        Command::Trim { offset, len } => {
            // Only whole sectors can be discarded.
            let (_, sectors, _) = odd_range::cut_up(offset..offset + len, sector);
            if !sectors.is_empty() {
                device.discard(sectors.start, sectors.end - sectors.start).await?;
            }
        }
        Command::WriteZeroes { offset, len, allocate } => {
            let (first, sectors, last) = odd_range::cut_up(offset..offset + len, sector);
            for part in [first, last].into_iter().filter(|part| !part.is_empty()) {
                // The conversion cannot fail, because the length is less than a sector.
                let zeros =
                    BytesMut::zeroed(usize::try_from(part.end - part.start).unwrap_or(usize::MAX));
                odd_range::write(device, sector, part.start, zeros.freeze()).await?;
            }
            let len = sectors.end - sectors.start;
            match len {
                0 => {}
                _ if allocate && !export.ignore_no_hole => {
                    write_real_zeros(device, sectors.start, len).await?
                }
                _ => device.write_zeroes(sectors.start, len).await?,
            }
        }
        Command::Cache { offset, len } => {
            let sectors = odd_range::whole(offset..offset + len, sector);
            read_ahead(device, sectors.start, sectors.end - sectors.start).await?;
        }
        Command::BlockStatus { offset, len, one, contexts } => {
            let mut reported = Vec::new();
            for context in contexts.iter() {
                let extents_max = if one { 1 } else { NBD_EXTENTS_MAX };
                let extents = block_status(export, context, (offset, len), extents_max).await?;
                reported.push(ContextExtents { id: context::id(context), extents });
            }
            return Ok(RequestOutcome::Extents(reported));
        }
        Command::Disconnect => {}
    }
    Ok(RequestOutcome::Done)
}

/// Returns a range's extents in a context. The device may cover only part of the range, so this
/// keeps asking while the result is a single extent.
async fn block_status(
    export: &OpenExport,
    context: usize,
    (offset, len): (u64, u64),
    extents_max: usize,
) -> Result<Vec<StatusExtent>, IoError> {
    let sectors = odd_range::whole(offset..offset + len, export.sector_bytes);
    let start = sectors.start;
    let wanted = sectors.end - sectors.start;
    let since = context.checked_sub(1).and_then(|i| export.changed_since.get(i)).copied();
    let mut reported = Vec::new();
    let mut known = 0;
    for _ in 0..NBD_STATUS_QUESTIONS_MAX {
        let extents = export.device.extents(start + known, wanted - known, since).await?;
        known += extents.iter().map(|extent| extent.len).sum::<u64>();
        context::append_extents(context, &mut reported, &extents);
        if known >= wanted || reported.len() != 1 {
            break;
        }
    }
    odd_range::part_of_extents(&mut reported, offset - start, len);
    reported.truncate(extents_max);
    Ok(reported)
}

/// Writes allocated zeros, as NO_HOLE requires.
async fn write_real_zeros(device: &AnyDevice, offset: u64, len: u64) -> Result<(), IoError> {
    let zeros = BytesMut::zeroed(REQUEST_BYTES_MAX as usize).freeze();
    let mut at = offset;
    let end = offset + len;
    let mut writes = FuturesUnordered::new();
    let mut result = Ok(());
    while at < end && result.is_ok() {
        let part = usize::try_from(end - at).unwrap_or(usize::MAX).min(zeros.len());
        writes.push(device.write_allocated(at, zeros.slice(..part)));
        at += part as u64;
        if writes.len() >= NBD_ZERO_WRITES_PARALLEL {
            result = writes.next().await.unwrap_or(Ok(()));
        }
    }
    // Wait for all writes even after an error. None may still be in flight when the range leaves
    // the write order, or it could overwrite a later write.
    while let Some(write) = writes.next().await {
        result = result.and(write);
    }
    result
}

/// Reads and discards the range, to warm the chunkservers' caches.
async fn read_ahead(device: &AnyDevice, offset: u64, len: u64) -> Result<(), IoError> {
    let mut at = offset;
    let end = offset + len.min(NBD_CACHE_BYTES_MAX);
    while at < end {
        let part = u32::try_from(end - at).unwrap_or(u32::MAX).min(REQUEST_BYTES_MAX);
        drop(device.read(at, part).await?);
        at += u64::from(part);
    }
    Ok(())
}

pub(crate) fn failed(errno: Errno, reason: &'static str) -> RequestOutcome {
    RequestOutcome::Failed(RequestRefusal { errno, reason })
}

fn refusal(kind: IoErrorKind) -> RequestRefusal {
    let (errno, reason) = match kind {
        IoErrorKind::InvalidInput => (Errno::Inval, "invalid request for this volume"),
        IoErrorKind::ReadOnly => (Errno::Perm, "the volume is read-only"),
        IoErrorKind::Fenced => (Errno::Shutdown, "another client took the volume"),
        IoErrorKind::NoSpace => (Errno::NoSpc, "the cluster has no space for new data"),
        IoErrorKind::TimedOut => (Errno::Io, "too few replicas answer, or the pool is full"),
        IoErrorKind::Lost => (Errno::Io, "all replicas of this range are lost"),
        IoErrorKind::Corrupt => {
            (Errno::Io, "data failed its checksum on every replica, or in transit")
        }
        IoErrorKind::Closed => (Errno::Shutdown, "the volume was detached"),
        IoErrorKind::Gone => (Errno::Shutdown, "it was deleted, or the volume was rolled back"),
    };
    RequestRefusal { errno, reason }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use ogee_client::MemoryDevice;
    use std::sync::atomic::Ordering;

    #[test]
    fn every_kind_of_failure_has_an_errno() {
        for (kind, errno) in [
            (IoErrorKind::InvalidInput, 22),
            (IoErrorKind::ReadOnly, 1),
            (IoErrorKind::Fenced, 108),
            (IoErrorKind::NoSpace, 28),
            (IoErrorKind::TimedOut, 5),
            (IoErrorKind::Corrupt, 5),
            (IoErrorKind::Closed, 108),
            (IoErrorKind::Gone, 108),
        ] {
            assert_eq!(refusal(kind).errno.number(), errno, "{kind:?}");
        }
    }

    #[tokio::test]
    async fn a_held_write_gets_no_reply_at_a_close_and_a_read_behind_it_promises_none() {
        let export = OpenExport {
            ignore_no_hole: false,
            device: AnyDevice::new(MemoryDevice::new(1 << 20)),
            sector_bytes: 512,
            order: Arc::default(),
            succession: Arc::default(),
            changed_since: vec![],
        };
        tokio::time::pause();
        let mut backlog = Backlog::new(&export.succession.backlogs, true);
        backlog.paused();
        tokio::time::advance(crate::flow::TICK).await;
        Backlog::new(&export.succession.backlogs, true).touch(&(0..512));
        let work = |command| RequestWork::new(command, Bytes::new(), &export, &backlog, true);
        let write = work(Command::Trim { offset: 0, len: 512 });
        let read = work(Command::Read { offset: 0, len: 512, one_chunk: false });
        let at_device = Arc::new(());
        let mut read = Box::pin(execute(&export, read, &at_device));
        assert!(read.as_mut().now_or_never().is_none());
        assert_eq!(Arc::strong_count(&at_device), 1);
        backlog.close();
        assert_eq!(execute(&export, write, &at_device).await, None);
        assert!(read.await.is_some());
    }

    #[tokio::test]
    async fn zeros_without_a_hole_are_written() {
        let device = MemoryDevice::with_data(vec![7; 20 << 20], false);
        let export = OpenExport {
            ignore_no_hole: false,
            device: AnyDevice::new(device.clone()),
            sector_bytes: 512,
            order: Arc::default(),
            succession: Arc::default(),
            changed_since: vec![],
        };
        let zeroes = |offset, len| Command::WriteZeroes { offset, len, allocate: true };
        let backlog = Backlog::new(&export.succession.backlogs, false);
        let work =
            RequestWork::new(zeroes(512, (18 << 20) - 512), Bytes::new(), &export, &backlog, false);
        assert_eq!(execute(&export, work, &Arc::default()).await, Some(RequestOutcome::Done));
        let data = device.read(0, 20 << 20).await.unwrap().to_vec();
        assert!(data[..512].iter().all(|b| *b == 7) && data[18 << 20..].iter().all(|b| *b == 7));
        assert!(data[512..18 << 20].iter().all(|b| *b == 0));
        assert_eq!(device.counters().writes.load(Ordering::Relaxed), 18);
    }
}
