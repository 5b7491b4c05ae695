//! The live upgrade: a restart in which the new daemon inherits all connections (ADR 0015).
//!
//! ```text
//!  new                       SOCKET.upgrade                    old
//!   │◄── the version; Offer: client id, disks ──────────────────┤ serves
//!   │ opens the disks read-only                                 │
//!   ├─── READY ────────────────────────────────────────────────►│ finishes control requests,
//!   │◄── Estate, locks, sockets; or the reason for a refusal ───┤ freezes all servers
//!   ├─── ACCEPTED ─────────────────────────────────────────────►│ stops its IO permanently
//!   │◄── GO ────────────────────────────────────────────────────┤ exits with 0
//!   │ resumes each holder, and then its connections             ╵
//! ```
//!
//! Invariants: before `GO`, the new daemon touches no connection, file or volume. Until the old
//! daemon has stopped its IO, any failure thaws it. After that point it never resumes.

mod socket;
mod wire;

pub(super) use socket::{DiskFacts, FrozenSocket, SocketHolder};

use super::attachment::Attachment;
use super::control::ControlSocket;
use super::nvme::{self, HostedGateway, NvmeOffer, NvmeOptions, PreparedGateway};
use super::operations::{Daemon, VHOST_ATTACHES_PARALLEL};
use super::spec::Spec;
use super::state::SavedState;
use super::{Launcher, systemd};
use crate::error::{HostError, Result};
use crate::open::read_disk;
use crate::socket_lock::SocketLock;
use crate::volume_metrics::serve_metrics;
use futures_util::future::{OptionFuture, join_all, try_join_all};
use ogee_client::{BlockDevice, Cluster, IoErrorKind};
use ogee_common::owner::DiskId;
use ogee_metrics::MetricsServer;
use ogee_network::unix_socket::BoundSocket;
use ogee_os::files::beside;
use ogee_os::logging;
use ogee_os::signals::StopSignals;
use serde::{Deserialize, Serialize};
use socket::ThawGuard;
use std::collections::HashMap;
use std::convert::Infallible;
use std::fs::File;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use wire::Wire;

/// Version of the upgrade protocol. Each release must be able to read what the previous release
/// sends. Adding an optional field needs no new version.
const VERSION: u32 = 1;
const ENDING: &str = ".upgrade";
const READY: u8 = b'R';
const ACCEPTED: u8 = b'A';
const GO: u8 = b'G';

