//! Sends one request to one copyset and retries it until the outcome is final.
//!
//! `io.rs` calls this under an IO's ticket and timeout. Each attempt raises the fence if needed,
//! finds the leader, sends, and acts on the reply (`verdict.rs`). The caller's timeout bounds the
//! loop. Only checksum mismatches have a retry limit, because endless retries cannot fix them.
//! Invariants: retries stay ordered (`session.rs`), no request precedes the fence (`fence.rs`), and
//! every attempt reads the current seq (`gate.rs`).
//!
//! A write with a stale seq is resent with the new one. The copyset now refuses the lower seq, so
//! no earlier attempt can be applied after the new one.

use crate::attachment::Attachment;
use crate::block_device::{IoError, IoErrorKind, Moment, ReadPiece};
use crate::cluster::NoSpacePolicy;
use crate::path::gate::UnsettledAttempts;
use crate::path::resolve::resolve;
use crate::path::routing::{HintSource, LeaderTarget};
use crate::path::session::{ClientSession, Connection};
use crate::path::verdict::{AttemptVerdict, judge, settle};
use crate::stats::bump;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use ogee_common::checksum::fragment_crcs;
use ogee_common::clock::{self, Instant};
use ogee_common::geometry::{ChunkSpan, page_fragments};
use ogee_common::id::{ChunkserverId, CopysetId, LayerId, VolumeSeq};
use ogee_common::limits::CORRUPT_RETRIES_MAX;
use ogee_common::rng;
use ogee_proto::data::{
    Ancestor, Frame, LayerHead, Opcode, OpenLayerHead, PAGE_MAP_SINCE, PASTE_SINCE, PageMapHead,
    PageMapReply, PasteHead, PastePages, ReadHead, ReadReply, Status, ThinReply, WriteHead,
    ZeroHead,
};
use ogee_proto::mds::RequestTimes;
use smallvec::SmallVec;
use std::error::Error;
use std::ops::Range;
use std::sync::Once;
use std::time::Duration;

/// Consecutive retries without backoff: enough for a redirect, a new seq and a fence.
const QUICK_RETRIES_MAX: u32 = 4;

/// A permanent failure of one part of an IO.
#[derive(Debug)]
pub(crate) struct IoFailure {
    pub(crate) kind: IoErrorKind,
    pub(crate) source: Option<Box<dyn Error + Send + Sync>>,
}

pub(crate) type Result<T, E = IoFailure> = std::result::Result<T, E>;

impl IoFailure {
    pub(crate) fn caused(kind: IoErrorKind, source: impl Error + Send + Sync + 'static) -> Self {
        Self { kind, source: Some(Box::new(source)) }
    }

    /// The error of the whole IO, which is `verb` on `len` bytes at `offset`.
    pub(crate) fn during(self, verb: &'static str, offset: u64, len: u64) -> IoError {
        IoError { kind: self.kind, verb, offset, len, source: self.source }
    }
}

impl From<IoErrorKind> for IoFailure {
    fn from(kind: IoErrorKind) -> Self {
        Self { kind, source: None }
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{copyset} answered {status:?} {note}")]
struct ReplyError {
    copyset: CopysetId,
    status: Status,
    note: String,
}

#[derive(Debug)]
pub(crate) enum CopysetAction {
    /// Raise the fence.
    Open,
    /// Read the span.
    Read,
    /// Get the chunk's page map, optionally with the pages that may have changed since a moment.
    PageMap(Option<Moment>),
    /// Read the span and report its missing pages.
    ReadThin,
    /// Fill pages of a layer with data from its backup. Only the chunk of the span is used.
    Paste { layer: LayerId, pages: Box<PastePages>, data: Bytes },
    /// Like `PageMap(None)`, but waits for a chunkserver that supports paste instead of assuming
    /// "all data" for an older one.
    Present,
    /// Zero the span. `masks` is set if a backup may lie below.
    Zero { masks: bool },
    /// Write the span. `crcs` has one checksum per page fragment.
    Write { data: Bytes, crcs: Vec<u32> },
}

/// Logs the error once per process, because every IO of an affected volume would trigger it.
static OLD_CHUNKSERVER: Once = Once::new();

impl CopysetAction {
    /// Whether the action needs a chunkserver that supports missing pages.
    const fn needs_paste(&self) -> bool {
        matches!(
            self,
            Self::ReadThin | Self::Present | Self::Paste { .. } | Self::Zero { masks: true }
        )
    }

    /// A write of `data` at byte `offset` of its chunk.
    pub(crate) fn write(offset: u32, data: Bytes) -> Self {
        let crcs = fragment_crcs(offset, &data).collect();
        Self::Write { data, crcs }
    }
}

#[derive(Debug)]
pub(crate) enum RequestOutcome {
    Done,
    Read(ReadPiece),
    /// The data, and for each page whether it is missing.
    Thin(ReadPiece, Vec<bool>),
    PageMap(Box<PageMapReply>),
}

impl RequestOutcome {
    /// The data that was read, or `len` zeros if the request was not a read.
    pub(crate) fn into_piece(self, len: u32) -> ReadPiece {
        match self {
            Self::Read(piece) | Self::Thin(piece, _) => piece,
            Self::Done | Self::PageMap(_) => ReadPiece::Zeros(len),
        }
    }
}

#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) copyset: CopysetId,
    pub(crate) span: ChunkSpan,
    pub(crate) action: CopysetAction,
}

struct RetryBackoff {
    next: Duration,
    max: Duration,
    quick: u32,
    mismatches: u32,
}

impl RetryBackoff {
    async fn pause(&mut self) {
        self.quick = 0;
        tokio::time::sleep(rng::jitter(self.next)).await;
        // Grow by 1.5, not 2: once a leader is back, the extra wait is at most a third of the
        // outage.
        self.next = (self.next * 3 / 2).min(self.max);
    }

