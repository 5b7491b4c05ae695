//! Connections, and the life cycle of volumes and snapshots.

use crate::border::{
    LAST_ERROR, array_of, c_string, flags_of, given, guarded, invalid, labels_of, optional_text,
    struct_of, text, without_signals,
};
use crate::limits::{limits_of, ogee_limits};
use crate::lookups::{ogee_info_callback, snapshot_info};
use crate::results::visit;
use ogee_sdk::blocking::Client;
use ogee_sdk::{CloneOptions, Config, CreateOptions, DeleteOptions, RollbackOptions};
use ogee_snapclone::Repositories;
use ogee_snapclone::service::chain;
use std::ffi::{CString, c_char, c_int, c_void};
use std::time::Duration;

/// If a matching volume or snapshot already exists, return it instead of failing with -EEXIST.
/// ogee_create, ogee_clone and ogee_snapshot say what matches.
pub const OGEE_EXIST_OK: u32 = 1;
/// Take the volume even from a client that has it open for writing. That client's writes then fail
/// with -ESTALE, and a guest that uses the volume loses its disk.
pub const OGEE_FORCE: u32 = 2;
/// Delete permanently instead of moving to the trash. For ogee_rekey, discard the former wrapped
/// keys.
pub const OGEE_PERMANENTLY: u32 = 4;
/// After deleting a volume, also delete its snapshots, one by one. If that is interrupted, repeat
/// the call with the volume's id to delete the remaining snapshots.
pub const OGEE_WITH_SNAPSHOTS: u32 = 8;
/// Also roll back to all snapshots that were taken together with the given ones. The call fails
/// with -ENOENT if one of them has been deleted.
pub const OGEE_WHOLE_GROUP: u32 = 16;
/// Open for writing.
pub const OGEE_WRITE: u32 = 32;
/// Do not wait until a clone has moved to its pool. It is usable at once.
pub const OGEE_NO_WAIT: u32 = 64;
/// Leave out the contents of subfolders.
pub const OGEE_SHALLOW: u32 = 128;
/// A connection to a cluster. It has one thread for metadata, and one for the IO of all its
/// volumes. To spread IO over more cores, connect several times.
pub struct ogee_client(pub(crate) Client);

/// How to reach a cluster. For a field that is NULL, the library uses the same default as the ogee
/// command. It looks for the cluster in OGEE_MDS, OGEE_DIR, ./ogee-dev and /etc/ogee/client.conf,
/// in this order.
#[repr(C)]
pub struct ogee_config {
    /// Set by OGEE_INIT.
    pub struct_size: usize,
    /// The addresses of the metadata service's nodes: "HOST:PORT,...".
    pub mds: *const c_char,
    /// The folder of a development cluster that `ogee dev up` has created.
    pub dev_dir: *const c_char,
    /// A folder with ca.pem, cert.pem and key.pem. OGEE_TLS_DIR can name it too.
    pub tls_dir: *const c_char,
    /// The folder with the keys of encrypted volumes, each as NAME.key. By default OGEE_KEY_DIR,
    /// the folder "keys" of a development cluster, or /etc/ogee/keys. See also ogee_with_key.
    pub key_dir: *const c_char,
    /// A shell command that prints the key $OGEE_KEY_NAME, for keys that have no file. By default
    /// OGEE_KEY_COMMAND.
    pub key_command: *const c_char,
    /// A file that lists backup repositories, in the format of snapclone.toml. It is needed to open
    /// a volume that still reads from a backup (a lazy restore). By default the file that
    /// OGEE_REPO_CONFIG names.
    pub repo_config: *const c_char,
    /// An IO fails with -ETIMEDOUT if it takes longer than this, or waits longer than this for
    /// earlier writes. With 0 there is no timeout: IO waits for lost replicas to return, and for
    /// free space.
    pub io_timeout_ms: u64,
}

/// A callback that receives one string.
pub type ogee_text_callback =
    Option<unsafe extern "C" fn(text: *const c_char, context: *mut c_void) -> c_int>;

/// Options of a new volume. Zero and NULL select the defaults.
#[repr(C)]
pub struct ogee_options {
    /// Set by OGEE_INIT.
    pub struct_size: usize,
    /// OGEE_EXIST_OK, and for clones OGEE_NO_WAIT.
    pub flags: u32,
    /// The logical sector size: 512 (the default) or 4096. It cannot be changed later. Not for
    /// clones.
    pub sector_bytes: u32,
    /// The pool that stores the volume's data: by default the pool "default", or for a clone the
    /// pool of its source. With another pool, a clone is created in the source's pool and then
    /// moved, which copies its data. If the move fails, the clone stays in the source's pool.
    pub pool: *const c_char,
    /// The volume's labels, which are set atomically when it is created. A clone does not inherit
    /// the labels of its source.
    pub labels: *const *const c_char,
    /// Encrypts the volume with a new data key, which is wrapped by the key of this name.
    /// Encryption is permanent, and also applies to the volume's clones. Not for clones.
    pub key: *const c_char,
    /// The volume's IO rate limits. Not for clones.
    pub limits: *const ogee_limits,
}

