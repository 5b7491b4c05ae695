//! [`Volume`]: checks each IO, and runs it as a task on the client's IO thread.
//!
//! Invariants: a write is ordered on the caller's thread, and then runs to completion even if the
//! caller cancels it. No background task touches a caller's buffer. A volume's id stays in the
//! client's set of writers until its attach has ended, so that the client never fences itself.

use crate::{Access, Client, Error, ErrorKind, Extent, Result, Selector};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use ogee_client::{
    AbortOnDrop, BlockDevice, ExtentKind, OpenMode, ReadData, ReadPiece, SnapshotPosition,
    WriteOrder,
};
use ogee_common::id::{LayerId, VolumeId, VolumeSeq};
use ogee_common::limits::{IO_BYTES_MAX, MDS_CALL_TIMEOUT};
use ogee_common::name::VolumeRef;
use ogee_common::owner::DiskId;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::io::{IoSlice, IoSliceMut};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, ThreadId};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinError;

/// For how long dropping a volume waits for its close.
const DROP_TIMEOUT: Duration = Duration::from_secs(5);
const PIECE_BYTES: usize = IO_BYTES_MAX as usize;

/// A volume's entry in its client's set of writers.
#[derive(Debug)]
struct Reservation(Client, u64);

impl Reservation {
    fn take(client: &Client, id: u64, name: &VolumeRef) -> Result<Self> {
        if client.0.writing.lock().insert(id) {
            return Ok(Self(client.clone(), id));
        }
        let text = format!(
            "open {name}: this client has it open for writing; use that handle, or close it"
        );
        Err(Error::new(ErrorKind::Attached, text))
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.0.0.writing.lock().remove(&self.1);
    }
}

/// What handles and tasks share.
#[derive(Debug)]
struct OpenVolume {
    device: ogee_client::Volume,
    size: watch::Receiver<u64>,
    order: Arc<WriteOrder>,
    is_closed: AtomicBool,
    reservation: Mutex<Option<Reservation>>,
    io: Handle,
    io_thread: ThreadId,
    client: Client,
}

impl OpenVolume {
    /// Bounds the wait for earlier writes by the IO timeout.
    async fn in_time(&self, turn: impl Future<Output = ()>) -> Result<()> {
        let Some(limit) = self.client.0.cluster.io_timeout() else {
            turn.await;
            return Ok(());
        };
        let text = "timed out behind an earlier write; see: ogee status";
        tokio::time::timeout(limit, turn).await.map_err(|_| Error::new(ErrorKind::TimedOut, text))
    }

    /// Refuses new IO at once. The future waits for earlier writes and detaches.
    fn close(self: Arc<Self>) -> impl Future<Output = Result<()>> {
        self.is_closed.store(true, Ordering::Release);
        let drained = self.order.drained();
        async move {
            drained.await;
            if self.reservation.lock().is_none() {
                self.device.leave();
                return Ok(());
            }
            let action = format!("close {}", self.device.attach_info().name);
            self.device.detach().await.map_err(|error| Error::of_call(&action, &error.0))?;
            *self.reservation.lock() = None;
            Ok(())
        }
    }
}

/// Closes the volume when its last handle is dropped.
#[derive(Debug)]
struct CloseOnDrop(Arc<OpenVolume>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        let open = Arc::clone(&self.0);
        if open.client.check_process().is_err() {
            // In the child of a `fork`, do not close the volume, because the parent process still
            // uses the attach.
            return std::mem::forget(open);
        }
        if open.reservation.lock().is_none() {
            return;
        }
        let (closing, closed) = std::sync::mpsc::sync_channel::<()>(0);
        let close = open.close();
        self.0.io.spawn(async move {
            if let Err(error) = close.await {
                tracing::warn!(target: "controlpath", %error, "a dropped volume stays attached");
            }
            drop(closing);
        });
        // Wait for the close, because the process may exit next. The IO thread must not block on
        // itself; it gets here when it drops the result of a cancelled `open`.
        if thread::current().id() != self.0.io_thread {
            let _ = closed.recv_timeout(DROP_TIMEOUT);
        }
    }
}

