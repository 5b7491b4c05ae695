//! User-supplied names: volume paths, `volume@snapshot` and owners. Parsed once, at the edge.
//!
//! `id:12` stands for the volume or snapshot with that id, whatever it is called. No name has a
//! colon, so the two forms never collide. `disk:` and a disk id also stand for a volume.

use crate::limits::{NAME_BYTES_MAX, PATH_BYTES_MAX, PATH_DEPTH_MAX};
use crate::owner::DiskId;
use std::collections::BTreeMap;
use std::fmt;

/// Keys and values that users attach to a volume or a snapshot.
pub type Labels = BTreeMap<String, String>;

/// The number in `id:12`, or `None` if the text has another form.
pub fn parse_id(text: &str) -> Option<u64> {
    text.strip_prefix("id:")?.parse().ok().filter(|id| id_text(*id) == text)
}

/// The inverse of [`parse_id`].
pub fn id_text(id: u64) -> String {
    format!("id:{id}")
}

/// Marks the name of a volume that a restore is still filling.
const STAGING: &str = ".restoring";

/// The name under which a restore fills the volume for `path`. `tag` has hexadecimal digits. A long
/// name is cut, so that the result is valid.
pub fn staging_path(path: &str, tag: Option<&str>) -> String {
    let suffix = tag.map_or_else(|| STAGING.to_owned(), |tag| format!("{STAGING}-{tag}"));
    let folder = path.rfind('/').map_or(0, |slash| slash + 1);
    let room = (folder + NAME_BYTES_MAX).min(PATH_BYTES_MAX).saturating_sub(suffix.len());
    format!("{}{suffix}", path.get(..room.max(folder)).unwrap_or(path))
}

/// The inverse of [`staging_path`]: returns the path that a restore is filling this volume for, or
/// `None` if `path` is not a staging name.
pub fn staged_for(path: &str) -> Option<&str> {
    let (target, rest) = path.rsplit_once(STAGING)?;
    let is_tag = |tag: &str| !tag.is_empty() && tag.bytes().all(|b| b.is_ascii_hexdigit());
    (rest.is_empty() || rest.strip_prefix('-').is_some_and(is_tag)).then_some(target)
}

/// Whether a volume has a name from [`staging_path`].
pub fn is_staging(path: &str) -> bool {
    staged_for(path).is_some()
}

/// The name prefix of a snapshot that exists only while it is backed up. The MDS deletes such
/// snapshots automatically.
pub const TEMPORARY_SNAPSHOT: &str = ".backup-";
/// The name prefix of a temporary snapshot that lasts as long as a service task. The task's id
/// follows.
pub const TASK_SNAPSHOT: &str = ".backup-task-";

/// Whether a snapshot's name begins with [`TEMPORARY_SNAPSHOT`].
pub fn is_temporary_snapshot(name: &str) -> bool {
    name.starts_with(TEMPORARY_SNAPSHOT)
}

/// The name of a snapshot that a policy keeps. Both numbers are ids.
pub fn policy_snapshot(policy: u64, task: u64) -> String {
    format!("policy-{policy}-{task}")
}

/// The policy in a name from [`policy_snapshot`].
pub fn policy_of_snapshot(name: &str) -> Option<u64> {
    let (policy, task) = name.strip_prefix("policy-")?.split_once('-')?;
    let policy = policy.parse().ok()?;
    (policy_snapshot(policy, task.parse().ok()?) == name).then_some(policy)
}

/// The label of a rehearsal's clones. Its value is the rehearsal's name.
pub const REHEARSAL_LABEL: &str = "ogee-rehearsal";

/// The label of a VM's state volume. Its value is the disk id of the VM's first disk, and a policy
/// that selects that disk also selects the state volume.
pub const STATE_OF_LABEL: &str = "ogee-state-of";
/// The label of a VM's first disk. Its value is the disk id of the VM's state volume.
pub const STATE_IN_LABEL: &str = "ogee-state-in";
/// A snapshot has this label, with the value `true`, if the guest's file systems were frozen.
pub const FROZEN_LABEL: &str = "frozen";
/// The label that says whether zeros in a volume's large writes are stored as holes: `on` or `off`.
/// The default is `on`, except for encrypted volumes. A client reads it when it attaches the
/// volume.
pub const DETECT_ZEROES_LABEL: &str = "ogee-detect-zeroes";

/// Why a name was refused. The message says what to change.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// Nothing between two slashes, or nothing at all.
    #[error("a name is empty; write it as name or folder/name")]
    Empty,
    /// Longer than [`NAME_BYTES_MAX`] or [`PATH_BYTES_MAX`] bytes.
    #[error("longer than {NAME_BYTES_MAX} bytes a name or {PATH_BYTES_MAX} bytes in all")]
    TooLong,
    /// Deeper than [`PATH_DEPTH_MAX`].
    #[error("deeper than {PATH_DEPTH_MAX} folders")]
    TooDeep,
    /// A character outside letters, digits, `.`, `_`, `-`.
    #[error("{0:?} is not allowed; use letters, digits, '.', '_' and '-'")]
    BadCharacter(char),
    /// `.` or `..`.
    #[error("'.' and '..' are not names")]
    Dots,
    /// Expected a volume, but got `volume@snapshot`.
    #[error("expected a volume, not volume@snapshot")]
    UnexpectedSnapshot,
    /// Expected `volume@snapshot`, but got a volume.
    #[error("expected a snapshot, written volume@snapshot")]
    MissingSnapshot,
}

