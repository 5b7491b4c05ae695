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
//! minimum seqs and tombstones are those of S. A fetched page may be newer than the entry that
//! changes it. But a sector that no entry after S writes is the same in every state of the page,
//! and the last write to any other sector is replayed. The set of versions may be newer too:
//! - Suppose a `Merge` at d, S < d <= S', merged a version away. Replayed writes below d
//!   recreate it, without the correct data beneath it. But the target already holds every page of
//!   that version, so the replayed `Merge` moves nothing. The recreated content is never
//!   visible at or above d.
//! - A layer dropped by S' is recreated, and then dropped again by its entry.
//! - A partial write or a flatten reads an older version or a parent, which may have lost the page
//!   by S'. Then the version that the entry writes already holds the page, or nobody reads it.
//!
//! The last point needs an order, because a column is not fetched at one instant. Pages only move
//! to a higher seq or to a child, and both come later in a listing. **INV: if the receiver misses a
//! page, it lists and fetches the rest of the column after the sender lost that page.** It never
//! returns to an earlier layer. `docs/internals/rebuilds.md` has the argument.
//!
//! The receiver removes versions that the sender lacks. If they were merged away, their pages
//! arrive with the target: unless the receiver's versions of a layer are a prefix of the sender's,
//! it fetches all of that layer's rows in the column, however old.
//!
//! # Crashes
//!
//! Fetched pages go to fresh blocks. A complete column replaces ours at once, and ordinary
//! checkpoints make it durable, with an install mark and the sender's position as `install_high`.
//! The applied position and the layers change only at the end.
//!
//! So after a crash the position is still the old one, A, and the log from A on still exists
//! (openraft purges it only after the install). Some columns are ahead, by entries up to
//! `install_high`. Replay or the next install converges by the same argument. The replica votes and
//! appends as before, but serves no reads until it reaches `install_high`. A leader applies all
//! committed entries, hence `install_high`, before its first lease read.
//!
//! **INV: the receiver keeps none of its rows if the sender is behind its `install_high`.** They
//! may lack pages whose copies that sender has not made yet. So `install_high` outlasts the install
//! and passes from sender to receiver, and an install fails if the sender's position goes back.

use super::fetch::{
    Column, FetchRequest, FetchedRow, ListAnswer, RowsAnswer, by_layer, column_start,
    decode_manifest, list_order,
};
use crate::store::CopysetStore;
use crate::store::block_pool::{Allocation, BlockRequest, Priority};
use crate::store::copyset_store::LoadedRows;
use crate::store::error::{ChunkStoreError, ChunkStoreErrorKind, Result};
use crate::store::key::{ChunkKey, VersionKey, pages_of_row};
use crate::store::layers::LayerTable;
use crate::store::lookup::ChunkView;
use crate::store::row::{PageState, Row};
use bytes::Bytes;
use ogee_common::checksum::PAGE;
use ogee_common::id::{ChunkIndex, VolumeSeq};
use ogee_common::limits::{PAGES_PER_CHUNK, ROWS_PER_CHUNK};
use ogee_raft::api::{Applied, RaftSnapshot, SnapshotSource, StateMachineError};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Attempts to fetch a column whose versions are deleted during the fetch. Then the install fails.
const COLUMN_FETCH_ATTEMPTS: usize = 8;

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
    pub fn is_fatal(&self) -> bool {
        match self {
            Self::Source(_) => false,
            Self::Store(e) => {
                !matches!(e.kind(), ChunkStoreErrorKind::Fetch | ChunkStoreErrorKind::Busy)
            }
        }
    }
}

/// Replaces a copyset's state with a Raft snapshot. The caller must checkpoint afterwards. On
/// error, the columns fetched so far are kept.
pub(crate) async fn install(
    store: &Arc<CopysetStore>,
    snapshot: &RaftSnapshot,
    source: &impl SnapshotSource,
) -> Result<(), InstallError> {
    let layers = decode_manifest(&snapshot.manifest)?;
    let applied = store.applied();
    let earlier_high = store.state().recovery.install_high;
    let from_index = applied.pos.map_or(0, |p| p.index + 1);
    let sender_index = AtomicU64::new(0);
    let install = Install { store, source, from_index, earlier_high, sender_index };
    store.state().recovery.installing = true;
    let list = install.list(column_start(ChunkIndex(0)), ChunkIndex(u32::MAX)).await?;
    for chunk in store.chunk_indexes() {
        if !list.columns.contains_key(&chunk) {
            install.column(chunk, Column::default(), list.applied).await?;
        }
    }
    for (chunk, column) in list.columns {
        install.column(chunk, column, list.applied).await?;
    }
    store.finish_install(&snapshot.applied, layers).await;
    Ok(())
}

