//! `ogee host libvirt-hook`: attaches a VM's volumes at start and detaches them at stop.
//!
//! libvirt runs the hook synchronously with the VM's name and the event, and passes the XML on
//! standard input. It would treat any standard output as replacement XML. Invariants: a VM without
//! Ogee volumes is never blocked, even if the daemon is down; a VM whose disk cannot be served does
//! not start, and libvirt shows the reason; the disks of running VMs are never touched.

use super::{HookArgs, client};
use crate::Result;
use crate::domain::{DiskSocket, child};
use crate::error::{CliError, ErrorKind};
use ogee_cli_support::fail::{ErrorContext, OrError};
use ogee_common::owner::{Owner, OwnerKind};
use ogee_host::control_client::ask;
use ogee_host::daemon::protocol::{
    Attach, CheckRestore, Detach, Listed, Phase, Reply, Request, Which,
};
use ogee_host::daemon::spec::{Protocol, Spec};
use ogee_os::process::shell_words;
use ogee_vhost_blk::limits::VHOST_QUEUES_MAX;
use std::io::Read as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

/// A VM's XML is normally a few KiB.
const XML_BYTES_MAX: u64 = 16 << 20;

/// The events of libvirt that concern us.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HookEvent {
    /// On the destination of a migration, before `Prepare`.
    Migrate,
    /// `virsh restore`, or `virsh start` after `managedsave`; before `Prepare`.
    Restore,
    Prepare,
    Release,
}

/// Fails if a volume cannot be attached, or has changed under a saved VM. The VM then stays off.
pub(super) async fn run(args: &HookArgs) -> Result<()> {
    let event = match (args.operation.as_str(), args.phase.as_str()) {
        ("migrate", "begin") => HookEvent::Migrate,
        ("restore", "begin") => HookEvent::Restore,
        ("prepare", "begin") => HookEvent::Prepare,
        ("release", "end") => HookEvent::Release,
        _ => return Ok(()),
    };
    let mut xml = String::new();
    let read = std::io::stdin().take(XML_BYTES_MAX).read_to_string(&mut xml);
    read.or_usage("read the machine's XML from standard input")?;
    let control = client::absolute(&args.control.control)?;
    let is_expected =
        |it: Listed| it.state == Phase::Incoming && it.owners.iter().any(|o| o.id == args.guest);
    for mut disk in disks(&xml, control.parent().unwrap_or(Path::new("/")))? {
        disk.incoming = event == HookEvent::Migrate && !disk.read_only;
        let action = format!("{} of {}", disk.socket.display(), args.guest);
        match event {
            // An incoming NBD export gives the volume to any QEMU that writes, also to one that
            // boots after a failed migration. So only the operator makes one.
            HookEvent::Migrate if disk.protocol == Protocol::Nbd => {}
            HookEvent::Prepare if served(&control, &disk.socket).await.is_some_and(is_expected) => {
            }
            HookEvent::Migrate | HookEvent::Prepare => {
                attach(&control, disk, &args.guest).await.context(action)?;
            }
            HookEvent::Restore => {
                check_restore(&control, disk, &args.guest).await.context(action)?
            }
            HookEvent::Release => {
                if let Err(error) = detach(&control, disk.socket, &args.guest).await {
                    // Only log: the VM is gone anyway, and the daemon detects that by itself.
                    eprintln!("ogee: {action}: {}", error.chain());
                }
            }
        }
    }
    Ok(())
}

async fn check_restore(control: &Path, spec: Spec, domain: &str) -> Result<()> {
    match ask(control, Request::CheckRestore(CheckRestore { spec, boot: None })).await {
        Err(error) if error.kind() == ErrorKind::Conflict => {
            let boot = shell_words(&["virsh", "start", domain, "--force-boot"].map(str::to_owned));
            Err(CliError::from(error)
                .with_advice(&format!("boot it without its saved memory: {boot}")))
        }
        // `Prepare` reports other errors, and the socket's daemon checks the guest again.
        _ => Ok(()),
    }
}

