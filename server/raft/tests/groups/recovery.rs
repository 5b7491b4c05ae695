//! Restarts from logs and checkpoints, snapshots for those that fell behind, failures of disk and
//! state machine.

use crate::harness::{RaftHarness, STEP, Setup, advance, numbered, propose_all, replica, wait};
use bytes::Bytes;
use ogee_disk::{DiskOp, Fault, FaultRule};
use ogee_raft::{GroupStatus, RaftError, RaftTuning, Restart};
use std::sync::atomic::Ordering;

fn short_tail() -> Setup {
    Setup { tuning: RaftTuning { tail_entries: 10, ..RaftTuning::default() }, ..Setup::default() }
}

#[test]
fn all_restart_from_log_and_checkpoint() {
    crate::harness::logs();
    let mut cluster = RaftHarness::start(short_tail());
    let expected = numbered(0..100);
    let leader = cluster.leader(1);
    propose_all(&cluster, leader, &expected[..60]);
    // Each is at another place: one with a late checkpoint, one with an early one, one with none.
    cluster.node(leader).checkpoint(1).expect("checkpoint");
    let others: Vec<u32> = cluster.all().into_iter().filter(|p| *p != leader).collect();
    wait("the follower to apply", || cluster.node(others[0]).commands(1).len() == 60);
    cluster.node(others[0]).checkpoint(1).expect("checkpoint");
    propose_all(&cluster, leader, &expected[60..90]);
    cluster.node(leader).checkpoint(1).expect("checkpoint");
    propose_all(&cluster, leader, &expected[90..]);
    cluster.converged(1, &expected);
    for round in 0..2 {
        cluster.all().into_iter().for_each(|p| cluster.kill(p));
        cluster.all().into_iter().for_each(|p| cluster.boot(p));
        let leader = cluster.leader(1);
        cluster.converged(1, &expected);
        assert!(cluster.node(leader).read(1).is_ok(), "round {round}");
        cluster.initialize();
    }
    let leader = cluster.leader(1);
    cluster.node(leader).propose(1, b"more", None).expect("and continues");
}

/// Process 1 misses the second half of `commands`. All processes are dead afterwards.
fn with_one_behind(commands: &[Bytes]) -> RaftHarness {
    let mut cluster = RaftHarness::start(short_tail());
    let (early, late) = commands.split_at(commands.len() / 2);
    propose_all(&cluster, cluster.leader(1), early);
    cluster.converged(1, early);
    advance(std::time::Duration::from_secs(1));
    cluster.kill(1);
    propose_all(&cluster, cluster.leader(1), late);
    cluster.kill(2);
    cluster.kill(3);
    cluster
}

#[test]
fn a_survivor_goes_on_alone_and_the_old_majority_cannot_overrule_it() {
    let mut cluster = with_one_behind(&numbered(0..40));
    let mut expected = numbered(0..20);
    for how in [Restart::Alone, Restart::Alone, Restart::Normal] {
        cluster.kill(1);
        cluster.setup.restart = Some((replica(1, 9), how));
        cluster.boot(1);
        propose_all(&cluster, cluster.leader(1), &numbered(50..51));
        expected.extend(numbered(50..51));
        cluster.converged(1, &expected);
        cluster.node(1).checkpoint(1).expect("checkpoint");
    }
    cluster.boot(2);
    cluster.boot(3);
    let old = cluster.leader_among(1, &[2, 3]);
    propose_all(&cluster, old, &numbered(60..70));
    advance(std::time::Duration::from_secs(5));
    assert!(cluster.node(1).read(1).expect("leads") > cluster.node(old).read(1).expect("leads"));
    assert_eq!(cluster.node(1).commands(1), expected);
}

#[test]
fn a_higher_term_on_a_shorter_log_loses_nothing() {
    let mut cluster = with_one_behind(&numbered(0..40));
    cluster.setup.restart = Some((replica(1, 1), Restart::HigherTerm));
    cluster.boot(1);
    cluster.boot(2);
    cluster.converged(1, &numbered(0..40));
    assert!(cluster.node(cluster.leader(1)).read(1).expect("leads").0 > 1 << 20);
}

