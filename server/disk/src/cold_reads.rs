//! [`ColdReads`] serves data file reads that miss the page cache, without waking a thread for each.
//!
//! Short reads and direct reads use one io_uring on the caller's tokio loop. The reads of one turn
//! of the loop reach the device together. Copying a long read from the page cache would stall the
//! loop, so that uses the blocking pool. So do all reads without io_uring, in a simulation, or on a
//! disk with a fault plan. A part that the ring does not read in full is retried on the pool,
//! through the page cache, which reports the error. ADR 0035 has the measurements.
//!
//! Invariant: the ring owns the buffer and the files from submission until every part has
//! completed, even if the caller stops waiting.
#![allow(unsafe_code)]

use crate::admission::CacheAdmission;
use crate::aligned::ALIGN;
use crate::data_file::DataFile;
use crate::error::DiskError;
use crate::io::{signalled, watched_uring};
use crate::running_io::IoGuard;
use io_uring::{IoUring, opcode, types};
use ogee_common::sim;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::ops::{DerefMut, Range};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::io::unix::AsyncFd;
use tokio::sync::{Notify, Semaphore, oneshot};

/// Size of the submission queue. The completion queue is twice as large.
const RING_ENTRIES: u32 = 512;
/// Maximum parts in flight. Further reads use the pool.
const PARTS_MAX: usize = 1024;
/// Maximum parts per read: `user_data` holds the read's id and one byte for the part.
const READ_PARTS_MAX: usize = 256;
/// The *miss score* estimates whether short reads are missing the page cache. It rises by one for
/// each miss and falls by this amount for each hit, so it stays high while fewer than a quarter of
/// the reads hit.
const HIT_SCORE: usize = 3;
/// From this miss score on, short reads may use direct IO. The score is capped at twice this value.
const COLD_SCORE: usize = 32;
/// A read of at least this many bytes is *long*. It may use direct IO, because it is fast enough
/// without the kernel's read-ahead.
const LONG_BYTES_MIN: usize = 256 << 10;
/// A long read with at least this many parts never fills the page cache, because each part would
/// start its own read-ahead. The chunk store soon rewrites such data in order, through the cache.
const SCATTERED_PARTS_MIN: usize = 32;
/// A read of at most this many bytes is *short*. Larger reads through the page cache run on the
/// blocking pool, because copying their data would stall the event loop.
const SHORT_BYTES_MAX: usize = 64 << 10;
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

/// How the parts of a read are best fetched.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadRoute {
    /// Try [`DataFile::read_nowait`] first, and pass only the parts that are not cached to
    /// [`ColdReads::read`].
    Cached,
    /// Read all parts with [`ColdReads::read`], through the page cache. They will probably miss it,
    /// and a miss in [`DataFile::read_nowait`] would reach the device as a separate request instead
    /// of in a batch.
    Batched,
    /// Read all parts with [`ColdReads::read`] and direct IO, bypassing the page cache. The buffer
    /// should be page-aligned.
    Direct,
}

/// Memory that a read fills. Every dereference must return the same memory.
pub trait ReadBuffer: DerefMut<Target = [u8]> + Send + 'static {}
impl<B: DerefMut<Target = [u8]> + Send + 'static> ReadBuffer for B {}

/// The reader of one process. Its first read binds it to the calling runtime.
#[derive(Debug)]
pub struct ColdReads<B> {
    ring: OnceLock<Option<ReadRing<B>>>,
    admission: Mutex<CacheAdmission>,
    /// Limits the parts of long reads in flight, so that the rest of the ring is left to short
    /// reads.
    long_parts: Semaphore,
}

impl<B> Default for ColdReads<B> {
    fn default() -> Self {
        let long_parts = Semaphore::new(READ_PARTS_MAX);
        Self { ring: OnceLock::new(), admission: Mutex::default(), long_parts }
    }
}

