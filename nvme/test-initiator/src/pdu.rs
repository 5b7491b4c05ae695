//! The protocol data units of NVMe/TCP (NVMe/TCP Transport Specification 1.0, section 3.6).

use crate::{Command, Result, narrow, put, require, u32_at};
use bytes::Bytes;
use ogee_common::checksum::crc32c;
use tokio::io::{AsyncRead, AsyncReadExt};

/// The type of ICReq.
pub const IC_REQUEST: u8 = 0;
/// The type of ICResp.
pub const IC_RESPONSE: u8 = 1;
/// The type of H2CTermReq.
pub const H2C_TERMINATE: u8 = 2;
/// The type of C2HTermReq.
pub const C2H_TERMINATE: u8 = 3;
/// The type of CapsuleCmd.
pub const COMMAND: u8 = 4;
/// The type of CapsuleResp.
pub const RESPONSE: u8 = 5;
/// The type of H2CData.
pub const H2C_DATA: u8 = 6;
/// The type of C2HData.
pub const C2H_DATA: u8 = 7;
/// The type of R2T.
pub const R2T: u8 = 9;

const HEADER_DIGEST: u8 = 1;
const DATA_DIGEST: u8 = 2;
/// The flag of the last data PDU of a transfer.
pub const LAST: u8 = 4;
/// The flag of a C2HData that also completes its command.
pub const SUCCESS: u8 = 8;

const COMMON_BYTES: usize = 8;
const PDU_BYTES_MAX: usize = 64 << 20;

/// Which parts of a PDU have a CRC32C.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Digests {
    /// The header.
    pub header: bool,
    /// The data.
    pub data: bool,
}

impl Digests {
    /// Neither.
    pub const NONE: Self = Self { header: false, data: false };
    /// Both.
    pub const BOTH: Self = Self { header: true, data: true };

    pub(crate) fn bits(self) -> u8 {
        u8::from(self.header) * HEADER_DIGEST + u8::from(self.data) * DATA_DIGEST
    }
}

/// A PDU without its lengths and digests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pdu {
    /// The PDU type.
    pub kind: u8,
    /// The flags. [`Pdu::encode`] adds those of the digests.
    pub flags: u8,
    /// The header, without the 8 bytes that all PDUs have in common.
    pub header: Vec<u8>,
    /// The data.
    pub data: Bytes,
}

impl Pdu {
    /// The first PDU of a connection.
    pub fn ic_request(digests: Digests) -> Self {
        let mut header = vec![0; 120];
        header[3] = digests.bits();
        Self { kind: IC_REQUEST, flags: 0, header, data: Bytes::new() }
    }

    /// A command, with its data if `is_inline`. It gets a data pointer, unless it has one.
    pub fn capsule(command: &Command, cid: u16, is_inline: bool) -> Self {
        let data = if is_inline { command.data.clone() } else { Bytes::new() };
        let mut header = command.sqe.to_vec();
        put(&mut header, 2, &cid.to_le_bytes());
        if header[24..40] == [0; 16] {
            put(&mut header, 32, &command.read_bytes.max(narrow(command.data.len())).to_le_bytes());
            // A transport data block, or a data block at an offset in the capsule.
            header[39] = if data.is_empty() { 0x5a } else { 0x01 };
        }
        Self { kind: COMMAND, flags: 0, header, data }
    }

    /// Data for the R2T with this tag. The offset is in bytes of the command's data.
    pub fn h2c_data(cid: u16, tag: u16, offset: u32, data: Bytes, is_last: bool) -> Self {
        let words = [u32::from(cid) | u32::from(tag) << 16, offset, narrow(data.len()), 0];
        let header = words.map(u32::to_le_bytes).concat();
        Self { kind: H2C_DATA, flags: if is_last { LAST } else { 0 }, header, data }
    }

    /// Those of a connection's digests that this PDU must carry.
    fn own_digests(&self, agreed: Digests) -> Digests {
        let has_any = self.kind >= COMMAND;
        let has_data = has_any && !self.data.is_empty();
        Digests { header: agreed.header && has_any, data: agreed.data && has_data }
    }

    pub(crate) fn has_digests(&self, agreed: Digests) -> bool {
        self.flags & Digests::BOTH.bits() == self.own_digests(agreed).bits()
    }

    /// The bytes on a connection with these digests.
    pub fn encode(&self, digests: Digests) -> Vec<u8> {
        let digests = self.own_digests(digests);
        let header_bytes = COMMON_BYTES + self.header.len();
        let data_at = header_bytes + 4 * usize::from(digests.header);
        let total = data_at + self.data.len() + 4 * usize::from(digests.data);
        let offset = if self.data.is_empty() || self.kind < COMMAND { 0 } else { narrow(data_at) };
        let mut out = Vec::with_capacity(total);
        out.extend([self.kind, self.flags | digests.bits(), narrow(header_bytes), offset]);
        out.extend(u32::to_le_bytes(narrow(total)));
        out.extend_from_slice(&self.header);
        if digests.header {
            out.extend(crc32c(&out).to_le_bytes());
        }
        out.extend_from_slice(&self.data);
        if digests.data {
            out.extend(crc32c(&self.data).to_le_bytes());
        }
        out
    }

    /// Reads a PDU of the target, and checks its lengths and the digests that it carries.
    pub async fn read(stream: &mut (impl AsyncRead + Unpin)) -> Result<Self> {
        let mut common = [0; COMMON_BYTES];
        stream.read_exact(&mut common).await?;
        let [kind, flags, header_bytes, offset, ..] = common;
        let header_bytes = usize::from(header_bytes);
        let total = u32_at(&common, 4) as usize;
        let digest_bytes = |flag| if flags & flag == 0 { 0 } else { 4 };
        let data_at = header_bytes + digest_bytes(HEADER_DIGEST);
        let data_end = total.saturating_sub(digest_bytes(DATA_DIGEST));
        require(header_bytes == if kind == IC_RESPONSE { 128 } else { 24 }, "a wrong HLEN")?;
        require((data_at..PDU_BYTES_MAX).contains(&data_end), "a wrong PLEN")?;
        require(usize::from(offset) == if kind == C2H_DATA { data_at } else { 0 }, "a wrong PDO")?;
        let mut all = vec![0; total];
        put(&mut all, 0, &common);
        stream.read_exact(&mut all[COMMON_BYTES..]).await?;
        for (flag, part) in [(HEADER_DIGEST, 0..header_bytes), (DATA_DIGEST, data_at..data_end)] {
            let is_right = flags & flag == 0 || u32_at(&all, part.end) == crc32c(&all[part]);
            require(is_right, "a wrong digest")?;
        }
        let header = all[COMMON_BYTES..header_bytes].to_vec();
        Ok(Self { kind, flags, header, data: Bytes::from(all).slice(data_at..data_end) })
    }
}
