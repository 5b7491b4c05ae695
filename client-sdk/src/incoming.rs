//! The destination of a live migration: a volume that attaches only when its guest starts.
//!
//! Used by `ogee vhost-blk --incoming`. While the guest runs elsewhere, this device only reports
//! its size and serial. The source stays attached and needs no MDS, however the migration ends.
//! Once the guest starts here the migration cannot be undone, so that is when we take the volume.
//!
//! ```text
//!             guest_starts                     granted
//!   Waiting ─────────────────────► Attaching ───────────► Attached
//!    ▲  ▲  ▲                        │   │                    │
//!    │  │  └────── guest_left ──────┘   │ refused for good   │
//!    │  └───────── guest_left ─────── Refused                │
//!    └──────────── guest_left, the attach was taken by another ┘
//! ```
//!
//! Invariants (see docs/adr/0013-live-migration.md):
//! - Only a **migrated** guest ([`Arrival::Migrated`]) steals the volume. The source has already
//!   stopped the guest, and never resumes a guest that has run here.
//! - A guest that **boots** here ([`Arrival::New`]) waits until the volume is free. It may have
//!   been started by mistake while it still runs elsewhere.
//! - A hypervisor that comes **back** gets the volume only if its previous daemon, the same client,
//!   still has it attached. It may be the stopped source of a migration, whose ring holds requests
//!   that have long since completed elsewhere.
//! - The volume is not detached while a guest uses it, so the guest survives a daemon restart.
//! - No IO is sent before the attach is granted, so the fence (`attachment/fence.rs`) covers every
//!   IO.
//! - An attach attempt is cancelled when its guest leaves.
//! - IO waits for the attach, up to the IO timeout. Otherwise it fails only if the attach is
//!   refused permanently or the guest leaves.

use crate::attachment::types::{OpenError, OpenMode};
use crate::backup_source::can_read;
use crate::block_device::{
    Arrival, BlockDevice, DeviceInfo, Extent, IoError, IoErrorKind, IoFuture, IoResult, ReadData,
    SnapshotPosition,
};
use crate::cluster::Cluster;
use crate::limits::{RETRY_BACKOFF_MAX, RETRY_BACKOFF_MIN};
use crate::mds_client::MdsCallError;
use crate::volume::{DetachError, Volume, serial as own_serial};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use ogee_common::backoff::Backoff;
use ogee_common::id::{LayerId, VolumeId};
use ogee_common::limits::{PAGE_BYTES, SECTOR_BYTES, VOLUME_BYTES_MAX};
use ogee_common::name::{VolumePath, VolumeRef};
use ogee_proto::MdsErrorKind;
use ogee_proto::mds::StatVolumeRequest;
use parking_lot::Mutex;
use std::sync::{Arc, OnceLock};
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// See the drawing of the module.
#[derive(Debug, Clone)]
enum IncomingState {
    Waiting,
    Attaching,
    Attached(Volume),
    Refused,
}

/// How the use of an incoming volume ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IncomingEnd {
    /// The volume was attached and is now detached.
    GivenBack,
    /// The volume stays attached for its guest and for this client's next daemon.
    Kept,
    /// No guest came.
    NeverAttached,
    /// An attach attempt was cancelled, but the MDS may have granted it.
    Unknown,
}

#[derive(Debug, Default)]
struct IncomingTasks {
    attach: Option<JoinHandle<()>>,
    /// Whether an attempt was cancelled with an unknown outcome.
    unknown: bool,
    /// Whether another attach took the volume, or ours was refused permanently.
    lost: bool,
    /// Whether a guest has started and its front end has not left.
    guest: bool,
    /// See [`IncomingVolume::refusal`].
    refusal: Option<String>,
}

#[derive(Debug)]
struct IncomingShared {
    cluster: Cluster,
    name: VolumeRef,
    id: VolumeId,
    layer: LayerId,
    serial: String,
    sector_bytes: u32,
    state: watch::Sender<IncomingState>,
    size: watch::Sender<u64>,
    tasks: Mutex<IncomingTasks>,
}

/// A volume that attaches when its guest starts. Clones share the attach;
/// [`BlockDevice::for_thread`] makes a handle for another thread.
#[derive(Debug, Clone)]
pub struct IncomingVolume {
    shared: Arc<IncomingShared>,
    /// This thread's handle of the attached volume, created on first use.
    handle: Arc<OnceLock<Volume>>,
}

