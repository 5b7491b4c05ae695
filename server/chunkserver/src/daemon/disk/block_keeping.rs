//! Background work on the data blocks: freeing them, resizing the pool, and cleaning.
//!
//! Invariant: none of it goes through Raft, so a stalled copyset cannot hold it up.

use crate::limits::LONG_STEP;
use crate::store::block_pool::unless_full;
use crate::store::{ChunkStore, CleanerStep, CopysetStore};
use ogee_common::{clock, sim};
use ogee_jobs::Jobs;
use std::sync::{Arc, Weak};
use std::time::Duration;

const TICK: Duration = Duration::from_millis(500);
/// Empty slabs are kept for this many ticks before they are given back, because rewriting a block
/// is cheaper than writing a newly allocated one.
const SURPLUS_TICKS: usize = 20;
/// The most slabs given back per tick. It is small because a file system that sends discards stalls
/// all flushes meanwhile.
const SHRINK_SLABS: u64 = 32;
/// Replaces `SHRINK_SLABS` as the limit per tick when a very large number of slabs is empty.
const SHRINK_SLABS_MAX: u64 = 256;
/// How often a resting cleaner looks for work.
const CLEANER_TICK: Duration = Duration::from_secs(1);
/// Replaces `CLEANER_TICK` in simulations, which last only seconds.
const CLEANER_TICK_SIMULATED: Duration = Duration::from_millis(300);
/// Rate limit for the data that the cleaner moves to other blocks.
const CLEANER_BYTES_PER_SECOND: u64 = 128 << 20;
/// While guests are active, the cleaner pauses for this multiple of each step's duration, so it
/// uses a sixteenth of the disk's time.
const CLEANER_REST: u32 = 15;
/// Upper limit of the cleaner's pause after a step while guests are active.
const CLEANER_REST_MAX: Duration = Duration::from_secs(10);
/// A step counts as at least this long when the pause after it is calculated.
const CLEANER_STEP_MIN: Duration = Duration::from_millis(1);

/// Frees blocks, resizes the pool and runs the cleaner, until dropped. Errors are not returned,
/// because the store records them and stops the replica or the process itself.
pub(crate) async fn run(store: Arc<ChunkStore>, jobs: Jobs) {
    tokio::join!(free_blocks(&store, &jobs), resize(&store, &jobs), clean(&store, &jobs));
}

/// The open copysets, as weak references so that a long loop over them does not keep a replica from
/// closing.
fn copysets(store: &ChunkStore) -> Vec<Weak<CopysetStore>> {
    store.open_copysets().iter().map(Arc::downgrade).collect()
}

fn if_healthy(copyset: &Weak<CopysetStore>) -> Option<Arc<CopysetStore>> {
    copyset.upgrade().filter(|copyset| copyset.fault().is_none())
}

async fn free_blocks(store: &ChunkStore, jobs: &Jobs) {
    loop {
        tokio::time::sleep(TICK).await;
        store.open_copysets().iter().for_each(|copyset| copyset.close_idle_transfers());
        for copyset in copysets(store) {
            if let Some(copyset) = if_healthy(&copyset).filter(|c| c.wants_checkpoint()) {
                let step = jobs.begin_on("free-blocks", format!("copyset {}", copyset.id().0));
                let _ = step.end(copyset.checkpoint().await);
            }
        }
    }
}

async fn resize(store: &ChunkStore, jobs: &Jobs) {
    let mut surplus = [0; SURPLUS_TICKS];
    for tick in (0..SURPLUS_TICKS).cycle() {
        tokio::time::sleep(TICK).await;
        surplus[tick] = store.pool.surplus_slabs();
        let most = (surplus[tick] / SHRINK_SLABS_MAX).clamp(SHRINK_SLABS, SHRINK_SLABS_MAX);
        let idle = surplus.into_iter().fold(most, u64::min);
        surplus = surplus.map(|slabs| slabs - idle);
        let work = store.on_pool(move |pool| {
            pool.files.verify()?;
            unless_full(pool.write_back())?;
            pool.shrink(pool.reserve_deficit_slabs()?.clamp(idle, most))?;
            pool.top_up()
        });
        let _ = jobs.begin("block-pool").end(unless_full(work.await));
    }
}

async fn clean(store: &ChunkStore, jobs: &Jobs) {
    let tick = if sim::running() { CLEANER_TICK_SIMULATED } else { CLEANER_TICK };
    let mut pause = tick;
    loop {
        let served = store.guests.count();
        tokio::time::sleep(pause).await;
        let began = clock::now();
        let step = jobs.begin("cleaner").may_take(LONG_STEP);
        pause = match step.end(Box::pin(store.clean()).await) {
            Ok(CleanerStep::Worked { moved_bytes }) => {
                pause_after(moved_bytes, began.elapsed(), store.guests.count() != served)
            }
            Ok(CleanerStep::Resting) | Err(_) => tick,
        };
    }
}

fn pause_after(moved_bytes: u64, took: Duration, has_guests: bool) -> Duration {
    let at_full_rate = Duration::from_micros(moved_bytes * 1_000_000 / CLEANER_BYTES_PER_SECOND);
    let time = at_full_rate.max(took).max(CLEANER_STEP_MIN);
    if has_guests { (time * CLEANER_REST).min(CLEANER_REST_MAX) } else { time - took }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cleaner_gives_way_to_guests_but_does_not_starve() {
        let ms = Duration::from_millis;
        assert_eq!(pause_after(16 << 20, ms(25), false), ms(100));
        assert_eq!(pause_after(1 << 20, ms(100), false), ms(0));
        assert_eq!(pause_after(1 << 20, ms(100), true), ms(1500));
        assert_eq!(pause_after(1 << 20, ms(60_000), true), CLEANER_REST_MAX);
    }
}
