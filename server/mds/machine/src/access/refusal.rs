//! Why a command about a peer was refused.

use ogee_proto::MdsErrorKind;
use serde::{Deserialize, Serialize};

/// The maximum number of peers. There is a limit because every snapclone fetches the keys of all
/// peers, and probes each peer.
pub const PEERS_MAX: usize = 64;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum PeerRefusal {
    #[error("there is no peer {0:?}; see: ogee peer ls")]
    NoSuchPeer(String),
    #[error("peer {0} is not paired; see: ogee peer invite --help")]
    Unpaired(String),
    #[error("there are {PEERS_MAX} peers already; remove one: ogee peer rm")]
    TooMany,
    #[error("the token is from this cluster; use it on the other one")]
    OwnCluster,
    #[error("the two clusters know each other already; to pair them again, use the name {0}")]
    KnownCluster(String),
    #[error("peer {0} is another cluster; choose a new name")]
    OtherCluster(String),
    #[error("the token was used or has expired, or the keys are revoked")]
    UnknownKey,
    #[error("no snapclone runs; on each storage host, run: systemctl enable --now ogee-snapclone")]
    NoWorker,
}

impl PeerRefusal {
    pub const fn kind(&self) -> MdsErrorKind {
        match self {
            Self::NoSuchPeer(_) | Self::NoWorker => MdsErrorKind::NotFound,
            Self::Unpaired(_) | Self::UnknownKey => MdsErrorKind::Denied,
            Self::TooMany => MdsErrorKind::Limit,
            Self::OwnCluster => MdsErrorKind::InvalidArgument,
            Self::KnownCluster(_) | Self::OtherCluster(_) => MdsErrorKind::AlreadyExists,
        }
    }
}
