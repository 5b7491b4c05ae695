//! One node over real gRPC, with chunkservers that only heartbeat.

use crate::harness::{
    FakeChunkservers, GIB, MdsGroup, allocate, attach, create, kind, refused, snapshot_of,
};
use crate::virtual_time::{assert_elapsed, simulate};
use ogee_common::clock::now;
use ogee_common::limits::CHUNKS_PER_SEGMENT;
use ogee_mds::{MdsError, MdsErrorStage};
use ogee_network::net::{Network, Plane};
use ogee_proto::MdsErrorKind;
use ogee_proto::mds::layer_task::Kind;
use ogee_proto::mds::{self as m};
use ogee_test_support::wait;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

fn stat(path: &str) -> m::StatVolumeRequest {
    m::StatVolumeRequest { path: path.into() }
}

fn layout(layer: u64) -> m::GetLayoutRequest {
    m::GetLayoutRequest { layer, first: 0, count: 64, ..Default::default() }
}

fn clone_of(path: &str, source_snapshot: &str, new_path: &str) -> m::CloneVolumeRequest {
    m::CloneVolumeRequest {
        path: path.into(),
        source_snapshot: source_snapshot.into(),
        new_path: new_path.into(),
        create_parents: true,
        ..Default::default()
    }
}

#[test]
fn a_golden_image_is_cloned_rolled_back_and_removed() {
    simulate(async {
        let cluster = MdsGroup::start(1);
        let fleet = FakeChunkservers::start(&cluster, 8).await;
        let (_, mut c) = cluster.leader().await;
        c.create_volume(create("images/golden", 4 * GIB)).await.expect("create");
        let grant =
            c.attach_volume(attach("images/golden", 1, false)).await.expect("attach").into_inner();
        let placed = c.allocate_segment(allocate(&grant, 0)).await.expect("allocate").into_inner();
        assert_eq!(placed.segments[0].copysets.len(), CHUNKS_PER_SEGMENT as usize);
        assert_eq!(
            placed.segments[0].copysets.iter().collect::<BTreeSet<_>>().len(),
            8,
            "every copyset has its share"
        );
        let volume = grant.volume.as_ref().expect("volume").id;
        let detach = m::DetachVolumeRequest { volume, epoch: grant.epoch, unclean: false };
        c.detach_volume(detach).await.expect("detach");
        let snapshot = c
            .create_snapshot(snapshot_of("images/golden", "v1"))
            .await
            .expect("snapshot")
            .into_inner();
        assert_eq!(
            (snapshot.ready, snapshot.consistency(), snapshot.seq),
            (true, m::Consistency::Detached, 1)
        );

        let clone = c
            .clone_volume(clone_of("images/golden", "v1", "vms/web"))
            .await
            .expect("clone")
            .into_inner();
        assert_eq!(
            (&clone.parent[..], clone.depth, clone.allocated_segments),
            ("images/golden@v1", 1, 1)
        );
        let of_clone = c.get_layout(layout(clone.layer)).await.expect("layout").into_inner();
        assert_eq!(of_clone.segments, placed.segments, "the clone lies where its parent does");
        let mine = c.attach_volume(attach("vms/web", 2, false)).await.expect("attach").into_inner();
        assert_eq!(mine.ancestry, vec![m::Ancestor { layer: grant.layer, seq: 1 }]);
        let copysets = m::GetCopysetsRequest { ids: placed.segments[0].copysets.clone() };
        let copysets = c.get_copysets(copysets).await.expect("copysets").into_inner().copysets;
        assert!(
            copysets
                .iter()
                .all(|c| c.replicas.len() == 3 && c.replicas.iter().all(|r| !r.addr.is_empty()))
        );
        c.detach_volume(m::DetachVolumeRequest {
            volume: clone.id,
            epoch: mine.epoch,
            unclean: false,
        })
        .await
        .expect("detach");

        c.create_snapshot(snapshot_of("vms/web", "clean")).await.expect("snapshot");
        let rollback = m::RollbackVolumeRequest {
            path: "vms/web".into(),
            snapshot: "clean".into(),
            detach: false,
        };
        let back = c.rollback_volume(rollback).await.expect("rollback").into_inner();
        assert!(back.layer != clone.layer && back.depth == 2);
        // Who reads the live volume learns that it has another head; who reads a snapshot of the
        // old one continues.
        let live = |layer| m::GetLayoutRequest { volume: clone.id, live: true, ..layout(layer) };
        assert_eq!(refused(c.get_layout(live(clone.layer)).await).0, MdsErrorKind::NotFound);
        c.get_layout(live(back.layer)).await.expect("the layout of the new head");
        c.get_layout(layout(clone.layer)).await.expect("the layout of the old one");
        let live = c
            .clone_volume(clone_of("vms/web", "", "vms/copy"))
            .await
            .expect("clone of a live volume")
            .into_inner();
        assert_eq!((&live.parent[..], live.depth), ("vms/web", 3));

        for path in ["vms/copy", "vms/web", "images/golden"] {
            for name in ["clean", "v1"] {
                let _ = c
                    .delete_snapshot(m::DeleteSnapshotRequest {
                        path: path.into(),
                        name: name.into(),
                    })
                    .await;
            }
            let delete = m::DeleteVolumeRequest { path: path.into() };
            c.delete_volume(delete).await.unwrap_or_else(|e| panic!("{path}: {e}"));
        }
        wait::for_value_async("the copysets to delete everything", || {
            let mut c = c.clone();
            async move {
                (c.cluster_status(m::Empty {}).await.ok()?.into_inner().tasks == 0).then_some(())
            }
        })
        .await;
        for layer in [grant.layer, clone.layer, back.layer, live.layer] {
            assert!(matches!(fleet.done(layer).last(), Some(Kind::DropLayer(_))), "layer {layer}");
            assert_eq!(refused(c.get_layout(layout(layer)).await).0, MdsErrorKind::NotFound);
        }
    });
}

