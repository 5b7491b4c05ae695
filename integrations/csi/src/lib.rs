//! `ogee daemon csi`: the plugin for the Container Storage Interface. `docs/adr/0031-csi.md` has
//! the design.
//!
//! | file | what |
//! | --- | --- |
//! | `request.rs` | checks of arguments, without IO |
//! | `call.rs` | one call at a time for each volume; errors |
//! | `controller.rs` | volumes, snapshots, and which nodes may use them |
//! | `groups.rs` | group snapshots |
//! | `node.rs` | staging and publishing |
//! | `mappings.rs` | the node's devices, through `ogee volume map` |
//! | `enrollment.rs`, `kubernetes.rs` | how a node gets its certificate |
//! | `mounts.rs` | the mount table |
//! | `file_system.rs` | making and growing ext4 and XFS |
//! | `fsck.rs` | checking them |
//! | `readers.rs` | whether a read-only device has missed a writer |
//!
//! Invariant: the plugin stores no progress. Each call asks the cluster and the kernel what is left
//! to do, so it can be killed and repeated at any point.

mod call;
mod controller;
mod enrollment;
mod file_system;
mod fsck;
mod groups;
mod handles;
mod keys;
mod kubernetes;
mod mappings;
mod mounts;
mod node;
mod probe;
mod readers;
mod request;

#[allow(unreachable_pub, dead_code, clippy::all, reason = "generated")]
mod wire {
    tonic::include_proto!("csi.v1");
}

pub use enrollment::{EnrollmentError, NodeSigner, enroll};
pub use kubernetes::KubernetesApi;
pub use mappings::{MapCommand, owns_mapping};
pub use probe::probe;

use call::Reply;
use ogee_sdk::Client;
use std::sync::Arc;
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::{Error, Server};
use tonic::{Request, Response};
use wire::controller_server::ControllerServer;
use wire::group_controller_server::GroupControllerServer;
use wire::identity_server::{Identity, IdentityServer};
use wire::node_server::NodeServer;
use wire::{Code, Empty, Feature, Features};

/// Storage classes and persistent volumes name the driver, so this can never change.
const DRIVER_NAME: &str = "csi.ogee";

/// Serves the controller's calls. New volumes go into `folder`.
pub async fn serve_controller(
    listener: UnixListener,
    client: Client,
    folder: String,
) -> Result<(), Error> {
    let controller = Arc::new(controller::ControllerService::new(client, folder));
    Server::builder()
        .add_service(IdentityServer::new(Plugin { node: None }))
        .add_service(GroupControllerServer::from_arc(Arc::clone(&controller)))
        .add_service(ControllerServer::from_arc(controller))
        .serve_with_incoming(UnixListenerStream::new(listener))
        .await
}

/// Serves a node's calls. `client` and `command` must both have the certificate of the host `name`,
/// which reaches only the volumes that are assigned to it.
pub async fn serve_node(
    listener: UnixListener,
    client: Client,
    name: String,
    command: MapCommand,
) -> Result<(), Error> {
    let node = Arc::new(node::NodeService::new(client, name, command));
    let serving = Server::builder()
        .add_service(IdentityServer::new(Plugin { node: Some(Arc::clone(&node)) }))
        .add_service(NodeServer::from_arc(Arc::clone(&node)))
        .serve_with_incoming(UnixListenerStream::new(listener));
    tokio::select! {
        ended = serving => ended,
        never = node.mappings.watch() => match never {},
    }
}

fn features(codes: impl IntoIterator<Item = impl Into<i32>>) -> Features {
    let feature = |code| Feature { calls: Some(Code { code }), expansion: None };
    Features { features: codes.into_iter().map(Into::into).map(feature).collect() }
}

struct Plugin {
    node: Option<Arc<node::NodeService>>,
}

#[tonic::async_trait]
impl Identity for Plugin {
    async fn get_plugin_info(self: Arc<Self>, _: Request<Empty>) -> Reply<wire::PluginInfo> {
        let version = env!("CARGO_PKG_VERSION").into();
        Ok(Response::new(wire::PluginInfo { name: DRIVER_NAME.into(), version }))
    }

    async fn get_plugin_capabilities(self: Arc<Self>, _: Request<Empty>) -> Reply<Features> {
        let mut all =
            features([wire::PluginFeature::Controller, wire::PluginFeature::GroupController]);
        let expansion = Some(Code { code: wire::Expansion::Online.into() });
        all.features.push(Feature { calls: None, expansion });
        Ok(Response::new(all))
    }

    /// Does not check the cluster, because a failed probe restarts the plugin, which would not help
    /// with a cluster that is down.
    async fn probe(self: Arc<Self>, _: Request<Empty>) -> Reply<Empty> {
        if let Some(node) = &self.node {
            node.check_health()?;
        }
        Ok(Response::new(Empty {}))
    }
}
