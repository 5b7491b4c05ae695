//! [`AlignedBuf`]: a buffer for direct IO, used to write and read the log.
//!
//! It is page-aligned and holds whole pages. It never moves or grows, so the kernel can read it
//! while a write is in flight. It is cut from a larger allocation, which avoids unsafe code.

use crate::io::{release_pages, want_huge_pages};
use bytes::{Buf as _, BytesMut};
use ogee_common::limits::HUGE_PAGE_BYTES;
use std::ops::{Deref, DerefMut};

/// The alignment and granularity of direct IO, in bytes. 4 KiB works on devices with 512-byte
/// sectors and on those with 4 KiB sectors.
pub const ALIGN: usize = 4096;

/// A buffer larger than this returns its memory to the kernel when it is dropped. Log recovery
/// reads whole segments, and the allocator would otherwise keep that memory for the life of the
/// process.
const KEPT_BYTES_MAX: usize = 8 << 20;

/// Allocates at least `bytes` zeroed bytes. The address and the length are both multiples of
/// `unit`.
fn aligned_zeros(bytes: usize, unit: usize) -> BytesMut {
    let bytes = bytes.max(1).next_multiple_of(unit);
    let mut memory = BytesMut::zeroed(bytes + unit);
    memory.advance(memory.as_ptr().addr().wrapping_neg() % unit);
    memory.truncate(bytes);
    memory
}

/// Allocates at least `bytes` of unspecified content in whole huge pages, which take memory only
/// once they are used. A direct write from them reaches the disk as one piece instead of page by
/// page (ADR 0025). If the kernel has no huge pages, it uses small ones.
#[must_use]
pub fn huge_pages(bytes: usize) -> BytesMut {
    let mut memory = aligned_zeros(bytes, HUGE_PAGE_BYTES);
    want_huge_pages(&mut memory, true);
    // The allocator may have used this memory before. Release its small pages, so that the kernel
    // can back it with huge ones.
    release_pages(&mut memory);
    memory
}

/// A page-aligned byte buffer of fixed capacity. Dereferences to its filled part. The default has
/// no capacity and allocates nothing.
#[derive(Debug, Default)]
pub struct AlignedBuf {
    raw: BytesMut,
    len: usize,
    is_huge: bool,
}

impl AlignedBuf {
    /// A buffer of at least `capacity` bytes, rounded up to pages, empty and zeroed.
    #[must_use]
    pub fn with_capacity(capacity: usize) -> Self {
        Self { raw: aligned_zeros(capacity, ALIGN), len: 0, is_huge: false }
    }

    /// An empty buffer of at least `capacity` bytes in [`huge_pages`], for many writes.
    #[must_use]
    pub fn in_huge_pages(capacity: usize) -> Self {
        Self { raw: huge_pages(capacity), len: 0, is_huge: true }
    }

    /// Capacity in bytes.
    pub fn capacity(&self) -> usize {
        self.raw.len()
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
        assert!(bytes.len() <= self.capacity() - self.len, "aligned buffer overflow");
        self.raw[self.len..][..bytes.len()].copy_from_slice(bytes);
        self.len += bytes.len();
    }

    /// Fills with zeros up to the next multiple of `granularity` bytes, a divisor of [`ALIGN`].
    pub fn pad_to(&mut self, granularity: usize) {
        debug_assert!(ALIGN.is_multiple_of(granularity));
        let end = self.len.next_multiple_of(granularity);
        self.raw[self.len..end].fill(0);
        self.len = end;
    }

    /// Sets the filled length before a read into the buffer. This exposes the old content.
    ///
    /// # Panics
    /// If `len` exceeds the capacity.
    pub fn set_len(&mut self, len: usize) {
        assert!(len <= self.capacity(), "aligned buffer overflow");
        self.len = len;
    }
}

impl Drop for AlignedBuf {
    fn drop(&mut self) {
        if self.is_huge {
            want_huge_pages(&mut self.raw, false);
        }
        if self.is_huge || self.capacity() > KEPT_BYTES_MAX {
            release_pages(&mut self.raw);
        }
    }
}

impl Deref for AlignedBuf {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.raw[..self.len]
    }
}

impl AsRef<[u8]> for AlignedBuf {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl DerefMut for AlignedBuf {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.raw[..self.len]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the kernel was asked for huge pages at `address`.
    fn is_advised(address: usize) -> bool {
        let maps = procfs::process::Process::myself().and_then(|me| me.smaps()).expect("smaps");
        let own = maps.iter().find(|map| map.address.1 > address as u64).expect("a mapping");
        own.extension.vm_flags.contains(procfs::process::VmFlags::HG)
    }

    #[test]
    fn huge_pages_are_whole_and_asked_for() {
        let buf = AlignedBuf::in_huge_pages(HUGE_PAGE_BYTES + 1);
        let start = buf.as_ptr().addr();
        assert_eq!((start % HUGE_PAGE_BYTES, buf.capacity()), (0, 2 * HUGE_PAGE_BYTES));
        let is_supported = std::path::Path::new("/sys/kernel/mm/transparent_hugepage").exists();
        assert_eq!([start, start + buf.capacity() - 1].map(is_advised), [is_supported; 2]);
    }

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
