//! The control protocol. Each request and each reply is one line of JSON. This module does no IO.
//!
//! ```text
//! > {"version":1,"request":{"resolve":"vm1"}}
//! < {"version":1,"reply":{"disk":"3f9a1c2e77b04d15-12"}}
//! > {"version":1,"request":{"attach":{"spec":{"disk":"3f9a1c2e77b04d15-12", ...}}}}
//! < {"version":1,"reply":"done"}
//! > {"version":1,"request":"list"}
//! < {"version":1,"reply":{"list":[{"volume":"vm1", ...}]}}
//! > nonsense
//! < {"version":1,"reply":{"error":{"kind":"usage","message":"request: expected ident at line 1 column 2"}}}
//! ```
//!
//! Invariants: no input makes the parser panic or allocate more than a few times its size; an
//! unknown field, command or version in a request is an error. Client and daemon are the same
//! program, so there is only one version so far.

use super::spec::{Protocol, Spec};
use crate::error::{HostError, OrFailure, Result};
use crate::limits::VHOST_CONTROL_LINE_BYTES_MAX;
use crate::volume_metrics::KINDS;
use ogee_client::{OpStats, VolumeStats};
use ogee_common::id::AttachEpoch;
use ogee_common::owner::{DiskId, Owner};
use ogee_os::error::ErrorKind;
use ogee_proto::MdsErrorKind;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::path::PathBuf;

pub use ogee_nvme::NvmeExportStatus;

/// The protocol version.
pub const VERSION: u32 = 1;

/// A request from a client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Request {
    /// Ask which disk has this name now.
    Resolve(String),
    /// Attach and serve a volume. The daemon replies once the socket accepts connections.
    Attach(Attach),
    /// Stop serving a volume and detach it. The daemon replies when it is done.
    Detach(Detach),
    /// Ask whether a saved VM may be restored on this disk. The reply is a conflict if the volume
    /// is known to have changed since. Attaches nothing.
    CheckRestore(CheckRestore),
    /// Make all copysets refuse the earlier writers of the disks of the VM with this
    /// [`Owner::id`].
    Fence(String),
    /// Ask the cluster whether this daemon still has all writable disks of the VM with this
    /// [`Owner::id`]. The reply is an error unless it has.
    Confirm(String),
    /// Ask for the id by which the MDS knows this daemon.
    Client,
    /// List the attached volumes.
    List,
    /// List the exports of the NVMe gateway.
    ListNvme,
    /// Get IO statistics for each volume.
    Stats,
}

/// See [`Request::Attach`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Attach {
    /// The volume, its socket and its options.
    pub spec: Spec,
    /// Take the volume from the client that has it attached.
    #[serde(default)]
    pub steal: bool,
    /// The VM that starts. A writable volume is opened anew for it, and a read-only one is shared.
    /// The attachment lasts until its last VM has stopped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<Owner>,
    /// For a guest that migrates or is restored: the [`Listed::boot`] that it had.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boot: Option<AttachEpoch>,
    /// With `boot`: the number of the guest's migrations, including the one to this host.
    #[serde(default)]
    pub migrations: u64,
    /// With `owner`: the file in which libvirt records the pid of the VM's QEMU. The socket then
    /// accepts no other process.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pid_file: Option<PathBuf>,
}

impl Attach {
    /// A request for a guest that boots, or without `owner` for a tool.
    pub const fn new(spec: Spec, owner: Option<Owner>) -> Self {
        Self { spec, steal: false, owner, boot: None, migrations: 0, pid_file: None }
    }
}

/// See [`Request::CheckRestore`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CheckRestore {
    /// The volume and its socket.
    pub spec: Spec,
    /// As [`Attach::boot`]. If absent, the guest is assumed to be the socket's last one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boot: Option<AttachEpoch>,
}

/// See [`Request::Detach`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Detach {
    /// The attachment to detach.
    pub of: Which,
    /// Detach even if a front end is connected. Its guest loses the disk.
    #[serde(default)]
    pub force: bool,
    /// The [`Owner::id`] of the VM that stopped. Only its own attachment is detached, and finding
    /// none is not an error.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
}

/// Selects an attachment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Which {
    /// By volume name. Refused if the volume is attached on several sockets.
    Volume(String),
    /// By its socket, an absolute path.
    Socket(PathBuf),
}

