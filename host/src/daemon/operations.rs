//! The daemon's operations: attach, detach, list, and starting or stopping all volumes.
//!
//! The control socket, `serve.rs` and `single.rs` call these operations. Invariants:
//! - An attach or detach is acknowledged only after the state file is saved, so it survives a kill.
//!   The exception is a VM that has stopped, whose volume is detached even if the save fails.
//! - Requests for one socket are serialized.
//! - A socket never gets another volume or holder while a client is connected.

use super::attachment::{Attachment, AttachmentEnd, ResumeWhen, StartReason};
use super::guests::{self, Guest};
use super::holder::OpenRequest;
use super::nvme::HostedGateway;
use super::protocol::{
    Attach, CheckRestore, ControlRefusal, Detach, DiskStats, Listed, Phase, Reply, Request, Which,
};
use super::single::SingleVolumeState;
use super::spec::{Protocol, Spec};
use super::state::{PersistentTable, SavedAttachment, SavedState};
use super::table::AttachmentTable;
use super::upgrade::InheritedSockets;
use super::users::SocketUsers;
use crate::error::{HostError, OnFile, Result};
use crate::open::{look_up_disk, resolve};
use crate::served::{ServedRecord, VolumeVersion};
use futures_util::future::{join_all, try_join_all};
use ogee_client::{Cluster, Volume};
use ogee_common::clock;
use ogee_common::name::VolumeRef;
use ogee_common::owner::DiskId;
use ogee_os::error::ErrorKind;
use ogee_proto::{MdsErrorKind, mds};
use ogee_vhost_blk::limits::VHOST_QUEUES_MAX;
use parking_lot::{Mutex, MutexGuard};
use std::collections::HashMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{OwnedMutexGuard, Semaphore, oneshot};

/// How long a listing waits for the volumes' current names.
pub(super) const NAMES_TIMEOUT: Duration = Duration::from_secs(1);
/// Concurrent attaches per `ogee daemon host`, so that startup does not flood the MDS.
pub(super) const VHOST_ATTACHES_PARALLEL: usize = 16;

/// Timeout for fencing a VM's disks: enough for elections in the copysets that a dead host led.
const FENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for confirming a VM's disks. It is short, so that requests do not pile up on a host that
/// is cut off.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);

/// How the daemon is told what to serve.
pub(crate) enum DaemonMode {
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
    Single(SingleVolumeState),
    /// On the command line, as the exports of one NBD server.
    Exports,
}

/// State shared by all of the daemon's volumes.
pub(crate) struct DaemonContext {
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
            DaemonMode::Exports => None,
        }
    }

    pub(super) fn single(&self) -> Option<&SingleVolumeState> {
        if let DaemonMode::Single(single) = &self.mode { Some(single) } else { None }
    }
}

/// Receives the result of the first attach attempt.
pub(super) type FirstAttempt = oneshot::Receiver<Result<()>>;

pub(crate) struct Daemon {
    pub(crate) context: Arc<DaemonContext>,
    pub(super) nvme: OnceLock<HostedGateway>,
    turns: Mutex<HashMap<PathBuf, Arc<tokio::sync::Mutex<()>>>>,
}

/// The lock that must be held to change what one socket serves.
type SocketTurn = OwnedMutexGuard<()>;

fn conflict(text: String) -> ControlRefusal {
    ControlRefusal::new(ErrorKind::Conflict, text)
}

/// Applies a timeout to a cluster request, which would otherwise wait forever, as a guest's IO
/// does.
async fn within<T>(
    limit: Duration,
    request: impl Future<Output = Result<T, impl fmt::Display>>,
) -> Result<T, ControlRefusal> {
    match tokio::time::timeout(limit, request).await {
        Ok(done) => done.map_err(|error| conflict(error.to_string())),
        Err(_) => Err(ControlRefusal::new(ErrorKind::Unavailable, "the cluster does not answer")),
    }
}

