//! A busy leader commits entries itself, in reserved log slots. The fast path can be switched off.

use crate::harness::{
    ELECTION_MESSAGES, RaftHarness, STEP, Setup, advance, numbered, propose_all, replica, wait,
};
use bytes::Bytes;
use ogee_raft::{FastPath, GroupStatus, RaftError, RaftTuning};
use std::sync::atomic::Ordering;

/// Proposes until the leader has certainly had spare slots, then some more. Returns all
/// commands. A checkpoint closes the slots, which shows as a gap between two commands.
pub(crate) fn get_busy(cluster: &RaftHarness, leader: u32) -> Vec<Bytes> {
    let node = cluster.node(leader);
    let mut commands = vec![];
    let mut burst = || {
        let first = u32::try_from(commands.len()).expect("few");
        commands.extend(numbered(first..first + 40));
        let index = |command: &Bytes| node.propose(1, command, None).expect("applied").pos.index;
        commands[first as usize..].iter().map(index).max().expect("some")
    };
    wait("spare slots", || {
        let last = burst();
        node.checkpoint(1).expect("checkpoint");
        node.group(1).applied_index() > last
    });
    burst();
    commands
}

#[test]
fn unused_slots_become_blank_entries_on_all_replicas() {
    let cluster = RaftHarness::start(Setup::default());
    let leader = cluster.leader(1);
    cluster.converged(1, &get_busy(&cluster, leader));
    let group = cluster.node(leader).group(1);
    wait("the same position everywhere", || {
        cluster.nodes.values().all(|node| {
            node.group(1).applied_index() == group.applied_index()
                && group.behind(replica(1, node.process)) == Some(0)
        })
    });
}

#[test]
fn what_a_busy_leader_acknowledged_survives_the_death_of_all() {
    let mut cluster = RaftHarness::start(Setup::default());
    let leader = cluster.leader(1);
    let commands = get_busy(&cluster, leader);
    cluster.kill(leader);
    cluster.all().into_iter().for_each(|process| cluster.kill(process));
    cluster.all().into_iter().filter(|p| *p != leader).for_each(|process| cluster.boot(process));
    cluster.converged(1, &commands);
    cluster.boot(leader);
    cluster.converged(1, &commands);
}

#[test]
fn a_busy_leader_that_hung_takes_a_snapshot_over_its_slots() {
    let tuning = RaftTuning { tail_entries: 0, ..RaftTuning::default() };
    let cluster = RaftHarness::start(Setup { tuning, ..Setup::default() });
    let old = cluster.leader(1);
    let mut commands = get_busy(&cluster, old);
    let hang = cluster.node(old).hang();
    let others: Vec<u32> = cluster.all().into_iter().filter(|p| *p != old).collect();
    let new = cluster.node(cluster.leader_among(1, &others));
    commands.push(Bytes::from_static(b"of the new term"));
    propose_all(&cluster, new.process, &commands[commands.len() - 1..]);
    wait("the purge", || {
        new.checkpoint(1).expect("checkpoint");
        new.group(1).purged_index() == new.group(1).applied_index()
    });
    drop(hang);
    cluster.converged(1, &commands);
    commands.push(Bytes::from_static(b"after the snapshot"));
    propose_all(&cluster, new.process, &commands[commands.len() - 1..]);
    cluster.converged(1, &commands);
    assert!(cluster.node(old).watched[&1].installs.load(Ordering::Relaxed) >= 1);
    assert_eq!(cluster.node(old).group(1).state().borrow().status, GroupStatus::Running);
}

fn with(fast_path: FastPath) -> RaftHarness {
    RaftHarness::start(Setup {
        tuning: RaftTuning { fast_path, ..RaftTuning::default() },
        ..Setup::default()
    })
}

#[test]
fn without_the_fast_path_no_slot_is_reserved_and_no_follower_lags() {
    let cluster = with(FastPath::OFF);
    let leader = cluster.node(cluster.leader(1));
    advance(ELECTION_MESSAGES);
    let first = leader.group(1).applied_index();
    for (count, command) in (1_u64..).zip(numbered(0..20)) {
        let done = leader.propose(1, &command, None).expect("applied");
        assert_eq!(done.reply[..], count.to_le_bytes());
        // One message carries the commit index.
        advance(STEP);
        assert!(cluster.nodes.values().all(|node| node.group(1).applied_index() == first + count));
    }
    leader.checkpoint(1).expect("checkpoint");
    assert_eq!(leader.group(1).applied_index(), first + 20, "there are no blank entries");
}

#[test]
fn each_combination_of_switches_survives_a_change_of_leader() {
    for bits in 0..8 {
        let cluster = with(FastPath {
            reserved_slots: bits & 1 != 0,
            deferred_appends: bits & 2 != 0,
            lazy_replication: bits & 4 != 0,
        });
        let old = cluster.node(cluster.leader(1));
        let term = old.read(1).expect("leads");
        propose_all(&cluster, old.process, &numbered(0..10));
        cluster.net.isolate(old.process, cluster.all());
        let lost = old.submit(1, Bytes::from_static(b"lost"));
        let others: Vec<u32> = cluster.all().into_iter().filter(|p| *p != old.process).collect();
        let new = cluster.leader_among(1, &others);
        assert!(matches!(
            cluster.node(new).propose(1, b"stale", Some(term)),
            Err(RaftError::NotLeader(_))
        ));
        propose_all(&cluster, new, &numbered(10..20));
        cluster.net.heal();
        cluster.converged(1, &numbered(0..20));
        assert_eq!(
            old.run(lost).expect("no panic"),
            Err(RaftError::Unknown),
            "switches {bits:03b}"
        );
    }
}
