//! Metadata copies for `ogee mds backup` and for chunkservers, which keep the newest one.
//!
//! Invariants: a copy is a point-in-time view. The MDS serves copies only while its metadata is
//! current, so a chunkserver's copy never goes back in time. Copying takes at most a few percent of
//! the leader's time, however many volumes there are.

use super::convert::count_of;
use super::{CallError, Core, Result, freshness};
use crate::machine::row::MetadataVersion;
use bytes::Bytes;
use ogee_common::clock::{self, Instant};
use ogee_common::id::ChunkserverId;
use ogee_common::rng;
use ogee_proto::mds;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// A chunkserver gets a copy at most this often.
const INTERVAL_MIN: Duration = Duration::from_secs(2);
/// Copying may take 1/`SHARE` of the leader's time.
const SHARE: u32 = 50;
/// Number of chunkservers that always have the newest copy.
const PRIMARY_HOLDERS: usize = 5;
/// The other chunkservers get a copy this many times less often.
const OTHERS_SLOWER: u32 = 20;

#[derive(Debug)]
pub(crate) struct Copy {
    pub(crate) id: u64,
    pub(crate) cluster: [u8; 16],
    pub(crate) version: MetadataVersion,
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
    /// Whether a chunkserver should fetch a copy now. `rank` is its position in its pool, by id.
    pub(super) fn is_due(
        &self,
        id: ChunkserverId,
        rank: usize,
        has: MetadataVersion,
        now: MetadataVersion,
    ) -> bool {
        let mut state = self.0.lock();
        let slower = if rank < PRIMARY_HOLDERS { 1 } else { OTHERS_SLOWER };
        let interval = INTERVAL_MIN.max(state.took * SHARE) * slower;
        if has == now || state.given.get(&id).is_some_and(|at| at.elapsed() < interval) {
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
    ) -> Result<mds::CopyMetadataReply> {
        self.lead().await?;
        let copy = match r.copy {
            0 => self.newest_copy().await?,
            id => {
                let last = self.copies.0.lock().last.clone();
                last.filter(|copy| copy.id == id).ok_or(CallError::CopyGone)?
            }
        };
        let page = copy.pages.get(r.page as usize).cloned().ok_or(CallError::CopyGone)?;
        Ok(mds::CopyMetadataReply {
            copy: copy.id,
            pages: count_of(copy.pages.len()),
            page,
            version: Some(freshness::message(copy.version)),
            cluster: copy.cluster.to_vec().into(),
            taken_unix_ms: copy.taken_unix_ms,
        })
    }

    /// A copy of the metadata as it is now. Fails with `Unavailable`.
    pub(super) async fn newest_copy(&self) -> Result<Arc<Copy>> {
        let now = self.read(crate::machine::version::current)?;
        if let Some(copy) = self.copies.0.lock().last.clone().filter(|copy| copy.version == now) {
            return Ok(copy);
        }
        let began = clock::now();
        let (cluster, version, pages) =
            self.shared.clone().copy().await.map_err(CallError::Copy)?;
        let copy = Copy {
            id: rng::nonzero_u64(),
            cluster,
            version,
            taken_unix_ms: clock::unix_ms(),
            pages,
        };
        let copy = Arc::new(copy);
        let mut state = self.copies.0.lock();
        state.took = began.elapsed();
        state.last = Some(copy.clone());
        Ok(copy)
    }
}
