//! `ogee host serve`: startup and shutdown of the multi-volume daemon.
//!
//! The daemon locks and binds the control socket, starts attaching the state file's volumes, and
//! serves requests. It reports `ready` after one attempt per volume. On SIGINT or SIGTERM it closes
//! the control socket, drains all volumes concurrently, and exits with 0. A volume that a guest
//! needs stays attached for the next daemon. A second signal exits immediately, which loses no
//! acknowledged write.

use super::Launcher;
use super::control::ControlSocket;
use super::operations::{Daemon, DaemonMode};
use super::state::{PersistentTable, SavedState, StateFile};
use crate::error::{HostError, Result};
use crate::socket_lock::SocketLock;
use crate::volume_metrics::serve_metrics;
use futures_util::future::LocalBoxFuture;
use ogee_metrics::MetricsServer;
use ogee_os::files::beside;
use ogee_os::logging;
use ogee_os::signals::StopSignals;
use rustix::fs::Mode;
use rustix::process::umask;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::path::PathBuf;
use std::sync::Arc;

/// Options of `ogee host serve`.
#[derive(Debug, Clone)]
pub struct ServeConfig {
    /// The control socket.
    pub control: PathBuf,
    /// A group that may also use the control socket.
    pub control_group: Option<u32>,
    /// The state file; without one nothing is attached again after a restart.
    pub state: Option<PathBuf>,
    /// Default permission bits for volume sockets.
    pub socket_mode: Option<u32>,
    /// Default group for volume sockets.
    pub socket_group: Option<u32>,
    /// Where to answer `GET /metrics`.
    pub metrics: Option<SocketAddr>,
}

/// Runs `ogee host serve`. Fails if the control socket or metrics address cannot be bound, the
/// state file is invalid, or a detach fails at shutdown.
pub fn run<'a>(
    launcher: &'a dyn Launcher,
    config: &'a ServeConfig,
) -> LocalBoxFuture<'a, Result<()>> {
    Box::pin(serve(launcher, config))
}

async fn serve(launcher: &dyn Launcher, config: &ServeConfig) -> Result<()> {
    let mut signals = StopSignals::listen()?;
    let socket_lock = SocketLock::take(&config.control)?;
    let PreparedDaemon { daemon, control, metrics, volumes } =
        prepare(launcher, config, socket_lock.client())
            .inspect_err(|_| socket_lock.not_attached())?;
    logging::start_for_daemon();
    let begun = daemon.resume(volumes);
    let accepting = tokio::spawn(control.serve(Arc::clone(&daemon)));
    let missing = tokio::spawn(Arc::clone(&daemon).miss_guests());
    let tried = async {
        for first in begun {
            // The attachment logs and reports its own result.
            let _ = first.await;
        }
    };
    let served = tokio::select! {
        () = tried => {
            let said = launcher.ready(daemon.list(), metrics.as_ref().map(MetricsServer::addr));
            if said.is_ok() {
                signals.wait().await;
            }
            said
        }
        () = signals.wait() => Ok(()),
    };
    // Close the control socket first, so that no reply reports a volume that is about to detach.
    missing.abort();
    accepting.abort();
    let _ = accepting.await;
    let ended = tokio::select! {
        ended = daemon.end() => ended,
        () = signals.wait() => Err(HostError::SecondSignal { effect: "volumes stay attached" }),
    };
    // If a volume may still be attached, keep the client id for the next daemon.
    if let Ok(true) = ended {
        socket_lock.released();
    }
    served?;
    ended.map(drop)
}

struct PreparedDaemon {
    daemon: Arc<Daemon>,
    control: ControlSocket,
    metrics: Option<MetricsServer>,
    volumes: SavedState,
}

fn prepare(launcher: &dyn Launcher, config: &ServeConfig, client: u64) -> Result<PreparedDaemon> {
    // The umask is process-wide, but no other thread creates files yet.
    let before = umask(Mode::from_raw_mode(0o177));
    let control = ControlSocket::bind(&config.control, config.control_group);
    umask(before);
    let control = control?;
    let (state, volumes) = match &config.state {
        Some(path) => StateFile::open(path).map(|(file, volumes)| (Some(file), volumes))?,
        None => (None, SavedState::default()),
    };
    let cluster = launcher.connect(NonZeroU64::new(client))?;
    let mode = DaemonMode::Control {
        path: std::path::absolute(&config.control).unwrap_or_else(|_| config.control.clone()),
        socket_mode: config.socket_mode,
        socket_group: config.socket_group,
        records: config.state.as_ref().map(|state| beside(state, ".sockets")),
    };
    let daemon = Daemon::new(mode, cluster, PersistentTable::new(state));
    let metrics = config.metrics.map(|addr| serve_metrics(addr, daemon.clone())).transpose()?;
    Ok(PreparedDaemon { daemon, control, metrics, volumes })
}
