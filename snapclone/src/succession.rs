//! Ensures that a backup task publishes only one backup, even if a snapclone instance (the task's
//! *owner*) is presumed dead and another takes over and starts a second run.
//!
//! The owner records each run when it opens ([`RunGuard::opened`]), durably and fenced against
//! earlier owners. Before its own run publishes ([`RunGuard::publishes`]), it stops all earlier
//! runs from publishing ([`bury`]). Invariant: at most one recorded run publishes, however long any
//! owner stalls. One create-if-absent decides each run, and a run publishes only after it has won
//! that race against all earlier runs.
//!
//! A new run can still reuse the blocks of an earlier run, because it stops the earlier run only
//! after its own record protects those blocks from garbage collection.

use crate::error::{Result, TransferError};
use crate::index::{Index, encode_index};
use crate::layout::{BackupKey, index_key};
use crate::repository::Repository;
use futures_util::future::BoxFuture;

/// Hooks that can stop a run before its backup becomes visible.
pub trait RunGuard: Sync {
    /// Called once the run is open, before it stores anything. An error stops the run.
    fn opened(&self, run: &BackupKey) -> impl Future<Output = Result<(), TransferError>> + Send;

    /// Called once all blocks are stored. An error stops the run from publishing.
    fn publishes(&self) -> impl Future<Output = Result<(), TransferError>> + Send;
}

/// A [`RunGuard`] that never stops its run, for a backup that no other process can take over.
#[derive(Debug, Clone, Copy)]
pub struct Unguarded;

impl RunGuard for Unguarded {
    async fn opened(&self, _run: &BackupKey) -> Result<(), TransferError> {
        Ok(())
    }

    async fn publishes(&self) -> Result<(), TransferError> {
        Ok(())
    }
}

/// Returns the index that one of `runs` published, if any.
pub fn published<'a>(
    repo: &'a Repository,
    runs: &'a [BackupKey],
) -> BoxFuture<'a, Result<Option<Index>>> {
    Box::pin(async move {
        for key in runs {
            if let Some(index) = finish(repo, key).await? {
                return Ok(Some(index));
            }
        }
        Ok(None)
    })
}

/// Stops all of `runs` from publishing. If one has already published, returns its index. After an
/// error, some of the runs may still be able to publish.
pub fn bury<'a>(
    repo: &'a Repository,
    runs: &'a [BackupKey],
) -> BoxFuture<'a, Result<Option<Index>>> {
    Box::pin(async move {
        let mut found = None;
        for key in runs {
            let name = index_key(key.id);
            // If the index key exists, it holds either the run's index or a tombstone, perhaps our
            // own whose reply was lost. `finish` returns `None` for a tombstone.
            if !repo.backend.create(&name, encode_index(&repo.codec, &name, None)).await? {
                found = found.or(finish(repo, key).await?);
            }
        }
        repo.backend.settle().await?;
        Ok(found)
    })
}

/// Deletes the records of `runs`, so that garbage collection need not wait for them to time out.
/// Call [`bury`] first, because the tombstone keeps other runs from adopting blocks that are now
/// unprotected. With append-only credentials, the records stay until garbage collection.
pub async fn forget(repo: &Repository, runs: &[BackupKey]) -> Result<()> {
    for key in runs {
        repo.backend.tidy(&key.record()).await?;
    }
    Ok(())
}

/// Returns the index that a run has published, if any, and writes its catalog links, because the
/// run may have died after publishing and before writing them.
async fn finish(repo: &Repository, run: &BackupKey) -> Result<Option<Index>> {
    let index = repo.index(run.id).await?;
    if let Some(index) = &index {
        repo.link(index).await?;
    }
    Ok(index)
}
