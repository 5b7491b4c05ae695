//! [`BackupLayer`]: lets the hydrator in `snapclone` find and copy up what a lazy layer lacks.
//!
//! The hydrator has no attach and is never fenced. It looks only at the layer's own chunk versions
//! up to the first seq used for writes. That is enough (ADR 0016), because a page present at that
//! seq is present at every seq that can ever be read. A page present only at later seqs is copied
//! up too, below those versions. Once the snapshot at the first seq is deleted, that seq can no
//! longer be read. Then only the base version counts, which holds copied-up and flattened pages and
//! is never touched by a merge.
//!
//! A clone gets only the pages that differ from its parent (ADR 0040). The parent is read directly,
//! never through the clone, so that no write or copy-up can disturb a comparison.

use crate::attachment::Attachment;
use crate::attachment::layout::LayoutCache;
use crate::attachment::types::AttachInfo;
use crate::backed::blocks::{differs, read_block};
use crate::backed::parent_cache::{ParentCache, ParentChunk, ParentKey};
use crate::backup_source::{BackupParent, BackupSource, BlockDigest};
use crate::block_device::{IoErrorKind, IoFuture, SnapshotPosition};
use crate::cluster::Cluster;
use crate::cluster::config::Workload;
use crate::failure::Result;
use crate::mds_client::MdsCallError;
use crate::path::attempt::DataPath;
use crate::path::io::Unplaced;
use crate::path::pages::CopyUp;
use crate::path::request::CopysetAction;
use crate::session::ClientSession;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use ogee_common::id::{AttachEpoch, ChunkIndex, CopysetId, LayerId, VolumeId, VolumeSeq};
use ogee_common::limits::{CHUNK_BYTES, SECTOR_BYTES, VOLUME_BYTES_MAX};
use ogee_common::name::{VolumePath, VolumeRef};
use ogee_common::owner::DiskId;
use ogee_proto::MdsErrorKind;
use ogee_proto::data::{Ancestor, ChunkPages, PageMapReply};
use ogee_proto::mds::{GetTicketRequest, ListBackupParentsRequest};
use std::ops::Range;
use std::sync::Arc;

/// The lowest seq that a write can carry.
const FIRST_SEQ: VolumeSeq = VolumeSeq(1);
/// The seq of the base version, below all writes.
const BASE_SEQ: VolumeSeq = VolumeSeq(0);

/// The hydrator's view of a lazily restored layer. Its IO fails with `Gone` or `Closed` if the
/// layer no longer needs it, and with `TimedOut` according to the cluster's policy.
#[derive(Debug)]
pub struct BackupLayer {
    backup: BackupParent,
    salvages: u64,
    /// A view of the layer at `FIRST_SEQ`. A page that is present there is present at every later
    /// seq. The view is usable only until the snapshot at that seq is deleted.
    first: Arc<Attachment>,
    /// A view of the layer's base version, below all writes. Copy-ups also go through it.
    base: Arc<Attachment>,
    parent: Option<ParentView>,
    session: Arc<ClientSession>,
}

/// The complete parent of a lazy clone.
#[derive(Debug)]
struct ParentView {
    at: Arc<Attachment>,
    key: ParentKey,
    cache: Arc<ParentCache>,
}

/// A backup block whose content may differ from what the layer inherits from its parent.
#[derive(Debug)]
pub struct DifferentBlock {
    block: u64,
    /// The parent's content in this block. `None` if there is no parent or its data is damaged.
    inherited: Option<Bytes>,
}

