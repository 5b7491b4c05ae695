//! Admission control: admits IO, counts it, and pauses writes for an exact volume snapshot.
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
//! [`Admission::floor`]). An old attempt lands before the reopen or never. The client cannot
//! observe the copyset in between, so the attempt counts as applied when the seq was raised. An
//! acknowledged quiesce needs none of this. (A *read-only* client of the live volume opens nothing.
//! It may see new data in one copyset, and then see old data, which belongs to the snapshot, arrive
//! in another.)
//!
//! A write that is *abandoned* with an unknown outcome (IO timeout, dropped future) may still land.
//! Until other IO has settled it (`abandoned.rs`), admission acknowledges no quiesce while its seq
//! is current. The MDS then bypasses this client, and the seal cuts off the stray attempt. A detach
//! reports unsettled writes to the MDS, with the same effect on later snapshots. A quiesce that can
//! never be acknowledged ends at once.
//!
//! Used by `volume.rs` (admission), `path/attempt.rs` (seq) and `volume/watch.rs` (quiesces and
//! their timers).

use crate::attachment::abandoned::AbandonedWrites;
use crate::block_device::IoErrorKind;
use crate::session::ClientSession;
use ogee_common::id::{CopysetId, VolumeSeq};
use ogee_common::sim::{self, InjectedBug};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, AtomicUsize, Ordering};
use tokio::sync::Notify;

/// The normal value of `Admission::lifecycle`, the lifecycle state of the attach.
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
struct AdmissionState {
    quiesce: Option<Quiesce>,
    /// Number of active write holds for a pool move (`volume/hold.rs`). Holds are independent of
    /// quiesces.
    holds: usize,
    /// Number of writes that have no final outcome.
    inflight: usize,
    /// Number of tasks that wait for writes to end. While it is 0, a write that ends notifies
    /// nobody.
    watchers: usize,
}

/// Whether a quiesce may be acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DrainOutcome {
    /// All writes have drained, so acknowledge the quiesce. From now on only the MDS can release
    /// it.
    Yes,
    /// Do not acknowledge, because an abandoned write may still be applied with the current seq.
    Never,
    /// The quiesce has been released or replaced, so there is nothing to acknowledge.
    Over,
}

#[derive(Debug)]
pub(crate) struct Admission {
    seq: AtomicU64,
    /// See [`Admission::floor`].
    floor: AtomicU64,
    lifecycle: AtomicU8,
    reads: AtomicUsize,
    state: Mutex<AdmissionState>,
    changed: Notify,
    /// An abandoned write is recorded here before it releases its permit and its position in the
    /// write order, so that later IO cannot miss it.
    pub(crate) abandoned: AbandonedWrites,
}

impl Admission {
    /// Admits all IO; writes carry `seq`.
    pub(crate) fn new(seq: VolumeSeq) -> Self {
        Self {
            seq: AtomicU64::new(seq.0),
            floor: AtomicU64::new(0),
            lifecycle: AtomicU8::new(RUNNING),
            reads: AtomicUsize::new(0),
            state: Mutex::default(),
            changed: Notify::new(),
            abandoned: AbandonedWrites::default(),
        }
    }

    /// The seq that a write sent now carries.
    pub(crate) fn seq(&self) -> VolumeSeq {
        VolumeSeq(self.seq.load(Ordering::SeqCst))
    }

    /// The minimum seq with which this client must have opened the layer on a copyset (OpenLayer)
    /// before it sends that copyset any other request. The copyset then refuses delayed writes from
    /// before the last snapshot. The floor exceeds [`Admission::seq`] only briefly.
    pub(crate) fn floor(&self) -> VolumeSeq {
        VolumeSeq(self.floor.load(Ordering::SeqCst))
    }

    /// Raises the seq while older writes may be in flight; never lowers it. Copysets report only
    /// seqs that the MDS has committed, so a seq from a refusal is as good as one from the MDS.
    pub(crate) fn raise_seq(&self, seq: VolumeSeq) {
        if seq > self.seq() {
            // Raise the floor first, so that any thread that sees the new seq also sees the new
            // floor.
            self.floor.fetch_max(seq.0, Ordering::SeqCst);
            self.seq.fetch_max(seq.0, Ordering::SeqCst);
        }
    }

    /// Whether an abandoned write may still land with the current seq.
    pub(crate) fn has_abandoned_writes(&self) -> bool {
        self.abandoned.may_land_with(self.seq())
    }

