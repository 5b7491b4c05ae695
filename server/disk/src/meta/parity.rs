//! Parity for RocksDB's table files, which never change once they are written.
//!
//! One bad block of a table file makes every key in its range unreadable, and a bad index or footer
//! does so for the whole file. So each `N.sst` gets a file `N.parity`, from which damaged sectors
//! can be reconstructed. Sector i belongs to stripe i modulo the number of stripes, and each stripe
//! tolerates one bad sector.
//!
//! Invariant: a sector is only ever replaced by bytes that match its recorded checksum.
//! `docs/internals/index-damage.md` has the design and the byte table.

use crate::aligned::{ALIGN, AlignedBuf};
use ogee_common::checksum::crc32c;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

const FORMAT: u8 = 1;
const SECTOR: usize = ALIGN;
/// A large table has one parity sector for this many data sectors.
const STRIPE_SECTORS: usize = 32;
/// The minimum number of stripes. Any 64 KiB of consecutive bytes touch at most 17 sectors, which
/// then lie in different stripes and can all be reconstructed.
const STRIPES_MIN: usize = 17;
/// Bytes of one read.
const READ_BYTES: usize = 64 * SECTOR;
/// Files are written under this name, and then renamed.
const TEMP_NAME: &str = "parity.new";

/// What a parity file holds.
struct Parity {
    table_bytes: usize,
    /// One for each sector of the table.
    crcs: Vec<u32>,
    /// For each stripe, the XOR of its sectors.
    stripes: Vec<u8>,
}

impl Parity {
    fn stripe_count(table_bytes: usize) -> usize {
        let sectors = table_bytes.div_ceil(SECTOR);
        (sectors / STRIPE_SECTORS).max(STRIPES_MIN).min(sectors)
    }

    /// The parity of a sector's stripe, cut to the sector's length. The last sector may be short.
    fn stripe(&mut self, sector: usize) -> &mut [u8] {
        let start = sector % Self::stripe_count(self.table_bytes) * SECTOR;
        &mut self.stripes[start..][..SECTOR.min(self.table_bytes - sector * SECTOR)]
    }

    fn xor(&mut self, sector: usize, bytes: &[u8]) {
        let (sums, sums_rest) = self.stripe(sector).as_chunks_mut();
        let (words, rest) = bytes.as_chunks();
        for (sum, word) in sums.iter_mut().zip(words) {
            *sum = (u128::from_ne_bytes(*sum) ^ u128::from_ne_bytes(*word)).to_ne_bytes();
        }
        sums_rest.iter_mut().zip(rest).for_each(|(sum, byte)| *sum ^= byte);
    }

    /// Computes a table's parity. It reads through the page cache, which still holds a new table
    /// exactly as RocksDB wrote it.
    fn of(table: &File) -> io::Result<Self> {
        let table_bytes = usize::try_from(table.metadata()?.len()).map_err(io::Error::other)?;
        let stripes = vec![0; Self::stripe_count(table_bytes) * SECTOR];
        let mut parity = Self { table_bytes, crcs: vec![], stripes };
        let mut buffer = vec![0; READ_BYTES];
        for at in (0..table_bytes).step_by(READ_BYTES) {
            let part = &mut buffer[..READ_BYTES.min(table_bytes - at)];
            table.read_exact_at(part, at as u64)?;
            for bytes in part.chunks(SECTOR) {
                parity.xor(parity.crcs.len(), bytes);
                parity.crcs.push(crc32c(bytes));
            }
        }
        Ok(parity)
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = vec![FORMAT];
        out.extend((self.table_bytes as u64).to_le_bytes());
        out.extend(self.crcs.iter().flat_map(|crc| crc.to_le_bytes()));
        out.extend_from_slice(&self.stripes);
        out.extend(crc32c(&out).to_le_bytes());
        out
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (body, crc) = bytes.split_last_chunk()?;
        let (table_bytes, rest) = body.strip_prefix(&[FORMAT])?.split_first_chunk()?;
        let table_bytes = usize::try_from(u64::from_le_bytes(*table_bytes)).ok()?;
        let (crcs, stripes) = rest.split_at_checked(4 * table_bytes.div_ceil(SECTOR))?;
        let is_sound = crc32c(body) == u32::from_le_bytes(*crc)
            && stripes.len() == Self::stripe_count(table_bytes) * SECTOR;
        let crcs = crcs.as_chunks().0.iter().map(|crc| u32::from_le_bytes(*crc)).collect();
        is_sound.then(|| Self { table_bytes, crcs, stripes: stripes.to_vec() })
    }

    /// Reads the table file from the device, passes each intact sector to `keep`, and returns the
    /// bad sectors. Each intact sector is XORed out of the parity, so a stripe with one bad sector
    /// is left holding that sector's correct content.
    fn subtract(
        &mut self,
        table: &Path,
        mut keep: impl FnMut(usize, &[u8]),
    ) -> io::Result<Vec<usize>> {
        // Use direct IO, because in the page cache one unreadable sector also fails its neighbours.
        let direct = File::options().read(true).custom_flags(libc::O_DIRECT).open(table);
        let file = direct.or_else(|_| File::open(table))?;
        let mut buffer = AlignedBuf::with_capacity(READ_BYTES);
        buffer.set_len(READ_BYTES);
        let mut bad = vec![];
        for at in (0..self.table_bytes).step_by(READ_BYTES) {
            let read_to = at + file.read_at(&mut buffer, at as u64).unwrap_or(0);
            for (sector, room) in (at / SECTOR..self.crcs.len()).zip(buffer.chunks_mut(SECTOR)) {
                let start = sector * SECTOR;
                let len = self.stripe(sector).len();
                let is_read = start + len <= read_to
                    || file.read_at(room, start as u64).is_ok_and(|read| read >= len);
                if is_read && crc32c(&room[..len]) == self.crcs[sector] {
                    self.xor(sector, &room[..len]);
                    keep(sector, &room[..len]);
                } else {
                    bad.push(sector);
                }
            }
        }
        Ok(bad)
    }
}

