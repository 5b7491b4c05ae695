//! Reports each daemon's build and finalises upgrades.
//!
//! ```text
//!   daemons are replaced one by one          the operator finalises         nobody can go back
//!   level as before: both builds work ─────> every daemon is new: raise ──> new commands and rows
//! ```
//! Invariant: the level rises only if every live daemon supports it. An older daemon that was
//! silent at the time is refused when it returns: an MDS node stops, and a chunkserver can neither
//! register nor get orders.

use super::mds_nodes::MdsNodes;
use crate::call::caller::Caller;
use crate::call::error::{CallError, Result};
use crate::core::Core;
use crate::memory::client_registry::ClientRegistry;
use crate::memory::liveness::{Liveness, Vitals};
use crate::nodes::watch::NodeWatch;
use ogee_mds_machine::chunkservers::rows::ChunkserverRow;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::volumes::rows::VolumeRow;
use ogee_proto::data::{PROTOCOL_MAX, PROTOCOL_MIN};
use ogee_proto::{BUILD_VERSION, feature_level, mds};
use std::collections::BTreeMap;
use std::sync::Arc;

fn name(daemon: &mds::DaemonVersion) -> String {
    let what = if daemon.mds { "MDS node" } else { "chunkserver" };
    format!("{what} {} ({})", daemon.id, daemon.addr)
}

/// Why an upgrade cannot be finalised now. Pure.
fn objection(daemons: &[mds::DaemonVersion], without_silent: bool) -> Option<CallError> {
    let named = |wanted: &dyn Fn(&&mds::DaemonVersion) -> bool| {
        daemons.iter().filter(|d| wanted(d)).map(name).collect::<Vec<_>>()
    };
    let older = named(&|d| d.up && d.level < feature_level());
    if !older.is_empty() {
        return Some(CallError::OlderDaemons { daemons: older });
    }
    let silent = named(&|d| !d.up);
    (!silent.is_empty() && !without_silent).then_some(CallError::SilentDaemons { daemons: silent })
}

/// Knows the builds of daemons and clients.
pub(crate) struct Upgrades {
    pub(crate) core: Arc<Core>,
    pub(crate) clients: Arc<ClientRegistry>,
    pub(crate) live: Arc<Liveness>,
    pub(crate) watch: Arc<NodeWatch>,
    pub(crate) mds_nodes: Arc<MdsNodes>,
}

impl Upgrades {
    /// Refuses a chunkserver whose build does not know the cluster's level.
    pub(crate) fn refuse_older_build(&self, level: u32) -> Result<()> {
        if level < self.core.level()? { Err(CallError::OlderBuild) } else { Ok(()) }
    }

    /// Every daemon of the cluster, with what is known of its build.
    pub(crate) fn daemon_versions(&self) -> Result<Vec<mds::DaemonVersion>> {
        let own = self.core.nodes.own.number;
        let (nodes, _) = self.mds_nodes.mds_nodes()?;
        let nodes = nodes.into_iter().filter(|node| node.role() != mds::MdsRole::Removed);
        let nodes = nodes.map(|node| {
            let build = if node.id == own {
                mds::DaemonVersion {
                    version: BUILD_VERSION.to_owned(),
                    level: feature_level(),
                    protocol_min: PROTOCOL_MIN.into(),
                    protocol_max: PROTOCOL_MAX.into(),
                    ..mds::DaemonVersion::default()
                }
            } else {
                self.watch.build(node.id).unwrap_or_default()
            };
            mds::DaemonVersion { mds: true, id: node.id, addr: node.addr, up: node.up, ..build }
        });
        let rows = self.core.rows::<ChunkserverRow>()?;
        let chunkservers = rows.into_iter().map(|(id, row)| {
            let vitals = self.live.vitals(id).0;
            // A new leader counts every chunkserver as up at first, so also require a report.
            let up = vitals.is_some() && self.live.health(id) != mds::ChunkserverState::Down;
            let Vitals { version, level, protocol_min, protocol: protocol_max, .. } =
                vitals.unwrap_or_default();
            let id = id.0;
            let addr = row.addr;
            mds::DaemonVersion {
                mds: false,
                id,
                addr,
                version,
                level,
                up,
                protocol_min,
                protocol_max,
            }
        });
        Ok(nodes.chain(chunkservers).collect())
    }

    pub(crate) async fn upgrade_cluster(
        &self,
        r: mds::UpgradeClusterRequest,
    ) -> Result<mds::ClusterVersions> {
        self.core.lead_even_if_outdated().await?;
        let caller = Caller::current();
        let daemons = self.daemon_versions()?;
        if r.finalize && self.core.level()? < feature_level() {
            if let Some(objection) = objection(&daemons, r.without_silent) {
                return Err(objection);
            }
            let line = crate::call::audit::AuditLine::begin(&caller, "upgrade_cluster", &r);
            let raised = self.core.propose(Command::RaiseLevel { level: feature_level() }).await;
            line.end(raised.as_ref().err());
            raised?;
            tracing::info!(target: "controlpath", level = feature_level(), "the upgrade is finalised");
        }
        Ok(mds::ClusterVersions {
            level: self.core.level()?,
            newest: feature_level(),
            daemons,
            clients: if caller.limited().is_some() { vec![] } else { self.client_versions()? },
        })
    }

    /// The processes that have volumes attached for writing and are connected.
    fn client_versions(&self) -> Result<Vec<mds::ClientVersion>> {
        let mut clients = BTreeMap::new();
        for volume in self.clients.watched() {
            let row = self.core.row::<VolumeRow>(&volume)?;
            let Some(attach) = row.and_then(|row| row.attached) else { continue };
            let client = attach.description;
            let build = self.clients.build(volume);
            let new = mds::ClientVersion { client: client.clone(), build, volumes: 0 };
            clients.entry(client).or_insert(new).volumes += 1;
        }
        Ok(clients.into_values().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upgrade_ends_when_every_daemon_is_known_to_be_new() {
        let daemon = |id, level, up| mds::DaemonVersion { id, level, up, ..Default::default() };
        let new = daemon(1, feature_level(), true);
        assert!(objection(&[new.clone(), new.clone()], false).is_none());
        let older = objection(&[new.clone(), daemon(2, feature_level() - 1, true)], true)
            .expect("refused")
            .to_string();
        assert!(older.contains("chunkserver 2") && !older.contains("chunkserver 1"), "{older}");
        let silent = [new, daemon(3, feature_level(), false)];
        let text = objection(&silent, false).expect("refused").to_string();
        assert!(text.contains("chunkserver 3") && text.contains("--without-silent"), "{text}");
        assert!(objection(&silent, true).is_none());
    }
}
