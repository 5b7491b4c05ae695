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
//! After an upgrade, inherited clients wait for the attach, or get errors if their volume is lost.
//!
//! Invariants:
//! - Volumes do not affect each other, because their tasks share only the cluster connection and
//!   the state file.
//! - A volume is stolen only on the first attempt, and only on request. A restart only resumes the
//!   existing holder (`holder.rs`).
//! - A daemon that stops while a guest uses a volume does not detach the volume.
//! - Waiters learn that the task has ended, even if it panics.

use super::guests::Guest;
use super::holder::{Holder, OpenRequest};
use super::nbd_export::{self, NbdSocket};
use super::operations::{DaemonContext, DaemonMode};
use super::protocol::{ControlRefusal, DiskStats, Listed, Phase};
use super::running::{DiskServer, ServedVolume, ServerThread, SocketStats, identity, reserve};
use super::spec::{Protocol, Spec};
use super::state::SavedAttachment;
use super::upgrade::{DiskFacts, FrozenSocket, SocketHolder};
use super::users::SocketUsers;
use crate::error::{HostError, Result};
use crate::open::{close_volume, look_up_known, native, read_disk};
use crate::served::VolumeVersion;
use futures_util::future::{BoxFuture, OptionFuture};
use ogee_client::{AttachInfo, BlockDevice, GuestDisk, Volume, VolumeStats};
use ogee_common::clock::{self, Instant};
use ogee_common::limits::{BOOT_PROFILE_RECORD_BYTES, CLIENT_REPORT_INTERVAL};
use ogee_common::name::{VolumePath, VolumeRef};
use ogee_nbd::Export;
use ogee_os::error::ErrorKind;
use ogee_proto::mds;
use ogee_vhost_blk::{Identity, VhostBlkConfig, VhostBlkSocket};
use parking_lot::Mutex;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{oneshot, watch};

/// Pause before retrying a volume whose attach failed at startup or whose server exited.
const VHOST_REATTACH_PAUSE: Duration = Duration::from_secs(1);
/// How long the metrics may show a volume's old name.
const RENAME_POLL_INTERVAL: Duration = Duration::from_secs(60);
/// How long a running QEMU may stay unconnected before this is reported. QEMU connects as soon as
/// it has started, and reconnects every second.
const QEMU_CONNECT_LIMIT: Duration = Duration::from_secs(15);

const WAITS_FOR_SOURCE: &str = "a guest has started here and the volume is not attached; its IO \
                                waits for the source to detach: stop it if it also runs there";
const FENCED: &str = "the volume was taken from this daemon; stop the virtual machine that has \
                      this socket, then detach the volume";

