//! `ogee daemon nbd`, which starts the daemon ([`mod@serve`]) and prints that it is
//! ready. `map.rs` has `ogee volume map`, `options.rs` and `nbdtab.rs` the options of a mapping.

pub(crate) mod map;
mod nbdtab;
mod options;

use crate::socket_access::{socket_group, socket_mode};
use crate::{Context, Result};
use clap::{Args, ValueEnum};
use ogee_cli_support::duration;
use ogee_cli_support::fail::ErrorContext;
use ogee_client::Cluster;
use ogee_common::name::VolumeRef;
use ogee_common::size::ByteLen;
use ogee_host::HostError;
use ogee_host::nbd::TlsOptions;
use ogee_host::nbd::map::this_host;
use ogee_host::nbd::serve::{self, NbdLauncher, NbdReadyView, NbdServeConfig, ReadyExport};
use ogee_nbd::TlsMode;
use ogee_nbd::limits::NBD_CONNECTIONS_DEFAULT;
use ogee_network::net::Address;
use std::io::Write;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::path::PathBuf;
use std::time::Duration;

pub(crate) const SERVE_EXAMPLES: &str = "\
Examples:
  ogee daemon nbd vm1 --socket /run/ogee/nbd.sock
  ogee daemon nbd vm1 golden@v1 --listen 127.0.0.1:10809
  ogee daemon nbd team/db --listen 10.0.0.5:10809 --server-tls /etc/ogee/tls

Each export is named as on the command line: nbd://127.0.0.1:10809/golden@v1. A single export is
also the default export. Snapshots are always read-only. The metadata context
qemu:dirty-bitmap:SNAPSHOT shows what changed since an earlier snapshot of the volume, as of the
daemon's start.
Without --socket and --listen, the daemon uses systemd socket activation (LISTEN_FDS).
Without --server-tls, anyone who can connect can read and write, so use a UNIX socket, loopback
or a private network.

The daemon prints `ready` and its addresses. On SIGTERM or SIGINT, it completes the requests in
flight and exits.";

#[derive(Debug, Clone, Args)]
pub(crate) struct ServeArgs {
    /// What to export
    #[arg(required = true, value_name = "VOLUME[@SNAPSHOT]", value_parser = VolumeRef::parse)]
    volumes: Vec<VolumeRef>,
    #[command(flatten)]
    claim: options::ClaimArgs,
    /// Record each volume's disk id in this folder, so that the name still finds the same volume
    /// after a rename; for systemd units
    #[arg(long, value_name = "DIR")]
    pin_dir: Option<PathBuf>,
    /// Refuse the volume if it has changed since the last server on the socket; for `volume map`
    #[arg(long, hide = true, requires = "socket")]
    mapped: bool,
    /// A UNIX socket to serve; at most 107 bytes
    #[arg(long, value_name = "PATH")]
    socket: Option<PathBuf>,
    /// Permissions of the UNIX socket, octal; by default set by the umask
    #[arg(long, value_name = "MODE", value_parser = socket_mode, requires = "socket")]
    socket_mode: Option<u32>,
    /// Group of the UNIX socket, a local name or a number
    #[arg(long, value_name = "GROUP", value_parser = socket_group, requires = "socket")]
    socket_group: Option<u32>,
    /// A TCP address to serve, host:port; port 0 picks a free one
    #[arg(long, value_name = "ADDR", value_parser = Address::parse_local)]
    listen: Option<SocketAddr>,
    /// Refuse writes
    #[arg(long)]
    read_only: bool,
    /// Take the volumes from the clients that have them attached
    #[arg(long, conflicts_with = "read_only")]
    steal: bool,
    /// For the destination of a live migration: take the volume from the source at the first write
    #[arg(long, conflicts_with_all = ["read_only", "steal"])]
    incoming: bool,
    /// Close the connections to a volume that has grown, for clients that then reconnect
    #[arg(long)]
    close_on_growth: bool,
    /// Fail an IO after this long (30s, 5m); by default the client waits forever
    #[arg(long, value_name = "DURATION")]
    #[arg(value_parser = duration::timeout_seconds)]
    io_timeout: Option<u64>,
    /// Threads, each with its own connections to the cluster; by default as many as CPUs, at most 4
    #[arg(long, value_name = "N")]
    threads: Option<usize>,
    /// Maximum concurrent connections; further ones are refused
    #[arg(long = "max-connections", value_name = "N", default_value_t = NBD_CONNECTIONS_DEFAULT)]
    connections: usize,
    #[command(flatten)]
    tls: NbdTlsArgs,
    /// Serve Prometheus metrics (GET /metrics) on this address; off by default
    #[arg(long = "metrics-listen", value_name = "ADDR", value_parser = Address::parse_local)]
    metrics: Option<SocketAddr>,
}

