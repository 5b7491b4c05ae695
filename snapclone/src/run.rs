//! A run, that is, a backup in progress: its record, deduplication and publishing.
//!
//! States: open (its record exists) -> published (its index exists) or abandoned (garbage
//! collection wrote a tombstone under the index key). One create-if-absent of that key decides, so
//! a run that stalled for a week cannot publish collected blocks. Invariant: a run refers only to
//! its own blocks and those of its bases and adopted runs, and names both in its record before it
//! reads them. The argument is in `docs/internals/formats/backup.md`.
//!
//! A failed run leaves its record and blocks. The volume's next backup adopts them, or they are
//! collected.

use crate::compress;
use crate::error::{RepoError, RepoErrorKind, Result};
use crate::index::{Index, IndexKey, encode_index, leaf_content};
use crate::layout::{Address, BlockRef, RUNS, parse_run_record, run_blocks, run_record};
use crate::limits::BACKUP_RECORD_BYTES_MAX;
use crate::repository::{Repository, twice};
use crate::throttle::Throttle;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use ogee_common::clock::{self, Instant};
use ogee_common::rng;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Blocks of other backups that a backup indexes for deduplication: about 200 MiB of memory.
const BACKUP_KNOWN_BLOCKS_MAX: usize = 2 << 20;
/// Other backups that one backup refers to.
const BACKUP_BASES_MAX: usize = 64;
/// Dead runs whose blocks one backup reuses.
const BACKUP_ADOPTED_MAX: usize = 16;
/// Interval between the heartbeats of a backup run.
const BACKUP_RUN_REFRESH: Duration = Duration::from_secs(30);

/// The record of an open run, as it is stored.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct RunRecord {
    /// The key of the index it will publish.
    pub target: IndexKey,
    /// Backups whose blocks it may refer to.
    pub bases: Vec<IndexKey>,
    /// Runs whose blocks it may refer to.
    pub adopted: Vec<u64>,
    /// Time of the last heartbeat, milliseconds since 1970.
    pub seen_unix_ms: u64,
}

/// Reads a run's record; `None` if the run is over.
pub(crate) async fn read_record(repo: &Repository, run: u64) -> Result<Option<RunRecord>> {
    let key = run_record(run);
    let read = || async {
        let found = repo.backend.find(&key, BACKUP_RECORD_BYTES_MAX).await?;
        let Some(json) = found else { return Ok(None) };
        let why = "invalid run record; if no backup is running, delete it";
        let bad = || RepoError::corrupt(&key, why);
        let record: RunRecord = serde_json::from_slice(&json).map_err(|e| bad().because(e))?;
        if record.target.run == run { Ok(Some(record)) } else { Err(bad()) }
    };
    twice(read).await
}

/// Splits `runs` into the records of the open ones, and the finished ones.
pub(crate) async fn open_or_over(
    repo: &Repository,
    runs: Vec<u64>,
) -> Result<(Vec<RunRecord>, Vec<u64>)> {
    let mut open = Vec::new();
    let mut over = Vec::new();
    for run in runs {
        match read_record(repo, run).await? {
            Some(record) => open.push(record),
            None => over.push(run),
        }
    }
    Ok((open, over))
}

/// What a run added so far.
#[derive(Debug, Default)]
pub(crate) struct RunCounters {
    /// Content bytes of new blocks.
    pub new_bytes: AtomicU64,
    /// Bytes of objects written.
    pub stored_bytes: AtomicU64,
    /// New blocks.
    pub blocks: AtomicU64,
}

/// An open run.
#[derive(Debug)]
pub(crate) struct Run {
    pub repo: Repository,
    pub record: RunRecord,
    pub added: RunCounters,
    /// The intact bases. The run may refer to their blocks without reading them.
    pub bases: Vec<Index>,
    known: Mutex<HashMap<Address, u64>>,
    refreshed: Mutex<Instant>,
}