#[test]
fn a_checkpoint_purges_all_but_the_tail() {
    let cluster = RaftHarness::start(short_tail());
    let leader = cluster.leader(1);
    propose_all(&cluster, leader, &numbered(0..100));
    let node = cluster.node(leader);
    node.checkpoint(1).expect("checkpoint");
    let applied = node.group(1).applied_index();
    wait("the purge", || node.group(1).purged_index() == applied - 10);
    node.checkpoint(1).expect("nothing new to save is no error");
    propose_all(&cluster, leader, &numbered(100..105));
    node.checkpoint(1).expect("checkpoint");
    wait("the purge", || node.group(1).purged_index() == node.group(1).applied_index() - 10);
}

#[test]
fn a_log_is_trimmed_up_to_the_checkpoint_and_from_its_old_end() {
    let wal =
        ogee_raft::WalOptions { segment_bytes: 256 << 10, ..ogee_raft::WalOptions::default() };
    let cluster = RaftHarness::start(Setup { processes: 1, wal, ..Setup::default() });
    let node = cluster.node(cluster.leader(1));
    let fill = || {
        (0..100).for_each(|_| drop(node.propose(1, &[7; 10 << 10], None).expect("acknowledged")))
    };
    let trim = |keep| {
        let raft = node.raft.clone();
        node.run(async move { raft.trim_log(keep).await })
    };
    fill();
    assert!(trim(u64::MAX).is_empty(), "all of it may stay");
    assert_eq!(trim(0), [1], "without a checkpoint nothing may go");
    assert_eq!(node.group(1).purged_index(), 0);
    node.checkpoint(1).expect("checkpoint");
    let checkpoint = node.group(1).applied_index();
    fill();
    wait("the checkpoint to be known", || trim(2 << 20).is_empty());
    assert_eq!(trim(0), [1], "what came since holds the rest");
    wait("the purge", || node.group(1).purged_index() == checkpoint);
    assert_eq!(node.commands(1).len(), 200);
}

/// A follower is down while the others purge what it lacks.
fn leave_behind(cluster: &mut RaftHarness) -> (u32, u32) {
    let leader = cluster.leader(1);
    let behind = cluster.all().into_iter().find(|p| *p != leader).expect("three");
    propose_all(cluster, leader, &numbered(0..10));
    wait("the follower to apply", || cluster.node(behind).commands(1).len() == 10);
    cluster.kill(behind);
    propose_all(cluster, leader, &numbered(10..200));
    for node in cluster.nodes.values() {
        wait("all to apply", || node.commands(1).len() == 200);
        node.checkpoint(1).expect("checkpoint");
        wait("the purge", || node.group(1).purged_index() > 100);
    }
    (leader, behind)
}

#[test]
fn before_an_install_a_replica_applies_its_committed_entries_and_drops_the_others() {
    let mut cluster = RaftHarness::start(short_tail());
    let old = cluster.leader(1);
    propose_all(&cluster, old, &numbered(0..10));
    cluster.converged(1, &numbered(0..10));
    advance(std::time::Duration::from_secs(1));
    let committed = cluster.node(old).group(1).log_end().expect("a log");
    cluster.net.isolate(old, cluster.all());
    let group = cluster.node(old).group(1);
    cluster.node(old).run(async move { drop(group.propose("lost".into(), None)) });
    advance(std::time::Duration::from_secs(1));
    cluster.kill(old);
    cluster.net.heal();
    let leader = cluster.leader(1);
    propose_all(&cluster, leader, &numbered(10..200));
    cluster.node(leader).checkpoint(1).expect("checkpoint");
    wait("the purge", || cluster.node(leader).group(1).purged_index() > 100);
    let sender = cluster.node(leader).watched[&1].clone();
    sender.snapshot_paused.send_replace(true);
    sender.slow.send_replace(true);

    cluster.boot(old);
    let node = cluster.node(old);
    assert!(node.commands(1).is_empty() && node.group(1).log_end() > Some(committed));
    let newest = sender.state().applied.pos.expect("a position");
    *node.watched[&1].term_ends.lock().expect("lock") = vec![committed, newest];
    sender.snapshot_paused.send_replace(false);
    wait("the install", || sender.fetches.load(Ordering::Relaxed) > 0);
    assert_eq!(node.commands(1), numbered(0..10));
    assert_eq!(node.watched[&1].checkpointed(), Some(committed.index));
    assert_eq!(node.group(1).log_end(), Some(committed));
    sender.slow.send_replace(false);
    cluster.converged(1, &numbered(0..200));
}

