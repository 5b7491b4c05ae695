//! Iterates over a device's extents, so that export, checksum and backup can skip empty space.
//!
//! One reply from a device may cover terabytes without data, so the walk caches it. Invariants:
//! every byte is reported once, in order. A range that the device does not describe counts as data.

use crate::block_device::{BlockDevice, Extent, ExtentKind, IoError, SnapshotPosition};
use std::collections::VecDeque;

/// A position in a device, and the cached extents that follow it.
#[derive(Debug)]
pub struct ExtentWalk<D> {
    device: D,
    since: Option<SnapshotPosition>,
    size_bytes: u64,
    position: u64,
    known: VecDeque<Extent>,
}

impl<D: BlockDevice> ExtentWalk<D> {
    /// Starts at byte 0. With `since`, extents also report changes after that position.
    pub fn new(device: &D, since: Option<SnapshotPosition>) -> Self {
        let size_bytes = device.info().size_bytes;
        Self { device: device.clone(), since, size_bytes, position: 0, known: VecDeque::new() }
    }

    /// The first byte not yet reported.
    pub const fn position(&self) -> u64 {
        self.position
    }

    /// The next extent, truncated at byte `end`. `None` at `end` or at the end of the device.
    pub async fn next(&mut self, end: u64) -> Result<Option<Extent>, IoError> {
        let end = end.min(self.size_bytes);
        if self.position >= end {
            return Ok(None);
        }
        self.look_ahead().await?;
        let cut = |extent: &Extent| Extent { len: extent.len.min(end - self.position), ..*extent };
        let next = self.known.front().map(cut);
        self.pass(next.map_or(0, |extent| extent.len));
        Ok(next)
    }

    /// Skips empty units of `unit` bytes, up to `end`. Returns the number of bytes skipped, or 0 if
    /// the next unit may hold data. The last unit before `end` may be shorter.
    pub async fn skip_empty(&mut self, unit: u64, end: u64) -> Result<u64, IoError> {
        let end = end.min(self.size_bytes);
        if self.position >= end {
            return Ok(0);
        }
        self.look_ahead().await?;
        let empty = self.known.iter().take_while(|extent| extent.kind != ExtentKind::Data);
        let empty = empty.map(|extent| extent.len).sum::<u64>().min(end - self.position);
        let is_to_the_end = self.position + empty == end;
        let skipped = if is_to_the_end { empty } else { empty - empty % unit };
        self.pass(skipped);
        Ok(skipped)
    }

    /// Queries the device if no extent is cached.
    async fn look_ahead(&mut self) -> Result<(), IoError> {
        if !self.known.is_empty() {
            return Ok(());
        }
        let left = self.size_bytes - self.position;
        let reported = self.device.extents(self.position, left, self.since).await?;
        self.known.extend(reported.into_iter().filter(|extent| extent.len > 0));
        if self.known.is_empty() {
            self.known.push_back(Extent { len: left, kind: ExtentKind::Data, changed: true });
        }
        Ok(())
    }

    fn pass(&mut self, bytes: u64) {
        self.position += bytes;
        let mut left = bytes;
        while let Some(first) = self.known.front_mut() {
            if first.len > left {
                first.len -= left;
                return;
            }
            left -= first.len;
            self.known.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::block_device::{DeviceInfo, ReadData};
    use bytes::Bytes;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
    use tokio::sync::watch;

    /// Returns only two extents per call, as a volume may.
    #[derive(Debug, Clone)]
    struct Mapped {
        extents: Arc<Vec<(u64, ExtentKind)>>,
        asked: Arc<AtomicUsize>,
    }

    use crate::block_device::IoFuture;

    impl BlockDevice for Mapped {
        fn info(&self) -> DeviceInfo {
            let size_bytes = self.extents.iter().map(|(len, _)| len).sum();
            DeviceInfo { size_bytes, read_only: true, sector_bytes: 512, serial: String::new() }
        }

        fn for_thread(&self) -> Self {
            self.clone()
        }

        fn read(&self, _: u64, _: u32) -> IoFuture<'_, ReadData> {
            Box::pin(async move { Ok(ReadData::default()) })
        }

        fn write(&self, _: u64, _: Bytes) -> IoFuture<'_, ()> {
            Box::pin(async move { Ok(()) })
        }

        fn flush(&self) -> IoFuture<'_, ()> {
            Box::pin(async move { Ok(()) })
        }

        fn discard(&self, _: u64, _: u64) -> IoFuture<'_, ()> {
            Box::pin(async move { Ok(()) })
        }

        fn write_zeroes(&self, _: u64, _: u64) -> IoFuture<'_, ()> {
            Box::pin(async move { Ok(()) })
        }

        fn extents(
            &self,
            offset: u64,
            len: u64,
            _: Option<SnapshotPosition>,
        ) -> IoFuture<'_, Vec<Extent>> {
            Box::pin(async move {
                self.asked.fetch_add(1, Relaxed);
                let mut start = 0;
                let mut reported = vec![];
                for (bytes, kind) in self.extents.iter() {
                    let end = start + bytes;
                    if end > offset && reported.len() < 2 {
                        let len = (end - start.max(offset)).min(len);
                        reported.push(Extent { len, kind: *kind, changed: true });
                    }
                    start = end;
                }
                Ok(reported)
            })
        }

        fn resized(&self) -> watch::Receiver<u64> {
            watch::channel(0).1
        }
    }

    const MIB: u64 = 1 << 20;
    use ExtentKind::{Data, Hole, Zero};

    fn mapped(extents: &[(u64, ExtentKind)]) -> Mapped {
        Mapped { extents: Arc::new(extents.to_vec()), asked: Arc::default() }
    }

    #[tokio::test]
    async fn sixteen_empty_tebibytes_cost_one_question() {
        let device = mapped(&[(MIB << 24, Hole)]);
        let mut walk = ExtentWalk::new(&device, None);
        for _ in 0..1 << 10 {
            let end = walk.position() + (MIB << 14);
            assert_eq!(walk.skip_empty(MIB << 8, end).await.expect("extents"), MIB << 14);
        }
        assert_eq!(walk.next(u64::MAX).await.expect("extents"), None);
        assert_eq!(device.asked.load(Relaxed), 1);
    }

    #[tokio::test]
    async fn whole_units_are_skipped_and_the_rest_is_reported_once_and_in_order() {
        let start = [(3 * MIB, Hole), (2 * MIB + 4096, Zero), (4096, Data), (5 * MIB, Hole)];
        let device = mapped(&[&start[..], &[(MIB / 2, Data), (4096, Hole)]].concat());
        let mut walk = ExtentWalk::new(&device, None);
        assert_eq!(walk.skip_empty(MIB, u64::MAX).await.expect("extents"), 5 * MIB);
        assert_eq!(walk.skip_empty(MIB, u64::MAX).await.expect("extents"), 0);
        let mut reported = vec![];
        while let Some(extent) = walk.next(6 * MIB).await.expect("extents") {
            reported.push((extent.len, extent.kind));
        }
        assert_eq!(reported, [(4096, Zero), (4096, Data), (MIB - 8192, Hole)]);
        assert_eq!(walk.skip_empty(MIB, u64::MAX).await.expect("extents"), 4 * MIB);
        for expected in [(8192, Hole), (MIB / 2, Data)] {
            let extent = walk.next(u64::MAX).await.expect("extents").expect("one more");
            assert_eq!((extent.len, extent.kind), expected);
        }
        let last = walk.skip_empty(MIB, u64::MAX).await.expect("extents");
        assert_eq!(last, 4096, "the last unit is shorter");
        assert_eq!(walk.position(), device.info().size_bytes);
    }
}
