//! One disk is much smaller than the others and fills up. New data has to wait although the leaders
//! have room. Old data can still be read and overwritten. Deleting a snapshot or a volume is enough
//! to accept new data again.

use crate::loop_disk::{EXT4, LoopDisk};
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use ogee_client::{BlockDevice as _, Cluster as Sdk, IoError, OpenMode, Volume};
use ogee_common::name::VolumeRef;
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_torture::replicas;
use std::time::Duration;

const DISK: &str = "1536M";
/// Of the volume that does not fit.
const LARGE: u64 = 8 << 30;
const PIECE: usize = 1 << 20;
/// Pieces that a snapshot holds.
const SNAPPED: u64 = 256;
const KEPT: u64 = 32 << 20;
/// Of one overwrite: it goes through the log, as most writes of guests do.
const PART: usize = 32 << 10;
const WORKERS: usize = 8;
/// Together more than what the small disk's log has left.
const ROUNDS: u8 = 16;

/// Writes from `offset` on until a write waits on a full disk; says how far it came.
async fn fill(cluster: &Cluster, volume: &Volume, mut offset: u64, piece: &Bytes) -> Result<u64> {
    loop {
        ensure!(offset < LARGE, "8 GiB fit on a disk of {DISK}");
        let mut write = Box::pin(volume.write(offset, piece.clone()));
        let watchdog = wait::Watchdog::new("a write to end or the disk to be full");
        loop {
            match tokio::time::timeout(Duration::from_secs(1), &mut write).await {
                Ok(written) => break written?,
                Err(_) if full(cluster)? == 1 => return Ok(offset),
                Err(_) => watchdog.check()?,
            }
        }
        offset += PIECE as u64;
    }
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
async fn a_disk_that_is_full_before_the_others_holds_up_new_data_only() -> Result<()> {
    let mut disk = None;
    let mut cluster = Cluster::start_on_disks("small-disk", 3, &[], |data| {
        if data.ends_with("cs-2/data") {
            disk = Some(LoopDisk::mount(EXT4, DISK, data)?);
        }
        Ok(())
    })?;
    // Unmounts before the cluster removes its folder.
    let _disk = disk;
    cluster.logs().begin_faults()?;
    cluster.ok(&["volume", "create", "kept", "--size", "32M"])?;
    cluster.ok(&["volume", "create", "large", "--size", "8G"])?;
    let sdk = cluster.connect().await?;
    let kept = open(&sdk, "kept").await?;
    let large = open(&sdk, "large").await?;
    overwrite(&kept, 1).await?;

    let piece = Bytes::from(vec![7; PIECE]);
    // Half of what a snapshot holds is written over: deleting it frees scattered blocks.
    for at in 0..SNAPPED {
        large.write(at * PIECE as u64, piece.clone()).await?;
    }
    cluster.ok(&["snapshot", "create", "large@s"])?;
    for at in (0..SNAPPED).step_by(2) {
        large.write(at * PIECE as u64, piece.clone()).await?;
    }
    let written = fill(&cluster, &large, SNAPPED * PIECE as u64, &piece).await?;
    for round in 2..=ROUNDS {
        overwrite(&kept, round).await?;
    }
    ensure!(
        large.read(written / 2, u32::try_from(PIECE)?).await?.to_vec() == piece,
        "old data is not what it was"
    );

    cluster.ok(&["snapshot", "rm", "large@s", "--now"])?;
    wait::for_value("space from a deleted snapshot", || Ok((full(&cluster)? == 0).then_some(())))?;
    write_when_accepted(&large, written, &piece).await?;
    let written = fill(&cluster, &large, written + PIECE as u64, &piece).await?;
    for at in (0..written).step_by(PIECE) {
        ensure!(
            large.read(at, u32::try_from(PIECE)?).await?.to_vec() == piece,
            "what lies at {at} is not what was written"
        );
    }

    large.detach().await?;
    cluster.ok(&["volume", "rm", "large", "--now"])?;
    wait::for_value("space from a deleted volume", || Ok((full(&cluster)? == 0).then_some(())))?;
    cluster.ok(&["volume", "create", "next", "--size", "64M"])?;
    let next = open(&sdk, "next").await?;
    for at in 0..64 {
        write_when_accepted(&next, at * PIECE as u64, &piece).await?;
    }
    next.detach().await?;
    let data = kept.read(0, u32::try_from(KEPT)?).await?.to_vec();
    ensure!(data.iter().all(|byte| *byte == ROUNDS), "an acknowledged overwrite is lost");
    eprintln!("equal at the end: {:?}", replicas::compare(&sdk).await?);
    kept.detach().await?;
    cluster.down().map(drop)
}