fn bytes_of(parts: &[Part]) -> usize {
    parts.iter().map(|part| part.range.len()).sum()
}

fn suits_ring(parts: &[Part]) -> bool {
    (1..=READ_PARTS_MAX).contains(&parts.len())
        && !sim::running()
        && !parts.iter().any(|part| part.file.has_faults())
}

impl<B: ReadBuffer> ColdReads<B> {
    /// Chooses the route for parts of whole pages, and counts the read. Never waits for the device.
    pub fn route(&self, parts: &[Part]) -> ReadRoute {
        match bytes_of(parts) {
            ..=SHORT_BYTES_MAX => {
                let ring = self.ring.get().and_then(Option::as_ref);
                match (ring.map_or(0, |ring| ring.core.lock().miss_score), parts) {
                    (0, _) => ReadRoute::Cached,
                    (COLD_SCORE.., [part]) if self.is_short_read_cold(part) => ReadRoute::Direct,
                    _ => ReadRoute::Batched,
                }
            }
            LONG_BYTES_MIN..
                if suits_ring(parts) && self.is_long_read_cold(parts) && self.ring().is_some() =>
            {
                ReadRoute::Direct
            }
            _ => ReadRoute::Cached,
        }
    }

    /// The route for data that is read once in order to move it. It prefers direct IO, because
    /// through the page cache each part would start a useless read-ahead.
    pub fn route_once(&self, parts: &[Part]) -> ReadRoute {
        let is_possible = suits_ring(parts)
            && parts.iter().all(|part| part.file.direct_fd().is_some())
            && self.ring().is_some();
        if is_possible { ReadRoute::Direct } else { ReadRoute::Cached }
    }

    fn is_short_read_cold(&self, Part { file, offset, range }: &Part) -> bool {
        let Some(fd) = file.direct_fd() else { return false };
        let is_cached = file.may_be_cached(*offset);
        !self.admission.lock().admits_short(fd, *offset..offset + range.len() as u64, is_cached)
    }

    /// Whether a long read should bypass the page cache, judged by one page of its longest part.
    fn is_long_read_cold(&self, parts: &[Part]) -> bool {
        let Some(part) = parts.iter().max_by_key(|part| part.range.len()) else { return false };
        let Some(fd) = part.file.direct_fd() else { return false };
        // Sample the page before a power-of-two boundary, so that overlapping reads with different
        // bounds mostly choose the same page.
        let len = part.range.len() as u64;
        let page = ((part.offset + len) >> len.ilog2() << len.ilog2()) - ALIGN as u64;
        let is_cached = part.file.may_be_cached(page);
        if parts.len() >= SCATTERED_PARTS_MIN {
            return !is_cached;
        }
        !self.admission.lock().admits_long((fd, page), is_cached)
    }

