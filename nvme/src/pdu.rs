//! The PDUs of NVMe/TCP (NVMe TCP Transport Specification 1.0, section 3.6). No IO.
//!
//! ```text
//! type (1) | flags (1) | HLEN (1) | PDO (1) | PLEN (4) | rest of the header, up to HLEN
//!          | header digest (4) | padding, up to PDO | data | data digest (4), up to PLEN
//! ```
//!
//! Invariants: the decoder allocates nothing. It asks for a PDU's data only when it has checked the
//! whole header, and never for more than [`Framing`] allows.

use crate::limits::{ADMIN_CAPSULE_DATA_BYTES_MAX, TRANSFER_BYTES_MAX};
use crate::wire::{Sqe, Status, field};
use bytes::BufMut;
use ogee_client::{ReadData, SendQueue};
use ogee_common::checksum::{crc32c, crc32c_append};
use std::ops::Range;

const IC_REQUEST: u8 = 0;
const IC_RESPONSE: u8 = 1;
const H2C_TERMINATE: u8 = 2;
const C2H_TERMINATE: u8 = 3;
const COMMAND: u8 = 4;
const RESPONSE: u8 = 5;
const H2C_DATA: u8 = 6;
const C2H_DATA: u8 = 7;
const READY_TO_TRANSFER: u8 = 9;

const HAS_HEADER_DIGEST: u8 = 1;
const HAS_DATA_DIGEST: u8 = 2;
const IS_LAST: u8 = 4;

const COMMON_HEADER_BYTES: usize = 8;
const IC_BYTES: u8 = 128;
const COMMAND_HEADER_BYTES: u8 = 72;
/// The header length of all PDU types that have no constant of their own above.
const SHORT_HEADER_BYTES: u8 = 24;
const DIGEST_BYTES: u8 = 4;

/// A fatal transport error. The target sends it in a C2HTermReq, and closes the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PduError {
    /// The field at this byte offset is wrong.
    #[error("a PDU header has an invalid field at byte {0}")]
    InvalidField(u32),
    /// The PDU is not allowed at this point.
    #[error("a PDU came out of sequence")]
    Sequence,
    /// The header digest that the host sent, given here, does not match the header.
    #[error("a PDU header does not match its digest")]
    HeaderDigest(u32),
    /// The data is not the next part of what an R2T asked for.
    #[error("data lies outside the range that was asked for")]
    OutOfRange,
    /// The PDU has too much data.
    #[error("a PDU has more data than was agreed")]
    LimitExceeded,
    /// The field at this byte offset asks for something that the target lacks.
    #[error("a PDU header has an unsupported parameter at byte {0}")]
    Unsupported(u32),
}

/// What both ends of a connection have agreed on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Framing {
    /// Whether each header is followed by its CRC32C.
    pub header_digest: bool,
    /// Whether data is followed by its CRC32C.
    pub data_digest: bool,
    /// Data for the host starts at a multiple of this many bytes, from 4 to 128.
    pub alignment: u8,
    /// Data bytes in a command's capsule.
    pub capsule_bytes_max: u32,
    /// Data bytes in an H2CData PDU. 0 if none is expected.
    pub h2c_bytes_max: u32,
}

/// The header of an H2CData PDU.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DataHeader {
    /// The command that the data belongs to.
    pub cid: u16,
    /// The tag of the R2T that asked for it.
    pub tag: u16,
    /// Byte offset within the command's data.
    pub offset: u32,
    /// Whether it completes the R2T.
    pub is_last: bool,
}

impl DataHeader {
    /// Checks that `len` bytes continue a transfer of `total`, of which `received` have come.
    pub(crate) fn check(self, len: usize, received: usize, total: usize) -> Result<(), PduError> {
        require(self.tag == self.cid, PduError::InvalidField(10))?;
        require(self.offset as usize == received && received + len <= total, PduError::OutOfRange)?;
        require(self.is_last == (received + len == total), PduError::InvalidField(1))
    }
}

