//! The native part of the Python package, which adds types, defaults and documentation. Whatever
//! may wait returns a `Call`. Descriptions of volumes cross the border as JSON.
//!
//! Only the collection of a writer that was never closed keeps the GIL while it waits.

// PyO3 hands over owned values, and Python has keyword arguments instead of option structs.
#![allow(clippy::needless_pass_by_value, clippy::too_many_arguments)]

mod call;

use call::{Call, Wakeups, raised};
use futures_util::lock::Mutex;
use ogee_sdk::{
    Access, CloneOptions, Config, CreateOptions, DeleteOptions, Labels, Limits, ListOptions,
    MirrorAction, MirrorOptions, MirrorPolicy, MirrorSelection, NvmeExportChanges,
    NvmeExportOptions, Owner, Quota, RestoreOptions, RollbackOptions, Selector, StandbyChanges,
    TrashKind,
};
use ogee_snapclone::{Repositories, service::chain};
use pyo3::buffer::PyBuffer;
use pyo3::exceptions::{PyMemoryError, PyValueError};
use pyo3::prelude::*;
use serde::de::DeserializeOwned;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

fn invalid(why: impl ToString) -> PyErr {
    PyValueError::new_err(why.to_string())
}

fn selectors(names: Vec<String>) -> Vec<Selector> {
    names.into_iter().map(Selector::from).collect()
}

/// An argument that `json.dumps` can write.
struct Json<T>(T);

impl<'py, T: DeserializeOwned> FromPyObject<'_, 'py> for Json<T> {
    type Error = PyErr;

    fn extract(value: Borrowed<'_, 'py, PyAny>) -> PyResult<Self> {
        let text: String = value.py().import("json")?.call_method1("dumps", (value,))?.extract()?;
        serde_json::from_str(&text).map(Self).map_err(invalid)
    }
}

struct Seconds(Duration);

impl<'py> FromPyObject<'_, 'py> for Seconds {
    type Error = PyErr;

    fn extract(value: Borrowed<'_, 'py, PyAny>) -> PyResult<Self> {
        Duration::try_from_secs_f64(value.extract::<f64>()?).map(Self).map_err(invalid)
    }
}

/// The dictionary of `_mirror_selection`.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
struct Conditions {
    paths: Vec<String>,
    peer: Option<String>,
    policy: Option<String>,
    all: bool,
}

impl Conditions {
    fn selection(self) -> MirrorSelection {
        let selection = MirrorSelection::new().all(self.all).paths(self.paths);
        selection.peer(self.peer.as_deref()).policy(self.policy.as_deref())
    }
}

#[pyfunction]
fn connect(
    mds: Option<&str>,
    dev_dir: Option<PathBuf>,
    tls_dir: Option<PathBuf>,
    io_timeout: Option<Seconds>,
    repo_config: Option<PathBuf>,
    keys: Vec<(String, String)>,
    key_dir: Option<PathBuf>,
    key_command: Option<&str>,
) -> PyResult<Call> {
    let mut config = Config::new().io_timeout(io_timeout.map(|timeout| timeout.0));
    if let Some(mds) = mds {
        config = config.mds(mds);
    }
    if let Some(dir) = dev_dir {
        config = config.dev_dir(dir);
    }
    if let Some(dir) = tls_dir {
        config = config.tls_dir(dir);
    }
    if let Some(dir) = key_dir {
        config = config.key_dir(dir);
    }
    if let Some(command) = key_command {
        config = config.key_command(command);
    }
    let file = repo_config.or_else(|| std::env::var_os("OGEE_REPO_CONFIG").map(PathBuf::from));
    config = config.repositories(Repositories::default());
    if let Some(file) = file.filter(|file| !file.as_os_str().is_empty()) {
        let unusable = |e| invalid(format!("{}: {}", file.display(), chain(&e)));
        config = config.repositories(Repositories::load(&file).map_err(unusable)?);
    }
    Ok(Call::new(async move {
        let mut client = ogee_sdk::Client::connect(&config).await?;
        for (name, text) in keys {
            client = client.with_key(&name, &text)?;
        }
        Ok(Client(client))
    }))
}

#[pyclass(frozen)]
struct Client(ogee_sdk::Client);

/// Each entry is a call whose result is JSON: `name(Python's arguments) => (the SDK's arguments);`.
/// The other calls are here too, because a class has only one block of methods.
macro_rules! client_calls {
    ($($name:ident($($argument:ident: $type:ty),*) => ($($value:expr),*);)+) => {
        #[pymethods]
        impl Client {
            fn with_key(&self, py: Python<'_>, name: &str, text: &str) -> PyResult<Self> {
                self.0.with_key(name, text).map(Self).map_err(|error| raised(py, &error))
            }

            fn open(&self, what: String, write: bool, force: bool) -> Call {
                let access = match (write, force) {
                    (false, _) => Access::Read,
                    (true, false) => Access::Write,
                    (true, true) => Access::Steal,
                };
                let client = self.0.clone();
                Call::new(async move { client.open(what, access).await.map(Volume) })
            }

            fn resolve_disk(&self, id: String) -> Call {
                let client = self.0.clone();
                let work = async move { client.resolve_disk(&id).await };
                Call::then(work, |_, found| Ok(found.map(|found| found.to_string())))
            }

            $(fn $name(&self, $($argument: $type),*) -> Call {
                let client = self.0.clone();
                let work = async move { client.$name($($value),*).await };
                Call::then(work, |_, result| serde_json::to_string(&result).map_err(invalid))
            })+
        }
    };
}

