//! [`DiskMonitor`]: tells the MDS where this disk is, and why it does not serve (ADR 0042).
//!
//! A hung file system blocks the event loop and its heartbeats, and a failed one ends the process.
//! So the monitor runs from before the disk is opened until after it is closed, on three threads of
//! its own: one sends reports, one probes the disk, and one queries the drives' hardware.
//!
//! Invariants: the reporting thread never touches the disk, and nothing waits for the other two
//! threads. Waits are counted in ticks, not wall time, so that a process that was suspended does
//! not blame its disk. A simulation starts no threads.

use super::hardware;
use super::probe::{self, is_drive_error};
use crate::daemon::error::{DaemonError, DaemonErrorKind};
use crate::daemon::mds_channel::MdsChannel;
use crate::store::ChunkStore;
use ogee_common::limits::HEARTBEAT_DOWN_AFTER;
use ogee_common::{clock, sim};
use ogee_disk::{DataCounters, RunningIo};
use ogee_proto::mds::{DiskFault, DiskFaultKind, DiskReport, FileSystemUse};
use ogee_raft::Wal;
use parking_lot::Mutex;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Notify;

const TICK: Duration = Duration::from_millis(500);
/// The probe writes to the disk once in this many ticks. In the other ticks it only calls
/// `statvfs`.
const WRITE_PROBE_TICKS: u32 = 10;
/// The disk report is sent again after this time even if it is unchanged, because an MDS whose
/// metadata was recovered may have lost it.
const REPEAT_AFTER: Duration = Duration::from_secs(30);
const HARDWARE_INTERVAL: Duration = Duration::from_secs(60);
/// How long a failed process keeps trying to tell the MDS. It is long enough for an MDS election.
const FAILURE_REPORT_TIMEOUT: Duration = Duration::from_secs(4);
const STOP_REPORT_TIMEOUT: Duration = Duration::from_millis(300);

/// For how many ticks each kind of operation has been waiting.
#[derive(Debug, Clone, Copy, Default)]
struct Waits {
    /// Ticks for which the probe has waited. They count only while the log completes no flush
    /// either, so that a busy disk is not mistaken for a hung one.
    probe: u32,
    log: u32,
    read: u32,
    write: u32,
    event_loop: u32,
}

impl Waits {
    /// A description of how the disk hangs, or `None` if no wait has reached its limit in seconds.
    fn hang(self) -> Option<&'static str> {
        [
            // If the probe and the event loop are both stuck, use a short limit, so that the MDS
            // learns the cause before it notices the missing heartbeats.
            (self.probe.min(self.event_loop), 4, "its file system does not answer"),
            (self.probe.max(self.log), 10, "it completes no write"),
            (self.read, 15, "some reads do not end"),
            // Writes get a long limit, because a single flush may have gigabytes to write.
            (self.write, 60, "some writes do not end"),
            (self.event_loop, 15, "its process is stuck, most likely in a call to the disk"),
        ]
        .into_iter()
        .find_map(|(ticks, seconds, text)| ((TICK * ticks).as_secs() >= seconds).then_some(text))
    }
}

#[derive(Default)]
struct MonitorState {
    report: DiskReport,
    waits: Waits,
    /// The data directory's IO counters. They are set once the folder is known to belong to this
    /// chunkserver, and the probe does not write to the folder before then.
    counters: Option<Arc<DataCounters>>,
    stopped_replicas: usize,
    probe_round: u64,
    probe_error: Option<io::Error>,
    file_system: FileSystemUse,
    /// The process is ending, and the report is its last.
    has_ended: bool,
}

/// Watches the data directory's disk. Its threads end soon after it is dropped.
#[derive(Default)]
pub(crate) struct DiskMonitor {
    path: PathBuf,
    state: Mutex<MonitorState>,
    probes: RunningIo,
    changed: Arc<Notify>,
    delivered: Notify,
}

fn fault(kind: DiskFaultKind, text: impl Into<String>) -> DiskFault {
    DiskFault { kind: kind.into(), text: text.into() }
}

