//! Finds the part to blame for broken and lossy links, and the leaders that should avoid them.
//!
//! One bad cable causes complaints from many processes. Each complaint is attributed to whichever
//! end of the link has trouble with more peers, and each such end is reported as one problem.
//!
//! Invariant: only reports from daemons cause leadership transfers, and only for packet loss that a
//! full queue does not explain.

use super::problems::{DaemonsByAddr, listed};
use super::{CopysetFacts, DaemonFacts, DiskFacts, HealthFacts, MdsFacts, Problem, ProblemKind};
use crate::balance::LedCopyset;
use ogee_common::clock::Micros;
use ogee_common::id::ChunkserverId;
use ogee_network::net::host_of;
use ogee_proto::mds::{BrokenLink, LossyLink};
use std::collections::{BTreeMap, BTreeSet};

/// On a link that loses packets, probes may fail for this long without any other fault.
const BAD_LUCK_SECONDS: u64 = 20;

/// One end of a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum LinkEnd<'a> {
    /// A client, identified by its description.
    Client(&'a str),
    /// A host, identified by its address.
    Host(&'a str),
}

/// What one process says about one of its links.
struct Complaint<'a, L> {
    /// The name of the process.
    by: String,
    from: LinkEnd<'a>,
    to: LinkEnd<'a>,
    link: &'a L,
    volumes: Vec<u64>,
}

impl<'a, L> Complaint<'a, L> {
    fn other_than(&self, end: LinkEnd<'_>) -> LinkEnd<'a> {
        if self.from == end { self.to } else { self.from }
    }
}

fn by_culprit<'a, L>(all: Vec<Complaint<'a, L>>) -> BTreeMap<LinkEnd<'a>, Vec<Complaint<'a, L>>> {
    let mut others: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for Complaint { from, to, .. } in &all {
        others.entry(*from).or_default().insert(*to);
        others.entry(*to).or_default().insert(*from);
    }
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for complaint in all {
        let guilt = |end: &LinkEnd<'a>| (others[end].len(), *end);
        let culprit = std::cmp::max_by_key(complaint.from, complaint.to, guilt);
        groups.entry(culprit).or_default().push(complaint);
    }
    groups
}

fn distinct<T: Ord>(items: impl IntoIterator<Item = T>) -> BTreeSet<T> {
    items.into_iter().collect()
}

