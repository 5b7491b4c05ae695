//! Paces a Raft snapshot install so that it shares the network with guests: it asks for small
//! replies, and pauses between them.
//!
//! Invariant: the install is not slowed if no guests are active, or before the link has been
//! measured.

use ogee_common::clock::{self, Instant};
use std::time::Duration;

/// Replies are sized to occupy the link for this long, plus two round trips.
const ANSWER_TIME: Duration = Duration::from_millis(4);
const ANSWER_PAGES_MIN: usize = 16;
/// While guests are active, installs get `1 / LINK_PARTS` of the link's time.
const LINK_PARTS: u32 = 3;
/// How often to request a full-size reply to measure the link. A small reply may pass as a burst,
/// and so overstate the bandwidth.
const MEASURE_INTERVAL: Duration = Duration::from_secs(10);

/// What one install knows of the link to its sender.
#[derive(Debug)]
pub(super) struct FetchPace {
    pages_max: usize,
    /// The shortest round trip of any request so far.
    round_trip: Duration,
    /// How long a page occupies the link.
    page_time: Duration,
    measured_at: Option<Instant>,
    has_guests: bool,
}

fn count(pages: usize) -> u32 {
    u32::try_from(pages).expect("an answer has at most a row")
}

impl FetchPace {
    pub(super) const fn new(pages_max: usize) -> Self {
        Self {
            pages_max,
            round_trip: Duration::MAX,
            page_time: Duration::ZERO,
            measured_at: None,
            has_guests: false,
        }
    }

    pub(super) fn note_round_trip(&mut self, took: Duration) {
        self.round_trip = self.round_trip.min(took);
    }

    /// Updates the estimate of the link's speed after a fetch. `transit` is the fetch's duration
    /// minus the time that the sender spent serving it.
    pub(super) fn note_pages(&mut self, pages: usize, transit: Duration, has_guests: bool) {
        self.has_guests = has_guests;
        if pages == self.pages_max {
            let measured = transit.saturating_sub(self.round_trip) / count(pages);
            // Limit the increase, so that one delayed reply does not slow the install much.
            self.page_time = match self.measured_at.replace(clock::now()) {
                Some(_) => measured.min(self.page_time * 3 / 2 + Duration::from_micros(1)),
                None => measured,
            };
        }
    }

    /// How many pages to ask for next.
    pub(super) fn pages(&self) -> usize {
        if !self.has_guests || self.measured_at.is_none_or(|at| at.elapsed() > MEASURE_INTERVAL) {
            return self.pages_max;
        }
        let time = self.round_trip.saturating_mul(2).saturating_add(ANSWER_TIME);
        let pages = time.as_nanos() / self.page_time.as_nanos().max(1);
        usize::try_from(pages).unwrap_or(usize::MAX).max(ANSWER_PAGES_MIN).min(self.pages_max)
    }

    /// How long after the start of a fetch of `pages` the next fetch may start. The gap leaves most
    /// of the link to guests while they are active.
    pub(super) fn interval(&self, pages: usize) -> Duration {
        if self.has_guests { self.page_time * count(pages) * LINK_PARTS } else { Duration::ZERO }
    }
}
