//! The life of one attached volume, in a task of its own.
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
//! Serving turns to Waiting when the server ends by itself (a system call failed, it panicked).
//! Invariants: nothing that happens here touches another volume: the task shares with others the
//! connection to the cluster and the state file, and nothing else; the volume is never stolen but
//! at the first attempt of a client that asked for it, and attached again only as `known.rs` has
//! it; whoever waits for the end is told, also if the task panics.

use super::daemon::{Entrance, Site};
use super::guests::Guest;
use super::known::{Known, Since};
use super::protocol::{Figures, KindFigures, Listed, Phase, Refusal};
use super::running::{Disk, Running, ServerThread, reserve};
use super::spec::Spec;
use super::state::Kept;
use crate::error::{CliError, ErrorKind};
use crate::open::{give_back, look_up, look_up_incoming, look_up_known, open_same};
use crate::shell_words;
use ogee_client::{IncomingEnd, IncomingVolume, OpStats, OpenMode, Volume, VolumeStats};
use ogee_common::clock::{self, Instant};
use ogee_common::id::VolumeId;
use ogee_common::limits::{BOOT_PROFILE_RECORD_BYTES, VHOST_REATTACH_PAUSE};
use ogee_common::name::{VolumePath, VolumeRef};
use ogee_proto::mds;
use ogee_vhost_blk::{Identity, ServeEnd, VhostBlkStats};
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::{oneshot, watch};

/// What an attempt is made for.
pub(super) enum Begin {
    /// A client waits for it, the first time; if it fails, that is the end.
    Asked {
        /// Whether to take the volume from who has it.
        steal: bool,
    },
    /// The state file has it, or it was served before; if it fails, it is tried again and again.
    Kept,
    /// Another daemon has handed it over, and its server runs.
    TakenOver(Box<Running>),
}

/// When it is served again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Until {
    /// By the next daemon, for the guest that waits.
    NextDaemon,
    /// When somebody attaches it.
    Asked,
}

/// How it ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Ended {
    /// The volume was given back.
    GivenBack,
    /// It was not attached by this daemon when it was told to end; a predecessor of the daemon may
    /// still have it.
    NotAttached,
    /// Another daemon goes on with it.
    HandedOver,
    /// It may still be attached.
    Failed(Refusal),
}

/// What somebody who looks on sees.
enum View {
    Starting,
    Serving { disk: Disk, stats: Arc<VhostBlkStats>, since_unix_ms: u64 },
    Waiting { reason: String },
    Leaving,
}

/// One attached volume.
pub(super) struct Attachment {
    /// How it is served. What it is called there may be old: see [`Attachment::name`].
    spec: Spec,
    /// What the volume was called when the MDS was asked last.
    name: Mutex<VolumeRef>,
    known: Mutex<Option<Known>>,
    /// The virtual machine that it is for, and since when.
    guest: Mutex<(Option<Guest>, Instant)>,
    view: Mutex<View>,
    end: watch::Sender<Option<Until>>,
    ended: watch::Sender<Option<Ended>>,
}

/// Tells of the end, whatever it is.
struct TellEnd<'a>(&'a Attachment);

impl Drop for TellEnd<'_> {
    fn drop(&mut self) {
        let panicked = || {
            Ended::Failed(Refusal::new(
                ErrorKind::Failure,
                "its keeper panicked; see the daemon's log",
            ))
        };
        self.0.ended.send_if_modified(|ended| {
            let was_told = ended.is_some();
            ended.get_or_insert_with(panicked);
            !was_told
        });
    }
}

impl Attachment {
    /// One that nobody keeps yet. `name` is the parsed name of its spec.
    pub(super) fn new(Kept { spec, attach, guest }: Kept, name: VolumeRef) -> Self {
        let (known, name, view) =
            (Mutex::new(attach), Mutex::new(name), Mutex::new(View::Starting));
        Self {
            spec,
            name,
            known,
            guest: Mutex::new((guest, clock::now())),
            view,
            end: watch::Sender::new(None),
            ended: watch::Sender::new(None),
        }
    }