/// The daemon's reply.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Reply {
    /// An attach or detach is done.
    Done,
    /// The disk that has the name.
    Disk(DiskId),
    /// The daemon's client id.
    Client(u64),
    /// The attached volumes, sorted by socket.
    List(Vec<Listed>),
    /// The gateway's exports, oldest first. There are none if the daemon is no gateway.
    ListNvme(Vec<NvmeExportStatus>),
    /// Statistics for each volume, sorted by socket. Those of NVMe exports follow.
    Stats(Vec<DiskStats>),
    /// The request was refused or failed.
    Error(ControlRefusal),
}

/// The state of an attachment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Phase {
    /// The daemon is attaching the volume.
    #[default]
    Starting,
    /// The daemon is serving the socket.
    Serving,
    /// The socket is served, but the source of the live migration still has the volume.
    Incoming,
    /// The socket is served, but its last front end, or a part of that front end's IO, was refused.
    Refused,
    /// The socket is served, but another client has taken the volume, so all guest IO fails.
    Fenced,
    /// The attach failed or the server exited. The daemon will retry.
    Waiting,
    /// The daemon is detaching the volume.
    Leaving,
}

impl Phase {
    /// The display name.
    pub const fn word(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Serving => "serving",
            Self::Incoming => "incoming",
            Self::Refused => "refused",
            Self::Fenced => "fenced",
            Self::Waiting => "waiting",
            Self::Leaving => "leaving",
        }
    }
}

/// The status of one attachment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listed {
    /// The volume or snapshot.
    pub disk: DiskId,
    /// The volume's name.
    pub volume: String,
    /// The volume's id in this cluster; 0 unless it is served.
    pub volume_id: u64,
    /// Its socket.
    pub socket: PathBuf,
    /// What the socket speaks.
    pub protocol: Protocol,
    /// Whether writes are refused.
    pub read_only: bool,
    /// The attachment's state.
    pub state: Phase,
    /// Whether a front end is connected, or an NBD client will reconnect.
    pub connected: bool,
    /// The VMs that it is attached for. Only a read-only disk has several.
    pub owners: Vec<Owner>,
    /// The boot epoch of a writable volume.
    pub boot: Option<AttachEpoch>,
    /// Queues offered.
    pub queues: u16,
    /// The volume's size, or 0 while it is not served.
    pub size_bytes: u64,
    /// When serving began, or 0 while the volume is not served.
    pub since_unix_ms: u64,
    /// Why the state is waiting, refused or fenced, and the remedy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// A volume's statistics since it was attached.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskStats {
    /// The volume's name.
    pub volume: String,
    /// Its socket, or `nvme:` and the gateway's address.
    pub socket: PathBuf,
    /// Number of front ends that have connected. For an NVMe export, the number of hosts connected
    /// now.
    pub connections: u64,
    /// Requests resubmitted after a crash or a hand-over.
    pub resubmitted: u64,
    /// IOs in flight.
    pub in_flight: u64,
    /// IOs delayed by the volume's rate limits.
    pub throttled: u64,
    /// By kind of IO: read, write, flush, discard, write_zeroes.
    pub kinds: Vec<RequestStats>,
}

impl DiskStats {
    /// Builds the statistics from a volume's IO counters. The front end counts are 0.
    pub(super) fn of(volume: String, socket: PathBuf, io: &VolumeStats) -> Self {
        let kinds = KINDS.map(|(kind, of_kind)| {
            let OpStats { ops, errors, bytes, latency_us_log2, .. } = *of_kind(io);
            let latency_us_log2 = latency_us_log2.to_vec();
            RequestStats { kind: kind.to_owned(), ios: ops, errors, bytes, latency_us_log2 }
        });
        Self {
            volume,
            socket,
            connections: 0,
            resubmitted: 0,
            in_flight: io.inflight,
            throttled: io.throttled,
            kinds: kinds.into(),
        }
    }
}

/// A volume's statistics for one kind of IO.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestStats {
    /// The kind of IO.
    pub kind: String,
    /// Completed IOs, including failed ones.
    pub ios: u64,
    /// Failed IOs.
    pub errors: u64,
    /// Bytes of successful IOs.
    pub bytes: u64,
    /// Entry `i` counts IOs that took from 2^i up to 2^(i+1) microseconds, the last one all longer.
    pub latency_us_log2: Vec<u64>,
}

