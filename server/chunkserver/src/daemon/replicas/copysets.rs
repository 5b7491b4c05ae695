//! The copyset replicas that this process hosts.
//!
//! Invariants:
//! - An empty replica is created only when the MDS orders it. Its row in the `replica` table is
//!   durable before its Raft group opens.
//! - A replica that the MDS expects but the table lacks was lost with its disk. It is reported and
//!   **not** recreated (INV: a replica id is never reused).
//! - A replica is reported only once its group is initialised, because the report revokes the
//!   permission to create it.
//! - A damaged or missing replica is *failed*. It stops while the disk's other replicas continue,
//!   and the MDS has it deleted and rebuilt under a new id. Until then others can repair from it.
//! - A replica that went back in time refuses clients until the MDS ends its salvage, also after a
//!   restart without the MDS.

use super::retirement::{MemberFetch, Retirements};
use crate::copyset::retirement::RetirementRequest;
use crate::copyset::{CopysetFetch, CopysetMachine};
use crate::daemon::disk::older_copy;
use crate::daemon::disk::replica_tables::{
    ALONE, TABLE_DROPPING, TABLE_QUARANTINED, TABLE_REPLICA, TABLE_SALVAGING,
};
use crate::daemon::error::{Cause, DaemonError, DaemonErrorKind, Result};
use crate::limits::LONG_STEP;
use crate::store::error::with_causes;
use crate::store::extent::BlockSet;
use crate::store::{
    ChunkStore, ChunkStoreError, ChunkStoreErrorKind, CopysetStore, FullDiskRole, ReplicaFault,
    SpaceState,
};
use ogee_common::id::{CopysetId, ReplicaId};
use ogee_common::{clock, failpoint, sim};
use ogee_disk::{Batch, Durability, MetaStore};
use ogee_jobs::{JobStep, Jobs};
use ogee_proto::mds;
use ogee_raft::api::FetchHandler;
use ogee_raft::{
    GroupStatus, Members, OpenError, RaftGroup, RaftProcess, Restart, WalError, WalErrorKind,
};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

const ROW_VERSION: u8 = 1;
/// Poll interval while a replica closes.
const CLOSE_POLL: std::time::Duration = std::time::Duration::from_millis(20);
/// Time budget per heartbeat for creating replicas. Each takes several flushes and delays the next
/// heartbeat, and the MDS must not mistake a slow disk for a dead one.
const CREATE_BUDGET: std::time::Duration = std::time::Duration::from_secs(1);
/// The time after which a replica's deletion counts as stuck. Deleting a large, scattered replica
/// while guests are active can take hours.
const DELETION_TIME_MAX: std::time::Duration = std::time::Duration::from_hours(6);
/// Limit for scans of the replica tables. It exceeds the number of replicas that a chunkserver can
/// have, so no scan is cut short.
const ROWS_MAX: usize = 65_536;

#[derive(Clone)]
pub(crate) struct HostedReplica {
    pub(crate) copyset: CopysetId,
    pub(crate) replica: ReplicaId,
    pub(crate) group: RaftGroup,
    pub(crate) store: Arc<CopysetStore>,
    /// The `conf_epoch` of the last move order for this copyset. Membership reports include it, so
    /// that the MDS can tell whether a report was made before or after its order.
    pub(crate) ordered_at: Arc<AtomicU64>,
}

impl HostedReplica {
    /// Whether the replica's log or state machine failed.
    pub(crate) fn has_failed(&self) -> bool {
        self.store.fault().is_some()
            || matches!(self.group.state().borrow().status, GroupStatus::Failed(_))
    }

    /// Shuts down a replica whose store has failed without Raft noticing.
    pub(crate) async fn end_if_failed(&self) {
        let running = self.group.state().borrow().status == GroupStatus::Running;
        if running && self.store.fault().is_some() {
            tracing::error!(copyset = %self.copyset, replica = %self.replica, "a failed replica is stopped");
            self.store.stop_waiting();
            self.group.shutdown().await;
        }
    }
}

/// A replica that stays closed because its records are damaged or come from an older copy.
struct BrokenReplica {
    replica: ReplicaId,
    why: String,
    remains: Option<Remains>,
}

