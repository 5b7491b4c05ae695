//! State shared by the handles, the IO path and the control task of one open volume.
//!
//! Invariant: the identity of the attach (volume, layer, epoch, ancestry) never changes. Only the
//! admission state (seq, lifecycle), the caches and the size do, and the size only grows. Sessions
//! belong to the handles.

use crate::backed::profile::ProfileRecorder;
use crate::block_device::{IoErrorKind, SnapshotPosition};
use crate::cluster::{ClusterInner, LimitsPolicy};
use crate::limits::throttle::{self, Throttle};
use crate::path::admission::Admission;
use crate::path::attempt::IoFailure;
use crate::path::fence::FenceTable;
use crate::path::full_pool::SpaceQueues;
use crate::path::layout::LayoutCache;
use crate::path::ticket::HeldTicket;
use crate::path::write_order::WriteOrder;
use crate::stats::Stats;
use ogee_common::id::{AttachEpoch, LayerId, VolumeId, VolumeSeq};
use ogee_common::name::VolumeRef;
use ogee_common::qos::VolumeLimits;
use ogee_proto::data::{Ancestor, LIVE_READ_SEQ};
use parking_lot::Mutex;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;

/// The identity of an open volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttachInfo {
    /// The name of the volume or snapshot.
    pub name: VolumeRef,
    /// The volume.
    pub volume: VolumeId,
    /// The layer read and written.
    pub layer: LayerId,
    /// The attach epoch; 0 when read-only.
    pub epoch: AttachEpoch,
    /// Bytes of a logical sector: IO is in multiples of it.
    pub sector_bytes: u32,
    /// The seq that each visible layer had at its last salvage, if it had one.
    pub salvaged_at: Vec<SnapshotPosition>,
}

impl AttachInfo {
    /// Whether this snapshot may have lost writes in a salvage, and so differs from its copies.
    pub fn is_salvaged(&self, snapshot: SnapshotPosition) -> bool {
        self.salvaged_at.iter().any(|at| at.layer == snapshot.layer && snapshot.seq < at.seq)
    }
}

#[derive(Debug)]
pub(crate) struct Attachment {
    pub(crate) cluster: Arc<ClusterInner>,
    pub(crate) info: AttachInfo,
    /// Parents of the layer, nearest first.
    pub(crate) chain: Vec<Ancestor>,
    /// Records the boot profile, if enabled.
    pub(crate) recorder: OnceLock<ProfileRecorder>,
    pub(crate) admission: Admission,
    pub(crate) throttle: Throttle,
    pub(crate) order: Arc<WriteOrder>,
    pub(crate) layout: LayoutCache,
    pub(crate) fences: FenceTable,
    pub(crate) ticket: HeldTicket,
    pub(crate) space_queues: SpaceQueues,
    pub(crate) size: watch::Sender<u64>,
    pub(crate) stats: Arc<Stats>,
    /// Wakes the control task to ask the MDS for the current state.
    pub(crate) resubscribe: Arc<Notify>,
    /// Whether the name led to other content when `renew.rs` last got an answer.
    pub(crate) is_replaced: AtomicBool,
    tasks: Mutex<Vec<JoinHandle<()>>>,
}

impl Attachment {
    /// An attach of `size_bytes` whose requests carry `seq`, without limits or tasks.
    pub(crate) fn new(
        cluster: Arc<ClusterInner>,
        info: AttachInfo,
        chain: Vec<Ancestor>,
        layout: LayoutCache,
        seq: VolumeSeq,
        size_bytes: u64,
    ) -> Arc<Self> {
        Arc::new(Self {
            cluster,
            info,
            chain,
            recorder: OnceLock::new(),
            admission: Admission::new(seq),
            throttle: Throttle::default(),
            order: Arc::default(),
            layout,
            fences: FenceTable::default(),
            ticket: HeldTicket::default(),
            space_queues: SpaceQueues::default(),
            size: watch::Sender::new(size_bytes),
            stats: Arc::default(),
            resubscribe: Arc::default(),
            is_replaced: AtomicBool::new(false),
            tasks: Mutex::default(),
        })
    }

    /// Runs a task on the control thread until [`Self::stop_tasks`].
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let task = self.cluster.control().spawn(task);
        self.tasks.lock().push(task);
    }

    /// Runs an IO under the cluster's IO timeout.
    pub(crate) async fn with_io_timeout<T>(
        &self,
        io: impl Future<Output = Result<T, IoFailure>>,
    ) -> Result<T, IoFailure> {
        match self.cluster.config.io_timeout {
            None => io.await,
            Some(limit) => match tokio::time::timeout(limit, io).await {
                Ok(result) => result,
                Err(_) => Err(IoErrorKind::TimedOut.into()),
            },
        }
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.info.epoch.0 == 0
    }

    /// The layers that reads search, nearest first, each with the seq it is read at.
    pub(crate) fn positions(&self) -> impl Iterator<Item = SnapshotPosition> {
        // A writer's own seq must not be given out: later writes carry it too, and after the next
        // snapshot nothing would tell it from that snapshot's position.
        let seq = if self.is_read_only() { self.admission.seq() } else { LIVE_READ_SEQ };
        let own = SnapshotPosition { layer: self.info.layer, seq };
        std::iter::once(own)
            .chain(self.chain.iter().map(|a| SnapshotPosition { layer: a.layer, seq: a.seq }))
    }

    /// See [`crate::Volume::can_compare`].
    pub(crate) fn can_compare(&self, position: SnapshotPosition) -> bool {
        if self.info.is_salvaged(position) {
            return false;
        }
        if position.layer == self.info.layer && self.info.name.snapshot.is_none() {
            return position.seq < self.admission.seq();
        }
        let seen = self.positions().find(|seen| seen.layer == position.layer);
        seen.is_some_and(|seen| position.seq <= seen.seq)
    }

    /// Applies a size reported by the MDS. The size never shrinks.
    pub(crate) fn grow(&self, size_bytes: u64) {
        self.size.send_if_modified(|size| {
            let grows = size_bytes > *size;
            *size = (*size).max(size_bytes);
            grows
        });
    }

    /// Applies limits reported by the MDS, unless this client ignores limits.
    pub(crate) fn limit(self: &Arc<Self>, limits: VolumeLimits) {
        if self.cluster.config.limits == LimitsPolicy::Obey && self.throttle.set(limits) {
            self.spawn(throttle::run(Arc::downgrade(self)));
        }
    }

    /// Ends the attach: admission refuses all IO, including IO that waits in the throttle.
    pub(crate) fn end(&self, fenced: bool) {
        self.admission.end(fenced);
        self.throttle.close();
    }

    /// Ends the attach because the layer no longer exists. Returns the error for all further IO.
    pub(crate) fn lose(&self) -> IoErrorKind {
        if !self.is_read_only() {
            self.end(false);
            return IoErrorKind::Closed;
        }
        self.admission.lose();
        self.throttle.close();
        IoErrorKind::Gone
    }

    pub(crate) fn stop_tasks(&self) {
        for task in self.tasks.lock().drain(..) {
            task.abort();
        }
    }
}

impl Drop for Attachment {
    fn drop(&mut self) {
        self.stop_tasks();
    }
}
