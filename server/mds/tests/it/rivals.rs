//! Two MDSs that claim the same disks: see `docs/internals/rivals.md`.

use crate::harness::{Client, GIB, MdsGroup, Node, create, heartbeat, refused, registration};
use crate::virtual_time::simulate;
use ogee_mds::MdsConfig;
use ogee_network::net;
use ogee_proto::metadata_copy::MetadataCopy;
use ogee_proto::{MdsErrorKind, mds as m};
use std::time::Duration;
use tonic::{Response, Status};

/// What a chunkserver keeps. It does nothing by itself.
#[derive(Clone)]
struct Disk {
    identity: m::RegisterChunkserverRequest,
    copy: Vec<u8>,
}

impl Disk {
    /// Sends a heartbeat. Returns whether the MDS gave it orders.
    async fn beat(&mut self, c: &mut Client) -> bool {
        let m::RegisterChunkserverRequest { id, uuid, addr, cluster, seen, .. } =
            self.identity.clone();
        let request =
            m::HeartbeatRequest { chunkserver: id, uuid, addr, cluster, seen, ..heartbeat() };
        let version = c.heartbeat(request).await.ok().and_then(|r| r.into_inner().version);
        let Some(version) = version else { return false };
        self.identity.seen = Some(version);
        true
    }

    async fn fetch_copy(&mut self, c: &mut Client) {
        let reply = c.copy_metadata(m::CopyMetadataRequest::default()).await.expect("a copy");
        let m::CopyMetadataReply { cluster, version, page, taken_unix_ms, .. } = reply.into_inner();
        let cluster = cluster[..].try_into().expect("16 bytes");
        let version = version.expect("a version");
        self.copy = MetadataCopy { cluster, version, taken_unix_ms, pages: vec![page] }.encode();
    }

    async fn assert_set_aside(&self, c: &mut Client) {
        let (kind, text) = refused(c.register_chunkserver(self.identity.clone()).await);
        assert!(kind == MdsErrorKind::WrongCluster && text.contains("set aside"), "{text}");
        assert!(text.contains("do not empty it") && !text.contains("--new-disk"), "{text}");
    }
}

async fn all_beat(c: &mut Client, disks: &mut [Disk]) {
    for disk in disks {
        disk.beat(c).await;
    }
}

/// Three disks. Only the last two have a copy with the volume `later`.
async fn cluster(nodes: u32) -> (MdsGroup, Client, Vec<Disk>) {
    let group = MdsGroup::start(nodes);
    let (_, mut c) = group.leader().await;
    let mut disks = vec![];
    for n in 1..=3 {
        let known = c.register_chunkserver(registration(n)).await.expect("register").into_inner();
        let identity =
            m::RegisterChunkserverRequest { id: n, cluster: known.cluster, ..registration(n) };
        disks.push(Disk { identity, copy: vec![] });
    }
    all_beat(&mut c, &mut disks).await;
    let pool = m::CreatePoolRequest { name: "default".into(), replicas: 3, copysets: 1 };
    c.create_pool(pool).await.expect("a pool");
    disks[0].fetch_copy(&mut c).await;
    c.create_volume(create("later", GIB)).await.expect("create");
    for disk in &mut disks[1..] {
        disk.beat(&mut c).await;
        disk.fetch_copy(&mut c).await;
    }
    (group, c, disks)
}

/// `ogee admin mds recover`, without all other disks.
async fn recover(
    c: &mut Client,
    disks: &mut [Disk],
) -> Result<Response<m::RecoveryResult>, Status> {
    all_beat(c, disks).await;
    let recovery = c.gather_recovery(m::GatherRecoveryRequest::default()).await?.get_ref().recovery;
    for Disk { identity, copy } in disks.iter().cloned() {
        let chunkserver = identity.id;
        let bytes = copy.into();
        c.offer_copy(m::CopyPiece { recovery, chunkserver, offset: 0, bytes, last: true }).await?;
        let seen = identity.seen.clone();
        let identity = Some(identity);
        let facts = m::RecoveryFacts { recovery, last: true, identity, seen, ..Default::default() };
        c.report_to_recovery(facts).await?;
    }
    let finish = m::FinishRecoveryRequest { recovery, ..Default::default() };
    let done = c.finish_recovery(finish).await?;
    for disk in disks {
        assert!(disk.beat(c).await);
        disk.fetch_copy(c).await;
    }
    Ok(done)
}

async fn empty_mds() -> (MdsGroup, Client) {
    let group = MdsGroup::start(1);
    let (_, c) = group.leader().await;
    (group, c)
}

async fn restart(group: &mut MdsGroup) -> Client {
    group.nodes[0].stop().await.expect("stops");
    group.restart(0);
    group.leader().await.1
}

/// A new MDS recovers from these disks, and leads twice.
async fn use_elsewhere(disks: &mut [Disk]) {
    let (mut group, mut c) = empty_mds().await;
    recover(&mut c, disks).await.expect("nobody else answers");
    all_beat(&mut restart(&mut group).await, disks).await;
}

async fn outdated_by(c: &mut Client) -> u32 {
    c.cluster_status(m::Empty {}).await.expect("status").get_ref().outdated_by
}

