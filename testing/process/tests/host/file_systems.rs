//! No limit of a file system stops a replica (`docs/internals/full-disks.md`).
//!
//! Three chunkservers run on ext4, XFS and btrfs, and meet each fault together. Two would be enough
//! for a write, so every step also checks that all three have applied the same data.

use crate::loop_disk::{BTRFS, EXT4, LoopDisk, XFS};
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use ogee_client::{BlockDevice as _, IoError, Volume};
use ogee_disk::{Batch, Durability, MetaStore as _, RocksStore, StoreErrorKind, Table};
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::process::is_alive;
use ogee_testkit::{metrics, paths};
use ogee_torture::replicas;
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;
use tokio::task::JoinSet;

const FILE_SYSTEMS: [&[&str]; 3] = [EXT4, XFS, BTRFS];
const CHUNKSERVERS: [&str; 3] = ["cs-1", "cs-2", "cs-3"];
const MIB: u32 = 1 << 20;
/// The size of the volume that is overwritten.
const KEPT: u32 = 8 * MIB;
/// A write of this size goes through the log.
const LOGGED: u32 = 32 << 10;
const WORKERS: usize = 16;

struct ThreeDisks {
    kept: Volume,
    /// The byte that fills `kept`.
    round: u8,
    disks: Vec<LoopDisk>,
    cluster: Cluster,
}

impl ThreeDisks {
    async fn start(name: &str) -> Result<Self> {
        let mut disks = vec![];
        let cluster = Cluster::start_on_disks(name, 3, &["--copysets", "3"], |data| {
            disks.push(LoopDisk::mount(FILE_SYSTEMS[disks.len()], "640M", data)?);
            Ok(())
        })?;
        cluster.ok(&["volume", "create", "kept", "--size", &KEPT.to_string()])?;
        let mut this = Self { kept: cluster.attach("kept").await?, round: 0, disks, cluster };
        this.overwrite(0).await?;
        this.wait_for_room()?;
        Ok(this)
    }

    /// A metric of each chunkserver.
    fn metric(&self, name: &str) -> Result<Vec<u64>> {
        let value = |daemon: &str| {
            let page = self.cluster.metrics(daemon).with_context(|| format!("ask {daemon}"))?;
            metrics::value(&page, name).with_context(|| format!("no metric {name}"))
        };
        CHUNKSERVERS.into_iter().map(value).collect()
    }

    /// Fails as soon as a chunkserver ends.
    async fn watch<T>(&self, what: &str, work: impl Future<Output = Result<T>>) -> Result<T> {
        let daemons = self.cluster.daemons();
        let ended =
            wait::for_value_async(what, async || daemons.iter().position(|d| !is_alive(d.pid)));
        tokio::select! {
            done = Box::pin(work) => done,
            at = ended => anyhow::bail!("{} has ended during {what}", daemons[at].name),
        }
    }

    fn start_round(&mut self, size: u32) -> JoinSet<Result<(), IoError>> {
        self.round += 1;
        let data = Bytes::from(vec![self.round; size as usize]);
        start_writes(&self.kept, &data, KEPT.into(), size as usize)
    }

    /// Overwrites `kept` once with large writes, and then `rounds` times through the log.
    async fn overwrite(&mut self, rounds: usize) -> Result<()> {
        for size in std::iter::once(MIB).chain(vec![LOGGED; rounds]) {
            let writes = self.start_round(size);
            self.watch("overwrites", finish(writes)).await?;
        }
        self.check().await
    }

    async fn check(&self) -> Result<()> {
        let data = self.kept.read(0, KEPT).await?.to_vec();
        ensure!(data.iter().all(|byte| *byte == self.round), "an acknowledged overwrite is lost");
        let sdk = self.cluster.connect().await?;
        let compared = self.watch("the comparison of replicas", replicas::compare(&sdk)).await?;
        ensure!(compared.replicas == 3 * compared.copysets, "{compared:?}");
        ensure!(self.metric("ogee_raft_groups_failed")? == [0; 3], "a replica has stopped");
        eprintln!("all replicas have round {}", self.round);
        Ok(())
    }

    /// Each chunkserver is paused meanwhile, or `fault` would also take the ballast that it frees.
    fn strike(&self, fault: fn(&LoopDisk) -> Result<()>) -> Result<()> {
        for (daemon, disk) in CHUNKSERVERS.into_iter().zip(&self.disks) {
            self.cluster.pause(daemon)?;
            fault(disk)?;
            self.cluster.resume(daemon)?;
        }
        Ok(())
    }

