//! The client's half of a move to another pool: it slows down, holds its writes, and switches.
//! Nothing copies here, so the new layer reads as zeros. That tells the two layers apart.

use crate::abandoned::cancel_write;
use crate::chunkserver::Reaction;
use crate::mds::{LAYER, SIZE};
use crate::{Fixture, pattern, read, run_until_idle, time_of, within, write};
use bytes::Bytes;
use ogee_client::{BlockDevice, IoErrorKind, OpenMode, Volume};
use ogee_common::limits::FORMER_POOL_WAIT;
use ogee_proto::MdsErrorKind;
use ogee_proto::data::{Opcode, Status};
use ogee_proto::mds::attach_event::Event;
use ogee_proto::mds::{ChunkserverAddr, HoldAnswer, HoldOrder};
use ogee_test_support::wait::until_async;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::sleep;

const TOKEN: u64 = 7;
const HOLD_MILLIS: u32 = 600;
const LONG: Duration = Duration::from_secs(60);

async fn guest() -> (Fixture, Volume) {
    let f = Fixture::new().await;
    let v = f.open_watched().await;
    write(&v, 0, pattern(1, 512)).await;
    (f, v)
}

async fn answer_to(f: &Fixture, event: Event) -> HoldAnswer {
    f.mds.send(event);
    until_async("the answer", || f.mds.inner().hold_answer.is_some()).await;
    f.mds.inner().hold_answer.take().expect("just seen")
}

fn order(chunkservers: Vec<ChunkserverAddr>) -> Event {
    Event::Hold(HoldOrder { token: TOKEN, millis: HOLD_MILLIS, chunkservers })
}

async fn hold(f: &Fixture) {
    assert_eq!(answer_to(f, order(vec![])).await, HoldAnswer::Held);
}

/// Leaves the client in doubt until [`answer`].
async fn switch_unanswered(f: &Fixture) {
    f.mds.inner().fail.insert("finish_hold", MdsErrorKind::Unavailable);
    f.mds.send(Event::Switch(TOKEN));
    run_until_idle().await;
}

fn answer(f: &Fixture) {
    f.mds.inner().fail.clear();
}

/// Gives the volume a new head, as a move does if `lineage` stays.
fn replace_head(f: &Fixture, lineage: u64) {
    let mut inner = f.mds.inner();
    let volume = &mut inner.volumes.get_mut("vol").expect("the volume").volume;
    volume.layer += 1;
    volume.lineage = lineage;
    volume.pool += 1;
    volume.attach_epoch += 1 << 20;
}

fn start_write(v: &Volume) -> JoinHandle<()> {
    let v = v.for_thread();
    tokio::spawn(async move { v.write(512, pattern(2, 512)).await.expect("the write succeeds") })
}

fn start_read(v: &Volume) -> JoinHandle<Vec<u8>> {
    let v = v.for_thread();
    tokio::spawn(async move { v.read(0, 512).await.expect("the read succeeds").to_vec() })
}

#[tokio::test(start_paused = true)]
async fn a_hold_expires_by_itself_and_then_allows_no_switch() {
    let (f, v) = guest().await;
    hold(&f).await;
    f.mds.send_state();
    assert!(time_of(async { drop(read(&v, 0, 512).await) }).await.is_zero());
    let pause = time_of(write(&v, 0, pattern(2, 512))).await.as_millis();
    assert!((500..=HOLD_MILLIS.into()).contains(&pause), "{pause} ms");
    assert_eq!(answer_to(&f, Event::Switch(TOKEN)).await, HoldAnswer::Expired);
    assert_eq!(f.mds.calls("finish_hold"), 0);
}

