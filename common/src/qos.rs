//! Rate limits of a volume: IOPS, bandwidth, and bursts after idle time.
//!
//! The operator sets them, the MDS stores them in a row of the volume, and the client enforces them
//! (`client-sdk/engine/src/qos/`). Invariants: the order of [`LimitKind`] is part of the MDS's row
//! format, so new kinds go at the end and need a new row version. Limits that pass
//! [`RateLimit::check`] admit every IO eventually.

use crate::limits::{
    QOS_BURST_SECONDS_MAX, QOS_BYTES_PER_SECOND_MAX, QOS_BYTES_PER_SECOND_MIN, QOS_IOPS_MAX,
};
use serde::{Deserialize, Serialize};

/// What a limit counts. A volume has one limit of each kind; an IO obeys all that apply to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum LimitKind {
    /// IOs of all kinds.
    Iops,
    /// Reads.
    ReadIops,
    /// Writes, discards and write-zeroes.
    WriteIops,
    /// Bytes read and written.
    Bytes,
    /// Bytes read.
    ReadBytes,
    /// Bytes written. Discards and write-zeroes do not count.
    WriteBytes,
}

impl LimitKind {
    /// Every kind, in the order of [`VolumeLimits`].
    pub const ALL: [Self; 6] = [
        Self::Iops,
        Self::ReadIops,
        Self::WriteIops,
        Self::Bytes,
        Self::ReadBytes,
        Self::WriteBytes,
    ];

    /// The name used in JSON and messages.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Iops => "iops",
            Self::ReadIops => "read_iops",
            Self::WriteIops => "write_iops",
            Self::Bytes => "bytes",
            Self::ReadBytes => "read_bytes",
            Self::WriteBytes => "write_bytes",
        }
    }

    /// Whether bytes are counted, not IOs.
    #[must_use]
    pub const fn counts_bytes(self) -> bool {
        matches!(self, Self::Bytes | Self::ReadBytes | Self::WriteBytes)
    }
}

/// One rate limit, with an optional burst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RateLimit {
    /// Sustained IOs or bytes per second; 0 means no limit.
    pub rate: u64,
    /// Peak IOs or bytes per second after idle time; 0 means no burst.
    pub burst: u64,
    /// How long a previously idle volume can sustain `burst`; 0 without a burst.
    pub burst_seconds: u32,
}

/// Why a limit is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LimitProblem {
    /// The IOPS rate is out of range.
    Iops,
    /// The bandwidth is out of range.
    Bytes,
    /// The burst is out of range, not above the rate, or set without a rate.
    Burst,
    /// The burst duration is out of range, or set without a burst.
    BurstSeconds,
}

impl LimitProblem {
    /// Describes the valid values for the user.
    #[must_use]
    pub const fn wanted(self) -> &'static str {
        match self {
            Self::Iops => "1 to 100,000,000 IOs a second",
            Self::Bytes => "64 KiB to 1 TiB a second",
            Self::Burst => "a burst must be above the rate and within the range of rates",
            Self::BurstSeconds => "a burst lasts 1 to 3,600 seconds",
        }
    }
}

impl RateLimit {
    /// No limit.
    pub const NONE: Self = Self { rate: 0, burst: 0, burst_seconds: 0 };

    /// Whether the rate is unlimited.
    pub const fn is_none(&self) -> bool {
        self.rate == 0
    }

    /// A limit that allows nothing beyond this one or `ceiling`.
    fn capped(self, ceiling: Self) -> Self {
        if self.is_none() || ceiling.is_none() {
            return if self.is_none() { ceiling } else { self };
        }
        let rate = self.rate.min(ceiling.rate);
        let burst = self.burst.max(self.rate).min(ceiling.burst.max(ceiling.rate));
        let exceeded = [self, ceiling].into_iter().filter(|limit| limit.rate < burst);
        match exceeded.map(|limit| limit.burst_seconds).min() {
            Some(burst_seconds) => Self { rate, burst, burst_seconds },
            None => Self { rate, ..Self::NONE },
        }
    }

    /// Validates this limit for `kind`.
    pub fn check(&self, kind: LimitKind) -> Result<(), LimitProblem> {
        let (allowed, problem) = if kind.counts_bytes() {
            (QOS_BYTES_PER_SECOND_MIN..=QOS_BYTES_PER_SECOND_MAX, LimitProblem::Bytes)
        } else {
            (1..=QOS_IOPS_MAX, LimitProblem::Iops)
        };
        if !self.is_none() && !allowed.contains(&self.rate) {
            return Err(problem);
        }
        if self.burst == 0 {
            return if self.burst_seconds == 0 { Ok(()) } else { Err(LimitProblem::BurstSeconds) };
        }
        if self.is_none() || self.burst <= self.rate || !allowed.contains(&self.burst) {
            return Err(LimitProblem::Burst);
        }
        let is_length = (1..=QOS_BURST_SECONDS_MAX).contains(&self.burst_seconds);
        if is_length { Ok(()) } else { Err(LimitProblem::BurstSeconds) }
    }
}

/// All limits of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct VolumeLimits([RateLimit; 6]);

impl VolumeLimits {
    /// No limits.
    pub const NONE: Self = Self([RateLimit::NONE; 6]);

    /// The limit of a kind.
    #[must_use]
    pub const fn get(&self, kind: LimitKind) -> RateLimit {
        self.0[kind as usize]
    }