fn volumes_of<L>(complaints: &[Complaint<'_, L>]) -> Vec<u64> {
    distinct(complaints.iter().flat_map(|complaint| &complaint.volumes))
        .into_iter()
        .copied()
        .collect()
}

/// Whether a link's packet loss points to a fault. Loss on a link with a queue is explained by
/// congestion.
const fn is_faulty(link: &LossyLink) -> bool {
    link.queue_micros == 0
}

impl DaemonFacts {
    fn loses_packets_with(&self, other: &Self) -> bool {
        let says = |one: &Self, about: &Self| {
            one.lossy_links.iter().any(|link| is_faulty(link) && link.host == host_of(&about.addr))
        };
        says(self, other) || says(other, self)
    }
}

impl MdsFacts {
    /// The voter that should take over from `leader`, if any is better.
    pub fn better_leader(&self, leader: u32) -> Option<u32> {
        let live = || self.nodes.values().filter(|node| node.reports());
        let handicap = |node: &DaemonFacts| {
            (node.in_maintenance, live().filter(|other| node.loses_packets_with(other)).count())
        };
        let [voters] = &self.quorums[..] else { return None };
        let heirs = self.nodes.iter().filter(|(id, node)| {
            voters.contains(id)
                && self.caught_up.contains(id)
                && node.reports()
                && node.is_steady
                && live().all(|other| node.is_linked_with(other))
        });
        let (id, heir) = heirs.min_by_key(|(_, node)| handicap(node))?;
        (handicap(heir) < handicap(self.nodes.get(&leader)?)).then_some(*id)
    }
}

impl HealthFacts {
    /// With how many members of the copyset this chunkserver loses packets.
    pub(super) fn lossy_links(&self, copyset: &CopysetFacts, id: ChunkserverId) -> usize {
        let Some(disk) = self.disks.get(&id) else { return 0 };
        let members = copyset.members.iter().filter_map(|member| self.disk_of(member));
        members.filter(|other| disk.daemon.loses_packets_with(&other.daemon)).count()
    }

    /// Keeps the heirs with the fewest lossy links. A leader that has more of them must leave.
    pub(super) fn avoid_loss(&self, copyset: &CopysetFacts, mut led: LedCopyset) -> LedCopyset {
        let lossy_links = |id| self.lossy_links(copyset, id);
        let now = lossy_links(led.leader);
        let best = led.heirs.iter().map(|heir| lossy_links(heir.chunkserver)).min().unwrap_or(now);
        led.must_leave |= best < now;
        let allowed = if led.must_leave { best } else { now };
        led.heirs.retain(|heir| lossy_links(heir.chunkserver) <= allowed);
        led
    }

    /// The chunkservers on the hosts that are blamed for a loss of packets, on full links too.
    pub fn behind_lossy_links(&self) -> Vec<u32> {
        let mut culprits = by_culprit(self.complaints_of_loss(&self.daemons()));
        culprits.retain(|end, all| distinct(all.iter().map(|c| c.other_than(*end))).len() > 1);
        let is_hit = |addr| culprits.contains_key(&LinkEnd::Host(host_of(addr)));
        self.disks
            .iter()
            .filter(|(_, disk)| is_hit(&disk.daemon.addr))
            .map(|(id, _)| id.0)
            .collect()
    }

    pub(super) fn check_links(&self, daemons: &DaemonsByAddr<'_>, found: &mut Vec<Problem>) {
        let losses = self.complaints_of_loss(daemons);
        let lossy = distinct(losses.iter().flat_map(|c| [(c.from, c.to), (c.to, c.from)]));
        let mut breaks = self.complaints_of_breaks(daemons);
        breaks.retain(|c| c.link.seconds >= BAD_LUCK_SECONDS || !lossy.contains(&(c.from, c.to)));
        for (end, complaints) in by_culprit(breaks) {
            let name = self.name_of(end);
            let text = describe_break(end, &name, &complaints, daemons);
            let problem = ProblemKind::LinkBroken.about(name, text);
            found.push(Problem { volumes: volumes_of(&complaints), ..problem });
        }
        for (end, complaints) in by_culprit(losses) {
            let volumes = volumes_of(&complaints);
            found.push(Problem { volumes, ..self.loss_problem(end, &complaints) });
        }
    }

    /// What else the MDS knows about a host whose chunkservers it does not hear. May be empty.
    pub(super) fn clue_to_silence(&self, host: &str) -> &'static str {
        let disks = || self.disks.values().filter(|disk| disk.host == host && !disk.is_lost);
        let is_followed = |copyset: &CopysetFacts| {
            copyset.members.iter().any(|member| {
                let is_silent = |disk: &DiskFacts| disk.host == host && !disk.daemon.reports();
                let mut reports = copyset.members.iter().filter_map(|peer| self.report_of(peer));
                self.disk_of(member).is_some_and(is_silent)
                    && reports.any(|leader| leader.followers.contains(&member.replica))
            })
        };
        if self.copysets.iter().any(is_followed) {
            return "; other chunkservers reach it, so check its way to the MDS";
        }
        let ips = distinct(disks().map(|disk| host_of(&disk.daemon.addr)));
        let nodes = self.mds.nodes.values().filter(|node| ips.contains(host_of(&node.addr)));
        let daemons = Vec::from_iter(disks().map(|disk| &disk.daemon).chain(nodes));
        match daemons.len() > 1 && !daemons.iter().any(|daemon| daemon.reports()) {
            true => "; no daemon on that host answers",
            false => "",
        }
    }

    fn name_of(&self, end: LinkEnd<'_>) -> String {
        match end {
            LinkEnd::Client(description) => format!("client \"{description}\""),
            LinkEnd::Host(ip) => {
                let disk = self.disks.values().rfind(|disk| host_of(&disk.daemon.addr) == ip);
                disk.map_or_else(|| format!("host {ip}"), |disk| format!("{} at {ip}", disk.host))
            }
        }
    }

    /// The reports of broken links to daemons that are alive. That a dead daemon is unreachable is
    /// not a network problem.
    fn complaints_of_breaks<'a>(
        &'a self,
        daemons: &DaemonsByAddr<'a>,
    ) -> Vec<Complaint<'a, BrokenLink>> {
        let counts = |link: &&BrokenLink| {
            let target = daemons.get(&link.addr[..]).map(|daemon| daemon.facts);
            let is_alive = link.passes_small_packets
                || !link.relay.is_empty()
                || target.is_some_and(|daemon| daemon.outlives(link));
            is_alive && !target.is_some_and(|daemon| daemon.in_maintenance)
        };
        let mut all = vec![];
        for daemon in daemons.values().filter(|d| d.facts.reports() && !d.facts.in_maintenance) {
            all.extend(daemon.facts.broken_links.iter().filter(counts).map(|link| Complaint {
                by: daemon.name.clone(),
                from: LinkEnd::Host(host_of(&daemon.facts.addr)),
                to: LinkEnd::Host(host_of(&link.addr)),
                link,
                volumes: vec![],
            }));
        }
        for client in self.heeded_clients() {
            let from = LinkEnd::Client(&client.description);
            let waiting = || client.waiting.iter().map(|io| io.volume);
            all.extend(client.broken_links.iter().filter(counts).map(|link| Complaint {
                by: self.name_of(from),
                from,
                to: LinkEnd::Host(host_of(&link.addr)),
                link,
                volumes: client.volumes.iter().copied().chain(waiting()).collect(),
            }));
        }
        all
    }

    fn complaints_of_loss<'a>(
        &'a self,
        daemons: &DaemonsByAddr<'a>,
    ) -> Vec<Complaint<'a, LossyLink>> {
        let hosts = distinct(daemons.keys().map(|addr| host_of(addr)));
        let mut all = vec![];
        for daemon in daemons.values().filter(|daemon| daemon.facts.reports()) {
            all.extend(daemon.facts.lossy_links.iter().map(|link| Complaint {
                by: daemon.name.clone(),
                from: LinkEnd::Host(host_of(&daemon.facts.addr)),
                to: LinkEnd::Host(&link.host),
                link,
                volumes: vec![],
            }));
        }
        for client in self.heeded_clients() {
            let itself = LinkEnd::Client(&client.description);
            all.extend(client.lossy_links.iter().map(|link| Complaint {
                by: self.name_of(itself),
                from: hosts.get(&link.own_host[..]).map_or(itself, |host| LinkEnd::Host(host)),
                to: LinkEnd::Host(&link.host),
                link,
                volumes: client.volumes.clone(),
            }));
        }
        // A client may also know an MDS node by a name. That host must not count twice.
        all.retain(|complaint| hosts.contains(&complaint.link.host[..]));
        all
    }

    fn loss_problem(&self, end: LinkEnd<'_>, complaints: &[Complaint<'_, LossyLink>]) -> Problem {
        let median = |of: &dyn Fn(&Complaint<'_, LossyLink>) -> u64| {
            let mut values: Vec<u64> = complaints.iter().map(of).collect();
            values.sort_unstable();
            values[values.len() / 2]
        };
        let [incoming, outgoing] = [true, false].map(|is_incoming| {
            median(&|complaint| match (complaint.to == end) == is_incoming {
                true => complaint.link.lost_out_permille.into(),
                false => complaint.link.lost_back_permille.into(),
            })
        });
        let way = match (4 * incoming >= outgoing, 4 * outgoing >= incoming) {
            (true, true) => "to and from",
            (true, false) => "to",
            (false, _) => "from",
        };
        let percent = ((incoming.max(outgoing) + 5) / 10).clamp(1, 100);
        let name = self.name_of(end);
        let others = Vec::from_iter(distinct(complaints.iter().map(|c| c.other_than(end))));
        let (link, it, place) = match others[..] {
            [other] => {
                let other = self.name_of(other);
                (format!("the link between {other} and {name}"), "the latter", "at both ends")
            }
            _ => (format!("the link of {name}"), "it", "there"),
        };
        let loss = format!("{percent} % of the packets {way} {it}");
        let (kind, text) = match median(&|complaint| complaint.link.queue_micros) {
            0 => (
                ProblemKind::LinkLossy,
                format!("{link} loses {loss} (check cable, switch port and firewall {place})"),
            ),
            queue => (
                ProblemKind::LinkFull,
                format!(
                    "{link} is full: it queues for {}, and drops {loss} (ogee top)",
                    Micros(queue)
                ),
            ),
        };
        kind.about(name, text)
    }
}

