//! Metadata copies for `ogee admin mds backup` and for chunkservers, which keep the newest one.
//!
//! Invariants: a copy is a point-in-time view. The MDS serves copies only while its metadata is
//! current, so a chunkserver's copy never goes back in time. Copying takes at most a few percent of
//! the leader's time, however many volumes and chunkservers there are.

use crate::call::convert::count_of;
use crate::call::error::{CallError, Result};
use crate::core::{Core, freshness};
use bytes::Bytes;
use ogee_common::clock::{self, Instant};
use ogee_common::id::{ChunkserverId, LayerId};
use ogee_common::rng;
use ogee_mds_machine::cluster::rows::MetadataVersion;
use ogee_mds_machine::cluster::version;
use ogee_proto::mds;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// A chunkserver gets a copy at most this often.
const INTERVAL_MIN: Duration = Duration::from_secs(2);
/// Copying may take 1/`SHARE` of the leader's time.
const SHARE: u32 = 50;
/// Number of chunkservers that get a new copy at the shortest interval.
const PRIMARY_HOLDERS: usize = 5;
/// The other chunkservers get a copy this many times less often.
const OTHERS_SLOWER: u32 = 20;
/// The other chunkservers together may fetch one page per interval, which is 7 MiB a second.
const PAGE_INTERVAL: Duration = Duration::from_millis(250);
/// How many copies are kept for unfinished fetches. If there are more, making a new copy causes a
/// fetch of the previous one to fail.
const FETCHED_COPIES_MAX: usize = 4;
/// A fetch that asks for no page in this time counts as abandoned.
const FETCH_IDLE_MAX: Duration = Duration::from_secs(120);

#[derive(Debug)]
pub(crate) struct Copy {
    pub(crate) id: u64,
    pub(crate) cluster: [u8; 16],
    pub(crate) version: MetadataVersion,
    pub(crate) taken_unix_ms: u64,
    pub(crate) pages: Vec<Bytes>,
}

/// A copy that is kept while it is being fetched. On a slow link, a newer copy may be made before
/// the fetch has finished.
#[derive(Debug)]
struct FetchedCopy {
    copy: Arc<Copy>,
    fetches: u64,
    asked: Instant,
}

#[derive(Debug, Default)]
struct CopiesState {
    /// The copies that are being fetched, by copy id.
    fetched: HashMap<u64, FetchedCopy>,
    last: Option<Arc<Copy>>,
    /// The number that the caller gave in the request for which `last` was made. It cannot serve as
    /// the copy's id, because a retry may make another copy, and pages of two copies must never be
    /// mixed.
    made_for: u64,
    took: Duration,
    finished: Option<Instant>,
    /// When the next chunkserver that is not a primary holder may fetch a copy.
    next_other: Option<Instant>,
    given: HashMap<ChunkserverId, Instant>,
    /// The highest layer that is known to be in a copy on some chunkserver's disk. That copy also
    /// covers all layers with lower ids.
    stored_layer: LayerId,
    /// Newer layers that callers are waiting for, each with a metadata version that contains it.
    awaited_layers: HashMap<LayerId, MetadataVersion>,
}

impl CopiesState {
    fn find(&self, id: u64) -> Option<Arc<Copy>> {
        let kept = self.fetched.get(&id).map(|fetched| &fetched.copy);
        kept.or(self.last.as_ref()).filter(|copy| copy.id == id).cloned()
    }

    /// Tracks fetches, so that a copy is kept from the request for its first page until the request
    /// for its last page.
    fn note_fetch(&mut self, copy: &Arc<Copy>, page: u32) {
        let asked = clock::now();
        if page == 0 && self.fetched.len() < FETCHED_COPIES_MAX {
            let new = FetchedCopy { copy: copy.clone(), fetches: 0, asked };
            self.fetched.entry(copy.id).or_insert(new);
        }
        if let Some(fetched) = self.fetched.get_mut(&copy.id) {
            fetched.asked = asked;
            fetched.fetches += u64::from(page == 0);
            fetched.fetches -= u64::from(page as usize + 1 == copy.pages.len());
        }
        self.fetched.retain(|_, f| f.fetches > 0 && f.asked.elapsed() < FETCH_IDLE_MAX);
    }

    /// Records that a chunkserver has stored a copy of version `has` on its disk.
    fn note_stored(&mut self, has: MetadataVersion) {
        for (layer, needed) in &self.awaited_layers {
            if (has.lead, has.revision) >= (needed.lead, needed.revision) {
                self.stored_layer = self.stored_layer.max(*layer);
            }
        }
        self.awaited_layers.retain(|layer, _| *layer > self.stored_layer);
    }

    fn interval(&self) -> Duration {
        INTERVAL_MIN.max(self.took * SHARE)
    }
}

/// The latest copy, and when each chunkserver was last told to fetch one.
#[derive(Debug, Default)]
pub(crate) struct Copies {
    state: Mutex<CopiesState>,
    /// Held while a copy is made.
    making: Arc<tokio::sync::Mutex<()>>,
}

impl Copies {
    /// Whether a chunkserver has stored a copy that contains this layer, so that a recovery would
    /// know it. The layer exists at version `now`. If the answer is no, the caller should poll.
    pub(crate) fn have_layer(&self, layer: LayerId, now: MetadataVersion) -> bool {
        let mut state = self.state.lock();
        let is_stored = layer <= state.stored_layer;
        if !is_stored {
            state.awaited_layers.entry(layer).or_insert(now);
        }
        is_stored
    }

