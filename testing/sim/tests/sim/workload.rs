//! The clients and the administrator of the torture test (`testing/torture/src`) as actors.
//!
//! They write, snapshot, clone and roll back a few volumes, and record every request in the history.
//! The profiles `faults`, `disasters`, `failover` and `partial` run their scripts under this load.

use crate::cluster::{Control, Host, Scenario, SimCluster, address};
use crate::operator::{self, OperatorArgs, Task, TaskBoard};
use anyhow::{Result, ensure};
use ogee_torture::admin::{self, AdminArgs};
use ogee_torture::client::{self, ClientArgs};
use rand::RngExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

pub(crate) const CLIENTS: [Host; 3] = [21, 22, 23];
pub(crate) const ADMIN: Host = 31;
/// A little more than one chunk.
const VOLUME_BYTES: u64 = (16 << 20) + (256 << 10);
/// How long the cluster may take to come up, or to recover and be read at the end.
pub(crate) const TIMEOUT_MS: u64 = 240_000;
/// With fewer requests in the history, the run has tested nothing.
const OPERATIONS_MIN: usize = 20;

#[derive(Default)]
pub(crate) struct Workload {
    /// The actors that exit when they are told to, other than the administrator.
    actors: Vec<Host>,
    boards: Vec<Arc<TaskBoard>>,
    clients_stop: Arc<AtomicBool>,
    admin_stop: Arc<AtomicBool>,
}

/// The addresses of the first site's MDS nodes.
pub(crate) fn mds_addresses(control: &Control) -> Vec<String> {
    control.site(0).mds.into_iter().map(address).collect()
}

impl Workload {
    /// Starts the administrator, and waits until it has created the pool and its volumes.
    pub(crate) fn start(cluster: &mut SimCluster) -> Result<Self> {
        let workload = Self::default();
        let site = cluster.control.site(0);
        let (number, file) = cluster.control.histories.file();
        let args = AdminArgs {
            number,
            mds: mds_addresses(&cluster.control),
            seed: cluster.rng.random(),
            file: file.display().to_string(),
            chunkservers: u32::try_from(site.chunkservers().len())?,
            size_bytes: VOLUME_BYTES,
            copysets: site.pools[0].copysets,
            speaks: false,
        };
        cluster.spawn_once(ADMIN, admin::run(args, workload.admin_stop.clone()))?;
        // The administrator records one line for each volume that it creates.
        let lines = || std::fs::read_to_string(&file).unwrap_or_default().lines().count();
        cluster.until("the first volumes", TIMEOUT_MS, |cluster| {
            cluster.now() % 50 == 0 && lines() >= admin::VOLUMES.len()
        })?;
        Ok(workload)
    }

    /// Starts two clients that compete for one volume, and a third one with a volume of its own.
    /// Each has up to `requests` in flight.
    pub(crate) fn add_clients(&mut self, cluster: &mut SimCluster, requests: usize) -> Result<()> {
        for host in CLIENTS {
            let (control, stop) = (cluster.control.clone(), self.clients_stop.clone());
            let seed: u64 = cluster.rng.random();
            cluster.spawn(host, move || {
                let (number, file) = control.histories.file();
                let args = ClientArgs {
                    number,
                    mds: mds_addresses(&control),
                    volume: admin::VOLUMES[usize::from(host == CLIENTS[2])].to_owned(),
                    seed: seed ^ u64::from(number),
                    file: file.display().to_string(),
                    workers: requests,
                };
                client::run(args, stop.clone())
            })?;
        }
        self.actors.extend(CLIENTS);
        Ok(())
    }

    /// Starts an actor that takes its tasks from `tasks`, such as [`operator::guest`].
    pub(crate) fn add_actor(
        &mut self,
        cluster: &mut SimCluster,
        host: Host,
        tasks: &Arc<TaskBoard>,
        main: impl AsyncFnOnce(OperatorArgs) -> Result<()> + 'static,
    ) -> Result<()> {
        let args = operator::args(cluster, tasks.clone())?;
        self.actors.push(host);
        self.boards.push(tasks.clone());
        cluster.spawn_once(host, async { main(args).await })
    }

    /// Lets the administrator read everything and compare the replicas, after which it exits.
    pub(crate) fn stop_admin(&self, cluster: &mut SimCluster) -> Result<()> {
        self.admin_stop.store(true, Ordering::Relaxed);
        cluster.join("the administrator to read everything", TIMEOUT_MS, &[ADMIN])
    }

    /// Heals all faults, stops the actors together with `others`, and checks all data.
    pub(crate) fn finish(self, mut cluster: SimCluster, others: &[Host]) -> Result<()> {
        cluster.control.pause_faults(true);
        cluster.heal()?;
        for tasks in &self.boards {
            tasks.ask(Task::End);
        }
        self.clients_stop.store(true, Ordering::Relaxed);
        cluster.join("the clients to exit", TIMEOUT_MS, &[&self.actors, others].concat())?;
        self.stop_admin(&mut cluster)?;
        cluster.shut_down()?;
        let operations = cluster.control.histories.check()?.operations;
        ensure!(operations >= OPERATIONS_MIN, "the clients made only {operations} requests");
        Ok(())
    }
}