/// The header of a PDU from a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Header {
    /// ICReq, the first PDU of a connection.
    Initialize(Framing),
    /// CapsuleCmd.
    Command(Sqe),
    /// H2CData.
    Data(DataHeader),
    /// H2CTermReq, with its fatal error status. Nothing after its header is decoded.
    Terminate(u16),
}

/// What [`decode`] finds at the start of its input.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decoded {
    /// The input must grow to this many bytes.
    Incomplete(usize),
    /// A whole PDU.
    Pdu {
        /// Its header.
        header: Header,
        /// Where its data lies in the input.
        data: Range<usize>,
        /// The data does not match its digest. That fails only its command.
        is_damaged: bool,
        /// Bytes of the PDU.
        len: usize,
    },
}

fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes(field(bytes, at))
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(field(bytes, at))
}

pub(crate) const fn require(condition: bool, error: PduError) -> Result<(), PduError> {
    if condition { Ok(()) } else { Err(error) }
}

/// Decodes the first PDU of `input`. `framing` is `None` until the ICReq has come.
pub fn decode(input: &[u8], framing: Option<&Framing>) -> Result<Decoded, PduError> {
    let Some(&[kind, _, claimed_bytes, ..]) = input.first_chunk::<COMMON_HEADER_BYTES>() else {
        return Ok(Decoded::Incomplete(COMMON_HEADER_BYTES));
    };
    let (header_bytes, framing) = match (kind, framing) {
        (IC_REQUEST, None) => (IC_BYTES, None),
        (H2C_TERMINATE, _) => (SHORT_HEADER_BYTES, None),
        (COMMAND, Some(_)) => (COMMAND_HEADER_BYTES, framing),
        (H2C_DATA, Some(agreed)) if agreed.h2c_bytes_max > 0 => (SHORT_HEADER_BYTES, framing),
        (IC_REQUEST | COMMAND | H2C_DATA, _) => return Err(PduError::Sequence),
        _ => return Err(PduError::InvalidField(0)),
    };
    require(claimed_bytes == header_bytes, PduError::InvalidField(2))?;
    let len = usize::from(header_bytes);
    let header = match framing {
        Some(framing) => return decode_with_data(input, len, framing),
        None if kind == IC_REQUEST && u32_at(input, 4) as usize != len => {
            return Err(PduError::InvalidField(4));
        }
        None if input.len() < len => return Ok(Decoded::Incomplete(len)),
        None if kind == IC_REQUEST => Header::Initialize(requested_framing(input)?),
        None => Header::Terminate(u16_at(input, 8)),
    };
    Ok(Decoded::Pdu { header, data: len..len, is_damaged: false, len })
}

fn requested_framing(request: &[u8]) -> Result<Framing, PduError> {
    require(u16_at(request, 8) == 0, PduError::Unsupported(8))?;
    require(request[10] < 32, PduError::InvalidField(10))?;
    Ok(Framing {
        header_digest: request[11] & HAS_HEADER_DIGEST != 0,
        data_digest: request[11] & HAS_DATA_DIGEST != 0,
        alignment: 4 * (request[10] + 1),
        capsule_bytes_max: ADMIN_CAPSULE_DATA_BYTES_MAX,
        h2c_bytes_max: 0,
    })
}

