//! Handles that share their thread's connections keep their guarantees and do not wait for each
//! other.

use crate::abandoned::{cancel_write, overwrite_stays};
use crate::chunkserver::{Observed, Reaction};
use crate::{Fixture, pattern, read, run_until_idle, time_of, within, write};
use ogee_client::{BlockDevice, IoErrorKind, OpenMode, share_connections_on_this_thread};
use ogee_common::limits::INFLIGHT_REQUESTS_MAX;
use ogee_proto::data::Opcode;
use std::collections::HashSet;
use std::time::Duration;

fn sessions(f: &Fixture) -> usize {
    let session = |seen| match seen {
        Observed::Hello { session, .. } => Some(session),
        _ => None,
    };
    f.data.log().into_iter().filter_map(session).collect::<HashSet<_>>().len()
}

#[tokio::test(start_paused = true)]
async fn stalled_handles_do_not_fill_a_shared_connection() {
    share_connections_on_this_thread();
    let f = Fixture::new().await;
    let writer = f.open().await.for_thread();
    write(&writer, 0, pattern(1, 4096)).await;
    f.data.script(Opcode::Read, usize::MAX, Reaction::Wait(Default::default()));
    for _ in 0..3 {
        let reader = f.open_as("vol", OpenMode::ReadOnly).await.for_thread();
        for reader in vec![reader; INFLIGHT_REQUESTS_MAX] {
            tokio::spawn(async move { reader.read(0, 512).await });
        }
    }
    run_until_idle().await;
    // Each has filled its congestion window.
    assert_eq!(f.data.arrived(Opcode::Read), 3 * 768);
    assert_eq!(time_of(write(&writer, 0, pattern(2, 4096))).await, Duration::ZERO);
    assert_eq!(sessions(&f), 1);
}

#[tokio::test(start_paused = true)]
async fn cancelling_fencing_and_detaching_affect_only_their_own_attach() {
    share_connections_on_this_thread();
    let f = Fixture::new().await;
    let old = f.open().await.for_thread();
    cancel_write(&f.data, &old, 0, 4096).await;
    overwrite_stays(&f, &old.for_thread(), 4096).await;
    let new = f.open().await.for_thread();
    write(&new, 0, pattern(3, 4096)).await;
    let error = within(old.write(0, pattern(4, 4096))).await.expect_err("fenced");
    assert_eq!(error.kind, IoErrorKind::Fenced);
    within(old.detach()).await.expect("detached");
    drop(old);
    assert!(read(&new, 0, 4096).await == pattern(3, 4096));
    assert_eq!(sessions(&f), 1);
}
