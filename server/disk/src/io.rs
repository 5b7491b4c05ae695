//! System calls that std does not offer, and the log's io_uring.
//!
//! Invariant: memory passed to the kernel outlives the operation. The ring therefore owns the
//! buffer of the write in flight, and dropping the ring waits for that write. The ring supports
//! only one write in flight, which is all the log needs.
#![allow(unsafe_code)]

use crate::aligned::AlignedBuf;
use io_uring::{IoUring, opcode, types};
use rustix::event::{EventfdFlags, eventfd};
use rustix::fs::{FallocateFlags, fallocate};
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

fn offset_of(value: u64) -> io::Result<libc::off64_t> {
    libc::off64_t::try_from(value).map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))
}

/// Frees the blocks of `[offset, offset + len)`; the range then reads as zeros and the file keeps
/// its size.
pub(crate) fn punch_hole(file: &File, offset: u64, len: u64) -> io::Result<()> {
    Ok(fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, len)?)
}

/// Starts writeback of the dirty pages in a range. Does not wait or make them durable.
pub(crate) fn start_writeback(file: &File, offset: u64, len: u64) -> io::Result<()> {
    sync_range(file, offset, len, libc::SYNC_FILE_RANGE_WRITE)
}

/// Like [`start_writeback`], but waits for the device. An error that this returns is not reported
/// again by the next flush of `file`.
pub(crate) fn write_back(file: &File, offset: u64, len: u64) -> io::Result<()> {
    sync_range(file, offset, len, libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER)
}

