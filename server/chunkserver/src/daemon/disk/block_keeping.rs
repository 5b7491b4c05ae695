//! Background work on the data blocks: freeing them, resizing the pool, and defragmentation.
//!
//! Invariant: none of it goes through Raft, so a stalled copyset cannot hold it up.

use crate::store::block_pool::unless_full;
use crate::store::error::Result;
use crate::store::{ChunkStore, CopysetStore, Throttle};
use ogee_common::checksum::PAGE;
use ogee_common::limits::ROWS_PER_CHUNK;
use ogee_common::sim;
use ogee_jobs::Jobs;
use std::sync::{Arc, Weak};
use std::time::Duration;

const TICK: Duration = Duration::from_millis(500);
/// Empty slabs are kept for this many ticks: writing a block again is cheaper than writing a new one.
const SURPLUS_TICKS: usize = 20;
/// Slabs given back in a tick. A file system that sends discards stalls all flushes meanwhile.
const SHRINK_SLABS_MAX: u64 = 32;
/// A chunk is defragmented once nobody has written to it for this long.
const DEFRAG_DELAY: Duration = Duration::from_secs(10);
/// The same in simulations, which last only seconds.
const DEFRAG_DELAY_SIMULATED: Duration = Duration::from_millis(300);
/// The rate of defragmentation on an idle chunkserver.
const DEFRAG_BYTES_PER_SECOND: u64 = 64 << 20;
/// Beside guests the rate is this many times lower.
const DEFRAG_SLOWDOWN: usize = 32;
/// Bytes charged to that rate for looking at a row.
const ROW_COST_BYTES: usize = 1 << 10;

/// Runs until dropped. The store notes its own errors, and stops the replica or the process.
pub(crate) async fn run(store: Arc<ChunkStore>, jobs: Jobs) {
    tokio::join!(free_blocks(&store, &jobs), resize(&store, &jobs), defragment(&store, &jobs));
}

/// Weak references, so that a long round does not keep a replica from closing.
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
        let idle = surplus.into_iter().fold(SHRINK_SLABS_MAX, u64::min);
        surplus = surplus.map(|slabs| slabs - idle);
        let work = store.on_pool(move |pool| {
            pool.files.verify()?;
            unless_full(pool.write_back())?;
            pool.shrink(pool.reserve_deficit_slabs()?.clamp(idle, SHRINK_SLABS_MAX))?;
            pool.top_up()
        });
        let _ = jobs.begin("block-pool").end(unless_full(work.await));
    }
}

async fn defragment(store: &ChunkStore, jobs: &Jobs) {
    let throttle = Throttle::new(DEFRAG_BYTES_PER_SECOND);
    let delay = if sim::running() { DEFRAG_DELAY_SIMULATED } else { DEFRAG_DELAY };
    loop {
        tokio::time::sleep(delay).await;
        for copyset in copysets(store) {
            let _ = defragment_copyset(store, &copyset, &throttle, jobs).await;
        }
    }
}

async fn defragment_copyset(
    store: &ChunkStore,
    copyset: &Weak<CopysetStore>,
    throttle: &Throttle,
    jobs: &Jobs,
) -> Result<()> {
    let chunks = if_healthy(copyset).map(|copyset| copyset.take_scattered()).unwrap_or_default();
    let mut served = store.guests.count();
    let mut slowdown = DEFRAG_SLOWDOWN;
    for at in chunks {
        throttle.pass(ROWS_PER_CHUNK as usize * ROW_COST_BYTES * slowdown).await;
        let is_idle = std::mem::replace(&mut served, store.guests.count()) == served;
        slowdown = if is_idle { 1 } else { DEFRAG_SLOWDOWN };
        for row in (0..).take(ROWS_PER_CHUNK as usize) {
            let Some(copyset) = if_healthy(copyset) else { return Ok(()) };
            let step = jobs.begin_on("defragment", format!("copyset {}", copyset.id().0));
            let pages = step.end(copyset.defragment(at, row).await)?;
            drop(copyset);
            if pages > 0 {
                throttle.pass(pages * PAGE * slowdown).await;
            }
        }
    }
    Ok(())
}