/// Why an attachment starts.
pub(super) enum StartReason {
    /// A client requested the attach and is waiting. A failure is final.
    Asked(OpenRequest),
    /// The volume is in the state file or was served before. Failures are retried indefinitely.
    Kept,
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
pub(crate) enum AttachmentEnd {
    /// The volume was detached.
    Released,
    /// This daemon did not detach the volume. Any attach is left in place for the next daemon.
    Held,
    /// The volume may still be attached.
    Failed(ControlRefusal),
}

/// The attachment's state as other tasks see it.
enum AttachmentView {
    Starting,
    Serving {
        disk: Box<GuestDisk>,
        stats: SocketStats,
        since_unix_ms: u64,
    },
    Waiting {
        reason: String,
    },
    /// The volume cannot be attached any more, and clients inherited in an upgrade get IO errors.
    Lost {
        stats: SocketStats,
        reason: String,
    },
    Leaving,
}

/// One attached volume.
pub(crate) struct Attachment {
    /// The volume name in here may be stale; see [`Attachment::name`].
    pub(crate) spec: Spec,
    /// The volume's name at the last MDS lookup.
    name: Mutex<VolumeRef>,
    /// Set while the MDS may have an attach or a migration recorded for this attachment.
    holder: Mutex<Option<Holder>>,
    /// The VMs that the volume is attached for.
    guests: Mutex<Vec<Guest>>,
    /// The pid of such a VM's QEMU that runs but has not connected, and when that was first
    /// noticed.
    absentee: Mutex<Option<(u32, Instant)>>,
    /// When a VM was last known to need the volume.
    pub(super) last_needed: Mutex<Instant>,
    users: Arc<SocketUsers>,
    /// What an upgrade needs to pass on the socket. A new value is set only under a permit of
    /// [`DaemonContext::attaches`], so an upgrade that holds all permits sees no new server.
    socket: Mutex<Option<(DiskFacts, SocketHolder)>>,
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
    /// Creates an attachment without starting its task. `users` is used instead of `saved.users`.
    pub(super) fn new(
        saved: SavedAttachment,
        users: Arc<SocketUsers>,
    ) -> Result<Self, ControlRefusal> {
        users.reserve_for(&saved.guests);
        users.invite(saved.guests.clone());
        Ok(Self {
            name: Mutex::new(VolumeRef::parse(&saved.name).or_else(|_| saved.spec.name())?),
            spec: saved.spec,
            holder: Mutex::new(saved.holder),
            guests: Mutex::new(saved.guests),
            absentee: Mutex::default(),
            last_needed: Mutex::new(clock::now()),
            users,
            socket: Mutex::default(),
            view: Mutex::new(AttachmentView::Starting),
            end: watch::Sender::new(None),
            ended: watch::Sender::new(None),
        })
    }

    /// The name of the volume or snapshot at the last MDS lookup.
    pub(crate) fn name(&self) -> VolumeRef {
        self.name.lock().clone()
    }

    /// Returns this attachment's entry for the state file.
    pub(super) fn kept(&self) -> SavedAttachment {
        SavedAttachment {
            spec: self.spec.clone(),
            name: self.name().to_string(),
            holder: self.holder(),
            guests: self.guests(),
            users: self.users.marks(),
        }
    }

    pub(super) fn holder(&self) -> Option<Holder> {
        self.holder.lock().clone()
    }

    pub(super) fn guests(&self) -> Vec<Guest> {
        self.guests.lock().clone()
    }

    /// Changes the VMs that the volume is attached for, and thereby the processes that may connect.
    pub(super) fn change_guests(&self, change: impl FnOnce(&mut Vec<Guest>)) {
        let mut guests = self.guests.lock();
        change(&mut guests);
        self.users.invite(guests.clone());
    }

    /// Lets any process with permission for the socket connect, until the list of VMs next changes.
    pub(super) fn admit_tools(&self) {
        self.users.invite(vec![]);
    }

    /// Returns a notice if QEMU has been running for a while without ever connecting to this
    /// server. A vhost-user front end retries silently and forever, so nothing else would reveal
    /// the problem.
    fn absence_notice(&self, stats: &SocketStats) -> Option<String> {
        let is_unused =
            stats.vhost_user().is_some_and(|it| it.connections() == 0 && !it.is_connected());
        let guests = if is_unused { self.guests() } else { vec![] };
        let mut absentee = self.absentee.lock();
        let Some(pid) = guests.iter().find_map(Guest::announced_pid) else {
            *absentee = None;
            return None;
        };
        let since = absentee.filter(|(known, _)| *known == pid).map_or_else(clock::now, |it| it.1);
        *absentee = Some((pid, since));
        (since.elapsed() >= QEMU_CONNECT_LIMIT).then(|| {
            format!(
                "QEMU (process {pid}) does not connect; unless the disk was unplugged, AppArmor, \
                 SELinux or the socket's group keeps it out; see: journalctl -k -g DENIED"
            )
        })
    }

    fn refusal(&self, disk: &GuestDisk, stats: &SocketStats) -> Option<String> {
        let waits = || disk.waits_for_source().then(|| WAITS_FOR_SOURCE.to_owned());
        stats.refusal().or_else(waits).or_else(|| self.absence_notice(stats))
    }

