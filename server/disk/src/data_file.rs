//! [`DataFile`]: a large file of data blocks.
//!
//! Writes go to the page cache and are durable only after [`DataFile::sync_data`]. Until then the
//! caller must keep the log entries that replay them. Every function except
//! [`DataFile::read_nowait`] may block. Locking and checksums are up to the chunk store.

use crate::aligned::{ALIGN, AlignedBuf};
use crate::error::{DiskError, Result};
use crate::fault::{self, DiskOp, Faults};
use crate::io::{CacheProbe, largest_folio_bytes};
use crate::running_io::{IoGuard, RunningIo};
use ogee_common::limits::HUGE_PAGE_BYTES;
use rustix::fs::{FallocateFlags, FsWord, fallocate, fstatfs};
use rustix::io::{ReadWriteFlags, preadv2};
use std::fs::{File, OpenOptions};
use std::io::ErrorKind::{InvalidInput, Unsupported, WouldBlock};
use std::io::{self, IoSliceMut};
use std::os::fd::{AsRawFd as _, RawFd};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// Writes are split at multiples of this many bytes. ext4 makes a page cache folio as large as the
/// write that creates it, and every later write walks all blocks of its folio. A 4 KiB write costs
/// 20 us in a 1 MiB folio and 5 us in a 64 KiB folio.
const WRITE_STEP: u64 = 64 << 10;
/// The page cache can be queried for this many bytes at the start of a file, which covers a full
/// block file. Data beyond this limit would always be read through the page cache.
const PROBED_BYTES: u64 = 1 << 40;

/// IO counters for the data files of a directory since it was opened.
#[derive(Debug, Default)]
pub struct DataCounters {
    /// Bytes written, durable or not.
    pub written_bytes: AtomicU64,
    /// The part of `written_bytes` that was written with direct IO.
    pub direct_bytes: AtomicU64,
    /// Calls that made a file durable.
    pub syncs: AtomicU64,
    /// Reads that may be waiting for the device.
    pub running_reads: RunningIo,
    /// Writes and flushes that may be waiting for the device.
    pub running_writes: RunningIo,
}

/// An open data file.
#[derive(Debug)]
pub struct DataFile {
    file: File,
    /// A second handle for direct IO, because `O_DIRECT` applies to a whole handle.
    direct: Option<File>,
    probe: OnceLock<Option<CacheProbe>>,
    path: PathBuf,
    faults: Faults,
    counters: Arc<DataCounters>,
}

impl DataFile {
    pub(crate) const fn new(
        file: File,
        path: PathBuf,
        faults: Faults,
        counters: Arc<DataCounters>,
    ) -> Self {
        Self { file, direct: None, probe: OnceLock::new(), path, faults, counters }
    }

    /// Lets [`DataFile::write_direct`] and [`crate::ColdReads`] bypass the page cache, if the file
    /// system is ext4 or XFS with blocks of at most a page. These keep their page cache consistent
    /// with direct IO: they write a dirty range back first, and drop a range that was overwritten.
    #[must_use]
    pub fn with_direct_io(self) -> Self {
        const EXT4_AND_XFS: [FsWord; 2] = [0xEF53, 0x5846_5342];
        let is_suitable = fstatfs(&self.file)
            .is_ok_and(|found| found.f_bsize <= 4096 && EXT4_AND_XFS.contains(&found.f_type));
        let direct = self.open_direct(File::options().read(true).write(true));
        Self { direct: direct.filter(|_| is_suitable), ..self }
    }

    fn open_direct(&self, options: &mut OpenOptions) -> Option<File> {
        let own = options.custom_flags(libc::O_DIRECT).open(&self.path);
        own.ok().filter(|_| self.has_its_name())
    }

    /// Like [`DataFile::raw_fd`], for direct reads.
    pub(crate) fn direct_fd(&self) -> Option<RawFd> {
        self.direct.as_ref().map(File::as_raw_fd)
    }

