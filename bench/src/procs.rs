//! Reads the CPU time, memory and disk writes of processes from `/proc`; see proc(5).
//!
//! Invariants: a process that exits during the run reports no figures. CPU time that is neither
//! ours nor idle counts as foreign. `write_bytes` counts pages when they become dirty and direct
//! writes when they are submitted, so it includes data that is still in the page cache.

use std::fs;
use std::net::SocketAddr;

/// Clock ticks per second in `/proc`: USER_HZ, 100 for user space on every architecture that we run
/// on.
const TICKS_PER_SECOND: u64 = 100;
const US_PER_TICK: u64 = 1_000_000 / TICKS_PER_SECOND;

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
        let read = |file: &str| fs::read_to_string(format!("/proc/{pid}/{file}")).ok();
        let cpu_us = cpu_ticks(&read("stat")?)? * US_PER_TICK;
        let rss_bytes = field(&read("status")?, "VmRSS:")? * 1024;
        let written_bytes = read("io").and_then(|io| field(&io, "write_bytes:")).unwrap_or(0);
        Some(Self { cpu_us, rss_bytes, written_bytes })
    }
}

/// Ticks of user and system time in the text of `/proc/<pid>/stat`: fields 14 and 15.
fn cpu_ticks(stat: &str) -> Option<u64> {
    // The name in parentheses may hold spaces and parentheses itself.
    let (_, rest) = stat.rsplit_once(')')?;
    let mut fields = rest.split_whitespace().skip(11);
    let user: u64 = fields.next()?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    Some(user + system)
}

/// The number after `word` on the first line that starts with it.
fn field(text: &str, word: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(word))?;
    line.split_whitespace().next()?.parse().ok()
}

/// Cumulative CPU time of the whole machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MachineCpu {
    /// Non-idle time, summed over all CPUs.
    pub busy_us: u64,
    /// Total time, summed over all CPUs.
    pub total_us: u64,
}

impl MachineCpu {
    /// Returns `None` without `/proc`.
    #[must_use]
    pub fn now() -> Option<Self> {
        Self::parse(&fs::read_to_string("/proc/stat").ok()?)
    }

    /// From the text of `/proc/stat`.
    pub fn parse(stat: &str) -> Option<Self> {
        let line = stat.lines().find_map(|line| line.strip_prefix("cpu "))?;
        // user nice system idle iowait irq softirq steal; guest time is part of user time.
        let ticks: Vec<u64> =
            line.split_whitespace().take(8).map_while(|w| w.parse().ok()).collect();
        let idle = *ticks.get(3)?;
        let iowait = *ticks.get(4)?;
        let total: u64 = ticks.iter().sum();
        Some(Self { busy_us: (total - idle - iowait) * US_PER_TICK, total_us: total * US_PER_TICK })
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

    #[test]
    fn cpu_time_is_read_behind_any_name() {
        let stat = "42 (a) b (c) R 1 42 42 0 -1 4194304 100 0 0 0 250 50 7 8 20 0 5 0 1000 1 2";
        assert_eq!(cpu_ticks(stat), Some(300));
        assert_eq!(cpu_ticks("42 (a) R 1 2"), None);
        assert_eq!(cpu_ticks(""), None);
    }

    #[test]
    fn numbers_are_found_by_their_word() {
        let io = "rchar: 5\nwchar: 6\nread_bytes: 7\nwrite_bytes: 4096\ncancelled_write_bytes: 1\n";
        assert_eq!(field(io, "write_bytes:"), Some(4096));
        assert_eq!(field("VmRSS:\t   12345 kB\n", "VmRSS:"), Some(12345));
        assert_eq!(field(io, "nothing:"), None);
    }

    #[test]
    fn the_machine_is_busy_unless_idle_or_waiting_for_disks() {
        let m = MachineCpu::parse("cpu  100 5 50 800 40 3 2 0 77 0\ncpu0 1 2 3\n").expect("parsed");
        assert_eq!(m, MachineCpu { busy_us: 160 * US_PER_TICK, total_us: 1000 * US_PER_TICK });
        assert_eq!(MachineCpu::parse("intr 5\n"), None);
    }

    #[test]
    fn what_is_not_ours_is_foreign_and_the_dead_have_no_figures() {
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
        let mut random = crate::plan::SplitMix64(1);
        let mut sum = 0u64;
        while Usage::of(me).expect("alive").cpu_us < before.cpu_us + 20_000 {
            sum = sum.wrapping_add((0..100_000).fold(0, |a, _| a ^ random.next_u64()));
        }
        assert_ne!(sum, 0);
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