    async fn quick(&mut self) {
        self.quick += 1;
        if self.quick > QUICK_RETRIES_MAX {
            self.pause().await;
        }
    }
}

/// The data path of one handle: the shared attachment and the handle's own session.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DataPath<'a> {
    pub(crate) at: &'a Attachment,
    pub(crate) session: &'a ClientSession,
}

struct SentAttempt {
    target: LeaderTarget,
    seq: VolumeSeq,
    /// Round of the fence it relied on.
    round: u64,
    answer: Option<Frame>,
}

impl<'a> DataPath<'a> {
    /// Retries until the outcome is final. Writes pass `account` to track attempts that may land.
    pub(crate) async fn run(
        &self,
        request: &mut Request,
        mut account: Option<&mut UnsettledAttempts<'_>>,
    ) -> Result<RequestOutcome> {
        let timing = &self.at.cluster.config.timing;
        let mut pauses = RetryBackoff {
            next: timing.backoff_min,
            max: timing.backoff_max,
            quick: 0,
            mismatches: 0,
        };
        let began = clock::now();
        loop {
            self.at.gate.check()?;
            let floor = self.at.gate.floor();
            let round = self.fence_round(request, floor).await?;
            let Some((target, connection)) = self.connection(request.copyset).await else {
                pauses.pause().await;
                continue;
            };
            // An older chunkserver would end the connection.
            if matches!(request.action, CopysetAction::PageMap(_))
                && connection.link.version() < PAGE_MAP_SINCE
            {
                return Ok(RequestOutcome::PageMap(Box::new(PageMapReply::unknown())));
            }
            if request.action.needs_paste() && connection.link.version() < PASTE_SINCE {
                OLD_CHUNKSERVER.call_once(|| {
                    let (chunkserver, version) = (target.chunkserver, connection.link.version());
                    tracing::error!(target: "datapath", %chunkserver, version, "a volume on a backup needs newer chunkservers; its IO waits");
                });
                pauses.pause().await;
                continue;
            }
            // No await from here until the request is queued; see `session.rs`.
            let seq = self.at.gate.seq();
            // A snapshot bypassed this client after the fence check. The copyset must learn the new
            // seq before it gets this request.
            if self.at.gate.floor() > floor {
                continue;
            }
            let before = account.as_mut().map(|a| a.sending(seq));
            let sent_at = clock::now();
            let answer = self.send(request, &target, seq, &connection).await;
            let sent = SentAttempt { target, seq, round, answer };
            let next = match &sent.answer {
                Some(frame) => judge(Status::parse(frame.header.status), frame.head()),
                None => AttemptVerdict::Lost,
            };
            if let (Some(account), Some(before)) = (account.as_mut(), before) {
                settle(account, before, next);
            }
            if next == AttemptVerdict::Done
                && let Some(frame) = &sent.answer
                && let Some(outcome) = verified(request, frame)
            {
                self.count(request.copyset, sent.target.chunkserver, frame, began..sent_at);
                return Ok(outcome);
            }
            bump(&self.at.stats.retries);
            Box::pin(self.prepare_retry(request, &sent, next, &mut pauses)).await?;
        }
    }

