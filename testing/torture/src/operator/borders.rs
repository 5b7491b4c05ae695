//! Two pools and two tenants.
//!
//! Invariants: a volume's data lies only in its pool. A tenant sees only its own volumes, and is
//! charged for them. Nothing leaves the trash by itself during a run.

use super::Operator;
use super::model::Disk;
use super::pair::DiskPair;
use anyhow::{Context, Result, ensure};
use ogee_proto::access::top_folder;
use ogee_proto::mds as m;
use ogee_testkit::cluster::Cluster;
use std::collections::{BTreeMap, BTreeSet};

/// The second has two replicas.
pub(super) const POOLS: [&str; 2] = ["default", "scratch"];
/// Each has an operator, whose TLS folder has the same name.
pub(super) const TENANTS: [&str; 2] = ["web", "shop"];

pub(super) fn tenant_of(path: &str) -> Option<&str> {
    top_folder(path).filter(|folder| TENANTS.contains(folder))
}

/// Adds the tenants and the second pool. Returns that pool's disks.
pub(super) fn set_up(cluster: &mut Cluster) -> Result<DiskPair> {
    for tenant in TENANTS {
        cluster.ok(&["tenant", "create", tenant])?;
        cluster.join(&format!("operator {tenant} --tenant {tenant}"))?;
    }
    DiskPair::start(cluster, POOLS[1])
}

impl Operator {
    pub(super) async fn check_borders(&self) -> Result<()> {
        self.check_pools().await?;
        self.check_usage().await?;
        let items = self.sdk.mds().list_trash().await?.items;
        let found: Vec<_> = items.iter().map(|item| item.volume).filter(|id| *id != 0).collect();
        let wanted: Vec<_> = self.model.deleted.iter().map(|(_, disk)| disk.id).collect();
        ensure!(found == wanted, "the trash has the volumes {found:?}, not {wanted:?}");
        Ok(())
    }

    async fn check_pools(&self) -> Result<()> {
        let mds = self.sdk.mds();
        let disks = mds.list_chunkservers().await?.chunkservers;
        let pool_of: BTreeMap<_, _> = disks.iter().map(|disk| (disk.id, &disk.pool)).collect();
        let copysets = mds.list_copysets().await?.copysets;
        for Disk { path, now, .. } in self.model.volumes.values() {
            let volume = mds.stat_volume(m::StatVolumeRequest { path: path.clone() }).await?;
            let tenant = tenant_of(path).unwrap_or_default();
            ensure!(volume.tenant == tenant, "{path} belongs to {:?}", volume.tenant);
            let request =
                m::GetLayoutRequest { layer: volume.layer, count: 1, ..Default::default() };
            let segments = mds.get_layout(request).await?.segments;
            let used: BTreeSet<_> = segments.into_iter().flat_map(|s| s.copysets).collect();
            let own = copysets.iter().filter(|c| c.pool == volume.pool || used.contains(&c.id));
            for replica in own.flat_map(|copyset| &copyset.replicas) {
                let pool = pool_of[&replica.chunkserver];
                ensure!(pool == now.pool, "{path} lies in pool {pool}, not in {}", now.pool);
            }
        }
        Ok(())
    }

    /// A deleted volume counts while it has snapshots, and the model does not know temporary ones.
    async fn check_usage(&self) -> Result<()> {
        let model = &self.model;
        for tenant in self.sdk.mds().list_tenants().await?.tenants {
            let usage = |with_hidden: bool| {
                let deleted = model.deleted.iter().map(|(_, disk)| disk).chain(&model.purged);
                let deleted = deleted.filter(|disk| with_hidden || !disk.snapshots.is_empty());
                let all = model.volumes.values().chain(deleted);
                let own = all.filter(|disk| tenant_of(&disk.path) == Some(tenant.name.as_str()));
                own.map(|disk| disk.now.size_bytes).sum::<u64>()
            };
            let wanted = usage(false)..=usage(true);
            ensure!(wanted.contains(&tenant.bytes), "{tenant:?} should use {wanted:?} bytes");
        }
        Ok(())
    }

    /// The tenant's operator sees all its volumes, live or in the trash, and nothing else.
    pub(super) fn check_view_of(&mut self, tenant: &str) -> Result<()> {
        let live = self.model.volumes.values().map(|disk| disk.path.clone()).collect();
        let deleted = self.model.deleted.iter().map(|(_, disk)| disk.path.clone()).collect();
        let listings: [(&str, Vec<String>); 2] = [("volume ls -r", live), ("trash ls", deleted)];
        for (command, paths) in listings {
            let text = format!("{command} --tls-dir {tenant} --json");
            let arguments: Vec<_> = text.split(' ').map(str::to_owned).collect();
            let (Some(done), answer) = self.ogee(&arguments)? else { continue };
            let answer = done.then(|| answer.to_string()).context("a listing was refused")?;
            for path in paths {
                let is_listed = ["path", "volume"]
                    .iter()
                    .any(|key| answer.contains(&format!("\"{key}\":\"{path}\"")));
                let is_own = tenant_of(&path) == Some(tenant);
                ensure!(is_listed == is_own, "{text} is wrong about {path}: {answer}");
            }
        }
        Ok(())
    }
}
