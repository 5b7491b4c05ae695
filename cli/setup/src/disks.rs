//! Adds, replaces and removes the disks of a host that is set up
//! (`docs/adr/0056-disk-commands.md`).
//!
//! Invariants: nothing here writes to the old drive. Its chunkserver is stopped only when the
//! cluster no longer needs it, or when it is already down and all its replicas can be rebuilt from
//! others. There is no record of progress: each step finds out from the host and the MDS whether it
//! is done, so an interrupted command can be repeated. A new chunkserver never gets the port of one
//! that the MDS knows, so the port tells the old configuration file from the new one.
//!
//! A chunkserver's id stands for all chunkservers of its drive. The chunkserver that the user has
//! named is removed last, so that a repeated command can still find the others through it.

use crate::fstab::{self, Fstab};
use crate::new_disk::{self, DiskCheck, NewDisk, lock_host};
use crate::plan::{self, HostFiles};
use crate::units::{has_systemd, systemctl};
use crate::{AddedDisk, CONFIG_DIR, HostOptions, Result, WORKER_UNIT, cluster, within};
use ogee_chunkserver::ChunkserverConfig;
use ogee_chunkserver::daemon::UsedDisk;
use ogee_cli_support::error::ErrorKind;
use ogee_cli_support::fail::{self, ErrorContext, OnFile};
use ogee_cli_support::progress::Progress;
use ogee_cli_support::work::Poller;
use ogee_client::MdsClient;
use ogee_client::discovery::host_name;
use ogee_common::clock::now;
use ogee_disk::encryption::{is_encrypted, is_on_dm_crypt};
use ogee_proto::mds::{self, Chunkserver, ChunkserverState, OutReason};
use serde::Serialize;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

/// How long a chunkserver may take to register or to stop, as in its systemd unit.
const DAEMON_TIMEOUT: Duration = Duration::from_secs(180);
/// How long a command waits for a file system whose drive may hang.
const DRIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// When no replica has moved for this long, the user is told what the command waits for.
const EXPLAIN_AFTER: Duration = Duration::from_secs(15);

/// A disk that the user wants to add.
#[derive(Debug, Clone, Copy)]
pub struct DiskSource<'a> {
    /// A block device, or the mount point of a file system.
    pub path: &'a Path,
    /// Allows erasing other data on a block device, but never data that the cluster needs.
    pub wipe: bool,
    /// How many chunkservers a block device gets. `None` selects a default for the drive and host.
    pub chunkservers: Option<u16>,
}

/// Where a new disk belongs. What is not named is chosen as by `ogee setup --disk`.
#[derive(Debug, Clone, Default)]
pub struct DiskPlace {
    /// Its pool.
    pub pool: Option<String>,
    /// Its zone. The zone of the host's other disks does not change.
    pub zone: Option<String>,
    /// Gives it a zone of its own.
    pub one_host: bool,
}

/// A drive that was added.
#[derive(Debug, Default, Serialize)]
pub struct AddedDrive {
    /// The ids of its chunkservers.
    pub chunkservers: Vec<u32>,
    /// Where the file system of each is mounted.
    pub mount_points: Vec<PathBuf>,
    /// Its pool.
    pub pool: String,
    /// Its zone.
    pub zone: String,
}

impl AddedDrive {
    fn push(&mut self, new: &Chunkserver, mount_point: &Path) {
        self.chunkservers.push(new.id);
        self.mount_points.push(mount_point.to_owned());
        self.pool.clone_from(&new.pool);
        self.zone.clone_from(&new.zone);
    }
}

/// A drive that was removed from the cluster.
#[derive(Debug, Serialize)]
pub struct RemovedDrive {
    /// The ids that its chunkservers had.
    pub chunkservers: Vec<u32>,
    /// The hardware, which is several drives below RAID or LVM, each with model and serial number
    /// as far as they are known.
    pub drives: Vec<String>,
}

/// The disk commands of one host.
pub struct HostDisks<'a> {
    root: &'a Path,
    client: ogee_client::Cluster,
    /// Tells the user what happens, in one line.
    say: &'a (dyn Fn(&str) + Sync),
    /// Hides the progress bar.
    quiet: bool,
}

