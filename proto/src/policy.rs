//! What the parts of a policy mean: which volumes a filter selects, and which periods the retention
//! rules count. Snapshots, backups and mirrors all use these definitions. No IO.

use crate::mds::{Keep, PolicySpec, VolumeFilter};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use ogee_common::name::Labels;

/// A number for the period that a time is in, for each of [`Keep::rules`].
pub type Periods = [i64; 6];

/// The periods of a time, or `None` beyond the year 9999. For the rule `last`, each `place` in a
/// list of copies is a period of its own.
pub fn periods(place: i64, unix_ms: u64, zone: &TimeZone) -> Option<Periods> {
    let time = Timestamp::from_millisecond(i64::try_from(unix_ms).ok()?).ok()?;
    let local_seconds = time.as_second() + i64::from(zone.to_offset(time).seconds());
    // The instant at which the hour began: at the end of summer time, one hour comes twice.
    let hour = time.as_second() - local_seconds.rem_euclid(3600);
    let day = local_seconds.div_euclid(86_400);
    // 1970-01-01 was three days after a Monday.
    let week = (day + 3).div_euclid(7);
    let date = zone.to_datetime(time);
    let year = i64::from(date.year());
    Some([place, hour, day, week, year * 12 + i64::from(date.month()), year])
}

/// Whether a volume's path is in a folder, or anywhere below it.
pub fn is_below(path: &str, folder: &str) -> bool {
    path.strip_prefix(folder).is_some_and(|rest| rest.starts_with('/'))
}

impl PolicySpec {
    /// Whether it takes snapshots or makes backups, and so has a schedule.
    pub const fn has_schedule(&self) -> bool {
        self.keep_snapshots.is_some() || self.keep_backups.is_some()
    }
}

impl Keep {
    /// Each rule's word and count.
    pub const fn rules(&self) -> [(&'static str, u32); 6] {
        [
            ("last", self.last),
            ("hourly", self.hourly),
            ("daily", self.daily),
            ("weekly", self.weekly),
            ("monthly", self.monthly),
            ("yearly", self.yearly),
        ]
    }

    /// The rules that keep less in `new`, each with its word, its old count and its new count.
    pub fn lowered_in(&self, new: &Self) -> impl Iterator<Item = (&'static str, u32, u32)> + use<> {
        let pairs = self.rules().into_iter().zip(new.rules());
        pairs.filter_map(|((word, old), (_, new))| (new < old).then_some((word, old, new)))
    }

    /// Whether the rules keep at least one backup or snapshot.
    pub fn keeps_any(&self) -> bool {
        *self != Self::default()
    }
}

impl VolumeFilter {
    /// Whether it selects the volume with this path and these labels.
    pub fn selects(&self, path: &str, labels: &Labels) -> bool {
        self.includes(path, labels) && !self.excludes(labels)
    }

    /// Whether a volume meets all conditions, apart from the exceptions.
    pub fn includes(&self, path: &str, labels: &Labels) -> bool {
        (self.tenant.is_empty() || is_below(path, &self.tenant))
            && (self.folders.is_empty() || self.folders.iter().any(|it| is_below(path, it)))
            && self.labels.iter().all(|(key, value)| labels.get(key) == Some(value))
    }

    /// Whether a volume has one of the labels that make an exception.
    pub fn excludes(&self, labels: &Labels) -> bool {
        self.except_labels.iter().any(|(key, value)| labels.get(key) == Some(value))
    }

    /// The filter in protobuf's encoding.
    pub fn encoded(&self) -> Vec<u8> {
        prost::Message::encode_to_vec(self)
    }

    /// The reverse of [`Self::encoded`]; `None` if the bytes are malformed.
    pub fn decoded(bytes: &[u8]) -> Option<Self> {
        prost::Message::decode(bytes).ok()
    }
}
