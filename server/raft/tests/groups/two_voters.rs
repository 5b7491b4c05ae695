//! One of two voters continues alone, in a term that the test grants.

use crate::harness::{RaftHarness, STEP, Setup, advance, numbered, propose_all, replica, wait};
use ogee_common::id::Term;
use ogee_disk::{DiskOp, Fault, FaultRule};
use ogee_raft::MembershipError;
use std::time::Duration;

const GRANTED: Term = Term(1024);

fn pair() -> Setup {
    Setup { processes: 2, ..Setup::default() }
}

fn fail_over(cluster: &RaftHarness, process: u32) -> Result<(), MembershipError> {
    let group = cluster.node(process).group(1);
    cluster.node(process).run(async move { group.fail_over(GRANTED).await })
}

#[test]
fn either_voter_goes_on_with_all_entries_and_takes_the_other_back() {
    for leader_dies in [false, true] {
        let mut cluster = RaftHarness::start(pair());
        let leader = cluster.leader(1);
        propose_all(&cluster, leader, &numbered(0..5));
        let dead = if leader_dies { leader } else { 3 - leader };
        let sole = 3 - dead;
        cluster.kill(dead);
        let group = cluster.node(sole).group(1);
        wait("a stall", || group.stalled() > Duration::from_secs(2));
        for _ in 0..2 {
            fail_over(&cluster, sole).expect("it may be repeated");
        }
        propose_all(&cluster, cluster.leader_among(1, &[sole]), &numbered(5..9));
        assert_eq!(group.stalled(), Duration::ZERO);

        let paces_writers = || group.wait_for_learner(group.log_end().expect("a log"), 0).is_some();
        assert!(!paces_writers());
        cluster.boot(dead);
        cluster.converged(1, &numbered(0..9));
        wait("the learner to set the pace", paces_writers);
        let both = [1, 2].map(|process| replica(1, process)).into();
        cluster.node(sole).run(async move { group.change_voters(both).await }).expect("both vote");
        assert!(matches!(fail_over(&cluster, sole), Err(MembershipError::Refused)), "a late order");
        assert_eq!(cluster.node(sole).group(1).members().len(), 2);
    }
}

#[test]
fn the_old_leader_loses_its_lease_before_the_sole_voter_leads() {
    for restarts in [false, true] {
        let mut cluster = RaftHarness::start(pair());
        let old = cluster.leader(1);
        let sole = 3 - old;
        advance(Duration::from_secs(1));
        cluster.net.isolate(old, [sole]);
        fail_over(&cluster, sole).expect("granted");
        if restarts {
            cluster.kill(sole);
            cluster.boot(sole);
        }
        assert!(cluster.node(old).read(1).is_ok(), "its lease still runs");
        while cluster.node(old).read(1).is_ok() {
            assert!(!cluster.node(sole).group(1).is_leader());
            advance(STEP);
        }
        cluster.leader_among(1, &[sole]);
    }
}

#[test]
fn one_of_three_voters_refuses_and_its_group_goes_on() {
    let cluster = RaftHarness::start(Setup::default());
    let leader = cluster.leader(1);
    assert!(matches!(fail_over(&cluster, leader), Err(MembershipError::Refused)));
    advance(Duration::from_secs(5));
    propose_all(&cluster, cluster.leader(1), &numbered(0..2));
    cluster.converged(1, &numbered(0..2));
}

#[test]
fn only_the_partner_of_a_hung_disk_asks_to_go_on() {
    for leader in [1, 2] {
        let mut cluster = RaftHarness::prepare(pair());
        cluster.faulty = 1;
        cluster.all().into_iter().for_each(|process| cluster.boot(process));
        cluster.initialize();
        let first = cluster.node(cluster.leader(1));
        advance(Duration::from_secs(1));
        let group = first.group(1);
        first.run(async move { group.transfer_leader(replica(1, leader)).await });
        cluster.leader_among(1, &[leader]);
        let path_contains = "segment-".into();
        let fault = Fault::Delay(Duration::from_secs(10));
        cluster.faults.add(FaultRule { op: DiskOp::Sync, path_contains, skip: 0, times: 1, fault });
        cluster.node(leader).submit(1, "waits".into());
        advance(Duration::from_secs(8));
        let [hung, partner] = [1, 2].map(|process| cluster.node(process).group(1).stalled());
        assert!(hung.is_zero() && partner > Duration::from_secs(4), "{hung:?} {partner:?}");
    }
}

/// Plain Raft would allow this change in one step. A failover needs the joint membership.
#[test]
fn a_leader_cannot_drop_its_partner_unnoticed() {
    let cluster = RaftHarness::start(pair());
    let old = cluster.leader(1);
    let sole = 3 - old;
    propose_all(&cluster, old, &numbered(0..5));
    cluster.net.isolate(old, [sole]);
    let node = cluster.node(old);
    let group = node.group(1);
    let change = async move { group.change_voters([replica(1, old)].into()).await };
    node.run(async move { drop(tokio::spawn(change)) });
    let write = node.submit(1, "alone".into());
    advance(Duration::from_secs(5));
    fail_over(&cluster, sole).expect("granted");
    propose_all(&cluster, cluster.leader_among(1, &[sole]), &numbered(5..9));
    assert_eq!(cluster.node(sole).commands(1), numbered(0..9));
    let is_acknowledged = write.is_finished() && node.run(write).expect("no panic").is_ok();
    assert!(!is_acknowledged, "the sole replica lacks an acknowledged write");
}
