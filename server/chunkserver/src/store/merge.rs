//! The effects of DropVersion, Merge and DropLayer entries, and what the leader that cuts a
//! DropVersion into Merges must know.
//!
//! Merging: every version with a seq in `(after, seq]` gives the pages that the oldest version in
//! `(seq, next]` lacks to that version, newest giver first, and is removed. A chunk without a
//! version in `(seq, next]` keeps what it has: the older version is then what `next` reads.
//! Invariant: every seq up to `after` and from `next` on reads the same before, after and between
//! any two steps, because a page is copied before the giver is removed. Repeating an order that was
//! carried out finds no giver and does nothing.
//!
//! A DropVersion does all of that in one entry, and nothing else is applied meanwhile: of a volume
//! of 3 GiB it held up a guest's write for 21 seconds. So a leader cuts the order into entries for
//! single rows, at a pace that leaves the disk to the guests, with one at the end of each chunk
//! that removes its givers. Copying ahead is seen by nobody, by the same invariant; so entries of
//! an old leader, repeated ones and ones of an order that is done do no harm. An entry names
//! nothing but positions: what it does depends only on the entries before it, and is the same on
//! every replica.

use super::copyset_store::{CopysetStore, Known, Loaded};
use super::error::ChunkStoreError;
use super::key::{ChunkKey, VersionKey, first_page, row_of};
use super::lookup::{PageSource, View};
use super::pages::PageSet;
use super::row::Row;
use super::state::{State, rows_of};
use super::write::NewPage;
use ogee_common::checksum::PAGE;
use ogee_common::id::LayerId;
use ogee_common::limits::PAGES_PER_ROW;
use ogee_proto::data::{DropVersionHead, MergeHead};
use std::ops::Range;
use std::sync::Arc;

/// What an order merges in a chunk: the versions that give, newest first, and the one that takes.
/// `None`: nothing gives, or nobody takes.
fn merging(
    state: &State,
    at: ChunkKey,
    order: &DropVersionHead,
) -> Option<(Vec<VersionKey>, VersionKey)> {
    let versions = state.versions(at);
    let key = |seq| VersionKey { at, seq };
    let givers: Vec<_> = versions
        .iter()
        .rev()
        .map(|v| v.seq)
        .filter(|s| *s > order.after && *s <= order.seq)
        .map(key)
        .collect();
    let taker = versions.iter().map(|v| v.seq).find(|s| *s > order.seq && *s <= order.next)?;
    (!givers.is_empty()).then_some((givers, key(taker)))
}

impl CopysetStore {
    /// Deletes every version of a layer.
    pub(crate) async fn drop_layer(&self, layer: LayerId) {
        let _gate = self.gate.lock().await;
        let mut state = self.state();
        for at in state.chunks_of(layer) {
            let seqs: Vec<_> = state.versions(at).iter().map(|v| v.seq).collect();
            for seq in seqs {
                self.forget_version(&mut state, VersionKey { at, seq });
            }
        }
        self.recount(&mut state);
    }

    /// Carries out a DropVersion.
    ///
    /// # Errors
    /// When the disk failed.
    pub(crate) async fn drop_version(
        self: &Arc<Self>,
        index: u64,
        order: &DropVersionHead,
    ) -> Result<(), ChunkStoreError> {
        let chunks = self.state().chunks_of(order.layer);
        for at in chunks {
            self.merge_part(index, &MergeHead { order: *order, chunk: at.chunk, row: None })
                .await?;
        }
        Ok(())
    }

    /// Carries out a Merge.
    ///
    /// # Errors
    /// When the disk failed.
    pub(crate) async fn merge_part(
        self: &Arc<Self>,
        index: u64,
        head: &MergeHead,
    ) -> Result<(), ChunkStoreError> {
        let at = ChunkKey { layer: head.order.layer, chunk: head.chunk };
        let merging = merging(&self.state(), at, &head.order);
        let Some((givers, taker)) = merging else { return Ok(()) };
        for giver in givers {
            match head.row {
                Some(row) => self.merge_row(index, giver, taker, row).await?,
                None => self.merge(index, giver, taker).await?,
            }
        }
        Ok(())
    }

    /// The Merges that an order comes to, in their order. Complete once everything that was
    /// admitted before the order is applied here.
    #[must_use]
    pub fn merges(&self, order: &DropVersionHead) -> Vec<MergeHead> {
        let state = self.state();
        let mut heads = vec![];
        for at in state.chunks_of(order.layer) {
            let Some((givers, _)) = merging(&state, at, order) else { continue };
            let rows = givers
                .iter()
                .filter_map(|giver| state.version(*giver))
                .fold(0, |mask, v| mask | v.record.rows);
            let head = |row| MergeHead { order: *order, chunk: at.chunk, row };
            heads.extend(rows_of(rows).map(|row| head(Some(row))).chain([head(None)]));
        }
        heads
    }

