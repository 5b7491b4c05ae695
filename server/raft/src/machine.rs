//! Shares the state machine between openraft, [`crate::proposals`], the network and snapshot
//! installs.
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
    Applied, ApplyEntry, EntryKind, LogPos, Proposed, RaftSnapshot, StateMachine, StateMachineError,
};
use crate::codec::{self, CodecError};
use crate::proposals::Proposals;
use crate::settled::AppliedPrefix;
use crate::snapshot::ReplicaSource;
use crate::types::{
    CommandForm, Entry, LogId, Membership, SnapshotMeta, StoredMembership, TypeConfig, log_id_at,
    pos_of,
};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{Stream, StreamExt};
use ogee_common::checksum::crc32c;
use ogee_common::limits::RAFT_APPLY_ENTRIES_MAX;
use ogee_common::sim;
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::type_config::alias::SnapshotOf;
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder, Snapshot};
use std::io;
use std::sync::Arc;
use tokio::sync::{Mutex, watch};

type Call<'a, T> = BoxFuture<'a, Result<T, StateMachineError>>;

/// An object-safe [`StateMachine`].
trait AnyMachine: Send + Sync {
    fn apply(&mut self, entries: Vec<ApplyEntry>) -> Call<'_, Vec<Bytes>>;
    fn checkpoint(&mut self) -> Call<'_, Applied>;
    fn background_checkpoint(&self) -> Option<Call<'static, Applied>>;
    fn snapshot(&mut self) -> Call<'_, RaftSnapshot>;
    fn background_snapshot(&self) -> Option<Call<'static, RaftSnapshot>>;
    fn install<'a>(&'a mut self, snapshot: RaftSnapshot, source: &'a ReplicaSource)
    -> Call<'a, ()>;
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

    fn install<'a>(
        &'a mut self,
        snapshot: RaftSnapshot,
        source: &'a ReplicaSource,
    ) -> Call<'a, ()> {
        Box::pin(StateMachine::install(self, snapshot, source))
    }
}

/// The state machine failed or broke its contract.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MachineFault {
    #[error("read the membership that the state machine kept")]
    Membership(#[from] CodecError),
    #[error("the state machine answered {replies} of {entries} entries")]
    Replies { entries: usize, replies: usize },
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
    /// The position that openraft knows. It may lag `applied`.
    confirmed: Option<LogId>,
    /// The position of the last installed snapshot.
    installed: Option<LogId>,
    checkpoint: Option<SnapshotMeta>,
    /// A batch failed halfway, so `applied` is wrong.
    is_broken: bool,
}

impl MachineState {
    /// A snapshot is installed, and openraft has not confirmed it yet.
    fn awaits_confirmation(&self) -> bool {
        self.confirmed < self.installed
    }
}