/// A chunkserver's configuration file on this host.
struct LocalDisk {
    name: String,
    config: ChunkserverConfig,
}

impl LocalDisk {
    /// Its mount point, unless it is only a folder on another file system.
    fn mount_point(&self) -> Option<&Path> {
        let dir = &self.config.data_dir;
        dir.parent().filter(|at| dir.ends_with("ogee") && at.ends_with(&self.name))
    }

    fn listens_at(&self, disk: &Chunkserver) -> bool {
        self.config.listen.local().is_ok_and(|own| own.to_string() == disk.addr)
    }
}

/// A chunkserver of this host that the MDS knows, and its configuration file unless that is gone.
struct OldDisk {
    server: Chunkserver,
    local: Option<LocalDisk>,
}

impl OldDisk {
    fn mount_point(&self) -> Option<PathBuf> {
        let reported =
            self.server.location.as_ref().and_then(|at| at.data_dir.strip_suffix("/ogee"));
        let configured = self.local.as_ref().and_then(LocalDisk::mount_point);
        configured.or(reported.map(Path::new)).map(Path::to_owned)
    }
}

/// Whether an admin has drained the chunkserver or has declared it lost.
fn is_given_up(disk: &Chunkserver) -> bool {
    matches!(disk.out(), OutReason::Asked | OutReason::Lost)
}

/// Checks that `disks`, which are on the drive of `named`, may replace that one chunkserver. `olds`
/// are all chunkservers of the drive, which a drain would take out of service together.
fn require_own_partition(
    named: &Chunkserver,
    olds: &[OldDisk],
    disks: &[NewDisk],
    command: &str,
) -> Result<()> {
    let id = named.id;
    let needs_loss = olds.len() > 1 && !is_given_up(named);
    if disks.len() > 1 || (needs_loss && named.state() == ChunkserverState::Up) {
        return Err(fail::conflict(format!(
            "the new disk is on the drive of chunkserver {id}; name another drive, or first remove \
             that one: ogee disk drain {id}; ogee disk rm {id}"
        )));
    }
    if needs_loss {
        return Err(fail::conflict(format!(
            "other chunkservers use this drive too; to replace only chunkserver {id}, first check \
             that no data would be lost: ogee admin declare-lost {id} --dry-run; if so, run that \
             without --dry-run, and repeat: {command}"
        )));
    }
    Ok(())
}

fn port_of(disk: &Chunkserver) -> Option<u16> {
    disk.addr.parse::<SocketAddr>().ok().map(|addr| addr.port())
}

impl<'a> HostDisks<'a> {
    /// Fails with `Conflict` unless `ogee setup` has made this a host of a cluster.
    pub fn new(root: &'a Path, say: &'a (dyn Fn(&str) + Sync), quiet: bool) -> Result<Self> {
        if HostFiles::read(&root.join(CONFIG_DIR))?.mds_config()?.is_none() {
            return Err(fail::conflict(
                "this is not a storage host that `ogee setup` has configured; run the command on the \
                 disk's host; for a new host, see: ogee setup --help; for chunkservers that you start \
                 yourself, see: ogee disk drain --help, ogee disk rm --help",
            ));
        }
        Ok(Self { root, client: cluster::connect(root)?, say, quiet })
    }

    fn mds(&self) -> &MdsClient {
        self.client.mds()
    }

    fn files(&self) -> Result<HostFiles> {
        HostFiles::read(&self.root.join(CONFIG_DIR))
    }

    fn local_disks(&self) -> Result<Vec<LocalDisk>> {
        let all = self.files()?.chunkserver_configs()?.into_iter();
        Ok(all.map(|(name, config)| LocalDisk { name, config }).collect())
    }

    fn local_disk_at(&self, mount_point: &Path) -> Result<Option<LocalDisk>> {
        let data_dir = mount_point.join("ogee");
        Ok(self.local_disks()?.into_iter().find(|disk| disk.config.data_dir == data_dir))
    }

