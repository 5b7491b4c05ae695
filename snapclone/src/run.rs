//! A run, that is, a backup in progress: its record, deduplication and publishing.
//!
//! A run is open while its record exists. It is published when it writes its index, or abandoned
//! when garbage collection writes a tombstone under the index key. Both create that key only if it
//! is absent, so a run that stalled for a week cannot publish blocks that were collected.
//! Invariant: a run refers only to its own blocks and to those of its bases and adopted runs, and
//! lists both in its record before it reads them. The proof is in
//! `docs/internals/formats/backup.md`.
//!
//! A failed run leaves its record and blocks. The volume's next backup adopts them, or they are
//! collected. A run overwrites nothing, and succeeds with keys that may not delete.

use crate::catalog::{Scope, Start};
use crate::compress;
use crate::error::{RepoError, RepoErrorKind, Result};
use crate::export::Source;
use crate::index::{BackupId, Index, encode_index, leaf_content};
use crate::layout::{Address, BackupKey, BlockRef, RUNS, heartbeat_key, index_key, run_blocks};
use crate::repository::{IndexSlot, Repository};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use ogee_common::clock::{self, Instant};
use ogee_common::rng;
use ogee_replication::Throttle;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// The most blocks of other backups in a run's deduplication table, which then takes about 200 MiB
/// of memory.
const BACKUP_KNOWN_BLOCKS_MAX: usize = 2 << 20;
/// If a volume has no related backup, it is deduplicated against this many of the newest backups.
const BACKUP_OUTSIDERS_MAX: usize = 8;
/// The most interrupted runs whose blocks one backup reuses.
const BACKUP_ADOPTED_MAX: usize = 16;
/// Interval between the heartbeats of a backup run.
const BACKUP_RUN_REFRESH: Duration = Duration::from_secs(30);

/// The record of an open run, as it is stored.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct RunRecord {
    /// The backup that it will publish.
    pub target: BackupKey,
    /// Existing backups whose blocks the run may reuse. Garbage collection keeps those blocks while
    /// this record exists.
    pub bases: Vec<BackupId>,
    /// Earlier, unfinished runs whose blocks this run may reuse. Garbage collection keeps those
    /// too.
    pub adopted: Vec<u64>,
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
    /// The bases that exist and whose leaves are intact, nearest first.
    pub bases: Vec<Index>,
    known: Mutex<HashMap<Address, u64>>,
    refreshed: Mutex<Instant>,
    /// The number of its last heartbeat; 0 before the first.
    heartbeats: AtomicU64,
}

