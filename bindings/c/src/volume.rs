//! Open volumes, and IO that blocks.

use crate::border::{
    bytes, bytes_mut, flags_of, given, guarded, optional_text, start_of, text, without_signals,
};
use crate::client::{OGEE_FORCE, OGEE_WRITE, ogee_client};
use libc::iovec;
use ogee_sdk::blocking::Volume;
use ogee_sdk::{Access, Extent, Result};
use std::ffi::{c_char, c_int, c_void};
use std::io::{IoSlice, IoSliceMut};

/// An open volume or snapshot. Any number of IOs may be in flight. A write that has completed is
/// durable on a majority of replicas, and every later read sees it. Reads of a read-only handle
/// fail with -ENOENT if its volume or snapshot is deleted or rolled back.
pub struct ogee_volume(pub(crate) Volume);

/// A callback that receives one range, which is never empty and may be many GiB long. If `is_zero`
/// is set, the range reads as zeros, so there is no need to read it.
pub type ogee_extent_callback = Option<
    unsafe extern "C" fn(offset: u64, len: u64, is_zero: bool, context: *mut c_void) -> c_int,
>;

pub(crate) unsafe fn sources<'a>(iov: *const iovec, count: usize) -> Result<Vec<IoSlice<'a>>> {
    let all = std::slice::from_raw_parts(start_of(iov, count)?, count);
    all.iter().map(|v| bytes(v.iov_base, v.iov_len).map(IoSlice::new)).collect()
}

pub(crate) unsafe fn targets<'a>(iov: *const iovec, count: usize) -> Result<Vec<IoSliceMut<'a>>> {
    let all = std::slice::from_raw_parts(start_of(iov, count)?, count);
    all.iter().map(|v| bytes_mut(v.iov_base, v.iov_len).map(IoSliceMut::new)).collect()
}

/// Opens a volume or a snapshot. Without flags, the handle is read-only, and another client may be
/// writing the volume. Flags: OGEE_WRITE, and with it OGEE_FORCE.
///
/// A volume has one writer at a time, so OGEE_WRITE fails with -EBUSY if it already has one, even
/// in this client. OGEE_FORCE takes the volume from another client. The call also fails with -EROFS
/// for writing to a snapshot, with -ENOKEY without the key of an encrypted volume, and with -EINVAL
/// while the volume reads from a backup whose repository is not in `repo_config`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_open(
    client: Option<&ogee_client>,
    name: *const c_char,
    flags: u32,
    volume: Option<&mut *mut ogee_volume>,
) -> c_int {
    guarded(|| {
        let client = given(client)?;
        let volume = given(volume)?;
        let name = text(name)?;
        let access = match flags_of(flags, [OGEE_WRITE, OGEE_FORCE])? {
            [false, _] => Access::Read,
            [true, false] => Access::Write,
            [true, true] => Access::Steal,
        };
        *volume =
            Box::into_raw(Box::new(ogee_volume(without_signals(|| client.0.open(name, access))?)));
        Ok(0)
    })
}

/// Waits for the writes in flight, and releases the volume so that others can open it for writing.
/// Frees the handle even after an error; -EHOSTUNREACH loses no completed write. NULL is allowed.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_close(volume: Option<Box<ogee_volume>>) -> c_int {
    guarded(|| volume.map_or(Ok(0), |volume| volume.0.close().map(|()| 0)))
}

/// The id of the volume; for a snapshot, that of its volume.
#[unsafe(no_mangle)]
pub extern "C" fn ogee_volume_id(volume: Option<&ogee_volume>) -> u64 {
    volume.map_or(0, |volume| volume.0.id())
}

/// Like ogee_resize, and waits until this handle can write to the new part.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_grow(volume: Option<&ogee_volume>, size_bytes: u64) -> c_int {
    guarded(|| given(volume)?.0.resize(size_bytes).map(|()| 0))
}

