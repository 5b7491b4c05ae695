//! A node of the MDS. See [`super`] for the rules of all rows, [`crate::machine::nodes`] for what
//! changes it.

use serde::{Deserialize, Serialize};

/// An MDS node, keyed by its number.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MdsNodeRow {
    /// Where it listens, `ip:port`.
    pub(crate) addr: String,
    /// Random id of its data directory; all zeros if an older build created that.
    pub(crate) instance: [u8; 16],
    /// Removal is permanent.
    pub(crate) removed: bool,
}
