//! [`History`]: the load and capacity of the last year, in files of a fixed size.
//!
//! Each time range that the console offers has a ring of its own, at the resolution that suits it.
//! Every measurement is added to the current interval of all rings. The console keeps these files
//! itself, so they never burden the MDS, and can be read while it is down (ADR 0065).

mod recorder;
mod ring;
mod sample;
#[cfg(test)]
mod tests;

pub(crate) use recorder::record_until_dropped;
pub(crate) use sample::Sample;

use self::ring::{Lookup, Ring, Shape};
use self::sample::{ALL_VALUES, IO_VALUES};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::ops::RangeInclusive;
use std::path::Path;
use utoipa::ToSchema;

/// The time between two measurements.
pub(crate) const SAMPLE_SECONDS: u64 = 10;
/// An unfinished interval is stored after this many measurements, so a restart may lose that many.
const SAVE_EVERY: u32 = 6;
/// If more volumes than this do IO in one interval, the busiest are kept.
const VOLUMES_MAX: u64 = 10_000;
/// Like `VOLUMES_MAX`, for the series of the cluster, its pools, its hosts and its disks together.
const PARTS_MAX: u64 = 1_200;
/// A forecast needs at least this many points.
const FORECAST_POINTS_MIN: usize = 12;
const DAY_SECONDS: u64 = 86_400;

/// What a series describes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Series<'a> {
    /// The IO of all volumes, and the capacity of all pools.
    Cluster,
    /// A pool, by its name.
    Pool(&'a str),
    /// A storage host, by its name.
    Host(&'a str),
    /// A chunkserver, by its id.
    Disk(u32),
    /// A volume, by its id.
    Volume(u64),
}

impl Series<'_> {
    /// The key in a ring: a volume's id, or a hash of the name of any other series. They cannot
    /// collide, because volumes have rings of their own.
    fn key(self) -> u64 {
        let name = match self {
            Self::Volume(id) => return id,
            Self::Cluster => "cluster".to_owned(),
            Self::Pool(name) => format!("pool {name}"),
            Self::Host(name) => format!("host {name}"),
            Self::Disk(id) => format!("disk {id}"),
        };
        let digest = ::ring::digest::digest(&::ring::digest::SHA256, name.as_bytes());
        u64::from_le_bytes(*digest.as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
    }

    const fn is_volume(self) -> bool {
        matches!(self, Self::Volume(_))
    }
}

/// How far back a chart reaches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub(crate) enum TimeRange {
    Hour,
    Day,
    Week,
    Month,
    Year,
}

impl TimeRange {
    const fn seconds(self) -> u64 {
        match self {
            Self::Hour => 3600,
            Self::Day => DAY_SECONDS,
            Self::Week => 7 * DAY_SECONDS,
            Self::Month => 31 * DAY_SECONDS,
            Self::Year => 366 * DAY_SECONDS,
        }
    }
}

const fn shape(is_for_volumes: bool, step_seconds: u64, range: TimeRange) -> (bool, Shape) {
    let (records_max, values) =
        if is_for_volumes { (VOLUMES_MAX, IO_VALUES) } else { (PARTS_MAX, ALL_VALUES) };
    let frames = range.seconds() / step_seconds;
    (is_for_volumes, Shape { step_seconds, frames, records_max, values: values as u64 })
}

/// The ring files of the history. Each entry says whether the ring holds volumes or the other
/// series, and gives its dimensions. Finer resolutions come first.
const RINGS: [(bool, Shape); 6] = [
    shape(false, SAMPLE_SECONDS, TimeRange::Hour),
    shape(false, 60, TimeRange::Day),
    shape(false, 15 * 60, TimeRange::Month),
    shape(false, 6 * 3600, TimeRange::Year),
    shape(true, SAMPLE_SECONDS, TimeRange::Hour),
    shape(true, 5 * 60, TimeRange::Week),
];

/// The measurements of the current interval.
#[derive(Debug, Default)]
struct OpenInterval {
    number: u64,
    count: u32,
    sums: BTreeMap<u64, Sample>,
}

#[derive(Debug)]
struct Tier {
    is_for_volumes: bool,
    ring: Ring,
    open: Mutex<OpenInterval>,
}

