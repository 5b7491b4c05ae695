//! Identifies the data that a guest was served, so that it never resumes on different data.
//!
//! `inflight.rs` stores the identity in the in-flight memory, which the front end passes back after
//! a daemon crash or restart. Such a guest has cached pages and requests in flight. They would
//! corrupt the volume if it has since been replaced, rolled back or written by another client. A
//! guest that boots or resets has no such state and gets new in-flight memory.
//!
//! A guest that is restored from a file, or wakes from suspend to RAM, has caches but also gets new
//! in-flight memory. The *change marker* covers this case. It is a file whose existence says that
//! the volume has changed since the socket's last guest ran (`host/src/served.rs` creates it).

use crate::refusal::FrontEndRefusal;
use std::path::Path;

/// A stamp packs the layer and the holder into 32 bits each, as `1 + number % HALF`. A half that is
/// 0 means that the number is unknown.
const HALF: u64 = u32::MAX as u64;

/// Identifies the data that a server offers to its guest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Identity {
    /// The id of the layer that the guest uses, or 0. No other volume ever has this id, and a
    /// rollback starts a new layer. After a move to another pool, this is still the id from before
    /// the move.
    pub layer: u64,
    /// A random number that identifies a series of attaches between which no other client wrote the
    /// volume. A guest that was served under a different number is refused. 0 skips this check.
    pub holder: u64,
}

/// Why a guest may not resume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum IdentityMismatch {
    /// The guest was served a different layer.
    #[error("the reconnecting guest was served another volume, or this one before a rollback")]
    Layer,
    /// Another client has written the layer since.
    #[error(
        "another client has written the volume since the reconnecting guest was served, and \
         the guest would write its stale caches over the new content"
    )]
    Written,
}

impl Identity {
    /// Encodes the identity for the in-flight memory.
    pub(crate) fn stamp(self) -> u64 {
        let half = |number| if number == 0 { 0 } else { 1 + number % HALF };
        (half(self.holder) << u32::BITS) | half(self.layer)
    }

    /// Checks whether a guest with this stamp may resume. A stamp of 0 means unknown and passes.
    pub(crate) fn check(self, stamp: u64) -> Result<(), IdentityMismatch> {
        let differs = |shift: u32| {
            let [theirs, ours] = [stamp, self.stamp()].map(|both| (both >> shift) & HALF);
            theirs != 0 && ours != 0 && theirs != ours
        };
        match (differs(0), differs(u32::BITS)) {
            (true, _) => Err(IdentityMismatch::Layer),
            (false, true) => Err(IdentityMismatch::Written),
            (false, false) => Ok(()),
        }
    }
}

/// Checks whether a guest may be served. While the change marker exists, only a guest that `boots`
/// is admitted, which removes the marker.
pub(crate) fn admit(marker: &Path, boots: bool) -> Result<(), FrontEndRefusal> {
    let unusable = |source| FrontEndRefusal::Marker { path: marker.to_owned(), source };
    match marker.try_exists().map_err(unusable)? {
        false => Ok(()),
        true if boots => std::fs::remove_file(marker).map_err(unusable),
        true => Err(FrontEndRefusal::Changed),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guest_goes_on_only_with_what_it_left() {
        let served = |layer, holder| Identity { layer, holder };
        let left = served(7, u64::MAX).stamp();
        assert_eq!(served(7, u64::MAX).check(left), Ok(()), "the next daemon");
        assert_eq!(served(7, 6).check(left), Err(IdentityMismatch::Written));
        assert_eq!(served(8, u64::MAX).check(left), Err(IdentityMismatch::Layer));
        assert_eq!(served(7, 0).check(left), Ok(()), "a reader");
        assert_eq!(served(8, 0).check(left), Err(IdentityMismatch::Layer));
        assert_eq!(Identity::default().check(left), Ok(()), "a null device");
        assert_eq!(served(7, 6).check(served(7, 0).stamp()), Ok(()), "no more was known");
        assert_eq!(served(7, 6).check(0), Ok(()), "new memory has no stamp");
    }
}
