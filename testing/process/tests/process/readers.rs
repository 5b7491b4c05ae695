//! A reader whose data is deleted or rolled back gets an error or the right bytes, never zeros.

use crate::flatten::{no_tasks, open};
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use ogee_client::{BlockDevice, Cluster as Sdk, IoErrorKind, OpenMode, Volume};
use ogee_common::name::VolumeRef;
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::nbd::{NbdServer, client};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use rustix::process::Signal;
use std::path::Path;

const MIB: u64 = 1 << 20;
const SIZE: u64 = 48 * MIB;
/// What a reader reads again and again.
const PIECE: u32 = 64 << 10;

/// A cluster with a volume `disk`, and a client that may write it.
async fn start(name: &str) -> Result<(Cluster, Sdk, Volume)> {
    let cluster = Cluster::start(name, 3, 1)?;
    cluster.ok(&["volume", "create", "disk", "--size", &SIZE.to_string()])?;
    let sdk = cluster.connect().await?;
    let disk = open(&sdk, "disk").await?;
    Ok((cluster, sdk, disk))
}

async fn read_only(sdk: &Sdk, name: &str) -> Result<Volume> {
    Ok(Volume::open(sdk, &VolumeRef::parse(name)?, OpenMode::ReadOnly).await?)
}

/// Fills the volume with random data.
async fn fill(disk: &Volume, seed: u64) -> Result<()> {
    let mut rng = StdRng::seed_from_u64(seed);
    for at in 0..SIZE / MIB {
        let mut data = vec![0; 1 << 20];
        rng.fill_bytes(&mut data);
        disk.write(at * MIB, Bytes::from(data)).await?;
    }
    Ok(())
}

/// Bytes of all files below a folder.
fn stored(folder: &Path) -> u64 {
    let Ok(entries) = std::fs::read_dir(folder) else { return 0 };
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(meta) if meta.is_dir() => stored(&entry.path()),
        Ok(meta) => meta.len(),
        Err(_) => 0,
    };
    entries.flatten().map(size).sum()
}

/// Reads the first bytes until that is refused; what comes before is what was there.
async fn ends_as_gone(reader: &Volume, before: &[u8]) -> Result<()> {
    let read = async {
        loop {
            match reader.read(0, PIECE).await {
                Ok(data) => ensure!(data.to_vec() == before, "the reader got something else"),
                Err(error) if error.kind == IoErrorKind::Gone => return Ok(()),
                Err(error) => bail!("{error}"),
            }
        }
    };
    wait::watched("the reader to get an error", read).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn a_snapshot_that_is_deleted_while_it_is_read_gives_errors_and_no_backup() -> Result<()> {
    let (cluster, sdk, disk) = start("readers-snapshot").await?;
    fill(&disk, 1).await?;
    cluster.ok(&["snapshot", "create", "disk@s"])?;
    // Now the pages of the snapshot have somewhere to be merged to.
    fill(&disk, 2).await?;
    let now = cluster.checksum("disk")?;
    let reader = read_only(&sdk, "disk@s").await?;
    let before = reader.read(0, PIECE).await?.to_vec();
    let server = NbdServer::start(&cluster, "readers-snapshot", &["disk@s"])?;
    let uri = server.unix("disk@s")?;
    client("qemu-io", &["-r", "-f", "raw", "-c", "read 0 1M", &uri])?;

    let folder = cluster.folder().join("repo");
    let repo = &format!("file://{}", folder.display());
    cluster.ok(&["backup", "init", "--repo", repo])?;
    let backup =
        cluster.spawn(&["backup", "create", "disk@s", "--repo", repo, "--bandwidth", "1MiB"])?;
    backup.wait_until("the first blocks of the backup", || stored(&folder.join("blocks")) > MIB)?;
    // It must not finish while the snapshot is being deleted.
    backup.signal(Signal::STOP)?;

    cluster.ok(&["snapshot", "rm", "disk@s", "--now"])?;
    no_tasks(&cluster)?;
    ends_as_gone(&reader, &before).await?;
    ensure!(
        client("qemu-io", &["-r", "-f", "raw", "-c", "read 0 1M", &uri]).is_err(),
        "an NBD client got something"
    );
    backup.signal(Signal::CONT)?;
    let (status, said) = backup.wait_exit()?;
    ensure!(
        status.code() == Some(3) && said.contains("deleted") && said.lines().count() == 1,
        "{status}: {said}"
    );
    let backups = cluster.json(&["backup", "ls", "--repo", repo, "--json"])?;
    ensure!(backups.as_array().is_some_and(Vec::is_empty), "a damaged backup is listed: {backups}");
    ensure!(cluster.checksum("disk")? == now, "the volume has changed");
    server.stop()?;
    disk.detach().await?;
    cluster.shut_down()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn after_a_rollback_readers_of_the_live_volume_see_what_it_brought_back_or_an_error()
-> Result<()> {
    let (cluster, sdk, disk) = start("readers-rollback").await?;
    fill(&disk, 1).await?;
    cluster.ok(&["snapshot", "create", "disk@first"])?;
    fill(&disk, 2).await?;
    // It keeps the old head alive.
    cluster.ok(&["snapshot", "create", "disk@second"])?;
    fill(&disk, 3).await?;
    disk.detach().await?;
    let server = NbdServer::start(&cluster, "readers-rollback", &["disk", "--read-only"])?;
    let uri = server.unix("disk")?;
    let copy = cluster.folder().join("copy");
    let copy = copy.to_str().context("scratch paths are plain")?;
    for snapshot in ["disk@first", "disk@second"] {
        let reader = read_only(&sdk, "disk").await?;
        let before = reader.read(0, PIECE).await?.to_vec();
        cluster.ok(&["snapshot", "rollback", snapshot])?;
        // At once, and without a restart of the server.
        client("nbdcopy", &[&uri, copy])?;
        let copied = client("sha256sum", &[copy])?;
        ensure!(
            copied.starts_with(&cluster.checksum(snapshot)?),
            "a new NBD client does not see {snapshot}"
        );
        ends_as_gone(&reader, &before).await?;
    }
    server.stop()?;
    cluster.shut_down()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn readers_of_a_live_volume_grow_with_it_but_those_of_a_snapshot_do_not() -> Result<()> {
    const GROWN: u64 = 2048 * MIB;
    let (cluster, sdk, disk) = start("readers-growth").await?;
    cluster.ok(&["snapshot", "create", "disk@s"])?;
    let snapshot = read_only(&sdk, "disk@s").await?;
    let reader = read_only(&sdk, "disk").await?;
    let server = NbdServer::start(&cluster, "readers-growth", &["disk", "--read-only"])?;
    cluster.ok(&["volume", "resize", "disk", "--size", "2G"])?;
    assert_eq!(client("nbdinfo", &["--size", &server.unix("disk")?])?.trim(), GROWN.to_string());
    for volume in [&disk, &reader] {
        wait::watched("the new size", volume.resized().wait_for(|size| *size == GROWN)).await?;
    }
    disk.write(GROWN - 512, vec![7; 512].into()).await?;
    assert_eq!(reader.read(GROWN - 512, 512).await?.to_vec(), [7; 512]);
    assert_eq!(snapshot.info().size_bytes, SIZE);
    server.stop()?;
    disk.detach().await?;
    cluster.shut_down()
}
