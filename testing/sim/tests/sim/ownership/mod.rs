//! The profile `ownership`: one VM, three hypervisors, and the mistakes of their administrator.
//!
//! The script always knows which guest is the rightful one, and checks the rules of
//! `docs/internals/ownership.md`:
//! - No guest ever reads a block that differs from its cache.
//! - The rightful guest never gets an error. Nobody else opens, deletes or rolls back its volume.
//! - After a host's death the VM starts elsewhere, and the old guest is fenced for good.

mod hypervisor;

use crate::faults::Faults;
use crate::hosts::{Hosts, STEP_NS, address};
use crate::invariants::{self, Invariants};
use crate::net::{Host, Net};
use crate::operator;
use crate::world::{RunSummary, chunkserver_config, mds_config};
use anyhow::{Context, Result, bail, ensure};
use hypervisor::{Guest, SharedGuest, Stage};
use ogee_client::{AttachOptions, MdsCallError, MdsClient, OpenMode};
use ogee_common::owner::{DiskId, Owner, OwnerKind};
use ogee_common::sim;
use ogee_mds::MdsConfig;
use ogee_proto::{MdsErrorKind, mds as m};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use std::collections::BTreeMap;
use std::future::pending;
use std::path::Path;
use std::sync::{MutexGuard, mpsc};

const MDS: Host = 1;
const DISKS: [Host; 3] = [11, 12, 13];
const HYPERVISORS: [Host; 3] = [21, 22, 23];
const FIRST_OPERATOR: Host = 31;
const TAKEOVER_SECONDS: u32 = 10;
/// The takeover time, and the time that the MDS needs to notice a dead connection.
const GONE_AFTER_MS: u64 = TAKEOVER_SECONDS as u64 * 1000 + 6000;
const TIMEOUT_MS: u64 = 40_000;
const EPISODES: usize = 5;
/// The first volume of a cluster.
const VOLUME: &str = "id:1";
const BOOT: Stage = Stage::Attaching(OpenMode::ReadWrite { steal: false });
const STEAL: Stage = Stage::Attaching(OpenMode::ReadWrite { steal: true });

fn new_guest(uuid: &str) -> Guest {
    let owner = Some(Owner { kind: OwnerKind::Vm, id: uuid.to_owned(), name: "web".to_owned() });
    Guest { options: AttachOptions { owner, ..AttachOptions::default() }, ..Guest::default() }
}

struct OwnershipScript<'a> {
    hosts: Hosts,
    invariants: Invariants,
    faults: &'a mut Faults,
    rng: StdRng,
    guests: BTreeMap<Host, SharedGuest>,
    /// The hypervisors. The first has the rightful guest.
    order: [Host; 3],
    next_operator: Host,
    writes: usize,
}

/// Runs one world to its end.
///
/// # Errors
/// A violation.
pub(crate) fn run(root: &Path, faults: &mut Faults, mut rng: StdRng) -> Result<RunSummary> {
    let hosts = Hosts::new(Net::new(rng.random()).with_local_clients(), root.to_owned());
    sim::set_ns(hosts.now);
    let mut script = OwnershipScript {
        hosts,
        invariants: Invariants::default(),
        faults,
        rng,
        guests: HYPERVISORS.map(|host| (host, SharedGuest::default())).into(),
        order: HYPERVISORS,
        next_operator: FIRST_OPERATOR,
        writes: 0,
    };
    let began = script.now();
    script.set_up(root).context("set up")?;
    for _ in 0..EPISODES {
        script.episode()?;
    }
    Ok(RunSummary {
        trace: script.hosts.net.trace(),
        operations: script.writes,
        snapshots: 0,
        steps: script.now() - began,
        faults: std::mem::take(&mut script.faults.counts),
    })
}

async fn create_volume(mds: &MdsClient) -> Result<DiskId, MdsCallError> {
    let request =
        m::CreateVolumeRequest { path: "web".into(), size_bytes: 1 << 20, ..Default::default() };
    Ok(mds.create_volume(request).await?.disk())
}

