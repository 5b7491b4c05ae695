//! Creates, renames, grows and configures volumes. [`super::namespace`] and [`super::options`]
//! state the invariants.

use crate::layers::rows::LayerRow;
use crate::limits::LABELS_MAX;
use crate::outcome::CommandOutcome;
use crate::refusal::CommandRefusal;
use crate::row::Counter;
use crate::tx::Tx;
use crate::volumes::namespace::ROOT;
use crate::volumes::rows::{DirectoryRow, EntryRow, VolumeOptionsRow, VolumeRow};
use crate::volumes::{info, namespace, options};
use crate::{Step, attach, layers, service_tasks, snapshots, unless_refused};
use ogee_common::id::{AttachEpoch, DirectoryId, LayerId, PoolId, VolumeId};
use ogee_common::name::Labels;
use ogee_common::qos::LimitChanges;

pub struct NewVolume<'a> {
    pub path: &'a str,
    pub create_parents: bool,
    pub size_bytes: u64,
    pub pool: PoolId,
    pub labels: Labels,
    pub now_unix_ms: u64,
    pub options: VolumeOptionsRow,
}

/// The folder and name for a volume at `path`. With `create_parents`, creates missing folders.
/// Refuses a path that is taken.
fn free_name(tx: &mut Tx<'_>, path: &str, create_parents: bool) -> Step<(DirectoryId, String)> {
    if path.contains(':') {
        return Err(CommandRefusal::IdAsName.into());
    }
    let (parents, name) = namespace::split(path);
    let mut at = ROOT;
    for (depth, name) in parents.iter().enumerate() {
        if create_parents && namespace::entry(tx, at, name)?.is_none() {
            // Counters start at 1, which is the root's id.
            let id = DirectoryId(tx.next_id(Counter::Directory)? + 1);
            tx.put(&(at, (*name).to_owned()), &EntryRow::Directory(id));
            tx.put(&id, &DirectoryRow { parent: at, name: (*name).to_owned() });
        }
        at = namespace::subfolder(tx, at, &parents, depth)?;
    }
    if namespace::entry(tx, at, name)?.is_some() {
        return Err(CommandRefusal::PathTaken { path: path.to_owned() }.into());
    }
    Ok((at, name.to_owned()))
}

/// Inserts a name, a volume and its first layer, whose row `layer` builds.
pub fn insert(
    tx: &mut Tx<'_>,
    new: NewVolume<'_>,
    layer: impl FnOnce(VolumeId) -> LayerRow,
) -> Step<(VolumeId, LayerId)> {
    service_tasks::refuse_late_staging(tx, new.path)?;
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
    namespace::check_size(0, new.size_bytes, new.options.sector_bytes)?;
    new.pool = namespace::pool(tx, pool_name)?;
    let pool = new.pool;
    let (id, _) = insert(tx, new, |volume| layers::first(volume, pool))?;
    info::volume_now(tx, id)
}

/// Deletes the folder at `path`, and returns whether there was one. Fails with `InUse`.
pub(crate) fn delete_folder(tx: &mut Tx<'_>, path: &str) -> Step<bool> {
    let (parents, name) = namespace::split(path);
    if let Some(directory) = unless_refused(namespace::folder(tx, &parents))?
        && let Some(EntryRow::Directory(id)) = namespace::entry(tx, directory, name)?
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
    let (id, row) = namespace::volume(tx, path)?;
    // A rename by id succeeds without a change if the volume already has the new path, so that it
    // can be retried.
    if namespace::id_in(tx, path)?.is_none() || namespace::path_of(tx, &row)? != new_path {
        name_again(tx, id, new_path, create_parents)?;
        forget_name(tx, &row);
    }
    info::volume_now(tx, id)
}

/// Grows a volume. Accepts the current size, so that a retry succeeds. Fails with `NotFound` or
/// `InvalidArgument`.
pub fn extend(tx: &mut Tx<'_>, path: &str, size_bytes: u64) -> Step {
    let (id, mut row) = namespace::volume(tx, path)?;
    namespace::check_size(row.size_bytes, size_bytes, options::of(tx, id)?.sector_bytes)?;
    if size_bytes != row.size_bytes {
        // Refuse during a live migration, because the two hypervisors must agree about the size.
        attach::refuse_during_migration(&row)?;
    }
    row.size_bytes = size_bytes;
    tx.put(&id, &row);
    info::volume_now(tx, id)
}

/// Changes some of a volume's limits. If it is attached, the leader notifies the client. Fails with
/// `NotFound`, or with `InvalidArgument` for a folder.
pub(crate) fn set_limits(tx: &mut Tx<'_>, path: &str, changes: &LimitChanges) -> Step {
    let (id, _) = namespace::volume(tx, path)?;
    let mut options = options::of(tx, id)?;
    options.limits = changes.apply(options.limits);
    if options == VolumeOptionsRow::default() {
        tx.delete::<VolumeOptionsRow>(&id);
    } else {
        tx.put(&id, &options);
    }
    info::volume_now(tx, id)
}

/// Changes the labels of a volume or snapshot. Fails with `NotFound` or `Limit`.
pub fn set_labels(
    tx: &mut Tx<'_>,
    path: &str,
    snapshot: Option<&str>,
    set: &Labels,
    remove: &[String],
) -> Step {
    let change = |labels: &mut Labels| {
        labels.retain(|key, _| !remove.contains(key));
        labels.extend(set.clone());
        if labels.len() > LABELS_MAX { Err(CommandRefusal::TooManyLabels) } else { Ok(()) }
    };
    if let Some(name) = snapshot {
        let (id, mut row) = snapshots::find(tx, path, name)?;
        change(&mut row.labels)?;
        tx.put(&id, &row);
    } else {
        let (id, mut row) = namespace::volume(tx, path)?;
        change(&mut row.labels)?;
        tx.put(&id, &row);
    }
    Ok(CommandOutcome::Done)
}