#[test]
fn a_manifest_may_be_longer_than_a_frame() {
    let mut cluster = RaftHarness::start(short_tail());
    let (leader, behind) = leave_behind(&mut cluster);
    cluster.node(leader).watched[&1].padding.store(20 << 20, Ordering::Relaxed);
    cluster.boot(behind);
    cluster.converged(1, &numbered(0..200));
    assert_eq!(cluster.node(behind).watched[&1].padding.load(Ordering::Relaxed), 20 << 20);
}

#[test]
fn a_follower_behind_the_log_fetches_a_snapshot() {
    let mut cluster = RaftHarness::start(short_tail());
    let (leader, behind) = leave_behind(&mut cluster);
    cluster.boot(behind);
    cluster.converged(1, &numbered(0..200));
    assert_eq!(cluster.node(behind).watched[&1].installs.load(Ordering::Relaxed), 1);
    assert_eq!(
        cluster.node(leader).watched[&1].fetches.load(Ordering::Relaxed),
        13,
        "200 commands in parts of 16"
    );
    propose_all(&cluster, leader, &numbered(200..220));
    cluster.converged(1, &numbered(0..220));
    // What was installed is where it starts from.
    cluster.kill(behind);
    cluster.boot(behind);
    cluster.converged(1, &numbered(0..220));
    cluster.node(behind).checkpoint(1).expect("and it makes checkpoints of its own");
}

#[test]
fn a_snapshot_that_cannot_be_fetched_is_tried_again() {
    let mut cluster = RaftHarness::start(short_tail());
    let (leader, behind) = leave_behind(&mut cluster);
    for node in cluster.nodes.values() {
        node.watched[&1].withhold.store(true, Ordering::Relaxed);
    }
    cluster.boot(behind);
    let frames = cluster.net.frames.load(Ordering::Relaxed);
    wait("some attempts", || cluster.net.frames.load(Ordering::Relaxed) > frames + 60);
    let node = cluster.node(behind);
    assert_eq!(node.watched[&1].installs.load(Ordering::Relaxed), 0);
    assert_eq!(
        node.group(1).state().borrow().status,
        GroupStatus::Running,
        "a failed fetch is no failure"
    );
    cluster.node(leader).propose(1, b"meanwhile", None).expect("the others continue");
    for node in cluster.nodes.values() {
        node.watched[&1].withhold.store(false, Ordering::Relaxed);
    }
    let expected = cluster.node(leader).commands(1);
    cluster.converged(1, &expected);
}

/// openraft gives up sending a snapshot when the leader steps down. The state machine must not
/// notice.
#[test]
fn a_leader_that_steps_down_finishes_the_snapshot_it_has_begun() {
    let mut cluster = RaftHarness::start(short_tail());
    let (leader, behind) = leave_behind(&mut cluster);
    let watched = cluster.node(leader).watched[&1].clone();
    watched.snapshot_paused.send_replace(true);
    cluster.boot(behind);
    wait("the snapshot to begin", || watched.waiting.load(Ordering::Relaxed));
    let successor =
        cluster.all().into_iter().find(|p| *p != leader && *p != behind).expect("three");
    let group = cluster.node(leader).group(1);
    cluster.node(leader).run(async move { group.transfer_leader(replica(1, successor)).await });
    wait("the lead to move", || cluster.node(successor).read(1).is_ok());
    wait("the old leader to follow", || {
        cluster.node(leader).group(1).leader().process == successor
    });
    // The old leader drops its replication tasks.
    advance(STEP);
    watched.snapshot_paused.send_replace(false);
    cluster.node(successor).propose(1, b"more", None).expect("acknowledged");
    let expected = cluster.node(successor).commands(1);
    cluster.converged(1, &expected);
}

