//! [`Scenario`], which contains the simulation's only driver loop.

use super::SimCluster;
use super::control::Control;
use super::net::Host;
use super::spec::SiteSpec;
use anyhow::{Context, Result, ensure};
use ogee_client::Cluster;
use ogee_common::sim::SimEvent;
use ogee_proto::mds as m;
use std::sync::mpsc;
use std::time::Duration;

/// The host on which [`Scenario::operate`] runs its commands.
const COMMAND_HOST: Host = 250;
/// A command or a cluster's start that takes more simulated milliseconds counts as stuck.
const COMMAND_TIMEOUT_MS: u64 = 180_000;
const POLL: Duration = Duration::from_millis(100);

/// A script that drives a [`SimCluster`].
///
/// Time passes only in [`Scenario::within`], on which the other methods are built. A script that
/// aims faults at certain moments, or checks something continuously, overrides
/// [`Scenario::after_step`]. All times are simulated milliseconds, and every method fails as soon as
/// an invariant is violated or a process exits without a reason.
pub(crate) trait Scenario: Sized {
    fn cluster(&mut self) -> &mut SimCluster;

    /// Called after every millisecond, with the events that the processes recorded during it.
    fn after_step(&mut self, _events: &[SimEvent]) -> Result<()> {
        Ok(())
    }

    /// Lets time pass until `is_done`, for at most `limit_ms`. Returns whether it became true.
    fn within(
        &mut self,
        limit_ms: u64,
        mut is_done: impl FnMut(&mut Self) -> bool,
    ) -> Result<bool> {
        for _ in 0..limit_ms {
            if is_done(self) {
                return Ok(true);
            }
            let events = self.cluster().step()?;
            self.after_step(&events)?;
        }
        Ok(is_done(self))
    }

    fn pass(&mut self, ms: u64) -> Result<()> {
        self.within(ms, |_| false).map(drop)
    }

    /// Like [`Scenario::within`], but fails if `what` has not happened in time.
    fn until(
        &mut self,
        what: &str,
        limit_ms: u64,
        is_done: impl FnMut(&mut Self) -> bool,
    ) -> Result<()> {
        ensure!(self.within(limit_ms, is_done)?, "waited {limit_ms} simulated ms for {what}");
        Ok(())
    }

    /// Waits until the processes of all `hosts` have exited.
    fn join(&mut self, what: &str, limit_ms: u64, hosts: &[Host]) -> Result<()> {
        self.until(what, limit_ms, |it| !hosts.iter().any(|host| it.cluster().hosts.is_up(*host)))
    }

    /// Runs an operator's command with a new client of `site`, and returns its result.
    fn operate<T: 'static>(
        &mut self,
        site: usize,
        what: &str,
        command: impl AsyncFnOnce(Cluster) -> Result<T> + 'static,
    ) -> Result<T> {
        let (sender, receiver) = mpsc::channel();
        let control = self.cluster().control.clone();
        self.cluster().spawn_once(COMMAND_HOST, async move {
            let result = command(control.connect(site, "operator")?).await;
            sender.send(result).ok().context("nobody waits for the command")
        })?;
        self.join(what, COMMAND_TIMEOUT_MS, &[COMMAND_HOST])?;
        receiver.try_recv()?.with_context(|| what.to_owned())
    }

    /// Waits for the daemons of all sites to register, and creates the pools.
    fn create_pools(&mut self) -> Result<()> {
        let control: Control = self.cluster().control.clone();
        let sites = control.lock().sites.clone();
        for (number, site) in sites.into_iter().enumerate() {
            self.operate(number, "the pools to be created", async move |client| {
                set_up(&client, &site).await
            })?;
        }
        Ok(())
    }
}

impl Scenario for SimCluster {
    fn cluster(&mut self) -> &mut SimCluster {
        self
    }
}

async fn set_up(client: &Cluster, site: &SiteSpec) -> Result<()> {
    let mds = client.mds();
    if site.is_rebalance_paused {
        mds.pause_rebalance(m::PauseRebalanceRequest { paused: true }).await?;
    }
    while mds.list_chunkservers().await?.chunkservers.len() < site.chunkservers().len() {
        tokio::time::sleep(POLL).await;
    }
    for pool in &site.pools {
        let name = pool.name.to_owned();
        let request =
            m::CreatePoolRequest { name, replicas: pool.replicas, copysets: pool.copysets };
        mds.create_pool(request).await?;
    }
    while mds.list_nvme_gateways().await?.gateways.len() < site.gateways.len() {
        tokio::time::sleep(POLL).await;
    }
    Ok(())
}
