//! The gate: admits IO, counts it, and pauses writes for an exact volume snapshot.
//!
//! ```text
//!            Quiesce(token)                    drained, ack about to be sent
//!   open ─────────────────> quiesced ───────────────────────────────────> acknowledged
//!    ^                       │ State, or QUIESCE_RELEASE_AFTER                 │ State only
//!    └───────────────────────┴────────────────────────────────────────────────┘
//! ```
//!
//! Why a snapshot is exact (`docs/internals/invariants.md`): a write is counted from before its
//! first attempt until its final outcome, and it reads the seq only while it is counted. The client
//! acknowledges a quiesce only at a count of zero, so no write with the old seq is in flight or can
//! start. Only the MDS releases an **acknowledged** quiesce, after it has raised the seq or
//! abandoned the snapshot. With a timeout, a write with the old seq could follow the snapshot's
//! commit, and no copyset would refuse it. An **unacknowledged** quiesce expires after
//! `QUIESCE_RELEASE_AFTER`, because the MDS does not rely on it. The MDS *bypasses* the client
//! instead: it raises the minimum seq in every copyset, and the client learns the new seq when a
//! write is refused.
//!
//! After a bypass, old writes may still be in flight to copysets that are not sealed yet. They
//! belong to the snapshot; new writes do not. Everything this client reads or writes with the new
//! seq must come after them, so it first reopens each copyset with that seq (`fence.rs`,
//! [`Gate::floor`]). An old attempt lands before the reopen or never. The client cannot observe the
//! copyset in between, so the attempt counts as applied when the seq was raised. An acknowledged
//! quiesce needs none of this. (A *read-only* client of the live volume opens nothing. It may see
//! new data in one copyset, and then see old data, which belongs to the snapshot, arrive in
//! another.)
//!
//! A write that is *abandoned* with an unknown outcome (IO timeout, dropped future) may still land.
//! Until other IO has settled it (`abandoned.rs`), the gate acknowledges no quiesce while its seq
//! is current. The MDS then bypasses this client, and the seal cuts off the stray attempt. A detach
//! reports unsettled writes to the MDS, with the same effect on later snapshots.
//!
//! Used by `volume.rs` (admission), `attempt.rs` (seq) and `watch.rs` (quiesces and their timers).

use crate::block_device::IoErrorKind;
use crate::path::abandoned::AbandonedWrites;
use crate::path::session::ClientSession;
use ogee_common::id::{CopysetId, VolumeSeq};
use ogee_common::sim::{self, InjectedBug};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, AtomicUsize, Ordering};
use tokio::sync::Notify;

/// The normal value of `Gate::life`, the lifecycle state of the attach.
const RUNNING: u8 = 0;
/// New IO is refused; IO in flight may finish.
const CLOSING: u8 = 1;
/// All IO fails with `Closed`.
const CLOSED: u8 = 2;
/// All IO fails with `Fenced`.
const FENCED: u8 = 3;
/// All IO fails with `Gone`.
const GONE: u8 = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Quiesce {
    token: u64,
    acknowledged: bool,
}

#[derive(Debug, Default)]
struct GateState {
    quiesce: Option<Quiesce>,
    /// Number of the next write.
    next: u64,
    /// Numbers of the writes that have no final outcome; bounded by what front ends have in flight.
    inflight: BTreeSet<u64>,
    /// Number of tasks waiting for writes to end. At 0, the wakeup is skipped.
    watchers: usize,
}

/// Whether a quiesce may be acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DrainOutcome {
    /// From now on only the MDS can release the quiesce.
    Yes,
    /// An abandoned write may still land.
    Never,
    /// The quiesce is over, or another one took its place.
    Over,
}

#[derive(Debug)]
pub(crate) struct Gate {
    seq: AtomicU64,
    /// See [`Gate::floor`].
    floor: AtomicU64,
    life: AtomicU8,
    reads: AtomicUsize,
    state: Mutex<GateState>,
    changed: Notify,
    /// A write is added before it gives up its ticket and its place in the write order.
    pub(crate) abandoned: AbandonedWrites,
}