    /// Kills all chunkservers, and checks and starts them again after `fault`.
    async fn restart(&mut self, fault: fn(&LoopDisk) -> Result<()>) -> Result<()> {
        CHUNKSERVERS.into_iter().try_for_each(|daemon| self.cluster.kill(daemon))?;
        self.disks.iter().try_for_each(fault)?;
        for disk in &self.disks {
            let config = disk.root.with_file_name("chunkserver.toml");
            replicas::check_offline(self.cluster.command(&[]), &config)?;
        }
        self.cluster.revive()?;
        self.check().await
    }

    fn wait_for_room(&self) -> Result<()> {
        let has_ballast = |disk: &LoopDisk| {
            let is_held = |file| disk.root.join(file).metadata().is_ok_and(|m| m.len() > 0);
            is_held("ballast-start/0") && is_held("ballast-run/0")
        };
        wait::for_value("ballast and room for new data", || {
            let has_room = self.metric("ogee_store_full")? == [0; 3];
            Ok((has_room && self.disks.iter().all(has_ballast)).then_some(()))
        })
    }

    async fn end_with_new_data(mut self) -> Result<()> {
        self.wait_for_room()?;
        self.cluster.ok(&["volume", "create", "next", "--size", "16M"])?;
        let next = self.cluster.attach("next").await?;
        let data = Bytes::from(vec![9; MIB as usize]);
        self.watch("new data", finish(start_writes(&next, &data, 16 << 20, data.len()))).await?;
        self.check().await?;
        self.cluster.down().map(drop)
    }
}

/// The free bytes of a disk, with those of the log and the ballast: both grow when there is room.
fn room_beside_blocks(disk: &LoopDisk) -> Result<u64> {
    let taken = || -> u64 {
        let folders = ["wal", "ballast-start", "ballast-run"].map(|name| disk.root.join(name));
        let files = folders.iter().flat_map(std::fs::read_dir).flatten().flatten();
        files.flat_map(|file| file.metadata()).map(|file| file.blocks() * 512).sum()
    };
    wait::for_value("a moment in which they keep their size", || {
        let before = taken();
        let free = disk.free_bytes()?;
        Ok((taken() == before).then_some(before + free))
    })
}

/// Writes `data` at every multiple of `step` below `end`.
fn start_writes(
    volume: &Volume,
    data: &Bytes,
    end: u64,
    step: usize,
) -> JoinSet<Result<(), IoError>> {
    let worker = |first: usize| {
        let volume = volume.for_thread();
        let data = data.clone();
        async move {
            for at in ((first * step) as u64..end).step_by(step * WORKERS) {
                volume.write(at, data.clone()).await?;
            }
            Ok(())
        }
    };
    (0..WORKERS).map(worker).collect()
}