    /// Whether the page cache holds the byte at `offset`. Also true if the kernel does not tell.
    ///
    /// If the kernel's pages are larger than the file system's blocks, this is false for a page
    /// that holds only some written blocks (`findings/linux-mincore-partly-written-page.sh`). A
    /// read may then use direct IO, which is slower but still sees those blocks.
    pub(crate) fn may_be_cached(&self, offset: u64) -> bool {
        let probe = self.probe.get_or_init(|| CacheProbe::new(&self.file, PROBED_BYTES));
        probe.as_ref().and_then(|probe| probe.is_cached(offset)).unwrap_or(true)
    }

    /// The descriptor, valid only until the file is dropped.
    pub(crate) fn raw_fd(&self) -> RawFd {
        self.file.as_raw_fd()
    }

    pub(crate) fn begin_read(&self) -> IoGuard {
        self.counters.running_reads.begin()
    }

    pub(crate) const fn has_faults(&self) -> bool {
        self.faults.is_some()
    }

    fn fail(&self, op: &'static str) -> impl Fn(io::Error) -> DiskError + '_ {
        move |e| DiskError::new(op, &self.path, e)
    }

    /// Fills `buf` from byte `offset`. Holes read as zeros. Fails with `Corrupt` beyond the end of
    /// the file, or with `Io`.
    pub fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<()> {
        let op = "read data file";
        let _running = self.begin_read();
        fault::check(&self.faults, DiskOp::Read, op, &self.path)?;
        if let Some(device) = fault::device(&self.faults) {
            device.read_buffered(&self.path, offset, buf.len() as u64).map_err(self.fail(op))?;
        }
        self.file.read_exact_at(buf, offset).map_err(self.fail(op))
    }

    /// Like [`DataFile::read_at`], but with direct IO if the file system allows that. `offset` and
    /// the length should be multiples of 4 KiB. The page cache fails a whole folio for one bad
    /// sector, so only this can tell which pages are still readable.
    pub fn read_direct(&self, buf: &mut [u8], offset: u64) -> Result<()> {
        let op = "read data file";
        let _running = self.begin_read();
        fault::check(&self.faults, DiskOp::Read, op, &self.path)?;
        if let Some(device) = fault::device(&self.faults) {
            device.read_direct(&self.path, offset, buf.len() as u64).map_err(self.fail(op))?;
        }
        if let Some(own) = self.open_direct(File::options().read(true)) {
            let mut aligned = AlignedBuf::with_capacity(buf.len());
            aligned.set_len(buf.len());
            match own.read_exact_at(&mut aligned, offset) {
                // The kernel rejects the direct read if the device or file system has blocks larger
                // than 4 KiB. Fall back to a buffered read.
                Err(e) if e.kind() == InvalidInput => {}
                read => return read.map(|()| buf.copy_from_slice(&aligned)).map_err(self.fail(op)),
            }
        }
        self.file.read_exact_at(buf, offset).map_err(self.fail(op))
    }

    /// Fills `buf` from byte `offset` without waiting for the device. Returns `Ok(false)` if some
    /// bytes are not in the page cache. The kernel then starts to read them into it.
    pub fn read_nowait(&self, buf: &mut [u8], offset: u64) -> Result<bool> {
        let op = "read data file";
        let len = buf.len();
        if fault::device(&self.faults).is_some_and(|d| !d.is_cached(&self.path, offset, len as u64))
        {
            return Ok(false);
        }
        fault::check(&self.faults, DiskOp::Read, op, &self.path)?;
        match preadv2(&self.file, &mut [IoSliceMut::new(buf)], offset, ReadWriteFlags::NOWAIT) {
            Ok(read) => Ok(read == len),
            Err(e) if matches!(e.kind(), WouldBlock | Unsupported) => Ok(false),
            Err(e) => Err(self.fail(op)(e.into())),
        }
    }

    /// Writes `buf` at `offset` to the page cache. Fails with `NoSpace` or `Io`. A part of `buf`
    /// may then have been written.
    pub fn write_at(&self, buf: &[u8], offset: u64) -> Result<()> {
        self.write_with(buf, offset, || self.write_cached(buf, offset))
    }

    /// Like [`DataFile::write_at`], but with direct IO if `buf` is page-aligned and
    /// [`DataFile::with_direct_io`] has allowed it. That saves the CPU time for the page cache. The
    /// data still needs a flush. The kernel blocks buffered writes to the file until the device has
    /// answered.
    pub fn write_direct(&self, buf: &[u8], offset: u64) -> Result<()> {
        let is_aligned = (buf.as_ptr().addr() | buf.len()).is_multiple_of(ALIGN)
            && offset.is_multiple_of(ALIGN as u64);
        self.write_with(buf, offset, || {
            if let Some(direct) = self.direct.as_ref().filter(|_| is_aligned) {
                let written = direct.write_all_at(buf, offset);
                // The kernel rejects the direct write with `InvalidInput` if the device's sectors
                // are larger than 4 KiB. In that case, fall back to a buffered write.
                if !written.as_ref().is_err_and(|e| e.kind() == InvalidInput) {
                    written?;
                    self.counters.direct_bytes.fetch_add(buf.len() as u64, Ordering::Relaxed);
                    return Ok(());
                }
            }
            self.write_cached(buf, offset)
        })
    }

    /// Runs `write`, unless the fault plan says otherwise, and counts its bytes.
    fn write_with(
        &self,
        buf: &[u8],
        offset: u64,
        write: impl FnOnce() -> io::Result<()>,
    ) -> Result<()> {
        let op = "write data file";
        let _running = self.counters.running_writes.begin();
        fault::before_change(&self.faults, &self.file, &self.path, offset, buf.len() as u64)
            .map_err(self.fail(op))?;
        if let Some(torn) = fault::check_write(&self.faults, op, &self.path)? {
            self.file.write_all_at(&buf[..torn.min(buf.len())], offset).map_err(self.fail(op))?;
            return Err(fault::short_write(op, &self.path));
        }
        write().map_err(self.fail(op))?;
        if let Some(device) = fault::device(&self.faults) {
            device.write(&self.path, offset, buf.len() as u64);
        }
        self.counters.written_bytes.fetch_add(buf.len() as u64, Ordering::Relaxed);
        Ok(())
    }

    fn write_cached(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        let mut rest = buf;
        let mut at = offset;
        while !rest.is_empty() {
            let room = usize::try_from(WRITE_STEP - at % WRITE_STEP).unwrap_or(usize::MAX);
            let (step, behind) = rest.split_at(rest.len().min(room));
            self.file.write_all_at(step, at)?;
            rest = behind;
            at += step.len() as u64;
        }
        Ok(())
    }

    /// Preallocates a range, or does nothing if the file system does not support that. Fails with
    /// `NoSpace` or `Io`.
    pub fn reserve(&self, offset: u64, len: u64) -> Result<()> {
        let op = "reserve space in data file";
        fault::check(&self.faults, DiskOp::Create, op, &self.path)?;
        if let Some(device) = fault::device(&self.faults) {
            return device.reserve(&self.path, offset, len).map_err(self.fail(op));
        }
        let reserve = || fallocate(&self.file, FallocateFlags::empty(), offset, len);
        match rustix::io::retry_on_intr(reserve) {
            Ok(()) | Err(rustix::io::Errno::OPNOTSUPP) => Ok(()),
            Err(e) => Err(self.fail(op)(e.into())),
        }
    }

    /// Whether the path still leads to this file. Writes to a deleted file succeed, but are lost.
    pub fn has_its_name(&self) -> bool {
        match (self.file.metadata(), self.path.metadata()) {
            (Ok(open), Ok(named)) => open.dev() == named.dev() && open.ino() == named.ino(),
            _ => false,
        }
    }

    /// Frees the blocks of a range, which then reads as zeros.
    pub fn punch_hole(&self, offset: u64, len: u64) -> Result<()> {
        let op = "punch data file";
        fault::check(&self.faults, DiskOp::Punch, op, &self.path)?;
        fault::before_change(&self.faults, &self.file, &self.path, offset, len)
            .map_err(self.fail(op))?;
        if let Some(device) = fault::device(&self.faults) {
            device.punch(&self.path, offset, len);
        }
        crate::io::punch_hole(&self.file, offset, len).map_err(self.fail(op))
    }

    /// Sets the size in bytes. Growing the file adds a hole. Fails with `NoSpace` or `Io`.
    pub fn set_size(&self, bytes: u64) -> Result<()> {
        fault::check(&self.faults, DiskOp::Create, "size data file", &self.path)?;
        self.file.set_len(bytes).map_err(self.fail("size data file"))
    }

    /// Size in bytes.
    pub fn size(&self) -> Result<u64> {
        Ok(self.file.metadata().map_err(self.fail("stat data file"))?.len())
    }

    /// Bytes that the file system has allocated to the file.
    pub fn allocated_bytes(&self) -> Result<u64> {
        // st_blocks counts 512-byte units whatever the block size of the file system (stat(2)).
        Ok(self.file.metadata().map_err(self.fail("stat data file"))?.blocks() * 512)
    }

    /// Makes all earlier writes, holes and size changes durable. Blocks for a flush. Fails with
    /// `Io` or `NoSpace`. After a failure it is unknown what is durable, even if a retry succeeds,
    /// so the caller must stop using its store.
    pub fn sync_data(&self) -> Result<()> {
        let op = "flush data file";
        let _running = self.counters.running_writes.begin();
        fault::check(&self.faults, DiskOp::Sync, op, &self.path)?;
        self.file.sync_data().map_err(self.fail(op))?;
        self.counters.syncs.fetch_add(1, Ordering::Relaxed);
        fault::flushed(&self.faults, &self.path);
        Ok(())
    }

    /// Frees the clean cached pages of a range, as far as the kernel agrees. Dirty ones stay.
    pub fn drop_cached(&self, offset: u64, len: u64) {
        if let Some(device) = fault::device(&self.faults) {
            device.drop_cached(&self.path, offset, len);
        }
        crate::io::drop_cached(&self.file, offset, len);
    }

    /// Like [`DataFile::drop_cached`], but widens the range to whole folios, because the kernel
    /// keeps a folio that lies only partly in the range.
    pub fn evict(&self, offset: u64, len: u64) {
        let drop_folios = |folio: u64| {
            let start = offset - offset % folio;
            self.drop_cached(start, (offset + len).next_multiple_of(folio) - start);
        };
        // For a short range, assume the folio size that our writes create. Larger folios come only
        // from read-ahead over long runs.
        if len < WRITE_STEP {
            return drop_folios(WRITE_STEP);
        }
        let (usual, largest) = (HUGE_PAGE_BYTES as u64, largest_folio_bytes() as u64);
        drop_folios(usual);
        // Even larger folios are rare: they need kernel pages of more than 4 KiB and an unusually
        // long read-ahead. So widen the range only if it is still cached, because dropping up to
        // 128 MiB for every range would empty the cache.
        if largest > usual && (self.may_be_cached(offset) || self.may_be_cached(offset + len - 1)) {
            drop_folios(largest);
        }
    }

    /// Starts writeback of a range without waiting. This makes nothing durable.
    pub fn start_writeback(&self, offset: u64, len: u64) -> Result<()> {
        crate::io::start_writeback(&self.file, offset, len)
            .map_err(self.fail("write back data file"))
    }
}

#[cfg(test)]
mod tests {
    use crate::error::DiskErrorKind;
    use crate::fault::{DiskOp, Fault, FaultPlan, FaultRule};
    use crate::{DataDir, DataFile, SimulatedDevice};
    use std::sync::Arc;

