//! A placeholder device for a volume that a connected guest has lost.
//!
//! A daemon that inherits such a guest in a live upgrade cannot open the guest's volume. The guest
//! must keep getting errors, and must neither hang nor see other data.

use crate::block_device::{BlockDevice, DeviceInfo, IoError, IoErrorKind, IoFuture, ReadData};
use bytes::Bytes;
use tokio::sync::watch;

/// A device whose IO always fails.
#[derive(Debug, Clone)]
pub struct LostDisk(pub DeviceInfo);

impl LostDisk {
    fn fail<T>(&self, verb: &'static str, offset: u64, len: u64) -> IoFuture<'_, T> {
        let kind = if self.0.read_only { IoErrorKind::Gone } else { IoErrorKind::Fenced };
        Box::pin(async move { Err(IoError { kind, verb, offset, len, source: None }) })
    }
}

impl BlockDevice for LostDisk {
    fn info(&self) -> DeviceInfo {
        self.0.clone()
    }

    fn for_thread(&self) -> Self {
        self.clone()
    }

    fn read(&self, offset: u64, len: u32) -> IoFuture<'_, ReadData> {
        self.fail("read", offset, len.into())
    }

    fn write(&self, offset: u64, data: Bytes) -> IoFuture<'_, ()> {
        self.fail("write", offset, data.len() as u64)
    }

    fn flush(&self) -> IoFuture<'_, ()> {
        self.fail("flush", 0, 0)
    }

    fn discard(&self, offset: u64, len: u64) -> IoFuture<'_, ()> {
        self.fail("discard", offset, len)
    }

    fn write_zeroes(&self, offset: u64, len: u64) -> IoFuture<'_, ()> {
        self.fail("write zeroes", offset, len)
    }

    fn resized(&self) -> watch::Receiver<u64> {
        watch::channel(self.0.size_bytes).1
    }
}
