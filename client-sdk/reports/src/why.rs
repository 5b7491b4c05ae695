//! Says in plain words where the time of a volume's IO goes. Pure.

use crate::latency_breakdown::{DelayCause, latency_breakdown};
use ogee_common::size::ByteLen;
use ogee_proto::mds as m;
use serde::Serialize;
use std::mem::discriminant;
use utoipa::ToSchema;

/// Causes below this percentage are left out.
const SHOWN_PERCENT: u64 = 3;
/// A cause stands out if it delays the average IO this much, and has this share of its time.
const NOTABLE_MICROS: u64 = 1000;
const NOTABLE_PERCENT: u64 = 40;
/// The least time, in microseconds, that a packet loss of 1 % adds to the average IO. Packet loss
/// is not blamed for shorter delays.
const LOSS_MICROS: u64 = 2000;

#[derive(Debug, Serialize, ToSchema)]
pub struct CauseView {
    #[serde(flatten)]
    pub cause: DelayCause,
    pub text: String,
    pub percent: u64,
    /// Per IO, on average.
    pub micros: u64,
}

#[derive(Debug, Default, Serialize, ToSchema)]
pub struct WhyView {
    pub volume: String,
    pub answer: String,
    /// The main cause, if there is one.
    pub culprit: Option<DelayCause>,
    pub iops: u64,
    pub bytes_per_second: u64,
    pub mean_micros: u64,
    pub causes: Vec<CauseView>,
    /// What else continues at the volume's chunkservers.
    pub notes: Vec<String>,
}

fn chunkserver(sample: &m::IoSample, id: u32) -> String {
    let known = sample.chunkservers.iter().find(|c| c.id == id);
    known.map_or_else(|| format!("chunkserver {id}"), m::Chunkserver::name)
}

fn describe(cause: DelayCause, name: impl Fn(u32) -> String) -> String {
    match cause {
        DelayCause::Limits => "the volume's limits".to_owned(),
        DelayCause::Client => "the client".to_owned(),
        DelayCause::ClientHost => "CPU time for the client".to_owned(),
        DelayCause::ClientLink => "the client's network link".to_owned(),
        DelayCause::Retries => "leaders and retries".to_owned(),
        DelayCause::Network(id) => format!("the network to {}", name(id)),
        DelayCause::Replication(id) => format!("replication from {}", name(id)),
        DelayCause::Host(id) => format!("CPU time for {}", name(id)),
        DelayCause::Disk(id) => format!("the disk of {}", name(id)),
    }
}

/// Bytes per second that a chunkserver sends or fetches for rebuilds and moves.
fn copy_rate(chunkserver: &m::Chunkserver) -> u64 {
    let load = chunkserver.load.clone().unwrap_or_default();
    load.per_second(load.copied_in_bytes + load.copied_out_bytes)
}

fn advice(cause: DelayCause, sample: &m::IoSample, volume: &m::Volume) -> String {
    let copies = |id| sample.chunkservers.iter().any(|c| c.id == id && copy_rate(c) > 0);
    match cause {
        // Do not advise draining a chunkserver that is slow because it copies replicas. A drain
        // would only add to the copying.
        DelayCause::Disk(id) | DelayCause::Host(id) if copies(id) => {
            "It is copying replicas; ask again when that has ended: ogee cluster moves".to_owned()
        }
        DelayCause::Limits => {
            let limits = ogee_sdk::Limits::from(volume.limits.unwrap_or_default());
            match volume.ceiling.map(ogee_sdk::Limits::from) {
                Some(ceiling) => format!(
                    "Its tenant's ceiling is: {ceiling} (ogee tenant set --help). Its own are: \
                     {limits} (ogee volume set --help)"
                ),
                None => format!("They are: {limits}. To change them: ogee volume set --help"),
            }
        }
        DelayCause::Client if volume.backup.is_some() => {
            "It still reads from a backup: ogee task ls --open".to_owned()
        }
        DelayCause::Client => "IOs queue there behind other IOs, or during a snapshot.".to_owned(),
        DelayCause::ClientHost => format!("Its host is busy: {}.", volume.attached_by),
        DelayCause::ClientLink => "It is full. See which volumes fill it: ogee top".to_owned(),
        DelayCause::Retries => "Chunkservers did not answer at first: ogee status".to_owned(),
        DelayCause::Network(_) | DelayCause::Replication(_) => {
            "Check whether the link is full, at either end.".to_owned()
        }
        DelayCause::Host(_) => "Its host is busy or swapping: run top there.".to_owned(),
        DelayCause::Disk(id) => format!("Check the disk; to drain it: ogee disk drain {id}"),
    }
}

