//! How long a client waits for each kind of trouble.

use crate::abandoned::cancel_write;
use crate::chunkserver::Reaction;
use crate::{Fixture, pattern, read, time_of, within, write};
use ogee_client::limits::{ATTEMPT_TIMEOUT, RETRY_BACKOFF_MAX};
use ogee_client::{BlockDevice, IoErrorKind};
use ogee_common::clock;
use ogee_common::limits::{MDS_CALL_TIMEOUT, QUIESCE_RELEASE_AFTER};
use ogee_proto::MdsErrorKind;
use ogee_proto::data::Opcode;
use ogee_proto::mds::attach_event::Event;
use std::time::Duration;
use tokio::time::sleep;

#[tokio::test(start_paused = true)]
async fn a_new_leader_or_a_closed_connection_costs_no_time_and_a_lost_reply_one_timeout() {
    let f = Fixture::new().await;
    let v = f.open().await;
    let time_of_write = || time_of(write(&v, 0, pattern(1, 4096)));
    assert_eq!(time_of_write().await, Duration::ZERO);
    f.data.move_leaders();
    assert_eq!(time_of_write().await, Duration::ZERO);
    // Searches for a leader keep a minimum distance.
    sleep(Duration::from_secs(1)).await;
    f.data.script(Opcode::Write, 1, Reaction::Close);
    assert_eq!(time_of_write().await, Duration::ZERO);
    f.data.script(Opcode::Write, 1, Reaction::SilentAfter);
    assert_eq!(time_of_write().await, ATTEMPT_TIMEOUT);
}

#[tokio::test(start_paused = true)]
async fn a_slow_leader_gets_each_request_once() {
    let f = Fixture::new().await;
    let v = f.open().await;
    let delay = ATTEMPT_TIMEOUT * 3;
    for opcode in [Opcode::OpenLayer, Opcode::Write, Opcode::Read] {
        f.data.script(opcode, usize::MAX, Reaction::Delay(delay));
    }
    write(&v, 0, pattern(1, 4096)).await;
    assert_eq!(f.data.arrived(Opcode::Write), 1);
    let began = clock::now();
    assert_eq!(read(&v, 0, 4096).await, pattern(1, 4096));
    assert_eq!(began.elapsed(), delay);
}

#[tokio::test(start_paused = true)]
async fn a_write_that_has_waited_for_long_still_finds_a_new_leader_within_one_timeout() {
    let f = Fixture::new().await;
    let v = f.open().await;
    let hang = Duration::from_secs(25);
    f.data.script(Opcode::Write, usize::MAX, Reaction::Stall);
    let elect = async {
        sleep(hang).await;
        f.data.clear_rules();
        f.data.move_leaders();
    };
    let (took, ()) = tokio::join!(time_of(write(&v, 0, pattern(1, 4096))), elect);
    assert!((hang..=hang + ATTEMPT_TIMEOUT).contains(&took), "{took:?}");
    write(&v, 0, pattern(2, 4096)).await;
    f.data.release_stalls();
    assert_eq!(read(&v, 0, 4096).await, pattern(2, 4096));
}

#[tokio::test(start_paused = true)]
async fn a_write_resumes_within_one_backoff_after_a_long_outage() {
    let f = Fixture::new().await;
    let v = f.open().await;
    let outage = Duration::from_secs(30);
    f.data.depose_leaders();
    let elect = async {
        sleep(outage).await;
        f.data.move_leaders();
    };
    let (took, ()) = tokio::join!(time_of(write(&v, 0, pattern(1, 4096))), elect);
    assert!((outage..=outage + RETRY_BACKOFF_MAX).contains(&took), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn the_io_timeout_covers_all_attempts() {
    let limit = ATTEMPT_TIMEOUT * 7 / 2;
    let f = Fixture::with(|config| config.io_timeout = Some(limit)).await;
    let v = f.open().await;
    f.data.script(Opcode::Write, usize::MAX, Reaction::Stall);
    let began = clock::now();
    let error = within(v.write(0, pattern(1, 4096))).await.expect_err("no reply");
    assert_eq!(error.kind, IoErrorKind::TimedOut);
    assert_eq!(began.elapsed(), limit);
    assert_eq!(f.data.arrived(Opcode::Write), 3);
}

#[tokio::test(start_paused = true)]
async fn an_unacknowledged_quiesce_delays_writes_until_it_expires() {
    let f = Fixture::new().await;
    let v = f.open_watched().await;
    f.data.script(Opcode::Write, 1, Reaction::Wait(Default::default()));
    let stuck = v.for_thread();
    tokio::spawn(async move { stuck.write(16 << 20, pattern(1, 512)).await });
    crate::run_until_idle().await;
    let began = clock::now();
    f.mds.send(Event::Quiesce(5));
    crate::run_until_idle().await;
    write(&v, 0, pattern(2, 4096)).await;
    assert_eq!(began.elapsed(), QUIESCE_RELEASE_AFTER);
    assert_eq!(f.mds.calls("ack_quiesce"), 0);
}

#[tokio::test(start_paused = true)]
async fn a_quiesce_that_can_never_be_acknowledged_delays_nothing() {
    let f = Fixture::new().await;
    let v = f.open_watched().await;
    cancel_write(&f.data, &v.for_thread(), 0, 4096).await;
    f.mds.send(Event::Quiesce(5));
    crate::run_until_idle().await;
    assert!(time_of(write(&v, 0, pattern(2, 4096))).await.is_zero());
    assert_eq!(f.mds.calls("ack_quiesce"), 0);
}

#[tokio::test(start_paused = true)]
async fn a_call_to_an_unavailable_mds_fails_within_one_backoff_after_its_timeout() {
    let f = Fixture::new().await;
    f.mds.go_away();
    let began = clock::now();
    let error = within(f.cluster.mds().cluster_status()).await.expect_err("no MDS");
    assert_eq!(error.kind, MdsErrorKind::Unavailable);
    let took = began.elapsed();
    assert!((MDS_CALL_TIMEOUT..=MDS_CALL_TIMEOUT + RETRY_BACKOFF_MAX).contains(&took), "{took:?}");
}
