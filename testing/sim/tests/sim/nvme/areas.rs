//! The sectors in use: one small area in each segment, across the border of two chunks.
//!
//! The history numbers them without gaps, because its checker pays for every sector of a layer.

use bytes::Bytes;
use ogee_client::{BlockDevice, DeviceInfo, IoFuture, ReadData};
use ogee_common::limits::{CHUNK_BYTES, SEGMENT_BYTES};
use tokio::sync::watch;

pub(super) const AREAS_MAX: u32 = 8;
pub(super) const AREA_SECTORS: u32 = 48;
/// Each host writes only its own half of an area.
pub(super) const HOST_SECTORS: u32 = AREA_SECTORS / 2;

/// The areas of a device, one after the other. No IO may span two of them.
#[derive(Debug, Clone)]
pub(super) struct Areas<D>(pub(super) D);

impl<D: BlockDevice> Areas<D> {
    pub(super) fn count(&self) -> u32 {
        u32::try_from(self.0.info().size_bytes / SEGMENT_BYTES).unwrap_or(AREAS_MAX)
    }
}

fn spread(offset: u64) -> u64 {
    let area_bytes = u64::from(AREA_SECTORS) * 512;
    let area = offset / area_bytes;
    // The border lies between the lanes of the first host, or within its second lane.
    let before_border = (u64::from(HOST_SECTORS / 2) + area % 2 * 4) * 512;
    area * SEGMENT_BYTES + u64::from(CHUNK_BYTES) - before_border + offset % area_bytes
}

impl<D: BlockDevice> BlockDevice for Areas<D> {
    fn info(&self) -> DeviceInfo {
        self.0.info()
    }

    fn for_thread(&self) -> Self {
        Self(self.0.for_thread())
    }

    fn read(&self, offset: u64, len: u32) -> IoFuture<'_, ReadData> {
        self.0.read(spread(offset), len)
    }

    fn write(&self, offset: u64, data: Bytes) -> IoFuture<'_, ()> {
        self.0.write(spread(offset), data)
    }

    fn flush(&self) -> IoFuture<'_, ()> {
        self.0.flush()
    }

    fn discard(&self, offset: u64, len: u64) -> IoFuture<'_, ()> {
        self.0.discard(spread(offset), len)
    }

    fn write_zeroes(&self, offset: u64, len: u64) -> IoFuture<'_, ()> {
        self.0.write_zeroes(spread(offset), len)
    }

    fn resized(&self) -> watch::Receiver<u64> {
        self.0.resized()
    }
}