    /// What the volume, or its snapshot, was called when the MDS was asked last.
    pub(super) fn name(&self) -> VolumeRef {
        self.name.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The MDS says that the volume has this path now.
    pub(super) fn is_called(&self, path: &str) {
        if let Ok(path) = VolumePath::parse(path) {
            self.name.lock().unwrap_or_else(PoisonError::into_inner).path = path;
        }
    }

    /// As what it is attached.
    pub(super) fn spec(&self) -> &Spec {
        &self.spec
    }

    /// What the state file has to have of it.
    pub(super) fn kept(&self) -> Kept {
        Kept {
            spec: Spec { volume: self.name().to_string(), ..self.spec.clone() },
            attach: self.known(),
            guest: self.guest(),
        }
    }

    /// What is known of it beyond its name.
    pub(super) fn known(&self) -> Option<Known> {
        *self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The virtual machine that it is for.
    pub(super) fn guest(&self) -> Option<Guest> {
        self.guest.lock().unwrap_or_else(PoisonError::into_inner).0.clone()
    }

    /// Since when it is for that one.
    pub(super) fn guest_since(&self) -> Instant {
        self.guest.lock().unwrap_or_else(PoisonError::into_inner).1
    }

    /// From now on it is for this one.
    pub(super) fn is_for(&self, guest: Guest) {
        *self.guest.lock().unwrap_or_else(PoisonError::into_inner) = (Some(guest), clock::now());
    }

    /// Whether its socket can be connected to and nobody is.
    pub(super) fn is_idle(&self) -> bool {
        matches!(&*self.view(), View::Serving { stats, .. } if !stats.is_connected())
    }

    /// From now on so much is known of it.
    pub(super) fn learn(&self, known: Known) {
        *self.known.lock().unwrap_or_else(PoisonError::into_inner) = Some(known);
    }

    /// Whether it writes this volume, as far as is known.
    pub(super) fn writes(&self, volume_id: VolumeId) -> bool {
        !self.spec.read_only && self.known().is_some_and(|known| known.volume_id == volume_id)
    }

    /// Asks it to end; returns at once.
    pub(super) fn end(&self, until: Until) {
        self.end.send_replace(Some(until));
    }

    /// Waits for its end.
    pub(super) async fn wait_ended(&self) -> Ended {
        let mut ended = self.ended.subscribe();
        let found = ended.wait_for(Option::is_some).await.ok().and_then(|found| found.clone());
        found.expect("the sender is ours, and it was waited for")
    }

    /// Whether a front end is connected.
    pub(super) fn is_connected(&self) -> bool {
        matches!(&*self.view(), View::Serving { stats, .. } if stats.is_connected())
    }

    /// Whether a front end is connected; `None` if none has come yet.
    pub(super) fn guest_is_there(&self) -> Option<bool> {
        match &*self.view() {
            View::Serving { stats, .. } => (stats.connections() > 0).then(|| stats.is_connected()),
            // One may wait for the socket.
            _ => Some(true),
        }
    }

    /// The volume, while it is attached and served.
    pub(super) fn volume(&self) -> Option<Volume> {
        match &*self.view() {
            View::Serving { disk, .. } => disk.volume(),
            _ => None,
        }
    }

    /// Attaches and serves until told to end. The outcome of the first attempt goes to `first`.
    pub(super) async fn keep(
        self: Arc<Self>,
        site: Arc<Site>,
        begin: Begin,
        first: oneshot::Sender<Result<(), CliError>>,
    ) {
        let tell = TellEnd(&self);
        let ended = self.live(&site, begin, first).await;
        self.ended.send_replace(Some(ended));
        drop(tell);
    }

    async fn live(
        &self,
        site: &Site,
        mut begin: Begin,
        first: oneshot::Sender<Result<(), CliError>>,
    ) -> Ended {
        let (mut end, mut first) = (self.end.subscribe(), Some(first));
        let mut tell = |outcome| {
            // If nobody waits for it, it is served all the same.
            drop(first.take().map(|first| first.send(outcome)));
        };
        loop {
            let permit = tokio::select! {
                biased;
                _ = end.wait_for(Option::is_some) => return Ended::NotAttached,
                permit = site.attaches.acquire() => permit,
            };
            let is_repeated = matches!(begin, Begin::Kept);
            // Not given up half-way: what the MDS grants has to be given back.
            let started = self.start(site, std::mem::replace(&mut begin, Begin::Kept)).await;
            drop(permit);
            match started {
                Ok(running) => {
                    let (disk, stats) = (running.disk.clone(), Arc::clone(&running.server.stats));
                    self.show(View::Serving { disk, stats, since_unix_ms: clock::unix_ms() });
                    tell(Ok(()));
                    match self.serve(site, running, &mut end).await {
                        Ok(ended) => return ended,
                        Err(refusal) => self.wait_because(&refusal),
                    }
                }
                Err(error) => {
                    let refusal = Refusal::new(error.kind(), error.chain());
                    self.wait_because(&refusal);
                    tell(Err(error));
                    if !is_repeated {
                        return Ended::Failed(refusal);
                    }
                }
            }
            tokio::select! {
                biased;
                _ = end.wait_for(Option::is_some) => return Ended::NotAttached,
                () = tokio::time::sleep(VHOST_REATTACH_PAUSE) => {}
            }
        }
    }

    /// Attaches the volume and begins to serve it. Everything that may be refused comes before the
    /// attach, which may take the volume from a client elsewhere.
    async fn start(&self, site: &Site, begin: Begin) -> Result<Running, CliError> {
        let asked = match begin {
            Begin::Asked { steal } => Some(OpenMode::ReadWrite { steal }),
            Begin::Kept => None,
            Begin::TakenOver(running) => {
                if let Disk::Attached(volume) = &running.disk {
                    self.is_called(&volume.attach_info().name.path.to_string());
                    self.note_attach(site, volume).await;
                }
                return Ok(*running);
            }
        };
        let socket = reserve(site, &self.spec).await?;
        let (before, found) = self.find(site).await?;
        let known = before.begun(&found, self.spec.incoming);
        if known != before && !self.spec.read_only {
            self.remember(site, known).await?;
        }
        let name = self.name();
        if self.spec.incoming {
            let volume = self.expect(site, known.volume_id).await?;
            let identity = Identity { layer: volume.layer().0, attaches: known.attaches() };
            let server = ServerThread::listen(site, socket, volume.clone(), identity, &name)?;
            return Ok(Running { disk: Disk::Incoming(volume), server });
        }
        let volume = self.spec.with_serial(self.open(site, asked, known, &found).await?);
        if site.alone().is_some_and(|alone| alone.records_reads) {
            volume.record(BOOT_PROFILE_RECORD_BYTES);
        }
        let attaches = self.note_attach(site, &volume).await.attaches();
        let identity = Identity { layer: volume.attach_info().layer.0, attaches };
        match ServerThread::listen(site, socket, volume.clone(), identity, &name) {
            Ok(server) => Ok(Running { disk: Disk::Attached(volume), server }),
            Err(error) => {
                give_back(&volume).await;
                Err(error)
            }
        }
    }

    /// Looks the volume up: by its number, unless the state file of an older daemon has none.
    async fn find(&self, site: &Site) -> Result<(Known, mds::Volume), CliError> {
        let (known, name) = (self.known(), self.name());
        let found = match known {
            Some(known) => look_up_known(&site.cluster, &name, known.volume_id)
                .await
                .map_err(|e| self.if_gone(site, known, e))?,
            None => look_up(&site.cluster, &name).await?,
        };
        self.is_called(&found.path);
        if known.is_none() {
            site.book.table().identify(self, VolumeId(found.id))?;
        }
        Ok((known.unwrap_or(Known::unattached(VolumeId(found.id))), found))
    }

    /// Prepares the volume for a guest that brings it along.
    async fn expect(&self, site: &Site, volume_id: VolumeId) -> Result<IncomingVolume, CliError> {
        let name = self.name();
        let volume = look_up_incoming(&site.cluster, &name, self.spec.serial.as_deref()).await?;
        if volume.id() != volume_id {
            return Err(CliError::new(
                ErrorKind::Unavailable,
                format!("{name} was renamed just now"),
            ));
        }
        Ok(volume)
    }

    /// Opens the volume. If another client had it since we did, only when somebody `asked` for it.
    async fn open(
        &self,
        site: &Site,
        asked: Option<OpenMode>,
        known: Known,
        found: &mds::Volume,
    ) -> Result<Volume, CliError> {
        let name = self.name();
        let open = |mode| open_same(&site.cluster, &name, mode, known.volume_id);
        if self.spec.read_only {
            return open(OpenMode::ReadOnly).await;
        }
        match known.since(found) {
            Since::Nobody => {
                return open(asked.unwrap_or(OpenMode::ReadWrite { steal: false })).await;
            }
            Since::PerhapsUs => match open(OpenMode::Resume).await {
                Err(error) if error.kind() == ErrorKind::Conflict => {}
                opened => return opened,
            },
            Since::Somebody => {}
        }
        let Some(mode) = asked else {
            let text = format!(
                "{name} was attached by another client, or rolled back, since it was served here"
            );
            return Err(self.guest_ends_first(site, CliError::new(ErrorKind::Conflict, text)));
        };
        // Before the attach: if we die right after it, the next daemon takes it for an unbroken
        // range.
        self.remember(site, known.interrupted()).await?;
        open(mode).await
    }

    /// Writes down what is known from now on. An attachment that is not kept yet is written when
    /// its request is answered.
    async fn remember(&self, site: &Site, known: Known) -> Result<(), Refusal> {
        self.learn(known);
        let is_kept = site.book.table().is_kept(self);
        if is_kept { site.book.save().await } else { Ok(()) }
    }

    /// Writes an attach down.
    async fn note_attach(&self, site: &Site, volume: &Volume) -> Known {
        let info = volume.attach_info();
        let known = self.known().unwrap_or(Known::unattached(info.volume)).attached(info.epoch);
        if let Err(error) = self.remember(site, known).await {
            // It is served all the same: the next daemon is the same client, and resumes it.
            tracing::warn!(target: "controlpath", volume = %self.name(), error = error.message,
                "the attach is not written down");
        }
        known
    }

    /// A volume that was served here and does not exist any more.
    fn if_gone(&self, site: &Site, known: Known, error: CliError) -> CliError {
        if error.kind() != ErrorKind::NotFound || known.epoch.0 == 0 {
            return error;
        }
        self.guest_ends_first(
            site,
            CliError::new(
                ErrorKind::NotFound,
                format!("{} (volume {}) was deleted", self.name(), known.volume_id.0),
            ),
        )
    }

    /// Says what to do with a volume that must not be served any more. A guest may wait for the
    /// socket: whatever is attached there next would be its disk, so it has to end first.
    fn guest_ends_first(&self, site: &Site, error: CliError) -> CliError {
        let Entrance::Control { path, .. } = &site.entrance else {
            return error
                .with_advice("end the virtual machine that has this socket, then this daemon");
        };
        let words = ["ogee", "vhost-blk", "detach", "--socket"].map(str::to_owned);
        let socket = self.spec.socket.display().to_string();
        let control = path.display().to_string();
        let command =
            shell_words(&[&words[..], &[socket, "--control".to_owned(), control]].concat());
        error.with_advice(&format!("end the virtual machine that has this socket, then: {command}"))
    }

    /// Serves until told to end, or until the server ends by itself, which is the error.
    async fn serve(
        &self,
        site: &Site,
        running: Running,
        end: &mut watch::Receiver<Option<Until>>,
    ) -> Result<Ended, Refusal> {
        let Running { disk, mut server } = running;
        tracing::info!(target: "controlpath", volume = %self.name(),
            socket = %self.spec.socket.display(), "volume is served");
        let stats = Arc::clone(&server.stats);
        tokio::select! {
            biased;
            never = self.note_guests(site, &disk, &stats) => match never {},
            _ = end.wait_for(Option::is_some) => {}
            () = server.ended() => {}
        }
        self.show(View::Leaving);
        let until = *end.borrow();
        // A signal during a take-over stops the server directly.
        let was_told = until.is_some() || server.is_stopped();
        let served = server.end().await.map_err(Refusal::from);
        if served == Ok(ServeEnd::HandedOver) {
            return Ok(Ended::HandedOver);
        }
        let closed =
            disk.close(&self.name(), until != Some(Until::Asked)).await.map_err(Refusal::from);
        if !was_told {
            if let Err(refusal) = closed {
                tracing::warn!(target: "controlpath", volume = %self.name(), error = refusal.message,
                    "volume not given back");
            }
            served?;
            return Err(Refusal::new(ErrorKind::Failure, "its server ended without being told to"));
        }
        tracing::info!(target: "controlpath", volume = %self.name(), "volume is not served any more");
        let was_ever_attached = self.known().is_some_and(|known| known.epoch.0 != 0);
        Ok(match served.and(closed) {
            Ok(IncomingEnd::GivenBack) => Ended::GivenBack,
            Ok(IncomingEnd::NeverAttached) if !was_ever_attached => Ended::GivenBack,
            // It may still be attached, for a guest that comes back to the next daemon.
            Ok(_) => Ended::NotAttached,
            Err(refusal) => Ended::Failed(refusal),
        })
    }

    /// Writes down who connects, and the attach that a migrated guest brings about.
    async fn note_guests(&self, site: &Site, disk: &Disk, stats: &VhostBlkStats) -> Infallible {
        let arrival = async { self.note_attach(site, &disk.arrived().await).await };
        let front_ends = async {
            if let Some(alone) = site.alone() {
                alone.note_front_ends(stats).await;
            }
        };
        tokio::join!(arrival, front_ends);
        std::future::pending().await
    }

    /// Shows why it is not served; told in the log once for each reason.
    fn wait_because(&self, refusal: &Refusal) {
        let reason = refusal.message.clone();
        let is_told = matches!(&*self.view(), View::Waiting { reason: told } if *told == reason);
        if !is_told {
            tracing::warn!(target: "controlpath", volume = %self.name(), reason, "volume is not served");
        }
        self.show(View::Waiting { reason });
    }

    fn show(&self, view: View) {
        *self.view() = view;
    }

    fn view(&self) -> MutexGuard<'_, View> {
        self.view.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// How it is.
    pub(super) fn listed(&self) -> Listed {
        let mut listed = Listed { volume: self.name().to_string(), ..self.spec.listed() };
        match &*self.view() {
            View::Starting => {}
            View::Leaving => listed.state = Phase::Leaving,
            View::Waiting { reason } => {
                (listed.state, listed.reason) = (Phase::Waiting, Some(reason.clone()))
            }
            View::Serving { disk, stats, since_unix_ms } => {
                listed.state = if disk.volume().is_some_and(|volume| volume.is_fenced()) {
                    Phase::Fenced
                } else {
                    Phase::Serving
                };
                (listed.connected, listed.since_unix_ms) = (stats.is_connected(), *since_unix_ms);
                listed.size_bytes = disk.size_bytes();
            }
        }
        listed
    }

    /// What it did since it was attached; nothing while it is not.
    pub(super) fn volume_stats(&self) -> Option<(VolumeStats, Arc<VhostBlkStats>)> {
        match &*self.view() {
            View::Serving { disk, stats, .. } => Some((disk.volume()?.stats(), Arc::clone(stats))),
            _ => None,
        }
    }

    /// The same for a reply.
    pub(super) fn figures(&self) -> Option<Figures> {
        let (io, front_ends) = self.volume_stats()?;
        let kind = |kind: &str, of: &OpStats| KindFigures {
            kind: kind.to_owned(),
            ios: of.ops,
            errors: of.errors,
            bytes: of.bytes,
            latency_us_log2: of.latency_us_log2.to_vec(),
        };
        Some(Figures {
            volume: self.name().to_string(),
            socket: self.spec.socket.clone(),
            connections: front_ends.connections(),
            resubmitted: front_ends.resubmitted(),
            in_flight: io.inflight,
            throttled: io.throttled,
            kinds: vec![
                kind("read", &io.read),
                kind("write", &io.write),
                kind("flush", &io.flush),
                kind("discard", &io.discard),
                kind("write_zeroes", &io.write_zeroes),
            ],
        })
    }
}
