//! Every kind of refusal, as a client sees it, with its gRPC code.

use crate::harness::{
    FakeChunkservers, GIB, MdsGroup, allocate, attach, create, heartbeat, kind, leader_of,
    registration, snapshot_of,
};
use crate::virtual_time::simulate;
use ogee_proto::MdsErrorKind as K;
use ogee_proto::mds::{self as m};
use ogee_test_support::wait;
use tonic::{Code, Status};

fn check<T: std::fmt::Debug>(
    result: Result<tonic::Response<T>, Status>,
    why: K,
    code: Code,
) -> Status {
    let status = result.expect_err("a refusal");
    assert_eq!((kind(&status), status.code()), (Some(why), code), "{status:?}");
    assert!(!status.message().is_empty());
    status
}

#[test]
fn names_owners_and_arguments() {
    simulate(async {
        let cluster = MdsGroup::start(1);
        let _fleet = FakeChunkservers::start(&cluster, 1).await;
        let (_, mut c) = cluster.leader().await;
        let stat = m::StatVolumeRequest { path: "x".into() };
        check(c.stat_volume(stat).await, K::NotFound, Code::NotFound);
        c.create_volume(create("a", GIB)).await.expect("create");
        check(c.create_volume(create("a", GIB)).await, K::AlreadyExists, Code::AlreadyExists);
        let status = check(
            c.create_volume(create("a b", GIB)).await,
            K::InvalidArgument,
            Code::InvalidArgument,
        );
        assert_eq!(
            status.message(),
            "bad path: ' ' is not allowed; use letters, digits, '.', '_' and '-'"
        );
        check(c.create_volume(create("b", 1000)).await, K::InvalidArgument, Code::InvalidArgument);
        let reserved = snapshot_of("a", ".clone-1");
        check(c.create_snapshot(reserved).await, K::InvalidArgument, Code::InvalidArgument);
        let delete = m::DeleteVolumeRequest { path: "a".into() };
        let mut delete = tonic::Request::new(delete);
        let viewer = "viewer:bob".parse().expect("a value");
        delete.metadata_mut().insert(ogee_proto::PRINCIPAL_METADATA, viewer);
        check(c.delete_volume(delete).await, K::Denied, Code::PermissionDenied);
    });
}

#[test]
fn users_fences_and_limits() {
    simulate(async {
        let cluster = MdsGroup::start(1);
        let fleet = FakeChunkservers::start(&cluster, 1).await;
        let (_, mut c) = cluster.leader().await;
        c.create_volume(create("a", GIB)).await.expect("create");
        let first = c.attach_volume(attach("a", 1, false)).await.expect("attach").into_inner();
        // A client that was just there may come back, so asking again later is right; one that is
        // there is not waited for.
        check(c.attach_volume(attach("a", 2, false)).await, K::Unavailable, Code::Unavailable);
        let _stream = c.watch_attach(crate::harness::watch(&first, 1)).await.expect("watch");
        check(c.attach_volume(attach("a", 2, false)).await, K::Attached, Code::FailedPrecondition);
        c.attach_volume(attach("a", 2, true)).await.expect("steal");
        check(c.allocate_segment(allocate(&first, 0)).await, K::Fenced, Code::Aborted);
        let volume = first.volume.as_ref().expect("volume").id;
        let epoch = first.epoch;
        check(
            c.detach_volume(m::DetachVolumeRequest { volume, epoch, unclean: false }).await,
            K::Fenced,
            Code::Aborted,
        );
        c.detach_volume(m::DetachVolumeRequest { volume, epoch: epoch + 1, unclean: false })
            .await
            .expect("detach");
        c.create_snapshot(snapshot_of("a", "s")).await.expect("snapshot");
        let inside = m::CreateVolumeRequest {
            path: "full/a".into(),
            size_bytes: 512,
            create_parents: true,
            ..Default::default()
        };
        c.create_volume(inside).await.expect("create");
        let delete = m::DeleteVolumeRequest { path: "full".into() };
        check(c.delete_volume(delete).await, K::InUse, Code::FailedPrecondition);
        let layout =
            m::GetLayoutRequest { layer: first.layer, first: 0, count: 5000, ..Default::default() };
        check(c.get_layout(layout).await, K::Limit, Code::OutOfRange);
        // What cannot be done now: a segment while nothing can seal it.
        fleet.stick(true);
        let grant = c.attach_volume(attach("a", 3, false)).await.expect("attach").into_inner();
        let placed = c.allocate_segment(allocate(&grant, 0)).await;
        check(placed, K::Unavailable, Code::Unavailable);
    });
}

