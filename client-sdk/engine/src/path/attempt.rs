//! Sends one request to one copyset and retries it until the outcome is final.
//!
//! `io.rs` calls `run`. Each attempt raises the fence if needed, finds the leader, sends, and acts
//! on the reply. The loop continues until the IO's timeout, and a guest has none by default. Only
//! checksum mismatches have a retry limit, because endless retries cannot fix them.
//!
//! An attempt has no timeout, because sending it again to the same leader cannot help (ADR 0032).
//! It ends without a reply only if the route changes or the connection closes. A connection that
//! stays silent is closed.
//!
//! Invariants:
//! - No request precedes the fence, which shuts out earlier writers (`attachment/fence.rs`).
//! - An attempt without a reply is applied before its retry or never. It names the leader's term,
//!   and a chunkserver drops what is left on an older connection (proof: `session.rs`).
//! - No read or write overtakes an abandoned write to its copyset (`attachment/abandoned.rs`).
//! - Every attempt reads the current seq.
//!
//! A write with a stale seq is resent with the new one. The copyset now refuses the lower seq, so
//! no earlier attempt can be applied after the new one.

use crate::attachment::Attachment;
use crate::attachment::admission::UnsettledAttempts;
use crate::attachment::layout::LayoutQuery;
use crate::block_device::IoErrorKind;
use crate::cluster::routing::{HintSource, LeaderTarget, RouteTable};
use crate::failure::{IoFailure, Result};
use crate::limits::{RETRY_BACKOFF_MAX, RETRY_BACKOFF_MIN};
use crate::path::request::{CopysetAction, Request, RequestOutcome, verified};
use crate::path::resolve::{resolve, while_leader};
use crate::path::ticket;
use crate::path::verdict::{AttemptVerdict, classify, settle};
use crate::session::{ClientSession, Connection};
use crate::stats::bump;
use futures_util::future::{BoxFuture, join_all};
use ogee_common::checksum::fragment_crcs;
use ogee_common::clock::{self, Instant};
use ogee_common::geometry::ChunkSpan;
use ogee_common::id::{ChunkserverId, CopysetId, VolumeSeq};
use ogee_common::rng;
use ogee_network::link::LinkError;
use ogee_network::net::RETRANSMISSION_DELAY;
use ogee_proto::data::{Frame, Opcode, Status};
use ogee_proto::mds::RequestTimes;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OwnedMutexGuard;

/// When a large payload is refused repeatedly, the client waits this many times its transit time
/// before sending it again.
const RESEND_REST: u32 = 8;
const RESEND_REST_MAX: Duration = Duration::from_secs(10);
/// Retries after a checksum mismatch before a request fails.
const CORRUPT_RETRIES_MAX: u32 = 4;

/// Consecutive retries without backoff: enough for a redirect, a new seq and a fence.
const QUICK_RETRIES_MAX: u32 = 4;

/// The data path of one IO: the shared attachment and the handle's session.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DataPath<'a> {
    pub(crate) at: &'a Attachment,
    pub(crate) session: &'a Arc<ClientSession>,
    /// This IO treats a segment as unplaced only if this MDS query, or a later one, has said so.
    /// See `attachment/layout.rs`.
    pub(crate) oldest_query: LayoutQuery,
    /// Whether a lazy restore is in progress. Reads must then go to the leader, because other
    /// clients copy up pages and we do not know the log indexes of those entries.
    pub(crate) is_backed: bool,
}

impl<'a> DataPath<'a> {
    /// The path of an IO that begins now.
    pub(crate) fn new(at: &'a Attachment, session: &'a Arc<ClientSession>) -> Self {
        Self { at, session, oldest_query: at.layout.oldest_trusted(), is_backed: false }
    }

    /// Sends `request` and retries it until the outcome is final. A write passes `account`, which
    /// tracks the attempts that may still be applied if the write is cancelled.
    pub(crate) fn run(
        &self,
        request: &mut Request,
        account: Option<&mut UnsettledAttempts<'_>>,
    ) -> impl Future<Output = Result<RequestOutcome>> {
        self.run_since(clock::now(), request, account)
    }

