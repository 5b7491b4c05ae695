//! A write that was cancelled or has failed never lands after later IO.

use crate::chunkserver::{Chunkservers, Reaction};
use crate::{Fixture, pattern, read, within, write};
use ogee_client::limits::ATTEMPT_TIMEOUT;
use ogee_client::{BlockDevice, IoError, IoErrorKind, OpenMode, Volume};
use ogee_common::limits::CHUNK_BYTES;
use ogee_proto::data::Opcode;
use ogee_proto::mds::attach_event::Event;
use ogee_test_support::wait::until_async;

/// Drops `io` once its first request has stalled in a chunkserver's connection.
async fn cancel(
    data: &Chunkservers,
    opcode: Opcode,
    io: impl Future<Output = Result<(), IoError>>,
) {
    let before = data.stalls();
    data.script(opcode, 1, Reaction::Stall);
    tokio::select! {
        result = io => panic!("a stalled request ended with {result:?}"),
        () = until_async("the request", || data.stalls() > before) => {}
    }
}

pub(crate) async fn cancel_write(data: &Chunkservers, volume: &Volume, offset: u64, len: usize) {
    cancel(data, Opcode::Write, Box::pin(volume.write(offset, pattern(1, len)))).await;
}

/// Overwrites the start of the volume, lets stalled requests continue, and checks what is there.
pub(crate) async fn overwrite_stays(f: &Fixture, volume: &Volume, len: u32) {
    let newest = pattern(2, len as usize);
    write(volume, 0, newest.clone()).await;
    f.data.release_stalls();
    assert!(read(volume, 0, len).await == newest, "an acknowledged write was undone");
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_write_does_not_undo_a_later_one() {
    let f = Fixture::new().await;
    let v = f.open().await;
    for later in [v.for_thread(), v.clone()] {
        cancel_write(&f.data, &v, 0, 4 << 20).await;
        overwrite_stays(&f, &later, 4 << 20).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_discard_does_not_undo_a_later_write() {
    let f = Fixture::new().await;
    let v = f.open().await;
    write(&v, 0, pattern(0, 4096)).await;
    cancel(&f.data, Opcode::Zero, Box::pin(v.discard(0, 4096))).await;
    overwrite_stays(&f, &v.for_thread(), 4096).await;
}

#[tokio::test(start_paused = true)]
async fn a_write_that_waits_for_one_that_is_then_cancelled_stays() {
    let f = Fixture::new().await;
    let v = f.open().await;
    let other = v.for_thread();
    let first = Box::pin(cancel_write(&f.data, &v, 0, 4096));
    tokio::join!(first, Box::pin(overwrite_stays(&f, &other, 4096)));
}

#[tokio::test(start_paused = true)]
async fn a_write_that_timed_out_does_not_undo_a_later_one() {
    let limit = ATTEMPT_TIMEOUT / 2;
    let f = Fixture::with(|config| config.io_timeout = Some(limit)).await;
    let v = f.open().await;
    f.data.script(Opcode::Write, 1, Reaction::Stall);
    let error = within(v.write(0, pattern(1, 4096))).await.expect_err("no reply");
    assert_eq!(error.kind, IoErrorKind::TimedOut);
    overwrite_stays(&f, &v.for_thread(), 4096).await;
}

#[tokio::test(start_paused = true)]
async fn nothing_lands_after_a_flush_so_quiesces_and_the_detach_are_clean() {
    let f = Fixture::new().await;
    let v = f.open_watched().await;
    cancel_write(&f.data, &v, 0, 4096).await;
    within(v.for_thread().flush()).await.expect("flushed");
    let reader = f.open_as("vol", OpenMode::ReadOnly).await;
    let flushed = read(&reader, 0, 4096).await;
    f.data.release_stalls();
    assert!(read(&reader, 0, 4096).await == flushed, "a write landed after the flush");
    f.mds.send(Event::Quiesce(5));
    until_async("the acknowledgement", || f.mds.inner().acks == [5]).await;
    within(v.detach()).await.expect("detached");
    assert_eq!(f.mds.inner().detaches, [false]);
}

#[tokio::test(start_paused = true)]
async fn nothing_lands_after_a_read() {
    let f = Fixture::new().await;
    let v = f.open().await;
    cancel_write(&f.data, &v.for_thread(), 0, 4096).await;
    let first = read(&v, 0, 4096).await;
    f.data.release_stalls();
    assert!(read(&v, 0, 4096).await == first, "two reads without a write between them differ");
}

/// The cancelled write may have been proposed, so only a later log entry proves that it is over.
#[tokio::test(start_paused = true)]
async fn a_flush_waits_for_the_log_even_after_a_cancelled_flush_and_other_copysets_go_on() {
    let f = Fixture::new().await;
    let v = f.open().await;
    cancel_write(&f.data, &v, 0, 4096).await;
    for _ in 0..2 {
        cancel(&f.data, Opcode::OpenLayer, Box::pin(v.for_thread().flush())).await;
    }
    write(&v, CHUNK_BYTES.into(), pattern(3, 4096)).await;
    f.data.move_leaders();
    overwrite_stays(&f, &v, 4096).await;
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_write_does_not_undo_one_of_the_next_attach() {
    let f = Fixture::new().await;
    let v = f.open().await;
    cancel_write(&f.data, &v, 0, 4096).await;
    within(v.detach()).await.expect("detached");
    overwrite_stays(&f, &f.open().await, 4096).await;
}

/// No single IO lives long enough to doubt the leader, as with an NVMe host's short timeout.
#[tokio::test(start_paused = true)]
async fn impatient_callers_find_the_successor_of_a_hung_leader() {
    for must_revoke in [false, true] {
        let f = Fixture::new().await;
        let v = f.open().await;
        write(&v, 0, pattern(0, 4096)).await;
        if must_revoke {
            cancel_write(&f.data, &v, 0, 4096).await;
        }
        let _listener = f.data.hang(2).await;
        for copyset in f.data.state().copysets.values_mut() {
            copyset.leader = 3;
            copyset.term += 1;
        }
        let mut is_done = vec![];
        for _ in 0..3 {
            let handle = v.for_thread();
            let io = tokio::time::timeout(ATTEMPT_TIMEOUT / 4, handle.write(0, pattern(2, 4096)));
            is_done.push(matches!(Box::pin(io).await, Ok(Ok(()))));
        }
        assert_eq!(is_done, [false, true, true], "must_revoke: {must_revoke}");
    }
}
