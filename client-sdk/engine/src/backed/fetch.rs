//! Fetches blocks of the backup below an open volume and offers them for copy-up.
//!
//! Created by `attach.rs`, used by `device.rs` and `prefetch.rs`. Invariants:
//! - The source has verified all content. Volumes share content and fetches via
//!   `cluster/block_cache.rs`.
//! - The front ends' IO in flight bounds the blocks in flight.
//! - Offers are dropped when their queue is full; the hydrator copies up those blocks later.
//! - An unresponsive repository blocks IO until the caller's timeout, like a copyset without
//!   quorum. A damaged block fails its read immediately.
//!
//! # When the layer is complete
//!
//! Once the layer has every page that it needs, the MDS drops its backup record, and the backup may
//! be deleted. An attached client learns this from `volume/watch.rs`, or asks the MDS when the
//! backup fails or hangs. **A backup that is no longer needed never causes an error or an endless
//! wait.** The caller then discards the copyset's earlier reply and asks again, because the copyset
//! now has all of the backup's data.
//!
//! A missing record proves completion only if the layer being read still exists: a deleted volume
//! loses the record at once and its content later. So we ask for the record first and then for that
//! layer. If it exists, so does the backup's layer below it, and no deletion removed the record.

use crate::attachment::Attachment;
use crate::backed::hidden_parent::HiddenParent;
use crate::backed::hints::PrefetchHints;
use crate::backup_source::{BackupError, BackupErrorKind, BackupParent, BackupSource, BlockDigest};
use crate::block_device::IoErrorKind;
use crate::cluster::block_cache::{BlockCache, BlockKey};
use crate::cluster::config::Workload;
use crate::cluster::state::ClusterState;
use crate::control::AbortOnDrop;
use crate::failure::{IoFailure, Result};
use bytes::Bytes;
use ogee_common::backoff::Backoff;
use ogee_common::clock::{self, Instant};
use ogee_common::limits::{LAZY_RETRY_MAX, LAZY_RETRY_MIN, PAGE_BYTES};
use ogee_proto::mds::{GetLayoutRequest, ListBackupParentsRequest};
use parking_lot::Mutex;
use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

/// Maximum number of blocks that an open volume queues for copy-up. Further blocks are left to the
/// hydrator, which copies the whole backup in the background.
const LAZY_OFFERS_MAX: usize = 256;
/// Number of offered blocks that a volume remembers. At this limit the set is cleared, so some
/// blocks may be copied up twice.
const LAZY_OFFERS_REMEMBERED: usize = 65_536;
/// While backup reads fail or hang, how often to ask the MDS whether the backup is still needed.
const LAZY_ASK_EVERY: Duration = Duration::from_secs(2);
/// Timeout for that MDS query. The client then tries the backup again.
const LAZY_ASK_TIMEOUT: Duration = Duration::from_secs(3);

/// The content of a block; `None`: zeros.
pub(crate) type Block = Option<Bytes>;

/// The result of asking the backup for something, or the news that the restore is complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BackupAnswer<T> {
    Held(T),
    /// The layer is complete; see the module's documentation.
    Complete,
}

/// The layer's state according to the MDS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RestoreStatus {
    /// The layer still needs the backup.
    OnBackup,
    Complete,
    /// No answer.
    Unknown,
}

/// Log once per this many consecutive failures.
const LOG_EVERY: u32 = 16;

/// The backup below an open volume.
#[derive(Debug)]
pub(crate) struct LazyBackup {
    pub(crate) parent: BackupParent,
    /// Set if the lazy layer is a clone.
    pub(super) hidden: Option<HiddenParent>,
    source: Arc<dyn BackupSource>,
    /// Runs the source's work, to keep it off the threads that serve virtqueues.
    control: Handle,
    cache: Arc<BlockCache>,
    repository: Arc<str>,
    pub(crate) ahead: PrefetchHints,
    offers: mpsc::Sender<u64>,
    /// The blocks that this attach has copied up or queued for copy-up, so that it does not repeat
    /// them.
    offered: Mutex<HashSet<u64>>,
    /// Set when the MDS reports that the layer is complete; never cleared.
    complete: AtomicBool,
    /// When the oldest unanswered request to the repository began. Cleared whenever data arrives.
    silent_since: Mutex<Option<Instant>>,
    /// Time and result of the last MDS query. Locked during a query.
    asked: tokio::sync::Mutex<Option<(Instant, RestoreStatus)>>,
}

