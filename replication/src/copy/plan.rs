//! Decides from metadata alone which pages a copy must look at.
//!
//! Two contents can differ only where one of them has changed since their *fork*, the newest
//! position that both descend from. Without a fork, they can differ only where one has data.
//! Invariant: the plans cover the volume without gaps or overlaps, and a page that has no step is
//! equal in source and base.

use super::batch::{DATA_BYTES_MAX, RUNS_MAX};
use futures_util::future::{try_join, try_join_all};
use ogee_client::{BlockDevice, IoError, SnapshotPosition, Volume};
use ogee_common::id::ChunkIndex;
use ogee_common::limits::{CHUNK_BYTES, PAGE_BYTES, REQUEST_BYTES_MAX};
use ogee_common::sim;
use ogee_proto::data::{ChunkPages, PageMapReply};
use std::ops::Range;

/// Chunks whose page maps are fetched at once. Each such group ends a batch, so that the receiver
/// sees progress even where nothing differs.
pub(super) const CHUNKS_PARALLEL: usize = 64;
/// The most steps in one plan. It leaves room in the batch's run limit, because each page of data
/// may become a separate run when it is read.
const STEPS_MAX: usize = RUNS_MAX - (REQUEST_BYTES_MAX / PAGE_BYTES) as usize;
/// A small batch size for simulations, so that even a few pages need several batches.
const SIMULATED_DATA_BYTES_MAX: u64 = 16 << 10;

/// What the target holds before a copy.
#[derive(Debug, Clone)]
pub enum Base {
    /// Only zeros.
    Empty,
    /// The content of this snapshot in the source's cluster. It need not be related to the source.
    /// If a salvage may have changed it, it counts as `Unknown`.
    Snapshot(Volume),
    /// Anything. All data is sent, but the target writes only the pages that differ.
    Unknown,
}

impl Base {
    /// Returns this base, or `Unknown` if its record of changes cannot be trusted for a copy of
    /// `source`, for example after a salvage.
    pub(super) fn trusted(&self, source: &Volume) -> Self {
        let Self::Snapshot(base) = self else { return self.clone() };
        let position = base.positions()[0];
        // Fall back to a full copy if the base cannot report changes since its own position, which
        // is also true of a live volume, or if a salvage may have altered it.
        if !base.can_compare(position) || source.attach_info().is_salvaged(position) {
            return Self::Unknown;
        }
        self.clone()
    }

    pub(super) const fn snapshot(&self) -> Option<&Volume> {
        if let Self::Snapshot(base) = self { Some(base) } else { None }
    }
}

/// Whether a plan trusts the record of writes, or reads pages to confirm that they have changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Precision {
    /// A page that was written counts as changed. The exception is a page that a flatten or a
    /// restore may have written, because those can store a page without changing its content.
    Written,
    /// A page counts as changed only if its content differs.
    Content,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Zero,
    Copy,
    /// Read the page from both source and base, and copy it only if they differ.
    Compare,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Step {
    pub(super) range: Range<u64>,
    pub(super) action: Action,
}

/// What to read for one batch.
#[derive(Debug, Default)]
pub(super) struct BatchPlan {
    pub(super) range: Range<u64>,
    pub(super) data_bytes: u64,
    pub(super) steps: Vec<Step>,
}

/// The pages of one chunk that may differ.
struct Candidates {
    chunk: ChunkIndex,
    pages: ChunkPages,
    source_data: ChunkPages,
    /// The pages that hold data in the base, or `None` if its page map was not fetched.
    base_data: Option<ChunkPages>,
}

impl Candidates {
    fn steps(&self, precision: Precision) -> impl Iterator<Item = Step> {
        self.pages.iter().filter_map(move |page| {
            let in_base = self.base_data.as_ref().map(|data| data.contains(page));
            let action = match (self.source_data.contains(page), in_base) {
                (false, Some(false)) => return None,
                _ if precision == Precision::Content => Action::Compare,
                (false, _) => Action::Zero,
                (true, Some(true)) => Action::Compare,
                (true, _) => Action::Copy,
            };
            let start = start_of(self.chunk) + u64::from(page * PAGE_BYTES);
            Some(Step { range: start..start + u64::from(PAGE_BYTES), action })
        })
    }
}