async fn roll_back(mds: MdsClient) -> Result<(), MdsCallError> {
    let request =
        m::RollbackVolumeRequest { path: VOLUME.into(), snapshot: "empty".into(), detach: false };
    mds.rollback_volume(request).await.map(drop)
}

/// What happens.
impl OwnershipScript<'_> {
    fn set_up(&mut self, root: &Path) -> Result<()> {
        let config =
            MdsConfig { takeover_seconds: TAKEOVER_SECONDS, ..mds_config(root, &[MDS], MDS, 0) };
        let run = async |config| Ok(ogee_mds::run(config, pending()).await?);
        self.hosts.add(MDS, 1.0, Box::new(move |_| Box::pin(run(config.clone()))))?;
        for host in DISKS {
            let config = chunkserver_config(root, &[MDS], host);
            let run = async |config| Ok(ogee_chunkserver::run(config, pending()).await?);
            self.hosts.add(host, 1.0, Box::new(move |_| Box::pin(run(config.clone()))))?;
        }
        let disk = self.command(|mds| async move {
            while mds.list_chunkservers().await?.chunkservers.len() < DISKS.len() {
                tokio::time::sleep(std::time::Duration::from_millis(100)).await;
            }
            let name = "default".to_owned();
            mds.create_pool(m::CreatePoolRequest { name, replicas: 3, copysets: 1 }).await?;
            let disk = create_volume(&mds).await?;
            let snapshot = m::CreateSnapshotRequest { path: VOLUME.into(), name: "empty".into() };
            mds.create_snapshot(snapshot).await.map(|_| disk)
        })??;
        for (host, guest) in self.guests.clone() {
            self.hosts.add(
                host,
                1.0,
                Box::new(move |_| Box::pin(hypervisor::run(host, disk, guest.clone()))),
            )?;
        }
        // It starts paused, so the first episode may meet a volume without any copyset.
        self.admitted(self.order[0], BOOT, Guest { is_paused: true, ..new_guest("ours") })
    }

    fn episode(&mut self) -> Result<()> {
        self.order[1..].shuffle(&mut self.rng);
        let [home, next, _] = self.order;
        let is_paused = self.rng.random();
        self.guest(home).is_paused = is_paused;
        match self.rng.random_range(0..8) {
            0..=2 => self.migrate()?,
            3 => self.disturb(home)?,
            4 => self.replace_guest()?,
            5 => self.save_and_restore()?,
            6 => {
                self.note("no data path", next);
                DISKS.into_iter().for_each(|disk| self.hosts.net.hold(next, disk));
                let guest = self.guest(home).clone();
                self.refused(next, Stage::Announced, guest, "a migration without a data path")?;
                self.hosts.net.mend();
            }
            _ => {
                self.note("name reused", home);
                self.command(|mds| async move {
                    let new_path = format!("old-{}", ogee_common::rng::nonzero_u64());
                    let path = "web".to_owned();
                    mds.rename_volume(m::RenameVolumeRequest {
                        path,
                        new_path,
                        ..Default::default()
                    })
                    .await?;
                    create_volume(&mds).await
                })??;
            }
        }
        let home = self.order[0];
        self.guest(home).is_paused = false;
        let wanted = self.guest(home).writes + 2;
        self.until(home, "the rightful guest to write", |guest| guest.writes >= wanted)?;
        self.writes += 2;
        Ok(())
    }

    /// Something goes wrong that must not cost `host` the volume, and somebody tries to take it.
    fn disturb(&mut self, host: Host) -> Result<()> {
        match self.rng.random_range(0..5) {
            0 => {
                self.note("cut off from the MDS", host);
                self.hosts.net.hold(host, MDS);
                self.pass(GONE_AFTER_MS)?;
            }
            1 => {
                self.note("daemon stopped", host);
                self.hosts.kill(host)?;
                let ms = self.rng.random_range(0..6000);
                self.pass(ms)?;
            }
            2 => {
                self.note("MDS restarted", MDS);
                self.hosts.kill(MDS)?;
                self.hosts.start(MDS)?;
            }
            _ => {}
        }
        self.intrude()?;
        self.hosts.net.mend();
        self.hosts.start(host)?;
        // Two short absences must not add up to a long one.
        self.pass(1000)
    }

    fn intrude(&mut self) -> Result<()> {
        let host = self.order[2];
        self.refused(host, BOOT, new_guest("ours"), "a second start")?;
        let outcome = match self.rng.random_range(0..4) {
            0 => return self.refused(host, STEAL, new_guest("theirs"), "another VM"),
            1 => return self.refused(host, BOOT, Guest::default(), "a tool"),
            2 => self.command(roll_back)?,
            _ => self.command(|mds| async move {
                mds.delete_volume(m::DeleteVolumeRequest { path: VOLUME.into() }).await.map(drop)
            })?,
        };
        let is_refused = outcome.as_ref().is_err_and(|e| e.kind == MdsErrorKind::Attached);
        ensure!(is_refused, "a rollback or deletion under a guest: {outcome:?}");
        Ok(())
    }

    fn migrate(&mut self) -> Result<()> {
        let [source, destination, third] = self.order;
        self.note("migration", destination);
        let options = self.guest(source).options.clone();
        self.admitted(
            destination,
            Stage::Announced,
            Guest { options, is_paused: true, ..Guest::default() },
        )?;
        let victim = if self.rng.random() { source } else { destination };
        self.disturb(victim)?;
        if self.rng.random_bool(0.25) {
            self.note("migration cancelled", destination);
            return self.destroy(destination);
        }
        let was_paused = self.guest(source).is_paused;
        let cache = self.stop_guest(source)?.cache;
        self.guest(destination).cache = cache;
        self.order.swap(0, 1);
        if was_paused {
            // Only the record holds the volume until the destination hears of the detach.
            self.hosts.net.hold(destination, MDS);
        } else {
            self.guest(destination).stage = Stage::Attaching(OpenMode::TakeOver);
            self.guest(destination).is_paused = false;
            if self.rng.random_bool(0.3) {
                self.note("source left behind", source);
                self.until(destination, "the take-over", |guest| guest.stage == Stage::Attached)?;
                let stale = self.guest(source).clone();
                self.refused(third, Stage::Announced, stale, "the migration of an old source")?;
            }
        }
        self.destroy(source)?;
        self.disturb(destination)
    }

    /// The VM starts elsewhere while its old guest is cut off, and later returns.
    fn replace_guest(&mut self) -> Result<()> {
        let [old, new, third] = self.order;
        let steals = self.rng.random();
        self.note(if steals { "steal" } else { "takeover" }, new);
        self.hosts.net.isolate(old, true);
        self.intrude()?;
        self.pass(if steals { 0 } else { GONE_AFTER_MS })?;
        self.refused(third, BOOT, Guest::default(), "a tool after a death")?;
        self.admitted(new, if steals { STEAL } else { BOOT }, new_guest("ours"))?;
        self.order.swap(0, 1);
        let stale = self.guest(old).clone();
        self.refused(third, Stage::Announced, stale, "the migration of a fenced guest")?;
        if self.rng.random() {
            self.hosts.kill(old)?;
            self.hosts.start(old)?;
        }
        self.hosts.net.isolate(old, false);
        self.guest(old).is_paused = false;
        self.until(old, "the old guest's error", |guest| matches!(guest.stage, Stage::Fenced(_)))?;
        self.destroy(old)
    }

    fn save_and_restore(&mut self) -> Result<()> {
        let old = self.order[0];
        self.note("save", old);
        let saved = self.stop_guest(old)?;
        self.destroy(old)?;
        self.order.shuffle(&mut self.rng);
        let [new, other, _] = self.order;
        self.refused(other, BOOT, new_guest("theirs"), "another VM on a detached volume")?;
        match self.rng.random_range(0..5) {
            0 => self.command(roll_back)??,
            1 => {
                self.admitted(other, BOOT, new_guest("ours")).and_then(|()| self.destroy(other))?
            }
            2 => self.admitted(other, BOOT, saved.clone()).and_then(|()| self.destroy(other))?,
            _ => return self.admitted(new, BOOT, saved),
        }
        self.refused(new, BOOT, saved, "the restore of an outdated guest")?;
        self.admitted(new, BOOT, new_guest("ours"))
    }
}

