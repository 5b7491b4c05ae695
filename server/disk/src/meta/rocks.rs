//! [`RocksStore`]: the metadata store on RocksDB. No other file uses RocksDB directly.
//!
//! All tables share one column family, and so one log and one memory limit (see the constants
//! below). The table number is the first byte of the key. The store is not tuned for throughput:
//! checkpoints write about 1 KiB per MiB of data.
//!
//! Invariant: a crash keeps a prefix of the batches that includes all synced ones. Damage to those
//! is an error, not silent loss.
//!
//! # Recovery
//!
//! No recovery mode of RocksDB 11.8 gives that by itself. After a power cut, ext4 may show the
//! unsynced end of a file as zeros, which begin in the middle of a record.
//! `TolerateCorruptedTailRecords` refuses such a log. `PointInTime` takes it, but also drops synced
//! batches after real damage. Both accept a log or manifest that was cut short, or seems so because
//! the length of a record is damaged.
//!
//! So each sync is followed by a [`Watermark`]: the sequence number, and the number, length and
//! checksum of the manifest. Recovery stops at the first bad record, and fails if that is before the
//! watermark. A new store gets its watermark before any other file, so a store without one is
//! damaged.
//!
//! # A full disk
//!
//! RocksDB resumes by itself only after some of the places where it can run out of space. So the
//! next write opens it again. While that fails, it stays open for reading.

use super::{
    Batch, Change, Durability, KeyValue, MetaStore, Result, RowSink, StoreError, StoreErrorKind,
    Table,
};
use crate::error::{DiskError, DiskErrorKind};
use crate::fault::{self, DiskOp, Faults};
use crate::watermark::{self, Watermark, WatermarkValue};
use ogee_common::checksum::crc32c;
use parking_lot::{MappedRwLockReadGuard, Mutex, RwLock, RwLockReadGuard};
use rocksdb::{
    BlockBasedOptions, Cache, DB, DBCompressionType, DBRecoveryMode, Direction, ErrorKind,
    IteratorMode, Options, ReadOptions, WriteBatch,
};
use std::fs::{self, File};
use std::io;
use std::ops::Bound;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

const BLOCK_CACHE_BYTES: usize = 32 << 20;
/// One write buffer, bytes (16 MiB); two exist while one is flushed.
const WRITE_BUFFER_BYTES: usize = 16 << 20;
/// Size limit of RocksDB's own log. It bounds the recovery time.
const LOG_BYTES_MAX: u64 = 64 << 20;
const OPEN_FILES_MAX: i32 = 256;
/// The watermark until the first [`RocksStore::open`] returns. No manifest has the number 0.
const CREATING: WatermarkValue = [0; 3];

/// Monotonic counters of a store since it was opened.
#[derive(Debug, Default)]
pub struct MetaCounters {
    /// Batches applied.
    pub batches: AtomicU64,
    /// Bytes of their changes; RocksDB writes them to its log and later to its tables.
    pub batch_bytes: AtomicU64,
    /// Synced batches and calls to `sync`.
    pub syncs: AtomicU64,
    /// Writes that found the disk full.
    pub no_space_errors: AtomicU64,
}

/// The metadata store on RocksDB.
#[derive(Debug)]
pub struct RocksStore {
    path: PathBuf,
    /// `None` if opening it again has failed.
    db: RwLock<Option<DB>>,
    /// [`MetaCounters::no_space_errors`] when `db` was last opened for writing.
    mended_errors: AtomicU64,
    /// `None` if the store was opened for reading only.
    watermark: Option<Watermark>,
    /// What the watermark holds.
    synced: Mutex<SyncPoint>,
    counters: MetaCounters,
    faults: Faults,
}

impl RocksStore {
    /// Opens a store, creating it if missing, and recovers it. Fails with `Locked` when another
    /// process has it open, or with `Corrupt`, `NoSpace` or `Io`.
    pub fn open(path: &Path) -> Result<Self> {
        let options = options();
        match Watermark::read(path).map_err(|e| disk_error("open", e))? {
            None => begin_creation(path)?,
            // A crash interrupted the creation. The files may be torn, and hold nothing of ours.
            Some(CREATING) => DB::destroy(&options, path).map_err(|e| error("create", e))?,
            Some(synced) => drop(check_recovery(&options, path, synced.into())?),
        }
        let db = DB::open(&options, path).map_err(|e| error("open", e))?;
        // Opening has flushed all recovered batches to a table file.
        let synced = Manifest::current(path)?.sync_point(db.latest_sequence_number())?;
        let watermark =
            Watermark::create(path, synced.into()).map_err(|e| disk_error("open", e))?;
        Ok(Self::new(path, db, synced, Some(watermark)))
    }

