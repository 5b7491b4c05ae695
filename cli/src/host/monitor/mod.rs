//! `ogee daemon vm`: the process that looks after the whole VMs of a libvirt host.
//!
//! It is separate from the host daemon because it needs root, and because it must be able to
//! suspend guests while that daemon hangs. Its main thread runs the [`Monitor`], and blocks on
//! nothing. A second thread stores the state of VMs, and a third calls libvirt for restarts.

mod hypervisor;
mod keeper;
mod requirements;

pub(super) use hypervisor::recall;

use super::ControlArgs;
use crate::daemon::allow_many_files;
use crate::domain::define::VmHost;
use crate::domain::state::local::create_folder;
use crate::{Context, Result};
use hypervisor::Libvirt;
use ogee_cli_support::fail::{self, OnFile, OrError};
use ogee_host::vm::monitor::Monitor;
use ogee_network::service_manager::notify_ready;
use ogee_os::files::try_lock;
use ogee_os::logging;
use ogee_os::panics::abort_on_panic;
use ogee_os::signals::StopSignals;
use std::path::Path;

/// The monitor's files. The folder is emptied when the host boots, but survives a restart of the
/// monitor.
const RUN_FOLDER: &str = "/run/ogee-vm";

/// Runs until SIGINT or SIGTERM. Suspended guests are not resumed at exit, because their VMs may
/// have been restarted on another host.
pub(crate) fn run(context: &Context, control: &ControlArgs) -> Result<()> {
    logging::start_for_daemon();
    abort_on_panic();
    allow_many_files();
    create_folder(Path::new(RUN_FOLDER), 0o700)?;
    let lock_path = Path::new(RUN_FOLDER).join("lock");
    let lock = std::fs::File::create(&lock_path).on_file("create", &lock_path)?;
    if !try_lock(&lock, &lock_path)? {
        return Err(fail::conflict("another monitor is running; see: systemctl status ogee-vm"));
    }
    let for_keeper = VmHost::new(context, control)?;
    let runtime = one_thread()?;
    std::thread::spawn(move || runtime.block_on(keeper::run(&for_keeper)));

    let mds = context.mds()?;
    let host = Libvirt::new(VmHost::new(context, control)?)?;
    let memory = recall();
    let runtime = one_thread()?;
    let done = runtime.block_on(async {
        let mut signals = StopSignals::listen()?;
        let monitor = Monitor::new(host, mds.clone(), memory);
        notify_ready();
        tokio::select! {
            never = monitor.run() => match never {},
            () = signals.wait() => Ok(()),
        }
    });
    runtime.shutdown_background();
    done
}

fn one_thread() -> Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build().or_failure("start a runtime")
}
