//! Freezes a server, so that another process can continue its connections (ADR 0015).
//!
//! Invariant: a frozen server touches no socket. Its requests keep running on the device. So it can
//! either thaw, or die and leave them to a successor, which runs them again. That is what a client
//! does after it reconnects. Only plaintext connections on UNIX sockets can be frozen.

use crate::handshake::Agreement;
use crate::listen::Listener;
use futures_util::future::try_join_all;
use std::io;
use std::os::fd::OwnedFd;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::{CancellationToken, DropGuard};

/// A connection between two messages, or in the middle of them.
#[derive(Debug)]
pub struct FrozenClient {
    /// The connection.
    pub socket: OwnedFd,
    /// The result of its handshake.
    pub agreed: Agreement,
    /// Of its device. If the successor has another one, the client gets errors.
    pub generation: u64,
    /// Its unanswered requests in their order, and then what was received but not parsed.
    pub input: Vec<u8>,
    /// The unsent bytes of its replies.
    pub output: Vec<u8>,
}

/// What a frozen server has, for [`crate::NbdListening::inherit`].
#[derive(Debug)]
pub struct FrozenServer {
    /// In the order of [`crate::NbdConfig::listen`].
    pub listeners: Vec<OwnedFd>,
    /// The connections.
    pub clients: Vec<FrozenClient>,
}

/// Asks a server or a connection to stand still until `thaw`. One that ends drops the request.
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
    /// Freezes the server, until the guard or this future is dropped. `None` if it has ended. Waits
    /// for connections that shake hands or close, so the caller needs a timeout.
    pub async fn freeze(&self) -> io::Result<Option<(FrozenServer, DropGuard)>> {
        let thaw = CancellationToken::new();
        let guard = thaw.clone().drop_guard();
        Ok(ask(&self.0, &thaw).await?.map(|frozen| (frozen, guard)))
    }
}

impl FreezeRequest<FrozenServer> {
    /// Freezes the connections, replies, and returns at the thaw.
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
