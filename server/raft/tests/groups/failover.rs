//! Loss of processes: what was acknowledged survives, and how long nobody leads.

use crate::harness::{ELECTION_MESSAGES, RaftHarness, STEP, Setup, advance, now, numbered, wait};
use bytes::Bytes;
use ogee_raft::limits::RAFT_RECONNECT_MAX;
use ogee_raft::{MembershipError, RaftError, RaftTuning};
use ogee_test_support::wait::WATCHDOG;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Proposes to whoever leads until it is acknowledged, and says how long that took.
fn propose_until_committed(cluster: &RaftHarness, group: u64, command: &[u8]) -> Duration {
    let start = now();
    loop {
        assert!(start.elapsed() < WATCHDOG, "nobody takes the command");
        for node in cluster.nodes.values() {
            if node.group(group).is_leader() && node.propose(group, command, None).is_ok() {
                return start.elapsed();
            }
        }
        advance(Duration::from_millis(1));
    }
}

/// After a closed connection, followers wait for the lease. The second then waits one step more,
/// with a quarter of jitter, and for its tick. It wins if the first lacks entries.
fn failover_bound(tuning: &RaftTuning) -> Duration {
    tuning.election_max + tuning.election_step * 5 / 4 + tuning.tick + ELECTION_MESSAGES
}

fn assert_holds(cluster: &RaftHarness, acknowledged: &[Bytes]) {
    wait("all to hold what was acknowledged", || {
        cluster.nodes.values().all(|n| {
            let held = n.commands(1);
            acknowledged.iter().all(|c| held.contains(c))
        })
    });
    let first = cluster.nodes.values().next().expect("a node").commands(1);
    cluster.converged(1, &first);
}

#[test]
fn a_killed_leader_is_replaced_soon_and_nothing_acknowledged_is_lost() {
    crate::harness::logs();
    let mut cluster = RaftHarness::start(Setup::default());
    let mut acknowledged = Vec::new();
    let mut stalls = Vec::new();
    for round in 0..5 {
        let leader = cluster.leader(1);
        for command in numbered(round * 10..round * 10 + 10) {
            cluster.node(leader).propose(1, &command, None).expect("acknowledged");
            acknowledged.push(command);
        }
        // Some are in flight when it dies: their fate is open, but it must be the same everywhere.
        for command in numbered(1000 + round * 10..1000 + round * 10 + 10) {
            cluster.node(leader).submit(1, command);
        }
        advance(STEP * (round % 2));
        cluster.kill(leader);
        let marker = Bytes::from(format!("after {round}"));
        stalls.push(propose_until_committed(&cluster, 1, &marker));
        acknowledged.push(marker);
        cluster.boot(leader);
        wait("the restarted one to follow", || cluster.node(leader).group(1).leader().process != 0);
    }
    assert_holds(&cluster, &acknowledged);
    let bound = failover_bound(&cluster.setup.tuning);
    assert!(stalls.iter().all(|stall| *stall <= bound), "{stalls:?} exceeds {bound:?}");
}

#[test]
fn a_hung_leader_is_replaced_and_finds_its_way_back() {
    let cluster = RaftHarness::start(Setup::default());
    let mut stalls = Vec::new();
    let mut acknowledged = Vec::new();
    for round in 0..3 {
        let leader = cluster.leader(1);
        let others: Vec<u32> = cluster.all().into_iter().filter(|p| *p != leader).collect();
        let resume = cluster.node(leader).hang();
        let start = now();
        let marker = Bytes::from(format!("hung {round}"));
        wait("another leader to take a command", || {
            let mut leaders =
                others.iter().map(|p| cluster.node(*p)).filter(|n| n.group(1).is_leader());
            leaders.any(|n| n.propose(1, &marker, None).is_ok())
        });
        stalls.push(start.elapsed());
        acknowledged.push(marker);
        drop(resume);
        wait("the old leader to step down", || !cluster.node(leader).group(1).is_leader());
    }
    cluster.converged(1, &acknowledged);
    // Followers deliver deferred entries on a tick after 50 ms. Then follow the lease, the election
    // timeout and another tick.
    let RaftTuning { election_max, tick, .. } = cluster.setup.tuning;
    let bound = Duration::from_millis(50) + (election_max + tick) * 2 + ELECTION_MESSAGES;
    assert!(stalls.iter().all(|s| *s <= bound), "{stalls:?}");
}

