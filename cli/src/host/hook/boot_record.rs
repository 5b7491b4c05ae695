//! `ogee daemon record-boot`: writes a running guest's boot epochs into its live domain.
//!
//! libvirt then carries them with the guest's memory, to another host or into a saved file.
//! Invariant: they come from this host's daemon, never from the MDS. A guest that has lost its
//! volume must not learn its successor's epoch.

use crate::domain::VmArgs;
use crate::domain::tools::{is_qemu_of, uuid, virsh};
use crate::domain::xml::{BOOT_NAMESPACE, BootEpochs, boot_element};
use crate::host::client::served;
use crate::output::counted;
use crate::{Context, Result};
use clap::Args;
use ogee_os::process::ProcessHandle;
use std::path::Path;
use std::time::Duration;

const RETRY_PAUSE: Duration = Duration::from_secs(1);
const RETRIES_MAX: u32 = 600;

#[derive(Debug, Clone, Args)]
pub(crate) struct RecordBootArgs {
    #[command(flatten)]
    vm: VmArgs,
    /// Outlast a restart of libvirt or of the daemon; for `libvirt-hook`
    #[arg(long, hide = true)]
    retry: bool,
}

pub(crate) async fn run(context: &Context, args: &RecordBootArgs) -> Result<()> {
    let vm = &args.vm;
    // If we were given a UUID, as by the hook, do not ask libvirt for it. Our update should be
    // first in libvirt's queue when the start ends, ahead of any save or migration.
    let uuid = uuid(&vm.name).or_else(|_| vm.domain().map(|domain| domain.uuid))?;
    let mut epochs = record(&vm.control.control, &uuid).await;
    for _ in 0..RETRIES_MAX {
        if epochs.is_ok() || !args.retry {
            break;
        }
        tokio::time::sleep(RETRY_PAUSE).await;
        if ProcessHandle::search(|words| is_qemu_of(&uuid, words)).is_none() {
            break;
        }
        epochs = record(&vm.control.control, &uuid).await;
    }
    context.out.result(&epochs?, |all| format!("recorded {}", counted(all.len(), "disk")))
}

/// Writes the current boot epochs into the live domain, and repeats this until they no longer
/// change. So if two callers race, the epochs that are written last are current.
pub(crate) async fn record(control: &Path, uuid: &str) -> Result<BootEpochs> {
    let mut written = None;
    loop {
        let epochs = current(control, uuid).await?;
        if written.as_ref() == Some(&epochs) {
            return Ok(epochs);
        }
        let set = format!("--set={}", boot_element(&epochs));
        match virsh(&["metadata", uuid, BOOT_NAMESPACE, "--live", "--key=ogee", &set], "") {
            // Try again, because libvirt gives up after waiting 30 s for the domain's start to
            // finish.
            Err(error) if error.chain().contains("cannot acquire state change lock") => {}
            done => written = Some(done.map(|_| epochs)?),
        }
    }
}

pub(super) async fn current(control: &Path, uuid: &str) -> Result<BootEpochs> {
    let mut all = served(control).await?;
    all.retain(|it| !it.read_only && it.owners.iter().any(|owner| owner.id == uuid));
    Ok(all.into_iter().filter_map(|it| Some((it.disk, it.boot?))).collect())
}
