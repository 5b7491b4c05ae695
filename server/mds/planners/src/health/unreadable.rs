//! Finds the volumes and snapshots that contain the bad pages which chunkservers report, and
//! describes the resulting problems. See `docs/internals/bad-pages.md`.
//!
//! Invariants: only the descendants of a layer with bad pages are visited. Volumes and snapshots
//! that see the same chunk versions share one calculation, so a thousand clones cost little more
//! than one.

use super::problems::listed;
use ogee_common::id::{LayerId, VolumeId};
use ogee_common::limits::{PAGE_BYTES, PAGES_PER_ROW};
use ogee_common::size::ByteLen;
use ogee_mds_machine::Step;
use ogee_mds_machine::layers;
use ogee_mds_machine::layers::rows::{ChildRow, LayerRow, ParentRef};
use ogee_mds_machine::snapshots::rows::{LayerSnapshotRow, SnapshotRow};
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::volumes::namespace;
use ogee_mds_machine::volumes::rows::VolumeRow;
use ogee_proto::mds::{self, BadRow, Unreadable, VolumeRange};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of reported rows that are considered for one layer, and of ranges that are
/// listed for one volume or snapshot.
const ROWS_PER_LAYER_MAX: usize = 768;
const RANGES_MAX: usize = 32;

/// The volumes and snapshots with unreadable ranges. Volumes come first.
#[derive(Debug, Clone, Default)]
pub struct UnreadableData {
    /// Ranges for which no replica has the pages.
    pub lost: Vec<Unreadable>,
    /// Ranges whose pages may exist on a replica that is down or behind.
    pub waiting: Vec<Unreadable>,
    /// Ranges whose damage only a client has reported.
    pub at_clients: Vec<Unreadable>,
}

impl UnreadableData {
    /// Finds the volumes and snapshots that contain the reported bad pages.
    pub fn of(tx: &Tx<'_>, rows: &[BadRow]) -> Step<Self> {
        Ok(Self {
            lost: BadPages::new(rows, |row| &row.lost).hits(tx)?,
            waiting: BadPages::new(rows, |row| &row.waiting).hits(tx)?,
            at_clients: vec![],
        })
    }
}

/// The newest seq that a reader sees of each layer.
type View = BTreeMap<u64, u64>;

/// A volume or a visible snapshot.
struct Reader {
    volume: VolumeId,
    snapshot: u64,
    name: String,
    at: ParentRef,
}

/// The bad pages of one kind: lost, or waiting for a repair.
struct BadPages<'a> {
    by_layer: BTreeMap<u64, Vec<&'a BadRow>>,
    /// The layer and seq of each chunk version that has bad pages, or that overwrites some.
    versions: BTreeSet<(u64, u64)>,
    pages_of: fn(&BadRow) -> &[u8],
}

impl<'a> BadPages<'a> {
    fn new(rows: &'a [BadRow], pages_of: fn(&BadRow) -> &[u8]) -> Self {
        let mut by_layer: BTreeMap<u64, Vec<_>> = BTreeMap::new();
        let mut versions = BTreeSet::new();
        for row in rows.iter().filter(|row| pages_of(row).iter().any(|byte| *byte != 0)) {
            let of_layer = by_layer.entry(row.layer).or_default();
            if of_layer.len() < ROWS_PER_LAYER_MAX {
                of_layer.push(row);
                versions.insert((row.layer, row.seq));
                versions.extend(row.covers.iter().map(|cover| (cover.layer, cover.seq)));
            }
        }
        Self { by_layer, versions, pages_of }
    }

    fn hits(&self, tx: &Tx<'_>) -> Step<Vec<Unreadable>> {
        let mut hits = vec![];
        let mut known: BTreeMap<View, Unreadable> = BTreeMap::new();
        for id in with_descendants(tx, self.by_layer.keys().copied().map(LayerId).collect())? {
            let Some(layer) = tx.get::<LayerRow>(&id)?.filter(|row| !row.dropping) else {
                continue;
            };
            let ancestry = layers::ancestry(tx, &layer)?;
            for Reader { volume, snapshot, name, at } in readers(tx, id, &layer)? {
                let newest = |at: &ParentRef| {
                    self.versions
                        .range((at.layer.0, 0)..=(at.layer.0, at.seq.0))
                        .next_back()
                        .copied()
                };
                let view = ancestry.iter().chain([&at]).filter_map(newest).collect();
                let seen = known.entry(view).or_insert_with_key(|view| self.seen_by(view));
                if seen.bytes > 0 {
                    hits.push(Unreadable { volume: volume.0, snapshot, name, ..seen.clone() });
                }
            }
        }
        hits.sort_by_key(|hit| (hit.snapshot, hit.volume));
        Ok(hits)
    }

