//! The machines of a world with two storage hosts, their faults, and the judgement at the end.
//!
//! A guest shares its machine's links, but outlives it. So each fault meets requests in flight.

use super::rivals;
use crate::cluster::{ClusterSpec, DEFAULT_POOL, DiskCopy, DiskSpec, Host, Net, PoolSpec};
use crate::cluster::{Scenario, Setup, SimCluster, SiteSpec, address};
use crate::disasters::MDS_GROUP;
use crate::operator::{self, Task, TaskBoard};
use anyhow::{Context, Result, ensure};
use ogee_common::sim::SimEvent;
use ogee_disk::{DiskOp, Fault, FaultRule};
use ogee_proto::mds as m;
use rand::RngExt;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Machines 0 and 1 have disks.
pub(super) const ARBITER: usize = 2;
/// By machine.
const NODES: [Host; 3] = [1, 2, 3];
const FIRST_DISK: Host = 11;
const ARBITER_DISK: Host = 16;
const FIRST_GUEST: Host = 21;
const GUEST_PAUSE_MS: u64 = 300;
const DISK_HANGS_FOR: Duration = Duration::from_secs(16);
const STATUS_POLL: Duration = Duration::from_millis(300);
const TIMEOUT_MS: u64 = 90_000;

struct Guest {
    host: Host,
    machine: usize,
    tasks: Arc<TaskBoard>,
    /// It may be fenced, so nobody counts its requests.
    is_rival: bool,
}

pub(super) struct Testbed {
    pub(super) cluster: SimCluster,
    guests: Vec<Guest>,
    rivals_stop: Arc<AtomicBool>,
    /// Membership entries that replicas have appended.
    memberships: u64,
    /// Only `ogee admin mds recover` would make the cluster whole again.
    has_lost_metadata: bool,
}

fn disk_on(machine: usize, host: Host) -> DiskSpec {
    DiskSpec { machine: NODES[machine], ..DiskSpec::new(host) }
}

impl Scenario for Testbed {
    fn cluster(&mut self) -> &mut SimCluster {
        &mut self.cluster
    }

    fn after_step(&mut self, events: &[SimEvent]) -> Result<()> {
        for event in events {
            self.memberships += u64::from(matches!(event, SimEvent::MembersAppended { .. }));
        }
        Ok(())
    }
}

impl Testbed {
    /// A whole cluster, with a guest on each storage machine.
    pub(super) fn start(setup: Setup, disks: Host) -> Result<Self> {
        let disks = (0..disks).map(|n| disk_on(usize::from(n % 2), FIRST_DISK + n)).collect();
        let pool = PoolSpec { name: DEFAULT_POOL, replicas: 2, copysets: 2, disks };
        let site = SiteSpec::new(&NODES, vec![pool]);
        let spec = ClusterSpec { has_clock_drift: true, ..ClusterSpec::of(site) };
        let mut testbed = Self {
            cluster: SimCluster::boot(setup, &spec)?,
            guests: vec![],
            rivals_stop: Arc::default(),
            memberships: 0,
            has_lost_metadata: false,
        };
        (0..ARBITER).try_for_each(|machine| testbed.add_guest(machine))?;
        testbed.served_within(TIMEOUT_MS)?;
        testbed.wait_until_whole()?;
        testbed.pause(0..500)?;
        Ok(testbed)
    }

    pub(super) fn give_the_arbiter_a_disk(&mut self) -> Result<()> {
        self.cluster.add_disk(0, 0, disk_on(ARBITER, ARBITER_DISK))?;
        let disks = u32::try_from(self.cluster.control.site(0).chunkservers().len())?;
        self.wait_for_status("all disks to be up", move |status| status.chunkservers_up == disks)
    }

    /// Starts a guest, which makes its own volume.
    pub(super) fn add_guest(&mut self, machine: usize) -> Result<()> {
        self.add_client(machine, false)
    }

    /// Starts a rival on each storage machine.
    pub(super) fn add_rivals(&mut self) -> Result<()> {
        self.operate(0, "make the rivals' volume", async move |cluster| {
            let path = rivals::VOLUME.to_owned();
            let size_bytes = u64::from(rivals::SECTORS) * 512;
            let request = m::CreateVolumeRequest { path, size_bytes, ..Default::default() };
            Ok(cluster.mds().create_volume(request).await.map(drop)?)
        })?;
        (0..ARBITER).try_for_each(|machine| self.add_client(machine, true))?;
        self.pause(200..1_000)
    }

