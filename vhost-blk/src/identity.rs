//! Identifies the data that a guest was served, so that it never resumes on different data.
//!
//! `inflight.rs` stores the identity in the in-flight memory, which the front end passes back after
//! a daemon crash or restart. Such a guest has cached pages and requests in flight. They would
//! corrupt the volume if it has since been replaced, rolled back or written by another client. A
//! guest that boots or resets has no such state and gets new in-flight memory.
//!
//! A guest that is restored from a file, or wakes from suspend to RAM, has caches but gets new
//! in-flight memory too. The *change marker* covers it: a file that says that the volume has
//! changed since the socket's last guest (`host/src/served.rs` creates it).

use crate::refusal::FrontEndRefusal;
use std::path::Path;

/// Bits of a stamp that hold the layer id. Layer ids are sequential.
const LAYER_BITS: u32 = 40;
/// A stamp holds the attach epoch modulo this value, plus 1. Zero means unknown.
const ATTACHES: u64 = (1 << (u64::BITS - LAYER_BITS)) - 1;

/// Identifies the data that a server offers to its guest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Identity {
    /// The id of the layer that the guest uses, or 0. No other volume ever has this id, and a
    /// rollback starts a new layer.
    pub layer: u64,
    /// The first and last attach epoch between which no other client wrote the volume. A guest last
    /// served under an earlier epoch is refused. `None` skips this check.
    pub attaches: Option<(u64, u64)>,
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
        let attach = self.attaches.map_or(0, |(_, last)| 1 + last % ATTACHES);
        (attach << LAYER_BITS) | layer_of(self.layer)
    }

    /// Checks whether a guest with this stamp may resume. A stamp of 0 means unknown and passes.
    pub(crate) fn check(self, stamp: u64) -> Result<(), IdentityMismatch> {
        let theirs = layer_of(stamp);
        let ours = layer_of(self.layer);
        if theirs != 0 && ours != 0 && theirs != ours {
            return Err(IdentityMismatch::Layer);
        }
        let (attach, Some((first, last))) = (stamp >> LAYER_BITS, self.attaches) else {
            return Ok(());
        };
        if attach == 0 {
            return Ok(());
        }
        let since_first = (attach + ATTACHES - (1 + first % ATTACHES)) % ATTACHES;
        if since_first <= last.saturating_sub(first) {
            Ok(())
        } else {
            Err(IdentityMismatch::Written)
        }
    }
}

/// Whether a guest may be served. While the change marker exists, only a guest that `boots` may,
/// and it removes the marker.
pub(crate) fn admit(marker: &Path, boots: bool) -> Result<(), FrontEndRefusal> {
    let unusable = |source| FrontEndRefusal::Marker { path: marker.to_owned(), source };
    match marker.try_exists().map_err(unusable)? {
        false => Ok(()),
        true if boots => std::fs::remove_file(marker).map_err(unusable),
        true => Err(FrontEndRefusal::Changed),
    }
}

fn layer_of(stamp: u64) -> u64 {
    stamp & ((1 << LAYER_BITS) - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guest_goes_on_only_with_what_it_left() {
        let served = |layer, first, last| Identity { layer, attaches: Some((first, last)) };
        let read = |layer| Identity { layer, attaches: None };
        let left = served(7, 3, 5).stamp();
        assert_eq!(served(7, 5, 6).check(left), Ok(()), "the next daemon");
        assert_eq!(served(7, 5, 9).check(left), Ok(()), "daemons later");
        assert_eq!(
            served(7, 6, 6).check(left),
            Err(IdentityMismatch::Written),
            "somebody else was there"
        );
        assert_eq!(served(8, 5, 6).check(left), Err(IdentityMismatch::Layer));
        assert_eq!(read(7).check(left), Ok(()));
        assert_eq!(read(8).check(left), Err(IdentityMismatch::Layer));
        assert_eq!(Identity::default().check(left), Ok(()), "a null device");
        assert_eq!(served(7, 6, 6).check(read(7).stamp()), Ok(()), "no more was known");
        assert_eq!(served(7, 6, 6).check(0), Ok(()), "new memory has no stamp");
        let wraps = ATTACHES - 1;
        assert_eq!(served(7, wraps, wraps + 3).check(served(7, wraps, wraps + 2).stamp()), Ok(()));
        assert_eq!(
            served(7, wraps + 1, wraps + 3).check(served(7, wraps, wraps).stamp()),
            Err(IdentityMismatch::Written)
        );
    }
}
