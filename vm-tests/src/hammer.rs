//! Verified load in a guest. Each round writes unique data, flushes, reads it back and compares,
//! bypassing the guest's cache. The test injects faults and checks that the guest makes progress.
//!
//! Invariant: the load stops at the first error or mismatch, and every later query fails with it.

use crate::vm::Vm;
use anyhow::{Context, Result, ensure};
use ogee_testkit::wait;
use std::time::Duration;

/// After this many rounds, a stall is certainly over and recorded.
const ROUNDS: u64 = 4;

/// The load in one guest.
#[derive(Debug)]
pub struct Hammer(());

impl Hammer {
    /// Starts the load in `vm` and waits for its first rounds. The written blocks contain `key`.
    pub fn start(vm: &mut Vm, key: &str) -> Result<Self> {
        vm.put_file("/tmp/hammer.sh", include_str!("../scripts/guest-hammer.sh"))?;
        vm.put_file("/tmp/check.sh", include_str!("../scripts/guest-check.sh"))?;
        vm.spawn(&format!("sh /tmp/hammer.sh {key}"))?;
        let hammer = Self(());
        hammer.goes_on(vm)?;
        Ok(hammer)
    }

    /// Waits up to three minutes for the load to complete a few more rounds.
    pub fn goes_on(&self, vm: &mut Vm) -> Result<()> {
        let from = self.rounds(vm)?;
        wait::for_value("the guest's verified writes go on", || {
            Ok((self.rounds(vm)? >= from + ROUNDS).then_some(()))
        })
    }

    /// Rounds completed.
    pub fn rounds(&self, vm: &mut Vm) -> Result<u64> {
        Self::number(vm, "/tmp/round")
    }

    /// The longest round so far: one write with flush and the read back, including the guest's own
    /// work.
    pub fn longest_round(&self, vm: &mut Vm) -> Result<Duration> {
        Ok(Duration::from_millis(Self::number(vm, "/tmp/worst")? * 10))
    }

    /// Stops the load, verifies all data, and checks that the guest's kernel logged no disk error.
    /// Returns the longest round.
    pub fn finish(self, vm: &mut Vm) -> Result<Duration> {
        self.stop(vm)?;
        self.verify(vm)?;
        let errors = vm.disk_errors()?;
        ensure!(errors.is_empty(), "the guest's kernel complains: {errors}");
        self.longest_round(vm)
    }

    /// Stops the load after its current round.
    pub fn stop(&self, vm: &mut Vm) -> Result<()> {
        vm.run_ok("touch /tmp/stop")?;
        // The round may be waiting for a daemon that was killed.
        vm.wait_until("test -f /tmp/over")
    }

    /// Verifies everything that the stopped load wrote, bypassing the guest's cache.
    pub fn verify(&self, vm: &mut Vm) -> Result<()> {
        let differences = vm.run_ok("sh /tmp/check.sh")?;
        ensure!(
            differences.is_empty(),
            "the disk does not hold what the guest wrote: {differences}"
        );
        Ok(())
    }

    fn number(vm: &mut Vm, path: &str) -> Result<u64> {
        let said = vm
            .run(&format!("cat /tmp/bad 2>/dev/null || cat {path} 2>/dev/null || echo 0"))?
            .output;
        said.trim()
            .parse()
            .with_context(|| format!("the guest's verified load met an error: {}", said.trim()))
    }
}
