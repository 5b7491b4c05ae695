//! The life cycle of one attached volume. Each volume has its own task.
//!
//! ```text
//!               attached, bound                 told to end
//!   Starting ────────────────────► Serving ────────────────────► Leaving ──► Ended
//!      │                            │   ▲                                      ▲
//!      │ refused                    │   │ attached, bound                      │
//!      ├───────────► Waiting ◄──────┘   │                                      │
//!      │              │   └── a pause ──┘                                      │
//!      │              └──────────────── told to end ───────────────────────────┤
//!      └── refused, and asked for by a client: its error ──────────────────────┘
//! ```
//!
//! Serving turns to Waiting when the server exits by itself, after a failed system call or a panic.
//! Invariants: volumes do not affect each other, as their tasks share only the cluster connection
//! and the state file; a volume is stolen only on the first attempt, and only on request; a
//! reattach follows the rules in `known.rs`; waiters learn that the task ended, even if it panics.

use super::guests::Guest;
use super::known::{AttachHistory, LaterWriter};
use super::nbd_export::{NbdClients, NbdSocket};
use super::operations::{DaemonContext, DaemonMode};
use super::protocol::{ControlRefusal, DiskStats, Listed, Phase, RequestStats};
use super::running::{Disk, DiskServer, ServedVolume, ServerThread, SocketStats, reserve};
use super::spec::{Protocol, Spec};
use super::state::SavedAttachment;
use crate::error::{HostError, Result, VolumeStep};
use crate::open::{look_up_incoming, look_up_known, open_deferred, open_same, release};
use crate::served::VolumeVersion;
use crate::volume_metrics::KINDS;
use ogee_client::{
    DeferredVolume, IncomingEnd, IncomingVolume, OpStats, OpenMode, Volume, VolumeStats,
};
use ogee_common::clock::{self, Instant};
use ogee_common::id::{AttachEpoch, VolumeId};
use ogee_common::limits::{BOOT_PROFILE_RECORD_BYTES, CLIENT_REPORT_INTERVAL};
use ogee_common::name::{VolumePath, VolumeRef};
use ogee_os::error::ErrorKind;
use ogee_proto::mds;
use ogee_vhost_blk::{Identity, ServeEnd, VhostBlkStats};
use parking_lot::Mutex;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{oneshot, watch};

/// Pause before retrying a volume whose attach failed at startup or whose server exited.
const VHOST_REATTACH_PAUSE: Duration = Duration::from_secs(1);

const FENCED: &str = "the volume was taken from this daemon; stop the virtual machine that has \
                      this socket, then detach the volume";

/// Why an attachment starts.
pub(super) enum StartReason {
    /// A client requested the attach and is waiting. A failure is final.
    Asked {
        /// Whether to take the volume from its current client.
        steal: bool,
    },
    /// The volume is in the state file or was served before. Failures are retried indefinitely.
    Kept,
    /// Another daemon handed the volume over, and its server is already running.
    TakenOver(Box<ServedVolume>),
}

/// When a stopped volume will be served again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ResumeWhen {
    /// When the next daemon starts. The guest waits for it.
    NextDaemon,
    /// Only after a new attach request.
    Asked,
}

/// How an attachment ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum AttachmentEnd {
    /// The volume was detached.
    Released,
    /// This daemon detached nothing. The volume may still be attached under its client id.
    NotAttached,
    /// Another daemon took over.
    HandedOver,
    /// The volume may still be attached.
    Failed(ControlRefusal),
}

/// The attachment's state as other tasks see it.
enum AttachmentView {
    Starting,
    Serving { disk: Disk, stats: SocketStats, since_unix_ms: u64 },
    Waiting { reason: String },
    Leaving,
}

/// One attached volume.
pub(super) struct Attachment {
    /// The volume name in here may be stale; see [`Attachment::name`].
    pub(super) spec: Spec,
    /// The volume's name at the last MDS lookup.
    name: Mutex<VolumeRef>,
    known: Mutex<AttachHistory>,
    /// The VM that owns the attachment, and since when.
    guest: Mutex<(Option<Guest>, Instant)>,
    pub(super) clients: Arc<NbdClients>,
    view: Mutex<AttachmentView>,
    end: watch::Sender<Option<ResumeWhen>>,
    ended: watch::Sender<Option<AttachmentEnd>>,
}

