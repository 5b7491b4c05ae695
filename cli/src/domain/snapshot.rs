//! `ogee snapshot domain`: one group snapshot of all volumes of a libvirt domain.
//!
//! Invariants: the volumes of a running domain are those that the daemon serves, by id, whatever
//! their names are now. A snapshot gets the label `frozen=true` only after the freeze is known to
//! have held, because the MDS may still take it after this command has died or given up.

use super::freeze::FrozenGuest;
use super::{DiskSocket, child, virsh};
use crate::error::{CliError, ErrorKind};
use crate::host::ControlArgs;
use crate::output::{counted, joined};
use crate::{Context, Result, names};
use clap::Args;
use ogee_cli_support::duration::timeout_seconds;
use ogee_cli_support::fail::{self, ErrorContext, OnFile, OrError};
use ogee_cli_support::work::unless_stopped;
use ogee_host::control_client::ask;
use ogee_host::daemon::protocol::{Listed, Phase, Reply, Request};
use ogee_os::files::folder_of;
use ogee_os::signals::StopSignals;
use ogee_sdk::{Client, DeleteOptions, Labels, Selector, SnapshotInfo};
use serde::Serialize;
use std::path::Path;

pub(crate) const EXAMPLES: &str = "\
Examples:
  ogee snapshot domain vm1 nightly
  ogee snapshot domain vm1 nightly --no-freeze       # the guest has no agent, or is paused

Run it on the domain's host. It runs virsh, which finds libvirt by LIBVIRT_DEFAULT_URI.
The guest is thawed even if this command is killed. Frozen snapshots get the label frozen=true.";

#[derive(Debug, Clone, Args)]
pub(crate) struct DomainSnapshotArgs {
    /// The libvirt domain
    domain: String,
    /// The name of the snapshot on each volume
    #[arg(value_parser = names::plain)]
    name: String,
    /// Leave the guest alone; the snapshots are what a power cut would leave
    #[arg(long)]
    no_freeze: bool,
    /// How long to wait for the freeze, and how long the guest may then stay frozen
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = timeout_seconds)]
    timeout: u64,
    #[command(flatten)]
    control: ControlArgs,
}

#[derive(Debug, Serialize)]
struct DomainSnapshotView {
    frozen: bool,
    snapshots: Vec<SnapshotInfo>,
    /// Writable disks that are not on a socket of Ogee, such as `vdc`.
    skipped: Vec<String>,
}

pub(crate) async fn run(context: &Context, args: &DomainSnapshotArgs) -> Result<()> {
    let view = take(context, args).await.context(format!("snapshot domain {}", args.domain))?;
    for disk in &view.skipped {
        context.out.warn(&format!("{disk} is not on a socket of Ogee, and has no snapshot"));
    }
    let lines =
        view.snapshots.iter().map(|made| format!("created {}@{}\n", made.volume, made.name));
    let all = counted(view.snapshots.len(), "snapshot");
    let state = if view.frozen { "was frozen, and is thawed" } else { "was not frozen" };
    let text = format!("{}{all} at one consistency point; the guest {state}", joined(lines, ""));
    context.out.result(&view, |_| text)
}

async fn take(context: &Context, args: &DomainSnapshotArgs) -> Result<DomainSnapshotView> {
    let control = &args.control.control;
    let control = std::path::absolute(control).on_file("find", control)?;
    let xml = virsh(&["dumpxml", "--domain", &args.domain], "")?;
    let Reply::List(served) = ask(&control, Request::List).await? else {
        return Err(fail::failure("the daemon did not list its volumes"));
    };
    let domain = DomainVolumes::read(&xml, &served, folder_of(&control))?;

    // Do not disturb the guest if the cluster is down or a name is taken.
    let client = context.client()?;
    let name = &args.name;
    let mut wanted = vec![];
    for volume in &domain.volumes {
        if let Some(taken) = client.snapshots(volume).await?.iter().find(|s| s.name == *name) {
            let volume = &taken.volume;
            return Err(fail::conflict(format!("{volume}@{name} exists; choose another name")));
        }
        wanted.push(Selector::from(format!("{volume}@{name}")));
    }
    let frozen = domain.runs && !args.no_freeze;
    let snapshots = if frozen {
        take_frozen(&client, &wanted, &domain.uuid, args.timeout).await?
    } else {
        client.create_snapshot_group(&wanted).await?
    };
    Ok(DomainSnapshotView { frozen, snapshots, skipped: domain.skipped })
}

