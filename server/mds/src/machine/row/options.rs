//! Volume options. See [`crate::machine::options`]; format rules in [`super`].

use ogee_common::limits::SECTOR_BYTES;
use ogee_common::qos::VolumeLimits;
use serde::{Deserialize, Serialize};

/// A volume's options. Volumes without a row, which include all from older builds, use defaults.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VolumeOptionsRow {
    /// Bytes of a logical sector: 512 or 4,096. Never changes.
    pub(crate) sector_bytes: u32,
    /// Rate limits for its clients.
    pub(crate) limits: VolumeLimits,
}

impl Default for VolumeOptionsRow {
    fn default() -> Self {
        Self { sector_bytes: SECTOR_BYTES, limits: VolumeLimits::NONE }
    }
}