/// Why a request was refused or failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct ControlRefusal {
    /// The class of the error.
    #[serde(serialize_with = "write_kind", deserialize_with = "read_kind")]
    pub kind: ErrorKind,
    /// The [`MdsErrorKind`] that the MDS has given, or would give.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// A one-line description.
    pub message: String,
}

impl ControlRefusal {
    /// Creates a refusal.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, reason: None, message: message.into() }
    }

    pub(super) fn because(self, reason: MdsErrorKind) -> Self {
        Self { reason: Some(reason.as_str().to_owned()), ..self }
    }
}

impl From<HostError> for ControlRefusal {
    fn from(error: HostError) -> Self {
        Self { reason: error.reason().map(str::to_owned), ..Self::new(error.kind(), error.chain()) }
    }
}

impl From<ControlRefusal> for HostError {
    fn from(refusal: ControlRefusal) -> Self {
        let reason =
            refusal.reason.as_deref().and_then(MdsErrorKind::parse).map(MdsErrorKind::as_str);
        Self::Relayed { kind: refusal.kind, reason, message: refusal.message }
    }
}

fn write_kind<S: Serializer>(kind: &ErrorKind, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(kind.as_str())
}

fn read_kind<'de, D: Deserializer<'de>>(from: D) -> Result<ErrorKind, D::Error> {
    let word = String::deserialize(from)?;
    // A newer daemon may send a kind that we do not know.
    Ok(ErrorKind::ALL.into_iter().find(|kind| kind.as_str() == word).unwrap_or(ErrorKind::Failure))
}

/// Parses only the version and ignores all other fields.
#[derive(Deserialize)]
struct VersionProbe {
    version: u32,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RequestEnvelope {
    version: u32,
    request: Request,
}

#[derive(Serialize, Deserialize)]
struct ReplyEnvelope {
    version: u32,
    reply: Reply,
}

/// Parses a request line, with or without its newline. Fails with [`ErrorKind::Usage`] if the line
/// is too long, malformed, or of another version.
pub fn parse_request(line: &[u8]) -> Result<Request, ControlRefusal> {
    let wrong = |text: String| ControlRefusal::new(ErrorKind::Usage, text);
    if line.len() > VHOST_CONTROL_LINE_BYTES_MAX {
        return Err(wrong(format!("request: longer than {VHOST_CONTROL_LINE_BYTES_MAX} bytes")));
    }
    let malformed = |e| wrong(format!("request: {e}"));
    let VersionProbe { version } = serde_json::from_slice(line).map_err(malformed)?;
    if version != VERSION {
        let text = format!("request: version {version}; this daemon speaks version {VERSION}");
        return Err(wrong(text));
    }
    Ok(serde_json::from_slice::<RequestEnvelope>(line).map_err(malformed)?.request)
}

/// Encodes a request as a line, including the newline. Fails with [`ErrorKind::Usage`] if a path is
/// not UTF-8.
pub fn request_line(request: Request) -> Result<String> {
    let asked = RequestEnvelope { version: VERSION, request };
    Ok(serde_json::to_string(&asked).map_err(HostError::EncodeRequest)? + "\n")
}

/// Encodes a reply as a line, including the newline.
#[must_use]
pub fn reply_line(reply: Reply) -> String {
    let line = serde_json::to_string(&ReplyEnvelope { version: VERSION, reply });
    line.expect("its only paths are sockets, which came as JSON and so are text") + "\n"
}

/// Parses a reply line. Fails with the daemon's own error, or with [`ErrorKind::Failure`] for a
/// malformed line or another version.
pub fn parse_reply(line: &[u8]) -> Result<Reply> {
    let ReplyEnvelope { version, reply } =
        serde_json::from_slice(line).or_failure("read the daemon's answer")?;
    match (version, reply) {
        (VERSION, Reply::Error(refusal)) => Err(refusal.into()),
        (VERSION, reply) => Ok(reply),
        (version, _) => Err(HostError::ControlVersion { theirs: version, ours: VERSION }),
    }
}

#[cfg(test)]
mod tests;
