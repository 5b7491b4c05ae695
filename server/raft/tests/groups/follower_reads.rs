//! Read leases of followers: none outlasts a fence or its leader, and none delays them for long.

use crate::frames::{offer_snapshot, votes};
use crate::harness::{RaftHarness, Setup, advance, now, numbered, propose_all, replica, wait};
use ogee_common::id::Term;
use ogee_proto::data::Status;
use std::time::Duration;

/// A few messages, and no timer.
const AT_ONCE: Duration = Duration::from_millis(15);

/// A group in which one follower has a lease.
struct Leased {
    cluster: RaftHarness,
    term: Term,
    leader: u32,
    holder: u32,
    other: u32,
}

impl Leased {
    fn start() -> Self {
        let cluster = RaftHarness::start(Setup::default());
        let leader = cluster.leader(1);
        let term = cluster.node(leader).read(1).expect("it leads");
        let holder = leader % 3 + 1;
        let this = Self { cluster, term, leader, holder, other: holder % 3 + 1 };
        wait("a lease", || this.serves());
        this
    }

    fn serves(&self) -> bool {
        self.serves_within(0, Duration::ZERO)
    }

    fn serves_within(&self, index: u64, time_limit: Duration) -> bool {
        let node = self.cluster.node(self.holder);
        let group = node.group(1);
        let term = self.term;
        node.run(async move { group.follower_barrier(term, index, time_limit).await.is_ok() })
    }

    /// Commits a fence and checks that the holder obeys it. Returns the wait for the holder.
    fn fence(&self) -> Duration {
        let node = self.cluster.node(self.leader);
        let index = node.propose(1, b"fence", None).expect("a majority").pos.index;
        let group = node.group(1);
        let began = now();
        node.run(async move { group.fence_followers().await });
        let took = began.elapsed();
        assert!(!self.serves() || self.cluster.node(self.holder).group(1).applied_index() >= index);
        took
    }

    fn isolate_holder(&self) {
        self.cluster.net.isolate(self.holder, self.cluster.all());
    }
}

#[test]
fn a_fence_takes_one_round_trip_even_if_another_follower_is_dead() {
    let mut group = Leased::start();
    group.cluster.kill(group.other);
    assert!(group.fence() < AT_ONCE);
    wait("the holder to serve again", || group.serves());
}

#[test]
fn a_holder_that_can_only_send_delays_fences_once() {
    let group = Leased::start();
    group.cluster.net.cut(group.leader, group.holder);
    assert!(group.fence() < group.cluster.setup.tuning.election_max);
    advance(Duration::from_millis(300));
    assert!(group.fence() < AT_ONCE);
}

#[test]
fn a_fence_outwaits_a_holder_that_is_cut_off_and_removed() {
    let group = Leased::start();
    group.isolate_holder();
    let node = group.cluster.node(group.leader);
    let leader = node.group(1);
    let voters = [replica(1, group.leader), replica(1, group.other)].into();
    node.run(async move { leader.change_voters(voters).await }).expect("a majority");
    assert!(group.serves());
    group.fence();
}

#[test]
fn no_lease_outlasts_a_transfer() {
    for is_cut_off in [false, true] {
        let group = Leased::start();
        if is_cut_off {
            group.isolate_holder();
        }
        let node = group.cluster.node(group.leader);
        let leader = node.group(1);
        let heir = replica(1, group.other);
        let began = now();
        node.run(async move { leader.transfer_leader(heir).await });
        assert!(is_cut_off || began.elapsed() < AT_ONCE);
        wait("the heir", || group.cluster.node(group.other).group(1).is_leader());
        assert!(!group.serves());
    }
}

#[test]
fn no_lease_outlasts_the_restart_of_its_leader() {
    let mut group = Leased::start();
    group.isolate_holder();
    group.cluster.kill(group.leader);
    group.cluster.boot(group.leader);
    assert!(group.serves());
    group.cluster.leader_among(1, &[group.leader, group.other]);
    assert!(!group.serves());
}

#[test]
fn a_deposed_leader_withholds_its_vote_until_the_lease_is_over() {
    let mut group = Leased::start();
    group.isolate_holder();
    group.cluster.kill(group.other);
    let Leased { cluster, leader, term: Term(term), .. } = &group;
    assert!(votes(cluster, *leader, term + 1, true), "this deposes it");
    assert!(group.serves() && !votes(cluster, *leader, term + 2, false));
    advance(cluster.setup.tuning.election_max);
    assert!(!group.serves() && votes(cluster, *leader, term + 2, false));
}

#[test]
fn a_holder_delays_neither_a_failover_nor_the_next_leaders_fence() {
    let mut group = Leased::start();
    let tuning = group.cluster.setup.tuning.clone();
    group.cluster.kill(group.leader);
    let began = now();
    group.leader = group.cluster.leader_among(1, &[group.holder, group.other]);
    assert!(began.elapsed() < tuning.election_max + tuning.election_min);
    assert!(!group.serves() && group.fence() < AT_ONCE);
}

#[test]
fn an_install_during_a_read_makes_it_void() {
    let Leased { cluster, holder, term, .. } = Leased::start();
    let node = cluster.node(holder);
    let group = node.group(1);
    let permit = node.run(async move { group.follower_barrier(term, 0, Duration::ZERO).await });
    let permit = permit.expect("it has a lease");
    assert!(permit.is_valid());
    assert_eq!(offer_snapshot(&cluster, holder, term.0 + 1, 1_000_000), Status::Ok);
    assert!(!permit.is_valid());
}

#[test]
fn a_read_that_waits_gets_the_newest_entry_without_the_delays_of_batching() {
    let group = Leased::start();
    for _ in 0..5 {
        propose_all(&group.cluster, group.leader, &numbered(0..20));
        let index = group.cluster.node(group.leader).group(1).applied_index();
        assert!(group.serves_within(index, AT_ONCE));
        assert!(!group.serves_within(index + 1000, AT_ONCE));
    }
}
