//! The index of a backup: its source, its leaves, and the Merkle root of its content. No IO.
//!
//! A leaf lists `BACKUP_LEAF_BLOCKS` blocks (40 bytes each: run, address) and is itself stored as
//! a block. Invariant: the root depends only on the volume's size and content and on the
//! repository's key, so equal content has equal roots wherever its blocks are stored.

use crate::codec::ObjectCodec;
use crate::error::{RepoError, Result};
use crate::layout::{Address, BackupKey, BlockRef, index_key, parse_run, unhex};
use crate::limits::BACKUP_LEAF_BLOCKS;
use crate::retention::Retention;
use crate::site::VolumeSettings;
use ogee_client::SnapshotPosition;
use ogee_common::id::{LayerId, VolumeSeq};
use ogee_common::limits::{BACKUP_BLOCK_BYTES_MAX, BACKUP_BLOCK_BYTES_MIN, VOLUME_BYTES_MAX};
use ogee_common::owner::DiskId;
use ogee_proto::key::data_key_of;
use ogee_proto::mds::WrappedKey;
use serde::{Deserialize, Serialize};

/// The format of indexes and of the repository.
pub(crate) const FORMAT: u32 = 3;
/// Bytes of a block's reference in a leaf.
pub(crate) const REF_BYTES: usize = 40;

/// A backup's identity: the number of the run that made it, as text 16 hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct BackupId(pub u64);

/// A text is not a [`BackupId`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected a backup id of 16 hexadecimal digits")]
pub struct BackupIdError;

impl std::fmt::Display for BackupId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl std::str::FromStr for BackupId {
    type Err = BackupIdError;

    fn from_str(text: &str) -> Result<Self, BackupIdError> {
        parse_run(text).map(Self).ok_or(BackupIdError)
    }
}

impl From<BackupId> for String {
    fn from(id: BackupId) -> Self {
        id.to_string()
    }
}

impl TryFrom<String> for BackupId {
    type Error = BackupIdError;

    fn try_from(text: String) -> Result<Self, BackupIdError> {
        text.parse()
    }
}

/// Why a backup was made, which decides what may remove it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupReason {
    /// A user asked for the backup. Retention rules never remove it.
    Manual,
    /// The policy with this id, in the volume's cluster, made it.
    Policy(u64),
    /// It was made only because the backup of a clone needed a backup of the clone's parent
    /// snapshot.
    Parent,
}

/// Volumes whose snapshots were taken at one instant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupGroup {
    /// Identifies that instant within the cluster. Never 0.
    pub point: u64,
    /// All volumes of the group.
    pub members: Vec<DiskId>,
}

/// Describes a backup's source and where its content is stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Index {
    /// Version of this format.
    pub(crate) format: u32,
    /// The backup.
    pub id: BackupId,
    /// A number that grows with each backup of the volume. It orders several backups of the same
    /// snapshot.
    pub generation: u64,
    /// The volume, without a snapshot.
    pub disk: DiskId,
    /// The volume's path when the backup was made.
    pub volume: String,
    /// The snapshot's name.
    pub snapshot: String,
    /// When the snapshot was taken, milliseconds since 1970.
    pub snapshot_unix_ms: u64,
    /// Why it was made.
    pub reason: BackupReason,
    /// The retention rules that its policy had when the backup was made.
    pub retention: Option<Retention>,
    /// The volumes that were backed up together.
    pub group: Option<BackupGroup>,
    /// For a clone, the backup of its parent snapshot. This backup can be restored without that
    /// one.
    pub parent: Option<BackupId>,
    /// The settings that a site restore gives the volume.
    pub settings: VolumeSettings,
    /// Digest of the damage marks that the run has seen; empty if none. See `damage.rs`.
    pub(crate) damage_seen: String,
    /// The snapshot's layer; 0 if the source did not name it.
    pub layer: u64,
    /// The newest seq of the layer that the snapshot includes.
    pub seq: u64,
    /// When the backup was complete, milliseconds since 1970.
    pub made_unix_ms: u64,
    /// Size of the volume.
    pub size_bytes: u64,
    /// The volume's logical sector size.
    pub sector_bytes: u32,
    /// Bytes of a block; the last may be shorter.
    pub block_bytes: u32,
    /// Bytes of blocks that are not all zeros.
    pub data_bytes: u64,
    /// Bytes of the pages that hold data. A restore writes at most this much.
    pub page_bytes: u64,
    /// The part of `page_bytes` that may differ from the parent. Restored as a clone, the volume
    /// stores at most this much.
    pub own_bytes: u64,
    /// Content bytes that this backup added to the repository.
    pub new_bytes: u64,
    /// Bytes of objects that this backup added, compressed.
    pub stored_bytes: u64,
    /// Merkle root over the content, hexadecimal.
    pub root: String,
    /// The leaves as `run/address`; an empty string for a leaf of zeros.
    pub(crate) leaves: Vec<String>,
}

