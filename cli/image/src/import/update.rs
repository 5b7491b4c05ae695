//! Makes an existing volume equal to an image, and writes only the pages that differ.
//!
//! The importers expect a target that reads as zeros, and skip the image's holes. [`UpdatedDevice`]
//! lets them assume that. It remembers where they have written, and [`UpdatedDevice::finish`]
//! zeroes the rest. So a clone keeps sharing every page that it has in common with the image.

use crate::Result;
use crate::sdk_error::io_failed;
use crate::sparse::{ZEROS, is_zero};
use bytes::Bytes;
use futures_util::future::join_all;
use ogee_client::{
    BlockDevice, DeviceInfo, ExtentKind, ExtentWalk, IoError, IoFuture, ReadData, ReadPiece,
};
use ogee_common::limits::PAGE_BYTES;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::watch;

/// A device that drops the parts of each write that would change nothing.
#[derive(Debug, Clone)]
pub struct UpdatedDevice<D> {
    device: D,
    /// The end of each range that the image has covered, by its start.
    covered: Arc<Mutex<BTreeMap<u64, u64>>>,
    changed_bytes: Arc<AtomicU64>,
}

/// The parts of `new` that differ from `old`, in whole pages of the device. Both begin at `offset`.
fn differing_runs(offset: u64, old: &[u8], new: &[u8]) -> Vec<Range<usize>> {
    let mut runs: Vec<Range<usize>> = vec![];
    let mut start = 0;
    while start < new.len() {
        let in_page = (offset + start as u64) % u64::from(PAGE_BYTES);
        let rest = usize::try_from(u64::from(PAGE_BYTES) - in_page).expect("a page is small");
        let page = start..new.len().min(start + rest);
        start = page.end;
        match runs.last_mut() {
            _ if old[page.clone()] == new[page.clone()] => {}
            Some(run) if run.end == page.start => run.end = page.end,
            _ => runs.push(page),
        }
    }
    runs
}

impl<D: BlockDevice> UpdatedDevice<D> {
    /// Nobody else may write `device` until the update is finished.
    pub fn new(device: D) -> Self {
        Self { device, covered: Arc::default(), changed_bytes: Arc::default() }
    }

    fn cover(&self, Range { mut start, mut end }: Range<u64>) {
        let mut covered = self.covered.lock();
        while let Some((&first, &last)) = covered.range(..=end).next_back()
            && last >= start
        {
            covered.remove(&first);
            (start, end) = (start.min(first), end.max(last));
        }
        covered.insert(start, end);
    }

    async fn write_differences(&self, offset: u64, data: Bytes) -> Result<(), IoError> {
        let len = u32::try_from(data.len()).unwrap_or(u32::MAX);
        let old = self.device.read(offset, len).await?.to_vec();
        let writes = differing_runs(offset, &old, &data).into_iter().map(|run| {
            let (at, len) = (offset + run.start as u64, run.len() as u64);
            self.changed_bytes.fetch_add(len, Ordering::Relaxed);
            if is_zero(&data[run.clone()]) {
                self.device.write_zeroes(at, len)
            } else {
                self.device.write(at, data.slice(run))
            }
        });
        // Wait for all writes even if one fails. The caller rolls back after a failure, and no
        // write may still be running then.
        join_all(writes).await.into_iter().collect()
    }

    async fn zero_differences(&self, range: Range<u64>) -> Result<(), IoError> {
        for offset in range.clone().step_by(ZEROS.len()) {
            let len = usize::try_from(range.end - offset).unwrap_or(usize::MAX).min(ZEROS.len());
            self.write_differences(offset, Bytes::from_static(&ZEROS[..len])).await?;
        }
        Ok(())
    }

