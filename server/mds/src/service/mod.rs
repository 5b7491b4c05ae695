//! The gRPC service: checks what comes in, asks the log, answers what was applied.
//!
//! [`Core`] is what the calls share. Invariants: every call first makes sure that this node leads
//! and has applied everything acknowledged before (a read under lease), so no answer is stale;
//! every change goes through the log; names are parsed here, so the state machine sees only good
//! ones. Calls of clients may be dropped at any point: what must not stop half-way (holds, clones
//! of live volumes) runs in tasks of its own.

pub(crate) mod age;
pub(crate) mod attach;
mod backups;
mod chains;
pub(crate) mod convert;
mod copies;
pub(crate) mod groups;
pub(crate) mod hold;
pub(crate) mod leases;
pub(crate) mod moves;
pub(crate) mod names;
pub(crate) mod nodes;
pub(crate) mod ops;
mod recovery;
mod registration;
pub(crate) mod rpc;
pub(crate) mod schedules;
mod scrubs;
pub(crate) mod service_tasks;
mod sightings;
pub(crate) mod snapshots;
mod space;
pub(crate) mod status;
mod stops;
#[cfg(test)]
mod tests;
pub(crate) mod topology;
mod trash;
mod upgrades;
pub(crate) mod volumes;

use self::age::AgeWatch;
use self::chains::Chains;
use self::copies::Copies;
use self::leases::Leases;
use self::ops::VolumeOps;
use self::recovery::Recovery;
use self::sightings::Sightings;
use self::space::Spaces;
use self::status::CallError;
pub(crate) use self::trash::Trash;
use crate::claims::Claims;
use crate::hub::{Current, Hub};
use crate::last_step;
use crate::liveness::Liveness;
use crate::log::ReplicatedLog;
use crate::machine::backups::below;
use crate::machine::command::{Command, Envelope, Outcome, decode_answer};
use crate::machine::row::{RequestRow, VolumeRow};
use crate::machine::tx::Tx;
use crate::machine::{Shared, Step, level, namespace, options};
use crate::nodes::book::NodeBook;
use crate::nodes::watch::NodeWatch;
use ogee_common::clock;
use ogee_common::id::VolumeId;
use ogee_raft::{AddressBook as _, LeaderHint, RaftError};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// A command is waited for this long; then its outcome is unknown. Longer than an election takes.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// What all calls share.
pub(crate) struct Core {
    pub(crate) shared: Arc<Shared>,
    pub(crate) log: Arc<dyn ReplicatedLog>,
    /// The nodes of the MDS.
    pub(crate) nodes: Arc<NodeBook>,
    /// When they answered.
    pub(crate) watch: NodeWatch,
    pub(crate) hub: Arc<Hub>,
    pub(crate) live: Liveness,
    /// Which process speaks for which chunkserver.
    pub(crate) claims: Claims,
    pub(crate) ops: VolumeOps,
    /// When owners of service tasks were heard of.
    pub(crate) leases: Leases,
    /// Counts reports of done layer tasks.
    pub(crate) progress: watch::Sender<u64>,
    /// A chunkserver that is silent for this long is given up.
    pub(crate) rebuild_after: Duration,
    /// Copysets that one chunkserver may hold.
    pub(crate) copysets_max: u32,
    /// Whether the metadata is as new as the cluster.
    pub(crate) age: AgeWatch,
    /// Copies of the metadata for chunkservers and people.
    pub(crate) copies: Copies,
    /// The recovery that is under way.
    pub(crate) recovery: Recovery,
    /// What was deleted and can be brought back.
    pub(crate) trash: Trash,
    /// Which layers were looked at.
    chains: Chains,
    /// What takes space on the disks.
    pub(crate) spaces: Spaces,
    /// Where replicas are while the metadata is too old to say it.
    sightings: Sightings,
}

impl Core {
    /// The shared part of a node's service.
    pub(crate) fn new(
        shared: Arc<Shared>,
        log: Arc<dyn ReplicatedLog>,
        nodes: Arc<NodeBook>,
        rebuild_after: Duration,
        copysets_max: u32,
        trash: Trash,
    ) -> Arc<Self> {
        let hub = Arc::new(Hub::default());
        hub.name_nodes(nodes.addrs());
        Arc::new(Self {
            shared,
            log,
            nodes,
            watch: NodeWatch::default(),
            hub,
            live: Liveness::default(),
            claims: Claims::default(),
            ops: VolumeOps::default(),
            leases: Leases::default(),
            progress: watch::Sender::new(0),
            sightings: Sightings::default(),
            spaces: Spaces::default(),
            trash,
            chains: Chains::default(),
            rebuild_after,
            copysets_max,
            age: AgeWatch::default(),
            copies: Copies::default(),
            recovery: Recovery::default(),
        })
    }

