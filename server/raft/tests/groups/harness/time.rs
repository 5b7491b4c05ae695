//! Virtual time for several processes on the test's thread.
//!
//! Each process has a runtime with a paused clock. A step lets them run in turn for a millisecond.
//! A paused clock stands still while the blocking pool works, so disks take no time. A message
//! takes at most one step. A busy machine therefore makes a test slower, but changes no timing.

use ogee_common::clock::{self, Instant};
use ogee_test_support::wait::WATCHDOG;
use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};

pub const STEP: Duration = Duration::from_millis(1);
/// The round trips of an election and a commit: connect, pre-vote, vote, two probes of the log, the
/// blank entry and the command.
pub const ELECTION_MESSAGES: Duration = Duration::from_millis(7 * 2);

thread_local! {
    static NOW: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    static PROCESSES: RefCell<Vec<Weak<VirtualProcess>>> = const { RefCell::new(vec![]) };
}

#[derive(Debug, Clone, Copy)]
pub struct VirtualInstant(Duration);

impl VirtualInstant {
    pub fn elapsed(self) -> Duration {
        NOW.get() - self.0
    }
}

pub fn now() -> VirtualInstant {
    VirtualInstant(NOW.get())
}

/// Dropping it ends all its tasks at once, like a crash.
pub struct VirtualProcess {
    pub runtime: Runtime,
    number: u32,
    /// Its start, on its own clock and on the test's.
    epoch: Instant,
    started: VirtualInstant,
    is_hung: Cell<bool>,
}

/// The process hangs until this is dropped.
pub struct Hang(Rc<VirtualProcess>);

impl VirtualProcess {
    pub fn start(number: u32) -> Rc<Self> {
        wait_for_phase(number);
        let runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .expect("runtime");
        let epoch = runtime.block_on(async { clock::now() });
        let process =
            Rc::new(Self { runtime, number, epoch, started: now(), is_hung: Cell::new(false) });
        PROCESSES.with_borrow_mut(|all| all.push(Rc::downgrade(&process)));
        process
    }

    /// Runs `future` in this process, and lets time pass until it is done: at least one step.
    pub fn run<T: Send + 'static>(&self, future: impl Future<Output = T> + Send + 'static) -> T {
        let task = self.runtime.spawn(future);
        wait("a task to finish", || task.is_finished());
        self.runtime.block_on(task).expect("the task does not panic")
    }

    pub fn hang(self: &Rc<Self>) -> Hang {
        self.is_hung.set(true);
        Hang(self.clone())
    }

    fn local_time(&self) -> Instant {
        self.epoch + self.started.elapsed()
    }
}

impl Drop for Hang {
    fn drop(&mut self) {
        wait_for_phase(self.0.number);
        let goal = self.0.local_time();
        self.0.runtime.block_on(async { tokio::time::advance(goal - clock::now()).await });
        self.0.is_hung.set(false);
    }
}

/// Spreads the ticks of up to four processes evenly. Two candidates in the same millisecond would
/// split the vote, and an election would have no upper bound. The simulation covers split votes.
fn wait_for_phase(process: u32) {
    let tick = ogee_raft::RaftTuning::default().tick.as_millis();
    wait("a phase of the tick", || {
        NOW.get().as_millis() % tick == u128::from(process) * (tick / 4)
    });
}

fn step() {
    NOW.set(NOW.get() + STEP);
    let all: Vec<_> = PROCESSES.with_borrow(|all| all.iter().filter_map(Weak::upgrade).collect());
    for process in all.iter().filter(|process| !process.is_hung.get()) {
        process.runtime.block_on(async { tokio::time::sleep_until(process.local_time()).await });
    }
}

/// Lets time pass until `done`.
#[track_caller]
pub fn wait(what: &str, mut done: impl FnMut() -> bool) {
    let start = now();
    while !done() {
        assert!(start.elapsed() < WATCHDOG, "waited {WATCHDOG:?} of virtual time for {what}");
        step();
    }
}

pub fn advance(time: Duration) {
    let start = now();
    wait("time to pass", || start.elapsed() >= time);
}
