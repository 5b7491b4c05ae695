//! Several processes with one identity, disks restored from older copies, folders without their
//! disks: who may speak for a chunkserver. The processes are played by the test.

use crate::harness::{Client, MdsGroup, client, heartbeat, registration};
use crate::virtual_time::{assert_elapsed, simulate};
use ogee_common::clock::now;
use ogee_common::limits::{HEARTBEAT_DOWN_AFTER, HEARTBEAT_INTERVAL};
use ogee_proto::mds as m;
use ogee_test_support::wait;

/// A process with the identity of chunkserver `n`.
#[derive(Clone)]
struct Process {
    claim: m::RegisterChunkserverRequest,
    /// Its disk's high-water mark by now.
    high_water_mark: u64,
    failed: Vec<m::FailedReplica>,
    held: Vec<(u32, u64)>,
}

impl Process {
    /// The first start of a new disk.
    async fn first(c: &mut Client, n: u32) -> Self {
        let new =
            m::RegisterChunkserverRequest { incarnation: u64::from(n) * 100, ..registration(n) };
        let reply = c.register_chunkserver(new.clone()).await.expect("an answer").into_inner();
        assert!(reply.id > 0, "{reply:?}");
        let claim = m::RegisterChunkserverRequest { id: reply.id, cluster: reply.cluster, ..new };
        Self { claim, high_water_mark: 0, failed: vec![], held: vec![] }
    }

    /// Another start with the same disk, or with a copy of it.
    fn again(&self, incarnation: u64, addr: Option<&str>) -> Self {
        let addr = addr.map_or_else(|| self.claim.addr.clone(), ToOwned::to_owned);
        let claim = m::RegisterChunkserverRequest {
            incarnation,
            addr,
            high_water_mark: self.high_water_mark,
            ..self.claim.clone()
        };
        Self { claim, ..self.clone() }
    }

    async fn register(&self, c: &mut Client) -> m::RegisterChunkserverReply {
        c.register_chunkserver(self.claim.clone()).await.expect("an answer").into_inner()
    }

    async fn heartbeat(&mut self, c: &mut Client) -> m::HeartbeatReply {
        // Tests poll with heartbeats for seconds, and each one costs CPU time.
        tokio::time::sleep(HEARTBEAT_INTERVAL / 10).await;
        let report = |(copyset, replica): &(u32, u64)| m::CopysetReport {
            copyset: *copyset,
            replica: *replica,
            ..Default::default()
        };
        let request = m::HeartbeatRequest {
            chunkserver: self.claim.id,
            uuid: self.claim.uuid.clone(),
            addr: self.claim.addr.clone(),
            capacity_bytes: 1 << 40,
            free_bytes: 1 << 39,
            copysets: self.held.iter().map(report).collect(),
            held: self
                .held
                .iter()
                .map(|(copyset, replica)| m::HeldReplica { copyset: *copyset, replica: *replica })
                .collect(),
            failed: self.failed.clone(),
            cluster: self.claim.cluster.clone(),
            incarnation: self.claim.incarnation,
            high_water_mark: self.high_water_mark,
            ..heartbeat()
        };
        let reply = c.heartbeat(request).await.expect("an answer").into_inner();
        for copyset in &reply.host {
            let mine = copyset
                .replicas
                .iter()
                .filter(|r| r.chunkserver == self.claim.id && reply.create.contains(&r.replica));
            self.held.extend(mine.map(|r| (copyset.id, r.replica)));
        }
        reply
    }
}

async fn addr_of(c: &mut Client, id: u32) -> String {
    let list = c.list_chunkservers(m::Empty {}).await.expect("list").into_inner().chunkservers;
    list.into_iter().find(|s| s.id == id).expect("known").addr
}

const ELSEWHERE: &str = "127.0.0.1:30001";

#[test]
fn a_copy_is_refused_while_the_original_runs() {
    simulate(async {
        let cluster = MdsGroup::start(1);
        let (_, mut c) = cluster.leader().await;
        let mut original = Process::first(&mut c, 1).await;
        let mut other = Process::first(&mut c, 2).await;
        let mut copy = original.again(7, Some(ELSEWHERE));
        let refused = wait::for_value_async("the copy to be refused", || {
            let mut original = original.clone();
            let mut other = other.clone();
            let copy = copy.clone();
            let mut c = c.clone();
            async move {
                assert!(original.heartbeat(&mut c).await.holder.is_none());
                let reply = copy.register(&mut c).await;
                assert_eq!(reply.id, 0, "it was let in");
                let peers = other.heartbeat(&mut c).await.peers;
                assert!(
                    peers.iter().all(|p| p.addr != ELSEWHERE),
                    "others were pointed to the copy: {peers:?}"
                );
                reply.holder
            }
        });
        let holder = refused.await;
        assert_eq!((holder.chunkserver, &holder.addr), (original.claim.id, &original.claim.addr));
        // One that runs already, because it was started while the MDS was away, is told the same
        // and gets no orders.
        let reply = copy.heartbeat(&mut c).await;
        assert_eq!((reply.holder.is_some(), reply.peers.len()), (true, 0), "{reply:?}");
        assert!(!original.heartbeat(&mut c).await.peers.is_empty());
        assert!(!other.heartbeat(&mut c).await.peers.is_empty());
    });
}

