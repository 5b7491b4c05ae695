//! File format for a copy of the metadata. `ogee admin mds backup` writes one, and every
//! chunkserver keeps one.
//!
//! | bytes | field |
//! | --: | --- |
//! | 8 | magic `OGEEMDC`, version 1 |
//! | 16 | cluster |
//! | 8, 16, 8 | version: lead, its tag, revision |
//! | 8 | when it was taken, milliseconds since 1970 |
//! | 4 | number of pages |
//! | 4 + n each | length of a page, page |
//! | 4 | CRC32C of everything before |
//!
//! Integers are little-endian. Only the MDS interprets the pages. Invariant: a copy that decodes is
//! complete.

use crate::mds::MetadataVersion;
use bytes::Bytes;
use ogee_common::checksum::crc32c;

const MAGIC: [u8; 8] = *b"OGEEMDC\x01";
/// Bytes before the first page.
const HEADER_BYTES: usize = 8 + 16 + 8 + 16 + 8 + 8 + 4;

/// A point-in-time copy of the metadata.
#[derive(Debug, Clone, PartialEq)]
pub struct MetadataCopy {
    /// The cluster's identity.
    pub cluster: [u8; 16],
    /// Identifies the state of the metadata that was copied.
    pub version: MetadataVersion,
    /// Milliseconds since 1970.
    pub taken_unix_ms: u64,
    /// Rows, as the MDS encodes them.
    pub pages: Vec<Bytes>,
}

/// Why a file is not a valid copy of the metadata.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MetadataCopyError {
    /// Another kind of file, or of a newer version.
    #[error("not a copy of Ogee's metadata, or one of a newer build")]
    Foreign,
    /// Truncated or corrupt.
    #[error("the copy of the metadata is damaged; use another one, or those of the chunkservers")]
    Damaged,
}

impl MetadataCopy {
    /// The bytes of the file.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(
            HEADER_BYTES + self.pages.iter().map(|p| p.len() + 4).sum::<usize>() + 4,
        );
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&self.cluster);
        out.extend_from_slice(&self.version.lead.to_le_bytes());
        let mut tag = [0; 16];
        let len = self.version.tag.len().min(16);
        tag[..len].copy_from_slice(&self.version.tag[..len]);
        out.extend_from_slice(&tag);
        out.extend_from_slice(&self.version.revision.to_le_bytes());
        out.extend_from_slice(&self.taken_unix_ms.to_le_bytes());
        let count = |n: usize| u32::try_from(n).expect("pages have megabytes and are few");
        out.extend_from_slice(&count(self.pages.len()).to_le_bytes());
        for page in &self.pages {
            out.extend_from_slice(&count(page.len()).to_le_bytes());
            out.extend_from_slice(page);
        }
        let crc = crc32c(&out);
        out.extend_from_slice(&crc.to_le_bytes());
        out
    }

    /// Reads a whole file.
    pub fn decode(bytes: &Bytes) -> Result<Self, MetadataCopyError> {
        use MetadataCopyError::Damaged;
        let mut copy = Self::decode_header(bytes)?;
        let (body, crc) = bytes.split_last_chunk::<4>().ok_or(Damaged)?;
        if crc32c(body) != u32::from_le_bytes(*crc) {
            return Err(Damaged);
        }
        let mut at = HEADER_BYTES;
        while at < body.len() {
            let len = body[at..]
                .first_chunk::<4>()
                .map(|len| u32::from_le_bytes(*len) as usize)
                .ok_or(Damaged)?;
            let end = (at + 4).checked_add(len).filter(|end| *end <= body.len()).ok_or(Damaged)?;
            copy.pages.push(bytes.slice(at + 4..end));
            at = end;
        }
        Ok(copy)
    }

    /// Reads the beginning of a file: everything but the pages.
    pub fn decode_header(bytes: &[u8]) -> Result<Self, MetadataCopyError> {
        use MetadataCopyError::{Damaged, Foreign};
        let rest = bytes.strip_prefix(&MAGIC).ok_or(Foreign)?;
        let (cluster, rest) = rest.split_first_chunk::<16>().ok_or(Damaged)?;
        let (lead, rest) = rest.split_first_chunk::<8>().ok_or(Damaged)?;
        let (tag, rest) = rest.split_first_chunk::<16>().ok_or(Damaged)?;
        let (revision, rest) = rest.split_first_chunk::<8>().ok_or(Damaged)?;
        let (taken, _) = rest.split_first_chunk::<8>().ok_or(Damaged)?;
        let version = MetadataVersion {
            lead: u64::from_le_bytes(*lead),
            tag: Bytes::copy_from_slice(tag),
            revision: u64::from_le_bytes(*revision),
        };
        Ok(Self {
            cluster: *cluster,
            version,
            taken_unix_ms: u64::from_le_bytes(*taken),
            pages: vec![],
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn copy() -> MetadataCopy {
        let version = MetadataVersion { lead: 3, tag: Bytes::from_static(&[7; 16]), revision: 500 };
        let pages = vec![Bytes::from_static(b"one"), Bytes::new(), Bytes::from_static(b"three")];
        MetadataCopy { cluster: [1; 16], version, taken_unix_ms: 9, pages }
    }

    #[test]
    fn copies_come_back_whole_or_not_at_all() {
        let bytes = Bytes::from(copy().encode());
        assert_eq!(MetadataCopy::decode(&bytes), Ok(copy()));
        for cut in 0..bytes.len() {
            assert!(MetadataCopy::decode(&bytes.slice(..cut)).is_err(), "{cut} bytes");
        }
        for at in 0..bytes.len() {
            let mut changed = bytes.to_vec();
            changed[at] ^= 1;
            assert!(MetadataCopy::decode(&changed.into()).is_err(), "byte {at}");
        }
    }
}
