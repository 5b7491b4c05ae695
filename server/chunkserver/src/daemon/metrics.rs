//! The chunkserver's `/metrics` page. Other modules own the counters; this one names them.
//!
//! Invariant: a scrape holds locks only to copy the replica list or count sessions, so it does not
//! stall the daemon's event loop.

use super::clients::sessions::Sessions;
use super::heartbeat::control::Control;
use crate::store::SpaceState;
use ogee_common::limits::WAL_SEGMENT_BYTES;
use ogee_disk::MetaStore;
use ogee_metrics::{MetricSource, Page, keep_serving, usual_address};
use ogee_raft::Wal;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

pub(crate) struct Metrics {
    pub(crate) control: Arc<Control>,
    pub(crate) wal: Wal,
    pub(crate) meta: Arc<dyn MetaStore>,
    pub(crate) sessions: Arc<Sessions>,
}

/// Serves metrics until the future is dropped. Without a `fixed_addr`, they are served only if the
/// cluster has metrics switched on, at a port derived from `listen`.
pub(crate) fn serve(
    metrics: Metrics,
    fixed_addr: Option<SocketAddr>,
    listen: SocketAddr,
) -> impl Future<Output = ()> {
    let control = metrics.control.clone();
    keep_serving(Arc::new(metrics), move || {
        let is_on = control.has_metrics.load(Ordering::Relaxed);
        fixed_addr.or_else(|| usual_address(listen).filter(|_| is_on))
    })
}

impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Metrics").field("own", &self.control.own).finish_non_exhaustive()
    }
}

fn get(counter: &AtomicU64) -> u64 {
    counter.load(Ordering::Relaxed)
}

fn count(n: usize) -> u64 {
    n as u64
}

impl MetricSource for Metrics {
    fn fill(&self, page: &mut Page<'_>) -> fmt::Result {
        page.gauge("chunkserver_id", "Number of this chunkserver", self.control.own.into())?;
        self.log(page)?;
        self.disk(page)?;
        self.chunks(page)?;
        self.groups(page)?;
        self.scrubs(page)?;
        self.control.copysets.jobs.fill(page)?;
        let (sessions, connections) = self.sessions.count();
        page.gauge("sessions", "Client sessions with connections", count(sessions))?;
        page.gauge("session_connections", "Connections of client sessions", count(connections))
    }
}

impl Metrics {
    fn log(&self, page: &mut Page<'_>) -> fmt::Result {
        let log = self.wal.stats();
        let pressure = self.wal.pressure();
        page.counter("wal_flushes", "Durable writes of the log, one batch each", log.flushes)?;
        page.counter("wal_written_bytes", "Bytes written to the log, padding included", log.bytes)?;
        page.counter("wal_records", "Records in durable batches", log.records)?;
        page.counter("wal_entries", "Raft entries among the records", log.entries)?;
        let meaning = "Log segments that were created";
        page.counter("wal_segments_created", meaning, log.segments_created)?;
        page.counter("wal_segments_reused", "Log segments that were reused", log.segments_reused)?;
        let filled = log.segments_created * WAL_SEGMENT_BYTES;
        let meaning = "Zeros written to new segments of the log, before their use";
        page.counter("wal_filled_bytes", meaning, filled)?;
        page.gauge("wal_bytes", "Bytes of the log that are still needed", pressure.bytes)?;
        let meaning = "Payload bytes of log entries in memory";
        page.gauge("wal_cached_bytes", meaning, count(pressure.cached_bytes))?;
        let meaning = "Payload bytes that wait for the log's writer";
        page.gauge("wal_queued_bytes", meaning, count(pressure.queued_bytes))
    }

    fn disk(&self, page: &mut Page<'_>) -> fmt::Result {
        let data = self.control.dir.data_counters();
        let meaning = "Bytes written to block files";
        page.counter("data_written_bytes", meaning, get(&data.written_bytes))?;
        page.counter("data_direct_bytes", "Those that used direct IO", get(&data.direct_bytes))?;
        page.counter("data_syncs", "fdatasync calls on block files", get(&data.syncs))?;
        let Some(meta) = self.meta.counters() else { return Ok(()) };
        page.counter("meta_batches", "Batches applied to the metadata store", get(&meta.batches))?;
        page.counter("meta_batch_bytes", "Bytes of these batches", get(&meta.batch_bytes))?;
        page.gauge("meta_memory_bytes", "Memory of the metadata store", get(&meta.memory_bytes))?;
        page.counter("meta_syncs", "Durable writes of the metadata store", get(&meta.syncs))
    }

