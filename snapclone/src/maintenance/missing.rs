//! Finds the backups whose blocks the storage has lost, for example to a bucket's expiry rule.
//!
//! An incremental backup reuses its base's blocks without reading them, so each new backup would
//! lack the same blocks until the base is marked as damaged. Nothing here deletes data.

use super::history::History;
use super::survey::{LeafRef, Survey};
use super::{Maintenance, PARALLEL};
use crate::error::{RepoError, Result};
use crate::index::BackupId;
use crate::layout::{BLOCKS, BlockRef, index_key};
use futures_util::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use std::collections::HashSet;

impl Maintenance<'_> {
    /// Marks as damaged, and returns, the backups that lack one of the `needed` blocks. A block
    /// hidden by a delete marker counts as missing. This lists all blocks and reads all leaves, so
    /// call it only if a loss is suspected.
    pub(super) async fn mark_incomplete(
        &self,
        survey: &Survey,
        needed: HashSet<BlockRef>,
    ) -> Result<Vec<BackupId>> {
        let unlisted = &self.unlisted(needed).await?;
        let listed = Vec::from_iter(survey.backups().filter(|backup| !backup.facts.is_removed()));
        let leaves: HashSet<_> = listed.iter().flat_map(|backup| &backup.leaves).copied().collect();
        let check = |leaf| async move {
            Ok::<_, RepoError>(self.lacks_a_block(leaf, unlisted).await?.then_some(leaf))
        };
        let incomplete: HashSet<Option<LeafRef>> =
            stream::iter(leaves).map(check).buffer_unordered(PARALLEL).try_collect().await?;
        let mut marked = Vec::new();
        for backup in listed {
            (self.progress)();
            let key = &backup.facts.key;
            // Mark the backup only if its index still exists. If the backup was removed meanwhile,
            // garbage collection may have deleted its blocks legitimately.
            if backup.leaves.iter().any(|leaf| incomplete.contains(&Some(*leaf)))
                && self.repo.backend.exists(&index_key(key.id)).await?
            {
                self.repo.try_mark_damaged(key).await?;
                marked.push(key.id);
            }
        }
        Ok(marked)
    }

    async fn unlisted(&self, blocks: HashSet<BlockRef>) -> Result<HashSet<BlockRef>> {
        let blocks = Mutex::new(blocks);
        let visit = |history: History| {
            if !history.newest().is_delete_marker
                && let Some(block) = BlockRef::parse(history.key())
            {
                blocks.lock().remove(&block);
            }
            async { Ok(()) }
        };
        self.walk(BLOCKS, visit).await?;
        Ok(blocks.into_inner())
    }

    /// Whether a leaf refers to a missing block. Each of the `suspects` is checked individually,
    /// because a listing may miss an object.
    async fn lacks_a_block(&self, leaf: LeafRef, suspects: &HashSet<BlockRef>) -> Result<bool> {
        for block in self.live_blocks(HashSet::from([leaf])).await?.blocks {
            if suspects.contains(&block) && !self.repo.backend.exists(&block.key()).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
