//! The data directory as a whole: whose it is, whether it can be trusted, and its free space.
//!
//! Nothing here goes through Raft. Invariant: a data directory keeps one identity for life
//! ([`superblock`]).

pub(super) mod ballast_keeping;
pub(super) mod block_keeping;
pub(super) mod damage;
pub(super) mod deleting;
pub(super) mod hardware;
pub(super) mod identity;
pub(super) mod monitor;
pub(super) mod older_copy;
mod probe;
pub(super) mod replica_tables;
pub(super) mod superblock;
pub(super) mod used;
