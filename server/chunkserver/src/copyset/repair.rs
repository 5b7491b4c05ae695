//! Repairs pages that fail their checksum or have none, using other replicas.
//!
//! The replica asks all peers for the bad pages of a *row* (256 pages of one version). A copy
//! counts if it has the same write index ([`crate::store::row`]), however far the peer lags. The
//! checksum alone cannot identify an outdated copy, because different pages can share it: for
//! example, all pages that end in their own CRC32C do.
//!
//! A peer is *in step* if each side has applied the other's last change to the row. If such a peer
//! has no good copy, it will never get one from the log.
//!
//! A read waits while a peer that could help is missing or out of step. It fails with `Corrupt`
//! only when all peers have answered. Under constant writes a leader is always ahead of its peers,
//! so for a waiting read it briefly holds back writes to that row.
//!
//! A repair can safely run alongside the apply task. It holds the write lock, and gives the page a
//! fresh block. It never changes which pages a row holds, or its last index. After a crash before
//! the next checkpoint, the page is simply repaired again.
//!
//! # Scrubbing
//!
//! Scrubbing reads all data, to find corruption while another replica can still repair it.
//!
//! The daemon calls this row by row, on leaders and followers, and chooses the pace and order.
//! A scrub evicts a row from the page cache before it reads it, so that it checks the disk.

use super::fetch::{FetchRequest, RowAnswer};
use super::serving::{ReadAnswer, ReadError};
use crate::limits::{READ_REPAIR_PAUSE, READ_REPAIR_ROUNDS};
use crate::store::CopysetStore;
use crate::store::error::{ChunkStoreError, ChunkStoreErrorKind, Result};
use crate::store::key::{RowKey, VersionKey, first_page, pages_of_row, row_of};
use crate::store::lookup::ChunkView;
use crate::store::page_io::{PagesRead, ReadLayout, block_runs};
use crate::store::pages::PageSet;
use crate::store::row::{PageState, Row, UNSETTLED};
use crate::store::write::{NewPage, rows_touched};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use ogee_common::checksum::crc32c;
use ogee_common::clock;
use ogee_common::id::LayerId;
use ogee_disk::ReadRoute;
use ogee_proto::data::{LayerHeader, ReadHeader};
use ogee_raft::api::SnapshotSource;
use std::error::Error;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::MutexGuard;

/// How long a read waits for the repair of other pages before it fails with "not ready".
const BUSY_READ_WAIT: Duration = Duration::from_secs(1);
/// Rows that one client read may repair from other replicas before the client must retry.
const READ_REPAIRS_MAX: usize = 16;

/// How often, and at what interval, a repair checks whether this replica has applied the entries
/// that a peer's copy of the row already reflects.
const CATCH_UP_POLLS: usize = 50;
const CATCH_UP_PAUSE: Duration = Duration::from_millis(1);
/// The longest time for which the leader holds back writes to a row, on behalf of a read that is
/// waiting for a repair of that row.
const QUIESCE_MAX: Duration = Duration::from_secs(1);

/// The longest pause between background attempts at a row that waits for a peer or for room.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(8);
/// The longest pause for a row that no peer can repair. It is long because each attempt may read
/// bad sectors on every disk.
const LOST_PAUSE_MAX: Duration = Duration::from_secs(300);

/// How the repair of a page ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RepairOutcome {
    /// The page is readable now, or it no longer exists.
    Good,
    /// A peer has applied more or fewer changes to the row than this replica, so a later attempt
    /// may succeed.
    OutOfStep,
    /// A peer did not answer, or this replica cannot rewrite pages now.
    Postponed,
    /// All peers have answered, and none has a copy that is known to be correct.
    Lost,
}

/// What one repair has heard from a peer.
#[derive(Default)]
struct Peer {
    requests: usize,
    /// The pages whose data was requested from the peer.
    asked: PageSet,
    /// `None` if the last request failed.
    answer: Option<RowAnswer>,
}

/// This replica's copy of the row that is being repaired, with its bad pages and the applied index
/// at which it was read.
struct OwnRow {
    bad: PageSet,
    row: Arc<Row>,
    applied: u64,
}

