//! The torture test's administrator process. It creates volumes, snapshots and clones, rolls back,
//! flattens and reads snapshots under load. Finally it reads everything and compares the replicas.
//!
//! The director starts it as `admin NUMBER MDS SEED FILE CHUNKSERVERS`. It prints `ready` when the
//! volumes exist. At EOF on stdin it runs the final checks and prints what it compared. Invariants:
//! volume operations run one at a time, so each head layer is known. A snapshot counts as taken
//! when it is ready. Leftovers of a failed operation are never used.

use super::client::{WORKERS, connect, work};
use super::replicas;
use anyhow::{Context, Result, bail, ensure};
use ogee_client::{BlockDevice, Cluster, OpenMode, Volume};
use ogee_common::clock;
use ogee_common::name::VolumeRef;
use ogee_history::{Action, Layer, Outcome, Recorded, Recorder, Target};
use ogee_proto::mds as m;
use ogee_test_support::wait::WATCHDOG;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::fmt::Display;
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The volumes that clients write.
pub const VOLUMES: [&str; 2] = ["a", "b"];
/// Their size: four chunks.
const SIZE: u64 = 64 << 20;
/// Snapshots that a volume keeps.
const SNAPSHOTS_MAX: usize = 5;
/// Clones that are kept.
const CLONES_MAX: usize = 3;
/// Sectors per request when reading a whole volume.
const STEP: u32 = 1024;
/// A snapshot that is not ready within this time is not used.
const READY_LIMIT: Duration = Duration::from_secs(40);

/// The administrator's arguments.
#[derive(Debug, Clone)]
pub struct AdminArgs {
    /// Its client number, which is part of its operation ids.
    pub number: u32,
    /// Addresses of the MDS.
    pub mds: Vec<String>,
    /// Seeds all random choices.
    pub seed: u64,
    /// Path of its history file.
    pub file: String,
    /// How many chunkservers there are.
    pub chunkservers: u32,
    /// Size of the volumes.
    pub size_bytes: u64,
    /// Number of copysets in the pool.
    pub copysets: u32,
    /// Whether to print progress. Also enables the final scrub.
    pub speaks: bool,
}

impl AdminArgs {
    /// Reads the arguments after the word `admin`.
    pub(super) fn parse(mut words: impl Iterator<Item = String>) -> Result<Self> {
        let mut next = |what: &str| words.next().with_context(|| format!("admin: no {what}"));
        let number = next("number")?.parse().context("admin: number")?;
        let mds = next("MDS")?.split(',').map(str::to_owned).collect();
        let seed = next("seed")?.parse().context("admin: seed")?;
        let file = next("file")?;
        let chunkservers = next("chunkservers")?.parse().context("admin: chunkservers")?;
        Ok(Self {
            number,
            mds,
            seed,
            file,
            chunkservers,
            size_bytes: SIZE,
            copysets: 16,
            speaks: true,
        })
    }
}

#[derive(Debug, Clone)]
struct Snap {
    name: String,
    snapshot_op: u64,
    clones: u32,
}

#[derive(Debug)]
struct Vol {
    path: String,
    id: u64,
    head: u64,
    snaps: Vec<Snap>,
    clone: bool,
    /// The operation id of the snapshot that is the parent of its head layer.
    parent_op: Option<u64>,
}

struct Admin {
    cluster: Cluster,
    recorder: Recorder,
    rng: StdRng,
    volumes: Vec<Vol>,
    names: u32,
    /// `volume snapshot old-layer new-layer` of each rollback, for layers that only clients saw.
    rollbacks: std::fs::File,
    stop: Arc<AtomicBool>,
}

/// Prints a line for the director.
fn say(args: &AdminArgs, what: impl Display) {
    if args.speaks {
        println!("{what}");
    }
}

