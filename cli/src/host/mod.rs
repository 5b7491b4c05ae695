//! `ogee host` and `ogee daemon vhost-blk`. The daemon itself is [`ogee_host::daemon`].
//!
//! | file | what |
//! | --- | --- |
//! | `serve.rs`, `single.rs` | start the daemon with a control socket, or with one volume |
//! | `client.rs` | `attach`, `detach`, `ls`, `stats` |
//! | `hook.rs`, `plug.rs` | libvirt: VM start and stop; disk hotplug |

pub(crate) mod client;
pub(crate) mod hook;
mod plug;
mod serve;
pub(crate) mod single;

use crate::socket_access::{socket_group, socket_mode};
use crate::{Context, Result};
use clap::{Args, Subcommand};
use ogee_cli_support::duration;
use ogee_cli_support::fail::ErrorContext;
use ogee_common::name::VolumeRef;
use ogee_host::daemon::spec::serial;
use ogee_proto::net::Address;
use std::net::SocketAddr;
use std::path::PathBuf;

pub(crate) const EXAMPLES: &str = "\
Examples:
  ogee daemon vhost-blk vm1 --socket /run/ogee/vm1.sock --queues 4
  ogee daemon vhost-blk golden@v1 --socket /run/ogee/v1.sock --read-only

It prints `ready` and what QEMU and libvirt need. SIGTERM and SIGINT end it: requests in flight are answered first.

For many volumes in one daemon, see: ogee daemon host --help";

pub(crate) const SERVE_EXAMPLES: &str = "\
Example:
  ogee daemon host --control /run/ogee/host.control --state /var/lib/ogee-host/host.state --socket-mode 660 \\
    --socket-group libvirt-qemu --metrics 127.0.0.1:9200

Anyone who can write to the control socket may attach any volume: it is its owner's, and with --control-group also a group's.
It prints `ready` when each volume of the state file was tried once; one that fails is tried again every second. SIGTERM and SIGINT
end it: requests in flight are answered first, then unused volumes are detached; the state file keeps them for the next start.
A volume that a virtual machine or a process still uses stays attached.

With --nvme it also serves the cluster's NVMe exports, and hands them to other gateways before it ends. See: ogee nvme --help";

const ATTACH_EXAMPLES: &str = "\
Examples:
  ogee host attach vm1           # serves /run/ogee/DISK-ID.sock
  ogee host attach team/db --socket /run/ogee/team-db.sock --queues 4
  ogee host attach golden@v1 --read-only

When it returns the socket can be connected to. `ogee libvirt-xml` prints the XML for libvirt.";

pub(crate) const HOOK_HELP: &str = "\
Set-up, once per host (`make install-units` does it): a file in /etc/libvirt/hooks/qemu.d with
  exec ogee daemon libvirt-hook --control /run/ogee/host.control \"$@\"

A disk whose socket lies beside the control socket is served, if it is named as by `ogee libvirt-xml`. See docs/guide/libvirt.md";

const DETACH_EXAMPLES: &str = "\
Examples:
  ogee host detach vm1
  ogee host detach --socket /run/ogee/v1.sock
  ogee host detach vm1 --force   # its virtual machine loses the disk

When it returns requests in flight were answered, the socket is gone and the volume is detached.";

/// Many volumes in one daemon.
#[derive(Debug, Subcommand)]
pub(crate) enum HostCommand {
    /// Attach a volume to a running daemon and serve it
    #[command(after_help = ATTACH_EXAMPLES)]
    Attach(AttachArgs),
    /// Add a volume to a running libvirt virtual machine
    #[command(after_help = plug::EXAMPLES)]
    Plug(plug::PlugArgs),
    /// Stop serving a volume and detach it
    #[command(after_help = DETACH_EXAMPLES)]
    Detach(DetachArgs),
    /// List a daemon's attached volumes
    #[command(after_help = "Example:\n  ogee host ls --json")]
    Ls(LsArgs),
    /// Show each volume's statistics since it was attached: IOs, errors, bytes, latency
    #[command(after_help = "Example:\n  ogee host stats --json")]
    Stats(ControlArgs),
}

#[derive(Debug, Clone, Args)]
pub(crate) struct ControlArgs {
    /// The daemon's control socket
    #[arg(long, value_name = "PATH", default_value = "/run/ogee/host.control")]
    pub control: PathBuf,
}

impl ControlArgs {
    /// Where the daemon's sockets are.
    pub(crate) fn folder(&self) -> Result<PathBuf> {
        Ok(ogee_os::files::folder_of(&client::absolute(&self.control)?).to_owned())
    }
}