/// The store of a broken replica. It stays open for fetches, so that other replicas can still
/// repair their pages from it.
struct Remains {
    store: Arc<CopysetStore>,
    _fetch: Arc<dyn FetchHandler>,
    /// The members of its group, as of the last time that the MDS listed this replica among them.
    members: Members,
}

#[derive(Default)]
struct Replicas {
    open: BTreeMap<CopysetId, HostedReplica>,
    /// The copysets whose replicas have an initialised Raft group. Only these are reported to the
    /// MDS.
    ready: HashSet<CopysetId>,
    /// Replicas that are on the disk but could not be opened.
    broken: BTreeMap<CopysetId, BrokenReplica>,
    /// Replicas that the MDS expects to be on this disk, but that are missing.
    lost: HashMap<CopysetId, ReplicaId>,
    /// Copysets whose replica is being deleted, or is being reopened under a new id for a salvage.
    dropping: HashSet<CopysetId>,
    /// Copysets that are being salvaged, and so refuse clients.
    salvaging: HashSet<CopysetId>,
    retirements: Retirements,
}

impl Replicas {
    /// Returns the store of a local replica that others could still repair pages from, and the
    /// members of its Raft group. Returns `None` if the replica is empty, is not loaded, or has
    /// diverged from its group.
    fn donor(&self, copyset: CopysetId, id: ReplicaId) -> Option<(Arc<CopysetStore>, Members)> {
        let (store, group) = match self.open.get(&copyset) {
            Some(h) if h.replica != id || h.group.log_divergence().is_some() => return None,
            Some(h) => {
                (&h.store, h.group.members().into_iter().chain(h.group.learners()).collect())
            }
            None => {
                let broken = self.broken.get(&copyset).filter(|broken| broken.replica == id)?;
                broken.remains.as_ref().map(|remains| (&remains.store, remains.members.clone()))?
            }
        };
        let answers = store.state().loaded;
        (answers && !store.rows_after(None, 1).is_empty()).then(|| (store.clone(), group))
    }

    /// Removes this broken replica, but no other one of the copyset. Returns whether it was there.
    fn remove_broken(&mut self, copyset: CopysetId, replica: ReplicaId) -> bool {
        self.broken.get(&copyset).is_some_and(|b| b.replica == replica)
            && self.broken.remove(&copyset).is_some()
    }
}

pub(crate) struct Copysets {
    process: Arc<RaftProcess>,
    pub(crate) store: Arc<ChunkStore>,
    meta: Arc<dyn MetaStore>,
    path: PathBuf,
    table: Mutex<Replicas>,
    /// All background jobs of the process.
    pub(crate) jobs: Jobs,
}

impl Copysets {
    pub(crate) fn new(
        process: Arc<RaftProcess>,
        store: Arc<ChunkStore>,
        meta: Arc<dyn MetaStore>,
        path: PathBuf,
    ) -> Self {
        Self { process, store, meta, path, table: Mutex::default(), jobs: Jobs::default() }
    }

    /// Begins a step of a background job on one copyset.
    pub(crate) fn step(&self, job: &str, copyset: CopysetId) -> JobStep {
        self.jobs.begin_on(job, format!("copyset {}", copyset.0))
    }

    fn fail(&self, verb: &'static str, source: impl Into<Cause>) -> DaemonError {
        DaemonErrorKind::Disk.error(verb, &self.path, source)
    }

    fn write(&self, batch: Batch, verb: &'static str) -> Result<()> {
        self.meta.write(batch, Durability::Synced).map_err(|e| self.fail(verb, e))
    }

    /// The replica of a copyset, if it is hosted and open.
    pub(crate) fn get(&self, copyset: CopysetId) -> Option<HostedReplica> {
        self.table.lock().open.get(&copyset).cloned()
    }

    /// Like [`Copysets::get`], if clients may use the replica.
    pub(crate) fn serving(&self, copyset: CopysetId) -> Option<HostedReplica> {
        let table = self.table.lock();
        table.open.get(&copyset).filter(|_| !table.salvaging.contains(&copyset)).cloned()
    }

    pub(crate) fn is_salvaging(&self, copyset: CopysetId) -> bool {
        self.table.lock().salvaging.contains(&copyset)
    }

