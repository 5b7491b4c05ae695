//! Data that no volume or snapshot can reach is freed, and the reported space is exact.

use crate::blocks::pages_after_restart;
use crate::flatten::{no_tasks, open};
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use ogee_chunkserver::limits::HEADROOM_BYTES_MAX;
use ogee_client::{BlockDevice, Volume};
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::corrupt::block_file;
use std::os::unix::fs::MetadataExt;

const MIB: u64 = 1 << 20;
const SIZE: u64 = 48 * MIB;
const REPLICAS: u64 = 3;

async fn fill(disk: &Volume, byte: u8) -> Result<()> {
    for at in 0..SIZE / MIB {
        disk.write(at * MIB, Bytes::from(vec![byte; 1 << 20])).await?;
    }
    Ok(())
}

/// Waits until each chunkserver has exactly `bytes` in data blocks, and has freed all others.
pub(super) fn wait_stored(cluster: &Cluster, bytes: u64) -> Result<()> {
    let mut stored = vec![];
    wait::for_value(&format!("{bytes} bytes of data on each chunkserver"), || {
        stored = (1..=REPLICAS).map(|n| cluster.stored_bytes(n)).collect::<Result<_>>()?;
        Ok(stored.iter().all(|found| *found == bytes).then_some(()))
    })
    .with_context(|| format!("they have {stored:?}"))
}

/// Waits until the disks hold exactly the volume and this much trash, and the commands say so.
fn wait_reported(cluster: &Cluster, trash_bytes: u64) -> Result<()> {
    wait_stored(cluster, SIZE + trash_bytes)?;
    let in_trash = REPLICAS * trash_bytes;
    let expected = [REPLICAS * SIZE, 0, in_trash, 0].map(Some);
    let parts = ["volume_bytes", "snapshot_bytes", "trash_bytes", "to_be_freed_bytes"];
    let space = |view: serde_json::Value| parts.map(|part| view["space"][part].as_u64());
    let mut last = String::new();
    wait::for_value("an exact report of the space", || {
        let status = space(cluster.json(&["status"])?);
        let info = space(cluster.json(&["volume", "show", "disk"])?);
        let listed = cluster.json(&["trash", "ls"])?[0]["held_bytes"].as_u64().unwrap_or(0);
        last = format!("expected {expected:?}; status {status:?}, info {info:?}, trash {listed}");
        Ok((status == expected && info == expected && listed == in_trash).then_some(()))
    })
    .context(last)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn what_nobody_can_reach_leaves_the_disks() -> Result<()> {
    let mut cluster = Cluster::start("space", 3, 1)?;
    cluster.ok(&["volume", "create", "disk", "--size", &SIZE.to_string()])?;
    let sdk = cluster.connect().await?;
    let disk = open(&sdk, "disk").await?;
    fill(&disk, 1).await?;
    // A backup each night: its snapshot is gone before the guest writes again.
    for night in 2..=5 {
        cluster.ok(&["snapshot", "create", "disk@backup"])?;
        cluster.ok(&["snapshot", "rm", "disk@backup", "--now"])?;
        no_tasks(&cluster)?;
        fill(&disk, night).await?;
    }
    wait_reported(&cluster, 0)?;

    // A rollback leaves behind what was written since the snapshot; it can be taken back until the
    // trash is emptied.
    cluster.ok(&["snapshot", "create", "disk@good"])?;
    fill(&disk, 6).await?;
    disk.detach().await?;
    cluster.ok(&["snapshot", "rollback", "disk@good"])?;
    ensure!(
        cluster.ok(&["trash", "ls"])?.contains("before rollback to good"),
        "a rollback cannot be taken back"
    );
    wait_reported(&cluster, SIZE)?;
    cluster.ok(&["trash", "empty", "--yes"])?;
    wait_reported(&cluster, 0)?;

    let disk = open(&sdk, "disk").await?;
    let data = disk.read(SIZE - MIB, 1 << 20).await?;
    ensure!(data.to_vec().iter().all(|b| *b == 5), "the volume is not as it was at its snapshot");
    disk.detach().await?;
    let pages = pages_after_restart(&mut cluster, 1)?;
    ensure!(pages.iter().all(|page| page.version.seq.0 == 5), "not every night had its version");

    // The file system gets back all but the spare blocks. Its extent tree takes a few more.
    cluster.ok(&["snapshot", "rm", "disk@good", "--now"])?;
    cluster.ok(&["volume", "rm", "disk", "--now"])?;
    wait_stored(&cluster, 0)?;
    for number in 1..=REPLICAS {
        wait::for_value("the block file to shrink", || {
            let taken = block_file(&cluster, number).metadata()?.blocks() * 512;
            Ok((taken < 2 * HEADROOM_BYTES_MAX + MIB).then_some(()))
        })?;
    }
    cluster.shut_down()
}

#[test]
#[ignore = "system test"]
fn a_volume_may_have_its_own_trash_time() -> Result<()> {
    let cluster = Cluster::start("trash-time", 3, 1)?;
    let cases: [(&str, &[u64]); 3] =
        [("--hours=168", &[168; 3]), ("--hours=1", &[1; 3]), ("--default", &[24; 3])];
    for (option, expected) in cases {
        cluster.ok(&["volume", "create", "before", "--size", "64M"])?;
        cluster.ok(&["trash", "keep", "before", "--hours", "5"])?;
        ensure!(cluster.json(&["volume", "show", "before", "--json"])?["trash_hours"] == 5);
        cluster.ok(&["trash", "keep", "before", option])?;
        cluster.refused(&["trash", "keep", "before", "--hours=0"])?;
        cluster.ok(&["volume", "rename", "before", "disk"])?;
        cluster.ok(&["snapshot", "create", "disk@s"])?;
        cluster.ok(&["snapshot", "rollback", "disk@s"])?;
        cluster.ok(&["snapshot", "rm", "disk@s"])?;
        cluster.ok(&["volume", "rm", "disk"])?;
        let listed = cluster.json(&["trash", "ls", "--json"])?;
        let hours = |item: &serde_json::Value| {
            let ms = item["until_unix_ms"].as_u64()? - item["deleted_unix_ms"].as_u64()?;
            Some(ms.div_ceil(3_600_000))
        };
        let kept: Vec<_> = listed.as_array().context("a list")?.iter().filter_map(hours).collect();
        ensure!(kept == expected, "{option}: {listed}");
        cluster.ok(&["trash", "empty", "--yes"])?;
    }
    cluster.shut_down()
}
