//! Feature bits and configuration space of the device (virtio 1.2, 5.2.3 and 5.2.4).
//!
//! Serves GET_FEATURES, GET_CONFIG and SET_CONFIG. Invariants: each read reports the device's
//! current size; offsets and lengths are checked; only the write cache field is writable. Not
//! supported: SIZE_MAX (Linux does not need it and complains about values below 4,096), geometry,
//! secure erase, zones, lifetime. `VHOST_F_LOG_ALL` is offered for live migration and is not a
//! guest feature.
//!
//! | bytes | field | value |
//! | --- | --- | --- |
//! | 0..8 | capacity | sectors of 512 bytes |
//! | 8..12 | size_max | 0, not offered |
//! | 12..16 | seg_max | queue size - 2 (header and status) |
//! | 16..20 | geometry | 0, not offered |
//! | 20..24 | blk_size | 512 or 4,096: the device's logical sector |
//! | 24 | physical_block_exp | 3 or 0: a physical block has 4,096 bytes |
//! | 25 | alignment_offset | 0 |
//! | 26..28, 28..32 | min_io_size, opt_io_size | 8 or 1, and 0 logical blocks: 4 KiB, none |
//! | 32 | writeback | 0, or 1 after the guest asked for write-back |
//! | 34..36 | num_queues | |
//! | 36..40, 40..44, 44..48 | discard: sectors, ranges, alignment, in sectors of 512 bytes | [`VHOST_ZERO_SECTORS_MAX`], `VHOST_ZERO_RANGES_MAX`, 8 |
//! | 48..52, 52..56, 56 | write-zeroes: sectors, ranges, may unmap | the same, 1 |
//! | 57..256 | padding | 0 |

use crate::limits::{VHOST_ZERO_RANGES_MAX, VHOST_ZERO_SECTORS_MAX};
use ogee_client::DeviceInfo;
use ogee_common::limits::{PAGE_BYTES, SECTOR_BYTES};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use vhost::vhost_user::message::{VHOST_USER_CONFIG_OFFSET, VhostUserVirtioFeatures};
use virtio_bindings::virtio_blk::{
    VIRTIO_BLK_F_BLK_SIZE, VIRTIO_BLK_F_CONFIG_WCE, VIRTIO_BLK_F_DISCARD, VIRTIO_BLK_F_FLUSH,
    VIRTIO_BLK_F_MQ, VIRTIO_BLK_F_RO, VIRTIO_BLK_F_SEG_MAX, VIRTIO_BLK_F_TOPOLOGY,
    VIRTIO_BLK_F_WRITE_ZEROES,
};
use virtio_bindings::virtio_config::VIRTIO_F_VERSION_1;
use virtio_bindings::virtio_ring::{VIRTIO_RING_F_EVENT_IDX, VIRTIO_RING_F_INDIRECT_DESC};

/// The largest configuration space that vhost-user allows. Bytes after our fields are 0.
const SPACE_BYTES: usize = 256;
/// Bytes of the capacity, the first field.
const CAPACITY_BYTES: usize = 8;
/// Position of the write cache byte.
const WRITEBACK_AT: u32 = 32;
/// 512-byte sectors per page. Discards free only whole pages.
const PAGE_SECTORS: u32 = PAGE_BYTES / SECTOR_BYTES;
const _: () = assert!(PAGE_SECTORS.is_power_of_two());

/// Returns the number of logical blocks per physical block (one page), and its base-2 logarithm.
fn physical_block(info: &DeviceInfo) -> (u16, u8) {
    let blocks = PAGE_BYTES / info.sector_bytes.clamp(SECTOR_BYTES, PAGE_BYTES);
    let exp = blocks.trailing_zeros();
    (u16::try_from(blocks).expect("at most 8"), u8::try_from(exp).expect("at most 3"))
}

pub(crate) fn offered_features(info: &DeviceInfo) -> u64 {
    let always = [
        VIRTIO_F_VERSION_1,
        VIRTIO_RING_F_INDIRECT_DESC,
        VIRTIO_RING_F_EVENT_IDX,
        VIRTIO_BLK_F_SEG_MAX,
        VIRTIO_BLK_F_BLK_SIZE,
        VIRTIO_BLK_F_TOPOLOGY,
        VIRTIO_BLK_F_FLUSH,
        VIRTIO_BLK_F_CONFIG_WCE,
        VIRTIO_BLK_F_MQ,
    ];
    let by_access: &[u32] = if info.read_only {
        &[VIRTIO_BLK_F_RO]
    } else {
        &[VIRTIO_BLK_F_DISCARD, VIRTIO_BLK_F_WRITE_ZEROES]
    };
    let bits = always.iter().chain(by_access).fold(0, |bits, bit| bits | 1_u64 << bit);
    bits | VhostUserVirtioFeatures::PROTOCOL_FEATURES.bits()
        | VhostUserVirtioFeatures::LOG_ALL.bits()
}

