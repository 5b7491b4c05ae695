//! Divides the time of a volume's IOs among its causes. Pure.
//!
//! The client measures limits, retries, transit and the time in the chunkserver that answers. The
//! rest is estimated from what the chunkservers measured meanwhile:
//! - A late event loop delays all that passes through it, so its part is taken out first.
//! - A write waits for a majority. Only the slowest replica of the fastest majority counts.
//! - An IO in the queue of a congestion window waits for whatever delays the requests in flight.
//!
//! Invariant: the parts add up to the IOs' time, apart from rounding.

use ogee_network::net::QUEUE_MIN;
use ogee_proto::mds::{ClientSample, DiskLoad, IoSample, LoopLag, RequestTimes};
use serde::Serialize;
use std::collections::BTreeMap;

/// A cause of IO latency. The number in a variant is a chunkserver's id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, utoipa::ToSchema)]
#[serde(tag = "cause", content = "chunkserver", rename_all = "kebab-case")]
pub enum DelayCause {
    /// The volume's IO limits.
    Limits,
    /// Queues in the client.
    Client,
    /// The client waits for a CPU.
    ClientHost,
    /// The client's own link is full: packets to every host queue alike.
    ClientLink,
    /// Requests that got no answer at first.
    Retries,
    /// The way to the leader and back.
    Network(u32),
    /// The leader waits for other replicas.
    Replication(u32),
    /// The chunkserver waits for a CPU.
    Host(u32),
    /// Reads and flushes.
    Disk(u32),
}

/// How often a request waits for a process's event loop: once on its way in, and once for the
/// reply.
const PASSES: u64 = 2;

/// Estimates what percentage of `micros`, the total time of `requests` requests, was spent waiting
/// for an event loop that ran late.
fn lag_percent(lag: LoopLag, requests: u64, micros: u64) -> u64 {
    let by_delay = 100 * PASSES * requests * lag.mean_micros() / micros.max(1);
    by_delay.min(PASSES * lag.late_percent()).min(100)
}

fn flush_micros(load: &DiskLoad) -> u64 {
    load.flush_micros / load.flushes.max(1)
}

/// Whether the client's own link is the bottleneck, which shows as a similar queueing delay on the
/// paths to all hosts.
fn is_link_full(client: &ClientSample) -> bool {
    let queues = || client.link_queue_micros.values();
    let Some((least, most)) = queues().min().zip(queues().max()) else { return false };
    queues().count() > 1 && u128::from(*least) >= QUEUE_MIN.as_micros() && *least >= most / 3
}

struct DelayLedger<'a> {
    is_client_link_full: bool,
    sample: &'a IoSample,
    micros: BTreeMap<DelayCause, u64>,
}

impl DelayLedger<'_> {
    fn load(&self, id: u32) -> Option<DiskLoad> {
        self.sample.chunkservers.iter().find(|c| c.id == id)?.load.clone()
    }

    fn add(&mut self, cause: DelayCause, micros: u64) {
        *self.micros.entry(cause).or_default() += micros;
    }

    /// Attributes a percentage of `micros`, and returns the rest.
    fn take(&mut self, cause: DelayCause, percent: u64, micros: u64) -> u64 {
        self.add(cause, micros * percent / 100);
        micros - micros * percent / 100
    }

    /// Returns the replicas that determine a write's latency, with their load. That is the replica
    /// of median speed, whose answer completes the majority, and any replica of similar speed,
    /// because those take turns in that position.
    fn deciding(&self, copyset: u32) -> Option<Vec<(u32, DiskLoad)>> {
        let replicas = &self.sample.copysets.iter().find(|c| c.id == copyset)?.replicas;
        let loads =
            replicas.iter().filter_map(|r| Some((r.chunkserver, self.load(r.chunkserver)?)));
        let mut loads: Vec<_> = loads.filter(|(_, load)| load.flushes > 0).collect();
        let delay =
            |(_, load): &(u32, DiskLoad)| flush_micros(load) + load.loop_lag().mean_micros();
        loads.sort_by_key(delay);
        let median = delay(loads.get(replicas.len() / 2)?);
        loads.retain(|other| (median / 3..=median * 3).contains(&delay(other)));
        Some(loads)
    }

    fn attribute(&mut self, times: &RequestTimes, client_lag: LoopLag) {
        let leader = times.chunkserver;
        let requests = times.reads + times.writes;
        self.add(DelayCause::Retries, times.retry_micros);
        let parts = [times.transit_micros, times.read_micros, times.write_micros];
        let lag = self.load(leader).unwrap_or_default().loop_lag();
        let stalled = lag_percent(lag, requests, parts.iter().sum());
        let [transit, read, write] =
            parts.map(|part| self.take(DelayCause::Host(leader), stalled, part));
        let stalled = lag_percent(client_lag, requests, transit);
        let transit = self.take(DelayCause::ClientHost, stalled, transit);
        let network = DelayCause::Network(leader);
        self.add(if self.is_client_link_full { DelayCause::ClientLink } else { network }, transit);
        // If the leader is behind a lossy link, blame the network rather than its disk for the read
        // time. Its reads then wait for a lease, or for log entries that are being sent again.
        let is_lossy = self.sample.behind_lossy_links.contains(&leader);
        self.add(if is_lossy { network } else { DelayCause::Disk(leader) }, read);
        let Some(deciding) = self.deciding(times.copyset) else {
            return self.add(DelayCause::Replication(leader), write);
        };
        let turns = deciding.len() as u64;
        for (id, load) in deciding {
            let stalled =
                if id == leader { 0 } else { lag_percent(load.loop_lag(), times.writes, write) };
            let write = self.take(DelayCause::Host(id), stalled, write / turns);
            // While the log is busy, a write also waits for the flush in progress.
            let percent = 100 + (100 * load.flush_micros / load.micros.max(1)).min(100);
            let flushing = write.min(times.writes * flush_micros(&load) * percent / 100 / turns);
            self.add(DelayCause::Disk(id), flushing);
            self.add(DelayCause::Replication(leader), write - flushing);
        }
    }
}