impl Tier {
    fn record(&self, unix_seconds: u64, samples: &[(Series<'_>, Sample)]) -> io::Result<()> {
        let mut open = self.open.lock();
        let number = unix_seconds / self.ring.shape.step_seconds;
        if open.number != number {
            let ended =
                std::mem::replace(&mut *open, OpenInterval { number, ..Default::default() });
            if ended.count > 0 && ended.count % SAVE_EVERY != 1 {
                self.save(&ended)?;
            }
        }
        open.count += 1;
        for (series, sample) in samples.iter().filter(|it| it.0.is_volume() == self.is_for_volumes)
        {
            open.sums.entry(series.key()).or_default().add_later(sample);
        }
        if open.count % SAVE_EVERY == 1 { self.save(&open) } else { Ok(()) }
    }

    fn save(&self, interval: &OpenInterval) -> io::Result<()> {
        let [records_max, values] = [self.ring.shape.records_max, self.ring.shape.values]
            .map(|count| usize::try_from(count).expect("it is small"));
        let mut sums = Vec::from_iter(&interval.sums);
        if sums.len() > records_max {
            sums.sort_unstable_by(|a, b| b.1.iops().total_cmp(&a.1.iops()));
            sums.truncate(records_max);
            sums.sort_unstable_by_key(|(key, _)| **key);
        }
        let averages = Vec::from_iter(sums.iter().map(|(_, sum)| sum.averages(interval.count)));
        let records = sums.iter().zip(&averages).map(|((key, _), all)| (**key, &all[..values]));
        self.ring.write(interval.number, &Vec::from_iter(records))
    }
}

/// One series over time. All lists have the same length, and null stands for a missing value.
#[derive(Debug, Clone, Default, PartialEq, Serialize, ToSchema)]
pub(crate) struct HistoryView {
    /// The length of the interval that each value describes.
    pub(crate) step_seconds: u64,
    /// When each interval begins, oldest first.
    pub(crate) unix_seconds: Vec<u64>,
    /// Reads per second.
    pub(crate) read_iops: Vec<Option<f32>>,
    /// Writes per second.
    pub(crate) write_iops: Vec<Option<f32>>,
    /// Bytes read per second.
    pub(crate) read_bytes_per_second: Vec<Option<f32>>,
    /// Bytes written per second.
    pub(crate) write_bytes_per_second: Vec<Option<f32>>,
    /// The median latency. That of the cluster or a volume is measured in the clients, and that of
    /// a pool, a host or a disk in the chunkservers.
    pub(crate) median_micros: Vec<Option<f32>>,
    /// The 99th percentile of the latency.
    pub(crate) p99_micros: Vec<Option<f32>>,
    /// What volumes could still write, or the raw free space of a host or disk. Null for a volume.
    pub(crate) available_bytes: Vec<Option<f32>>,
    /// The same if the disks were empty.
    pub(crate) capacity_bytes: Vec<Option<f32>>,
    /// When no space will be left, if it keeps falling as in the last week. Null if it does not
    /// fall, or if too little is known.
    pub(crate) full_unix_seconds: Option<u64>,
}

impl HistoryView {
    fn push(&mut self, unix_seconds: u64, values: &[f32]) {
        self.unix_seconds.push(unix_seconds);
        let lists = [
            &mut self.read_iops,
            &mut self.write_iops,
            &mut self.read_bytes_per_second,
            &mut self.write_bytes_per_second,
            &mut self.median_micros,
            &mut self.p99_micros,
            &mut self.available_bytes,
            &mut self.capacity_bytes,
        ];
        for (index, list) in lists.into_iter().enumerate() {
            list.push(values.get(index).copied().filter(|value| value.is_finite()));
        }
    }

    /// The time, the used bytes and the available bytes of each point that has them. The trend is
    /// taken from the used bytes, because adding a disk does not change those.
    #[allow(clippy::cast_precision_loss, reason = "times have far fewer than 53 bits")]
    fn usage(&self) -> Vec<[f64; 3]> {
        let points = self.unix_seconds.iter().zip(&self.available_bytes).zip(&self.capacity_bytes);
        let known = points.filter_map(|((at, free), all)| Some((*at, (*free)?, (*all)?)));
        known.map(|(at, free, all)| [at as f64, (all - free).into(), free.into()]).collect()
    }
}

/// When the available bytes run out, by a least-squares line through the used bytes.
#[allow(clippy::cast_precision_loss, clippy::cast_possible_truncation, clippy::cast_sign_loss)]
fn forecast(usage: &[[f64; 3]]) -> Option<u64> {
    let [now, _, available] = *usage.last()?;
    let mean =
        |field: usize| usage.iter().map(|point| point[field]).sum::<f64>() / usage.len() as f64;
    let (mean_time, mean_used) = (mean(0), mean(1));
    let covariance: f64 =
        usage.iter().map(|[at, used, _]| (at - mean_time) * (used - mean_used)).sum();
    let variance: f64 = usage.iter().map(|[at, ..]| (at - mean_time).powi(2)).sum();
    let seconds_left = available / (covariance / variance);
    let ten_years = 10.0 * TimeRange::Year.seconds() as f64;
    (covariance > 0.0 && seconds_left < ten_years).then_some((now + seconds_left) as u64)
}

/// The files of the history. All methods block.
#[derive(Debug)]
pub(crate) struct History(Vec<Tier>);

impl History {
    /// Opens the files in `folder`, and creates what is missing.
    pub(crate) fn open(folder: &Path) -> io::Result<Self> {
        std::fs::create_dir_all(folder)?;
        let open = |(is_for_volumes, shape): (bool, Shape)| {
            let what = if is_for_volumes { "volumes" } else { "cluster" };
            let ring = Ring::open(&folder.join(format!("{what}-{}s", shape.step_seconds)), shape)?;
            Ok(Tier { is_for_volumes, ring, open: Mutex::default() })
        };
        RINGS.into_iter().map(open).collect::<io::Result<_>>().map(Self)
    }

    /// Adds one measurement of each series. A volume that is left out counts as idle.
    pub(crate) fn record(
        &self,
        unix_seconds: u64,
        samples: &[(Series<'_>, Sample)],
    ) -> io::Result<()> {
        self.0.iter().map(|tier| tier.record(unix_seconds, samples)).fold(Ok(()), Result::and)
    }

    /// Reads the last `range` of a series, limited to `life`, the time during which its subject has
    /// existed, in seconds since 1970. A volume's history covers at most a week.
    pub(crate) fn read(
        &self,
        series: Series<'_>,
        range: TimeRange,
        life: RangeInclusive<u64>,
    ) -> io::Result<HistoryView> {
        let mut view = self.points(series, range, &life)?;
        if series.is_volume() {
            return Ok(view);
        }
        // Fall back to finer rings, because a new cluster has too few points in the coarser ones.
        for range in [TimeRange::Week, TimeRange::Day, TimeRange::Hour] {
            let usage = self.points(series, range, &life)?.usage();
            if usage.len() >= FORECAST_POINTS_MIN {
                view.full_unix_seconds = forecast(&usage);
                break;
            }
        }
        Ok(view)
    }

    fn points(
        &self,
        series: Series<'_>,
        range: TimeRange,
        life: &RangeInclusive<u64>,
    ) -> io::Result<HistoryView> {
        let tiers = || self.0.iter().filter(|tier| tier.is_for_volumes == series.is_volume());
        let covers =
            |it: &&Tier| it.ring.shape.frames * it.ring.shape.step_seconds >= range.seconds();
        let ring = &tiers().find(covers).or(tiers().next_back()).expect("each kind has rings").ring;
        let Shape { step_seconds, frames, .. } = ring.shape;
        let last = life.end() / step_seconds;
        let count = frames.min(range.seconds() / step_seconds).min(last);
        let key = series.key();
        let mut view = HistoryView { step_seconds, ..HistoryView::default() };
        for interval in last - count + 1..=last {
            let values = match ring.find(interval, key)? {
                _ if interval < life.start() / step_seconds => vec![],
                Lookup::Values(values) => values,
                Lookup::Absent if series.is_volume() => vec![0.0; 4],
                Lookup::Absent | Lookup::Gap => vec![],
            };
            view.push(interval * step_seconds, &values);
        }
        Ok(view)
    }
}
