//! One disk fills up before the others, and new data continues without it. When a second one is
//! full, new data waits, and old data can still be read and overwritten. Deletions give both room
//! again, although the first is too far behind to apply them.

use crate::loop_disk::{EXT4, LoopDisk};
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use ogee_client::{BlockDevice as _, Cluster as Sdk, IoError, OpenMode, Volume};
use ogee_common::name::VolumeRef;
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_torture::replicas;
use std::time::Duration;

/// What is free on the small disk at the start.
const ROOM: u64 = 160 << 20;
const PIECE: usize = 1 << 20;
/// Pieces that a snapshot holds.
const SNAPPED: u64 = 96;
/// With those, more than the small disk can hold, even with its reserve.
const PIECES: u64 = 128;
const KEPT: u64 = 8 << 20;
/// Of one overwrite: it goes through the log, as most writes of guests do.
const PART: usize = 32 << 10;
const WORKERS: usize = 8;

/// Writes from `offset` on until a write waits on two full disks; says how far it came.
async fn fill(cluster: &Cluster, volume: &Volume, mut offset: u64, piece: &Bytes) -> Result<u64> {
    loop {
        let mut write = Box::pin(volume.write(offset, piece.clone()));
        let watchdog = wait::Watchdog::new("a write to end or the disk to be full");
        loop {
            match tokio::time::timeout(Duration::from_secs(1), &mut write).await {
                Ok(written) => break written?,
                Err(_) if full(cluster)? == 2 => return Ok(offset),
                Err(_) => watchdog.check()?,
            }
        }
        offset += PIECE as u64;
    }
}

/// Writes new data at full speed while the MDS is paused, and then overwrites `kept`. It uses many
/// chunks, because a leader whose own disk is full stops by itself.
async fn write_without_mds(
    cluster: &Cluster,
    volume: &Volume,
    kept: &Volume,
    piece: &Bytes,
) -> Result<()> {
    const CHUNK: u64 = ogee_common::limits::CHUNK_BYTES as u64;
    cluster.pause("mds-1")?;
    let mut workers = tokio::task::JoinSet::new();
    for chunk in 32..40 {
        let (volume, piece) = (volume.for_thread(), piece.clone());
        workers.spawn(async move {
            for at in (chunk * CHUNK..(chunk + 1) * CHUNK).step_by(PIECE) {
                volume.write(at, piece.clone()).await?;
            }
            Ok::<_, IoError>(())
        });
    }
    tokio::time::sleep(Duration::from_secs(3)).await;
    wait::watched("overwrites without the MDS", Box::pin(overwrite(kept, 2))).await?;
    while let Some(worker) = workers.try_join_next() {
        worker??;
    }
    workers.shutdown().await;
    cluster.resume("mds-1")
}

async fn write_when_accepted(volume: &Volume, offset: u64, piece: &Bytes) -> Result<()> {
    let write = Box::pin(volume.write(offset, piece.clone()));
    Ok(wait::watched("new data to be accepted", write).await?)
}

fn full(cluster: &Cluster) -> Result<u64> {
    cluster.json(&["status", "--json"])?["chunkservers_full"]
        .as_u64()
        .context("a number of full chunkservers")
}

fn wait_for_problem(cluster: &Cluster, kind: &str, is_there: bool) -> Result<()> {
    wait::for_value(&format!("{kind} to be {is_there}"), || {
        let status = cluster.json(&["status"])?;
        let mut problems = status["problems"].as_array().context("problems")?.iter();
        Ok((problems.any(|problem| problem["kind"] == kind) == is_there).then_some(()))
    })
}

async fn open(sdk: &Sdk, name: &str) -> Result<Volume> {
    Ok(Volume::open(sdk, &VolumeRef::parse(name)?, OpenMode::ReadWrite { steal: false }).await?)
}

/// Writes everything anew, one part for each worker at a time.
async fn overwrite(volume: &Volume, round: u8) -> Result<()> {
    let mut workers = tokio::task::JoinSet::new();
    for first in 0..WORKERS {
        let volume = volume.for_thread();
        let part = Bytes::from(vec![round; PART]);
        workers.spawn(async move {
            for at in ((first * PART) as u64..KEPT).step_by(PART * WORKERS) {
                volume.write(at, part.clone()).await?;
            }
            Ok::<_, IoError>(())
        });
    }
    while let Some(worker) = workers.join_next().await {
        worker?.with_context(|| format!("overwrite in round {round}"))?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn new_data_goes_on_without_one_full_disk_and_deletions_heal_two() -> Result<()> {
    let mut disks = vec![];
    let mut cluster = Cluster::start_on_disks("small-disk", 3, &["--copysets", "3"], |data| {
        if !data.ends_with("cs-1/data") {
            disks.push(LoopDisk::mount(EXT4, "900M", data)?);
        }
        Ok(())
    })?;
    // Unmounts before the cluster removes its folder.
    let disks = disks.into_boxed_slice();
    cluster.logs().begin_faults()?;
    cluster.ok(&["volume", "create", "kept", "--size", &KEPT.to_string()])?;
    cluster.ok(&["volume", "create", "large", "--size", "1G"])?;
    let sdk = cluster.connect().await?;
    let kept = open(&sdk, "kept").await?;
    let large = open(&sdk, "large").await?;
    overwrite(&kept, 1).await?;
    disks[0].leave(ROOM)?;

    let piece = Bytes::from(vec![7; PIECE]);
    for at in 0..SNAPPED {
        write_when_accepted(&large, at * PIECE as u64, &piece).await?;
    }
    cluster.ok(&["snapshot", "create", "large@s"])?;
    for at in 0..PIECES {
        write_when_accepted(&large, at * PIECE as u64, &piece).await?;
    }
    wait_for_problem(&cluster, "disk-full-degraded", true)?;
    overwrite(&kept, 2).await?;

    disks[1].leave(40 << 20)?;
    write_without_mds(&cluster, &large, &kept, &piece).await?;
    let written = fill(&cluster, &large, PIECES * PIECE as u64, &piece).await?;
    wait_for_problem(&cluster, "disk-full", true)?;
    overwrite(&kept, 3).await?;
    let pauses = cluster.disk_metric(3, "ogee_store_no_space_pauses_total")?;
    ensure!(pauses == 0, "the second disk took more than it can apply, so deletions may wait too");
    cluster.ok(&["snapshot", "rm", "large@s", "--now"])?;
    write_when_accepted(&large, written, &piece).await?;
    // The reserve may have taken that piece already. The next one is new for sure.
    let written = written + PIECE as u64;
    write_when_accepted(&large, written, &piece).await?;
    for at in (0..=written).step_by(PIECE) {
        ensure!(
            large.read(at, u32::try_from(PIECE)?).await?.to_vec() == piece,
            "what lies at {at} is not what was written"
        );
    }

    large.detach().await?;
    cluster.ok(&["volume", "rm", "large", "--now"])?;
    wait::for_value("space from a deleted volume", || Ok((full(&cluster)? == 0).then_some(())))?;
    wait_for_problem(&cluster, "replicas-stuck", false)?;
    cluster.ok(&["volume", "create", "next", "--size", "64M"])?;
    let next = open(&sdk, "next").await?;
    for at in 0..8 {
        write_when_accepted(&next, at * PIECE as u64, &piece).await?;
    }
    next.detach().await?;
    let data = kept.read(0, u32::try_from(KEPT)?).await?.to_vec();
    ensure!(data.iter().all(|byte| *byte == 3), "an acknowledged overwrite is lost");
    eprintln!("equal at the end: {:?}", replicas::compare(&sdk).await?);
    kept.detach().await?;
    cluster.down().map(drop)
}
