//! An MDS whose data folder was put back to an older copy: it notices, and gives no orders.

use crate::harness::{FakeChunkservers, GIB, MdsGroup, attach, copy_folder, create, refused};
use crate::virtual_time::simulate;
use ogee_proto::mds as m;
use ogee_test_support::wait;
use std::sync::atomic::Ordering;

#[test]
fn restored_metadata_gives_no_number_out_a_second_time() {
    simulate(async {
        let mut cluster = MdsGroup::start(1);
        let fleet = FakeChunkservers::start(&cluster, 1).await;
        let (_, mut c) = cluster.leader().await;
        c.create_volume(create("a", GIB)).await.expect("create");
        let guest = c.attach_volume(attach("a", 7, false)).await.expect("attach").into_inner();
        let folder = cluster.nodes[0].config.data_dir.clone();
        let kept = folder.with_extension("kept");
        let newer = folder.with_extension("newer");
        cluster.nodes[0].stop().await.expect("stops");
        copy_folder(&folder, &kept);
        cluster.restart(0);
        let (_, mut c) = cluster.leader().await;
        let secret = c.create_volume(create("secret", GIB)).await.expect("create").into_inner();
        wait::for_value_async("a chunkserver that has seen it", || async {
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

        cluster.nodes[0].stop().await.expect("stops");
        std::fs::rename(&folder, &newer).expect("move away");
        copy_folder(&kept, &folder);
        cluster.restart(0);
        let (_, mut c) = cluster.leader().await;
        let text = wait::for_value_async("a refusal that says why", || {
            let mut c = c.clone();
            async move {
                let (kind, text) = refused(c.create_volume(create("new", GIB)).await);
                assert!(kind.passes(), "{kind:?}");
                text.contains("older than the cluster").then_some(text)
            }
        })
        .await;
        assert!(text.contains("ogee admin mds recover"), "{text}");
        refused(c.attach_volume(attach("a", 8, true)).await);
        let watch = crate::harness::watch(&guest, 7);
        let (kind, _) = refused(c.watch_attach(watch).await.map(|_| tonic::Response::new(())));
        assert!(kind.passes(), "a guest that runs must not be told that it is over");
        let (_, text) = refused(c.finish_recovery(m::FinishRecoveryRequest::default()).await);
        assert!(text.contains("begin again"), "a recovery that never began cannot finish: {text}");
        let status = c.cluster_status(m::Empty {}).await.expect("status").into_inner();
        assert_ne!(status.outdated_by, 0);
        assert!(fleet.servers.iter().any(|s| s.warned.load(Ordering::SeqCst)));

        // The newest copy is in its place again: everything continues.
        cluster.nodes[0].stop().await.expect("stops");
        std::fs::remove_dir_all(&folder).expect("remove");
        std::fs::rename(&newer, &folder).expect("back");
        cluster.restart(0);
        let (_, mut c) = cluster.leader().await;
        let new = c.create_volume(create("new", GIB)).await.expect("create").into_inner();
        assert!(new.layer > secret.layer);
    });
}

#[test]
fn an_mds_with_current_metadata_takes_no_copies() {
    simulate(async {
        let cluster = MdsGroup::start(1);
        let (_, mut c) = cluster.leader().await;
        let state = c.gather_recovery(m::GatherRecoveryRequest::default()).await.expect("gather");
        let piece = m::CopyPiece { recovery: state.into_inner().recovery, ..Default::default() };
        let (_, text) = refused(c.offer_copy(piece).await);
        assert!(text.contains("begin again"), "{text}");
    });
}
