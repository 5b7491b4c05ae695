//! The destination of a live migration over NBD: a volume whose attach waits for the first write.
//!
//! NBD does not say when a guest starts, as vhost-user does (`incoming.rs`). But a hypervisor writes
//! only while it runs the guest. Until then, reads go through a read-only attach.
//!
//! ```text
//!           a write; or the source has detached, and a client is here
//!   Waiting ─────────────────────────────────────────────────────────► Attached
//!      └── another tenure has begun, or the volume is gone ──────────► Refused
//! ```
//!
//! Invariants (docs/adr/0030-live-migration-over-nbd.md):
//! - The volume is taken only from the *source*: the tenure that `source` belongs to. After a third
//!   client or a rollback, the guest's caches are outdated. Our own attach begins a new tenure too,
//!   so whoever has lost the volume never takes it back, even after a restart.
//! - No write is sent before the attach is granted, so the fence (`attachment/fence.rs`) covers
//!   them all.

use crate::attachment::types::{OpenError, OpenMode, OpenResult};
use crate::block_device::{
    BlockDevice, DeviceInfo, Extent, IoError, IoErrorKind, IoFuture, IoResult, ReadData,
    SnapshotPosition,
};
use crate::cluster::Cluster;
use crate::control::AbortOnDrop;
use crate::mds_client::MdsCallError;
use crate::volume::Volume;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use ogee_common::id::{AttachEpoch, VolumeId};
use ogee_common::name::VolumeRef;
use ogee_proto::{MdsErrorKind, mds};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Mutex, watch};

/// How often a destination asks whether its source has detached.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How many intervals the destination of an earlier migration gets, to attach a free volume.
const GRACE_POLLS: u32 = 4;

#[derive(Debug, Clone)]
enum DeferredState {
    Waiting,
    Attached(Volume),
    Refused,
}

#[derive(Debug)]
struct PendingAttach {
    reader: Volume,
    source: AttachEpoch,
    state: watch::Sender<DeferredState>,
    has_write: watch::Sender<bool>,
    /// Held from a request to the MDS until its outcome is in `state`.
    asking: Mutex<()>,
}

/// A volume that may attach only at its first write. An open [`Volume`] converts into one that
/// waits for nothing. Clones share the attach.
#[derive(Debug, Clone)]
pub struct DeferredVolume {
    /// With `pending` the read-only attach, and else the only one.
    first: Volume,
    pending: Option<(Arc<PendingAttach>, Arc<AbortOnDrop<()>>)>,
    /// This thread's handle of the later attach, created on first use.
    granted: Arc<OnceLock<Volume>>,
}

impl From<Volume> for DeferredVolume {
    fn from(first: Volume) -> Self {
        Self { first, pending: None, granted: Arc::default() }
    }
}

async fn find(cluster: &Cluster, volume: VolumeId) -> Result<mds::Volume, MdsCallError> {
    let request = mds::FindVolumeRequest { volume: volume.0, even_if_deleted: false };
    cluster.mds().find_volume(request).await
}

fn is_conflict(error: &OpenError) -> bool {
    matches!(error, OpenError::Attach { source, .. }
        if matches!(source.kind, MdsErrorKind::Attached | MdsErrorKind::Fenced))
}

impl DeferredVolume {
    /// The `source` for a migration that begins now. Takes two seconds if the volume is free,
    /// because an idle guest that has just migrated may be about to attach it.
    pub fn find_source(
        cluster: &Cluster,
        volume: VolumeId,
    ) -> BoxFuture<'_, Result<AttachEpoch, MdsCallError>> {
        Box::pin(async move {
            let mut found = find(cluster, volume).await?;
            for _ in 0..GRACE_POLLS {
                if found.attached || found.attach_epoch == 0 {
                    break;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
                found = find(cluster, volume).await?;
            }
            Ok(AttachEpoch(found.attach_epoch))
        })
    }

    /// Opens a volume without disturbing the client of the attach `source`. A volume that is
    /// already this client's is attached at once. A restarted server must give the same
    /// `source`. `has_client` says whether a hypervisor has the disk open; it must not block.
    ///
    /// # Errors
    /// As [`Volume::open_known`]; `attached` or `fenced` if the source's tenure is over.
    pub async fn open(
        cluster: &Cluster,
        volume: VolumeId,
        last_name: &VolumeRef,
        source: AttachEpoch,
        has_client: impl Fn() -> bool + Send + 'static,
    ) -> Result<Self, OpenError> {
        Self::open_boxed(cluster, volume, last_name, source, Box::new(has_client)).await
    }