/// A volume path, without leading slash: `golden` or `tenant-a/web/disk0`. Or `id:12`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct VolumePath(String);

impl VolumePath {
    /// Parses a path; one leading slash is dropped.
    pub fn parse(text: &str) -> Result<Self, NameError> {
        if parse_id(text).is_some() || DiskId::from_path(text).is_some() {
            return Ok(Self(text.to_owned()));
        }
        let text = text.strip_prefix('/').unwrap_or(text);
        if text.len() > PATH_BYTES_MAX {
            return Err(NameError::TooLong);
        }
        if text.contains('@') {
            return Err(NameError::UnexpectedSnapshot);
        }
        if text.split('/').count() > PATH_DEPTH_MAX {
            return Err(NameError::TooDeep);
        }
        for part in text.split('/') {
            check_name(part)?;
        }
        Ok(Self(text.to_owned()))
    }

    /// The names from the root down; the last is the volume's own.
    pub fn parts(&self) -> impl DoubleEndedIterator<Item = &str> {
        self.0.split('/')
    }

    /// The path as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for VolumePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A reference to a volume or to one of its snapshots: `path` or `path@snapshot`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct VolumeRef {
    /// The volume.
    pub path: VolumePath,
    /// The snapshot's name, if one was given.
    pub snapshot: Option<String>,
}

impl VolumeRef {
    /// Parses `path` or `path@snapshot`.
    pub fn parse(text: &str) -> Result<Self, NameError> {
        match text.split_once('@') {
            None => Ok(Self { path: VolumePath::parse(text)?, snapshot: None }),
            Some((path, snapshot)) => {
                if parse_id(snapshot).is_none() {
                    check_name(snapshot)?;
                }
                Ok(Self { path: VolumePath::parse(path)?, snapshot: Some(snapshot.to_owned()) })
            }
        }
    }

    /// Parses `path@snapshot`. A bare path gives [`NameError::MissingSnapshot`].
    pub fn parse_snapshot(text: &str) -> Result<(VolumePath, String), NameError> {
        let r = Self::parse(text)?;
        Ok((r.path, r.snapshot.ok_or(NameError::MissingSnapshot)?))
    }
}

impl fmt::Display for VolumeRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.snapshot {
            None => write!(f, "{}", self.path),
            Some(s) => write!(f, "{}@{s}", self.path),
        }
    }
}

/// Checks one name (of a folder, volume, snapshot, tenant, zone or host).
pub fn check_name(name: &str) -> Result<(), NameError> {
    if name.is_empty() {
        return Err(NameError::Empty);
    }
    if name.len() > NAME_BYTES_MAX {
        return Err(NameError::TooLong);
    }
    if name == "." || name == ".." {
        return Err(NameError::Dots);
    }
    match name.chars().find(|c| !c.is_ascii_alphanumeric() && !matches!(c, '.' | '_' | '-')) {
        Some(c) => Err(NameError::BadCharacter(c)),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_staging_name_is_valid_and_can_be_told_from_others() {
        for path in ["a/b".to_owned(), format!("a/{}", "b".repeat(NAME_BYTES_MAX))] {
            for tag in [None, Some("12ab")] {
                let staging = staging_path(&path, tag);
                assert!(VolumePath::parse(&staging).is_ok() && is_staging(&staging), "{staging}");
            }
        }
        assert!(!["a", "a.restoring/b", "a.restoring-old"].into_iter().any(is_staging));
    }

    #[test]
    fn good_names_parse() {
        assert_eq!(VolumePath::parse("/a/b-1").map(|p| p.to_string()), Ok("a/b-1".to_owned()));
        let (p, s) = VolumeRef::parse_snapshot("a/b@s1").expect("a valid reference");
        assert_eq!((p.as_str(), s.as_str()), ("a/b", "s1"));
    }

    #[test]
    fn every_kind_of_bad_name_is_refused() {
        assert_eq!(VolumePath::parse(""), Err(NameError::Empty));
        assert_eq!(VolumePath::parse("a//b"), Err(NameError::Empty));
        assert_eq!(VolumePath::parse("a/../b"), Err(NameError::Dots));
        assert_eq!(VolumePath::parse("a b"), Err(NameError::BadCharacter(' ')));
        assert_eq!(VolumePath::parse("a@b"), Err(NameError::UnexpectedSnapshot));
        assert_eq!(VolumePath::parse(&"x".repeat(256)), Err(NameError::TooLong));
        assert_eq!(VolumePath::parse(&vec!["x"; 33].join("/")), Err(NameError::TooDeep));
        assert_eq!(VolumeRef::parse_snapshot("a").map(|_| ()), Err(NameError::MissingSnapshot));
    }
}
