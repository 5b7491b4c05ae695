//! Deletes what nothing refers to: blocks of removed backups and of runs that died.
//!
//! Safe beside running backups, other collections, and a crash or a pause anywhere; the argument,
//! step by step, is in `docs/internals/formats/backup.md`. Invariants: nothing is deleted unless
//! all backups that show could be read; the order of the steps in [`collect`]; what the storage
//! named once and does not find again must have left what explains it, else the storage is not
//! believed.

use crate::error::{RepoError, RepoErrorKind};
use crate::index::{IndexKey, seal_index};
use crate::layout::{BLOCKS, BlockRef, INDEXES, RUNS, parse_run_record, profile_key, run_record};
use crate::removal;
use crate::repository::{Published, Repository};
use crate::run::{RunRecord, read_record};
use futures_util::{StreamExt, TryStreamExt, stream};
use ogee_common::clock;
use ogee_common::limits::BACKUP_DELETES_PARALLEL;
use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

/// What was done.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GcReport {
    /// Runs that were given up.
    pub runs_given_up: u64,
    /// Removals that were given up.
    pub removals_given_up: u64,
    /// Backups whose index was deleted.
    pub backups: u64,
    /// Blocks deleted.
    pub blocks: u64,
    /// Blocks that stay.
    pub kept_blocks: u64,
    /// Files of dead writers deleted.
    pub temporary: u64,
}

/// Collects garbage. Runs that did not say for `abandon_after` that they live are given up: should
/// one live after all, it fails when it publishes.
///
/// # Errors
/// The repository fails, or a backup is damaged: then nothing of a live backup was deleted. It can
/// be run again.
pub async fn collect(repo: &Repository, abandon_after: Duration) -> Result<GcReport, RepoError> {
    let mut report = GcReport::default();
    let backend = &repo.backend;
    backend.is_fit().await?;
    // 0. Removals whose remover died.
    report.removals_given_up = removal::give_up(repo, abandon_after).await?;
    // 1. Marks, before runs are looked at.
    let removed: HashSet<IndexKey> = repo.removed_keys().await?.into_iter().collect();
    // 2. Runs that died can never publish afterwards.
    let runs = give_up(repo, abandon_after, &mut report).await?;
    // 3. Candidates, before open runs are looked at: a run that starts later has no block among
    //    them.
    let candidates = backend.list(BLOCKS, BlockRef::parse).await?;
    // 4. Open runs protect themselves, their bases and whom they adopted.
    let (open, over) = open_or_over(repo, runs).await?;
    let protected: HashSet<u64> =
        open.iter().flat_map(|(run, r)| r.adopted.iter().chain([run]).copied()).collect();
    let bases: HashSet<&IndexKey> = open.iter().flat_map(|(_, r)| &r.bases).collect();
    // 5. Indexes, after the runs: whoever is not open any more has published. Twice, because blocks
    //    of one that a listing lacks would be garbage.
    let is_dead = |key: &IndexKey| removed.contains(key) && !bases.contains(key);
    let (mut indexes, mut live) = (HashSet::new(), HashSet::new());
    for _ in 0..2 {
        for key in backend.list(INDEXES, |key| IndexKey::parse(INDEXES, key)).await? {
            if indexes.insert(key.clone()) && !is_dead(&key) {
                mark(repo, &key, &mut live).await?;
            }
        }
    }
    let published: HashSet<u64> = indexes.iter().map(|key| key.run).collect();
    if let Some(run) = over.iter().find(|run| !published.contains(*run)) {
        return Err(lost(run_record(*run)));
    }
    // 6. The indexes first, so that no index refers to a block that is gone; the marks last.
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
    delete_all(repo, removed.iter().filter(|key| is_dead(key)).map(IndexKey::removed_key)).await?;
    removal::forget(repo).await?;
    report.temporary = backend.sweep(abandon_after).await?;
    Ok(report)
}

async fn delete_all(
    repo: &Repository,
    keys: impl Iterator<Item = String>,
) -> Result<(), RepoError> {
    let delete = |key: String| async move { repo.backend.delete(&key).await };
    stream::iter(keys)
        .map(delete)
        .buffer_unordered(BACKUP_DELETES_PARALLEL)
        .try_collect::<()>()
        .await
}

/// Makes it impossible for dead runs to publish, then forgets them. All runs that had a record.
async fn give_up(
    repo: &Repository,
    abandon_after: Duration,
    report: &mut GcReport,
) -> Result<BTreeSet<u64>, RepoError> {
    let limit = u64::try_from(abandon_after.as_millis()).unwrap_or(u64::MAX);
    let runs: BTreeSet<u64> =
        repo.backend.list(RUNS, parse_run_record).await?.into_iter().collect();
    for run in &runs {
        let Some(record) = read_record(repo, *run).await? else { continue };
        if record.seen_unix_ms.saturating_add(limit) > clock::unix_ms() {
            continue;
        }
        let key = record.target.key();
        // If it exists, the run has published and died before it could delete its record, or was
        // given up before.
        report.runs_given_up +=
            u64::from(repo.backend.create(&key, seal_index(&repo.sealer, &key, None)).await?);
        repo.backend.settle().await?;
        repo.backend.delete(&run_record(*run)).await?;
    }
    Ok(runs)
}

/// Of these runs and those that a new listing names: the open ones, and those that are over.
async fn open_or_over(
    repo: &Repository,
    mut runs: BTreeSet<u64>,
) -> Result<(Vec<(u64, RunRecord)>, Vec<u64>), RepoError> {
    runs.extend(repo.backend.list(RUNS, parse_run_record).await?);
    let (mut open, mut over) = (Vec::new(), Vec::new());
    for run in runs {
        match read_record(repo, run).await? {
            Some(record) => open.push((run, record)),
            None => over.push(run),
        }
    }
    Ok((open, over))
}

/// Notes everything that an index refers to.
async fn mark(
    repo: &Repository,
    key: &IndexKey,
    live: &mut HashSet<BlockRef>,
) -> Result<(), RepoError> {
    let index = match repo.published(key).await? {
        Published::Index(index) => index,
        Published::GivenUp => return Ok(()),
        // Removed a moment ago, and another collection is at it.
        Published::Gone if repo.backend.exists(&key.removed_key()).await? => return Ok(()),
        Published::Gone => return Err(lost(key.key())),
    };
    live.extend(index.leaf_refs().flatten().filter(|b| !b.is_zeros()));
    repo.each_leaf(&index, |blocks| live.extend(blocks.iter().filter(|b| !b.is_zeros()))).await
}

/// The storage has named an object and does not find it, nor what should be there in its place.
fn lost(object: String) -> RepoError {
    let why = "it was there a moment ago; no block was deleted. If another collection ran, start again; else look after the storage: ogee backup verify";
    RepoError::new(RepoErrorKind::Unavailable, "collect", object, why)
}
