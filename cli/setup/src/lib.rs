//! Writes a cluster host's configuration to `/etc/ogee`, and makes its certificates ([`tls`]).
//!
//! `plan.rs` computes the files; this module inspects the host, writes them and starts the units.
//! Invariants: all checks precede the first write; user edits are preserved; the command is
//! idempotent; it stops no daemon that guests need. A chunkserver's data folder is below its disk's
//! mount point and only this command creates it, so the daemon cannot start without its disk.

mod cluster;
mod console;
mod device;
mod disks;
mod fstab;
mod new_disk;
mod nvme;
mod partitions;
mod plan;
mod reuse;
pub mod tls;
mod units;

pub use disks::{AddedDrive, DiskPlace, DiskSource, HostDisks, RemovedDrive};
pub use nvme::{nvme_address, nvme_start_command, set_nvme_gateway};

use self::new_disk::{DiskCheck, NewDisk};
use self::plan::{Disk, HostFiles, SetupPlan, SetupRequest};
use self::units::systemctl;
use error::CliError;
use ogee_chunkserver::daemon::UsedDisk;
use ogee_cli_support::error;
use ogee_cli_support::fail::{self, ErrorContext, OnFile, OrError};
use ogee_cli_support::text::read_if_exists;
use ogee_client::discovery::NODES_FILE;
use ogee_network::net::{Address, AddressError};
use ogee_proto::access::{Invitation, Role};
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
use serde::Serialize;
use std::io;
use std::net::TcpListener;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

type Result<T, E = CliError> = std::result::Result<T, E>;

const CONFIG_DIR: &str = "etc/ogee";
/// The user that MDS nodes and chunkservers run as.
const USER: &str = "ogee";
/// Renews the certificates that no running daemon renews.
pub const RENEWAL_TIMER: &str = "ogee-renew.timer";

/// Runs moves, mirrors and backups.
const WORKER_UNIT: &str = "ogee-snapclone";
const WORKER_FILE: &str = "snapclone.toml";

/// What the user says about this host.
#[derive(Debug)]
pub struct HostOptions<'a> {
    /// The address at which other hosts reach this host's MDS node; see [`mds_on`]. `None` keeps
    /// the configured address.
    pub address: Option<Address>,
    /// Move the daemons to `address`. A non-empty `join` then replaces the list of other MDS nodes.
    pub changes_address: bool,
    /// The host name.
    pub host: String,
    /// Its disks: mount points, or block devices that are to be formatted and mounted.
    pub disks: &'a [PathBuf],
    /// Allows erasing other data on those devices, but never data that a cluster needs.
    pub wipe: bool,
    /// How many chunkservers each of those devices gets. `None` selects a default for each.
    pub chunkservers: Option<u16>,
    /// Other hosts that run an MDS node.
    pub join: &'a [Address],
    /// Lets this host into a cluster with TLS, and names its MDS nodes.
    pub invitation: Option<&'a Invitation>,
    /// Make this host's MDS node the only one of a new MDS, to recover the metadata.
    pub new_mds: bool,
    /// Set a new host up without TLS.
    pub insecure: bool,
    /// Give each new chunkserver its own zone.
    pub one_host: bool,
    /// Give the host only an MDS node.
    pub arbiter: bool,
    /// Run the web console here, as the first host of a cluster does anyway, or renew its
    /// certificate.
    pub console: bool,
    /// The host's zone, if it was named.
    pub zone: Option<String>,
    /// The pool of `disks`, if it was named.
    pub pool: Option<String>,
    /// Start the units, and restart those with new settings.
    pub start: bool,
    /// The system's root folder.
    pub root: &'a Path,
}

