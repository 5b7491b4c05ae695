//! Commands whose data bypasses the log, which keeps a reference.

use crate::harness::{RaftHarness, Setup, advance, now, propose_all, wait};
use bytes::Bytes;
use ogee_raft::{RaftTuning, WalOptions};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Logs that keep no payload in memory, so that every read of an entry goes to the disk.
fn uncached() -> Setup {
    let wal = WalOptions { segment_bytes: 8 << 20, cache_bytes: 0, ..WalOptions::default() };
    Setup {
        has_bypass: true,
        wal,
        tuning: RaftTuning { tail_entries: 1000, ..RaftTuning::default() },
        ..Setup::default()
    }
}

/// Large commands with small ones among them.
fn commands(range: std::ops::Range<u8>) -> Vec<Bytes> {
    range.map(|i| Bytes::from(vec![i; if i % 3 == 0 { 10 } else { 100_000 }])).collect()
}

#[test]
fn a_command_damaged_in_the_leader_reaches_no_follower_and_the_leader_hears_of_it() {
    let mut cluster = RaftHarness::start(uncached());
    let old = cluster.leader(1);
    propose_all(&cluster, old, &commands(0..3));
    cluster.node(old).submit(1, Bytes::from_static(b"damaged"));
    wait("the refusal", || cluster.node(old).watched[&1].refused.load(Ordering::Relaxed) > 0);
    cluster.kill(old);
    propose_all(&cluster, cluster.leader(1), &commands(3..6));
    cluster.converged(1, &commands(0..6));
}

#[test]
fn bypassed_commands_are_applied_after_restarts_and_sent_to_those_that_lack_them() {
    let mut cluster = RaftHarness::start(uncached());
    let leader = cluster.leader(1);
    propose_all(&cluster, leader, &commands(0..21));
    cluster.converged(1, &commands(0..21));
    for node in cluster.nodes.values() {
        assert!(
            node.watched[&1].bypassed.load(Ordering::Relaxed) >= 10,
            "most large commands bypass the log everywhere"
        );
        assert!(node.wal.stats().bypassed_bytes > 900_000, "and are not in the log");
        assert!(node.wal.stats().bytes < 900_000, "{:?}", node.wal.stats());
        // A follower may apply entries before they are on its disk.
        wait("all entries to be flushed", || {
            node.wal.stats().entries > node.group(1).applied_index()
        });
    }
    cluster.all().into_iter().for_each(|p| cluster.kill(p));
    cluster.all().into_iter().for_each(|p| cluster.boot(p));
    let leader = cluster.leader(1);
    // A small one: the leader may have to read a large one back for a slow follower.
    propose_all(&cluster, leader, &commands(21..22));
    cluster.converged(1, &commands(0..22));
    let read_back = |cluster: &RaftHarness| {
        cluster
            .nodes
            .values()
            .map(|node| node.watched[&1].read_back.load(Ordering::Relaxed))
            .sum::<u64>()
    };
    assert_eq!(read_back(&cluster), 0, "the new leader read back what the others have");
    let behind = cluster.all().into_iter().find(|p| *p != leader).expect("three");
    cluster.kill(behind);
    propose_all(&cluster, leader, &commands(22..40));
    cluster.boot(behind);
    cluster.converged(1, &commands(0..40));
    assert!(read_back(&cluster) > 0);
    assert_eq!(
        cluster.node(behind).watched[&1].installs.load(Ordering::Relaxed),
        0,
        "whole commands were sent"
    );
}

/// Deletes the bypassed data of every entry so far, as later writes would.
fn write_over(cluster: &RaftHarness, processes: &[u32]) {
    for process in processes {
        for file in std::fs::read_dir(cluster.dirs[*process as usize - 1].path().join("bypass-1"))
            .expect("a folder")
        {
            std::fs::remove_file(file.expect("a file").path()).expect("gone");
        }
    }
}

/// What the owner of a process does now and then.
fn trim(cluster: &RaftHarness) {
    for node in cluster.nodes.values() {
        let raft = node.raft.clone();
        for group in node.run(async move { raft.trim_log(u64::MAX).await }) {
            node.checkpoint(group).expect("checkpoint");
        }
    }
    advance(Duration::from_millis(20));
}