impl LazyBackup {
    /// Also returns the queue of blocks offered for copy-up.
    pub(super) fn new(
        parent: BackupParent,
        hidden: Option<HiddenParent>,
        source: Arc<dyn BackupSource>,
        cluster: &ClusterState,
    ) -> (Arc<Self>, mpsc::Receiver<u64>) {
        let (offers, taken) = mpsc::channel(LAZY_OFFERS_MAX);
        cluster.blocks.join();
        let backup = Self {
            repository: parent.repository.as_str().into(),
            parent,
            hidden,
            source,
            control: cluster.control().clone(),
            cache: cluster.blocks.clone(),
            ahead: PrefetchHints::default(),
            offers,
            offered: Mutex::default(),
            complete: AtomicBool::new(false),
            silent_since: Mutex::default(),
            asked: tokio::sync::Mutex::default(),
        };
        (Arc::new(backup), taken)
    }

    /// Whether the page that contains byte `offset` of the volume may exist only in the backup.
    pub(crate) fn reaches(&self, offset: u64) -> bool {
        offset < self.parent.size_bytes.next_multiple_of(PAGE_BYTES.into()) && !self.is_complete()
    }

    /// Records that the lazy layer's parent no longer depends on a backup. Its content is now
    /// final, so backup blocks can be compared with it (`hidden_parent.rs`).
    pub(crate) fn complete_parent(&self) {
        if self.hidden.as_ref().is_some_and(HiddenParent::complete) {
            self.offered.lock().clear();
        }
    }

    pub(crate) fn is_silent_for(&self, time: Duration) -> bool {
        !self.is_complete() && self.silent_since.lock().is_some_and(|at| at.elapsed() >= time)
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.complete.load(Ordering::Acquire)
    }

    /// Records that the layer is complete, so that the backup is no longer read.
    pub(crate) fn complete(&self) {
        if !self.complete.swap(true, Ordering::AcqRel) {
            tracing::info!(target: "controlpath", layer = self.parent.layer.0, backup = self.parent.backup, "the volume no longer needs its backup");
            self.cache.leave();
            self.ahead.wake();
        }
    }

    /// The content of a block if it is in memory.
    pub(crate) fn cached(&self, block: u64) -> Option<Block> {
        match self.source.known_digest(block).filter(|_| !self.is_complete())? {
            Some(digest) => self.cache.get(&self.key(block, digest)).map(Some),
            None => Some(None),
        }
    }

    fn key(&self, block: u64, digest: [u8; 32]) -> BlockKey {
        BlockKey { repository: self.repository.clone(), digest, len: self.parent.block_len(block) }
    }

    /// Caches `content` if it matches the block's digest, and returns whether it did. Returns false
    /// if the digest is not known yet.
    pub(crate) async fn accept(&self, block: u64, content: Bytes) -> bool {
        let Some(Some(digest)) = self.source.known_digest(block) else { return false };
        let source = self.source.clone();
        let hashed = content.clone();
        let found = self.control.spawn(async move { source.digest_of(&hashed) }).await;
        let is_equal = found.is_ok_and(|found| found == Some(digest));
        if is_equal {
            self.cache.insert(self.key(block, digest), content);
        }
        is_equal
    }

    /// Reads a block, retrying until the repository replies. Fetches for guests take priority.
    ///
    /// # Errors
    /// `Corrupt` if the block is damaged; the admission error if the volume is closed.
    pub(crate) async fn fetch(
        &self,
        at: &Attachment,
        block: u64,
        workload: Workload,
    ) -> Result<BackupAnswer<Block>> {
        let digest = match self.digest(at, block).await? {
            BackupAnswer::Held(Some(digest)) => digest,
            BackupAnswer::Held(None) => return Ok(BackupAnswer::Held(None)),
            BackupAnswer::Complete => return Ok(BackupAnswer::Complete),
        };
        let key = self.key(block, digest);
        let fetch_lock = self.cache.fetch_lock(&key);
        if workload == Workload::Guest {
            fetch_lock.urgency.raise();
        }
        let _one_at_a_time = tokio::select! {
            biased;
            mine = fetch_lock.turn.lock() => mine,
            // Another volume is fetching the block, and may need the backup for longer than this
            // volume does. Stop waiting if our layer becomes complete.
            complete = Box::pin(self.until_complete(at)) => {
                complete?;
                return Ok(BackupAnswer::Complete);
            }
        };
        if let Some(content) = self.cache.get(&key) {
            return Ok(BackupAnswer::Held(Some(content)));
        }
        let read = |source: Arc<dyn BackupSource>| {
            let urgency = fetch_lock.urgency.clone();
            async move { source.block(block, urgency).await }
        };
        let answer = self.with_retries(at, block, read).await?;
        if let BackupAnswer::Held(Some(content)) = &answer {
            self.cache.insert(key, content.clone());
        }
        Ok(answer)
    }

