//! Converts the arguments that C gives, and the errors that it gets.

use ogee_sdk::{Error, ErrorKind, Labels, Result};
use std::cell::RefCell;
use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::panic::{AssertUnwindSafe, catch_unwind};

thread_local! {
    pub(crate) static LAST_ERROR: RefCell<CString> = RefCell::default();
}

/// Runs the body of an exported function.
pub(crate) fn guarded(body: impl FnOnce() -> Result<c_int>) -> c_int {
    let bug = |_| Err(Error::new(ErrorKind::Internal, "a bug in libogee; see standard error"));
    catch_unwind(AssertUnwindSafe(body)).unwrap_or_else(bug).unwrap_or_else(|error| report(&error))
}

/// Stores the error's message for `ogee_last_error`, and returns the negative errno.
pub(crate) fn report(error: &Error) -> c_int {
    // This fails only in a thread that is exiting, whose thread-local storage is gone.
    let _ = LAST_ERROR.try_with(|last| last.replace(c_string(&error.to_string())));
    -match error.kind() {
        ErrorKind::NotFound => libc::ENOENT,
        ErrorKind::AlreadyExists => libc::EEXIST,
        ErrorKind::InvalidArgument | ErrorKind::Misaligned => libc::EINVAL,
        ErrorKind::OutOfRange => libc::ERANGE,
        ErrorKind::Attached | ErrorKind::InUse => libc::EBUSY,
        ErrorKind::Denied => libc::EACCES,
        ErrorKind::NeedsKey => libc::ENOKEY,
        ErrorKind::NeedsConfirmation => libc::ECANCELED,
        ErrorKind::ReadOnly => libc::EROFS,
        ErrorKind::Fenced => libc::ESTALE,
        ErrorKind::Closed | ErrorKind::Forked => libc::EBADF,
        ErrorKind::NoSpace => libc::ENOSPC,
        ErrorKind::Limit => libc::EDQUOT,
        ErrorKind::TimedOut => libc::ETIMEDOUT,
        ErrorKind::Unavailable | ErrorKind::Outdated => libc::EHOSTUNREACH,
        _ => libc::EIO,
    }
}

pub(crate) fn c_string(text: &str) -> CString {
    CString::new(text.replace('\0', " ")).unwrap_or_default()
}

pub(crate) fn invalid(why: impl Into<String>) -> Error {
    Error::new(ErrorKind::InvalidArgument, why)
}

pub(crate) fn given<T>(argument: Option<T>) -> Result<T> {
    argument.ok_or_else(|| invalid("an argument is NULL"))
}

/// Refuses flags other than `known`, and returns which of those are set.
pub(crate) fn flags_of<const N: usize>(flags: u32, known: [u32; N]) -> Result<[bool; N]> {
    match known.iter().fold(flags, |rest, flag| rest & !flag) {
        0 => Ok(known.map(|flag| flags & flag != 0)),
        rest => Err(invalid(format!("this call does not take the flags {rest:#x}"))),
    }
}

pub(crate) unsafe fn optional_text<'a>(text: *const c_char) -> Result<Option<&'a str>> {
    let text = (!text.is_null()).then(|| CStr::from_ptr(text).to_str());
    text.transpose().map_err(|_| invalid("a string is not UTF-8"))
}

pub(crate) unsafe fn text<'a>(text: *const c_char) -> Result<&'a str> {
    given(optional_text(text)?)
}

/// Converts a NULL-terminated array of C strings. A NULL array counts as empty.
pub(crate) unsafe fn array_of<T: From<String>>(mut next: *const *const c_char) -> Result<Vec<T>> {
    let mut all = vec![];
    while !next.is_null()
        && let Some(text) = optional_text(*next)?
    {
        all.push(text.to_owned().into());
        next = next.add(1);
    }
    Ok(all)
}

