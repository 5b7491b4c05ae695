//! `ogee volume verify` succeeds only if it has compared everything on all replicas.

use anyhow::{Context, Result, ensure};
use ogee_chunkserver::store::key::TABLE_ROW;
use ogee_chunkserver::store::row::{PageState, Row};
use ogee_client::BlockDevice;
use ogee_disk::{Batch, Durability, MetaStore, RocksStore};
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::corrupt::data;
use ogee_testkit::load::Load;

/// A cluster with one copyset, and a volume whose first row holds data.
pub(super) async fn with_one_row(name: &str) -> Result<Cluster> {
    let cluster = Cluster::start_with(name, 3, 1, &["--copysets", "1"])?;
    cluster.ok(&["volume", "create", "disk", "--size", "16M"])?;
    let volume = cluster.attach("disk").await?;
    volume.write((1 << 20) - 4096, vec![1; 4096].into()).await?;
    volume.detach().await?;
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn a_volume_under_constant_writes_is_compared_on_all_replicas() -> Result<()> {
    let cluster = with_one_row("verify-busy").await?;
    let volume = cluster.attach("disk").await?;
    let load = Load::new(512 << 10, 4, 1);
    let running = load.start(&volume, 0);
    load.goes_on(&running, 100).await?;
    let views = cluster.json(&["volume", "verify", "disk", "--json"])?;
    running.finish().await?;
    cluster.shut_down()?;
    ensure!((0..3).all(|n| views[n]["compared_records"] == 2), "one row, two peers: {views}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn a_difference_in_the_first_row_of_a_volume_is_found() -> Result<()> {
    let mut cluster = with_one_row("verify-differs").await?;
    cluster.logs().begin_faults()?;
    cluster.ok(&["volume", "verify", "disk"])?;
    cluster.stop("cs-2")?;
    // This replica reads zeros where the others have data, and passes all its checksums.
    let meta = RocksStore::open(&data(&cluster, 2).join("meta"))?;
    let (key, record) = meta.scan_prefix(TABLE_ROW, &[], 1)?.pop().context("a row")?;
    let mut row = Row::decode(&key, &record)?;
    row.set(255, PageState::Zero);
    let mut batch = Batch::new();
    batch.put(TABLE_ROW, &key, &row.encode(&key));
    meta.write(batch, Durability::Synced)?;
    drop(meta);
    cluster.revive()?;
    let said = cluster.refused(&["volume", "verify", "disk"])?;
    ensure!(said.contains("records differ"), "{said}");
    let is_shown = || anyhow::Ok(cluster.ogee(&["status"])?.stdout.contains("replicas differ"));
    ensure!(is_shown()?);
    wait::for_value("a clean scrub after the rebuild", || {
        Ok(cluster.ok(&["disk", "scrub", "start", "--wait"]).ok())
    })?;
    ensure!(!is_shown()?);
    cluster.shut_down()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn a_scrub_that_cannot_reach_a_replica_says_what_it_did_not_compare() -> Result<()> {
    let cluster = with_one_row("verify-absent").await?;
    cluster.ok(&["disk", "scrub", "start", "--wait"])?;
    cluster.kill("cs-3")?;
    let said = cluster.refused(&["disk", "scrub", "start", "--wait"])?;
    ensure!(said.contains("were not compared"), "{said}");
    cluster.shut_down()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn nobody_waits_for_ever_for_a_chunkserver_that_dies_during_its_scrub() -> Result<()> {
    let cluster = with_one_row("verify-dies").await?;
    wait::for_value("all replicas to have applied the write", || {
        let views = cluster.json(&["volume", "verify", "disk"])?;
        Ok((0..3).all(|n| views[n]["pages"] == 1).then_some(()))
    })?;
    // The scrubs of the others now wait for this replica.
    cluster.kill("cs-3")?;
    let verify = cluster.spawn(&["volume", "verify", "disk"])?;
    cluster.ok(&["disk", "scrub", "start"])?;
    let sdk = cluster.connect().await?;
    wait::for_value_async("both kinds of scrub on two chunkservers", || async {
        let scrubs = sdk.mds().list_scrubs().await.ok()?.scrubs;
        let reports = scrubs.iter().flat_map(|scrub| [scrub.report, scrub.verify]).flatten();
        (reports.filter(|report| report.running).count() == 4).then_some(())
    })
    .await;
    cluster.kill("cs-2")?;
    cluster.kill("cs-1")?;
    let (status, said) = cluster.spawn(&["disk", "scrub", "status", "--wait"])?.wait_exit()?;
    ensure!(status.code() == Some(1) && said.contains("is down"), "{said}");
    let (status, said) = verify.wait_exit()?;
    ensure!(status.code() == Some(1) && said.contains("were not verified"), "{said}");
    cluster.shut_down()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn a_scrub_that_has_not_begun_outlasts_the_mds_leader() -> Result<()> {
    let mut cluster = with_one_row("scrub-kept").await?;
    cluster.stop("cs-3")?;
    cluster.ok(&["disk", "scrub", "start"])?;
    cluster.kill("mds-1")?;
    cluster.revive()?;
    let views = cluster.json(&["disk", "scrub", "status", "--wait"])?;
    ensure!((0..3).all(|n| views[n]["state"] == "done"), "{views}");
    cluster.shut_down()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn verifications_take_turns() -> Result<()> {
    let cluster = with_one_row("verify-turns").await?;
    for verify in [(); 3].map(|()| cluster.spawn(&["volume", "verify", "disk"])) {
        let (status, said) = verify?.wait_exit()?;
        ensure!(status.success(), "{said}");
    }
    cluster.shut_down()
}
