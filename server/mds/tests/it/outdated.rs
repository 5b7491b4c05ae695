//! An MDS whose data folder was put back to an older copy: it notices, and gives no orders.

use crate::cluster::{Cluster, Fleet, GIB, attach, create, poll, refused};
use ogee_proto::mds as m;
use std::path::Path;
use std::sync::atomic::Ordering;

fn copy(from: &Path, to: &Path) {
    let done = std::process::Command::new("cp").arg("-a").arg(from).arg(to).status().expect("cp");
    assert!(done.success());
}

#[tokio::test]
async fn restored_metadata_gives_no_number_out_a_second_time() {
    let mut cluster = Cluster::start(1);
    let fleet = Fleet::start(&cluster, 1).await;
    let (_, mut c) = cluster.leader().await;
    c.create_volume(create("a", GIB)).await.expect("create");
    let guest = c.attach_volume(attach("a", 7, false)).await.expect("attach").into_inner();
    let folder = cluster.nodes[0].config.data_dir.clone();
    let kept = folder.with_extension("kept");
    let newer = folder.with_extension("newer");
    cluster.nodes[0].stop().expect("stops");
    copy(&folder, &kept);
    cluster.restart(0);
    let (_, mut c) = cluster.leader().await;
    let secret = c.create_volume(create("secret", GIB)).await.expect("create").into_inner();
    poll("a chunkserver that has seen it", || async {
        let seen = fleet.servers[0].seen.lock().expect("lock").clone()?;
        let now = c
            .clone()
            .copy_metadata(m::CopyMetadataRequest::default())
            .await
            .ok()?
            .into_inner()
            .version?;
        (seen == now).then_some(())
    })
    .await;

    cluster.nodes[0].stop().expect("stops");
    std::fs::rename(&folder, &newer).expect("move away");
    copy(&kept, &folder);
    cluster.restart(0);
    let (_, mut c) = cluster.leader().await;
    let text = poll("a refusal that says why", || {
        let mut c = c.clone();
        async move {
            let (kind, text) = refused(c.create_volume(create("new", GIB)).await);
            assert!(kind.passes(), "{kind:?}");
            text.contains("older than the cluster").then_some(text)
        }
    })
    .await;
    assert!(text.contains("ogee mds recover"), "{text}");
    refused(c.attach_volume(attach("a", 8, true)).await);
    let watch = crate::cluster::watch(&guest, 7);
    let (kind, _) = refused(c.watch_attach(watch).await.map(|_| tonic::Response::new(())));
    assert!(kind.passes(), "a guest that runs must not be told that it is over");
    let (_, text) = refused(c.finish_recovery(m::FinishRecoveryRequest::default()).await);
    assert!(text.contains("begin again"), "a recovery that never began cannot finish: {text}");
    let status = c.cluster_status(m::Empty {}).await.expect("status").into_inner();
    assert_ne!(status.outdated_by, 0);
    assert!(fleet.servers.iter().any(|s| s.warned.load(Ordering::SeqCst)));

    // The newest copy is in its place again: everything goes on.
    cluster.nodes[0].stop().expect("stops");
    std::fs::remove_dir_all(&folder).expect("remove");
    std::fs::rename(&newer, &folder).expect("back");
    cluster.restart(0);
    let (_, mut c) = cluster.leader().await;
    let new = c.create_volume(create("new", GIB)).await.expect("create").into_inner();
    assert!(new.layer > secret.layer);
}
