//! What a copy costs, in bytes on the client's link. It must not depend on the volume's size.

use super::{CLIENT, DISKS, MDS, PAGE, create, reader, snapshot};
use crate::cluster::Net;
use anyhow::{Result, ensure};
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use ogee_client::{BlockDevice, Cluster, Volume};
use ogee_common::rng;
use ogee_replication::copy::{Base, changes, differs, measure};
use std::time::Duration;

const GIB: u64 = 1 << 30;
/// More chunks than the first lists of both copysets hold.
const FILLED_PAGES: u64 = 2100;
const WRITES: u64 = 1000;

/// Writes noise to so many pages, evenly spread.
async fn scatter(volume: &Volume, pages: u64) -> Result<()> {
    let stride = volume.info().size_bytes / PAGE / pages * PAGE;
    let write = |page: u64| {
        let noise: Vec<_> = (0..PAGE / 8).map(|_| rng::nonzero_u64().to_le_bytes()).collect();
        volume.write(page * stride, Bytes::from(noise.concat()))
    };
    Ok(stream::iter(0..pages).map(Ok).try_for_each_concurrent(64, write).await?)
}

async fn encoded_bytes(source: &Volume, base: Volume) -> Result<u64> {
    let mut batches = changes(source, &Base::Snapshot(base), 0);
    let mut bytes = 0;
    while let Some(batch) = batches.try_next().await? {
        bytes += batch.encode().await.len() as u64;
    }
    Ok(bytes)
}

/// The traffic of a round in which nothing has changed since the snapshot `filled`.
async fn idle_round(cluster: &Cluster, net: &Net, path: &str) -> Result<u64> {
    let servers = [&[MDS][..], &DISKS].concat();
    let traffic = || net.sent(&[CLIENT], &servers) + net.sent(&servers, &[CLIENT]);
    let before = traffic();
    let base = reader(cluster, &format!("{path}@filled")).await?;
    ensure!(!differs(&reader(cluster, path).await?, &base).await?);
    ensure!(encoded_bytes(&snapshot(cluster, path, "idle").await?, base).await? < 64);
    Ok(traffic() - before)
}

pub(super) async fn run(cluster: &Cluster, net: &Net) -> Result<()> {
    let small = create(cluster, "small", GIB).await?;
    let large = create(cluster, "large", 1024 * GIB).await?;
    let mut idle = vec![];
    for (path, volume, pages) in [("small", &small, 64), ("large", &large, FILLED_PAGES)] {
        // Until the first copysets have leaders, and the writers have loaded their layouts.
        tokio::time::sleep(Duration::from_secs(6)).await;
        scatter(volume, pages).await?;
        let held = measure(&snapshot(cluster, path, "filled").await?, &Base::Empty).await?;
        ensure!(held == pages * PAGE, "{path} holds {held} bytes");
        idle.push(idle_round(cluster, net, path).await?);
    }
    scatter(&large, WRITES).await?;
    let base = reader(cluster, "large@idle").await?;
    let sent = encoded_bytes(&snapshot(cluster, "large", "written").await?, base).await?;
    println!("idle rounds of 1 GiB and 1 TiB: {idle:?} bytes; {WRITES} writes: {sent} bytes");
    ensure!(idle[1] < idle[0] * 5 / 4, "an idle round costs by size");
    ensure!((WRITES * PAGE..WRITES * PAGE * 101 / 100).contains(&sent), "it sends other pages");
    Ok(())
}