/// What [`set_up`] did.
#[derive(Debug, Serialize)]
pub struct SetupReport {
    /// Files that were written or changed.
    pub written: Vec<String>,
    /// The mount points of the disks that were named.
    pub disks: Vec<PathBuf>,
    /// The units of this host.
    pub units: Vec<String>,
    /// Whether any of `units` is new.
    pub new_units: bool,
    /// Whether the MDS is empty, and needs `ogee admin mds recover`.
    pub new_mds: bool,
    /// Whether the units were started.
    pub started: bool,
    /// The units that did not start, of disks that the command neither named nor stopped.
    pub failed: Vec<String>,
    /// Whether this host uses TLS.
    pub secure: bool,
    /// Whether the web console was set up, so that its first user may need a sign-in link.
    pub console: bool,
    /// After a host's first run: a token with which one more storage host can join.
    pub token: Option<String>,
    /// The units that read their new settings only at a restart.
    pub restarts: Vec<String>,
    /// What the user should know about the disks that were named.
    pub warnings: Vec<String>,
}

/// The block device whose file system is mounted at `at`, below the system's `root` folder.
pub fn device_mounted_at(root: &Path, at: &Path) -> Option<PathBuf> {
    device::BlockDevice::mounted_at(&within(root, at)).map(|device| device.path)
}

/// The command line that starts these units, now and at each boot.
pub fn start_command(units: &str) -> String {
    format!("systemctl enable --now {units}")
}

/// Writes the configuration of this host, and starts its units if asked to.
pub async fn set_up(args: HostOptions<'_>) -> Result<SetupReport> {
    let _lock = (!args.disks.is_empty()).then(|| new_disk::lock_host(args.root)).transpose()?;
    let joins = args.invitation.is_some() || !args.join.is_empty() || args.new_mds;
    let check = DiskCheck {
        root: args.root,
        host: &args.host,
        wipe: args.wipe,
        has_cluster: joins
            || read_client_file(args.root)?
                .is_some_and(|text| !plan::client_nodes(&text).is_empty()),
        replaced: &[],
        chunkservers: if args.one_host { Some(1) } else { args.chunkservers },
    };
    let mut disks = vec![];
    for path in args.disks {
        disks.extend(NewDisk::check(path, check).await?);
    }
    set_up_with(args, &disks, None).await
}

/// What `ogee disk` knows about the disk that it adds to a host.
struct AddedDisk<'a> {
    /// The ports of this host's chunkservers that the cluster knows.
    taken_ports: Vec<u16>,
    /// Mount points to use for the disk, if it needs any and these are free.
    preferred: &'a [PathBuf],
    /// The name of its drive for each chunkserver, chosen while a replaced drive was still mounted.
    drive_names: &'a [Option<String>],
}

