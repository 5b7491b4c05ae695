//! [`BackupLayer`]: lets the hydrator in `snapclone` find and copy up a layer's missing blocks.
//!
//! It has no attach and is never fenced. It looks only at the layer's own versions up to the first
//! seq used for writes. That is enough (ADR 0016): a page present there is present at every seq
//! that can ever be read. A page present only at later seqs is copied up too, below them. Once the
//! snapshot at the first seq is deleted, that seq can no longer be read. Then only the base version
//! counts, which holds copied-up and flattened pages and is never touched by a merge.

use crate::attachment::Attachment;
use crate::attachment::layout::{LayoutCache, chunk_at};
use crate::attachment::types::AttachInfo;
use crate::backup_source::BackupParent;
use crate::block_device::{IoError, IoErrorKind};
use crate::cluster::Cluster;
use crate::cluster::config::Workload;
use crate::failure::IoFailure;
use crate::path::attempt::DataPath;
use crate::path::io::Unplaced;
use crate::path::pages::CopyUp;
use crate::path::request::CopysetAction;
use crate::session::ClientSession;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use ogee_common::id::{AttachEpoch, ChunkIndex, CopysetId, VolumeId, VolumeSeq};
use ogee_common::limits::{CHUNK_BYTES, PAGE_BYTES, SECTOR_BYTES};
use ogee_common::name::{VolumePath, VolumeRef};
use ogee_common::owner::DiskId;
use ogee_proto::data::ChunkPages;
use std::ops::Range;
use std::sync::Arc;

/// The lowest seq that a write can carry.
const FIRST_SEQ: VolumeSeq = VolumeSeq(1);
/// The seq of the base version, below all writes.
const BASE_SEQ: VolumeSeq = VolumeSeq(0);

/// The hydrator's view of a lazily restored layer. Clones share the connections.
#[derive(Debug, Clone)]
pub struct BackupLayer {
    parent: BackupParent,
    /// Sees the pages that are present at every seq, while `FIRST_SEQ` is still readable.
    first: Arc<Attachment>,
    /// Sees the base version. Also used for copy-up.
    base: Arc<Attachment>,
    session: Arc<ClientSession>,
}

impl BackupLayer {
    /// Creates a view of `parent`'s layer in the cluster with this identity. Does no IO.
    pub fn new(cluster: &Cluster, identity: [u8; 16], parent: BackupParent) -> Self {
        let first = Self::attachment(cluster, &parent, FIRST_SEQ);
        let base = Self::attachment(cluster, &parent, BASE_SEQ);
        let session =
            ClientSession::new(identity, cluster.0.config.network.clone(), Workload::Bulk);
        Self { parent, first, base, session }
    }

    fn attachment(cluster: &Cluster, parent: &BackupParent, seq: VolumeSeq) -> Arc<Attachment> {
        let path = VolumePath::parse(&format!("layer-{}", parent.layer.0))
            .expect("letters and digits are a name");
        let info = AttachInfo {
            name: VolumeRef { path, snapshot: None },
            volume: VolumeId(0),
            disk: DiskId { cluster: 0, volume: VolumeId(0), snapshot: None },
            boot: AttachEpoch(0),
            chunkservers: vec![],
            layer: parent.layer,
            epoch: AttachEpoch(0),
            sector_bytes: SECTOR_BYTES,
            salvaged_at: vec![],
        };
        let layout = LayoutCache::new(parent.layer, None);
        Attachment::new(cluster.0.clone(), info, vec![], layout, seq, parent.size_bytes)
    }

    /// The backup below the layer.
    pub fn parent(&self) -> &BackupParent {
        &self.parent
    }

    /// The blocks in the same chunk as `block`. One query covers them all.
    pub fn neighbours(&self, block: u64) -> Range<u64> {
        let together = u64::from(CHUNK_BYTES / self.parent.block_bytes);
        let first = block / together * together;
        first..(first + together).min(self.parent.blocks())
    }

