//! Power cuts on real file systems: `make test-all ONLY=power-cuts`. It needs root, FUSE and loop
//! devices.
//!
//! Three MDS nodes and three chunkservers each have their own disk with a volatile write cache. All
//! disks lose power at one instant, while a client writes, volumes are created, pages are
//! compressed and a deleted snapshot is merged.
//! Then every chunkserver's disk must pass the offline check, every daemon must
//! start by itself, and all that was acknowledged must be there. A control with disks that ignore
//! flushes must lose data.
//!
//! `OGEE_POWER_CUTS` sets the cuts on each file system (default 3). `OGEE_SEED` chooses the load
//! and what the disks lose, but not the timing.

mod disks;

use anyhow::{Context, Result, ensure};
use disks::VolatileDisks;
use libtest_mimic::{Arguments, Trial};
use ogee_client::{ClusterConfig, Volume};
use ogee_proto::mds::CreateVolumeRequest;
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::corrupt::files;
use ogee_testkit::load::Load;
use ogee_testkit::number_from_env;
use ogee_testkit::process::{self, is_alive, send, tied};
use ogee_torture::replicas::check_offline;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::fs::{Advice, fadvise};
use rustix::process::Signal;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Three chunks.
const VOLUME_BYTES: u64 = 48 << 20;

/// Each file system with the command that makes it.
const FILE_SYSTEMS: [(&str, &str); 2] = [
    ("ext4", "mkfs.ext4 -qF -b 4096 -N 4096 -E nodiscard,lazy_itable_init=0"),
    ("xfs", "mkfs.xfs -qfK"),
];

/// Runs a command with these paths as its last arguments.
fn run(words: &str, paths: &[&Path]) -> Result<()> {
    let mut arguments = words.split(' ');
    let mut command = tied(arguments.next().context("a program")?);
    command.args(arguments).args(paths);
    process::run(command, words).map(drop)
}

/// A cluster on volatile disks, and all that it has acknowledged.
struct Site {
    disks: VolatileDisks,
    cluster: Cluster,
    /// The data directory of each daemon, in the order of the disks.
    mounts: Vec<PathBuf>,
    rng: StdRng,
    load: Load,
    volumes: Arc<Mutex<Vec<String>>>,
    /// The name and checksum of the newest snapshot.
    snapshot: Option<(String, String)>,
}

impl Site {
    fn start(file_system: &str, mkfs: &str, seed: u64) -> Result<Self> {
        let name = format!("power-cuts-{file_system}");
        let cluster = Cluster::start_with(&name, 3, 3, &["--copysets", "3"])?;
        cluster.ok(&["volume", "create", "disk", "--size", &VOLUME_BYTES.to_string()])?;
        cluster.kill_all()?;
        let mut site = Self {
            disks: VolatileDisks::start(cluster.folder().join("disks"), seed)?,
            mounts: cluster.daemons().iter().map(|d| d.log.with_file_name("data")).collect(),
            cluster,
            rng: StdRng::seed_from_u64(seed),
            load: Load::new(VOLUME_BYTES, 8, seed).with_large_writes(),
            volumes: Arc::default(),
            snapshot: None,
        };
        for (number, mount) in site.mounts.iter().enumerate() {
            let first = mount.with_extension("first");
            std::fs::rename(mount, &first)?;
            std::fs::create_dir(mount)?;
            run(mkfs, &[&site.disks.path(number)])?;
            run("mount -o loop", &[&site.disks.path(number), mount])?;
            run("cp -aT", &[&first, mount])?;
            run("sync -f", &[mount])?;
        }
        site.cluster.revive()?;
        Ok(site)
    }

    /// Takes a snapshot and deletes the one before, so that a merge runs under the next cuts.
    fn rotate_snapshot(&mut self, round: u64) -> Result<()> {
        let name = format!("disk@{round}");
        self.cluster.ok(&["snapshot", "create", &name])?;
        let checksum = self.cluster.checksum(&name)?;
        if let Some((old, _)) = self.snapshot.replace((name, checksum)) {
            self.cluster.ok(&["snapshot", "rm", "--now", &old])?;
        }
        Ok(())
    }

