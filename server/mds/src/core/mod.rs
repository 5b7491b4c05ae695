//! [`Core`]: the access to the replicated metadata for all parts of the service. It checks that
//! this node leads, reads rows and proposes commands. All its methods are in this file, and it
//! depends on no other part of the service.
//!
//! Invariants: every call first checks that this node leads and has applied everything acknowledged
//! so far (a lease read), so no answer is stale. Every change goes through the log.

pub(crate) mod freshness;
pub(crate) mod log;

use self::freshness::Freshness;
use self::log::ReplicatedLog;
use crate::call::admission::{Admission, Priority};
use crate::call::caller::Caller;
use crate::call::convert;
use crate::call::error::{CallError, Result};
use crate::identity::random_id;
use crate::memory::client_registry::CurrentAttach;
use crate::nodes::roster_store::RosterStore;
use futures_util::future::{BoxFuture, FutureExt as _};
use ogee_common::id::{ChunkserverId, Term, VolumeId};
use ogee_common::{clock, failpoint};
use ogee_mds_machine::access::tenants;
use ogee_mds_machine::attach::rows::AttachRow;
use ogee_mds_machine::chunkservers::rows::ChunkserverRow;
use ogee_mds_machine::cluster;
use ogee_mds_machine::cluster::rows::ClusterRow;
use ogee_mds_machine::cluster::{level, version};
use ogee_mds_machine::command::{Command, Envelope, decode_answer};
use ogee_mds_machine::outcome::{CommandOutcome, VolumeInfo};
use ogee_mds_machine::placement::rows::{LostChunkserverRow, OutRow};
use ogee_mds_machine::row::{RequestRow, Row};
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::volumes::rows::VolumeRow;
use ogee_mds_machine::volumes::{backup_below, lazy_ancestor, namespace, options};
use ogee_mds_machine::{SharedRows, Step};
use ogee_network::net::Network;
use ogee_proto::access::{Authority, TicketExtension, TicketKey};
use ogee_raft::{AddressBook as _, RaftError};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Timeout for a command, after which its outcome is unknown. Longer than an election.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The id by which a client marks the retries of one request, if it does.
pub(crate) type RequestId = Option<[u8; 16]>;

/// The rows, and the Raft group that changes them.
pub(crate) struct Core {
    pub(crate) shared: Arc<SharedRows>,
    pub(crate) log: Arc<dyn ReplicatedLog>,
    pub(crate) nodes: Arc<RosterStore>,
    pub(crate) admission: Admission,
    /// Whether the metadata is as new as the cluster.
    pub(crate) freshness: Freshness,
    /// Counts reports of done layer tasks.
    progress: watch::Sender<u64>,
    enter_term: Box<dyn Fn(Term) + Send + Sync>,
}

