//! The profile `ownership`: one VM, three hypervisors, and the mistakes of their administrator.
//!
//! The script always knows which guest is the rightful one, and checks the rules of
//! `docs/internals/ownership.md`:
//! - No guest ever reads a block that differs from its cache.
//! - The rightful guest never gets an error. Nobody else opens, deletes or rolls back its volume.
//! - After a host's death the VM starts elsewhere, and the old guest is fenced permanently.

mod hypervisor;

use crate::cluster::{
    ClusterSpec, DEFAULT_POOL, Host, PoolSpec, Scenario, Setup, SimCluster, SiteSpec,
};
use anyhow::{Context, Result, ensure};
use hypervisor::{Guest, SharedGuest, Stage};
use ogee_client::{AttachOptions, MdsCallError, MdsClient, OpenMode};
use ogee_common::owner::{DiskId, Owner, OwnerKind};
use ogee_proto::{MdsErrorKind, mds as m};
use rand::RngExt;
use rand::seq::SliceRandom;
use std::collections::BTreeMap;
use std::sync::MutexGuard;

const MDS: Host = 1;
const DISKS: [Host; 3] = [11, 12, 13];
const HYPERVISORS: [Host; 3] = [21, 22, 23];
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

struct OwnershipScript {
    cluster: SimCluster,
    guests: BTreeMap<Host, SharedGuest>,
    /// The hypervisors. The first has the rightful guest.
    order: [Host; 3],
}

