//! [`SimulatedDevice`]: the bandwidth, free space, bad sectors and page cache below data files.
//!
//! The bytes stay in real files. This only decides how long an operation takes, and whether it
//! fails. A device belongs to a [`crate::FaultPlan`], and outlives it at a power cut.
//!
//! As on Linux, a buffered read fetches whole folios, so one bad sector fails its neighbours too. A
//! direct read fails only for the sector itself. Writing a bad sector repairs it.

use ogee_common::sim;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A sector is as large as a page.
const SECTOR_BYTES: u64 = 4096;
const FOLIO_SECTORS: u64 = 256;

/// The sectors of one file, by number.
#[derive(Debug, Default)]
struct FileSectors {
    reserved: BTreeSet<u64>,
    cached: BTreeSet<u64>,
    bad: BTreeSet<u64>,
}

#[derive(Debug, Default)]
struct DeviceState {
    files: BTreeMap<PathBuf, FileSectors>,
    /// The device's bandwidth, or 0 for no limit.
    bytes_per_second: u64,
    busy_until_ns: u64,
    /// Space that other programs have taken.
    foreign_bytes: u64,
}

impl DeviceState {
    fn file(&mut self, path: &Path) -> &mut FileSectors {
        self.files.entry(path.to_owned()).or_default()
    }

    fn reserved_bytes(&self) -> u64 {
        self.files.values().map(|file| file.reserved.len() as u64 * SECTOR_BYTES).sum()
    }
}

/// A device for tests. Only data files take space on it.
#[derive(Debug)]
pub struct SimulatedDevice {
    pub(crate) total_bytes: u64,
    state: Mutex<DeviceState>,
}

fn sectors(offset: u64, len: u64) -> Range<u64> {
    offset / SECTOR_BYTES..(offset + len).div_ceil(SECTOR_BYTES)
}

fn folio_of(sector: u64) -> Range<u64> {
    let first = sector - sector % FOLIO_SECTORS;
    first..first + FOLIO_SECTORS
}

fn remove(set: &mut BTreeSet<u64>, range: Range<u64>) {
    set.extract_if(range, |_| true).for_each(drop);
}

impl SimulatedDevice {
    /// An empty device without a limit on its bandwidth.
    pub fn new(total_bytes: u64) -> Self {
        Self { total_bytes, state: Mutex::default() }
    }

    /// Limits reads and writes together, those of the log included. Works only in a simulation.
    pub fn set_bandwidth(&self, bytes_per_second: u64) {
        self.state.lock().bytes_per_second = bytes_per_second;
    }

    /// Simulates other programs that fill the device until `bytes` are free, or as close to that as
    /// they can get by giving space back.
    pub fn leave_free(&self, bytes: u64) {
        let mut state = self.state.lock();
        state.foreign_bytes = (self.total_bytes - state.reserved_bytes()).saturating_sub(bytes);
    }

    /// Makes the sector at byte `offset` unreadable, and drops its folio from the page cache.
    pub fn break_sector(&self, path: &Path, offset: u64) {
        let mut state = self.state.lock();
        let file = state.file(path);
        file.bad.insert(offset / SECTOR_BYTES);
        remove(&mut file.cached, folio_of(offset / SECTOR_BYTES));
    }

    /// Whether the sector at byte `offset` is unreadable.
    pub fn is_bad(&self, path: &Path, offset: u64) -> bool {
        self.state.lock().files.get(path).is_some_and(|f| f.bad.contains(&(offset / SECTOR_BYTES)))
    }

    /// Empties the page cache.
    pub fn drop_caches(&self) {
        self.state.lock().files.values_mut().for_each(|file| file.cached.clear());
    }

    pub(crate) fn free_bytes(&self) -> u64 {
        let state = self.state.lock();
        self.total_bytes - state.reserved_bytes() - state.foreign_bytes
    }

    /// Queues a transfer behind all others, and returns the time until it ends.
    pub(crate) fn transfer(&self, bytes: u64) -> Duration {
        let mut state = self.state.lock();
        let takes = (bytes * 1_000_000_000).checked_div(state.bytes_per_second);
        let (Some(takes @ 1..), Some(now)) = (takes, sim::tick_ns()) else { return Duration::ZERO };
        state.busy_until_ns = state.busy_until_ns.max(now) + takes;
        Duration::from_nanos(state.busy_until_ns - now)
    }

    pub(crate) fn is_cached(&self, path: &Path, offset: u64, len: u64) -> bool {
        let wanted = sectors(offset, len);
        self.state.lock().file(path).cached.range(wanted.clone()).copied().eq(wanted)
    }

    pub(crate) fn read_buffered(&self, path: &Path, offset: u64, len: u64) -> io::Result<()> {
        let mut state = self.state.lock();
        let file = state.file(path);
        let missing: Vec<u64> = sectors(offset, len).filter(|s| !file.cached.contains(s)).collect();
        if missing.iter().any(|sector| file.bad.range(folio_of(*sector)).next().is_some()) {
            return Err(io::Error::from_raw_os_error(libc::EIO));
        }
        file.cached.extend(&missing);
        drop(state);
        sim::block_for(self.transfer(missing.len() as u64 * SECTOR_BYTES));
        Ok(())
    }

    pub(crate) fn read_direct(&self, path: &Path, offset: u64, len: u64) -> io::Result<()> {
        sim::block_for(self.transfer(len));
        match self.state.lock().file(path).bad.range(sectors(offset, len)).next() {
            Some(_) => Err(io::Error::from_raw_os_error(libc::EIO)),
            None => Ok(()),
        }
    }

    pub(crate) fn write(&self, path: &Path, offset: u64, len: u64) {
        sim::block_for(self.transfer(len));
        let mut state = self.state.lock();
        let file = state.file(path);
        remove(&mut file.bad, sectors(offset, len));
        file.cached.extend(sectors(offset, len));
    }

    pub(crate) fn drop_cached(&self, path: &Path, offset: u64, len: u64) {
        remove(&mut self.state.lock().file(path).cached, sectors(offset, len));
    }

    pub(crate) fn reserve(&self, path: &Path, offset: u64, len: u64) -> io::Result<()> {
        let free_bytes = self.free_bytes();
        let mut state = self.state.lock();
        let reserved = &mut state.file(path).reserved;
        let new = sectors(offset, len).filter(|sector| !reserved.contains(sector)).count();
        if new as u64 * SECTOR_BYTES > free_bytes {
            return Err(io::Error::from_raw_os_error(libc::ENOSPC));
        }
        reserved.extend(sectors(offset, len));
        Ok(())
    }

    pub(crate) fn punch(&self, path: &Path, offset: u64, len: u64) {
        let mut state = self.state.lock();
        let FileSectors { reserved, cached, bad } = state.file(path);
        for set in [reserved, cached, bad] {
            remove(set, sectors(offset, len));
        }
    }
}