impl Core {
    /// `enter_term` runs whenever a check finds that this node leads, before the call continues. It
    /// discards what the node remembers from earlier terms.
    pub(crate) fn new(
        shared: Arc<SharedRows>,
        log: Arc<dyn ReplicatedLog>,
        nodes: Arc<RosterStore>,
        enter_term: Box<dyn Fn(Term) + Send + Sync>,
    ) -> Self {
        Self {
            shared,
            log,
            nodes,
            admission: Admission::new(),
            freshness: Freshness::default(),
            progress: watch::Sender::new(0),
            enter_term,
        }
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
                self.admission.turn(Priority::KeepAlive).await;
                term
            }
        };
        (self.enter_term)(term);
        self.freshness.enter(term);
        Ok(())
    }

    /// Like [`Core::lead`], for an attached client. Metadata without any chunkserver comes from a
    /// wiped MDS, which must not tell a guest that its disk is gone.
    pub(crate) async fn lead_for_guest(&self) -> Result<()> {
        self.lead().await?;
        let is_used = self.read(|tx| Ok(tx.has_under::<ChunkserverRow>(&())?))?;
        if is_used { Ok(()) } else { Err(CallError::FreshnessUnknown) }
    }

    /// Commits `BeginLead` once per term. Fails with `NotLeader` or `Unavailable`.
    pub(crate) async fn begin_lead(&self) -> Result<()> {
        let commit =
            async { self.propose(Command::BeginLead { tag: random_id() }).await.map(drop) };
        self.freshness.begin_once(commit).await
    }

    /// Waits until the metadata is known to be current. Fails with `Outdated` if it is older than
    /// the cluster, or with `Unavailable` if that is not known yet.
    pub(crate) async fn wait_until_current(&self) -> Result<()> {
        self.read(version::refuse_outdated)?;
        if self.freshness.is_confirmed() || self.in_use()? == 0 {
            return Ok(());
        }
        self.freshness.wait_for_witnesses().await?;
        self.admission.turn(Priority::Ordinary).await;
        self.read(version::refuse_outdated)
    }

    /// Records that a chunkserver has seen nothing newer. A majority confirms the metadata.
    pub(crate) fn confirmed_by(&self, id: ChunkserverId) -> Result<()> {
        if !self.freshness.is_confirmed() {
            self.freshness.count_witness(id, self.in_use()?);
        }
        Ok(())
    }

    /// Number of chunkservers that are not out.
    fn in_use(&self) -> Result<usize> {
        Ok(self.shared.addresses()?.all.len().saturating_sub(self.rows::<OutRow>()?.len()))
    }

    /// Says which voters this node cannot reach, if it knows no leader and lacks a majority.
    pub(crate) fn missing_majority(&self) -> Option<CallError> {
        let voters = self.log.group().filter(|group| !group.has_quorum())?.members();
        let broken = self.nodes.callers.network.broken_links();
        let voters_behind = |test: fn(&ogee_proto::mds::BrokenLink) -> bool| {
            let describe = |node: &u32| {
                let addr = self.nodes.addr(*node)?.to_string();
                let is_hit = broken.iter().any(|link| link.addr == addr && test(link));
                is_hit.then(|| format!("node {node} at {addr}"))
            };
            Vec::from_iter(voters.values().filter_map(describe))
        };
        let node = self.nodes.own.number;
        let missing = voters_behind(|_| true);
        let others = voters_behind(|link| link.clocks_differ);
        if missing.is_empty() || 2 * missing.len() < voters.len() {
            None
        } else if others.is_empty() {
            Some(CallError::NoMajority { node, missing })
        } else {
            Some(CallError::ClocksDiffer { node, others })
        }
    }

    fn raft_error(&self, error: RaftError) -> CallError {
        let hint = match (error, self.missing_majority()) {
            (RaftError::NotLeader(_) | RaftError::NoQuorum, Some(error)) => return error,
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
    pub(crate) async fn propose_once(
        &self,
        request: RequestId,
        command: Command,
    ) -> Result<CommandOutcome> {
        ogee_common::sim::maybe_stall().await;
        if cluster::admission::is_of_client(&command) {
            self.lead().await?;
        }
        if self.level()? < level::needed(&command) {
            return Err(CallError::NotFinalised);
        }
        let caller = Caller::current();
        let caller = caller.principal().filter(|_| caller.is_audited).cloned();
        let envelope = Envelope { now_unix_ms: clock::unix_ms(), request, command, caller };
        let reply = self.in_time("the command", self.log.propose(envelope.encode().into())).await?;
        failpoint::hit_with("mds-applied", &envelope.command);
        Ok(decode_answer(&reply)??)
    }

    /// The cached outcome of a retried request. Call this before any check, because the effects of
    /// the first attempt would make the check fail.
    pub(crate) fn answered(&self, request: RequestId) -> Result<Option<CommandOutcome>> {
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

    /// Wakes the callers of [`Core::wait_for_tasks`].
    pub(crate) fn tasks_progressed(&self) {
        self.progress.send_modify(|n| *n += 1);
    }

    /// The state to send to a volume's client; `None` if the volume is not attached.
    pub(crate) fn current(&self, volume: VolumeId) -> Option<CurrentAttach> {
        let read = self.shared.read(|tx| -> Step<Option<CurrentAttach>> {
            let Some(row) = tx.get::<VolumeRow>(&volume)? else { return Ok(None) };
            let seq = namespace::head_seq(tx, &row)?;
            let limits = options::of(tx, volume)?.limits;
            let ceiling = tenants::ceiling(tx, tenants::of(tx, &row)?.as_deref())?;
            let (complete, parent_complete) = match backup_below(tx, row.layer)? {
                Some((lazy, _)) => (false, lazy_ancestor(tx, lazy)?.is_none()),
                None => (true, true),
            };
            let Some(AttachRow { epoch, .. }) = row.attached else { return Ok(None) };
            let size_bytes = row.size_bytes;
            let reached = TicketExtension { layer: row.layer, seq, size_bytes };
            let cluster = tx.expect::<ClusterRow>(&())?.cluster;
            let extension = self.ticket_key().ok().map(|key| key.seal_extension(reached, cluster));
            Ok(Some(CurrentAttach {
                epoch,
                seq: seq.0,
                size_bytes,
                limits,
                ceiling,
                complete,
                parent_complete,
                extension,
            }))
        });
        read.ok().flatten()
    }

    pub(crate) fn volume_at(&self, path: &str) -> Result<VolumeId> {
        self.read(|tx| Ok(namespace::volume(tx, path)?.0))
    }

    pub(crate) fn volume_even_if_deleted(&self, path: &str) -> Result<VolumeId> {
        self.read(|tx| Ok(namespace::volume_even_if_deleted(tx, path)?.0))
    }

    pub(crate) async fn change_volume(
        &self,
        id: RequestId,
        command: Command,
    ) -> Result<VolumeInfo> {
        convert::changed_volume(self.propose_once(id, command).await?)
    }

    pub(crate) fn lost_chunkservers(&self) -> Result<Vec<u32>> {
        Ok(self.rows::<LostChunkserverRow>()?.into_iter().map(|(id, _)| id.0).collect())
    }

    pub(crate) fn level(&self) -> Result<u32> {
        self.read(|tx| Ok(level::of(tx)?))
    }

    pub(crate) fn network(&self) -> &Network {
        &self.nodes.callers.network
    }

    pub(crate) fn authority(&self) -> Result<Arc<Authority>> {
        self.network().authority().ok_or(CallError::NoTls)
    }

    pub(crate) fn ticket_key(&self) -> Result<TicketKey> {
        self.network().ticket_key().ok_or(CallError::NoTls)
    }
}