/// Reports a failure to waiters if the task panics.
struct EndGuard<'a>(&'a Attachment);

impl Drop for EndGuard<'_> {
    fn drop(&mut self) {
        if self.0.ended.borrow().is_none() {
            let why = "its task panicked; see the daemon's log";
            let refusal = ControlRefusal::new(ErrorKind::Failure, why);
            self.0.ended.send_replace(Some(AttachmentEnd::Failed(refusal)));
        }
    }
}

impl Attachment {
    /// Creates an attachment without starting its task. `name` is the spec's parsed volume name.
    pub(super) fn new(saved: SavedAttachment, name: VolumeRef) -> Self {
        Self {
            spec: saved.spec,
            name: Mutex::new(name),
            known: Mutex::new(saved.attach),
            guest: Mutex::new((saved.guest, clock::now())),
            clients: Arc::new(NbdClients::new(saved.clients)),
            view: Mutex::new(AttachmentView::Starting),
            end: watch::Sender::new(None),
            ended: watch::Sender::new(None),
        }
    }

    /// The name of the volume or snapshot at the last MDS lookup.
    pub(super) fn name(&self) -> VolumeRef {
        self.name.lock().clone()
    }

    /// Updates the name with the path that the MDS reported.
    pub(super) fn is_called(&self, path: &str) {
        if let Ok(path) = VolumePath::parse(path) {
            self.name.lock().path = path;
        }
    }

    /// Returns this attachment's entry for the state file.
    pub(super) fn kept(&self) -> SavedAttachment {
        SavedAttachment {
            spec: Spec { volume: self.name().to_string(), ..self.spec.clone() },
            attach: self.known(),
            guest: self.guest(),
            clients: self.clients.marks(),
        }
    }

    pub(super) fn known(&self) -> AttachHistory {
        *self.known.lock()
    }

    pub(super) fn guest(&self) -> Option<Guest> {
        self.guest.lock().0.clone()
    }

    /// When the current VM became the owner.
    pub(super) fn guest_since(&self) -> Instant {
        self.guest.lock().1
    }

    /// Makes `guest` the owner.
    pub(super) fn is_for(&self, guest: Option<Guest>) {
        *self.guest.lock() = (guest, clock::now());
    }

    /// Whether nobody uses the socket. A vhost-user front end may wait unseen until it is served.
    pub(super) fn is_idle(&self) -> bool {
        let is_served = matches!(&*self.view.lock(), AttachmentView::Serving { .. });
        (is_served || self.spec.protocol == Protocol::Nbd) && !self.is_connected()
    }

    /// Updates the attach history in memory only.
    pub(super) fn learn(&self, known: AttachHistory) {
        *self.known.lock() = known;
    }

    /// Asks the task to stop, without waiting.
    pub(super) fn end(&self, until: ResumeWhen) {
        self.end.send_replace(Some(until));
    }

    pub(super) async fn wait_ended(&self) -> AttachmentEnd {
        let mut ended = self.ended.subscribe();
        let found = ended.wait_for(Option::is_some).await.ok().and_then(|found| found.clone());
        found.expect("the sender is ours, and it was waited for")
    }

    /// Whether a front end is connected, or an NBD client will reconnect.
    pub(super) fn is_connected(&self) -> bool {
        self.clients.any()
            || matches!(&*self.view.lock(), AttachmentView::Serving { stats, .. }
                if stats.vhost_user().is_some_and(VhostBlkStats::is_connected))
    }

    /// Whether a front end is connected, or `None` if none has connected yet.
    pub(super) fn guest_is_there(&self) -> Option<bool> {
        match &*self.view.lock() {
            AttachmentView::Serving { stats, .. } => {
                (stats.connections() > 0).then(|| stats.connections_open() > 0)
            }
            // A front end may be waiting for the socket.
            _ => Some(true),
        }
    }

    /// The volume, while it is attached and served.
    pub(super) fn volume(&self) -> Option<Volume> {
        match &*self.view.lock() {
            AttachmentView::Serving { disk, .. } => disk.volume(),
            _ => None,
        }
    }