impl Index {
    /// Number of blocks.
    pub(crate) fn blocks(&self) -> u64 {
        self.size_bytes.div_ceil(u64::from(self.block_bytes))
    }

    /// Bytes of block `i`.
    pub(crate) fn block_len(&self, i: u64) -> u32 {
        let left = self.size_bytes.saturating_sub(i * u64::from(self.block_bytes));
        u32::try_from(left).unwrap_or(u32::MAX).min(self.block_bytes)
    }

    /// Number of blocks of leaf `i`.
    pub(crate) fn leaf_len(&self, i: usize) -> usize {
        let before = u64::try_from(i * BACKUP_LEAF_BLOCKS).unwrap_or(u64::MAX);
        let left = self.blocks().saturating_sub(before);
        usize::try_from(left).unwrap_or(usize::MAX).min(BACKUP_LEAF_BLOCKS)
    }

    /// The leaves' references; `None` for a malformed one.
    pub(crate) fn leaf_refs(&self) -> impl Iterator<Item = Option<BlockRef>> + '_ {
        self.leaves.iter().map(|text| parse_ref(text))
    }

    /// The snapshot's position, if known.
    pub fn position(&self) -> Option<SnapshotPosition> {
        (self.layer != 0)
            .then_some(SnapshotPosition { layer: LayerId(self.layer), seq: VolumeSeq(self.seq) })
    }

    /// The top folder that the volume was in. The tenant of that name, if any, owns the backup.
    pub fn tenant(&self) -> Option<&str> {
        ogee_proto::access::top_folder(&self.volume)
    }

    /// If the volume is encrypted, its data key as it was wrapped at the time of the backup. The
    /// blocks are then ciphertext.
    pub const fn wrapped_key(&self) -> Option<&WrappedKey> {
        self.settings.key.as_ref()
    }

    /// The fingerprint of the volume's data key; 0 if it is not encrypted.
    pub fn data_key(&self) -> u64 {
        data_key_of(self.wrapped_key())
    }

    /// What the catalog says about this backup.
    pub fn key(&self) -> BackupKey {
        BackupKey {
            snapshot_unix_ms: self.snapshot_unix_ms,
            generation: self.generation,
            disk: self.disk,
            reason: self.reason,
            point: self.group.as_ref().map_or(0, |group| group.point),
            id: self.id,
        }
    }

    /// Checks that the fields are consistent. An index is untrusted input.
    fn is_sound(&self) -> bool {
        self.format == FORMAT
            && self.disk.snapshot.is_none()
            && self.wrapped_key().is_none_or(WrappedKey::is_well_formed)
            && is_block_size(self.block_bytes)
            && self.size_bytes <= VOLUME_BYTES_MAX
            && self.leaves.len() as u64 == self.blocks().div_ceil(BACKUP_LEAF_BLOCKS as u64)
            && self.leaf_refs().all(|leaf| leaf.is_some())
            && unhex::<32>(&self.root).is_some()
    }
}

