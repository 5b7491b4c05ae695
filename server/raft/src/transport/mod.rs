//! Connections to other processes, and the requests that a replica sends over them.

pub(crate) mod append_stream;
mod core_heartbeat;
pub(crate) mod full_followers;
pub(crate) mod links;
pub(crate) mod log_reversion;
mod matching;
pub(crate) mod network;
pub(crate) mod peer;
pub(crate) mod read_back;