    /// Cuts the power under load, and starts everything again. Returns the bytes that disks lost.
    async fn cut(&mut self, volume: Volume, round: u64) -> Result<u64> {
        if round % 4 >= 2 {
            // The load's sectors are compressible. The other rounds overwrite compressed pages.
            self.cluster.ok(&[
                "pool",
                "set",
                "default",
                "--compression=zstd",
                "--compress-after=1",
            ])?;
        } else {
            self.cluster.ok(&["pool", "set", "default", "--compression=off"])?;
        }
        let running = self.load.start(&volume, round);
        let creating = tokio::spawn(create_volumes(
            self.cluster.client_config()?,
            round,
            self.volumes.clone(),
        ));
        self.load.goes_on(&running, 50).await?;
        // The other cuts may come before any checkpoint, so that a log is replayed twice.
        if round % 2 == 1 {
            self.wait_for_checkpoints()?;
        }
        tokio::time::sleep(Duration::from_millis(self.rng.random_range(0..1500))).await;
        for daemon in self.cluster.daemons() {
            ensure!(is_alive(daemon.pid), "{} has ended by itself", daemon.name);
        }
        if creating.is_finished() {
            return creating.await?.map(|never| match never {});
        }
        if self.rng.random_ratio(2, 3) {
            begin_write_back(&self.mounts[self.rng.random_range(0..self.mounts.len())])?;
        }
        let lost = self.disks.cut()?;
        for daemon in self.cluster.daemons() {
            // It may have noticed its dead disk and ended. The wait below checks either way.
            drop(send(daemon.pid, Signal::KILL));
        }
        creating.abort();
        running.abort().await?;
        drop(volume);
        wait::for_value("the end of all daemons", || {
            Ok(self.cluster.daemons().iter().all(|daemon| !is_alive(daemon.pid)).then_some(()))
        })?;
        for mount in &self.mounts {
            // The kernel closes the files of a dead process's io_uring a little later.
            wait::for_value("unmount", || Ok(run("umount", &[mount]).ok()))?;
        }
        self.disks.power_on()?;
        for (number, mount) in self.mounts.iter().enumerate() {
            run("mount -o loop", &[&self.disks.path(number), mount])?;
        }
        self.check_disks()?;
        self.cluster.revive().context("start the daemons")?;
        Ok(lost)
    }

    /// Waits for a new checkpoint on each chunkserver. The load's discards ask for one each second.
    fn wait_for_checkpoints(&self) -> Result<()> {
        let count = |number| self.cluster.disk_metric(number, "ogee_store_checkpoints_total");
        for (number, before) in (1..).zip([count(1)?, count(2)?, count(3)?]) {
            wait::for_count("a checkpoint under load", before + 1, || count(number))?;
        }
        Ok(())
    }

    /// Checks the last checkpoints before a replay can hide what the cut did to them.
    fn check_disks(&self) -> Result<()> {
        for number in 1..=3 {
            let config = self.cluster.path(&format!("cluster/cs-{number}/chunkserver.toml"));
            let blocks = check_offline(self.cluster.command(&[]), &config)?;
            ensure!(blocks > 0, "cs-{number} has no data in a checkpoint");
        }
        Ok(())
    }

    /// Checks every sector, the snapshot and the list of volumes.
    async fn check(&self) -> Result<Volume> {
        let volume = self.cluster.attach("disk").await?;
        self.load.verify(&volume).await?;
        if let Some((name, checksum)) = &self.snapshot {
            ensure!(self.cluster.checksum(name)? == *checksum, "{name} has changed");
        }
        let list = self.cluster.json(&["volume", "ls", "--json"])?;
        let list = list.as_array().context("a list")?;
        let found: BTreeSet<_> = list.iter().filter_map(|v| v["path"].as_str()).collect();
        for path in self.volumes.lock().iter() {
            ensure!(found.contains(path.as_str()), "volume {path} is lost");
        }
        Ok(volume)
    }

    /// Replication must not hide what a single disk has lost.
    fn check_replicas(&self) -> Result<()> {
        self.cluster.ok(&["volume", "verify", "disk"])?;
        for daemon in self.cluster.daemons() {
            let log = std::fs::read_to_string(&daemon.log)?;
            let signs = ["pages repaired", "older copy", "fault=Damaged"];
            let sign = log.lines().find(|line| signs.iter().any(|sign| line.contains(sign)));
            ensure!(sign.is_none(), "{} has lost data: {sign:?}", daemon.name);
        }
        self.cluster.logs().check()
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        for mount in &self.mounts {
            // After a failure it may not be mounted.
            drop(run("umount --lazy", &[mount]));
        }
    }
}

