//! Transfers mirrored volumes between two sites. The MDS of each site makes all decisions and keeps
//! all durable state, so another worker can take over at any time. See
//! `docs/internals/mirroring.md`.
//!
//! | file | what |
//! | --- | --- |
//! | `secondary.rs` | claims a peer, and starts what the MDS plans |
//! | `sync.rs` | one sync of one group |
//! | `verify.rs` | compares a part of a secondary with its source |
//! | `remote.rs` | calls to the other site |
//! | `source.rs` | answers such calls |
//! | `wire.rs` | frames, their limits and timeouts |
//! | `local.rs` | opens and compares this site's snapshots |

mod error;
mod local;
mod remote;
mod secondary;
mod source;
mod sync;
mod verify;
mod wire;

pub use wire::fuzzing::fuzz_frames;

use crate::peers::Peers;
use futures_util::future::BoxFuture;
use ogee_client::Cluster;
use std::convert::Infallible;
use std::time::Duration;

/// Limits the release of claims, so that a shutdown does not wait for an unreachable MDS.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// Answers requests from all paired peers, and pulls syncs from them, until the future is dropped.
/// Failures are reported to the MDS. `cluster` must use [`ogee_client::Workload::Bulk`] and an IO
/// timeout. The caller must keep `peers` running. `worker` is a random id for this process.
pub fn run(cluster: Cluster, peers: Peers, worker: u64) -> BoxFuture<'static, Infallible> {
    Box::pin(async move {
        tokio::select! {
            never = source::serve(&cluster, &peers) => never,
            never = secondary::pull(&cluster, &peers, worker) => never,
        }
    })
}

/// Releases this worker's claims after [`run`] was dropped, so that another worker can take over at
/// once. If the release fails, the claims expire by themselves.
pub fn release(cluster: Cluster, worker: u64) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let _ = tokio::time::timeout(RELEASE_TIMEOUT, secondary::release(&cluster, worker)).await;
    })
}
