//! Runs a load generator, and measures the resources that it and the system under test use.
//!
//! For every system, the counters are read just before the generator starts and just after it
//! exits. Usage is divided by all IOs, including those of the ramp. We assume that the ramp is as
//! fast as the measured time. Only the comparison with the baseline counts its writes instead.

use crate::fio;
use crate::load::Load;
use crate::row::{CLIENT, DiskCount, FROM_DISK, Run, TOTAL};
use crate::usage::{Process, UsageDelta, UsageSample, rss_bytes};
use anyhow::{Context, Result, ensure};
use ogee_testkit::process::tied;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

#[derive(Debug, Clone)]
pub(crate) struct Settings {
    /// Bytes of the working set.
    pub(crate) size: u64,
    /// Seconds of warm-up.
    pub(crate) ramp: u32,
    /// Seconds of measurement.
    pub(crate) runtime: u32,
    /// Whether measured processes run at real-time priority.
    pub(crate) realtime: bool,
    /// The `ogee` command.
    pub(crate) ogee: PathBuf,
    /// The folder for the data of all systems.
    pub(crate) folder: PathBuf,
}

/// Arguments of `chrt` for measured processes.
const REALTIME: [&str; 2] = ["-r", "1"];
/// Arguments of `ionice` that keep the IO priority normal. It would otherwise become real-time too,
/// and starve the kernel threads that complete the processes' flushes.
const NORMAL_IO: [&str; 4] = ["-c", "2", "-n", "4"];

pub(crate) fn realtime_is_permitted() -> bool {
    let tried = Command::new("chrt").args(REALTIME).arg("true").stderr(Stdio::null()).status();
    tried.is_ok_and(|status| status.success())
}

/// The system under test.
pub(crate) struct Subject<'a> {
    pub(crate) processes: &'a [Process],
    /// How many copies of each byte the system writes to disk; 0 for a null device.
    pub(crate) replicas: u32,
}

impl Settings {
    /// Gives running processes real-time priority, if that is wanted.
    pub(crate) fn raise(&self, processes: &[Process]) -> Result<()> {
        for process in processes.iter().filter(|_| self.realtime) {
            // Threads that start later inherit both priorities.
            let pid = process.pid.to_string();
            let threads = std::fs::read_dir(format!("/proc/{pid}/task")).context("list threads")?;
            for thread in threads {
                let thread = thread?.file_name();
                let output = Command::new("ionice").args(NORMAL_IO).arg("-p").arg(&thread).output();
                let is_set = output.context("run ionice")?.status.success();
                let has_ended = !Path::new("/proc").join(thread).exists();
                ensure!(is_set || has_ended, "IO priority for {} refused", process.name);
            }
            let status = Command::new("chrt").args(["-a", "-p"]).args(REALTIME).arg(pid).status();
            let status = status.context("run chrt")?;
            ensure!(status.success(), "real-time priority for {} refused", process.name);
        }
        Ok(())
    }

    fn command(&self, program: &Path) -> Command {
        if !self.realtime {
            return tied(program);
        }
        let mut command = tied("chrt");
        command.args(REALTIME).arg("ionice").args(NORMAL_IO).arg(program);
        command
    }

    /// Runs a generator. Returns its output and the resource usage.
    fn run(
        &self,
        program: &Path,
        configure: impl FnOnce(&mut Command),
        subject: &Subject<'_>,
    ) -> Result<(String, UsageDelta)> {
        let mut command = self.command(program);
        configure(&mut command);
        // Sync before and after, so that dirty pages count for the load that made them.
        self.sync()?;
        let before = UsageSample::now(subject.processes, &self.folder)?;
        let name = program.display();
        let output =
            command.stdin(Stdio::null()).output().with_context(|| format!("run {name}"))?;
        let mut after = UsageSample::now(subject.processes, &self.folder)?;
        self.sync()?;
        after.count_disk_again(&self.folder);
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        let stderr = String::from_utf8_lossy(&output.stderr);
        // A run with failed IO still prints a report. Without a report, the run did not start.
        let status = output.status;
        ensure!(stdout.contains('{'), "{name} ended with {status}: {stderr}{stdout}");
        if !status.success() {
            eprintln!("    {name} ended with {status}: {}", stderr.trim());
        }
        Ok((stdout, UsageDelta::between(&before, &after)))
    }