struct Install<'a, S> {
    store: &'a Arc<CopysetStore>,
    source: &'a S,
    /// Rows changed below this index are already here.
    from_index: u64,
    /// Earlier installs may have left the effects of entries up to this index.
    earlier_high: u64,
    /// The highest applied index that the sender has reported.
    sender_index: AtomicU64,
}

impl<S: SnapshotSource> Install<'_, S> {
    async fn ask(&self, request: FetchRequest) -> Result<Bytes, InstallError> {
        let answer = self.source.fetch(request.encode()).await.map_err(InstallError::Source)?;
        for counter in [&self.store.copied_bytes, &self.store.process().counters.copied_in_bytes] {
            counter.fetch_add(answer.len() as u64, Ordering::Relaxed);
        }
        // Later passes fetch what guests wrote meanwhile. With a limit they might never catch up.
        if self.from_index == 0 {
            self.store.move_throttle.pass(answer.len()).await;
        }
        self.store.process().throttle.pass(answer.len()).await;
        Ok(answer)
    }

    /// Fails if a restart has put the sender behind one of its earlier answers.
    fn note_sender_index(&self, applied: u64) -> Result<()> {
        if applied < self.sender_index.fetch_max(applied, Ordering::Relaxed) {
            return Err(ChunkStoreError::Fetch { what: "position (the sender has restarted)" });
        }
        Ok(())
    }

    /// All parts of a listing, with the applied index of the first.
    async fn list(&self, from: VersionKey, to: ChunkIndex) -> Result<ListAnswer, InstallError> {
        let mut all = self.list_part(from, to).await?;
        while let Some(from) = all.next {
            let part = self.list_part(from, to).await?;
            all.next = part.next;
            for (chunk, column) in part.columns {
                all.columns.entry(chunk).or_default().versions.extend(column.versions);
            }
        }
        Ok(all)
    }

    async fn list_part(
        &self,
        from: VersionKey,
        to: ChunkIndex,
    ) -> Result<ListAnswer, InstallError> {
        let part = ListAnswer::decode(&self.ask(FetchRequest::List { from, to }).await?)?;
        if part.next.is_some_and(|next| list_order(&next) <= list_order(&from)) {
            return Err(ChunkStoreError::Fetch { what: "list of versions" }.into());
        }
        self.note_sender_index(part.applied)?;
        self.store.raise_install_high(part.install_high);
        Ok(part)
    }

    /// Fetches a column, layer by layer, and replaces ours with it. The sender listed it at
    /// index `listed_at`.
    async fn column(
        &self,
        chunk: ChunkIndex,
        column: Column,
        listed_at: u64,
    ) -> Result<(), InstallError> {
        let is_ahead = self.earlier_high > listed_at;
        let usable = if is_ahead { vec![] } else { self.store.column_versions(chunk) };
        let ours = by_layer(usable.into_iter());
        let mut draft = ColumnDraft { chunk, listed_at, ..ColumnDraft::default() };
        let mut rest = VecDeque::from(column.versions);
        let mut longest = 0;
        let mut fetches = 0;
        while let Some(at) = rest.front().map(|(version, _)| version.at) {
            // Clones that appear faster than we fetch them must not fill the disk.
            longest = rest.len().max(longest);
            fetches += 1;
            if fetches > COLUMN_FETCH_ATTEMPTS * longest {
                let what = "column (its versions keep changing)";
                return Err(ChunkStoreError::Fetch { what }.into());
            }
            let listed = first_layer(&rest, at);
            let have = ours.get(&at).map_or(&[][..], Vec::as_slice);
            let missed = self.fetch_layer(&listed, have, &mut draft).await?;
            if missed != Missed::Nothing {
                let mut list = self.list(VersionKey { at, seq: VolumeSeq(0) }, chunk).await?;
                rest = list.columns.remove(&chunk).unwrap_or_default().versions.into();
                let before = std::mem::replace(&mut draft.listed_at, list.applied);
                let now = first_layer(&rest, at);
                if missed == Missed::Version || now.keys().ne(listed.keys()) {
                    for (version, index) in &listed {
                        // A version ahead of the sender's log may change under the same index.
                        let is_same = *index <= before && now.get(version) == Some(index);
                        // Whether a part of a version is enough depends on the listing.
                        if !is_same || draft.fetched.get(version) != Some(&true) {
                            draft.forget(*version);
                        }
                    }
                    continue;
                }
            }
            draft.versions.extend(rest.drain(..listed.len()).map(|(version, _)| version));
        }
        // This answer is at least as new as every fetched row and every part of a listing.
        let newest = self.list_part(column_start(chunk), chunk).await?;
        self.store.raise_install_high(newest.applied);
        let _batch = self.store.process().throttle.work(&self.store.process().guests);
        self.store.replace_column(draft).await?;
        if self.store.checkpoint_due() {
            self.store.checkpoint().await?;
        }
        Ok(())
    }

    /// Fetches what `draft` lacks of one layer's `listed` versions, and writes the data to fresh
    /// blocks. This replica has the seqs in `have`.
    async fn fetch_layer(
        &self,
        listed: &BTreeMap<VersionKey, u64>,
        have: &[VolumeSeq],
        draft: &mut ColumnDraft,
    ) -> Result<Missed, InstallError> {
        let is_prefix = listed.keys().map(|version| &version.seq).take(have.len()).eq(have);
        let mut missed = Missed::Nothing;
        for (version, last_index) in listed {
            let incremental = is_prefix && have.contains(&version.seq);
            let is_drafted = draft.fetched.contains_key(version);
            let is_here = is_drafted || incremental && *last_index < self.from_index;
            // After a miss, the listing is too old to tell that a version is unchanged.
            if is_here && missed == Missed::Nothing {
                continue;
            }
            if is_drafted {
                draft.forget(*version);
            }
            let from_index = if incremental { self.from_index } else { 0 };
            missed = missed.max(self.fetch_version(*version, from_index, draft).await?);
            if missed == Missed::Version {
                break;
            }
            draft.fetched.insert(*version, !incremental);
        }
        Ok(missed)
    }

    async fn fetch_version(
        &self,
        version: VersionKey,
        from_index: u64,
        draft: &mut ColumnDraft,
    ) -> Result<Missed, InstallError> {
        let mut missed = Missed::Nothing;
        let mut from_row = 0;
        while u32::from(from_row) < ROWS_PER_CHUNK {
            let answer = self.ask(FetchRequest::Rows { version, from_index, from_row }).await?;
            let answer = RowsAnswer::decode(&answer)?;
            self.note_sender_index(answer.applied)?;
            if answer.gone {
                return Ok(Missed::Version);
            }
            let asked_for = |row: &FetchedRow| row.row >= from_row && row.row < answer.next_row;
            if answer.next_row <= from_row || !answer.rows.iter().all(asked_for) {
                return Err(ChunkStoreError::Fetch { what: "rows of a version" }.into());
            }
            let _batch = self.store.process().throttle.work(&self.store.process().guests);
            for row in answer.rows {
                if row.meta.last_index > draft.listed_at && !row.meta.zero().is_empty() {
                    missed = Missed::Pages;
                }
                let written = self.store.write_fetched(version, &row).await?;
                draft.rows.entry(version).or_default().insert(row.row, written);
            }
            from_row = answer.next_row;
        }
        Ok(missed)
    }
}

