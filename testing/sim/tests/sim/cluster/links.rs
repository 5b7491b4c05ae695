//! [`Links`]: the cables between machines and their switch, each with a bandwidth and a queue.
//!
//! This models the effect of TCP, not its packets. Connections share each direction of a link
//! evenly, and what one cannot use goes to the others (max-min fairness). Senders fill the link's
//! queue, so on a full link every byte waits that long. Nothing is lost.

use super::net::Host;
use anyhow::{Result, ensure};
use std::collections::BTreeMap;

const SECOND_NS: u64 = 1_000_000_000;

/// One direction of a link.
#[derive(Debug, Clone, Copy)]
struct LinkQueue {
    bytes_per_second: u64,
    /// When the last byte that it has taken leaves.
    busy_until_ns: u64,
}

/// One direction of a connection, in one step.
#[derive(Debug)]
pub(crate) struct Flow {
    pub(crate) from: Host,
    pub(crate) to: Host,
    /// Bytes that it could send.
    pub(crate) wanted: u64,
}

/// All links. A host without one has no limit.
#[derive(Debug)]
pub(crate) struct Links {
    /// How long a full queue takes to drain. At least one step.
    queue_ns: u64,
    /// For each machine: towards the switch, and then from it.
    queues: Vec<LinkQueue>,
    machines: BTreeMap<Host, usize>,
}

impl Links {
    /// None yet.
    pub(crate) fn new(queue_ms: u64) -> Self {
        Self { queue_ns: queue_ms * 1_000_000, queues: vec![], machines: BTreeMap::new() }
    }

    /// Puts hosts on one machine. They share its link, and do not need it among themselves.
    pub(crate) fn add(&mut self, hosts: &[Host], bytes_per_second: u64) {
        self.machines.extend(hosts.iter().map(|host| (*host, self.queues.len() / 2)));
        self.queues.extend([LinkQueue { bytes_per_second, busy_until_ns: 0 }; 2]);
    }

    /// The indexes of the queues on the way.
    fn path(&self, from: Host, to: Host) -> Vec<usize> {
        let [from, to] = [from, to].map(|host| self.machines.get(&host));
        if from == to {
            return vec![];
        }
        from.map(|machine| 2 * machine).into_iter().chain(to.map(|m| 2 * m + 1)).collect()
    }

    /// How long a byte that is sent now waits in the slowest queue on its way.
    pub(crate) fn delay_ns(&self, now: u64, from: Host, to: Host) -> u64 {
        let ends = self.path(from, to).into_iter().map(|at| self.queues[at].busy_until_ns);
        ends.max().unwrap_or(0).saturating_sub(now)
    }

    /// Fills the queues. Returns the bytes that each flow has sent.
    pub(crate) fn send(&mut self, now: u64, flows: &[Flow]) -> Vec<u64> {
        let paths: Vec<_> = flows.iter().map(|flow| self.path(flow.from, flow.to)).collect();
        let room_of = |queue: &LinkQueue| {
            (now + self.queue_ns - queue.busy_until_ns.max(now)) * queue.bytes_per_second
                / SECOND_NS
        };
        let mut room: Vec<u64> = self.queues.iter().map(room_of).collect();
        let mut users = vec![0; room.len()];
        paths.iter().flatten().for_each(|at| users[*at] += 1);
        let mut sent = vec![0; flows.len()];
        let mut waiting: Vec<usize> = (0..flows.len()).collect();
        // The flow with the smallest share takes it, and leaves the rest to the others.
        loop {
            let share_of = |flow: usize| {
                let shares = paths[flow].iter().map(|at| room[*at] / users[*at]);
                shares.fold(flows[flow].wanted, u64::min)
            };
            let smallest = waiting.iter().map(|flow| (share_of(*flow), *flow)).min();
            let Some((bytes, flow)) = smallest else { return sent };
            waiting.retain(|other| *other != flow);
            sent[flow] = bytes;
            for &at in &paths[flow] {
                room[at] -= bytes;
                users[at] -= 1;
                let queue = &mut self.queues[at];
                queue.busy_until_ns =
                    queue.busy_until_ns.max(now) + bytes * SECOND_NS / queue.bytes_per_second;
            }
        }
    }
}

/// Tests the model itself.
pub(crate) fn test_the_sharing() -> Result<()> {
    const MS: u64 = 1_000_000;
    let mut links = Links::new(10);
    links.add(&[1, 2], 1_000_000);
    links.add(&[3], 100_000);
    let flows = [(1, 9), (2, 9), (1, 3), (9, 1), (1, 2)];
    let mut flows = flows.map(|(from, to)| Flow { from, to, wanted: 50_000 });
    ensure!(links.send(0, &flows) == [4500, 4500, 1000, 10_000, 50_000], "empty queues");
    ensure!(links.send(MS, &flows) == [450, 450, 100, 1000, 50_000], "full queues");
    flows[0].wanted = 20;
    ensure!(links.send(2 * MS, &flows) == [20, 880, 100, 1000, 50_000], "a small flow");
    ensure!(links.delay_ns(2 * MS, 1, 9) == 10 * MS && links.delay_ns(12 * MS, 1, 9) == 0);
    ensure!(links.delay_ns(2 * MS, 1, 2) == 0 && links.delay_ns(2 * MS, 3, 9) == 0);
    Ok(())
}