/// Walks through the changed chunks of a source.
pub(super) struct Planner<'a> {
    source: &'a Volume,
    /// `None` if the source's page maps are sufficient: there is no base, or the base is an older
    /// seq of the source's own layer.
    base: Option<&'a Volume>,
    fork: Option<SnapshotPosition>,
    precision: Precision,
    /// The bytes and the chunks that have no plan yet.
    rest: Range<u64>,
    chunks: std::vec::IntoIter<ChunkIndex>,
}

impl<'a> Planner<'a> {
    /// Lists the chunks that may differ, from byte `from` on.
    pub(super) async fn new(
        source: &'a Volume,
        base: Option<&'a Volume>,
        from: u64,
        precision: Precision,
    ) -> Result<Self, IoError> {
        let rest = from..source.info().size_bytes;
        let of_source = source.positions();
        let of_base = base.map(Volume::positions).unwrap_or_default();
        let fork = fork(&of_source, &of_base);
        let has_base_changed = fork != of_base.first().copied();
        let mut chunks = source.changed_chunks(chunks_of(&rest), fork).await?;
        if let Some(base) = base.filter(|_| has_base_changed) {
            chunks.extend(base.changed_chunks(chunks_of(&rest), fork).await?);
            chunks.sort_unstable();
            chunks.dedup();
        }
        let is_same_layer = fork.is_some_and(|fork| fork.layer == of_source[0].layer);
        let needs_base = has_base_changed || !is_same_layer || precision == Precision::Content;
        let base = base.filter(|_| needs_base);
        Ok(Self { source, base, fork, precision, rest, chunks: chunks.into_iter() })
    }

    /// The next few plans; `None` at the end of the source.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<BatchPlan>>, IoError> {
        if self.rest.is_empty() {
            return Ok(None);
        }
        let group: Vec<_> = self.chunks.by_ref().take(CHUNKS_PARALLEL).collect();
        let group = try_join_all(group.into_iter().map(|chunk| self.candidates(chunk))).await?;
        let end = self.chunks.as_slice().first().map_or(self.rest.end, |next| start_of(*next));
        let steps = group.iter().flat_map(|chunk| chunk.steps(self.precision));
        let plans = into_plans(self.rest.start..end, steps);
        self.rest.start = end;
        Ok(Some(plans))
    }

    async fn candidates(&self, chunk: ChunkIndex) -> Result<Candidates, IoError> {
        let changed = |map: &PageMapReply| match self.fork {
            // Without a map of changes, assume that all pages changed. A pool move may have
            // replaced the layers since the volume was opened.
            Some(_) => map.changed.clone().unwrap_or_else(ChunkPages::all),
            None => map.data.clone(),
        };
        let source = self.source.page_map(chunk, self.fork);
        let Some(base) = self.base else {
            let source = source.await?;
            let pages = changed(&source);
            return Ok(Candidates { chunk, pages, source_data: source.data, base_data: None });
        };
        let (source, base) = try_join(source, base.page_map(chunk, self.fork)).await?;
        let pages = changed(&source).union(&changed(&base));
        Ok(Candidates { chunk, pages, source_data: source.data, base_data: Some(base.data) })
    }
}

/// The newest position that two chains of positions both descend from.
pub(super) fn fork(
    one: &[SnapshotPosition],
    other: &[SnapshotPosition],
) -> Option<SnapshotPosition> {
    one.iter().find_map(|own| {
        let shared = other.iter().find(|position| position.layer == own.layer)?;
        Some(SnapshotPosition { layer: own.layer, seq: own.seq.min(shared.seq) })
    })
}

pub(super) fn start_of(chunk: ChunkIndex) -> u64 {
    u64::from(chunk.0) * u64::from(CHUNK_BYTES)
}

/// The chunks that these bytes touch.
pub(super) fn chunks_of(bytes: &Range<u64>) -> Range<u32> {
    let index = |chunk| u32::try_from(chunk).unwrap_or(u32::MAX);
    index(bytes.start / u64::from(CHUNK_BYTES))..index(bytes.end.div_ceil(CHUNK_BYTES.into()))
}