client_calls! {
    cluster_id() => ();
    volume(volume: String) => (volume);
    list_volumes(
        folder: String, shallow: bool, labels: Labels, after: String, limit: Option<usize>
    ) => (
        &ListOptions::new().folder(folder).shallow(shallow).labels(labels).after(after).limit(limit)
    );

    create_volume(
        path: String, size: u64, pool: String, sector: u32, key: Option<String>,
        limits: Json<Limits>, labels: Labels, exist_ok: bool
    ) => (
        &path,
        size,
        &CreateOptions::new().pool(pool).sector_bytes(sector).encrypt(key.as_deref())
            .limits(limits.0).labels(labels).exist_ok(exist_ok)
    );

    clone_volume(
        source: String, path: String, size: Option<u64>, pool: String, wait: bool, labels: Labels,
        exist_ok: bool
    ) => (
        source,
        &path,
        &CloneOptions::new().size_bytes(size).pool(pool).wait(wait).labels(labels)
            .exist_ok(exist_ok)
    );

    rekey_volume(volume: String, key: String, permanently: bool) => (volume, &key, permanently);
    resize_volume(volume: String, size: u64) => (volume, size);
    rename_volume(volume: String, path: String) => (volume, &path);
    flatten(volume: String) => (volume);
    cancel_flatten(volume: String) => (volume);
    set_limits(volume: String, limits: Json<Limits>) => (volume, limits.0);
    set_labels(what: String, set: Labels, remove: Vec<String>) => (what, &set, &remove);
    detach_volume(volume: String, force: bool) => (volume, force);
    delete_volume(volume: String, permanently: bool, force: bool, all: bool) => (
        volume, &DeleteOptions::new().permanently(permanently).force(force).with_snapshots(all)
    );

    create_snapshot(volume: String, name: String) => (volume, &name);
    ensure_snapshot(volume: String, name: String) => (volume, &name);
    create_snapshot_group(snapshots: Vec<String>) => (&selectors(snapshots));
    snapshot(snapshot: String) => (snapshot);
    snapshots(volume: String) => (volume);
    list_snapshots(labels: Labels, after_id: u64, limit: Option<usize>)
        => (&labels, after_id, limit.unwrap_or(usize::MAX));
    delete_snapshot(snapshot: String, permanently: bool)
        => (snapshot, &DeleteOptions::new().permanently(permanently));

    rollback(snapshots: Vec<String>, force: bool, whole_group: bool)
        => (&selectors(snapshots), &RollbackOptions::new().force(force).whole_group(whole_group));
    trash() => ();
    restore_from_trash(kind: Json<TrashKind>, id: u64, name: Option<String>)
        => (kind.0, id, name.as_deref());
    purge_from_trash(kind: Json<TrashKind>, id: u64) => (kind.0, id);

    tenants() => ();
    set_tenant(name: String, quota: Json<Quota>) => (&name, quota.0);
    remove_tenant(name: String) => (&name);
    invitations() => ();
    cancel_invitation(id: String) => (&id);
    assign_volume(volume: String, add: Vec<String>, remove: Vec<String>) => (volume, &add, &remove);
    evict_host(volume: String, host: String) => (volume, &host);
    share_snapshot(snapshot: String, shared: bool) => (snapshot, shared);
    hand_over(volume: String, to: Json<Option<Owner>>) => (volume, to.0.as_ref());
    ensure_owner(volume: String, owner: Json<Owner>) => (volume, &owner.0);

    start_restore(
        repository: String, backup: String, volume: String, lazy: bool, replace: bool, pool: String,
        throttle: u64
    ) => (
        &repository,
        &backup,
        volume,
        &RestoreOptions::new().lazy(lazy).replace(replace).pool(pool).throttle(throttle)
    );
    wait_for_restore(task: u64) => (task);
    pools() => ();
    plan_move(volume: String, pool: String) => (volume, &pool);
    start_move(volume: String, pool: String, throttle: u64) => (volume, &pool, throttle);
    wait_for_move(task: u64) => (task);
    task_progress(task: u64) => (task);
    cancel_task(task: u64) => (task);

    nvme_export(what: String, options: Json<NvmeExportOptions>) => (what, &options.0);
    nvme_export_info(export: String) => (export);
    wait_for_nvme_export(export: String, timeout: Seconds) => (export, timeout.0);
    nvme_exports(after_id: u64, limit: Option<usize>) => (after_id, limit.unwrap_or(usize::MAX));
    nvme_change(export: String, changes: Json<NvmeExportChanges>) => (export, &changes.0);
    nvme_unexport(export: String, force: bool) => (export, force);
    nvme_connection(export: String, host: String) => (export, &host);
    nvme_gateways() => ();
    forget_nvme_gateway(name: String) => (&name);

    peers() => ();
    invite_peer(name: String, advertised: Vec<String>) => (&name, &advertised);
    add_peer(name: String, token: String, addresses: Vec<String>, advertised: Vec<String>)
        => (&name, &token, &addresses, &advertised);
    wait_for_peer(name: String) => (&name);
    set_peer(name: String, addresses: Option<Vec<String>>, advertised: Option<Vec<String>>)
        => (&name, addresses.as_deref(), advertised.as_deref());
    revoke_peer(name: String) => (&name);
    remove_peer(name: String) => (&name);

    mirror_policies() => ();
    create_mirror_policy(policy: Json<MirrorPolicy>) => (&policy.0);
    replace_mirror_policy(policy: Json<MirrorPolicy>, confirm: bool) => (&policy.0, confirm);
    remove_mirror_policy(name: String, confirm: bool) => (&name, confirm);
    standby_settings() => ();
    set_standby(peer: String, changes: Json<StandbyChanges>, confirm: bool)
        => (&peer, &changes.0, confirm);
    list_mirrors(which: Conditions, after_id: u64, limit: Option<usize>)
        => (&which.selection(), after_id, limit.unwrap_or(usize::MAX));
    try_change_mirrors(
        action: Json<MirrorAction>, which: Conditions, force: bool, dry_run: bool,
        accept_damage: bool, name: String, timeout: Option<Seconds>, since: u64
    ) => (
        action.0,
        &which.selection(),
        &MirrorOptions::new().force(force).dry_run(dry_run).accept_damage(accept_damage).name(name)
            .timeout(timeout.map(|timeout| timeout.0)).since(since)
    );
    end_rehearsal(name: String, force: bool) => (&name, force);
}