/// How it is done.
impl OwnershipScript<'_> {
    const fn now(&self) -> u64 {
        self.hosts.now / STEP_NS
    }

    fn note(&mut self, what: &'static str, host: Host) {
        self.faults.note(self.now(), what, &host);
    }

    fn guest(&self, host: Host) -> MutexGuard<'_, Guest> {
        self.guests[&host].lock()
    }

    fn pass(&mut self, ms: u64) -> Result<()> {
        for _ in 0..ms {
            self.hosts.step()?;
            for event in sim::take_events() {
                self.hosts.net.note(invariants::parts(&event));
                self.invariants.record(event)?;
            }
        }
        Ok(())
    }

    fn until(&mut self, host: Host, what: &str, done: impl Fn(&Guest) -> bool) -> Result<()> {
        let end = self.now() + TIMEOUT_MS;
        while !done(&self.guest(host)) {
            ensure!(self.now() < end, "waited for {what}: host {host} has {:?}", self.guest(host));
            self.pass(10)?;
        }
        Ok(())
    }

    /// Makes a call of the MDS from a host of its own.
    fn command<T, F>(&mut self, call: fn(MdsClient) -> F) -> Result<Result<T, MdsCallError>>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, MdsCallError>> + Send + 'static,
    {
        let (sender, answer) = mpsc::channel();
        let main = move |sender: mpsc::Sender<_>| async move {
            let cluster = operator::connect(vec![address(MDS)], "operator")?;
            let outcome = call(cluster.mds().clone()).await;
            sender.send(outcome).ok().context("nobody waits")
        };
        self.next_operator += 1;
        self.hosts.add(
            self.next_operator,
            1.0,
            Box::new(move |_| Box::pin(main(sender.clone()))),
        )?;
        for _ in 0..TIMEOUT_MS {
            if let Ok(outcome) = answer.try_recv() {
                return Ok(outcome);
            }
            self.pass(1)?;
        }
        bail!("a command does not end")
    }

    /// Begins a new tenure for a guest.
    fn apply(&mut self, host: Host, stage: Stage, mut guest: Guest) {
        guest.options.tenure = Some(self.rng.random());
        guest.options.migrations += u64::from(stage == Stage::Announced);
        *self.guest(host) = Guest { stage, ..guest };
    }

    fn admitted(&mut self, host: Host, stage: Stage, guest: Guest) -> Result<()> {
        self.apply(host, stage, guest);
        if self.rng.random_bool(0.3) {
            self.note("answer lost", host);
            self.hosts.net.hold(MDS, host);
            self.pass(500)?;
            self.hosts.kill(host)?;
            self.hosts.net.release(MDS, host);
            self.hosts.start(host)?;
        }
        self.until(host, "a grant", |guest| {
            matches!(guest.stage, Stage::Attached | Stage::Expected)
        })
    }

    fn refused(&mut self, host: Host, stage: Stage, guest: Guest, what: &str) -> Result<()> {
        self.apply(host, stage.clone(), guest);
        self.until(host, what, move |guest| guest.stage != stage)?;
        ensure!(matches!(self.guest(host).stage, Stage::Refused(_)), "{what} was not refused");
        self.destroy(host)
    }

    /// Pauses a guest, and returns its memory.
    fn stop_guest(&mut self, host: Host) -> Result<Guest> {
        self.guest(host).is_paused = true;
        self.until(host, "its IO to end", |g| g.stage == Stage::Attached && g.in_flight.is_none())?;
        Ok(self.guest(host).clone())
    }

    fn destroy(&mut self, host: Host) -> Result<()> {
        self.guest(host).stage = Stage::Leaving;
        self.until(host, "its release", |guest| guest.stage == Stage::Absent)
    }
}
