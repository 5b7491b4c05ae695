//! The guest and the operator of a healing world.
//!
//! The guest writes at half of what a link carries, and checks every read against the model. It has
//! one worker for each row, so requests never overlap. Each command of the operator is a process of
//! its own, which ends when the MDS has accepted the command.

use super::model::{
    Change, Content, HOT_PAGES, Model, Page, ROW_PAGES, ROWS, SECTOR, VOLUME, VOLUME_BYTES, View,
};
use super::{LINK_BYTES_PER_SECOND, MDS, NO_HARM};
use crate::cluster::Host;
use crate::cluster::address;
use crate::operator::{connect, host_of, open_with_retries};
use anyhow::{Context, Result, ensure};
use ogee_client::{BlockDevice, Cluster, MdsClient, OpenMode, Volume};
use ogee_common::checksum::PAGE;
use ogee_common::clock;
use ogee_common::limits::PAGE_BYTES;
use ogee_proto::mds as m;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::RwLock;
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until, timeout};

const POLL: Duration = Duration::from_millis(100);
/// A worker waits no longer for a read, so that a bad page does not end the load.
const READ_TIMEOUT: Duration = Duration::from_millis(400);
const FINAL_READ_TIMEOUT: Duration = Duration::from_secs(3);
/// At the end, reads that fail are repeated for so long.
const READABLE_WITHIN: Duration = Duration::from_secs(8);
const LARGE_PAGES_MAX: u32 = 8;
/// A worker's pause for each page that it writes.
const PAGE_PAUSE: Duration =
    Duration::from_micros((2_000_000 * PAGE * ROWS.len() / LINK_BYTES_PER_SECOND) as u64);

/// A request of the script. The model already knows of a write.
#[derive(Debug, Clone, Copy)]
pub(super) enum Request {
    Read(Page),
    Write(Page, Change, Content),
}

/// A page that could not be read at the end.
#[derive(Debug)]
pub(super) struct Unreadable {
    pub(super) view: View,
    pub(super) page: Page,
    pub(super) why: String,
}

/// What the driver and its clients share.
#[derive(Debug)]
pub(super) struct BoardState {
    pub(super) model: Model,
    pub(super) has_large_writes: bool,
    pub(super) requests: [VecDeque<Request>; ROWS.len()],
    pub(super) snapshots_wanted: usize,
    pub(super) is_filled: bool,
    pub(super) stops: bool,
    /// Acknowledged writes.
    pub(super) writes: usize,
    pub(super) unreadable: Option<Unreadable>,
    /// The MDS found no survivor.
    pub(super) is_copyset_lost: bool,
    /// The last refusal or status that the operator saw.
    pub(super) said: String,
}

#[derive(Debug, Clone)]
pub(super) struct Board(Arc<Mutex<BoardState>>);

impl Board {
    pub(super) fn new(model: Model, has_large_writes: bool) -> Self {
        Self(Arc::new(Mutex::new(BoardState {
            model,
            has_large_writes,
            requests: Default::default(),
            snapshots_wanted: 0,
            is_filled: false,
            stops: false,
            writes: 0,
            unreadable: None,
            is_copyset_lost: false,
            said: String::new(),
        })))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, BoardState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Fails unless the model allows the pages that were read from `first` on.
    fn check(&self, view: usize, first: Page, bytes: &[u8]) -> Result<()> {
        let model = &self.lock().model;
        let view = &model.views[view];
        for (page, bytes) in first.run(ROW_PAGES).zip(bytes.chunks(PAGE)) {
            let found = Content::of(bytes);
            let allowed = model.allowed(view, page);
            ensure!(
                found.is_some_and(|found| allowed.contains(&found)),
                WrongBytes {
                    page,
                    what: format!("{} reads {found:?}, not {allowed:?}", view.name)
                }
            );
        }
        Ok(())
    }
}

/// The driver adds the page's story to this error.
#[derive(Debug)]
pub(super) struct WrongBytes {
    pub(super) page: Page,
    what: String,
}

impl std::fmt::Display for WrongBytes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{NO_HARM}: {:?} of {}", self.page, self.what)
    }
}

#[derive(Clone)]
struct Guest {
    board: Board,
    disk: Volume,
    /// A volume snapshot is taken between requests, so the model knows exactly what it holds.
    requests: Arc<RwLock<()>>,
}