    /// Fills the given parts of `buf`, which must not overlap. Returns the buffer and the error of
    /// each part that failed.
    pub async fn read(
        &self,
        buf: B,
        parts: Vec<Part>,
        route: ReadRoute,
    ) -> Result<(B, Vec<(Range<usize>, DiskError)>), RuntimeEnded> {
        let is_direct = route == ReadRoute::Direct;
        let is_short = bytes_of(&parts) <= SHORT_BYTES_MAX;
        let uses_ring = suits_ring(&parts) && (is_direct || is_short);
        let (mut buf, parts) = match uses_ring.then(|| self.ring()).flatten() {
            None => (buf, parts),
            Some(ring) => {
                let count = u32::try_from(parts.len()).expect("it suits the ring");
                let _room =
                    if is_short { None } else { self.long_parts.acquire_many(count).await.ok() };
                match ring.submit(buf, parts, is_direct) {
                    Ok(answer) => answer.await.map_err(|_| RuntimeEnded)?,
                    Err(undone) => undone,
                }
            }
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

    fn ring(&self) -> Option<&ReadRing<B>> {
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
type UnreadParts<B> = (B, Vec<Part>);

struct PendingRead<B> {
    /// Boxed, so that its bytes never move.
    buf: Box<B>,
    parts: Vec<Part>,
    /// Indexes of the parts that were not read in full.
    missing: Vec<usize>,
    /// Number of parts still in flight.
    open: usize,
    /// Delivers the result to the caller. `None` after the task that collects completions has
    /// ended.
    done: Option<oneshot::Sender<UnreadParts<B>>>,
    _running: Option<IoGuard>,
}

struct ReadRingState<B> {
    uring: IoUring,
    reads: HashMap<u64, PendingRead<B>>,
    next: u64,
    /// Parts in flight across all reads.
    open: usize,
    /// The ids of the short reads that were queued in this iteration of the event loop, to be
    /// submitted together.
    batch: Vec<u64>,
    /// How often recent short reads have missed the page cache; see [`HIT_SCORE`].
    miss_score: usize,
    /// The watcher task has ended.
    ended: bool,
}

/// The ring and the task that submits its reads and reaps them.
#[derive(Debug)]
struct ReadRing<B> {
    core: Arc<Mutex<ReadRingState<B>>>,
    queued: Arc<Notify>,
    watcher: tokio::task::AbortHandle,
}

impl<B> std::fmt::Debug for ReadRingState<B> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Core").field("open", &self.open).finish_non_exhaustive()
    }
}

impl<B: ReadBuffer> ReadRing<B> {
    fn new() -> io::Result<Self> {
        let (uring, event) = watched_uring(RING_ENTRIES)?;
        let state = ReadRingState {
            uring,
            reads: HashMap::new(),
            next: 0,
            open: 0,
            batch: vec![],
            miss_score: 0,
            ended: false,
        };
        let core = Arc::new(Mutex::new(state));
        let queued = Arc::new(Notify::new());
        let watcher = tokio::spawn(watch(WatcherGuard(Arc::clone(&core)), event, queued.clone()));
        Ok(Self { core, queued, watcher: watcher.abort_handle() })
    }

    /// Queues a read. The channel yields the parts left unread. `Err` means nothing was queued.
    fn submit(
        &self,
        buf: B,
        parts: Vec<Part>,
        is_direct: bool,
    ) -> Result<oneshot::Receiver<UnreadParts<B>>, UnreadParts<B>> {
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
        core.batch.extend((bytes_of(&parts) <= SHORT_BYTES_MAX).then_some(id));
        let mut buf = Box::new(buf);
        let entries: Vec<_> = (0..)
            .zip(&parts)
            .map(|(number, part)| entry(&mut buf, part, is_direct, id << 8 | number))
            .collect();
        let open = parts.len();
        core.open += open;
        let _running = parts.first().map(|part| part.file.begin_read());
        let read = PendingRead { buf, parts, missing: vec![], open, done: Some(done), _running };
        core.reads.insert(id, read);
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
        // The watcher runs after the tasks that are ready now, which may add their reads.
        self.queued.notify_one();
        Ok(answer)
    }
}

fn entry(buf: &mut [u8], part: &Part, is_direct: bool, user_data: u64) -> io_uring::squeue::Entry {
    let into = &mut buf[part.range.clone()];
    let len = u32::try_from(into.len()).expect("a read is at most a chunk");
    let fd = part.file.direct_fd().filter(|_| is_direct).unwrap_or(part.file.raw_fd());
    opcode::Read::new(types::Fd(fd), into.as_mut_ptr(), len)
        .offset(part.offset)
        .build()
        .user_data(user_data)
}

impl<B> ReadRingState<B> {
    /// Submits the reads of one turn of the loop.
    fn submit_batch(&mut self) {
        self.flush();
        // Collect the reads that hit the page cache, which complete during submission. Any read
        // that is still pending afterwards counts as a miss.
        self.reap();
        for id in self.batch.drain(..) {
            self.miss_score = match self.reads.contains_key(&id) {
                true => (self.miss_score + 1).min(2 * COLD_SCORE),
                false => self.miss_score.saturating_sub(HIT_SCORE),
            };
        }
    }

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
                let _ = read.done.map(|done| done.send((*read.buf, missing)));
            }
        }
    }
}