/// The table files of a store, by number. Only one thread at a time may use them. All methods
/// block.
#[derive(Debug)]
pub(super) struct TableFiles {
    folder: PathBuf,
    has_repaired: Cell<bool>,
}

/// Extracts the number of a table file (`N.sst`) from a path or from a RocksDB error message.
pub(super) fn table_named_in(text: &str) -> Option<u64> {
    text.rsplit_once(".sst")?.0.rsplit('/').next()?.parse().ok()
}

impl TableFiles {
    pub(super) fn new(folder: &Path) -> Self {
        Self { folder: folder.to_owned(), has_repaired: Cell::new(false) }
    }

    /// Whether a table was repaired since the last call.
    pub(super) fn take_repaired(&self) -> bool {
        self.has_repaired.take()
    }

    fn path(&self, table: u64, extension: &str) -> PathBuf {
        self.folder.join(format!("{table:06}.{extension}"))
    }

    fn parity(&self, table: u64) -> Option<Parity> {
        Parity::decode(&fs::read(self.path(table, "parity")).ok()?)
    }

    /// The tables that have a parity file.
    pub(super) fn protected(&self) -> BTreeSet<u64> {
        let files = fs::read_dir(&self.folder).into_iter().flatten().flatten();
        let number = |name: &str| name.strip_suffix(".parity")?.parse().ok();
        files.filter_map(|file| number(file.file_name().to_str()?)).collect()
    }

    fn replace(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let temp = self.folder.join(TEMP_NAME);
        let write = || {
            let mut file = File::create(&temp)?;
            file.write_all(bytes)?;
            file.sync_data()?;
            fs::rename(&temp, path)
        };
        write().inspect_err(|_| drop(fs::remove_file(&temp)))
    }

    /// Deletes the parity files of all tables that are not in `live`.
    pub(super) fn retain(&self, live: &BTreeSet<u64>) {
        for table in self.protected().difference(live) {
            let _ = fs::remove_file(self.path(*table, "parity"));
        }
    }

    /// Creates missing parity files for the `live` tables, and deletes all others. A failure, such
    /// as a full disk, is retried by the next call.
    pub(super) fn protect(&self, live: &BTreeSet<u64>) {
        self.retain(live);
        for &table in live.difference(&self.protected()) {
            let parity = File::open(self.path(table, "sst")).and_then(|file| Parity::of(&file));
            let path = self.path(table, "parity");
            if let Err(error) = parity.and_then(|parity| self.replace(&path, &parity.encode())) {
                tracing::debug!(table, %error, "a table of the metadata store has no parity yet");
            }
        }
    }

    /// Whether a table differs from what its parity records.
    pub(super) fn is_damaged(&self, table: u64) -> bool {
        self.parity(table).is_some_and(|mut parity| {
            parity.subtract(&self.path(table, "sst"), |_, _| {}).is_ok_and(|bad| !bad.is_empty())
        })
    }

    /// Repairs as many sectors of a table as its parity allows, and returns whether it repaired
    /// any. RocksDB may still have the old file open. A damaged parity file is deleted, so that it
    /// is created again.
    pub(super) fn repair(&self, table: u64) -> bool {
        let Some(parity) = self.parity(table) else {
            let _ = fs::remove_file(self.path(table, "parity"));
            return false;
        };
        self.is_damaged(table)
            && self.rewrite(&self.path(table, "sst"), parity).unwrap_or_else(|error| {
                tracing::error!(table, %error, "repair a table of the metadata store");
                false
            })
    }

    /// [`TableFiles::repair`] for every table.
    pub(super) fn repair_all(&self) -> bool {
        self.protected().into_iter().filter(|table| self.repair(*table)).count() > 0
    }

    fn rewrite(&self, path: &Path, mut parity: Parity) -> io::Result<bool> {
        let mut content = vec![0; parity.table_bytes];
        let mut keep = |sector: usize, bytes: &[u8]| {
            content[sector * SECTOR..][..bytes.len()].copy_from_slice(bytes);
        };
        let mut sectors = parity.subtract(path, &mut keep)?;
        let bad = sectors.len();
        sectors.retain(|sector| crc32c(parity.stripe(*sector)) == parity.crcs[*sector]);
        sectors.iter().for_each(|sector| keep(*sector, parity.stripe(*sector)));
        let repaired = sectors.len();
        // Prefer a new file, which avoids the bad sectors. That needs free space and the content of
        // every sector, so otherwise repair in place.
        if repaired < bad || self.replace(path, &content).is_err() {
            let file = File::options().write(true).open(path)?;
            for sector in sectors {
                file.write_all_at(parity.stripe(sector), (sector * SECTOR) as u64)?;
            }
            file.sync_data()?;
        }
        tracing::warn!(
            target: "scrub",
            finding = "metadata",
            file = %path.display(),
            bad,
            repaired,
            "sectors of the metadata store did not match their checksums"
        );
        self.has_repaired.set(self.has_repaired.get() || repaired > 0);
        Ok(repaired > 0)
    }
}
