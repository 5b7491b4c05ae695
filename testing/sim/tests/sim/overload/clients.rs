//! The clients of an overload world: guests, and the observer of the status.
//!
//! Each request in flight has a range of its own, and each write gives its pages new content. So
//! the model knows exactly what a read must return. A guest never gets an error.

use crate::cluster::Host;
use crate::operator::open_with_retries;
use anyhow::{Context, Result, ensure};
use ogee_client::{BlockDevice, Cluster, OpenMode, Volume, Workload};
use ogee_common::checksum::PAGE;
use ogee_common::clock::unix_ms;
use ogee_common::limits::{CHUNK_BYTES, PAGE_BYTES, REQUEST_BYTES_MAX, SEGMENT_BYTES};
use ogee_proto::mds::{self as m, ProblemKind};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::sleep;

const STATUS_INTERVAL: Duration = Duration::from_millis(500);
/// Load alone must cause none of these.
const OUTAGES: [ProblemKind; 11] = [
    ProblemKind::ChunkserverSilent,
    ProblemKind::ClientSilent,
    ProblemKind::CopysetsStopped,
    ProblemKind::DiskFailed,
    ProblemKind::DiskFailing,
    ProblemKind::DiskFlapping,
    ProblemKind::DiskHung,
    ProblemKind::DiskLost,
    ProblemKind::IoWaits,
    ProblemKind::LinkBroken,
    ProblemKind::MdsNodeSilent,
];

/// What a guest does with its volume. The loads of one host share a process.
#[derive(Debug, Clone, Copy)]
pub(super) struct Load {
    pub(super) host: Host,
    pub(super) workload: Workload,
    pub(super) is_write: bool,
    /// Of one request.
    pub(super) bytes: u32,
    pub(super) depth: u32,
    /// Its requests go to so many copysets, from the first one on.
    pub(super) copysets: u32,
    /// After each request.
    pub(super) pause_ms: u64,
}

impl std::fmt::Display for Load {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let kind = if self.is_write { "write" } else { "read" };
        write!(f, "{kind} {}K x{}", self.bytes >> 10, self.depth)
    }
}

/// A request that has ended.
#[derive(Debug, Clone, Copy)]
pub(super) struct Completion {
    /// The index of its load, which is also that of its volume.
    pub(super) load: usize,
    pub(super) bytes: u64,
    pub(super) began_ms: u64,
    pub(super) ended_ms: u64,
}

#[derive(Debug)]
struct VolumeModel {
    /// The copyset of each chunk.
    layout: Vec<u32>,
    /// The number of the last write, by the page's offset.
    pages: BTreeMap<u64, u64>,
}

impl VolumeModel {
    /// The offset for each request in flight.
    fn offsets(&self, load: Load) -> Result<Vec<u64>> {
        let offset_of = |slot: u32| {
            let copyset = 1 + slot % load.copysets;
            let position = slot / load.copysets * load.bytes;
            let mut chunks = (0_u64..).zip(&self.layout).filter(|(_, id)| **id == copyset);
            let (chunk, _) = chunks.nth((position / CHUNK_BYTES) as usize).context("no chunk")?;
            Ok(chunk * u64::from(CHUNK_BYTES) + u64::from(position % CHUNK_BYTES))
        };
        (0..load.depth).map(offset_of).collect()
    }
}

/// What the driver and its clients share.
#[derive(Debug, Default)]
pub(super) struct BoardState {
    volumes: Vec<VolumeModel>,
    writes: u64,
    /// Guests begin no more requests.
    pub(super) stops: bool,
    pub(super) completions: Vec<Completion>,
    /// The outages that the status has reported.
    pub(super) outages: BTreeMap<ProblemKind, String>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Board(Arc<Mutex<BoardState>>);

impl Board {
    pub(super) fn lock(&self) -> MutexGuard<'_, BoardState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn path_of(volume: usize) -> String {
    format!("volume-{volume}")
}

fn pages_of(offset: u64, bytes: u32) -> impl Iterator<Item = u64> {
    (offset..offset + u64::from(bytes)).step_by(PAGE)
}

fn content(page: u64, write: u64) -> Vec<u8> {
    ((write << 32) | page).to_le_bytes().repeat(PAGE / 8)
}

/// A volume whose IO is compared with the model.
#[derive(Clone)]
struct CheckedVolume {
    board: Board,
    index: usize,
    disk: Volume,
}

impl CheckedVolume {
    async fn open(cluster: &Cluster, board: &Board, index: usize) -> Result<Self> {
        let mode = OpenMode::ReadWrite { steal: false };
        let disk = open_with_retries(cluster, &path_of(index), mode).await?.for_thread();
        Ok(Self { board: board.clone(), index, disk })
    }

    async fn write(&self, offset: u64, bytes: u32) -> Result<()> {
        let mut data = Vec::with_capacity(bytes as usize);
        {
            let board = &mut *self.board.lock();
            board.writes += 1;
            for page in pages_of(offset, bytes) {
                board.volumes[self.index].pages.insert(page, board.writes);
                data.extend_from_slice(&content(page, board.writes));
            }
        }
        self.disk.write(offset, data.into()).await.context("a write failed")
    }

