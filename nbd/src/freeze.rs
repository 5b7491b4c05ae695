//! Freezes a server, so that another process can continue its connections (ADR 0015).
//!
//! Invariant: a frozen server touches no socket, but its requests keep running on the device. The
//! server can therefore either thaw, or exit and leave the requests to its successor, which runs
//! them again, just as a client would after reconnecting. Only plaintext connections on UNIX
//! sockets can be frozen.

use crate::handshake::Agreement;
use crate::listen::Listener;
use futures_util::future::try_join_all;
use std::io;
use std::os::fd::OwnedFd;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::{CancellationToken, DropGuard};

/// The state of a frozen connection, which may be in the middle of a request or a reply.
#[derive(Debug)]
pub struct FrozenClient {
    /// The connection.
    pub socket: OwnedFd,
    /// The result of its handshake.
    pub agreed: Agreement,
    /// The generation of the connection's device. If the successor's device has a different one,
    /// the client gets errors.
    pub generation: u64,
    /// The unanswered requests in order, followed by the bytes that were received but not yet
    /// parsed.
    pub input: Vec<u8>,
    /// The unsent bytes of its replies.
    pub output: Vec<u8>,
}

/// The sockets and state of a frozen server, for [`crate::NbdListening::inherit`].
#[derive(Debug)]
pub struct FrozenServer {
    /// In the order of [`crate::NbdConfig::listen`].
    pub listeners: Vec<OwnedFd>,
    /// The connections.
    pub clients: Vec<FrozenClient>,
}

/// Asks a server or a connection to pause until `thaw` is cancelled. A recipient that is ending
/// drops the request instead.
#[derive(Debug)]
pub(crate) struct FreezeRequest<T> {
    pub(crate) reply: oneshot::Sender<io::Result<T>>,
    pub(crate) thaw: CancellationToken,
}

pub(crate) type FreezeSender<T> = mpsc::Sender<FreezeRequest<T>>;
pub(crate) type FreezeReceiver<T> = mpsc::Receiver<FreezeRequest<T>>;

async fn ask<T>(whom: &FreezeSender<T>, thaw: &CancellationToken) -> io::Result<Option<T>> {
    let (reply, replied) = oneshot::channel();
    drop(whom.send(FreezeRequest { reply, thaw: thaw.clone() }).await);
    replied.await.ok().transpose()
}

/// Freezes one server.
#[derive(Debug, Clone)]
pub struct Freezer(pub(crate) FreezeSender<FrozenServer>);

impl Freezer {
    /// Freezes the server until the returned guard or this future is dropped. Returns `None` if the
    /// server has ended. Waits for connections that are in their handshake or closing, so the
    /// caller needs a timeout.
    pub async fn freeze(&self) -> io::Result<Option<(FrozenServer, DropGuard)>> {
        let thaw = CancellationToken::new();
        let guard = thaw.clone().drop_guard();
        Ok(ask(&self.0, &thaw).await?.map(|frozen| (frozen, guard)))
    }
}

impl FreezeRequest<FrozenServer> {
    /// Freezes the connections, replies with their state, and returns when the server is thawed.
    pub(crate) async fn obey(self, listeners: &[Listener], clients: &[FreezeSender<FrozenClient>]) {
        let collect = async {
            let listeners = listeners.iter().map(Listener::duplicate).collect::<io::Result<_>>()?;
            let clients =
                try_join_all(clients.iter().map(|client| ask(client, &self.thaw))).await?;
            Ok(FrozenServer { listeners, clients: clients.into_iter().flatten().collect() })
        };
        if let Some(frozen) = self.thaw.run_until_cancelled(collect).await {
            drop(self.reply.send(frozen));
        }
        self.thaw.cancelled().await;
    }
}
