//! The Raft layer of chunkservers and the MDS: a small facade that keeps openraft replaceable.
//!
//! Each process has one [`RaftProcess`], which owns the write-ahead log, the peer connections and
//! the timer that all groups share. It runs on one tokio runtime, usually current-thread.
//! [`RaftGroup`] is the handle to one replica of a [`StateMachine`]. The meaning of commands and
//! the placement of replicas are up to the caller.
//!
//! Invariants: a proposal is acknowledged only after a majority holds it durably and the leader has
//! applied it. A read barrier succeeds only while no other leader can exist.

pub mod api;
mod append_stream;
mod beat;
mod beat_count;
mod budget;
mod catch_up;
mod codec;
mod deferred;
#[doc(hidden)]
pub mod fuzzing;
mod group;
mod inbound;
mod lease;
mod links;
mod log_store;
mod machine;
mod network;
mod placing;
mod poll_once;
mod process;
mod promise;
mod proposals;
mod recall;
mod repair;
mod replica;
mod settled;
mod short_logs;
mod snapshot;
mod state;
mod ticker;
mod trailing;
mod tuning;
pub mod types;

pub use api::*;
pub use group::RaftGroup;
pub use links::Identity;
pub use ogee_wal::{Wal, WalError, WalErrorKind, WalOptions, WalPressure};
pub use process::{OpenError, PeerConnection, RaftProcess};
pub use settled::LogDivergence;
pub use snapshot::ReplicaSource;
pub use state::{GroupFailure, GroupState, GroupStatus, InitializeError, MembershipError};
pub use tuning::{RaftTuning, TuningError};
