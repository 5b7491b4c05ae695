//! `ogee vhost-blk serve`: the daemon from its start to its end.
//!
//! Life: claim the control socket, read the state file, bind, begin to attach what it had, answer,
//! say `ready` when each was tried once; on SIGINT or SIGTERM close the control socket, stop, drain
//! and give back all volumes at once, and end with 0. A second signal ends it at once; nothing
//! acknowledged is lost then either. The claim (`claim.rs`) names the one client of the daemon: a
//! daemon that follows a killed one on the control socket attaches as the same client, so the MDS
//! lets it have each volume at once.

use super::Launcher;
use super::book::{Book, Store};
use super::control::Control;
use super::daemon::{Daemon, Entrance, Site};
use super::figures::DaemonFigures;
use super::state::{Kept, StateFile};
use crate::claim::Claim;
use crate::error::{CliError, ErrorKind};
use crate::logging;
use crate::signals::StopSignals;
use crate::volume_metrics::serve_figures;
use ogee_metrics::MetricsServer;
use rustix::fs::Mode;
use rustix::process::umask;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::path::PathBuf;
use std::sync::Arc;

/// What the claim says in place of a volume's name; no name has spaces.
const CLAIMED: &str = "many volumes";

/// How the daemon is reached, and what it keeps.
#[derive(Debug, Clone)]
pub struct ServeConfig {
    /// The control socket.
    pub control: PathBuf,
    /// A group that may use it too.
    pub control_group: Option<u32>,
    /// The state file; without one nothing is attached again after a restart.
    pub state: Option<PathBuf>,
    /// Permission bits of sockets that are attached without their own.
    pub socket_mode: Option<u32>,
    /// Group of sockets that are attached without their own.
    pub socket_group: Option<u32>,
    /// Where to answer `GET /metrics`.
    pub metrics: Option<SocketAddr>,
}

/// Carries out `ogee vhost-blk serve`.
///
/// # Errors
/// The control socket or the metrics cannot be served, the state file makes no sense, or a volume
/// was not given back.
pub async fn run(launcher: &dyn Launcher, config: &ServeConfig) -> Result<(), CliError> {
    let mut signals = StopSignals::listen()?;
    let claim = Claim::take(&config.control, CLAIMED)?;
    let prepared = match prepare(launcher, config, claim.client()) {
        Ok(prepared) => prepared,
        Err(error) => {
            claim.not_attached();
            return Err(error);
        }
    };
    let Prepared { daemon, control, metrics, volumes } = prepared;
    logging::start_for_daemon();
    let begun = daemon.resume(volumes);
    let accepting = tokio::spawn(control.serve(Arc::clone(&daemon)));
    let missing = tokio::spawn({
        let daemon = Arc::clone(&daemon);
        async move { daemon.miss_guests().await }
    });
    let tried = async {
        for first in begun {
            // How it went is shown and logged where it happened.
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
    // The control socket goes first: nobody is told of a volume that is about to go.
    missing.abort();
    accepting.abort();
    let _ = accepting.await;
    let ended = tokio::select! {
        ended = daemon.end() => ended,
        () = signals.wait() => Err(CliError::new(ErrorKind::Failure, "second signal: volumes stay attached")),
    };
    // Else the next daemon follows as the same client.
    if let Ok(true) = ended {
        claim.given_back();
    }
    served?;
    ended.map(drop)
}

struct Prepared {
    daemon: Arc<Daemon>,
    control: Control,
    metrics: Option<MetricsServer>,
    volumes: Vec<Kept>,
}

fn prepare(
    launcher: &dyn Launcher,
    config: &ServeConfig,
    client: u64,
) -> Result<Prepared, CliError> {
    // No other thread makes files yet.
    let before = umask(Mode::from_raw_mode(0o177));
    let control = Control::bind(&config.control, config.control_group);
    umask(before);
    let control = control?;
    let (state, volumes) = match &config.state {
        Some(path) => StateFile::open(path).map(|(file, volumes)| (Some(file), volumes))?,
        None => (None, vec![]),
    };
    let cluster = launcher.connect(NonZeroU64::new(client))?;
    let entrance = Entrance::Control {
        path: std::path::absolute(&config.control).unwrap_or_else(|_| config.control.clone()),
        socket_mode: config.socket_mode,
        socket_group: config.socket_group,
    };
    let daemon =
        Arc::new(Daemon::new(Site::new(entrance, cluster, Book::new(state.map(Store::State)))));
    let serve_metrics = |addr| serve_figures(addr, Arc::new(DaemonFigures(Arc::clone(&daemon))));
    let metrics = config.metrics.map(serve_metrics).transpose()?;
    Ok(Prepared { daemon, control, metrics, volumes })
}