impl OwnRow {
    /// Whether the peer's answer is final for our bad pages, so that asking again cannot help.
    fn is_in_step(&self, peer: &RowAnswer) -> bool {
        let is_level = peer.applied >= self.row.last_index && self.applied >= peer.last_index();
        self.bad.iter().all(|page| match (self.row.write_index(page), peer.row.write_index(page)) {
            _ if self.row.unsettled().contains(page) => peer.row.unsettled().contains(page),
            // The peer's block has the right write index, but the peer has marked the page as
            // unsettled (see `store::row`) and will not serve it before it has repaired its own
            // row. So asking again may help.
            (Some(ours), Some(theirs)) if theirs == ours | UNSETTLED => false,
            (ours, theirs) => ours == theirs || is_level,
        })
    }

    /// The correct content of a bad page, if a peer has sent a copy with the same write index.
    fn proven<'a>(&self, page: u32, peers: &'a [Peer]) -> Option<NewPage<'a>> {
        let write_index =
            self.row.write_index(page).filter(|write_index| *write_index < UNSETTLED)?;
        let answers = peers.iter().filter_map(|peer| peer.answer.as_ref());
        let mut equal = answers.filter(|peer| peer.row.write_index(page) == Some(write_index));
        equal.find_map(|peer| match (self.row.page(page), peer.row.page(page)) {
            (PageState::Data { crc, .. }, _) => {
                peer.page(page).filter(|bytes| crc32c(bytes) == crc).map(NewPage::of)
            }
            // The page reads as zeros on the peer. This happens when an entry zeroes part of a page
            // that was already all zeros: a replica that could not read the old page marked it as
            // damaged instead.
            (_, PageState::Zero) => Some(NewPage::Zero),
            _ => peer.page(page).map(NewPage::of),
        })
    }

    /// The outcome for a page for which no peer has sent a correct copy: whether the page is lost
    /// or worth another attempt.
    fn outcome_without_proof(&self, peers: &[Peer]) -> RepairOutcome {
        let ready = || peers.iter().filter_map(|p| p.answer.as_ref());
        if !ready().all(|peer| self.is_in_step(peer)) {
            RepairOutcome::OutOfStep
        } else if peers.iter().any(|p| p.answer.is_none() || !self.bad.minus(p.asked).is_empty()) {
            RepairOutcome::Postponed
        } else {
            RepairOutcome::Lost
        }
    }
}

impl CopysetStore {
    /// Like [`CopysetStore::read`], but repairs bad pages from `others`, which must be all other
    /// voters. Returns [`ReadError::NotReady`] if a peer may still help later, and
    /// [`ReadError::Corrupt`] if none has a provably correct copy.
    pub async fn read_or_repair(
        self: &Arc<Self>,
        header: &ReadHeader,
        others: &[impl SnapshotSource],
    ) -> Result<ReadAnswer, ReadError> {
        for _ in 0..READ_REPAIRS_MAX {
            let read = self.read(header).await;
            let Err(ReadError::Corrupt { page, version, .. }) = read else { return read };
            // Limit the wait, because clients retry and their reads would pile up behind a blocked
            // repair.
            let exclusive = tokio::time::timeout(BUSY_READ_WAIT, self.repairing.lock()).await;
            let exclusive = exclusive.map_err(|_| ReadError::NotReady)?;
            let mut outcome = self.repair_locked(&exclusive, version, page, others).await;
            if matches!(outcome, Ok(RepairOutcome::OutOfStep)) {
                let row = version.row(row_of(page).0);
                self.state().quiesced = Some((row, clock::now() + QUIESCE_MAX));
                outcome = self.repair_locked(&exclusive, version, page, others).await;
                // If the peers are still behind, keep holding back writes for the client's next
                // attempt.
                if !matches!(outcome, Ok(RepairOutcome::OutOfStep)) {
                    self.state().quiesced = None;
                }
            }
            match outcome.map_err(ReadError::of_store)? {
                RepairOutcome::Good => {}
                RepairOutcome::Lost => return read,
                RepairOutcome::OutOfStep | RepairOutcome::Postponed => {
                    let copyset = self.id.0;
                    tracing::warn!(
                        copyset,
                        ?version,
                        page,
                        "a read waits for another replica of a page"
                    );
                    break;
                }
            }
        }
        Err(ReadError::NotReady)
    }

    /// Whether the leader must hold back a write or zero, because a read waits for a repair.
    #[must_use]
    pub fn is_quiesced(&self, at: &LayerHeader) -> bool {
        self.state().quiesced.is_some_and(|(key, until)| {
            key.version == Self::target(at)
                && rows_touched(at).any(|row| row == key.row)
                && clock::now() < until
        })
    }