impl Daemon {
    pub(super) fn new(mode: DaemonMode, cluster: Cluster, store: PersistentTable) -> Arc<Self> {
        let attaches = Semaphore::new(VHOST_ATTACHES_PARALLEL);
        let context = Arc::new(DaemonContext { mode, cluster, attaches, store });
        Arc::new(Self { context, nvme: OnceLock::new(), turns: Mutex::default() })
    }

    pub(super) async fn answer(&self, request: Request) -> Reply {
        let done = match request {
            Request::Attach(attach) => {
                // Some refusals of the MDS have the placeholder `VOLUME` in their advice. Fill it
                // in, because a libvirt user never named the volume and may not know it.
                let volume = format!(" {}", attach.spec.disk.selector().path);
                self.attach(attach).await.map_err(|refusal| ControlRefusal {
                    message: refusal.message.replace(" VOLUME", &volume),
                    ..refusal
                })
            }
            Request::Detach(detach) => self.detach(detach).await,
            Request::CheckRestore(check) => self.check_restore(check).await,
            Request::Fence(vm) => self.fence(&vm).await,
            Request::Confirm(vm) => self.confirm(&vm).await,
            Request::Client => return Reply::Client(self.context.cluster.client_id()),
            Request::Resolve(name) => {
                return self
                    .resolve(&name)
                    .await
                    .map_or_else(|e| Reply::Error(e.into()), Reply::Disk);
            }
            Request::List => {
                self.learn_names().await;
                return Reply::List(self.list());
            }
            Request::ListNvme => {
                let Some(nvme) = self.nvme.get() else { return Reply::ListNvme(vec![]) };
                return Reply::ListNvme(nvme.list().await);
            }
            Request::Stats => return Reply::Stats(self.figures()),
        };
        done.map_or_else(Reply::Error, |()| Reply::Done)
    }

    /// Starts attaching the state file's volumes. Call this before serving requests. A failed
    /// attach is retried until the volume is detached.
    pub(super) fn resume(
        &self,
        state: SavedState,
        mut sockets: InheritedSockets,
    ) -> Vec<FirstAttempt> {
        let mut added = vec![];
        self.table().leftovers = state.leftovers;
        for kept in state.volumes {
            let inherited = sockets.remove(&kept.spec.socket);
            if inherited.is_none()
                && !kept.guests.is_empty()
                && kept.guests.iter().all(Guest::is_gone)
            {
                self.table().leftovers.extend(kept.leftover());
                continue;
            }
            match self.add(kept) {
                Ok(attachment) => {
                    self.table().keep(&attachment, true);
                    attachment.inherit(inherited);
                    added.push(attachment);
                }
                // Limits and conflicts were already checked when the file was read.
                Err(refusal) => {
                    tracing::error!(target: "controlpath", reason = refusal.message, "skipped a volume of the state file")
                }
            }
        }
        // Attach the volumes with waiting guests first.
        added.sort_by_cached_key(|attachment| !attachment.is_connected());
        // Start only once all are in the table, because the first attach rewrites the state file.
        added.iter().map(|attachment| self.begin(attachment, StartReason::Kept)).collect()
    }

    /// Periodically releases holders that are no longer served, and detaches the volumes of VMs
    /// that disappeared without notice. Never returns.
    pub(super) async fn miss_guests(self: Arc<Self>) {
        loop {
            if let Err(error) = self.release_leftovers(None).await {
                tracing::debug!(target: "controlpath", error = error.chain(), "failed to detach a volume; retrying");
            }
            tokio::time::sleep(guests::POLL_INTERVAL).await;
            self.context.store.catch_up().await;
            for attachment in self.attachments() {
                if let Err(refusal) = self.miss_guests_of(&attachment).await {
                    tracing::warn!(target: "controlpath", volume = %attachment.name(), error = refusal.message, "failed to detach the volume");
                }
            }
        }
    }

