//! Nothing that is merely slow is sent again.

use crate::chunkserver::{Observed, Reaction};
use crate::{Fixture, pattern, read, time_of, within, write};
use bytes::Bytes;
use futures_util::future::join_all;
use ogee_client::limits::{ATTEMPT_TIMEOUT, RETRY_BACKOFF_MAX};
use ogee_client::{BlockDevice, Volume};
use ogee_network::net::{self, Network};
use ogee_proto::data::{Opcode, Status};
use ogee_test_network::{shape, take_carried};
use std::time::Duration;
use tokio::time::{sleep, timeout};

const MIB: u64 = 1 << 20;
/// 2 Mbit/s: one request takes four seconds.
const RATE: u64 = MIB / 4;
const DEPTH: u64 = 8;

async fn on_thin_link() -> (Fixture, Volume) {
    shape(RATE, Duration::from_millis(20));
    let f = Fixture::new().await;
    let v = f.open().await;
    write(&v, 0, pattern(0, 4096)).await;
    take_carried();
    (f, v)
}

async fn write_many(v: &Volume) {
    join_all((0..DEPTH).map(|n| write(v, n * MIB, pattern(1, 1 << 20)))).await;
}

#[tokio::test(start_paused = true)]
async fn deep_queues_cross_a_thin_link_once() {
    let (_f, v) = on_thin_link().await;
    write_many(&v).await;
    assert_eq!(take_carried() / MIB, DEPTH);
    join_all((0..DEPTH).map(|n| read(&v, n * MIB, 1 << 20))).await;
    assert_eq!(take_carried() / MIB, DEPTH);
    assert_eq!(v.stats().retries, 0);
}

#[tokio::test(start_paused = true)]
async fn bulk_io_outlasts_its_timeout_only_while_its_bytes_move() {
    use ogee_client::{Cluster, ClusterConfig, IoErrorKind, OpenMode, Workload};
    shape(RATE / 4, Duration::from_millis(20));
    let f = Fixture::new().await;
    let io_timeout = Some(Duration::from_secs(8));
    let config = ClusterConfig { workload: Workload::Bulk, io_timeout, ..f.mds.config() };
    let cluster = Cluster::connect(config).await.expect("the MDS answers");
    let name = ogee_common::name::VolumeRef::parse("vol").expect("a name");
    let v = Volume::open(&cluster, &name, OpenMode::ReadWrite { steal: false }).await;
    let v = v.expect("it opens");
    write(&v, 0, pattern(1, 1 << 20)).await;
    read(&v, 0, 1 << 20).await;
    f.data.script(Opcode::Write, usize::MAX, Reaction::Wait(Default::default()));
    let hung = within(v.write(0, pattern(2, 1 << 20))).await;
    assert_eq!(hung.expect_err("no answer").kind, IoErrorKind::TimedOut);
}

#[tokio::test(start_paused = true)]
async fn what_is_still_queued_for_an_old_leader_is_not_sent() {
    let (f, v) = on_thin_link().await;
    f.data.move_leaders();
    write_many(&v).await;
    sleep(Duration::from_secs(60)).await;
    assert!(take_carried() / MIB <= DEPTH + 3, "only what the socket has taken is lost");
}

#[tokio::test(start_paused = true)]
async fn refused_payloads_do_not_fill_the_link() {
    let (f, v) = on_thin_link().await;
    f.data.script(Opcode::Write, usize::MAX, Reaction::Reply(Status::Overloaded, Bytes::new()));
    let watch = async {
        sleep(Duration::from_secs(40)).await;
        take_carried();
        sleep(Duration::from_secs(60)).await;
        assert!(take_carried() < 60 * RATE * 2 / 5);
        f.data.clear_rules();
    };
    tokio::join!(write_many(&v), watch);
}

