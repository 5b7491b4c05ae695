//! Calls that take a volume from the client that has it. Refused, they are not noticed by that
//! client.

use crate::harness::{attach, create, refused, snapshot_of, watch};
use crate::quiesce::{next, started};
use crate::virtual_time::simulate;
use ogee_proto::MdsErrorKind;
use ogee_proto::mds as m;
use ogee_proto::mds::attach_event::Event;

fn delete() -> m::DeleteVolumeRequest {
    m::DeleteVolumeRequest { path: "a".into() }
}

#[test]
fn a_client_hears_of_a_deletion_that_takes_its_volume_and_of_no_refused_one() {
    simulate(async {
        let (_cluster, _fleet, mut c) = started(1).await;
        let grant = c.attach_volume(attach("a", 1, false)).await.expect("attach").into_inner();
        let mut stream = c.watch_attach(watch(&grant, 1)).await.expect("watch").into_inner();
        next(&mut stream).await;
        let quiesce = tokio::spawn({
            let mut c = c.clone();
            async move { c.create_snapshot(snapshot_of("a", "s")).await }
        });
        let Some(Event::Quiesce(token)) = next(&mut stream).await else { panic!("a quiesce") };
        let volume = grant.volume.as_ref().expect("a volume").id;
        c.ack_quiesce(m::AckQuiesceRequest { volume, epoch: grant.epoch, token })
            .await
            .expect("quiesced");
        quiesce.await.expect("a task").expect("snapshot");
        assert!(matches!(next(&mut stream).await, Some(Event::State(_))));

        assert_eq!(refused(c.delete_volume(delete()).await).0, MdsErrorKind::Attached);
        let found = c
            .find_volume(m::FindVolumeRequest { volume, even_if_deleted: false })
            .await
            .expect("it is there")
            .into_inner();
        assert_eq!((found.attached, found.attach_epoch), (true, grant.epoch));

        c.delete_snapshot(m::DeleteSnapshotRequest { path: "a".into(), name: "s".into() })
            .await
            .expect("delete");
        c.take_and_delete_volume(delete()).await.expect("nothing is in the way");
        assert_eq!(
            next(&mut stream).await,
            Some(Event::Detached(m::Empty {})),
            "and nothing came before it"
        );
        assert_eq!(
            refused(c.find_volume(m::FindVolumeRequest { volume, even_if_deleted: false }).await).0,
            MdsErrorKind::NotFound
        );
    });
}

#[test]
fn a_renamed_volume_is_followed_by_its_number() {
    simulate(async {
        let (_cluster, _fleet, mut c) = started(1).await;
        let grant = c.attach_volume(attach("a", 1, false)).await.expect("attach").into_inner();
        let volume = grant.volume.as_ref().expect("a volume").id;
        let rename = m::RenameVolumeRequest {
            path: "a".into(),
            new_path: "old".into(),
            create_parents: false,
        };
        c.rename_volume(rename).await.expect("rename");
        c.create_volume(create("a", 1 << 30)).await.expect("another one");
        let known = |client, steal| m::AttachVolumeRequest { volume, ..attach("a", client, steal) };
        assert_eq!(
            refused(c.attach_volume(known(2, false)).await).0,
            MdsErrorKind::Unavailable,
            "its client was there a moment ago"
        );
        let again = c.attach_volume(known(1, false)).await.expect("the same client").into_inner();
        let found = again.volume.expect("a volume");
        assert_eq!((found.id, &found.path[..], again.epoch), (volume, "old", grant.epoch + 1));
        let reader = m::AttachVolumeRequest { read_only: true, ..known(3, false) };
        assert_eq!(c.attach_volume(reader).await.expect("read").into_inner().layer, grant.layer);
        let other = c
            .stat_volume(m::StatVolumeRequest { path: "a".into() })
            .await
            .expect("stat")
            .into_inner();
        assert_eq!(
            (other.attached, other.attach_epoch),
            (false, 0),
            "nobody touched the one with its name"
        );
    });
}