    /// Reports to the MDS whenever `ogee volume attached` would list the guest as refused, so that
    /// the cluster's status shows it too. Never returns.
    async fn report_refusals(
        &self,
        context: &DaemonContext,
        disk: &GuestDisk,
        stats: &SocketStats,
    ) {
        let is_refused = || self.refusal(disk, stats).is_some();
        let AttachInfo { volume, name, .. } = disk.first_attach().attach_info();
        loop {
            let reported = is_refused().then(|| context.cluster.report_refusal(*volume));
            // The server logs its own refusals.
            if let Some(reason) = self.refusal(disk, stats).filter(|_| stats.refusal().is_none()) {
                tracing::warn!(target: "controlpath", volume = %name, "{reason}");
            }
            while is_refused() == reported.is_some() {
                tokio::time::sleep(CLIENT_REPORT_INTERVAL).await;
            }
        }
    }

    /// The pid of a running QEMU that the volume is attached for, if one is known.
    fn qemu(&self) -> Option<u32> {
        self.guests().iter().find_map(Guest::pid)
    }

    /// The statistics of the socket's server, while that is running.
    pub(super) fn stats(&self) -> Option<SocketStats> {
        match &*self.view.lock() {
            AttachmentView::Serving { stats, .. } | AttachmentView::Lost { stats, .. } => {
                Some(stats.clone())
            }
            _ => None,
        }
    }

    /// Whether no process can need the socket any more.
    pub(super) fn is_idle(&self) -> bool {
        !self.users.any() && !self.users.are_expected(self.stats().as_ref())
    }

    /// See [`SocketUsers::settle`].
    pub(super) async fn settle(&self) {
        self.users.settle(self.stats().as_ref()).await;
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

    /// Whether a front end is connected, or will reconnect and be served.
    pub(super) fn is_connected(&self) -> bool {
        match self.stats() {
            Some(SocketStats::VhostUser(stats)) if stats.connections() > 0 => stats.is_connected(),
            // While no server runs, count only inherited clients and a known QEMU. Any other
            // hypervisor that reconnects later is safe, because its identity stamp keeps it from
            // resuming on a different volume.
            None if self.spec.protocol == Protocol::VhostUser => {
                self.inherited().is_some_and(|(_, has_clients)| has_clients)
                    || self.qemu().is_some()
            }
            _ => self.users.any(),
        }
    }

    /// The volume, while it is attached and served.
    pub(super) fn volume(&self) -> Option<Volume> {
        self.disk()?.attached()
    }

    /// The disk, while it is served.
    pub(super) fn disk(&self) -> Option<GuestDisk> {
        match &*self.view.lock() {
            AttachmentView::Serving { disk, .. } => Some(GuestDisk::clone(disk)),
            _ => None,
        }
    }

    pub(super) fn socket_holder(&self) -> Option<(DiskFacts, SocketHolder)> {
        self.socket.lock().clone()
    }

    /// Takes over the previous daemon's socket. Call this before the task starts.
    pub(super) fn inherit(&self, socket: Option<(DiskFacts, FrozenSocket)>) {
        *self.socket.lock() =
            socket.map(|(facts, it)| (facts, SocketHolder::Inherited(Arc::new(it))));
    }

    /// Describes an inherited socket that is not served yet, and says whether it has clients.
    fn inherited(&self) -> Option<(DiskFacts, bool)> {
        match &*self.socket.lock() {
            Some((facts, SocketHolder::Inherited(it))) => Some((facts.clone(), it.has_clients())),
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
        *self.socket.lock() = None;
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
                _ = end.wait_for(Option::is_some) => return AttachmentEnd::Held,
                permit = context.attaches.acquire() => permit,
            };
            let is_repeated = matches!(begin, StartReason::Kept);
            // Do not cancel this: an attach that the MDS grants must be detached again.
            let started =
                self.start(context, std::mem::replace(&mut begin, StartReason::Kept)).await;
            let lost = match &started {
                Ok(running) => {
                    self.is_served(&running.disk, running.server.stats());
                    None
                }
                Err(error) => {
                    let is_final = matches!(error, HostError::GuestMustStop { .. })
                        || error.kind() == ErrorKind::NotFound
                        || (self.spec.read_only && error.is_disk_gone());
                    Some(self.resume_if_lost(context, is_final))
                }
            };
            let lost = OptionFuture::from(lost).await.flatten();
            drop(permit);
            match started {
                Ok(running) => {
                    report(Ok(()));
                    match self.serve(context, running, &mut end).await {
                        Ok(ended) => return ended,
                        Err(refusal) => self.wait_because(&refusal),
                    }
                }
                Err(error) => {
                    let refusal = ControlRefusal::new(error.kind(), error.chain());
                    self.wait_because(&refusal);
                    if let Some(server) = &lost {
                        let reason = refusal.message.clone();
                        *self.view.lock() = AttachmentView::Lost { stats: server.stats(), reason };
                    }
                    report(Err(error));
                    if let Some(server) = lost {
                        serve_until_unused(server, &mut end).await;
                    }
                    if !is_repeated {
                        return AttachmentEnd::Failed(refusal);
                    }
                }
            }
            tokio::select! {
                biased;
                _ = end.wait_for(Option::is_some) => return AttachmentEnd::Held,
                () = tokio::time::sleep(VHOST_REATTACH_PAUSE) => {}
            }
        }
    }

