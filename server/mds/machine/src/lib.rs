//! The MDS's replicated state machine: rows in a metadata store, changed by Raft log commands.
//!
//! The Raft layer drives [`MdsMachine`]; the service reads the rows through [`SharedRows`]. Time,
//! randomness, liveness and gRPC stay outside this crate. Invariants:
//! - One batch holds an entry's changes and its log position, so after a crash the rows reflect a
//!   prefix of the log.
//! - Batches are not synced individually. [`MdsMachine::checkpoint`] syncs, and the log replays
//!   whatever a crash loses.
//! - A reader never sees a partially applied command.
//!
//! Each feature has a folder. The service crate `ogee-mds` has a module of the same name with the
//! feature's calls, except that its `tasks` serves our `service_tasks`.
//!
//! | folder | feature |
//! | --- | --- |
//! | [`volumes`] | folders and names, options, keys, the trash, restores |
//! | [`attach`] | attach epochs, segment placement, live migration |
//! | [`snapshots`] | snapshots, group snapshots, clones and rollback |
//! | [`layers`] | ancestry, flattening, garbage collection, and the tasks for copysets |
//! | [`placement`] | pools, copysets, replica moves, failover and salvage |
//! | [`chunkservers`] | identities, disks, scrub orders and maintenance |
//! | [`pool_moves`] | moving a volume to another pool |
//! | [`mirrors`] | volumes that are mirrored to or from another cluster |
//! | [`nvme`] | NVMe/TCP exports, their gateways and owners |
//! | [`policies`] | scheduled snapshots, backups and mirrors |
//! | [`service_tasks`] | work for daemons such as snapclone |
//! | [`repositories`] | backup repositories and their secrets |
//! | [`vms`] | the state volumes of VMs, and where VMs should run |
//! | [`notify`] | notification targets, and what they have been told |
//! | [`access`] | members, host groups, tenants and peers |
//! | [`cluster`] | MDS nodes, the feature level, the metadata version and events |
//! | [`recovery`] | replacing lost or outdated metadata |
//!
//! Within a folder, `mod.rs` states the feature's invariants and has the queries that other
//! features need, `rows.rs` has its rows, `commands.rs` changes them, and `hooks.rs` reacts to the
//! commands of other features. Small features keep their commands in `mod.rs`. Queries never call
//! commands, so no files import each other in a circle, which `common/tests/tidy.rs` checks.
//!
//! The remaining files serve all features. [`command`] lists the commands, [`apply`] dispatches
//! them, and [`outcome`] and [`refusal`] are their answers. [`tables`] numbers the row types,
//! [`tx`] reads and writes them, and [`relations`] checks them against each other in tests.

#![allow(missing_docs, reason = "only the MDS uses this crate, and many fields explain themselves")]
#![allow(rustdoc::private_intra_doc_links, reason = "invariants name private limits")]

pub mod access;
pub mod apply;
pub mod attach;
pub mod audit;
pub mod chunkservers;
pub mod cluster;
pub mod codec;
pub mod command;
#[doc(hidden)]
pub mod fuzzing;
pub mod key;
pub mod layers;
pub mod limits;
pub mod mirrors;
pub mod notify;
pub mod nvme;
pub mod outcome;
pub mod placement;
pub mod policies;
pub mod pool_moves;
pub mod recovery;
pub mod refusal;
pub mod relations;
pub mod repositories;
pub mod resident;
pub mod row;
pub mod service_tasks;
pub mod snapshots;
pub mod tables;
#[doc(hidden)]
pub mod test_machine;
#[cfg(test)]
mod tests;
pub mod tx;
pub mod vms;
pub mod volumes;

use crate::cluster::level;
use crate::cluster::rows::{ClusterRow, LeadRow, LevelRow, MetadataVersion, VersionRow};
use crate::command::{Envelope, encode_answer};
use crate::mirrors::refusal::MirrorRefusal;
use crate::nvme::refusal::NvmeRefusal;
use crate::nvme::rows::NvmeRows;
use crate::outcome::CommandOutcome;
use crate::pool_moves::refusal::PoolMoveRefusal;
use crate::recovery::dump;
use crate::refusal::CommandRefusal;
use crate::relations::Checker;
use crate::resident::{ChunkserverAddresses, Resident, ResidentUpdate, VolumeTotals};
use crate::row::{AppliedRow, CounterRow, Row};
use crate::tables::TABLES;
use crate::tx::{RowError, Tx, decode_row};
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use ogee_common::id::Term;
use ogee_common::sim;
use ogee_disk::meta::{Durability, MetaStore, StoreError, StoreErrorKind, Table};
use ogee_raft::{
    Applied, ApplyEntry, EntryKind, FetchHandler, LogPos, RaftSnapshot, SnapshotSource,
    StateMachine, StateMachineError,
};
use parking_lot::RwLock;
use std::sync::Arc;
use tokio::sync::watch;