#[test]
fn replicas_are_made_once_and_never_again_from_nothing() {
    simulate(async {
        let cluster = MdsGroup::start(1);
        let fleet = FakeChunkservers::start(&cluster, 4).await;
        let (_, mut c) = cluster.leader().await;
        let server = fleet.servers[0].clone();
        wait::for_value_async("all replicas", || async {
            (server.replicas.lock().expect("lock").len() == 4).then_some(())
        })
        .await;
        let heartbeats = server.heartbeats.load(Ordering::SeqCst);
        wait::for_value_async("two more heartbeats", || async {
            (server.heartbeats.load(Ordering::SeqCst) > heartbeats + 2).then_some(())
        })
        .await;
        let made = server.created.lock().expect("lock").len();
        // The disk loses everything but its identity.
        server.replicas.lock().expect("lock").clear();
        let heartbeats = server.heartbeats.load(Ordering::SeqCst);
        wait::for_value_async("two more heartbeats", || async {
            (server.heartbeats.load(Ordering::SeqCst) > heartbeats + 2).then_some(())
        })
        .await;
        assert_eq!(
            server.created.lock().expect("lock").len(),
            made,
            "a lost replica was made from nothing"
        );
        let servers =
            c.list_chunkservers(m::Empty {}).await.expect("list").into_inner().chunkservers;
        assert_eq!(
            servers.iter().map(|s| (s.state(), s.copysets)).collect::<Vec<_>>(),
            [(m::ChunkserverState::Up, 4); 3]
        );
        let pools = c.list_pools(m::Empty {}).await.expect("list").into_inner().pools;
        assert_eq!((pools[0].zones, pools[0].chunkservers, pools[0].copysets), (3, 3, 4));
        let copysets = c.list_copysets(m::Empty {}).await.expect("list").into_inner().copysets;
        assert!(copysets.iter().all(|c| c.leader == c.id % 3 + 1));
        let status = c.cluster_status(m::Empty {}).await.expect("status").into_inner();
        assert_eq!(
            (status.copysets, status.copysets_with_leader, status.chunkservers_up),
            (4, 4, 3)
        );
    });
}

/// A leader sees its own disk only; what is committed must find room on a majority.
#[test]
fn every_leader_hears_when_a_second_disk_is_full() {
    simulate(async {
        let cluster = MdsGroup::start(1);
        let fleet = FakeChunkservers::start(&cluster, 4).await;
        let (_, mut c) = cluster.leader().await;
        let all_know = |n: usize| {
            let servers = &fleet.servers;
            move || async move {
                servers.iter().all(|s| s.known_full.lock().expect("lock").len() == n).then_some(())
            }
        };
        fleet.servers[1].low_space.store(true, Ordering::SeqCst);
        let is_known =
            || fleet.servers.iter().all(|s| s.known_low.lock().expect("lock").len() == 4);
        wait::until_async("all to know of the low disk", is_known).await;
        assert!(all_know(0)().await.is_some(), "low is not full");
        fleet.servers[0].full.store(true, Ordering::SeqCst);
        fleet.servers[1].low_space.store(false, Ordering::SeqCst);
        for (full, copysets) in [(true, 4), (false, 0)] {
            fleet.servers[1].full.store(full, Ordering::SeqCst);
            tokio::time::sleep(2 * ogee_common::limits::HEARTBEAT_INTERVAL).await;
            wait::for_value_async("the word to get round", all_know(copysets)).await;
            let servers =
                c.list_chunkservers(m::Empty {}).await.expect("list").into_inner().chunkservers;
            assert_eq!(
                servers.iter().map(|s| (s.state(), s.full)).collect::<Vec<_>>(),
                [
                    (m::ChunkserverState::Up, true),
                    (m::ChunkserverState::Up, full),
                    (m::ChunkserverState::Up, false)
                ]
            );
            let status = c.cluster_status(m::Empty {}).await.expect("status").into_inner();
            assert_eq!(
                (status.chunkservers_up, status.chunkservers_full),
                (3, 1 + u32::from(full))
            );
        }
    });
}