impl Gate {
    /// An open gate; writes carry `seq`.
    pub(crate) fn new(seq: VolumeSeq) -> Self {
        Self {
            seq: AtomicU64::new(seq.0),
            floor: AtomicU64::new(0),
            life: AtomicU8::new(RUNNING),
            reads: AtomicUsize::new(0),
            state: Mutex::new(GateState { next: 1, ..GateState::default() }),
            changed: Notify::new(),
            abandoned: AbandonedWrites::default(),
        }
    }

    /// The seq that a write sent now carries.
    pub(crate) fn seq(&self) -> VolumeSeq {
        VolumeSeq(self.seq.load(Ordering::SeqCst))
    }

    /// The minimum seq with which a copyset must be opened before it gets any other request.
    /// Exceeds [`Gate::seq`] only briefly.
    pub(crate) fn floor(&self) -> VolumeSeq {
        VolumeSeq(self.floor.load(Ordering::SeqCst))
    }

    /// Raises the seq while older writes may be in flight; never lowers it. Copysets report only
    /// seqs that the MDS has committed, so a seq from a refusal is as good as one from the MDS.
    pub(crate) fn raise_seq(&self, seq: VolumeSeq) {
        if seq > self.seq() {
            // Floor first, so that a reader of the new seq also sees the new floor.
            self.floor.fetch_max(seq.0, Ordering::SeqCst);
            self.seq.fetch_max(seq.0, Ordering::SeqCst);
        }
    }

    /// Whether an abandoned write may still land with the current seq.
    pub(crate) fn has_strays(&self) -> bool {
        self.abandoned.may_land_with(self.seq())
    }

    /// Whether IO that has started may go on.
    pub(crate) fn check(&self) -> Result<(), IoErrorKind> {
        match self.life.load(Ordering::SeqCst) {
            RUNNING | CLOSING => Ok(()),
            life => Err(ended(life)),
        }
    }

    /// Whether IO may start.
    pub(crate) fn check_new(&self) -> Result<(), IoErrorKind> {
        match self.life.load(Ordering::SeqCst) {
            RUNNING => Ok(()),
            life => Err(ended(life)),
        }
    }

    /// Ends the attach permanently. `Fenced` takes precedence over `Closed`.
    pub(crate) fn end(&self, fenced: bool) {
        self.life.fetch_max(if fenced { FENCED } else { CLOSED }, Ordering::SeqCst);
        self.changed.notify_waiters();
    }

    /// Ends a read-only attach permanently because its content no longer exists.
    pub(crate) fn lose(&self) {
        self.life.fetch_max(GONE, Ordering::SeqCst);
        self.changed.notify_waiters();
    }