/// TLS options of an NBD server.
#[derive(Debug, Clone, Args)]
pub(crate) struct NbdTlsArgs {
    /// Serve with TLS: a folder with ca.pem, cert.pem and key.pem from `ogee access tls server`.
    /// Clients must present a certificate issued by an authority in ca.pem
    #[arg(long = "server-tls", value_name = "DIR")]
    tls: Option<PathBuf>,
    /// Which clients must use TLS [default: required]
    #[arg(long, value_name = "MODE", value_enum, requires = "tls")]
    tls_mode: Option<TlsModeArg>,
    /// Accept clients without a certificate; they can still verify the server
    #[arg(long, requires = "tls")]
    tls_anonymous: bool,
}

impl NbdTlsArgs {
    pub(crate) fn options(self) -> Option<TlsOptions> {
        let mode = match self.tls_mode {
            Some(TlsModeArg::Required) | None => TlsMode::Required,
            Some(TlsModeArg::Tcp) => TlsMode::RequiredOnTcp,
            Some(TlsModeArg::Allowed) => TlsMode::Allowed,
        };
        self.tls.map(|dir| TlsOptions { dir, mode, anonymous: self.tls_anonymous })
    }
}

/// Which clients must use TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum TlsModeArg {
    /// All clients
    Required,
    /// TCP clients; the UNIX socket relies on its permissions
    Tcp,
    /// None: TLS is optional and provides no access control
    Allowed,
}

pub(crate) async fn serve(context: &Context, args: ServeArgs) -> Result<()> {
    let io_timeout = args.io_timeout.map(Duration::from_secs);
    let names: Vec<_> = args.volumes.iter().map(ToString::to_string).collect();
    ogee_os::panics::abort_on_panic();
    let served = serve::run(&NbdServeLauncher { context, io_timeout }, &args.into()).await;
    served.context(format!("serve {} over NBD", names.join(", ")))
}

impl From<ServeArgs> for NbdServeConfig {
    fn from(args: ServeArgs) -> Self {
        Self {
            volumes: args.volumes,
            owner: args.claim.owner().or_else(|| args.mapped.then(this_host)),
            pin_dir: args.pin_dir,
            mapped: args.mapped,
            socket: args.socket,
            socket_mode: args.socket_mode,
            listen: args.listen,
            read_only: args.read_only,
            steal: args.steal,
            incoming: args.incoming,
            close_on_growth: args.close_on_growth,
            socket_group: args.socket_group,
            threads: args.threads,
            connections: args.connections,
            tls: args.tls.options(),
            metrics: args.metrics,
        }
    }
}

struct NbdServeLauncher<'a> {
    context: &'a Context,
    io_timeout: Option<Duration>,
}

impl NbdLauncher for NbdServeLauncher<'_> {
    fn connect(&self, client: Option<NonZeroU64>) -> Result<Cluster, HostError> {
        Ok(self.context.cluster_as(client, self.io_timeout)?)
    }

    fn ready(&self, ready: &NbdReadyView) -> Result<(), HostError> {
        Ok(self.context.out.result(ready, ready_text)?)
    }

    fn resized(&self, size_bytes: u64) {
        // Ignore an error, because the supervisor may be dead. Its successor learns the size from
        // its own server.
        let _ = writeln!(std::io::stdout(), "{size_bytes}");
    }
}

fn ready_text(ready: &NbdReadyView) -> String {
    let line = |export: &ReadyExport| {
        let name = &export.name;
        let size = ByteLen(export.size_bytes);
        let mode = if export.read_only { ", read-only" } else { "" };
        format!("ready: {name} ({size}{mode}) on {}", export.uris.join(" and "))
    };
    let metrics = ready.metrics.map(|addr| format!("metrics: http://{addr}/metrics"));
    ready.exports.iter().map(line).chain(metrics).collect::<Vec<_>>().join("\n")
}
