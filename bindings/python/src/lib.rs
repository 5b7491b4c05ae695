//! The native part of the Python package; the Python part adds types, defaults and documentation.
//! Every method that may wait returns a `Call`. Management calls pass their arguments and results
//! as JSON.
//!
//! The GIL is held during a wait in only one case: when Python garbage-collects a volume that is
//! open for writing and was never closed.

// PyO3 hands over owned values, and Python has keyword arguments instead of option structs.
#![allow(clippy::needless_pass_by_value, clippy::too_many_arguments)]

mod call;

use call::{Call, Wakeups, raised};
use futures_util::lock::Mutex;
use ogee_sdk::{Access, Config};
use ogee_snapclone::{Repositories, service::chain};
use pyo3::buffer::PyBuffer;
use pyo3::exceptions::{PyMemoryError, PyValueError};
use pyo3::prelude::*;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

fn invalid(why: impl ToString) -> PyErr {
    PyValueError::new_err(why.to_string())
}

struct Seconds(Duration);

impl<'py> FromPyObject<'_, 'py> for Seconds {
    type Error = PyErr;

    fn extract(value: Borrowed<'_, 'py, PyAny>) -> PyResult<Self> {
        Duration::try_from_secs_f64(value.extract::<f64>()?).map(Self).map_err(invalid)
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

    /// Any management call. Its arguments and its result are JSON.
    fn call(&self, name: &str, arguments: &str) -> PyResult<Call> {
        self.0.call(name, arguments).map(Call::new).map_err(invalid)
    }
}

#[pyclass(frozen)]
struct Volume(ogee_sdk::Volume);

impl Volume {
    fn reading(
        &self,
        len: usize,
        offset: u64,
    ) -> PyResult<impl Future<Output = ogee_sdk::Result<Vec<u8>>> + use<>> {
        // Reserve the memory fallibly, so that an absurd length raises `MemoryError` instead of
        // aborting the interpreter.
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

    /// Reads into the caller's buffer. Other Python code may use the buffer during the wait, so the
    /// data is copied into it in one step at the end.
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