/// Trouble at the chunkservers that served the sample; at all of them if there was no IO.
fn notes(sample: &m::IoSample, client: &m::ClientSample) -> Vec<String> {
    let is_used = |c: &&m::Copyset| {
        client.requests.is_empty() || client.requests.iter().any(|r| r.copyset == c.id)
    };
    let used = sample.copysets.iter().filter(is_used).flat_map(|c| &c.replicas);
    let used: std::collections::HashSet<u32> = used.map(|r| r.chunkserver).collect();
    let mut notes = vec![];
    if client.errors > 0 {
        notes.push(format!("{} of {} IOs failed", client.errors, client.ios));
    }
    let queued = (100 * client.queue_micros / client.io_micros.max(1)).min(100);
    if queued >= NOTABLE_PERCENT {
        notes.push(format!(
            "the guest sends more than its share of the path carries: \
             IO spends {queued} % of its time in the client's queue"
        ));
    }
    for c in sample.chunkservers.iter().filter(|c| used.contains(&c.id)) {
        let copied = ByteLen(copy_rate(c));
        let troubles = [
            (c.state() != m::ChunkserverState::Up, format!("is {}", c.state())),
            (!c.slow.is_empty(), format!("is slow: {}", c.slow)),
            (copied.0 > 0, format!("copies replicas at {copied}/s: ogee cluster moves")),
        ];
        let found = troubles.into_iter().filter(|(applies, _)| *applies);
        notes.extend(found.map(|(_, what)| format!("{} {what}", chunkserver(sample, c.id))));
    }
    notes
}

impl WhyView {
    pub fn of(sample: &m::IoSample) -> Self {
        let volume = sample.volume.clone().unwrap_or_default();
        let client = sample.client.clone().unwrap_or_default();
        let ios = client.ios.max(1);
        let millis = (client.micros / 1000).max(1);
        let cause = |(cause, micros)| CauseView {
            cause,
            text: describe(cause, |id| chunkserver(sample, id)),
            percent: 100 * micros / client.io_micros.max(1),
            micros: micros / ios,
        };
        let mut view = Self {
            volume: volume.path.clone(),
            iops: client.ios * 1000 / millis,
            bytes_per_second: client.bytes * 1000 / millis,
            mean_micros: client.io_micros / ios,
            causes: latency_breakdown(sample, &client).into_iter().map(cause).collect(),
            notes: notes(sample, &client),
            ..Self::default()
        };
        view.answer = match &sample.client {
            None if !volume.attached => {
                "No client has this volume attached for writing.".to_owned()
            }
            None if volume.client_gone => format!(
                "Its client ({}) does not answer and is gone: dead, frozen, or cut off from the MDS.",
                volume.attached_by
            ),
            None => format!(
                "Its client ({}) does not answer: it is dead or frozen.",
                volume.attached_by
            ),
            Some(c) if c.ios + c.in_flight == 0 => "The guest sent no IO.".to_owned(),
            Some(c) if c.ios == 0 => {
                format!("IO is stalled: {} in flight, none completed.", c.in_flight)
            }
            Some(_) => view.conclude(sample, &volume),
        };
        view.add_packet_loss(sample, &volume);
        view.add_problems(sample, &volume);
        view.causes.retain(|cause| cause.percent >= SHOWN_PERCENT);
        view
    }