#[test]
fn a_new_disk_at_the_address_of_an_old_one() {
    simulate(async {
        let cluster = MdsGroup::start(1);
        let (_, mut c) = cluster.leader().await;
        c.register_chunkserver(registration(1)).await.expect("register");
        let new = m::RegisterChunkserverRequest { addr: registration(1).addr, ..registration(9) };
        let reply = c.register_chunkserver(new.clone()).await.expect("an answer").into_inner();
        assert_eq!(reply.holder.map(|holder| holder.chunkserver), Some(1));
        c.register_chunkserver(m::RegisterChunkserverRequest { new_disk: true, ..new })
            .await
            .expect("register");
        let list = c.list_chunkservers(m::Empty {}).await.expect("list").into_inner().chunkservers;
        assert_eq!(
            list.iter().map(|s| s.state()).collect::<Vec<_>>(),
            [m::ChunkserverState::Down, m::ChunkserverState::Up],
            "the old one is gone before its silence is noticed"
        );
    });
}

#[test]
fn room_and_identities() {
    simulate(async {
        let cluster = MdsGroup::start(1);
        let (_, mut c) = cluster.leader().await;
        let known = c.register_chunkserver(registration(1)).await.expect("register").into_inner();
        let pool = m::CreatePoolRequest { name: "default".into(), replicas: 3, copysets: 0 };
        check(c.create_pool(pool.clone()).await, K::NoSpace, Code::ResourceExhausted);
        let many = m::CreatePoolRequest { replicas: 1, copysets: 51, ..pool.clone() };
        check(c.create_pool(many).await, K::Limit, Code::OutOfRange);
        let nine = m::CreatePoolRequest { replicas: 9, ..pool.clone() };
        check(c.create_pool(nine).await, K::InvalidArgument, Code::InvalidArgument);
        let foreign =
            m::RegisterChunkserverRequest { cluster: vec![1; 16].into(), ..registration(2) };
        check(c.register_chunkserver(foreign).await, K::WrongCluster, Code::Unauthenticated);
        let anonymous = m::RegisterChunkserverRequest { incarnation: 0, ..registration(2) };
        check(c.register_chunkserver(anonymous).await, K::InvalidArgument, Code::InvalidArgument);
        let older = m::RegisterChunkserverRequest { level: 1, ..registration(2) };
        check(c.register_chunkserver(older).await, K::InvalidArgument, Code::InvalidArgument);
        let m::RegisterChunkserverRequest { uuid, addr, .. } = registration(1);
        let own = m::HeartbeatRequest {
            chunkserver: known.id,
            cluster: known.cluster,
            uuid,
            addr,
            ..heartbeat()
        };
        let other_disk = m::HeartbeatRequest { uuid: vec![7; 16].into(), ..own.clone() };
        check(c.heartbeat(other_disk).await, K::WrongCluster, Code::Unauthenticated);
        let older = m::HeartbeatRequest { level: 1, ..own.clone() };
        check(c.heartbeat(older).await, K::InvalidArgument, Code::InvalidArgument);
        // One replica on a disk that is full.
        c.create_pool(m::CreatePoolRequest { replicas: 1, ..pool }).await.expect("pool");
        c.heartbeat(m::HeartbeatRequest { full: true, ..own }).await.expect("heartbeat");
        c.create_volume(create("a", GIB)).await.expect("create");
        let grant = c.attach_volume(attach("a", 1, false)).await.expect("attach").into_inner();
        check(c.allocate_segment(allocate(&grant, 0)).await, K::NoSpace, Code::ResourceExhausted);
    });
}

#[test]
fn a_follower_names_the_leader() {
    simulate(async {
        let cluster = MdsGroup::start(3);
        let (leader, _) = cluster.leader().await;
        let expected = cluster.addr(leader).to_string();
        for at in (0..3).filter(|at| *at != leader) {
            let mut c = crate::harness::client(cluster.addr(at));
            let named = wait::for_value_async("the follower to know the leader", || {
                let mut c = c.clone();
                async move {
                    c.cluster_status(m::Empty {})
                        .await
                        .err()
                        .map(|e| leader_of(&e))
                        .filter(|l| !l.is_empty())
                }
            });
            assert_eq!(named.await, expected);
            let status = check(
                c.create_volume(create("a", GIB)).await,
                K::NotLeader,
                Code::FailedPrecondition,
            );
            assert_eq!(leader_of(&status), expected);
        }
    });
}
