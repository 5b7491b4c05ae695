//! A disk hangs while its process runs.

use crate::harness::{RaftHarness, Setup, advance, now, replica, wait};
use bytes::Bytes;
use ogee_disk::{DiskOp, Fault, FaultRule};
use ogee_raft::RaftError;
use std::time::Duration;

const HANG: Duration = Duration::from_secs(10);
const VICTIM: u32 = 1;

/// A group whose leader's disk follows the fault plan.
fn led_by_victim() -> RaftHarness {
    let mut cluster = RaftHarness::prepare(Setup { has_bypass: true, ..Setup::default() });
    cluster.faulty = VICTIM;
    cluster.all().into_iter().for_each(|process| cluster.boot(process));
    cluster.initialize();
    let first = cluster.node(cluster.leader(1));
    advance(Duration::from_secs(1));
    let group = first.group(1);
    first.run(async move { group.transfer_leader(replica(1, VICTIM)).await });
    cluster.leader_among(1, &[VICTIM]);
    advance(Duration::from_secs(1));
    cluster
}

fn delay_flushes(cluster: &RaftHarness, times: u64, delay: Duration) {
    let path_contains = "segment-".into();
    let fault = Fault::Delay(delay);
    cluster.faults.add(FaultRule { op: DiskOp::Sync, path_contains, skip: 0, times, fault });
}

fn assert_is_replaced(cluster: &RaftHarness) {
    let start = now();
    let next = cluster.leader_among(1, &[2, 3]);
    cluster.node(next).propose(1, b"after", None).expect("two of three");
    assert!(start.elapsed() < Duration::from_millis(2500), "{:?}", start.elapsed());
    // Clients are sent away at once, although the old leader cannot store a vote.
    let old = cluster.node(VICTIM);
    for error in [old.read(1).err(), old.propose(1, b"refused", None).err()] {
        assert!(
            matches!(error, Some(RaftError::NotLeader(hint)) if hint.process != VICTIM),
            "{error:?}"
        );
    }
    assert!(start.elapsed() < HANG);
}

#[test]
fn a_leader_whose_log_hangs_hands_over_and_catches_up_later() {
    let cluster = led_by_victim();
    delay_flushes(&cluster, 1, HANG);
    cluster.node(VICTIM).submit(1, "before".into());
    assert_is_replaced(&cluster);
    cluster.converged(1, &["before".into(), "after".into()]);
}

#[test]
fn a_leader_whose_large_write_hangs_hands_over() {
    let cluster = led_by_victim();
    let paused = &cluster.node(VICTIM).watched[&1].bypass_paused;
    let large = Bytes::from(vec![7; 100_000]);
    paused.send_replace(true);
    cluster.node(VICTIM).submit(1, large.clone());
    assert_is_replaced(&cluster);
    paused.send_replace(false);
    cluster.converged(1, &[large, "after".into()]);
}

#[test]
fn a_leader_that_only_reads_notices_its_hung_disk() {
    let cluster = led_by_victim();
    delay_flushes(&cluster, 1, HANG);
    let group = cluster.node(VICTIM).group(1);
    let slow_read = async { tokio::time::sleep(Duration::from_secs(1)).await };
    cluster.node(VICTIM).run(async move { group.watch_disk_read(std::pin::pin!(slow_read)).await });
    assert_is_replaced(&cluster);
}

#[test]
fn a_leader_that_nobody_can_replace_keeps_serving_reads() {
    let mut cluster = led_by_victim();
    let term = cluster.node(VICTIM).read(1);
    cluster.kill(3);
    delay_flushes(&cluster, 1, HANG);
    let write = cluster.node(VICTIM).submit(1, "waits".into());
    advance(HANG / 2);
    assert_eq!(cluster.node(VICTIM).read(1), term);
    wait("the disk", || write.is_finished());
    cluster.converged(1, &["waits".into()]);
}

#[test]
fn a_disk_that_is_always_busy_does_not_count_as_hung() {
    let cluster = led_by_victim();
    let term = cluster.node(VICTIM).read(1);
    delay_flushes(&cluster, u64::MAX, Duration::from_millis(500));
    for _ in 0..50 {
        cluster.node(VICTIM).submit(1, "more".into());
        advance(Duration::from_millis(100));
    }
    assert_eq!(cluster.node(VICTIM).read(1), term);
}
