//! A chunkserver falls silent: it is given up, its replicas move by the word of their groups'
//! leaders, and when it comes back it is told to delete what it has. Chunkservers are played by the
//! test.

use crate::harness::{Client, MdsGroup, REBUILD_AFTER_SECONDS, heartbeat, registration};
use crate::virtual_time::{LATENCY, simulate};
use futures_util::FutureExt as _;
use ogee_common::clock::now;
use ogee_common::limits::HEARTBEAT_INTERVAL;
use ogee_proto::mds::{self as m};
use ogee_test_support::wait;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::sleep;

/// A chunkserver that the test plays.
struct FakeChunkserver {
    id: u32,
    uuid: Vec<u8>,
    addr: String,
    /// Copysets and replicas on its disk.
    held: BTreeMap<u32, u64>,
}

#[derive(Default)]
struct FakePool {
    cluster: bytes::Bytes,
    servers: Vec<FakeChunkserver>,
    /// Members of each group as its leader would report them, and learners.
    groups: BTreeMap<u32, (BTreeSet<u64>, BTreeSet<u64>)>,
    silent: Option<u32>,
    /// Servers in their second incarnation.
    restarted: BTreeSet<u32>,
    /// Copyset and replica that its chunkserver reports as damaged as long as it has it.
    damaged: Option<(u32, u64)>,
    dropped: BTreeSet<(u32, u64)>,
    orders: Vec<m::MoveOrder>,
    reports_space: bool,
}

/// Chunkserver N is alone on the host `hN`.
fn on_own_host(n: u32) -> m::RegisterChunkserverRequest {
    m::RegisterChunkserverRequest {
        host: format!("h{n}"),
        addr: format!("192.0.2.{n}:7100"),
        ..registration(n)
    }
}

impl FakePool {
    /// Four chunkservers and a pool of `copysets`, all replicas made.
    async fn start(cluster: &MdsGroup, copysets: u32) -> (Self, Client) {
        let (_, mut c) = cluster.leader().await;
        let mut pool = Self::default();
        for n in 1..=4 {
            pool.join(&mut c, n).await;
        }
        let request = m::CreatePoolRequest { name: "default".into(), replicas: 3, copysets };
        c.create_pool(request).await.expect("pool");
        let all = 3 * copysets as usize;
        let held = async |p: &Self, _: &mut Client| {
            p.servers.iter().map(|x| x.held.len()).sum::<usize>() == all
        };
        pool.until("all replicas", &mut c, held).await;
        (pool, c)
    }

    /// A new chunkserver comes along.
    async fn join(&mut self, c: &mut Client, n: u32) {
        let request = on_own_host(n);
        let uuid = request.uuid.to_vec();
        let addr = request.addr.clone();
        let reply = c.register_chunkserver(request).await.expect("register").into_inner();
        self.cluster = reply.cluster;
        self.servers.push(FakeChunkserver { id: reply.id, uuid, addr, held: BTreeMap::new() });
    }

    /// The first server that is there and has the copyset leads it.
    fn leader(&self, copyset: u32) -> u32 {
        let here = self.servers.iter().filter(|p| Some(p.id) != self.silent);
        here.filter(|p| p.held.contains_key(&copyset)).map(|p| p.id).min().expect("a host")
    }

    fn failed_of(&self, server: &FakeChunkserver) -> Vec<m::FailedReplica> {
        let here = self
            .damaged
            .iter()
            .filter(|(copyset, replica)| server.held.get(copyset) == Some(replica));
        here.map(|(copyset, replica)| m::FailedReplica {
            copyset: *copyset,
            replica: *replica,
            why: "corruption".into(),
        })
        .collect()
    }