async fn take_frozen(
    client: &Client,
    wanted: &[Selector],
    uuid: &str,
    seconds: u64,
) -> Result<Vec<SnapshotInfo>> {
    let mut signals = StopSignals::listen()?;
    let guest = unless_stopped(&mut signals, FrozenGuest::freeze(uuid, seconds)).await?;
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
    let label = Labels::from([("frozen".to_owned(), "true".to_owned())]);
    for snapshot in &mut made {
        client.set_labels(&*snapshot, &label, &[]).await?;
        snapshot.labels.extend(label.clone());
    }
    Ok(made)
}

/// The writable disks of a domain.
#[derive(Debug)]
struct DomainVolumes {
    uuid: String,
    runs: bool,
    volumes: Vec<Selector>,
    skipped: Vec<String>,
}

impl DomainVolumes {
    /// `folder` holds the daemon's sockets. Fails rather than leave out a disk that is in there.
    fn read(xml: &str, served: &[Listed], folder: &Path) -> Result<Self> {
        let document = roxmltree::Document::parse(xml).or_failure("the domain's XML")?;
        let root = document.root_element();
        let uuid = child(root, "uuid").and_then(|node| node.text()).unwrap_or_default().to_owned();
        let runs = root.has_attribute("id");
        let mut volumes = vec![];
        let mut skipped = vec![];
        let devices = child(root, "devices").into_iter().flat_map(|node| node.children());
        for disk in devices.filter(|d| d.has_tag_name("disk") && child(*d, "readonly").is_none()) {
            let target = child(disk, "target").and_then(|t| t.attribute("dev")).unwrap_or("a disk");
            let socket = DiskSocket::of(disk);
            let socket = socket.as_ref();
            let listed = socket.and_then(|ours| served.iter().find(|it| it.socket == ours.path));
            match (listed, socket.and_then(|socket| socket.volume(folder))) {
                (None, None) => skipped.push(target.to_owned()),
                (Some(listed), _) if listed.read_only => {}
                (Some(listed), _) if listed.state == Phase::Serving => {
                    volumes.push(Selector::volume_id(listed.volume_id));
                }
                (None, Some(name)) if name.contains('@') => {}
                (None, Some(name)) if !runs => volumes.push(name.into()),
                _ => {
                    let state = listed.map_or("not served by the daemon", |it| it.state.word());
                    let text = format!("{target} is {state}; see: ogee host ls");
                    return Err(fail::conflict(text));
                }
            }
        }
        if volumes.is_empty() {
            return Err(fail::not_found("it has no writable disk on a socket of Ogee"));
        }
        Ok(Self { uuid, runs, volumes, skipped })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const XML: &str = "<domain id='3'><uuid>u</uuid><devices>
        <disk type='vhostuser'><source path='/run/ogee/a.sock'/></disk>
        <disk type='network'><source protocol='nbd'><host socket='/run/ogee/t/b.nbd'/>
            </source></disk>
        <disk type='vhostuser'><source path='/run/ogee/golden@v1.sock'/></disk>
        <disk type='file'><source file='/f'/><target dev='vdd'/><mirror type='network'>
            <source protocol='nbd'><host socket='/run/ogee/copy.nbd'/></source></mirror></disk>
        <disk type='file' device='cdrom'><target dev='sda'/><readonly/></disk></devices></domain>";

    fn read(xml: &str, served: &[Listed]) -> Result<String, ErrorKind> {
        let found =
            DomainVolumes::read(xml, served, Path::new("/run/ogee")).map_err(|e| e.kind())?;
        assert_eq!(found.skipped, ["vdd"]);
        Ok(joined(found.volumes, " "))
    }

    #[test]
    fn a_running_domain_has_the_served_volumes_and_a_stopped_one_the_named_ones() {
        let listed = |(file, volume_id): (&str, u64)| Listed {
            socket: Path::new("/run/ogee").join(file),
            volume_id,
            state: Phase::Serving,
            ..ogee_host::daemon::spec::Spec::named(
                &ogee_common::name::VolumeRef::parse("a").unwrap(),
                "/".into(),
            )
            .listed()
        };
        let mut served = [("a.sock", 7), ("t/b.nbd", 8), ("copy.nbd", 9)].map(listed);
        assert_eq!(read(XML, &served), Ok("id:7 id:8".into()));
        assert_eq!(read(&XML.replace(" id='3'", ""), &[]), Ok("a t/b".into()));
        assert_eq!(read(XML, &served[1..]), Err(ErrorKind::Conflict));
        served[1].state = Phase::Fenced;
        assert_eq!(read(XML, &served), Err(ErrorKind::Conflict));
        assert_eq!(read("<domain/>", &served), Err(ErrorKind::NotFound));
    }
}