    /// Admits a write, after waiting for any quiesce to end.
    pub(crate) async fn enter_write(&self) -> Result<WriteTicket<'_>, IoErrorKind> {
        loop {
            if let Some(ticket) = self.try_enter_write()? {
                return Ok(ticket);
            }
            let mut changed = std::pin::pin!(self.changed.notified());
            changed.as_mut().enable();
            if let Some(ticket) = self.try_enter_write()? {
                return Ok(ticket);
            }
            changed.await;
        }
    }

    fn try_enter_write(&self) -> Result<Option<WriteTicket<'_>>, IoErrorKind> {
        let mut state = self.state.lock();
        // Under the lock, so that a drain that began after `close` misses no write.
        self.check_new()?;
        if state.quiesce.is_some() {
            return Ok(None);
        }
        let number = state.next;
        state.next += 1;
        state.inflight.insert(number);
        Ok(Some(WriteTicket { gate: self, number }))
    }

    /// Admits a read. Quiesces do not affect reads.
    pub(crate) fn enter_read(&self) -> Result<ReadTicket<'_>, IoErrorKind> {
        self.reads.fetch_add(1, Ordering::SeqCst);
        let ticket = ReadTicket { gate: self };
        self.check_new().map(|()| ticket)
    }

    /// Waits until every write that entered before the call has ended.
    pub(crate) async fn settle(&self) -> Result<(), IoErrorKind> {
        self.check_new()?;
        let before = self.state.lock().next;
        self.wait(|state| {
            state.inflight.first().is_none_or(|first| *first >= before).then_some(())
        })
        .await;
        self.check()
    }

    /// Refuses new IO. IO in flight may finish.
    pub(crate) fn refuse_new(&self) {
        self.life.fetch_max(CLOSING, Ordering::SeqCst);
        self.changed.notify_waiters();
    }

    /// Refuses new IO and waits until none is in flight.
    pub(crate) async fn close(&self) {
        self.refuse_new();
        self.wait(|state| {
            (state.inflight.is_empty() && self.reads.load(Ordering::SeqCst) == 0).then_some(())
        })
        .await;
    }

    /// Pauses new writes. Replaces any current quiesce.
    pub(crate) fn quiesce(&self, token: u64) {
        self.state.lock().quiesce = Some(Quiesce { token, acknowledged: false });
        self.changed.notify_waiters();
    }

    /// Waits until the quiesce `token` may be acknowledged, and if so marks it as acknowledged in
    /// the same step.
    pub(crate) async fn drained(&self, token: u64) -> DrainOutcome {
        self.wait(|state| match &mut state.quiesce {
            Some(quiesce) if quiesce.token == token => {
                if !state.inflight.is_empty() && !sim::injected(InjectedBug::EarlyQuiesceAck) {
                    return None;
                }
                if self.has_strays() {
                    return Some(DrainOutcome::Never);
                }
                quiesce.acknowledged = true;
                Some(DrainOutcome::Yes)
            }
            _ => Some(DrainOutcome::Over),
        })
        .await
    }

    /// Records that the MDS refused the acknowledgement of `token` and does not rely on the
    /// quiesce.
    pub(crate) fn ack_refused(&self, token: u64) {
        let mut state = self.state.lock();
        if let Some(quiesce) = state.quiesce.as_mut().filter(|h| h.token == token) {
            quiesce.acknowledged = false;
        }
    }

    /// Releases the quiesce `token` unless it was acknowledged. Returns whether it is still active.
    pub(crate) fn release_unacknowledged(&self, token: u64) -> bool {
        let mut state = self.state.lock();
        match state.quiesce {
            Some(quiesce) if quiesce.token == token && quiesce.acknowledged => true,
            Some(quiesce) if quiesce.token == token => {
                state.quiesce = None;
                drop(state);
                self.changed.notify_waiters();
                false
            }
            _ => false,
        }
    }

    /// Applies the state from the MDS: writes carry `seq` from now on, and any quiesce ends.
    pub(crate) fn release(&self, seq: VolumeSeq) {
        let mut state = self.state.lock();
        // Before the quiesce ends, so that no write enters with the old seq.
        if state.quiesce.is_some_and(|quiesce| quiesce.acknowledged) {
            // No write is in flight, so the floor can stay.
            self.seq.fetch_max(seq.0, Ordering::SeqCst);
        } else {
            self.raise_seq(seq);
        }
        state.quiesce = None;
        drop(state);
        self.changed.notify_waiters();
    }

    async fn wait<T>(&self, mut ready: impl FnMut(&mut GateState) -> Option<T>) -> T {
        let mut watcher = GateWaiter { gate: self, counted: false };
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            changed.as_mut().enable();
            {
                let mut state = self.state.lock();
                if let Some(result) = ready(&mut state) {
                    drop(state);
                    return result;
                }
                if !watcher.counted {
                    state.watchers += 1;
                    watcher.counted = true;
                }
            }
            changed.await;
        }
    }
}

/// Keeps the count of waiting tasks correct if a wait is cancelled.
struct GateWaiter<'a> {
    gate: &'a Gate,
    counted: bool,
}

impl Drop for GateWaiter<'_> {
    fn drop(&mut self) {
        if self.counted {
            self.gate.state.lock().watchers -= 1;
        }
    }
}

