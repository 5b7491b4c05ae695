//! Little-endian reading with bounds checks. Pure; never panics, never allocates by an unchecked
//! length.

use bytes::BufMut;
use ogee_common::limits::PAGES_PER_ROW;

/// Bytes of the page bitmap of one row.
pub(super) const PAGE_SET_BYTES: usize = PAGES_PER_ROW as usize / 8;

pub(super) type Result<T> = std::result::Result<T, DecodeError>;

/// Why a message could not be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// Fewer bytes than the fields need.
    #[error("message truncated while reading {0}")]
    Short(&'static str),
    /// More bytes than the fields need.
    #[error("{0} extra bytes at the end of the message")]
    Trailing(usize),
    /// A field has a value that is not allowed.
    #[error("field {0} is out of range")]
    OutOfRange(&'static str),
    /// Not the start of a frame.
    #[error("bad magic: not an Ogee data connection")]
    Magic,
    /// A protocol version that this build does not speak.
    #[error("protocol version {0} is not supported")]
    Version(u8),
    /// An operation that this build does not know.
    #[error("unknown operation {0:#04x}")]
    Opcode(u8),
    /// A checksum does not match.
    #[error("checksum of {0} does not match")]
    Checksum(&'static str),
}

/// A cursor over received bytes.
pub(super) struct Reader<'a>(pub(super) &'a [u8]);

impl<'a> Reader<'a> {
    pub(super) fn take(&mut self, n: usize, field: &'static str) -> Result<&'a [u8]> {
        let (now, rest) = self.0.split_at_checked(n).ok_or(DecodeError::Short(field))?;
        self.0 = rest;
        Ok(now)
    }

    pub(super) fn array<const N: usize>(&mut self, field: &'static str) -> Result<[u8; N]> {
        self.take(N, field)?.try_into().map_err(|_| DecodeError::Short(field))
    }

    pub(super) fn u8(&mut self, field: &'static str) -> Result<u8> {
        Ok(self.array::<1>(field)?[0])
    }

    pub(super) fn u16(&mut self, field: &'static str) -> Result<u16> {
        Ok(u16::from_le_bytes(self.array(field)?))
    }

    pub(super) fn u32(&mut self, field: &'static str) -> Result<u32> {
        Ok(u32::from_le_bytes(self.array(field)?))
    }

    pub(super) fn u32s(&mut self, count: usize, field: &'static str) -> Result<Vec<u32>> {
        let (words, _) = self.take(count.saturating_mul(4), field)?.as_chunks();
        Ok(words.iter().copied().map(u32::from_le_bytes).collect())
    }

    pub(super) fn u64(&mut self, field: &'static str) -> Result<u64> {
        Ok(u64::from_le_bytes(self.array(field)?))
    }

    pub(super) fn finish(self) -> Result<()> {
        if self.0.is_empty() { Ok(()) } else { Err(DecodeError::Trailing(self.0.len())) }
    }
}

/// Decodes a message that must fill `bytes`.
pub(super) fn whole<T>(bytes: &[u8], take: impl FnOnce(&mut Reader<'_>) -> Result<T>) -> Result<T> {
    let mut r = Reader(bytes);
    let message = take(&mut r)?;
    r.finish().map(|()| message)
}

/// Rejects a message whose `field` is out of range.
pub(super) fn reject_if(is_bad: bool, field: &'static str) -> Result<()> {
    if is_bad { Err(DecodeError::OutOfRange(field)) } else { Ok(()) }
}

/// Appends a count as `u16`; callers keep lists below 65,536 by the limits.
pub(super) fn put_count(out: &mut impl BufMut, n: usize) {
    out.put_u16_le(u16::try_from(n).expect("lists on the wire are bounded far below 65,536"));
}
