//! [`HostError`]: every error of this crate, with its class and its message.
//!
//! Messages also reach users through the control socket and the logs, so they include their own
//! advice. Invariant: following that advice literally is safe.

use crate::daemon::UpgradeError;
use crate::mds_error::{advice, describe};
use ogee_client::{MdsCallError, OpenError};
use ogee_common::id::VolumeId;
use ogee_common::name::VolumeRef;
use ogee_common::owner::DiskId;
use ogee_nbd::kernel::KernelError;
use ogee_nbd::{ListenError, ServeError as NbdError};
use ogee_network::net::TlsError;
use ogee_network::unix_socket::SocketError;
use ogee_os::error::{ErrorKind, OsError, chain};
use ogee_os::process::shell_words;
use ogee_vhost_blk::ServeError as VhostError;
use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub(crate) type Result<T, E = HostError> = std::result::Result<T, E>;

/// Why a host cannot start, keep or stop serving a volume.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "each message describes its variant and fields")]
pub enum HostError {
    // Anywhere.
    #[error(transparent)]
    Os(#[from] OsError),
    /// A step that fails only through a bug or a lack of resources.
    #[error("{step}")]
    Internal { step: &'static str, source: Box<dyn Error + Send> },
    /// An error whose message comes from the launcher, a daemon or a child process.
    #[error("{message}")]
    Relayed { kind: ErrorKind, reason: Option<&'static str>, message: String },
    #[error("second signal: {effect}")]
    SecondSignal { effect: &'static str },
    #[error("serve metrics on {addr}")]
    Metrics { addr: SocketAddr, source: io::Error },
    #[error("listen for NVMe hosts on {addr} (--nvme-listen)")]
    NvmeListen { addr: SocketAddr, source: io::Error },

    // Looking up, attaching and detaching volumes.
    #[error("{}: {}", .step.on(.name), describe(.error))]
    Mds { step: VolumeStep, name: VolumeRef, error: Box<MdsCallError> },
    #[error("list snapshots of {path}: {}", describe(.error))]
    ListSnapshots { path: String, error: Box<MdsCallError> },
    #[error(
        "open {name}: {}; stop that client first; a guest that migrates here needs --incoming; \
         --steal (vhost-blk, nbd) takes the volume by force: a guest that runs there loses its \
         disk",
        describe(.error)
    )]
    AttachedElsewhere { name: VolumeRef, error: Box<MdsCallError> },
    #[error("{}", .step.on(.name))]
    Open { step: VolumeStep, name: VolumeRef, source: Box<OpenError> },
    #[error("open {name}")]
    SnapshotForWriting { name: VolumeRef, source: Box<OpenError> },
    #[error("{name} was attached by another client, or rolled back, since it was served here")]
    ChangedSinceServed { name: VolumeRef },
    #[error("{name} (disk {disk}) was deleted")]
    Deleted { name: VolumeRef, disk: DiskId },
    #[error("detach {name}: IO in flight did not complete within {} s", .limit.as_secs())]
    DetachTimeout { name: VolumeRef, limit: Duration },

    // The lock file of a socket, and the state file.
    #[error("{socket}: another process serves this socket")]
    SocketInUse { socket: PathBuf },
    #[error("listen on {socket}: no such directory")]
    NoSocketFolder { socket: PathBuf },
    #[error("{path}: not an ogee lock file; remove it, or use another socket path")]
    NotALockFile { path: PathBuf },
    #[error("{name} is not what this socket has served last")]
    OtherDisk { name: VolumeRef },
    #[error("{why}; a client may still wait for this socket: stop it, then remove {path}")]
    ClientsMustStop { why: Box<HostError>, path: PathBuf },
    #[error(
        "{name} was disk {disk}, which is deleted or not assigned to this host; to use the volume \
         that has the name now, remove {path}"
    )]
    PinnedDiskGone { name: VolumeRef, disk: DiskId, path: PathBuf },
    #[error("{path}: another daemon uses it")]
    StateInUse { path: PathBuf },
    #[error(
        "{path}: invalid state file: {why}; fix it, or move it away to start with nothing \
         attached"
    )]
    InvalidState { path: PathBuf, why: String },

    // The daemon for virtual machines.
    #[error("vhost-user socket")]
    VhostServer(#[source] VhostError),
    #[error("the server's thread panicked; see the daemon's log")]
    ServerPanicked,
    #[error("the daemon is shutting down")]
    ShuttingDown,
    #[error("end {name}: {why}")]
    End { name: VolumeRef, why: Box<HostError> },
    #[error("{why}; {}", stop_guest_advice(.socket, .control.as_deref()))]
    GuestMustStop { why: Box<HostError>, socket: PathBuf, control: Option<PathBuf> },
    #[error(
        "the volume of this socket is called {new_path} now; to keep serving it, omit --steal; for \
         the new {name}, use another socket"
    )]
    GuestHasRenamedVolume { name: VolumeRef, new_path: String },

    // Its control socket.
    #[error("control socket")]
    ControlSocket(#[source] SocketError),
    #[error("{why}; cannot resolve the volume's name; use --socket PATH")]
    NameUnresolved { why: Box<HostError> },
    #[error("unexpected reply from the daemon")]
    UnexpectedReply,
    #[error("write the request as JSON")]
    EncodeRequest(#[source] serde_json::Error),
    #[error("ask the daemon at {control}{}", control_advice(.source).1)]
    AskDaemon { control: PathBuf, source: io::Error },
    #[error(
        "the daemon at {control} did not answer within {} s; the request is still in progress",
        .limit.as_secs()
    )]
    DaemonTimeout { control: PathBuf, limit: Duration },
    #[error(
        "the daemon speaks version {theirs} on its control socket, this command version {ours}"
    )]
    ControlVersion { theirs: u32, ours: u32 },

    // Its upgrade.
    #[error("take over from the running daemon")]
    Upgrade(#[from] UpgradeError),

    // The NBD server.
    #[error("NBD server")]
    NbdServer(#[source] NbdError),
    #[error(
        "NBD server: {}; use --socket PATH or --listen ADDR, or start from a systemd socket unit",
        chain(.0)
    )]
    NoListener(NbdError),
    #[error("set up TLS; to create a certificate: ogee access tls server")]
    NbdTls(#[source] TlsError),
    #[error(
        "running clients have {first} and {second}, and --steal takes only one volume; stop those \
         clients first (ogee volume show {first})"
    )]
    StealsSeveral { first: VolumeRef, second: VolumeRef },

    // Mapped devices.
    #[error("the kernel's NBD client: {}{}", chain(.0), kernel_advice(.0).1)]
    Kernel(KernelError),
    #[error(
        "{name} was rolled back or attached by another client, so the caches of its device are \
         outdated; drop them: ogee volume unmap {name} --force, then unmount and map again"
    )]
    OutdatedDevice { name: VolumeRef },
    #[error(
        "open {name}: {}; unmap it there or stop that client first; to take the volume by force, \
         so that all IO fails there: ogee volume map {name} --steal",
        describe(.error)
    )]
    MapAttachedElsewhere { name: VolumeRef, error: Box<MdsCallError> },
    #[error("already mapped on /dev/nbd{0}")]
    MappedAlready(u32),
    #[error(
        "the volume's size is not a multiple of the block size, so the device would lack its last \
         sectors; leave out --block-size, or: ogee volume resize VOLUME --size {}K",
        whole >> 10
    )]
    PartialBlock { whole: u64 },
    #[error("already mapped for writing; first: ogee volume unmap {name}")]
    MappedForWriting { name: VolumeRef },
    #[error("another process supervises this mapping")]
    Supervised,
    #[error("the supervisor was stopped")]
    SupervisorStopped,
    #[error("no pipe to the new process")]
    NoPipe,
    #[error("unmap {device} ({volume})")]
    Unmap { device: PathBuf, volume: String, source: Box<HostError> },
    #[error("it is {}; stop that first, or use --force", .user.as_deref().unwrap_or("in use"))]
    DeviceInUse { user: Option<String> },
    #[error(
        "its server is not running; ogee volume map {volume} starts it, --force loses unwritten data"
    )]
    NoServer { volume: String },
    #[error("flush {device}; --force loses unwritten data")]
    Flush { device: PathBuf, source: io::Error },
    #[error("{volume}")]
    AtShutdown { volume: String, source: Box<HostError> },
    #[error("a thread panicked")]
    ThreadPanicked,
    #[error(transparent)]
    NeedsKey(Box<OpenError>),
}

