//! A TCP proxy that can be paused, to cut a client off from one server only.
//!
//! Invariant: no connection breaks, and held data is delivered in order when the proxy resumes.

use anyhow::Result;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// A proxy, typically in front of the MDS. While paused, it keeps connections but forwards nothing.
#[derive(Debug)]
pub struct Proxy {
    /// The address for clients.
    pub addr: String,
    paused: watch::Sender<bool>,
    task: JoinHandle<()>,
}

async fn forward(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    mut paused: watch::Receiver<bool>,
) {
    let mut buffer = vec![0; 16 << 10];
    while let Ok(n) = from.read(&mut buffer).await {
        if n == 0
            || paused.wait_for(|paused| !*paused).await.is_err()
            || to.write_all(&buffer[..n]).await.is_err()
        {
            return;
        }
    }
}

impl Proxy {
    /// Starts a proxy in front of `target`.
    pub async fn start(target: String) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let addr = listener.local_addr()?.to_string();
        let paused = watch::Sender::new(false);
        let state = paused.clone();
        let task = tokio::spawn(async move {
            while let Ok((near, _)) = listener.accept().await {
                let Ok(far) = TcpStream::connect(&target).await else { continue };
                let (from_near, to_near) = near.into_split();
                let (from_far, to_far) = far.into_split();
                tokio::spawn(forward(from_near, to_far, state.subscribe()));
                tokio::spawn(forward(from_far, to_near, state.subscribe()));
            }
        });
        Ok(Self { addr, paused, task })
    }

    /// Pauses or resumes forwarding.
    pub fn set_paused(&self, paused: bool) {
        self.paused.send_replace(paused);
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}
