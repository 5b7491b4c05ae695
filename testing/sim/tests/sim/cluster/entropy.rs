//! Random bytes and time of day of the simulation's thread: replaces the two functions of the C
//! library that everything asks, so that hash maps, `rand`, openraft, tokio and hyper repeat
//! themselves with a seed.
//!
//! Invariants: on a thread that was not seeded both functions do what the system does; a seeded
//! thread draws from one stream, in the order of execution, which is the same in every run because
//! the simulation has one thread.
#![allow(unsafe_code)]

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::cell::RefCell;
use std::mem::ManuallyDrop;

thread_local! {
    // It must have no destructor: the allocator reads the clock after destructors have run.
    static RNG: RefCell<Option<ManuallyDrop<StdRng>>> = const { RefCell::new(None) };
}

/// From now on this thread draws its random bytes from `seed`.
pub(crate) fn seed(seed: u64) {
    RNG.set(Some(ManuallyDrop::new(StdRng::seed_from_u64(seed))));
}

/// The C library's function of this name.
///
/// # Safety
/// `buf` is writable for `len` bytes.
// SAFETY: it has the C library's signature and keeps its promise: it writes at most `len` bytes to
// `buf` and says how many.
#[unsafe(no_mangle)]
pub(crate) unsafe extern "C" fn getrandom(buf: *mut u8, len: usize, flags: u32) -> isize {
    let Some(mut rng) = RNG.take() else {
        // SAFETY: the caller's promise is the system call's.
        let rc = unsafe { libc::syscall(libc::SYS_getrandom, buf, len, flags) };
        return isize::try_from(rc).unwrap_or(-1);
    };
    for i in 0..len {
        // SAFETY: `i` is below `len`.
        unsafe { *buf.add(i) = rng.random() };
    }
    RNG.set(Some(rng));
    isize::try_from(len).unwrap_or(-1)
}

/// The C library's function of this name.
///
/// # Safety
/// `time` is writable.
// SAFETY: it has the C library's signature and keeps its promise: it fills `time` and gives 0, or
// fails.
#[unsafe(no_mangle)]
pub(crate) unsafe extern "C" fn clock_gettime(
    clock: libc::clockid_t,
    time: *mut libc::timespec,
) -> libc::c_int {
    let simulated = RNG.with_borrow(Option::is_some).then(ogee_common::sim::tick_ns).flatten();
    let Some(now) = simulated else {
        // SAFETY: the caller's promise is the system call's.
        let rc = unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) };
        return libc::c_int::try_from(rc).unwrap_or(-1);
    };
    let part = |n: u64| i64::try_from(n).unwrap_or(0);
    // SAFETY: `time` is writable.
    unsafe {
        *time =
            libc::timespec { tv_sec: part(now / 1_000_000_000), tv_nsec: part(now % 1_000_000_000) }
    };
    0
}