    /// Attaches the volume and starts serving it. All checks come first, because the attach may
    /// take the volume from another client.
    async fn start(&self, context: &DaemonContext, begin: StartReason) -> Result<ServedVolume> {
        let request = match begin {
            StartReason::Asked(request) => Some(request),
            StartReason::Kept => None,
        };
        let advise = |error| match error {
            HostError::ChangedSinceServed { .. } | HostError::Deleted { .. } => {
                self.guest_ends_first(context, error)
            }
            _ => error,
        };
        if let Some((facts, has_clients)) = self.inherited() {
            return self.resume(context, facts, has_clients).await.map_err(advise);
        }
        if self.spec.protocol == Protocol::Nbd {
            let socket = NbdSocket::open(context, &self.spec, self.users.clone(), None).await?;
            let export = self.export(context, request.as_ref()).await.map_err(advise)?;
            let disk = export.device.clone();
            let facts = DiskFacts::new(&disk, Identity::default(), &export.changed_since);
            let server = DiskServer::Nbd(socket.serve(export, &self.name()));
            *self.socket.lock() = Some((facts, server.holder()));
            return Ok(ServedVolume { disk, server });
        }
        let socket = reserve(context, &self.spec, self.users.clone()).await?;
        self.find(context).await.map_err(advise)?;
        if self.spec.disk.snapshot.is_some() {
            self.snapshots(context).await?;
        }
        let disk = self.attach(context, request.as_ref()).await.map_err(advise)?;
        if context.single().is_some_and(|single| single.records_reads) {
            disk.first_attach().record(BOOT_PROFILE_RECORD_BYTES);
        }
        let identity = identity(&disk, self.holder().as_ref());
        let server = ServerThread::listen(socket, disk.clone(), identity, &self.name())?;
        *self.socket.lock() = Some((DiskFacts::new(&disk, identity, &[]), server.holder()));
        Ok(ServedVolume { disk, server })
    }

    /// Attaches the volume for an inherited socket.
    async fn resume(
        &self,
        context: &DaemonContext,
        old: DiskFacts,
        has_clients: bool,
    ) -> Result<ServedVolume> {
        let disk = self.attach(context, None).await?;
        // Only vhost-user is checked here, because an NBD server checks the generation for each
        // client.
        if has_clients
            && self.spec.protocol == Protocol::VhostUser
            && disk.generation() != old.generation
        {
            return Err(HostError::ChangedSinceServed { name: self.name() });
        }
        let facts =
            DiskFacts::new(&disk, identity(&disk, self.holder().as_ref()), &old.changed_since());
        Ok(ServedVolume { server: self.resume_server(context, disk.clone(), facts).await?, disk })
    }

