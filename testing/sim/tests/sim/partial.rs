//! Partial failures: links that carry one direction or only small packets, closed ports, full
//! disks.
//!
//! Two guests run on hosts of their own, and an observer with good links asks for the status. The
//! script knows the true state of the network, and checks in every step:
//! - A guest that reaches a connected majority waits for at most 10 s. While any disk is full, that
//!   holds only for the guest that needs no new space. No guest ever gets an error.
//! - Status is not OK while a guest has waited for 15 s.
//! - Status does not say "stalled" while guests and copysets work.
//! - After a yes of `ok-to-stop` the host loses power, and the guests continue.
//! - When all faults have ended, status becomes OK again.

use crate::cluster::{
    ClusterSpec, DEFAULT_POOL, Host, PoolSpec, Scenario, Setup, SimCluster, SiteSpec,
};
use crate::operator::{self, Task, TaskBoard};
use crate::workload::{Workload, mds_addresses};
use anyhow::{Context, Result, ensure};
use ogee_client::MdsClient;
use ogee_common::clock::unix_ms;
use ogee_common::sim::SimEvent;
use ogee_proto::mds as m;
use ogee_proto::mds::Severity;
use rand::RngExt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

const NODES: [Host; 3] = [1, 2, 3];
/// Each shares a machine with the MDS node of the same index.
const DISKS: [Host; 3] = [11, 12, 13];
const GUESTS: [Host; 2] = [52, 53];
/// This one needs new space all the time. The other only overwrites.
const GROWING_GUEST: Host = 53;
const OBSERVER: Host = 51;

const SERVED_WITHIN_MS: u64 = 10_000;
const NOT_OK_AFTER_MS: u64 = 15_000;
const FAULTS_LAST_MS: u64 = 19_000;
const TIMEOUT_MS: u64 = 40_000;
const POLL: Duration = Duration::from_millis(500);

/// What the script and the observer tell each other.
#[derive(Debug, Default)]
struct Observations(Mutex<ObservationState>);

#[derive(Debug, Default)]
struct ObservationState {
    /// The last status, and when the observer asked for it.
    status: m::ClusterStatusReply,
    asked_ms: u64,
    /// The index of the machine to ask `ok-to-stop` about.
    question: Option<usize>,
    may_stop: Option<bool>,
}

