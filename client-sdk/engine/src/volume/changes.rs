//! What a program needs to copy only the changes of a volume: the changed chunks, and their pages.
//!
//! Both queries compare with the content that a position has *now*, which a salvage may have
//! changed. A caller that keeps a copy of that content must also check
//! [`crate::AttachInfo::is_salvaged`].

use crate::block_device::{IoFuture, SnapshotPosition};
use crate::failure::Result;
use crate::path::io::{ChunkDevice, Unplaced};
use crate::volume::Volume;
use ogee_common::id::ChunkIndex;
use ogee_common::limits::CHUNK_BYTES;
use ogee_proto::data::{ChunkPages, PageMapReply};
use std::ops::Range;

impl Volume {
    /// Returns the chunks in the range `chunks` that may have changed after `since`, in order. If
    /// this volume or snapshot does not descend from that position, all chunks count as changed.
    /// Without `since`, returns the chunks that may hold data. Sends one query per copyset. Not
    /// counted as an IO.
    pub fn changed_chunks(
        &self,
        chunks: Range<u32>,
        since: Option<SnapshotPosition>,
    ) -> IoFuture<'_, Vec<ChunkIndex>> {
        Box::pin(async move {
            let offset = u64::from(chunks.start) * u64::from(CHUNK_BYTES);
            let len = chunks.len() as u64 * u64::from(CHUNK_BYTES);
            let chunks = &chunks;
            let io =
                self.following(|now| async move { now.list_chunks(chunks.clone(), since).await });
            let listed = self.at.with_io_timeout(io).await;
            listed.map_err(|failure| failure.during("extents", offset, len))
        })
    }

    /// The pages of a chunk with data, and those that may have changed after `since`. `changed` is
    /// `None` unless this content descends from that position. Not counted as an IO.
    pub fn page_map(
        &self,
        chunk: ChunkIndex,
        since: Option<SnapshotPosition>,
    ) -> IoFuture<'_, PageMapReply> {
        Box::pin(async move {
            let len = u64::from(CHUNK_BYTES);
            let io = self.following(|now| async move { now.map_chunk(chunk, since).await });
            let map = self.at.with_io_timeout(io).await;
            map.map_err(|failure| failure.during("extents", u64::from(chunk.0) * len, len))
        })
    }

    /// Sets whether the IO of all handles is urgent, which stops congestion control from yielding
    /// to other volumes. Use it for a short copy that a guest is waiting for.
    pub fn set_urgent(&self, is_urgent: bool) {
        self.now().at.windows.set_urgent(is_urgent);
    }

    async fn list_chunks(
        &self,
        chunks: Range<u32>,
        since: Option<SnapshotPosition>,
    ) -> Result<Vec<ChunkIndex>> {
        let _permit = self.at.admission.enter_read()?;
        if since.is_some_and(|since| !self.at.descends_from(since)) || self.has_backup_after(since)
        {
            return Ok(chunks.map(ChunkIndex).collect());
        }
        self.path().changed_chunks(chunks, since).await
    }

    /// Whether an incomplete lazy restore is newer than `since`. If so, the copysets cannot list
    /// the changes, because some pages exist only in the backup.
    fn has_backup_after(&self, since: Option<SnapshotPosition>) -> bool {
        let Some(backup) = self.backup.as_ref().filter(|backup| !backup.is_complete()) else {
            return false;
        };
        let layers = self.at.positions().map(|position| position.layer);
        let mut newer = layers.take_while(|layer| since.is_none_or(|since| since.layer != *layer));
        newer.any(|layer| layer == backup.parent.layer)
    }

    async fn map_chunk(
        &self,
        chunk: ChunkIndex,
        since: Option<SnapshotPosition>,
    ) -> Result<PageMapReply> {
        let _permit = self.at.admission.enter_read()?;
        let since = since.filter(|since| self.at.descends_from(*since));
        let Some(copyset) = self.path().copyset(chunk, Unplaced::Fine).await? else {
            let none = ChunkPages::none;
            return Ok(PageMapReply { data: none(), zero: none(), changed: since.map(|_| none()) });
        };
        match self.backed() {
            None => self.path().page_map(copyset, chunk, since).await,
            Some(backed) => Box::pin(backed.page_map(copyset, chunk, since)).await,
        }
    }
}
