//! [`RocksStore`]: the metadata store on RocksDB. No other file uses RocksDB directly.
//!
//! All tables share one column family, and so one log and one memory limit (see the constants
//! below). The table number is the first byte of the key. The store is not tuned for throughput:
//! checkpoints write about 1 KiB per MiB of data.
//!
//! Invariant: every batch goes to RocksDB's own log, and recovery tolerates only a torn tail. A
//! crash therefore keeps a prefix of the batches, and other damage is an error, not silent loss.

use super::{
    Batch, Change, Durability, KeyValue, MetaStore, Result, RowSink, StoreError, StoreErrorKind,
    Table,
};
use crate::error::DiskErrorKind;
use crate::fault::{self, DiskOp, Faults};
use rocksdb::{
    BlockBasedOptions, Cache, DB, DBCompressionType, DBRecoveryMode, Direction, ErrorKind,
    IteratorMode, Options, ReadOptions, WriteBatch, WriteOptions,
};
use std::ops::Bound;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

const BLOCK_CACHE_BYTES: usize = 32 << 20;
/// One write buffer, bytes (16 MiB); two exist while one is flushed.
const WRITE_BUFFER_BYTES: usize = 16 << 20;
/// Size limit of RocksDB's own log. It bounds the recovery time.
const LOG_BYTES_MAX: u64 = 64 << 20;
const OPEN_FILES_MAX: i32 = 256;

/// Monotonic counters of a store since it was opened.
#[derive(Debug, Default)]
pub struct MetaCounters {
    /// Batches applied.
    pub batches: AtomicU64,
    /// Bytes of their changes; RocksDB writes them to its log and later to its tables.
    pub batch_bytes: AtomicU64,
    /// Synced batches and calls to `sync`.
    pub syncs: AtomicU64,
}

/// The metadata store on RocksDB.
#[derive(Debug)]
pub struct RocksStore {
    db: DB,
    counters: MetaCounters,
    faults: Faults,
}

impl RocksStore {
    /// Opens a store, creating it if missing, and recovers it. Fails with `Locked` when another
    /// process has it open, or with `Corrupt`, `NoSpace` or `Io`.
    pub fn open(path: &Path) -> Result<Self> {
        let db = DB::open(&options(), path).map_err(|e| error("open", e))?;
        Ok(Self { db, counters: MetaCounters::default(), faults: crate::simulated::faults() })
    }

    /// Consults the fault plan.
    fn check(&self, op: DiskOp, what: &'static str) -> Result<()> {
        fault::check(&self.faults, op, what, self.db.path()).map_err(|e| {
            let is_full = e.kind() == DiskErrorKind::NoSpace;
            let kind = if is_full { StoreErrorKind::NoSpace } else { StoreErrorKind::Io };
            StoreError::new(kind, what, Box::new(e))
        })
    }
}

fn options() -> Options {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(&Cache::new_lru_cache(BLOCK_CACHE_BYTES));
    table.set_cache_index_and_filter_blocks(true);
    table.set_bloom_filter(10.0, false);
    let mut options = Options::default();
    options.create_if_missing(true);
    options.set_block_based_table_factory(&table);
    options.set_write_buffer_size(WRITE_BUFFER_BYTES);
    options.set_max_write_buffer_number(2);
    options.set_max_total_wal_size(LOG_BYTES_MAX);
    options.set_max_open_files(OPEN_FILES_MAX);
    options.set_compression_type(DBCompressionType::Lz4);
    options.set_paranoid_checks(true);
    // Fail if a log that the manifest records as complete is missing or truncated.
    options.set_track_and_verify_wals_in_manifest(true);
    options.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
    options.set_max_background_jobs(2);
    options.set_keep_log_file_num(2);
    options.set_max_log_file_size(1 << 20);
    options
}

fn error(op: &'static str, e: rocksdb::Error) -> StoreError {
    let text = e.to_string();
    let kind = match e.kind() {
        ErrorKind::Corruption => StoreErrorKind::Corrupt,
        _ if text.contains("No space left") => StoreErrorKind::NoSpace,
        ErrorKind::IOError if text.contains("lock") => StoreErrorKind::Locked,
        _ => StoreErrorKind::Io,
    };
    StoreError::new(kind, op, Box::new(e))
}

fn read_options(to: Option<Vec<u8>>) -> ReadOptions {
    let mut read = ReadOptions::default();
    if let Some(to) = to {
        read.set_iterate_upper_bound(to);
    }
    read
}

impl MetaStore for RocksStore {
    fn counters(&self) -> Option<&MetaCounters> {
        Some(&self.counters)
    }

    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.db.get(table.key(key)).map_err(|e| error("get", e))
    }

    fn scan(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        to: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<KeyValue>> {
        let mut start = table.key(match from {
            Bound::Included(k) | Bound::Excluded(k) => k,
            Bound::Unbounded => &[],
        });
        if matches!(from, Bound::Excluded(_)) {
            // The next possible key in byte order.
            start.push(0);
        }
        let to = table.end(to);
        if to.as_ref().is_some_and(|to| *to <= start) {
            return Ok(vec![]);
        }
        let mode = IteratorMode::From(&start, Direction::Forward);
        let mut rows = vec![];
        for row in self.db.iterator_opt(mode, read_options(to)).take(limit) {
            let (key, value) = row.map_err(|e| error("scan", e))?;
            rows.push((key[1..].to_vec(), value.into_vec()));
        }
        Ok(rows)
    }

    fn write(&self, batch: Batch, durability: Durability) -> Result<()> {
        let mut out = WriteBatch::default();
        for change in batch.changes {
            match change {
                Change::Put(key, value) => out.put(key, value),
                Change::Delete(key) => out.delete(key),
                // No key has more than 255 bytes of 0xff after its table number.
                Change::DeleteRange(from, to) => {
                    let to = to.unwrap_or_else(|| vec![0xff; 256]);
                    if from < to {
                        out.delete_range(from, to);
                    }
                }
            }
        }
        let bytes = out.size_in_bytes() as u64;
        let mut write = WriteOptions::default();
        let is_synced = durability == Durability::Synced;
        self.check(if is_synced { DiskOp::Sync } else { DiskOp::Write }, "write")?;
        write.set_sync(is_synced);
        self.db.write_opt(out, &write).map_err(|e| error("write", e))?;
        self.counters.batches.fetch_add(1, Ordering::Relaxed);
        self.counters.batch_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.counters.syncs.fetch_add(u64::from(is_synced), Ordering::Relaxed);
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        self.check(DiskOp::Sync, "sync")?;
        self.db.flush_wal(true).map_err(|e| error("sync", e))?;
        self.counters.syncs.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn dump(&self, tables: &[Table], row: &mut RowSink<'_>) -> Result<()> {
        let moment = self.db.snapshot();
        let mut tables = tables.to_vec();
        tables.sort_unstable();
        for table in tables {
            let start = table.key(&[]);
            let mode = IteratorMode::From(&start, Direction::Forward);
            for item in moment.iterator_opt(mode, read_options(table.end(None))) {
                let (key, value) = item.map_err(|e| error("dump", e))?;
                if !row(table.number, &key[1..], &value) {
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}