    /// Records where the time of a successful request went. `retries` ends with its last attempt.
    fn count(&self, copyset: CopysetId, to: ChunkserverId, reply: &Frame, retries: Range<Instant>) {
        let round_trip = clock::micros(retries.end.elapsed());
        let server = reply.header.service.micros().map_or(round_trip, |n| n.min(round_trip));
        let times = RequestTimes {
            copyset: copyset.0,
            chunkserver: to.0,
            transit_micros: round_trip - server,
            retry_micros: clock::micros(retries.end - retries.start),
            ..RequestTimes::default()
        };
        self.at.stats.answered(match reply.header.opcode {
            Opcode::Read => RequestTimes { reads: 1, read_micros: server, ..times },
            Opcode::Write | Opcode::Zero => {
                RequestTimes { writes: 1, write_micros: server, ..times }
            }
            _ => return,
        });
    }

    /// Raises the copyset's fence if necessary and returns its round, or 0 if no fence is needed.
    async fn fence_round(&self, request: &Request, floor: VolumeSeq) -> Result<u64> {
        if self.at.is_read_only()
            || matches!(request.action, CopysetAction::Open | CopysetAction::Paste { .. })
        {
            return Ok(0);
        }
        match self.at.fences.of(request.copyset).round(floor) {
            Some(round) => Ok(round),
            None => self.open(request.copyset, floor).await,
        }
    }

    /// Raises a copyset's fence once for all waiters. Boxed because it is rare and recursive.
    fn open(&self, copyset: CopysetId, floor: VolumeSeq) -> BoxFuture<'a, Result<u64>> {
        let path = *self;
        Box::pin(async move {
            let fence = path.at.fences.of(copyset);
            let mut opening = fence.opening.lock().await;
            if let Some(round) = fence.round(floor) {
                return Ok(round);
            }
            // The request below carries at least this seq.
            let seq = path.at.gate.seq();
            let span = ChunkSpan { chunk: Default::default(), offset: 0, len: 0, buffer_offset: 0 };
            let mut request = Request { copyset, span, action: CopysetAction::Open };
            path.run(&mut request, None).await?;
            Ok(fence.opened(&mut opening, seq))
        })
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
        if let Err(error) = Box::pin(self.session.connect(target.replica())).await {
            tracing::debug!(target: "datapath", chunkserver = %target.chunkserver, %error, "connect");
            routes.forget(copyset, &target);
            return None;
        }
        // Look again: the leader or the term may have changed during the await.
        let target = routes.target(copyset)?;
        self.session.link(&target).map(|connection| (target, connection))
    }

    /// Queues the request immediately. The future yields `None` if the outcome is unknown.
    fn send<'b>(
        &self,
        request: &Request,
        target: &LeaderTarget,
        seq: VolumeSeq,
        connection: &'b Connection,
    ) -> impl Future<Output = Option<Frame>> + Send + use<'a, 'b> {
        let (opcode, head, payload) = self.encode(request, target, seq);
        let reply = connection.link.call(opcode, &head, payload);
        let (at, session, chunkserver) = (self.at, self.session, target.chunkserver);
        let limit = at.cluster.config.timing.attempt_timeout;
        async move {
            match tokio::time::timeout(limit, reply).await {
                Ok(Ok(frame)) => return Some(frame),
                Ok(Err(error)) => {
                    tracing::debug!(target: "datapath", %chunkserver, %error, "attempt")
                }
                Err(_) => {
                    tracing::debug!(target: "datapath", %chunkserver, "attempt: no answer in time");
                    session.retire(chunkserver, connection);
                }
            }
            bump(&at.stats.unknown_outcomes);
            None
        }
    }

    fn encode(
        &self,
        request: &Request,
        target: &LeaderTarget,
        seq: VolumeSeq,
    ) -> (Opcode, Bytes, SmallVec<[Bytes; 2]>) {
        let Request { copyset, span: ChunkSpan { chunk, offset, len, .. }, .. } = *request;
        let (layer, epoch, term) = (self.at.info.layer, self.at.info.epoch, target.term);
        let at = LayerHead { copyset, chunk, layer, seq, epoch, term, offset, len };
        let none = SmallVec::new();
        let chain = || if self.at.is_read_only() { self.at.chain.clone() } else { Vec::new() };
        match &request.action {
            CopysetAction::Read | CopysetAction::ReadThin => {
                let tells_missing = matches!(request.action, CopysetAction::ReadThin);
                (Opcode::Read, ReadHead { at, tells_missing, chain: chain() }.encode(), none)
            }
            CopysetAction::Paste { layer, pages, data } => {
                let head = PasteHead { copyset, layer: *layer, chunk, pages: (**pages).clone() };
                (Opcode::Paste, head.encode(), smallvec::smallvec![data.clone()])
            }
            CopysetAction::Present => {
                (Opcode::PageMap, PageMapHead { at, since: None, chain: chain() }.encode(), none)
            }
            CopysetAction::PageMap(since) => {
                let since = since.map(|moment| Ancestor { layer: moment.layer, seq: moment.seq });
                (Opcode::PageMap, PageMapHead { at, since, chain: chain() }.encode(), none)
            }
            CopysetAction::Zero { masks } => {
                (Opcode::Zero, ZeroHead { at, masks: *masks }.encode(), none)
            }
            CopysetAction::Write { data, crcs } => {
                let head = WriteHead { at, crcs: crcs.clone() };
                (Opcode::Write, head.encode(), smallvec::smallvec![data.clone()])
            }
            CopysetAction::Open => {
                let chain = self.at.chain.clone();
                let head = OpenLayerHead { copyset, layer, epoch, seq, term, chain };
                (Opcode::OpenLayer, head.encode(), none)
            }
        }
    }

    /// Acts on a failed attempt before the next one. Returns an error if the failure is final.
    async fn prepare_retry(
        &self,
        request: &mut Request,
        sent: &SentAttempt,
        next: AttemptVerdict,
        pauses: &mut RetryBackoff,
    ) -> Result<()> {
        let (at, copyset) = (self.at, request.copyset);
        let routes = &at.cluster.routes;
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
                    at.gate.raise_seq(minimum);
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
            AttemptVerdict::NoSpace if at.cluster.config.no_space == NoSpacePolicy::Wait => {
                pauses.pause().await
            }
            AttemptVerdict::NoSpace => return Err(failure(request, sent, IoErrorKind::NoSpace)),
            AttemptVerdict::Never(kind) => {
                return Err(failure(request, sent, end_by(at, request, kind)));
            }
            AttemptVerdict::Mismatch | AttemptVerdict::Done => {
                bump(&at.stats.checksum_mismatches);
                pauses.mismatches += 1;
                if pauses.mismatches > CORRUPT_RETRIES_MAX {
                    return Err(failure(request, sent, IoErrorKind::Corrupt));
                }
                // The owner of the buffer may have changed it meanwhile.
                if let CopysetAction::Write { data, crcs } = &mut request.action {
                    *crcs = fragment_crcs(request.span.offset, data).collect();
                }
                pauses.pause().await;
            }
        }
        Ok(())
    }
}

