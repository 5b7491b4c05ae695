//! The gateway: serves the exports that the MDS gives it, and keeps no state of its own.
//!
//! ```text
//!            specs                    hosts, size, device
//!  MDS ◄────────────► mod.rs ───► export.rs (a task each) ───► Subsystem
//!           reports                 ├ holder.rs   attaches the volume while the MDS says so
//!                                   ├ stalls.rs   withdraws a path whose IO is stuck
//!                                   └ size.rs     what a host may be told
//! ```
//!
//! Invariants: no action of a host makes the gateway take over a volume. While the MDS is
//! unreachable, the owning gateway keeps its volume. One export never waits for the chunkservers of
//! another. The rules are in `docs/internals/nvme-ownership.md`.

mod context;
mod export;
mod holder;
mod size;
mod spec;
mod stalls;

pub use export::{NvmeExportPhase, NvmeExportStatus};

use crate::{Target, TargetConfig, TargetStats};
use context::{GatewayContext, RETRY_PAUSE_MIN};
use export::Export;
use futures_util::future::BoxFuture;
use ogee_client::{Cluster, IoThreads, MdsCallError};
use ogee_common::backoff::Backoff;
use ogee_common::id::NvmeExportId;
use ogee_common::nvme::Nqn;
use ogee_common::{clock, rng};
use ogee_network::net::Listener;
use ogee_proto::mds::{NvmeExportChanges, NvmeGatewayReport};
use parking_lot::Mutex;
use spec::ExportSpec;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::task::JoinSet;

/// Changes within this time are batched into one report to the MDS.
const REPORT_DELAY: Duration = Duration::from_millis(10);
/// Keeps a report below the 1 MiB that the MDS accepts in a request from a host.
const STATES_PER_REPORT: usize = 500;
/// The longest pause after a failed poll. It is short because the MDS considers a silent gateway
/// dead after a few seconds.
const POLL_PAUSE_MAX: Duration = Duration::from_secs(1);
/// How long a stopping gateway waits for other gateways to take over its volumes. The MDS moves the
/// rest once it notices that we are gone. Docker and `ogee dev down` kill a process after 10 s.
const HAND_OVER_LIMIT: Duration = Duration::from_secs(7);
/// The same limit for a gateway that owns no volume, and only has to notify the MDS.
const FAREWELL_LIMIT: Duration = Duration::from_secs(2);
const CONTACT_LOST_AFTER: Duration = Duration::from_secs(10);
const LINK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A gateway's identity and limits.
#[derive(Debug, Clone)]
pub struct NvmeGatewayConfig {
    /// The gateway's name. It must be unique in the cluster, and stay the same across restarts.
    pub name: String,
    /// Where hosts reach its listener.
    pub addr: SocketAddr,
    /// The limits of its target.
    pub target: TargetConfig,
}

/// A gateway's statistics since it started.
#[derive(Debug)]
pub struct NvmeGatewayStats {
    /// Whether the MDS has accepted a report in the last 10 s.
    pub has_mds: bool,
    /// How often it has become the owner of a volume.
    pub takeovers: u64,
    /// Its connections and commands.
    pub target: TargetStats,
}

/// Serves a cluster's exports over NVMe/TCP.
pub struct NvmeGateway {
    config: NvmeGatewayConfig,
    context: Arc<GatewayContext>,
    target: Target,
    exports: Mutex<ExportTable>,
    is_stopping: AtomicBool,
}

#[derive(Default)]
struct ExportTable {
    by_id: BTreeMap<NvmeExportId, Arc<Export>>,
    by_nqn: BTreeMap<Nqn, Arc<Export>>,
}

impl ExportTable {
    fn remove(&mut self, id: NvmeExportId) {
        if let Some(export) = self.by_id.remove(&id) {
            self.by_nqn.remove(&export.spec().subsystem.nqn);
            export.remove();
        }
    }
}

impl NvmeGateway {
    /// Creates a gateway, which does nothing until [`NvmeGateway::run`] is called.
    pub fn new(cluster: Cluster, config: NvmeGatewayConfig) -> Self {
        Self {
            context: Arc::new(GatewayContext::new(cluster)),
            target: Target::new(config.target.clone()),
            config,
            exports: Mutex::default(),
            is_stopping: AtomicBool::new(false),
        }
    }