/// Why a write to the configuration space is refused.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error(
    "write {len} bytes at {offset} of the configuration space: only the write cache byte may be set"
)]
pub(crate) struct ConfigWriteError {
    offset: u32,
    len: usize,
}

/// The configuration space of one front end's device.
#[derive(Debug)]
pub(crate) struct ConfigSpace {
    num_queues: u16,
    seg_max: u32,
    /// The write cache mode, which has no effect on IO. `BlockDevice` guarantees that a completed
    /// write is durable, so the device starts in write-through mode, in which Linux sends no
    /// flushes. Flushes are accepted in both modes, because after a migration or a daemon restart
    /// the guest may still assume write-back.
    writeback: AtomicBool,
    /// The device size that this front end last read, or 0 if it never did.
    reported_bytes: AtomicU64,
}

impl ConfigSpace {
    pub(crate) fn new(num_queues: u16, queue_size: u16) -> Self {
        let seg_max = u32::from(queue_size.saturating_sub(2)).max(1);
        Self { num_queues, seg_max, writeback: false.into(), reported_bytes: 0.into() }
    }

    /// Reads `len` bytes at `offset`. An out-of-range read returns no bytes, which the front end
    /// treats as an error.
    pub(crate) fn read(&self, info: &DeviceInfo, offset: u32, len: u32) -> Vec<u8> {
        // Cloud Hypervisor up to v50 reads at offset 256, where the configuration space begins in
        // virtio-mmio.
        let offset = if offset == VHOST_USER_CONFIG_OFFSET { 0 } else { offset };
        let bytes = self.bytes(info);
        let asked = bytes.get(offset as usize..).and_then(|rest| rest.get(..len as usize));
        let answer = asked.unwrap_or_default().to_vec();
        if offset == 0 && answer.len() >= CAPACITY_BYTES {
            self.reported_bytes.store(info.size_bytes, Ordering::Relaxed);
        }
        answer
    }

    /// Whether the front end has read the current size. It does not reread it when it reconnects.
    pub(crate) fn is_size_reported(&self, info: &DeviceInfo) -> bool {
        self.reported_bytes.load(Ordering::Relaxed) == info.size_bytes
    }

    /// Sets the write cache byte. Any non-zero value turns the cache on.
    pub(crate) fn write(&self, offset: u32, data: &[u8]) -> Result<(), ConfigWriteError> {
        match (offset, data) {
            (WRITEBACK_AT, [mode]) => {
                self.writeback.store(*mode != 0, Ordering::Relaxed);
                Ok(())
            }
            _ => Err(ConfigWriteError { offset, len: data.len() }),
        }
    }

    pub(crate) fn has_writeback(&self) -> bool {
        self.writeback.load(Ordering::Relaxed)
    }

    /// Imports the write cache mode from the old daemon in a hand-over.
    pub(crate) fn adopt_writeback(&self, on: bool) {
        self.writeback.store(on, Ordering::Relaxed);
    }