impl BackupLayer {
    /// Opens the layer to fill next on behalf of `layer`: its oldest lazy ancestor, or else itself.
    /// Returns `None` once `layer` is complete or gone. Fails if the MDS does.
    pub fn next<'a>(
        cluster: &'a Cluster,
        layer: LayerId,
        cache: &'a Arc<ParentCache>,
    ) -> BoxFuture<'a, Result<Option<Self>, MdsCallError>> {
        Box::pin(async move {
            let malformed = |field: &str| {
                let message = format!("malformed {field}");
                MdsCallError::new(MdsErrorKind::InvalidArgument, "list_backup_parents", message)
            };
            let mut asked = layer.0;
            loop {
                let request = ListBackupParentsRequest { after: asked.saturating_sub(1), limit: 1 };
                let list = cluster.mds().list_backup_parents(request).await?;
                match list.parents.first().filter(|listed| listed.layer == asked) {
                    None if asked == layer.0 => return Ok(None),
                    None => asked = layer.0,
                    Some(listed) if listed.lazy_ancestor != 0 => asked = listed.lazy_ancestor,
                    Some(listed) => {
                        let backup = BackupParent::of(listed).map_err(malformed)?;
                        let identity = list.cluster.as_ref().try_into();
                        let identity = identity.map_err(|_| malformed("cluster"))?;
                        let found = Self::new(cluster, identity, backup, list.salvages);
                        match found.with_parent(cluster, cache).await {
                            Err(e) if e.kind == MdsErrorKind::NotFound => asked = layer.0,
                            opened => return opened.map(Some),
                        }
                    }
                }
            }
        })
    }

    fn new(cluster: &Cluster, identity: [u8; 16], backup: BackupParent, salvages: u64) -> Self {
        let layer = backup.layer;
        let own = |seq| {
            view(cluster, SnapshotPosition { layer, seq }, vec![], LayoutCache::new(layer, None))
        };
        let network = cluster.0.config.network.clone();
        let session = ClientSession::new(identity, network, Workload::Bulk);
        Self { first: own(FIRST_SEQ), base: own(BASE_SEQ), parent: None, backup, salvages, session }
    }

    async fn with_parent(
        mut self,
        cluster: &Cluster,
        cache: &Arc<ParentCache>,
    ) -> Result<Self, MdsCallError> {
        let layer = self.backup.layer.0;
        let request = GetTicketRequest { layer, of_parent: true, ..Default::default() };
        let reply = cluster.mds().get_ticket(request).await?;
        let mut chain = reply
            .ancestry
            .iter()
            .map(|a| Ancestor { layer: LayerId(a.layer), seq: VolumeSeq(a.seq) });
        if let Some(Ancestor { layer, seq }) = chain.next() {
            let position = SnapshotPosition { layer, seq };
            let layout = LayoutCache::of_snapshot(layer, seq);
            let at = view(cluster, position, chain.collect(), layout);
            at.ticket.set(reply.ticket);
            let key = ParentKey::new(position, self.salvages, &self.backup);
            self.parent = Some(ParentView { at, key, cache: cache.clone() });
        }
        Ok(self)
    }

    /// The backup below the layer.
    pub fn backup(&self) -> &BackupParent {
        &self.backup
    }

    /// Whether the layer is a clone.
    pub fn has_parent(&self) -> bool {
        self.parent.is_some()
    }

    /// The number of salvages that the MDS had recorded when this view was opened. The request that
    /// marks the layer as complete must carry it, because a later salvage may have undone copy-ups.
    pub fn salvages(&self) -> u64 {
        self.salvages
    }

    /// The blocks in the same chunk as `block`. One query covers them all.
    pub fn neighbours(&self, block: u64) -> Range<u64> {
        let together = u64::from(CHUNK_BYTES / self.backup.block_bytes);
        let first = block / together * together;
        first..(first + together).min(self.backup.blocks())
    }

    /// Returns the blocks in `block`'s chunk that may need a copy-up. Such a block has a page that
    /// is missing at some readable seq, and has data in the parent or, according to `holds_data`,
    /// in the backup.
    pub fn missing_blocks<'a>(
        &'a self,
        block: u64,
        holds_data: &'a (dyn Fn(u64) -> bool + Sync),
    ) -> IoFuture<'a, Vec<u64>> {
        self.timed("inspect", block, async move {
            let chunk = self.backup.span(block).chunk;
            let inherited = self.parent_chunk(chunk).await?;
            let mut blocks: Vec<u64> = self.neighbours(block).collect();
            blocks.retain(|&block| {
                holds_data(block) || inherited.as_ref().is_some_and(|of| self.has_data(of, block))
            });
            if !blocks.is_empty() {
                let present = self.present(chunk).await?;
                blocks.retain(|&block| !self.backup.is_present(block, &present));
            }
            Ok(blocks)
        })
    }

    /// Compares the parent with a block that has this `digest` in `source`. `None` if they are
    /// equal, so that the block need not be fetched.
    pub fn compare<'a>(
        &'a self,
        block: u64,
        digest: BlockDigest,
        source: &'a dyn BackupSource,
    ) -> IoFuture<'a, Option<DifferentBlock>> {
        self.timed("compare", block, async move {
            let different = |inherited| Ok(Some(DifferentBlock { block, inherited }));
            let Some(parent) = &self.parent else { return different(None) };
            let chunk = self.backup.span(block).chunk;
            let known = self.parent_chunk(chunk).await?;
            let Some(known) = known.filter(|known| self.has_data(known, block)) else {
                return different(Some(self.backup.zeros(block)));
            };
            if digest.is_some() && known.digests.lock().get(&block).copied() == digest {
                return Ok(None);
            }
            let copyset = self.copyset(chunk).await?;
            let inherited = read_block(self.path(&parent.at), copyset, &self.backup, block).await?;
            if let Some(found) = inherited.as_ref().and_then(|content| source.digest_of(content)) {
                known.digests.lock().insert(block, found);
                if Some(found) == digest {
                    return Ok(None);
                }
            }
            different(inherited)
        })
    }

    /// Copies up the pages of a block that differ. Without `content` the block is zeros. Returns
    /// the bytes of data that were sent. Fails with `NoSpace` if the pool is low on space.
    pub fn copy_up<'a>(
        &'a self,
        different: &'a DifferentBlock,
        content: Option<Bytes>,
    ) -> IoFuture<'a, usize> {
        let block = different.block;
        self.timed("copy up", block, async move {
            let content = content.unwrap_or_else(|| self.backup.zeros(block));
            let wanted = |page| differs(&content, different.inherited.as_deref(), page);
            let Some(copy_up) = CopyUp::new(self.backup.block_start(block), &content, wanted)
            else {
                return Ok(0);
            };
            let sent_bytes = copy_up.data.len();
            let copyset = self.copyset(copy_up.chunk).await?;
            self.path(&self.base).copy_up(copyset, self.backup.layer, copy_up).await?;
            Ok(sent_bytes)
        })
    }

    /// The pages of a chunk that are present at every readable seq of the layer.
    async fn present(&self, chunk: ChunkIndex) -> Result<ChunkPages> {
        let map = match self.page_map(&self.first, chunk).await {
            Err(gone) if gone.kind == IoErrorKind::Gone => self.page_map(&self.base, chunk).await?,
            other => other?,
        };
        Ok(map.data.union(&map.zero))
    }

    /// Returns what is known about a chunk of the parent. `None` if there is no parent, or the
    /// parent has not placed the chunk.
    async fn parent_chunk(&self, chunk: ChunkIndex) -> Result<Option<Arc<ParentChunk>>> {
        let Some(ParentView { at, key, cache }) = &self.parent else { return Ok(None) };
        if let Some(known) = cache.get(key, chunk) {
            return Ok(Some(known));
        }
        if self.path(at).copyset(chunk, Unplaced::Fine).await?.is_none() {
            return Ok(None);
        }
        let map = self.page_map(at, chunk).await?;
        Ok(Some(cache.insert(key, chunk, map.data)))
    }

    fn has_data(&self, parent: &ParentChunk, block: u64) -> bool {
        self.backup.pages(block).any(|page| parent.data.contains(page))
    }

    async fn page_map(&self, at: &Attachment, chunk: ChunkIndex) -> Result<PageMapReply> {
        at.admission.check()?;
        let copyset = self.copyset(chunk).await?;
        let map = self.path(at).ask_pages(copyset, chunk, CopysetAction::PageMap(None)).await?;
        map.ok_or(IoErrorKind::InvalidInput.into())
    }

    fn path<'a>(&'a self, at: &'a Attachment) -> DataPath<'a> {
        DataPath { is_backed: true, ..DataPath::new(at, &self.session) }
    }

    /// Returns the copyset of a chunk. Every segment that the backup covers was placed when the
    /// layer was created, so an unplaced chunk is an error.
    async fn copyset(&self, chunk: ChunkIndex) -> Result<CopysetId> {
        let placed = self.path(&self.base).copyset(chunk, Unplaced::Fine).await?;
        placed.ok_or(IoErrorKind::InvalidInput.into())
    }

    fn timed<'a, T: Send + 'a>(
        &'a self,
        verb: &'static str,
        block: u64,
        io: impl Future<Output = Result<T>> + Send + 'a,
    ) -> IoFuture<'a, T> {
        let io: BoxFuture<'a, Result<T>> = Box::pin(io);
        let start = self.backup.block_start(block);
        let len = self.backup.block_len(block) as u64;
        Box::pin(async move {
            self.base.with_io_timeout(io).await.map_err(|failure| failure.during(verb, start, len))
        })
    }
}

/// A read-only attachment without a grant.
fn view(
    cluster: &Cluster,
    SnapshotPosition { layer, seq }: SnapshotPosition,
    chain: Vec<Ancestor>,
    layout: LayoutCache,
) -> Arc<Attachment> {
    let path =
        VolumePath::parse(&format!("layer-{}", layer.0)).expect("letters and digits are a name");
    let info = AttachInfo {
        name: VolumeRef { path, snapshot: None },
        volume: VolumeId(0),
        disk: DiskId { cluster: 0, volume: VolumeId(0), snapshot: None },
        native: DiskId { cluster: 0, volume: VolumeId(0), snapshot: None },
        boot: AttachEpoch(0),
        chunkservers: vec![],
        lineage: layer.0,
        pool: 0,
        layer,
        epoch: AttachEpoch(0),
        sector_bytes: SECTOR_BYTES,
        data_key: 0,
        detect_zeroes: None,
        salvaged_at: vec![],
    };
    Attachment::new(cluster.0.clone(), info, chain, layout, seq, VOLUME_BYTES_MAX)
}
