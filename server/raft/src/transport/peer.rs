//! What a replica needs to send requests to one other replica of its group.

use crate::api::WalBypass;
use crate::election::lease::LeaseClock;
use crate::election::timer::ElectionTimer;
use crate::steady::lazy::LazyReplication;
use crate::steady::proposals::Proposals;
use crate::storage::catch_up::CatchUp;
use crate::storage::machine::SharedMachine;
use crate::transport::full_followers::FullFollowers;
use crate::transport::links::{Lane, Links};
use crate::transport::log_reversion::LogReversions;
use crate::types::{AppendRequest, CoreMetrics, LogId, RpcError, TypeConfig, matching};
use bytes::Bytes;
use ogee_common::clock::{self, Instant};
use ogee_network::link::{Link, LinkError};
use ogee_proto::data::{Frame, Opcode, RaftHeader, Status};
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::Unreachable;
use openraft::raft::StreamAppendResult;
use smallvec::SmallVec;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;
use tokio::task::JoinSet;

/// How long a follower that does not answer may keep its leader from purging the log.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

type Result<T, E = RpcError> = std::result::Result<T, E>;

/// Why a request to a peer failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PeerRefused {
    #[error("replica {target} answered {status:?}")]
    Status { target: u64, status: Status },
    /// The peer lacks an entry that we cannot send, because its data bypassed the log and has since
    /// been overwritten. The peer needs a snapshot.
    #[error("entry {index}, which replica {target} lacks, is gone")]
    Gone { target: u64, index: u64 },
    #[error("replica {0} gave no answer")]
    NoAnswer(u64),
}

pub(crate) fn unreachable(error: &(impl std::error::Error + 'static)) -> RpcError {
    RpcError::Unreachable(Unreachable::new(error))
}

/// The state that a replica's connections to all other members of its group share.
#[derive(Clone)]
pub(crate) struct GroupNetwork {
    pub(crate) links: Arc<Links>,
    pub(crate) group: u64,
    /// The local replica.
    pub(crate) replica: u64,
    pub(crate) machine: Arc<SharedMachine>,
    pub(crate) timer: Arc<ElectionTimer>,
    /// Records replies to AppendEntries.
    pub(crate) lease: Arc<LeaseClock>,
    pub(crate) full_followers: Arc<FullFollowers>,
    /// If a follower has accepted a coalesced heartbeat within this time, openraft's own heartbeat
    /// to it is answered locally instead of being sent.
    pub(crate) fresh: Duration,
    pub(crate) published: CoreMetrics,
    /// The highest index of an entry that a follower needed but that could not be sent, because its
    /// data bypassed the log and has since been overwritten.
    pub(crate) gone: Arc<AtomicU64>,
    pub(crate) reversions: Arc<LogReversions>,
    pub(crate) catch_up: Arc<CatchUp>,
    pub(crate) lazy: Arc<LazyReplication>,
    /// Whether messages that no commit waits for are batched; see [`crate::FastPath`].
    pub(crate) lazy_replication: bool,
    pub(crate) proposals: Option<Arc<Proposals>>,
    /// Reads back commands that the log stores by reference.
    pub(crate) bypass: Option<Arc<dyn WalBypass>>,
}

/// openraft's client of one other replica.
pub(crate) struct PeerClient {
    pub(crate) net: GroupNetwork,
    /// The remote replica.
    pub(crate) target: u64,
    pub(super) process: u32,
    /// The connection that this client's AppendEntries use. It is [`Lane::Control`] if openraft
    /// created the client for heartbeats, and [`Lane::Log`] otherwise.
    pub(super) lane: Lane,
    /// The heartbeat whose reply from the follower is still outstanding, if any. It continues in
    /// the background after openraft has stopped waiting.
    pub(super) late_heartbeat: JoinSet<Result<StreamAppendResult<TypeConfig>>>,
    /// The target has refused the last entries, as it does while its disk is full or hangs.
    pub(super) is_refusing: AtomicBool,
}

impl PeerClient {
    pub(super) fn new(net: &GroupNetwork, target: u64, process: u32, lane: Lane) -> Self {
        let (late_heartbeat, is_refusing) = Default::default();
        Self { net: net.clone(), target, process, lane, late_heartbeat, is_refusing }
    }

    /// The head of a frame with `message`.
    pub(crate) fn head(&self, message: Bytes) -> Bytes {
        RaftHeader { group: self.net.group, target: self.target, message }.encode()
    }

    /// See [`CatchUp::without_installed`].
    pub(crate) fn without_installed(&self, request: AppendRequest) -> AppendRequest {
        self.net.catch_up.without_installed(self.target, request)
    }

    /// Whether the core knows that `at` is committed.
    pub(crate) fn is_committed(&self, at: &LogId) -> bool {
        self.net.published.get().is_some_and(|core| {
            core.borrow_watched().cluster_committed.is_some_and(|upto| upto >= *at)
        })
    }

    /// Records that the target refused a frame of `term`, sent at `sent`, that began after `prev`.
    pub(crate) fn refused(&self, term: u64, prev: &LogId, sent: Instant) {
        let Some(core) = self.net.published.get() else { return };
        let matching = matching(&core.borrow_watched(), self.target);
        self.net.reversions.refused(
            (term, self.target),
            prev,
            matching.as_ref(),
            (sent, clock::now()),
        );
    }

    /// Returns the reply frame if its status is `Ok`, and records whether the target is full.
    pub(crate) fn answer(&self, result: Result<Frame, LinkError>) -> Result<Frame> {
        let frame = result.map_err(|e| unreachable(&e))?;
        let status = Status::parse(frame.header.status);
        let reports_room = matches!(
            frame.header.opcode,
            Opcode::RaftAppend
                | Opcode::RaftAppendToReserve
                | Opcode::RaftVote
                | Opcode::RaftPreVote
        );
        if reports_room && matches!(status, Status::Ok | Status::NoSpace) {
            self.net.full_followers.note_reply(self.target, frame.header.backpressure);
        }
        match status {
            Status::Ok => Ok(frame),
            status => Err(unreachable(&PeerRefused::Status { target: self.target, status })),
        }
    }

    pub(super) async fn acquire(&self, lane: Lane) -> Result<Link> {
        self.net.links.acquire(self.process, lane).await.map_err(|e| unreachable(&e))
    }

    pub(crate) async fn ask(&self, lane: Lane, opcode: Opcode, message: Bytes) -> Result<Frame> {
        let link = self.acquire(lane).await?;
        self.answer(link.call(opcode, &self.head(message), SmallVec::new()).await)
    }
}
