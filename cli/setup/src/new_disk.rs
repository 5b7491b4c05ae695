//! Turns a disk that the user names, by its block device or its mount point, into a mounted file
//! system (`docs/adr/0056-disk-commands.md`).
//!
//! Invariants: [`NewDisk::check`] changes nothing. A device is erased only if nothing uses it and
//! the cluster needs nothing on it, whatever the options are. The steps run in the order partition,
//! format, fstab, mount, and each leaves a trace by which a repeated command skips it.

use crate::device::{self, BLANK_MIB, BlockDevice, Content, run_tool};
use crate::fstab::{self, Fstab};
use crate::partitions::{self, PartitionPlan, PartitionTable};
use crate::plan::HostFiles;
use crate::{CONFIG_DIR, Result, cluster, is_mount_point, within};
use ogee_chunkserver::daemon::{drives_of, locate};
use ogee_cli_support::fail::{self, ErrorContext, OnFile};
use ogee_proto::mds::{Chunkserver, ChunkserverState, Drive};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The circumstances under which a disk is checked.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DiskCheck<'a> {
    pub(crate) root: &'a Path,
    /// The name under which this host's chunkservers register.
    pub(crate) host: &'a str,
    /// The user allows erasing other data.
    pub(crate) wipe: bool,
    /// The host belongs to a cluster or is joining one, so the device may have served there.
    pub(crate) has_cluster: bool,
    /// The mount points of the drive that is being replaced. Their lines in fstab are no obstacle.
    pub(crate) replaced: &'a [PathBuf],
    /// How many chunkservers a device gets if it is erased. `None` selects the default.
    pub(crate) chunkservers: Option<u16>,
}

/// The place for one chunkserver, which has passed its checks.
#[derive(Debug)]
pub(crate) enum NewDisk {
    /// A mount point: the user has named it, or an earlier run has mounted the device there.
    Mounted(PathBuf),
    /// An earlier run has formatted the device, and has given it this mount point in fstab.
    Formatted(BlockDevice, PathBuf),
    /// The device may be erased.
    Erasable(BlockDevice),
    /// The partition with this index, from 0, on a drive that may be erased.
    Partition(PartitionPlan, usize),
}

impl NewDisk {
    /// Returns one disk for each chunkserver that `path` gets, and at least one. The caller must
    /// hold the host's lock.
    ///
    /// Fails with `Conflict` if a device must not be erased, and with `Usage` if `path` is neither
    /// a block device nor a mount point.
    pub(crate) async fn check(path: &Path, check: DiskCheck<'_>) -> Result<Vec<Self>> {
        let shown = path.display();
        if !path.is_absolute() {
            return Err(fail::usage(format!("{shown}: expected an absolute path")));
        }
        let Some(device) = BlockDevice::at(&within(check.root, path))? else {
            crate::require_mounted(check.root, path)?;
            if check.chunkservers.is_some_and(|count| count > 1) {
                return Err(fail::usage(format!(
                    "{shown} is a file system, which gets one chunkserver; name a whole drive, or \
                     omit --chunkservers"
                )));
            }
            return Ok(vec![Self::Mounted(path.into())]);
        };
        device::end_inspection()?;
        let mut parts = partitions::own_partitions(&device)?;
        if parts.is_empty() {
            parts.push(device.clone());
        }
        let mut disks = vec![];
        let mut erased: Vec<(BlockDevice, Vec<Content>)> = vec![];
        for part in parts {
            let (disk, contents) = Self::inspect(part.clone(), check)?;
            erased.extend(disk.mount_point().is_none().then_some((part, contents)));
            disks.push(disk);
        }
        // An earlier run has begun to use the drive, so its layout stays.
        if erased.len() < disks.len() {
            for part in &erased {
                require_erasable(&part.0, std::slice::from_ref(part), check).await?;
            }
            if check.chunkservers.is_some_and(|wanted| usize::from(wanted) != disks.len()) {
                return Err(fail::conflict(format!(
                    "{shown} is already laid out for --chunkservers {}; omit the option, or to \
                     divide the drive anew, first remove it: ogee disk rm --help",
                    disks.len()
                )));
            }
            return Ok(disks);
        }
        require_erasable(&device, &erased, check).await?;
        device.require_unused()?;
        Ok(match PartitionPlan::new(&device, check.chunkservers)? {
            Some(plan) => {
                (0..plan.count).map(|index| Self::Partition(plan.clone(), index)).collect()
            }
            None => vec![Self::Erasable(device)],
        })
    }

