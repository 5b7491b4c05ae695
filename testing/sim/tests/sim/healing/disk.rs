//! Ground truth: what the disk of a chunkserver holds at its last checkpoint, and damage to it.
//!
//! This is the only file of the profile that knows the store's formats. A page counts as a good
//! copy if a readable row leads to a readable block with exactly the bytes of some write.

use super::model::{Content, Page, ROW_PAGES, ROWS};
use super::script::{Damage, Record};
use crate::cluster::flip_bit;
use anyhow::Result;
use ogee_chunkserver::store::extent::SLAB_BLOCKS;
use ogee_chunkserver::store::key::{TABLE_BITMAP, TABLE_ROW, TABLE_VERSION};
use ogee_chunkserver::store::record::VersionRecord;
use ogee_chunkserver::store::row::PageState;
use ogee_chunkserver::store::{PageAddress, RowKey, VersionKey, block_location, index};
use ogee_common::checksum::PAGE;
use ogee_common::id::CopysetId;
use ogee_disk::{MemStore, MetaStore, SimulatedDevice, Table};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;

/// The only one.
pub(super) const COPYSET: CopysetId = CopysetId(1);
/// The id of each copyset's replica, after a format version.
const TABLE_REPLICA: Table = Table::new(32, "replica");
/// A row's key is that of its version and one more byte.
const VERSION_KEY_BYTES: usize = 24;

/// What one chunk version has of a page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Held {
    Good { content: Content, block: u64 },
    Zeros,
    BadSector,
    Corrupt,
    MarkedDamaged,
    UnreadableRow,
}

impl Held {
    pub(super) fn content(self) -> Option<Content> {
        match self {
            Self::Good { content, .. } => Some(content),
            Self::Zeros => Some(Content::default()),
            _ => None,
        }
    }
}

/// A disk at one moment.
#[derive(Debug, Default)]
pub(super) struct Survey {
    pub(super) replica: Option<u64>,
    /// The log index of the checkpoint.
    pub(super) checkpoint: u64,
    /// Oldest version first.
    pages: BTreeMap<Page, Vec<(RowKey, Held)>>,
    /// Chunks with a record that cannot be read.
    pub(super) unreadable_chunks: BTreeSet<u32>,
}

impl Survey {
    pub(super) fn versions(&self, page: Page) -> &[(RowKey, Held)] {
        self.pages.get(&page).map_or(&[], Vec::as_slice)
    }

    /// What a read at `seq` would find.
    pub(super) fn holds(&self, seq: u64, page: Page) -> Held {
        let newest = self.versions(page).iter().rfind(|(key, _)| key.version.seq.0 <= seq);
        newest.map_or(Held::Zeros, |(_, held)| *held)
    }

    /// The good copies of a page, each with its row and block.
    pub(super) fn copies(&self, page: Page) -> impl Iterator<Item = (Content, RowKey, u64)> {
        self.versions(page).iter().filter_map(|(key, held)| match held {
            Held::Good { content, block } => Some((*content, *key, *block)),
            _ => None,
        })
    }

    pub(super) fn block_of(&self, page: Page, content: Content) -> Option<u64> {
        self.copies(page).find(|(held, ..)| *held == content).map(|(.., block)| block)
    }
}

#[derive(Debug)]
pub(super) struct Disk {
    pub(super) device: Arc<SimulatedDevice>,
    pub(super) meta: Arc<MemStore>,
    folder: PathBuf,
    /// A simulated disk needs only the first block file.
    blocks: PathBuf,
    pub(super) survey: Survey,
    surveyed_batches: u64,
    /// Chunks whose index the script has ever damaged here.
    pub(super) hit_chunks: BTreeSet<u32>,
}

impl Disk {
    pub(super) fn new(
        folder: &std::path::Path,
        device: Arc<SimulatedDevice>,
        meta: Arc<MemStore>,
    ) -> Self {
        Self {
            device,
            meta,
            folder: folder.to_owned(),
            blocks: folder.join(block_location(0).0),
            survey: Survey::default(),
            surveyed_batches: 0,
            hit_chunks: BTreeSet::new(),
        }
    }

