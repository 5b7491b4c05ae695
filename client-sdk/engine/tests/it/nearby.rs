//! Which replica serves a read. Chunkserver 2 leads the first chunk; 1 and 3 share a zone.

use crate::chunkserver::{Bottleneck, Reaction};
use crate::{Fixture, pattern, read, run_until_idle, time_of, write};
use bytes::Bytes;
use futures_util::future::join_all;
use ogee_client::{BlockDevice, OpenMode, Volume};
use ogee_common::clock;
use ogee_proto::data::{Opcode, Status};
use ogee_test_network::{shape, take_carried};
use std::time::Duration;

const SMALL: u32 = 512;
const LARGE: u32 = 64 << 10;

fn delay(millis: u64) -> Reaction {
    Reaction::Delay(Duration::from_millis(millis))
}

/// A written volume, whose client shares its host with these chunkservers.
async fn beside(local: &[u32]) -> (Fixture, Volume) {
    let f = Fixture::new().await;
    for id in local {
        f.data.make_local(*id).await;
    }
    let v = f.open().await;
    write(&v, 0, pattern(1, LARGE as usize)).await;
    assert!(is_local(&v, 0, SMALL).await);
    (f, v)
}

async fn is_local(v: &Volume, offset: u64, len: u32) -> bool {
    run_until_idle().await;
    let before = v.stats().local_read_bytes;
    read(v, offset, len).await;
    v.stats().local_read_bytes > before
}