    /// Writes back all dirty pages of the data's file system.
    fn sync(&self) -> Result<()> {
        let status =
            Command::new("sync").arg("-f").arg(&self.folder).status().context("run sync")?;
        ensure!(status.success(), "sync ended with {status}");
        Ok(())
    }

    /// Runs fio. `engine` is `--ioengine=..` and its options.
    pub(crate) fn fio(
        &self,
        load: &Load,
        seed: u64,
        engine: &[&str],
        subject: &Subject<'_>,
        env: &[(&str, String)],
    ) -> Result<Run> {
        let configure = |command: &mut Command| {
            command.args(fio::arguments(self, load, seed, engine)).envs(env.iter().cloned());
        };
        let (answer, used) = self.run(Path::new("fio"), configure, subject)?;
        Ok(self.complete(fio::parse(&answer, load)?, load, &used, subject))
    }

    /// Runs `ogee bench` on what `target` names: a volume, or a socket.
    pub(crate) fn ogee_bench(
        &self,
        load: &Load,
        seed: u64,
        target: &[String],
        subject: &Subject<'_>,
    ) -> Result<Run> {
        let has_socket = target.iter().any(|word| SOCKETS.contains(&word.as_str()));
        let configure = |command: &mut Command| {
            command.args(["bench", "--json", "--rw", load.pattern.rw()]).args(target);
            let numbers = [
                ("--bs", u64::from(load.block_bytes)),
                ("--iodepth", load.depth.into()),
                ("--numjobs", load.jobs.into()),
                ("--size", self.size),
                ("--ramp", self.ramp.into()),
                ("--runtime", self.runtime.into()),
                ("--seed", seed),
            ];
            for (name, value) in numbers {
                command.args([name, &value.to_string()]);
            }
            let pids: Vec<String> =
                subject.processes.iter().map(|p| format!("{}={}", p.name, p.pid)).collect();
            if has_socket && !pids.is_empty() {
                command.args(["--pids", &pids.join(",")]);
            }
        };
        let (answer, used) = self.run(&self.ogee, configure, subject)?;
        let mut run = parse_ogee(&answer)?;
        if has_socket {
            // Through a socket, `ogee bench` knows neither the replica count nor the daemons.
            run.flushes_per_1000 = None;
        }
        let own_count = run.cpu_total();
        let run = self.complete(run, load, &used, subject);
        if let (Some(own), Some(total)) = (own_count, run.cpu_total())
            && (own - total).abs() > 0.15 * total
        {
            eprintln!(
                "    CPU per IO: {total:.1} us by our count, {own:.1} us by that of ogee bench"
            );
        }
        Ok(run)
    }

    /// The IOs of a run and its ramp, if the ramp was as fast as the run. At least 1.
    pub(crate) fn assumed_ios(&self, run: &Run) -> f64 {
        (run.iops * (run.seconds + f64::from(self.ramp))).max(1.0)
    }

    /// Adds the resource usage per IO to a run.
    fn complete(&self, mut run: Run, load: &Load, used: &UsageDelta, subject: &Subject<'_>) -> Run {
        let ios = self.assumed_ios(&run);
        run.cpu_us_per_io =
            used.processes_us.iter().map(|(name, us)| (name.clone(), *us as f64 / ios)).collect();
        run.cpu_us_per_io.insert(CLIENT.to_owned(), used.client_us as f64 / ios);
        run.cpu_us_per_io
            .insert(TOTAL.to_owned(), (used.client_us + used.daemons_us()) as f64 / ios);
        run.foreign_cpu = used.foreign;
        run.rss_bytes = rss_bytes(subject.processes).filter(|bytes| *bytes > 0);
        if let Some(disk) = used.disk.filter(|_| !load.pattern.writes() && subject.replicas > 0) {
            let share = disk.read_bytes as f64 / (ios * f64::from(load.block_bytes));
            run.figures.insert(FROM_DISK.to_owned(), share);
        }
        if load.pattern.writes() && subject.replicas > 0 {
            let copies = ios * f64::from(subject.replicas);
            run.disk = used.disk.map(|disk| DiskCount {
                flushes_per_1000: disk.flushes as f64 * 1000.0 / copies,
                write_amplification: disk.written_bytes as f64
                    / (copies * f64::from(load.block_bytes)),
            });
            run.flushes_per_1000 = run.flushes_per_1000.or(run.disk.map(|d| d.flushes_per_1000));
            // The kernel's count by process is too high: a small write to a large folio counts as
            // all of the folio.
            run.write_amplification = run.disk.map(|d| d.write_amplification);
        }
        run
    }
}

