//! Carries mirrors between two sites. The two MDSes decide everything, and this code has no state
//! that a successor needs. See `docs/internals/mirroring.md`.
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

/// A stop must not wait for an MDS that is down.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves all paired peers, and pulls from them, until it is dropped. It reports its failures to
/// the MDS. `cluster` needs [`ogee_client::Workload::Bulk`] and an IO timeout. The caller runs
/// `peers`. `worker` is a random number that names this process.
pub fn run(cluster: Cluster, peers: Peers, worker: u64) -> BoxFuture<'static, Infallible> {
    Box::pin(async move {
        tokio::select! {
            never = source::serve(&cluster, &peers) => never,
            never = secondary::pull(&cluster, &peers, worker) => never,
        }
    })
}

/// Lets another worker continue at once, after [`run`] was dropped. If this fails, the claims
/// lapse.
pub fn release(cluster: Cluster, worker: u64) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let _ = tokio::time::timeout(RELEASE_TIMEOUT, secondary::release(&cluster, worker)).await;
    })
}
