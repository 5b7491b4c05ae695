//! Slow links and disks cause no election, and nothing is sent twice.

use crate::harness::{RaftHarness, Setup, advance, numbered, propose_all, wait};
use bytes::Bytes;
use ogee_disk::{DiskOp, Fault, FaultRule};
use ogee_raft::RaftTuning;
use ogee_test_network::{shape, take_carried};
use std::sync::atomic::Ordering;
use std::time::Duration;

const MIB: u64 = 1 << 20;
/// 2 Mbit/s.
const RATE: u64 = MIB / 4;

fn large(count: u8) -> Vec<Bytes> {
    (0..count).map(|n| Bytes::from(vec![n; 1 << 20])).collect()
}

fn short_tail() -> Setup {
    Setup { tuning: RaftTuning { tail_entries: 2, ..RaftTuning::default() }, ..Setup::default() }
}

/// Proposes all commands at once. Their leader must serve reads until they are applied.
fn commit_in_one_term(cluster: &RaftHarness, leader: u32, commands: &[Bytes]) {
    let leader = cluster.node(leader);
    let term = leader.read(1).expect("it leads");
    let goal = leader.commands(1).len() + commands.len();
    commands.iter().for_each(|command| drop(leader.submit(1, command.clone())));
    wait("the commands", || {
        advance(Duration::from_millis(100));
        assert_eq!(leader.read(1), Ok(term));
        leader.commands(1).len() == goal
    });
}

#[test]
fn entries_cross_a_thin_link_once() {
    shape(RATE, Duration::ZERO);
    let cluster = RaftHarness::start(Setup::default());
    commit_in_one_term(&cluster, cluster.leader(1), &large(2));
    cluster.converged(1, &large(2));
    assert_eq!(take_carried() / MIB, 2 * 2);
}

#[test]
fn a_new_leader_sends_only_what_a_follower_lacks() {
    shape(1000 * MIB, Duration::ZERO);
    let mut cluster = RaftHarness::start(Setup::default());
    let old = cluster.leader(1);
    let behind = old % 3 + 1;
    let commands = large(4);
    propose_all(&cluster, old, &commands[..3]);
    cluster.converged(1, &commands[..3]);
    cluster.kill(behind);
    propose_all(&cluster, old, &commands[3..]);
    cluster.kill(old);
    take_carried();
    cluster.boot(behind);
    cluster.converged(1, &commands);
    assert_eq!(take_carried() / MIB, 1);
}

#[test]
fn a_leader_stays_while_buffers_fill() {
    shape(RATE, Duration::ZERO);
    let cluster = RaftHarness::start(Setup::default());
    let leader = cluster.leader(1);
    let term = cluster.node(leader).read(1);
    for round_trip in [200, 400, 600, 900, 1200, 1500] {
        shape(RATE, Duration::from_millis(round_trip));
        advance(Duration::from_secs(1));
        commit_in_one_term(&cluster, leader, &numbered(0..1));
    }
    assert_eq!(cluster.node(leader).read(1), term);
    // Status and moves depend on these.
    let group = cluster.node(leader).group(1);
    let follower = crate::harness::replica(1, leader % 3 + 1);
    assert!(cluster.node(leader).run(async move { group.has_quorum() && group.hears(follower) }));
}

#[test]
fn a_leader_stays_on_a_host_that_is_short_of_cpu() {
    let cluster = RaftHarness::start(Setup::default());
    let leader = cluster.node(cluster.leader(1));
    let term = leader.read(1);
    for round in 0..12 {
        let pause = leader.hang();
        advance(Duration::from_millis(if round == 0 { 120 } else { 500 }));
        drop(pause);
        advance(Duration::from_millis(250 + 50 * round));
    }
    assert_eq!(leader.read(1), term);
}

#[test]
fn a_leader_that_can_send_only_heartbeats_is_replaced() {
    let cluster = RaftHarness::start(Setup::default());
    let old = cluster.leader(1);
    advance(Duration::from_secs(1));
    cluster.net.firewalled.store(old, Ordering::Relaxed);
    drop(cluster.node(old).submit(1, Bytes::from_static(b"never arrives")));
    advance(Duration::from_secs(5));
    assert_ne!(cluster.leader(1), old);
}

#[test]
fn a_leader_is_elected_behind_full_buffers() {
    shape(RATE, Duration::ZERO);
    let mut cluster = RaftHarness::start(Setup::default());
    let old = cluster.leader(1);
    shape(RATE, Duration::from_millis(650));
    cluster.kill(old);
    commit_in_one_term(&cluster, cluster.leader(1), &numbered(0..1));
}

#[test]
fn a_fetch_may_be_on_its_way_for_long() {
    shape(1000 * MIB, Duration::ZERO);
    let mut cluster = RaftHarness::start(short_tail());
    let leader = cluster.leader(1);
    let behind = leader % 3 + 1;
    cluster.kill(behind);
    let commands = [large(2), numbered(0..10)].concat();
    propose_all(&cluster, leader, &commands);
    cluster.node(leader).checkpoint(1).expect("a checkpoint");
    wait("the purge", || cluster.node(leader).group(1).purged_index() > 0);
    shape(RATE, Duration::ZERO);
    cluster.boot(behind);
    // One for an install, and behind it one as for a repair.
    let fetches = || cluster.node(leader).watched[&1].fetches.load(Ordering::Relaxed);
    wait("the install", || fetches() > 0);
    let source = cluster.node(behind).raft.source(1, crate::harness::replica(1, leader), leader);
    let fetch =
        async move { ogee_raft::api::SnapshotSource::fetch(&source, vec![0; 8].into()).await };
    cluster.node(behind).run(fetch).expect("no timeout");
    cluster.converged(1, &commands);
    assert_eq!(fetches(), 2);
}

#[test]
fn a_slow_disk_with_a_long_queue_does_not_count_as_hung() {
    let cluster = RaftHarness::start(Setup { has_bypass: true, ..Setup::default() });
    let leader = cluster.leader(1);
    cluster.node(leader).watched[&1].bypass_ms_each.store(120, Ordering::Relaxed);
    let term = cluster.node(leader).read(1);
    commit_in_one_term(&cluster, leader, &large(24));
    advance(Duration::from_secs(4));
    assert_eq!(cluster.node(leader).read(1), term);
}

#[test]
fn a_follower_that_never_answers_does_not_keep_the_log_from_being_purged() {
    let mut cluster = RaftHarness::prepare(short_tail());
    cluster.faulty = 3;
    (1..=2).for_each(|process| cluster.boot(process));
    cluster.initialize();
    let leader = cluster.leader(1);
    cluster.boot(3);
    propose_all(&cluster, leader, &numbered(0..1));
    cluster.converged(1, &numbered(0..1));
    let fault = Fault::Delay(Duration::from_secs(60));
    let path_contains = "segment-".into();
    cluster.faults.add(FaultRule { op: DiskOp::Sync, path_contains, skip: 0, times: 1, fault });
    propose_all(&cluster, leader, &numbered(1..30));
    cluster.node(leader).checkpoint(1).expect("a checkpoint");
    advance(Duration::from_secs(5));
    assert!(cluster.node(leader).group(1).purged_index() > 20);
}