    /// Opens a store that nobody writes to, with the content that [`RocksStore::open`] would
    /// recover. It creates no file and needs no free space; at most it cuts off the torn end of a
    /// manifest. All writes fail. Fails with `Corrupt`, also if there is no store, or with `Io`.
    pub fn open_read_only(path: &Path) -> Result<Self> {
        let synced = Watermark::read(path).map_err(|e| disk_error("open", e))?;
        let Some(synced) = synced.filter(|synced| *synced != CREATING).map(SyncPoint::from) else {
            let why = "the watermark is missing".into();
            return Err(StoreError::new(StoreErrorKind::Corrupt, "open", why));
        };
        Ok(Self::new(path, check_recovery(&options(), path, synced)?, synced, None))
    }

    fn new(path: &Path, db: DB, synced: SyncPoint, watermark: Option<Watermark>) -> Self {
        Self {
            watermark,
            synced: Mutex::new(synced),
            path: path.to_owned(),
            db: RwLock::new(Some(db)),
            mended_errors: 0.into(),
            counters: MetaCounters::default(),
            faults: crate::simulated::faults(),
        }
    }

    /// Consults the fault plan.
    fn check(&self, op: DiskOp, what: &'static str) -> Result<()> {
        fault::check(&self.faults, op, what, &self.path).map_err(|e| disk_error(what, e))
    }

    fn db(&self) -> Result<MappedRwLockReadGuard<'_, DB>> {
        RwLockReadGuard::try_map(self.db.read_recursive(), Option::as_ref).map_err(|_| lost())
    }

    fn no_space_errors(&self) -> u64 {
        self.counters.no_space_errors.load(Ordering::SeqCst)
    }

    fn count_if_full(&self, error: &StoreError) {
        let is_full = error.kind() == StoreErrorKind::NoSpace;
        self.counters.no_space_errors.fetch_add(is_full.into(), Ordering::SeqCst);
    }

    /// Runs `work`, which writes to the disk.
    fn change(&self, work: impl FnOnce(&DB) -> Result<()>) -> Result<()> {
        if self.no_space_errors() > self.mended_errors.load(Ordering::SeqCst) {
            self.reopen()?;
        }
        let db = self.db()?;
        let mended = self.mended_errors.load(Ordering::SeqCst);
        let Err(mut error) = work(&db) else { return Ok(()) };
        self.count_if_full(&error);
        drop(db);
        // Beside a write that finds the disk full, others fail without naming the cause. That
        // write has been counted when we get the lock.
        let _exclusive = self.db.write();
        if error.kind == StoreErrorKind::Io && self.no_space_errors() > mended {
            error.kind = StoreErrorKind::NoSpace;
        }
        Err(error)
    }

    /// Replaces a database that has found the disk full. No applied batch may get lost.
    fn reopen(&self) -> Result<()> {
        let mut slot = self.db.write();
        if self.no_space_errors() == self.mended_errors.load(Ordering::SeqCst) {
            return Ok(());
        }
        let applied = slot.take().ok_or_else(lost)?.latest_sequence_number();
        let mut options = options();
        options.create_if_missing(false);
        let (db, outcome) = match DB::open(&options, &self.path).map_err(|e| error("open", e)) {
            Ok(db) => (db, Ok(())),
            Err(full) if full.kind() == StoreErrorKind::NoSpace => {
                self.count_if_full(&full);
                let db = DB::open_for_read_only(&options, &self.path, false);
                (db.map_err(|e| error("open", e))?, Err(full))
            }
            Err(other) => return Err(other),
        };
        if db.latest_sequence_number() < applied {
            return Err(lost());
        }
        *slot = Some(db);
        outcome.map(|()| self.mended_errors.store(self.no_space_errors(), Ordering::SeqCst))
    }

    /// Makes all batches durable, and then the watermark. Callers that wait here share one flush.
    fn flush(&self, db: &DB) -> Result<()> {
        let Some(watermark) = &self.watermark else {
            return Err(StoreError::new(StoreErrorKind::Io, "sync", "it is read-only".into()));
        };
        self.counters.syncs.fetch_add(1, Ordering::Relaxed);
        let needed = db.latest_sequence_number();
        let mut synced = self.synced.lock();
        if synced.sequence >= needed {
            return Ok(());
        }
        let sequence = db.latest_sequence_number();
        db.flush_wal(true).map_err(|e| error("sync", e))?;
        let manifest = Manifest::current(&self.path)?;
        let is_same = manifest.number == synced.manifest && manifest.bytes == synced.manifest_bytes;
        let now = if is_same {
            SyncPoint { sequence, ..*synced }
        } else {
            manifest.sync_point(sequence)?
        };
        let raised = watermark.raise(now.into()).and_then(|()| watermark.flush());
        raised.map_err(|e| disk_error("sync", e))?;
        *synced = now;
        Ok(())
    }
}

