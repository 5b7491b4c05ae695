//! A snapshot is deleted under verified load, and its pages are merged into the next version in
//! steps while chunkservers are killed: the guest goes on, the snapshots around it keep their
//! content, and all replicas are equal in the end.

use crate::flatten::{SingleStep, no_tasks, open};
use anyhow::{Context, Result, ensure};
use ogee_client::BlockDevice;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::load::Load;
use ogee_torture::replicas;

const SIZE: u64 = 64 << 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn the_next_leader_continues_a_merge() -> Result<()> {
    let mut cluster = Cluster::start("merge", 3, 1)?;
    let steps = SingleStep::enable(&mut cluster)?;
    cluster.ok(&["volume", "create", "disk", "--size", "320M"])?;
    let sdk = cluster.connect().await?;
    let disk = open(&sdk, "disk").await?;
    let load = Load::new(SIZE, 4, 43);
    // The load rests between the snapshots, so its speed does not decide what there is to merge.
    for (snapshot, operations) in [("disk@before", 500), ("disk@gone", 3000), ("disk@after", 50)] {
        let running = load.start(&disk, operations);
        load.goes_on(&running, operations).await?;
        running.finish().await?;
        // A step merges a whole chunk, and the load has only four.
        for chunk in 0..16 {
            disk.write(SIZE + (chunk << 24) + operations * 4096, vec![1; 4096].into()).await?;
        }
        cluster.ok(&["snapshot", "create", snapshot])?;
    }
    let running = load.start(&disk, 0);
    let kept = ["disk@before", "disk@after"];
    let sums = [cluster.checksum(kept[0])?, cluster.checksum(kept[1])?];
    cluster.ok(&["snapshot", "rm", "disk@gone", "--now"])?;
    for victim in ["cs-3", "cs-1"] {
        load.goes_on(&running, 50).await?;
        steps.step()?;
        let tasks = cluster.json(&["status", "--json"])?["tasks"].as_u64().context("tasks")?;
        ensure!(tasks > 0, "it was over before {victim} died");
        cluster.kill(victim)?;
        load.goes_on(&running, 50).await?;
        steps.revive(&mut cluster)?;
    }
    steps.disable(&cluster)?;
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