    /// Whether a replica is being deleted, or opened again under a new id.
    pub(crate) fn is_dropping(&self) -> bool {
        !self.table.lock().dropping.is_empty()
    }

    /// Every open replica, in order.
    pub(crate) fn all(&self) -> Vec<HostedReplica> {
        self.table.lock().open.values().cloned().collect()
    }

    /// Counts replicas that stopped for a reason other than damage. If the disk has failed, the
    /// process is about to exit.
    pub(crate) fn stopped(&self) -> usize {
        self.table.lock().open.values().filter(|h| h.has_failed() && !self.is_damaged(h)).count()
    }

    /// Replicas that are damaged or missing while the disk works: the MDS has them rebuilt.
    pub(crate) fn damaged(&self) -> Vec<mds::FailedReplica> {
        let table = self.table.lock();
        let failed = |copyset: &CopysetId, replica: ReplicaId, why: &str| mds::FailedReplica {
            copyset: copyset.0,
            replica: replica.0,
            why: why.to_owned(),
        };
        let open = table.open.values().filter(|h| self.is_damaged(h));
        let open = open.map(|h| match h.group.log_divergence() {
            Some(_) => {
                failed(&h.copyset, h.replica, "it holds entries that its group has taken back")
            }
            None => failed(&h.copyset, h.replica, "its log or its metadata is damaged"),
        });
        let broken = table.broken.iter().map(|(id, b)| failed(id, b.replica, &b.why));
        let lost =
            table.lost.iter().map(|(id, replica)| failed(id, *replica, "missing from the disk"));
        // A follower that has lost acknowledged entries cannot detect that itself, so its leader
        // reports it.
        let short = table.open.values().flat_map(|h| {
            let short = h.group.reverted_logs().into_iter();
            short.map(|replica| {
                failed(&h.copyset, replica, "it has lost entries that it had acknowledged")
            })
        });
        open.chain(broken).chain(lost).chain(short).collect()
    }

    fn is_damaged(&self, hosted: &HostedReplica) -> bool {
        let log = self.process.wal().group(u64::from(hosted.copyset.0));
        hosted.store.fault() == Some(ReplicaFault::Damaged)
            || log.damaged
            || hosted.group.log_divergence().is_some()
    }

    pub(crate) async fn open_all(self: &Arc<Self>) -> Result<()> {
        let rows = |table, verb| {
            self.meta.scan_prefix(table, &[], ROWS_MAX).map_err(|e| self.fail(verb, e))
        };
        let bad_row = || self.fail("decode replica row in", BadRow);
        for (key, value) in rows(TABLE_DROPPING, "list deleted replicas in")? {
            let (copyset, replica) = decode_row(&key, &value).ok_or_else(bad_row)?;
            self.table.lock().dropping.insert(copyset);
            let this = Arc::clone(self);
            tokio::spawn(async move {
                this.run_deletion(copyset, replica, this.delete(copyset, replica)).await;
            });
        }
        let quarantined = older_copy::quarantined(&*self.meta)
            .map_err(|e| self.fail("list quarantined replicas in", e))?;
        for (key, value) in rows(TABLE_REPLICA, "list replicas in")? {
            let (copyset, replica) = decode_row(&key, &value).ok_or_else(bad_row)?;
            if quarantined.get(&copyset) == Some(&value) {
                let why = "the disk was restored from an older copy".to_owned();
                self.table
                    .lock()
                    .broken
                    .insert(copyset, BrokenReplica { replica, why, remains: None });
            } else if let Err(error) = self.open(copyset, replica).await {
                self.quarantine(copyset, replica, error).await?;
            }
        }
        Ok(())
    }

    /// Records a replica that cannot be opened as broken, so that the other replicas can start. A
    /// failed disk or a damaged metadata store is still fatal.
    async fn quarantine(
        &self,
        copyset: CopysetId,
        replica: ReplicaId,
        error: DaemonError,
    ) -> Result<()> {
        if self.store.damage().borrow().is_some() || !is_damage(&error) {
            return Err(error);
        }
        let why = with_causes(&error);
        tracing::error!(%copyset, %replica, why, "a replica cannot be opened; the MDS has it rebuilt: ogee cluster moves");
        let store = self.store.copyset(copyset);
        let remains = store.load_remains().await.ok().map(|()| {
            let fetch: Arc<dyn FetchHandler> = Arc::new(CopysetFetch::new(store.clone()));
            self.process.serve_closed(copyset.0.into(), replica, &fetch);
            Remains { store: store.clone(), _fetch: fetch, members: Members::new() }
        });
        self.table.lock().broken.insert(copyset, BrokenReplica { replica, why, remains });
        Ok(())
    }

