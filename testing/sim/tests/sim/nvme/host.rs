//! A host with its disks. Any error or harm is a violation, unless the host was dismissed.
//!
//! A repeated write may land twice before it completes. So no two writes in flight overlap, as
//! under a file system. Writes carry the epoch of their boot in the history: none may land after
//! a write of the next boot, or after the operator has checked a removal.

use super::areas::{AREA_SECTORS, Areas, HOST_SECTORS};
use super::{Board, HOSTS, POLL};
use crate::cluster::{Host, addr};
use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use ogee_common::rng;
use ogee_history::{Recorded, Target};
use ogee_test_initiator::{Disk, Harm, HostConfig, PathState, Portal};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::sleep;

/// A lane has one IO in flight. The last one only reads.
const LANES: usize = 3;
const LANE_SECTORS: u32 = HOST_SECTORS / 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Standing {
    Allowed,
    /// The operator takes the disk away. The host does not know, and continues trying.
    Dismissed,
    Disconnected,
}

/// What a host reports about its disk.
#[derive(Debug, Clone, Default)]
pub(super) struct DiskReport {
    /// Completed IOs, by lane.
    pub(super) ios: [u64; LANES],
    pub(super) paths: Vec<PathState>,
    pub(super) areas: u32,
}

/// One `nvme connect` with all paths. The host repeats it after a reboot.
#[derive(Debug, Clone)]
pub(super) struct Session {
    pub(super) host: Host,
    pub(super) config: HostConfig,
    pub(super) subsystem: String,
    pub(super) target: Target,
    pub(super) standing: Standing,
    pub(super) report: DiskReport,
}

impl Session {
    pub(super) fn is_writer(&self) -> bool {
        self.standing == Standing::Allowed && matches!(self.target, Target::Layer(_))
    }
}

/// The first sector that a host writes in an area.
pub(super) fn first_sector(host: Host, area: u32) -> u32 {
    area * AREA_SECTORS + u32::from(host - HOSTS[0]) * HOST_SECTORS
}

pub(super) async fn run(board: Arc<Board>, host: Host) -> Result<()> {
    let mut tasks = JoinSet::new();
    let mut seen = 0;
    loop {
        let new = board.lock().sessions[seen..].to_vec();
        for session in new {
            if session.host == host && session.standing == Standing::Allowed {
                let epoch = board.next_epoch();
                tasks.spawn(Workload { board: board.clone(), index: seen, session, epoch }.run());
            }
            seen += 1;
        }
        tasks.try_join_next().transpose()?.transpose()?;
        sleep(POLL).await;
    }
}

/// A session during one boot.
struct Workload {
    board: Arc<Board>,
    index: usize,
    session: Session,
    epoch: u64,
}

impl Workload {
    fn standing(&self) -> Standing {
        self.board.lock().sessions[self.index].standing
    }

    async fn run(self) -> Result<()> {
        let disconnected = async {
            while self.standing() != Standing::Disconnected {
                sleep(POLL).await;
            }
        };
        tokio::select! {
            biased;
            () = disconnected => Ok(()),
            ended = self.use_disk() => ended.with_context(|| format!("session {}", self.index)),
        }
    }

    async fn use_disk(&self) -> Result<()> {
        let Session { config, subsystem, .. } = &self.session;
        let portals = self.board.gateways.iter().map(|gateway| Portal::tcp(addr(*gateway)));
        let disk = Disk::connect(portals, config.clone(), subsystem, self.board.timeouts).await;
        if disk.is_err() && self.standing() != Standing::Allowed {
            return Ok(());
        }
        let disk = Areas(disk?);
        let lanes = try_join_all((0..LANES).map(|lane| self.lane(&disk, lane)));
        futures_util::try_join!(self.report(&disk), lanes).map(drop)
    }

    async fn report(&self, disk: &Areas<Disk>) -> Result<Infallible> {
        loop {
            for harm in disk.0.harms() {
                let may_lose_paths = self.standing() != Standing::Allowed;
                ensure!(may_lose_paths && matches!(harm, Harm::PathRemoved(_)), "harm: {harm:?}");
            }
            {
                let report = &mut self.board.lock().sessions[self.index].report;
                report.paths = disk.0.paths();
                report.areas = disk.count();
            }
            sleep(POLL).await;
        }
    }

    async fn lane(&self, disk: &Areas<Disk>, lane: usize) -> Result<Infallible> {
        let mut rng = StdRng::seed_from_u64(rng::nonzero_u64());
        let Session { host, target, .. } = self.session;
        let recorder = self.board.recorder.clone();
        let reader = Recorded { device: disk.clone(), recorder, target, epoch: 0 };
        let writer = Recorded { epoch: self.epoch, ..reader.clone() };
        let is_writer = self.session.is_writer() && lane < LANES - 1;
        loop {
            while self.board.lock().idle_lanes.contains(&lane) {
                sleep(POLL).await;
            }
            let area = self.board.lock().area.min(disk.count().saturating_sub(1));
            let may_write = is_writer && !self.board.lock().only_reading.contains(&host);
            let count = rng.random_range(1..=LANE_SECTORS);
            let own = first_sector(host, area) + u32::try_from(lane)? * LANE_SECTORS;
            let first = own + rng.random_range(0..=LANE_SECTORS - count);
            let done = match rng.random_range(0..10) {
                _ if !may_write => reader.read(area * AREA_SECTORS, AREA_SECTORS).await?,
                0 => writer.discard(first, count).await?,
                1 => writer.write_zeroes(first, count).await?,
                _ => writer.write(first, count).await?,
            };
            if self.standing() == Standing::Allowed {
                done.context("an IO has failed")?;
            }
            self.board.lock().sessions[self.index].report.ios[lane] += 1;
            sleep(Duration::from_millis(rng.random_range(0..300))).await;
        }
    }
}
