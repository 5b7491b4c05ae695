//! The actors of a world with disasters (`disasters.rs`), each a client on a host of its
//! own: the operator, who does what the driver asks for, and a guest that runs all
//! the time.
//!
//! Invariants: the guest's volume is never lost and never read wrong: its requests are recorded
//! and checked like those of all other clients. A volume that the operator made was empty, and what
//! it wrote there is read until the end. A refused call is no error; one that was answered is never
//! taken back. A new task ends the one before.

use crate::cluster::{Host, SimCluster};
use crate::workload::mds_addresses;
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use ogee_client::{BlockDevice, Cluster, ClusterConfig, MdsCallError, OpenMode, Volume};
use ogee_common::clock;
use ogee_common::name::VolumeRef;
use ogee_history::{Layer, Recorded, Recorder, Target};
use ogee_proto::{MdsErrorKind, mds as m};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::watch;

/// Size of every volume here.
const SIZE_BYTES: u64 = 1 << 20;
/// Sectors that the guest uses.
const HOT: u32 = 192;
/// Bytes that the operator writes to a new volume.
const WRITTEN: usize = 64 << 10;
/// What must work in the end works by then.
const LIMIT: Duration = Duration::from_secs(120);
/// Nodes of the MDS that vote when the cluster is whole.
const MDS_NODES: usize = 3;
/// Something that failed is tried again after so long.
const RETRY: Duration = Duration::from_millis(100);

/// What the driver asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Task {
    /// Nothing yet.
    Nothing,
    /// Operator: take everybody back and wait until the cluster is whole.
    Repair,
    /// Operator: empty some of the chunkservers that have the replicas of a copyset, then take them
    /// back. Meanwhile one of its hosts is in maintenance.
    MoveReplicas { count: usize },
    /// Operator: give the pool this many replicas, and wait until it has them.
    SetReplicas { count: u32 },
    /// Operator: make a volume, if that is not refused.
    NewVolume,
    /// Operator: take the MDS node of a host out of the cluster.
    RemoveNode { host: Host },
    /// Guest: let the volume go and attach it again.
    Reattach,
    /// Both: read everything and end.
    End,
}

/// Passes tasks from the script to operator and guest.
#[derive(Debug)]
pub(crate) struct TaskBoard {
    task: watch::Sender<(u32, Task)>,
    done: AtomicU32,
    /// Requests of the guest that were answered.
    requests: AtomicU64,
    copysets: Mutex<Vec<Vec<Host>>>,
    status: Mutex<String>,
}

impl Default for TaskBoard {
    fn default() -> Self {
        let task = watch::Sender::new((0, Task::Nothing));
        Self {
            task,
            done: AtomicU32::new(0),
            requests: AtomicU64::new(0),
            copysets: Mutex::default(),
            status: Mutex::default(),
        }
    }
}

impl TaskBoard {
    /// Asks for something; the number of the task.
    pub(crate) fn ask(&self, task: Task) -> u32 {
        let number = self.task.borrow().0 + 1;
        self.task.send_replace((number, task));
        number
    }

    /// Whether a task is done.
    pub(crate) fn is_done(&self, number: u32) -> bool {
        self.done.load(Ordering::Relaxed) >= number
    }

    /// Requests of the guest that were answered so far.
    pub(crate) fn requests(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }

    /// The hosts of each copyset when the cluster was last whole.
    pub(crate) fn copysets(&self) -> Vec<Vec<Host>> {
        self.copysets.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// What the operator saw last, for people.
    pub(crate) fn status(&self) -> String {
        self.status.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn note(&self, status: &impl std::fmt::Debug) {
        *self.status.lock().unwrap_or_else(PoisonError::into_inner) = format!("{status:?}");
    }

    /// Waits for a task after this one.
    async fn after(&self, number: u32) -> Result<(u32, Task)> {
        let mut tasks = self.task.subscribe();
        let next = tasks.wait_for(|(n, _)| *n > number).await;
        next.map(|next| *next).context("the tasks is gone")
    }
}

/// What both are told.
#[derive(Debug)]
pub(crate) struct OperatorArgs {
    /// Number of the one who records.
    pub(crate) number: u32,
    /// Addresses of the MDS.
    pub(crate) mds: Vec<String>,
    /// What everything random follows from.
    pub(crate) seed: u64,
    /// Where the history goes.
    pub(crate) file: PathBuf,
    /// How many chunkservers there are.
    pub(crate) chunkservers: u32,
    /// What is to be done.
    pub(crate) tasks: Arc<TaskBoard>,
}

/// The arguments of a new operator or guest in the first site.
pub(crate) fn args(cluster: &mut SimCluster, tasks: Arc<TaskBoard>) -> Result<OperatorArgs> {
    let (number, file) = cluster.control.histories.file();
    Ok(OperatorArgs {
        number,
        mds: mds_addresses(&cluster.control),
        seed: cluster.rng.random(),
        file,
        chunkservers: u32::try_from(cluster.control.site(0).chunkservers().len())?,
        tasks,
    })
}

pub(crate) fn connect(mds: Vec<String>, description: &str) -> Result<Cluster> {
    let config =
        ClusterConfig { mds, description: description.to_owned(), ..ClusterConfig::default() };
    Cluster::connect_lazy(config).context("start a client")
}

/// Opens a volume that must be there and free.
pub(crate) async fn open_with_retries(
    cluster: &Cluster,
    path: &str,
    mode: OpenMode,
) -> Result<Volume> {
    let name = VolumeRef::parse(path).context("a name")?;
    let timeout = clock::now() + LIMIT;
    loop {
        match Volume::open(cluster, &name, mode).await {
            Ok(volume) => return Ok(volume),
            Err(error) => {
                ensure!(clock::now() < timeout, "{path} cannot be opened within {LIMIT:?}: {error}")
            }
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// The whole main of a guest, which pauses for up to `pause_ms` between requests. Unless it
/// `grows`, it needs no more space after its first write.
///
/// # Errors
/// What must not happen: the volume was lost, or cannot be attached.
pub(crate) async fn guest(args: OperatorArgs, pause_ms: u64, grows: bool) -> Result<()> {
    let name = format!("guest-{}", args.number);
    let cluster = connect(args.mds, &name)?;
    let recorder = Recorder::to_file(args.number, &args.file)?;
    let mut rng = StdRng::seed_from_u64(args.seed);
    let request =
        m::CreateVolumeRequest { path: name.clone(), size_bytes: SIZE_BYTES, ..Default::default() };
    let made = cluster.mds().create_volume(request).await.context("make the guest's volume")?;
    let sectors = u32::try_from(SIZE_BYTES / 512).context("a small volume")?;
    recorder.layer(made.layer, Layer { volume: made.id, sectors, parent: None })?;
    let mut seen = 0;
    let mut unwritten_pages = (HOT..sectors).step_by(8);
    loop {
        let device =
            open_with_retries(&cluster, &name, OpenMode::ReadWrite { steal: false }).await?;
        let target = Target::Layer(device.attach_info().layer.0);
        let epoch = device.attach_info().epoch.0;
        let disk = Recorded { device, recorder: recorder.clone(), target, epoch };
        if seen == 0 {
            kept(disk.write(0, HOT).await?)?;
        } else {
            args.tasks.done.fetch_max(seen, Ordering::Relaxed);
        }
        let task = loop {
            let task = *args.tasks.task.borrow();
            if task.0 > seen && matches!(task.1, Task::Reattach | Task::End) {
                break task;
            }
            if grows
                && rng.random_bool(0.3)
                && let Some(first) = unwritten_pages.next()
            {
                kept(disk.write(first, 8).await?)?;
            } else {
                request_once(&disk, &mut rng).await?;
            }
            args.tasks.requests.fetch_add(1, Ordering::Relaxed);
            let pause = rng.random_range(1..pause_ms);
            tokio::time::sleep(Duration::from_millis(pause)).await;
        };
        if task.1 == Task::End {
            kept(disk.read(0, sectors).await?)?;
        }
        disk.device.detach().await.context("detach the guest's volume")?;
        if task.1 == Task::End {
            return Ok(());
        }
        seen = task.0;
    }
}

async fn request_once(disk: &Recorded<Volume>, rng: &mut StdRng) -> Result<()> {
    let count = rng.random_range(1..=16);
    let first = rng.random_range(0..=HOT - count);
    kept(if rng.random_bool(0.6) {
        disk.write(first, count).await?
    } else {
        disk.read(0, HOT).await?
    })
}

/// Nobody else attaches the volume, and its requests wait for ever: so no error is allowed.
fn kept(result: Result<(), ogee_client::IoError>) -> Result<()> {
    result.or_else(|error| bail!("a guest that runs got an error: {error}: {:?}", error.source))
}

/// The host that listens at an address (`net.rs`).
pub(crate) fn host_of(addr: &str) -> Option<Host> {
    addr.split(['.', ':']).nth(3).and_then(|n| n.parse().ok())
}

struct Operator {
    cluster: Cluster,
    rng: StdRng,
    tasks: Arc<TaskBoard>,
    chunkservers: u32,
    names: u32,
    /// Volumes that were made and written: their paths and what they are filled with.
    made: Vec<(String, u8)>,
}

/// The whole main of the operator.
///
/// # Errors
/// What must not happen.
pub(crate) async fn operator(args: OperatorArgs) -> Result<()> {
    let cluster = connect(args.mds, "operator")?;
    let rng = StdRng::seed_from_u64(args.seed);
    let tasks = args.tasks;
    let chunkservers = args.chunkservers;
    let mut operator =
        Operator { cluster, rng, tasks: tasks.clone(), chunkservers, names: 0, made: vec![] };
    let mut number = 0;
    loop {
        let (next, task) = tasks.after(number).await?;
        number = next;
        let done = tokio::select! {
            done = operator.carry_out(task) => done?,
            _ = tasks.after(number) => false,
        };
        if done {
            tasks.done.fetch_max(number, Ordering::Relaxed);
        }
        if task == Task::End {
            return Ok(());
        }
    }
}

impl Operator {
    /// False: it is somebody else's.
    async fn carry_out(&mut self, task: Task) -> Result<bool> {
        match task {
            Task::Repair => self.repair().await?,
            Task::MoveReplicas { count } => self.move_replicas(count).await?,
            Task::SetReplicas { count } => self.set_replicas(count).await,
            Task::NewVolume => self.new_volume().await?,
            Task::RemoveNode { host } => self.remove_node(host).await?,
            Task::End => self.read_everything().await?,
            Task::Nothing | Task::Reattach => return Ok(false),
        }
        Ok(true)
    }

    async fn repair(&self) -> Result<()> {
        while !self.is_whole().await {
            tokio::time::sleep(RETRY).await;
        }
        Ok(())
    }

    async fn is_whole(&self) -> bool {
        let mds = self.cluster.mds();
        let Ok(list) = mds.list_chunkservers().await else { return false };
        for out in list.chunkservers.iter().filter(|c| c.out.is_some()) {
            // Tried again.
            drop(mds.set_out(m::SetOutRequest { chunkserver: out.id, out: false }).await);
        }
        let (Ok(status), Ok(copysets)) = (mds.cluster_status().await, mds.list_copysets().await)
        else {
            return false;
        };
        self.tasks.note(&status);
        let hosts = copysets
            .copysets
            .iter()
            .map(|c| c.replicas.iter().filter_map(|r| host_of(&r.addr)).collect())
            .collect();
        *self.tasks.copysets.lock().unwrap_or_else(PoisonError::into_inner) = hosts;
        let has_leaders = status.copysets > 0 && status.copysets_with_leader == status.copysets;
        let has_moves = status.moves + status.moves_waiting + status.copysets_degraded > 0;
        let Ok(nodes) = mds.list_mds_nodes().await else { return false };
        let voters = nodes
            .nodes
            .iter()
            .filter(|n| n.up && [m::MdsRole::Leader, m::MdsRole::Voter].contains(&n.role()))
            .count();
        // Between two sets of voters they are three already, and one may still be all that the
        // older set has.
        let may_fail = voters == MDS_NODES && nodes.may_fail > 0;
        if has_leaders && !has_moves && !may_fail {
            self.tasks.note(&nodes);
        }
        has_leaders && !has_moves && status.chunkservers_up == self.chunkservers && may_fail
    }

    /// As long as it takes: a node that the others need is not taken out.
    async fn remove_node(&self, host: Host) -> Result<()> {
        let mds = self.cluster.mds();
        loop {
            let nodes = mds.list_mds_nodes().await.map(|list| list.nodes).unwrap_or_default();
            let left = nodes
                .iter()
                .filter(|n| host_of(&n.addr) == Some(host) && n.role() != m::MdsRole::Removed);
            let left: Vec<u32> = left.map(|n| n.id).collect();
            if !nodes.is_empty() && left.is_empty() {
                return Ok(());
            }
            for id in left {
                if let Err(error) = mds.remove_mds_node(m::RemoveMdsNodeRequest { id }).await {
                    self.tasks.note(&error);
                }
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    async fn move_replicas(&mut self, count: usize) -> Result<()> {
        let mds = self.cluster.mds();
        let Ok(copysets) = mds.list_copysets().await else { return Ok(()) };
        let copyset = copysets.copysets.choose(&mut self.rng).context("no copyset")?;
        let mut members: Vec<u32> = copyset.replicas.iter().map(|r| r.chunkserver).collect();
        members.shuffle(&mut self.rng);
        self.begin_maintenance(members[members.len() - 1]).await;
        members.truncate(count);
        for out in [true, false] {
            for chunkserver in members.iter().copied() {
                while mds.set_out(m::SetOutRequest { chunkserver, out }).await.is_err() {
                    tokio::time::sleep(RETRY).await;
                }
            }
            while out && !self.are_empty(&members).await {
                tokio::time::sleep(RETRY).await;
            }
        }
        Ok(())
    }

    /// Unchecked, so that it meets the faults of the run. It ends by itself.
    async fn begin_maintenance(&self, chunkserver: u32) {
        let mds = self.cluster.mds();
        let hosts = mds.list_hosts().await.map(|list| list.hosts).unwrap_or_default();
        if let Some(host) = hosts.into_iter().find(|it| it.chunkservers.contains(&chunkserver)) {
            let skip = m::StopCheck::ALL.iter().copied().map(i32::from).collect();
            let request = m::BeginMaintenanceRequest { host: host.name, seconds: 5, skip };
            self.tasks.note(&mds.begin_maintenance(request).await);
        }
    }

    async fn set_replicas(&self, count: u32) {
        let request = m::SetPoolRequest {
            name: "default".into(),
            replicas: Some(count),
            ..Default::default()
        };
        loop {
            match self.cluster.mds().set_pool(request.clone()).await {
                Ok(pool) if pool.copysets_changing == 0 => return,
                other => self.tasks.note(&other),
            }
            tokio::time::sleep(5 * RETRY).await;
        }
    }

    async fn are_empty(&self, chunkservers: &[u32]) -> bool {
        let Ok(list) = self.cluster.mds().list_chunkservers().await else { return false };
        self.tasks.note(&list);
        list.chunkservers.iter().filter(|c| chunkservers.contains(&c.id)).all(|c| c.copysets == 0)
    }

    /// A volume that is new reads as zeros, whatever had its numbers before.
    async fn new_volume(&mut self) -> Result<()> {
        self.names += 1;
        let path = format!("new-{}", self.names);
        let request = m::CreateVolumeRequest {
            path: path.clone(),
            size_bytes: SIZE_BYTES,
            ..Default::default()
        };
        if let Err(error) = self.cluster.mds().create_volume(request).await {
            self.tasks.note(&error);
            return Ok(());
        }
        let name = VolumeRef::parse(&path).context("a name")?;
        let Ok(disk) =
            Volume::open(&self.cluster, &name, OpenMode::ReadWrite { steal: false }).await
        else {
            return Ok(());
        };
        let fill = self.rng.random_range(1..=255);
        // The first write gives the volume its place, where something else may lie.
        if disk.write(0, Bytes::from(vec![fill; WRITTEN])).await.is_ok() {
            self.made.push((path.clone(), fill));
            if let Ok(data) = disk.read(0, u32::try_from(SIZE_BYTES)?).await {
                check(&path, fill, &data.to_vec())?;
            }
        }
        drop(tokio::time::timeout(Duration::from_secs(8), disk.detach()).await);
        Ok(())
    }

    async fn read_everything(&self) -> Result<()> {
        for (path, fill) in &self.made {
            let disk = open_with_retries(&self.cluster, path, OpenMode::ReadOnly).await?;
            let data = disk
                .read(0, u32::try_from(SIZE_BYTES)?)
                .await
                .with_context(|| format!("read {path}"))?;
            check(path, *fill, &data.to_vec())?;
        }
        Ok(())
    }
}

fn check(path: &str, fill: u8, data: &[u8]) -> Result<()> {
    let (written, rest) = data.split_at(WRITTEN);
    ensure!(written.iter().all(|b| *b == fill), "{path} does not hold what was written to it");
    ensure!(rest.iter().all(|b| *b == 0), "{path} is new and shows what was never written to it");
    Ok(())
}

/// Repeats a call while faults hinder it.
pub(crate) async fn at_last<T, F: Future<Output = Result<T, MdsCallError>>>(
    call: impl Fn() -> F,
) -> Result<T, MdsCallError> {
    loop {
        match call().await {
            Err(error) if error.kind.passes() => tokio::time::sleep(RETRY).await,
            answer => return answer,
        }
    }
}

/// Accepts that an attempt whose answer was lost has made the thing.
pub(crate) fn made<T>(answer: Result<T, MdsCallError>) -> Result<()> {
    match answer {
        Err(error) if error.kind != MdsErrorKind::AlreadyExists => Err(error.into()),
        _ => Ok(()),
    }
}
