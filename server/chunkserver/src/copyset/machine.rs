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

use super::fetch::Manifest;
use super::install::InstallError;
use crate::store::copyset_store::WriteGuard;
use crate::store::error::{ChunkStoreError, Result};
use crate::store::reservations::ShadowWrite;
use crate::store::wal_bypass::CopysetBypass;
use crate::store::{CopysetStore, LayerRefusal, ReplicaFault};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use ogee_common::clock;
use ogee_common::id::{ChunkIndex, CopysetId};
use ogee_proto::data::{Command, MergeHeader, Status, WriteHeader, ZeroHeader};
use ogee_raft::api::{
    Applied, ApplyEntry, EntryKind, LogPos, RaftSnapshot, RoomCheck, SnapshotSource, StateMachine,
    StateMachineError, WalBypass,
};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The reply to a command that was not refused.
const ADMITTED: &[u8] = &Status::Ok.code().to_le_bytes();

/// The chunk index whose data a command changes, if it changes exactly one. Entries whose effects
/// an install has already fetched for that chunk index are skipped. Deleting layers affects all
/// chunks but returns `None`, because it is safe to repeat.
const fn column_of(command: &Command) -> Option<ChunkIndex> {
    match command {
        Command::Write(WriteHeader { at, .. }, _) | Command::Zero(ZeroHeader { at, .. }) => {
            Some(at.chunk)
        }
        Command::CopyUp(header, _) => Some(header.chunk),
        Command::Flatten(header) => Some(header.chunk),
        Command::Merge(header) => Some(header.chunk),
        Command::Reclaim(header) => Some(header.chunk),
        Command::MarkLost(header) => Some(header.chunk),
        Command::DropLayers(_)
        | Command::MarkCold(_)
        | Command::MarkFilled(_)
        | Command::OpenLayer(_)
        | Command::Seal(_)
        | Command::Fence(..) => None,
    }
}

/// The state machine of one copyset replica.
#[derive(Debug)]
pub struct CopysetMachine {
    store: Arc<CopysetStore>,
    failed: bool,
}

impl CopysetMachine {
    /// Creates the state machine, which shares `store` with readers. At most one per copyset.
    pub const fn new(store: Arc<CopysetStore>) -> Self {
        Self { store, failed: false }
    }

    /// Applies a command. `shadow` is set for a large write whose data bypassed the log and is
    /// already in its data blocks.
    async fn apply_command(
        &self,
        pos: LogPos,
        command: Command,
        shadow: Option<Arc<ShadowWrite>>,
    ) -> Result<Bytes> {
        loop {
            let guard = self.store.write_lock.lock().await;
            match self.execute(&guard, pos, &command, shadow.as_ref()).await {
                // Wait for free blocks and apply the command again. This is safe because the failed
                // attempt has only updated the layer table, and repeating that update changes
                // nothing.
                Err(ChunkStoreError::NoBlocks(request)) => {
                    drop(guard);
                    self.store.wait_for_blocks(request).await?;
                }
                // Advance the applied position under the lock, so that a checkpoint never sees an
                // entry's effects without its position.
                reply => return reply.inspect(|_| self.store.state().note_applied(pos)),
            }
        }
    }

    async fn execute(
        &self,
        guard: &WriteGuard<'_>,
        pos: LogPos,
        command: &Command,
        shadow: Option<&Arc<ShadowWrite>>,
    ) -> Result<Bytes> {
        let store = &self.store;
        // Refuse the command if the layer table forbids it, for example because its writer has been
        // fenced.
        if let Err(refusal) = self.admit(command, pos) {
            return Ok(refusal.reply().into());
        }
        if let Command::Write(WriteHeader { at, .. }, _) | Command::Zero(ZeroHeader { at, .. }) =
            command
        {
            store.process().guests.served();
            store.process().neighbours.note(at.layer, at.epoch, clock::now());
        }
        // Skip the entry if a Raft snapshot install has already fetched its effects.
        if column_of(command)
            .is_some_and(|chunk| store.state().recovery.ahead.of(chunk) >= Some(pos))
        {
            return Ok(ADMITTED.into());
        }
        match command {
            Command::Write(header, data) => match shadow {
                Some(shadow) => store.apply_shadow(guard, shadow).await?,
                // The data goes to the write buffer without a flush, because the log keeps it until
                // the next checkpoint.
                None => store.write(guard, pos.index, header, data).await?,
            },
            Command::Zero(header) => store.zero(guard, pos.index, header).await?,
            Command::CopyUp(header, data) => store.copy_up(guard, pos.index, header, data).await?,
            Command::DropLayers(ids) => store.state().hide_deleted(ids, pos.index),
            Command::Flatten(header) => store.flatten(guard, pos.index, header).await?,
            Command::Merge(header) => store.merge(guard, pos.index, header).await?,
            Command::Reclaim(header) => store.reclaim(guard, pos.index, header).await?,
            Command::MarkLost(header) => store.mark_lost(guard, pos.index, header).await?,
            Command::MarkCold(mark) => store.state().note_cold_mark(*mark),
            Command::OpenLayer(_)
            | Command::Seal(_)
            | Command::Fence(..)
            | Command::MarkFilled(_) => {}
        }
        Ok(ADMITTED.into())
    }

