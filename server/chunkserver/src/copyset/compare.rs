//! Compares the replicas' bitmaps and checksums row by row, while entries are applied.
//!
//! Invariant: each of our rows is either compared with every peer or reported as not compared.
//!
//! A row is a function of the log, so replicas that applied the same entries to it must agree. Log
//! indexes decide which rows are comparable. Each side reports its applied index *before* and
//! *after* reading its rows: they include all entries up to the first and none above the second.
//! For each row it also reports an upper bound on the index of the last change.
//!
//! - Both have the row. The rows must be equal if each side's *before* covers the other's last
//!   change, because then neither lacks an entry.
//! - Both have the row, but ours has changed again, as it always will under constant writes. So
//!   during a comparison we record the digest after each change, and use the digest that matches
//!   the peer's last change.
//! - Only we have the row. The peer must have it too if its *before* covers our last change and our
//!   *before* covers its *after*, because then we would have applied any removal as well.
//! - Only the peer has the row. We read after the peer, so its own comparison handles this case.
//!
//! A row that needs repair has no digest, and is queued for repair. An empty row counts as missing.
//!
//! If at least two peers form a majority of the group and agree with each other but not with us,
//! our records are damaged and this replica must be rebuilt. Other differences are only reported.

use super::fetch::{DigestsAnswer, FetchRequest, RowDigest};
use crate::limits::{READ_REPAIR_PAUSE, READ_REPAIR_ROUNDS};
use crate::store::CopysetStore;
use crate::store::error::{ChunkStoreError, Result};
use crate::store::key::RowKey;
use crate::store::state::DigestHistory;
use futures_util::future::join_all;
use ogee_raft::api::SnapshotSource;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;

/// Row digests per reply when replicas are compared.
const COMPARE_ROWS_MAX: usize = 512;

/// The result of comparing a range of rows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Comparison {
    /// Pairs of rows that were compared.
    pub compared_pairs: u64,
    /// Rows in which this replica differs from another.
    pub different: Vec<RowKey>,
    /// The differing rows on which the peers agree, so this replica is wrong.
    pub outvoted: Vec<RowKey>,
    /// Rows that could not be compared with every peer, because a peer did not answer or lags, or
    /// because a copy of the row needs repair.
    pub uncompared: Vec<RowKey>,
    /// Why a peer gave no answer, for the log.
    pub peer_error: Option<String>,
}

impl CopysetStore {
    pub(crate) async fn digests(
        self: &Arc<Self>,
        after: Option<RowKey>,
        to: Option<RowKey>,
    ) -> Result<DigestsAnswer> {
        let answer = self.with_loaded_rows(|known| {
            let mut keys = known.state.rows_after(after, COMPARE_ROWS_MAX + 1);
            keys.retain(|key| to.is_none_or(|to| *key <= to));
            let complete = keys.len() <= COMPARE_ROWS_MAX;
            keys.truncate(COMPARE_ROWS_MAX);
            let digest = |key: &RowKey| {
                let row = known.get(*key).filter(|row| !row.held().is_empty())?;
                Some(RowDigest { key: *key, last_index: row.last_index, crc: row.digest() })
            };
            let rows = keys.iter().filter_map(digest).collect();
            let applied = known.state.applied_index();
            DigestsAnswer { before: applied, after: applied, complete, rows }
        });
        let answer = answer.await?;
        for row in answer.rows.iter().filter(|row| row.crc.is_none()) {
            self.state().find(row.key);
        }
        Ok(answer)
    }

    /// Fails this replica because its peers outvoted it. It is then rebuilt from them.
    pub fn give_up_outvoted(&self) {
        self.note(&ChunkStoreError::Record { what: "a record that the other replicas agree on" });
    }

