//! Finds slow chunkservers by comparing each with the others of its pool. Pure.
//!
//! Heartbeats carry running totals, which are divided into windows of [`WINDOW_MICROS`]. A verdict
//! changes only after [`WINDOWS`] consecutive windows agree, so that a brief hiccup moves no
//! leaders. Each chunkserver is compared with the median of its peers, so a pool that is slow as a
//! whole has no slow member.

use ogee_common::clock::Micros;
use ogee_common::id::ChunkserverId;
use ogee_proto::mds::DiskLoad;
use std::collections::HashMap;

const WINDOW_MICROS: u64 = 3_000_000;
const WINDOWS: u32 = 4;
/// After this many windows without copied bytes, further bytes are treated as a new copy.
const COPY_PAUSE_WINDOWS: u32 = 4;
/// A slow chunkserver loses its leaders and then serves no reads, so it cannot show that its reads
/// are fast again. The verdict is dropped after this many windows (ten minutes) without
/// measurements.
const WINDOWS_WITHOUT_EVIDENCE: u32 = 200;
/// Slow means this many times the peers' time, and at least [`MARGIN_MICROS`] more.
const FACTOR: u64 = 5;
const MARGIN_MICROS: u64 = 10_000;
/// A window with fewer operations than this is ignored, unless they took over a third of the
/// window.
const OPERATIONS_MIN: u64 = 5;
/// In a larger pool, the median is that of an arbitrary sample of this size.
const PEERS_MAX: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Symptom {
    /// The process's event loop stalls. This comes first, because a stalled process also measures
    /// its disk as slow.
    Stalls,
    Flushes,
    Reads,
}

impl Symptom {
    const ALL: [Self; 3] = [Self::Stalls, Self::Flushes, Self::Reads];

    fn mean_micros(self, load: &DiskLoad) -> Option<u64> {
        let (count, micros) = match self {
            Self::Stalls => (load.loop_lag().probes, load.loop_lag().late_micros),
            Self::Flushes => (load.flushes, load.flush_micros),
            Self::Reads => (load.reads, load.read_micros),
        };
        micros.checked_div(count).filter(|_| count >= OPERATIONS_MIN || micros > load.micros / 3)
    }

    fn describe(self, own: u64, peers: u64) -> String {
        let what = match self {
            Self::Stalls => "its process reacts after",
            Self::Flushes => "its disk flushes in",
            Self::Reads => "its disk reads in",
        };
        format!("{what} {} (peers: {})", Micros(own), Micros(peers))
    }
}

/// The verdict on one symptom of one chunkserver.
#[derive(Debug, Clone, Default)]
struct SlowVerdict {
    slow: Option<String>,
    /// Windows in a row that contradict `slow`.
    against: u32,
    without_evidence: u32,
}

impl SlowVerdict {
    fn update(&mut self, symptom: Symptom, measured: Option<(u64, u64)>) {
        let Some((own, peers)) = measured else {
            self.without_evidence += 1;
            if self.without_evidence >= WINDOWS_WITHOUT_EVIDENCE {
                *self = Self::default();
            }
            return;
        };
        let is_slow = own / FACTOR >= peers && own - peers >= MARGIN_MICROS;
        self.against += 1;
        self.without_evidence = 0;
        if is_slow == self.slow.is_some() || self.against >= WINDOWS {
            *self = Self { slow: is_slow.then(|| symptom.describe(own, peers)), ..Self::default() };
        }
    }
}

/// What the MDS leader remembers of one chunkserver's load.
#[derive(Debug, Clone, Default)]
pub struct LoadHistory {
    /// The newest totals.
    pub total: DiskLoad,
    /// The last complete window.
    pub window: Option<DiskLoad>,
    /// The rate at which the chunkserver fetches data for moves, in bytes per second. It is
    /// smoothed, so that the estimated time left is steady.
    pub copy_rate: u64,
    /// How many more idle windows end the current copy; 0 if no copy is running.
    copy_windows_left: u32,
    window_start: DiskLoad,
    pool: String,
    verdicts: [SlowVerdict; 3],
}

impl LoadHistory {
    fn note_copy_rate(&mut self, rate: u64) {
        self.copy_rate = match () {
            // Ignore the first window of a copy, because the copy may have begun at its very end.
            () if self.copy_windows_left == 0 => 0,
            () if self.copy_rate < rate / 4 => rate,
            () => (3 * self.copy_rate + rate) / 4,
        };
        self.copy_windows_left =
            if rate > 0 { COPY_PAUSE_WINDOWS } else { self.copy_windows_left.saturating_sub(1) };
    }

    /// How this chunkserver is slower than its peers, for people.
    pub fn slow(&self) -> Option<String> {
        self.verdicts.iter().find_map(|verdict| verdict.slow.clone())
    }
}