#[test]
fn a_repeated_request_is_answered_but_not_repeated() {
    simulate(async {
        let cluster = MdsGroup::start(1);
        let _fleet = FakeChunkservers::start(&cluster, 1).await;
        let (_, mut c) = cluster.leader().await;
        let request = || {
            let mut request = tonic::Request::new(create("a", GIB));
            request
                .metadata_mut()
                .insert("ogee-request", "00112233445566778899aabbccddeeff".parse().expect("value"));
            request
        };
        let first = c.create_volume(request()).await.expect("create").into_inner();
        assert_eq!(c.create_volume(request()).await.expect("the same").into_inner(), first);
        assert_eq!(refused(c.create_volume(create("a", GIB)).await).0, MdsErrorKind::AlreadyExists);
        // Also what is checked before it is carried out, and would find its own work.
        let clone = || {
            let wish = m::CloneVolumeRequest {
                path: "a".into(),
                new_path: "b".into(),
                ..Default::default()
            };
            let mut request = tonic::Request::new(wish);
            request
                .metadata_mut()
                .insert("ogee-request", "10112233445566778899aabbccddeeff".parse().expect("value"));
            request
        };
        let first = c.clone_volume(clone()).await.expect("clone").into_inner();
        assert_eq!(c.clone_volume(clone()).await.expect("the same").into_inner(), first);
    });
}

#[test]
fn volumes_are_found_listed_renamed_and_grown() {
    simulate(async {
        let cluster = MdsGroup::start(1);
        let _fleet = FakeChunkservers::start(&cluster, 1).await;
        let (_, mut c) = cluster.leader().await;
        for path in ["a", "f/b", "f/c"] {
            c.create_volume(create(path, GIB)).await.expect("create");
        }
        let rename = m::RenameVolumeRequest {
            path: "a".into(),
            new_path: "g/a".into(),
            create_parents: true,
        };
        c.rename_volume(rename).await.expect("rename");
        assert_eq!(refused(c.stat_volume(stat("a")).await).0, MdsErrorKind::NotFound);
        c.extend_volume(m::ExtendVolumeRequest { path: "g/a".into(), size_bytes: 2 * GIB })
            .await
            .expect("extend");
        assert_eq!(
            c.stat_volume(stat("/g/a")).await.expect("stat").into_inner().size_bytes,
            2 * GIB
        );
        let mut found = vec![];
        let mut start_after = String::new();
        loop {
            let page = m::ListVolumesRequest {
                directory: "/".into(),
                recursive: true,
                start_after,
                limit: 2,
            };
            let page = c.list_volumes(page).await.expect("list").into_inner();
            found.extend(page.volumes.iter().map(|v| (v.path.clone(), v.directory)));
            if !page.more {
                break;
            }
            start_after = page.volumes.last().expect("a page").path.clone();
        }
        let expected = [("f", true), ("f/b", false), ("f/c", false), ("g", true), ("g/a", false)];
        assert_eq!(found, expected.map(|(p, d)| (p.to_owned(), d)));
    });
}

#[test]
fn a_node_that_was_killed_or_stopped_has_everything() {
    simulate(async {
        let mut cluster = MdsGroup::start(1);
        let fleet = FakeChunkservers::start(&cluster, 2).await;
        let (_, mut c) = cluster.leader().await;
        let identity = c.cluster_status(m::Empty {}).await.expect("status").into_inner().cluster;
        for round in 0..4u64 {
            for n in 0..20 {
                c.create_volume(create(&format!("r{round}/v{n}"), GIB)).await.expect("create");
            }
            let grant = c
                .attach_volume(attach("r0/v0", round + 1, round > 0))
                .await
                .expect("attach")
                .into_inner();
            assert_eq!(grant.epoch, round + 1, "epochs survive");
            if round % 2 == 0 {
                cluster.nodes[0].kill();
            } else {
                cluster.nodes[0].stop().await.expect("a clean stop");
            }
            cluster.restart(0);
            c = cluster.leader().await.1;
            let status = c.cluster_status(m::Empty {}).await.expect("status").into_inner();
            assert_eq!(
                (status.volumes, status.cluster),
                (20 * (u32::try_from(round).expect("few") + 1), identity.clone())
            );
            let held = refused(c.attach_volume(attach("r0/v0", 99, false)).await);
            assert_eq!(
                held.0,
                MdsErrorKind::Unavailable,
                "a new leader gives the client time to come back"
            );
        }
        drop(fleet);
    });
}

