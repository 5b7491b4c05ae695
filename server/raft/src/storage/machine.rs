//! Shares the state machine between openraft, [`crate::steady::proposals`], the network and
//! snapshot installs.
//!
//! openraft's worker owns [`MachineAdapter`]. [`SharedMachine`] keeps the state behind a lock,
//! taken for one batch or install at a time. Checkpoints and snapshots also hold the lock unless
//! they can run in the background. Invariants:
//! - After a load, each entry reaches the state machine once, in log order.
//! - Entries at or below its position are skipped. A leader applies its own entries before openraft
//!   does, and an installed snapshot may be ahead of openraft too ([`crate::snapshot`]).
//! - `checkpoint` is never beyond the durable position, so openraft never purges what a restart
//!   needs.

use crate::api::{
    Applied, ApplyEntry, EntryKind, LogPos, Proposed, RaftSnapshot, SnapshotSource, StateMachine,
    StateMachineError,
};
use crate::codec::{self, CodecError};
use crate::limits::RAFT_APPLY_ENTRIES_MAX;
use crate::room::RoomGate;
use crate::storage::applied_prefix::AppliedPrefix;
use crate::types::{
    CommandForm, Entry, LogId, SnapshotMeta, StoredMembership, TypeConfig, log_id_at, pos_of,
    voter_sets,
};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{Stream, StreamExt};
use ogee_common::checksum::crc32c;
use ogee_common::sim;
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::type_config::alias::SnapshotOf;
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder, Snapshot};
use std::io;
use std::sync::Arc;
use tokio::sync::{Mutex, watch};

type Call<'a, T> = BoxFuture<'a, Result<T, StateMachineError>>;

/// Receives a notification after each batch that the state machine applies. The calls are made
/// under the machine's lock, and so arrive in log order.
pub(crate) trait ApplyObserver: Send + Sync {
    /// Called when the state machine has applied the log up to `index`. `membership` is in force at
    /// that index, and `replies` are the results of the last batch.
    fn applied(self: Arc<Self>, index: u64, membership: &StoredMembership, replies: &[Proposed]);
}

/// A [`SnapshotSource`] of any type.
struct AnySource(Box<dyn Fn(Bytes) -> Call<'static, Bytes> + Send + Sync>);

impl AnySource {
    fn new(source: impl SnapshotSource + 'static) -> Self {
        let source = Arc::new(source);
        Self(Box::new(move |request| {
            let source = source.clone();
            Box::pin(async move { source.fetch(request).await })
        }))
    }
}

impl SnapshotSource for AnySource {
    async fn fetch(&self, request: Bytes) -> Result<Bytes, StateMachineError> {
        self.0(request).await
    }
}

/// An object-safe [`StateMachine`].
trait AnyMachine: Send + Sync {
    fn apply(&mut self, entries: Vec<ApplyEntry>) -> Call<'_, Vec<Bytes>>;
    fn checkpoint(&mut self) -> Call<'_, Applied>;
    fn background_checkpoint(&self) -> Option<Call<'static, Applied>>;
    fn snapshot(&mut self) -> Call<'_, RaftSnapshot>;
    fn background_snapshot(&self) -> Option<Call<'static, RaftSnapshot>>;
    fn install<'a>(&'a mut self, snapshot: RaftSnapshot, source: &'a AnySource) -> Call<'a, ()>;
    fn term_ends(&self, snapshot: &RaftSnapshot) -> Vec<LogPos>;
    fn ahead(&self) -> Option<LogPos>;
}

impl<S: StateMachine> AnyMachine for S {
    fn apply(&mut self, entries: Vec<ApplyEntry>) -> Call<'_, Vec<Bytes>> {
        Box::pin(StateMachine::apply(self, entries))
    }

    fn checkpoint(&mut self) -> Call<'_, Applied> {
        Box::pin(StateMachine::checkpoint(self))
    }

    fn background_checkpoint(&self) -> Option<Call<'static, Applied>> {
        StateMachine::background_checkpoint(self)
    }

    fn snapshot(&mut self) -> Call<'_, RaftSnapshot> {
        Box::pin(StateMachine::snapshot(self))
    }

    fn background_snapshot(&self) -> Option<Call<'static, RaftSnapshot>> {
        StateMachine::background_snapshot(self)
    }

    fn install<'a>(&'a mut self, snapshot: RaftSnapshot, source: &'a AnySource) -> Call<'a, ()> {
        Box::pin(StateMachine::install(self, snapshot, source))
    }

    fn term_ends(&self, snapshot: &RaftSnapshot) -> Vec<LogPos> {
        StateMachine::term_ends(self, snapshot)
    }

    fn ahead(&self) -> Option<LogPos> {
        StateMachine::ahead(self)
    }
}

