//! [`LayerTable`]: a copyset's layers and the rules for admitting requests. Pure. The state machine
//! calls it in log order, so all replicas make the same decisions.
//!
//! ```text
//!             OpenLayer, Seal, or being an ancestor            DropLayers
//!   unknown ───────────────────────────────────────> known ───────────────> gone (for ever: ids are never reused)
//!      └───────────────────────────── DropLayers ────────────────────────────^
//! ```
//!
//! One tombstone covers a whole span of deleted ids, and no other record lies inside it. So the
//! table does not grow with the layers that ever existed (`docs/internals/tombstones.md`).
//!
//! Invariants: the fence and the minimum seq never decrease. Versions below a layer's minimum seq
//! change only by merging, which preserves what every needed seq reads. Opening a layer with
//! ancestor `(P, s)` raises P's minimum seq above s. The child's inherited data is then immutable
//! *in this copyset*, even for a late writer of P, so replaying the child's partial writes reads
//! the same bytes again.
//!
//! # Reading deleted data
//!
//! **INV: a read-only client gets the layer and seq that it asked for, or a refusal.** The table
//! refuses a deleted layer, the seq of a deleted snapshot ([`MergedSeqs`]), and the live content
//! ([`LIVE_READ_SEQ`]) of a layer abandoned by a rollback. An entry records a removal here before
//! it removes data. So a reader that checks again *after* reading knows that nothing was missing.
//!
//! The table must not check the ancestry that a reader supplies. After a flatten, a reader may keep
//! using the old ancestry, whose layers may be merged or deleted by then (`super::compaction`). In
//! all other cases the MDS deletes a child before its parents (`ogee_mds_machine::layers::tasks`).
//!
//! An attached client is its layer's only writer and always reads the newest content, whichever seq
//! it sends.

use super::error::Result;
use super::merged::MergedSeqs;
use super::record::{FORMAT, FieldReader, seal, unseal};
use ogee_common::id::{AttachEpoch, LayerId, Term, VolumeSeq};
use ogee_common::limits::ANCESTRY_DEPTH_MAX;
use ogee_common::sim::{self, InjectedBug};
use ogee_proto::data::{
    Ancestor, DropVersionHeader, LIVE_READ_SEQ, LayerHeader, OpenLayerHeader, Redirect,
    SEALED_PERMANENTLY, SealHeader, Status,
};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

/// A copyset's record of a layer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LayerInfo {
    /// The lowest attach epoch that may write to the layer; 0 if no client has opened it in this
    /// copyset.
    pub fence: AttachEpoch,
    /// The lowest seq that writes may still use. Versions below it belong to snapshots.
    pub min_seq: VolumeSeq,
    /// Parents to read through to, nearest first.
    pub chain: Arc<[Ancestor]>,
    /// If set, this record is a tombstone: all layers from the record's own id up to and including
    /// this id are deleted.
    pub deleted_through: Option<LayerId>,
    /// Seqs that are no longer readable.
    pub merged: MergedSeqs,
    /// Whether the layer's restore or import has ended: every page is present or marked as lost.
    pub is_filled: bool,
}

/// Flags of a stored record.
const TOMBSTONE: u8 = 1;
const FILLED: u8 = 2;

/// The fence of a permanently sealed layer.
const FENCED_PERMANENTLY: AttachEpoch = AttachEpoch(u64::MAX);

/// Why a request is refused; the status and head of the reply follow from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LayerRefusal {
    /// The request was meant for the leader of another term.
    #[error("the entry's term is {0}, the request names another")]
    NotLeader(Term),
    /// The epoch is below the fence.
    #[error("fenced")]
    Fenced,
    /// The layer is not open with this epoch.
    #[error("layer not open")]
    LayerNotOpen,
    /// The seq is below the given minimum.
    #[error("stale seq, the minimum is {0}")]
    StaleSeq(VolumeSeq),
    /// The layer was deleted.
    #[error("layer gone")]
    LayerGone,
    /// The snapshot that was read is deleted, and its versions were merged into newer ones.
    #[error("{0} is no longer readable: its snapshot was deleted")]
    SeqGone(VolumeSeq),
    /// The read asks for the live content of a layer that is no longer its volume's head.
    #[error("the volume was rolled back and has left this layer behind")]
    LeftBehind,
    /// The request is invalid.
    #[error("bad request")]
    BadRequest,
}

