//! gRPC channels whose connections are made by [`Network`].

use super::{GrpcStream, Network, Plane};
use hyper_util::rt::TokioIo;
use std::io;
use std::time::Duration;
use tonic::transport::{Channel, Endpoint, Uri};

/// HTTP/2's flow control window for a connection; each call gets half. It is small because pings
/// and small calls may have to wait behind this much data.
pub const GRPC_WINDOW_BYTES: u32 = 128 << 10;

/// A channel to `host:port` that connects on first use, within `connect_timeout` plus
/// [`Network::slack`], and reconnects automatically. `None` if the address is not a valid URI.
pub fn channel(network: &Network, host: &str, connect_timeout: Duration) -> Option<Channel> {
    // The URI says `http` even under TLS, because our connector, not tonic, sets up the encryption.
    let endpoint = Endpoint::from_shared(format!("http://{host}")).ok()?;
    let network = network.clone();
    let host = host.to_owned();
    let connector = tower::service_fn(move |_: Uri| {
        let network = network.clone();
        let host = host.clone();
        async move {
            let limit = connect_timeout + network.slack(&host);
            let stream = tokio::time::timeout(limit, network.connect_host(&host, Plane::Control));
            let stream = stream.await??;
            Ok::<_, io::Error>(TokioIo::new(GrpcStream::new(stream, &network, host)))
        }
    });
    let endpoint = endpoint
        .initial_stream_window_size(GRPC_WINDOW_BYTES / 2)
        .initial_connection_window_size(GRPC_WINDOW_BYTES)
        .http2_keep_alive_interval(GrpcStream::PING_INTERVAL)
        .keep_alive_timeout(GrpcStream::PING_TIMEOUT)
        .keep_alive_while_idle(true);
    Some(endpoint.connect_with_connector_lazy(connector))
}
