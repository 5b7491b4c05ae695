//! `ogee vm set`, which switches the automatic restart on or off, and `ogee vm drain`.

use super::VmArgs;
use super::define::{DefineOptions, VmHost, require_system_libvirt};
use super::state;
use super::state::local::{RECORD_FOLDER, create_folder};
use super::tools::virsh;
use super::xml::Domain;
use crate::host::ControlArgs;
use crate::output::{Progress, counted};
use crate::{Context, Result};
use clap::{Args, ValueEnum};
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_client::MdsClient;
use ogee_common::clock;
use ogee_os::files::replace_file;
use ogee_proto::mds as m;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long to wait for the MDS to learn where the VM runs. The VM's host needs two reports, a few
/// seconds apart: one to learn of the new setting, and one to answer.
const REPORT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) const SET_EXAMPLES: &str = "\
Examples:
  ogee vm set web1 --restart on
  ogee vm set web1 --restart off

If the host of a running VM dies or is cut off, another host starts the VM. A VM gets three restarts
an hour, and --restart on resets that count. ogee vm ls shows which hosts could take it.";

pub(super) const DRAIN_EXAMPLES: &str = "\
Examples:
  ogee vm drain                  # each VM goes to a host that could restart it
  ogee vm drain --to hv2
  ogee vm undrain

It runs virsh migrate over SSH. No VM is restarted on this host until you undrain it.";

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Switch {
    On,
    Off,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct SetArgs {
    #[command(flatten)]
    pub vm: VmArgs,
    /// Restart the VM on another host if its host fails
    #[arg(long, value_enum)]
    restart: Switch,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct DrainArgs {
    /// The host that gets all VMs, or its libvirt URI
    #[arg(long, value_name = "HOST|URI")]
    to: Option<String>,
    #[command(flatten)]
    control: ControlArgs,
}

/// While this file exists, the host takes no VMs.
pub(crate) fn drained_marker() -> PathBuf {
    Path::new(RECORD_FOLDER).join("drained")
}

pub(super) async fn set(context: &Context, args: &SetArgs) -> Result<()> {
    let host = VmHost::new(context, &args.vm.control)?;
    let (volume, own) = state::find(host.cluster.mds(), &args.vm.name).await?;
    let is_on = args.restart == Switch::On;
    if is_on {
        // Check now that the stored definition passes this host's allow-list. The host that
        // restarts the VM applies its own rules, but those are most likely the same.
        let (restored, options) = (BTreeMap::new(), DefineOptions::default());
        let prepared = host.prepare(&volume, &restored, None, &options).await;
        prepared.context("another host would not start it unattended")?;
    }
    let request = m::SetVmRestartRequest { volume: volume.id, is_on };
    host.cluster.mds().set_vm_restart(request).await.context("change the setting")?;
    let name = &args.vm.name;
    let is_running = own.iter().any(|disk| disk.attached && disk.id != volume.id);
    if is_on && is_running && !wait_for_its_host(host.cluster.mds(), volume.id).await? {
        return Err(fail::unavailable(format!(
            "the restart of VM {name} is switched on, but does not work yet, because its host has \
             not reported that the VM runs; check there: systemctl status ogee-vm"
        )));
    }
    context.out.result(&serde_json::json!({"name": name, "restart": is_on}), |_| match is_on {
        true => format!("VM {name} is restarted if its host fails; to see where: ogee vm ls"),
        false => format!("VM {name} is not restarted if its host fails"),
    })
}

/// Returns whether the MDS has learned where the VM with this state volume runs. Until then, it
/// would not restart the VM.
async fn wait_for_its_host(mds: &MdsClient, state: u64) -> Result<bool> {
    let began = clock::now();
    while began.elapsed() < REPORT_TIMEOUT {
        let restarts = mds.list_vm_restarts().await.context("list the VMs")?.vms;
        if restarts.iter().any(|it| it.volume == state && !it.host.is_empty()) {
            return Ok(true);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(false)
}

/// Chooses a migration target among the hosts that could restart the VM. `turn` selects them
/// round-robin, so that several VMs are spread out.
async fn destination(mds: &MdsClient, domain: &Domain, turn: usize) -> Result<String> {
    let state = state::volume_of(mds, domain).await?.map(|volume| volume.id);
    let restarts = mds.list_vm_restarts().await.context("list the VMs")?.vms;
    let hosts = restarts.into_iter().find(|it| Some(it.volume) == state).map(|it| it.fallbacks);
    let hosts = hosts.filter(|hosts| !hosts.is_empty()).ok_or_else(|| {
        fail::conflict("no host is known to be able to run it; name one: ogee vm drain --to HOST")
    })?;
    // The certificate of a storage host has a suffix after its name.
    Ok(hosts[turn % hosts.len()].split('@').next().unwrap_or_default().to_owned())
}

pub(super) async fn drain(context: &Context, args: &DrainArgs) -> Result<()> {
    require_system_libvirt()?;
    create_folder(Path::new(RECORD_FOLDER), 0o700)?;
    replace_file(&drained_marker(), "", Some(0o600))?;
    let mut domains = Domain::load_all(&args.control.folder()?)?;
    domains.retain(|domain| domain.is_active && domain.specs().next().is_some());
    let mds = context.mds()?;
    let progress = Progress::items("migrate", domains.len() as u64, context.out.json);
    let mut moved = BTreeMap::new();
    for (turn, domain) in domains.iter().enumerate() {
        let migration = async {
            let to = match &args.to {
                Some(to) => to.clone(),
                None => destination(&mds, domain, turn).await?,
            };
            let uri =
                if to.contains("://") { to.clone() } else { format!("qemu+ssh://{to}/system") };
            let words =
                ["migrate", "--live", "--persistent", "--undefinesource", &domain.uuid, &uri];
            virsh(&words, "").map(|_| to)
        };
        match migration.await {
            Ok(to) => drop(moved.insert(&domain.name, to)),
            Err(error) => {
                context.out.warn(&format!("{} stays here: {}", domain.name, error.chain()))
            }
        }
        progress.advance(1);
    }
    progress.finish();
    context.out.result(&serde_json::json!({"moved": moved}), |_| {
        let lines = moved.iter().map(|(name, to)| format!("migrated {name} to {to}\n"));
        format!(
            "{}no VM is restarted on this host until you run: ogee vm undrain",
            lines.collect::<String>()
        )
    })?;
    match domains.len() - moved.len() {
        0 => Ok(()),
        left => Err(fail::failure(format!("could not migrate {}", counted(left, "VM")))),
    }
}

pub(super) fn undrain(context: &Context) -> Result<()> {
    crate::host::hook::remove(&drained_marker())?;
    context.out.result(&serde_json::json!({"drained": false}), |_| {
        "VMs may be restarted on this host again".into()
    })
}