/// The IO error for a `life` other than `RUNNING`.
const fn ended(life: u8) -> IoErrorKind {
    match life {
        FENCED => IoErrorKind::Fenced,
        GONE => IoErrorKind::Gone,
        _ => IoErrorKind::Closed,
    }
}

/// A write between its start and its final outcome.
#[derive(Debug)]
pub(crate) struct WriteTicket<'a> {
    gate: &'a Gate,
    number: u64,
}

impl WriteTicket<'_> {
    /// Starts tracking the attempts of one part of the write.
    pub(crate) fn part<'a>(
        &'a self,
        session: &'a Arc<ClientSession>,
        copyset: CopysetId,
    ) -> UnsettledAttempts<'a> {
        UnsettledAttempts { gate: self.gate, session, copyset, seq: VolumeSeq(0) }
    }
}

impl Drop for WriteTicket<'_> {
    fn drop(&mut self) {
        let mut state = self.gate.state.lock();
        state.inflight.remove(&self.number);
        let wake = state.watchers > 0;
        drop(state);
        if wake {
            self.gate.changed.notify_waiters();
        }
    }
}

#[derive(Debug)]
pub(crate) struct ReadTicket<'a> {
    gate: &'a Gate,
}

impl Drop for ReadTicket<'_> {
    fn drop(&mut self) {
        let left = self.gate.reads.fetch_sub(1, Ordering::SeqCst) - 1;
        if left == 0 && self.gate.life.load(Ordering::SeqCst) != RUNNING {
            self.gate.changed.notify_waiters();
        }
    }
}

/// Tracks the attempts of one part of a write that have an unknown outcome. Dropping it while any
/// remain marks the write as abandoned.
#[derive(Debug)]
pub(crate) struct UnsettledAttempts<'a> {
    gate: &'a Gate,
    session: &'a Arc<ClientSession>,
    copyset: CopysetId,
    /// Highest seq of such attempts; 0 if none.
    seq: VolumeSeq,
}

impl UnsettledAttempts<'_> {
    /// Records an attempt with `seq` before it is sent. Pass the result to [`Self::refused`].
    pub(crate) fn sending(&mut self, seq: VolumeSeq) -> VolumeSeq {
        let before = self.seq;
        self.seq = before.max(seq);
        before
    }

    /// The attempt that [`Self::sending`] announced was refused: it will never be applied.
    pub(crate) fn refused(&mut self, before: VolumeSeq) {
        self.seq = before;
    }

    /// Records that the copyset refused the attempt because it now requires seq `minimum`. All
    /// attempts of this part went to that copyset, so none with a lower seq can land any more.
    pub(crate) fn settled_below(&mut self, minimum: VolumeSeq, before: VolumeSeq) {
        self.seq = if self.seq < minimum { VolumeSeq(0) } else { before };
    }

    /// No earlier attempt can be applied any more: the newest one succeeded (see `session.rs`), or
    /// the copyset refuses the seq or the epoch of all of them.
    pub(crate) fn settled(&mut self) {
        self.seq = VolumeSeq(0);
    }
}

