//! A snapshot is deleted under verified load, and its pages are merged into the next version in
//! steps while chunkservers are killed: the guest goes on, the snapshots around it keep their
//! content, and all replicas are equal in the end.

use crate::flatten::{no_tasks, open, slow_down};
use anyhow::{Context, Result, ensure};
use ogee_client::{Cluster as Sdk, ClusterConfig};
use ogee_testkit::cluster::Cluster;
use ogee_testkit::load::Load;
use ogee_torture::replicas;

const SIZE: u64 = 64 << 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_merge_goes_on_with_whoever_leads_next() -> Result<()> {
    let mut cluster = Cluster::start("merge", 3, 1)?;
    slow_down(&mut cluster)?;
    cluster.ok(&["volume", "create", "disk", "--size", "64M"])?;
    let config = ClusterConfig {
        mds: cluster.mds(),
        description: "merge test".to_owned(),
        ..ClusterConfig::default()
    };
    let sdk = Sdk::connect(config).await?;
    let disk = open(&sdk, "disk").await?;
    let load = Load::new(SIZE, 4, 43);
    let running = load.start(&disk, 0);
    for (snapshot, operations) in [("disk@before", 500), ("disk@gone", 3000), ("disk@after", 50)] {
        load.goes_on(&running, operations).await?;
        cluster.ok(&["snapshot", "create", snapshot])?;
    }
    let kept = ["disk@before", "disk@after"];
    let sums = [cluster.checksum(kept[0])?, cluster.checksum(kept[1])?];
    cluster.ok(&["snapshot", "rm", "disk@gone", "--now"])?;
    for victim in ["cs-3", "cs-1"] {
        load.goes_on(&running, 50).await?;
        let tasks = cluster.json(&["status", "--json"])?["tasks"].as_u64().context("tasks")?;
        ensure!(tasks > 0, "it was over before {victim} died; slow it down");
        cluster.kill(victim)?;
        load.goes_on(&running, 50).await?;
        cluster.revive()?;
    }
    no_tasks(&cluster)?;
    load.goes_on(&running, 100).await?;
    running.finish().await?;
    load.verify(&disk).await?;
    for (name, sum) in kept.iter().zip(&sums) {
        ensure!(cluster.checksum(name)? == *sum, "{name} changed");
    }
    eprintln!("equal: {:?}", replicas::compare(&sdk).await?);
    disk.detach().await?;
    cluster.shut_down()
}
