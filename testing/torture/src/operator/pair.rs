//! The two disks of the second pool, which has two replicas. They die in turn, so every command
//! meets failovers, a single copy and catch-ups.
//!
//! Invariant: a disk dies only while both are current, so IO must always continue.

use super::Operator;
use anyhow::Result;
use ogee_proto::mds::CopysetState;
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::process::Process;
use rand::RngExt;

pub(super) struct DiskPair {
    disks: [Option<Process>; 2],
    /// The disk that is dead, or dies next.
    victim: usize,
}

fn start_disk(cluster: &Cluster, number: usize) -> Result<Process> {
    cluster.spawn(&["daemon", "chunkserver", "--config", &format!("pair{number}.toml")])
}

impl DiskPair {
    /// Starts both disks, and creates their pool.
    pub(super) fn start(cluster: &mut Cluster, pool: &str) -> Result<Self> {
        let mut disks = [None, None];
        for (number, disk) in disks.iter_mut().enumerate() {
            let name = format!("pair{number}");
            let listen = cluster.reserve_addr()?;
            let config = format!(
                "data_dir = '{}'\nlisten = '{listen}'\nmds = {:?}\npool = '{pool}'\n\
                 zone = '{name}'\nhost = '{name}'\n[tls]\ndir = '{}'\n",
                cluster.path(&name).display(),
                cluster.mds(),
                cluster.path("cluster/tls/storage").display(),
            );
            std::fs::create_dir(cluster.path(&name))?;
            std::fs::write(cluster.path(&format!("{name}.toml")), config)?;
            *disk = Some(start_disk(cluster, number)?);
            wait::for_value("a disk of the second pool", || {
                let listed = cluster.ok(&["disk", "ls", "--json"])?;
                Ok(listed.contains(&listen).then_some(()))
            })?;
        }
        cluster.ok(&["pool", "create", pool, "--replicas", "2", "--copysets", "2"])?;
        Ok(Self { disks, victim: 0 })
    }
}

impl Operator {
    /// Occasionally kills a disk of the pair, and restarts it some steps later.
    pub(super) async fn disturb_pair(&mut self) -> Result<()> {
        let victim = self.pair.victim;
        if self.pair.disks[victim].is_none() {
            if self.rng.random_range(0..12) == 0 {
                self.revive_pair()?;
            }
        } else if self.rng.random_range(0..40) == 0 {
            let watchdog = wait::Watchdog::new("both disks of the pair to be current");
            while !self.is_pair_current().await {
                watchdog.check()?;
                tokio::time::sleep(super::POLL).await;
            }
            self.cluster.logs().begin_faults()?;
            self.pair.disks[victim] = None;
            self.history.push(format!("kill -9 pair{victim}"));
            self.report.pair_kills += 1;
        }
        Ok(())
    }

    /// Restarts the dead disk, if there is one.
    pub(super) fn revive_pair(&mut self) -> Result<()> {
        let victim = self.pair.victim;
        if self.pair.disks[victim].is_none() {
            let disk = start_disk(&self.cluster, victim)?;
            disk.wait_output("chunkserver serves")?;
            self.pair.disks[victim] = Some(disk);
            self.pair.victim = 1 - victim;
            self.history.push(format!("pair{victim} is back"));
        }
        Ok(())
    }

    async fn is_pair_current(&self) -> bool {
        self.sdk.mds().list_copysets().await.is_ok_and(|list| {
            let mut pairs = list.copysets.iter().filter(|copyset| copyset.replicas.len() == 2);
            pairs.all(|copyset| copyset.state() == CopysetState::Ok)
        })
    }
}
