//! Converts volume limits between the `ogee_common::qos` types and MDS messages.
//!
//! In a reply, an absent limit is the same as a rate of 0. In a request, an absent limit means "no
//! change". The MDS validates the ranges.

use crate::mds;
use ogee_common::qos::{LimitChanges, LimitKind, RateLimit, VolumeLimits};

const fn slot(message: &mds::VolumeLimits, kind: LimitKind) -> Option<&mds::RateLimit> {
    match kind {
        LimitKind::Iops => message.iops.as_ref(),
        LimitKind::ReadIops => message.read_iops.as_ref(),
        LimitKind::WriteIops => message.write_iops.as_ref(),
        LimitKind::Bytes => message.bytes.as_ref(),
        LimitKind::ReadBytes => message.read_bytes.as_ref(),
        LimitKind::WriteBytes => message.write_bytes.as_ref(),
    }
}

fn message_of(limit: impl Fn(LimitKind) -> Option<RateLimit>) -> mds::VolumeLimits {
    let of = |kind| {
        let RateLimit { rate, burst, burst_seconds } = limit(kind)?;
        Some(mds::RateLimit { rate, burst, burst_seconds })
    };
    mds::VolumeLimits {
        iops: of(LimitKind::Iops),
        read_iops: of(LimitKind::ReadIops),
        write_iops: of(LimitKind::WriteIops),
        bytes: of(LimitKind::Bytes),
        read_bytes: of(LimitKind::ReadBytes),
        write_bytes: of(LimitKind::WriteBytes),
    }
}

impl From<VolumeLimits> for mds::VolumeLimits {
    fn from(limits: VolumeLimits) -> Self {
        message_of(|kind| Some(limits.get(kind)).filter(|limit| !limit.is_none()))
    }
}

impl From<LimitChanges> for mds::VolumeLimits {
    fn from(changes: LimitChanges) -> Self {
        message_of(|kind| changes.get(kind))
    }
}

/// The changes that a message requests.
pub fn limit_changes(message: Option<&mds::VolumeLimits>) -> LimitChanges {
    let Some(message) = message else { return LimitChanges::default() };
    let mut changes = LimitChanges::default();
    for kind in LimitKind::ALL {
        if let Some(&mds::RateLimit { rate, burst, burst_seconds }) = slot(message, kind) {
            changes = changes.with(kind, RateLimit { rate, burst, burst_seconds });
        }
    }
    changes
}

/// The limits in an MDS reply. An absent limit means unlimited.
pub fn volume_limits(message: Option<&mds::VolumeLimits>) -> VolumeLimits {
    limit_changes(message).apply(VolumeLimits::NONE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_and_changes_survive_their_messages() {
        let limit = |n: u64| RateLimit { rate: 1000 + n, burst: 5000 + n, burst_seconds: 7 };
        for (n, kind) in (0..).zip(LimitKind::ALL) {
            let limits = VolumeLimits::NONE.with(kind, limit(n));
            assert_eq!(volume_limits(Some(&limits.into())), limits);
            for changed in [limit(n), RateLimit::NONE] {
                let changes = LimitChanges::default().with(kind, changed);
                assert_eq!(limit_changes(Some(&changes.into())), changes);
            }
        }
        assert_eq!(volume_limits(None), VolumeLimits::NONE);
        assert!(limit_changes(None).is_empty());
        assert_eq!(mds::VolumeLimits::from(VolumeLimits::NONE), mds::VolumeLimits::default());
    }
}
