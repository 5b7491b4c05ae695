//! CPU, memory and disk use of processes, from the kernel's own counts.
//!
//! Invariants: CPU time covers the whole life of the load generator, including its start, for every
//! system. The time of kernel threads (journal, write-back) counts as neither ours nor foreign.

use anyhow::{Context, Result};
use ogee_bench::{MachineCpu, ticks_to_us};
use procfs::process::StatFlags;
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const SECTOR: u64 = 512;

/// What `/proc/PID/stat` says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Stat {
    is_kernel: bool,
    own_us: u64,
    /// Of children that ended and were waited for.
    children_us: u64,
}

impl Stat {
    fn of(process: &procfs::process::Process) -> Option<Self> {
        let stat = process.stat().ok()?;
        Some(Self {
            is_kernel: stat.flags & StatFlags::PF_KTHREAD.bits() != 0,
            own_us: ticks_to_us(stat.utime + stat.stime),
            children_us: ticks_to_us(u64::try_from(stat.cutime + stat.cstime).ok()?),
        })
    }

    fn of_pid(pid: u32) -> Option<Self> {
        Self::of(&open_process(pid).ok()?)
    }
}

/// Opens `/proc/PID`.
pub(crate) fn open_process(pid: u32) -> Result<procfs::process::Process> {
    Ok(procfs::process::Process::new(pid.try_into()?)?)
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Disk {
    pub(crate) flushes: u64,
    pub(crate) written_bytes: u64,
    pub(crate) read_bytes: u64,
}

impl Disk {
    /// The disk under `path`, if it is on one.
    fn under(path: &Path) -> Option<Self> {
        let device = fs::metadata(path).ok()?.dev();
        let major = rustix::fs::major(device);
        let minor = rustix::fs::minor(device);
        let block = format!("/sys/dev/block/{major}:{minor}");
        // A partition does not count flushes, its disk does.
        let up = if Path::new(&block).join("partition").exists() { "/.." } else { "" };
        let number = fs::read_to_string(format!("{block}{up}/dev")).ok()?;
        let mut disks = procfs::diskstats().ok()?.into_iter();
        let disk = disks.find(|disk| format!("{}:{}", disk.major, disk.minor) == number.trim())?;
        Some(Self {
            flushes: disk.flushes?,
            written_bytes: disk.sectors_written * SECTOR,
            read_bytes: disk.sectors_read * SECTOR,
        })
    }
}

/// A process of the system under test.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Process {
    /// For the report.
    pub(crate) name: String,
    pub(crate) pid: u32,
}

#[derive(Debug, Clone)]
pub(crate) struct UsageSample {
    processes: Vec<(String, u64)>,
    me: Stat,
    kernel_us: u64,
    machine: MachineCpu,
    disk: Option<Disk>,
}

impl UsageSample {
    /// Reads the counters of these processes, of the machine, and of the disk under `folder`.
    ///
    /// # Errors
    /// One of the processes is gone.
    pub(crate) fn now(processes: &[Process], folder: &Path) -> Result<Self> {
        let cpu = |p: &Process| {
            let stat = Stat::of_pid(p.pid)
                .with_context(|| format!("{} (process {}) is gone", p.name, p.pid))?;
            Ok((p.name.clone(), stat.own_us))
        };
        Ok(Self {
            processes: processes.iter().map(cpu).collect::<Result<_>>()?,
            me: Stat::of_pid(std::process::id()).context("read our own CPU time")?,
            kernel_us: kernel_threads_us(),
            machine: MachineCpu::now().context("read /proc/stat")?,
            disk: Disk::under(folder),
        })
    }

    /// Reads the disk's counters again, after a sync.
    pub(crate) fn count_disk_again(&mut self, folder: &Path) {
        self.disk = Disk::under(folder);
    }
}

