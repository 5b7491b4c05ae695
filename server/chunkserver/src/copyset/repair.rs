//! Repairs pages that fail their checksum, using other replicas.
//!
//! The replica asks each peer for the *row* (256 pages of one version) that holds the page. It
//! accepts only pages that provably equal its own lost content:
//! - If we know the page's checksum, the peer's must be the same. The decoder has verified the
//!   bytes against it.
//! - A *damaged* page has no checksum, so both rows must result from the same entries. The peer
//!   must have applied our row's last change before reading its row, and its row must hold nothing
//!   later. Rows are a function of the log, so equal prefixes mean equal pages.
//!
//! If the peer lags, is ahead or also has a bad page, the read returns `Corrupt` and the client
//! retries.
//!
//! A repair can safely run alongside the apply task. It holds the gate and writes only bytes that
//! the current row already describes, so replay still converges (module docs of `store`). It never
//! changes which pages a row holds, or its last index. The next checkpoint flushes the file, and
//! stops the replica if that fails. After a crash before then, the page is simply repaired again.
//!
//! # Scrubbing
//!
//! Scrubbing reads all data, to find corruption while another replica can still repair it.
//!
//! The daemon calls this row by row, on leaders and followers, and chooses the pace and order.
//! Invariants: a page counts as bad only if it fails its checksum while nothing changes it *and*
//! the replica has replayed all that an earlier process may have applied. Until then the file may
//! legitimately be newer than the row. Only a repair rewrites pages.
//!
//! Reads go through the page cache, so corruption under a cached page is found only after eviction.
//!
//! ## Comparing replicas
//!
//! A scrub also compares the replicas' bitmaps and checksums row by row, while entries are applied.
//!
//! A row is a function of the log, so replicas that applied the same entries to it must agree. Log
//! indexes decide which rows are comparable. Each side reports its applied index *before* and
//! *after* reading its rows: they include all entries up to the first and none above the second.
//! For each row it also reports an upper bound on the index of the last change.
//!
//! - Both have the row. The rows must be equal if each side's *before* covers the other's last
//!   change, because then neither lacks an entry.
//! - Only we have the row. The peer must have it too if its *before* covers our last change and our
//!   *before* covers its *after*, because then we would have applied any removal as well.
//! - Only the peer has the row. We read after the peer, so its own comparison handles this case.
//!
//! Other rows wait for the next round. Rows with damaged pages are left to repair. An
//! empty row counts as missing.
//!
//! If at least two peers form a majority of the group and agree with each other but not with us,
//! our records are damaged and this replica must be rebuilt. Other differences are only reported.

use super::fetch::{DigestsAnswer, FetchRequest, FetchedRow, RowDigest, RowsAnswer, pages_sent};
use super::serving::{ReadAnswer, ReadError};
use crate::store::CopysetStore;
use crate::store::error::{ChunkStoreError, ChunkStoreErrorKind, Result};
use crate::store::key::{RowKey, VersionKey, first_page, pages_of_row, row_of};
use crate::store::lookup::{ChunkView, PageSource};
use crate::store::row::{PageState, Row};
use crate::store::write::NewPage;
use bytes::Bytes;
use ogee_common::checksum::PAGE;
use ogee_common::id::LayerId;
use ogee_common::limits::{
    COMPARE_ROWS_MAX, READ_REPAIR_PAUSE, READ_REPAIR_ROUNDS, READ_REPAIRS_MAX,
};
use ogee_proto::data::ReadHead;
use ogee_raft::api::SnapshotSource;
use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Poll count and interval while our row catches up with a peer's.
const CATCH_UP_LOOKS: usize = 50;
const CATCH_UP_PAUSE: Duration = Duration::from_millis(1);

/// A page to write back.
struct RepairedPage {
    page: u32,
    crc: u32,
    bytes: Bytes,
    /// It was marked as damaged, so the row changes as well.
    was_damaged: bool,
}