    async fn miss_guests_of(&self, attachment: &Arc<Attachment>) -> Result<(), ControlRefusal> {
        let turn = self.turn(&attachment.spec.socket).await;
        let guests = attachment.guests();
        if guests.is_empty() || !self.table().is_kept(attachment) {
            return Ok(());
        }
        let is_overdue = || attachment.last_needed.lock().elapsed() >= guests::IDLE_TIMEOUT;
        if !attachment.is_idle() || (is_overdue() && guests.iter().any(Guest::has_qemu)) {
            *attachment.last_needed.lock() = clock::now();
        }
        // Never detach a writable volume that is in use. A daemon that has run out of file
        // descriptors cannot inspect processes, and would consider every VM gone.
        if !attachment.spec.read_only && attachment.is_connected() {
            return Ok(());
        }
        let is_abandoned = is_overdue() && !attachment.spec.until_detached;
        self.dismiss(attachment, |guest| is_abandoned || guest.is_gone(), &turn).await
    }

    /// Removes the VMs that have stopped from an attachment. Removing the last VM also ends the
    /// attachment, unless other processes still use a read-only or NBD socket.
    async fn dismiss(
        &self,
        attachment: &Arc<Attachment>,
        has_stopped: impl Fn(&Guest) -> bool,
        _: &SocketTurn,
    ) -> Result<(), ControlRefusal> {
        let (stopped, others): (Vec<_>, _) = attachment.guests().into_iter().partition(has_stopped);
        if stopped.is_empty() {
            return Ok(());
        }
        if !others.is_empty() {
            attachment.change_guests(|all| all.retain(|guest| !stopped.contains(guest)));
            return self.save().await;
        }
        if attachment.spec.read_only || attachment.spec.protocol == Protocol::Nbd {
            attachment.settle().await;
            if attachment.is_connected() {
                return Ok(());
            }
        }
        tracing::info!(target: "controlpath", volume = %attachment.name(), "its virtual machine is gone: detaching the volume");
        // Detach even if the save fails, because a full disk must not keep the VM from starting on
        // another host. The next daemon will also find that the VM is gone.
        self.table().keep(attachment, false);
        self.context.store.save_or_warn().await;
        self.remove(attachment).await
    }

    /// Releases the leftovers of one disk, or all.
    async fn release_leftovers(&self, of: Option<DiskId>) -> Result<()> {
        let all = self.table().leftovers.clone();
        for leftover in all.into_iter().filter(|it| of.is_none_or(|disk| it.disk == disk)) {
            leftover.release(&self.context.cluster).await?;
            self.table().leftovers.retain(|other| *other != leftover);
            self.context.store.save_or_warn().await;
        }
        Ok(())
    }

    async fn turn(&self, socket: &Path) -> SocketTurn {
        let turn = {
            let mut turns = self.turns.lock();
            turns.retain(|_, turn| Arc::strong_count(turn) > 1);
            turns.entry(socket.to_owned()).or_default().clone()
        };
        turn.lock_owned().await
    }

