//! Why a command about an NVMe export or gateway is refused.

use crate::limits::{NVME_HOSTS_MAX, NVME_PATHS_MAX};
use ogee_proto::MdsErrorKind;
use serde::{Deserialize, Serialize};

/// In these variants, a `name` field or a sole string field is `VOLUME` or `VOLUME@SNAPSHOT`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum NvmeRefusal {
    #[error("{0} is exported over NVMe; disconnect its hosts, then: ogee nvme rm {0}")]
    Exported(String),
    #[error("{0} is exported already; see: ogee nvme show {0}")]
    Exists(String),
    #[error("{0} is not exported; see: ogee nvme ls")]
    NotExported(String),
    #[error("the export does not exist any more; see: ogee nvme ls")]
    ExportGone,
    #[error("{host} is not allowed to use {name}; see: ogee nvme show {name}")]
    NoSuchHost { name: String, host: String },
    #[error(
        "{0} can have only one host unless it is shared: two that mount an ordinary file system \
         destroy it; disallow the others, or see --shared in: ogee nvme create --help"
    )]
    NotShared(String),
    #[error(
        "{host} is allowed without a secret, and would lose its disk; disconnect it, then first: \
         ogee nvme disallow {name} --nqn {host}"
    )]
    HasNoSecret { name: String, host: String },
    #[error(
        "the metadata was recovered, and the hosts and size of {0} may be out of date; check \
         them, then name all hosts that may use it: ogee nvme allow {0} --nqn NQN"
    )]
    InDoubt(String),
    #[error(
        "{host} may still use the disk; if that host is dead, add --force; otherwise unmount the \
         disk there, and run there: nvme disconnect -n {nqn}"
    )]
    Connected { host: String, nqn: String },
    #[error("there is no NVMe gateway yet; on a host: ogee setup --nvme-gateway ADDRESS --start")]
    NoGateways,
    #[error("there is no gateway {0:?}; see: ogee nvme gateway ls")]
    NoSuchGateway(String),
    #[error("the certificate of gateway {gateway} does not reach {path}; {advice}")]
    OutOfReach { gateway: String, path: String, advice: String },
    #[error("gateway {0} is running; stop it, or start its daemon without --nvme-listen")]
    GatewayRuns(String),
    #[error("another gateway is called {0}; give this one another --nvme-name")]
    GatewayTaken(String),
    #[error("an export has at most {NVME_HOSTS_MAX} hosts")]
    TooManyHosts,
    #[error("an export has at most {NVME_PATHS_MAX} gateways")]
    TooManyPaths,
    #[error("there are {0} exports, the limit; see: ogee nvme ls")]
    TooManyExports(u64),
    #[error("there are {0} gateways, the limit; see: ogee nvme gateway rm --help")]
    TooManyGateways(u64),
    #[error(
        "the metadata was recovered, and {0} has been attached again, possibly by another client, \
         since the metadata copy was saved; if this persists, disconnect the hosts, and export it \
         again after running: ogee nvme rm {0}"
    )]
    Unclaimed(String),
    #[error(
        "{0} is connected to none of these gateways; first name the old and the new ones together, \
         and connect the host to all"
    )]
    LastPath(String),
    #[error(
        "no host was disallowed, because {name} has no host {host}; see: ogee nvme show {name}"
    )]
    UnknownHost { name: String, host: String },
}

impl NvmeRefusal {
    pub const fn kind(&self) -> MdsErrorKind {
        match self {
            Self::Exported(_) => MdsErrorKind::Attached,
            Self::Exists(_) | Self::GatewayTaken(_) => MdsErrorKind::AlreadyExists,
            Self::NotExported(_)
            | Self::ExportGone
            | Self::NoSuchHost { .. }
            | Self::NoSuchGateway(_) => MdsErrorKind::NotFound,
            // An unknown host is not `NotFound`, because a script would take that to mean "already
            // removed".
            Self::UnknownHost { .. }
            | Self::NotShared(_)
            | Self::NoGateways
            | Self::OutOfReach { .. } => MdsErrorKind::InvalidArgument,
            Self::HasNoSecret { .. }
            | Self::InDoubt(_)
            | Self::Unclaimed(_)
            | Self::LastPath(_)
            | Self::Connected { .. }
            | Self::GatewayRuns(_) => MdsErrorKind::InUse,
            Self::TooManyHosts
            | Self::TooManyPaths
            | Self::TooManyExports(_)
            | Self::TooManyGateways(_) => MdsErrorKind::Limit,
        }
    }
}
