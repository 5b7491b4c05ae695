//! Tracks which volume is served and which guests may resume on it. This module does no IO.
//!
//! While a daemon is down, another client may attach, write and detach the volume. A waiting
//! guest's requests in flight and cached pages would then corrupt the new content. So the daemon
//! keeps the range of its own attach epochs that no other writer interrupted. The server refuses a
//! guest that was last served outside that range ([`ogee_vhost_blk::Identity`]).

use ogee_common::id::{AttachEpoch, VolumeId};
use ogee_common::limits::RECOVERY_IDS_SKIPPED;
use ogee_proto::mds;
use serde::{Deserialize, Serialize};

/// A volume's id and our uninterrupted range of attach epochs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct AttachHistory {
    /// The volume's permanent id.
    pub volume_id: VolumeId,
    /// Our last attach for writing; 0 if there was none.
    pub epoch: AttachEpoch,
    /// The first attach of the range. `u64::MAX`: the range is empty.
    pub first: u64,
}

/// Who has attached a volume for writing since a daemon here did.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LaterWriter {
    /// Nobody, or no daemon here has attached it yet.
    Nobody,
    /// Possibly our predecessor, which died before recording it. If so, our client id still has it.
    PerhapsUs,
    /// Another client, or a rollback.
    Somebody,
}

impl AttachHistory {
    /// `attaches` is the first and last epoch of the range, if any.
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

    /// Starts the range, if there is none, at the volume's latest attach: that attach's guest may
    /// be waiting here or migrating here. An incoming migration also restarts an interrupted range.
    pub(super) fn begun(self, found: &mds::Volume, incoming: bool) -> Self {
        if self.attaches().is_none() || incoming && self.first == u64::MAX {
            return Self { first: found.attach_epoch, ..Self::unattached(self.volume_id) };
        }
        self
    }

    /// Compares the range with the volume's current state at the MDS.
    pub(super) fn since(self, found: &mds::Volume) -> LaterWriter {
        let is_last = |(_, last)| {
            let more = found.attach_epoch.checked_sub(last);
            more.is_some_and(|more| more.is_multiple_of(RECOVERY_IDS_SKIPPED))
        };
        match (self.attaches().is_none_or(is_last), found.attached) {
            (true, _) => LaterWriter::Nobody,
            (false, true) => LaterWriter::PerhapsUs,
            (false, false) => LaterWriter::Somebody,
        }
    }

    /// Empties the range after another writer, so that no earlier guest may resume.
    pub(super) const fn interrupted(self) -> Self {
        Self { first: u64::MAX, ..self }
    }

    /// Extends the range with our new attach.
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
        let new = AttachHistory::unattached(VolumeId(7));
        assert_eq!((new.attaches(), new.since(&found(2, true))), (None, LaterWriter::Nobody));
        let begun = new.begun(&found(2, false), false);
        assert_eq!(begun.epoch.0, 0, "attach 2 is not ours to give back");
        assert_eq!(
            begun.begun(&found(3, true), false).since(&found(3, true)),
            LaterWriter::PerhapsUs
        );
        let known = begun.attached(AttachEpoch(3));
        assert_eq!(known.interrupted().begun(&found(4, true), true).attaches(), Some((4, 4)));
        assert_eq!(known.attaches(), Some((2, 3)), "the last writer's guest may wait here");
        assert_eq!(known.since(&found(3, true)), LaterWriter::Nobody, "our predecessor has it");
        assert_eq!(known.since(&found(3, false)), LaterWriter::Nobody, "we gave it back");
        assert_eq!(known.since(&found(4, true)), LaterWriter::PerhapsUs);
        assert_eq!(known.since(&found(3 + 2 * RECOVERY_IDS_SKIPPED, false)), LaterWriter::Nobody);
        assert_eq!(known.since(&found(4 + RECOVERY_IDS_SKIPPED, false)), LaterWriter::Somebody);
        assert_eq!(known.since(&found(4, false)), LaterWriter::Somebody);
        assert_eq!(known.attached(AttachEpoch(4)).attaches(), Some((2, 4)));
        assert_eq!(known.interrupted().attached(AttachEpoch(5)).attaches(), Some((5, 5)));
    }
}