    async fn attach(&self, mut request: Attach) -> Result<(), ControlRefusal> {
        let name = request.spec.check()?;
        if request.spec.read_only && request.owner.is_some() {
            // Offer all queues, because the next VM that shares the socket may have more CPUs.
            request.spec.queues = VHOST_QUEUES_MAX;
        }
        let turn = self.turn(&request.spec.socket).await;
        let found = look_up_disk(&self.context.cluster, request.spec.disk, &name).await?;
        let there = self.table().on_socket(&request.spec.socket);
        if let Some(there) = there {
            there.settle().await;
            if serves_already(&there, &request, &found)? {
                match request.owner.filter(|_| there.spec.read_only) {
                    Some(owner) => there.change_guests(|all| {
                        all.retain(|guest| !guest.owner.is(&owner));
                        all.push(Guest::now(owner, request.pid_file));
                    }),
                    None if there.spec.read_only => there.admit_tools(),
                    None => {}
                }
                *there.last_needed.lock() = clock::now();
                return self.save().await;
            }
            if there.spec.disk == request.spec.disk {
                // Keep the existing options, because an operator may have attached the volume by
                // hand in order to set them.
                let spec = &mut request.spec;
                spec.serial = spec.serial.take().or_else(|| there.spec.serial.clone());
                spec.socket_mode = spec.socket_mode.or(there.spec.socket_mode);
                spec.socket_group = spec.socket_group.or(there.spec.socket_group);
            }
            self.end_one(&there, &turn).await?;
        }
        let Attach { spec, steal, owner, boot, migrations, pid_file } = request;
        // Release leftovers first. After a power cut, the VM's own old attach would otherwise block
        // it for the takeover time.
        self.release_leftovers(Some(spec.disk)).await?;
        let guests = Vec::from_iter(owner.clone().map(|owner| Guest::now(owner, pid_file)));
        let attachment = self.add(SavedAttachment { guests, ..SavedAttachment::new(spec) })?;
        let attached = async {
            let request = OpenRequest { steal, owner, boot, migrations };
            self.start(&attachment, StartReason::Asked(request)).await?;
            self.table().keep(&attachment, true);
            self.save().await
        };
        let Err(error) = attached.await else { return Ok(()) };
        self.table().keep(&attachment, false);
        drop(self.remove(&attachment).await);
        Err(error)
    }

    /// The writable disks of a VM. Fails unless there are some, and all of them are attached.
    fn disks_of(&self, vm: &str) -> Result<Vec<Volume>, ControlRefusal> {
        let mut all = self.attachments();
        all.retain(|it| !it.spec.read_only && it.guests().iter().any(|guest| guest.owner.id == vm));
        let disks: Option<Vec<_>> = all.iter().map(|it| it.volume()).collect();
        let disks = disks.filter(|disks| !disks.is_empty());
        disks.ok_or_else(|| conflict("the disks of this VM are not attached here".to_owned()))
    }

    async fn fence(&self, vm: &str) -> Result<(), ControlRefusal> {
        let disks = self.disks_of(vm)?;
        within(FENCE_TIMEOUT, try_join_all(disks.iter().map(Volume::anchor))).await.map(drop)
    }

    async fn confirm(&self, vm: &str) -> Result<(), ControlRefusal> {
        let disks = self.disks_of(vm)?;
        let all = try_join_all(disks.iter().map(Volume::confirm_attach));
        within(CONFIRM_TIMEOUT, all).await.map(drop)
    }

    /// Checks whether a saved VM may be restored, so that libvirt can refuse before QEMU starts.
    /// Later, all we could do is let the disk hang.
    async fn check_restore(&self, check: CheckRestore) -> Result<(), ControlRefusal> {
        let CheckRestore { spec, boot } = check;
        let name = spec.check()?;
        let Some(record) = self.context.served_record(&spec) else { return Ok(()) };
        let found = look_up_disk(&self.context.cluster, spec.disk, &name).await?;
        let has_changed = match boot {
            // A boot epoch above the current attach epoch was lost in a metadata recovery, so it
            // counts as a change.
            Some(boot) => boot.0 != found.boot_epoch || boot.0 > found.attach_epoch,
            None => {
                record.read()?.is_some_and(|last| last.is_outdated_by(VolumeVersion::found(&found)))
                    || record.marker.try_exists().on_file("look for", &record.marker)?
            }
        };
        if has_changed {
            return Err(conflict(format!(
                "{} was rolled back, replaced or attached by another client since the machine was \
                 saved, and the saved machine's caches would damage it",
                found.path
            )));
        }
        Ok(())
    }

    /// Starts an added attachment and waits for its first attempt.
    pub(super) async fn start(
        &self,
        attachment: &Arc<Attachment>,
        begin: StartReason,
    ) -> Result<()> {
        self.begin(attachment, begin).await.unwrap_or(Err(HostError::ShuttingDown))
    }

    /// Refreshes the volumes' names from the MDS, within `NAMES_TIMEOUT`.
    async fn learn_names(&self) {
        let learn = async {
            for some in self.attachments().chunks(VHOST_ATTACHES_PARALLEL) {
                join_all(some.iter().map(|attachment| attachment.find(&self.context))).await;
            }
        };
        let _ = tokio::time::timeout(NAMES_TIMEOUT, learn).await;
    }

