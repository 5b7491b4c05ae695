//! One test for each kind of IO error, and what does not become one.

use crate::chunkserver::Reaction;
use crate::mds::{GIB, LAYER, SIZE};
use crate::{Fixture, pattern, read, within, write};
use bytes::Bytes;
use ogee_client::{BlockDevice, IoError, IoErrorKind, OpenMode, Workload};
use ogee_proto::MdsErrorKind;
use ogee_proto::data::{Opcode, Status};
use ogee_proto::mds::Empty;
use ogee_proto::mds::attach_event::Event;
use std::time::Duration;

fn kind<T: std::fmt::Debug>(result: Result<T, IoError>) -> IoErrorKind {
    result.expect_err("the IO fails").kind
}

fn status(status: Status) -> Reaction {
    Reaction::Reply(status, Bytes::new())
}

#[tokio::test(start_paused = true)]
async fn invalid_input() {
    let f = Fixture::new().await;
    let v = f.open().await;
    assert_eq!(kind(v.read(1, 512).await), IoErrorKind::InvalidInput);
    assert_eq!(kind(v.read(0, (64 << 20) + 512).await), IoErrorKind::InvalidInput);
    assert_eq!(kind(v.write(SIZE, pattern(0, 512)).await), IoErrorKind::InvalidInput);
    assert_eq!(kind(v.discard(0, SIZE + 512).await), IoErrorKind::InvalidInput);
    assert!(within(v.write(0, Bytes::new())).await.is_ok());
    f.data.script(Opcode::Write, 1, status(Status::BadRequest));
    let error = within(v.write(0, pattern(0, 512))).await.expect_err("refused");
    assert_eq!(error.kind, IoErrorKind::InvalidInput);
    assert!(
        std::error::Error::source(&error).is_some_and(|s| s.to_string().contains("BadRequest"))
    );
}

#[tokio::test(start_paused = true)]
async fn read_only() {
    let f = Fixture::new().await;
    let v = f.open_as("vol", OpenMode::ReadOnly).await;
    assert!(v.info().read_only);
    assert_eq!(kind(v.write(0, pattern(0, 512)).await), IoErrorKind::ReadOnly);
    assert_eq!(kind(v.discard(0, 512).await), IoErrorKind::ReadOnly);
    assert_eq!(kind(v.write_zeroes(0, 512).await), IoErrorKind::ReadOnly);
}

#[tokio::test(start_paused = true)]
async fn fenced_by_a_copyset_is_sticky_for_all_handles() {
    let f = Fixture::new().await;
    let v = f.open().await;
    write(&v, 0, pattern(1, 4096)).await;
    f.data.fence(LAYER, 99);
    assert_eq!(kind(within(v.read(0, 4096)).await), IoErrorKind::Fenced);
    f.data.forget_fences();
    let other = v.for_thread();
    assert_eq!(kind(other.write(0, pattern(2, 4096)).await), IoErrorKind::Fenced);
    assert_eq!(kind(v.flush().await), IoErrorKind::Fenced);
    assert_eq!(kind(v.discard(0, 512).await), IoErrorKind::Fenced);
    within(v.detach()).await.expect("a fenced volume detaches");
    assert_eq!(f.mds.calls("detach_volume"), 0, "there is nothing to give back");
}

/// Zeroing an unplaced segment reaches no copyset, so only the MDS can fence it.
#[tokio::test(start_paused = true)]
async fn a_client_that_was_taken_over_zeroes_nothing_where_nothing_is_placed() {
    let f = Fixture::new().await;
    let v = f.open().await;
    assert_eq!(read(&v, 0, 4096).await, vec![0; 4096]);
    within(v.discard(0, SIZE)).await.expect("still the writer");
    let asked = f.mds.calls("get_layout");
    within(v.write_zeroes(512, SIZE - 512)).await.expect("still the writer");
    assert_eq!(f.mds.calls("get_layout"), asked + 1, "one question for all segments");
    assert_eq!(f.mds.calls("allocate_segment"), 0, "zeros need no segment");
    f.mds.inner().volumes.get_mut("vol").expect("a volume").volume.attach_epoch += 1;
    assert_eq!(kind(within(v.discard(0, SIZE)).await), IoErrorKind::Fenced);
    assert_eq!(kind(v.read(0, 512).await), IoErrorKind::Fenced, "it knows now");
}

/// Another writer placed the segment meanwhile, so the cached layout is stale.
#[tokio::test(start_paused = true)]
async fn zeroing_refreshes_the_cached_layout() {
    let f = Fixture::new().await;
    let v = f.open().await;
    assert_eq!(read(&v, 0, 4096).await, vec![0; 4096]);
    f.mds.place(LAYER, 0);
    within(v.discard(0, SIZE)).await.expect("discarded");
    assert_eq!(f.data.arrived(Opcode::Zero), 64, "every chunk of the placed segment");
}

#[tokio::test(start_paused = true)]
async fn fenced_by_the_mds() {
    let f = Fixture::new().await;
    let v = f.open_watched().await;
    f.mds.send(Event::Detached(Empty {}));
    crate::run_until_idle().await;
    assert_eq!(kind(v.flush().await), IoErrorKind::Fenced);
    assert_eq!(kind(v.write(0, pattern(1, 512)).await), IoErrorKind::Fenced);
    assert_eq!(kind(v.read(0, 512).await), IoErrorKind::Fenced);
}