impl CopysetStore {
    /// Like [`CopysetStore::read`], but repairs bad pages from other replicas. Returns
    /// [`ReadError::Corrupt`] if no peer has a provably correct copy.
    pub async fn read_or_repair(
        self: &Arc<Self>,
        head: &ReadHead,
        others: &[impl SnapshotSource],
    ) -> Result<ReadAnswer, ReadError> {
        for _ in 0..READ_REPAIRS_MAX {
            let read = self.read(head).await;
            let Err(ReadError::Corrupt { page, version, .. }) = read else { return read };
            if !self.repair(version, page, others).await.map_err(ReadError::Store)? {
                return read;
            }
        }
        self.read(head).await
    }

    /// Repairs the page, and other bad pages in its row, from the first peer that can help. Retries
    /// for a while, because a peer that lags or is ahead may soon be in step. Runs one repair at a
    /// time per copyset. Returns whether the page is good now. Errors are always local.
    pub(crate) async fn repair(
        self: &Arc<Self>,
        version: VersionKey,
        page: u32,
        others: &[impl SnapshotSource],
    ) -> Result<bool> {
        let _one_at_a_time = self.repairing.lock().await;
        let row = row_of(page).0;
        let is_good = async || -> Result<bool> {
            Ok(self.bad_pages(version, row).await?.is_none_or(|bad| !bad.contains(&page)))
        };
        for round in 0..READ_REPAIR_ROUNDS {
            for other in others {
                if is_good().await? {
                    return Ok(true);
                }
                if let Some((theirs, applied)) = self.ask(other, version, row).await {
                    self.mend(version, &theirs, applied).await?;
                    if self.gets_to(version, &theirs, applied).await? {
                        self.mend(version, &theirs, applied).await?;
                    }
                }
            }
            if is_good().await? {
                return Ok(true);
            }
            if round + 1 < READ_REPAIR_ROUNDS {
                tokio::time::sleep(READ_REPAIR_PAUSE).await;
            }
        }
        Ok(false)
    }

    /// Waits briefly until our row reflects the same entries as theirs. Under constant writes, the
    /// two rows match only for short moments.
    async fn gets_to(
        self: &Arc<Self>,
        version: VersionKey,
        theirs: &FetchedRow,
        applied: u64,
    ) -> Result<bool> {
        for _ in 0..CATCH_UP_LOOKS {
            match self.last_index(version, theirs.row).await? {
                Some(ours) if ours < theirs.meta.last_index => {
                    tokio::time::sleep(CATCH_UP_PAUSE).await
                }
                ours => return Ok(ours.is_some_and(|ours| ours <= applied)),
            }
        }
        Ok(false)
    }

    /// Fetches a peer's row, and its applied index from before it read the row.
    async fn ask(
        &self,
        other: &impl SnapshotSource,
        version: VersionKey,
        row: u8,
    ) -> Option<(FetchedRow, u64)> {
        let request = FetchRequest::Row { version, row }.encode();
        let answer = match other.fetch(request).await {
            Ok(answer) => {
                RowsAnswer::decode(&answer).map_err(|e| Box::new(e) as Box<dyn Error + Send + Sync>)
            }
            Err(error) => Err(error.into()),
        };
        match answer {
            Ok(mut answer) => {
                let theirs = answer.rows.pop().filter(|theirs| theirs.row == row)?;
                Some((theirs, answer.applied))
            }
            Err(error) => {
                let error = &*error as &dyn Error;
                tracing::warn!(copyset = self.id.0, ?version, row, error, "no help to repair");
                None
            }
        }
    }

    /// Pages of a row that do not match their checksums now; `None` when the version is gone.
    async fn bad_pages(self: &Arc<Self>, version: VersionKey, row: u8) -> Result<Option<Vec<u32>>> {
        if self.state().version(version).is_none() {
            return Ok(None);
        }
        let read = self.read_pages(&ChunkView::Version(version), pages_of_row(row)).await?;
        Ok(Some(read.bad_pages(first_page(row)).map(|(page, _)| page).collect()))
    }