/// Timeout for the other daemon's preparation, during which the guests are still served.
const PREPARE_LIMIT: Duration = Duration::from_secs(60);
/// How long the old and the new daemon may each delay control requests during an upgrade. A client
/// of the control socket waits three times as long for its reply.
pub(super) const CONTROL_DELAY_MAX: Duration = Duration::from_secs(20);
/// Timeout for each step during which the guests' IO is paused.
const FROZEN_LIMIT: Duration = Duration::from_secs(5);
/// Timeout for the test read that shows whether a deleted disk is still readable.
const TEST_READ_LIMIT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Why an upgrade failed.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum UpgradeError {
    #[error(
        "it speaks version {theirs} of the upgrade, and this program {VERSION}; migrate or stop \
         its guests, then restart it"
    )]
    Version { theirs: u32 },
    #[error("it serves something else, or with other options ({theirs}); use the same arguments")]
    OtherSubject { theirs: String },
    #[error(
        "as the NVMe gateway {name} at {addr}, it is the only path of connected hosts; keep its \
         --nvme-listen options until they have disconnected, see: ogee volume attached --exports"
    )]
    OtherGateway { name: String, addr: SocketAddr },
    #[error(
        "the other daemon belongs to user {uid}; run as that user, or run: systemctl reload ogee-host"
    )]
    OtherUser { uid: u32 },
    #[error("systemd runs it; run: systemctl reload ogee-host")]
    OutsideUnit,
    #[error("the other daemon has exited or abandoned the upgrade; see its log")]
    Closed,
    #[error("it keeps serving: {reason}; try again later")]
    Refused { reason: String },
    #[error("stopped by a signal")]
    Stopped,
    #[error("timed out waiting for {what}")]
    TimedOut { what: &'static str },
    #[error("listen for metrics on {addr}")]
    Metrics { addr: SocketAddr, source: io::Error },
    #[error("{socket}")]
    Socket { socket: PathBuf, source: Box<UpgradeError> },
    #[error(transparent)]
    Freeze(#[from] ogee_vhost_blk::FreezeError),
    #[error("pass the connections on")]
    Io(#[source] io::Error),
}

impl From<io::Error> for UpgradeError {
    fn from(error: io::Error) -> Self {
        use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
        match error.kind() {
            BrokenPipe | ConnectionReset | UnexpectedEof => Self::Closed,
            _ => Self::Io(error),
        }
    }
}

/// What the new daemon checks while the old one serves.
#[derive(Serialize, Deserialize)]
struct Offer {
    /// The options that must not change.
    subject: String,
    /// Whether systemd runs the old daemon. If so, a successor started by hand is refused, because
    /// systemd would not track it.
    is_in_unit: bool,
    client: u64,
    metrics: Option<SocketAddr>,
    /// The disks that work now, and so must work afterwards.
    disks: Vec<Spec>,
    nvme: Option<NvmeOffer>,
}

/// The state that the old daemon passes on. The descriptors are sent after it.
#[derive(Serialize, Deserialize)]
struct Estate {
    state: SavedState,
    sockets: Vec<(PathBuf, DiskFacts)>,
}

async fn within<T>(
    limit: Duration,
    what: &'static str,
    work: impl Future<Output = T>,
) -> Result<T, UpgradeError> {
    tokio::time::timeout(limit, work).await.map_err(|_| UpgradeError::TimedOut { what })
}

async fn expect(wire: &mut Wire, byte: u8) -> io::Result<()> {
    if wire.0.read_u8().await? == byte { Ok(()) } else { Err(io::ErrorKind::InvalidData.into()) }
}

/// The timeout for steps with paused guests. It can expire on an overloaded machine, so tests may
/// override it.
fn frozen_limit() -> Duration {
    match std::env::var("OGEE_TEST_HAND_OVER_SECONDS") {
        Ok(seconds) if ogee_common::TEST_HOOKS => {
            Duration::from_secs(seconds.parse().expect("the test sets a number"))
        }
        _ => FROZEN_LIMIT,
    }
}

/// The socket on which a daemon waits for the next one.
pub(super) struct UpgradeSocket {
    listener: UnixListener,
    _path: Option<BoundSocket>,
}

impl UpgradeSocket {
    /// Listens beside `socket`. A failure, for example a path that is too long, only logs a warning
    /// and disables upgrades.
    pub(super) fn bind(socket: &Path) -> Option<Self> {
        let bound = BoundSocket::bind(&beside(socket, ENDING), Some(0o600));
        let listening = bound.map_err(io::Error::other).and_then(|(path, listener)| {
            listener.set_nonblocking(true)?;
            Ok(Self { listener: UnixListener::from_std(listener)?, _path: Some(path) })
        });
        if let Err(error) = &listening {
            tracing::warn!(target: "controlpath", %error,
                "this daemon can be restarted, but not upgraded under its guests");
        }
        listening.ok()
    }
}

/// The running daemon, and all that it passes on.
pub(super) struct Incumbent<'a> {
    pub daemon: &'a Arc<Daemon>,
    pub subject: String,
    pub lock: &'a SocketLock,
    pub metrics: Option<MetricsServer>,
    pub upgrades: Option<UpgradeSocket>,
}

impl Incumbent<'_> {
    /// Serves the control socket and successors, until dropped. An upgrade ends the process.
    pub(super) async fn serve(mut self, mut control: Option<ControlSocket>) -> Infallible {
        loop {
            let requests = OptionFuture::from(control.as_mut().map(|it| it.serve(self.daemon)));
            let successor = tokio::select! {
                Some(never) = requests => match never {},
                successor = self.ready_successor() => successor,
            };
            let Err(error) = async { self.hand_over(successor?, control.as_ref()).await }.await;
            tracing::warn!(target: "controlpath", error = chain(&error),
                "the upgrade failed; this daemon keeps serving");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Accepts a successor, sends the offer, and waits until the successor is ready. Further
    /// successors wait in the backlog, where the next daemon may accept them.
    async fn ready_successor(&self) -> Result<Wire, UpgradeError> {
        let Some(upgrades) = &self.upgrades else { return std::future::pending().await };
        let mut wire = Wire::new(upgrades.listener.accept().await?.0)?;
        let prepared = async {
            let offer = Offer {
                subject: self.subject.clone(),
                is_in_unit: systemd::is_in_unit(),
                client: self.lock.client(),
                metrics: self.metrics.as_ref().map(MetricsServer::addr),
                disks: working_disks(self.daemon).await,
                nvme: self.daemon.nvme.get().map(HostedGateway::offer),
            };
            wire.send(&VERSION).await?;
            wire.send(&offer).await?;
            expect(&mut wire, READY).await
        };
        within(PREPARE_LIMIT, "the new daemon", prepared).await??;
        Ok(wire)
    }

    async fn hand_over(
        &mut self,
        mut wire: Wire,
        control: Option<&ControlSocket>,
    ) -> Result<Infallible, UpgradeError> {
        let context = &self.daemon.context;
        let quiet = async {
            let requests = OptionFuture::from(control.map(ControlSocket::pause)).await;
            // While we hold all permits, no attach is in progress and no server can start.
            let all = u32::try_from(VHOST_ATTACHES_PARALLEL).expect("a small number");
            (requests, context.attaches.acquire_many(all).await)
        };
        let frozen = async {
            let quiet = within(CONTROL_DELAY_MAX, "an attach or a detach", quiet).await?;
            let mut kept = self.daemon.attachments();
            kept.retain(|attachment| context.store.table().is_kept(attachment));
            let frozen = try_join_all(kept.iter().map(|it| freeze(it))).await?;
            Ok((quiet, frozen))
        };
        let (_quiet, frozen) = match frozen.await {
            Ok(frozen) => frozen,
            Err(error) => {
                drop(wire.send(&Err::<Estate, _>(chain(&error))).await);
                return Err(error);
            }
        };
        let frozen: Vec<_> = frozen.into_iter().flatten().collect();
        let sockets = frozen.iter().map(|it| (it.path.clone(), it.facts.clone())).collect();
        let estate = Estate { state: context.store.table().kept(), sockets };
        let pid = wire.0.peer_cred()?.pid().unwrap_or(0);
        let accepted = async {
            wire.send(&Ok::<_, String>(estate)).await?;
            wire.send_files(&[self.lock.file()]).await?;
            wire.send_files(context.store.lock_file().as_slice()).await?;
            wire.send_files(self.upgrades.as_ref().map(|it| &it.listener).as_slice()).await?;
            wire.send_files(&control.map_or(Ok(vec![]), ControlSocket::files)?).await?;
            for volume in &frozen {
                volume.socket.send(&mut wire).await?;
            }
            expect(&mut wire, ACCEPTED).await
        };
        within(frozen_limit(), "the new daemon", accepted).await??;
        let disks: Vec<_> = self.daemon.attachments().iter().filter_map(|it| it.disk()).collect();
        // Wait for pending take-over requests, because one that the MDS granted late would fence
        // the new daemon. A frozen destination may still send one, so this check comes last.
        let answered = async {
            while !disks.iter().all(BlockDevice::may_leave) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        within(frozen_limit(), "the end of a migration", answered).await?;
        // No await and no return from here on: either could thaw the servers.
        disks.iter().for_each(BlockDevice::leave);
        self.daemon.stop_saving();
        self.metrics = None;
        systemd::notify(&format!("MAINPID={pid}"));
        if let Err(error) = rustix::io::write(&wire.0, &[GO]) {
            tracing::error!(target: "controlpath", %error, "the new daemon has died; start another");
            std::process::exit(1);
        }
        tracing::info!(target: "controlpath", pid, "handed over to another daemon");
        std::process::exit(0)
    }
}

async fn working_disks(daemon: &Daemon) -> Vec<Spec> {
    let working = daemon.attachments().into_iter().map(|it| async move {
        let spec = Spec { volume: it.name().to_string(), ..it.spec.clone() };
        let is_lost = spec.read_only && has_lost_disk(&it, &daemon.context.cluster, &spec).await;
        (!is_lost && !it.disk()?.is_fenced()).then_some(spec)
    });
    join_all(working).await.into_iter().flatten().collect()
}

/// Whether a read-only attachment's disk is permanently gone, so that the successor need not open
/// it.
///
/// A reader does not keep its disk from being deleted or unassigned. Only the old daemon can
/// distinguish that from a successor with the wrong cluster or certificate. A disk in the trash
/// does not count as lost while a guest is connected: the guest can still read it but no successor
/// can open it, so it must make the upgrade fail.
async fn has_lost_disk(reader: &Attachment, cluster: &Cluster, spec: &Spec) -> bool {
    if !check_disk(cluster, spec).await.is_err_and(|error| error.is_disk_gone()) {
        return false;
    }
    let Some(disk) = reader.disk().filter(|_| reader.is_connected()) else { return true };
    let disk = disk.for_thread();
    let read = tokio::time::timeout(TEST_READ_LIMIT, disk.read(0, disk.info().sector_bytes)).await;
    matches!(read, Ok(Err(error)) if error.kind == IoErrorKind::Gone)
}

struct FrozenVolume {
    path: PathBuf,
    facts: DiskFacts,
    socket: Arc<FrozenSocket>,
    _guard: ThawGuard,
}

async fn freeze(attachment: &Attachment) -> Result<Option<FrozenVolume>, UpgradeError> {
    let Some((mut facts, holder)) = attachment.socket_holder() else { return Ok(None) };
    let path = attachment.spec.socket.clone();
    let named = |error| UpgradeError::Socket { socket: path.clone(), source: Box::new(error) };
    let frozen = holder.freeze(frozen_limit()).await.map_err(named)?;
    if let Some(disk) = attachment.disk() {
        facts.size_bytes = disk.info().size_bytes;
        facts.is_fenced = disk.is_fenced();
    }
    Ok(frozen.map(|(socket, _guard)| FrozenVolume { path, facts, socket, _guard }))
}

fn chain(error: &UpgradeError) -> String {
    let causes = std::iter::successors(Some(error as &dyn std::error::Error), |&e| e.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

/// The inherited sockets, keyed by path.
pub(super) type InheritedSockets = HashMap<PathBuf, (DiskFacts, FrozenSocket)>;

/// Everything that the new daemon has received. The old daemon has stopped, so from here on no
/// error may be fatal.
pub(super) struct Inheritance {
    pub cluster: Cluster,
    pub state: SavedState,
    pub lock: SocketLock,
    pub state_lock: Option<File>,
    pub upgrades: UpgradeSocket,
    pub control: Option<ControlSocket>,
    pub sockets: InheritedSockets,
    /// For [`resume_metrics`].
    pub metrics: Option<SocketAddr>,
    pub nvme: Option<PreparedGateway>,
}

/// Takes over from the daemon on `socket`. Returns `None` if there is no daemon.
pub(super) async fn take_over(
    launcher: &dyn Launcher,
    socket: &Path,
    subject: &str,
    metrics: Option<SocketAddr>,
    nvme: Option<&NvmeOptions>,
    signals: &mut StopSignals,
) -> Result<Option<Inheritance>> {
    use io::ErrorKind::{ConnectionRefused, InvalidInput, NotFound};
    let path = beside(socket, ENDING);
    let mut wire = match UnixStream::connect(&path).await {
        Err(e) if matches!(e.kind(), NotFound | ConnectionRefused | InvalidInput) => {
            return Ok(None);
        }
        Err(e) => return Err(HostError::file("connect to", &path, e)),
        Ok(stream) => Wire::new(stream)?,
    };
    let prepared = async {
        let offer = receive_offer(&mut wire, subject, metrics).await?;
        let cluster = launcher.connect(NonZeroU64::new(offer.client))?;
        for some in offer.disks.chunks(VHOST_ATTACHES_PARALLEL) {
            try_join_all(some.iter().map(|spec| check_disk(&cluster, spec))).await?;
        }
        let nvme = nvme::after_upgrade(offer.nvme.as_ref(), nvme)?;
        if let (Some(old), Some(_)) = (&offer.nvme, &nvme) {
            for some in old.disks.chunks(VHOST_ATTACHES_PARALLEL) {
                try_join_all(some.iter().map(|disk| check_export(&cluster, *disk))).await?;
            }
        }
        let inheritance = receive_estate(&mut wire, socket, &offer, cluster).await?;
        Ok::<_, HostError>(Inheritance { nvme, ..inheritance })
    };
    let mut inheritance = tokio::select! {
        biased;
        () = signals.wait() => return Err(UpgradeError::Stopped.into()),
        prepared = within(PREPARE_LIMIT, "the running daemon or the MDS", Box::pin(prepared)) => prepared??,
    };
    wire.0.write_u8(ACCEPTED).await.map_err(UpgradeError::from)?;
    // Wait without a timeout. The old daemon may already have stopped its IO permanently, so if we
    // gave up, nobody would serve the guests.
    expect(&mut wire, GO).await.map_err(UpgradeError::from)?;
    logging::start_for_daemon();
    inheritance.upgrades._path = BoundSocket::adopt(&path).ok();
    Ok(Some(inheritance))
}

/// Checks the offer, and replaces its metrics address with the one to use.
async fn receive_offer(
    wire: &mut Wire,
    subject: &str,
    metrics: Option<SocketAddr>,
) -> Result<Offer, UpgradeError> {
    let theirs = wire.receive().await?;
    if theirs != VERSION {
        return Err(UpgradeError::Version { theirs });
    }
    let offer: Offer = wire.receive().await?;
    if offer.subject != subject {
        return Err(UpgradeError::OtherSubject { theirs: offer.subject });
    }
    if offer.is_in_unit && !systemd::is_in_unit() {
        return Err(UpgradeError::OutsideUnit);
    }
    let metrics = match (metrics, offer.metrics) {
        (Some(new), Some(old)) if [0, old.port()].contains(&new.port()) => {
            let failed = |source| UpgradeError::Metrics { addr: new, source };
            TcpListener::bind((new.ip(), 0)).map_err(failed)?;
            Some(SocketAddr::new(new.ip(), old.port()))
        }
        (Some(addr), _) => {
            TcpListener::bind(addr).map_err(|source| UpgradeError::Metrics { addr, source })?;
            Some(addr)
        }
        (None, _) => None,
    };
    Ok(Offer { metrics, ..offer })
}

/// Fails if the MDS is down, belongs to another cluster or does not accept our certificate, or if
/// we lack the key of an encrypted disk or the repository of a lazily restored one.
async fn check_disk(cluster: &Cluster, spec: &Spec) -> Result<()> {
    read_disk(cluster, spec.disk, &spec.name()?).await.map(drop)
}

async fn check_export(cluster: &Cluster, disk: DiskId) -> Result<()> {
    read_disk(cluster, disk, &disk.numbers()).await.map(drop)
}

async fn receive_estate(
    wire: &mut Wire,
    socket: &Path,
    offer: &Offer,
    cluster: Cluster,
) -> Result<Inheritance, UpgradeError> {
    wire.0.write_u8(READY).await?;
    let estate: Result<Estate, String> = wire.receive().await?;
    let Estate { state, sockets } = estate.map_err(|reason| UpgradeError::Refused { reason })?;
    let mut inheritance = Inheritance {
        cluster,
        state,
        lock: SocketLock::handed_over(socket, wire.file().await?, offer.client),
        state_lock: wire.files().await?.pop().map(File::from),
        upgrades: UpgradeSocket {
            listener: UnixListener::from_std(wire.file().await?)?,
            _path: None,
        },
        control: ControlSocket::inherit(wire.files().await?)?,
        sockets: HashMap::new(),
        metrics: offer.metrics,
        nvme: None,
    };
    for (path, facts) in sockets {
        inheritance.sockets.insert(path, (facts, FrozenSocket::receive(wire).await?));
    }
    Ok(inheritance)
}

/// Returns the result of a startup step. After an upgrade, an error is only logged, because exiting
/// would cut off the inherited guests.
pub(super) fn unless_inherited(is_upgrade: bool, said: Result<()>) -> Result<()> {
    if is_upgrade && let Err(error) = &said {
        tracing::warn!(target: "controlpath", error = error.chain(), "a step after the upgrade failed");
        return Ok(());
    }
    said
}

/// Serves metrics on the port that the old daemon has just closed.
pub(super) fn resume_metrics(
    addr: Option<SocketAddr>,
    daemon: &Arc<Daemon>,
) -> Option<MetricsServer> {
    let warn = |error: &HostError| {
        tracing::warn!(target: "controlpath", error = error.chain(), "no metrics after the upgrade");
    };
    serve_metrics(addr?, daemon.clone()).inspect_err(warn).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After the first release, this file must not change.
    #[test]
    fn the_messages_of_version_1_are_understood() {
        let text = include_str!("upgrade/version-1.json");
        let (version, offer, estate, heads): (
            u32,
            Offer,
            Result<Estate, String>,
            Vec<socket::SocketHead>,
        ) = serde_json::from_str(text).unwrap();
        assert_eq!(version, VERSION);
        assert_eq!([offer.disks.len(), estate.unwrap().sockets.len(), heads.len()], [2; 3]);
    }
}