/// The administrator's main function.
///
/// # Errors
/// An unexpected error occurs, the cluster does not become healthy, or replicas differ.
pub async fn run(args: AdminArgs, stop: Arc<AtomicBool>) -> Result<()> {
    let recorder = Recorder::to_file(args.number, Path::new(&args.file))?;
    let rollbacks =
        std::fs::File::create(format!("{}.rollbacks", args.file)).context("note rollbacks")?;
    let cluster = connect_with_retries(&args.mds).await?;
    let rng = StdRng::seed_from_u64(args.seed);
    let mut admin = Admin { cluster, recorder, rng, volumes: vec![], names: 0, rollbacks, stop };
    admin.set_up(&args).await?;
    say(&args, "ready");
    while !admin.stop.load(Ordering::Relaxed) {
        admin.step().await?;
        let pause = admin.rng.random_range(0..1_500);
        tokio::time::sleep(Duration::from_millis(pause)).await;
    }
    let healthy = admin.wait_healthy(args.chunkservers).await?;
    say(&args, format_args!("healthy after {:.1} s", healthy.as_secs_f64()));
    admin.read_everything().await?;
    if args.speaks {
        say(&args, admin.scrub().await?);
    }
    let compared = replicas::compare(&admin.cluster).await?;
    say(
        &args,
        format_args!(
            "compared {} rows of {} replicas of {} copysets",
            compared.rows, compared.replicas, compared.copysets
        ),
    );
    Ok(())
}

