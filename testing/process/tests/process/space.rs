//! What no volume and no snapshot can reach leaves the disks, whichever way it got out of reach.

use crate::flatten::{no_tasks, open};
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use ogee_client::{BlockDevice, Cluster as Sdk, ClusterConfig, Volume};
use ogee_common::clock;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::wait;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const MIB: u64 = 1 << 20;
const SIZE: u64 = 48 * MIB;
const REPLICAS: u64 = 3;

async fn fill(disk: &Volume, byte: u8) -> Result<()> {
    for at in 0..SIZE / MIB {
        disk.write(at * MIB, Bytes::from(vec![byte; 1 << 20])).await?;
    }
    Ok(())
}

/// Whether `bytes` are those of files with `data` bytes. A file in more than four pieces also takes
/// a block for ext4's extent tree.
fn is_about(bytes: u64, data: u64) -> bool {
    (data..=data + data / 100).contains(&bytes)
}

/// Bytes that the data files of all chunkservers take.
fn stored(folder: &Path, in_chunks: bool) -> u64 {
    let Ok(entries) = std::fs::read_dir(folder) else { return 0 };
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(meta) if meta.is_dir() => {
            stored(&entry.path(), in_chunks || entry.file_name() == "chunks")
        }
        Ok(meta) if in_chunks => meta.blocks() * 512,
        _ => 0,
    };
    entries.flatten().map(size).sum()
}

fn shrinks_to(cluster: &Cluster, copies: u64, what: &str) -> Result<()> {
    no_tasks(cluster)?;
    let wanted = (copies * SIZE + SIZE / 4) * REPLICAS;
    let began = clock::now();
    let before = stored(cluster.folder(), false) / MIB;
    wait::for_value(what, || Ok((stored(cluster.folder(), false) <= wanted).then_some(())))?;
    eprintln!(
        "{what}: {before} MiB became {} in {:?}",
        stored(cluster.folder(), false) / MIB,
        began.elapsed()
    );
    Ok(())
}

/// Waits until `ogee status` and `ogee volume info` account for every byte of the data files,
/// `trash` bytes of them in the trash.
fn accounted(cluster: &Cluster, trash: u64, what: &str) -> Result<()> {
    let parts = ["volume_bytes", "snapshot_bytes", "trash_bytes", "to_be_freed_bytes"];
    let told = |command: &[&str]| -> Result<[u64; 4]> {
        let view: serde_json::Value = serde_json::from_str(&cluster.ok(command)?)?;
        Ok(parts.map(|part| view["space"][part].as_u64().unwrap_or(0)))
    };
    let mut seen = None;
    let looked = wait::for_value(what, || {
        let all = told(&["status", "--json"])?;
        let same = told(&["volume", "info", "disk", "--json"])? == all;
        let right = is_about(all[0], SIZE * REPLICAS)
            && is_about(all[2], trash)
            && all.iter().sum::<u64>() == stored(cluster.folder(), false);
        seen = Some((all, same));
        Ok((same && right).then_some(()))
    });
    looked.with_context(|| {
        format!("{parts:?} are {seen:?}, on the disks are {}", stored(cluster.folder(), false))
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_nobody_can_reach_leaves_the_disks() -> Result<()> {
    let cluster = Cluster::start("space", 3, 1)?;
    cluster.ok(&["volume", "create", "disk", "--size", &SIZE.to_string()])?;
    let config = ClusterConfig {
        mds: cluster.mds(),
        description: "space test".to_owned(),
        ..ClusterConfig::default()
    };
    let sdk = Sdk::connect(config).await?;
    let disk = open(&sdk, "disk").await?;
    fill(&disk, 1).await?;
    // A backup each night: its snapshot is gone before the guest writes again.
    let mut most = 0;
    for night in 2..=5 {
        cluster.ok(&["snapshot", "create", "disk@backup"])?;
        cluster.ok(&["snapshot", "rm", "disk@backup", "--now"])?;
        no_tasks(&cluster)?;
        fill(&disk, night).await?;
        most = most.max(stored(cluster.folder(), false));
    }
    ensure!(most > SIZE * REPLICAS * 3 / 2, "a night writes a version of its own");
    shrinks_to(&cluster, 1, "nights of backups")?;
    accounted(&cluster, 0, "the count of a volume without snapshots")?;

    // A rollback leaves behind what was written since the snapshot; it can be taken back until the
    // trash is emptied.
    cluster.ok(&["snapshot", "create", "disk@good"])?;
    fill(&disk, 6).await?;
    disk.detach().await?;
    cluster.ok(&["rollback", "disk@good"])?;
    ensure!(
        cluster.ok(&["trash", "ls"])?.contains("before rollback to good"),
        "a rollback cannot be taken back"
    );
    accounted(&cluster, SIZE * REPLICAS, "the count of what can be taken back")?;
    let listed = cluster.json(&["trash", "ls", "--json"])?;
    let held = listed[0]["held_bytes"].as_u64();
    ensure!(held.is_some_and(|held| is_about(held, SIZE * REPLICAS)), "{listed}");
    cluster.ok(&["trash", "empty"])?;
    shrinks_to(&cluster, 1, "a rollback")?;

    let disk = open(&sdk, "disk").await?;
    let data = disk.read(SIZE - MIB, 1 << 20).await?;
    ensure!(data.to_vec().iter().all(|b| *b == 5), "the volume is not as it was at its snapshot");
    disk.detach().await?;
    cluster.shut_down()
}

#[test]
fn a_volume_may_have_its_own_trash_time() -> Result<()> {
    let cluster = Cluster::start("trash-time", 3, 1)?;
    let cases: [(&str, &[u64]); 3] =
        [("--hours=168", &[168; 3]), ("--hours=1", &[1; 3]), ("--default", &[24; 3])];
    for (option, expected) in cases {
        cluster.ok(&["volume", "create", "before", "--size", "64M"])?;
        cluster.ok(&["trash", "keep", "before", "--hours", "5"])?;
        ensure!(cluster.json(&["volume", "info", "before", "--json"])?["trash_hours"] == 5);
        cluster.ok(&["trash", "keep", "before", option])?;
        cluster.refused(&["trash", "keep", "before", "--hours=0"])?;
        cluster.ok(&["volume", "rename", "before", "disk"])?;
        cluster.ok(&["snapshot", "create", "disk@s"])?;
        cluster.ok(&["rollback", "disk@s"])?;
        cluster.ok(&["snapshot", "rm", "disk@s"])?;
        cluster.ok(&["volume", "rm", "disk"])?;
        let listed = cluster.json(&["trash", "ls", "--json"])?;
        let hours = |item: &serde_json::Value| {
            let ms = item["until_unix_ms"].as_u64()? - item["deleted_unix_ms"].as_u64()?;
            Some(ms.div_ceil(3_600_000))
        };
        let kept: Vec<_> = listed.as_array().context("a list")?.iter().filter_map(hours).collect();
        ensure!(kept == expected, "{option}: {listed}");
        cluster.ok(&["trash", "empty"])?;
    }
    cluster.shut_down()
}
