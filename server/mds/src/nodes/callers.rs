//! Calls from one node of the MDS to another.
//!
//! Invariant: every call ends within its timeout. Connections are kept, one for each address.

use super::own::OwnNode;
use ogee_network::net::{Address, Network, channel};
use ogee_proto::grpc::MdsStub;
use ogee_proto::mds::{JoinMdsReply, JoinMdsRequest, MeetMdsReply, MeetMdsRequest};
use ogee_proto::{ERROR_METADATA, LEADER_METADATA, MdsErrorKind};
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap, VecDeque};
use std::time::Duration;
use tonic::{Code, Status};

/// A live node answers an identity probe immediately.
const MEET_TIMEOUT: Duration = Duration::from_secs(1);
/// A join needs a reachability check and a log commit.
const JOIN_TIMEOUT: Duration = Duration::from_secs(8);
/// Maximum cached connections. A full cache is cleared.
const CLIENTS_MAX: usize = 64;

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum ProbeResult {
    Met(Box<MeetMdsReply>),
    /// The node belongs to another cluster or denied permission.
    Refused(String),
    /// No answer in time.
    Silent,
}

/// Cached gRPC clients for the other nodes.
#[derive(Debug)]
pub(crate) struct Callers {
    pub(crate) network: Network,
    clients: Mutex<HashMap<Address, MdsStub>>,
}

impl Callers {
    pub(crate) fn new(network: Network) -> Self {
        Self { network, clients: Mutex::default() }
    }

    fn client(&self, addr: &Address) -> Option<MdsStub> {
        let mut clients = self.clients.lock();
        if let Some(client) = clients.get(addr) {
            return Some(client.clone());
        }
        let client = MdsStub::new(channel(&self.network, &addr.to_string(), MEET_TIMEOUT)?);
        if clients.len() >= CLIENTS_MAX {
            clients.clear();
        }
        clients.insert(addr.clone(), client.clone());
        Some(client)
    }

    pub(crate) async fn meet(&self, addr: Address, own: &OwnNode) -> ProbeResult {
        self.probe(addr, own, false).await
    }

    /// Also tells the node that the leader still counts it as a member.
    pub(crate) async fn meet_as_leader(&self, addr: Address, own: &OwnNode) -> ProbeResult {
        self.probe(addr, own, true).await
    }

    async fn probe(&self, addr: Address, own: &OwnNode, leads: bool) -> ProbeResult {
        let Some(mut client) = self.client(&addr) else { return ProbeResult::Silent };
        let request = MeetMdsRequest {
            cluster: own.cluster.clone(),
            from: Some(own.message()),
            member: own.number != 0,
            leads,
        };
        let limit = MEET_TIMEOUT + self.network.slack(&addr.to_string()).min(MEET_TIMEOUT);
        match tokio::time::timeout(limit, client.meet_mds(request)).await {
            Ok(Ok(reply)) => ProbeResult::Met(Box::new(reply.into_inner())),
            Ok(Err(status)) => match status.code() {
                Code::InvalidArgument | Code::PermissionDenied => {
                    ProbeResult::Refused(status.message().to_owned())
                }
                _ => ProbeResult::Silent,
            },
            Err(_) => ProbeResult::Silent,
        }
    }

    /// Registers this node with the leader. Tries each address once and follows leader hints.
    ///
    /// # Errors
    /// The leader's refusal, or else the last failure.
    pub(crate) async fn join(
        &self,
        addrs: BTreeSet<Address>,
        request: &JoinMdsRequest,
    ) -> Result<JoinMdsReply, Status> {
        let mut last = Status::unavailable("no MDS node is known");
        let mut asked = BTreeSet::new();
        let mut next = VecDeque::from_iter(addrs);
        while let Some(addr) = next.pop_front() {
            let Some(mut client) = self.client(&addr).filter(|_| asked.insert(addr)) else {
                continue;
            };
            match tokio::time::timeout(JOIN_TIMEOUT, client.join_mds(request.clone())).await {
                Ok(Ok(reply)) => return Ok(reply.into_inner()),
                Ok(Err(status)) if is_final(&status) => return Err(status),
                Ok(Err(status)) => {
                    let leader = status.metadata().get(LEADER_METADATA);
                    next.extend(leader.and_then(|v| v.to_str().ok()?.parse::<Address>().ok()));
                    last = status;
                }
                Err(_) => last = Status::deadline_exceeded("the MDS does not answer"),
            }
        }
        Err(last)
    }
}

/// Whether a retry is pointless.
pub(crate) fn is_final(status: &Status) -> bool {
    let kind =
        status.metadata().get(ERROR_METADATA).and_then(|v| MdsErrorKind::parse(v.to_str().ok()?));
    !matches!(kind, None | Some(MdsErrorKind::NotLeader | MdsErrorKind::Unavailable))
}
