//! Makes exactly one backup from a series of runs, each taking over from an owner presumed dead.
//!
//! The owner records each run when it opens ([`RunGuard::opened`]), durably and fenced against
//! earlier owners. Before its own run publishes ([`RunGuard::publishes`]), it stops all earlier
//! runs from publishing ([`bury`]). Invariant: at most one recorded run publishes, however long any
//! owner stalls. One create-if-absent decides each run, and a run publishes only after it has won
//! that race against all earlier runs.
//!
//! The next run still adopts the earlier run's blocks: it buries that run only after its own record
//! protects them.

use crate::error::{Result, TransferError};
use crate::index::{Index, IndexKey, encode_index};
use crate::layout::run_record;
use crate::repository::Repository;
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};

/// Names a run by its index key. The text form is `VOLUME/GENERATION-RUN`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct RunName(pub(crate) IndexKey);

/// The text is not a valid run name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid run name")]
pub struct NoRunName;

impl TryFrom<String> for RunName {
    type Error = NoRunName;

    fn try_from(text: String) -> Result<Self, NoRunName> {
        IndexKey::parse("", &text).map(Self).ok_or(NoRunName)
    }
}

impl From<RunName> for String {
    fn from(name: RunName) -> Self {
        name.0.tail()
    }
}

/// Hooks that can stop a run before its backup becomes visible.
pub trait RunGuard: Sync {
    /// Called once the run is open, before it stores anything. An error stops the run.
    fn opened(&self, run: &RunName) -> impl Future<Output = Result<(), TransferError>> + Send;

    /// Called once all blocks are stored. An error stops the run from publishing.
    fn publishes(&self) -> impl Future<Output = Result<(), TransferError>> + Send;
}

/// The guard for a run without predecessors.
#[derive(Debug, Clone, Copy)]
pub struct Unguarded;

impl RunGuard for Unguarded {
    async fn opened(&self, _run: &RunName) -> Result<(), TransferError> {
        Ok(())
    }

    async fn publishes(&self) -> Result<(), TransferError> {
        Ok(())
    }
}

/// Returns the index that one of `runs` published, if any.
pub fn published<'a>(
    repo: &'a Repository,
    runs: &'a [RunName],
) -> BoxFuture<'a, Result<Option<Index>>> {
    Box::pin(async move {
        for RunName(key) in runs {
            if let Some(index) = repo.index(key).await? {
                return Ok(Some(index));
            }
        }
        Ok(None)
    })
}

/// Stops all of `runs` from publishing. If one has already published, returns its index. If the
/// repository fails, only some runs may be buried.
pub fn bury<'a>(repo: &'a Repository, runs: &'a [RunName]) -> BoxFuture<'a, Result<Option<Index>>> {
    Box::pin(async move {
        let mut found = None;
        for RunName(key) in runs {
            let name = key.key();
            // The existing object may be our own tombstone whose reply was lost. It holds no index.
            if !repo.backend.create(&name, encode_index(&repo.codec, &name, None)).await? {
                found = found.or(repo.index(key).await?);
            }
        }
        repo.backend.settle().await?;
        Ok(found)
    })
}

/// Deletes the records of `runs`, so that collection need not wait for them to time out. Call
/// [`bury`] first: the tombstone keeps other runs from adopting blocks that are now unprotected.
pub async fn forget(repo: &Repository, runs: &[RunName]) -> Result<()> {
    for RunName(key) in runs {
        repo.backend.delete(&run_record(key.run)).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_runs_come_back() {
        let name = RunName(IndexKey { volume: "ab-01".to_owned(), generation: 3, run: 7 });
        let text = serde_json::to_string(&name).expect("text");
        assert_eq!(text, "\"ab-01/0000000000000003-0000000000000007\"");
        assert_eq!(serde_json::from_str::<RunName>(&text).expect("a name"), name);
        for bad in ["\"\"", "\"ab\"", "\"ab/1-2\"", "7"] {
            assert!(serde_json::from_str::<RunName>(bad).is_err(), "{bad}");
        }
    }
}
