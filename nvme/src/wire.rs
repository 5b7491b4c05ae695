//! Commands and their statuses (NVMe Base Specification 2.0, section 3.3.3). Numbers are
//! little-endian. `pdu.rs` has the framing for TCP.

use std::fmt;

/// A submission queue entry: the 64 bytes of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sqe(pub [u8; 64]);

const SGL_IN_CAPSULE: u8 = 0x01;
const SGL_BY_TRANSPORT: u8 = 0x5a;

/// The types of fabrics commands.
pub(crate) mod fabrics {
    pub(crate) const PROPERTY_SET: u8 = 0x00;
    pub(crate) const CONNECT: u8 = 0x01;
    pub(crate) const PROPERTY_GET: u8 = 0x04;
    pub(crate) const AUTHENTICATION_SEND: u8 = 0x05;
    pub(crate) const AUTHENTICATION_RECEIVE: u8 = 0x06;
}

/// The `N` bytes at `at`, which must exist.
pub(crate) fn field<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    *bytes[at..].first_chunk().expect("the caller has checked the length")
}

impl Sqe {
    /// The opcode of all fabrics commands.
    pub const FABRICS: u8 = 0x7f;

    /// What the command does. Admin queues and IO queues give it different meanings.
    pub const fn opcode(&self) -> u8 {
        self.0[0]
    }

    /// The type of a fabrics command (FCTYPE), or `None` for any other command.
    pub fn fabrics_type(&self) -> Option<u8> {
        (self.opcode() == Self::FABRICS).then_some(self.0[4])
    }

    /// The command identifier, which no other unanswered command of its queue has.
    pub fn cid(&self) -> u16 {
        self.u16_at(2)
    }

    /// The namespace id.
    pub fn nsid(&self) -> u32 {
        self.dword(1)
    }

    /// Command dword `n`, from 0 to 15.
    pub fn dword(&self, n: usize) -> u32 {
        u32::from_le_bytes(field(&self.0, 4 * n))
    }

    /// The two bytes at a byte offset of at most 62.
    pub fn u16_at(&self, at: usize) -> u16 {
        u16::from_le_bytes(field(&self.0, at))
    }

    /// The eight bytes at a byte offset of at most 56.
    pub fn u64_at(&self, at: usize) -> u64 {
        u64::from_le_bytes(field(&self.0, at))
    }

    /// Bytes of the command's data, according to its SGL descriptor.
    pub fn data_len(&self) -> u32 {
        self.dword(8)
    }

    /// Whether this is a fabrics command whose host waits for an R2T, and may get one.
    pub(crate) fn awaits_fabrics_data(&self) -> bool {
        matches!(self.fabrics_type(), Some(fabrics::CONNECT | fabrics::AUTHENTICATION_SEND))
            && self.0[39] == SGL_BY_TRANSPORT
            && (1..=crate::limits::ADMIN_CAPSULE_DATA_BYTES_MAX).contains(&self.data_len())
    }

    /// The same command, as if its data had come in the capsule.
    pub(crate) fn with_capsule_data(mut self) -> Self {
        self.0[24..32].fill(0);
        self.0[39] = SGL_IN_CAPSULE;
        self
    }

    /// Checks what all commands have in common, given the bytes of data in the capsule.
    pub(crate) fn check(&self, capsule_bytes: usize) -> Result<(), Status> {
        const FUSED: u8 = 0b11;
        let len = self.data_len();
        if self.0[1] & FUSED != 0 || len > crate::limits::TRANSFER_BYTES_MAX {
            return Err(Status::INVALID_FIELD);
        }
        let is_to_controller = self.fabrics_type().unwrap_or(self.opcode()) & 1 != 0;
        let expected_bytes = match self.0[39] {
            _ if len == 0 => 0,
            SGL_BY_TRANSPORT => 0,
            SGL_IN_CAPSULE if self.u64_at(24) != 0 => return Err(Status::INVALID_SGL_OFFSET),
            SGL_IN_CAPSULE if is_to_controller => len as usize,
            _ => return Err(Status::INVALID_SGL_TYPE),
        };
        if capsule_bytes == expected_bytes { Ok(()) } else { Err(Status::INVALID_SGL_LENGTH) }
    }
}

/// The status of a completion, without the phase bit: `DNR << 14 | type << 8 | code`.
///
/// Only a status that blames the command itself says "do not retry" (DNR). Linux gives up a path
/// permanently after one such answer to a reconnect.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Status(pub u16);

#[allow(missing_docs)] // the specification's names
impl Status {
    pub const SUCCESS: Self = Self(0);
    pub const INVALID_OPCODE: Self = Self(0x001).do_not_retry();
    pub const INVALID_FIELD: Self = Self(0x002).do_not_retry();
    pub const INTERNAL_ERROR: Self = Self(0x006);
    pub const INVALID_NAMESPACE: Self = Self(0x00b).do_not_retry();
    pub const COMMAND_SEQUENCE_ERROR: Self = Self(0x00c);
    pub const INVALID_SGL_LENGTH: Self = Self(0x00f).do_not_retry();
    pub const INVALID_SGL_TYPE: Self = Self(0x011).do_not_retry();
    pub const INVALID_SGL_OFFSET: Self = Self(0x016).do_not_retry();
    pub const WRITE_PROTECTED: Self = Self(0x020).do_not_retry();
    pub const TRANSIENT_TRANSPORT_ERROR: Self = Self(0x022);
    pub const LBA_OUT_OF_RANGE: Self = Self(0x080).do_not_retry();
    pub const CAPACITY_EXCEEDED: Self = Self(0x081);
    pub const CONNECT_INCOMPATIBLE_FORMAT: Self = Self(0x180).do_not_retry();
    pub const CONNECT_CONTROLLER_BUSY: Self = Self(0x181);
    pub const CONNECT_INVALID_PARAMETERS: Self = Self(0x182);
    pub const CONNECT_INVALID_HOST: Self = Self(0x184);
    pub const AUTHENTICATION_REQUIRED: Self = Self(0x191);
    pub const WRITE_FAULT: Self = Self(0x280);
    pub const UNRECOVERED_READ_ERROR: Self = Self(0x281);
    pub const INTERNAL_PATH_ERROR: Self = Self(0x300);
    pub const ANA_INACCESSIBLE: Self = Self(0x302);

    /// The same status with the DNR bit.
    #[must_use]
    pub const fn do_not_retry(self) -> Self {
        Self(self.0 | 1 << 14)
    }
}

impl fmt::Debug for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Status({:#x})", self.0)
    }
}
