//! What this chunkserver does and how long it takes, for the heartbeat. The MDS compares it with
//! other chunkservers to find slow ones, and passes it on to `ogee volume why`.

use crate::store::ChunkStore;
use ogee_common::clock::{self, Instant};
use ogee_common::sim;
use ogee_proto::load::probe_lag;
use ogee_proto::mds::{DiskLoad, LoopLag};
use ogee_raft::Wal;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

pub(crate) struct LoadMeter {
    started: Instant,
    pub(crate) wal: Wal,
    lag: Mutex<LoopLag>,
}

impl LoadMeter {
    pub(crate) fn new(wal: Wal) -> Arc<Self> {
        Arc::new(Self { started: clock::now(), wal, lag: Mutex::default() })
    }

    /// Measures how late the event loop's timers fire. Must run on the loop that serves clients.
    pub(crate) async fn run(self: Arc<Self>) {
        // Simulated timers are never late.
        if !sim::running() {
            probe_lag(|delay| self.lag.lock().record(delay)).await;
        }
    }

    /// Totals since the start of the process.
    pub(crate) fn report(&self, store: &ChunkStore) -> DiskLoad {
        let log = self.wal.stats();
        let counters = &store.counters;
        DiskLoad {
            micros: clock::micros(self.started.elapsed()),
            lag: Some(*self.lag.lock()),
            flushes: log.flushes,
            flush_micros: log.flush_micros,
            reads: counters.reads.load(Relaxed),
            read_micros: counters.read_micros.load(Relaxed),
            read_bytes: counters.read_bytes.load(Relaxed),
            writes: counters.writes.load(Relaxed),
            write_bytes: counters.write_bytes.load(Relaxed),
            copied_in_bytes: counters.copied_in_bytes.load(Relaxed),
            copied_out_bytes: counters.copied_out_bytes.load(Relaxed),
            latencies: counters.latencies.iter().map(|count| count.load(Relaxed)).collect(),
        }
    }
}
