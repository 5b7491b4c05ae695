//! Adds, replaces and removes the disks of a host that is set up
//! (`docs/adr/0056-disk-commands.md`).
//!
//! Invariants: nothing here writes to the old drive. Its chunkserver is stopped only when the
//! cluster no longer needs it, or when it is already down and all its replicas can be rebuilt from
//! others. There is no record of progress: each step finds out from the host and the MDS whether it
//! is done, so an interrupted command can be repeated. A new chunkserver never gets the port of one
//! that the MDS knows, so the port tells the old configuration file from the new one.

use crate::fstab::{self, Fstab};
use crate::new_disk::{DiskCheck, NewDisk, lock_host};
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

/// A disk that was added.
#[derive(Debug, Serialize)]
pub struct AddedChunkserver {
    /// The id of its chunkserver.
    pub chunkserver: u32,
    /// Where it is mounted.
    pub mount_point: PathBuf,
    /// Its pool.
    pub pool: String,
    /// Its zone.
    pub zone: String,
}

/// A disk that was removed from the cluster.
#[derive(Debug, Serialize)]
pub struct RemovedChunkserver {
    /// The id that its chunkserver had.
    pub chunkserver: u32,
    /// Its drives, each with model and serial number as far as they are known.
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

    async fn check(&self, source: DiskSource<'_>, replaced: Option<&Path>) -> Result<NewDisk> {
        let host = &self.host()?;
        let check =
            DiskCheck { root: self.root, host, wipe: source.wipe, has_cluster: true, replaced };
        NewDisk::check(source.path, check).await
    }

    /// What is stored at the mount point of a new disk; `None` if it is empty.
    fn peek(&self, disk: &NewDisk) -> Option<UsedDisk> {
        let NewDisk::Mounted(at) = disk else { return None };
        UsedDisk::peek(&within(self.root, &at.join("ogee")))
    }

    /// Prepares a disk, starts its chunkserver, and waits until the cluster knows it.
    ///
    /// # Errors
    /// `Conflict` if the device must not be erased or already serves, `Usage` if the path is
    /// neither a device nor a mount point, and `Unavailable` if the MDS does not answer.
    pub async fn add(&self, source: DiskSource<'_>, place: DiskPlace) -> Result<AddedChunkserver> {
        let lock = lock_host(self.root)?;
        let disk = self.check(source, None).await?;
        let known = cluster::chunkservers(self.mds()).await?;
        let shown = source.path.display();
        if let Some(at) = disk.mount_point()
            && let Some(local) = self.local_disk_at(at)?
            && let Some(old) = known.iter().rfind(|old| local.listens_at(old))
        {
            let id = old.id;
            return Err(fail::conflict(match self.peek(&disk) {
                Some(_) => format!(
                    "{shown} is in use by chunkserver {id}; if that is stopped, run: ogee setup --start"
                ),
                None => format!(
                    "{shown} is empty, but belongs to chunkserver {id}; if this is a new drive in \
                     its place, run: ogee disk replace {id} {shown}"
                ),
            }));
        }
        let local = self.configure(disk, place, &known, None).await?;
        drop(lock);
        self.start(&local).await
    }

    /// Formats and mounts the disk if necessary, and writes its configuration file.
    async fn configure(
        &self,
        disk: NewDisk,
        place: DiskPlace,
        known: &[Chunkserver],
        preferred: Option<&Path>,
    ) -> Result<LocalDisk> {
        let host = self.host()?;
        let own_ip = self.own_ip()?;
        let is_here = |disk: &&Chunkserver| disk.host == host || ip_of(disk) == own_ip;
        let taken_ports = known.iter().filter(is_here).filter_map(port_of).collect();
        let options = HostOptions {
            address: None,
            changes_address: false,
            host,
            disks: &[],
            wipe: false,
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
        if let NewDisk::Erasable(device) = &disk {
            (self.say)(&format!("preparing {}", device.path.display()));
        }
        let added = AddedDisk { taken_ports, preferred };
        let report = crate::set_up_with(options, &[disk], Some(added)).await?;
        let local = report.disks.first().map(|at| self.local_disk_at(at)).transpose()?.flatten();
        local.ok_or_else(|| fail::failure("the configuration file of the new disk has disappeared"))
    }

    fn own_ip(&self) -> Result<Option<std::net::IpAddr>> {
        Ok(self.files()?.mds_config()?.and_then(|mds| mds.listen.local().ok()).map(|at| at.ip()))
    }

    /// Starts a chunkserver now and at each boot, and waits until it reports to the MDS.
    async fn start(&self, local: &LocalDisk) -> Result<AddedChunkserver> {
        let unit = plan::chunkserver_unit(&local.name);
        if has_systemd(self.root) {
            // A host that had no disk has no worker yet.
            if self.local_disks()?.len() == 1 && !crate::units::is_masked(self.root, WORKER_UNIT) {
                systemctl("enable --now --no-block", WORKER_UNIT)?;
            }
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
                let mount_point = local.mount_point().unwrap_or(&local.config.data_dir).to_owned();
                let Chunkserver { id: chunkserver, pool, zone, .. } = new;
                return Ok(AddedChunkserver { chunkserver, mount_point, pool, zone });
            }
            poller.pause().await;
        }
        Err(fail::failure(format!("the chunkserver has not registered; see: journalctl -u {unit}")))
    }