pub(crate) struct SharedMachine {
    /// Group and replica, for a simulation.
    name: (u64, u64),
    inner: Mutex<MachineState>,
    /// Counts finished checkpoints, so that callers can wait for one.
    checkpoints: watch::Sender<u64>,
    settled: Arc<AppliedPrefix>,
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
        let settled = Arc::new(AppliedPrefix::default());
        settled.confirm(applied);
        Ok(Arc::new(Self { name, inner, checkpoints: watch::Sender::new(0), settled }))
    }

    pub(crate) const fn settled(&self) -> &Arc<AppliedPrefix> {
        &self.settled
    }

    /// Applies committed entries, in log order and without gaps. Reports the replies to
    /// `proposals`.
    pub(crate) async fn apply(
        &self,
        mut batch: Vec<Entry>,
        proposals: &Proposals,
    ) -> Result<(), MachineFault> {
        let mut inner = self.inner.lock().await;
        if inner.is_broken {
            return Err(MachineFault::Broken);
        }
        batch.retain(|entry| inner.applied.is_none_or(|at| entry.log_id.index > at.index));
        let mut replies = vec![];
        let positions: Vec<LogPos> = batch.iter().map(|entry| pos_of(&entry.log_id)).collect();
        if let Some(last) = positions.last() {
            inner.is_broken = true;
            let entries = batch.into_iter().map(|entry| self.convert(&mut inner, entry)).collect();
            replies = inner.machine.apply(entries).await?;
            if replies.len() != positions.len() {
                let entries = positions.len();
                let replies = replies.len();
                return Err(MachineFault::Replies { entries, replies });
            }
            inner.applied = Some(log_id_at(*last));
            inner.is_broken = false;
            self.settled.raise(inner.applied);
        }
        let done = positions.into_iter().zip(replies).map(|(pos, reply)| Proposed { pos, reply });
        proposals.applied(inner.applied.map_or(0, |at| at.index), &inner.membership, done);
        Ok(())
    }

    /// An entry as the state machine gets it. Notes a new membership.
    fn convert(&self, inner: &mut MachineState, entry: Entry) -> ApplyEntry {
        let pos = pos_of(&entry.log_id);
        let kind = match entry.payload {
            EntryPayload::Blank => EntryKind::Blank,
            EntryPayload::Normal(command) if command.form == CommandForm::Reference => {
                EntryKind::Reference(command.bytes)
            }
            EntryPayload::Normal(command) => EntryKind::Command(command.bytes),
            EntryPayload::Membership(members) => {
                self.observe_members(pos, &members);
                inner.membership = StoredMembership::new(Some(entry.log_id), members);
                EntryKind::Membership(codec::encode_stored_membership(&inner.membership))
            }
        };
        self.observe(pos, &kind);
        ApplyEntry { pos, kind }
    }

    /// Reports an applied entry to the simulation.
    fn observe(&self, pos: LogPos, kind: &EntryKind) {
        let bytes: &[u8] = match kind {
            EntryKind::Blank => &[],
            EntryKind::Command(bytes) | EntryKind::Membership(bytes) => bytes,
            // If the simulation saw this entry at all, it did so before the restart.
            EntryKind::Reference(_) => return,
        };
        let (group, replica) = self.name;
        let term = pos.term.0;
        let index = pos.index;
        sim::record(|| sim::SimEvent::Applied { group, index, term, crc: crc32c(bytes), replica });
    }

    /// Reports the new voters to the simulation.
    fn observe_members(&self, pos: LogPos, members: &Membership) {
        sim::record(|| {
            let mut voters = [0; sim::VOTERS_MAX];
            voters.iter_mut().zip(members.voter_ids()).for_each(|(place, id)| *place = id);
            sim::SimEvent::Members { group: self.name.0, index: pos.index, voters }
        });
    }

    pub(crate) async fn applied(&self) -> Option<LogId> {
        self.inner.lock().await.applied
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
            Some(aside) => {
                drop(inner);
                aside.await
            }
        };
        Ok(described.map_err(MachineFault::Machine)?)
    }

    /// Replaces the state with a newer one. Blocks apply until done.
    pub(crate) async fn install(
        &self,
        snapshot: RaftSnapshot,
        source: &ReplicaSource,
    ) -> Result<InstallOutcome, MachineFault> {
        let mut inner = self.inner.lock().await;
        let Some(target) = snapshot.applied.pos.map(log_id_at) else {
            return Ok(InstallOutcome::Already);
        };
        if inner.applied >= Some(target) {
            if inner.confirmed < Some(target) {
                // openraft will adopt the snapshot and purge the log up to it.
                inner.machine.checkpoint().await?;
                inner.checkpoint = Some(meta(target, inner.membership.clone()));
            }
            return Ok(InstallOutcome::Already);
        }
        let membership = codec::decode_stored_membership(&snapshot.applied.membership)?;
        inner.machine.install(snapshot, source).await?;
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
        // A snapshot was installed since openraft asked. If openraft first saw an equally new
        // checkpoint, it would ignore the snapshot's confirmation as stale.
        if inner.awaits_confirmation() || inner.is_broken {
            return Ok(SnapshotMeta::default());
        }
        let confirmed = inner.confirmed;
        let done = match inner.machine.background_checkpoint() {
            None => inner.machine.checkpoint().await?,
            Some(aside) => {
                drop(inner);
                let done = aside.await?;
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
pub(crate) struct MachineAdapter(pub(crate) Arc<SharedMachine>, pub(crate) Arc<Proposals>);

impl RaftStateMachine<TypeConfig> for MachineAdapter {
    type SnapshotData = SnapshotMarker;
    type SnapshotBuilder = Checkpointer;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let inner = self.0.inner.lock().await;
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
            self.0.apply(entries, &self.1).await?;
            let mut inner = self.0.inner.lock().await;
            inner.confirmed = inner.confirmed.max(last);
            self.0.settled.confirm(last);
            responders.into_iter().flatten().for_each(|responder| responder.send(()));
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Checkpointer> {
        let inner = self.0.inner.lock().await;
        // openraft must not see a checkpoint beyond its applied index before the confirmation.
        if !force && inner.awaits_confirmation() {
            drop(inner);
            self.0.checkpoints.send_modify(|n| *n += 1);
            return None;
        }
        Some(Checkpointer(self.0.clone()))
    }

    async fn get_snapshot_builder(&mut self) -> Checkpointer {
        Checkpointer(self.0.clone())
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, _: SnapshotMarker) -> io::Result<()> {
        let mut inner = self.0.inner.lock().await;
        if inner.applied < meta.last_log_id {
            return Err(MachineFault::NotInstalled.into());
        }
        inner.confirmed = inner.confirmed.max(meta.last_log_id);
        self.0.settled.install(meta.last_log_id);
        self.1.applied(inner.applied.map_or(0, |at| at.index), &inner.membership, []);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<MarkerSnapshot>> {
        let inner = self.0.inner.lock().await;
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
    use crate::api::{LogPos, SnapshotSource};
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
