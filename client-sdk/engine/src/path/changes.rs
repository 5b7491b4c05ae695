//! Finds the chunks that have changed since a position. It queries each copyset rather than each
//! chunk, so the cost depends on the amount of change and not on the volume's size.
//!
//! Invariant: no changed chunk is left out. `ogee_chunkserver::copyset::serving` has the argument.

use crate::block_device::{IoErrorKind, SnapshotPosition};
use crate::failure::Result;
use crate::limits::{RETRY_BACKOFF_MAX, RETRY_BACKOFF_MIN};
use crate::path::attempt::DataPath;
use crate::path::io::Unplaced;
use crate::path::pages::whole;
use crate::path::request::{CopysetAction, Request, RequestOutcome};
use futures_util::{StreamExt, TryStreamExt, stream};
use ogee_common::backoff::Backoff;
use ogee_common::id::{ChunkIndex, CopysetId};
use ogee_common::limits::{CHUNKS_PER_SEGMENT, PAGE_BYTES};
use ogee_proto::data::ChunkListReply;
use ogee_proto::mds::GetLayoutRequest;
use std::ops::Range;

/// Copysets that are asked at once.
const COPYSETS_PARALLEL: usize = 64;

impl DataPath<'_> {
    /// Returns the members of `chunks` that have a version newer than `since`, or any version if
    /// `since` is `None`.
    pub(crate) async fn changed_chunks(
        self,
        chunks: Range<u32>,
        since: Option<SnapshotPosition>,
    ) -> Result<Vec<ChunkIndex>> {
        let copysets = self.copysets_of(chunks.clone()).await?;
        let lists = stream::iter(copysets).map(|id| self.list(id, chunks.clone(), since));
        let mut changed: Vec<_> = lists.buffer_unordered(COPYSETS_PARALLEL).try_concat().await?;
        changed.sort_unstable();
        changed.dedup();
        Ok(changed)
    }

    /// Returns the copysets that hold these chunks, and possibly other copysets of the layer.
    async fn copysets_of(self, chunks: Range<u32>) -> Result<Vec<CopysetId>> {
        if chunks.len() < CHUNKS_PER_SEGMENT as usize {
            let mut copysets = vec![];
            for chunk in chunks {
                copysets.extend(self.copyset(ChunkIndex(chunk), Unplaced::Fine).await?);
            }
            copysets.sort_unstable();
            copysets.dedup();
            return Ok(copysets);
        }
        let request = GetLayoutRequest { only_copysets: true, ..self.at.layout.request() };
        let mut backoff = Backoff::new(RETRY_BACKOFF_MIN, RETRY_BACKOFF_MAX);
        loop {
            self.at.admission.check()?;
            match self.at.cluster.mds.get_layout(request).await {
                Ok(layout) => {
                    let copysets: Vec<_> = layout.copysets.into_iter().map(CopysetId).collect();
                    self.at.learn_replicas(&copysets).await;
                    return Ok(copysets);
                }
                Err(error) => self.back_off(error, &mut backoff).await?,
            }
        }
    }

    async fn list(
        self,
        copyset: CopysetId,
        chunks: Range<u32>,
        since: Option<SnapshotPosition>,
    ) -> Result<Vec<ChunkIndex>> {
        let _in_flight = self.session.admit(PAGE_BYTES).await;
        let mut changed = vec![];
        let mut next = chunks.start;
        while next < chunks.end {
            let action = CopysetAction::ChunkList(since);
            let mut request = Request { copyset, span: whole(ChunkIndex(next)), action };
            let listed = match self.run(&mut request, None).await {
                Ok(RequestOutcome::ChunkList(ChunkListReply(listed))) => listed,
                Err(failure) if failure.kind != IoErrorKind::Lost => return Err(failure),
                // All replicas of this copyset are lost, so report all its chunks in the range as
                // changed. The caller then gets an error when it reads one of them. Failing here
                // would be wrong, because the copyset may hold only chunks beyond the volume's end.
                _ => return self.chunks_in(copyset, chunks).await,
            };
            let last = listed.get(ChunkListReply::CHUNKS_MAX - 1);
            next = last.map_or(chunks.end, |last| last.0.saturating_add(1));
            changed.extend(listed.into_iter().filter(|chunk| chunk.0 < chunks.end));
        }
        Ok(changed)
    }

    async fn chunks_in(self, copyset: CopysetId, chunks: Range<u32>) -> Result<Vec<ChunkIndex>> {
        let mut found = vec![];
        for chunk in chunks.map(ChunkIndex) {
            if self.copyset(chunk, Unplaced::Fine).await? == Some(copyset) {
                found.push(chunk);
            }
        }
        Ok(found)
    }
}
