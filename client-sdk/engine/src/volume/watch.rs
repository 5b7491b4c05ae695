//! Watches the MDS for a write attach: for quiesces and holds, new seqs, sizes and limits, the
//! completion of a lazy restore, and the end of the attach.
//!
//! The control task (`follow.rs`) runs this, with a weak reference to the `Attachment`.
//! Invariants: IO waits for it only during a quiesce or a hold. When the stream ends, it keeps
//! reconnecting to the MDS leader. The task that acknowledges a quiesce is aborted when the quiesce
//! ends, so it never acknowledges late.
//!
//! The MDS must start every stream with the current state. That state releases any quiesce, so on a
//! new stream the MDS must discard a pending acknowledgement and bypass the client instead. Quiesce
//! tokens must not repeat across MDS leaders.

use crate::attachment::Attachment;
use crate::attachment::admission::DrainOutcome;
use crate::attachment::layout::LayoutQuery;
use crate::backed::fetch::LazyBackup;
use crate::control::AbortOnDrop;
use crate::limits::{RETRY_BACKOFF_MAX, RETRY_BACKOFF_MIN};
use crate::mds_client::{MdsClient, refusal};
use crate::session::ClientSession;
use crate::stats::bump;
use crate::volume::hold::{self, HeldWrites, PendingHold};
use crate::volume::succession::AttachedLayer;
use ogee_common::backoff::Backoff;
use ogee_common::clock;
use ogee_common::limits::{IO_SAMPLE_MAX, QUIESCE_RELEASE_AFTER, QUIESCE_TIMEOUT};
use ogee_proto::data::{PROTOCOL_MAX, PROTOCOL_MIN};
use ogee_proto::mds::{
    AckQuiesceRequest, AttachEvent, Build, ClientSample, HoldAnswer, WatchAttachRequest,
    attach_event::Event,
};
use ogee_proto::{BUILD_VERSION, MdsErrorKind};
use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Notify;

/// A slowdown expires after this time unless it is renewed, so that a failed pool move does not
/// leave its volume throttled.
const SLOW_FOR: Duration = Duration::from_secs(10);

/// Follows the MDS's events for a write attach until the client has confirmed a write hold for a
/// pool move, and returns that hold. Returns `None` if the attach ends first.
pub(super) fn until_switch(
    AttachedLayer { at, backup }: &AttachedLayer,
    session: Arc<ClientSession>,
) -> impl Future<Output = Option<HeldWrites>> + use<> {
    let request = WatchAttachRequest {
        volume: at.info.volume.0,
        epoch: at.info.epoch.0,
        client: at.cluster.client,
        build: Some(Build {
            version: BUILD_VERSION.to_owned(),
            protocol_min: PROTOCOL_MIN.into(),
            protocol_max: PROTOCOL_MAX.into(),
        }),
    };
    let watcher = AttachWatcher {
        at: Arc::downgrade(at),
        backup: backup.as_ref().map(Arc::downgrade).unwrap_or_default(),
        mds: at.cluster.mds.clone(),
        request,
        resubscribe: at.resubscribe.clone(),
        quiescing: None,
        session,
        holding: None,
        slowing: None,
    };
    // Remove any write slowdown that a pool move had set. Its expiry timer belonged to the previous
    // watcher, so the slowdown would otherwise never end.
    at.slow(0);
    watcher.run()
}

/// Loads the whole layout and its copysets' replicas. Parts that fail are fetched later on demand.
pub(crate) async fn load_layout(weak: Weak<Attachment>) {
    use ogee_common::{geometry::segment_of, id::ChunkIndex, limits};
    let step = limits::LAYOUT_PREFETCH_SEGMENTS * limits::CHUNKS_PER_SEGMENT;
    let mut chunk = ChunkIndex(0);
    loop {
        let Some(at) = weak.upgrade() else { return };
        if u64::from(segment_of(chunk).0) * limits::SEGMENT_BYTES >= *at.size.borrow() {
            return;
        }
        match at.layout.fetch(&at.cluster.mds, chunk, LayoutQuery::FIRST).await {
            Ok(copysets) => at.learn_replicas(&copysets).await,
            Err(error) => tracing::debug!(target: "controlpath", %error, "load layout"),
        }
        chunk.0 += step;
    }
}