    /// Like [`Self::run`]. The time since `began` counts as spent on retries.
    pub(super) async fn run_since(
        &self,
        began: Instant,
        request: &mut Request,
        mut account: Option<&mut UnsettledAttempts<'_>>,
    ) -> Result<RequestOutcome> {
        let mut pauses = RetryBackoff::new();
        loop {
            self.at.admission.check()?;
            // 1. On first use of the copyset, raise its fence: it then refuses earlier clients.
            //    This also settles writes that were cancelled or timed out.
            let floor = self.at.admission.floor();
            let round = self.fence_round(request, floor).await?;
            // 2. Find the leader.
            let Some((target, connection)) = self.connection(request.copyset).await else {
                self.refuse_lost(request.copyset)?;
                pauses.pause().await;
                continue;
            };
            // 3. Send. Do not await until the request is queued. Otherwise a newer connection could
            //    replace this one, and a retry could overtake an earlier attempt (`session.rs`).
            let seq = self.at.admission.seq();
            // Since step 1, the MDS has taken a snapshot without waiting for this client. Start
            // over, so that the copyset is reopened with the new seq before it gets this request.
            if self.at.admission.floor() > floor {
                continue;
            }
            // Record that this write may be applied, so that no quiesce is acknowledged if it is
            // abandoned.
            let before = account.as_mut().map(|a| a.sending(seq));
            let sent_at = clock::now();
            let answer = self.send(request, &target, seq, &connection).await;
            let sent = SentAttempt { target, seq, round, sent_at, answer };
            // 4. Return if the status is `Ok`. Otherwise fail permanently, or try again.
            let next = match &sent.answer {
                Some(frame) => classify(Status::parse(frame.header.status), frame.op_header()),
                None => AttemptVerdict::Lost,
            };
            if let (Some(account), Some(before)) = (account.as_mut(), before) {
                settle(account, before, next);
            }
            if next == AttemptVerdict::Done
                && let Some(frame) = &sent.answer
                && let Some(outcome) = verified(request, frame)
            {
                request.record_index(self.at, sent.target.term, frame);
                self.count(request, sent.target.chunkserver, frame, began..sent_at);
                return Ok(outcome);
            }
            if next != AttemptVerdict::ShowTicket {
                bump(&self.at.stats.retries);
            }
            Box::pin(self.prepare_retry(request, &sent, next, &mut pauses)).await?;
        }
    }

    /// Sends one attempt and waits for the reply. The request is queued in the first poll. Returns
    /// `None` if the outcome is unknown.
    async fn send(
        &self,
        request: &Request,
        target: &LeaderTarget,
        seq: VolumeSeq,
        connection: &Connection,
    ) -> Option<Frame> {
        if request.has_large_payload() && self.session.introduce(connection) {
            ticket::show_ahead(self.at, connection);
        }
        let reply = pin!({
            let (opcode, header, payload) = request.encode(self.at, target, seq);
            connection.link.call(opcode, &header, payload)
        });
        let answer = while_leader(self.at, self.session, request.copyset, target, reply).await;
        let chunkserver = target.chunkserver;
        match answer {
            Some(Ok(frame)) => return Some(frame),
            Some(Err(error)) => {
                tracing::debug!(target: "datapath", %chunkserver, %error, "attempt")
            }
            None => {
                tracing::debug!(target: "datapath", %chunkserver, "attempt: the route has changed")
            }
        }
        bump(&self.at.stats.unknown_outcomes);
        None
    }

    /// Records the latency breakdown of a successful request. `retries` is the time from the start
    /// of the request until its last attempt was sent.
    pub(super) fn count(
        &self,
        request: &Request,
        to: ChunkserverId,
        reply: &Frame,
        retries: Range<Instant>,
    ) {
        if reply.header.backpressure {
            self.at.windows.note_neighbours();
        }
        let round_trip = clock::micros(retries.end.elapsed());
        self.at.stats.note_success(Duration::from_micros(round_trip));
        let server = reply.header.service.micros().map_or(round_trip, |n| n.min(round_trip));
        if Duration::from_micros(round_trip - server) >= RETRANSMISSION_DELAY
            && let Some(addr) = self.at.cluster.routes.addr_of(request.copyset, to)
        {
            self.at.cluster.config.network.suspect_loss(&addr.to_string());
        }
        let times = RequestTimes {
            copyset: request.copyset.0,
            chunkserver: to.0,
            transit_micros: round_trip - server,
            retry_micros: clock::micros(retries.end - retries.start),
            ..RequestTimes::default()
        };
        self.at.stats.answered(match reply.header.opcode {
            Opcode::Read | Opcode::FollowerRead => {
                self.at.stats.read_from(self.at.cluster.locality.distance(to), request.span.len);
                RequestTimes { reads: 1, read_micros: server, ..times }
            }
            Opcode::Write | Opcode::Zero => {
                RequestTimes { writes: 1, write_micros: server, ..times }
            }
            _ => return,
        });
    }