/// Entries applied between two yields, so that a long batch does not hold up Raft's heartbeats.
const ENTRIES_AT_ONCE: usize = 32;

/// Why a command stopped early.
#[derive(Debug)]
pub enum Halt {
    /// The command is refused and has no effect.
    Refused(Box<CommandRefusal>),
    /// Fatal for this replica.
    Rows(RowError),
}

impl From<CommandRefusal> for Halt {
    fn from(refusal: CommandRefusal) -> Self {
        Self::Refused(Box::new(refusal))
    }
}

impl From<NvmeRefusal> for Halt {
    fn from(refusal: NvmeRefusal) -> Self {
        CommandRefusal::Nvme(refusal).into()
    }
}

impl From<MirrorRefusal> for Halt {
    fn from(refusal: MirrorRefusal) -> Self {
        CommandRefusal::Mirror(refusal).into()
    }
}

impl From<PoolMoveRefusal> for Halt {
    fn from(refusal: PoolMoveRefusal) -> Self {
        CommandRefusal::PoolMove(refusal).into()
    }
}

impl From<RowError> for Halt {
    fn from(error: RowError) -> Self {
        Self::Rows(error)
    }
}

/// The result of a step of a command. Without `T`, that of a whole command.
pub type Step<T = CommandOutcome> = Result<T, Halt>;

/// Turns a refusal into `None`. Use this instead of `.ok()`: a replica that continued after a
/// failed read would apply the command differently from the others.
pub fn unless_refused<T>(step: Step<T>) -> Result<Option<T>, RowError> {
    match step {
        Ok(value) => Ok(Some(value)),
        Err(Halt::Refused(_)) => Ok(None),
        Err(Halt::Rows(error)) => Err(error),
    }
}

/// The rows, shared by the machine, which writes, and the service, which reads.
pub struct SharedRows {
    store: Arc<dyn MetaStore>,
    /// Held for writing while a command changes the store.
    resident: RwLock<Resident>,
    nvme_changes: watch::Sender<()>,
}

impl SharedRows {
    pub fn new(store: Arc<dyn MetaStore>) -> Arc<Self> {
        Arc::new(Self { store, resident: RwLock::default(), nvme_changes: watch::Sender::new(()) })
    }