    fn seen_by(&self, view: &View) -> Unreadable {
        let sees = |layer, seq| view.get(&layer).is_some_and(|newest| seq <= *newest);
        let rows = view.keys().filter_map(|layer| self.by_layer.get(layer)).flatten();
        let mut ranges = vec![];
        for row in rows.filter(|row| sees(row.layer, row.seq)) {
            let mut pages = words((self.pages_of)(row));
            for cover in row.covers.iter().filter(|cover| sees(cover.layer, cover.seq)) {
                pages.iter_mut().zip(words(&cover.pages)).for_each(|(bad, over)| *bad &= !over);
            }
            for (first, mut word) in (0u32..).step_by(64).zip(pages) {
                while word != 0 {
                    let start = word.trailing_zeros();
                    let count = (word >> start).trailing_ones();
                    word &= u64::MAX.unbounded_shl(start + count);
                    let offset = row.offset.saturating_add(u64::from((start + first) * PAGE_BYTES));
                    ranges.push(VolumeRange { offset, length: u64::from(count * PAGE_BYTES) });
                }
            }
        }
        unreadable(ranges)
    }
}

/// Decodes a bitmap of pages from its wire format.
fn words(pages: &[u8]) -> [u64; PAGES_PER_ROW as usize / 64] {
    std::array::from_fn(|i| pages.as_chunks().0.get(i).copied().map_or(0, u64::from_le_bytes))
}

fn with_descendants(tx: &Tx<'_>, mut todo: Vec<LayerId>) -> Step<BTreeSet<LayerId>> {
    let mut found = BTreeSet::new();
    while let Some(layer) = todo.pop() {
        if found.insert(layer) {
            todo.extend(tx.under::<ChildRow>(&layer)?.into_iter().map(|((.., child), _)| child));
        }
    }
    Ok(found)
}

/// The volume and the visible snapshots of a layer. Items in the trash are left out.
fn readers(tx: &Tx<'_>, id: LayerId, layer: &LayerRow) -> Step<Vec<Reader>> {
    let volume = layer.volume;
    let Some(row) = tx.get::<VolumeRow>(&volume)? else { return Ok(vec![]) };
    let path = namespace::selector_of(tx, volume, &row)?;
    let mut readers = vec![];
    for (_, LayerSnapshotRow(snapshot)) in tx.under::<LayerSnapshotRow>(&id)? {
        if let Some(row) = tx.get::<SnapshotRow>(&snapshot)?.filter(|row| !row.hidden) {
            let name = format!("{path}@{}", row.name);
            readers.push(Reader { volume, snapshot: snapshot.0, name, at: row.as_parent() });
        }
    }
    if row.layer == id && !row.is_deleted() {
        let at = ParentRef { layer: id, seq: layer.seq };
        readers.push(Reader { volume, snapshot: 0, name: path, at });
    }
    Ok(readers)
}

/// Merges adjacent ranges, sums their lengths, and keeps the first `RANGES_MAX`. The caller fills
/// in the volume.
pub fn unreadable(mut ranges: Vec<VolumeRange>) -> Unreadable {
    ranges.retain(|range| range.length > 0 && range.offset.checked_add(range.length).is_some());
    ranges.sort_by_key(|range| range.offset);
    ranges.dedup_by(|next, kept| {
        let touches = next.offset <= kept.offset + kept.length;
        if touches {
            kept.length = kept.length.max(next.offset + next.length - kept.offset);
        }
        touches
    });
    let bytes = ranges.iter().map(|range| range.length).sum();
    Unreadable {
        bytes,
        ranges: ranges.into_iter().take(RANGES_MAX).collect(),
        ..Default::default()
    }
}

/// The text of a problem with unreadable ranges, or `None` if there are none. It depends only on
/// `hits`, so that it can be generated again with only one tenant's volumes.
pub fn describe_unreadable(kind: mds::ProblemKind, hits: &[Unreadable]) -> Option<String> {
    let place = match hits {
        [] => return None,
        [hit] => {
            let bytes = |r: &VolumeRange| format!("{}-{}", r.offset, r.offset + r.length - 1);
            let ranges = listed(hit.ranges.iter().map(bytes));
            format!("at least {} of {}, bytes {ranges}", ByteLen(hit.bytes), hit.name)
        }
        _ => format!(
            "parts of {}, whose ranges ogee status --json lists",
            listed(hits.iter().map(|hit| &hit.name))
        ),
    };
    let (what, advice) = match kind {
        mds::ProblemKind::PagesLost => (
            "lost on all replicas, and reads fail",
            match hits.iter().all(|hit| hit.snapshot != 0) {
                true => {
                    "use another snapshot or a backup; this problem clears when the snapshot \
                     is deleted"
                }
                false => "restore the files there, or the whole volume: ogee backup restore --help",
            },
        ),
        mds::ProblemKind::PagesDamaged => (
            "damaged and not repaired yet, so reads may wait",
            "the repair needs the other replicas, and room: ogee disk ls",
        ),
        _ => (
            "reads failed, because a lazy restore's backup is damaged or data was \
             corrupted in transit",
            "the client's log says which; for a backup: ogee backup verify --help",
        ),
    };
    Some(format!("{what}: {place} ({advice})"))
}
