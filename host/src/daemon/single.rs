//! `ogee vhost-blk VOLUME`: the daemon with one volume and no control socket.
//!
//! SIGINT or SIGTERM drains the volume, and detaches it unless a guest needs it. A second signal
//! exits immediately, which loses no acknowledged write. After a hand-over, the daemon exits
//! without detaching.

use super::attachment::{AttachmentEnd, ResumeWhen, StartReason};
use super::dedicated::{SocketFiles, WantedVolumes};
use super::operations::{Daemon, DaemonMode};
use super::spec::Spec;
use super::state::SavedAttachment;
use super::tenure::OpenRequest;
use super::{Launcher, take_over};
use crate::error::{HostError, Result};
use crate::socket_lock::SocketLock;
use crate::volume_metrics::serve_metrics;
use futures_util::future::LocalBoxFuture;
use ogee_client::{Cluster, Volume};
use ogee_common::id::VolumeId;
use ogee_metrics::MetricsServer;
use ogee_os::error::ErrorKind;
use ogee_os::signals::StopSignals;
use ogee_vhost_blk::HandOverTerms;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// Retry delay for the metrics address, which the old daemon holds until it exits after an upgrade.
const METRICS_PAUSE: Duration = Duration::from_millis(100);
const METRICS_ATTEMPTS: u32 = 300;

/// Options of `ogee vhost-blk VOLUME`.
#[derive(Debug, Clone)]
pub struct SingleConfig {
    /// From [`Spec::named`]. The socket's path may be relative.
    pub spec: Spec,
    /// A folder that remembers which disk the name has meant, also after a reboot.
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
    socket_lock: Arc<SocketLock>,
    volume: VolumeId,
    /// See [`HandOverTerms::subject`].
    subject: String,
    pub(super) records_reads: bool,
}

impl SingleVolumeState {
    /// Returns the terms to offer a successor.
    pub(super) fn terms(&self) -> Result<HandOverTerms> {
        Ok(HandOverTerms {
            subject: self.subject.clone(),
            client: self.socket_lock.client(),
            volume: self.volume.0,
            socket_lock: Some(self.socket_lock.file()?),
        })
    }
}

/// A locked socket whose volume is known.
pub(super) struct LockedSocket {
    pub(super) files: SocketFiles,
    pub(super) cluster: Cluster,
    pub(super) saved: SavedAttachment,
    pub(super) begin: StartReason,
}

/// Serves one volume until a signal arrives or another daemon takes over. Returns the volume if it
/// was attached at startup and not handed over.
pub fn run<'a>(
    launcher: &'a dyn Launcher,
    config: &'a SingleConfig,
) -> LocalBoxFuture<'a, Result<Option<Volume>>> {
    Box::pin(serve(launcher, config))
}

async fn serve(launcher: &dyn Launcher, config: &SingleConfig) -> Result<Option<Volume>> {
    let mut signals = StopSignals::listen()?;
    let spec = &config.spec;
    let upgrade = if config.upgrade { take_over::ask(spec, &mut signals).await? } else { None };
    let late_metrics = config.metrics.filter(|_| upgrade.is_some());
    let LockedSocket { files, cluster, saved, begin } = match upgrade {
        Some(upgrade) => take_over::run(launcher, spec, upgrade, &mut signals).await?,
        None => lock_socket(launcher, config).await?,
    };
    let single = SingleVolumeState {
        socket_lock: files.lock.clone().expect("this daemon has a socket"),
        volume: saved.spec.disk.volume,
        subject: take_over::subject(spec),
        records_reads: config.records_reads,
    };
    let (daemon, attachments) = files.daemon(DaemonMode::Single(single), cluster, vec![saved])?;
    let attachment = &attachments[0];
    // The attach comes last: it may take the volume from a guest elsewhere.
    let start = async {
        let addr = config.metrics.filter(|_| late_metrics.is_none());
        let metrics = addr.map(|addr| serve_metrics(addr, daemon.clone())).transpose()?;
        daemon.start(attachment, begin).await.map(|()| metrics)
    };
    let metrics = start.await.inspect_err(|_| files.not_started())?;
    let volume = attachment.volume();
    let said =
        launcher.ready(daemon.list(), metrics.as_ref().map(MetricsServer::addr).or(late_metrics));
    if said.is_ok() {
        tokio::select! {
            _ = attachment.wait_ended() => {}
            () = signals.wait() => {}
            never = metrics_when_free(late_metrics, &daemon) => match never {},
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
        AttachmentEnd::HandedOver => return said.map(|()| None),
        AttachmentEnd::Failed(refusal) => return Err(refusal.into()),
    }
    said.map(|()| volume)
}

async fn lock_socket(launcher: &dyn Launcher, config: &SingleConfig) -> Result<LockedSocket> {
    let SingleConfig { spec, steal, pin_dir, .. } = config.clone();
    let files = SocketFiles::open(&spec.socket, SocketLock::take(&spec.socket)?, None)?;
    let wanted = WantedVolumes { specs: vec![spec], steal, pin_dir: pin_dir.as_deref() };
    let cluster = launcher.connect(files.client()).inspect_err(|_| files.not_started())?;
    let mut chosen = files.choose(&cluster, &wanted).await.inspect_err(|_| files.not_started())?;
    let begin = StartReason::Asked(OpenRequest { steal, ..OpenRequest::default() });
    Ok(LockedSocket { files, cluster, saved: chosen.remove(0), begin })
}

/// Serves metrics as soon as the address is free, until dropped.
async fn metrics_when_free(addr: Option<SocketAddr>, daemon: &Arc<Daemon>) -> Infallible {
    let mut attempts = METRICS_ATTEMPTS;
    let _server = loop {
        match addr.map(|addr| serve_metrics(addr, daemon.clone())).transpose() {
            Ok(server) => break server,
            Err(error) if error.kind() == ErrorKind::Conflict && attempts > 0 => attempts -= 1,
            Err(error) => {
                tracing::warn!(target: "controlpath", error = error.chain(), "no metrics after the upgrade");
                break None;
            }
        }
        tokio::time::sleep(METRICS_PAUSE).await;
    };
    std::future::pending().await
}
