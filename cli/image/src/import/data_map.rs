//! Detects a truncated image, whose tables place data beyond the end of its files.
//!
//! QEMU reads zeros there and reports no error (`findings/qemu-img-truncated-image.sh`), so we
//! compare `qemu-img map` with the lengths of the files. The map has no file offsets for compressed
//! clusters and for VHDX, but QEMU itself notices when those are truncated.

use crate::Result;
use ogee_cli_support::fail::OrError;
use serde::Deserialize;
use serde_json::Value;
use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::path::{Path, PathBuf};

/// One line of `qemu-img map --output=json`.
#[derive(Debug, Deserialize)]
struct MappedRange {
    /// Position in the disk.
    start: u64,
    length: u64,
    /// 0 for the image itself, 1 for its backing file, and so on.
    depth: usize,
    data: bool,
    /// Position in the file.
    offset: Option<u64>,
}

#[derive(Debug)]
struct DataFile {
    path: PathBuf,
    /// The file holds the disk up to this byte; only a split VMDK has several files.
    disk_end: u64,
    /// `None` if it is not a file of this host.
    file_bytes: Option<u64>,
}

/// The files that hold the data of an image, then those of each backing image.
#[derive(Debug, Default)]
pub(super) struct DataFiles(Vec<Vec<DataFile>>);

impl DataFiles {
    /// `chain` is what `qemu-img info` says of the image `own` and of each backing image. Relative
    /// names start at `folder`.
    pub(super) fn of(chain: &[Value], own: &str, folder: &Path) -> Self {
        let mut layers = vec![];
        let mut name = own;
        for info in chain {
            let file = |name: &str, disk_end| {
                let path = folder.join(name);
                let len = File::open(&path).and_then(|mut file| file.seek(SeekFrom::End(0))).ok();
                // QEMU pads a raw file to whole sectors.
                let unit = if info["format"] == "raw" { 512 } else { 1 };
                DataFile { path, disk_end, file_bytes: len.map(|len| len.next_multiple_of(unit)) }
            };
            let data = &info["format-specific"]["data"];
            let mut files = vec![];
            let mut end = 0u64;
            for extent in data["extents"].as_array().into_iter().flatten() {
                end = end.saturating_add(extent["virtual-size"].as_u64().unwrap_or(0));
                files.push(file(extent["filename"].as_str().unwrap_or(name), end));
            }
            if files.is_empty() {
                files.push(file(data["data-file"].as_str().unwrap_or(name), u64::MAX));
            }
            layers.push(files);
            name = info["full-backing-filename"].as_str().unwrap_or_default();
        }
        Self(layers)
    }

    /// Returns the file that ends before the data in this line of the map, if there is one.
    pub(super) fn cut_file(&self, line: &str) -> Result<Option<&Path>> {
        let line = line.trim_matches(['[', ']', ',']);
        if line.is_empty() {
            return Ok(None);
        }
        let range: MappedRange =
            serde_json::from_str(line).or_failure("parse the output of qemu-img map")?;
        let Some(offset) = range.offset.filter(|_| range.data) else { return Ok(None) };
        let end = offset.saturating_add(range.length);
        let file = self.0.get(range.depth).into_iter().flatten().find(|f| range.start < f.disk_end);
        Ok(file.filter(|f| f.file_bytes.is_some_and(|len| len < end)).map(|f| f.path.as_path()))
    }
}