/// What the sender may have lost between a listing and a fetch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Missed {
    Nothing,
    /// A row has changed and has zero pages. A reclaim may have made them.
    Pages,
    /// A listed version is gone.
    Version,
}

/// The versions of `at` that begin a listing, each with the index of its last change.
fn first_layer(listing: &VecDeque<(VersionKey, u64)>, at: ChunkKey) -> BTreeMap<VersionKey, u64> {
    listing.iter().copied().take_while(|(version, _)| version.at == at).collect()
}

/// A fetched column, before it replaces ours.
#[derive(Default)]
struct ColumnDraft {
    chunk: ChunkIndex,
    /// The sender's applied index at the latest listing.
    listed_at: u64,
    /// Every version that the column has afterwards.
    versions: BTreeSet<VersionKey>,
    /// Versions with fetched rows. `true` means that the version has no other rows.
    fetched: BTreeMap<VersionKey, bool>,
    rows: BTreeMap<VersionKey, BTreeMap<u8, DraftRow>>,
}

/// A fetched row with this replica's addresses.
struct DraftRow {
    row: Row,
    /// The blocks that it does not share with our old row.
    fresh: Allocation,
}

impl ColumnDraft {
    fn forget(&mut self, version: VersionKey) {
        self.fetched.remove(&version);
        self.rows.remove(&version);
    }
}

