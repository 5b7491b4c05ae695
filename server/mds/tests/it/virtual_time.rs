//! Runs a test and its processes on virtual time and an in-memory network, all on one thread.
//!
//! Each process has its own tokio runtime, so that a kill drops all of its tasks at once. The
//! runtimes take turns. In its turn each does all the work that it can, and then its paused clock
//! advances by one [`STEP`]. So the speed of the machine has no effect on what a test sees.

use ogee_common::clock::Instant;
use ogee_common::sim;
use ogee_test_support::wait;
use std::cell::RefCell;
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};
use tokio::task::{AbortHandle, JoinHandle};

/// A message takes up to one step, and a write to the log up to two.
const STEP: Duration = Duration::from_millis(1);
/// The most that the messages and log writes of a call, and one poll interval, add to a timer.
pub(crate) const LATENCY: Duration = Duration::from_millis(20);
/// The wall clock when a test begins.
const START_UNIX: Duration = Duration::from_secs(1_800_000_000);

struct Process {
    runtime: Runtime,
    main: AbortHandle,
}

thread_local! {
    static PROCESSES: RefCell<Vec<Process>> = const { RefCell::new(vec![]) };
}

fn paused_runtime() -> Runtime {
    Builder::new_current_thread().enable_time().start_paused(true).build().expect("a runtime")
}

/// Runs `test` to its end.
pub(crate) fn simulate(test: impl Future<Output = ()>) {
    ogee_test_network::use_memory_network();
    let runtime = paused_runtime();
    let mut test = Box::pin(test);
    let mut elapsed = Duration::ZERO;
    loop {
        sim::set_ns((START_UNIX + elapsed).as_nanos().try_into().expect("it fits"));
        if runtime.block_on(async { tokio::time::timeout(STEP, &mut test).await }).is_ok() {
            return;
        }
        PROCESSES.with_borrow_mut(|processes| {
            processes.retain(|process| {
                process.runtime.block_on(async { tokio::time::sleep(STEP).await });
                !process.main.is_finished()
            });
        });
        drop(sim::take_events());
        elapsed += STEP;
        // Later than the watchdog of a single wait, which says more.
        assert!(elapsed < 2 * wait::WATCHDOG, "the test hangs");
    }
}

/// Starts a process. It exits, with all its tasks, when `main` returns.
pub(crate) fn spawn_process<T: Send + 'static>(
    main: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    let runtime = paused_runtime();
    let main = runtime.spawn(main);
    PROCESSES.with_borrow_mut(|all| all.push(Process { runtime, main: main.abort_handle() }));
    main
}

/// Ends a process as SIGKILL does: its connections close, and it does nothing more.
pub(crate) fn kill_process<T>(main: &JoinHandle<T>) {
    PROCESSES.with_borrow_mut(|all| {
        for process in all.extract_if(.., |process| process.main.id() == main.id()) {
            // Unlike `drop`, this may be called from the test's runtime.
            process.runtime.shutdown_background();
        }
    });
}

/// Asserts that `expected` has passed since `began`: no less, and at most [`LATENCY`] more.
#[track_caller]
pub(crate) fn assert_elapsed(began: Instant, expected: Duration) {
    let elapsed = began.elapsed();
    assert!((expected..=expected + LATENCY).contains(&elapsed), "{elapsed:?}, not {expected:?}");
}