impl HostError {
    /// The class of the error.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Os(error) => error.kind(),
            Self::Relayed { kind, .. } => *kind,
            Self::Metrics { source, .. } | Self::NvmeListen { source, .. } => match source.kind() {
                io::ErrorKind::AddrInUse => ErrorKind::Conflict,
                _ => ErrorKind::Failure,
            },
            Self::Mds { error, .. }
            | Self::ListSnapshots { error, .. }
            | Self::MapAttachedElsewhere { error, .. }
            | Self::AttachedElsewhere { error, .. } => advice(error.kind, error.is_tls_failure).0,
            Self::End { why, .. }
            | Self::GuestMustStop { why, .. }
            | Self::NameUnresolved { why } => why.kind(),
            Self::Unmap { source, .. } | Self::AtShutdown { source, .. } => source.kind(),
            Self::VhostServer(error) => vhost_kind(error),
            Self::ControlSocket(error) => socket_kind(error),
            Self::AskDaemon { source, .. } => control_advice(source).0,
            Self::NeedsKey(_) => ErrorKind::Denied,
            Self::Upgrade(_) => ErrorKind::NotTakenOver,
            Self::NbdServer(error) => nbd_kind(error),
            Self::Kernel(error) => kernel_advice(error).0,
            Self::Flush { source, .. } => ErrorKind::of_file(source),
            Self::Internal { .. }
            | Self::SecondSignal { .. }
            | Self::Open { .. }
            | Self::InvalidState { .. }
            | Self::ServerPanicked
            | Self::ControlVersion { .. }
            | Self::SupervisorStopped
            | Self::NoPipe
            | Self::UnexpectedReply
            | Self::ThreadPanicked => ErrorKind::Failure,
            Self::SnapshotForWriting { .. }
            | Self::EncodeRequest(_)
            | Self::NoListener(_)
            | Self::NbdTls(_) => ErrorKind::Usage,
            Self::PinnedDiskGone { .. } | Self::Deleted { .. } | Self::NoSocketFolder { .. } => {
                ErrorKind::NotFound
            }
            Self::OtherDisk { .. }
            | Self::ClientsMustStop { .. }
            | Self::ChangedSinceServed { .. }
            | Self::SocketInUse { .. }
            | Self::NotALockFile { .. }
            | Self::StateInUse { .. }
            | Self::GuestHasRenamedVolume { .. }
            | Self::StealsSeveral { .. }
            | Self::OutdatedDevice { .. }
            | Self::MappedAlready(_)
            | Self::PartialBlock { .. }
            | Self::MappedForWriting { .. }
            | Self::Supervised
            | Self::DeviceInUse { .. }
            | Self::NoServer { .. } => ErrorKind::Conflict,
            Self::DetachTimeout { .. } | Self::ShuttingDown | Self::DaemonTimeout { .. } => {
                ErrorKind::Unavailable
            }
        }
    }

    /// The MDS's more specific error code, if a call to it failed.
    pub fn reason(&self) -> Option<&'static str> {
        match self {
            Self::Mds { error, .. }
            | Self::ListSnapshots { error, .. }
            | Self::MapAttachedElsewhere { error, .. }
            | Self::AttachedElsewhere { error, .. } => Some(error.kind.as_str()),
            Self::NeedsKey(_) => Some(ogee_proto::MdsErrorKind::NeedsKey.as_str()),
            Self::Relayed { reason, .. } => *reason,
            _ => None,
        }
    }

    /// Whether the MDS says that the disk is deleted, or no longer this host's. A refused
    /// certificate and a missing key are [`ErrorKind::Denied`] too, but say nothing about the disk.
    pub(crate) fn is_disk_gone(&self) -> bool {
        self.kind() == ErrorKind::NotFound
            || self.reason() == Some(ogee_proto::MdsErrorKind::Denied.as_str())
    }

    /// The error and its causes in one line.
    pub fn chain(&self) -> String {
        chain(self)
    }

    pub(crate) fn file(verb: &'static str, path: &Path, source: io::Error) -> Self {
        OsError::file(verb, path, source).into()
    }

    pub(crate) fn internal(step: &'static str, source: impl Error + Send + 'static) -> Self {
        Self::Internal { step, source: Box::new(source) }
    }

    pub(crate) fn mds(step: VolumeStep, name: &VolumeRef, error: MdsCallError) -> Self {
        Self::Mds { step, name: name.clone(), error: Box::new(error) }
    }

    pub(crate) fn open(step: VolumeStep, name: &VolumeRef, error: OpenError) -> Self {
        match error {
            OpenError::Attach { source, .. } => Self::mds(step, name, source),
            OpenError::NeedsKey { .. } => Self::NeedsKey(Box::new(error)),
            _ => Self::Open { step, name: name.clone(), source: Box::new(error) },
        }
    }
}

