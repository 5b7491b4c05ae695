//! Metadata copies for `ogee mds backup` and for chunkservers, which keep the newest one.
//!
//! Invariants: a copy is a point-in-time view. The MDS serves copies only while its metadata is
//! current, so a chunkserver's copy never goes back in time. Copying takes at most a few percent of
//! the leader's time, however many volumes there are.

use super::status::CallError;
use super::{Core, age};
use crate::machine::row::Mark;
use bytes::Bytes;
use ogee_common::clock::{self, Instant};
use ogee_common::id::ChunkserverId;
use ogee_common::rng;
use ogee_proto::mds;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// A chunkserver gets a copy at most this often.
const INTERVAL_MIN: Duration = Duration::from_secs(2);
/// Copying may take 1/`SHARE` of the leader's time.
const SHARE: u32 = 50;
/// Number of chunkservers that always have the newest copy.
const KEEPERS: usize = 5;
/// The other chunkservers get a copy this many times less often.
const OTHERS_SLOWER: u32 = 20;

/// A point-in-time copy of the metadata.
#[derive(Debug)]
pub(crate) struct Copy {
    pub(crate) id: u64,
    pub(crate) cluster: [u8; 16],
    pub(crate) mark: Mark,
    pub(crate) taken_unix_ms: u64,
    pub(crate) pages: Vec<Bytes>,
}

#[derive(Debug, Default)]
struct CopiesState {
    last: Option<Arc<Copy>>,
    took: Duration,
    given: HashMap<ChunkserverId, Instant>,
}

/// The latest copy, and when each chunkserver was last told to fetch one.
#[derive(Debug, Default)]
pub(crate) struct Copies(Mutex<CopiesState>);

impl Copies {
    fn lock(&self) -> MutexGuard<'_, CopiesState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a chunkserver should fetch a copy now. `rank` is its position in its pool, by id.
    pub(super) fn is_due(&self, id: ChunkserverId, rank: usize, has: Mark, now: Mark) -> bool {
        let mut state = self.lock();
        let slower = if rank < KEEPERS { 1 } else { OTHERS_SLOWER };
        let interval = INTERVAL_MIN.max(state.took * SHARE) * slower;
        let due = state
            .given
            .get(&id)
            .is_none_or(|at| clock::now().saturating_duration_since(*at) >= interval);
        if has == now || !due {
            return false;
        }
        state.given.insert(id, clock::now());
        true
    }
}

impl Core {
    pub(crate) async fn copy_metadata(
        &self,
        r: mds::CopyMetadataRequest,
    ) -> Result<mds::CopyMetadataReply, CallError> {
        self.lead().await?;
        let copy = match r.copy {
            0 => self.newest_copy().await?,
            id => self
                .copies
                .lock()
                .last
                .clone()
                .filter(|copy| copy.id == id)
                .ok_or(CallError::CopyGone)?,
        };
        let page = copy.pages.get(r.page as usize).cloned().ok_or(CallError::CopyGone)?;
        Ok(mds::CopyMetadataReply {
            copy: copy.id,
            pages: u32::try_from(copy.pages.len()).unwrap_or(u32::MAX),
            page,
            mark: Some(age::message(copy.mark)),
            cluster: copy.cluster.to_vec().into(),
            taken_unix_ms: copy.taken_unix_ms,
        })
    }

    /// A copy of the metadata as it is now.
    ///
    /// # Errors
    /// `Unavailable`.
    pub(super) async fn newest_copy(&self) -> Result<Arc<Copy>, CallError> {
        let now = self.read(crate::machine::age::mark)?;
        if let Some(copy) = self.copies.lock().last.clone().filter(|copy| copy.mark == now) {
            return Ok(copy);
        }
        let began = clock::now();
        let (cluster, mark, pages) = self.shared.clone().copy().await.map_err(CallError::Copy)?;
        let copy =
            Copy { id: rng::nonzero_u64(), cluster, mark, taken_unix_ms: clock::unix_ms(), pages };
        let copy = Arc::new(copy);
        let mut state = self.copies.lock();
        state.took = clock::now().saturating_duration_since(began);
        state.last = Some(copy.clone());
        Ok(copy)
    }
}
