//! Prefetches the backup blocks that the guest is likely to read next: first the boot profile, in
//! order, then the neighbours of recent reads. A second task copies up the blocks that reads
//! fetched.
//!
//! `attach.rs` starts one task per writable, lazily restored volume. The task copies up each block
//! it fetches, which saves the hydrator work and lets the cache stay small. It is best effort:
//! reads and the hydrator cover any failure. It ends with the volume, or when the layer is
//! complete.
//!
//! Invariants: at most `LAZY_AHEAD_PARALLEL` blocks are in flight, or `LAZY_AHEAD_YIELDING` while a
//! guest read waits for the repository. Blocks already in the layer are not fetched. A read of a
//! block that is in flight shares that fetch (`cluster/block_cache.rs`).

use crate::attachment::Attachment;
use crate::attachment::layout::chunk_at;
use crate::backed::device::BackedDevice;
use crate::backed::fetch::{BackupAnswer, LazyBackup};
use crate::cluster::config::Workload;
use crate::failure::Result;
use crate::path::attempt::DataPath;
use crate::path::io::Unplaced;
use crate::session::ClientSession;
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt, stream};
use std::collections::VecDeque;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::mpsc;

/// Blocks that an open volume copies up concurrently in the background.
const LAZY_COPY_UPS_PARALLEL: usize = 4;
/// A prefetch or a copy-up is dropped after this long without progress.
const LAZY_COPY_UP_TIMEOUT: Duration = Duration::from_secs(30);

/// Fetches and copies up until the layer is complete. Closing the volume aborts the task.
pub(crate) async fn run(at: Weak<Attachment>, lazy: Arc<LazyBackup>, session: Arc<ClientSession>) {
    let mut profile: VecDeque<u64> = lazy.profile().await.into();
    let mut in_flight = FuturesUnordered::new();
    while !lazy.is_complete() {
        let has_room = in_flight.len() < lazy.ahead.most();
        let next = if has_room { profile.pop_front().or_else(|| lazy.ahead.next()) } else { None };
        if let Some(block) = next {
            in_flight.push(one(&at, &lazy, &session, block));
            continue;
        }
        tokio::select! {
            Some(()) = in_flight.next() => {}
            () = lazy.ahead.woken() => {}
        }
    }
}

/// Prefetches one block. The timeout stops an unresponsive repository or copyset from keeping an
/// unused volume alive.
async fn one(at: &Weak<Attachment>, lazy: &LazyBackup, session: &Arc<ClientSession>, block: u64) {
    let Some(at) = at.upgrade() else { return };
    if block >= lazy.parent.blocks() || !lazy.reserve(block) {
        return;
    }
    let mut filled = Box::pin(fill(DataPath::new(&at, session), lazy, block));
    if at.cluster.backlog.until_stalled(LAZY_COPY_UP_TIMEOUT, filled.as_mut()).await.is_err() {
        lazy.unreserve(block);
        tracing::debug!(target: "datapath", block, "cannot prefetch a block");
    }
}

async fn fill(path: DataPath<'_>, lazy: &LazyBackup, block: u64) -> Result<()> {
    let chunk = chunk_at(lazy.parent.block_start(block));
    let Some(copyset) = path.copyset(chunk, Unplaced::Fine).await? else { return Ok(()) };
    let device = BackedDevice::new(path, lazy);
    if device.has_block(copyset, block).await? {
        return Ok(());
    }
    match device.fetch(copyset, block, Workload::Bulk).await? {
        BackupAnswer::Held(Some(content)) => device.store(copyset, block, &content).await,
        _ => Ok(()),
    }
}

/// Copies up the blocks that reads have offered, while the volume is open.
pub(crate) async fn copy_up_offers(
    at: Weak<Attachment>,
    backup: Weak<LazyBackup>,
    session: Arc<ClientSession>,
    mut offers: mpsc::Receiver<u64>,
) {
    let at = &at;
    let backup = &backup;
    let session = &session;
    let copy_up_one = |block| async move {
        let (Some(at), Some(backup)) = (at.upgrade(), backup.upgrade()) else { return };
        let Some(Some(content)) = backup.cached(block) else { return };
        let device = BackedDevice::new(DataPath::new(&at, session), &backup);
        let copy_up = async {
            let chunk = chunk_at(backup.parent.block_start(block));
            match device.plain.copyset(chunk, Unplaced::Fine).await? {
                Some(copyset) => Box::pin(device.store(copyset, block, &content)).await,
                None => Ok(()),
            }
        };
        // The timeout stops a copyset without quorum from keeping an unused volume alive.
        if at.cluster.backlog.until_stalled(LAZY_COPY_UP_TIMEOUT, pin!(copy_up)).await.is_err() {
            tracing::debug!(target: "datapath", block, "an offered block was not copied up");
        }
    };
    let offers = stream::poll_fn(move |cx| offers.poll_recv(cx));
    offers.for_each_concurrent(LAZY_COPY_UPS_PARALLEL, copy_up_one).await;
}