    /// Returns what a device is, and what it holds. If it is `Erasable`, the caller must still
    /// check it with [`require_erasable`].
    fn inspect(device: BlockDevice, check: DiskCheck<'_>) -> Result<(Self, Vec<Content>)> {
        let fstab = Fstab::read(check.root)?;
        let assigned = device.own_uuid()?.and_then(|uuid| fstab.mount_point_of(&uuid));
        if let Some(at) = &assigned
            && device.mount_points()?.contains(&within(check.root, at))
        {
            return Ok((Self::Mounted(at.clone()), vec![]));
        }
        device.require_unused()?;
        let contents = device.contents(check.wipe)?;
        if let Some(at) = assigned.filter(|_| contents.is_empty())
            && !is_mount_point(&within(check.root, &at)).unwrap_or(false)
        {
            return Ok((Self::Formatted(device, at), contents));
        }
        Ok((Self::Erasable(device), contents))
    }

    /// The device that the command writes to. For a drive that is to be partitioned, only the first
    /// partition returns the drive, so that it is listed once.
    pub(crate) const fn device(&self) -> Option<&BlockDevice> {
        match self {
            Self::Mounted(_) | Self::Partition(_, 1..) => None,
            Self::Formatted(device, _) | Self::Erasable(device) => Some(device),
            Self::Partition(plan, 0) => Some(&plan.drive),
        }
    }

    /// The partition table of its drive, if other chunkservers may share that drive.
    fn table(&self, root: &Path) -> Option<PartitionTable> {
        match self {
            Self::Mounted(at) => {
                PartitionTable::below(&BlockDevice::mounted_at(&within(root, at))?)
            }
            Self::Formatted(device, _) | Self::Erasable(device) => PartitionTable::below(device),
            Self::Partition(plan, _) => {
                Some(PartitionTable { id: plan.id.clone(), drive: plan.drive.path.clone() })
            }
        }
    }

    /// Its mount point, unless that is still to be chosen.
    pub(crate) fn mount_point(&self) -> Option<&Path> {
        match self {
            Self::Mounted(at) | Self::Formatted(_, at) => Some(at),
            Self::Erasable(_) | Self::Partition(..) => None,
        }
    }

    /// Formats the device if necessary, and mounts it at `at`, now and at each boot. The
    /// partitions of a drive must be mounted in their order, because the first writes the table.
    pub(crate) fn mount(&self, root: &Path, at: &Path) -> Result<()> {
        if let Self::Partition(plan, index) = self {
            if *index == 0 {
                plan.write()?;
            }
            return Self::Erasable(plan.partition(*index)?).mount(root, at);
        }
        let Some(device) = self.device() else { return Ok(()) };
        let dir = within(root, at);
        crate::make_folder(root, at, 0o755, (0, 0))?;
        if matches!(self, Self::Erasable(_)) {
            let uuid = device.format()?;
            let mut fstab = Fstab::read(root)?;
            fstab.add(&uuid, at);
            fstab.write(root)?;
        }
        fstab::reload(root)?;
        // systemd may have mounted it by now.
        if !device.mount_points()?.contains(&dir) {
            run_tool("mount -t ext4 -o noatime", &[&device.path, &dir])?;
        }
        Ok(())
    }
}

/// Returns the name of each disk's drive, if other chunkservers may share that drive.
///
/// The name is the id of the partition table. Admins often copy a table from one drive to the next,
/// so a number is appended if another drive of this host already has that name. A chunkserver that
/// is not mounted counts as being on another drive, unless its file system is found on this one.
pub(crate) fn drive_names(
    root: &Path,
    disks: &[NewDisk],
    files: &HostFiles,
) -> Result<Vec<Option<String>>> {
    // Each name that is in use, with its drive if that is known.
    let mut named: Vec<(Option<PathBuf>, String)> = vec![];
    for config in files.chunkserver_configs()?.into_values() {
        let (Some(at), Some(name)) = (config.data_dir.parent(), config.drive) else { continue };
        // Never read that chunkserver's drive, because it may hang.
        let drive = match BlockDevice::mounted_at(&within(root, at)) {
            Some(device) => partitions::drive_below(&device),
            None => drive_of_unmounted(root, at, disks)?,
        };
        named.push((drive, name));
    }
    let name_of = |disk: &NewDisk| {
        let PartitionTable { id, drive } = disk.table(root)?;
        let drive = Some(drive);
        let numbered = (2..).map(|number| format!("{id}-{number}"));
        let mut candidates = std::iter::once(id.clone()).chain(numbered);
        let own = named.iter().find(|(other, name)| *other == drive && name.starts_with(&id));
        let name = match own {
            Some((_, name)) => name.clone(),
            None => candidates.find(|name| named.iter().all(|(_, taken)| taken != name))?,
        };
        named.push((drive, name.clone()));
        Some(name)
    };
    Ok(disks.iter().map(name_of).collect())
}