    /// Raises the copyset's fence if necessary. Returns the number of the OpenLayer request that
    /// raised it, or 0 if this request needs no fence.
    pub(super) async fn fence_round(&self, request: &Request, floor: VolumeSeq) -> Result<u64> {
        if self.at.is_read_only()
            || matches!(request.action, CopysetAction::Open | CopysetAction::CopyUp { .. })
        {
            return Ok(0);
        }
        match self.at.fences.of(request.copyset).round(floor) {
            Some(round) if self.at.admission.abandoned.of(request.copyset).is_empty() => Ok(round),
            _ => self.open(request.copyset, floor).await,
        }
    }

    /// Fails if the copyset is lost, and then forgets its abandoned writes, which can no longer be
    /// applied.
    fn refuse_lost(&self, copyset: CopysetId) -> Result<()> {
        if !self.at.cluster.routes.is_lost(copyset) {
            return Ok(());
        }
        let abandoned = &self.at.admission.abandoned;
        abandoned.forget(&abandoned.of(copyset));
        Err(IoFailure::caused(IoErrorKind::Lost, CopysetLost(copyset)))
    }

    /// Waits until no write that was abandoned before the call can still land.
    pub(crate) async fn settle_abandoned(&self) -> Result<()> {
        self.fence_in(self.at.admission.abandoned.copysets().into_iter().collect()).await
    }

    /// Raises the fence and settles abandoned writes in these copysets, except lost ones.
    pub(crate) async fn fence_in(&self, copysets: Vec<CopysetId>) -> Result<()> {
        let floor = self.at.admission.floor();
        let opened = join_all(copysets.into_iter().map(|copyset| self.open(copyset, floor))).await;
        let mut failures = opened.into_iter().filter_map(Result::err);
        failures.find(|failure| failure.kind != IoErrorKind::Lost).map_or(Ok(()), Err)
    }

