//! The daemon's operations: attach, detach, list, and starting or stopping all volumes.
//!
//! The control socket, `serve.rs` and `single.rs` call them. Invariants: an attach or detach is
//! acknowledged only after the state file is saved, so it survives a kill; no lock is held across
//! an await.

use super::attachment::{Attachment, AttachmentEnd, ResumeWhen, StartReason};
use super::guests::{self, Guest};
use super::known::AttachHistory;
use super::protocol::{
    Attach, ControlRefusal, Detach, DiskStats, Listed, Phase, Reply, Request, Which,
};
use super::running::SocketStats;
use super::single::SingleVolumeState;
use super::spec::{Protocol, Spec};
use super::state::{PersistentTable, SavedAttachment};
use super::table::AttachmentTable;
use crate::error::{HostError, OnFile, Result};
use crate::open::{look_up, look_up_known, open_same};
use crate::served::{ServedRecord, VolumeVersion};
use crate::volume_metrics::fill_by_volume;
use ogee_client::{Cluster, OpenMode};
use ogee_common::clock::{self, Instant};
use ogee_common::id::VolumeId;
use ogee_common::name::VolumeRef;
use ogee_metrics::Page;
use ogee_os::error::ErrorKind;
use ogee_proto::mds;
use parking_lot::MutexGuard;
use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::{Semaphore, oneshot};

/// Concurrent attaches per `ogee host serve`, so that startup does not flood the MDS.
const VHOST_ATTACHES_PARALLEL: usize = 16;

/// How the daemon is told what to serve.
pub(super) enum DaemonMode {
    /// Through a control socket.
    Control {
        /// An absolute path, for the commands that error messages suggest.
        path: PathBuf,
        /// Default permission bits for volume sockets.
        socket_mode: Option<u32>,
        /// Default group for volume sockets.
        socket_group: Option<u32>,
        /// A folder for each socket's [`ServedRecord`] that survives a reboot, as saved VMs do.
        records: Option<PathBuf>,
    },
    /// On the command line, with a single volume.
    Single(Arc<SingleVolumeState>),
}

/// State shared by all of the daemon's volumes.
pub(super) struct DaemonContext {
    pub(super) mode: DaemonMode,
    pub(super) cluster: Cluster,
    /// Limits concurrent attaches.
    pub(super) attaches: Semaphore,
    pub(super) store: PersistentTable,
}

impl DaemonContext {
    pub(super) fn served_record(&self, spec: &Spec) -> Option<ServedRecord> {
        match &self.mode {
            DaemonMode::Control { records, .. } => spec.served_record(records.as_deref()),
            DaemonMode::Single(_) => spec.served_record(None),
        }
    }

    pub(super) fn single(&self) -> Option<&SingleVolumeState> {
        if let DaemonMode::Single(single) = &self.mode { Some(single) } else { None }
    }
}

/// Receives the result of the first attach attempt.
pub(super) type FirstAttempt = oneshot::Receiver<Result<()>>;

pub(super) struct Daemon {
    context: Arc<DaemonContext>,
}

impl Daemon {
    pub(super) fn new(mode: DaemonMode, cluster: Cluster, store: PersistentTable) -> Arc<Self> {
        let attaches = Semaphore::new(VHOST_ATTACHES_PARALLEL);
        Arc::new(Self { context: Arc::new(DaemonContext { mode, cluster, attaches, store }) })
    }

    pub(super) async fn answer(&self, request: Request) -> Reply {
        let done = match request {
            Request::Attach(attach) => self.attach(attach).await,
            Request::Detach(detach) => self.detach(detach).await,
            Request::CheckRestore(spec) => self.check_restore(&spec).await,
            Request::List => return Reply::List(self.list()),
            Request::Stats => return Reply::Stats(self.figures()),
        };
        done.map_or_else(Reply::Error, |()| Reply::Done)
    }