    /// The name under which this host's chunkservers register.
    fn host(&self) -> Result<String> {
        Ok(self.local_disks()?.into_iter().next().map_or_else(host_name, |disk| disk.config.host))
    }

    async fn check(&self, source: DiskSource<'_>, replaced: &[PathBuf]) -> Result<Vec<NewDisk>> {
        let DiskSource { path, wipe, chunkservers } = source;
        let host = &self.host()?;
        let check =
            DiskCheck { root: self.root, host, wipe, has_cluster: true, replaced, chunkservers };
        NewDisk::check(path, check).await
    }

    /// What is stored at the mount point of a new disk; `None` if it is empty.
    fn peek(&self, disk: &NewDisk) -> Option<UsedDisk> {
        let NewDisk::Mounted(at) = disk else { return None };
        UsedDisk::peek(&within(self.root, &at.join("ogee")))
    }

    /// Prepares a drive, starts its chunkservers, and waits until the cluster knows them.
    ///
    /// # Errors
    /// `Conflict` if the device must not be erased or already serves, `Usage` if the path is
    /// neither a device nor a mount point, and `Unavailable` if the MDS does not answer.
    pub async fn add(&self, source: DiskSource<'_>, place: DiskPlace) -> Result<AddedDrive> {
        let lock = lock_host(self.root)?;
        let chunkservers = if place.one_host { Some(1) } else { source.chunkservers };
        let disks = self.check(DiskSource { chunkservers, ..source }, &[]).await?;
        let known = cluster::chunkservers(self.mds()).await?;
        let shown = source.path.display();
        let mut serving = vec![];
        for disk in &disks {
            if let Some(at) = disk.mount_point()
                && let Some(local) = self.local_disk_at(at)?
                && let Some(Chunkserver { id, .. }) =
                    known.iter().rfind(|old| local.listens_at(old))
            {
                if self.peek(disk).is_none() {
                    return Err(fail::conflict(format!(
                        "{shown} is empty, but belongs to chunkserver {id}; if this is a new \
                         drive in its place, run: ogee disk replace {id} {shown}"
                    )));
                }
                serving.push(id.to_string());
            }
        }
        // If only some of the drive's chunkservers are in service, an earlier command was
        // interrupted, and this one continues it.
        if serving.len() == disks.len() {
            return Err(fail::conflict(format!(
                "{shown} is in use by chunkserver {}; if that is stopped, run: ogee setup --start",
                serving.join(", ")
            )));
        }
        let names = new_disk::drive_names(self.root, &disks, &self.files()?)?;
        let locals = self.configure(&disks, &names, place, &known, &[]).await?;
        drop(lock);
        self.start(&locals).await
    }

    /// Formats and mounts the disks if necessary, and writes their configuration files.
    async fn configure(
        &self,
        disks: &[NewDisk],
        drive_names: &[Option<String>],
        place: DiskPlace,
        known: &[Chunkserver],
        preferred: &[PathBuf],
    ) -> Result<Vec<LocalDisk>> {
        let host = self.host()?;
        let own_ip = self.own_ip()?;
        let is_here = |disk: &&Chunkserver| disk.host == host || ip_of(disk) == own_ip;
        let taken_ports = known.iter().filter(is_here).filter_map(port_of).collect();
        let options = HostOptions {
            console: false,
            address: None,
            changes_address: false,
            host,
            disks: &[],
            wipe: false,
            chunkservers: None,
            join: &[],
            invitation: None,
            new_mds: false,
            insecure: false,
            one_host: place.one_host,
            arbiter: false,
            zone: place.zone,
            pool: place.pool,
            start: false,
            root: self.root,
        };
        let erased = disks.iter().filter(|disk| disk.mount_point().is_none());
        for device in erased.filter_map(NewDisk::device) {
            (self.say)(&format!("preparing {}", device.path.display()));
        }
        let added = AddedDisk { taken_ports, preferred, drive_names };
        let report = crate::set_up_with(options, disks, Some(added)).await?;
        for warning in &report.warnings {
            (self.say)(&format!("warning: {warning}"));
        }
        let missing = || fail::failure("the configuration file of the new disk has disappeared");
        report.disks.iter().map(|at| self.local_disk_at(at)?.ok_or_else(missing)).collect()
    }