/// The state machine failed or broke its contract.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MachineFault {
    #[error("read the membership that the state machine kept")]
    Membership(#[from] CodecError),
    #[error("the state machine answered {replies} of {entries} entries")]
    Replies { entries: usize, replies: usize },
    #[error("entry {found} is to be applied, but the next one is {expected}")]
    Gap { expected: u64, found: u64 },
    /// openraft confirmed a snapshot that was never installed.
    #[error("a snapshot that was not installed is to be confirmed")]
    NotInstalled,
    #[error("the state machine has failed to apply an entry")]
    Broken,
    #[error(transparent)]
    Machine(#[from] StateMachineError),
}

impl From<MachineFault> for io::Error {
    fn from(fault: MachineFault) -> Self {
        io::Error::other(fault)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InstallOutcome {
    /// The state was replaced.
    Now,
    /// The state was already at least as new.
    Already,
}

struct MachineState {
    machine: Box<dyn AnyMachine>,
    /// The state machine's position.
    applied: Option<LogId>,
    membership: StoredMembership,
    /// The applied position as openraft knows it. It may lag behind `applied`, because the fast
    /// path and snapshot installs advance the state machine first.
    confirmed: Option<LogId>,
    /// The position of the last installed snapshot.
    installed: Option<LogId>,
    checkpoint: Option<SnapshotMeta>,
    /// Whether applying a batch has failed partway. `applied` then no longer describes the state,
    /// so all further use fails.
    is_broken: bool,
}

impl MachineState {
    fn report(&self, observer: Option<Arc<dyn ApplyObserver>>, replies: &[Proposed]) {
        if let Some(observer) = observer {
            observer.applied(self.applied.map_or(0, |at| at.index), &self.membership, replies);
        }
    }

    /// A snapshot is installed, and openraft has not confirmed it yet.
    fn awaits_confirmation(&self) -> bool {
        self.confirmed < self.installed
    }
}

pub(crate) struct SharedMachine {
    /// The group id and replica id under which applied entries are reported to the simulation.
    name: (u64, u64),
    /// See [`StateMachine::INSTALLS_CHANGES_ONLY`].
    pub(crate) installs_changes_only: bool,
    inner: Mutex<MachineState>,
    /// Counts finished checkpoints, so that callers can wait for one.
    checkpoints: watch::Sender<u64>,
    applied_prefix: Arc<AppliedPrefix>,
    pub(crate) room: RoomGate,
}

impl SharedMachine {
    pub(crate) async fn load<S: StateMachine>(
        name: (u64, u64),
        mut machine: S,
    ) -> Result<Arc<Self>, MachineFault> {
        let loaded = StateMachine::load(&mut machine).await?;
        let membership = codec::decode_stored_membership(&loaded.membership)?;
        let applied = loaded.pos.map(log_id_at);
        let checkpoint = applied.map(|id| meta(id, membership.clone()));
        let room = RoomGate::new(machine.room_check());
        let machine = Box::new(machine);
        let state = MachineState {
            machine,
            applied,
            membership,
            confirmed: applied,
            installed: None,
            checkpoint,
            is_broken: false,
        };
        let inner = Mutex::new(state);
        let applied_prefix = Arc::new(AppliedPrefix::default());
        applied_prefix.confirm(applied);
        Ok(Arc::new(Self {
            name,
            installs_changes_only: S::INSTALLS_CHANGES_ONLY,
            inner,
            checkpoints: watch::Sender::new(0),
            applied_prefix,
            room,
        }))
    }

    pub(crate) const fn applied_prefix(&self) -> &Arc<AppliedPrefix> {
        &self.applied_prefix
    }

    /// Applies committed entries and returns the replies to those that were new.
    pub(crate) async fn apply(
        &self,
        mut batch: Vec<Entry>,
        observer: Option<Arc<dyn ApplyObserver>>,
    ) -> Result<Vec<Proposed>, MachineFault> {
        let mut inner = self.inner.lock().await;
        if inner.is_broken {
            return Err(MachineFault::Broken);
        }
        // Both openraft and the fast path apply entries, so skip those that are already applied. A
        // gap is an error, because it would lose a write.
        let next = inner.applied.map_or(0, |at| at.index + 1);
        batch.retain(|entry| entry.log_id.index >= next);
        for (expected, entry) in (next..).zip(&batch) {
            if entry.log_id.index != expected {
                return Err(MachineFault::Gap { expected, found: entry.log_id.index });
            }
        }
        let mut replies = vec![];
        let positions: Vec<LogPos> = batch.iter().map(|entry| pos_of(&entry.log_id)).collect();
        if let Some(last) = positions.last() {
            inner.is_broken = true;
            self.applied_prefix.begin_batch(last.index);
            let entries = batch.into_iter().map(|entry| self.convert(&mut inner, entry)).collect();
            replies = inner.machine.apply(entries).await?;
            if replies.len() != positions.len() {
                let entries = positions.len();
                let replies = replies.len();
                return Err(MachineFault::Replies { entries, replies });
            }
            inner.applied = Some(log_id_at(*last));
            inner.is_broken = false;
            self.applied_prefix.raise(inner.applied);
        }
        let done = positions.into_iter().zip(replies).map(|(pos, reply)| Proposed { pos, reply });
        let done: Vec<Proposed> = done.collect();
        inner.report(observer, &done);
        Ok(done)
    }

    /// Converts an entry to the form that the state machine takes. If it is a membership change,
    /// also records the new membership.
    fn convert(&self, inner: &mut MachineState, entry: Entry) -> ApplyEntry {
        let pos = pos_of(&entry.log_id);
        let kind = match entry.payload {
            EntryPayload::Blank => EntryKind::Blank,
            EntryPayload::Normal(command) if command.form == CommandForm::Reference => {
                EntryKind::Reference(command.bytes)
            }
            EntryPayload::Normal(command) => {
                assert_eq!(
                    command.form,
                    CommandForm::Whole,
                    "a slot is filled before it is applied"
                );
                EntryKind::Command(command.bytes)
            }
            EntryPayload::Membership(members) => {
                sim::record(|| sim::SimEvent::Members {
                    group: self.name.0,
                    index: pos.index,
                    voters: voter_sets(&members),
                });
                inner.membership = StoredMembership::new(Some(entry.log_id), members);
                EntryKind::Membership(codec::encode_stored_membership(&inner.membership))
            }
        };
        sim::record(|| sim::SimEvent::Committed {
            group: self.name.0,
            term: pos.term.0,
            index: pos.index,
            is_membership: matches!(kind, EntryKind::Membership(_)),
            voters: voter_sets(inner.membership.membership()),
        });
        self.observe(pos, &kind);
        ApplyEntry { pos, kind }
    }

    /// Reports an applied entry to the simulation.
    fn observe(&self, pos: LogPos, kind: &EntryKind) {
        let bytes: &[u8] = match kind {
            EntryKind::Blank => &[],
            EntryKind::Command(bytes) | EntryKind::Membership(bytes) => bytes,
            // A reference appears only in the replay after a restart, and lacks the command's
            // bytes. Do not report it: if this replica applied the entry before the restart, it was
            // reported then.
            EntryKind::Reference(_) => return,
        };
        let (group, replica) = self.name;
        let term = pos.term.0;
        let index = pos.index;
        sim::record(|| sim::SimEvent::Applied { group, index, term, crc: crc32c(bytes), replica });
    }

    pub(crate) async fn applied(&self) -> Option<LogId> {
        self.inner.lock().await.applied
    }

    pub(crate) async fn term_ends(&self, snapshot: &RaftSnapshot) -> Vec<LogPos> {
        self.inner.lock().await.machine.term_ends(snapshot)
    }

    pub(crate) async fn ahead(&self) -> Option<LogId> {
        self.inner.lock().await.machine.ahead().map(log_id_at)
    }

    /// Durably advances the state machine to `target`, and abandons the missing entries before it.
    /// Call this only before Raft starts.
    pub(crate) async fn skip_to(&self, target: LogId) -> Result<(), MachineFault> {
        let mut inner = self.inner.lock().await;
        inner
            .machine
            .apply(vec![ApplyEntry { pos: pos_of(&target), kind: EntryKind::Blank }])
            .await?;
        inner.machine.checkpoint().await?;
        inner.applied = Some(target);
        inner.confirmed = Some(target);
        inner.checkpoint = Some(meta(target, inner.membership.clone()));
        self.applied_prefix.install(Some(target));
        Ok(())
    }

    /// Builds a manifest, in the background if the state machine supports that. The work has its
    /// own task because openraft cancels the caller whenever a leader steps down, and a
    /// half-finished checkpoint could prevent all later ones.
    pub(crate) async fn snapshot(self: &Arc<Self>) -> io::Result<RaftSnapshot> {
        let own = Arc::clone(self);
        tokio::spawn(async move { own.describe().await }).await.map_err(io::Error::other)?
    }

    async fn describe(&self) -> io::Result<RaftSnapshot> {
        let mut inner = self.inner.lock().await;
        let described = match inner.machine.background_snapshot() {
            None => inner.machine.snapshot().await,
            Some(background) => {
                drop(inner);
                background.await
            }
        };
        Ok(described.map_err(MachineFault::Machine)?)
    }

    /// Replaces the state with a newer one. Blocks apply until done.
    pub(crate) async fn install(
        &self,
        snapshot: RaftSnapshot,
        source: impl SnapshotSource + 'static,
    ) -> Result<InstallOutcome, MachineFault> {
        let mut inner = self.inner.lock().await;
        let Some(target) = snapshot.applied.pos.map(log_id_at) else {
            return Ok(InstallOutcome::Already);
        };
        if inner.applied >= Some(target) {
            if inner.confirmed < Some(target) {
                // The state is already as new as the snapshot, but openraft does not know that. It
                // will adopt the snapshot and purge the log up to it, so the state must be made
                // durable first.
                inner.machine.checkpoint().await?;
                inner.checkpoint = Some(meta(target, inner.membership.clone()));
            }
            return Ok(InstallOutcome::Already);
        }
        let membership = codec::decode_stored_membership(&snapshot.applied.membership)?;
        inner.machine.install(snapshot, &AnySource::new(source)).await?;
        inner.applied = Some(target);
        inner.installed = Some(target);
        inner.membership = membership.clone();
        inner.checkpoint = Some(meta(target, membership));
        Ok(InstallOutcome::Now)
    }

    /// Subscribes to the number of finished checkpoints.
    pub(crate) fn checkpoints(&self) -> watch::Receiver<u64> {
        self.checkpoints.subscribe()
    }

    /// Index of the last checkpoint.
    pub(crate) async fn checkpointed(&self) -> Option<u64> {
        Some(self.inner.lock().await.checkpoint.as_ref()?.last_log_id?.index)
    }

    async fn checkpoint(&self) -> Result<SnapshotMeta, MachineFault> {
        let mut inner = self.inner.lock().await;
        // Report no checkpoint if a snapshot was installed after openraft asked for one. If
        // openraft saw an equally new checkpoint first, it would ignore the snapshot's confirmation
        // as stale.
        if inner.awaits_confirmation() || inner.is_broken {
            return Ok(SnapshotMeta::default());
        }
        let confirmed = inner.confirmed;
        let done = match inner.machine.background_checkpoint() {
            None => inner.machine.checkpoint().await?,
            Some(background) => {
                drop(inner);
                let done = background.await?;
                inner = self.inner.lock().await;
                done
            }
        };
        let membership = codec::decode_stored_membership(&done.membership)?;
        // openraft must not see a checkpoint beyond its applied index.
        let last_log_id = done.pos.map(log_id_at).min(confirmed);
        let checkpoint = SnapshotMeta { last_log_id, last_membership: membership };
        // An install may have recorded a newer checkpoint while the lock was released.
        if inner.checkpoint.as_ref().is_none_or(|known| known.last_log_id <= checkpoint.last_log_id)
        {
            inner.checkpoint = Some(checkpoint.clone());
        }
        Ok(checkpoint)
    }
}

fn meta(last: LogId, membership: StoredMembership) -> SnapshotMeta {
    SnapshotMeta { last_log_id: Some(last), last_membership: membership }
}

/// Empty snapshot data for openraft, which only needs the position. The manifest is built on send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SnapshotMarker;

pub(crate) type MarkerSnapshot = SnapshotOf<TypeConfig, SnapshotMarker>;

/// The state machine that openraft owns.
pub(crate) struct MachineAdapter {
    pub(crate) shared: Arc<SharedMachine>,
    pub(crate) observer: Option<Arc<dyn ApplyObserver>>,
}

impl RaftStateMachine<TypeConfig> for MachineAdapter {
    type SnapshotData = SnapshotMarker;
    type SnapshotBuilder = Checkpointer;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let inner = self.shared.inner.lock().await;
        Ok((inner.applied, inner.membership.clone()))
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut batches = entries.ready_chunks(RAFT_APPLY_ENTRIES_MAX);
        while let Some(batch) = batches.next().await {
            let (entries, responders): (Vec<Entry>, Vec<_>) =
                batch.into_iter().collect::<io::Result<_>>()?;
            let last = entries.last().map(|entry| entry.log_id);
            let done = self.shared.apply(entries, self.observer.clone()).await?;
            let mut inner = self.shared.inner.lock().await;
            inner.confirmed = inner.confirmed.max(last);
            self.shared.applied_prefix.confirm(last);
            // Entries that were already applied, by the fast path or through a snapshot, have no
            // reply. They are always at the start of the batch.
            let skipped = std::iter::repeat_n(None, responders.len() - done.len());
            let replies = skipped.chain(done.into_iter().map(|done| Some(done.reply)));
            for (responder, reply) in responders.into_iter().zip(replies) {
                if let Some(responder) = responder {
                    responder.send(reply.map(Vec::from));
                }
            }
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Checkpointer> {
        let inner = self.shared.inner.lock().await;
        // Take no checkpoint while openraft has yet to confirm an installed snapshot, because the
        // checkpoint would lie beyond the applied index that openraft knows.
        if !force && inner.awaits_confirmation() {
            drop(inner);
            self.shared.checkpoints.send_modify(|n| *n += 1);
            return None;
        }
        Some(Checkpointer(self.shared.clone()))
    }

    async fn get_snapshot_builder(&mut self) -> Checkpointer {
        Checkpointer(self.shared.clone())
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, _: SnapshotMarker) -> io::Result<()> {
        let mut inner = self.shared.inner.lock().await;
        if inner.applied < meta.last_log_id {
            return Err(MachineFault::NotInstalled.into());
        }
        inner.confirmed = inner.confirmed.max(meta.last_log_id);
        self.shared.applied_prefix.install(meta.last_log_id);
        inner.report(self.observer.clone(), &[]);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<MarkerSnapshot>> {
        let inner = self.shared.inner.lock().await;
        Ok(inner.checkpoint.clone().map(|meta| Snapshot { meta, snapshot: SnapshotMarker }))
    }
}

/// Makes a checkpoint in a separate task, as openraft requires.
pub(crate) struct Checkpointer(Arc<SharedMachine>);

impl RaftSnapshotBuilder<TypeConfig> for Checkpointer {
    type SnapshotData = SnapshotMarker;

    async fn build_snapshot(&mut self) -> io::Result<MarkerSnapshot> {
        let result = self.0.checkpoint().await;
        self.0.checkpoints.send_modify(|n| *n += 1);
        Ok(Snapshot { meta: result?, snapshot: SnapshotMarker })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::LogPos;
    use ogee_common::id::Term;

    /// Has applied five entries, durably.
    struct Still;

    fn five() -> Applied {
        Applied { pos: Some(LogPos { term: Term(1), index: 5 }), ..Applied::default() }
    }

    impl StateMachine for Still {
        async fn load(&mut self) -> Result<Applied, StateMachineError> {
            Ok(five())
        }

        async fn apply(
            &mut self,
            entries: Vec<ApplyEntry>,
        ) -> Result<Vec<Bytes>, StateMachineError> {
            Ok(vec![Bytes::new(); entries.len()])
        }

        async fn checkpoint(&mut self) -> Result<Applied, StateMachineError> {
            Ok(five())
        }

        async fn snapshot(&mut self) -> Result<RaftSnapshot, StateMachineError> {
            unreachable!("nobody asks")
        }

        async fn install(
            &mut self,
            _: RaftSnapshot,
            _: &(impl SnapshotSource + 'static),
        ) -> Result<(), StateMachineError> {
            unreachable!("nobody asks")
        }
    }

    #[tokio::test]
    async fn apply_skips_a_repeat_and_refuses_a_gap() {
        let machine = SharedMachine::load((1, 1), Still).await.expect("load");
        let blank =
            |index| Entry { log_id: LogId::new(1.into(), index), payload: EntryPayload::Blank };
        let apply = |indexes: [u64; 2]| machine.apply(indexes.map(blank).into(), None);
        assert!(matches!(apply([7, 8]).await, Err(MachineFault::Gap { expected: 6, found: 7 })));
        assert!(matches!(apply([6, 8]).await, Err(MachineFault::Gap { expected: 7, found: 8 })));
        assert_eq!(apply([5, 6]).await.expect("no gap").len(), 1);
    }

    /// If openraft has seen an equally new checkpoint, it ignores the confirmation as stale and
    /// never adopts the snapshot's metadata.
    #[tokio::test]
    async fn a_checkpoint_says_nothing_of_a_snapshot_that_was_not_confirmed() {
        let machine = SharedMachine::load((1, 1), Still).await.expect("load");
        assert_eq!(
            machine.checkpoint().await.expect("checkpoint").last_log_id.map(|at| at.index),
            Some(5)
        );
        {
            let mut inner = machine.inner.lock().await;
            inner.installed = inner.applied;
            inner.confirmed = None;
        }
        assert_eq!(machine.checkpoint().await.expect("checkpoint").last_log_id, None);
    }
}