    /// Whether IO that has started may continue.
    pub(crate) fn check(&self) -> Result<(), IoErrorKind> {
        match self.lifecycle.load(Ordering::SeqCst) {
            RUNNING | CLOSING => Ok(()),
            lifecycle => Err(ended(lifecycle)),
        }
    }

    /// Whether IO may start.
    pub(crate) fn check_new(&self) -> Result<(), IoErrorKind> {
        match self.lifecycle.load(Ordering::SeqCst) {
            RUNNING => Ok(()),
            lifecycle => Err(ended(lifecycle)),
        }
    }

    /// Ends the attach permanently. `Fenced` takes precedence over `Closed`.
    pub(crate) fn end(&self, fenced: bool) {
        self.lifecycle.fetch_max(if fenced { FENCED } else { CLOSED }, Ordering::SeqCst);
        self.changed.notify_waiters();
    }

    /// Waits until [`Self::check`] fails.
    pub(crate) async fn ended(&self) {
        loop {
            let changed = self.changed.notified();
            if self.check().is_err() {
                return;
            }
            changed.await;
        }
    }

    /// Ends a read-only attach permanently because its content no longer exists.
    pub(crate) fn lose(&self) {
        self.lifecycle.fetch_max(GONE, Ordering::SeqCst);
        self.changed.notify_waiters();
    }

    /// Admits a write, after waiting for any quiesce to end.
    pub(crate) async fn enter_write(&self) -> Result<WritePermit<'_>, IoErrorKind> {
        loop {
            if let Some(permit) = self.try_enter_write()? {
                return Ok(permit);
            }
            let mut changed = std::pin::pin!(self.changed.notified());
            changed.as_mut().enable();
            if let Some(permit) = self.try_enter_write()? {
                return Ok(permit);
            }
            changed.await;
        }
    }

    fn try_enter_write(&self) -> Result<Option<WritePermit<'_>>, IoErrorKind> {
        let mut state = self.state.lock();
        // Check under the lock. Otherwise `close` could see no write in flight and return just
        // before this write is counted.
        self.check_new()?;
        if state.quiesce.is_some() || state.holds > 0 {
            return Ok(None);
        }
        state.inflight += 1;
        Ok(Some(WritePermit { admission: self }))
    }

    /// Admits a read. Quiesces do not affect reads.
    pub(crate) fn enter_read(&self) -> Result<ReadPermit<'_>, IoErrorKind> {
        self.reads.fetch_add(1, Ordering::SeqCst);
        let permit = ReadPermit { admission: self };
        self.check_new().map(|()| permit)
    }

    /// Refuses new IO. IO in flight may finish.
    pub(crate) fn refuse_new(&self) {
        self.lifecycle.fetch_max(CLOSING, Ordering::SeqCst);
        self.changed.notify_waiters();
    }

    /// Refuses new IO and waits until none is in flight.
    pub(crate) async fn close(&self) {
        self.refuse_new();
        self.wait(|state| {
            (state.inflight == 0 && self.reads.load(Ordering::SeqCst) == 0).then_some(())
        })
        .await;
    }

    /// Pauses new writes until [`Self::end_hold`].
    pub(crate) fn begin_hold(&self) {
        self.state.lock().holds += 1;
        self.changed.notify_waiters();
    }

    pub(crate) fn end_hold(&self) {
        self.state.lock().holds -= 1;
        self.changed.notify_waiters();
    }

    /// Waits until at least one write hold is active.
    pub(crate) async fn held(&self) {
        loop {
            let changed = self.changed.notified();
            if self.state.lock().holds > 0 {
                return;
            }
            changed.await;
        }
    }

    /// Waits until no write is in flight.
    pub(crate) async fn writes_ended(&self) {
        self.wait(|state| (state.inflight == 0).then_some(())).await;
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
                if state.inflight > 0 && !sim::injected(InjectedBug::EarlyQuiesceAck) {
                    return None;
                }
                if self.has_abandoned_writes() {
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
        // Raise the seq before ending the quiesce. Otherwise a new write could start with the old
        // seq, and change the snapshot that was just taken.
        if state.quiesce.is_some_and(|quiesce| quiesce.acknowledged) {
            let is_drained = state.inflight == 0 || sim::injected(InjectedBug::EarlyQuiesceAck);
            assert!(is_drained, "no write is in flight during an acknowledged quiesce");
            // No write with the old seq is in flight, so the floor can stay where it is, and the
            // copysets need not be reopened.
            self.seq.fetch_max(seq.0, Ordering::SeqCst);
        } else {
            self.raise_seq(seq);
        }
        state.quiesce = None;
        drop(state);
        self.changed.notify_waiters();
    }

    async fn wait<T>(&self, mut ready: impl FnMut(&mut AdmissionState) -> Option<T>) -> T {
        let mut watcher = AdmissionWaiter { admission: self, counted: false };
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
struct AdmissionWaiter<'a> {
    admission: &'a Admission,
    counted: bool,
}

impl Drop for AdmissionWaiter<'_> {
    fn drop(&mut self) {
        if self.counted {
            self.admission.state.lock().watchers -= 1;
        }
    }
}

