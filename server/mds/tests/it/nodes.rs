//! Three nodes: the leader dies again and again, and nothing that was answered is lost.

use crate::harness::{
    Client, FakeChunkservers, GIB, MdsGroup, attach, create, kind, snapshot_of, watch,
};
use crate::virtual_time::simulate;
use ogee_proto::MdsErrorKind;
use ogee_proto::mds::attach_event::Event;
use ogee_proto::mds::{self as m};
use ogee_raft::RaftTuning;
use ogee_test_support::wait;
use std::collections::BTreeSet;

/// Creates a volume at whichever node leads; a name that is taken was made by an attempt without an
/// answer.
async fn create_anywhere(cluster: &MdsGroup, path: &str) {
    wait::for_value_async("a volume to be created", || async {
        let (_, mut c) = cluster.leader().await;
        match c.create_volume(create(path, GIB)).await {
            Ok(_) => Some(()),
            Err(e) if kind(&e) == Some(MdsErrorKind::AlreadyExists) => Some(()),
            Err(_) => None,
        }
    })
    .await;
}

async fn paths(c: &mut Client) -> BTreeSet<String> {
    let request = m::ListVolumesRequest {
        directory: String::new(),
        recursive: true,
        start_after: String::new(),
        limit: 0,
    };
    let list = c.list_volumes(request).await.expect("list").into_inner();
    list.volumes.into_iter().map(|v| v.path).collect()
}

#[test]
fn a_leader_that_dies_takes_nothing_along() {
    simulate(async {
        let mut cluster = MdsGroup::start(3);
        let _fleet = FakeChunkservers::start(&cluster, 2).await;
        let mut expected = BTreeSet::new();
        for round in 0..4 {
            for n in 0..10 {
                let path = format!("r{round}-v{n}");
                create_anywhere(&cluster, &path).await;
                expected.insert(path);
            }
            let (leader, mut c) = cluster.leader().await;
            let grant =
                c.attach_volume(attach("r0-v0", 5, false)).await.expect("attach").into_inner();
            let mut stream = c.watch_attach(watch(&grant, 5)).await.expect("watch").into_inner();
            assert!(stream.message().await.expect("stream").is_some());
            cluster.nodes[leader].kill();
            assert!(
                !matches!(stream.message().await, Ok(Some(_))),
                "the stream ends with its node"
            );
            let (next, mut c) = cluster.leader().await;
            assert_ne!(next, leader);
            assert_eq!(paths(&mut c).await, expected);
            // The attach is known at the new leader: its client comes back, another one is refused.
            let other =
                c.attach_volume(attach("r0-v0", 6, false)).await.expect_err("it may come back");
            assert_eq!(kind(&other), Some(MdsErrorKind::Unavailable));
            let mut stream = c.watch_attach(watch(&grant, 5)).await.expect("watch").into_inner();
            let first = stream.message().await.expect("stream").and_then(|e| e.event);
            assert!(matches!(first, Some(Event::State(_))));
            let other = c.attach_volume(attach("r0-v0", 6, false)).await.expect_err("it is back");
            assert_eq!(kind(&other), Some(MdsErrorKind::Attached));
            cluster.restart(leader);
        }
    });
}

#[test]
fn a_node_that_was_away_catches_up_and_can_lead() {
    simulate(async {
        let mut cluster = MdsGroup::start(3);
        let _fleet = FakeChunkservers::start(&cluster, 2).await;
        let (leader, mut c) = cluster.leader().await;
        let away = (leader + 1) % 3;
        cluster.nodes[away].stop().await.expect("stop");
        for n in 0..30 {
            c.create_volume(create(&format!("v{n}"), GIB)).await.expect("two of three are enough");
        }
        let snapshot =
            c.create_snapshot(snapshot_of("v0", "s")).await.expect("snapshot").into_inner();
        cluster.restart(away);
        // The third node goes, so that the one that was away has to have everything.
        let third = (leader + 2) % 3;
        cluster.nodes[third].kill();
        let (_, mut c) = cluster.leader().await;
        create_anywhere(&cluster, "after").await;
        assert_eq!(paths(&mut c).await.len(), 31);
        cluster.restart(third);
        cluster.nodes[leader].kill();
        let (_, mut c) = cluster.leader().await;
        assert_eq!(paths(&mut c).await.len(), 31);
        let list = c
            .list_snapshots(m::ListSnapshotsRequest { path: "v0".into() })
            .await
            .expect("list")
            .into_inner();
        assert_eq!(list.snapshots, vec![snapshot]);
    });
}

#[test]
fn a_minority_answers_nothing() {
    simulate(async {
        let mut cluster = MdsGroup::start(3);
        let (leader, mut c) = cluster.leader().await;
        for at in (0..3).filter(|at| *at != leader) {
            cluster.nodes[at].kill();
        }
        // Its lease ends before any other node could be elected. From then on its answer may be
        // stale.
        tokio::time::sleep(RaftTuning::default().election_max).await;
        c.cluster_status(m::Empty {}).await.expect_err("it has no lease");
        let refused = c.create_volume(create("a", GIB)).await.expect_err("no majority");
        assert!(
            matches!(kind(&refused), Some(MdsErrorKind::Unavailable | MdsErrorKind::NotLeader)),
            "{refused:?}"
        );
    });
}
