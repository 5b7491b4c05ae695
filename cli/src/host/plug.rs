//! `ogee host plug`: attaches a volume and hotplugs it into a running libvirt VM.
//!
//! libvirt runs no hook on hotplug, so `virsh attach-device` alone is not enough. Invariant: if
//! libvirt rejects the disk, the volume is detached again.

use super::ControlArgs;
use super::client::spec_of;
use crate::Result;
use crate::connect::{Context, open_for_reading};
use crate::domain::virsh;
use crate::open::close_volume;
use clap::Args;
use ogee_cli_support::fail::{self, ErrorContext, OrError};
use ogee_common::name::VolumeRef;
use ogee_common::owner::{Owner, OwnerKind};
use ogee_host::control_client::ask;
use ogee_host::daemon::protocol::{Attach, Detach, Request, Which};
use ogee_host::daemon::spec::{Protocol, Spec};
use ogee_vhost_blk::LibvirtDisk;
use std::path::Path;

pub(super) const EXAMPLES: &str = "\
Example:
  ogee host plug data1 --guest vm1

The machine keeps the disk when it starts again. To remove it:
  virsh detach-disk vm1 vdb --persistent && ogee host detach data1

It runs virsh, which finds libvirt by LIBVIRT_DEFAULT_URI.";

#[derive(Debug, Clone, Args)]
pub(crate) struct PlugArgs {
    /// The volume, or a snapshot, which is read-only
    #[arg(value_name = "VOLUME[@SNAPSHOT]", value_parser = VolumeRef::parse)]
    volume: VolumeRef,
    /// The virtual machine
    #[arg(long, value_name = "NAME")]
    guest: String,
    /// The disk's name in the machine; by default the first free one of vda, vdb ...
    #[arg(long, value_name = "NAME")]
    target: Option<String>,
    #[command(flatten)]
    control: ControlArgs,
}

pub(super) async fn run(context: &Context, args: &PlugArgs) -> Result<()> {
    let volume = args.volume.to_string();
    let guest = &args.guest;
    let target = plug(context, args).await.context(format!("add {volume} to {guest}"))?;
    let plugged = serde_json::json!({"volume": volume, "guest": guest, "target": target});
    context.out.result(&plugged, |_| format!("{volume} is {target} of {guest}"))
}

async fn plug(context: &Context, args: &PlugArgs) -> Result<String> {
    let control = &args.control.control;
    let spec = spec_of(&args.control, &args.volume, None, Protocol::VhostUser).await?;
    let socket = spec.socket.clone();
    let machine = DomainInfo::read(&virsh(&["dumpxml", "--domain", &args.guest], "")?, &socket)?;
    let target = args.target.clone().or(machine.free_target);
    let target = target.ok_or_else(|| fail::usage("vda to vdz are taken; use --target"))?;
    let read_only = args.volume.snapshot.is_some();
    let spec = Spec { read_only, ..spec };
    let disk = LibvirtDisk::new(&socket, spec.queues).and_then(|disk| disk.with_target(&target));
    let disk = disk.or_usage("describe the disk")?;
    if machine.runs {
        let owner =
            Some(Owner { kind: OwnerKind::Vm, id: machine.name.clone(), name: machine.name });
        ask(control, Request::Attach(Attach { spec, steal: false, owner, boot: None })).await?;
    } else {
        // Check that the volume exists: a wrong name would keep the VM from starting.
        close_volume(&open_for_reading(context, &args.volume).await?.1).await?;
    }
    let words = ["attach-device", "--domain", &args.guest, "--file", "/dev/stdin", "--persistent"];
    let added = virsh(&words, &disk.xml());
    if added.is_err() && machine.runs {
        // Do not force: QEMU may have the disk. The daemon later detaches unused volumes anyway.
        let detach = Detach { of: Which::Socket(socket), force: false, owner: None };
        let _ = ask(control, Request::Detach(detach)).await;
    }
    added.map(|_| target)
}

/// The relevant parts of a domain's XML.
#[derive(Debug, PartialEq, Eq)]
struct DomainInfo {
    /// The name that the hook receives; `--guest` may also be an id or a UUID.
    name: String,
    runs: bool,
    free_target: Option<String>,
}

impl DomainInfo {
    /// Fails if the VM already uses `socket`: QEMU would hang on a second connection.
    fn read(xml: &str, socket: &Path) -> Result<Self> {
        let document = roxmltree::Document::parse(xml).or_failure("the machine's XML")?;
        let domain = document.root_element();
        let has = |tag, attribute, value: &str| {
            domain
                .descendants()
                .any(|node| node.has_tag_name(tag) && node.attribute(attribute) == Some(value))
        };
        if has("source", "path", &socket.to_string_lossy()) {
            return Err(fail::conflict("the machine already has this disk"));
        }
        let name =
            domain.children().find(|node| node.has_tag_name("name")).and_then(|node| node.text());
        let name = name.unwrap_or_default().to_owned();
        let free_target =
            ('a'..='z').map(|c| format!("vd{c}")).find(|dev| !has("target", "dev", dev));
        Ok(Self { name, runs: domain.has_attribute("id"), free_target })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ErrorKind;

    #[test]
    fn a_disk_gets_the_first_free_name_and_is_never_added_twice() {
        let xml = "<domain id='3'><name>m</name><devices><disk><target dev='vdc'/></disk>
            <disk><source path='/a.sock'/><target dev='vda'/></disk></devices></domain>";
        let read =
            |xml: &str, socket| DomainInfo::read(xml, Path::new(socket)).map_err(|e| e.kind());
        let machine =
            |runs| Ok(DomainInfo { name: "m".into(), runs, free_target: Some("vdb".into()) });
        assert_eq!(read(xml, "/b.sock"), machine(true));
        assert_eq!(read(&xml.replace(" id='3'", ""), "/b.sock"), machine(false));
        assert_eq!(read(xml, "/a.sock"), Err(ErrorKind::Conflict));
    }
}
