//! How an install shares the network with guests: in short answers, with pauses between them.
//!
//! Invariant: without guests, or before the link is measured, nothing is held back.

use ogee_common::clock::{self, Instant};
use std::time::Duration;

/// An answer occupies the link for this long, plus two round trips.
const ANSWER_TIME: Duration = Duration::from_millis(4);
const ANSWER_PAGES_MIN: usize = 16;
/// Installs get one in so many parts of the link's time.
const LINK_PARTS: u32 = 3;
/// Only a full answer measures the link, because a short one may pass as a burst.
const MEASURE_INTERVAL: Duration = Duration::from_secs(10);

/// What one install knows of the link to its sender.
#[derive(Debug)]
pub(super) struct FetchPace {
    pages_max: usize,
    /// The shortest of any request.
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

    /// Learns from a fetch that took `transit`, without the time in the sender.
    pub(super) fn note_pages(&mut self, pages: usize, transit: Duration, has_guests: bool) {
        self.has_guests = has_guests;
        if pages == self.pages_max {
            let measured = transit.saturating_sub(self.round_trip) / count(pages);
            // One late answer must not slow the install much.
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

    /// The time from the start of this fetch to that of the next.
    pub(super) fn interval(&self, pages: usize) -> Duration {
        if self.has_guests { self.page_time * count(pages) * LINK_PARTS } else { Duration::ZERO }
    }
}
