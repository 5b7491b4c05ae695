//! An open volume and the thread that serves it.
//!
//! The attachment's task (`attachment.rs`) owns both. Invariants: except for an incoming migration,
//! the volume is attached before its socket accepts connections (ADR 0011); it is detached only
//! after the server stops, so that late IO is not refused; a volume that cannot be served is
//! detached.

use super::nbd_export::NbdExport;
use super::operations::{DaemonContext, DaemonMode};
use super::spec::Spec;
use crate::error::{HostError, OrFailure, Result};
use crate::open::{close_incoming, close_volume};
use ogee_client::{BlockDevice, DeferredVolume, IncomingEnd, IncomingVolume, Volume};
use ogee_common::id::VolumeId;
use ogee_common::name::VolumeRef;
use ogee_nbd::NbdStats;
use ogee_os::logging;
use ogee_vhost_blk::{
    DISK_THREAD_NAME, Identity, ServeEnd, ServeError, StopHandle, VhostBlkConfig, VhostBlkServer,
    VhostBlkSocket, VhostBlkStats,
};
use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;
use tokio::sync::watch;

/// Creates a volume's socket before the attach. The socket accepts no connections yet. Fails if the
/// directory is missing (`ErrorKind::NotFound`), the path is not a socket (`ErrorKind::Usage`),
/// the socket is in use (`ErrorKind::Conflict`), or the group or mode cannot be set.
pub(super) async fn reserve(context: &DaemonContext, spec: &Spec) -> Result<VhostBlkSocket> {
    let change_marker = context.served_record(spec).map(|record| record.marker);
    let reserve = |spec: Spec| {
        VhostBlkSocket::reserve(VhostBlkConfig { change_marker, ..spec.config() })
            .map_err(HostError::VhostServer)
    };
    with_socket(context, spec, reserve).await
}

/// Lets `create` make the socket of `spec`, with the daemon's defaults filled in.
pub(super) async fn with_socket<T: Send + 'static>(
    context: &DaemonContext,
    spec: &Spec,
    create: impl FnOnce(Spec) -> Result<T> + Send + 'static,
) -> Result<T> {
    let mut spec = spec.clone();
    let mut folder = None;
    if let DaemonMode::Control { path, socket_mode, socket_group, .. } = &context.mode {
        spec.socket_mode = spec.socket_mode.or(*socket_mode);
        spec.socket_group = spec.socket_group.or(*socket_group);
        // The default socket path mirrors the volume's folder, so create that directory.
        let default = path.with_file_name(format!("{}.{}", spec.volume, spec.protocol.extension()));
        folder = spec.socket.parent().filter(|_| spec.socket == default).map(Path::to_owned);
    }
    // Probing another process's socket at this path may block.
    let created = tokio::task::spawn_blocking(move || {
        if let Some(folder) = folder {
            // If this fails, creating the socket reports the error.
            let _ = std::fs::create_dir_all(folder);
        }
        create(spec)
    });
    created.await.or_failure("create the socket")?
}

/// The device behind a socket.
#[derive(Clone)]
pub(super) enum Disk {
    /// An attached volume.
    Attached(Volume),
    /// The volume of a guest that will migrate here, or already has.
    Incoming(IncomingVolume),
    /// A volume that is served over NBD.
    Nbd(DeferredVolume),
}

impl Disk {
    pub(super) fn id(&self) -> VolumeId {
        match self {
            Self::Attached(volume) => volume.attach_info().volume,
            Self::Incoming(incoming) => incoming.id(),
            Self::Nbd(volume) => volume.current().attach_info().volume,
        }
    }

    /// The volume, if it is attached.
    pub(super) fn volume(&self) -> Option<Volume> {
        match self {
            Self::Attached(volume) => Some(volume.clone()),
            Self::Incoming(incoming) => incoming.attached(),
            Self::Nbd(volume) => volume.attached(),
        }
    }

    /// Waits until a migrated guest attaches the volume. Never returns for `Attached`.
    pub(super) async fn arrived(&self) -> Volume {
        match self {
            Self::Attached(_) => std::future::pending().await,
            Self::Incoming(incoming) => incoming.arrived().await,
            Self::Nbd(volume) => match volume.decided().await {
                Some(volume) => volume,
                None => std::future::pending().await,
            },
        }
    }

    /// Why an incoming volume is not attached for the guest that has started.
    pub(super) fn refusal(&self) -> Option<String> {
        match self {
            Self::Attached(_) | Self::Nbd(_) => None,
            Self::Incoming(incoming) => incoming.refusal(),
        }
    }

    pub(super) fn is_fenced(&self) -> bool {
        match self {
            Self::Nbd(volume) => volume.is_fenced(),
            _ => self.volume().is_some_and(|volume| volume.is_fenced()),
        }
    }

    pub(super) fn size_bytes(&self) -> u64 {
        match self {
            Self::Attached(volume) => volume.info().size_bytes,
            Self::Incoming(incoming) => incoming.info().size_bytes,
            Self::Nbd(volume) => volume.info().size_bytes,
        }
    }

