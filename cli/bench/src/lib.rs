//! `ogee volume bench`: puts load on volumes and reports the results.
//!
//! | file | what |
//! | --- | --- |
//! | `args.rs` | the arguments |
//! | `target.rs`, `sdk_target.rs` | the device interface; a volume through the SDK |
//! | `vhost_target.rs` | a vhost-user-blk device, without a virtual machine |
//! | `plan.rs` | chooses the next IO |
//! | `job.rs`, `phase.rs` | the load loop; its threads |
//! | `pattern.rs`, `ledger.rs`, `verifier.rs` | `--verify`: data, valid generations, results |
//! | `tally.rs` | counts and latencies |
//! | `procs.rs`, `scrape.rs` | resource usage from `/proc`; flushes and bytes from `/metrics` |
//! | `live.rs` | the progress line |
//! | `report.rs` | table and JSON |
//!
//! Invariants: measurements cover the interval between two samples taken under load. The report is
//! printed even if IO failed; the exit code shows the failure. Volumes are detached at the end.

mod args;
mod job;
mod ledger;
mod live;
mod pattern;
mod phase;
mod plan;
mod procs;
mod report;
mod scrape;
mod sdk_target;
mod tally;
mod target;
mod verifier;
mod vhost_target;

pub use args::{BenchArgs, EXAMPLES};
pub use procs::Process;
pub use report::Report;

use futures_util::future::LocalBoxFuture;
use job::{BenchDevice, JobSpec, Region};
use ogee_cli_support::error::{CliError, ErrorKind};
use ogee_cli_support::open::{close_volume, open_volume};
use ogee_cli_support::sdk_error::call_failed;
use ogee_client::{Cluster, OpenMode};
use ogee_common::name::VolumeRef;
use ogee_common::rng;
use ogee_common::size::ByteLen;
use ogee_os::signals::StopSignals;
use ogee_proto::mds as m;
use phase::{PhaseOutcome, PhaseRunner};
use plan::{Blocks, IoKind, IoPlan, Order};
use scrape::{Amplification, Flushes, Observation};
use sdk_target::SdkSource;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use target::Source;
use verifier::Verifier;
use vhost_target::{VhostOptions, VhostSource};

/// IOs in flight per volume during prefill and read-back.
const SWEEP_DEPTH: usize = 16;
/// IO size during prefill and read-back, unless a block is larger.
const SWEEP_BYTES: u64 = 1 << 20;

/// What a benchmark needs from the command that runs it.
pub trait BenchContext {
    /// Connects to the cluster.
    fn cluster(&self, io_timeout: Duration) -> Result<Cluster, CliError>;
    /// The cluster's daemons on this machine, whose costs are measured too.
    fn daemons(&self) -> Result<Vec<Process>, CliError>;
    /// Whether to hide the progress line.
    fn is_quiet(&self) -> bool;
    /// Prints the report.
    fn print(&self, report: &Report) -> Result<(), CliError>;
}

/// Runs `ogee volume bench`. Failed IO and wrong data cause an error only after the report is
/// printed.
pub fn run(
    context: &dyn BenchContext,
    args: BenchArgs,
) -> LocalBoxFuture<'_, Result<(), CliError>> {
    Box::pin(async move {
        args.validate()?;
        let args = &args;
        let signals = &mut StopSignals::listen()?;
        if let Some(socket) = &args.vhost_socket {
            let processes = processes(context, args)?;
            let source = VhostSource::connect(&vhost_options(args, socket.clone()))?;
            let bench = Bench::new(args, vec![source], context.is_quiet())?;
            let report = bench.run(&processes, 1, signals).await?;
            show(context, Report { system: "vhost-user-blk", volumes: 1, ..report })
        } else {
            measure_volumes(context, args, signals).await
        }
    })
}

async fn measure_volumes(
    context: &dyn BenchContext,
    args: &BenchArgs,
    signals: &mut StopSignals,
) -> Result<(), CliError> {
    let cluster = context.cluster(args.io_timeout())?;
    let mut volumes = Vec::with_capacity(args.volumes.len());
    let mode =
        if args.is_read_only() { OpenMode::ReadOnly } else { OpenMode::ReadWrite { steal: false } };
    let open_and_measure = async {
        let mut sources = Vec::new();
        for name in &args.volumes {
            let volume = open_volume(&cluster, name, mode).await?;
            sources.push(SdkSource { name: name.to_string(), device: volume.clone() });
            volumes.push(volume);
        }
        let processes = processes(context, args)?;
        let replicas = replicas(&cluster, &args.volumes[0]).await?;
        let bench = Bench::new(args, sources, context.is_quiet())?;
        show(context, bench.run(&processes, replicas, signals).await?)
    };
    let mut done = open_and_measure.await;
    for volume in &volumes {
        done = done.and(close_volume(volume).await);
    }
    done
}