    /// Checks a command against the layer table and updates the table. A write is refused if its
    /// attach epoch is below the fence, its seq is sealed, or it names another term. A refused
    /// entry stays in the log and changes nothing.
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
            Command::MarkCold(_) => Ok(()),
            Command::MarkFilled(layer) => state.layers.mark_filled(*layer),
            Command::MarkLost(header) => state.layers.check_not_gone(header.layer),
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

    /// Loads the rows that a batch of writes will change, all at once. On a large disk few rows are
    /// cached, and loading them one at a time would cost a thread wake-up for each.
    async fn prefetch_rows(&self, entries: &[ApplyEntry]) {
        let mut rows = vec![];
        for entry in entries {
            if let EntryKind::Command(command) = &entry.kind
                && let Ok(Command::Write(header, _)) = Command::decode(command)
            {
                rows.extend(self.store.uncached_rows(&header.at));
            }
        }
        rows.sort_unstable();
        rows.dedup();
        self.store.prefetch_rows(rows).await;
    }

    async fn apply_entry(&self, entry: ApplyEntry) -> Result<Bytes> {
        // The log must contain the newest position that an install has fetched. If it skips that
        // position, the installed data came from a different history.
        if self.ahead().is_some_and(|installed| entry.pos > installed) {
            return Err(self.store.diverged());
        }
        let applied = self.store.state().applied.pos;
        assert!(applied.is_none_or(|at| at.index < entry.pos.index), "an entry is applied once");
        let reply = match entry.kind {
            EntryKind::Blank => {
                self.store.state().note_applied(entry.pos);
                Bytes::new()
            }
            EntryKind::Membership(membership) => {
                let mut state = self.store.state();
                state.applied.membership = membership;
                state.note_applied(entry.pos);
                Bytes::new()
            }
            EntryKind::Command(command) => {
                // The leader could decode this entry, so it comes from a newer build. Stop with an
                // error, because skipping the entry would make this replica diverge from the
                // others.
                let unknown =
                    |source| ChunkStoreError::UnknownEntry { index: entry.pos.index, source };
                let command = Command::decode(&command).map_err(unknown)?;
                let shadow = self.store.shadow(entry.pos).await;
                self.apply_command(entry.pos, command, shadow).await?
            }
            EntryKind::Reference(reference) => {
                let logged = ShadowWrite::decode(&reference)?;
                let shadow = self.store.shadow(entry.pos).await;
                if shadow.as_deref() != Some(&logged) {
                    return Err(ChunkStoreError::Record { what: "the data of a log entry" });
                }
                let command = Command::Write(logged.header, Bytes::new());
                self.apply_command(entry.pos, command, shadow).await?
            }
        };
        if self.store.checkpoint_due() {
            self.store.checkpoint().await?;
        }
        self.store.limit_buffer().await?;
        Ok(reply)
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
        if self.failed
            || self.store.fault() == Some(ReplicaFault::Disk)
            || self.store.checkpoint_failed.load(Ordering::SeqCst)
        {
            return Err(StateMachineError { verb, source: Box::new(ChunkStoreError::Stopped) });
        }
        Ok(())
    }
}

impl StateMachine for CopysetMachine {
    const INSTALLS_CHANGES_ONLY: bool = true;

    fn ahead(&self) -> Option<LogPos> {
        self.store.state().recovery.ahead.highest()
    }

    fn term_ends(&self, snapshot: &RaftSnapshot) -> Vec<LogPos> {
        // Ignore a manifest that cannot be decoded, because the install that follows reports the
        // error.
        Manifest::decode(&snapshot.manifest).map_or(vec![], |found| found.terms.as_slice().to_vec())
    }

    fn room_check(&self) -> Option<Arc<dyn RoomCheck>> {
        Some(self.store.clone())
    }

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
        if entries.len() > 1 {
            self.prefetch_rows(&entries).await;
        }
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
        let result = self.store.checkpoint().await;
        self.judge(verb, result)
    }

    fn background_checkpoint(
        &self,
    ) -> Option<BoxFuture<'static, Result<Applied, StateMachineError>>> {
        let verb = "checkpoint a copyset";
        self.check(verb).ok()?;
        let begun = self.store.begin_checkpoint();
        let store = Arc::clone(&self.store);
        Some(Box::pin(async move {
            let done = match begun {
                Some(begun) => begun.finish().await,
                // The checkpoint could not begin at once, because another checkpoint is running or
                // the write lock is held. Wait for that here in the background, so that applying
                // entries is not blocked.
                None => store.checkpoint().await,
            };
            done.map_err(|e| StateMachineError { verb, source: Box::new(e) })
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
        self.check(verb)?;
        self.store.set_installing(true).await;
        let result = super::install::install(&self.store, &snapshot, source).await;
        self.store.set_installing(false).await;
        let Err(e) = result else { return self.checkpoint().await.map(drop) };
        // Only a failure of our own store stops the replica. After any other failure, such as an
        // unreachable sender, the leader retries the install.
        if e.is_fatal() {
            self.failed = true;
            if let InstallError::Store(error) = &e {
                self.store.note(error);
            }
        }
        Err(StateMachineError { verb, source: Box::new(e) })
    }
}
