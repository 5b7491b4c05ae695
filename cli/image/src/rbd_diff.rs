//! The snapshot diff format "rbd diff v1" of `rbd export-diff` and `rbd import-diff` (Ceph
//! documentation, doc/dev/rbd-diff).
//!
//! A magic line is followed by records with a one-letter tag: first `f` (start snapshot), `t` (end
//! snapshot) and `s` (disk size), then `w` (data) and `z` (zeros), and finally `e`. Numbers are
//! little-endian. Invariant: a truncated diff is never accepted as complete.

use std::io::{self, Read, Write};

const MAGIC: &[u8; 12] = b"rbd diff v1\n";
/// Limit for a snapshot name; real names in Ogee and Ceph are shorter.
const NAME_BYTES_MAX: u32 = 4096;

/// What a diff says before its first range.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DiffHeader {
    /// The start snapshot, which the receiver must have; `None` for an empty disk.
    pub from: Option<String>,
    /// The end snapshot, which the receiver creates.
    pub to: Option<String>,
    /// Size of the disk at the end.
    pub size_bytes: u64,
}

/// A range that differs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DiffRange {
    /// New data, which follows in the stream.
    Data { offset: u64, len: u64 },
    /// The range now reads as zeros.
    Zeros { offset: u64, len: u64 },
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum DiffError {
    #[error("not a diff in the format \"rbd diff v1\"")]
    NotADiff,
    #[error("it is truncated")]
    CutShort,
    #[error("record {tag:?} is unknown, out of order or outside the disk")]
    BadRecord { tag: char },
    #[error("it cannot be read")]
    Io(#[source] io::Error),
}

impl From<io::Error> for DiffError {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::UnexpectedEof { Self::CutShort } else { Self::Io(error) }
    }
}

pub(crate) fn write_header(out: &mut impl Write, header: &DiffHeader) -> io::Result<()> {
    out.write_all(MAGIC)?;
    for (tag, name) in [(b'f', &header.from), (b't', &header.to)] {
        if let Some(name) = name {
            let len = u32::try_from(name.len()).map_err(io::Error::other)?;
            out.write_all(&[tag])?;
            out.write_all(&len.to_le_bytes())?;
            out.write_all(name.as_bytes())?;
        }
    }
    out.write_all(b"s")?;
    out.write_all(&header.size_bytes.to_le_bytes())
}

/// Writes a range's record header. For a data range, the caller must write the data next.
pub(crate) fn write_range(out: &mut impl Write, range: DiffRange) -> io::Result<()> {
    let (tag, offset, len) = match range {
        DiffRange::Data { offset, len } => (b'w', offset, len),
        DiffRange::Zeros { offset, len } => (b'z', offset, len),
    };
    out.write_all(&[tag])?;
    out.write_all(&offset.to_le_bytes())?;
    out.write_all(&len.to_le_bytes())
}

pub(crate) fn write_end(out: &mut impl Write) -> io::Result<()> {
    out.write_all(b"e")
}

/// Reads a diff sequentially.
#[derive(Debug)]
pub(crate) struct DiffReader<R> {
    file: R,
    size_bytes: u64,
    /// Lookahead: a tag that has been read but not consumed.
    next: Option<u8>,
}

impl<R: Read> DiffReader<R> {
    /// Reads the header.
    pub(crate) fn open(mut file: R) -> Result<(DiffHeader, Self), DiffError> {
        let mut magic = [0; MAGIC.len()];
        match file.read_exact(&mut magic) {
            Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => return Err(DiffError::NotADiff),
            Ok(()) if magic != *MAGIC => return Err(DiffError::NotADiff),
            read => read?,
        }
        let mut header = DiffHeader::default();
        let mut size = None;
        let next = loop {
            match bytes::<1>(&mut file)?[0] {
                b'f' => header.from = Some(name(&mut file, 'f')?),
                b't' => header.to = Some(name(&mut file, 't')?),
                b's' => size = Some(number(&mut file)?),
                other => break other,
            }
        };
        header.size_bytes = size.ok_or(DiffError::BadRecord { tag: char::from(next) })?;
        let reader = Self { file, size_bytes: header.size_bytes, next: Some(next) };
        Ok((header, reader))
    }