    /// Rewrites the bad pages for which the peer's row has a provably correct copy.
    async fn mend(
        self: &Arc<Self>,
        version: VersionKey,
        theirs: &FetchedRow,
        applied: u64,
    ) -> Result<()> {
        let gate = self.gate.lock().await;
        self.after_direct_writes(&gate, version).await;
        let first = first_page(theirs.row);
        let pages = pages_of_row(theirs.row);
        let loaded = self.rows_to_change(version, pages.clone()).await?;
        let Some(ours) = self.loaded_row(&loaded, version.row(theirs.row)) else { return Ok(()) };
        let read = self.read_pages_gated(&gate, &ChunkView::Version(version), pages).await?;
        let mended = provable(&ours, theirs, applied, &read.sources, &read.bad);
        drop(ours);
        {
            let state = self.state();
            if mended.is_empty() || state.installing || !state.servable() {
                return Ok(());
            }
        }
        let pieces: Vec<(u32, &[u8])> =
            mended.iter().map(|m| (first + m.page, m.bytes.as_ref())).collect();
        let pieces = self.at_places(version, &loaded, &pieces);
        // Avoid `write_file`: it would wait for space under the gate and stall the copyset. A lost
        // file is recreated once there is space.
        match self.write_at(&gate, version, &pieces) {
            Ok(()) => {}
            Err(e) if e.kind() == ChunkStoreErrorKind::NoSpace => return Ok(()),
            Err(e) => {
                // Like a failed write of an entry, this stops the replica.
                self.note(&e);
                return Err(e);
            }
        }
        let damaged = mended.iter().filter(|m| m.was_damaged);
        let changed: Vec<_> = damaged.map(|m| (first + m.page, NewPage::Data(m.crc))).collect();
        if !changed.is_empty() {
            // Index 0: the row keeps the index of its last change.
            self.set_pages(&gate, 0, version, &changed, &loaded);
        }
        self.process().counters.repaired_pages.fetch_add(mended.len() as u64, Ordering::Relaxed);
        let (row, pages) = (theirs.row, mended.len());
        tracing::warn!(copyset = self.id.0, ?version, row, pages, "pages repaired");
        Ok(())
    }

    /// Whether any damaged pages await repair.
    pub fn has_found_damage(&self) -> bool {
        self.state().has_found()
    }

    /// Repairs some of the queued rows, and requeues those that are still bad. The replica must
    /// have caught up ([`CopysetStore::caught_up`]). Local disk and metadata errors are fatal.
    pub async fn mend_found(self: &Arc<Self>, others: &[impl SnapshotSource]) -> Result<()> {
        let found = {
            let mut state = self.state();
            if !state.may_verify() {
                return Ok(());
            }
            state.take_found()
        };
        for key in found {
            let first_bad = match self.bad_pages(key.version, key.row).await {
                Err(e) if e.kind() == ChunkStoreErrorKind::Busy => None,
                other => other?.and_then(|bad| bad.first().copied()),
            };
            if let Some(page) = first_bad {
                self.repair(key.version, page, others).await?;
            }
            let is_clean = match self.bad_pages(key.version, key.row).await {
                Err(e) if e.kind() == ChunkStoreErrorKind::Busy => false,
                other => other?.is_none_or(|bad| bad.is_empty()),
            };
            if !is_clean {
                self.state().find(key);
            }
        }
        Ok(())
    }

    /// Sets whether a Raft snapshot is being installed. Repairs change nothing during an install.
    pub(crate) async fn set_installing(&self, installing: bool) {
        let _gate = self.gate.lock().await;
        self.state().installing = installing;
    }
}

