//! The metrics at `/metrics`: tasks by kind and outcome, requests by route and status, and
//! repository health.
//!
//! Invariants: labels come from the code or are names of repositories, so cardinality is
//! bounded. They contain no volume names or tokens.

use ogee_jobs::Jobs;
use ogee_metrics::{MetricSource, MetricsServer, Page};
use ogee_proto::mds::{DamagedBackup, TaskEnd, TaskKind};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

/// The counters of one instance.
#[derive(Debug, Default)]
pub struct ServiceMetrics {
    running: Mutex<BTreeMap<&'static str, u64>>,
    ended: Mutex<BTreeMap<(&'static str, &'static str), u64>>,
    /// The number of API responses, by route and HTTP status.
    requests: Mutex<BTreeMap<[String; 2], u64>>,
    usable: Mutex<BTreeMap<String, bool>>,
    /// The backups that are known to be damaged, by repository.
    pub(super) damaged: Mutex<BTreeMap<String, Vec<DamagedBackup>>>,
    pub(super) jobs: Jobs,
}

/// Counts a task as running until dropped.
#[derive(Debug)]
pub(super) struct RunningTask {
    metrics: Arc<ServiceMetrics>,
    kind: &'static str,
}

impl Drop for RunningTask {
    fn drop(&mut self) {
        let mut running = self.metrics.running.lock();
        let count = running.entry(self.kind).or_default();
        *count = count.saturating_sub(1);
    }
}

impl ServiceMetrics {
    pub(super) fn begin(self: &Arc<Self>, kind: &'static str) -> RunningTask {
        *self.running.lock().entry(kind).or_default() += 1;
        RunningTask { metrics: self.clone(), kind }
    }

    /// Counts a task that ended or was released.
    pub(super) fn ended(&self, kind: &'static str, end: &'static str) {
        *self.ended.lock().entry((kind, end)).or_default() += 1;
    }

    /// Counts a response. `route` must not come from the client.
    pub fn answered(&self, route: &str, status: u16) {
        *self.requests.lock().entry([route.to_owned(), status.to_string()]).or_default() += 1;
    }

    /// Records whether a repository can accept backups.
    pub(super) fn repository(&self, name: &str, is_usable: bool) {
        self.usable.lock().insert(name.to_owned(), is_usable);
    }

    /// Forgets what was found about a repository that was removed, or whose settings have changed.
    pub(super) fn forget_repository(&self, name: &str) {
        self.usable.lock().remove(name);
        self.damaged.lock().remove(name);
        self.jobs.rest(&format!("repository-{name}"));
        self.jobs.rest(&format!("indexes-{name}"));
    }

    /// Starts the metrics server. A failure is logged but does not stop the service.
    pub(super) fn serve(self: &Arc<Self>, addr: SocketAddr) -> Option<MetricsServer> {
        let started = MetricsServer::start(addr, self.clone());
        if let Err(error) = &started {
            tracing::error!(target: "controlpath", error = error as &dyn std::error::Error, %addr, "cannot serve metrics");
        }
        started.ok()
    }
}

impl MetricSource for ServiceMetrics {
    fn fill(&self, page: &mut Page<'_>) -> fmt::Result {
        self.jobs.fill(page)?;
        let running = self.running.lock().clone();
        page.gauges(
            "snapclone_tasks_running",
            "Tasks that this instance is running",
            "kind",
            running,
        )?;
        let mut ended = self.ended.lock().clone();
        // Start at 0: Prometheus sees no increase in a counter that first appears as 1.
        for kind in TaskKind::ALL {
            for end in [TaskEnd::Done, TaskEnd::Failed] {
                ended.entry((kind.as_str(), end.as_str())).or_default();
            }
        }
        let ended = ended.into_iter().map(|((kind, end), n)| ([kind, end], n));
        let help = "Tasks that this instance finished or gave up";
        page.counters_by("snapclone_tasks_ended", help, ["kind", "end"], ended)?;
        let usable = self.usable.lock().clone();
        let usable = usable.iter().map(|(name, is_usable)| (name.as_str(), u64::from(*is_usable)));
        let help = "Whether backups can go to it: 1 or 0";
        page.gauges("snapclone_repository_usable", help, "repository", usable)?;
        let requests = self.requests.lock().clone();
        let requests =
            requests.iter().map(|(labels, n)| (labels.each_ref().map(String::as_str), *n));
        let help = "Requests to the API that were answered";
        page.counters_by("snapclone_requests", help, ["route", "status"], requests)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_figure_moves() {
        let metrics = Arc::new(ServiceMetrics::default());
        let running = metrics.begin("backup");
        drop(metrics.begin("gc"));
        metrics.ended("gc", "done");
        metrics.repository("main", true);
        metrics.repository("main", false);
        metrics.answered("GET /v1/tasks", 200);
        metrics.answered("GET /v1/tasks", 200);
        let shown: Arc<dyn MetricSource> = metrics.clone();
        let text = ogee_metrics::render(&shown).expect("rendered");
        for line in [
            "ogee_snapclone_tasks_running{kind=\"backup\"} 1\n",
            "ogee_snapclone_tasks_running{kind=\"gc\"} 0\n",
            "ogee_snapclone_repository_usable{repository=\"main\"} 0\n",
            "ogee_snapclone_tasks_ended_total{kind=\"gc\",end=\"done\"} 1\n",
            "ogee_snapclone_tasks_ended_total{kind=\"backup\",end=\"failed\"} 0\n",
            "ogee_snapclone_requests_total{route=\"GET /v1/tasks\",status=\"200\"} 2\n",
        ] {
            assert!(text.contains(line), "{line}: {text}");
        }
        drop(running);
    }
}
