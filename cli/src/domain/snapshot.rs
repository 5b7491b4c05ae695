//! `ogee vm snapshot`: one group snapshot of all volumes of a libvirt domain.
//!
//! Invariant: a snapshot gets the label `frozen=true` only after the freeze is known to have held,
//! because the MDS may still take it after this command has died or given up.

use super::define::VmHost;
use super::freeze::FrozenGuest;
use super::state::sync::GuestPresence;
use super::{VmArgs, state, volumes};
use crate::error::{CliError, ErrorKind};
use crate::host::client::served;
use crate::output::{counted, joined};
use crate::{Context, Result, names};
use clap::Args;
use ogee_cli_support::duration::timeout_seconds;
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_cli_support::work::unless_stopped;
use ogee_common::name::FROZEN_LABEL;
use ogee_host::daemon::protocol::Phase;
use ogee_os::signals::StopSignals;
use ogee_sdk::{Client, DeleteOptions, Labels, Selector, SnapshotInfo};
use serde::Serialize;

pub(crate) const EXAMPLES: &str = "\
Examples:
  ogee vm snapshot vm1 nightly
  ogee vm snapshot vm1 nightly --no-freeze       # the guest has no agent, or is paused

Run it on the domain's host. It runs virsh, which finds libvirt by LIBVIRT_DEFAULT_URI.
The guest is thawed even if this command is killed. Frozen snapshots get the label frozen=true.";

#[derive(Debug, Clone, Args)]
pub(crate) struct VmSnapshotArgs {
    #[command(flatten)]
    vm: VmArgs,
    /// The name of the snapshot on each volume
    #[arg(value_parser = names::plain)]
    snapshot: String,
    /// Leave the guest alone; the snapshots are what a power cut would leave
    #[arg(long)]
    no_freeze: bool,
    /// How long to wait for the freeze, and how long the guest may then stay frozen
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = timeout_seconds)]
    timeout: u64,
}

#[derive(Debug, Serialize)]
struct VmSnapshotView {
    frozen: bool,
    snapshots: Vec<SnapshotInfo>,
    /// Writable disks that are not a disk of Ogee, such as `vdc`.
    skipped: Vec<String>,
    /// Volumes of the VM that the definition of a stopped domain lacks.
    unlisted: Vec<String>,
}

pub(crate) async fn run(context: &Context, args: &VmSnapshotArgs) -> Result<()> {
    let view = take(context, args).await.context(format!("snapshot VM {}", args.vm.name))?;
    for disk in &view.skipped {
        context.out.warn(&format!("{disk} is not a disk of Ogee, and has no snapshot"));
    }
    for volume in &view.unlisted {
        context.out.warn(&format!("{volume} {}, and has no snapshot", volumes::UNLISTED));
    }
    let lines =
        view.snapshots.iter().map(|made| format!("created {}@{}\n", made.volume, made.name));
    let all = counted(view.snapshots.len(), "snapshot");
    let state = if view.frozen { "was frozen, and is thawed" } else { "was not frozen" };
    let text = format!("{}{all} at one consistency point; the guest {state}", joined(lines, ""));
    context.out.result(&view, |_| text)
}

async fn take(context: &Context, args: &VmSnapshotArgs) -> Result<VmSnapshotView> {
    let domain = args.vm.domain()?;
    let mds = context.mds()?;
    let mut volumes = volumes::of(&mds, &domain).await?;
    let unlisted = if domain.is_active { vec![] } else { volumes::unlisted(&mds, &domain).await? };
    if domain.is_active {
        // Require that this host still serves the guest's disks. If another host has taken them,
        // freezing the local guest would not make the snapshot consistent.
        let served = served(&args.vm.control.control).await?;
        for (target, spec) in domain.writable() {
            let state = served.iter().find(|it| it.socket == spec.socket).map(|it| it.state);
            if state != Some(Phase::Serving) {
                let state = state.map_or("not served by the daemon", Phase::word);
                return Err(fail::conflict(format!(
                    "{target} is {state}; see: ogee volume attached"
                )));
            }
        }
    } else if let Some(user) = volumes.iter().find_map(volumes::user_of).filter(|_| !args.no_freeze)
    {
        let text =
            format!("its disks are in use by {user}; run this command there, or add --no-freeze");
        return Err(fail::conflict(text));
    }

    if let Some(state) = state::volume_of(&mds, &domain).await? {
        let host = VmHost::new(context, &args.vm.control)?;
        host.keeper().store(&domain.uuid, GuestPresence::of(&domain)).await?;
        volumes.push(state);
    }

    // Check the snapshot name first, so that the guest is not frozen in vain if the name is taken
    // or the cluster is down.
    let client = context.client()?;
    let name = &args.snapshot;
    let mut wanted = vec![];
    for volume in volumes.iter().map(|volume| Selector::volume_id(volume.id)) {
        if let Some(taken) = client.snapshots(&volume).await?.iter().find(|s| s.name == *name) {
            let volume = &taken.volume;
            return Err(fail::conflict(format!("{volume}@{name} exists; choose another name")));
        }
        wanted.push(Selector::from(format!("{volume}@{name}")));
    }
    let frozen = domain.is_active && !args.no_freeze;
    let snapshots = if frozen {
        take_frozen(&client, &wanted, &domain.uuid, args.timeout).await?
    } else {
        client.create_snapshot_group(&wanted).await?
    };
    let skipped = domain.other_disks().map(|disk| disk.target.clone()).collect();
    let unlisted = unlisted.into_iter().map(|volume| volume.path).collect();
    Ok(VmSnapshotView { frozen, snapshots, skipped, unlisted })
}

async fn take_frozen(
    client: &Client,
    wanted: &[Selector],
    uuid: &str,
    seconds: u64,
) -> Result<Vec<SnapshotInfo>> {
    let mut signals = StopSignals::listen()?;
    let freeze = async {
        let advice = "--no-freeze takes a crash-consistent snapshot";
        FrozenGuest::freeze(uuid, seconds).await.map_err(|error| error.followed_by(advice))
    };
    let guest = unless_stopped(&mut signals, freeze).await?;
    let create = async { Ok(client.create_snapshot_group(wanted).await?) };
    let made = unless_stopped(&mut signals, create).await;
    let held = unless_stopped(&mut signals, guest.thaw()).await?;
    let mut made = made.map_err(|error| match error.kind() {
        ErrorKind::Unavailable | ErrorKind::Failure => {
            error.within("the guest is thawed, and snapshots that appear later are not frozen")
        }
        _ => error,
    })?;
    if !held {
        let early = "the guest was thawed before the snapshots were complete";
        for snapshot in &made {
            let deleted = client.delete_snapshot(snapshot, &DeleteOptions::new()).await;
            deleted.map_err(|e| CliError::from(e).within(early))?;
        }
        return Err(fail::unavailable(format!("{early}, so they are deleted; try again")));
    }
    let label = Labels::from([(FROZEN_LABEL.to_owned(), "true".to_owned())]);
    for snapshot in &mut made {
        client.set_labels(&*snapshot, &label, &[]).await?;
        snapshot.labels.extend(label.clone());
    }
    Ok(made)
}
