//! State shared by the handles, the IO path and the control task of one open volume.
//!
//! Invariant: the identity of the attach (volume, layer, epoch, ancestry) never changes. Only the
//! admission state (seq, lifecycle), the caches and the size change, and the size only grows.
//! Sessions belong to the handles. Moving the volume to another pool replaces the whole attachment
//! (`volume/succession.rs`).
//!
//! Each submodule holds one part of this state. The submodules do not depend on `Attachment` and
//! send no requests to copysets; [`crate::path`] does that.

pub(crate) mod abandoned;
pub(crate) mod admission;
pub(crate) mod fence;
pub(crate) mod held_ticket;
pub(crate) mod layout;
pub(crate) mod profile;
pub(crate) mod read_indexes;
pub(crate) mod space_queues;
pub(crate) mod types;
pub(crate) mod write_order;

use crate::attachment::admission::Admission;
use crate::attachment::fence::FenceTable;
use crate::attachment::held_ticket::HeldTicket;
use crate::attachment::layout::LayoutCache;
use crate::attachment::profile::ProfileRecorder;
use crate::attachment::read_indexes::ReadIndexes;
use crate::attachment::space_queues::SpaceQueues;
use crate::attachment::types::AttachInfo;
use crate::attachment::write_order::WriteOrder;
use crate::block_device::{IoErrorKind, SnapshotPosition};
use crate::cluster::config::LimitsPolicy;
use crate::cluster::config::Workload;
use crate::cluster::load::LoadMeter;
use crate::cluster::reported::ReportedVolume;
use crate::cluster::state::ClusterState;
use crate::congestion::Windows;
use crate::failure::{IoFailure, Result};
use crate::mds_client::MdsCallError;
use crate::qos::slowdown::Slowdown;
use crate::qos::throttle::Throttle;
use crate::stats::Stats;
use ogee_common::id::{CopysetId, VolumeSeq};
use ogee_proto::MdsErrorKind;
use ogee_proto::access::Holder;
use ogee_proto::data::{Ancestor, LIVE_READ_SEQ};
use ogee_proto::mds::GetCopysetsRequest;
use ogee_proto::mds::VolumeLimits;
use ogee_proto::volume_limits;
use parking_lot::Mutex;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, Weak};
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;

#[derive(Debug)]
pub(crate) struct Attachment {
    pub(crate) cluster: Arc<ClusterState>,
    pub(crate) info: AttachInfo,
    /// Parents of the layer, nearest first.
    pub(crate) chain: Vec<Ancestor>,
    /// Records the boot profile, if enabled.
    pub(crate) recorder: OnceLock<ProfileRecorder>,
    pub(crate) admission: Admission,
    pub(crate) throttle: Throttle,
    pub(crate) slowdown: Slowdown,
    pub(crate) windows: Arc<Windows>,
    pub(crate) order: Arc<WriteOrder>,
    pub(crate) layout: LayoutCache,
    pub(crate) fences: FenceTable,
    pub(crate) read_indexes: ReadIndexes,
    pub(crate) ticket: HeldTicket,
    pub(crate) space_queues: SpaceQueues,
    pub(crate) size: watch::Sender<u64>,
    pub(crate) stats: Arc<Stats>,
    /// Wakes the control task to ask the MDS for the current state.
    pub(crate) resubscribe: Arc<Notify>,
    /// Whether the volume's name referred to different content at the last successful check by
    /// `volume/renew.rs`.
    pub(crate) is_replaced: AtomicBool,
    /// Includes the volume in this client's health reports to the MDS for as long as it is `Some`.
    reported: Mutex<Option<Arc<ReportedVolume>>>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
}

