//! Disasters: hosts whose disks come back old, empty or twice, and replicas that move away. Each is
//! a script that the driver follows from its first to its last line, while clients go on and
//! every byte is checked.
//!
//! | disaster | what happens | what must hold |
//! | --- | --- | --- |
//! | moved replicas | all replicas of a copyset move to other chunkservers | nobody notices |
//! | changed pool | the pool goes to between one and five replicas, twice, and back to three | nobody notices |
//! | old metadata | after such a move all MDS nodes get disks of yesterday, later the newest ones again | guests that run go on; nothing needed is deleted; a new volume reads as zeros |
//! | empty node, old node | one of three MDS nodes was away when metadata changed; another comes back with an empty disk, or one of yesterday | with an empty disk the two decide nothing that contradicts the third; with an old one as above |
//! | replaced nodes | MDS nodes are taken out one after the other, dead or alive, and hosts with empty disks join; a removed node may come back first | nobody notices; who was removed has no say |
//! | cloned host | a copy of a chunkserver's disk is started beside it; then the other members that know the newest writes go away | what was acknowledged is read, or nothing |
//! | old disk | a chunkserver comes back with a disk of some seconds ago, and only it and a member that was away are there | the same |
//!
//! A world has a few of them in random order, with faults by chance between them, or a single one
//! and no other faults ([`Profile`]). Those who act inside the world are the operator and the
//! guest (`operator.rs`). Invariants: a script begins with a cluster that is whole, so that only
//! one disk lies at a time; it gives every host its own newest disk back.

use crate::faults::Faults;
use crate::hosts::DiskCopy;
use crate::net::Host;
use crate::operator::Task;
use crate::world::World;
use anyhow::{Context, Result, ensure};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};

/// The Raft group of the MDS (`server/mds/src/run.rs`).
pub(crate) const MDS_GROUP: u64 = 1 << 32;
/// A task that is done by then was not hindered; milliseconds.
const TIMEOUT_MS: u64 = 120_000;
/// The longest that a guest may wait after one chunkserver has died, or has begun to hang.
const STALL_DEAD_MS: u64 = 2_000;
const STALL_HUNG_MS: u64 = 4_000;
/// The clone of a chunkserver is the host with this much higher a number.
pub(crate) const CLONE: Host = 50;

/// One kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Disaster {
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

/// What a world is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Profile {
    /// Faults that a cluster meets every day (`faults.rs`, `races.rs`).
    Faults,
    /// Disasters in random order, faults between them.
    Disasters,
    /// A single disaster and nothing else.
    Only(Disaster),
    /// One chunkserver at a time dies or hangs, and the guest must not wait long.
    Failover,
    /// Links and disks half fail, and status must tell the truth (`partial.rs`).
    Partial,
    /// Damage meets repairs, which must do no harm and must end (`healing/`).
    Healing,
    /// Hypervisors compete for the volume of a VM (`ownership/`).
    Ownership,
    /// Volumes are used while they are restored (`lazy/`).
    Lazy,
    /// Two sites mirror a VM, and fail over (`mirror/`).
    Mirror,
    /// Two storage hosts and an arbiter die and lose their links (`two_hosts/`).
    TwoHosts,
    /// A volume moves between pools under its guest (`pool_moves/`).
    PoolMoves,
    /// Hosts use a volume through NVMe/TCP gateways (`nvme/`).
    Nvme,
    /// The copy engine, between any two snapshots (`copying/`).
    Copying,
    /// More load than links and disks carry (`overload/`): this scenario, or that of the seed.
    Overload(Option<&'static str>),
}

impl Profile {
    /// Its name on the command line.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Faults => "faults",
            Self::Disasters => "disasters",
            Self::Failover => "failover",
            Self::Partial => "partial",
            Self::Healing => "healing",
            Self::Ownership => "ownership",
            Self::Lazy => "lazy",
            Self::Mirror => "mirror",
            Self::TwoHosts => "two-hosts",
            Self::PoolMoves => "pool-moves",
            Self::Nvme => "nvme",
            Self::Copying => "copying",
            Self::Overload(scenario) => scenario.unwrap_or("overload"),
            Self::Only(disaster) => {
                ALL.iter().find(|(_, d)| *d == disaster).map_or("", |(name, _)| name)
            }
        }
    }

    /// The profile of a name.
    pub(crate) fn parse(name: &str) -> Option<Self> {
        let only = ALL.iter().map(|(_, disaster)| Self::Only(*disaster));
        [
            Self::Faults,
            Self::Disasters,
            Self::Failover,
            Self::Partial,
            Self::Healing,
            Self::Ownership,
            Self::Lazy,
            Self::Mirror,
            Self::TwoHosts,
            Self::PoolMoves,
            Self::Nvme,
            Self::Copying,
            Self::Overload(None),
        ]
        .into_iter()
        .chain(only)
        .chain(crate::overload::names().map(|name| Self::Overload(Some(name))))
        .find(|profile| profile.name() == name)
    }
}