impl Observations {
    fn lock(&self) -> MutexGuard<'_, ObservationState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The whole main of the observer.
async fn observer(mds: Vec<String>, seen: Arc<Observations>) -> Result<()> {
    let cluster = operator::connect(mds, "observer")?;
    tokio::select! {
        never = watch_status(cluster.mds(), &seen) => never,
        failed = answer_questions(cluster.mds(), &seen) => failed,
    }
}

async fn watch_status(mds: &MdsClient, seen: &Observations) -> Result<()> {
    loop {
        let asked_ms = unix_ms();
        if let Ok(status) = mds.cluster_status().await {
            let mut seen = seen.lock();
            seen.status = status;
            seen.asked_ms = asked_ms;
        }
        tokio::time::sleep(POLL).await;
    }
}

async fn answer_questions(mds: &MdsClient, seen: &Observations) -> Result<()> {
    let disks = mds.list_chunkservers().await?.chunkservers;
    loop {
        tokio::time::sleep(POLL / 10).await;
        let Some(machine) = seen.lock().question.take() else { continue };
        let disk = disks.iter().find(|disk| operator::host_of(&disk.addr) == Some(DISKS[machine]));
        let request = m::CheckStopRequest {
            chunkservers: vec![disk.context("an unknown disk")?.id],
            mds_nodes: vec![NODES[machine].into()],
            ..Default::default()
        };
        let may_stop = mds.check_stop(request).await.is_ok_and(|reply| reply.objections.is_empty());
        seen.lock().may_stop = Some(may_stop);
    }
}

struct WatchedGuest {
    host: Host,
    tasks: Arc<TaskBoard>,
    requests: u64,
    served_ms: u64,
    /// Its IO must continue, according to the network or to `ok-to-stop`.
    must_be_served: bool,
    /// It reaches a connected majority of the MDS.
    can_report: bool,
}

struct PartialScript {
    cluster: SimCluster,
    seen: Arc<Observations>,
    guests: Vec<WatchedGuest>,
    /// When something last broke or was repaired.
    changed_ms: u64,
    has_full_disk: bool,
    /// Every replica reaches the others.
    are_copysets_whole: bool,
}

/// Runs one seed of the profile, which breaks the cluster once and then repairs it.
pub(crate) fn run(setup: Setup) -> Result<()> {
    let seed = setup.seed;
    let site = SiteSpec::new(&NODES, vec![PoolSpec::replicated_on(DEFAULT_POOL, 2, &DISKS)]);
    let spec = ClusterSpec { has_clock_drift: true, ..ClusterSpec::of(site) };
    let mut cluster = SimCluster::start(setup, &spec)?;
    let mut workload = Workload::start(&mut cluster)?;
    workload.stop_admin(&mut cluster)?;
    let mut guests = vec![];
    for host in GUESTS {
        let tasks = Arc::default();
        // Partial failures last long, so they also show with few requests.
        let guest = move |args| operator::guest(args, 300, host == GROWING_GUEST);
        workload.add_actor(&mut cluster, host, &tasks, guest)?;
        guests.push(WatchedGuest {
            host,
            tasks,
            requests: 0,
            served_ms: cluster.now(),
            must_be_served: false,
            can_report: false,
        });
    }
    let seen = Arc::<Observations>::default();
    cluster.spawn_once(OBSERVER, observer(mds_addresses(&cluster.control), seen.clone()))?;
    let mut script = PartialScript {
        cluster,
        seen,
        guests,
        changed_ms: 0,
        has_full_disk: false,
        are_copysets_whole: true,
    };
    script.run(seed).with_context(|| {
        format!("at {} ms, status said {:#?}", script.now(), script.seen.lock().status.problems)
    })?;
    workload.finish(script.cluster, &[])
}

impl PartialScript {
    fn run(&mut self, seed: u64) -> Result<()> {
        self.survey();
        // Until then no daemon is steady, and `ok-to-stop` always says no.
        let calm_ms = self.cluster.rng.random_range(10_000..12_000);
        self.pass(calm_ms)?;
        self.wait_until_ok()?;
        if seed.is_multiple_of(5) {
            self.wrong_mtu_after_an_outage()?;
        } else {
            for _ in 0..self.cluster.rng.random_range(1..=3) {
                self.break_something()?;
            }
        }
        self.survey();
        let end = self.now() + FAULTS_LAST_MS;
        if self.cluster.rng.random_bool(0.5) {
            self.pass(FAULTS_LAST_MS)?;
            self.reattach()?;
        }
        self.stop_a_machine_if_allowed()?;
        self.pass(end.saturating_sub(self.now()))?;
        self.end_faults()
    }

    const fn now(&self) -> u64 {
        self.cluster.now()
    }

