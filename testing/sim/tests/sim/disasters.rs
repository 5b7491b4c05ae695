//! Disasters: hosts whose disks come back old, empty or twice, and replicas that move away. Each is
//! a script that the driver follows from its first to its last line, while clients continue and
//! every byte is checked.
//!
//! | disaster | what happens | what must hold |
//! | --- | --- | --- |
//! | moved replicas | all replicas of a copyset move to other chunkservers | nobody notices |
//! | changed pool | the pool goes to between one and five replicas, twice, and back to three | nobody notices |
//! | old metadata | after such a move all MDS nodes get disks of yesterday, later the newest ones again | guests that run continue; nothing needed is deleted; a new volume reads as zeros |
//! | empty node, old node | one of three MDS nodes was away when metadata changed; another comes back with an empty disk, or one of yesterday | with an empty disk the two decide nothing that contradicts the third; with an old one as above |
//! | replaced nodes | MDS nodes are taken out one after the other, dead or alive, and hosts with empty disks join; a removed node may come back first | nobody notices; who was removed has no say |
//! | cloned host | a copy of a chunkserver's disk is started beside it; then the other members that know the newest writes go away | what was acknowledged is read, or nothing |
//! | old disk | a chunkserver comes back with a disk of some seconds ago, and only it and a member that was away are there | the same |
//!
//! A world has a few of them in random order, with faults by chance between them, or a single one
//! and no other faults. Those who act inside the world are the operator and the
//! guest (`operator.rs`). Invariants: a script begins with a cluster that is whole, so that only
//! one disk lies at a time; it gives every host its own newest disk back.

use crate::cluster::{ClusterSpec, DEFAULT_POOL, DiskCopy, DiskSpec, FaultSchedule, FaultTargets};
use crate::cluster::{Host, PoolSpec, Scenario, Setup, SimCluster, SiteSpec};
use crate::operator::{self, Task, TaskBoard};
use crate::workload::{ADMIN, CLIENTS, Workload};
use anyhow::{Context, Result, ensure};
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};
use std::sync::Arc;

/// The Raft group of the MDS (`server/mds/src/run.rs`).
pub(crate) const MDS_GROUP: u64 = 1 << 32;
/// A task that is done by then was not hindered; milliseconds.
const TIMEOUT_MS: u64 = 120_000;
/// The longest that a guest may wait after one chunkserver has died, or has begun to hang.
const STALL_DEAD_MS: u64 = 2_000;
const STALL_HUNG_MS: u64 = 4_000;
/// The clone of a chunkserver is the host with this much higher a number.
const CLONE: Host = 50;
const OPERATOR: Host = 51;
const GUEST: Host = 52;
const NODES: [Host; 3] = [1, 2, 3];

/// One kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Disaster {
    MovedReplicas,
    ChangedPool,
    OldMetadata,
    EmptyNode,
    OldNode,
    ReplacedNodes,
    ClonedHost,
    OldDisk,
}

/// All, by name.
const ALL: [(&str, Disaster); 8] = [
    ("moved-replicas", Disaster::MovedReplicas),
    ("changed-pool", Disaster::ChangedPool),
    ("old-metadata", Disaster::OldMetadata),
    ("empty-node", Disaster::EmptyNode),
    ("old-node", Disaster::OldNode),
    ("replaced-nodes", Disaster::ReplacedNodes),
    ("cloned-host", Disaster::ClonedHost),
    ("old-disk", Disaster::OldDisk),
];

/// The names of the profiles that consist of a single disaster.
pub(crate) fn names() -> impl Iterator<Item = &'static str> {
    ALL.into_iter().map(|(name, _)| name)
}

/// Runs a few disasters with random faults between them, or `only` the named one without faults.
pub(crate) fn run(setup: Setup, only: Option<&str>) -> Result<()> {
    let only = ALL.iter().find(|(name, _)| Some(*name) == only).map(|(_, disaster)| *disaster);
    // The spare chunkservers are the destinations of moves.
    let copysets = if only.is_some() { 1 } else { 2 };
    let pool = PoolSpec::new(DEFAULT_POOL, 3, copysets, &[11, 12, 13, 14, 15, 16]);
    let mut script = DisasterScript::start(setup, pool)?;
    if let Some(disaster) = only {
        script.strike(disaster, false)?;
    } else {
        for _ in 0..script.cluster.rng.random_range(2..=3) {
            let length = script.cluster.rng.random_range(500..4_000);
            script.pass(length, true)?;
            let (_, disaster) = ALL[script.cluster.rng.random_range(0..ALL.len())];
            script.strike(disaster, true)?;
        }
    }
    script.finish()
}