    /// Names packet loss as the cause if it explains enough of the latency. Lost packets delay
    /// transit, replication and retries, so the times of these three causes are added up.
    fn add_packet_loss(&mut self, sample: &m::IoSample, volume: &m::Volume) {
        use DelayCause::{Network, Replication, Retries};
        let in_pool = sample.copysets.iter().filter(|copyset| copyset.pool == volume.pool);
        let mut replicas = in_pool.flat_map(|copyset| &copyset.replicas);
        let hits_pool = replicas.any(|r| sample.behind_lossy_links.contains(&r.chunkserver));
        let behind = &sample.behind_lossy_links;
        // While a chunkserver is down, a write may need every remaining replica. If all are up, it
        // can reach a majority without the lossy link.
        let needs_all = sample.chunkservers.iter().any(|c| c.state() != m::ChunkserverState::Up);
        let on_links = self.causes.iter().filter(|c| match c.cause {
            Network(id) => behind.is_empty() || behind.contains(&id) || c.micros >= LOSS_MICROS,
            Replication(id) => needs_all || behind.contains(&id),
            cause => cause == Retries,
        });
        let micros: u64 = on_links.map(|cause| cause.micros).sum();
        let is_stuck = sample.client.as_ref().is_some_and(|c| c.ios == 0 && c.in_flight > 0);
        let mut needs_cause =
            is_stuck || micros >= LOSS_MICROS.max(self.mean_micros * NOTABLE_PERCENT / 100);
        for problem in &sample.problems {
            let hits = hits_pool || problem.volumes.contains(&volume.id);
            match problem.kind() {
                m::ProblemKind::LinkLossy if hits && std::mem::take(&mut needs_cause) => {
                    self.answer = format!("IO waits for lost packets: {}", problem.text);
                    self.culprit.take_if(|cause| !matches!(cause, Network(_) | Replication(_)));
                }
                m::ProblemKind::LinkLossy | m::ProblemKind::LinkFull
                    if hits || problem.volumes.is_empty() =>
                {
                    self.notes.push(problem.text.clone());
                }
                _ => {}
            }
        }
    }

    /// Adds the cluster's known problems that affect this volume. They take precedence over the
    /// measured causes, because a stalled IO never completes and so is missing from the
    /// measurements.
    fn add_problems(&mut self, sample: &m::IoSample, volume: &m::Volume) {
        let is_own = |problem: &m::Problem| problem.volumes.contains(&volume.id);
        let pool_has =
            |state| sample.copysets.iter().any(|c| c.pool == volume.pool && c.state() == state);
        let is_cause = |problem: &&m::Problem| match problem.kind() {
            m::ProblemKind::CopysetsStopped => pool_has(m::CopysetState::Stopped),
            m::ProblemKind::DiskFull => pool_has(m::CopysetState::Full),
            m::ProblemKind::LinkBroken => problem.volumes.is_empty() || is_own(problem),
            _ => false,
        };
        let is_loss =
            |p: &m::Problem| p.kind() == m::ProblemKind::DataLost || !p.unreadable.is_empty();
        let losses = sample.problems.iter().filter(|p| is_loss(p) && is_own(p));
        self.notes.extend(losses.map(|problem| problem.text.clone()));
        // If the IO limits or a slow disk explain the latency, do not blame a broken link.
        let is_explained = matches!(self.culprit, Some(DelayCause::Limits | DelayCause::Disk(_)));
        let causes: Vec<&m::Problem> = sample.problems.iter().filter(is_cause).collect();
        let has = |kind| sample.problems.iter().any(|p| p.kind() == kind && is_own(p));
        // A client on a slow network path takes longer to report a stall. So also treat slow IO as
        // stalled if a copyset of the pool has stopped.
        let is_stalled = has(m::ProblemKind::IoWaits)
            || (has(m::ProblemKind::IoSlow) && pool_has(m::CopysetState::Stopped));
        let main = causes
            .iter()
            .find(|cause| is_stalled || (is_own(cause) && !is_explained))
            .map(|cause| &cause.text);
        self.notes
            .extend(causes.iter().map(|c| &c.text).filter(|text| Some(*text) != main).cloned());
        match (is_stalled, main) {
            (true, Some(cause)) => self.answer = format!("IO is stalled: {cause}"),
            (true, None) => self.answer = "IO is stalled; see: ogee status".to_owned(),
            (false, Some(link)) => self.answer = format!("A link is broken: {link}"),
            (false, None) => return,
        }
        self.culprit = None;
    }

