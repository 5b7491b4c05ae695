//! Writes a cluster host's configuration to `/etc/ogee`, and makes its certificates ([`tls`]).
//!
//! `plan.rs` computes the files; this module inspects the host, writes them and starts the units.
//! Invariants: all checks precede the first write; user edits are preserved, and only the lists of
//! MDS nodes grow; the command is idempotent. A chunkserver's data folder is below its disk's mount
//! point and only this command creates it, so the daemon cannot start without its disk.

mod plan;
pub mod tls;

use self::plan::{Disk, HostFiles, SetupPlan, SetupRequest};
use error::CliError;
use ogee_cli_support::error;
use ogee_cli_support::fail::{self, ErrorContext, OnFile, OrError};
use ogee_proto::net::{Address, AddressError};
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
use serde::Serialize;
use std::io;
use std::net::TcpListener;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, chown};
use std::path::{Path, PathBuf};
use std::process::Command;

type Result<T, E = CliError> = std::result::Result<T, E>;

const CONFIG_DIR: &str = "etc/ogee";
/// The user that the units run as.
const USER: &str = "ogee";

/// What the user says about this host.
#[derive(Debug)]
pub struct HostOptions<'a> {
    /// Where other hosts reach this one's MDS node; see [`mds_on`].
    pub address: Address,
    /// The host name.
    pub host: String,
    /// Mount points of its disks.
    pub disks: &'a [PathBuf],
    /// Other hosts that run an MDS node.
    pub join: &'a [Address],
    /// Give each new chunkserver its own zone.
    pub one_host: bool,
    /// The zone of new chunkservers, if it was named.
    pub zone: Option<String>,
    /// Start the units.
    pub start: bool,
    /// The system's root folder.
    pub root: &'a Path,
}

/// What [`set_up`] did.
#[derive(Debug, Serialize)]
pub struct SetupReport {
    /// Files that were written or changed.
    pub written: Vec<String>,
    /// The units of this host.
    pub units: Vec<String>,
    /// Whether one of them is new.
    pub new_units: bool,
    /// Whether they were started.
    pub started: bool,
}

/// The command line that starts these units, now and at each boot.
pub fn start_command(units: &str) -> String {
    format!("systemctl enable --now {units}")
}

/// Writes the configuration of this host, and starts its units if asked to.
pub fn set_up(args: HostOptions<'_>) -> Result<SetupReport> {
    let config_dir = args.root.join(CONFIG_DIR);
    let join = if args.root == Path::new("/") {
        check_addresses(&args.address, args.join)?
    } else {
        args.join.to_vec()
    };
    let disks = args.disks.iter().map(|dir| disk(args.root, dir)).collect::<Result<Vec<_>, _>>()?;
    let files = HostFiles::read(&config_dir)?;
    let request = SetupRequest {
        address: args.address,
        host: args.host,
        zone: args.zone,
        one_host: args.one_host,
        join,
        disks,
    };
    let SetupPlan { write, folders, units, new_units } =
        plan::plan(&request, &files).context(format!("set up {}", config_dir.display()))?;
    let owner = owner(args.root)?;
    for folder in folders {
        make_folder(args.root, &folder, 0o700, owner)?;
    }
    let mut written = vec![];
    for (name, text) in write {
        let path = config_dir.join(name);
        replace(&path, &text)?;
        written.push(path.display().to_string());
    }
    if args.start {
        // Start sequentially, so that chunkserver ids follow the order of the disks.
        units.iter().try_for_each(|unit| start(unit))?;
    }
    Ok(SetupReport { written, units, new_units, started: args.start })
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

/// Validates a `--disk` argument, which must be a mount point.
fn disk(root: &Path, dir: &Path) -> Result<Disk> {
    let refused = |why: &str| fail::usage(format!("--disk {}: {why}", dir.display()));
    if !dir.is_absolute() {
        return Err(refused("expected an absolute path"));
    }
    let mount_point = within(root, dir);
    match is_mount_point(&mount_point) {
        Ok(true) => Disk::mounted(dir).ok_or_else(|| {
            refused("the folder's name may contain only letters, digits, '.', '_' and '-'")
        }),
        Ok(false) => {
            Err(refused("no disk is mounted there; mount one first, and add it to /etc/fstab"))
        }
        Err(e) => Err(CliError::file("open", &mount_point, e)),
    }
}

fn is_mount_point(dir: &Path) -> io::Result<bool> {
    let found = statx(CWD, dir, AtFlags::empty(), StatxFlags::TYPE)?;
    Ok(found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

/// Resolves an absolute path under `root`.
fn within(root: &Path, path: &Path) -> PathBuf {
    root.join(path.strip_prefix("/").unwrap_or(path))
}

/// User and group of the daemons.
fn owner(root: &Path) -> Result<(u32, u32)> {
    let path = root.join("etc/passwd");
    let users = std::fs::read_to_string(&path).on_file("read", &path)?;
    plan::ids_of(&users, USER).ok_or_else(|| {
        fail::not_found(format!("user {USER} not found; install Ogee's package, which creates it"))
    })
}

/// Refuses to run a daemon as root on a folder of the package's user. The unit could not open the
/// files that it would leave. `command` starts the daemon.
pub fn refuse_root_on(data_dir: &Path, command: &str) -> Result<()> {
    let Ok((user, _)) = owner(Path::new("/")) else { return Ok(()) };
    let is_theirs = data_dir.metadata().is_ok_and(|found| found.uid() == user);
    if user == 0 || !is_theirs || !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let folder = data_dir.display();
    let text =
        format!("{folder} belongs to {USER}, not to root; run: runuser -u {USER} -- {command}");
    Err(fail::usage(text))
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
    made.and_then(|()| chown(&path, Some(user), Some(group))).on_file("create", &path)
}

/// Replaces a file atomically. The daemons' user can read it regardless of the umask.
fn replace(path: &Path, text: &str) -> Result<()> {
    if let Some(dir) = path.parent() {
        std::fs::create_dir_all(dir).on_file("create", dir)?;
    }
    ogee_cli_support::replace_file(path, text, Some(0o644))
}

/// Enables and starts a systemd unit. Returns once the daemon is ready.
fn start(unit: &str) -> Result<()> {
    let done = Command::new("systemctl").args(["enable", "--now", unit]).output();
    let done = done.or_failure(start_command(unit))?;
    if done.status.success() {
        return Ok(());
    }
    let text = format!("{unit} failed to start; see: journalctl -n 5 -u {unit}");
    Err(fail::failure(text))
}
