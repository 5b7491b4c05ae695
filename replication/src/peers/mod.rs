//! Authenticated connections to the clusters that this one is paired with (ADR 0049).
//!
//! After the TLS handshake, the client and then the server send a greeting. Each end passes the
//! other's greeting to its own MDS for checking. The first greeting that uses a token completes the
//! pairing.
//!
//! Invariants: a [`PeerStream`] exists only after our MDS has accepted the key of the other end.
//! The stream stops carrying data once this process learns that the pairing has ended, or has been
//! cut off from the MDS for too long to rule that out.

mod connect;
mod keyring;
mod listen;
mod stream;

pub use listen::Listen;
pub use stream::PeerStream;

use futures_util::future::BoxFuture;
use keyring::Keyring;
use ogee_client::{MdsCallError, MdsClient};
use ogee_common::id::PeerId;
use ogee_proto::mds::PeerState;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, mpsc};

/// Open streams from one peer to one snapclone.
pub const PEER_STREAMS_MAX: usize = 64;
/// The timeout for TCP, TLS and the greetings together. It allows for an MDS election at the other
/// site.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(15);

/// Why there is no connection to a peer.
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    /// This cluster has no keys for the peer.
    #[error("the peer is not paired; see: ogee peer ls")]
    Unpaired,
    /// The peer has announced no address.
    #[error("peer {name} has no address; give one: ogee peer set {name} --address HOST")]
    NoAddress {
        /// Our name for it.
        name: String,
    },
    /// None of its addresses has answered.
    #[error("peer {name} does not answer at {address}: {why}")]
    Unreachable {
        /// Our name for it.
        name: String,
        /// One of them.
        address: String,
        /// What went wrong there.
        why: io::Error,
    },
    /// No server at its addresses has its key.
    #[error(
        "{address} does not know this pairing: peer {name} has ended it, the token has expired, \
         or another cluster answers there; see: ogee peer invite --help"
    )]
    Unknown {
        /// Our name for it.
        name: String,
        /// One of them.
        address: String,
    },
    /// The peer has refused the connection.
    #[error("peer {name} refuses, and says: {text}")]
    Refused {
        /// Our name for it.
        name: String,
        /// The peer's reason, made safe to print.
        text: String,
        /// Whether retrying is pointless.
        is_final: bool,
    },
    /// Our own MDS is unreachable, or refuses the peer.
    #[error(transparent)]
    Mds(#[from] MdsCallError),
}

impl PeerError {
    /// Whether the error persists until an admin acts.
    pub const fn is_final(&self) -> bool {
        match self {
            Self::Unpaired | Self::Unknown { .. } => true,
            Self::NoAddress { .. } | Self::Unreachable { .. } => false,
            Self::Refused { is_final, .. } => *is_final,
            Self::Mds(error) => !error.kind.passes(),
        }
    }
}

/// One process's connections to all peers. Clones share them.
#[derive(Debug, Clone)]
pub struct Peers {
    keyring: Arc<Keyring>,
    arrivals: mpsc::Sender<PeerStream>,
    arrived: Arc<Mutex<mpsc::Receiver<PeerStream>>>,
}

impl Peers {
    /// Does nothing until [`Peers::run`].
    pub fn new(mds: MdsClient) -> Self {
        let (arrivals, arrived) = mpsc::channel(PEER_STREAMS_MAX);
        Self { keyring: Arc::new(Keyring::new(mds)), arrivals, arrived: Arc::new(arrived.into()) }
    }

    /// Follows the keys in the MDS, completes pairings and probes the peers. Listens for
    /// connections once there is a peer.
    pub fn run(&self, listen: Listen) -> BoxFuture<'static, Infallible> {
        let Self { keyring, arrivals, .. } = self.clone();
        Box::pin(async move {
            tokio::select! {
                biased;
                never = listen::serve(&keyring, &listen, &arrivals) => never,
                never = keyring.follow() => never,
                never = connect::probe_all(&keyring) => never,
            }
        })
    }

    /// Waits for the next connection from a peer. Cancelling this loses none.
    pub async fn accept(&self) -> PeerStream {
        self.arrived.lock().await.recv().await.expect("self has a sender")
    }

    /// Connects to whichever address of a peer answers first. Gives up after about 15 s.
    pub fn connect(&self, peer: PeerId) -> BoxFuture<'_, Result<PeerStream, PeerError>> {
        Box::pin(async move {
            let found = self.keyring.find(|it| it.peer == peer && it.state == PeerState::Paired);
            let pairing = found.await?.ok_or(PeerError::Unpaired)?;
            let stream = connect::connect(&self.keyring, &pairing, false).await?;
            Ok(PeerStream::new(stream, &pairing, None))
        })
    }
}