/// How far the store is durable.
#[derive(Debug, Clone, Copy)]
struct SyncPoint {
    sequence: u64,
    manifest: u64,
    manifest_bytes: u32,
    manifest_crc: u32,
}

impl From<SyncPoint> for WatermarkValue {
    fn from(point: SyncPoint) -> Self {
        let prefix = u64::from(point.manifest_bytes) << 32 | u64::from(point.manifest_crc);
        [point.sequence, point.manifest, prefix]
    }
}

impl From<WatermarkValue> for SyncPoint {
    fn from([sequence, manifest, prefix]: WatermarkValue) -> Self {
        Self {
            sequence,
            manifest,
            manifest_bytes: (prefix >> 32) as u32,
            manifest_crc: (prefix & 0xFFFF_FFFF) as u32,
        }
    }
}

/// The file in which RocksDB logs which of its other files count.
struct Manifest {
    folder: PathBuf,
    file: File,
    number: u64,
    /// RocksDB starts a new manifest long before 4 GiB.
    bytes: u32,
}

impl Manifest {
    fn current(folder: &Path) -> Result<Self> {
        let open = || {
            let name = fs::read_to_string(folder.join("CURRENT"))?;
            let name = name.trim_end();
            let number = name.strip_prefix("MANIFEST-").and_then(|digits| digits.parse().ok());
            let number = number.ok_or(io::ErrorKind::InvalidData)?;
            let file = File::options().read(true).write(true).open(folder.join(name))?;
            let bytes = file.metadata()?.len().try_into().or(Err(io::ErrorKind::InvalidData))?;
            Ok(Self { folder: folder.to_owned(), file, number, bytes })
        };
        // RocksDB may replace the manifest between our two steps.
        open().or_else(|_: io::Error| open()).map_err(|e| manifest_error(folder, e))
    }

    fn read(&self) -> Result<Vec<u8>> {
        let mut content = vec![0; self.bytes as usize];
        self.file.read_exact_at(&mut content, 0).map_err(|e| manifest_error(&self.folder, e))?;
        Ok(content)
    }

    /// Makes its bytes and its name durable, because RocksDB may only be about to do so.
    fn sync_point(&self, sequence: u64) -> Result<SyncPoint> {
        let flushed = self.file.sync_data().and_then(|()| File::open(&self.folder)?.sync_all());
        flushed.map_err(|e| manifest_error(&self.folder, e))?;
        let manifest_crc = crc32c(&self.read()?);
        Ok(SyncPoint { sequence, manifest: self.number, manifest_bytes: self.bytes, manifest_crc })
    }
}

/// Gives a new store its watermark. Fails with `Corrupt` if the folder has files of a store.
fn begin_creation(path: &Path) -> Result<()> {
    let failed = |e| disk_error("create", DiskError::new("create store", path, e));
    fs::create_dir_all(path).map_err(failed)?;
    for entry in fs::read_dir(path).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name();
        if name != watermark::TEMP_NAME && name != "lost+found" {
            let why = "the watermark is missing".into();
            return Err(StoreError::new(StoreErrorKind::Corrupt, "open", why));
        }
    }
    Watermark::create(path, CREATING).map(drop).map_err(|e| disk_error("create", e))
}

/// Fails unless recovery reaches the watermark. It tries read-only, because a real recovery would
/// delete what follows the damage. Returns that trial.
fn check_recovery(options: &Options, path: &Path, synced: SyncPoint) -> Result<DB> {
    let sequence = synced.sequence;
    let lost = |what: String| StoreError::new(StoreErrorKind::Corrupt, "open", what.into());
    let manifest = Manifest::current(path)?;
    let content = manifest.read()?;
    let is_newer = manifest.number > synced.manifest;
    let synced_bytes = if is_newer { 0 } else { synced.manifest_bytes as usize };
    if !is_newer && content.get(..synced_bytes).map(crc32c) != Some(synced.manifest_crc) {
        return Err(lost("the manifest has lost synced records".to_owned()));
    }
    let trial = match DB::open_for_read_only(options, path, false) {
        Err(e) if e.kind() == ErrorKind::Corruption && e.as_ref().contains("MANIFEST") => {
            // RocksDB has no recovery mode for a manifest, but takes a last record that is too
            // short. So cut off unsynced sectors of zeros.
            let used = content.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
            let keep = used.next_multiple_of(512).clamp(synced_bytes, content.len());
            manifest.file.set_len(keep as u64).map_err(|e| manifest_error(path, e))?;
            DB::open_for_read_only(options, path, false)
        }
        other => other,
    };
    let trial = trial.map_err(|e| error("open", e))?;
    let recovered = trial.latest_sequence_number();
    if recovered < sequence {
        return Err(lost(format!(
            "the log ends at change {recovered}, but {sequence} were synced"
        )));
    }
    Ok(trial)
}