    fn file(plan: Option<Arc<FaultPlan>>) -> (tempfile::TempDir, DataFile) {
        let temp = tempfile::tempdir().expect("temp dir");
        let dir = DataDir::open_with_faults(temp.path(), plan).expect("open");
        let file = dir.create_data("x").expect("create");
        (temp, file)
    }

    #[test]
    fn sparse_write_punch_and_read() {
        let (_temp, f) = file(None);
        f.set_size(16 << 20).expect("size");
        assert_eq!(f.size().expect("size"), 16 << 20);
        f.write_at(&[7; 16384], 8192).expect("write");
        f.start_writeback(8192, 16384).expect("write back");
        f.sync_data().expect("flush");
        assert_eq!(f.allocated_bytes().expect("stat"), 16384);
        let mut buf = [1u8; 4096];
        assert!(!f.read_nowait(&mut buf, (16 << 20) - 100).expect("read"), "the file ends there");
        assert!(f.read_nowait(&mut buf, 8192).expect("read"), "a page just written is cached");
        assert_eq!(buf, [7; 4096]);
        f.punch_hole(8192, 8192).expect("punch");
        f.sync_data().expect("flush");
        assert_eq!(f.allocated_bytes().expect("stat"), 8192);
        f.read_at(&mut buf, 12288).expect("read");
        assert_eq!(buf, [0; 4096]);
        f.read_at(&mut buf, 16384).expect("read");
        assert_eq!(buf, [7; 4096]);
        assert_eq!(
            f.read_at(&mut buf, 16 << 20).expect_err("beyond the end").kind(),
            DiskErrorKind::Corrupt
        );
    }

