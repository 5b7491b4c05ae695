//! How Ogee's processes reach each other: TCP, TLS and relays ([`net`]), the connections of the
//! data protocol ([`link`]), and the [`unix_socket`] of front ends.
//!
//! Invariant: what a peer can make a process hold before it has proved its identity is limited.

pub mod accept;
pub mod busy_poll;
mod identity_budget;
pub mod link;
pub mod net;
pub mod per_identity;
pub mod service_manager;
pub mod unix_socket;
