//! The sending side of a Raft snapshot install.
//!
//! It runs while entries are applied. Invariants: a page that fails its checksum is flagged as
//! damaged or ahead. A reply carries the applied index from *after* it was gathered, and only pages
//! flagged as ahead can be newer than that.
//!
//! After a restart, files are newer than rows until the log is replayed, which needs a majority. If
//! that majority needs a Raft snapshot from us, waiting for replay would deadlock. So we send such
//! pages as they are, *ahead* of their rows, with the highest index that may have written them. The
//! receiver replays the same log over the same files. A page sent as damaged would stay damaged
//! until fully overwritten, and the sender's disk might hold its last copy.
//!
//! Older builds cannot accept such pages. We refuse them for [`PUT_OFF_MAX`], then report damage.

use super::fetch::{Column, FetchRequest, FetchedRow, ListAnswer, RowsAnswer, encode_manifest};
use crate::store::CopysetStore;
use crate::store::error::ChunkStoreError;
use crate::store::key::{VersionKey, first_page, pages_of_row};
use crate::store::lookup::{ChunkView, PageSource};
use crate::store::pages::PageSet;
use crate::store::row::Row;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use ogee_common::checksum::PAGE;
use ogee_common::clock;
use ogee_common::id::ChunkIndex;
use ogee_common::limits::{FETCH_BYTES_MAX, PAGES_PER_ROW, ROWS_PER_CHUNK};
use ogee_raft::api::{FetchHandler, MANIFEST_BYTES_MAX, RaftSnapshot, StateMachineError};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Bytes that one row may add to an answer.
const ROW_ANSWER_BYTES_MAX: usize = PAGES_PER_ROW as usize * (PAGE + 4) + 128;

/// How long we refuse receivers that cannot accept pages that are ahead. With a majority, replay
/// finishes much sooner.
const PUT_OFF_MAX: Duration = Duration::from_secs(5);

/// How to send a page that may be newer than its row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AheadPolicy {
    /// Refuse the request.
    Refused,
    /// Report the page as damaged.
    Damaged,
    /// Send the page as it is.
    Sent,
}

/// Serves other replicas' fetch requests from a copyset's store.
#[derive(Debug)]
pub struct CopysetFetch {
    store: Arc<CopysetStore>,
}

impl CopysetFetch {
    /// Creates the handler.
    #[must_use]
    pub const fn new(store: Arc<CopysetStore>) -> Self {
        Self { store }
    }
}

impl FetchHandler for CopysetFetch {
    fn fetch(&self, request: Bytes) -> BoxFuture<'_, Result<Bytes, StateMachineError>> {
        Box::pin(async move {
            let answer = self.store.serve_fetch(&request).await;
            answer.map_err(|e| StateMachineError { verb: "answer a fetch", source: Box::new(e) })
        })
    }
}

impl CopysetStore {
    /// The state as of the last checkpoint, as a Raft snapshot.
    ///
    /// # Errors
    /// [`ChunkStoreError::Record`] when there are more layers than a manifest holds.
    pub(crate) fn raft_snapshot(&self) -> Result<RaftSnapshot, ChunkStoreError> {
        let state = self.state();
        let manifest = encode_manifest(&state.layers);
        if manifest.len() > MANIFEST_BYTES_MAX {
            return Err(ChunkStoreError::Record { what: "manifest (too many layers)" });
        }
        Ok(RaftSnapshot { applied: state.checkpointed.clone(), manifest })
    }

    /// Records that every entry committed before this process started has been applied, which ends
    /// the recovery horizon's lenient checks. Call it after a successful read barrier. Costs a lock
    /// and a comparison.
    pub fn caught_up(&self) {
        let mut state = self.state();
        // Data from an install is still ahead of the applied position.
        if state.recovery.installing {
            return;
        }
        state.lenient_until = state.lenient_until.min(state.applied_index());
        state.put_off = None;
    }

    /// Serves another replica's fetch request. May run while entries are applied.
    ///
    /// # Errors
    /// [`ChunkStoreError::Fetch`] for a malformed request; [`ChunkStoreError::Busy`] while this
    /// replica is not ready; otherwise the disk failed.
    pub async fn serve_fetch(self: &Arc<Self>, request: &[u8]) -> Result<Bytes, ChunkStoreError> {
        let request = FetchRequest::decode(request)?;
        if !self.servable() {
            return Err(ChunkStoreError::Busy);
        }
        match request {
            FetchRequest::List { from, to } => Ok(self.list(from, to).encode()),
            FetchRequest::Rows { version, from_index, from_row, takes_ahead } => {
                let process = self.process();
                process.serving.pass(0).await;
                let _portion = process.serving.work(&process.guests);
                let ahead = self.ahead(takes_ahead);
                let rows = self.rows_since(version, from_row, from_index, ahead).await?.encode();
                process.counters.copied_out_bytes.fetch_add(rows.len() as u64, Ordering::Relaxed);
                Ok(rows)
            }
            FetchRequest::Row { version, row } => Ok(self.row_now(version, row).await?.encode()),
            FetchRequest::Digests { after, to } => Ok(self.digests(after, to).await?.encode()),
        }
    }

    fn list(&self, from: ChunkIndex, to: ChunkIndex) -> ListAnswer {
        let state = self.state();
        let mut columns: BTreeMap<ChunkIndex, Column> = BTreeMap::new();
        for (key, version) in
            state.all_versions().filter(|(key, _)| (from..=to).contains(&key.at.chunk))
        {
            columns
                .entry(key.at.chunk)
                .or_default()
                .versions
                .push((key, version.record.last_index));
        }
        let mut next = None;
        let mut bytes = 0;
        for (chunk, column) in &columns {
            bytes += 8 + column.versions.len() * 24;
            // Always send the first column. It is far below the frame size limit.
            if bytes > FETCH_BYTES_MAX && Some(chunk) != columns.keys().next() {
                next = Some(*chunk);
                break;
            }
        }
        if let Some(next) = next {
            columns.split_off(&next);
        }
        ListAnswer { applied: state.applied_index(), next, columns }
    }