#[tokio::test(start_paused = true)]
async fn a_stuck_copyset_on_a_live_connection_is_left_for_its_new_leader() {
    let f = Fixture::new().await;
    let v = f.open().await;
    f.data.script(Opcode::Write, 1, Reaction::Wait(Default::default()));
    let hang = ATTEMPT_TIMEOUT * 5;
    let elect = async {
        sleep(hang).await;
        f.data.move_leaders();
    };
    let (took, ()) = tokio::join!(time_of(write(&v, 0, pattern(1, 4096))), elect);
    assert!((hang..=hang + RETRY_BACKOFF_MAX).contains(&took), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_write_keeps_the_connection_and_its_place() {
    let (f, v) = on_thin_link().await;
    let cancelled = Box::pin(v.write(0, pattern(1, 1 << 20)));
    timeout(Duration::from_millis(50), cancelled).await.expect_err("it takes longer");
    write(&v, 0, pattern(2, 4096)).await;
    sleep(Duration::from_secs(10)).await;
    assert!(read(&v, 0, 4096).await == pattern(2, 4096));
    assert!(!f.data.log().iter().any(|seen| matches!(seen, Observed::Hello { generation: 2, .. })));
}

#[tokio::test(start_paused = true)]
async fn a_long_reply_of_the_mds_may_take_longer_than_any_timeout() {
    let (f, _v) = on_thin_link().await;
    f.mds.inner().status.cluster = vec![0; 5 << 20].into();
    within(f.cluster.mds().cluster_status()).await.expect("it arrives");
    assert_eq!(take_carried() / MIB, 5);
}

#[tokio::test(start_paused = true)]
async fn probes_do_not_take_deep_buffers_for_a_broken_link() {
    crate::simulate();
    shape(RATE, Duration::ZERO);
    let listener = crate::listen().await;
    let addr = listener.local_addr().expect("an address").to_string();
    tokio::spawn(async move {
        while let Ok(accepted) = net::accept(&listener).await {
            let stream = Network::default().admit(accepted).await.expect("a plain connection");
            tokio::spawn(async { Network::default().serve_relay(stream, |_| false).await });
        }
    });
    let network = Network::default().with_probes(tokio::runtime::Handle::current());
    network.monitor(&[addr].into());
    for round_trip in [0, 500, 1500, 0, 1500] {
        shape(RATE, Duration::from_millis(round_trip));
        for _ in 0..100 {
            sleep(Duration::from_millis(500)).await;
            assert_eq!(network.broken_links(), [], "at {round_trip} ms");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_stream_from_the_mds_survives_deep_buffers() {
    let (f, _v) = on_thin_link().await;
    for round_trip in [1000, 1800, 2500, 3500] {
        shape(RATE, Duration::from_millis(round_trip));
        sleep(Duration::from_secs(40)).await;
        within(f.cluster.mds().cluster_status()).await.expect("an answer");
        assert_eq!(f.mds.inner().subscriptions, 1, "at {round_trip} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn a_silent_connection_to_the_mds_is_replaced() {
    let (f, _v) = on_thin_link().await;
    // Whatever is sent meanwhile blocks its connection permanently.
    shape(RATE, Duration::from_secs(3600));
    sleep(Duration::from_millis(1500)).await;
    shape(RATE, Duration::ZERO);
    sleep(Duration::from_millis(3500)).await;
    assert_eq!(f.mds.inner().subscriptions, 2);
}

#[tokio::test(start_paused = true)]
async fn the_usual_election_is_noticed_at_once() {
    let f = Fixture::new().await;
    let v = f.open().await;
    f.data.script(Opcode::Write, 1, Reaction::Wait(Default::default()));
    let elect = async {
        sleep(Duration::from_millis(1620)).await;
        f.data.move_leaders();
    };
    let (took, ()) = tokio::join!(time_of(write(&v, 0, pattern(1, 4096))), elect);
    assert!(took <= Duration::from_millis(1750), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_young_request_follows_an_older_one_to_the_new_leader() {
    let f = Fixture::new().await;
    let v = f.open().await;
    f.data.script(Opcode::Write, 2, Reaction::Wait(Default::default()));
    let young = async {
        sleep(ATTEMPT_TIMEOUT * 2 / 3).await;
        write(&v, 4096, pattern(2, 4096)).await;
    };
    let elect = async {
        sleep(ATTEMPT_TIMEOUT * 5 / 6).await;
        f.data.move_leaders();
    };
    let (took, ..) = tokio::join!(time_of(young), write(&v, 0, pattern(1, 4096)), elect);
    assert!(took <= ATTEMPT_TIMEOUT + RETRY_BACKOFF_MAX, "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_report_tells_a_queue_that_moves_from_a_stall() {
    let (f, v) = on_thin_link().await;
    let is_moving = async || {
        sleep(Duration::from_secs(20)).await;
        f.mds.inner().waiting[0].is_moving
    };
    assert!(tokio::join!(write_many(&v), is_moving()).1);

    f.data.script(Opcode::Write, 1, Reaction::Wait(Default::default()));
    let quick_reads = async {
        loop {
            read(&v, MIB, 4096).await;
        }
    };
    tokio::select! {
        () = write(&v, 0, pattern(2, 4096)) => panic!("it hangs"),
        () = quick_reads => {}
        is_moving = is_moving() => assert!(!is_moving),
    }
}
