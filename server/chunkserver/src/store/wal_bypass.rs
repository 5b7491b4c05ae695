//! The WAL bypass: large writes hit the disk only once. A *shadow write* puts their data in fresh
//! blocks before the entry is committed, and the local log keeps only a reference. Applying the
//! entry gives the blocks to its pages. ADR 0017 says why.
//!
//! Invariant: a shadow write changes no row, so nothing is lost if its entry is truncated or
//! refused. [`super::reservations`] keeps its blocks for as long as the log needs them. Without
//! free blocks the whole entry goes into the log.

use super::block_pool::BlockPool;
use super::compression::PageAddress;
use super::copyset_store::{CopysetStore, WriteGuard};
use super::error::{ChunkStoreError, Result};
use super::extent::{Extent, byte_count};
use super::lookup::{ChunkView, PageSource};
use super::page_io::PagesRead;
use super::process::{ChunkStore, SpaceState};
use super::reservations::{ShadowWrite, is_aligned};
use super::row::PageState;
use super::write::pages_of;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use ogee_common::checksum::{crc32c_append, crc32c_append_page, is_undamaged};
use ogee_proto::data::{Command, Opcode, WriteHeader};
use ogee_raft::api::{LogPos, WalBypass};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::oneshot::{self, error::TryRecvError};

/// A write with more extents goes through the page cache, because direct IO would wait for each
/// extent in turn.
const DIRECT_EXTENTS_MAX: usize = 2;
/// A write of fewer bytes than this goes through the page cache, where the kernel can merge it with
/// adjacent writes. Copying it there costs less than a separate request to the device.
const DIRECT_BYTES_MIN: usize = 256 << 10;

/// A shadow write that is about to start.
struct ShadowJob {
    pos: LogPos,
    header: WriteHeader,
    data: Bytes,
    /// Whether the data goes through the page cache and stays there.
    is_cached: bool,
}

impl ShadowJob {
    fn is_small(&self) -> bool {
        self.data.len() < DIRECT_BYTES_MIN
    }

    fn write(&self, pool: &BlockPool, extents: &[Extent]) -> Result<()> {
        let mut rest = &self.data[..];
        for extent in extents {
            let bytes = rest.split_off(..byte_count(extent)).expect("a block for each page");
            if self.is_cached || self.is_small() || extents.len() > DIRECT_EXTENTS_MAX {
                pool.files.write(extent.start, bytes)?;
            } else {
                pool.files.write_direct(extent.start, bytes)?;
            }
        }
        assert!(rest.is_empty(), "a shadow write has a block for each page");
        Ok(())
    }
}

/// The shadow writes that have become durable. The data of any other job must go into the log.
type ShadowOutcome = std::result::Result<Vec<ShadowWrite>, Arc<ChunkStoreError>>;

/// The shadow writes of one copyset.
struct ShadowBatch {
    jobs: Vec<ShadowJob>,
    done: oneshot::Sender<ShadowOutcome>,
}

/// Allocates blocks for each job, writes its data, and flushes once for all of them. A job that
/// gets no blocks is left out of the result. Does blocking IO.
fn write_shadow_data(
    pool: &Arc<BlockPool>,
    batches: Vec<Vec<ShadowJob>>,
) -> Result<Vec<Vec<ShadowWrite>>> {
    let mut shadows = vec![vec![]; batches.len()];
    let mut written = vec![];
    for (batch, jobs) in batches.into_iter().enumerate() {
        for job in jobs {
            if let Some(fresh) = pool.allocate_large(job.header.crcs.len() as u64)? {
                job.write(pool, fresh.extents())?;
                written.push((batch, job, fresh));
            }
        }
    }
    if !written.is_empty() {
        pool.files.flush()?;
    }
    for (batch, job, fresh) in written {
        for extent in fresh.extents().iter().filter(|_| !job.is_cached) {
            pool.files.drop_cached(extent.start, byte_count(extent));
        }
        let extents = fresh.into_extents();
        shadows[batch].push(ShadowWrite { pos: job.pos, header: job.header, extents });
    }
    Ok(shadows)
}

/// Group commit for the small shadow writes of all copysets: the task that holds `turn` writes all
/// waiting batches with one flush.
#[derive(Default)]
pub(crate) struct ShadowQueue {
    waiting: Mutex<Vec<ShadowBatch>>,
    turn: tokio::sync::Mutex<()>,
}

