//! Any single byte of the metadata store's files may flip while it is closed: it is refused, or a
//! read fails, or every row is what was written. Rows that vanish or are older than they should be
//! would be worst: nobody could tell. The same holds for files that lose their end. But what a power
//! cut does to the unsynced end of a file is no damage.

use ogee_disk::{Batch, Durability, MetaStore, RocksStore, StoreError, StoreErrorKind, Table};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

const T: Table = Table::new(9, "t");

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

fn key(i: u32) -> Vec<u8> {
    i.to_be_bytes().to_vec()
}

/// Several generations of the same rows, over several openings, so that rows lie in table files and
/// in the log.
fn fill(path: &Path) -> Rows {
    let mut rows = Rows::new();
    for generation in 0..4u8 {
        let store = RocksStore::open(path).expect("open");
        for i in 0..60u32 {
            if i % 4 < u32::from(4 - generation) {
                let mut batch = Batch::new();
                let value: Vec<u8> = (0..150u32)
                    .map(|j| {
                        u8::try_from((i * 31 + j * 7 + u32::from(generation)) % 251).expect("small")
                    })
                    .collect();
                batch.put(T, &key(i), &value);
                store.write(batch, Durability::Synced).expect("write");
                rows.insert(key(i), value);
            }
        }
    }
    rows
}

fn read(path: &Path) -> Result<Rows, StoreError> {
    let store = RocksStore::open(path)?;
    let rows: Rows = store.scan_prefix(T, &[], 1000)?.into_iter().collect();
    for (key, value) in &rows {
        assert_eq!(store.get(T, key)?.as_ref(), Some(value), "a get and a scan agree");
    }
    Ok(rows)
}

fn copy(from: &Path, to: &Path) -> Vec<PathBuf> {
    std::fs::create_dir_all(to).expect("a folder");
    let mut copied = vec![];
    for file in std::fs::read_dir(from).expect("list") {
        let file = file.expect("entry");
        let target = to.join(file.file_name());
        std::fs::copy(file.path(), &target).expect("copy");
        let name = file.file_name().to_string_lossy().into_owned();
        // The text log and the options are for people; nothing is read from them.
        if !name.starts_with("LOG")
            && !name.starts_with("OPTIONS")
            && name != "LOCK"
            && file.metadata().expect("size").len() > 0
        {
            copied.push(target);
        }
    }
    copied.sort();
    copied
}

#[test]
fn a_flipped_byte_is_noticed_or_means_nothing() {
    let tmp = tempfile::tempdir().expect("a temporary directory");
    let origin = tmp.path().join("origin");
    let expected = fill(&origin);
    let mut random = StdRng::seed_from_u64(11);
    let mut noticed = 0;
    let mut dead = 0;
    let mut wrong = vec![];
    for round in 0..200 {
        let flipped = tmp.path().join(format!("{round}"));
        let files = copy(&origin, &flipped);
        let path = &files[random.random_range(0..files.len())];
        let mut bytes = std::fs::read(path).expect("read");
        let at = random.random_range(0..bytes.len());
        let bit = 1u8 << random.random_range(0..8);
        bytes[at] ^= bit;
        std::fs::write(path, &bytes).expect("write");
        match read(&flipped) {
            Err(error) => {
                let kind = path.extension().unwrap_or_default();
                assert!(kind != "sst" && kind != "parity", "byte {at} of {path:?}: {error:?}");
                noticed += 1;
            }
            Ok(rows) if rows == expected => dead += 1,
            Ok(rows) => wrong.push((
                path.file_name().map(ToOwned::to_owned),
                at,
                bytes.len(),
                bit,
                rows.len(),
            )),
        }
        std::fs::remove_dir_all(&flipped).expect("remove");
    }
    assert!(wrong.is_empty(), "{} flips changed what is read: {wrong:?}", wrong.len());
    assert!(noticed > 20, "{noticed} noticed, {dead} meant nothing");
}

/// The last sectors hold the filter, the index and the footer.
#[test]
fn a_table_that_loses_64_kib_anywhere_is_repaired() {
    let tmp = tempfile::tempdir().expect("a temporary directory");
    let mut random = StdRng::seed_from_u64(3);
    let rows: Rows = (0..200).map(|i| (key(i), random.random::<[u8; 1000]>().to_vec())).collect();
    let mut batch = Batch::new();
    rows.iter().for_each(|(key, value)| batch.put(T, key, value));
    RocksStore::open(tmp.path()).expect("open").write(batch, Durability::Synced).expect("write");
    read(tmp.path()).expect("a start turns the log into a table");
    let table = newest(tmp.path(), ".sst");
    let sound = std::fs::read(&table).expect("read");
    for at in [0, 70_001, sound.len() - (64 << 10), sound.len() - 1] {
        let mut bytes = sound.clone();
        bytes[at..].iter_mut().take(64 << 10).for_each(|byte| *byte ^= 1);
        std::fs::write(&table, bytes).expect("write");
        assert!(read(tmp.path()).expect("repaired") == rows, "at {at}");
        assert!(std::fs::read(&table).expect("read") == sound, "at {at}");
    }
    cut(&table, 150_000, 150_000);
    assert!(read(tmp.path()).expect("repaired") == rows);
}

