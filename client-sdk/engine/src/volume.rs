//! An open volume: IO through handles, and detach. `volume/open.rs` attaches it.
//!
//! `write` checks a write, lets it wait its turn and hands it to `path/io.rs`. Invariants: no IO is
//! sent after the detach request. All handles of a volume share its lifecycle, seq and statistics,
//! but each has its own limits on requests in flight.

mod changes;
mod failover;
mod follow;
mod hold;
mod migration;
mod open;
mod renew;
mod sparse;
mod succession;
mod watch;

use crate::attachment::Attachment;
use crate::attachment::admission::WritePermit;
use crate::attachment::layout::LayoutCache;
use crate::attachment::profile::{PageRun, ProfileRecorder};
use crate::attachment::types::{AttachInfo, AttachOptions, OpenMode, OpenResult};
use crate::backed::device::BackedDevice;
use crate::backed::fetch::LazyBackup;
use crate::backup_source::BackupParent;
use crate::block_device::{
    BlockDevice, DeviceInfo, Extent, IoErrorKind, IoFuture, IoResult, ReadData, SnapshotPosition,
};
use crate::cluster::{Cluster, health};
use crate::encryption::{DataKey, Keyring};
use crate::failure::IoFailure;
use crate::mds_client::MdsCallError;
use crate::path::attempt::{DataPath, is_unknown_damage};
use crate::path::extents::extents;
use crate::path::full_pool::GaveWay;
use crate::path::io::{self, ChunkDevice, LEN_MAX, check_range};
use crate::path::space::VolumeSpace;
use crate::qos::token_bucket::Lane;
use crate::session::ClientSession;
use crate::stats::{IoKind, OpTimer, VolumeStats};
use crate::volume::open::{KeyChoice, OpenedVolume};
use crate::volume::renew::Renewal;
use crate::volume::sparse::Part;
use crate::volume::succession::{AttachedLayer, Succession};
use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use ogee_common::name::VolumeRef;
use ogee_common::owner::DiskId;
use ogee_common::qos::VolumeLimits;
use ogee_proto::MdsErrorKind;
use ogee_proto::mds::{DetachVolumeRequest, MarkFilledRequest};
use std::borrow::Cow;
use std::pin::pin;
use std::sync::Arc;

