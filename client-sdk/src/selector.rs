//! [`Selector`]: how a call says which volume or snapshot it means.

use crate::{Error, ErrorKind, NvmeExportInfo, Result, SnapshotInfo, VolumeInfo};
use ogee_common::name::{NameError, VolumePath, VolumeRef, id_text};
use ogee_proto::mds::NvmeExportName;
use std::fmt;

const EXPORT_PREFIX: &str = "export:";

/// A volume or a snapshot, by name or by id.
///
/// Calls take anything that converts into a selector: text such as `team/db` and `team/db@monday`,
/// or a reference to a [`VolumeInfo`] or [`SnapshotInfo`], which selects by id. As text, ids are
/// written `id:12` and `id:12@id:7`. Calls about an NVMe export also take its [`NvmeExportInfo`],
/// or `export:3`, which never refers to a later export of the same volume.
///
/// A name can be reused for another volume, but an id never is. A call by id is therefore safe to
/// repeat, even after your program has crashed, because it cannot affect a different volume. To
/// repeat a creation, see [`crate::CreateOptions::exist_ok`]. The snapshots of a deleted volume can
/// only be selected by id.
///
/// ```
/// assert_eq!(ogee_sdk::Selector::snapshot_id(12, 7).to_string(), "id:12@id:7");
/// ```
#[derive(
    Debug, Clone, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize, utoipa::ToSchema,
)]
#[schema(description = "`folder/name`, `id:12`, `VOLUME@name` or `VOLUME@id:7`.")]
pub struct Selector(String);

impl Selector {
    /// The volume with this [`VolumeInfo::id`].
    pub fn volume_id(volume: u64) -> Self {
        Self(id_text(volume))
    }

    /// The snapshot with this [`SnapshotInfo::volume_id`] and [`SnapshotInfo::id`].
    pub fn snapshot_id(volume: u64, snapshot: u64) -> Self {
        Self(format!("{}@{}", id_text(volume), id_text(snapshot)))
    }

    fn invalid(&self, why: &NameError) -> Error {
        Error::new(ErrorKind::InvalidArgument, format!("invalid name {:?}: {why}", self.0))
    }

    pub(crate) fn either(&self) -> Result<VolumeRef> {
        VolumeRef::parse(&self.0).map_err(|why| self.invalid(&why))
    }

    pub(crate) fn volume(&self) -> Result<String> {
        Ok(VolumePath::parse(&self.0).map_err(|why| self.invalid(&why))?.to_string())
    }

    pub(crate) fn nvme_export(&self) -> Result<NvmeExportName> {
        if let Some(Ok(id @ 1..)) = self.0.strip_prefix(EXPORT_PREFIX).map(str::parse::<u64>) {
            return Ok(NvmeExportName { id, ..Default::default() });
        }
        let VolumeRef { path, snapshot } = self.either()?;
        Ok(NvmeExportName { id: 0, path: path.to_string(), snapshot: snapshot.unwrap_or_default() })
    }

    /// The volume and the snapshot.
    pub(crate) fn snapshot(&self) -> Result<(String, String)> {
        let (path, name) = VolumeRef::parse_snapshot(&self.0).map_err(|why| self.invalid(&why))?;
        Ok((path.to_string(), name))
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl<T: AsRef<str> + ?Sized> From<&T> for Selector {
    fn from(text: &T) -> Self {
        Self(text.as_ref().to_owned())
    }
}

impl AsRef<str> for Selector {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

impl From<String> for Selector {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl From<&VolumeInfo> for Selector {
    fn from(volume: &VolumeInfo) -> Self {
        Self::volume_id(volume.id)
    }
}

impl From<&NvmeExportInfo> for Selector {
    fn from(export: &NvmeExportInfo) -> Self {
        Self(format!("{EXPORT_PREFIX}{}", export.id))
    }
}

impl From<&SnapshotInfo> for Selector {
    fn from(snapshot: &SnapshotInfo) -> Self {
        Self::snapshot_id(snapshot.volume_id, snapshot.id)
    }
}