    /// Finds a chunkserver of this host and its configuration file, which may be gone. Returns
    /// `None` if it was removed from the cluster. `command` is what to run on another host instead.
    async fn find(
        &self,
        id: u32,
        known: &[Chunkserver],
        command: &str,
    ) -> Result<Option<(Chunkserver, Option<LocalDisk>)>> {
        let Some(old) = known.iter().find(|disk| disk.id == id) else {
            // This fails for an id that never existed.
            return cluster::check_erase(self.mds(), id).await.map(|_| None);
        };
        let data_dir = old.location.as_ref().map(|location| Path::new(&location.data_dir));
        // The host may have changed its address while the disk was dead.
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
        Ok(Some((old.clone(), local)))
    }

    /// Adds a disk in the zone and pool of chunkserver `id`, waits until the cluster no longer
    /// needs that chunkserver, and removes it. The wait lasts as long as the replicas take to move.
    ///
    /// # Errors
    /// Those of [`Self::add`]. `Conflict` if the old disk is down and has data that no other disk
    /// can supply, or if it was encrypted and the new one is not, unless `allow_unencrypted` is
    /// set.
    pub async fn replace(
        &self,
        id: u32,
        source: DiskSource<'_>,
        allow_unencrypted: bool,
    ) -> Result<(AddedChunkserver, RemovedChunkserver)> {
        let lock = lock_host(self.root)?;
        let shown = source.path.display();
        let command = format!("ogee disk replace {id} {shown}");
        let known = cluster::chunkservers(self.mds()).await?;
        let Some((old, old_local)) = self.find(id, &known, &command).await? else {
            return self.already_replaced(id, source, &known).await;
        };
        let old_mount = old_local.as_ref().and_then(LocalDisk::mount_point).map(Path::to_owned);
        let old_mount = old_mount.or_else(|| {
            old.location.as_ref().and_then(|at| at.data_dir.strip_suffix("/ogee")).map(Into::into)
        });
        let disk = self.check(source, old_mount.as_deref()).await?;
        self.require_successor(&old, old_local.as_ref(), &disk, &known)?;
        if !allow_unencrypted {
            self.require_encryption(&old, &disk, &known)?;
        }
        let need = cluster::check_erase(self.mds(), id).await?;
        // The list may be from before the first heartbeats to a new leader of the MDS.
        let known = cluster::chunkservers(self.mds()).await?;
        let old = known.iter().find(|disk| disk.id == id).unwrap_or(&old);
        let takes_its_place =
            disk.mount_point().is_some() && disk.mount_point() == old_mount.as_deref();
        if need.irreplaceable_copysets > 0
            && (old.state() != ChunkserverState::Up || takes_its_place)
        {
            return Err(fail::conflict(format!(
                "{} copysets cannot be rebuilt without {}; keep its drive, and first bring it or \
                 their other disks back (see: ogee status); only if that is impossible, see: ogee \
                 admin declare-lost {id} --dry-run",
                need.irreplaceable_copysets,
                old.name()
            )));
        }

        if let Some(local) = &old_local {
            let is_down = old.state() != ChunkserverState::Up && !may_hang(old, local);
            if takes_its_place || (is_down && !need.may_have_last_pages) {
                self.retire(old, local, takes_its_place).await?;
            }
        }
        let place = DiskPlace {
            pool: Some(old.pool.clone()),
            zone: Some(old.zone.clone()),
            one_host: false,
        };
        let local = self.configure(disk, place, &known, old_mount.as_deref()).await?;
        drop(lock);
        let finish = async {
            let out = mds::SetOutRequest { chunkserver: id, out: true };
            self.mds().set_out(out).await.context(format!("mark chunkserver {id} out"))?;
            let added = self.start(&local).await?;
            (self.say)(&format!(
                "chunkserver {} serves {}; waiting for the replicas of chunkserver {id}, which \
                 continue to move if you interrupt this command",
                added.chunkserver,
                added.mount_point.display()
            ));
            Ok((added, self.remove(id).await?))
        };
        let finished: Result<_> = finish.await;
        finished.map_err(|error| error.followed_by(&format!("to continue, run: {command}")))
    }