    /// Starts attaching the state file's volumes. Call this before serving requests. A failed
    /// attach is retried until the volume is detached.
    pub(super) fn resume(&self, volumes: Vec<SavedAttachment>) -> Vec<FirstAttempt> {
        let mut added = vec![];
        let (gone, volumes): (Vec<_>, Vec<_>) =
            volumes.into_iter().partition(|kept| kept.guest.as_ref().is_some_and(Guest::is_gone));
        for kept in gone {
            self.table().leave(kept.clone());
            drop(tokio::spawn(guests::release(Arc::clone(&self.context), kept)));
        }
        for kept in volumes {
            match self.add(kept) {
                Ok(attachment) => {
                    self.table().keep(&attachment, true);
                    added.push(attachment);
                }
                // Limits and conflicts were already checked when the file was read.
                Err(refusal) => {
                    tracing::error!(target: "controlpath", reason = refusal.message, "skipped a volume of the state file")
                }
            }
        }
        // Start only once all are in the table, because the first attach rewrites the state file.
        added.iter().map(|attachment| self.begin(attachment, StartReason::Kept)).collect()
    }

    /// Detaches the volumes of VMs that disappeared without notice. Never returns.
    pub(super) async fn miss_guests(self: Arc<Self>) {
        let mut idle: HashMap<PathBuf, Instant> = HashMap::new();
        loop {
            tokio::time::sleep(guests::POLL_INTERVAL).await;
            let mut all = self.attachments();
            all.retain(|one| one.guest().is_some() && one.is_idle());
            idle.retain(|socket, _| all.iter().any(|one| one.spec.socket == *socket));
            for attachment in all {
                let since = *idle.entry(attachment.spec.socket.clone()).or_insert_with(clock::now);
                // Check again under the table lock: the VM may be restarting right now.
                let is_gone = |one: &Attachment| {
                    one.is_idle() && since.max(one.guest_since()).elapsed() >= guests::IDLE_TIMEOUT
                };
                if !self.let_go(&attachment, is_gone) {
                    continue;
                }
                tracing::info!(target: "controlpath", volume = %attachment.name(), "its virtual machine is gone: detaching the volume");
                if let Err(refusal) = self.end_one(&attachment).await {
                    tracing::warn!(target: "controlpath", volume = %attachment.name(), error = refusal.message, "failed to detach the volume");
                }
            }
        }
    }

    /// Tries to reuse a socket's existing attachment for a starting VM. If the attachment is an
    /// unsuitable leftover, detaches it and returns false.
    async fn adopt(
        &self,
        attachment: &Arc<Attachment>,
        spec: &Spec,
        guest: &Guest,
        volume_id: VolumeId,
    ) -> Result<bool, ControlRefusal> {
        let listed = attachment.listed();
        let owner = attachment.guest();
        let volume = &listed.volume;
        let conflict = |text: String| ControlRefusal::new(ErrorKind::Conflict, text);
        if let Some(Guest { domain, .. }) = owner.as_ref().filter(|o| o.domain != guest.domain) {
            let text =
                format!("{volume} is the disk of the virtual machine {domain}; stop that first");
            return Err(conflict(text));
        }
        let is_it = attachment.known().volume_id == volume_id
            && listed.protocol == spec.protocol
            && matches!(listed.state, Phase::Serving | Phase::Refused);
        // An incoming volume is not attached yet. It is requested a second time when its VM is
        // prepared.
        if is_it
            && (attachment.spec.incoming || !spec.incoming)
            && (owner.is_some() || !listed.connected)
        {
            {
                let table = self.table();
                if !table.is_kept(attachment) {
                    let text = format!("{volume} is being attached or detached; try again");
                    return Err(conflict(text));
                }
                attachment.is_for(Some(guest.clone()));
            }
            self.save().await?;
            return Ok(true);
        }
        if !self.let_go(attachment, |one| !one.is_connected()) {
            return Err(conflict(format!("a running virtual machine uses {volume}")));
        }
        self.end_one(attachment).await.map(|()| false)
    }

