//! Connections, and the life cycle of volumes and snapshots.

use crate::border::{
    LAST_ERROR, c_string, flags_of, given, guarded, invalid, labels_of, optional_text, text,
    with_labels, without_signals,
};
use ogee_sdk::blocking::Client;
use ogee_sdk::{
    CloneOptions, Config, CreateOptions, DeleteOptions, Labels, ListOptions, RestoreOptions,
    RollbackOptions, SnapshotInfo, VolumeInfo,
};
use ogee_snapclone::{Repositories, service::chain};
use std::ffi::{c_char, c_int, c_void};
use std::ptr::null;
use std::time::Duration;

/// A creation succeeds if exactly that volume or snapshot exists already.
pub const OGEE_EXIST_OK: u32 = 1;
/// Take the volume from its writer. A guest that runs there loses its disk.
pub const OGEE_FORCE: u32 = 2;
/// Bypass the trash.
pub const OGEE_PERMANENTLY: u32 = 4;
/// Delete a volume's snapshots too.
pub const OGEE_WITH_SNAPSHOTS: u32 = 8;
/// Roll back all volumes whose snapshots were taken together with this one.
pub const OGEE_WHOLE_GROUP: u32 = 16;
/// Open for writing.
pub const OGEE_WRITE: u32 = 32;
/// Make a restored volume usable at once, and copy its data in the background.
pub const OGEE_LAZY: u32 = 64;
/// Restore an existing volume in place. Its former content goes to the trash. Or replace a policy.
pub const OGEE_REPLACE: u32 = 128;
/// Select all mirrors or volumes, if there is no other condition.
pub const OGEE_ALL: u32 = 256;
/// Only check, and report what would change.
pub const OGEE_DRY_RUN: u32 = 512;
/// Use a standby even if a loss at this site has spoilt its last round.
pub const OGEE_ACCEPT_DAMAGE: u32 = 1024;

/// A connection to a cluster.
pub struct ogee_client(pub(crate) Client);

/// Options of a new volume. Zero and NULL select the defaults.
#[repr(C)]
pub struct ogee_options {
    /// OGEE_EXIST_OK.
    pub flags: u32,
    /// 512 or 4096. Not for clones.
    pub sector_bytes: u32,
    /// Its pool. A clone in another pool than its source is a copy, which the call waits for.
    pub pool: *const c_char,
    /// Its labels.
    pub labels: *const *const c_char,
    /// Encrypts it with the key of this name. Not for clones.
    pub key: *const c_char,
}

const DEFAULTS: ogee_options =
    ogee_options { flags: 0, sector_bytes: 0, pool: null(), labels: null(), key: null() };

/// A volume or a snapshot. Later versions may add fields at the end.
#[repr(C)]
pub struct ogee_info {
    /// The volume's path, or "VOLUME@name".
    pub name: *const c_char,
    /// The id of the volume.
    pub volume_id: u64,
    /// The id of the snapshot; 0 for a volume.
    pub snapshot_id: u64,
    /// Its size.
    pub size_bytes: u64,
    /// Milliseconds since 1970.
    pub created_unix_ms: u64,
    /// What a clone shares data with, until it is flattened. Otherwise empty.
    pub parent: *const c_char,
    /// Its labels.
    pub labels: *const *const c_char,
    /// Whether the volume has a writer.
    pub attached: bool,
    /// The volume's pool; empty for a snapshot.
    pub pool: *const c_char,
}

/// Gets one volume or snapshot.
pub type ogee_info_callback =
    Option<unsafe extern "C" fn(info: *const ogee_info, context: *mut c_void) -> c_int>;

struct Visitor(unsafe extern "C" fn(*const ogee_info, *mut c_void) -> c_int, *mut c_void);