struct AttachWatcher {
    at: Weak<Attachment>,
    /// The backup below the volume, if any.
    backup: Weak<LazyBackup>,
    mds: MdsClient,
    request: WatchAttachRequest,
    resubscribe: Arc<Notify>,
    /// The task that drains and acknowledges the present quiesce.
    quiescing: Option<AbortOnDrop<()>>,
    /// The session that sends the requests which prepare a write hold.
    session: Arc<ClientSession>,
    holding: Option<PendingHold>,
    /// The timer that ends a pool move's slowdown.
    slowing: Option<AbortOnDrop<()>>,
}

impl AttachWatcher {
    async fn run(mut self) -> Option<HeldWrites> {
        let mut backoff = Backoff::new(RETRY_BACKOFF_MIN, RETRY_BACKOFF_MAX);
        let mut waiting = None;
        loop {
            if waiting.is_none() {
                waiting = self.at.upgrade().map(|at| at.cluster.contact.await_stream());
            }
            match self.mds.watch_attach(self.request.clone()).await {
                Ok(stream) => {
                    waiting = None;
                    backoff = Backoff::new(RETRY_BACKOFF_MIN, RETRY_BACKOFF_MAX);
                    if let Break(held) = self.follow(stream).await {
                        return held;
                    }
                    self.holding = None;
                }
                Err(error) => {
                    tracing::debug!(target: "controlpath", volume = self.request.volume, %error, "watch attach");
                    if error.is_tls_failure
                        && ogee_network::net::is_new_refusal(error.message.clone())
                    {
                        tracing::warn!(target: "controlpath", %error, "the MDS refuses this host");
                    }
                    if self.is_over(error.kind) {
                        return None;
                    }
                }
            }
            if self.at.strong_count() == 0 {
                return None;
            }
            backoff.wait().await;
        }
    }

    /// Acts on the events of one stream. Breaks when there is nothing left to watch.
    async fn follow(
        &mut self,
        mut stream: tonic::Streaming<AttachEvent>,
    ) -> ControlFlow<Option<HeldWrites>> {
        loop {
            let message = tokio::select! {
                message = stream.message() => message,
                () = self.resubscribe.notified() => return Continue(()),
            };
            match message {
                Ok(Some(AttachEvent { event: Some(event) })) => self.act(event).await?,
                // Ignore an event that this build does not know, which comes from a newer MDS.
                Ok(Some(AttachEvent { event: None })) => {}
                Ok(None) => return Continue(()),
                Err(status) => {
                    let is_over = refusal(&status).is_some_and(|kind| self.is_over(kind));
                    return if is_over { Break(None) } else { Continue(()) };
                }
            }
        }
    }

    /// Ends the attach, and returns true, if the refusal means that it is over.
    fn is_over(&self, kind: MdsErrorKind) -> bool {
        let over =
            matches!(kind, MdsErrorKind::Fenced | MdsErrorKind::NotFound | MdsErrorKind::Attached);
        if over && let Some(at) = self.at.upgrade() {
            end_by_mds(&at, "the attach was ended by the MDS");
        }
        over
    }