/// An open volume or snapshot. Clones share it, and any number of IOs may be in flight.
///
/// Offsets and lengths must be multiples of [`Volume::sector_bytes`]; use
/// [`crate::blocking::Cursor`] for unaligned IO. A write that has returned is durable on a majority
/// of replicas, and every later read sees it. Overlapping writes take effect in the order in which
/// they were first polled.
///
/// # Errors
/// [`ErrorKind::Misaligned`], [`ErrorKind::OutOfRange`] and [`ErrorKind::ReadOnly`] change nothing.
/// After [`ErrorKind::Fenced`], [`ErrorKind::Closed`], [`ErrorKind::TimedOut`] or
/// [`ErrorKind::DataLoss`], any part of a write may have been applied. A reader gets
/// [`ErrorKind::NotFound`] if its volume or snapshot is deleted or rolled back.
///
/// # Cancellation
/// A cancelled read may have filled a part of its buffer. A cancelled write continues, and only its
/// result is lost. Later overlapping writes, [`Volume::flush`] and [`Volume::close`] wait for it.
///
/// Dropping the last clone closes the volume, and blocks for up to 5 s. In async code, call
/// [`Volume::close`].
#[derive(Debug, Clone)]
pub struct Volume(Arc<CloseOnDrop>);

fn joined<T>(result: Result<Result<T>, JoinError>) -> Result<T> {
    result.map_err(|error| Error::caused(ErrorKind::Internal, &error))?
}

