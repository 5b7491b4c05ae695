//! An open volume and the thread that serves it.
//!
//! Made and ended by the volume's keeper (`attachment.rs`). Invariants: the volume is attached
//! before anybody can connect to its socket, and given back after the server has let it go (ADR
//! 0011 needs the first, the second keeps a late IO from being refused); an open volume that cannot
//! be served is given back.

use super::daemon::{Entrance, Site};
use super::spec::Spec;
use crate::error::{CliError, ErrorKind};
use crate::logging;
use crate::open::{close_incoming, close_volume};
use ogee_client::{BlockDevice, IncomingEnd, IncomingVolume, Volume};
use ogee_common::name::VolumeRef;
use ogee_vhost_blk::{
    Identity, ServeEnd, ServeError, StopHandle, VhostBlkServer, VhostBlkSocket, VhostBlkStats,
};
use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;
use tokio::sync::watch;

/// Why a volume's socket is not served.
pub(super) fn serve_failed(error: ServeError) -> CliError {
    use ogee_vhost_blk::SocketError;
    let kind = match &error {
        ServeError::NumQueues { .. } | ServeError::QueueSize { .. } => ErrorKind::Usage,
        ServeError::Socket(SocketError::PathTooLong { .. } | SocketError::NotASocket { .. }) => {
            ErrorKind::Usage
        }
        ServeError::Socket(SocketError::NoDirectory { .. }) => ErrorKind::NotFound,
        ServeError::Socket(SocketError::InUse { .. }) => ErrorKind::Conflict,
        _ => ErrorKind::Failure,
    };
    CliError::caused(kind, "vhost-user socket", error)
}

/// Makes the socket of a volume that is not attached yet; nobody can connect to it.
///
/// # Errors
/// There is no such folder ([`ErrorKind::NotFound`]), something that is not a socket is there
/// ([`ErrorKind::Usage`]), somebody listens there ([`ErrorKind::Conflict`]), or group and mode
/// cannot be had.
pub(super) async fn reserve(site: &Site, spec: &Spec) -> Result<VhostBlkSocket, CliError> {
    let (mut config, mut folder) = (spec.config(), None);
    if let Entrance::Control { path, socket_mode, socket_group } = &site.entrance {
        config.socket_mode = spec.socket_mode.or(*socket_mode);
        config.socket_group = spec.socket_group.or(*socket_group);
        // One guest must not be able to end the daemon of all.
        config.sealed_memory = true;
        // By default a volume in a folder has its socket in a folder of that name.
        let has_its_place = spec.socket == path.with_file_name(format!("{}.sock", spec.volume));
        folder = spec.socket.parent().filter(|_| has_its_place).map(Path::to_owned);
    }
    // A stranger's socket at the path may let a connection wait.
    let reserved = tokio::task::spawn_blocking(move || {
        if let Some(folder) = folder {
            // What is wrong with it is said of the socket.
            let _ = std::fs::create_dir_all(folder);
        }
        VhostBlkSocket::reserve(config)
    })
    .await;
    let reserved =
        reserved.map_err(|e| CliError::caused(ErrorKind::Failure, "make the socket", e))?;
    reserved.map_err(serve_failed)
}

/// What is served.
#[derive(Clone)]
pub(super) enum Disk {
    /// An attached volume.
    Attached(Volume),
    /// One that a guest brings along, or has brought.
    Incoming(IncomingVolume),
}

impl Disk {
    /// The volume, if it is attached.
    pub(super) fn volume(&self) -> Option<Volume> {
        match self {
            Self::Attached(volume) => Some(volume.clone()),
            Self::Incoming(incoming) => incoming.attached(),
        }
    }

    /// Waits until a guest has brought it along; for ever if none will.
    pub(super) async fn arrived(&self) -> Volume {
        match self {
            Self::Attached(_) => std::future::pending().await,
            Self::Incoming(incoming) => incoming.arrived().await,
        }
    }

    /// Its size.
    pub(super) fn size_bytes(&self) -> u64 {
        match self {
            Self::Attached(volume) => volume.info().size_bytes,
            Self::Incoming(incoming) => incoming.info().size_bytes,
        }
    }

    /// Gives it back. One that a guest brought along, and still uses, stays attached for the next
    /// daemon if `stays`.
    pub(super) async fn close(
        &self,
        name: &VolumeRef,
        stays: bool,
    ) -> Result<IncomingEnd, CliError> {
        match self {
            Self::Attached(volume) => close_volume(volume).await.map(|()| IncomingEnd::GivenBack),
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

/// A volume that is served.
pub(super) struct Running {
    pub(super) disk: Disk,
    pub(super) server: ServerThread,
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
        site: &Site,
        socket: VhostBlkSocket,
        device: impl BlockDevice,
        identity: Identity,
        name: &VolumeRef,
    ) -> Result<Self, CliError> {
        let stop = StopHandle::new().map_err(serve_failed)?;
        let mut server =
            VhostBlkServer::on(socket, device, identity, stop.clone()).map_err(serve_failed)?;
        if let Some(alone) = site.alone()
            && let Err(error) = server.allow_upgrade(alone.terms()?)
        {
            logging::start_for_daemon();
            tracing::warn!(target: "controlpath", error = serve_failed(error).chain(),
                "this daemon can be restarted, but not upgraded under its guest");
        }
        Self::spawn(server, stop, &name.to_string())
    }

    /// Runs a server that listens already; `stop` is its handle.
    pub(super) fn spawn(
        server: VhostBlkServer<impl BlockDevice>,
        stop: StopHandle,
        volume: &str,
    ) -> Result<Self, CliError> {
        // From here on a person reads the log; before, an error is one line.
        logging::start_for_daemon();
        let stats = server.stats();
        let (running, runs) = watch::channel(());
        let span = tracing::info_span!(target: "controlpath", "vhost", %volume);
        let thread = std::thread::Builder::new().name("vhost-blk".to_owned()).spawn(move || {
            let _until_the_end = (span.entered(), running);
            server.run()
        });
        let thread = thread
            .map_err(|e| CliError::caused(ErrorKind::Failure, "start the server's thread", e))?;
        Ok(Self { stats, stop, runs, thread })
    }

    /// Whether somebody has told it to stop.
    pub(super) fn is_stopped(&self) -> bool {
        self.stop.is_stopped()
    }

    /// Waits for its end. Cancellation-safe.
    pub(super) async fn ended(&mut self) {
        let _ = self.runs.changed().await;
    }

    /// Answers what is in flight, for at most the drain timeout, and removes the socket. Says how
    /// the server ended, which may have been before this call.
    pub(super) async fn end(mut self) -> Result<ServeEnd, CliError> {
        self.stop.stop();
        self.ended().await;
        match self.thread.join() {
            Ok(end) => end.map_err(serve_failed),
            Err(_) => Err(CliError::new(
                ErrorKind::Failure,
                "the server's thread panicked; see the daemon's log",
            )),
        }
    }
}
