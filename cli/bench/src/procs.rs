//! Reads the CPU time, memory and disk writes of processes from `/proc`; see proc(5).
//!
//! Invariants: a process that exits during the run reports no figures. CPU time that is neither
//! ours nor idle counts as foreign. `write_bytes` counts pages when they become dirty and direct
//! writes when they are submitted, so it includes data that is still in the page cache.

use procfs::{CpuTime, CurrentSI, KernelStats};
use std::net::SocketAddr;

/// Converts a CPU time from `/proc` to microseconds.
fn ticks_to_us(ticks: u64) -> u64 {
    ticks * (1_000_000 / procfs::ticks_per_second())
}

/// A monitored process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Process {
    /// For example `mds-1`, `cs-2` or `bench`. Chunkserver names begin with `cs`.
    pub name: String,
    /// Its process id.
    pub pid: u32,
    /// Address of its metrics endpoint.
    pub metrics: Option<SocketAddr>,
}

impl Process {
    /// Only writes of chunkservers count as written by the cluster.
    pub(crate) fn is_chunkserver(&self) -> bool {
        self.name.starts_with("cs")
    }

    /// Parses `NAME=PID` or `NAME=PID@ADDR`, for clap.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let parsed = || {
            let (name, rest) = text.split_once('=')?;
            let (pid, metrics) = match rest.split_once('@') {
                Some((pid, addr)) => (pid, Some(addr.trim().parse().ok()?)),
                None => (rest, None),
            };
            let name = name.trim().to_owned();
            let pid = pid.trim().parse().ok()?;
            (!name.is_empty()).then_some(Self { name, pid, metrics })
        };
        parsed().ok_or_else(|| {
            "write NAME=PID or NAME=PID@METRICS, for example cs-1=4711@127.0.0.1:9100".to_owned()
        })
    }
}

/// Cumulative resource usage of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Usage {
    /// User and system time, microseconds; grows in steps of 10 ms.
    pub(crate) cpu_us: u64,
    pub(crate) rss_bytes: u64,
    /// Bytes written to disk; 0 if the kernel denies access to the counter.
    pub(crate) written_bytes: u64,
}

impl Usage {
    /// Returns `None` if the process is gone.
    pub(crate) fn of(pid: u32) -> Option<Self> {
        let process = procfs::process::Process::new(pid.try_into().ok()?).ok()?;
        let stat = process.stat().ok()?;
        let cpu_us = ticks_to_us(stat.utime + stat.stime);
        let rss_bytes = process.status().ok()?.vmrss? * 1024;
        let written_bytes = process.io().map_or(0, |io| io.write_bytes);
        Some(Self { cpu_us, rss_bytes, written_bytes })
    }
}

/// Cumulative CPU time of the whole machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MachineCpu {
    /// Non-idle time, summed over all CPUs.
    pub(crate) busy_us: u64,
    /// Total time, summed over all CPUs.
    pub(crate) total_us: u64,
}

impl MachineCpu {
    /// Returns `None` without `/proc`.
    #[must_use]
    pub(crate) fn now() -> Option<Self> {
        Some(Self::of(&KernelStats::current().ok()?.total))
    }

    fn of(cpu: &CpuTime) -> Self {
        let other: u64 = [cpu.irq, cpu.softirq, cpu.steal].into_iter().flatten().sum();
        // Guest time is already part of user time.
        let busy = cpu.user + cpu.nice + cpu.system + other;
        let idle = cpu.idle + cpu.iowait.unwrap_or(0);
        Self { busy_us: ticks_to_us(busy), total_us: ticks_to_us(busy + idle) }
    }
}

/// Cumulative usage of all monitored processes and the machine.
#[derive(Debug, Clone)]
pub(crate) struct Sample {
    /// In the order of the processes.
    pub(crate) usage: Vec<Option<Usage>>,
    pub(crate) machine: Option<MachineCpu>,
}