#[test]
fn an_original_that_comes_after_its_copy_is_the_newcomer() {
    simulate(async {
        let cluster = MdsGroup::start(1);
        let (_, mut c) = cluster.leader().await;
        let last_heard = now();
        let original = Process::first(&mut c, 1).await;
        let mut copy = original.again(7, Some(ELSEWHERE));
        // Nobody is heard of: in the end a host that got another address is let in.
        let granted = wait::for_value_async("the silence to be long enough", || {
            let copy = copy.clone();
            let mut c = c.clone();
            async move { Some(copy.register(&mut c).await).filter(|reply| !reply.wait) }
        });
        let granted = granted.await;
        assert_elapsed(last_heard, HEARTBEAT_DOWN_AFTER);
        assert_eq!((granted.id, granted.high_water_mark), (original.claim.id, 0), "{granted:?}");
        assert_eq!(addr_of(&mut c, original.claim.id).await, ELSEWHERE);
        let refused = wait::for_value_async("the original to be refused", || {
            let mut copy = copy.clone();
            let original = original.again(8, None);
            let mut c = c.clone();
            async move {
                assert!(copy.heartbeat(&mut c).await.holder.is_none());
                original.register(&mut c).await.holder
            }
        });
        assert_eq!(refused.await.addr, ELSEWHERE);
        assert!(!copy.heartbeat(&mut c).await.peers.is_empty());
    });
}

#[test]
fn a_restart_is_let_in_at_once_and_of_two_at_one_address_one_must_end() {
    simulate(async {
        let cluster = MdsGroup::start(1);
        let (_, mut c) = cluster.leader().await;
        let mut first = Process::first(&mut c, 1).await;
        first.heartbeat(&mut c).await;
        let mut second = first.again(7, None);
        assert_eq!(second.register(&mut c).await.id, first.claim.id, "a restart waits for nobody");
        assert!(!second.heartbeat(&mut c).await.peers.is_empty());
        // The first one is still there after all.
        let holder = wait::for_value_async("one of them to be told", || {
            let mut first = first.clone();
            let mut second = second.clone();
            let mut c = c.clone();
            async move {
                assert!(second.heartbeat(&mut c).await.holder.is_none());
                assert!(
                    first.register(&mut c).await.id == 0,
                    "it takes the identity back from one that lives"
                );
                first.heartbeat(&mut c).await.holder
            }
        });
        assert_eq!(holder.await.addr, first.claim.addr);
    });
}

#[test]
fn an_older_copy_of_a_disk_is_known_also_by_a_new_leader() {
    simulate(async {
        let mut cluster = MdsGroup::start(1);
        let (_, mut c) = cluster.leader().await;
        let mut process = Process::first(&mut c, 1).await;
        process.high_water_mark = 500;
        process.heartbeat(&mut c).await;
        let older = Process { high_water_mark: 400, ..process.clone() }.again(7, None);
        let known = async |process: &Process, c: &Client| {
            wait::for_value_async("an answer", || {
                let process = process.clone();
                let mut c = c.clone();
                async move { Some(process.register(&mut c).await).filter(|reply| !reply.wait) }
            })
            .await
        };
        assert_eq!(known(&older, &c).await.high_water_mark, 500);
        assert_eq!(
            known(&older, &c).await.high_water_mark,
            500,
            "the first answer may have been lost"
        );
        assert_eq!(
            known(&older.again(8, None), &c).await.high_water_mark,
            500,
            "it may have crashed before it took note"
        );
        // It continues above that, and falls silent: then the log has the number.
        let mut process = Process { high_water_mark: 1000, ..older }.again(9, None);
        assert_eq!(known(&process, &c).await.high_water_mark, 0);
        process.high_water_mark = 1100;
        process.heartbeat(&mut c).await;
        let applied = async |mut c: Client| {
            c.cluster_status(m::Empty {}).await.expect("status").into_inner().applied
        };
        let before = applied(c.clone()).await;
        wait::for_value_async("the number to be written down", || {
            let c = c.clone();
            async move { (applied(c).await > before).then_some(()) }
        })
        .await;
        cluster.nodes[0].kill();
        cluster.restart(0);
        cluster.leader().await;
        let c = client(cluster.addr(0));
        let older = Process { high_water_mark: 1099, ..process.clone() }.again(10, None);
        assert_eq!(known(&older, &c).await.high_water_mark, 1100);
        assert_eq!(known(&process.again(11, None), &c).await.high_water_mark, 0);
    });
}