    fn own_ip(&self) -> Result<Option<std::net::IpAddr>> {
        Ok(self.files()?.mds_config()?.and_then(|mds| mds.listen.local().ok()).map(|at| at.ip()))
    }

    /// Starts chunkservers now and at each boot, and waits until they report to the MDS.
    async fn start(&self, locals: &[LocalDisk]) -> Result<AddedDrive> {
        // A host that had no disk does not run snapclone yet.
        if has_systemd(self.root)
            && self.local_disks()?.len() == locals.len()
            && !crate::units::is_masked(self.root, WORKER_UNIT)
        {
            systemctl("enable --now --no-block", WORKER_UNIT)?;
        }
        let mut added = AddedDrive::default();
        for local in locals {
            let new = self.start_one(local).await?;
            added.push(&new, local.mount_point().unwrap_or(&local.config.data_dir));
        }
        Ok(added)
    }

    async fn start_one(&self, local: &LocalDisk) -> Result<Chunkserver> {
        let unit = plan::chunkserver_unit(&local.name);
        if has_systemd(self.root) {
            systemctl("enable --now", &unit)?;
        } else {
            let file = plan::chunkserver_path(&local.name);
            (self.say)(&format!(
                "this host has no systemd, so start the chunkserver yourself: ogee daemon chunkserver \
                 --config /{CONFIG_DIR}/{file}"
            ));
        }
        let deadline = now() + DAEMON_TIMEOUT;
        let mut poller = Poller::default();
        while now() < deadline {
            let mut known = cluster::chunkservers(self.mds()).await?.into_iter();
            if let Some(new) =
                known.rfind(|disk| local.listens_at(disk) && disk.free_bytes.is_some())
            {
                return Ok(new);
            }
            poller.pause().await;
        }
        Err(fail::failure(format!("the chunkserver has not registered; see: journalctl -u {unit}")))
    }

    /// Finds the chunkservers on the drive of chunkserver `id`, with `id` last. The list is empty
    /// if `id` was removed from the cluster. `command` is what to run on another host instead.
    async fn find(&self, id: u32, known: &[Chunkserver], command: &str) -> Result<Vec<OldDisk>> {
        let Some(named) = known.iter().find(|disk| disk.id == id) else {
            // This fails for an id that never existed.
            return cluster::check_erase(self.mds(), id).await.map(|_| vec![]);
        };
        let others = known.iter().filter(|disk| disk.id != id && disk.shares_drive_with(named));
        others.chain([named]).map(|old| self.with_file(old, known, command)).collect()
    }

    fn with_file(
        &self,
        old: &Chunkserver,
        known: &[Chunkserver],
        command: &str,
    ) -> Result<OldDisk> {
        let id = old.id;
        let data_dir = old.location.as_ref().map(|location| Path::new(&location.data_dir));
        // Match by data folder as well as by address, because the host may have changed its address
        // while the disk was dead.
        let is_its_file = |local: &LocalDisk| {
            let is_same_place =
                local.config.host == old.host && Some(&*local.config.data_dir) == data_dir;
            let has_successor = known.iter().any(|other| {
                let is_later = other.id > id || other.state() == ChunkserverState::Up;
                other.id != id && local.listens_at(other) && is_later
            });
            Some(local.config.listen.port()) == port_of(old)
                && (local.listens_at(old) || is_same_place)
                && !has_successor
        };
        let local = self.local_disks()?.into_iter().find(is_its_file);
        if local.is_none() && old.host != self.host()? && ip_of(old) != self.own_ip()? {
            let host = &old.host;
            return Err(fail::conflict(format!(
                "chunkserver {id} is on {host}; run there: {command}"
            )));
        }
        Ok(OldDisk { server: old.clone(), local })
    }

