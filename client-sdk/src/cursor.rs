//! [`Cursor`]: a volume as a file of fixed size.

use crate::blocking::Volume;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::ops::Range;

/// Reads and writes a volume at any byte. It has no buffer, so each call goes to the cluster.
///
/// It writes a part of a sector by reading that sector first. So nobody else may write to that
/// sector at the same time. At the end of the volume, reads and writes return 0.
#[derive(Debug, Clone)]
pub struct Cursor {
    volume: Volume,
    position: u64,
}

/// The part of the volume that one `read` or `write` call handles at the current position.
enum Step {
    /// This many bytes of whole sectors, which can be read or written directly.
    Sectors(usize),
    /// The bytes `part` of the sector at `offset`. `sector` holds that sector's current content.
    Part { offset: u64, sector: Vec<u8>, part: Range<usize> },
}

impl Cursor {
    pub(crate) const fn new(volume: Volume) -> Self {
        Self { volume, position: 0 }
    }

    fn step(&self, wanted: usize) -> io::Result<Option<Step>> {
        let left = self.volume.size_bytes().saturating_sub(self.position);
        let len = usize::try_from(left).unwrap_or(usize::MAX).min(wanted);
        let sector_bytes = self.volume.sector_bytes() as usize;
        let start = usize::try_from(self.position % sector_bytes as u64).expect("within a sector");
        if len == 0 {
            return Ok(None);
        }
        if start == 0 && len >= sector_bytes {
            return Ok(Some(Step::Sectors(len - len % sector_bytes)));
        }
        let offset = self.position - start as u64;
        let mut sector = vec![0; sector_bytes];
        self.volume.read_at(&mut sector, offset)?;
        Ok(Some(Step::Part { offset, sector, part: start..sector_bytes.min(start + len) }))
    }
}

impl Read for Cursor {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = match self.step(buffer.len())? {
            None => 0,
            Some(Step::Sectors(len)) => {
                self.volume.read_at(&mut buffer[..len], self.position).map(|()| len)?
            }
            Some(Step::Part { sector, part, .. }) => (&sector[part]).read(buffer)?,
        };
        self.position += len as u64;
        Ok(len)
    }
}

impl Write for Cursor {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let len = match self.step(data.len())? {
            None => 0,
            Some(Step::Sectors(len)) => {
                self.volume.write_at(&data[..len], self.position).map(|()| len)?
            }
            Some(Step::Part { offset, mut sector, part }) => {
                let len = (&mut sector[part]).write(data)?;
                self.volume.write_at(&sector, offset).map(|()| len)?
            }
        };
        self.position += len as u64;
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(self.volume.flush()?)
    }
}

impl Seek for Cursor {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = match to {
            SeekFrom::Start(position) => Some(position),
            SeekFrom::End(by) => self.volume.size_bytes().checked_add_signed(by),
            SeekFrom::Current(by) => self.position.checked_add_signed(by),
        };
        let invalid = || {
            io::Error::new(
                io::ErrorKind::InvalidInput,
                "seek to a negative or overflowing position",
            )
        };
        self.position = position.ok_or_else(invalid)?;
        Ok(self.position)
    }
}
