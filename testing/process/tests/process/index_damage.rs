//! Damage in the index costs no data, and no replica is deleted with the last good copy of a page.

use crate::blocks::stored_pages;
use crate::verify::with_one_row;
use anyhow::{Context, Result, ensure};
use ogee_chunkserver::store::key::TABLE_COPYSET;
use ogee_client::BlockDevice;
use ogee_disk::{Batch, Durability, MetaStore, RocksStore};
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::corrupt::{data, files, flip, log_of, wait_rebuilt};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::path::PathBuf;

fn stop_all(cluster: &mut Cluster) -> Result<()> {
    cluster.ok(&["volume", "verify", "disk"])?;
    cluster.logs().begin_faults()?;
    (1..=3).try_for_each(|number| cluster.stop(&format!("cs-{number}")))
}

fn largest_table(cluster: &Cluster, number: u64) -> Result<PathBuf> {
    let meta = data(cluster, number).join("meta");
    // This turns the store's log into a table.
    drop(RocksStore::open(&meta)?);
    let mut all = vec![];
    files(&meta, &mut all)?;
    all.retain(|path| path.extension().is_some_and(|kind| kind == "sst"));
    all.into_iter().max_by_key(|path| path.metadata().map_or(0, |m| m.len())).context("a table")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn a_flipped_bit_in_a_table_of_each_disk_loses_nothing() -> Result<()> {
    let mut cluster = Cluster::start_with("index-corruption", 3, 1, &["--copysets", "1"])?;
    cluster.ok(&["volume", "create", "disk", "--size", "32M"])?;
    let volume = cluster.attach("disk").await?;
    // Checksums that do not compress, so that the rows fill several blocks of the table.
    let content = |mib| {
        let mut rng = StdRng::seed_from_u64(mib);
        (0..256).map(|_| rng.random::<[u8; 8]>().repeat(512)).collect::<Vec<_>>().concat()
    };
    for mib in 0..24 {
        volume.write(mib << 20, content(mib).into()).await?;
    }
    stop_all(&mut cluster)?;
    // Parity repairs the footer on the third disk. The others lose rows.
    let table = largest_table(&cluster, 3)?;
    flip(&table, table.metadata()?.len() - 1, 1)?;
    for number in [1, 2] {
        let table = largest_table(&cluster, number)?;
        flip(&table, number * 8000, 1)?;
        std::fs::remove_file(table.with_extension("parity"))?;
    }
    // On the second, a compaction has met the damage.
    let mark = data(&cluster, 2).join("damaged");
    std::fs::write(&mark, "")?;
    cluster.revive()?;
    for mib in 0..24 {
        let read = wait::watched("a read", volume.read(mib << 20, 1 << 20)).await?;
        ensure!(read.to_vec() == content(mib), "MiB {mib} is wrong");
    }
    cluster.ok(&["volume", "verify", "disk"])?;
    for (number, rows) in [(1, 1..9), (2, 1..9), (3, 0..1)] {
        let pages = cluster.disk_metric(number, "ogee_store_repaired_pages_total")?;
        ensure!(rows.contains(&(pages / 256)), "cs-{number} has fetched {pages} pages");
    }
    ensure!(!mark.exists());
    volume.detach().await?;
    cluster.shut_down()
}

/// A stopped cluster in which each of three pages is good on one disk only. Nobody knows that.
async fn with_last_copies(name: &str) -> Result<Cluster> {
    let mut cluster = with_one_row(name).await?;
    let volume = cluster.attach("disk").await?;
    volume.write(0, vec![1; 3 * 4096].into()).await?;
    volume.detach().await?;
    stop_all(&mut cluster)?;
    for number in 1..=3 {
        let pages = (1..=3).zip(stored_pages(&cluster, number)?);
        pages.filter(|(nth, _)| *nth != number).try_for_each(|(_, page)| page.flip(100, 1))?;
    }
    Ok(cluster)
}

fn break_first_replica(cluster: &Cluster) -> Result<()> {
    let meta = RocksStore::open(&data(cluster, 1).join("meta"))?;
    let (position, _) = meta.scan_prefix(TABLE_COPYSET, &[], 1)?.pop().context("a position")?;
    let mut batch = Batch::new();
    batch.put(TABLE_COPYSET, &position, b"corruption");
    Ok(meta.write(batch, Durability::Synced)?)
}

/// Waits until `count` replicas were deleted, and reads the three pages.
async fn check_pages_outlive(cluster: &Cluster, count: usize) -> Result<()> {
    wait::for_value("the deletion of replicas", || {
        let logs = (1..=3).map(|number| log_of(cluster, number)).collect::<Result<String>>()?;
        Ok((logs.matches("replica deleted copyset").count() >= count).then_some(()))
    })?;
    wait_rebuilt(cluster)?;
    let volume = cluster.attach("disk").await?;
    let read = wait::watched("the read", volume.read(0, 3 * 4096)).await?;
    ensure!(read.to_vec() == [1; 3 * 4096]);
    Ok(volume.detach().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn a_replica_that_cannot_start_passes_on_the_last_good_copy_of_a_page() -> Result<()> {
    let mut cluster = with_last_copies("last-copy-broken").await?;
    break_first_replica(&cluster)?;
    cluster.revive()?;
    check_pages_outlive(&cluster, 1).await?;
    cluster.shut_down()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn a_start_resumes_the_deletion_of_a_replica_and_does_not_wait_for_it() -> Result<()> {
    let mut cluster = with_last_copies("deletion-resumes").await?;
    break_first_replica(&cluster)?;
    let pause = cluster.path("pause");
    let failpoints = format!("replica-deletion=1*return(pause:{})", pause.display());
    for crashes in [true, false] {
        cluster.revive_with(&[("FAILPOINTS", &failpoints)])?;
        wait::for_value("the deletion", || Ok(pause.exists().then_some(())))?;
        wait::for_value("cs-1 to serve", || Ok(cluster.metrics("cs-1").ok()))?;
        if crashes {
            cluster.kill("cs-1")?;
        }
        std::fs::remove_file(&pause)?;
    }
    check_pages_outlive(&cluster, 1).await?;
    cluster.shut_down()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn retired_replicas_pass_on_the_last_good_copies() -> Result<()> {
    let mut cluster = with_last_copies("last-copy-retired").await?;
    cluster.revive()?;
    cluster.ok(&["pool", "set", "default", "--replicas", "1"])?;
    check_pages_outlive(&cluster, 2).await?;
    cluster.shut_down()
}