impl DiskMonitor {
    /// Starts monitoring the disk at `path`. `addr` is the chunkserver's listening address.
    pub(crate) fn start(path: &Path, addr: SocketAddr, mds: &MdsChannel) -> io::Result<Arc<Self>> {
        let monitor = Arc::new(Self { path: path.to_owned(), ..Self::default() });
        monitor.state.lock().report.addr = addr.to_string();
        if sim::running() {
            return Ok(monitor);
        }
        let thread = |name: &str| std::thread::Builder::new().name(name.to_owned());
        let [reporter, prober, asker] = [(); 3].map(|()| Arc::downgrade(&monitor));
        let mds = mds.with_own_connection();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        thread("disk-report").spawn(move || {
            runtime.block_on(async {
                tokio::select! {
                    _ = count_ticks(&reporter) => {}
                    _ = send_reports(&reporter, &mds) => {}
                }
            });
        })?;
        thread("disk-probe").spawn(move || run_probes(&prober))?;
        thread("disk-hardware").spawn(move || describe_hardware(&asker))?;
        Ok(monitor)
    }

    /// Tells the monitor which chunkserver owns the folder, which enables write probes. Call it
    /// after locking the folder and reading its superblock.
    pub(crate) fn opened(&self, chunkserver: u32, incarnation: u64, counters: Arc<DataCounters>) {
        let location = (!sim::running()).then(|| self.locate());
        let mut state = self.state.lock();
        state.report = DiskReport { chunkserver, incarnation, location, ..state.report.clone() };
        state.counters = Some(counters);
    }

    fn locate(&self) -> ogee_proto::mds::DiskLocation {
        hardware::locate(Path::new("/"), self.path.canonicalize().as_ref().unwrap_or(&self.path))
    }

    /// Must run on the event loop while the chunkserver serves. Returns when a probe has failed.
    pub(crate) async fn watch(
        &self,
        store: &ChunkStore,
        wal: &Wal,
        stopped_replicas: impl Fn() -> usize,
    ) -> io::Error {
        if sim::running() {
            return std::future::pending().await;
        }
        let mut flushes = 0;
        self.state.lock().report.has_served = true;
        self.changed.notify_one();
        loop {
            // Read these before taking our own lock, because they take locks that a hung thread may
            // hold.
            let has_flushed = std::mem::replace(&mut flushes, wal.stats().flushes) != flushes;
            let log_waits = wal.disk_wait() > TICK;
            let bad_pages = store.bad_sectors();
            let stopped_replicas = stopped_replicas();
            let is_hung = {
                let mut state = self.state.lock();
                state.report.bad_pages = bad_pages;
                state.stopped_replicas = stopped_replicas;
                state.waits.event_loop = 0;
                state.waits.log = if log_waits && !has_flushed { state.waits.log + 1 } else { 0 };
                if has_flushed {
                    state.waits.probe = 0;
                }
                if let Some(error) = state.probe_error.take() {
                    return error;
                }
                state.waits.hang().is_some()
            };
            // The disk hangs, so queue an empty log record. Raft leaders hand over when a log write
            // is stuck, which never happens to an idle log. The MDS cannot move the leaders either,
            // because a chunkserver follows the orders in a heartbeat reply only after it has
            // written the reply's metadata version to this disk.
            if is_hung && let Some(&group) = wal.groups().first() {
                wal.probe(group);
            }
            tokio::time::sleep(TICK).await;
        }
    }

    /// Triggers an immediate write probe if `round` has changed. The MDS changes it for
    /// `ok-to-stop`.
    pub(crate) fn follow_probe_round(&self, round: u64) {
        self.state.lock().probe_round = round;
    }

    /// For how long a probe has waited while the disk completed nothing.
    pub(crate) fn probe_wait(&self) -> Duration {
        TICK * self.state.lock().waits.probe
    }

    pub(crate) fn file_system(&self) -> FileSystemUse {
        self.state.lock().file_system
    }