/// Whether a repository may have blocks of this size.
pub(crate) fn is_block_size(bytes: u32) -> bool {
    bytes.is_power_of_two() && (BACKUP_BLOCK_BYTES_MIN..=BACKUP_BLOCK_BYTES_MAX).contains(&bytes)
}

pub(crate) fn ref_text(block_ref: BlockRef) -> String {
    if block_ref.is_zeros() {
        String::new()
    } else {
        format!("{:016x}/{}", block_ref.run, hex::encode(block_ref.address))
    }
}

fn parse_ref(text: &str) -> Option<BlockRef> {
    if text.is_empty() {
        return Some(BlockRef::ZEROS);
    }
    let (run, address) = text.split_once('/')?;
    Some(BlockRef { run: parse_run(run)?, address: unhex(address)? })
}

/// Encodes an index or, for `None`, the tombstone that stops an abandoned run from publishing.
pub(crate) fn encode_index(codec: &ObjectCodec, key: &str, index: Option<&Index>) -> Vec<u8> {
    let json = serde_json::to_vec(&index).expect("an index is text and numbers");
    codec.encode(key, &[&codec.address(&[&json])[..], &json].concat())
}

/// Decodes and validates the output of [`encode_index`].
pub(crate) fn decode_index(
    codec: &ObjectCodec,
    key: &str,
    object: &[u8],
    max: usize,
) -> Result<Option<Index>> {
    let content = codec.decode(key, object, max)?;
    let bad = |why| RepoError::corrupt(key, why);
    let (address, json) = content.split_at_checked(32).ok_or_else(|| bad("it is truncated"))?;
    if codec.address(&[json])[..] != *address {
        return Err(bad("checksum mismatch"));
    }
    let index: Option<Index> =
        serde_json::from_slice(json).map_err(|e| bad("invalid index").because(e))?;
    let is_sound = index.as_ref().is_none_or(|i| i.is_sound() && key == index_key(i.id));
    if is_sound { Ok(index) } else { Err(bad("the index is inconsistent or from a newer version")) }
}

/// Encodes a leaf.
pub(crate) fn leaf_content(blocks: &[BlockRef]) -> Vec<u8> {
    let mut out = Vec::with_capacity(blocks.len() * REF_BYTES);
    for block in blocks {
        out.extend_from_slice(&block.run.to_le_bytes());
        out.extend_from_slice(&block.address);
    }
    out
}

/// Decodes a leaf. Returns `None` unless it has exactly `len` valid references.
pub(crate) fn parse_leaf(content: &[u8], len: usize) -> Option<Vec<BlockRef>> {
    let parse = |bytes: &[u8]| {
        let (run, address) = bytes.split_first_chunk()?;
        let block = BlockRef { run: u64::from_le_bytes(*run), address: address.try_into().ok()? };
        (!block.is_zeros() || block == BlockRef::ZEROS).then_some(block)
    };
    if content.len() != len * REF_BYTES {
        return None;
    }
    content.chunks(REF_BYTES).map(parse).collect()
}

/// Computes the Merkle root from the leaves, in order.
#[derive(Debug)]
pub(crate) struct Merkle {
    codec: ObjectCodec,
    leaves: Vec<u8>,
    /// Cached block count and digest of an all-zero leaf. Large volumes have thousands of those.
    zeros: Option<(usize, Address)>,
}

impl Merkle {
    pub(crate) fn new(codec: &ObjectCodec) -> Self {
        Self { codec: codec.clone(), leaves: Vec::new(), zeros: None }
    }

    /// Adds the next leaf.
    pub(crate) fn leaf(&mut self, blocks: &[BlockRef]) {
        if blocks.iter().all(BlockRef::is_zeros) {
            return self.zeros(blocks.len());
        }
        self.leaves.extend_from_slice(&self.digest(blocks));
    }