#[derive(Debug, Clone, Args)]
pub(crate) struct LsArgs {
    #[command(flatten)]
    control: ControlArgs,
    /// List only the exports of its NVMe gateway; --json shows them only with this
    #[arg(long)]
    nvme: bool,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct ServeArgs {
    /// The control socket, a UNIX socket; at most 107 bytes
    #[arg(long, value_name = "PATH")]
    control: PathBuf,
    /// Let a group use the control socket too, a local name or a number
    #[arg(long, value_name = "GROUP", value_parser = socket_group)]
    control_group: Option<u32>,
    /// Record attached volumes in this file and reattach them at the next start; off by default
    #[arg(long, value_name = "FILE")]
    state: Option<PathBuf>,
    /// Default permissions of volume sockets, octal; otherwise set by the umask
    #[arg(long, value_name = "MODE", value_parser = socket_mode)]
    socket_mode: Option<u32>,
    /// Default group of volume sockets; use the one that QEMU runs in
    #[arg(long, value_name = "GROUP", value_parser = socket_group)]
    socket_group: Option<u32>,
    /// Fail an IO after this long (30s, 5m); by default guests wait forever
    #[arg(long, value_name = "DURATION")]
    #[arg(value_parser = duration::timeout_seconds)]
    io_timeout: Option<u64>,
    /// Serve per-volume Prometheus metrics (GET /metrics) on this address; off by default
    #[arg(long, value_name = "ADDR", value_parser = Address::parse_local)]
    metrics: Option<SocketAddr>,
    /// Be an NVMe/TCP gateway on this address, usually with port 4420; by default $OGEE_NVME, or off
    #[arg(long, value_name = "ADDR", value_parser = Address::parse_local)]
    nvme: Option<SocketAddr>,
    /// The gateway's name in the cluster; by default $OGEE_NVME_NAME, or the host name
    #[arg(long, value_name = "NAME")]
    nvme_name: Option<String>,
    /// Where hosts reach the gateway, if not at the address of --nvme
    #[arg(long, value_name = "IP:PORT")]
    nvme_advertise: Option<SocketAddr>,
    /// Take over from the daemon on this control socket without disconnecting its guests; if there
    /// is none, start normally
    #[arg(long)]
    upgrade: bool,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct AttachArgs {
    /// The volume, or with --read-only also a snapshot
    #[arg(value_name = "VOLUME[@SNAPSHOT]", value_parser = VolumeRef::parse)]
    volume: VolumeRef,
    #[command(flatten)]
    control: ControlArgs,
    /// The UNIX socket to serve, at most 107 bytes; by default DISK-ID.sock beside the control
    /// socket
    #[arg(long, value_name = "PATH")]
    socket: Option<PathBuf>,
    #[command(flatten)]
    access: SocketAccessArgs,
    /// Number of queues offered, ideally one per guest CPU
    #[arg(long, default_value_t = ogee_vhost_blk::NUM_QUEUES_DEFAULT)]
    queues: u16,
    /// Refuse writes; a volume or snapshot can be attached read-only on any number of sockets
    #[arg(long)]
    read_only: bool,
    /// The disk serial shown to the guest, at most 20 characters; by default from the disk id
    #[arg(long, value_name = "TEXT", value_parser = serial)]
    serial: Option<String>,
    /// Take the volume from the client that has it attached
    #[arg(long, conflicts_with = "read_only")]
    steal: bool,
    /// For the destination of a live migration: take the volume from the source when the guest
    /// resumes here
    #[arg(long, conflicts_with_all = ["read_only", "steal"])]
    incoming: bool,
    #[command(flatten)]
    guest: GuestArgs,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct NbdAttachArgs {
    /// The volume or snapshot
    #[arg(value_name = "VOLUME[@SNAPSHOT]", value_parser = VolumeRef::parse)]
    volume: VolumeRef,
    #[command(flatten)]
    control: ControlArgs,
    /// The UNIX socket to serve, at most 107 bytes; by default DISK-ID.nbd beside the control
    /// socket
    #[arg(long, value_name = "PATH")]
    socket: Option<PathBuf>,
    #[command(flatten)]
    access: SocketAccessArgs,
    /// Refuse writes; snapshots are read-only anyway
    #[arg(long)]
    read_only: bool,
    /// Take the volume from the client that has it attached
    #[arg(long, conflicts_with = "read_only")]
    steal: bool,
    /// For the destination of a live migration: take the volume from the source at the first write
    #[arg(long, conflicts_with_all = ["read_only", "steal"])]
    incoming: bool,
    /// Let several processes use a writable volume at once; by default a second one is refused
    #[arg(long)]
    shared: bool,
    #[command(flatten)]
    guest: GuestArgs,
    /// With --guest: do not detach it after five minutes without a client
    #[arg(long, requires = "guest", conflicts_with_all = ["read_only", "incoming"])]
    until_detached: bool,
}

#[derive(Debug, Clone, Args)]
struct GuestArgs {
    /// The virtual machine that owns the volume; it is then detached when that machine stops, when
    /// this host reboots, or after five minutes without a client
    #[arg(long, value_name = "NAME")]
    guest: Option<String>,
    /// What identifies that machine for life; for libvirt: virsh domuuid NAME [default: its name]
    #[arg(long, value_name = "UUID", requires = "guest")]
    guest_id: Option<String>,
}

#[derive(Debug, Clone, Args)]
struct SocketAccessArgs {
    /// Permissions of the socket, octal; by default the daemon's --socket-mode
    #[arg(long, value_name = "MODE", value_parser = socket_mode)]
    socket_mode: Option<u32>,
    /// Group of the socket, a local name or a number; by default the daemon's --socket-group
    #[arg(long, value_name = "GROUP", value_parser = socket_group)]
    socket_group: Option<u32>,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct DetachArgs {
    /// The volume or snapshot
    #[arg(value_name = "VOLUME[@SNAPSHOT]", value_parser = VolumeRef::parse, required_unless_present = "socket")]
    volume: Option<VolumeRef>,
    #[command(flatten)]
    control: ControlArgs,
    /// Detach the volume served on this socket
    #[arg(long, value_name = "PATH", conflicts_with = "volume")]
    socket: Option<PathBuf>,
    /// Detach even if a virtual machine is connected; it loses its disk
    #[arg(long)]
    force: bool,
}

pub(crate) async fn serve(context: &Context, args: &ServeArgs) -> Result<()> {
    let action = format!("serve volumes with control socket {}", args.control.display());
    serve::run(context, args).await.context(action)
}

pub(crate) async fn run(context: &Context, command: HostCommand) -> Result<()> {
    match command {
        HostCommand::Attach(args) => client::attach(context, args).await,
        HostCommand::Plug(args) => plug::run(context, &args).await,
        HostCommand::Detach(args) => client::detach(context, args).await,
        HostCommand::Ls(args) => client::list(context, &args).await,
        HostCommand::Stats(args) => client::stats(context, &args).await,
    }
}
