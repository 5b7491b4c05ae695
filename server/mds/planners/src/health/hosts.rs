//! Groups daemons by host, because the daemons of one host stop together.
//!
//! A host is the chunkservers with one host name, and the MDS nodes at their IP addresses.

use super::{
    CopysetFacts, DaemonFacts, DiskFacts, HealthFacts, Objection, Presence, Problem, ProblemKind,
};
use ogee_common::id::ChunkserverId;
use ogee_proto::mds::{StopCheck, StorageHost};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

fn ip_of(daemon: &DaemonFacts) -> Option<IpAddr> {
    daemon.addr.parse::<SocketAddr>().ok().map(|addr| addr.ip())
}

fn count(items: impl Iterator) -> u32 {
    u32::try_from(items.count()).unwrap_or(u32::MAX)
}

impl HealthFacts {
    /// The names of all hosts. One in maintenance may have lost its last disk.
    pub fn host_names(&self) -> BTreeSet<&String> {
        self.disks.values().map(|disk| &disk.host).chain(self.maintenance.keys()).collect()
    }

    /// The hosts that have a disk at the address of a voting MDS node.
    pub(super) fn hosts_of_voters(&self) -> BTreeSet<&String> {
        let voters = self.mds.quorums.iter().flatten().filter_map(|id| self.mds.nodes.get(id));
        // Ignore loopback addresses, which would match every host of a dev cluster.
        let ips: Vec<_> = voters.filter_map(ip_of).filter(|ip| !ip.is_loopback()).collect();
        let is_there = |disk: &&DiskFacts| ip_of(&disk.daemon).is_some_and(|ip| ips.contains(&ip));
        self.disks.values().filter(is_there).map(|disk| &disk.host).collect()
    }

    /// Describes a host, except for `leads_mds`. An unknown one has no daemons.
    pub fn storage_host(&self, name: &str) -> StorageHost {
        let (chunkservers, disks): (Vec<u32>, Vec<&DiskFacts>) =
            self.disks.iter().filter(|(_, d)| d.host == name).map(|(id, d)| (id.0, d)).unzip();
        let ips: BTreeSet<IpAddr> = disks.iter().filter_map(|disk| ip_of(&disk.daemon)).collect();
        let zones: BTreeSet<&String> = disks.iter().map(|disk| &disk.zone).collect();
        // The hosts of a dev cluster are only names on one machine. None of them has an MDS node.
        let is_dev = |ip: IpAddr| {
            ip.is_loopback()
                && self.disks.values().any(|d| d.host != name && ip_of(&d.daemon) == Some(ip))
        };
        let is_here =
            |node: &DaemonFacts| ip_of(node).is_some_and(|ip| ips.contains(&ip) && !is_dev(ip));
        let is_up =
            |disk: &DiskFacts| disk.daemon.presence != Presence::Silent && disk.error.is_empty();
        let nodes = self.mds.nodes.iter().filter(|(_, node)| is_here(node));
        let clients = self.clients.iter().filter(|c| c.description.split(' ').next() == Some(name));
        // A leader without a replica on another host cannot move, so nobody should wait for it.
        let can_hand_over = |copyset: &&CopysetFacts| {
            chunkservers.contains(&copyset.leader.0)
                && copyset
                    .members
                    .iter()
                    .any(|member| !chunkservers.contains(&member.chunkserver.0))
        };
        StorageHost {
            name: name.to_owned(),
            zones: zones.into_iter().cloned().collect(),
            ips: ips.iter().map(IpAddr::to_string).collect(),
            chunkservers_up: count(disks.iter().filter(|disk| is_up(disk))),
            chunkservers_out: count(disks.iter().filter(|disk| disk.is_out)),
            mds_nodes: nodes.map(|(id, _)| *id).collect(),
            leaders: count(self.copysets.iter().filter(can_hand_over)),
            leads_mds: false,
            attached_volumes: count(clients.flat_map(|client| &client.volumes)),
            maintenance_seconds_left: self.maintenance.get(name).map(Duration::as_secs),
            chunkservers,
        }
    }

    /// Marks a host and its daemons as in maintenance.
    pub fn note_maintenance(&mut self, name: String, left: Duration) {
        let host = self.storage_host(&name);
        for id in host.chunkservers {
            self.disks
                .entry(ChunkserverId(id))
                .and_modify(|disk| disk.daemon.in_maintenance = true);
        }
        for id in host.mds_nodes {
            self.mds.nodes.entry(id).and_modify(|node| node.in_maintenance = true);
        }
        self.maintenance.insert(name, left);
    }

    pub(super) fn check_maintenance(&self, found: &mut Vec<Problem>) {
        for (name, left) in &self.maintenance {
            let host = self.storage_host(name);
            let next = match self.shutting_down.contains(name) && host.chunkservers_up > 0 {
                true => "it does not fail over before a shutdown; to cancel that: ogee host \
                         maintenance end --all"
                    .to_owned(),
                false => format!("afterwards: ogee host maintenance end {name}"),
            };
            let text = format!(
                "{name} is in maintenance for {} more min; {} of its {} disks are up ({next})",
                left.as_secs().div_ceil(60),
                host.chunkservers_up,
                host.chunkservers.len()
            );
            found.push(ProblemKind::Maintenance.about(name, text));
        }
    }

    /// Like [`HealthFacts::objections`], for these daemons and all those of `hosts`.
    pub fn objections_with_hosts(
        &self,
        mut chunkservers: BTreeSet<ChunkserverId>,
        mut nodes: BTreeSet<u32>,
        hosts: &[String],
    ) -> Vec<Objection> {
        for host in hosts.iter().map(|name| self.storage_host(name)) {
            chunkservers.extend(host.chunkservers.into_iter().map(ChunkserverId));
            nodes.extend(host.mds_nodes);
        }
        let mut objections = self.objections(&chunkservers, &nodes);
        // An MDS node whose address matches no disk may be on any host, so assume that it is on one
        // that stops.
        let is_elsewhere = |node: &DaemonFacts| {
            node.presence != Presence::Silent
                && self.disks.values().all(|disk| ip_of(&disk.daemon) != ip_of(node))
        };
        let stopped: BTreeSet<&String> = hosts.iter().chain(self.maintenance.keys()).collect();
        if !hosts.is_empty()
            && stopped.len() > self.mds.may_fail()
            && self.mds.nodes.values().any(is_elsewhere)
        {
            let text = "an MDS node that must not stop may be on that host (see ogee admin mds ls, and \
                        ask ok-to-stop with chunkserver ids and --mds-node)";
            let check =
                if self.mds.nodes.len() < 3 { StopCheck::Redundancy } else { StopCheck::Mds };
            objections.push(Objection::new(check, text));
        }
        // Name the other hosts in maintenance, because they may be the reason for a missing
        // majority. Use the same check as that objection, so that skipping it skips these too.
        let lacking = [Some(StopCheck::Replicas), Some(StopCheck::Mds)];
        if let Some(check) = objections.iter().map(|it| it.check).find(|it| lacking.contains(it)) {
            let others = self.maintenance.keys().filter(|name| !hosts.contains(name));
            objections.extend(others.map(|name| Objection {
                check,
                text: format!("{name} is in maintenance, and counts as stopped"),
            }));
        }
        objections
    }
}
