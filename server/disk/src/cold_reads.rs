//! [`ColdReads`]: reads of data files that the page cache does not hold, without waking a thread
//! for each.
//!
//! Short reads go through one io_uring on the caller's tokio loop; the kernel copies a page there
//! when the device has answered. Long ones, whose copy would hold up the loop, go to the blocking
//! pool, and so does everything where there is no io_uring, in a simulation, and on a disk with
//! planned faults. Invariant: buffer and files belong to the ring from the submission until the
//! kernel has answered for every part, whoever gives up waiting. What the ring does not read in
//! full is read again on the pool, which then says why.
#![allow(unsafe_code)]

use crate::data_file::DataFile;
use crate::error::DiskError;
use crate::io::{rung, watched_uring};
use bytes::BytesMut;
use io_uring::{IoUring, opcode, types};
use ogee_common::sim;
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;
use tokio::io::unix::AsyncFd;
use tokio::sync::oneshot;

/// Places of the submission queue; the completion queue has twice as many.
const RING_ENTRIES: u32 = 256;
/// Parts that are under way at once; what comes beyond goes to the pool.
const PARTS_MAX: usize = 512;
/// Parts of one read: its number and theirs, a byte, come back with each answer.
const READ_PARTS_MAX: usize = 256;
/// Longer reads go to the pool.
const READ_BYTES_MAX: usize = 64 << 10;
/// Pause before a submission that the kernel had no memory for is tried again.
const SUBMIT_PAUSE: Duration = Duration::from_millis(1);

/// A range of the buffer and where its bytes are.
#[derive(Debug, Clone)]
pub struct Part {
    /// The file.
    pub file: Arc<DataFile>,
    /// Where in the file, bytes.
    pub offset: u64,
    /// Where in the buffer, bytes.
    pub range: Range<usize>,
}

/// The runtime that the read was waited for on has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the runtime has ended")]
pub struct Ended;

/// The reads of one process. The first one binds it to the runtime that it is called on.
#[derive(Debug, Default)]
pub struct ColdReads {
    ring: OnceLock<Option<Ring>>,
}

impl ColdReads {
    /// Fills the parts of `buf`, which do not overlap. Gives the buffer back, and the parts that
    /// could not be read, with the reason.
    ///
    /// # Errors
    /// [`Ended`].
    pub async fn read(
        &self,
        buf: BytesMut,
        parts: Vec<Part>,
    ) -> Result<(BytesMut, Vec<(Range<usize>, DiskError)>), Ended> {
        let bytes: usize = parts.iter().map(|part| part.range.len()).sum();
        let short = !parts.is_empty()
            && bytes <= READ_BYTES_MAX
            && parts.len() <= READ_PARTS_MAX
            && !sim::running();
        let ring = if short && !parts.iter().any(|part| part.file.has_faults()) {
            self.ring()
        } else {
            None
        };
        let (mut buf, parts) = match ring {
            None => (buf, parts),
            Some(ring) => match ring.submit(buf, parts) {
                Ok(answer) => answer.await.map_err(|_| Ended)?,
                Err(undone) => undone,
            },
        };
        if parts.is_empty() {
            return Ok((buf, vec![]));
        }
        let rest = sim::spawn_blocking(move || {
            let read = |part: Part| {
                Some((
                    part.range.clone(),
                    part.file.read_at(&mut buf[part.range], part.offset).err()?,
                ))
            };
            let failed = parts.into_iter().filter_map(read).collect();
            (buf, failed)
        });
        rest.await.map_err(|_| Ended)
    }