impl Sample {
    pub(crate) fn take(processes: &[Process]) -> Self {
        let usage = processes.iter().map(|p| Usage::of(p.pid)).collect();
        Self { usage, machine: MachineCpu::now() }
    }
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct UsageDelta {
    /// CPU time per process; `None` if the process is missing from either sample.
    pub(crate) cpu_us: Vec<Option<u64>>,
    pub(crate) written_bytes: Vec<Option<u64>>,
    /// Share of the machine's CPU used by unmonitored processes, 0 to 1.
    pub(crate) foreign_cpu: Option<f64>,
}

impl UsageDelta {
    pub(crate) fn between(first: &Sample, last: &Sample) -> Self {
        let difference = |of: fn(&Usage) -> u64| -> Vec<Option<u64>> {
            let pairs = first.usage.iter().zip(&last.usage);
            pairs.map(|(a, b)| of(b.as_ref()?).checked_sub(of(a.as_ref()?))).collect()
        };
        let cpu_us = difference(|u| u.cpu_us);
        let ours: u64 = cpu_us.iter().flatten().sum();
        let foreign_cpu = first.machine.zip(last.machine).and_then(|(a, b)| {
            let busy = b.busy_us.saturating_sub(a.busy_us);
            let total = b.total_us.saturating_sub(a.total_us);
            (total > 0).then(|| busy.saturating_sub(ours) as f64 / total as f64)
        });
        Self { cpu_us, written_bytes: difference(|u| u.written_bytes), foreign_cpu }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use procfs::FromReadSI;

    #[test]
    fn the_machine_is_busy_unless_idle_or_waiting_for_disks() {
        let text = "cpu  100 5 50 800 40 3 2 10 77 0\nctxt 1\nbtime 1\nprocesses 1\n";
        let stats = KernelStats::from_read(text.as_bytes(), procfs::current_system_info()).unwrap();
        let expected = MachineCpu { busy_us: 1_700_000, total_us: 10_100_000 };
        assert_eq!(MachineCpu::of(&stats.total), expected);
    }

    #[test]
    fn unmonitored_cpu_is_foreign_and_an_exited_process_has_no_figures() {
        let usage = |cpu_us, written_bytes| Some(Usage { cpu_us, rss_bytes: 1, written_bytes });
        let sample = |usage, busy_us, total_us| Sample {
            usage,
            machine: Some(MachineCpu { busy_us, total_us }),
        };
        let first = sample(vec![usage(100, 10), usage(5, 0)], 1000, 10_000);
        let last = sample(vec![usage(400, 4106), None], 1800, 11_000);
        let used = UsageDelta::between(&first, &last);
        assert_eq!(used.cpu_us, vec![Some(300), None]);
        assert_eq!(used.written_bytes, vec![Some(4096), None]);
        assert!((used.foreign_cpu.expect("known") - 0.5).abs() < 1e-9, "{used:?}");
    }

    #[test]
    fn this_process_uses_cpu_and_memory() {
        let me = std::process::id();
        let before = Usage::of(me).expect("alive");
        assert!(before.rss_bytes > 100_000, "{before:?}");
        // Reading `/proc` takes CPU time itself. A million reads take many ticks on any machine.
        assert!((0..1_000_000).any(|_| Usage::of(me).expect("alive").cpu_us > before.cpu_us));
        assert_eq!(Usage::of(u32::MAX), None);
    }

    #[test]
    fn processes_are_named() {
        let process = |metrics| Process { name: "cs-1".to_owned(), pid: 42, metrics };
        assert_eq!(Process::parse("cs-1=42"), Ok(process(None)));
        assert_eq!(
            Process::parse("cs-1=42@127.0.0.1:1"),
            Ok(process(Some(([127, 0, 0, 1], 1).into())))
        );
        for bad in ["cs-1=x", "=4", "4", "a=4@x"] {
            assert!(Process::parse(bad).is_err(), "{bad}");
        }
    }
}
