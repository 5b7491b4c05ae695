//! `ogee volume libvirt-xml`: prints the libvirt XML for a volume.
//!
//! It asks the cluster for the volume's disk id, which names the socket. With `--socket`, it needs
//! no cluster. [`ogee_vhost_blk`] generates the XML; this file has the arguments, defaults and
//! three output modes.

use crate::{Context, Result};
use clap::{Args, ValueEnum};
use ogee_cli_support::fail::{self, OnFile, OrError};
use ogee_cli_support::lookup::{snapshots, stat};
use ogee_client::MdsClient;
use ogee_common::limits::SECTOR_BYTES;
use ogee_common::name::{VolumeRef, parse_id};
use ogee_common::owner::DiskId;
use ogee_common::size::parse_size;
use ogee_host::daemon::spec::Protocol;
use ogee_proto::mds;
use ogee_vhost_blk::limits::VHOST_QUEUES_MAX;
use ogee_vhost_blk::{
    LIBVIRT_MEMORY_BACKING, LibvirtDisk, LibvirtDomain, LibvirtError, NUM_QUEUES_DEFAULT,
    SOCKET_PATH_BYTES_MAX, VirtType,
};
use serde::Serialize;
use std::path::{Path, PathBuf};

/// Where the systemd unit puts its sockets.
const SOCKET_FOLDER: &str = "/run/ogee";
/// A domain with less memory cannot load a kernel.
const MEMORY_MIN: u64 = 32 << 20;

pub(crate) const EXAMPLES: &str = "\
Examples:
  ogee volume libvirt-xml vm1                                    # what to add to a domain, and where
  ogee volume libvirt-xml vm1 --domain --memory 4G --vcpus 4 >vm1.xml && virsh define vm1.xml
  ogee volume libvirt-xml data1 --disk-only --target vdb             # a running machine: ogee volume attach
  ogee volume libvirt-xml team/db --disk-only --nbd

The socket is named by the volume's id, so a rename changes nothing; `ogee vm ls` shows the names.
This command only prints XML. The host daemon serves the volume when the domain starts
(docs/guide/libvirt.md).";

#[derive(Debug, Clone, Args)]
pub(crate) struct LibvirtXmlArgs {
    /// The volume, or a snapshot, which is read-only
    #[arg(value_name = "VOLUME[@SNAPSHOT]", value_parser = VolumeRef::parse)]
    volume: VolumeRef,
    /// A socket that you serve yourself [default: /run/ogee/DISK-ID.sock]
    #[arg(long, value_name = "PATH")]
    socket: Option<PathBuf>,
    /// Use NBD instead of vhost-user
    #[arg(long, conflicts_with = "queues")]
    nbd: bool,
    /// Number of queues: ideally one per guest CPU, at most as many as the daemon offers
    #[arg(long, value_name = "N", default_value_t = NUM_QUEUES_DEFAULT, value_parser = clap::value_parser!(u16).range(1..=i64::from(VHOST_QUEUES_MAX)))]
    queues: u16,
    /// Boot order, from 1; defaults to 1 with --domain. Not for a domain that has <boot dev=.../>
    /// in its <os>
    #[arg(long = "boot-order", value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    boot: Option<u16>,
    /// Device name in the domain: vda, vdb ...
    #[arg(long, value_name = "NAME", default_value = "vda")]
    target: String,
    /// Print only the disk element, for virsh attach-device and detach-device
    #[arg(long = "disk-only", conflicts_with = "domain")]
    device: bool,
    /// Print a whole domain with this disk, for virsh define
    #[arg(long)]
    domain: bool,
    /// The domain's name [default: the volume's, with - in place of / and @]
    #[arg(long, value_name = "NAME", requires = "domain")]
    name: Option<String>,
    /// The domain's memory
    #[arg(long, value_name = "SIZE", default_value = "1G", value_parser = memory, requires = "domain")]
    memory: u64,
    /// The domain's CPUs
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=4096), requires = "domain")]
    vcpus: u16,
    /// Virtualization type
    #[arg(long, value_name = "TYPE", value_enum, default_value_t = Virt::Kvm, requires = "domain")]
    virt_type: Virt,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Virt {
    /// Hardware virtualization
    Kvm,
    /// Software emulation: slow, but works everywhere
    Qemu,
}

