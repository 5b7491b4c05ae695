//! Many groups in each process: shared connections and flushes, little work when idle.

use crate::harness::{RaftHarness, Setup, advance, numbered};
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

const GROUPS: u64 = 32;

#[test]
fn groups_share_connections_and_flushes() {
    crate::harness::logs();
    let cluster = RaftHarness::start(Setup { groups: (1..=GROUPS).collect(), ..Setup::default() });
    let leaders: Vec<u32> = (1..=GROUPS).map(|group| cluster.leader(group)).collect();
    let connections = cluster.net.connections.load(Ordering::Relaxed);
    assert!(
        connections <= 2 * 6,
        "at most two lanes per ordered pair of processes, not {connections}"
    );
    let before: u64 = cluster.nodes.values().map(|n| n.wal.stats().flushes).sum();
    let expected = numbered(0..50);
    for (group, leader) in (1..).zip(leaders) {
        expected
            .iter()
            .for_each(|command| drop(cluster.node(leader).submit(group, command.clone())));
    }
    for group in 1..=GROUPS {
        cluster.converged(group, &expected);
    }
    let flushes: u64 = cluster.nodes.values().map(|n| n.wal.stats().flushes).sum::<u64>() - before;
    let entries = GROUPS * 50 * 3;
    assert!(flushes * 5 < entries, "flushes are shared: {flushes} for {entries}");
}

#[test]
fn idle_groups_share_one_frame_per_peer_and_heartbeat() {
    let cluster = RaftHarness::start(Setup { groups: (1..=GROUPS).collect(), ..Setup::default() });
    let leaders: BTreeSet<u32> = (1..=GROUPS).map(|group| cluster.leader(group)).collect();
    let heartbeat = cluster.setup.tuning.heartbeat;
    // Followers first learn of the last commit.
    advance(heartbeat * 5);
    let before = cluster.net.frames.load(Ordering::Relaxed);
    advance(heartbeat * 25);
    let frames = cluster.net.frames.load(Ordering::Relaxed) - before;
    assert_eq!(frames, 25 * 2 * leaders.len() as u64);
}

#[test]
fn a_group_that_is_closed_while_it_opens_ends_up_closed() {
    use crate::harness::machine::{Machine, Parts, Watched};
    let cluster = RaftHarness::start(Setup::default());
    let node = cluster.node(1);
    let watched = std::sync::Arc::new(Watched::default());
    let raft = node.raft.clone();
    let parts = std::sync::Arc::new(Parts(watched.clone()));
    let machine = Machine {
        watched,
        file: cluster.dirs[0].path().join("second"),
        disk: Default::default(),
        bypass: None,
    };
    let is_open = node.run(async move {
        let opening = raft.open_group(2, crate::harness::replica(2, 1), machine, parts);
        let (opened, ()) = tokio::join!(biased; opening, raft.close_group(2));
        opened.expect("it opens first");
        raft.group(2).is_some()
    });
    assert!(!is_open);
}
