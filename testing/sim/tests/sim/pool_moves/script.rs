//! The operator of a world with moves. Its readers of snapshots and clones stay open throughout.
//!
//! The first move meets no faults. It must pause the guest for under a second, and a reader of the
//! live volume must not see stale data. Every move must end, in the pool that its task reports.

use super::{Board, FIRST_SECTOR, GUEST_HOSTS, Holder, POOLS, SECTORS, VOLUME};
use crate::operator::{at_last, made, open_with_retries};
use anyhow::{Context, Result, bail, ensure};
use ogee_client::{Cluster, OpenMode, Volume};
use ogee_common::id::AttachEpoch;
use ogee_common::rng;
use ogee_history::{Action, Layer, Outcome, Recorded, Recorder, Target};
use ogee_proto::mds as m;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

const MOVES_WITH_FAULTS: usize = 2;
const POLL: Duration = Duration::from_millis(100);

struct Script {
    cluster: Cluster,
    board: Arc<Board>,
    rng: StdRng,
    recorder: Recorder,
    /// By the operation that took them. Their names are `sOPERATION`.
    snapshots: Vec<u64>,
    readers: Vec<Recorded<Volume>>,
}

async fn read_all(reader: &Recorded<Volume>) -> Result<()> {
    let name = &reader.device.attach_info().name;
    reader.read(FIRST_SECTOR, SECTORS).await?.with_context(|| format!("a reader of {name}"))
}

pub(super) async fn run(board: Arc<Board>) -> Result<()> {
    let mut script = Script {
        cluster: board.control.connect(0, "operator")?,
        rng: StdRng::seed_from_u64(rng::nonzero_u64()),
        recorder: board.control.histories.recorder(),
        board,
        snapshots: vec![],
        readers: vec![],
    };
    script.set_up().await?;
    script.snapshot().await?;
    script.calm_move().await?;
    for _ in 0..MOVES_WITH_FAULTS {
        script.troubled_move().await?;
    }
    Ok(())
}

impl Script {
    fn note(&self, step: impl Into<String>) {
        self.board.control.log(step.into());
    }

    async fn set_up(&mut self) -> Result<()> {
        let mds = self.cluster.mds();
        let request = m::CreateVolumeRequest {
            path: VOLUME.into(),
            size_bytes: u64::from(FIRST_SECTOR + SECTORS) * 512,
            pool: POOLS[0].into(),
            ..Default::default()
        };
        self.record_head(&mds.create_volume(request).await?, None)?;
        self.guest_goes_on().await
    }

    fn record_head(&self, volume: &m::Volume, parent: Option<u64>) -> Result<()> {
        let layer = Layer { volume: volume.id, sectors: FIRST_SECTOR + SECTORS, parent };
        self.recorder.layer(volume.lineage, layer)
    }

    async fn volume(&self) -> Result<m::Volume> {
        let request = || m::StatVolumeRequest { path: VOLUME.into() };
        Ok(at_last(|| self.cluster.mds().stat_volume(request())).await?)
    }

    /// A reader that must find this snapshot, or else the live volume.
    async fn open(&self, name: &str, snapshot: Option<u64>) -> Result<Recorded<Volume>> {
        let device = open_with_retries(&self.cluster, name, OpenMode::ReadOnly).await?;
        let target = snapshot.map_or(Target::Layer(device.attach_info().lineage), Target::Snapshot);
        Ok(Recorded { device, recorder: self.recorder.clone(), target, epoch: 0 })
    }

    /// Starts a guest if there is none, and waits for some of its IO.
    async fn guest_goes_on(&mut self) -> Result<()> {
        let disk = self.open(VOLUME, None).await?.device.attach_info().disk;
        let new =
            Holder { id: self.rng.random(), host: GUEST_HOSTS[0], disk, epoch: AttachEpoch(0) };
        self.board.lock().holder.get_or_insert(new);
        let wanted = self.board.lock().ios + 12;
        while self.board.lock().ios < wanted {
            sleep(POLL).await;
        }
        Ok(())
    }

    async fn stop_guest(&self) -> Result<()> {
        self.note("stop the guest");
        self.board.lock().holder = None;
        while self.volume().await?.attached {
            sleep(POLL).await;
        }
        Ok(())
    }