    /// Adds a drive in the zone and pool of chunkserver `id`, waits until the cluster no longer
    /// needs the drive of that chunkserver, and removes it. The wait lasts as long as the replicas
    /// take to move. If the new disk is a partition of the old drive, it replaces only `id`.
    ///
    /// # Errors
    /// Those of [`Self::add`]. `Conflict` if the old drive is down and has data that no other disk
    /// can supply, or if it was encrypted and the new one is not, unless `allow_unencrypted` is
    /// set.
    pub async fn replace(
        &self,
        id: u32,
        source: DiskSource<'_>,
        allow_unencrypted: bool,
    ) -> Result<(AddedDrive, RemovedDrive)> {
        let lock = lock_host(self.root)?;
        let shown = source.path.display();
        let command = format!("ogee disk replace {id} {shown}");
        let known = cluster::chunkservers(self.mds()).await?;
        let mut olds = self.find(id, &known, &command).await?;
        let Some(named) = &olds.last().map(|old| old.server.clone()) else {
            return self.already_replaced(id, source, &known).await;
        };
        if olds.iter().any(|old| old.server.pool != named.pool) {
            return Err(fail::conflict(format!(
                "the drive of chunkserver {id} serves several pools; add a disk to each with ogee \
                 disk add, and then run: ogee disk drain {id}; ogee disk rm {id}"
            )));
        }
        let mut old_mounts = Vec::from_iter(olds.iter().filter_map(OldDisk::mount_point));
        let disks = self.check(source, &old_mounts).await?;
        let names = new_disk::drive_names(self.root, &disks, &self.files()?)?;
        let keeps_drive = names.iter().flatten().any(|name| *name == named.drive);
        if keeps_drive {
            require_own_partition(named, &olds, &disks, &command)?;
            olds.retain(|old| old.server.id == id);
            old_mounts = olds.iter().filter_map(OldDisk::mount_point).collect();
        }
        for disk in &disks {
            self.require_successor(named, &olds, disk, &known)?;
            if !allow_unencrypted {
                self.require_encryption(named, disk, &known)?;
            }
        }
        self.retire_dead(&olds, &disks).await?;
        let place = DiskPlace {
            pool: Some(named.pool.clone()),
            zone: Some(named.zone.clone()),
            one_host: false,
        };
        let known = cluster::chunkservers(self.mds()).await?;
        let locals = self.configure(&disks, &names, place, &known, &old_mounts).await?;
        drop(lock);
        let finish = async {
            // Marking a chunkserver out drains its whole drive. Skip that if the drive stays in
            // service and the chunkserver to be replaced is already out or lost.
            if !(keeps_drive && is_given_up(named)) {
                let out = mds::SetOutRequest { chunkserver: id, out: true };
                self.mds().set_out(out).await.context(format!("mark chunkserver {id} out"))?;
            }
            let added = self.start(&locals).await?;
            for (new, at) in added.chunkservers.iter().zip(&added.mount_points) {
                (self.say)(&format!("chunkserver {new} serves {}", at.display()));
            }
            (self.say)(
                "waiting for the replicas of the old drive, which continue to move if you \
                 interrupt this command",
            );
            Ok((added, self.remove_unless_kept(id, keeps_drive).await?))
        };
        let finished: Result<_> = finish.await;
        finished.map_err(|error| error.followed_by(&format!("to continue, run: {command}")))
    }

    /// Retires those of the old chunkservers that are down, or whose mount point one of the new
    /// disks has taken. Fails before it retires any, if one of them has irreplaceable data.
    async fn retire_dead(&self, olds: &[OldDisk], disks: &[NewDisk]) -> Result<()> {
        let mut dead = vec![];
        for old in olds {
            let id = old.server.id;
            let need = cluster::check_erase(self.mds(), id).await?;
            // List the chunkservers again, because the earlier list may be from before a new MDS
            // leader had received heartbeats.
            let known = cluster::chunkservers(self.mds()).await?;
            let server = known.into_iter().find(|disk| disk.id == id);
            let server = server.unwrap_or_else(|| old.server.clone());
            let is_up = server.state() == ChunkserverState::Up;
            let is_displaced = old
                .mount_point()
                .is_some_and(|at| disks.iter().any(|disk| disk.mount_point() == Some(&at)));
            if need.irreplaceable_copysets > 0 && (!is_up || is_displaced) {
                return Err(fail::conflict(format!(
                    "{} copysets cannot be rebuilt without {}; keep its drive, and first bring it \
                     or their other disks back (see: ogee status); only if that is impossible, \
                     see: ogee admin declare-lost {id} --dry-run",
                    need.irreplaceable_copysets,
                    server.name()
                )));
            }
            if let Some(local) = &old.local
                && (is_displaced
                    || (!is_up && !may_hang(&server, local) && !need.may_have_last_pages))
            {
                dead.push((server, local, is_displaced));
            }
        }
        for (server, local, is_displaced) in dead {
            self.retire(&server, local, is_displaced).await?;
        }
        Ok(())
    }

