//! [`RocksStore`]: the metadata store on RocksDB. No other file uses RocksDB directly.
//!
//! All tables share one column family, and so one log and one memory limit (see the constants
//! below). The table number is the first byte of the key. The store is not tuned for throughput:
//! checkpoints write about 1 KiB per MiB of data.
//!
//! Invariant: a crash keeps a prefix of the batches that includes all synced ones. Damage to those
//! is an error, not silent loss.
//!
//! # Reads
//!
//! Every table file stays open, with its index and its filter in memory. So a read takes one small
//! block from the disk, however large the store is. In the block cache, the indexes would evict
//! each other, and each read would load a whole index again.
//!
//! # Recovery
//!
//! No recovery mode of RocksDB 11.8 keeps the invariant above by itself. After a power cut, ext4
//! may show the unsynced end of a file as zeros, which begin in the middle of a record.
//! `TolerateCorruptedTailRecords` refuses such a log. `PointInTime` accepts it, but also drops
//! synced batches after real damage. Both accept a log or manifest that was cut short, or seems so
//! because the length of a record is damaged.
//!
//! So each sync is followed by a [`Watermark`]: the sequence number, and the number, length and
//! checksum of the manifest. Recovery stops at the first bad record, and fails if that is before
//! the watermark. A new store gets its watermark before any other file, so a store without one is
//! damaged.
//!
//! # A full disk
//!
//! RocksDB recovers by itself from only some out-of-space errors. So the next write reopens the
//! database. For as long as that fails, the database stays open for reading.
//!
//! # Damaged tables
//!
//! A background thread creates parity for each table file (`parity.rs`), and verifies the files in
//! turn. An operation that hits corruption repairs the file, reopens RocksDB and is retried.
//! Reopening also clears the error of a failed compaction. Only corruption that cannot be repaired
//! gives `Corrupt`.

use super::parity::{TableFiles, table_named_in};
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
    IteratorMode, Options, ReadOptions, WriteBatch, properties,
};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::ops::Bound;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

const BLOCK_CACHE_BYTES: usize = 32 << 20;
/// The size of the block cache when it must also hold the indexes and filters: see [`open_with`].
const DAMAGED_BLOCK_CACHE_BYTES: usize = 256 << 20;
/// RocksDB's block size; a block ends with the record that exceeds it. Blocks are not aligned, so
/// reading one of 4 KiB would take two or three pages from the device.
const BLOCK_BYTES: usize = 2 << 10;
/// RocksDB's index stores a full key once per this many blocks, and only the difference from the
/// previous key for the others, which saves memory.
const INDEX_RESTART_BLOCKS: i32 = 16;
/// The manifest is kept small, because a sync reads all of it whenever it has changed.
const MANIFEST_BYTES_MAX: usize = 4 << 20;
/// One write buffer, bytes (16 MiB); two exist while one is flushed.
const WRITE_BUFFER_BYTES: usize = 16 << 20;
/// Size limit of RocksDB's own log. It bounds the recovery time.
const LOG_BYTES_MAX: u64 = 64 << 20;
const DAMAGED_OPEN_FILES_MAX: i32 = 256;
/// The watermark of a store that is still being created, until its first [`RocksStore::open`]
/// returns. It cannot be confused with a real watermark, because no manifest has the number 0.
const CREATING: WatermarkValue = [0; 3];
/// How often the background thread creates parity for new table files, and so how long a new file
/// may be unprotected.
const PARITY_INTERVAL: Duration = Duration::from_secs(1);
/// The background thread verifies one table file per this many `PARITY_INTERVAL`s, which amounts to
/// about 18 GiB a day.
const VERIFY_INTERVALS: u64 = 300;
/// After this many corruption errors in a table file that its parity could not repair, further
/// errors are returned without trying to repair it.
const FUTILE_REPAIRS_MAX: u32 = 3;
/// Extensions of the two folders while [`RocksStore::rewrite`] runs.
const NEW_STORE: &str = "rescue-new";
const OLD_STORE: &str = "rescue-old";

