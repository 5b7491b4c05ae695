//! Finds the version to read a page from. Pure; property-tested against an oracle.
//!
//! A read at seq s uses the layer's newest version up to s that holds the page, as data or zero. If
//! there is none, it tries the parent `(layer', s')` and so on up the chain, then returns zeros.

use super::compression::PageAddress;
use super::key::{ChunkKey, VersionKey};
use super::pages::PageSet;
use super::row::{PageState, Row};
use ogee_common::id::{ChunkIndex, LayerId, VolumeSeq};
use ogee_proto::data::Ancestor;
use std::sync::Arc;

/// Where a page is read from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PageSource {
    /// No version holds the page, so it reads as zeros.
    Absent,
    /// A version marks the page as zero.
    Zero,
    /// Data of a version.
    Data {
        /// The version.
        version: VersionKey,
        /// CRC32C of the page.
        crc: u32,
        /// Where it is stored.
        address: PageAddress,
    },
    /// A version holds it, but this replica has lost its data.
    Damaged {
        /// The version.
        version: VersionKey,
    },
}

impl PageSource {
    /// The version that holds the page's data, if any does.
    pub const fn version(&self) -> Option<VersionKey> {
        match self {
            Self::Data { version, .. } | Self::Damaged { version } => Some(*version),
            Self::Absent | Self::Zero => None,
        }
    }

    /// Where the page is stored, if it has data.
    pub const fn address(&self) -> Option<PageAddress> {
        if let Self::Data { address, .. } = self { Some(*address) } else { None }
    }

    /// The data block of the page, if it has data that is not compressed.
    pub fn plain_block(&self) -> Option<u64> {
        self.address()?.plain_block()
    }

    /// Whether the page reads as zeros.
    pub const fn is_zero(&self) -> bool {
        matches!(self, Self::Absent | Self::Zero)
    }
}

/// The versions that a read sees.
#[derive(Debug, Clone)]
pub enum ChunkView {
    /// A layer as seen at a seq, through its chain.
    Layer {
        /// The chunk of the layer.
        at: ChunkKey,
        /// Newest visible seq.
        seq: VolumeSeq,
        /// Parents, nearest first.
        chain: Arc<[Ancestor]>,
    },
    /// A single version.
    Version(VersionKey),
}

impl ChunkView {
    /// The (layer, newest seq) pairs to look through, in order, with the chunk they share.
    pub fn levels(&self) -> (ChunkIndex, impl Iterator<Item = (LayerId, VolumeSeq)>) {
        let (at, seq, chain): (_, _, &[Ancestor]) = match self {
            Self::Layer { at, seq, chain } => (*at, *seq, chain),
            Self::Version(v) => (v.at, v.seq, &[]),
        };
        let parents = chain.iter().map(|a| (a.layer, a.seq));
        (at.chunk, std::iter::once((at.layer, seq)).chain(parents))
    }
}

/// Looks up the `wanted` pages in one version's row, and stores the source of each page that it
/// holds in `out`, where `out[0]` is page `first`. Returns the pages that must be looked up in
/// older versions.
pub fn resolve(
    wanted: PageSet,
    version: VersionKey,
    row: &Row,
    first: u32,
    out: &mut [PageSource],
) -> PageSet {
    let hits = wanted.intersection(row.held());
    for page in hits.iter() {
        out[(page - first) as usize] = match row.page(page) {
            _ if row.unsettled().contains(page) => PageSource::Damaged { version },
            PageState::Zero => PageSource::Zero,
            PageState::Data { crc, address } => PageSource::Data { version, crc, address },
            PageState::Damaged => PageSource::Damaged { version },
            PageState::Absent => PageSource::Absent,
        };
    }
    wanted.minus(hits)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_common::limits::PAGES_PER_ROW;
    use proptest::prelude::*;

    #[derive(Debug, Clone, Copy)]
    enum PageOp {
        Data(u32, u32),
        Zero(u32),
        Damage(u32),
    }

    fn ops() -> impl Strategy<Value = Vec<PageOp>> {
        let page = 0u32..16;
        prop::collection::vec(
            prop_oneof![
                (page.clone(), 1u32..1000).prop_map(|(p, c)| PageOp::Data(p, c)),
                page.clone().prop_map(PageOp::Zero),
                page.prop_map(PageOp::Damage)
            ],
            0..12,
        )
    }

    proptest! {
        /// The oracle walks the versions of each page one by one.
        #[test]
        fn agrees_with_an_oracle(levels in prop::collection::vec(ops(), 0..6), wanted in prop::collection::btree_set(0u32..16, 0..16)) {
            let key = |i: usize| VersionKey::new(LayerId(1), ChunkIndex(0), VolumeSeq(100 - i as u64));
            let mut oracle = vec![vec![None; 16]; levels.len()];
            let mut rows = vec![];
            for (i, ops) in levels.iter().enumerate() {
                let mut row = Row::default();
                for op in ops {
                    match *op {
                        PageOp::Data(p, crc) => { row.set(p, PageState::Data { crc, address: PageAddress::Plain(7) }); oracle[i][p as usize] = Some(PageSource::Data { version: key(i), crc, address: PageAddress::Plain(7) }); }
                        PageOp::Zero(p) => { row.set(p, PageState::Zero); oracle[i][p as usize] = Some(PageSource::Zero); }
                        PageOp::Damage(p) => { row.set(p, PageState::Damaged); oracle[i][p as usize] = Some(PageSource::Damaged { version: key(i) }); }
                    }
                }
                rows.push(row);
            }
            let mut out = vec![PageSource::Absent; PAGES_PER_ROW as usize];
            let mut left = PageSet::EMPTY;
            wanted.iter().for_each(|p| left.insert(*p));
            for (i, row) in rows.iter().enumerate() {
                left = resolve(left, key(i), row, 0, &mut out);
            }
            for p in 0..16u32 {
                let expected = wanted.contains(&p).then(|| oracle.iter().find_map(|l| l[p as usize])).flatten();
                prop_assert_eq!(out[p as usize], expected.unwrap_or(PageSource::Absent));
                prop_assert_eq!(left.contains(p), wanted.contains(&p) && expected.is_none());
            }
        }
    }

    #[test]
    fn levels_go_from_the_layer_to_its_oldest_ancestor() {
        let chain: Arc<[Ancestor]> = Arc::new([
            Ancestor { layer: LayerId(2), seq: VolumeSeq(5) },
            Ancestor { layer: LayerId(1), seq: VolumeSeq(3) },
        ]);
        let at = ChunkKey { layer: LayerId(3), chunk: ChunkIndex(9) };
        let view = ChunkView::Layer { at, seq: VolumeSeq(8), chain };
        let (chunk, levels) = view.levels();
        assert_eq!(chunk, ChunkIndex(9));
        assert_eq!(levels.map(|(l, s)| (l.0, s.0)).collect::<Vec<_>>(), [(3, 8), (2, 5), (1, 3)]);
    }
}