#[test]
fn the_death_of_a_follower_is_not_felt() {
    let mut cluster = RaftHarness::start(Setup::default());
    let leader = cluster.leader(1);
    let term = cluster.node(leader).read(1).expect("leads");
    let follower = cluster.all().into_iter().find(|p| *p != leader).expect("three");
    cluster.node(leader).propose(1, b"before", None).expect("three of three");
    cluster.kill(follower);
    let start = now();
    let mut longest = Duration::ZERO;
    while start.elapsed() < Duration::from_secs(3) {
        let one = now();
        cluster
            .node(leader)
            .propose(1, b"during", Some(term))
            .expect("two of three, in the same term");
        longest = longest.max(one.elapsed());
        advance(Duration::from_millis(50));
    }
    // If the other follower was lazy, the leader notices after 1 ms plus two usual commits. The third
    // commit time is that of the write itself.
    let commit = STEP * 2;
    assert!(longest <= STEP + commit * 3, "{longest:?}");
    let before = cluster.net.lookups.load(Ordering::Relaxed);
    advance(RAFT_RECONNECT_MAX * 4);
    // Both living processes also look up their two peers every 500 ms, to probe the links.
    let for_probes = 2 * 2 * 4;
    let attempts = (cluster.net.lookups.load(Ordering::Relaxed) - before - for_probes) / 2;
    assert!(
        (1..=2 * 8).contains(&attempts),
        "jitter at most halves the backoff of two lanes: {attempts}"
    );
    cluster.boot(follower);
    let expected = cluster.node(leader).commands(1);
    cluster.converged(1, &expected);
    assert_eq!(cluster.node(leader).read(1), Ok(term), "the return of a follower ends no term");
}

#[test]
fn without_a_majority_nothing_is_taken_and_it_resumes_by_itself() {
    let mut cluster = RaftHarness::start(Setup::default());
    let leader = cluster.leader(1);
    cluster.node(leader).propose(1, b"before", None).expect("acknowledged");
    let others: Vec<u32> = cluster.all().into_iter().filter(|p| *p != leader).collect();
    others.iter().for_each(|p| cluster.kill(*p));
    wait("the lease to end", || matches!(cluster.node(leader).read(1), Err(RaftError::NoQuorum)));
    wait("proposals to be refused", || {
        let group = cluster.node(leader).group(1);
        // What is taken while the lease still runs stays open; only a refusal ends at once.
        let call = cluster.node(leader).run(async move {
            tokio::time::timeout(
                Duration::from_millis(20),
                group.propose(Bytes::from_static(b"open"), None),
            )
            .await
        });
        matches!(call, Ok(Err(RaftError::NoQuorum | RaftError::NotLeader(_))))
    });
    others.iter().for_each(|p| cluster.boot(*p));
    propose_until_committed(&cluster, 1, b"after");
    let first = cluster.node(leader).commands(1);
    assert!(first.contains(&Bytes::from_static(b"before")));
    wait("the same everywhere", || {
        let held = cluster.node(1).commands(1);
        held.contains(&Bytes::from_static(b"after"))
            && cluster.nodes.values().all(|n| n.commands(1) == held)
    });
}

#[test]
fn a_healthy_group_keeps_its_leader() {
    let cluster = RaftHarness::start(Setup::default());
    let leader = cluster.leader(1);
    let term = cluster.node(leader).read(1).expect("leads");
    let start = now();
    while start.elapsed() < Duration::from_secs(5) {
        assert_eq!(cluster.node(leader).read(1), Ok(term), "a lease is renewed in time, always");
        advance(Duration::from_millis(5));
    }
}