impl Visitor {
    unsafe fn volume(&self, v: &VolumeInfo) -> c_int {
        let name = c_string(&v.path);
        let parent = c_string(&v.parent);
        let pool = c_string(&v.pool);
        with_labels(&v.labels, |labels| {
            let info = ogee_info {
                name: name.as_ptr(),
                volume_id: v.id,
                snapshot_id: 0,
                size_bytes: v.size_bytes,
                created_unix_ms: v.created_unix_ms,
                parent: parent.as_ptr(),
                labels,
                attached: v.attached,
                pool: pool.as_ptr(),
            };
            self.0(&raw const info, self.1)
        })
    }

    unsafe fn snapshot(&self, s: &SnapshotInfo) -> c_int {
        let name = c_string(&format!("{}@{}", s.volume, s.name));
        with_labels(&s.labels, |labels| {
            let info = ogee_info {
                name: name.as_ptr(),
                volume_id: s.volume_id,
                snapshot_id: s.id,
                size_bytes: s.size_bytes,
                created_unix_ms: s.created_unix_ms,
                parent: c"".as_ptr(),
                labels,
                attached: false,
                pool: c"".as_ptr(),
            };
            self.0(&raw const info, self.1)
        })
    }
}

pub(crate) fn give(id: u64, place: Option<&mut u64>) -> c_int {
    if let Some(place) = place {
        *place = id;
    }
    0
}

/// One line about this thread's last failure. It is valid until its next one.
#[unsafe(no_mangle)]
pub extern "C" fn ogee_last_error() -> *const c_char {
    LAST_ERROR.try_with(|last| last.borrow().as_ptr()).unwrap_or(c"".as_ptr())
}

/// Connects to `host:port[,host:port]`. With NULL, finds the cluster as the ogee command does.
/// With an `io_timeout_ms` of 0, IO waits for as long as it takes.
/// To open volumes during their lazy restores, name snapclone's configuration in OGEE_REPO_CONFIG.
/// OGEE_KEY_DIR and OGEE_KEY_COMMAND give the keys of encrypted volumes. A missing one is -ENOKEY.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_connect(
    mds: *const c_char,
    io_timeout_ms: u32,
    client: Option<&mut *mut ogee_client>,
) -> c_int {
    guarded(|| {
        let client = given(client)?;
        let timeout = (io_timeout_ms > 0).then(|| Duration::from_millis(io_timeout_ms.into()));
        let mut config = Config::new().io_timeout(timeout);
        if let Some(mds) = optional_text(mds)? {
            config = config.mds(mds);
        }
        if let Some(file) = std::env::var_os("OGEE_REPO_CONFIG").filter(|file| !file.is_empty()) {
            let unusable = |e| invalid(format!("OGEE_REPO_CONFIG: {}", chain(&e)));
            config = config.repositories(Repositories::load(file.as_ref()).map_err(unusable)?);
        }
        *client =
            Box::into_raw(Box::new(ogee_client(without_signals(|| Client::connect(&config))?)));
        Ok(0)
    })
}

/// Frees a client, or NULL. Its open volumes go on.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_disconnect(client: Option<Box<ogee_client>>) -> c_int {
    guarded(|| {
        drop(client);
        Ok(0)
    })
}

/// Creates a volume that reads as zeros. `options` and `id` may be NULL.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_create(
    client: Option<&ogee_client>,
    path: *const c_char,
    size_bytes: u64,
    options: Option<&ogee_options>,
    id: Option<&mut u64>,
) -> c_int {
    guarded(|| {
        let o = options.unwrap_or(&DEFAULTS);
        let [exist_ok] = flags_of(o.flags, [OGEE_EXIST_OK])?;
        let options = CreateOptions::new()
            .exist_ok(exist_ok)
            .sector_bytes((o.sector_bytes > 0).then_some(o.sector_bytes))
            .pool(optional_text(o.pool)?.unwrap_or_default())
            .encrypt(optional_text(o.key)?)
            .labels(labels_of(o.labels)?);
        Ok(give(given(client)?.0.create_volume(text(path)?, size_bytes, &options)?.id, id))
    })
}

