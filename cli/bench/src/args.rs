//! Arguments of `ogee volume bench`. They use fio's names where fio has an equivalent.

use super::phase::Timing;
use super::plan::{IoKind, Mix, Order};
use super::procs::Process;
use clap::{Args, ValueEnum};
use ogee_cli_support::duration;
use ogee_cli_support::error::{CliError, ErrorKind};
use ogee_common::limits::{IO_BYTES_MAX, SECTOR_BYTES};
use ogee_common::name::VolumeRef;
use ogee_common::size::{ByteLen, parse_bytes};
use std::path::PathBuf;
use std::time::Duration;

/// Limit on IOs in flight across all jobs. Each needs a buffer.
const IN_FLIGHT_MAX: usize = 65_536;
/// Limit on the total size of all buffers.
const BUFFER_BYTES_MAX: u64 = 4 << 30;

/// Examples for `--help`.
pub const EXAMPLES: &str = "\
Examples:
  ogee volume create b1 --size 16G && ogee volume bench b1 --rw randwrite --iodepth 32 --size 4G --prefill
  ogee volume bench b1 --rw randread --bs 4k --iodepth 1 --runtime 30 --json
  ogee volume bench b1 b2 b3 b4 --rw randrw --rwmixread 70 --iodepth 16 --numjobs 2
  ogee volume bench b1 --rw write --bs 1M --iodepth 16
  ogee volume bench b1 --rw randwrite --iodepth 32 --size 1G --verify --runtime 60
  ogee volume bench --vhost-socket /run/ogee/vm1.sock --queues 4 --numjobs 4 --rw randread --iodepth 32

Every load except pure reads overwrites the volumes' data.
The report includes the CPU time, memory and flushes of a dev cluster's daemons (--dir or
./ogee-dev). For another cluster, name its local processes and their metrics addresses: --pids
cs-1=4711@127.0.0.1:9100,mds-1=4712.
If IO fails or data is wrong, the report is still printed and the exit code is 1.";

/// The IO pattern.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Load {
    /// Sequential reads.
    Read,
    /// Sequential writes.
    Write,
    /// Random reads.
    Randread,
    /// Random writes.
    Randwrite,
    /// Sequential reads and writes, mixed.
    Rw,
    /// Random reads and writes, mixed.
    Randrw,
    /// Sequential discards.
    Trim,
    /// Random discards.
    Randtrim,
}

impl Load {
    /// As on the command line.
    pub(crate) fn name(self) -> String {
        self.to_possible_value().expect("clap skips no variant").get_name().to_owned()
    }
}

/// Arguments of `ogee volume bench`.
#[derive(Debug, Clone, Args)]
pub struct BenchArgs {
    /// Volumes to test; read-only workloads also accept snapshots
    #[arg(value_name = "VOLUME[@SNAPSHOT]", value_parser = VolumeRef::parse, required_unless_present = "vhost_socket")]
    pub(crate) volumes: Vec<VolumeRef>,
    /// Test the vhost-user-blk device at this socket instead; works with any back end and needs no
    /// cluster
    #[arg(long, value_name = "PATH", conflicts_with = "volumes")]
    pub(crate) vhost_socket: Option<PathBuf>,
    /// Number of device queues; each job needs one
    #[arg(long = "queues", value_name = "N", value_parser = clap::value_parser!(u16).range(1..=64))]
    num_queues: Option<u16>,
    /// IO pattern
    #[arg(long, value_enum, default_value = "randread")]
    pub(crate) rw: Load,
    /// Percentage of reads in rw and randrw
    #[arg(long, value_name = "PERCENT", default_value_t = 50, value_parser = clap::value_parser!(u32).range(0..=100))]
    pub(crate) rwmixread: u32,
    /// Size of each IO
    #[arg(long, value_name = "BYTES", default_value = "4k", value_parser = parse_bytes)]
    pub(crate) bs: u64,
    /// IOs in flight per job
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) iodepth: u32,
    /// Jobs per volume, each with its own connections; sequential jobs split the working set
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) numjobs: u32,
    /// Threads that the jobs are spread over
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=256))]
    pub(crate) threads: u16,
    /// How long to measure
    #[arg(long, value_name = "DURATION", default_value_t = 10)]
    #[arg(value_parser = duration::SECONDS.parser::<u32>(1..=1_000_000))]
    runtime: u32,
    /// End each job after this many IOs, including flushes and the warm-up
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) number_ios: Option<u64>,
    /// Warm-up before the measurement
    #[arg(long, value_name = "DURATION", default_value_t = 1)]
    #[arg(value_parser = duration::SECONDS.parser::<u32>(0..=1_000_000))]
    ramp: u32,
    /// Bytes to use of each volume; defaults to everything from --offset on
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    pub(crate) size: Option<u64>,
    /// First byte to use
    #[arg(long, value_name = "BYTES", default_value = "0", value_parser = parse_bytes)]
    pub(crate) offset: u64,
    /// Each job flushes after this many writes; 0: never (every write is already durable)
    #[arg(long, value_name = "WRITES", default_value_t = 0)]
    fsync: u32,
    /// Order of random IO; the same seed gives the same order
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// Write a known pattern, verify it on every read, and read everything back at the end
    #[arg(long)]
    pub(crate) verify: bool,
    /// Write the whole working set once before the run
    #[arg(long)]
    pub(crate) prefill: bool,
    /// Fail an IO after this long without progress (30s, 5m)
    #[arg(long, value_name = "DURATION", default_value_t = 60)]
    #[arg(value_parser = duration::SECONDS.parser::<u32>(1..=u32::MAX))]
    io_timeout: u32,
    /// Processes whose CPU, memory and written bytes are reported, with the address of their
    /// metrics; chunkservers are those whose names begin with cs
    #[arg(long, value_name = "NAME=PID[@ADDR]", value_delimiter = ',', value_parser = Process::parse)]
    pub(crate) pids: Vec<Process>,
}

