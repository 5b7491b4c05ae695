//! The work of a call must not grow with the cluster. These tests count it, and do not time it.

use super::rpc::MdsService;
use super::subjects::Subjects;
use super::tests::service_on;
use crate::call::caller::Caller;
use crate::call::error::Result;
use crate::chunkservers::pacing::pace;
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use ogee_common::clock;
use ogee_common::id::{ChunkserverId, PoolId};
use ogee_common::limits::HEARTBEAT_INTERVAL;
use ogee_mds_machine::cluster::rows::MetadataVersion;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::placement::topology::Registration;
use ogee_mds_machine::test_machine::{CLUSTER, GIB, TestMachine, register, registration};
use ogee_mds_machine::tx::ROWS_DECODED;
use ogee_proto::grpc::services::*;
use ogee_proto::mds;
use std::sync::Arc;
use std::time::Duration;
use tonic::Request;

async fn cluster(chunkservers: u16, copysets: u32, volumes: u32) -> Arc<Subjects> {
    let mut bench = TestMachine::with_pool(copysets);
    for n in 4..=chunkservers {
        let uuid = u128::from(n).to_be_bytes();
        let addr = format!("127.0.0.1:{}", 9000 + n);
        bench.run(register(Registration { uuid, addr, ..registration(4) })).unwrap();
    }
    for n in 1..=volumes {
        bench.create(&format!("v{n}"), GIB).unwrap();
    }
    let (subjects, _) = service_on(bench, Default::default());
    subjects.heartbeats.heartbeat(heartbeat(0)).await.unwrap();
    subjects
}

fn heartbeat(peers_digest: u64) -> mds::HeartbeatRequest {
    let Registration { uuid, addr, .. } = registration(1);
    mds::HeartbeatRequest {
        chunkserver: 1,
        uuid: uuid.to_vec().into(),
        addr,
        cluster: CLUSTER.to_vec().into(),
        incarnation: 1,
        level: ogee_proto::feature_level(),
        peers_digest,
        ..Default::default()
    }
}

async fn rows_read<T>(call: impl Future<Output = Result<T>>) -> u64 {
    ROWS_DECODED.set(0);
    call.await.unwrap();
    ROWS_DECODED.get()
}

#[tokio::test(start_paused = true)]
async fn heartbeats_and_lookups_read_no_more_rows_among_many_chunkservers() {
    let work = async |chunkservers| {
        let subjects = cluster(chunkservers, 4, 0).await;
        let lookup = subjects.topology.get_copysets(mds::GetCopysetsRequest { ids: vec![1] });
        [rows_read(subjects.heartbeats.heartbeat(heartbeat(0))).await, rows_read(lookup).await]
    };
    assert_eq!(work(100).await, work(3).await);
}

#[tokio::test(start_paused = true)]
async fn a_large_cluster_holds_replies_to_heartbeats_back_unless_they_carry_a_task() {
    let held_ms = async |subjects: &Subjects, request| {
        let began = clock::now();
        subjects.heartbeats.heartbeat(request).await.unwrap();
        began.elapsed().as_millis()
    };
    assert_eq!(held_ms(&*cluster(250, 1, 0).await, heartbeat(0)).await, 0);
    assert_eq!(held_ms(&*cluster(500, 1, 0).await, heartbeat(0)).await, 500);
    let subjects = cluster(700, 1, 0).await;
    assert_eq!(held_ms(&subjects, heartbeat(0)).await, 750);

    let tasks = vec![mds::LayerTask::default()];
    let with_task = mds::HeartbeatReply { tasks, ..Default::default() };
    assert!(pace(&subjects.core, &with_task).now_or_never().is_some());
}

/// Otherwise a busy leader would answer so late that the chunkserver gives up on it.
#[tokio::test(start_paused = true)]
async fn the_time_that_a_heartbeat_waited_for_its_turn_shortens_its_hold() {
    let subjects = cluster(700, 1, 0).await;
    for (waited_ms, held_ms) in [(300, 450), (900, 0)] {
        let caller = Caller::of(&Request::new(()), false).unwrap();
        tokio::time::sleep(Duration::from_millis(waited_ms)).await;
        let began = clock::now();
        caller.runs(pace(&subjects.core, &mds::HeartbeatReply::default())).await.unwrap();
        assert_eq!(began.elapsed().as_millis(), held_ms);
    }
}

#[tokio::test(start_paused = true)]
async fn a_chunkserver_gets_its_peers_only_when_they_have_changed() {
    let subjects = cluster(3, 1, 0).await;
    let first = subjects.heartbeats.heartbeat(heartbeat(0)).await.unwrap();
    let peers = async || {
        subjects.heartbeats.heartbeat(heartbeat(first.peers_digest)).await.unwrap().peers.len()
    };
    assert_eq!((first.peers.len(), peers().await), (3, 0));
    subjects.core.propose(register(registration(4))).await.unwrap();
    assert_eq!(peers().await, 4);
}

