//! A rollback, a detach or a deletion takes the volume from a client that the MDS cannot reach.
//! Once the command returns, all writes of that client fail.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use ogee_client::{BlockDevice, Cluster as Sdk, ClusterConfig, OpenMode, Volume};
use ogee_common::limits::CHUNK_BYTES;
use ogee_common::name::VolumeRef;
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::proxy::Proxy;

const CHUNKS: u64 = 8;

async fn open(cluster: &Cluster, mds: String) -> Result<Volume> {
    let config = ClusterConfig {
        mds: vec![mds],
        description: "rollback fence".to_owned(),
        is_behind_proxy: true,
        ..cluster.client_config()?
    };
    let sdk = Sdk::connect(config).await?;
    Volume::open(&sdk, &VolumeRef::parse("disk")?, OpenMode::ReadWrite { steal: false })
        .await
        .context("open")
}

fn block(byte: u8) -> Bytes {
    Bytes::from(vec![byte; 4096])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn a_rollback_fences_a_client_that_cannot_reach_the_mds() -> Result<()> {
    let cluster = Cluster::start("rollback-fence", 3, 1)?;
    let mds = cluster.mds().first().context("an address of the MDS")?.clone();
    cluster.ok(&[
        "volume",
        "create",
        "disk",
        "--size",
        &(CHUNKS * u64::from(CHUNK_BYTES)).to_string(),
    ])?;
    let proxy = Proxy::start(mds.clone()).await?;
    let lost = open(&cluster, proxy.addr.clone()).await?;
    let offset = |chunk: u64| chunk * u64::from(CHUNK_BYTES);
    // The first half of the chunks, so that the client has a fence in some copysets only.
    for chunk in 0..CHUNKS / 2 {
        lost.write(offset(chunk), block(1)).await?;
    }
    // The second snapshot keeps the old head alive.
    cluster.ok(&["snapshot", "create", "disk@first"])?;
    lost.write(offset(0), block(2)).await?;
    cluster.ok(&["snapshot", "create", "disk@second"])?;
    proxy.set_paused(true);
    lost.write(offset(0), block(3)).await.context("a client without an MDS continues")?;
    lost.write(offset(1), block(3)).await.context("a client without an MDS continues")?;
    cluster.ok(&["snapshot", "rollback", "disk@first", "--steal"])?;
    for chunk in 0..CHUNKS {
        let late = wait::watched("a fenced write", lost.write(offset(chunk), block(4))).await;
        ensure!(late.is_err(), "chunk {chunk}: a write after the rollback succeeded");
    }
    let now = open(&cluster, mds).await?;
    for chunk in 0..CHUNKS {
        let expected = u8::from(chunk < CHUNKS / 2);
        let found = now.read(offset(chunk), 4096).await?.to_vec();
        ensure!(
            found.iter().all(|b| *b == expected),
            "chunk {chunk} holds {}, not {expected}",
            found[0]
        );
        now.write(offset(chunk), block(5)).await?;
    }
    proxy.set_paused(false);
    now.detach().await?;
    cluster.shut_down()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn rm_and_detach_fence_a_client_that_cannot_reach_the_mds() -> Result<()> {
    let cluster = Cluster::start_with("detach-fence", 3, 1, &["--copysets", "2"])?;
    cluster.ok(&["volume", "create", "disk", "--size", "128M"])?;
    for (byte, deletes) in [(1, true), (2, false)] {
        let proxy = Proxy::start(cluster.mds().remove(0)).await?;
        let lost = open(&cluster, proxy.addr.clone()).await?;
        lost.write(0, block(9)).await?;
        if deletes {
            proxy.set_paused(true);
            lost.write(0, block(byte)).await?;
            cluster.ok(&["volume", "rm", "disk", "--force"])?;
            cluster.ok(&["trash", "restore", "disk"])?;
        } else {
            let said = cluster.refused(&["volume", "detach", "disk"])?;
            ensure!(said.contains("it is connected"), "{said}");
            proxy.set_paused(true);
            lost.write(0, block(byte)).await?;
            // It will never count as gone, because its chunkservers hear it. So this needs force.
            cluster.refused(&["volume", "detach", "disk"])?;
            cluster.ok(&["volume", "detach", "disk", "--force"])?;
        }
        let late = wait::watched("a fenced write", lost.write(0, block(9))).await;
        ensure!(late.is_err(), "the client still writes; deleted: {deletes}");
        let next = cluster.attach("disk").await?;
        ensure!(next.read(0, 4096).await?.to_vec() == [byte; 4096], "its last write is lost");
        next.detach().await?;
    }
    cluster.shut_down()
}