fn io_bytes(bytes: u64) -> usize {
    usize::try_from(bytes).expect("an IO is bounded by IO_BYTES_MAX")
}

fn vhost_options(args: &BenchArgs, socket: PathBuf) -> VhostOptions {
    let sweeps = args.prefill || args.verify;
    let depth = if sweeps { SWEEP_DEPTH.max(args.iodepth as usize) } else { args.iodepth as usize };
    let depth = u16::try_from(depth).unwrap_or(u16::MAX);
    let io_bytes_max = io_bytes(if sweeps { SWEEP_BYTES.max(args.bs) } else { args.bs });
    VhostOptions { socket, num_queues: args.num_queues(), depth, io_bytes_max }
}

/// Prints the report. Returns an error if any IO failed or any data was wrong.
fn show(context: &dyn BenchContext, report: Report) -> Result<(), CliError> {
    context.print(&report)?;
    match report.errors {
        0 => Ok(()),
        n => {
            let first = report.first_error.unwrap_or_default();
            Err(CliError::new(ErrorKind::Failure, format!("{n} errors; the first: {first}")))
        }
    }
}

/// The processes to monitor: this one, those in `--pids`, and the daemons of a dev cluster.
fn processes(context: &dyn BenchContext, args: &BenchArgs) -> Result<Vec<Process>, CliError> {
    let mut all =
        vec![Process { name: "bench".to_owned(), pid: std::process::id(), metrics: None }];
    all.extend(args.pids.iter().cloned());
    for daemon in context.daemons()? {
        if !all.iter().any(|p| p.pid == daemon.pid) {
            all.push(daemon);
        }
    }
    Ok(all)
}

/// The replica count of the volume's pool.
async fn replicas(cluster: &Cluster, volume: &VolumeRef) -> Result<u32, CliError> {
    let failed = |e| call_failed(&format!("find the pool of {volume}"), &e);
    let request = m::StatVolumeRequest { path: volume.path.to_string() };
    let volume = cluster.mds().stat_volume(request).await.map_err(failed)?;
    let pools = cluster.mds().list_pools().await.map_err(failed)?;
    let pool = pools.pools.iter().find(|p| p.id == volume.pool);
    Ok(pool.map_or(ogee_common::limits::REPLICAS_DEFAULT, |p| p.replicas))
}

pub(crate) struct Bench<'a, S> {
    args: &'a BenchArgs,
    devices: Vec<BenchDevice<S>>,
    quiet: bool,
}

impl<'a, S: Source> Bench<'a, S> {
    /// Fails with [`ErrorKind::Usage`] if the working set does not fit a device.
    pub(crate) fn new(args: &'a BenchArgs, sources: Vec<S>, quiet: bool) -> Result<Self, CliError> {
        let run = rng::nonzero_u64();
        let mut devices = Vec::new();
        for (volume, source) in (0u64..).zip(sources) {
            let region = region(args, &source)?;
            let blocks = usize::try_from(region.blocks).unwrap_or(usize::MAX);
            let verifier = args.verify.then(|| Arc::new(Verifier::new(run, volume, blocks)));
            devices.push(BenchDevice { source, region, verifier });
        }
        Ok(Self { args, devices, quiet })
    }

    /// Runs the prefill, the load and the read-back, and returns the report.
    ///
    /// # Errors
    /// A device cannot be opened, or a signal interrupts the run.
    pub(crate) async fn run(
        &self,
        processes: &[Process],
        replicas: u32,
        signals: &mut StopSignals,
    ) -> Result<Report, CliError> {
        let args = self.args;
        let mut phases = PhaseRunner { quiet: self.quiet, threads: args.threads.into(), signals };
        let mut sweeps = vec![];
        if args.prefill {
            sweeps.push(phases.sweep("prefill", self.sweep(IoKind::Write)).await?);
        }
        let observe = || Observation::take(processes);
        let load = phases.run(&args.rw.name(), args.timing(), self.load(), observe).await?;
        if args.verify {
            sweeps.push(phases.sweep("read back", self.sweep(IoKind::Read)).await?);
        }
        let mut report = self.report(&load, processes, replicas);
        for sweep in sweeps {
            report.errors += sweep.errors;
            report.first_error = report.first_error.or(sweep.first_error);
        }
        for BenchDevice { source, verifier, .. } in &self.devices {
            let Some(verifier) = verifier else { continue };
            let (checked, wrong, first) = verifier.found();
            *report.verified_blocks.get_or_insert(0) += checked;
            report.errors += wrong;
            let first = first.map(|mismatch| format!("{}: {mismatch}", source.name()));
            report.first_error = report.first_error.or(first);
        }
        Ok(report)
    }