impl ChunkStore {
    async fn write_shadows(&self, jobs: Vec<ShadowJob>) -> ShadowOutcome {
        let (done, mut written) = oneshot::channel();
        let batch = ShadowBatch { jobs, done };
        if batch.jobs.iter().all(ShadowJob::is_small) {
            self.shadows.waiting.lock().push(batch);
            let _turn = self.shadows.turn.lock().await;
            match written.try_recv() {
                Err(TryRecvError::Empty) => {}
                ended => return ended.unwrap_or(Ok(vec![])),
            }
            let waiting = std::mem::take(&mut *self.shadows.waiting.lock());
            self.write_batches(waiting).await;
        } else {
            self.write_batches(vec![batch]).await;
        }
        written.await.unwrap_or(Ok(vec![]))
    }

    async fn write_batches(&self, batches: Vec<ShadowBatch>) {
        let (jobs, senders): (Vec<_>, Vec<_>) =
            batches.into_iter().map(|batch| (batch.jobs, batch.done)).unzip();
        let outcomes = match self.on_pool(|pool| write_shadow_data(pool, jobs)).await {
            Ok(written) => written.into_iter().map(Ok).collect(),
            Err(error) => vec![Err(Arc::new(error)); senders.len()],
        };
        self.note_written();
        for (done, outcome) in senders.into_iter().zip(outcomes) {
            // The receiver is gone only if the process is exiting, so ignore a failed send.
            let _ = done.send(outcome);
        }
    }
}

/// Lets large writes bypass the log of a copyset's replica.
#[derive(Debug)]
pub struct CopysetBypass {
    store: Arc<CopysetStore>,
    is_leader: AtomicBool,
}

impl CopysetBypass {
    /// Creates the bypass. `store` must be the one that the replica's state machine uses.
    pub const fn new(store: Arc<CopysetStore>) -> Self {
        Self { store, is_leader: AtomicBool::new(true) }
    }

    /// Returns the command's header if the command may bypass the log, which requires a large write
    /// of whole pages.
    fn eligible(&self, command: &Bytes) -> Option<WriteHeader> {
        let is_large = command.len() >= self.store.process.tuning.bypass_bytes_min? as usize;
        if !is_large || command.first() != Some(&(Opcode::Write as u8)) {
            return None;
        }
        let Ok(Command::Write(header, _)) = Command::decode(command) else { return None };
        is_aligned(&header.at).then_some(header)
    }
}

impl WalBypass for CopysetBypass {
    fn expect(&self, pos: LogPos, command: &Bytes) -> bool {
        let bypasses = self.eligible(command).is_some()
            && self.store.process.space_state() != SpaceState::Full;
        if bypasses {
            self.store.reservations.lock().note_pending(pos);
        }
        bypasses
    }

    fn write_data(&self, commands: Vec<(LogPos, Bytes)>) -> BoxFuture<'_, Vec<Option<Bytes>>> {
        Box::pin(self.store.shadow_write(commands, self.is_leader.load(Ordering::Relaxed)))
    }

    fn leads(&self, is_leader: bool) {
        self.is_leader.store(is_leader, Ordering::Relaxed);
    }

    fn checksum(&self, before: u32, command: &Bytes) -> Option<u32> {
        let header = self.eligible(command)?;
        let with_header = crc32c_append(before, &command[..header.encoded_len()]);
        Some(header.crcs.into_iter().fold(with_header, crc32c_append_page))
    }

    fn refused(&self, index: u64, command: &Bytes) {
        self.store.fail_if_damaged(index, command);
    }

    fn command_bytes(&self, reference: &Bytes) -> usize {
        ShadowWrite::decode(reference).map_or(0, |shadow| shadow.header.at.len as usize)
    }

    fn read_back(&self, reference: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        Box::pin(self.store.read_back(reference))
    }
}

impl CopysetStore {
    /// See [`WalBypass::write_data`]. The data goes through the page cache only if a guest is
    /// likely to read it here: on a leader, and not during a bulk write ([`super::unread`]).
    async fn shadow_write(
        self: &Arc<Self>,
        commands: Vec<(LogPos, Bytes)>,
        is_leader: bool,
    ) -> Vec<Option<Bytes>> {
        let mut jobs: Vec<ShadowJob> = vec![];
        for (pos, command) in &commands {
            // The same entry can be appended twice, if the entry that replaced it was truncated in
            // turn. Write its data only once.
            let is_new = self.reservations.lock().is_pending(*pos)
                && !jobs.iter().any(|job| job.pos == *pos);
            // Every replica has already verified the data when it arrived. The leader verifies it
            // once more before writing it, because the leader is the one that acknowledges the
            // write to the client.
            if !is_new || (is_leader && self.fail_if_damaged(pos.index, command)) {
                continue;
            }
            if let Ok(Command::Write(header, data)) = Command::decode(command) {
                let at = &header.at;
                let is_cached = is_leader && self.process.unread.written(at.layer, at.len);
                jobs.push(ShadowJob { pos: *pos, header, data, is_cached });
            }
        }
        let written = self.process.write_shadows(jobs).await;
        let mut reservations = self.reservations.lock();
        for shadow in written.inspect_err(|error| self.note(error)).unwrap_or_default() {
            let pages = shadow.header.crcs.len() as u64;
            self.process.counters.wal_bypass_pages.fetch_add(pages, Ordering::Relaxed);
            reservations.note_written(shadow);
        }
        commands.iter().for_each(|(pos, _)| reservations.cancel_if_pending(*pos));
        self.shadow_done.notify_waiters();
        commands.iter().map(|(pos, _)| Some(reservations.get(*pos)?.encode())).collect()
    }

