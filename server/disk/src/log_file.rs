//! Files of the write-ahead log. [`LogFile::create_zeroed`] preallocates them. They never grow, and
//! direct, durable writes overwrite them in place.
//!
//! [`LogWriter`] uses io_uring on the calling tokio loop. Without io_uring or direct IO (tmpfs), it
//! falls back to `pwrite` and `fdatasync` on the blocking pool, and logs this once.
//!
//! Invariants: a write that returns `Ok` is durable, except for [`LogWriter::write_unflushed`]. A
//! short write is an error. A file stays locked until it is closed and the kernel has finished its
//! last write, so a new process cannot read a log that an old one is still writing.

use crate::aligned::{ALIGN, AlignedBuf};
use crate::data_dir::{self, DataDir};
use crate::error::{DiskError, Result};
use crate::fault::{self, DiskOp, Faults};
use crate::io::LogRing;
use ogee_common::sim::{self, InjectedBug};
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// How long [`LogFile::open`] waits for a former owner. A killed process releases the lock as soon
/// as its last write completes.
const LOCK_LIMIT: Duration = Duration::from_secs(10);
/// Bytes written at a time when a file is created. The steps are small because the log's flushes
/// queue behind them.
const ZERO_STEP: usize = 256 << 10;
const WRITE: &str = "write log file";

/// The result of a write, and its buffer.
type Written = (Result<()>, AlignedBuf);

/// An open log file. Its size never changes.
#[derive(Debug)]
pub struct LogFile {
    file: File,
    direct: bool,
    bytes: u64,
    path: PathBuf,
    faults: Faults,
}

impl LogFile {
    /// Creates a file of `bytes` zeros (a multiple of [`ALIGN`]) and makes it and its name durable.
    /// Blocks until it is written. Removes the file if writing fails. Fails with `NoSpace`,
    /// `AlreadyExists` or `Io`.
    pub fn create_zeroed(dir: &DataDir, name: &str, bytes: u64) -> Result<()> {
        let path = dir.path(name);
        let op = "create log file";
        fault::check(dir.faults(), DiskOp::Create, op, &path)?;
        File::create_new(&path).map_err(|e| DiskError::new(op, &path, e))?;
        if let Err(e) = open_direct(&path).and_then(|(file, _)| write_zeros(&file, bytes)) {
            // Best effort: report the first error. A leftover file still has its temporary name, so
            // it is not mistaken for a log file.
            let _ = std::fs::remove_file(&path);
            return Err(DiskError::new(op, &path, e));
        }
        dir.sync_dir_of(name)
    }

    /// Opens a file made by [`LogFile::create_zeroed`] and locks it, waiting up to ten seconds for
    /// a former owner. Fails with `NotFound`, `Locked` or `Io`.
    pub fn open(dir: &DataDir, name: &str) -> Result<Self> {
        let path = dir.path(name);
        let op = "open log file";
        let fail = |e| DiskError::new(op, &path, e);
        let (file, direct) = open_direct(&path).map_err(fail)?;
        data_dir::take(&file, LOCK_LIMIT, op, &path)?;
        let bytes = file.metadata().map_err(fail)?.len();
        Ok(Self { file, direct, bytes, path, faults: dir.faults().clone() })
    }

    /// Size in bytes.
    pub const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Reads `len` bytes at `offset`, both multiples of [`ALIGN`] and inside the file. Blocks.
    /// Fails with `Io`, or with `Corrupt` when the file is shorter.
    pub fn read(&self, offset: u64, len: usize) -> Result<AlignedBuf> {
        let op = "read log file";
        fault::check(&self.faults, DiskOp::Read, op, &self.path)?;
        let mut buf = AlignedBuf::with_capacity(len);
        buf.set_len(len);
        self.file.read_exact_at(&mut buf, offset).map_err(|e| DiskError::new(op, &self.path, e))?;
        Ok(buf)
    }

    /// Blocks until all earlier writes are durable.
    pub fn flush(&self) -> Result<()> {
        let op = "flush log file";
        fault::check(&self.faults, DiskOp::Sync, op, &self.path)?;
        self.file.sync_data().map_err(|e| DiskError::new(op, &self.path, e))
    }

    fn write_error(&self, source: io::Error) -> DiskError {
        DiskError::new(WRITE, &self.path, source)
    }

    /// Checks a write's bounds and consults the fault plan. Carries out a planned torn write.
    fn check_write(&self, offset: u64, buf: &[u8]) -> Result<()> {
        assert!(
            buf.len().is_multiple_of(ALIGN) && offset.is_multiple_of(ALIGN as u64),
            "log writes are whole pages"
        );
        assert!(offset + buf.len() as u64 <= self.bytes, "log files do not grow");
        let Some(bytes) = fault::check_write(&self.faults, WRITE, &self.path)? else {
            return Ok(());
        };
        // Tear at a sector boundary, as a device would.
        let keep = (bytes.min(buf.len()) / 512) * 512;
        let mut torn = AlignedBuf::with_capacity(buf.len());
        torn.extend(&buf[..keep]);
        if keep > 0 {
            self.write_blocking(offset, &torn).map_err(|e| self.write_error(e))?;
        }
        Err(fault::short_write(WRITE, &self.path))
    }

    fn write_blocking(&self, offset: u64, buf: &[u8]) -> io::Result<()> {
        self.file.write_all_at(buf, offset)?;
        self.file.sync_data()
    }
}

/// Opens a file for direct IO if its file system has that, and says whether it has.
fn open_direct(path: &Path) -> io::Result<(File, bool)> {
    let mut options = OpenOptions::new();
    options.read(true).write(true);
    match options.clone().custom_flags(libc::O_DIRECT).open(path) {
        Ok(file) => Ok((file, true)),
        Err(e) if e.kind() == io::ErrorKind::InvalidInput => Ok((options.open(path)?, false)),
        Err(e) => Err(e),
    }
}

