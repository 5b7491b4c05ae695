//! Volumes that have backing backups, over gRPC: who may attach, what the grant says, and that it
//! ends.

use crate::harness::{
    Client, FakeChunkservers, GIB, MdsGroup, attach, create, refused, snapshot_of, watch,
};
use crate::virtual_time::simulate;
use ogee_proto::MdsErrorKind;
use ogee_proto::mds as m;
use ogee_proto::mds::attach_event::Event;
use ogee_test_support::wait;
use std::sync::atomic::Ordering;

fn parent() -> m::BackupParent {
    m::BackupParent {
        layer: 0,
        repository: "main".into(),
        backup: 7,
        root: vec![1; 32].into(),
        leaves: vec![2; 32].into(),
        size_bytes: 3 * GIB,
        block_bytes: 256 << 10,
        as_of_unix_ms: Some(1000),
        ..Default::default()
    }
}

async fn started() -> (MdsGroup, FakeChunkservers, Client) {
    let cluster = MdsGroup::start(1);
    let fleet = FakeChunkservers::start(&cluster, 4).await;
    let (_, c) = cluster.leader().await;
    (cluster, fleet, c)
}

fn reader(path: &str, client: u64) -> m::AttachVolumeRequest {
    m::AttachVolumeRequest { reads_backups: true, ..attach(path, client, false) }
}

async fn backup_of(c: &mut Client, path: &str) -> Option<m::BackupParent> {
    c.stat_volume(m::StatVolumeRequest { path: path.into() })
        .await
        .expect("stat")
        .into_inner()
        .backup
}

#[test]
fn who_cannot_read_backups_is_refused_until_the_layer_is_complete() {
    simulate(async {
        let (_cluster, _fleet, mut c) = started().await;
        let request = m::CreateLazyVolumeRequest {
            parent_snapshot: 0,
            volume: Some(create("a", 4 * GIB)),
            backup: Some(parent()),
        };
        let made = c.create_lazy_volume(request.clone()).await.expect("create").into_inner();
        let expected = m::BackupParent { layer: made.layer, ..parent() };
        assert_eq!((made.backup.as_ref(), made.allocated_segments), (Some(&expected), 3));
        assert_eq!(refused(c.create_lazy_volume(request).await).0, MdsErrorKind::AlreadyExists);
        let bad = m::BackupParent { block_bytes: 4096, ..parent() };
        let bad = m::CreateLazyVolumeRequest {
            parent_snapshot: 0,
            volume: Some(create("b", 4 * GIB)),
            backup: Some(bad),
        };
        assert_eq!(refused(c.create_lazy_volume(bad).await).0, MdsErrorKind::InvalidArgument);

        c.create_snapshot(snapshot_of("a", "s")).await.expect("snapshot");
        let clone = m::CloneVolumeRequest {
            path: "a".into(),
            source_snapshot: "s".into(),
            new_path: "c".into(),
            ..Default::default()
        };
        c.clone_volume(clone).await.expect("clone");
        let snapshot = m::AttachVolumeRequest {
            snapshot: "s".into(),
            read_only: true,
            ..attach("a", 8, false)
        };
        for request in [attach("a", 1, false), attach("c", 1, true), snapshot.clone()] {
            let (kind, text) = refused(c.attach_volume(request).await);
            assert_eq!(
                (kind, text.contains("--repo-config")),
                (MdsErrorKind::InvalidArgument, true),
                "{text}"
            );
        }
        let with_access = m::AttachVolumeRequest { reads_backups: true, ..snapshot.clone() };
        for request in [reader("a", 1), reader("c", 1), with_access] {
            let grant = c.attach_volume(request).await.expect("attach").into_inner();
            assert_eq!(grant.backup, Some(expected.clone()));
            let bottom = grant.ancestry.last().map_or(grant.layer, |a| a.layer);
            assert_eq!(bottom, made.layer, "the backup is below the last of the ancestry");
        }
        let listed = c.list_volumes(m::ListVolumesRequest::default()).await.expect("list");
        let backups = Vec::from_iter(listed.into_inner().volumes.into_iter().map(|v| v.backup));
        assert_eq!(backups, vec![Some(expected.clone()); 2]);
        let flatten = m::FlattenVolumeRequest { path: "c".into(), cancel: false };
        assert_eq!(refused(c.flatten_volume(flatten.clone()).await).0, MdsErrorKind::InUse);
        let list = c
            .list_backup_parents(m::ListBackupParentsRequest { after: made.layer - 1, limit: 0 })
            .await
            .expect("list")
            .into_inner();
        assert_eq!(
            (list.parents, list.more, list.cluster.len()),
            (vec![m::BackupParent { volume: "a".into(), ..expected }], false, 16)
        );

        for _ in 0..2 {
            c.complete_backup_parent(m::CompleteBackupParentRequest {
                layer: made.layer,
                salvages: 0,
            })
            .await
            .expect("complete, also twice");
        }
        assert_eq!((backup_of(&mut c, "a").await, backup_of(&mut c, "c").await), (None, None));
        let grant = c.attach_volume(attach("a", 1, false)).await.expect("anybody").into_inner();
        assert_eq!(grant.backup, None);
        c.attach_volume(snapshot).await.expect("anybody");
        c.flatten_volume(flatten).await.expect("nothing is missing");
    });
}