impl<B> Drop for ReadRingState<B> {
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

impl<B> Drop for ReadRing<B> {
    fn drop(&mut self) {
        self.watcher.abort();
    }
}

/// The watcher task's reference to the ring.
struct WatcherGuard<B>(Arc<Mutex<ReadRingState<B>>>);

impl<B> Drop for WatcherGuard<B> {
    fn drop(&mut self) {
        let mut core = self.0.lock();
        core.ended = true;
        core.miss_score = 0;
        // Fail all waiters, but keep the buffers until the kernel is done with them.
        core.reads.values_mut().for_each(|read| read.done = None);
    }
}

async fn watch<B>(ring: WatcherGuard<B>, event: AsyncFd<File>, queued: Arc<Notify>) {
    loop {
        tokio::select! {
            biased;
            () = queued.notified() => {}
            signal = signalled(&event) => if signal.is_err() { return },
        }
        ring.0.lock().submit_batch();
    }
}

#[cfg(test)]
mod tests {
    use super::ReadRoute::{Batched, Cached, Direct};
    use super::*;
    use crate::AlignedBuf;
    use crate::data_dir::DataDir;
    use bytes::BytesMut;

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
        Arc::new(file.with_direct_io())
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
                        reads.read(BytesMut::zeroed(3 * PAGE), parts, Cached).await.expect("read");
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
            .read(BytesMut::zeroed(2 * PAGE), vec![part(&file, 3, 0), part(&file, 4, 1)], Cached)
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
            let mut read = Box::pin(reads.read(
                BytesMut::zeroed(PAGE),
                vec![part(&file, round * 5, 0)],
                Cached,
            ));
            // One poll submits; then the future is dropped.
            std::future::poll_fn(|cx| {
                let _ = read.as_mut().poll(cx);
                std::task::Poll::Ready(())
            })
            .await;
        }
        let all = Part { file: Arc::clone(&file), offset: 0, range: 0..256 * PAGE };
        let (buf, failed) =
            reads.read(BytesMut::zeroed(256 * PAGE), vec![all], Cached).await.expect("read");
        assert!(
            failed.is_empty() && (0..256).all(|i| holds(&buf, i, u32::try_from(i).expect("small")))
        );
    }

    fn aligned(pages: usize) -> AlignedBuf {
        let mut buf = AlignedBuf::with_capacity(pages * PAGE);
        buf.set_len(pages * PAGE);
        buf
    }

    #[tokio::test]
    async fn a_long_read_enters_the_page_cache_only_when_it_is_repeated() {
        let temp = tempfile::tempdir().expect("temp dir");
        let file = cold(&DataDir::open(temp.path()).expect("open"), "a", 64);
        let reads = ColdReads::default();
        let first = if file.direct_fd().is_some() { Direct } else { Cached };
        for route in [first, Cached, Cached] {
            let parts = vec![Part { file: Arc::clone(&file), offset: 0, range: 0..64 * PAGE }];
            assert_eq!(reads.route(&parts), route);
            let (buf, failed) = reads.read(aligned(64), parts, route).await.expect("read");
            assert!(failed.is_empty() && (0..64).all(|page| holds(&buf, page as usize, page)));
            assert_eq!(file.may_be_cached(63 * PAGE as u64), route == Cached);
        }
    }

    #[tokio::test]
    async fn scattered_or_moving_data_stays_out_of_the_page_cache() {
        let temp = tempfile::tempdir().expect("temp dir");
        let file = cold(&DataDir::open(temp.path()).expect("open"), "a", 128);
        let reads = ColdReads::default();
        let expected = if file.direct_fd().is_some() { Direct } else { Cached };
        let parts: Vec<_> = (0..64).map(|at| part(&file, 2 * at, at as usize)).collect();
        for _ in 0..3 {
            assert_eq!(reads.route(&parts), expected);
            reads.read(aligned(64), parts.clone(), expected).await.expect("read");
        }
        let few = &parts[..4];
        assert_eq!((reads.route(few), reads.route_once(few)), (Cached, expected));
        file.read_at(&mut vec![0; 128 * PAGE], 0).expect("read");
        assert_eq!(reads.route(&parts), Cached, "data that is cached is served from there");
    }

    #[tokio::test]
    async fn direct_reads_see_dirty_pages_and_take_any_buffer_and_many_parts() {
        let temp = tempfile::tempdir().expect("temp dir");
        let file = cold(&DataDir::open(temp.path()).expect("open"), "a", 255);
        file.reserve(255 * PAGE as u64, PAGE as u64).expect("reserve");
        file.write_at(&[9; 2 * PAGE], 254 * PAGE as u64).expect("over old data, and over none");
        let reads = Arc::new(ColdReads::default());
        let mut tasks = tokio::task::JoinSet::new();
        for skew in [0, 0, 0, 0, 0, 1] {
            let mut parts: Vec<_> = (0..256).map(|at| part(&file, 255 - at, at as usize)).collect();
            parts.iter_mut().for_each(|p| p.range = p.range.start + skew..p.range.end + skew);
            let reads = Arc::clone(&reads);
            tasks.spawn(async move {
                let (buf, failed) = reads.read(aligned(257), parts, Direct).await.expect("read");
                assert!(failed.is_empty() && buf[skew..][..2 * PAGE] == [9; 2 * PAGE]);
                assert!((2..256).all(|at| holds(&buf[skew..], at as usize, 255 - at)));
            });
        }
        tasks.join_all().await;
    }

    #[tokio::test]
    async fn short_reads_are_batched_while_they_have_to_wait() {
        // Unlike a fast disk, an empty pipe is sure to make a read wait.
        let (from, mut to) = io::pipe().expect("a pipe");
        let from = std::os::fd::OwnedFd::from(from).into();
        let file = Arc::new(DataFile::new(from, "pipe".into(), None, Arc::default()));
        let parts = vec![part(&file, 0, 0)];
        let reads = ColdReads::default();
        assert_eq!(reads.route(&parts), Cached);
        let ring = reads.ring().expect("this kernel has io_uring");
        let waiting = [(); 3].map(|()| ring.submit(aligned(1), parts.clone(), false));
        let queued = ring.core.lock().uring.submission().len();
        ring.core.lock().submit_batch();
        for answer in waiting {
            io::Write::write_all(&mut to, &[0; PAGE]).expect("write");
            drop(answer);
        }
        assert_eq!((queued, reads.route(&parts)), (3, Batched));

        let temp = tempfile::tempdir().expect("temp dir");
        let file = cold(&DataDir::open(temp.path()).expect("open"), "a", 1);
        // Only a whole page of the kernel counts as cached, and that can have up to 64 KiB.
        file.write_at(&vec![1; 64 << 10], 0).expect("it is cached");
        reads.read(aligned(1), vec![part(&file, 0, 0)], Batched).await.expect("read");
        assert_eq!(reads.route(&parts), Cached);

        ring.core.lock().miss_score = COLD_SCORE;
        file.set_size(1 << 20).expect("size");
        let first = if file.direct_fd().is_some() { Direct } else { Batched };
        let routes = [0, 200, 200].map(|page| reads.route(&[part(&file, page, 0)]));
        assert_eq!(routes, [Batched, first, Batched], "cached, cold, repeated");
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
            let read = reads.read(BytesMut::zeroed(PAGE), vec![part(&file, page, 0)], Cached);
            let (buf, failed) = runtime.block_on(read).expect("read");
            assert!(failed.is_empty() && holds(&buf, 0, page));
        }
    }
}
