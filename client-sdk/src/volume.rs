//! An open volume: attach, IO through handles, detach.
//!
//! A write from a front end passes through [`Volume`] (limits, checks, ticket, order, statistics)
//! -> `path/io.rs` (split by chunk, placement) -> `path/attempt.rs` (fence, leader, retries) ->
//! `path/session.rs` (connection). Invariants: no IO is sent after the detach request. All handles
//! of a volume share its lifecycle, seq and statistics, but each has its own connections.

use crate::attachment::{AttachInfo, Attachment};
use crate::backed::attach as backup_attach;
use crate::backed::device::BackedDevice;
use crate::backed::fetch::LazyBackup;
use crate::backed::profile::{PageRun, ProfileRecorder};
use crate::backed::source::UnknownRepository;
use crate::block_device::{
    BlockDevice, DeviceInfo, Extent, IoErrorKind, IoResult, Moment, ReadData,
};
use crate::cluster::Cluster;
use crate::limits::token_bucket::Lane;
use crate::mds_client::MdsCallError;
use crate::path::attempt::{DataPath, IoFailure};
use crate::path::extents::extents;
use crate::path::io::{self, LEN_MAX, check_range};
use crate::path::layout::{LayoutCache, LiveVolume};
use crate::path::session::ClientSession;
use crate::path::space::VolumeSpace;
use crate::renew;
use crate::stats::{OpTimer, Verb, VolumeStats};
use crate::watch as control;
use bytes::Bytes;
use ogee_common::id::{AttachEpoch, LayerId, VolumeId, VolumeSeq};
use ogee_common::limits::{ANCESTRY_DEPTH_MAX, PAGE_BYTES, SECTOR_BYTES, VOLUME_BYTES_MAX};
use ogee_common::name::{VolumePath, VolumeRef};
use ogee_common::qos::VolumeLimits;
use ogee_proto::data::{Ancestor, LIVE_READ_SEQ};
use ogee_proto::mds::{AttachGrant, AttachVolumeRequest, DetachVolumeRequest};
use ogee_proto::{MdsErrorKind, volume_limits};
use std::sync::Arc;
use tokio::sync::watch;

/// Maximum number of copysets to connect to before the first IO. This many leaders cover nearly
/// every chunkserver of a cluster.
const WARM_COPYSETS_MAX: usize = 1024;

/// How to open a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenMode {
    /// Read and write; raises the fence against every earlier writer.
    ReadWrite {
        /// Take it from another client that has it attached.
        steal: bool,
    },
    /// Read and write, continuing this client's attach. The MDS refuses (`attached`, `fenced`)
    /// unless this client currently has the volume.
    Resume,
    /// Read a snapshot, or the live volume while others may write it.
    ReadOnly,
}

/// Why a volume could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The MDS refused; the source says why (`not-found`, `attached`, ...).
    #[error("attach {volume}")]
    Attach {
        /// The requested name.
        volume: String,
        /// The refusal.
        source: MdsCallError,
    },
    /// A snapshot cannot be written.
    #[error("{volume} is a snapshot; open it read-only or clone it")]
    SnapshotIsReadOnly {
        /// The requested name.
        volume: String,
    },
    /// The volume needs a backup in a repository that this process cannot access. The volume was
    /// not attached, or has been detached again.
    #[error("{volume} stands on a backup that this process cannot read")]
    NoRepository {
        /// The requested name.
        volume: String,
        /// The repository.
        source: UnknownRepository,
    },
    /// An older MDS attached by name, but the name now belongs to another volume. That volume has
    /// been detached again.
    #[error("{volume} is {granted} now, not {wanted}")]
    OtherVolume {
        /// The requested name.
        volume: String,
        /// The requested volume.
        wanted: VolumeId,
        /// The volume that now has the name.
        granted: VolumeId,
    },
    /// The MDS returned an invalid grant. No IO was sent.
    #[error("the MDS granted an attach of {volume} with a bad {field}")]
    BadGrant {
        /// The requested name.
        volume: String,
        /// The invalid field.
        field: &'static str,
    },
}

pub(crate) type OpenResult<T> = Result<T, OpenError>;

/// `name` with the volume's current path from the grant.
fn called_now(name: &VolumeRef, grant: &AttachGrant) -> VolumeRef {
    let path = grant.volume.as_ref().and_then(|volume| VolumePath::parse(&volume.path).ok());
    VolumeRef { path: path.unwrap_or_else(|| name.path.clone()), snapshot: name.snapshot.clone() }
}