/// Creates volumes until it is aborted, and records those that were acknowledged.
async fn create_volumes(
    config: ClusterConfig,
    round: u64,
    created: Arc<Mutex<Vec<String>>>,
) -> Result<std::convert::Infallible> {
    let client = ogee_client::Cluster::connect(config).await?;
    loop {
        let path = format!("round-{round}-{}", created.lock().len());
        let request =
            CreateVolumeRequest { path: path.clone(), size_bytes: 1 << 30, ..Default::default() };
        client.mds().create_volume(request).await?;
        created.lock().push(path);
        tokio::time::sleep(Duration::from_millis(30)).await;
    }
}

/// Makes the worst moment for a cut likely: the kernel has begun to write files back, as it does
/// by itself every 30 s, and a neighbour's `fsync` has committed their new sizes.
fn begin_write_back(mount: &Path) -> Result<()> {
    let mut neighbour = File::options().create(true).append(true).open(mount.join("neighbour"))?;
    neighbour.write_all(b".")?;
    let mut paths = vec![];
    files(mount, &mut paths)?;
    // A daemon may have deleted a file since.
    for file in paths.iter().filter_map(|path| File::open(path).ok()) {
        fadvise(file, 0, None, Advice::DontNeed)?;
    }
    Ok(neighbour.sync_all()?)
}

async fn test(file_system: &str, mkfs: &str) -> Result<()> {
    let cuts = number_from_env("OGEE_POWER_CUTS", 3)?;
    let mut site = Site::start(file_system, mkfs, number_from_env("OGEE_SEED", 1)?)?;
    let mut volume = site.check().await?;
    for round in 1..=cuts {
        let step = async {
            if round % 3 != 1 {
                site.rotate_snapshot(round)?;
            }
            let lost_kib = site.cut(volume, round).await? >> 10;
            let volume = site.check().await?;
            if round % 10 == 0 || round == cuts {
                site.check_replicas()?;
            }
            let operations = site.load.operations.load(Ordering::Relaxed);
            let volumes = site.volumes.lock().len();
            println!(
                "{file_system}, cut {round} of {cuts}: disks dropped {lost_kib} KiB; \
                 {operations} operations and {volumes} volumes are intact"
            );
            anyhow::Ok(volume)
        };
        volume = Box::pin(step).await.with_context(|| format!("{file_system}, cut {round}"))?;
    }

    site.disks.ignore_flushes()?;
    site.cut(volume, 0).await.context("the control")?;
    let loss = site.check().await.err().context("the control lost nothing: this test is blind")?;
    ensure!(loss.to_string().contains("acknowledged is"), "the control failed otherwise: {loss:#}");
    println!("{file_system}, control with ignored flushes: data is lost, as it must be: {loss}");
    site.cluster.down().map(drop)
}

/// A test that runs this program again in a mount namespace, so that no mount outlives it.
fn trial(file_system: &'static str, mkfs: &'static str) -> Trial {
    let run = move || {
        let mut command = tied("unshare");
        command.arg("--mount").arg(std::env::current_exe()?);
        let status = command.args(["--in-namespace", file_system, mkfs]).status()?;
        if status.success() { Ok(()) } else { Err(status.into()) }
    };
    // Ignored because it needs root.
    Trial::test(format!("power_cuts_lose_nothing_on_{file_system}"), run).with_ignored_flag(true)
}

fn main() -> Result<()> {
    let words: Vec<String> = std::env::args().skip(1).collect();
    match &words[..] {
        [role, seed, folder] if role == "--serve-disks" => {
            disks::serve(Path::new(folder), seed.parse()?)
        }
        [role, file_system, mkfs] if role == "--in-namespace" => {
            tokio::runtime::Runtime::new()?.block_on(test(file_system, mkfs))
        }
        _ => {
            let trials = FILE_SYSTEMS.map(|(name, mkfs)| trial(name, mkfs));
            libtest_mimic::run(&Arguments::from_args(), trials.into()).exit()
        }
    }
}
