//! The daemons' `/metrics` endpoint. It serves OpenMetrics text for Prometheus over HTTP/1.1.
//!
//! The daemons and `ogee daemon vhost-blk` implement [`MetricSource`] over their existing counters
//! and start a [`MetricsServer`]. Invariants: this crate keeps no counters; each scrape reads
//! current values. Scrapes run on a dedicated thread, never on the daemon's event loop. The server
//! handles a few connections at a time, for at most [`CONNECTION_TIMEOUT`], so clients cannot tie
//! up memory or threads. There is no TLS or authentication. The metrics of the MDS, and of the
//! daemons that serve volumes (`host`, `vhost-blk` and `nbd`), contain volume names.
//!
//! ```no_run
//! # use std::sync::Arc;
//! use ogee_metrics::{MetricSource, MetricsServer, Page};
//!
//! #[derive(Debug)]
//! struct Mine;
//!
//! impl MetricSource for Mine {
//!     fn fill(&self, page: &mut Page<'_>) -> std::fmt::Result {
//!         page.counter("wal_flushes", "Durable writes of the log", 17)
//!     }
//! }
//! let server = MetricsServer::start("127.0.0.1:9100".parse().expect("an address"), Arc::new(Mine));
//! ```

mod page;
mod server;

pub use page::{Latencies, MetricSource, Page, render};
pub use server::{CONNECTION_TIMEOUT, MetricsError, MetricsServer, keep_serving, usual_address};