/// Searches the drives of `disks` for the file system whose UUID fstab gives for the mount point
/// `at`. Unlike the ids of partitions, that UUID is not copied with a partition table.
fn drive_of_unmounted(root: &Path, at: &Path, disks: &[NewDisk]) -> Result<Option<PathBuf>> {
    let fstab = Fstab::read(root)?;
    for table in disks.iter().filter_map(|disk| disk.table(root)) {
        let Some(drive) = BlockDevice::at(&table.drive)? else { continue };
        for part in drive.parts()? {
            let mut uuids = part.signatures()?.into_iter().filter_map(|signature| signature.uuid);
            if uuids.any(|uuid| fstab.mount_point_of(&uuid).as_deref() == Some(at)) {
                return Ok(Some(table.drive));
            }
        }
    }
    Ok(None)
}

/// Returns the mount point of each disk. A new device gets one of `preferred` if that is free, and
/// otherwise the first free `/srv/diskN`. Fails with `Usage` if two devices overlap.
pub(crate) fn mount_points(
    root: &Path,
    disks: &[NewDisk],
    files: &HostFiles,
    preferred: &[PathBuf],
) -> Result<Vec<PathBuf>> {
    let devices = Vec::from_iter(disks.iter().filter_map(NewDisk::device));
    for (at, device) in devices.iter().enumerate() {
        if devices[..at].iter().any(|other| other.overlaps(device)) {
            return Err(fail::usage(format!("{} is named twice", device.path.display())));
        }
    }
    let fstab = Fstab::read(root)?;
    let named = Vec::from_iter(disks.iter().filter_map(NewDisk::mount_point));
    let is_free = |at: &PathBuf| {
        let dir = within(root, at);
        // The folder is read last, because a disk that is mounted there may hang.
        !files.has_chunkserver_named(at.file_name().unwrap_or_default())
            && named.iter().all(|other| other.file_name() != at.file_name())
            && fstab.entries().all(|(_, other)| other != *at)
            && !is_mount_point(&dir).unwrap_or(false)
            && dir.read_dir().map_or_else(|_| !dir.exists(), |mut files| files.next().is_none())
    };
    let numbered = (1..).map(|number| PathBuf::from(format!("/srv/disk{number}")));
    let numbered = numbered.filter(|at| !preferred.contains(at));
    let mut free = preferred.iter().cloned().chain(numbered).filter(is_free);
    let choose = |disk: &NewDisk| disk.mount_point().map(Path::to_owned).or_else(|| free.next());
    Ok(disks.iter().filter_map(choose).collect())
}

/// Returns a warning if the file system that is mounted at `at` shares a drive with the root file
/// system. That is allowed, because a small host may have no other drive.
pub(crate) fn system_drive_warning(root: &Path, at: &Path) -> Option<String> {
    let resolved = at.canonicalize().unwrap_or_else(|_| at.to_owned());
    let [own, system] = [resolved.as_path(), Path::new("/")].map(|dir| locate(root, dir));
    let is_of_system = |drive: &Drive| system.drives.iter().any(|it| it.device == drive.device);
    // For a bind mount of a folder, `locate` returns the mount point of its whole file system.
    (own.mount_point == "/" || own.drives.iter().any(is_of_system)).then(|| {
        format!(
            "{} is on the system disk, so guests will compete with the system and the MDS for that \
             drive, and its failure will stop the whole host; use a separate drive if you can",
            at.display()
        )
    })
}