/// What a store has done since it was opened, and what it holds.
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
    /// Bytes of memory in write buffers, the block cache, indexes and filters. A thread renews it
    /// each second, so a scrape takes no lock. It stays 0 in a store that is open for reading only.
    pub memory_bytes: AtomicU64,
}

/// Whether the operation that hit corruption was a read or a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Access {
    Read,
    Write,
}

/// The metadata store on RocksDB.
#[derive(Debug)]
pub struct RocksStore {
    path: PathBuf,
    /// The open database, or `None` if an attempt to reopen it has failed.
    db: Arc<RwLock<Option<DB>>>,
    /// The table files and their parity. To avoid deadlock, take this lock before that of `db`.
    tables: Arc<Mutex<TableFiles>>,
    /// The thread that keeps the parity. It ends when the sender is dropped.
    parity_thread: Option<(mpsc::SyncSender<()>, JoinHandle<()>)>,
    /// How often `db` was opened again because of damage.
    repairs: AtomicU64,
    /// The number of failed repairs of each table file. The key is `None` for errors that name no
    /// file.
    futile_repairs: Mutex<BTreeMap<Option<u64>, u32>>,
    /// The value of [`MetaCounters::no_space_errors`] when `db` was last opened for writing. If the
    /// counter is higher now, the database must be reopened before the next write.
    repaired_errors: AtomicU64,
    /// `None` if the store was opened for reading only.
    watermark: Option<Watermark>,
    /// The last sync point that was written to the watermark file.
    synced: Mutex<SyncPoint>,
    counters: Arc<MetaCounters>,
    faults: Faults,
}

impl RocksStore {
    /// Opens a store, creating it if missing, and recovers it. Fails with `Locked` when another
    /// process has it open, or with `Corrupt`, `NoSpace` or `Io`.
    pub fn open(path: &Path) -> Result<Self> {
        let tables = TableFiles::new(path);
        let mut store = with_repaired(&tables, || Self::recover(path, &tables))?;
        tables.protect(&live_tables(&*store.db()?)?);
        let (stop, stopped) = mpsc::sync_channel(0);
        let db = Arc::clone(&store.db);
        let tables = Arc::clone(&store.tables);
        let counters = Arc::clone(&store.counters);
        let thread = std::thread::Builder::new()
            .name("meta-parity".to_owned())
            .spawn(move || keep_parity(&db, &tables, &counters, &stopped))
            .map_err(|e| StoreError::new(StoreErrorKind::Io, "open", e.into()))?;
        store.parity_thread = Some((stop, thread));
        Ok(store)
    }