    /// The result of a `replace` that is repeated after its last step.
    async fn already_replaced(
        &self,
        id: u32,
        source: DiskSource<'_>,
        known: &[Chunkserver],
    ) -> Result<(AddedDrive, RemovedDrive)> {
        let disks = self.check(DiskSource { wipe: false, ..source }, &[]).await.unwrap_or_default();
        let mut added = AddedDrive::default();
        for disk in &disks {
            let serving = self.peek(disk).and_then(|used| used.id);
            let new = known.iter().find(|new| Some(new.id) == serving && new.id > id);
            if let Some((new, at)) = new.zip(disk.mount_point()) {
                added.push(new, at);
            }
        }
        if added.chunkservers.is_empty() {
            let shown = source.path.display();
            return Err(fail::not_found(format!(
                "chunkserver {id} was already removed; to add a disk, run: ogee disk add {shown}"
            )));
        }
        Ok((added, RemovedDrive { chunkservers: vec![id], drives: vec![] }))
    }

    /// Refuses a mounted disk that belongs to a chunkserver, unless an earlier run has created that
    /// chunkserver to replace `old`. `olds` are all chunkservers on the drive of `old`.
    fn require_successor(
        &self,
        old: &Chunkserver,
        olds: &[OldDisk],
        disk: &NewDisk,
        known: &[Chunkserver],
    ) -> Result<()> {
        let is_old = |local: &LocalDisk| {
            olds.iter().flat_map(|old| &old.local).any(|it| it.name == local.name)
        };
        let Some(at) = disk.mount_point() else { return Ok(()) };
        let is_used = self.peek(disk).is_some();
        let local = self.local_disk_at(at)?;
        let is_acceptable = match &local {
            None => !is_used,
            Some(local) if is_old(local) => !is_used,
            Some(local) => {
                // `replace` marks the old disk out before it starts the new one. So if the old disk
                // is not out, a registered chunkserver cannot come from an earlier run.
                let is_begun = is_given_up(old);
                let registered = known.iter().rfind(|other| local.listens_at(other));
                (&local.config.pool, &local.config.zone) == (&old.pool, &old.zone)
                    && registered.is_none_or(|new| is_begun && is_used && new.id > old.id)
            }
        };
        if is_acceptable {
            return Ok(());
        }
        Err(fail::conflict(format!(
            "the disk at {} is in use by a chunkserver; name an empty drive; see: ogee disk ls",
            at.display()
        )))
    }

    /// Refuses to move the data of an encrypted disk to an unencrypted one.
    fn require_encryption(
        &self,
        old: &Chunkserver,
        disk: &NewDisk,
        known: &[Chunkserver],
    ) -> Result<()> {
        // Only heartbeats report encryption, so for a disk that has long been dead, infer it from
        // the other disks of its pool.
        let was_encrypted = old.encrypted.unwrap_or_else(|| {
            known.iter().any(|other| other.pool == old.pool && other.encrypted == Some(true))
        });
        let is_encrypted = match disk {
            NewDisk::Mounted(at) => is_on_dm_crypt(&within(self.root, at)),
            NewDisk::Formatted(device, _) | NewDisk::Erasable(device) => {
                is_encrypted(&device.sysfs)
            }
            NewDisk::Partition(plan, _) => is_encrypted(&plan.drive.sysfs),
        };
        if was_encrypted && !is_encrypted {
            return Err(fail::conflict(format!(
                "the data of chunkserver {} is encrypted at rest, and the new disk is not; encrypt it \
                 first (guide: encryption-at-rest.md), or add --allow-unencrypted",
                old.id
            )));
        }
        Ok(())
    }