    pub(super) fn has_changed(&self) -> bool {
        self.meta.batches() != self.surveyed_batches
    }

    /// Reads the whole disk, and returns the survey before this one.
    pub(super) fn survey(&mut self) -> Survey {
        self.surveyed_batches = self.meta.batches();
        let meta = &*self.meta;
        let get = |table, key: &[u8]| meta.get(table, key).ok().flatten();
        let replica = get(TABLE_REPLICA, &COPYSET.0.to_be_bytes());
        let mut survey = Survey {
            replica: replica
                .and_then(|row| row[1..].first_chunk().copied())
                .map(u64::from_le_bytes),
            checkpoint: index::checkpoint_index(meta, COPYSET).unwrap_or(0),
            ..Survey::default()
        };
        let file = File::open(&self.blocks).ok();
        for stored in meta.keys(TABLE_ROW) {
            let Some((version_key, &[row])) = stored.split_at_checked(VERSION_KEY_BYTES) else {
                continue;
            };
            let Some(key) = VersionKey::decode(version_key).map(|v| v.row(row)) else { continue };
            let row = index::read_row(meta, COPYSET, key).ok().flatten();
            let version = get(TABLE_VERSION, version_key);
            if row.is_none()
                || version.is_none_or(|v| VersionRecord::decode(version_key, &v).is_err())
            {
                survey.unreadable_chunks.insert(key.version.at.chunk.0);
            }
            let firsts = (0..ROWS.len()).map(|row| Page { row, number: 0 });
            for page in
                firsts.filter(|first| first.is_in(key)).flat_map(|first| first.run(ROW_PAGES))
            {
                let held = match row.as_ref().map(|row| row.page(page.number)) {
                    None => Held::UnreadableRow,
                    Some(PageState::Absent) => continue,
                    Some(PageState::Zero) => Held::Zeros,
                    Some(PageState::Data { address: PageAddress::Plain(block), .. }) => {
                        self.read(file.as_ref(), block)
                    }
                    Some(_) => Held::MarkedDamaged,
                };
                survey.pages.entry(page).or_default().push((key, held));
            }
        }
        std::mem::replace(&mut self.survey, survey)
    }

    fn read(&self, file: Option<&File>, block: u64) -> Held {
        let offset = block * PAGE as u64;
        let mut bytes = [0; PAGE];
        if self.device.is_bad(&self.blocks, offset)
            || file.is_none_or(|file| file.read_exact_at(&mut bytes, offset).is_err())
        {
            return Held::BadSector;
        }
        Content::of(&bytes).map_or(Held::Corrupt, |content| Held::Good { content, block })
    }

    pub(super) fn damage_block(&self, block: u64, damage: Damage) -> Result<()> {
        let offset = block * PAGE as u64;
        if damage == Damage::Unreadable {
            self.device.break_sector(&self.blocks, offset);
            return Ok(());
        }
        flip_bit(&self.folder, block)
    }

    /// Damages a record that the page in `block` of `row` depends on.
    pub(super) fn damage_record(
        &mut self,
        row: RowKey,
        block: u64,
        record: Record,
        damage: Damage,
    ) {
        let patch = row.encode_patch(COPYSET);
        let (table, key) = match record {
            Record::Patch if self.meta.keys(TABLE_ROW).contains(&patch) => (TABLE_ROW, patch),
            Record::Row | Record::Patch => (TABLE_ROW, row.encode(COPYSET)),
            Record::Version => (TABLE_VERSION, row.version.encode(COPYSET)),
            Record::Bitmap => (TABLE_BITMAP, (block / SLAB_BLOCKS).to_be_bytes().to_vec()),
        };
        self.hit_chunks.insert(row.version.at.chunk.0);
        match damage {
            Damage::Garbled => self.meta.garble(table, &key),
            Damage::Unreadable => self.meta.make_unreadable(table, &key),
        }
    }
}