#[derive(Debug, Default)]
pub struct LoadHistories(pub HashMap<ChunkserverId, LoadHistory>);

impl LoadHistories {
    /// Records the totals of a heartbeat. The chunkserver is compared only with peers that are
    /// `up`.
    pub fn note(
        &mut self,
        id: ChunkserverId,
        pool: &str,
        total: DiskLoad,
        up: impl Fn(ChunkserverId) -> bool,
    ) {
        let known = self.0.remove(&id).filter(|known| total.since(&known.total).is_some());
        let mut own = known.unwrap_or_else(|| LoadHistory {
            window_start: total.clone(),
            pool: pool.to_owned(),
            ..LoadHistory::default()
        });
        own.total = total.clone();
        if let Some(window) = total.since(&own.window_start).filter(|w| w.micros >= WINDOW_MICROS) {
            own.window = Some(window.clone());
            own.window_start = total;
            own.note_copy_rate(window.per_second(window.copied_in_bytes));
            let before = own.slow().is_some();
            for (symptom, verdict) in Symptom::ALL.into_iter().zip(&mut own.verdicts) {
                let Some(mean) = symptom.mean_micros(&window) else {
                    verdict.update(symptom, None);
                    continue;
                };
                let peers = self.0.iter().filter(|(id, peer)| peer.pool == pool && up(**id));
                let mut means: Vec<u64> = peers
                    .filter_map(|(_, peer)| symptom.mean_micros(peer.window.as_ref()?))
                    .take(PEERS_MAX)
                    .collect();
                means.sort_unstable();
                let median = means.get(means.len() / 2).copied();
                verdict.update(symptom, median.map(|median| (mean, median)));
            }
            if let Some(why) = own.slow().filter(|_| !before) {
                tracing::warn!(target: "controlpath", %id, why, "a chunkserver is slow");
            }
        }
        self.0.insert(id, own);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs windows in which three disks read in so many ms (0: not at all). Returns the slow ones.
    fn run(loads: &mut LoadHistories, windows: u32, millis: [u64; 3]) -> Vec<u32> {
        for _ in 0..windows {
            for (id, millis) in (1..).map(ChunkserverId).zip(millis) {
                let mut total =
                    loads.0.get(&id).map(|known| known.total.clone()).unwrap_or_default();
                total.micros += WINDOW_MICROS;
                total.reads += 10 * millis.min(1);
                total.read_micros += 10_000 * millis;
                loads.note(id, "default", total, |_| true);
            }
        }
        (1..=3).filter(|id| loads.0[&ChunkserverId(*id)].slow().is_some()).collect()
    }

    #[test]
    fn a_disk_of_a_large_pool_is_compared_with_a_sample() {
        let mut loads = LoadHistories::default();
        let asked = std::cell::Cell::new(0);
        let busy = DiskLoad { micros: WINDOW_MICROS, reads: 10, ..DiskLoad::default() };
        for id in (1..=300).map(ChunkserverId) {
            asked.set(0);
            for total in [DiskLoad::default(), busy.clone()] {
                loads.note(id, "default", total, |_| {
                    asked.set(asked.get() + 1);
                    true
                });
            }
        }
        assert_eq!(asked.get(), PEERS_MAX);
    }

    #[test]
    fn only_a_disk_that_stays_slower_than_its_peers_is_slow() {
        let loads = &mut LoadHistories::default();
        assert!(run(loads, 10, [50, 50, 50]).is_empty(), "all are slow");
        assert!(run(loads, 10, [1, 8, 1]).is_empty(), "nobody feels that");
        assert!(run(loads, WINDOWS - 1, [1, 50, 1]).is_empty(), "a hiccup");
        assert_eq!(run(loads, 1, [1, 50, 1]), [2]);
        assert_eq!(run(loads, WINDOWS - 1, [1, 1, 1]), [2]);
        assert!(run(loads, 1, [1, 1, 1]).is_empty(), "it has recovered");
    }

    #[test]
    fn a_slow_disk_that_gets_no_reads_gets_another_chance_much_later() {
        let loads = &mut LoadHistories::default();
        assert_eq!(run(loads, 10, [1, 50, 1]), [2]);
        assert_eq!(run(loads, WINDOWS_WITHOUT_EVIDENCE - 1, [1, 0, 1]), [2]);
        assert!(run(loads, 1, [1, 0, 1]).is_empty());
    }

    #[test]
    fn a_copy_has_a_rate_only_after_a_whole_window() {
        let mut history = LoadHistory::default();
        let mut note = |rate| {
            history.note_copy_rate(rate);
            history.copy_rate
        };
        for _ in 0..2 {
            assert_eq!([0, 8, 4000, 0].map(&mut note), [0, 0, 4000, 3000]);
            for _ in 1..COPY_PAUSE_WINDOWS {
                note(0);
            }
        }
    }
}