    /// Reads rows as they are between two commands. `read` must not block or wait.
    pub fn read<T>(&self, read: impl FnOnce(&Tx<'_>) -> T) -> T {
        read(&Tx::for_reader(&*self.store, &self.resident.read().tables))
    }

    /// Reads the sums over all volumes. Must not be called inside [`SharedRows::read`], or the
    /// reverse, because both take the same lock and could deadlock.
    pub fn volume_totals<T>(&self, read: impl FnOnce(&VolumeTotals) -> T) -> T {
        read(&self.resident.read().volumes)
    }

    /// The addresses of the chunkservers. Must not be called inside [`SharedRows::read`], which
    /// holds the same lock.
    pub fn addresses(&self) -> Result<Arc<ChunkserverAddresses>, RowError> {
        let resident = self.resident.read();
        resident.addresses(&Tx::for_reader(&*self.store, &resident.tables))
    }

    /// All NVMe exports and gateways. Must not be called inside [`SharedRows::read`], which holds
    /// the same lock.
    pub fn nvme(&self) -> Arc<NvmeRows> {
        self.resident.read().nvme.clone()
    }

    /// Like [`SharedRows::read`], with the exports of the same moment.
    pub fn read_nvme<T>(&self, read: impl FnOnce(&Tx<'_>, &NvmeRows) -> T) -> T {
        let resident = self.resident.read();
        read(&Tx::for_reader(&*self.store, &resident.tables), &resident.nvme)
    }

    /// Signals each later command that changes [`SharedRows::nvme`].
    pub fn nvme_changes(&self) -> watch::Receiver<()> {
        self.nvme_changes.subscribe()
    }

    /// Rebuilds what readers find in memory from the store.
    pub fn load_resident(&self) -> Result<(), RowError> {
        *self.resident.write() = Resident::load(&*self.store)?;
        Ok(())
    }

    /// Takes a Raft snapshot. With many volumes this takes a second, but does not block commands.
    async fn describe(self: Arc<Self>) -> Result<RaftSnapshot, StateMachineError> {
        let (manifest, applied) =
            blocking("dump metadata", move || dump::manifest(&*self.store)).await?;
        Ok(RaftSnapshot { applied: applied.to_raft(), manifest })
    }

    /// A point-in-time copy of the metadata: cluster id, version, and pages of rows. Omits this
    /// node's log position and the cached answers.
    pub async fn copy(
        self: Arc<Self>,
    ) -> Result<([u8; 16], MetadataVersion, Vec<Bytes>), StateMachineError> {
        blocking("copy metadata", move || {
            let extra = [ClusterRow::TABLE, LeadRow::TABLE, VersionRow::TABLE, CounterRow::TABLE];
            let is_copied = |t: &Table| recovery::is_taken(t.number) || extra.contains(t);
            let tables: Vec<Table> = TABLES.iter().copied().filter(is_copied).collect();
            let mut cluster = None;
            let mut lead = None;
            let mut version = None;
            let pages = dump::pages(&*self.store, &tables, &mut |table, value| {
                let last = match table {
                    t if t == ClusterRow::TABLE.number => &mut cluster,
                    // Leads are sorted by number, so the last one is current.
                    t if t == LeadRow::TABLE.number => &mut lead,
                    t if t == VersionRow::TABLE.number => &mut version,
                    _ => return,
                };
                *last = Some(value.to_vec());
            })?;
            let cluster = decode_found::<ClusterRow>(cluster)?.map_or([0; 16], |row| row.cluster);
            let tag = decode_found::<LeadRow>(lead)?.map_or([0; 16], |row| row.tag);
            let VersionRow { lead, revision } = decode_found(version)?.unwrap_or_default();
            Ok((cluster, MetadataVersion { lead, tag, revision }, pages))
        })
        .await
    }

    /// Counts the rows of a table. Scans a consistent view without blocking commands.
    pub fn count<R: Row>(&self) -> Result<u64, StoreError> {
        let mut rows = 0;
        self.store.dump(&[R::TABLE], &mut |_, _, _| {
            rows += 1;
            true
        })?;
        Ok(rows)
    }
}

fn decode_found<R: Row>(value: Option<Vec<u8>>) -> Result<Option<R>, RowError> {
    value.map(|value| decode_row(&value)).transpose()
}

/// The manifest holds all rows, so there is nothing to fetch.
impl FetchHandler for SharedRows {
    fn fetch(&self, _request: Bytes) -> BoxFuture<'_, Result<Bytes, StateMachineError>> {
        let unsupported = std::io::Error::from(std::io::ErrorKind::Unsupported);
        std::future::ready(Err(failed("fetch from an MDS node", unsupported))).boxed()
    }
}

impl AppliedRow {
    fn to_raft(&self) -> Applied {
        let pos = self.pos.map(|(term, index)| LogPos { term: Term(term), index });
        Applied { pos, membership: Bytes::from(self.membership.clone()) }
    }
}

fn failed(
    verb: &'static str,
    source: impl std::error::Error + Send + Sync + 'static,
) -> StateMachineError {
    StateMachineError { verb, source: Box::new(source) }
}

pub struct MdsMachine {
    shared: Arc<SharedRows>,
    applied: AppliedRow,
    checker: Option<Checker>,
}

impl MdsMachine {
    /// The caller must call [`StateMachine::load`] next.
    pub fn new(shared: Arc<SharedRows>) -> Self {
        Self { shared, applied: AppliedRow::default(), checker: Checker::if_enabled() }
    }

    /// Applies one entry and returns its encoded answer.
    fn apply_entry(&mut self, entry: &ApplyEntry) -> Result<Bytes, RowError> {
        if self.applied.pos.is_some_and(|(_, index)| entry.pos.index <= index) {
            return Ok(Bytes::new()); // Already applied; no caller waits for a replayed entry.
        }
        let mut applied = self.applied.clone();
        applied.pos = Some((entry.pos.term.0, entry.pos.index));
        let shared = self.shared.clone();
        let mut tx = Tx::new(&*shared.store);
        let mut reply = Bytes::new();
        match &entry.kind {
            EntryKind::Blank => {}
            EntryKind::Membership(membership) => applied.membership = membership.to_vec(),
            EntryKind::Reference(_) => return Err(RowError::Placed),
            EntryKind::Command(command) => {
                let envelope = Envelope::decode(command)?;
                let answer = apply::apply(&mut tx, &envelope)?;
                if answer.is_err() {
                    tx = Tx::new(&*shared.store);
                }
                if let Some(checker) = &mut self.checker {
                    checker.after_command(&tx, &envelope.command);
                }
                if let (Some(who), true) = (&envelope.caller, tx.changed() > 0) {
                    let command = audit::brief(&envelope.command);
                    tracing::info!(
                        target: "audit",
                        %who,
                        index = entry.pos.index,
                        %command,
                        "committed"
                    );
                }
                tracing::debug!(target: "controlpath", index = entry.pos.index, rows = tx.changed(), "applied");
                reply = encode_answer(&answer).into();
            }
        }
        tx.put(&(), &applied);
        let update = ResidentUpdate::of(&tx)?;
        let batch = tx.into_batch();
        {
            let mut resident = shared.resident.write();
            shared.store.write(batch, Durability::Deferred)?;
            shared.nvme_changes.send_if_modified(|()| update.nvme.is_some());
            resident.update(update);
        }
        self.applied = applied;
        Ok(reply)
    }
}

/// Runs a blocking call of the store away from the event loop.
async fn blocking<T: Send + 'static>(
    verb: &'static str,
    call: impl FnOnce() -> Result<T, RowError> + Send + 'static,
) -> Result<T, StateMachineError> {
    let result = sim::spawn_blocking(call).await.map_err(|e| failed(verb, e))?;
    result.map_err(|e| failed(verb, e))
}