fn lost() -> StoreError {
    StoreError::new(StoreErrorKind::Io, "open", "it did not recover from a full disk".into())
}

fn manifest_error(folder: &Path, e: io::Error) -> StoreError {
    let op = "use manifest";
    match e.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::InvalidData => {
            StoreError::new(StoreErrorKind::Corrupt, op, Box::new(e))
        }
        _ => disk_error(op, DiskError::new(op, folder, e)),
    }
}

fn disk_error(op: &'static str, e: DiskError) -> StoreError {
    let kind = match e.kind() {
        DiskErrorKind::NoSpace => StoreErrorKind::NoSpace,
        DiskErrorKind::Corrupt => StoreErrorKind::Corrupt,
        _ => StoreErrorKind::Io,
    };
    StoreError::new(kind, op, Box::new(e))
}

fn options() -> Options {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(&Cache::new_lru_cache(BLOCK_CACHE_BYTES));
    table.set_cache_index_and_filter_blocks(true);
    table.set_bloom_filter(10.0, false);
    // On a nearly full ext4, preallocation for one file takes all that the others need.
    let mut options = Options::default()
        .get_options_from_string("allow_fallocate=false")
        .expect("RocksDB has this option");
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
    options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    options.set_max_background_jobs(2);
    options.set_keep_log_file_num(2);
    options.set_max_log_file_size(1 << 20);
    options
}

fn error(op: &'static str, e: rocksdb::Error) -> StoreError {
    let text = e.to_string();
    let kind = match e.kind() {
        ErrorKind::Corruption => StoreErrorKind::Corrupt,
        _ if text.contains("No space left") || text.contains("quota exceeded") => {
            StoreErrorKind::NoSpace
        }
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
        self.db()?.get(table.key(key)).map_err(|e| error("get", e))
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
        for row in self.db()?.iterator_opt(mode, read_options(to)).take(limit) {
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
        let is_synced = durability == Durability::Synced;
        self.check(if is_synced { DiskOp::Sync } else { DiskOp::Write }, "write")?;
        self.change(|db| {
            db.write(out).map_err(|e| error("write", e))?;
            self.counters.batches.fetch_add(1, Ordering::Relaxed);
            self.counters.batch_bytes.fetch_add(bytes, Ordering::Relaxed);
            if is_synced { self.flush(db) } else { Ok(()) }
        })
    }

    fn sync(&self) -> Result<()> {
        self.check(DiskOp::Sync, "sync")?;
        self.change(|db| self.flush(db))
    }

    fn dump(&self, tables: &[Table], row: &mut RowSink<'_>) -> Result<()> {
        let db = self.db()?;
        let moment = db.snapshot();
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

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: Table = Table::new(1, "test");

    fn write_row(path: &Path) {
        let mut batch = Batch::new();
        batch.put(TABLE, b"key", b"value");
        RocksStore::open(path).unwrap().write(batch, Durability::Synced).unwrap();
    }

    fn has_row(path: &Path) -> bool {
        RocksStore::open(path).unwrap().get(TABLE, b"key").unwrap().is_some()
    }

    #[test]
    fn a_store_without_its_watermark_is_refused_and_keeps_its_rows() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("meta");
        write_row(&path);
        fs::rename(path.join("watermark"), folder.path().join("kept")).unwrap();
        for _ in 0..2 {
            assert_eq!(RocksStore::open(&path).unwrap_err().kind(), StoreErrorKind::Corrupt);
        }
        fs::rename(folder.path().join("kept"), path.join("watermark")).unwrap();
        assert!(has_row(&path));
    }

    #[test]
    fn a_crash_at_any_step_of_the_creation_is_recovered() {
        let steps: [fn(&Path); 4] = [
            |path| fs::write(path.join(watermark::TEMP_NAME), "torn").unwrap(),
            |path| begin_creation(path).unwrap(),
            |path| drop(DB::open(&options(), path).unwrap()),
            |path| Manifest::current(path).unwrap().file.write_all_at(&[0; 512], 9).unwrap(),
        ];
        for done in 1..=steps.len() {
            let folder = tempfile::tempdir().unwrap();
            steps[..done].iter().for_each(|step| step(folder.path()));
            write_row(folder.path());
            assert!(has_row(folder.path()), "after step {done}");
        }
    }
}
