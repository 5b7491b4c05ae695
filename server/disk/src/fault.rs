//! Fault injection: a test gives a [`crate::DataDir`] a plan that every operation consults.
//!
//! Production has no plan, so the cost is one `Option` check. A rule matches by operation and path
//! substring, lets `skip` operations pass, then fires `times` times. Rules are checked in the order
//! they were added, and the first that fires wins. After [`FaultPlan::watch_power`], a plan can
//! also discard unflushed writes ([`FaultPlan::power_cut`]).

use crate::device::SimulatedDevice;
use crate::error::{DiskError, Result};
use crate::power::UnflushedPages;
use parking_lot::Mutex;
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// Operations that can be made to fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskOp {
    /// Create a file or directory, or reserve its space.
    Create,
    /// Read from a file.
    Read,
    /// Write to a file.
    Write,
    /// Make data durable.
    Sync,
    /// Punch a hole.
    Punch,
    /// Rename a file.
    Rename,
    /// Remove a file.
    Unlink,
}

/// What happens instead of the operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// Fails with this errno and has no effect.
    Errno(i32),
    /// A write stores only its first `bytes` bytes (rounded down to sectors in log files) and
    /// reports a short write.
    Torn {
        /// Bytes that reach the file.
        bytes: usize,
    },
    /// Succeeds after this delay. Has no effect on page cache writes; delay their flush instead.
    Delay(Duration),
}

/// One planned failure.
#[derive(Debug, Clone)]
pub struct FaultRule {
    /// The operation that fails.
    pub op: DiskOp,
    /// A part of the path; empty matches all.
    pub path_contains: String,
    /// The number of matching operations that succeed before the fault starts.
    pub skip: u64,
    /// The number of matching operations that then get the fault; `u64::MAX` for all.
    pub times: u64,
    /// The fault to inject.
    pub fault: Fault,
}

/// A set of planned failures, shared by the test and the disk.
#[derive(Debug, Default)]
pub struct FaultPlan {
    rules: Mutex<Vec<FaultRule>>,
    unflushed: Mutex<Option<UnflushedPages>>,
    dead: AtomicBool,
    pub(crate) is_full: AtomicBool,
    fired: AtomicU64,
    device: Option<Arc<SimulatedDevice>>,
}

impl FaultPlan {
    /// A plan without rules.
    pub fn new() -> Arc<Self> {
        Arc::default()
    }

    /// A plan without rules, for files on a simulated device.
    pub fn on_device(device: Arc<SimulatedDevice>) -> Arc<Self> {
        Arc::new(Self { device: Some(device), ..Self::default() })
    }

    /// Makes a simulated disk report that it has no free space. Writes still succeed, as they do on
    /// a real disk that has only its reserve left.
    pub fn set_full(&self, is_full: bool) {
        self.is_full.store(is_full, Ordering::Relaxed);
    }

    /// Appends a rule.
    pub fn add(&self, rule: FaultRule) {
        self.rules.lock().push(rule);
    }

    /// Replaces all rules.
    pub fn replace(&self, rules: Vec<FaultRule>) {
        *self.rules.lock() = rules;
    }

    /// Removes all rules.
    pub fn clear(&self) {
        self.rules.lock().clear();
    }

    /// Number of faults injected so far.
    pub fn fired(&self) -> u64 {
        self.fired.load(Ordering::Relaxed)
    }

    /// Starts saving the data that unflushed data file writes overwrite. Costs a read per write.
    pub fn watch_power(&self) {
        self.unflushed.lock().get_or_insert_default();
    }

    /// Simulates a power cut: a page with `n` unflushed writes keeps the first `survive(n)`. Every
    /// later operation under this plan fails with `Io`, so the test must reopen the directory with
    /// another plan.
    /// Fails if the files cannot be rolled back, which invalidates the test.
    pub fn power_cut(&self, survive: &mut dyn FnMut(usize) -> usize) -> io::Result<()> {
        self.dead.store(true, Ordering::SeqCst);
        self.unflushed.lock().as_mut().map_or(Ok(()), |unflushed| unflushed.cut(survive))
    }

    fn ask(&self, op: DiskOp, path: &Path) -> Option<Fault> {
        if self.dead.load(Ordering::SeqCst) {
            return Some(Fault::Errno(libc::EIO));
        }
        let mut rules = self.rules.lock();
        let path = path.to_string_lossy();
        for rule in rules.iter_mut().filter(|r| r.op == op && path.contains(&r.path_contains)) {
            if rule.skip > 0 {
                rule.skip -= 1;
            } else if rule.times > 0 {
                rule.times -= 1;
                self.fired.fetch_add(1, Ordering::Relaxed);
                if !matches!(rule.fault, Fault::Delay(_)) {
                    tracing::warn!(target: "controlpath", ?op, %path, fault = ?rule.fault, "injected disk fault");
                }
                return Some(rule.fault);
            }
        }
        None
    }
}

/// The fault plan of a file or directory; usually `None`.
pub(crate) type Faults = Option<Arc<FaultPlan>>;

pub(crate) fn device(faults: &Faults) -> Option<&SimulatedDevice> {
    faults.as_ref()?.device.as_deref()
}

/// Consults the plan before an operation that cannot be torn. Sleeps for any injected delay.
pub(crate) fn check(faults: &Faults, op: DiskOp, what: &'static str, path: &Path) -> Result<()> {
    if let Some(late) = check_late(faults, op, what, path)? {
        std::thread::sleep(late);
    }
    Ok(())
}

/// Like [`check`], but returns the delay instead of sleeping.
pub(crate) fn check_late(
    faults: &Faults,
    op: DiskOp,
    what: &'static str,
    path: &Path,
) -> Result<Option<Duration>> {
    let errno = match faults.as_ref().and_then(|plan| plan.ask(op, path)) {
        None => return Ok(None),
        Some(Fault::Delay(late)) => return Ok(Some(late)),
        Some(Fault::Errno(errno)) => errno,
        Some(Fault::Torn { .. }) => libc::EIO,
    };
    Err(DiskError::new(what, path, io::Error::from_raw_os_error(errno)))
}

/// Consults the plan before a write. `Ok(Some(n))` means only `n` bytes may reach the file.
pub(crate) fn check_write(
    faults: &Faults,
    what: &'static str,
    path: &Path,
) -> Result<Option<usize>> {
    match faults.as_ref().and_then(|plan| plan.ask(DiskOp::Write, path)) {
        None | Some(Fault::Delay(_)) => Ok(None),
        Some(Fault::Errno(errno)) => {
            Err(DiskError::new(what, path, io::Error::from_raw_os_error(errno)))
        }
        Some(Fault::Torn { bytes }) => Ok(Some(bytes)),
    }
}

/// Tells the plan that a range of a data file is about to change.
pub(crate) fn before_change(
    faults: &Faults,
    file: &File,
    path: &Path,
    offset: u64,
    len: u64,
) -> io::Result<()> {
    let Some(plan) = faults else { return Ok(()) };
    plan.unflushed.lock().as_mut().map_or(Ok(()), |u| u.before_change(file, path, offset, len))
}

/// Tells the plan that a data file is durable.
pub(crate) fn flushed(faults: &Faults, path: &Path) {
    let Some(plan) = faults else { return };
    if let Some(unflushed) = plan.unflushed.lock().as_mut() {
        unflushed.flushed(path);
    }
}

pub(crate) fn short_write(what: &'static str, path: &Path) -> DiskError {
    DiskError::new(what, path, io::Error::from(io::ErrorKind::WriteZero))
}