    /// Starts sending the MDS the reason why this process is exiting. Only the first call has an
    /// effect. May block on the disk.
    pub(crate) fn end(&self, error: Option<&DaemonError>) {
        if sim::running() || self.state.lock().has_ended {
            return;
        }
        let cause = error.and_then(|error| probe::diagnose(&self.path, error));
        let mut state = self.state.lock();
        let is_stopped = error.is_none() && state.report.has_served;
        state.report.fault =
            cause.or_else(|| is_stopped.then(|| fault(DiskFaultKind::Stopped, "")));
        state.has_ended = true;
        self.changed.notify_one();
    }

    /// Like [`DiskMonitor::end`], and then waits briefly for the MDS to receive the report.
    pub(crate) async fn finish(&self, error: Option<&DaemonError>) {
        self.end(error);
        if self.state.lock().report.fault.is_some() {
            let is_news = error.is_some_and(|error| error.kind != DaemonErrorKind::DeclaredLost);
            let limit = if is_news { FAILURE_REPORT_TIMEOUT } else { STOP_REPORT_TIMEOUT };
            // Ignore a timeout, because the next start reports the fault again.
            let _ = tokio::time::timeout(limit, self.delivered.notified()).await;
        }
    }

    fn tick(&self, was_paused: bool) {
        let state = &mut *self.state.lock();
        if state.has_ended {
            return;
        }
        let waits = &mut state.waits;
        waits.probe = self.probes.tick().min(waits.probe + 1);
        waits.event_loop += u32::from(state.report.has_served);
        if let Some(counters) = &state.counters {
            waits.read = counters.running_reads.tick();
            waits.write = counters.running_writes.tick();
        }
        state.report.pauses += u64::from(was_paused);
        state.report.fault = match (waits.hang(), state.stopped_replicas) {
            (Some(how), _) => Some(fault(DiskFaultKind::Hung, how)),
            (None, 0) => None,
            (None, n) => Some(fault(DiskFaultKind::Other, format!("{n} replicas have stopped"))),
        };
        self.changed.notify_one();
    }
}

async fn count_ticks(monitor: &Weak<DiskMonitor>) -> Option<()> {
    loop {
        let began = clock::now();
        tokio::time::sleep(TICK).await;
        monitor.upgrade()?.tick(began.elapsed() >= HEARTBEAT_DOWN_AFTER);
    }
}

async fn send_reports(monitor: &Weak<DiskMonitor>, mds: &MdsChannel) -> Option<()> {
    let changed = monitor.upgrade()?.changed.clone();
    let mut sent = DiskReport::default();
    let mut sent_at = clock::now();
    loop {
        let _ = tokio::time::timeout(TICK, changed.notified()).await;
        let monitor = monitor.upgrade()?;
        let (report, is_last) = {
            let state = monitor.state.lock();
            (state.report.clone(), state.has_ended)
        };
        let is_due = is_last || report != sent || sent_at.elapsed() >= REPEAT_AFTER;
        if !is_due || (report.fault.is_none() && (is_last || !report.has_served)) {
            continue;
        }
        let reply = mds.call(&report, |mut mds, r| async move { mds.report_disk(r).await }).await;
        // If a report got no reply, it may still have arrived. So forget what was sent, and send
        // the next report even if it equals an earlier one.
        let is_taken = reply.is_ok_and(|reply| !reply.repeat);
        sent = if is_taken { report } else { DiskReport::default() };
        sent_at = clock::now();
        if is_taken && is_last {
            monitor.delivered.notify_one();
            return None;
        }
    }
}

/// Returns the monitor, or `None` if it was dropped or the process is exiting.
fn if_running(monitor: &Weak<DiskMonitor>) -> Option<Arc<DiskMonitor>> {
    monitor.upgrade().filter(|monitor| !monitor.state.lock().has_ended)
}