/// Refuses a device that fstab refers to. After the device was erased, that line could keep the
/// host from booting.
fn refuse_if_in_fstab(device: &BlockDevice, fstab: &Fstab, except: &[PathBuf]) -> Result<()> {
    let parts = device.parts()?;
    let mut tags = vec![];
    for part in &parts {
        for signature in part.signatures()? {
            tags.extend(signature.uuid.map(|uuid| format!("UUID={uuid}")));
            tags.extend(signature.label.map(|label| format!("LABEL={label}")));
        }
    }
    for (source, at) in fstab.entries().filter(|(_, at)| !except.contains(at)) {
        let link = source
            .replace("PARTUUID=", "/dev/disk/by-partuuid/")
            .replace("PARTLABEL=", "/dev/disk/by-partlabel/");
        let node =
            link.starts_with("/dev/").then(|| Path::new(&link).canonicalize().ok()).flatten();
        if tags.contains(&source) || parts.iter().any(|part| Some(&part.path) == node.as_ref()) {
            return Err(fail::conflict(format!(
                "/etc/fstab mounts {} at {}; if that is obsolete, first delete the line",
                device.path.display(),
                at.display()
            )));
        }
    }
    Ok(())
}

/// Fails with `Conflict` unless `device` may be erased. `parts` are the partitions of a divided
/// drive, or else the device itself, each with its contents.
async fn require_erasable(
    device: &BlockDevice,
    parts: &[(BlockDevice, Vec<Content>)],
    check: DiskCheck<'_>,
) -> Result<()> {
    let contents = Vec::from_iter(parts.iter().flat_map(|(_, contents)| contents).cloned());
    refuse_if_needed(device, &contents, check).await?;
    if check.has_cluster {
        for (part, contents) in parts {
            refuse_if_suspect(device, Visibility::of(part, contents)?, check).await?;
        }
    }
    refuse_if_in_fstab(device, &Fstab::read(check.root)?, check.replaced)?;
    if !contents.is_empty() && !check.wipe {
        let mut kinds = vec![];
        for part in device.parts()? {
            kinds.extend(part.signatures()?.into_iter().map(|signature| signature.kind));
        }
        kinds.dedup();
        return Err(fail::conflict(format!(
            "{} is not empty (it has {}); to erase everything on it, add --wipe",
            device.path.display(),
            kinds.join(", ")
        )));
    }
    run_tool("mkfs.ext4 -V", &[]).map(drop).map_err(|error| error.followed_by("install e2fsprogs"))
}

/// Refuses a device that holds the data of chunkservers, unless their cluster no longer needs it.
async fn refuse_if_needed(
    device: &BlockDevice,
    contents: &[Content],
    check: DiskCheck<'_>,
) -> Result<()> {
    let held = BTreeSet::from_iter(contents.iter().filter_map(|content| match *content {
        Content::Chunkserver { id, cluster } => Some((id, cluster)),
        _ => None,
    }));
    if held.is_empty() {
        return Ok(());
    }
    let asked = async {
        let client = cluster::connect(check.root)?;
        let own = client.mds().cluster_status().await.context("ask the MDS")?.cluster;
        let (mut needed, mut objections, mut foreign) = (vec![], vec![], vec![]);
        for &(id, cluster) in &held {
            if own != cluster[..] {
                foreign.push(id.to_string());
                continue;
            }
            let objection = cluster::check_erase(client.mds(), id).await?.objection;
            if !objection.is_empty() {
                needed.push(id.to_string());
                objections.push(objection);
            }
        }
        Ok::<_, crate::CliError>((needed, objections, foreign))
    };
    let by_hand = advice_to_erase(device);
    // Report data that the cluster needs before any other objection, because the other messages
    // advise erasing the whole device.
    let (ids, why) = match asked.await {
        Ok((needed, objections, _)) if !needed.is_empty() => {
            let why = format!(
                ", which the cluster still needs: {}; to use it again, mount each of its file \
                 systems and run: ogee setup --disk MOUNT-POINT --start; to give its data up, see: \
                 ogee admin declare-lost {} --dry-run",
                objections.join(", and "),
                needed.join(",")
            );
            (needed, why)
        }
        Ok((.., foreign)) if foreign.is_empty() => return Ok(()),
        Ok((.., foreign)) => {
            (foreign, format!(" of another cluster; if that cluster no longer exists, {by_hand}"))
        }
        Err(error) => {
            let why = format!(
                ", and its cluster cannot be asked whether it needs that ({}); try again when `ogee \
                 status` answers; if that cluster no longer exists, {by_hand}",
                error.chain()
            );
            (held.iter().map(|(id, _)| id.to_string()).collect(), why)
        }
    };
    let (shown, ids) = (device.path.display(), ids.join(", "));
    Err(fail::conflict(format!("{shown} holds the data of chunkserver {ids}{why}")))
}