    fn load(&self) -> Vec<JobSpec<S>> {
        let args = self.args;
        let mix = self.args.mix();
        let mut jobs = Vec::new();
        for (i, device) in (0u64..).zip(&self.devices) {
            for job in 0..u64::from(args.numjobs) {
                let blocks = match mix.order {
                    Order::Random => device.region.all(),
                    Order::Sequential => share(device.region.blocks, job, args.numjobs.into()),
                };
                let seed = args.seed ^ i.rotate_left(32) ^ job.rotate_left(48);
                let plan = IoPlan::load(mix, blocks, seed);
                let depth = args.iodepth as usize;
                let ios_max = args.number_ios.unwrap_or(u64::MAX);
                jobs.push(JobSpec {
                    device: device.clone(),
                    plan,
                    ios_max,
                    depth,
                    stride: 1,
                    seed,
                });
            }
        }
        jobs
    }

    /// One job for each volume, which writes or reads every block once.
    fn sweep(&self, kind: IoKind) -> Vec<JobSpec<S>> {
        let job = |(i, device): (u64, &BenchDevice<S>)| {
            let stride = (SWEEP_BYTES / device.region.block_bytes as u64).max(1);
            let plan = IoPlan::sweep(kind, device.region.all(), stride);
            let seed = self.args.seed ^ i;
            JobSpec {
                device: device.clone(),
                plan,
                ios_max: u64::MAX,
                depth: SWEEP_DEPTH,
                stride,
                seed,
            }
        };
        (0u64..).zip(&self.devices).map(job).collect()
    }

    fn report(
        &self,
        load: &PhaseOutcome<Observation>,
        processes: &[Process],
        replicas: u32,
    ) -> Report {
        let all = load.tally.all().row(load.seconds);
        let mut report = Report::new(self.args, all, load.seconds);
        let row = |kind| load.tally.row(kind, load.seconds);
        report.read = row(IoKind::Read);
        report.write = row(IoKind::Write);
        report.discard = row(IoKind::Discard);
        report.flush = row(IoKind::Flush);
        report.errors = load.tally.errors;
        report.first_error = load.tally.first_error.clone();
        if let Some((first, last)) = &load.observed {
            report.add_processes(processes, &first.sample, &last.sample);
            let writes = report.write.map_or(0, |w| w.ios) * u64::from(replicas);
            let bytes = writes * self.args.bs;
            if let Some(counters) = Observation::between(processes, first, last) {
                report.flushes_per_1000_of = Flushes::of(&counters, writes);
                report.flushes_per_1000 = report.flushes_per_1000_of.map(|f| f.sum());
                report.write_amplification_of = Amplification::of(&counters, bytes);
            }
            report.write_amplification = report.write_amplification_of.map(|a| a.sum());
        }
        report
    }
}

/// The working set on a device.
fn region(args: &BenchArgs, source: &impl Source) -> Result<Region, CliError> {
    let size = source.size_bytes();
    let room = size.saturating_sub(args.offset);
    let used = args.size.unwrap_or(room);
    let blocks = used / args.bs;
    if used > room || blocks < u64::from(args.numjobs) {
        let name = source.name();
        let [size, used, offset] = [size, used, args.offset].map(ByteLen);
        let text = format!(
            "invalid working set of {used} at offset {offset}: it must fit into {name} ({size}) \
             and have at least one block per job"
        );
        return Err(CliError::new(ErrorKind::Usage, text));
    }
    Ok(Region { offset: args.offset, block_bytes: io_bytes(args.bs), blocks })
}

/// The blocks assigned to one of several sequential jobs.
fn share(blocks: u64, job: u64, jobs: u64) -> Blocks {
    let from = blocks * job / jobs;
    let to = blocks * (job + 1) / jobs;
    Blocks { first: from, count: to - from }
}

#[cfg(test)]
mod tests;
