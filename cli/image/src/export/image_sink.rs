//! Writes the bytes of a device to an image file; zeros become holes.

use crate::Result;
use crate::copy_out::Sink;
use crate::error::{CliError, ErrorKind};
use crate::qcow2::{Qcow2Error, Writer};
use crate::sparse::{is_zero, nonzero_runs};
use bytes::Bytes;
use ogee_cli_support::fail::OnFile;
use ogee_client::{ReadData, ReadPiece};
use ogee_common::limits::PAGE_BYTES;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

#[derive(Debug)]
pub(crate) struct ImageSink {
    path: PathBuf,
    data_bytes: u64,
    layout: ImageWriter,
}

#[derive(Debug)]
enum ImageWriter {
    Raw(File),
    Qcow2(Box<Writer>),
}

impl ImageSink {
    /// Starts a sparse raw image of `size_bytes` in an empty file. `path` is for error messages.
    pub(crate) fn raw(file: File, path: &Path, size_bytes: u64) -> Result<Self> {
        file.set_len(size_bytes).map_err(|e| {
            let failed = CliError::file("set the length of", path, e);
            failed.followed_by(
                "if the file system does not support files of that size, use --format qcow2",
            )
        })?;
        Ok(Self { path: path.to_owned(), data_bytes: 0, layout: ImageWriter::Raw(file) })
    }

    /// Like [`ImageSink::raw`], but writes qcow2 version 3.
    pub(crate) fn qcow2(file: File, path: &Path, size_bytes: u64) -> Self {
        let layout = ImageWriter::Qcow2(Box::new(Writer::new(file, size_bytes)));
        Self { path: path.to_owned(), data_bytes: 0, layout }
    }

    /// Completes the image and returns the number of data bytes in it.
    pub(crate) fn finish(self) -> Result<u64> {
        if let ImageWriter::Qcow2(writer) = self.layout {
            writer.finish().map_err(|e| write_failed(&self.path, e))?;
        }
        Ok(self.data_bytes)
    }
}

impl Sink for ImageSink {
    fn put(&mut self, offset: u64, data: &ReadData) -> Result<()> {
        let Some(bytes) = contiguous(data) else { return Ok(()) };
        match &mut self.layout {
            ImageWriter::Raw(file) => {
                for run in nonzero_runs(&bytes, PAGE_BYTES as usize) {
                    self.data_bytes += run.len() as u64;
                    let at = offset + run.start as u64;
                    file.write_all_at(&bytes[run], at).on_file("write", &self.path)?;
                }
            }
            ImageWriter::Qcow2(writer) => {
                self.data_bytes += bytes.len() as u64;
                writer.put(offset, &bytes).map_err(|e| write_failed(&self.path, e))?;
            }
        }
        Ok(())
    }

    /// The file starts empty, so unwritten ranges read as zeros.
    fn zeros(&mut self, _offset: u64, _len: u64) -> Result<()> {
        Ok(())
    }
}

/// The bytes in one piece; `None` when all are zeros. Copies only when there are several pieces.
fn contiguous(data: &ReadData) -> Option<Bytes> {
    let zeros = |piece: &ReadPiece| match piece {
        ReadPiece::Data(bytes) => is_zero(bytes),
        ReadPiece::Zeros(_) => true,
    };
    if data.pieces.iter().all(zeros) {
        return None;
    }
    match data.pieces.as_slice() {
        [ReadPiece::Data(bytes)] => Some(bytes.clone()),
        _ => Some(data.to_vec().into()),
    }
}

fn write_failed(path: &Path, error: Qcow2Error) -> CliError {
    let full = matches!(&error, Qcow2Error::Io { source, .. } if source.kind() == std::io::ErrorKind::StorageFull);
    let kind = if full { ErrorKind::NoSpace } else { ErrorKind::Failure };
    CliError::caused(kind, format!("write {}", path.display()), error)
}

#[cfg(test)]
mod tests;
