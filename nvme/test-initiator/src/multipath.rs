//! Several paths as one disk, as Linux runs them with `ctrl_loss_tmo=-1`.
//!
//! It has the habits of Linux that a target must be ready for:
//!
//! - It repeats a command on another path at once, without an Abort.
//! - After a reconnect it sends queued IO before it looks at the namespace.
//! - It cuts a Write Zeroes short, unless the target announces a limit.
//! - A refusal with "do not retry" removes a path permanently.
//! - The last path that it scans sets the size.
//! - It goes back to a path that says "optimized", however often that has failed.
//! - It never polls the ANA log, and tries no other path after an ordinary error.

use crate::{AnaState, Command, Controller, Error, Event, HostConfig, Namespace, Portal, Result};
use crate::{Status, narrow, require, within};
use bytes::Bytes;
use ogee_client::{BlockDevice, DeviceInfo, IoError, IoErrorKind, IoFuture, ReadData, ReadPiece};
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::task::JoinSet;

/// Linux sends a command so often if it fails with an ordinary error.
const TRIES: u32 = 6;
/// The size of a command if the target announces no limit.
const COMMAND_BYTES_MAX: u64 = 1 << 30;

/// How long a [`Disk`] waits. See also [`HostConfig::keep_alive`].
#[derive(Debug, Clone, Copy)]
pub struct Timeouts {
    /// Before each reconnect. The default is 0.1 s; Linux waits 10 s.
    pub reconnect_delay: Duration,
    /// For an IO, before it resets the controller. The default is that of Linux, 30 s.
    pub io: Duration,
    /// For a connect or an admin command. The default is that of Linux, 60 s.
    pub admin: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self {
            reconnect_delay: Duration::from_millis(100),
            io: Duration::from_secs(30),
            admin: Duration::from_secs(60),
        }
    }
}

/// The state of a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PathState {
    /// It has no controller.
    Connecting,
    /// It takes IO.
    Optimized,
    /// It is connected, and takes no IO.
    Inaccessible,
    /// The host has given it up permanently.
    Removed,
}

/// Damage to a host, other than a failed IO.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Harm {
    /// A path reported a size below one that the host had seen before it asked.
    Shrunk {
        /// The earlier size, in bytes.
        from: u64,
        /// The later one.
        to: u64,
    },
    /// This refusal has removed a path permanently.
    PathRemoved(Error),
    /// A path led to a namespace with another UUID.
    OtherNamespace,
    /// The target broke the protocol in this way.
    Protocol(&'static str),
}

/// A path while it has a controller.
#[derive(Debug)]
struct LivePath {
    controller: Controller,
    slots: Semaphore,
    ana_is_stale: Notify,
}

#[derive(Debug, Clone)]
struct Path {
    state: PathState,
    live: Option<Arc<LivePath>>,
    /// Whether any of its controllers has shown the namespace.
    is_scanned: bool,
}

#[derive(Debug, Default)]
struct State {
    paths: Vec<Path>,
    namespace: Option<Namespace>,
    largest_size: u64,
    transfer_bytes_max: u64,
    zeroes_bytes_max: u64,
    harms: Vec<Harm>,
}

#[derive(Debug)]
struct Subsystem {
    nqn: String,
    host: HostConfig,
    timeouts: Timeouts,
    state: watch::Sender<State>,
    size: watch::Sender<u64>,
    /// The search for a usable path begins here.
    next_path: AtomicUsize,
    next_queue: AtomicUsize,
}

/// The block device of a host. IO waits while no path takes it, and fails once all are removed.
///
/// Dropping the last clone closes all connections. Unlike on other devices, a write whose future
/// is dropped may land after later ones: a kernel never forgets a command.
#[derive(Debug, Clone)]
pub struct Disk {
    subsystem: Arc<Subsystem>,
    _paths: Arc<JoinSet<()>>,
}

