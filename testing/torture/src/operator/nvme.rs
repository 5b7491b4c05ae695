//! Exports over NVMe/TCP. The host of an exported volume becomes one of the operator's clients, so
//! every other command meets it.
//!
//! Invariants: the exports are exactly those of these clients. No NQN is used twice.

use super::client::Client;
use super::steps::{as_owner, expected};
use super::{Operator, POLL, backups};
use anyhow::{Context, Result, ensure};
use ogee_common::nvme::ChapSecrets;
use ogee_sdk::{ErrorKind, NvmeExportInfo, NvmePath};
use ogee_test_initiator::{Disk, HostConfig, PathState, Portal, Timeouts};
use ogee_test_support::wait::{WATCHDOG, Watchdog};
use ogee_testkit::cluster::Cluster;
use rand::RngExt;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;

const HOST: &str = "nqn.2014-08.org.example:guest";

/// Starts two gateways that can read lazy volumes.
pub(super) fn set_up(cluster: &mut Cluster) -> Result<()> {
    let folder = cluster.path("cluster/snapclone-1");
    std::fs::create_dir_all(&folder)?;
    std::fs::copy(cluster.path(backups::CONFIG), folder.join("snapclone.toml"))?;
    cluster.start_nvme_gateways(2)
}

/// A host that is connected to all paths of an export.
pub(super) struct NvmeHost {
    sdk: ogee_sdk::Client,
    pub(super) export: NvmeExportInfo,
    pub(super) disk: Disk,
}

impl NvmeHost {
    async fn connect(sdk: ogee_sdk::Client, export: &NvmeExportInfo) -> Result<Self> {
        let export = sdk.wait_for_nvme_export(export, WATCHDOG).await?;
        let mut config = HostConfig::new(HOST);
        let given = sdk.nvme_connection(&export, HOST).await?;
        if let Some((host, controller)) = given.secret.zip(given.controller_secret) {
            let controller = Some(controller.parse()?);
            config.chap = Some(ChapSecrets { host: host.parse()?, controller });
        }
        let portal = |path: &NvmePath| Portal::tcp((Ipv4Addr::LOCALHOST, path.port).into());
        let portals: Vec<_> = export.paths.iter().map(portal).collect();
        let disk = Disk::connect(portals, config, &export.nqn, Timeouts::default());
        let disk = tokio::time::timeout(WATCHDOG, disk).await.context("no path takes IO")??;
        Ok(Self { sdk, export, disk })
    }

    /// Waits until no gateway accepts the host.
    pub(super) async fn shut_out(&self) -> Result<()> {
        let watchdog = Watchdog::new("the gateways to drop an export that has ended");
        while self.disk.paths().iter().any(|path| *path != PathState::Connecting) {
            watchdog.check()?;
            tokio::time::sleep(POLL).await;
        }
        Ok(())
    }

    pub(super) async fn unexport(self) -> Result<()> {
        self.sdk.nvme_unexport(&self.export, true).await?;
        self.shut_out().await
    }
}

impl Operator {
    fn public_sdk(&self) -> ogee_sdk::Client {
        ogee_sdk::Client::from_engine(self.sdk.clone())
    }

    /// Gives a volume to an NVMe host, or lets one read a snapshot.
    pub(super) async fn export(&mut self) -> Result<()> {
        let path = self.volume();
        let free = self.model.named(&path).filter(|number| !self.clients.contains_key(number));
        let snapshot = self.snapshot_of(&path);
        let content = self.content(&path, &snapshot).filter(|_| self.rng.random_bool(0.3));
        let name = if content.is_some() { format!("{path}@{snapshot}") } else { path.clone() };
        let chap = if self.rng.random_bool(0.3) { " --chap" } else { "" };
        let text = format!("nvme create {name} --nqn {HOST} --no-wait{chap}{}", as_owner(&path));
        let wanted = expected(free.is_some() || content.is_some());
        let Some(answer) = self.command("nvme create", &text, wanted, |_| ()).await? else {
            return Ok(());
        };
        let export = match self.public_sdk().nvme_export_info(&name).await {
            // The reply was lost, and so was the command.
            Err(error) if answer.is_null() && error.kind() == ErrorKind::NotFound => return Ok(()),
            found => found?,
        };
        ensure!(self.report.nqns.insert(export.nqn.clone()), "{} is used again", export.nqn);
        let host = NvmeHost::connect(self.public_sdk(), &export).await?;
        if let Some(content) = content {
            self.report.pages += content.compare(&host.disk, &name).await?;
            return host.unexport().await;
        }
        self.clients.insert(free.context("a volume")?, Client::of_nvme_host(host));
        Ok(())
    }

    pub(super) async fn check_exports(&self) -> Result<()> {
        let mut wanted = BTreeSet::new();
        for (number, client) in &self.clients {
            let Some(NvmeHost { export, disk, .. }) = client.nvme_host() else { continue };
            let path = &self.model.volumes[number].path;
            ensure!(disk.harms().is_empty(), "the host of {path} saw {:?}", disk.harms());
            wanted.insert((path.clone(), export.nqn.clone()));
        }
        let all = self.public_sdk().nvme_exports(0, usize::MAX).await?;
        let found: BTreeSet<_> = all.into_iter().map(|it| (it.name(), it.nqn)).collect();
        ensure!(
            found == wanted,
            "an NVMe host lost its disk, or kept it: {found:?}, not {wanted:?}"
        );
        Ok(())
    }
}