impl Run {
    /// Opens a run for the next backup of `volume` and loads the deduplication table.
    pub(crate) fn start<'a>(repo: &'a Repository, volume: &'a str) -> BoxFuture<'a, Result<Self>> {
        Box::pin(async move {
            let run = rng::nonzero_u64();
            let (bases, newest) = choose_bases(repo, volume).await?;
            let runs = repo.backend.list(RUNS, parse_run_record).await?;
            let (mut same, _) = open_or_over(repo, runs).await?;
            same.retain(|record| record.target.volume == volume);
            let generation = same.iter().map(|r| r.target.generation).fold(newest, u64::max) + 1;
            same.truncate(BACKUP_ADOPTED_MAX);
            let record = RunRecord {
                target: IndexKey { volume: volume.to_owned(), generation, run },
                bases,
                adopted: same.iter().map(|record| record.target.run).collect(),
                seen_unix_ms: clock::unix_ms(),
            };
            let mut this = Self {
                repo: repo.clone(),
                record,
                added: RunCounters::default(),
                bases: Vec::new(),
                known: Mutex::default(),
                refreshed: Mutex::new(clock::now()),
            };
            repo.backend.replace(&run_record(run), this.record_json()).await?;
            repo.backend.settle().await?;
            this.bases = this.learn_bases().await?;
            for record in &same {
                this.learn_adopted(&record.target).await?;
            }
            Ok(this)
        })
    }

    fn record_json(&self) -> Vec<u8> {
        let record = RunRecord { seen_unix_ms: clock::unix_ms(), ..self.record.clone() };
        serde_json::to_vec(&record).expect("a record is text and numbers")
    }

    /// Learns the blocks of the now protected bases, and returns the intact bases. Skips bases that
    /// were removed before they were protected, and the unreadable parts of damaged ones.
    async fn learn_bases(&self) -> Result<Vec<Index>> {
        let mut whole = Vec::new();
        // Read the marks before the indexes: collection deletes them in the opposite order.
        let removed = self.repo.removed_keys().await?;
        for base in self.record.bases.iter().filter(|base| !removed.contains(base)) {
            self.refresh().await?;
            let index = match self.repo.index(base).await {
                Ok(Some(index)) if index.block_bytes == self.repo.block_bytes => index,
                Err(e) if e.kind != RepoErrorKind::Corrupt => return Err(e),
                _ => continue,
            };
            match self.repo.each_leaf(&index, |blocks| self.learn(blocks.iter().copied())).await {
                Err(e) if e.kind != RepoErrorKind::Corrupt => return Err(e),
                Err(error) => {
                    tracing::warn!(target: "controlpath", %error, "a base of the backup is damaged")
                }
                Ok(()) => {
                    self.learn(index.leaf_refs().flatten());
                    whole.push(index);
                }
            }
        }
        Ok(whole)
    }

    fn learn(&self, blocks: impl Iterator<Item = BlockRef>) {
        let mut known = self.known.lock();
        for block in blocks.filter(|b| !b.is_zeros()) {
            if known.len() >= BACKUP_KNOWN_BLOCKS_MAX {
                return;
            }
            known.entry(block.address).or_insert(block.run);
        }
    }

    /// Learns the blocks of an interrupted run, unless it has since published or been abandoned.
    async fn learn_adopted(&self, target: &IndexKey) -> Result<()> {
        let backend = &self.repo.backend;
        if backend.exists(&target.key()).await? {
            return Ok(());
        }
        let blocks = backend.list(&run_blocks(target.run), BlockRef::parse).await?;
        self.learn(blocks.into_iter());
        Ok(())
    }

