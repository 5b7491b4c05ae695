//! The storage hosts of a cluster.

use ogee_proto::mds as m;
use serde::Serialize;
use utoipa::ToSchema;

/// The chunkservers with one host name, and the MDS nodes at their IP addresses.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct HostView {
    pub name: String,
    pub zones: Vec<String>,
    pub ips: Vec<String>,
    pub chunkservers: Vec<u32>,
    pub chunkservers_up: u32,
    pub chunkservers_out: u32,
    pub mds_nodes: Vec<u32>,
    /// How many copysets it leads, among those that have a replica on another host.
    pub leaders: u32,
    pub leads_mds: bool,
    /// How many volumes the clients on this host have attached for writing.
    pub attached_volumes: u32,
    /// Null unless it is in maintenance.
    pub maintenance_seconds_left: Option<u64>,
}

impl From<m::StorageHost> for HostView {
    fn from(host: m::StorageHost) -> Self {
        Self {
            name: host.name,
            zones: host.zones,
            ips: host.ips,
            chunkservers: host.chunkservers,
            chunkservers_up: host.chunkservers_up,
            chunkservers_out: host.chunkservers_out,
            mds_nodes: host.mds_nodes,
            leaders: host.leaders,
            leads_mds: host.leads_mds,
            attached_volumes: host.attached_volumes,
            maintenance_seconds_left: host.maintenance_seconds_left,
        }
    }
}