impl BenchArgs {
    pub(crate) fn mix(&self) -> Mix {
        let read_percent = match self.rw {
            Load::Read | Load::Randread => 100,
            Load::Rw | Load::Randrw => self.rwmixread,
            Load::Write | Load::Randwrite | Load::Trim | Load::Randtrim => 0,
        };
        let order = match self.rw {
            Load::Read | Load::Write | Load::Rw | Load::Trim => Order::Sequential,
            Load::Randread | Load::Randwrite | Load::Randrw | Load::Randtrim => Order::Random,
        };
        let trims = matches!(self.rw, Load::Trim | Load::Randtrim);
        let change = if trims { IoKind::Discard } else { IoKind::Write };
        Mix { order, change, read_percent, flush_every: self.fsync }
    }

    pub(crate) fn timing(&self) -> Timing {
        let [ramp, runtime] = [self.ramp, self.runtime].map(|s| Duration::from_secs(s.into()));
        Timing { ramp, runtime }
    }

    pub(crate) fn io_timeout(&self) -> Duration {
        Duration::from_secs(self.io_timeout.into())
    }

    pub(crate) fn num_queues(&self) -> u16 {
        self.num_queues.unwrap_or(1)
    }

    pub(crate) const fn is_read_only(&self) -> bool {
        matches!(self.rw, Load::Read | Load::Randread) && !self.prefill
    }

    /// Checks the constraints that clap cannot express.
    pub(crate) fn validate(&self) -> Result<(), CliError> {
        let sector = u64::from(SECTOR_BYTES);
        let is_bad_size =
            self.bs == 0 || self.bs > u64::from(IO_BYTES_MAX) || !self.bs.is_multiple_of(sector);
        let jobs = self.volumes.len().max(1) * self.numjobs as usize;
        let in_flight = jobs.saturating_mul(self.iodepth as usize);
        let buffers = self.bs.saturating_mul(in_flight as u64);
        let twice = self.volumes.iter().enumerate().find(|(i, v)| self.volumes[..*i].contains(v));
        let problem = if is_bad_size {
            let most = ByteLen(IO_BYTES_MAX.into());
            format!("--bs {}: a multiple of {sector} up to {most} is needed", self.bs)
        } else if !self.offset.is_multiple_of(sector) {
            format!("--offset {}: a multiple of {sector} is needed", self.offset)
        } else if in_flight > IN_FLIGHT_MAX {
            format!("{in_flight} IOs in flight; at most {IN_FLIGHT_MAX} are possible")
        } else if buffers > BUFFER_BYTES_MAX {
            let buffers = ByteLen(buffers);
            let most = ByteLen(BUFFER_BYTES_MAX);
            format!("{buffers} of buffers for all IOs in flight; at most {most} are possible")
        } else if let Some((_, volume)) = twice {
            format!("{volume} is named twice; for more load on it use --numjobs")
        } else if self.vhost_socket.is_none() && self.num_queues.is_some() {
            "--queues is for --vhost-socket".to_owned()
        } else if self.vhost_socket.is_some() && self.numjobs > self.num_queues().into() {
            let queues = self.num_queues();
            format!("{} jobs on {queues} queues; each job needs one: --queues", self.numjobs)
        } else if self.verify && self.mix().change == IoKind::Discard {
            "--verify cannot check discarded blocks; use a load that writes".to_owned()
        } else if self.verify && self.is_read_only() {
            "--verify of a load that only reads needs --prefill: what others wrote cannot be checked".to_owned()
        } else {
            return Ok(());
        };
        Err(CliError::new(ErrorKind::Usage, problem))
    }
}
