//! [`CopysetMachine`]: the replicated state machine of a copyset. The Raft layer drives it, one
//! call at a time.
//!
//! It decodes each entry, checks it against [`crate::store::LayerTable`] and applies it to the
//! chunk store. Invariants: entries are applied sequentially, and each is admitted or refused as a
//! whole. A refusal is a normal reply and the same on every replica. The machine stops at the first
//! disk failure or unknown entry. It checkpoints between entries when too much is dirty, so memory
//! is bounded whatever the Raft layer does.
//!
//! A command's reply is the status (u16, little-endian), then the head ([`LayerRefusal::reply`]).

use super::install::InstallError;
use crate::store::error::{ChunkStoreError, Result};
use crate::store::record::RecoveryRecord;
use crate::store::wal_bypass::{CopysetBypass, ShadowReservation, ShadowWrite};
use crate::store::{CopysetStore, LayerRefusal};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use ogee_common::id::CopysetId;
use ogee_common::limits::WRITEBACK_LAG_MAX;
use ogee_proto::data::{Command, MergeHeader, Status, WriteHeader, ZeroHeader};
use ogee_raft::api::{
    Applied, ApplyEntry, EntryKind, LogPos, RaftSnapshot, SnapshotSource, StateMachine,
    StateMachineError, WalBypass,
};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::task::JoinHandle;

/// The state machine of one copyset replica.
#[derive(Debug)]
pub struct CopysetMachine {
    store: Arc<CopysetStore>,
    /// The latest write-back, joined before the next one starts. An entry waits for it only when it
    /// lags far behind.
    writeback: Option<JoinHandle<Result<()>>>,
    failed: bool,
}

impl CopysetMachine {
    /// Creates the state machine, which shares `store` with readers. At most one per copyset.
    pub const fn new(store: Arc<CopysetStore>) -> Self {
        Self { store, writeback: None, failed: false }
    }

    /// Only a large write has `bypassed`: where its data lies already, and whether an earlier
    /// process put it there.
    async fn apply_command(
        &mut self,
        pos: LogPos,
        command: Command,
        bypassed: Option<(&ShadowWrite, bool)>,
    ) -> Result<Bytes> {
        let in_place = match &command {
            Command::Write(header, _) if bypassed.is_none() => Some(&header.at),
            Command::Zero(header) => Some(&header.at),
            _ => None,
        };
        // Rare: a replay would still need the data of a large write that this one overwrites.
        if in_place.is_some_and(|at| self.store.needs_checkpoint_before(at)) {
            self.store.checkpoint().await?;
        }
        // Checks the fence.
        if let Err(refusal) = self.admit(&command, pos) {
            if let Some((shadow, _)) = bypassed {
                let refused = ShadowReservation::Refused(Arc::new(shadow.clone()));
                self.store.state().reservations.insert((pos.index, pos.term.0), refused);
            }
            return Ok(refusal.reply().into());
        }
        if matches!(command, Command::Write(..) | Command::Zero(_)) {
            self.store.process().guests.served();
        }
        match command {
            Command::Write(header, data) => match bypassed {
                Some((shadow, replayed)) => self.store.flip(pos.index, shadow, replayed).await?,
                // Into the chunk's file, without a flush: until a checkpoint the log has the data.
                None => self.store.write(pos.index, &header, &data).await?,
            },
            Command::Zero(header) => self.store.zero(pos.index, &header).await?,
            Command::CopyUp(header, data) => self.store.copy_up(pos.index, &header, &data).await?,
            Command::DropLayers(ids) => self.store.drop_layers(&ids).await,
            Command::Flatten(header) => self.store.flatten(pos.index, &header).await?,
            Command::Merge(header) => self.store.merge_part(pos.index, &header).await?,
            Command::Reclaim(header) => self.store.reclaim(pos.index, &header).await?,
            Command::OpenLayer(_) | Command::Seal(_) | Command::Fence(..) => {}
        }
        Ok(Bytes::from_static(&const { Status::Ok.code().to_le_bytes() }))
    }

    /// Checks a command against the layer table and updates the table. A write is refused if its
    /// attach epoch is below the fence, its seq is sealed, or it names another term. The
    /// entry then stays in the log and changes nothing.
    fn admit(&self, command: &Command, pos: LogPos) -> Result<(), LayerRefusal> {
        let mut state = self.store.state();
        let own = |copyset: CopysetId| {
            if copyset == self.store.id() { Ok(()) } else { Err(LayerRefusal::BadRequest) }
        };
        match command {
            Command::Write(WriteHeader { at, .. }, _) | Command::Zero(ZeroHeader { at, .. }) => {
                own(at.copyset).and_then(|()| state.layers.admit_write(at, pos.term))
            }
            Command::OpenLayer(header) => {
                own(header.copyset).and_then(|()| state.layers.open(header, pos.term))
            }
            Command::Seal(header) => state.layers.seal(header),
            Command::Fence(layer, epoch) => state.layers.fence(*layer, *epoch),
            Command::Flatten(header) => state.layers.flatten(header.layer, &header.chain),
            Command::CopyUp(header, _) => {
                own(header.copyset).and_then(|()| state.layers.check_not_gone(header.layer))
            }
            Command::DropLayers(ids) => {
                state.layers.drop_layers(ids);
                Ok(())
            }
            Command::Reclaim(header) => state.layers.check_not_gone(header.layer),
            Command::Merge(MergeHeader { order, .. }) => {
                if state.layers.merge(order)? {
                    state.sweep_layer(order.layer);
                }
                Ok(())
            }
        }
    }