    fn add_client(&mut self, machine: usize, is_rival: bool) -> Result<()> {
        let stop = self.rivals_stop.clone();
        let host = FIRST_GUEST + Host::try_from(self.guests.len())?;
        let tasks = Arc::<TaskBoard>::default();
        self.guests.push(Guest { host, machine, tasks: tasks.clone(), is_rival });
        let args = operator::args(&mut self.cluster, tasks)?;
        self.cluster.spawn_once(host, async move {
            match is_rival {
                true => rivals::run(args, machine == 0, stop).await,
                false => operator::guest(args, GUEST_PAUSE_MS, true).await,
            }
        })
    }

    pub(super) fn disks_of(&self, machine: usize) -> Vec<Host> {
        let disks = self.cluster.control.site(0).pools.remove(0).disks;
        disks.iter().filter(|disk| disk.machine == NODES[machine]).map(|disk| disk.host).collect()
    }

    fn daemons_of(&self, machine: usize) -> Vec<Host> {
        [vec![NODES[machine]], self.disks_of(machine)].concat()
    }

    fn note(&self, kind: &'static str, whom: &dyn std::fmt::Debug) {
        self.cluster.control.note(kind, whom);
    }

    /// Ends or hangs all daemons of a machine.
    pub(super) fn stop_machine(&mut self, machine: usize) -> Result<()> {
        let how = self.cluster.rng.random_range(0..3);
        self.note(["power", "kill", "freeze"][how], &machine);
        for host in self.daemons_of(machine) {
            match how {
                0 => self.cluster.power_off(host)?,
                1 => self.cluster.hosts.kill(host)?,
                _ => self.cluster.hosts.machine(host)?.frozen = true,
            }
        }
        Ok(())
    }

    /// Stops a storage machine, or leaves it half alive.
    pub(super) fn break_machine(&mut self, machine: usize) -> Result<()> {
        let disk = self.disks_of(machine)[0];
        match self.cluster.rng.random_range(0..6) {
            0 => {
                self.note("dead disk", &disk);
                self.cluster.hosts.kill(disk)?;
            }
            1 => {
                self.note("hung disk", &disk);
                self.cluster.hosts.faults(disk)?.add(FaultRule {
                    op: DiskOp::Sync,
                    path_contains: "segment-".to_owned(),
                    skip: 0,
                    times: 1,
                    fault: Fault::Delay(DISK_HANGS_FOR),
                });
            }
            2 => {
                // Its replicas become stale in full view of the guests.
                self.note("only guests reach", &machine);
                let own = self.daemons_of(machine);
                let others = [self.daemons_of(1 - machine), self.daemons_of(ARBITER)].concat();
                self.hold(&own, &others, Net::hold);
                self.hold(&others, &own, Net::hold);
            }
            _ => self.stop_machine(machine)?,
        }
        Ok(())
    }

    /// Breaks the link between two machines: one way or both, for all packets or for large ones.
    pub(super) fn cut(&mut self, from: usize, to: usize) {
        let [near, far] = [from, to].map(|machine| {
            let guests = self.guests.iter().filter(|guest| guest.machine == machine);
            Vec::from_iter(guests.map(|guest| guest.host).chain(self.daemons_of(machine)))
        });
        let only_large = self.cluster.rng.random_bool(0.3);
        let ways = self.cluster.rng.random_range(1..=2);
        for (senders, receivers) in [(&near, &far), (&far, &near)].into_iter().take(ways) {
            let kind = if only_large { "large packets lost" } else { "all packets lost" };
            self.note(kind, &(senders, receivers));
            self.hold(senders, receivers, if only_large { Net::hold_large } else { Net::hold });
        }
    }

    fn hold(&self, senders: &[Host], receivers: &[Host], how: fn(&Net, Host, Host)) {
        for from in senders {
            receivers.iter().for_each(|to| how(&self.cluster.hosts.net, *from, *to));
        }
    }

    pub(super) fn image_of_arbiter(&mut self) -> Result<DiskCopy> {
        self.cluster.hosts.copy_disk(NODES[ARBITER])
    }

    pub(super) fn restore_arbiter(&mut self, image: &DiskCopy) -> Result<()> {
        self.note("older image", &ARBITER);
        self.cluster.hosts.kill(NODES[ARBITER])?;
        self.cluster.hosts.replace_disk(NODES[ARBITER], Some(image))?;
        self.cluster.invariants[0].forget(MDS_GROUP);
        self.has_lost_metadata = true;
        self.revive(ARBITER)
    }

    pub(super) fn revive(&mut self, machine: usize) -> Result<()> {
        for host in self.daemons_of(machine) {
            self.cluster.hosts.machine(host)?.frozen = false;
            self.cluster.hosts.faults(host)?.clear();
            self.cluster.hosts.start(host)?;
        }
        Ok(())
    }

