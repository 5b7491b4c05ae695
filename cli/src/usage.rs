//! The rows, columns and orders that `ogee top` and `ogee volume ls --sort` share. No IO.

use crate::output::{counted, or_dash};
use clap::ValueEnum;
use ogee_common::size::ByteLen;
use ogee_reports::usage::{Usage, UsageView};
use ogee_sdk::VolumeInfo;
use serde::Serialize;
use std::cmp::Ordering;

pub(crate) const COLUMNS: usize = 10;

pub(crate) fn titles(name: &'static str, detail: &'static str) -> [&'static str; COLUMNS] {
    [name, "IOPS", "READ/S", "WRITE/S", "LATENCY", "QUEUE", "LIMITED", "STORED", "SIZE", detail]
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum SortKey {
    Name,
    #[value(alias = "iops")]
    Load,
    Throughput,
    Latency,
    #[value(alias = "used")]
    Stored,
    Size,
}

impl SortKey {
    /// Sorts the highest value first, and equal values by name.
    pub(crate) fn compare(self, a: &UsageRow, b: &UsageRow) -> Ordering {
        let weight = |row: &UsageRow| match self {
            Self::Name => 0,
            // A stalled volume has no IO rate, but it is what the operator is looking for.
            Self::Load | Self::Latency if row.is_stalled() => u64::MAX,
            Self::Load => row.usage.iops(),
            Self::Throughput => row.usage.bytes_per_second(),
            Self::Latency => row.usage.mean_micros,
            Self::Stored => row.usage.stored_bytes.unwrap_or(0),
            Self::Size => row.size_bytes,
        };
        weight(b).cmp(&weight(a)).then_with(|| a.name.cmp(&b.name))
    }
}

/// A volume, a group of volumes, or a disk.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct UsageRow {
    pub name: String,
    #[serde(flatten)]
    pub usage: UsageView,
    pub size_bytes: u64,
    /// The last column.
    pub detail: String,
}

impl UsageRow {
    pub(crate) fn volume(volume: &VolumeInfo, usage: &Usage) -> Self {
        Self {
            name: volume.path.clone(),
            usage: usage.of(volume.id),
            size_bytes: volume.size_bytes,
            detail: host_of(volume).to_owned(),
        }
    }

    /// Whether IO is in flight, and none has ended for seconds.
    pub(crate) fn is_stalled(&self) -> bool {
        self.usage.iops() == 0 && self.usage.in_flight > 0
    }

    /// The row's cells, in the order of [`titles`].
    pub(crate) fn cells(&self) -> [String; COLUMNS] {
        let usage = &self.usage;
        let unless_zero = |number: u64| (number > 0).then_some(number);
        let percent = (usage.limit_micros.saturating_mul(100) / usage.mean_micros.max(1)).min(100);
        [
            self.name.clone(),
            usage.iops().to_string(),
            or_dash(unless_zero(usage.read_bytes_per_second).map(ByteLen)),
            or_dash(unless_zero(usage.write_bytes_per_second).map(ByteLen)),
            match self.is_stalled() {
                true => "stalled".to_owned(),
                false => or_dash(unless_zero(usage.mean_micros).map(latency)),
            },
            or_dash(unless_zero(usage.in_flight)),
            or_dash(unless_zero(percent).map(|percent| format!("{percent} %"))),
            or_dash(usage.stored_bytes.map(ByteLen)),
            or_dash(unless_zero(self.size_bytes).map(ByteLen)),
            self.detail.clone(),
        ]
    }
}

fn latency(micros: u64) -> String {
    match micros {
        ..10_000 => format!("{}.{:02} ms", micros / 1000, micros / 10 % 100),
        10_000..10_000_000 => format!("{} ms", micros / 1000),
        _ => format!("{} s", micros / 1_000_000),
    }
}

/// The host that writes to a volume, as its client calls it; empty if there is none.
pub(crate) fn host_of(volume: &VolumeInfo) -> &str {
    volume.attached_by.split(' ').next().filter(|_| volume.attached).unwrap_or_default()
}

/// A warning that the stored sizes are too low, because some disks have not reported.
pub(crate) fn gap(usage: &Usage) -> Option<String> {
    let disks = counted(usage.disks_uncounted, "disk");
    (usage.disks_uncounted > 0).then(|| format!("STORED lacks the report of {disks}"))
}

/// `3 volumes`, or `2 of 3 volumes`.
pub(crate) fn shown_of(shown: usize, total: usize, noun: &str) -> String {
    let all = counted(total, noun);
    if shown < total { format!("{shown} of {all}") } else { all }
}