    fn ring(&self) -> Option<&Ring> {
        let make = || match Ring::new() {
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
type Undone = (BytesMut, Vec<Part>);

/// A read under way.
struct Read {
    buf: BytesMut,
    parts: Vec<Part>,
    /// Numbers of parts that were not read in full.
    missing: Vec<usize>,
    /// Parts that the kernel has not answered for.
    open: usize,
    /// `None` when nobody is told any more.
    done: Option<oneshot::Sender<Undone>>,
}

struct Core {
    uring: IoUring,
    reads: HashMap<u64, Read>,
    next: u64,
    /// Parts under way, of all reads.
    open: usize,
    /// Nobody watches for answers any more.
    ended: bool,
}

/// The ring, and the task that watches for its answers.
#[derive(Debug)]
struct Ring {
    core: Arc<Mutex<Core>>,
    watcher: tokio::task::AbortHandle,
}

impl std::fmt::Debug for Core {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Core").field("open", &self.open).finish_non_exhaustive()
    }
}

fn lock(core: &Mutex<Core>) -> MutexGuard<'_, Core> {
    core.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Ring {
    fn new() -> io::Result<Self> {
        let (uring, event) = watched_uring(RING_ENTRIES)?;
        let core = Arc::new(Mutex::new(Core {
            uring,
            reads: HashMap::new(),
            next: 0,
            open: 0,
            ended: false,
        }));
        let watcher = tokio::spawn(watch(Watched(Arc::clone(&core)), event)).abort_handle();
        Ok(Self { core, watcher })
    }

    /// Gives a read to the kernel; what comes out of the channel is not read yet. `Err`: all of it.
    fn submit(
        &self,
        mut buf: BytesMut,
        parts: Vec<Part>,
    ) -> Result<oneshot::Receiver<Undone>, Undone> {
        let mut core = lock(&self.core);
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
        core.reads.insert(id, Read { buf, parts, missing: vec![], open, done: Some(done) });
        for entry in &entries {
            loop {
                // SAFETY: the entry points into the heap memory of a buffer that `reads` now owns
                // and that is neither moved nor freed before all its parts were answered for, and
                // names a file that `reads` keeps open as long.
                if unsafe { core.uring.submission().push(entry) }.is_ok() {
                    break;
                }
                core.flush();
            }
        }
        core.flush();
        // What was in memory after all is there at once.
        core.reap();
        Ok(answer)
    }
}

/// The kernel's order for one part.
fn entry(buf: &mut BytesMut, part: &Part, user_data: u64) -> io_uring::squeue::Entry {
    let into = &mut buf[part.range.clone()];
    let len = u32::try_from(into.len()).expect("short reads only");
    opcode::Read::new(types::Fd(part.file.raw_fd()), into.as_mut_ptr(), len)
        .offset(part.offset)
        .build()
        .user_data(user_data)
}

impl Core {
    /// Hands everything queued to the kernel.
    fn flush(&mut self) {
        while !self.uring.submission().is_empty() {
            if let Err(error) = self.uring.submit()
                && error.kind() != io::ErrorKind::Interrupted
            {
                // It has no memory now, or wants its answers taken first. The orders stay in the
                // queue.
                tracing::warn!(target: "datapath", %error, "io_uring takes no reads now");
                self.reap();
                std::thread::sleep(SUBMIT_PAUSE);
            }
        }
    }

    /// Takes the kernel's answers.
    fn reap(&mut self) {
        while let Some(answer) = self.uring.completion().next() {
            let (id, number) = (answer.user_data() >> 8, (answer.user_data() & 0xff) as usize);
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
                // Whoever waited for it may have gone.
                let _ = read.done.map(|done| done.send((read.buf, missing)));
            }
        }
    }
}

impl Drop for Core {
    fn drop(&mut self) {
        while self.open > 0 {
            if let Err(error) = self.uring.submit_and_wait(1)
                && error.kind() != io::ErrorKind::Interrupted
            {
                // The kernel may still write to the memory and cannot be asked: it is leaked rather
                // than freed.
                return std::mem::forget(std::mem::take(&mut self.reads));
            }
            self.reap();
        }
    }
}

impl Drop for Ring {
    fn drop(&mut self) {
        self.watcher.abort();
    }
}

/// The watcher's hold on the ring.
struct Watched(Arc<Mutex<Core>>);

impl Drop for Watched {
    fn drop(&mut self) {
        let mut core = lock(&self.0);
        core.ended = true;
        // The buffers stay until the kernel has let go of them; who waits hears that no answer
        // comes.
        core.reads.values_mut().for_each(|read| read.done = None);
    }
}

/// Takes answers as they come.
async fn watch(ring: Watched, event: AsyncFd<File>) {
    loop {
        if rung(&event).await.is_err() {
            return;
        }
        lock(&ring.0).reap();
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
        let (a, b) = (cold(&dir, "a", 512), cold(&dir, "b", 512));
        let reads = Arc::new(ColdReads::default());
        let tasks: Vec<_> = (0..256u32)
            .map(|i| {
                let (reads, parts) =
                    (Arc::clone(&reads), vec![part(&a, i * 2, 2), part(&b, 511 - i, 0)]);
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
        let core = lock(&ring.core);
        assert_eq!((core.open, core.reads.len()), (0, 0));
        assert!(core.next > 0, "and it was used");
    }

    #[tokio::test]
    async fn what_cannot_be_read_is_told_with_its_reason() {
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
    async fn long_reads_and_reads_nobody_waits_for_are_safe() {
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
