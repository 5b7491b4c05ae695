//! The Raft layer of chunkservers and the MDS. No other crate names openraft.
//!
//! Each process has one [`RaftProcess`], which owns the write-ahead log, the peer connections and
//! the timer that all groups share. It runs on one tokio runtime, usually current-thread.
//! [`RaftGroup`] is the handle to one replica of a [`StateMachine`]. The meaning of commands and
//! the placement of replicas are up to the caller.
//!
//! Invariants: a proposal is acknowledged only after a majority holds it durably and the leader has
//! applied it. A read barrier succeeds only while no other leader can exist.
//!
//! Modules import only from their own row and from rows below it, and never in a cycle:
//!
//! | modules | what |
//! | --- | --- |
//! | `process`, `ticker`, `heartbeat` | all replicas of a process |
//! | `group`, `propose`, `inbound`, `snapshot`, `follower_reads`, `failover` | work of a replica |
//! | `replica` | its state |
//! | `read_lease` | which followers may serve reads |
//! | `transport` | connections and outgoing requests |
//! | `steady` | the fast path (`docs/internals/fast-path.md`) |
//! | `state`, `storage`, `election` | status, log and state machine, timers and leases |
//! | `api`, `types`, `codec` and the rest | shared types |

pub mod api;
mod budget;
mod codec;
mod election;
mod failover;
mod follower_reads;
#[doc(hidden)]
pub mod fuzzing;
mod group;
mod heartbeat;
mod hung_disk;
mod inbound;
mod invariant;
pub mod limits;
mod own_log;
mod poll_once;
mod process;
mod propose;
mod read_lease;
mod replica;
mod room;
mod snapshot;
mod state;
mod steady;
mod storage;
mod ticker;
mod transport;
mod tuning;
pub mod types;

pub use api::*;
pub use follower_reads::FollowerReadPermit;
pub use group::RaftGroup;
pub use ogee_wal::{Wal, WalError, WalErrorKind, WalOptions, WalPressure};
pub use process::{OpenError, PeerConnection, RaftProcess};
pub use snapshot::ReplicaSource;
pub use state::{GroupFailure, GroupState, GroupStatus, InitializeError, MembershipError};
pub use storage::applied_prefix::LogDivergence;
pub use storage::restart::Restart;
pub use transport::links::Identity;
pub use tuning::{FastPath, RaftTuning, TuningError};