    #[test]
    fn the_probe_finds_written_pages_and_no_others() {
        let (_temp, f) = file(None);
        // The write covers a whole page of any kernel, because a partly written one does not count.
        f.write_at(&vec![7; 64 << 10], 64 << 10).expect("write");
        let found = [0, 64 << 10, 124 << 10, 32 << 20].map(|offset| f.may_be_cached(offset));
        assert_eq!(found, [false, true, true, false]);
    }

    /// The suite `arm64` runs this with 16 KiB pages and a read-ahead of 32 MiB.
    #[test]
    fn a_range_is_evicted_from_the_large_folios_of_read_ahead() {
        let (_temp, f) = file(None);
        f.set_size(256 << 20).expect("size");
        let mut buf = vec![0; 1 << 20];
        // Folios grow gradually during a sequential read.
        for mib in 0..160 {
            f.read_at(&mut buf, mib << 20).expect("read");
        }
        let offset = 137 << 20;
        assert!(f.may_be_cached(offset));
        f.evict(offset, 64 << 10);
        assert!(!f.may_be_cached(offset));
    }

    #[test]
    fn a_large_write_is_whole_whatever_its_steps() {
        let (_temp, f) = file(None);
        let content: Vec<u8> = (0..200u32 << 10).map(|i| (i % 251) as u8).collect();
        f.write_at(&content, 60 << 10).expect("write");
        let mut found = vec![0; content.len()];
        f.read_at(&mut found, 60 << 10).expect("read");
        assert!(found == content);
        assert_eq!(f.size().expect("size"), 260 << 10);
    }