/// Why a volume could not be detached.
#[derive(Debug, thiserror::Error)]
#[error("detach volume")]
pub struct DetachError(#[source] pub MdsCallError);

/// An open volume. Clones share the handle with its connections; [`BlockDevice::for_thread`] makes
/// a handle of its own. A volume that is dropped without [`Volume::detach`] stays attached at the
/// MDS until somebody else takes it.
#[derive(Debug, Clone)]
pub struct Volume {
    at: Arc<Attachment>,
    /// The backup below the oldest layer, if the volume is being restored lazily.
    backup: Option<Arc<LazyBackup>>,
    session: Arc<ClientSession>,
    /// Overrides the volume's serial for this handle.
    serial: Option<Arc<str>>,
}

impl Volume {
    /// Attaches a volume or snapshot. Connects to chunkservers on demand. A second `open` for
    /// writing through the same [`Cluster`] fences the first even without `steal`, because the MDS
    /// sees the same client.
    pub async fn open(cluster: &Cluster, volume: &VolumeRef, mode: OpenMode) -> OpenResult<Self> {
        Self::open_as(cluster, None, volume, mode).await
    }

    /// Like [`Volume::open`], but identifies the volume by id; `last_name` is its last known name.
    /// This keeps a rename from making the caller open, or steal, the wrong volume.
    pub async fn open_known(
        cluster: &Cluster,
        volume: VolumeId,
        last_name: &VolumeRef,
        mode: OpenMode,
    ) -> OpenResult<Self> {
        Self::open_as(cluster, Some(volume), last_name, mode).await
    }

    async fn open_as(
        cluster: &Cluster,
        number: Option<VolumeId>,
        volume: &VolumeRef,
        mode: OpenMode,
    ) -> OpenResult<Self> {
        let name = volume.to_string();
        if volume.snapshot.is_some() && mode != OpenMode::ReadOnly {
            return Err(OpenError::SnapshotIsReadOnly { volume: name });
        }
        let request = AttachVolumeRequest {
            path: volume.path.to_string(),
            snapshot: volume.snapshot.clone().unwrap_or_default(),
            read_only: mode == OpenMode::ReadOnly,
            steal: mode == OpenMode::ReadWrite { steal: true },
            resume: mode == OpenMode::Resume,
            client: cluster.0.client,
            description: cluster.0.config.description.clone(),
            reads_backups: cluster.0.config.backups.is_some(),
            volume: number.map_or(0, |number| number.0),
        };
        if mode != OpenMode::ReadOnly {
            Box::pin(backup_attach::look_first(cluster, number, volume)).await?;
        }
        let attach = cluster.mds().attach_volume(request);
        let grant =
            attach.await.map_err(|source| OpenError::Attach { volume: name.clone(), source })?;
        let granted = VolumeId(grant.volume.as_ref().map_or(0, |volume| volume.id));
        if let Some(wanted) = number.filter(|wanted| *wanted != granted) {
            // An older MDS ignores the id and attaches by path.
            backup_attach::give_back(cluster, &grant).await;
            return Err(OpenError::OtherVolume { volume: name, wanted, granted });
        }
        let volume = &called_now(volume, &grant);
        let bad = |field| OpenError::BadGrant { volume: name.clone(), field };
        let below = backup_attach::of(cluster, &grant, &name);
        if matches!(below, Err(OpenError::NoRepository { .. })) {
            backup_attach::give_back(cluster, &grant).await;
        }
        let below = below?;
        let mut volume = Self::with_grant(cluster, volume, mode, &grant).map_err(bad)?;
        if let Some(below) = below {
            volume.backup = Some(below.lazy.clone());
            below.start(&volume.at, &volume.session);
        }
        volume.at.limit(volume_limits(grant.volume.as_ref().and_then(|v| v.limits.as_ref())));
        if !volume.at.is_read_only() {
            control::start(&volume.at, volume.backup.as_ref());
        }
        // With the whole layout, a later MDS outage does not affect IO.
        volume.at.spawn(control::load_layout(Arc::downgrade(&volume.at)));
        Ok(volume)
    }

    /// Checks a grant; the error names the field that is wrong.
    fn with_grant(
        cluster: &Cluster,
        name: &VolumeRef,
        mode: OpenMode,
        grant: &AttachGrant,
    ) -> Result<Self, &'static str> {
        let volume = grant.volume.as_ref().filter(|v| v.id != 0).ok_or("volume")?;
        let writes = mode != OpenMode::ReadOnly;
        let page = u64::from(PAGE_BYTES);
        let sector_bytes =
            if volume.sector_bytes == 0 { SECTOR_BYTES } else { volume.sector_bytes };
        let identity: [u8; 16] = grant.cluster.as_ref().try_into().map_err(|_| "cluster")?;
        let bad = [
            (grant.layer == 0, "layer"),
            (grant.seq == 0, "seq"),
            ((grant.epoch != 0) != writes, "epoch"),
            (grant.size_bytes > VOLUME_BYTES_MAX || !grant.size_bytes.is_multiple_of(page), "size"),
            (![SECTOR_BYTES, PAGE_BYTES].contains(&sector_bytes), "sector size"),
            (grant.ancestry.len() > ANCESTRY_DEPTH_MAX, "ancestry"),
            (grant.ancestry.iter().any(|a| a.layer == 0), "ancestry"),
        ];
        if let Some((_, field)) = bad.into_iter().find(|(is_bad, _)| *is_bad) {
            return Err(field);
        }
        let live_reader = !writes && name.snapshot.is_none();
        let seq = if live_reader { LIVE_READ_SEQ } else { VolumeSeq(grant.seq) };
        let layer = LayerId(grant.layer);
        let parent = |a: &ogee_proto::mds::Ancestor| Ancestor {
            layer: LayerId(a.layer),
            seq: VolumeSeq(a.seq),
        };
        let live = LiveVolume {
            volume: VolumeId(volume.id),
            absent_ttl: cluster.0.config.timing.live_layout_ttl,
        };
        let info = AttachInfo {
            name: name.clone(),
            volume: VolumeId(volume.id),
            layer,
            epoch: AttachEpoch(grant.epoch),
            sector_bytes,
        };
        let chain = grant.ancestry.iter().map(parent).collect();
        let layout = LayoutCache::new(layer, live_reader.then_some(live));
        let at = Attachment::new(cluster.0.clone(), info, chain, layout, seq, grant.size_bytes);
        let session = ClientSession::new(identity, cluster.0.config.network.clone());
        Ok(Self { at, backup: None, session, serial: None })
    }

    /// The identity of this attach.
    pub fn attach_info(&self) -> &AttachInfo {
        &self.at.info
    }

    /// The visible layers with the seq that each is read at: the attached layer (for a snapshot, at
    /// the snapshot's seq), then its ancestors, nearest first.
    pub fn moments(&self) -> Vec<Moment> {
        self.at.moments().collect()
    }

    /// Whether the pages changed since `moment` can be computed. It must be one of
    /// [`Volume::moments`] or earlier in the same layer. Otherwise every page counts as changed.
    pub fn can_compare(&self, moment: Moment) -> bool {
        self.at.can_compare(moment)
    }

    /// The limits currently enforced.
    pub fn limits(&self) -> VolumeLimits {
        self.at.throttle.limits()
    }

    /// Overrides the serial for this handle and those made from it. [`DeviceInfo`] has the format.
    #[must_use]
    pub fn with_serial(self, serial: &str) -> Self {
        Self { serial: Some(serial.into()), ..self }
    }

    /// Counters for all handles since the volume was opened.
    pub fn stats(&self) -> VolumeStats {
        self.at.stats.snapshot()
    }

    /// Measures the volume's space in the cluster. Sends one query per chunk (16 MiB) of every
    /// placed segment (1 GiB), and calls `told(done, total)` after each segment. Ignores rate
    /// limits and the IO timeout, and waits for copysets without a leader. Cancellation-safe.
    ///
    /// # Errors
    /// A query fails permanently, or the volume was closed.
    pub async fn space(&self, told: impl FnMut(u32, u32)) -> IoResult<VolumeSpace> {
        let size = self.info().size_bytes;
        let counted = async {
            let _ticket = self.at.gate.enter_read()?;
            self.path().space(size, told).await
        };
        counted.await.map_err(|failure| failure.during("space", 0, size))
    }

    /// Starts recording the order in which pages are first read through any handle, up to
    /// `limit_bytes` of pages. Only the first call has an effect.
    pub fn record(&self, limit_bytes: u64) {
        // An error means that it is recording already.
        let _ = self.at.recorder.set(ProfileRecorder::new(limit_bytes));
    }

    /// The pages that [`Volume::record`] has recorded so far, in order.
    pub fn recorded(&self) -> Vec<PageRun> {
        self.at.recorder.get().map(ProfileRecorder::runs).unwrap_or_default()
    }

    /// Refuses new IO on all handles, drains IO in flight, and releases the attach at the MDS.
    /// Without an IO timeout, this waits indefinitely for IO to a copyset that has no quorum.
    ///
    /// On error the volume stays closed for IO, and the caller may retry.
    pub async fn detach(&self) -> Result<(), DetachError> {
        // Close the gate first, so that it refuses the IO that the throttle releases.
        self.at.gate.refuse_new();
        self.at.throttle.close();
        self.at.gate.close().await;
        if !self.at.is_read_only() && !self.is_fenced() {
            let (volume, epoch) = (self.at.info.volume.0, self.at.info.epoch.0);
            let request = DetachVolumeRequest { volume, epoch, unclean: self.at.gate.has_strays() };
            match self.at.cluster.mds.detach_volume(request).await {
                // `Fenced` and `NotFound` mean that the attach has already ended.
                Err(e) if !matches!(e.kind, MdsErrorKind::Fenced | MdsErrorKind::NotFound) => {
                    return Err(DetachError(e));
                }
                _ => {}
            }
        }
        self.at.end(false);
        self.at.stop_tasks();
        Ok(())
    }

    /// Loads the layout, skipping any part for which the MDS does not reply.
    pub(crate) async fn load_layout(&self) {
        let loading =
            self.at.cluster.control().spawn(control::load_layout(Arc::downgrade(&self.at)));
        if let Err(error) = loading.await {
            tracing::debug!(target: "controlpath", %error, "load layout");
        }
    }

    /// Combines the attach of `granted` with this handle's connections and serial.
    pub(crate) fn with_attach_of(&self, granted: &Self) -> Self {
        Self { at: granted.at.clone(), backup: granted.backup.clone(), ..self.clone() }
    }

    /// Whether another attach has taken the volume. If so, this one never serves IO again.
    pub fn is_fenced(&self) -> bool {
        self.at.gate.check() == Err(IoErrorKind::Fenced)
    }

    pub(crate) fn at(&self) -> &Attachment {
        &self.at
    }

    fn path(&self) -> DataPath<'_> {
        DataPath { at: &self.at, session: &self.session }
    }

    /// The device on top of [`Self::path`], while the volume needs its backup. Its IO is boxed, so
    /// that the futures of plain volumes stay small.
    fn backed(&self) -> Option<BackedDevice<'_>> {
        let backup = self.backup.as_deref().filter(|backup| !backup.is_complete())?;
        Some(BackedDevice { plain: self.path(), backup })
    }

    fn size(&self) -> u64 {
        *self.at.size.borrow()
    }

    fn check(&self, offset: u64, len: u64, len_max: u64) -> Result<(), IoErrorKind> {
        check_range((offset, len), (self.size(), self.at.info.sector_bytes), len_max)
    }

    fn check_write(&self, offset: u64, len: u64, len_max: u64) -> Result<(), IoFailure> {
        self.check(offset, len, len_max)?;
        if self.at.is_read_only() { Err(IoErrorKind::ReadOnly.into()) } else { Ok(()) }
    }

    async fn zero(&self, verb: Verb, offset: u64, len: u64) -> IoResult<()> {
        let io = async {
            self.check_write(offset, len, u64::MAX)?;
            let ticket = self.at.gate.enter_write().await?;
            // Take the ticket first, so that flush, hold and detach wait for writes queued here.
            let queued = self.at.order.enter(offset..offset + len);
            queued.turn().await;
            match self.backed() {
                None => io::zero(&self.path(), &ticket, offset, len).await,
                Some(backed) => Box::pin(io::zero(&backed, &ticket, offset, len)).await,
            }
        };
        self.timed(verb, offset, len, io).await
    }

    /// Applies the rate limits, even to IO that will be refused. Zeroing unplaced segments is
    /// exempt: it costs nothing, and creating a file system does it to the whole disk.
    async fn throttle(&self, timer: &OpTimer<'_>, verb: Verb, offset: u64, len: u64) {
        let (lane, bytes) = match verb {
            Verb::Read => (Lane::Read, len.min(LEN_MAX)),
            Verb::Write => (Lane::Write, len.min(LEN_MAX)),
            Verb::Flush => return,
            _ if self.at.layout.is_unplaced(offset..offset.saturating_add(len)) => return,
            Verb::Discard | Verb::WriteZeroes => (Lane::Write, 0),
        };
        if self.at.throttle.enter(lane, bytes).await {
            timer.was_throttled();
        }
    }

    /// Runs an IO under the rate limits and the timeout, counts it, and adds context to its error.
    async fn timed<T>(
        &self,
        verb: Verb,
        offset: u64,
        len: u64,
        io: impl Future<Output = Result<T, IoFailure>>,
    ) -> IoResult<T> {
        let timer = self.at.stats.start(verb);
        self.throttle(&timer, verb, offset, len).await;
        let done = self.at.in_time(io).await;
        let value = done.map_err(|failure| failure.during(verb.as_str(), offset, len))?;
        timer.done(len);
        Ok(value)
    }
}

