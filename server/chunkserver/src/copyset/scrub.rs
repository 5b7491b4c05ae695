//! Scrubbing reads all data, to find corruption while another replica can still repair it.
//!
//! The daemon calls this row by row, on leaders and followers, and chooses the pace and order.
//! Invariants: a page counts as bad only if it fails its checksum while nothing changes it *and*
//! the replica has replayed all that an earlier process may have applied. Until then the file may
//! legitimately be newer than the row. Only [`super::repair`] rewrites pages.
//!
//! Reads go through the page cache, so corruption under a cached page is found only after eviction.
//!
//! # Comparing replicas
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
//! Other rows wait for the next round. Rows with damaged pages are left to [`super::repair`]. An
//! empty row counts as missing.
//!
//! If at least two peers form a majority of the group and agree with each other but not with us,
//! our records are damaged and this replica must be rebuilt. Other differences are only reported.

use super::fetch::{DigestsAnswer, FetchRequest, RowDigest};
use crate::store::CopysetStore;
use crate::store::copyset_store::RowLookup;
use crate::store::error::{ChunkStoreError, ChunkStoreErrorKind};
use crate::store::key::{RowKey, first_page, pages_of_row};
use crate::store::lookup::{ChunkView, PageSource};
use ogee_common::id::LayerId;
use ogee_common::limits::{COMPARE_ROWS_MAX, READ_REPAIR_PAUSE, READ_REPAIR_ROUNDS};
use ogee_raft::api::SnapshotSource;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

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
        self.state().row_count(meant)
    }

    /// Verifies the pages of a row and repairs bad ones from `others`. The replica must have caught
    /// up ([`CopysetStore::caught_up`]). Returns `None` if it is not ready; retry later. Local disk
    /// and metadata errors are fatal.
    pub async fn scrub_row(
        self: &Arc<Self>,
        key: RowKey,
        others: &[impl SnapshotSource],
    ) -> Result<Option<RowScrubbed>, ChunkStoreError> {
        let servable = {
            let state = self.state();
            state.servable() && !state.installing && state.applied_index() >= state.lenient_until
        };
        if !servable {
            return Ok(None);
        }
        let first = first_page(key.row);
        let read =
            match self.read_pages(&ChunkView::Version(key.version), pages_of_row(key.row)).await {
                Err(e) if e.kind() == ChunkStoreErrorKind::Busy => return Ok(None),
                other => other?,
            };
        let pages = read
            .sources
            .iter()
            .filter(|s| matches!(s, PageSource::Data { .. } | PageSource::Damaged { .. }))
            .count();
        let count = |n: usize| u32::try_from(n).expect("a row has 256 pages");
        let mut done = RowScrubbed { pages: count(pages), bad: count(read.bad.len()), mended: 0 };
        for bad in &read.bad {
            let page = first + count(*bad);
            self.report_damage(&read.sources[*bad], key.version.at.chunk.0, page);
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

    /// Computes the digests of a range of rows.
    pub(crate) async fn digests(
        self: &Arc<Self>,
        after: Option<RowKey>,
        to: Option<RowKey>,
    ) -> Result<DigestsAnswer, ChunkStoreError> {
        let before = self.state().applied_index();
        let mut keys = self.rows_after(after, COMPARE_ROWS_MAX + 1);
        let complete =
            keys.len() <= COMPARE_ROWS_MAX || to.is_some_and(|to| keys[COMPARE_ROWS_MAX] > to);
        keys.truncate(COMPARE_ROWS_MAX);
        keys.retain(|key| to.is_none_or(|to| *key <= to));
        self.with_loaded_rows(|state, loaded| {
            let (mut rows, mut missing) = (vec![], vec![]);
            for key in &keys {
                match self.known_row(state, loaded, *key) {
                    RowLookup::Absent => {}
                    RowLookup::Unknown => missing.push(*key),
                    RowLookup::Row(row) if row.held().is_empty() => {}
                    RowLookup::Row(row) => rows.push(RowDigest {
                        key: *key,
                        last_index: row.last_index,
                        crc: row.digest(),
                    }),
                }
            }
            let answer = DigestsAnswer { before, after: state.applied_index(), complete, rows };
            if missing.is_empty() { Ok(answer) } else { Err(missing) }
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
    ) -> Result<Comparison, ChunkStoreError> {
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