impl StateMachine for MdsMachine {
    async fn load(&mut self) -> Result<Applied, StateMachineError> {
        let shared = self.shared.clone();
        let row = blocking("load metadata", move || {
            // After a process crash the rows may not be durable. Sync before they count as a
            // checkpoint.
            shared.store.sync()?;
            let tx = Tx::new(&*shared.store);
            level::check(level::of(&tx)?)?;
            shared.load_resident()?;
            tx.get::<AppliedRow>(&())
        });
        if let Some(row) = row.await? {
            self.applied = row;
        }
        Ok(self.applied.to_raft())
    }

    async fn apply(&mut self, entries: Vec<ApplyEntry>) -> Result<Vec<Bytes>, StateMachineError> {
        let mut replies = Vec::with_capacity(entries.len());
        for entry in &entries {
            let reply = self.apply_entry(entry);
            replies.push(reply.map_err(|e| failed("apply a metadata command", e))?);
            if replies.len().is_multiple_of(ENTRIES_AT_ONCE) {
                tokio::task::yield_now().await;
            }
        }
        Ok(replies)
    }

    async fn checkpoint(&mut self) -> Result<Applied, StateMachineError> {
        let shared = self.shared.clone();
        blocking("checkpoint metadata", move || Ok(shared.store.sync()?)).await?;
        Ok(self.applied.to_raft())
    }

    fn background_checkpoint(
        &self,
    ) -> Option<BoxFuture<'static, Result<Applied, StateMachineError>>> {
        let shared = self.shared.clone();
        let applied = self.applied.to_raft();
        let sync = move || match shared.store.sync() {
            Ok(()) => Ok(applied),
            // If the disk is full, report no progress, so that the log keeps its entries until a
            // later checkpoint succeeds.
            Err(error) if error.kind() == StoreErrorKind::NoSpace => Ok(Applied::default()),
            Err(error) => Err(error.into()),
        };
        Some(blocking("checkpoint metadata", sync).boxed())
    }

    async fn snapshot(&mut self) -> Result<RaftSnapshot, StateMachineError> {
        self.shared.clone().describe().await
    }

    fn background_snapshot(
        &self,
    ) -> Option<BoxFuture<'static, Result<RaftSnapshot, StateMachineError>>> {
        Some(self.shared.clone().describe().boxed())
    }

    async fn install(
        &mut self,
        snapshot: RaftSnapshot,
        _source: &(impl SnapshotSource + 'static),
    ) -> Result<(), StateMachineError> {
        let verb = "read a metadata snapshot";
        let rows = blocking(verb, move || Ok(dump::read_manifest(&snapshot.manifest))).await?;
        let rows = rows.map_err(|e| failed(verb, e))?;
        let shared = self.shared.clone();
        let row = blocking("install metadata", move || {
            // Check before changing anything, because a replica keeps running with its old rows
            // after a failed install.
            if let Some(row) = rows.iter().find(|row| row.table == LevelRow::TABLE.number) {
                level::check(decode_row::<LevelRow>(&row.value)?.0)?;
            }
            let mut resident = shared.resident.write();
            shared.store.replace_all(TABLES, rows)?;
            // If loading fails, readers must go to the store and not see the old rows.
            *resident = Resident::default();
            *resident = Resident::load(&*shared.store)?;
            Tx::new(&*shared.store).expect::<AppliedRow>(&())
        });
        self.checker = Checker::if_enabled();
        self.applied = row.await?;
        Ok(())
    }
}
