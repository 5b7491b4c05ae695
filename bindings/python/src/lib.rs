//! The native part of the Python package. `ogee/__init__.py` is its only caller, and adds types,
//! defaults and documentation. Descriptions of volumes cross the border as JSON.
//!
//! Invariants: no call holds the GIL while it waits, and each lets Python handle signals meanwhile.
//! Only the collection of a writer that was never closed keeps the GIL while it detaches.

// PyO3 hands over owned values, and Python has keyword arguments instead of option structs.
#![allow(clippy::needless_pass_by_value, clippy::too_many_arguments)]

use ogee_sdk::{
    Access, CloneOptions, Config, CreateOptions, DeleteOptions, Labels, ListOptions, MirrorOptions,
    MirrorSelection, RestoreOptions, RollbackOptions, Selector, TrashKind,
};
use ogee_snapclone::{Repositories, service::chain};
use pyo3::buffer::PyBuffer;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use serde::Serialize;
use std::path::PathBuf;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

/// How soon a waiting call notices Ctrl-C.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(100);

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

fn wait<T>(py: Python<'_>, call: impl Future<Output = ogee_sdk::Result<T>>) -> PyResult<T> {
    let mut call = std::pin::pin!(call);
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    loop {
        match call.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(Ok(value)) => return Ok(value),
            Poll::Ready(Err(error)) => {
                let arguments = (error.kind().as_str(), error.to_string());
                return Err(PyErr::from_value(
                    py.import("ogee")?.call_method1("_error", arguments)?,
                ));
            }
            Poll::Pending => py.detach(|| thread::park_timeout(SIGNAL_INTERVAL)),
        }
        py.check_signals()?;
    }
}

fn invalid(why: impl ToString) -> PyErr {
    PyValueError::new_err(why.to_string())
}

fn json<T: Serialize>(
    py: Python<'_>,
    call: impl Future<Output = ogee_sdk::Result<T>>,
) -> PyResult<String> {
    serde_json::to_string(&wait(py, call)?).map_err(invalid)
}

fn selectors(names: Vec<String>) -> Vec<Selector> {
    names.into_iter().map(Selector::from).collect()
}