    /// Raises a copyset's fence and settles its abandoned writes, once for all waiters. Boxed
    /// because it is rare and recursive.
    fn open(&self, copyset: CopysetId, floor: VolumeSeq) -> BoxFuture<'a, Result<u64>> {
        let path = *self;
        Box::pin(async move {
            let fence = path.at.fences.of(copyset);
            let mut opening = fence.opening.lock().await;
            let abandoned = path.at.admission.abandoned.of(copyset);
            if let Some(round) = fence.round(floor)
                && abandoned.is_empty()
            {
                return Ok(round);
            }
            for attempts in abandoned.iter().filter(|a| a.session.id() != path.session.id()) {
                path.revoke(&attempts.session, copyset).await?;
            }
            // Read the seq first. It only grows, so the OpenLayer request below carries at least
            // this value.
            let seq = path.at.admission.seq();
            let span = ChunkSpan { chunk: Default::default(), offset: 0, len: 0, buffer_offset: 0 };
            let mut request = Request { copyset, span, action: CopysetAction::Open };
            path.run(&mut request, None).await?;
            path.at.admission.abandoned.forget(&abandoned);
            Ok(fence.opened(&mut opening, seq))
        })
    }

    /// Revokes a session's connection to the copyset's leader. Retries until a leader answers.
    async fn revoke(&self, session: &ClientSession, copyset: CopysetId) -> Result<()> {
        let mut pauses = RetryBackoff::new();
        loop {
            self.at.admission.check()?;
            if let Some(target) = resolve(&self.at.cluster, self.session, copyset).await
                && self.greet(copyset, &target, session.revoke(target.replica())).await.is_some()
            {
                return Ok(());
            }
            self.refuse_lost(copyset)?;
            pauses.pause().await;
        }
    }

    /// The leader and an open connection to it. Rare paths are boxed to keep an IO's future small.
    pub(crate) async fn connection(
        &self,
        copyset: CopysetId,
    ) -> Option<(LeaderTarget, Connection)> {
        let routes = &self.at.cluster.routes;
        let target = match routes.target(copyset) {
            Some(target) => target,
            None => Box::pin(resolve(&self.at.cluster, self.session, copyset)).await?,
        };
        if let Some(connection) = self.session.link(&target) {
            return Some((target, connection));
        }
        Box::pin(self.greet(copyset, &target, self.session.connect(target.replica()))).await?;
        // Look again: the leader or the term may have changed during the await.
        let target = routes.target(copyset)?;
        self.session.link(&target).map(|connection| (target, connection))
    }

    /// Waits for a new connection to the leader. If that fails or is cancelled, the leader is
    /// forgotten, so that the next IO looks it up again.
    async fn greet<T>(
        &self,
        copyset: CopysetId,
        target: &LeaderTarget,
        hello: impl Future<Output = std::result::Result<T, LinkError>>,
    ) -> Option<T> {
        let routes = &self.at.cluster.routes;
        let mut doubt = ForgetOnDrop { routes, copyset, target: Some(target) };
        let greeted = while_leader(self.at, self.session, copyset, target, pin!(hello)).await?;
        let chunkserver = target.chunkserver;
        match &greeted {
            Ok(_) => doubt.target = None,
            Err(error) => tracing::debug!(target: "datapath", %chunkserver, %error, "connect"),
        }
        greeted.ok()
    }

    /// Acts on a failed attempt before the next one. Returns an error if the failure is final.
    async fn prepare_retry(
        &self,
        request: &mut Request,
        sent: &SentAttempt,
        next: AttemptVerdict,
        pauses: &mut RetryBackoff,
    ) -> Result<()> {
        let at = self.at;
        let copyset = request.copyset;
        let routes = &at.cluster.routes;
        // If a busy copyset refuses requests with large payloads, resend them one at a time and
        // with pauses. Otherwise the retries would saturate the link.
        let is_busy = matches!(next, AttemptVerdict::Again | AttemptVerdict::Lost);
        let refusal = sent.answer.as_ref().filter(|_| is_busy && request.has_large_payload());
        if let (Some(_turn), Some(refusal)) = (pauses.resend_turn.take(), refusal) {
            let in_server = Duration::from_micros(refusal.header.service.micros().unwrap_or(0));
            let rest = sent.sent_at.elapsed().saturating_sub(in_server) * RESEND_REST;
            let rest = pin!(tokio::time::sleep(rest.min(RESEND_REST_MAX)));
            while_leader(at, self.session, copyset, &sent.target, rest).await;
        }
        match next {
            AttemptVerdict::Moved(redirect) => {
                bump(&at.stats.redirects);
                routes.forget(copyset, &sent.target);
                let known = redirect.is_some_and(|r| {
                    let leader = ChunkserverId(r.leader);
                    let by_itself = leader == sent.target.chunkserver;
                    let witness = if by_itself { HintSource::Leader } else { HintSource::Other };
                    routes.learn(copyset, leader, r.term, witness)
                });
                if known { pauses.quick().await } else { pauses.pause().await }
            }
            AttemptVerdict::Lost | AttemptVerdict::Misplaced => {
                routes.forget(copyset, &sent.target);
                pauses.quick().await;
            }
            AttemptVerdict::Again => pauses.pause().await,
            AttemptVerdict::Stale(minimum) => match minimum.filter(|m| *m > sent.seq) {
                Some(minimum) => {
                    let header = sent.answer.as_ref().map(Frame::op_header).unwrap_or_default();
                    if let Some(extension) = header.last_chunk() {
                        at.ticket.extend(extension);
                    }
                    at.admission.raise_seq(minimum);
                    pauses.quick().await;
                }
                None => {
                    at.resubscribe.notify_one();
                    pauses.pause().await;
                }
            },
            AttemptVerdict::Reopen => {
                at.fences.of(copyset).invalidate(sent.round);
                pauses.quick().await;
            }
            AttemptVerdict::ShowTicket => {
                if let Some(connection) = self.session.link(&sent.target) {
                    let show = pin!(ticket::show(at, &connection));
                    while_leader(at, self.session, copyset, &sent.target, show)
                        .await
                        .transpose()?;
                }
                pauses.quick().await;
            }
            AttemptVerdict::NoSpace => return Err(IoErrorKind::NoSpace.into()),
            AttemptVerdict::Never(kind) => {
                return Err(failure(request, sent, end_by(at, request, kind)));
            }
            AttemptVerdict::Mismatch | AttemptVerdict::Done => {
                bump(&at.stats.checksum_mismatches);
                pauses.mismatches += 1;
                if pauses.mismatches > CORRUPT_RETRIES_MAX {
                    return Err(failure(request, sent, IoErrorKind::Corrupt));
                }
                // Recompute the checksums, because the buffer's owner may have changed the data
                // meanwhile.
                if let CopysetAction::Write { data, crcs } = &mut request.action {
                    *crcs = fragment_crcs(request.span.offset, data).collect();
                }
                pauses.pause().await;
            }
        }
        if refusal.is_some() {
            pauses.resend_turn = Some(self.session.resend_turn(copyset).lock_owned().await);
        }
        Ok(())
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{copyset} answered {status:?} {note}")]
struct ReplyError {
    copyset: CopysetId,
    status: Status,
    note: String,
}

#[derive(Debug, thiserror::Error)]
#[error("all replicas of {0} are lost")]
struct CopysetLost(CopysetId);

/// When dropped, marks a copyset's leader as unknown, so that the next IO looks it up again. Using
/// a destructor covers cancelled IO too; otherwise callers with a short timeout would try a dead
/// leader forever.
struct ForgetOnDrop<'a> {
    routes: &'a RouteTable,
    copyset: CopysetId,
    target: Option<&'a LeaderTarget>,
}

