//! A busy leader commits entries itself, in log positions that it has reserved.

use crate::cluster::{Cluster, Setup, numbered, propose_all, replica, wait};
use bytes::Bytes;
use ogee_raft::{GroupStatus, RaftTuning};
use std::sync::atomic::Ordering;

/// Proposes until the leader has certainly had spare vacancies, then some more. Returns all
/// commands. A checkpoint closes the vacancies, which shows as a gap between two commands.
pub(crate) fn get_busy(cluster: &Cluster, leader: u32) -> Vec<Bytes> {
    let node = cluster.node(leader);
    let mut commands = vec![];
    let mut burst = || {
        let first = u32::try_from(commands.len()).expect("few");
        commands.extend(numbered(first..first + 40));
        let index = |command: &Bytes| node.propose(1, command, None).expect("applied").pos.index;
        commands[first as usize..].iter().map(index).max().expect("some")
    };
    wait("spare vacancies", || {
        let last = burst();
        node.checkpoint(1).expect("checkpoint");
        node.group(1).applied_index() > last
    });
    burst();
    commands
}

#[test]
fn unused_vacancies_become_blank_entries_on_all_replicas() {
    let cluster = Cluster::start(Setup::default());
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
    let mut cluster = Cluster::start(Setup::default());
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
fn a_busy_leader_that_hung_takes_a_snapshot_over_its_vacancies() {
    let tuning = RaftTuning { tail_entries: 0, ..RaftTuning::default() };
    let cluster = Cluster::start(Setup { tuning, ..Setup::default() });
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
