//! The commands around the daemon that serves the volumes of a host. The daemon itself is
//! [`ogee_host::daemon`].
//!
//! | file | what |
//! | --- | --- |
//! | `serve.rs`, `single.rs` | start the daemon with a control socket, or with one volume |
//! | `client.rs` | requests to the control socket, for `crate::attach` |
//! | `hook.rs`, `plug.rs` | libvirt: VM start and stop; disk hotplug |
//! | `monitor/` | `ogee daemon vm`, which works beside the daemon as root |

pub(crate) mod client;
pub(crate) mod hook;
pub(crate) mod monitor;
pub(crate) mod plug;
mod serve;
pub(crate) mod single;

use crate::socket_access::{socket_group, socket_mode};
use crate::{Context, Result};
use clap::Args;
use ogee_cli_support::duration;
use ogee_cli_support::fail::ErrorContext;
use ogee_network::busy_poll;
use ogee_network::net::Address;
use std::net::SocketAddr;
use std::path::PathBuf;

pub(crate) const EXAMPLES: &str = "\
Examples:
  ogee daemon vhost-blk vm1 --socket /run/ogee/vm1.sock --queues 4
  ogee daemon vhost-blk golden@v1 --socket /run/ogee/v1.sock --read-only

The daemon prints `ready` and the settings for QEMU and libvirt. On SIGTERM or SIGINT, it
completes the requests in flight and exits.

For many volumes in one daemon, see: ogee daemon host --help";

pub(crate) const SERVE_EXAMPLES: &str = "\
Example:
  ogee daemon host --control /run/ogee/host.control --state /var/lib/ogee-host/host.state --socket-mode 660 \\
    --socket-group libvirt-qemu --metrics-listen 127.0.0.1:9200

Anyone who can write to the control socket can attach any volume. Only the socket's owner and
the --control-group can write to it.
The daemon prints `ready` after it has tried each volume in the state file once, and retries
failed volumes every second. On SIGTERM or SIGINT, it completes the requests in flight, detaches
unused volumes and exits. The state file keeps those volumes for the next start. A volume that a
VM or a process still uses stays attached.

With --nvme-listen it also serves the cluster's NVMe exports, and hands them to other gateways before it ends. See: ogee nvme --help";

pub(crate) const HOOK_HELP: &str = "\
Set-up, once per host (`make install-units` does it): a file in /etc/libvirt/hooks/qemu.d with
  exec ogee daemon libvirt-hook --control /run/ogee/host.control \"$@\"

The hook serves each disk whose socket is in the same folder as the control socket and has the
name that `ogee volume libvirt-xml` prints. See docs/guide/libvirt.md";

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
    /// After a request or reply, poll this many microseconds for the next instead of sleeping.
    /// This lowers latency, but keeps cores busy; try 200
    #[arg(long, value_name = "N", default_value_t = 0)]
    #[arg(value_parser = clap::value_parser!(u32).range(..=i64::from(busy_poll::MICROS_MAX)))]
    busy_poll_us: u32,
    /// Serve per-volume Prometheus metrics (GET /metrics) on this address; off by default
    #[arg(long = "metrics-listen", value_name = "ADDR", value_parser = Address::parse_local)]
    metrics: Option<SocketAddr>,
    /// Be an NVMe/TCP gateway on this address, usually with port 4420; by default $OGEE_NVME, or
    /// off
    #[arg(long = "nvme-listen", value_name = "ADDR", value_parser = Address::parse_local)]
    nvme: Option<SocketAddr>,
    /// The gateway's name in the cluster; by default $OGEE_NVME_NAME, or the host name
    #[arg(long, value_name = "NAME")]
    nvme_name: Option<String>,
    /// Where hosts reach the gateway, if not at the address of --nvme-listen
    #[arg(long, value_name = "IP:PORT")]
    nvme_advertise: Option<SocketAddr>,
    /// Take over from the daemon on this control socket without disconnecting its guests; if there
    /// is none, start normally
    #[arg(long)]
    upgrade: bool,
}

pub(crate) async fn serve(context: &Context, args: &ServeArgs) -> Result<()> {
    let action = format!("serve volumes with control socket {}", args.control.display());
    busy_poll::set_micros(args.busy_poll_us);
    serve::run(context, args).await.context(action)
}