/// [`set_up`] with `disks` in place of `args.disks`. The caller holds the host's lock.
async fn set_up_with(
    args: HostOptions<'_>,
    disks: &[NewDisk],
    added: Option<AddedDisk<'_>>,
) -> Result<SetupReport> {
    let config_dir = args.root.join(CONFIG_DIR);
    let files = HostFiles::read(&config_dir)?;
    let preferred = added.as_ref().map_or(&[][..], |added| added.preferred);
    let mount_points = new_disk::mount_points(args.root, disks, &files, preferred)?;
    let args = HostOptions { disks: &mount_points, ..args };
    let nodes_file = within(args.root, Path::new(NODES_FILE));
    let published = read_if_exists(&nodes_file)?.unwrap_or_default();
    let published: Vec<Address> = published.lines().skip(1).flat_map(str::parse).collect();
    let mut request = request_of(&args, &files, &published)?;
    // Record which chunkservers share a drive, except for a trial on one host, which may keep all
    // its replicas on the partitions of one drive.
    if !args.one_host {
        let names = match &added {
            Some(added) => added.drive_names.to_vec(),
            None => new_disk::drive_names(args.root, disks, &files)?,
        };
        for (planned, name) in request.disks.iter_mut().zip(names) {
            planned.drive = name;
        }
    }
    let is_running =
        files.mds_config()?.and_then(|mds| cluster::listener_at(&mds.listen)).is_some();
    if let Some(added) = &added {
        request.registered_ports.clone_from(&added.taken_ports);
        request.keeps_other_zones = true;
    } else if is_running && request.disks.iter().any(|disk| disk.former.is_none()) {
        request.registered_ports = cluster::registered_ports(args.root, &request.address).await;
    }
    let mut plan =
        plan::plan(&request, &files).context(format!("set up {}", config_dir.display()))?;
    plan.former_nodes.extend(published);
    let owner = user_ids(args.root, USER)?;
    let is_used = |disk: &Disk| UsedDisk::peek(&within(args.root, &disk.data_dir)).is_some();
    // Skip this check when an empty disk is added. It reads all disks of the host, and the new disk
    // may be replacing one that hangs.
    if added.is_none() || request.disks.iter().any(is_used) {
        reuse::check(args.root, &request, &plan, owner.0).await?;
    }
    cluster::check_pool(args.root, &request).await?;
    cluster::check_zones(args.root, &plan.new_zones).await?;
    let outdated = units::outdated(args.root, &plan.units)?;
    plan.restarts.retain(|(unit, _)| outdated.iter().all(|(other, _)| other != unit));
    plan.restarts.extend(outdated);
    if args.start {
        let daemons: Vec<_> = plan.restarts.iter().map(|(_, addr)| addr).collect();
        cluster::wait_until_spare(args.root, &daemons, "omit --start and restart them yourself")
            .await?;
    }
    units::note_outdated(args.root, &plan.restarts)?;
    let mut restarts: Vec<String> = plan.restarts.iter().map(|(unit, _)| unit.clone()).collect();
    let SetupPlan {
        mut write, folders, mut units, bystanders, new_units, nodes, is_new_host, ..
    } = plan;
    let has_disks = units.iter().any(|unit| unit.starts_with(&plan::chunkserver_unit("")));
    if has_disks && !units::is_masked(args.root, WORKER_UNIT) {
        units.push(WORKER_UNIT.to_owned());
        // The package installs this file, but `make install-units` does not.
        if !config_dir.join(WORKER_FILE).exists() {
            let text = include_str!("../../../packaging/etc/snapclone.toml");
            write.push((WORKER_FILE.into(), text.to_owned()));
        }
    }
    let mut written = vec![];
    let mut token = None;
    if request.tls == Some(tls::folder_of(Role::Storage)) {
        let (authority, made) = tls::equip(args.root, &request.host, args.invitation).await?;
        if !made.is_empty() {
            let nodes = nodes.iter().map(ToString::to_string).collect();
            let next = Invitation::new(&authority, Invitation::of_setup(), nodes);
            token = Some(next.or_failure("invite the next host")?.to_token());
        }
        written.extend(made.iter().map(|dir| dir.display().to_string()));
        units.push(RENEWAL_TIMER.to_owned());
    }
    for (disk, at) in disks.iter().zip(&mount_points) {
        disk.mount(args.root, at)?;
    }
    for folder in folders {
        make_folder(args.root, &folder, 0o700, owner)?;
    }
    if (is_new_host || args.new_mds) && nodes_file.exists() {
        // Remove the list of the old MDS's nodes, or the new node would wait for them.
        std::fs::remove_file(&nodes_file).on_file("remove", &nodes_file)?;
    }
    let had_console = console::is_set_up(args.root);
    let is_first_host = is_new_host && request.join.is_empty() && !args.arbiter;
    let moves_console = had_console && args.changes_address;
    let sets_console_up = args.console || moves_console || is_first_host;
    let has_console =
        (had_console || sets_console_up) && !units::is_masked(args.root, console::UNIT);
    if has_console && sets_console_up {
        let former = files.mds_config()?.map(|mds| mds.listen).filter(|_| moves_console);
        written.extend(console::set_up(
            args.root,
            &request.address,
            former.as_ref(),
            &request.host,
        )?);
        restarts.extend(had_console.then(|| console::UNIT.to_owned()));
    }
    if has_console {
        units.push(console::UNIT.to_owned());
    }
    // Write the MDS's file last, so that an interrupted first setup is still treated as a first
    // setup when it is repeated.
    write.iter().rev().try_for_each(|(name, text)| replace(&config_dir.join(name), text))?;
    written.extend(write.iter().map(|(name, _)| config_dir.join(name).display().to_string()));
    let mut failed = vec![];
    if args.start {
        failed = units::start(&units, &restarts, &bystanders, systemctl)?;
    }
    let warnings =
        mount_points.iter().filter_map(|at| new_disk::system_drive_warning(args.root, at));
    Ok(SetupReport {
        warnings: warnings.collect(),
        restarts,
        written,
        disks: mount_points.clone(),
        units,
        new_units: new_units || (has_console && !had_console),
        console: has_console && sets_console_up,
        new_mds: args.new_mds,
        started: args.start,
        failed,
        secure: request.tls.is_some(),
        token,
    })
}

