//! The identity of a data directory: the file `superblock`, 64 bytes.
//!
//! | offset | bytes | field |
//! | --: | --: | --- |
//! | 0 | 8 | magic `OGEECS\0\1` |
//! | 8 | 4 | format of the whole data directory, 5 |
//! | 12 | 4 | chunkserver id; 0 until the MDS gave one |
//! | 16 | 16 | uuid, random, for life |
//! | 32 | 16 | cluster; zeros until known |
//! | 48 | 12 | zeros |
//! | 60 | 4 | CRC32C of bytes 0 to 59 |
//!
//! Invariants: the uuid is written before asking the MDS for an id, so a retry after a crash gets
//! the same id. A directory with files but no superblock is refused. Such a disk must be emptied
//! and rejoin as a new chunkserver, because a replica id is never reused. The id is written once
//! the log and the metadata store exist. So if a folder has an id but lacks the log or the metadata
//! store, that part was lost.

use crate::daemon::error::{Cause, DaemonErrorKind, DaemonErrorReason, Result};
use crate::store::BLOCKS_FOLDER;
use ogee_common::checksum::crc32c;
use ogee_common::id::ChunkserverId;
use ogee_common::rng;
use ogee_disk::DataDir;
use std::path::Path;

/// File name in the data directory.
const FILE: &str = "superblock";
const MAGIC: [u8; 8] = *b"OGEECS\0\x01";
const VERSION: u32 = 5;
const BYTES: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Superblock {
    /// The chunkserver id that the MDS has assigned, or 0 before it has.
    pub(crate) id: ChunkserverId,
    /// Generated randomly at the first start.
    pub(crate) uuid: [u8; 16],
    /// The cluster; zeros until known.
    pub(crate) cluster: [u8; 16],
}

/// Fuzz target: decoding never panics, and a decoded superblock round-trips.
pub(crate) fn superblock_fuzz(data: &[u8]) {
    let mut sealed = data.get(..BYTES - 4).unwrap_or_default().to_vec();
    let crc = crc32c(&sealed);
    sealed.extend_from_slice(&crc.to_le_bytes());
    for bytes in [data, &sealed] {
        if let Ok(superblock) = Superblock::decode(bytes) {
            assert_eq!(superblock.encode()[..48], bytes[..48]);
        }
    }
}

impl Superblock {
    pub(crate) fn is_in_place(dir: &DataDir) -> bool {
        dir.holds(FILE)
    }

    fn encode(&self) -> [u8; BYTES] {
        let mut out = [0u8; BYTES];
        out[..8].copy_from_slice(&MAGIC);
        out[8..12].copy_from_slice(&VERSION.to_le_bytes());
        out[12..16].copy_from_slice(&self.id.0.to_le_bytes());
        out[16..32].copy_from_slice(&self.uuid);
        out[32..48].copy_from_slice(&self.cluster);
        let crc = crc32c(&out[..60]);
        out[60..].copy_from_slice(&crc.to_le_bytes());
        out
    }

    fn decode(bytes: &[u8]) -> Result<Self, DaemonErrorReason> {
        let bytes: &[u8; BYTES] =
            bytes.try_into().map_err(|_| DaemonErrorReason::DamagedSuperblock)?;
        let u32_at =
            |i: usize| u32::from_le_bytes([bytes[i], bytes[i + 1], bytes[i + 2], bytes[i + 3]]);
        if bytes[..8] != MAGIC || crc32c(&bytes[..60]) != u32_at(60) {
            return Err(DaemonErrorReason::DamagedSuperblock);
        }
        if u32_at(8) != VERSION {
            return Err(DaemonErrorReason::Format { found: u32_at(8), known: VERSION });
        }
        let mut v = Self { id: ChunkserverId(u32_at(12)), uuid: [0; 16], cluster: [0; 16] };
        v.uuid.copy_from_slice(&bytes[16..32]);
        v.cluster.copy_from_slice(&bytes[32..48]);
        Ok(v)
    }

    /// The identity of a disk that was never used.
    pub(crate) fn fresh() -> Self {
        let mut uuid = [0; 16];
        uuid[..8].copy_from_slice(&rng::nonzero_u64().to_le_bytes());
        uuid[8..].copy_from_slice(&rng::nonzero_u64().to_le_bytes());
        Self { id: ChunkserverId(0), uuid, cluster: [0; 16] }
    }

    /// Reads the superblock without locking or changing the directory.
    pub(crate) fn peek(path: &Path) -> Result<Option<Self>> {
        let file = path.join(FILE);
        let fail = |source: Cause| DaemonErrorKind::DataDir.error("read superblock", &file, source);
        match std::fs::read(&file) {
            Ok(bytes) => Self::decode(&bytes).map(Some).map_err(|e| fail(e.into())),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(fail(error.into())),
        }
    }

