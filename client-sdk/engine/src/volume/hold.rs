//! Holds a volume's writes while a move to another pool copies the last changes
//! (`docs/internals/cutover.md`).
//!
//! Invariants: the client reports a hold only when no write can land any more: neither its own, nor
//! an abandoned one, nor one of an earlier client. A hold expires by the client's own clock, unless
//! the client has confirmed it.

use crate::attachment::Attachment;
use crate::cluster::routing::ReplicaAddr;
use crate::control::AbortOnDrop;
use crate::path::attempt::DataPath;
use crate::session::ClientSession;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use ogee_common::clock::{self, Instant};
use ogee_common::limits::{HOLD_MAX, HOLD_PREPARE_TIMEOUT};
use ogee_common::sim::{self, InjectedBug, SimEvent};
use ogee_proto::mds::{AnswerHoldRequest, HoldAnswer, HoldOrder};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{timeout, timeout_at};

/// A hold on a volume's writes for a pool move. New writes wait until this value is dropped.
pub(super) struct HeldWrites {
    pub(super) at: Arc<Attachment>,
    pub(super) token: u64,
    /// The control task's own session.
    pub(super) session: Arc<ClientSession>,
    since: Instant,
}

impl HeldWrites {
    fn new(at: &Arc<Attachment>, session: &Arc<ClientSession>, token: u64) -> Self {
        at.admission.begin_hold();
        Self { at: at.clone(), token, session: session.clone(), since: clock::now() }
    }
}

impl Drop for HeldWrites {
    fn drop(&mut self) {
        self.at.admission.end_hold();
        let pause_ms = self.since.elapsed().as_millis();
        tracing::info!(target: "controlpath", volume = %self.at.info.name, pause_ms,
            "writes were held for a pool move");
    }
}

/// A write hold that is not confirmed yet. Dropping it releases the hold.
pub(super) struct PendingHold {
    pub(super) token: u64,
    confirm: oneshot::Sender<()>,
    task: AbortOnDrop<Option<HeldWrites>>,
}

impl PendingHold {
    pub(super) fn start(
        at: Arc<Attachment>,
        session: Arc<ClientSession>,
        order: HoldOrder,
    ) -> Self {
        let (confirm, confirmed) = oneshot::channel();
        let token = order.token;
        Self {
            token,
            confirm,
            task: AbortOnDrop(tokio::spawn(hold(at, session, order, confirmed))),
        }
    }

    /// Confirms the hold, so that it no longer expires. Returns `None` if it has already expired.
    pub(super) async fn confirm(mut self) -> Option<HeldWrites> {
        self.confirm.send(()).ok()?;
        sim::record(|| SimEvent::Hold { is_confirmed: true });
        (&mut self.task.0).await.ok()?
    }
}

/// Sends this client's answer to the MDS's request to hold writes. Returns whether the MDS has
/// accepted it.
pub(super) async fn answer(at: Arc<Attachment>, token: u64, answer: HoldAnswer) -> bool {
    let request = AnswerHoldRequest { volume: at.info.volume.0, token, answer: answer.into() };
    let sent = at.cluster.mds.answer_hold(request).await;
    sent.inspect_err(|error| tracing::debug!(target: "controlpath", %error, "answer a hold"))
        .is_ok()
}

async fn hold(
    at: Arc<Attachment>,
    session: Arc<ClientSession>,
    order: HoldOrder,
    confirmed: oneshot::Receiver<()>,
) -> Option<HeldWrites> {
    let token = order.token;
    let path = DataPath::new(&at, &session);
    // Connect and raise the fences while the guest still writes, so that little work is left for
    // the pause.
    let prepare =
        async { reaches(&session, &order).await && path.fence_everywhere().await.is_ok() };
    if timeout(HOLD_PREPARE_TIMEOUT, prepare).await != Ok(true) {
        answer(at.clone(), token, HoldAnswer::NoDataPath).await;
        return None;
    }
    let deadline = clock::now() + Duration::from_millis(order.millis.into()).min(HOLD_MAX);
    let held = HeldWrites::new(&at, &session, token);
    sim::record(|| SimEvent::Hold { is_confirmed: false });
    let drain = async {
        at.admission.writes_ended().await;
        path.fence_everywhere().await.is_ok()
    };
    if timeout_at(deadline, drain).await != Ok(true) {
        drop(held);
        answer(at.clone(), token, HoldAnswer::Expired).await;
        return None;
    }
    if sim::injected(InjectedBug::BrokenHold) {
        drop(held);
        answer(at.clone(), token, HoldAnswer::Held).await;
        return confirmed.await.ok().map(|()| HeldWrites::new(&at, &session, token));
    }
    tokio::select! {
        biased;
        confirmed = confirmed => confirmed.ok().map(|()| held),
        false = answer(at.clone(), token, HoldAnswer::Held) => None,
        () = tokio::time::sleep_until(deadline) => None,
    }
}

/// Whether at least half of the named chunkservers of the new pool accept a connection. Without
/// this check, a guest behind a firewall would hang after the switch.
async fn reaches(session: &Arc<ClientSession>, order: &HoldOrder) -> bool {
    let named = order.chunkservers.iter().filter_map(ReplicaAddr::of);
    let attempts: FuturesUnordered<_> = named.map(|to| session.connect(to)).collect();
    let needed = attempts.len().div_ceil(2);
    attempts.filter(|result| std::future::ready(result.is_ok())).take(needed).count().await
        == needed
}