async fn attach(control: &Path, spec: Spec, domain: &str) -> Result<()> {
    let socket = spec.socket.clone();
    let owner = Owner { kind: OwnerKind::Vm, id: domain.to_owned(), name: domain.to_owned() };
    let request = Request::Attach(Attach { spec, steal: false, owner: Some(owner), boot: None });
    match ask(control, request).await {
        Ok(_) => Ok(()),
        // A dedicated daemon (ogee-vhost-blk@.service) serves this socket.
        Err(_)
            if served(control, &socket).await.is_none() && UnixStream::connect(&socket).is_ok() =>
        {
            Ok(())
        }
        Err(error) => Err(error.into()),
    }
}

/// The daemon's volume on this socket, if it has one.
async fn served(control: &Path, socket: &Path) -> Option<Listed> {
    let Ok(Reply::List(all)) = ask(control, Request::List).await else { return None };
    all.into_iter().find(|listed| listed.socket == socket)
}

async fn detach(control: &Path, socket: PathBuf, domain: &str) -> Result<()> {
    let request =
        Detach { of: Which::Socket(socket), force: false, owner: Some(domain.to_owned()) };
    ask(control, Request::Detach(request)).await?;
    Ok(())
}

/// The VM's disks whose sockets are in `folder`, where each socket is named after its volume.
fn disks(xml: &str, folder: &Path) -> Result<Vec<Spec>> {
    let document = roxmltree::Document::parse(xml).or_usage("the machine's XML")?;
    // QEMU uses one queue per vCPU unless the disk sets a count.
    let cpus = document.root_element().children().find(|node| node.has_tag_name("vcpu"));
    let cpus = cpus.and_then(|node| node.text()?.trim().parse().ok()).unwrap_or(1);
    let disk = |disk: roxmltree::Node<'_, '_>| {
        let socket = DiskSocket::of(disk)?;
        let volume = socket.volume(folder)?.to_owned();
        let queues =
            child(disk, "driver").and_then(|driver| driver.attribute("queues")?.parse().ok());
        let queues =
            queues.unwrap_or(cpus).clamp(ogee_vhost_blk::NUM_QUEUES_DEFAULT, VHOST_QUEUES_MAX);
        let read_only = volume.contains('@') || child(disk, "readonly").is_some();
        let spec = Spec {
            read_only,
            protocol: socket.protocol,
            ..Spec::new(volume.parse().ok()?, socket.path)
        };
        Some(if spec.protocol == Protocol::Nbd { spec } else { Spec { queues, ..spec } })
    };
    let all = document.descendants().filter(|node| node.has_tag_name("disk"));
    Ok(all.filter_map(disk).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_disks_of_the_folder_are_found_with_their_volumes() {
        let xml = "<domain type='kvm' id='3'><name>m</name><devices>
            <disk type='file' device='disk'><source file='/run/ogee/a.sock'/></disk>
            <disk type='vhostuser' device='disk'><driver name='qemu' queues='12'/><source type='unix' path='/run/ogee/00000000000000ab-1.sock'/></disk>
            <disk type='vhostuser'><source type='unix' path='/run/ogee/00000000000000ab-2@1.sock'><reconnect enabled='yes'/></source></disk>
            <disk type='vhostuser'><source type='unix' path='/run/others/00000000000000ab-1.sock'/></disk>
            <interface type='vhostuser'><source type='unix' path='/run/ogee/net.sock'/></interface></devices></domain>";
        let found = disks(xml, Path::new("/run/ogee")).expect("good");
        let queues = ogee_vhost_blk::NUM_QUEUES_DEFAULT;
        let spec = |volume: &str, socket: &str| Spec::new(volume.parse().unwrap(), socket.into());
        let first = Spec {
            queues: 12.max(queues),
            ..spec("00000000000000ab-1", "/run/ogee/00000000000000ab-1.sock")
        };
        let second = Spec {
            queues,
            read_only: true,
            ..spec("00000000000000ab-2@1", "/run/ogee/00000000000000ab-2@1.sock")
        };
        assert_eq!(found, [first, second]);
        let large = xml.replace("<devices>", "<vcpu>16</vcpu><devices>");
        let found = disks(&large, Path::new("/run/ogee")).expect("good");
        assert_eq!((found[0].queues, found[1].queues), (12, 16));
        assert!(disks("<domain>", Path::new("/")).is_err());
    }
}