    async fn round(&mut self, c: &mut Client) {
        for at in 0..self.servers.len() {
            let server = &self.servers[at];
            if Some(server.id) == self.silent {
                continue;
            }
            let report = |(copyset, replica): (&u32, &u64)| {
                let leader = self.leader(*copyset);
                let known = self.groups.get(copyset).cloned().unwrap_or_default();
                let (voters, learners) =
                    if leader == server.id { known } else { Default::default() };
                let copyset = *copyset;
                let replica = *replica;
                let voters = voters.into_iter().collect();
                let learners = learners.into_iter().collect();
                m::CopysetReport {
                    copy: None,
                    has_quorum: true,
                    followers: vec![],
                    stalled_ms: 0,
                    copyset,
                    replica,
                    leader,
                    term: 1,
                    applied: 5,
                    conf_epoch: 0,
                    voters,
                    learners,
                }
            };
            let request = m::HeartbeatRequest {
                chunkserver: server.id,
                uuid: server.uuid.clone().into(),
                addr: server.addr.clone(),
                capacity_bytes: 1 << 40,
                free_bytes: 7 << 37,
                copysets: server.held.iter().map(report).collect(),
                held: server
                    .held
                    .iter()
                    .map(|(c, r)| m::HeldReplica { copyset: *c, replica: *r })
                    .collect(),
                failed: self.failed_of(server),
                space: self.reports_space.then(|| m::SpaceReport {
                    copyset_bytes: server.held.keys().map(|copyset| (*copyset, 1 << 30)).collect(),
                    ..Default::default()
                }),
                incarnation: 1 + u64::from(self.restarted.contains(&server.id)),
                cluster: self.cluster.clone(),
                ..heartbeat()
            };
            let reply = c.heartbeat(request).await.expect("an answer").into_inner();
            self.obey(at, reply);
        }
    }

    fn obey(&mut self, at: usize, reply: m::HeartbeatReply) {
        let server = &mut self.servers[at];
        for copyset in reply.host {
            for mine in copyset.replicas.iter().filter(|r| r.chunkserver == server.id) {
                if reply.create.contains(&mine.replica) {
                    server.held.insert(copyset.id, mine.replica);
                    let all = copyset.replicas.iter().map(|r| r.replica).collect();
                    self.groups.entry(copyset.id).or_insert((all, BTreeSet::new()));
                }
            }
        }
        // An old replica goes first: then the order to make the new one is obeyed at the next
        // heartbeat.
        let dropped = |j: &m::Join| reply.drop.iter().any(|d| d.copyset == j.copyset);
        for join in reply.join.iter().filter(|j| j.create && !dropped(j)) {
            assert!(
                server.held.insert(join.copyset, join.replica).is_none(),
                "two replicas of a copyset on one disk"
            );
        }
        for order in &reply.moves {
            // One step of the change per order, as a real leader does it.
            let (voters, learners) = self.groups.get_mut(&order.copyset).expect("a group");
            let added = order.added.as_ref().expect("who").replica;
            if learners.remove(&added) {
                voters.remove(&order.removed);
                voters.insert(added);
            } else if !voters.contains(&added) {
                learners.insert(added);
            }
        }
        self.orders.extend(reply.moves);
        for gone in reply.drop {
            assert_eq!(server.held.remove(&gone.copyset), Some(gone.replica));
            self.dropped.insert((gone.copyset, gone.replica));
        }
    }

    /// Asks while the servers report.
    async fn may_stop(&mut self, c: &mut Client, stopped: &[u32]) -> bool {
        let mut asker = c.clone();
        let request = m::CheckStopRequest { chunkservers: stopped.into(), ..Default::default() };
        let call = tokio::spawn(async move { asker.check_stop(request).await });
        self.until("the answer", c, async |_, _| call.is_finished()).await;
        let reply = call.await.expect("no panic").expect("known").into_inner();
        reply.objections.is_empty()
    }

    /// Lets the servers report until `work` is done.
    async fn during<T>(&mut self, c: &Client, work: impl Future<Output = T>) -> T {
        let is_done = std::cell::Cell::new(false);
        let mut c = c.clone();
        let reports = self.until("the call", &mut c, async |_, _| is_done.get());
        tokio::join!(work.inspect(|_| is_done.set(true)), reports).0
    }

    async fn until(
        &mut self,
        what: &str,
        c: &mut Client,
        done: impl AsyncFn(&Self, &mut Client) -> bool,
    ) {
        wait::watched(what, async {
            while !done(self, c).await {
                self.round(c).await;
                sleep(HEARTBEAT_INTERVAL / 2).await;
            }
        })
        .await;
    }
}

async fn out(c: &mut Client, id: u32) -> Option<m::OutReason> {
    let list = c.list_chunkservers(m::Empty {}).await.expect("list").into_inner().chunkservers;
    list.into_iter().find(|s| s.id == id).expect("known").out.map(m::OutReason::from_wire)
}