/// Clones a snapshot or a volume. A size of 0 keeps the source's. `options` and `id` may be NULL.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_clone(
    client: Option<&ogee_client>,
    source: *const c_char,
    path: *const c_char,
    size_bytes: u64,
    options: Option<&ogee_options>,
    id: Option<&mut u64>,
) -> c_int {
    guarded(|| {
        let o = options.unwrap_or(&DEFAULTS);
        if o.sector_bytes != 0 || !o.key.is_null() {
            return Err(invalid("a clone has the sector size and the key of its source"));
        }
        let [exist_ok] = flags_of(o.flags, [OGEE_EXIST_OK])?;
        let options = CloneOptions::new()
            .pool(optional_text(o.pool)?.unwrap_or_default())
            .exist_ok(exist_ok)
            .size_bytes((size_bytes > 0).then_some(size_bytes))
            .labels(labels_of(o.labels)?);
        let client = given(client)?;
        let [source, path] = [text(source)?, text(path)?];
        Ok(give(without_signals(|| client.0.clone_volume(source, path, &options))?.id, id))
    })
}

/// Takes a snapshot with every write that has completed. Flags: OGEE_EXIST_OK. `id` may be NULL.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_snapshot(
    client: Option<&ogee_client>,
    volume: *const c_char,
    name: *const c_char,
    flags: u32,
    id: Option<&mut u64>,
) -> c_int {
    guarded(|| {
        let made = match flags_of(flags, [OGEE_EXIST_OK])? {
            [true] => given(client)?.0.ensure_snapshot(text(volume)?, text(name)?),
            [false] => given(client)?.0.create_snapshot(text(volume)?, text(name)?),
        };
        Ok(give(made?.id, id))
    })
}

/// Moves a volume or a snapshot to the trash. Clones keep their data, and snapshots outlive their
/// volume. Flags: OGEE_PERMANENTLY, OGEE_FORCE, OGEE_WITH_SNAPSHOTS.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_delete(
    client: Option<&ogee_client>,
    name: *const c_char,
    flags: u32,
) -> c_int {
    guarded(|| {
        let [permanently, force, all] =
            flags_of(flags, [OGEE_PERMANENTLY, OGEE_FORCE, OGEE_WITH_SNAPSHOTS])?;
        let options =
            DeleteOptions::new().permanently(permanently).force(force).with_snapshots(all);
        match text(name)? {
            snapshot if snapshot.contains('@') => {
                given(client)?.0.delete_snapshot(snapshot, &options)?
            }
            volume => given(client)?.0.delete_volume(volume, &options)?,
        };
        Ok(0)
    })
}

/// Gives a volume the content and size of its snapshot. Flags: OGEE_FORCE, OGEE_WHOLE_GROUP.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_rollback(
    client: Option<&ogee_client>,
    snapshot: *const c_char,
    flags: u32,
) -> c_int {
    guarded(|| {
        let [force, all] = flags_of(flags, [OGEE_FORCE, OGEE_WHOLE_GROUP])?;
        let options = RollbackOptions::new().force(force).whole_group(all);
        given(client)?.0.rollback(&[text(snapshot)?.into()], &options).map(|_| 0)
    })
}

/// Queues a restore as a task of snapclone, which knows `repository` by this name. `backup` is an
/// id, or a volume for its newest backup. Flags: OGEE_LAZY, OGEE_REPLACE. `pool` may be NULL.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_start_restore(
    client: Option<&ogee_client>,
    repository: *const c_char,
    backup: *const c_char,
    volume: *const c_char,
    pool: *const c_char,
    flags: u32,
    task: Option<&mut u64>,
) -> c_int {
    guarded(|| {
        let [lazy, replace] = flags_of(flags, [OGEE_LAZY, OGEE_REPLACE])?;
        let pool = optional_text(pool)?.unwrap_or_default();
        let options = RestoreOptions::new().lazy(lazy).replace(replace).pool(pool);
        let client = &given(client)?.0;
        let made = client.start_restore(text(repository)?, text(backup)?, text(volume)?, &options);
        Ok(give(made?, task))
    })
}

