//! Writes the diff between two snapshots in `rbd export-diff` format (`rbd_diff.rs`).

use crate::Result;
use crate::copy_out::Sink;
use crate::error::CliError;
use crate::rbd_diff::{DiffHeader, DiffRange, write_end, write_header, write_range};
use ogee_client::{ReadData, ReadPiece};
use std::fs::File;
use std::io::{self, BufWriter, Write};

#[derive(Debug)]
pub(crate) struct DiffSink {
    out: BufWriter<File>,
    /// For messages.
    name: String,
    data_bytes: u64,
}

impl DiffSink {
    /// Writes the header.
    pub(crate) fn new(file: File, name: String, header: &DiffHeader) -> Result<Self> {
        let mut sink = Self { out: BufWriter::new(file), name, data_bytes: 0 };
        write_header(&mut sink.out, header).map_err(|e| sink.failed(e))?;
        Ok(sink)
    }

    /// Writes the end record, syncs, and returns the number of data bytes in the diff.
    pub(crate) fn finish(mut self) -> Result<u64> {
        write_end(&mut self.out).and_then(|()| self.out.flush()).map_err(|e| self.failed(e))?;
        super::stream_sink::sync_if_stored(self.out.get_ref()).map_err(|e| self.failed(e))?;
        Ok(self.data_bytes)
    }

    fn failed(&self, error: io::Error) -> CliError {
        super::stream_sink::failed(&self.name, error)
    }
}

impl Sink for DiffSink {
    fn put(&mut self, mut offset: u64, data: &ReadData) -> Result<()> {
        for piece in &data.pieces {
            let len = piece.len() as u64;
            match piece {
                ReadPiece::Data(bytes) => {
                    let head = write_range(&mut self.out, DiffRange::Data { offset, len });
                    head.and_then(|()| self.out.write_all(bytes)).map_err(|e| self.failed(e))?;
                    self.data_bytes += len;
                }
                ReadPiece::Zeros(_) => self.zeros(offset, len)?,
            }
            offset += len;
        }
        Ok(())
    }

    fn zeros(&mut self, offset: u64, len: u64) -> Result<()> {
        write_range(&mut self.out, DiffRange::Zeros { offset, len }).map_err(|e| self.failed(e))
    }
}