    fn chunks(&self, page: &mut Page<'_>) -> fmt::Result {
        let store = &self.control.store;
        let c = &self.control.store.counters;
        let meaning = "Checkpoints of copysets that wrote something";
        page.counter("store_checkpoints", meaning, get(&c.checkpoints))?;
        let meaning = "Metadata rows read from the metadata store";
        page.counter("store_row_loads", meaning, get(&c.row_loads))?;
        let meaning = "Pages that failed their checksum when read";
        page.counter("store_corrupt_pages", meaning, get(&c.corrupt_pages))?;
        let meaning = "Pages copied from ancestors into their layer";
        page.counter("store_flattened_pages", meaning, get(&c.flattened_pages))?;
        let meaning = "Pages copied up from backups into their layer";
        page.counter("store_copied_up_pages", meaning, get(&c.copied_up_pages))?;
        let meaning = "Pages of large writes that bypassed the WAL";
        page.counter("store_wal_bypass_pages", meaning, get(&c.wal_bypass_pages))?;
        let meaning = "Damaged pages repaired from another replica";
        page.counter("store_repaired_pages", meaning, get(&c.repaired_pages))?;
        let meaning = "Pages moved in order to empty their slabs";
        page.counter("cleaner_evacuated_pages", meaning, get(&c.evacuated_pages))?;
        let meaning = "Pages moved because they are read in sequence";
        page.counter("cleaner_ordered_pages", meaning, get(&c.ordered_pages))?;
        let meaning = "Cold pages that were compressed, or packed again";
        page.counter("cleaner_compressed_pages", meaning, get(&c.compressed_pages))?;
        let meaning = "Cold pages that were left as they are, because they do not shrink";
        page.counter("cleaner_incompressible_pages", meaning, get(&c.incompressible_pages))?;
        let logical = get(&c.logical_bytes);
        page.gauge("store_data_logical_bytes", "Size of the pages before compression", logical)?;
        let stored = logical.saturating_sub(get(&c.saved_bytes));
        page.gauge("store_data_stored_bytes", "Size of the blocks that hold the pages", stored)?;
        let meaning = "Metadata rows searched for the owners of blocks";
        page.counter("cleaner_searched_rows", meaning, get(&c.searched_rows))?;
        let emptied = store.pool.allocator().emptied_slabs();
        page.counter("cleaner_emptied_slabs", "Slabs of 4 MiB that it has emptied", emptied)?;
        let victims = store.pool.allocator().victim_slabs();
        page.gauge("cleaner_pending_slabs", "Slabs that it is emptying now", victims)?;
        let meaning = "Chunks that wait to be ordered";
        page.gauge("cleaner_pending_chunks", meaning, get(&c.unordered_chunks))?;
        let meaning = "Pauses because of a full disk";
        page.counter("store_no_space_pauses", meaning, get(&c.no_space_pauses))?;
        let meaning = "Memory of changed metadata rows";
        page.gauge("store_dirty_row_bytes", meaning, get(&store.dirty_bytes))?;
        let blocks = store.block_usage();
        page.gauge("store_used_block_bytes", "Data blocks in use", blocks.used_bytes)?;
        let meaning = "Data blocks that the next checkpoints will free";
        page.gauge("store_released_block_bytes", meaning, blocks.released_bytes)?;
        page.gauge("store_free_block_bytes", "Free space in the block files", blocks.free_bytes)?;
        let meaning = "Clean metadata rows in memory";
        page.gauge("store_cached_rows", meaning, count(store.cached_rows()))?;
        let is_full = store.space_state() == SpaceState::Full;
        page.gauge(
            "store_full",
            "1 if new data is refused because the disk is full",
            is_full.into(),
        )
    }

    fn scrubs(&self, page: &mut Page<'_>) -> fmt::Result {
        let c = &self.control.store.counters;
        let now = self.control.scrub.report();
        let meaning = "Pages that scrubs have read and verified";
        page.counter("scrub_pages", meaning, get(&c.scrubbed_pages))?;
        let meaning = "Pages that scrubs found not to match their checksum";
        page.counter("scrub_bad_pages", meaning, get(&c.scrub_bad_pages))?;
        let meaning = "Of these, those repaired from another replica";
        page.counter("scrub_repaired_pages", meaning, get(&c.scrub_repaired_pages))?;
        let daily = self.control.compare.report();
        let of = "Records of pages that the deep scrub (or the daily comparison) that runs, or ran last, compared with another replica's";
        page.gauge("scrub_compared_records", of, now.compared)?;
        page.gauge("compare_compared_records", of, daily.compared)?;
        let of = "Own records that differ from another replica's, found by the deep scrub (or the daily comparison)";
        page.gauge("scrub_different_records", of, now.different)?;
        page.gauge("compare_different_records", of, daily.different)?;
        let meaning = "Unix time at which a comparison last finished; 0: never";
        page.gauge("compare_finished_seconds", meaning, daily.finished_unix_ms / 1000)?;
        page.gauge("scrub_running", "1 while a scrub runs", now.running.into())?;
        let meaning = "Rows of 256 pages that this or the last scrub has done";
        page.gauge("scrub_done_rows", meaning, now.done_rows)?;
        page.gauge("scrub_total_rows", "Rows at the start of that scrub", now.total_rows)?;
        let meaning = "Unix time at which a scrub last finished; 0: never";
        page.gauge("scrub_finished_seconds", meaning, now.finished_unix_ms / 1000)?;
        let damaged = count(self.control.copysets.damaged().len());
        let meaning = "Replicas that are damaged or missing here and are to be rebuilt";
        page.gauge("raft_groups_damaged", meaning, damaged)
    }

    fn groups(&self, page: &mut Page<'_>) -> fmt::Result {
        let all = self.control.copysets.all();
        let led = all.iter().filter(|hosted| hosted.group.state().borrow().is_leader).count();
        let failed = all.iter().filter(|hosted| hosted.has_failed()).count();
        let applied = all.iter().map(|hosted| hosted.group.applied_index()).sum();
        page.gauge("raft_groups", "Replicas of copysets that are open here", count(all.len()))?;
        page.gauge("raft_groups_led", "Of these, those that lead", count(led))?;
        let meaning = "Of these, those that stopped because of an error";
        page.gauge("raft_groups_failed", meaning, count(failed))?;
        let records = all.iter().map(|hosted| hosted.store.layer_records()).sum();
        let meaning = "Records of layers and tombstones, all replicas";
        page.gauge("store_layer_records", meaning, count(records))?;
        let rows = all.iter().map(|hosted| hosted.store.rows_awaiting_repair()).sum();
        let meaning = "Ranges of 1 MiB with bad pages that are queued for repair";
        page.gauge("store_rows_awaiting_repair", meaning, count(rows))?;
        let meaning = "Raft entries applied, all replicas, since they were made";
        page.counter("raft_applied_entries", meaning, applied)
    }
}