/// The newest file of the store whose name contains `part`.
fn newest(store: &Path, part: &str) -> PathBuf {
    let files = std::fs::read_dir(store).expect("list").map(|file| file.expect("entry"));
    let named = files.filter(|file| file.file_name().to_string_lossy().contains(part));
    named.map(|file| file.path()).max().expect("such a file")
}

fn size(path: &Path) -> u64 {
    path.metadata().expect("size").len()
}

/// Keeps the first `keep` bytes of a file, and fills it up with zeros to `size` bytes.
fn cut(path: &Path, keep: u64, size: u64) {
    let file = std::fs::File::options().write(true).open(path).expect("open");
    file.set_len(keep).and_then(|()| file.set_len(size)).expect("cut");
}

#[test]
fn a_log_whose_unsynced_end_turned_into_zeros_gives_a_prefix_of_its_batches() {
    let tmp = tempfile::tempdir().expect("a temporary directory");
    let origin = tmp.path().join("origin");
    let store = RocksStore::open(&origin).expect("open");
    let mut ends = vec![];
    for i in 0..40 {
        let mut batch = Batch::new();
        batch.put(T, &key(i), &[1; 1000]);
        let durability = if i == 2 { Durability::Synced } else { Durability::Deferred };
        store.write(batch, durability).expect("write");
        ends.push(size(&newest(&origin, ".log")));
    }
    drop(store);
    for keep in (4096..ends[39]).step_by(4096) {
        let torn = tmp.path().join(keep.to_string());
        copy(&origin, &torn);
        cut(&newest(&torn, ".log"), keep, ends[39]);
        let whole = (0..).zip(&ends).filter(|(_, end)| **end <= keep);
        let expected: Rows = whole.map(|(i, _)| (key(i), vec![1; 1000])).collect();
        for _ in 0..2 {
            assert_eq!(read(&torn).expect("a power cut is no damage"), expected);
        }
    }
}

#[test]
fn a_manifest_whose_unsynced_record_ends_in_zeros_is_taken() {
    let tmp = tempfile::tempdir().expect("a temporary directory");
    let expected = fill(tmp.path());
    let path = newest(tmp.path(), "MANIFEST");
    let mut bytes = std::fs::read(&path).expect("read");
    // The header of a whole record: checksum, a length of 1024, type.
    bytes.extend([1, 2, 3, 4, 0, 4, 1]);
    let end = bytes.len() + 1024;
    bytes.resize(bytes.len().next_multiple_of(512), 7);
    bytes.resize(end, 0);
    std::fs::write(&path, bytes).expect("write");
    assert_eq!(read(tmp.path()).expect("a power cut is no damage"), expected);
}

#[test]
fn a_log_or_manifest_that_lost_synced_records_is_refused_every_time() {
    let tmp = tempfile::tempdir().expect("a temporary directory");
    let origin = tmp.path().join("origin");
    fill(&origin);
    for part in [".log", "MANIFEST"] {
        let whole = size(&newest(&origin, part));
        for keep in (0..whole - 16).step_by(37) {
            for new_size in [keep, whole] {
                let short = tmp.path().join("short");
                copy(&origin, &short);
                cut(&newest(&short, part), keep, new_size);
                for _ in 0..2 {
                    let rows = read(&short).map(|rows| rows.len()).map_err(|e| e.kind());
                    assert_eq!(rows, Err(StoreErrorKind::Corrupt), "{part}: {keep} of {new_size}");
                }
                std::fs::remove_dir_all(short).expect("remove");
            }
        }
    }
}

/// RocksDB takes a record with a damaged length for one that a crash cut short, and drops the table
/// files that it names.
#[test]
fn every_flipped_byte_of_the_manifest_is_refused() {
    let tmp = tempfile::tempdir().expect("a temporary directory");
    fill(tmp.path());
    let path = newest(tmp.path(), "MANIFEST");
    let file = std::fs::File::options().write(true).open(&path).expect("open");
    for (at, byte) in (0..).zip(std::fs::read(&path).expect("read")) {
        file.write_all_at(&[byte ^ 16], at).expect("flip");
        assert!(read(tmp.path()).is_err(), "byte {at}");
        file.write_all_at(&[byte], at).expect("flip back");
    }
}