/// Why a volume could not be detached.
#[derive(Debug, thiserror::Error)]
#[error("detach volume")]
pub struct DetachError(#[source] pub MdsCallError);

/// An open volume. Clones share the handle and its connections; [`BlockDevice::for_thread`] creates
/// an independent handle. A volume that is dropped without [`Volume::detach`] stays attached at the
/// MDS until another client takes it.
#[derive(Debug, Clone)]
pub struct Volume {
    /// The attachment with which this handle began. A pool move may have replaced it, so IO goes
    /// through [`Self::following`].
    at: Arc<Attachment>,
    succession: Arc<Succession>,
    /// The backup of the nearest lazy layer, if the volume is being restored lazily.
    backup: Option<Arc<LazyBackup>>,
    session: Arc<ClientSession>,
    /// The data key of an encrypted volume. All layers below this type, including checksums, caches
    /// and backups, see only ciphertext.
    key: Option<DataKey>,
    /// Overrides the volume's serial for this handle.
    serial: Option<Arc<str>>,
}

impl BlockDevice for Volume {
    fn write(&self, offset: u64, data: Bytes) -> IoFuture<'_, ()> {
        // Zero detection is off by default for an encrypted volume, because holes would show the
        // chunkservers which pages are empty.
        let detects_zeroes = self.at.info.detect_zeroes.unwrap_or(self.key.is_none());
        match detects_zeroes.then(|| sparse::split(offset, &data)).flatten() {
            Some(parts) => Box::pin(self.change(IoKind::Write, offset, data.len() as u64, parts)),
            None => self.write_allocated(offset, data),
        }
    }

    fn write_allocated(&self, offset: u64, data: Bytes) -> IoFuture<'_, ()> {
        Box::pin(async move {
            let len = data.len() as u64;
            let io = async {
                self.check_write(offset, len, LEN_MAX)?;
                let data = match &self.key {
                    Some(key) => key.encrypt(offset, data),
                    None => data,
                };
                let data = &data;
                self.following(|now| async move {
                    // Wait while a snapshot has paused writes. The permit counts this write as in
                    // flight, so that a later snapshot or detach waits for it.
                    let permit = now.at.admission.enter_write().await?;
                    // Waits for earlier overlapping writes, so that their retries cannot undo this
                    // one.
                    let queued = now.at.order.enter(offset..offset + len);
                    queued.ready().await;
                    // `backed` is `Some` only during a lazy restore.
                    match now.backed() {
                        None => io::write(&now.path(), &permit, offset, data.clone()).await,
                        Some(backed) => {
                            Box::pin(io::write(&backed, &permit, offset, data.clone())).await
                        }
                    }
                })
                .await
            };
            // Waits for the volume's rate limits, then runs `io`. Pinning it here keeps each
            // wrapping future from holding its own copy.
            self.timed(IoKind::Write, offset, len, pin!(io)).await
        })
    }

    fn info(&self) -> DeviceInfo {
        let own = || self.at.info.disk.serial();
        DeviceInfo {
            size_bytes: self.size(),
            read_only: self.at.is_read_only(),
            sector_bytes: self.at.info.sector_bytes,
            serial: self.serial.as_deref().map_or_else(own, str::to_owned),
        }
    }

    fn for_thread(&self) -> Self {
        Self { session: self.session.for_thread(self.at.cluster.client), ..self.clone() }
    }

    fn read(&self, offset: u64, len: u32) -> IoFuture<'_, ReadData> {
        Box::pin(async move {
            let io = async {
                self.check(offset, u64::from(len), LEN_MAX)?;
                if let Some(recorder) = self.at.recorder.get() {
                    recorder.touch(offset, len);
                }
                let mut data = self
                    .following(|now| async move {
                        let _permit = now.at.admission.enter_read()?;
                        match now.backed() {
                            None => io::read(&now.path(), offset, len).await,
                            Some(backed) => Box::pin(io::read(&backed, offset, len)).await,
                        }
                    })
                    .await?;
                if let Some(key) = &self.key {
                    key.decrypt(offset, &mut data);
                }
                Ok(data)
            };
            self.timed(IoKind::Read, offset, u64::from(len), pin!(io)).await
        })
    }

    /// A write is durable when it completes, so a flush only settles the cancelled or timed-out
    /// writes of all handles. It does not wait for writes in flight, which may be waiting for
    /// space.
    fn flush(&self) -> IoFuture<'_, ()> {
        Box::pin(async move {
            let io = self.following(|now| async move {
                // Count the flush as IO in flight, so that a detach waits for the requests that it
                // sends.
                let _permit = now.at.admission.enter_read()?;
                now.path().settle_abandoned().await
            });
            self.timed(IoKind::Flush, 0, 0, io).await
        })
    }

    fn discard(&self, offset: u64, len: u64) -> IoFuture<'_, ()> {
        Box::pin(self.change(IoKind::Discard, offset, len, vec![Part::Zeros { offset, len }]))
    }

    fn write_zeroes(&self, offset: u64, len: u64) -> IoFuture<'_, ()> {
        Box::pin(self.change(IoKind::WriteZeroes, offset, len, vec![Part::Zeros { offset, len }]))
    }

    /// Extents have page granularity. The result ends soon after the second extent starts, or after
    /// about 1 GiB of placed chunks. Unless [`Volume::can_compare`] accepts `since`, everything
    /// counts as changed. Sends one query per placed chunk (16 MiB). Not counted as an IO.
    fn extents(
        &self,
        offset: u64,
        len: u64,
        since: Option<SnapshotPosition>,
    ) -> IoFuture<'_, Vec<Extent>> {
        Box::pin(async move {
            let io = async {
                self.check(offset, len, u64::MAX)?;
                self.following(|now| async move {
                    let _permit = now.at.admission.enter_read()?;
                    match now.backed() {
                        None => extents(&now.path(), offset, len, since).await,
                        Some(backed) => Box::pin(extents(&backed, offset, len, since)).await,
                    }
                })
                .await
            };
            self.at
                .with_io_timeout(io)
                .await
                .map_err(|failure| failure.during("extents", offset, len))
        })
    }

    fn generation(&self) -> u64 {
        let may_be_renewed = self.at.is_read_only() && self.at.info.name.snapshot.is_none();
        if may_be_renewed { self.at.info.lineage } else { 0 }
    }

    /// Reopens the volume if its content was replaced, for example by a rollback. This applies only
    /// to a live volume that is open read-only.
    fn renewed(&self) -> BoxFuture<'_, Option<Self>> {
        Box::pin(async move {
            if !self.at.is_read_only() || self.at.info.name.snapshot.is_some() {
                return None;
            }
            let now = match renew::renewed(&self.now().at, self.same_key()).await? {
                Renewal::Reopened(opened) => Self::new(opened),
                Renewal::Gone => self.gone(),
            };
            Some(Self { serial: self.serial.clone(), ..now.for_thread() })
        })
    }

    fn leave(&self) {
        self.succession.end();
    }

    fn resized(&self) -> tokio::sync::watch::Receiver<u64> {
        self.at.size.subscribe()
    }
}

