//! Records a boot profile: the order in which the pages of a volume are first read.
//!
//! Off until [`crate::Volume::record`]. Each read then costs a lock until the page limit is
//! reached, and an atomic load afterwards. The limit bounds the memory. Each page is recorded once.

use ogee_common::limits::PAGE_BYTES;
use parking_lot::Mutex;
use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};

/// Pages that were first read one after the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PageRun {
    /// The first page, counted from the start of the volume.
    pub first: u64,
    /// The number of pages, never 0.
    pub pages: u32,
}

#[derive(Debug, Default)]
struct RecordedPages {
    pages: HashSet<u64>,
    runs: Vec<PageRun>,
}

#[derive(Debug)]
pub(crate) struct ProfileRecorder {
    limit_pages: usize,
    is_full: AtomicBool,
    seen: Mutex<RecordedPages>,
}

impl ProfileRecorder {
    /// Records up to `limit_bytes` worth of pages.
    pub(crate) fn new(limit_bytes: u64) -> Self {
        let limit_pages =
            usize::try_from(limit_bytes / u64::from(PAGE_BYTES)).unwrap_or(usize::MAX);
        Self { limit_pages, is_full: AtomicBool::new(limit_pages == 0), seen: Mutex::default() }
    }

    pub(crate) fn touch(&self, offset: u64, len: u32) {
        if self.is_full.load(Ordering::Relaxed) {
            return;
        }
        let page = u64::from(PAGE_BYTES);
        let mut seen = self.seen.lock();
        for page in offset / page..(offset + u64::from(len)).div_ceil(page) {
            if seen.pages.len() >= self.limit_pages {
                self.is_full.store(true, Ordering::Relaxed);
                return;
            }
            if seen.pages.insert(page) {
                match seen.runs.last_mut().filter(|run| run.first + u64::from(run.pages) == page) {
                    Some(run) => run.pages += 1,
                    None => seen.runs.push(PageRun { first: page, pages: 1 }),
                }
            }
        }
    }

    pub(crate) fn runs(&self) -> Vec<PageRun> {
        self.seen.lock().runs.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(first: u64, pages: u32) -> PageRun {
        PageRun { first, pages }
    }

    #[test]
    fn pages_count_once_in_the_order_of_their_first_read() {
        let recorder = ProfileRecorder::new(1 << 20);
        for (offset, len) in [(8192, 4096), (12288, 512), (0, 1024), (512, 16384), (1 << 30, 4096)]
        {
            recorder.touch(offset, len);
        }
        assert_eq!(recorder.runs(), [run(2, 2), run(0, 2), run(4, 1), run(1 << 18, 1)]);
    }

    #[test]
    fn no_more_than_the_limit_is_remembered() {
        let recorder = ProfileRecorder::new(3 * 4096);
        recorder.touch(0, 4096);
        recorder.touch(1 << 20, 1 << 20);
        recorder.touch(0, 4096);
        assert_eq!(recorder.runs(), [run(0, 1), run(256, 2)]);
        let none = ProfileRecorder::new(0);
        none.touch(0, 4096);
        assert!(none.runs().is_empty());
    }
}
