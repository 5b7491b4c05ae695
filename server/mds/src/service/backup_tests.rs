//! What the MDS does for backups: temporary snapshots, and the parents of clones.

use super::subjects::Subjects;
use super::tests::service_on;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::outcome::SnapshotInfo;
use ogee_mds_machine::snapshots::rows::Consistency::Detached;
use ogee_mds_machine::test_machine::{GIB, TestMachine, backup_of};
use ogee_network::net::Network;
use ogee_proto::mds as m;
use std::sync::Arc;
use std::time::Duration;

/// The volume `a` with these snapshots, whose ids count from 1.
fn with_snapshots(names: &[&str]) -> (TestMachine, Vec<SnapshotInfo>) {
    let mut bench = TestMachine::with_pool(1);
    bench.create("a", GIB).unwrap();
    let taken = names.iter().map(|name| bench.snapshot("a", Some(name), Detached).unwrap());
    let taken = taken.collect();
    (bench, taken)
}

fn serve(bench: TestMachine) -> Arc<Subjects> {
    service_on(bench, Network::new(None).unwrap()).0
}

async fn left_after(mds: &Subjects, rounds: u32) -> Vec<u64> {
    for _ in 0..rounds {
        mds.backup_snapshots.expire_snapshots().await.unwrap();
    }
    let left = mds.snapshots.list_snapshots(m::ListSnapshotsRequest { path: "a".into() }).await;
    left.unwrap().snapshots.iter().map(|snapshot| snapshot.id).collect()
}

#[tokio::test(start_paused = true)]
async fn the_snapshot_of_a_command_ends_a_minute_after_its_last_renewal() {
    let mds = serve(with_snapshots(&["backup-mine", ".backup-alive", ".backup-killed"]).0);
    assert_eq!(left_after(&mds, 60).await, [1, 2, 3]);
    let renewal = m::RenewSnapshotsRequest { snapshots: vec![2] };
    mds.backup_snapshots.renew_snapshots(renewal).await.unwrap();
    assert_eq!(left_after(&mds, 60).await, [1, 2]);
    assert_eq!(left_after(&mds, 1).await, [1]);
}

#[tokio::test(start_paused = true)]
async fn the_snapshot_of_a_task_lasts_exactly_as_long_as_the_task() {
    let mds = serve(with_snapshots(&[".backup-task-1", ".backup-task-2"]).0);
    let request = backup_of("a").request("main".into(), vec![]);
    let id = mds.service_tasks.create_service_task(request).await.unwrap().id;
    assert_eq!(left_after(&mds, 200).await, [id]);
    mds.service_tasks.cancel_service_task(m::ServiceTaskRequest { id }).await.unwrap();
    assert!(left_after(&mds, 1).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn hidden_parents_are_listed_and_readable_and_a_rollback_is_no_clone() {
    let (mut bench, of_a) = with_snapshots(&["s"]);
    bench.clone_of(&of_a[0], "b").unwrap();
    let of_live = bench.snapshot("b", None, Detached).unwrap();
    bench.clone_of(&of_live, "c").unwrap();
    bench.snapshot("c", Some("s"), Detached).unwrap();
    bench.rollback("c", "s").unwrap();
    let snapshot = bench.snapshot("c", Some("now"), Detached).unwrap().id.0;
    for path in ["a", "c"] {
        bench.run(Command::DeleteSnapshot { path: path.into(), name: "s".into() }).unwrap();
    }
    bench.delete("a").unwrap();

    let mds = serve(bench);
    let parents = mds.backup_snapshots.list_clone_parents(m::SnapshotRequest { snapshot }).await;
    let names = Vec::from_iter(parents.unwrap().snapshots.into_iter().map(|parent| parent.name));
    assert_eq!(names, [".clone-2", ".deleted-1"]);
    let reads = async |volume, name: &str| {
        let snapshot = name.into();
        let r = m::AttachVolumeRequest { volume, snapshot, read_only: true, ..Default::default() };
        mds.attaches.attach_volume(None, r).await.is_ok()
    };
    assert!(reads(2, ".clone-2").await && reads(1, ".deleted-1").await);
    assert!(!reads(1, "id:1").await && !reads(3, ".deleted-3").await);
}

#[tokio::test(start_paused = true)]
async fn a_claim_passes_on_when_its_holder_releases_it_or_is_silent() {
    let mds = serve(with_snapshots(&["s"]).0);
    let ask = async |claimant, release| {
        let request = m::ClaimParentRequest { snapshot: 1, claimant, release };
        mds.backup_snapshots.claim_parent(request).await.unwrap().granted
    };
    assert!(ask(1, false).await && !ask(2, true).await && !ask(2, false).await);
    assert!(ask(1, true).await && ask(2, false).await && !ask(1, false).await);
    tokio::time::advance(Duration::from_secs(15)).await;
    assert!(ask(1, false).await);
}
