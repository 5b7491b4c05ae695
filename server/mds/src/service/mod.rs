//! The gRPC service: validates requests, proposes commands and returns their results.
//!
//! [`Core`] is the state that all calls share. Invariants: every call first checks that this node
//! leads and has applied everything acknowledged so far (a lease read), so no answer is stale.
//! Every change goes through the log. Names are validated here, before the state machine sees them.
//! A call may be cancelled at any point, so work that must finish (quiesces, clones of live
//! volumes) runs in its own task.

mod access;
#[cfg(test)]
mod access_tests;
mod admission;
pub(crate) mod attach;
mod backups;
pub(crate) mod caller;
mod chains;
pub(crate) mod convert;
mod copies;
pub(crate) mod freshness;
pub(crate) mod groups;
mod health;
pub(crate) mod leases;
pub(crate) mod moves;
pub(crate) mod names;
pub(crate) mod nodes;
mod observed_replicas;
pub(crate) mod ops;
mod pacing;
mod pools;
pub(crate) mod quiesce;
mod recovery;
mod registration;
pub(crate) mod rpc;
pub(crate) mod salvage;
mod samples;
#[cfg(test)]
mod scale_tests;
pub(crate) mod schedules;
mod scrubs;
pub(crate) mod service_tasks;
pub(crate) mod snapshots;
mod space;
pub(crate) mod status;
mod taking;
#[cfg(test)]
mod tests;
pub(crate) mod topology;
mod trash;
mod upgrades;
pub(crate) mod volumes;

use self::copies::Copies;
use self::freshness::Freshness;
use self::leases::Leases;
use self::observed_replicas::ObservedReplicas;
use self::ops::VolumeOps;
use self::recovery::Recovery;
use self::space::Spaces;
use self::status::{CallError, Result};
pub(crate) use self::trash::Trash;
use crate::claims::Claims;
use crate::client_registry::{ClientRegistry, CurrentAttach};
use crate::liveness::Liveness;
use crate::log::ReplicatedLog;
use crate::nodes::roster_store::RosterStore;
use crate::nodes::watch::NodeWatch;
use futures_util::future::{BoxFuture, FutureExt as _};
use ogee_common::clock;
use ogee_common::failpoint;
use ogee_common::id::{CopysetId, LayerId, ReplicaId, VolumeId};
use ogee_mds_machine::backups::below;
use ogee_mds_machine::command::{Command, CommandOutcome, Envelope, decode_answer};
use ogee_mds_machine::row::{AttachRow, RequestRow, Row, VolumeRow};
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::{SharedRows, Step, level, namespace, options};
use ogee_raft::{AddressBook as _, RaftError};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use tokio::sync::watch;

/// Timeout for a command, after which its outcome is unknown. Longer than an election.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The id by which a client marks the retries of one request, if it does.
type RequestId = Option<[u8; 16]>;

/// The state that all calls share.
pub(crate) struct Core {
    pub(crate) shared: Arc<SharedRows>,
    pub(crate) log: Arc<dyn ReplicatedLog>,
    pub(crate) nodes: Arc<RosterStore>,
    /// Liveness of the other MDS nodes.
    pub(crate) watch: NodeWatch,
    pub(crate) clients: Arc<ClientRegistry>,
    pub(crate) live: Liveness,
    admission: admission::Admission,
    candidates: attach::CandidateCache,
    health: health::HealthMemory,
    access: access::AccessReports,
    /// Which process holds each chunkserver identity.
    pub(crate) claims: Claims,
    pub(crate) ops: VolumeOps,
    pub(crate) leases: Leases,
    /// Counts reports of done layer tasks.
    pub(crate) progress: watch::Sender<u64>,
    /// A chunkserver that is silent for this long is marked out.
    pub(crate) rebuild_after: Duration,
    /// Copysets that one chunkserver may hold.
    pub(crate) copysets_max: u32,
    /// Whether the metadata is as new as the cluster.
    pub(crate) freshness: Freshness,
    /// Metadata copies for chunkservers and operators.
    pub(crate) copies: Copies,
    pub(crate) recovery: Recovery,
    pub(crate) trash: Trash,
    /// Position of the scan for long layer chains.
    chain_scan: Mutex<Option<LayerId>>,
    /// Disk usage reports from chunkservers.
    pub(crate) spaces: Spaces,
    /// Reported replica locations, used while the metadata is outdated.
    observed_replicas: ObservedReplicas,
    /// The new replica of each copyset's latest move, and when this process first saw it.
    moves_seen: Mutex<HashMap<CopysetId, (Option<ReplicaId>, clock::Instant)>>,
    logs: salvage::ReportedLogs,
    /// Each move's share of the operator's limit, in bytes per second; 0 means no limit.
    move_limit: AtomicU64,
}