    /// Attaches and serves until told to end. The outcome of the first attempt goes to `first`.
    pub(super) async fn keep(
        self: Arc<Self>,
        context: Arc<DaemonContext>,
        begin: StartReason,
        first: oneshot::Sender<Result<()>>,
    ) {
        let report = EndGuard(&self);
        let ended = self.live(&context, begin, first).await;
        self.ended.send_replace(Some(ended));
        drop(report);
    }

    async fn live(
        &self,
        context: &DaemonContext,
        mut begin: StartReason,
        first: oneshot::Sender<Result<()>>,
    ) -> AttachmentEnd {
        let mut end = self.end.subscribe();
        let mut first = Some(first);
        let mut report = |outcome| {
            // Serve the volume even if the receiver is gone.
            drop(first.take().map(|first| first.send(outcome)));
        };
        loop {
            let permit = tokio::select! {
                biased;
                _ = end.wait_for(Option::is_some) => return AttachmentEnd::NotAttached,
                permit = context.attaches.acquire() => permit,
            };
            let is_repeated = matches!(begin, StartReason::Kept);
            // Do not cancel this: an attach that the MDS grants must be detached again.
            let started =
                self.start(context, std::mem::replace(&mut begin, StartReason::Kept)).await;
            drop(permit);
            match started {
                Ok(running) => {
                    let disk = running.disk.clone();
                    let stats = running.server.stats();
                    let since_unix_ms = clock::unix_ms();
                    *self.view.lock() = AttachmentView::Serving { disk, stats, since_unix_ms };
                    report(Ok(()));
                    match self.serve(context, running, &mut end).await {
                        Ok(ended) => return ended,
                        Err(refusal) => self.wait_because(&refusal),
                    }
                }
                Err(error) => {
                    let refusal = ControlRefusal::new(error.kind(), error.chain());
                    self.wait_because(&refusal);
                    report(Err(error));
                    if !is_repeated {
                        return AttachmentEnd::Failed(refusal);
                    }
                }
            }
            tokio::select! {
                biased;
                _ = end.wait_for(Option::is_some) => return AttachmentEnd::NotAttached,
                () = tokio::time::sleep(VHOST_REATTACH_PAUSE) => {}
            }
        }
    }

    /// Attaches the volume and starts serving it. All checks come first, because the attach may
    /// take the volume from another client.
    async fn start(&self, context: &DaemonContext, begin: StartReason) -> Result<ServedVolume> {
        let asked = match begin {
            StartReason::Asked { steal } => Some(OpenMode::ReadWrite { steal }),
            StartReason::Kept => None,
            StartReason::TakenOver(running) => {
                if let Disk::Attached(volume) = &running.disk {
                    self.is_called(&volume.attach_info().name.path.to_string());
                    self.note_attach(context, volume).await;
                    self.note_served(context, volume);
                }
                return Ok(*running);
            }
        };
        if self.spec.protocol == Protocol::Nbd {
            return Box::pin(self.start_nbd(context, asked)).await;
        }
        let socket = reserve(context, &self.spec).await?;
        let (before, found) = self.find(context).await?;
        let known = before.begun(&found, self.spec.incoming);
        if known != before && !self.spec.read_only {
            self.remember(context, known).await?;
        }
        let name = self.name();
        let record = context.served_record(&self.spec);
        if self.spec.incoming {
            match record {
                // Without a source, this is no live migration.
                Some(record) if !found.attached => {
                    record.mark_if_outdated(VolumeVersion::found(&found))?;
                }
                // The guest knows the volume from its source, not from an earlier stay here.
                Some(record) if asked.is_some() => record.forget()?,
                _ => {}
            }
            let volume = self.expect(context, known.volume_id).await?;
            let identity = Identity { layer: volume.layer().0, attaches: known.attaches() };
            let server = ServerThread::listen(context, socket, volume.clone(), identity, &name)?;
            return Ok(ServedVolume { disk: Disk::Incoming(volume), server });
        }
        let volume = self.spec.with_serial(self.open(context, asked, known, &found).await?);
        if context.single().is_some_and(|single| single.records_reads) {
            volume.record(BOOT_PROFILE_RECORD_BYTES);
        }
        let known = self.note_attach(context, &volume).await;
        let layer = volume.attach_info().layer;
        let listen = || {
            if let Some(record) = record {
                record
                    .mark_if_outdated(VolumeVersion { layer, epoch: AttachEpoch(known.first) })?;
            }
            self.note_served(context, &volume);
            let identity = Identity { layer: layer.0, attaches: known.attaches() };
            ServerThread::listen(context, socket, volume.clone(), identity, &name)
        };
        match listen() {
            Ok(server) => Ok(ServedVolume { disk: Disk::Attached(volume), server }),
            Err(error) => {
                release(&volume).await;
                Err(error)
            }
        }
    }