/// A leader that answers no more while a follower installs its snapshot does not hold that follower
/// up once there is another leader.
#[test]
fn a_deposed_leader_is_not_asked_for_the_rest_of_its_snapshot() {
    let log = tempfile::NamedTempFile::new().expect("a file");
    let subscriber = tracing_subscriber::fmt().with_writer(log.reopen().expect("open"));
    let _logging =
        tracing::subscriber::set_default(subscriber.with_env_filter("controlpath=info").finish());
    let mut cluster = RaftHarness::start(short_tail());
    let (leader, behind) = leave_behind(&mut cluster);
    let successor =
        cluster.all().into_iter().find(|p| *p != leader && *p != behind).expect("three");
    let watched = cluster.node(leader).watched[&1].clone();
    watched.slow.send_replace(true);
    cluster.boot(behind);
    wait("the first fetch", || watched.fetches.load(Ordering::Relaxed) > 0);
    cluster
        .node(behind)
        .checkpoint(1)
        .expect("who installs makes no checkpoint, and keeps nobody waiting");
    let start = crate::harness::now();
    let group = cluster.node(leader).group(1);
    cluster.node(leader).run(async move { group.transfer_leader(replica(1, successor)).await });
    wait("the lead to move", || cluster.node(successor).group(1).is_leader());
    cluster.net.isolate(leader, [successor, behind]);
    // A new leader says `NoQuorum`, and proposes nothing, until its first entry is acknowledged.
    wait("the follower to make a majority", || {
        cluster.node(successor).propose(1, b"more", None).is_ok()
    });
    let took = start.elapsed();
    assert!(
        took < ogee_raft::limits::RAFT_FETCH_TIMEOUT * 3 / 4,
        "the fetch was waited for: {took:?}"
    );
    let log = std::fs::read_to_string(log).expect("text");
    let line = log.lines().find(|line| line.contains("sender no longer leads"));
    assert!(line.is_some_and(|line| line.contains("INFO")), "it is a normal event: {log}");
    cluster.net.heal();
    watched.slow.send_replace(false);
    let expected = cluster.node(successor).commands(1);
    cluster.converged(1, &expected);
}

/// This is why a failover can take much longer than an election.
#[test]
fn after_a_leader_hangs_commits_wait_until_the_last_follower_has_caught_up() {
    let mut cluster = RaftHarness::start(short_tail());
    let (leader, behind) = leave_behind(&mut cluster);
    let successor =
        cluster.all().into_iter().find(|p| *p != leader && *p != behind).expect("three");
    let watched = cluster.node(successor).watched[&1].clone();
    watched.slow.send_replace(true);
    let _hung = cluster.node(leader).hang();
    cluster.boot(behind);
    wait("the new leader's snapshot", || watched.fetches.load(Ordering::Relaxed) > 0);
    let node = cluster.node(successor);
    node.submit(1, Bytes::from_static(b"early"));
    crate::harness::advance(std::time::Duration::from_secs(3));
    assert_eq!(node.commands(1).len(), 200);
    watched.slow.send_replace(false);
    let start = crate::harness::now();
    wait("a commit", || node.propose(1, b"late", None).is_ok());
    assert!(start.elapsed() < cluster.setup.tuning.election_min, "{:?}", start.elapsed());
}