    #[test]
    fn a_direct_write_replaces_what_is_cached_and_takes_any_buffer() {
        let (_temp, f) = file(None);
        let f = f.with_direct_io();
        let mut content = crate::AlignedBuf::with_capacity(5 * 4096);
        content.extend(&(0..5 * 4096u32).map(|i| (i % 251) as u8).collect::<Vec<_>>());
        for (skip, len, at) in [(0, 16384, 4096), (1, 16384, 4096), (0, 100, 4096), (0, 4096, 7)] {
            let mut wanted = vec![1; 64 << 10];
            f.write_at(&wanted, 0).expect("dirty pages around it");
            f.write_direct(&content[skip..][..len], at as u64).expect("write");
            wanted[at..][..len].copy_from_slice(&content[skip..][..len]);
            let mut found = vec![0; wanted.len() - 1];
            f.read_at(&mut found, 1).expect("read");
            assert!(found == wanted[1..], "{len} bytes from {skip} to {at}");
        }
        let direct = f.counters.direct_bytes.load(std::sync::atomic::Ordering::Relaxed);
        assert_eq!(direct, if f.direct.is_some() { 16384 } else { 0 });
    }

    #[test]
    fn a_simulated_bad_sector_fails_its_folio_until_it_is_written() {
        let device = Arc::new(SimulatedDevice::new(0));
        let (_temp, f) = file(Some(FaultPlan::on_device(device.clone())));
        f.write_at(&vec![7; 2 << 20], 0).expect("write");
        device.break_sector(&f.path, 8192);
        let reads =
            |at| [f.read_at(&mut [0; 4096], at).is_ok(), f.read_direct(&mut [0; 4096], at).is_ok()];
        assert_eq!([8192, 0, 1 << 20].map(reads), [[false, false], [false, true], [true, true]]);
        assert!(!f.read_nowait(&mut [0; 4096], 0).expect("not cached"));
        f.write_at(&[8; 4096], 8192).expect("write");
        assert_eq!([8192, 0].map(reads), [[true, true]; 2]);
    }

