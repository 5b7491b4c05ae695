//! Asynchronous events (NVMe Base Specification 2.0, section 5.2). Most are detected by comparing
//! the subsystem's current state, a [`View`], with the previous one.
//!
//! Invariant: reading a log page never cancels an event that is still to be sent. The reader may be
//! a tool such as `nvme ana-log`, and then the host's kernel has learnt nothing.

use super::{View, logs};
use crate::wire::Status;
use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hash, Hasher};

/// The most Asynchronous Event Request commands that a controller keeps outstanding (AERL + 1).
pub(super) const REQUESTS_MAX: u8 = 4;
const TOO_MANY_REQUESTS: Status = Status(0x105).do_not_retry();

/// What an event says has changed.
#[derive(Debug, Clone, Copy)]
pub(super) enum Notice {
    AnaState,
    Namespace,
    Discovery,
}

impl Notice {
    /// The most urgent comes first.
    const ALL: [Self; 3] = [Self::AnaState, Self::Namespace, Self::Discovery];

    /// The bits of the notices that a controller can send (OAES).
    pub(super) fn supported(view: &View<'_>) -> u32 {
        match view {
            View::Discovery(_) => Self::Discovery.bit(),
            View::Subsystem(_) => Self::AnaState.bit() | Self::Namespace.bit(),
        }
    }

    fn bit(self) -> u32 {
        match self {
            Self::AnaState => 1 << 11,
            Self::Namespace => 1 << 8,
            Self::Discovery => 1 << 31,
        }
    }

    fn log(self) -> u8 {
        match self {
            Self::AnaState => logs::ANA,
            Self::Namespace => logs::CHANGED_NAMESPACES,
            Self::Discovery => logs::DISCOVERY,
        }
    }

    /// Dword 0 of the completion.
    fn result(self) -> u32 {
        const TYPE_NOTICE: u8 = 2;
        let information = match self {
            Self::AnaState => 0x03,
            Self::Namespace => 0x00,
            Self::Discovery => 0xf0,
        };
        u32::from_le_bytes([TYPE_NOTICE, information, self.log(), 0])
    }
}

/// The state of one kind of notice.
#[derive(Debug, Default)]
struct Topic {
    /// A hash of the state that this notice is about, as last seen. A different hash means a
    /// change.
    seen: Option<u64>,
    changes: u64,
    /// The value of `changes` when the last event was sent to the host.
    announced: u64,
    /// The value of `changes` when the host last read and cleared the notice's log page.
    cleared: u64,
    /// After an event, the next one waits until the host has cleared the log.
    is_masked: bool,
}

#[derive(Debug, Default)]
pub(super) struct Events {
    /// The command ids of the host's outstanding Asynchronous Event Requests, oldest first.
    requests: VecDeque<u16>,
    topics: [Topic; Notice::ALL.len()],
}

impl Events {
    pub(super) fn observe(&mut self, view: &View<'_>) {
        if let View::Subsystem(subsystem) = view {
            self.compare(Notice::AnaState, subsystem.accessible);
            self.compare(Notice::Namespace, (subsystem.size_bytes, subsystem.read_only));
        }
    }

    pub(super) fn note(&mut self, notice: Notice) {
        self.topics[notice as usize].changes += 1;
    }

    fn compare(&mut self, notice: Notice, state: impl Hash) {
        let mut hasher = DefaultHasher::new();
        state.hash(&mut hasher);
        let hash = hasher.finish();
        let topic = &mut self.topics[notice as usize];
        if topic.seen.replace(hash).is_some_and(|before| before != hash) {
            topic.changes += 1;
        }
    }

    pub(super) fn hold(&mut self, cid: u16) -> Result<(), Status> {
        if self.requests.len() == usize::from(REQUESTS_MAX) {
            return Err(TOO_MANY_REQUESTS);
        }
        self.requests.push_back(cid);
        Ok(())
    }

    /// Returns the command id and result of the next event to send. A notice that the host has not
    /// `enabled` is kept for later rather than dropped, because Linux reads the ANA log before it
    /// enables events, and would miss a change in between.
    pub(super) fn next(&mut self, enabled: u32) -> Option<(u16, u32)> {
        let notice = Notice::ALL.into_iter().find(|&notice| {
            let topic = &self.topics[notice as usize];
            enabled & notice.bit() != 0 && topic.announced < topic.changes && !topic.is_masked
        })?;
        let cid = self.requests.pop_front()?;
        let topic = &mut self.topics[notice as usize];
        topic.announced = topic.changes;
        topic.is_masked = true;
        Some((cid, notice.result()))
    }

    /// The generation number for the notice's log page. It begins at 1, and grows with each change.
    pub(super) fn generation(&self, notice: Notice) -> u64 {
        self.topics[notice as usize].changes + 1
    }

    /// Whether there was a change since the host cleared the log.
    pub(super) fn has_changed(&self, notice: Notice) -> bool {
        let topic = &self.topics[notice as usize];
        topic.cleared < topic.changes
    }

    /// Records that the host has read a log page without the Retain Asynchronous Event bit, which
    /// allows the next event for that page.
    pub(super) fn clear(&mut self, log: u8) {
        if let Some(notice) = Notice::ALL.into_iter().find(|notice| notice.log() == log) {
            let topic = &mut self.topics[notice as usize];
            topic.cleared = topic.changes;
            topic.is_masked = false;
        }
    }
}