pub(crate) unsafe fn labels_of(labels: *const *const c_char) -> Result<Labels> {
    let split = |label: String| match label.split_once('=') {
        Some((key, value)) => Ok((key.to_owned(), value.to_owned())),
        None => Err(invalid("write a label as key=value")),
    };
    array_of(labels)?.into_iter().map(split).collect()
}

/// The limit of a listing, where 0 is none.
pub(crate) const fn limit_of(limit: usize) -> usize {
    if limit == 0 { usize::MAX } else { limit }
}

/// Rejects a `struct_size` that none of our structs can have, for example because the caller took
/// the size of a pointer.
pub(crate) fn check_struct_size(size: usize) -> Result<()> {
    if (16..=4096).contains(&size) && size.is_multiple_of(8) {
        return Ok(());
    }
    Err(invalid(format!("{size} is not the size of this struct; use OGEE_INIT or sizeof")))
}

/// Copies a struct from a caller that may have been built with an older or a newer `ogee.h`. Fields
/// that the caller's version lacks are set to zero, as are all fields if the pointer is NULL.
/// Fields that this library does not know must be zero, so that no option is silently ignored.
///
/// `T` begins with `struct_size`, and all zeros are a valid `T`. It has no padding, or a later
/// field could get an old program's garbage: `tests/manage.c` checks that.
pub(crate) unsafe fn struct_of<T>(theirs: *const T) -> Result<T> {
    let mut ours = std::mem::MaybeUninit::<T>::zeroed();
    if !theirs.is_null() {
        let size = theirs.cast::<usize>().read();
        check_struct_size(size)?;
        let known = size.min(size_of::<T>());
        if bytes(theirs.cast(), size)?[known..].iter().any(|byte| *byte != 0) {
            return Err(invalid("an option is newer than this libogee; upgrade the library"));
        }
        ours.as_mut_ptr().cast::<u8>().copy_from_nonoverlapping(theirs.cast(), known);
    }
    Ok(ours.assume_init())
}

pub(crate) unsafe fn optional_struct<T>(theirs: *const T) -> Result<Option<T>> {
    (!theirs.is_null()).then(|| struct_of(theirs)).transpose()
}

/// Returns a pointer from which a slice of `len` elements can be built. C may pass NULL for an
/// empty array, but a slice needs a non-null pointer.
pub(crate) fn start_of<T>(start: *const T, len: usize) -> Result<*mut T> {
    if len == 0 {
        return Ok(std::ptr::dangling_mut());
    }
    if start.is_null() || std::alloc::Layout::array::<T>(len).is_err() {
        return Err(invalid("a buffer is NULL, or its length is negative"));
    }
    Ok(start.cast_mut())
}

pub(crate) unsafe fn bytes<'a>(start: *const c_void, len: usize) -> Result<&'a [u8]> {
    Ok(std::slice::from_raw_parts(start_of(start.cast(), len)?, len))
}

pub(crate) unsafe fn bytes_mut<'a>(start: *mut c_void, len: usize) -> Result<&'a mut [u8]> {
    Ok(std::slice::from_raw_parts_mut(start_of(start.cast_const().cast(), len)?, len))
}

/// Runs a call that may start threads. They inherit a mask that blocks all signals: otherwise a
/// write to a dead chunkserver could end the caller's program with SIGPIPE.
pub(crate) fn without_signals<T: Send>(body: impl FnOnce() -> T + Send) -> T {
    let masked = || {
        // SAFETY: the set is filled before it is used, and only this new thread's mask changes.
        unsafe {
            let mut all = std::mem::zeroed();
            libc::sigfillset(&raw mut all);
            libc::pthread_sigmask(libc::SIG_BLOCK, &raw const all, std::ptr::null_mut());
        }
        body()
    };
    let ended = std::thread::scope(|scope| scope.spawn(masked).join());
    ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_becomes_an_error() {
        assert_eq!(guarded(|| without_signals(|| panic!("planted"))), -libc::EIO);
        assert!(LAST_ERROR.take().to_string_lossy().contains("a bug"));
    }
}
