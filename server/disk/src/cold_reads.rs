//! [`ColdReads`] serves data file reads that miss the page cache, without waking a thread for each.
//!
//! Short reads use one io_uring on the caller's tokio loop, and the kernel copies the data on that
//! thread. Long reads would stall the loop, so they use the blocking pool. So do all reads without
//! io_uring, in a simulation, or on a disk with a fault plan. A part that the ring does not read in
//! full is retried on the pool, which reports the error.
//!
//! Invariant: the ring owns the buffer and the files from submission until every part has
//! completed, even if the caller stops waiting.
#![allow(unsafe_code)]

use crate::data_file::DataFile;
use crate::error::DiskError;
use crate::io::{signalled, watched_uring};
use bytes::BytesMut;
use io_uring::{IoUring, opcode, types};
use ogee_common::sim;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::io::unix::AsyncFd;
use tokio::sync::oneshot;

/// Size of the submission queue. The completion queue is twice as large.
const RING_ENTRIES: u32 = 256;
/// Maximum parts in flight. Further reads use the pool.
const PARTS_MAX: usize = 512;
/// Maximum parts per read: `user_data` holds the read's id and one byte for the part.
const READ_PARTS_MAX: usize = 256;
/// Longer reads go to the pool.
const READ_BYTES_MAX: usize = 64 << 10;
/// Delay before retrying a submission for which the kernel had no memory.
const SUBMIT_PAUSE: Duration = Duration::from_millis(1);

/// A range of the buffer and the file position to fill it from.
#[derive(Debug, Clone)]
pub struct Part {
    /// The file.
    pub file: Arc<DataFile>,
    /// Byte offset in the file.
    pub offset: u64,
    /// Byte range in the buffer.
    pub range: Range<usize>,
}

/// The runtime shut down before the read completed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the runtime has ended")]
pub struct RuntimeEnded;

/// The reader of one process. Its first read binds it to the calling runtime.
#[derive(Debug, Default)]
pub struct ColdReads {
    ring: OnceLock<Option<ReadRing>>,
}

impl ColdReads {
    /// Fills the given parts of `buf`, which must not overlap. Returns the buffer and the error of
    /// each part that failed.
    pub async fn read(
        &self,
        buf: BytesMut,
        parts: Vec<Part>,
    ) -> Result<(BytesMut, Vec<(Range<usize>, DiskError)>), RuntimeEnded> {
        let bytes: usize = parts.iter().map(|part| part.range.len()).sum();
        let short = !parts.is_empty()
            && bytes <= READ_BYTES_MAX
            && parts.len() <= READ_PARTS_MAX
            && !sim::running();
        let ring = (short && !parts.iter().any(|part| part.file.has_faults())).then(|| self.ring());
        let (mut buf, parts) = match ring.flatten() {
            None => (buf, parts),
            Some(ring) => match ring.submit(buf, parts) {
                Ok(answer) => answer.await.map_err(|_| RuntimeEnded)?,
                Err(undone) => undone,
            },
        };
        if parts.is_empty() {
            return Ok((buf, vec![]));
        }
        let rest = sim::spawn_blocking(move || {
            let read = |part: Part| {
                let error = part.file.read_at(&mut buf[part.range.clone()], part.offset).err()?;
                Some((part.range, error))
            };
            let failed = parts.into_iter().filter_map(read).collect();
            (buf, failed)
        });
        rest.await.map_err(|_| RuntimeEnded)
    }

    fn ring(&self) -> Option<&ReadRing> {
        let make = || match ReadRing::new() {
            Ok(ring) => Some(ring),
            Err(error) => {
                tracing::warn!(target: "controlpath", %error, "io_uring refused: reads from the disk use threads");
                None
            }
        };
        self.ring.get_or_init(make).as_ref()
    }
}

/// A buffer with the parts that are not read yet.
type UnreadParts = (BytesMut, Vec<Part>);

struct PendingRead {
    buf: BytesMut,
    parts: Vec<Part>,
    /// Indexes of the parts that were not read in full.
    missing: Vec<usize>,
    /// Number of parts still in flight.
    open: usize,
    /// `None` after the watcher task has ended.
    done: Option<oneshot::Sender<UnreadParts>>,
}

struct ReadRingState {
    uring: IoUring,
    reads: HashMap<u64, PendingRead>,
    next: u64,
    /// Parts in flight across all reads.
    open: usize,
    /// The watcher task has ended.
    ended: bool,
}

/// The ring and the task that reaps its completions.
#[derive(Debug)]
struct ReadRing {
    core: Arc<Mutex<ReadRingState>>,
    watcher: tokio::task::AbortHandle,
}

impl std::fmt::Debug for ReadRingState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Core").field("open", &self.open).finish_non_exhaustive()
    }
}