impl LayerRefusal {
    /// The status of the reply.
    #[must_use]
    pub const fn status(self) -> Status {
        match self {
            Self::NotLeader(_) => Status::NotLeader,
            Self::Fenced => Status::Fenced,
            Self::LayerNotOpen => Status::LayerNotOpen,
            Self::StaleSeq(_) => Status::StaleSeq,
            // These refusals share one status, because clients of every version treat `LayerGone`
            // as final and do not retry.
            Self::LayerGone | Self::SeqGone(_) | Self::LeftBehind => Status::LayerGone,
            Self::BadRequest => Status::BadRequest,
        }
    }

    /// Status (u16, little-endian) and head of the reply.
    #[must_use]
    pub fn reply(self) -> Vec<u8> {
        let mut out = self.status().code().to_le_bytes().to_vec();
        match self {
            Self::NotLeader(term) => out.extend_from_slice(&Redirect { leader: 0, term }.encode()),
            Self::StaleSeq(min) => out.extend_from_slice(&min.0.to_le_bytes()),
            _ => {}
        }
        out
    }
}

/// The layers of a copyset.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LayerTable {
    layers: BTreeMap<LayerId, LayerInfo>,
    /// Records that were changed or removed since the last checkpoint.
    dirty: BTreeSet<LayerId>,
}

impl LayerTable {
    /// The record stored under this id. Most deleted layers have no record of their own, so use
    /// [`Self::check_not_gone`] to test for deletion.
    #[must_use]
    pub fn get(&self, layer: LayerId) -> Option<&LayerInfo> {
        self.layers.get(&layer)
    }

