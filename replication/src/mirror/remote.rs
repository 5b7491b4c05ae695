//! The secondary's calls to the source. All of them are safe to repeat.
//!
//! Invariant: a connection is used again only after the whole answer to its last call has arrived.

use super::error::{MirrorError, Result};
use super::wire::{FrameKind, Pace, ReadRequest, SILENCE_MAX, SiteMessage, Wire};
use crate::copy::Batch;
use crate::peers::{PeerStream, Peers};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use ogee_common::clock::{self, Instant};
use ogee_common::id::PeerId;
use ogee_proto::mds as m;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

type Connection = Box<Wire<PeerStream>>;

/// A peer, and some idle connections to it.
pub(super) struct RemoteSite {
    peers: Peers,
    peer: PeerId,
    idle: Mutex<Vec<(Instant, Connection)>>,
}

impl RemoteSite {
    pub(super) fn new(peers: &Peers, peer: PeerId) -> Self {
        Self { peers: peers.clone(), peer, idle: Mutex::default() }
    }

    async fn connect(&self) -> Result<Connection> {
        Ok(Box::new(Wire::new(self.peers.connect(self.peer).await?)))
    }

    fn put_idle(&self, wire: Connection) {
        self.idle.lock().push((clock::now(), wire));
    }

    fn take_idle(&self) -> Option<Connection> {
        let mut idle = self.idle.lock();
        idle.retain(|(since, _)| since.elapsed() < SILENCE_MAX);
        idle.pop().map(|(_, wire)| wire)
    }

    /// Sends a request, and returns the first frame of the answer.
    async fn begin(
        &self,
        request: &impl SiteMessage,
        answer: FrameKind,
        pace: &Pace,
    ) -> Result<(Connection, Bytes)> {
        let ask = |mut wire: Connection| async move {
            wire.send(request).await?;
            let body = wire.answer(answer, pace).await?;
            Ok((wire, body))
        };
        if let Some(wire) = self.take_idle() {
            match ask(wire).await {
                // Retry on a new connection. The source may have closed the idle one, or restarted.
                Err(MirrorError::Link(_)) => {}
                answered => return answered,
            }
        }
        ask(self.connect().await?).await
    }

    /// Returns the answer, and the bytes that the call has put on the link.
    pub(super) async fn call<A: SiteMessage>(
        &self,
        request: &impl SiteMessage,
    ) -> Result<(A, u64)> {
        let (mut wire, body) = self.begin(request, A::KIND, &Pace::default()).await?;
        let answer = wire.decode(&body)?;
        let carried = std::mem::take(&mut wire.carried);
        self.put_idle(wire);
        Ok((answer, carried))
    }

    /// Streams the batches that `copy` still needs. Adds their size on the wire to `carried`.
    pub(super) fn changes<'a>(
        &'a self,
        copy: &'a m::MirrorCopy,
        pace: &'a Pace,
        carried: &'a AtomicU64,
    ) -> BoxStream<'a, Result<Batch>> {
        let next = move |(offset, wire): (u64, Option<Connection>)| async move {
            if offset >= copy.size_bytes {
                return Ok(None);
            }
            let (mut wire, body) = match wire {
                Some(mut wire) => {
                    let body = wire.answer(FrameKind::Batch, pace).await?;
                    (wire, body)
                }
                None => {
                    let request = ReadRequest {
                        read: copy.read,
                        offset,
                        bandwidth: pace.rate(),
                        is_full: copy.is_full,
                    };
                    self.begin(&request, FrameKind::Batch, pace).await?
                }
            };
            carried.fetch_add(std::mem::take(&mut wire.carried), Ordering::Relaxed);
            let batch = Batch::decode(body).await?;
            let end = batch.range().end;
            if end == copy.size_bytes {
                self.put_idle(wire);
                return Ok(Some((batch, (end, None))));
            }
            Ok(Some((batch, (end, Some(wire)))))
        };
        stream::try_unfold((copy.offset, None), next).boxed()
    }
}