#[test]
fn a_new_replica_joins_by_snapshot_and_takes_over() {
    let mut cluster = RaftHarness::prepare(Setup { processes: 4, ..short_tail() });
    (1..=3).for_each(|p| cluster.boot(p));
    let members: ogee_raft::Members = (1..=3).map(|p| (replica(1, p), p)).collect();
    for node in cluster.nodes.values() {
        let group = node.group(1);
        let members = members.clone();
        node.run(async move { group.initialize(members).await }).expect("initialize");
    }
    let leader = cluster.leader(1);
    propose_all(&cluster, leader, &numbered(0..100));
    cluster.node(leader).checkpoint(1).expect("checkpoint");
    cluster.boot(4);
    let group = cluster.node(leader).group(1);
    cluster
        .node(leader)
        .run({
            let group = group.clone();
            async move { group.add_learner(replica(1, 4), 4).await }
        })
        .expect("a learner is added");
    wait("the learner to catch up", || cluster.node(4).commands(1).len() == 100);
    assert_eq!(group.learners().len(), 1);
    let gone = (1..=3).find(|p| *p != leader).expect("three");
    let voters: std::collections::BTreeSet<_> =
        (1..=4).filter(|p| *p != gone).map(|p| replica(1, p)).collect();
    let expected_voters = voters.clone();
    cluster
        .node(leader)
        .run(async move { group.change_voters(voters).await })
        .expect("the membership changes");
    let now: std::collections::BTreeSet<_> =
        cluster.node(leader).group(1).members().into_keys().collect();
    assert_eq!(now, expected_voters);
    // The new one counts: with it and without the third there is a majority.
    cluster.kill(gone);
    let third = (1..=3).find(|p| *p != leader && *p != gone).expect("three");
    cluster.kill(third);
    cluster.node(leader).propose(1, b"with the new one", None).expect("two of three");
}

#[test]
fn a_state_machine_that_fails_stops_its_replica_only() {
    let cluster = RaftHarness::start(Setup { groups: vec![1, 2], ..Setup::default() });
    let leader = cluster.leader(1);
    let victim = cluster.all().into_iter().find(|p| *p != leader).expect("three");
    cluster.node(victim).watched[&1].broken.store(true, Ordering::Relaxed);
    cluster.node(leader).propose(1, b"x", None).expect("two of three");
    let node = cluster.node(victim);
    wait("the replica to stop", || {
        matches!(node.group(1).state().borrow().status, GroupStatus::Failed(_))
    });
    let chain = match &node.group(1).state().borrow().status {
        GroupStatus::Failed(failure) => format!("{failure:?}"),
        other => panic!("{other:?}"),
    };
    assert!(chain.contains("told to break"), "the reason is kept: {chain}");
    assert_eq!(node.propose(1, b"y", None), Err(RaftError::Stopped));
    assert_eq!(node.read(1), Err(RaftError::Stopped));
    assert_eq!(node.checkpoint(1), Err(RaftError::Stopped));
    let other = cluster.leader(2);
    cluster.node(other).propose(2, b"z", None).expect("the other group continues");
    wait("the other group to apply here too", || node.commands(2).len() == 1);
}

fn lead_by(cluster: &RaftHarness, group: u64, wanted: u32) {
    let leader = cluster.leader(group);
    if leader != wanted {
        let from = cluster.node(leader).group(group);
        cluster.node(leader).run(async move { from.transfer_leader(replica(group, wanted)).await });
        wait("the lead to move", || cluster.node(wanted).read(group).is_ok());
    }
}

