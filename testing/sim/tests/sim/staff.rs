//! Those who act inside a world with disasters (`disasters.rs`), each a client on a host of its
//! own: the operator, who does what the director asks for, and the holder, a guest that runs all
//! the time.
//!
//! Invariants: the holder's volume is never lost and never read wrong: its requests are recorded
//! and checked like those of all other clients. A volume that the operator made was empty, and what
//! it wrote there is read until the end. A refused call is no error; one that was answered is never
//! taken back. A new errand ends the one before.

use crate::net::Host;
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use ogee_client::{BlockDevice, Cluster, ClusterConfig, IoErrorKind, OpenMode, Volume};
use ogee_common::clock;
use ogee_common::name::VolumeRef;
use ogee_history::{Layer, Recorded, Recorder, Target};
use ogee_proto::mds as m;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{Rng, SeedableRng};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::watch;

/// The holder's volume.
const HELD: &str = "held";
/// Size of every volume here.
const SIZE_BYTES: u64 = 1 << 20;
/// Sectors that the holder uses.
const HOT: u32 = 192;
/// Bytes that the operator writes to a new volume.
const WRITTEN: usize = 64 << 10;
/// What must work in the end works by then.
const LIMIT: Duration = Duration::from_secs(120);
/// Nodes of the MDS that vote when the cluster is whole.
const MDS_NODES: usize = 3;
/// Something that failed is tried again after so long.
const RETRY: Duration = Duration::from_millis(100);

/// What the director asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Errand {
    /// Nothing yet.
    Nothing,
    /// Operator: take everybody back and wait until the cluster is whole.
    Mend,
    /// Operator: empty some of the chunkservers that have the replicas of a copyset, then take them
    /// back.
    MoveReplicas { count: usize },
    /// Operator: make a volume, if that is not refused.
    NewVolume,
    /// Operator: take the MDS node of a host out of the cluster.
    RemoveNode { host: Host },
    /// Holder: let the volume go and attach it again.
    Reattach,
    /// Both: read everything and end.
    End,
}

/// Where director and staff meet.
#[derive(Debug)]
pub(crate) struct Desk {
    errand: watch::Sender<(u32, Errand)>,
    done: AtomicU32,
    /// Requests of the holder that were answered.
    requests: AtomicU64,
    copysets: Mutex<Vec<Vec<Host>>>,
    news: Mutex<String>,
}

impl Default for Desk {
    fn default() -> Self {
        let errand = watch::Sender::new((0, Errand::Nothing));
        Self {
            errand,
            done: AtomicU32::new(0),
            requests: AtomicU64::new(0),
            copysets: Mutex::default(),
            news: Mutex::default(),
        }
    }
}

impl Desk {
    /// Asks for something; the number of the errand.
    pub(crate) fn ask(&self, errand: Errand) -> u32 {
        let number = self.errand.borrow().0 + 1;
        self.errand.send_replace((number, errand));
        number
    }

    /// Whether an errand is done.
    pub(crate) fn is_done(&self, number: u32) -> bool {
        self.done.load(Ordering::Relaxed) >= number
    }

    /// Requests of the holder that were answered so far.
    pub(crate) fn requests(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }

    /// The hosts of each copyset when the cluster was last whole.
    pub(crate) fn copysets(&self) -> Vec<Vec<Host>> {
        self.copysets.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// What the operator saw last, for people.
    pub(crate) fn news(&self) -> String {
        self.news.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn note(&self, news: &impl std::fmt::Debug) {
        *self.news.lock().unwrap_or_else(PoisonError::into_inner) = format!("{news:?}");
    }

    /// Waits for an errand after this one.
    async fn after(&self, number: u32) -> Result<(u32, Errand)> {
        let mut errands = self.errand.subscribe();
        let next = errands.wait_for(|(n, _)| *n > number).await;
        next.map(|next| *next).context("the desk is gone")
    }
}

/// What both are told.
#[derive(Debug)]
pub(crate) struct StaffArgs {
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
    pub(crate) desk: Arc<Desk>,
}

fn connect(mds: Vec<String>, description: &str) -> Result<Cluster> {
    let config =
        ClusterConfig { mds, description: description.to_owned(), ..ClusterConfig::default() };
    Cluster::connect_lazy(config).context("start a client")
}

/// Opens a volume that must be there and free.
async fn open_at_last(cluster: &Cluster, path: &str, mode: OpenMode) -> Result<Volume> {
    let name = VolumeRef::parse(path).context("a name")?;
    let patience = clock::now() + LIMIT;
    loop {
        match Volume::open(cluster, &name, mode).await {
            Ok(volume) => return Ok(volume),
            Err(error) => ensure!(
                clock::now() < patience,
                "{path} cannot be opened within {LIMIT:?}: {error}"
            ),
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// The whole life of the holder.
///
/// # Errors
/// What must not happen: the volume was lost, or cannot be attached.
pub(crate) async fn holder(args: StaffArgs) -> Result<()> {
    let cluster = connect(args.mds, "holder")?;
    let recorder = Recorder::to_file(args.number, &args.file)?;
    let mut rng = StdRng::seed_from_u64(args.seed);
    let request =
        m::CreateVolumeRequest { path: HELD.into(), size_bytes: SIZE_BYTES, ..Default::default() };
    let made = cluster.mds().create_volume(request).await.context("make the holder's volume")?;
    let sectors = u32::try_from(SIZE_BYTES / 512).context("a small volume")?;
    recorder.layer(made.layer, Layer { volume: made.id, sectors, parent: None })?;
    let mut seen = 0;
    loop {
        let device = open_at_last(&cluster, HELD, OpenMode::ReadWrite { steal: false }).await?;
        let target = Target::Layer(device.attach_info().layer.0);
        let epoch = device.attach_info().epoch.0;
        let disk = Recorded { device, recorder: recorder.clone(), target, epoch };
        if seen != 0 {
            args.desk.done.fetch_max(seen, Ordering::Relaxed);
        }
        let errand = loop {
            let errand = *args.desk.errand.borrow();
            if errand.0 > seen && matches!(errand.1, Errand::Reattach | Errand::End) {
                break errand;
            }
            request_once(&disk, &mut rng).await?;
            args.desk.requests.fetch_add(1, Ordering::Relaxed);
            let pause = rng.random_range(1..20);
            tokio::time::sleep(Duration::from_millis(pause)).await;
        };
        if errand.1 == Errand::End {
            kept(disk.read(0, sectors).await?)?;
        }
        disk.device.detach().await.context("detach the holder's volume")?;
        if errand.1 == Errand::End {
            return Ok(());
        }
        seen = errand.0;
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
    match result {
        Err(error) if error.kind != IoErrorKind::NoSpace => {
            bail!("a guest that runs lost its volume: {error}: {:?}", error.source)
        }
        _ => Ok(()),
    }
}

/// The host that listens at an address (`net.rs`).
fn host_of(addr: &str) -> Option<Host> {
    addr.split(['.', ':']).nth(3).and_then(|n| n.parse().ok())
}

struct Operator {
    cluster: Cluster,
    rng: StdRng,
    desk: Arc<Desk>,
    chunkservers: u32,
    names: u32,
    /// Volumes that were made and written: their paths and what they are filled with.
    made: Vec<(String, u8)>,
}

/// The whole life of the operator.
///
/// # Errors
/// What must not happen.
pub(crate) async fn operator(args: StaffArgs) -> Result<()> {
    let cluster = connect(args.mds, "operator")?;
    let rng = StdRng::seed_from_u64(args.seed);
    let desk = args.desk;
    let chunkservers = args.chunkservers;
    let mut operator =
        Operator { cluster, rng, desk: desk.clone(), chunkservers, names: 0, made: vec![] };
    let mut number = 0;
    loop {
        let (next, errand) = desk.after(number).await?;
        number = next;
        let done = tokio::select! {
            done = operator.carry_out(errand) => done?,
            _ = desk.after(number) => false,
        };
        if done {
            desk.done.fetch_max(number, Ordering::Relaxed);
        }
        if errand == Errand::End {
            return Ok(());
        }
    }
}

impl Operator {
    /// False: it is somebody else's.
    async fn carry_out(&mut self, errand: Errand) -> Result<bool> {
        match errand {
            Errand::Mend => self.mend().await?,
            Errand::MoveReplicas { count } => self.move_replicas(count).await?,
            Errand::NewVolume => self.new_volume().await?,
            Errand::RemoveNode { host } => self.remove_node(host).await?,
            Errand::End => self.read_everything().await?,
            Errand::Nothing | Errand::Reattach => return Ok(false),
        }
        Ok(true)
    }

    async fn mend(&self) -> Result<()> {
        while !self.is_whole().await {
            tokio::time::sleep(RETRY).await;
        }
        Ok(())
    }

    async fn is_whole(&self) -> bool {
        let mds = self.cluster.mds();
        let Ok(list) = mds.list_chunkservers().await else { return false };
        for out in list.chunkservers.iter().filter(|c| !c.out.is_empty()) {
            // Tried again.
            drop(mds.set_out(m::SetOutRequest { chunkserver: out.id, out: false }).await);
        }
        let (Ok(status), Ok(copysets)) = (mds.cluster_status().await, mds.list_copysets().await)
        else {
            return false;
        };
        self.desk.note(&status);
        let hosts = copysets
            .copysets
            .iter()
            .map(|c| c.replicas.iter().filter_map(|r| host_of(&r.addr)).collect())
            .collect();
        *self.desk.copysets.lock().unwrap_or_else(PoisonError::into_inner) = hosts;
        let has_leaders = status.copysets > 0 && status.copysets_with_leader == status.copysets;
        let has_moves = status.moves + status.moves_waiting + status.copysets_degraded > 0;
        let Ok(nodes) = mds.list_mds_nodes().await else { return false };
        let voters = nodes
            .nodes
            .iter()
            .filter(|n| n.up && ["leader", "voter"].contains(&n.role.as_str()))
            .count();
        // Between two sets of voters they are three already, and one may still be all that the
        // older set has.
        let may_fail = voters == MDS_NODES && nodes.may_fail > 0;
        if has_leaders && !has_moves && !may_fail {
            self.desk.note(&nodes);
        }
        has_leaders && !has_moves && status.chunkservers_up == self.chunkservers && may_fail
    }

    /// As long as it takes: a node that the others need is not taken out.
    async fn remove_node(&self, host: Host) -> Result<()> {
        let mds = self.cluster.mds();
        loop {
            let nodes = mds.list_mds_nodes().await.map(|list| list.nodes).unwrap_or_default();
            let left =
                nodes.iter().filter(|n| host_of(&n.addr) == Some(host) && n.role != "removed");
            let left: Vec<u32> = left.map(|n| n.id).collect();
            if !nodes.is_empty() && left.is_empty() {
                return Ok(());
            }
            for id in left {
                if let Err(error) = mds.remove_mds_node(m::RemoveMdsNodeRequest { id }).await {
                    self.desk.note(&error);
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

    async fn are_empty(&self, chunkservers: &[u32]) -> bool {
        let Ok(list) = self.cluster.mds().list_chunkservers().await else { return false };
        self.desk.note(&list);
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
            self.desk.note(&error);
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
            let disk = open_at_last(&self.cluster, path, OpenMode::ReadOnly).await?;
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
