//! Nodes that come, go, and lose their disks, while volumes are being made.

use crate::harness::{FakeChunkservers, GIB, MdsGroup, client, copy_folder, create, kind, refused};
use crate::virtual_time::simulate;
use ogee_mds::MdsError;
use ogee_proto::MdsErrorKind;
use ogee_proto::mds as m;
use ogee_test_support::wait;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinHandle;

/// The nodes as the leader lists them; `None` while there is none.
async fn listed(cluster: &MdsGroup) -> Option<m::MdsNodeList> {
    let (_, mut c) = cluster.leader().await;
    c.list_mds_nodes(m::Empty {}).await.ok().map(tonic::Response::into_inner)
}

/// Waits until so many nodes vote and so many stand by, all of them up, and no change is in
/// progress.
async fn until(cluster: &MdsGroup, voters: usize, learners: usize) -> m::MdsNodeList {
    wait::for_value_async(&format!("{voters} voters and {learners} learners"), || async {
        let list = listed(cluster).await?;
        let count = |roles: &[m::MdsRole]| {
            list.nodes.iter().filter(|n| n.up && roles.contains(&n.role())).count()
        };
        let there =
            (count(&[m::MdsRole::Leader, m::MdsRole::Voter]), count(&[m::MdsRole::Learner]))
                == (voters, learners);
        let there = there && usize::try_from(list.may_fail).expect("few") == (voters - 1) / 2;
        there.then_some(list)
    })
    .await
}

/// The number of the node at an index.
async fn number(cluster: &MdsGroup, at: usize) -> u32 {
    let addr = cluster.addr(at).to_string();
    wait::for_value_async("the node to be listed", || async {
        // The newest, if a lost one was there before.
        listed(cluster)
            .await?
            .nodes
            .iter()
            .rfind(|n| n.addr == addr && n.role() != m::MdsRole::Removed)
            .map(|n| n.id)
    })
    .await
}

async fn remove(cluster: &MdsGroup, id: u32) {
    wait::for_value_async("the removal", || async {
        let (_, mut c) = cluster.leader().await;
        c.remove_mds_node(m::RemoveMdsNodeRequest { id }).await.ok()
    })
    .await;
}

/// A client that makes one volume after the other, and follows the nodes as the MDS names them.
struct Load {
    made: Arc<Mutex<BTreeSet<String>>>,
    nodes: Arc<Mutex<Vec<SocketAddr>>>,
    task: JoinHandle<()>,
}