/// Runs one seed of the profile.
pub(crate) fn run(setup: Setup) -> Result<()> {
    let site = SiteSpec {
        takeover_seconds: TAKEOVER_SECONDS,
        ..SiteSpec::new(&[MDS], vec![PoolSpec::replicated_on(DEFAULT_POOL, 1, &DISKS)])
    };
    let mut script = OwnershipScript {
        cluster: SimCluster::boot(setup, &ClusterSpec::of(site))?,
        guests: HYPERVISORS.map(|host| (host, SharedGuest::default())).into(),
        order: HYPERVISORS,
    };
    script.set_up().context("set up")?;
    (0..EPISODES).try_for_each(|_| script.episode())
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
impl OwnershipScript {
    fn set_up(&mut self) -> Result<()> {
        let disk = self.command(|mds| async move {
            let disk = create_volume(&mds).await?;
            let snapshot = m::CreateSnapshotRequest { path: VOLUME.into(), name: "empty".into() };
            mds.create_snapshot(snapshot).await.map(|_| disk)
        })??;
        for (host, guest) in self.guests.clone() {
            self.cluster.spawn(host, move || hypervisor::run(host, disk, guest.clone()))?;
        }
        // It starts paused, so the first episode may meet a volume without any copyset.
        self.admitted(self.order[0], BOOT, Guest { is_paused: true, ..new_guest("ours") })
    }

    fn episode(&mut self) -> Result<()> {
        self.order[1..].shuffle(&mut self.cluster.rng);
        let [home, next, _] = self.order;
        let is_paused = self.cluster.rng.random();
        self.guest(home).is_paused = is_paused;
        match self.cluster.rng.random_range(0..8) {
            0..=2 => self.migrate()?,
            3 => self.disturb(home)?,
            4 => self.replace_guest()?,
            5 => self.save_and_restore()?,
            6 => {
                self.note("no data path", next);
                DISKS.into_iter().for_each(|disk| self.cluster.hosts.net.hold(next, disk));
                let guest = self.guest(home).clone();
                self.refused(next, Stage::Announced, guest, "a migration without a data path")?;
                self.cluster.hosts.net.restore_links();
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
        self.cluster.control.histories.count(2, 0);
        Ok(())
    }

    /// Something goes wrong that must not cost `host` the volume, and somebody tries to take it.
    fn disturb(&mut self, host: Host) -> Result<()> {
        match self.cluster.rng.random_range(0..5) {
            0 => {
                self.note("cut off from the MDS", host);
                self.cluster.hosts.net.hold(host, MDS);
                self.cluster.pass(GONE_AFTER_MS)?;
            }
            1 => {
                self.note("daemon stopped", host);
                self.cluster.hosts.kill(host)?;
                let ms = self.cluster.rng.random_range(0..6000);
                self.cluster.pass(ms)?;
            }
            2 => {
                self.note("MDS restarted", MDS);
                self.cluster.hosts.kill(MDS)?;
                self.cluster.hosts.start(MDS)?;
            }
            _ => {}
        }
        self.intrude()?;
        self.cluster.hosts.net.restore_links();
        self.cluster.hosts.start(host)?;
        // Two short absences must not add up to a long one.
        self.cluster.pass(1000)
    }

    fn intrude(&mut self) -> Result<()> {
        let host = self.order[2];
        self.refused(host, BOOT, new_guest("ours"), "a second start")?;
        let outcome = match self.cluster.rng.random_range(0..4) {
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
        let victim = if self.cluster.rng.random() { source } else { destination };
        self.disturb(victim)?;
        if self.cluster.rng.random_bool(0.25) {
            self.note("migration cancelled", destination);
            return self.destroy(destination);
        }
        let was_paused = self.guest(source).is_paused;
        let cache = self.stop_guest(source)?.cache;
        self.guest(destination).cache = cache;
        self.order.swap(0, 1);
        if was_paused {
            // Only the record holds the volume until the destination hears of the detach.
            self.cluster.hosts.net.hold(destination, MDS);
        } else {
            self.guest(destination).stage = Stage::Attaching(OpenMode::TakeOver);
            self.guest(destination).is_paused = false;
            if self.cluster.rng.random_bool(0.3) {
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
        let steals = self.cluster.rng.random();
        self.note(if steals { "steal" } else { "takeover" }, new);
        self.cluster.hosts.net.isolate(old, true);
        self.intrude()?;
        self.cluster.pass(if steals { 0 } else { GONE_AFTER_MS })?;
        self.refused(third, BOOT, Guest::default(), "a tool after a death")?;
        self.admitted(new, if steals { STEAL } else { BOOT }, new_guest("ours"))?;
        self.order.swap(0, 1);
        let stale = self.guest(old).clone();
        self.refused(third, Stage::Announced, stale, "the migration of a fenced guest")?;
        if self.cluster.rng.random() {
            self.cluster.hosts.kill(old)?;
            self.cluster.hosts.start(old)?;
        }
        self.cluster.hosts.net.isolate(old, false);
        self.guest(old).is_paused = false;
        self.until(old, "the old guest's error", |guest| matches!(guest.stage, Stage::Fenced(_)))?;
        self.destroy(old)
    }

    fn save_and_restore(&mut self) -> Result<()> {
        let old = self.order[0];
        self.note("save", old);
        let saved = self.stop_guest(old)?;
        self.destroy(old)?;
        self.order.shuffle(&mut self.cluster.rng);
        let [new, other, _] = self.order;
        self.refused(other, BOOT, new_guest("theirs"), "another VM on a detached volume")?;
        match self.cluster.rng.random_range(0..5) {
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
impl OwnershipScript {
    fn note(&self, what: &'static str, host: Host) {
        self.cluster.control.note(what, host);
    }

    fn guest(&self, host: Host) -> MutexGuard<'_, Guest> {
        self.guests[&host].lock()
    }

    fn until(&mut self, host: Host, what: &str, done: impl Fn(&Guest) -> bool) -> Result<()> {
        let guest = &self.guests[&host];
        let waited = self.cluster.until(what, TIMEOUT_MS, |_| done(&guest.lock()));
        waited.with_context(|| format!("host {host} has {:?}", guest.lock()))
    }

    /// Makes a call of the MDS from a host of its own.
    fn command<T, F>(&mut self, call: fn(MdsClient) -> F) -> Result<Result<T, MdsCallError>>
    where
        T: 'static,
        F: Future<Output = Result<T, MdsCallError>> + 'static,
    {
        self.cluster
            .operate(0, "a command", async move |client| Ok(call(client.mds().clone()).await))
    }

    /// Begins a new holder for a guest.
    fn apply(&mut self, host: Host, stage: Stage, mut guest: Guest) {
        guest.options.holder = Some(self.cluster.rng.random());
        guest.options.migrations += u64::from(stage == Stage::Announced);
        *self.guest(host) = Guest { stage, ..guest };
    }

    fn admitted(&mut self, host: Host, stage: Stage, guest: Guest) -> Result<()> {
        self.apply(host, stage, guest);
        if self.cluster.rng.random_bool(0.3) {
            self.note("answer lost", host);
            self.cluster.hosts.net.hold(MDS, host);
            self.cluster.pass(500)?;
            self.cluster.hosts.kill(host)?;
            self.cluster.hosts.net.release(MDS, host);
            self.cluster.hosts.start(host)?;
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