    /// Detaches the volume. With `stays`, a volume that a migrated guest still uses remains
    /// attached for the next daemon. So does one over NBD, or a destination would take it.
    pub(super) async fn close(&self, name: &VolumeRef, stays: bool) -> Result<IncomingEnd> {
        match self {
            Self::Attached(volume) => close_volume(volume).await.map(|()| IncomingEnd::GivenBack),
            Self::Nbd(volume) => match volume.stop_waiting().await {
                None => Ok(IncomingEnd::Unknown),
                Some(_) if stays => Ok(IncomingEnd::Kept),
                Some(volume) => close_volume(&volume).await.map(|()| IncomingEnd::GivenBack),
            },
            Self::Incoming(incoming) => {
                match (close_incoming(incoming, name).await?, incoming.attached()) {
                    (IncomingEnd::Kept, Some(volume)) if !stays => {
                        close_volume(&volume).await.map(|()| IncomingEnd::GivenBack)
                    }
                    (end, _) => Ok(end),
                }
            }
        }
    }
}

pub(super) struct ServedVolume {
    pub(super) disk: Disk,
    pub(super) server: DiskServer,
}

/// The server of a socket. [`ServerThread`] describes the methods.
pub(super) enum DiskServer {
    VhostUser(ServerThread),
    Nbd(NbdExport),
}

impl DiskServer {
    pub(super) fn stats(&self) -> SocketStats {
        match self {
            Self::VhostUser(server) => SocketStats::VhostUser(server.stats.clone()),
            Self::Nbd(export) => SocketStats::Nbd(export.stats.clone()),
        }
    }

    pub(super) fn is_stopped(&self) -> bool {
        matches!(self, Self::VhostUser(server) if server.is_stopped())
    }

    pub(super) async fn ended(&mut self) {
        match self {
            Self::VhostUser(server) => server.ended().await,
            Self::Nbd(export) => export.ended().await,
        }
    }

    pub(super) async fn end(self) -> Result<ServeEnd> {
        match self {
            Self::VhostUser(server) => server.end().await,
            Self::Nbd(export) => export.end().await.map(|()| ServeEnd::Stopped),
        }
    }
}

/// What the server of a socket has counted.
#[derive(Clone)]
pub(super) enum SocketStats {
    VhostUser(Arc<VhostBlkStats>),
    Nbd(NbdStats),
}

impl SocketStats {
    pub(super) fn vhost_user(&self) -> Option<&VhostBlkStats> {
        if let Self::VhostUser(stats) = self { Some(stats) } else { None }
    }

    pub(super) fn connections(&self) -> u64 {
        match self {
            Self::VhostUser(stats) => stats.connections(),
            Self::Nbd(stats) => stats.now().connections,
        }
    }

    pub(super) fn connections_open(&self) -> u64 {
        match self {
            Self::VhostUser(stats) => stats.is_connected().into(),
            Self::Nbd(stats) => stats.now().connections_open,
        }
    }

    pub(super) fn resubmitted(&self) -> u64 {
        self.vhost_user().map_or(0, VhostBlkStats::resubmitted)
    }

    pub(super) fn refusal(&self) -> Option<String> {
        self.vhost_user()?.refusal()
    }
}

/// The thread of a socket's server.
pub(super) struct ServerThread {
    pub(super) stats: Arc<VhostBlkStats>,
    stop: StopHandle,
    /// The thread drops the sender when it ends.
    runs: watch::Receiver<()>,
    thread: JoinHandle<Result<ServeEnd, ServeError>>,
}

impl ServerThread {
    /// Listens on a reserved socket and serves `device` there.
    pub(super) fn listen(
        context: &DaemonContext,
        socket: VhostBlkSocket,
        device: impl BlockDevice,
        identity: Identity,
        name: &VolumeRef,
    ) -> Result<DiskServer> {
        let stop = StopHandle::new().map_err(HostError::VhostServer)?;
        let mut server = VhostBlkServer::on(socket, device, identity, stop.clone())
            .map_err(HostError::VhostServer)?;
        if let Some(single) = context.single()
            && let Err(error) = server.allow_upgrade(single.terms()?)
        {
            logging::start_for_daemon();
            tracing::warn!(target: "controlpath", error = HostError::VhostServer(error).chain(),
                "this daemon can be restarted, but not upgraded under its guest");
        }
        Self::spawn(server, stop, &name.to_string()).map(DiskServer::VhostUser)
    }

    /// Runs a server that is already listening. `stop` must be that server's handle.
    pub(super) fn spawn(server: VhostBlkServer, stop: StopHandle, volume: &str) -> Result<Self> {
        // Start logging only now, so that an earlier error prints as a single line.
        logging::start_for_daemon();
        let stats = server.stats();
        let (running, runs) = watch::channel(());
        let span = tracing::info_span!(target: "controlpath", "vhost", %volume);
        let thread =
            std::thread::Builder::new().name(DISK_THREAD_NAME.to_owned()).spawn(move || {
                let _until_the_end = (span.entered(), running);
                server.run()
            });
        let thread = thread.or_failure("start the server's thread")?;
        Ok(Self { stats, stop, runs, thread })
    }

    /// Whether a stop was requested.
    pub(super) fn is_stopped(&self) -> bool {
        self.stop.is_stopped()
    }

    /// Waits for the thread to exit. Cancellation-safe.
    pub(super) async fn ended(&mut self) {
        let _ = self.runs.changed().await;
    }

    /// Stops the server, which drains requests (up to the drain timeout) and removes the socket.
    /// Returns the server's result, even if it had already exited.
    pub(super) async fn end(mut self) -> Result<ServeEnd> {
        self.stop.stop();
        self.ended().await;
        let ended = self.thread.join().map_err(|_| HostError::ServerPanicked)?;
        ended.map_err(HostError::VhostServer)
    }
}
