//! Finds pages in the block files of a chunkserver, so that tests can damage exactly those.

use anyhow::{Result, ensure};
use ogee_chunkserver::store::{VersionKey, block_location, index};
use ogee_disk::RocksStore;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::corrupt::{data, flip};
use std::path::PathBuf;

/// Where a page lies, until it is written or repaired.
pub(super) struct StoredPage {
    pub(super) version: VersionKey,
    file: PathBuf,
    offset: u64,
}

impl StoredPage {
    pub(super) fn flip(&self, byte: u64, bit: u8) -> Result<()> {
        flip(&self.file, self.offset + byte, bit)
    }
}

/// The pages in the last checkpoints of a chunkserver that is down, in the order of the index.
pub(super) fn stored_pages(cluster: &Cluster, number: u64) -> Result<Vec<StoredPage>> {
    let folder = data(cluster, number);
    let meta = RocksStore::open(&folder.join("meta"))?;
    let mut pages = vec![];
    let damaged = index::visit_rows(&meta, None, |_, key, row| {
        for (file, offset) in row.extents().into_iter().flatten().map(block_location) {
            pages.push(StoredPage { version: key.version, file: folder.join(file), offset });
        }
    })?;
    ensure!(damaged == 0, "cs-{number} has {damaged} damaged records");
    Ok(pages)
}

/// All pages of a chunkserver that runs. Only a restart lets us read its index.
pub(super) fn pages_after_restart(cluster: &mut Cluster, number: u64) -> Result<Vec<StoredPage>> {
    cluster.stop(&format!("cs-{number}"))?;
    let pages = stored_pages(cluster, number)?;
    cluster.revive()?;
    Ok(pages)
}
