//! Serves the data protocol, with one handler per connection.
//!
//! Invariants: a connection's writes are proposed in arrival order, because [`Handler::handle`]
//! queues the proposal before the next frame is handled. A payload that fails its checksums never
//! reaches the log. Every client read passes the leader's or the follower's barrier first. An
//! OpenLayer is answered only when no follower serves earlier attaches any more (ADR 0034).

use super::sessions::{SessionGuard, Sessions};
use super::tickets::{Rights, Withdrawals};
use crate::copyset::{ReadAnswer, ReadError, ReadOutcome};
use crate::daemon::replicas::copysets::{Copysets, HostedReplica};
use crate::daemon::replicas::peers::PeerAddresses;
use crate::store::SpaceState;
use bytes::Bytes;
use ogee_common::checksum::fragment_crcs;
use ogee_common::clock;
use ogee_common::id::{AttachEpoch, CopysetId, LayerId, Term, VolumeSeq};
use ogee_common::limits::PAGE_BYTES;
use ogee_common::sim::{self, InjectedBug};
use ogee_network::link::{Handler, Responder};
use ogee_network::net::Peer;
use ogee_proto::access::{CopyUpRight, TicketExtension};
use ogee_proto::data::{
    ChunkListHeader, Command, CopyUpHeader, DecodeError, FollowerReadHeader, FollowerReadReply,
    Frame, HelloHeader, KeepAliveHeader, Opcode, OpenLayerHeader, PageMapHeader, ReadHeader,
    ReadIndexReply, ReadReply, Redirect, Role, Status, StatusHeader, StatusReply, ThinReply,
    ZeroHeader, read_timeout,
};
use ogee_proto::load::latency_bucket;
use ogee_raft::{LeaderHint, PeerConnection, Proposed, RaftError, RaftProcess};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Waker};

/// What all connections share.
pub(crate) struct DataServer {
    pub(crate) own: u32,
    pub(crate) cluster: [u8; 16],
    pub(crate) process: Arc<RaftProcess>,
    pub(crate) copysets: Arc<Copysets>,
    /// The addresses of the other chunkservers. A client may ask for a tunnel to any of them.
    pub(crate) peers: Arc<PeerAddresses>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) withdrawals: Arc<Withdrawals>,
}

/// One connection.
pub(crate) struct Connection {
    server: Arc<DataServer>,
    caller: Caller,
    rights: Rights,
    /// Whether the client does bulk work, such as a restore. Its writes are refused earlier than
    /// those of guests when space runs low.
    is_bulk: bool,
}

enum Caller {
    Client(SessionGuard),
    Chunkserver(PeerConnection),
}

impl Handler for Connection {
    fn handle(&self, frame: Frame, responder: Responder) {
        let session = match &self.caller {
            Caller::Chunkserver(peer) if RaftProcess::handles(frame.header.opcode) => {
                return peer.handle(frame, responder);
            }
            Caller::Chunkserver(_) => return responder.bad_request(&"not a Raft request"),
            Caller::Client(session) if session.is_current() => session,
            Caller::Client(_) => return responder.status(Status::OldGeneration),
        };
        match frame.header.opcode {
            Opcode::Write => self.write(&frame, responder),
            Opcode::Zero => self.zero(&frame, responder),
            Opcode::OpenLayer => self.open_layer(&frame, responder),
            Opcode::Read => self.read(&frame, responder),
            Opcode::FollowerRead => self.follower_read(&frame, responder),
            Opcode::ReadIndex => self.read_index(&frame, responder),
            Opcode::PageMap => self.page_map(&frame, responder),
            Opcode::ChunkList => self.chunk_list(&frame, responder),
            Opcode::CopyUp => self.copy_up(&frame, responder),
            Opcode::Ticket => responder.status(self.rights.show(&frame, self.server.cluster)),
            // A keep-alive needs no ticket, because only the MDS can renew tickets and the client
            // may be unable to reach it. Forging one is not feasible, because client ids cannot be
            // guessed.
            Opcode::KeepAlive => match KeepAliveHeader::decode(frame.op_header()) {
                Ok(header) => {
                    session.keep_alive(header.client);
                    responder.status(Status::Ok);
                }
                Err(error) => responder.bad_request(&error),
            },
            Opcode::Status => self.status(&frame, responder),
            opcode => responder.bad_request(&format_args!("{opcode:?} is not for this connection")),
        }
    }