    /// Makes the attach of an NBD export safe to repeat. Returns true if `there` is what was asked
    /// for. Detaches it if it is outdated, but never under a client: that would reconnect to the
    /// next export with its old caches.
    async fn reuse_export(
        &self,
        there: &Arc<Attachment>,
        spec: &Spec,
        guest: Option<Guest>,
        found: &mds::Volume,
        steal: bool,
    ) -> Result<bool, ControlRefusal> {
        there.clients.settle().await;
        let name = spec.name()?;
        let listed = there.listed();
        let is_it = listed.volume_id == found.id && there.name().snapshot == name.snapshot;
        if listed.protocol != Protocol::Nbd || !(is_it || there.spec.volume == name.to_string()) {
            return Ok(false);
        }
        // NBD takes any number of clients, but two machines must not write one disk.
        let owner = there.guest();
        let is_taken = listed.connected || owner.is_some();
        if is_taken && !spec.read_only && guest.is_some() && guest != owner {
            let text = format!("another virtual machine or process uses {name}; stop that first");
            return Err(ControlRefusal::new(ErrorKind::Conflict, text));
        }
        let is_current = match there.volume() {
            _ if !is_it || listed.read_only != spec.read_only => false,
            None => listed.state == Phase::Incoming && listed.connected && !steal,
            // The name of a snapshot may have passed to a new one.
            Some(volume) if spec.read_only => {
                let id = VolumeId(found.id);
                let now = open_same(&self.context.cluster, &name, OpenMode::ReadOnly, id).await?;
                now.positions().first() == volume.positions().first()
            }
            Some(volume) => {
                !volume.is_fenced()
                    && !VolumeVersion::attached(&volume).is_outdated_by(VolumeVersion::found(found))
            }
        };
        {
            let table = self.table();
            if !table.is_kept(there) || listed.state == Phase::Starting {
                let text = format!("{name} is being attached or detached; try again");
                return Err(ControlRefusal::new(ErrorKind::Unavailable, text));
            }
            if is_current {
                there.is_for(guest.or(owner.filter(|_| listed.connected)));
            }
        }
        if is_current {
            return self.save().await.map(|()| true);
        }
        if !self.let_go(there, |one| !one.is_connected()) {
            let text = format!(
                "a process still uses an earlier export on {}; see: ogee host ls",
                spec.socket.display()
            );
            return Err(ControlRefusal::new(ErrorKind::Conflict, text));
        }
        self.end_one(there).await.map(|()| false)
    }

    async fn attach(&self, Attach { spec, steal, guest }: Attach) -> Result<(), ControlRefusal> {
        let name = spec.check()?;
        let guest = guest.map(Guest::now);
        // Check for conflicts by id. The volume may be attached here under an old name, and a
        // second attach would take it from that guest.
        let found = look_up(&self.context.cluster, &name).await?;
        let known = AttachHistory::unattached(VolumeId(found.id));
        let there = self.table().on_socket(&spec.socket);
        let is_done = match (there, spec.protocol, &guest) {
            (Some(there), Protocol::Nbd, _) => {
                self.reuse_export(&there, &spec, guest.clone(), &found, steal).await?
            }
            (Some(there), _, Some(guest)) => {
                self.adopt(&there, &spec, guest, known.volume_id).await?
            }
            _ => false,
        };
        if is_done {
            return Ok(());
        }
        self.learn_who_had_the_name(&name, known.volume_id).await;
        if steal {
            // Do not steal a volume if we cannot save the state, for example on a full disk.
            self.save().await?;
        }
        let attachment =
            self.add(SavedAttachment { spec, attach: known, guest, clients: vec![] })?;
        self.start(&attachment, StartReason::Asked { steal }).await?;
        self.table().keep(&attachment, true);
        let Err(error) = self.save().await else { return Ok(()) };
        // Undo the attach, because the next daemon would not know about it.
        self.table().keep(&attachment, false);
        attachment.end(ResumeWhen::Asked);
        attachment.wait_ended().await;
        self.table().remove(&attachment);
        self.context.store.save_or_warn().await;
        Err(error)
    }

    /// Lets libvirt refuse a restore before QEMU starts. Later, we could only let the disk hang.
    async fn check_restore(&self, spec: &Spec) -> Result<(), ControlRefusal> {
        let name = spec.check()?;
        let Some(record) = self.context.served_record(spec) else { return Ok(()) };
        let now = VolumeVersion::found(&look_up(&self.context.cluster, &name).await?);
        if record.read()?.is_some_and(|last| last.is_outdated_by(now))
            || record.marker.try_exists().on_file("look for", &record.marker)?
        {
            let text = format!(
                "{name} was rolled back, replaced or attached by another client since the machine \
                 ran here, and the saved machine's caches would damage it"
            );
            return Err(ControlRefusal::new(ErrorKind::Conflict, text));
        }
        Ok(())
    }

    /// Serves the volume of a daemon without a control socket.
    pub(super) async fn start_only(
        &self,
        attachment: &Arc<Attachment>,
        begin: StartReason,
    ) -> Result<()> {
        self.table().add(attachment)?;
        self.table().keep(attachment, true);
        self.start(attachment, begin).await
    }