    /// Takes a snapshot, and sometimes clones it.
    async fn snapshot(&mut self) -> Result<()> {
        self.note("snapshot");
        let mds = self.cluster.mds();
        let head = Target::Layer(self.volume().await?.lineage);
        let op = self.recorder.invoke(Action::Snapshot, head, 0, (0, 0))?;
        let request = m::CreateSnapshotRequest { path: VOLUME.into(), name: format!("s{op}") };
        made(at_last(|| mds.create_snapshot(request.clone())).await)?;
        self.readers.push(self.open(&format!("{VOLUME}@s{op}"), Some(op)).await?);
        self.recorder.complete(op, Outcome::Ok(vec![]))?;
        self.snapshots.push(op);
        if self.rng.random_bool(0.3) {
            self.note("clone");
            let request = m::CloneVolumeRequest {
                path: VOLUME.into(),
                source_snapshot: request.name,
                new_path: format!("c{op}"),
                ..Default::default()
            };
            made(at_last(|| mds.clone_volume(request.clone())).await)?;
            self.readers.push(self.open(&request.new_path, Some(op)).await?);
        }
        Ok(())
    }

    async fn roll_back(&mut self) -> Result<()> {
        self.stop_guest().await?;
        self.note("roll back");
        let op = *self.snapshots.choose(&mut self.rng).context("there is a snapshot")?;
        let request = m::RollbackVolumeRequest {
            path: VOLUME.into(),
            snapshot: format!("s{op}"),
            detach: false,
        };
        self.record_head(&self.cluster.mds().rollback_volume(request).await?, Some(op))?;
        self.guest_goes_on().await
    }

    /// Returns the task, and the pool that it leads to.
    async fn start_move(&self) -> Result<(m::ServiceTaskRequest, &'static str)> {
        let pool = POOLS[usize::from(self.volume().await?.pool_name == POOLS[0])];
        self.note(format!("move to {pool}"));
        let request =
            m::PoolMoveRequest { path: VOLUME.into(), pool: pool.into(), ..Default::default() };
        let task = at_last(|| self.cluster.mds().start_pool_move(request.clone())).await?;
        Ok((m::ServiceTaskRequest { id: task.id }, pool))
    }

    /// Waits for the end of a move and of all faults, and reads everything.
    async fn finish_move(&mut self, task: m::ServiceTaskRequest, pool: &str) -> Result<()> {
        let is_done = loop {
            let now = at_last(|| self.cluster.mds().stat_service_task(task)).await?;
            match now.state() {
                m::TaskState::Done => break true,
                m::TaskState::Cancelled => break false,
                m::TaskState::Failed => bail!("the move has failed: {}", now.result),
                _ => sleep(2 * POLL).await,
            }
        };
        self.note("the move has ended");
        self.board.lock().strikes_wanted = 0;
        ensure!((self.volume().await?.pool_name == pool) == is_done, "the task has lied");
        read_all(&self.open(VOLUME, None).await?).await?;
        while self.board.lock().is_broken {
            sleep(POLL).await;
        }
        self.guest_goes_on().await?;
        for op in &self.snapshots {
            read_all(&self.open(&format!("{VOLUME}@s{op}"), Some(*op)).await?).await?;
        }
        for reader in &self.readers {
            read_all(reader).await?;
        }
        read_all(&self.open(VOLUME, None).await?).await
    }

    async fn calm_move(&mut self) -> Result<()> {
        let onlooker = self.open(VOLUME, None).await?;
        read_all(&onlooker).await?;
        self.guest_goes_on().await?;
        self.board.lock().longest_io = Duration::ZERO;
        let (task, pool) = self.start_move().await?;
        let looking = async {
            loop {
                read_all(&onlooker).await?;
                sleep(POLL).await;
            }
        };
        tokio::select! {
            biased;
            ended = self.finish_move(task, pool) => ended?,
            failed = looking => return failed,
        }
        let pause = self.board.lock().longest_io;
        ensure!(pause < Duration::from_secs(1), "the guest has paused for {pause:?}");
        Ok(())
    }

    async fn troubled_move(&mut self) -> Result<()> {
        let (task, pool) = self.start_move().await?;
        match self.rng.random_range(0..8) {
            0 => self.stop_guest().await?,
            1..=2 => {
                sleep(Duration::from_millis(self.rng.random_range(0..800))).await;
                self.roll_back().await?;
            }
            _ => {}
        }
        self.board.lock().strikes_wanted = self.rng.random_range(1..=2);
        sleep(Duration::from_millis(self.rng.random_range(0..1_500))).await;
        match self.rng.random_range(0..8) {
            0 => {
                self.note("cancel");
                // It may come too late.
                drop(self.cluster.mds().cancel_service_task(task).await);
            }
            1..=4 => self.snapshot().await?,
            _ => {}
        }
        self.finish_move(task, pool).await
    }
}