    async fn open(&self, copyset: CopysetId, replica: ReplicaId) -> Result<HostedReplica> {
        let store = self.store.copyset(copyset);
        let machine = CopysetMachine::new(store.clone());
        let process = Arc::downgrade(&self.process);
        let fetch = Arc::new(MemberFetch { store: store.clone(), process });
        let salvage = self.meta.get(TABLE_SALVAGING, &copyset.0.to_be_bytes());
        let how = match salvage.map_err(|e| self.fail("look for a salvage in", e))? {
            Some(value) if value[..] == *ALONE => Restart::Alone,
            Some(_) => Restart::HigherTerm,
            None => Restart::Normal,
        };
        let group =
            self.process.restart_group(copyset.0.into(), replica, machine, fetch, how).await;
        let group = group.map_err(|e| self.fail("open copyset replica in", e))?;
        if how != Restart::Normal {
            failpoint::hit_with("salvage", &format_args!("restarted"));
            // This also removes the stored `ALONE` marker. It must be gone before the group gains
            // members, or the next restart would make this replica the only member again.
            self.refuse_clients(copyset)?;
        }
        let hosted = HostedReplica { copyset, replica, group, store, ordered_at: Arc::default() };
        self.table.lock().open.insert(copyset, hosted.clone());
        Ok(hosted)
    }

    fn refuse_clients(&self, copyset: CopysetId) -> Result<()> {
        self.table.lock().salvaging.insert(copyset);
        let mut batch = Batch::new();
        batch.put(TABLE_SALVAGING, &copyset.0.to_be_bytes(), &[]);
        self.write(batch, "record a salvage in")
    }

    /// Follows the MDS's salvage orders. The listed copysets refuse clients, and all others accept
    /// them again. A replica that an order names as the survivor becomes the only member of its
    /// group.
    pub(crate) fn follow_salvages(self: &Arc<Self>, orders: &[mds::Salvage]) -> Result<()> {
        let mut ended = self.table.lock().salvaging.clone();
        for order in orders {
            let copyset = CopysetId(order.copyset);
            let was_known = ended.remove(&copyset);
            // Skipping a replica that does not exist yet is safe, because it becomes a member only
            // after a later heartbeat has reported it.
            let Some(hosted) = self.get(copyset) else { continue };
            if !was_known {
                self.refuse_clients(copyset)?;
            }
            if hosted.replica.0 == order.survivor {
                let mut table = self.table.lock();
                table.dropping.insert(copyset);
                table.ready.remove(&copyset);
                table.open.remove(&copyset);
                tokio::spawn(self.clone().go_on_alone(hosted, ReplicaId(order.successor)));
            }
        }
        for copyset in ended {
            let mut batch = Batch::new();
            batch.delete(TABLE_SALVAGING, &copyset.0.to_be_bytes());
            self.write(batch, "record the end of a salvage in")?;
            self.table.lock().salvaging.remove(&copyset);
        }
        Ok(())
    }

    /// Reopens the surviving replica of a copyset as the only member of its group. It gets a new
    /// replica id, so that the old members cannot overrule it if they return.
    async fn go_on_alone(self: Arc<Self>, hosted: HostedReplica, replica: ReplicaId) {
        let copyset = hosted.copyset;
        tracing::warn!(%copyset, %replica, "the majority is lost; this replica continues alone");
        let step = self.step("salvage", copyset).may_take(LONG_STEP);
        // Ignore a failure, because this checkpoint only shortens the replay.
        let _ = hosted.group.checkpoint().await;
        self.close(copyset, Some(hosted)).await;
        let (key, value) = encode_row(copyset, replica);
        let mut batch = Batch::new();
        batch.put(TABLE_REPLICA, &key, &value);
        batch.put(TABLE_SALVAGING, &key, ALONE);
        let reopen = async {
            self.write(batch, "record a survivor in")?;
            failpoint::hit_with("salvage", &format_args!("renamed"));
            self.open(copyset, replica).await
        };
        if let Err(error) = reopen.await
            && let Err(error) = self.quarantine(copyset, replica, error).await
        {
            let error = &error as &dyn std::error::Error;
            tracing::error!(%copyset, %replica, error, "open a survivor; will retry at the next start");
            step.give_up(error);
            return;
        }
        self.table.lock().dropping.remove(&copyset);
    }