fn give(id: u64, place: Option<&mut u64>) -> c_int {
    if let Some(place) = place {
        *place = id;
    }
    0
}

/// Returns a one-line message about this thread's last failed call. The string is valid until
/// another call fails on this thread.
#[unsafe(no_mangle)]
pub extern "C" fn ogee_last_error() -> *const c_char {
    LAST_ERROR.try_with(|last| last.borrow().as_ptr()).unwrap_or(c"".as_ptr())
}

/// Locates the cluster and waits until its metadata service responds. `config` may be NULL. Fails
/// with -EINVAL if nothing names a cluster, or the certificates are unusable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_connect(
    config: *const ogee_config,
    client: Option<&mut *mut ogee_client>,
) -> c_int {
    guarded(|| {
        let client = given(client)?;
        let c = struct_of(config)?;
        let timeout = (c.io_timeout_ms > 0).then(|| Duration::from_millis(c.io_timeout_ms));
        let mut config = Config::new().io_timeout(timeout);
        if let Some(mds) = optional_text(c.mds)? {
            config = config.mds(mds);
        }
        if let Some(dir) = optional_text(c.dev_dir)? {
            config = config.dev_dir(dir);
        }
        if let Some(dir) = optional_text(c.tls_dir)? {
            config = config.tls_dir(dir);
        }
        if let Some(dir) = optional_text(c.key_dir)? {
            config = config.key_dir(dir);
        }
        if let Some(command) = optional_text(c.key_command)? {
            config = config.key_command(command);
        }
        let file = optional_text(c.repo_config)?.map(std::ffi::OsString::from);
        let file = file.or_else(|| std::env::var_os("OGEE_REPO_CONFIG"));
        config = config.repositories(Repositories::default());
        if let Some(file) = file.filter(|file| !file.is_empty()) {
            let unusable = |e| invalid(format!("{}: {}", file.display(), chain(&e)));
            config = config.repositories(Repositories::load(file.as_ref()).map_err(unusable)?);
        }
        *client =
            Box::into_raw(Box::new(ogee_client(without_signals(|| Client::connect(&config))?)));
        Ok(0)
    })
}

/// Creates a second client that shares the connection and has one more encryption key; the original
/// client does not get the key. `secret` has the format of a key file: a line of 64 hexadecimal
/// digits for each version, the newest first. Any other text fails with -ENOKEY. Free both clients
/// with ogee_disconnect.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_with_key(
    client: Option<&ogee_client>,
    name: *const c_char,
    secret: *const c_char,
    second: Option<&mut *mut ogee_client>,
) -> c_int {
    guarded(|| {
        let second = given(second)?;
        let made = given(client)?.0.with_key(text(name)?, text(secret)?)?;
        *second = Box::into_raw(Box::new(ogee_client(made)));
        Ok(0)
    })
}

/// Frees a client. NULL is allowed. Volumes that the client has opened stay usable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_disconnect(client: Option<Box<ogee_client>>) -> c_int {
    guarded(|| {
        drop(client);
        Ok(0)
    })
}

/// Makes any management call by its name. docs/guide/calls.md lists them, for example "set_tenant"
/// with the `arguments` {"name": "acme", "volumes": 10}. NULL stands for {}. Unless `result` is
/// NULL, it gets the result as JSON, or NULL after an error. Free that with ogee_free.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_call(
    client: Option<&ogee_client>,
    name: *const c_char,
    arguments: *const c_char,
    mut result: Option<&mut *mut c_char>,
) -> c_int {
    if let Some(result) = &mut result {
        **result = std::ptr::null_mut();
    }
    guarded(|| {
        let client = given(client)?;
        let [name, arguments] = [text(name)?, optional_text(arguments)?.unwrap_or("{}")];
        let json = without_signals(|| client.0.call(name, arguments))?;
        if let Some(result) = result {
            *result = c_string(&json).into_raw();
        }
        Ok(0)
    })
}

/// Frees a result of ogee_call, or NULL.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_free(result: *mut c_char) {
    if !result.is_null() {
        drop(CString::from_raw(result));
    }
}

