//! The openraft type configuration, shared by the MDS and the chunkservers, with aliases of
//! openraft's generic types and conversions to ours.
//!
//! Commands are opaque, reference-counted bytes. A [`PeerNode`] holds only a process
//! id, which the address book resolves.
//!
//! Invariants: a node id is a replica id and is never reused. Each term has at most one leader
//! (standard Raft), so a log id is just `(term, index)`.

use crate::api::LogPos;
use bytes::Bytes;
use ogee_common::id::Term;
use ogee_common::sim;
use ogee_wal::LogPoint;
use openraft::type_config::alias;
use openraft::{EntryPayload, RaftMetrics};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::sync::{Arc, OnceLock};

/// An encoded command of a state machine.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Command {
    /// The command, or a reference to it.
    pub bytes: Bytes,
    /// What `bytes` is.
    pub form: CommandForm,
}

/// What a [`Command`] holds. Replicas send each other only whole commands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum CommandForm {
    /// The command itself.
    #[default]
    Whole,
    /// A reference from a [`crate::api::WalBypass`], read from the local log.
    Reference,
    /// A placeholder without content, with which the leader reserves a log slot for a later
    /// command.
    Reserved,
}

impl Command {
    pub(crate) const RESERVED: Self = Self { bytes: Bytes::new(), form: CommandForm::Reserved };
}

impl From<Bytes> for Command {
    fn from(bytes: Bytes) -> Self {
        Self { bytes, form: CommandForm::Whole }
    }
}

/// The form of an entry's command, if it has one.
pub(crate) const fn form_of(entry: &Entry) -> Option<CommandForm> {
    match &entry.payload {
        EntryPayload::Normal(command) => Some(command.form),
        EntryPayload::Blank | EntryPayload::Membership(_) => None,
    }
}

/// Where a replica lives.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct PeerNode {
    /// The chunkserver id, or the number of an MDS node. 0 is unknown.
    pub process: u32,
}

impl fmt::Display for PeerNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "process {}", self.process)
    }
}

openraft::declare_raft_types!(
    /// The types openraft is instantiated with.
    pub TypeConfig:
        D = Command,
        R = Reply,
        NodeId = u64,
        Node = PeerNode,
        Term = u64,
        LeaderId = openraft::impls::leader_id_std::LeaderId<Self::Term, Self::NodeId>,
);

/// The state machine's reply to openraft. `None` if the entry had been applied before.
pub type Reply = Option<Vec<u8>>;
/// A log id: `(term, index)`.
pub type LogId = alias::LogIdOf<TypeConfig>;
/// A vote as openraft keeps it.
pub type Vote = alias::VoteOf<TypeConfig>;
/// A log entry as openraft keeps it.
pub type Entry = alias::EntryOf<TypeConfig>;
/// A membership of a group.
pub type Membership = openraft::Membership<u64, PeerNode>;
/// A membership and the log id of the entry that set it.
pub type StoredMembership = alias::StoredMembershipOf<TypeConfig>;

pub(crate) type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;
pub(crate) type AppendRequest = openraft::raft::AppendEntriesRequest<TypeConfig>;
pub(crate) type AppendResponse = openraft::raft::AppendEntriesResponse<TypeConfig>;
pub(crate) type VoteRequest = openraft::raft::VoteRequest<TypeConfig>;
pub(crate) type VoteResponse = openraft::raft::VoteResponse<TypeConfig>;
pub(crate) type TransferRequest = openraft::raft::TransferLeaderRequest<TypeConfig>;
pub(crate) type TransferResponse = openraft::raft::TransferLeaderResponse<TypeConfig>;
pub(crate) type MetricsWatch = alias::WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>;
pub(crate) type RpcError = openraft::errors::RPCError<TypeConfig>;

/// The latest metrics of the replica's core. Set once the core has started.
pub(crate) type CoreMetrics = Arc<OnceLock<MetricsWatch>>;

pub(crate) const fn point(id: &LogId) -> LogPoint {
    LogPoint { term: id.leader_id.term, index: id.index }
}

/// Whether no majority is possible without `replica`, because it is one of at most two voters in
/// every voter set. Such a replica has all committed entries.
pub(crate) fn needs_voter(membership: &Membership, replica: u64) -> bool {
    let sets = membership.get_joint_config();
    !sets.is_empty() && sets.iter().all(|voters| voters.len() <= 2 && voters.contains(&replica))
}

/// The voters of a membership, for the simulation.
pub(crate) fn voter_sets(membership: &Membership) -> sim::VoterSets {
    let mut sets = sim::VoterSets::default();
    for (set, voters) in sets.iter_mut().zip(membership.get_joint_config()) {
        set.iter_mut().zip(voters).for_each(|(slot, id)| *slot = *id);
    }
    sets
}

pub(crate) fn pos_of(id: &LogId) -> LogPos {
    LogPos { term: Term(id.leader_id.term), index: id.index }
}

pub(crate) fn log_id_at(pos: LogPos) -> LogId {
    LogId::new(pos.term.0.into(), pos.index)
}

/// The last entry that `replica` has acknowledged to this leader.
pub(crate) fn matching(metrics: &RaftMetrics<TypeConfig>, replica: u64) -> Option<LogId> {
    *metrics.replication.as_ref()?.get(&replica)?
}

impl fmt::Debug for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "command({} bytes)", self.bytes.len())
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

impl Serialize for Command {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.bytes)
    }
}

impl<'de> Deserialize<'de> for Command {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Vec::<u8>::deserialize(deserializer).map(|bytes| Self::from(Bytes::from(bytes)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_print_their_length_only_and_survive_serde() {
        let command = Command::from(Bytes::from_static(b"secret"));
        assert_eq!(format!("{command} {command:?}"), "command(6 bytes) command(6 bytes)");
        let bytes = postcard::to_allocvec(&command).expect("encode");
        assert_eq!(postcard::from_bytes::<Command>(&bytes).expect("decode"), command);
    }
}