/// The IO error for a `lifecycle` other than `RUNNING`.
const fn ended(lifecycle: u8) -> IoErrorKind {
    match lifecycle {
        FENCED => IoErrorKind::Fenced,
        GONE => IoErrorKind::Gone,
        _ => IoErrorKind::Closed,
    }
}

/// Counts one write as in flight until it is dropped. A quiesce or a detach waits for all permits.
#[derive(Debug)]
pub(crate) struct WritePermit<'a> {
    admission: &'a Admission,
}

impl WritePermit<'_> {
    /// Starts tracking the attempts of one part of the write.
    pub(crate) fn part<'a>(
        &'a self,
        session: &'a Arc<ClientSession>,
        copyset: CopysetId,
    ) -> UnsettledAttempts<'a> {
        UnsettledAttempts { admission: self.admission, session, copyset, seq: VolumeSeq(0) }
    }
}

impl Drop for WritePermit<'_> {
    fn drop(&mut self) {
        let mut state = self.admission.state.lock();
        state.inflight -= 1;
        let wake = state.watchers > 0;
        drop(state);
        if wake {
            self.admission.changed.notify_waiters();
        }
    }
}

#[derive(Debug)]
pub(crate) struct ReadPermit<'a> {
    admission: &'a Admission,
}

impl Drop for ReadPermit<'_> {
    fn drop(&mut self) {
        let left = self.admission.reads.fetch_sub(1, Ordering::SeqCst) - 1;
        if left == 0 && self.admission.lifecycle.load(Ordering::SeqCst) != RUNNING {
            self.admission.changed.notify_waiters();
        }
    }
}

/// Tracks the attempts of one part of a write that have an unknown outcome. Dropping it while any
/// remain marks the write as abandoned.
#[derive(Debug)]
pub(crate) struct UnsettledAttempts<'a> {
    admission: &'a Admission,
    session: &'a Arc<ClientSession>,
    copyset: CopysetId,
    /// The highest seq among the attempts with an unknown outcome; 0 if there are none.
    seq: VolumeSeq,
}

impl UnsettledAttempts<'_> {
    /// Records an attempt with `seq` before it is sent. Pass the result to [`Self::refused`].
    pub(crate) fn sending(&mut self, seq: VolumeSeq) -> VolumeSeq {
        let before = self.seq;
        self.seq = before.max(seq);
        before
    }

    /// Records that the attempt announced by [`Self::sending`] was refused and will never be
    /// applied. `before` is the value that `sending` returned.
    pub(crate) fn refused(&mut self, before: VolumeSeq) {
        self.seq = before;
    }

    /// Records that the copyset refused the attempt because it now requires seq `minimum`. All
    /// attempts of this part went to that copyset, so none with a lower seq can land any more.
    pub(crate) fn settled_below(&mut self, minimum: VolumeSeq, before: VolumeSeq) {
        self.seq = if self.seq < minimum { VolumeSeq(0) } else { before };
    }

    /// Records that no earlier attempt can be applied any more, because the newest attempt
    /// succeeded (see `session.rs`) or because the copyset refuses the seq or epoch of all of them.
    pub(crate) fn settled(&mut self) {
        self.seq = VolumeSeq(0);
    }
}