#[tokio::test(start_paused = true)]
async fn no_hold_is_reported_while_a_write_is_in_flight() {
    let (f, v) = guest().await;
    f.data.script(Opcode::Write, 1, Reaction::Wait(Arc::default()));
    let _write = start_write(&v);
    run_until_idle().await;
    assert_eq!(answer_to(&f, order(vec![])).await, HoldAnswer::Expired);
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_write_does_not_land_during_a_hold() {
    let (f, v) = guest().await;
    cancel_write(&f.data, &v, 4096, 512).await;
    hold(&f).await;
    f.data.release_stalls();
    assert_eq!(read(&f.open_as("vol", OpenMode::ReadOnly).await, 4096, 512).await, [0; 512]);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_cannot_reach_the_new_pool_does_not_hold() {
    let (f, v) = guest().await;
    let addr = ogee_test_network::new_address().to_string();
    let order = order(vec![ChunkserverAddr { chunkserver: 9, addr }]);
    assert_eq!(answer_to(&f, order).await, HoldAnswer::NoDataPath);
    assert!(time_of(write(&v, 0, pattern(2, 512))).await.is_zero());
}

#[tokio::test(start_paused = true)]
async fn in_doubt_all_io_waits_for_the_mds_and_then_uses_the_layer_that_it_names() {
    for has_moved in [false, true] {
        let (f, v) = guest().await;
        hold(&f).await;
        let written = start_write(&v);
        switch_unanswered(&f).await;
        let found = start_read(&v);
        f.mds.send_state();
        sleep(LONG).await;
        assert!(!written.is_finished() && !found.is_finished());
        if has_moved {
            replace_head(&f, LAYER);
        }
        answer(&f);
        within(written).await.expect("no panic");
        assert_eq!(within(found).await.expect("no panic") == [0; 512], has_moved);
        let head = f.open_as("vol", OpenMode::ReadOnly).await;
        assert_eq!(read(&head, 512, 512).await, pattern(2, 512));
        assert_eq!(v.stats().write.ops, 2);

        let mut sizes = v.resized();
        f.mds.inner().volumes.get_mut("vol").expect("the volume").volume.size_bytes = 2 * SIZE;
        f.mds.send_state();
        within(sizes.changed()).await.expect("front ends still learn of growth");
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_in_flight_that_the_old_layer_refuses_is_repeated() {
    let (f, v) = guest().await;
    let arrives = Arc::new(Notify::new());
    f.data.script(Opcode::Read, 1, Reaction::Wait(arrives.clone()));
    let found = start_read(&v);
    hold(&f).await;
    switch_unanswered(&f).await;
    replace_head(&f, LAYER);
    f.data.fence(LAYER, u64::MAX);
    arrives.notify_one();
    run_until_idle().await;
    assert!(!v.is_fenced());
    answer(&f);
    assert_eq!(within(found).await.expect("no panic"), [0; 512]);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_was_robbed_in_doubt_is_fenced() {
    let (f, v) = guest().await;
    hold(&f).await;
    switch_unanswered(&f).await;
    f.mds.inner().fail.insert("finish_hold", MdsErrorKind::Fenced);
    let refused = within(v.write(0, pattern(2, 512))).await.expect_err("it has no volume");
    assert!(refused.kind == IoErrorKind::Fenced && v.is_fenced());
}

#[tokio::test(start_paused = true)]
async fn a_client_in_doubt_can_detach() {
    let (f, v) = guest().await;
    hold(&f).await;
    switch_unanswered(&f).await;
    let (written, detached) =
        within(async { tokio::join!(v.write(0, pattern(2, 512)), v.detach()) }).await;
    detached.expect("the MDS takes the old epoch");
    assert_eq!(written.expect_err("it was held").kind, IoErrorKind::Closed);
}

#[tokio::test(start_paused = true)]
async fn a_write_that_waits_for_space_goes_to_the_new_pool() {
    let (f, v) = guest().await;
    f.data.script(Opcode::Write, usize::MAX, Reaction::Reply(Status::NoSpace, Bytes::new()));
    let written = start_write(&v);
    sleep(LONG).await;
    hold(&f).await;
    f.data.clear_rules();
    replace_head(&f, LAYER);
    f.mds.send(Event::Switch(TOKEN));
    within(written).await.expect("no panic");
    assert_eq!(read(&v, 0, 1024).await, [&[0; 512], &pattern(2, 512)[..]].concat());
}

#[tokio::test(start_paused = true)]
async fn a_move_slows_small_writes_as_whole_pages_and_only_while_it_lives() {
    let (f, v) = guest().await;
    let hundred = || async {
        for _ in 0..100 {
            write(&v, 0, pattern(2, 512)).await;
        }
    };
    f.mds.send(Event::Slow(50 * 4096));
    f.mds.send_state();
    run_until_idle().await;
    assert!((1800..=2000).contains(&time_of(hundred()).await.as_millis()));
    sleep(LONG).await;
    assert!(time_of(hundred()).await.is_zero());
}

#[tokio::test(start_paused = true)]
async fn a_reader_follows_moves_but_no_rollback() {
    let (f, _v) = guest().await;
    let reader = f.open_as("vol", OpenMode::ReadOnly).await;
    assert_eq!(read(&reader, 0, 512).await, pattern(1, 512));
    replace_head(&f, LAYER);
    sleep(LONG).await;
    assert_eq!(read(&reader, 0, 512).await, [0; 512], "it needs no refusal");
    replace_head(&f, LAYER);
    assert!(reader.renewed().await.is_none(), "NBD's clients keep their device");
    assert_eq!(read(&reader, 0, 512).await, [0; 512]);
    replace_head(&f, LAYER + 3);
    assert_eq!(within(reader.read(0, 512)).await.expect_err("rolled back").kind, IoErrorKind::Gone);
}

#[tokio::test(start_paused = true)]
async fn slowed_large_writes_keep_flowing_and_none_nears_a_guests_timeout() {
    let (f, v) = guest().await;
    let slow = || f.mds.send(Event::Slow(ogee_client::limits::SLOWDOWN_GENTLE_MIN));
    slow();
    run_until_idle().await;
    let data = Bytes::from(vec![2; 256 << 10]);
    let began = tokio::time::Instant::now();
    let writes = (0..48).map(|_| async {
        v.write(0, data.clone()).await.expect("the write succeeds");
        began.elapsed().as_millis()
    });
    let renew = async {
        sleep(Duration::from_secs(9)).await;
        slow();
    };
    let (mut ends, ()) = tokio::join!(futures_util::future::join_all(writes), renew);
    ends.sort_unstable();
    assert!(ends.windows(2).all(|pair| pair[1] - pair[0] < 400), "{ends:?}");
    assert!((9_000..10_500).contains(&ends[47]), "{ends:?}");
}

#[tokio::test(start_paused = true)]
async fn a_reader_leaves_a_pool_that_never_refuses_it_before_the_writer_goes_on() {
    let (f, _writer) = guest().await;
    let reader = f.open_as("vol", OpenMode::ReadOnly).await;
    assert_eq!(read(&reader, 0, 512).await, pattern(1, 512));
    replace_head(&f, LAYER);
    sleep(FORMER_POOL_WAIT).await;
    assert_eq!(read(&reader, 0, 512).await, [0; 512]);
}