    async fn read(&self, offset: u64, bytes: u32) -> Result<()> {
        let data = self.disk.read(offset, bytes).await.context("a read failed")?.to_vec();
        ensure!(data.len() == bytes as usize, "a read of {bytes} bytes gave {}", data.len());
        let board = self.board.lock();
        for (page, found) in pages_of(offset, bytes).zip(data.chunks(PAGE)) {
            let write = board.volumes[self.index].pages.get(&page);
            ensure!(
                found == write.map_or_else(|| vec![0; PAGE], |write| content(page, *write)),
                "volume {} lacks write {write:?} at {page}; the page begins with {:?}",
                self.index,
                &found[..8]
            );
        }
        Ok(())
    }

    async fn repeat(self, load: Load, offset: u64) -> Result<()> {
        while !self.board.lock().stops {
            let began_ms = unix_ms();
            if load.is_write {
                self.write(offset, load.bytes).await?;
            } else {
                self.read(offset, load.bytes).await?;
            }
            let bytes = load.bytes.into();
            let done = Completion { load: self.index, bytes, began_ms, ended_ms: unix_ms() };
            self.board.lock().completions.push(done);
            if load.pause_ms > 0 {
                sleep(Duration::from_millis(load.pause_ms)).await;
            }
        }
        Ok(())
    }
}

/// Makes the volumes that are missing, and writes what the loads will read.
pub(super) async fn prepare(cluster: Cluster, board: Board, loads: Vec<Load>) -> Result<()> {
    for (index, load) in loads.into_iter().enumerate() {
        if board.lock().volumes.len() == index {
            create(&cluster, &board, index).await?;
        }
        if load.is_write {
            continue;
        }
        let volume = CheckedVolume::open(&cluster, &board, index).await?;
        let offsets = board.lock().volumes[index].offsets(load)?;
        for offset in offsets {
            let is_written = |page| board.lock().volumes[index].pages.contains_key(&page);
            if !pages_of(offset, load.bytes).all(is_written) {
                volume.write(offset, load.bytes).await?;
            }
        }
        volume.disk.detach().await?;
    }
    Ok(())
}

async fn create(cluster: &Cluster, board: &Board, index: usize) -> Result<()> {
    let path = path_of(index);
    let request = m::CreateVolumeRequest { path, size_bytes: SEGMENT_BYTES, ..Default::default() };
    let layer = cluster.mds().create_volume(request).await?.layer;
    board.lock().volumes.push(VolumeModel { layout: vec![], pages: BTreeMap::new() });
    let volume = CheckedVolume::open(cluster, board, index).await?;
    // The first write places the segment.
    volume.write(0, PAGE_BYTES).await?;
    let request = m::GetLayoutRequest { layer, count: 1, ..Default::default() };
    let segment = cluster.mds().get_layout(request).await?.segments.pop();
    board.lock().volumes[index].layout = segment.context("no segment")?.copysets;
    Ok(volume.disk.detach().await?)
}

/// The whole main of a host with guests. It runs those of `loads` that are its own.
pub(super) async fn guests(
    cluster: Cluster,
    board: Board,
    host: Host,
    loads: Vec<Load>,
) -> Result<()> {
    let mut volumes = vec![];
    for index in (0..loads.len()).filter(|index| loads[*index].host == host) {
        let volume = CheckedVolume::open(&cluster, &board, index).await?;
        // The first request to a copyset writes a fence, which is no part of the load.
        let one_each = Load { depth: loads[index].copysets, ..loads[index] };
        let offsets = board.lock().volumes[index].offsets(one_each)?;
        for offset in offsets {
            volume.read(offset, PAGE_BYTES).await?;
        }
        volumes.push(volume);
    }
    let mut requests = JoinSet::new();
    for volume in &volumes {
        let load = loads[volume.index];
        for offset in board.lock().volumes[volume.index].offsets(load)? {
            requests.spawn(volume.clone().repeat(load, offset));
        }
    }
    while let Some(ended) = requests.join_next().await {
        ended??;
    }
    for volume in volumes {
        volume.disk.detach().await?;
    }
    Ok(())
}

/// Reads all that was ever written, and compares the replicas.
pub(super) async fn verify(cluster: Cluster, board: Board) -> Result<()> {
    let count = board.lock().volumes.len();
    for index in 0..count {
        let volume = CheckedVolume::open(&cluster, &board, index).await?;
        let round_down = |page: &u64| page - page % u64::from(REQUEST_BYTES_MAX);
        let offsets: BTreeSet<u64> =
            board.lock().volumes[index].pages.keys().map(round_down).collect();
        for offset in offsets {
            volume.read(offset, REQUEST_BYTES_MAX).await?;
        }
        volume.disk.detach().await?;
    }
    ogee_torture::replicas::compare(&cluster).await.map(drop)
}

/// The whole main of the observer.
pub(super) async fn observe(cluster: Cluster, board: Board) -> Result<()> {
    loop {
        let problems = cluster.mds().cluster_status().await?.problems;
        for problem in problems.into_iter().filter(|problem| OUTAGES.contains(&problem.kind())) {
            board.lock().outages.insert(problem.kind(), problem.text);
        }
        sleep(STATUS_INTERVAL).await;
    }
}