#[test]
fn a_rivals_disk_is_set_aside_whoever_reports_first() {
    for is_first in [false, true] {
        simulate(async {
            let (mut group, _, mut disks) = cluster(1).await;
            use_elsewhere(&mut disks[..1]).await;
            let mut c = restart(&mut group).await;
            assert!(!(is_first && disks[0].beat(&mut c).await));
            all_beat(&mut c, &mut disks[1..]).await;
            disks[0].assert_set_aside(&mut c).await;
            c.create_volume(create("new", GIB)).await.expect("the cluster continues");

            // The verdict needs no majority again.
            let mut c = restart(&mut group).await;
            disks[0].assert_set_aside(&mut c).await;
            assert!(!disks[0].beat(&mut c).await && disks[1].beat(&mut c).await);
        });
    }
}

#[test]
fn an_mds_that_missed_its_clusters_recovery_stops() {
    simulate(async {
        let (mut group, _, mut disks) = cluster(1).await;
        use_elsewhere(&mut disks[1..]).await;
        let mut c = restart(&mut group).await;
        all_beat(&mut c, &mut disks).await;
        assert_eq!(outdated_by(&mut c).await, 2);
        recover(&mut c, &mut disks[1..]).await.expect("recovered");
        assert!(disks[0].beat(&mut c).await, "it was only away");
    });
}

#[test]
fn a_rivals_disk_hides_no_newer_version_of_the_clusters_own() {
    simulate(async {
        let (mut group, _, mut disks) = cluster(1).await;
        use_elsewhere(&mut disks[..1]).await;
        let mut c = restart(&mut group).await;
        let mut ahead = disks[2].clone();
        ahead.identity.seen.as_mut().expect("a version").revision += 100;
        disks.insert(1, ahead);
        all_beat(&mut c, &mut disks).await;
        assert_eq!(outdated_by(&mut c).await, 3);
    });
}

#[test]
fn a_recovery_takes_nothing_from_a_rival_or_another_cluster() {
    simulate(async {
        let (_, _, mut disks) = cluster(1).await;
        let (_, _, mut outsiders) = cluster(1).await;
        use_elsewhere(&mut disks[..1]).await;
        use_elsewhere(&mut outsiders).await;
        let (_group, mut c) = empty_mds().await;
        for other in [&disks[0], &outsiders[0]] {
            let (_, text) = refused(recover(&mut c, &mut [other.clone(), disks[1].clone()]).await);
            assert!(text.contains("1 have served another MDS than chunkservers 2"), "{text}");
            let with_its_copy = Disk { copy: other.copy.clone(), ..disks[1].clone() };
            let (_, text) = refused(recover(&mut c, &mut [with_its_copy]).await);
            assert!(text.contains("have not served"), "{text}");
        }
        assert_eq!(recover(&mut c, &mut disks[1..]).await.expect("recovered").get_ref().volumes, 1);
        disks[0].assert_set_aside(&mut c).await;
    });
}

#[test]
fn a_recovery_keeps_rows_that_are_newer_than_every_copy() {
    simulate(async {
        let (mut group, mut c, mut disks) = cluster(1).await;
        c.create_volume(create("last", GIB)).await.expect("create");
        use_elsewhere(&mut disks[..1]).await;
        let mut c = restart(&mut group).await;
        disks[0].beat(&mut c).await;
        assert_eq!(recover(&mut c, &mut disks[2..]).await.expect("recovered").get_ref().volumes, 2);
    });
}

#[test]
fn a_chunkserver_that_refuses_connections_is_not_lost() {
    simulate(async {
        let (_real, mut real, mut disks) = cluster(1).await;
        let addr = disks[1].identity.addr.clone();
        let listener = net::listen(addr.parse().expect("an address")).await.expect("listens");
        tokio::spawn(async move { while net::accept(&listener).await.is_ok() {} });
        let (_rival, mut c) = empty_mds().await;
        let lost = m::DeclareLostRequest { chunkservers: vec![1, 2, 3], ..Default::default() };
        for (_, text) in [
            refused(recover(&mut c, &mut disks[..1]).await),
            refused(real.declare_lost(lost).await),
        ] {
            assert!(text.contains(&format!("{addr} is not lost")), "{text}");
        }
    });
}

#[test]
fn a_rival_at_a_nodes_address_takes_no_disk_and_no_node_from_the_cluster() {
    simulate(async {
        let (mut group, _, mut disks) = cluster(3).await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        group.nodes.iter_mut().for_each(Node::kill);
        let mut rival = MdsGroup { nodes: vec![], dirs: vec![] };
        let config = MdsConfig { node: 1, peers: vec![], ..group.nodes[2].config.clone() };
        std::fs::remove_dir_all(&config.data_dir).expect("a reinstalled host");
        rival.nodes.push(Node::start(config));
        let (_, mut c) = rival.leader().await;
        recover(&mut c, &mut disks[..1]).await.expect("nobody else answers");

        // The rival has a node 1 too.
        group.restart(0);
        tokio::time::sleep(Duration::from_secs(10)).await;
        group.nodes[0].stop().await.expect("it was not removed");
        (0..2).for_each(|at| group.restart(at));
        let (_, mut real) = group.leader().await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert!(!disks[1].beat(&mut c).await && disks[1].beat(&mut real).await);
    });
}