    /// Reports the log position and membership of each replica, from which the MDS chooses the
    /// survivor when a copyset has lost its majority.
    pub(crate) fn logs(&self) -> Vec<mds::ReplicaLog> {
        let log = |h: &HostedReplica| {
            let (term, index) = h.group.log_end().map_or((0, 0), |end| (end.term.0, end.index));
            // A new replica appears in its own membership only once it has received everything that
            // was written before it joined.
            let is_member = h.group.members().contains_key(&h.replica)
                || h.group.learners().contains_key(&h.replica);
            let voters =
                h.group.voter_sets().into_iter().map(|replicas| mds::VoterSet { replicas });
            let whole = is_member && term > 0;
            mds::ReplicaLog { replica: h.replica.0, term, index, voters: voters.collect(), whole }
        };
        self.all().iter().filter(|h| !h.has_failed()).map(log).collect()
    }

    /// Creates the replicas that the MDS orders. After [`CREATE_BUDGET`], the rest wait one
    /// heartbeat.
    pub(crate) async fn follow(&self, own: u32, reply: &mds::HeartbeatReply) -> Result<()> {
        // Skip the copysets that this disk is joining with a new replica. When a replica is rebuilt
        // on the same disk, the MDS's record of the copyset still lists the old replica here.
        let joining: HashSet<u32> = reply.join.iter().map(|j| j.copyset).collect();
        let wanted: Vec<&mds::Copyset> =
            reply.host.iter().filter(|c| !joining.contains(&c.id)).collect();
        self.table.lock().lost.retain(|id, _| wanted.iter().any(|c| c.id == id.0));
        let began = clock::now();
        for copyset in wanted {
            let id = CopysetId(copyset.id);
            let Some(mine) = copyset.replicas.iter().find(|r| r.chunkserver == own) else {
                continue;
            };
            let may_create = reply.create.contains(&mine.replica);
            if self.is_being_deleted(id) {
                continue;
            }
            let hosted = match self.get(id) {
                Some(hosted) if hosted.replica.0 == mine.replica => hosted,
                Some(hosted) => {
                    tracing::error!(copyset = %id, have = %hosted.replica, wanted = mine.replica, "another replica of the copyset is here");
                    continue;
                }
                None if may_create && began.elapsed() > CREATE_BUDGET => continue,
                None if may_create => self.create(id, ReplicaId(mine.replica)).await?,
                None => {
                    if self.table.lock().lost.insert(id, ReplicaId(mine.replica)).is_none() {
                        tracing::error!(copyset = %id, replica = mine.replica, "the MDS expects a replica that is not on this disk");
                    }
                    continue;
                }
            };
            if may_create {
                let members =
                    copyset.replicas.iter().map(|r| (ReplicaId(r.replica), r.chunkserver));
                let members: Members = members.collect();
                if let Err(error) = hosted.group.initialize(members).await {
                    tracing::warn!(copyset = %id, %error, "initialise copyset");
                    continue;
                }
            }
            self.table.lock().ready.insert(id);
        }
        Ok(())
    }

    /// Applies the operator's rate limit to the replicas that are being moved to this disk, and
    /// removes the limit from all other replicas.
    pub(crate) fn limit_moves(&self, joins: &[mds::Join]) {
        for hosted in self.table.lock().open.values() {
            let join = joins.iter().find(|join| join.copyset == hosted.copyset.0);
            hosted.store.move_throttle.set(join.map_or(0, |join| join.bytes_per_second));
        }
    }