impl Core {
    pub(crate) fn new(
        shared: Arc<SharedRows>,
        log: Arc<dyn ReplicatedLog>,
        nodes: Arc<RosterStore>,
        rebuild_after: Duration,
        copysets_max: u32,
        trash: Trash,
    ) -> Arc<Self> {
        let clients = Arc::new(ClientRegistry::default());
        clients.name_nodes(nodes.addrs());
        Arc::new(Self {
            shared,
            log,
            nodes,
            watch: NodeWatch::default(),
            clients,
            live: Liveness::default(),
            health: health::HealthMemory::default(),
            access: access::AccessReports::default(),
            admission: admission::Admission::new(),
            candidates: Mutex::default(),
            claims: Claims::default(),
            ops: VolumeOps::default(),
            leases: Leases::default(),
            progress: watch::Sender::new(0),
            observed_replicas: ObservedReplicas::default(),
            moves_seen: Mutex::default(),
            logs: Mutex::default(),
            move_limit: AtomicU64::new(0),
            spaces: Spaces::default(),
            trash,
            chain_scan: Mutex::new(None),
            rebuild_after,
            copysets_max,
            freshness: Freshness::default(),
            copies: Copies::default(),
            recovery: Recovery::default(),
        })
    }

    /// Checks that this node leads, that its reads are linearizable, and that its metadata is
    /// current. Fails with `NotLeader`, `Outdated` or `Unavailable`.
    pub(crate) async fn lead(&self) -> Result<()> {
        self.lead_even_if_outdated().await?;
        self.wait_until_current().await
    }

    /// Like [`Core::lead`], but accepts outdated metadata. For chunkservers and status calls. Fails
    /// with `NotLeader` or `Unavailable`.
    pub(crate) async fn lead_even_if_outdated(&self) -> Result<()> {
        let mut barrier = self.log.read_barrier();
        let term = match (&mut barrier).now_or_never() {
            Some(decided) => decided.map_err(|error| self.raft_error(error))?,
            None => {
                let term = self.in_time("the check who leads", barrier).await?;
                self.admission.turn(admission::Priority::SignOfLife).await;
                term
            }
        };
        self.clients.enter(term);
        self.live.enter(term);
        self.claims.enter(term);
        self.leases.enter(term);
        self.freshness.enter(term);
        Ok(())
    }

    fn raft_error(&self, error: RaftError) -> CallError {
        let hint = match (error, self.missing_majority()) {
            (RaftError::NotLeader(_) | RaftError::NoQuorum, Some(missing)) => {
                return CallError::NoMajority { node: self.nodes.own.number, missing };
            }
            (RaftError::NotLeader(hint), None) => hint,
            (error, _) => return CallError::Raft(error),
        };
        let leader = self.nodes.addr(hint.process).map(|addr| addr.to_string());
        CallError::NotLeader { leader: leader.unwrap_or_default() }
    }

    /// Waits for the log, at most for [`PROPOSE_TIMEOUT`].
    async fn in_time<T>(
        &self,
        what: &'static str,
        step: BoxFuture<'_, Result<T, RaftError>>,
    ) -> Result<T> {
        let result = tokio::time::timeout(PROPOSE_TIMEOUT, step).await;
        let result = result.map_err(|_| CallError::TimedOut { what, limit: PROPOSE_TIMEOUT })?;
        result.map_err(|e| self.raft_error(e))
    }