/// Reads for so many seconds. Returns the percentage of the reads that asked a follower.
async fn follower_percent(f: &Fixture, v: &Volume, seconds: u64) -> usize {
    let before = f.data.arrived(Opcode::FollowerRead);
    let began = clock::now();
    let mut reads = 0;
    while began.elapsed().as_secs() < seconds {
        assert_eq!(read(v, 0, SMALL).await, pattern(1, 512));
        reads += 1;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    100 * (f.data.arrived(Opcode::FollowerRead) - before) / reads
}

#[tokio::test(start_paused = true)]
async fn the_leader_is_asked_once_in_each_term() {
    let (f, v) = beside(&[1]).await;
    follower_percent(&f, &v, 1).await;
    assert_eq!((f.data.arrived(Opcode::ReadIndex), f.data.arrived(Opcode::Read)), (1, 0));
    f.data.state().copysets.values_mut().for_each(|copyset| copyset.term += 1);
    follower_percent(&f, &v, 1).await;
    assert_eq!((f.data.arrived(Opcode::ReadIndex), f.data.arrived(Opcode::Read)), (2, 1));
}

#[tokio::test(start_paused = true)]
async fn among_equally_near_replicas_the_leader_serves_everything() {
    let (f, v) = beside(&[1, 2, 3]).await;
    f.data.script(Opcode::Read, usize::MAX, delay(100));
    assert_eq!((follower_percent(&f, &v, 1).await, f.data.arrived(Opcode::ReadIndex)), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn the_zone_is_that_of_the_configuration_and_comes_after_the_host() {
    let f = Fixture::with(|config| config.zone = Some("zone-1".into())).await;
    let v = f.open().await;
    write(&v, 0, pattern(1, 512)).await;
    assert_eq!(follower_percent(&f, &v, 1).await, 100);
    assert_eq!(v.stats().zone_read_bytes, v.stats().read.bytes);
    f.data.make_local(3).await;
    tokio::time::sleep(ogee_client::limits::REPLICAS_INTERVAL).await;
    assert!(is_local(&v, 0, SMALL).await);
}

#[tokio::test(start_paused = true)]
async fn reads_from_the_zone_cross_a_thin_link_once() {
    shape(64 << 10, Duration::from_millis(20));
    let f = Fixture::with(|config| config.zone = Some("zone-1".into())).await;
    let v = f.open().await;
    write(&v, 0, pattern(1, 1 << 20)).await;
    take_carried();
    join_all((0..4).map(|_| read(&v, 0, 1 << 20))).await;
    assert_eq!((v.stats().follower_misses, take_carried() >> 20), (0, 4));
    assert!(v.stats().zone_read_bytes > 0);
}

#[tokio::test(start_paused = true)]
async fn a_write_counts_if_its_answer_is_lost_and_its_retries_are_refused() {
    let (f, v) = beside(&[1]).await;
    let applied = f.data.state().applied;
    f.data.state().followers_applied = Some(applied);
    // After the second answer, the first attempt no longer counts as unsettled.
    let stale = Reaction::Reply(Status::StaleSeq, Bytes::copy_from_slice(&99u64.to_le_bytes()));
    f.data.script(Opcode::Write, 1, Reaction::CloseAfter);
    f.data.script(Opcode::Write, 1, stale);
    f.data.script(Opcode::OpenLayer, 1, Reaction::Reply(Status::BadRequest, Bytes::new()));
    v.write(0, pattern(2, 512)).await.expect_err("it is refused");
    assert!(!is_local(&v, 0, SMALL).await);
}

#[tokio::test(start_paused = true)]
async fn a_lagging_follower_serves_only_what_no_handle_has_changed() {
    let (f, v) = beside(&[1]).await;
    let applied = f.data.state().applied;
    f.data.state().followers_applied = Some(applied);
    write(&v.for_thread(), 0, pattern(2, 512)).await;
    v.discard(8192, 4096).await.expect("discard");
    assert!(!is_local(&v, 0, SMALL).await && !is_local(&v, 8192, SMALL).await);
    assert!(is_local(&v, 512, SMALL).await);
    // This write lands, but the client never learns its index.
    f.data.script(Opcode::Write, 1, delay(5));
    let abandoned = v.write(512, pattern(3, 512));
    assert!(tokio::time::timeout(Duration::from_millis(2), abandoned).await.is_err());
    tokio::time::sleep(Duration::from_millis(10)).await;
    assert!(!is_local(&v, 512, SMALL).await);
}

#[tokio::test(start_paused = true)]
async fn beside_a_write_in_flight_a_small_read_asks_the_leader_and_a_large_one_waits() {
    let (f, v) = beside(&[1]).await;
    f.data.script(Opcode::Write, usize::MAX, delay(30));
    f.data.script(Opcode::FollowerRead, usize::MAX, delay(10));
    // The write begins before the reads, or while the follower has them.
    for after in [0, 5] {
        let writing = async {
            tokio::time::sleep(Duration::from_millis(after)).await;
            write(&v, 0, pattern(2, 512)).await;
        };
        let (small, large, ()) =
            tokio::join!(is_local(&v, 0, SMALL), is_local(&v, 0, LARGE), writing);
        assert!(!small && large, "{after} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn a_live_reader_takes_nothing_from_a_follower_that_is_behind_or_ahead() {
    let (f, v) = beside(&[1]).await;
    let reader = f.open_as("vol", OpenMode::ReadOnly).await;
    assert!(is_local(&reader, 0, LARGE).await && !is_local(&reader, 0, SMALL).await);
    write(&v, 0, pattern(2, 512)).await;
    let applied = f.data.state().applied;
    for index in [applied - 1, applied + 1, applied] {
        f.data.state().followers_applied = Some(index);
        assert_eq!(is_local(&reader, 0, LARGE).await, index == applied);
    }
}

#[tokio::test(start_paused = true)]
async fn followers_in_trouble_are_avoided_until_they_are_well() {
    let refusal = |status| Reaction::Reply(status, Bytes::new());
    let troubles = [
        delay(30),
        delay(5000),
        Reaction::Damage,
        refusal(Status::Corrupt),
        refusal(Status::NotReady),
    ];
    for (number, trouble) in troubles.into_iter().enumerate() {
        let (f, v) = beside(&[1]).await;
        f.data.script(Opcode::FollowerRead, usize::MAX, trouble);
        // The pauses grow to their full length.
        follower_percent(&f, &v, 17).await;
        assert!(follower_percent(&f, &v, 10).await <= 5, "trouble {number}");
        f.data.clear_rules();
        tokio::time::sleep(Duration::from_secs(10)).await;
        assert!(is_local(&v, 0, SMALL).await, "trouble {number}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_follower_is_kept_if_the_leader_is_no_faster() {
    let (f, v) = beside(&[1]).await;
    f.data.script(Opcode::FollowerRead, usize::MAX, delay(30));
    f.data.script(Opcode::Read, usize::MAX, delay(20));
    follower_percent(&f, &v, 20).await;
    assert!(v.stats().local_read_bytes > v.stats().read.bytes * 95 / 100);
}

#[tokio::test(start_paused = true)]
async fn a_read_waits_its_turn_while_the_follower_serves_others() {
    let (f, v) = beside(&[1]).await;
    (1..=4).for_each(|turn| f.data.script(Opcode::FollowerRead, 1, delay(900 * turn)));
    join_all((0..4).map(|_| read(&v, 0, SMALL))).await;
    assert_eq!(v.stats().follower_misses, 0);
}

#[tokio::test(start_paused = true)]
async fn a_slow_leader_on_this_host_is_avoided_until_it_is_well() {
    let (f, v) = beside(&[2]).await;
    assert_eq!(follower_percent(&f, &v, 1).await, 0);
    f.data.script(Opcode::Read, usize::MAX, delay(30));
    follower_percent(&f, &v, 10).await;
    assert!(follower_percent(&f, &v, 10).await >= 90);
    f.data.clear_rules();
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(follower_percent(&f, &v, 1).await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_deep_queue_leaves_this_host_only_if_its_disk_is_slow() {
    // In reads per second, of 64 KiB each. The leader manages 200.
    for (rate, local_percent) in [(250, 95..=100), (25, 0..=15)] {
        let (f, v) = beside(&[1]).await;
        let queue = |rate: u32| Reaction::Queue(Bottleneck::new(LARGE * rate / 1000));
        f.data.script(Opcode::FollowerRead, usize::MAX, queue(rate));
        f.data.script(Opcode::Read, usize::MAX, queue(200));
        let began = clock::now();
        let reader = || async {
            while began.elapsed().as_secs() < 8 {
                // Zeros are cheap to serve.
                v.read(LARGE.into(), LARGE).await.expect("the read succeeds");
            }
        };
        join_all((0..32).map(|_| reader())).await;
        let percent = 100 * v.stats().local_read_bytes / v.stats().read.bytes;
        assert!(local_percent.contains(&percent), "{percent} % at {rate} reads a second");
    }
}

#[tokio::test(start_paused = true)]
async fn a_hung_chunkserver_delays_reads_only_once() {
    let (f, v) = beside(&[1]).await;
    let listener = f.data.hang(1).await;
    let mut delayed = 0;
    for _ in 0..30 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let took = time_of(async { drop(read(&v, 0, SMALL).await) }).await;
        delayed += u32::from(!took.is_zero());
    }
    assert_eq!(delayed, 1);
    f.data.serve(1, listener);
    follower_percent(&f, &v, 5).await;
    assert!(is_local(&v, 0, SMALL).await);
}
