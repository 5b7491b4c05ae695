//! Writes a cluster host's configuration to `/etc/ogee`, and makes its certificates ([`tls`]).
//!
//! `plan.rs` computes the files; this module inspects the host, writes them and starts the units.
//! Invariants: all checks precede the first write; user edits are preserved, and only the lists of
//! MDS nodes change; the command is idempotent. A chunkserver's data folder is below its disk's mount
//! point and only this command creates it, so the daemon cannot start without its disk.

mod plan;
mod reuse;
pub mod tls;

use self::plan::{Disk, HostFiles, SetupPlan, SetupRequest};
use error::CliError;
use ogee_cli_support::error;
use ogee_cli_support::fail::{self, ErrorContext, OnFile, OrError};
use ogee_proto::access::{Invitation, Role};
use ogee_proto::net::{Address, AddressError};
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
use serde::Serialize;
use std::io;
use std::net::TcpListener;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::Command;

type Result<T, E = CliError> = std::result::Result<T, E>;

const CONFIG_DIR: &str = "etc/ogee";
/// The user that MDS nodes and chunkservers run as.
const USER: &str = "ogee";
/// Renews the certificates that no running daemon renews.
pub const RENEWAL_TIMER: &str = "ogee-renew.timer";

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
    /// Lets this host into a cluster with TLS, and names its MDS nodes.
    pub invitation: Option<&'a Invitation>,
    /// Make this host's MDS node the only one of a new MDS, to recover the metadata.
    pub new_mds: bool,
    /// Set a new host up without TLS.
    pub insecure: bool,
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
    /// Whether the MDS is empty, and needs `ogee mds recover`.
    pub new_mds: bool,
    /// Whether they were started.
    pub started: bool,
    /// Whether this host uses TLS.
    pub secure: bool,
    /// After a host's first run: a token with which one more storage host can join.
    pub token: Option<String>,
    /// After a host has joined: a command for each earlier host, which adds this one to its files.
    /// Without it, a program that starts there while the MDS nodes in them are down finds no other.
    pub for_other_hosts: Vec<String>,
}

/// The command line that starts these units, now and at each boot.
pub fn start_command(units: &str) -> String {
    format!("systemctl enable --now {units}")
}

/// Writes the configuration of this host, and starts its units if asked to.
pub async fn set_up(args: HostOptions<'_>) -> Result<SetupReport> {
    let config_dir = args.root.join(CONFIG_DIR);
    let mut join = args.join.to_vec();
    join.extend(args.invitation.into_iter().flat_map(nodes_of));
    if args.root == Path::new("/") {
        join = check_addresses(&args.address, &join)?;
    }
    let disks = args.disks.iter().map(|dir| disk(args.root, dir)).collect::<Result<Vec<_>, _>>()?;
    let files = HostFiles::read(&config_dir)?;
    let tls = tls_folder(&args, &files, &join)?;
    let request = SetupRequest {
        tls,
        address: args.address,
        host: args.host,
        zone: args.zone,
        one_host: args.one_host,
        new_mds: args.new_mds,
        join,
        disks,
    };
    let plan = plan::plan(&request, &files).context(format!("set up {}", config_dir.display()))?;
    let owner = user_ids(args.root, USER)?;
    reuse::check(args.root, &request, &plan, owner.0).await?;
    let SetupPlan { write, folders, mut units, new_units, nodes, is_new_host, .. } = plan;
    let mut written = vec![];
    let mut token = None;
    if request.tls == Some(tls::folder_of(Role::Storage)) {
        let (authority, made) = tls::equip(args.root, &request.host, args.invitation).await?;
        if !made.is_empty() {
            let nodes = nodes.iter().map(ToString::to_string).collect();
            let next = Invitation::new(&authority, tls::new_storage_host(), nodes);
            token = Some(next.or_failure("invite the next host")?.to_token());
        }
        written.extend(made.iter().map(|dir| dir.display().to_string()));
        units.push(RENEWAL_TIMER.to_owned());
    }
    for folder in folders {
        make_folder(args.root, &folder, 0o700, owner)?;
    }
    for (name, text) in write {
        let path = config_dir.join(name);
        replace(&path, &text)?;
        written.push(path.display().to_string());
    }
    if args.start {
        // Start sequentially, so that chunkserver ids follow the order of the disks.
        units.iter().try_for_each(|unit| start(unit))?;
    }
    let others = nodes.iter().filter(|node| is_new_host && **node != request.address);
    let for_other_hosts = others
        .map(|other| format!("ogee setup {} --join {}", other.host(), request.address.host()))
        .collect();
    Ok(SetupReport {
        for_other_hosts,
        written,
        units,
        new_units,
        new_mds: args.new_mds,
        started: args.start,
        secure: request.tls.is_some(),
        token,
    })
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
    let file = root.join(CONFIG_DIR).join(plan::CLIENT_FILE);
    let present = ogee_cli_support::text::read_if_exists(&file)?;
    let text =
        plan::client_file(&nodes_of(invitation).collect::<Vec<_>>(), present.as_deref(), false)?;
    let dir = tls::make_folder_of(root, invitation.principal.role)?;
    tls::join_into(&dir, invitation).await?;
    text.map_or(Ok(()), |text| replace(&file, &text))?;
    Ok(dir)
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

/// The user id and group id of one of the package's users.
fn user_ids(root: &Path, user: &str) -> Result<(u32, u32)> {
    let path = root.join("etc/passwd");
    let users = std::fs::read_to_string(&path).on_file("read", &path)?;
    plan::ids_of(&users, user).ok_or_else(|| {
        fail::not_found(format!("user {user} not found; install Ogee's package, which creates it"))
    })
}

/// Refuses to run a daemon as root on a folder of the package's user. The unit could not open the
/// files that it would leave. `command` starts the daemon.
pub fn refuse_root_on(data_dir: &Path, command: &str) -> Result<()> {
    let Ok((user, _)) = user_ids(Path::new("/"), USER) else { return Ok(()) };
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
    // Whatever the umask is, other users must get through a parent to their own folders.
    let made = made.and_then(|()| std::fs::set_permissions(&path, PermissionsExt::from_mode(mode)));
    made.and_then(|()| chown(&path, Some(user), Some(group))).on_file("create", &path)
}

/// Replaces a file atomically. The daemons' user can read it regardless of the umask.
fn replace(path: &Path, text: &str) -> Result<()> {
    if let Some(dir) = path.parent() {
        std::fs::create_dir_all(dir).on_file("create", dir)?;
    }
    Ok(ogee_os::files::replace_file(path, text, Some(0o644))?)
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