#[tokio::test(start_paused = true)]
async fn no_space_for_bulk_work() {
    let f = Fixture::with(|c| c.workload = Workload::Bulk).await;
    let v = f.open().await;
    f.data.script(Opcode::Write, 1, status(Status::NoSpace));
    assert_eq!(kind(within(v.write(0, pattern(1, 512))).await), IoErrorKind::NoSpace);
    f.mds.inner().fail.insert("allocate_segment", MdsErrorKind::NoSpace);
    assert_eq!(kind(within(v.write(1 << 30, pattern(1, 512))).await), IoErrorKind::NoSpace);
}

#[tokio::test(start_paused = true)]
async fn timed_out() {
    let f = Fixture::with(|c| c.io_timeout = Some(Duration::from_millis(300))).await;
    let v = f.open().await;
    write(&v, 0, pattern(1, 512)).await;
    f.data.state().copysets.values_mut().for_each(|c| c.leader = 0);
    assert_eq!(kind(within(v.write(0, pattern(2, 512))).await), IoErrorKind::TimedOut);
    assert_eq!(kind(within(v.read(0, 512)).await), IoErrorKind::TimedOut);
    f.data.state().copysets.values_mut().for_each(|c| c.leader = 2);
    assert_eq!(read(&v, 0, 512).await, pattern(1, 512), "it resumes by itself");
}

#[tokio::test(start_paused = true)]
async fn corrupt_reads_are_tried_again_and_then_fail() {
    let f = Fixture::new().await;
    let v = f.open().await;
    write(&v, 0, pattern(1, 8192)).await;
    f.data.script(Opcode::Read, 2, Reaction::Damage);
    assert_eq!(read(&v, 0, 8192).await, pattern(1, 8192));
    assert_eq!(v.stats().checksum_mismatches, 2);
    f.data.script(Opcode::Read, usize::MAX, Reaction::Damage);
    assert_eq!(kind(within(v.read(0, 8192)).await), IoErrorKind::Corrupt);
    f.data.clear_rules();
    f.data.script(Opcode::Read, usize::MAX, status(Status::Corrupt));
    assert_eq!(kind(within(v.read(0, 8192)).await), IoErrorKind::Corrupt);
}

#[tokio::test(start_paused = true)]
async fn a_write_that_was_damaged_on_the_way_is_sent_again() {
    let f = Fixture::new().await;
    let v = f.open().await;
    f.data.script(Opcode::Write, 2, status(Status::PayloadChecksum));
    write(&v, 512, pattern(1, 1024)).await;
    assert_eq!(read(&v, 512, 1024).await, pattern(1, 1024));
    f.data.script(Opcode::Write, usize::MAX, status(Status::PayloadChecksum));
    assert_eq!(kind(within(v.write(0, pattern(2, 512))).await), IoErrorKind::Corrupt);
}

#[tokio::test(start_paused = true)]
async fn closed() {
    let f = Fixture::new().await;
    let v = f.open().await;
    write(&v, 0, pattern(1, 512)).await;
    within(v.detach()).await.expect("detaches");
    assert_eq!(kind(v.read(0, 512).await), IoErrorKind::Closed);
    assert_eq!(kind(v.for_thread().write(0, pattern(1, 512)).await), IoErrorKind::Closed);
    assert_eq!(kind(v.flush().await), IoErrorKind::Closed);

    let v = f.open().await;
    f.data.drop_layer(LAYER);
    assert_eq!(kind(within(v.read(0, 512)).await), IoErrorKind::Closed);
}

/// Of a snapshot that was deleted, and of a live volume that was deleted or rolled back.
#[tokio::test(start_paused = true)]
async fn reads_of_a_deleted_layer_fail_with_gone() {
    let f = Fixture::new().await;
    write(&f.open().await, 0, pattern(1, 4096)).await;
    for name in ["vol@s1", "vol"] {
        let v = f.open_as(name, OpenMode::ReadOnly).await;
        assert_eq!(read(&v, 0, 4096).await, pattern(1, 4096));
        f.data.script(Opcode::Read, 1, status(Status::LayerGone));
        assert_eq!(kind(within(v.read(0, 512)).await), IoErrorKind::Gone, "{name}");
        assert_eq!(
            kind(v.for_thread().read(0, 512).await),
            IoErrorKind::Gone,
            "{name}: permanently"
        );
        within(v.detach()).await.expect("detaches");
    }
}

/// Segments that the old layer lacks read as zeros without a question to a chunkserver.
#[tokio::test(start_paused = true)]
async fn after_a_rollback_a_live_reader_takes_nothing_for_unplaced_and_new_clients_see_the_new_layer()
 {
    let f = Fixture::new().await;
    let writer = f.open().await;
    write(&writer, 0, pattern(1, 4096)).await;
    let live = f.open_as("vol", OpenMode::ReadOnly).await;
    let snapshot = f.open_as("vol@s1", OpenMode::ReadOnly).await;
    assert_eq!(read(&live, GIB, 4096).await, vec![0; 4096]);
    assert!(
        live.renewed().await.is_none() && writer.renewed().await.is_none(),
        "nothing has changed"
    );
    f.mds.inner().volumes.get_mut("vol").expect("the volume").volume.layer = LAYER + 1;
    assert_eq!(kind(within(live.read(GIB, 4096)).await), IoErrorKind::Gone);
    let renewed = live.renewed().await.expect("the volume has another layer");
    assert_eq!(
        (renewed.attach_info().layer.0, renewed.info().serial),
        (LAYER + 1, live.info().serial)
    );
    assert_eq!(read(&renewed, 0, 4096).await, vec![0; 4096]);
    assert!(snapshot.renewed().await.is_none(), "a snapshot is what it was");
    f.mds.go_away();
    assert!(renewed.renewed().await.is_none(), "without an MDS the device stays");
}