fn trash_kind(kind: &str) -> PyResult<TrashKind> {
    serde_json::from_value(kind.into()).map_err(invalid)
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

#[pyclass(frozen)]
struct Client(ogee_sdk::Client);

#[pymethods]
impl Client {
    #[new]
    fn new(
        py: Python<'_>,
        mds: Option<&str>,
        dev_dir: Option<PathBuf>,
        tls_dir: Option<PathBuf>,
        io_timeout: Option<f64>,
        repo_config: Option<PathBuf>,
        keys: Vec<(String, String)>,
    ) -> PyResult<Self> {
        let timeout = io_timeout.map(Duration::try_from_secs_f64).transpose().map_err(invalid)?;
        let mut config = Config::new().io_timeout(timeout);
        if let Some(mds) = mds {
            config = config.mds(mds);
        }
        if let Some(dir) = dev_dir {
            config = config.dev_dir(dir);
        }
        if let Some(dir) = tls_dir {
            config = config.tls_dir(dir);
        }
        if let Some(file) = repo_config {
            let unusable = |e| invalid(format!("{}: {}", file.display(), chain(&e)));
            config = config.repositories(Repositories::load(&file).map_err(unusable)?);
        }
        let connect = async {
            let client = ogee_sdk::Client::connect(&config).await?;
            keys.into_iter().try_fold(client, |client, (name, text)| client.with_key(&name, &text))
        };
        wait(py, connect).map(Self)
    }

    fn open(&self, py: Python<'_>, what: &str, write: bool, force: bool) -> PyResult<Volume> {
        let access = match (write, force) {
            (false, _) => Access::Read,
            (true, false) => Access::Write,
            (true, true) => Access::Steal,
        };
        wait(py, self.0.open(what, access)).map(Volume)
    }

    fn list_volumes(&self, py: Python<'_>, folder: &str, labels: Labels) -> PyResult<String> {
        let options = ListOptions::new().folder(folder).labels(labels);
        json(py, async { Ok(self.0.list_volumes(&options).await?.volumes) })
    }

    fn create_volume(
        &self,
        py: Python<'_>,
        path: &str,
        size: u64,
        pool: &str,
        sector: u32,
        key: Option<&str>,
        labels: Labels,
        exist_ok: bool,
    ) -> PyResult<String> {
        let options = CreateOptions::new()
            .pool(pool)
            .sector_bytes(sector)
            .encrypt(key)
            .labels(labels)
            .exist_ok(exist_ok);
        json(py, self.0.create_volume(path, size, &options))
    }

    fn rekey_volume(
        &self,
        py: Python<'_>,
        volume: &str,
        key: &str,
        permanently: bool,
    ) -> PyResult<String> {
        json(py, self.0.rekey_volume(volume, key, permanently))
    }

    fn clone_volume(
        &self,
        py: Python<'_>,
        source: &str,
        path: &str,
        size: Option<u64>,
        pool: &str,
        wait: bool,
        labels: Labels,
        exist_ok: bool,
    ) -> PyResult<String> {
        let options = CloneOptions::new()
            .size_bytes(size)
            .pool(pool)
            .wait(wait)
            .labels(labels)
            .exist_ok(exist_ok);
        json(py, self.0.clone_volume(source, path, &options))
    }

    fn delete_volume(
        &self,
        py: Python<'_>,
        volume: &str,
        permanently: bool,
        force: bool,
        all: bool,
    ) -> PyResult<String> {
        let options =
            DeleteOptions::new().permanently(permanently).force(force).with_snapshots(all);
        json(py, self.0.delete_volume(volume, &options))
    }

    fn delete_snapshot(
        &self,
        py: Python<'_>,
        snapshot: &str,
        permanently: bool,
    ) -> PyResult<String> {
        json(py, self.0.delete_snapshot(snapshot, &DeleteOptions::new().permanently(permanently)))
    }

    fn rollback(
        &self,
        py: Python<'_>,
        snapshots: Vec<String>,
        force: bool,
        whole_group: bool,
    ) -> PyResult<String> {
        let options = RollbackOptions::new().force(force).whole_group(whole_group);
        json(py, self.0.rollback(&selectors(snapshots), &options))
    }

    fn start_restore(
        &self,
        py: Python<'_>,
        repository: &str,
        backup: &str,
        volume: &str,
        lazy: bool,
        replace: bool,
        pool: &str,
        throttle: u64,
    ) -> PyResult<String> {
        let options =
            RestoreOptions::new().lazy(lazy).replace(replace).pool(pool).throttle(throttle);
        json(py, self.0.start_restore(repository, backup, volume, &options))
    }

    fn wait_for_restore(&self, py: Python<'_>, task: u64) -> PyResult<String> {
        json(py, self.0.wait_for_restore(task))
    }

    fn cancel_task(&self, py: Python<'_>, task: u64) -> PyResult<String> {
        json(py, self.0.cancel_task(task))
    }

    fn volume(&self, py: Python<'_>, what: &str) -> PyResult<String> {
        json(py, self.0.volume(what))
    }

    fn resolve_disk(&self, py: Python<'_>, disk_id: &str) -> PyResult<Option<String>> {
        Ok(wait(py, self.0.resolve_disk(disk_id))?.map(|found| found.to_string()))
    }

    fn cluster_id(&self, py: Python<'_>) -> PyResult<String> {
        wait(py, self.0.cluster_id())
    }

    fn snapshot(&self, py: Python<'_>, what: &str) -> PyResult<String> {
        json(py, self.0.snapshot(what))
    }

    fn snapshots(&self, py: Python<'_>, what: &str) -> PyResult<String> {
        json(py, self.0.snapshots(what))
    }

    fn flatten(&self, py: Python<'_>, what: &str) -> PyResult<String> {
        json(py, self.0.flatten(what))
    }

    fn rename_volume(&self, py: Python<'_>, volume: &str, name: &str) -> PyResult<String> {
        json(py, self.0.rename_volume(volume, name))
    }

    fn create_snapshot(&self, py: Python<'_>, volume: &str, name: &str) -> PyResult<String> {
        json(py, self.0.create_snapshot(volume, name))
    }

    fn ensure_snapshot(&self, py: Python<'_>, volume: &str, name: &str) -> PyResult<String> {
        json(py, self.0.ensure_snapshot(volume, name))
    }

    fn resize_volume(&self, py: Python<'_>, volume: &str, size: u64) -> PyResult<String> {
        json(py, self.0.resize_volume(volume, size))
    }

    fn detach_volume(&self, py: Python<'_>, volume: &str, force: bool) -> PyResult<String> {
        json(py, self.0.detach_volume(volume, force))
    }

    fn set_limits(&self, py: Python<'_>, volume: &str, limits: &str) -> PyResult<String> {
        json(py, self.0.set_limits(volume, serde_json::from_str(limits).map_err(invalid)?))
    }

    fn set_labels(
        &self,
        py: Python<'_>,
        what: &str,
        set: Labels,
        remove: Vec<String>,
    ) -> PyResult<String> {
        json(py, self.0.set_labels(what, &set, &remove))
    }

    fn create_snapshot_group(&self, py: Python<'_>, snapshots: Vec<String>) -> PyResult<String> {
        json(py, self.0.create_snapshot_group(&selectors(snapshots)))
    }

    fn list_snapshots(&self, py: Python<'_>, labels: Labels) -> PyResult<String> {
        json(py, self.0.list_snapshots(&labels, 0, usize::MAX))
    }

    fn plan_move(&self, py: Python<'_>, volume: &str, pool: &str) -> PyResult<String> {
        json(py, self.0.plan_move(volume, pool))
    }

    fn start_move(
        &self,
        py: Python<'_>,
        volume: &str,
        pool: &str,
        throttle: u64,
    ) -> PyResult<String> {
        json(py, self.0.start_move(volume, pool, throttle))
    }

    fn wait_for_move(&self, py: Python<'_>, task: u64) -> PyResult<String> {
        json(py, self.0.wait_for_move(task))
    }

    fn task_progress(&self, py: Python<'_>, task: u64) -> PyResult<String> {
        json(py, self.0.task_progress(task))
    }

    fn peers(&self, py: Python<'_>) -> PyResult<String> {
        json(py, self.0.peers())
    }

    fn nvme_export(&self, py: Python<'_>, what: &str, options: &str) -> PyResult<String> {
        json(py, self.0.nvme_export(what, &serde_json::from_str(options).map_err(invalid)?))
    }

    fn nvme_export_info(&self, py: Python<'_>, export: &str) -> PyResult<String> {
        json(py, self.0.nvme_export_info(export))
    }

    fn wait_for_nvme_export(&self, py: Python<'_>, export: &str, timeout: f64) -> PyResult<String> {
        let timeout = Duration::try_from_secs_f64(timeout).map_err(invalid)?;
        json(py, self.0.wait_for_nvme_export(export, timeout))
    }

    fn nvme_exports(&self, py: Python<'_>) -> PyResult<String> {
        json(py, self.0.nvme_exports(0, usize::MAX))
    }

    fn nvme_change(&self, py: Python<'_>, export: &str, changes: &str) -> PyResult<String> {
        json(py, self.0.nvme_change(export, &serde_json::from_str(changes).map_err(invalid)?))
    }

    fn nvme_unexport(&self, py: Python<'_>, export: &str, force: bool) -> PyResult<String> {
        json(py, self.0.nvme_unexport(export, force))
    }

    fn nvme_connection(&self, py: Python<'_>, export: &str, host: &str) -> PyResult<String> {
        json(py, self.0.nvme_connection(export, host))
    }

    fn nvme_gateways(&self, py: Python<'_>) -> PyResult<String> {
        json(py, self.0.nvme_gateways())
    }

    fn forget_nvme_gateway(&self, py: Python<'_>, name: &str) -> PyResult<String> {
        json(py, self.0.forget_nvme_gateway(name))
    }

    fn invite_peer(&self, py: Python<'_>, name: &str, advertised: Vec<String>) -> PyResult<String> {
        json(py, self.0.invite_peer(name, &advertised))
    }

    fn add_peer(
        &self,
        py: Python<'_>,
        name: &str,
        token: &str,
        addresses: Vec<String>,
        advertised: Vec<String>,
    ) -> PyResult<String> {
        json(py, self.0.add_peer(name, token, &addresses, &advertised))
    }

    fn wait_for_peer(&self, py: Python<'_>, name: &str) -> PyResult<String> {
        json(py, self.0.wait_for_peer(name))
    }

    fn set_peer(
        &self,
        py: Python<'_>,
        name: &str,
        addresses: Option<Vec<String>>,
        advertised: Option<Vec<String>>,
    ) -> PyResult<String> {
        json(py, self.0.set_peer(name, addresses.as_deref(), advertised.as_deref()))
    }

    fn revoke_peer(&self, py: Python<'_>, name: &str) -> PyResult<String> {
        json(py, self.0.revoke_peer(name))
    }

    fn remove_peer(&self, py: Python<'_>, name: &str) -> PyResult<String> {
        json(py, self.0.remove_peer(name))
    }

    fn mirror_policies(&self, py: Python<'_>) -> PyResult<String> {
        json(py, self.0.mirror_policies())
    }

    fn create_mirror_policy(&self, py: Python<'_>, policy: &str) -> PyResult<String> {
        json(py, self.0.create_mirror_policy(&serde_json::from_str(policy).map_err(invalid)?))
    }

    fn replace_mirror_policy(&self, py: Python<'_>, policy: &str) -> PyResult<String> {
        json(py, self.0.replace_mirror_policy(&serde_json::from_str(policy).map_err(invalid)?))
    }

    fn remove_mirror_policy(&self, py: Python<'_>, name: &str) -> PyResult<String> {
        json(py, self.0.remove_mirror_policy(name))
    }

    fn standby_settings(&self, py: Python<'_>) -> PyResult<String> {
        json(py, self.0.standby_settings())
    }

    fn set_standby(&self, py: Python<'_>, peer: &str, changes: &str) -> PyResult<String> {
        json(py, self.0.set_standby(peer, &serde_json::from_str(changes).map_err(invalid)?))
    }

    fn mirrors(&self, py: Python<'_>, which: Conditions) -> PyResult<String> {
        json(py, self.0.mirrors(&which.selection()))
    }

    fn change_mirrors(
        &self,
        py: Python<'_>,
        action: &str,
        which: Conditions,
        force: bool,
        dry_run: bool,
        accept_damage: bool,
        name: &str,
        timeout: Option<f64>,
    ) -> PyResult<String> {
        let action = serde_json::from_value(action.into()).map_err(invalid)?;
        let options = MirrorOptions::new()
            .force(force)
            .dry_run(dry_run)
            .accept_damage(accept_damage)
            .name(name)
            .timeout(timeout.map(Duration::try_from_secs_f64).transpose().map_err(invalid)?);
        json(py, self.0.change_mirrors(action, &which.selection(), &options))
    }

    fn end_rehearsal(&self, py: Python<'_>, name: &str, force: bool) -> PyResult<String> {
        json(py, self.0.end_rehearsal(name, force))
    }

    fn pools(&self, py: Python<'_>) -> PyResult<String> {
        json(py, self.0.pools())
    }

    fn trash(&self, py: Python<'_>) -> PyResult<String> {
        json(py, self.0.trash())
    }

    fn restore_from_trash(
        &self,
        py: Python<'_>,
        kind: &str,
        id: u64,
        name: Option<&str>,
    ) -> PyResult<String> {
        json(py, self.0.restore_from_trash(trash_kind(kind)?, id, name))
    }

    fn purge_from_trash(&self, py: Python<'_>, kind: &str, id: u64) -> PyResult<String> {
        json(py, self.0.purge_from_trash(trash_kind(kind)?, id))
    }
}

#[pyclass(frozen)]
struct Volume(ogee_sdk::Volume);

#[pymethods]
impl Volume {
    fn size_bytes(&self) -> u64 {
        self.0.size_bytes()
    }

    fn sector_bytes(&self) -> u32 {
        self.0.sector_bytes()
    }

    /// Other Python threads may use the buffer while this waits, so it reads into its own.
    fn read_into(&self, py: Python<'_>, buffer: PyBuffer<u8>, offset: u64) -> PyResult<()> {
        let mut data = vec![0; buffer.len_bytes()];
        wait(py, self.0.read_at(&mut data, offset))?;
        buffer.copy_from_slice(py, &data)
    }

    fn write(&self, py: Python<'_>, data: PyBuffer<u8>, offset: u64) -> PyResult<()> {
        wait(py, self.0.write_bytes_at(data.to_vec(py)?.into(), offset))
    }

    fn discard(&self, py: Python<'_>, offset: u64, len: u64) -> PyResult<()> {
        wait(py, self.0.discard(offset, len))
    }

    fn resize(&self, py: Python<'_>, size: u64) -> PyResult<()> {
        wait(py, self.0.resize(size))
    }

    fn flush(&self, py: Python<'_>) -> PyResult<()> {
        wait(py, self.0.flush())
    }

    fn close(&self, py: Python<'_>) -> PyResult<()> {
        wait(py, self.0.close())
    }

    fn allocated(&self) -> Extents {
        Extents(self.0.allocated())
    }

    fn changes_since(&self, py: Python<'_>, snapshot: &str) -> PyResult<Extents> {
        wait(py, self.0.changes_since(snapshot)).map(Extents)
    }
}

#[pyclass]
struct Extents(ogee_sdk::Extents);

#[pymethods]
impl Extents {
    fn next(&mut self, py: Python<'_>) -> PyResult<Option<(u64, u64, bool)>> {
        Ok(wait(py, self.0.next())?.map(|e| (e.offset, e.len, e.is_zero)))
    }
}

#[pymodule]
fn _ogee(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add_class::<Client>()
}