    /// Replaces the limit of one kind.
    #[must_use]
    pub const fn with(mut self, kind: LimitKind, limit: RateLimit) -> Self {
        self.0[kind as usize] = limit;
        self
    }

    /// Limits that allow nothing beyond these or `ceiling`, bursts included.
    #[must_use]
    pub fn capped(self, ceiling: Self) -> Self {
        Self(std::array::from_fn(|kind| self.0[kind].capped(ceiling.0[kind])))
    }

    /// Whether no limit is set.
    pub fn is_none(&self) -> bool {
        self.0.iter().all(RateLimit::is_none)
    }

    /// The kinds that are limited.
    pub fn set(&self) -> impl Iterator<Item = (LimitKind, RateLimit)> {
        let limits = LimitKind::ALL.into_iter().zip(self.0);
        limits.filter(|(_, limit)| !limit.is_none())
    }
}

/// New limits for some kinds; the others stay as they are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LimitChanges([Option<RateLimit>; 6]);

impl LimitChanges {
    /// Adds a change for one kind.
    #[must_use]
    pub const fn with(mut self, kind: LimitKind, limit: RateLimit) -> Self {
        self.0[kind as usize] = Some(limit);
        self
    }

    /// The new limit of a kind.
    #[must_use]
    pub const fn get(&self, kind: LimitKind) -> Option<RateLimit> {
        self.0[kind as usize]
    }

    /// Whether nothing changes.
    pub fn is_empty(&self) -> bool {
        self.0.iter().all(Option::is_none)
    }

    /// The limits after the changes.
    #[must_use]
    pub fn apply(&self, to: VolumeLimits) -> VolumeLimits {
        VolumeLimits(std::array::from_fn(|kind| self.0[kind].unwrap_or(to.0[kind])))
    }

    /// Validates the new limits. The error names the first invalid one.
    pub fn check(&self) -> Result<(), (LimitKind, LimitProblem)> {
        LimitKind::ALL.into_iter().try_for_each(|kind| {
            self.get(kind)
                .map_or(Ok(()), |limit| limit.check(kind))
                .map_err(|problem| (kind, problem))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn limit(rate: u64, burst: u64, burst_seconds: u32) -> RateLimit {
        RateLimit { rate, burst, burst_seconds }
    }

    #[test]
    fn limits_are_checked() {
        use LimitKind::{Bytes, Iops};
        for (good, kind) in [
            (RateLimit::NONE, Iops),
            (limit(1, 0, 0), Iops),
            (limit(500, 2000, 30), Iops),
            (limit(64 << 10, 0, 0), Bytes),
            (limit(1 << 20, 1 << 40, 3600), Bytes),
        ] {
            assert_eq!(good.check(kind), Ok(()), "{good:?}");
        }
        for (bad, kind, problem) in [
            (limit(QOS_IOPS_MAX + 1, 0, 0), Iops, LimitProblem::Iops),
            (limit(1000, 0, 0), Bytes, LimitProblem::Bytes),
            (limit((1 << 40) + 1, 0, 0), Bytes, LimitProblem::Bytes),
            (limit(0, 5, 5), Iops, LimitProblem::Burst),
            (limit(500, 500, 5), Iops, LimitProblem::Burst),
            (limit(500, QOS_IOPS_MAX + 1, 5), Iops, LimitProblem::Burst),
            (limit(500, 600, 0), Iops, LimitProblem::BurstSeconds),
            (limit(500, 600, 3601), Iops, LimitProblem::BurstSeconds),
            (limit(500, 0, 1), Iops, LimitProblem::BurstSeconds),
        ] {
            assert_eq!(bad.check(kind), Err(problem), "{bad:?}");
        }
    }

    #[test]
    fn no_rate_or_burst_gets_past_a_ceiling() {
        let ceiling = limit(500, 2000, 30);
        for (own, capped) in [
            (RateLimit::NONE, ceiling),
            (limit(100, 0, 0), limit(100, 0, 0)),
            (limit(100, 400, 60), limit(100, 400, 60)),
            (limit(1000, 0, 0), limit(500, 1000, 30)),
            (limit(1, 9000, 3600), limit(1, 2000, 30)),
        ] {
            assert_eq!([own.capped(ceiling), ceiling.capped(own)], [capped; 2]);
            assert_eq!(capped.check(LimitKind::Iops), Ok(()));
        }
    }

    #[test]
    fn changes_leave_other_kinds_alone() {
        let before = VolumeLimits::NONE
            .with(LimitKind::Iops, limit(5, 0, 0))
            .with(LimitKind::Bytes, limit(1 << 20, 0, 0));
        let changes = LimitChanges::default()
            .with(LimitKind::Iops, RateLimit::NONE)
            .with(LimitKind::WriteIops, limit(7, 0, 0));
        let after = changes.apply(before);
        assert_eq!(
            after.set().collect::<Vec<_>>(),
            [(LimitKind::WriteIops, limit(7, 0, 0)), (LimitKind::Bytes, limit(1 << 20, 0, 0)),]
        );
        assert!(LimitChanges::default().is_empty() && !changes.is_empty());
        assert_eq!(LimitChanges::default().apply(before), before);
        let wrong = changes.with(LimitKind::ReadBytes, limit(1, 0, 0));
        assert_eq!(wrong.check(), Err((LimitKind::ReadBytes, LimitProblem::Bytes)));
    }
}
