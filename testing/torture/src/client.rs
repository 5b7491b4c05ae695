//! A client process of the torture test. In a loop, it attaches a volume, reads and writes at
//! random, and then loses or releases the volume.
//!
//! The director starts it as `client NUMBER MDS VOLUME SEED FILE`. It exits at EOF on stdin. It
//! appends every request to FILE before sending it. Invariants: the seed determines everything but
//! the order of replies. Expected errors (such as fenced, timed out, closed) are only recorded; any
//! other error ends the process with a message.

use anyhow::{Context, Result, bail};
use ogee_client::{Cluster, ClusterConfig, IoError, IoErrorKind, OpenMode, Volume};
use ogee_common::clock;
use ogee_common::name::VolumeRef;
use ogee_history::{Recorded, Recorder, Target};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::io::{Read, Write};
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Default number of requests in flight.
pub const WORKERS: usize = 6;
/// Maximum sectors of a small request, enough to cross page and chunk boundaries.
const SECTORS_MAX: u32 = 96;
/// Pages of a large request: 256 KiB to 1 MiB. Only these reach a chunkserver's frame arena.
const LARGE_PAGES: RangeInclusive<u32> = 64..=256;
/// One request in so many is large. More would slow the checker, which follows every sector.
const LARGE_ONE_IN: u32 = 64;
/// Size in sectors of a hot spot, where requests collide.
const HOT: u32 = 160;
/// Sectors of a chunk.
const CHUNK: u32 = 32_768;

/// A client's arguments.
#[derive(Debug, Clone)]
pub struct ClientArgs {
    /// Its client number, which is part of its operation ids.
    pub number: u32,
    /// Addresses of the MDS.
    pub mds: Vec<String>,
    /// The volume it uses.
    pub volume: String,
    /// Seeds all random choices.
    pub seed: u64,
    /// Path of its history file.
    pub file: String,
    /// Requests in flight.
    pub workers: usize,
}

impl ClientArgs {
    /// Reads the arguments after the word `client`.
    pub(super) fn parse(mut words: impl Iterator<Item = String>) -> Result<Self> {
        let mut next = |what: &str| words.next().with_context(|| format!("client: no {what}"));
        let number = next("number")?.parse().context("client: number")?;
        let mds = next("MDS")?.split(',').map(str::to_owned).collect();
        let volume = next("volume")?;
        let seed = next("seed")?.parse().context("client: seed")?;
        Ok(Self { number, mds, volume, seed, file: next("file")?, workers: WORKERS })
    }
}

/// Returns a flag that is set at EOF on stdin.
pub(super) fn stop_flag() -> Arc<AtomicBool> {
    let stop = Arc::new(AtomicBool::new(false));
    let flag = stop.clone();
    std::thread::spawn(move || {
        let mut rest = vec![];
        // A read error counts as EOF.
        drop(std::io::stdin().read_to_end(&mut rest));
        flag.store(true, Ordering::Relaxed);
    });
    stop
}

/// Connects to the cluster. Returns `None` on failure.
pub(super) async fn connect(mds: &[String], timeout: Option<Duration>) -> Option<Cluster> {
    let config = ClusterConfig {
        mds: mds.to_vec(),
        description: "torture".to_owned(),
        io_timeout: timeout,
        ..ClusterConfig::default()
    };
    Cluster::connect(config).await.ok()
}

/// The client's main function. Fails only on unexpected errors.
pub async fn run(args: ClientArgs, stop: Arc<AtomicBool>) -> Result<()> {
    let mut rng = StdRng::seed_from_u64(args.seed);
    let recorder = Recorder::to_file(args.number, Path::new(&args.file))?;
    let name = VolumeRef::parse(&args.volume).context("the volume's name")?;
    let mut attached =
        std::fs::File::create(format!("{}.attached", args.file)).context("note attaches")?;
    while !stop.load(Ordering::Relaxed) {
        // Half of the attaches have no IO timeout, like guests.
        let timeout = rng.random_bool(0.5).then_some(Duration::from_secs(6));
        let pause = Duration::from_millis(rng.random_range(0..2_500));
        let opened = match connect(&args.mds, timeout).await {
            Some(cluster) => {
                Volume::open(&cluster, &name, OpenMode::ReadWrite { steal: true }).await.ok()
            }
            None => None,
        };
        if let Some(volume) = opened {
            let info = volume.attach_info().clone();
            writeln!(attached, "{} {}", info.volume.0, info.layer.0).context("note an attach")?;
            let target = Target::Layer(info.layer.0);
            let disk = Recorded {
                device: volume.clone(),
                recorder: recorder.clone(),
                target,
                epoch: info.epoch.0,
            };
            let duration = Duration::from_millis(rng.random_range(1_500..14_000));
            work(&disk, &mut rng, (duration, args.workers), &stop).await?;
            if rng.random_bool(0.6) {
                // A failed detach is equivalent to skipping it.
                drop(tokio::time::timeout(Duration::from_secs(8), volume.detach()).await);
            }
        }
        tokio::time::sleep(pause).await;
    }
    Ok(())
}

