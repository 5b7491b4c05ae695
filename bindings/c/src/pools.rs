//! Pools, and moves of volumes between them.

use crate::border::{given, guarded, text, without_signals};
use crate::client::{give, ogee_client};
use crate::results::visit;
use std::ffi::{c_char, c_int, c_void};

/// A pool.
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
    /// All that is known about it.
    pub json: *const c_char,
}

/// Gets one pool.
pub type ogee_pool_callback =
    Option<unsafe extern "C" fn(pool: *const ogee_pool, context: *mut c_void) -> c_int>;

/// What a move would do. Bytes are estimates, without replicas.
#[repr(C)]
pub struct ogee_move_plan {
    /// Where the volume is.
    pub from_pool: *const c_char,
    /// What it will take in the new pool.
    pub copy_bytes: u64,
    /// What that pool can take.
    pub room_bytes: u64,
    /// All that is known about it.
    pub json: *const c_char,
}

/// Gets one plan.
pub type ogee_move_plan_callback =
    Option<unsafe extern "C" fn(info: *const ogee_move_plan, context: *mut c_void) -> c_int>;

/// How far a move or a restore is.
#[repr(C)]
pub struct ogee_progress {
    /// Its last one is "done", "failed" or "cancelled".
    pub state: *const c_char,
    /// What it has copied.
    pub done_bytes: u64,
    /// An estimate, or 0.
    pub total_bytes: u64,
    /// Why it makes no progress, or empty.
    pub waits_for: *const c_char,
    /// All that is known about it.
    pub json: *const c_char,
}

/// Gets one task's progress.
pub type ogee_progress_callback =
    Option<unsafe extern "C" fn(info: *const ogee_progress, context: *mut c_void) -> c_int>;

/// Lists the pools.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_list_pools(
    client: Option<&ogee_client>,
    callback: ogee_pool_callback,
    context: *mut c_void,
) -> c_int {
    guarded(|| {
        visit(&given(client)?.0.pools()?, callback, context, |pool, arena| ogee_pool {
            name: arena.text(&pool.name),
            replicas: pool.replicas,
            failures_survived: pool.failures_survived,
            available_bytes: pool.available_bytes,
            json: arena.json(pool),
        })
    })
}

/// Shows what moving a volume would do. This changes nothing. A lack of room is no error.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_plan_move(
    client: Option<&ogee_client>,
    volume: *const c_char,
    pool: *const c_char,
    callback: ogee_move_plan_callback,
    context: *mut c_void,
) -> c_int {
    guarded(|| {
        let plan = given(client)?.0.plan_move(text(volume)?, text(pool)?)?;
        visit(&[plan], callback, context, |plan, arena| ogee_move_plan {
            from_pool: arena.text(&plan.from_pool),
            copy_bytes: plan.copy_bytes,
            room_bytes: plan.room_bytes,
            json: arena.json(plan),
        })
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

/// Shows how far a move or a restore is.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_task_progress(
    client: Option<&ogee_client>,
    task: u64,
    callback: ogee_progress_callback,
    context: *mut c_void,
) -> c_int {
    guarded(|| {
        let progress = given(client)?.0.task_progress(task)?;
        visit(&[progress], callback, context, |it, arena| ogee_progress {
            state: arena.text(it.state.as_str()),
            done_bytes: it.done_bytes,
            total_bytes: it.total_bytes,
            waits_for: arena.text(&it.waits_for),
            json: arena.json(it),
        })
    })
}