/// The default serial number that guests see for a volume.
pub fn serial(volume: VolumeId) -> String {
    format!("ogee{:016x}", volume.0)
}

impl BlockDevice for Volume {
    fn info(&self) -> DeviceInfo {
        let own = || serial(self.at.info.volume);
        DeviceInfo {
            size_bytes: self.size(),
            read_only: self.at.is_read_only(),
            sector_bytes: self.at.info.sector_bytes,
            serial: self.serial.as_deref().map_or_else(own, str::to_owned),
        }
    }

    fn for_thread(&self) -> Self {
        Self { session: self.session.another(), ..self.clone() }
    }

    async fn read(&self, offset: u64, len: u32) -> IoResult<ReadData> {
        let io = async {
            self.check(offset, u64::from(len), LEN_MAX)?;
            if let Some(recorder) = self.at.recorder.get() {
                recorder.touch(offset, len);
            }
            let _ticket = self.at.gate.enter_read()?;
            match self.backed() {
                None => io::read(&self.path(), offset, len).await,
                Some(backed) => Box::pin(io::read(&backed, offset, len)).await,
            }
        };
        self.timed(Verb::Read, offset, u64::from(len), io).await
    }

    async fn write(&self, offset: u64, data: Bytes) -> IoResult<()> {
        let len = data.len() as u64;
        let io = async {
            self.check_write(offset, len, LEN_MAX)?;
            let ticket = self.at.gate.enter_write().await?;
            // Take the ticket first, so that flush, hold and detach wait for writes queued here.
            let queued = self.at.order.enter(offset..offset + len);
            queued.turn().await;
            match self.backed() {
                None => io::write(&self.path(), &ticket, offset, data).await,
                Some(backed) => Box::pin(io::write(&backed, &ticket, offset, data)).await,
            }
        };
        self.timed(Verb::Write, offset, len, io).await
    }