    /// The blocks in `block`'s chunk that have a page missing for some reader of the layer.
    ///
    /// # Errors
    /// `Gone` if the layer no longer exists; `TimedOut` according to the cluster's policy.
    pub fn missing_blocks(&self, block: u64) -> BoxFuture<'_, Result<Vec<u64>, IoError>> {
        Box::pin(async move {
            let blocks = self.neighbours(block);
            let chunk = chunk_at(self.parent.block_start(blocks.start));
            let present = match self.present_at(&self.first, chunk).await {
                Err(gone) if gone.kind == IoErrorKind::Gone => {
                    self.present_at(&self.base, chunk).await?
                }
                other => other?,
            };
            Ok(blocks.filter(|block| !is_present(&self.parent, &present, *block)).collect())
        })
    }

    async fn present_at(&self, at: &Attachment, chunk: ChunkIndex) -> Result<ChunkPages, IoError> {
        let ask = async {
            let path = DataPath::new(at, &self.session);
            at.admission.check()?;
            let copyset = self.copyset(chunk).await?;
            let map = path.ask_pages(copyset, chunk, CopysetAction::PageMap(None)).await?;
            let map = map.ok_or(IoErrorKind::InvalidInput)?;
            Ok(map.data.union(&map.zero))
        };
        let len = u64::from(CHUNK_BYTES);
        at.with_io_timeout(ask)
            .await
            .map_err(|e| e.during("inspect", u64::from(chunk.0) * len, len))
    }

    /// Copies a backup block up into the pages that the layer is missing.
    ///
    /// # Errors
    /// `Closed` if the layer is gone; `NoSpace` if the pool is low on space; `TimedOut`.
    pub fn copy_up<'a>(
        &'a self,
        block: u64,
        content: &'a Bytes,
    ) -> BoxFuture<'a, Result<(), IoError>> {
        Box::pin(async move {
            let start = self.parent.block_start(block);
            let copy_up = async {
                let Some(copy_up) = CopyUp::new(start, content, |_| true) else { return Ok(()) };
                let copyset = self.copyset(copy_up.chunk).await?;
                self.path().copy_up(copyset, self.parent.layer, copy_up).await
            };
            self.base
                .with_io_timeout(copy_up)
                .await
                .map_err(|e| e.during("copy up", start, content.len() as u64))
        })
    }

    fn path(&self) -> DataPath<'_> {
        DataPath::new(&self.base, &self.session)
    }

    /// Every segment of the backup was placed when the layer was made.
    async fn copyset(&self, chunk: ChunkIndex) -> Result<CopysetId, IoFailure> {
        self.path().copyset(chunk, Unplaced::Fine).await?.ok_or(IoErrorKind::InvalidInput.into())
    }
}

/// Whether all pages of a block are present in its chunk. Pure.
pub(crate) fn is_present(parent: &BackupParent, present: &ChunkPages, block: u64) -> bool {
    let offset = u32::try_from(parent.block_start(block) % u64::from(CHUNK_BYTES))
        .expect("a chunk is bounded");
    let len = u32::try_from(parent.block_len(block)).expect("a block is bounded");
    (offset / PAGE_BYTES..(offset + len).div_ceil(PAGE_BYTES)).all(|page| present.contains(page))
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_common::id::LayerId;

    #[test]
    fn a_block_is_present_when_all_its_pages_are() {
        let parent = BackupParent {
            layer: LayerId(1),
            repository: String::new(),
            backup: 1,
            root: [0; 32],
            leaves: [0; 32],
            size_bytes: (17 << 20) + 4096 + 512,
            block_bytes: 1 << 20,
        };
        let mut present = ChunkPages::none();
        (256..511).for_each(|page| present.insert(page));
        assert!(!is_present(&parent, &present, 1));
        present.insert(511);
        assert!(is_present(&parent, &present, 1) && !is_present(&parent, &present, 2));
        // The last block: a page and a part of one, at 1 MiB of the second chunk.
        let mut present = ChunkPages::none();
        present.insert(256);
        assert!(!is_present(&parent, &present, 17));
        present.insert(257);
        assert!(is_present(&parent, &present, 17));
    }
}