    fn ahead(&self, takes_ahead: bool) -> AheadPolicy {
        let is_stuck = self.state().put_off.is_some_and(|since| since.elapsed() > PUT_OFF_MAX);
        match (takes_ahead, is_stuck) {
            (true, _) => AheadPolicy::Sent,
            (false, true) => AheadPolicy::Damaged,
            (false, false) => AheadPolicy::Refused,
        }
    }

    async fn rows_since(
        self: &Arc<Self>,
        version: VersionKey,
        from_row: u8,
        from_index: u64,
        ahead: AheadPolicy,
    ) -> Result<RowsAnswer, ChunkStoreError> {
        let last = u8::try_from(ROWS_PER_CHUNK).expect("a chunk has few rows");
        let mut answer = RowsAnswer { next_row: last, ..RowsAnswer::default() };
        // Read this before the rows, because it only decreases.
        let ahead_until = self.state().lenient_until;
        let mut bytes = 0;
        for row in from_row..last {
            if bytes + ROW_ANSWER_BYTES_MAX > FETCH_BYTES_MAX {
                answer.next_row = row;
                break;
            }
            if let Some(fetched) = self.fetched_row(version, row, from_index, ahead).await? {
                bytes += ROW_ANSWER_BYTES_MAX.min(fetched.data.len() + 2048);
                answer.rows.push(fetched);
            }
        }
        if answer.rows.iter().any(|row| !row.ahead.is_empty()) {
            answer.ahead_until = ahead_until;
        }
        let state = self.state();
        answer.gone = state.version(version).is_none();
        answer.applied = state.applied_index();
        Ok(answer)
    }

    /// One row, for a repair. It holds the effects of all entries up to `applied` and of none above
    /// its `last_index`.
    async fn row_now(
        self: &Arc<Self>,
        version: VersionKey,
        row: u8,
    ) -> Result<RowsAnswer, ChunkStoreError> {
        if u32::from(row) >= ROWS_PER_CHUNK {
            return Err(ChunkStoreError::Fetch { what: "request for a row" });
        }
        let applied = self.state().applied_index();
        let rows =
            self.fetched_row(version, row, 0, AheadPolicy::Refused).await?.into_iter().collect();
        let gone = self.state().version(version).is_none();
        Ok(RowsAnswer { applied, gone, next_row: row + 1, rows, ..RowsAnswer::default() })
    }

    /// Reads a row atomically, with verified pages; `None` if missing or older than `from_index`.
    async fn fetched_row(
        self: &Arc<Self>,
        version: VersionKey,
        row: u8,
        from_index: u64,
        ahead: AheadPolicy,
    ) -> Result<Option<FetchedRow>, ChunkStoreError> {
        let pages = pages_of_row(row);
        let Some(before) = self.last_index(version, row).await? else { return Ok(None) };
        if before < from_index {
            return Ok(None);
        }
        let read = self.read_pages(&ChunkView::Version(version), pages).await?;
        let mut meta = Row::default();
        // The row may have changed during the read. An index that is too high is harmless.
        meta.changed_by(before.max(self.last_index(version, row).await?.unwrap_or(0)));
        let mut data = Vec::with_capacity(read.bytes.len());
        let mut sent_ahead = PageSet::EMPTY;
        for (i, (source, bytes)) in
            read.sources.iter().zip(read.bytes.chunks_exact(PAGE)).enumerate()
        {
            let page = u32::try_from(i).expect("a row has 256 pages");
            match source {
                PageSource::Absent => {}
                PageSource::Zero => meta.set_zero(page),
                PageSource::Data { crc, .. } if !read.bad.contains(&i) => {
                    meta.set_data(page, *crc);
                    data.extend_from_slice(bytes);
                }
                PageSource::Data { touched: false, crc, .. } if self.may_be_ahead() => {
                    match ahead {
                        // An unreadable page is damaged, not ahead.
                        AheadPolicy::Sent if !read.unread.contains(&i) => {
                            meta.set_data(page, *crc);
                            data.extend_from_slice(bytes);
                            sent_ahead.insert(page);
                        }
                        AheadPolicy::Sent => meta.set_damaged(page),
                        AheadPolicy::Damaged => meta.set_damaged(page),
                        AheadPolicy::Refused => {
                            self.state().put_off.get_or_insert_with(clock::now);
                            return Err(ChunkStoreError::Busy);
                        }
                    }
                }
                PageSource::Data { .. } | PageSource::Damaged { .. } => {
                    self.report_damage(source, version.at.chunk.0, first_page(row) + page);
                    meta.set_damaged(page);
                }
            }
        }
        Ok(Some(FetchedRow { row, meta, data: data.into(), ahead: sent_ahead }))
    }

    /// Whether files may be newer than rows, because the log of an earlier process is still being
    /// replayed.
    fn may_be_ahead(&self) -> bool {
        let state = self.state();
        state.applied_index() < state.lenient_until
    }

    pub(super) async fn last_index(
        self: &Arc<Self>,
        version: VersionKey,
        row: u8,
    ) -> Result<Option<u64>, ChunkStoreError> {
        let first = first_page(row);
        let loaded = self.rows_to_change(version, first..first + 1).await?;
        let known = self.known_row(&self.state(), &loaded, version.row(row)).loaded();
        Ok(known.map(|row| row.last_index))
    }
}
