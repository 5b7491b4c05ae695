//! An open volume and the thread that serves it.
//!
//! The attachment's task (`attachment.rs`) owns both. Invariants: except for an incoming migration,
//! the volume is attached before its socket accepts connections (ADR 0011); it is detached only
//! after the server stops, so that late IO is not refused; a volume that cannot be served is
//! detached.

use super::holder::Holder;
use super::nbd_export::NbdExport;
use super::operations::{DaemonContext, DaemonMode};
use super::spec::Spec;
use super::upgrade::SocketHolder;
use super::users::SocketUsers;
use crate::error::{HostError, OrFailure, Result};
use crate::served::VolumeVersion;
use ogee_client::{BlockDevice, GuestDisk};
use ogee_common::name::VolumeRef;
use ogee_nbd::NbdStats;
use ogee_os::logging;
use ogee_vhost_blk::{
    DISK_THREAD_NAME, Freezer, Identity, ServeError, StopHandle, VhostBlkConfig, VhostBlkServer,
    VhostBlkSocket, VhostBlkStats,
};
use std::sync::Arc;
use std::thread::JoinHandle;
use tokio::sync::watch;

/// Creates a volume's socket before the attach. The socket accepts no connections yet. Fails if the
/// directory is missing (`ErrorKind::NotFound`), the path is not a socket (`ErrorKind::Usage`),
/// the socket is in use (`ErrorKind::Conflict`), or the group or mode cannot be set.
pub(super) async fn reserve(
    context: &DaemonContext,
    spec: &Spec,
    users: Arc<SocketUsers>,
) -> Result<VhostBlkSocket> {
    let change_marker = context.served_record(spec).map(|record| record.marker);
    let reserve = move |spec: Spec| {
        let config = VhostBlkConfig { change_marker, ..users.guard(spec.config()) };
        VhostBlkSocket::reserve(config).map_err(HostError::VhostServer)
    };
    with_socket(context, spec, reserve).await
}

/// Calls `create` to create the socket of `spec`, with the daemon's defaults filled in.
pub(super) async fn with_socket<T: Send + 'static>(
    context: &DaemonContext,
    spec: &Spec,
    create: impl FnOnce(Spec) -> Result<T> + Send + 'static,
) -> Result<T> {
    let mut spec = spec.clone();
    if let DaemonMode::Control { socket_mode, socket_group, .. } = &context.mode {
        spec.socket_mode = spec.socket_mode.or(*socket_mode);
        spec.socket_group = spec.socket_group.or(*socket_group);
    }
    // Probing another process's socket at this path may block.
    tokio::task::spawn_blocking(move || create(spec)).await.or_failure("create the socket")?
}

/// The identity that a reconnecting hypervisor's stamp must match.
pub(super) fn identity(disk: &GuestDisk, holder: Option<&Holder>) -> Identity {
    let lineage = VolumeVersion::attached(disk.first_attach().attach_info()).lineage;
    Identity { layer: lineage, holder: holder.map_or(0, |holder| holder.stamp) }
}

pub(super) struct ServedVolume {
    pub(super) disk: GuestDisk,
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

    pub(super) fn holder(&self) -> SocketHolder {
        match self {
            Self::VhostUser(server) => SocketHolder::VhostUser(server.freezer.clone()),
            Self::Nbd(export) => SocketHolder::Nbd(export.freezer.clone()),
        }
    }

    pub(super) async fn ended(&mut self) {
        match self {
            Self::VhostUser(server) => server.ended().await,
            Self::Nbd(export) => export.ended().await,
        }
    }

    pub(super) async fn end(self) -> Result<()> {
        match self {
            Self::VhostUser(server) => server.end().await,
            Self::Nbd(export) => export.end().await,
        }
    }
}

/// What the server of a socket has counted.
#[derive(Clone)]
pub(crate) enum SocketStats {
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
            Self::VhostUser(stats) => stats.connections_open(),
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
    freezer: Freezer,
    stop: StopHandle,
    /// The thread drops the sender when it ends.
    runs: watch::Receiver<()>,
    thread: JoinHandle<Result<(), ServeError>>,
}

impl ServerThread {
    /// Listens on a reserved socket and serves `device` there.
    pub(super) fn listen(
        socket: VhostBlkSocket,
        device: impl BlockDevice,
        identity: Identity,
        volume: &VolumeRef,
    ) -> Result<DiskServer> {
        let stop = StopHandle::new().map_err(HostError::VhostServer)?;
        let server = VhostBlkServer::on(socket, device, identity, stop.clone())
            .map_err(HostError::VhostServer)?;
        // Print the log only from now on, so that an earlier error prints as a single line.
        logging::start_for_daemon();
        let stats = server.stats();
        let freezer = server.freezer();
        let (running, runs) = watch::channel(());
        let span = tracing::info_span!(target: "controlpath", "vhost", %volume);
        let thread =
            std::thread::Builder::new().name(DISK_THREAD_NAME.to_owned()).spawn(move || {
                let _until_the_end = (span.entered(), running);
                server.run()
            });
        let thread = thread.or_failure("start the server's thread")?;
        Ok(DiskServer::VhostUser(Self { stats, freezer, stop, runs, thread }))
    }

    /// Waits for the thread to exit. Cancellation-safe.
    pub(super) async fn ended(&mut self) {
        let _ = self.runs.changed().await;
    }

    /// Stops the server, which drains requests (up to the drain timeout) and removes the socket.
    /// Returns the server's result, even if it had already exited.
    pub(super) async fn end(mut self) -> Result<()> {
        self.stop.stop();
        self.ended().await;
        let ended = self.thread.join().map_err(|_| HostError::ServerPanicked)?;
        ended.map_err(HostError::VhostServer)
    }
}