/// Completes the user's options from the host's existing configuration and disks. `published` lists
/// the other MDS nodes that this host's node last knew.
fn request_of(
    args: &HostOptions<'_>,
    files: &HostFiles,
    published: &[Address],
) -> Result<SetupRequest> {
    let present = files.mds_config()?.map(|mds| mds.listen);
    if args.changes_address && present.is_none() {
        return Err(fail::usage("this host has no storage daemons yet; omit --change-address"));
    }
    let mut join = args.join.to_vec();
    join.extend(args.invitation.into_iter().flat_map(nodes_of));
    // A new chunkserver, or an MDS node at a new address, can find the other nodes only through its
    // configuration file, so that must list them all.
    let needs_all = args.changes_address || !args.disks.is_empty();
    let has_ips = present.as_ref().is_some_and(|own| !own.is_name());
    if needs_all && has_ips && !args.new_mds && join.is_empty() {
        join.extend_from_slice(published);
    }
    let missing = "give the address at which other hosts reach this one: ogee setup ADDRESS";
    let address = args.address.clone().or(present.filter(Address::is_specific));
    let address = address.ok_or_else(|| fail::usage(missing))?;
    if args.root == Path::new("/") {
        join = check_addresses(&address, &join)?;
    }
    let mut disks = args.disks.iter().map(|dir| disk(dir)).collect::<Result<Vec<_>, _>>()?;
    for disk in &mut disks {
        disk.former =
            UsedDisk::peek(&within(args.root, &disk.data_dir)).and_then(|used| used.placement);
    }
    Ok(SetupRequest {
        tls: tls_folder(args, files, &join)?,
        address,
        changes_address: args.changes_address,
        host: args.host.clone(),
        zone: args.zone.clone(),
        keeps_other_zones: false,
        pool: args.pool.clone(),
        one_host: args.one_host,
        arbiter: args.arbiter,
        new_mds: args.new_mds,
        join,
        disks,
        registered_ports: vec![],
    })
}

/// Stops the chunkserver of a disk permanently, and removes its file. Returns the path of that
/// file. `dir` is the mount point or the data folder. It is not touched, so the disk may be dead or
/// gone. Fails with `NotFound`, or with `Conflict` while guests need the chunkserver.
pub async fn remove_disk(root: &Path, dir: &Path) -> Result<PathBuf> {
    let config_dir = root.join(CONFIG_DIR);
    let files = HostFiles::read(&config_dir)?;
    let Some((name, config)) = files.disk_at(dir)? else {
        return Err(fail::not_found(format!(
            "no chunkserver of this host uses {}; see: ogee disk ls --drives",
            dir.display()
        )));
    };
    let unit = plan::chunkserver_unit(name);
    if units::has_systemd(root) {
        cluster::wait_until_spare(
            root,
            &[&config.listen],
            &format!("first run: systemctl stop {unit}"),
        )
        .await?;
        systemctl("disable --now", &unit)?;
    } else if cluster::listener_at(&config.listen).is_some() {
        return Err(fail::conflict(
            "its chunkserver runs without systemd; first stop it, if `ogee cluster ok-to-stop ID` \
             agrees",
        ));
    }
    let file = config_dir.join(plan::chunkserver_path(name));
    std::fs::remove_file(&file).on_file("remove", &file)?;
    Ok(file)
}

