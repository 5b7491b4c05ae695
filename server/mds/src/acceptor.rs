//! The node's only listening socket, shared by gRPC, Raft and the relay plane.
//!
//! On a plain connection the first byte selects the protocol (`O` starts a data protocol frame, `P`
//! the HTTP/2 preface). Under TLS, ALPN selects it. Invariants: [`Network::admit`] limits the
//! connections of each peer; at most [`WAITING_MAX`] connections queue for gRPC; dropping the
//! accept loop ends all its connection tasks.

use crate::nodes::roster_store::{RosterStore, link_identity};
use ogee_mds_machine::SharedRows;
use ogee_mds_machine::placement::PAIR;
use ogee_mds_machine::placement::rows::PoolRow;
use ogee_network::accept::next_connection;
use ogee_network::link;
use ogee_network::net::{self, Accepted, GrpcStream, Listener, Network, Plane, Stream};
use ogee_proto::data::{Role, Status};
use ogee_raft::{PeerConnection, RaftProcess};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum connections queued for the gRPC server.
const WAITING_MAX: usize = 64;

/// Routes incoming connections to gRPC or Raft.
#[derive(Clone)]
pub(crate) struct Acceptor {
    pub(crate) nodes: Arc<RosterStore>,
    /// Handles Raft connections. `None` until the node is a member.
    pub(crate) raft: Option<Arc<RaftProcess>>,
    /// The metadata rows. Also `None` until the node is a member.
    pub(crate) rows: Option<Arc<SharedRows>>,
    pub(crate) network: Network,
}

impl Acceptor {
    /// Returns the queue of gRPC connections and the accept loop, which runs until dropped.
    pub(crate) fn open(
        self,
        listener: Arc<Listener>,
    ) -> (mpsc::Receiver<io::Result<GrpcStream>>, impl Future<Output = ()>) {
        let (grpc, waiting) = mpsc::channel(WAITING_MAX);
        (waiting, self.run(listener, grpc))
    }

    async fn run(self, listener: Arc<Listener>, grpc: mpsc::Sender<io::Result<GrpcStream>>) {
        let mut connections = JoinSet::new();
        loop {
            while connections.try_join_next().is_some() {}
            let accepted = next_connection("MDS", || net::accept(&listener)).await;
            connections.spawn(self.clone().sort(accepted, grpc.clone()));
        }
    }

    async fn sort(self, accepted: Accepted, grpc: mpsc::Sender<io::Result<GrpcStream>>) {
        let from = accepted.addr();
        let mut stream = match self.network.admit(accepted).await {
            Ok(stream) => stream,
            Err(error) => return net::log_refusal(from, &error),
        };
        match tokio::time::timeout(FIRST_BYTE_TIMEOUT, stream.plane()).await {
            Ok(Ok(Some(Plane::Data))) => self.serve_peer(stream).await,
            Ok(Ok(Some(Plane::Control))) => {
                let stream = GrpcStream::new(stream, &self.network, from.to_string());
                // An error means that gRPC has stopped; the accept loop is about to stop too.
                let _ = grpc.send(Ok(stream)).await;
            }
            Ok(Ok(Some(Plane::Relay))) => {
                let is_peer = |to: &str| {
                    self.nodes.addrs().iter().any(|addr| addr == to) || self.is_arbiter_of(to)
                };
                if let Err(error) = self.network.serve_relay(stream, is_peer).await {
                    tracing::debug!(target: "controlpath", %from, %error, "a relay connection ended");
                }
            }
            _ => {}
        }
    }

    /// Whether `addr` is a chunkserver of a pool with two replicas. The MDS relays to such a
    /// chunkserver, because a client that cannot reach it has no third replica to use as a relay.
    fn is_arbiter_of(&self, addr: &str) -> bool {
        let Some(rows) = &self.rows else { return false };
        let Ok(addresses) = rows.addresses() else { return false };
        let pools = rows.read(|tx| tx.all::<PoolRow>()).unwrap_or_default();
        let pairs = pools.iter().filter(|(_, pool)| pool.replicas == PAIR);
        let disks = pairs.filter_map(|(_, pool)| addresses.by_pool.get(&pool.name));
        disks.flat_map(|peers| &peers.list).any(|(_, known)| known == addr)
    }

    async fn serve_peer(self, stream: Stream) {
        let Self { nodes, raft, .. } = self;
        let Some(raft) = raft else { return };
        let node = nodes.own.number;
        let cluster = link_identity(&nodes.own.cluster, &nodes.own.instance);
        let accept = |hello: &ogee_proto::data::HelloHeader| {
            if hello.role != Role::Mds
                || hello.cluster != cluster
                || (hello.target != 0 && hello.target != node)
            {
                tracing::warn!(target: "controlpath", peer = hello.process, "a connection for another cluster or node");
                return Err(Status::WrongTarget);
            }
            if nodes.gone().contains(&hello.process) {
                tracing::warn!(target: "controlpath", peer = hello.process, "a removed MDS node is refused");
                return Err(Status::WrongTarget);
            }
            Ok(PeerConnection::new(raft, hello.process))
        };
        if let Err(error) = link::serve(stream, node, accept).await {
            tracing::debug!(target: "controlpath", %error, "a peer's connection ended");
        }
    }
}