impl Subsystem {
    /// Keeps a path connected until it is removed.
    async fn keep_path(self: Arc<Self>, index: usize, portal: Portal) {
        loop {
            let Err(cause) = self.run_controller(index, &portal).await;
            tracing::info!(host = self.host.nqn, path = index, %cause, "a path is down");
            let is_final =
                matches!(cause, Error::Refused { do_not_retry: true, .. } | Error::Authentication);
            self.state.send_modify(|state| {
                let path = &mut state.paths[index];
                path.state = if is_final { PathState::Removed } else { PathState::Connecting };
                path.live.take().inspect(|live| live.controller.close(Error::Closed));
                state.harms.extend(match cause {
                    Error::Protocol(how) => Some(Harm::Protocol(how)),
                    _ => is_final.then_some(Harm::PathRemoved(cause)),
                });
            });
            if is_final {
                return;
            }
            tokio::time::sleep(self.timeouts.reconnect_delay).await;
        }
    }

    async fn run_controller(&self, index: usize, portal: &Portal) -> Result<Infallible> {
        let connecting = Controller::connect(portal, &self.host, &self.nqn);
        let controller = within(self.timeouts.admin, connecting).await?;
        let has_its_id = |path: &Path| {
            path.live.as_ref().is_some_and(|it| it.controller.id() == controller.id())
        };
        require(!self.state.borrow().paths.iter().any(has_its_id), "a controller id in use")?;
        let slots = Semaphore::new(controller.depth.into());
        let live = Arc::new(LivePath { controller, slots, ana_is_stale: Notify::new() });
        self.state.send_modify(|state| state.paths[index].live = Some(live.clone()));
        self.set_ana_state(&live, live.controller.first_ana_state);
        let needs_scan = Notify::new();
        tokio::select! {
            biased;
            ended = Self::take_events(&live, &needs_scan) => ended,
            ended = self.follow_ana_state(&live) => ended,
            ended = self.follow_namespace(index, &live.controller, &needs_scan) => ended,
        }
    }

    async fn take_events(live: &LivePath, needs_scan: &Notify) -> Result<Infallible> {
        loop {
            match live.controller.next_event().await? {
                Event::AnaChanged => live.ana_is_stale.notify_one(),
                Event::NamespaceChanged => needs_scan.notify_one(),
                _ => return Err(Error::Protocol("an event that was not enabled")),
            }
        }
    }

    async fn follow_ana_state(&self, live: &Arc<LivePath>) -> Result<Infallible> {
        loop {
            live.ana_is_stale.notified().await;
            let ana_state = within(self.timeouts.admin, live.controller.ana_state()).await?;
            self.set_ana_state(live, ana_state);
        }
    }

    /// Does nothing if the path has another controller by now.
    fn set_ana_state(&self, live: &Arc<LivePath>, ana_state: AnaState) {
        self.state.send_modify(|state| {
            for (index, path) in state.paths.iter_mut().enumerate() {
                if path.live.as_ref().is_some_and(|own| Arc::ptr_eq(own, live)) {
                    tracing::info!(host = self.host.nqn, path = index, ?ana_state);
                    path.state = match ana_state {
                        AnaState::Optimized => PathState::Optimized,
                        _ => PathState::Inaccessible,
                    };
                }
            }
        });
    }

    async fn follow_namespace(
        &self,
        index: usize,
        controller: &Controller,
        needs_scan: &Notify,
    ) -> Result<Infallible> {
        loop {
            match within(self.timeouts.admin, self.scan(index, controller)).await {
                // Linux keeps what it knew, and does not scan again by itself.
                Err(Error::Refused { do_not_retry: false, .. }) => {}
                scanned => scanned?,
            }
            needs_scan.notified().await;
            within(self.timeouts.admin, controller.changed_namespaces()).await?;
        }
    }

    async fn scan(&self, index: usize, controller: &Controller) -> Result<()> {
        let limits = controller.admin().call(Command::identify(6, 0)).await?.data;
        let limit = |shift: u8| (shift != 0).then(|| 4096_u64 << shift);
        let size_before = self.state.borrow().largest_size;
        let found = controller.namespace().await?;
        self.state.send_modify(|state| {
            if state.namespace.is_some_and(|known| known.uuid != found.uuid) {
                state.harms.push(Harm::OtherNamespace);
            } else if found.size_bytes < size_before {
                state.harms.push(Harm::Shrunk { from: size_before, to: found.size_bytes });
            }
            state.namespace = Some(found);
            state.largest_size = state.largest_size.max(found.size_bytes);
            // MDTS and WZSL.
            state.transfer_bytes_max =
                limit(controller.identity()[77]).unwrap_or(COMMAND_BYTES_MAX);
            state.zeroes_bytes_max = limit(limits[1]).unwrap_or(state.transfer_bytes_max);
            state.paths[index].is_scanned = true;
        });
        self.size.send_if_modified(|size| std::mem::replace(size, found.size_bytes) != *size);
        Ok(())
    }