    /// Waits until the cluster no longer needs the drive of a chunkserver that is marked out. Then
    /// stops the chunkservers of that drive, unmounts it, and removes them from this host and from
    /// the cluster.
    ///
    /// # Errors
    /// `NotFound` if the id never existed. `Conflict` if it is on another host or is not marked
    /// out.
    pub async fn remove(&self, id: u32) -> Result<RemovedDrive> {
        self.remove_unless_kept(id, false).await
    }

    /// Like [`Self::remove`]. With `keeps_drive`, the other chunkservers of the drive stay.
    async fn remove_unless_kept(&self, id: u32, keeps_drive: bool) -> Result<RemovedDrive> {
        let command = format!("ogee disk rm {id}");
        let known = cluster::chunkservers(self.mds()).await?;
        let mut olds = self.find(id, &known, &command).await?;
        olds.retain(|old| !keeps_drive || old.server.id == id);
        let drained = BTreeSet::from_iter(olds.iter().map(|old| old.server.id).chain([id]));
        let location = olds.last().and_then(|old| old.server.location.as_ref());
        let location = location.filter(|_| !keeps_drive);
        let drives = location.iter().flat_map(|at| &at.drives).map(ToString::to_string).collect();
        for old in olds.iter().rev() {
            self.wait_until_drained(old.server.id).await?;
        }
        let lock = lock_host(self.root)?;
        let known = cluster::chunkservers(self.mds()).await?;
        let mut olds = self.find(id, &known, &command).await?;
        // A chunkserver that was added to the drive during the wait has not been drained, so keep
        // it.
        olds.retain(|old| drained.contains(&old.server.id));
        for old in &olds {
            if let Some(local) = &old.local {
                self.retire(&old.server, local, false).await?;
            }
        }
        drop(lock);
        for chunkserver in olds.iter().map(|old| old.server.id) {
            let removed =
                self.mds().remove_chunkserver(mds::RemoveChunkserverRequest { chunkserver });
            removed.await.context(format!("remove chunkserver {chunkserver}"))?;
        }
        Ok(RemovedDrive { chunkservers: drained.into_iter().collect(), drives })
    }

    async fn wait_until_drained(&self, id: u32) -> Result<()> {
        let progress = Progress::new("rebuild", 0, self.quiet);
        let mut last_move = now();
        let mut explained = String::new();
        let mut poller = Poller::default();
        loop {
            let obstacle = match self.drain_state(id).await {
                Ok(None) => return Ok(()),
                Ok(Some((moves, obstacle))) => {
                    progress.set_left(moves.bytes_left);
                    if !moves.moves.is_empty() {
                        last_move = now();
                    }
                    obstacle
                }
                // A drain can take hours, and must outlast a restart of the MDS.
                Err(error) if error.kind() == ErrorKind::Unavailable => error.chain(),
                Err(error) => return Err(error),
            };
            if last_move.elapsed() > EXPLAIN_AFTER && obstacle != explained {
                (self.say)(&format!("still waiting for chunkserver {id}: {obstacle}"));
                explained = obstacle;
            }
            poller.pause().await;
        }
    }

    /// Returns `None` once a chunkserver is drained, and otherwise the moves and what is in the
    /// way.
    async fn drain_state(&self, id: u32) -> Result<Option<(mds::MoveList, String)>> {
        let known = cluster::chunkservers(self.mds()).await?;
        let Some(old) = known.iter().find(|disk| disk.id == id) else { return Ok(None) };
        if old.out.is_none() {
            return Err(fail::conflict(format!(
                "chunkserver {id} is in service; first drain it: ogee disk drain {id}"
            )));
        }
        let objection = cluster::check_erase(self.mds(), id).await?.objection;
        if objection.is_empty() && old.copysets == 0 {
            return Ok(None);
        }
        let moves = self.mds().list_moves().await.context("list moves")?;
        let hosts = self.mds().list_hosts().await.context("list hosts")?.hosts;
        let host = &old.host;
        let obstacle =
            if hosts.iter().any(|it| it.name == *host && it.maintenance_seconds_left.is_some()) {
                format!("its host gets no replicas until you run: ogee host maintenance end {host}")
            } else if moves.stranded > 0 {
                format!(
                    "no disk has room for its replicas; add one in zone {}: ogee disk add DEVICE",
                    old.zone
                )
            } else if objection.is_empty() {
                "its replicas are not rebuilt yet; see: ogee status".to_owned()
            } else {
                format!("{objection}; see: ogee status")
            };
        Ok(Some((moves, obstacle)))
    }

