//! A pin: the disk id that a name had at its first use, in the file `DIR/NAME.disk`.
//!
//! Units and `/etc/ogee/nbdtab` refer to volumes by name. The pin keeps them on the same disk after
//! a rename and a reboot. Invariant: only an operator changes or removes a pin.

use crate::error::{HostError, OnFile, Result};
use crate::served::or_missing;
use ogee_common::name::VolumeRef;
use ogee_common::owner::DiskId;
use ogee_os::files::{folder_of, replace_file};
use std::path::{Path, PathBuf};

/// The pin of one name. It need not exist.
#[derive(Debug)]
pub struct DiskPin {
    pub(crate) path: PathBuf,
}

impl DiskPin {
    /// The pin of `name` in `dir`.
    pub fn new(dir: &Path, name: &VolumeRef) -> Self {
        Self { path: dir.join(format!("{name}.disk").replace('/', "%")) }
    }

    /// Returns `None` if the name is not pinned.
    pub fn read(&self) -> Result<Option<DiskId>> {
        let path = &self.path;
        let text = or_missing(std::fs::read_to_string(path).map(Some)).on_file("read", path)?;
        let disk = text.map(|text| text.trim().parse::<DiskId>()).transpose();
        disk.map_err(|why| HostError::InvalidState { path: path.clone(), why: why.to_string() })
    }

    /// Pins a name that has no pin, durably.
    pub fn write(&self, disk: DiskId) -> Result<()> {
        std::fs::create_dir_all(folder_of(&self.path)).on_file("write", &self.path)?;
        Ok(replace_file(&self.path, &format!("{disk}\n"), Some(0o644))?)
    }
}
