//! Starts a domain, and says why if it cannot start.
//!
//! QEMU waits forever for a socket that it cannot reach, and so does `virsh start`.

use super::tools::{is_qemu_of, virsh};
use super::xml::Domain;
use crate::Result;
use crate::error::CliError;
use crate::host::client::served;
use crate::output::Output;
use ogee_cli_support::fail;
use ogee_cli_support::work::blocking;
use ogee_host::daemon::protocol::Phase;
use ogee_os::process::ProcessHandle;
use std::path::Path;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Debian installs libvirt's network `default`, but leaves it off.
pub(super) fn start_default_network(out: &Output, domain: &Domain) {
    // The command fails if the network is already on.
    if domain.networks.iter().any(|name| name == "default")
        && virsh(&["net-start", "default"], "").is_ok()
    {
        out.warn("started libvirt's network; for every boot: virsh net-autostart default");
    }
}

/// Runs `virsh start` with these options. Destroys the domain if `stop` completes first, or if its
/// QEMU will never get its disks.
pub(crate) async fn start_until(
    domain: &Domain,
    control: &Path,
    options: &'static [&'static str],
    stop: impl Future<Output = ()>,
) -> Result<()> {
    let uuid = domain.uuid.clone();
    let start = blocking("run virsh", move || virsh(&[&["start", &uuid], options].concat(), ""));
    let mut start = std::pin::pin!(start);
    let error = tokio::select! {
        done = &mut start => return done.map(drop),
        () = stop => fail::interrupted(),
        error = until_stuck(domain, control) => error,
    };
    while tokio::time::timeout(POLL_INTERVAL, &mut start).await.is_err() {
        // `virsh destroy` fails until libvirt has started QEMU, so repeat it until `virsh start`
        // returns.
        let uuid = domain.uuid.clone();
        drop(blocking("run virsh", move || virsh(&["destroy", &uuid], "")).await);
    }
    Err(error)
}

async fn until_stuck(domain: &Domain, control: &Path) -> CliError {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if domain.specs().next().is_none()
            || ProcessHandle::search(|words| is_qemu_of(&domain.uuid, words)).is_none()
        {
            continue;
        }
        if domain.specs().all(|(_, spec)| spec.socket.try_exists().is_ok_and(|exists| !exists)) {
            return fail::failure(
                "libvirt has not run /etc/libvirt/hooks/qemu.d/ogee; it finds a new hook after: \
                 systemctl restart libvirtd",
            );
        }
        let disks = served(control).await.unwrap_or_default().into_iter();
        let mut own = disks.filter(|disk| disk.owners.iter().any(|vm| vm.id == domain.uuid));
        if let Some(refused) = own.find(|disk| disk.state == Phase::Refused) {
            return fail::failure(format!(
                "{}: {}",
                refused.volume,
                refused.reason.unwrap_or_default()
            ));
        }
    }
}