/// Creates a volume that reads as zeros, and any missing folders in its path. The volume takes
/// space only as it is written, and its size may be up to 64 TiB. `options` and `id` may be NULL.
///
/// With OGEE_EXIST_OK, an existing volume matches if it is not a clone, has the same size, pool,
/// sector size, key and limits, and has the given labels. Its content is not compared. To accept
/// only a repeat of your own request, add a label with a request id.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_create(
    client: Option<&ogee_client>,
    path: *const c_char,
    size_bytes: u64,
    options: *const ogee_options,
    id: Option<&mut u64>,
) -> c_int {
    guarded(|| {
        let o = struct_of(options)?;
        let [exist_ok] = flags_of(o.flags, [OGEE_EXIST_OK])?;
        let options = CreateOptions::new()
            .exist_ok(exist_ok)
            .sector_bytes((o.sector_bytes > 0).then_some(o.sector_bytes))
            .pool(optional_text(o.pool)?.unwrap_or_default())
            .encrypt(optional_text(o.key)?)
            .limits(limits_of(o.limits)?)
            .labels(labels_of(o.labels)?);
        let client = given(client)?;
        let path = text(path)?;
        Ok(give(without_signals(|| client.0.create_volume(path, size_bytes, &options))?.id, id))
    })
}

/// Creates a volume with the content of a snapshot, or with the current content of a volume. No
/// data is copied unless the clone is in another pool, in which case the call waits for the copy.
/// The source may be deleted later. `size_bytes` is 0 to keep the source's size, or at least that
/// size; the added part reads as zeros. `options` and `id` may be NULL. Fails with -EDQUOT for a
/// very long chain of clones.
///
/// With OGEE_EXIST_OK, an existing volume matches if it is a clone of this source with these
/// options. The source must still exist, the clone must not have been flattened, and neither may
/// have been moved to another pool afterwards. If you give a pool, the first call needs the flag
/// too, because it records the source in the label "ogee-clone-of".
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_clone(
    client: Option<&ogee_client>,
    source: *const c_char,
    path: *const c_char,
    size_bytes: u64,
    options: *const ogee_options,
    id: Option<&mut u64>,
) -> c_int {
    guarded(|| {
        let o = struct_of(options)?;
        if o.sector_bytes != 0 || !o.key.is_null() {
            return Err(invalid("a clone has the sector size and the key of its source"));
        }
        if !o.limits.is_null() {
            return Err(invalid("set the limits of a clone with ogee_set_limits"));
        }
        let [exist_ok, no_wait] = flags_of(o.flags, [OGEE_EXIST_OK, OGEE_NO_WAIT])?;
        let options = CloneOptions::new()
            .wait(!no_wait)
            .pool(optional_text(o.pool)?.unwrap_or_default())
            .exist_ok(exist_ok)
            .size_bytes((size_bytes > 0).then_some(size_bytes))
            .labels(labels_of(o.labels)?);
        let client = given(client)?;
        let [source, path] = [text(source)?, text(path)?];
        Ok(give(without_signals(|| client.0.clone_volume(source, path, &options))?.id, id))
    })
}

/// Takes a snapshot. It contains every write that completed before this call, and none that begins
/// after the call returns. The volume's writer may pause for a few milliseconds. `id` may be NULL.
/// Fails with -EDQUOT if the volume has 4,096 snapshots, or 4,000 if the caller is a tenant.
///
/// With OGEE_EXIST_OK, an existing snapshot of this name is returned, however old it is.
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

/// Takes snapshots of up to 64 volumes at one consistency point: all or none. Name each snapshot as
/// "VOLUME@name". Then passes each snapshot to the callback, which may be NULL. Fails with -EBUSY
/// if two or more of the volumes have a writer that does not answer, even if that is the same
/// client.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_snapshot_group(
    client: Option<&ogee_client>,
    snapshots: *const *const c_char,
    callback: ogee_info_callback,
    context: *mut c_void,
) -> c_int {
    guarded(|| {
        let made = given(client)?.0.create_snapshot_group(&array_of(snapshots)?)?;
        if callback.is_none() {
            return Ok(0);
        }
        visit(&made, callback, context, snapshot_info)
    })
}

/// Moves a volume or a snapshot to the trash, or deletes an empty folder. Clones keep their data,
/// and a volume's snapshots stay until you delete them too. Flags: OGEE_PERMANENTLY, OGEE_FORCE,
/// OGEE_WITH_SNAPSHOTS. Without OGEE_FORCE, fails with -EBUSY if the volume has a writer.
///
/// Returns 1 if the volume was taken from a writer, and some replicas are down and so do not yet
/// refuse that writer's writes.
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
        let deleted = match text(name)? {
            snapshot if snapshot.contains('@') => {
                given(client)?.0.delete_snapshot(snapshot, &options)?
            }
            volume => given(client)?.0.delete_volume(volume, &options)?,
        };
        Ok(deleted.unfenced.into())
    })
}

