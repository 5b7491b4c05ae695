//! Folders and names: looking up, creating, deleting, renaming and growing volumes.
//!
//! Invariants: a name in a folder refers to one folder or one volume; a volume's row stores its
//! folder and name, so its id leads to its path; only empty folders are removed. The service has
//! validated all paths.

use super::row::{
    Counter, DeletedSnapshotRow, DirectoryRow, EntryRow, LayerRow, PoolNameRow, PoolRow,
    SnapshotNameRow, SnapshotRow, TrashTimeRow, VolumeOptionsRow, VolumeRow,
};
use super::{CommandOutcome, Halt, Step, Tx, info, layers, snapshots, trash, unless_refused};
use crate::refusal::{CommandRefusal, USERS_SHOWN_MAX};
use ogee_common::id::{
    AttachEpoch, DirectoryId, LayerId, PoolId, VolumeId, VolumeSeq, VolumeSnapshotId,
};
use ogee_common::limits::{PAGE_BYTES, VOLUME_BYTES_MAX, VOLUME_BYTES_MIN};
use serde::{Deserialize, Serialize};

/// The root folder. It has no row.
pub(crate) const ROOT: DirectoryId = DirectoryId(1);

pub(crate) struct NewVolume<'a> {
    pub(crate) path: &'a str,
    pub(crate) create_parents: bool,
    pub(crate) owner: String,
    pub(crate) size_bytes: u64,
    pub(crate) pool: PoolId,
    pub(crate) parent: String,
    pub(crate) now_unix_ms: u64,
    pub(crate) options: VolumeOptionsRow,
}

fn split(path: &str) -> (Vec<&str>, &str) {
    let mut parts: Vec<&str> = path.split('/').collect();
    let name = parts.pop().unwrap_or_default();
    (parts, name)
}

fn entry(tx: &Tx<'_>, directory: DirectoryId, name: &str) -> Step<Option<EntryRow>> {
    Ok(tx.get::<EntryRow>(&(directory, name.to_owned()))?)
}

/// The folder at a path (empty: the root). Fails with `NotFound`, or with `InvalidArgument` when a
/// volume is in the way.
pub(crate) fn folder(tx: &Tx<'_>, parts: &[&str]) -> Step<DirectoryId> {
    (0..parts.len()).try_fold(ROOT, |at, depth| subfolder(tx, at, parts, depth))
}

/// The folder `parts[depth]` in the folder `at`.
fn subfolder(tx: &Tx<'_>, at: DirectoryId, parts: &[&str], depth: usize) -> Step<DirectoryId> {
    let path = || parts[..=depth].join("/");
    match entry(tx, at, parts[depth])? {
        Some(EntryRow::Directory(id)) => Ok(id),
        Some(EntryRow::Volume(_)) => Err(CommandRefusal::NotAFolder { path: path() }.into()),
        None => Err(CommandRefusal::NoSuchFolder { path: path() }.into()),
    }
}

/// The folder and name for a volume at `path`. With `create_parents`, creates missing folders.
/// Refuses a path that is taken.
fn free_name(tx: &mut Tx<'_>, path: &str, create_parents: bool) -> Step<(DirectoryId, String)> {
    let (parents, name) = split(path);
    let mut at = ROOT;
    for (depth, name) in parents.iter().enumerate() {
        if create_parents && entry(tx, at, name)?.is_none() {
            // Counters start at 1, which is the root's id.
            let id = DirectoryId(tx.next_id(Counter::Directory)? + 1);
            tx.put(&(at, (*name).to_owned()), &EntryRow::Directory(id));
            tx.put(&id, &DirectoryRow { parent: at, name: (*name).to_owned() });
        }
        at = subfolder(tx, at, &parents, depth)?;
    }
    if entry(tx, at, name)?.is_some() {
        return Err(CommandRefusal::PathTaken { path: path.to_owned() }.into());
    }
    Ok((at, name.to_owned()))
}