    /// Tells each replica what the MDS has decided about full disks: whether it must keep accepting
    /// data if this disk is full, and whether its copyset lacks space on other disks.
    pub(crate) fn note_space(&self, reply: &mds::HeartbeatReply) {
        for (id, hosted) in &self.table.lock().open {
            hosted.store.set_full_disk_role(match () {
                () if reply.needed.contains(&id.0) => FullDiskRole::Needed,
                () if reply.fitting.contains(&id.0) => FullDiskRole::Fitting,
                () => FullDiskRole::Spared,
            });
        }
        for &mds::PurgeLog { copyset, behind_at, upto } in &reply.purge_logs {
            if let Some(HostedReplica { group, .. }) = self.get(CopysetId(copyset))
                && (group.purged_index()..upto).contains(&behind_at)
            {
                tokio::spawn(async move { group.purge_log(upto).await });
            }
        }
        let mds::HeartbeatReply { full, low_space: low, .. } = reply;
        let space = |copyset: u32| match (full.contains(&copyset), low.contains(&copyset)) {
            (true, _) => SpaceState::Full,
            (false, true) => SpaceState::Low,
            (false, false) => SpaceState::Available,
        };
        let note = |h: &&HostedReplica| h.store.note_copyset_space(space(h.copyset.0));
        if self.table.lock().open.values().filter(note).count() == 0 {
            return;
        }
        if !full.is_empty() {
            tracing::warn!(
                copysets = full.len(),
                "copysets that need a full disk: they take no new data"
            );
        } else if !low.is_empty() {
            tracing::warn!(copysets = low.len(), "copysets low on space: only guests may add data");
        } else {
            tracing::info!("all copysets have space again");
        }
    }

    /// Whether a replica is being deleted or awaits deletion.
    fn is_being_deleted(&self, copyset: CopysetId) -> bool {
        let table = self.table.lock();
        table.dropping.contains(&copyset) || table.broken.contains_key(&copyset)
    }

    /// Like [`Copysets::follow`], for replicas that join existing groups.
    pub(crate) async fn join(&self, wanted: &[mds::Join]) -> Result<()> {
        let began = clock::now();
        for join in wanted {
            let id = CopysetId(join.copyset);
            if self.is_being_deleted(id) {
                continue;
            }
            match self.get(id) {
                Some(hosted) if hosted.replica.0 == join.replica => {}
                Some(hosted) => {
                    tracing::info!(copyset = %id, have = %hosted.replica, wanted = join.replica, "an old replica must be deleted first");
                    continue;
                }
                None if join.create && began.elapsed() > CREATE_BUDGET => continue,
                None if join.create => {
                    self.create(id, ReplicaId(join.replica)).await?;
                }
                None => {
                    tracing::error!(copyset = %id, replica = join.replica, "the MDS expects a replica that is not on this disk");
                    continue;
                }
            }
            self.table.lock().ready.insert(id);
        }
        Ok(())
    }

    /// All replicas on the disk, open or broken.
    pub(crate) fn held(&self) -> Vec<mds::HeldReplica> {
        let held = |copyset: CopysetId, replica: ReplicaId| mds::HeldReplica {
            copyset: copyset.0,
            replica: replica.0,
        };
        let table = self.table.lock();
        let open = table.open.values().map(|h| held(h.copyset, h.replica));
        open.chain(table.broken.iter().map(|(copyset, b)| held(*copyset, b.replica))).collect()
    }

    /// Returns the replicas that the MDS wants deleted and that are safe to delete now, because no
    /// remaining member needs their pages for a repair. For the replicas that are not yet known to
    /// be safe, it starts that check.
    pub(crate) fn dispensable(
        &self,
        own: u32,
        reply: &mds::HeartbeatReply,
    ) -> Vec<mds::HeldReplica> {
        let members_of = |copyset: CopysetId| -> Members {
            let rows = reply.host.iter().filter(|row| row.id == copyset.0);
            let replicas = rows.flat_map(|row| &row.replicas);
            replicas.map(|r| (ReplicaId(r.replica), r.chunkserver)).collect()
        };
        let mut table = self.table.lock();
        for (copyset, broken) in &mut table.broken {
            let members = members_of(*copyset);
            if let Some(remains) = &mut broken.remains
                && members.contains_key(&broken.replica)
            {
                remains.members = members;
            }
        }
        table.retirements.retain(|id| reply.drop.iter().any(|held| held.replica == id.0));
        let is_dispensable = |held: &mds::HeldReplica| {
            let copyset = CopysetId(held.copyset);
            let replica = ReplicaId(held.replica);
            let Some((store, known)) = table.donor(copyset, replica) else { return true };
            // Ask only members that share this replica's history. After a salvage all members are
            // new, and our write indexes would mean nothing to them.
            let mut members = members_of(copyset);
            members.retain(|member, _| *member != replica && known.contains_key(member));
            let request = RetirementRequest {
                replica,
                process: own,
                applied: store.state().applied_index(),
                known_damage_only: false,
                after: None,
            };
            members.is_empty()
                || table.retirements.is_done(&self.process, copyset, request, members)
        };
        reply.drop.iter().copied().filter(is_dispensable).collect()
    }

