//! The top-level command line. Each command group defines its arguments in its own file.

mod guesses;
mod help;

use crate::connect::{GlobalArgs, cluster_arguments};
use crate::daemon::DaemonCommand;
use crate::{
    Result, access, admin, backup, cluster, daemon, dev, domain, image, policy, setup, snapshot,
    task, tenant, trash, volume,
};
use clap::error::{ContextKind, ErrorKind as ClapKind};
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use ogee_cli_support::fail;
use std::ffi::OsString;

pub(crate) const VERSION: &str = if ogee_common::TEST_HOOKS {
    concat!(env!("CARGO_PKG_VERSION"), " (", env!("BUILD_COMMIT"), ", test-hooks)")
} else {
    concat!(env!("CARGO_PKG_VERSION"), " (", env!("BUILD_COMMIT"), ")")
};

const AFTER_HELP: &str = "\
Commands are NOUN VERB. The usual verbs are create, ls, show, set and rm.
Names: a volume is name or folder/name; a snapshot is volume@snapshot.
Ids work in place of names: id:12, id:12@id:7.
Sizes are powers of two: 10G, 10Gi, 10GiB and 10GB are the same. Rates are bytes per second: 50M.
Durations: 90s, 1h30m, 1w; a timeout without a unit is in seconds.

Exit codes:
  0  done
  1  failed: a file cannot be read, data is damaged, anything without a code of its own
  2  wrong usage: arguments, names, sizes, image formats
  3  not found: a volume, snapshot, folder, pool or file
  4  conflict: it exists, is attached, or is in use
  5  unavailable: the cluster does not answer or has no leader
  6  no space, or a limit is reached
  7  --upgrade was refused: the running daemon keeps serving
  8  status --exit-code: no guest is known to wait, but some are at risk
  9  status --exit-code: IO of some guests is stalled
  10  denied: by the certificate, its role or its tenant; or a volume's key is missing

Errors are one line on standard error: `ogee: what: why`; with --json one object
{\"error\":{\"kind\":..,\"exit_code\":..,\"message\":..}}. OGEE_LOG=debug enables debug logging.

Try it:
  ogee dev up
  ogee image import debian-12.qcow2 golden
  ogee snapshot create golden@v1
  ogee volume clone golden@v1 vm1
  ogee volume ls";

/// Replicated block storage for virtual machines.
#[derive(Debug, Parser)]
#[command(name = "ogee", version = VERSION, propagate_version = true, after_help = AFTER_HELP, arg_required_else_help = true)]
pub(crate) struct Cli {
    /// Options of every command.
    #[command(flatten)]
    pub global: GlobalArgs,
    /// The command to run.
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a development cluster on this machine
    #[command(subcommand)]
    Dev(dev::DevCommand),
    /// Configure this host for a cluster and start its daemons
    #[command(after_help = setup::EXAMPLES)]
    Setup(setup::SetupArgs),
    /// Show the cluster's health, capacity and problems
    #[command(
        after_help = "Examples:\n  ogee status --mds 10.0.0.1:7000,10.0.0.2:7000\n  ogee status --exit-code || mail -s ogee admin@example.org"
    )]
    Status(cluster::StatusArgs),
    /// Show the history of problems and automatic deletions
    #[command(after_help = "Examples:\n  ogee events\n  ogee events --after 120 --json")]
    Events(crate::events::EventsArgs),
    /// Monitor the load and space usage of volumes, tenants, hosts and disks
    #[command(after_help = crate::top::HELP)]
    Top(crate::top::TopArgs),
    /// Rebalancing, upgrades, notifications and support bundles
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// The disks of storage hosts: list, add, drain, replace and scrub them
    #[command(subcommand, after_help = crate::disk::EXAMPLES)]
    Disk(crate::disk::DiskCommand),
    /// Create, list, change and remove pools of chunkservers
    #[command(subcommand)]
    Pool(crate::pool::PoolCommand),
    /// Import, export and list disk images
    #[command(subcommand)]
    Image(image::ImageCommand),
    /// Virtual disks: create, clone, attach, resize, move and remove them
    #[command(subcommand)]
    Volume(Box<volume::VolumeCommand>),
    /// Take, list and remove snapshots, and roll volumes back
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotCommand),
    /// Bring back what was deleted or rolled back, or delete it permanently
    #[command(subcommand, after_help = trash::EXAMPLES)]
    Trash(trash::TrashCommand),
    /// Add, list, change and remove the folders and buckets that hold backups
    #[command(subcommand)]
    Repo(Box<crate::repo::RepoCommand>),
    /// Back volumes up to a folder or to S3, and restore them
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Take snapshots, make backups and mirror volumes automatically
    #[command(subcommand)]
    Policy(policy::PolicyCommand),
    /// Backups, restores and moves that run in the background
    #[command(subcommand)]
    Task(task::TaskCommand),
    /// Mirror volumes to a second cluster; fail over and back
    #[command(subcommand, after_help = crate::mirror::EXAMPLES)]
    Mirror(Box<crate::mirror::MirrorCommand>),
    /// Create, clone, snapshot, roll back, remove and list libvirt's virtual machines
    #[command(subcommand, after_help = domain::HELP)]
    Vm(domain::VmCommand),
    /// Export volumes over NVMe/TCP, to Linux hosts without Ogee's software
    #[command(subcommand, after_help = crate::nvme::EXAMPLES)]
    Nvme(crate::nvme::NvmeCommand),
    /// Grant, list and revoke the access of hosts and users
    #[command(subcommand, after_help = access::EXAMPLES)]
    Access(access::AccessCommand),
    /// Tenants and their quotas
    #[command(subcommand)]
    Tenant(tenant::TenantCommand),
    /// Keys for encrypted volumes
    #[command(subcommand, after_help = crate::key::EXAMPLES)]
    Key(crate::key::KeyCommand),
    /// Run a daemon or a hook in the foreground; systemd and libvirt do this
    #[command(subcommand)]
    Daemon(Box<daemon::DaemonCommand>),
    /// For experts: copysets, MDS nodes, and recovery from disasters
    #[command(subcommand)]
    Admin(admin::AdminCommand),
    /// Storage hosts: list them, prepare their maintenance, drain and remove them
    #[command(subcommand)]
    Host(cluster::hosts::HostCommand),
    /// Pair with other clusters for mirroring, and manage these peers
    #[command(subcommand)]
    Peer(Box<crate::mirror::peer::PeerCommand>),
}