    async fn start_nbd(
        &self,
        context: &DaemonContext,
        asked: Option<OpenMode>,
    ) -> Result<ServedVolume> {
        let socket = NbdSocket::open(context, &self.spec, self.clients.clone()).await?;
        let (mut known, found) = self.find(context).await?;
        let name = self.name();
        let cluster = &context.cluster;
        // Once it has had the volume, a destination is a writer like any other.
        let volume = if self.spec.incoming && known.epoch.0 == 0 {
            if asked.is_some() {
                let source = DeferredVolume::find_source(cluster, known.volume_id).await;
                known.first = source.map_err(|e| HostError::mds(VolumeStep::Open, &name, e))?.0;
                self.learn(known);
            }
            let source = AttachEpoch(known.first);
            let clients = self.clients.clone();
            let opened =
                open_deferred(cluster, &name, known.volume_id, source, move || clients.any());
            opened.await.map_err(|error| match error.kind() {
                ErrorKind::Conflict if asked.is_none() => self.guest_ends_first(context, error),
                _ => error,
            })?
        } else {
            self.open(context, asked, known, &found).await?.into()
        };
        if let Some(attached) = volume.attached() {
            self.note_attach(context, &attached).await;
        }
        let server = DiskServer::Nbd(socket.serve(volume.clone()));
        Ok(ServedVolume { disk: Disk::Nbd(volume), server })
    }

    /// Looks up the volume by id, because it may have been renamed.
    async fn find(&self, context: &DaemonContext) -> Result<(AttachHistory, mds::Volume)> {
        let known = self.known();
        let name = self.name();
        let found = look_up_known(&context.cluster, &name, known.volume_id)
            .await
            .map_err(|e| self.if_gone(context, known, e))?;
        self.is_called(&found.path);
        Ok((known, found))
    }

    /// Prepares the volume for an incoming migration.
    async fn expect(&self, context: &DaemonContext, volume_id: VolumeId) -> Result<IncomingVolume> {
        let name = self.name();
        let volume = look_up_incoming(&context.cluster, &name, self.spec.serial.as_deref()).await?;
        if volume.id() != volume_id {
            return Err(HostError::Renamed { name });
        }
        Ok(volume)
    }

    /// Opens the volume. If another client has attached it since we did, this requires an explicit
    /// request (`asked`).
    async fn open(
        &self,
        context: &DaemonContext,
        asked: Option<OpenMode>,
        known: AttachHistory,
        found: &mds::Volume,
    ) -> Result<Volume> {
        let name = self.name();
        let open = |mode| open_same(&context.cluster, &name, mode, known.volume_id);
        if self.spec.read_only {
            return open(OpenMode::ReadOnly).await;
        }
        match known.since(found) {
            LaterWriter::Nobody => {
                let epoch = AttachEpoch(found.attach_epoch);
                let steal = asked == Some(OpenMode::ReadWrite { steal: true });
                let refusal = match open(OpenMode::ReadWrite { steal }).await {
                    Err(error) if error.kind() == ErrorKind::Conflict => error,
                    opened => return opened,
                };
                // Either the volume is in use, or another client came after our lookup.
                if self.find(context).await?.1.attach_epoch == epoch.0 {
                    return Err(refusal);
                }
            }
            LaterWriter::PerhapsUs => match open(OpenMode::Resume).await {
                Err(error) if error.kind() == ErrorKind::Conflict => {}
                opened => return opened,
            },
            LaterWriter::Somebody => {}
        }
        let Some(mode) = asked else {
            return Err(self.guest_ends_first(context, HostError::ChangedSinceServed { name }));
        };
        // Save this before the attach. Otherwise, after a crash right after the attach, the next
        // daemon would consider the range unbroken.
        self.remember(context, known.interrupted()).await?;
        open(mode).await
    }