    pub(super) fn end_faults(&mut self) -> Result<()> {
        self.note("faults ended", &());
        self.cluster.hosts.net.restore_links();
        (0..NODES.len()).try_for_each(|machine| self.revive(machine))
    }

    /// Lets a random number of milliseconds pass.
    pub(super) fn pause(&mut self, ms: Range<u64>) -> Result<()> {
        let ms = self.cluster.rng.random_range(ms);
        self.pass(ms)
    }

    /// Stops within the next change of members or just after it, if one comes soon.
    pub(super) fn pass_until_members_change(&mut self) -> Result<()> {
        let before = self.memberships;
        self.within(7_000, |testbed| testbed.memberships > before)?;
        let longest = [2, 15, 700][self.cluster.rng.random_range(0..3)];
        self.pause(0..longest)
    }

    /// How many requests of each guest were answered.
    pub(super) fn requests(&self) -> Vec<u64> {
        self.guests.iter().filter(|it| !it.is_rival).map(|guest| guest.tasks.requests()).collect()
    }

    /// Each guest gets more answers than a lease could give it, and never waits longer than this.
    pub(super) fn served_within(&mut self, limit_ms: u64) -> Result<()> {
        let mut longest = 0;
        for _ in 0..6 {
            let began = self.cluster.now();
            let before = self.requests();
            let is_served =
                |testbed: &mut Self| testbed.requests().iter().zip(&before).all(|(a, b)| a > b);
            ensure!(self.within(limit_ms, is_served)?, "a guest has waited for {limit_ms} ms");
            longest = longest.max(self.cluster.now() - began);
        }
        self.note("served after", &longest);
        Ok(())
    }

    fn wait_for_status(
        &mut self,
        what: &str,
        is_so: impl Fn(&m::ClusterStatusReply) -> bool + 'static,
    ) -> Result<()> {
        self.operate(0, what, async move |cluster| {
            let began = ogee_common::clock::now();
            loop {
                let status = cluster.mds().cluster_status().await;
                if status.as_ref().is_ok_and(&is_so) {
                    return Ok(());
                }
                ensure!(began.elapsed() < Duration::from_millis(TIMEOUT_MS), "{status:?}");
                tokio::time::sleep(STATUS_POLL).await;
            }
        })
    }

    pub(super) fn wait_for_problem(&mut self, kind: m::ProblemKind) -> Result<()> {
        self.wait_for_status("status names the problem", move |status| {
            status.problems.iter().any(|problem| problem.kind() == kind)
        })
    }

    /// Waits until status says that either machine may die.
    pub(super) fn wait_until_whole(&mut self) -> Result<()> {
        self.wait_for_status("the pool becomes whole", |status| {
            status.health() == m::Severity::Served
                && status.moves + status.moves_waiting + status.copysets_degraded == 0
        })
    }

    pub(super) fn take_out(&mut self, disk: Host) -> Result<()> {
        self.note("out", &disk);
        self.operate(0, "take a disk out", async move |cluster| {
            let all = cluster.mds().list_chunkservers().await?.chunkservers;
            let chunkserver = all.iter().find(|it| it.addr == address(disk)).context("no disk")?.id;
            Ok(cluster
                .mds()
                .set_out(m::SetOutRequest { chunkserver, out: true })
                .await
                .map(drop)?)
        })
    }

    pub(super) fn set_replicas(&mut self, count: u32) -> Result<()> {
        self.note("replicas", &count);
        self.operate(0, "change the pool", async move |cluster| {
            let name = "default".into();
            let request = m::SetPoolRequest { name, replicas: Some(count), ..Default::default() };
            Ok(cluster.mds().set_pool(request).await.map(drop)?)
        })
    }

    /// Repairs everything, reads everything and compares the replicas.
    fn heal(&mut self) -> Result<()> {
        self.end_faults()?;
        self.wait_until_whole()?;
        self.rivals_stop.store(true, Ordering::Relaxed);
        for guest in &self.guests {
            guest.tasks.ask(Task::End);
        }
        let guests = Vec::from_iter(self.guests.iter().map(|guest| guest.host));
        self.join("the guests to exit", TIMEOUT_MS, &guests)?;
        self.operate(0, "compare the replicas", async |client| {
            ogee_torture::replicas::compare(&client).await.map(drop)
        })
    }

    /// Heals the cluster if it can, and checks all data.
    pub(super) fn finish(mut self) -> Result<()> {
        if !self.has_lost_metadata {
            self.heal()?;
        }
        self.cluster.shut_down()
    }
}