async fn connect_with_retries(mds: &[String]) -> Result<Cluster> {
    let deadline = clock::now() + WATCHDOG;
    loop {
        if let Some(cluster) = connect(mds, Some(Duration::from_secs(20))).await {
            return Ok(cluster);
        }
        ensure!(clock::now() < deadline, "no MDS leader after {WATCHDOG:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

impl Admin {
    async fn set_up(&mut self, args: &AdminArgs) -> Result<()> {
        let chunkservers = args.chunkservers;
        let deadline = clock::now() + WATCHDOG;
        loop {
            let up = self.cluster.mds().cluster_status().await.map_or(0, |s| s.chunkservers_up);
            if up == chunkservers {
                break;
            }
            ensure!(
                clock::now() < deadline,
                "{up} of {chunkservers} chunkservers are up after {WATCHDOG:?}"
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let request =
            m::CreatePoolRequest { name: "default".into(), replicas: 3, copysets: args.copysets };
        self.cluster.mds().create_pool(request).await?;
        self.wait_healthy(chunkservers).await?;
        for path in VOLUMES {
            let request = m::CreateVolumeRequest {
                path: path.into(),
                size_bytes: args.size_bytes,
                ..Default::default()
            };
            let made = self.cluster.mds().create_volume(request).await?;
            self.note(&made, None, false)?;
        }
        Ok(())
    }

    async fn wait_healthy(&self, chunkservers: u32) -> Result<Duration> {
        let began = clock::now();
        loop {
            let status = self.cluster.mds().cluster_status().await;
            if let Ok(s) = &status
                && s.chunkservers_up == chunkservers
                && s.copysets > 0
                && s.copysets_with_leader == s.copysets
            {
                return Ok(began.elapsed());
            }
            ensure!(
                began.elapsed() < WATCHDOG,
                "the cluster is not healthy after {WATCHDOG:?}: {status:?}"
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Records the head layer of a new or rolled-back volume.
    fn note(&mut self, volume: &m::Volume, parent: Option<u64>, clone: bool) -> Result<()> {
        let sectors = u32::try_from(volume.size_bytes / 512).context("a small volume")?;
        self.recorder.layer(volume.layer, Layer { volume: volume.id, sectors, parent })?;
        match self.volumes.iter_mut().find(|v| v.id == volume.id) {
            Some(known) => (known.head, known.parent_op) = (volume.layer, parent),
            None => {
                let path = volume.path.clone();
                let id = volume.id;
                let head = volume.layer;
                self.volumes.push(Vol { path, id, head, snaps: vec![], clone, parent_op: parent });
            }
        }
        Ok(())
    }

    fn new_name(&mut self, what: &str) -> String {
        self.names += 1;
        format!("{what}-{}", self.names)
    }

    /// One random operation.
    async fn step(&mut self) -> Result<()> {
        let v = self.rng.random_range(0..self.volumes.len());
        let some = (!self.volumes[v].snaps.is_empty())
            .then(|| self.rng.random_range(0..self.volumes[v].snaps.len().max(1)));
        match (self.rng.random_range(0..15), some) {
            (0..=3, _) => self.snapshot(v).await,
            (4..=5, Some(s)) => self.read_snapshot(v, s).await,
            (6, Some(s)) => self.clone_of(v, Some(s)).await,
            (7, _) => self.clone_of(v, None).await,
            (8, Some(s)) => self.roll_back(v, s).await,
            (9..=10, _) => self.use_clone().await,
            (12..=14, _) => self.flatten(v).await,
            (_, Some(_)) => self.tidy(v).await,
            _ => Ok(()),
        }
    }

    async fn snapshot(&mut self, v: usize) -> Result<()> {
        let path = self.volumes[v].path.clone();
        let head = self.volumes[v].head;
        let name = self.new_name("s");
        let snapshot_op = self.recorder.invoke(Action::Snapshot, Target::Layer(head), 0, (0, 0))?;
        let request = m::CreateSnapshotRequest { path: path.clone(), name: name.clone() };
        let Ok(taken) = self.cluster.mds().create_snapshot(request).await else { return Ok(()) };
        ensure!(
            taken.layer == head,
            "{path}@{name} is a snapshot of layer {}, the head is {head}",
            taken.layer
        );
        let deadline = clock::now() + READY_LIMIT;
        let mut ready = taken.ready;
        while !ready && clock::now() < deadline && !self.stop.load(Ordering::Relaxed) {
            tokio::time::sleep(Duration::from_millis(50)).await;
            let list = self
                .cluster
                .mds()
                .list_snapshots(m::ListSnapshotsRequest { path: path.clone() })
                .await;
            ready = list.is_ok_and(|l| l.snapshots.iter().any(|s| s.name == name && s.ready));
        }
        if ready {
            self.recorder.complete(snapshot_op, Outcome::Ok(vec![]))?;
            self.volumes[v].snaps.push(Snap { name, snapshot_op, clones: 0 });
            if self.rng.random_bool(0.5) {
                let last = self.volumes[v].snaps.len() - 1;
                return self.read_snapshot(v, last).await;
            }
        }
        Ok(())
    }

    async fn read_snapshot(&mut self, v: usize, s: usize) -> Result<()> {
        let path = &self.volumes[v].path;
        let snap = &self.volumes[v].snaps[s];
        let name =
            VolumeRef::parse(&format!("{path}@{}", snap.name)).context("the snapshot's name")?;
        let Ok(device) = Volume::open(&self.cluster, &name, OpenMode::ReadOnly).await else {
            return Ok(());
        };
        let disk = Recorded {
            device,
            recorder: self.recorder.clone(),
            target: Target::Snapshot(snap.snapshot_op),
            epoch: 0,
        };
        read_all(&disk).await.map(drop)
    }

    async fn clone_of(&mut self, v: usize, s: Option<usize>) -> Result<()> {
        if self.volumes.iter().filter(|v| v.clone).count() >= CLONES_MAX {
            return self.drop_clone().await;
        }
        let new_path = self.new_name("clone");
        let path = self.volumes[v].path.clone();
        let source_snapshot = s.map_or_else(String::new, |s| self.volumes[v].snaps[s].name.clone());
        // Cloning a live volume takes an implicit snapshot whose readiness is not reported. The
        // first read of the clone bounds its time.
        let snapshot_op = match s {
            Some(s) => self.volumes[v].snaps[s].snapshot_op,
            None => self.recorder.invoke(
                Action::Snapshot,
                Target::Layer(self.volumes[v].head),
                0,
                (0, 0),
            )?,
        };
        let request =
            m::CloneVolumeRequest { path, source_snapshot, new_path, ..Default::default() };
        if let Some(s) = s {
            self.volumes[v].snaps[s].clones += 1;
        }
        let Ok(made) = self.cluster.mds().clone_volume(request).await else { return Ok(()) };
        self.note(&made, Some(snapshot_op), true)
    }

    async fn use_clone(&mut self) -> Result<()> {
        let clones: Vec<usize> =
            (0..self.volumes.len()).filter(|v| self.volumes[*v].clone).collect();
        if clones.is_empty() {
            return Ok(());
        }
        let v = clones[self.rng.random_range(0..clones.len())];
        let Some(disk) = self.attach(v).await? else { return Ok(()) };
        let mut rng = StdRng::seed_from_u64(self.rng.random());
        let duration = Duration::from_millis(self.rng.random_range(300..2_000));
        work(&disk, &mut rng, (duration, WORKERS), &self.stop).await?;
        drop(tokio::time::timeout(Duration::from_secs(8), disk.device.detach()).await);
        Ok(())
    }

    async fn attach(&mut self, v: usize) -> Result<Option<Recorded<Volume>>> {
        let name = VolumeRef::parse(&self.volumes[v].path).context("the volume's name")?;
        let Ok(device) =
            Volume::open(&self.cluster, &name, OpenMode::ReadWrite { steal: true }).await
        else {
            return Ok(None);
        };
        let info = device.attach_info();
        let target = Target::Layer(info.layer.0);
        let epoch = info.epoch.0;
        ensure!(
            info.layer.0 == self.volumes[v].head,
            "{name} has head layer {}, not {}",
            info.layer.0,
            self.volumes[v].head
        );
        Ok(Some(Recorded { device, recorder: self.recorder.clone(), target, epoch }))
    }

    /// Rolls back, taking the volume from its client. Retries until it succeeds, because a failed
    /// attempt may have taken effect or may still do so.
    async fn roll_back(&mut self, v: usize, s: usize) -> Result<()> {
        let path = self.volumes[v].path.clone();
        let snap = self.volumes[v].snaps[s].clone();
        let id = self.volumes[v].id;
        let old = self.volumes[v].head;
        let deadline = clock::now() + Duration::from_secs(300);
        loop {
            let request = m::RollbackVolumeRequest {
                path: path.clone(),
                snapshot: snap.name.clone(),
                detach: true,
            };
            match self.cluster.mds().rollback_volume(request).await {
                Ok(volume) => {
                    let new = volume.layer;
                    writeln!(self.rollbacks, "{id} {} {old} {new}", snap.snapshot_op)
                        .context("note a rollback")?;
                    self.volumes[v].snaps[s].clones += 1;
                    return self.note(&volume, Some(snap.snapshot_op), self.volumes[v].clone);
                }
                Err(error) if clock::now() > deadline => {
                    bail!("{path} cannot be rolled back to {}: {error}", snap.name)
                }
                Err(_) => tokio::time::sleep(Duration::from_millis(200)).await,
            }
        }
    }

    /// Starts or cancels a background flatten. Once it is done, the parent snapshot may be deleted.
    async fn flatten(&mut self, v: usize) -> Result<()> {
        let request = m::FlattenVolumeRequest {
            path: self.volumes[v].path.clone(),
            cancel: self.rng.random_bool(0.2),
        };
        let Ok(volume) = self.cluster.mds().flatten_volume(request).await else { return Ok(()) };
        if volume.depth == 0
            && volume.layer == self.volumes[v].head
            && let Some(snapshot_op) = self.volumes[v].parent_op.take()
        {
            let snaps = self.volumes.iter_mut().flat_map(|v| &mut v.snaps);
            snaps
                .filter(|s| s.snapshot_op == snapshot_op)
                .for_each(|s| s.clones = s.clones.saturating_sub(1));
        }
        Ok(())
    }

    /// If there are too many snapshots, deletes the oldest one without dependents.
    async fn tidy(&mut self, v: usize) -> Result<()> {
        if self.volumes[v].snaps.len() <= SNAPSHOTS_MAX {
            return Ok(());
        }
        let Some(s) = self.volumes[v].snaps.iter().position(|s| s.clones == 0) else {
            return Ok(());
        };
        let snap = self.volumes[v].snaps.remove(s);
        let request =
            m::DeleteSnapshotRequest { path: self.volumes[v].path.clone(), name: snap.name };
        // Deleted or not, it is not used any more.
        drop(self.cluster.mds().delete_snapshot(request).await);
        Ok(())
    }

    /// Reads a clone a last time and deletes it.
    async fn drop_clone(&mut self) -> Result<()> {
        let Some(v) = self.volumes.iter().position(|v| v.clone && v.snaps.is_empty()) else {
            return Ok(());
        };
        if let Some(disk) = self.attach(v).await? {
            read_all(&disk).await?;
            drop(tokio::time::timeout(Duration::from_secs(8), disk.device.detach()).await);
        }
        let volume = self.volumes.remove(v);
        drop(self.cluster.mds().delete_volume(m::DeleteVolumeRequest { path: volume.path }).await);
        Ok(())
    }

    /// Scrubs all replicas and checks that every bad page, caused by a read fault, was repaired.
    async fn scrub(&self) -> Result<String> {
        let deadline = clock::now() + WATCHDOG;
        let mds = self.cluster.mds();
        let order = mds.order_scrub(m::OrderScrubRequest::default()).await?.order;
        loop {
            // A missing report counts as one of order 0, so the loop waits for it.
            let scrubs = mds.list_scrubs().await?.scrubs;
            let reports: Vec<m::ScrubReport> =
                scrubs.into_iter().map(|s| s.report.unwrap_or_default()).collect();
            if !reports.is_empty() && reports.iter().all(|r| r.order >= order && !r.running) {
                let sum = |of: fn(&m::ScrubReport) -> u64| reports.iter().map(of).sum::<u64>();
                let pages = sum(|r| r.pages);
                let bad = sum(|r| r.bad);
                let repaired = sum(|r| r.repaired);
                let skipped = sum(|r| r.skipped);
                ensure!(
                    bad == repaired && skipped == 0,
                    "scrubbed, {bad} pages bad, {repaired} repaired, {skipped} copysets skipped"
                );
                ensure!(sum(|r| r.different + r.uncompared) == 0, "not all equal: {reports:?}");
                return Ok(format!("scrubbed {pages} pages, {bad} bad"));
            }
            ensure!(clock::now() < deadline, "the scrub has no end: {reports:?}");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    /// Reads every volume and snapshot. The clients are gone and all faults are healed, so every
    /// volume must be readable.
    async fn read_everything(&mut self) -> Result<()> {
        for v in 0..self.volumes.len() {
            let path = self.volumes[v].path.clone();
            let disk = self
                .attach(v)
                .await?
                .with_context(|| format!("{path} cannot be attached in a healthy cluster"))?;
            ensure!(read_all(&disk).await?, "{path} cannot be read in a healthy cluster");
            for s in 0..self.volumes[v].snaps.len() {
                self.read_snapshot(v, s).await?;
            }
            disk.device.detach().await?;
        }
        Ok(())
    }
}

/// Reads a whole device. False if a read failed.
async fn read_all(disk: &Recorded<Volume>) -> Result<bool> {
    let sectors = u32::try_from(disk.device.info().size_bytes / 512).context("a small volume")?;
    for first in (0..sectors).step_by(usize::try_from(STEP)?) {
        if let Err(error) = disk.read(first, STEP.min(sectors - first)).await? {
            ensure!(error.kind != ogee_client::IoErrorKind::Corrupt, "{error}");
            return Ok(false);
        }
    }
    Ok(true)
}