    fn break_something(&mut self) -> Result<()> {
        let machine = self.cluster.rng.random_range(0..3);
        let other = (machine + self.cluster.rng.random_range(1..3)) % 3;
        let here = vec![NODES[machine], DISKS[machine]];
        let guest = GUESTS[self.cluster.rng.random_range(0..2)];
        let (near, far) = match self.cluster.rng.random_range(0..12) {
            0..=2 => (vec![guest], here),
            3 => (vec![guest], vec![DISKS[machine], DISKS[other]]),
            4 => (vec![guest], DISKS.into()),
            5 => (vec![guest], [NODES, DISKS].concat()),
            6 => (here, vec![NODES[other], DISKS[other]]),
            7 => (DISKS[machine..].into(), NODES.into()),
            // A switch port.
            8 => {
                let all = NODES.into_iter().chain(DISKS).chain(GUESTS);
                (all.filter(|host| !here.contains(host)).collect(), here)
            }
            9 | 10 => {
                let host = here[self.cluster.rng.random_range(0..2)];
                self.cluster.control.note("closed port", host);
                self.cluster.hosts.net.close_port(host);
                return Ok(());
            }
            _ => {
                self.cluster.control.note("full disk", DISKS[machine]);
                self.cluster.hosts.faults(DISKS[machine])?.set_full(true);
                self.has_full_disk = true;
                return Ok(());
            }
        };
        let only_large = self.cluster.rng.random_bool(0.4);
        let ways = [(&near, &far), (&far, &near)];
        let ways = [&ways[..], &ways[..1], &ways[1..]][self.cluster.rng.random_range(0..3)];
        for (senders, receivers) in ways {
            let kind = if only_large { "large packets lost" } else { "all packets lost" };
            self.cluster.control.note(kind, (senders, receivers));
            for (from, to) in senders.iter().flat_map(|a| receivers.iter().map(move |b| (*a, *b))) {
                let net = &self.cluster.hosts.net;
                if only_large { net.hold_large(from, to) } else { net.hold(from, to) }
            }
        }
        Ok(())
    }

    /// A disk is isolated, and its links return one after the other. Then another disk loses large
    /// packets. What a replica has concluded in between must not keep a leader on that disk.
    fn wrong_mtu_after_an_outage(&mut self) -> Result<()> {
        let first = self.cluster.rng.random_range(0..3);
        let [away, narrow, third] = [0, 1, 2].map(|n| DISKS[(first + n) % 3]);
        for (missed, ms) in [(vec![narrow, third], 9_000), (vec![narrow], 2_000), (vec![], 2_000)] {
            self.cluster.control.note("cut off", (away, &missed));
            let net = &self.cluster.hosts.net;
            net.restore_links();
            for other in missed {
                net.hold(away, other);
                net.hold(other, away);
            }
            self.survey();
            self.pass(ms)?;
        }
        self.cluster.control.note("wrong MTU", narrow);
        for other in GUESTS.into_iter().chain([away, third]) {
            self.cluster.hosts.net.hold_large(narrow, other);
            self.cluster.hosts.net.hold_large(other, narrow);
        }
        Ok(())
    }

    /// Derives from the true network what must hold from now on.
    fn survey(&mut self) {
        self.changed_ms = self.now();
        let hosts = &self.cluster.hosts;
        let reaches = |from, to| hosts.is_up(to) && hosts.net.works(from, to);
        let connected_pairs = |[a, b, c]: [Host; 3]| {
            [(a, b), (a, c), (b, c)]
                .into_iter()
                .filter(move |&(a, b)| reaches(a, b) && reaches(b, a))
        };
        for guest in &mut self.guests {
            let host = guest.host;
            let reaches_majority =
                |group| connected_pairs(group).any(|(a, b)| reaches(host, a) && reaches(host, b));
            let lacks_space = self.has_full_disk && host == GROWING_GUEST;
            guest.must_be_served = reaches_majority(DISKS) && !lacks_space;
            guest.can_report = reaches_majority(NODES);
        }
        self.are_copysets_whole = connected_pairs(DISKS).count() == 3;
    }

    /// A guest that reaches both majorities can also start anew.
    fn reattach(&mut self) -> Result<()> {
        let able = self.guests.iter().find(|guest| guest.must_be_served && guest.can_report);
        let Some(tasks) = able.map(|guest| guest.tasks.clone()) else { return Ok(()) };
        let number = tasks.ask(Task::Reattach);
        self.wait_for("a guest to attach again", |_| tasks.is_done(number))
    }

