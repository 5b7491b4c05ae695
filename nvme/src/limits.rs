//! The limits that the target announces to hosts, and then enforces. Those of discards and Write
//! Zeroes are only advice, as the specification has it for commands that ONCS lists.

use std::time::Duration;

/// The most outstanding commands of one queue (MQES + 1, MAXCMD).
pub const QUEUE_ENTRIES_MAX: u16 = 128;
/// The most data bytes of one command (MDTS), and of one H2CData PDU (MAXH2CDATA).
pub const TRANSFER_BYTES_MAX: u32 = 1 << 20;
/// The most data bytes in the capsule of an IO command (IOCCSZ). A larger write costs one more
/// round trip.
pub const CAPSULE_DATA_BYTES_MAX: u32 = 64 << 10;
/// Data bytes in the capsule of an admin or fabrics command, as NVMe/TCP fixes them.
pub const ADMIN_CAPSULE_DATA_BYTES_MAX: u32 = 8 << 10;
/// The most bytes of one Write Zeroes command (WZSL). Linux silently cuts off what exceeds 65,536
/// sectors.
pub const WRITE_ZEROES_BYTES_MAX: u32 = 32 << 20;
/// The most ranges in one discard command (DMRL).
pub const DISCARD_RANGES_MAX: u8 = 16;
/// The most bytes in one range of a discard (DMRSL). The volume queues all chunks of a range of
/// this size at once. A longer range would have to wait in the volume's queue several times, and
/// could time out on every retry.
pub const DISCARD_RANGE_BYTES_MAX: u32 = 256 << 20;
/// The granularity of the keep-alive timer (KAS).
pub const KEEP_ALIVE_GRANULARITY: Duration = Duration::from_secs(1);