fn advice_to_erase(device: &BlockDevice) -> String {
    let shown = device.path.display();
    format!(
        "erase it yourself: wipefs --all {shown} && blkdiscard --zeroout --length {BLANK_MIB}M \
         {shown}"
    )
}

/// How easily a chunkserver's data on a device could have escaped the search in [`BlockDevice`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Visibility {
    /// It is blank, or all its content was identified.
    Clear,
    /// It has other files, or data without a signature, which a damaged file system also has.
    Cluttered,
    /// It has a layer such as LUKS or LVM that is not active.
    Layered,
    /// It has a file system that cannot be read.
    Unreadable,
}

impl Visibility {
    fn of(device: &BlockDevice, contents: &[Content]) -> Result<Self> {
        Ok(if contents.contains(&Content::Unreadable) {
            Self::Unreadable
        } else if contents.contains(&Content::Container) {
            Self::Layered
        } else if contents.contains(&Content::Other)
            || (device.signatures()?.is_empty() && !device.is_blank()?)
        {
            Self::Cluttered
        } else {
            Self::Clear
        })
    }

    const fn is_opaque(self) -> bool {
        matches!(self, Self::Layered | Self::Unreadable)
    }
}

/// Refuses a device on which no chunkserver was found, but which may be the drive of a chunkserver
/// that is not running.
///
/// A drive that was used elsewhere is a normal replacement for a dead one. So a readable device is
/// refused only if the suspected chunkserver has data that no other disk can supply.
async fn refuse_if_suspect(
    device: &BlockDevice,
    visibility: Visibility,
    check: DiskCheck<'_>,
) -> Result<()> {
    let drives = drives_of(&device.sysfs);
    if visibility == Visibility::Clear && drives.iter().all(|drive| drive.serial.is_empty()) {
        return Ok(());
    }
    let asked = async {
        let client = cluster::connect(check.root)?;
        for disk in cluster::chunkservers(client.mds()).await? {
            if !may_be_on(&disk, check.host, &drives, visibility) || is_running_here(&disk) {
                continue;
            }
            let reply = cluster::check_erase(client.mds(), disk.id).await?;
            if reply.irreplaceable_copysets > 0
                || (visibility.is_opaque() && !reply.objection.is_empty())
            {
                return Ok::<_, crate::CliError>(Some((disk, reply.objection)));
            }
        }
        Ok(None)
    };
    let (shown, by_hand) = (device.path.display(), advice_to_erase(device));
    let error = match asked.await {
        Ok(None) => return Ok(()),
        Ok(Some((disk, objection))) => {
            return Err(fail::conflict(format!(
                "{shown} may be the drive of {}, which the cluster still needs: {objection}; to \
                 give its data up, see: ogee admin declare-lost {} --dry-run; if it is another \
                 drive, {by_hand}",
                disk.name(),
                disk.id
            )));
        }
        Err(error) => error,
    };
    // A host must be able to add a disk before its MDS runs, provided that none of its own disks is
    // missing.
    let own = HostFiles::read(&check.root.join(CONFIG_DIR))?.chunkserver_configs()?;
    let misses_disk = || own.values().any(|disk| !within(check.root, &disk.data_dir).exists());
    if visibility.is_opaque() || (visibility == Visibility::Cluttered && misses_disk()) {
        return Err(fail::conflict(format!(
            "{shown} may hold the data of a chunkserver, and the cluster cannot be asked ({}); try \
             again when `ogee status` answers; if Ogee has never used it, {by_hand}",
            error.chain()
        )));
    }
    Ok(())
}

/// Whether a chunkserver is running on this host, so that its device is in use and cannot be the
/// one being checked. The MDS's state alone is not enough, because the MDS notices a stop only
/// after several seconds.
fn is_running_here(disk: &Chunkserver) -> bool {
    disk.state() == ChunkserverState::Up
        && disk.addr.parse().is_ok_and(|addr| cluster::listener_at(&addr).is_some())
}

