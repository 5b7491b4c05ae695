//! The limits that several modules of this crate must agree on. A limit with one user is in that
//! user's file.

use ogee_common::limits::{IO_BYTES_MAX, SECTOR_BYTES};
use std::time::Duration;

/// Virtqueues of one vhost-user-blk device.
pub const VHOST_QUEUES_MAX: u16 = 64;
/// Entries of one virtqueue: the largest split ring (virtio 1.2, 2.7). The driver picks the size
/// without asking the back end. QEMU's rings have at most 1,024.
pub(crate) const VHOST_QUEUE_SIZE_MAX: u16 = 1 << 15;
/// Regions of guest memory that a front end may share with a vhost-user-blk daemon; QEMU asks for
/// at most 509 (vhost in the kernel had that limit).
pub(crate) const VHOST_MEMORY_REGIONS_MAX: usize = 509;
/// Descriptors per request. Like QEMU's own devices, we refuse longer chains and tell drivers to
/// stay below the limit.
pub(crate) const VHOST_CHAIN_DESCRIPTORS_MAX: usize = 1024;
/// Limit on the bytes in flight of one virtqueue, separately for reads and writes. Further requests
/// wait, but the last request to start may exceed the limit.
pub(crate) const VHOST_QUEUE_BYTES_MAX: usize = 64 << 20;
/// Ranges of one discard or write-zeroes request.
pub(crate) const VHOST_ZERO_RANGES_MAX: u32 = 16;
/// Sectors of one range of a discard or write-zeroes request: 1 GiB.
pub const VHOST_ZERO_SECTORS_MAX: u32 = (1 << 30) / SECTOR_BYTES;
/// A vhost-user-blk daemon that stops, or whose front end is gone, waits this long for requests in
/// flight. Then it cancels them.
pub(crate) const VHOST_STOP_DRAIN: Duration = Duration::from_secs(5);
const _: () = assert!(VHOST_QUEUE_BYTES_MAX >= IO_BYTES_MAX as usize);