/// Returns up to 64 volumes to the content and size of these snapshots: all or none. Newer
/// snapshots are kept, and the former content goes to the trash, unless the volume already has
/// 4,096 snapshots. Repeating the call also undoes any writes since the first call. Flags:
/// OGEE_FORCE, OGEE_WHOLE_GROUP. Without OGEE_FORCE, fails with -EBUSY if a volume has a writer.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_rollback(
    client: Option<&ogee_client>,
    snapshots: *const *const c_char,
    flags: u32,
) -> c_int {
    guarded(|| {
        let [force, all] = flags_of(flags, [OGEE_FORCE, OGEE_WHOLE_GROUP])?;
        let options = RollbackOptions::new().force(force).whole_group(all);
        given(client)?.0.rollback(&array_of(snapshots)?, &options).map(|_| 0)
    })
}

/// Grows a volume. Passing the current size is allowed, but a smaller one fails with -EINVAL. The
/// volume's writer learns the new size a moment later; ogee_grow waits for that. Readers keep the
/// size that the volume had when they opened it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_resize(
    client: Option<&ogee_client>,
    volume: *const c_char,
    size_bytes: u64,
) -> c_int {
    guarded(|| given(client)?.0.resize_volume(text(volume)?, size_bytes).map(|_| 0))
}

/// Renames a volume. Open handles, tasks and policies are not affected.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_rename(
    client: Option<&ogee_client>,
    volume: *const c_char,
    path: *const c_char,
) -> c_int {
    guarded(|| given(client)?.0.rename_volume(text(volume)?, text(path)?).map(|_| 0))
}

/// Starts copying the data that a clone and its snapshots share with their source, so that they no
/// longer depend on it. IO continues meanwhile. The flatten has ended when "flatten_total" is 0 in
/// the `json` from ogee_stat, and the clone is independent when its `parent` is empty. Fails with
/// -EDQUOT while many flattens run, and with -EBUSY while the volume reads from a backup.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_flatten(
    client: Option<&ogee_client>,
    volume: *const c_char,
) -> c_int {
    guarded(|| given(client)?.0.flatten(text(volume)?).map(|_| 0))
}

/// Stops a running flatten, if any. A later flatten does not copy the same data again.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_cancel_flatten(
    client: Option<&ogee_client>,
    volume: *const c_char,
) -> c_int {
    guarded(|| given(client)?.0.cancel_flatten(text(volume)?).map(|_| 0))
}

/// Removes the labels whose keys are in `remove` from a volume or snapshot, and then sets those in
/// `set`. Other labels are unchanged. Both arrays may be NULL.
///
/// A volume or snapshot can have 32 labels, whose keys and values have up to 255 bytes each. A key
/// consists of letters, digits and "._-/". A value is any text without control characters.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_set_labels(
    client: Option<&ogee_client>,
    name: *const c_char,
    set: *const *const c_char,
    remove: *const *const c_char,
) -> c_int {
    guarded(|| {
        given(client)?.0.set_labels(text(name)?, &labels_of(set)?, &array_of(remove)?).map(|()| 0)
    })
}

/// Detaches a volume from a writer that has stopped responding, which means that the cluster has
/// not heard from it for the takeover time: by default 60 s for the volume of a VM or a claim, and
/// 5 s for others. Any other writer needs OGEE_FORCE, or the call fails with -EBUSY. After a
/// successful call, that writer can never write again. Returns 1 if the volume had a writer, and 0
/// if it was not attached.
///
/// -EHOSTUNREACH can also mean that the volume is detached, but that some replicas are down and do
/// not refuse the old writer yet, so they may still accept its writes. Repeat the call until it
/// succeeds.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_detach(
    client: Option<&ogee_client>,
    volume: *const c_char,
    flags: u32,
) -> c_int {
    guarded(|| {
        let [force] = flags_of(flags, [OGEE_FORCE])?;
        Ok(given(client)?.0.detach_volume(text(volume)?, force)?.is_some().into())
    })
}

/// Wraps a volume's data key with the newest version of the key named `key`. No data is rewritten,
/// and an attached client is not interrupted. Clones and backups keep their current key. A deleted
/// volume can be selected by id.
///
/// The cluster keeps the previous wrapped key for the volume's trash retention time, during which
/// the old key is enough for another rekey. OGEE_PERMANENTLY discards it at once, and requires an
/// admin. Fails with -EINVAL if the volume is not encrypted, and with -EDQUOT if it already has
/// eight former wrapped keys.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_rekey(
    client: Option<&ogee_client>,
    volume: *const c_char,
    key: *const c_char,
    flags: u32,
) -> c_int {
    guarded(|| {
        let [permanently] = flags_of(flags, [OGEE_PERMANENTLY])?;
        let client = given(client)?;
        let [volume, key] = [text(volume)?, text(key)?];
        without_signals(|| client.0.rekey_volume(volume, key, permanently)).map(|_| 0)
    })
}
