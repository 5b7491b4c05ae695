//! Measures what the history of a real console costs while all guests are busy.

use crate::World;
use anyhow::{Result, ensure};
use ogee_testkit::ports::Port;
use ogee_testkit::process::{Process, tied};
use ogee_testkit::{cluster, paths};
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

/// The share of one core that the history may take.
const CPU_PERCENT_MAX: f64 = 3.0;

/// Runs a console for `duration`, and prints its CPU time, its memory and what it has written.
pub(crate) async fn measure_history(world: &World, duration: Duration) -> Result<()> {
    let folder = paths::scratch()?;
    let listen = Port::reserve()?;
    let nodes = Vec::from_iter(world.ports.iter().map(|port| port.addr.to_string()));
    let mut command = tied(cluster::binary()?);
    command.args(["daemon", "console", "--mds", &nodes.join(",")]);
    command.args(["--listen", &listen.addr.to_string(), "--state-dir"]).arg(folder.path());
    let console = Process::spawn(&mut command, &paths::logs()?.join("mds-load-console.log"))?;
    tokio::time::sleep(duration).await;

    let process = procfs::process::Process::new(console.id().cast_signed())?;
    let stat = process.stat()?;
    let cpu_seconds = (stat.utime + stat.stime) as f64 / procfs::ticks_per_second() as f64;
    let percent = 100.0 * cpu_seconds / duration.as_secs_f64();
    let resident_mib = process.status()?.vmhwm.unwrap_or(0) >> 10;
    let volumes: usize = world.attached.lock().values().map(Vec::len).sum();
    let written_bytes = folder.path().join("history/volumes-10s").metadata()?.blocks() * 512;
    println!(
        "\nthe console's history of {volumes} busy volumes: {percent:.1} % of a core, \
         {resident_mib} MiB of memory, {} KiB written for their last hour",
        written_bytes >> 10
    );
    if !world.args.outcomes_only {
        // A record has at least a key and one value. Otherwise nothing has been measured.
        ensure!(written_bytes >= 12 * volumes as u64, "the console has not recorded the volumes");
        ensure!(percent < CPU_PERCENT_MAX, "the history takes {percent:.1} % of a core");
    }
    Ok(())
}