impl Attachment {
    /// Creates an attachment whose requests carry `seq`. It has no IO limits or background tasks
    /// yet.
    pub(crate) fn new(
        cluster: Arc<ClusterState>,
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
            slowdown: Slowdown::default(),
            windows: Windows::new(),
            order: Arc::default(),
            layout,
            fences: FenceTable::default(),
            read_indexes: ReadIndexes::default(),
            ticket: HeldTicket::default(),
            space_queues: SpaceQueues::default(),
            size: watch::Sender::new(size_bytes),
            stats: Arc::default(),
            resubscribe: Arc::default(),
            is_replaced: AtomicBool::new(false),
            reported: Mutex::default(),
            tasks: Mutex::default(),
        })
    }

    /// Takes over the size watch, statistics and congestion windows of the attachment from before a
    /// pool move, so that users and front ends see no discontinuity.
    pub(crate) fn inherit(&mut self, earlier: &Self) {
        self.size = earlier.size.clone();
        self.stats = earlier.stats.clone();
        self.windows = earlier.windows.clone();
        if earlier.layout.is_anchored() {
            self.layout.anchor(&self.info);
        }
    }

    /// Includes this volume in the client's reports to the MDS, until the attach ends.
    pub(crate) fn start_reporting(&self) {
        let volume = ReportedVolume {
            meter: LoadMeter::since(&self.stats.snapshot()),
            id: self.info.volume,
            name: self.info.name.clone(),
            stats: self.stats.clone(),
        };
        *self.reported.lock() = Some(self.cluster.volumes.add(volume));
    }

    /// Runs a task on the control thread until [`Self::stop_tasks`].
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let task = self.cluster.control().spawn(task);
        self.tasks.lock().push(task);
    }

    /// Runs an IO under the cluster's IO timeout.
    pub(crate) async fn with_io_timeout<T>(
        &self,
        io: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        match self.cluster.config.io_timeout {
            None => io.await,
            Some(limit) if self.cluster.config.workload == Workload::Bulk => {
                self.cluster.backlog.until_stalled(limit, std::pin::pin!(io)).await
            }
            Some(limit) => match tokio::time::timeout(limit, io).await {
                Ok(result) => result,
                Err(_) => Err(IoErrorKind::TimedOut.into()),
            },
        }
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.info.epoch.0 == 0
    }

    /// Whether this client only reads a volume that others may write.
    pub(crate) fn is_live_reader(&self) -> bool {
        self.is_read_only() && self.info.name.snapshot.is_none()
    }

    /// The layers that reads search, nearest first, each with the seq it is read at.
    pub(crate) fn positions(&self) -> impl Iterator<Item = SnapshotPosition> {
        // Do not expose a writer's current seq as a position. Later writes carry the same seq, so
        // after the next snapshot it would be mistaken for that snapshot's position.
        let seq = if self.is_read_only() { self.admission.seq() } else { LIVE_READ_SEQ };
        let own = SnapshotPosition { layer: self.info.layer, seq };
        std::iter::once(own)
            .chain(self.chain.iter().map(|a| SnapshotPosition { layer: a.layer, seq: a.seq }))
    }

    /// See [`crate::Volume::can_compare`].
    pub(crate) fn can_compare(&self, position: SnapshotPosition) -> bool {
        !self.info.is_salvaged(position) && self.descends_from(position)
    }

    /// Whether the attached volume or snapshot descends from `position`: its content is the content
    /// at `position` plus any later writes.
    pub(crate) fn descends_from(&self, position: SnapshotPosition) -> bool {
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

    /// Applies the volume's IO limits and its tenant's ceiling, as reported by the MDS. A tenant's
    /// client obeys the ceiling even if it is configured to ignore the volume's own limits.
    pub(crate) fn limit(
        self: &Arc<Self>,
        own: Option<&VolumeLimits>,
        ceiling: Option<&VolumeLimits>,
    ) {
        let config = &self.cluster.config;
        let is_of_tenant = config.network.certificate().is_some_and(
            |own| matches!(&own.holder, Holder::Member(who) if who.tenant().is_some()),
        );
        let limits = match config.limits {
            LimitsPolicy::Obey => volume_limits(own).capped(volume_limits(ceiling)),
            LimitsPolicy::Ignore => volume_limits(ceiling.filter(|_| is_of_tenant)),
        };
        if self.throttle.set(limits) {
            self.spawn(run_throttle_timer(Arc::downgrade(self), |at| &at.throttle));
        }
    }

    /// Limits the write rate so that a pool move can catch up. A rate of 0 removes the limit.
    pub(crate) fn slow(self: &Arc<Self>, bytes_per_second: u64) {
        if self.slowdown.set(bytes_per_second) {
            self.spawn(run_throttle_timer(Arc::downgrade(self), |at| &at.slowdown.throttle));
        }
    }

    /// Ends the attach: admission refuses all IO, including IO that waits in the throttle.
    pub(crate) fn end(&self, fenced: bool) {
        self.admission.end(fenced);
        self.throttle.close();
        self.slowdown.throttle.close();
        *self.reported.lock() = None;
    }

    /// Ends the attach because the layer no longer exists. Returns the error for all further IO.
    pub(crate) fn lose(&self) -> IoErrorKind {
        if !self.is_read_only() {
            self.end(false);
            return IoErrorKind::Closed;
        }
        self.admission.lose();
        self.throttle.close();
        *self.reported.lock() = None;
        IoErrorKind::Gone
    }

    /// Returns `Ok` if a failed MDS call may be retried, or else the error for the IO. Ends the
    /// attach if the refusal requires it.
    pub(crate) fn judge_mds(&self, error: MdsCallError) -> Result<()> {
        let kind = match error.kind {
            kind if kind.passes() => return Ok(()),
            MdsErrorKind::NoSpace => return Err(IoErrorKind::NoSpace.into()),
            MdsErrorKind::Fenced | MdsErrorKind::Attached => {
                self.end(true);
                IoErrorKind::Fenced
            }
            // Metadata recovered from an older copy may lack an assignment that grants this client
            // access. Keep retrying, so that the guest waits until the assignment is restored.
            MdsErrorKind::Denied if !self.is_read_only() => return Ok(()),
            MdsErrorKind::NotFound | MdsErrorKind::Denied => self.lose(),
            _ => IoErrorKind::InvalidInput,
        };
        Err(IoFailure::caused(kind, error))
    }

    /// Asks the MDS for the replicas of copysets that are new to this process. A failure is
    /// harmless: `path/resolve.rs` asks again when they are needed.
    pub(crate) async fn learn_replicas(&self, copysets: &[CopysetId]) {
        let ids = self.cluster.routes.unknown(copysets);
        if ids.is_empty() {
            return;
        }
        match self.cluster.mds.get_copysets(GetCopysetsRequest { ids }).await {
            Ok(list) => self.cluster.learn_copysets(&list),
            Err(error) => tracing::debug!(target: "controlpath", %error, "get copysets"),
        }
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

/// Wakes throttled IOs when they are due. The attachment aborts this task.
async fn run_throttle_timer(at: Weak<Attachment>, throttle_of: fn(&Attachment) -> &Throttle) {
    while let Some(next) = at.upgrade().map(|at| throttle_of(&at).tick()) {
        next.await;
    }
}