    /// The last copy, if it is recent enough for a request that arrived at version `now`.
    fn reusable(&self, now: MetadataVersion, wanted: u64) -> Option<Arc<Copy>> {
        let state = self.state.lock();
        // Never reuse a copy from an earlier lead, because another leader may have handed out newer
        // copies in between.
        let copy = state.last.clone().filter(|copy| copy.version.tag == now.tag)?;
        let is_too_soon = copy.pages.len() > 1 && state.finished?.elapsed() < state.interval();
        let may_lag = if wanted == 0 { is_too_soon } else { state.made_for == wanted };
        (copy.version.revision >= now.revision || may_lag).then_some(copy)
    }
}

/// Makes and hands out copies of the metadata.
pub(crate) struct MetadataCopies {
    pub(crate) core: Arc<Core>,
    pub(crate) memory: Copies,
}

impl MetadataCopies {
    pub(crate) async fn copy_metadata(
        self: &Arc<Self>,
        r: mds::CopyMetadataRequest,
    ) -> Result<mds::CopyMetadataReply> {
        self.core.lead().await?;
        let copy = match r.page {
            0 => self.newest_copy(r.copy).await?,
            _ => self.memory.state.lock().find(r.copy).ok_or(CallError::CopyGone)?,
        };
        let page = copy.pages.get(r.page as usize).cloned().ok_or(CallError::CopyGone)?;
        self.memory.state.lock().note_fetch(&copy, r.page);
        Ok(mds::CopyMetadataReply {
            copy: copy.id,
            pages: count_of(copy.pages.len()),
            page,
            version: Some(freshness::message(copy.version)),
            cluster: copy.cluster.to_vec().into(),
            taken_unix_ms: copy.taken_unix_ms,
        })
    }

    /// Returns a copy that is at least as new as the first request with the number `wanted`. If
    /// `wanted` is 0, any recent copy will do. Fails with `Unavailable`.
    async fn newest_copy(self: &Arc<Self>, wanted: u64) -> Result<Arc<Copy>> {
        let now = self.core.read(version::current)?;
        let making = self.memory.making.clone().lock_owned().await;
        if let Some(copy) = self.memory.reusable(now, wanted) {
            return Ok(copy);
        }
        // Make the copy in a task of its own, because a large copy may take longer than the call's
        // timeout. The caller's retry then finds the result.
        let this = self.clone();
        let task = tokio::spawn(async move {
            let _making = making;
            this.make_copy(wanted).await
        });
        task.await.map_err(|_| CallError::Ending)?
    }

    async fn make_copy(&self, wanted: u64) -> Result<Arc<Copy>> {
        let began = clock::now();
        let (cluster, version, pages) =
            self.core.shared.clone().copy().await.map_err(CallError::Copy)?;
        let id = rng::nonzero_u64();
        let copy = Copy { id, cluster, version, taken_unix_ms: clock::unix_ms(), pages };
        let copy = Arc::new(copy);
        let mut state = self.memory.state.lock();
        state.made_for = wanted;
        state.took = began.elapsed();
        state.finished = Some(clock::now());
        state.last = Some(copy.clone());
        Ok(copy)
    }

    /// Whether a chunkserver should fetch a copy now. `rank` is its position in its pool, by id.
    pub(crate) fn is_due(
        &self,
        id: ChunkserverId,
        rank: usize,
        has: MetadataVersion,
        now: MetadataVersion,
    ) -> bool {
        let mut state = self.memory.state.lock();
        if has.tag == now.tag {
            state.note_stored(has);
        }
        let slower = if rank < PRIMARY_HOLDERS { 1 } else { OTHERS_SLOWER };
        let interval = state.interval() * slower;
        if has == now || state.given.get(&id).is_some_and(|at| at.elapsed() < interval) {
            return false;
        }
        if rank >= PRIMARY_HOLDERS {
            if state.next_other.is_some_and(|at| clock::now() < at) {
                return false;
            }
            let pages = state.last.as_ref().map_or(1, |copy| count_of(copy.pages.len()));
            state.next_other = Some(clock::now() + PAGE_INTERVAL * pages);
        }
        state.given.insert(id, clock::now());
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Makes a copy of three pages, and fetches the first `pages`.
    fn fetch_new(state: &mut CopiesState, id: u64, pages: u32) {
        let copy = Arc::new(Copy {
            id,
            cluster: [0; 16],
            version: MetadataVersion::default(),
            taken_unix_ms: 0,
            pages: vec![Bytes::new(); 3],
        });
        (0..pages).for_each(|page| state.note_fetch(&copy, page));
        state.last = Some(copy);
    }

    #[test]
    fn a_layer_is_safe_once_a_copy_from_after_the_first_question_is_stored() {
        let copies = Copies::default();
        let at = |revision| MetadataVersion { lead: 1, revision, ..Default::default() };
        assert!(!copies.have_layer(LayerId(7), at(10)));
        for (stored, is_safe) in [(9, false), (10, true)] {
            copies.state.lock().note_stored(at(stored));
            assert_eq!(copies.have_layer(LayerId(7), at(20)), is_safe);
        }
        assert!(copies.state.lock().awaited_layers.is_empty());
        assert!(!copies.have_layer(LayerId(8), at(20)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_fetch_outlives_newer_copies_and_abandoned_ones_are_bounded() {
        let mut state = CopiesState::default();
        fetch_new(&mut state, 1, 1);
        for page in [1, 2] {
            tokio::time::advance(FETCH_IDLE_MAX * 3 / 4).await;
            (2..10).for_each(|id| fetch_new(&mut state, id, 3));
            state.note_fetch(&state.find(1).expect("kept"), page);
        }
        assert!(state.fetched.is_empty());
        (10..20).for_each(|id| fetch_new(&mut state, id, 1));
        assert_eq!(state.fetched.len(), FETCHED_COPIES_MAX);
        tokio::time::advance(FETCH_IDLE_MAX).await;
        fetch_new(&mut state, 20, 3);
        assert!(state.fetched.is_empty());
    }
}
