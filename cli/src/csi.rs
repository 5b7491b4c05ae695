//! `ogee daemon csi`: checks the certificate, opens the socket and starts [`ogee_csi`]. It also
//! makes the objects that the Helm chart needs.

use crate::connect::{Context, GlobalArgs, cluster_arguments};
use crate::{Result, names};
use clap::{Args, Subcommand};
use ogee_cli_support::fail::{self, ErrorContext, OrError};
use ogee_common::name::VolumePath;
use ogee_csi::{KubernetesApi, MapCommand, NodeSigner};
use ogee_network::net::{CA_FILE, CERTIFICATE_FILE, KEY_FILE};
use ogee_network::unix_socket::BoundSocket;
use ogee_os::logging;
use ogee_os::process::program;
use ogee_os::signals::StopSignals;
use ogee_proto::access::{CSI_PREFIX, Holder, Principal, Role, Scope};
use ogee_proto::mds::InviteRequest;
use serde_json::json;
use std::path::{Path, PathBuf};
use tokio::net::UnixListener;

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum CsiCommand {
    /// Print the Secret for the Helm chart, and a ConfigMap with the addresses of the MDS
    #[command(after_help = "Example:\n  ogee daemon csi secret prod --tenant k8s\n\n\
        Pipe it into: kubectl -n ogee-csi create -f -\n\
        It works until you revoke the name csi_prod.")]
    Secret {
        /// A name for this Kubernetes cluster that no other has
        #[arg(value_parser = names::plain)]
        name: String,
        /// The tenant that gets its volumes
        #[arg(long, value_parser = names::plain)]
        tenant: String,
    },
    /// Create, delete, grow, snapshot and assign volumes; needs an operator's certificate
    #[command(after_help = "Example:\n  ogee daemon csi controller --csi-endpoint /csi/csi.sock")]
    Controller {
        #[command(flatten)]
        socket: SocketArgs,
        /// The folder for new volumes; by default the certificate's tenant, or else `csi`
        #[arg(long, value_parser = VolumePath::parse)]
        folder: Option<VolumePath>,
        /// Give certificates to the nodes on which pods of this service account ask for one
        #[arg(long, value_name = "NAMESPACE:NAME")]
        enroll: Option<String>,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Map and mount volumes on this machine; needs root, and a host's certificate
    #[command(after_help = "Example:\n  ogee daemon csi node --csi-endpoint /csi/csi.sock")]
    Node {
        #[command(flatten)]
        socket: SocketArgs,
        /// Run `ogee volume map` through this program, so that mappings outlive the plugin's
        /// container
        #[arg(long, value_name = "PROGRAM")]
        map_with: Option<PathBuf>,
    },
    /// In a pod: get its node a certificate from the controller, unless it has one
    #[command(after_help = "Example:\n  ogee daemon csi enroll node1 --out /var/lib/ogee-csi/tls")]
    Enroll {
        /// The name of this node in Kubernetes
        node: String,
        /// The folder for the certificate; any other certificate there is replaced
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Check that a running plugin answers
    #[command(after_help = "Example:\n  ogee daemon csi probe --csi-endpoint /csi/csi.sock")]
    Probe(SocketArgs),
}

#[derive(Debug, Clone, Args)]
pub(crate) struct ApiArgs {
    /// The API server of Kubernetes
    #[arg(long, value_name = "HOST", env = "KUBERNETES_SERVICE_HOST")]
    api_host: Option<String>,
    /// Its port
    #[arg(long, value_name = "PORT", env = "KUBERNETES_SERVICE_PORT", default_value_t = 443)]
    api_port: u16,
    /// The folder with the pod's token and ca.crt
    #[arg(long, hide = true, default_value = "/var/run/secrets/kubernetes.io/serviceaccount")]
    api_account: PathBuf,
}

impl ApiArgs {
    fn find(self) -> Result<KubernetesApi> {
        let why = "enrollment works only in a pod; elsewhere see: ogee access invite --help";
        let host = self.api_host.ok_or_else(|| fail::usage(why))?;
        Ok(KubernetesApi { host, port: self.api_port, account: self.api_account })
    }
}

#[derive(Debug, Clone, Args)]
pub(crate) struct SocketArgs {
    /// The plugin's UNIX socket, as PATH or unix://PATH
    #[arg(long = "csi-endpoint", value_name = "PATH", env = "CSI_ENDPOINT")]
    endpoint: String,
}

impl SocketArgs {
    fn path(&self) -> &str {
        self.endpoint.strip_prefix("unix://").unwrap_or(&self.endpoint)
    }

    /// Serves until a signal. Calls are safe to interrupt, so this does not wait for them.
    async fn serve<E: std::error::Error + Send + Sync + 'static>(
        &self,
        server: impl AsyncFnOnce(UnixListener) -> Result<(), E>,
    ) -> Result<()> {
        let mut signals = StopSignals::listen()?;
        let path = self.path();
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

fn member(context: &Context) -> Result<Principal> {
    let certificate = context.discovery().network()?.certificate().ok_or_else(|| {
        fail::usage("csi needs a cluster with TLS, to lock failed nodes out; give --tls-dir")
    })?;
    let Holder::Member(who) = &certificate.holder else {
        return Err(fail::usage("this is no member's certificate; see: ogee access --help"));
    };
    Ok(who.clone())
}

fn needs(who: &Principal, command: &str) -> Result<()> {
    Err(fail::usage(format!("the certificate of {who} does not fit; get one with: ogee {command}")))
}

async fn print_secret(context: &Context, name: &str, tenant: &str) -> Result<()> {
    if name.contains('_') {
        return Err(fail::usage("the name of a Kubernetes cluster cannot have '_'; use '-'"));
    }
    let principal = format!("operator:{CSI_PREFIX}{name}@{tenant}");
    let invited = context.mds()?.invite(InviteRequest { principal, groups: vec![] }).await;
    let invitation = crate::access::invitation(&invited.context("make the secret")?.token)?;
    let own = ogee_setup::tls::join(&invitation).await?;
    let files =
        json!({CA_FILE: own.authority, CERTIFICATE_FILE: own.certificate, KEY_FILE: own.key});
    let settings = json!({"OGEE_MDS": invitation.mds.join(",")});
    let objects = json!({"apiVersion": "v1", "kind": "List", "items": [
        {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "ogee"}, "stringData": files},
        {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "ogee"}, "data": settings},
    ]});
    context.out.result(&objects, |all| format!("{all:#}"))
}

pub(crate) async fn run(context: &Context, command: CsiCommand) -> Result<()> {
    match command {
        CsiCommand::Secret { name, tenant } => print_secret(context, &name, &tenant).await,
        CsiCommand::Enroll { node, out, api } => {
            logging::start_for_daemon();
            let who = ogee_csi::enroll(&api.find()?, &node, &out).await;
            let who = who.or_failure(format!("enroll {node}"))?.to_string();
            context.out.result(&json!({"principal": who}), |_| format!("this node is {who}"))
        }
        CsiCommand::Probe(socket) => {
            let path = socket.path();
            let answer = ogee_csi::probe(path).await;
            answer.map_err(|e| fail::unavailable(format!("probe {path}: {}", e.message())))?;
            context.out.result(&json!({"answers": true}), |_| "the plugin answers".to_owned())
        }
        CsiCommand::Controller { socket, folder, enroll, api } => {
            let cluster = context.cluster()?;
            let who = member(context)?;
            if enroll.is_some() && !who.enrolls_nodes() {
                return needs(&who, "daemon csi secret NAME --tenant TENANT");
            }
            if !matches!(who.role, Role::Operator | Role::Admin) {
                return needs(&who, "access invite operator NAME");
            }
            let folder = match (folder, &who.scope) {
                (Some(folder), _) => folder.to_string(),
                (None, Scope::Tenant(tenant)) => tenant.clone(),
                (None, _) => "csi".to_owned(),
            };
            let client = ogee_sdk::Client::from_engine(cluster.clone());
            let serving =
                socket.serve(|listener| ogee_csi::serve_controller(listener, client, folder));
            let Some(account) = enroll else { return serving.await };
            let user = format!("system:serviceaccount:{account}");
            let signer = NodeSigner { api: api.find()?, mds: cluster.mds(), user };
            tokio::select! {
                ended = serving => ended,
                never = Box::pin(signer.run()) => match never {},
            }
        }
        CsiCommand::Node { socket, map_with } => {
            let client = context.client()?;
            let who = member(context)?;
            // Require a host that reaches only its assigned volumes. With wider rights, a node that
            // was declared dead could take its volumes back.
            if who.role != Role::Host || who.scope != Scope::Assigned {
                return needs(&who, "access invite host NAME");
            }
            // Leave out `--key-dir`, because the plugin passes each mapping its own key folder.
            let cluster =
                cluster_arguments(&GlobalArgs { key_dir: None, ..context.global.clone() });
            let command = MapCommand { program: map_with.unwrap_or_else(program), cluster };
            let name = who.name.clone();
            socket.serve(|listener| ogee_csi::serve_node(listener, client, name, command)).await
        }
    }
}
