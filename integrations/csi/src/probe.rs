//! Calls a plugin's `Probe`. The kubelet cannot do that itself on a UNIX socket.

use crate::call::OrInternal;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Endpoint;
use tonic::{Request, Status};
use tonic_prost::ProstCodec;

/// Succeeds once the plugin at this path has answered without an error.
pub async fn probe(socket: &str) -> Result<(), Status> {
    let endpoint = Endpoint::from_shared(format!("unix://{socket}")).or_internal("connect")?;
    let mut client = Grpc::new(endpoint.connect_lazy());
    client.ready().await.or_internal("connect")?;
    let path = PathAndQuery::from_static("/csi.v1.Identity/Probe");
    client.unary(Request::new(()), path, ProstCodec::<(), ()>::default()).await.map(drop)
}
