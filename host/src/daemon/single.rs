//! `ogee daemon vhost-blk VOLUME`: the daemon with one volume and no control socket.
//!
//! SIGINT or SIGTERM drains the volume, and detaches it unless a guest needs it. A second signal
//! exits immediately, which loses no acknowledged write. After a hand-over, the daemon exits
//! without detaching.

use super::Launcher;
use super::attachment::{Attachment, AttachmentEnd, ResumeWhen, StartReason};
use super::dedicated::{SocketFiles, WantedVolumes};
use super::holder::OpenRequest;
use super::operations::{Daemon, DaemonMode};
use super::spec::Spec;
use super::upgrade::{self, Incumbent, Inheritance, UpgradeSocket};
use crate::error::{HostError, Result};
use crate::socket_lock::SocketLock;
use crate::volume_metrics::serve_metrics;
use futures_util::future::LocalBoxFuture;
use ogee_client::Volume;
use ogee_metrics::MetricsServer;
use ogee_os::signals::StopSignals;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

/// Options of `ogee daemon vhost-blk VOLUME`.
#[derive(Debug, Clone)]
pub struct SingleConfig {
    /// From [`Spec::named`]. The socket's path may be relative.
    pub spec: Spec,
    /// A folder of disk pins, which record the disk that the name first referred to, even across
    /// reboots.
    pub pin_dir: Option<PathBuf>,
    /// Take the volume from the client that has it.
    pub steal: bool,
    /// Take over from the daemon that serves the socket, if there is one.
    pub upgrade: bool,
    /// Record which pages are read first ([`Volume::recorded`]).
    pub records_reads: bool,
    /// Where to answer `GET /metrics`.
    pub metrics: Option<SocketAddr>,
}

/// State that only a single-volume daemon has.
pub(crate) struct SingleVolumeState {
    pub(super) records_reads: bool,
}

impl SingleConfig {
    /// Describes the options that must stay the same across an upgrade.
    fn subject(&self) -> String {
        let Spec { volume, queues, read_only, serial, .. } = &self.spec;
        let mode = if *read_only { " --read-only" } else { "" };
        let serial = serial.as_ref().map_or(String::new(), |serial| format!(" --serial {serial}"));
        format!("ogee daemon vhost-blk {volume} --queues {queues}{mode}{serial}")
    }

    fn mode(&self) -> DaemonMode {
        DaemonMode::Single(SingleVolumeState { records_reads: self.records_reads })
    }
}

struct StartedDaemon {
    files: SocketFiles,
    daemon: Arc<Daemon>,
    attachment: Arc<Attachment>,
    metrics: Option<MetricsServer>,
    upgrades: Option<UpgradeSocket>,
}

/// Serves one volume until a signal arrives or another daemon takes over. Returns the volume if it
/// was attached at startup.
pub fn run<'a>(
    launcher: &'a dyn Launcher,
    config: &'a SingleConfig,
) -> LocalBoxFuture<'a, Result<Option<Volume>>> {
    Box::pin(serve(launcher, config))
}

async fn serve(launcher: &dyn Launcher, config: &SingleConfig) -> Result<Option<Volume>> {
    let mut signals = StopSignals::listen()?;
    let subject = config.subject();
    let inheritance = if config.upgrade {
        let socket = &config.spec.socket;
        upgrade::take_over(launcher, socket, &subject, config.metrics, None, &mut signals).await?
    } else {
        None
    };
    let is_upgrade = inheritance.is_some();
    let StartedDaemon { files, daemon, attachment, metrics, upgrades } = match inheritance {
        Some(inheritance) => inherit(config, inheritance).await?,
        None => start(launcher, config).await?,
    };
    let volume = attachment.volume();
    let said = launcher.ready(daemon.list(), metrics.as_ref().map(MetricsServer::addr));
    let said = upgrade::unless_inherited(is_upgrade, said);
    if said.is_ok() {
        let lock = files.lock.as_ref().expect("this daemon has a socket");
        let incumbent = Incumbent { daemon: &daemon, subject, lock, metrics, upgrades };
        tokio::select! {
            _ = attachment.wait_ended() => {}
            () = signals.wait() => {}
            never = Box::pin(incumbent.serve(None)) => match never {},
        }
    }
    attachment.end(ResumeWhen::NextDaemon);
    let ended = tokio::select! {
        ended = attachment.wait_ended() => ended,
        () = signals.wait() => {
            return Err(HostError::SecondSignal { effect: "the volume stays attached" });
        }
    };
    daemon.stop_saving();
    match ended {
        AttachmentEnd::Released => files.remove(),
        AttachmentEnd::Held => {}
        AttachmentEnd::Failed(refusal) => return Err(refusal.into()),
    }
    said.map(|()| volume)
}

async fn start(launcher: &dyn Launcher, config: &SingleConfig) -> Result<StartedDaemon> {
    let SingleConfig { spec, steal, pin_dir, .. } = config.clone();
    let files = SocketFiles::open(&spec.socket, SocketLock::take(&spec.socket)?, None)?;
    let wanted = WantedVolumes { specs: vec![spec], steal, pin_dir: pin_dir.as_deref() };
    let cluster = launcher.connect(files.client()).inspect_err(|_| files.not_started())?;
    let chosen = files.choose(&cluster, &wanted).await.inspect_err(|_| files.not_started())?;
    let begin = StartReason::Asked(OpenRequest { steal, ..OpenRequest::default() });
    let (daemon, mut attachments) = files.daemon(config.mode(), cluster, chosen)?;
    let attachment = attachments.remove(0);
    // Attach last, because the attach may take the volume from a guest elsewhere, and we must not
    // fail after that.
    let start = async {
        let metrics = config.metrics.map(|addr| serve_metrics(addr, daemon.clone())).transpose()?;
        daemon.start(&attachment, begin).await.map(|()| metrics)
    };
    let metrics = start.await.inspect_err(|_| files.not_started())?;
    let upgrades = UpgradeSocket::bind(&config.spec.socket);
    Ok(StartedDaemon { files, daemon, attachment, metrics, upgrades })
}

async fn inherit(config: &SingleConfig, mut from: Inheritance) -> Result<StartedDaemon> {
    let socket = &config.spec.socket;
    // The old daemon's path may be relative to another folder.
    from.state.volumes.iter_mut().for_each(|saved| saved.spec.socket.clone_from(socket));
    let files = SocketFiles::new(socket, from.lock, from.state.clone(), None);
    let (daemon, mut attachments) =
        files.daemon(config.mode(), from.cluster, from.state.volumes)?;
    let attachment = attachments.remove(0);
    attachment.inherit(from.sockets.into_values().next());
    let metrics = upgrade::resume_metrics(from.metrics, &daemon);
    // The attachment logs a failure, and tries again.
    drop(daemon.start(&attachment, StartReason::Kept).await);
    Ok(StartedDaemon { files, daemon, attachment, metrics, upgrades: Some(from.upgrades) })
}