    /// Serves IO errors to inherited clients if they will never get their volume back.
    async fn resume_if_lost(&self, context: &DaemonContext, is_final: bool) -> Option<DiskServer> {
        let (facts, _) = self.inherited()?;
        if !is_final && !facts.is_fenced {
            return None;
        }
        self.resume_server(context, facts.lost_disk(), facts).await.ok()
    }

    /// Starts a server on the inherited socket. If this fails, the socket's clients must reconnect.
    async fn resume_server(
        &self,
        context: &DaemonContext,
        device: impl BlockDevice,
        facts: DiskFacts,
    ) -> Result<DiskServer> {
        let Some((_, SocketHolder::Inherited(socket))) = self.socket.lock().take() else {
            unreachable!("the caller has seen an inherited socket");
        };
        let name = self.name();
        let server = match Arc::into_inner(socket).expect("our permit keeps upgrades out") {
            FrozenSocket::VhostUser(state, files) => {
                let change_marker = context.served_record(&self.spec).map(|record| record.marker);
                let config = self.users.clone().guard(self.spec.config());
                let config = VhostBlkConfig { change_marker, ..config };
                let socket = VhostBlkSocket::inherit(config, state, files);
                ServerThread::listen(socket, device, facts.identity, &name)?
            }
            FrozenSocket::Nbd(frozen) => {
                let socket = NbdSocket::open(context, &self.spec, self.users.clone(), Some(frozen));
                let export = nbd_export::with_contexts(device, &name, facts.changed_since());
                DiskServer::Nbd(socket.await?.serve(export, &name))
            }
        };
        *self.socket.lock() = Some((facts, server.holder()));
        Ok(server)
    }

    /// Saves the result of an attach to the state file. This is skipped for an inherited socket, so
    /// that its guests do not wait: their holder is already saved, and `note_changes` saves the
    /// rest.
    async fn save_attach(&self, context: &DaemonContext) {
        if self.inherited().is_none() {
            context.store.save_or_warn().await;
        }
    }

    /// Attaches the volume for an NBD server.
    pub(crate) async fn export(
        &self,
        context: &DaemonContext,
        request: Option<&OpenRequest>,
    ) -> Result<Export<GuestDisk>> {
        self.find(context).await?;
        let snapshots = self.snapshots(context).await?;
        Ok(nbd_export::export(&self.attach(context, request).await?, &snapshots))
    }

    /// Looks up the volume, and learns its name.
    pub(crate) async fn find(&self, context: &DaemonContext) -> Result<mds::Volume> {
        let name = self.name();
        let id = native(&context.cluster, self.spec.disk, &name).await?.volume;
        let found = match look_up_known(&context.cluster, &name, id).await {
            Err(error @ HostError::Mds { .. })
                if error.kind() == ErrorKind::NotFound && self.holder().is_some() =>
            {
                return Err(HostError::Deleted { name, disk: self.spec.disk });
            }
            found => found?,
        };
        if let Ok(path) = VolumePath::parse(&found.path) {
            self.name.lock().path = path;
        }
        Ok(found)
    }

    /// Lists the volume's snapshots, and learns the name of the served one.
    async fn snapshots(&self, context: &DaemonContext) -> Result<Vec<mds::Snapshot>> {
        let disk = native(&context.cluster, self.spec.disk, &self.name()).await?;
        let path = disk.numbers().path.to_string();
        let request = mds::ListSnapshotsRequest { path: path.clone() };
        let all = match context.cluster.mds().list_snapshots(request).await {
            Err(error) if error.kind.passes() => {
                return Err(HostError::ListSnapshots { path, error: Box::new(error) });
            }
            // A snapshot may outlive its volume.
            listed => listed.unwrap_or_default().snapshots,
        };
        let served = disk.snapshot.and_then(|id| all.iter().find(|it| it.id == id.0));
        if let Some(served) = served {
            self.name.lock().snapshot = Some(served.name.clone());
        }
        Ok(all)
    }

