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
/// Do not wait until a clone has moved to its pool. It is usable at once.
pub const OGEE_NO_WAIT: u32 = 64;
/// Leave out the contents of subfolders.
pub const OGEE_SHALLOW: u32 = 128;
/// A connection to a cluster.
pub struct ogee_client(pub(crate) Client);

/// How to reach a cluster. For a field that is NULL, the library uses the same default as the ogee
/// command.
#[repr(C)]
pub struct ogee_config {
    /// Set by OGEE_INIT.
    pub struct_size: usize,
    /// "HOST:PORT,...".
    pub mds: *const c_char,
    /// The folder of a cluster that `ogee dev up` has made.
    pub dev_dir: *const c_char,
    /// A folder with ca.pem, cert.pem and key.pem.
    pub tls_dir: *const c_char,
    /// The folder with the keys of encrypted volumes, each as NAME.key.
    pub key_dir: *const c_char,
    /// A shell command that prints the key $OGEE_KEY_NAME, for keys that have no file.
    pub key_command: *const c_char,
    /// snapclone's configuration, to open volumes during their lazy restores. By default the file
    /// that OGEE_REPO_CONFIG names.
    pub repo_config: *const c_char,
    /// With 0, IO waits for as long as it takes.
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
    /// 512 or 4096. Not for clones.
    pub sector_bytes: u32,
    /// Its pool. A clone in another pool than its source is a copy, which the call waits for.
    pub pool: *const c_char,
    /// Its labels.
    pub labels: *const *const c_char,
    /// Encrypts it with the key of this name. Not for clones.
    pub key: *const c_char,
    /// Its rate limits. Not for clones.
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

/// Connects to a cluster. `config` may be NULL.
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
/// client does not get the key. `secret` has the format of a key file. Free both clients with
/// ogee_disconnect.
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

/// Creates a volume that reads as zeros. `options` and `id` may be NULL.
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

/// Clones a snapshot or a volume. A size of 0 keeps the source's. `options` and `id` may be NULL.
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

/// Takes up to 64 snapshots, each "VOLUME@name", at one moment: all or none. Then the callback,
/// unless it is NULL, gets each.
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

/// Moves a volume or a snapshot to the trash. Clones keep their data, and snapshots outlive their
/// volume. Flags: OGEE_PERMANENTLY, OGEE_FORCE, OGEE_WITH_SNAPSHOTS. Returns 1 if it took the
/// volume from a writer, and some replicas are down and do not know that yet.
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

/// Gives up to 64 volumes the content and size of these snapshots: all or none. What they held
/// goes to the trash. Flags: OGEE_FORCE, OGEE_WHOLE_GROUP.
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

/// Stops a flatten, if one runs. The next one does not copy the same data again.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_cancel_flatten(
    client: Option<&ogee_client>,
    volume: *const c_char,
) -> c_int {
    guarded(|| given(client)?.0.cancel_flatten(text(volume)?).map(|_| 0))
}

/// Removes the labels of a volume or snapshot whose keys are in `remove`, and then sets some. The
/// others stay. Both arrays may be NULL.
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

/// Takes a volume from a writer that is gone, or with OGEE_FORCE from any. That writer can never
/// write again. Returns 1 if there was one. After -EHOSTUNREACH, repeat the call.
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

/// Changes the key that opens an encrypted volume. This rewrites no data. For as long as the trash
/// would keep the volume, the former key is enough for another rekey, unless an admin gives
/// OGEE_PERMANENTLY.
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