/// A new leader does not know what the others have. It asks.
#[test]
fn a_new_leader_sends_nobody_a_snapshot_who_has_the_entries_whose_data_are_gone() {
    let mut cluster = RaftHarness::start(uncached());
    let leader = cluster.leader(1);
    propose_all(&cluster, leader, &commands(0..30));
    cluster.converged(1, &commands(0..30));
    cluster.nodes.values().for_each(|node| node.checkpoint(1).expect("checkpoint"));
    propose_all(&cluster, leader, &[Bytes::from_static(b"behind the checkpoints")]);
    write_over(&cluster, &cluster.all());
    cluster.all().into_iter().for_each(|p| cluster.kill(p));
    cluster.all().into_iter().for_each(|p| cluster.boot(p));
    let leader = cluster.leader(1);
    propose_all(&cluster, leader, &commands(30..35));
    let mut expected = commands(0..30);
    expected.push(Bytes::from_static(b"behind the checkpoints"));
    expected.extend(commands(30..35));
    cluster.converged(1, &expected);
    assert!(
        cluster.nodes.values().all(|node| node.watched[&1].installs.load(Ordering::Relaxed) == 0)
    );
}

#[test]
fn a_follower_that_lacks_an_entry_whose_data_are_gone_gets_a_snapshot() {
    let mut cluster = RaftHarness::start(uncached());
    let leader = cluster.leader(1);
    let behind = cluster.all().into_iter().find(|p| *p != leader).expect("three");
    propose_all(&cluster, leader, &commands(0..5));
    cluster.converged(1, &commands(0..5));
    cluster.kill(behind);
    propose_all(&cluster, leader, &commands(5..30));
    cluster.converged(1, &commands(0..30));
    write_over(&cluster, &cluster.nodes.keys().copied().collect::<Vec<_>>());
    cluster.boot(behind);
    wait("the follower to catch up", || {
        trim(&cluster);
        cluster.node(behind).commands(1) == commands(0..30)
    });
    assert!(
        cluster.node(behind).watched[&1].installs.load(Ordering::Relaxed) > 0,
        "the log could not help"
    );
    propose_all(&cluster, cluster.leader(1), &commands(30..35));
    cluster.converged(1, &commands(0..35));
}

/// Otherwise a follower that comes back under load would go from snapshot to snapshot.
#[test]
fn what_was_written_while_a_follower_installs_a_snapshot_needs_no_other_one() {
    let mut cluster = RaftHarness::start(uncached());
    let leader = cluster.leader(1);
    let behind = cluster.all().into_iter().find(|p| *p != leader).expect("three");
    cluster.kill(behind);
    let others: Vec<u32> = cluster.nodes.keys().copied().collect();
    propose_all(&cluster, leader, &commands(0..30));
    cluster.converged(1, &commands(0..30));
    write_over(&cluster, &others);
    let watched = cluster.node(leader).watched[&1].clone();
    watched.slow.send_replace(true);
    cluster.boot(behind);
    wait("the first fetch", || {
        trim(&cluster);
        watched.fetches.load(Ordering::Relaxed) > 0
    });
    propose_all(&cluster, leader, &commands(30..50));
    wait("both to apply", || {
        others.iter().all(|p| cluster.node(*p).commands(1) == commands(0..50))
    });
    write_over(&cluster, &others);
    watched.slow.send_replace(false);
    cluster.converged(1, &commands(0..50));
    assert_eq!(cluster.node(behind).watched[&1].installs.load(Ordering::Relaxed), 1);
}

/// Entries that wait for their data hold up their group, in order, and no other.
#[test]
fn a_group_with_a_slow_bypass_write_delays_no_other() {
    let cluster = RaftHarness::start(Setup { groups: vec![1, 2], ..uncached() });
    let slow = cluster.leader(1);
    let other = cluster.leader(2);
    let hold_up = |on| {
        for node in cluster.nodes.values() {
            node.watched[&1].bypass_paused.send_replace(on);
        }
    };
    hold_up(true);
    cluster.node(slow).submit(1, commands(1..2)[0].clone());
    cluster.node(slow).submit(1, Bytes::from_static(b"small"));
    let start = now();
    for i in 0..20u8 {
        cluster.node(other).propose(2, &[i], None).expect("not held up");
    }
    assert!(
        cluster.nodes.values().all(|node| node.commands(1).is_empty()),
        "nothing is durable anywhere after {:?}",
        start.elapsed()
    );
    hold_up(false);
    cluster.converged(1, &[commands(1..2)[0].clone(), Bytes::from_static(b"small")]);
}