    /// Repairs a page of a chunk version, and other bad pages in its row. `others` must be all
    /// other voters. Runs one repair at a time per copyset. Errors are always local.
    pub async fn repair(
        self: &Arc<Self>,
        version: VersionKey,
        page: u32,
        others: &[impl SnapshotSource],
    ) -> Result<RepairOutcome> {
        self.repair_locked(&self.repairing.lock().await, version, page, others).await
    }

    /// Asks each peer several times, because one that lags or is ahead may soon be in step. A peer
    /// that hangs does not delay the others.
    async fn repair_locked(
        self: &Arc<Self>,
        _exclusive: &MutexGuard<'_, ()>,
        version: VersionKey,
        page: u32,
        others: &[impl SnapshotSource],
    ) -> Result<RepairOutcome> {
        let key = version.row(row_of(page).0);
        if !self.unsettled_pages(key).await?.is_empty() {
            // The read error that made us give up on the row may have been temporary. So drop the
            // row from the cache, which makes the next lookup read it from the disk again.
            self.process.rows.lock().remove(&(self.id, key));
        }
        let asked = self.recheck(key).await?;
        let ask = |nth: usize, is_repeat: bool| async move {
            if is_repeat {
                tokio::time::sleep(READ_REPAIR_PAUSE).await;
            }
            (nth, self.ask(&others[nth], key, asked).await)
        };
        let mut requests: FuturesUnordered<_> =
            (0..others.len()).map(|nth| ask(nth, false)).collect();
        let mut peers: Vec<Peer> = others.iter().map(|_| Peer::default()).collect();
        let mut outcome = self.repair_from_peers(version, page, &peers).await?;
        while !matches!(outcome, RepairOutcome::Good | RepairOutcome::Lost)
            && let Some((nth, answer)) = requests.next().await
        {
            if let Some(theirs) = &answer {
                self.wait_for_index(theirs.last_index()).await;
            }
            peers[nth] = Peer { requests: peers[nth].requests + 1, asked, answer };
            outcome = self.repair_from_peers(version, page, &peers).await?;
            let is_exhausted = |peer: &Peer| peer.requests >= READ_REPAIR_ROUNDS;
            let is_missing = |peer: &Peer| peer.requests > 0 && peer.answer.is_none();
            if peers.iter().any(is_exhausted)
                && peers.iter().all(|p| is_exhausted(p) || is_missing(p))
            {
                break;
            }
            requests.push(ask(nth, true));
        }
        // A peer that is ahead of or behind us by a merge or a flatten has the page in another
        // version, so search by write index.
        for (other, peer) in others.iter().zip(&peers) {
            if outcome == RepairOutcome::OutOfStep && peer.answer.is_some() {
                match self.repair_by_write_index(key, asked, other).await {
                    Ok(pages) if pages.contains(row_of(page).1) => outcome = RepairOutcome::Good,
                    Ok(_) | Err(ChunkStoreError::Busy | ChunkStoreError::NoBlocks(_)) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(outcome)
    }

    /// Waits briefly until this replica has applied an entry. Under constant writes, a follower's
    /// row matches a peer's only for short moments.
    async fn wait_for_index(&self, index: u64) {
        for _ in 0..CATCH_UP_POLLS {
            if self.state().applied_index() >= index {
                return;
            }
            tokio::time::sleep(CATCH_UP_PAUSE).await;
        }
    }

    /// Fetches a peer's copy of a row. Returns `None` on failure, which postpones the repair.
    pub(super) async fn ask(
        &self,
        other: &impl SnapshotSource,
        key: RowKey,
        pages: PageSet,
    ) -> Option<RowAnswer> {
        let fetch = async {
            let answer = other.fetch(FetchRequest::Row { key, pages }.encode()).await?;
            Ok::<_, Box<dyn Error + Send + Sync>>(RowAnswer::decode(&answer)?)
        };
        let answer = fetch.await.inspect_err(|error| {
            let error = &**error as &dyn Error;
            tracing::debug!(copyset = self.id.0, ?key, error, "cannot fetch pages for a repair");
        });
        answer.ok()
    }

    /// Rewrites all bad pages in the row of `page` for which a peer has sent the correct content.
    /// Returns the outcome for `page`.
    async fn repair_from_peers(
        self: &Arc<Self>,
        version: VersionKey,
        page: u32,
        peers: &[Peer],
    ) -> Result<RepairOutcome> {
        let guard = self.write_lock.lock().await;
        let row = row_of(page).0;
        let first = first_page(row);
        let loaded = self.rows_to_change(version, pages_of_row(row)).await?;
        for answer in peers.iter().filter_map(|peer| peer.answer.as_ref()) {
            self.settle(&guard, version.row(row), &loaded, answer);
        }
        let Some(known) = self.loaded_row(&loaded, version.row(row)) else {
            return Ok(RepairOutcome::Good);
        };
        let read =
            self.read_pages_locked(&guard, &ChunkView::Version(version), pages_of_row(row)).await?;
        let own = {
            let state = self.state();
            if !state.may_rewrite() {
                return Ok(RepairOutcome::Postponed);
            }
            OwnRow { bad: read.bad_in_row(), row: known, applied: state.applied_index() }
        };
        let mut pages = vec![];
        let mut left = PageSet::EMPTY;
        for bad in own.bad.iter() {
            match own.proven(bad, peers) {
                Some(content) => pages.push((first + bad, content)),
                None => left.insert(bad),
            }
        }
        let verdict = own.outcome_without_proof(peers);
        let outcome = if left.contains(page - first) { verdict } else { RepairOutcome::Good };
        let lost = if verdict == RepairOutcome::Lost { left } else { PageSet::EMPTY };
        self.state().note_bad_pages(version.row(row), own.bad, lost);
        // A repair is not a log entry, so pass log index 0. The row then keeps the index of its
        // last change.
        match self.store_pages(&guard, 0, version, &mut pages).await {
            Ok(()) => {}
            Err(e) if e.kind() == ChunkStoreErrorKind::NoSpace => {
                return Ok(RepairOutcome::Postponed);
            }
            Err(e) => return Err(e),
        }
        if left.is_empty() {
            self.state().note_repaired(version.row(row));
        }
        drop(guard);
        self.note_pages_repaired(version.row(row), pages.len()).await?;
        Ok(outcome)
    }

    /// The number of rows (1 MiB each) that are queued for repair.
    pub fn rows_awaiting_repair(&self) -> usize {
        self.state().repair_queue_len()
    }

    /// Repairs some of the queued rows from `others`, which must be all other voters. Returns how
    /// many are good now. Local disk and metadata errors are fatal.
    pub async fn repair_queued(self: &Arc<Self>, others: &[impl SnapshotSource]) -> Result<u32> {
        if !self.state().may_rewrite() {
            return Ok(0);
        }
        let found = self.state().next_to_repair();
        let mut good = 0;
        for key in found {
            if let Some(page) = self.recheck(key).await?.iter().next() {
                let outcome = self.repair(key.version, first_page(key.row) + page, others).await?;
                if !self.recheck(key).await?.is_empty() {
                    match outcome {
                        RepairOutcome::Lost => self.state().note_lost(key, LOST_PAUSE_MAX),
                        RepairOutcome::Postponed => {
                            self.state().put_off_repair(key, RETRY_PAUSE_MAX);
                        }
                        RepairOutcome::Good | RepairOutcome::OutOfStep => {
                            self.state().put_off_repair(key, Duration::ZERO);
                        }
                    }
                    continue;
                }
            }
            good += 1;
        }
        Ok(good)
    }

    /// Reads a row's pages again and returns those that are bad. If none is, removes the row from
    /// the repair queue.
    async fn recheck(self: &Arc<Self>, key: RowKey) -> Result<PageSet> {
        let pages = pages_of_row(key.row);
        let guard = self.write_lock.lock().await;
        let read = self.read_pages_locked(&guard, &ChunkView::Version(key.version), pages).await?;
        let bad = read.bad_in_row();
        if bad.is_empty() {
            self.state().note_repaired(key);
        }
        Ok(bad)
    }

    /// Sets whether a Raft snapshot is being installed. Repairs change nothing during an install.
    pub(crate) async fn set_installing(&self, installing: bool) {
        let _guard = self.write_lock.lock().await;
        self.state().installing = installing;
    }
}

/// The result of scrubbing a row.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RowScrubbed {
    /// Pages with data that were read.
    pub pages: u32,
    /// Pages that failed their checksum.
    pub bad: u32,
    /// Bad pages that were repaired.
    pub repaired: u32,
}

impl CopysetStore {
    /// The first `limit` metadata rows after `after`, in order.
    #[must_use]
    pub fn rows_after(&self, after: Option<RowKey>, limit: usize) -> Vec<RowKey> {
        self.state().rows_after(after, limit)
    }

    /// Counts the metadata rows of these layers.
    pub async fn row_count(&self, layers: RangeInclusive<LayerId>) -> u64 {
        let mut rows = 0;
        let walk = self.walk_chunks(layers, |_, _, versions| {
            rows += versions.iter().map(|v| u64::from(v.record.rows.count_ones())).sum::<u64>();
        });
        walk.await;
        rows
    }

    /// Verifies the pages of a row and repairs bad ones from `others`. Returns `None` if the
    /// replica is not ready; retry later. Local disk and metadata errors are fatal.
    pub async fn scrub_row(
        self: &Arc<Self>,
        key: RowKey,
        others: &[impl SnapshotSource],
    ) -> Result<Option<RowScrubbed>> {
        if !self.state().may_rewrite() {
            return Ok(None);
        }
        let read = self.verify_row(key).await?;
        let pages = read.sources.iter().filter(|source| !source.is_zero()).count();
        let count = |n: usize| u32::try_from(n).expect("a row has 256 pages");
        let mut done = RowScrubbed { pages: count(pages), bad: count(read.bad.len()), repaired: 0 };
        for (page, source) in read.bad_pages(first_page(key.row)) {
            self.report_damage(&source, key.version.at.chunk.0, page);
        }
        // One repair tries all bad pages of the row, so do not start another for pages that it has
        // fixed: that would block the event loop for too long. Stop after a failure, because
        // another attempt would fail the same way.
        let mut still_bad = read.bad.clone();
        let mut has_failed = false;
        for (page, source) in read.bad_pages(first_page(key.row)) {
            let in_row = row_of(page).1 as usize;
            if !has_failed && still_bad.contains(&in_row) {
                has_failed = self.repair(key.version, page, others).await? != RepairOutcome::Good;
                let view = ChunkView::Version(key.version);
                still_bad = self.read_pages(&view, pages_of_row(key.row)).await?.bad;
            }
            let repaired = !still_bad.contains(&in_row);
            done.repaired += u32::from(repaired);
            if !repaired && source.address().is_none() {
                // Do not log pages that were already marked as damaged, because `ogee status`
                // reports them and there may be millions.
                continue;
            }
            tracing::warn!(
                target: "scrub",
                finding = "page",
                copyset = self.id().0,
                layer = key.version.at.layer.0,
                chunk = key.version.at.chunk.0,
                seq = key.version.seq.0,
                page,
                repaired,
                "a page did not match its checksum"
            );
        }
        let counters = &self.process().counters;
        counters.scrubbed_pages.fetch_add(u64::from(done.pages), Ordering::Relaxed);
        counters.scrub_bad_pages.fetch_add(u64::from(done.bad), Ordering::Relaxed);
        counters.scrub_repaired_pages.fetch_add(u64::from(done.repaired), Ordering::Relaxed);
        Ok(Some(done))
    }

    /// Reads and verifies a row from the device. If no page is bad, the result omits the pages that
    /// read as zeros, because on a thin volume they would be most of the work.
    pub(super) async fn verify_row(self: &Arc<Self>, key: RowKey) -> Result<PagesRead> {
        self.evict(key).await?;
        let view = ChunkView::Version(key.version);
        let pages = pages_of_row(key.row);
        let read = self.try_read(&view, pages, |source| !source.is_zero(), |_| ReadRoute::Cached);
        if let Some(read) = read.await? {
            return Ok(read);
        }
        self.read_pages_locked(&self.write_lock.lock().await, &view, pages_of_row(key.row)).await
    }

    /// Drops the clean pages of a row from the page cache.
    async fn evict(self: &Arc<Self>, key: RowKey) -> Result<()> {
        let view = ChunkView::Version(key.version);
        let sources = self.sources_of(&view, pages_of_row(key.row)).await?;
        let evict = self.process.on_pool(move |pool| {
            for run in block_runs(ReadLayout::of(&sources).blocks()) {
                pool.files.evict(run.first, run.range.len());
            }
            Ok(())
        });
        evict.await
    }
}