    fn closed(&self) {
        // Tell Raft that the peer has disconnected. A follower may have no outgoing connection to
        // its leader, and this is then its only immediate sign that the leader has died.
        if let Caller::Chunkserver(peer) = &self.caller {
            peer.closed();
        }
    }
}

impl Connection {
    fn write(&self, frame: &Frame, responder: Responder) {
        let Some((command, responder)) = Self::decoded(Command::decode(&frame.body), responder)
        else {
            return;
        };
        let Command::Write(header, data) = command else {
            return responder.bad_request(&"the body is not a write");
        };
        let allows = self.rights.any(header.at.layer, |ticket| ticket.allows_write(&header.at));
        let Some((hosted, responder)) = self.hosted(header.at.copyset, allows, responder) else {
            return;
        };
        if !fragment_crcs(header.at.offset, &data).eq(header.crcs.iter().copied()) {
            return responder.status(Status::PayloadChecksum);
        }
        if !self.may_allocate(&hosted) && hosted.store.needs_space(&header.at) {
            return responder.status(Status::NoSpace);
        }
        if hosted.store.is_quiesced(&header.at) || hosted.store.has_too_many_versions(&header.at) {
            return responder.status(Status::Overloaded);
        }
        let counters = &hosted.store.process().counters;
        counters.writes.fetch_add(1, Relaxed);
        counters.write_bytes.fetch_add(data.len() as u64, Relaxed);
        let responder = note_sender(&hosted, header.at.layer, header.at.epoch, responder);
        // Propose the frame's body unchanged as the log entry. Whether the writer has been fenced
        // is checked when the entry is applied, so that all replicas decide alike.
        self.propose(&hosted, header.at.layer, frame.body.clone(), Some(header.at.term), responder);
        // Applying the write needs these metadata rows, so start loading them now, while the entry
        // is being replicated.
        let rows = hosted.store.uncached_rows(&header.at);
        if !rows.is_empty() {
            tokio::spawn(async move { hosted.store.prefetch_rows(rows.into_vec()).await });
        }
    }

    /// Whether the copyset has space for new data of this caller.
    fn may_allocate(&self, hosted: &HostedReplica) -> bool {
        if hosted.group.needs_full_follower() {
            return false;
        }
        if !self.is_bulk {
            return hosted.store.space_state() != SpaceState::Full;
        }
        // Measure the free space now, because bulk work can fill a small disk between two periodic
        // checks. An error is ignored here, since the periodic check logs it.
        let _ = hosted.store.process().refresh_space();
        hosted.store.space_state() == SpaceState::Available
    }

    /// Queues the proposal now and answers when it is applied.
    fn propose(
        &self,
        hosted: &HostedReplica,
        layer: LayerId,
        command: Bytes,
        term: Option<Term>,
        responder: Responder,
    ) {
        let is_fence = command.first() == Some(&(Opcode::OpenLayer as u8));
        let bytes = command.len();
        let proposal = hosted.group.propose(command, term);
        let group = hosted.group.clone();
        let server = self.server.clone();
        let store = hosted.store.clone();
        let began = clock::now();
        tokio::spawn(async move {
            match proposal.await {
                Ok(Proposed { reply, pos }) if reply[..] == Status::Ok.code().to_le_bytes() => {
                    if is_fence {
                        group.fence_followers().await;
                    } else if let Some(turn) = group.wait_for_learner(pos, bytes) {
                        turn.await;
                    }
                    responder.send(Status::Ok, &pos.index.to_le_bytes(), Bytes::new());
                    let bucket = latency_bucket(clock::micros(began.elapsed()));
                    store.process().counters.latencies[bucket].fetch_add(1, Relaxed);
                }
                Ok(Proposed { reply, .. }) => {
                    answer_applied(
                        &server.with_extension(&reply, layer).unwrap_or(reply),
                        responder,
                    );
                }
                Err(error) => answer_error(error, group.leader(), responder),
            }
        });
    }

