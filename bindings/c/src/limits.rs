//! Rate limits.

use crate::border::{given, guarded, optional_struct, struct_of, text};
use crate::client::ogee_client;
use crate::results::Arena;
use ogee_sdk::{Limits, RateLimit, Result};
use std::ffi::{c_char, c_int};

/// The most IOs or bytes in a second.
#[repr(C)]
pub struct ogee_rate {
    /// Set by OGEE_INIT.
    pub struct_size: usize,
    /// The sustained rate; 0 is no limit. For bytes at least 65,536.
    pub rate: u64,
    /// A higher rate that is allowed after the volume has been idle, or 0 for none.
    pub burst: u64,
    /// How many seconds a burst may last, 1 to 3,600.
    pub burst_seconds: u64,
}

/// The rate limits of a volume. A field that is NULL means no limit, except in ogee_set_limits,
/// where it leaves that limit unchanged. To remove a limit there, pass a `rate` of 0.
#[repr(C)]
pub struct ogee_limits {
    /// Set by OGEE_INIT.
    pub struct_size: usize,
    /// All IOs.
    pub iops: *const ogee_rate,
    /// Reads.
    pub read_iops: *const ogee_rate,
    /// Writes and discards.
    pub write_iops: *const ogee_rate,
    /// Bytes read and written.
    pub bytes: *const ogee_rate,
    /// Bytes read.
    pub read_bytes: *const ogee_rate,
    /// Bytes written.
    pub write_bytes: *const ogee_rate,
}

unsafe fn rate_of(rate: *const ogee_rate) -> Result<Option<RateLimit>> {
    Ok(optional_struct(rate)?.map(|given| RateLimit {
        rate: given.rate,
        burst: given.burst,
        burst_seconds: given.burst_seconds.try_into().unwrap_or(u32::MAX),
    }))
}

pub(crate) unsafe fn limits_of(limits: *const ogee_limits) -> Result<Limits> {
    let limits = struct_of(limits)?;
    Ok(Limits {
        iops: rate_of(limits.iops)?,
        read_iops: rate_of(limits.read_iops)?,
        write_iops: rate_of(limits.write_iops)?,
        bytes: rate_of(limits.bytes)?,
        read_bytes: rate_of(limits.read_bytes)?,
        write_bytes: rate_of(limits.write_bytes)?,
    })
}

pub(crate) fn lend_limits(limits: &Limits, arena: &mut Arena) -> *const ogee_limits {
    let rate = |RateLimit { rate, burst, burst_seconds }| ogee_rate {
        struct_size: size_of::<ogee_rate>(),
        rate,
        burst,
        burst_seconds: burst_seconds.into(),
    };
    let limits = ogee_limits {
        struct_size: size_of::<ogee_limits>(),
        iops: arena.optional(limits.iops.map(rate)),
        read_iops: arena.optional(limits.read_iops.map(rate)),
        write_iops: arena.optional(limits.write_iops.map(rate)),
        bytes: arena.optional(limits.bytes.map(rate)),
        read_bytes: arena.optional(limits.read_bytes.map(rate)),
        write_bytes: arena.optional(limits.write_bytes.map(rate)),
    };
    arena.one(limits)
}

/// Changes a volume's IO rate limits. They apply to its current writer at once.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_set_limits(
    client: Option<&ogee_client>,
    volume: *const c_char,
    limits: *const ogee_limits,
) -> c_int {
    guarded(|| given(client)?.0.set_limits(text(volume)?, limits_of(limits)?).map(|_| 0))
}