    /// Every record, in order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (LayerId, &LayerInfo)> {
        self.layers.iter().map(|(id, info)| (*id, info))
    }

    /// A layer's parents, nearest first; none if the layer is unknown.
    pub(crate) fn chain(&self, layer: LayerId) -> Arc<[Ancestor]> {
        self.get(layer).map(|info| Arc::clone(&info.chain)).unwrap_or_default()
    }

    /// Inserts a loaded or fetched layer.
    pub fn restore(&mut self, layer: LayerId, info: LayerInfo) {
        self.layers.insert(layer, info);
    }

    /// Replaces all records with those of a Raft snapshot.
    pub(crate) fn replace(&mut self, other: Self) {
        self.dirty.extend(self.layers.keys().chain(other.layers.keys()));
        self.layers = other.layers;
    }

    /// Whether a layer was changed since the last [`LayerTable::take_dirty`].
    pub fn is_dirty(&self) -> bool {
        !self.dirty.is_empty()
    }

    /// Takes the layers changed since the last call, for a checkpoint.
    pub fn take_dirty(&mut self) -> BTreeSet<LayerId> {
        std::mem::take(&mut self.dirty)
    }

    fn change(&mut self, layer: LayerId) -> &mut LayerInfo {
        self.dirty.insert(layer);
        self.layers.entry(layer).or_default()
    }

    /// The ids of the tombstone that covers a layer.
    fn tombstone(&self, layer: LayerId) -> Option<RangeInclusive<LayerId>> {
        let (first, info) = self.layers.range(..=layer).next_back()?;
        info.deleted_through.filter(|last| layer <= *last).map(|last| *first..=last)
    }

    pub(crate) fn is_gone(&self, layer: LayerId) -> bool {
        self.tombstone(layer).is_some()
    }

    /// The record of a layer that is not deleted; `None` if the layer is unknown.
    pub(crate) fn live(&self, layer: LayerId) -> Result<Option<&LayerInfo>, LayerRefusal> {
        match self.layers.get(&layer) {
            Some(info) if info.deleted_through.is_none() => Ok(Some(info)),
            _ => self.check_not_gone(layer).map(|()| None),
        }
    }

    /// Refuses a deleted layer. Copy-ups and reclaims need only this check, because fences do not
    /// apply to them.
    pub fn check_not_gone(&self, layer: LayerId) -> Result<(), LayerRefusal> {
        if self.is_gone(layer) { Err(LayerRefusal::LayerGone) } else { Ok(()) }
    }

    fn check_epoch(&self, layer: LayerId, epoch: AttachEpoch) -> Result<&LayerInfo, LayerRefusal> {
        let info = self.live(layer)?.ok_or(LayerRefusal::LayerNotOpen)?;
        if epoch < info.fence && !sim::injected(InjectedBug::SkipFence) {
            Err(LayerRefusal::Fenced)
        } else if epoch > info.fence {
            Err(LayerRefusal::LayerNotOpen)
        } else {
            Ok(info)
        }
    }

    /// Checks a Write or Zero in an entry of `term`, and raises the minimum seq to the request's.
    pub fn admit_write(&mut self, at: &LayerHeader, term: Term) -> Result<(), LayerRefusal> {
        if at.epoch.0 == 0 {
            return Err(LayerRefusal::BadRequest);
        }
        if at.term != term {
            return Err(LayerRefusal::NotLeader(term));
        }
        let min_seq = self.check_epoch(at.layer, at.epoch)?.min_seq;
        if at.seq < min_seq {
            return Err(LayerRefusal::StaleSeq(min_seq));
        }
        if at.seq > min_seq {
            self.change(at.layer).min_seq = at.seq;
        }
        Ok(())
    }

    /// Checks a read. A read-only client (epoch 0) may read a layer that was never opened here.
    /// Call this both before and after reading, because a deletion in between could make pages
    /// wrongly read as zeros.
    pub fn admit_read(&self, at: &LayerHeader) -> Result<(), LayerRefusal> {
        if at.epoch.0 != 0 {
            return self.check_epoch(at.layer, at.epoch).map(|_| ());
        }
        match self.live(at.layer)? {
            Some(info) if info.merged.contains(at.seq) => Err(LayerRefusal::SeqGone(at.seq)),
            Some(info) if info.fence == FENCED_PERMANENTLY && at.seq >= LIVE_READ_SEQ => {
                Err(LayerRefusal::LeftBehind)
            }
            _ => Ok(()),
        }
    }

    /// Makes the seqs that `order` merges away unreadable, even if there is no data to merge.
    /// Returns whether anything changed, or [`LayerRefusal::BadRequest`] for an invalid order.
    pub fn merge(&mut self, order: &DropVersionHeader) -> Result<bool, LayerRefusal> {
        if order.after >= order.seq || order.seq >= order.next {
            return Err(LayerRefusal::BadRequest);
        }
        if self.is_gone(order.layer) {
            return Ok(false);
        }
        let is_news = self.layers.entry(order.layer).or_default().merged.note(order);
        if is_news {
            self.dirty.insert(order.layer);
        }
        Ok(is_news)
    }

    /// Opens a layer and raises its fence.
    pub fn open(&mut self, header: &OpenLayerHeader, term: Term) -> Result<(), LayerRefusal> {
        if header.term != term {
            return Err(LayerRefusal::NotLeader(term));
        }
        self.check_not_gone(header.layer)?;
        if self.layers.get(&header.layer).is_some_and(|l| header.epoch < l.fence) {
            return Err(LayerRefusal::Fenced);
        }
        let info = self.change(header.layer);
        info.fence = header.epoch;
        info.min_seq = info.min_seq.max(header.seq);
        info.chain = header.chain.clone().into();
        self.protect(&header.chain);
        Ok(())
    }

    /// Admits a flatten unless the layer is deleted, and makes its inherited data immutable.
    pub fn flatten(&mut self, layer: LayerId, chain: &[Ancestor]) -> Result<(), LayerRefusal> {
        self.check_not_gone(layer)?;
        self.protect(chain);
        Ok(())
    }

    /// Raises each ancestor's minimum seq above the seq that the child sees, so that a delayed
    /// write to the ancestor cannot change the data that the child inherits.
    fn protect(&mut self, chain: &[Ancestor]) {
        for ancestor in chain {
            let above = VolumeSeq(ancestor.seq.0.saturating_add(1));
            let known = self.live(ancestor.layer);
            if known.is_ok_and(|known| known.is_none_or(|l| l.min_seq < above)) {
                self.change(ancestor.layer).min_seq = above;
            }
        }
    }

    /// Sets [`LayerInfo::is_filled`].
    pub fn mark_filled(&mut self, layer: LayerId) -> Result<(), LayerRefusal> {
        self.check_not_gone(layer)?;
        self.change(layer).is_filled = true;
        Ok(())
    }

    /// Whether this copyset has seen the end of a layer's restore or import. A deleted layer counts
    /// as filled, because its deletion came later in the log.
    pub(crate) fn was_filled(&self, layer: LayerId) -> bool {
        self.is_gone(layer) || self.get(layer).is_some_and(|info| info.is_filled)
    }

    /// Refuses lower attach epochs from now on.
    pub fn fence(&mut self, layer: LayerId, epoch: AttachEpoch) -> Result<(), LayerRefusal> {
        self.check_not_gone(layer)?;
        let info = self.change(layer);
        info.fence = info.fence.max(epoch);
        Ok(())
    }

    /// Refuses lower seqs from now on. [`SEALED_PERMANENTLY`] fences every attach epoch: a rollback
    /// has taken the layer from its client, and only its snapshots stay readable.
    pub fn seal(&mut self, header: &SealHeader) -> Result<(), LayerRefusal> {
        self.check_not_gone(header.layer)?;
        if header.seq == SEALED_PERMANENTLY {
            self.change(header.layer).fence = FENCED_PERMANENTLY;
        } else if self.layers.get(&header.layer).is_none_or(|l| l.min_seq < header.seq) {
            self.change(header.layer).min_seq = header.seq;
        }
        Ok(())
    }

    /// Replaces the records of these ids, and the tombstones next to them, with one tombstone.
    pub fn drop_layers(&mut self, ids: &RangeInclusive<LayerId>) {
        let below = self.tombstone(LayerId(ids.start().0.saturating_sub(1)));
        let above = self.tombstone(LayerId(ids.end().0.saturating_add(1)));
        let first = *below.as_ref().unwrap_or(ids).start();
        let last = *above.as_ref().unwrap_or(ids).end();
        while let Some(id) = self.layers.range(first..=last).next().map(|(id, _)| *id) {
            self.layers.remove(&id);
            self.dirty.insert(id);
        }
        self.change(first).deleted_through = Some(last);
    }

    /// Whether `drop_layers` would simplify the table, because these ids have records other than a
    /// single tombstone.
    pub(crate) fn can_merge(&self, ids: &RangeInclusive<LayerId>) -> bool {
        let first = self.tombstone(*ids.start()).map_or(*ids.start(), |span| *span.start());
        let mut records = self.layers.range(first..=*ids.end());
        records.next().is_some_and(|(_, info)| info.deleted_through.is_none())
            || records.next().is_some()
    }
}