async fn hosts(c: &mut Client) -> BTreeMap<u32, BTreeSet<u32>> {
    let list = c.list_copysets(m::Empty {}).await.expect("list").into_inner().copysets;
    list.into_iter().map(|c| (c.id, c.replicas.iter().map(|r| r.chunkserver).collect())).collect()
}

#[test]
fn a_silent_chunkserver_is_given_up_and_told_to_delete_when_it_is_back() {
    simulate(async {
        let cluster = MdsGroup::start(1);
        let (mut pool, mut c) = FakePool::start(&cluster, 8).await;

        let victim = pool.servers[1].id;
        let others: Vec<u32> =
            pool.servers.iter().map(|p| p.id).filter(|id| *id != victim).collect();
        assert!(!pool.may_stop(&mut c, &[victim]).await, "nobody has been up for long");
        wait::for_value_async("everybody to be up for a while", async || {
            Box::pin(pool.may_stop(&mut c, &[victim])).await.then_some(())
        })
        .await;
        assert!(!pool.may_stop(&mut c, &others[..2]).await, "two of four");
        let old: BTreeSet<(u32, u64)> =
            pool.servers[1].held.iter().map(|(c, r)| (*c, *r)).collect();
        let last_heard = now();
        pool.round(&mut c).await;
        pool.silent = Some(victim);
        assert!(!pool.may_stop(&mut c, &others[..1]).await, "one has just stopped");
        let due = last_heard + Duration::from_secs(REBUILD_AFTER_SECONDS.into());
        // The leader checks once a second.
        for (at, expected) in [
            (due - LATENCY, None),
            (due + Duration::from_secs(1) + LATENCY, Some(m::OutReason::Silent)),
        ] {
            pool.until("time to pass", &mut c, async |_, _| now() + HEARTBEAT_INTERVAL > at).await;
            tokio::time::sleep_until(at).await;
            assert_eq!(out(&mut c, victim).await, expected);
        }
        pool.until("its replicas to move", &mut c, async |_, c| {
            hosts(c).await.values().all(|on| !on.contains(&victim))
        })
        .await;
        for (copyset, on) in hosts(&mut c).await {
            assert_eq!(on.len(), 3, "copyset {copyset} on {on:?}");
        }
        let moves = c.list_moves(m::Empty {}).await.expect("list").into_inner();
        assert_eq!((moves.moves.len(), moves.waiting), (0, 0));
        assert!(
            pool.orders.iter().all(|o| !o.cancel && old.contains(&(o.copyset, o.removed))),
            "{:?}",
            pool.orders
        );
        assert!(pool.dropped.is_empty(), "somebody lost a replica: {:?}", pool.dropped);
        let status = c.cluster_status(m::Empty {}).await.expect("status").into_inner();
        assert_eq!((status.copysets_degraded, status.moves, status.moves_waiting), (0, 0, 0));

        pool.silent = None;
        pool.until("its replicas to be deleted", &mut c, async |p, _| p.dropped.len() == old.len())
            .await;
        assert_eq!(pool.dropped, old);
        pool.until("it to be taken back", &mut c, async |_, c| out(c, victim).await.is_none())
            .await;
    });
}

#[test]
fn a_disk_that_flaps_or_stays_hung_is_drained_and_an_operator_can_take_it_back() {
    simulate(async {
        let cluster = MdsGroup::start(1);
        let (mut pool, mut c) = FakePool::start(&cluster, 4).await;
        pool.reports_space = true;
        let well = m::DiskReport {
            chunkserver: 2,
            incarnation: 1,
            has_served: true,
            ..Default::default()
        };
        let hung = m::DiskFault { kind: m::DiskFaultKind::Hung.into(), text: String::new() };
        let time_limit = Duration::from_secs(REBUILD_AFTER_SECONDS.into());
        for (fault, reason) in [(None, m::OutReason::Flapping), (Some(hung), m::OutReason::Failing)]
        {
            let began = now();
            pool.until("it to be out", &mut c, async |_, c| {
                let pauses = if fault.is_none() { began.elapsed().as_secs() } else { 0 };
                let report = m::DiskReport { pauses, fault: fault.clone(), ..well.clone() };
                c.report_disk(report).await.expect("taken");
                out(c, 2).await == Some(reason)
            })
            .await;
            assert!((time_limit..2 * time_limit).contains(&began.elapsed()), "{reason}");
            c.report_disk(well.clone()).await.expect("taken");
            pool.during(&c, sleep(2 * time_limit)).await;
            assert!(hosts(&mut c).await.values().all(|on| on.len() == 3 && !on.contains(&2)));
            c.set_out(m::SetOutRequest { chunkserver: 2, out: false }).await.expect("in");
            pool.during(&c, sleep(2 * time_limit)).await;
            assert_eq!(out(&mut c, 2).await, None);
        }
    });
}