    /// The replica for a request, if one of the connection's tickets `allows` that request.
    fn hosted(
        &self,
        copyset: CopysetId,
        allows: bool,
        responder: Responder,
    ) -> Option<(HostedReplica, Responder)> {
        match self.server.copysets.serving(copyset) {
            _ if !allows => responder.status(Status::NoTicket),
            Some(hosted) => return Some((hosted, responder)),
            None => responder.status(Status::UnknownCopyset),
        }
        None
    }

    fn decoded<T>(decoded: Result<T, DecodeError>, responder: Responder) -> Option<(T, Responder)> {
        match decoded {
            Ok(value) => Some((value, responder)),
            Err(error) => {
                responder.bad_request(&error);
                None
            }
        }
    }

    fn zero(&self, frame: &Frame, responder: Responder) {
        let Some((header, responder)) =
            Self::decoded(ZeroHeader::decode(frame.op_header()), responder)
        else {
            return;
        };
        let allows = self.rights.any(header.at.layer, |ticket| ticket.allows_write(&header.at));
        let Some((hosted, responder)) = self.hosted(header.at.copyset, allows, responder) else {
            return;
        };
        if !self.may_allocate(&hosted) && hosted.store.zero_needs_space(&header.at) {
            return responder.status(Status::NoSpace);
        }
        if hosted.store.is_quiesced(&header.at) || hosted.store.has_too_many_versions(&header.at) {
            return responder.status(Status::Overloaded);
        }
        let responder = note_sender(&hosted, header.at.layer, header.at.epoch, responder);
        self.propose(
            &hosted,
            header.at.layer,
            frame.body.slice(..frame.op_header().len()),
            Some(header.at.term),
            responder,
        );
    }

    fn open_layer(&self, frame: &Frame, responder: Responder) {
        let Some((header, responder)) =
            Self::decoded(OpenLayerHeader::decode(frame.op_header()), responder)
        else {
            return;
        };
        let allows = self.rights.any(header.layer, |ticket| ticket.allows_open(&header));
        let Some((hosted, responder)) = self.hosted(header.copyset, allows, responder) else {
            return;
        };
        self.propose(
            &hosted,
            header.layer,
            frame.body.slice(..frame.op_header().len()),
            Some(header.term),
            responder,
        );
    }

    fn read(&self, frame: &Frame, responder: Responder) {
        let Some((header, responder)) =
            Self::decoded(ReadHeader::decode(frame.op_header()), responder)
        else {
            return;
        };
        let allows = self.rights.may_read(&header.at, &header.chain);
        let Some((hosted, responder)) = self.hosted(header.at.copyset, allows, responder) else {
            return;
        };
        let responder = note_sender(&hosted, header.at.layer, header.at.epoch, responder);
        run_or_spawn(read(hosted, header, responder));
    }

    fn follower_read(&self, frame: &Frame, responder: Responder) {
        let Some((header, responder)) =
            Self::decoded(FollowerReadHeader::decode(frame.op_header()), responder)
        else {
            return;
        };
        let allows = self.rights.may_read(&header.read.at, &header.read.chain);
        let Some((hosted, responder)) = self.hosted(header.read.at.copyset, allows, responder)
        else {
            return;
        };
        let at = &header.read.at;
        let responder = note_sender(&hosted, at.layer, at.epoch, responder);
        run_or_spawn(follower_read(hosted, header, responder));
    }

    /// Serves a request for the read index. It needs no ticket, because the reply reveals no more
    /// than that to a `Status` request.
    fn read_index(&self, frame: &Frame, responder: Responder) {
        let Some((header, responder)) =
            Self::decoded(StatusHeader::decode(frame.op_header()), responder)
        else {
            return;
        };
        let Some((hosted, responder)) = self.hosted(header.copyset, true, responder) else {
            return;
        };
        let group = hosted.group;
        tokio::spawn(async move {
            match group.read_barrier().await {
                Ok(term) => {
                    let applied = group.applied_index();
                    let reply = ReadIndexReply { term, applied, visible: group.visible_index() };
                    responder.send(Status::Ok, &reply.encode(), Bytes::new());
                }
                Err(error) => answer_error(error, group.leader(), responder),
            }
        });
    }