    async fn apply_entry(&mut self, entry: ApplyEntry) -> Result<Bytes> {
        self.extend_horizon(entry.pos.index).await?;
        let reply = match entry.kind {
            EntryKind::Blank => Bytes::new(),
            EntryKind::Membership(membership) => {
                self.store.state().applied.membership = membership;
                Bytes::new()
            }
            EntryKind::Command(command) => {
                // The proposer could decode this entry. Skipping it would make this replica
                // diverge.
                let unknown =
                    |source| ChunkStoreError::UnknownEntry { index: entry.pos.index, source };
                let command = Command::decode(&command).map_err(unknown)?;
                let shadow = self.store.shadow(entry.pos).await;
                let bypassed = shadow.as_deref().map(|bypassed| (bypassed, false));
                self.apply_command(entry.pos, command, bypassed).await?
            }
            EntryKind::Reference(reference) => {
                let shadow = ShadowWrite::decode(&reference)?;
                let command = Command::Write(shadow.header.clone(), Bytes::new());
                self.apply_command(entry.pos, command, Some((&shadow, true))).await?
            }
        };
        {
            let mut state = self.store.state();
            state.applied.pos = Some(entry.pos);
            state.end_reservations(entry.pos.index);
        }
        if self.store.checkpoint_due() {
            self.store.checkpoint().await?;
        }
        self.start_writeback().await?;
        Ok(reply)
    }

    /// Makes sure that the recovery horizon lies at or above an entry before it is applied.
    async fn extend_horizon(&self, index: u64) -> Result<()> {
        if index <= self.store.state().recovery.horizon {
            return Ok(());
        }
        let ahead = index.saturating_add(self.store.process().tuning.horizon_entries);
        // A checkpoint may have raised it meanwhile.
        self.store
            .change_recovery(|now| RecoveryRecord { horizon: ahead.max(now.horizon), ..now })
            .await
    }

    async fn start_writeback(&mut self) -> Result<()> {
        let is_busy = self.writeback.as_ref().is_some_and(|task| !task.is_finished());
        let due = self.store.process().tuning.writeback_bytes;
        let limit = if is_busy { due.saturating_mul(WRITEBACK_LAG_MAX) } else { due };
        if self.store.state().unsubmitted < limit {
            return Ok(());
        }
        if let Some(task) = self.writeback.take() {
            let _urgent = self.store.process().writeback.make_urgent();
            task.await.map_err(|_| ChunkStoreError::Stopped)??;
        }
        self.writeback = Some(tokio::spawn(self.store.write_back()));
        Ok(())
    }

    /// Converts an error and marks the machine as failed, so that later calls are refused.
    fn judge<T>(&mut self, verb: &'static str, result: Result<T>) -> Result<T, StateMachineError> {
        result.map_err(|e| {
            self.failed = true;
            self.store.note(&e);
            StateMachineError { verb, source: Box::new(e) }
        })
    }

    fn check(&self, verb: &'static str) -> Result<(), StateMachineError> {
        if self.failed || self.store.checkpoint_failed.load(Ordering::SeqCst) {
            return Err(StateMachineError { verb, source: Box::new(ChunkStoreError::Stopped) });
        }
        Ok(())
    }
}

impl StateMachine for CopysetMachine {
    fn wal_bypass(&self) -> Option<Arc<dyn WalBypass>> {
        Some(Arc::new(CopysetBypass::new(Arc::clone(&self.store))))
    }

    async fn load(&mut self) -> Result<Applied, StateMachineError> {
        let result = self.store.load().await;
        self.judge("load the checkpoint of a copyset", result)
    }

    async fn apply(&mut self, entries: Vec<ApplyEntry>) -> Result<Vec<Bytes>, StateMachineError> {
        let verb = "apply a log entry";
        self.check(verb)?;
        let mut replies = Vec::with_capacity(entries.len());
        for entry in entries {
            let result = self.apply_entry(entry).await;
            replies.push(self.judge(verb, result)?);
        }
        Ok(replies)
    }

    async fn checkpoint(&mut self) -> Result<Applied, StateMachineError> {
        let verb = "checkpoint a copyset";
        self.check(verb)?;
        // A write-back may still wait for its turn. The flush covers its pages and its errors.
        let result = self.store.checkpoint().await;
        self.judge(verb, result)
    }

    fn background_checkpoint(
        &self,
    ) -> Option<BoxFuture<'static, Result<Applied, StateMachineError>>> {
        let verb = "checkpoint a copyset";
        self.check(verb).ok()?;
        let begun = self.store.begin_checkpoint()?;
        let store = Arc::clone(&self.store);
        Some(Box::pin(async move {
            begun.finish().await.map_err(|e| {
                store.note(&e);
                StateMachineError { verb, source: Box::new(e) }
            })
        }))
    }

    async fn snapshot(&mut self) -> Result<RaftSnapshot, StateMachineError> {
        self.checkpoint().await?;
        Ok(self.store.raft_snapshot())
    }

    async fn install(
        &mut self,
        snapshot: RaftSnapshot,
        source: &(impl SnapshotSource + 'static),
    ) -> Result<(), StateMachineError> {
        let verb = "install a Raft snapshot";
        // Checkpoint first, because the fetch replaces checkpointed rows. The flag keeps repairs
        // from dirtying anything afterwards.
        self.store.set_installing(true).await;
        self.checkpoint().await?;
        let result = super::install::install(&self.store, &snapshot, source).await;
        self.store.set_installing(false).await;
        let Err(e) = result else { return Ok(()) };
        // If the source failed, the install mark stays set, and the leader retries.
        if e.is_fatal() {
            self.failed = true;
            if let InstallError::Store(error) = &e {
                self.store.note(error);
            }
        }
        Err(StateMachineError { verb, source: Box::new(e) })
    }
}
