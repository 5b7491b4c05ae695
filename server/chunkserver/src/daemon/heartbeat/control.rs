//! The exchange with the MDS: registration, heartbeats and layer tasks.
//!
//! Invariants: a heartbeat goes out every [`HEARTBEAT_INTERVAL`], and immediately when a layer task
//! finishes. A task is reported as done only after a leader in this process applied its command. A
//! lost report is repeated, because the MDS reissues the task.

use super::bad_rows::BadRows;
use super::load::LoadMeter;
use super::metadata_witness::MetadataWitness;
use crate::daemon::clients::sessions::Sessions;
use crate::daemon::clients::tickets::Withdrawals;
use crate::daemon::disk::identity::Identity;
use crate::daemon::disk::monitor::DiskMonitor;
use crate::daemon::layers::cooling;
use crate::daemon::layers::copying::{CopyOutcome, Copying, merge_of, order_of};
use crate::daemon::layers::space::Space;
use crate::daemon::layers::tombstones::TombstoneMerger;
use crate::daemon::mds_channel::MdsChannel;
use crate::daemon::replicas::copysets::{Copysets, HostedReplica};
use crate::daemon::replicas::moves::Moves;
use crate::daemon::replicas::peers::PeerAddresses;
use crate::daemon::replicas::scrub::{Scrub, different_records};
use crate::store::error::with_causes;
use crate::store::{ChunkStore, FlattenOrder, SpaceState};
use ogee_common::id::{AttachEpoch, CopysetId, LayerId, ReplicaId, VolumeSeq};
use ogee_common::limits::HEARTBEAT_INTERVAL;
use ogee_disk::DataDir;
use ogee_proto::data::{Command, DropVersionHeader, PROTOCOL_MAX, PROTOCOL_MIN, SealHeader};
use ogee_proto::mds::layer_task::Kind;
use ogee_proto::{BUILD_VERSION, feature_level, mds};
use parking_lot::Mutex;
use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::Notify;

#[derive(Debug, Default)]
pub(crate) struct LayerTasks {
    /// Tasks that are running, or done but not yet acknowledged by the MDS.
    known: HashSet<(u64, u32)>,
    done: Vec<mds::TaskDone>,
}

/// What a layer task does in each of its copysets.
#[derive(Clone)]
pub(crate) enum LayerWork {
    Flatten(FlattenOrder),
    Merge(DropVersionHeader),
    /// A single encoded command.
    Propose(bytes::Bytes),
}

impl LayerWork {
    pub(crate) fn of(task: &mds::LayerTask) -> Option<Self> {
        order_of(task)
            .map(Self::Flatten)
            .or_else(|| merge_of(task).map(Self::Merge))
            .or_else(|| command_of(task).map(|command| Self::Propose(command.encode())))
    }
}

pub(crate) struct Control {
    pub(crate) own: u32,
    pub(crate) identity: Arc<Identity>,
    pub(crate) capacity_bytes: Option<u64>,
    pub(crate) dir: DataDir,
    pub(crate) monitor: Arc<DiskMonitor>,
    pub(crate) mds: Arc<MdsChannel>,
    pub(crate) copysets: Arc<Copysets>,
    pub(crate) store: Arc<ChunkStore>,
    pub(crate) addresses: Arc<PeerAddresses>,
    pub(crate) wake: Arc<Notify>,
    pub(crate) witness: Arc<MetadataWitness>,
    /// Whether this chunkserver is currently sending its report for a recovery of the MDS's
    /// metadata.
    pub(crate) reporting: AtomicBool,
    /// The cluster's metrics are switched on.
    pub(crate) has_metrics: AtomicBool,
    pub(crate) scrub: Arc<Scrub>,
    pub(crate) compare: Arc<Scrub>,
    pub(crate) verify: Arc<Scrub>,
    pub(crate) copying: Arc<Copying>,
    pub(crate) load: Arc<LoadMeter>,
    pub(crate) space: Arc<Space>,
    pub(crate) bad_rows: Arc<BadRows>,
    pub(crate) tombstones: Arc<TombstoneMerger>,
    pub(crate) moves: Arc<Moves>,
    pub(crate) withdrawals: Arc<Withdrawals>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) tasks: Mutex<LayerTasks>,
}

