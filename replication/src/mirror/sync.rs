//! One sync of one group: get an offer, copy its changes into the secondaries, and commit.
//!
//! Invariants: a sync is committed only after every copy is complete. All writes below an offset
//! that was reported to the MDS are durable. The MDS fences each sync by its holder id, so the
//! worker may stop at any point.

use super::error::{MirrorError, Result};
use super::local;
use super::remote::RemoteSite;
use super::wire::Pace;
use crate::copy::{self, Progress};
use futures_util::future::{join_all, try_join_all};
use ogee_client::{AttachOptions, Cluster, OpenMode, Volume};
use ogee_common::id::PeerId;
use ogee_common::sim::{self, InjectedBug};
use ogee_common::{clock, failpoint};
use ogee_proto::mds as m;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Semaphore, watch};

/// How often progress is saved. After a crash, about this much copying is repeated.
const NOTE_INTERVAL: Duration = Duration::from_secs(2);
/// Volumes of one sync that are copied at once.
const COPIES_PER_SYNC: usize = 4;

/// What the syncs of one peer share.
pub(super) struct Puller {
    pub(super) cluster: Cluster,
    pub(super) peer: PeerId,
    pub(super) worker: u64,
    pub(super) source: RemoteSite,
    /// Limits how many volumes of this peer are copied at once.
    pub(super) copies: Semaphore,
}

pub(super) struct Sync {
    puller: Arc<Puller>,
    pace: Pace,
    /// The copies that the MDS has started, with their current offsets.
    progress: Mutex<m::NoteMirrorSyncRequest>,
    has_news: AtomicBool,
    attached: Mutex<BTreeMap<u64, Volume>>,
    wire_bytes: AtomicU64,
}

impl Sync {
    pub(super) fn new(puller: Arc<Puller>, pace: Pace) -> Self {
        Self {
            puller,
            pace,
            progress: Mutex::default(),
            has_news: AtomicBool::new(false),
            attached: Mutex::default(),
            wire_bytes: AtomicU64::new(0),
        }
    }

    /// Runs the sync until it completes or fails, or until `stop` changes. A later sync resumes an
    /// unfinished one.
    pub(super) async fn run(
        self,
        request: m::MirrorSyncRequest,
        mut stop: watch::Receiver<()>,
    ) -> Result<()> {
        let result = tokio::select! {
            result = Box::pin(self.pull(request)) => result,
            _ = stop.changed() => Ok(()),
        };
        // Save the progress and detach the volumes. Errors are harmless: the next sync then repeats
        // some copying, and ends the attaches that we leave behind.
        let _ = self.note().await;
        let attached = std::mem::take(&mut *self.attached.lock());
        let detaches: Vec<_> = attached.values().map(Volume::detach).collect();
        join_all(detaches).await;
        result
    }

    async fn pull(&self, request: m::MirrorSyncRequest) -> Result<()> {
        let Puller { cluster, peer, worker, source, .. } = &*self.puller;
        let began = clock::now();
        let (offer, carried) = source.call(&request).await?;
        self.wire_bytes.store(carried, Ordering::Relaxed);
        let begin = m::BeginMirrorSyncRequest {
            peer: peer.0,
            worker: *worker,
            request: Some(request),
            offer: Some(offer),
        };
        let mut data_bytes = 0;
        loop {
            let sync = cluster.mds().begin_mirror_sync(begin.clone()).await?;
            if sync.copies.is_empty() {
                return Ok(());
            }
            data_bytes += self.copy_all(&sync).await?;
            failpoint::hit_async("mirror-before-commit").await;
            let stats = m::MirrorSyncStats {
                data_bytes,
                wire_bytes: self.wire_bytes.load(Ordering::Relaxed),
                millis: clock::micros(began.elapsed()) / 1000,
            };
            let commit = m::CommitMirrorSyncRequest { holder: sync.holder, stats: Some(stats) };
            cluster.mds().commit_mirror_sync(commit).await?;
            self.has_news.store(false, Ordering::Relaxed);
            if !sync.is_template {
                return Ok(());
            }
        }
    }

    /// Returns the bytes of data that it has written.
    async fn copy_all(&self, sync: &m::MirrorSync) -> Result<u64> {
        *self.progress.lock() =
            m::NoteMirrorSyncRequest { holder: sync.holder, copies: sync.copies.clone() };
        let turns = &Semaphore::new(COPIES_PER_SYNC);
        let copies = (0..sync.copies.len()).map(|index| async move {
            let _in_sync = turns.acquire().await;
            let _in_peer = self.puller.copies.acquire().await;
            Box::pin(self.copy(sync, index)).await
        });
        tokio::select! {
            copied = try_join_all(copies) => Ok(copied?.into_iter().sum()),
            Err(fenced) = self.keep_noting() => Err(fenced),
        }
    }

    async fn copy(&self, sync: &m::MirrorSync, index: usize) -> Result<u64> {
        let Puller { cluster, source, .. } = &*self.puller;
        let copy = &sync.copies[index];
        let name = local::by_id(copy.volume, "");
        let holder = NonZeroU64::new(sync.holder);
        let for_mirror = !sim::injected(InjectedBug::LateMirrorWorker);
        let options = AttachOptions { holder, for_mirror, ..Default::default() };
        let mode = OpenMode::ReadWrite { steal: false };
        let target = Volume::open_stored_as(cluster, &name, mode, copy.data_key, &options).await?;
        self.attached.lock().insert(copy.volume, target.clone());

        let on_progress = |progress: Progress| {
            self.progress.lock().copies[index].offset = progress.offset;
            self.has_news.store(true, Ordering::Relaxed);
        };
        let batches = source.changes(copy, &self.pace, &self.wire_bytes);
        let range = copy.offset..copy.size_bytes;
        let data_bytes = match copy::apply(&target, range, batches, &on_progress).await {
            Err(MirrorError::Link(_) | MirrorError::Connect(_))
                if sim::injected(InjectedBug::CommitHalfSync) =>
            {
                0
            }
            applied => applied?.data_bytes,
        };
        target.detach().await?;
        self.attached.lock().remove(&copy.volume);
        Ok(data_bytes)
    }

    async fn keep_noting(&self) -> Result<Infallible> {
        loop {
            tokio::time::sleep(NOTE_INTERVAL).await;
            self.note().await?;
        }
    }

    /// Saves the offsets at which to resume in the MDS. Transient errors are ignored, so that the
    /// copies continue while the MDS is unreachable.
    async fn note(&self) -> Result<()> {
        if !self.has_news.swap(false, Ordering::Relaxed) {
            return Ok(());
        }
        let progress = self.progress.lock().clone();
        match self.puller.cluster.mds().note_mirror_sync(progress).await {
            Err(error) if !error.kind.passes() => Err(error.into()),
            _ => Ok(()),
        }
    }
}
