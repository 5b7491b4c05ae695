//! Edge cases of the copy engine, with one MDS and one chunkserver on virtual time. The simulation
//! checks what it copies.

use crate::peers::use_virtual_time;
use futures_util::{StreamExt, stream};
use ogee_chunkserver::ChunkserverConfig;
use ogee_client::{BlockDevice, Cluster, ClusterConfig, OpenMode, Volume};
use ogee_common::name::VolumeRef;
use ogee_mds::MdsConfig;
use ogee_proto::mds as m;
use ogee_replication::Throttle;
use ogee_replication::copy::{CopyError, PageSet, Scope, apply, compare, differs};
use ogee_test_network::new_address;
use ogee_test_support::wait;
use std::future::pending;
use std::path::Path;

const SIZE: u64 = 1 << 30;

/// Starts a cluster that has the empty volume `v`.
async fn cluster(folder: &Path) -> Cluster {
    use_virtual_time();
    let file = |name: &str, settings: &str| {
        let path = folder.join(format!("{name}.toml"));
        let text = format!("data_dir = {:?}\n{settings}", folder.join(name));
        std::fs::write(&path, text).expect("written");
        path
    };
    let [mds, disk] = [new_address(), new_address()];
    let settings = format!("node = 1\ncluster = 'test'\nbootstrap = true\nlisten = '{mds}'");
    let config = MdsConfig::load(&file("mds", &settings)).expect("valid");
    tokio::spawn(ogee_mds::run(config, pending()));
    let settings = format!("listen = '{disk}'\nmds = ['{mds}']\nzone = 'z'\nhost = 'h'");
    let config = ChunkserverConfig::load(&file("disk", &settings)).expect("valid");
    tokio::spawn(ogee_chunkserver::run(config, pending()));

    let config = ClusterConfig { mds: vec![mds.to_string()], ..Default::default() };
    let cluster = Cluster::connect(config).await.expect("an MDS");
    let pool = m::CreatePoolRequest { name: "default".into(), replicas: 1, copysets: 1 };
    wait::for_value_async("a pool", || async {
        cluster.mds().create_pool(pool.clone()).await.ok()
    })
    .await;
    let volume =
        m::CreateVolumeRequest { path: "v".into(), size_bytes: SIZE, ..Default::default() };
    cluster.mds().create_volume(volume).await.expect("created");
    cluster
}

async fn open(cluster: &Cluster, name: &str, mode: OpenMode) -> Volume {
    Volume::open(cluster, &VolumeRef::parse(name).expect("a name"), mode).await.expect("opened")
}

#[tokio::test(start_paused = true)]
async fn a_volume_that_has_only_grown_differs_from_its_snapshot() {
    let folder = tempfile::tempdir().expect("a folder");
    let cluster = cluster(folder.path()).await;
    let snapshot = m::CreateSnapshotRequest { path: "v".into(), name: "s".into() };
    cluster.mds().create_snapshot(snapshot).await.expect("taken");
    let base = open(&cluster, "v@s", OpenMode::ReadOnly).await;
    for size_bytes in [SIZE, 2 * SIZE] {
        let request = m::ExtendVolumeRequest { path: "v".into(), size_bytes };
        cluster.mds().extend_volume(request).await.expect("extended");
        let volume = open(&cluster, "v", OpenMode::ReadOnly).await;
        assert_eq!(differs(&volume, &base).await.expect("compared"), size_bytes > SIZE);
    }
}

#[tokio::test(start_paused = true)]
async fn a_copy_may_resume_at_its_end_but_not_beyond() {
    let folder = tempfile::tempdir().expect("a folder");
    let cluster = cluster(folder.path()).await;
    let target = open(&cluster, "v", OpenMode::ReadWrite { steal: false }).await;
    let resume = |from| apply::<CopyError>(&target, from..SIZE, stream::empty().boxed(), &|_| ());
    assert_eq!(resume(SIZE).await.expect("nothing is left").offset, SIZE);
    assert!(matches!(resume(SIZE + 512).await, Err(CopyError::Mismatch(_))));
}

#[tokio::test(start_paused = true)]
async fn a_comparison_reads_discarded_pages_only_where_the_copy_still_has_data() {
    const MIB: u64 = 1 << 20;
    let folder = tempfile::tempdir().expect("a folder");
    let cluster = cluster(folder.path()).await;
    let writer = open(&cluster, "v", OpenMode::ReadWrite { steal: false }).await;
    let snapshot = async |name: &str| {
        let request = m::CreateSnapshotRequest { path: "v".into(), name: name.into() };
        cluster.mds().create_snapshot(request).await.expect("taken");
        open(&cluster, &format!("v@{name}"), OpenMode::ReadOnly).await
    };
    writer.write(MIB, vec![1; 4096].into()).await.expect("written");
    let base = snapshot("base").await;
    writer.discard(0, 15 * MIB).await.expect("discarded");
    let source = snapshot("trimmed").await;
    let scope = Scope::Since { base: base.clone(), base_copy: None, written: PageSet::default() };
    // The base stands for a copy that has missed the discard.
    for (copy, differing_bytes) in [(&source, 0), (&base, 4096)] {
        let (throttle, began) = (Throttle::new(MIB), ogee_common::clock::now());
        let found = compare([&source, copy], &scope, 0, &throttle, &|_| ()).await;
        assert_eq!(found.expect("compared").bytes, differing_bytes);
        assert!(began.elapsed().as_secs() < 1, "holes were read for {:?}", began.elapsed());
    }
}