fn kernel_threads_us() -> u64 {
    let processes = procfs::process::all_processes().into_iter().flatten().flatten();
    let stats = processes.filter_map(|process| Stat::of(&process));
    stats.filter(|stat| stat.is_kernel).map(|stat| stat.own_us).sum()
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct UsageDelta {
    /// CPU of each process, microseconds.
    pub(crate) processes_us: BTreeMap<String, u64>,
    /// CPU of the children that ended in between: the load generator.
    pub(crate) client_us: u64,
    /// Share of the machine's CPU that others took, 0 to 1.
    pub(crate) foreign: f64,
    pub(crate) disk: Option<Disk>,
}

impl UsageDelta {
    /// The usage between two samples. Processes of the same name are added up.
    pub(crate) fn between(first: &UsageSample, last: &UsageSample) -> Self {
        let mut processes_us = BTreeMap::new();
        for ((name, before), (_, after)) in first.processes.iter().zip(&last.processes) {
            *processes_us.entry(name.clone()).or_insert(0) += after.saturating_sub(*before);
        }
        let client_us = last.me.children_us.saturating_sub(first.me.children_us);
        let own_us = last.me.own_us.saturating_sub(first.me.own_us);
        let ours = processes_us.values().sum::<u64>() + client_us + own_us;
        let kernel = last.kernel_us.saturating_sub(first.kernel_us);
        let busy = last.machine.busy_us.saturating_sub(first.machine.busy_us);
        let total = last.machine.total_us.saturating_sub(first.machine.total_us);
        let disk = first.disk.zip(last.disk).map(|(a, b)| Disk {
            flushes: b.flushes.saturating_sub(a.flushes),
            written_bytes: b.written_bytes.saturating_sub(a.written_bytes),
            read_bytes: b.read_bytes.saturating_sub(a.read_bytes),
        });
        let foreign = busy.saturating_sub(ours + kernel) as f64 / total.max(1) as f64;
        Self { processes_us, client_us, foreign, disk }
    }

    /// CPU of the processes, without the client, microseconds.
    pub(crate) fn daemons_us(&self) -> u64 {
        self.processes_us.values().sum()
    }
}

/// The total resident memory; `None` if a process is gone.
pub(crate) fn rss_bytes(processes: &[Process]) -> Option<u64> {
    let one = |p: &Process| Some(open_process(p.pid).ok()?.status().ok()?.vmrss? * 1024);
    processes.iter().map(one).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_neither_we_nor_the_kernel_used_is_foreign() {
        let sample = |daemon, children_us, kernel_us, busy_us, total_us, flushes| UsageSample {
            processes: vec![("osd".to_owned(), daemon), ("osd".to_owned(), daemon)],
            me: Stat { is_kernel: false, own_us: 0, children_us },
            kernel_us,
            machine: MachineCpu { busy_us, total_us },
            disk: Some(Disk { flushes, ..Disk::default() }),
        };
        let used =
            UsageDelta::between(&sample(10, 0, 0, 0, 0, 5), &sample(110, 300, 100, 1000, 2000, 9));
        assert_eq!((used.daemons_us(), used.client_us), (200, 300));
        assert!((used.foreign - 0.2).abs() < 1e-9, "{used:?}");
        assert_eq!(used.disk.expect("known").flushes, 4);
    }

    #[test]
    fn this_process_and_its_children_are_seen() {
        let me = Process { name: "me".to_owned(), pid: std::process::id() };
        let before = UsageSample::now(std::slice::from_ref(&me), Path::new("/")).expect("alive");
        let burn = "i=0; while [ $i -lt 200000 ]; do i=$((i+1)); done";
        assert!(
            std::process::Command::new("sh")
                .args(["-c", burn])
                .status()
                .expect("a shell")
                .success()
        );
        let after = UsageSample::now(std::slice::from_ref(&me), Path::new("/")).expect("alive");
        assert!(UsageDelta::between(&before, &after).client_us > 0);
        assert!(rss_bytes(&[me]).expect("alive") > 100_000);
        let gone = Process { name: "gone".to_owned(), pid: u32::MAX };
        assert!(UsageSample::now(&[gone], Path::new("/")).is_err());
    }
}