    /// A machine that is the only way between the two others, or from a guest to any disk.
    fn bridge(&self) -> Option<usize> {
        let net = &self.cluster.hosts.net;
        let linked = |a, b| net.works(a, b) && net.works(b, a);
        (0..3).find(|machine| {
            let [own, a, b] = [0, 1, 2].map(|n| DISKS[(machine + n) % 3]);
            let needs_it =
                |guest| [own, a, b].map(|to| net.works(guest, to)) == [true, false, false];
            GUESTS.into_iter().any(needs_it) || (linked(own, a) && linked(own, b) && !linked(a, b))
        })
    }

    /// Asks first about the machine whose stop would hurt most, and then about any.
    fn stop_a_machine_if_allowed(&mut self) -> Result<()> {
        let any = self.cluster.rng.random_range(0..3);
        for machine in self.bridge().filter(|bridge| *bridge != any).into_iter().chain([any]) {
            self.seen.lock().question = Some(machine);
            self.wait_for("an answer of ok-to-stop", |seen| seen.may_stop.is_some())?;
            if self.seen.lock().may_stop.take() == Some(true) {
                return self.stop_machine(machine);
            }
            self.cluster.control.note("not ok to stop", DISKS[machine]);
        }
        Ok(())
    }

    fn stop_machine(&mut self, machine: usize) -> Result<()> {
        self.cluster.control.note("ok to stop", DISKS[machine]);
        for host in [NODES[machine], DISKS[machine]] {
            self.cluster.power_off(host)?;
        }
        self.survey();
        for guest in &mut self.guests {
            guest.must_be_served = true;
        }
        self.pass(SERVED_WITHIN_MS + 1_000)?;
        ensure!(self.seen.lock().asked_ms > self.changed_ms, "the stop has stopped the MDS");
        Ok(())
    }

    fn end_faults(&mut self) -> Result<()> {
        self.cluster.control.note("faults ended", ());
        self.cluster.hosts.net.restore_links();
        for host in NODES.into_iter().chain(DISKS) {
            self.cluster.hosts.faults(host)?.set_full(false);
            self.cluster.hosts.start(host)?;
        }
        self.has_full_disk = false;
        self.survey();
        self.wait_until_ok()
    }

    fn wait_until_ok(&mut self) -> Result<()> {
        let now = self.now();
        self.wait_for("status to be OK", |seen| {
            seen.asked_ms > now && seen.status.health() == Severity::Served
        })
    }

    fn wait_for(&mut self, what: &str, done: impl Fn(&ObservationState) -> bool) -> Result<()> {
        self.until(what, TIMEOUT_MS, |script| done(&script.seen.lock()))
    }
}

impl Scenario for PartialScript {
    fn cluster(&mut self) -> &mut SimCluster {
        &mut self.cluster
    }

    fn after_step(&mut self, _events: &[SimEvent]) -> Result<()> {
        let now = self.now();
        let seen = self.seen.lock();
        for guest in &mut self.guests {
            if guest.tasks.requests() > guest.requests {
                guest.requests = guest.tasks.requests();
                guest.served_ms = now;
            }
            let waited = now - guest.served_ms.max(self.changed_ms);
            ensure!(
                !guest.must_be_served || waited <= SERVED_WITHIN_MS,
                "guest {} should be served, and has waited for {waited} ms",
                guest.host
            );
            ensure!(
                seen.status.health() != Severity::Served
                    || seen.asked_ms < guest.served_ms + NOT_OK_AFTER_MS,
                "status is OK, and guest {} has waited for {NOT_OK_AFTER_MS} ms",
                guest.host
            );
        }
        let all_works = self.are_copysets_whole
            && self.guests.iter().all(|guest| guest.must_be_served && guest.can_report)
            && seen.asked_ms > self.changed_ms + NOT_OK_AFTER_MS;
        ensure!(
            !all_works || seen.status.health() != Severity::Stalled,
            "status sees a stall, but all IO runs"
        );
        Ok(())
    }
}