impl Run {
    /// Opens a run for a backup of `source` and loads the deduplication table.
    pub(crate) fn start<'a>(
        repo: &'a Repository,
        source: &'a Source,
    ) -> BoxFuture<'a, Result<Self>> {
        Box::pin(async move {
            let earlier = EarlierRuns::find(repo, source).await?;
            let target = BackupKey {
                snapshot_unix_ms: source.snapshot_unix_ms,
                generation: earlier.generation.saturating_add(1),
                disk: source.disk,
                reason: source.reason,
                point: source.group.as_ref().map_or(0, |group| group.point),
                id: BackupId(rng::nonzero_u64()),
            };
            let record = RunRecord {
                target,
                bases: choose_bases(repo, source, earlier.published).await?,
                adopted: earlier.open.iter().map(|run| run.id.0).collect(),
            };
            let json = serde_json::to_vec(&record).expect("a record is text and numbers");
            // If the record already exists, it is from our own request whose reply was lost.
            repo.backend.create(&target.record(), json).await?;
            repo.backend.settle().await?;
            let mut this = Self {
                repo: repo.clone(),
                record,
                added: RunCounters::default(),
                bases: Vec::new(),
                known: Mutex::default(),
                refreshed: Mutex::new(clock::now()),
                heartbeats: AtomicU64::new(0),
            };
            this.bases = this.learn_bases().await?;
            for run in &earlier.open {
                this.learn_adopted(run).await?;
            }
            Ok(this)
        })
    }

    /// The id of the backup that it makes.
    fn id(&self) -> BackupId {
        self.record.target.id
    }

    /// Adds the blocks of the bases, which the run's record now protects, to the deduplication
    /// table. Returns the intact bases. Skips bases that were removed before the record was
    /// written, and the unreadable parts of damaged ones.
    async fn learn_bases(&self) -> Result<Vec<Index>> {
        let mut whole = Vec::new();
        for base in &self.record.bases {
            self.refresh().await?;
            let index = match self.repo.index(*base).await {
                Ok(Some(index)) if index.block_bytes == self.repo.block_bytes => index,
                Err(e) if e.kind != RepoErrorKind::Corrupt => return Err(e),
                _ => continue,
            };
            match self.repo.each_leaf(&index, |blocks| self.learn(blocks.iter().copied())).await {
                Err(e) if e.kind != RepoErrorKind::Corrupt => return Err(e),
                Err(error) => {
                    tracing::warn!(target: "controlpath", %error, "a base of the backup is damaged");
                    self.repo.mark_damaged(&index.key()).await;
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

    /// Adds the blocks of an interrupted run to the deduplication table, unless that run has since
    /// been published or abandoned.
    async fn learn_adopted(&self, run: &BackupKey) -> Result<()> {
        let backend = &self.repo.backend;
        // Do not reuse the blocks of a run that has ended, because garbage collection may be
        // deleting them. A run has ended if its index key exists, or if its record is gone (it
        // published, and its backup was then removed).
        if self.repo.has_index(run.id).await? || !backend.exists(&run.record()).await? {
            return Ok(());
        }
        let blocks = backend.list(&run_blocks(run.id.0), BlockRef::parse).await?;
        self.learn(blocks.into_iter());
        Ok(())
    }

    /// Stores a block unless it is all zeros or already stored, and returns its reference.
    ///
    /// If concurrent calls have equal content, one stores it and the others return without waiting.
    /// The run may therefore publish only if every call has succeeded.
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
                // Verify another run's block before reusing it: an interrupted run's block may be
                // torn, and a base's may be corrupt. We have the content, so on any error we store
                // it again.
                let is_own = known.run == self.id().0;
                if is_own || self.repo.check_block(known, len).await.is_ok() {
                    return Ok(known);
                }
                // Forget the unusable block and try again. Only `start` adds other runs' blocks to
                // the table, so the loop repeats at most once.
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
        let block = BlockRef { run: self.id().0, address };
        PackedBlock::New(block, self.repo.codec.encode(&block.key(), content))
    }

    /// Writes a heartbeat if one is due.
    pub(crate) async fn refresh(&self) -> Result<()> {
        {
            let mut refreshed = self.refreshed.lock();
            if clock::now().duration_since(*refreshed) < BACKUP_RUN_REFRESH {
                return Ok(());
            }
            *refreshed = clock::now();
        }
        let previous = self.heartbeats.fetch_add(1, Relaxed);
        self.repo.backend.create(&heartbeat_key(self.id(), previous + 1), Vec::new()).await?;
        self.tidy_heartbeat(previous).await
    }

    async fn tidy_heartbeat(&self, number: u64) -> Result<()> {
        if number == 0 {
            return Ok(());
        }
        self.repo.backend.tidy(&heartbeat_key(self.id(), number)).await
    }

    /// Publishes the index, enters it in the catalog, and ends the run.
    pub(crate) fn publish<'a>(&'a self, index: &'a Index) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let backend = &self.repo.backend;
            let key = index_key(self.id());
            backend.settle().await?;
            let object = encode_index(&self.repo.codec, &key, Some(index));
            // If the index key exists and holds our index, an earlier attempt of this request
            // stored it. Anything else means that the run was abandoned.
            if !backend.create(&key, object).await?
                && self.repo.index(self.id()).await?.as_ref() != Some(index)
            {
                let why = "garbage collection abandoned this backup because its heartbeat \
                    stopped; run it again";
                return Err(RepoError::new(RepoErrorKind::Abandoned, "publish", key, why));
            }
            backend.settle().await?;
            self.repo.link(index).await?;
            self.tidy_heartbeat(self.heartbeats.load(Relaxed)).await?;
            self.repo.backend.tidy(&self.record.target.record()).await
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

/// The runs of a volume that precede a new run. Runs of later snapshots are ignored, and so are
/// objects that are dated in the future.
struct EarlierRuns {
    /// The newest published run.
    published: Option<BackupKey>,
    /// The runs after `published` that were interrupted or are still running.
    open: Vec<BackupKey>,
    /// The highest generation among them all; 0 if there are none.
    generation: u64,
}

impl EarlierRuns {
    async fn find(repo: &Repository, source: &Source) -> Result<Self> {
        let mut published = repo.last_of_volume(source.disk, source.snapshot_unix_ms).await?;
        let folder = format!("{RUNS}{}/", source.disk);
        let start = Start::At(source.snapshot_unix_ms).text();
        let mut open = Vec::new();
        for record in repo.entries_in(&folder, &start, BACKUP_ADOPTED_MAX).await? {
            // Stop at the published run. With append-only credentials, the records of all finished
            // runs remain.
            if Some(record.key) <= published {
                break;
            }
            match repo.published(record.key.id).await {
                Ok(IndexSlot::Gone) => open.push(record.key),
                // The run published its index, but died before it wrote its catalog links.
                Ok(IndexSlot::Index(index)) => {
                    repo.link(&index).await?;
                    published = Some(record.key);
                }
                Err(e) if e.kind != RepoErrorKind::Corrupt => return Err(e),
                Ok(IndexSlot::GivenUp) | Err(_) => {}
            }
        }
        let generation = open.iter().chain(&published).map(|run| run.generation).max();
        Ok(Self { published, open, generation: generation.unwrap_or(0) })
    }
}

/// Chooses the backups that most likely have the blocks of `source`, nearest first. `last` is the
/// volume's last backup; after a rollback, the snapshot does not descend from it.
async fn choose_bases(
    repo: &Repository,
    source: &Source,
    last: Option<BackupKey>,
) -> Result<Vec<BackupId>> {
    let mut bases = Vec::new();
    'layers: for position in &source.positions {
        for link in repo.last_in_layer(source.disk.cluster, *position).await? {
            if Some(link.key) == last || repo.has_index(link.key.id).await? {
                bases.push(link.key.id);
                break 'layers;
            }
        }
    }
    let own = last.map(|key| key.id).or(source.related);
    let backing = source.backing.as_ref().map(|backing| BackupId(backing.backup));
    for id in [own, backing, source.parent].into_iter().flatten() {
        if !bases.contains(&id) {
            bases.push(id);
        }
    }
    if bases.is_empty() {
        let latest = repo.entries(&Scope::All, Start::Newest, BACKUP_OUTSIDERS_MAX).await?;
        bases.extend(latest.iter().map(|entry| entry.key.id));
    }
    Ok(bases)
}
