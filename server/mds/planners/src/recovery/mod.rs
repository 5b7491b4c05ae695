//! Plans the recovery from losses that replication does not cover.
//!
//! - [`metadata`]: the MDS has lost its rows, or they are older than the cluster.
//! - [`salvage`], [`survivor`]: copysets have lost their majority.

pub mod metadata;
mod pool_moves;
pub mod salvage;
pub mod survivor;
#[cfg(test)]
mod tests;