impl Drop for UnsettledAttempts<'_> {
    fn drop(&mut self) {
        if self.seq.0 != 0 {
            self.gate.abandoned.add(self.copyset, self.session, self.seq);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    const SEQ: VolumeSeq = VolumeSeq(3);

    fn enter(gate: &Gate) -> WriteTicket<'_> {
        gate.enter_write().now_or_never().expect("the gate is open").expect("the attach runs")
    }

    #[test]
    fn a_quiesced_gate_drains_acknowledges_and_lets_go_with_the_new_seq() {
        let gate = Gate::new(SEQ);
        let inflight = enter(&gate);
        gate.quiesce(7);
        let mut waiting = Box::pin(gate.enter_write());
        assert!(waiting.as_mut().now_or_never().is_none());
        let mut drained = Box::pin(gate.drained(7));
        assert!(drained.as_mut().now_or_never().is_none());
        drop(inflight);
        assert_eq!(drained.as_mut().now_or_never(), Some(DrainOutcome::Yes));
        assert!(gate.release_unacknowledged(7), "an acknowledged quiesce is not let go by time");
        assert!(waiting.as_mut().now_or_never().is_none());
        gate.release(VolumeSeq(4));
        let ticket =
            waiting.now_or_never().expect("the gate is open again").expect("the attach runs");
        assert_eq!(
            (gate.seq(), gate.floor()),
            (VolumeSeq(4), VolumeSeq(0)),
            "nothing was under way"
        );
        drop(ticket);
        gate.release(VolumeSeq(4));
        assert_eq!(gate.floor(), VolumeSeq(0), "the same again");
        gate.release(VolumeSeq(5));
        assert_eq!(
            (gate.seq(), gate.floor()),
            (VolumeSeq(5), VolumeSeq(5)),
            "something may have been"
        );
    }

    #[test]
    fn an_unacknowledged_quiesce_is_let_go_by_time() {
        let gate = Gate::new(SEQ);
        let inflight = enter(&gate);
        gate.quiesce(7);
        assert!(!gate.release_unacknowledged(7));
        drop(enter(&gate));
        assert_eq!(gate.drained(7).now_or_never(), Some(DrainOutcome::Over));
        drop(inflight);
        gate.quiesce(8);
        assert_eq!(gate.drained(7).now_or_never(), Some(DrainOutcome::Over));
        assert_eq!(gate.drained(8).now_or_never(), Some(DrainOutcome::Yes));
        gate.ack_refused(8);
        assert!(!gate.release_unacknowledged(8));
    }

    #[test]
    fn an_abandoned_write_forbids_acknowledging_until_the_seq_moved_on() {
        let session = ClientSession::new([0; 16], Default::default());
        let gate = Gate::new(SEQ);
        let ticket = enter(&gate);
        let mut part = ticket.part(&session, CopysetId(1));
        let before = part.sending(SEQ);
        part.refused(before);
        drop(part);
        let mut part = ticket.part(&session, CopysetId(1));
        part.sending(SEQ);
        part.settled();
        drop(part);
        gate.quiesce(1);
        drop(ticket);
        assert_eq!(gate.drained(1).now_or_never(), Some(DrainOutcome::Yes));
        gate.release(SEQ);

        let ticket = enter(&gate);
        let mut part = ticket.part(&session, CopysetId(1));
        part.sending(SEQ);
        let before = part.sending(SEQ);
        part.refused(before);
        drop(part);
        drop(ticket);
        gate.quiesce(2);
        assert_eq!(gate.drained(2).now_or_never(), Some(DrainOutcome::Never));
        gate.release(VolumeSeq(4));
        gate.quiesce(3);
        assert_eq!(gate.drained(3).now_or_never(), Some(DrainOutcome::Yes));
    }

    #[test]
    fn settle_waits_for_earlier_writes_only() {
        let gate = Gate::new(SEQ);
        let earlier = enter(&gate);
        let mut settle = Box::pin(gate.settle());
        assert!(settle.as_mut().now_or_never().is_none());
        let later = enter(&gate);
        drop(earlier);
        assert_eq!(settle.now_or_never(), Some(Ok(())));
        drop(later);
    }

    #[test]
    fn close_waits_for_reads_and_writes_and_refuses_new_ones() {
        let gate = Gate::new(SEQ);
        let write = enter(&gate);
        let read = gate.enter_read().expect("the attach runs");
        let mut close = Box::pin(gate.close());
        assert!(close.as_mut().now_or_never().is_none());
        assert_eq!(
            gate.enter_write().now_or_never().map(|r| r.map(drop)),
            Some(Err(IoErrorKind::Closed))
        );
        assert_eq!(gate.enter_read().map(drop), Err(IoErrorKind::Closed));
        assert_eq!(gate.check(), Ok(()));
        drop(write);
        assert!(close.as_mut().now_or_never().is_none());
        drop(read);
        assert!(close.now_or_never().is_some());
        gate.end(true);
        gate.end(false);
        assert_eq!(gate.check(), Err(IoErrorKind::Fenced));
    }
}
