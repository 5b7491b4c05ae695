//! The rows of a recovery in progress. `docs/internals/formats/mds.md` has their byte formats.

use serde::{Deserialize, Serialize};

/// A page of recovered metadata that awaits installation. See [`crate::recovery`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StagedRow {
    /// Rows in the page format of [`crate::recovery::dump`].
    pub page: Vec<u8>,
}