impl Load {
    fn start(cluster: &MdsGroup) -> Self {
        let made: Arc<Mutex<BTreeSet<String>>> = Arc::default();
        let nodes = Arc::new(Mutex::new(
            (0..cluster.nodes.len()).map(|at| cluster.addr(at)).collect::<Vec<_>>(),
        ));
        let of_task = made.clone();
        let known = nodes.clone();
        let task = tokio::spawn(async move {
            for n in 0.. {
                let path = format!("load-{n}");
                // As long as the SDK tries: a call that takes longer is a failure for its user.
                let made = tokio::time::timeout(Duration::from_secs(10), make(&path, &known));
                made.await.expect("no call fails");
                of_task.lock().expect("lock").insert(path);
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        });
        Self { made, nodes, task }
    }

    /// Waits until another volume was made, whatever happened before.
    async fn goes_on(&self) {
        let count = || self.made.lock().expect("lock").len();
        let before = count();
        wait::for_value_async("another volume", || async {
            (count() > before + 1 || self.task.is_finished()).then_some(())
        })
        .await;
        assert!(!self.task.is_finished(), "a call failed");
    }

    async fn end(self, cluster: &MdsGroup) {
        self.goes_on().await;
        self.task.abort();
        assert!(self.task.await.is_err_and(|e| e.is_cancelled()), "no call failed");
        let made = self.made.lock().expect("lock").clone();
        let (_, mut c) = cluster.leader().await;
        let request = m::ListVolumesRequest { recursive: true, ..m::ListVolumesRequest::default() };
        let mut found = BTreeSet::new();
        loop {
            let start_after = found.last().cloned().unwrap_or_default();
            let page = c
                .list_volumes(m::ListVolumesRequest { start_after, ..request.clone() })
                .await
                .expect("list")
                .into_inner();
            found.extend(page.volumes.into_iter().map(|v| v.path));
            if !page.more {
                break;
            }
        }
        assert!(
            found.is_superset(&made),
            "lost: {:?}",
            made.difference(&found).collect::<Vec<_>>()
        );
    }
}

async fn make(path: &str, nodes: &Mutex<Vec<SocketAddr>>) {
    loop {
        let all = nodes.lock().expect("lock").clone();
        for addr in all {
            let mut c = client(addr);
            match tokio::time::timeout(Duration::from_secs(2), c.create_volume(create(path, GIB)))
                .await
            {
                Ok(Err(e)) if kind(&e) != Some(MdsErrorKind::AlreadyExists) => continue,
                Err(_) => continue,
                Ok(_) => {}
            }
            if let Ok(status) = c.cluster_status(m::Empty {}).await {
                let named = status.into_inner().mds;
                *nodes.lock().expect("lock") =
                    named.iter().map(|n| n.addr.parse().expect("an address")).collect();
            }
            return;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[test]
fn a_node_that_lost_its_disk_does_not_vote_changes_away() {
    simulate(async {
        let mut cluster = MdsGroup::start(3);
        let _fleet = FakeChunkservers::start(&cluster, 1).await;
        let (leader, mut c) = cluster.leader().await;
        let away = (leader + 1) % 3;
        let emptied = (leader + 2) % 3;
        until(&cluster, 3, 0).await;
        cluster.nodes[away].kill();
        for n in 0..10 {
            c.create_volume(create(&format!("v{n}"), GIB)).await.expect("two of three are enough");
        }
        // Of those that know the volumes, one loses its disk and the other is away for a moment.
        cluster.nodes[emptied].kill();
        cluster.nodes[leader].kill();
        cluster.restart_empty(emptied);
        cluster.restart(away);
        // Long enough for several elections: the two must not elect one of them.
        let elected = tokio::time::timeout(Duration::from_secs(4), async {
            loop {
                for at in [away, emptied] {
                    if client(cluster.addr(at))
                        .list_volumes(m::ListVolumesRequest::default())
                        .await
                        .is_ok()
                    {
                        return;
                    }
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        });
        assert!(elected.await.is_err(), "an empty node voted");
        cluster.restart(leader);
        let (_, mut c) = cluster.leader().await;
        let volumes = c
            .list_volumes(m::ListVolumesRequest::default())
            .await
            .expect("list")
            .into_inner()
            .volumes;
        assert_eq!(volumes.len(), 10);
        // It is a new node now. The number that it had is nobody's.
        wait::for_value_async("the emptied node to join", || async {
            (number(&cluster, emptied).await == 4).then_some(())
        })
        .await;
        let old = u32::try_from(emptied + 1).expect("few");
        remove(&cluster, old).await;
        let list = until(&cluster, 3, 0).await;
        assert_eq!(list.may_fail, 1);
        assert!(list.nodes.iter().any(|n| n.id == old && n.role() == m::MdsRole::Removed));
    });
}

#[test]
fn one_node_becomes_three_and_five_and_one_again_under_load() {
    simulate(async {
        let mut cluster = MdsGroup::start(1);
        let _fleet = FakeChunkservers::start(&cluster, 1).await;
        let load = Load::start(&cluster);
        let second = cluster.join();
        until(&cluster, 1, 1).await;
        cluster.join();
        assert_eq!(until(&cluster, 3, 0).await.may_fail, 1);
        cluster.join();
        cluster.join();
        assert_eq!(until(&cluster, 5, 0).await.may_fail, 2);
        load.goes_on().await;
        // Five vote, so two may die.
        cluster.nodes[0].kill();
        cluster.nodes[second].kill();
        load.goes_on().await;
        let (leader, mut c) = cluster.leader().await;
        let living = (0..5).find(|at| ![0, second, leader].contains(at)).expect("a third");
        let living = number(&cluster, living).await;
        let list = wait::for_value_async("the dead to be noticed", || async {
            listed(&cluster).await.filter(|list| list.nodes.iter().filter(|n| !n.up).count() == 2)
        });
        assert_eq!(list.await.may_fail, 0);
        let refusal = refused(c.remove_mds_node(m::RemoveMdsNodeRequest { id: living }).await);
        assert_eq!(refusal.0, MdsErrorKind::InUse, "{}", refusal.1);
        assert!(refusal.1.contains("nodes 1, 2 are down"), "{}", refusal.1);
        for dead in [1, 2, 2] {
            remove(&cluster, dead).await;
        }
        assert_eq!(until(&cluster, 3, 0).await.may_fail, 1);
        // Down to one, the leader last of all.
        for left in [2, 1] {
            let (leader, _) = cluster.leader().await;
            let goes = (0..5)
                .find(|at| *at != leader && cluster.nodes[*at].is_running())
                .expect("another");
            remove(&cluster, number(&cluster, goes).await).await;
            let ended = cluster.nodes[goes].exit().await;
            assert!(matches!(ended, Err(MdsError::Removed { .. })), "{ended:?}");
            until(&cluster, 1, left - 1).await;
            load.goes_on().await;
        }
        load.end(&cluster).await;
    });
}

#[test]
fn all_nodes_are_replaced_one_after_the_other_while_volumes_are_made() {
    simulate(async {
        let mut cluster = MdsGroup::start(3);
        let fleet = FakeChunkservers::start(&cluster, 1).await;
        let load = Load::start(&cluster);
        until(&cluster, 3, 0).await;
        for old in 0..3 {
            cluster.join();
            until(&cluster, 3, 1).await;
            remove(&cluster, u32::try_from(old + 1).expect("few")).await;
            let ended = cluster.nodes[old].exit().await;
            assert!(matches!(ended, Err(MdsError::Removed { .. })), "{ended:?}");
            until(&cluster, 3, 0).await;
            load.goes_on().await;
        }
        let now: BTreeSet<SocketAddr> = (3..6).map(|at| cluster.addr(at)).collect();
        assert_eq!(load.nodes.lock().expect("lock").iter().copied().collect::<BTreeSet<_>>(), now);
        for server in &fleet.servers {
            wait::for_value_async("the chunkservers to know the new nodes", || async {
                let named = server.known_mds.lock().expect("lock").clone();
                (named.into_iter().collect::<BTreeSet<_>>() == now).then_some(())
            })
            .await;
        }
        load.end(&cluster).await;
        // All of them lose power: they find each other without those that formed the cluster.
        for at in 3..6 {
            cluster.nodes[at].kill();
        }
        for at in 3..6 {
            cluster.restart(at);
        }
        until(&cluster, 3, 0).await;
        // A removed node that is started again is told so, and does not disturb.
        cluster.restart(0);
        assert!(matches!(cluster.nodes[0].exit().await, Err(MdsError::Removed { node: 1, .. })));
    });
}

#[test]
fn a_node_that_moves_to_another_address_is_found_there() {
    simulate(async {
        let mut cluster = MdsGroup::start(3);
        let (leader, _) = cluster.leader().await;
        until(&cluster, 3, 0).await;
        let moves = (leader + 1) % 3;
        cluster.nodes[moves].stop().await.expect("stop");
        let listen = ogee_test_network::new_address();
        let mut config = ogee_mds::MdsConfig {
            listen: listen.into(),
            bootstrap: false,
            ..cluster.nodes[moves].config.clone()
        };
        config.peers[moves].addr = listen.into();
        cluster.nodes[moves] = crate::harness::Node::start(config);
        let id = u32::try_from(moves + 1).expect("few");
        assert_eq!(number(&cluster, moves).await, id);
        let list = until(&cluster, 3, 0).await;
        assert_eq!(
            list.nodes.iter().find(|n| n.id == id).expect("listed").addr,
            listen.to_string()
        );
    });
}

#[test]
fn an_emptied_first_node_that_knows_nobody_forms_no_second_cluster() {
    simulate(async {
        let mut cluster = MdsGroup::start(1);
        let _fleet = FakeChunkservers::start(&cluster, 1).await;
        cluster.join();
        cluster.join();
        until(&cluster, 3, 0).await;
        cluster.nodes[0].kill();
        cluster.leader().await;
        cluster.restart_empty(0);
        let ended = cluster.nodes[0].exit().await.expect_err("it must not serve");
        assert!(matches!(ended, MdsError::SecondCluster { .. }), "{ended:?}");
        // As the line says: its directory goes, and its configuration names another node.
        let peer = ogee_mds::PeerConfig { id: 0, addr: cluster.addr(1).into() };
        cluster.nodes[0].config.peers = vec![peer];
        cluster.restart_empty(0);
        wait::for_value_async("it to join as a new node", || async {
            (number(&cluster, 0).await == 4).then_some(())
        })
        .await;
    });
}

#[test]
fn a_node_that_knows_more_than_restored_ones_does_not_go_on_with_other_tables() {
    simulate(async {
        let mut cluster = MdsGroup::start(3);
        let _fleet = FakeChunkservers::start(&cluster, 1).await;
        until(&cluster, 3, 0).await;
        let (third, mut c) = cluster.leader().await;
        let restored: Vec<usize> = (0..3).filter(|at| *at != third).collect();
        c.create_volume(create("before", GIB)).await.expect("made");
        let copies = tempfile::tempdir().expect("a folder");
        for at in &restored {
            cluster.nodes[*at].stop().await.expect("stopped");
            copy_folder(&cluster.nodes[*at].config.data_dir, &copies.path().join(at.to_string()));
            cluster.restart(*at);
            until(&cluster, 3, 0).await;
        }
        let (_, mut c) = cluster.leader().await;
        for n in 0..10 {
            c.create_volume(create(&format!("lost-{n}"), GIB)).await.expect("made");
        }
        for at in &restored {
            cluster.nodes[*at].kill();
            let dir = cluster.nodes[*at].config.data_dir.clone();
            std::fs::remove_dir_all(&dir).expect("removed");
            copy_folder(&copies.path().join(at.to_string()), &dir);
        }
        cluster.nodes[third].kill();
        restored.iter().for_each(|at| cluster.restart(*at));
        cluster.leader().await;
        cluster.restart(third);
        let ended = cluster.nodes[third].exit().await;
        assert!(matches!(ended, Err(MdsError::LogDivergence { .. })), "{ended:?}");
        // As the line says.
        cluster.restart_empty(third);
        wait::for_value_async("it to join as a new node", || async {
            (number(&cluster, third).await == 4).then_some(())
        })
        .await;
    });
}

#[test]
fn a_node_with_an_older_disk_is_named_and_replaced_as_the_list_says() {
    simulate(async {
        let mut cluster = MdsGroup::start(3);
        let _fleet = FakeChunkservers::start(&cluster, 1).await;
        until(&cluster, 3, 0).await;
        let (leader, _) = cluster.leader().await;
        let old = (leader + 1) % 3;
        cluster.nodes[old].stop().await.expect("stopped");
        let dir = cluster.nodes[old].config.data_dir.clone();
        let copy = tempfile::tempdir().expect("a folder");
        copy_folder(&dir, &copy.path().join("mds"));
        cluster.restart(old);
        until(&cluster, 3, 0).await;
        let (_, mut c) = cluster.leader().await;
        for n in 0..10 {
            c.create_volume(create(&format!("v{n}"), GIB)).await.expect("made");
        }
        let id = u32::try_from(old + 1).expect("few");
        wait::for_value_async("the node to have everything", || async {
            let list = listed(&cluster).await?;
            list.nodes.iter().any(|n| n.id == id && n.up && n.behind == 0).then_some(())
        })
        .await;
        cluster.nodes[old].kill();
        std::fs::remove_dir_all(&dir).expect("removed");
        copy_folder(&copy.path().join("mds"), &dir);
        cluster.restart(old);
        let list = wait::for_value_async("its disk to be known as older", || async {
            listed(&cluster).await.filter(|list| {
                list.nodes.iter().any(|n| n.id == id && n.role() == m::MdsRole::OlderCopy && !n.up)
            })
        });
        assert_eq!(list.await.may_fail, 0, "its vote is worth nothing");
        remove(&cluster, id).await;
        let ended = cluster.nodes[old].exit().await;
        assert!(matches!(ended, Err(MdsError::Removed { .. })), "{ended:?}");
        cluster.restart_empty(old);
        assert_eq!(until(&cluster, 3, 0).await.may_fail, 1);
    });
}

/// A removed node probes all former peers at each start.
#[test]
fn a_removed_learner_ends_while_another_removed_node_keeps_restarting() {
    simulate(async {
        let mut cluster = MdsGroup::start(1);
        let _fleet = FakeChunkservers::start(&cluster, 1).await;
        let restarting = cluster.join();
        let learner = cluster.join();
        until(&cluster, 3, 0).await;
        remove(&cluster, number(&cluster, restarting).await).await;
        cluster.nodes[restarting].exit().await.expect_err("removed");
        until(&cluster, 1, 1).await;
        remove(&cluster, number(&cluster, learner).await).await;
        for _ in 0..10 {
            cluster.restart(restarting);
            cluster.nodes[restarting].exit().await.expect_err("removed");
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        let ended =
            tokio::time::timeout(Duration::from_millis(1), cluster.nodes[learner].exit()).await;
        assert!(matches!(ended, Ok(Err(MdsError::Removed { .. }))), "{ended:?}");
    });
}

#[test]
fn a_removal_does_not_count_on_a_node_that_has_just_died() {
    simulate(async {
        let mut cluster = MdsGroup::start(3);
        let _fleet = FakeChunkservers::start(&cluster, 1).await;
        until(&cluster, 3, 0).await;
        let (leader, mut c) = cluster.leader().await;
        let id = number(&cluster, (leader + 1) % 3).await;
        cluster.nodes[(leader + 2) % 3].kill();
        let refusal = c.remove_mds_node(m::RemoveMdsNodeRequest { id }).await.expect_err("refused");
        assert!(refusal.message().contains("would have no majority"), "{refusal}");
    });
}