/// Ends the attach if this final refusal requires it. Returns the error for the IO.
fn end_by(at: &Attachment, request: &Request, kind: IoErrorKind) -> IoErrorKind {
    match kind {
        // A paste targets the bottom layer, so its refusal says nothing about the attached layer.
        _ if matches!(request.action, CopysetAction::Paste { .. }) => kind,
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

/// Decodes a successful reply. Returns `None` if it is malformed or fails its checksums.
fn verified(request: &Request, frame: &Frame) -> Option<RequestOutcome> {
    match request.action {
        CopysetAction::Read => {
            read_data(request, frame, &ReadReply::decode(frame.head()).ok()?.crcs)
                .map(RequestOutcome::Read)
        }
        CopysetAction::ReadThin => {
            let ThinReply { read, missing } = ThinReply::decode(frame.head()).ok()?;
            let pages = page_fragments(request.span.offset, request.span.len as usize).count();
            let piece = read_data(request, frame, &read.crcs).filter(|_| missing.len() == pages)?;
            Some(RequestOutcome::Thin(piece, missing))
        }
        CopysetAction::PageMap(_) | CopysetAction::Present => PageMapReply::decode(frame.head())
            .ok()
            .map(|map| RequestOutcome::PageMap(Box::new(map))),
        _ => Some(RequestOutcome::Done),
    }
}

fn read_data(request: &Request, frame: &Frame, crcs: &[u32]) -> Option<ReadPiece> {
    let data = frame.payload();
    if crcs.is_empty() && data.is_empty() {
        return Some(ReadPiece::Zeros(request.span.len));
    }
    let matches = data.len() == request.span.len as usize
        && fragment_crcs(request.span.offset, &data).eq(crcs.iter().copied());
    matches.then_some(ReadPiece::Data(data))
}