/// The driver of the disasters of one world.
pub(crate) struct DisasterScript<'a> {
    pub(crate) world: &'a mut World,
    pub(crate) faults: &'a mut Faults,
    pub(crate) rng: &'a mut StdRng,
}

impl DisasterScript<'_> {
    /// Everything that the profile wants.
    ///
    /// # Errors
    /// A violation.
    pub(crate) fn run(&mut self, profile: Profile) -> Result<()> {
        let chosen = match profile {
            Profile::Faults
            | Profile::Partial
            | Profile::Healing
            | Profile::Ownership
            | Profile::Lazy
            | Profile::Mirror
            | Profile::TwoHosts
            | Profile::PoolMoves
            | Profile::Nvme
            | Profile::Copying
            | Profile::Overload(_) => {
                return Ok(());
            }
            Profile::Failover => return self.failover(),
            Profile::Only(disaster) => vec![disaster],
            Profile::Disasters => {
                let count = self.rng.random_range(2..=3);
                (0..count).map(|_| ALL[self.rng.random_range(0..ALL.len())].1).collect()
            }
        };
        for disaster in chosen {
            if profile == Profile::Disasters {
                let length = self.rng.random_range(500..4_000);
                self.pass(length, true)?;
            }
            self.heal_cluster()?;
            let now = self.now();
            self.faults.note(now, "disaster", &disaster);
            match disaster {
                Disaster::MovedReplicas => self.moved_replicas(profile == Profile::Disasters)?,
                Disaster::ChangedPool => self.changed_pool()?,
                Disaster::OldMetadata => self.old_metadata()?,
                Disaster::EmptyNode => self.forgetful_node(false)?,
                Disaster::OldNode => self.forgetful_node(true)?,
                Disaster::ReplacedNodes => self.replaced_nodes(profile == Profile::Disasters)?,
                Disaster::ClonedHost => self.cloned_host()?,
                Disaster::OldDisk => self.old_disk()?,
            }
        }
        self.heal_cluster()
    }

    fn now(&self) -> u64 {
        self.world.hosts.now / 1_000_000
    }

    fn say(&mut self, kind: &'static str, whom: &dyn std::fmt::Debug) {
        let now = self.now();
        self.faults.log.push(format!("{now}   {kind} {whom:?}"));
    }

    /// Lets time pass, with or without faults by chance.
    fn pass(&mut self, ms: u64, chance: bool) -> Result<()> {
        let end = self.now() + ms;
        while self.now() < end {
            self.turn(chance)?;
        }
        Ok(())
    }

    fn turn(&mut self, chance: bool) -> Result<()> {
        if chance {
            let plan = self.world.plan();
            self.faults.step(&mut self.world.hosts, &plan, self.rng)?;
        }
        self.world.step()
    }

    /// Has a task done; false if that takes too long.
    fn ask(&mut self, task: Task, timeout_ms: u64, chance: bool) -> Result<bool> {
        let end = self.now() + timeout_ms;
        let number = self.world.tasks().ask(task);
        while self.now() < end {
            if self.world.tasks().is_done(number) {
                return Ok(true);
            }
            self.turn(chance)?;
        }
        Ok(false)
    }

    /// Ends all faults and waits until every copyset has all its replicas.
    fn heal_cluster(&mut self) -> Result<()> {
        let plan = self.world.plan();
        self.faults.heal(&mut self.world.hosts, &plan)?;
        ensure!(
            self.ask(Task::Repair, TIMEOUT_MS, false)?,
            "the cluster is not whole within {TIMEOUT_MS} simulated ms: {}",
            self.world.tasks().status()
        );
        Ok(())
    }

    /// Each chunkserver takes its turn, so the leader of the only copyset is among the victims.
    fn failover(&mut self) -> Result<()> {
        for (hangs, limit_ms) in [(false, STALL_DEAD_MS), (true, STALL_HUNG_MS)] {
            for victim in self.world.plan().chunkservers {
                self.heal_cluster()?;
                let calm_ms = self.rng.random_range(2_000..3_000);
                self.pass(calm_ms, false)?;
                self.faults.note(self.now(), if hangs { "freeze" } else { "kill" }, &victim);
                if hangs {
                    self.world.hosts.machine(victim)?.frozen = true;
                } else {
                    self.world.hosts.kill(victim)?;
                }
                (0..100).try_for_each(|_| self.next_request_within(limit_ms))?;
                self.world.hosts.machine(victim)?.frozen = false;
            }
        }
        self.heal_cluster()
    }

    fn next_request_within(&mut self, limit_ms: u64) -> Result<()> {
        let deadline = self.now() + limit_ms;
        let before = self.world.tasks().requests();
        while self.world.tasks().requests() == before {
            ensure!(self.now() < deadline, "the guest has waited for {limit_ms} simulated ms");
            self.world.step()?;
        }
        Ok(())
    }

    fn moved_replicas(&mut self, chance: bool) -> Result<()> {
        let count = self.rng.random_range(1..=3);
        // With faults it may take long: the next task takes back who is out.
        let done = self.ask(Task::MoveReplicas { count }, TIMEOUT_MS / 4, chance)?;
        ensure!(done || chance, "replicas do not move: {}", self.world.tasks().status());
        Ok(())
    }

    /// Always with faults by chance, and a change may interrupt the one before.
    fn changed_pool(&mut self) -> Result<()> {
        for _ in 0..2 {
            let count = self.rng.random_range(1..=5);
            let timeout_ms = self.rng.random_range(2_000..15_000);
            self.say("replicas", &count);
            self.ask(Task::SetReplicas { count }, timeout_ms, true)?;
        }
        let plan = self.world.plan();
        self.faults.heal(&mut self.world.hosts, &plan)?;
        let is_done = self.ask(Task::SetReplicas { count: 3 }, TIMEOUT_MS, false)?;
        ensure!(is_done, "the pool does not change: {}", self.world.tasks().status());
        Ok(())
    }

    fn old_metadata(&mut self) -> Result<()> {
        let nodes = self.world.plan().mds;
        let yesterday = self.copies(&nodes)?;
        // What happens after the copy: a guest starts, a volume is made, a copyset moves as a
        // whole.
        for task in [Task::Reattach, Task::NewVolume, Task::MoveReplicas { count: 3 }] {
            ensure!(
                self.ask(task, TIMEOUT_MS, false)?,
                "{task:?} is not done: {}",
                self.world.tasks().status()
            );
        }
        self.kill(&nodes)?;
        let newest = self.copies(&nodes)?;
        let times = self.rng.random_range(1..=2);
        for _ in 0..times {
            self.say("metadata of yesterday", &nodes);
            self.kill(&nodes)?;
            self.exchange(&nodes, &yesterday)?;
            self.world.tasks().ask(Task::NewVolume);
            let length = self.rng.random_range(4_000..9_000);
            self.pass(length, false)?;
            let before = self.world.tasks().requests();
            self.pass(2_000, false)?;
            ensure!(
                self.world.tasks().requests() > before,
                "a guest that runs stands still while the metadata is old"
            );
        }
        self.say("newest metadata", &nodes);
        self.kill(&nodes)?;
        self.exchange(&nodes, &newest)
    }

    /// One node of the MDS lost what it knew, or a part of it, while another was away.
    fn forgetful_node(&mut self, has_old_copy: bool) -> Result<()> {
        let mut nodes = self.world.plan().mds;
        nodes.shuffle(self.rng);
        let [away, forgetful, knows] = nodes[..] else { return Ok(()) };
        self.pass(1_500, false)?;
        let yesterday = self.world.hosts.copy_disk(forgetful)?;
        self.say("away", &away);
        self.kill(&[away])?;
        ensure!(
            self.ask(Task::NewVolume, TIMEOUT_MS, false)?,
            "two of three nodes make no volume: {}",
            self.world.tasks().status()
        );
        // What no chunkserver heard of within a second is lost with the nodes that knew it.
        self.pass(1_500, false)?;
        self.say(if has_old_copy { "gets an old disk" } else { "gets an empty disk" }, &forgetful);
        self.kill(&[forgetful, knows])?;
        let newest = self.copies(&nodes)?;
        self.world.hosts.replace_disk(forgetful, has_old_copy.then_some(&yesterday))?;
        if has_old_copy {
            // Two that forgot are a majority. Chunkservers notice; the third node stops when it
            // hears of it.
            self.world.invariants.forget(MDS_GROUP);
        }
        self.may_refuse(&[forgetful, knows], true)?;
        self.world.hosts.start(away)?;
        self.world.hosts.start(forgetful)?;
        self.world.tasks().ask(Task::NewVolume);
        let length = self.rng.random_range(4_000..8_000);
        self.pass(length, false)?;
        self.say("comes back", &knows);
        self.world.hosts.start(knows)?;
        self.pass(3_000, false)?;
        if has_old_copy {
            self.say("newest metadata", &nodes);
            self.kill(&nodes)?;
            self.exchange(&nodes, &newest)?;
        } else {
            self.say("gets its own disk", &forgetful);
            self.kill(&[forgetful])?;
            self.world.hosts.replace_disk(forgetful, Some(&newest[1]))?;
            self.world.hosts.start(forgetful)?;
        }
        self.may_refuse(&[forgetful, knows], false)
    }

    fn replaced_nodes(&mut self, chance: bool) -> Result<()> {
        let mut nodes = self.world.plan().mds;
        nodes.shuffle(self.rng);
        nodes.truncate(self.rng.random_range(1..=3));
        for node in nodes {
            self.may_refuse(&[node], true)?;
            if self.rng.random_bool(0.5) {
                self.say("dies", &node);
                self.kill(&[node])?;
            }
            self.say("is taken out", &node);
            let done = self.ask(Task::RemoveNode { host: node }, TIMEOUT_MS / 2, chance)?;
            ensure!(
                done || chance,
                "MDS node {node} is not taken out: {}",
                self.world.tasks().status()
            );
            self.kill(&[node])?;
            if self.rng.random_bool(0.5) {
                self.say("comes back although it was taken out", &node);
                self.world.hosts.start(node)?;
                let length = self.rng.random_range(500..3_000);
                self.pass(length, chance)?;
                self.kill(&[node])?;
            }
            self.say("joins with an empty disk", &node);
            self.world.hosts.replace_disk(node, None)?;
            self.may_refuse(&[node], false)?;
            self.world.hosts.start(node)?;
            if !done {
                // The operator gives up, or he would take out the new node on this host.
                self.world.tasks().ask(Task::Nothing);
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
            self.world.hosts.machine(*host)?.may_refuse = may;
        }
        Ok(())
    }

    fn cloned_host(&mut self) -> Result<()> {
        let [original, away, knows] = self.members()?;
        let clone = original + CLONE;
        self.world.add_clone(clone);
        self.say("away", &away);
        self.world.hosts.net.isolate(away, true);
        self.pass(2_500, false)?;
        let copy = self.world.hosts.copy_disk(original)?;
        self.world.hosts.replace_disk(clone, Some(&copy))?;
        self.say("is cloned", &original);
        self.world.hosts.machine(clone)?.may_refuse = true;
        self.world.hosts.start(clone)?;
        // Long enough for the original to be heard of after its clone.
        self.pass(4_000, false)?;
        // Of the two, the one that has heard of the newest writes goes away with the other member
        // that has.
        let heard = |d: &Self| [original, clone].map(|h| d.world.hosts.net.carried(knows, h));
        let before = heard(self);
        self.pass(1_000, false)?;
        let after = heard(self);
        let hears_clone = after[1].saturating_sub(before[1]) > after[0].saturating_sub(before[0]);
        let newest = if hears_clone { clone } else { original };
        self.say("are away, both know the newest writes", &[newest, knows]);
        self.world.hosts.net.isolate(newest, true);
        self.kill(&[knows])?;
        self.world.hosts.net.isolate(away, false);
        self.pass(6_000, false)?;
        self.world.hosts.net.isolate(newest, false);
        self.kill(&[clone])?;
        self.world.hosts.start(knows)?;
        self.pass(1_000, false)
    }

    fn old_disk(&mut self) -> Result<()> {
        let [old, away, knows] = self.members()?;
        let copy = self.world.hosts.copy_disk(old)?;
        self.pass(500, false)?;
        self.say("away", &away);
        self.world.hosts.net.isolate(away, true);
        let length = self.rng.random_range(2_500..4_000);
        self.pass(length, false)?;
        self.say("gets an old disk", &old);
        self.kill(&[old, knows])?;
        self.world.hosts.replace_disk(old, Some(&copy))?;
        self.world.hosts.net.isolate(away, false);
        self.world.hosts.start(old)?;
        self.pass(6_000, false)?;
        self.world.hosts.start(knows)?;
        self.pass(1_000, false)
    }

    /// The hosts of a copyset, in random order.
    fn members(&mut self) -> Result<[Host; 3]> {
        let copysets = self.world.tasks().copysets();
        let mut members = copysets.choose(self.rng).context("no copyset")?.clone();
        members.shuffle(self.rng);
        members.try_into().map_err(|m| anyhow::anyhow!("a copyset of {m:?}"))
    }

    fn copies(&mut self, nodes: &[Host]) -> Result<Vec<DiskCopy>> {
        nodes.iter().map(|node| self.world.hosts.copy_disk(*node)).collect()
    }

    /// Gives all MDS nodes other disks and starts them.
    fn exchange(&mut self, nodes: &[Host], disks: &[DiskCopy]) -> Result<()> {
        self.world.invariants.forget(MDS_GROUP);
        for (node, disk) in nodes.iter().zip(disks) {
            self.world.hosts.replace_disk(*node, Some(disk))?;
            self.world.hosts.start(*node)?;
        }
        Ok(())
    }

    fn kill(&mut self, hosts: &[Host]) -> Result<()> {
        hosts.iter().try_for_each(|host| self.world.hosts.kill(*host))
    }
}