/// Decodes a CapsuleCmd or an H2CData.
fn decode_with_data(
    input: &[u8],
    header_bytes: usize,
    framing: &Framing,
) -> Result<Decoded, PduError> {
    let [kind, flags, _, data_offset] = field(input, 0);
    let len = u32_at(input, 4) as usize;
    let header_end = header_bytes + usize::from(digest_bytes(framing.header_digest));
    require((flags & HAS_HEADER_DIGEST != 0) == framing.header_digest, PduError::InvalidField(1))?;
    require(len >= header_end, PduError::InvalidField(4))?;
    if input.len() < header_end {
        return Ok(Decoded::Incomplete(header_end));
    }
    if framing.header_digest {
        let digest = u32_at(input, header_bytes);
        require(digest == crc32c(&input[..header_bytes]), PduError::HeaderDigest(digest))?;
    }
    let mut data = len..len;
    if len > header_end {
        data = usize::from(data_offset)..len - usize::from(digest_bytes(framing.data_digest));
        require((flags & HAS_DATA_DIGEST != 0) == framing.data_digest, PduError::InvalidField(1))?;
        require(header_end <= data.start && !data.is_empty(), PduError::InvalidField(3))?;
    }
    let header = if kind == COMMAND {
        require(data.len() <= framing.capsule_bytes_max as usize, PduError::LimitExceeded)?;
        Header::Command(Sqe(field(input, COMMON_HEADER_BYTES)))
    } else {
        require(data.len() <= framing.h2c_bytes_max as usize, PduError::LimitExceeded)?;
        let claimed_bytes = u32_at(input, 16) as usize;
        require(claimed_bytes > 0 && claimed_bytes == data.len(), PduError::InvalidField(16))?;
        Header::Data(DataHeader {
            cid: u16_at(input, 8),
            tag: u16_at(input, 10),
            offset: u32_at(input, 12),
            is_last: flags & IS_LAST != 0,
        })
    };
    if input.len() < len {
        return Ok(Decoded::Incomplete(len));
    }
    let is_damaged = data.end < len && u32_at(input, data.end) != crc32c(&input[data.clone()]);
    Ok(Decoded::Pdu { header, data, is_damaged, len })
}

const fn digest_bytes(is_on: bool) -> u8 {
    if is_on { DIGEST_BYTES } else { 0 }
}

/// As much of the first header in `input` as a C2HTermReq should quote.
pub(crate) fn header_of(input: &[u8]) -> &[u8] {
    let claimed_bytes = usize::from(input.get(2).copied().unwrap_or(0));
    &input[..claimed_bytes.clamp(COMMON_HEADER_BYTES, IC_BYTES.into()).min(input.len())]
}

/// Queues a C2HTermReq, which never has digests. `culprit` comes from [`header_of`].
pub(crate) fn put_termination(output: &mut SendQueue, error: PduError, culprit: &[u8]) {
    let (status, information) = match error {
        PduError::InvalidField(at) => (1, at),
        PduError::Sequence => (2, 0),
        PduError::HeaderDigest(digest) => (3, digest),
        PduError::OutOfRange => (4, 0),
        PduError::LimitExceeded => (5, 0),
        PduError::Unsupported(at) => (6, at),
    };
    let pdu = output.heads();
    pdu.put_slice(&[C2H_TERMINATE, 0, SHORT_HEADER_BYTES, 0]);
    pdu.put_uint_le(u64::from(SHORT_HEADER_BYTES) + culprit.len() as u64, 4);
    pdu.put_u16_le(status);
    pdu.put_u32_le(information);
    pdu.put_bytes(0, 10);
    pdu.put_slice(culprit);
}

/// A completion queue entry.
pub(crate) struct Cqe {
    pub(crate) result: u64,
    pub(crate) queue_head: u16,
    pub(crate) queue_id: u16,
    pub(crate) cid: u16,
    pub(crate) status: Status,
}

impl Framing {
    /// Queues an ICResp that grants the digests, and asks for no alignment.
    pub(crate) fn put_agreement(&self, output: &mut SendQueue) {
        let pdu = output.heads();
        pdu.put_slice(&[IC_RESPONSE, 0, IC_BYTES, 0]);
        pdu.put_u32_le(IC_BYTES.into());
        pdu.put_slice(&[0, 0, 0, self.digest_flags()]);
        pdu.put_u32_le(TRANSFER_BYTES_MAX);
        pdu.put_bytes(0, usize::from(IC_BYTES) - 16);
    }

    pub(crate) fn put_completion(&self, output: &mut SendQueue, cqe: &Cqe) {
        let mut fields = [0; 16];
        let mut rest = &mut fields[..];
        rest.put_u64_le(cqe.result);
        rest.put_u16_le(cqe.queue_head);
        rest.put_u16_le(cqe.queue_id);
        rest.put_u16_le(cqe.cid);
        rest.put_u16_le(cqe.status.0 << 1);
        self.put_header(output, RESPONSE, &fields, 0);
    }