#[tokio::test(start_paused = true)]
async fn status_counts_volumes_without_reading_them() {
    let work = async |volumes| {
        let subjects = cluster(3, 1, volumes).await;
        subjects
            .core
            .propose(Command::DeleteVolume { path: "v1".into(), takes: false })
            .await
            .unwrap();
        let rows = rows_read(subjects.health.cluster_status()).await;
        let status = subjects.health.cluster_status().await.unwrap();
        assert_eq!(status.volumes, volumes - 1);
        assert_eq!(status.provisioned_bytes, u64::from(volumes - 1) * 3 * GIB);
        rows
    };
    assert_eq!(work(100).await, work(2).await);
}

#[tokio::test(start_paused = true)]
async fn the_copysets_of_a_large_pool_are_listed_once_for_many_segments() {
    let subjects = cluster(3, 300, 0).await;
    let work = || rows_read(async { subjects.segments.candidates(PoolId(1)) });
    assert!(work().await > 300);
    assert_eq!(work().await, 0);
    tokio::time::advance(HEARTBEAT_INTERVAL).await;
    assert!(work().await > 300);
}

#[tokio::test(start_paused = true)]
async fn the_space_of_many_layers_is_counted_in_steps_and_not_by_the_call() {
    let subjects = cluster(3, 1, 50).await;
    let report = |disk, layers, newest_bytes| {
        let layer = |layer| mds::LayerSpace { layer, newest_bytes, ..Default::default() };
        let layers = (1..=layers).map(layer).collect();
        subjects
            .usage
            .spaces
            .note(ChunkserverId(disk), &mds::SpaceReport { layers, ..Default::default() });
    };
    let space = |path: &str| subjects.usage.get_space(mds::GetSpaceRequest { path: path.into() });
    report(1, 7000, 5);
    report(1, 5500, 1);
    report(2, 5500, 2);
    for _ in 0..6 {
        assert_eq!(space("").await.unwrap().counted, 0);
        subjects.usage.survey_space().unwrap();
    }
    assert_eq!(rows_read(space("")).await, 0);
    let all = space("").await.unwrap();
    assert_eq!((all.counted, all.volume_bytes, all.unread_bytes), (2, 50 * 3, 5450 * 3));
    assert_eq!(space("v7").await.unwrap().volume_bytes, 3);
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_hands_out_one_copy_of_the_metadata_to_a_few_at_a_time() {
    let subjects = cluster(3, 1, 0).await;
    let old = MetadataVersion::default();
    let now = MetadataVersion { revision: 1, ..old };
    let is_due = |n: &u32| subjects.copies.is_due(ChunkserverId(n + 10), *n as usize, old, now);
    assert_eq!((0..1000).filter(is_due).collect::<Vec<_>>(), [0, 1, 2, 3, 4, 5]);
    tokio::time::advance(Duration::from_secs(1)).await;
    assert_eq!((0..1000).filter(is_due).collect::<Vec<_>>(), [6]);

    let fetch = async || subjects.copies.copy_metadata(Default::default()).await.unwrap().copy;
    let copies = join_all((0..6).map(|_| fetch())).await;
    assert_eq!(copies, [copies[0]; 6]);
}

#[tokio::test(start_paused = true)]
async fn a_backup_has_every_change_but_its_retry_does_not_copy_again() {
    let subjects = cluster(3, 1, 0).await;
    let back_up = async |copy| {
        subjects
            .copies
            .copy_metadata(mds::CopyMetadataRequest { copy, page: 0 })
            .await
            .unwrap()
            .version
    };
    let first = back_up(7).await;
    subjects.core.propose(Command::PauseRebalance { paused: true }).await.unwrap();
    assert_eq!(back_up(7).await, first);
    assert_ne!(back_up(8).await, first);
}

#[tokio::test(start_paused = true)]
async fn copies_that_are_made_for_one_backup_have_different_ids() {
    let id_from_a_new_leader = async || {
        let request = mds::CopyMetadataRequest { copy: 7, page: 0 };
        cluster(3, 1, 0).await.copies.copy_metadata(request).await.unwrap().copy
    };
    assert_ne!(id_from_a_new_leader().await, id_from_a_new_leader().await);
}

#[tokio::test(start_paused = true)]
async fn a_burst_of_calls_holds_up_neither_other_tasks_nor_a_heartbeat() {
    let subjects = cluster(3, 1, 0).await;
    let service = MdsService { nodes: subjects.core.nodes.clone(), subjects: Some(subjects) };
    let status = |service: MdsService| {
        tokio::spawn(async move { service.cluster_status(Request::new(mds::Empty {})).await })
    };
    let burst: Vec<_> = std::iter::repeat_n(service.clone(), 200).map(status).collect();
    let behind = tokio::spawn(async move {
        let answered = || burst.iter().filter(|call| call.is_finished()).count();
        assert!(answered() <= 1, "a task such as Raft's has waited for {} calls", answered());
        service.heartbeat(Request::new(heartbeat(0))).await.unwrap();
        assert!(answered() < 10, "the heartbeat has waited for {} calls", answered());
        assert!(join_all(burst).await.into_iter().all(|reply| reply.unwrap().is_ok()));
    });
    behind.await.unwrap();
}