/// Its disk has no room for another segment. Purges, which give room, must not wait behind entries
/// that want it.
#[test]
fn a_follower_with_a_full_disk_goes_on_with_the_segments_it_has() {
    let wal =
        ogee_raft::WalOptions { segment_bytes: 256 << 10, ..ogee_raft::WalOptions::default() };
    let mut cluster = RaftHarness::prepare(Setup { wal, ..short_tail() });
    cluster.faulty = 2;
    cluster.all().into_iter().for_each(|p| cluster.boot(p));
    cluster.initialize();
    lead_by(&cluster, 1, 1);
    let full = cluster.node(2);
    let propose = |n: usize| {
        (0..n).for_each(|_| {
            drop(cluster.node(1).propose(1, &[7; 10 << 10], None).expect("acknowledged"))
        })
    };
    propose(100);
    wait("the follower to have it", || full.commands(1).len() == 100);
    cluster.faults.add(FaultRule {
        op: DiskOp::Create,
        path_contains: "creating".into(),
        skip: 0,
        times: u64::MAX,
        fault: Fault::Errno(28),
    });
    // One at a time: the log would refuse a batch while a single entry still fits.
    let is_full = || full.wal.admit(10 << 10).is_err();
    for sent in 101..=200 {
        propose(1);
        wait("the follower to have it or be full", || full.commands(1).len() == sent || is_full());
    }
    assert!(is_full());
    let held = full.commands(1).len();
    assert!((100..200).contains(&held), "{held} of 200 entries in a log that cannot grow");
    wait("the follower to continue", || {
        full.checkpoint(1).expect("checkpoint");
        let raft = full.raft.clone();
        full.run(async move { raft.trim_log(0).await });
        full.commands(1).len() == 200 && full.wal.pressure().queued_bytes == 0
    });
    assert!(cluster.faults.fired() > 0);
}

#[test]
fn a_poisoned_log_stops_the_replicas_of_its_process() {
    let mut cluster = RaftHarness::prepare(Setup { groups: vec![1, 2], ..Setup::default() });
    cluster.faulty = 2;
    cluster.all().into_iter().for_each(|p| cluster.boot(p));
    cluster.initialize();
    for group in [1, 2] {
        // The idle group is led where the log will fail, the other one elsewhere.
        lead_by(&cluster, group, if group == 1 { 1 } else { 2 });
    }
    let errno = Fault::Errno(5);
    for op in [DiskOp::Write, DiskOp::Sync] {
        let path_contains = "wal".into();
        cluster.faults.add(FaultRule { op, path_contains, skip: 0, times: u64::MAX, fault: errno });
    }
    // Only one group writes; the other one must not continue with a log that is out.
    let leader = cluster.leader_among(1, &[1, 3]);
    cluster.node(leader).propose(1, b"x", None).expect("two of three");
    for group in [1, 2] {
        let stopped = cluster.node(2).group(group);
        wait("the replica to stop", || {
            matches!(stopped.state().borrow().status, GroupStatus::Failed(_))
        });
        wait("reads to be refused", || cluster.node(2).read(group) == Err(RaftError::Stopped));
    }
}

#[test]
fn a_group_is_open_once_and_can_be_closed() {
    use crate::harness::machine::{Machine, Parts, Watched};
    let cluster = RaftHarness::start(Setup::default());
    cluster.leader(1);
    let node = cluster.node(1);
    let watched = std::sync::Arc::new(Watched::default());
    let file = cluster.dirs[0].path().join("again");
    let raft = node.raft.clone();
    let parts = std::sync::Arc::new(Parts(watched.clone()));
    let opened = node.run(async move {
        raft.open_group(
            1,
            replica(1, 1),
            Machine { watched, file, disk: Default::default(), bypass: None },
            parts,
        )
        .await
    });
    assert!(matches!(opened, Err(ogee_raft::OpenError::AlreadyOpen(1))));
    let raft = node.raft.clone();
    node.run(async move { raft.close_group(1).await });
    wait("the status", || node.group(1).state().borrow().status == GroupStatus::Shutdown);
    assert!(node.raft.group(1).is_none());
}

/// What a crash leaves behind after a snapshot was installed and before openraft heard of it: a
/// checkpoint ahead of the log.
fn plant_checkpoint(cluster: &RaftHarness, from: u32, to: u32) {
    let file = |process: u32| cluster.dirs[process as usize - 1].path().join("checkpoint-1");
    std::fs::copy(file(from), file(to)).expect("copy the checkpoint");
}

