//! A replica that returns after the log has become useless to it.

use crate::blocks::stored_pages;
use crate::identities::{config_of, start};
use anyhow::{Context, Result, ensure};
use ogee_client::{BlockDevice, Volume};
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::corrupt::id_of;
use ogee_testkit::metrics;

const MIB: u64 = 1 << 20;

async fn write(volume: &Volume, offset: u64, byte: u8, len: usize) -> Result<()> {
    Ok(wait::watched("a write", volume.write(offset, vec![byte; len].into())).await?)
}

async fn first_byte(volume: &Volume, offset: u64) -> Result<u8> {
    Ok(wait::watched("a read", volume.read(offset, 4096)).await?.to_vec()[0])
}

/// Once the leader has restarted, its log cannot supply the first of these two writes.
async fn corrupt_the_log(volume: &Volume) -> Result<()> {
    write(volume, 15 * MIB, 8, 1 << 20).await?;
    write(volume, 15 * MIB, 9, 1 << 20).await
}

/// If cs-1 follows, it hears only later that the last write is committed. Until it has applied that
/// write, its log is not corrupted.
fn stop_the_others(cluster: &Cluster) -> Result<()> {
    let applied = |daemon| {
        metrics::value(&cluster.metrics(daemon)?, "ogee_raft_applied_entries_total")
            .context("the metric of applied entries")
    };
    let last = applied("cs-2")?;
    wait::for_value("cs-1 to apply all", || Ok((applied("cs-1")? >= last).then_some(())))?;
    cluster.kill("cs-2")?;
    cluster.stop("cs-1")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn a_killed_replica_returns_with_the_last_good_copy_of_a_page() -> Result<()> {
    let cluster = Cluster::start_with("last-good-copy", 3, 1, &["--copysets", "1"])?;
    cluster.ok(&["volume", "create", "disk", "--size", "64M"])?;
    let volume = cluster.attach("disk").await?;
    write(&volume, 0, 1, 4096).await?;
    ogee_torture::replicas::compare(&cluster.connect().await?).await?;
    cluster.kill("cs-3")?;
    write(&volume, 4096, 2, 4096).await?;
    corrupt_the_log(&volume).await?;
    stop_the_others(&cluster)?;
    stored_pages(&cluster, 1)?[0].flip(2000, 1)?;
    let _leader = start(&cluster, &config_of(&cluster, 1), &[])?;
    let returned = start(&cluster, &config_of(&cluster, 3), &[])?;
    returned.wait_output("raft snapshot installed")?;
    assert_eq!([first_byte(&volume, 0).await?, first_byte(&volume, 4096).await?], [1, 2]);
    cluster.shut_down()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn a_catch_up_shows_its_progress_and_its_replica_can_be_the_survivor() -> Result<()> {
    let cluster = Cluster::start_with("half-caught-up", 3, 1, &["--copysets", "1"])?;
    let lost = [id_of(&cluster, 1)?.to_string(), id_of(&cluster, 2)?.to_string()];
    cluster.ok(&["volume", "create", "disk", "--size", "64M"])?;
    let volume = cluster.attach("disk").await?;
    write(&volume, 0, 1, 4096).await?;
    write(&volume, 16 * MIB, 1, 4096).await?;
    ogee_torture::replicas::compare(&cluster.connect().await?).await?;
    cluster.kill("cs-3")?;
    corrupt_the_log(&volume).await?;
    for mib in (0..4).chain(16..20) {
        write(&volume, mib * MIB, 2, 1 << 20).await?;
    }
    stop_the_others(&cluster)?;

    // It stops between the two chunks.
    let leader = start(&cluster, &config_of(&cluster, 1), &[])?;
    let pause = cluster.path("pause");
    let failpoints = format!("install-delta=1*off->1*return(pause:{})", pause.display());
    let config = config_of(&cluster, 3).display().to_string();
    let survivor = cluster.spawn_with(
        &["daemon", "chunkserver", "--config", &config],
        &[("FAILPOINTS", &failpoints)],
    )?;
    survivor.wait_until("the second chunk", || pause.exists())?;
    wait::for_value("the progress", || {
        let shown = &cluster.json(&["cluster", "moves"])?["moves"][0];
        Ok((shown["copied_bytes"] == 5 * MIB && shown["bytes"] == 9 * MIB).then_some(()))
    })?;
    wait::for_value("its age", || {
        let seconds = cluster.json(&["cluster", "moves"])?["moves"][0]["seconds"].as_u64();
        Ok(seconds.filter(|seconds| *seconds > 0))
    })?;
    wait::for_value("the status", || {
        Ok(cluster.ogee(&["status"])?.stdout.contains("4 MiB left").then_some(()))
    })?;
    drop(leader);
    std::fs::remove_file(&pause)?;

    let declare = ["admin", "declare-lost", &lost[0], &lost[1], "--yes", "--dry-run"];
    wait::for_value("the MDS to miss both disks", || Ok(cluster.ok(&declare).ok()))?;
    cluster.ok(&declare[..5])?;
    let volume = cluster.attach("disk").await?;
    ensure!([first_byte(&volume, 0).await?, first_byte(&volume, 16 * MIB).await?] == [2, 1]);
    write(&volume, 0, 3, 4096).await?;
    ensure!(first_byte(&volume, 0).await? == 3, "a new write passed for one of the lost ones");
    cluster.shut_down()
}