/// Stores all `parts` concurrently. They all finish even if one fails, so that none is in flight
/// when the range leaves the write order.
async fn store(
    device: &impl ChunkDevice,
    permit: &WritePermit<'_>,
    kind: IoKind,
    parts: &[Part],
) -> Result<(), IoFailure> {
    let stores = parts.iter().cloned().map(|part| async move {
        match part {
            Part::Data { offset, data } => io::write(device, permit, offset, data).await,
            Part::Zeros { offset, len } if kind == IoKind::Write => {
                io::write_as_holes(device, permit, offset, len).await
            }
            Part::Zeros { offset, len } => io::zero(device, permit, offset, len).await,
        }
    });
    join_all(Vec::from_iter(stores)).await.into_iter().collect()
}

impl Volume {
    /// Attaches a volume or snapshot. Connects to chunkservers on demand. A second `open` for
    /// writing through the same [`Cluster`] fences the first even without `steal`, because the MDS
    /// sees the same client. An encrypted volume needs its key in [`crate::ClusterConfig::keys`].
    pub async fn open(cluster: &Cluster, volume: &VolumeRef, mode: OpenMode) -> OpenResult<Self> {
        Self::open_with(cluster, volume, mode, cluster.keys()).await
    }

    /// Like [`Volume::open`], but with other keys than the cluster's.
    pub async fn open_with(
        cluster: &Cluster,
        volume: &VolumeRef,
        mode: OpenMode,
        keys: &Keyring,
    ) -> OpenResult<Self> {
        let options = &AttachOptions::default();
        OpenedVolume::open(cluster, None, volume, mode, options, KeyChoice::Find(keys))
            .await
            .map(Self::new)
    }

    /// Opens the bytes as they are stored, which needs no key. **They may be ciphertext**, so use
    /// this for backups and never for a guest. `data_key` is the fingerprint of the data key that
    /// the caller expects, or 0 for an unencrypted volume. Fails with `needs-key` if it does not
    /// match.
    pub async fn open_stored(
        cluster: &Cluster,
        volume: &VolumeRef,
        mode: OpenMode,
        data_key: u64,
    ) -> OpenResult<Self> {
        Self::open_stored_as(cluster, volume, mode, data_key, &AttachOptions::default()).await
    }

