//! `ogee volume attach`, `detach` and `attached`.
//!
//! Invariant: `detach --local` never affects a client on another host. Scripts use it to clean up,
//! when the volume may already run elsewhere.

use crate::host::{ControlArgs, client, plug};
use crate::socket_access::{socket_group, socket_mode};
use crate::{Context, Result, volume};
use clap::Args;
use ogee_common::name::VolumeRef;
use ogee_host::daemon::spec::serial;
use std::path::PathBuf;

pub(crate) const ATTACH_HELP: &str = "\
Examples:
  ogee volume attach data1 --vm vm1      # adds a disk to a libvirt VM
  ogee volume attach vm1                 # serves /run/ogee/DISK-ID.sock over vhost-user
  ogee volume attach vm1 --nbd           # serves nbd+unix:///?socket=/run/ogee/DISK-ID.nbd
  ogee volume attach golden@v1 --read-only

The daemon of this host, ogee-host.service, serves the volume. For a block device on this host, use
`ogee volume map` instead.

With --vm, the machine keeps the disk when it starts again. The command runs virsh, which finds
libvirt by LIBVIRT_DEFAULT_URI. To remove the disk:
  virsh detach-disk vm1 vdb --persistent && ogee volume detach data1

With --nbd, give QEMU a long reconnect-delay, because a restart of the daemon closes the connection,
and so does growing the volume.";

pub(crate) const DETACH_HELP: &str = "\
Examples:
  ogee volume detach vm1
  ogee volume detach --socket /run/ogee/v1.sock
  ogee volume detach vm1 --force   # its virtual machine loses the disk, on whatever host

If this host serves the volume, the daemon answers the requests in flight and removes the socket.
Otherwise the volume is taken from its client, which can then never write to it again. That needs
--force unless the client is gone, which means that the cluster has not heard it for 5 s, or for a
minute if it serves a VM or a claim. The volume keeps its owner.";

#[derive(Debug, Clone, Args)]
pub(crate) struct AttachArgs {
    /// The volume, or a snapshot, which is read-only
    #[arg(value_name = "VOLUME[@SNAPSHOT]", value_parser = VolumeRef::parse)]
    pub volume: VolumeRef,
    /// Add it to this libvirt virtual machine, even while that runs
    #[arg(long, value_name = "NAME", conflicts_with = "SocketArgs")]
    pub vm: Option<String>,
    /// The disk's name in that machine; by default the first free one of vda, vdb ...
    #[arg(long, value_name = "NAME", requires = "vm")]
    pub target: Option<String>,
    /// Serve the volume without adding it to the VM, and print its XML for virsh blockcopy or
    /// attach-device
    #[arg(long, requires = "vm")]
    pub serve_only: bool,
    /// Use NBD instead of vhost-user
    #[arg(long)]
    pub nbd: bool,
    #[command(flatten)]
    pub control: ControlArgs,
    #[command(flatten)]
    pub socket: SocketArgs,
}

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Options without --vm")]
pub(crate) struct SocketArgs {
    /// The UNIX socket to serve, at most 107 bytes; by default it is beside the control socket
    #[arg(long, value_name = "PATH")]
    pub socket: Option<PathBuf>,
    /// Permissions of the socket, octal; by default the daemon's --socket-mode
    #[arg(long, value_name = "MODE", value_parser = socket_mode)]
    pub socket_mode: Option<u32>,
    /// Group of the socket, a local name or a number; by default the daemon's --socket-group
    #[arg(long, value_name = "GROUP", value_parser = socket_group)]
    pub socket_group: Option<u32>,
    /// Refuse writes; a volume or snapshot can be attached read-only on any number of sockets
    #[arg(long)]
    pub read_only: bool,
    /// Take the volume from the client that has it attached
    #[arg(long, conflicts_with = "read_only")]
    pub steal: bool,
    /// For the destination of a live migration: take the volume when the guest resumes here
    #[arg(long, conflicts_with_all = ["read_only", "steal"])]
    pub incoming: bool,
    /// The virtual machine that owns the volume; it is then detached when that machine stops, when
    /// this host reboots, or after five minutes without a client unless its QEMU is still running
    #[arg(long, value_name = "NAME")]
    pub owner: Option<String>,
    /// The permanent id of the owning VM; for libvirt: virsh domuuid NAME [default: its name]
    #[arg(long, value_name = "UUID", requires = "owner")]
    pub owner_id: Option<String>,
    /// For vhost-user: the number of queues offered, ideally one per guest CPU
    #[arg(long, value_name = "N", conflicts_with = "nbd")]
    #[arg(default_value_t = ogee_vhost_blk::NUM_QUEUES_DEFAULT)]
    pub queues: u16,
    /// For vhost-user: the serial shown to the guest, at most 20 characters [default: the disk id]
    #[arg(long, value_name = "TEXT", value_parser = serial, conflicts_with = "nbd")]
    pub serial: Option<String>,
    /// For NBD: let several processes use a writable volume at once
    #[arg(long, requires = "nbd")]
    pub shared: bool,
    /// For NBD with --owner: do not detach it after five minutes without a client
    #[arg(long, requires_all = ["owner", "nbd"], conflicts_with_all = ["read_only", "incoming"])]
    pub until_detached: bool,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct DetachArgs {
    /// The volume or snapshot
    #[arg(value_name = "VOLUME[@SNAPSHOT]", value_parser = VolumeRef::parse)]
    #[arg(required_unless_present = "socket")]
    pub volume: Option<VolumeRef>,
    /// Detach the volume that this host serves on this socket
    #[arg(long, value_name = "PATH", conflicts_with = "volume")]
    pub socket: Option<PathBuf>,
    /// Ask only this host's daemon, and never take the volume from another host
    #[arg(long)]
    local: bool,
    /// Detach it even from a running guest, which loses its disk, and cancel a migration
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub control: ControlArgs,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct AttachedArgs {
    #[command(flatten)]
    pub control: ControlArgs,
    /// List only the exports of its NVMe gateway; --json shows them only with this
    #[arg(long)]
    pub exports: bool,
    /// Show each volume's IOs, errors, bytes and latency since it was attached
    #[arg(long, conflicts_with = "exports")]
    stats: bool,
}

pub(crate) async fn attach(context: &Context, args: AttachArgs) -> Result<()> {
    match &args.vm {
        Some(vm) => plug::run(context, &args, vm).await,
        None => client::attach(context, args).await,
    }
}

pub(crate) async fn detach(context: &Context, args: DetachArgs) -> Result<()> {
    let name = args.volume.as_ref().filter(|name| !args.local && name.snapshot.is_none());
    let Some(name) = name else { return client::detach(context, args).await };
    let sdk = context.client()?;
    // A forced detach goes to the cluster, which fences the writer wherever it is.
    if !args.force
        && let Ok(served) = client::served(&args.control.control).await
        && !served.is_empty()
    {
        // Compare the disk ids, because the local daemon may serve a volume of the same name from
        // another cluster.
        let disk_id = sdk.volume(name.to_string()).await?.disk_id;
        if served.iter().any(|it| it.disk.to_string() == disk_id) {
            return client::detach(context, args).await;
        }
    }
    volume::detach(&sdk, context.out, &name.to_string(), args.force).await
}

pub(crate) async fn list(context: &Context, args: &AttachedArgs) -> Result<()> {
    if args.stats {
        client::stats(context, &args.control).await
    } else {
        client::list(context, args).await
    }
}
