//! Which volume is served, and which guests may go on with it. Pure.
//!
//! While a daemon is away, another client may attach the volume, write it and give it back. A guest
//! that waits has requests in flight and cached pages that would destroy the new content. So the
//! daemon keeps the range of its own attaches that no other writer interrupted. The server refuses
//! a guest that was last served outside of that range ([`ogee_vhost_blk::Identity`]).
//!
//! Gap: a client that attaches, writes and detaches between our look and our attach is not noticed.

use ogee_common::id::{AttachEpoch, VolumeId};
use ogee_proto::mds;
use serde::{Deserialize, Serialize};

/// `ogee mds recover` adds this to the epoch of every volume (`server/mds/src/recover.rs`). That is
/// no attach, and guests go on.
const RECOVERY_SKIPS: u64 = 1 << 20;

/// See the module.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Known {
    /// The volume's number, which it has for good.
    pub volume_id: VolumeId,
    /// Our last attach for writing; 0 if there was none.
    pub epoch: AttachEpoch,
    /// The first attach of the range. 0 in files of older daemons; `u64::MAX`: the range is empty.
    #[serde(default)]
    pub first: u64,
}

/// Who has attached a volume for writing since a daemon here did.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Since {
    /// Nobody, or no daemon here has attached it yet.
    Nobody,
    /// Perhaps a daemon here that died before it wrote that down. Then this client still has it.
    PerhapsUs,
    /// Another client, or a rollback.
    Somebody,
}

impl Known {
    /// With the first and last attach, if there was one.
    pub(super) fn new(volume_id: VolumeId, attaches: Option<(u64, u64)>) -> Self {
        let (first, last) = attaches.unwrap_or_default();
        Self { volume_id, epoch: AttachEpoch(last), first }
    }

    /// A volume that was not attached yet.
    pub(super) fn unattached(volume_id: VolumeId) -> Self {
        Self::new(volume_id, None)
    }

    /// The first and the last attach of the range; `None` if it has not begun.
    pub(super) const fn attaches(self) -> Option<(u64, u64)> {
        match (self.first, self.epoch.0) {
            (0, 0) => None,
            (first, 0) => Some((first, first)),
            range => Some(range),
        }
    }

    /// Begins the range with the volume's last attach, unless it has begun: the guest of that
    /// attach may wait here, or migrate here. A guest that migrates also ends an interruption.
    pub(super) fn begun(self, found: &mds::Volume, incoming: bool) -> Self {
        if self.attaches().is_none() || incoming && self.first == u64::MAX {
            return Self { first: found.attach_epoch, ..Self::unattached(self.volume_id) };
        }
        self
    }

    /// Compares it with what the MDS says now.
    pub(super) fn since(self, found: &mds::Volume) -> Since {
        let is_last = |(_, last)| {
            found
                .attach_epoch
                .checked_sub(last)
                .is_some_and(|more| more.is_multiple_of(RECOVERY_SKIPS))
        };
        match (self.attaches().is_none_or(is_last), found.attached) {
            (true, _) => Since::Nobody,
            (false, true) => Since::PerhapsUs,
            (false, false) => Since::Somebody,
        }
    }

    /// Another writer was there: no guest of before may go on.
    pub(super) const fn interrupted(self) -> Self {
        Self { first: u64::MAX, ..self }
    }

    /// We have attached it under `epoch`.
    pub(super) fn attached(self, epoch: AttachEpoch) -> Self {
        Self { first: self.first.min(epoch.0), epoch, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_range_grows_until_another_writer_comes() {
        let found =
            |attach_epoch, attached| mds::Volume { attach_epoch, attached, ..Default::default() };
        let new = Known::unattached(VolumeId(7));
        assert_eq!((new.attaches(), new.since(&found(2, true))), (None, Since::Nobody));
        let begun = new.begun(&found(2, false), false);
        assert_eq!(begun.epoch.0, 0, "attach 2 is not ours to give back");
        assert_eq!(begun.begun(&found(3, true), false).since(&found(3, true)), Since::PerhapsUs);
        let known = begun.attached(AttachEpoch(3));
        assert_eq!(known.interrupted().begun(&found(4, true), true).attaches(), Some((4, 4)));
        assert_eq!(known.attaches(), Some((2, 3)), "the last writer's guest may wait here");
        assert_eq!(known.since(&found(3, true)), Since::Nobody, "our predecessor has it");
        assert_eq!(known.since(&found(3, false)), Since::Nobody, "we gave it back");
        assert_eq!(known.since(&found(4, true)), Since::PerhapsUs);
        assert_eq!(known.since(&found(3 + 2 * RECOVERY_SKIPS, false)), Since::Nobody);
        assert_eq!(known.since(&found(4 + RECOVERY_SKIPS, false)), Since::Somebody);
        assert_eq!(known.since(&found(4, false)), Since::Somebody);
        assert_eq!(known.attached(AttachEpoch(4)).attaches(), Some((2, 4)));
        assert_eq!(known.interrupted().attached(AttachEpoch(5)).attaches(), Some((5, 5)));
    }
}
