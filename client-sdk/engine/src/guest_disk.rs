//! The device behind every socket of the host's daemon: a volume whose attach may come later.
//!
//! The destination of a live migration begins as *incoming*. It opens the volume read-only, which
//! does not disturb the source, and later uses the same connections for writing.
//!
//! ```text
//!             a migrated guest runs; a guest waits for a source that is gone;
//!             the source has detached, and a hypervisor is here
//!   Incoming ───────────────────────────────────────────────────► Attached
//!      ├── the migration's record is gone ──────────────────────► Refused
//!      └── `leave` ─────────────────────────────────────────────► Left
//! ```
//!
//! Invariants (`docs/internals/ownership.md`, ADRs 0013 and 0030):
//! - The device never opens or steals a volume. It only asks for the attach that the MDS has
//!   reserved for its holder. A request is therefore safe to repeat or cancel, and a fenced disk
//!   stays fenced.
//! - No write is sent before the grant, so the fence (`attachment/fence.rs`) covers all writes.
//! - No fence covers a read of an incoming disk, so after each read the MDS confirms that the
//!   migration record still exists.
//! - An attached disk returns the volume's own futures, and takes no lock.

use crate::attachment::types::{AttachOptions, OpenError, OpenResult};
use crate::block_device::{
    Arrival, BlockDevice, DeviceInfo, Extent, IoErrorKind, IoFuture, IoResult, ReadData,
    SnapshotPosition,
};
use crate::control::AbortOnDrop;
use crate::limits::{RETRY_BACKOFF_MAX, RETRY_BACKOFF_MIN};
use crate::stats::IoKind;
use crate::volume::Volume;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use ogee_common::backoff::Backoff;
use ogee_proto::mds::{FindVolumeRequest, HolderRequest, MigrationState};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;

/// How often a destination asks whether its source has detached.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The event that tells a migration's destination that the guest now runs here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TakeOverAt {
    /// [`BlockDevice::guest_starts`] with [`Arrival::Migrated`]. All IO waits for the attach. Any
    /// other guest may have been started by mistake, so it waits until the source has detached or
    /// is gone.
    GuestStart,
    /// The first write, for NBD. Until then, reads see what the source writes.
    FirstWrite,
}

#[derive(Debug)]
enum IncomingEnd {
    Attached(Volume),
    Refused,
    Left,
}

#[derive(Debug, Default)]
struct IncomingState {
    end: Option<IncomingEnd>,
    /// How the current guest arrived, if there is one. Its IO waits for the attach.
    guest: Option<Arrival>,
    /// Whether a take-over request is in flight, which the MDS may grant at any moment.
    is_asking: bool,
}

impl IncomingState {
    fn has_migrated_guest(&self) -> bool {
        self.guest == Some(Arrival::Migrated)
    }
}

#[derive(Debug)]
struct Incoming {
    reader: Volume,
    options: AttachOptions,
    take_over_at: TakeOverAt,
    state: watch::Sender<IncomingState>,
}

/// A volume as a guest's disk. An open [`Volume`] converts into a disk that is already attached.
/// Clones share the attach; [`BlockDevice::for_thread`] creates a handle for another thread.
#[derive(Debug, Clone)]
pub struct GuestDisk {
    /// The read-only attach if `incoming` is set, and otherwise the disk's only attach.
    first: Volume,
    incoming: Option<Arc<Incoming>>,
    /// The task that follows the migration. It is aborted when the last handle is dropped.
    task: Arc<OnceLock<AbortOnDrop<()>>>,
    /// This thread's handle of the later attach, created on first use.
    granted: OnceLock<Volume>,
}

impl From<Volume> for GuestDisk {
    fn from(first: Volume) -> Self {
        Self { first, incoming: None, task: Arc::default(), granted: OnceLock::new() }
    }
}