#[pyclass(frozen)]
struct Volume(ogee_sdk::Volume);

impl Volume {
    fn reading(
        &self,
        len: usize,
        offset: u64,
    ) -> PyResult<impl Future<Output = ogee_sdk::Result<Vec<u8>>> + use<>> {
        // An absurd length must not abort the interpreter.
        let mut data = Vec::new();
        data.try_reserve_exact(len).map_err(|error| PyMemoryError::new_err(error.to_string()))?;
        data.resize(len, 0_u8);
        let volume = self.0.clone();
        Ok(async move { volume.read_at(&mut data, offset).await.map(|()| data) })
    }
}

#[pymethods]
impl Volume {
    fn id(&self) -> u64 {
        self.0.id()
    }

    fn size_bytes(&self) -> u64 {
        self.0.size_bytes()
    }

    fn sector_bytes(&self) -> u32 {
        self.0.sector_bytes()
    }

    fn read(&self, len: usize, offset: u64) -> PyResult<Call> {
        Ok(Call::new(self.reading(len, offset)?))
    }

    /// Python may use the buffer while this waits, so it is filled in one step at the end.
    fn read_into(&self, buffer: PyBuffer<u8>, offset: u64) -> PyResult<Call> {
        let work = self.reading(buffer.len_bytes(), offset)?;
        Ok(Call::then(work, move |py, data| buffer.copy_from_slice(py, &data)))
    }

    fn write(&self, py: Python<'_>, data: PyBuffer<u8>, offset: u64) -> PyResult<Call> {
        let data = data.to_vec(py)?;
        let volume = self.0.clone();
        Ok(Call::new(async move { volume.write_bytes_at(data.into(), offset).await }))
    }

    fn discard(&self, offset: u64, len: u64) -> Call {
        let volume = self.0.clone();
        Call::new(async move { volume.discard(offset, len).await })
    }

    fn resize(&self, size: u64) -> Call {
        let volume = self.0.clone();
        Call::new(async move { volume.resize(size).await })
    }

    fn flush(&self) -> Call {
        let volume = self.0.clone();
        Call::new(async move { volume.flush().await })
    }

    fn close(&self) -> Call {
        let volume = self.0.clone();
        Call::new(async move { volume.close().await })
    }

    fn allocated(&self) -> Extents {
        Extents::new(self.0.allocated())
    }

    fn changes_since(&self, snapshot: String) -> Call {
        let volume = self.0.clone();
        Call::new(async move { volume.changes_since(snapshot).await.map(Extents::new) })
    }
}

#[pyclass(frozen)]
struct Extents(Arc<Mutex<ogee_sdk::Extents>>);

impl Extents {
    fn new(extents: ogee_sdk::Extents) -> Self {
        Self(Arc::new(Mutex::new(extents)))
    }
}

#[pymethods]
impl Extents {
    fn next(&self) -> Call {
        let extents = Arc::clone(&self.0);
        Call::new(async move {
            let next = extents.lock().await.next().await?;
            Ok(next.map(|extent| (extent.offset, extent.len, extent.is_zero)))
        })
    }
}

#[pymodule]
fn _ogee(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add_function(wrap_pyfunction!(connect, module)?)?;
    module.add_class::<Client>()?;
    module.add_class::<Wakeups>()
}
