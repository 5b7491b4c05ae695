//! Finds the backups whose blocks the storage has lost, as to an expiry rule.
//!
//! A backup takes over its base's blocks unread, so it inherits such a loss until somebody leaves a
//! damage mark. Nothing here deletes.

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
    /// Marks and returns the backups that lack one of the `needed` blocks, if only behind a delete
    /// marker. Lists all blocks and reads all leaves, so call it only on suspicion.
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
            // Only while the index exists is it certain that no collection deleted the block.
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

    /// A listing may miss an object, so this asks for the suspects.
    async fn lacks_a_block(&self, leaf: LeafRef, suspects: &HashSet<BlockRef>) -> Result<bool> {
        for block in self.live_blocks(HashSet::from([leaf])).await?.blocks {
            if suspects.contains(&block) && !self.repo.backend.exists(&block.key()).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
