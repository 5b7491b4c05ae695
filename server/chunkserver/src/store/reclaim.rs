//! Freeing what nobody can read any more: finding it, and the effect of Reclaim entries.
//!
//! A page of a chunk version is *hidden* if every seq at which somebody may read finds the page in
//! a newer version. That happens when a snapshot is deleted before the guest writes the chunk
//! again: at the deletion no newer version is there to take the older one's pages
//! ([`super::merge`]). The base version of a layer gets hidden pages whenever the guest writes over
//! them.
//!
//! ```text
//!   seqs        0      1      2      3          read at 3 only: the snapshots at 1 and 2 are deleted
//!   versions  [A B]  [A . C] . . . [. B .]      hidden: A and B of 0, A of 1 is what 3 reads, as is C
//! ```
//!
//! The leader looks at the chunks in [`State::unswept`] and proposes one of two entries:
//!
//! - **A merge** where little of a version is still needed: the next version gets that, and the
//!   file goes.
//! - **A reclaim** of the hidden data otherwise, and always for the base version, which no merge
//!   takes. It names version and pages, so it is a function of the log. The pages become *zero
//!   pages*: they are held as before. So no merge, flatten or paste ever writes where their data
//!   were, no hydrator finds a layer incomplete, and a replay over a state that is ahead of the log
//!   ends where others are.
//!
//! **INV: what is hidden stays hidden**, so an entry may come late, twice or from an old leader:
//! seqs that were merged away are never read again, and a version loses a page only to a newer one
//! that the same readers see.
//!
//! **INV: places are freed only after a checkpoint that holds the entry.** Until then a replay may
//! begin before it, and entries there read what was not hidden yet: a flatten, a write of a part of
//! a page. Released pages therefore count as *turned* in their row, and
//! [`CopysetStore::free_planes`] comes for them later.

use super::copyset_store::{CopysetStore, Known, Loaded};
use super::error::ChunkStoreError;
use super::flatten::BASE_SEQ;
use super::key::{ChunkKey, VersionKey, first_page};
use super::pages::PageSet;
use super::row::Row;
use super::state::{State, rows_of};
use super::write::NewPage;
use ogee_common::clock;
use ogee_common::id::VolumeSeq;
use ogee_common::limits::{PAGES_PER_CHUNK, ROWS_PER_CHUNK};
use ogee_proto::data::{Command, DropVersionHead, MergeHead, ReclaimHead, ReclaimPages};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Pages of a chunk, row by row.
type ChunkSet = Vec<PageSet>;

/// A version that nobody reads by itself.
struct Covered {
    version: VersionKey,
    /// Those above it that may hide its pages from everybody, oldest first.
    above: Vec<VersionKey>,
}

/// The versions of a chunk that other versions may hide, newest first.
fn covered(state: &State, at: ChunkKey) -> Vec<Covered> {
    let merged = state.layers.get(at.layer).map(|info| info.merged.clone()).unwrap_or_default();
    let versions: Vec<VolumeSeq> = state.versions(at).iter().map(|v| v.seq).collect();
    let key = |seq: &VolumeSeq| VersionKey { at, seq: *seq };
    let look = |seq: &VolumeSeq| {
        let read_at = merged.readable_from(*seq);
        let above: Vec<_> =
            versions.iter().filter(|v| *v > seq && **v <= read_at).map(key).collect();
        (!above.is_empty()).then(|| Covered { version: key(seq), above })
    };
    versions.iter().rev().filter_map(look).collect()
}

fn count(set: &[PageSet]) -> usize {
    set.iter().map(PageSet::len).sum()
}

fn each(a: &[PageSet], b: &[PageSet], with: impl Fn(PageSet, PageSet) -> PageSet) -> ChunkSet {
    a.iter().zip(b).map(|(a, b)| with(*a, *b)).collect()
}

fn reclaim_entry(version: VersionKey, pages: &[PageSet]) -> Option<Command> {
    let rows: Vec<_> = (0..)
        .zip(pages)
        .filter(|(_, pages)| !pages.is_empty())
        .map(|(row, pages)| (row, pages.encode()))
        .collect();
    let VersionKey { at, seq } = version;
    let head = |rows| ReclaimHead {
        layer: at.layer,
        chunk: at.chunk,
        seq,
        pages: ReclaimPages::Rows(rows),
    };
    (!rows.is_empty()).then(|| Command::Reclaim(head(rows)))
}

impl CopysetStore {
    /// Chunks that may hold what nobody can read; they are not named again until something changes
    /// in them.
    #[must_use]
    pub fn take_unswept(&self) -> BTreeSet<ChunkKey> {
        std::mem::take(&mut self.state().unswept)
    }

    /// Has a chunk looked at again.
    pub fn sweep_again(&self, at: ChunkKey) {
        self.state().unswept.insert(at);
    }