    /// Compares the local rows above `after` and up to `to` with the other replicas. Rows beyond
    /// the first `COMPARE_ROWS_MAX` stay uncompared. Fails only if a local row cannot be read.
    pub async fn compare(
        self: &Arc<Self>,
        after: Option<RowKey>,
        to: Option<RowKey>,
        others: &[impl SnapshotSource],
    ) -> Result<Comparison> {
        let first = self.digests(after, to).await?;
        let begin = |row: &RowDigest| {
            let crc = row.crc.filter(|_| row.last_index <= first.before);
            (row.key, BTreeMap::from([(row.last_index, crc)]))
        };
        let history = Arc::new(Mutex::new(first.rows.iter().map(begin).collect()));
        self.state().histories.push(Arc::downgrade(&history));

        let request = FetchRequest::Digests { after, to };
        let last_change = first.rows.iter().map(|row| row.last_index).max().unwrap_or(0);
        let requests: Vec<_> =
            others.iter().map(|other| ask(other, &request, last_change)).collect();
        let mut answers = vec![];
        let mut peer_error = None;
        for answer in join_all(requests).await {
            match answer {
                Ok(answer) => answers.push(answer),
                Err(error) => peer_error = Some(error.source().unwrap_or(&*error).to_string()),
            }
        }
        let newest = answers.iter().map(|answer| answer.after).max().unwrap_or(0);
        for _ in 0..READ_REPAIR_ROUNDS {
            if self.state().applied_index() >= newest {
                break;
            }
            tokio::time::sleep(READ_REPAIR_PAUSE).await;
        }
        let own = self.digests(after, to).await?;
        let mut found = judge(&own, &history.lock(), &answers, others.len());
        for cut_off in [&first, &own].into_iter().filter(|digests| !digests.complete) {
            let last = cut_off.rows.last().map(|row| row.key).or(after);
            let rest = self.rows_after(last, COMPARE_ROWS_MAX).into_iter();
            found.uncompared.extend(rest.filter(|key| to.is_none_or(|to| *key <= to)));
        }
        found.uncompared.sort_unstable();
        found.uncompared.dedup();
        drop(history);
        self.state().histories.retain(|history| history.strong_count() > 0);
        Ok(Comparison { peer_error, ..found })
    }
}

/// Fetches a peer's digests. Retries briefly until the peer has applied the entry at `index`.
async fn ask(
    other: &impl SnapshotSource,
    request: &FetchRequest,
    index: u64,
) -> Result<DigestsAnswer, Box<dyn Error + Send + Sync>> {
    let mut round = 1;
    loop {
        let answer = DigestsAnswer::decode(&other.fetch(request.encode()).await?)?;
        if answer.before >= index || round == READ_REPAIR_ROUNDS {
            return Ok(answer);
        }
        round += 1;
        tokio::time::sleep(READ_REPAIR_PAUSE).await;
    }
}

/// Two digests of a row after the same entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct DigestPair {
    ours: u32,
    /// `None` if the peer lacks the row.
    theirs: Option<u32>,
}

/// Pairs our digest of a row with a peer's, or returns `None` if they cannot be compared. `applied`
/// is our applied index at the time when we read the row.
fn pair(
    ours: &RowDigest,
    applied: u64,
    earlier: &BTreeMap<u64, Option<u32>>,
    other: &DigestsAnswer,
) -> Option<DigestPair> {
    // A row's last index can exceed its replica's applied index, after an install or while an entry
    // is being applied.
    let is_current = other.before >= ours.last_index && applied >= ours.last_index;
    let Ok(nth) = other.rows.binary_search_by_key(&ours.key, |row| row.key) else {
        let is_covered =
            other.complete || other.rows.last().is_some_and(|last| last.key > ours.key);
        let is_missing = is_covered && is_current && applied >= other.after;
        return is_missing.then_some(DigestPair { ours: ours.crc?, theirs: None });
    };
    let theirs = other.rows[nth];
    if applied.min(other.before) < theirs.last_index {
        return None;
    }
    let ours = if is_current { ours.crc } else { *earlier.get(&theirs.last_index)? };
    Some(DigestPair { ours: ours?, theirs: Some(theirs.crc?) })
}

/// Compares our row digests with those that the peers sent. `peers` is the number of all peers,
/// including any that did not answer.
fn judge(
    own: &DigestsAnswer,
    history: &DigestHistory,
    answers: &[DigestsAnswer],
    peers: usize,
) -> Comparison {
    let mut result = Comparison::default();
    for ours in &own.rows {
        // Skip a row that was created after the comparison began, because its digests were not
        // recorded.
        let Some(earlier) = history.get(&ours.key) else { continue };
        let pairs: Vec<_> =
            answers.iter().filter_map(|other| pair(ours, own.before, earlier, other)).collect();
        result.compared_pairs += pairs.len() as u64;
        if pairs.len() < peers {
            result.uncompared.push(ours.key);
        }
        if pairs.iter().all(|pair| pair.theirs == Some(pair.ours)) {
            continue;
        }
        result.different.push(ours.key);
        let is_majority = pairs.len() >= 2 && pairs.len() * 2 > peers + 1;
        if is_majority && pairs.iter().all(|pair| *pair == pairs[0]) {
            result.outvoted.push(ours.key);
        }
    }
    result
}
