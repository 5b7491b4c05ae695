//! Folders and names: looking up, creating, renaming and growing volumes.
//!
//! Invariants: a name in a folder refers to one folder or one volume; a volume's row stores its
//! folder and name, so its id leads to its path; only empty folders are removed. The service has
//! validated all paths.

use super::row::{
    Counter, DirectoryRow, EntryRow, LayerRow, PoolNameRow, PoolRow, VolumeOptionsRow, VolumeRow,
};
use super::{Halt, Step, Tx, info, layers, options, origins, unless_refused};
use crate::refusal::CommandRefusal;
use ogee_common::id::{AttachEpoch, DirectoryId, LayerId, PoolId, VolumeId, VolumeSeq};
use ogee_common::limits::{VOLUME_BYTES_MAX, VOLUME_BYTES_MIN};
use ogee_common::name::{Labels, id_text, parse_id};
use ogee_common::owner::DiskId;
use serde::{Deserialize, Serialize};

/// The root folder. It has no row.
pub(crate) const ROOT: DirectoryId = DirectoryId(1);

pub struct NewVolume<'a> {
    pub path: &'a str,
    pub create_parents: bool,
    pub size_bytes: u64,
    pub pool: PoolId,
    pub labels: Labels,
    pub now_unix_ms: u64,
    pub options: VolumeOptionsRow,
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
pub fn folder(tx: &Tx<'_>, parts: &[&str]) -> Step<DirectoryId> {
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
    if path.contains(':') {
        return Err(CommandRefusal::IdAsName.into());
    }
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
    let foreign = CommandRefusal::OtherCluster { wanted: disk.cluster, found: info::cluster(tx)? };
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
    /// Like [`Self::find`], but a number also finds the hidden target of a pool move.
    pub fn find_to_attach(&self, tx: &Tx<'_>) -> Step<(VolumeId, VolumeRow)> {
        match self {
            Self::Number(id) if super::pool_moves::is_target(tx, *id)? => Ok((*id, tx.expect(id)?)),
            _ => self.find(tx),
        }
    }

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

/// Inserts a name, a volume and its first layer, whose row `layer` builds.
pub fn insert(
    tx: &mut Tx<'_>,
    new: NewVolume<'_>,
    layer: impl FnOnce(VolumeId) -> LayerRow,
) -> Step<(VolumeId, LayerId)> {
    super::service_tasks::refuse_late_staging(tx, new.path)?;
    let (directory, name) = free_name(tx, new.path, new.create_parents)?;
    let id = VolumeId(tx.next_id(Counter::Volume)?);
    let layer_id = LayerId(tx.next_id(Counter::Layer)?);
    tx.put(&layer_id, &layer(id));
    tx.put(&(directory, name.clone()), &EntryRow::Volume(id));
    let row = VolumeRow {
        directory,
        name,
        size_bytes: new.size_bytes,
        pool: new.pool,
        layer: layer_id,
        created_unix_ms: new.now_unix_ms,
        first_layer: layer_id,
        labels: new.labels,
        snapshots: 0,
        epoch: AttachEpoch(0),
        boot: AttachEpoch(0),
        migrations: 0,
        owner: None,
        migration: None,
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
pub fn create(tx: &mut Tx<'_>, mut new: NewVolume<'_>, pool_name: &str) -> Step {
    check_size(0, new.size_bytes, new.options.sector_bytes)?;
    new.pool = pool(tx, pool_name)?;
    let pool = new.pool;
    let (id, _) = insert(tx, new, |volume| layers::first(volume, pool))?;
    info::volume_now(tx, id)
}

/// Deletes the folder at `path`, and returns whether there was one. Fails with `InUse`.
pub(crate) fn delete_folder(tx: &mut Tx<'_>, path: &str) -> Step<bool> {
    let (parents, name) = split(path);
    if let Some(directory) = unless_refused(folder(tx, &parents))?
        && let Some(EntryRow::Directory(id)) = entry(tx, directory, name)?
    {
        if tx.has_under::<EntryRow>(&id)? {
            return Err(CommandRefusal::FolderNotEmpty { path: path.to_owned() }.into());
        }
        tx.delete::<EntryRow>(&(directory, name.to_owned()));
        tx.delete::<DirectoryRow>(&id);
        return Ok(true);
    }
    Ok(false)
}

pub(crate) fn forget_name(tx: &mut Tx<'_>, row: &VolumeRow) {
    tx.delete::<EntryRow>(&(row.directory, row.name.clone()));
}

/// Gives a volume a new path. Does not remove the entry of its old one. Fails with `AlreadyExists`
/// or `InvalidArgument`.
pub fn name_again(tx: &mut Tx<'_>, id: VolumeId, path: &str, create_parents: bool) -> Step<()> {
    let row = tx.expect(&id)?;
    let (directory, name) = free_name(tx, path, create_parents)?;
    tx.put(&(directory, name.clone()), &EntryRow::Volume(id));
    tx.put(&id, &VolumeRow { directory, name, ..row });
    Ok(())
}

/// Renames a volume. This is safe while it is attached, because everything else uses its id. Fails
/// with `NotFound`, `AlreadyExists` or `InvalidArgument`.
pub fn rename(tx: &mut Tx<'_>, path: &str, new_path: &str, create_parents: bool) -> Step {
    let (id, row) = volume(tx, path)?;
    // A rename by id that is repeated finds its work done.
    if id_in(tx, path)?.is_none() || path_of(tx, &row)? != new_path {
        name_again(tx, id, new_path, create_parents)?;
        forget_name(tx, &row);
    }
    info::volume_now(tx, id)
}

/// Grows a volume. Accepts the current size, so that a retry succeeds. Fails with `NotFound` or
/// `InvalidArgument`.
pub fn extend(tx: &mut Tx<'_>, path: &str, size_bytes: u64) -> Step {
    let (id, mut row) = volume(tx, path)?;
    check_size(row.size_bytes, size_bytes, options::of(tx, id)?.sector_bytes)?;
    if size_bytes != row.size_bytes {
        // The two hypervisors must agree about the size.
        super::migration::refuse(&row)?;
    }
    row.size_bytes = size_bytes;
    tx.put(&id, &row);
    info::volume_now(tx, id)
}

/// The seq that the head of a volume writes with.
pub fn head_seq(tx: &Tx<'_>, row: &VolumeRow) -> Step<VolumeSeq> {
    Ok(tx.expect::<LayerRow>(&row.layer)?.seq)
}