    /// Whether a block has any non-zero data. Retries and fails like [`LazyBackup::fetch`].
    pub(crate) async fn holds_data(
        &self,
        at: &Attachment,
        block: u64,
    ) -> Result<BackupAnswer<bool>> {
        Ok(match self.digest(at, block).await? {
            BackupAnswer::Held(digest) => BackupAnswer::Held(digest.is_some()),
            BackupAnswer::Complete => BackupAnswer::Complete,
        })
    }

    async fn digest(&self, at: &Attachment, block: u64) -> Result<BackupAnswer<BlockDigest>> {
        if let Some(digest) = self.source.known_digest(block) {
            return Ok(BackupAnswer::Held(digest));
        }
        self.with_retries(at, block, |source| async move { source.digest(block).await }).await
    }

    /// The blocks of the boot profile, in order. Empty if the profile cannot be read.
    pub(crate) async fn profile(&self) -> Vec<u64> {
        self.source.profile().await.unwrap_or_else(|error| {
            let why: &dyn std::error::Error = &error;
            tracing::warn!(target: "datapath", backup = self.parent.backup, error = why, "cannot use the boot profile");
            vec![]
        })
    }

    async fn with_retries<T, F>(
        &self,
        at: &Attachment,
        block: u64,
        ask: impl Fn(Arc<dyn BackupSource>) -> F,
    ) -> Result<BackupAnswer<T>>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, BackupError>> + Send + 'static,
    {
        let mut backoff = Backoff::new(LAZY_RETRY_MIN, LAZY_RETRY_MAX);
        let mut failures = 0u32;
        loop {
            at.admission.check()?;
            if self.is_complete() {
                return Ok(BackupAnswer::Complete);
            }
            self.silent_since.lock().get_or_insert_with(clock::now);
            let mut work = AbortOnDrop(self.control.spawn(ask(self.source.clone())));
            let done = tokio::select! {
                biased;
                done = &mut work.0 => done,
                // Do not wait for a backup that is no longer needed: the server may be slow to
                // refuse, or the repository's file system may hang.
                complete = Box::pin(self.until_complete(at)) => {
                    complete?;
                    return Ok(BackupAnswer::Complete);
                }
            };
            let error = match done {
                Ok(Ok(answer)) => {
                    *self.silent_since.lock() = None;
                    return Ok(BackupAnswer::Held(answer));
                }
                Ok(Err(error)) => error,
                // The control thread has stopped because the cluster connection was dropped.
                Err(_) => return Err(IoErrorKind::Closed.into()),
            };
            let BackupParent { repository, backup, .. } = &self.parent;
            let is_damaged = error.kind == BackupErrorKind::Damaged;
            // Once the restore is complete the backup may be deleted, and would then look damaged.
            // So before reporting damage, require an MDS reply that is newer than the failure and
            // says that the backup is still needed.
            let since = if is_damaged { clock::now() } else { clock::now() - LAZY_ASK_EVERY };
            let status = Box::pin(self.restore_status(at, since)).await?;
            if status == RestoreStatus::Complete {
                return Ok(BackupAnswer::Complete);
            }
            if is_damaged && status == RestoreStatus::OnBackup {
                let why: &dyn std::error::Error = &error;
                tracing::error!(target: "datapath", repository, backup, block, error = why, "the backing backup is damaged");
                return Err(IoFailure::caused(IoErrorKind::Corrupt, error));
            }
            if failures.is_multiple_of(LOG_EVERY) {
                let why: &dyn std::error::Error = &error;
                tracing::warn!(target: "datapath", repository, backup, block, failures, error = why, "cannot read the backing backup; IO waits");
            }
            failures = failures.saturating_add(1);
            backoff.wait().await;
        }
    }