#[test]
fn an_empty_folder_at_a_known_address_needs_a_word() {
    simulate(async {
        let cluster = MdsGroup::start(1);
        let (_, mut c) = cluster.leader().await;
        let known = Process::first(&mut c, 1).await.claim;
        let new = m::RegisterChunkserverRequest {
            addr: known.addr.clone(),
            incarnation: 7,
            ..registration(2)
        };
        for ask_only in [true, false] {
            let request = m::RegisterChunkserverRequest { ask_only, ..new.clone() };
            let reply = c.register_chunkserver(request).await.expect("an answer").into_inner();
            assert_eq!(
                reply.holder.map(|h| h.chunkserver),
                Some(known.id),
                "an unmounted disk becomes a new one"
            );
        }
        let confirmed = m::RegisterChunkserverRequest { new_disk: true, ..new.clone() };
        let asked = m::RegisterChunkserverRequest { ask_only: true, ..confirmed.clone() };
        assert_eq!(
            c.register_chunkserver(asked).await.expect("an answer").into_inner().holder,
            None
        );
        let count = async |c: &mut Client| {
            c.list_chunkservers(m::Empty {}).await.expect("list").into_inner().chunkservers.len()
        };
        assert_eq!(count(&mut c).await, 1, "to ask changes nothing");
        let reply = c.register_chunkserver(confirmed).await.expect("an answer").into_inner();
        assert!(reply.id > known.id && count(&mut c).await == 2);
        // It crashed before it wrote its number down, and is started as usual.
        let again = m::RegisterChunkserverRequest { incarnation: 8, ..new };
        assert_eq!(
            c.register_chunkserver(again).await.expect("an answer").into_inner().id,
            reply.id
        );
    });
}

#[test]
fn an_older_copy_is_used_only_where_no_majority_has_anything_newer() {
    simulate(async {
        let cluster = MdsGroup::start(1);
        let (_, mut c) = cluster.leader().await;
        let mut all = vec![];
        for n in 1..=3 {
            all.push(Process::first(&mut c, n).await);
        }
        c.create_pool(m::CreatePoolRequest { name: "default".into(), replicas: 3, copysets: 1 })
            .await
            .expect("pool");
        for process in &mut all {
            process.high_water_mark = 500;
            process.heartbeat(&mut c).await;
            process.heartbeat(&mut c).await;
            assert_eq!(process.held.len(), 1);
        }
        let accepts = async |older: &Process, others: &[Process]| {
            let mut older = older.again(older.claim.incarnation + 1, None);
            older.claim.accept_older = true;
            older.claim.high_water_mark = 400;
            wait::for_value_async("an answer", || {
                let older = older.clone();
                let mut others = others.to_vec();
                let mut c = c.clone();
                async move {
                    for other in &mut others {
                        other.heartbeat(&mut c).await;
                    }
                    Some(older.register(&mut c).await).filter(|reply| !reply.wait)
                }
            })
            .await
        };
        let copyset = all[0].held[0].0;
        let reply = accepts(&all[0], &all[1..]).await;
        assert_eq!(
            (reply.high_water_mark, &reply.accepted[..]),
            (500, &[][..]),
            "the others can rebuild it"
        );
        let quarantined =
            |p: &Process| m::FailedReplica { copyset, replica: p.held[0].1, why: "older".into() };
        all[1].failed = vec![quarantined(&all[1])];
        let first = all[0].again(all[0].claim.incarnation + 1, None);
        let reply = accepts(&first, &all[1..]).await;
        assert_eq!(reply.accepted, [copyset], "one of three is no majority");
    });
}

/// The first disk comes back while the others, which are gone as well, still count as up.
#[test]
fn a_rebuild_that_began_too_early_deletes_nothing_and_lets_older_copies_be_accepted() {
    simulate(async {
        let cluster = MdsGroup::start(1);
        let (_, mut c) = cluster.leader().await;
        let mut all = vec![];
        for n in 1..=3 {
            all.push(Process::first(&mut c, n).await);
        }
        let pool = m::CreatePoolRequest { name: "default".into(), replicas: 3, copysets: 1 };
        c.create_pool(pool).await.expect("pool");
        for process in &mut all {
            process.high_water_mark = 500;
            process.heartbeat(&mut c).await;
            process.heartbeat(&mut c).await;
        }
        let (copyset, replica) = all[0].held[0];
        all[0].failed = vec![m::FailedReplica { copyset, replica, why: "older".into() }];
        wait::for_value_async("a rebuild to begin", || {
            let mut first = all[0].clone();
            let mut c = c.clone();
            async move {
                first.heartbeat(&mut c).await;
                c.list_moves(m::Empty {}).await.expect("list").into_inner().moves.pop()
            }
        })
        .await;
        assert_eq!(all[0].heartbeat(&mut c).await.drop, [], "it may be the last copy");

        let mut older = all[1].again(all[1].claim.incarnation + 1, None);
        older.claim.accept_older = true;
        older.claim.high_water_mark = 400;
        let reply = wait::for_value_async("an answer", || {
            let mut first = all[0].clone();
            let older = older.clone();
            let mut c = c.clone();
            async move {
                assert_eq!(first.heartbeat(&mut c).await.drop, []);
                Some(older.register(&mut c).await).filter(|reply| !reply.wait)
            }
        });
        assert_eq!(reply.await.accepted, [copyset]);

        all[0].failed.clear();
        assert_eq!(all[0].heartbeat(&mut c).await.drop, [], "it was accepted too");
        let moves = c.list_moves(m::Empty {}).await.expect("list").into_inner().moves;
        assert_eq!(moves[0].state(), m::MoveState::Cancelling);
    });
}
