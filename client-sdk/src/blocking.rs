//! The same calls for programs without an executor. Each blocks its thread until it is done.

pub use crate::cursor::Cursor;

use crate::{Access, Bytes, Config, Extent, Result, Selector};
use std::io::{IoSlice, IoSliceMut};

/// Blocks the thread until `future` completes. Tokio's cooperative scheduling is turned off for the
/// future: if the caller is inside a Tokio task, a future that had used up its budget would wait
/// for that task to yield, which a blocked task never does.
pub(crate) fn wait<T>(future: impl Future<Output = T>) -> T {
    pollster::block_on(tokio::task::unconstrained(future))
}

macro_rules! blocking {
    ($($name:ident($($argument:ident: $type:ty),*) -> $result:ty;)+) => {$(
        #[doc = concat!("See [`crate::Volume::", stringify!($name), "`].")]
        pub fn $name(&self, $($argument: $type),*) -> Result<$result> {
            wait(self.0.$name($($argument),*))
        }
    )+};
}

/// See [`crate::Client`].
#[derive(Debug, Clone)]
pub struct Client(crate::Client);

impl Client {
    /// See [`crate::Client::connect`].
    pub fn connect(config: &Config) -> Result<Self> {
        wait(crate::Client::connect(config)).map(Self)
    }

    /// See [`crate::Client::open`].
    pub fn open(&self, what: impl Into<Selector>, access: Access) -> Result<Volume> {
        wait(self.0.open(what, access)).map(Volume)
    }

    /// See [`crate::Client::with_key`].
    pub fn with_key(&self, name: &str, text: &str) -> Result<Self> {
        self.0.with_key(name, text).map(Self)
    }

    /// The same connection with async calls.
    pub const fn as_async(&self) -> &crate::Client {
        &self.0
    }

    /// See [`crate::Client::call`].
    pub fn call(&self, name: &str, arguments: &str) -> Result<String> {
        wait(self.0.call(name, arguments)?)
    }
}

/// See [`crate::Volume`].
#[derive(Debug, Clone)]
pub struct Volume(crate::Volume);

impl From<crate::Volume> for Volume {
    fn from(volume: crate::Volume) -> Self {
        Self(volume)
    }
}

impl Volume {
    /// See [`crate::Volume::id`].
    pub fn id(&self) -> u64 {
        self.0.id()
    }

    /// See [`crate::Volume::size_bytes`].
    pub fn size_bytes(&self) -> u64 {
        self.0.size_bytes()
    }

    /// See [`crate::Volume::sector_bytes`].
    pub fn sector_bytes(&self) -> u32 {
        self.0.sector_bytes()
    }

    /// The same handle with async calls.
    pub const fn as_async(&self) -> &crate::Volume {
        &self.0
    }

    /// `Read`, `Write` and `Seek` on this volume, starting at byte 0.
    pub fn cursor(&self) -> Cursor {
        Cursor::new(self.clone())
    }

    /// See [`crate::Volume::allocated`].
    pub fn allocated(&self) -> Extents {
        Extents(self.0.allocated())
    }

    /// See [`crate::Volume::changes_since`].
    pub fn changes_since(&self, snapshot: impl Into<Selector>) -> Result<Extents> {
        wait(self.0.changes_since(snapshot)).map(Extents)
    }

    blocking! {
        read_at(buffer: &mut [u8], offset: u64) -> ();
        read_vectored_at(buffers: &mut [IoSliceMut<'_>], offset: u64) -> ();
        write_at(data: &[u8], offset: u64) -> ();
        write_vectored_at(buffers: &[IoSlice<'_>], offset: u64) -> ();
        write_bytes_at(data: Bytes, offset: u64) -> ();
        discard(offset: u64, len: u64) -> ();
        flush() -> ();
        resize(size_bytes: u64) -> ();
        close() -> ();
    }
}

/// See [`crate::Extents`]. This one ends after its first error.
#[derive(Debug)]
pub struct Extents(crate::Extents);

impl Iterator for Extents {
    type Item = Result<Extent>;

    fn next(&mut self) -> Option<Self::Item> {
        wait(self.0.next()).inspect_err(|_| self.0.end()).transpose()
    }
}
