//! Calls from one node of the MDS to another.
//!
//! Invariant: every call ends within its timeout. Connections are kept, one for each address.

use super::book::OwnNode;
use ogee_proto::mds::mds_client::MdsClient;
use ogee_proto::mds::{JoinMdsReply, JoinMdsRequest, MeetMdsReply, MeetMdsRequest};
use ogee_proto::net::{Network, channel};
use ogee_proto::{ERROR_METADATA, LEADER_METADATA, MdsErrorKind};
use std::collections::{BTreeSet, HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tonic::transport::Channel;
use tonic::{Code, Status};

/// A node that is there answers at once who it is.
const MEET_TIMEOUT: Duration = Duration::from_secs(1);
/// A number is given by a command of the log, after a look at the address.
const JOIN_TIMEOUT: Duration = Duration::from_secs(8);
/// Connections that are kept; then all are made anew.
const CLIENTS_MAX: usize = 64;

/// What came of asking a node who it is.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Meeting {
    /// It said so.
    Met(Box<MeetMdsReply>),
    /// It serves, and is of a build that does not know the question.
    Older,
    /// It belongs to another cluster, or does not let this node ask.
    Refused(String),
    /// No answer in time.
    Silent,
}

/// See the module's documentation.
#[derive(Debug)]
pub(crate) struct Callers {
    network: Network,
    clients: Mutex<HashMap<SocketAddr, MdsClient<Channel>>>,
}

impl Callers {
    /// Connects in this way.
    pub(crate) fn new(network: Network) -> Self {
        Self { network, clients: Mutex::default() }
    }

    fn client(&self, addr: SocketAddr) -> Option<MdsClient<Channel>> {
        let mut clients = self.clients.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(client) = clients.get(&addr) {
            return Some(client.clone());
        }
        let client = MdsClient::new(channel(&self.network, &addr.to_string(), MEET_TIMEOUT)?);
        if clients.len() >= CLIENTS_MAX {
            clients.clear();
        }
        clients.insert(addr, client.clone());
        Some(client)
    }

    /// Asks who listens at an address.
    pub(crate) async fn meet(&self, addr: SocketAddr, own: &OwnNode) -> Meeting {
        let Some(mut client) = self.client(addr) else { return Meeting::Silent };
        let request = MeetMdsRequest {
            cluster: own.cluster.clone(),
            from: Some(own.message()),
            member: own.number != 0,
        };
        match tokio::time::timeout(MEET_TIMEOUT, client.meet_mds(request)).await {
            Ok(Ok(reply)) => Meeting::Met(Box::new(reply.into_inner())),
            Ok(Err(status)) => match status.code() {
                Code::Unimplemented => Meeting::Older,
                Code::InvalidArgument | Code::PermissionDenied => {
                    Meeting::Refused(status.message().to_owned())
                }
                _ => Meeting::Silent,
            },
            Err(_) => Meeting::Silent,
        }
    }

    /// Has the leader know this node. Goes through the addresses once, and follows where they
    /// point.
    ///
    /// # Errors
    /// The refusal of the leader, else the last failure.
    pub(crate) async fn join(
        &self,
        addrs: BTreeSet<SocketAddr>,
        request: &JoinMdsRequest,
    ) -> Result<JoinMdsReply, Status> {
        let mut last = Status::unavailable("no MDS node is known");
        let (mut asked, mut next) = (BTreeSet::new(), VecDeque::from_iter(addrs));
        while let Some(addr) = next.pop_front() {
            let Some(mut client) = self.client(addr).filter(|_| asked.insert(addr)) else {
                continue;
            };
            match tokio::time::timeout(JOIN_TIMEOUT, client.join_mds(request.clone())).await {
                Ok(Ok(reply)) => return Ok(reply.into_inner()),
                Ok(Err(status)) if is_final(&status) => return Err(status),
                Ok(Err(status)) => {
                    let leader: Option<SocketAddr> = status
                        .metadata()
                        .get(LEADER_METADATA)
                        .and_then(|v| v.to_str().ok()?.parse().ok());
                    next.extend(leader);
                    last = status;
                }
                Err(_) => last = Status::deadline_exceeded("the MDS does not answer"),
            }
        }
        Err(last)
    }
}

/// Whether asking again is of no use.
pub(crate) fn is_final(status: &Status) -> bool {
    let kind =
        status.metadata().get(ERROR_METADATA).and_then(|v| MdsErrorKind::parse(v.to_str().ok()?));
    !matches!(kind, None | Some(MdsErrorKind::NotLeader | MdsErrorKind::Unavailable))
}