fn nodes_of(invitation: &Invitation) -> impl Iterator<Item = Address> {
    invitation.mds.iter().filter_map(|addr| addr.parse().ok())
}

/// The TLS folder for new daemons. It is that of the host's MDS node, if there is one already.
fn tls_folder(
    args: &HostOptions<'_>,
    files: &HostFiles,
    join: &[Address],
) -> Result<Option<PathBuf>> {
    let standard = tls::folder_of(Role::Storage);
    let present = files.mds_config()?;
    let has_peers = !join.is_empty() || present.as_ref().is_some_and(|mds| !mds.peers.is_empty());
    let folder = match present {
        Some(mds) => mds.tls.map(|tls| tls.dir),
        None => (!args.insecure).then(|| standard.clone()),
    };
    let refusal = match (&folder, args.invitation) {
        (_, Some(token)) if token.principal.role != Role::Storage => {
            "this token is not for a storage host; use it with: ogee access join TOKEN"
        }
        (None, Some(_)) => "mds.toml has no tls.dir, so this host takes no token; omit --token",
        (Some(_), _) if args.insecure => "this host uses TLS; omit --insecure",
        (Some(folder), None)
            if *folder == standard
                && has_peers
                && !args.new_mds
                && !tls::has_authority(args.root) =>
        {
            "joining needs --token TOKEN; get one on a host of the cluster: ogee access invite \
             storage"
        }
        _ => return Ok(folder),
    };
    Err(fail::usage(refusal))
}

/// Lets a host without disks join: gets its certificate, and names the cluster in `client.conf`.
/// Returns the certificate's folder.
pub async fn set_up_client(root: &Path, invitation: &Invitation) -> Result<PathBuf> {
    let present = read_client_file(root)?;
    let text =
        plan::client_file(&nodes_of(invitation).collect::<Vec<_>>(), present.as_deref(), false)?;
    let dir = tls::make_folder_of(root, invitation.principal.role)?;
    tls::join_into(&dir, invitation).await?;
    write_client_file(root, &text)?;
    Ok(dir)
}

/// Changes `client.conf` and returns its path. Unless `nodes` is empty, it replaces the MDS
/// nodes. `metrics` needs the host's own `address`.
pub fn change_client(
    root: &Path,
    nodes: &[Address],
    address: Option<&Address>,
    metrics: Option<bool>,
) -> Result<PathBuf> {
    let present = read_client_file(root)?;
    let mut text = match nodes {
        [] => present.ok_or_else(|| {
            fail::usage("this host is in no cluster yet; see: ogee access join --help")
        })?,
        _ => plan::client_file(nodes, present.as_deref(), true)?,
    };
    if let Some(address) = address {
        check_addresses(address, &[])?;
        text = plan::with_metrics(&text, metrics, address);
    } else if let Some(is_on) = metrics {
        let flag = if is_on { "--metrics" } else { "--no-metrics" };
        let advice = format!("give this host's address too: ogee setup ADDRESS --client {flag}");
        return Err(fail::usage(advice));
    }
    write_client_file(root, &text)
}

/// Updates the list of MDS nodes in this host's `client.conf`. It leaves the list unchanged if it
/// has host names, or only the address of a proxy.
pub async fn refresh_client() -> Result<()> {
    let root = Path::new("/");
    let Some(present) = read_client_file(root)? else { return Ok(()) };
    let named = plan::client_nodes(&present);
    if named.is_empty() || named.iter().any(Address::is_name) {
        return Ok(());
    }
    let current = cluster::mds_nodes(root).await?;
    let mut nodes: Vec<Address> = named.into_iter().filter(|addr| current.contains(addr)).collect();
    // Somebody may have changed the file while the MDS was asked.
    if !nodes.is_empty() && read_client_file(root)?.as_ref() == Some(&present) {
        nodes.extend(current);
        write_client_file(root, &plan::client_file(&nodes, Some(&present), true)?)?;
    }
    Ok(())
}

