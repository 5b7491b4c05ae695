//! Looks up folders and volumes by their paths or ids.
//!
//! Invariants: a name in a folder refers to one folder or one volume; a volume's row stores its
//! folder and name, so its id leads to its path; only empty folders are removed. The service has
//! validated all paths.

use crate::layers::rows::LayerRow;
use crate::placement::rows::{PoolNameRow, PoolRow};
use crate::refusal::CommandRefusal;
use crate::tx::Tx;
use crate::volumes::origins;
use crate::volumes::rows::{DirectoryRow, EntryRow, VolumeRow};
use crate::{Halt, Step, cluster};
use ogee_common::id::{DirectoryId, PoolId, VolumeId, VolumeSeq};
use ogee_common::limits::{VOLUME_BYTES_MAX, VOLUME_BYTES_MIN};
use ogee_common::name::{id_text, parse_id};
use ogee_common::owner::DiskId;
use serde::{Deserialize, Serialize};

/// The root folder. It has no row.
pub(crate) const ROOT: DirectoryId = DirectoryId(1);

pub(crate) fn split(path: &str) -> (Vec<&str>, &str) {
    let mut parts: Vec<&str> = path.split('/').collect();
    let name = parts.pop().unwrap_or_default();
    (parts, name)
}

pub(crate) fn entry(tx: &Tx<'_>, directory: DirectoryId, name: &str) -> Step<Option<EntryRow>> {
    Ok(tx.get::<EntryRow>(&(directory, name.to_owned()))?)
}

/// The folder at a path (empty: the root). Fails with `NotFound`, or with `InvalidArgument` when a
/// volume is in the way.
pub fn folder(tx: &Tx<'_>, parts: &[&str]) -> Step<DirectoryId> {
    (0..parts.len()).try_fold(ROOT, |at, depth| subfolder(tx, at, parts, depth))
}

/// The folder `parts[depth]` in the folder `at`.
pub(crate) fn subfolder(
    tx: &Tx<'_>,
    at: DirectoryId,
    parts: &[&str],
    depth: usize,
) -> Step<DirectoryId> {
    let path = || parts[..=depth].join("/");
    match entry(tx, at, parts[depth])? {
        Some(EntryRow::Directory(id)) => Ok(id),
        Some(EntryRow::Volume(_)) => Err(CommandRefusal::NotAFolder { path: path() }.into()),
        None => Err(CommandRefusal::NoSuchFolder { path: path() }.into()),
    }
}

/// The volume at a path, or with an `id:N`. Fails with `NotFound`, or with `InvalidArgument` for a
/// folder.
pub fn volume(tx: &Tx<'_>, path: &str) -> Step<(VolumeId, VolumeRow)> {
    let (id, row) = volume_even_if_deleted(tx, path)?;
    if row.is_deleted() { Err(CommandRefusal::VolumeGone.into()) } else { Ok((id, row)) }
}

/// The volume number that `id:N` or `disk:ID` means; `None` for a real path. Fails with `NotFound`
/// for a disk of another cluster.
pub fn id_in(tx: &Tx<'_>, path: &str) -> Step<Option<VolumeId>> {
    let Some(disk) = DiskId::from_path(path) else { return Ok(parse_id(path).map(VolumeId)) };
    let foreign = CommandRefusal::OtherCluster { wanted: disk.cluster, found: cluster::id(tx)? };
    Ok(Some(origins::native(tx, disk)?.ok_or(foreign)?.volume))
}

/// Like [`volume`], for calls about existing snapshots, which may have outlived it.
pub fn volume_even_if_deleted(tx: &Tx<'_>, path: &str) -> Step<(VolumeId, VolumeRow)> {
    let missing = || CommandRefusal::NoSuchVolume { path: path.to_owned() };
    if let Some(id) = id_in(tx, path)? {
        return Ok((id, tx.get(&id)?.ok_or_else(missing)?));
    }
    let (parents, name) = split(path);
    let directory = match folder(tx, &parents) {
        Err(Halt::Refused(_)) => return Err(missing().into()),
        other => other?,
    };
    match entry(tx, directory, name)? {
        Some(EntryRow::Volume(id)) => Ok((id, tx.expect(&id)?)),
        Some(EntryRow::Directory(_)) => {
            Err(CommandRefusal::NotAVolume { path: path.to_owned() }.into())
        }
        None => Err(missing().into()),
    }
}

/// Selects a volume by path or by id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeSelector {
    Path(String),
    Number(VolumeId),
}

impl VolumeSelector {
    /// Looks up the volume. Fails with `NotFound`, or with `InvalidArgument` for a folder.
    pub fn find(&self, tx: &Tx<'_>) -> Step<(VolumeId, VolumeRow)> {
        match self {
            Self::Path(path) => volume(tx, path),
            Self::Number(id) => {
                let row = tx.get::<VolumeRow>(id)?.filter(|row| !row.is_deleted());
                Ok((*id, row.ok_or(CommandRefusal::VolumeGone)?))
            }
        }
    }
}

/// What a user types to mean this volume: its path, or its id if it is deleted.
pub fn selector_of(tx: &Tx<'_>, id: VolumeId, row: &VolumeRow) -> Step<String> {
    if row.is_deleted() { Ok(id_text(id.0)) } else { path_of(tx, row) }
}

pub fn path_of(tx: &Tx<'_>, volume: &VolumeRow) -> Step<String> {
    let mut names = vec![volume.name.clone()];
    let mut at = volume.directory;
    while at != ROOT {
        let row: DirectoryRow = tx.expect(&at)?;
        names.push(row.name);
        at = row.parent;
    }
    names.reverse();
    Ok(names.join("/"))
}

/// The pool with a name, or the only one when the name is empty. Fails with `NotFound` or
/// `InvalidArgument`.
pub fn pool(tx: &Tx<'_>, name: &str) -> Step<PoolId> {
    if !name.is_empty() {
        let row: Option<PoolNameRow> = tx.get(&name.to_owned())?;
        return Ok(row.ok_or(CommandRefusal::NoSuchPool { name: name.to_owned() })?.0);
    }
    match &tx.scan::<PoolRow>(&(), None, 2)?[..] {
        [] => Err(CommandRefusal::NoPool.into()),
        [(id, _)] => Ok(*id),
        _ => Err(CommandRefusal::PoolNotNamed.into()),
    }
}

/// Fails with `InvalidArgument` unless a volume that holds `from_bytes` may get this size.
pub(crate) fn check_size(from_bytes: u64, size_bytes: u64, sector_bytes: u32) -> Step<()> {
    let allowed = (VOLUME_BYTES_MIN..=VOLUME_BYTES_MAX).contains(&size_bytes);
    if !allowed || !size_bytes.is_multiple_of(sector_bytes.into()) {
        return Err(CommandRefusal::BadSize { size_bytes, sector_bytes }.into());
    }
    if size_bytes < from_bytes {
        return Err(CommandRefusal::Shrink { from_bytes, to_bytes: size_bytes }.into());
    }
    Ok(())
}

/// The seq that the head of a volume writes with.
pub fn head_seq(tx: &Tx<'_>, row: &VolumeRow) -> Step<VolumeSeq> {
    Ok(tx.expect::<LayerRow>(&row.layer)?.seq)
}
