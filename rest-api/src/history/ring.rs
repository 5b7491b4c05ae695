//! [`Ring`]: one file of the history, which has a fixed number of frames.
//!
//! A frame holds the values of all series for one interval, so that recording is a single
//! sequential write, however many volumes there are. Numbers are little-endian:
//!
//! | bytes | field |
//! | --: | --- |
//! | 8 | the number of the interval since 1970; 0 while the frame is being written |
//! | 8 | the number of records |
//! | each record | 8 for the key of the series, then 4 for each value, as a float |
//!
//! Records are sorted by key. The unused end of a frame is a hole in the file. Nothing is flushed,
//! so a power cut may lose or mix up the last few frames.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

const HEADER_BYTES: u64 = 16;

/// The dimensions of a ring.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Shape {
    pub(super) step_seconds: u64,
    pub(super) frames: u64,
    pub(super) records_max: u64,
    /// The number of values in a record.
    pub(super) values: u64,
}

impl Shape {
    const fn record_bytes(self) -> u64 {
        8 + 4 * self.values
    }

    const fn frame_bytes(self) -> u64 {
        HEADER_BYTES + self.records_max * self.record_bytes()
    }

    pub(super) const fn file_bytes(self) -> u64 {
        self.frames * self.frame_bytes()
    }
}

/// What a ring knows about one series in one interval.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Lookup {
    /// Nothing was recorded in that interval.
    Gap,
    /// Only other series were recorded.
    Absent,
    Values(Vec<f32>),
}

#[derive(Debug)]
pub(super) struct Ring {
    file: File,
    pub(super) shape: Shape,
}

impl Ring {
    /// Opens or creates the file. A file of another size is emptied, because its shape differs.
    pub(super) fn open(path: &Path, shape: Shape) -> io::Result<Self> {
        let file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(path)?;
        if file.metadata()?.len() != shape.file_bytes() {
            file.set_len(0)?;
            file.set_len(shape.file_bytes())?;
        }
        Ok(Self { file, shape })
    }

    const fn offset_of(&self, interval: u64) -> u64 {
        interval % self.shape.frames * self.shape.frame_bytes()
    }

    /// Replaces the frame of an interval. `records` must be sorted by key, and fit the shape.
    pub(super) fn write(&self, interval: u64, records: &[(u64, &[f32])]) -> io::Result<()> {
        let count = records.len() as u64;
        assert!(count <= self.shape.records_max, "a frame must not reach into the next one");
        let mut frame = [0, count].map(u64::to_le_bytes).concat();
        for (key, values) in records {
            assert_eq!(values.len() as u64, self.shape.values);
            frame.extend(key.to_le_bytes());
            frame.extend(values.iter().flat_map(|value| value.to_le_bytes()));
        }
        let offset = self.offset_of(interval);
        self.file.write_all_at(&frame, offset)?;
        self.file.write_all_at(&interval.to_le_bytes(), offset)
    }

    fn number_at(&self, offset: u64) -> io::Result<u64> {
        let mut bytes = [0; 8];
        self.file.read_exact_at(&mut bytes, offset)?;
        Ok(u64::from_le_bytes(bytes))
    }

    pub(super) fn find(&self, interval: u64, key: u64) -> io::Result<Lookup> {
        let frame = self.offset_of(interval);
        if self.number_at(frame)? != interval {
            return Ok(Lookup::Gap);
        }
        let mut candidates = 0..self.number_at(frame + 8)?.min(self.shape.records_max);
        let mut record = vec![0; usize::try_from(self.shape.record_bytes()).expect("it is small")];
        while !candidates.is_empty() {
            let middle = candidates.start.midpoint(candidates.end);
            let offset = frame + HEADER_BYTES + middle * self.shape.record_bytes();
            self.file.read_exact_at(&mut record, offset)?;
            let (found, values) = record.split_first_chunk().expect("a record has a key");
            match u64::from_le_bytes(*found).cmp(&key) {
                std::cmp::Ordering::Less => candidates.start = middle + 1,
                std::cmp::Ordering::Greater => candidates.end = middle,
                std::cmp::Ordering::Equal => {
                    let values = values.as_chunks().0.iter().copied().map(f32::from_le_bytes);
                    return Ok(Lookup::Values(values.collect()));
                }
            }
        }
        Ok(Lookup::Absent)
    }
}
