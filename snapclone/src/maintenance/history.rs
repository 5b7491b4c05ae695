//! The versions of one key, and how to walk and delete them. Storage without versions has one
//! version for each key, so the same code serves both.

use super::{Maintenance, PARALLEL};
use crate::error::Result;
use crate::index::BackupId;
use crate::object::ObjectVersion;
use futures_util::TryStreamExt;
use futures_util::future::BoxFuture;

/// The versions and delete markers of a key, newest first. Never empty.
#[derive(Debug, Clone)]
pub(super) struct History(pub Vec<ObjectVersion>);

impl History {
    pub(super) fn key(&self) -> &str {
        &self.newest().key
    }

    /// Parses the part of the key after `prefix` as a backup id.
    pub(super) fn id_below(&self, prefix: &str) -> Option<BackupId> {
        self.key().strip_prefix(prefix)?.parse().ok()
    }

    /// The newest version or delete marker, which is what a read without a version sees.
    pub(super) fn newest(&self) -> &ObjectVersion {
        &self.0[0]
    }

    /// The versions that have content, oldest first.
    pub(super) fn contents(&self) -> Vec<&ObjectVersion> {
        self.0.iter().rev().filter(|version| !version.is_delete_marker).collect()
    }

    /// The oldest version that has content. Maintenance trusts only this version, because an
    /// intruder may have written the later ones.
    pub(super) fn original(&self) -> Option<&ObjectVersion> {
        self.0.iter().rfind(|version| !version.is_delete_marker)
    }

    /// Moves the date of the oldest version back to `unix_ms`, a time at which it is known to have
    /// existed. Some servers reset a version's date when its lock is renewed.
    pub(super) fn backdate(&mut self, unix_ms: u64) {
        if let Some(place) = self.0.iter().rposition(|version| !version.is_delete_marker) {
            self.0[place].stored_unix_ms = self.0[place].stored_unix_ms.min(unix_ms);
            // Restore the order, because the wrong date may have sorted it before delete markers.
            if place > 0 {
                self.0[place..].rotate_left(1);
            }
        }
    }
}

impl Maintenance<'_> {
    pub(super) async fn histories(&self, prefix: &str) -> Result<Vec<History>> {
        self.repo.backend.histories(prefix).map_ok(History).try_collect().await
    }

    /// Calls `visit` for each key below `prefix`, for several keys concurrently.
    pub(super) fn walk<'a, F: Future<Output = Result<()>> + Send + 'a>(
        &'a self,
        prefix: &'a str,
        visit: impl Fn(History) -> F + Send + 'a,
    ) -> BoxFuture<'a, Result<()>> {
        let each = move |versions| {
            (self.progress)();
            visit(History(versions))
        };
        Box::pin(self.repo.backend.histories(prefix).try_for_each_concurrent(PARALLEL, each))
    }

    /// Deletes all versions of a key permanently. Returns false if an Object Lock prevented that.
    ///
    /// The order matters if this is interrupted. The original is deleted after later versions, so
    /// that none of them is mistaken for the original. Delete markers go last, so that no old
    /// version becomes visible again.
    pub(super) async fn purge(&self, history: &History) -> Result<bool> {
        let mut versions: Vec<&ObjectVersion> = history.0.iter().collect();
        versions.sort_by_key(|version| version.is_delete_marker);
        for version in versions {
            if !self.repo.backend.delete_version(version).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Purges the keys below `prefix` that are garbage, except for versions that an Object Lock
    /// protects.
    pub(super) async fn sweep(
        &self,
        prefix: &str,
        is_garbage: &(dyn Fn(&History) -> bool + Sync),
    ) -> Result<()> {
        let visit = |history| async move {
            if is_garbage(&history) {
                self.purge(&history).await?;
            }
            Ok(())
        };
        self.walk(prefix, visit).await
    }
}