    /// Serves until `stop` is ready, and then until other gateways have taken its volumes, for at
    /// most 7 s. Call it once. Connections run on `threads`, or else on this runtime. No error ends
    /// it: the gateway retries, and tells the MDS what fails.
    pub fn run<'a>(
        &'a self,
        listener: &'a Listener,
        threads: Option<&'a IoThreads>,
        stop: BoxFuture<'a, ()>,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let overdue = async {
                stop.await;
                self.is_stopping.store(true, Ordering::SeqCst);
                self.context.news.notify_one();
                let owns = self.exports.lock().by_id.values().any(|it| it.spec().holder.is_some());
                tokio::time::sleep(if owns { HAND_OVER_LIMIT } else { FAREWELL_LIMIT }).await;
                tracing::info!(target: "controlpath",
                    "the NVMe gateway stops without the MDS's word that its volumes have moved");
            };
            tokio::select! {
                biased;
                () = overdue => {}
                () = self.follow_mds() => {}
                never = self.follow_target() => match never {},
                never = self.follow_links() => match never {},
                () = self.target.serve(listener, threads) => {}
            }
            *self.exports.lock() = ExportTable::default();
        })
    }

    /// Its exports, oldest first.
    pub fn exports(&self) -> Vec<NvmeExportStatus> {
        let all: Vec<_> = self.exports.lock().by_id.values().cloned().collect();
        all.iter().map(|export| export.status()).collect()
    }

    /// Returns the current statistics. Reading them does not affect IO.
    pub fn stats(&self) -> NvmeGatewayStats {
        NvmeGatewayStats {
            has_mds: self.context.has_heard_mds(CONTACT_LOST_AFTER),
            takeovers: self.context.takeovers.load(Ordering::Relaxed),
            target: self.target.stats(),
        }
    }

    /// Reports to the MDS and applies its changes, in a loop. Returns when the gateway is stopping
    /// and has no volume left to hand over, or the MDS refuses its report permanently.
    async fn follow_mds(&self) {
        let mut tasks = JoinSet::new();
        let mut report = NvmeGatewayReport {
            name: self.config.name.clone(),
            addr: self.config.addr.to_string(),
            incarnation: rng::nonzero_u64(),
            client: self.context.cluster.client_id(),
            is_complete: true,
            ..NvmeGatewayReport::default()
        };
        let mut unanswered = BTreeSet::new();
        let mut backoff = Backoff::new(RETRY_PAUSE_MIN, POLL_PAUSE_MAX);
        let mut last_error = None;
        loop {
            unanswered.append(&mut self.context.changed.lock());
            self.fill(&mut report, &mut unanswered);
            let Some(answer) = self.poll(report.clone()).await else { continue };
            match answer {
                Ok(changes) if report.stopping && is_handed_over(&changes) => return,
                Ok(changes) => {
                    *self.context.answered.lock() = Some(clock::now());
                    if last_error.take().is_some() {
                        tracing::info!(target: "controlpath", "the MDS accepts this NVMe gateway");
                    }
                    for state in &report.states {
                        unanswered.remove(&NvmeExportId(state.export));
                    }
                    report.revision = changes.revision;
                    report.is_complete = changes.wants_complete;
                    self.apply(changes, &mut tasks);
                    tokio::time::sleep(REPORT_DELAY).await;
                }
                Err(error) if report.stopping && !error.kind.passes() => return,
                Err(error) => {
                    if last_error.replace(error.kind) != Some(error.kind) {
                        tracing::warn!(target: "controlpath", error = error.message,
                            "this NVMe gateway gets no exports from the MDS; it keeps trying");
                        backoff = Backoff::new(RETRY_PAUSE_MIN, POLL_PAUSE_MAX);
                    }
                    backoff.wait().await;
                }
            }
        }
    }

    /// Fills `report` with the states that the MDS has not yet acknowledged. States that do not fit
    /// follow in later reports.
    fn fill(&self, report: &mut NvmeGatewayReport, unanswered: &mut BTreeSet<NvmeExportId>) {
        let exports = &self.exports.lock().by_id;
        report.sequence += 1;
        report.stopping = self.is_stopping.load(Ordering::SeqCst);
        if report.is_complete {
            unanswered.extend(exports.keys());
        }
        unanswered.retain(|id| exports.contains_key(id));
        let page = unanswered.iter().take(STATES_PER_REPORT);
        report.states = page.map(|id| exports[id].report()).collect();
    }

    /// Sends the report and waits for the reply. Returns `None` if a local change interrupts the
    /// wait. Only the long poll of an empty report can be interrupted; the MDS answers other
    /// reports at once. A steady stream of changes therefore cannot prevent all replies.
    async fn poll(
        &self,
        report: NvmeGatewayReport,
    ) -> Option<Result<NvmeExportChanges, MdsCallError>> {
        let may_wait = report.states.is_empty() && !report.is_complete;
        let was_stopping = report.stopping;
        let news = async {
            while self.context.changed.lock().is_empty()
                && self.is_stopping.load(Ordering::SeqCst) == was_stopping
            {
                self.context.news.notified().await;
            }
            tokio::time::sleep(REPORT_DELAY).await;
        };
        // Run the call in its own task so that it is never cancelled, because the MDS client treats
        // a cancelled call as a sign that the node hangs.
        let mds = self.context.cluster.mds().clone();
        let call = tokio::spawn(async move { mds.poll_nvme_exports(report).await });
        tokio::select! {
            biased;
            answer = call => answer.ok(),
            () = news, if may_wait => None,
        }
    }

    fn apply(&self, changes: NvmeExportChanges, tasks: &mut JoinSet<()>) {
        while tasks.try_join_next().is_some() {}
        let mut table = self.exports.lock();
        for message in changes.changed {
            let id = NvmeExportId(message.id);
            let spec = match ExportSpec::parse(message) {
                Ok(spec) => spec,
                Err(field) => {
                    tracing::error!(target: "controlpath", export = %id, field,
                        "the MDS sent an export that this gateway cannot serve; upgrade it");
                    table.remove(id);
                    continue;
                }
            };
            // Look the export up by NQN. After a metadata recovery, an id may be reused for a
            // different export, but an NQN never is.
            let nqn = spec.subsystem.nqn.clone();
            if let Some(export) = table.by_nqn.get(&nqn) {
                export.follow(spec);
                continue;
            }
            table.remove(id);
            let export = Export::new(self.context.clone(), &self.target, spec);
            table.by_id.insert(id, export.clone());
            table.by_nqn.insert(nqn, export.clone());
            tasks.spawn(holder::serve(export));
        }
        if let Some(all) = changes.all {
            let kept: BTreeSet<_> = all.ids.into_iter().map(NvmeExportId).collect();
            let gone = Vec::from_iter(table.by_id.keys().copied().filter(|id| !kept.contains(id)));
            gone.into_iter().for_each(|id| table.remove(id));
            // After a metadata recovery, the MDS lists an export that is in doubt but does not send
            // its spec. Its hosts may have it mounted, and would disconnect if the discovery log
            // omitted it. We do not know those hosts, so discovery stays off for everybody.
            if !changes.more && kept.iter().all(|id| table.by_id.contains_key(id)) {
                self.target.enable_discovery();
            }
        }
    }

    async fn follow_target(&self) -> Infallible {
        loop {
            let changed = self.target.changed().await;
            let table = self.exports.lock();
            for export in changed.iter().filter_map(|nqn| table.by_nqn.get(nqn)) {
                export.subsystem_changed.notify_one();
                self.context.report(export.id);
            }
        }
    }

    async fn follow_links(&self) -> Infallible {
        loop {
            tokio::time::sleep(LINK_CHECK_INTERVAL).await;
            let cut = self.context.cluster.cut_copysets();
            // While any copyset is unreachable, notify the exports even if the set is unchanged,
            // because a volume may have started to use one of those copysets.
            if !cut.is_empty() || !self.context.cut.borrow().is_empty() {
                self.context.cut.send_replace(cut);
            }
        }
    }
}

fn is_handed_over(changes: &NvmeExportChanges) -> bool {
    changes.to_hand_over == 0 && !changes.wants_complete
}
