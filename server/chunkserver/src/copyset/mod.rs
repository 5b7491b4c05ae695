//! A copyset replica: the Raft state machine over the chunk store ([`machine`]), client reads
//! and page maps ([`serving`]). Raft snapshots fetch their pages out of band ([`install`],
//! [`serving`], [`fetch`]). Repairs and scrubs ([`repair`]) use the same protocol.
//!
//! The daemon opens a Raft group with a [`CopysetMachine`] and reads through the shared
//! [`crate::store::CopysetStore`]. This module knows nothing of the network, leases or leadership.

pub mod compare;
mod copies;
pub mod fetch;
mod fetch_pace;
pub mod install;
mod lost_rows;
pub mod machine;
pub mod repair;
pub mod retirement;
pub mod serving;

pub use machine::CopysetMachine;
pub use serving::{CopysetFetch, ReadAnswer, ReadChain, ReadError, ReadOutcome, ReadRange};
