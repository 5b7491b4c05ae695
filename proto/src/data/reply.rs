//! Status codes and headers of replies.

use super::codec::{DecodeError, Reader, Result, put_count, reject_if, whole};
use bytes::{BufMut, Bytes, BytesMut};
use ogee_common::id::Term;
use ogee_common::limits::{PAGE_BYTES, REQUEST_BYTES_MAX};

/// The most pages that one read touches.
const READ_PAGES_MAX: usize = (REQUEST_BYTES_MAX / PAGE_BYTES) as usize + 1;

macro_rules! statuses {
    ($($(#[$doc:meta])* $name:ident = $value:literal),+ $(,)?) => {
        /// The outcome of a request.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        #[repr(u16)]
        pub enum Status { $($(#[$doc])* $name = $value),+ }

        impl Status {
            /// The number on the wire.
            pub const fn code(self) -> u16 { self as u16 }

            /// The status with this number; an unknown one is [`Status::Unknown`].
            pub const fn parse(code: u16) -> Self {
                match code { $($value => Self::$name,)+ _ => Self::Unknown }
            }

            /// Every status.
            pub const ALL: &'static [Self] = &[$(Self::$name),+];
        }
    };
}

statuses! {
    /// Done.
    Ok = 0,
    /// This replica does not lead the copyset, or not in the term named. Header: [`Redirect`].
    NotLeader = 1,
    /// No such copyset here.
    UnknownCopyset = 2,
    /// The attach epoch is lower than the fence. Do not retry.
    Fenced = 3,
    /// The seq is lower than the copyset's minimum: a snapshot was made. Refresh and send again.
    /// Header: the minimum seq (8 bytes), and a [`crate::access::SealedExtension`] for it.
    StaleSeq = 4,
    /// The layer is not open here with this epoch; send OpenLayer first.
    LayerNotOpen = 5,
    /// No space for new data.
    NoSpace = 6,
    /// Stored data failed its checksum.
    Corrupt = 7,
    /// Too many requests; try later.
    Overloaded = 8,
    /// The request is malformed. Do not retry. Payload: an error message.
    BadRequest = 9,
    /// The payload does not match its checksums; send again.
    PayloadChecksum = 10,
    /// No common protocol version.
    Version = 11,
    /// The replica is starting, or has no quorum; try later.
    NotReady = 12,
    /// This replica's disk has failed, so it no longer serves requests.
    DiskFailed = 13,
    /// A newer connection of the same session exists; the request was dropped.
    OldGeneration = 14,
    /// The layer was deleted. Do not retry.
    LayerGone = 15,
    /// The sender expected a different cluster or process.
    WrongTarget = 16,
    /// The sender claims a role or a ticket that is not its own. Do not retry.
    Forbidden = 17,
    /// No valid ticket on this connection allows the request. Present one and send again.
    NoTicket = 18,
    /// A code that this build does not know.
    Unknown = 65535,
}

/// Where the leader is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Redirect {
    /// Chunkserver id of the leader; 0 unknown.
    pub leader: u32,
    /// The term this replica is in.
    pub term: Term,
}

impl Redirect {
    /// Encodes the header.
    pub fn encode(&self) -> Bytes {
        let mut b = BytesMut::with_capacity(12);
        b.put_u32_le(self.leader);
        b.put_u64_le(self.term.0);
        b.freeze()
    }

    /// Decodes the header.
    pub fn decode(header: &[u8]) -> Result<Self> {
        whole(header, |r| Ok(Self { leader: r.u32("leader")?, term: Term(r.u64("term")?) }))
    }
}

/// Answer to a Status request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StatusReply {
    /// Where the leader is.
    pub at: Redirect,
    /// Index applied by this replica.
    pub applied: u64,
}

impl StatusReply {
    /// Encodes the header.
    pub fn encode(&self) -> Bytes {
        let mut b = BytesMut::with_capacity(20);
        b.put_slice(&self.at.encode());
        b.put_u64_le(self.applied);
        b.freeze()
    }

    /// Decodes the header.
    pub fn decode(header: &[u8]) -> Result<Self> {
        let (at, rest) = header.split_at_checked(12).ok_or(DecodeError::Short("redirect"))?;
        whole(rest, |r| Ok(Self { at: Redirect::decode(at)?, applied: r.u64("applied")? }))
    }
}

/// Header of a Read reply: one CRC32C per page fragment. An all-zero range may have neither
/// checksums nor payload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadReply {
    /// Fragment checksums in page order; empty: everything reads as zero.
    pub crcs: Vec<u32>,
}

impl ReadReply {
    /// Encodes the header.
    pub fn encode(&self) -> Bytes {
        let mut b = BytesMut::with_capacity(2 + self.crcs.len() * 4);
        put_count(&mut b, self.crcs.len());
        self.crcs.iter().for_each(|c| b.put_u32_le(*c));
        b.freeze()
    }

    /// Decodes the header.
    pub fn decode(header: &[u8]) -> Result<Self> {
        let mut r = Reader(header);
        let count = usize::from(r.u16("count")?);
        reject_if(count > READ_PAGES_MAX, "checksum count")?;
        let crcs = r.u32s(count, "crc")?;
        r.finish()?;
        Ok(Self { crcs })
    }
}

/// The reply to a Read that asked which pages are missing: a normal header, plus those pages.
///
/// A missing page is zeros in the payload, if there is a payload. The client must fill it in from
/// the backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ThinReply {
    /// As in a plain reply.
    pub read: ReadReply,
    /// For each page that the range touches, in order, whether it is missing from every version.
    pub missing: Vec<bool>,
}

impl ThinReply {
    /// Encodes the header.
    pub fn encode(&self) -> Bytes {
        let read = self.read.encode();
        let mut b = BytesMut::with_capacity(read.len() + self.missing.len() / 8 + 3);
        b.put_u16_le(u16::try_from(self.missing.len()).expect("a request touches few pages"));
        for eight in self.missing.chunks(8) {
            let bits = eight.iter().enumerate();
            b.put_u8(bits.fold(0, |byte, (bit, is_missing)| byte | u8::from(*is_missing) << bit));
        }
        b.put_slice(&read);
        b.freeze()
    }

    /// Decodes the header.
    pub fn decode(header: &[u8]) -> Result<Self> {
        let mut r = Reader(header);
        let count = usize::from(r.u16("pages")?);
        reject_if(count > READ_PAGES_MAX, "pages")?;
        let bits = r.take(count.div_ceil(8), "missing pages")?;
        let missing: Vec<bool> =
            (0..count).map(|page| bits[page / 8] >> (page % 8) & 1 == 1).collect();
        let has_stray_bits = bits.last().is_some_and(|last| last >> (count % 8) != 0);
        reject_if(!count.is_multiple_of(8) && has_stray_bits, "missing pages")?;
        Ok(Self { read: ReadReply::decode(r.0)?, missing })
    }
}
