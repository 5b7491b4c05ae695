//! The receiving side of a Raft snapshot install.
//!
//! A Raft snapshot at position S carries only the layers at S. The receiver fetches the sender's
//! *current* chunk data while the sender keeps applying entries. It fetches one column at a time:
//! all versions of all layers with one chunk index. It skips rows that it already has and that no
//! entry above its own position changed.
//!
//! # Why replay from S converges
//!
//! A column fetched when the sender had applied S' >= S holds the effects of entries up to S'. The
//! receiver then replays the log from S. It refuses exactly the same entries, because fences,
//! minimum seqs and tombstones are those of S. For pages, the argument in the module docs of
//! `store` applies: a fetched page is just a newer file. The set of versions may be newer too:
//! - Suppose a `DropVersion` at d, S < d <= S', merged a version away. Replayed writes below d
//!   recreate it, without the correct data beneath it. But the taker already holds every page of
//!   that version, so the replayed `DropVersion` copies nothing. The recreated content is never
//!   visible at or above d.
//! - A layer dropped by S' is recreated, and then dropped again by its entry.
//! - A partial write to a child reads its parent, which may be gone at S'. Then the child is gone
//!   too, or holds all its pages. Child and parent are in the *same* column, and a column is
//!   refetched if one of its versions disappears during the fetch. So the child cannot lack a page
//!   whose parent is gone. A version created during the fetch is left to replay: all its writes
//!   came after the listing, hence above S, and the versions beneath it are present.
//!
//! The receiver removes versions that the sender lacks. If they were merged away, their pages
//! arrive with the taker: unless the receiver's versions of a layer are a prefix of the sender's,
//! it fetches all of that layer's rows in the column, however old.
//!
//! A restarted sender that needs the receiver for a majority cannot replay its log first, so its
//! files are newer than its rows. It sends the pages as they are, with the highest index that may
//! have written them. The receiver raises its recovery horizon to that index and replays the same
//! log over the same files (module docs of `store`).
//!
//! # Crashes
//!
//! The receiver marks the install durably before it writes anything. Before writing a reply's data,
//! it persists the sender's position as `install_high`. It flushes a column's data and then writes
//! its rows in one batch. The applied position and the layers change only at the end.
//!
//! So after a crash the position is still the old one, A, and the log from A on still exists
//! (openraft purges it only after the install). Some columns or files are ahead, by entries up to
//! `install_high`. Replay or the next install converges by the same argument. The replica votes and
//! appends as before, but serves no reads until it reaches `install_high`. A leader applies all
//! committed entries, hence `install_high`, before its first lease read.

use super::fetch::{
    Column, FetchRequest, FetchedRow, ListAnswer, RowsAnswer, by_layer, decode_manifest,
};
use crate::store::CopysetStore;
use crate::store::column::ColumnDraft;
use crate::store::error::{ChunkStoreError, ChunkStoreErrorKind};
use crate::store::key::VersionKey;
use bytes::Bytes;
use ogee_common::id::ChunkIndex;
use ogee_common::limits::{COLUMN_FETCH_ATTEMPTS, ROWS_PER_CHUNK};
use ogee_raft::api::{RaftSnapshot, SnapshotSource, StateMachineError};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Why an install ended early.
#[derive(Debug, thiserror::Error)]
pub enum InstallError {
    /// The sender was unreachable or refused the request.
    #[error("fetch from the sender")]
    Source(#[source] StateMachineError),
    /// Our store failed, or what the sender sent cannot be used.
    #[error("install fetched data")]
    Store(#[from] ChunkStoreError),
}

impl InstallError {
    /// Whether this replica must stop. Otherwise the install can be retried.
    #[must_use]
    pub fn is_fatal(&self) -> bool {
        match self {
            Self::Source(_) => false,
            Self::Store(e) => {
                !matches!(e.kind(), ChunkStoreErrorKind::Fetch | ChunkStoreErrorKind::Busy)
            }
        }
    }
}

/// Durably replaces a copyset's state with a Raft snapshot. The caller must checkpoint first. On
/// error, the data fetched so far is kept.
pub(crate) async fn install(
    store: &Arc<CopysetStore>,
    snapshot: &RaftSnapshot,
    source: &impl SnapshotSource,
) -> Result<(), InstallError> {
    let layers = decode_manifest(&snapshot.manifest)?;
    let applied = store.applied();
    let install = Install { store, source, from_index: applied.pos.map_or(0, |p| p.index + 1) };
    store.begin_install().await?;
    let mut from = Some(ChunkIndex(0));
    while let Some(first) = from {
        let list = install.list(first, ChunkIndex(u32::MAX)).await?;
        if list.next.is_some_and(|next| next <= first) {
            return Err(ChunkStoreError::Fetch { what: "list of versions" }.into());
        }
        let last = list.next.map_or(u32::MAX, |next| next.0 - 1);
        for chunk in store.chunks_between(first, ChunkIndex(last)) {
            if !list.columns.contains_key(&chunk) {
                install.column(chunk, Column::default()).await?;
            }
        }
        from = list.next;
        for (chunk, column) in list.columns {
            install.column(chunk, column).await?;
        }
    }
    Ok(store.finish_install(&snapshot.applied, layers).await?)
}

struct Install<'a, S> {
    store: &'a Arc<CopysetStore>,
    source: &'a S,
    /// Rows changed below this index are already here.
    from_index: u64,
}

impl<S: SnapshotSource> Install<'_, S> {
    async fn ask(&self, request: FetchRequest) -> Result<Bytes, InstallError> {
        let answer = self.source.fetch(request.encode()).await.map_err(InstallError::Source)?;
        for counter in [&self.store.copied_bytes, &self.store.process().counters.copied_in_bytes] {
            counter.fetch_add(answer.len() as u64, Ordering::Relaxed);
        }
        // Later passes fetch what guests wrote meanwhile. With a limit they might never catch up.
        if self.from_index == 0 {
            self.store.move_pace.pass(answer.len()).await;
        }
        self.store.process().pace.pass(answer.len()).await;
        Ok(answer)
    }