/// Whether the data of `disk` may be on these drives of `host`, although the search has not found
/// it. A different device name does not rule that out, because a reboot may change the names.
fn may_be_on(disk: &Chunkserver, host: &str, drives: &[Drive], visibility: Visibility) -> bool {
    let location = disk.location.clone().unwrap_or_default();
    let pairs = || location.drives.iter().flat_map(|old| drives.iter().map(move |new| (old, new)));
    let have_serials =
        |(old, new): (&Drive, &Drive)| !old.serial.is_empty() && !new.serial.is_empty();
    if pairs().any(|(old, new)| have_serials((old, new)) && old.serial == new.serial) {
        // Virtual disks of different hosts often have the same serial number.
        return disk.host == host || disk.state() != ChunkserverState::Up;
    }
    let is_other_drive = pairs().next().is_some()
        && pairs().all(|(old, new)| have_serials((old, new)) && old.device != new.device);
    let could_hide_it = match visibility {
        Visibility::Clear => false,
        Visibility::Layered => location.drives.iter().all(|drive| drive.device != location.device),
        Visibility::Cluttered | Visibility::Unreadable => true,
    };
    disk.host == host && could_hide_it && !is_other_drive
}

/// Holds the lock that keeps two commands from choosing the same mount point or port.
pub(crate) fn lock_host(root: &Path) -> Result<std::fs::File> {
    // A lock on the folder leaves no file behind after a refused command.
    let path = root.join("etc");
    let folder = std::fs::File::open(&path).on_file("open", &path)?;
    folder.lock().on_file("lock", &path)?;
    Ok(folder)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_proto::mds::DiskLocation;

    #[test]
    fn a_drive_that_cannot_be_read_is_suspected_unless_it_is_known_to_be_another() {
        let drive = |device: &str, serial: &str| Drive {
            device: device.into(),
            serial: serial.into(),
            ..Drive::default()
        };
        let dead = |mounted: &str| Chunkserver {
            host: "node1".into(),
            state: ChunkserverState::Failed.into(),
            location: Some(DiskLocation {
                device: mounted.into(),
                drives: vec![drive("/dev/sdb", "A")],
                ..DiskLocation::default()
            }),
            ..Chunkserver::default()
        };
        for (mounted, host, serial, visibility, expected) in [
            ("/dev/sdb", "node2", "A", Visibility::Clear, true),
            ("/dev/sdb", "node1", "", Visibility::Clear, false),
            ("/dev/sdb", "node1", "", Visibility::Cluttered, true),
            ("/dev/sdb", "node1", "", Visibility::Unreadable, true),
            ("/dev/sdb", "node2", "", Visibility::Unreadable, false),
            ("/dev/sdb", "node1", "B", Visibility::Unreadable, false),
            ("/dev/sdb", "node1", "", Visibility::Layered, false),
            ("/dev/mapper/luks", "node1", "", Visibility::Layered, true),
        ] {
            let found = may_be_on(&dead(mounted), host, &[drive("/dev/sdc", serial)], visibility);
            assert_eq!(found, expected, "{mounted} {host} {serial} {visibility:?}");
        }
    }

    #[test]
    fn a_folder_or_a_partition_of_the_system_disk_gets_a_warning() {
        let root = tempfile::tempdir().expect("a folder");
        let root = root.path();
        for folder in ["proc/self", "sys/dev/block"] {
            std::fs::create_dir_all(root.join(folder)).expect("created");
        }
        for (number, partition) in [("8:1", "sda/sda1"), ("8:2", "sda/sda2"), ("8:17", "sdb/sdb1")]
        {
            let folder = root.join("sys/block").join(partition);
            std::fs::create_dir_all(folder.join("partition")).expect("created");
            let link = root.join("sys/dev/block").join(number);
            std::os::unix::fs::symlink(folder, link).expect("linked");
        }
        let mounts = "1 0 8:1 / / rw - ext4 /dev/sda1 rw\n\
                      2 1 8:1 /var/data /srv/folder rw - ext4 /dev/sda1 rw\n\
                      3 1 8:2 / /srv/partition rw - ext4 /dev/sda2 rw\n\
                      4 1 8:17 / /srv/drive rw - ext4 /dev/sdb1 rw\n";
        std::fs::write(root.join("proc/self/mountinfo"), mounts).expect("written");
        let warns = |at| system_drive_warning(root, Path::new(at)).is_some();
        assert_eq!(["/srv/folder", "/srv/partition", "/srv/drive"].map(warns), [true, true, false]);
    }
}
