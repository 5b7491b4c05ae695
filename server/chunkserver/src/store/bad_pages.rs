//! The pages that this replica cannot read and could not repair, for `ogee status`. See
//! `docs/internals/bad-pages.md`.
//!
//! Invariants: no read or repair depends on this list, so it may be incomplete and its record may
//! be lost. It is bounded, and one layer cannot fill it. A page leaves it when it gets new content.

use super::copyset_store::CopysetStore;
use super::error::Result;
use super::key::{ChunkKey, RowKey, VersionKey, first_page};
use super::pages::PageSet;
use super::record::{FORMAT, seal, unseal};
use super::row::{PageState, Row};
use super::state::CopysetState;
use bytes::Bytes;
use ogee_common::clock::{self, Instant};
use ogee_common::id::{ChunkIndex, LayerId, VolumeSeq};
use ogee_common::limits::{CHUNK_BYTES, PAGE_BYTES};
use ogee_proto::mds;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The most rows that the list holds per copyset, and per layer. Further rows stay in the repair
/// queue, and are listed when there is room.
const ROWS_MAX: usize = 2048;
const ROWS_PER_LAYER_MAX: usize = 64;
/// A bad page whose repair may still succeed is reported only after this time, because most repairs
/// finish much sooner.
const REPAIR_GRACE: Duration = Duration::from_secs(3);
/// Limits for one report: the number of rows, and the number of newer versions that are examined to
/// see whether they hide the bad pages.
const REPORTED_ROWS_MAX: usize = 256;
const REPORTED_COVERS_MAX: usize = 16_384;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct BadRow {
    bad: PageSet,
    /// The subset of `bad` for which no replica has a good copy.
    lost: PageSet,
    /// When the damage was found, or `None` if that was before this process started.
    found: Option<Instant>,
}

impl BadRow {
    fn within(self, pages: PageSet) -> Self {
        Self { bad: self.bad.intersection(pages), lost: self.lost.intersection(pages), ..self }
    }

    fn is_reported(&self) -> bool {
        !self.lost.is_empty() || self.found.is_none_or(|at| at.elapsed() >= REPAIR_GRACE)
    }
}

#[derive(Debug, Clone, Default)]
pub(crate) struct BadPages {
    rows: BTreeMap<RowKey, BadRow>,
    /// Whether the list has changed since it was last stored.
    pub(super) is_dirty: bool,
}

impl BadPages {
    pub(super) fn has(&self, key: RowKey) -> bool {
        self.rows.contains_key(&key)
    }

    pub(super) fn rows(&self) -> Vec<RowKey> {
        self.rows.keys().copied().collect()
    }

    fn has_room_for(&self, layer: LayerId) -> bool {
        let from = self.rows.range(VersionKey::new(layer, ChunkIndex(0), VolumeSeq(0)).row(0)..);
        self.rows.len() < ROWS_MAX
            && from.take_while(|(key, _)| key.version.at.layer == layer).count()
                < ROWS_PER_LAYER_MAX
    }

    fn set(&mut self, key: RowKey, row: BadRow) {
        if row.bad.is_empty() {
            self.forget(key);
        } else if self.has(key) || self.has_room_for(key.version.at.layer) {
            self.is_dirty |= self.rows.insert(key, row) != Some(row);
        }
    }

    pub(super) fn forget(&mut self, key: RowKey) {
        self.is_dirty |= self.rows.remove(&key).is_some();
    }

    /// Removes the pages that have received new content between `before` and `after`.
    pub(super) fn follow_change(&mut self, key: RowKey, before: &Row, after: &Row) {
        let Some(&known) = self.rows.get(&key) else { return };
        let mut left = PageSet::EMPTY;
        let stays =
            |page: &u32| [before.page(*page), PageState::Damaged].contains(&after.page(*page));
        known.bad.iter().filter(stays).for_each(|page| left.insert(page));
        self.set(key, known.within(left));
    }

    /// Updates the list after a merge has moved `pages` from row `from` to row `to` and removed
    /// `from`.
    pub(super) fn follow_merge(&mut self, from: RowKey, to: RowKey, pages: PageSet) {
        let Some(moved) = self.rows.get(&from).map(|row| row.within(pages)) else { return };
        self.forget(from);
        let own = self.rows.get(&to).copied().unwrap_or_default();
        self.set(
            to,
            BadRow { bad: moved.bad.union(own.bad), lost: moved.lost.union(own.lost), ..moved },
        );
    }

    /// Encodes the record of [`super::key::KIND_BAD_PAGES`].
    pub(super) fn encode(&self, key: &[u8]) -> Vec<u8> {
        let mut body = vec![FORMAT];
        for (RowKey { version, row }, pages) in &self.rows {
            body.extend(version.at.layer.0.to_le_bytes());
            body.extend(version.at.chunk.0.to_le_bytes());
            body.extend(version.seq.0.to_le_bytes());
            body.push(*row);
            body.extend(pages.bad.encode());
            body.extend(pages.lost.encode());
        }
        seal(key, body)
    }

    pub(super) fn decode(key: &[u8], record: &[u8]) -> Result<Self> {
        unseal("list of bad pages", key, record, |fields| {
            let mut rows = BTreeMap::new();
            while !fields.rest().is_empty() {
                let at =
                    ChunkKey { layer: LayerId(fields.u64()?), chunk: ChunkIndex(fields.u32()?) };
                let key = VersionKey { at, seq: VolumeSeq(fields.u64()?) }.row(fields.u8()?);
                let bad = PageSet::decode(&fields.array()?);
                let lost = PageSet::decode(&fields.array()?);
                rows.insert(key, BadRow { bad, lost, found: None });
            }
            Ok(Self { rows, is_dirty: false })
        })
    }
}