impl Control {
    /// Sends heartbeats until it is dropped.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut silent = false;
        loop {
            // Do not record a failure for this job, because the MDS notices missing heartbeats by
            // itself.
            let step = self.copysets.jobs.begin("heartbeat");
            let heartbeat = self.heartbeat().await;
            drop(step);
            match &heartbeat {
                Ok(()) if silent => tracing::info!("the MDS answers again"),
                Err(status) if !silent => {
                    tracing::warn!(%status, "no heartbeat reached the MDS; IO continues");
                }
                _ => {}
            }
            silent = heartbeat.is_err();
            tokio::select! {
                () = tokio::time::sleep(HEARTBEAT_INTERVAL) => {}
                () = self.wake.notified() => {}
            }
        }
    }

    async fn heartbeat(self: &Arc<Self>) -> Result<(), tonic::Status> {
        let request = self.request();
        let reply = self.mds.call(&request, |mut mds, r| async move { mds.heartbeat(r).await });
        let reply = match self.accept_reply(reply.await).await {
            Ok(reply) => reply,
            Err(status) => {
                self.tasks.lock().done.extend(request.done);
                return Err(status);
            }
        };
        {
            let mut tasks = self.tasks.lock();
            for done in &request.done {
                tasks.known.remove(&(done.task, done.copyset));
            }
        }
        if let Some(holder) = reply.holder {
            self.identity.lose(holder);
            return Ok(());
        }
        if reply.lost {
            self.identity.declared_lost();
            return Ok(());
        }
        if reply.register {
            self.identity.register_again(self.witness.seen()).await;
            return Ok(());
        }
        self.identity.is_known(self.witness.seen()).await;
        if !reply.peers.is_empty() {
            self.addresses.replace(&reply.peers, reply.peers_digest);
        }
        self.mds.learn(&reply.mds).await;
        self.copysets.note_space(&reply);
        let jobs = &self.copysets.jobs;
        if let Err(error) =
            jobs.begin("salvage").end(self.copysets.follow_salvages(&reply.salvages))
        {
            tracing::error!(error = &error as &dyn std::error::Error, "salvage replicas");
            return Ok(());
        }
        let step = jobs.begin("create-replicas");
        if let Err(error) = step.end(self.copysets.follow(self.own, &reply).await) {
            tracing::error!(error = &error as &dyn std::error::Error, "make copyset replicas");
        }
        for nobodys in self.copysets.dispensable(self.own, &reply) {
            let copyset = CopysetId(nobodys.copyset);
            let replica = ReplicaId(nobodys.replica);
            tokio::spawn(self.copysets.clone().drop_replica(copyset, replica));
        }
        if let Err(error) = jobs.begin("create-replicas").end(self.copysets.join(&reply.join).await)
        {
            tracing::error!(error = &error as &dyn std::error::Error, "make replicas that join");
        }
        self.copysets.limit_moves(&reply.join);
        for order in &reply.hand_over {
            let copyset = CopysetId(order.copyset);
            let heir = ReplicaId(order.replica);
            // Hand over only if the intended leader is answering us. The MDS takes seconds to
            // notice that a replica hangs, so its order may name such a replica.
            let may_hand_over = |h: &HostedReplica| h.group.is_leader() && h.group.hears(heir);
            if let Some(hosted) = self.copysets.get(copyset).filter(may_hand_over) {
                tracing::info!(%copyset, to = %heir, "transferring leadership");
                tokio::spawn(async move { hosted.group.transfer_leader(heir).await });
            }
        }
        for order in &reply.failovers {
            self.moves.fail_over(&self.copysets, order);
        }
        for order in &reply.moves {
            if let Some(hosted) = self.copysets.get(CopysetId(order.copyset)) {
                self.moves.follow(&self.copysets, hosted, order);
            }
        }
        if let Some(order) = &reply.compression {
            cooling::follow(&self.copysets, order);
        }
        if let Some(order) = &reply.scrub {
            self.scrub.apply_order(order);
        }
        if let Some(order) = &reply.verify {
            self.verify.apply_order(order);
        }
        if let Some(page) = &reply.deleted {
            self.tombstones.deliver(page);
        }
        self.copying.follow(&reply.tasks, &reply.salvages);
        reply.salvages.iter().for_each(|order| self.start_salvage(order));
        for task in reply.tasks {
            self.start(&task);
        }
        Ok(())
    }

    /// Accepts an MDS reply unless its metadata is older than what this disk has seen. Persists the
    /// reply's version before the caller acts on it.
    async fn accept_reply(
        self: &Arc<Self>,
        reply: Result<mds::HeartbeatReply, tonic::Status>,
    ) -> Result<mds::HeartbeatReply, tonic::Status> {
        let reply = reply?;
        self.report_to(reply.recovery);
        self.monitor.follow_probe_round(reply.probe_round);
        if let Some(is_on) = reply.metrics {
            self.has_metrics.store(is_on, Ordering::Relaxed);
        }
        if reply.outdated {
            return Err(tonic::Status::unavailable(
                "its metadata is older than the cluster; its orders are ignored; run: ogee admin mds recover",
            ));
        }
        let jobs = &self.copysets.jobs;
        if let Some(version) = &reply.version {
            jobs.begin("metadata-version").end(self.witness.remember(version).await)?;
        }
        if let Some(questions) = &reply.space_questions {
            self.space.ask(questions.list.clone());
        }
        if let Some(news) = &reply.withdrawals
            && let Err(error) = jobs
                .begin_on("revocations", "the data folder".into())
                .end(self.withdrawals.learn(news).await)
        {
            tracing::warn!(%error, "store withdrawn rights; will retry with the next heartbeat");
        }
        if reply.keep_copy {
            tokio::spawn(self.witness.clone().fetch(self.mds.clone(), jobs.clone()));
        }
        Ok(reply)
    }

    fn request(&self) -> mds::HeartbeatRequest {
        let usage = self.store.disk_usage();
        let (total, free) = usage.as_ref().map_or((0, 0), |u| (u.total_bytes, u.free_bytes));
        // If the ballast files were deleted to make room, the space to recreate them must be freed
        // too before the disk has any free space. So add it to the bytes that are lacking.
        let owed = if free == 0 { self.dir.withheld_bytes() } else { 0 };
        let capacity = self.capacity_bytes.unwrap_or(total);
        let mut file_system = self.monitor.file_system();
        if self.capacity_bytes.is_some() {
            // The MDS splits a file system's size among the chunkservers that report the same id.
            // With a configured capacity the operator has already done that, so report no id.
            file_system.id = 0;
        }
        let disk_error = match (&usage, self.copysets.stopped()) {
            (Err(e), _) => with_causes(e),
            (_, n) if n > 0 => format!("{n} copyset replicas stopped"),
            _ => String::new(),
        };
        let disk_wait = self.load.wal.disk_wait().max(self.monitor.probe_wait());
        let registered = self.identity.request();
        mds::HeartbeatRequest {
            chunkserver: self.own,
            uuid: registered.uuid,
            addr: registered.addr,
            capacity_bytes: capacity,
            free_bytes: free.min(capacity),
            reserve_bytes: self.store.tuning.space_reserve_bytes,
            copysets: self.copysets.reports(),
            done: std::mem::take(&mut self.tasks.lock().done),
            deleted_from: self.tombstones.wanted(),
            disk_error,
            held: self.copysets.held(),
            logs: self.copysets.logs(),
            failed: self.copysets.damaged(),
            scrub: Some(self.scrub.report()),
            verify: Some(self.verify.report()),
            file_system: Some(file_system),
            different_records: different_records([&self.scrub, &self.compare, &self.verify]),
            protocol: u32::from(PROTOCOL_MAX),
            full: self.refresh_space() == SpaceState::Full,
            lacking_bytes: match self.copysets.is_dropping() {
                // Report no shortage while a replica is being deleted. The deletion will free
                // space, and the MDS would otherwise purge volumes from the trash needlessly.
                true => 0,
                false => self.store.lacking_bytes(free).saturating_add(owed),
            },
            low_space: self.store.space_state() >= SpaceState::Low,
            encrypted: self.dir.is_encrypted(),
            seen: self.witness.seen(),
            copy: self.witness.copy(),
            cluster: registered.cluster,
            incarnation: registered.incarnation,
            high_water_mark: self.identity.high_water_mark(),
            space: self.space.report(),
            version: BUILD_VERSION.to_owned(),
            level: feature_level(),
            protocol_min: u32::from(PROTOCOL_MIN),
            certificate: self.mds.network.certificate().map(|own| own.life),
            withdrawals_through: self.withdrawals.through(),
            broken_links: self.mds.network.broken_links(),
            lossy_links: self.mds.network.lossy_links(),
            limited_identities: self.mds.network.limited_identities(),
            failing_jobs: self.copysets.jobs.failing(),
            clients: self.sessions.living_clients(),
            bad_rows: self.bad_rows.report(),
            peers_digest: self.addresses.digest(),
            unix_ms: ogee_common::clock::unix_ms(),
            flush_wait_micros: ogee_common::clock::micros(disk_wait),
            load: Some(self.load.report(&self.store)),
        }
    }

    /// Starts a layer task in each of its copysets that this process leads, unless it is already
    /// running there.
    fn start(self: &Arc<Self>, task: &mds::LayerTask) {
        let Some(work) = LayerWork::of(task) else {
            tracing::error!(
                task = task.id,
                "a layer task of an unknown kind; this version is too old"
            );
            return;
        };
        for &copyset in &task.copysets {
            let Some(hosted) = self.copysets.get(CopysetId(copyset)) else { continue };
            if self.begin_task(&hosted, task.id) {
                let (this, task, work) = (self.clone(), task.id, work.clone());
                tokio::spawn(async move {
                    let outcome = this.execute(&hosted, task, work).await;
                    this.end_task(&hosted, task, outcome);
                });
            }
        }
    }

    /// Claims a task for this copyset. If it returns true, the caller must run the task and then
    /// call [`Control::end_task`].
    pub(crate) fn begin_task(&self, hosted: &HostedReplica, task: u64) -> bool {
        hosted.group.is_leader() && self.tasks.lock().known.insert((task, hosted.copyset.0))
    }

    pub(crate) async fn execute(
        &self,
        hosted: &HostedReplica,
        task: u64,
        work: LayerWork,
    ) -> CopyOutcome {
        let outcome = match work {
            LayerWork::Flatten(order) => self.copying.flatten(hosted, task, &order).await,
            LayerWork::Merge(order) => self.copying.merge(hosted, task, &order).await,
            LayerWork::Propose(command) => {
                let _step = self.copysets.step("layer-tasks", hosted.copyset);
                match hosted.group.propose(command, None).await {
                    Ok(_) => CopyOutcome::Done,
                    Err(error) => {
                        tracing::debug!(copyset = %hosted.copyset, %error,
                        "layer task failed; will retry with the next heartbeat");
                        CopyOutcome::Broken
                    }
                }
            }
        };
        // Wait for the followers before reporting success. Once the MDS hears of a fence or a
        // deletion, followers that serve reads must enforce it too.
        if outcome == CopyOutcome::Done {
            hosted.group.fence_followers().await;
        }
        outcome
    }

    pub(crate) fn end_task(&self, hosted: &HostedReplica, task: u64, outcome: CopyOutcome) {
        let copyset = hosted.copyset.0;
        let step =
            self.copysets.jobs.begin_on("layer-tasks", format!("task {task} in copyset {copyset}"));
        // Record a failure of the task only if this replica leads and has a quorum. Otherwise the
        // copyset itself is the problem, and that is reported separately.
        if outcome == CopyOutcome::Broken && hosted.group.is_leader() && hosted.group.has_quorum() {
            step.fail(&"the copyset does not finish it");
        }
        match outcome {
            CopyOutcome::Done => {
                self.tasks.lock().done.push(mds::TaskDone { task, copyset });
                self.wake.notify_one();
            }
            CopyOutcome::Broken => drop(self.tasks.lock().known.remove(&(task, copyset))),
        }
    }

    /// Rechecks free space. Keeps the previous state on error.
    pub(crate) fn refresh_space(&self) -> SpaceState {
        self.store.refresh_space().unwrap_or_else(|error| {
            tracing::warn!(error = &error as &dyn std::error::Error, "read free space");
            self.store.space_state()
        })
    }
}

fn command_of(task: &mds::LayerTask) -> Option<Command> {
    let layer = LayerId(task.layer);
    Some(match task.kind.as_ref()? {
        Kind::Fence(epoch) => Command::Fence(layer, AttachEpoch(*epoch)),
        Kind::Seal(seq) => Command::Seal(SealHeader { layer, seq: VolumeSeq(*seq) }),
        Kind::MarkFilled(_) => Command::MarkFilled(layer),
        Kind::DropLayer(_) => Command::DropLayers(layer..=layer),
        // Flattens and merges need many commands, so the caller has already handled them. Only an
        // invalid flatten gets here.
        Kind::Flatten(_) | Kind::DropVersion(_) => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_of_one_entry_has_its_command() {
        let task = |kind| mds::LayerTask { id: 1, layer: 2, copysets: vec![], kind };
        let layer = LayerId(2);
        assert_eq!(command_of(&task(None)), None);
        let seal = Command::Seal(SealHeader { layer, seq: VolumeSeq(5) });
        assert_eq!(command_of(&task(Some(Kind::Seal(5)))), Some(seal));
        assert_eq!(
            command_of(&task(Some(Kind::DropLayer(mds::Empty {})))),
            Some(Command::DropLayers(layer..=layer))
        );
    }
}