impl From<NbdError> for HostError {
    fn from(error: NbdError) -> Self {
        match error {
            NbdError::Listen(ListenError::NothingInherited) => Self::NoListener(error),
            _ => Self::NbdServer(error),
        }
    }
}

/// What the host was doing with a volume.
#[derive(Debug, Clone, Copy)]
pub enum VolumeStep {
    /// Opening it by name.
    Open,
    /// Opening it by id, because it may have been renamed.
    OpenById(VolumeId),
    /// Preparing for a guest that will migrate here.
    Migrate,
    /// Detaching it.
    Detach,
}

impl VolumeStep {
    fn on(self, name: &VolumeRef) -> String {
        match self {
            Self::Open => format!("open {name}"),
            Self::OpenById(id) => format!("open volume {} ({name})", id.0),
            Self::Migrate => format!("migrate {name} here"),
            Self::Detach => format!("detach {name}"),
        }
    }
}

fn stop_guest_advice(socket: &Path, control: Option<&Path>) -> String {
    let stop = "stop the virtual machine that has this socket";
    let Some(control) = control else { return format!("{stop}, then this daemon") };
    let socket = socket.to_string_lossy();
    let control = control.to_string_lossy();
    let words = ["ogee", "volume", "detach", "--socket", &socket, "--control", &control];
    format!("{stop}, then: {}", shell_words(&words.map(str::to_owned)))
}