    /// Like [`Volume::open_stored`], for an owner or a holder.
    pub async fn open_stored_as(
        cluster: &Cluster,
        volume: &VolumeRef,
        mode: OpenMode,
        data_key: u64,
        options: &AttachOptions,
    ) -> OpenResult<Self> {
        OpenedVolume::open(cluster, None, volume, mode, options, KeyChoice::Stored(data_key))
            .await
            .map(Self::new)
    }

    /// Like [`Volume::open`], but for an owner, and by id. `last_name` is only for messages. Fails
    /// with `not-found` in another cluster, unless a volume there has adopted the id.
    pub async fn open_disk(
        cluster: &Cluster,
        disk: DiskId,
        last_name: &VolumeRef,
        mode: OpenMode,
        options: &AttachOptions,
    ) -> OpenResult<Self> {
        let key = KeyChoice::Find(cluster.keys());
        OpenedVolume::open(cluster, Some(disk), last_name, mode, options, key).await.map(Self::new)
    }

    /// Completes a migration to this reader by attaching for writing. It reuses the reader's key,
    /// because the guest already runs here and must not wait for a key lookup.
    pub(crate) async fn take_over(&self, options: &AttachOptions) -> OpenResult<Self> {
        let cluster = Cluster(self.at.cluster.clone());
        let AttachInfo { disk, name, .. } = &self.at.info;
        OpenedVolume::open(
            &cluster,
            Some(*disk),
            name,
            OpenMode::TakeOver,
            options,
            self.same_key(),
        )
        .await
        .map(Self::new)
    }