    /// Adds a leaf of `blocks` zero blocks.
    pub(crate) fn zeros(&mut self, blocks: usize) {
        let digest = match self.zeros {
            Some((known, digest)) if known == blocks => digest,
            _ => self.digest(&vec![BlockRef::ZEROS; blocks]),
        };
        self.zeros = Some((blocks, digest));
        self.leaves.extend_from_slice(&digest);
    }

    fn digest(&self, blocks: &[BlockRef]) -> Address {
        let addresses: Vec<u8> = blocks.iter().flat_map(|b| b.address).collect();
        self.codec.address(&[b"leaf", &addresses])
    }

    /// Fails unless the leaves that were added yield the root of `index`.
    pub(crate) fn check(&self, index: &Index) -> Result<()> {
        if self.root(index.size_bytes) == index.root {
            return Ok(());
        }
        Err(RepoError::corrupt(&index_key(index.id), "the Merkle root does not match its blocks"))
    }

    /// Returns the root in hexadecimal.
    pub(crate) fn root(&self, size_bytes: u64) -> String {
        hex::encode(self.codec.address(&[b"root", &size_bytes.to_le_bytes(), &self.leaves]))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use proptest::prelude::*;

    pub(crate) fn sample() -> Index {
        let leaf = BlockRef { run: 7, address: [9; 32] };
        Index {
            format: FORMAT,
            id: BackupId(5),
            generation: 1,
            disk: "abababababababab-3".parse().expect("a disk id"),
            reason: BackupReason::Policy(4),
            retention: None,
            group: None,
            parent: Some(BackupId(6)),
            settings: VolumeSettings::default(),
            damage_seen: String::new(),
            volume: "vms/a".to_owned(),
            snapshot: "s".to_owned(),
            snapshot_unix_ms: 1,
            layer: 8,
            seq: 9,
            made_unix_ms: 2,
            size_bytes: 300 << 20,
            sector_bytes: 4096,
            block_bytes: 256 << 10,
            data_bytes: 5,
            page_bytes: 5,
            own_bytes: 2,
            new_bytes: 4,
            stored_bytes: 3,
            root: "cd".repeat(32),
            leaves: vec![ref_text(leaf), String::new()],
        }
    }

    #[test]
    fn an_index_comes_back_and_nonsense_does_not() {
        let codec = ObjectCodec::default();
        let key = index_key(BackupId(5));
        let object = encode_index(&codec, &key, Some(&sample()));
        assert_eq!(decode_index(&codec, &key, &object, 1 << 20).expect("opens"), Some(sample()));
        let object = encode_index(&codec, &key, None);
        assert_eq!(decode_index(&codec, &key, &object, 1 << 20).expect("opens"), None);
        let nonsense: [fn(&mut Index); 6] = [
            |i| i.format = FORMAT + 1,
            |i| i.block_bytes = 0,
            |i| i.size_bytes = u64::MAX,
            |i| i.leaves.push(String::new()),
            |i| i.leaves[0] = "0/1".to_owned(),
            |i| i.id = BackupId(6),
        ];
        for change in nonsense {
            let mut index = sample();
            change(&mut index);
            let object = encode_index(&codec, &key, Some(&index));
            assert!(decode_index(&codec, &key, &object, 1 << 20).is_err(), "{index:?}");
        }
    }

    proptest! {
        #[test]
        fn leaves_come_back(runs in proptest::collection::vec(0u64..3, 0..20)) {
            let block = |run: &u64| BlockRef { run: *run, address: [u8::from(*run != 0); 32] };
            let blocks: Vec<_> = runs.iter().map(block).collect();
            let content = leaf_content(&blocks);
            prop_assert_eq!(parse_leaf(&content, blocks.len()), Some(blocks.clone()));
            prop_assert_eq!(parse_leaf(&content, blocks.len() + 1), None);
        }
    }
}
