//! `ogee daemon host`: starts the host's daemon ([`serve`]) and prints that it is ready.

use super::ServeArgs;
use crate::daemon::allow_many_files;
use crate::output::counted;
use crate::{Context, Result};
use ogee_cli_support::fail;
use ogee_client::Cluster;
use ogee_client::discovery::{host_name, metrics_address};
use ogee_common::name::check_name;
use ogee_host::HostError;
use ogee_host::daemon::protocol::Listed;
use ogee_host::daemon::serve::{self, ServeConfig};
use ogee_host::daemon::{Launcher, NvmeOptions};
use ogee_network::net::Address;
use ogee_vhost_blk::DISK_THREAD_NAME;
use serde::Serialize;
use std::cell::Cell;
use std::net::{SocketAddr, TcpListener};
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The port that `ogee setup --client --metrics` opens.
const METRICS_PORT: u16 = 9200;

#[derive(Debug, Serialize)]
struct ServeReadyView<'a> {
    ready: bool,
    control: &'a Path,
    #[serde(skip_serializing_if = "Option::is_none")]
    state: Option<&'a PathBuf>,
    /// The volumes from the state file, with their status.
    volumes: Vec<Listed>,
    /// Where `/metrics` is.
    #[serde(skip_serializing_if = "Option::is_none")]
    metrics: Option<SocketAddr>,
    /// Where the NVMe gateway listens.
    #[serde(skip_serializing_if = "Option::is_none")]
    nvme: Option<SocketAddr>,
}

impl ServeReadyView<'_> {
    fn text(&self) -> String {
        let volumes = counted(self.volumes.len(), "volume");
        let mut lines = vec![format!("ready: {volumes} on {}", self.control.display())];
        for Listed { volume, socket, state, reason, .. } in &self.volumes {
            let reason = reason.as_ref().map_or(String::new(), |reason| format!(": {reason}"));
            lines.push(format!("  {volume} on {} ({}{reason})", socket.display(), state.word()));
        }
        lines.extend(self.metrics.map(|addr| format!("metrics: http://{addr}/metrics")));
        lines.extend(self.nvme.map(|addr| format!("NVMe gateway: {addr}")));
        lines.join("\n")
    }
}

/// The metrics address that `ogee setup --metrics` has chosen. If its port is taken, this only
/// warns, because the guests must be served anyway. In an upgrade the port is not tested, because
/// the old daemon still has it.
fn usual_metrics(context: &Context, is_upgrade: bool) -> Option<SocketAddr> {
    let wanted = metrics_address(METRICS_PORT)?;
    let free = wanted.local().ok().filter(|addr| is_upgrade || TcpListener::bind(addr).is_ok());
    if free.is_none() {
        context
            .out
            .warn(&format!("cannot serve metrics at {wanted}; name another place with --metrics"));
    }
    free
}

fn nvme_options(args: &ServeArgs) -> Result<Option<NvmeOptions>> {
    let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    let listen = match (args.nvme, variable("OGEE_NVME")) {
        (Some(addr), _) => addr,
        (None, Some(text)) => Address::parse_local(&text)
            .map_err(|error| fail::usage(format!("OGEE_NVME: {error}")))?,
        _ if args.nvme_name.is_none() && args.nvme_advertise.is_none() => return Ok(None),
        _ => return Err(fail::usage("a gateway needs an address; add: --nvme-listen IP:4420")),
    };
    let advertise = args.nvme_advertise;
    let addr = advertise.unwrap_or(listen);
    if addr.ip().is_unspecified() || advertise.is_some_and(|addr| addr.port() == 0) {
        return Err(fail::usage(format!(
            "hosts cannot connect to {addr}; give --nvme-listen or --nvme-advertise an address of this \
             machine, such as 10.0.0.1:4420"
        )));
    }
    let name = args.nvme_name.clone().or_else(|| variable("OGEE_NVME_NAME"));
    let name = name.unwrap_or_else(host_name);
    check_name(&name).map_err(|error| {
        fail::usage(format!("gateway name {name:?}: {error}; choose another with --nvme-name"))
    })?;
    Ok(Some(NvmeOptions { name, listen, advertise }))
}

pub(crate) async fn run(context: &Context, args: &ServeArgs) -> Result<()> {
    ogee_os::process::detach_if_asked();
    // A volume in use needs several file descriptors per queue.
    allow_many_files();
    let ServeArgs { control, control_group, state, socket_mode, socket_group, metrics, .. } =
        args.clone();
    let config = ServeConfig {
        control,
        control_group,
        state,
        socket_mode,
        socket_group,
        metrics: metrics.or_else(|| usual_metrics(context, args.upgrade)),
        nvme: nvme_options(args)?,
        upgrade: args.upgrade,
    };
    // Abort on a panic, except in the server thread of a single disk, so that a panic caused by one
    // guest's QEMU does not pause all other guests. The IO threads are shared by all guests, so a
    // panic there does abort.
    ogee_os::panics::abort_on_panic_unless(|thread| thread.name() == Some(DISK_THREAD_NAME));
    Ok(serve::run(&ServeLauncher { context, args, nvme: Cell::new(None) }, &config).await?)
}

struct ServeLauncher<'a> {
    context: &'a Context,
    args: &'a ServeArgs,
    nvme: Cell<Option<SocketAddr>>,
}

impl Launcher for ServeLauncher<'_> {
    fn connect(&self, client: Option<NonZeroU64>) -> Result<Cluster, HostError> {
        Ok(self.context.cluster_as(client, self.args.io_timeout.map(Duration::from_secs))?)
    }

    fn serves_nvme(&self, addr: SocketAddr) {
        self.nvme.set(Some(addr));
    }

    fn ready(&self, volumes: Vec<Listed>, metrics: Option<SocketAddr>) -> Result<(), HostError> {
        let ServeArgs { control, state, .. } = self.args;
        let nvme = self.nvme.get();
        let ready =
            ServeReadyView { ready: true, control, state: state.as_ref(), volumes, metrics, nvme };
        Ok(self.context.out.result(&ready, ServeReadyView::text)?)
    }
}
