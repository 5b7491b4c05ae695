//! Hands the dirty pages of data files to the disk in small steps.
//!
//! A log write or a guest's read waits behind everything that the disk has queued. So write-back
//! queues one step, then waits for the disk. The checkpoint schedule sets the size of a step. The
//! copysets of a process take turns. Write-back does not wait if it has fallen behind, if the disk
//! is full, or while anybody waits for it ([`UrgencyGuard`]). Invariant: this makes nothing
//! durable, and hides no error from a later flush.

use super::copyset_store::CopysetStore;
use super::error::{Result, blocking};
use super::process::SpaceState;
use ogee_common::limits::{CHUNK_BYTES, PAGE_BYTES, WRITEBACK_STEP_BYTES};
use ogee_disk::DataFile;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A chunk is split into at most this many steps.
const STEPS_MAX: u64 = 64;
/// A copyset is behind if it has this many times the bytes at which its write-back became due.
const BEHIND_FACTOR: u64 = 2;
const HALF_FILE_BYTES: u64 = CHUNK_BYTES as u64;

/// What the write-backs of one process share.
#[derive(Debug, Default)]
pub(crate) struct WritebackScheduler {
    lock: tokio::sync::Mutex<()>,
    urgent_count: AtomicUsize,
    step_bytes: Mutex<Option<u64>>,
}

impl WritebackScheduler {
    /// Sets the bytes of a step, from the next file on. `None` means [`WRITEBACK_STEP_BYTES`].
    pub(crate) fn set_step(&self, bytes: Option<u64>) {
        *self.step_bytes.lock() = bytes;
    }

    pub(crate) fn make_urgent(self: &Arc<Self>) -> UrgencyGuard {
        self.urgent_count.fetch_add(1, Ordering::Relaxed);
        UrgencyGuard(Arc::clone(self))
    }
}

/// While this lives, no write-back of the process waits for the disk.
pub(crate) struct UrgencyGuard(Arc<WritebackScheduler>);

impl Drop for UrgencyGuard {
    fn drop(&mut self) {
        self.0.urgent_count.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The pages of a copyset that are to be written back.
pub(super) struct Writeback {
    /// Each with the bytes written to it since its last write-back.
    files: Vec<(Arc<DataFile>, u64)>,
    is_urgent: bool,
    scheduler: Arc<WritebackScheduler>,
}

impl Writeback {
    /// Blocks until the disk has queued all.
    pub(super) fn run(&self) -> Result<()> {
        let step_bytes = || self.scheduler.step_bytes.lock().unwrap_or(WRITEBACK_STEP_BYTES);
        for step in steps(self.files.iter().map(|(_, bytes)| *bytes), step_bytes) {
            let file = &self.files[step.nth_file].0;
            file.start_writeback(step.offset, step.len)?;
            file.start_writeback(HALF_FILE_BYTES + step.offset, step.len)?;
            if step.waits
                && !self.is_urgent
                && self.scheduler.urgent_count.load(Ordering::Relaxed) == 0
            {
                file.wait_for_writeback()?;
            }
        }
        Ok(())
    }
}

/// A byte range of a chunk, to be written back in both halves of its file.
struct WritebackStep {
    nth_file: usize,
    offset: u64,
    len: u64,
    /// The disk has enough to do after this step.
    waits: bool,
}

/// Splits files with so many dirty bytes. Assumes that those are spread evenly in each file.
fn steps(
    dirty_bytes: impl Iterator<Item = u64>,
    step_bytes: impl Fn() -> u64,
) -> impl Iterator<Item = WritebackStep> {
    let mut queued = 0;
    dirty_bytes.enumerate().flat_map(move |(nth_file, bytes)| {
        let step_bytes = step_bytes();
        let count = (bytes / step_bytes).clamp(1, STEPS_MAX);
        let start = |nth: u64| (HALF_FILE_BYTES * nth / count).next_multiple_of(PAGE_BYTES.into());
        let step = |nth| {
            queued += bytes / count;
            let waits = queued >= step_bytes;
            queued = if waits { 0 } else { queued };
            WritebackStep { nth_file, offset: start(nth), len: start(nth + 1) - start(nth), waits }
        };
        (0..count).map(step).collect::<Vec<_>>()
    })
}

impl CopysetStore {
    /// Takes what was written since the last write-back.
    pub(super) fn take_writeback(&self) -> Writeback {
        let behind = self.process.tuning.writeback_bytes.saturating_mul(BEHIND_FACTOR);
        let is_full = self.process.space_state() == SpaceState::Full;
        let mut state = self.state();
        let is_urgent = std::mem::take(&mut state.unsubmitted) >= behind || is_full;
        let written = state.dirty_files.values_mut().filter(|d| d.unsubmitted > 0);
        let files = written.map(|d| (Arc::clone(&d.file), std::mem::take(&mut d.unsubmitted)));
        Writeback {
            files: files.collect(),
            is_urgent,
            scheduler: Arc::clone(&self.process.writeback),
        }
    }

    /// Waits for this copyset's turn and writes back what is dirty by then. The future does not
    /// keep the store open.
    pub(crate) fn write_back(self: &Arc<Self>) -> impl Future<Output = Result<()>> + use<> {
        let store = Arc::downgrade(self);
        let scheduler = Arc::clone(&self.process.writeback);
        async move {
            let _exclusive = scheduler.lock.lock().await;
            let Some(work) = store.upgrade().map(|s| s.take_writeback()) else { return Ok(()) };
            let written = blocking(move || work.run()).await;
            if let (Err(error), Some(store)) = (&written, store.upgrade()) {
                store.note(error);
            }
            written
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_cover_each_chunk_once_in_whole_pages() {
        for bytes in [1, 4096, WRITEBACK_STEP_BYTES, 3 * WRITEBACK_STEP_BYTES + 1, 1 << 40] {
            let end = steps([bytes].into_iter(), || WRITEBACK_STEP_BYTES).fold(0, |at, step| {
                assert!(step.offset == at && step.len.is_multiple_of(4096), "{bytes} bytes");
                at + step.len
            });
            assert_eq!(end, HALF_FILE_BYTES, "{bytes} bytes");
        }
    }

    #[test]
    fn waits_depend_on_the_bytes_and_not_on_the_number_of_files() {
        for files in [1, 4, 16, 512] {
            let each = std::iter::repeat_n(16 * WRITEBACK_STEP_BYTES / files as u64, files);
            let waits = steps(each, || WRITEBACK_STEP_BYTES).filter(|step| step.waits);
            assert_eq!(waits.count(), 16, "{files} files");
        }
    }

    #[test]
    fn a_new_step_size_holds_from_the_next_file_on() {
        let step_bytes = std::cell::Cell::new(256 << 10);
        let steps = steps([1 << 20; 2].into_iter(), || step_bytes.get());
        let files = steps.inspect(|_| step_bytes.set(512 << 10)).map(|step| step.nth_file);
        assert_eq!(files.collect::<Vec<_>>(), [0, 0, 0, 0, 1, 1]);
    }
}
