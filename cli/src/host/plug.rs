//! `ogee volume attach --vm`: attaches a volume and hotplugs it into a running libvirt VM.
//!
//! libvirt runs no hook on hotplug, so `virsh attach-device` alone is not enough. Invariant: if
//! libvirt rejects the disk, the volume is detached again, and a free one is free again.

use super::hook::boot_record;
use crate::attach::AttachArgs;
use crate::domain::tools::virsh;
use crate::domain::volumes::{claim, refuse_foreign, release};
use crate::domain::xml::Domain;
use crate::error::ErrorKind;
use crate::libvirt::{find_disk, protocol};
use crate::{Context, Result};
use ogee_cli_support::fail::{self, ErrorContext, OrError};
use ogee_host::control_client::ask;
use ogee_host::daemon::protocol::{Attach, Detach, Request, Which};
use ogee_host::daemon::spec::Spec;
use ogee_vhost_blk::LibvirtDisk;

pub(crate) async fn run(context: &Context, args: &AttachArgs, vm: &str) -> Result<()> {
    plug(context, args, vm).await.context(format!("add {} to {vm}", args.volume))
}

async fn plug(context: &Context, args: &AttachArgs, vm: &str) -> Result<()> {
    let control = &args.control.control;
    let folder = args.control.folder()?;
    let domain = Domain::load(vm, &folder)?;
    let mds = context.mds()?;
    let (disk, volume) = find_disk(&mds, &args.volume).await?;
    if domain.specs().any(|(_, spec)| spec.disk == disk) {
        return Err(fail::conflict("the machine already has this disk"));
    }
    let definition = domain.definition(&folder)?;
    // The persistent definition may still have this disk, because a plain `virsh detach-disk`
    // leaves it there. Then reuse its device name, and do not add it twice.
    let defined = definition.iter().flat_map(Domain::specs).find(|(_, spec)| spec.disk == disk);
    let wanted = args.target.as_deref().or(defined.map(|(target, _)| target));
    let to_change = definition.as_ref().filter(|_| defined.is_none());
    let target = free_target(&[&domain, to_change.unwrap_or(&domain)], wanted)?;
    let scope = if to_change.is_some() { "--persistent" } else { "--live" };
    let read_only = disk.snapshot.is_some();
    let protocol = protocol(args.nbd);
    let socket = protocol.socket(&folder, disk);
    let spec = Spec { read_only, protocol, ..Spec::new(disk, socket.clone()) };
    let device = LibvirtDisk::new(&socket, spec.queues).and_then(|it| it.with_target(&target));
    let device = device.or_usage("describe the disk")?;
    let xml = if args.nbd { device.over_nbd(read_only, volume.sector_bytes) } else { device }.xml();
    let add = || {
        let words = ["attach-device", &domain.uuid, "--file", "/dev/stdin", scope];
        if args.serve_only { Ok(()) } else { virsh(&words, &xml).map(drop) }
    };

    if domain.is_active {
        let owner = Some(domain.owner());
        let attach = Attach { pid_file: domain.pid_file(), ..Attach::new(spec, owner) };
        let plugged: Result<()> = async {
            ask(control, Request::Attach(attach)).await?;
            let added = boot_record::record(control, &domain.uuid).await.and_then(|_| add());
            if added.is_err() {
                // Do not force: QEMU may have the disk. The daemon later detaches unused volumes.
                let detach = Detach { of: Which::Socket(socket), force: false, owner: None };
                let _ = ask(control, Request::Detach(detach)).await;
            }
            added
        }
        .await;
        let was_free = !read_only && volume.owner.is_none();
        if plugged.is_err() && was_free && release(&mds, disk, &domain.owner()).await.is_err() {
            // We could not remove the VM as the volume's owner, which a host's certificate may not
            // do.
            return plugged.context(format!(
                "the VM may still own it (an operator frees it: ogee volume hand-over {} \
                 --to-nobody)",
                disk.selector()
            ));
        }
        plugged?;
    } else if read_only {
        add()?;
    } else {
        refuse_foreign(&volume, &domain)?;
        add()?;
        match claim(&mds, disk, domain.owner()).await {
            Err(error) if error.kind() != ErrorKind::Denied => context.out.warn(&error.chain()),
            // A host's certificate may not set the owner, so do not warn. The attach at the VM's
            // next start sets it.
            _ => {}
        }
    }
    let volume = &args.volume;
    let plugged = serde_json::json!({
        "volume": volume.to_string(), "disk": disk, "vm": vm, "target": target,
        "live": domain.is_active, "disk_xml": xml,
    });
    let when = if domain.is_active { "" } else { ", from its next boot on this host" };
    let text = if args.serve_only { xml } else { format!("{volume} is {target} of {vm}{when}") };
    context.out.result(&plugged, |_| text)
}

fn free_target(domains: &[&Domain], wanted: Option<&str>) -> Result<String> {
    let is_free =
        |name: &str| domains.iter().flat_map(|it| &it.disks).all(|disk| disk.target != name);
    let found = match wanted {
        Some(name) => is_free(name).then(|| name.to_owned()),
        None => ('a'..='z').map(|letter| format!("vd{letter}")).find(|name| is_free(name)),
    };
    let taken = wanted.unwrap_or("vda to vdz");
    found.ok_or_else(|| fail::conflict(format!("the machine has {taken}; give another --target")))
}
