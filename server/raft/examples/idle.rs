//! Measures the cost of idle groups of three replicas. Each of three processes has its own thread
//! and runtime.
//!
//! `cargo run --release --example idle -- DIR [SECONDS] [GROUPS]...`. Prints total frames per
//! second, and each thread's CPU use and wake-ups (voluntary context switches) per second.

mod support;

use ogee_proto::data::Frame;
use ogee_proto::link::{Handler, Responder};
use ogee_raft::{PeerConnection, RaftGroup, WalOptions};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;
use support::{Book, initialize, runtime, start};
use tokio::sync::oneshot;

/// Frames that all processes have received.
static FRAMES: AtomicU64 = AtomicU64::new(0);

/// Counts incoming frames.
struct Counted(PeerConnection);

impl Handler for Counted {
    fn handle(&self, frame: Frame, responder: Responder) {
        FRAMES.fetch_add(1, Ordering::Relaxed);
        self.0.handle(frame, responder);
    }

    fn closed(&self) {
        self.0.closed();
    }
}

/// A thread that stands in for a process.
struct Process {
    groups: Vec<RaftGroup>,
    handle: tokio::runtime::Handle,
    /// The thread in /proc.
    place: PathBuf,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl Process {
    fn start(process: u32, dir: PathBuf, groups: u64, book: Arc<Book>) -> Self {
        let (ready_tx, ready) = mpsc::sync_channel(1);
        let (stop, stopped) = oneshot::channel::<()>();
        let thread = std::thread::spawn(move || {
            let runtime = runtime();
            let handle = runtime.handle().clone();
            let place =
                Path::new("/proc").join(std::fs::read_link("/proc/thread-self").expect("procfs"));
            runtime.block_on(async move {
                let options = WalOptions { segment_bytes: 8 << 20, ..WalOptions::default() };
                let (_, opened) = start(process, &dir, groups, options, book, Counted).await;
                ready_tx.send((opened, handle, place)).expect("the benchmark waits");
                // An error means that the benchmark has ended.
                let _ = stopped.await;
            });
            runtime.shutdown_timeout(Duration::from_secs(5));
        });
        let (groups, handle, place) = ready.recv().expect("the process starts");
        Self { groups, handle, place, stop: Some(stop), thread: Some(thread) }
    }

    fn initialize(&self) {
        let groups = self.groups.clone();
        let done = self.handle.spawn(async move {
            for group in &groups {
                initialize(group).await;
            }
        });
        self.handle.block_on(done).expect("initialized");
    }

    fn leads(&self) -> usize {
        self.groups.iter().filter(|g| g.is_leader()).count()
    }

    /// CPU seconds and number of wake-ups.
    fn spent(&self) -> (f64, f64) {
        let stat = std::fs::read_to_string(self.place.join("schedstat")).expect("procfs");
        let nanos: f64 =
            stat.split_whitespace().next().expect("three numbers").parse().expect("a number");
        let status = std::fs::read_to_string(self.place.join("status")).expect("procfs");
        let woken = status
            .lines()
            .find_map(|l| l.strip_prefix("voluntary_ctxt_switches:"))
            .expect("a line");
        (nanos / 1e9, woken.trim().parse().expect("a number"))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            thread.join().expect("the process does not panic");
        }
    }
}

fn measure(dir: &Path, groups: u64, span: Duration) {
    let book = Arc::new(Book::default());
    let processes: Vec<_> =
        (1..=3).map(|p| Process::start(p, dir.to_owned(), groups, book.clone())).collect();
    processes.iter().for_each(Process::initialize);
    while processes.iter().map(Process::leads).sum::<usize>() as u64 != groups {
        std::thread::sleep(Duration::from_millis(100));
    }
    // Let the groups settle after the elections.
    std::thread::sleep(Duration::from_secs(5));
    let before: Vec<_> = processes.iter().map(Process::spent).collect();
    let frames = FRAMES.load(Ordering::Relaxed);
    std::thread::sleep(span);
    let frames = FRAMES.load(Ordering::Relaxed) - frames;
    let seconds = span.as_secs_f64();
    println!("{groups} groups: {:.0} frames/s in all", frames as f64 / seconds);
    for (process, (cpu, woken)) in processes.iter().zip(before) {
        let (cpu_after, woken_after) = process.spent();
        println!(
            "    leads {:4}: {:5.2} % of a core, woken {:.0}/s",
            process.leads(),
            (cpu_after - cpu) / seconds * 100.0,
            (woken_after - woken) / seconds
        );
    }
}

fn main() {
    let mut args = std::env::args().skip(1);
    let dir = PathBuf::from(args.next().expect("a directory"));
    let span = Duration::from_secs(args.next().map_or(10, |s| s.parse().expect("seconds")));
    let mut sizes: Vec<u64> = args.map(|s| s.parse().expect("a number of groups")).collect();
    if sizes.is_empty() {
        sizes = vec![32, 300, 1000];
    }
    for groups in sizes {
        let place = dir.join(format!("groups-{groups}"));
        std::fs::create_dir_all(&place).expect("create directory");
        measure(&place, groups, span);
    }
}