    fn page_map(&self, frame: &Frame, responder: Responder) {
        let Some((header, responder)) =
            Self::decoded(PageMapHeader::decode(frame.op_header()), responder)
        else {
            return;
        };
        let allows = self.rights.may_read(&header.at, &header.chain);
        let Some((hosted, responder)) = self.hosted(header.at.copyset, allows, responder) else {
            return;
        };
        tokio::spawn(page_map(hosted, header, responder));
    }

    fn chunk_list(&self, frame: &Frame, responder: Responder) {
        let Some((header, responder)) =
            Self::decoded(ChunkListHeader::decode(frame.op_header()), responder)
        else {
            return;
        };
        let allows = self.rights.may_read(&header.0.at, &header.0.chain);
        let Some((hosted, responder)) = self.hosted(header.0.at.copyset, allows, responder) else {
            return;
        };
        tokio::spawn(chunk_list(hosted, header, responder));
    }

    /// Proposes a copy-up. Unlike a write, it is not tied to a Raft term, because it only fills
    /// missing pages and so is harmless if it is applied late.
    fn copy_up(&self, frame: &Frame, responder: Responder) {
        let Some((command, responder)) = Self::decoded(Command::decode(&frame.body), responder)
        else {
            return;
        };
        let Command::CopyUp(CopyUpHeader { copyset, layer, chunk, pages }, data) = command else {
            return responder.bad_request(&"the body is not a copy-up");
        };
        let right = self.rights.copy_up(layer, chunk);
        let allows = right != CopyUpRight::None;
        let Some((hosted, responder)) = self.hosted(copyset, allows, responder) else { return };
        if right == CopyUpRight::Needless(layer) {
            return responder.status(Status::Ok);
        }
        if !pages.matches(&data) {
            return responder.status(Status::PayloadChecksum);
        }
        if !self.may_allocate(&hosted) {
            return responder.status(Status::NoSpace);
        }
        let responder = note_sender(&hosted, layer, AttachEpoch(0), responder);
        self.propose(&hosted, layer, frame.body.clone(), None, responder);
    }

    fn status(&self, frame: &Frame, responder: Responder) {
        let Some((header, responder)) =
            Self::decoded(StatusHeader::decode(frame.op_header()), responder)
        else {
            return;
        };
        // No ticket is needed, because any member of the cluster may learn who leads a copyset.
        let Some(hosted) = self.server.copysets.serving(header.copyset) else {
            return responder.status(Status::UnknownCopyset);
        };
        let hint = hosted.group.leader();
        let at = Redirect { leader: hint.process, term: hint.term };
        let reply = StatusReply { at, applied: hosted.group.applied_index() };
        responder.send(Status::Ok, &reply.encode(), Bytes::new());
    }
}

/// Runs `work` on the connection's task until it has to wait, and only then gives it a task of its
/// own. A cached read never waits.
fn run_or_spawn(work: impl Future<Output = ()> + Send + 'static) {
    let mut work = Box::pin(work);
    // Polling with a no-op waker loses no wake-up, because tokio polls a newly spawned task at
    // once, and the future then registers the real waker.
    if work.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
        tokio::spawn(work);
    }
}

/// Records which attached volume sent a request, and sets the reply's backpressure flag if other
/// volumes are using this chunkserver too.
fn note_sender(
    hosted: &HostedReplica,
    layer: LayerId,
    epoch: AttachEpoch,
    responder: Responder,
) -> Responder {
    responder.with_backpressure(hosted.store.process().neighbours.note(layer, epoch, clock::now()))
}

/// The state machine's reply is the status (2 bytes) and the head of the reply.
fn answer_applied(reply: &Bytes, responder: Responder) {
    match reply.split_first_chunk::<2>() {
        Some((status, header)) => {
            responder.send(Status::parse(u16::from_le_bytes(*status)), header, Bytes::new());
        }
        None => responder.status(Status::Unknown),
    }
}

