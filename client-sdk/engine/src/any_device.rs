//! A [`BlockDevice`] of any type, so that the vhost-user and NBD servers are compiled only once.
//!
//! Invariant: every method is forwarded, including those with a default implementation. A Clippy
//! lint enforces this.

use crate::block_device::{
    Arrival, BlockDevice, DeviceInfo, Extent, IoFuture, ReadData, SnapshotPosition,
};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use std::fmt;
use std::sync::Arc;
use tokio::sync::watch;

/// A type-erased `BlockDevice`. Each call costs one extra indirection and no allocation.
#[derive(Clone)]
pub struct AnyDevice(Arc<dyn DynDevice>);

impl AnyDevice {
    /// Hides the type of `device`.
    pub fn new(device: impl BlockDevice) -> Self {
        Self(Arc::new(Typed(device)))
    }
}

impl fmt::Debug for AnyDevice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("AnyDevice").field(&self.info()).finish()
    }
}

struct Typed<D>(D);

/// Generates the forwarding code for the methods that do not return `Self`.
macro_rules! pass_on {
    ($(fn $name:ident(&self $(, $argument:ident: $kind:ty)*) $(-> $result:ty)?;)+) => {
        /// The dyn-compatible form of [`BlockDevice`].
        trait DynDevice: Send + Sync {
            fn for_thread(&self) -> AnyDevice;
            fn renewed(&self) -> BoxFuture<'_, Option<AnyDevice>>;
            $(fn $name(&self $(, $argument: $kind)*) $(-> $result)?;)+
        }

        impl<D: BlockDevice> DynDevice for Typed<D> {
            fn for_thread(&self) -> AnyDevice {
                AnyDevice::new(self.0.for_thread())
            }

            fn renewed(&self) -> BoxFuture<'_, Option<AnyDevice>> {
                Box::pin(async { self.0.renewed().await.map(AnyDevice::new) })
            }

            $(fn $name(&self $(, $argument: $kind)*) $(-> $result)? {
                self.0.$name($($argument),*)
            })+
        }

        #[deny(clippy::missing_trait_methods)]
        impl BlockDevice for AnyDevice {
            fn for_thread(&self) -> Self {
                self.0.for_thread()
            }

            fn renewed(&self) -> BoxFuture<'_, Option<Self>> {
                self.0.renewed()
            }

            $(fn $name(&self $(, $argument: $kind)*) $(-> $result)? {
                self.0.$name($($argument),*)
            })+
        }
    };
}

pass_on! {
    fn info(&self) -> DeviceInfo;
    fn read(&self, offset: u64, len: u32) -> IoFuture<'_, ReadData>;
    fn write(&self, offset: u64, data: Bytes) -> IoFuture<'_, ()>;
    fn write_allocated(&self, offset: u64, data: Bytes) -> IoFuture<'_, ()>;
    fn flush(&self) -> IoFuture<'_, ()>;
    fn discard(&self, offset: u64, len: u64) -> IoFuture<'_, ()>;
    fn write_zeroes(&self, offset: u64, len: u64) -> IoFuture<'_, ()>;
    fn extents(&self, offset: u64, len: u64, since: Option<SnapshotPosition>)
        -> IoFuture<'_, Vec<Extent>>;
    fn guest_starts(&self, arrival: Arrival);
    fn guest_left(&self);
    fn generation(&self) -> u64;
    fn may_leave(&self) -> bool;
    fn leave(&self);
    fn resized(&self) -> watch::Receiver<u64>;
}