    /// Returns the verdict as a sentence. It blames a single chunkserver only if that chunkserver
    /// accounts for most of the time of its kind of cause, such as disk time.
    fn conclude(&mut self, sample: &m::IoSample, volume: &m::Volume) -> String {
        let of_kind = |first: &CauseView| -> u64 {
            let same =
                self.causes.iter().filter(|c| discriminant(&c.cause) == discriminant(&first.cause));
            same.map(|c| c.micros).sum()
        };
        let first = self.causes.iter().max_by_key(|c| (of_kind(c), c.micros));
        let micros = first.map_or(0, of_kind);
        let percent = 100 * micros / self.mean_micros.max(1);
        let is_notable = |c: &&CauseView| {
            percent >= NOTABLE_PERCENT
                && (micros >= NOTABLE_MICROS || c.cause == DelayCause::Limits)
        };
        let Some(first) = first.filter(is_notable) else {
            return "No single cause stands out.".to_owned();
        };
        if 3 * first.micros < 2 * micros {
            let what = describe(first.cause, |_| "several chunkservers".to_owned());
            return format!("IO waits {percent} % of its time for {what}.");
        }
        self.culprit = Some(first.cause);
        let advice = advice(first.cause, sample, volume);
        format!("IO waits {} % of its time for {}. {advice}", first.percent, first.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The answer for one read that took 50 ms on a chunkserver that copies so many bytes.
    fn answer(copied_in_bytes: u64) -> WhyView {
        let load = m::DiskLoad { micros: 3_000_000, copied_in_bytes, ..Default::default() };
        let read =
            m::RequestTimes { chunkserver: 1, reads: 1, read_micros: 50_000, ..Default::default() };
        let requests = vec![read];
        let client = m::ClientSample { ios: 1, io_micros: 50_000, requests, ..Default::default() };
        let disk = m::Chunkserver {
            id: 1,
            state: m::ChunkserverState::Up.into(),
            load: Some(load),
            ..Default::default()
        };
        let replicas = vec![m::Replica { chunkserver: 1, ..Default::default() }];
        WhyView::of(&m::IoSample {
            client: Some(client),
            chunkservers: vec![disk],
            copysets: vec![m::Copyset { replicas, ..Default::default() }],
            ..Default::default()
        })
    }

    #[test]
    fn a_disk_that_is_busy_with_a_rebuild_is_not_to_be_drained() {
        assert!(answer(0).answer.ends_with("ogee disk drain 1"));
        let rebuilding = answer(30 << 20);
        assert!(rebuilding.answer.contains("copying replicas"), "{rebuilding:?}");
        assert!(rebuilding.notes[0].contains("10 MiB/s"), "{rebuilding:?}");
    }

    fn one_slow_read(times: m::RequestTimes) -> m::IoSample {
        let requests = vec![m::RequestTimes { chunkserver: 1, reads: 1, ..times }];
        let client = m::ClientSample { ios: 1, io_micros: 200_000, requests, ..Default::default() };
        let replicas = vec![m::Replica { chunkserver: 1, ..Default::default() }];
        let copysets = vec![m::Copyset { replicas, ..Default::default() }];
        m::IoSample { client: Some(client), copysets, ..Default::default() }
    }

    #[test]
    fn a_lossy_link_is_blamed_instead_of_the_disk_behind_it() {
        let mut sample =
            one_slow_read(m::RequestTimes { read_micros: 200_000, ..Default::default() });
        let kind = m::ProblemKind::LinkLossy.into();
        sample.problems = vec![m::Problem { kind, text: "at h1".into(), ..Default::default() }];
        sample.behind_lossy_links = vec![1];
        assert_eq!(WhyView::of(&sample).answer, "IO waits for lost packets: at h1");
        sample.behind_lossy_links = vec![2];
        assert_eq!(WhyView::of(&sample).culprit, Some(DelayCause::Disk(1)));

        let write = m::RequestTimes { write_micros: 200_000, ..Default::default() };
        sample.client = one_slow_read(write).client;
        sample.copysets[0].replicas.push(m::Replica { chunkserver: 2, ..Default::default() });
        assert_eq!(WhyView::of(&sample).notes, ["at h1"], "no write needs that follower");
    }

    #[test]
    fn a_queue_before_every_host_is_on_the_clients_link() {
        let culprit = |queues: &[u64]| {
            let times = m::RequestTimes { transit_micros: 200_000, ..Default::default() };
            let mut sample = one_slow_read(times);
            sample.client.as_mut()?.link_queue_micros = (1..).zip(queues.to_vec()).collect();
            WhyView::of(&sample).culprit
        };
        assert_eq!(culprit(&[9000, 8000, 9500]), Some(DelayCause::ClientLink));
        for queues in [&[9000, 8000, 30][..], &[9000], &[30, 30]] {
            assert_eq!(culprit(queues), Some(DelayCause::Network(1)));
        }
    }
}
