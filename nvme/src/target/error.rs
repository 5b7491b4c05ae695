//! Why a connection ends, and why a Connect is refused.

use crate::chap::ChapError;
use crate::pdu::PduError;
use crate::wire::Status;
use ogee_common::sim::{self, InjectedBug};
use std::net::IpAddr;

#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectionEnd {
    #[error("the host has closed it")]
    HostLeft,
    #[error("its controller has ended")]
    ControllerEnded,
    #[error("{0}")]
    Protocol(#[from] PduError),
    #[error("the host reports the fatal transport error {0}")]
    Terminated(u16),
    #[error("{0}")]
    Refused(#[from] ConnectRefusal),
    #[error("authentication failed: {0}")]
    Authentication(#[from] ChapError),
    #[error("the host did not finish connecting in time")]
    HandshakeTimeout,
    #[error("the host has stopped sending keep-alives")]
    KeepAliveTimeout,
    #[error("the host has stopped in the middle of a transfer")]
    Stalled,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectRefusal {
    #[error("the first command is no valid Connect: {0:?}")]
    Malformed(Status),
    /// A field of the Connect command is invalid. The value is the field's byte offset.
    #[error("Connect has an invalid parameter at byte {0}")]
    Parameter(u16),
    /// A field in the Connect command's data is invalid. The value is the field's byte offset.
    #[error("the data of Connect has an invalid parameter at byte {0}")]
    DataParameter(u16),
    #[error("this gateway does not serve that subsystem")]
    UnknownSubsystem,
    #[error("this gateway has not received its list of exports from the MDS yet")]
    DiscoveryNotReady,
    #[error("the host is not allowed")]
    UnknownHost,
    #[error("Connect names a controller that its host does not have")]
    UnknownController,
    #[error("Connect names a queue that exists already, or a controller that is not enabled")]
    OutOfSequence,
    #[error("this NQN is already connected from {0}; if that is another host, give each its own")]
    NameInUse(IpAddr),
    #[error("the subsystem has no free controller id")]
    NoControllerId,
    #[error("the gateway has too many connections: raise its limit of open files")]
    TooManyConnections,
}

/// Byte offsets in a Connect command, and in its data.
pub(super) mod connect_field {
    pub(crate) const FORMAT: u16 = 40;
    pub(crate) const QUEUE_ID: u16 = 42;
    pub(crate) const QUEUE_SIZE: u16 = 44;
    pub(crate) const DATA_CONTROLLER_ID: u16 = 16;
    pub(crate) const DATA_SUBSYSTEM: u16 = 256;
    pub(crate) const DATA_HOST: u16 = 512;
}

impl ConnectRefusal {
    /// The status and result of the completion. A refusal that depends on the target's state never
    /// has the "do not retry" bit, because the gateway may just not have heard from the MDS yet.
    pub(super) fn completion(&self) -> (Status, u64) {
        let invalid = Status::CONNECT_INVALID_PARAMETERS;
        let in_data = |at: u16| 1 << 16 | u64::from(at);
        match self {
            Self::Malformed(status) => (*status, 0),
            Self::Parameter(at) => (invalid, u64::from(*at)),
            Self::DataParameter(at) => (invalid, in_data(*at)),
            Self::UnknownSubsystem if sim::injected(InjectedBug::NvmeFinalRefusal) => {
                (invalid.do_not_retry(), 0)
            }
            Self::UnknownSubsystem => (invalid, in_data(connect_field::DATA_SUBSYSTEM)),
            Self::UnknownController => (invalid, in_data(connect_field::DATA_CONTROLLER_ID)),
            Self::UnknownHost => (Status::CONNECT_INVALID_HOST, 0),
            Self::OutOfSequence => (Status::COMMAND_SEQUENCE_ERROR, 0),
            Self::DiscoveryNotReady
            | Self::NameInUse(_)
            | Self::NoControllerId
            | Self::TooManyConnections => (Status::CONNECT_CONTROLLER_BUSY, 0),
        }
    }
}
