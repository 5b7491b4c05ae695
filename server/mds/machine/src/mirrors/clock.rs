//! The clock by which mirrors measure the age of their data.
//!
//! *Mirror time* is the wall clock plus the sum of all steps that it has made backwards, so mirror
//! time never goes back. The times of points are mirror times. Otherwise, after a step, old data
//! would look newer than it is, and would satisfy a request for a fresh sync. A step forwards is
//! not compensated, because it cannot be told from a host that was suspended. It only makes data
//! look older until the next sync.

use crate::Step;
use crate::tx::Tx;
use serde::{Deserialize, Serialize};

/// Converts between the wall clock and mirror time. No field ever decreases.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorClockRow {
    /// Mirror time minus the wall clock.
    pub ahead_ms: u64,
    /// The latest mirror time of any point. A new leader compares its own clock with this.
    pub latest_ms: u64,
    /// The age of points up to this mirror time is unknown, because the wall clock has since gone
    /// back by an amount that no leader has observed.
    pub unknown_until_ms: u64,
}

impl MirrorClockRow {
    /// Converts a wall-clock time to mirror time, using the current offset.
    pub const fn mirror_ms(&self, unix_ms: u64) -> u64 {
        unix_ms.saturating_add(self.ahead_ms)
    }

    /// Converts a mirror time to wall-clock time, using the current offset.
    pub const fn unix_ms(&self, mirror_ms: u64) -> u64 {
        mirror_ms.saturating_sub(self.ahead_ms)
    }

    /// Combines two clocks by taking the maximum of each field.
    #[must_use]
    pub fn merged(&self, other: &Self) -> Self {
        Self {
            ahead_ms: self.ahead_ms.max(other.ahead_ms),
            latest_ms: self.latest_ms.max(other.latest_ms),
            unknown_until_ms: self.unknown_until_ms.max(other.unknown_until_ms),
        }
    }
}

pub fn of(tx: &Tx<'_>) -> Step<MirrorClockRow> {
    Ok(tx.get(&())?.unwrap_or_default())
}

/// Records what a leader has observed. Idempotent.
pub(super) fn advance(tx: &mut Tx<'_>, observed: &MirrorClockRow) -> Step<()> {
    let row = of(tx)?.merged(observed);
    tx.put(&(), &row);
    Ok(())
}

/// Records that a point has this mirror time.
pub(super) fn note_point(tx: &mut Tx<'_>, latest_ms: u64) -> Step<()> {
    advance(tx, &MirrorClockRow { latest_ms, ..MirrorClockRow::default() })
}