/// The size in bytes. It grows when the volume is resized only if this handle is open for writing.
#[unsafe(no_mangle)]
pub extern "C" fn ogee_size(volume: Option<&ogee_volume>) -> u64 {
    volume.map_or(0, |volume| volume.0.size_bytes())
}

/// The logical sector size in bytes: 512 or 4096. Offsets and lengths must be multiples of it.
#[unsafe(no_mangle)]
pub extern "C" fn ogee_sector_size(volume: Option<&ogee_volume>) -> u32 {
    volume.map_or(0, |volume| volume.0.sector_bytes())
}

/// Fills the whole buffer from byte `offset`, and returns 0. Ranges that were never written read as
/// zeros.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_read(
    volume: Option<&ogee_volume>,
    buffer: *mut c_void,
    len: usize,
    offset: u64,
) -> c_int {
    guarded(|| given(volume)?.0.read_at(bytes_mut(buffer, len)?, offset).map(|()| 0))
}

/// Writes the whole buffer at byte `offset`, and returns 0 when it is durable. After an error other
/// than -EINVAL, -ERANGE and -EROFS, any part may have been written. After -ETIMEDOUT, the write
/// may also still take effect later; ogee_flush waits until it cannot. After -ESTALE, this handle
/// can never write again.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_write(
    volume: Option<&ogee_volume>,
    buffer: *const c_void,
    len: usize,
    offset: u64,
) -> c_int {
    guarded(|| given(volume)?.0.write_at(bytes(buffer, len)?, offset).map(|()| 0))
}

/// Like ogee_read, but fills several buffers from one range. The buffers must not overlap. Only
/// their total length must be whole sectors.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_readv(
    volume: Option<&ogee_volume>,
    iov: *const iovec,
    count: usize,
    offset: u64,
) -> c_int {
    guarded(|| given(volume)?.0.read_vectored_at(&mut targets(iov, count)?, offset).map(|()| 0))
}

/// Like ogee_write, but writes several buffers to one range. Only their total length must be whole
/// sectors.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_writev(
    volume: Option<&ogee_volume>,
    iov: *const iovec,
    count: usize,
    offset: u64,
) -> c_int {
    guarded(|| given(volume)?.0.write_vectored_at(&sources(iov, count)?, offset).map(|()| 0))
}

/// Makes a range read as zeros, and frees its space. It counts as a write.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_discard(
    volume: Option<&ogee_volume>,
    offset: u64,
    len: u64,
) -> c_int {
    guarded(|| given(volume)?.0.discard(offset, len).map(|()| 0))
}

/// Waits until no earlier write can change the volume any more, not even one that timed out. It
/// does not report their errors. Completed writes need no flush.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_flush(volume: Option<&ogee_volume>) -> c_int {
    guarded(|| given(volume)?.0.flush().map(|()| 0))
}

/// Lists the ranges that differ from the earlier snapshot `since`, with a granularity of 4 KiB. For
/// a clone, that may be a snapshot of its source. If `since` is NULL, lists the ranges that hold
/// data; everything else reads as zeros. The ranges come in ascending order, and adjacent ones are
/// not always merged.
///
/// To reproduce this content, copy the ranges onto a copy of `since`, and resize the copy to this
/// size. No change is ever missed: if the two cannot be compared, for example after a rollback, the
/// ranges cover the whole volume. Call this on a snapshot, because a live volume can change during
/// the listing.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_changes(
    volume: Option<&ogee_volume>,
    since: *const c_char,
    callback: ogee_extent_callback,
    context: *mut c_void,
) -> c_int {
    guarded(|| {
        let callback = given(callback)?;
        let extents = match optional_text(since)? {
            Some(since) => given(volume)?.0.changes_since(since)?,
            None => given(volume)?.0.allocated(),
        };
        for extent in extents {
            let Extent { offset, len, is_zero } = extent?;
            let stop = callback(offset, len, is_zero, context);
            if stop != 0 {
                return Ok(stop);
            }
        }
        Ok(0)
    })
}