/// Runs the profile `failover`: one chunkserver at a time dies or hangs, and the guest must not
/// wait long. Each chunkserver takes its turn, so the leader of the only copyset is among the
/// victims.
pub(crate) fn run_failover(setup: Setup) -> Result<()> {
    let disks = [11, 12, 13];
    let mut script = DisasterScript::start(setup, PoolSpec::new(DEFAULT_POOL, 3, 1, &disks))?;
    for (hangs, limit_ms) in [(false, STALL_DEAD_MS), (true, STALL_HUNG_MS)] {
        for victim in disks {
            script.heal_cluster()?;
            let DisasterScript { cluster, tasks, .. } = &mut script;
            let calm_ms = cluster.rng.random_range(2_000..3_000);
            cluster.pass(calm_ms)?;
            cluster.control.note(if hangs { "freeze" } else { "kill" }, victim);
            if hangs {
                cluster.hosts.machine(victim)?.frozen = true;
            } else {
                cluster.hosts.kill(victim)?;
            }
            for _ in 0..100 {
                let before = tasks.requests();
                cluster
                    .until("the guest's next request", limit_ms, |_| tasks.requests() > before)?;
            }
            cluster.hosts.machine(victim)?.frozen = false;
        }
    }
    script.finish()
}

struct DisasterScript {
    cluster: SimCluster,
    workload: Workload,
    /// Shared by the operator and the guest.
    tasks: Arc<TaskBoard>,
}

impl DisasterScript {
    fn start(setup: Setup, pool: PoolSpec) -> Result<Self> {
        let site = SiteSpec::new(&NODES, vec![pool]);
        let spec = ClusterSpec { has_clock_drift: true, ..ClusterSpec::of(site) };
        let mut cluster = SimCluster::start(setup, &spec)?;
        let mut workload = Workload::start(&mut cluster)?;
        let tasks = Arc::default();
        workload.add_actor(&mut cluster, OPERATOR, &tasks, operator::operator)?;
        workload.add_actor(&mut cluster, GUEST, &tasks, |args| operator::guest(args, 20, false))?;
        // Disasters take long, and the damage that they can do also shows with few requests.
        workload.add_clients(&mut cluster, 2)?;
        cluster.faults.targets =
            FaultTargets { clients: CLIENTS.into(), operators: vec![ADMIN], ..Default::default() };
        Ok(Self { cluster, workload, tasks })
    }

    fn strike(&mut self, disaster: Disaster, chance: bool) -> Result<()> {
        self.heal_cluster()?;
        self.cluster.control.note("disaster", disaster);
        match disaster {
            Disaster::MovedReplicas => self.moved_replicas(chance),
            Disaster::ChangedPool => self.changed_pool(),
            Disaster::OldMetadata => self.old_metadata(),
            Disaster::EmptyNode => self.forgetful_node(false),
            Disaster::OldNode => self.forgetful_node(true),
            Disaster::ReplacedNodes => self.replaced_nodes(chance),
            Disaster::ClonedHost => self.cloned_host(),
            Disaster::OldDisk => self.old_disk(),
        }
    }

    fn finish(mut self) -> Result<()> {
        self.heal_cluster()?;
        self.workload.finish(self.cluster, &[])
    }

    fn say(&self, what: &str, whom: &dyn std::fmt::Debug) {
        self.cluster.control.log(format_args!("{what} {whom:?}"));
    }

    /// The cluster, with random faults turned on or off.
    fn with_faults(&mut self, chance: bool) -> &mut SimCluster {
        self.cluster.faults.schedule =
            if chance { FaultSchedule::Always } else { FaultSchedule::Never };
        &mut self.cluster
    }

    fn pass(&mut self, ms: u64, chance: bool) -> Result<()> {
        self.with_faults(chance).pass(ms)
    }

    /// Has a task done; false if that takes too long.
    fn ask(&mut self, task: Task, timeout_ms: u64, chance: bool) -> Result<bool> {
        let tasks = self.tasks.clone();
        let number = tasks.ask(task);
        self.with_faults(chance).within(timeout_ms, |_| tasks.is_done(number))
    }

    /// Ends all faults and waits until every copyset has all its replicas.
    fn heal_cluster(&mut self) -> Result<()> {
        self.cluster.heal()?;
        ensure!(
            self.ask(Task::Repair, TIMEOUT_MS, false)?,
            "the cluster is not whole within {TIMEOUT_MS} simulated ms: {}",
            self.tasks.status()
        );
        Ok(())
    }

    fn moved_replicas(&mut self, chance: bool) -> Result<()> {
        let count = self.cluster.rng.random_range(1..=3);
        // With faults it may take long: the next task takes back who is out.
        let done = self.ask(Task::MoveReplicas { count }, TIMEOUT_MS / 4, chance)?;
        ensure!(done || chance, "replicas do not move: {}", self.tasks.status());
        Ok(())
    }