    /// A path that takes IO, or the error of a disk without paths. `None` means to wait.
    fn choose_path(&self, state: &State) -> Option<Result<Arc<LivePath>>> {
        if state.paths.iter().all(|path| path.state == PathState::Removed) {
            return match state.harms.last() {
                Some(Harm::PathRemoved(cause)) => Some(Err(*cause)),
                _ => Some(Err(Error::Closed)),
            };
        }
        let is_usable = |path: &Path| path.state == PathState::Optimized && path.is_scanned;
        let next = self.next_path.load(Ordering::Relaxed);
        let mut order = (next..state.paths.len()).chain(0..next);
        let index = order.find(|index| is_usable(&state.paths[*index]))?;
        if self.host.is_round_robin {
            self.next_path.store(index + 1, Ordering::Relaxed);
        }
        state.paths[index].live.clone().map(Ok)
    }

    async fn usable_path(&self) -> Result<Arc<LivePath>> {
        let mut state = self.state.subscribe();
        loop {
            if let Some(chosen) = self.choose_path(&state.borrow_and_update()) {
                return chosen;
            }
            state.changed().await.map_err(|_| Error::Closed)?;
        }
    }

    async fn execute(&self, command: Command) -> Result<Bytes> {
        let mut failures = 0;
        loop {
            let live = self.usable_path().await?;
            let _slot = live.slots.acquire().await;
            let queue = live.controller.io(self.next_queue.fetch_add(1, Ordering::Relaxed));
            match within(self.timeouts.io, queue.submit(command.clone())).await {
                Ok(answer) if answer.status == Status::SUCCESS => return Ok(answer.data),
                Ok(answer) if answer.status.is_path_error() && !answer.do_not_retry => {
                    // After another path error, Linux may choose the same path again.
                    if answer.status.is_ana_error() {
                        self.set_ana_state(&live, AnaState::Inaccessible);
                        live.ana_is_stale.notify_one();
                    }
                }
                Ok(answer) => {
                    failures += 1;
                    if answer.do_not_retry || failures == TRIES {
                        answer.success()?;
                    }
                }
                Err(cause) => {
                    live.controller.close(cause);
                    self.set_ana_state(&live, AnaState::Inaccessible);
                }
            }
        }
    }
}

impl Disk {
    /// Keeps a path through each portal connected, and waits until one of them takes IO.
    ///
    /// # Errors
    /// The last refusal, if every portal refuses permanently.
    pub async fn connect(
        portals: impl IntoIterator<Item = Portal>,
        host: HostConfig,
        subsystem: &str,
        timeouts: Timeouts,
    ) -> Result<Self> {
        let portals: Vec<Portal> = portals.into_iter().collect();
        let path = Path { state: PathState::Connecting, live: None, is_scanned: false };
        let state = State { paths: vec![path; portals.len()], ..State::default() };
        let subsystem = Arc::new(Subsystem {
            nqn: subsystem.to_owned(),
            host,
            timeouts,
            state: watch::Sender::new(state),
            size: watch::Sender::new(0),
            next_path: AtomicUsize::new(0),
            next_queue: AtomicUsize::new(0),
        });
        let keep = |(index, portal)| subsystem.clone().keep_path(index, portal);
        let paths = portals.into_iter().enumerate().map(keep).collect();
        subsystem.usable_path().await?;
        Ok(Self { subsystem, _paths: Arc::new(paths) })
    }

    /// The paths, in the order of their portals.
    pub fn paths(&self) -> Vec<PathState> {
        self.subsystem.state.borrow().paths.iter().map(|path| path.state).collect()
    }

    /// All harm that the targets have done so far.
    pub fn harms(&self) -> Vec<Harm> {
        self.subsystem.state.borrow().harms.clone()
    }

