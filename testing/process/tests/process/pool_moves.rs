//! Moves between pools, with real processes and TLS. `cutover.rs` tests the guest's side.

use anyhow::{Context, Result, ensure};
use ogee_client::{BlockDevice, Volume};
use ogee_testkit::cluster::Cluster;
use ogee_testkit::second_pool::SecondPool;

fn ok(cluster: &Cluster, command: &str) -> Result<String> {
    cluster.ok(&Vec::from_iter(command.split(' ')))
}

fn pool_of(cluster: &Cluster, volume: &str) -> Result<String> {
    let info = cluster.json(&["volume", "info", volume, "--json"])?;
    Ok(info["pool"].as_str().context("a pool")?.to_owned())
}

async fn write(volume: &Volume, page: u64) -> Result<()> {
    Ok(volume.write(page * 4096, vec![0x5a; 4096].into()).await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts a cluster"]
async fn a_pool_can_be_emptied_of_an_encrypted_template_its_rollbacks_and_its_clones() -> Result<()>
{
    let mut cluster = Cluster::start("moves-family", 1, 1)?;
    let _pool = SecondPool::start(&mut cluster, "old", 1)?;
    ok(&cluster, "key create main")?;
    ok(&cluster, "volume create v --size 1M --pool old --encrypt main")?;
    let steps = [
        "snapshot create v@a",
        "volume resize v 2M",
        "snapshot create v@b",
        "rollback v@a",
        "clone v c",
    ];
    for (page, command) in (0..).zip(steps) {
        let volume = cluster.attach("v").await?;
        write(&volume, page).await?;
        volume.detach().await?;
        ok(&cluster, command)?;
    }
    let sums = || -> Result<Vec<_>> {
        ["v@b", "v@a", "v", "c"].iter().map(|it| cluster.checksum(it)).collect()
    };
    let before = sums()?;
    ensure!(ok(&cluster, "volume move c --pool default --dry-run")?.contains(" with v;"));
    ensure!(cluster.refused(&["clone", "v@b", "d", "--pool", "nosuch"])?.contains("no pool"));
    ensure!(!ok(&cluster, "volume move v --pool default --dry-run")?.contains("about 0 B"));
    for (source, is_same) in [("v@b", true), ("v@b", true), ("v@a", false)] {
        let made = ok(&cluster, &format!("clone {source} d --pool default --label a=b --exist-ok"));
        ensure!(made.is_ok() == is_same, "{source}: {made:?}");
    }
    ensure!(pool_of(&cluster, "d")? == "default" && cluster.checksum("d")? == before[0]);

    ok(&cluster, "volume move v --pool default")?;
    ensure!(pool_of(&cluster, "c")? == "old" && sums()? == before);
    ok(&cluster, "volume move c --pool default")?;
    ok(&cluster, "pool rm old")?;
    ensure!(sums()? == before);
    cluster.shut_down()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts a cluster"]
async fn a_worker_that_hangs_under_its_hold_puts_no_later_write_into_a_snapshot() -> Result<()> {
    let mut cluster = Cluster::start("moves-hang", 1, 1)?;
    let SecondPool { disks: _disks, worker } = SecondPool::start(&mut cluster, "fast", 1)?;
    drop(worker);
    ok(&cluster, "volume create v --size 1M")?;
    let volume = cluster.attach("v").await?;
    write(&volume, 0).await?;
    // A cancellation needs no worker.
    ok(&cluster, "volume move v --pool fast --no-wait")?;
    ensure!(ok(&cluster, "volume move v --cancel")?.contains("cancelled"));

    let paused = cluster.path("paused");
    let failpoint = format!("move-held=1*return(pause:{})", paused.display());
    let arguments = ["snapclone", "--config", "worker.toml"];
    let worker = cluster.spawn_with(&arguments, &[("FAILPOINTS", &failpoint)])?;
    ok(&cluster, "volume move v --pool fast --no-wait")?;
    worker.wait_until("the hold", || paused.exists())?;
    ok(&cluster, "snapshot create v@s")?;
    write(&volume, 1).await?;
    let sums = || -> Result<_> { Ok([cluster.checksum("v@s")?, cluster.checksum("v")?]) };
    let before = sums()?;
    std::fs::remove_file(&paused)?;
    ok(&cluster, "volume move v --pool fast")?;
    ensure!(pool_of(&cluster, "v")? == "fast" && sums()? == before);
    volume.detach().await?;
    cluster.shut_down()
}
