//! The cluster as a whole: its id, its MDS nodes, the version of its metadata, and its events.

pub mod admission;
pub mod events;
pub mod level;
pub mod nodes;
pub mod rows;
pub mod version;

use crate::Step;
use crate::cluster::rows::ClusterRow;
use crate::tx::Tx;
use ogee_common::owner::cluster_prefix;

/// The cluster, as in a disk id.
pub fn id(tx: &Tx<'_>) -> Step<u64> {
    Ok(tx.get::<ClusterRow>(&())?.map_or(0, |row| cluster_prefix(row.cluster)))
}