impl DataServer {
    /// Adds a ticket extension to a `StaleSeq` reply, which tells the client to write with a higher
    /// seq. The client needs the extension to use that seq in other copysets, and may be unable to
    /// get a new ticket from the MDS. Granting it is safe, because a layer's minimum seq is always
    /// one that the MDS has issued.
    fn with_extension(&self, reply: &[u8], layer: LayerId) -> Option<Bytes> {
        let minimum = reply.strip_prefix(&Status::StaleSeq.code().to_le_bytes())?;
        let seq = VolumeSeq(u64::from_le_bytes(minimum.try_into().ok()?));
        let extension = TicketExtension { layer, seq, size_bytes: 0 };
        let sealed = self.withdrawals.ticket_key()?.seal_extension(extension, self.cluster);
        Some([reply, &sealed].concat().into())
    }

    /// Validates a hello and returns the connection's handler.
    pub(crate) fn accept(
        self: &Arc<Self>,
        hello: &HelloHeader,
        peer: Peer,
    ) -> Result<Connection, Status> {
        let wrong_target = hello.target != 0 && hello.target != self.own;
        if hello.cluster != self.cluster || wrong_target {
            return Err(Status::WrongTarget);
        }
        let caller = match hello.role {
            Role::Client | Role::BulkClient => {
                let session = self.sessions.hello(hello.session, hello.generation);
                Caller::Client(session.ok_or(Status::OldGeneration)?)
            }
            Role::Chunkserver => {
                Caller::Chunkserver(PeerConnection::new(self.process.clone(), hello.process))
            }
            Role::Mds => return Err(Status::WrongTarget),
        };
        let rights = Rights::new(peer, self.withdrawals.clone());
        Ok(Connection {
            server: self.clone(),
            caller,
            rights,
            is_bulk: hello.role == Role::BulkClient,
        })
    }
}

fn redirect(hint: LeaderHint) -> Bytes {
    Redirect { leader: hint.process, term: hint.term }.encode()
}

const fn status_of(error: &RaftError) -> Status {
    match error {
        RaftError::NotLeader(_) | RaftError::Unknown => Status::NotLeader,
        RaftError::NoQuorum => Status::NotReady,
        RaftError::TooLong => Status::BadRequest,
        // A full Raft log is temporary, because the next checkpoint makes room, so report it as
        // overload. After `Status::NoSpace` the client would hold its writes until space is freed,
        // and a discard that could free space would queue behind them.
        RaftError::NoSpace | RaftError::Overloaded => Status::Overloaded,
        RaftError::Stopped => Status::DiskFailed,
    }
}

fn answer_error(error: RaftError, hint: LeaderHint, responder: Responder) {
    let status = status_of(&error);
    match error {
        RaftError::NotLeader(hint) => responder.send(status, &redirect(hint), Bytes::new()),
        RaftError::Unknown => responder.send(status, &redirect(hint), Bytes::new()),
        RaftError::TooLong => responder.bad_request(&error),
        _ => responder.status(status),
    }
}

async fn read(hosted: HostedReplica, header: ReadHeader, mut responder: Responder) {
    if let Err(error) = hosted.group.read_barrier().await {
        return answer_error(error, hosted.group.leader(), responder);
    }
    if responder.reserve(buffer_bytes(&header)).await.is_err() {
        return;
    }
    let began = clock::now();
    let outcome = hosted.group.watch_disk_read(pin!(hosted.store.read(&header))).await;
    let outcome = match outcome {
        // Box this rare path to keep the future of a normal read small.
        Err(ReadError::Corrupt { .. }) => {
            Box::pin(hosted.store.read_or_repair(&header, &hosted.group.others())).await
        }
        other => other,
    };
    count_read(&hosted, &header, began);
    match outcome {
        Ok(ReadAnswer { outcome, missing }) => {
            let (read, bytes) = read_reply(outcome);
            let reply = if header.thin.is_some() {
                ThinReply { read, missing }.encode()
            } else {
                read.encode()
            };
            responder.send(Status::Ok, &reply, bytes);
        }
        Err(error) => refuse(&hosted, &error, responder),
    }
}

