//! The built-in reader for raw and qcow2 images.
//!
//! All methods block and are thread-safe. Invariants: reads return exactly the image's bytes; a
//! file that is truncated meanwhile causes an error, not zeros.

use crate::error::{CliError, ErrorKind};
use crate::qcow2::Reader;
use crate::{Result, sparse};
use ogee_cli_support::fail::{self, OnFile};
use rustix::fs::{SeekFrom, seek};
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::{Path, PathBuf};

#[derive(Debug)]
pub(crate) struct ImageSource {
    path: PathBuf,
    /// Virtual size of the disk.
    pub size_bytes: u64,
    content: ImageReader,
}

#[derive(Debug)]
enum ImageReader {
    Raw(File),
    Qcow2(Box<Reader>),
}

impl ImageSource {
    pub(super) fn raw(file: File, path: &Path) -> Result<Self> {
        let size_bytes = raw_size(&file, path)?;
        Ok(Self { path: path.to_owned(), size_bytes, content: ImageReader::Raw(file) })
    }

    pub(super) fn qcow2(reader: Reader, path: &Path) -> Self {
        let size_bytes = reader.virtual_bytes();
        Self { path: path.to_owned(), size_bytes, content: ImageReader::Qcow2(Box::new(reader)) }
    }

    pub(crate) const fn format_name(&self) -> &'static str {
        match self.content {
            ImageReader::Raw(_) => "raw",
            ImageReader::Qcow2(_) => "qcow2",
        }
    }

    pub(super) fn snapshot_names(&self) -> Result<Vec<String>> {
        match &self.content {
            ImageReader::Raw(_) => Ok(vec![]),
            ImageReader::Qcow2(reader) => reader.snapshot_names().map_err(|e| self.damaged(e)),
        }
    }

    /// The first range at or after `from` that may hold data, at most `max_bytes` long.
    pub(crate) fn next_data(&self, from: u64, max_bytes: u64) -> Result<Option<Range<u64>>> {
        match &self.content {
            ImageReader::Raw(file) => {
                let range = sparse::next_data(file, from, self.size_bytes);
                let range = range.on_file("find data in", &self.path)?;
                Ok(range.map(|r| r.start..r.end.min(r.start.saturating_add(max_bytes))))
            }
            ImageReader::Qcow2(reader) => {
                reader.next_data(from, max_bytes).map_err(|e| self.damaged(e))
            }
        }
    }

    /// Reads `len` bytes at `offset`, padding with zeros beyond the end of the image.
    pub(crate) fn read(&self, offset: u64, len: usize) -> Result<Vec<u8>> {
        let mut buffer = vec![0; len];
        let inside =
            usize::try_from(self.size_bytes.saturating_sub(offset)).unwrap_or(usize::MAX).min(len);
        let part = &mut buffer[..inside];
        match &self.content {
            ImageReader::Raw(file) => {
                file.read_exact_at(part, offset).on_file("read", &self.path)?
            }
            ImageReader::Qcow2(reader) => {
                reader.read_at(offset, part).map_err(|e| self.damaged(e))?
            }
        }
        Ok(buffer)
    }

    fn damaged(&self, source: crate::qcow2::Qcow2Error) -> CliError {
        let action = format!("read qcow2 image {}", self.path.display());
        CliError::caused(ErrorKind::Failure, action, source)
    }
}

/// The length of a regular file or block device. Any other type is an [`ErrorKind::Usage`].
pub(super) fn raw_size(file: &File, path: &Path) -> Result<u64> {
    let meta = file.metadata().on_file("stat", path)?;
    if meta.is_file() {
        return Ok(meta.len());
    }
    if meta.file_type().is_block_device() {
        return seek(file, SeekFrom::End(0)).map_err(|e| CliError::file("measure", path, e.into()));
    }
    Err(fail::usage(format!(
        "{} is not a regular file, a block device or a pipe; specify an image",
        path.display()
    )))
}
