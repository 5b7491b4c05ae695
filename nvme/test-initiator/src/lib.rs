//! An NVMe/TCP host for tests and for the simulation.
//!
//! It shares no protocol code with the target, so that a mistake in one does not hide in the other.
//! It reaches the network and the clock only through their seams. Each layer can be used alone:
//!
//! | layer | what it is |
//! | --- | --- |
//! | [`pdu`], [`Command`] | bytes, which a test may corrupt |
//! | [`Queue`] | one connection; it checks what the target sends |
//! | [`Controller`] | one path, set up in the order of Linux |
//! | [`Disk`] | several paths as one block device, with the dangerous habits of Linux |

mod chap;
mod command;
mod controller;
mod multipath;
pub mod pdu;
mod queue;

pub use chap::authenticate;
pub use command::{Command, Completion, Status};
pub use controller::{AnaState, Controller, DiscoveryEntry, Event, Namespace, discover};
pub use multipath::{Disk, Harm, PathState, Timeouts};
pub use pdu::Digests;
pub use queue::{Portal, Queue, Socket};

use ogee_common::nvme::ChapSecrets;
use std::time::Duration;

/// Who the host is, and what it asks for.
#[derive(Debug, Clone)]
pub struct HostConfig {
    /// The host NQN. It is not checked.
    pub nqn: String,
    /// The host identifier.
    pub id: [u8; 16],
    /// The digests of all its connections.
    pub digests: Digests,
    /// The keep-alive timeout. With zero, the host sends no keep-alives.
    pub keep_alive: Duration,
    /// It connects so many IO queues, or as many as the target grants.
    pub io_queues: u16,
    /// A larger write waits for an R2T, although the target would take it in the capsule.
    pub inline_bytes_max: usize,
    /// Whether a [`Disk`] uses all optimized paths in turn. By default it uses the first.
    pub is_round_robin: bool,
    /// The secrets for DH-HMAC-CHAP.
    pub chap: Option<ChapSecrets>,
}

impl HostConfig {
    /// A host with one IO queue, no digests and no secrets. Its keep-alive timeout is a minute, so
    /// that a starved test machine loses no path. The identifier follows from the NQN.
    pub fn new(nqn: impl std::fmt::Display) -> Self {
        let nqn = nqn.to_string();
        let hash = ring::digest::digest(&ring::digest::SHA256, nqn.as_bytes());
        Self {
            id: field(hash.as_ref(), 0),
            nqn,
            digests: Digests::default(),
            keep_alive: Duration::from_secs(60),
            io_queues: 1,
            inline_bytes_max: usize::MAX,
            is_round_robin: false,
            chap: None,
        }
    }
}

/// Why a command or a connection failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The connection could not be made, or has ended without a termination request.
    #[error("the connection is closed")]
    Closed,
    /// The target sent a C2HTermReq.
    #[error("the target ended the connection with status {fes:#x}, information {fei:#x}")]
    Terminated {
        /// The fatal error status.
        fes: u16,
        /// The fatal error information, mostly the offset of the bad field.
        fei: u32,
    },
    /// The target broke the protocol in this way.
    #[error("the target broke the protocol: {0}")]
    Protocol(&'static str),
    /// A command failed.
    #[error("the target answered {status:x?}, do not retry: {do_not_retry}")]
    Refused {
        /// Its status.
        status: Status,
        /// The DNR bit.
        do_not_retry: bool,
    },
    /// One side lacks the secret that the other expects.
    #[error("authentication failed")]
    Authentication,
    /// The target did not answer in time.
    #[error("timed out")]
    TimedOut,
}

impl From<std::io::Error> for Error {
    fn from(_: std::io::Error) -> Self {
        Self::Closed
    }
}

/// The result of talking to a target.
pub type Result<T> = std::result::Result<T, Error>;

fn require(holds: bool, otherwise: &'static str) -> Result<()> {
    holds.then_some(()).ok_or(Error::Protocol(otherwise))
}

async fn within<T>(limit: Duration, work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::time::timeout(limit, work).await.unwrap_or(Err(Error::TimedOut))
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    *bytes[at..].first_chunk().expect("the field lies within its structure")
}

/// The little-endian number at a byte offset. Panics beyond the end.
pub fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes(field(bytes, at))
}

/// As [`u16_at`].
pub fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(field(bytes, at))
}

/// As [`u16_at`].
pub fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(field(bytes, at))
}

fn put(bytes: &mut [u8], at: usize, value: &[u8]) {
    bytes[at..at + value.len()].copy_from_slice(value);
}

fn narrow<T: TryFrom<N>, N>(number: N) -> T {
    T::try_from(number).unwrap_or_else(|_| panic!("a number does not fit its field"))
}