    async fn resolve(&self, name: &str) -> Result<DiskId> {
        let wrong = |e| ControlRefusal::new(ErrorKind::Usage, format!("volume {name:?}: {e}"));
        resolve(&self.context.cluster, &VolumeRef::parse(name).map_err(wrong)?).await
    }

    /// The disk that a name means. Returns `None` for a socket or an unknown name.
    async fn disk_of(&self, which: &Which) -> Result<Option<DiskId>> {
        let Which::Volume(name) = which else { return Ok(None) };
        match self.resolve(name).await {
            Err(e) if e.kind() == ErrorKind::Unavailable => {
                Err(HostError::NameUnresolved { why: Box::new(e) })
            }
            resolved => Ok(resolved.ok()),
        }
    }

    /// Adds a volume to the table without starting its task.
    fn add(&self, kept: SavedAttachment) -> Result<Arc<Attachment>, ControlRefusal> {
        let mut users = SocketUsers::new(&kept.users, None);
        let Spec { protocol, read_only, shared, .. } = kept.spec;
        users.is_exclusive = protocol == Protocol::Nbd && !read_only && !shared;
        let attachment = Arc::new(Attachment::new(kept, Arc::new(users))?);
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

    async fn detach(&self, Detach { of, force, owner }: Detach) -> Result<(), ControlRefusal> {
        let disk = self.disk_of(&of).await?;
        let socket = match &of {
            Which::Socket(socket) => socket.clone(),
            Which::Volume(_) => self.table().find(&of, disk)?.spec.socket.clone(),
        };
        let turn = self.turn(&socket).await;
        let found = self.table().find(&of, disk);
        if let Some(id) = owner {
            let Ok(attachment) = found else { return Ok(()) };
            return self.dismiss(&attachment, |guest| guest.owner.id == id, &turn).await;
        }
        let attachment = found?;
        if !force {
            attachment.settle().await;
            if attachment.is_connected() {
                let text = "a virtual machine is connected; stop it or unplug its disk first (with --force it loses the disk while running)";
                return Err(conflict(text.to_owned()));
            }
        }
        self.end_one(&attachment, &turn).await
    }

    /// Removes an established attachment from the state file, and then ends it. If the MDS is
    /// unreachable, the detach is retried later, by the next daemon if necessary.
    async fn end_one(
        &self,
        attachment: &Arc<Attachment>,
        _: &SocketTurn,
    ) -> Result<(), ControlRefusal> {
        self.table().keep(attachment, false);
        self.save().await.inspect_err(|_| self.table().keep(attachment, true))?;
        self.remove(attachment).await
    }

    /// Stops and detaches an attachment that the next daemon would not serve (see `table.rs`), and
    /// removes it from the table.
    async fn remove(&self, attachment: &Arc<Attachment>) -> Result<(), ControlRefusal> {
        attachment.end(ResumeWhen::Asked);
        let ended = attachment.wait_ended().await;
        if ended == AttachmentEnd::Released {
            attachment.forget_holder(&self.context).await;
        }
        self.table().remove(attachment);
        match ended {
            AttachmentEnd::Failed(refusal) => Err(refusal),
            _ => Ok(()),
        }
    }

    /// Returns the status of every volume, sorted by socket.
    pub(super) fn list(&self) -> Vec<Listed> {
        self.attachments().iter().map(|attachment| attachment.listed()).collect()
    }

    /// Returns all attachments, sorted by socket.
    pub(super) fn attachments(&self) -> Vec<Arc<Attachment>> {
        self.table().all()
    }

    fn figures(&self) -> Vec<DiskStats> {
        let exports = self.nvme.get().into_iter().flat_map(HostedGateway::figures);
        self.attachments().iter().filter_map(|it| it.figures()).chain(exports).collect()
    }

    /// Stops serving, and detaches the volumes that nobody needs. All volumes stay in the state
    /// file. Returns true if nothing is attached any more. Logs each failure and returns the first.
    pub(super) async fn end(&self) -> Result<bool> {
        let all = self.table().close();
        all.iter().for_each(|attachment| attachment.end(ResumeWhen::NextDaemon));
        let mut is_released = self.table().leftovers.is_empty();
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
        self.context.store.save_or_warn().await;
        result.map(|()| is_released)
    }

    /// Stops all further writes to the state file.
    pub(crate) fn stop_saving(&self) {
        self.context.store.stop_saving();
    }

    /// Writes the table to the state file, if there is one.
    async fn save(&self) -> Result<(), ControlRefusal> {
        self.context.store.save().await
    }

    fn table(&self) -> MutexGuard<'_, AttachmentTable> {
        self.context.store.table()
    }
}