    fn open_boxed<'a>(
        cluster: &'a Cluster,
        volume: VolumeId,
        last_name: &'a VolumeRef,
        source: AttachEpoch,
        has_client: Box<dyn Fn() -> bool + Send>,
    ) -> BoxFuture<'a, Result<Self, OpenError>> {
        Box::pin(async move {
            match Volume::open_known(cluster, volume, last_name, OpenMode::Resume).await {
                Err(error) if is_conflict(&error) => {}
                resumed => return resumed.map(Self::from),
            }
            let reader = Volume::open_known(cluster, volume, last_name, OpenMode::ReadOnly).await?;
            let pending = Arc::new(PendingAttach {
                reader: reader.clone(),
                source,
                state: watch::Sender::new(DeferredState::Waiting),
                has_write: watch::Sender::new(false),
                asking: Mutex::new(()),
            });
            let is_used = has_client();
            if let Some(volume) = pending.try_attach(is_used).await? {
                return Ok(volume.into());
            }
            let task = AbortOnDrop(cluster.0.control().spawn(pending.clone().run(has_client)));
            Ok(Self { pending: Some((pending, Arc::new(task))), ..reader.into() })
        })
    }

    /// The attach that serves reads now.
    pub fn current(&self) -> Volume {
        self.attached().unwrap_or_else(|| self.first.clone())
    }

    /// The volume, unless its attach is still deferred or was refused.
    pub fn attached(&self) -> Option<Volume> {
        let Some((pending, _)) = &self.pending else { return Some(self.first.clone()) };
        match &*pending.state.borrow() {
            DeferredState::Attached(volume) => Some(volume.clone()),
            DeferredState::Waiting | DeferredState::Refused => None,
        }
    }

    /// Whether all IO fails, because somebody else has the volume.
    pub fn is_fenced(&self) -> bool {
        let is_refused = |state: &DeferredState| matches!(state, DeferredState::Refused);
        self.pending.as_ref().is_some_and(|(pending, _)| is_refused(&pending.state.borrow()))
            || self.current().is_fenced()
    }

    /// Waits for the attach. Returns `None` if it is refused.
    pub async fn decided(&self) -> Option<Volume> {
        if let Some((pending, _)) = &self.pending {
            let mut state = pending.state.subscribe();
            // The sender is ours, so this cannot fail.
            let _ = state.wait_for(|state| !matches!(state, DeferredState::Waiting)).await;
        }
        self.attached()
    }

    /// Gives up a deferred attach. Returns the volume if there is one for the caller to detach.
    pub async fn stop_waiting(&self) -> Option<Volume> {
        if let Some((pending, _)) = &self.pending {
            let _asking = pending.asking.lock().await;
            if pending.is_waiting() {
                pending.state.send_replace(DeferredState::Refused);
            }
        }
        self.attached()
    }

    fn reader(&self, verb: &'static str, offset: u64, len: u64) -> IoResult<&Volume> {
        let Some((pending, _)) = &self.pending else { return Ok(&self.first) };
        if let Some(volume) = self.granted.get() {
            return Ok(volume);
        }
        match &*pending.state.borrow() {
            DeferredState::Waiting => Ok(&self.first),
            DeferredState::Attached(volume) => {
                Ok(self.granted.get_or_init(|| self.first.with_attach_of(volume)))
            }
            DeferredState::Refused => {
                Err(IoError { kind: IoErrorKind::Fenced, verb, offset, len, source: None })
            }
        }
    }

    async fn writer(&self, verb: &'static str, offset: u64, len: u64) -> IoResult<&Volume> {
        if let (Some((pending, _)), None) = (&self.pending, self.granted.get()) {
            pending.has_write.send_if_modified(|has| !std::mem::replace(has, true));
            let decided = self.first.at().with_io_timeout(async { Ok(self.decided().await) });
            Box::pin(decided).await.map_err(|failure| failure.during(verb, offset, len))?;
        }
        self.reader(verb, offset, len)
    }
}

impl PendingAttach {
    fn is_waiting(&self) -> bool {
        matches!(*self.state.borrow(), DeferredState::Waiting)
    }

