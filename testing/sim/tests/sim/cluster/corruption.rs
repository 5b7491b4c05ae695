//! Silent corruption of the pages on a chunkserver's disk.

use super::{Host, SimCluster};
use anyhow::{Context, Result};
use ogee_chunkserver::store::key::TABLE_ROW;
use ogee_chunkserver::store::{VersionKey, block_location, index};
use ogee_common::checksum::PAGE;
use ogee_common::id::CopysetId;
use ogee_disk::MemStore;
use rand::RngExt;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// The name under which a run's summary counts the corrupted pages.
pub(crate) const CORRUPT_PAGES: &str = "(corrupt pages)";

/// Flips one bit in the middle of a block of the chunkserver whose files are in `folder`.
pub(crate) fn flip_bit(folder: &Path, block: u64) -> Result<()> {
    let (name, offset) = block_location(block);
    let file = File::options().read(true).write(true).open(folder.join(name))?;
    let middle = offset + PAGE as u64 / 2;
    let mut byte = [0];
    file.read_exact_at(&mut byte, middle)?;
    file.write_all_at(&[byte[0] ^ 1], middle).context("flip a bit")
}

/// The blocks that the index refers to as of the last checkpoint.
fn checkpointed_blocks(meta: &MemStore) -> Result<Vec<u64>> {
    let mut blocks = vec![];
    for key in meta.keys(TABLE_ROW) {
        // The key of a row's patch is longer, and reading the row applies the patch.
        let (row, version) = key.split_last().context("an empty key")?;
        let Some(version) = VersionKey::decode(version) else { continue };
        let copyset = CopysetId(u32::from_be_bytes(*key.first_chunk().context("a short key")?));
        let row = index::read_row(meta, copyset, version.row(*row))?.context("a missing row")?;
        blocks.extend(row.extents().into_iter().flatten());
    }
    Ok(blocks)
}

impl SimCluster {
    pub(super) fn corrupt_pages(&mut self, host: Host) -> Result<()> {
        self.hosts.machine(host)?.has_damaged_data = true;
        let device = self.hosts.machine(host)?.device.clone();
        for block in checkpointed_blocks(&*self.hosts.metadata_store(host)?)? {
            if !self.rng.random_bool(0.5) {
                continue;
            }
            let (file, offset) = block_location(block);
            match device.as_ref().filter(|_| self.rng.random_bool(0.5)) {
                Some(device) => device.break_sector(&self.folder_of(host).join(file), offset),
                None => flip_bit(&self.folder_of(host), block)?,
            }
            self.control.count(CORRUPT_PAGES);
        }
        Ok(())
    }
}
