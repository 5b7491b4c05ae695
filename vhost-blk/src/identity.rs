//! What a guest was served, so that it never goes on with something else.
//!
//! Part of the configuration of a server; `inflight.rs` keeps it in the memory that a front end
//! brings back after its daemon has died or was restarted. Such a guest has pages in its cache and
//! requests in flight. If another volume is served by now, or the volume was rolled back or written
//! by somebody else, they would destroy it. A guest that starts or is reset has none of that, and
//! brings new memory.

/// Bits of a stamp that hold the layer's number. Numbers are given out one by one.
const LAYER_BITS: u32 = 40;
/// Attaches are counted modulo this, from 1: 0 in a stamp says that the attach is not known.
const ATTACHES: u64 = (1 << (u64::BITS - LAYER_BITS)) - 1;

/// See the module.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Identity {
    /// The number of the layer that the guest writes or reads: no other volume ever has it, and a
    /// rollback begins a new one. 0: none.
    pub layer: u64,
    /// The first and the last attach (their epochs) between which nobody else wrote the volume. A
    /// guest that was last served under an earlier one is refused. `None`: not known, and not
    /// checked.
    pub attaches: Option<(u64, u64)>,
}

/// Why a guest may not go on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Mismatch {
    /// It had another layer.
    #[error(
        "the guest that comes back was served another volume, or this one before a rollback: if this is not its volume, serve that \
         one here; if it is, reset the guest"
    )]
    Layer,
    /// It had this layer, which somebody else wrote since.
    #[error(
        "another client has written the volume since the guest that comes back was served: reset the guest, or it would write \
         what it remembers over the new content"
    )]
    Written,
}

impl Identity {
    /// What to write down for a guest that is served now.
    pub(crate) fn stamp(self) -> u64 {
        let attach = self.attaches.map_or(0, |(_, last)| 1 + last % ATTACHES);
        (attach << LAYER_BITS) | layer_of(self.layer)
    }

    /// Whether a guest with this stamp may go on; 0: it was not said what it had.
    ///
    /// # Errors
    /// It may not.
    pub(crate) fn check(self, stamp: u64) -> Result<(), Mismatch> {
        let (theirs, ours) = (layer_of(stamp), layer_of(self.layer));
        if theirs != 0 && ours != 0 && theirs != ours {
            return Err(Mismatch::Layer);
        }
        let (attach, Some((first, last))) = (stamp >> LAYER_BITS, self.attaches) else {
            return Ok(());
        };
        if attach == 0 {
            return Ok(());
        }
        let since_first = (attach + ATTACHES - (1 + first % ATTACHES)) % ATTACHES;
        if since_first <= last.saturating_sub(first) { Ok(()) } else { Err(Mismatch::Written) }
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
        assert_eq!(served(7, 6, 6).check(left), Err(Mismatch::Written), "somebody else was there");
        assert_eq!(served(8, 5, 6).check(left), Err(Mismatch::Layer));
        assert_eq!(read(7).check(left), Ok(()));
        assert_eq!(read(8).check(left), Err(Mismatch::Layer));
        assert_eq!(Identity::default().check(left), Ok(()), "a null device");
        assert_eq!(served(7, 6, 6).check(read(7).stamp()), Ok(()), "no more was known");
        assert_eq!(served(7, 6, 6).check(0), Ok(()), "an older daemon said nothing");
        let wraps = ATTACHES - 1;
        assert_eq!(served(7, wraps, wraps + 3).check(served(7, wraps, wraps + 2).stamp()), Ok(()));
        assert_eq!(
            served(7, wraps + 1, wraps + 3).check(served(7, wraps, wraps).stamp()),
            Err(Mismatch::Written)
        );
    }
}