    fn recover(path: &Path, tables: &TableFiles) -> Result<Self> {
        let options = options();
        match Watermark::read(path).map_err(|e| disk_error("open", e))? {
            None => begin_creation(path)?,
            // A crash interrupted the creation. The files may be torn and hold no data yet, so
            // start again.
            Some(CREATING) => DB::destroy(&options, path).map_err(|e| error("create", e))?,
            // Check the store, and delete the parity files of tables that it no longer has. If an
            // older copy was restored over the store, new tables would reuse those numbers and be
            // paired with the wrong parity.
            Some(synced) => {
                tables.retain(&live_tables(&check_recovery(&options, path, synced.into())?)?);
            }
        }
        let db =
            open_with(&options, |options| DB::open(options, path)).map_err(|e| error("open", e))?;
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

    /// Reads all table files of a closed store, and counts those that differ from their parity.
    pub fn damaged_tables(path: &Path) -> usize {
        let tables = TableFiles::new(path);
        tables.protected().into_iter().filter(|table| tables.is_damaged(*table)).count()
    }

    /// See [`crate::rewrite_meta`].
    pub(crate) fn rewrite<E: From<StoreError>>(
        path: &Path,
        copy: impl FnOnce(&dyn MetaStore, &dyn MetaStore) -> Result<(), E>,
    ) -> Result<(), E> {
        let new = path.with_extension(NEW_STORE);
        TableFiles::new(path).repair_all();
        let fill = || -> Result<(), E> {
            remove_folder(&new)?;
            let to = Self::open(&new)?;
            copy(&Self::open_read_only(path)?, &to)?;
            Ok(to.sync()?)
        };
        fill().inspect_err(|_| drop(remove_folder(&new)))?;
        rename_folder(path, &path.with_extension(OLD_STORE))?;
        Ok(Self::finish_rewrite(path)?)
    }

    /// Completes a rewrite whose new store is fully written. Also recovers from a crash during the
    /// swap.
    pub(crate) fn finish_rewrite(path: &Path) -> Result<()> {
        let old = path.with_extension(OLD_STORE);
        if !old.exists() {
            return Ok(());
        }
        if !path.exists() {
            rename_folder(&path.with_extension(NEW_STORE), path)?;
        }
        remove_folder(&old)
    }

    fn new(path: &Path, db: DB, synced: SyncPoint, watermark: Option<Watermark>) -> Self {
        Self {
            watermark,
            synced: Mutex::new(synced),
            path: path.to_owned(),
            db: Arc::new(RwLock::new(Some(db))),
            tables: Arc::new(Mutex::new(TableFiles::new(path))),
            parity_thread: None,
            repairs: 0.into(),
            futile_repairs: Mutex::default(),
            repaired_errors: 0.into(),
            counters: Arc::default(),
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

    /// Runs `work`. If it hits corruption, repairs the store and runs it again.
    fn repairing<T>(&self, access: Access, mut work: impl FnMut() -> Result<T>) -> Result<T> {
        loop {
            let repairs = self.repairs.load(Ordering::SeqCst);
            match work() {
                Err(e)
                    if e.kind == StoreErrorKind::Corrupt && self.repair(access, &e, repairs)? => {}
                result => return result,
            }
        }
    }

    /// Tries to repair `damage`, and returns whether to retry the operation. `repairs` is the
    /// repair count from when the operation began.
    fn repair(&self, access: Access, damage: &StoreError, repairs: u64) -> Result<bool> {
        let tables = self.tables.lock();
        if self.repairs.load(Ordering::SeqCst) != repairs {
            return Ok(true);
        }
        let table = table_named_in(&damage.source.to_string());
        let mut futile = self.futile_repairs.lock();
        let futile = futile.entry(table).or_default();
        if self.watermark.is_none() || *futile >= FUTILE_REPAIRS_MAX {
            return Ok(false);
        }
        *futile += u32::from(!table.map_or_else(|| tables.repair_all(), |n| tables.repair(n)));
        // After a failed read, reopen the database only if a file was repaired, here or by the
        // parity thread. Each reopening flushes RocksDB's log into a new table file, and a few of
        // those trigger a compaction, which would hit the damage and block all writes.
        if !tables.take_repaired() && access == Access::Read {
            return Ok(true);
        }
        let mut db = self.db.write();
        // Verify the manifest before reopening, because RocksDB would silently accept a damaged
        // manifest, and would create an empty store if the folder is missing.
        check_manifest(&self.path, *self.synced.lock())?;
        let opened = self.open_again(&tables, &mut db);
        self.repairs.fetch_add(1, Ordering::SeqCst);
        match opened {
            Err(error) if error.kind != StoreErrorKind::NoSpace => Err(error),
            _ => Ok(true),
        }
    }

    /// Runs `work`, which writes to the disk.
    fn change(&self, work: impl Fn(&DB) -> Result<()>) -> Result<()> {
        self.repairing(Access::Write, || self.change_once(&work))
    }

    fn change_once(&self, work: impl FnOnce(&DB) -> Result<()>) -> Result<()> {
        if self.no_space_errors() > self.repaired_errors.load(Ordering::SeqCst) {
            self.reopen()?;
        }
        let db = self.db()?;
        let repaired = self.repaired_errors.load(Ordering::SeqCst);
        let Err(mut error) = work(&db) else { return Ok(()) };
        self.count_if_full(&error);
        drop(db);
        // When one write finds the disk full, concurrent writes fail with a generic IO error. Once
        // we hold the exclusive lock, that write has been counted, so we can report the real cause.
        let _exclusive = self.db.write();
        if error.kind == StoreErrorKind::Io && self.no_space_errors() > repaired {
            error.kind = StoreErrorKind::NoSpace;
        }
        Err(error)
    }

    /// Reopens the database after a write has failed for lack of space, because RocksDB may
    /// otherwise refuse all further writes.
    fn reopen(&self) -> Result<()> {
        let tables = self.tables.lock();
        let mut slot = self.db.write();
        if self.no_space_errors() == self.repaired_errors.load(Ordering::SeqCst) {
            return Ok(());
        }
        self.open_again(&tables, &mut slot)
    }

    /// Reopens the database, and fails if that has lost any applied batch. After `NoSpace` the
    /// database is open for reading only.
    fn open_again(&self, tables: &TableFiles, slot: &mut Option<DB>) -> Result<()> {
        let applied = slot.take().ok_or_else(lost)?.latest_sequence_number();
        let mut options = options();
        options.create_if_missing(false);
        let open = || {
            open_with(&options, |options| DB::open(options, &self.path))
                .map_err(|e| error("open", e))
        };
        let (db, outcome) = match with_repaired(tables, open) {
            Ok(db) => (db, Ok(())),
            Err(full) if full.kind() == StoreErrorKind::NoSpace => {
                self.count_if_full(&full);
                let db = open_for_reading(&options, &self.path);
                (db.map_err(|e| error("open", e))?, Err(full))
            }
            Err(other) => return Err(other),
        };
        if db.latest_sequence_number() < applied {
            return Err(lost());
        }
        *slot = Some(db);
        outcome.map(|()| self.repaired_errors.store(self.no_space_errors(), Ordering::SeqCst))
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

impl Drop for RocksStore {
    fn drop(&mut self) {
        let Some((stop, thread)) = self.parity_thread.take() else { return };
        // Stop compactions first, so that no new table appears after the parity thread's last pass.
        if let Ok(db) = self.db() {
            db.cancel_all_background_work(true);
        }
        drop(stop);
        let _ = thread.join();
    }
}

fn live_tables(db: &DB) -> Result<BTreeSet<u64>> {
    let files = db.live_files().map_err(|e| error("list tables", e))?;
    Ok(files.iter().filter_map(|file| table_named_in(&file.name)).collect())
}

fn memory_bytes(db: &DB) -> u64 {
    use properties::{BLOCK_CACHE_USAGE, ESTIMATE_TABLE_READERS_MEM, SIZE_ALL_MEM_TABLES};
    let parts = [SIZE_ALL_MEM_TABLES, BLOCK_CACHE_USAGE, ESTIMATE_TABLE_READERS_MEM];
    parts.into_iter().filter_map(|part| db.property_int_value(part).ok()?).sum()
}

/// Gives new tables parity and verifies old ones, until the sender of `stop` is dropped. It also
/// renews [`MetaCounters::memory_bytes`].
fn keep_parity(
    db: &RwLock<Option<DB>>,
    tables: &Mutex<TableFiles>,
    counters: &MetaCounters,
    stop: &mpsc::Receiver<()>,
) {
    let mut verified = 0;
    for round in 1u64.. {
        let is_last = stop.recv_timeout(PARITY_INTERVAL) != Err(mpsc::RecvTimeoutError::Timeout);
        let bytes = db.read_recursive().as_ref().map_or(0, memory_bytes);
        counters.memory_bytes.store(bytes, Ordering::Relaxed);
        let tables = tables.lock();
        let Some(Ok(live)) = db.read_recursive().as_ref().map(live_tables) else { return };
        if round.is_multiple_of(VERIFY_INTERVALS)
            && let Some(next) = live.range(verified + 1..).next().or(live.first())
        {
            verified = *next;
            tables.repair(verified);
        }
        tables.protect(&live);
        if is_last {
            return;
        }
    }
}

/// Runs `open`, and retries once if repairing the tables changed anything. It also tries after
/// `Io`, because a bad footer causes errors of many kinds.
fn with_repaired<T>(tables: &TableFiles, open: impl Fn() -> Result<T>) -> Result<T> {
    open().or_else(|error| match error.kind {
        StoreErrorKind::Corrupt | StoreErrorKind::Io if tables.repair_all() => open(),
        _ => Err(error),
    })
}

fn remove_folder(path: &Path) -> Result<()> {
    let removed = if path.exists() { fs::remove_dir_all(path) } else { Ok(()) };
    removed.map_err(|e| disk_error("rewrite", DiskError::new("remove", path, e)))
}

/// Renames a folder, durably.
fn rename_folder(from: &Path, to: &Path) -> Result<()> {
    let renamed = fs::rename(from, to).and_then(|()| File::open(to.join(".."))?.sync_all());
    renamed.map_err(|e| disk_error("rewrite", DiskError::new("rename", from, e)))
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

/// RocksDB's manifest: the log that records which files make up the database.
struct Manifest {
    folder: PathBuf,
    file: File,
    number: u64,
    /// The manifest's length. `u32` is enough, because RocksDB starts a new manifest long before 4
    /// GiB.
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
        // Retry once, because RocksDB may replace the manifest after we have read its name and
        // before we open it.
        open().or_else(|_: io::Error| open()).map_err(|e| manifest_error(folder, e))
    }

    fn read(&self) -> Result<Vec<u8>> {
        let mut content = vec![0; self.bytes as usize];
        self.file.read_exact_at(&mut content, 0).map_err(|e| manifest_error(&self.folder, e))?;
        Ok(content)
    }

    /// Flushes the manifest and its directory entry, which RocksDB may not have done yet, and
    /// returns the sync point for `sequence`.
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

/// Fails unless the manifest still has everything that was synced. Returns the manifest and the
/// length of its synced part.
fn check_manifest(path: &Path, synced: SyncPoint) -> Result<(Manifest, usize)> {
    let manifest = Manifest::current(path)?;
    let is_newer = manifest.number > synced.manifest;
    let synced_bytes = if is_newer { 0 } else { synced.manifest_bytes as usize };
    if !is_newer && manifest.read()?.get(..synced_bytes).map(crc32c) != Some(synced.manifest_crc) {
        let why = "the manifest has lost synced records".into();
        return Err(StoreError::new(StoreErrorKind::Corrupt, "open", why));
    }
    Ok((manifest, synced_bytes))
}

/// Fails unless recovery reaches the watermark. It opens the store read-only, because a real
/// recovery would delete whatever follows the damage. Returns that read-only database.
fn check_recovery(options: &Options, path: &Path, synced: SyncPoint) -> Result<DB> {
    let sequence = synced.sequence;
    let lost = |what: String| StoreError::new(StoreErrorKind::Corrupt, "open", what.into());
    let (manifest, synced_bytes) = check_manifest(path, synced)?;
    let content = manifest.read()?;
    let trial = match open_for_reading(options, path) {
        Err(e) if e.kind() == ErrorKind::Corruption && e.as_ref().contains("MANIFEST") => {
            // RocksDB has no recovery mode for a manifest, but it accepts a truncated last record.
            // So cut off the unsynced sectors of zeros that a power cut may leave.
            let used = content.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
            let keep = used.next_multiple_of(512).clamp(synced_bytes, content.len());
            manifest.file.set_len(keep as u64).map_err(|e| manifest_error(path, e))?;
            open_for_reading(options, path)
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
    StoreError::new(StoreErrorKind::Io, "open", "it could not be opened again".into())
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

/// Opens the database, which normally loads the index of every table file. If an index is damaged,
/// this opens it again with indexes loaded on demand, so that only reads of the damaged table fail.
fn open_with(
    options: &Options,
    open: impl Fn(&Options) -> Result<DB, rocksdb::Error>,
) -> Result<DB, rocksdb::Error> {
    open(options).or_else(|e| {
        if !e.as_ref().contains(".sst") || error("open", e.clone()).kind != StoreErrorKind::Corrupt
        {
            return Err(e);
        }
        let mut table = table_options(DAMAGED_BLOCK_CACHE_BYTES);
        table.set_cache_index_and_filter_blocks(true);
        let mut on_demand = options.clone();
        on_demand.set_block_based_table_factory(&table);
        on_demand.set_max_open_files(DAMAGED_OPEN_FILES_MAX);
        open(&on_demand)
    })
}

fn open_for_reading(options: &Options, path: &Path) -> Result<DB, rocksdb::Error> {
    open_with(options, |options| DB::open_for_read_only(options, path, false))
}

fn table_options(cache_bytes: usize) -> BlockBasedOptions {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(&Cache::new_lru_cache(cache_bytes));
    table.set_block_size(BLOCK_BYTES);
    table.set_index_block_restart_interval(INDEX_RESTART_BLOCKS);
    table.set_bloom_filter(10.0, false);
    table
}

fn options() -> Options {
    // Disable preallocation, because on a nearly full ext4 one file would take the space that the
    // others need.
    let mut options = Options::default()
        .get_options_from_string("allow_fallocate=false")
        .expect("RocksDB has this option");
    options.create_if_missing(true);
    options.set_block_based_table_factory(&table_options(BLOCK_CACHE_BYTES));
    options.set_write_buffer_size(WRITE_BUFFER_BYTES);
    options.set_max_write_buffer_number(2);
    options.set_max_total_wal_size(LOG_BYTES_MAX);
    options.set_max_open_files(-1);
    options.set_max_manifest_file_size(MANIFEST_BYTES_MAX);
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
        // A failed read of a table file means a bad sector or a checksum error in the file system.
        // Report it as corruption, so that the file is repaired from its parity.
        ErrorKind::IOError if text.contains("While pread") && text.contains(".sst") => {
            StoreErrorKind::Corrupt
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

fn write_batch(batch: &Batch) -> WriteBatch {
    let mut out = WriteBatch::default();
    for change in &batch.changes {
        match change {
            Change::Put(key, value) => out.put(key, value),
            Change::Delete(key) => out.delete(key),
            // RocksDB needs an upper bound, so for an unbounded range use 256 bytes of 0xff, which
            // sort after every real key.
            Change::DeleteRange(from, to) => {
                let to = to.as_deref().unwrap_or(&[0xff; 256]);
                if from.as_slice() < to {
                    out.delete_range(from.as_slice(), to);
                }
            }
        }
    }
    out
}

impl MetaStore for RocksStore {
    fn counters(&self) -> Option<&MetaCounters> {
        Some(&self.counters)
    }

    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.repairing(Access::Read, || self.db()?.get(table.key(key)).map_err(|e| error("get", e)))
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
            // Appending a zero byte gives the next possible key, which turns the exclusive bound
            // into an inclusive one.
            start.push(0);
        }
        let to = table.end(to);
        if to.as_ref().is_some_and(|to| *to <= start) {
            return Ok(vec![]);
        }
        let mode = IteratorMode::From(&start, Direction::Forward);
        self.repairing(Access::Read, || {
            let mut rows = vec![];
            for row in self.db()?.iterator_opt(mode, read_options(to.clone())).take(limit) {
                let (key, value) = row.map_err(|e| error("scan", e))?;
                rows.push((key[1..].to_vec(), value.into_vec()));
            }
            Ok(rows)
        })
    }

    fn write(&self, batch: Batch, durability: Durability) -> Result<()> {
        let is_synced = durability == Durability::Synced;
        self.check(if is_synced { DiskOp::Sync } else { DiskOp::Write }, "write")?;
        self.change(|db| {
            let out = write_batch(&batch);
            let bytes = out.size_in_bytes() as u64;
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
        let repairs = self.repairs.load(Ordering::SeqCst);
        let dumped = self.dump_once(tables, row);
        // Repair but do not retry, because the caller has already seen some rows and must start
        // again itself.
        if let Some(damage) = dumped.as_ref().err().filter(|e| e.kind == StoreErrorKind::Corrupt) {
            self.repair(Access::Read, damage, repairs)?;
        }
        dumped
    }
}

impl RocksStore {
    fn dump_once(&self, tables: &[Table], row: &mut RowSink<'_>) -> Result<()> {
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
        // A compaction would move tables with a single key, and not read them.
        batch.put(TABLE, b"last", b"value");
        RocksStore::open(path).unwrap().write(batch, Durability::Synced).unwrap();
    }

    fn has_row(path: &Path) -> bool {
        RocksStore::open(path).unwrap().get(TABLE, b"key").unwrap().is_some()
    }

    #[test]
    fn a_compaction_that_meets_damage_does_not_stop_the_writes() {
        let folder = tempfile::tempdir().unwrap();
        (0..3).for_each(|_| write_row(folder.path()));
        let store = RocksStore::open(folder.path()).unwrap();
        let table = *live_tables(&store.db().unwrap()).unwrap().first().unwrap();
        let table = folder.path().join(format!("{table:06}.sst"));
        File::options().write(true).open(&table).unwrap().write_all_at(b"corruption", 5).unwrap();
        let compact = || {
            let db = store.db().unwrap();
            db.set_options(&[("level0_file_num_compaction_trigger", "2")]).unwrap();
            db.wait_for_compact(&rocksdb::WaitForCompactOptions::default())
        };
        compact().unwrap_err();
        assert_eq!(store.db().unwrap().put("a", "b").unwrap_err().kind(), ErrorKind::Corruption);
        let mut batch = Batch::new();
        batch.put(TABLE, b"other", b"value");
        store.write(batch, Durability::Synced).unwrap();
        compact().unwrap();
        assert_eq!(store.scan_prefix(TABLE, &[], 9).unwrap().len(), 3);
        drop(store);
        assert!(!table.exists() && !table.with_extension("parity").exists());
    }

    /// A store whose only table is damaged, and the number of that table.
    fn with_damaged_table(path: &Path) -> (RocksStore, u64) {
        write_row(path);
        let store = RocksStore::open(path).unwrap();
        let table = *live_tables(&store.db().unwrap()).unwrap().first().unwrap();
        let file = File::options().write(true).open(path.join(format!("{table:06}.sst")));
        file.unwrap().write_all_at(b"corruption", 5).unwrap();
        (store, table)
    }

    #[test]
    fn reads_of_damage_beyond_repair_bring_no_compaction_nearer() {
        let folder = tempfile::tempdir().unwrap();
        let (store, table) = with_damaged_table(folder.path());
        fs::remove_file(folder.path().join(format!("{table:06}.parity"))).unwrap();
        let mut batch = Batch::new();
        batch.put(TABLE, b"other", b"value");
        store.write(batch, Durability::Synced).unwrap();
        assert_eq!(store.get(TABLE, b"key").unwrap_err().kind(), StoreErrorKind::Corrupt);
        assert_eq!(live_tables(&store.db().unwrap()).unwrap(), [table].into());
    }

    #[test]
    fn a_read_finds_a_table_that_the_thread_has_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let (store, table) = with_damaged_table(folder.path());
        assert!(store.tables.lock().repair(table));
        assert!(store.get(TABLE, b"key").unwrap().is_some());
    }

    /// Keys that differ only at their end, so that few rows make a large index.
    fn long_key(number: u32) -> Vec<u8> {
        [&[7; 2000][..], &number.to_be_bytes()].concat()
    }

    /// Makes a closed store with one table in its last level, and returns that file.
    fn write_table(path: &Path, rows: u32) -> PathBuf {
        let store = RocksStore::open(path).unwrap();
        let mut batch = Batch::new();
        (0..rows).for_each(|number| batch.put(TABLE, &long_key(number), &[1; 1100]));
        store.write(batch, Durability::Synced).unwrap();
        let db = store.db().unwrap();
        db.compact_range::<&[u8], &[u8]>(None, None);
        path.join(format!("{:06}.sst", live_tables(&db).unwrap().first().unwrap()))
    }

    #[test]
    fn a_read_loads_one_block_however_large_the_index() {
        use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};
        let folder = tempfile::tempdir().unwrap();
        write_table(folder.path(), 5000);
        for open in [RocksStore::open, RocksStore::open_read_only] {
            let store = open(folder.path()).unwrap();
            set_perf_stats(PerfStatsLevel::EnableCount);
            let mut counts = PerfContext::default();
            counts.reset();
            (0..100).for_each(|n| assert!(store.get(TABLE, &long_key(n * 50)).unwrap().is_some()));
            assert_eq!(counts.metric(PerfMetric::BlockReadCount), 100);
        }
    }

    #[test]
    fn its_memory_includes_indexes_cached_blocks_and_write_buffers() {
        let folder = tempfile::tempdir().unwrap();
        write_table(folder.path(), 5000);
        let store = RocksStore::open(folder.path()).unwrap();
        let mib = || memory_bytes(&store.db().unwrap()) as f64 / f64::from(1 << 20);
        // One whole key of 2 KB for 16 blocks.
        let indexed = mib();
        assert!((0.5..2.0).contains(&indexed), "{indexed}");
        (0..2000).for_each(|n| assert!(store.get(TABLE, &long_key(n)).unwrap().is_some()));
        let cached = mib();
        assert!((5.0..9.0).contains(&(cached - indexed)), "{indexed} {cached}");
        let mut batch = Batch::new();
        (0..2000).for_each(|number| batch.put(TABLE, &long_key(number), &[2; 1100]));
        store.write(batch, Durability::Deferred).unwrap();
        let buffered = mib();
        assert!((5.0..9.0).contains(&(buffered - cached)), "{cached} {buffered}");
    }

    #[test]
    fn an_index_that_is_damaged_beyond_repair_costs_only_its_table() {
        let folder = tempfile::tempdir().unwrap();
        let table = write_table(folder.path(), 5000);
        write_row(folder.path());
        fs::remove_file(table.with_extension("parity")).unwrap();
        // Only the properties and the footer follow the index.
        let at = table.metadata().unwrap().len() - 4096;
        File::options().write(true).open(&table).unwrap().write_all_at(b"corruption", at).unwrap();
        for open in [RocksStore::open_read_only, RocksStore::open] {
            let store = open(folder.path()).unwrap();
            assert_eq!(store.get(TABLE, &long_key(0)).unwrap_err().kind, StoreErrorKind::Corrupt);
            assert!(store.get(TABLE, b"key").unwrap().is_some());
        }
    }

    #[test]
    fn a_repair_does_not_create_a_folder_that_is_gone() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("meta");
        let store = RocksStore::open(&path).unwrap();
        fs::rename(&path, folder.path().join("gone")).unwrap();
        store.replace_all(&[TABLE], vec![]).unwrap_err();
        assert!(!path.exists());
    }

    #[test]
    fn a_crash_between_the_renames_of_a_rewrite_is_recovered() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("meta");
        write_row(&path.with_extension(NEW_STORE));
        crate::require_meta(&path).expect_err("the new store may be incomplete");
        fs::create_dir(path.with_extension(OLD_STORE)).unwrap();
        crate::require_meta(&path).unwrap();
        assert!(has_row(&path));
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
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