impl Drop for ForgetOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(target) = self.target {
            self.routes.forget(self.copyset, target);
        }
    }
}

struct RetryBackoff {
    next: Duration,
    quick: u32,
    mismatches: u32,
    /// A lock that is held while a refused large payload is resent, so that a handle resends only
    /// one such payload to a copyset at a time.
    resend_turn: Option<OwnedMutexGuard<()>>,
}

impl RetryBackoff {
    fn new() -> Self {
        Self { next: RETRY_BACKOFF_MIN, quick: 0, mismatches: 0, resend_turn: None }
    }

    async fn pause(&mut self) {
        self.quick = 0;
        tokio::time::sleep(rng::jitter(self.next)).await;
        // Grow by 1.5, not 2: once a leader is back, the extra wait is at most a third of the
        // outage.
        self.next = (self.next * 3 / 2).min(RETRY_BACKOFF_MAX);
    }

    async fn quick(&mut self) {
        self.quick += 1;
        if self.quick > QUICK_RETRIES_MAX {
            self.pause().await;
        }
    }
}

struct SentAttempt {
    target: LeaderTarget,
    seq: VolumeSeq,
    /// Number of the OpenLayer that the attempt relied on.
    round: u64,
    sent_at: Instant,
    answer: Option<Frame>,
}

/// Ends the attach if this final refusal requires it. Returns the error for the IO.
fn end_by(at: &Attachment, request: &Request, kind: IoErrorKind) -> IoErrorKind {
    match kind {
        // A copy-up targets the lazy layer, so its refusal says nothing about the attached layer.
        _ if matches!(request.action, CopysetAction::CopyUp { .. }) => kind,
        IoErrorKind::InvalidInput => kind,
        IoErrorKind::Closed => at.lose(),
        _ => {
            at.end(kind == IoErrorKind::Fenced);
            kind
        }
    }
}

fn failure(request: &Request, sent: &SentAttempt, kind: IoErrorKind) -> IoFailure {
    let status =
        sent.answer.as_ref().map_or(Status::Unknown, |frame| Status::parse(frame.header.status));
    let note = match (&sent.answer, status) {
        (Some(frame), Status::BadRequest) => String::from_utf8_lossy(&frame.payload()).into_owned(),
        (_, Status::Ok) => "with data that does not match its checksums".to_owned(),
        _ => String::new(),
    };
    IoFailure::caused(kind, ReplyError { copyset: request.copyset, status, note })
}

/// Whether an IO failed because of corruption that no chunkserver will report to the MDS.
pub(crate) fn is_unknown_damage(failure: &IoFailure) -> bool {
    let reply = failure.source.as_ref().and_then(|source| source.downcast_ref::<ReplyError>());
    failure.kind == IoErrorKind::Corrupt && reply.is_none_or(|r| r.status != Status::Corrupt)
}
