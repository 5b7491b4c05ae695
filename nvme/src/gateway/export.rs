//! One export on this gateway: its subsystem, its hosts, and what the MDS is told about it.
//!
//! A *spec* is the export's configuration from the MDS. Invariants: the hosts that a new spec adds
//! are admitted, and its revision is reported, only once no write of a removed host can still be
//! applied in the current ownership period. The size reported to the MDS never exceeds the
//! subsystem's size.

use super::context::GatewayContext;
use super::size;
use super::spec::{ExportSpec, HostIds};
use crate::{Subsystem, SubsystemConfig, Target};
use ogee_client::{BlockDevice, Volume, VolumeStats};
use ogee_common::id::NvmeExportId;
use ogee_common::nvme::Nqn;
use ogee_common::owner::DiskId;
use ogee_proto::mds::{NvmeExportState, NvmeServing};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::convert::Infallible;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};

const FLUSH_RETRY_PAUSE: Duration = Duration::from_millis(100);
const PROBLEM_BYTES_MAX: usize = 512;
const CUT_OFF: &str = "it does not reach the volume's chunkservers; check its network and firewall";

/// What a gateway does for an export.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NvmeExportPhase {
    /// Its path is "optimized".
    Serving,
    /// It is not the owner, so its path is "inaccessible".
    Passive,
    /// It is attaching the volume, or has withdrawn its path until IO is possible.
    Starting,
    /// It cannot serve the export, or, as a passive gateway, could not take it over.
    Failing,
}

impl NvmeExportPhase {
    /// The display name.
    pub const fn word(self) -> &'static str {
        match self {
            Self::Serving => "serving",
            Self::Passive => "passive",
            Self::Starting => "starting",
            Self::Failing => "failing",
        }
    }
}

/// An export, as one gateway sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NvmeExportStatus {
    /// The subsystem's name.
    pub nqn: Nqn,
    /// The volume or snapshot.
    pub disk: DiskId,
    /// Its last known name.
    pub volume: String,
    /// Its last known size.
    pub size_bytes: u64,
    /// What the gateway does for it.
    pub state: NvmeExportPhase,
    /// The hosts that are connected to this gateway.
    pub hosts: Vec<Nqn>,
    /// The number of gateways that offer the export.
    pub paths: usize,
    /// Why the state is failing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The IO of the present ownership period.
    #[serde(skip)]
    pub io: Option<VolumeStats>,
}

/// The part of a report that `holder.rs` decides.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct HolderState {
    pub(super) holder: Option<NonZeroU64>,
    pub(super) serving: NvmeServing,
    /// Why the last attempt to open the volume failed.
    pub(super) open_error: Option<String>,
    pub(super) is_cut_off: bool,
    /// Why the volume's IO is stalled, if another gateway might be able to serve it.
    pub(super) stall: Option<&'static str>,
}

impl HolderState {
    fn problem(&self) -> Option<String> {
        let stall = self.is_cut_off.then_some(CUT_OFF).or(self.stall);
        self.open_error.clone().or_else(|| stall.map(str::to_owned))
    }
}

/// The configuration that was last applied to the subsystem.
struct AppliedSpec {
    /// The revision of the last spec that is fully in effect.
    revision: u64,
    host_ids: HostIds,
    config: SubsystemConfig,
}

pub(super) struct Export {
    pub(super) id: NvmeExportId,
    pub(super) context: Arc<GatewayContext>,
    pub(super) subsystem: Subsystem,
    pub(super) subsystem_changed: Notify,
    /// The volume of the active ownership period, also while the path is withdrawn.
    pub(super) served: watch::Sender<Option<Volume>>,
    pub(super) removed: Notify,
    spec: watch::Sender<Arc<ExportSpec>>,
    applied: Mutex<AppliedSpec>,
    holder: Mutex<HolderState>,
}

impl Export {
    pub(super) fn new(
        context: Arc<GatewayContext>,
        target: &Target,
        spec: ExportSpec,
    ) -> Arc<Self> {
        let served = watch::Sender::new(None);
        let may_grow = spec.disk.snapshot.is_none();
        let check = may_grow.then(|| size::check(context.clone(), spec.id, served.subscribe()));
        Arc::new(Self {
            id: spec.id,
            context,
            subsystem: target.add(spec.subsystem.clone(), check),
            subsystem_changed: Notify::new(),
            served,
            removed: Notify::new(),
            applied: Mutex::new(AppliedSpec {
                revision: spec.revision,
                host_ids: spec.host_ids.clone(),
                config: spec.subsystem.clone(),
            }),
            holder: Mutex::default(),
            spec: watch::Sender::new(Arc::new(spec)),
        })
    }

    pub(super) fn spec(&self) -> Arc<ExportSpec> {
        self.spec.borrow().clone()
    }

    /// Waits until the spec meets the condition.
    pub(super) async fn until(&self, is_met: impl Fn(&ExportSpec) -> bool) {
        // This cannot fail, because `self` owns the sender.
        let _ = self.spec.subscribe().wait_for(|spec| is_met(spec)).await;
    }

