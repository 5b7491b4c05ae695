//! A repository in memory, and a hydrator that uses the SDK as `snapclone` does.

use super::image::Image;
use super::{Board, MDS};
use crate::cluster::address;
use crate::operator::connect;
use anyhow::Result;
use bytes::Bytes;
use ogee_client::{
    BackupError, BackupErrorKind, BackupLayer, BackupOpener, BackupParent, BackupSource,
    BlockDigest, IoError, IoErrorKind, UnknownRepository, Urgency,
};
use ogee_common::checksum::crc32c;
use ogee_common::rng;
use ogee_proto::mds as m;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

const LATENCY: Duration = Duration::from_millis(60);

type Answer<'a, T> = Pin<Box<dyn Future<Output = Result<T, BackupError>> + Send + 'a>>;

#[derive(Debug)]
struct Backup {
    board: Board,
    id: u64,
    /// Empty if the backup was removed before it was opened.
    blocks: Vec<(BlockDigest, Bytes)>,
}

fn digest_of(content: &[u8]) -> [u8; 32] {
    let parts = content.chunks(content.len() / 8).flat_map(|part| crc32c(part).to_le_bytes());
    parts.collect::<Vec<_>>().try_into().expect("eight parts")
}

impl Backup {
    fn get(&self, block: u64) -> Option<&(BlockDigest, Bytes)> {
        self.blocks.get(usize::try_from(block).ok()?)
    }

    async fn read(&self, block: u64) -> Result<(BlockDigest, Bytes), BackupError> {
        sleep(rng::jitter(LATENCY)).await;
        let found = self.get(block).filter(|_| self.board.lock().backups.contains_key(&self.id));
        let removed = || BackupError { kind: BackupErrorKind::Damaged, source: "removed".into() };
        found.cloned().ok_or_else(removed)
    }
}

impl BackupSource for Backup {
    fn known_digest(&self, block: u64) -> Option<BlockDigest> {
        self.get(block).map(|(digest, _)| *digest)
    }

    fn digest(&self, block: u64) -> Answer<'_, BlockDigest> {
        Box::pin(async move { Ok(self.read(block).await?.0) })
    }

    fn digest_of(&self, content: &[u8]) -> Option<[u8; 32]> {
        Some(digest_of(content))
    }

    fn block(&self, block: u64, _: Urgency) -> Answer<'_, Option<Bytes>> {
        Box::pin(async move { self.read(block).await.map(|(digest, data)| digest.map(|_| data)) })
    }

    fn received_bytes(&self) -> u64 {
        0
    }

    fn profile(&self) -> Answer<'_, Vec<u64>> {
        Box::pin(async { Ok(vec![self.id % 8]) })
    }
}

impl BackupOpener for Board {
    fn open(&self, parent: &BackupParent) -> Result<Arc<dyn BackupSource>, UnknownRepository> {
        let image = self.lock().backups.get(&parent.backup).cloned().unwrap_or_default();
        let ranges = (0..).map(|block| image.block(block)).take_while(|all| !all.is_empty());
        let blocks = ranges.map(|sectors| {
            let content = image.bytes(sectors.clone());
            (image.differs(&Image::default(), sectors).then(|| digest_of(&content)), content)
        });
        Ok(Arc::new(Backup { board: self.clone(), id: parent.backup, blocks: blocks.collect() }))
    }
}

/// The whole main of the hydrator.
pub(super) async fn hydrate(board: Board) -> Result<()> {
    let cluster = connect(vec![address(MDS)], "hydrator")?;
    let parents = Arc::default();
    loop {
        sleep(LATENCY).await;
        let Some(wanted) = board.lock().to_hydrate.front().copied() else { continue };
        let Some(layer) = BackupLayer::next(&cluster, wanted, &parents).await? else {
            board.lock().to_hydrate.pop_front();
            continue;
        };
        let backup = layer.backup();
        if let Err(error) = fill(&layer, &*board.open(backup)?).await {
            match error.downcast_ref::<IoError>().map(|error| error.kind) {
                Some(IoErrorKind::Gone | IoErrorKind::Closed | IoErrorKind::NoSpace) => continue,
                _ => return Err(error),
            }
        }
        let request =
            m::CompleteBackupParentRequest { layer: backup.layer.0, salvages: layer.salvages() };
        if cluster.mds().complete_backup_parent(request).await.is_ok() {
            board.lock().backups.remove(&backup.backup);
            board.control.log(format!("backup {} is complete", backup.backup));
        }
    }
}

/// Fills the layer's only chunk.
async fn fill(layer: &BackupLayer, source: &dyn BackupSource) -> Result<()> {
    let holds_data = |block| source.known_digest(block) != Some(None);
    for block in layer.missing_blocks(0, &holds_data).await? {
        if let Some(different) = layer.compare(block, source.digest(block).await?, source).await? {
            layer.copy_up(&different, source.block(block, Urgency::default()).await?).await?;
        }
    }
    Ok(())
}
