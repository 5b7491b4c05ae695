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

use super::fetch::{FetchRequest, FetchedRow, RowsAnswer, pages_sent};
use super::reading::{ReadAnswer, ReadError};
use crate::store::CopysetStore;
use crate::store::error::{ChunkStoreError, ChunkStoreErrorKind};
use crate::store::key::{VersionKey, first_page, pages_of_row, row_of};
use crate::store::lookup::{ChunkView, PageSource};
use crate::store::row::{PageState, Row};
use crate::store::write::NewPage;
use bytes::Bytes;
use ogee_common::checksum::PAGE;
use ogee_common::limits::{READ_REPAIR_PAUSE, READ_REPAIR_ROUNDS, READ_REPAIRS_MAX};
use ogee_proto::data::ReadHead;
use ogee_raft::api::SnapshotSource;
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
            let error = match self.read(head).await {
                Err(error @ ReadError::Corrupt { .. }) => error,
                other => return other,
            };
            let ReadError::Corrupt { page, version, .. } = &error else { return Err(error) };
            if !self.repair(*version, *page, others).await.map_err(ReadError::Store)? {
                return Err(error);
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
    ) -> Result<bool, ChunkStoreError> {
        let _one_at_a_time = self.repairing.lock().await;
        let row = row_of(page).0;
        let is_good = async || {
            Ok::<_, ChunkStoreError>(
                self.bad_pages(version, row).await?.is_none_or(|b| !b.contains(&page)),
            )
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
    ) -> Result<bool, ChunkStoreError> {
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
                tracing::warn!(
                    copyset = self.id().0,
                    ?version,
                    row,
                    error = &*error as &dyn Error,
                    "no help to repair"
                );
                None
            }
        }
    }

    /// Pages of a row that do not match their checksums now; `None` when the version is gone.
    async fn bad_pages(
        self: &Arc<Self>,
        version: VersionKey,
        row: u8,
    ) -> Result<Option<Vec<u32>>, ChunkStoreError> {
        if self.state().version(version).is_none() {
            return Ok(None);
        }
        let first = first_page(row);
        let read = self.read_pages(&ChunkView::Version(version), pages_of_row(row)).await?;
        Ok(Some(
            read.bad
                .into_iter()
                .map(|i| first + u32::try_from(i).expect("a row has 256 pages"))
                .collect(),
        ))
    }

    /// Rewrites the bad pages for which the peer's row has a provably correct copy.
    async fn mend(
        self: &Arc<Self>,
        version: VersionKey,
        theirs: &FetchedRow,
        applied: u64,
    ) -> Result<(), ChunkStoreError> {
        let gate = self.gate.lock().await;
        let first = first_page(theirs.row);
        let pages = pages_of_row(theirs.row);
        let loaded = self.rows_to_change(version, pages.clone()).await?;
        let ours = self.known_row(&self.state(), &loaded, version.row(theirs.row)).loaded();
        let Some(ours) = ours else { return Ok(()) };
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
        let file = self.file_to_write(&gate, version);
        match file.and_then(|file| {
            pieces.iter().try_for_each(|(offset, bytes)| Ok(file.write_at(bytes, *offset)?))
        }) {
            Ok(()) => {}
            Err(e) if e.kind() == ChunkStoreErrorKind::NoSpace => return Ok(()),
            Err(e) => {
                // Like a failed write of an entry, this stops the replica.
                self.note(&e);
                return Err(e);
            }
        }
        let changed: Vec<(u32, NewPage)> = mended
            .iter()
            .filter(|m| m.was_damaged)
            .map(|m| (first + m.page, NewPage::Data(m.crc)))
            .collect();
        if !changed.is_empty() {
            // Index 0: the row keeps the index of its last change.
            self.set_pages(&gate, 0, version, &changed, &loaded);
        }
        self.process().counters.repaired_pages.fetch_add(mended.len() as u64, Ordering::Relaxed);
        tracing::warn!(
            copyset = self.id().0,
            ?version,
            row = theirs.row,
            pages = mended.len(),
            "pages repaired"
        );
        Ok(())
    }

    /// Whether any damaged pages await repair.
    #[must_use]
    pub fn has_found_damage(&self) -> bool {
        self.state().has_found()
    }

    /// Repairs some of the queued rows, and requeues those that are still bad. The replica must
    /// have caught up ([`CopysetStore::caught_up`]). Local disk and metadata errors are fatal.
    pub async fn mend_found(
        self: &Arc<Self>,
        others: &[impl SnapshotSource],
    ) -> Result<(), ChunkStoreError> {
        let found = {
            let mut state = self.state();
            if !state.servable() || state.installing || state.applied_index() < state.lenient_until
            {
                return Ok(());
            }
            state.take_found()
        };
        for key in found {
            let first_bad = match self.bad_pages(key.version, key.row).await {
                Err(e) if e.kind() == ChunkStoreErrorKind::Busy => None,
                other => Some(other?.and_then(|bad| bad.first().copied())),
            };
            if let Some(Some(page)) = first_bad {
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
            mended.push(RepairedPage {
                page,
                crc,
                bytes: theirs.data.slice(nth * PAGE..(nth + 1) * PAGE),
                was_damaged,
            });
        }
    }
    mended
}