fn describe_break(
    end: LinkEnd<'_>,
    name: &str,
    complaints: &[Complaint<'_, BrokenLink>],
    daemons: &DaemonsByAddr<'_>,
) -> String {
    let target = |link: &BrokenLink| {
        let name = daemons.get(&link.addr[..]).map_or("the daemon", |daemon| &daemon.name);
        format!("{name} at {}", link.addr)
    };
    let (inward, outward): (Vec<_>, Vec<_>) = complaints.iter().partition(|c| c.to == end);
    let shown = if inward.is_empty() { &outward } else { &inward };
    let sources = distinct(shown.iter().map(|complaint| &complaint.by));
    let ports = distinct(inward.iter().filter_map(|c| c.link.addr.rsplit(':').next()));
    let targets = match ports.len() {
        0 | 1 => listed(distinct(shown.iter().map(|complaint| target(complaint.link)))),
        _ => format!("{name} on the ports {}", listed(ports)),
    };
    // If several hosts cannot reach the same one, they are not at fault, so only count them.
    let mut text = match distinct(shown.iter().map(|complaint| complaint.from)).len() {
        1 => format!("{} cannot reach {targets}", listed(&sources)),
        _ => format!("{} daemons or clients cannot reach {targets}", sources.len()),
    };
    if shown.iter().all(|complaint| !complaint.link.relay.is_empty()) {
        text += if sources.len() == 1 { ", and uses a relay" } else { ", and each uses a relay" };
    }
    if shown.len() < complaints.len() {
        text += "; connections from that host fail too";
    }
    text + match complaints.iter().any(|complaint| complaint.link.passes_small_packets) {
        true => ": small packets pass, but large ones do not (check the MTU)",
        false => " (check firewalls and routes)",
    }
}
