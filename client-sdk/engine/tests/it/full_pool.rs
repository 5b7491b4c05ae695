//! A guest's writes wait on a full pool, hold up nothing else, and resume by themselves.

use crate::chunkserver::{Observed, Reaction};
use crate::mds::{GIB, LAYER};
use crate::{Fixture, pattern, read, time_of, within, write};
use bytes::Bytes;
use ogee_client::limits::SPACE_PROBE_INTERVAL;
use ogee_client::{BlockDevice, IoError, IoErrorKind, Volume};
use ogee_common::limits::{INFLIGHT_REQUESTS_MAX, QUIESCE_TIMEOUT};
use ogee_proto::MdsErrorKind;
use ogee_proto::data::{Opcode, Status};
use ogee_proto::mds::Empty;
use ogee_proto::mds::attach_event::Event;
use tokio::task::JoinSet;
use tokio::time::sleep;

type Writes = JoinSet<Result<(), IoError>>;

fn fill(f: &Fixture) {
    f.data.script(Opcode::Write, usize::MAX, Reaction::Reply(Status::NoSpace, Bytes::new()));
}

/// Starts writes of `count` consecutive sectors. Returns halfway between two probes.
async fn waiting_writes(volume: &Volume, offset: u64, count: usize) -> Writes {
    let mut writes = JoinSet::new();
    for at in (offset..).step_by(512).take(count) {
        let volume = volume.clone();
        writes.spawn(async move { volume.write(at, pattern(9, 512)).await });
    }
    sleep(SPACE_PROBE_INTERVAL * 21 / 2).await;
    assert!(writes.try_join_next().is_none(), "the writes wait");
    writes
}

/// All writes end after the next probe, with this error or none.
async fn all_end(writes: Writes, error: Option<IoErrorKind>) {
    let ending = async {
        for result in within(writes.join_all()).await {
            assert_eq!(result.err().map(|error| error.kind), error);
        }
    };
    assert!(time_of(ending).await <= SPACE_PROBE_INTERVAL);
}

#[tokio::test(start_paused = true)]
async fn more_waiting_writes_than_a_session_admits_hold_up_nothing_else() {
    let f = Fixture::new().await;
    let v = f.open().await;
    write(&v, 0, pattern(1, 4096)).await;
    fill(&f);
    let count = INFLIGHT_REQUESTS_MAX + 10;
    let writes = waiting_writes(&v, 4096, count).await;
    assert_eq!(f.data.arrived(Opcode::Write), 1 + count + 10, "one probe per interval");
    assert_eq!(read(&v, 0, 4096).await, pattern(1, 4096));
    within(v.discard(0, 4096)).await.expect("a discard needs no space");
    within(v.flush()).await.expect("a flush covers only completed writes");
    f.data.clear_rules();
    assert!(time_of(write(&v, 0, pattern(2, 512))).await.is_zero(), "only refused writes queue");
    all_end(writes, None).await;
    assert_eq!(read(&v, 4096, 512).await, pattern(9, 512));
}

#[tokio::test(start_paused = true)]
async fn writes_wait_for_a_new_segment_without_flooding_the_mds() {
    let f = Fixture::new().await;
    let v = f.open().await;
    f.mds.inner().fail.insert("allocate_segment", MdsErrorKind::NoSpace);
    let writes = waiting_writes(&v, GIB, 50).await;
    assert!(f.mds.calls("allocate_segment") <= 50 + 10);
    assert_eq!(read(&v, GIB, 512).await, [0; 512]);
    within(v.discard(0, GIB)).await.expect("a discard needs no segment");
    f.mds.inner().fail.clear();
    all_end(writes, None).await;
}

#[tokio::test(start_paused = true)]
async fn an_overlapping_write_does_not_overtake_a_waiting_one() {
    let f = Fixture::new().await;
    let v = f.open().await;
    fill(&f);
    let writes = waiting_writes(&v, 0, 1).await;
    f.data.clear_rules();
    write(&v, 0, pattern(2, 512)).await;
    all_end(writes, None).await;
    assert_eq!(read(&v, 0, 512).await, pattern(2, 512));
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_bypasses_waiting_writes_and_does_not_get_them() {
    let f = Fixture::new().await;
    let v = f.open_watched().await;
    fill(&f);
    let writes = waiting_writes(&v, 0, 5).await;
    f.mds.send(Event::Quiesce(1));
    sleep(QUIESCE_TIMEOUT).await;
    let new = f.mds.commit_snapshot();
    f.data.seal(LAYER, new);
    f.mds.send_state();
    within(v.discard(8192, 4096)).await.expect("the quiesce is over");
    f.data.clear_rules();
    all_end(writes, None).await;
    for seen in f.data.log() {
        if let Observed::Executed { opcode: Opcode::Write, seq, .. } = seen {
            assert_eq!(seq, new);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn waiting_writes_end_when_the_volume_is_taken() {
    let f = Fixture::new().await;
    let v = f.open_watched().await;
    fill(&f);
    let writes = waiting_writes(&v, 0, 50).await;
    f.mds.send(Event::Detached(Empty {}));
    all_end(writes, Some(IoErrorKind::Fenced)).await;
}

#[tokio::test(start_paused = true)]
async fn cancelled_writes_do_not_hold_up_a_detach() {
    let f = Fixture::new().await;
    let v = f.open().await;
    fill(&f);
    drop(waiting_writes(&v, 0, 50).await);
    within(v.detach()).await.expect("detaches");
}

#[tokio::test(start_paused = true)]
async fn a_first_read_waits_for_a_fence_that_a_full_log_refuses() {
    let f = Fixture::new().await;
    f.mds.place(LAYER, 0);
    let v = f.open().await;
    f.data.script(Opcode::OpenLayer, 3, Reaction::Reply(Status::Overloaded, Bytes::new()));
    assert_eq!(read(&v, 0, 512).await, [0; 512]);
    assert_eq!(f.data.arrived(Opcode::OpenLayer), 4);
}

#[tokio::test(start_paused = true)]
async fn a_discard_that_a_full_log_refuses_passes_the_waiting_writes() {
    let f = Fixture::new().await;
    let v = f.open().await;
    write(&v, 0, pattern(1, 4096)).await;
    fill(&f);
    let _writes = waiting_writes(&v, 4096, 20).await;
    f.data.script(Opcode::Zero, 1, Reaction::Reply(Status::Overloaded, Bytes::new()));
    let discard = async { within(v.discard(0, 4096)).await.expect("discard") };
    assert!(time_of(discard).await < SPACE_PROBE_INTERVAL);
    assert_eq!(f.data.arrived(Opcode::Zero), 2);
}
