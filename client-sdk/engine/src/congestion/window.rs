//! One congestion window and the IOs that wait for it. It does no IO, and uses the time units of
//! `control.rs`.
//!
//! IOs are admitted in order of arrival, and a large IO is admitted piece by piece. Invariants:
//! - An empty window admits a request, however small the window is.
//! - A stream that gets no replies soon stops counting against other streams, so it cannot stall
//!   them.
//! - An IO is cut only at multiples of [`PIECE_BYTES_MIN`], and into no smaller pieces.

use super::control::{Sent, Sharing, WindowControl};
use std::collections::VecDeque;
use std::ops::Range;

/// The smallest piece into which an IO is cut. With default settings, a smaller write would not
/// qualify for the WAL bypass.
pub(crate) const PIECE_BYTES_MIN: u32 = 64 << 10;
/// IOs are cut so that this many pieces fit into a window. One piece can then use the link while
/// another uses the disk.
const PIECES_PER_WINDOW: u64 = 3;
/// A smaller request still takes this much room in a window: one page.
const REQUEST_BYTES_MIN: u32 = 4096;
/// A stream is stalled after this many times the recent latency without a reply, within the bounds
/// below (in microseconds).
const STALL_LATENCIES: u64 = 4;
const STALL_MIN: u64 = 100_000;
const STALL_MAX: u64 = 1_000_000;

/// Identifies a stream: the requests of one session to one copyset, which stall together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StreamId {
    pub(crate) session: u64,
    pub(crate) copyset: u32,
}

/// Permission to send one piece of an IO. It must be returned through [`Window::finish`].
#[derive(Debug)]
pub(crate) struct Grant {
    pub(crate) piece: Range<u32>,
    pub(crate) sent: Sent,
}

#[derive(Debug)]
struct WaitingIo {
    number: u64,
    rest: Range<u32>,
}

#[derive(Debug)]
struct Stream {
    id: StreamId,
    in_flight: u64,
    /// Time of the stream's last reply, or of the request that ended its idle period.
    progress_at: u64,
    has_probe: bool,
    waiting: VecDeque<WaitingIo>,
}

#[derive(Debug)]
pub(crate) struct Window {
    control: WindowControl,
    /// The streams that have requests in flight or waiting.
    streams: Vec<Stream>,
    /// When the window began to drain for a probe, if it is draining.
    draining_since: Option<u64>,
}

impl Window {
    /// A window of at least `unit` bytes.
    pub(crate) fn new(unit: u32) -> Self {
        Self { control: WindowControl::new(unit.into()), streams: vec![], draining_since: None }
    }

    pub(crate) fn set_sharing(&mut self, sharing: Sharing) {
        self.control.sharing = sharing;
    }

    /// Time without a reply after which a stream counts as stalled, so that [`Self::next`] may
    /// grant more pieces.
    pub(crate) fn stall_after(&self) -> u64 {
        (STALL_LATENCIES * self.control.latency()).clamp(STALL_MIN, STALL_MAX)
    }

    fn position(&mut self, id: StreamId) -> usize {
        self.streams.iter().position(|stream| stream.id == id).unwrap_or_else(|| {
            let waiting = VecDeque::new();
            let new = Stream { id, in_flight: 0, progress_at: 0, has_probe: false, waiting };
            self.streams.push(new);
            self.streams.len() - 1
        })
    }

    fn remove_if_idle(&mut self, position: usize) {
        let stream = &self.streams[position];
        if stream.in_flight == 0 && stream.waiting.is_empty() {
            self.streams.swap_remove(position);
        }
    }

    /// Admits a whole IO at once, or else queues it for [`Self::next`]. `number` must increase with
    /// each call.
    pub(crate) fn enter(
        &mut self,
        id: StreamId,
        number: u64,
        range: Range<u32>,
        now: u64,
    ) -> Option<Grant> {
        let position = self.position(id);
        if self.streams.iter().all(|stream| stream.waiting.is_empty())
            && let Some(grant) = self.offer(position, &range, now)
            && grant.piece == range
        {
            return Some(self.take(position, grant));
        }
        self.streams[position].waiting.push_back(WaitingIo { number, rest: range });
        None
    }

