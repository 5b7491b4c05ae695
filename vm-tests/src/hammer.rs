//! Verified load in a guest. Each round writes unique data, flushes, reads it back and compares,
//! bypassing the guest's cache. The test injects faults and checks that the guest makes progress.
//!
//! Invariant: the load stops at the first error or mismatch, and every later query fails with it.

use crate::shell::Shell;
use anyhow::{Context, Result, ensure};
use ogee_test_support::wait;
use std::time::Duration;

/// After this many rounds, a stall is certainly over and recorded.
const ROUNDS: u64 = 4;

/// The load in one guest.
#[derive(Debug)]
pub struct Hammer(());

impl Hammer {
    /// Starts the load in `vm` and waits for its first rounds. The written blocks contain `key`.
    pub fn start(vm: &mut Shell, key: &str) -> Result<Self> {
        vm.put_file("/tmp/hammer.sh", include_str!("../scripts/guest-hammer.sh"))?;
        vm.put_file("/tmp/check.sh", include_str!("../scripts/guest-check.sh"))?;
        vm.spawn(&format!("sh /tmp/hammer.sh {key}"))?;
        let hammer = Self(());
        hammer.goes_on(vm)?;
        Ok(hammer)
    }

    /// Waits for the load to complete a few more rounds.
    pub fn goes_on(&self, vm: &mut Shell) -> Result<()> {
        let from = self.rounds(vm)?;
        wait::for_count("more verified writes", from + ROUNDS, || self.rounds(vm))
    }

    /// Rounds completed.
    pub fn rounds(&self, vm: &mut Shell) -> Result<u64> {
        Self::number(vm, "/tmp/round")
    }

    /// The longest round so far: one write with flush and the read back, including the guest's own
    /// work.
    pub fn longest_round(&self, vm: &mut Shell) -> Result<Duration> {
        Ok(Duration::from_millis(Self::number(vm, "/tmp/worst")? * 10))
    }

    /// Stops the load, verifies all data, and checks that the guest's kernel logged no disk error.
    /// Returns the longest round.
    pub fn finish(self, vm: &mut Shell) -> Result<Duration> {
        self.stop(vm)?;
        self.verify(vm)?;
        let errors = vm.disk_errors()?;
        ensure!(errors.is_empty(), "the guest's kernel complains: {errors}");
        self.longest_round(vm)
    }

    /// Stops the load after its current round.
    pub fn stop(&self, vm: &mut Shell) -> Result<()> {
        vm.run_ok("touch /tmp/stop")?;
        // The round may be waiting for a daemon that was killed.
        vm.wait_until("test -f /tmp/over")?;
        self.rounds(vm).map(drop)
    }

    /// Verifies everything that the stopped load wrote, bypassing the guest's cache.
    pub fn verify(&self, vm: &mut Shell) -> Result<()> {
        let differences = vm.run_ok("sh /tmp/check.sh")?;
        ensure!(
            differences.is_empty(),
            "the disk does not hold what the guest wrote: {differences}"
        );
        Ok(())
    }

    fn number(vm: &mut Shell, path: &str) -> Result<u64> {
        let output = vm
            .run(&format!("cat /tmp/bad 2>/dev/null || cat {path} 2>/dev/null || echo 0"))?
            .output;
        output
            .trim()
            .parse()
            .with_context(|| format!("the guest's verified load met an error: {}", output.trim()))
    }
}

/// Several verifying writers that do not flush. They keep more requests in flight than [`Hammer`].
#[derive(Debug)]
pub struct Flood {
    writers: u32,
}

impl Flood {
    /// Starts the writers and waits for the first round of each.
    pub fn start(vm: &mut Shell, writers: u32) -> Result<Self> {
        vm.put_file("/tmp/flood.sh", include_str!("../scripts/guest-flood.sh"))?;
        vm.spawn(&format!("sh /tmp/flood.sh {writers}"))?;
        let flood = Self { writers };
        flood.wait_for_each(vm, "/tmp/flood")?;
        Ok(flood)
    }

    /// Stops the writers. Fails if one has met an error or wrong data.
    pub fn finish(self, vm: &mut Shell) -> Result<()> {
        vm.run_ok("touch /tmp/flood.stop")?;
        self.wait_for_each(vm, "/tmp/flood.over")
    }

    fn wait_for_each(&self, vm: &mut Shell, file: &str) -> Result<()> {
        for writer in 0..self.writers {
            vm.wait_until(&format!("test -f {file}.{writer} -o -s /tmp/flood.bad"))?;
        }
        vm.run_ok("! cat /tmp/flood.bad").map(drop)
    }
}