fn control_advice(error: &io::Error) -> (ErrorKind, &'static str) {
    match error.kind() {
        io::ErrorKind::NotFound => {
            (ErrorKind::NotFound, " (is it running? see: ogee daemon host --help)")
        }
        io::ErrorKind::ConnectionRefused => (ErrorKind::Unavailable, " (nothing is listening)"),
        _ => (ErrorKind::Failure, ""),
    }
}

fn kernel_advice(error: &KernelError) -> (ErrorKind, &'static str) {
    match error {
        KernelError::NoModule => (
            ErrorKind::Failure,
            "; load it: modprobe nbd; without the module use nbdfuse and a loop device \
             (docs/guide/bare-host.md), or ogee daemon vhost-blk for a virtual machine",
        ),
        KernelError::InUse { .. } => {
            (ErrorKind::Conflict, "; choose another one, or omit --device")
        }
        KernelError::Refused { .. } => (ErrorKind::Failure, "; dmesg may say why"),
        _ => (ErrorKind::Failure, ""),
    }
}

fn socket_kind(error: &SocketError) -> ErrorKind {
    match error {
        SocketError::PathTooLong { .. } | SocketError::NotASocket { .. } => ErrorKind::Usage,
        SocketError::NoDirectory { .. } => ErrorKind::NotFound,
        SocketError::InUse { .. } => ErrorKind::Conflict,
        SocketError::Io { .. } => ErrorKind::Failure,
    }
}

fn vhost_kind(error: &VhostError) -> ErrorKind {
    match error {
        VhostError::NumQueues { .. } | VhostError::QueueSize { .. } => ErrorKind::Usage,
        VhostError::Socket(error) => socket_kind(error),
        _ => ErrorKind::Failure,
    }
}

fn nbd_kind(error: &NbdError) -> ErrorKind {
    match error {
        NbdError::ExportCount { .. }
        | NbdError::ExportTwice { .. }
        | NbdError::ExportName { .. }
        | NbdError::Threads { .. }
        | NbdError::Connections { .. }
        | NbdError::Listen(ListenError::NothingInherited | ListenError::NotAListener { .. }) => {
            ErrorKind::Usage
        }
        NbdError::Listen(ListenError::Socket(error)) => socket_kind(error),
        NbdError::Listen(ListenError::Tcp { source, .. })
            if source.kind() == io::ErrorKind::AddrInUse =>
        {
            ErrorKind::Conflict
        }
        NbdError::Contexts { .. }
        | NbdError::Listen(_)
        | NbdError::Thread(_)
        | NbdError::NotDrained { .. } => ErrorKind::Failure,
    }
}

/// Wraps the error of a file operation.
pub(crate) trait OnFile<T> {
    fn on_file(self, verb: &'static str, path: &Path) -> Result<T>;
}

impl<T> OnFile<T> for io::Result<T> {
    fn on_file(self, verb: &'static str, path: &Path) -> Result<T> {
        self.map_err(|e| HostError::file(verb, path, e))
    }
}

/// Wraps an error as [`HostError::Internal`].
pub(crate) trait OrFailure<T> {
    fn or_failure(self, step: &'static str) -> Result<T>;
}

impl<T, E: Error + Send + 'static> OrFailure<T> for Result<T, E> {
    fn or_failure(self, step: &'static str) -> Result<T> {
        self.map_err(|e| HostError::internal(step, e))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_proto::MdsErrorKind::{Denied, NeedsKey, NotFound, Unavailable};

    #[test]
    fn a_refused_certificate_or_a_missing_key_does_not_mean_that_the_disk_is_gone() {
        let name = VolumeRef::parse("vm1").unwrap();
        let is_gone = |kind| {
            let message = "node1:7000: TLS: our certificate has expired".to_owned();
            let error = MdsCallError {
                is_tls_failure: true,
                ..MdsCallError::new(kind, "stat_volume", message)
            };
            HostError::mds(VolumeStep::Open, &name, error).is_disk_gone()
        };
        assert_eq!([NotFound, Denied].map(is_gone), [true; 2]);
        assert_eq!([Unavailable, NeedsKey].map(is_gone), [false; 2]);
    }
}