impl CopysetState {
    /// Records all `bad` pages of a row. `lost` is the subset for which no replica has a good copy.
    /// The caller must have held the write lock since it read the row. A page that was marked as
    /// lost stays so while it is bad, even if another replica cannot be asked now.
    pub(crate) fn note_bad_pages(&mut self, key: RowKey, bad: PageSet, lost: PageSet) {
        let new = BadRow { found: Some(clock::now()), ..BadRow::default() };
        let known = self.bad_pages.rows.get(&key).unwrap_or(&new).within(bad);
        self.bad_pages.set(key, BadRow { bad, lost: known.lost.union(lost), ..known });
        if !bad.is_empty() {
            self.find(key);
            // The list of bad pages is bounded and may not hold this row. So also store the
            // version's record, whose `needs_repair` flag queues the row for repair again after a
            // restart.
            self.dirty_versions.insert(key.version);
        }
        if self.bad_pages.is_dirty {
            self.want_checkpoint();
        }
    }

    /// The newer versions, in the same layer or its descendants, that have this row and may
    /// therefore hide its pages from some reader.
    fn versions_above(&self, RowKey { version, row }: RowKey) -> Vec<VersionKey> {
        let descendants = self.layers.iter().filter(|(_, info)| {
            info.chain.iter().any(|up| up.layer == version.at.layer && up.seq >= version.seq)
        });
        let mut above = vec![];
        for layer in descendants.map(|(layer, _)| layer).chain([version.at.layer]) {
            let at = ChunkKey { layer, ..version.at };
            let with_row = self.versions(at).iter().filter(|v| v.record.rows >> row & 1 == 1);
            let newer = with_row.filter(|v| at != version.at || v.seq > version.seq);
            above.extend(newer.map(|v| VersionKey { at, seq: v.seq }));
        }
        above
    }
}

fn to_wire(pages: PageSet) -> Bytes {
    Bytes::copy_from_slice(&pages.encode())
}

/// Lists the bad pages of these replicas for the heartbeat. If they do not all fit, the report
/// takes rows from each layer in turn, so that one badly damaged layer does not crowd out the
/// others.
pub async fn report(stores: &[Arc<CopysetStore>]) -> Vec<mds::BadRow> {
    let mut turns: BTreeMap<LayerId, usize> = BTreeMap::new();
    let mut listed = vec![];
    for store in stores {
        let mut state = store.state();
        for (key, row) in state.bad_pages.rows.clone() {
            if state.version(key.version).is_none() {
                state.bad_pages.forget(key);
            } else if row.is_reported() {
                let turn = turns.entry(key.version.at.layer).or_default();
                *turn += 1;
                listed.push((*turn, store, key, row));
            }
        }
    }
    listed.sort_by_key(|(turn, ..)| *turn);
    let mut rows = vec![];
    let mut budget = REPORTED_COVERS_MAX;
    for (_, store, key, row) in listed.into_iter().take(REPORTED_ROWS_MAX) {
        let mut above = store.state().versions_above(key);
        above.truncate(REPORTED_COVERS_MAX);
        let Some(left) = budget.checked_sub(above.len()) else { continue };
        budget = left;
        let covers = store.with_loaded_rows(|loaded| {
            let cover = |version: &VersionKey| {
                let newer = loaded.get(version.row(key.row))?;
                // A newer page hides the bad page only if it is not damaged itself. A damaged one
                // may be the result of a partial write over the bad page.
                let pages = newer.settled().minus(newer.damaged()).intersection(row.bad);
                (!pages.is_empty()).then(|| mds::PageCover {
                    layer: version.at.layer.0,
                    seq: version.seq.0,
                    pages: to_wire(pages),
                })
            };
            above.iter().filter_map(cover).collect::<Vec<_>>()
        });
        // Ignore an error, which the store has already recorded. Without knowing which newer
        // versions hide the bad pages, `ogee status` may name too many affected volumes, which is
        // better than naming none.
        let covers = covers.await.unwrap_or_default();
        let VersionKey { at, seq } = key.version;
        rows.push(mds::BadRow {
            layer: at.layer.0,
            seq: seq.0,
            offset: u64::from(at.chunk.0) * u64::from(CHUNK_BYTES)
                + u64::from(first_page(key.row) * PAGE_BYTES),
            lost: to_wire(row.lost),
            waiting: to_wire(row.bad.minus(row.lost)),
            covers,
        });
        tokio::task::yield_now().await;
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_million_bad_pages_leave_a_small_record_and_room_for_other_layers() {
        let key = |layer, n| VersionKey::new(LayerId(layer), ChunkIndex(n), VolumeSeq(3)).row(4);
        let row = BadRow { bad: PageSet::ALL, lost: PageSet::range(1..9), found: None };
        let mut list = BadPages::default();
        (0..4096).for_each(|chunk| list.set(key(1, chunk), row));
        (2..4096).for_each(|layer| list.set(key(layer, 0), row));
        assert!(list.has(key(1000, 0)));
        let record = list.encode(b"key");
        assert_eq!(record.len(), 5 + 85 * ROWS_MAX);
        assert_eq!(BadPages::decode(b"key", &record).unwrap().rows, list.rows);
    }
}