fn read_client_file(root: &Path) -> Result<Option<String>> {
    read_if_exists(&root.join(CONFIG_DIR).join(plan::CLIENT_FILE))
}

/// Writes `client.conf` if it differs. Returns its path.
fn write_client_file(root: &Path, text: &str) -> Result<PathBuf> {
    let file = root.join(CONFIG_DIR).join(plan::CLIENT_FILE);
    if read_if_exists(&file)?.as_deref() != Some(text) {
        replace(&file, text)?;
    }
    Ok(file)
}

/// The address of the MDS node on `host`, which is a name or an IP address.
pub fn mds_on(host: &str) -> Result<Address, AddressError> {
    Address::of_host(host, plan::MDS_PORT)
}

/// Checks that the daemons can listen on `own`, and that all names resolve. Returns `join` without
/// this host.
fn check_addresses(own: &Address, join: &[Address]) -> Result<Vec<Address>> {
    let refused = |why: AddressError| fail::usage(why.to_string());
    let own = own.local().map_err(refused)?;
    let ip = own.ip();
    if ip.is_unspecified() || TcpListener::bind((ip, 0)).is_err() {
        return Err(fail::usage(format!("{ip} is not an address of this host; see: ip address")));
    }
    let mut others = vec![];
    for host in join {
        if !host.resolve().map_err(refused)?.contains(&own) {
            others.push(host.clone());
        }
    }
    Ok(others)
}

/// Describes the chunkserver for a mount point. It is named after the mount point's folder.
fn disk(dir: &Path) -> Result<Disk> {
    Disk::mounted(dir).ok_or_else(|| {
        let why = "the folder's name may contain only letters, digits, '.', '_' and '-'";
        fail::usage(format!("{}: {why}", dir.display()))
    })
}

/// Validates a folder that was named as a disk.
fn require_mounted(root: &Path, dir: &Path) -> Result<()> {
    let mount_point = within(root, dir);
    if is_mount_point(&mount_point).on_file("open", &mount_point)? {
        return disk(dir).map(drop);
    }
    Err(fail::usage(format!(
        "{}: no disk is mounted there; name an empty block device, or mount a disk first and add it \
         to /etc/fstab",
        dir.display()
    )))
}