/// Options of `ogee bench` that name a socket instead of a volume.
const SOCKETS: [&str; 2] = ["--vhost-socket", "--nbd-socket"];
/// Breakdowns of flushes and bytes in the output of `ogee bench`. They are copied unchanged.
const PARTS: [&str; 2] = ["flushes_per_1000_of", "write_amplification_of"];

/// Parses the output of `ogee bench --json`.
fn parse_ogee(text: &str) -> Result<Run> {
    let answer: Value = serde_json::from_str(text.trim())
        .with_context(|| format!("ogee bench answered {text:?}"))?;
    let figure = |key: &str| {
        answer[key].as_f64().with_context(|| format!("ogee bench's answer has no {key}: {text}"))
    };
    let total = answer["cpu_us_per_io"][TOTAL].as_f64();
    let part = |key: &&str| {
        let value = answer.get(*key).filter(|value| !value.is_null())?;
        Some(((*key).to_owned(), value.clone()))
    };
    Ok(Run {
        iops: figure("iops")?,
        mean_us: figure("mean_us")?,
        p50_us: figure("p50_us")?,
        p99_us: figure("p99_us")?,
        p999_us: figure("p999_us")?,
        max_us: figure("max_us")?,
        errors: answer["errors"].as_u64().context("ogee bench's answer has no errors")?,
        seconds: figure("seconds")?,
        cpu_us_per_io: total.map(|us| (TOTAL.to_owned(), us)).into_iter().collect(),
        flushes_per_1000: answer["flushes_per_1000"].as_f64(),
        parts: PARTS.iter().filter_map(part).collect(),
        ..Run::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::RANDWRITE_D32;
    use crate::usage::Disk;

    const ANSWER: &str = r#"{"system":"ogee","load":"randwrite","block_bytes":4096,"depth":32,"jobs":1,"volumes":1,"ios":80000,
        "iops":10000.0,"mean_us":3000.0,"p50_us":2900.0,"p99_us":9000.0,"p999_us":12000.0,"max_us":20000.0,
        "cpu_us_per_io":{"bench":10.0,"total":110.0},"flushes_per_1000":90.0,"flushes_per_1000_of":{"log":80.0},
        "write_amplification_of":null,"write_amplification":48.0,"errors":0,"seconds":8.0}"#;

    fn settings() -> Settings {
        let ogee = PathBuf::from("ogee");
        let folder = PathBuf::from("/");
        Settings { size: 1 << 30, ramp: 2, runtime: 8, realtime: false, ogee, folder }
    }

    #[test]
    fn output_of_ogee_bench_is_parsed_and_a_missing_field_is_named() {
        let run = parse_ogee(ANSWER).expect("read");
        assert_eq!((run.iops, run.p999_us, run.cpu_total()), (10_000.0, 12_000.0, Some(110.0)));
        assert_eq!(run.flushes_per_1000, Some(90.0));
        assert_eq!(run.parts.keys().collect::<Vec<_>>(), ["flushes_per_1000_of"]);
        assert!(parse_ogee("{}").expect_err("no figures").to_string().contains("iops"));
        assert!(parse_ogee("ready").is_err());
    }

    #[test]
    fn use_is_divided_by_all_ios_and_replicas() {
        let used = UsageDelta {
            processes_us: [("cs-1".to_owned(), 8_000_000), ("cs-2".to_owned(), 1_000_000)].into(),
            client_us: 1_000_000,
            foreign: 0.1,
            disk: Some(Disk { flushes: 30_000, written_bytes: 100_000 * 4096 * 6, read_bytes: 0 }),
        };
        let subject = Subject { processes: &[], replicas: 3 };
        let run =
            settings().complete(parse_ogee(ANSWER).expect("read"), &RANDWRITE_D32, &used, &subject);
        assert_eq!(run.cpu_total(), Some(100.0), "10,000 a second for 10 seconds");
        assert_eq!(run.cpu_us_per_io.get("cs-1"), Some(&80.0));
        assert_eq!(run.disk, Some(DiskCount { flushes_per_1000: 100.0, write_amplification: 2.0 }));
        assert_eq!(
            (run.flushes_per_1000, run.write_amplification),
            (Some(90.0), Some(2.0)),
            "flushes by the daemons, bytes by the disk"
        );
        assert_eq!((run.foreign_cpu, run.rss_bytes), (0.1, None));
    }
}