    async fn list(&self, from: ChunkIndex, to: ChunkIndex) -> Result<ListAnswer, InstallError> {
        Ok(ListAnswer::decode(&self.ask(FetchRequest::List { from, to }).await?)?)
    }

    /// Fetches a column as a unit and makes it durable.
    async fn column(&self, chunk: ChunkIndex, mut column: Column) -> Result<(), InstallError> {
        for _ in 0..COLUMN_FETCH_ATTEMPTS {
            let draft = self.fetch_column(chunk, &column).await?;
            let now = self.list(chunk, chunk).await?;
            // This listing is at least as new as every fetched row.
            self.store.raise_install_high(now.applied).await?;
            let now = now.columns.get(&chunk).cloned().unwrap_or_default();
            let remains = |v: &VersionKey| now.versions.binary_search_by_key(v, |n| n.0).is_ok();
            if let Some(draft) = draft
                && column.versions.iter().all(|(version, _)| remains(version))
            {
                let _portion = self.store.process().pace.work(&self.store.process().guests);
                return Ok(self.store.commit_column(draft).await?);
            }
            column = now;
        }
        Err(ChunkStoreError::Fetch { what: "column (its versions keep going)" }.into())
    }

    /// Writes a column's data to the files and returns its rows; `None` if a version vanished.
    async fn fetch_column(
        &self,
        chunk: ChunkIndex,
        column: &Column,
    ) -> Result<Option<ColumnDraft>, InstallError> {
        let ours = by_layer(self.store.column_versions(chunk).into_iter());
        let theirs = by_layer(column.versions.iter().map(|v| v.0));
        let mut draft = ColumnDraft::new(chunk, column.versions.iter().map(|v| v.0).collect());
        for (version, last_index) in &column.versions {
            let have = ours.get(&version.at).map_or(&[][..], Vec::as_slice);
            let is_prefix = theirs.get(&version.at).is_some_and(|t| t.starts_with(have));
            let incremental = is_prefix && have.contains(&version.seq);
            if incremental && *last_index < self.from_index {
                continue;
            }
            let from_index = if incremental { self.from_index } else { 0 };
            draft.begin(*version, !incremental);
            if !self.fetch_version(*version, from_index, &mut draft).await? {
                return Ok(None);
            }
        }
        Ok(Some(draft))
    }

    async fn fetch_version(
        &self,
        version: VersionKey,
        from_index: u64,
        draft: &mut ColumnDraft,
    ) -> Result<bool, InstallError> {
        let mut from_row = 0;
        while u32::from(from_row) < ROWS_PER_CHUNK {
            let rows = |takes_ahead| {
                self.ask(FetchRequest::Rows { version, from_index, from_row, takes_ahead })
            };
            let answer = match rows(true).await {
                // Older builds do not support `takes_ahead`.
                Err(InstallError::Source(_)) => rows(false).await?,
                other => other?,
            };
            let answer = RowsAnswer::decode(&answer)?;
            if answer.gone {
                return Ok(false);
            }
            let asked_for = |row: &FetchedRow| row.row >= from_row && row.row < answer.next_row;
            if answer.next_row <= from_row || !answer.rows.iter().all(asked_for) {
                return Err(ChunkStoreError::Fetch { what: "rows of a version" }.into());
            }
            self.store.raise_install_high(answer.applied).await?;
            self.store.raise_horizon(answer.ahead_until).await?;
            let _portion = self.store.process().pace.work(&self.store.process().guests);
            for row in answer.rows {
                let second = self.store.write_fetched(version, &row).await?;
                draft.add(version.row(row.row), row, second);
            }
            from_row = answer.next_row;
        }
        Ok(true)
    }
}
