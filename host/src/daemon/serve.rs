//! `ogee daemon host`: startup and shutdown of the multi-volume daemon.
//!
//! The daemon locks and binds the control socket, starts attaching the state file's volumes, and
//! serves requests. It reports `ready` after one attempt per volume. On SIGINT or SIGTERM it closes
//! the control socket, drains all volumes concurrently, and exits with 0. A volume that a guest
//! needs stays attached for the next daemon. A second signal exits immediately, which loses no
//! acknowledged write.

use super::control::ControlSocket;
use super::nvme::{HostedGateway, NvmeOptions, PreparedGateway};
use super::operations::{Daemon, DaemonMode};
use super::state::{PersistentTable, SavedState, StateFile};
use super::upgrade::{
    self, CONTROL_DELAY_MAX, Incumbent, Inheritance, InheritedSockets, UpgradeSocket,
};
use super::{Launcher, systemd};
use crate::error::{HostError, Result};
use crate::socket_lock::SocketLock;
use crate::volume_metrics::serve_metrics;
use futures_util::FutureExt;
use futures_util::future::{LocalBoxFuture, OptionFuture, join, join_all};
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

/// Options of `ogee daemon host`.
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
    /// Makes the daemon an NVMe gateway.
    pub nvme: Option<NvmeOptions>,
    /// Take over from the daemon on the control socket, if there is one.
    pub upgrade: bool,
}

impl ServeConfig {
    /// Describes the options that must stay the same across an upgrade.
    fn subject(&self) -> String {
        let state = self.state.as_ref().and_then(|path| std::path::absolute(path).ok());
        let state = state.map(|path| format!(" --state {}", path.display()));
        let group = self.control_group.map(|group| format!(" --control-group {group}"));
        format!("ogee daemon host{}{}", state.unwrap_or_default(), group.unwrap_or_default())
    }

    fn mode(&self) -> DaemonMode {
        DaemonMode::Control {
            path: std::path::absolute(&self.control).unwrap_or_else(|_| self.control.clone()),
            socket_mode: self.socket_mode,
            socket_group: self.socket_group,
            records: self.state.as_ref().map(|state| beside(state, ".sockets")),
        }
    }
}

/// Runs `ogee daemon host`. Fails if the control socket or metrics address cannot be bound, the
/// state file is invalid, or a detach fails at shutdown.
pub fn run<'a>(
    launcher: &'a dyn Launcher,
    config: &'a ServeConfig,
) -> LocalBoxFuture<'a, Result<()>> {
    Box::pin(serve(launcher, config))
}

async fn serve(launcher: &dyn Launcher, config: &ServeConfig) -> Result<()> {
    let mut signals = StopSignals::listen()?;
    let subject = config.subject();
    let inheritance = if config.upgrade {
        let nvme = config.nvme.as_ref();
        upgrade::take_over(launcher, &config.control, &subject, config.metrics, nvme, &mut signals)
            .await?
    } else {
        None
    };
    let is_upgrade = inheritance.is_some();
    let (prepared, socket_lock) = match inheritance {
        Some(inheritance) => inherit(config, inheritance),
        None => {
            let lock = SocketLock::take(&config.control)?;
            (prepare(launcher, config, lock.client()).inspect_err(|_| lock.not_attached())?, lock)
        }
    };
    let PreparedDaemon { daemon, control, upgrades, metrics, volumes, sockets, nvme } = prepared;
    if let Some(nvme) = nvme {
        let started = HostedGateway::start(&daemon.context.cluster, nvme)
            .map(|nvme| launcher.serves_nvme(daemon.nvme.get_or_init(|| nvme).listens_on()));
        upgrade::unless_inherited(is_upgrade, started)?;
    }
    // Each attachment logs and reports its own result.
    let tried = join_all(daemon.resume(volumes, sockets)).map(drop).shared();
    let missing = tokio::spawn(Arc::clone(&daemon).miss_guests());
    let metrics_addr = metrics.as_ref().map(MetricsServer::addr);
    let incumbent = Incumbent { daemon: &daemon, subject, lock: &socket_lock, metrics, upgrades };
    let requests = async {
        if is_upgrade {
            // Delay control requests until the inherited volumes are attached, because a request
            // for a volume that is still starting would be refused.
            let _ = tokio::time::timeout(CONTROL_DELAY_MAX, tried.clone()).await;
        } else {
            systemd::notify("READY=1");
        }
        Box::pin(incumbent.serve(control)).await
    };
    let ready = tried.clone().map(|()| launcher.ready(daemon.list(), metrics_addr));
    let ready = ready.map(|said| upgrade::unless_inherited(is_upgrade, said));
    // The control socket closes first, so that no reply reports a volume that is about to detach.
    let served = tokio::select! {
        never = requests => match never {},
        Err(error) = ready => Err(error),
        () = signals.wait() => Ok(()),
    };
    missing.abort();
    let handed_over = OptionFuture::from(daemon.nvme.get().map(HostedGateway::stop));
    let ended = tokio::select! {
        (ended, _) = join(daemon.end(), handed_over) => ended,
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
    control: Option<ControlSocket>,
    upgrades: Option<UpgradeSocket>,
    metrics: Option<MetricsServer>,
    volumes: SavedState,
    sockets: InheritedSockets,
    nvme: Option<PreparedGateway>,
}

fn inherit(config: &ServeConfig, from: Inheritance) -> (PreparedDaemon, SocketLock) {
    let state = config.state.clone().map(|path| StateFile::handed_over(path, from.state_lock));
    let daemon = Daemon::new(config.mode(), from.cluster, PersistentTable::new(state));
    let prepared = PreparedDaemon {
        control: from.control.map(|control| control.owning(&config.control)),
        upgrades: Some(from.upgrades),
        metrics: upgrade::resume_metrics(from.metrics, &daemon),
        volumes: from.state,
        sockets: from.sockets,
        nvme: from.nvme,
        daemon,
    };
    (prepared, from.lock)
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
    let nvme = config.nvme.clone().map(|options| match options.bind() {
        // If there are volumes to serve, start anyway and let the gateway retry. Guests must not
        // wait for an address that only the gateway needs.
        Err(_) if !volumes.volumes.is_empty() && options.listen.port() != 0 => {
            Ok(PreparedGateway { options, listener: None })
        }
        bound => bound.map(|listener| PreparedGateway { options, listener: Some(listener) }),
    });
    let nvme = nvme.transpose()?;
    let cluster = launcher.connect(NonZeroU64::new(client))?;
    let daemon = Daemon::new(config.mode(), cluster, PersistentTable::new(state));
    let metrics = config.metrics.map(|addr| serve_metrics(addr, daemon.clone())).transpose()?;
    logging::start_for_daemon();
    let upgrades = UpgradeSocket::bind(&config.control);
    let sockets = InheritedSockets::new();
    Ok(PreparedDaemon { daemon, control: Some(control), upgrades, metrics, volumes, sockets, nvme })
}