    /// Updates and saves the attach history. An attachment that is not kept yet is saved later,
    /// just before its request is answered.
    async fn remember(
        &self,
        context: &DaemonContext,
        known: AttachHistory,
    ) -> Result<(), ControlRefusal> {
        self.learn(known);
        let is_kept = context.store.table().is_kept(self);
        if is_kept { context.store.save().await } else { Ok(()) }
    }

    /// Records a successful attach.
    async fn note_attach(&self, context: &DaemonContext, volume: &Volume) -> AttachHistory {
        let info = volume.attach_info();
        let known = self.known().attached(info.epoch);
        if let Err(error) = self.remember(context, known).await {
            // Serve it anyway: the next daemon has the same client id and can resume the attach.
            tracing::warn!(target: "controlpath", volume = %self.name(), error = error.message,
                "failed to record the attach");
        }
        known
    }

    /// Updates the socket's record. A full disk must not keep a running guest from its volume.
    fn note_served(&self, context: &DaemonContext, volume: &Volume) {
        if let Some(record) = context.served_record(&self.spec)
            && let Err(error) = record.write(VolumeVersion::attached(volume))
        {
            tracing::warn!(target: "controlpath", volume = %self.name(), error = error.chain(),
                "a saved or suspended guest cannot be checked");
        }
    }

    /// Improves the error if a volume that was served here has been deleted.
    fn if_gone(
        &self,
        context: &DaemonContext,
        known: AttachHistory,
        error: HostError,
    ) -> HostError {
        if error.kind() != ErrorKind::NotFound || known.epoch.0 == 0 {
            return error;
        }
        self.guest_ends_first(
            context,
            HostError::Deleted { name: self.name(), id: known.volume_id },
        )
    }

    /// Adds advice for a volume that must no longer be served. The user must stop the guest first,
    /// or it would reconnect to whatever volume is attached to the socket next.
    fn guest_ends_first(&self, context: &DaemonContext, error: HostError) -> HostError {
        let control = match &context.mode {
            DaemonMode::Control { path, .. } => Some(path.clone()),
            DaemonMode::Single(_) => None,
        };
        HostError::GuestMustStop { why: Box::new(error), socket: self.spec.socket.clone(), control }
    }

    /// Serves until asked to stop. Returns an error if the server exits by itself.
    async fn serve(
        &self,
        context: &DaemonContext,
        running: ServedVolume,
        end: &mut watch::Receiver<Option<ResumeWhen>>,
    ) -> Result<AttachmentEnd, ControlRefusal> {
        let ServedVolume { disk, mut server } = running;
        tracing::info!(target: "controlpath", volume = %self.name(),
            socket = %self.spec.socket.display(), "volume is served");
        let stats = server.stats();
        tokio::select! {
            biased;
            never = self.note_guests(context, &disk, &stats) => match never {},
            _ = end.wait_for(Option::is_some) => {}
            () = server.ended() => {}
        }
        *self.view.lock() = AttachmentView::Leaving;
        let until = *end.borrow();
        // A signal during a take-over stops the server directly.
        let was_requested = until.is_some() || server.is_stopped();
        let served = server.end().await.map_err(ControlRefusal::from);
        if served == Ok(ServeEnd::HandedOver) {
            return Ok(AttachmentEnd::HandedOver);
        }
        let is_unused_export = self.spec.protocol == Protocol::Nbd && !self.clients.any();
        let stays = until != Some(ResumeWhen::Asked) && !is_unused_export;
        let closed = disk.close(&self.name(), stays).await.map_err(ControlRefusal::from);
        if !was_requested {
            if let Err(refusal) = closed {
                tracing::warn!(target: "controlpath", volume = %self.name(), error = refusal.message,
                    "failed to detach the volume");
            }
            served?;
            let why = "its server stopped unexpectedly";
            return Err(ControlRefusal::new(ErrorKind::Failure, why));
        }
        tracing::info!(target: "controlpath", volume = %self.name(), "volume is no longer served");
        let was_ever_attached = self.known().epoch.0 != 0;
        Ok(match served.and(closed) {
            Ok(IncomingEnd::GivenBack) => AttachmentEnd::Released,
            Ok(IncomingEnd::NeverAttached) if !was_ever_attached => AttachmentEnd::Released,
            // The volume may still be attached, for a guest that reconnects to the next daemon.
            Ok(_) => AttachmentEnd::NotAttached,
            Err(refusal) => AttachmentEnd::Failed(refusal),
        })
    }