    /// Deletes a replica that no longer belongs to its group. No other replica of the copyset is
    /// created here until its data is gone.
    pub(crate) async fn drop_replica(self: Arc<Self>, copyset: CopysetId, replica: ReplicaId) {
        let damaged = self.damaged().iter().any(|failed| failed.replica == replica.0);
        let hosted = {
            let mut table = self.table.lock();
            let is_open = table.open.get(&copyset).is_some_and(|h| h.replica == replica);
            if !is_open && !table.remove_broken(copyset, replica) {
                return;
            }
            table.dropping.insert(copyset);
            table.ready.remove(&copyset);
            table.open.remove(&copyset)
        };
        tracing::info!(%copyset, %replica, "the MDS has this replica deleted: its group lives on without it");
        sim::record(|| sim::SimEvent::Deleted {
            group: copyset.0.into(),
            replica: replica.0,
            damaged,
        });
        self.run_deletion(copyset, replica, self.take_down(copyset, replica, hosted)).await;
    }

    async fn run_deletion(
        &self,
        copyset: CopysetId,
        replica: ReplicaId,
        deletion: impl Future<Output = Result<()>>,
    ) {
        let step = self.step("delete-replicas", copyset).may_take(DELETION_TIME_MAX);
        if let Err(error) = deletion.await {
            let error = &error as &dyn std::error::Error;
            tracing::error!(%copyset, %replica, error, "delete replica; will retry at the next start");
            step.give_up(error);
            return;
        }
        self.table.lock().dropping.remove(&copyset);
        tracing::info!(%copyset, %replica, "replica deleted");
    }

    async fn take_down(
        &self,
        copyset: CopysetId,
        replica: ReplicaId,
        hosted: Option<HostedReplica>,
    ) -> Result<()> {
        // Record the deletion first, so that a restart finishes it instead of opening the replica.
        let (key, value) = encode_row(copyset, replica);
        let mut batch = Batch::new();
        batch.delete(TABLE_REPLICA, &key);
        batch.put(TABLE_DROPPING, &key, &value);
        self.record_deletion(batch).await?;
        self.close(copyset, hosted).await;
        self.delete(copyset, replica).await
    }

    async fn close(&self, copyset: CopysetId, hosted: Option<HostedReplica>) {
        if let Some(hosted) = &hosted {
            hosted.store.stop_waiting();
        }
        self.process.close_group(u64::from(copyset.0)).await;
        drop(hosted);
        // Wait for in-flight requests to release the store.
        while self.store.open_copysets().iter().any(|store| store.id() == copyset) {
            tokio::time::sleep(CLOSE_POLL).await;
        }
    }

    /// Deletes a replica's log and data. Its group must be closed.
    async fn delete(&self, copyset: CopysetId, replica: ReplicaId) -> Result<()> {
        let removed = self.process.wal().remove_group(u64::from(copyset.0)).await;
        removed.map_err(|e| self.fail("delete the log of a replica in", e))?;
        let removed = self.store.remove_copyset(copyset).await;
        removed.map_err(|e| self.fail("delete the data of a replica in", e))?;
        let (key, _) = encode_row(copyset, replica);
        let mut batch = Batch::new();
        batch.delete(TABLE_DROPPING, &key);
        batch.delete(TABLE_QUARANTINED, &key);
        batch.delete(TABLE_SALVAGING, &key);
        self.record_deletion(batch).await
    }

    /// Commits a batch that records a deletion. It waits if the disk is full, because giving up
    /// would keep the replica's space until the next start.
    async fn record_deletion(&self, batch: Batch) -> Result<()> {
        let written = self.store.commit(batch, BlockSet::default(), BlockSet::default()).await;
        written.map(drop).map_err(|e| self.fail("record deleted replica in", e))
    }

