//! Compares one slice of a secondary with the same sync at the source.
//!
//! The MDS chooses the slices and stores the results. Invariant: a comparison that fails reports
//! only its error, so that it neither hides a difference nor reports a false one.

use super::error::Result;
use super::local;
use super::sync::Puller;
use super::wire::DigestRequest;
use crate::Throttle;
use crate::copy::{ComparedRange, Digests};
use ogee_client::BlockDevice;
use ogee_proto::mds as m;

/// Bytes per second that periodic verification reads at each site, for all volumes of one peer.
pub(super) const PERIODIC_RATE: u64 = 8 << 20;
/// One slice of a periodic verification reads about [`PERIODIC_BYTES_MAX`] at most. Even an empty
/// slice counts as this minimum against the rate limit, because each slice costs an entry in the
/// MDS's Raft log.
const PERIODIC_BYTES_MIN: u64 = PERIODIC_RATE / 2;
const PERIODIC_BYTES_MAX: u64 = 4 * PERIODIC_RATE;

/// Returns the slice with its result filled in. `periodic` limits the read rate, unless an admin
/// has requested the verification.
pub(super) async fn verify(
    puller: &Puller,
    slice: m::MirrorSlice,
    periodic: &Throttle,
) -> m::MirrorSlice {
    let read_bytes_max = if slice.is_requested { u64::MAX } else { PERIODIC_BYTES_MAX };
    if !slice.is_requested {
        periodic.settle().await;
    }
    let compared = Box::pin(compare(puller, &slice, read_bytes_max)).await;
    if !slice.is_requested {
        // Limit the bytes that count against the rate limit. The source site reports how much it
        // has read, and could otherwise stall verification by claiming a huge number.
        let read_bytes = compared.as_ref().map_or(0, |compared| compared.read_bytes);
        periodic.pass(read_bytes.clamp(PERIODIC_BYTES_MIN, 2 * PERIODIC_BYTES_MAX)).await;
    }
    match compared {
        Ok(ComparedRange { end, found, .. }) => m::MirrorSlice {
            end,
            differing_bytes: found.bytes,
            first_difference: found.first_offset,
            ..slice
        },
        Err(error) => m::MirrorSlice { failure: error.line(), ..slice },
    }
}

async fn compare(
    puller: &Puller,
    slice: &m::MirrorSlice,
    read_bytes_max: u64,
) -> Result<ComparedRange> {
    let name = local::by_id(slice.volume, &ogee_common::name::id_text(slice.snapshot));
    let own = local::reader(&puller.cluster, name, slice.data_key).await?;
    let request = DigestRequest {
        disk: slice.disk.clone(),
        point: slice.point,
        offset: slice.offset,
        end: own.info().size_bytes,
        read_bytes_max,
    };
    let (theirs, _): (Digests, _) = puller.source.call(&request).await?;
    Ok(theirs.compare(&own, slice.offset, read_bytes_max).await?)
}
