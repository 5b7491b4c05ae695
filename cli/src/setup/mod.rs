//! `ogee setup`: writes a cluster host's configuration to `/etc/ogee`.
//!
//! [`plan`] computes the files; this module inspects the host, writes them and starts the units.
//! Invariants: all checks precede the first write; user edits are preserved, and only the lists of
//! MDS nodes grow; the command is idempotent. A chunkserver's data folder is below its disk's mount
//! point and only this command creates it, so the daemon cannot start without its disk.

mod plan;

use self::plan::{Disk, HostFiles, SetupPlan, SetupRequest};
use crate::connect::{Context, host_name};
use crate::error::{CliError, ErrorKind};
use clap::Args;
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
use serde::Serialize;
use std::io::{self, Write};
use std::net::{IpAddr, TcpListener};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::Command;

pub(crate) const EXAMPLES: &str = "\
Examples:
  ogee setup 10.0.0.1 --one-host --start             # a cluster on one host, in three folders
  ogee setup 10.0.0.1 --disk /srv/disk1 --start      # the first of several hosts
  ogee setup 10.0.0.2 --disk /srv/disk1 --join 10.0.0.1 --start
  ogee setup 10.0.0.2 --disk /srv/disk2 --start      # one more disk in a host

It writes mds.toml, client.conf and a file for each disk in /etc/ogee. They are yours to edit; a
second run keeps them.
Then make the pool, once: ogee pool create default";

const CONFIG_DIR: &str = "etc/ogee";
/// The user that the units run as.
const USER: &str = "ogee";

/// Arguments of `setup`.
#[derive(Debug, Clone, Args)]
pub(crate) struct SetupArgs {
    /// The address at which other hosts reach this one
    #[arg(value_name = "ADDRESS")]
    address: IpAddr,
    /// Mount point of a disk for Ogee, which gets its own chunkserver; may be repeated. If no disk
    /// is ever given, data is stored in folders under /var/lib/ogee
    #[arg(long = "disk", value_name = "DIR")]
    disks: Vec<PathBuf>,
    /// Join the cluster of these hosts; by default a new cluster is created
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',')]
    join: Vec<IpAddr>,
    /// Keep all three replicas on this host: each disk is a separate zone
    #[arg(long, conflicts_with_all = ["join", "zone"])]
    one_host: bool,
    /// This host's fault domain, for example its rack; by default the host name
    #[arg(long, value_name = "NAME", value_parser = crate::names::plain)]
    zone: Option<String>,
    /// Start the daemons now and at each boot
    #[arg(long)]
    start: bool,
    /// Use this folder as the system root
    #[arg(long, value_name = "DIR", default_value = "/", hide = true, conflicts_with = "start")]
    root: PathBuf,
}

#[derive(Debug, Serialize)]
struct SetupView {
    /// Files that were written or changed.
    written: Vec<String>,
    /// The units of this host.
    units: Vec<String>,
    /// Whether one of them is new.
    new_units: bool,
    /// Whether they were started.
    started: bool,
}

impl SetupView {
    fn text(&self) -> String {
        let mut lines: Vec<String> =
            self.written.iter().map(|path| format!("wrote {path}")).collect();
        if lines.is_empty() {
            lines.push("the configuration is complete".to_owned());
        }
        let units = self.units.join(" ");
        lines.push(match (self.started, self.new_units) {
            (true, _) => format!("running: {units}"),
            (false, true) => format!("next: {}", start_command(&units)),
            (false, false) => format!("the units stay as they are: {units}"),
        });
        lines.join("\n")
    }
}

fn start_command(units: &str) -> String {
    format!("systemctl enable --now {units}")
}

