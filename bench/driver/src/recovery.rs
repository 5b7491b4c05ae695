//! `--recovery`: how long `ogee mds recover` takes after all metadata is lost, by number of
//! volumes.
//!
//! Invariants: the MDS's data is deleted first, so everything is recovered from the chunkservers. A
//! run counts only if it recovers every volume.

use crate::lists::{SNAPSHOTS_EACH, connect, prepare, record};
use crate::machine::{Environment, MACHINE_FACTS};
use crate::markdown::{Column, fixed, table};
use anyhow::{Context, Result, ensure};
use ogee_common::clock;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::wait;
use std::path::PathBuf;
use std::time::Duration;

/// The number of volumes in each measured cluster.
const VOLUMES: [u32; 4] = [100, 1_000, 4_000, 10_000];

#[derive(Debug, Clone, Copy)]
pub(crate) struct Recovered {
    volumes: u32,
    /// From the command's start to its end.
    took: Duration,
    /// Bytes of the copy that each chunkserver keeps.
    copy_bytes: u64,
}

/// Loses and recovers the metadata of clusters of several sizes.
pub(crate) fn measure() -> Result<Vec<Recovered>> {
    VOLUMES.into_iter().map(lose_and_recover).collect()
}

fn lose_and_recover(volumes: u32) -> Result<Recovered> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut cluster = Cluster::start("bench-recovery", 3, 1)?;
    let client = runtime.block_on(connect(&cluster))?;
    runtime.block_on(async {
        prepare(client.mds()).await?;
        for volume in 0..volumes {
            record(client.mds(), volume).await?;
        }
        anyhow::Ok(())
    })?;
    drop(client);
    let folder = |daemon: &str| -> Result<PathBuf> {
        Ok(cluster.daemon(daemon)?.log.parent().context("a folder per daemon")?.to_owned())
    };
    let mds = folder("mds-1")?;
    let kept = folder("cs-1")?.join("data/metadata-copy");
    let backup = cluster.folder().join("metadata");
    cluster.ok(&["mds", "backup", &backup.display().to_string()])?;
    // In both files, the metadata version follows the magic and the cluster id.
    let version = |file: &PathBuf| {
        std::fs::read(file).ok().and_then(|bytes| bytes.get(24..56).map(<[u8]>::to_vec))
    };
    wait::for_value("a copy of the metadata on a chunkserver", || {
        Ok((version(&kept) == version(&backup)).then_some(()))
    })?;
    let copy_bytes = std::fs::metadata(&kept)?.len();

    cluster.kill("mds-1")?;
    std::fs::remove_dir_all(mds.join("data"))?;
    let config = std::fs::read_to_string(mds.join("mds.toml"))?;
    std::fs::write(mds.join("mds.toml"), config.replace("bootstrap = false", "bootstrap = true"))?;
    ensure!(cluster.revive().is_err(), "an empty MDS must not report a healthy cluster");
    let start = clock::now();
    let done = cluster.json(&["mds", "recover", "--json"])?;
    let took = start.elapsed();
    // The golden image is a volume too.
    ensure!(
        done["volumes"] == volumes + 1,
        "expected {volumes} volumes and the golden image, but recovered: {done}"
    );
    println!("{volumes} volumes: {:.2} s", took.as_secs_f64());
    cluster.shut_down()?;
    Ok(Recovered { volumes, took, copy_bytes })
}

const METHOD: &str = "\
The benchmark deletes all metadata, starts an empty MDS node, and times `ogee mds recover`. Every
second volume is a clone, and each volume has ten snapshots. Each row is one run on a new cluster of
one MDS node and three chunkservers.

";

pub(crate) fn generated(environment: &Environment, all: &[Recovered]) -> String {
    let columns: &[Column<'_, Recovered>] = &[
        ("volumes", &|r| r.volumes.to_string()),
        ("snapshots", &|r| (r.volumes * SNAPSHOTS_EACH).to_string()),
        ("copy on each chunkserver, KiB", &|r| (r.copy_bytes >> 10).to_string()),
        ("recovery, s", &|r| fixed(r.took.as_secs_f64(), 2)),
        ("ms per volume", &|r| fixed(r.took.as_secs_f64() * 1e3 / f64::from(r.volumes), 2)),
    ];
    let title = "Recovery of lost metadata";
    environment.heading(title, |name| MACHINE_FACTS.contains(&name)) + METHOD + &table(all, columns)
}
