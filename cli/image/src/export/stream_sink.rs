//! Writes a disk to an open file at its current position: a pipe, a redirection or a tape.
//!
//! Writes are sequential, and the file is never truncated, renamed or replaced. If writing starts
//! at the end of a regular file (`ogee image export vm1 - > vm1.raw`), zeros become holes.

use crate::Result;
use crate::copy_out::Sink;
use crate::error::{CliError, ErrorKind};
use crate::sparse::{is_zero, zero_pieces};
use ogee_cli_support::fail;
use ogee_client::{ReadData, ReadPiece};
use rustix::fs::{OFlags, fcntl_getfl};
use std::fs::File;
use std::io::{self, Seek, SeekFrom, Write};
use std::os::unix::fs::FileTypeExt;

#[derive(Debug)]
pub(crate) struct StreamSink {
    file: File,
    /// For messages.
    name: String,
    makes_holes: bool,
    data_bytes: u64,
}

impl StreamSink {
    /// Starts at the file's current position.
    pub(crate) fn new(mut file: File, name: String) -> Result<Self> {
        let asked = file.metadata().and_then(|meta| {
            let appends = fcntl_getfl(&file)?.contains(OFlags::APPEND);
            let ends_here = meta.is_file() && meta.len() <= file.stream_position()?;
            Ok(ends_here && !appends)
        });
        let makes_holes = asked.map_err(|e| failed(&name, e))?;
        Ok(Self { file, name, makes_holes, data_bytes: 0 })
    }

    /// Extends a regular file, and syncs. Returns the number of data bytes written.
    pub(crate) fn finish(mut self) -> Result<u64> {
        self.end().map_err(|e| failed(&self.name, e))?;
        Ok(self.data_bytes)
    }

    fn end(&mut self) -> io::Result<()> {
        if self.makes_holes {
            let end = self.file.stream_position()?;
            self.file.set_len(end)?;
        }
        sync_if_stored(&self.file)
    }

    fn write_zeros(&mut self, len: u64) -> io::Result<()> {
        if self.makes_holes {
            let step = i64::try_from(len).unwrap_or(i64::MAX);
            return self.file.seek(SeekFrom::Current(step)).map(drop);
        }
        zero_pieces(len).try_for_each(|zeros| self.file.write_all(zeros))
    }
}

impl Sink for StreamSink {
    fn put(&mut self, _offset: u64, data: &ReadData) -> Result<()> {
        for piece in &data.pieces {
            let written = match piece {
                ReadPiece::Data(bytes) if !is_zero(bytes) => {
                    self.data_bytes += bytes.len() as u64;
                    self.file.write_all(bytes)
                }
                zeros => self.write_zeros(zeros.len() as u64),
            };
            written.map_err(|e| failed(&self.name, e))?;
        }
        Ok(())
    }

    fn zeros(&mut self, _offset: u64, len: u64) -> Result<()> {
        self.write_zeros(len).map_err(|e| failed(&self.name, e))
    }
}

/// Syncs a regular file or a block device, because their write errors are reported only then.
pub(super) fn sync_if_stored(file: &File) -> io::Result<()> {
    let kind = file.metadata()?.file_type();
    if kind.is_file() || kind.is_block_device() { file.sync_all() } else { Ok(()) }
}

/// Converts a write error on a file or pipe.
pub(super) fn failed(name: &str, error: io::Error) -> CliError {
    let action = format!("write to {name}");
    match error.kind() {
        io::ErrorKind::BrokenPipe => {
            fail::failure(format!("{action}: the reader closed the pipe early"))
        }
        io::ErrorKind::StorageFull => CliError::caused(ErrorKind::NoSpace, action, error),
        _ => CliError::caused(ErrorKind::Failure, action, error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::copy_out::copy_out;
    use bytes::Bytes;
    use ogee_cli_support::progress::Progress;
    use ogee_client::{BlockDevice, MemoryDevice};
    use std::io::Read;
    use std::os::unix::fs::MetadataExt;

    const SIZE: usize = (5 << 20) + 4096;

    async fn device() -> (MemoryDevice, Vec<u8>) {
        let device = MemoryDevice::new(SIZE);
        device.write(4 << 20, Bytes::from(vec![7; 8192])).await.expect("written");
        let len = u32::try_from(SIZE).expect("fits");
        let bytes = device.read(0, len).await.expect("read").to_vec();
        (device, bytes)
    }

    async fn copy(file: File) -> u64 {
        let sink = StreamSink::new(file, "here".to_owned()).expect("started");
        let quiet = Progress::new("test", 0, true);
        let sink = copy_out(&device().await.0, sink, &quiet).await.expect("copied");
        sink.finish().expect("finished")
    }

    #[tokio::test]
    async fn a_file_that_ends_here_gets_holes_and_one_with_old_content_does_not() {
        let dir = tempfile::tempdir_in("/var/tmp").expect("a folder");
        let new = dir.path().join("new");
        let old = dir.path().join("old");
        assert_eq!(copy(File::create(&new).expect("created")).await, 1 << 20);
        let bytes = device().await.1;
        assert!(std::fs::read(&new).expect("read") == bytes);
        assert!(std::fs::metadata(&new).expect("stat").blocks() * 512 < 3 << 20);
        std::fs::write(&old, vec![9; SIZE + 100]).expect("written");
        copy(File::options().write(true).open(&old).expect("opened")).await;
        let read = std::fs::read(&old).expect("read");
        assert!(read[..SIZE] == bytes && read[SIZE..] == [9; 100], "nothing is truncated");
    }

    #[tokio::test]
    async fn a_file_that_is_appended_to_keeps_what_it_has() {
        let dir = tempfile::tempdir_in("/var/tmp").expect("a folder");
        let path = dir.path().join("log");
        std::fs::write(&path, b"head").expect("written");
        copy(File::options().append(true).open(&path).expect("opened")).await;
        let read = std::fs::read(&path).expect("read");
        assert!(read.starts_with(b"head") && read[4..] == device().await.1);
    }

    #[tokio::test]
    async fn a_pipe_gets_every_byte_and_a_reader_that_left_is_an_error() {
        let (mut reader, writer) = io::pipe().expect("a pipe");
        let all = std::thread::spawn(move || {
            let mut all = vec![];
            reader.read_to_end(&mut all).map(|_| all)
        });
        copy(File::from(std::os::fd::OwnedFd::from(writer))).await;
        assert!(all.join().expect("ended").expect("read") == device().await.1);
        let (reader, writer) = io::pipe().expect("a pipe");
        drop(reader);
        let writer = File::from(std::os::fd::OwnedFd::from(writer));
        let sink = StreamSink::new(writer, "here".to_owned()).expect("started");
        let quiet = Progress::new("test", 0, true);
        let error = copy_out(&device().await.0, sink, &quiet).await.expect_err("nobody reads");
        assert_eq!(error.chain(), "write to here: the reader closed the pipe early");
    }
}