    /// Waits until the MDS reports that the layer is complete. Meanwhile, records any data arriving
    /// from the repository as progress.
    async fn until_complete(&self, at: &Attachment) -> Result<()> {
        let mut received_bytes = self.source.received_bytes();
        loop {
            tokio::time::sleep(LAZY_ASK_EVERY).await;
            let before = std::mem::replace(&mut received_bytes, self.source.received_bytes());
            if received_bytes > before {
                at.cluster.backlog.note_progress();
                *self.silent_since.lock() = None;
            } else {
                // No data has arrived since the last check. Count that as silence even if earlier
                // data did arrive, because the repository may hang in the middle of a reply.
                self.silent_since.lock().get_or_insert_with(clock::now);
            }
            if self.restore_status(at, clock::now() - LAZY_ASK_EVERY).await?
                == RestoreStatus::Complete
            {
                return Ok(());
            }
        }
    }

    /// The layer's state at `since` or later. Concurrent callers share one MDS query.
    async fn restore_status(&self, at: &Attachment, since: Instant) -> Result<RestoreStatus> {
        let answer = async {
            let mut asked = self.asked.lock().await;
            if self.is_complete() {
                return Ok(RestoreStatus::Complete);
            }
            if let Some((_, known)) = asked.filter(|(when, _)| *when >= since) {
                return Ok(known);
            }
            let begun = clock::now();
            let status = self.ask(at).await?;
            *asked = Some((begun, status));
            if status == RestoreStatus::Complete {
                self.complete();
            }
            Ok(status)
        };
        tokio::time::timeout(LAZY_ASK_TIMEOUT, answer).await.unwrap_or(Ok(RestoreStatus::Unknown))
    }

    /// Asks the MDS for the backup record and, if that is gone, whether our layer still exists.
    async fn ask(&self, at: &Attachment) -> Result<RestoreStatus> {
        let mds = &at.cluster.mds;
        let lazy = self.parent.layer.0;
        let request = ListBackupParentsRequest { after: lazy - 1, limit: 1 };
        let list = match mds.list_backup_parents(request).await {
            Ok(list) => list,
            Err(error) => {
                tracing::debug!(target: "controlpath", layer = lazy, %error, "ask whether the volume depends on its backup");
                let passes = error.kind.passes();
                return Ok(if passes { RestoreStatus::Unknown } else { RestoreStatus::OnBackup });
            }
        };
        if list.parents.iter().any(|parent| parent.layer == lazy) {
            return Ok(RestoreStatus::OnBackup);
        }
        let layer = at.info.layer.0;
        let volume = at.info.volume.0;
        let epoch = at.info.epoch.0;
        let live = at.layout.is_live();
        let request = GetLayoutRequest {
            layer,
            first: 0,
            count: 1,
            volume,
            epoch,
            live,
            ..Default::default()
        };
        match mds.get_layout(request).await {
            Ok(_) => Ok(RestoreStatus::Complete),
            Err(error) => at.judge_mds(error).map(|()| RestoreStatus::Unknown),
        }
    }

    /// Queues a block that the guest has read from the backup for copy-up, unless that was done
    /// before. Also asks for the following blocks to be prefetched.
    pub(crate) fn offer(&self, block: u64) {
        if self.reserve(block) && self.offers.try_send(block).is_err() {
            self.unreserve(block);
        }
        let follows = block > 0 && self.offered.lock().contains(&(block - 1));
        self.ahead.note(block, follows);
    }

    /// Reserves a block for copy-up. Returns false if it is already reserved.
    pub(crate) fn reserve(&self, block: u64) -> bool {
        let mut offered = self.offered.lock();
        if offered.len() >= LAZY_OFFERS_REMEMBERED {
            offered.clear();
        }
        offered.insert(block)
    }

    /// Releases the reservation of a block that was not copied up.
    pub(crate) fn unreserve(&self, block: u64) {
        self.offered.lock().remove(&block);
    }
}

impl Drop for LazyBackup {
    fn drop(&mut self) {
        if !self.is_complete() {
            self.cache.leave();
        }
    }
}
