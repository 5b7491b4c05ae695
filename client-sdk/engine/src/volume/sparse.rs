//! Finds the zeros in a large write, so that they can be stored as a write-zeroes would store them.
//!
//! A copy from a block device sends all unused space as data, and would otherwise fill the volume.

use bytes::Bytes;
use ogee_common::limits::PAGE_BYTES;
use ogee_common::sim;
use std::ops::Range;

const PAGE: usize = PAGE_BYTES as usize;
/// Shortest run of zeros that is split off. A shorter run would not be worth the extra requests.
const RUN_BYTES_MIN: usize = 64 << 10;

/// A part of a change to a volume. Offsets and lengths are in bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Part {
    Data { offset: u64, data: Bytes },
    Zeros { offset: u64, len: u64 },
}

/// Splits a write at its long runs of zero pages. Returns `None` if it has no such run.
pub(super) fn split(offset: u64, data: &Bytes) -> Option<Vec<Part>> {
    // Use a lower threshold in the simulation, whose guests write only a few pages at a time and
    // would otherwise never exercise this code.
    let run_bytes_min = if sim::running() { PAGE } else { RUN_BYTES_MIN };
    let runs = zero_runs(offset, data, run_bytes_min);
    if runs.is_empty() {
        return None;
    }
    let at = |index: usize| offset.saturating_add(index as u64);
    let data_in = |range: Range<usize>| {
        (!range.is_empty()).then(|| Part::Data { offset: at(range.start), data: data.slice(range) })
    };
    let mut parts = vec![];
    let mut done = 0;
    for run in runs {
        parts.extend(data_in(done..run.start));
        parts.push(Part::Zeros { offset: at(run.start), len: run.len() as u64 });
        done = run.end;
    }
    parts.extend(data_in(done..data.len()));
    Some(parts)
}

/// The ranges of `data` that cover whole pages of the volume and contain only zeros.
fn zero_runs(offset: u64, data: &[u8], run_bytes_min: usize) -> Vec<Range<usize>> {
    static ZEROS: [u8; PAGE] = [0; PAGE];
    let mut runs: Vec<Range<usize>> = vec![];
    if data.len() < run_bytes_min {
        return runs;
    }
    let first = usize::try_from(offset.wrapping_neg() % PAGE as u64).expect("less than a page");
    for (start, page) in (first..).step_by(PAGE).zip(data[first..].chunks_exact(PAGE)) {
        match runs.last_mut() {
            _ if page != ZEROS => {}
            Some(run) if run.end == start => run.end += PAGE,
            _ => runs.push(start..start + PAGE),
        }
    }
    runs.retain(|run| run.len() >= run_bytes_min);
    runs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_long_runs_of_whole_pages_become_zeros() {
        let mut bytes = vec![0; 3 * RUN_BYTES_MIN];
        // The write starts one sector before a page, so its pages begin at index 512.
        let offset = 8 * PAGE as u64 - 512;
        bytes[512 + RUN_BYTES_MIN] = 1;
        bytes[512 + 2 * RUN_BYTES_MIN] = 1;
        let data = Bytes::from(bytes);
        let rest = 512 + RUN_BYTES_MIN;
        let expected = [
            Part::Data { offset, data: data.slice(..512) },
            Part::Zeros { offset: offset + 512, len: RUN_BYTES_MIN as u64 },
            Part::Data { offset: offset + rest as u64, data: data.slice(rest..) },
        ];
        assert_eq!(split(offset, &data).expect("a run"), expected);
        assert_eq!(split(offset, &data.slice(..RUN_BYTES_MIN)), None);
    }
}
