//! `ogee host serve`: starts the host's daemon ([`serve`]) and prints that it is ready.

use super::ServeArgs;
use crate::daemon::allow_many_files;
use crate::output::counted;
use crate::{Context, Result};
use ogee_client::Cluster;
use ogee_client::discovery::metrics_address;
use ogee_host::HostError;
use ogee_host::daemon::Launcher;
use ogee_host::daemon::protocol::Listed;
use ogee_host::daemon::serve::{self, ServeConfig};
use ogee_vhost_blk::DISK_THREAD_NAME;
use serde::Serialize;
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
        lines.join("\n")
    }
}

/// The address that `ogee setup --metrics` has chosen. Guests matter more, so a port that is taken
/// gets only a warning. In an upgrade, the old daemon has it.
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

pub(super) async fn run(context: &Context, args: &ServeArgs) -> Result<()> {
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
        upgrade: args.upgrade,
    };
    // One guest's QEMU must not pause all others. The IO threads are shared, so they do abort.
    ogee_os::panics::abort_on_panic_unless(|thread| thread.name() == Some(DISK_THREAD_NAME));
    Ok(serve::run(&ServeLauncher { context, args }, &config).await?)
}

struct ServeLauncher<'a> {
    context: &'a Context,
    args: &'a ServeArgs,
}

impl Launcher for ServeLauncher<'_> {
    fn connect(&self, client: Option<NonZeroU64>) -> Result<Cluster, HostError> {
        Ok(self.context.cluster_as(client, self.args.io_timeout.map(Duration::from_secs))?)
    }

    fn ready(&self, volumes: Vec<Listed>, metrics: Option<SocketAddr>) -> Result<(), HostError> {
        let ServeArgs { control, state, .. } = self.args;
        let ready =
            ServeReadyView { ready: true, control, state: state.as_ref(), volumes, metrics };
        Ok(self.context.out.result(&ready, ServeReadyView::text)?)
    }
}