/// Microseconds of all IOs by cause, largest first.
pub fn latency_breakdown(sample: &IoSample, client: &ClientSample) -> Vec<(DelayCause, u64)> {
    let mut ledger =
        DelayLedger { is_client_link_full: is_link_full(client), sample, micros: BTreeMap::new() };
    let lag = client.lag.unwrap_or_default();
    client.requests.iter().for_each(|times| ledger.attribute(times, lag));
    let limits = client.limit_micros.min(client.io_micros);
    let rest = client.io_micros - limits;
    let attributed = ledger.micros.values().sum::<u64>();
    // Scale the causes to fit the measured IO time. Their sum may exceed it, because the requests
    // of a large IO run concurrently.
    let explained = if attributed > 0 { rest.min(attributed + client.queue_micros) } else { 0 };
    for micros in ledger.micros.values_mut().filter(|_| attributed > 0) {
        let scaled = u128::from(*micros) * u128::from(explained) / u128::from(attributed);
        *micros = u64::try_from(scaled).unwrap_or(rest);
    }
    let own = rest - explained;
    let own = ledger.take(DelayCause::ClientHost, lag_percent(lag, client.ios, own), own);
    ledger.add(DelayCause::Client, own);
    ledger.add(DelayCause::Limits, limits);
    let mut parts: Vec<_> = ledger.micros.into_iter().filter(|(_, micros)| *micros > 0).collect();
    parts.sort_by_key(|(_, micros)| std::cmp::Reverse(*micros));
    parts
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_proto::mds::{Chunkserver, Copyset, Replica};

    /// One write of `millis`, led by chunkserver 1, on disks that flush in so many ms (0: down).
    /// It first waited nine times as long for its window.
    fn first_cause(millis: u64, disks: [u64; 3]) -> DelayCause {
        let load = |ms| DiskLoad {
            micros: 3_000_000,
            flushes: 1,
            flush_micros: 1000 * ms,
            ..DiskLoad::default()
        };
        let disk = |(id, ms)| Chunkserver {
            id,
            load: (ms > 0).then(|| load(ms)),
            ..Chunkserver::default()
        };
        let replicas =
            (1..=3).map(|chunkserver| Replica { chunkserver, ..Replica::default() }).collect();
        let sample = IoSample {
            chunkservers: (1..).zip(disks).map(disk).collect(),
            copysets: vec![Copyset { replicas, ..Copyset::default() }],
            ..IoSample::default()
        };
        let write = RequestTimes {
            chunkserver: 1,
            writes: 1,
            write_micros: 1000 * millis,
            ..RequestTimes::default()
        };
        let client = ClientSample {
            ios: 1,
            io_micros: 10_000 * millis + 50,
            queue_micros: 9000 * millis,
            requests: vec![write],
            ..ClientSample::default()
        };
        let parts = latency_breakdown(&sample, &client);
        assert_eq!(parts.iter().map(|(_, micros)| micros).sum::<u64>(), client.io_micros);
        parts[0].0
    }

    #[test]
    fn a_slow_disk_counts_only_if_the_majority_needs_it() {
        assert_eq!(first_cause(50, [1, 0, 50]), DelayCause::Disk(3));
        assert_eq!(first_cause(50, [1, 1, 50]), DelayCause::Replication(1));
    }
}