    /// Always with faults by chance, and a change may interrupt the one before.
    fn changed_pool(&mut self) -> Result<()> {
        for _ in 0..2 {
            let count = self.cluster.rng.random_range(1..=5);
            let timeout_ms = self.cluster.rng.random_range(2_000..15_000);
            self.say("replicas", &count);
            self.ask(Task::SetReplicas { count }, timeout_ms, true)?;
        }
        self.cluster.heal()?;
        let is_done = self.ask(Task::SetReplicas { count: 3 }, TIMEOUT_MS, false)?;
        ensure!(is_done, "the pool does not change: {}", self.tasks.status());
        Ok(())
    }

    fn old_metadata(&mut self) -> Result<()> {
        let nodes = NODES.to_vec();
        let yesterday = self.copies(&nodes)?;
        // What happens after the copy: a guest starts, a volume is made, a copyset moves as a
        // whole.
        for task in [Task::Reattach, Task::NewVolume, Task::MoveReplicas { count: 3 }] {
            ensure!(
                self.ask(task, TIMEOUT_MS, false)?,
                "{task:?} is not done: {}",
                self.tasks.status()
            );
        }
        self.kill(&nodes)?;
        let newest = self.copies(&nodes)?;
        let times = self.cluster.rng.random_range(1..=2);
        for _ in 0..times {
            self.say("metadata of yesterday", &nodes);
            self.kill(&nodes)?;
            self.exchange(&nodes, &yesterday)?;
            self.tasks.ask(Task::NewVolume);
            let length = self.cluster.rng.random_range(4_000..9_000);
            self.pass(length, false)?;
            let before = self.tasks.requests();
            self.pass(2_000, false)?;
            ensure!(
                self.tasks.requests() > before,
                "a guest that runs stands still while the metadata is old"
            );
        }
        self.say("newest metadata", &nodes);
        self.kill(&nodes)?;
        self.exchange(&nodes, &newest)
    }

    /// One node of the MDS lost what it knew, or a part of it, while another was away.
    fn forgetful_node(&mut self, has_old_copy: bool) -> Result<()> {
        let mut nodes = NODES.to_vec();
        nodes.shuffle(&mut self.cluster.rng);
        let [away, forgetful, knows] = nodes[..] else { return Ok(()) };
        self.pass(1_500, false)?;
        let yesterday = self.cluster.hosts.copy_disk(forgetful)?;
        self.say("away", &away);
        self.kill(&[away])?;
        ensure!(
            self.ask(Task::NewVolume, TIMEOUT_MS, false)?,
            "two of three nodes make no volume: {}",
            self.tasks.status()
        );
        // What no chunkserver heard of within a second is lost with the nodes that knew it.
        self.pass(1_500, false)?;
        self.say(if has_old_copy { "gets an old disk" } else { "gets an empty disk" }, &forgetful);
        self.kill(&[forgetful, knows])?;
        let newest = self.copies(&nodes)?;
        self.cluster.hosts.replace_disk(forgetful, has_old_copy.then_some(&yesterday))?;
        if has_old_copy {
            // Two that forgot are a majority. Chunkservers notice; the third node stops when it
            // hears of it.
            self.cluster.invariants[0].forget(MDS_GROUP);
        }
        self.may_refuse(&[forgetful, knows], true)?;
        self.cluster.hosts.start(away)?;
        self.cluster.hosts.start(forgetful)?;
        self.tasks.ask(Task::NewVolume);
        let length = self.cluster.rng.random_range(4_000..8_000);
        self.pass(length, false)?;
        self.say("comes back", &knows);
        self.cluster.hosts.start(knows)?;
        self.pass(3_000, false)?;
        if has_old_copy {
            self.say("newest metadata", &nodes);
            self.kill(&nodes)?;
            self.exchange(&nodes, &newest)?;
        } else {
            self.say("gets its own disk", &forgetful);
            self.kill(&[forgetful])?;
            self.cluster.hosts.replace_disk(forgetful, Some(&newest[1]))?;
            self.cluster.hosts.start(forgetful)?;
        }
        self.may_refuse(&[forgetful, knows], false)
    }