    /// Reads the superblock, or stores `fresh` in an empty directory.
    ///
    /// # Errors
    /// [`DaemonErrorKind::DataDir`] when the directory is foreign or the superblock damaged.
    pub(crate) fn load_or_create(dir: &DataDir, path: &Path, fresh: Self) -> Result<Self> {
        let fail =
            |verb, source: Cause| DaemonErrorKind::DataDir.error(verb, &path.join(FILE), source);
        let found = dir.read_small(FILE, BYTES as u64);
        if let Some(bytes) = found.map_err(|e| fail("read superblock", e.into()))? {
            return Self::decode(&bytes).map_err(|e| fail("read superblock", e.into()));
        }
        let names = dir.list("").map_err(|e| fail("list data directory of", e.into()))?;
        if ["meta", "wal", BLOCKS_FOLDER].iter().any(|part| dir.holds(part)) {
            return Err(fail("read superblock", DaemonErrorReason::NoSuperblock.into()));
        }
        // A crash while the very first superblock was written leaves its temporary file and nothing
        // else.
        if names.iter().any(|n| n != "superblock.new") {
            return Err(fail("use data directory without", DaemonErrorReason::NotEmpty.into()));
        }
        fresh.store(dir, path)?;
        Ok(fresh)
    }

    /// Removes a superblock that [`Superblock::load_or_create`] has just created.
    pub(crate) fn take_back(dir: &DataDir) {
        if let Err(error) = dir.unlink(FILE).and_then(|()| dir.sync_dir_of(FILE)) {
            tracing::warn!(
                error = &error as &dyn std::error::Error,
                "remove the superblock of a refused disk"
            );
        }
    }

    /// Writes the superblock durably.
    pub(crate) fn store(&self, dir: &DataDir, path: &Path) -> Result<()> {
        dir.write_small(FILE, &self.encode())
            .map_err(|e| DaemonErrorKind::DataDir.error("write superblock", &path.join(FILE), e))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example() -> Superblock {
        Superblock { id: ChunkserverId(7), uuid: [0xAB; 16], cluster: [0xCD; 16] }
    }

    #[test]
    fn golden_bytes() {
        let hex = hex::encode(example().encode());
        assert_eq!(
            &hex[..120],
            concat!(
                "4f47454543530001",
                "05000000",
                "07000000",
                "abababababababababababababababab",
                "cdcdcdcdcdcdcdcdcdcdcdcdcdcdcdcd",
                "000000000000000000000000"
            )
        );
        assert_eq!(Superblock::decode(&example().encode()), Ok(example()));
    }

    #[test]
    fn every_flipped_byte_is_noticed() {
        for i in 0..BYTES {
            let mut bytes = example().encode();
            bytes[i] ^= 1;
            assert!(Superblock::decode(&bytes).is_err(), "byte {i}");
        }
        assert_eq!(Superblock::decode(&[0; 10]), Err(DaemonErrorReason::DamagedSuperblock));
    }

    #[test]
    fn a_directory_with_files_but_no_superblock_is_refused() {
        let tmp = tempfile::tempdir().expect("a temporary directory");
        std::fs::write(tmp.path().join("chunk"), b"x").expect("a file");
        let dir = DataDir::open(tmp.path()).expect("open");
        let error = Superblock::load_or_create(&dir, tmp.path(), Superblock::fresh())
            .expect_err("must be refused");
        assert_eq!(error.kind, DaemonErrorKind::DataDir);
    }

    #[test]
    fn the_root_of_a_new_ext4_counts_as_empty() {
        let tmp = tempfile::tempdir().expect("a temporary directory");
        std::fs::create_dir(tmp.path().join("lost+found")).expect("a folder");
        assert!(DataDir::is_vacant(tmp.path()));
        let dir = DataDir::open(tmp.path()).expect("open");
        Superblock::load_or_create(&dir, tmp.path(), Superblock::fresh()).expect("create");
    }

    #[test]
    fn a_directory_of_an_older_format_is_refused_and_not_changed() {
        let tmp = tempfile::tempdir().expect("a temporary directory");
        let mut older = example().encode();
        older[8] = 1;
        let crc = crc32c(&older[..60]);
        older[60..].copy_from_slice(&crc.to_le_bytes());
        std::fs::write(tmp.path().join(FILE), older).expect("a file");
        let dir = DataDir::open(tmp.path()).expect("open");
        let error = Superblock::load_or_create(&dir, tmp.path(), Superblock::fresh())
            .expect_err("must be refused");
        let why = std::error::Error::source(&error).expect("a cause").to_string();
        assert!(why.contains("has data format 1, but this version of Ogee reads only"), "{why}");
        assert_eq!(std::fs::read(tmp.path().join(FILE)).expect("read"), older);
    }

    #[test]
    fn the_uuid_survives_a_restart_before_registration() {
        let tmp = tempfile::tempdir().expect("a temporary directory");
        let first = {
            let dir = DataDir::open(tmp.path()).expect("open");
            Superblock::load_or_create(&dir, tmp.path(), Superblock::fresh()).expect("create")
        };
        let dir = DataDir::open(tmp.path()).expect("open again");
        assert_eq!(
            Superblock::load_or_create(&dir, tmp.path(), Superblock::fresh()).expect("load"),
            first
        );
    }
}