    /// The result of a `replace` that is repeated after its last step.
    async fn already_replaced(
        &self,
        id: u32,
        source: DiskSource<'_>,
        known: &[Chunkserver],
    ) -> Result<(AddedChunkserver, RemovedChunkserver)> {
        let disk = self.check(DiskSource { wipe: false, ..source }, None).await.ok();
        let serving = disk.as_ref().and_then(|disk| self.peek(disk)?.id);
        let new = known.iter().find(|new| Some(new.id) == serving && new.id > id);
        let Some((new, at)) = new.zip(disk.as_ref().and_then(NewDisk::mount_point)) else {
            let shown = source.path.display();
            return Err(fail::not_found(format!(
                "chunkserver {id} was already removed; to add a disk, run: ogee disk add {shown}"
            )));
        };
        let Chunkserver { id: chunkserver, pool, zone, .. } = new.clone();
        let added = AddedChunkserver { chunkserver, mount_point: at.to_owned(), pool, zone };
        Ok((added, RemovedChunkserver { chunkserver: id, drives: vec![] }))
    }

    /// Refuses a mounted disk that belongs to a chunkserver, unless an earlier run has created that
    /// chunkserver to replace `old`.
    fn require_successor(
        &self,
        old: &Chunkserver,
        old_local: Option<&LocalDisk>,
        disk: &NewDisk,
        known: &[Chunkserver],
    ) -> Result<()> {
        let Some(at) = disk.mount_point() else { return Ok(()) };
        let is_used = self.peek(disk).is_some();
        let local = self.local_disk_at(at)?;
        let is_acceptable = match &local {
            None => !is_used,
            Some(local) if old_local.is_some_and(|old| old.name == local.name) => !is_used,
            Some(local) => {
                // A replacement marks the old disk out before it starts the new one.
                let is_begun = matches!(old.out(), OutReason::Asked | OutReason::Lost);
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
        // Only heartbeats tell this, so for a long-dead disk the others of its pool have to.
        let was_encrypted = old.encrypted.unwrap_or_else(|| {
            known.iter().any(|other| other.pool == old.pool && other.encrypted == Some(true))
        });
        let is_encrypted = match disk {
            NewDisk::Mounted(at) => is_on_dm_crypt(&within(self.root, at)),
            NewDisk::Formatted(device, _) | NewDisk::Erasable(device) => {
                is_encrypted(&device.sysfs)
            }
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

    /// Waits until the cluster no longer needs a chunkserver that is marked out. Then stops it,
    /// unmounts its disk, and removes it from this host and from the cluster.
    ///
    /// # Errors
    /// `NotFound` if the id never existed. `Conflict` if it is on another host or is not marked
    /// out.
    pub async fn remove(&self, id: u32) -> Result<RemovedChunkserver> {
        let command = format!("ogee disk rm {id}");
        let mut removed = RemovedChunkserver { chunkserver: id, drives: vec![] };
        let known = cluster::chunkservers(self.mds()).await?;
        if self.find(id, &known, &command).await?.is_none() {
            return Ok(removed);
        }
        self.wait_until_drained(id).await?;
        let lock = lock_host(self.root)?;
        let known = cluster::chunkservers(self.mds()).await?;
        let Some((old, local)) = self.find(id, &known, &command).await? else { return Ok(removed) };
        if let Some(local) = &local {
            self.retire(&old, local, false).await?;
        }
        drop(lock);
        let request = mds::RemoveChunkserverRequest { chunkserver: id };
        self.mds().remove_chunkserver(request).await.context(format!("remove chunkserver {id}"))?;
        removed
            .drives
            .extend(old.location.iter().flat_map(|at| &at.drives).map(ToString::to_string));
        Ok(removed)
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
            // It could not write its checkpoints, and does not exit until the drive answers.
            systemctl("disable --now --no-block", &unit)?;
            // This fails if it has exited after all.
            let _ = systemctl("kill --signal=SIGKILL", &unit);
        } else {
            systemctl("disable --now", &unit)?;
            // This fails unless systemd lists the unit as failed.
            let _ = systemctl("reset-failed", &unit);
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