    async fn act(&mut self, event: Event) -> ControlFlow<Option<HeldWrites>> {
        let Some(at) = self.at.upgrade() else { return Break(None) };
        match event {
            Event::State(state) => {
                // Abort the task first, so that it cannot acknowledge a quiesce that has ended.
                self.quiescing = None;
                if let Some(extension) = state.ticket_extension.first_chunk() {
                    at.ticket.extend(extension);
                }
                at.admission.release(ogee_common::id::VolumeSeq(state.seq));
                if let Some(backup) = self.backup.upgrade().filter(|_| state.complete) {
                    backup.complete();
                }
                if let Some(backup) = self.backup.upgrade().filter(|_| state.parent_complete) {
                    backup.complete_parent();
                }
                at.grow(state.size_bytes);
                at.limit(state.limits.as_ref(), state.ceiling.as_ref());
                if !at.cluster.config.is_behind_proxy {
                    at.cluster.mds.learn(&state.mds);
                }
            }
            Event::Quiesce(token) => {
                self.quiescing = None;
                bump(&at.stats.quiesces);
                at.admission.quiesce(token);
                let quiesce = drain_and_acknowledge(Arc::downgrade(&at), token);
                self.quiescing = Some(AbortOnDrop(tokio::spawn(quiesce)));
            }
            Event::Slow(bytes_per_second) => {
                at.slow(bytes_per_second);
                let weak = self.at.clone();
                self.slowing = Some(AbortOnDrop(tokio::spawn(async move {
                    tokio::time::sleep(SLOW_FOR).await;
                    if let Some(at) = weak.upgrade() {
                        at.slow(0);
                    }
                })));
            }
            Event::Hold(order) => {
                self.holding = Some(PendingHold::start(at, self.session.clone(), order));
            }
            Event::Release(token) => drop(self.holding.take_if(|it| it.token == token)),
            Event::Switch(token) => {
                if let Some(pending) = self.holding.take_if(|it| it.token == token)
                    && let Some(held) = pending.confirm().await
                {
                    return Break(Some(held));
                }
                tokio::spawn(hold::answer(at, token, HoldAnswer::Expired));
            }
            Event::Sample(order) => {
                let stats = at.stats.clone();
                let mds = self.mds.clone();
                let time = Duration::from_millis(order.millis.into()).min(IO_SAMPLE_MAX);
                let queues = crate::cluster::health::link_queues(&at.cluster, time);
                tokio::spawn(async move {
                    let (sample, queues) = tokio::join!(stats.sample(time), queues);
                    let link_queue_micros = queues.into_iter().collect();
                    let sample = ClientSample { token: order.token, link_queue_micros, ..sample };
                    if let Err(error) = mds.report_io(sample).await {
                        tracing::debug!(target: "controlpath", %error, "report IO");
                    }
                });
            }
            Event::Detached(_) => {
                end_by_mds(&at, "the volume was taken by another attach, or by an operator");
                return Break(None);
            }
            Event::Migrated(_) => {
                tracing::info!(target: "controlpath", volume = %at.info.name,
                    "the guest has migrated away: volume handed over");
                at.end(true);
                return Break(None);
            }
        }
        Continue(())
    }
}

/// One quiesce from its announcement to its end. See the drawing in `attachment/admission.rs`.
async fn drain_and_acknowledge(at: Weak<Attachment>, token: u64) {
    let Some(strong) = at.upgrade() else { return };
    let began = clock::now();
    let drained = tokio::time::timeout(QUIESCE_TIMEOUT, strong.admission.drained(token)).await;
    if let Ok(DrainOutcome::Yes) = drained {
        let request =
            AckQuiesceRequest { volume: strong.info.volume.0, epoch: strong.info.epoch.0, token };
        let mds = strong.cluster.mds.clone();
        drop(strong);
        match mds.ack_quiesce(request).await {
            Err(error) if error.kind != MdsErrorKind::Unavailable && !error.outcome_unknown => {
                tracing::debug!(target: "controlpath", token, %error, "the MDS refused the acknowledgement of a quiesce");
                let Some(at) = at.upgrade() else { return };
                at.admission.ack_refused(token);
                at.admission.release_unacknowledged(token);
                return;
            }
            _ => {}
        }
    } else {
        if let Ok(DrainOutcome::Never) = drained {
            // The quiesce cannot be acknowledged, so the MDS will take the snapshot without this
            // client. Resume writes now, because a longer pause gains nothing.
            strong.admission.release_unacknowledged(token);
        }
        drop(strong);
    }
    loop {
        let until = began + QUIESCE_RELEASE_AFTER;
        let wait = until.saturating_duration_since(clock::now()).max(RETRY_BACKOFF_MAX);
        tokio::time::sleep(wait).await;
        let Some(at) = at.upgrade() else { return };
        if !at.admission.release_unacknowledged(token) {
            return;
        }
        // The quiesce is acknowledged but the MDS has not released it: ask for the current state.
        at.resubscribe.notify_one();
    }
}

/// Fences an attach that the MDS has ended. No warning is logged for a client that is detaching, or
/// for a gateway, whose volumes move between gateways in normal operation.
fn end_by_mds(at: &Attachment, why: &str) {
    if at.admission.check_new().is_ok() && !at.layout.is_anchored() {
        tracing::warn!(target: "controlpath", volume = %at.info.name, "{why}");
    }
    at.end(true);
}