/// Reads and writes at random until `duration` is over, the volume is lost, or `stop` is set. Drops
/// requests that still hang afterwards. Fails only on unexpected errors.
pub(super) async fn work(
    disk: &Recorded<Volume>,
    rng: &mut StdRng,
    (duration, workers): (Duration, usize),
    stop: &Arc<AtomicBool>,
) -> Result<()> {
    let over = Arc::new(AtomicBool::new(false));
    let sectors = u32::try_from(ogee_client::BlockDevice::info(&disk.device).size_bytes / 512)
        .context("a small volume")?;
    let deadline = clock::now() + duration;
    let start = |_| {
        let worker = TortureWorker {
            disk: disk.for_thread(),
            rng: StdRng::seed_from_u64(rng.random()),
            sectors,
            over: over.clone(),
            stop: stop.clone(),
        };
        tokio::spawn(worker.run(deadline))
    };
    let workers: Vec<_> = (0..workers).map(start).collect();
    let abort_at = deadline + Duration::from_secs(4);
    for mut worker in workers {
        match tokio::time::timeout_at(abort_at, &mut worker).await {
            Ok(ended) => ended.context("a worker panicked")??,
            Err(_) => worker.abort(),
        }
    }
    Ok(())
}

struct TortureWorker {
    disk: Recorded<Volume>,
    rng: StdRng,
    sectors: u32,
    over: Arc<AtomicBool>,
    stop: Arc<AtomicBool>,
}

impl TortureWorker {
    async fn run(mut self, deadline: clock::Instant) -> Result<()> {
        while clock::now() < deadline
            && !self.over.load(Ordering::Relaxed)
            && !self.stop.load(Ordering::Relaxed)
        {
            // Sometimes abandon a request, which makes its outcome unknown.
            let timeout_ms = if self.rng.random_range(0..40) == 0 {
                self.rng.random_range(0..30)
            } else {
                3_600_000
            };
            let (first, count) = self.random_range();
            let disk = &self.disk;
            let kind = self.rng.random_range(0..20);
            let io = async {
                match kind {
                    0..=8 => disk.write(first, count).await,
                    9 => disk.discard(first, count).await,
                    10 => disk.write_zeroes(first, count).await,
                    _ => disk.read(first, count).await,
                }
            };
            if let Ok(done) = tokio::time::timeout(Duration::from_millis(timeout_ms), io).await
                && let Err(error) = done?
            {
                self.failed(&error)?;
            }
            let pause = self.rng.random_range(0..24);
            tokio::time::sleep(Duration::from_millis(pause)).await;
        }
        Ok(())
    }

    fn random_range(&mut self) -> (u32, u32) {
        // The simulation lowers the limit for large writes instead.
        let is_large = !ogee_common::sim::running() && self.rng.random_ratio(1, LARGE_ONE_IN);
        let count = match self.rng.random_range(0..4) {
            _ if is_large => 8 * self.rng.random_range(LARGE_PAGES),
            0 => self.rng.random_range(1..=SECTORS_MAX),
            1 => self.rng.random_range(1..=7),
            _ => 8,
        };
        let chunks = self.sectors / CHUNK;
        let first = if self.rng.random_bool(0.7) {
            // Near a chunk boundary, including the ends of the volume.
            let bound = self.rng.random_range(0..=chunks) * CHUNK;
            bound.saturating_sub(HOT / 2) + self.rng.random_range(0..HOT)
        } else {
            self.rng.random_range(0..self.sectors)
        };
        let first = if count == 8 || is_large { first - first % 8 } else { first };
        (first.min(self.sectors - count), count)
    }

    fn failed(&self, error: &IoError) -> Result<()> {
        match error.kind {
            IoErrorKind::Fenced | IoErrorKind::Closed | IoErrorKind::Gone => {
                self.over.store(true, Ordering::Relaxed)
            }
            IoErrorKind::TimedOut | IoErrorKind::NoSpace => {}
            IoErrorKind::Corrupt
            | IoErrorKind::Lost
            | IoErrorKind::InvalidInput
            | IoErrorKind::ReadOnly => {
                bail!("{error}: {:?}", error.source)
            }
        }
        Ok(())
    }
}