#[test]
fn the_lead_is_handed_over_quickly() {
    let cluster = RaftHarness::start(Setup::default());
    for _ in 0..4 {
        let leader = cluster.leader(1);
        cluster.node(leader).propose(1, b"x", None).expect("acknowledged");
        let next = cluster.all().into_iter().find(|p| *p != leader).expect("three");
        let group = cluster.node(leader).group(1);
        let start = now();
        cluster
            .node(leader)
            .run(async move { group.transfer_leader(crate::harness::replica(1, next)).await });
        assert!(cluster.node(leader).read(1).is_err(), "it refuses reads from then on");
        wait("the other to lead", || cluster.node(next).read(1).is_ok());
        assert!(
            start.elapsed() <= ELECTION_MESSAGES,
            "it waited for a timer: {:?}",
            start.elapsed()
        );
    }
}

#[test]
fn a_closed_connection_is_noticed_without_the_timer() {
    // The election timeout alone would take seconds longer than the bound.
    let tuning = RaftTuning {
        election_min: Duration::from_secs(4),
        election_max: Duration::from_millis(4100),
        ..RaftTuning::default()
    };
    let mut cluster = RaftHarness::start(Setup { tuning: tuning.clone(), ..Setup::default() });
    let leader = cluster.leader(1);
    cluster.node(leader).propose(1, b"before", None).expect("acknowledged");
    cluster.kill(leader);
    let took = propose_until_committed(&cluster, 1, b"after");
    assert!(took <= failover_bound(&tuning), "{took:?}");
}

#[test]
fn a_leader_hands_over_before_it_is_removed() {
    let cluster = RaftHarness::start(Setup::default());
    let old = cluster.leader(1);
    cluster.node(old).propose(1, b"before", None).expect("acknowledged");
    let others: Vec<u32> = cluster.all().into_iter().filter(|p| *p != old).collect();
    let voters: std::collections::BTreeSet<_> =
        others.iter().map(|p| crate::harness::replica(1, *p)).collect();
    let remove = |process: u32| {
        let group = cluster.node(process).group(1);
        let voters = voters.clone();
        cluster.node(process).run(async move { group.change_voters(voters).await })
    };
    let refused = remove(old);
    assert!(
        matches!(refused, Err(MembershipError::NotLeader(_))),
        "it does not remove itself: {refused:?}"
    );
    let next = cluster.leader_among(1, &others);
    assert_eq!(cluster.node(next).group(1).members().len(), 3, "nothing has changed but the lead");
    wait("the new leader to remove the old one", || others.iter().any(|p| remove(*p).is_ok()));
    let next = cluster.leader_among(1, &others);
    let members: std::collections::BTreeSet<_> =
        cluster.node(next).group(1).members().into_keys().collect();
    assert_eq!(members, voters);
    cluster.node(next).propose(1, b"after", None).expect("two of two");
    assert!(!cluster.node(old).group(1).is_leader() && cluster.node(old).read(1).is_err());
}

#[test]
fn the_only_voter_hands_its_group_to_a_learner() {
    let mut cluster = RaftHarness::prepare(Setup { processes: 2, ..Setup::default() });
    (1..=2).for_each(|p| cluster.boot(p));
    let [old, new] = [1, 2].map(|p| crate::harness::replica(1, p));
    let node = cluster.node(1);
    let group = node.group(1);
    node.run(async move { group.initialize([(old, 1)].into()).await }).expect("initialize");
    wait("a leader", || node.read(1).is_ok());
    node.propose(1, b"before", None).expect("one of one");
    let group = node.group(1);
    node.run(async move { group.add_learner(new, 2).await }).expect("a learner is added");
    advance(RaftTuning::default().election_max * 5);
    let group = node.group(1);
    assert!(node.run(async move { group.hears(new) }), "even when the group is idle");
    let replace = |process: u32| {
        let group = cluster.node(process).group(1);
        cluster.node(process).run(async move { group.change_voters([new].into()).await }).is_ok()
    };
    wait("the learner to take over", || replace(1) || replace(2));
    assert!(node.read(1).is_err());
    cluster.kill(1);
    cluster.node(2).propose(1, b"after", None).expect("one of one");
    assert_eq!(cluster.node(2).commands(1).len(), 2);
}