    /// Stores a block unless it is all zeros or already stored, and returns its reference.
    ///
    /// Of concurrent calls with equal content, one stores it, and the others return at once. So the
    /// run may publish only if every call has succeeded.
    pub(crate) fn store<'a>(
        self: &'a Arc<Self>,
        content: Bytes,
        throttle: &'a Throttle,
    ) -> BoxFuture<'a, Result<BlockRef>> {
        Box::pin(async move {
            let len = content.len();
            let (block, object) = loop {
                let this = self.clone();
                let content = content.clone();
                let packed = compress::on_a_core(move || this.pack(&content)).await;
                let known = match packed.map_err(|e| RepoError::thread("pack", "block", e))? {
                    PackedBlock::Zeros => return Ok(BlockRef::ZEROS),
                    PackedBlock::Known(block) => block,
                    PackedBlock::New(block, object) => break (block, object),
                };
                // A dead run's block may be torn, and a base's may have rotted. We have the
                // content, so we store it again if it cannot be read back, for whatever reason.
                let is_own = known.run == self.record.target.run;
                if is_own || self.repo.check_block(known, len).await.is_ok() {
                    return Ok(known);
                }
                // Only `start` learns blocks of other runs, so the second round is the last.
                self.known.lock().remove(&known.address);
            };
            if self.known.lock().insert(block.address, block.run) == Some(block.run) {
                return Ok(block);
            }
            let bytes = object.len() as u64;
            throttle.pass(bytes).await;
            if self.repo.backend.create(&block.key(), object).await? {
                self.added.new_bytes.fetch_add(len as u64, Relaxed);
                self.added.stored_bytes.fetch_add(bytes, Relaxed);
                self.added.blocks.fetch_add(1, Relaxed);
            }
            Ok(block)
        })
    }

    pub(crate) fn store_leaf<'a>(
        self: &'a Arc<Self>,
        blocks: &'a [BlockRef],
        throttle: &'a Throttle,
    ) -> BoxFuture<'a, Result<BlockRef>> {
        Box::pin(async move {
            if blocks.iter().all(BlockRef::is_zeros) {
                return Ok(BlockRef::ZEROS);
            }
            self.store(Bytes::from(leaf_content(blocks)), throttle).await
        })
    }

    fn pack(&self, content: &[u8]) -> PackedBlock {
        if is_zero(content) {
            return PackedBlock::Zeros;
        }
        let address = self.repo.codec.address(&[content]);
        if let Some(run) = self.known.lock().get(&address) {
            return PackedBlock::Known(BlockRef { run: *run, address });
        }
        let block = BlockRef { run: self.record.target.run, address };
        PackedBlock::New(block, self.repo.codec.encode(&block.key(), content))
    }

    /// Writes a heartbeat to the run's record if one is due.
    pub(crate) async fn refresh(&self) -> Result<()> {
        {
            let mut refreshed = self.refreshed.lock();
            if clock::now().duration_since(*refreshed) < BACKUP_RUN_REFRESH {
                return Ok(());
            }
            *refreshed = clock::now();
        }
        self.repo.backend.replace(&run_record(self.record.target.run), self.record_json()).await
    }

    /// Publishes the index, and ends the run.
    pub(crate) fn publish<'a>(&'a self, index: &'a Index) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let backend = &self.repo.backend;
            let target = &self.record.target;
            backend.settle().await?;
            let object = encode_index(&self.repo.codec, &target.key(), Some(index));
            // The existing object may be from our own put whose reply was lost.
            if !backend.create(&target.key(), object).await?
                && self.repo.index(target).await?.as_ref() != Some(index)
            {
                let why = "garbage collection abandoned this backup because its heartbeat \
                    stopped; run it again";
                return Err(RepoError::new(RepoErrorKind::Abandoned, "publish", target.key(), why));
            }
            backend.settle().await?;
            backend.delete(&run_record(target.run)).await
        })
    }
}

enum PackedBlock {
    Zeros,
    Known(BlockRef),
    New(BlockRef, Vec<u8>),
}

/// Whether all bytes are zero; compares a page at a time, by `memcmp`.
pub(crate) fn is_zero(bytes: &[u8]) -> bool {
    static ZEROS: [u8; 4096] = [0; 4096];
    bytes.chunks(ZEROS.len()).all(|c| c == &ZEROS[..c.len()])
}

/// Returns the volume's newest backups followed by the newest of each other volume, and the
/// volume's highest generation, counting removed backups.
async fn choose_bases(repo: &Repository, volume: &str) -> Result<(Vec<IndexKey>, u64)> {
    let removed = repo.removed_keys().await?;
    let mut keys = repo.all_keys().await?;
    let of_volume = keys.iter().chain(&removed).filter(|k| k.volume == volume);
    let newest = of_volume.map(|k| k.generation).max().unwrap_or(0);
    keys.retain(|key| !removed.contains(key));
    keys.sort_by_key(|key| std::cmp::Reverse(key.generation));
    let (mut own, others): (Vec<_>, Vec<_>) = keys.into_iter().partition(|k| k.volume == volume);
    own.truncate(BACKUP_BASES_MAX / 2);
    let mut seen = std::collections::HashSet::new();
    let newest_of_each = others.into_iter().filter(|k| seen.insert(k.volume.clone()));
    own.extend(newest_of_each);
    own.truncate(BACKUP_BASES_MAX);
    Ok((own, newest))
}