/// Serves a read on a follower. If a page is bad, the read fails so that the client asks the
/// leader, and the page is repaired in the background.
async fn follower_read(
    hosted: HostedReplica,
    header: FollowerReadHeader,
    mut responder: Responder,
) {
    let FollowerReadHeader { min_applied, read: header } = header;
    let index = if sim::injected(InjectedBug::IgnoreReadIndex) { 0 } else { min_applied };
    let group = &hosted.group;
    let time_limit = read_timeout(header.at.len);
    let arrived = clock::now();
    let permit = match group.follower_barrier(header.at.term, index, time_limit).await {
        Ok(permit) => permit,
        Err(error) => return answer_error(error, group.leader(), responder),
    };
    if responder.reserve(buffer_bytes(&header)).await.is_err() {
        return;
    }
    let began = clock::now();
    let answer = group.watch_disk_read(pin!(hosted.store.read(&header))).await;
    count_read(&hosted, &header, began);
    match answer {
        Ok(answer) if permit.is_valid() => {
            sim::record(|| sim::SimEvent::FollowerRead { group: group.group() });
            let (read, bytes) = read_reply(answer.outcome);
            let waited_micros = clock::micros(began - arrived);
            let reply = FollowerReadReply { visible: group.visible_index(), waited_micros, read };
            responder.send(Status::Ok, &reply.encode(), bytes);
        }
        Ok(_) => responder.status(Status::NotReady),
        Err(error) => refuse(&hosted, &error, responder),
    }
}

/// The buffer size that a read needs: its range rounded out to whole pages, because the store reads
/// whole pages.
const fn buffer_bytes(header: &ReadHeader) -> u32 {
    (header.at.offset % PAGE_BYTES + header.at.len).next_multiple_of(PAGE_BYTES)
}

fn count_read(hosted: &HostedReplica, header: &ReadHeader, began: clock::Instant) {
    let counters = &hosted.store.process().counters;
    counters.reads.fetch_add(1, Relaxed);
    let micros = clock::micros(began.elapsed());
    counters.read_micros.fetch_add(micros, Relaxed);
    counters.latencies[latency_bucket(micros)].fetch_add(1, Relaxed);
    counters.read_bytes.fetch_add(header.at.len.into(), Relaxed);
}

/// Splits the result of a read into the header and the payload of the reply.
fn read_reply(outcome: ReadOutcome) -> (ReadReply, Bytes) {
    match outcome {
        ReadOutcome::AllZero => (ReadReply { crcs: vec![] }, Bytes::new()),
        ReadOutcome::Data { bytes, crcs } => (ReadReply { crcs }, bytes),
    }
}

fn refuse(hosted: &HostedReplica, error: &ReadError, responder: Responder) {
    let what = error as &dyn std::error::Error;
    tracing::debug!(target: "datapath", copyset = %hosted.copyset, error = what, "read refused");
    answer_applied(&Bytes::from(error.reply()), responder);
}

async fn page_map(hosted: HostedReplica, header: PageMapHeader, mut responder: Responder) {
    if let Err(error) = hosted.group.read_barrier().await {
        return answer_error(error, hosted.group.leader(), responder);
    }
    // Reserve one page of reply memory, which is more than any page map needs.
    if responder.reserve(PAGE_BYTES).await.is_err() {
        return;
    }
    match hosted.store.page_map(&header, &hosted.group.others()).await {
        Ok(map) => responder.send(Status::Ok, &map.encode(), Bytes::new()),
        Err(error) => refuse(&hosted, &error, responder),
    }
}

async fn chunk_list(hosted: HostedReplica, header: ChunkListHeader, mut responder: Responder) {
    if let Err(error) = hosted.group.read_barrier().await {
        return answer_error(error, hosted.group.leader(), responder);
    }
    if responder.reserve(PAGE_BYTES).await.is_err() {
        return;
    }
    match hosted.store.chunk_list(&header).await {
        Ok(list) => responder.send(Status::Ok, &list.encode(), Bytes::new()),
        Err(error) => refuse(&hosted, &error, responder),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_log_is_not_reported_as_a_full_pool() {
        assert_eq!(status_of(&RaftError::NoSpace), Status::Overloaded);
    }
}
