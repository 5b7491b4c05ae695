//! Commands and their completions (NVMe Base Specification 2.0, NVM Command Set 1.0).
//!
//! IO commands go to namespace 1, and count in its logical blocks.

use crate::{Error, HostConfig, Result, narrow, put};
use bytes::Bytes;

const FABRICS: u8 = 0x7f;

/// The status code type in the high byte, and the status code in the low one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Status(pub u16);

impl Status {
    /// Successful Completion.
    pub const SUCCESS: Self = Self(0x000);
    /// Invalid Command Opcode.
    pub const INVALID_OPCODE: Self = Self(0x001);
    /// Invalid Field in Command.
    pub const INVALID_FIELD: Self = Self(0x002);
    /// Internal Error.
    pub const INTERNAL_ERROR: Self = Self(0x006);
    /// Invalid Namespace or Format.
    pub const INVALID_NAMESPACE: Self = Self(0x00b);
    /// Command Sequence Error.
    pub const SEQUENCE_ERROR: Self = Self(0x00c);
    /// Namespace is Write Protected.
    pub const WRITE_PROTECTED: Self = Self(0x020);
    /// LBA Out of Range.
    pub const LBA_OUT_OF_RANGE: Self = Self(0x080);
    /// Capacity Exceeded.
    pub const CAPACITY_EXCEEDED: Self = Self(0x081);
    /// Controller Busy, for Connect.
    pub const CONTROLLER_BUSY: Self = Self(0x181);
    /// Connect Invalid Parameters.
    pub const INVALID_PARAMETERS: Self = Self(0x182);
    /// Connect Invalid Host.
    pub const INVALID_HOST: Self = Self(0x184);
    /// Authentication Required.
    pub const AUTHENTICATION_REQUIRED: Self = Self(0x191);
    /// Asymmetric Access Inaccessible.
    pub const ANA_INACCESSIBLE: Self = Self(0x302);

    /// Whether another path may do better.
    pub fn is_path_error(self) -> bool {
        self.0 >> 8 == 3
    }

    /// Whether the path's ANA state allows no IO.
    pub fn is_ana_error(self) -> bool {
        (0x301..=0x303).contains(&self.0)
    }
}

/// The answer to a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Completion {
    /// The status.
    pub status: Status,
    /// The DNR bit.
    pub do_not_retry: bool,
    /// Dwords 0 and 1.
    pub result: u64,
    /// The data that the target sent.
    pub data: Bytes,
}

impl Completion {
    /// Turns every status but success into [`Error::Refused`].
    pub fn success(self) -> Result<Self> {
        match self.status {
            Status::SUCCESS => Ok(self),
            status => Err(Error::Refused { status, do_not_retry: self.do_not_retry }),
        }
    }
}

/// A command with its data.
#[derive(Debug, Clone)]
#[must_use]
pub struct Command {
    /// The submission queue entry. The queue adds the identifier and the data pointer.
    pub sqe: [u8; 64],
    /// The data for the target.
    pub data: Bytes,
    /// The bytes that the target must send.
    pub read_bytes: u32,
}

impl Command {
    /// A command whose fields are zero.
    pub fn new(opcode: u8) -> Self {
        const USES_SGL: u8 = 0x40;
        Self { sqe: [0; 64], data: Bytes::new(), read_bytes: 0 }.bytes(0, &[opcode, USES_SGL])
    }

    /// A Fabrics command of this type.
    pub fn fabrics(kind: u8) -> Self {
        Self::new(FABRICS).bytes(4, &[kind])
    }

    pub(crate) fn is_fabrics(&self) -> bool {
        self.sqe[0] == FABRICS
    }

    /// Sets bytes of the entry.
    pub fn bytes(mut self, at: usize, value: &[u8]) -> Self {
        put(&mut self.sqe, at, value);
        self
    }

    /// Sets one of the dwords 0 to 15.
    pub fn dword(self, number: usize, value: u32) -> Self {
        self.bytes(4 * number, &value.to_le_bytes())
    }

    /// Sets the namespace.
    pub fn nsid(self, nsid: u32) -> Self {
        self.dword(1, nsid)
    }

    /// Sets the data for the target.
    pub fn sending(self, data: impl Into<Bytes>) -> Self {
        Self { data: data.into(), ..self }
    }

    /// Sets the bytes that the target must send.
    pub fn receiving(self, read_bytes: u32) -> Self {
        Self { read_bytes, ..self }
    }