    /// The next range, or `None` at the end. The caller must first read the previous range's data.
    pub(crate) fn next(&mut self) -> Result<Option<DiffRange>, DiffError> {
        let tag = match self.next.take() {
            Some(tag) => tag,
            None => bytes::<1>(&mut self.file)?[0],
        };
        if tag == b'e' {
            self.next = Some(tag);
            return Ok(None);
        }
        let bad = || DiffError::BadRecord { tag: char::from(tag) };
        if !b"wz".contains(&tag) {
            return Err(bad());
        }
        let offset = number(&mut self.file)?;
        let len = number(&mut self.file)?;
        if offset.checked_add(len).is_none_or(|end| end > self.size_bytes) {
            return Err(bad());
        }
        Ok(Some(match tag == b'w' {
            true => DiffRange::Data { offset, len },
            false => DiffRange::Zeros { offset, len },
        }))
    }

    /// Reads the next `len` bytes of the current range's data.
    pub(crate) fn data(&mut self, len: usize) -> Result<Vec<u8>, DiffError> {
        let mut data = vec![0; len];
        self.file.read_exact(&mut data)?;
        Ok(data)
    }
}

fn bytes<const N: usize>(file: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    file.read_exact(&mut bytes).map(|()| bytes)
}

fn number(file: &mut impl Read) -> io::Result<u64> {
    bytes(file).map(u64::from_le_bytes)
}

fn name(file: &mut impl Read, tag: char) -> Result<String, DiffError> {
    let len = Some(u32::from_le_bytes(bytes(file)?)).filter(|len| *len <= NAME_BYTES_MAX);
    let mut name = vec![0; len.ok_or(DiffError::BadRecord { tag })? as usize];
    file.read_exact(&mut name)?;
    String::from_utf8(name).map_err(|_| DiffError::BadRecord { tag })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Written by hand from Ceph's documentation.
    fn sample() -> Vec<u8> {
        [
            b"rbd diff v1\n".as_slice(),
            b"f\x02\0\0\0s1",
            b"t\x02\0\0\0s2",
            b"s\0\0\x10\0\0\0\0\0",
            b"w\0\x10\0\0\0\0\0\0\x03\0\0\0\0\0\0\0abc",
            b"z\0\x20\0\0\0\0\0\0\0\x10\0\0\0\0\0\0",
            b"e",
        ]
        .concat()
    }

    type Ranges = Vec<(DiffRange, Vec<u8>)>;

    fn read(bytes: &[u8]) -> Result<(DiffHeader, Ranges), DiffError> {
        let (header, mut reader) = DiffReader::open(bytes)?;
        let mut ranges = vec![];
        while let Some(range) = reader.next()? {
            let data = match range {
                DiffRange::Data { len, .. } => reader.data(usize::try_from(len).expect("fits"))?,
                DiffRange::Zeros { .. } => vec![],
            };
            ranges.push((range, data));
        }
        Ok((header, ranges))
    }

    #[test]
    fn what_is_written_is_what_ceph_documents() {
        let (header, ranges) = read(&sample()).expect("read");
        let [from, to] = ["s1", "s2"].map(|name| Some(name.to_owned()));
        let expected = DiffHeader { from, to, size_bytes: 1 << 20 };
        assert_eq!(header, expected);
        let data = DiffRange::Data { offset: 4096, len: 3 };
        let zeros = DiffRange::Zeros { offset: 8192, len: 4096 };
        assert_eq!(ranges, [(data, b"abc".to_vec()), (zeros, vec![])]);
        let mut out = vec![];
        write_header(&mut out, &header).expect("written");
        write_range(&mut out, data).expect("written");
        out.extend(b"abc");
        write_range(&mut out, zeros).expect("written");
        write_end(&mut out).expect("written");
        assert_eq!(out, sample());
    }

    #[test]
    fn what_is_cut_short_anywhere_is_refused() {
        let sample = sample();
        for len in 0..sample.len() {
            assert!(read(&sample[..len]).is_err(), "{len} bytes of {}", sample.len());
        }
    }

    #[test]
    fn what_makes_no_sense_is_refused() {
        let swapped = |from: &[u8], to: &[u8]| {
            let bytes = sample();
            let at = bytes.windows(from.len()).position(|w| w == from).expect("there");
            read(&[&bytes[..at], to, &bytes[at + from.len()..]].concat())
        };
        assert!(matches!(swapped(b"v1", b"v2"), Err(DiffError::NotADiff)));
        for (from, to, wrong) in [
            (b"t\x02\0\0\0".as_slice(), b"t\x02\0\0\xff".as_slice(), 't'),
            (b"s\0\0\x10", b"s\0\x10\0", 'w'), // now outside the disk
            (b"z\0", b"f\0", 'f'),
            (b"z\0\x20\0", b"z\xff\xff\xff", 'z'),
        ] {
            let error = swapped(from, to).expect_err("refused");
            assert!(matches!(error, DiffError::BadRecord { tag } if tag == wrong), "{error:?}");
        }
    }
}