#[test]
fn a_failed_start_counts_only_while_no_other_process_serves_the_disk() {
    simulate(async {
        let cluster = MdsGroup::start(1);
        let (mut pool, mut c) = FakePool::start(&cluster, 1).await;
        let fault = m::DiskFault { kind: m::DiskFaultKind::Other.into(), text: "a\x1bb".into() };
        let addr = pool.servers[1].addr.clone();
        let report = m::DiskReport { addr, fault: Some(fault), ..Default::default() };
        for (silent, cause) in [(None, ""), (Some(2), "cannot serve: a b")] {
            pool.silent = silent;
            pool.during(&c, sleep(Duration::from_secs(3))).await;
            let reply = c.report_disk(report.clone()).await.expect("heard").into_inner();
            assert_eq!(reply.repeat, silent.is_none());
            let list = c.list_chunkservers(m::Empty {}).await.expect("list").into_inner();
            assert_eq!(list.chunkservers[1].disk_error, cause);
        }
    });
}

#[test]
fn who_is_given_up_by_a_person_stays_so_and_is_forgotten_when_empty() {
    simulate(async {
        let cluster = MdsGroup::start(1);
        let (mut pool, mut c) = FakePool::start(&cluster, 4).await;
        let victim = pool.servers[2].id;
        let remove = m::RemoveChunkserverRequest { chunkserver: victim };
        assert!(
            crate::harness::refused(c.remove_chunkserver(remove).await)
                .1
                .contains("ogee disk drain")
        );
        c.set_out(m::SetOutRequest { chunkserver: victim, out: true }).await.expect("out");
        // It is there all the time, leads its groups, and hands everything over.
        pool.until("it to be drained", &mut c, async |p, _| p.servers[2].held.is_empty()).await;
        assert_eq!(out(&mut c, victim).await, Some(m::OutReason::Asked));
        let running = pool.during(&c, c.clone().remove_chunkserver(remove)).await;
        assert!(crate::harness::refused(running).1.contains("it still runs"));
        pool.silent = Some(victim);
        pool.during(&c, c.clone().remove_chunkserver(remove)).await.expect("it has just stopped");
        c.remove_chunkserver(remove).await.expect("it is gone already");
        assert!(hosts(&mut c).await.values().all(|on| on.len() == 3 && !on.contains(&victim)));
    });
}

#[test]
fn a_damaged_replica_is_deleted_and_rebuilt_in_its_place() {
    simulate(async {
        let cluster = MdsGroup::start(1);
        let (mut pool, mut c) = FakePool::start(&cluster, 4).await;
        let before = hosts(&mut c).await;
        let (copyset, replica) =
            pool.servers[1].held.iter().map(|(c, r)| (*c, *r)).next_back().expect("a replica");
        pool.damaged = Some((copyset, replica));
        pool.until("the damaged one to go", &mut c, async |p, _| {
            p.dropped.contains(&(copyset, replica))
        })
        .await;
        pool.until("the new one to vote", &mut c, async |p, c| {
            let new = p.servers[1].held.get(&copyset).copied();
            let list = c.list_copysets(m::Empty {}).await.expect("list").into_inner().copysets;
            let row = list.into_iter().find(|r| r.id == copyset).expect("known");
            new.is_some_and(|new| {
                new != replica
                    && row
                        .replicas
                        .iter()
                        .any(|r| r.replica == new && r.chunkserver == p.servers[1].id)
            })
        })
        .await;
        let settled = async |_: &FakePool, c: &mut Client| {
            c.cluster_status(m::Empty {}).await.expect("status").into_inner().copysets_degraded == 0
        };
        pool.until("nothing to be left", &mut c, settled).await;
        assert_eq!(hosts(&mut c).await, before, "everything is where it was");
        assert_eq!(pool.dropped, BTreeSet::from([(copyset, replica)]));
    });
}