    /// Zeroes what the image has not covered, up to the end of the device, and flushes. Returns how
    /// many bytes the whole update has changed.
    pub async fn finish(self) -> Result<u64> {
        let mut covered = std::mem::take(&mut *self.covered.lock());
        let size_bytes = self.info().size_bytes;
        covered.entry(size_bytes).or_insert(size_bytes);
        let mut walk = ExtentWalk::new(&self.device, None);
        let mut gap_start = 0;
        for (gap_end, next_start) in covered {
            while let Some(extent) = walk.next(gap_end).await.map_err(io_failed)? {
                let end = walk.position();
                if extent.kind == ExtentKind::Data && end > gap_start {
                    let range = gap_start.max(end - extent.len)..end;
                    self.zero_differences(range).await.map_err(io_failed)?;
                }
            }
            gap_start = next_start;
        }
        self.device.flush().await.map_err(io_failed)?;
        Ok(self.changed_bytes.load(Ordering::Relaxed))
    }
}

impl<D: BlockDevice> BlockDevice for UpdatedDevice<D> {
    fn info(&self) -> DeviceInfo {
        self.device.info()
    }

    fn for_thread(&self) -> Self {
        Self { device: self.device.for_thread(), ..self.clone() }
    }

    fn read(&self, offset: u64, len: u32) -> IoFuture<'_, ReadData> {
        // Return zeros outside the ranges that the image has covered. qemu-img reads a sector in
        // order to pad a short write, and must not find the volume's old content there.
        Box::pin(async move {
            let old = self.device.read(offset, len).await?.to_vec();
            let mut new = vec![0; old.len()];
            let end = offset + u64::from(len);
            let index = |at: u64| usize::try_from(at.clamp(offset, end) - offset).expect("a u32");
            let covered = self.covered.lock();
            for (first, last) in covered.range(..end).rev().take_while(|(_, last)| **last > offset)
            {
                let part = index(*first)..index(*last);
                new[part.clone()].copy_from_slice(&old[part]);
            }
            Ok(ReadData { pieces: [ReadPiece::Data(new.into())].into_iter().collect() })
        })
    }

    fn write(&self, offset: u64, data: Bytes) -> IoFuture<'_, ()> {
        self.cover(offset..offset + data.len() as u64);
        Box::pin(self.write_differences(offset, data))
    }

    fn flush(&self) -> IoFuture<'_, ()> {
        self.device.flush()
    }

    fn discard(&self, offset: u64, len: u64) -> IoFuture<'_, ()> {
        self.write_zeroes(offset, len)
    }

    fn write_zeroes(&self, offset: u64, len: u64) -> IoFuture<'_, ()> {
        self.cover(offset..offset + len);
        Box::pin(self.zero_differences(offset..offset + len))
    }

    fn resized(&self) -> watch::Receiver<u64> {
        self.device.resized()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_client::MemoryDevice;
    use proptest::prelude::*;

    proptest! {
        /// Each sector of the image is a hole, or has one of three contents.
        #[test]
        fn the_device_becomes_the_image_and_equal_pages_stay_untouched(
            sectors in prop::collection::vec((0u8..3, prop::option::of(0u8..3)), 1..60),
            is_equal in any::<bool>(),
        ) {
            let new = Vec::from_iter(sectors.iter().flat_map(|(_, new)| [new.unwrap_or(0); 512]));
            let old = Vec::from_iter(sectors.iter().flat_map(|(old, _)| [*old; 512]));
            let device = MemoryDevice::with_data(if is_equal { new.clone() } else { old }, false);
            let updated = UpdatedDevice::new(device.clone());
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            let (changed_bytes, content) = runtime.block_on(async {
                for (sector, (_, byte)) in sectors.iter().enumerate().rev() {
                    if let Some(byte) = byte {
                        updated.write(512 * sector as u64, vec![*byte; 512].into()).await.unwrap();
                    }
                }
                let seen = updated.read(0, u32::try_from(new.len()).unwrap()).await.unwrap();
                assert_eq!(seen.to_vec(), new);
                let changed_bytes = updated.finish().await.unwrap();
                (changed_bytes, device.read(0, u32::try_from(new.len()).unwrap()).await.unwrap())
            });
            prop_assert_eq!(content.to_vec(), new);
            prop_assert!(!is_equal || changed_bytes == 0);
        }
    }
}