    /// Records each front end that connects or is refused, and the attach of a migrated guest.
    async fn note_guests(
        &self,
        context: &DaemonContext,
        disk: &Disk,
        stats: &SocketStats,
    ) -> Infallible {
        let arrival = async {
            let volume = disk.arrived().await;
            self.note_served(context, &volume);
            self.note_attach(context, &volume).await
        };
        let front_ends = async {
            if let (Some(single), Some(stats)) = (context.single(), stats.vhost_user()) {
                single.note_front_ends(stats).await;
            }
            loop {
                self.clients.changed.notified().await;
                context.store.save_or_warn().await;
            }
        };
        tokio::join!(arrival, front_ends, report_refusals(context, disk, stats));
        std::future::pending().await
    }

    /// Enters `Waiting`, and logs the reason if it changed.
    fn wait_because(&self, refusal: &ControlRefusal) {
        let reason = refusal.message.clone();
        if !matches!(&*self.view.lock(), AttachmentView::Waiting { reason: r } if *r == reason) {
            tracing::warn!(target: "controlpath", volume = %self.name(), reason, "volume is not served");
        }
        *self.view.lock() = AttachmentView::Waiting { reason };
    }

    /// Returns the status for a `list` reply.
    pub(super) fn listed(&self) -> Listed {
        let mut listed = Listed {
            volume: self.name().to_string(),
            volume_id: self.known().volume_id.0,
            connected: self.is_connected(),
            guest: self.guest().map(|guest| guest.domain),
            ..self.spec.listed()
        };
        match &*self.view.lock() {
            AttachmentView::Starting => {}
            AttachmentView::Leaving => listed.state = Phase::Leaving,
            AttachmentView::Waiting { reason } => {
                listed.state = Phase::Waiting;
                listed.reason = Some(reason.clone());
            }
            AttachmentView::Serving { disk, stats, since_unix_ms } => {
                let is_incoming = matches!(disk, Disk::Nbd(_)) && disk.volume().is_none();
                (listed.state, listed.reason) = match stats.refusal().or_else(|| disk.refusal()) {
                    _ if disk.is_fenced() => (Phase::Fenced, Some(FENCED.to_owned())),
                    Some(reason) => (Phase::Refused, Some(reason)),
                    None if is_incoming => (Phase::Incoming, None),
                    None => (Phase::Serving, None),
                };
                listed.since_unix_ms = *since_unix_ms;
                listed.size_bytes = disk.size_bytes();
            }
        }
        listed
    }

    /// Returns the statistics since the attach, or `None` if the volume is not attached.
    pub(super) fn volume_stats(&self) -> Option<(VolumeStats, SocketStats)> {
        match &*self.view.lock() {
            AttachmentView::Serving { disk, stats, .. } => {
                Some((disk.volume()?.stats(), stats.clone()))
            }
            _ => None,
        }
    }

    /// Returns the statistics for a `stats` reply.
    pub(super) fn figures(&self) -> Option<DiskStats> {
        let (io, front_ends) = self.volume_stats()?;
        let kinds = KINDS.map(|(kind, of_kind)| {
            let OpStats { ops, errors, bytes, latency_us_log2, .. } = *of_kind(&io);
            let latency_us_log2 = latency_us_log2.to_vec();
            RequestStats { kind: kind.to_owned(), ios: ops, errors, bytes, latency_us_log2 }
        });
        Some(DiskStats {
            volume: self.name().to_string(),
            socket: self.spec.socket.clone(),
            connections: front_ends.connections(),
            resubmitted: front_ends.resubmitted(),
            in_flight: io.inflight,
            throttled: io.throttled,
            kinds: kinds.into(),
        })
    }
}

/// Has the cluster's status show what `ogee host ls` lists as refused. Never returns.
async fn report_refusals(context: &DaemonContext, disk: &Disk, stats: &SocketStats) {
    let is_refused = || stats.refusal().is_some() || disk.refusal().is_some();
    loop {
        let reported = is_refused().then(|| context.cluster.report_refusal(disk.id()));
        while is_refused() == reported.is_some() {
            tokio::time::sleep(CLIENT_REPORT_INTERVAL).await;
        }
    }
}
