//! The daemon's `/metrics`. The figures of a volume have the labels `volume` and `domain`.
//!
//! Invariant: this only reads counters and does not affect the IO path. Attachments with the same
//! labels are summed. A reattached volume restarts at 0, which Prometheus treats as a counter
//! reset.

use super::operations::{Daemon, DaemonMode};
use super::protocol::Phase::{
    self, Fenced, Incoming, Leaving, Refused, Serving, Starting, Waiting,
};
use super::running::SocketStats;
use crate::volume_metrics::{LABELS, VolumeLabels, fill_by_volume};
use ogee_metrics::{MetricSource, Page};
use ogee_nbd::{CommandKind, CommandTotals, NbdTotals, Stage};
use ogee_nvme::{NvmeExportPhase, NvmeExportStatus, NvmeGatewayStats};
use std::collections::BTreeMap;
use std::fmt;

impl MetricSource for Daemon {
    fn fill(&self, page: &mut Page<'_>) -> fmt::Result {
        let mut phases = vec![];
        let mut volumes = vec![];
        let mut nbd = vec![];
        let mut front_ends: BTreeMap<VolumeLabels, Vec<SocketStats>> = BTreeMap::new();
        for attachment in self.attachments() {
            let listed = attachment.listed();
            phases.push(listed.state);
            if let Some(SocketStats::Nbd(stats)) = attachment.stats() {
                nbd.push(stats.now());
            }
            if let Some((io, stats)) = attachment.volume_stats() {
                // The IO of a shared disk belongs to no single domain.
                let domain = if let [only] = &listed.owners[..] { &only.name } else { "" };
                let labels = VolumeLabels::new(&listed.volume, domain);
                front_ends.entry(labels.clone()).or_default().push(stats);
                volumes.push((labels, io));
            }
        }
        let count = |phase: Phase| phases.iter().filter(|of| **of == phase).count() as u64;
        let by_phase = [Starting, Serving, Incoming, Refused, Fenced, Waiting, Leaving]
            .map(|p| (p.word(), count(p)));
        page.gauges("vhost_volumes", "Volumes of this daemon", "state", by_phase)?;
        let each = |value: fn(&SocketStats) -> u64| {
            let sum = move |all: &[SocketStats]| all.iter().map(value).sum::<u64>();
            front_ends.iter().map(move |(labels, all)| (labels.values(), sum(all)))
        };
        let meaning = "Front ends that are connected";
        page.gauges_by("vhost_front_ends", meaning, LABELS, each(SocketStats::connections_open))?;
        let meaning = "Front ends that connected";
        page.counters_by("vhost_connections", meaning, LABELS, each(SocketStats::connections))?;
        let meaning = "Requests that a dead daemon left in flight and that were run again";
        page.counters_by("vhost_resubmitted_requests", meaning, LABELS, each(|s| s.resubmitted()))?;
        if matches!(self.context.mode, DaemonMode::Exports) {
            // All exports share one server, so count its statistics only once.
            nbd.truncate(1);
        }
        if !nbd.is_empty() {
            fill_nbd(&nbd, page)?;
        }
        if let Some(nvme) = self.nvme.get() {
            let exports = nvme.exports();
            fill_nvme(&nvme.gateway.stats(), &exports, page)?;
            let io = |it: &NvmeExportStatus| Some((VolumeLabels::new(&it.volume, ""), it.io?));
            volumes.extend(exports.iter().filter_map(io));
        }
        fill_by_volume(&volumes, page)
    }
}

fn fill_nvme(
    stats: &NvmeGatewayStats,
    exports: &[NvmeExportStatus],
    page: &mut Page<'_>,
) -> fmt::Result {
    use NvmeExportPhase::{Failing, Passive, Serving, Starting};
    let count = |phase| exports.iter().filter(|export| export.state == phase).count() as u64;
    let by_phase = [Serving, Passive, Starting, Failing].map(|phase| (phase.word(), count(phase)));
    page.gauges("nvme_exports", "Exports of this gateway", "state", by_phase)?;
    let meaning = "Whether the MDS has accepted a report of the gateway in the last 10 s";
    page.gauge("nvme_mds_contact", meaning, stats.has_mds.into())?;
    let target = &stats.target;
    page.gauge("nvme_queues_open", "Admin and IO queues that are open", target.queues_open)?;
    for (name, meaning, value) in [
        ("nvme_takeovers", "Times that it became the owner of a volume", stats.takeovers),
        ("nvme_connections", "Accepted connections", target.connections),
        ("nvme_digest_errors", "PDUs whose data did not match its digest", target.digest_errors),
        ("nvme_commands_failed", "IO commands that did not succeed", target.commands_failed),
        ("nvme_commands_expired", "IO commands given back for a retry", target.commands_expired),
    ] {
        page.counter(name, meaning, value)?;
    }
    let failed = [
        ("refused", target.connects_refused),
        ("authentication", target.authentication_failures),
        ("protocol", target.protocol_errors),
        ("timeout", target.timeouts),
    ];
    page.counters("nvme_connections_failed", "Connections that ended in an error", "cause", failed)
}

/// Writes the sums over all NBD servers.
fn fill_nbd(all: &[NbdTotals], page: &mut Page<'_>) -> fmt::Result {
    let sum = |value: &dyn Fn(&NbdTotals) -> u64| all.iter().map(value).sum::<u64>();
    page.counter("nbd_connections", "Accepted connections", sum(&|now| now.connections))?;
    let open = "Open connections";
    page.gauge("nbd_connections_open", open, sum(&|now| now.connections_open))?;
    let refused = "Connections refused at the connection limit";
    page.counter("nbd_connections_refused", refused, sum(&|now| now.connections_refused))?;
    page.counter(
        "nbd_tls_connections",
        "Connections that started TLS",
        sum(&|now| now.tls_connections),
    )?;
    let failed = Stage::ALL.iter().map(|stage| (stage.name(), sum(&|now| now.failed(*stage))));
    let ended = "Connections that ended in an error";
    page.counters("nbd_connections_failed", ended, "stage", failed)?;
    let of = |value: fn(&CommandTotals) -> u64| {
        CommandKind::ALL.iter().map(move |kind| (kind.name(), sum(&|now| value(&now.of(*kind)))))
    };
    let requests = "Completed requests, including failed ones";
    page.counters("nbd_requests", requests, "command", of(|c| c.requests))?;
    let errors = "Requests answered with an error";
    page.counters("nbd_request_errors", errors, "command", of(|c| c.errors))?;
    let bytes = "Bytes covered by successful requests";
    page.counters("nbd_request_bytes", bytes, "command", of(|c| c.bytes))?;
    let time = "Total time from accepting requests until their replies were ready";
    page.counters("nbd_request_microseconds", time, "command", of(|c| c.microseconds))?;
    page.gauge("nbd_requests_in_flight", "Requests in flight", sum(&|now| now.in_flight))
}