/// Compares an attach request with the attachment that is already on its socket. Returns true if
/// the attachment satisfies the request, and false if it must be replaced. Fails if it neither
/// satisfies the request nor may be replaced.
fn serves_already(
    there: &Attachment,
    Attach { spec, steal, owner, boot, .. }: &Attach,
    found: &mds::Volume,
) -> Result<bool, ControlRefusal> {
    let Listed { volume, state, connected, .. } = there.listed();
    let socket = spec.socket.display();
    let is_nbd = spec.protocol == Protocol::Nbd;
    if state == Phase::Starting {
        let text = format!("{volume} is being attached; try again");
        return Err(ControlRefusal::new(ErrorKind::Unavailable, text));
    }
    let is_meant = there.spec.disk == spec.disk || (is_nbd && there.spec.volume == spec.volume);
    if !is_meant || (owner.is_none() && !is_nbd) {
        return Err(conflict(format!("attached already: {volume} on {socket}")));
    }
    let kind = |it: &Spec| (it.disk, it.protocol, it.read_only, it.shared);
    let is_current = kind(&there.spec) == kind(spec)
        && match there.volume() {
            None => state == Phase::Incoming && connected && !steal,
            Some(_) if spec.disk.snapshot.is_some() => true,
            Some(volume) if spec.read_only => volume.attach_info().lineage == found.lineage,
            // The guest has migrated away but has not written at its destination yet, so our attach
            // is not fenced, although it is obsolete.
            Some(_) if found.migration.is_some() && !connected => false,
            Some(volume) => {
                let attached = VolumeVersion::attached(volume.attach_info());
                !volume.is_fenced() && !attached.is_outdated_by(VolumeVersion::found(found))
            }
        };
    let guests = there.guests();
    let is_asker = |guest: &Guest| owner.as_ref().is_some_and(|owner| guest.owner.is(owner));
    let is_enough = match owner {
        _ if spec.read_only => is_nbd || connected || there.spec.queues >= spec.queues,
        None => connected || guests.is_empty(),
        // Keep the same VM's attachment even if nothing is connected, because the process that
        // requested it earlier may be about to connect.
        Some(_) if spec.until_detached && there.spec.until_detached => guests.iter().any(is_asker),
        // Reuse the attachment only for a running VM that repeats its request. A VM that starts
        // gets a new holder.
        Some(_) => {
            let runs = connected && guests.iter().any(|it| is_asker(it) && !it.is_gone());
            runs && is_nbd && boot.is_none()
        }
    };
    if is_current && is_enough {
        return Ok(true);
    }
    if let Some(other) = guests.iter().find(|it| owner.is_some() && !is_asker(it) && !it.is_gone())
    {
        let other = &other.owner;
        return Err(conflict(format!("{volume} is the disk of {other}; use a clone of it"))
            .because(MdsErrorKind::InUse));
    }
    if connected {
        let text = format!("a process still uses {volume} on {socket}; see: ogee volume attached");
        return Err(conflict(text));
    }
    Ok(false)
}

impl fmt::Debug for Daemon {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Daemon")
    }
}