#[test]
fn a_checkpoint_beyond_the_end_of_the_log_is_where_a_replica_starts() {
    let mut cluster = RaftHarness::start(short_tail());
    let (leader, behind) = leave_behind(&mut cluster);
    plant_checkpoint(&cluster, leader, behind);
    cluster.boot(behind);
    cluster.converged(1, &numbered(0..200));
    assert_eq!(
        cluster.node(behind).watched[&1].installs.load(Ordering::Relaxed),
        0,
        "the log of the others suffices"
    );
    propose_all(&cluster, leader, &numbered(200..210));
    cluster.converged(1, &numbered(0..210));
}

#[test]
fn entries_that_a_checkpoint_contradicts_are_dropped() {
    let mut cluster = RaftHarness::start(Setup::default());
    let old = cluster.leader(1);
    let others: Vec<u32> = cluster.all().into_iter().filter(|p| *p != old).collect();
    propose_all(&cluster, old, &numbered(0..10));
    cluster.converged(1, &numbered(0..10));
    // The old leader writes entries that nobody else gets.
    cluster.net.isolate(old, others.clone());
    let written = cluster.node(old).wal.stats().entries;
    (0..60).for_each(|i| drop(cluster.node(old).submit(1, Bytes::from(format!("lost {i}")))));
    wait("them to be on its disk", || cluster.node(old).wal.stats().entries >= written + 60);
    cluster.kill(old);
    cluster.net.heal();
    let new = cluster.leader(1);
    propose_all(&cluster, new, &numbered(10..50));
    cluster.node(new).checkpoint(1).expect("checkpoint");
    plant_checkpoint(&cluster, new, old);
    cluster.boot(old);
    cluster.converged(1, &numbered(0..50));
    propose_all(&cluster, new, &numbered(50..60));
    cluster.converged(1, &numbered(0..60));
    cluster.kill(old);
    cluster.boot(old);
    cluster.converged(1, &numbered(0..60));
}

#[test]
fn a_log_that_begins_after_its_checkpoint_is_refused() {
    use crate::harness::machine::{Machine, Parts, Watched};
    let mut cluster = RaftHarness::start(short_tail());
    let leader = cluster.leader(1);
    propose_all(&cluster, leader, &numbered(0..100));
    let node = cluster.node(leader);
    node.checkpoint(1).expect("checkpoint");
    wait("the purge", || node.group(1).purged_index() > 50);
    let raft = node.raft.clone();
    node.run(async move { raft.close_group(1).await });
    // A state machine that has lost its checkpoint must not start from nothing.
    let watched = std::sync::Arc::new(Watched::default());
    let file = cluster.dirs[0].path().join("lost");
    let raft = node.raft.clone();
    let parts = std::sync::Arc::new(Parts(watched.clone()));
    let id = replica(1, leader);
    let opened = node.run(async move {
        raft.open_group(
            1,
            id,
            Machine { watched, file, disk: Default::default(), bypass: None },
            parts,
        )
        .await
    });
    let error = opened.expect_err("the log and the checkpoint do not belong together");
    let source = std::error::Error::source(&error).expect("it says why").to_string();
    assert!(source.contains("the log begins after index"), "{source}");
    cluster.kill(leader);
}

fn copy_folder(from: &std::path::Path, to: &std::path::Path) {
    std::fs::create_dir_all(to).expect("a folder");
    for entry in std::fs::read_dir(from).expect("a folder") {
        let (path, name) = entry.map(|e| (e.path(), e.file_name())).expect("an entry");
        if path.is_dir() {
            copy_folder(&path, &to.join(name));
        } else {
            std::fs::copy(&path, to.join(name)).expect("copied");
        }
    }
}