#[test]
fn a_wrong_directory_is_refused() {
    simulate(async {
        let mut cluster = MdsGroup::start(1);
        cluster.leader().await;
        cluster.nodes[0].stop().await.expect("stop");
        let good = cluster.nodes[0].config.clone();
        let start = async |config| crate::harness::Node::start(config).exit().await;
        let wiped = ogee_mds::MdsConfig {
            data_dir: good.data_dir.join("other"),
            bootstrap: false,
            ..good.clone()
        };
        assert!(matches!(start(wiped).await, Err(MdsError::NoIdentity(_))));
        let other = ogee_mds::MdsConfig { node: 2, ..good.clone() };
        assert!(matches!(start(other).await, Err(MdsError::OtherIdentity { node: 1, .. })));
        let invalid = ogee_mds::MdsConfig { node: 0, ..good.clone() };
        assert!(matches!(start(invalid).await, Err(MdsError::Config(_))));
        cluster.restart(0);
        cluster.leader().await;
        let second =
            ogee_mds::MdsConfig { listen: ogee_test_network::new_address().into(), ..good };
        assert!(
            matches!(
                start(second).await,
                Err(MdsError::Failed { stage: MdsErrorStage::DataDir, .. })
            ),
            "another process has the directory"
        );
    });
}

#[test]
fn an_outsider_at_the_port_does_no_harm() {
    simulate(async {
        let cluster = MdsGroup::start(1);
        let (_, mut c) = cluster.leader().await;
        let addr = cluster.addr(0);
        for first in [
            &b"OGOGOGOGOGOGOGOGOGOGOGOGOGOGOGOGOGOG"[..],
            b"GET / HTTP/1.1\r\n\r\n",
            b"\x16\x03\x01",
        ] {
            let mut stream = Network::default().connect(addr, Plane::Data).await.expect("connect");
            stream.write_all(first).await.expect("write");
            stream.shutdown().await.expect("shutdown");
            let began = now();
            stream.read_to_end(&mut vec![]).await.expect("the node closes the connection");
            assert_elapsed(began, Duration::ZERO);
        }
        let began = now();
        let mut silent = Network::default().connect(addr, Plane::Data).await.expect("connect");
        silent.read_to_end(&mut vec![]).await.expect("the node closes the connection");
        assert_elapsed(began, Duration::from_secs(5));
        c.cluster_status(m::Empty {}).await.expect("the node serves");
        let hello = ogee_proto::data::HelloHeader {
            version_min: 1,
            version_max: 1,
            role: ogee_proto::data::Role::Mds,
            process: 2,
            target: 1,
            session: ogee_common::id::SessionId(0),
            generation: ogee_common::id::ConnectionGeneration(0),
            cluster: [9; 16],
        };
        let refused =
            ogee_network::link::Link::connect(&Network::default(), addr, &hello).await.map(|_| ());
        assert!(
            matches!(refused, Err(ogee_network::link::LinkError::Refused { .. })),
            "{refused:?}"
        );
        assert!(kind(&c.stat_volume(stat("x")).await.expect_err("nothing there")).is_some());
    });
}

#[test]
fn a_folder_of_an_older_format_is_refused_before_anything_is_opened() {
    simulate(async {
        let mut cluster = MdsGroup::start(1);
        let folder = cluster.nodes[0].config.data_dir.clone();
        // The node does not run before the test waits.
        let mut identity = [&b"OGEEMDS2\x01\0\0\0\x01\0\0\0"[..], &[7; 16], b"\x04\0test"].concat();
        identity.extend(ogee_common::checksum::crc32c(&identity).to_le_bytes());
        std::fs::create_dir(&folder).expect("create");
        std::fs::write(folder.join("identity"), &identity).expect("write");
        std::fs::write(folder.join("LOCK"), "").expect("write");

        let line = cluster.nodes[0].exit().await.expect_err("refused").to_string();
        assert!(line.contains("has data format 2, but this version of Ogee reads only"), "{line}");
        assert_eq!(std::fs::read(folder.join("identity")).expect("read"), identity);
        assert_eq!(std::fs::read_dir(&folder).expect("list").count(), 2);
    });
}

#[test]
fn a_folder_that_lost_its_roster_or_a_watermark_is_refused() {
    simulate(async {
        for file in ["roster", "wal/watermark", "meta/watermark"] {
            let mut cluster = MdsGroup::start(1);
            cluster.leader().await;
            cluster.nodes[0].stop().await.expect("stop");
            std::fs::remove_file(cluster.nodes[0].config.data_dir.join(file)).expect("remove");
            cluster.restart(0);
            let exit = cluster.nodes[0].exit().await;
            assert!(matches!(exit, Err(MdsError::Damaged { .. })), "{file}: {exit:?}");
        }
    });
}
