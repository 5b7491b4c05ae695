//! Makes the only volume of a stopped cluster look fully written, for `make bench ONLY=large-disk`.
//! It writes the index and reserves the blocks, but writes no data.
//!
//! Real checksums do not compress, so ours are random. **Only the first page of each MiB can be
//! read**: it has the checksum of zeros. Never use this on a cluster that you need.

use anyhow::{Context, Result, ensure};
use clap::Parser;
use ogee_chunkserver::store::extent::{BLOCK_BYTES, SLAB_BLOCKS};
use ogee_chunkserver::store::key::{TABLE_ROW, TABLE_SLAB, TABLE_VERSION};
use ogee_chunkserver::store::record::VersionRecord;
use ogee_chunkserver::store::row::Row;
use ogee_chunkserver::store::{VersionKey, block_location, check};
use ogee_common::checksum::ZERO_PAGE_CRC;
use ogee_common::id::{ChunkIndex, CopysetId, SegmentIndex};
use ogee_common::limits::{CHUNKS_PER_SEGMENT, PAGES_PER_CHUNK, PAGES_PER_ROW, ROWS_PER_CHUNK};
use ogee_disk::{Batch, Durability, MetaStore, RocksStore};
use ogee_mds_machine::layers::rows::SegmentRow;
use ogee_mds_machine::tx::Tx;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use rustix::fs::{FallocateFlags, fallocate};
use std::fs::File;
use std::path::{Path, PathBuf};

/// The blocks of one segment. The first so many are left to what the chunkserver has written.
const SEGMENT_BLOCKS: u64 = CHUNKS_PER_SEGMENT as u64 * PAGES_PER_CHUNK as u64;
/// The log entry that seems to have written everything.
const INDEX: u64 = 1;

/// Fills a volume from its second GiB on. One page of its first GiB must have been written.
#[derive(Parser)]
struct Args {
    /// The size of the volume
    gib: u32,
    /// The data directory of the only MDS node
    mds: PathBuf,
    /// The data directory of the only chunkserver
    chunkserver: PathBuf,
}

/// Places all segments like the first. Returns the new versions in the order of their keys.
fn place_segments(mds: &Path, segments: u32) -> Result<Vec<(CopysetId, VersionKey)>> {
    let meta = RocksStore::open(&mds.join("meta"))?;
    let mut tx = Tx::new(&meta);
    let mut placed = tx.all::<SegmentRow>()?;
    let ((layer, _), first) = placed.pop().context("write to the volume first")?;
    ensure!(placed.is_empty(), "this cluster holds data; use a new one");
    let mut versions = vec![];
    for segment in 1..segments {
        tx.put(&(layer, SegmentIndex(segment)), &first);
        for (chunk, copyset) in (segment * CHUNKS_PER_SEGMENT..).zip(&first.copysets) {
            versions.push((*copyset, VersionKey::new(layer, ChunkIndex(chunk), first.seq)));
        }
    }
    meta.write(tx.into_batch(), Durability::Synced)?;
    versions.sort_unstable();
    Ok(versions)
}

/// Writes one table after the other, so that RocksDB has little to compact.
fn write_index(meta: &RocksStore, versions: &[(CopysetId, VersionKey)]) -> Result<()> {
    let blocks = PAGES_PER_CHUNK.try_into()?;
    let record =
        VersionRecord { rows: u16::MAX, last_index: INDEX, blocks, ..VersionRecord::default() };
    let mut batch = Batch::new();
    for (copyset, version) in versions {
        let key = version.encode(*copyset);
        batch.put(TABLE_VERSION, &key, &record.encode(&key));
    }
    meta.write(batch, Durability::Deferred)?;
    let mut random = SmallRng::seed_from_u64(1);
    let mut crcs = [ZERO_PAGE_CRC; PAGES_PER_ROW as usize];
    for (copyset, version) in versions {
        let mut batch = Batch::new();
        for row in 0..ROWS_PER_CHUNK {
            random.fill(&mut crcs[1..]);
            let mib = u64::from(version.at.chunk.0 * ROWS_PER_CHUNK + row);
            let key = version.row(row.try_into()?).encode(*copyset);
            let row = Row::filled(INDEX, mib * u64::from(PAGES_PER_ROW), &crcs);
            batch.put(TABLE_ROW, &key, &row.encode(&key));
        }
        meta.write(batch, Durability::Deferred)?;
    }
    Ok(check::rebuild_bitmap(meta)?)
}

fn reserve_blocks(meta: &RocksStore, chunkserver: &Path, segments: u32) -> Result<()> {
    for first in (1..u64::from(segments)).map(|segment| segment * SEGMENT_BLOCKS) {
        let (name, offset) = block_location(first);
        let file = File::options().create(true).append(true).open(chunkserver.join(name))?;
        fallocate(file, FallocateFlags::empty(), offset, SEGMENT_BLOCKS * BLOCK_BYTES)?;
        let mut batch = Batch::new();
        for slab in first / SLAB_BLOCKS..(first + SEGMENT_BLOCKS) / SLAB_BLOCKS {
            batch.put(TABLE_SLAB, &slab.to_be_bytes(), &[]);
        }
        meta.write(batch, Durability::Deferred)?;
    }
    Ok(meta.sync()?)
}

fn main() -> Result<()> {
    let Args { gib, mds, chunkserver } = Args::parse();
    let versions = place_segments(&mds, gib)?;
    let meta = RocksStore::open(&chunkserver.join("meta"))?;
    write_index(&meta, &versions)?;
    reserve_blocks(&meta, &chunkserver, gib)
}