    /// Reads rows. Call [`Core::lead`] first.
    pub(crate) fn read<T>(&self, read: impl FnOnce(&Tx<'_>) -> Step<T>) -> Result<T> {
        self.shared.read(|tx| read(tx)).map_err(CallError::from)
    }

    pub(crate) fn row<R: Row>(&self, key: &R::Key) -> Result<Option<R>> {
        Ok(self.shared.read(|tx| tx.get(key))?)
    }

    pub(crate) fn rows<R: Row>(&self) -> Result<Vec<(R::Key, R)>> {
        Ok(self.shared.read(|tx| tx.all())?)
    }

    /// Proposes a command and waits until it is applied. For a client's command, this calls
    /// [`Core::lead`] first.
    ///
    /// # Errors
    /// The state machine's refusal; `NotFinalised`; `NotLeader`; `Unavailable`, after which the
    /// command may still be applied.
    pub(crate) async fn propose(&self, command: Command) -> Result<CommandOutcome> {
        self.propose_once(None, command).await
    }

    /// Like [`Core::propose`], but a retry of the request gets the original answer.
    async fn propose_once(&self, request: RequestId, command: Command) -> Result<CommandOutcome> {
        if ogee_mds_machine::version::is_of_client(&command) {
            self.lead().await?;
        }
        if self.level()? < level::needed(&command) {
            return Err(CallError::NotFinalised);
        }
        let caller = caller::Caller::current();
        let caller = caller.principal().filter(|_| caller.is_audited).cloned();
        let envelope = Envelope { now_unix_ms: clock::unix_ms(), request, command, caller };
        let reply = self.in_time("the command", self.log.propose(envelope.encode().into())).await?;
        failpoint::hit_with("mds-applied", &envelope.command);
        Ok(decode_answer(&reply)??)
    }

    /// The cached outcome of a retried request. Call this before any check, because the effects of
    /// the first attempt would make the check fail.
    fn answered(&self, request: RequestId) -> Result<Option<CommandOutcome>> {
        let Some(request) = request else { return Ok(None) };
        let Some(row) = self.row::<RequestRow>(&request)? else { return Ok(None) };
        Ok(Some(decode_answer(&row.reply)??))
    }

    /// Runs `check` whenever layer tasks make progress, until it returns a value.
    ///
    /// # Errors
    /// Those of `check`; `Unavailable` after `limit`.
    pub(crate) async fn wait_for_tasks<T>(
        &self,
        what: &'static str,
        limit: Duration,
        check: impl Fn(&Tx<'_>) -> Step<Option<T>>,
    ) -> Result<T> {
        let mut progress = self.progress.subscribe();
        let wait = async {
            loop {
                progress.borrow_and_update();
                if let Some(value) = self.read(&check)? {
                    return Ok(value);
                }
                if progress.changed().await.is_err() {
                    return Err(CallError::Ending);
                }
            }
        };
        tokio::time::timeout(limit, wait).await.unwrap_or(Err(CallError::TimedOut { what, limit }))
    }

    /// The state to send to a volume's client; `None` if the volume is not attached.
    pub(crate) fn current(&self, volume: VolumeId) -> Option<CurrentAttach> {
        let read = self.shared.read(|tx| -> Step<Option<CurrentAttach>> {
            let Some(row) = tx.get::<VolumeRow>(&volume)? else { return Ok(None) };
            let seq = namespace::head_seq(tx, &row)?.0;
            let limits = options::of(tx, volume)?.limits;
            let complete = below(tx, row.layer)?.is_none();
            let Some(AttachRow { epoch, .. }) = row.attached else { return Ok(None) };
            Ok(Some(CurrentAttach { epoch, seq, size_bytes: row.size_bytes, limits, complete }))
        });
        read.ok().flatten()
    }
}