    /// Queues an R2T for all `len` bytes of a command. Its tag is the command's id.
    pub(crate) fn put_data_request(&self, output: &mut SendQueue, cid: u16, len: u32) {
        self.put_header(output, READY_TO_TRANSFER, &transfer_fields(cid, cid, len), 0);
    }

    /// Queues all the data of a command, which must have some, as one C2HData.
    pub(crate) fn put_data(&self, output: &mut SendQueue, cid: u16, data: ReadData) {
        let len = u32::try_from(data.len()).expect("at most TRANSFER_BYTES_MAX");
        self.put_header(output, C2H_DATA, &transfer_fields(cid, 0, len), len);
        let mut digest = self.data_digest.then_some(0);
        for piece in data.pieces {
            output.push(piece, |bytes| digest = digest.map(|crc| crc32c_append(crc, bytes)));
        }
        if let Some(digest) = digest {
            output.heads().put_u32_le(digest);
        }
    }

    fn digest_flags(&self) -> u8 {
        (u8::from(self.header_digest) * HAS_HEADER_DIGEST)
            | (u8::from(self.data_digest) * HAS_DATA_DIGEST)
    }

    /// Queues a PDU up to its data.
    fn put_header(&self, output: &mut SendQueue, kind: u8, fields: &[u8; 16], data_bytes: u32) {
        let header_end = SHORT_HEADER_BYTES + digest_bytes(self.header_digest);
        let mut flags = self.digest_flags() & HAS_HEADER_DIGEST;
        let mut data_offset = 0;
        let mut len = u32::from(header_end);
        if data_bytes > 0 {
            flags = self.digest_flags() | IS_LAST;
            data_offset = header_end.next_multiple_of(self.alignment);
            len = u32::from(data_offset + digest_bytes(self.data_digest)) + data_bytes;
        }
        let pdu = output.heads();
        let start = pdu.len();
        pdu.put_slice(&[kind, flags, SHORT_HEADER_BYTES, data_offset]);
        pdu.put_u32_le(len);
        pdu.put_slice(fields);
        if self.header_digest {
            let digest = crc32c(&pdu[start..]);
            pdu.put_u32_le(digest);
        }
        pdu.put_bytes(0, data_offset.saturating_sub(header_end).into());
    }
}

/// What follows the common header in an R2T or C2HData that begins at offset 0.
fn transfer_fields(cid: u16, tag: u16, len: u32) -> [u8; 16] {
    let mut fields = [0; 16];
    fields[..2].copy_from_slice(&cid.to_le_bytes());
    fields[2..4].copy_from_slice(&tag.to_le_bytes());
    fields[8..12].copy_from_slice(&len.to_le_bytes());
    fields
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_client::ReadPiece;

    #[test]
    fn data_is_aligned_as_the_host_asks_and_its_digest_covers_holes() {
        let data = [&[0; 70_000][..], b"data"].concat();
        for (hpda, data_offset) in [(0, 28), (1, 32), (2, 36), (31, 128)] {
            let framing = requested_framing(&[0, 0, 0, 0, 0, 0, 0, 0, 0, 0, hpda, 3]).unwrap();
            let pieces = [ReadPiece::Zeros(70_000), ReadPiece::Data("data".into())].into();
            let mut output = SendQueue::default();
            framing.put_data(&mut output, 9, ReadData { pieces });
            let pdu = output.unsent();
            assert_eq!(pdu[..4], [7, 0b111, 24, data_offset]);
            assert_eq!(u32_at(&pdu, 4) as usize, pdu.len());
            assert_eq!(u32_at(&pdu, 24), crc32c(&pdu[..24]));
            assert!(
                pdu[data_offset.into()..] == [&data[..], &crc32c(&data).to_le_bytes()].concat()
            );
        }
    }
}