    /// Makes sure that this node leads, that what it reads is current, and that its metadata is as
    /// new as the cluster.
    ///
    /// # Errors
    /// `NotLeader`, `Unavailable`.
    pub(crate) async fn lead(&self) -> Result<(), CallError> {
        self.lead_at_any_age().await?;
        self.wait_until_current().await
    }

    /// As [`Core::lead`], but the metadata may be from the past: for chunkservers, and for looking
    /// at the cluster.
    ///
    /// # Errors
    /// `NotLeader`, `Unavailable`.
    pub(crate) async fn lead_at_any_age(&self) -> Result<(), CallError> {
        let barrier = tokio::time::timeout(PROPOSE_TIMEOUT, self.log.read_barrier()).await;
        let what = "the check who leads";
        let barrier = barrier.map_err(|_| CallError::TimedOut { what, limit: PROPOSE_TIMEOUT })?;
        let term = barrier.map_err(|e| self.raft_error(e))?;
        self.hub.enter(term);
        self.live.enter(term);
        self.claims.enter(term);
        self.leases.enter(term);
        self.age.enter(term);
        Ok(())
    }

    fn raft_error(&self, error: RaftError) -> CallError {
        match error {
            RaftError::NotLeader(LeaderHint { process, .. }) => {
                let addr = self.nodes.addr(process);
                CallError::NotLeader {
                    leader: addr.map_or_else(String::new, |addr| addr.to_string()),
                }
            }
            other => CallError::Raft(other),
        }
    }

    /// Reads rows; to be called after [`Core::lead`].
    ///
    /// # Errors
    /// What `read` refuses.
    pub(crate) fn read<T>(&self, read: impl FnOnce(&Tx<'_>) -> Step<T>) -> Result<T, CallError> {
        self.shared.read(|tx| read(tx)).map_err(CallError::from)
    }

    /// Has a command applied.
    ///
    /// # Errors
    /// What the state machine refuses; `NotFinalised`; `NotLeader`; `Unavailable`, after which the
    /// command may still be applied.
    pub(crate) async fn propose(
        &self,
        request: Option<[u8; 16]>,
        command: Command,
    ) -> Result<Outcome, CallError> {
        if crate::machine::age::is_of_client(&command) {
            self.lead().await?;
        }
        let needed = level::needed(&command);
        if needed > 0 && self.level()? < needed {
            return Err(CallError::NotFinalised);
        }
        let envelope = Envelope { now_unix_ms: clock::unix_ms(), request, command };
        let proposed = self.log.propose(envelope.encode().into());
        let reply = match tokio::time::timeout(PROPOSE_TIMEOUT, proposed).await {
            Ok(reply) => reply.map_err(|e| self.raft_error(e))?,
            Err(_) => {
                return Err(CallError::TimedOut { what: "the command", limit: PROPOSE_TIMEOUT });
            }
        };
        last_step::carried_out(&envelope.command);
        Ok(decode_answer(&reply)??)
    }

    /// What became of a request that was carried out before. To be asked before any check: what the
    /// request has made is in its own way now.
    pub(crate) fn answered(&self, request: Option<[u8; 16]>) -> Result<Option<Outcome>, CallError> {
        let Some(request) = request else { return Ok(None) };
        match self.read(|tx| Ok(tx.get::<RequestRow>(&request)?))? {
            Some(row) => Ok(Some(decode_answer(&row.reply)??)),
            None => Ok(None),
        }
    }

    /// Waits until layer tasks have brought about what `check` looks for.
    ///
    /// # Errors
    /// What `check` refuses; `Unavailable` after `limit`.
    pub(crate) async fn wait_for_tasks<T>(
        &self,
        what: &'static str,
        limit: Duration,
        check: impl Fn(&Tx<'_>) -> Step<Option<T>>,
    ) -> Result<T, CallError> {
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

    /// What the client of a volume must know now; `None` when it is not attached.
    pub(crate) fn current(&self, volume: VolumeId) -> Option<Current> {
        let read = self.shared.read(|tx| -> Step<Option<Current>> {
            let Some(row) = tx.get::<VolumeRow>(&volume)? else { return Ok(None) };
            let seq = namespace::head_seq(tx, &row)?.0;
            let limits = options::of(tx, volume)?.limits;
            let complete = below(tx, row.layer)?.is_none();
            Ok(row.attached.map(|a| Current {
                epoch: a.epoch,
                seq,
                size_bytes: row.size_bytes,
                limits,
                complete,
            }))
        });
        read.ok().flatten()
    }
}

impl From<crate::refusal::Refusal> for tonic::Status {
    fn from(refusal: crate::refusal::Refusal) -> Self {
        CallError::from(refusal).into()
    }
}