    fn replaced_nodes(&mut self, chance: bool) -> Result<()> {
        let mut nodes = NODES.to_vec();
        nodes.shuffle(&mut self.cluster.rng);
        nodes.truncate(self.cluster.rng.random_range(1..=3));
        for node in nodes {
            self.may_refuse(&[node], true)?;
            if self.cluster.rng.random_bool(0.5) {
                self.say("dies", &node);
                self.kill(&[node])?;
            }
            self.say("is taken out", &node);
            let done = self.ask(Task::RemoveNode { host: node }, TIMEOUT_MS / 2, chance)?;
            ensure!(done || chance, "MDS node {node} is not taken out: {}", self.tasks.status());
            self.kill(&[node])?;
            if self.cluster.rng.random_bool(0.5) {
                self.say("comes back although it was taken out", &node);
                self.cluster.hosts.start(node)?;
                let length = self.cluster.rng.random_range(500..3_000);
                self.pass(length, chance)?;
                self.kill(&[node])?;
            }
            self.say("joins with an empty disk", &node);
            self.cluster.hosts.replace_disk(node, None)?;
            self.may_refuse(&[node], false)?;
            self.cluster.hosts.start(node)?;
            if !done {
                // The operator gives up, or he would take out the new node on this host.
                self.tasks.ask(Task::Nothing);
                // A voter has lost its disk, and counts as up for four more seconds. If the cluster
                // looked whole now, this script would wipe a second one of three (seed 195).
                self.pass(5_000, false)?;
            }
            self.heal_cluster()?;
        }
        Ok(())
    }

    fn may_refuse(&mut self, hosts: &[Host], may: bool) -> Result<()> {
        for host in hosts {
            self.cluster.hosts.machine(*host)?.may_refuse = may;
        }
        Ok(())
    }

    fn cloned_host(&mut self) -> Result<()> {
        let [original, away, knows] = self.members()?;
        let clone = original + CLONE;
        // The clone's configuration is a copy too, except for its address.
        let disk = DiskSpec { machine: original, ..DiskSpec::new(clone) };
        self.cluster.install_disk(0, DEFAULT_POOL, &disk)?;
        self.say("away", &away);
        self.cluster.hosts.net.isolate(away, true);
        self.pass(2_500, false)?;
        let copy = self.cluster.hosts.copy_disk(original)?;
        self.cluster.hosts.replace_disk(clone, Some(&copy))?;
        self.say("is cloned", &original);
        self.cluster.hosts.machine(clone)?.may_refuse = true;
        self.cluster.hosts.start(clone)?;
        // Long enough for the original to be heard of after its clone.
        self.pass(4_000, false)?;
        // Of the two, the one that has heard of the newest writes goes away with the other member
        // that has.
        let heard = |d: &Self| [original, clone].map(|h| d.cluster.hosts.net.carried(knows, h));
        let before = heard(self);
        self.pass(1_000, false)?;
        let after = heard(self);
        let hears_clone = after[1].saturating_sub(before[1]) > after[0].saturating_sub(before[0]);
        let newest = if hears_clone { clone } else { original };
        self.say("are away, both know the newest writes", &[newest, knows]);
        self.cluster.hosts.net.isolate(newest, true);
        self.kill(&[knows])?;
        self.cluster.hosts.net.isolate(away, false);
        self.pass(6_000, false)?;
        self.cluster.hosts.net.isolate(newest, false);
        self.kill(&[clone])?;
        self.cluster.hosts.start(knows)?;
        self.pass(1_000, false)
    }

    fn old_disk(&mut self) -> Result<()> {
        let [old, away, knows] = self.members()?;
        let copy = self.cluster.hosts.copy_disk(old)?;
        self.pass(500, false)?;
        self.say("away", &away);
        self.cluster.hosts.net.isolate(away, true);
        let length = self.cluster.rng.random_range(2_500..4_000);
        self.pass(length, false)?;
        self.say("gets an old disk", &old);
        self.kill(&[old, knows])?;
        self.cluster.hosts.replace_disk(old, Some(&copy))?;
        self.cluster.hosts.net.isolate(away, false);
        self.cluster.hosts.start(old)?;
        self.pass(6_000, false)?;
        self.cluster.hosts.start(knows)?;
        self.pass(1_000, false)
    }

    /// The hosts of a copyset, in random order.
    fn members(&mut self) -> Result<[Host; 3]> {
        let copysets = self.tasks.copysets();
        let mut members = copysets.choose(&mut self.cluster.rng).context("no copyset")?.clone();
        members.shuffle(&mut self.cluster.rng);
        members.try_into().map_err(|m| anyhow::anyhow!("a copyset of {m:?}"))
    }

    fn copies(&mut self, nodes: &[Host]) -> Result<Vec<DiskCopy>> {
        nodes.iter().map(|node| self.cluster.hosts.copy_disk(*node)).collect()
    }

    /// Gives all MDS nodes other disks and starts them.
    fn exchange(&mut self, nodes: &[Host], disks: &[DiskCopy]) -> Result<()> {
        self.cluster.invariants[0].forget(MDS_GROUP);
        for (node, disk) in nodes.iter().zip(disks) {
            self.cluster.hosts.replace_disk(*node, Some(disk))?;
            self.cluster.hosts.start(*node)?;
        }
        Ok(())
    }

    fn kill(&mut self, hosts: &[Host]) -> Result<()> {
        hosts.iter().try_for_each(|host| self.cluster.hosts.kill(*host))
    }
}
