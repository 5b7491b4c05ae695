//! A leader learns from Raft's replies that a follower's disk is full.
//!
//! The writer here behaves like a chunkserver: it proposes new data unless the leader needs a full
//! follower, and it always proposes overwrites.

use crate::harness::machine::NEW_DATA;
use crate::harness::{RaftHarness, STEP, Setup, advance, replica, wait};
use bytes::Bytes;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

fn start(processes: u32) -> (RaftHarness, u32, Vec<u32>) {
    let cluster = RaftHarness::start(Setup { processes, ..Setup::default() });
    let leader = cluster.leader(1);
    advance(Duration::from_secs(1));
    let followers = cluster.all().into_iter().filter(|process| *process != leader).collect();
    (cluster, leader, followers)
}

fn has_stopped(cluster: &RaftHarness, leader: u32) -> bool {
    cluster.node(leader).needs_full_follower(1)
}

fn reserve_used(cluster: &RaftHarness, process: u32) -> usize {
    cluster.disks[&process].reserve_used.lock().expect("lock").len()
}

/// Offers new data every step, without waiting for commits. Returns how much the leader accepted.
fn add_data(cluster: &RaftHarness, leader: u32, time: Duration) -> usize {
    let mut accepted = 0;
    for _ in 0..time.as_millis() / STEP.as_millis() {
        if !has_stopped(cluster, leader) {
            cluster.node(leader).submit(1, Bytes::from_static(NEW_DATA));
            accepted += 1;
        }
        advance(STEP);
    }
    accepted
}

fn assert_overwrites_commit(cluster: &RaftHarness, leader: u32) {
    for _ in 0..10 {
        let overwrite = cluster.node(leader).submit(1, "overwrite".into());
        advance(Duration::from_millis(500));
        assert!(overwrite.is_finished(), "an overwrite waits behind new data");
        cluster.node(leader).run(overwrite).expect("no panic").expect("acknowledged");
    }
}

#[test]
fn a_leader_stops_new_data_for_a_full_follower_that_it_needs_until_there_is_room() {
    // The numbers of replicas, of dead followers and of full followers.
    for (processes, dead, full) in [(2, 0, 1), (3, 1, 1), (3, 0, 2)] {
        let (mut cluster, leader, followers) = start(processes);
        followers[full..][..dead].iter().for_each(|process| cluster.kill(*process));
        advance(Duration::from_secs(3));
        assert!(!has_stopped(&cluster, leader));

        let set_full = |is_full| {
            followers[..full].iter().for_each(|p| cluster.disks[p].is_full.store(is_full, Relaxed));
        };
        set_full(true);
        let accepted = add_data(&cluster, leader, Duration::from_secs(5));
        assert!((1..10).contains(&accepted), "it stops within a round trip: {accepted}");
        assert_overwrites_commit(&cluster, leader);
        assert_eq!(reserve_used(&cluster, followers[0]), accepted);

        // The group is idle, so only a heartbeat can bring the news.
        advance(Duration::from_secs(3));
        assert!(has_stopped(&cluster, leader));
        set_full(false);
        advance(Duration::from_millis(500));
        assert!(!has_stopped(&cluster, leader));
    }
}

#[test]
fn a_full_follower_keeps_its_reserve_while_another_follower_stands_in() {
    for is_cut_off in [true, false] {
        let (cluster, leader, followers) = start(3);
        let (full, other) = (followers[0], followers[1]);
        cluster.disks[&full].is_full.store(true, Relaxed);
        for _ in 0..100 {
            assert!(!has_stopped(&cluster, leader));
            cluster.node(leader).propose(1, NEW_DATA, None).expect("acknowledged");
            advance(Duration::from_millis(50));
        }
        assert_eq!(reserve_used(&cluster, full), 0);

        // The other follower either falls silent, or answers heartbeats but stores nothing.
        if is_cut_off {
            cluster.net.isolate(other, [leader, full]);
        } else {
            cluster.disks[&other].refuses_all.store(true, Relaxed);
        }
        let waiting = cluster.node(leader).submit(1, "overwrite".into());
        wait("the full follower to stand in", || waiting.is_finished());
        assert!(has_stopped(&cluster, leader));
        assert_overwrites_commit(&cluster, leader);

        cluster.net.heal();
        cluster.disks[&other].refuses_all.store(false, Relaxed);
        wait("the other follower to stand in again", || !has_stopped(&cluster, leader));
    }
}

#[test]
fn a_full_follower_that_is_behind_keeps_its_reserve_when_a_current_one_fills_up() {
    let (cluster, leader, followers) = start(3);
    cluster.disks[&followers[0]].is_full.store(true, Relaxed);
    add_data(&cluster, leader, Duration::from_secs(3));
    cluster.disks[&followers[1]].is_full.store(true, Relaxed);
    add_data(&cluster, leader, Duration::from_secs(3));
    assert_overwrites_commit(&cluster, leader);
    assert!(has_stopped(&cluster, leader) && reserve_used(&cluster, followers[1]) > 0);
    assert_eq!(reserve_used(&cluster, followers[0]), 0);
}

/// Lets 5 s pass, in which `leader` must not accept new data whenever it leads. A full replica that
/// is elected hands over, as it would on the order of the MDS.
fn assert_never_accepts(cluster: &RaftHarness, leader: u32, full: u32) {
    for step in 0..5000 {
        assert!(!cluster.node(leader).group(1).is_leader() || has_stopped(cluster, leader));
        if let Some(node) = cluster.nodes.get(&full).filter(|_| step % 500 == 0) {
            let group = node.group(1);
            node.run(async move { group.transfer_leader(replica(1, leader)).await });
        }
        advance(STEP);
    }
}

#[test]
fn neither_a_restart_nor_a_new_leader_lets_more_data_in() {
    for processes in [2, 3] {
        let (mut cluster, mut leader, followers) = start(processes);
        let full = followers[0];
        cluster.disks[&full].is_full.store(true, Relaxed);
        advance(Duration::from_secs(1));
        if let Some(&successor) = followers.get(1) {
            cluster.kill(std::mem::replace(&mut leader, successor));
        }
        assert_never_accepts(&cluster, leader, full);
        assert_overwrites_commit(&cluster, leader);

        cluster.kill(full);
        assert_never_accepts(&cluster, leader, full);
        cluster.boot(full);
        assert_never_accepts(&cluster, leader, full);
        assert_overwrites_commit(&cluster, leader);

        cluster.kill(leader);
        cluster.boot(leader);
        assert_never_accepts(&cluster, leader, full);
        assert_overwrites_commit(&cluster, leader);
    }
}