    /// The entries that free what nobody can read of a chunk, to be proposed in this order. No
    /// merge may be under way in the copyset.
    ///
    /// # Errors
    /// When a metadata row cannot be read.
    pub async fn hidden(self: &Arc<Self>, at: ChunkKey) -> Result<Vec<Command>, ChunkStoreError> {
        let covered = covered(&self.state(), at);
        // The version that takes what is merged, and what it holds by then.
        let mut taker: Option<(VersionKey, ChunkSet)> = None;
        let mut entries = vec![];
        for Covered { version, above } in covered {
            let own = self.pages_now(&[version], Row::held).await?;
            let data = self.pages_now(&[version], Row::data).await?;
            let over = self.pages_now(&above, Row::held).await?;
            let (next, held) = match taker.take() {
                // It lies between two versions that stay.
                Some((next, held)) if above.contains(&next) => (next, held),
                _ => (above[0], self.pages_now(&above[..1], Row::held).await?),
            };
            let hidden = each(&data, &over, PageSet::intersection);
            let copied = each(&each(&data, &hidden, PageSet::minus), &held, PageSet::minus);
            if version.seq != BASE_SEQ && count(&copied) <= self.process.tuning.fold_pages {
                let [after, seq] = [version.seq.0 - 1, next.seq.0 - 1].map(VolumeSeq);
                let order = DropVersionHead { layer: at.layer, after, seq, next: next.seq };
                // Hidden by another one than the taker: it would be copied there for nobody.
                entries.extend(reclaim_entry(version, &each(&hidden, &held, PageSet::minus)));
                entries.push(Command::Merge(MergeHead { order, chunk: at.chunk, row: None }));
                taker = Some((next, each(&held, &own, PageSet::union)));
            } else {
                entries.extend(reclaim_entry(version, &hidden));
                taker = Some((version, own));
            }
        }
        Ok(entries)
    }

    /// What rows of versions say of their pages, all together and as of one moment.
    pub(super) async fn pages_now(
        self: &Arc<Self>,
        versions: &[VersionKey],
        of: impl Fn(&Row) -> PageSet,
    ) -> Result<ChunkSet, ChunkStoreError> {
        let mut loaded = Loaded::new();
        loop {
            let (mut found, mut missing) = (vec![PageSet::EMPTY; ROWS_PER_CHUNK as usize], vec![]);
            {
                let state = self.state();
                for key in versions {
                    for row in rows_of(state.version(*key).map_or(0, |v| v.record.rows)) {
                        let all = &mut found[usize::from(row)];
                        match self.known_row(&state, &loaded, key.row(row)) {
                            Known::Row(row) => *all = all.union(of(&row)),
                            Known::Absent => {}
                            Known::Unknown => missing.push(key.row(row)),
                        }
                    }
                }
            }
            if missing.is_empty() {
                return Ok(found);
            }
            self.load_rows(missing, &mut loaded).await?;
        }
    }

    /// The entries that free everything behind the last seq that somebody reads.
    #[must_use]
    pub fn unread_behind(&self, order: &DropVersionHead) -> Vec<ReclaimHead> {
        let state = self.state();
        let chunks = state.chunks_of(order.layer);
        let versions =
            chunks.iter().flat_map(|at| state.versions(*at).iter().map(|v| (*at, v.seq)));
        let head = |(at, seq): (ChunkKey, _)| ReclaimHead {
            layer: at.layer,
            chunk: at.chunk,
            seq,
            pages: ReclaimPages::Version,
        };
        versions.filter(|(_, seq)| *seq > order.after).map(head).collect()
    }

    /// Carries out a Reclaim entry.
    ///
    /// # Errors
    /// When a metadata row cannot be read.
    pub(crate) async fn reclaim(
        self: &Arc<Self>,
        index: u64,
        head: &ReclaimHead,
    ) -> Result<(), ChunkStoreError> {
        let _gate = self.gate.lock().await;
        let version = VersionKey::new(head.layer, head.chunk, head.seq);
        if self.state().version(version).is_none() {
            return Ok(());
        }
        match &head.pages {
            ReclaimPages::Version => {
                let mut state = self.state();
                self.forget_version(&mut state, version);
                self.recount(&mut state);
            }
            ReclaimPages::Rows(rows) => {
                let loaded = self.rows_to_change(version, 0..PAGES_PER_CHUNK).await?;
                let pages = rows.iter().flat_map(|(row, set)| {
                    let first = first_page(*row);
                    PageSet::decode(set).iter().map(move |page| (first + page, NewPage::Released))
                });
                self.set_pages(index, version, &pages.collect::<Vec<_>>(), &loaded);
                self.state().spare_planes.insert(version, clock::now());
            }
        }
        // A checkpoint is due soon: it is what gives the space back.
        self.state().turned_since.get_or_insert_with(clock::now);
        Ok(())
    }
}