#[derive(Debug)]
pub(crate) enum Parsed {
    Run(Box<Cli>),
    /// The requested help or version text.
    Show(String),
}

/// Parses the arguments, starting with the program name. An error is an `ErrorKind::Usage` with
/// one sentence that names the bad argument.
pub(crate) fn parse(arguments: impl IntoIterator<Item: Into<OsString> + Clone>) -> Result<Parsed> {
    let top = help::with_groups(guesses::with_synonyms(Cli::command()));
    let mut arguments: Vec<OsString> = arguments.into_iter().map(Into::into).collect();
    while let Some(unknown) = guesses::Unknown::find(&top, &arguments) {
        arguments = unknown.expand(&arguments).ok_or_else(|| fail::usage(unknown.message(&top)))?;
    }
    let arguments = domain::create::separate_options(&top, arguments);
    let matches = top.try_get_matches_from(arguments);
    let mut error = match matches.and_then(|matches| Cli::from_arg_matches(&matches)) {
        Ok(cli) => return refuse_unused_globals(&cli).map(|()| Parsed::Run(Box::new(cli))),
        Err(error) => error,
    };
    let proposal = error.get(ContextKind::SuggestedArg).map(ToString::to_string);
    if proposal.is_some_and(|option| guesses::DANGEROUS_OPTIONS.contains(&&*option)) {
        error.remove(ContextKind::SuggestedArg);
    }
    match error.kind() {
        ClapKind::DisplayHelp | ClapKind::DisplayVersion => {
            Ok(Parsed::Show(error.render().to_string()))
        }
        ClapKind::DisplayHelpOnMissingArgumentOrSubcommand | ClapKind::MissingSubcommand => {
            Err(fail::usage("missing command; see: ogee --help"))
        }
        _ => Err(fail::usage(sentence(&error.render().to_string()))),
    }
}

/// Refuses the global options that select a cluster if the command would ignore them, because it
/// uses no cluster or finds its cluster in another way.
fn refuse_unused_globals(cli: &Cli) -> Result<()> {
    const IN_FILE: &str = "this daemon has its settings in the file of --config";
    const IN_FOLDER: &str = "--dir chooses the dev cluster";
    let (used, why): (&[&str], _) = match &cli.command {
        Command::Access(access::AccessCommand::Join { .. }) => {
            (&[], "the token names the cluster, and --out DIR the folder for the certificate")
        }
        Command::Setup(_) => {
            (&[], "setup writes to /etc/ogee, and --token or --join names the cluster")
        }
        Command::Daemon(daemon) => match **daemon {
            DaemonCommand::Mds(_) | DaemonCommand::Chunkserver(_) => (&[], IN_FILE),
            DaemonCommand::Snapclone(_) => (&["--tls-dir"], IN_FILE),
            _ => return Ok(()),
        },
        Command::Admin(admin::AdminCommand::CheckDisk(_)) => (&[], IN_FILE),
        Command::Disk(command) if command.changes_this_host() => {
            (&[], "this command changes this host, in the cluster of /etc/ogee")
        }
        Command::Dev(_) => (&["--dir"], IN_FOLDER),
        Command::Access(access::AccessCommand::Tls(_) | access::AccessCommand::Login(_))
        | Command::Admin(admin::AdminCommand::Manual(_)) => (&[], "this command uses no cluster"),
        _ => return Ok(()),
    };
    let mut given = cluster_arguments(&cli.global).into_iter().step_by(2);
    match given.find(|name| used.iter().all(|it| name != *it)) {
        Some(name) => Err(fail::usage(format!("omit {}: {why}", name.to_string_lossy()))),
        None => Ok(()),
    }
}

/// Reduces clap's message to one line, without the `error:` prefix and the usage text.
fn sentence(rendered: &str) -> String {
    let text = rendered.strip_prefix("error: ").unwrap_or(rendered);
    let text = text.split("\n\nUsage:").next().unwrap_or(text);
    let text = text.split("\n\nFor more information").next().unwrap_or(text);
    let words: Vec<&str> = text.split_whitespace().collect();
    format!("{}; see --help", words.join(" "))
}

#[cfg(test)]
mod tests;
