//! Data that no volume or snapshot can reach is freed, and the reported space is exact.

use crate::flatten::{no_tasks, open};
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use ogee_client::{BlockDevice, Volume};
use ogee_testkit::cluster::Cluster;
use ogee_testkit::corrupt::{data, data_files};
use ogee_testkit::wait;
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

const MIB: u64 = 1 << 20;
const SIZE: u64 = 48 * MIB;
const REPLICAS: u64 = 3;

async fn fill(disk: &Volume, byte: u8) -> Result<()> {
    for at in 0..SIZE / MIB {
        disk.write(at * MIB, Bytes::from(vec![byte; 1 << 20])).await?;
    }
    Ok(())
}

/// The bytes of a file outside its holes. Unlike its allocated blocks, this leaves out the file
/// system's extent tree, whose size depends on fragmentation.
fn data_bytes(file: &File) -> Result<u64> {
    let mut bytes = 0;
    let mut end = 0;
    loop {
        let start = match seek(file, SeekFrom::Data(end)) {
            Err(Errno::NXIO) => return Ok(bytes),
            start => start?,
        };
        end = seek(file, SeekFrom::Hole(start))?;
        bytes += end - start;
    }
}

/// The bytes of data in each data file of three chunkservers.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct DataFiles(BTreeMap<PathBuf, u64>);

impl DataFiles {
    pub(super) fn of(cluster: &Cluster) -> Result<Self> {
        let mut files = BTreeMap::new();
        for number in 1..=REPLICAS {
            for path in data_files(cluster, number)? {
                // The chunkserver may have deleted it meanwhile.
                if let Ok(file) = File::open(&path) {
                    files.insert(path, data_bytes(&file)?);
                }
            }
        }
        Ok(Self(files))
    }

    /// Waits until all chunkservers have the same files, and each stores exactly `bytes`.
    pub(super) fn wait_for(cluster: &Cluster, bytes: u64) -> Result<Self> {
        let mut files = Self::default();
        wait::for_value(&format!("{bytes} bytes of data on each chunkserver"), || {
            files = Self::of(cluster)?;
            let [first, second, third] =
                [1, 2, 3].map(|number| files.below(&data(cluster, number)));
            Ok((first == second && first == third && first.values().sum::<u64>() == bytes)
                .then_some(()))
        })
        .with_context(|| format!("{files:#?}"))?;
        Ok(files)
    }

    fn below(&self, root: &Path) -> BTreeMap<&Path, u64> {
        self.0
            .iter()
            .filter_map(|(path, bytes)| Some((path.strip_prefix(root).ok()?, *bytes)))
            .collect()
    }

    fn without(mut self, others: &Self) -> Self {
        self.0.retain(|path, _| !others.0.contains_key(path));
        self
    }

    /// What the file system has allocated to these files now.
    fn allocated_bytes(&self) -> u64 {
        self.0.keys().filter_map(|path| path.metadata().ok()).map(|file| file.blocks() * 512).sum()
    }
}

/// Waits until the commands report exactly the space of these files, and nothing else.
fn wait_reported(cluster: &Cluster, volume: &DataFiles, trash: &DataFiles) -> Result<()> {
    let parts = ["volume_bytes", "snapshot_bytes", "trash_bytes", "to_be_freed_bytes"];
    let space = |view: serde_json::Value| parts.map(|part| view["space"][part].as_u64());
    let mut last = String::new();
    wait::for_value("an exact report of the space", || {
        // On a fragmented disk, ext4 adds blocks for extent trees. They count for the volume in a
        // chunk with one version, and as unread in one with several (`store::space`).
        let all = volume.allocated_bytes() + trash.allocated_bytes();
        let in_trash: u64 = trash.0.values().sum();
        let in_volume = if in_trash == 0 { all } else { volume.0.values().sum() };
        let expected = [in_volume, 0, in_trash, all.saturating_sub(in_volume + in_trash)].map(Some);
        let status = space(cluster.json(&["status"])?);
        let info = space(cluster.json(&["volume", "info", "disk"])?);
        let listed = cluster.json(&["trash", "ls"])?[0]["held_bytes"].as_u64().unwrap_or(0);
        last = format!("expected {expected:?}; status {status:?}, info {info:?}, trash {listed}");
        Ok((status == expected && info == expected && listed == in_trash).then_some(()))
    })
    .context(last)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn what_nobody_can_reach_leaves_the_disks() -> Result<()> {
    let cluster = Cluster::start("space", 3, 1)?;
    cluster.ok(&["volume", "create", "disk", "--size", &SIZE.to_string()])?;
    let sdk = cluster.connect().await?;
    let disk = open(&sdk, "disk").await?;
    fill(&disk, 1).await?;
    // A backup each night: its snapshot is gone before the guest writes again.
    for night in 2..=5 {
        cluster.ok(&["snapshot", "create", "disk@backup"])?;
        cluster.ok(&["snapshot", "rm", "disk@backup", "--now"])?;
        no_tasks(&cluster)?;
        let before = DataFiles::of(&cluster)?;
        fill(&disk, night).await?;
        let new = DataFiles::of(&cluster)?.without(&before);
        ensure!(!new.0.is_empty(), "night {night} wrote no version of its own");
    }
    let volume = DataFiles::wait_for(&cluster, SIZE)?;
    wait_reported(&cluster, &volume, &DataFiles::default())?;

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
    let trash = DataFiles::wait_for(&cluster, 2 * SIZE)?.without(&volume);
    wait_reported(&cluster, &volume, &trash)?;
    cluster.ok(&["trash", "empty"])?;
    DataFiles::wait_for(&cluster, SIZE)?;
    wait_reported(&cluster, &volume, &DataFiles::default())?;

    let disk = open(&sdk, "disk").await?;
    let data = disk.read(SIZE - MIB, 1 << 20).await?;
    ensure!(data.to_vec().iter().all(|b| *b == 5), "the volume is not as it was at its snapshot");
    disk.detach().await?;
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