    /// How many pages a Merge of one row would copy now; `None`: there is nothing to merge in the
    /// chunk any more.
    ///
    /// # Errors
    /// When a metadata row cannot be read.
    pub async fn merge_pages(
        self: &Arc<Self>,
        head: &MergeHead,
    ) -> Result<Option<usize>, ChunkStoreError> {
        let at = ChunkKey { layer: head.order.layer, chunk: head.chunk };
        let merging = merging(&self.state(), at, &head.order);
        let Some((givers, taker)) = merging else { return Ok(None) };
        let Some(row) = head.row else { return Ok(Some(0)) };
        let pages = first_page(row)..first_page(row) + PAGES_PER_ROW;
        let mut lacking: Vec<bool> = self
            .sources_of(&View::Version(taker), pages.clone())
            .await?
            .iter()
            .map(|s| *s == PageSource::Absent)
            .collect();
        let mut copied = 0;
        for giver in givers {
            let given = self.sources_of(&View::Version(giver), pages.clone()).await?;
            for (lacking, source) in lacking.iter_mut().zip(&given) {
                copied += usize::from(*lacking && *source != PageSource::Absent);
                *lacking &= *source == PageSource::Absent;
            }
        }
        Ok(Some(copied))
    }

    async fn merge(
        self: &Arc<Self>,
        index: u64,
        giver: VersionKey,
        taker: VersionKey,
    ) -> Result<(), ChunkStoreError> {
        let rows = self.state().version(giver).map_or(0, |v| v.record.rows);
        for row in rows_of(rows) {
            self.merge_row(index, giver, taker, row).await?;
            tokio::task::yield_now().await;
        }
        let _gate = self.gate.lock().await;
        let mut state = self.state();
        self.forget_version(&mut state, giver);
        self.recount(&mut state);
        Ok(())
    }

    async fn merge_row(
        self: &Arc<Self>,
        index: u64,
        giver: VersionKey,
        taker: VersionKey,
        row: u8,
    ) -> Result<(), ChunkStoreError> {
        let _gate = self.gate.lock().await;
        let first = first_page(row);
        let all = first..first + PAGES_PER_ROW;
        let loaded = self.rows_to_change(taker, all.clone()).await?;
        let from = self.rows_to_change(giver, all).await?;
        let (zero, data) = {
            let state = self.state();
            let get = |loaded, key: VersionKey| match self.known_row(&state, loaded, key.row(row)) {
                Known::Row(row) => row,
                _ => Arc::new(Row::default()),
            };
            let (from, to) = (get(&from, giver), get(&loaded, taker));
            let lacking = PageSet::range(0..PAGES_PER_ROW).minus(to.held());
            (from.zero().intersection(lacking), from.data().intersection(lacking))
        };
        let mut pages: Vec<(u32, NewPage)> =
            zero.iter().map(|p| (first + p, NewPage::Zero)).collect();
        for run in data.runs() {
            self.copy_run((giver, taker), &loaded, first + run.start..first + run.end, &mut pages)
                .await?;
        }
        if !pages.is_empty() {
            self.set_pages(index, taker, &pages, &loaded);
        }
        Ok(())
    }

    /// Copies pages that lie in `giver` into the file of `taker`, together with their checksums.
    async fn copy_run(
        self: &Arc<Self>,
        (giver, taker): (VersionKey, VersionKey),
        loaded: &Loaded,
        run: Range<u32>,
        pages: &mut Vec<(u32, NewPage)>,
    ) -> Result<(), ChunkStoreError> {
        debug_assert_eq!(row_of(run.start).0, row_of(run.end - 1).0);
        let read = self.read_pages_gated(&View::Version(giver), run.clone()).await?;
        self.write_file(taker, &self.at_places(taker, loaded, &[(run.start, &read.bytes)])).await?;
        debug_assert_eq!(read.bytes.len(), run.len() * PAGE);
        for (i, page) in run.enumerate() {
            let new = match read.sources[i] {
                // Damage is passed on as damage: a fresh checksum over it would hide it.
                PageSource::Data { .. } if read.bad.contains(&i) => {
                    self.report_damage(&read.sources[i], giver.at.chunk.0, page);
                    NewPage::Damaged
                }
                PageSource::Data { crc, .. } => NewPage::Data(crc),
                _ => NewPage::Damaged,
            };
            pages.push((page, new));
        }
        Ok(())
    }
}