    /// Whether `command` is a write that does not match its checksums. If so, this marks the
    /// replica as damaged, and the daemon soon stops it.
    fn fail_if_damaged(&self, index: u64, command: &Bytes) -> bool {
        let Ok(Command::Write(header, data)) = Command::decode(command) else { return false };
        let is_damaged = !is_undamaged(header.at.offset, &data, header.crcs.into_iter());
        if is_damaged {
            self.note(&ChunkStoreError::Entry { index });
        }
        is_damaged
    }

    /// Returns the blocks that already hold the data of the entry at `pos`, if that entry bypassed
    /// the log. If the local write is still running, this waits for it, even though a majority may
    /// already have committed the entry.
    pub(crate) async fn shadow(&self, pos: LogPos) -> Option<Arc<ShadowWrite>> {
        loop {
            let done = self.shadow_done.notified();
            if !self.reservations.lock().is_pending(pos) {
                return self.reservations.lock().get(pos);
            }
            done.await;
        }
    }

    /// Applies an admitted Write that bypassed the log.
    pub(crate) async fn apply_shadow(
        self: &Arc<Self>,
        guard: &WriteGuard<'_>,
        shadow: &Arc<ShadowWrite>,
    ) -> Result<()> {
        let at = &shadow.header.at;
        let target = Self::target(at);
        let loaded = self.rows_to_change(target, pages_of(at)).await?;
        let states = shadow.pages().map(|(crc, block)| PageState::plain(crc, block));
        let pages: Vec<_> = pages_of(at).zip(states).collect();
        self.reservations.lock().note_applied(Arc::clone(shadow));
        let mut state = self.state();
        self.set_pages(guard, &mut state, shadow.pos.index, target, &pages, &loaded);
        Ok(())
    }

    /// See [`WalBypass::read_back`].
    async fn read_back(self: &Arc<Self>, reference: Bytes) -> Option<Bytes> {
        let shadow = ShadowWrite::decode(&reference).ok()?;
        let read = self.read_shadow(&shadow).await.inspect_err(|error| self.note(error)).ok()??;
        let is_same = |(source, sent): (&PageSource, &u32)| matches!(source, PageSource::Data { crc, .. } if crc == sent);
        let is_whole =
            read.bad.is_empty() && read.sources.iter().zip(&shadow.header.crcs).all(is_same);
        is_whole.then(|| [&shadow.header.encode()[..], &read.bytes].concat().into())
    }

    /// Reads the data of a shadow write. Once its reservation has ended, its blocks may have been
    /// reused, so this reads the pages' current content instead. Returns `None` if another entry
    /// has overwritten them.
    async fn read_shadow(self: &Arc<Self>, shadow: &ShadowWrite) -> Result<Option<PagesRead>> {
        let version = Self::target(&shadow.header.at);
        let is_reserved = || self.reservations.lock().get(shadow.pos).as_deref() == Some(shadow);
        if is_reserved() {
            let source = |(crc, block)| PageSource::Data {
                version,
                crc,
                address: PageAddress::Plain(block),
            };
            let sources = shadow.pages().map(source).collect();
            let read = self.fill(sources).await?;
            if is_reserved() {
                return Ok(Some(read));
            }
        }
        let view = ChunkView::Version(version);
        let read = self.read_pages(&view, pages_of(&shadow.header.at)).await?;
        // Check the write indexes after reading. If they still match, the pages did not change
        // during the read.
        let write_indexes = self.write_indexes_of(&view, pages_of(&shadow.header.at)).await?;
        Ok(write_indexes
            .iter()
            .all(|write_index| *write_index == Some(shadow.pos.index))
            .then_some(read))
    }
}
