//! `ogee vhost-blk VOLUME`: the daemon with one volume and no control socket.
//!
//! The socket's lock file replaces the state file. SIGINT or SIGTERM drains and detaches the
//! volume. A second signal exits immediately, which loses no acknowledged write. After a hand-over,
//! the daemon exits without detaching.

use super::attachment::{Attachment, AttachmentEnd, ResumeWhen, StartReason};
use super::known::AttachHistory;
use super::operations::{Daemon, DaemonMode};
use super::spec::Spec;
use super::state::{PersistentTable, SavedAttachment, TableStore};
use super::{Launcher, take_over};
use crate::error::{HostError, Result};
use crate::open::{look_up_known, look_up_served};
use crate::socket_lock::{Follows, SocketLock};
use crate::volume_metrics::serve_metrics;
use futures_util::future::LocalBoxFuture;
use ogee_client::{Cluster, Volume};
use ogee_common::id::VolumeId;
use ogee_common::name::VolumeRef;
use ogee_metrics::MetricsServer;
use ogee_os::error::ErrorKind;
use ogee_os::signals::StopSignals;
use ogee_vhost_blk::{HandOverTerms, VhostBlkStats};
use parking_lot::Mutex;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

/// Retry delay for the metrics address, which the old daemon holds until it exits after an upgrade.
const METRICS_PAUSE: Duration = Duration::from_millis(100);
const METRICS_ATTEMPTS: u32 = 300;

/// Options of `ogee vhost-blk VOLUME`.
#[derive(Debug, Clone)]
pub struct SingleConfig {
    /// The volume and its socket, whose path may be relative.
    pub spec: Spec,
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
pub(super) struct SingleVolumeState {
    pub(super) socket_lock: Mutex<SocketLock>,
    /// See [`HandOverTerms::subject`].
    subject: String,
    pub(super) records_reads: bool,
}

impl SingleVolumeState {
    /// Returns the terms to offer a successor.
    pub(super) fn terms(&self) -> Result<HandOverTerms> {
        let socket_lock = self.socket_lock.lock();
        let subject = self.subject.clone();
        let volume = socket_lock.served_before().map_or(0, |id| id.0);
        Ok(HandOverTerms {
            subject,
            client: socket_lock.client(),
            volume,
            socket_lock: Some(socket_lock.file()?),
        })
    }

    /// Writes each front end that connects into the lock file.
    pub(super) async fn note_front_ends(&self, stats: &VhostBlkStats) -> Infallible {
        let mut pids = stats.front_end_pid();
        loop {
            let pid = *pids.borrow_and_update();
            if let Some(Err(error)) = pid.map(|pid| self.socket_lock.lock().serves(pid)) {
                tracing::warn!(target: "controlpath", error = error.chain(), "failed to record the guest");
            }
            // The sender lives as long as `stats`.
            let _ = pids.changed().await;
        }
    }
}

/// A locked socket whose volume is known.
pub(super) struct LockedSocket {
    pub(super) socket_lock: SocketLock,
    pub(super) cluster: Cluster,
    pub(super) volume_id: VolumeId,
    pub(super) begin: StartReason,
}

/// Serves one volume until a signal arrives or another daemon takes over. Returns the volume if it
/// was attached at startup and detached at the end.
pub fn run<'a>(
    launcher: &'a dyn Launcher,
    config: &'a SingleConfig,
) -> LocalBoxFuture<'a, Result<Option<Volume>>> {
    Box::pin(serve(launcher, config))
}

async fn serve(launcher: &dyn Launcher, config: &SingleConfig) -> Result<Option<Volume>> {
    let mut signals = StopSignals::listen()?;
    let spec = &config.spec;
    let name = config.spec.name()?;
    let upgrade = if config.upgrade { take_over::ask(spec, &mut signals).await? } else { None };
    let late_metrics = config.metrics.filter(|_| upgrade.is_some());
    let LockedSocket { socket_lock, cluster, volume_id, begin } = match upgrade {
        Some(upgrade) => take_over::run(launcher, spec, upgrade, &mut signals).await?,
        None => lock_socket(launcher, config, &name).await?,
    };
    let known = AttachHistory::new(volume_id, socket_lock.attaches());
    let single = Arc::new(SingleVolumeState {
        socket_lock: Mutex::new(socket_lock),
        subject: take_over::subject(spec),
        records_reads: config.records_reads,
    });
    let store = PersistentTable::new(Some(TableStore::SocketLock(Arc::clone(&single))));
    let daemon = Daemon::new(DaemonMode::Single(Arc::clone(&single)), cluster, store);
    let saved = SavedAttachment { spec: spec.clone(), attach: known, guest: None, clients: vec![] };
    let attachment = Arc::new(Attachment::new(saved, name));
    // The attach comes last: it may take the volume from a guest elsewhere.
    let start = async {
        let addr = config.metrics.filter(|_| late_metrics.is_none());
        let metrics = addr.map(|addr| serve_metrics(addr, daemon.clone())).transpose()?;
        daemon.start_only(&attachment, begin).await.map(|()| metrics)
    };
    let metrics = start.await.inspect_err(|_| single.socket_lock.lock().not_attached())?;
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
    let guest = attachment.guest_is_there();
    attachment.end(ResumeWhen::NextDaemon);
    let ended = tokio::select! {
        ended = attachment.wait_ended() => ended,
        () = signals.wait() => {
            return Err(HostError::SecondSignal { effect: "the volume stays attached" });
        }
    };
    match ended {
        AttachmentEnd::Released => {
            single.socket_lock.lock().released_by_guest(guest);
            said.map(|()| volume)
        }
        // Keep the lock file, so that the next daemon reuses the client id.
        AttachmentEnd::HandedOver | AttachmentEnd::NotAttached => said.map(|()| None),
        AttachmentEnd::Failed(refusal) => Err(refusal.into()),
    }
}

async fn lock_socket(
    launcher: &dyn Launcher,
    config: &SingleConfig,
    name: &VolumeRef,
) -> Result<LockedSocket> {
    let mut socket_lock = SocketLock::take(&config.spec.socket, &config.spec.volume)?;
    let identify = async {
        let mut cluster = launcher.connect(NonZeroU64::new(socket_lock.client()))?;
        let volume_id =
            resolve_volume(&cluster, name, &socket_lock, config.steal || config.spec.incoming)
                .await?;
        if socket_lock.identify(volume_id)? == Follows::Another {
            cluster = launcher.connect(NonZeroU64::new(socket_lock.client()))?;
        }
        Ok::<_, HostError>((cluster, volume_id))
    };
    let (cluster, volume_id) = identify.await.inspect_err(|_| socket_lock.not_attached())?;
    let begin = StartReason::Asked { steal: config.steal };
    Ok(LockedSocket { socket_lock, cluster, volume_id, begin })
}

/// Resolves the name to a volume id. A waiting guest keeps its volume, even if the name now refers
/// to another one.
async fn resolve_volume(
    cluster: &Cluster,
    name: &VolumeRef,
    socket_lock: &SocketLock,
    takes: bool,
) -> Result<VolumeId> {
    let named = VolumeId(look_up_served(cluster, name, socket_lock.served_before()).await?.id);
    let awaited =
        socket_lock.served_before().filter(|before| *before != named && socket_lock.guest_runs());
    let Some(before) = awaited else { return Ok(named) };
    match look_up_known(cluster, name, before).await {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(named),
        // Never take a volume from another client unless the user named that volume.
        Ok(found) if takes => {
            Err(HostError::GuestHasRenamedVolume { name: name.clone(), new_path: found.path })
        }
        found => found.map(|_| before),
    }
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