impl ReadRing {
    fn new() -> io::Result<Self> {
        let (uring, event) = watched_uring(RING_ENTRIES)?;
        let state = ReadRingState { uring, reads: HashMap::new(), next: 0, open: 0, ended: false };
        let core = Arc::new(Mutex::new(state));
        let watcher = tokio::spawn(watch(WatcherGuard(Arc::clone(&core)), event)).abort_handle();
        Ok(Self { core, watcher })
    }

    /// Submits a read. The channel yields the parts left unread. `Err` means nothing was submitted.
    fn submit(
        &self,
        mut buf: BytesMut,
        parts: Vec<Part>,
    ) -> Result<oneshot::Receiver<UnreadParts>, UnreadParts> {
        let mut core = self.core.lock();
        if core.ended
            || core.open + parts.len() > PARTS_MAX
            || parts.iter().any(|part| part.range.end > buf.len())
        {
            return Err((buf, parts));
        }
        let (done, answer) = oneshot::channel();
        let id = core.next;
        core.next += 1;
        let entries: Vec<_> = (0..)
            .zip(&parts)
            .map(|(number, part)| entry(&mut buf, part, id << 8 | number))
            .collect();
        let open = parts.len();
        core.open += open;
        core.reads.insert(id, PendingRead { buf, parts, missing: vec![], open, done: Some(done) });
        for entry in &entries {
            loop {
                // SAFETY: the entry points into a heap buffer that `reads` now owns. That memory is
                // neither moved nor freed, and `reads` keeps the file open, until all parts have
                // completed.
                if unsafe { core.uring.submission().push(entry) }.is_ok() {
                    break;
                }
                core.flush();
            }
        }
        core.flush();
        // Reads that hit the page cache after all have already completed.
        core.reap();
        Ok(answer)
    }
}

fn entry(buf: &mut BytesMut, part: &Part, user_data: u64) -> io_uring::squeue::Entry {
    let into = &mut buf[part.range.clone()];
    let len = u32::try_from(into.len()).expect("short reads only");
    opcode::Read::new(types::Fd(part.file.raw_fd()), into.as_mut_ptr(), len)
        .offset(part.offset)
        .build()
        .user_data(user_data)
}

impl ReadRingState {
    /// Hands everything queued to the kernel.
    fn flush(&mut self) {
        while !self.uring.submission().is_empty() {
            if let Err(error) = self.uring.submit()
                && error.kind() != io::ErrorKind::Interrupted
            {
                // The kernel is out of memory or the completion queue is full. The entries stay
                // queued.
                tracing::warn!(target: "datapath", %error, "io_uring takes no reads now");
                self.reap();
                std::thread::sleep(SUBMIT_PAUSE);
            }
        }
    }

    fn reap(&mut self) {
        while let Some(answer) = self.uring.completion().next() {
            let id = answer.user_data() >> 8;
            let number = (answer.user_data() & 0xff) as usize;
            let Some(read) = self.reads.get_mut(&id) else { continue };
            let wanted = read.parts[number].range.len();
            if usize::try_from(answer.result()) != Ok(wanted) {
                read.missing.push(number);
            }
            read.open -= 1;
            self.open -= 1;
            if read.open == 0
                && let Some(read) = self.reads.remove(&id)
            {
                let missing =
                    read.missing.iter().map(|number| read.parts[*number].clone()).collect();
                // The caller may have stopped waiting.
                let _ = read.done.map(|done| done.send((read.buf, missing)));
            }
        }
    }
}

impl Drop for ReadRingState {
    fn drop(&mut self) {
        while self.open > 0 {
            if let Err(error) = self.uring.submit_and_wait(1)
                && error.kind() != io::ErrorKind::Interrupted
            {
                // The kernel may still write to the buffers, so leak them.
                return std::mem::forget(std::mem::take(&mut self.reads));
            }
            self.reap();
        }
    }
}

impl Drop for ReadRing {
    fn drop(&mut self) {
        self.watcher.abort();
    }
}

/// The watcher task's reference to the ring.
struct WatcherGuard(Arc<Mutex<ReadRingState>>);

impl Drop for WatcherGuard {
    fn drop(&mut self) {
        let mut core = self.0.lock();
        core.ended = true;
        // Fail all waiters, but keep the buffers until the kernel is done with them.
        core.reads.values_mut().for_each(|read| read.done = None);
    }
}