/// Splits `range` into plans that each fit into a batch. `pages` must be in ascending order; those
/// outside the range are ignored.
fn into_plans(range: Range<u64>, pages: impl Iterator<Item = Step>) -> Vec<BatchPlan> {
    let data_max = if sim::is_scaled_down() { SIMULATED_DATA_BYTES_MAX } else { DATA_BYTES_MAX };
    let mut plans = vec![];
    let mut plan = BatchPlan { range: range.clone(), ..BatchPlan::default() };
    for Step { range: page, action } in pages {
        let page = page.start.max(range.start)..page.end.min(range.end);
        if page.is_empty() {
            continue;
        }
        let data_bytes = if action == Action::Zero { 0 } else { page.end - page.start };
        if plan.data_bytes + data_bytes > data_max || plan.steps.len() == STEPS_MAX {
            plan.range.end = page.start;
            plans.push(plan);
            plan = BatchPlan { range: page.start..range.end, ..BatchPlan::default() };
        }
        plan.data_bytes += data_bytes;
        match plan.steps.last_mut() {
            Some(last) if last.range.end == page.start && last.action == action => {
                last.range.end = page.end;
            }
            _ => plan.steps.push(Step { range: page, action }),
        }
    }
    plans.push(plan);
    plans
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_common::id::{LayerId, VolumeSeq};

    #[test]
    fn the_fork_is_the_lower_seq_in_the_nearest_common_layer() {
        let at = |layer, seq| SnapshotPosition { layer: LayerId(layer), seq: VolumeSeq(seq) };
        let own = [at(3, 8), at(2, 5), at(1, 3)];
        for (other, expected) in [
            (vec![at(3, 2), at(2, 5), at(1, 3)], Some(at(3, 2))),
            (vec![at(2, 9), at(1, 3)], Some(at(2, 5))),
            (vec![at(4, 1), at(1, 2)], Some(at(1, 2))),
            (vec![at(4, 1)], None),
        ] {
            assert_eq!((fork(&own, &other), fork(&other, &own)), (expected, expected));
        }
    }

    #[test]
    fn a_chunk_begins_where_the_one_before_it_ends() {
        let [start, end] = [3, 4].map(|chunk| start_of(ChunkIndex(chunk)));
        assert_eq!((chunks_of(&(start..end)), chunks_of(&(start - 1..end + 1))), (3..4, 2..5));
    }

    #[test]
    fn a_batch_is_filled_to_its_last_page() {
        let step = |page: u64| Step { range: page * 4096..(page + 1) * 4096, action: Action::Copy };
        let plans = into_plans(0..DATA_BYTES_MAX, (0..DATA_BYTES_MAX / 4096).map(step));
        assert_eq!(Vec::from_iter(plans.iter().map(|plan| plan.data_bytes)), [DATA_BYTES_MAX]);
    }

    #[test]
    fn plans_tile_their_range_and_fit_a_batch() {
        let range = 8192..10_000 * 4096 + 512;
        for (action, stride, count, pages) in
            [(Action::Copy, 1, 40, 9998), (Action::Zero, 1, 1, 9998), (Action::Zero, 2, 2, 4999)]
        {
            let step = |page: u64| Step { range: page * 4096..(page + 1) * 4096, action };
            let plans = into_plans(range.clone(), (0..11_000).step_by(stride).map(step));
            assert_eq!(plans.len(), count);
            let mut at = range.start;
            let mut bytes = 0;
            for plan in plans {
                assert!(plan.data_bytes <= DATA_BYTES_MAX && plan.steps.len() <= STEPS_MAX);
                assert_eq!(plan.range.start, at);
                at = plan.range.end;
                for Step { range, .. } in plan.steps {
                    assert!(plan.range.start <= range.start && range.end <= at);
                    bytes += range.end - range.start;
                }
            }
            assert_eq!((at, bytes), (range.end, pages * 4096 + 512));
        }
    }
}
