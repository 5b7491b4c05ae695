//! Pools, and moves of volumes between them.

use crate::border::{c_string, given, guarded, text, without_signals};
use crate::client::{give, ogee_client};
use ogee_sdk::{PoolInfo, TaskState};
use std::ffi::{c_char, c_int, c_void};

/// A pool. Later versions may add fields at the end.
#[repr(C)]
pub struct ogee_pool {
    /// Its name.
    pub name: *const c_char,
    /// How many copies it keeps.
    pub replicas: u32,
    /// Zones that may fail without stopping IO.
    pub failures_survived: u32,
    /// How much more volumes can write at most.
    pub available_bytes: u64,
}

/// Gets one pool.
pub type ogee_pool_callback =
    Option<unsafe extern "C" fn(pool: *const ogee_pool, context: *mut c_void) -> c_int>;

/// Lists the pools.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_list_pools(
    client: Option<&ogee_client>,
    callback: ogee_pool_callback,
    context: *mut c_void,
) -> c_int {
    guarded(|| {
        let callback = given(callback)?;
        let visit = |pool: &PoolInfo| {
            let name = c_string(&pool.name);
            let pool = ogee_pool {
                name: name.as_ptr(),
                replicas: pool.replicas,
                failures_survived: pool.failures_survived,
                available_bytes: pool.available_bytes,
            };
            callback(&raw const pool, context)
        };
        Ok(given(client)?.0.pools()?.iter().map(visit).find(|stop| *stop != 0).unwrap_or(0))
    })
}

/// Starts to move a volume and its snapshots to another pool, while IO goes on. `throttle` is in
/// bytes per second; 0 is no limit. `task` may be NULL. If it is in that pool, this is -EEXIST.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_start_move(
    client: Option<&ogee_client>,
    volume: *const c_char,
    pool: *const c_char,
    throttle: u64,
    task: Option<&mut u64>,
) -> c_int {
    guarded(|| Ok(give(given(client)?.0.start_move(text(volume)?, text(pool)?, throttle)?, task)))
}

/// Waits until the volume of a move is in its new pool. A failed or cancelled move is -EIO.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_wait_for_move(client: Option<&ogee_client>, task: u64) -> c_int {
    guarded(|| {
        let client = given(client)?;
        without_signals(|| client.0.wait_for_move(task)).map(|_| 0)
    })
}

/// Returns 1 until a move or a restore has ended in any way, and then 0. The total is an estimate,
/// or 0. Both pointers may be NULL.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_task_progress(
    client: Option<&ogee_client>,
    task: u64,
    done_bytes: Option<&mut u64>,
    total_bytes: Option<&mut u64>,
) -> c_int {
    guarded(|| {
        let progress = given(client)?.0.task_progress(task)?;
        give(progress.done_bytes, done_bytes);
        give(progress.total_bytes, total_bytes);
        let ends = [TaskState::Done, TaskState::Failed, TaskState::Cancelled];
        Ok(c_int::from(!ends.contains(&progress.state)))
    })
}