async fn watch(ring: WatcherGuard, event: AsyncFd<File>) {
    while signalled(&event).await.is_ok() {
        ring.0.lock().reap();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data_dir::DataDir;

    const PAGE: usize = 4096;

    /// A file whose pages hold their number, not in the page cache.
    fn cold(dir: &DataDir, name: &str, pages: u32) -> Arc<DataFile> {
        let file = dir.create_data(name).expect("create");
        for page in 0..pages {
            file.write_at(&page.to_le_bytes().repeat(PAGE / 4), u64::from(page) * PAGE as u64)
                .expect("write");
        }
        file.sync_data().expect("flush");
        evict(&file);
        Arc::new(file)
    }

    fn evict(file: &DataFile) {
        // SAFETY: posix_fadvise takes no pointers.
        let code = unsafe { libc::posix_fadvise(file.raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED) };
        assert_eq!(code, 0);
    }

    fn part(file: &Arc<DataFile>, page: u32, at: usize) -> Part {
        Part {
            file: Arc::clone(file),
            offset: u64::from(page) * PAGE as u64,
            range: at * PAGE..(at + 1) * PAGE,
        }
    }

    fn holds(buf: &[u8], at: usize, page: u32) -> bool {
        buf[at * PAGE..(at + 1) * PAGE].chunks(4).all(|word| word == page.to_le_bytes())
    }

    #[tokio::test]
    async fn many_reads_at_once_each_get_their_own() {
        let temp = tempfile::tempdir().expect("temp dir");
        let dir = DataDir::open(temp.path()).expect("open");
        let a = cold(&dir, "a", 512);
        let b = cold(&dir, "b", 512);
        let reads = Arc::new(ColdReads::default());
        let tasks: Vec<_> = (0..256u32)
            .map(|i| {
                let reads = Arc::clone(&reads);
                let parts = vec![part(&a, i * 2, 2), part(&b, 511 - i, 0)];
                tokio::spawn(async move {
                    let (buf, failed) =
                        reads.read(BytesMut::zeroed(3 * PAGE), parts).await.expect("read");
                    assert!(
                        failed.is_empty()
                            && holds(&buf, 2, i * 2)
                            && holds(&buf, 0, 511 - i)
                            && holds(&buf, 1, 0),
                        "{i}"
                    );
                })
            })
            .collect();
        for task in tasks {
            task.await.expect("read");
        }
        let ring = reads.ring.get().expect("made").as_ref().expect("this kernel has io_uring");
        let core = ring.core.lock();
        assert_eq!((core.open, core.reads.len()), (0, 0));
        assert!(core.next > 0, "and it was used");
    }

    #[tokio::test]
    async fn a_failed_part_is_reported_with_its_error() {
        let temp = tempfile::tempdir().expect("temp dir");
        let dir = DataDir::open(temp.path()).expect("open");
        let file = cold(&dir, "a", 4);
        let (buf, failed) = ColdReads::default()
            .read(BytesMut::zeroed(2 * PAGE), vec![part(&file, 3, 0), part(&file, 4, 1)])
            .await
            .expect("read");
        assert!(holds(&buf, 0, 3));
        let [(range, error)] = &failed[..] else { panic!("{failed:?}") };
        assert_eq!(
            (range, error.kind()),
            (&(PAGE..2 * PAGE), crate::DiskErrorKind::Corrupt),
            "beyond the end of the file"
        );
    }

    #[tokio::test]
    async fn long_reads_and_cancelled_reads_are_safe() {
        let temp = tempfile::tempdir().expect("temp dir");
        let dir = DataDir::open(temp.path()).expect("open");
        let file = cold(&dir, "a", 256);
        let reads = ColdReads::default();
        for round in 0..50 {
            evict(&file);
            let mut read =
                Box::pin(reads.read(BytesMut::zeroed(PAGE), vec![part(&file, round * 5, 0)]));
            // One poll submits; then the future is dropped.
            std::future::poll_fn(|cx| {
                let _ = read.as_mut().poll(cx);
                std::task::Poll::Ready(())
            })
            .await;
        }
        let all = Part { file: Arc::clone(&file), offset: 0, range: 0..256 * PAGE };
        let (buf, failed) =
            reads.read(BytesMut::zeroed(256 * PAGE), vec![all]).await.expect("read");
        assert!(
            failed.is_empty() && (0..256).all(|i| holds(&buf, i, u32::try_from(i).expect("small")))
        );
    }

    #[test]
    fn a_ring_whose_runtime_has_ended_is_used_no_more() {
        let temp = tempfile::tempdir().expect("temp dir");
        let dir = DataDir::open(temp.path()).expect("open");
        let file = cold(&dir, "a", 4);
        let reads = ColdReads::default();
        for page in 0..3 {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .expect("runtime");
            let read = reads.read(BytesMut::zeroed(PAGE), vec![part(&file, page, 0)]);
            let (buf, failed) = runtime.block_on(read).expect("read");
            assert!(failed.is_empty() && holds(&buf, 0, page));
        }
    }
}