/// Waits until the volume of a restore is usable. `id` gets the volume's id, and may be NULL.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_wait_for_restore(
    client: Option<&ogee_client>,
    task: u64,
    id: Option<&mut u64>,
) -> c_int {
    guarded(|| {
        let client = given(client)?;
        Ok(give(without_signals(|| client.0.wait_for_restore(task))?.id, id))
    })
}

/// Asks a task to stop and to undo its work. It may still complete.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_cancel_task(client: Option<&ogee_client>, task: u64) -> c_int {
    guarded(|| given(client)?.0.cancel_task(task).map(|()| 0))
}

/// Grows a volume. Its writer sees the size a moment later.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_resize(
    client: Option<&ogee_client>,
    volume: *const c_char,
    size_bytes: u64,
) -> c_int {
    guarded(|| given(client)?.0.resize_volume(text(volume)?, size_bytes).map(|_| 0))
}

/// Renames a volume. Open handles are not affected.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_rename(
    client: Option<&ogee_client>,
    volume: *const c_char,
    path: *const c_char,
) -> c_int {
    guarded(|| given(client)?.0.rename_volume(text(volume)?, text(path)?).map(|_| 0))
}

/// Starts to make a clone independent. That is done when its `parent` is empty.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_flatten(
    client: Option<&ogee_client>,
    volume: *const c_char,
) -> c_int {
    guarded(|| given(client)?.0.flatten(text(volume)?).map(|_| 0))
}

/// Sets a label of a volume or snapshot. A NULL `value` removes it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_set_label(
    client: Option<&ogee_client>,
    name: *const c_char,
    key: *const c_char,
    value: *const c_char,
) -> c_int {
    guarded(|| {
        let key = text(key)?.to_owned();
        let set =
            Labels::from_iter(optional_text(value)?.map(|value| (key.clone(), value.to_owned())));
        given(client)?.0.set_labels(text(name)?, &set, &[key]).map(|()| 0)
    })
}

/// Looks up one volume or snapshot.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_stat(
    client: Option<&ogee_client>,
    name: *const c_char,
    callback: ogee_info_callback,
    context: *mut c_void,
) -> c_int {
    guarded(|| {
        let visitor = Visitor(given(callback)?, context);
        Ok(match text(name)? {
            snapshot if snapshot.contains('@') => {
                visitor.snapshot(&given(client)?.0.snapshot(snapshot)?)
            }
            volume => visitor.volume(&given(client)?.0.volume(volume)?),
        })
    })
}

/// Lists the volumes below a folder that have all these labels. Both may be NULL.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_list_volumes(
    client: Option<&ogee_client>,
    folder: *const c_char,
    labels: *const *const c_char,
    callback: ogee_info_callback,
    context: *mut c_void,
) -> c_int {
    guarded(|| {
        let visitor = Visitor(given(callback)?, context);
        let options = ListOptions::new()
            .folder(optional_text(folder)?.unwrap_or_default())
            .labels(labels_of(labels)?);
        let all = given(client)?.0.list_volumes(&options)?.volumes;
        Ok(all.iter().map(|v| visitor.volume(v)).find(|stop| *stop != 0).unwrap_or(0))
    })
}

/// Lists the snapshots of a volume, oldest first. With NULL, those of all volumes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_list_snapshots(
    client: Option<&ogee_client>,
    volume: *const c_char,
    callback: ogee_info_callback,
    context: *mut c_void,
) -> c_int {
    guarded(|| {
        let visitor = Visitor(given(callback)?, context);
        let all = match optional_text(volume)? {
            Some(volume) => given(client)?.0.snapshots(volume)?,
            None => given(client)?.0.list_snapshots(&Labels::new(), 0, usize::MAX)?,
        };
        Ok(all.iter().map(|s| visitor.snapshot(s)).find(|stop| *stop != 0).unwrap_or(0))
    })
}