pub(crate) fn run(context: &Context, args: &SetupArgs) -> Result<(), CliError> {
    let config_dir = args.root.join(CONFIG_DIR);
    if args.root == Path::new("/") {
        check_address(args.address)?;
    }
    let disks =
        args.disks.iter().map(|dir| disk(&args.root, dir)).collect::<Result<Vec<_>, _>>()?;
    let files = HostFiles::read(&config_dir)?;
    let request = SetupRequest {
        address: args.address,
        host: host_name(),
        zone: args.zone.clone(),
        one_host: args.one_host,
        join: args.join.clone(),
        disks,
    };
    let SetupPlan { write, folders, units, new_units } = plan::plan(&request, &files)
        .map_err(|e| e.within(format!("set up {}", config_dir.display())))?;
    let owner = owner(&args.root)?;
    for folder in folders {
        make_folder(&args.root, &folder, 0o700, owner)?;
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
    context
        .out
        .result(&SetupView { written, units, new_units, started: args.start }, SetupView::text)
}

/// Checks that the address is local, so that the daemons can listen on it.
fn check_address(address: IpAddr) -> Result<(), CliError> {
    let text = format!("{address} is no address of this host; see: ip address");
    let refused = || CliError::new(ErrorKind::Usage, text.clone());
    if address.is_unspecified() {
        return Err(refused());
    }
    TcpListener::bind((address, 0)).map(|_| ()).map_err(|_| refused())
}

/// Validates a `--disk` argument, which must be a mount point.
fn disk(root: &Path, dir: &Path) -> Result<Disk, CliError> {
    let refused =
        |why: &str| CliError::new(ErrorKind::Usage, format!("--disk {}: {why}", dir.display()));
    if !dir.is_absolute() {
        return Err(refused("give an absolute path"));
    }
    let place = within(root, dir);
    match is_mount_point(&place) {
        Ok(true) => Disk::mounted(dir).ok_or_else(|| {
            refused("give a folder whose name has only letters, digits, '.', '_' and '-'")
        }),
        Ok(false) => {
            Err(refused("no disk is mounted there; mount one first, and name it in /etc/fstab"))
        }
        Err(e) => Err(CliError::file("open", &place, e)),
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
fn owner(root: &Path) -> Result<(u32, u32), CliError> {
    let path = root.join("etc/passwd");
    let users = std::fs::read_to_string(&path).map_err(|e| CliError::file("read", &path, e))?;
    plan::ids_of(&users, USER).ok_or_else(|| {
        let text = format!("there is no user {USER}: install Ogee's package, which makes it");
        CliError::new(ErrorKind::NotFound, text)
    })
}

/// Refuses to run a daemon as root on a folder of the package's user. The unit could not open the
/// files that it would leave. `command` starts the daemon.
pub(crate) fn refuse_root_on(data_dir: &Path, command: &str) -> Result<(), CliError> {
    let Ok((user, _)) = owner(Path::new("/")) else { return Ok(()) };
    let is_theirs = data_dir.metadata().is_ok_and(|found| found.uid() == user);
    if user == 0 || !is_theirs || !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let folder = data_dir.display();
    let text =
        format!("{folder} belongs to {USER}, not to root; type: runuser -u {USER} -- {command}");
    Err(CliError::new(ErrorKind::Usage, text))
}

/// Creates a daemon's folder and any missing parents. Leaves existing folders unchanged.
fn make_folder(
    root: &Path,
    folder: &Path,
    mode: u32,
    (user, group): (u32, u32),
) -> Result<(), CliError> {
    let path = within(root, folder);
    if path.is_dir() {
        return Ok(());
    }
    if let Some(parent) = folder.parent() {
        make_folder(root, parent, 0o755, (user, group))?;
    }
    let made = std::fs::DirBuilder::new().mode(mode).create(&path);
    made.and_then(|()| chown(&path, Some(user), Some(group)))
        .map_err(|e| CliError::file("create", &path, e))
}

/// Replaces a file atomically. The daemons' user can read it regardless of the umask.
fn replace(path: &Path, text: &str) -> Result<(), CliError> {
    if let Some(dir) = path.parent() {
        std::fs::create_dir_all(dir).map_err(|e| CliError::file("create", dir, e))?;
    }
    let temporary = path.with_extension("new");
    let opened = std::fs::OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o644)
        .open(&temporary);
    let written = opened.and_then(|mut file| {
        file.write_all(text.as_bytes())?;
        file.set_permissions(std::os::unix::fs::PermissionsExt::from_mode(0o644))?;
        file.sync_all()
    });
    written
        .and_then(|()| std::fs::rename(&temporary, path))
        .map_err(|e| CliError::file("write", path, e))
}

/// Enables and starts a systemd unit. Returns once the daemon is ready.
fn start(unit: &str) -> Result<(), CliError> {
    let done = Command::new("systemctl").args(["enable", "--now", unit]).output();
    let done = done.map_err(|e| CliError::caused(ErrorKind::Failure, start_command(unit), e))?;
    if done.status.success() {
        return Ok(());
    }
    let text = format!("{unit} does not start; its last lines say why: journalctl -n 5 -u {unit}");
    Err(CliError::new(ErrorKind::Failure, text))
}