/// The volume at a path. Fails with `NotFound`, or with `InvalidArgument` for a folder.
pub(crate) fn volume(tx: &Tx<'_>, path: &str) -> Step<(VolumeId, VolumeRow)> {
    let (parents, name) = split(path);
    let missing = || CommandRefusal::NoSuchVolume { path: path.to_owned() };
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
pub(crate) enum VolumeSelector {
    Path(String),
    Number(VolumeId),
}

impl VolumeSelector {
    /// Looks up the volume. Fails with `NotFound`, or with `InvalidArgument` for a folder.
    pub(crate) fn find(&self, tx: &Tx<'_>) -> Step<(VolumeId, VolumeRow)> {
        match self {
            Self::Path(path) => volume(tx, path),
            Self::Number(id) => {
                let row = tx.get(id)?.ok_or(CommandRefusal::VolumeGone)?;
                if trash::has_volume(tx, *id)? {
                    return Err(CommandRefusal::VolumeGone.into());
                }
                Ok((*id, row))
            }
        }
    }
}

pub(crate) fn path_of(tx: &Tx<'_>, volume: &VolumeRow) -> Step<String> {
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
pub(crate) fn pool(tx: &Tx<'_>, name: &str) -> Step<PoolId> {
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

/// Fails with `InvalidArgument` unless this is a valid volume size.
pub(crate) fn check_size(size_bytes: u64) -> Step<()> {
    let allowed = (VOLUME_BYTES_MIN..=VOLUME_BYTES_MAX).contains(&size_bytes);
    if allowed && size_bytes.is_multiple_of(u64::from(PAGE_BYTES)) {
        Ok(())
    } else {
        Err(CommandRefusal::BadSize { size_bytes }.into())
    }
}

/// Inserts a name, a volume and its first layer, whose row `layer` builds.
pub(crate) fn insert(
    tx: &mut Tx<'_>,
    new: NewVolume<'_>,
    layer: impl FnOnce(VolumeId) -> LayerRow,
) -> Step<(VolumeId, LayerId)> {
    let (directory, name) = free_name(tx, new.path, new.create_parents)?;
    let id = VolumeId(tx.next_id(Counter::Volume)?);
    let layer_id = LayerId(tx.next_id(Counter::Layer)?);
    tx.put(&layer_id, &layer(id));
    tx.put(&(directory, name.clone()), &EntryRow::Volume(id));
    let row = VolumeRow {
        directory,
        name,
        owner: new.owner,
        size_bytes: new.size_bytes,
        pool: new.pool,
        layer: layer_id,
        created_unix_ms: new.now_unix_ms,
        parent: new.parent,
        snapshots: 0,
        epoch: AttachEpoch(0),
        attached: None,
    };
    tx.put(&id, &row);
    if new.options != VolumeOptionsRow::default() {
        tx.put(&id, &new.options);
    }
    Ok((id, layer_id))
}

/// Creates an empty volume. `pool_name` may be empty if there is only one pool. Fails with
/// `AlreadyExists`, `NotFound` or `InvalidArgument`.
pub(crate) fn create(tx: &mut Tx<'_>, mut new: NewVolume<'_>, pool_name: &str) -> Step {
    check_size(new.size_bytes)?;
    new.pool = pool(tx, pool_name)?;
    let pool = new.pool;
    let (id, _) = insert(tx, new, |volume| layers::first(volume, pool))?;
    info::volume_now(tx, id)
}

/// Deletes an unused volume or an empty folder. Layers are deleted in the background. Fails with
/// `NotFound`, `WrongOwner`, `Attached` or `InUse`.
pub(crate) fn delete(tx: &mut Tx<'_>, path: &str, owner: &str) -> Step {
    let (parents, name) = split(path);
    if let Some(directory) = unless_refused(folder(tx, &parents))?
        && let Some(EntryRow::Directory(id)) = entry(tx, directory, name)?
    {
        if tx.has_under::<EntryRow>(&id)? {
            return Err(CommandRefusal::FolderNotEmpty { path: path.to_owned() }.into());
        }
        tx.delete::<EntryRow>(&(directory, name.to_owned()));
        tx.delete::<DirectoryRow>(&id);
        return Ok(CommandOutcome::Done);
    }
    let (id, row) = volume(tx, path)?;
    refuse_deletion(tx, id, &row, owner, false)?;
    remove(tx, id, row.layer)?;
    forget_name(tx, &row);
    Ok(CommandOutcome::Done)
}

/// Checks that a volume can be deleted. Ignores clones in the trash and, if `takes` is set, an
/// attached client. Fails with `WrongOwner`, `Attached` or `InUse`.
pub(crate) fn refuse_deletion(
    tx: &Tx<'_>,
    id: VolumeId,
    row: &VolumeRow,
    owner: &str,
    takes: bool,
) -> Step<()> {
    if !row.owner.is_empty() && row.owner != owner {
        return Err(CommandRefusal::WrongOwner.into());
    }
    if let Some(attached) = row.attached.clone().filter(|_| !takes) {
        return Err(attached.refusal().into());
    }
    unused_snapshots(tx, id, false).map(drop)
}

/// Deletes a volume, but not its name. Layers are deleted in the background. Fails with `InUse`.
pub(crate) fn remove(tx: &mut Tx<'_>, id: VolumeId, head: LayerId) -> Step<()> {
    let unused = unused_snapshots(tx, id, true)?;
    // The volume's snapshots leave the trash. From now on only child layers keep them alive.
    for (_, SnapshotNameRow(snapshot)) in tx.under::<SnapshotNameRow>(&id)? {
        tx.clear::<DeletedSnapshotRow>(&snapshot)?;
    }
    for (snapshot, hidden) in unused {
        snapshots::remove(tx, snapshot, &hidden)?;
    }
    tx.delete::<VolumeRow>(&id);
    tx.delete::<VolumeOptionsRow>(&id);
    tx.clear::<TrashTimeRow>(&id)?;
    layers::retire_head(tx, head)
}

pub(crate) fn forget_name(tx: &mut Tx<'_>, row: &VolumeRow) {
    tx.delete::<EntryRow>(&(row.directory, row.name.clone()));
}

/// Gives a volume a new path. Does not remove the entry of its old one. Fails with `AlreadyExists`
/// or `InvalidArgument`.
pub(crate) fn name_again(
    tx: &mut Tx<'_>,
    id: VolumeId,
    path: &str,
    create_parents: bool,
) -> Step<()> {
    let row = tx.expect(&id)?;
    let (directory, name) = free_name(tx, path, create_parents)?;
    tx.put(&(directory, name.clone()), &EntryRow::Volume(id));
    tx.put(&id, &VolumeRow { directory, name, ..row });
    Ok(())
}

/// A volume's hidden snapshots that have no children. Those with children in the same volume are
/// deleted together with these children. Fails with `InUse` when a visible snapshot exists, or a
/// hidden one with a clone.
fn unused_snapshots(
    tx: &Tx<'_>,
    id: VolumeId,
    with_trash: bool,
) -> Step<Vec<(VolumeSnapshotId, SnapshotRow)>> {
    let mut names = vec![];
    let mut clones = vec![];
    let mut unused = vec![];
    let mut cloned = false;
    for ((_, name), SnapshotNameRow(snapshot)) in tx.under::<SnapshotNameRow>(&id)? {
        let row: SnapshotRow = tx.expect(&snapshot)?;
        cloned |=
            row.hidden && if with_trash { row.clones > 0 } else { trash::has_clones(tx, &row)? };
        if !row.hidden {
            names.push(name);
        } else if row.clones > 0 && clones.len() <= USERS_SHOWN_MAX {
            clones.extend(info::users(tx, &row)?.0);
        } else if row.rollbacks == 0 {
            unused.push((snapshot, row));
        }
    }
    if !names.is_empty() {
        let (names, more) = info::page(names, USERS_SHOWN_MAX);
        return Err(CommandRefusal::HasSnapshots { names, more }.into());
    }
    if cloned {
        let (volumes, more) = info::page(clones, USERS_SHOWN_MAX);
        return Err(CommandRefusal::HasClones { volumes, more }.into());
    }
    Ok(unused)
}

/// Renames a volume. This is safe while it is attached, because everything else uses its id. Fails
/// with `NotFound`, `AlreadyExists` or `InvalidArgument`.
pub(crate) fn rename(tx: &mut Tx<'_>, path: &str, new_path: &str, create_parents: bool) -> Step {
    let (id, row) = volume(tx, path)?;
    name_again(tx, id, new_path, create_parents)?;
    forget_name(tx, &row);
    info::volume_now(tx, id)
}

/// Grows a volume. Accepts the current size, so that a retry succeeds. Fails with `NotFound` or
/// `InvalidArgument`.
pub(crate) fn extend(tx: &mut Tx<'_>, path: &str, size_bytes: u64) -> Step {
    let (id, mut row) = volume(tx, path)?;
    check_size(size_bytes)?;
    if size_bytes < row.size_bytes {
        let from_bytes = row.size_bytes;
        let to_bytes = size_bytes;
        return Err(CommandRefusal::Shrink { from_bytes, to_bytes }.into());
    }
    row.size_bytes = size_bytes;
    tx.put(&id, &row);
    info::volume_now(tx, id)
}

/// The seq that the head of a volume writes with.
pub(crate) fn head_seq(tx: &Tx<'_>, row: &VolumeRow) -> Step<VolumeSeq> {
    Ok(tx.expect::<LayerRow>(&row.layer)?.seq)
}