/// Memory in bytes, whole KiB.
fn memory(text: &str) -> Result<u64, String> {
    match parse_size(text) {
        Ok(bytes) if bytes >= MEMORY_MIN && bytes.is_multiple_of(1024) => Ok(bytes),
        Ok(_) => Err("guest memory must be a multiple of 1 KiB and at least 32 MiB".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

#[derive(Debug, Serialize)]
struct LibvirtXmlView {
    volume: String,
    socket: PathBuf,
    memory_backing_xml: &'static str,
    disk_xml: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    domain_xml: Option<String>,
}

pub(crate) const fn protocol(nbd: bool) -> Protocol {
    if nbd { Protocol::Nbd } else { Protocol::VhostUser }
}

/// What has this name now, and its volume.
pub(crate) async fn find_disk(mds: &MdsClient, name: &VolumeRef) -> Result<(DiskId, mds::Volume)> {
    let volume = stat(mds, &name.path).await?;
    if volume.directory {
        return Err(fail::usage(format!("{0} is a folder; see: ogee volume ls {0}", name.path)));
    }
    let mut disk = volume.disk();
    if let Some(wanted) = &name.snapshot {
        let all = snapshots(mds, &volume.native_disk().numbers().path).await?;
        let found = all.iter().find(|it| it.name == *wanted || Some(it.id) == parse_id(wanted));
        let missing = format!("{name} does not exist; see: ogee snapshot ls {}", name.path);
        disk = found.ok_or_else(|| fail::not_found(missing))?.disk();
    }
    Ok((disk, volume))
}

pub(crate) async fn run(context: &Context, args: &LibvirtXmlArgs) -> Result<()> {
    let (socket, sector_bytes) = if let Some(path) = &args.socket {
        // libvirt has a different working directory.
        (std::path::absolute(path).on_file("find", path)?, SECTOR_BYTES)
    } else {
        let (disk, volume) = find_disk(&*context.mds()?, &args.volume).await?;
        (protocol(args.nbd).socket(Path::new(SOCKET_FOLDER), disk), volume.sector_bytes)
    };
    let len = socket.as_os_str().len();
    if len > SOCKET_PATH_BYTES_MAX {
        let text =
            format!("socket path too long: {len} bytes, the maximum is {SOCKET_PATH_BYTES_MAX}");
        return Err(fail::usage(format!("{}: {text}", socket.display())));
    }
    let mut disk = disk(args, &socket).or_usage("libvirt XML")?;
    if args.nbd {
        disk = disk.over_nbd(args.volume.snapshot.is_some(), sector_bytes);
    }
    let printed = LibvirtXmlView {
        volume: args.volume.to_string(),
        memory_backing_xml: LIBVIRT_MEMORY_BACKING,
        disk_xml: disk.xml(),
        domain_xml: args.domain.then(|| domain(args, disk)).transpose().or_usage("libvirt XML")?,
        socket,
    };
    context.out.result(&printed, |v| match &v.domain_xml {
        Some(domain) => domain.clone(),
        None if args.device || args.nbd => v.disk_xml.clone(),
        // Keep names out of XML comments, where `--` is not allowed.
        None => format!(
            "<!-- into <domain>: memory that the daemon can map -->\n{}<!-- into <devices> -->\n{}",
            v.memory_backing_xml, v.disk_xml
        ),
    })
}

fn disk(args: &LibvirtXmlArgs, socket: &Path) -> Result<LibvirtDisk, LibvirtError> {
    let disk = LibvirtDisk::new(socket, args.queues)?.with_target(&args.target)?;
    Ok(match args.boot.or(args.domain.then_some(1)) {
        Some(order) => disk.with_boot_order(order),
        None => disk,
    })
}

fn domain(args: &LibvirtXmlArgs, disk: LibvirtDisk) -> Result<String, LibvirtError> {
    let name =
        args.name.clone().unwrap_or_else(|| args.volume.to_string().replace(['/', '@'], "-"));
    let mut domain = LibvirtDomain::new(&name, disk)?;
    domain.memory_kib = args.memory / 1024;
    domain.vcpus = args.vcpus;
    domain.virt_type = match args.virt_type {
        Virt::Kvm => VirtType::Kvm,
        Virt::Qemu => VirtType::Qemu,
    };
    Ok(domain.xml())
}