    /// Stops a chunkserver permanently, and unmounts its disk unless `keep_mounted` is set. Its
    /// configuration file is removed last, because a repeated command finds the disk by that file.
    async fn retire(&self, old: &Chunkserver, local: &LocalDisk, keep_mounted: bool) -> Result<()> {
        let unit = plan::chunkserver_unit(&local.name);
        if !has_systemd(self.root) {
            if cluster::listener_at(&local.config.listen).is_some() {
                let id = old.id;
                return Err(fail::conflict(format!(
                    "chunkserver {id} runs without systemd; stop it"
                )));
            }
        } else if may_hang(old, local) {
            // A process that is stuck on its drive could not write its checkpoints, and would not
            // exit until the drive answers. So kill it, and do not wait.
            systemctl("disable --now --no-block", &unit)?;
            // This fails if it has exited after all.
            let _ = systemctl("kill --signal=SIGKILL", &unit);
        } else {
            systemctl("disable --now", &unit)?;
        }
        if let Some(at) = local.mount_point().filter(|_| !keep_mounted) {
            self.unmount(at).await?;
        }
        let file = self.root.join(CONFIG_DIR).join(plan::chunkserver_path(&local.name));
        std::fs::remove_file(&file).on_file("remove", &file)
    }

    /// Unmounts a disk and deletes its line in fstab, unless something else is stored there.
    async fn unmount(&self, at: &Path) -> Result<()> {
        let dir = within(self.root, at);
        let is_mounted = crate::is_mount_point(&dir)
            .unwrap_or_else(|e| e.kind() != std::io::ErrorKind::NotFound);
        if is_mounted && let Some(listing) = try_on_drive("ls", &["-A"], &dir).await {
            let mut names = listing.lines().filter(|name| *name != "lost+found");
            if names.next() != Some("ogee") || names.next().is_some() {
                (self.say)(&format!(
                    "{} stays mounted, because it is not only Ogee's",
                    at.display()
                ));
                return Ok(());
            }
        }
        let mut fstab = Fstab::read(self.root)?;
        fstab.remove(at);
        fstab.write(self.root)?;
        if is_mounted {
            try_on_drive("umount", &["--lazy", "--no-canonicalize"], &dir).await;
            if crate::is_mount_point(&dir).unwrap_or(false) {
                (self.say)(&format!("{} could not be unmounted", at.display()));
            }
        }
        fstab::reload(self.root)
    }
}

fn ip_of(disk: &Chunkserver) -> Option<std::net::IpAddr> {
    disk.addr.parse::<SocketAddr>().ok().map(|addr| addr.ip())
}

/// Whether its process may be stuck in a call to its drive.
fn may_hang(disk: &Chunkserver, local: &LocalDisk) -> bool {
    matches!(disk.state(), ChunkserverState::Hung | ChunkserverState::Down)
        && cluster::listener_at(&local.config.listen).is_some()
}

/// Runs a program on a folder whose drive may hang. Returns its output, or `None` if it fails or
/// does not finish in time. A process that waits for a drive cannot be killed, so it is left
/// behind.
async fn try_on_drive(program: &str, options: &[&str], dir: &Path) -> Option<String> {
    let mut command = tokio::process::Command::new(program);
    command.args(options).arg(dir).stdin(Stdio::null());
    let done = tokio::time::timeout(DRIVE_TIMEOUT, command.output()).await.ok()?.ok()?;
    done.status.success().then(|| String::from_utf8_lossy(&done.stdout).into_owned())
}
