//! [`Call`]: a future of the SDK, which Python waits for or polls from an event loop.
//!
//! Invariants: only Python's threads poll a call, and only they touch Python's objects. The SDK's
//! threads only wake them, without taking the GIL, so a closed event loop or an exiting interpreter
//! cannot block or crash the SDK's threads. No call holds the GIL while it waits.

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use pyo3::IntoPyObjectExt;
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use std::io::{Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

/// How soon a waiting call notices Ctrl-C.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(100);

type Work = BoxFuture<'static, PyResult<Py<PyAny>>>;

/// Converts an SDK error into a Python exception, like `_error` in `_types.py`, but without running
/// Python code. Python code may release the GIL, and an exiting interpreter then ends a daemon
/// thread by unwinding through our Rust frames, which crashes the process.
pub(crate) fn raised(py: Python<'_>, error: &ogee_sdk::Error) -> PyErr {
    let kind = error.kind().as_str();
    let made = py.import("ogee._types").and_then(|types| {
        let errno = types.getattr("_ERRNO")?.call_method1("get", (kind, types.getattr("_EIO")?))?;
        let base = types.getattr("Error")?;
        let class = types.getattr("_CLASSES")?.call_method1("get", (kind, base))?;
        let exception = class.call1((errno, error.to_string()))?;
        exception.setattr("kind", kind)?;
        Ok(exception)
    });
    made.map_or_else(|failure| failure, PyErr::from_value)
}

/// An SDK call as a Python object. Nothing runs until the first `wait` or `poll`.
#[pyclass]
pub(crate) struct Call {
    /// Never locked: the mutex only makes the class `Sync`.
    work: Mutex<Option<Work>>,
    /// The id of the process whose event loop first polled the call, used to detect a fork.
    process: Option<u32>,
}

impl Call {
    pub(crate) fn new<T: for<'py> IntoPyObject<'py>>(
        work: impl Future<Output = ogee_sdk::Result<T>> + Send + 'static,
    ) -> Self {
        Self::then(work, |_, value| Ok(value))
    }

    /// `finish` runs with the GIL, unless the call fails or is cancelled.
    pub(crate) fn then<T, U: for<'py> IntoPyObject<'py>>(
        work: impl Future<Output = ogee_sdk::Result<T>> + Send + 'static,
        finish: impl FnOnce(Python<'_>, T) -> PyResult<U> + Send + 'static,
    ) -> Self {
        let work: Work = Box::pin(async move {
            let result = work.await;
            Python::attach(|py| finish(py, result.map_err(|e| raised(py, &e))?)?.into_py_any(py))
        });
        Self { work: Mutex::new(Some(work)), process: None }
    }

    fn take(&mut self) -> PyResult<Work> {
        let work = self.work.get_mut().take();
        if self.process.is_some_and(|process| process != std::process::id()) {
            // The process has forked. The call's tasks belong to threads that do not exist in the
            // child, so leak the future instead of dropping it.
            std::mem::forget(work);
            return Err(PyRuntimeError::new_err("this call began before a fork"));
        }
        work.ok_or_else(|| PyRuntimeError::new_err("this call has ended"))
    }
}

#[pymethods]
impl Call {
    /// Blocks, and lets Python handle signals meanwhile. A handler that raises cancels the call.
    fn wait(&mut self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let mut work = self.take()?;
        let waker = Waker::from(Arc::new(Unpark(thread::current())));
        loop {
            if let Poll::Ready(result) = work.as_mut().poll(&mut Context::from_waker(&waker)) {
                return result;
            }
            py.detach(|| thread::park_timeout(SIGNAL_INTERVAL));
            py.check_signals()?;
        }
    }

    /// Polls the call once, and returns its result in a tuple if it has finished. Otherwise returns
    /// `None`, and `wakeups` receives `tag` when the call should be polled again.
    fn poll(&mut self, wakeups: &Wakeups, tag: u64) -> PyResult<Option<(Py<PyAny>,)>> {
        let mut work = self.take()?;
        let waker = Waker::from(Arc::new(Announce { queue: Arc::clone(&wakeups.0), tag }));
        if let Poll::Ready(result) = work.as_mut().poll(&mut Context::from_waker(&waker)) {
            return Ok(Some((result?,)));
        }
        *self.work.get_mut() = Some(work);
        self.process.get_or_insert_with(std::process::id);
        Ok(None)
    }

    /// Drops the future, and with it any buffer of the caller.
    fn cancel(&mut self) {
        if self.work.get_mut().is_some() {
            drop(self.take());
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.cancel();
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Each waker keeps both sockets open, so it never writes to a closed or reused descriptor.
struct TagQueue {
    tags: Mutex<Vec<u64>>,
    reader: UnixStream,
    writer: UnixStream,
}

struct Announce {
    queue: Arc<TagQueue>,
    tag: u64,
}

impl Wake for Announce {
    fn wake(self: Arc<Self>) {
        let mut tags = self.queue.tags.lock();
        tags.push(self.tag);
        if tags.len() == 1 {
            drop(tags);
            // This fails only if the socket is full, and then the event loop is woken anyway.
            let _ = (&self.queue.writer).write_all(&[0]);
        }
    }
}

/// The calls of one event loop that can continue. Its descriptor is readable while there are any.
#[pyclass(frozen)]
pub(crate) struct Wakeups(Arc<TagQueue>);

#[pymethods]
impl Wakeups {
    #[new]
    fn new() -> PyResult<Self> {
        let (reader, writer) = UnixStream::pair()?;
        reader.set_nonblocking(true)?;
        writer.set_nonblocking(true)?;
        Ok(Self(Arc::new(TagQueue { tags: Mutex::default(), reader, writer })))
    }

    fn fileno(&self) -> RawFd {
        self.0.reader.as_raw_fd()
    }

    fn take(&self) -> Vec<u64> {
        // Clear the signal before taking the tags, so that no wakeup is lost: a tag that arrives
        // later either sets the signal again or is taken below.
        let _ = (&self.0.reader).read_exact(&mut [0]);
        std::mem::take(&mut *self.0.tags.lock())
    }
}
