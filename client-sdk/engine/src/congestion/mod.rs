//! Congestion control, which keeps a volume's queued IO in its client, where it delays no other
//! volume.
//!
//! A volume has one window for each chunkserver and kind of IO, shared by all its handles. Volumes
//! do not share windows. Like TCP connections, they find their fair shares from the delay that they
//! cause each other, so it does not matter on which host a competing volume (a *neighbour*) runs
//! (ADR 0033).
//!
//! This file adds locking and waiting to `window.rs` and `control.rs`, which do no IO. Invariant: a
//! window only delays the first attempt of a request. No guarantee of order or durability depends
//! on it.

mod control;
#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;
mod window;

use control::{Sent, Sharing};
use ogee_common::clock::{self, Instant};
use ogee_common::id::ChunkserverId;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use window::{Grant, Window};
pub(crate) use window::{PIECE_BYTES_MIN, StreamId};

/// How long a volume keeps leaving room for competing volumes after it has last heard of any, in
/// microseconds. Not every chunkserver sees the competitors, so a reply without such a report does
/// not prove that they are gone.
const NEIGHBOURS_REMEMBERED: u64 = 2_000_000;
/// Interval between checks for neighbours within this client, in microseconds.
const LOOK_INTERVAL: u64 = 100_000;

/// Kinds of requests. Each has its own windows, because only latencies of one kind are comparable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Traffic {
    Read,
    Write,
    Zero,
}

/// Selects one of a volume's windows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WindowKey {
    /// `None` while the leader is unknown.
    pub(crate) chunkserver: Option<ChunkserverId>,
    pub(crate) traffic: Traffic,
    /// Small IO has its own windows, so that it does not wait behind large IO of the same volume.
    pub(crate) is_small: bool,
    pub(crate) gives_way: bool,
}

/// The pieces that the window has admitted for a queued IO, and that the IO has not sent yet.
#[derive(Debug, Default)]
struct Mailbox {
    grants: VecDeque<Grant>,
    waker: Option<Waker>,
}

#[derive(Debug, Default)]
struct WindowTable {
    windows: BTreeMap<WindowKey, Window>,
    mailboxes: BTreeMap<u64, Mailbox>,
    last_number: u64,
    shared_until: u64,
    next_look: u64,
    is_urgent: bool,
}

impl WindowTable {
    fn window(&mut self, key: WindowKey, now: u64) -> &mut Window {
        let unit = if key.is_small { PIECE_BYTES_MIN / 2 } else { PIECE_BYTES_MIN };
        let window = self.windows.entry(key).or_insert_with(|| Window::new(unit));
        window.set_sharing(match key.gives_way {
            _ if self.is_urgent || now >= self.shared_until => Sharing::Alone,
            true => Sharing::Yielding,
            false => Sharing::Equal,
        });
        window
    }

    /// Hands out all free room in a window to queued IOs, and wakes them. The room counts as in
    /// flight at once, so an IO that is no longer polled looks like a request without a reply.
    fn dispatch(&mut self, key: WindowKey, now: u64) {
        while !self.mailboxes.is_empty()
            && let Some((number, grant)) = self.window(key, now).next(now)
        {
            let mailbox = self.mailboxes.get_mut(&number).expect("each waiting IO has one");
            mailbox.grants.push_back(grant);
            if let Some(waker) = &mailbox.waker {
                waker.wake_by_ref();
            }
        }
    }
}

/// The windows of one attach.
#[derive(Debug)]
pub(crate) struct Windows {
    table: Mutex<WindowTable>,
    created: Instant,
    created_unix_micros: u64,
}

/// The result of [`Windows::enter`].
pub(crate) enum WindowEntry {
    Whole(WindowPermit),
    Queued(QueuedIo),
}

impl Windows {
    pub(crate) fn new() -> Arc<Self> {
        let created_unix_micros = clock::unix_ms() * 1000;
        Arc::new(Self { table: Mutex::default(), created: clock::now(), created_unix_micros })
    }

    fn now(&self) -> u64 {
        self.created_unix_micros + clock::micros(self.created.elapsed())
    }

    /// Sets whether the attach is urgent. An urgent attach ignores its neighbours.
    pub(crate) fn set_urgent(&self, is_urgent: bool) {
        self.table.lock().is_urgent = is_urgent;
    }

    /// Records that a chunkserver has reported neighbours.
    pub(crate) fn note_neighbours(&self) {
        self.table.lock().shared_until = self.now() + NEIGHBOURS_REMEMBERED;
    }

