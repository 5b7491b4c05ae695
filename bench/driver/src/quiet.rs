//! Waits until a system has finished its background work after a start or a fill.

use crate::usage::{Process, UsageDelta, UsageSample};
use ogee_common::clock;
use std::path::Path;
use std::time::Duration;

/// The interval over which CPU usage is measured.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// A system is quiet below this CPU time per interval: a tenth of a core.
const QUIET_US: u64 = 50_000;
/// A system that never gets quiet is measuring anyway.
const LIMIT: Duration = Duration::from_secs(30);

/// Returns when the processes use little CPU, or after 30 s.
pub(crate) fn wait_quiet(processes: &[Process]) {
    let deadline = clock::now() + LIMIT;
    while clock::now() < deadline {
        let Ok(before) = UsageSample::now(processes, Path::new("/")) else { return };
        std::thread::sleep(SAMPLE_INTERVAL);
        let Ok(after) = UsageSample::now(processes, Path::new("/")) else { return };
        if UsageDelta::between(&before, &after).daemons_us() < QUIET_US {
            return;
        }
    }
    eprintln!("    not quiet after {LIMIT:?}: measuring anyway");
}
