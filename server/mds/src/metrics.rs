//! The metrics that an MDS node serves at `/metrics`.
//!
//! Invariant: a scrape never blocks commands. Only the leader exports cluster health.

use crate::machine::row::{ChunkserverRow, CopysetRow, SnapshotRow, TaskRow, VolumeRow};
use crate::service::Core;
use ogee_metrics::{Figures, MetricsServer, Page};
use ogee_raft::{RaftGroup, Wal};
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

/// The sources of the metrics.
pub(crate) struct Metrics {
    pub(crate) core: Arc<Core>,
    pub(crate) group: RaftGroup,
    pub(crate) wal: Wal,
}

/// Starts the metrics server. If that fails, logs the error; the node runs without metrics.
pub(crate) fn serve(addr: SocketAddr, metrics: Metrics) -> Option<MetricsServer> {
    match MetricsServer::start(addr, Arc::new(metrics)) {
        Ok(server) => Some(server),
        Err(error) => {
            tracing::error!(target: "controlpath", error = &error as &dyn std::error::Error, %addr, "there are no metrics");
            None
        }
    }
}

impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Metrics").finish_non_exhaustive()
    }
}

impl Figures for Metrics {
    fn fill(&self, page: &mut Page<'_>) -> fmt::Result {
        let is_leader = self.group.state().borrow().is_leader;
        page.gauge("mds_leader", "1 if this node leads", is_leader.into())?;
        page.counter(
            "mds_commands",
            "Log entries applied since the cluster was made",
            self.group.applied_index(),
        )?;
        let log = self.wal.stats();
        page.counter("wal_flushes", "Durable writes of the log, one batch each", log.flushes)?;
        page.counter("wal_written_bytes", "Bytes written to the log, padding included", log.bytes)?;
        page.counter("wal_entries", "Raft entries in durable batches", log.entries)?;
        let shared = &self.core.shared;
        let rows = [
            ("mds_volumes", "Volumes", shared.count::<VolumeRow>()),
            ("mds_snapshots", "Volume snapshots", shared.count::<SnapshotRow>()),
            ("mds_copysets", "Copysets", shared.count::<CopysetRow>()),
            (
                "mds_chunkservers",
                "Chunkservers that were registered",
                shared.count::<ChunkserverRow>(),
            ),
            ("mds_tasks", "Tasks under way", shared.count::<TaskRow>()),
        ];
        for (name, meaning, rows) in rows {
            // Omit the metric. An unreadable store stops the node elsewhere.
            if let Ok(rows) = rows {
                page.gauge(name, meaning, rows)?;
            }
        }
        if is_leader { self.cluster(page) } else { Ok(()) }
    }
}

impl Metrics {
    /// Adds the leader-only metrics. Omits them if they are unavailable right now.
    fn cluster(&self, page: &mut Page<'_>) -> fmt::Result {
        let (Ok(status), Ok(scene)) = (self.core.known_status(), self.core.scene()) else {
            return Ok(());
        };
        let rooms = || scene.chunkservers.values().filter(|c| !c.out).filter_map(|c| c.room);
        let down = status.mds.iter().filter(|node| !node.up).count();
        let figures = [
            (
                "mds_chunkservers_up",
                "Chunkservers that report, as the leader sees it",
                status.chunkservers_up.into(),
            ),
            (
                "mds_chunkservers_full",
                "Chunkservers that take no new data",
                status.chunkservers_full.into(),
            ),
            (
                "mds_copysets_stopped",
                "Copysets without a leader or a majority: IO on them waits",
                status.copysets_stopped.into(),
            ),
            (
                "mds_copysets_at_risk",
                "Copysets that stop if they lose one more replica",
                status.copysets_at_risk.into(),
            ),
            (
                "mds_copysets_degraded",
                "Copysets that lack a replica",
                status.copysets_degraded.into(),
            ),
            ("mds_replicas_stuck", "Replicas that do not catch up", status.replicas_stuck.into()),
            ("mds_moves", "Replicas that move", status.moves.into()),
            ("mds_moves_waiting", "Lost replicas without a move", status.moves_waiting.into()),
            ("mds_nodes_down", "Nodes of the MDS that do not answer", down as u64),
            (
                "mds_nodes_may_fail",
                "Nodes of the MDS that may still fail",
                status.mds_may_fail.into(),
            ),
            (
                "mds_outdated",
                "1 if the metadata is older than the cluster",
                u64::from(status.outdated_by > 0),
            ),
            (
                "mds_capacity_bytes",
                "Bytes of all disks that are in use",
                rooms().map(|r| r.capacity_bytes).sum(),
            ),
            ("mds_free_bytes", "Bytes that are free on them", rooms().map(|r| r.free_bytes).sum()),
        ];
        figures.into_iter().try_for_each(|(name, meaning, value)| page.gauge(name, meaning, value))
    }
}
