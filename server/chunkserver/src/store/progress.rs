//! [`CopyProgress`]: how far a replica's copy from another one has come.
//!
//! A *copy* is a series of Raft snapshot installs without a long pause.
//!
//! Invariant: progress counts only pages that were written before the copy began, so the remainder
//! shrinks however fast guests write.

use ogee_common::clock::{self, Instant};
use ogee_proto::mds;
use std::time::Duration;

/// An install that begins within this time of the previous one counts as part of the same copy, so
/// the reported progress continues.
const PAUSE_MAX: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(crate) struct CopyProgress {
    /// When the copy began, and the sender's log index then.
    began: Option<(Instant, u64)>,
    /// When its last install ended.
    ended_at: Option<Instant>,
    copied_bytes: u64,
    install: InstallProgress,
}

/// The progress of one install. The sender can cheaply report the *weight* (data blocks) of all
/// changed versions, but not how many of their pages have changed. So the remaining bytes are
/// extrapolated from the bytes per weight of the deltas so far.
#[derive(Debug, Default)]
struct InstallProgress {
    total_weight: u64,
    planned_weight: u64,
    planned_bytes: u64,
    fetched_bytes: u64,
}

fn scale(value: u64, times: u64, per: u64) -> u64 {
    let scaled = (u128::from(value) * u128::from(times)).checked_div(per.into());
    u64::try_from(scaled.unwrap_or(0)).unwrap_or(u64::MAX)
}

impl CopyProgress {
    /// Begins an install of the state at `index`. Returns the index at which the copy began.
    pub(crate) fn begin(&mut self, index: u64) -> u64 {
        if self.ended_at.is_none_or(|at| at.elapsed() > PAUSE_MAX) {
            *self = Self::default();
        }
        self.began.get_or_insert((clock::now(), index)).1
    }

    pub(crate) fn begin_walk(&mut self, total_weight: u64) {
        self.install = InstallProgress { total_weight, ..InstallProgress::default() };
    }

    /// Records a received delta: its `weight` (the data blocks of its changed versions), and the
    /// `bytes` that must really be fetched for it.
    pub(crate) const fn plan(&mut self, weight: u64, bytes: usize) {
        self.install.planned_weight = self.install.planned_weight.saturating_add(weight);
        self.install.planned_bytes += bytes as u64;
    }

    pub(crate) const fn advance(&mut self, bytes: usize) {
        self.install.fetched_bytes += bytes as u64;
        self.copied_bytes += bytes as u64;
    }

    pub(crate) fn end(&mut self) {
        self.install = InstallProgress::default();
        self.ended_at = Some(clock::now());
    }

    pub(crate) fn report(&self) -> Option<mds::CopyProgress> {
        let InstallProgress { total_weight, planned_weight, planned_bytes, fetched_bytes } =
            self.install;
        let unplanned = total_weight.saturating_sub(planned_weight);
        let left_bytes = scale(unplanned, planned_bytes, planned_weight)
            .saturating_add(planned_bytes - fetched_bytes);
        let micros = clock::micros(self.began?.0.elapsed());
        let left_seconds = scale(micros, left_bytes, self.copied_bytes).div_ceil(1_000_000);
        let elapsed_ms = if left_bytes == 0 { 0 } else { micros / 1000 };
        let copied_bytes = self.copied_bytes;
        Some(mds::CopyProgress { copied_bytes, left_bytes, left_seconds, elapsed_ms })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_deltas_so_far_predict_the_rest_and_a_long_pause_begins_a_new_copy() {
        let mut progress = CopyProgress::default();
        assert_eq!(progress.begin(7), 7);
        progress.begin_walk(1000);
        progress.plan(250, 200);
        progress.advance(100);
        tokio::time::advance(Duration::from_secs(2)).await;
        let shown = |copied_bytes, left_bytes, left_seconds, elapsed_ms| {
            Some(mds::CopyProgress { copied_bytes, left_bytes, left_seconds, elapsed_ms })
        };
        assert_eq!(progress.report(), shown(100, 700, 14, 2000));
        progress.end();
        assert_eq!((progress.begin(8), progress.report()), (7, shown(100, 0, 0, 0)));
        progress.end();
        tokio::time::advance(2 * PAUSE_MAX).await;
        assert_eq!((progress.begin(9), progress.report()), (9, shown(0, 0, 0, 0)));
    }
}
