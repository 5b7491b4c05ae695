//! The primary site's side of mirroring: answers the requests of secondary sites.
//!
//! Invariant: a peer cannot choose what this site opens. Every request is passed to the MDS with
//! the id of the authenticated peer, and only the snapshot in the MDS's reply is opened.

use super::error::{MirrorError, Result};
use super::local;
use super::wire::{DigestRequest, FrameKind, Pace, ReadRequest, Wire};
use crate::copy::{self, Base, Batch, CopyError, Digests};
use crate::peers::{PeerStream, Peers};
use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use ogee_client::{BlockDevice, Cluster, Volume};
use ogee_common::clock;
use ogee_common::id::PeerId;
use ogee_proto::mds as m;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

/// During a read, the MDS is asked this often whether the peer may continue.
const RECHECK_INTERVAL: Duration = Duration::from_secs(3);
/// The most batches of one read that are compressed concurrently.
const ENCODING_MAX: usize = 2;
/// The most concurrent requests for an offer that one peer can cause at the MDS.
const MDS_CALLS_MAX: usize = 8;
/// How many times the MDS may ask for checks instead of making an offer, before the request fails.
const OFFER_ATTEMPTS: usize = 4;

/// Serves one peer. Clones share its limits.
#[derive(Clone)]
struct PeerService {
    cluster: Cluster,
    peer: PeerId,
    pace: Pace,
    offers: Arc<Semaphore>,
    catalogs: Arc<Semaphore>,
    digests: Arc<Semaphore>,
}

pub(super) async fn serve(cluster: &Cluster, peers: &Peers) -> Infallible {
    let mut services = BTreeMap::new();
    let mut connections = JoinSet::new();
    loop {
        let stream = peers.accept().await;
        while connections.try_join_next().is_some() {}
        let peer = stream.peer();
        let service = services.entry(peer).or_insert_with(|| PeerService {
            cluster: cluster.clone(),
            peer,
            pace: Pace::default(),
            offers: Arc::new(Semaphore::new(MDS_CALLS_MAX)),
            catalogs: Arc::new(Semaphore::new(1)),
            digests: Arc::new(Semaphore::new(1)),
        });
        let answering = Box::pin(service.clone().answer_all(Wire::new(stream)));
        connections.spawn(async move {
            let Err(error) = answering.await;
            tracing::debug!(target: "controlpath", peer = peer.0, why = error.line(), "a secondary's connection ends");
        });
    }
}

impl PeerService {
    async fn answer_all(mut self, mut wire: Wire<PeerStream>) -> Result<Infallible> {
        loop {
            let (kind, body) = wire.receive_frame(&Pace::default()).await?;
            match kind {
                FrameKind::Catalog => {
                    // A decoded catalog takes much memory, so wait for a permit before decoding it.
                    let turn = wire.prepare(async { Ok(self.catalogs.acquire().await) }).await?;
                    let theirs = wire.decode(&body)?;
                    let ours = wire.prepare(self.exchange(theirs)).await?;
                    drop(turn);
                    wire.send(&ours).await?;
                }
                FrameKind::Sync => {
                    let request = wire.decode(&body)?;
                    let offer = wire.prepare(Box::pin(self.offer(request))).await?;
                    wire.send(&offer).await?;
                }
                FrameKind::Read => {
                    let request: ReadRequest = wire.decode(&body)?;
                    self.pace.set_rate(request.bandwidth);
                    Box::pin(self.send_changes(&mut wire, &request)).await?;
                }
                FrameKind::Verify => {
                    let request = wire.decode(&body)?;
                    let digests = wire.prepare(Box::pin(self.digests(request))).await?;
                    wire.send(&digests).await?;
                }
                _ => return Err(MirrorError::Protocol("a frame out of turn")),
            }
        }
    }

    async fn exchange(&self, theirs: m::MirrorCatalog) -> Result<m::MirrorCatalog> {
        let request = m::ExchangeMirrorCatalogsRequest { peer: self.peer.0, catalog: Some(theirs) };
        Ok(self.cluster.mds().exchange_mirror_catalogs(request).await?)
    }

