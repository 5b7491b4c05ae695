//! Clap parsers for names.

use ogee_common::name::{NameError, VolumePath, VolumeRef};
use ogee_proto::access::GROUP_PREFIX;

/// A snapshot, written `volume@snapshot`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SnapshotRef {
    pub volume: VolumePath,
    pub name: String,
}

impl std::fmt::Display for SnapshotRef {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}@{}", self.volume, self.name)
    }
}

/// Parses `volume@snapshot`.
pub(crate) fn snapshot(text: &str) -> Result<SnapshotRef, NameError> {
    let (volume, name) = VolumeRef::parse_snapshot(text)?;
    Ok(SnapshotRef { volume, name })
}

/// Parses a simple name, such as a tenant or a pool.
pub(crate) fn plain(text: &str) -> Result<String, NameError> {
    ogee_common::name::check_name(text)?;
    Ok(text.to_owned())
}

/// Parses the part after the `@` of an existing snapshot.
pub(crate) fn name_or_id(text: &str) -> Result<String, NameError> {
    if ogee_common::name::parse_id(text).is_some() { Ok(text.to_owned()) } else { plain(text) }
}

/// Parses a folder path. An empty string or `/` means the root.
pub(crate) fn folder(text: &str) -> Result<String, NameError> {
    let trimmed = text.trim_matches('/');
    if trimmed.is_empty() {
        Ok(String::new())
    } else {
        VolumePath::parse(trimmed).map(|p| p.to_string())
    }
}

/// Parses `key=value`. The MDS checks both parts.
pub(crate) fn label(text: &str) -> Result<(String, String), &'static str> {
    let (key, value) = text.split_once('=').ok_or("write a label as key=value")?;
    Ok((key.to_owned(), value.to_owned()))
}

/// Parses a group of hosts, with or without `group:`.
pub(crate) fn group(text: &str) -> Result<String, NameError> {
    plain(text.strip_prefix(GROUP_PREFIX).unwrap_or(text))
}

/// Parses a host's name, or `group:NAME`.
pub(crate) fn host_or_group(text: &str) -> Result<String, NameError> {
    group(text).map(|_| text.to_owned())
}
