//! A compressed pool, through the commands.

use anyhow::{Result, ensure};
use bytes::Bytes;
use ogee_client::BlockDevice;
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;

const SIZE: u64 = 24 << 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn a_pool_compresses_on_request_and_reports_both_sizes() -> Result<()> {
    let cluster = Cluster::start("compression", 3, 1)?;
    cluster.ok(&["volume", "create", "disk", "--size", &SIZE.to_string()])?;
    let disk = cluster.attach("disk").await?;
    let text = Bytes::from_iter(
        (0..).flat_map(|line| format!("line {line}\n").into_bytes()).take(1 << 20),
    );
    for mib in 0..SIZE >> 20 {
        disk.write(mib << 20, text.clone()).await?;
    }
    let checksum = cluster.checksum("disk")?;
    let said = cluster.refused(&["pool", "set", "default", "--compress-now"])?;
    ensure!(said.contains("--compression zstd"), "{said}");

    cluster.ok(&["pool", "set", "default", "--compression", "zstd", "--compress-now"])?;
    wait::for_value("the end of the pass", || {
        let pool = cluster.json(&["pool", "show", "default"])?;
        let is_small = pool["stored_bytes"].as_u64() < Some(SIZE);
        Ok((pool["logical_bytes"] == 3 * SIZE && is_small && pool["compressing"] == 0)
            .then_some(()))
    })?;
    ensure!(cluster.ok(&["status"])?.contains("compression saves"));
    ensure!(cluster.disk_metric(1, "ogee_store_data_stored_bytes")? < SIZE / 3);
    ensure!(cluster.json(&["volume", "show", "disk"])?["space"]["volume_bytes"] == 3 * SIZE);

    cluster.ok(&["pool", "set", "default", "--compression", "off"])?;
    ensure!(cluster.json(&["pool", "show", "default"])?["compress_after_seconds"].is_null());
    disk.write(512, text.slice(512..1024)).await?;
    disk.detach().await?;
    ensure!(cluster.checksum("disk")? == checksum);
    cluster.shut_down()
}