fn is_mount_point(dir: &Path) -> io::Result<bool> {
    let found = statx(CWD, dir, AtFlags::empty(), StatxFlags::TYPE)?;
    Ok(found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

/// Resolves an absolute path under `root`.
fn within(root: &Path, path: &Path) -> PathBuf {
    root.join(path.strip_prefix("/").unwrap_or(path))
}

/// The user id and group id of one of the package's users.
fn user_ids(root: &Path, user: &str) -> Result<(u32, u32)> {
    let path = root.join("etc/passwd");
    let users = std::fs::read_to_string(&path).on_file("read", &path)?;
    plan::ids_of(&users, user).ok_or_else(|| {
        fail::not_found(format!("user {user} not found; install Ogee's package, which creates it"))
    })
}

/// Refuses to run a daemon or a repair as root on another user's data, because that user could not
/// open the files that it would leave. `command` is the command line to repeat as that user.
pub fn refuse_root_on(data_dir: &Path, command: &str) -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let users = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
    let owner_of = |path: &Path| path.metadata().ok().map(|found| (found.uid(), found.gid()));
    match switch_to_owner(&users, owner_of(data_dir), owner_of(&data_dir.join("meta"))) {
        None => Ok(()),
        Some((owner, switch)) => Err(fail::usage(format!(
            "{} belongs to {owner}, not to root; run: {switch} -- {command}",
            data_dir.display()
        ))),
    }
}

/// Returns the owner of a data folder and the command that switches to that user, unless root may
/// use the folder. The arguments are the text of `/etc/passwd`, and the user and group ids of the
/// folder and of the metadata store in it.
///
/// The store shows who has run the daemon, which may be root in a folder that somebody else has
/// created. The package's folders are never root's, even while they are empty.
fn switch_to_owner(
    users: &str,
    folder: Option<(u32, u32)>,
    store: Option<(u32, u32)>,
) -> Option<(String, String)> {
    let uid_of = |name: &str| plan::ids_of(users, name).map(|(uid, _)| uid);
    let of_package = folder.filter(|(uid, _)| Some(*uid) == uid_of(USER));
    let (uid, gid) = of_package.or(store).filter(|(uid, _)| *uid != 0)?;
    let mut names = users.lines().filter_map(|line| line.split(':').next());
    Some(match names.find(|name| uid_of(name) == Some(uid)) {
        Some(name) => (name.to_owned(), format!("runuser -u {name}")),
        None => {
            (format!("user {uid}"), format!("setpriv --reuid {uid} --regid {gid} --clear-groups"))
        }
    })
}

/// Creates a daemon's folder and any missing parents. Leaves existing folders unchanged.
fn make_folder(root: &Path, folder: &Path, mode: u32, (user, group): (u32, u32)) -> Result<()> {
    let path = within(root, folder);
    if path.is_dir() {
        return Ok(());
    }
    if let Some(parent) = folder.parent() {
        make_folder(root, parent, 0o755, (user, group))?;
    }
    let made = std::fs::DirBuilder::new().mode(mode).create(&path);
    // Set the mode explicitly, whatever the umask, because other users must be able to traverse a
    // parent to reach their own folders.
    let made = made.and_then(|()| std::fs::set_permissions(&path, PermissionsExt::from_mode(mode)));
    made.and_then(|()| chown(&path, Some(user), Some(group))).on_file("create", &path)
}

/// Replaces a file atomically. An existing file keeps its mode and owner, because the user may have
/// put a secret there. A new file is readable by the daemons' user regardless of the umask.
fn replace(path: &Path, text: &str) -> Result<()> {
    if let Some(dir) = path.parent() {
        std::fs::create_dir_all(dir).on_file("create", dir)?;
    }
    let old = path.metadata().ok();
    let mode = old.as_ref().map_or(0o644, |old| old.mode() & 0o777);
    ogee_os::files::replace_file(path, text, Some(mode))?;
    let Some(old) = old else { return Ok(()) };
    chown(path, Some(old.uid()), Some(old.gid())).on_file("keep the owner of", path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_private_file_stays_private() {
        let root = tempfile::tempdir().expect("a folder");
        let file = write_client_file(root.path(), "old").expect("written");
        std::fs::set_permissions(&file, PermissionsExt::from_mode(0o640)).expect("set");
        write_client_file(root.path(), "new").expect("written");
        assert_eq!(file.metadata().expect("a file").mode() & 0o777, 0o640);
    }

    #[test]
    fn root_is_sent_to_whoever_owns_the_data() {
        let users =
            "root:x:0:0::/:/bin/sh\nogee:x:900:900::/:/bin/false\nann:x:1000:100::/:/bin/sh\n";
        for (folder, store, expected) in [
            (900, None, Some("runuser -u ogee")),
            (1000, Some(1000), Some("runuser -u ann")),
            (0, Some(1000), Some("runuser -u ann")),
            (77, Some(77), Some("setpriv --reuid 77 --regid 100 --clear-groups")),
            (1000, Some(0), None),
            (1000, None, None),
        ] {
            let found = switch_to_owner(users, Some((folder, 100)), store.map(|uid| (uid, 100)));
            assert_eq!(found.map(|(_, switch)| switch).as_deref(), expected, "{folder} {store:?}");
        }
    }
}
