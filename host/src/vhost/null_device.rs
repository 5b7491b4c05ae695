//! A device that completes every request immediately and stores nothing.
//!
//! `ogee vhost-blk --null SIZE` serves it to measure the overhead of the IO path. Reads return
//! zeros. Invariant: the device never waits, fails or allocates.

use bytes::Bytes;
use ogee_client::{BlockDevice, DeviceInfo, IoError, ReadData, ReadPiece};
use ogee_common::limits::SECTOR_BYTES;
use tokio::sync::watch;

#[derive(Debug, Clone)]
pub(crate) struct NullDevice {
    size_bytes: u64,
    resized: watch::Sender<u64>,
}

impl NullDevice {
    /// `size_bytes` must be a multiple of 4,096.
    pub(crate) fn new(size_bytes: u64) -> Self {
        Self { size_bytes, resized: watch::Sender::new(size_bytes) }
    }
}

impl BlockDevice for NullDevice {
    fn info(&self) -> DeviceInfo {
        let size_bytes = self.size_bytes;
        let serial = "ogee-null".to_owned();
        DeviceInfo { size_bytes, read_only: false, sector_bytes: SECTOR_BYTES, serial }
    }

    fn for_thread(&self) -> Self {
        self.clone()
    }

    async fn read(&self, _offset: u64, len: u32) -> Result<ReadData, IoError> {
        Ok(ReadData { pieces: [ReadPiece::Zeros(len)].into_iter().collect() })
    }

    async fn write(&self, _offset: u64, _data: Bytes) -> Result<(), IoError> {
        Ok(())
    }

    async fn flush(&self) -> Result<(), IoError> {
        Ok(())
    }

    async fn discard(&self, _offset: u64, _len: u64) -> Result<(), IoError> {
        Ok(())
    }

    async fn write_zeroes(&self, _offset: u64, _len: u64) -> Result<(), IoError> {
        Ok(())
    }

    fn resized(&self) -> watch::Receiver<u64> {
        self.resized.subscribe()
    }
}