fn sync_range(file: &File, offset: u64, len: u64, flags: libc::c_uint) -> io::Result<()> {
    // SAFETY: sync_file_range takes no pointers; the descriptor is open for the life of `file`.
    let rc = unsafe {
        libc::sync_file_range(file.as_raw_fd(), offset_of(offset)?, offset_of(len)?, flags)
    };
    if rc == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Advises the kernel to drop the clean cached pages of a range. The content stays the same.
pub(crate) fn drop_cached(file: &File, offset: u64, len: u64) {
    if let (Ok(offset), Ok(len @ 1..)) = (offset_of(offset), offset_of(len)) {
        // SAFETY: posix_fadvise takes no pointers; the descriptor is open for the life of `file`.
        unsafe { libc::posix_fadvise64(file.as_raw_fd(), offset, len, libc::POSIX_FADV_DONTNEED) };
    }
}

/// Returns the whole pages inside `memory` to the kernel. Their content is unspecified afterwards.
/// Call it before you free a large buffer: the allocator may keep it resident permanently.
pub fn release_pages(memory: &mut [u8]) {
    advise(memory, libc::MADV_DONTNEED);
}

/// Asks the kernel to back `memory` with transparent huge pages, or no longer. It may refuse.
pub(crate) fn want_huge_pages(memory: &mut [u8], is_wanted: bool) {
    advise(memory, if is_wanted { libc::MADV_HUGEPAGE } else { libc::MADV_NOHUGEPAGE });
}

/// The size of the kernel's pages: 4 KiB on x86-64, and 4, 16 or 64 KiB on arm64.
fn kernel_page_bytes() -> usize {
    // SAFETY: sysconf takes no pointers.
    let bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
    usize::try_from(bytes).expect("Linux always reports its page size")
}

/// The size of the largest folio that the page cache can have: 2, 32 or 128 MiB with pages of 4, 16
/// or 64 KiB.
#[must_use]
pub fn largest_folio_bytes() -> usize {
    // Linux's MAX_PAGECACHE_ORDER: as many pages as one page table maps, but at most 2,048.
    let page = kernel_page_bytes();
    page * (page / size_of::<u64>()).min(2048)
}

/// Calls madvise for the whole pages inside `memory`. `advice` must leave them accessible.
fn advise(memory: &mut [u8], advice: libc::c_int) {
    let page = kernel_page_bytes();
    let before = memory.as_ptr().addr().wrapping_neg() % page;
    let Some(rest) = memory.get_mut(before..) else { return };
    // SAFETY: the range is whole pages inside `memory`, which is borrowed exclusively. They stay
    // mapped, so the call is at most like a write of other bytes.
    unsafe { libc::madvise(rest.as_mut_ptr().cast(), rest.len() / page * page, advice) };
}

/// Tells which pages of a file are cached. Unlike a read with `RWF_NOWAIT`, it starts no IO.
///
/// It is a memory mapping that is never accessed, so it uses address space but no memory.
/// (`cachestat` would be simpler, but needs Linux 6.5.)
#[derive(Debug)]
pub(crate) struct CacheProbe {
    address: usize,
    len: usize,
}

impl CacheProbe {
    /// Covers the first `bytes` of the file, even if it is still shorter.
    pub(crate) fn new(file: &File, bytes: u64) -> Option<Self> {
        let len = usize::try_from(bytes).ok()?;
        let anywhere = std::ptr::null_mut();
        // SAFETY: the kernel chooses addresses that are free.
        let map = unsafe {
            libc::mmap(anywhere, len, libc::PROT_NONE, libc::MAP_PRIVATE, file.as_raw_fd(), 0)
        };
        (map != libc::MAP_FAILED).then(|| Self { address: map.addr(), len })
    }

    /// Whether the page cache holds the byte at `offset`. `None` if the kernel does not tell.
    pub(crate) fn is_cached(&self, offset: u64) -> Option<bool> {
        let offset = usize::try_from(offset).ok().filter(|offset| *offset < self.len)?;
        let page = kernel_page_bytes();
        let start = std::ptr::without_provenance_mut(self.address + offset / page * page);
        let mut state = 0;
        // SAFETY: for one page, mincore writes one byte.
        let rc = unsafe { libc::mincore(start, 1, &raw mut state) };
        (rc == 0).then_some(state & 1 == 1)
    }
}

impl Drop for CacheProbe {
    fn drop(&mut self) {
        // SAFETY: the mapping is ours, and nothing points into it.
        unsafe { libc::munmap(std::ptr::without_provenance_mut(self.address), self.len) };
    }
}

/// Creates an io_uring and registers its completion eventfd with the calling tokio runtime.
pub(crate) fn watched_uring(entries: u32) -> io::Result<(IoUring, AsyncFd<File>)> {
    let ring = IoUring::new(entries)?;
    let event = File::from(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?);
    ring.submitter().register_eventfd(event.as_raw_fd())?;
    // SAFETY: the `File` owns a valid descriptor that is neither replaced nor closed while
    // `AsyncFd` owns it.
    let event = unsafe { AsyncFd::register_with_interest(event, Interest::READABLE) }?;
    Ok((ring, event))
}

/// Waits for the eventfd. Later completions signal it again; the caller must reap the earlier ones.
/// Its counter is never read, because tokio's edge-triggered epoll reports every signal anyway.
pub(crate) async fn signalled(event: &AsyncFd<File>) -> io::Result<()> {
    event.readable().await?.clear_ready();
    Ok(())
}

/// One io_uring with an eventfd that tokio watches. Takes one write at a time.
pub(crate) struct LogRing {
    ring: IoUring,
    event: AsyncFd<File>,
    /// The buffer the kernel may be reading from. `Some` while a write is in flight.
    in_flight: Option<AlignedBuf>,
}

impl LogRing {
    /// Sets up a ring; must be called inside a tokio runtime with IO enabled.
    pub(crate) fn new() -> io::Result<Self> {
        let (ring, event) = watched_uring(4)?;
        Ok(Self { ring, event, in_flight: None })
    }

    /// Writes `buf` durably (`RWF_DSYNC`) at `offset`. Returns the bytes written and the buffer.
    ///
    /// Not cancellation-safe: if the future is dropped, the write may or may not happen. The ring
    /// keeps the buffer and waits for the kernel in the next call or on drop.
    pub(crate) async fn write(
        &mut self,
        file: &File,
        offset: u64,
        buf: AlignedBuf,
    ) -> (io::Result<usize>, AlignedBuf) {
        self.drain();
        let Ok(len) = u32::try_from(buf.len()) else {
            return (Err(io::ErrorKind::InvalidInput.into()), buf);
        };
        let entry = opcode::Write::new(types::Fd(file.as_raw_fd()), buf.as_ptr(), len)
            .offset(offset)
            .rw_flags(libc::RWF_DSYNC)
            .build();
        self.in_flight = Some(buf);
        // SAFETY: the entry points into the heap memory of the buffer that `in_flight` now owns; it
        // is neither moved nor freed before its completion was seen, here or in `drain`. The kernel
        // holds its own reference to the file.
        let pushed = unsafe { self.ring.submission().push(&entry) };
        let submitted = match pushed {
            Ok(()) => self.ring.submit().map(|_| ()),
            Err(_) => Err(io::Error::other("submission queue is full")),
        };
        let result = match submitted {
            Ok(()) => self.completion().await,
            // The kernel may already be using the buffer, so the ring keeps it and the caller gets
            // an empty one. The caller stops the log after this error.
            Err(e) => return (Err(e), AlignedBuf::default()),
        };
        match (result, self.in_flight.take()) {
            (Ok(rc), Some(buf)) if rc >= 0 => (Ok(usize::try_from(rc).unwrap_or(0)), buf),
            (Ok(rc), Some(buf)) => (Err(io::Error::from_raw_os_error(-rc)), buf),
            (Err(e), buf) => {
                self.in_flight = buf;
                (Err(e), AlignedBuf::default())
            }
            (Ok(_), None) => {
                (Err(io::Error::other("completion without a write")), AlignedBuf::default())
            }
        }
    }

    async fn completion(&mut self) -> io::Result<i32> {
        loop {
            if let Some(done) = self.ring.completion().next() {
                return Ok(done.result());
            }
            signalled(&self.event).await?;
        }
    }

    /// Waits for a write that was abandoned, so that its buffer may be freed.
    fn drain(&mut self) {
        while self.in_flight.is_some() {
            if self.ring.completion().next().is_some() {
                self.in_flight = None;
            } else if let Err(e) = self.ring.submit_and_wait(1)
                && e.kind() != io::ErrorKind::Interrupted
            {
                // The kernel may still use the buffer, so leak it.
                std::mem::forget(self.in_flight.take());
            }
        }
    }
}

impl Drop for LogRing {
    fn drop(&mut self) {
        self.drain();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::FileExt as _;
    use std::os::unix::fs::OpenOptionsExt as _;

    #[test]
    fn only_whole_pages_inside_the_memory_are_released() {
        let mut memory = vec![1u8; 1 << 20];
        let start = memory.as_ptr().align_offset(1 << 16) + 1;
        for len in [0, 1, 4095, 4096] {
            release_pages(&mut memory[start..][..len]);
        }
        assert!(!memory.contains(&0));
        let end = start + (512 << 10) - 2;
        release_pages(&mut memory[start..end]);
        assert!(!memory[..=start].contains(&0) && !memory[end - 1..].contains(&0));
        assert_eq!(memory[start + (256 << 10)], 0);
    }

    fn direct_file(pages: usize) -> (tempfile::TempDir, File) {
        let temp = tempfile::tempdir().expect("temp dir");
        let path = temp.path().join("x");
        std::fs::write(&path, vec![0u8; pages * crate::ALIGN]).expect("create");
        let file = std::fs::OpenOptions::new()
            .read(true)
            .write(true)
            .custom_flags(libc::O_DIRECT)
            .open(&path);
        (temp, file.expect("direct IO"))
    }

    fn page(fill: u8, pages: usize) -> AlignedBuf {
        let mut buf = AlignedBuf::with_capacity(pages * crate::ALIGN);
        buf.extend(&vec![fill; pages * crate::ALIGN]);
        buf
    }

    #[tokio::test]
    async fn the_ring_writes_and_reports_errors() {
        let (_temp, file) = direct_file(8);
        let mut ring = LogRing::new().expect("ring");
        for i in 0..8u8 {
            let (result, buf) = ring.write(&file, u64::from(i) * 4096, page(i + 1, 1)).await;
            assert_eq!(result.expect("write"), 4096);
            assert_eq!(buf[..], [i + 1; 4096]);
        }
        let mut found = page(0, 8);
        file.read_exact_at(&mut found, 0).expect("read");
        assert!((0..8u8).all(|i| found[usize::from(i) * 4096..][..4096] == [i + 1; 4096]));
        let read_only = File::open(_temp.path().join("x")).expect("open");
        let (result, buf) = ring.write(&read_only, 0, page(9, 1)).await;
        assert_eq!(result.expect_err("not writable").raw_os_error(), Some(libc::EBADF));
        assert_eq!(buf.len(), 4096, "the buffer comes back from a failed write");
    }

    #[tokio::test]
    async fn an_abandoned_write_is_waited_for() {
        let (_temp, file) = direct_file(256);
        let mut ring = LogRing::new().expect("ring");
        for fill in 1..20u8 {
            {
                let mut write = std::pin::pin!(ring.write(&file, 0, page(fill, 256)));
                // One poll submits; then the future is dropped.
                std::future::poll_fn(|cx| {
                    let _ = write.as_mut().poll(cx);
                    std::task::Poll::Ready(())
                })
                .await;
            }
            // The next write must not consume the completion of the abandoned one.
            let (result, _) = ring.write(&file, 4096, page(fill + 100, 1)).await;
            assert_eq!(result.expect("write"), 4096);
            let mut found = page(0, 3);
            file.read_exact_at(&mut found, 0).expect("read");
            assert_eq!((found[0], found[4096], found[8192]), (fill, fill + 100, fill));
        }
        {
            let mut write = std::pin::pin!(ring.write(&file, 0, page(77, 256)));
            std::future::poll_fn(|cx| {
                let _ = write.as_mut().poll(cx);
                std::task::Poll::Ready(())
            })
            .await;
        }
        drop(ring);
        let mut found = page(0, 256);
        file.read_exact_at(&mut found, 0).expect("read");
        assert!(found.iter().all(|b| *b == 77), "dropping the ring waits for the kernel");
    }
}