impl CopysetStore {
    /// Chunks of any layer.
    fn chunk_indexes(&self) -> BTreeSet<ChunkIndex> {
        self.state().all_versions().map(|(key, _)| key.at.chunk).collect()
    }

    /// Our versions of a chunk index, of all layers, in order.
    fn column_versions(&self, chunk: ChunkIndex) -> Vec<VersionKey> {
        let state = self.state();
        state.all_versions().map(|(key, _)| key).filter(|key| key.at.chunk == chunk).collect()
    }

    /// Records that the rows may hold the sender's data up to `index`.
    fn raise_install_high(&self, index: u64) {
        let recovery = &mut self.state().recovery;
        recovery.install_high = recovery.install_high.max(index);
    }

    /// Gives the pages of a fetched row blocks. A page whose bytes we have already keeps its block,
    /// so a replica that has missed a few writes needs room only for those.
    async fn write_fetched(
        self: &Arc<Self>,
        version: VersionKey,
        fetched: &FetchedRow,
    ) -> Result<DraftRow> {
        let ours = self.read_pages(&ChunkView::Version(version), pages_of_row(fetched.row)).await?;
        let mut pages = vec![];
        for page in fetched.meta.mapped().iter() {
            let i = page as usize;
            let is_same = !ours.bad.contains(&i) && fetched.page(page) == Some(ours.page(i));
            pages.push((page, ours.sources[i].block().filter(|_| is_same)));
        }
        let blocks = pages.iter().filter(|(_, kept)| kept.is_none()).count() as u64;
        // The draft may hold the blocks for long, so it must leave some for overwrites.
        let priority = if blocks > 0 { Priority::Growth } else { Priority::Overwrite };
        let pool = &self.process.pool;
        let fresh = loop {
            match pool.allocate(BlockRequest { blocks, priority }) {
                Err(ChunkStoreError::NoBlocks(request)) => self.wait_for_blocks(request).await?,
                fresh => break fresh?,
            }
        };
        let mut row = fetched.meta.clone();
        let mut unused = fresh.blocks().collect::<Vec<_>>().into_iter();
        for ((page, kept), bytes) in pages.into_iter().zip(fetched.data.chunks_exact(PAGE)) {
            let PageState::Data { crc, .. } = row.page(page) else { unreachable!("it is mapped") };
            let block = kept.unwrap_or_else(|| {
                let block = unused.next().expect("one for each new page");
                pool.buffer().put(block, bytes);
                block
            });
            row.set(page, PageState::Data { crc, block });
        }
        self.limit_buffer().await?;
        Ok(DraftRow { row, fresh })
    }

    /// Replaces a column with a fetched one, at one instant for readers and checkpoints.
    async fn replace_column(self: &Arc<Self>, mut draft: ColumnDraft) -> Result<()> {
        let guard = self.write_lock.lock().await;
        draft.fetched.retain(|version, _| draft.versions.contains(version));
        let mut loaded = LoadedRows::new();
        for version in draft.fetched.keys() {
            loaded.extend(self.rows_to_change(*version, 0..PAGES_PER_CHUNK).await?);
        }
        let ours = self.column_versions(draft.chunk);
        let mut state = self.state();
        for gone in ours.into_iter().filter(|version| !draft.versions.contains(version)) {
            self.delete_version(&guard, &mut state, gone);
        }
        for (version, is_whole) in draft.fetched {
            let mut rows = BTreeMap::new();
            for (number, fetched) in draft.rows.remove(&version).unwrap_or_default() {
                state.taken.extend(fetched.fresh.into_extents());
                rows.insert(number, fetched.row);
            }
            for (number, old) in self.detach_version(&guard, &mut state, version, &loaded) {
                if !is_whole {
                    rows.entry(number).or_insert_with(|| old.unstored());
                }
                for page in old.mapped().iter() {
                    let kept = rows.get(&number).and_then(|new| new.page(page).block());
                    if let Some(block) = old.page(page).block().filter(|b| Some(*b) != kept) {
                        state.release(block..block + 1);
                    }
                }
            }
            for (number, new) in rows {
                state.change_row(version.row(number), Arc::default, |row| *row = new);
            }
            state.scattered.insert(version.at, true);
        }
        state.want_checkpoint();
        self.recount(&mut state);
        Ok(())
    }

    /// Takes over the position and the layers of the Raft snapshot.
    async fn finish_install(&self, applied: &Applied, layers: LayerTable) {
        let _guard = self.write_lock.lock().await;
        let mut state = self.state();
        state.layers.replace(layers);
        state.applied = applied.clone();
        state.recovery.installing = false;
    }
}
