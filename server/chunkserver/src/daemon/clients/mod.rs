//! Serves the clients: their connections, their rights and their requests.
//!
//! Invariant: once a session opens a newer connection, requests on its older ones are refused
//! ([`sessions`]).

pub(super) mod data_server;
pub(super) mod sessions;
pub(super) mod tickets;