    /// The key choice for another attach that continues this one.
    fn same_key(&self) -> KeyChoice<'_> {
        self.key.as_ref().map_or(KeyChoice::Stored(self.at.info.data_key), KeyChoice::Known)
    }

    fn new(OpenedVolume { at, backup, session, key }: OpenedVolume) -> Self {
        let succession = Succession::new(AttachedLayer { at: at.clone(), backup: backup.clone() });
        follow::start(&succession, &session);
        Self { at, succession, backup, session, key, serial: None }
    }

    /// The identity of this attach when it began. A move to another pool changes layer and epoch.
    pub fn attach_info(&self) -> &AttachInfo {
        &self.at.info
    }

    /// The visible layers with the seq that each is read at: the attached layer (for a snapshot, at
    /// the snapshot's seq), then its ancestors, nearest first.
    ///
    /// Only a snapshot records a point in time. For a live volume the first position means "the
    /// newest content", and every page counts as changed since then. To track changes, take a
    /// snapshot.
    pub fn positions(&self) -> Vec<SnapshotPosition> {
        self.now().at.positions().collect()
    }

    /// The backing backup that a lazily restored volume depended on when it was opened.
    pub fn backing_backup(&self) -> Option<&BackupParent> {
        self.backup.as_ref().map(|backup| &backup.parent)
    }

    /// Whether the pages changed since `position` can be computed. It must be the position of a
    /// snapshot, even a deleted one, that this content descends from. Otherwise (say, if a rollback
    /// left that snapshot behind, or a salvage may have changed it) every page counts as changed.
    pub fn can_compare(&self, position: SnapshotPosition) -> bool {
        self.now().at.can_compare(position)
    }

    /// The limits currently enforced.
    pub fn limits(&self) -> VolumeLimits {
        self.now().at.throttle.limits()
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
    /// placed segment (1 GiB), and calls `on_progress(done, total)` after each segment. Ignores
    /// rate limits and the IO timeout, and waits for copysets without a leader. Cancellation-safe.
    ///
    /// # Errors
    /// A query fails permanently, or the volume was closed.
    pub async fn space(&self, on_progress: impl FnMut(u32, u32) + Send) -> IoResult<VolumeSpace> {
        let size = self.info().size_bytes;
        let on_progress = &parking_lot::Mutex::new(on_progress);
        let counted = self.following(|now| async move {
            let _permit = now.at.admission.enter_read()?;
            now.path().space(size, &mut |done, total| on_progress.lock()(done, total)).await
        });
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
    /// It does not wait for cancelled or failed writes: the next writer's fence shuts those out.
    ///
    /// On error the volume stays closed for IO, and the caller may retry.
    pub fn detach(&self) -> BoxFuture<'_, Result<(), DetachError>> {
        Box::pin(async move {
            self.succession.close();
            let at = self.succession.now().at;
            at.admission.close().await;
            if !self.at.is_read_only() && !self.is_fenced() {
                let volume = self.at.info.volume.0;
                let epoch = at.info.epoch.0;
                let request = DetachVolumeRequest {
                    volume,
                    epoch,
                    unclean: at.admission.has_abandoned_writes(),
                };
                match self.at.cluster.mds.detach_volume(request).await {
                    // `Fenced` and `NotFound` mean that the attach has already ended.
                    Err(e) if !matches!(e.kind, MdsErrorKind::Fenced | MdsErrorKind::NotFound) => {
                        return Err(DetachError(e));
                    }
                    _ => {}
                }
            }
            self.succession.end();
            Ok(())
        })
    }

    /// Tells the MDS that a restore or an import has written all of this new volume. If the cluster
    /// is later recovered to a state from before this call, missing pages then give errors instead
    /// of zeros.
    pub fn mark_filled(&self) -> BoxFuture<'_, Result<(), crate::MdsCallError>> {
        let info = &self.succession.now().at.info;
        let request = MarkFilledRequest { volume: info.volume.0, epoch: info.epoch.0 };
        Box::pin(async move { self.at.cluster.mds.mark_filled(request).await.map(drop) })
    }

    /// Loads the layout, skipping any part for which the MDS does not reply.
    pub(crate) async fn load_layout(&self) {
        let loading = self.at.cluster.control().spawn(watch::load_layout(Arc::downgrade(&self.at)));
        if let Err(error) = loading.await {
            tracing::debug!(target: "controlpath", %error, "load layout");
        }
    }

    /// Returns a handle that does its IO through the attach of `granted`, but keeps this handle's
    /// connections and serial.
    pub(crate) fn with_attach_of(&self, granted: &Self) -> Self {
        Self { session: self.session.clone(), serial: self.serial.clone(), ..granted.clone() }
    }

    /// A read-only device that looks like this one and fails all IO with `Gone`.
    fn gone(&self) -> Self {
        let info = self.at.info.clone();
        let layout = LayoutCache::new(info.layer, None);
        let seq = self.at.admission.seq();
        let at = Attachment::new(self.at.cluster.clone(), info, vec![], layout, seq, self.size());
        at.lose();
        let succession = Succession::new(AttachedLayer { at: at.clone(), backup: None });
        succession.close();
        Self { at, succession, backup: None, ..self.clone() }
    }

    /// Whether another attach has taken the volume. If so, this one never serves IO again.
    pub fn is_fenced(&self) -> bool {
        self.succession.is_fenced()
    }

    pub(crate) fn at(&self) -> &Attachment {
        &self.at
    }

    /// A view of this handle with the volume's current attachment.
    fn now(&self) -> Cow<'_, Self> {
        if self.succession.is_untouched() {
            return Cow::Borrowed(self);
        }
        let AttachedLayer { at, backup } = self.succession.now();
        Cow::Owned(Self {
            at,
            backup,
            succession: self.succession.clone(),
            session: self.session.clone(),
            key: self.key.clone(),
            serial: self.serial.clone(),
        })
    }

    /// Runs `io` on the volume's current attachment. If it fails because the volume is moving or
    /// has moved to another pool, runs it again on the attachment that is current then.
    async fn following<'a, T, F>(&'a self, io: impl Fn(Cow<'a, Self>) -> F) -> Result<T, IoFailure>
    where
        F: Future<Output = Result<T, IoFailure>>,
    {
        loop {
            if self.succession.is_in_doubt() {
                Box::pin(self.succession.decided()).await;
            }
            let now = self.now();
            let layer = now.at.info.layer;
            let failure = match io(now).await {
                Ok(done) => return Ok(done),
                Err(failure) => failure,
            };
            let gave_way = failure.source.as_ref().is_some_and(|source| source.is::<GaveWay>());
            if !gave_way && !Box::pin(follow::has_left(&self.succession, layer)).await {
                return Err(failure);
            }
        }
    }

    fn path(&self) -> DataPath<'_> {
        DataPath::new(&self.at, &self.session)
    }

    /// The device on top of [`Self::path`] during a lazy restore; normally `None`. Its IO is boxed,
    /// so that the futures of plain volumes stay small.
    fn backed(&self) -> Option<BackedDevice<'_>> {
        let backup = self.backup.as_deref().filter(|backup| !backup.is_complete())?;
        Some(BackedDevice::new(self.path(), backup))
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

    /// Stores `parts`, which together cover the range, as one IO.
    async fn change(&self, kind: IoKind, offset: u64, len: u64, parts: Vec<Part>) -> IoResult<()> {
        let io = async {
            self.check_write(offset, len, if kind == IoKind::Write { LEN_MAX } else { u64::MAX })?;
            let encrypted = |part| match (part, &self.key) {
                (Part::Data { offset, data }, Some(key)) => {
                    Part::Data { offset, data: key.encrypt(offset, data) }
                }
                (part, _) => part,
            };
            let parts = &Vec::from_iter(parts.into_iter().map(encrypted));
            self.following(|now| async move {
                let permit = now.at.admission.enter_write().await?;
                let queued = now.at.order.enter(offset..offset + len);
                queued.ready().await;
                match now.backed() {
                    None => store(&now.path(), &permit, kind, parts).await,
                    Some(backed) => Box::pin(store(&backed, &permit, kind, parts)).await,
                }
            })
            .await
        };
        self.timed(kind, offset, len, pin!(io)).await
    }

    /// Applies the rate limits, even to IO that will be refused. Zeroing unplaced segments is
    /// exempt: it costs nothing, and creating a file system does it to the whole disk.
    async fn throttle(&self, timer: &OpTimer<'_>, kind: IoKind, offset: u64, len: u64) {
        let (lane, bytes) = match kind {
            IoKind::Read => (Lane::Read, len.min(LEN_MAX)),
            IoKind::Write => (Lane::Write, len.min(LEN_MAX)),
            IoKind::Flush => return,
            _ if self.at.layout.is_unplaced(offset..offset.saturating_add(len)) => return,
            IoKind::Discard | IoKind::WriteZeroes => (Lane::Write, 0),
        };
        let was_slowed = lane == Lane::Write && self.at.slowdown.enter(bytes).await;
        if self.at.throttle.enter(lane, bytes).await || was_slowed {
            timer.was_throttled();
        }
    }

    async fn report_failed_read(&self, offset: u64, len: u64) {
        let failed = &self.at.stats.failed_reads;
        let is_first = failed.all().is_empty();
        failed.add(offset, len);
        if is_first {
            health::report_once(&self.at.cluster).await;
        }
    }

    /// Runs an IO under the rate limits and the timeout, counts it, and adds context to its error.
    async fn timed<T>(
        &self,
        kind: IoKind,
        offset: u64,
        len: u64,
        io: impl Future<Output = Result<T, IoFailure>>,
    ) -> IoResult<T> {
        let timer = self.at.stats.start(kind);
        self.now().throttle(&timer, kind, offset, len).await;
        let _waiting = self.at.stats.start_waiting();
        let done = self.at.with_io_timeout(io).await;
        if kind == IoKind::Read && done.as_ref().is_err_and(is_unknown_damage) {
            Box::pin(self.report_failed_read(offset, len)).await;
        }
        let value = done.map_err(|failure| failure.during(kind.as_str(), offset, len))?;
        self.at.stats.failed_reads.clear(offset, len);
        timer.done(len);
        Ok(value)
    }
}
