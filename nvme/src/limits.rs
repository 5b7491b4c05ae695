//! The limits that the target announces to hosts, and then enforces. Those of discards and Write
//! Zeroes are only advice, as the specification has it for commands that ONCS lists.

use std::time::Duration;

/// Unanswered commands of one queue (MQES + 1, MAXCMD).
pub const QUEUE_ENTRIES_MAX: u16 = 128;
/// Data bytes of one command (MDTS), and of one H2CData PDU (MAXH2CDATA).
pub const TRANSFER_BYTES_MAX: u32 = 1 << 20;
/// Data bytes in the capsule of an IO command (IOCCSZ). A larger write costs one more round trip.
pub const CAPSULE_DATA_BYTES_MAX: u32 = 64 << 10;
/// Data bytes in the capsule of an admin or fabrics command, as NVMe/TCP fixes them.
pub const ADMIN_CAPSULE_DATA_BYTES_MAX: u32 = 8 << 10;
/// Bytes of one Write Zeroes (WZSL). Linux silently cuts off what exceeds 65,536 sectors.
pub const WRITE_ZEROES_BYTES_MAX: u32 = 32 << 20;
/// Ranges of one discard (DMRL).
pub const DISCARD_RANGES_MAX: u8 = 16;
/// Bytes of one range of a discard (DMRSL). A volume queues all chunks of such a range at once. A
/// longer one would wait in line several times, and might expire again and again.
pub const DISCARD_RANGE_BYTES_MAX: u32 = 256 << 20;
/// The granularity of the keep-alive timer (KAS).
pub const KEEP_ALIVE_GRANULARITY: Duration = Duration::from_secs(1);
