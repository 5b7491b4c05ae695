//! The versions of daemons and clients. Pure.

use ogee_proto::mds as m;
use serde::Serialize;
use utoipa::ToSchema;

#[derive(Debug, Serialize, ToSchema)]
pub struct DaemonView {
    /// `mds` or `chunkserver`.
    pub kind: &'static str,
    pub id: u32,
    pub addr: String,
    /// Empty if the daemon has been silent since the MDS leader changed.
    pub version: String,
    pub level: u32,
    pub up: bool,
    pub protocol: String,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct ClientView {
    pub client: String,
    pub version: String,
    pub protocol: String,
    pub volumes: u32,
}

/// The versions of the data protocol that a program speaks.
fn protocol(min: u32, max: u32) -> String {
    if max == 0 { "-".to_owned() } else { format!("{min}-{max}") }
}

#[derive(Debug, Serialize, ToSchema)]
pub struct UpgradeView {
    pub finalised: bool,
    pub level: u32,
    pub newest: u32,
    pub daemons: Vec<DaemonView>,
    pub clients: Vec<ClientView>,
}

impl From<m::ClusterVersions> for UpgradeView {
    fn from(v: m::ClusterVersions) -> Self {
        let view = |d: m::DaemonVersion| {
            let kind = if d.mds { "mds" } else { "chunkserver" };
            let protocol = protocol(d.protocol_min, d.protocol_max);
            let m::DaemonVersion { id, addr, version, level, up, .. } = d;
            DaemonView { kind, id, addr, version, level, up, protocol }
        };
        let daemons = v.daemons.into_iter().map(view).collect();
        let client = |c: m::ClientVersion| {
            let m::Build { version, protocol_min, protocol_max } = c.build.unwrap_or_default();
            let protocol = protocol(protocol_min, protocol_max);
            ClientView { client: c.client, version, protocol, volumes: c.volumes }
        };
        let clients = v.clients.into_iter().map(client).collect();
        Self { finalised: v.level >= v.newest, level: v.level, newest: v.newest, daemons, clients }
    }
}