impl GuestDisk {
    /// Creates an incoming, writable disk from a volume that is open read-only, and loads its
    /// layout. No write attach is requested from the MDS until [`Self::follow_migration`] is
    /// called.
    pub fn incoming(
        reader: Volume,
        options: AttachOptions,
        take_over_at: TakeOverAt,
    ) -> BoxFuture<'static, Self> {
        Box::pin(async move {
            reader.load_layout().await;
            let state = watch::Sender::default();
            let incoming = Incoming { reader: reader.clone(), options, take_over_at, state };
            Self { incoming: Some(Arc::new(incoming)), ..reader.into() }
        })
    }

    /// Starts a task that keeps the migration record of [`Volume::begin_migration`] alive, and
    /// takes over the volume once the guest runs here or the source has ended. `is_used` says
    /// whether a hypervisor has the disk open; it must not block. Does nothing unless the disk is
    /// incoming.
    pub fn follow_migration(&self, is_used: Box<dyn Fn() -> bool + Send + Sync>) {
        let Some(incoming) = self.waiting() else { return };
        self.spawn(async move {
            let name = &incoming.reader.attach_info().name;
            let taken = tokio::select! {
                biased;
                () = incoming.until(|state| state.end.is_some()) => return,
                taken = incoming.take_over(&*is_used) => taken,
            };
            match taken {
                Ok(volume) => {
                    tracing::info!(target: "controlpath", volume = %name,
                        "the guest has migrated here: volume attached");
                    incoming.end(IncomingEnd::Attached(volume.clone()));
                    incoming.forward_sizes(&volume).await;
                }
                Err(error) => {
                    let error = &error as &dyn std::error::Error;
                    tracing::warn!(target: "controlpath", volume = %name, error,
                        "the volume can no longer migrate here, so its IO fails");
                    incoming.end(IncomingEnd::Refused);
                }
            }
        });
    }

    /// The attach with which the disk began. It is read-only if the disk began as incoming.
    pub fn first_attach(&self) -> &Volume {
        &self.first
    }

    /// The attached volume. `None` if the disk is still incoming or never got its attach.
    pub fn attached(&self) -> Option<Volume> {
        let Some(incoming) = &self.incoming else { return Some(self.first.clone()) };
        match &incoming.state.borrow().end {
            Some(IncomingEnd::Attached(volume)) => Some(volume.clone()),
            _ => None,
        }
    }

    /// Like [`Self::attached`], but waits for the disk to stop being incoming.
    pub async fn decided(&self) -> Option<Volume> {
        if let Some(incoming) = &self.incoming {
            incoming.until(|state| state.end.is_some()).await;
        }
        self.attached()
    }

    /// Whether all IO fails, because the holder has lost the volume or its right to it.
    pub fn is_fenced(&self) -> bool {
        self.in_state(|state| matches!(state.end, Some(IncomingEnd::Refused)))
            || self.attached().is_some_and(|volume| volume.is_fenced())
    }

    /// Whether a guest has started here that must wait for the source to detach.
    pub fn waits_for_source(&self) -> bool {
        self.in_state(|it| it.end.is_none() && it.guest.is_some() && !it.has_migrated_guest())
    }

    fn in_state(&self, holds: impl FnOnce(&IncomingState) -> bool) -> bool {
        self.incoming.as_ref().is_some_and(|incoming| holds(&incoming.state.borrow()))
    }

    fn waiting(&self) -> Option<Arc<Incoming>> {
        self.incoming.clone().filter(|incoming| incoming.state.borrow().end.is_none())
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.task.get_or_init(|| AbortOnDrop(self.first.at().cluster.control().spawn(task)));
    }

    fn set_guest(&self, guest: Option<Arrival>) {
        if let Some(incoming) = &self.incoming {
            incoming.state.send_modify(|state| state.guest = guest);
        }
    }

    /// Runs `io` on the attach that must serve it.
    fn route<'a, T: Send + 'a>(
        &'a self,
        kind: IoKind,
        offset: u64,
        len: u64,
        io: impl FnOnce(&'a Volume) -> IoFuture<'a, T> + Send + 'a,
    ) -> IoFuture<'a, T> {
        match (&self.incoming, self.granted.get()) {
            (None, _) => io(&self.first),
            (_, Some(volume)) => io(volume),
            (Some(incoming), None) => Box::pin(async move {
                let volume = self.admit(incoming, kind, offset, len).await?;
                let done = io(volume).await?;
                if volume.at().is_read_only() && matches!(kind, IoKind::Read) {
                    let confirmed = volume.at().with_io_timeout(async {
                        match incoming.migration_state().await {
                            MigrationState::Over => Err(IoErrorKind::Fenced.into()),
                            _ => Ok(()),
                        }
                    });
                    confirmed.await.map_err(|it| it.during(kind.as_str(), offset, len))?;
                }
                Ok(done)
            }),
        }
    }

    /// Lets an IO wait for the attach, up to the IO timeout or until its guest has left.
    async fn admit(
        &self,
        incoming: &Incoming,
        kind: IoKind,
        offset: u64,
        len: u64,
    ) -> IoResult<&Volume> {
        if incoming.take_over_at == TakeOverAt::FirstWrite && self.waiting().is_some() {
            if matches!(kind, IoKind::Read | IoKind::Flush) {
                return Ok(&self.first);
            }
            self.set_guest(Some(Arrival::Migrated));
        }
        let admitted = self.first.at().with_io_timeout(async {
            incoming.until(|state| state.end.is_some() || state.guest.is_none()).await;
            match &incoming.state.borrow().end {
                Some(IncomingEnd::Attached(volume)) => {
                    Ok(self.granted.get_or_init(|| self.first.with_attach_of(volume)))
                }
                Some(IncomingEnd::Refused) => Err(IoErrorKind::Fenced.into()),
                Some(IncomingEnd::Left) | None => Err(IoErrorKind::Closed.into()),
            }
        });
        admitted.await.map_err(|failure| failure.during(kind.as_str(), offset, len))
    }
}

