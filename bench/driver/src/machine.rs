//! Describes the machine, the programs and the settings, for the heading of each report.

use crate::builds;
use crate::generator::Settings;
use procfs::{CpuInfo, Current, Meminfo};
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::process::Command;

/// Facts about the machine and the build. The others are about loads.
pub(crate) const MACHINE_FACTS: [&str; 7] =
    ["date", "CPU", "memory", "kernel", "virtual machine", "disk", "Ogee"];

/// Lines of `name: value`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Environment {
    pub(crate) facts: Vec<(String, String)>,
}

/// The first line that a program prints; empty if it cannot be run.
fn first_line(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).output();
    let text = output.map(|o| String::from_utf8_lossy(&o.stdout).into_owned()).unwrap_or_default();
    text.lines().next().unwrap_or_default().trim().to_owned()
}

/// The current time, as in `2026-11-22 19:05 UTC`.
pub(crate) fn date() -> String {
    first_line("date", &["-u", "+%Y-%m-%d %H:%M UTC"])
}

/// The disk under a folder: device, file system, scheduler and cache, as the kernel calls them.
fn disk(folder: &Path) -> String {
    let folder = folder.display().to_string();
    let source = first_line("findmnt", &["-n", "-o", "SOURCE,FSTYPE,OPTIONS", "-T", &folder]);
    let device =
        source.split_whitespace().next().unwrap_or_default().trim_start_matches("/dev/").to_owned();
    let queue = |name: &str| {
        let path = format!("/sys/class/block/{device}/queue/{name}");
        std::fs::read_to_string(path).map_or_else(|_| "?".to_owned(), |text| text.trim().to_owned())
    };
    let scheduler = queue("scheduler");
    let cache = queue("write_cache");
    let rotational = queue("rotational");
    format!("{source}; scheduler {scheduler}; cache: {cache}; rotational: {rotational}")
}

impl Environment {
    /// The beginning of a part of `BENCHMARKS.md`: its title, and the facts whose names are wanted.
    pub(crate) fn heading(&self, title: &str, wanted: impl Fn(&str) -> bool) -> String {
        let facts = self.facts.iter().filter(|(name, _)| wanted(name));
        let list: String = facts.map(|(name, value)| format!("- {name}: {value}\n")).collect();
        format!("## {title}\n\n{list}\n")
    }

    /// Describes this machine and a run with these settings.
    pub(crate) fn of(settings: &Settings, repetitions: u32) -> Self {
        let mut facts = vec![];
        let mut fact = |name: &str, value: String| facts.push((name.to_owned(), value));
        let cpus = std::thread::available_parallelism().map_or(0, usize::from);
        fact("date", date());
        let cpu_info = CpuInfo::current().ok();
        let model = cpu_info.as_ref().and_then(|info| info.model_name(0)).unwrap_or("unknown");
        fact("CPU", format!("{cpus} x {model}"));
        if let Ok(memory) = Meminfo::current() {
            fact("memory", format!("{} kB", memory.mem_total >> 10));
        }
        fact("kernel", first_line("uname", &["-sr"]));
        fact("virtual machine", first_line("systemd-detect-virt", &["--vm"]));
        fact("disk", disk(&settings.folder));
        fact("Ogee", first_line(&settings.ogee.display().to_string(), &["--version"]));
        // The file's name has the commit. The `--version` of an old build does not.
        if let Some(name) = builds::baseline().as_deref().and_then(Path::file_name) {
            fact("baseline", name.display().to_string());
        }
        fact("Ceph", first_line("ceph", &["--version"]));
        for program in ["qemu-storage-daemon", "qemu-nbd", "fio"] {
            fact(program, first_line(program, &["--version"]));
        }
        fact("working set", format!("{} MiB on every system", settings.size >> 20));
        let Settings { runtime, ramp, .. } = settings;
        let run =
            format!("{runtime} s after {ramp} s of ramp; {repetitions} interleaved repetitions");
        fact("one run", run);
        let priority =
            if settings.realtime { "SCHED_RR 1, normal for IO" } else { "as every other process" };
        fact("priority of measured processes", priority.to_owned());
        Self { facts: facts.into_iter().filter(|(_, value)| !value.is_empty()).collect() }
    }
}
