//! The metrics of `ogee nbd serve`: connections, requests and volume statistics.
//!
//! Invariant: a scrape only reads counters and never touches the IO path. The NBD counters have no
//! export or client labels.

use crate::volume_metrics::{self, OpenVolumes};
use ogee_metrics::{Figures, Page};
use ogee_nbd::{CommandFigures, CommandKind, NbdStats, Stage};

#[derive(Debug)]
pub(super) struct ServedFigures {
    pub(super) stats: NbdStats,
    pub(super) volumes: OpenVolumes,
}

impl Figures for ServedFigures {
    fn fill(&self, page: &mut Page<'_>) -> std::fmt::Result {
        let now = self.stats.now();
        page.counter("nbd_connections", "Connections that were taken", now.connections)?;
        let open = "Connections that have not ended";
        page.gauge("nbd_connections_open", open, now.connections_open)?;
        let refused = "Connections closed at once, because all were in use";
        page.counter("nbd_connections_refused", refused, now.connections_refused)?;
        page.counter("nbd_tls_connections", "Connections on which TLS began", now.tls_connections)?;
        let failed = Stage::ALL.iter().map(|stage| (stage.name(), now.failed(*stage)));
        let ended = "Connections that ended in an error";
        page.counters("nbd_connections_failed", ended, "stage", failed)?;
        let of = |value: fn(&CommandFigures) -> u64| {
            CommandKind::ALL.iter().map(move |kind| (kind.name(), value(&now.of(*kind))))
        };
        let requests = "Requests that ended, well or not";
        page.counters("nbd_requests", requests, "command", of(|c| c.requests))?;
        let errors = "Requests answered with an error";
        page.counters("nbd_request_errors", errors, "command", of(|c| c.errors))?;
        let bytes = "Bytes of the ranges of requests that ended well";
        page.counters("nbd_request_bytes", bytes, "command", of(|c| c.bytes))?;
        let time =
            "Time from when requests were taken to when their replies could be sent, added up";
        page.counters("nbd_request_microseconds", time, "command", of(|c| c.microseconds))?;
        page.gauge("nbd_requests_in_flight", "Requests that have not ended", now.in_flight)?;
        volume_metrics::fill(self.volumes.get(), page)
    }
}