impl Incoming {
    async fn until(&self, holds: fn(&IncomingState) -> bool) {
        // This cannot fail, because `self` owns the channel's sender.
        let _ = self.state.subscribe().wait_for(holds).await;
    }

    /// Ends the incoming state. Only the first call has an effect.
    fn end(&self, end: IncomingEnd) {
        self.state.send_modify(|state| {
            state.end.get_or_insert(end);
        });
    }

    async fn take_over(&self, is_used: &(dyn Fn() -> bool + Sync)) -> OpenResult<Volume> {
        loop {
            let is_for_guest = tokio::select! {
                biased;
                () = self.until(IncomingState::has_migrated_guest) => true,
                () = self.source_ended(is_used) => false,
            };
            self.state.send_modify(|state| state.is_asking = true);
            // Cancel the request if the guest dies first, so that the source can continue. If the
            // MDS has granted it anyway, the next check of the migration state shows that.
            tokio::select! {
                biased;
                () = self.until(|state| !state.has_migrated_guest()), if is_for_guest => {}
                taken = self.attach() => return taken,
            }
            self.state.send_modify(|state| state.is_asking = false);
        }
    }

    /// Waits until the take-over should be tried without a migrated guest: the source has detached
    /// and a hypervisor is here, a guest waits for a source that is gone, or the migration record
    /// is taken over or gone.
    async fn source_ended(&self, is_used: &(dyn Fn() -> bool + Sync)) {
        loop {
            match self.migration_state().await {
                MigrationState::TakenOver | MigrationState::Over => return,
                MigrationState::SourceDetached if is_used() => return,
                _ if self.waits_in_vain().await => return,
                _ => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Whether a guest here is waiting for the migration's source to detach, although the source
    /// has been silent for so long that the MDS considers it gone.
    async fn waits_in_vain(&self) -> bool {
        let at = self.reader.at();
        let request = FindVolumeRequest { volume: at.info.volume.0, even_if_deleted: false };
        let has_guest = || self.state.borrow().guest.is_some();
        has_guest()
            && at.cluster.mds.find_volume(request).await.is_ok_and(|found| found.client_gone)
            && has_guest()
    }

    /// Asks the MDS for the state of the migration, retrying until it answers.
    async fn migration_state(&self) -> MigrationState {
        let at = self.reader.at();
        let holder = self.options.holder.map_or(at.cluster.client, Into::into);
        let request = HolderRequest { volume: at.info.volume.0, holder };
        loop {
            match at.cluster.mds.check_migration(request).await {
                Ok(reply) => return reply.state(),
                Err(error) => tracing::debug!(target: "controlpath", %error, "check a migration"),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Takes over the volume, retrying until the MDS answers.
    async fn attach(&self) -> OpenResult<Volume> {
        let at = self.reader.at();
        let name = &at.info.name;
        let mut backoff = Backoff::new(RETRY_BACKOFF_MIN, RETRY_BACKOFF_MAX);
        let volume = loop {
            match self.reader.take_over(&self.options).await {
                Err(OpenError::Attach { source, .. }) if source.kind.passes() => {
                    tracing::warn!(target: "controlpath", volume = %name, error = %source,
                        "a guest waits for its volume, and the MDS does not answer");
                }
                opened => break opened?,
            }
            backoff.wait().await;
        };
        if volume.attach_info().layer != at.info.layer {
            return Err(OpenError::BadGrant { volume: name.to_string(), field: "layer" });
        }
        volume.at().layout.learn_from(&at.layout);
        at.grow(volume.info().size_bytes);
        Ok(volume)
    }

    /// Copies size changes of `volume` to the read-only attach, which front ends keep watching.
    async fn forward_sizes(&self, volume: &Volume) {
        let mut sizes = volume.resized();
        sizes.mark_changed();
        while sizes.changed().await.is_ok() {
            self.reader.at().grow(*sizes.borrow_and_update());
        }
    }
}

impl BlockDevice for GuestDisk {
    fn info(&self) -> DeviceInfo {
        let info = self.first.info();
        DeviceInfo { read_only: info.read_only && self.incoming.is_none(), ..info }
    }

    fn for_thread(&self) -> Self {
        Self { first: self.first.for_thread(), granted: OnceLock::new(), ..self.clone() }
    }

    fn read(&self, offset: u64, len: u32) -> IoFuture<'_, ReadData> {
        self.route(IoKind::Read, offset, len.into(), move |to| to.read(offset, len))
    }

    fn write(&self, offset: u64, data: Bytes) -> IoFuture<'_, ()> {
        self.route(IoKind::Write, offset, data.len() as u64, move |to| to.write(offset, data))
    }

    fn write_allocated(&self, offset: u64, data: Bytes) -> IoFuture<'_, ()> {
        let len = data.len() as u64;
        self.route(IoKind::Write, offset, len, move |to| to.write_allocated(offset, data))
    }

    fn flush(&self) -> IoFuture<'_, ()> {
        self.route(IoKind::Flush, 0, 0, Volume::flush)
    }

    fn discard(&self, offset: u64, len: u64) -> IoFuture<'_, ()> {
        self.route(IoKind::Discard, offset, len, move |to| to.discard(offset, len))
    }

    fn write_zeroes(&self, offset: u64, len: u64) -> IoFuture<'_, ()> {
        self.route(IoKind::WriteZeroes, offset, len, move |to| to.write_zeroes(offset, len))
    }

    fn extents(
        &self,
        offset: u64,
        len: u64,
        since: Option<SnapshotPosition>,
    ) -> IoFuture<'_, Vec<Extent>> {
        self.route(IoKind::Read, offset, len, move |to| to.extents(offset, len, since))
    }

    fn guest_starts(&self, arrival: Arrival) {
        self.set_guest(Some(arrival));
    }

    fn guest_left(&self) {
        self.set_guest(None);
    }

    fn generation(&self) -> u64 {
        if self.incoming.is_some() { 0 } else { self.first.generation() }
    }

    fn may_leave(&self) -> bool {
        !self.in_state(|it| it.end.is_none() && (it.is_asking || it.has_migrated_guest()))
    }

    fn leave(&self) {
        if let Some(incoming) = &self.incoming {
            incoming.end(IncomingEnd::Left);
            incoming.reader.leave();
        }
        if let Some(volume) = self.attached() {
            volume.leave();
        }
    }

    fn renewed(&self) -> BoxFuture<'_, Option<Self>> {
        Box::pin(async move {
            match self.incoming {
                None => self.first.renewed().await.map(Self::from),
                Some(_) => None,
            }
        })
    }

    fn resized(&self) -> watch::Receiver<u64> {
        self.first.resized()
    }
}