    /// Starts an added attachment and waits for its first attempt. Removes it on failure.
    async fn start(&self, attachment: &Arc<Attachment>, begin: StartReason) -> Result<()> {
        let ending = |_| Err(HostError::ShuttingDown);
        let started = self.begin(attachment, begin).await.unwrap_or_else(ending);
        if started.is_err() {
            // Let the task release whatever it opened first.
            attachment.wait_ended().await;
            self.table().remove(attachment);
        }
        started
    }

    /// Refreshes the names of attachments still listed as `name`, which now belongs to `has_it`.
    async fn learn_who_had_the_name(&self, name: &VolumeRef, has_it: VolumeId) {
        for attachment in self.attachments() {
            let before = attachment.known();
            if before.volume_id == has_it || attachment.name().path != name.path {
                continue;
            }
            if let Ok(found) = look_up_known(&self.context.cluster, name, before.volume_id).await {
                attachment.is_called(&found.path);
            }
        }
    }

    /// Resolves a volume name to its id. Returns `None` for a socket or an unknown name.
    async fn number(&self, which: &Which) -> Result<Option<VolumeId>, ControlRefusal> {
        let Which::Volume(text) = which else { return Ok(None) };
        let Ok(name) = VolumeRef::parse(text) else { return Ok(None) };
        match look_up(&self.context.cluster, &name).await {
            Ok(found) => Ok(Some(VolumeId(found.id))),
            Err(e) if e.kind() == ErrorKind::Unavailable => {
                Err(HostError::NameUnresolved { why: Box::new(e) }.into())
            }
            Err(_) => Ok(None),
        }
    }

    /// Adds a volume to the table without starting its task.
    fn add(&self, mut kept: SavedAttachment) -> Result<Arc<Attachment>, ControlRefusal> {
        let name = kept.spec.check()?;
        kept.spec.volume = name.to_string();
        let attachment = Arc::new(Attachment::new(kept, name));
        self.table().add(&attachment)?;
        Ok(attachment)
    }

    /// Spawns the task of an added attachment.
    fn begin(&self, attachment: &Arc<Attachment>, begin: StartReason) -> FirstAttempt {
        let (first, outcome) = oneshot::channel();
        // `wait_ended` replaces the join handle. It also reports a panic.
        drop(tokio::spawn(Arc::clone(attachment).keep(Arc::clone(&self.context), begin, first)));
        outcome
    }

    async fn detach(&self, Detach { of, force, guest }: Detach) -> Result<(), ControlRefusal> {
        if let (Some(guest), Which::Socket(socket)) = (&guest, &of) {
            let is_its = |one: &Arc<Attachment>| one.guest().is_some_and(|o| o.domain == *guest);
            let there = self.table().on_socket(socket).filter(is_its);
            if let Some(there) = &there {
                there.clients.settle().await;
            }
            // The stopped VM's vhost-user connection may not be closed yet. But other VMs may read
            // the same NBD socket.
            let is_free =
                |one: &Attachment| one.spec.protocol != Protocol::Nbd || !one.is_connected();
            return match there.filter(|there| self.let_go(there, is_free)) {
                Some(there) => self.end_one(&there).await,
                None => Ok(()),
            };
        }
        let number = self.number(&of).await?;
        let found = self.table().find(&of, number)?;
        found.clients.settle().await;
        let attachment = {
            let mut table = self.table();
            let attachment = table.find(&of, number)?;
            if attachment.is_connected() && !force {
                let text = "a virtual machine is connected; stop it or unplug its disk first (with --force it loses the disk while running)";
                return Err(ControlRefusal::new(ErrorKind::Conflict, text));
            }
            table.keep(&attachment, false);
            attachment
        };
        self.end_one(&attachment).await
    }

    /// Marks the attachment as no longer kept if `may` holds under the table lock. Returns false if
    /// it does not hold, or if another task is already ending the attachment.
    fn let_go(&self, attachment: &Arc<Attachment>, may: impl FnOnce(&Attachment) -> bool) -> bool {
        let mut table = self.table();
        let goes = table.is_kept(attachment) && may(attachment);
        if goes {
            table.keep(attachment, false);
        }
        goes
    }

