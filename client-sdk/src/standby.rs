//! Prepares to take over a volume that another process of the same client is still writing.
//!
//! Used by `ogee vhost-blk --upgrade`. We first open the volume read-only, to load the layout, find
//! the leaders and connect. That does not disturb the writer or change anything in the MDS. Once
//! the other process has stopped its IO permanently, we *resume* the attach ([`OpenMode::Resume`]).
//! The MDS grants that, with a higher epoch, only if this client still has the volume. IO then uses
//! the new attach over the existing connections.
//!
//! ```text
//!             attach granted
//!   Standby ─────────────────► Attached
//! ```
//!
//! Invariants: IO before the grant fails with [`IoErrorKind::Closed`], so the fence
//! (`attachment/fence.rs`) covers every IO. Only immutable state (placements) carries over from the
//! read-only attach. The caller decides when the other process is done
//! (docs/adr/0015-upgrade-without-reconnection.md).

use crate::attachment::types::{OpenError, OpenMode};
use crate::block_device::{
    BlockDevice, DeviceInfo, Extent, IoError, IoErrorKind, IoFuture, IoResult, ReadData,
    SnapshotPosition,
};
use crate::cluster::Cluster;
use crate::limits::{RETRY_BACKOFF_MAX, RETRY_BACKOFF_MIN};
use crate::volume::Volume;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use ogee_common::backoff::Backoff;
use ogee_common::id::{LayerId, VolumeId};
use ogee_common::name::VolumeRef;
use std::sync::{Arc, OnceLock};
use tokio::sync::watch;

#[derive(Debug)]
struct StandbyShared {
    cluster: Cluster,
    name: VolumeRef,
    attached: OnceLock<Volume>,
}

/// A volume that is ready to be taken over from another process. Clones share the attach;
/// [`BlockDevice::for_thread`] makes a handle for another thread.
#[derive(Debug, Clone)]
pub struct StandbyVolume {
    shared: Arc<StandbyShared>,
    reader: Volume,
    /// This thread's handle of the attached volume, created on first use.
    handle: Arc<OnceLock<Volume>>,
}

impl StandbyVolume {
    /// Opens the volume read-only with [`Volume::open`] and loads its layout. `serial` overrides
    /// the one in [`DeviceInfo`].
    pub fn prepare<'a>(
        cluster: &'a Cluster,
        name: &'a VolumeRef,
        serial: Option<&'a str>,
    ) -> BoxFuture<'a, Result<Self, OpenError>> {
        Box::pin(async move {
            let reader = Volume::open(cluster, name, OpenMode::ReadOnly).await?;
            let reader =
                if let Some(serial) = serial { reader.with_serial(serial) } else { reader };
            reader.load_layout().await;
            let cluster = cluster.clone();
            let name = name.clone();
            let shared = StandbyShared { cluster, name, attached: OnceLock::new() };
            Ok(Self { shared: Arc::new(shared), reader, handle: Arc::default() })
        })
    }

    /// The id of the opened volume. Later renames do not affect it.
    pub fn id(&self) -> VolumeId {
        self.reader.attach_info().volume
    }

    /// The layer that it writes.
    pub fn layer(&self) -> LayerId {
        self.reader.attach_info().layer
    }

    /// Resumes this client's attach. The previous process must have stopped its IO permanently.
    /// Retries until the MDS replies, because a guest depends on it. Idempotent.
    ///
    /// # Errors
    /// Another client has the volume, or the volume is gone.
    pub fn attach(&self) -> BoxFuture<'_, Result<Volume, OpenError>> {
        Box::pin(async move {
            let StandbyShared { cluster, name, attached } = &*self.shared;
            let mut backoff = Backoff::new(RETRY_BACKOFF_MIN, RETRY_BACKOFF_MAX);
            loop {
                if let Some(volume) = attached.get() {
                    return Ok(self.reader.with_attach_of(volume));
                }
                match Volume::open_known(cluster, self.id(), name, OpenMode::Resume).await {
                    Ok(volume) => {
                        volume.at().layout.learn_from(&self.reader.at().layout);
                        let volume = attached.get_or_init(|| volume);
                        return Ok(self.reader.with_attach_of(volume));
                    }
                    Err(OpenError::Attach { source, .. }) if source.kind.passes() => {
                        tracing::warn!(target: "controlpath", volume = %name, error = %source,
                            "taken over, and the MDS does not answer");
                    }
                    Err(error) => return Err(error),
                }
                backoff.wait().await;
            }
        })
    }

    /// This handle of the attached volume.
    fn volume(&self, verb: &'static str, offset: u64, len: u64) -> IoResult<&Volume> {
        if let Some(volume) = self.handle.get() {
            return Ok(volume);
        }
        let closed = IoError { kind: IoErrorKind::Closed, verb, offset, len, source: None };
        let granted = self.shared.attached.get().ok_or(closed)?;
        Ok(self.handle.get_or_init(|| self.reader.with_attach_of(granted)))
    }
}

impl BlockDevice for StandbyVolume {
    fn info(&self) -> DeviceInfo {
        match self.shared.attached.get() {
            Some(volume) => self.reader.with_attach_of(volume).info(),
            // The device will be writable once it is attached.
            None => DeviceInfo { read_only: false, ..self.reader.info() },
        }
    }

    fn for_thread(&self) -> Self {
        Self {
            shared: Arc::clone(&self.shared),
            reader: self.reader.for_thread(),
            handle: Arc::default(),
        }
    }

    fn read(&self, offset: u64, len: u32) -> IoFuture<'_, ReadData> {
        Box::pin(
            async move { self.volume("read", offset, u64::from(len))?.read(offset, len).await },
        )
    }

    fn write(&self, offset: u64, data: Bytes) -> IoFuture<'_, ()> {
        Box::pin(async move {
            self.volume("write", offset, data.len() as u64)?.write(offset, data).await
        })
    }

    fn flush(&self) -> IoFuture<'_, ()> {
        Box::pin(async move { self.volume("flush", 0, 0)?.flush().await })
    }

    fn discard(&self, offset: u64, len: u64) -> IoFuture<'_, ()> {
        Box::pin(async move { self.volume("discard", offset, len)?.discard(offset, len).await })
    }

    fn write_zeroes(&self, offset: u64, len: u64) -> IoFuture<'_, ()> {
        Box::pin(async move {
            self.volume("write zeroes", offset, len)?.write_zeroes(offset, len).await
        })
    }

    fn extents(
        &self,
        offset: u64,
        len: u64,
        since: Option<SnapshotPosition>,
    ) -> IoFuture<'_, Vec<Extent>> {
        Box::pin(
            async move { self.volume("extents", offset, len)?.extents(offset, len, since).await },
        )
    }

    fn warm_up(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.reader.warm_up().await;
        })
    }

    fn leave(&self) {
        if let Some(volume) = self.shared.attached.get() {
            volume.leave();
        }
    }

    /// Call this after `attach`: only the write attach learns of new sizes.
    fn resized(&self) -> watch::Receiver<u64> {
        self.shared.attached.get().unwrap_or(&self.reader).resized()
    }
}