/// The whole main of the guest.
pub(super) async fn guest(board: Board, seed: u64) -> Result<()> {
    let cluster = connect(vec![address(MDS)], "guest")?;
    let disk = open_with_retries(&cluster, VOLUME, OpenMode::ReadWrite { steal: true }).await?;
    let guest = Guest { board, disk, requests: Arc::default() };
    if !guest.board.lock().is_filled {
        // A whole row would be too large for the simulation's small log segments.
        for first in Page::all().step_by(ROW_PAGES as usize / 4) {
            guest.change(first, ROW_PAGES / 4, Change::Write).await?;
        }
        guest.board.lock().is_filled = true;
    }
    let mut tasks = JoinSet::new();
    for row in 0..ROWS.len() {
        tasks.spawn(guest.clone().work(row, StdRng::seed_from_u64(seed ^ row as u64)));
    }
    tasks.spawn(guest.clone().take_snapshots(cluster.clone()));
    while let Some(ended) = tasks.join_next().await {
        ended??;
    }
    guest.disk.detach().await.context("detach the guest's volume")
}

impl Guest {
    async fn work(self, row: usize, mut rng: StdRng) -> Result<()> {
        let large_share = if self.board.lock().has_large_writes { 0.3 } else { 0.0 };
        // The pace is even. After a long pause, the cleaner would find all damage in the row.
        let pause = PAGE_PAUSE.mul_f64(1.0 + large_share * f64::from(LARGE_PAGES_MAX) / 2.0);
        let mut next = clock::now();
        while !self.board.lock().stops {
            let running = self.requests.read().await;
            self.serve_script(row).await?;
            if rng.random_ratio(1, 12) {
                self.read(Page { row, number: rng.random_range(0..ROW_PAGES) }).await?;
            }
            // From two pages on, a write bypasses the log.
            let is_large = rng.random_bool(large_share);
            let count = if is_large { rng.random_range(2..=LARGE_PAGES_MAX) } else { 1 };
            let first = Page { row, number: rng.random_range(0..=HOT_PAGES - count) };
            if rng.random_ratio(1, 30) {
                self.change(first, count, Change::Discard).await?;
            } else {
                self.change(first, count, Change::Write).await?;
                next += pause;
            }
            drop(running);
            // A stall is not followed by a burst.
            next = next.max(clock::now() - POLL);
            sleep_until(next).await;
        }
        Ok(())
    }

    async fn serve_script(&self, row: usize) -> Result<()> {
        loop {
            let Some(request) = self.board.lock().requests[row].pop_front() else { return Ok(()) };
            match request {
                Request::Read(page) => self.read(page).await?,
                Request::Write(page, change, content) => {
                    self.send(page, change, &[content]).await?
                }
            }
        }
    }

    /// An error is allowed until the cluster has healed. Wrong bytes never are.
    async fn read(&self, page: Page) -> Result<()> {
        match timeout(READ_TIMEOUT, self.disk.read(page.offset(), PAGE_BYTES)).await {
            Ok(Ok(data)) => self.board.check(0, page, &data.to_vec()),
            _ => Ok(()),
        }
    }

    async fn change(&self, first: Page, count: u32, change: Change) -> Result<()> {
        let begin = |page| self.board.lock().model.begin(page, change);
        let contents: Vec<Content> = first.run(count).map(begin).collect();
        self.send(first, change, &contents).await
    }

    async fn send(&self, first: Page, change: Change, contents: &[Content]) -> Result<()> {
        let mut bytes = contents.iter().map(|content| content.bytes()).collect::<Vec<_>>().concat();
        if change == Change::WriteSector {
            bytes.truncate(SECTOR);
        }
        let sent = match change {
            Change::Discard => self.disk.discard(first.offset(), bytes.len() as u64).await,
            _ => self.disk.write(first.offset(), bytes.into()).await,
        };
        sent.with_context(|| format!("the guest got an error for {first:?}"))?;
        let mut board = self.board.lock();
        first.run(u32::try_from(contents.len())?).for_each(|page| board.model.acknowledge(page));
        board.writes += 1;
        Ok(())
    }

    async fn take_snapshots(self, cluster: Cluster) -> Result<()> {
        while !self.board.lock().stops {
            if self.board.lock().snapshots_wanted == 0 {
                sleep(POLL).await;
                continue;
            }
            self.board.lock().snapshots_wanted -= 1;
            let _paused = self.requests.write().await;
            let name = format!("at-{}", clock::unix_ms());
            let request = m::CreateSnapshotRequest { path: VOLUME.to_owned(), name };
            if let Ok(taken) = cluster.mds().create_snapshot(request).await
                && taken.ready
            {
                self.board.lock().model.add_snapshot(&taken.name, taken.seq);
            }
        }
        Ok(())
    }
}