#[test]
fn a_new_chunkserver_gets_its_share_when_the_operator_lets_it() {
    simulate(async {
        let cluster = MdsGroup::start(1);
        let (mut pool, mut c) = FakePool::start(&cluster, 8).await;
        let show = async |c: &mut Client| {
            c.show_rebalance(m::Empty {}).await.expect("the balance").into_inner()
        };
        c.pause_rebalance(m::PauseRebalanceRequest { paused: true }).await.expect("paused");
        pool.join(&mut c, 5).await;
        pool.until("its share to be planned", &mut c, async |_, c| show(c).await.moves > 0).await;
        let planned = show(&mut c).await;
        assert_eq!((planned.paused, planned.moves, planned.running), (true, 4, 0));
        assert!(pool.orders.is_empty() && pool.servers[4].held.is_empty());

        c.pause_rebalance(m::PauseRebalanceRequest { paused: false }).await.expect("resumed");
        let even = async |p: &FakePool, _: &mut Client| {
            p.servers.iter().all(|p| (4..=5).contains(&p.held.len()))
        };
        pool.until("every disk to have its share", &mut c, even).await;
        pool.until("all moves to end", &mut c, async |_, c| show(c).await.running == 0).await;
        let done = show(&mut c).await;
        assert_eq!(
            (done.paused, done.moves, pool.dropped.len()),
            (false, 0, 4),
            "no more moves than needed"
        );
        assert!(hosts(&mut c).await.values().all(|on| on.len() == 3));
    });
}

async fn maintain(c: &Client, n: u32, seconds: u64) -> Result<(), tonic::Status> {
    let request = m::BeginMaintenanceRequest { host: format!("h{n}"), seconds, skip: vec![] };
    c.clone().begin_maintenance(request).await.map(drop)
}

#[test]
fn maintenance_is_for_one_host_and_holds_its_rebuild_until_it_expires() {
    simulate(async {
        let mut cluster = MdsGroup::start(5);
        let (mut pool, c) = FakePool::start(&cluster, 8).await;
        pool.during(&c, sleep(Duration::from_secs(15))).await;
        let both = async { tokio::join!(maintain(&c, 1, 5), maintain(&c, 2, 5)) };
        let (away, other) = match pool.during(&c, Box::pin(both)).await {
            (Ok(()), Err(_)) => (1, 2),
            (Err(_), Ok(())) => (2, 1),
            answers => panic!("exactly one may stop: {answers:?}"),
        };
        let refusal = maintain(&c, other, 5).await.expect_err("they share copysets");
        assert!(refusal.message().contains(&format!("h{away} is in maintenance")), "{refusal}");

        maintain(&c, away, 40).await.expect("more time");
        let end = now() + Duration::from_secs(40);
        pool.silent = Some(away);
        let (leader, _) = cluster.leader().await;
        cluster.nodes[leader].kill();
        let (_, mut c) = cluster.leader().await;
        pool.during(&c, tokio::time::sleep_until(end - Duration::from_secs(2))).await;
        assert_eq!((out(&mut c, away).await, pool.orders.len()), (None, 0));
        let status = c.cluster_status(m::Empty {}).await.expect("status").into_inner();
        let has = |kind| status.problems.iter().any(|problem| problem.kind() == kind);
        assert!(has(m::ProblemKind::Maintenance) && has(m::ProblemKind::CopysetsAtRisk));
        assert!(!has(m::ProblemKind::ChunkserverSilent), "{:?}", status.problems);
        pool.during(&c, sleep(Duration::from_secs(5))).await;
        assert_eq!(out(&mut c, away).await, Some(m::OutReason::Silent));
    });
}

#[test]
fn three_disks_that_come_into_one_zone_end_up_sharing_no_copyset() {
    simulate(async {
        let cluster = MdsGroup::start(1);
        let (mut pool, mut c) = FakePool::start(&cluster, 8).await;
        assert!(hosts(&mut c).await.values().any(|on| *on == [1, 2, 3].into()));
        pool.join(&mut c, 5).await;
        for id in 1..=3 {
            let restart = m::RegisterChunkserverRequest {
                id,
                cluster: pool.cluster.clone(),
                zone: "rack".into(),
                incarnation: 2,
                ..on_own_host(id)
            };
            c.register_chunkserver(restart).await.expect("a new zone");
            pool.restarted.insert(id);
        }
        let are_apart = async |_: &FakePool, c: &mut Client| {
            hosts(c).await.values().all(|on| on.contains(&4) && on.contains(&5))
        };
        pool.until("the replicas to move apart", &mut c, are_apart).await;
    });
}
