//! The daemons that make up the cluster: which MDS nodes belong to it and vote, and which builds
//! run.

pub(crate) mod hosts;
pub(crate) mod mds_nodes;
mod older_nodes;
pub(crate) mod upgrades;
pub(crate) mod voting;