    /// Admits the next piece of a queued IO if the window has room. Returns the IO's number and the
    /// piece's grant.
    pub(crate) fn next(&mut self, now: u64) -> Option<(u64, Grant)> {
        // Prefer the oldest IO of the streams that make progress, so that a stalled stream blocks
        // only itself.
        let oldest = |stalled: bool| {
            let streams = self.streams.iter().enumerate();
            let waiting = streams.filter_map(|(i, stream)| Some((stream.waiting.front()?, i)));
            let wanted = waiting.filter(|(_, i)| self.is_stalled(*i, now) == stalled);
            wanted.min_by_key(|(io, _)| io.number).map(|(io, i)| (io.number, io.rest.clone(), i))
        };
        let (number, rest, position) = oldest(false).or_else(|| oldest(true))?;
        let grant = self.offer(position, &rest, now)?;
        let waiting = &mut self.streams[position].waiting;
        waiting[0].rest.start = grant.piece.end;
        if grant.piece.end == rest.end {
            waiting.pop_front();
        }
        Some((number, self.take(position, grant)))
    }

    fn is_stalled(&self, position: usize, now: u64) -> bool {
        let stream = &self.streams[position];
        stream.in_flight > 0 && now >= stream.progress_at + self.stall_after()
    }

    /// Admits the first piece of `rest`, the unsent bytes of an IO, if the window has room for it
    /// now.
    fn offer(&mut self, position: usize, rest: &Range<u32>, now: u64) -> Option<Grant> {
        let mut in_flight = 0;
        for (i, stream) in self.streams.iter().enumerate() {
            match self.is_stalled(i, now) {
                false if stream.has_probe => return None,
                true if i != position => {}
                _ => in_flight += stream.in_flight,
            }
        }
        let window = self.control.window();
        let is_full = in_flight + u64::from(rest.end - rest.start) > window;
        if self.draining_since.is_none() && self.control.wants_probe(now, is_full) {
            self.draining_since = Some(now);
        }
        let is_probe = self.draining_since.is_some() && in_flight == 0;
        // Stop draining after a while, so that a hung request postpones the probe instead of
        // blocking other requests.
        let must_drain = self.draining_since.is_some_and(|since| now < since + self.stall_after());
        let window = if must_drain || is_probe { 0 } else { window };
        let piece = first_piece(rest, window / PIECES_PER_WINDOW);
        let bytes = u64::from((piece.end - piece.start).max(REQUEST_BYTES_MIN));
        let sent = Sent { at: now, bytes, in_flight: in_flight + bytes, round: 0, is_probe };
        (in_flight == 0 || in_flight + bytes / 2 <= window).then_some(Grant { piece, sent })
    }

    fn take(&mut self, position: usize, mut grant: Grant) -> Grant {
        self.control.sending(&mut grant.sent);
        let stream = &mut self.streams[position];
        if stream.in_flight == 0 {
            stream.progress_at = grant.sent.at;
        }
        stream.in_flight += grant.sent.bytes;
        stream.has_probe = grant.sent.is_probe;
        if grant.sent.is_probe {
            self.draining_since = None;
        }
        grant
    }

    /// Frees a request's room. Only a request that `succeeded` updates the latency estimates.
    pub(crate) fn finish(&mut self, id: StreamId, sent: &Sent, succeeded: bool, now: u64) {
        let position = self.position(id);
        let stream = &mut self.streams[position];
        stream.in_flight -= sent.bytes;
        stream.has_probe = false;
        if succeeded {
            stream.progress_at = now;
            self.control.answered(sent, now);
        }
        self.remove_if_idle(position);
    }

    /// Forgets the part of an IO that still waits.
    pub(crate) fn cancel(&mut self, id: StreamId, number: u64) {
        let position = self.position(id);
        let waiting = &mut self.streams[position].waiting;
        if let Ok(index) = waiting.binary_search_by_key(&number, |io| io.number) {
            waiting.remove(index);
        }
        self.remove_if_idle(position);
    }
}

/// The first piece of `rest`, about `bytes` long.
fn first_piece(rest: &Range<u32>, bytes: u64) -> Range<u32> {
    let min = u64::from(PIECE_BYTES_MIN);
    let end = (u64::from(rest.start) + (1 << bytes.max(min).ilog2())).next_multiple_of(min);
    let cut = u32::try_from(end).ok().filter(|_| end + min <= u64::from(rest.end));
    rest.start..cut.unwrap_or(rest.end)
}
