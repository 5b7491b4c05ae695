//! [`AlignedBuf`]: a buffer for direct IO, used to write and read the log.
//!
//! It is page-aligned and holds whole pages. It never moves or grows, so the kernel can read it
//! while a write is in flight. A `Vec` with one page of slack backs it, which avoids unsafe code.

use std::ops::{Deref, DerefMut};

/// Alignment and granularity of direct IO, bytes. A page: devices with 512-byte and with 4 KiB
/// sectors accept it.
pub const ALIGN: usize = 4096;

/// A larger buffer returns its pages to the kernel when it is dropped. Recovery reads whole
/// segments, and the allocator would keep that much for the life of the process.
const KEPT_BYTES_MAX: usize = 8 << 20;

/// A page-aligned byte buffer of fixed capacity. Dereferences to its filled part. The default has
/// no capacity and allocates nothing.
#[derive(Debug, Default)]
pub struct AlignedBuf {
    raw: Vec<u8>,
    start: usize,
    capacity: usize,
    len: usize,
}

impl AlignedBuf {
    /// A buffer of at least `capacity` bytes, rounded up to pages, empty and zeroed.
    #[must_use]
    pub fn with_capacity(capacity: usize) -> Self {
        let capacity = capacity.next_multiple_of(ALIGN).max(ALIGN);
        let raw = vec![0u8; capacity + ALIGN];
        let start = raw.as_ptr().align_offset(ALIGN);
        assert!(start < ALIGN, "one page of slack is enough to align a byte vector");
        Self { raw, start, capacity, len: 0 }
    }

    /// Capacity in bytes.
    pub const fn capacity(&self) -> usize {
        self.capacity
    }

    /// Sets the length to 0 without zeroing the memory.
    pub const fn clear(&mut self) {
        self.len = 0;
    }

    /// Appends `bytes`.
    ///
    /// # Panics
    /// When they do not fit: the caller sizes the buffer before it fills it.
    pub fn extend(&mut self, bytes: &[u8]) {
        assert!(bytes.len() <= self.capacity - self.len, "aligned buffer overflow");
        let at = self.start + self.len;
        self.raw[at..at + bytes.len()].copy_from_slice(bytes);
        self.len += bytes.len();
    }

    /// Fills with zeros up to the next multiple of `granularity` bytes, a divisor of [`ALIGN`].
    pub fn pad_to(&mut self, granularity: usize) {
        debug_assert!(ALIGN.is_multiple_of(granularity));
        let end = self.len.next_multiple_of(granularity);
        self.raw[self.start + self.len..self.start + end].fill(0);
        self.len = end;
    }

    /// Sets the filled length before a read into the buffer. This exposes the old content.
    ///
    /// # Panics
    /// If `len` exceeds the capacity.
    pub fn set_len(&mut self, len: usize) {
        assert!(len <= self.capacity, "aligned buffer overflow");
        self.len = len;
    }
}

impl Drop for AlignedBuf {
    fn drop(&mut self) {
        if self.capacity > KEPT_BYTES_MAX {
            crate::io::release_pages(&mut self.raw);
        }
    }
}

impl Deref for AlignedBuf {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.raw[self.start..self.start + self.len]
    }
}

impl AsRef<[u8]> for AlignedBuf {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl DerefMut for AlignedBuf {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.raw[self.start..self.start + self.len]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn is_aligned_and_pads() {
        for capacity in [1, 4095, 4096, 4097, 1 << 20] {
            let mut buf = AlignedBuf::with_capacity(capacity);
            assert!(buf.as_ptr().align_offset(ALIGN) == 0 && buf.capacity() >= capacity);
            buf.extend(&[7; 9]);
            buf.set_len(100);
            buf.set_len(9);
            buf.pad_to(8);
            assert_eq!(&buf[..], &[7, 7, 7, 7, 7, 7, 7, 7, 7, 0, 0, 0, 0, 0, 0, 0]);
            buf.pad_to(ALIGN);
            assert_eq!(buf.len(), ALIGN);
        }
    }
}