    async fn offer(&self, sync: m::MirrorSyncRequest) -> Result<m::MirrorOffer> {
        let mut request =
            m::OfferMirrorSyncRequest { peer: self.peer.0, request: Some(sync), checked: vec![] };
        for _ in 0..OFFER_ATTEMPTS {
            let turn = self.offers.acquire().await;
            let reply = self.cluster.mds().offer_mirror_sync(request.clone()).await?;
            drop(turn);
            if let Some(offer) = reply.offer {
                return Ok(offer);
            }
            request.checked.clear();
            for check in reply.checks {
                // If the check fails, report a difference, so that the MDS takes a new snapshot. A
                // persistent error is then reported when that snapshot is read.
                let differs = local::differs(&self.cluster, &check).await.unwrap_or(true);
                request.checked.push(m::MirrorCheck { differs, ..check });
                if differs {
                    break;
                }
            }
        }
        Err(MirrorError::Unsettled)
    }

    async fn permit(&self, request: &ReadRequest) -> Result<m::MirrorSource> {
        let request = m::OpenMirrorReadRequest {
            peer: self.peer.0,
            read: request.read,
            ..Default::default()
        };
        Ok(self.cluster.mds().open_mirror_read(request).await?)
    }

    async fn open(&self, snapshot: &m::Snapshot, data_key: u64) -> Result<Volume> {
        local::reader(&self.cluster, local::by_id(snapshot.volume, &snapshot.name), data_key).await
    }

    async fn digests(&self, request: DigestRequest) -> Result<Digests> {
        let _turn = self.digests.acquire().await;
        let DigestRequest { disk, point, offset, end, read_bytes_max } = request;
        let open = m::OpenMirrorReadRequest { peer: self.peer.0, read: None, disk, point };
        let permitted = self.cluster.mds().open_mirror_read(open.clone()).await?;
        let snapshot = permitted.snapshot.ok_or(MirrorError::Unsettled)?;
        let source = self.open(&snapshot, permitted.data_key).await?;
        let digests = Digests::of(&source, offset..end, read_bytes_max).await?;
        // Confirm that the snapshot is still valid. If it was deleted or salvaged during the reads,
        // the digests would show false differences.
        self.cluster.mds().open_mirror_read(open).await?;
        Ok(digests)
    }

    async fn changes(&self, request: &ReadRequest) -> Result<EncodedBatches> {
        let m::MirrorSource { snapshot, base, data_key } = self.permit(request).await?;
        let source = self.open(&snapshot.ok_or(MirrorError::Unsettled)?, data_key).await?;
        let base = match base {
            _ if request.is_full => Base::Unknown,
            Some(base) => Base::Snapshot(self.open(&base, data_key).await?),
            None => Base::Empty,
        };
        let size_bytes = source.info().size_bytes;
        request.check_offset(size_bytes)?;
        let encode = move |batch: Batch| async move {
            let is_last = batch.range().end == size_bytes;
            Ok(EncodedBatch { bytes: batch.encode().await, is_last })
        };
        let batches = copy::changes(&source, &base, request.offset);
        Ok(batches.map_ok(encode).try_buffered(ENCODING_MAX).boxed())
    }

    async fn send_changes(&self, wire: &mut Wire<PeerStream>, request: &ReadRequest) -> Result<()> {
        let mut batches = wire.prepare(Box::pin(self.changes(request))).await?;
        let mut permitted = clock::now();
        loop {
            let next = async {
                let beyond = MirrorError::Protocol("a read beyond the end");
                let batch = batches.try_next().await?.ok_or(beyond)?;
                // Always recheck after the last read, to detect a salvage that may have corrupted
                // any of the reads.
                if batch.is_last || permitted.elapsed() >= RECHECK_INTERVAL {
                    self.permit(request).await?;
                    permitted = clock::now();
                }
                Ok(batch)
            };
            let batch = wire.prepare(next).await?;
            wire.send_frame(FrameKind::Batch, &batch.bytes, &self.pace).await?;
            if batch.is_last {
                return Ok(());
            }
        }
    }
}

struct EncodedBatch {
    bytes: Bytes,
    is_last: bool,
}

type EncodedBatches = BoxStream<'static, Result<EncodedBatch, CopyError>>;