impl LayerInfo {
    /// Encodes everything except the merged seqs.
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        let depth =
            u16::try_from(self.chain.len()).expect("a chain is bounded by ANCESTRY_DEPTH_MAX");
        let filled = if self.is_filled { FILLED } else { 0 };
        out.push(self.deleted_through.map_or(0, |_| TOMBSTONE) | filled);
        if let Some(last) = self.deleted_through {
            out.extend_from_slice(&last.0.to_le_bytes());
        }
        out.extend_from_slice(&depth.to_le_bytes());
        out.extend_from_slice(&self.fence.0.to_le_bytes());
        out.extend_from_slice(&self.min_seq.0.to_le_bytes());
        for a in self.chain.iter() {
            out.extend_from_slice(&a.layer.0.to_le_bytes());
            out.extend_from_slice(&a.seq.0.to_le_bytes());
        }
    }

    pub(crate) fn take(fields: &mut FieldReader<'_>) -> Result<Self> {
        let flags = fields.u8()?;
        let deleted_through =
            if flags & TOMBSTONE == TOMBSTONE { Some(LayerId(fields.u64()?)) } else { None };
        let depth = usize::from(fields.u16()?);
        let fence = AttachEpoch(fields.u64()?);
        let min_seq = VolumeSeq(fields.u64()?);
        if depth > ANCESTRY_DEPTH_MAX {
            return Err(fields.error());
        }
        let chain = (0..depth)
            .map(|_| Ok(Ancestor { layer: LayerId(fields.u64()?), seq: VolumeSeq(fields.u64()?) }))
            .collect::<Result<Vec<_>>>()?;
        Ok(Self {
            fence,
            min_seq,
            chain: chain.into(),
            deleted_through,
            merged: MergedSeqs::default(),
            is_filled: flags & FILLED == FILLED,
        })
    }

    /// Encodes the record as it is stored under `key`.
    #[must_use]
    pub fn encode(&self, key: &[u8]) -> Vec<u8> {
        let mut body = vec![FORMAT];
        self.put(&mut body);
        self.merged.put(&mut body);
        seal(key, body)
    }

    /// Decodes a stored record.
    pub fn decode(key: &[u8], record: &[u8]) -> Result<Self> {
        unseal("layer record", key, record, |fields| {
            let info = Self::take(fields)?;
            // The number of merged spans is not stored, because they fill the rest of the record.
            let spans = fields.rest().len().div_ceil(MergedSeqs::SPAN_BYTES);
            Ok(Self { merged: MergedSeqs::take(fields, spans)?, ..info })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_common::id::{ChunkIndex, CopysetId};
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn tombstones_refuse_exactly_the_deleted_ids(
            steps in prop::collection::vec((1u64..30, 0u64..5, any::<bool>()), 0..25),
        ) {
            let mut table = LayerTable::default();
            let mut stored = BTreeMap::new();
            let mut deleted = BTreeSet::new();
            for (id, more, deletes) in steps {
                let layer = LayerId(id);
                if deletes {
                    table.drop_layers(&(layer..=LayerId(id + more)));
                    deleted.extend(id..=id + more);
                } else {
                    let header = OpenLayerHeader { layer, ..open(1, 1, &[(id / 2, 1)]) };
                    prop_assert_eq!(table.open(&header, Term(1)).is_err(), deleted.contains(&id));
                }
                for id in table.take_dirty() {
                    stored.remove(&id);
                    stored.extend(table.get(id).map(|info| (id, info.clone())));
                }
            }
            prop_assert_eq!(&stored, &table.layers);
            for id in 0..40 {
                let read = table.admit_read(&LayerHeader { layer: LayerId(id), ..at(0, 1, 0) });
                prop_assert_eq!(read.is_err(), deleted.contains(&id), "layer {}", id);
            }
            let spans = deleted.iter().filter(|id| !deleted.contains(&(*id + 1))).count();
            prop_assert_eq!(stored.keys().filter(|id| deleted.contains(&id.0)).count(), spans);
        }
    }

    #[test]
    fn a_fence_alone_needs_a_checkpoint() {
        let mut table = LayerTable::default();
        table.fence(LayerId(7), AttachEpoch(2)).unwrap();
        assert!(table.is_dirty());
        table.take_dirty();
        assert!(!table.is_dirty());
    }

    fn at(epoch: u64, seq: u64, term: u64) -> LayerHeader {
        LayerHeader {
            copyset: CopysetId(1),
            chunk: ChunkIndex(0),
            layer: LayerId(7),
            seq: VolumeSeq(seq),
            epoch: AttachEpoch(epoch),
            term: Term(term),
            offset: 0,
            len: 4096,
        }
    }

    fn open(epoch: u64, seq: u64, chain: &[(u64, u64)]) -> OpenLayerHeader {
        let chain = chain
            .iter()
            .map(|(l, s)| Ancestor { layer: LayerId(*l), seq: VolumeSeq(*s) })
            .collect();
        OpenLayerHeader {
            copyset: CopysetId(1),
            layer: LayerId(7),
            epoch: AttachEpoch(epoch),
            seq: VolumeSeq(seq),
            term: Term(1),
            chain,
        }
    }

    #[test]
    fn a_layer_sealed_permanently_fences_every_attach_and_is_still_read() {
        let mut t = LayerTable::default();
        let term = Term(1);
        t.open(&open(5, 2, &[]), term).expect("opened");
        t.admit_write(&at(5, 2, 1), term).expect("admitted");
        let good = SealHeader { layer: LayerId(7), seq: SEALED_PERMANENTLY };
        for _ in 0..2 {
            t.seal(&good).expect("sealed, also twice");
            assert_eq!(t.admit_write(&at(5, 2, 1), term), Err(LayerRefusal::Fenced));
            assert_eq!(t.admit_read(&at(5, 2, 1)), Err(LayerRefusal::Fenced));
            assert_eq!(t.open(&open(9, 9, &[]), term), Err(LayerRefusal::Fenced));
            assert_eq!(t.admit_read(&at(0, 1, 0)), Ok(()), "a snapshot of it");
        }
        let child = OpenLayerHeader { layer: LayerId(8), ..open(6, 3, &[(7, 1)]) };
        t.open(&child, term).expect("a child of it");
        // A copyset that never heard of the layer refuses it as well.
        let mut empty = LayerTable::default();
        empty.seal(&good).expect("sealed");
        assert_eq!(empty.open(&open(5, 2, &[]), term), Err(LayerRefusal::Fenced));
    }

    #[test]
    fn a_fence_refuses_older_attaches_and_leaves_newer_ones_alone() {
        let mut t = LayerTable::default();
        t.fence(LayerId(7), AttachEpoch(6)).expect("a layer that was never opened here");
        assert_eq!(t.open(&open(5, 2, &[]), Term(1)), Err(LayerRefusal::Fenced));
        assert_eq!(t.admit_write(&at(5, 2, 1), Term(1)), Err(LayerRefusal::Fenced));
        t.open(&open(7, 2, &[]), Term(1)).expect("the next client");
        t.fence(LayerId(7), AttachEpoch(6)).expect("a late repetition");
        assert_eq!(t.admit_write(&at(7, 2, 1), Term(1)), Ok(()));
    }

    #[test]
    fn every_refusal() {
        let mut t = LayerTable::default();
        let term = Term(1);
        assert_eq!(t.admit_write(&at(1, 1, 1), term), Err(LayerRefusal::LayerNotOpen));
        t.open(&open(5, 2, &[]), term).expect("open");
        assert_eq!(t.admit_write(&at(0, 9, 1), term), Err(LayerRefusal::BadRequest));
        assert_eq!(t.admit_write(&at(5, 2, 2), term), Err(LayerRefusal::NotLeader(term)));
        assert_eq!(t.admit_write(&at(4, 2, 1), term), Err(LayerRefusal::Fenced));
        assert_eq!(t.admit_write(&at(6, 2, 1), term), Err(LayerRefusal::LayerNotOpen));
        assert_eq!(t.admit_write(&at(5, 1, 1), term), Err(LayerRefusal::StaleSeq(VolumeSeq(2))));
        assert_eq!(t.admit_write(&at(5, 2, 1), term), Ok(()));
        assert_eq!(t.admit_write(&at(5, 4, 1), term), Ok(()));
        assert_eq!(
            t.admit_write(&at(5, 3, 1), term),
            Err(LayerRefusal::StaleSeq(VolumeSeq(4))),
            "a write raises the minimum"
        );
        assert_eq!(t.open(&open(4, 9, &[]), term), Err(LayerRefusal::Fenced));
        assert_eq!(
            t.get(LayerId(7)).expect("known").min_seq,
            VolumeSeq(4),
            "a refused open changes nothing"
        );
        assert_eq!(t.open(&open(6, 9, &[]), Term(2)), Err(LayerRefusal::NotLeader(Term(2))));
        t.drop_layers(&(LayerId(5)..=LayerId(7)));
        assert_eq!(t.admit_write(&at(5, 9, 1), term), Err(LayerRefusal::LayerGone));
        assert_eq!(t.admit_read(&at(0, 9, 1)), Err(LayerRefusal::LayerGone));
        assert_eq!(t.open(&open(9, 9, &[]), term), Err(LayerRefusal::LayerGone));
        assert_eq!(
            t.seal(&SealHeader { layer: LayerId(7), seq: VolumeSeq(1) }),
            Err(LayerRefusal::LayerGone)
        );
        assert_eq!(t.check_not_gone(LayerId(7)), Err(LayerRefusal::LayerGone));
        assert_eq!(t.check_not_gone(LayerId(8)), Ok(()), "nobody has opened it here");
    }

    #[test]
    fn opening_a_child_seals_its_ancestors() {
        let mut t = LayerTable::default();
        t.open(&open(1, 1, &[(3, 8), (2, 4)]), Term(1)).expect("open");
        assert_eq!(t.get(LayerId(3)).expect("ancestor").min_seq, VolumeSeq(9));
        assert_eq!(t.get(LayerId(2)).expect("ancestor").min_seq, VolumeSeq(5));
        assert_eq!(t.get(LayerId(2)).expect("ancestor").fence, AttachEpoch(0));
        assert_eq!(t.take_dirty().len(), 3);
    }

    #[test]
    fn reads_are_fenced_too() {
        let mut t = LayerTable::default();
        assert_eq!(t.admit_read(&at(0, 1, 0)), Ok(()));
        assert_eq!(t.admit_read(&at(1, 1, 0)), Err(LayerRefusal::LayerNotOpen));
        t.open(&open(2, 1, &[]), Term(1)).expect("open");
        assert_eq!(t.admit_read(&at(1, 1, 0)), Err(LayerRefusal::Fenced));
        assert_eq!(t.admit_read(&at(2, 1, 0)), Ok(()));
    }

    #[test]
    fn replies_are_pinned() {
        assert_eq!(LayerRefusal::Fenced.reply(), [3, 0]);
        assert_eq!(LayerRefusal::StaleSeq(VolumeSeq(258)).reply(), [4, 0, 2, 1, 0, 0, 0, 0, 0, 0]);
        assert_eq!(
            LayerRefusal::NotLeader(Term(5)).reply(),
            [1, 0, 0, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0]
        );
    }
}