    /// Attaches if the time has come.
    async fn try_attach(&self, has_client: bool) -> OpenResult<Option<Volume>> {
        let cluster = Cluster(self.reader.at().cluster.clone());
        let info = self.reader.attach_info();
        let open = |mode| Volume::open_known(&cluster, info.volume, &info.name, mode);
        let failed = |source| OpenError::Attach { volume: info.name.to_string(), source };
        let found = find(&cluster, info.volume).await.map_err(failed)?;
        if found.boot_epoch > self.source.0 {
            // The new tenure may be our own, if the answer to our attach was lost.
            return open(OpenMode::Resume).await.map(Some);
        }
        self.reader.at().grow(found.size_bytes);
        let is_due = *self.has_write.borrow() || (has_client && !found.attached);
        if !is_due {
            return Ok(None);
        }
        match open(OpenMode::ReadWrite { steal: true }).await {
            // Somebody has attached since the lookup. The next one shows who.
            Err(error) if is_conflict(&error) => Ok(None),
            opened => opened.map(Some),
        }
    }

    async fn run(self: Arc<Self>, has_client: impl Fn() -> bool) {
        let name = &self.reader.attach_info().name;
        let mut has_write = self.has_write.subscribe();
        has_write.mark_changed();
        let mut sizes = loop {
            let _ = tokio::time::timeout(POLL_INTERVAL, has_write.changed()).await;
            let _asking = self.asking.lock().await;
            if !self.is_waiting() {
                return;
            }
            let has_client = has_client();
            match self.try_attach(has_client).await {
                Ok(None) => {}
                Ok(Some(volume)) => {
                    tracing::info!(target: "controlpath", volume = %name,
                        "the guest has migrated here: volume attached");
                    let sizes = volume.resized();
                    self.state.send_replace(DeferredState::Attached(volume));
                    break sizes;
                }
                Err(OpenError::Attach { source, .. }) if source.kind.passes() => {
                    tracing::debug!(target: "controlpath", volume = %name, error = %source,
                        "the MDS does not answer");
                }
                Err(error) => {
                    let error = &error as &dyn std::error::Error;
                    tracing::warn!(target: "controlpath", volume = %name, error,
                        "the volume can no longer migrate here, so its IO fails");
                    self.state.send_replace(DeferredState::Refused);
                    return;
                }
            }
        };
        // Front ends keep watching the reader's size.
        sizes.mark_changed();
        while sizes.changed().await.is_ok() {
            self.reader.at().grow(*sizes.borrow_and_update());
        }
    }
}

impl BlockDevice for DeferredVolume {
    fn info(&self) -> DeviceInfo {
        let info = self.first.info();
        DeviceInfo { read_only: info.read_only && self.pending.is_none(), ..info }
    }

    fn for_thread(&self) -> Self {
        Self { pending: self.pending.clone(), ..self.first.for_thread().into() }
    }

    fn read(&self, offset: u64, len: u32) -> IoFuture<'_, ReadData> {
        Box::pin(async move { self.reader("read", offset, len.into())?.read(offset, len).await })
    }

    fn write(&self, offset: u64, data: Bytes) -> IoFuture<'_, ()> {
        Box::pin(async move {
            self.writer("write", offset, data.len() as u64).await?.write(offset, data).await
        })
    }

    fn flush(&self) -> IoFuture<'_, ()> {
        Box::pin(async move { self.reader("flush", 0, 0)?.flush().await })
    }

    fn discard(&self, offset: u64, len: u64) -> IoFuture<'_, ()> {
        Box::pin(
            async move { self.writer("discard", offset, len).await?.discard(offset, len).await },
        )
    }

    fn write_zeroes(&self, offset: u64, len: u64) -> IoFuture<'_, ()> {
        Box::pin(async move {
            self.writer("write zeroes", offset, len).await?.write_zeroes(offset, len).await
        })
    }

    fn extents(
        &self,
        offset: u64,
        len: u64,
        since: Option<SnapshotPosition>,
    ) -> IoFuture<'_, Vec<Extent>> {
        Box::pin(
            async move { self.reader("extents", offset, len)?.extents(offset, len, since).await },
        )
    }

    fn renewed(&self) -> BoxFuture<'_, Option<Self>> {
        Box::pin(async move {
            match self.pending {
                None => self.first.renewed().await.map(Self::from),
                Some(_) => None,
            }
        })
    }

    fn resized(&self) -> watch::Receiver<u64> {
        self.first.resized()
    }
}