    /// Ends an attachment that is no longer kept. If the MDS is unreachable, the detach is retried
    /// later, by the next daemon if necessary.
    async fn end_one(&self, attachment: &Arc<Attachment>) -> Result<(), ControlRefusal> {
        let left = SavedAttachment { guest: Some(Guest::ended()), ..attachment.kept() };
        self.table().leave(left.clone());
        if let Err(error) = self.save().await {
            let mut table = self.table();
            table.forget(&left);
            table.keep(attachment, true);
            return Err(error);
        }
        attachment.end(ResumeWhen::Asked);
        let ended = attachment.wait_ended().await;
        self.table().remove(attachment);
        if ended == AttachmentEnd::Released || left.attach.epoch.0 == 0 {
            self.context.store.forget(&left).await;
        } else {
            drop(tokio::spawn(guests::release(Arc::clone(&self.context), left)));
        }
        if let AttachmentEnd::Failed(refusal) = ended { Err(refusal) } else { Ok(()) }
    }

    /// Returns the status of every volume, sorted by socket.
    pub(super) fn list(&self) -> Vec<Listed> {
        self.attachments().iter().map(|attachment| attachment.listed()).collect()
    }

    /// Returns all attachments, sorted by socket.
    fn attachments(&self) -> Vec<Arc<Attachment>> {
        self.table().all()
    }

    fn figures(&self) -> Vec<DiskStats> {
        self.attachments().iter().filter_map(|attachment| attachment.figures()).collect()
    }

    /// Detaches all volumes concurrently but keeps them in the state file. Returns true if the MDS
    /// confirmed every detach. Logs each failure and returns the first.
    pub(super) async fn end(&self) -> Result<bool> {
        let all = self.table().close();
        all.iter().for_each(|attachment| attachment.end(ResumeWhen::NextDaemon));
        let mut is_released = !self.table().has_left();
        let mut result = Ok(());
        for attachment in all {
            let ended = attachment.wait_ended().await;
            is_released &= ended == AttachmentEnd::Released;
            if let AttachmentEnd::Failed(refusal) = ended {
                let volume = attachment.name();
                tracing::warn!(target: "controlpath", %volume, error = refusal.message, "volume may still be attached");
                result =
                    result.and(Err(HostError::End { name: volume, why: Box::new(refusal.into()) }));
            }
        }
        result.map(|()| is_released)
    }

    /// Writes the table to the state file, if there is one.
    async fn save(&self) -> Result<(), ControlRefusal> {
        self.context.store.save().await
    }

    fn table(&self) -> MutexGuard<'_, AttachmentTable> {
        self.context.store.table()
    }
}

/// The daemon's `/metrics`, labeled by `volume`.
///
/// Invariant: this only reads counters and does not affect the IO path. Attachments with the same
/// name are summed. A reattached volume restarts at 0, which Prometheus treats as a counter reset.
impl ogee_metrics::MetricSource for Daemon {
    fn fill(&self, page: &mut Page<'_>) -> fmt::Result {
        use Phase::{Fenced, Incoming, Leaving, Refused, Serving, Starting, Waiting};
        let mut phases = vec![];
        let mut volumes = vec![];
        let mut front_ends: BTreeMap<String, Vec<SocketStats>> = BTreeMap::new();
        for attachment in self.attachments() {
            let listed = attachment.listed();
            phases.push(listed.state);
            if let Some((io, stats)) = attachment.volume_stats() {
                front_ends.entry(listed.volume.clone()).or_default().push(stats);
                volumes.push((listed.volume, io));
            }
        }
        let count = |phase: Phase| phases.iter().filter(|of| **of == phase).count() as u64;
        let by_phase = [Starting, Serving, Incoming, Refused, Fenced, Waiting, Leaving]
            .map(|p| (p.word(), count(p)));
        page.gauges("vhost_volumes", "Volumes of this daemon", "state", by_phase)?;
        let each = |value: fn(&SocketStats) -> u64| {
            let sum = move |all: &[SocketStats]| all.iter().map(value).sum::<u64>();
            front_ends.iter().map(move |(volume, all)| (volume.as_str(), sum(all)))
        };
        let meaning = "Front ends that are connected";
        page.gauges("vhost_front_ends", meaning, "volume", each(SocketStats::connections_open))?;
        let meaning = "Front ends that connected";
        page.counters("vhost_connections", meaning, "volume", each(SocketStats::connections))?;
        let meaning = "Requests that a dead daemon left in flight and that were run again";
        page.counters("vhost_resubmitted_requests", meaning, "volume", each(|s| s.resubmitted()))?;
        fill_by_volume(&volumes, page)
    }
}

impl fmt::Debug for Daemon {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Daemon")
    }
}