#[test]
fn a_leader_names_a_follower_that_came_back_with_an_older_log() {
    let mut cluster = RaftHarness::start(Setup::default());
    let leader = cluster.leader(1);
    let follower = cluster.all().into_iter().find(|p| *p != leader).expect("three");
    propose_all(&cluster, leader, &numbered(0..10));
    wait("the follower to apply", || cluster.node(follower).commands(1).len() == 10);
    let copied = cluster.node(follower).wal.durable_batches();
    cluster.kill(follower);
    let folder = cluster.dirs[follower as usize - 1].path().to_owned();
    let copy = tempfile::tempdir().expect("a folder");
    copy_folder(&folder, copy.path());
    cluster.boot(follower);
    propose_all(&cluster, leader, &numbered(10..40));
    wait("the follower to apply", || cluster.node(follower).commands(1).len() == 40);
    // The copy begins with the smaller number again, which continues from there at once. Entries
    // that the two others hold are applied here before they are on the disk.
    wait("the log to tell that it is newer", || {
        copied < cluster.node(follower).wal.durable_batches()
    });
    assert_eq!(cluster.node(leader).group(1).reverted_logs(), []);

    cluster.kill(follower);
    std::fs::remove_dir_all(&folder).expect("removed");
    copy_folder(copy.path(), &folder);
    cluster.boot(follower);
    wait("the leader to notice", || {
        cluster.node(leader).group(1).reverted_logs() == [replica(1, follower)]
    });
    cluster.node(leader).propose(1, b"more", None).expect("the others continue");
}

/// One replica has applied 40 commands; the two others are restored from copies with ten, write
/// `more` others and are then joined by it.
fn restored_majority(more: u32) {
    let mut cluster = RaftHarness::start(Setup::default());
    let leader = cluster.leader(1);
    let others: Vec<u32> = cluster.all().into_iter().filter(|p| *p != leader).collect();
    propose_all(&cluster, leader, &numbered(0..10));
    cluster.converged(1, &numbered(0..10));
    others.iter().for_each(|p| cluster.kill(*p));
    let folder =
        |cluster: &RaftHarness, process: u32| cluster.dirs[process as usize - 1].path().to_owned();
    let copies = tempfile::tempdir().expect("a folder");
    for p in &others {
        copy_folder(&folder(&cluster, *p), &copies.path().join(p.to_string()));
    }
    others.iter().for_each(|p| cluster.boot(*p));
    let leader = cluster.leader(1);
    propose_all(&cluster, leader, &numbered(10..40));
    cluster.converged(1, &numbered(0..40));
    // Most members are restored from yesterday's copy, and continue without the third.
    let third = cluster.all().into_iter().find(|p| !others.contains(p)).expect("three");
    cluster.node(third).checkpoint(1).expect("checkpoint");
    // It may apply blank entries after the checkpoint, but starts again from there.
    let applied = cluster.node(third).watched[&1].checkpointed().expect("a checkpoint");
    cluster.all().into_iter().for_each(|p| cluster.kill(p));
    for p in &others {
        std::fs::remove_dir_all(folder(&cluster, *p)).expect("removed");
        copy_folder(&copies.path().join(p.to_string()), &folder(&cluster, *p));
        cluster.boot(*p);
    }
    let leader = cluster.leader(1);
    let other_way: Vec<_> = numbered(0..10).into_iter().chain(numbered(100..100 + more)).collect();
    propose_all(&cluster, leader, &other_way[10..]);
    cluster.boot(third);
    let state = cluster.node(third).group(1).state();
    wait("the third to stop", || matches!(state.borrow().status, GroupStatus::Failed(_)));
    assert_eq!(cluster.node(third).group(1).log_divergence().map(|cut| cut.applied), Some(applied));
    assert_eq!(cluster.node(third).commands(1), numbered(0..40), "it does not mix the two");
    cluster.kill(third);
    cluster.converged(1, &other_way);
}

#[test]
fn a_replica_that_knows_more_than_restored_ones_stops_before_anybody_writes() {
    restored_majority(0);
}

#[test]
fn a_replica_whose_applied_entries_are_rolled_back_stops() {
    restored_majority(10);
}

#[test]
fn a_replica_that_finds_a_longer_log_of_restored_ones_does_not_append_it_to_its_own() {
    restored_majority(50);
}
