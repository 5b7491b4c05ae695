//! Keeps volumes mapped to `/dev/nbdN` through the kernel's NBD client.
//!
//! | file | what |
//! | --- | --- |
//! | `files.rs` | sockets, records, locks, logs; the state of each mapping |
//! | `supervisor.rs` | the options of a mapping, and the process that keeps it (drawing) |
//! | `child.rs` | starting and finding supervisor and server |
//! | `device.rs` | what `/sys` and `/proc` say of a device |
//! | `unmap.rs` | taking a mapping down |
//! | `shutdown.rs` | taking all down when the host shuts down |
//!
//! If the *server* (`ogee daemon nbd`) dies, the *supervisor* restarts it while the kernel holds
//! the IO. If the supervisor dies, the device and the server keep working, and another `map` starts
//! a new supervisor. Invariant: a device in use is detached only with `--force`, or at shutdown.

mod child;
mod device;
mod files;
mod shutdown;
mod supervisor;
mod unmap;

pub use device::device_path;
pub use files::{
    DIR_DEFAULT, MappingFiles, MappingRecord, MappingRow, MappingState, list, records,
};
pub use shutdown::{unmap_at_shutdown, watch_at_shutdown};
pub use supervisor::{MappingOptions, MappingPlan, this_host};
pub use unmap::{Unmapped, find_device, unmap};

use crate::error::{HostError, OrFailure, Result};
use child::ChildSession;
use device::System;
use futures_util::future::BoxFuture;
use ogee_nbd::kernel::KernelNbd;
use ogee_os::process::detach_if_asked;
use ogee_os::signals::StopSignals;
use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

/// A mapping that is ready. A supervisor in the background sends this to its parent as JSON.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Mapped {
    /// `/dev/nbdN`.
    pub device: PathBuf,
    /// The volume or snapshot.
    pub volume: String,
    /// The device size.
    pub size_bytes: u64,
    read_only: bool,
    /// Whether the mapping already existed.
    pub was_mapped: bool,
}

impl Mapped {
    fn of(record: &MappingRecord, was_mapped: bool) -> Self {
        let MappingRecord { volume, index, size_bytes, read_only, .. } = record.clone();
        Self { device: device_path(index), volume, size_bytes, read_only, was_mapped }
    }
}

/// Starts a supervisor in the background, unless one runs. Blocks until the mapping is ready.
pub fn start_supervisor(plan: &MappingPlan) -> Result<Mapped> {
    let volume = plan.volume.to_string();
    if let Some(record) = plan.files.record()
        && System::default().is_attached_to(record.index, &plan.backend())
        && child::find_supervisor(record.supervisor_pid, &volume).is_some()
    {
        return match plan.options.device {
            Some(wanted) if wanted != record.index => Err(HostError::MappedAlready(record.index)),
            _ if plan.options.read_only && !record.read_only => {
                Err(HostError::MappedForWriting { name: plan.volume.clone() })
            }
            _ => Ok(Mapped::of(&record, true)),
        };
    }
    // Report the most common mistakes directly instead of in a log.
    KernelNbd::open().map_err(HostError::Kernel)?;
    plan.files.make_dir()?;
    let mut arguments: Vec<OsString> =
        vec!["volume".into(), "map".into(), volume.into(), "--foreground".into()];
    arguments.extend(plan.options.arguments().into_iter().map(OsString::from));
    arguments.extend([OsString::from("--socket-dir"), plan.files.dir().into()]);
    arguments.extend(plan.cluster.iter().cloned());
    let ready = child::start(&plan.files, &arguments, ChildSession::Own, None)?;
    let ready = ready.ok_or(HostError::SupervisorStopped)?;
    serde_json::from_value(ready.line).or_failure("parse the supervisor's output")
}

/// Reports that a mapping is ready. An error stops the supervisor.
pub type OnMapped = Box<dyn FnOnce(&Mapped) -> Result<()> + Send>;

/// Runs the supervisor in this process. Calls `ready` once with the mapping.
pub fn supervise(plan: MappingPlan, ready: OnMapped) -> BoxFuture<'static, Result<()>> {
    Box::pin(async move {
        detach_if_asked();
        let mut signals = StopSignals::listen()?;
        plan.files.make_dir()?;
        let (stop, stopped) = UnixStream::pair().or_failure("create a socket pair")?;
        let mut supervising = tokio::task::spawn_blocking(move || {
            supervisor::supervise(&plan, &stopped, |record| ready(&Mapped::of(record, false)))
        });
        let ended = tokio::select! {
            ended = &mut supervising => ended,
            () = signals.wait() => {
                drop(stop);
                supervising.await
            }
        };
        ended.or_failure("supervise the mapping")?
    })
}