    fn bytes(&self, info: &DeviceInfo) -> [u8; SPACE_BYTES] {
        let mut bytes = [0; SPACE_BYTES];
        let mut put = |at: usize, value: &[u8]| bytes[at..at + value.len()].copy_from_slice(value);
        put(0, &(info.size_bytes / u64::from(SECTOR_BYTES)).to_le_bytes());
        put(12, &self.seg_max.to_le_bytes());
        let (blocks, exp) = physical_block(info);
        put(20, &info.sector_bytes.to_le_bytes());
        put(24, &[exp]);
        put(26, &blocks.to_le_bytes());
        put(32, &[u8::from(self.writeback.load(Ordering::Relaxed))]);
        put(34, &self.num_queues.to_le_bytes());
        if !info.read_only {
            put(36, &VHOST_ZERO_SECTORS_MAX.to_le_bytes());
            put(40, &VHOST_ZERO_RANGES_MAX.to_le_bytes());
            put(44, &PAGE_SECTORS.to_le_bytes());
            put(48, &VHOST_ZERO_SECTORS_MAX.to_le_bytes());
            put(52, &VHOST_ZERO_RANGES_MAX.to_le_bytes());
            put(56, &[1]);
        }
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn info(read_only: bool) -> DeviceInfo {
        DeviceInfo {
            size_bytes: 0x1_2345_6789 * 512,
            read_only,
            sector_bytes: 512,
            serial: String::new(),
        }
    }

    #[test]
    fn both_lengths_that_front_ends_ask_for_are_answered() {
        let space = ConfigSpace::new(3, 128);
        for len in [57, 60, 256] {
            let bytes = space.read(&info(false), 0, len);
            assert_eq!(bytes.len(), len as usize);
            assert_eq!(bytes[0..8], 0x1_2345_6789_u64.to_le_bytes());
            assert_eq!(bytes[12..16], 126_u32.to_le_bytes());
            assert_eq!(bytes[20..24], 512_u32.to_le_bytes());
            assert_eq!(bytes[24], 3);
            assert_eq!(bytes[32], 0);
            assert_eq!(bytes[34..36], [3, 0]);
            assert_eq!(bytes[36..40], 0x0020_0000_u32.to_le_bytes());
            assert_eq!(bytes[56], 1);
        }
        assert_eq!(space.read(&info(false), 34, 2), [3, 0]);
    }

    #[test]
    fn large_sectors_are_said_and_the_capacity_stays_in_small_ones() {
        let space = ConfigSpace::new(1, 128);
        let bytes = space.read(
            &DeviceInfo { size_bytes: 1 << 30, sector_bytes: 4096, ..info(false) },
            0,
            60,
        );
        assert_eq!(bytes[0..8], (1_u64 << 21).to_le_bytes());
        assert_eq!(
            (&bytes[20..24], bytes[24], &bytes[26..28]),
            (&4096_u32.to_le_bytes()[..], 0, &[1, 0][..])
        );
        assert_eq!(
            (&bytes[36..40], &bytes[44..48]),
            (&0x0020_0000_u32.to_le_bytes()[..], &8_u32.to_le_bytes()[..])
        );
    }

    /// A read-only device advertises no limits.
    #[test]
    fn limits_of_discards_and_write_zeroes_are_those_of_the_parser() {
        let space = ConfigSpace::new(1, 128);
        let word = |bytes: &[u8], at: usize| {
            bytes.get(at..at + 4).and_then(|b| b.try_into().ok()).map(u32::from_le_bytes)
        };
        let bytes = space.read(&info(false), 0, 60);
        for at in [36, 48] {
            assert_eq!(word(&bytes, at), Some(VHOST_ZERO_SECTORS_MAX));
            assert_eq!(word(&bytes, at + 4), Some(VHOST_ZERO_RANGES_MAX));
        }
        assert_eq!(space.read(&info(true), 36, 24), [0; 24]);
    }

    #[test]
    fn a_read_at_256_starts_at_the_beginning() {
        let space = ConfigSpace::new(1, 128);
        let bytes = space.read(&info(false), 256, 60);
        assert!(space.is_size_reported(&info(false)));
        assert_eq!(bytes, space.read(&info(false), 0, 60));
    }

    #[test]
    fn reads_outside_are_refused() {
        let space = ConfigSpace::new(1, 128);
        for (offset, len) in
            [(0, 257), (256, 257), (257, 1), (250, 7), (u32::MAX, 1), (1, u32::MAX)]
        {
            assert!(space.read(&info(false), offset, len).is_empty(), "{len} at {offset}");
        }
    }

    #[test]
    fn only_the_write_cache_can_be_written() {
        let space = ConfigSpace::new(1, 128);
        space.write(32, &[0]).unwrap();
        assert_eq!(space.read(&info(false), 32, 1), [0]);
        for on in [1, 2, 0xff] {
            space.write(32, &[0]).unwrap();
            space.write(32, &[on]).unwrap();
            assert_eq!(space.read(&info(false), 32, 1), [1]);
        }
        for (offset, data) in
            [(32, &[0_u8, 0][..]), (0, &[0]), (33, &[1]), (32, &[]), (u32::MAX, &[1])]
        {
            assert_eq!(
                space.write(offset, data),
                Err(ConfigWriteError { offset, len: data.len() })
            );
        }
    }

    #[test]
    fn read_only_is_offered_instead_of_discard() {
        let writable = offered_features(&info(false));
        let read_only = offered_features(&info(true));
        assert_eq!(writable & 1 << VIRTIO_BLK_F_RO, 0);
        assert_ne!(read_only & 1 << VIRTIO_BLK_F_RO, 0);
        assert_eq!(read_only & (1 << VIRTIO_BLK_F_DISCARD | 1 << VIRTIO_BLK_F_WRITE_ZEROES), 0);
        assert_ne!(writable & 1 << VIRTIO_F_VERSION_1, 0);
    }
}
