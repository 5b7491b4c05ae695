//! A pool changes its replicas and copysets under verified load, and goes when it is empty.

use anyhow::{Context, Result, ensure};
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::corrupt::wait_rebuilt;
use ogee_testkit::load::Load;

fn set_replicas(cluster: &Cluster, replicas: usize) -> Result<()> {
    let set = cluster.ogee(&["pool", "set", "default", "--replicas", &replicas.to_string()])?;
    ensure!(set.code == 0, "{set:?}");
    ensure!(set.stderr.contains("survives no failure") == (replicas == 1), "{set:?}");
    cluster.ok(&["cluster", "moves", "--wait"])?;
    let list = cluster.json(&["admin", "copysets"])?;
    for copyset in list.as_array().context("a list")? {
        ensure!(copyset["replicas"].as_array().map(Vec::len) == Some(replicas), "{copyset}");
    }
    Ok(())
}

/// Moves all replicas off a chunkserver that has some.
fn drain_one(cluster: &Cluster) -> Result<()> {
    let id = cluster.json(&["admin", "copysets"])?[0]["replicas"][0]["chunkserver"].to_string();
    cluster.ok(&["disk", "drain", &id])?;
    cluster.ok(&["cluster", "moves", "--wait"])?;
    cluster.ok(&["disk", "undrain", &id]).map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn a_pool_changes_under_load_and_goes_when_it_is_empty() -> Result<()> {
    let mut cluster = Cluster::start_with("pools", 3, 1, &["--copysets", "2"])?;
    cluster.logs().begin_faults()?;
    cluster.ok(&["cluster", "rebalance", "--pause"])?;
    cluster.ok(&["volume", "create", "disk", "--size", "32M"])?;
    let volume = cluster.attach("disk").await?;
    let load = Load::new(32 << 20, 2, 5).with_large_writes();
    let running = load.start(&volume, 0);
    for replicas in [2, 1] {
        load.goes_on(&running, 100).await?;
        set_replicas(&cluster, replicas)?;
        drain_one(&cluster)?;
    }
    load.goes_on(&running, 100).await?;
    ensure!(cluster.refused(&["pool", "set", "default", "--replicas", "4"])?.contains("4 zones"));
    set_replicas(&cluster, 3)?;
    cluster.ok(&["pool", "set", "default", "--copysets", "3"])?;
    wait::for_value("a new copyset with a leader", || {
        Ok((cluster.json(&["admin", "copysets"])?[2]["leader"].as_u64() > Some(0)).then_some(()))
    })?;
    wait_rebuilt(&cluster)?;
    cluster.kill("cs-1")?;
    load.goes_on(&running, 100).await?;
    running.finish().await?;
    load.verify(&volume).await?;
    volume.detach().await?;

    cluster.revive()?;
    ensure!(cluster.refused(&["pool", "rm", "default"])?.contains("it has volumes: disk"));
    cluster.ok(&["volume", "rm", "disk", "--now"])?;
    cluster.ok(&["pool", "rm", "default"])?;
    for n in 1..=3 {
        wait::for_value("an empty disk", || Ok((cluster.stored_bytes(n)? == 0).then_some(())))?;
    }
    let created =
        cluster.ogee(&["pool", "create", "default", "--replicas", "2", "--copysets", "1"])?;
    ensure!(created.code == 0 && created.stderr.contains("only one copy"), "{created:?}");
    cluster.shut_down()
}