fn write_zeros(file: &File, bytes: u64) -> io::Result<()> {
    data_dir::overwrite_in_place(file)?;
    let mut zeros = AlignedBuf::in_huge_pages(ZERO_STEP);
    zeros.set_len(ZERO_STEP);
    zeros.fill(0);
    for at in (0..bytes).step_by(ZERO_STEP) {
        let step = usize::try_from(bytes - at).unwrap_or(ZERO_STEP).min(ZERO_STEP);
        file.write_all_at(&zeros[..step], at)?;
        // Normally the file uses direct IO, and this write-back and the cache drop below do
        // nothing. They are for file systems that buffer the writes anyway.
        crate::io::write_back(file, at, step as u64)?;
    }
    file.sync_all()?;
    crate::io::drop_cached(file, 0, bytes);
    Ok(())
}

/// How log writes reach the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogEngine {
    /// io_uring with `RWF_DSYNC`. Falls back to `Blocking` if io_uring is unavailable.
    Auto,
    /// `pwrite` and `fdatasync` on the blocking pool.
    Blocking,
}

/// Writes log files, one write at a time.
pub struct LogWriter {
    ring: Option<LogRing>,
    has_warned: bool,
}

impl LogWriter {
    /// A writer for the calling tokio runtime, which must have IO enabled.
    pub fn new(engine: LogEngine) -> Self {
        let ring = match engine {
            LogEngine::Blocking => None,
            LogEngine::Auto if sim::running() => None,
            LogEngine::Auto => match LogRing::new() {
                Ok(ring) => Some(ring),
                Err(e) => {
                    tracing::warn!(target: "controlpath", error = %e, "io_uring refused: the log uses pwrite and fdatasync");
                    None
                }
            },
        };
        Self { ring, has_warned: false }
    }

    /// Writes `buf` durably. Its length and `offset` must be multiples of [`ALIGN`]. Returns the
    /// buffer, or a new one if a failure lost it.
    ///
    /// Not cancellation-safe: if the future is dropped, the write may or may not happen. Memory
    /// that the kernel uses is never freed. Fails with `Io` or `NoSpace`. The content of the range
    /// is then unknown: the caller must stop the log permanently.
    pub async fn write(&mut self, file: &Arc<LogFile>, offset: u64, buf: AlignedBuf) -> Written {
        if let Err(e) = file.check_write(offset, &buf) {
            return (Err(e), buf);
        }
        match fault::check_late(&file.faults, DiskOp::Sync, WRITE, &file.path) {
            Ok(None) => {}
            Ok(Some(late)) => tokio::time::sleep(late).await,
            Err(e) => return (Err(e), buf),
        }
        if !self.has_warned {
            self.has_warned = true;
            let ring = self.ring.is_some() && file.direct;
            tracing::info!(target: "controlpath", path = %file.path.display(), ring, direct = file.direct, "log writer");
        }
        if sim::running() {
            return write_simulated(file, offset, buf).await;
        }
        match &mut self.ring {
            Some(ring) if file.direct => {
                let want = buf.len();
                let (result, buf) = ring.write(&file.file, offset, buf).await;
                let result = match result {
                    Ok(n) if n == want => Ok(()),
                    Ok(_) => Err(fault::short_write(WRITE, &file.path)),
                    Err(e) => Err(file.write_error(e)),
                };
                (result, buf)
            }
            _ => on_pool(file, buf, move |file, buf| file.write_blocking(offset, buf)).await,
        }
    }

    /// Like [`LogWriter::write`], but without the flush. The data survives a killed process, but a
    /// power cut may lose or tear it.
    pub async fn write_unflushed(
        &self,
        file: &Arc<LogFile>,
        offset: u64,
        buf: AlignedBuf,
    ) -> Written {
        if let Err(e) = file.check_write(offset, &buf) {
            return (Err(e), buf);
        }
        on_pool(file, buf, move |file, buf| file.file.write_all_at(buf, offset)).await
    }
}

/// A simulated write takes time. A kill or power cut during that time leaves only a prefix.
async fn write_simulated(file: &Arc<LogFile>, offset: u64, buf: AlignedBuf) -> Written {
    let (mut time, share) = sim::log_write();
    if let Some(device) = fault::device(&file.faults) {
        time += device.transfer(buf.len() as u64);
    }
    if sim::injected(InjectedBug::AckBeforeFlush) {
        let late = Arc::clone(file);
        let copy = buf.to_vec();
        tokio::spawn(async move {
            tokio::time::sleep(time).await;
            if let Err(error) = late.write_blocking(offset, &copy) {
                tracing::error!(%error, "write log file");
            }
        });
        return (Ok(()), buf);
    }
    let sectors =
        (0..buf.len() / 512).take_while(|i| (*i as f64) < share * (buf.len() / 512) as f64).count();
    let begun = file.file.write_all_at(&buf[..sectors * 512], offset);
    tokio::time::sleep(time).await;
    let result = begun.and_then(|()| file.write_blocking(offset, &buf));
    (result.map_err(|e| file.write_error(e)), buf)
}

async fn on_pool(
    file: &Arc<LogFile>,
    buf: AlignedBuf,
    write: impl FnOnce(&LogFile, &[u8]) -> io::Result<()> + Send + 'static,
) -> Written {
    let owned = Arc::clone(file);
    let task = sim::spawn_blocking(move || (write(&owned, &buf), buf));
    match task.await {
        Ok((result, buf)) => (result.map_err(|e| file.write_error(e)), buf),
        Err(e) => (Err(file.write_error(io::Error::other(e))), AlignedBuf::default()),
    }
}
