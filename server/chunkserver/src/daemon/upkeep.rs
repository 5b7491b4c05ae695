//! Work that nobody waits for: checkpoints, so that the log can be purged; the watch over free
//! space; the address book kept over restarts.
//!
//! Invariant: one copyset is checkpointed at a time, so that flushes stay smooth. When which is
//! due: [`super::schedule`].

use super::control::{Control, PeerBook};
use super::copysets::{Copysets, Hosted};
use super::schedule::{Now, Schedule, log_bytes_max};
use crate::store::SpaceState;
use ogee_common::clock;
use ogee_common::id::CopysetId;
use ogee_disk::{Batch, Durability, MetaStore, Table};
use ogee_raft::{RaftProcess, Wal};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// The loop looks at everything this often.
const TURN: Duration = Duration::from_millis(250);
/// When nothing was written to the log in so many turns, copysets are looked at only once in as
/// many: to look at a thousand that do nothing costs half a per cent of a core.
const QUIET_TURNS: u32 = 8;
/// Of the planes that are due one in so many is freed in a turn.
const PLANES_SPREAD: usize = 32;
/// No more than so many, also on a full disk: checkpoints and the look at free space wait for it.
const PLANES_AT_ONCE: usize = 64;
/// Key and table of the address book: for each chunkserver 4 bytes id, then the address as text,
/// postcard.
const TABLE_BOOK: Table = Table::new(33, "address_book");
const BOOK_KEY: &[u8] = b"book";

/// The loop of upkeep; its owner drops it.
pub(super) struct Upkeep {
    pub(super) copysets: Arc<Copysets>,
    pub(super) control: Arc<Control>,
    pub(super) book: Arc<PeerBook>,
    pub(super) meta: Arc<dyn MetaStore>,
    pub(super) wal: Wal,
    pub(super) raft: Arc<RaftProcess>,
}

impl Upkeep {
    /// Runs until dropped.
    pub(super) async fn run(self) {
        let mut schedule = Schedule::default();
        let mut saved = self.book.all();
        let log_bytes =
            log_bytes_max(self.control.dir.usage().map_or(u64::MAX, |usage| usage.total_bytes));
        let (mut written, mut quiet) = (0, 0u32);
        loop {
            tokio::time::sleep(TURN).await;
            let space = self.control.refresh_space();
            let records = self.wal.stats().records;
            let is_quiet =
                std::mem::replace(&mut written, records) == records && space == SpaceState::Roomy;
            quiet = if is_quiet { quiet.wrapping_add(1) } else { 0 };
            if quiet > QUIET_TURNS && !quiet.is_multiple_of(QUIET_TURNS) {
                continue;
            }
            for hosted in self.copysets.all() {
                hosted.end_if_failed().await;
            }
            let part = match space {
                SpaceState::Full => 1,
                SpaceState::Roomy if quiet > QUIET_TURNS => PLANES_SPREAD / QUIET_TURNS as usize,
                SpaceState::Roomy => PLANES_SPREAD,
            };
            self.free_planes(part).await;
            for copyset in self.due(&mut schedule, log_bytes).await {
                let Some(hosted) = self.copysets.get(copyset) else { continue };
                checkpoint(&hosted).await;
            }
            let now = self.book.all();
            if now != saved {
                save_book(&*self.meta, &now);
                saved = now;
            }
        }
    }

    /// Gives back the n-th part of what no page needs: a file system that tells the disk of it
    /// holds up everybody's flushes meanwhile.
    async fn free_planes(&self, n: usize) {
        let all = self.copysets.all();
        let mut most = all
            .iter()
            .map(|hosted| hosted.store.planes_due())
            .sum::<usize>()
            .div_ceil(n)
            .min(PLANES_AT_ONCE);
        for hosted in all {
            match hosted.store.free_planes(most).await {
                Ok(freed) => most -= freed,
                // It has noted what the replica must not survive.
                Err(error) => {
                    tracing::warn!(copyset = %hosted.copyset, error = &error as &dyn std::error::Error, "free what no page needs");
                }
            }
        }
    }

    /// The copysets that need a checkpoint now; the log is trimmed to `log_bytes`.
    async fn due(&self, schedule: &mut Schedule, log_bytes: u64) -> Vec<CopysetId> {
        let pressure = self.wal.pressure();
        // A full disk wants the oldest segment back, however short the log is.
        let keep = if pressure.no_space { pressure.bytes.saturating_sub(1) } else { u64::MAX };
        let held = self.raft.trim_log(keep.min(log_bytes)).await;
        let now = |hosted: &Hosted| Now {
            copyset: hosted.copyset,
            applied: hosted.group.applied_index(),
            asks: hosted.store.checkpoint_due()
                || hosted.store.should_settle()
                || hosted.store.should_unlink(),
            holds: held.contains(&u64::from(hosted.copyset.0)),
        };
        let copysets: Vec<Now> = self.copysets.all().iter().map(now).collect();
        let log = self.wal.stats();
        // A place is free again only after a checkpoint, so what was placed counts as if it were in
        // the log.
        schedule.turn(clock::now(), log.bytes + log.placed_bytes, &copysets)
    }
}

/// Checkpoints a replica; a failure is the replica's own end and is reported by its state.
pub(super) async fn checkpoint(hosted: &Hosted) {
    if let Err(error) = hosted.group.checkpoint().await {
        tracing::warn!(copyset = %hosted.copyset, %error, "checkpoint");
    }
}

fn save_book(meta: &dyn MetaStore, peers: &[(u32, SocketAddr)]) {
    let mut batch = Batch::new();
    let bytes = postcard::to_stdvec(peers).expect("addresses always encode");
    batch.put(TABLE_BOOK, BOOK_KEY, &bytes);
    if let Err(error) = meta.write(batch, Durability::Deferred) {
        tracing::warn!(error = &error as &dyn std::error::Error, "keep the address book");
    }
}

/// What was kept; nothing when there is none or it is unreadable, since the MDS tells it anyway.
pub(super) fn load_book(meta: &dyn MetaStore) -> Vec<(u32, SocketAddr)> {
    let row = meta.get(TABLE_BOOK, BOOK_KEY).ok().flatten();
    row.and_then(|bytes| postcard::from_bytes(&bytes).ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_disk::MemStore;

    #[test]
    fn the_address_book_survives() {
        let meta = MemStore::new();
        assert_eq!(load_book(&meta), vec![]);
        let peers = vec![(1, "127.0.0.1:7100".parse().expect("an address"))];
        save_book(&meta, &peers);
        assert_eq!(load_book(&meta), peers);
    }
}