    #[test]
    fn a_simulated_device_runs_out_of_space() {
        let device = Arc::new(SimulatedDevice::new(1 << 20));
        let (_temp, f) = file(Some(FaultPlan::on_device(device.clone())));
        f.reserve(0, 8192).expect("room");
        device.leave_free(4096);
        f.reserve(0, 8192).expect("reserved already");
        assert_eq!(f.reserve(8192, 8192).expect_err("full").kind(), DiskErrorKind::NoSpace);
        f.punch_hole(0, 4096).expect("punch");
        f.reserve(8192, 8192).expect("room again");
    }

    #[test]
    fn faults_fire_by_operation() {
        let plan = FaultPlan::new();
        let (_temp, f) = file(Some(plan.clone()));
        let rule =
            |op, fault| FaultRule { op, path_contains: String::new(), skip: 1, times: 1, fault };
        plan.add(rule(DiskOp::Write, Fault::Torn { bytes: 512 }));
        f.write_at(&[1; 4096], 0).expect("skipped");
        assert_eq!(f.write_at(&[2; 4096], 0).expect_err("torn").kind(), DiskErrorKind::Io);
        f.write_at(&[9; 1], 4096).expect("struck once");
        let mut buf = [0u8; 4096];
        f.read_at(&mut buf, 0).expect("read");
        assert_eq!((buf[511], buf[512]), (2, 1));
        plan.clear();
        plan.add(FaultRule { skip: 0, ..rule(DiskOp::Sync, Fault::Errno(libc::EIO)) });
        assert_eq!(f.sync_data().expect_err("fault").kind(), DiskErrorKind::Io);
        plan.add(FaultRule { skip: 0, ..rule(DiskOp::Write, Fault::Errno(libc::ENOSPC)) });
        assert_eq!(f.write_at(&[1; 1], 0).expect_err("fault").kind(), DiskErrorKind::NoSpace);
    }

    #[test]
    fn a_power_cut_keeps_some_unflushed_writes_of_each_page() {
        let plan = FaultPlan::new();
        plan.watch_power();
        let (temp, f) = file(Some(plan.clone()));
        f.set_size(1 << 20).expect("size");
        f.write_at(&[1; 8192], 0).expect("write");
        f.sync_data().expect("flush");
        f.write_at(&[2; 8192], 0).expect("write");
        f.write_at(&[3; 10], 4090).expect("write over a page bound");
        f.punch_hole(4096, 4096).expect("punch");
        // Page 0 keeps one of its two writes; page 1 keeps none of its three.
        let mut survive = |n: usize| if n == 2 { 1 } else { 0 };
        plan.power_cut(&mut survive).expect("cut");
        assert_eq!(f.write_at(&[9; 1], 0).expect_err("no power").kind(), DiskErrorKind::Io);
        drop(f);
        let dir = DataDir::open(temp.path()).expect("open");
        let mut buf = [0u8; 8192];
        dir.open_data("x").expect("open").read_at(&mut buf, 0).expect("read");
        assert_eq!(buf[..4096], [2; 4096]);
        assert_eq!(buf[4096..], [1; 4096]);
    }
}
