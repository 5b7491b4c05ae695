//! A copyset replica: the Raft state machine over the chunk store ([`machine`]), client reads
//! ([`reading`]) and page maps ([`page_map`]). Raft snapshots fetch their pages out of band
//! ([`install`], [`serving`], [`fetch`]). [`repair`] and [`scrub`] use the same protocol.
//!
//! The daemon opens a Raft group with a [`CopysetMachine`] and reads through the shared
//! [`crate::store::CopysetStore`]. This module knows nothing of the network, leases or leadership.

pub mod fetch;
pub mod install;
pub mod machine;
pub mod page_map;
pub mod reading;
pub mod repair;
pub mod scrub;
pub mod serving;

pub use machine::CopysetMachine;
pub use reading::{ReadAnswer, ReadChain, ReadError, ReadOutcome, ReadRange};
pub use serving::CopysetFetch;