/// The bad pages of our row for which the peer has a provably correct copy.
fn provable(
    ours: &Row,
    theirs: &FetchedRow,
    applied: u64,
    sources: &[PageSource],
    bad: &[usize],
) -> Vec<RepairedPage> {
    let same_entries = applied >= ours.last_index && theirs.meta.last_index <= ours.last_index;
    let mut mended = vec![];
    for (nth, page) in pages_sent(&theirs.meta).iter().enumerate() {
        let (index, PageState::Data { crc, .. }) = (page as usize, theirs.meta.page(page)) else {
            continue;
        };
        if theirs.ahead.contains(page) {
            continue;
        }
        let is_proven = match sources.get(index) {
            Some(PageSource::Data { crc: known, .. }) => *known == crc,
            Some(PageSource::Damaged { .. }) => same_entries,
            _ => false,
        };
        if is_proven && bad.contains(&index) {
            let was_damaged = matches!(sources[index], PageSource::Damaged { .. });
            let bytes = theirs.data.slice(nth * PAGE..(nth + 1) * PAGE);
            mended.push(RepairedPage { page, crc, bytes, was_damaged });
        }
    }
    mended
}

/// The result of scrubbing a row.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RowScrubbed {
    /// Pages with data that were read.
    pub pages: u32,
    /// Pages that failed their checksum.
    pub bad: u32,
    /// Bad pages that were repaired.
    pub mended: u32,
}

/// The result of comparing a range of rows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Comparison {
    /// Pairs of rows that were compared.
    pub judged: u64,
    /// Rows in which this replica differs from another.
    pub different: Vec<RowKey>,
    /// The differing rows on which the peers agree, so this replica is wrong.
    pub outvoted: Vec<RowKey>,
}

impl CopysetStore {
    /// The first `limit` metadata rows after `after`, in order.
    #[must_use]
    pub fn rows_after(&self, after: Option<RowKey>, limit: usize) -> Vec<RowKey> {
        self.state().rows_after(after, limit)
    }

    /// Counts the metadata rows of the layers that `meant` selects. Visits every version.
    #[must_use]
    pub fn row_count(&self, meant: impl Fn(LayerId) -> bool) -> u64 {
        let state = self.state();
        let versions = state.all_versions().filter(|(key, _)| meant(key.at.layer));
        versions.map(|(_, v)| u64::from(v.record.rows.count_ones())).sum()
    }

    /// Verifies the pages of a row and repairs bad ones from `others`. The replica must have caught
    /// up ([`CopysetStore::caught_up`]). Returns `None` if it is not ready; retry later. Local disk
    /// and metadata errors are fatal.
    pub async fn scrub_row(
        self: &Arc<Self>,
        key: RowKey,
        others: &[impl SnapshotSource],
    ) -> Result<Option<RowScrubbed>> {
        if !self.state().may_verify() {
            return Ok(None);
        }
        let read =
            match self.read_pages(&ChunkView::Version(key.version), pages_of_row(key.row)).await {
                Err(e) if e.kind() == ChunkStoreErrorKind::Busy => return Ok(None),
                other => other?,
            };
        let pages = read.sources.iter().filter(|source| !source.is_zero()).count();
        let count = |n: usize| u32::try_from(n).expect("a row has 256 pages");
        let mut done = RowScrubbed { pages: count(pages), bad: count(read.bad.len()), mended: 0 };
        for (page, source) in read.bad_pages(first_page(key.row)) {
            self.report_damage(&source, key.version.at.chunk.0, page);
            let mended = self.repair(key.version, page, others).await?;
            done.mended += u32::from(mended);
            tracing::warn!(
                target: "scrub",
                finding = "page",
                copyset = self.id().0,
                layer = key.version.at.layer.0,
                chunk = key.version.at.chunk.0,
                seq = key.version.seq.0,
                page,
                mended,
                "a page did not match its checksum"
            );
        }
        // The list of planes to free is lost on restart, so free them here too.
        if self.state().may_place() {
            self.free_plane_of(key.version, key.row).await?;
        }
        let counters = &self.process().counters;
        counters.scrubbed_pages.fetch_add(u64::from(done.pages), Ordering::Relaxed);
        counters.scrub_bad_pages.fetch_add(u64::from(done.bad), Ordering::Relaxed);
        counters.scrub_mended_pages.fetch_add(u64::from(done.mended), Ordering::Relaxed);
        Ok(Some(done))
    }