impl IncomingVolume {
    /// Looks up the volume without attaching it. `serial` overrides the one in [`DeviceInfo`].
    ///
    /// # Errors
    /// The volume does not exist or needs a backup that this process cannot read; the MDS is
    /// unreachable or its reply is invalid.
    pub fn look_up<'a>(
        cluster: &'a Cluster,
        path: &'a VolumePath,
        serial: Option<&'a str>,
    ) -> BoxFuture<'a, Result<Self, OpenError>> {
        Box::pin(async move {
            let name = VolumeRef { path: path.clone(), snapshot: None };
            let found =
                cluster.mds().stat_volume(StatVolumeRequest { path: path.to_string() }).await;
            let found =
                found.map_err(|source| OpenError::Attach { volume: name.to_string(), source })?;
            let makes_sense = found.size_bytes <= VOLUME_BYTES_MAX
                && found.size_bytes.is_multiple_of(u64::from(SECTOR_BYTES));
            if !makes_sense {
                return Err(OpenError::BadGrant { volume: name.to_string(), field: "size" });
            }
            let sector_bytes =
                if found.sector_bytes == 0 { SECTOR_BYTES } else { found.sector_bytes };
            if ![SECTOR_BYTES, PAGE_BYTES].contains(&sector_bytes) {
                return Err(OpenError::BadGrant { volume: name.to_string(), field: "sector size" });
            }
            if let Some(message) = &found.backup {
                // Fail now rather than after the guest has arrived.
                let known = can_read(cluster.0.config.backups.as_ref(), message);
                known.map_err(|source| OpenError::NoRepository {
                    volume: name.to_string(),
                    source,
                })?;
            }
            let shared = IncomingShared {
                cluster: cluster.clone(),
                name,
                id: VolumeId(found.id),
                layer: LayerId(found.layer),
                serial: serial.map_or_else(|| own_serial(VolumeId(found.id)), str::to_owned),
                sector_bytes,
                state: watch::Sender::new(IncomingState::Waiting),
                size: watch::Sender::new(found.size_bytes),
                tasks: Mutex::default(),
            };
            Ok(Self { shared: Arc::new(shared), handle: Arc::default() })
        })
    }

    /// The volume's id.
    pub fn id(&self) -> VolumeId {
        self.shared.id
    }

    /// The layer that its guest writes.
    pub fn layer(&self) -> LayerId {
        self.shared.layer
    }

    /// The volume, if it is attached now.
    pub fn attached(&self) -> Option<Volume> {
        match &*self.shared.state.borrow() {
            IncomingState::Attached(volume) => Some(volume.clone()),
            IncomingState::Waiting | IncomingState::Attaching | IncomingState::Refused => None,
        }
    }

    /// Why the volume is not attached for the guest that has started, and the way out.
    pub fn refusal(&self) -> Option<String> {
        let tasks = self.shared.tasks.lock();
        tasks.refusal.clone().filter(|_| tasks.guest && self.attached().is_none())
    }

    /// Waits until a guest has started and the volume is attached for it.
    pub async fn arrived(&self) -> Volume {
        let mut state = self.shared.state.subscribe();
        loop {
            if let Some(volume) = self.attached() {
                return volume;
            }
            if state.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Cancels any attach attempt, and calls [`Volume::detach`] unless a guest uses the volume. The
    /// caller must have finished all IO.
    pub async fn detach(&self) -> Result<IncomingEnd, DetachError> {
        let (unknown, guest) = {
            let mut tasks = self.shared.tasks.lock();
            self.shared.stop_attaching(&mut tasks);
            (tasks.unknown, tasks.guest)
        };
        match self.attached() {
            Some(volume) if guest && !volume.is_fenced() => Ok(IncomingEnd::Kept),
            Some(volume) => volume.detach().await.map(|()| IncomingEnd::GivenBack),
            None if unknown => Ok(IncomingEnd::Unknown),
            None => Ok(IncomingEnd::NeverAttached),
        }
    }

    /// Waits for a pending attach and returns the volume.
    async fn volume(&self, verb: &'static str, offset: u64, len: u64) -> IoResult<&Volume> {
        if let Some(volume) = self.handle.get() {
            return Ok(volume);
        }
        let failed = |kind| IoError { kind, verb, offset, len, source: None };
        let mut state = self.shared.state.subscribe();
        let decided = state.wait_for(|state| !matches!(state, IncomingState::Attaching));
        let decided = match self.shared.cluster.0.config.io_timeout {
            None => decided.await,
            Some(limit) => tokio::time::timeout(limit, decided)
                .await
                .map_err(|_| failed(IoErrorKind::TimedOut))?,
        };
        let volume = match decided.as_deref() {
            Ok(IncomingState::Attached(volume)) => volume.for_thread(),
            Ok(IncomingState::Refused) => return Err(failed(IoErrorKind::Fenced)),
            _ => return Err(failed(IoErrorKind::Closed)),
        };
        Ok(self.handle.get_or_init(|| volume))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AttachRefusal {
    Again,
    ForGood,
}

/// Whether a failed attach is worth retrying.
fn after(error: &OpenError, arrival: Arrival) -> AttachRefusal {
    let OpenError::Attach { source: MdsCallError { kind, .. }, .. } = error else {
        return AttachRefusal::ForGood;
    };
    match (kind, arrival) {
        // A booting guest waits for the other client. A migrated guest steals, so it has only lost
        // a race with another attach.
        (MdsErrorKind::Attached, Arrival::New | Arrival::Migrated) => AttachRefusal::Again,
        (kind, _) if kind.passes() => AttachRefusal::Again,
        _ => AttachRefusal::ForGood,
    }
}

impl IncomingShared {
    fn is_attaching(&self) -> bool {
        matches!(*self.state.borrow(), IncomingState::Attaching)
    }

    /// Cancels an attach attempt in progress. A grant is published under the same lock.
    fn stop_attaching(&self, tasks: &mut IncomingTasks) {
        if let Some(task) = tasks.attach.take().filter(|_| self.is_attaching()) {
            task.abort();
            tasks.unknown = true;
            self.state.send_replace(IncomingState::Waiting);
        }
    }

    /// Attaches, however long it takes.
    async fn attach(self: Arc<Self>, arrival: Arrival) {
        let mut backoff = Backoff::new(RETRY_BACKOFF_MIN, RETRY_BACKOFF_MAX);
        let mode = match arrival {
            Arrival::New => OpenMode::ReadWrite { steal: false },
            Arrival::Migrated => OpenMode::ReadWrite { steal: true },
            Arrival::Back => OpenMode::Resume,
        };
        loop {
            match Volume::open_known(&self.cluster, self.id, &self.name, mode).await {
                Ok(volume) => return self.attached(volume),
                Err(error) => {
                    let text = std::error::Error::source(&error)
                        .map_or_else(|| error.to_string(), ToString::to_string);
                    let next = after(&error, arrival);
                    self.report(&mut self.tasks.lock(), &text, next);
                    if next == AttachRefusal::ForGood {
                        return self.refused();
                    }
                }
            }
            backoff.wait().await;
        }
    }

    /// Keeps the reason why the attach failed, and logs it if it is new.
    fn report(&self, tasks: &mut IncomingTasks, reason: &str, next: AttachRefusal) {
        let advice = match next {
            AttachRefusal::Again => {
                "its IO waits: stop it if it also runs elsewhere, or else see: ogee status"
            }
            AttachRefusal::ForGood => {
                "its IO fails: stop it, and boot it again unless it runs elsewhere"
            }
        };
        let line =
            format!("a guest has started here and the volume is not attached: {reason}; {advice}");
        if tasks.refusal.as_ref() != Some(&line) {
            tracing::warn!(target: "controlpath", volume = %self.name, "{line}");
            tasks.refusal = Some(line);
        }
    }

    /// Publishes that there will be no attach for this guest.
    fn refused(&self) {
        let mut tasks = self.tasks.lock();
        if self.is_attaching() {
            tasks.lost = true;
            self.state.send_replace(IncomingState::Refused);
        }
    }

    /// Publishes the attach and forwards its size changes from now on.
    fn attached(self: Arc<Self>, volume: Volume) {
        let tasks = self.tasks.lock();
        if !self.is_attaching() {
            // Cancelled after the grant, too late for the abort to stop this task.
            return;
        }
        tracing::info!(target: "controlpath", volume = %self.name, epoch = volume.attach_info().epoch.0,
            "a guest has started here: volume attached");
        let mut sizes = volume.resized();
        let size = self.size.clone();
        publish_size(&size, *sizes.borrow_and_update());
        self.state.send_replace(IncomingState::Attached(volume));
        drop(tasks);
        // Ends with the volume.
        self.cluster.0.control().spawn(async move {
            while sizes.changed().await.is_ok() {
                publish_size(&size, *sizes.borrow_and_update());
            }
        });
    }
}

fn publish_size(size: &watch::Sender<u64>, found: u64) {
    size.send_if_modified(|size| std::mem::replace(size, found) != found);
}

impl BlockDevice for IncomingVolume {
    fn info(&self) -> DeviceInfo {
        DeviceInfo {
            size_bytes: *self.shared.size.borrow(),
            read_only: false,
            sector_bytes: self.shared.sector_bytes,
            serial: self.shared.serial.clone(),
        }
    }

    fn for_thread(&self) -> Self {
        Self { shared: Arc::clone(&self.shared), handle: Arc::default() }
    }

    fn read(&self, offset: u64, len: u32) -> IoFuture<'_, ReadData> {
        Box::pin(async move {
            self.volume("read", offset, u64::from(len)).await?.read(offset, len).await
        })
    }

    fn write(&self, offset: u64, data: Bytes) -> IoFuture<'_, ()> {
        Box::pin(async move {
            self.volume("write", offset, data.len() as u64).await?.write(offset, data).await
        })
    }

    fn flush(&self) -> IoFuture<'_, ()> {
        Box::pin(async move { self.volume("flush", 0, 0).await?.flush().await })
    }

    fn discard(&self, offset: u64, len: u64) -> IoFuture<'_, ()> {
        Box::pin(
            async move { self.volume("discard", offset, len).await?.discard(offset, len).await },
        )
    }

    fn write_zeroes(&self, offset: u64, len: u64) -> IoFuture<'_, ()> {
        Box::pin(async move {
            self.volume("write zeroes", offset, len).await?.write_zeroes(offset, len).await
        })
    }

    fn extents(
        &self,
        offset: u64,
        len: u64,
        since: Option<SnapshotPosition>,
    ) -> IoFuture<'_, Vec<Extent>> {
        Box::pin(async move {
            self.volume("extents", offset, len).await?.extents(offset, len, since).await
        })
    }

    fn guest_starts(&self, arrival: Arrival) {
        let mut tasks = self.shared.tasks.lock();
        tasks.guest = true;
        let waits = matches!(*self.shared.state.borrow(), IncomingState::Waiting);
        if !waits {
            return;
        }
        if tasks.lost && arrival == Arrival::Back {
            self.shared.report(&mut tasks, "another client has taken it", AttachRefusal::ForGood);
            self.shared.state.send_replace(IncomingState::Refused);
            return;
        }
        tasks.refusal = None;
        self.shared.state.send_replace(IncomingState::Attaching);
        let attach = Arc::clone(&self.shared).attach(arrival);
        tasks.attach = Some(self.shared.cluster.0.control().spawn(attach));
    }

    fn guest_left(&self) {
        let mut tasks = self.shared.tasks.lock();
        tasks.guest = false;
        self.shared.stop_attaching(&mut tasks);
        let (fenced, refused) = match &*self.shared.state.borrow() {
            IncomingState::Attached(volume) => (volume.is_fenced(), false),
            IncomingState::Refused => (false, true),
            IncomingState::Waiting | IncomingState::Attaching => (false, false),
        };
        tasks.lost |= fenced;
        if fenced || refused {
            self.shared.state.send_replace(IncomingState::Waiting);
        }
    }

    fn may_leave(&self) -> bool {
        !self.shared.is_attaching()
    }

    fn leave(&self) {
        let mut tasks = self.shared.tasks.lock();
        self.shared.stop_attaching(&mut tasks);
        if let IncomingState::Attached(volume) = &*self.shared.state.borrow() {
            volume.leave();
        }
    }

    fn resized(&self) -> watch::Receiver<u64> {
        self.shared.size.subscribe()
    }
}
