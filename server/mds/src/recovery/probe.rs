//! Checks that the daemons which an operator declares lost are really not running.
//!
//! Missing heartbeats prove nothing, because a daemon may report to another MDS or reject our
//! certificate. The probe therefore uses neither TLS nor any protocol: it connects and shuts down
//! its side of the connection. A daemon that is serving then closes the other side. A hung daemon
//! does not, and neither does a new chunkserver that waits for the MDS at the address of a lost
//! one.

use futures_util::future::join_all;
use ogee_network::net::{Network, Plane};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// Long enough for TCP to repeat a lost SYN.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The first of these `host:port` addresses at which a daemon serves. Takes up to 2 s.
pub async fn first_alive(addrs: Vec<String>) -> Option<String> {
    join_all(addrs.into_iter().map(if_alive)).await.into_iter().flatten().next()
}

async fn if_alive(addr: String) -> Option<String> {
    let probe = async {
        let mut stream = Network::default().connect_host(&addr, Plane::Relay).await?;
        stream.shutdown().await?;
        stream.read(&mut [0]).await
    };
    let is_alive = matches!(tokio::time::timeout(TIMEOUT, probe).await, Ok(Ok(_)));
    is_alive.then_some(addr)
}
