//! A snapshot is deleted under verified load, and its pages are merged into the next version in
//! steps while chunkservers are killed: the guest continues, the snapshots around it keep their
//! content, and all replicas are equal in the end.

use crate::flatten::{SingleStep, no_tasks, open};
use anyhow::{Context, Result, ensure};
use ogee_client::{BlockDevice, ExtentKind, ExtentWalk, OpenMode, Volume};
use ogee_common::checksum::crc32c;
use ogee_common::name::VolumeRef;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::load::Load;
use ogee_torture::replicas;

const SIZE: u64 = 64 << 20;

/// The offset and checksum of each extent with data. `ogee volume verify --sha256` would hash the
/// holes too.
async fn checksums(sdk: &ogee_client::Cluster, name: &str) -> Result<Vec<(u64, u32)>> {
    let snapshot = Volume::open(sdk, &VolumeRef::parse(name)?, OpenMode::ReadOnly).await?;
    let mut walk = ExtentWalk::new(&snapshot, None);
    let mut sums = vec![];
    while let Some(extent) = walk.next(u64::MAX).await? {
        if extent.kind == ExtentKind::Data {
            let offset = walk.position() - extent.len;
            let data = snapshot.read(offset, u32::try_from(extent.len)?).await?;
            sums.push((offset, crc32c(&data.to_vec())));
        }
    }
    Ok(sums)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn the_next_leader_continues_a_merge() -> Result<()> {
    let mut cluster = Cluster::start("merge", 3, 1)?;
    let steps = SingleStep::enable(&mut cluster)?;
    cluster.ok(&["volume", "create", "disk", "--size", "1G"])?;
    let sdk = cluster.connect().await?;
    let disk = open(&sdk, "disk").await?;
    let load = Load::new(SIZE, 4, 43);
    // The load rests between the snapshots, so its speed does not decide what there is to merge.
    for (snapshot, operations) in [("disk@before", 500), ("disk@gone", 3000), ("disk@after", 50)] {
        let running = load.start(&disk, operations);
        load.goes_on(&running, operations).await?;
        running.finish().await?;
        // A step merges eight chunks, and the load has only four.
        for chunk in 0..60 {
            disk.write(SIZE + (chunk << 24) + operations * 4096, vec![1; 4096].into()).await?;
        }
        cluster.ok(&["snapshot", "create", snapshot])?;
    }
    let running = load.start(&disk, 0);
    let kept = ["disk@before", "disk@after"];
    let sums = [checksums(&sdk, kept[0]).await?, checksums(&sdk, kept[1]).await?];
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
        ensure!(checksums(&sdk, name).await? == *sum, "{name} changed");
    }
    eprintln!("equal: {:?}", replicas::compare(&sdk).await?);
    disk.detach().await?;
    cluster.shut_down()
}