    /// Connect, for 32 entries. The admin queue is number 0, and names the controller 0xffff.
    pub fn connect(host: &HostConfig, subsystem: &str, queue: u16, controller: u16) -> Self {
        let mut data = vec![0; 1024];
        put(&mut data, 0, &host.id);
        put(&mut data, 16, &controller.to_le_bytes());
        put(&mut data, 256, subsystem.as_bytes());
        put(&mut data, 512, host.nqn.as_bytes());
        let keep_alive_ms = if queue == 0 { narrow(host.keep_alive.as_millis()) } else { 0 };
        let command = Self::fabrics(1).bytes(42, &queue.to_le_bytes()).dword(11, 31);
        command.dword(12, keep_alive_ms).sending(data)
    }

    /// Property Get. CAP, at offset 0, has 8 bytes, and the others have 4.
    pub fn get_property(offset: u32) -> Self {
        Self::fabrics(4).dword(10, (offset == 0).into()).dword(11, offset)
    }

    /// Property Set, of 4 bytes.
    pub fn set_property(offset: u32, value: u32) -> Self {
        Self::fabrics(0).dword(11, offset).dword(12, value)
    }

    /// Authentication Send, for DH-HMAC-CHAP.
    pub fn authentication_send(message: impl Into<Bytes>) -> Self {
        let message = message.into();
        Self::fabrics(5).bytes(41, &[1, 1, 0xe9]).dword(11, narrow(message.len())).sending(message)
    }

    /// Authentication Receive, for DH-HMAC-CHAP.
    pub fn authentication_receive() -> Self {
        Self::fabrics(6).bytes(41, &[1, 1, 0xe9]).dword(11, 4096).receiving(4096)
    }

    /// Identify.
    pub fn identify(cns: u8, nsid: u32) -> Self {
        Self::new(0x06).nsid(nsid).dword(10, cns.into()).receiving(4096)
    }

    /// Get Log Page, which clears the page's event. Offset and length are bytes, in whole dwords.
    pub fn log_page(page: u8, offset: u64, len: u32) -> Self {
        let command = Self::new(0x02).nsid(u32::MAX).bytes(40, &[page]).receiving(len);
        command.bytes(42, &(len / 4 - 1).to_le_bytes()).bytes(48, &offset.to_le_bytes())
    }

    /// Set Features.
    pub fn set_feature(feature: u8, value: u32) -> Self {
        Self::new(0x09).dword(10, feature.into()).dword(11, value)
    }

    /// Asynchronous Event Request.
    pub fn event_request() -> Self {
        Self::new(0x0c)
    }

    /// Keep Alive.
    pub fn keep_alive() -> Self {
        Self::new(0x18)
    }

    /// As in Linux, only the low 16 bits of the count reach the target.
    fn on_blocks(opcode: u8, lba: u64, blocks: u32) -> Self {
        Self::new(opcode).nsid(1).bytes(40, &lba.to_le_bytes()).dword(12, (blocks - 1) & 0xffff)
    }

    /// Flush.
    pub fn flush() -> Self {
        Self::new(0x00).nsid(1)
    }

    /// Write.
    pub fn write(lba: u64, data: impl Into<Bytes>, block_bytes: u32) -> Self {
        let data = data.into();
        Self::on_blocks(0x01, lba, narrow(data.len() / block_bytes as usize)).sending(data)
    }

    /// Read.
    pub fn read(lba: u64, blocks: u32, block_bytes: u32) -> Self {
        Self::on_blocks(0x02, lba, blocks).receiving(blocks * block_bytes)
    }

    /// Write Zeroes, of at most 65,536 blocks.
    pub fn write_zeroes(lba: u64, blocks: u32) -> Self {
        Self::on_blocks(0x08, lba, blocks)
    }

    /// Dataset Management, which deallocates 1 to 256 ranges, each an LBA and a number of blocks.
    /// As in Linux, it always carries 4,096 bytes.
    pub fn discard(ranges: &[(u64, u32)]) -> Self {
        let mut data = vec![0; 4096];
        for (entry, (lba, blocks)) in data.chunks_mut(16).zip(ranges) {
            put(entry, 4, &blocks.to_le_bytes());
            put(entry, 8, &lba.to_le_bytes());
        }
        Self::new(0x09).nsid(1).dword(10, narrow(ranges.len() - 1)).dword(11, 4).sending(data)
    }
}
