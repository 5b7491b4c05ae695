//! Asynchronous IO. A queue holds the SDK's futures, and its waker makes an eventfd readable.
//!
//! The futures run only inside the calls below, so a read's buffer is filled on the caller's
//! thread, and never after the queue is freed. Invariant: the descriptor is readable whenever a
//! completion waits.

use crate::border::{check_struct_size, given, guarded, report, start_of};
use crate::volume::{ogee_volume, sources, targets};
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use libc::iovec;
use ogee_sdk::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use rustix::event::{EventfdFlags, eventfd};
use std::ffi::c_int;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

type TaggedIo = BoxFuture<'static, (u64, Result<()>)>;

struct Signal {
    descriptor: OwnedFd,
    /// Whether the eventfd is already readable, in which case a wakeup skips the system call.
    is_set: AtomicBool,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        if !self.is_set.swap(true, Ordering::SeqCst) {
            // This fails only if the counter is full, and then the eventfd is readable anyway.
            let _ = rustix::io::write(&self.descriptor, &1_u64.to_ne_bytes());
        }
    }
}

/// Collects the completions of asynchronous IO, on any number of volumes.
pub struct ogee_queue {
    signal: Arc<Signal>,
    waker: Waker,
    in_flight: Mutex<FuturesUnordered<TaggedIo>>,
    process: u32,
}

/// The end of one asynchronous IO.
#[repr(C)]
pub struct ogee_completion {
    /// The tag that was passed when the IO was started.
    pub tag: u64,
    /// 0, or a negative errno.
    pub result: c_int,
    /// Always 0.
    pub reserved: u32,
}

impl ogee_queue {
    /// Starts an IO by polling it once, and adds it to the queue. That poll registers the queue's
    /// waker, so progress makes the eventfd readable even before `ogee_queue_reap` has polled the
    /// IO.
    fn submit(
        &self,
        tag: u64,
        io: impl Future<Output = Result<()>> + Send + 'static,
    ) -> Result<c_int> {
        self.check_process()?;
        let mut io = io.map(move |result| (tag, result)).boxed();
        // Poll under the lock, so that no other thread can clear the wakeup for this IO before the
        // IO is in the set.
        let in_flight = self.in_flight.lock();
        if let Poll::Ready(ended) = io.poll_unpin(&mut Context::from_waker(&self.waker)) {
            io = std::future::ready(ended).boxed();
            self.waker.wake_by_ref();
        }
        in_flight.push(io);
        Ok(0)
    }

    fn check_process(&self) -> Result<()> {
        if self.process == std::process::id() {
            return Ok(());
        }
        Err(Error::new(ErrorKind::Forked, "this queue was made before a fork"))
    }
}

/// Creates a completion queue. If an ogee_aio_ function returns 0, its IO completes on the queue
/// exactly once, even if the IO is invalid.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_queue_new(queue: Option<&mut *mut ogee_queue>) -> c_int {
    guarded(|| {
        let queue = given(queue)?;
        let descriptor = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)
            .map_err(|e| Error::new(ErrorKind::Internal, format!("make an eventfd: {e}")))?;
        let signal = Arc::new(Signal { descriptor, is_set: AtomicBool::new(false) });
        let made = ogee_queue {
            waker: Arc::clone(&signal).into(),
            signal,
            in_flight: Mutex::default(),
            process: std::process::id(),
        };
        *queue = Box::into_raw(Box::new(made));
        Ok(0)
    })
}

/// Frees a queue. NULL is allowed. Pending reads are cancelled; their buffers may be partly filled,
/// and may be reused at once. Pending writes continue, and only their results are lost. Later
/// overlapping writes, ogee_flush and ogee_close wait for them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_queue_free(queue: Option<Box<ogee_queue>>) -> c_int {
    guarded(|| {
        // In a child of `fork`, leak the queue, because its IOs belong to threads that do not exist
        // there.
        std::mem::forget(queue.filter(|queue| queue.check_process().is_err()));
        Ok(0)
    })
}

/// A descriptor that is readable when ogee_queue_reap may have work. Only poll it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_queue_fd(queue: Option<&ogee_queue>) -> c_int {
    guarded(|| Ok(given(queue)?.signal.descriptor.as_raw_fd()))
}

/// Stores up to `max` completions and returns their number, which may be 0. It never waits.
/// `struct_size` is sizeof(ogee_completion).
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_queue_reap(
    queue: Option<&ogee_queue>,
    completions: *mut ogee_completion,
    max: usize,
    struct_size: usize,
) -> c_int {
    guarded(|| {
        let queue = given(queue)?;
        queue.check_process()?;
        check_struct_size(struct_size)?;
        let completions = start_of(completions.cast_const(), max)?;
        let mut in_flight = queue.in_flight.lock();
        // Clear the signal first: what completes from here on sets it again, or is seen below.
        let _ = rustix::io::read(&queue.signal.descriptor, &mut [0; 8]);
        queue.signal.is_set.swap(false, Ordering::SeqCst);
        let mut count = 0;
        for slot in 0..max {
            let next = in_flight.poll_next_unpin(&mut Context::from_waker(&queue.waker));
            let Poll::Ready(Some((tag, result))) = next else { return Ok(count) };
            let result = result.map_or_else(|error| report(&error), |()| 0);
            let ours = ogee_completion { tag, result, reserved: 0 };
            let theirs = completions.cast::<u8>().add(slot * struct_size);
            theirs.write_bytes(0, struct_size);
            theirs.copy_from((&raw const ours).cast(), struct_size.min(size_of_val(&ours)));
            count += 1;
        }
        if !in_flight.is_empty() {
            queue.waker.wake_by_ref();
        }
        Ok(count)
    })
}

/// Starts ogee_readv. The buffers, but not the array `iov`, must stay valid until ogee_queue_reap
/// has returned the IO's completion.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_aio_readv(
    queue: Option<&ogee_queue>,
    volume: Option<&ogee_volume>,
    iov: *const iovec,
    count: usize,
    offset: u64,
    tag: u64,
) -> c_int {
    guarded(|| {
        let volume = given(volume)?.0.as_async().clone();
        let mut buffers = targets(iov, count)?;
        given(queue)?
            .submit(tag, async move { volume.read_vectored_at(&mut buffers, offset).await })
    })
}

/// Starts ogee_writev on a copy of the data, so the buffers may be reused at once. Overlapping
/// writes take effect in the order in which they were started.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_aio_writev(
    queue: Option<&ogee_queue>,
    volume: Option<&ogee_volume>,
    iov: *const iovec,
    count: usize,
    offset: u64,
    tag: u64,
) -> c_int {
    guarded(|| {
        let volume = given(volume)?.0.as_async().clone();
        let data = sources(iov, count)?.iter().map(|part| &**part).collect::<Vec<_>>().concat();
        given(queue)?.submit(tag, async move { volume.write_bytes_at(data.into(), offset).await })
    })
}

/// Starts ogee_discard.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_aio_discard(
    queue: Option<&ogee_queue>,
    volume: Option<&ogee_volume>,
    offset: u64,
    len: u64,
    tag: u64,
) -> c_int {
    guarded(|| {
        let volume = given(volume)?.0.as_async().clone();
        given(queue)?.submit(tag, async move { volume.discard(offset, len).await })
    })
}

/// Starts ogee_flush.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_aio_flush(
    queue: Option<&ogee_queue>,
    volume: Option<&ogee_volume>,
    tag: u64,
) -> c_int {
    guarded(|| {
        let volume = given(volume)?.0.as_async().clone();
        given(queue)?.submit(tag, async move { volume.flush().await })
    })
}
