//! Reads from a follower instead of the leader. `docs/internals/follower-reads.md` proves that this
//! is linearizable.
//!
//! Invariants:
//! - The data is no older than what a leader may have shown before the read began.
//! - It is no newer than what a leader shows after the read has ended. A follower can be ahead.
//! - A follower gets one attempt, and its errors never reach the caller. The read then goes to the
//!   leader.

use crate::attachment::read_indexes::ReadIndex;
use crate::block_device::ReadPiece;
use crate::cluster::locality::{FollowerFault, ReadSource};
use crate::cluster::routing::{HintSource, ReplicaAddr};
use crate::failure::Result;
use crate::path::attempt::DataPath;
use crate::path::request::{CopysetAction, Request, RequestOutcome, read_data};
use crate::path::verdict::{AttemptVerdict, classify};
use crate::path::{resolve, ticket};
use crate::session::Connection;
use crate::stats::bump;
use futures_util::future::BoxFuture;
use ogee_common::clock;
use ogee_common::id::{ChunkserverId, CopysetId, Term};
use ogee_common::limits::CHUNK_BYTES;
use ogee_proto::data::{FollowerReadReply, Frame, Opcode, ReadIndexReply, Status, read_timeout};
use smallvec::SmallVec;
use std::sync::Arc;
use std::time::Duration;

/// How long a read waits for a connection to a follower. A slower connection is then made in the
/// background.
const CONNECT_WAIT: Duration = Duration::from_millis(500);
/// A follower counts as unresponsive if it holds a read for this long without serving any read.
/// Time in transit is not counted.
const FOLLOWER_SILENCE: Duration = Duration::from_secs(1);
/// A read gives up after this many `FOLLOWER_SILENCE` periods even if the follower serves other
/// reads, because it may be stuck on a bad sector.
const FOLLOWER_WAITS_MAX: u32 = 5;

/// What a follower has answered.
struct FollowerData {
    frame: Frame,
    piece: ReadPiece,
    reply: FollowerReadReply,
}