impl Drop for UnsettledAttempts<'_> {
    fn drop(&mut self) {
        if self.seq.0 != 0 {
            self.admission.abandoned.add(self.copyset, self.session, self.seq);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    const SEQ: VolumeSeq = VolumeSeq(3);

    fn enter(admission: &Admission) -> WritePermit<'_> {
        admission.enter_write().now_or_never().expect("admission is open").expect("the attach runs")
    }

    #[test]
    fn a_quiesced_admission_drains_acknowledges_and_resumes_with_the_new_seq() {
        let admission = Admission::new(SEQ);
        let inflight = enter(&admission);
        admission.quiesce(7);
        let mut waiting = Box::pin(admission.enter_write());
        assert!(waiting.as_mut().now_or_never().is_none());
        let mut drained = Box::pin(admission.drained(7));
        assert!(drained.as_mut().now_or_never().is_none());
        drop(inflight);
        assert_eq!(drained.as_mut().now_or_never(), Some(DrainOutcome::Yes));
        assert!(admission.release_unacknowledged(7), "an acknowledged quiesce does not expire");
        assert!(waiting.as_mut().now_or_never().is_none());
        admission.release(VolumeSeq(4));
        let permit =
            waiting.now_or_never().expect("admission is open again").expect("the attach runs");
        assert_eq!(
            (admission.seq(), admission.floor()),
            (VolumeSeq(4), VolumeSeq(0)),
            "nothing was in flight"
        );
        drop(permit);
        admission.release(VolumeSeq(4));
        assert_eq!(admission.floor(), VolumeSeq(0), "the same again");
        admission.release(VolumeSeq(5));
        assert_eq!(
            (admission.seq(), admission.floor()),
            (VolumeSeq(5), VolumeSeq(5)),
            "something may have been"
        );
    }

    #[test]
    fn an_unacknowledged_quiesce_expires() {
        let admission = Admission::new(SEQ);
        let inflight = enter(&admission);
        admission.quiesce(7);
        assert!(!admission.release_unacknowledged(7));
        drop(enter(&admission));
        assert_eq!(admission.drained(7).now_or_never(), Some(DrainOutcome::Over));
        drop(inflight);
        admission.quiesce(8);
        assert_eq!(admission.drained(7).now_or_never(), Some(DrainOutcome::Over));
        assert_eq!(admission.drained(8).now_or_never(), Some(DrainOutcome::Yes));
        admission.ack_refused(8);
        assert!(!admission.release_unacknowledged(8));
    }

    #[test]
    fn an_abandoned_write_forbids_acknowledging_until_the_seq_moved_on() {
        let session = ClientSession::new([0; 16], Default::default(), Default::default());
        let admission = Admission::new(SEQ);
        let permit = enter(&admission);
        let mut part = permit.part(&session, CopysetId(1));
        let before = part.sending(SEQ);
        part.refused(before);
        drop(part);
        let mut part = permit.part(&session, CopysetId(1));
        part.sending(SEQ);
        part.settled();
        drop(part);
        admission.quiesce(1);
        drop(permit);
        assert_eq!(admission.drained(1).now_or_never(), Some(DrainOutcome::Yes));
        admission.release(SEQ);

        let permit = enter(&admission);
        let mut part = permit.part(&session, CopysetId(1));
        part.sending(SEQ);
        let before = part.sending(SEQ);
        part.refused(before);
        drop(part);
        drop(permit);
        admission.quiesce(2);
        assert_eq!(admission.drained(2).now_or_never(), Some(DrainOutcome::Never));
        admission.release(VolumeSeq(4));
        admission.quiesce(3);
        assert_eq!(admission.drained(3).now_or_never(), Some(DrainOutcome::Yes));
    }

    #[test]
    fn close_waits_for_reads_and_writes_and_refuses_new_ones() {
        let admission = Admission::new(SEQ);
        let write = enter(&admission);
        let read = admission.enter_read().expect("the attach runs");
        let mut close = Box::pin(admission.close());
        assert!(close.as_mut().now_or_never().is_none());
        assert_eq!(
            admission.enter_write().now_or_never().map(|r| r.map(drop)),
            Some(Err(IoErrorKind::Closed))
        );
        assert_eq!(admission.enter_read().map(drop), Err(IoErrorKind::Closed));
        assert_eq!(admission.check(), Ok(()));
        drop(write);
        assert!(close.as_mut().now_or_never().is_none());
        drop(read);
        assert!(close.now_or_never().is_some());
        admission.end(true);
        admission.end(false);
        assert_eq!(admission.check(), Err(IoErrorKind::Fenced));
    }
}