    async fn create(&self, copyset: CopysetId, replica: ReplicaId) -> Result<HostedReplica> {
        let mut batch = Batch::new();
        let (key, value) = encode_row(copyset, replica);
        batch.put(TABLE_REPLICA, &key, &value);
        self.write(batch, "record new replica in")?;
        tracing::info!(%copyset, %replica, "new copyset replica");
        self.open(copyset, replica).await
    }

    pub(crate) fn reports(&self) -> Vec<mds::CopysetReport> {
        let table = self.table.lock();
        let ready = table.open.values().filter(|h| table.ready.contains(&h.copyset));
        ready
            .map(|h| {
                let leader = h.group.leader();
                // Report the membership only while holding the leader's lease, because a deposed
                // leader may not know the current members.
                let settled = if h.group.leads_surely() { h.group.settled_members() } else { None };
                let (voters, learners) = settled.unwrap_or_default();
                let ids = |members: Members| members.into_keys().map(|replica| replica.0).collect();
                mds::CopysetReport {
                    voters: ids(voters),
                    learners: ids(learners),
                    stalled_ms: clock::micros(h.group.stalled()) / 1000,
                    has_quorum: h.group.has_quorum(),
                    followers: h.group.followers().into_iter().map(|replica| replica.0).collect(),
                    copyset: h.copyset.0,
                    replica: h.replica.0,
                    leader: leader.process,
                    term: leader.term.0,
                    applied: h.group.applied_index(),
                    conf_epoch: h.ordered_at.load(Ordering::Relaxed),
                    copy: h.store.copy_progress(),
                }
            })
            .collect()
    }
}

/// Whether the error was caused by damage to the replica's own records.
fn is_damage(error: &DaemonError) -> bool {
    std::iter::successors(std::error::Error::source(error), |e| e.source()).any(|e| {
        let store =
            e.downcast_ref().map(ChunkStoreError::kind) == Some(ChunkStoreErrorKind::Corrupt);
        let log = e.downcast_ref().map(WalError::kind) == Some(WalErrorKind::Corrupt);
        store || log || e.downcast_ref().is_some_and(OpenError::is_gap)
    })
}

#[derive(Debug, thiserror::Error)]
#[error("a row of the table `replica` has an unknown form")]
struct BadRow;

fn encode_row(copyset: CopysetId, replica: ReplicaId) -> ([u8; 4], [u8; 9]) {
    let mut value = [ROW_VERSION; 9];
    value[1..].copy_from_slice(&replica.0.to_le_bytes());
    (copyset.0.to_be_bytes(), value)
}

fn decode_row(key: &[u8], value: &[u8]) -> Option<(CopysetId, ReplicaId)> {
    let copyset = u32::from_be_bytes(key.try_into().ok()?);
    let (version, replica) = value.split_first()?;
    let replica = u64::from_le_bytes(replica.try_into().ok()?);
    (*version == ROW_VERSION).then_some((CopysetId(copyset), ReplicaId(replica)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_row() {
        let (key, value) = encode_row(CopysetId(0x0102_0304), ReplicaId(0x1112_1314_1516_1718));
        assert_eq!(key, [1, 2, 3, 4]);
        assert_eq!(value, [1, 0x18, 0x17, 0x16, 0x15, 0x14, 0x13, 0x12, 0x11]);
        assert_eq!(
            decode_row(&key, &value),
            Some((CopysetId(0x0102_0304), ReplicaId(0x1112_1314_1516_1718)))
        );
        assert_eq!(decode_row(&key, &value[..8]), None);
        assert_eq!(decode_row(&key, &[9; 9]), None);
    }

    #[test]
    fn an_order_to_delete_another_replica_keeps_the_broken_one() {
        let mut table = Replicas::default();
        let copyset = CopysetId(1);
        let replica = ReplicaId(7);
        table.broken.insert(copyset, BrokenReplica { replica, why: String::new(), remains: None });
        assert!(!table.remove_broken(copyset, ReplicaId(6)));
        assert!(table.remove_broken(copyset, replica));
        assert!(table.broken.is_empty());
    }
}