async fn finish(writes: JoinSet<Result<(), IoError>>) -> Result<()> {
    Ok(writes.join_all().await.into_iter().collect::<Result<(), _>>()?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn thousands_of_chunks_need_neither_open_files_nor_inodes() -> Result<()> {
    let mut three = ThreeDisks::start("no-inodes").await?;
    for daemon in CHUNKSERVERS {
        let pid = Pid::from_raw(three.cluster.daemon(daemon)?.pid.try_into()?);
        prlimit(pid, Resource::Nofile, Rlimit { current: Some(128), maximum: Some(128) })?;
    }
    three.strike(LoopDisk::take_inodes)?;
    three.cluster.ok(&["volume", "create", "wide", "--size", "32G"])?;
    let wide = three.cluster.attach("wide").await?;
    let writes = start_writes(&wide, &Bytes::from(vec![7; 4096]), 32 << 30, 16 << 20);
    three.watch("a write to each chunk", finish(writes)).await?;
    three.overwrite(4).await?;
    three.restart(LoopDisk::take_inodes).await?;
    three.disks.iter().try_for_each(LoopDisk::give_back)?;
    three.end_with_new_data().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn a_disk_that_other_files_have_filled_overwrites_and_starts() -> Result<()> {
    let mut three = ThreeDisks::start("filled-by-others").await?;
    three.strike(LoopDisk::take_bytes)?;
    three.overwrite(10).await?;
    // A replica that waits for its ballast falls behind, and what it installs bypasses its log.
    while three.metric("ogee_wal_segments_reused_total")?.contains(&0) {
        ensure!(three.round < 50, "a log has not gone round");
        three.overwrite(1).await?;
    }
    ensure!(three.metric("ogee_store_full")? == [1; 3], "released ballast counts as free");
    three.restart(LoopDisk::take_bytes).await?;
    three.overwrite(4).await?;

    // Now the ballast is lost too. Replicas may wait, but must continue when there is room.
    three.strike(LoopDisk::take_bytes)?;
    let volume = three.kept.for_thread();
    let data = Bytes::from(vec![three.round; LOGGED as usize]);
    let (stop, stopped) = tokio::sync::watch::channel(false);
    let guest = tokio::spawn(async move {
        while !*stopped.borrow() {
            finish(start_writes(&volume, &data, KEPT.into(), data.len())).await?;
        }
        anyhow::Ok(())
    });
    let before = three.metric("ogee_store_no_space_pauses_total")?;
    wait::for_value("two chunkservers to wait for space", || {
        three.disks.iter().try_for_each(LoopDisk::take_bytes)?;
        let now = three.metric("ogee_store_no_space_pauses_total")?;
        Ok((now.iter().zip(&before).filter(|(now, old)| **now > **old + 2).count() >= 2)
            .then_some(()))
    })?;
    stop.send_replace(true);
    three.disks.iter().try_for_each(LoopDisk::give_back)?;
    three.watch("waiting overwrites", async { guest.await? }).await?;
    three.end_with_new_data().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn a_pool_that_guests_have_filled_overwrites_starts_and_deletes() -> Result<()> {
    const ROOM: u64 = 256 << 20;
    let mut three = ThreeDisks::start("filled-by-guests").await?;
    three.cluster.logs().begin_faults()?;
    // The three formats leave different room, and the pool is full when its first disk is.
    three.disks.iter().try_for_each(|disk| disk.leave(ROOM))?;
    let free: Vec<_> = three.disks.iter().map(room_beside_blocks).collect::<Result<_>>()?;
    three.cluster.ok(&["volume", "create", "large", "--size", "1G"])?;
    let large = three.cluster.attach("large").await?;
    let data = Bytes::from(vec![7; MIB as usize]);
    let is_full = || anyhow::Ok(three.metric("ogee_store_full")?.contains(&1));
    let fill = async {
        let mut written = 0;
        while !is_full()? {
            let mut write = Box::pin(large.write(written, data.clone()));
            loop {
                match tokio::time::timeout(Duration::from_secs(1), &mut write).await {
                    Ok(done) => break done?,
                    Err(_) if is_full()? => return Ok(written),
                    Err(_) => {}
                }
            }
            written += u64::from(MIB);
        }
        Ok(written)
    };
    let written = three.watch("filling", fill).await?;
    ensure!(written > ROOM / 4, "the pool is full after {written} bytes");
    large.detach().await?;
    three.overwrite(8).await?;
    three.restart(|_| Ok(())).await?;
    three.overwrite(1).await?;

    three.cluster.ok(&["volume", "rm", "large", "--now"])?;
    for (disk, before) in three.disks.iter().zip(free) {
        let what = format!("free space in {}", disk.root.display());
        wait::for_count(&what, before - written / 2, || room_beside_blocks(disk))?;
    }
    three.end_with_new_data().await
}

#[test]
#[ignore = "needs root"]
fn a_full_metadata_store_is_readable_and_takes_writes_when_there_is_room() -> Result<()> {
    const TABLE: Table = Table::new(1, "test");
    for mkfs in FILE_SYSTEMS {
        let scratch = paths::scratch()?;
        let root = scratch.path().join("disk");
        std::fs::create_dir(&root)?;
        let disk = LoopDisk::mount(mkfs, "320M", &root)?;
        let store = RocksStore::open(&root.join("meta"))?;
        let value: Vec<u8> = (0..MIB).map(|_| rand::random()).collect();
        let put = |key: u8, durability| {
            let mut batch = Batch::new();
            batch.put(TABLE, &[key], &value);
            store.write(batch, durability).map_err(|error| error.kind())
        };
        assert_eq!(put(0, Durability::Deferred), Ok(()));
        for _ in 0..3 {
            disk.take_bytes()?;
            assert_eq!(put(1, Durability::Synced), Err(StoreErrorKind::NoSpace), "{mkfs:?}");
            ensure!(store.get(TABLE, &[0])?.as_ref() == Some(&value));
        }
        disk.give_back()?;
        assert_eq!(put(2, Durability::Synced), Ok(()), "{mkfs:?}");
        drop(store);
        let rows = RocksStore::open(&root.join("meta"))?.scan_prefix(TABLE, &[], 3)?;
        ensure!(rows == [(vec![0], value.clone()), (vec![2], value)], "{mkfs:?}");
    }
    Ok(())
}