    /// Attaches the volume. An existing holder is resumed; a new holder is created only if there is
    /// a `request`.
    fn attach<'a>(
        &'a self,
        context: &'a DaemonContext,
        request: Option<&'a OpenRequest>,
    ) -> BoxFuture<'a, Result<GuestDisk>> {
        Box::pin(async move {
            let name = self.name();
            if self.spec.read_only {
                let volume = read_disk(&context.cluster, self.spec.disk, &name).await?;
                self.save_attach(context).await;
                return Ok(self.spec.with_serial(volume).into());
            }
            if let Some(holder) = self.holder() {
                if let Some(disk) = holder.resume(&context.cluster, &self.spec, &name).await? {
                    return self.note_grant(context, holder, &disk, false).await.map(|()| disk);
                }
                // The holder has lost the volume. Refuse to attach anew while an NBD client may
                // return, because NBD has no identity stamp and the client would continue with
                // stale caches.
                let was_granted = holder.boot.is_some();
                if was_granted
                    && self.spec.protocol == Protocol::Nbd
                    && self.users.are_expected(None)
                {
                    return Err(HostError::ChangedSinceServed { name });
                }
            }
            let request = request.ok_or(HostError::ChangedSinceServed { name })?;
            let begun = self.begin(context, request).await;
            // Release the new holder after a failure. If the MDS is unavailable, the holder stays
            // in the state file instead, because the attach may have been granted.
            if begun.as_ref().is_err_and(|error| error.kind() != ErrorKind::Unavailable)
                && self.release(context).await.is_ok()
            {
                self.forget_holder(context).await;
            }
            begun
        })
    }

    async fn begin(&self, context: &DaemonContext, request: &OpenRequest) -> Result<GuestDisk> {
        let mut holder = Holder::new(request, self.spec.incoming);
        *self.holder.lock() = Some(holder.clone());
        context.store.save().await?;
        let disk = holder.begin(&context.cluster, &self.spec, &self.name(), request).await?;
        self.note_grant(context, holder, &disk, request.boot.is_some()).await.map(|()| disk)
    }

    /// Records a new attach and decides which guests may continue on it. Call this before anything
    /// is served. `is_checked` says that the MDS has verified the guest's boot epoch.
    async fn note_grant(
        &self,
        context: &DaemonContext,
        mut holder: Holder,
        disk: &GuestDisk,
        is_checked: bool,
    ) -> Result<()> {
        let info = disk.first_attach().attach_info();
        match context.served_record(&self.spec).filter(|_| holder.epoch.0 == 0) {
            // Discard the record of what this socket served last. It does not apply if the MDS has
            // verified the guest's boot epoch, or if the guest migrates here from another host.
            Some(record) if is_checked || holder.incoming => record.forget()?,
            Some(record) if self.spec.protocol == Protocol::VhostUser => {
                let last = record.mark_if_outdated(VolumeVersion::before_open(info))?;
                holder.stamp = last.filter(|_| holder.owner.is_none()).unwrap_or(holder.id);
            }
            _ => {}
        }
        holder.boot.get_or_insert(info.boot);
        *self.holder.lock() = Some(holder);
        self.note_attach(context, info);
        self.save_attach(context).await;
        Ok(())
    }

    /// Records an attach for writing in the holder and in the socket's record. A failure to write
    /// the record is only logged, because a full disk must not cost a running guest its volume.
    fn note_attach(&self, context: &DaemonContext, info: &AttachInfo) {
        let Some(mut holder) = self.holder().filter(|it| it.epoch < info.epoch) else { return };
        holder.epoch = info.epoch;
        // Ignore an invalid boot epoch. After a metadata recovery, the MDS may not know the real
        // one.
        if info.boot <= info.epoch {
            holder.boot = Some(info.boot);
        }
        let version = VolumeVersion { stamp: holder.stamp, ..VolumeVersion::attached(info) };
        *self.holder.lock() = Some(holder);
        if let Some(Err(error)) = context.served_record(&self.spec).map(|it| it.write(version)) {
            tracing::warn!(target: "controlpath", volume = %self.name(), error = error.chain(),
                "a saved or suspended guest cannot be checked");
        }
    }

    async fn release(&self, context: &DaemonContext) -> Result<()> {
        let Some(leftover) = self.kept().leftover() else { return Ok(()) };
        leftover.release(&context.cluster).await
    }

    /// Forgets the holder. Call this once the MDS has confirmed that the holder has no attach or
    /// migration.
    pub(crate) async fn forget_holder(&self, context: &DaemonContext) {
        *self.holder.lock() = None;
        context.store.save_or_warn().await;
    }

    /// Adds advice for a volume that must no longer be served. The user must stop the guest first,
    /// or it would reconnect to whatever volume is attached to the socket next.
    fn guest_ends_first(&self, context: &DaemonContext, error: HostError) -> HostError {
        let control = match &context.mode {
            DaemonMode::Control { path, .. } => Some(path.clone()),
            DaemonMode::Single(_) | DaemonMode::Exports => None,
        };
        HostError::GuestMustStop { why: Box::new(error), socket: self.spec.socket.clone(), control }
    }

    /// Records that a server is serving the disk. From now on, a migration's destination may take
    /// over the volume.
    pub(crate) fn is_served(&self, disk: &GuestDisk, stats: SocketStats) {
        *self.view.lock() = AttachmentView::Serving {
            disk: Box::new(disk.clone()),
            stats: stats.clone(),
            since_unix_ms: clock::unix_ms(),
        };
        let users = self.users.clone();
        let is_used = move || users.are_expected(Some(&stats)) && stats.refusal().is_none();
        disk.follow_migration(Box::new(is_used));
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
        let told_to_end = async {
            let until = end.wait_for(Option::is_some).await.ok().and_then(|until| *until);
            if until == Some(ResumeWhen::NextDaemon) && self.guests().is_empty() {
                self.settle().await;
            }
        };
        let has_exited = tokio::select! {
            biased;
            never = self.note_changes(context, &disk, &stats) => match never {},
            () = server.ended() => true,
            () = told_to_end => false,
        };
        *self.view.lock() = AttachmentView::Leaving;
        let until = *end.borrow();
        // A server that has exited has closed its connections itself.
        let was_used = self.users.are_expected((!has_exited).then_some(&stats));
        let served = server.end().await.map_err(ControlRefusal::from);
        if until.is_none() {
            disk.leave();
            served?;
            let why = "its server stopped unexpectedly";
            return Err(ControlRefusal::new(ErrorKind::Failure, why));
        }
        // Keep an incoming migration for the next daemon to continue, unless this is a
        // single-volume daemon configured by its command line.
        let awaits_guest = context.single().is_none() && disk.attached().is_none();
        let is_needed = was_used || awaits_guest || !self.guests().iter().all(Guest::is_gone);
        let ended = self.close(context, &disk, is_needed && until != Some(ResumeWhen::Asked)).await;
        tracing::info!(target: "controlpath", volume = %self.name(), "volume is no longer served");
        Ok(served.map_or_else(AttachmentEnd::Failed, |()| ended))
    }

    /// Ends the use of a disk whose server has stopped. If `holds` is true, the volume stays
    /// attached at the MDS, so that the next daemon can resume it.
    pub(crate) async fn close(
        &self,
        context: &DaemonContext,
        disk: &GuestDisk,
        holds: bool,
    ) -> AttachmentEnd {
        let closed = match disk.attached() {
            _ if holds => {
                disk.leave();
                context.store.save_or_warn().await;
                return AttachmentEnd::Held;
            }
            Some(volume) if !volume.is_fenced() => close_volume(&volume).await,
            // Release the holder even if the attach is fenced, because a delayed request of the
            // same holder may be what fenced it.
            _ => {
                disk.leave();
                self.release(context).await
            }
        };
        self.users.forget();
        closed.map_or_else(|e| AttachmentEnd::Failed(e.into()), |()| AttachmentEnd::Released)
    }

    /// Keeps the state file and the reports up to date with connecting and refused processes,
    /// renames, and the attach that ends an incoming migration. Never returns.
    pub(crate) async fn note_changes(
        &self,
        context: &DaemonContext,
        disk: &GuestDisk,
        stats: &SocketStats,
    ) -> Infallible {
        let arrival = async {
            if let Some(volume) = disk.decided().await {
                self.note_attach(context, volume.attach_info());
                self.users.changed.notify_one();
            }
        };
        let front_ends = OptionFuture::from(stats.vhost_user().map(|it| self.users.follow(it)));
        let saves = async {
            loop {
                self.users.changed.notified().await;
                let users = self.users.marks();
                self.guests.lock().iter_mut().for_each(|guest| guest.recognise(&users));
                self.users.reserve_for(&self.guests());
                context.store.save_or_warn().await;
            }
        };
        let renames = async {
            loop {
                tokio::time::sleep(RENAME_POLL_INTERVAL).await;
                // Ignore a failure: the old name stays in use until the next poll.
                let _ = self.find(context).await;
            }
        };
        tokio::join!(
            arrival,
            front_ends,
            saves,
            renames,
            self.report_refusals(context, disk, stats)
        );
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
            boot: self.holder().and_then(|holder| holder.boot),
            connected: self.is_connected(),
            owners: self.guests().into_iter().map(|guest| guest.owner).collect(),
            ..self.spec.listed()
        };
        match &*self.view.lock() {
            AttachmentView::Starting => {}
            AttachmentView::Leaving => listed.state = Phase::Leaving,
            AttachmentView::Lost { reason, .. } => {
                listed.state = Phase::Fenced;
                listed.reason = Some(reason.clone());
            }
            AttachmentView::Waiting { reason } => {
                listed.state = Phase::Waiting;
                listed.reason = Some(reason.clone());
            }
            AttachmentView::Serving { disk, stats, since_unix_ms } => {
                listed.volume_id = disk.first_attach().attach_info().volume.0;
                let is_incoming = disk.attached().is_none();
                (listed.state, listed.reason) = match self.refusal(disk, stats) {
                    _ if disk.is_fenced() => (Phase::Fenced, Some(FENCED.to_owned())),
                    Some(reason) => (Phase::Refused, Some(reason)),
                    None if is_incoming => (Phase::Incoming, None),
                    None => match stats.vhost_user() {
                        Some(stats) => (Phase::Serving, stats.turned_away()),
                        None => (Phase::Serving, self.users.rival_notice()),
                    },
                };
                listed.since_unix_ms = *since_unix_ms;
                listed.size_bytes = disk.info().size_bytes;
            }
        }
        listed
    }

    /// Returns the statistics since the attach, or `None` if the volume is not attached.
    pub(super) fn volume_stats(&self) -> Option<(VolumeStats, SocketStats)> {
        match &*self.view.lock() {
            AttachmentView::Serving { disk, stats, .. } => {
                Some((disk.attached()?.stats(), stats.clone()))
            }
            _ => None,
        }
    }

    /// Returns the statistics for a `stats` reply.
    pub(super) fn figures(&self) -> Option<DiskStats> {
        let (io, front_ends) = self.volume_stats()?;
        Some(DiskStats {
            connections: front_ends.connections(),
            resubmitted: front_ends.resubmitted(),
            ..DiskStats::of(self.name().to_string(), self.spec.socket.clone(), &io)
        })
    }
}

/// Runs the server of a lost disk until its clients have left, or the attachment ends.
async fn serve_until_unused(server: DiskServer, end: &mut watch::Receiver<Option<ResumeWhen>>) {
    while tokio::time::timeout(VHOST_REATTACH_PAUSE, end.wait_for(Option::is_some)).await.is_err()
        && server.stats().connections_open() > 0
    {}
    // Ignore the result, because all IO of a lost disk fails anyway.
    drop(server.end().await);
}