impl DataPath<'_> {
    /// Where a read of `len` bytes should go.
    pub(crate) fn read_source(&self, copyset: CopysetId, len: u32) -> ReadSource {
        // Use the leader during a lazy restore, and for small reads by a read-only client of a live
        // volume. Such a client must ask the leader for a log index before each follower read, so a
        // small read would gain nothing.
        if self.is_backed || (self.at.is_live_reader() && read_timeout(len).is_zero()) {
            return ReadSource::default();
        }
        let cluster = &self.at.cluster;
        cluster.locality.choose(&cluster.routes, copyset, |silent| {
            let cluster = Arc::downgrade(cluster);
            let question = resolve::ask(cluster.clone(), self.session.clone(), copyset, silent);
            tokio::spawn(async move {
                if let Some(cluster) = question.await.and_then(|()| cluster.upgrade()) {
                    cluster.locality.heard(silent.chunkserver);
                }
            });
        })
    }

    /// Runs a plain read.
    pub(crate) async fn read_from(
        &self,
        mut source: ReadSource,
        request: &mut Request,
    ) -> Result<ReadPiece> {
        let began = clock::now();
        let mut nearby = None;
        if let Some((follower, term)) = source.follower {
            // Boxed to keep an IO's future small.
            nearby = Box::pin(self.try_follower(follower, term, request)).await?;
            if nearby.is_none() {
                bump(&self.at.stats.follower_misses);
                source = ReadSource::default();
            }
        }
        let piece = match nearby {
            Some(piece) => piece,
            None => self.run_since(began, request, None).await?.into_piece(request.span.len),
        };
        self.at.cluster.locality.served(source, request.copyset, began, request.span.len);
        Ok(piece)
    }

    /// Tries to read from a follower. Returns `None` if the leader must serve the read.
    async fn try_follower(
        &self,
        follower: ReplicaAddr,
        term: Term,
        request: &Request,
    ) -> Result<Option<ReadPiece>> {
        let began = clock::now();
        let Some(needed) = self.needed_index(request, term).await? else { return Ok(None) };
        let locality = &self.at.cluster.locality;
        let sent = clock::now();
        let data = match self.ask(follower, request, needed).await {
            Ok(data) => data,
            Err(fault) => {
                locality.failed(follower.chunkserver, request.copyset, sent, fault);
                return Ok(None);
            }
        };
        // Exclude the time that the follower waited for the leader, so that `ogee volume why` does
        // not blame the follower's disk or link for it.
        let own_time =
            sent.elapsed().saturating_sub(Duration::from_micros(data.reply.waited_micros));
        if !self.leader_has_applied(request, needed, data.reply.visible).await? {
            return Ok(None);
        }
        self.count(request, follower.chunkserver, &data.frame, began..clock::now() - own_time);
        Ok(Some(data.piece))
    }

    /// The log index that a follower must have applied to serve this read. Returns `None` if an
    /// overlapping write is still in flight, because its index is not known yet.
    async fn needed_index(&self, request: &Request, term: Term) -> Result<Option<ReadIndex>> {
        if !self.overlapping_writes_end(request).await {
            return Ok(None);
        }
        // No overlapping write is in flight any more. Each one has either recorded its log index,
        // or ended the attach, which the first call detects, or been abandoned, which the second
        // call settles.
        self.at.admission.check()?;
        self.fence_round(request, self.at.admission.floor()).await?;
        let indexes = &self.at.read_indexes;
        let known = indexes.needed(request.copyset, &request.span);
        if known.is_some_and(|known| known.term >= term) && !self.at.is_live_reader() {
            return Ok(known);
        }
        let leader = self.read_index(request).await?;
        indexes.learn(request.copyset, leader);
        Ok(indexes.needed(request.copyset, &request.span))
    }

    /// Whether the leader has certainly applied every write that the follower's reply may contain.
    /// If not, the reply must be discarded, because a later read from the leader could return older
    /// data.
    async fn leader_has_applied(
        &self,
        request: &Request,
        needed: ReadIndex,
        visible: u64,
    ) -> Result<bool> {
        if self.at.is_live_reader() {
            if self
                .at
                .read_indexes
                .is_applied(request.copyset, ReadIndex { index: visible, ..needed })
            {
                return Ok(true);
            }
            let leader = self.read_index(request).await?;
            return Ok(leader.term == needed.term && leader.applied >= visible);
        }
        Ok(self.overlapping_writes_end(request).await
            && self.at.admission.abandoned.of(request.copyset).is_empty())
    }

    async fn overlapping_writes_end(&self, Request { span, .. }: &Request) -> bool {
        let start = u64::from(span.chunk.0) * u64::from(CHUNK_BYTES) + u64::from(span.offset);
        let range = start..start + u64::from(span.len);
        self.at.order.ends_within(&range, read_timeout(span.len)).await
    }

    /// Asks the leader for its read index. Boxed because it is rare.
    fn read_index(&self, read: &Request) -> BoxFuture<'_, Result<ReadIndexReply>> {
        let action = CopysetAction::ReadIndex;
        let mut request = Request { copyset: read.copyset, span: read.span, action };
        Box::pin(async move {
            match self.run(&mut request, None).await? {
                RequestOutcome::ReadIndex(reply) => Ok(reply),
                other => unreachable!("a ReadIndex was decoded as {other:?}"),
            }
        })
    }

    async fn ask(
        &self,
        follower: ReplicaAddr,
        request: &Request,
        needed: ReadIndex,
    ) -> std::result::Result<FollowerData, FollowerFault> {
        let connecting = tokio::time::timeout(CONNECT_WAIT, self.session.connect(follower));
        let Ok(Ok(connection)) = connecting.await else { return Err(FollowerFault::Silent) };
        let stuck = async {
            for _ in 0..FOLLOWER_WAITS_MAX {
                let since = clock::now();
                connection.link.overdue(FOLLOWER_SILENCE).await;
                if !self.at.cluster.locality.has_served_since(follower.chunkserver, since) {
                    break;
                }
            }
        };
        tokio::select! {
            biased;
            answer = self.exchange(&connection, request, needed) => answer,
            () = stuck => Err(FollowerFault::Silent),
        }
    }

    async fn exchange(
        &self,
        connection: &Connection,
        request: &Request,
        needed: ReadIndex,
    ) -> std::result::Result<FollowerData, FollowerFault> {
        let header = request.encode_for_follower(self.at, needed);
        let call = || connection.link.call(Opcode::FollowerRead, &header, SmallVec::new());
        let mut frame = call().await.map_err(|_| FollowerFault::Silent)?;
        if frame.header.status == Status::NoTicket.code()
            && Box::pin(ticket::show(self.at, connection)).await.is_ok()
        {
            frame = call().await.map_err(|_| FollowerFault::Silent)?;
        }
        match classify(Status::parse(frame.header.status), frame.op_header()) {
            AttemptVerdict::Done => {
                if let Ok(reply) = FollowerReadReply::decode(frame.op_header())
                    && let Some(piece) = read_data(request, &frame, &reply.read.crcs)
                {
                    return Ok(FollowerData { frame, piece, reply });
                }
                bump(&self.at.stats.checksum_mismatches);
            }
            // Learn the term from the follower's hint, because a re-elected leader serves reads
            // without reporting its new term.
            AttemptVerdict::Moved(Some(hint)) => {
                let leader = ChunkserverId(hint.leader);
                self.at.cluster.routes.learn(request.copyset, leader, hint.term, HintSource::Other);
            }
            _ => {}
        }
        Err(FollowerFault::Refused)
    }
}