/// Whether the next event of a stream says that what is attached is complete.
async fn next_is_complete(stream: &mut tonic::Streaming<m::AttachEvent>) -> bool {
    let message = wait::watched("an event", stream.message()).await;
    match message.expect("a stream").and_then(|e| e.event) {
        Some(Event::State(state)) => state.complete,
        other => panic!("{other:?}"),
    }
}

#[test]
fn clients_that_depend_on_the_layer_hear_that_it_is_complete() {
    simulate(async {
        let (_cluster, _fleet, mut c) = started().await;
        let made = [("a", parent()), ("b", m::BackupParent { backup: 8, ..parent() })];
        for (path, backup) in made {
            let request = m::CreateLazyVolumeRequest {
                parent_snapshot: 0,
                volume: Some(create(path, 4 * GIB)),
                backup: Some(backup),
            };
            c.create_lazy_volume(request).await.expect("create");
        }
        let clone =
            m::CloneVolumeRequest { path: "a".into(), new_path: "c".into(), ..Default::default() };
        c.clone_volume(clone).await.expect("clone");
        let mut streams = vec![];
        for (path, client) in [("a", 1), ("b", 2), ("c", 3)] {
            let grant = c.attach_volume(reader(path, client)).await.expect("attach").into_inner();
            let mut stream =
                c.watch_attach(watch(&grant, client)).await.expect("watch").into_inner();
            assert!(!next_is_complete(&mut stream).await, "{path}");
            streams.push(stream);
        }
        let layer = backup_of(&mut c, "a").await.expect("a backup").layer;
        c.complete_backup_parent(m::CompleteBackupParentRequest { layer, salvages: 0 })
            .await
            .expect("complete");
        assert!(
            next_is_complete(&mut streams[0]).await && next_is_complete(&mut streams[2]).await,
            "the volume and its clone"
        );
        c.extend_volume(m::ExtendVolumeRequest { path: "b".into(), size_bytes: 5 * GIB })
            .await
            .expect("extend");
        assert!(!next_is_complete(&mut streams[1]).await, "another backup");
    });
}

#[test]
fn a_layer_keeps_its_backup_until_every_possible_survivor_has_its_pages() {
    simulate(async {
        let (_cluster, fleet, mut c) = started().await;
        let volume = Some(create("a", 4 * GIB));
        let request =
            m::CreateLazyVolumeRequest { parent_snapshot: 0, volume, backup: Some(parent()) };
        let layer = c.create_lazy_volume(request).await.expect("create").into_inner().layer;
        let request = m::CompleteBackupParentRequest { layer, salvages: 0 };
        fleet.servers[2].log_end.store(0, Ordering::SeqCst);
        assert_eq!(refused(c.complete_backup_parent(request).await).0, MdsErrorKind::InUse);
        assert!(backup_of(&mut c, "a").await.is_some());
        fleet.servers[2].log_end.store(1, Ordering::SeqCst);
        c.complete_backup_parent(request).await.expect("complete");
    });
}

#[test]
fn ciphertext_and_plain_data_never_meet_in_a_lazy_volume_or_a_reader() {
    simulate(async {
        let (_cluster, _fleet, mut c) = started().await;
        let key = m::WrappedKey {
            name: "k".into(),
            fingerprint: 1,
            data_key: 5,
            wrapped: "0".repeat(144),
        };
        let lazy = |key: Option<&m::WrappedKey>, data_key| m::CreateLazyVolumeRequest {
            parent_snapshot: 0,
            volume: Some(m::CreateVolumeRequest { key: key.cloned(), ..create("a", 4 * GIB) }),
            backup: Some(m::BackupParent { data_key, ..parent() }),
        };
        let outside = m::WrappedKey { name: "../k".into(), ..key.clone() };
        for bad in
            [lazy(None, 5), lazy(Some(&key), 0), lazy(Some(&key), 6), lazy(Some(&outside), 5)]
        {
            assert_eq!(refused(c.create_lazy_volume(bad).await).0, MdsErrorKind::InvalidArgument);
        }
        c.create_lazy_volume(lazy(Some(&key), 5)).await.expect("create");
        let read =
            |data_key| m::AttachVolumeRequest { read_only: true, data_key, ..reader("a", 7) };
        for wrong in [0, 6] {
            assert_eq!(refused(c.attach_volume(read(wrong)).await).0, MdsErrorKind::NeedsKey);
        }
        c.attach_volume(read(5)).await.expect("it names the data key");
    });
}