impl Volume {
    pub(crate) fn open(
        client: &Client,
        name: VolumeRef,
        access: Access,
    ) -> BoxFuture<'_, Result<Self>> {
        Box::pin(async move {
            let io = client.io_thread()?;
            let client = client.clone();
            let opening = async move {
                let mode = match access {
                    Access::Read => OpenMode::ReadOnly,
                    _ => OpenMode::ReadWrite { steal: access == Access::Steal },
                };
                let cluster = &client.0.cluster;
                let mut reservation = None;
                let device = if access == Access::Read || name.snapshot.is_some() {
                    ogee_client::Volume::open_with(cluster, &name, mode, &client.1).await
                } else {
                    let id = client.volume(name.to_string()).await?.id;
                    reservation = Some(Reservation::take(&client, id, &name)?);
                    // Open the volume by id, so that a concurrent rename cannot make this call
                    // open, or steal, another volume.
                    let by_id =
                        DiskId { cluster: 0, volume: VolumeId(id), snapshot: None }.numbers();
                    ogee_client::Volume::open_with(cluster, &by_id, mode, &client.1).await
                };
                let device = device.map_err(Error::of_open)?;
                Ok(Self(Arc::new(CloseOnDrop(Arc::new(OpenVolume {
                    size: device.resized(),
                    device,
                    order: Arc::default(),
                    is_closed: AtomicBool::new(false),
                    reservation: Mutex::new(reservation),
                    io: Handle::current(),
                    io_thread: thread::current().id(),
                    client,
                })))))
            };
            joined(io.spawn(opening).await)
        })
    }

    /// The id of the volume; for a snapshot, that of its volume.
    pub fn id(&self) -> u64 {
        self.0.0.device.attach_info().volume.0
    }

    /// The size in bytes. If the volume is open for writing, this grows when the volume is resized.
    pub fn size_bytes(&self) -> u64 {
        *self.0.0.size.borrow()
    }

    /// The logical sector size in bytes, which is the unit of IO: 512 or 4,096.
    pub fn sector_bytes(&self) -> u32 {
        self.0.0.device.attach_info().sector_bytes
    }

    /// Checks that the volume is open and that the range is valid for it, and returns the state
    /// that its handles share.
    fn check(&self, verb: &str, offset: u64, len: u64) -> Result<Arc<OpenVolume>> {
        let open = &self.0.0;
        open.client.check_process()?;
        let sector = u64::from(self.sector_bytes());
        let size = self.size_bytes();
        let (kind, why) = if open.is_closed.load(Ordering::Acquire) {
            (ErrorKind::Closed, "the volume is closed".to_owned())
        } else if !offset.is_multiple_of(sector) || !len.is_multiple_of(sector) {
            (ErrorKind::Misaligned, format!("offset and length must be multiples of {sector}"))
        } else if offset.checked_add(len).is_none_or(|end| end > size) {
            (ErrorKind::OutOfRange, format!("the volume ends at {size}"))
        } else {
            return Ok(Arc::clone(open));
        };
        Err(Error::new(kind, format!("{verb} of {len} bytes at {offset}: {why}")))
    }

    /// Runs `work` on the IO thread, and aborts it if the caller is cancelled.
    async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        joined((&mut AbortOnDrop(self.0.0.io.spawn(work)).0).await)
    }

    /// Fills the whole buffer from byte `offset`. Ranges that were never written read as zeros.
    pub async fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<()> {
        self.read_vectored_at(&mut [IoSliceMut::new(buffer)], offset).await
    }

    /// Fills the buffers from one range. Only their total length must be whole sectors.
    pub async fn read_vectored_at(
        &self,
        buffers: &mut [IoSliceMut<'_>],
        offset: u64,
    ) -> Result<()> {
        let len = buffers.iter().map(|buffer| buffer.len() as u64).sum();
        let open = self.check("read", offset, len)?;
        let mut scatter = Scatter { current: &mut [], rest: buffers.iter_mut() };
        for done in (0..len).step_by(PIECE_BYTES) {
            let open = Arc::clone(&open);
            let len = u32::try_from(len - done).unwrap_or(u32::MAX).min(IO_BYTES_MAX);
            // Boxed on the IO thread, because the engine's futures are large.
            let read = async move {
                Box::pin(open.device.read(offset + done, len)).await.map_err(Error::of_io)
            };
            scatter.fill(&self.run(read).await?);
        }
        Ok(())
    }

    /// Writes all of `data` at byte `offset`. The data is copied first.
    pub async fn write_at(&self, data: &[u8], offset: u64) -> Result<()> {
        self.write_bytes_at(Bytes::copy_from_slice(data), offset).await
    }

    /// Writes the buffers to one range. Only their total length must be whole sectors.
    pub async fn write_vectored_at(&self, buffers: &[IoSlice<'_>], offset: u64) -> Result<()> {
        let slices: Vec<&[u8]> = buffers.iter().map(|buffer| &**buffer).collect();
        self.write_bytes_at(slices.concat().into(), offset).await
    }

    /// Like [`Volume::write_at`], without a copy.
    pub async fn write_bytes_at(&self, data: Bytes, offset: u64) -> Result<()> {
        let open = self.check("write", offset, data.len() as u64)?;
        let queued = open.order.enter(offset..offset + data.len() as u64);
        let write = async move {
            open.in_time(queued.ready()).await?;
            for done in (0..data.len()).step_by(PIECE_BYTES) {
                let piece = data.slice(done..data.len().min(done + PIECE_BYTES));
                Box::pin(open.device.write(offset + done as u64, piece))
                    .await
                    .map_err(Error::of_io)?;
            }
            Ok(())
        };
        joined(self.0.0.io.spawn(write).await)
    }

    /// Makes a range read as zeros, and frees its space. It counts as a write.
    pub async fn discard(&self, offset: u64, len: u64) -> Result<()> {
        let open = self.check("discard", offset, len)?;
        let queued = open.order.enter(offset..offset + len);
        let discard = async move {
            open.in_time(queued.ready()).await?;
            Box::pin(open.device.discard(offset, len)).await.map_err(Error::of_io)
        };
        joined(self.0.0.io.spawn(discard).await)
    }

    /// Waits until no earlier write can change the volume any more, not even one that was cancelled
    /// or timed out. It does not report their errors. Completed writes need no flush.
    pub async fn flush(&self) -> Result<()> {
        let open = self.check("flush", 0, 0)?;
        let drained = open.order.drained();
        self.run(async move {
            open.in_time(drained).await?;
            Box::pin(open.device.flush()).await.map_err(Error::of_io)
        })
        .await
    }

    /// Like [`Client::resize_volume`], and waits until this handle can write to the new part.
    pub async fn resize(&self, size_bytes: u64) -> Result<()> {
        let open = self.check("resize", 0, 0)?;
        if open.device.info().read_only {
            return Err(Error::new(
                ErrorKind::ReadOnly,
                "resize: the volume is open for reading only",
            ));
        }
        open.client.resize_volume(Selector::volume_id(self.id()), size_bytes).await?;
        let mut size = open.size.clone();
        self.run(async move {
            let grown = size.wait_for(|size| *size >= size_bytes);
            let text = "resize: the volume has grown, but this handle has not learned the new \
                size; open it again";
            let told = tokio::time::timeout(MDS_CALL_TIMEOUT, grown).await;
            told.map(drop).map_err(|_| Error::new(ErrorKind::Unavailable, text))
        })
        .await
    }

    /// Lists the ranges that hold data. Everything else reads as zeros.
    pub fn allocated(&self) -> Extents {
        Extents { volume: self.clone(), since: None, position: 0, known: VecDeque::new() }
    }

    /// Lists the ranges that differ from an earlier snapshot, `volume@name`, with a granularity of
    /// 4 KiB. For a clone, that may be a snapshot of its source.
    ///
    /// To reproduce this content, copy these ranges onto a copy of that snapshot and resize the
    /// copy to this size. No change is ever missed: if the two cannot be compared, for example
    /// after a rollback, the ranges cover the whole volume. Call this on a snapshot, because a live
    /// volume can change during the listing.
    pub async fn changes_since(&self, snapshot: impl Into<Selector>) -> Result<Extents> {
        let base = self.0.0.client.snapshot(snapshot).await?;
        let since = SnapshotPosition { layer: LayerId(base.layer), seq: VolumeSeq(base.seq) };
        Ok(Extents { since: Some(since), ..self.allocated() })
    }

    /// Waits for the writes in flight, and releases the volume so that others can open it for
    /// writing. All clones of this handle are closed, even if you cancel the call. It is safe to
    /// repeat.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`], which loses no completed write.
    pub async fn close(&self) -> Result<()> {
        let open = &self.0.0;
        open.client.check_process()?;
        joined(open.io.spawn(Arc::clone(open).close()).await)
    }
}

/// The part of a read's buffers that is still to fill.
struct Scatter<'a, 'b> {
    current: &'a mut [u8],
    rest: std::slice::IterMut<'a, IoSliceMut<'b>>,
}

impl Scatter<'_, '_> {
    fn fill(&mut self, data: &ReadData) {
        for piece in &data.pieces {
            let mut done = 0;
            while done < piece.len() {
                if self.current.is_empty() {
                    self.current = self.rest.next().expect("a read is as long as its buffers");
                }
                let len = self.current.len().min(piece.len() - done);
                let (target, rest) = std::mem::take(&mut self.current).split_at_mut(len);
                match piece {
                    ReadPiece::Data(bytes) => target.copy_from_slice(&bytes[done..done + len]),
                    ReadPiece::Zeros(_) => target.fill(0),
                }
                self.current = rest;
                done += len;
            }
        }
    }
}

/// Ranges of a volume in ascending order, fetched on demand. Adjacent ranges are not always merged.
#[derive(Debug)]
pub struct Extents {
    volume: Volume,
    since: Option<SnapshotPosition>,
    /// The first byte that was not fetched yet.
    position: u64,
    known: VecDeque<Extent>,
}

impl Extents {
    pub(crate) const fn end(&mut self) {
        self.position = u64::MAX;
    }

    /// The next range, or `None` at the end. It fails like a read. After an error or a
    /// cancellation, the next call continues at the same place.
    pub async fn next(&mut self) -> Result<Option<Extent>> {
        while self.known.is_empty() && self.position < self.volume.size_bytes() {
            let Self { position, since, .. } = *self;
            let len = self.volume.size_bytes() - position;
            let open = self.volume.check("extents", position, len)?;
            let ask = async move {
                Box::pin(open.device.extents(position, len, since)).await.map_err(Error::of_io)
            };
            for ogee_client::Extent { len, kind, changed } in self.volume.run(ask).await? {
                let is_zero = kind != ExtentKind::Data;
                let is_wanted = if since.is_some() { changed } else { !is_zero };
                if is_wanted {
                    self.known.push_back(Extent { offset: self.position, len, is_zero });
                }
                self.position += len;
            }
        }
        Ok(self.known.pop_front())
    }
}