fn run_probes(monitor: &Weak<DiskMonitor>) -> Option<()> {
    let mut round = 0;
    for tick in (0..WRITE_PROBE_TICKS).cycle() {
        std::thread::sleep(TICK);
        let monitor = if_running(monitor)?;
        let writes = {
            let state = monitor.state.lock();
            let is_asked = std::mem::replace(&mut round, state.probe_round) != round;
            state.counters.is_some() && (tick == 0 || is_asked)
        };
        let _running = monitor.probes.begin();
        if !writes {
            // Only whether the call returns matters, not its result.
            let _ = rustix::fs::statvfs(&monitor.path);
            continue;
        }
        let error = probe::write(&monitor.path).err().filter(is_drive_error);
        let file_system = probe::measure(&monitor.path).unwrap_or_default();
        let mut state = monitor.state.lock();
        state.probe_error = error;
        state.file_system = file_system;
    }
    None
}

fn describe_hardware(monitor: &Weak<DiskMonitor>) -> Option<()> {
    loop {
        std::thread::sleep(TICK);
        let monitor = if_running(monitor)?;
        let Some(known) = monitor.state.lock().report.location.clone() else { continue };
        let mut location = monitor.locate();
        // Keep the known location if the new one differs: after an unmount the path leads to
        // another disk, and sysfs drops a dead drive.
        if location.device == known.device && location.drives.len() >= known.drives.len() {
            location.drives.iter_mut().for_each(hardware::ask_smartctl);
            monitor.state.lock().report.location = Some(location);
        }
        drop(monitor);
        std::thread::sleep(HARDWARE_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;
    use ogee_disk::{DataDir, MemStore};
    use ogee_raft::WalOptions;

    /// The fault after so many seconds. `each_tick` plays the event loop.
    fn after(monitor: &DiskMonitor, seconds: u32, each_tick: fn(&mut Waits)) -> Option<String> {
        for _ in 0..2 * seconds {
            each_tick(&mut monitor.state.lock().waits);
            monitor.tick(false);
        }
        monitor.state.lock().report.fault.clone().map(|fault| fault.text)
    }

    #[test]
    fn a_hang_of_any_part_is_named_and_a_busy_disk_is_not_hung() {
        let idle = |waits: &mut Waits| waits.event_loop = 0;
        let busy = |waits: &mut Waits| *waits = Waits::default();
        let monitor = &DiskMonitor::default();
        let counters = Arc::<DataCounters>::default();
        monitor.state.lock().counters = Some(counters.clone());
        assert_eq!(after(monitor, 600, |_| {}), None, "a long start");
        monitor.state.lock().report.has_served = true;

        let probe = monitor.probes.begin();
        assert_eq!(after(monitor, 600, busy), None);
        assert_eq!(after(monitor, 4, |_| {}).unwrap(), "its file system does not answer");
        assert_eq!(after(monitor, 10, idle).unwrap(), "it completes no write");
        drop(probe);
        assert_eq!(after(monitor, 1, idle), None);

        let _read = counters.running_reads.begin();
        assert_eq!(after(monitor, 14, busy), None);
        assert_eq!(after(monitor, 2, busy).unwrap(), "some reads do not end");
    }

    #[tokio::test]
    async fn an_idle_log_gets_a_record_to_wait_for_only_while_the_disk_hangs() {
        let folder = tempfile::tempdir().expect("a folder");
        let dir = DataDir::open(folder.path()).expect("open");
        let wal = Wal::open(&dir, "wal", WalOptions::default()).await.expect("a log");
        wal.open_group(1).expect("a group");
        let meta = Arc::new(MemStore::new());
        let store = ChunkStore::open(dir, meta, Default::default(), &[].into()).expect("a store");
        let monitor = DiskMonitor::default();
        let look_once = || assert!(monitor.watch(&store, &wal, || 0).now_or_never().is_none());

        look_once();
        assert_eq!(wal.disk_wait(), Duration::ZERO);
        monitor.state.lock().waits.probe = 20;
        look_once();
        assert_ne!(wal.disk_wait(), Duration::ZERO);
    }
}
