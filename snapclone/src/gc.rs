//! Garbage collection: deletes unreferenced blocks of removed backups and dead runs.
//!
//! It may run concurrently with backups and other collections, and may crash or pause at any point;
//! `docs/internals/formats/backup.md` explains why. Invariants: no block is deleted unless all
//! visible backups were readable. The steps in [`collect`] keep their order. If a listed object
//! disappears and no other object explains why, the collection distrusts the storage and stops.

use crate::error::{RepoError, RepoErrorKind, Result};
use crate::index::{IndexKey, encode_index};
use crate::layout::{BLOCKS, BlockRef, RUNS, parse_run_record, profile_key, run_record};
use crate::removal;
use crate::repository::{IndexSlot, Repository};
use crate::run::{open_or_over, read_record};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use ogee_common::clock;
use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

/// Objects that garbage collection deletes at once.
const BACKUP_DELETES_PARALLEL: usize = 16;

/// The result of [`collect`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GcReport {
    /// Runs abandoned.
    pub runs_given_up: u64,
    /// Removals abandoned.
    pub removals_given_up: u64,
    /// Backups whose index was deleted.
    pub backups: u64,
    /// Blocks deleted.
    pub blocks: u64,
    /// Blocks kept.
    pub kept_blocks: u64,
    /// Temporary files deleted.
    pub temporary: u64,
}

/// Collects garbage. Abandons runs without a heartbeat for `abandon_after`; if such a run is still
/// alive, it fails when it publishes.
///
/// # Errors
/// The repository fails, or a backup is damaged. Live backups are untouched, and a retry is safe.
pub fn collect(repo: &Repository, abandon_after: Duration) -> BoxFuture<'_, Result<GcReport>> {
    Box::pin(async move {
        let mut report = GcReport::default();
        let backend = &repo.backend;
        backend.is_fit().await?;
        // 0. Resolve removals whose process died.
        report.removals_given_up = removal::give_up(repo, abandon_after).await?;
        // 1. List removal marks before looking at runs.
        let removed: HashSet<IndexKey> = repo.removed_keys().await?.into_iter().collect();
        // 2. Abandon dead runs, so that they can never publish.
        let mut runs = give_up(repo, abandon_after, &mut report).await?;
        // 3. List candidates before open runs, so that none belongs to a run that starts later.
        let candidates = backend.list(BLOCKS, BlockRef::parse).await?;
        // 4. An open run protects itself, its bases and the runs it adopted.
        runs.extend(backend.list(RUNS, parse_run_record).await?);
        let (open, over) = open_or_over(repo, Vec::from_iter(runs)).await?;
        let protected: HashSet<u64> =
            open.iter().flat_map(|r| r.adopted.iter().chain([&r.target.run]).copied()).collect();
        let bases: HashSet<&IndexKey> = open.iter().flat_map(|r| &r.bases).collect();
        // 5. List indexes after runs: a run that is no longer open has published. List twice,
        //    because the blocks of an index that a listing misses would count as garbage.
        let is_dead = |key: &IndexKey| removed.contains(key) && !bases.contains(key);
        let mut indexes = HashSet::new();
        let mut live = HashSet::new();
        for _ in 0..2 {
            for key in repo.all_keys().await? {
                if indexes.insert(key.clone()) && !is_dead(&key) {
                    mark(repo, &key, &mut live).await?;
                }
            }
        }
        let published: HashSet<u64> = indexes.iter().map(|key| key.run).collect();
        if let Some(run) = over.iter().find(|run| !published.contains(*run)) {
            return Err(lost(run_record(*run)));
        }
        // 6. Delete indexes first, so that none refers to a deleted block. Delete the marks last.
        for key in removed.iter().filter(|key| is_dead(key)) {
            backend.delete(&profile_key(key.run)).await?;
            if indexes.contains(key) {
                backend.delete(&key.key()).await?;
                report.backups += 1;
            }
        }
        backend.settle().await?;
        let is_garbage = |b: &BlockRef| !protected.contains(&b.run) && !live.contains(b);
        let garbage: Vec<BlockRef> = candidates.iter().copied().filter(is_garbage).collect();
        report.blocks = garbage.len() as u64;
        report.kept_blocks = (candidates.len() - garbage.len()) as u64;
        delete_all(repo, garbage.into_iter().map(|b| b.key())).await?;
        backend.settle().await?;
        let marks: Vec<String> =
            removed.iter().filter(|key| is_dead(key)).map(IndexKey::removed_key).collect();
        delete_all(repo, marks.into_iter()).await?;
        removal::forget(repo).await?;
        report.temporary = backend.sweep(abandon_after).await?;
        Ok(report)
    })
}

async fn delete_all(repo: &Repository, keys: impl Iterator<Item = String>) -> Result<()> {
    let delete = |key: String| async move { repo.backend.delete(&key).await };
    stream::iter(keys).map(delete).buffer_unordered(BACKUP_DELETES_PARALLEL).try_collect().await
}

/// Stops dead runs from publishing, then deletes their records. Returns all runs that had a record.
async fn give_up(
    repo: &Repository,
    abandon_after: Duration,
    report: &mut GcReport,
) -> Result<BTreeSet<u64>> {
    let limit = u64::try_from(abandon_after.as_millis()).unwrap_or(u64::MAX);
    let runs: BTreeSet<u64> =
        repo.backend.list(RUNS, parse_run_record).await?.into_iter().collect();
    for run in &runs {
        let Some(record) = read_record(repo, *run).await? else { continue };
        if record.seen_unix_ms.saturating_add(limit) > clock::unix_ms() {
            continue;
        }
        let key = record.target.key();
        // If the key exists, the run published and died before deleting its record, or it was
        // already abandoned.
        report.runs_given_up +=
            u64::from(repo.backend.create(&key, encode_index(&repo.codec, &key, None)).await?);
        repo.backend.settle().await?;
        repo.backend.delete(&run_record(*run)).await?;
    }
    Ok(runs)
}

/// Adds all leaves and blocks of an index to `live`.
async fn mark(repo: &Repository, key: &IndexKey, live: &mut HashSet<BlockRef>) -> Result<()> {
    let index = match repo.published(key).await? {
        IndexSlot::Index(index) => index,
        IndexSlot::GivenUp => return Ok(()),
        // The backup was just removed, and another collection is deleting it.
        IndexSlot::Gone if repo.backend.exists(&key.removed_key()).await? => return Ok(()),
        IndexSlot::Gone => return Err(lost(key.key())),
    };
    live.extend(index.leaf_refs().flatten().filter(|b| !b.is_zeros()));
    repo.each_leaf(&index, |blocks| live.extend(blocks.iter().filter(|b| !b.is_zeros()))).await
}

/// The error for a listed object that disappeared without an explanation.
fn lost(object: String) -> RepoError {
    let why = "it disappeared during the collection; no block was deleted. If another collection ran, try again; otherwise check the storage: ogee backup verify";
    RepoError::new(RepoErrorKind::Unavailable, "collect", object, why)
}
