//! Overwrites a block device with a disk's content.
//!
//! Invariants: nothing is written to a device that is mounted, that QEMU has open, or that another
//! program holds exclusively. Zero ranges are written or discarded, so no old data remains within
//! the disk's size. The first block (partition table or superblock) is written last, so a partial
//! copy does not look like a valid disk.

use crate::Result;
use crate::copy_out::Sink;
use crate::error::{CliError, ErrorKind};
use crate::import::{lock_for_writing, open_exclusively};
use crate::sparse::zero_pieces;
use ogee_cli_support::fail::OnFile;
use ogee_client::{ReadData, ReadPiece};
use ogee_common::size::ByteLen;
use rustix::fs::{FallocateFlags, fallocate};
use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// Shorter zero ranges are written as data, which is cheaper than a zeroing command.
const ZEROS_MIN: u64 = 64 << 10;

/// Opens a block device exclusively, without writing to it.
///
/// # Errors
/// [`ErrorKind::Conflict`] if it is in use, [`ErrorKind::NoSpace`] if it is too small.
pub(crate) fn open_device(path: &Path, size_bytes: u64) -> Result<File> {
    let mut file = open_exclusively(path, true)?;
    lock_for_writing(&file, path)?;
    let has = file.seek(SeekFrom::End(0)).on_file("measure", path)?;
    if has < size_bytes {
        let has = ByteLen(has);
        let needs = ByteLen(size_bytes);
        let path = path.display();
        let text = format!(
            "{path} is too small: it has {has}, and the volume needs {needs}; use a larger device"
        );
        return Err(CliError::new(ErrorKind::NoSpace, text));
    }
    Ok(file)
}

#[derive(Debug)]
pub(crate) struct DeviceSink {
    file: File,
    path: PathBuf,
    /// The first block, held back until everything else is durable.
    head: Option<ReadData>,
    data_bytes: u64,
}

impl DeviceSink {
    /// `file` comes from [`open_device`]; `path` is for error messages.
    pub(crate) fn new(file: File, path: &Path) -> Self {
        Self { file, path: path.to_owned(), head: None, data_bytes: 0 }
    }

    /// Writes the first block, syncs, and returns the number of data bytes written.
    pub(crate) fn finish(mut self) -> Result<u64> {
        if let Some(head) = self.head.take() {
            self.sync()?;
            self.write(0, &head)?;
        }
        self.sync()?;
        Ok(self.data_bytes)
    }

    fn sync(&self) -> Result<()> {
        self.file.sync_all().on_file("write to", &self.path)
    }

    fn write(&mut self, mut at: u64, data: &ReadData) -> Result<()> {
        for piece in &data.pieces {
            match piece {
                ReadPiece::Data(bytes) => {
                    self.file.write_all_at(bytes, at).on_file("write to", &self.path)?;
                    self.data_bytes += bytes.len() as u64;
                }
                ReadPiece::Zeros(len) => self.write_zeros(at, u64::from(*len))?,
            }
            at += piece.len() as u64;
        }
        Ok(())
    }

    /// Asks the device to zero the range, preferably by discard. Falls back to writing zeros.
    fn write_zeros(&self, offset: u64, len: u64) -> Result<()> {
        let ways = [FallocateFlags::PUNCH_HOLE, FallocateFlags::ZERO_RANGE];
        let make = |way| fallocate(&self.file, way | FallocateFlags::KEEP_SIZE, offset, len);
        if len >= ZEROS_MIN && ways.into_iter().any(|way| make(way).is_ok()) {
            return Ok(());
        }
        let mut at = offset;
        for zeros in zero_pieces(len) {
            self.file.write_all_at(zeros, at).on_file("write to", &self.path)?;
            at += zeros.len() as u64;
        }
        Ok(())
    }
}

impl Sink for DeviceSink {
    fn put(&mut self, offset: u64, data: &ReadData) -> Result<()> {
        if offset > 0 {
            return self.write(offset, data);
        }
        self.head = Some(data.clone());
        self.write_zeros(0, data.len() as u64)?;
        self.sync()
    }

    fn zeros(&mut self, offset: u64, len: u64) -> Result<()> {
        self.write_zeros(offset, len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::copy_out::copy_out;
    use bytes::Bytes;
    use ogee_cli_support::progress::Progress;
    use ogee_client::{BlockDevice, MemoryDevice};

    const SIZE: usize = (4 << 20) + 4096;

    /// A file stands in for the device; `testing/process/tests/ogee/export.rs` uses a real one.
    #[tokio::test]
    async fn old_content_never_shows_and_the_first_block_comes_last() {
        let device = MemoryDevice::new(SIZE);
        device.write(0, Bytes::from(vec![1; 4096])).await.expect("written");
        device.write(3 << 20, Bytes::from(vec![2; 4096])).await.expect("written");
        let len = u32::try_from(SIZE).expect("fits");
        let bytes = device.read(0, len).await.expect("read").to_vec();
        let dir = tempfile::tempdir_in("/var/tmp").expect("a folder");
        let path = dir.path().join("disk");
        std::fs::write(&path, vec![9; SIZE + 4096]).expect("written");
        let refused = open_device(&path, SIZE as u64 + 4097).expect_err("too small");
        assert_eq!(refused.kind(), ErrorKind::NoSpace);
        let sink = DeviceSink::new(open_device(&path, SIZE as u64).expect("opened"), &path);
        let quiet = Progress::new("test", 0, true);
        let mut sink = copy_out(&device, sink, &quiet).await.expect("copied");
        let read = std::fs::read(&path).expect("read");
        assert!(read[..1 << 20] == vec![0; 1 << 20], "not yet a disk");
        sink.zeros(1 << 20, 1 << 20).expect("written");
        sink.finish().expect("finished");
        let read = std::fs::read(&path).expect("read");
        assert!(read[..SIZE] == bytes && read[SIZE..] == [9; 4096], "what is behind is left alone");
    }
}
