//! A node of the MDS. See [`super`] for the rules of all rows, [`crate::machine::nodes`] for what
//! changes it.

use serde::{Deserialize, Serialize};

/// The node with the number of the key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MdsNodeRow {
    /// Where it listens, `ip:port`.
    pub(crate) addr: String,
    /// Drawn when its data folder was made; zeros: by an older build.
    pub(crate) instance: [u8; 16],
    /// Taken out for good.
    pub(crate) removed: bool,
}