    /// Closes the controller of a path as after a timeout. The path then reconnects.
    pub fn reset_path(&self, index: usize) {
        if let Some(live) = &self.subsystem.state.borrow().paths[index].live {
            live.controller.close(Error::TimedOut);
        }
    }

    fn namespace(&self) -> Namespace {
        self.subsystem.state.borrow().namespace.expect("a path was scanned")
    }

    /// Splits a request into commands, and runs one after the other.
    async fn run(&self, request: &Request, offset: u64, len: u64) -> Result<ReadData> {
        let block_bytes = self.namespace().block_bytes;
        let bytes_max = match request {
            Request::Read | Request::Write(_) => self.subsystem.state.borrow().transfer_bytes_max,
            Request::Zeroes | Request::Discard => self.subsystem.state.borrow().zeroes_bytes_max,
        };
        assert_eq!((offset | len) % u64::from(block_bytes), 0, "IO is in whole blocks");
        let mut read = ReadData::default();
        for from in (0..len).step_by(narrow(bytes_max)) {
            let to = len.min(from + bytes_max);
            let lba = (offset + from) / u64::from(block_bytes);
            let blocks = narrow((to - from) / u64::from(block_bytes));
            let command = match request {
                Request::Read => Command::read(lba, blocks, block_bytes),
                Request::Write(data) => {
                    let part: std::ops::Range<usize> = narrow(from)..narrow(to);
                    Command::write(lba, data.slice(part), block_bytes)
                }
                Request::Zeroes => Command::write_zeroes(lba, blocks),
                Request::Discard => Command::discard(&[(lba, blocks)]),
            };
            read.pieces.push(ReadPiece::Data(self.subsystem.execute(command).await?));
        }
        Ok(read)
    }

    fn io(&self, request: Request, offset: u64, len: u64) -> IoFuture<'_, ReadData> {
        Box::pin(async move {
            self.run(&request, offset, len).await.map_err(|error| IoError {
                kind: kind_of(error),
                verb: request.verb(),
                offset,
                len,
                source: Some(Box::new(error)),
            })
        })
    }

    fn change(&self, request: Request, offset: u64, len: u64) -> IoFuture<'_, ()> {
        Box::pin(async move { self.io(request, offset, len).await.map(drop) })
    }
}

enum Request {
    Read,
    Write(Bytes),
    Zeroes,
    Discard,
}

impl Request {
    fn verb(&self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write(_) => "write",
            Self::Zeroes => "write zeroes",
            Self::Discard => "discard",
        }
    }
}

fn kind_of(error: Error) -> IoErrorKind {
    match error {
        Error::Refused { status: Status::LBA_OUT_OF_RANGE, .. } => IoErrorKind::InvalidInput,
        Error::Refused { status: Status::WRITE_PROTECTED, .. } => IoErrorKind::ReadOnly,
        Error::Refused { status: Status::CAPACITY_EXCEEDED, .. } => IoErrorKind::NoSpace,
        _ => IoErrorKind::Closed,
    }
}

impl BlockDevice for Disk {
    fn info(&self) -> DeviceInfo {
        let Namespace { size_bytes, block_bytes, read_only, .. } = self.namespace();
        DeviceInfo { size_bytes, read_only, sector_bytes: block_bytes, serial: String::new() }
    }

    fn for_thread(&self) -> Self {
        self.clone()
    }

    fn read(&self, offset: u64, len: u32) -> IoFuture<'_, ReadData> {
        self.io(Request::Read, offset, len.into())
    }

    fn write(&self, offset: u64, data: Bytes) -> IoFuture<'_, ()> {
        let len = data.len() as u64;
        self.change(Request::Write(data), offset, len)
    }

    /// Linux sends no Flush to a target without a volatile write cache.
    fn flush(&self) -> IoFuture<'_, ()> {
        Box::pin(async { Ok(()) })
    }

    fn discard(&self, offset: u64, len: u64) -> IoFuture<'_, ()> {
        self.change(Request::Discard, offset, len)
    }

    fn write_zeroes(&self, offset: u64, len: u64) -> IoFuture<'_, ()> {
        self.change(Request::Zeroes, offset, len)
    }

    fn resized(&self) -> watch::Receiver<u64> {
        self.subsystem.size.subscribe()
    }
}
