//! IO does not wait for the return of a chunkserver that is dead or hangs. The simulation's profile
//! `failover` bounds the stall.

use anyhow::Result;
use ogee_client::Volume;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::load::Load;

/// Injects `fault` under load. All operations in flight must end, and every chunk must be readable.
async fn io_survives(
    load: &Load,
    volume: &Volume,
    round: u64,
    fault: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let running = load.start(volume, round);
    load.goes_on(&running, 300).await?;
    fault()?;
    load.goes_on(&running, 300).await?;
    running.finish().await?;
    load.verify(volume).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn io_goes_on_while_any_one_chunkserver_is_dead_or_hangs() -> Result<()> {
    let mut cluster = Cluster::start("stall", 3, 1)?;
    cluster.ok(&["volume", "create", "disk", "--size", "64M"])?;
    let volume = cluster.attach("disk").await?;
    let load = Load::new(64 << 20, 4, 7);
    for number in 1..=3 {
        let victim = format!("cs-{number}");
        io_survives(&load, &volume, number, || cluster.pause(&victim)).await?;
        cluster.resume(&victim)?;
    }
    for number in 1..=3 {
        io_survives(&load, &volume, 3 + number, || cluster.kill(&format!("cs-{number}"))).await?;
        cluster.revive()?;
    }
    volume.detach().await?;
    cluster.shut_down()
}