    /// A write is durable when it completes, so there is nothing to send. Waits for the writes of
    /// all handles that started before, as `docs/internals/invariants.md` promises.
    async fn flush(&self) -> IoResult<()> {
        let io = async { self.at.gate.settle().await.map_err(IoFailure::from) };
        self.timed(Verb::Flush, 0, 0, io).await
    }

    async fn discard(&self, offset: u64, len: u64) -> IoResult<()> {
        self.zero(Verb::Discard, offset, len).await
    }

    async fn write_zeroes(&self, offset: u64, len: u64) -> IoResult<()> {
        self.zero(Verb::WriteZeroes, offset, len).await
    }

    /// Extents have page granularity. The result ends soon after the second extent starts, or after
    /// 1 GiB of placed chunks. `since` must be one of [`Volume::moments`] or earlier in the same
    /// layer. Otherwise (say, if a rollback discarded it) everything counts as changed, as it does
    /// on older chunkservers. Sends one query per placed chunk (16 MiB). Not counted as an IO.
    async fn extents(&self, offset: u64, len: u64, since: Option<Moment>) -> IoResult<Vec<Extent>> {
        let io = async {
            self.check(offset, len, u64::MAX)?;
            let _ticket = self.at.gate.enter_read()?;
            match self.backed() {
                None => extents(&self.path(), offset, len, since).await,
                Some(backed) => Box::pin(extents(&backed, offset, len, since)).await,
            }
        };
        self.at.in_time(io).await.map_err(|failure| failure.during("extents", offset, len))
    }

    /// Finds the leaders of the copysets that the layout names and connects to them.
    async fn warm_up(&self) {
        for copyset in self.at.layout.copysets(WARM_COPYSETS_MAX) {
            // The first IO retries an unreachable leader.
            let _ = self.path().connection(copyset).await;
        }
    }

    /// Applies only to a live volume that is open read-only.
    async fn renewed(&self) -> Option<Self> {
        if !self.at.is_read_only() || self.at.info.name.snapshot.is_some() {
            return None;
        }
        let now = Box::pin(renew::renewed(self)).await?;
        Some(Self { serial: self.serial.clone(), ..now })
    }

    fn leave(&self) {
        self.at.end(false);
        self.at.stop_tasks();
    }

    fn resized(&self) -> watch::Receiver<u64> {
        self.at.size.subscribe()
    }
}