    /// Requests room in a window for the bytes `range`. Calls `has_neighbours` at most once per
    /// `LOOK_INTERVAL` to learn whether other volumes of this client are active.
    pub(crate) fn enter(
        self: &Arc<Self>,
        key: WindowKey,
        stream: StreamId,
        range: Range<u32>,
        has_neighbours: impl FnOnce() -> bool,
    ) -> WindowEntry {
        let now = self.now();
        let place = Place { windows: self.clone(), key, stream };
        let mut table = self.table.lock();
        if now >= table.next_look {
            let had_neighbours = table.shared_until > table.next_look;
            table.next_look = now + LOOK_INTERVAL;
            if has_neighbours() {
                table.shared_until = now + NEIGHBOURS_REMEMBERED;
            } else if had_neighbours {
                // An idle volume gets no replies, and so no reports of competing volumes. Assume
                // that the competitors are still active until the replies to this volume's next
                // requests have arrived.
                table.shared_until = table.shared_until.max(table.next_look);
            }
        }
        table.last_number += 1;
        let number = table.last_number;
        if let Some(grant) = table.window(key, now).enter(stream, number, range, now) {
            return WindowEntry::Whole(WindowPermit::new(place, grant));
        }
        table.mailboxes.insert(number, Mailbox::default());
        WindowEntry::Queued(QueuedIo { place, number })
    }
}

#[derive(Debug, Clone)]
struct Place {
    windows: Arc<Windows>,
    key: WindowKey,
    stream: StreamId,
}

/// An IO's position in the queue of a window. Dropping it gives up the pieces not yet taken.
pub(crate) struct QueuedIo {
    place: Place,
    number: u64,
}

impl QueuedIo {
    /// Waits for the next piece; there must be one. Cancellation-safe.
    pub(crate) async fn next(&self) -> WindowPermit {
        let Place { windows, key, .. } = &self.place;
        loop {
            // Dispatch again after a timeout, because if the requests in flight hang, no reply will
            // trigger it.
            let time_limit = {
                let now = windows.now();
                let mut table = windows.table.lock();
                table.dispatch(*key, now);
                Duration::from_micros(table.window(*key, now).stall_after())
            };
            let granted = std::future::poll_fn(|cx| self.poll_grant(cx));
            if let Ok(grant) = tokio::time::timeout(time_limit, granted).await {
                let mut permit = WindowPermit::new(self.place.clone(), grant);
                permit.was_queued = true;
                return permit;
            }
        }
    }

    fn poll_grant(&self, cx: &Context<'_>) -> Poll<Grant> {
        let mut table = self.place.windows.table.lock();
        let mailbox = table.mailboxes.get_mut(&self.number).expect("only our drop removes it");
        mailbox.waker = Some(cx.waker().clone());
        mailbox.grants.pop_front().map_or(Poll::Pending, Poll::Ready)
    }
}

impl Drop for QueuedIo {
    fn drop(&mut self) {
        let Place { windows, key, stream } = &self.place;
        let now = windows.now();
        let mut table = windows.table.lock();
        let unused = table.mailboxes.remove(&self.number).unwrap_or_default().grants;
        let window = table.window(*key, now);
        window.cancel(*stream, self.number);
        unused.iter().for_each(|grant| window.finish(*stream, &grant.sent, false, now));
        table.dispatch(*key, now);
    }
}

/// Room in a window for one request, until this is dropped.
#[derive(Debug)]
pub(crate) struct WindowPermit {
    /// The part of the IO's range that the request may cover.
    pub(crate) piece: Range<u32>,
    pub(crate) was_queued: bool,
    place: Place,
    sent: Sent,
    has_succeeded: bool,
}

impl WindowPermit {
    fn new(place: Place, Grant { piece, sent }: Grant) -> Self {
        Self { piece, was_queued: false, place, sent, has_succeeded: false }
    }

    /// Frees the room, and updates the window with the request's latency.
    pub(crate) fn succeeded(mut self) {
        self.has_succeeded = true;
    }
}

impl Drop for WindowPermit {
    fn drop(&mut self) {
        let Place { windows, key, stream } = &self.place;
        let now = windows.now();
        let mut table = windows.table.lock();
        table.window(*key, now).finish(*stream, &self.sent, self.has_succeeded, now);
        table.dispatch(*key, now);
    }
}