    pub(crate) async fn digests(
        self: &Arc<Self>,
        after: Option<RowKey>,
        to: Option<RowKey>,
    ) -> Result<DigestsAnswer> {
        let before = self.state().applied_index();
        let mut keys = self.rows_after(after, COMPARE_ROWS_MAX + 1);
        let complete =
            keys.len() <= COMPARE_ROWS_MAX || to.is_some_and(|to| keys[COMPARE_ROWS_MAX] > to);
        keys.truncate(COMPARE_ROWS_MAX);
        keys.retain(|key| to.is_none_or(|to| *key <= to));
        self.with_loaded_rows(|known| {
            let digest = |key: &RowKey| {
                let row = known.get(*key).filter(|row| !row.held().is_empty())?;
                Some(RowDigest { key: *key, last_index: row.last_index, crc: row.digest() })
            };
            let rows = keys.iter().filter_map(digest).collect();
            DigestsAnswer { before, after: known.state.applied_index(), complete, rows }
        })
        .await
    }

    /// Fails this replica because its peers outvoted it. It is then rebuilt from them.
    pub fn give_up_outvoted(&self) {
        self.note(&ChunkStoreError::Record { what: "a record that the other replicas agree on" });
    }

    /// Compares a range of at most [`COMPARE_ROWS_MAX`] local rows with the other replicas. Fails
    /// only if a local row cannot be read.
    pub async fn compare(
        self: &Arc<Self>,
        after: Option<RowKey>,
        to: Option<RowKey>,
        others: &[impl SnapshotSource],
    ) -> Result<Comparison> {
        let mut answers = vec![];
        for other in others {
            let answer = other.fetch(FetchRequest::Digests { after, to }.encode()).await;
            let answer = answer
                .map_err(|e| e.to_string())
                .and_then(|a| DigestsAnswer::decode(&a).map_err(|e| e.to_string()));
            match answer {
                Ok(answer) => answers.push(answer),
                Err(error) => {
                    tracing::debug!(target: "scrub", copyset = self.id().0, error, "a replica is not compared")
                }
            }
        }
        let mut own = self.digests(after, to).await?;
        let newest = answers.iter().map(|a| a.after).max().unwrap_or(0);
        for _ in 0..READ_REPAIR_ROUNDS {
            if own.before >= newest {
                break;
            }
            tokio::time::sleep(READ_REPAIR_PAUSE).await;
            own = self.digests(after, to).await?;
        }
        Ok(judge(&own, &answers, others.len() + 1))
    }
}

/// Checks our rows against the peers that replied. `replicas` is the size of the group.
fn judge(own: &DigestsAnswer, others: &[DigestsAnswer], replicas: usize) -> Comparison {
    let rows: Vec<BTreeMap<RowKey, RowDigest>> =
        others.iter().map(|o| o.rows.iter().map(|r| (r.key, *r)).collect()).collect();
    let mut result = Comparison::default();
    for ours in &own.rows {
        let Some(crc) = ours.crc else { continue };
        // The digest from each comparable peer; `Some(None)` if the peer lacks the row.
        let said = others.iter().zip(&rows).filter_map(|(other, rows)| match rows.get(&ours.key) {
            Some(theirs) if own.before >= theirs.last_index && other.before >= ours.last_index => {
                theirs.crc.map(Some)
            }
            Some(_) => None,
            None => {
                let covered =
                    other.complete || other.rows.last().is_some_and(|last| last.key > ours.key);
                (covered && other.before >= ours.last_index && own.before >= other.after)
                    .then_some(None)
            }
        });
        let said: Vec<Option<u32>> = said.collect();
        result.judged += said.len() as u64;
        let against: Vec<&Option<u32>> = said.iter().filter(|s| **s != Some(crc)).collect();
        if against.is_empty() {
            continue;
        }
        result.different.push(ours.key);
        if against.len() == said.len()
            && against.len() >= 2
            && against.len() * 2 > replicas
            && against.windows(2).all(|w| w[0] == w[1])
        {
            result.outvoted.push(ours.key);
        }
    }
    result
}
