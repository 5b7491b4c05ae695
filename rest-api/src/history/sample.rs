//! [`Sample`]: what is measured of one series, and its averages over an interval.

// Charts need only a few digits.
#![allow(clippy::cast_precision_loss, clippy::cast_possible_truncation)]

use ogee_proto::load::LATENCY_BUCKETS;
use ogee_proto::mds::{DiskLoad, VolumeLoad};

/// The values that are stored for a volume: four rates and two latencies.
pub(super) const IO_VALUES: usize = 6;
/// The number of values stored for a series that is not a volume: the IO values, and its free and
/// usable capacity.
pub(super) const ALL_VALUES: usize = 8;

/// One measurement of a series, or the sum of several.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Sample {
    /// Reads, writes, read bytes and written bytes, each per second.
    rates: [f32; 4],
    /// IOs per second in each bucket of [`ogee_proto::load::latency_bucket`].
    latencies: [f32; LATENCY_BUCKETS],
    /// Free and usable bytes, if they are known.
    capacity: Option<[f32; 2]>,
}

impl Sample {
    fn new(rates: [u64; 4], histogram: &[u64]) -> Self {
        let rates = rates.map(|rate| rate as f32);
        // Histograms cover different times, so scale them to rates before they are added.
        let total: f32 = histogram.iter().map(|count| *count as f32).sum();
        let scale = (rates[0] + rates[1]) / total.max(1.0);
        let rate_in = |bucket| histogram.get(bucket).map_or(0.0, |count| *count as f32 * scale);
        Self { rates, latencies: std::array::from_fn(rate_in), capacity: None }
    }

    pub(super) fn of_disk(load: &DiskLoad) -> Self {
        let counts = [load.reads, load.writes, load.read_bytes, load.write_bytes];
        Self::new(counts.map(|count| load.per_second(count)), &load.latencies)
    }

    /// The IO of a volume, with the latency that its clients have seen.
    pub(crate) fn of_volume(load: &VolumeLoad) -> Self {
        Self::new([load.reads, load.writes, load.read_bytes, load.write_bytes], &load.latencies)
    }

    pub(super) fn add_capacity(&mut self, free_bytes: u64, usable_bytes: u64) {
        let [free, usable] = self.capacity.unwrap_or_default();
        self.capacity = Some([free + free_bytes as f32, usable + usable_bytes as f32]);
    }

    pub(super) fn add_io(&mut self, other: &Self) {
        let own = self.rates.iter_mut().chain(&mut self.latencies);
        own.zip(other.rates.iter().chain(&other.latencies)).for_each(|(sum, more)| *sum += more);
    }

    /// Adds the next measurement of the same series. The latest capacity counts.
    pub(super) fn add_later(&mut self, later: &Self) {
        self.add_io(later);
        self.capacity = later.capacity.or(self.capacity);
    }

    pub(super) fn iops(&self) -> f32 {
        self.rates[0] + self.rates[1]
    }

    /// The latency in microseconds that `share` of the IOs stay below, interpolated in its bucket.
    fn percentile(&self, share: f32) -> Option<f32> {
        let mut left = share * self.latencies.iter().sum::<f32>();
        for (bucket, count) in self.latencies.into_iter().enumerate() {
            if count > 0.0 && count >= left {
                return Some((bucket as f32 + left / count).exp2());
            }
            left -= count;
        }
        None
    }

    /// The values to store for a sum of `count` measurements. What is unknown is NaN.
    pub(super) fn averages(&self, count: u32) -> [f32; ALL_VALUES] {
        let [reads, writes, read_bytes, write_bytes] = self.rates.map(|sum| sum / count as f32);
        let [median, p99] = [0.5, 0.99].map(|share| self.percentile(share).unwrap_or(f32::NAN));
        let [free, usable] = self.capacity.unwrap_or([f32::NAN; 2]);
        [reads, writes, read_bytes, write_bytes, median, p99, free, usable]
    }
}