    pub(super) fn follow(&self, spec: ExportSpec) {
        self.spec.send_replace(Arc::new(spec));
    }

    /// Stops the export's task, which removes the subsystem and disconnects its hosts.
    pub(super) fn remove(&self) {
        self.removed.notify_one();
    }

    pub(super) fn holder(&self) -> HolderState {
        self.holder.lock().clone()
    }

    pub(super) fn note(&self, change: impl FnOnce(&mut HolderState)) {
        let mut state = self.holder.lock();
        let before = state.clone();
        change(&mut state);
        if let Some(problem) = state.problem().filter(|_| state.problem() != before.problem()) {
            tracing::warn!(target: "controlpath", volume = %self.spec().name, problem,
                "this NVMe gateway cannot serve an export");
        }
        if *state != before {
            self.context.report(self.id);
        }
    }

    pub(super) fn grow(&self, size_bytes: u64) {
        let config = &mut self.applied.lock().config;
        if size_bytes > config.size_bytes {
            config.size_bytes = size_bytes;
            self.subsystem.update(config.clone());
            self.context.report(self.id);
        }
    }

    /// Passes each spec on to the subsystem.
    pub(super) async fn follow_specs(&self) -> Infallible {
        let mut is_settled = true;
        loop {
            let spec = self.spec();
            let replaced = || self.until(|now| !std::ptr::eq(now, &*spec));
            let mut kept = self.applied.lock().host_ids.clone();
            let before = kept.len();
            kept.retain(|host, id| spec.host_ids.get(host) == Some(id));
            is_settled &= kept.len() == before;
            if !is_settled {
                self.apply(&spec, kept);
                tokio::select! {
                    biased;
                    () = replaced() => continue,
                    () = self.settle() => is_settled = true,
                }
            }
            self.applied.lock().revision = spec.revision;
            self.apply(&spec, spec.host_ids.clone());
            replaced().await;
        }
    }

    /// Applies the spec, but admits only the hosts in `host_ids`.
    fn apply(&self, spec: &ExportSpec, host_ids: HostIds) {
        let mut applied = self.applied.lock();
        let mut config = spec.subsystem.clone();
        config.hosts.retain(|host, _| host_ids.contains_key(host));
        config.size_bytes = config.size_bytes.max(applied.config.size_bytes);
        self.subsystem.update(config.clone());
        applied.config = config;
        applied.host_ids = host_ids;
        self.context.report(self.id);
    }

    /// Waits until no write of a disconnected controller can still be applied, or until the
    /// ownership period is over. In the latter case, the MDS itself waits until the chunkservers
    /// reject this gateway's writes.
    async fn settle(&self) {
        self.subsystem.drained().await;
        loop {
            let Some(volume) = self.served.borrow().clone() else { return };
            if volume.flush().await.is_ok() {
                return;
            }
            tokio::time::sleep(FLUSH_RETRY_PAUSE).await;
        }
    }

    pub(super) fn report(&self) -> NvmeExportState {
        let state = self.holder();
        let hosts = self.subsystem.hosts();
        let applied = self.applied.lock();
        // Report no size until this gateway is actively serving the volume. Until then the previous
        // owner may not be fenced yet, and could still tell a host a smaller size.
        let is_active = state.serving == NvmeServing::Active;
        let mut problem = state.problem().unwrap_or_default();
        problem.truncate(problem.floor_char_boundary(PROBLEM_BYTES_MAX));
        NvmeExportState {
            export: self.id.0,
            holder: state.holder.map_or(0, NonZeroU64::get),
            serving: state.serving.into(),
            size_bytes: if is_active { applied.config.size_bytes } else { 0 },
            revision: applied.revision,
            allowed: self.spec().host_ids.values().copied().collect(),
            connected: hosts
                .iter()
                .filter_map(|host| applied.host_ids.get(host))
                .copied()
                .collect(),
            problem,
        }
    }

    pub(super) fn status(&self) -> NvmeExportStatus {
        let spec = self.spec();
        let reason = self.holder().problem();
        let io = self.served.borrow().as_ref().map(Volume::stats);
        let size_bytes = self.applied.lock().config.size_bytes;
        let state = match (&reason, self.subsystem.is_serving()) {
            (Some(_), _) => NvmeExportPhase::Failing,
            (None, true) => NvmeExportPhase::Serving,
            _ if spec.holder.is_none() && spec.disk.snapshot.is_none() => NvmeExportPhase::Passive,
            _ => NvmeExportPhase::Starting,
        };
        NvmeExportStatus {
            nqn: spec.subsystem.nqn.clone(),
            disk: spec.disk,
            volume: spec.name.to_string(),
            size_bytes,
            state,
            hosts: self.subsystem.hosts(),
            paths: spec.subsystem.paths.len(),
            reason,
            io,
        }
    }
}