/// The whole main of the client that reads everything at the end. It stops at the first page that
/// must be readable and is not.
pub(super) async fn reader(board: Board) -> Result<()> {
    let cluster = connect(vec![address(MDS)], "reader")?;
    let views = board.lock().model.views.clone();
    for (number, view) in views.into_iter().enumerate() {
        let disk = open_with_retries(&cluster, &view.name, OpenMode::ReadOnly).await?;
        let read = async |first: Page, count: u32| -> Result<Vec<u8>> {
            let read = timeout(FINAL_READ_TIMEOUT, disk.read(first.offset(), count * PAGE_BYTES));
            Ok(read.await.context("no answer")??.to_vec())
        };
        let pages: Vec<Page> = Page::all().collect();
        for run in pages.chunk_by(|a, b| a.row == b.row && view.may_fail(*a) == view.may_fail(*b)) {
            match read(run[0], u32::try_from(run.len())?).await {
                Ok(bytes) => board.check(number, run[0], &bytes)?,
                Err(_) if view.may_fail(run[0]) => {}
                Err(_) => {
                    let deadline = clock::now() + READABLE_WITHIN;
                    let mut rest = run;
                    while let [page, behind @ ..] = rest {
                        match read(*page, 1).await {
                            Ok(bytes) => {
                                board.check(number, *page, &bytes)?;
                                rest = behind;
                            }
                            Err(_) if clock::now() < deadline => sleep(10 * POLL).await,
                            Err(error) => {
                                let why = format!("{error:#}");
                                let found = Unreadable { view: view.clone(), page: *page, why };
                                board.lock().unreadable = Some(found);
                                return Ok(());
                            }
                        }
                    }
                }
            }
        }
    }
    Ok(())
}

#[derive(Debug, Clone)]
pub(super) enum Command {
    CreateVolume,
    DeleteSnapshot(String),
    Out(Host),
    DeclareLost(Vec<Host>),
    Scrub,
    Status,
}

/// The whole main of one command.
pub(super) async fn operator(board: Board, command: Command) -> Result<()> {
    let cluster = connect(vec![address(MDS)], "operator")?;
    while let Err(error) = attempt(cluster.mds(), &board, command.clone()).await {
        board.lock().said = format!("{error:#}");
        sleep(POLL).await;
    }
    Ok(())
}

async fn ids_of(mds: &MdsClient, hosts: &[Host]) -> Result<Vec<u32>> {
    let all = mds.list_chunkservers().await?.chunkservers;
    let id_of = |host| all.iter().find(|c| host_of(&c.addr) == Some(host)).map(|c| c.id);
    hosts.iter().map(|host| id_of(*host).context("an unknown chunkserver")).collect()
}

async fn attempt(mds: &MdsClient, board: &Board, command: Command) -> Result<()> {
    let path = VOLUME.to_owned();
    match command {
        Command::CreateVolume => {
            let size_bytes = VOLUME_BYTES;
            mds.create_volume(m::CreateVolumeRequest { path, size_bytes, ..Default::default() })
                .await?;
        }
        Command::DeleteSnapshot(name) => {
            mds.delete_snapshot(m::DeleteSnapshotRequest { path, name }).await?;
        }
        Command::Out(host) => {
            let chunkserver = ids_of(mds, &[host]).await?[0];
            mds.set_out(m::SetOutRequest { chunkserver, out: true }).await?;
        }
        Command::DeclareLost(hosts) => {
            let chunkservers = ids_of(mds, &hosts).await?;
            let request = m::DeclareLostRequest { chunkservers, ..Default::default() };
            let reply = mds.declare_lost(request).await?;
            board.lock().is_copyset_lost = !reply.lost.is_empty();
        }
        Command::Scrub => {
            mds.order_scrub(m::OrderScrubRequest::default()).await?;
        }
        Command::Status => {
            let problems = mds.cluster_status().await?.problems;
            let texts: Vec<String> = problems.into_iter().map(|problem| problem.text).collect();
            board.lock().said = format!("{texts:?}");
        }
    }
    Ok(())
}
