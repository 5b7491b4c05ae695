//! Runs fio, the load generator for Ceph and the raw disk, and parses its output.
//!
//! Invariants: as with `ogee bench`, random IO may hit a block twice, and every run has its own
//! seed. If fio reports an error, the run counts as failed.

use crate::generator::Settings;
use crate::load::Load;
use crate::row::Run;
use anyhow::{Context, Result, ensure};
use ogee_testkit::process::tied;
use serde_json::Value;
use std::process::Stdio;

/// fio's arguments for a load, followed by `engine`.
pub(crate) fn arguments(
    settings: &Settings,
    load: &Load,
    seed: u64,
    engine: &[&str],
) -> Vec<String> {
    let mut all = vec![
        format!("--name={}", load.name),
        format!("--rw={}", load.pattern.rw()),
        format!("--bs={}", load.block_bytes),
        format!("--iodepth={}", load.depth),
        format!("--size={}", settings.size),
        format!("--ramp_time={}", settings.ramp),
        format!("--runtime={}", settings.runtime),
        format!("--randseed={seed}"),
    ];
    let always = "--time_based --norandommap --lat_percentiles=1 --clat_percentiles=0 \
        --percentile_list=50:99:99.9 --output-format=json --group_reporting";
    all.extend(always.split(' ').chain(engine.iter().copied()).map(str::to_owned));
    all
}

/// Writes the whole working set once.
pub(crate) fn fill(engine: &[&str], size: u64, env: &[(&str, String)]) -> Result<()> {
    let mut command = tied("fio");
    command.args(["--name=fill", &format!("--size={size}"), "--end_fsync=1"]);
    command.args(["--rw=write", "--bs=1M", "--iodepth=16", "--output-format=json"]).args(engine);
    let output =
        command.envs(env.iter().cloned()).stdin(Stdio::null()).output().context("run fio")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "fio could not fill {engine:?}: {stderr}");
    Ok(())
}

/// Parses fio's output. The result has no CPU or disk usage yet.
///
/// If a sync follows each write, the two count as one IO. The mean is then exact. Percentiles and
/// the maximum are the sums of both parts, so they are estimates.
pub(crate) fn parse(text: &str, load: &Load) -> Result<Run> {
    // fio prints warnings before the document.
    let document = text.find('{').map_or(text, |at| &text[at..]);
    let answer: Value =
        serde_json::from_str(document).with_context(|| format!("fio answered {text:?}"))?;
    let job = answer.pointer("/jobs/0").context("fio's answer has no job")?;
    let side = &job[if load.pattern.writes() { "write" } else { "read" }];
    let figure = |value: &Value, key: &str| {
        value[key].as_f64().with_context(|| format!("fio's answer has no {key}"))
    };
    let iops = figure(side, "iops")?;
    ensure!(iops > 0.0, "fio did no IO: {text:?}");
    let sync = &job["sync"]["lat_ns"];
    let synced = sync["N"].as_u64().unwrap_or(0) > 0;
    let sum = |pick: &dyn Fn(&Value) -> Result<f64>| -> Result<f64> {
        let own = pick(&side["lat_ns"])?;
        Ok((if synced { own + pick(sync)? } else { own }) / 1000.0)
    };
    let percentile = |key: &'static str| move |v: &Value| figure(&v["percentile"], key);
    Ok(Run {
        iops,
        mean_us: sum(&|v| figure(v, "mean"))?,
        p50_us: sum(&percentile("50.000000"))?,
        p99_us: sum(&percentile("99.000000"))?,
        p999_us: sum(&percentile("99.900000"))?,
        max_us: sum(&|v| figure(v, "max"))?,
        errors: u64::from(job["error"].as_i64() != Some(0)),
        seconds: figure(side, "runtime")? / 1000.0,
        ..Run::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::{RANDREAD_D32, RANDWRITE_D1, RANDWRITE_D32};

    /// fio 3.33, `--ioengine=psync --direct=1 --fdatasync=1`, on a busy machine.
    const FDATASYNC: &str = include_str!("fio-fdatasync.json");

    #[test]
    fn a_recorded_answer_is_read_with_its_syncs() {
        let run = parse(FDATASYNC, &RANDWRITE_D1).expect("read");
        assert!((run.iops - 290.20979).abs() < 1e-5);
        assert!((run.mean_us - (256.887_137_694 + 3_183.981_067_126)).abs() < 1e-6);
        assert!((run.p50_us - (101.888 + 3883.008)).abs() < 1e-9);
        assert!((run.p999_us - (4014.080 + 7897.088)).abs() < 1e-9);
        assert!((run.max_us - (4008.600 + 7895.069)).abs() < 1e-9);
        assert_eq!((run.errors, run.seconds), (0, 2.002));
    }

    #[test]
    fn warnings_are_skipped_and_failures_are_seen() {
        let run =
            parse(&format!("fio: this platform is odd\n{FDATASYNC}"), &RANDWRITE_D1).expect("read");
        assert_eq!(run.errors, 0);
        let failed = FDATASYNC.replace("\"error\": 0", "\"error\": 5");
        assert_eq!(parse(&failed, &RANDWRITE_D1).expect("read").errors, 1);
        assert!(parse(FDATASYNC, &RANDREAD_D32).is_err(), "it did no reads");
        assert!(parse("{}", &RANDWRITE_D1).is_err());
        assert!(parse("no such file", &RANDWRITE_D1).is_err());
    }

    #[test]
    fn arguments_name_the_load() {
        let settings = Settings {
            size: 1 << 30,
            ramp: 1,
            runtime: 8,
            realtime: false,
            ogee: "ogee".into(),
            folder: "/".into(),
        };
        let engine = crate::raw::engine(&RANDWRITE_D32);
        let line = arguments(&settings, &RANDWRITE_D32, 3, engine).join(" ");
        for part in [
            "--rw=randwrite",
            "--bs=4096",
            "--iodepth=32",
            "--size=1073741824",
            "--randseed=3",
            "--time_based",
            "--direct=1",
        ] {
            assert!(line.contains(part), "{part} in {line}");
        }
    }
}
