//! Reports this client's problems to the MDS every second: waiting IO, failed reads, broken network
//! links, and volumes that the host daemon refuses to serve to their VM.
//!
//! Invariants: a client reports for as long as it has an open volume or such a refusal, so that the
//! MDS can distinguish a healthy client from a silent one. Every retry of a report carries the
//! current state. No IO waits for a report, except briefly for the first failed read of a volume.

use crate::cluster::reported::ReportedVolume;
use crate::cluster::state::ClusterState;
use futures_util::future::join_all;
use ogee_common::clock;
use ogee_common::limits::CLIENT_REPORT_INTERVAL;
use ogee_proto::grpc::methods;
use ogee_proto::mds::{ClientReport, FailedReads, WaitingIo};
use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::Duration;

/// An IO that has waited this long counts as stalled, unless its queue is making progress. A leader
/// failover takes less time than this.
const IO_STALLED_AFTER: Duration = Duration::from_secs(5);

fn waiting_io(cluster: &ClusterState, volume: &ReportedVolume) -> Option<WaitingIo> {
    let waited = volume.stats.longest_wait().filter(|waited| *waited >= IO_STALLED_AFTER)?;
    // Extend the stall limit by the slack of the slowest network path, because on a slow path a
    // single request may take seconds.
    let addrs = cluster.routes.chunkservers().into_iter().map(|(_, addr)| addr.to_string());
    let slack = addrs.map(|addr| cluster.config.network.slack(&addr)).max().unwrap_or_default();
    let limit = IO_STALLED_AFTER + slack;
    let is_moving = waited < limit || volume.stats.has_queue_moved(limit);
    Some(WaitingIo { volume: volume.id.0, seconds: waited.as_secs(), is_moving })
}

fn failed_reads(volume: &ReportedVolume) -> Option<FailedReads> {
    let ranges = Some(volume.stats.failed_reads.all()).filter(|all| !all.is_empty())?;
    let snapshot = volume.name.snapshot.clone().unwrap_or_default();
    Some(FailedReads { volume: volume.id.0, snapshot, ranges })
}

fn report_of(cluster: &ClusterState) -> ClientReport {
    ClientReport {
        client: cluster.client,
        description: cluster.config.description.clone(),
        waiting: cluster.volumes.all().iter().filter_map(|v| waiting_io(cluster, v)).collect(),
        failed_reads: cluster.volumes.all().iter().filter_map(|v| failed_reads(v)).collect(),
        loads: cluster.volumes.all().iter().filter_map(|volume| volume.load()).collect(),
        refused: cluster.refused.all(),
        certificate: cluster.config.network.certificate().map(|own| own.life),
        broken_links: cluster.config.network.broken_links(),
        lossy_links: cluster.config.network.lossy_links(),
        reached: cluster.config.network.reached(),
    }
}

/// Sends one report immediately, best effort. A short command may exit before its first regular
/// report.
pub(crate) async fn report_once(cluster: &ClusterState) {
    let report = report_of(cluster);
    let call = cluster.mds.call(methods::report_client, move || report.clone());
    let _ = tokio::time::timeout(CLIENT_REPORT_INTERVAL, call).await;
}

/// Reports until the client is dropped.
pub(crate) async fn report(weak: Weak<ClusterState>) {
    let mut probe_round = 0;
    loop {
        tokio::time::sleep(CLIENT_REPORT_INTERVAL).await;
        let Some(cluster) = weak.upgrade() else { return };
        if cluster.volumes.all().is_empty() && cluster.refused.all().is_empty() {
            cluster.config.network.monitor(&BTreeSet::new());
            continue;
        }
        let mds = cluster.mds.clone();
        let network = cluster.config.network.clone();
        drop(cluster);
        let source = weak.clone();
        let report =
            move || source.upgrade().map(|cluster| report_of(&cluster)).unwrap_or_default();
        let answer = mds.call(methods::report_client, report).await;
        if let (Ok(reply), Some(cluster)) = (&answer, weak.upgrade()) {
            *cluster.silent.lock() = reply.silent.iter().cloned().collect();
            cluster.contact.answered();
        }
        network.monitor(&answer.iter().flat_map(|reply| &reply.silent).cloned().collect());
        match answer {
            Ok(reply) if ![0, probe_round].contains(&reply.probe_round) => {
                probe_round = reply.probe_round;
                network.suspect_all();
            }
            Ok(_) => {}
            Err(error) => tracing::debug!(target: "controlpath", %error, "report to the MDS"),
        }
    }
}

/// Measures the queueing delay to up to 16 hosts for the duration `time`. Returns pairs of
/// chunkserver id and delay in microseconds.
pub(crate) fn link_queues(
    cluster: &ClusterState,
    time: Duration,
) -> impl Future<Output = Vec<(u32, u64)>> + use<> {
    const HOSTS_MAX: usize = 16;
    let mut hosts = BTreeSet::new();
    let mut targets = cluster.routes.chunkservers();
    targets.retain(|(_, addr)| hosts.len() < HOSTS_MAX && hosts.insert(addr.ip()));
    let delays = join_all(targets.into_iter().map(|(id, addr)| {
        let network = cluster.config.network.clone();
        async move { Some((id.0, clock::micros(network.queue_delay(addr, time).await?))) }
    }));
    async move { delays.await.into_iter().flatten().collect() }
}

/// Logs when a volume's IO stalls and resumes. This is a separate task from [`report`], which may
/// block on the MDS.
pub(crate) async fn log_stalls(weak: Weak<ClusterState>) {
    let mut before = BTreeSet::new();
    loop {
        tokio::time::sleep(CLIENT_REPORT_INTERVAL).await;
        let Some(cluster) = weak.upgrade() else { return };
        let stalled =
            cluster.volumes.all().into_iter().filter(|v| waiting_io(&cluster, v).is_some());
        let now: BTreeSet<String> = stalled.map(|volume| volume.name.to_string()).collect();
        for volume in now.difference(&before) {
            let links = cluster.config.network.broken_links();
            let unreachable: Vec<&str> = links.iter().map(|link| &link.addr[..]).collect();
            tracing::warn!(target: "datapath", volume, ?unreachable,
                "IO has waited for {IO_STALLED_AFTER:?}; see: ogee status");
        }
        for volume in before.difference(&now) {
            tracing::info!(target: "datapath", volume, "IO no longer waits");
        }
        before = now;
    }
}
