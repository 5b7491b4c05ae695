//! `ogee csi`: checks the certificate, opens the socket and starts [`ogee_csi`].

use crate::Result;
use crate::connect::{Context, GlobalArgs, cluster_arguments};
use clap::{Args, Subcommand};
use ogee_cli_support::fail::{self, OrError};
use ogee_common::name::VolumePath;
use ogee_csi::MapCommand;
use ogee_os::logging;
use ogee_os::process::program;
use ogee_os::signals::StopSignals;
use ogee_proto::access::{Holder, Role, Scope};
use ogee_proto::unix_socket::BoundSocket;
use std::path::{Path, PathBuf};
use tokio::net::UnixListener;

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum CsiCommand {
    /// Create, delete, grow, snapshot and assign volumes; needs an operator's certificate
    #[command(after_help = "Example:\n  ogee csi controller --endpoint /csi/csi.sock")]
    Controller {
        #[command(flatten)]
        socket: SocketArgs,
        /// The folder for new volumes; by default the certificate's tenant, or else `csi`
        #[arg(long, value_parser = VolumePath::parse)]
        folder: Option<VolumePath>,
    },
    /// Map and mount volumes on this machine; needs root, and a host's certificate
    #[command(after_help = "Example:\n  ogee csi node --endpoint /csi/csi.sock")]
    Node {
        #[command(flatten)]
        socket: SocketArgs,
        /// Run `ogee nbd` through this program, so that mappings outlive the plugin's container
        #[arg(long, value_name = "PROGRAM")]
        map_with: Option<PathBuf>,
    },
}

#[derive(Debug, Clone, Args)]
pub(crate) struct SocketArgs {
    /// The UNIX socket to serve, as PATH or unix://PATH
    #[arg(long, value_name = "PATH", env = "CSI_ENDPOINT")]
    endpoint: String,
}

impl SocketArgs {
    /// Serves until a signal. Calls are safe to interrupt, so this does not wait for them.
    async fn serve<E: std::error::Error + Send + Sync + 'static>(
        &self,
        server: impl AsyncFnOnce(UnixListener) -> Result<(), E>,
    ) -> Result<()> {
        let mut signals = StopSignals::listen()?;
        let path = self.endpoint.strip_prefix("unix://").unwrap_or(&self.endpoint);
        let action = format!("serve {path}");
        let (_bound, listener) =
            BoundSocket::bind(Path::new(path), Some(0o600)).or_failure(&action)?;
        listener.set_nonblocking(true).or_failure(&action)?;
        let listener = UnixListener::from_std(listener).or_failure(&action)?;
        logging::start_for_daemon();
        tokio::select! {
            ended = Box::pin(server(listener)) => ended.or_failure(action),
            () = signals.wait() => Ok(()),
        }
    }
}

pub(crate) async fn run(context: &Context, command: CsiCommand) -> Result<()> {
    let client = context.client()?;
    let certificate = context.discovery().network()?.certificate().ok_or_else(|| {
        fail::usage("csi needs a cluster with TLS, to lock failed nodes out; give --tls-dir")
    })?;
    let Holder::Member(who) = &certificate.holder else {
        return Err(fail::usage("this is no member's certificate; see: ogee access --help"));
    };
    let needs = |invite: &str| {
        Err(fail::usage(format!(
            "the certificate of {who} does not fit; get one with: ogee access invite {invite} NAME"
        )))
    };
    match command {
        CsiCommand::Controller { socket, folder } => {
            if !matches!(who.role, Role::Operator | Role::Admin) {
                return needs("operator");
            }
            let folder = match (folder, &who.scope) {
                (Some(folder), _) => folder.to_string(),
                (None, Scope::Tenant(tenant)) => tenant.clone(),
                (None, _) => "csi".to_owned(),
            };
            socket.serve(|listener| ogee_csi::serve_controller(listener, client, folder)).await
        }
        CsiCommand::Node { socket, map_with } => {
            // With wider rights, a node that was given up for dead could take its volumes back.
            if who.role != Role::Host || who.scope != Scope::Assigned {
                return needs("host");
            }
            // The plugin gives each mapping a folder with its own key.
            let cluster =
                cluster_arguments(&GlobalArgs { key_dir: None, ..context.global.clone() });
            let command = MapCommand { program: map_with.unwrap_or_else(program), cluster };
            let name = who.name.clone();
            socket.serve(|listener| ogee_csi::serve_node(listener, client, name, command)).await
        }
    }
}
