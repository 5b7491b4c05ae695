//! Connections between Ogee's processes: TCP, TLS and relays ([`net`]), the data protocol
//! ([`link`]), and the [`unix_socket`] of front ends.
//!
//! Invariant: a peer that has not yet authenticated can tie up only a bounded amount of resources.

pub mod accept;
pub mod busy_poll;
mod identity_budget;
pub mod link;
pub mod net;
pub mod per_identity;
pub mod service_manager;
pub mod unix_socket;
