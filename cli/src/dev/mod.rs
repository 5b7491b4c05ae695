//! `ogee dev`: runs a whole cluster on this machine with one command, for experiments and tests.
//!
//! | file | what |
//! | --- | --- |
//! | `record.rs` | `dev.toml`: the addresses, chosen once and kept |
//! | `certificates.rs` | the cluster's own certificate authority, with `--tls` |
//! | `layout.rs` | folders, configuration files, pid files and logs of the daemons |
//! | `ports.rs` | free ports outside the ephemeral range |
//! | `process.rs` | starts, finds and stops detached daemons |
//! | `ready.rs` | waits until the cluster serves |
//! | `up.rs`, `down.rs`, `status.rs` | the commands |
//!
//! Invariants: a folder belongs to one cluster, and only `destroy` touches its data. Every step can
//! be retried after a crash. A lock keeps two commands from changing one folder at once. The
//! daemons are the production ones: `ogee mds --config FILE` and `ogee chunkserver --config FILE`.

mod certificates;
mod down;
mod layout;
mod ports;
mod process;
mod ready;
mod record;
mod status;
mod up;

pub(crate) use certificates::client_tls;
pub(crate) use process::NEW_DISK_VARIABLE;
pub(crate) use record::{is_dev_dir, mds_addrs};

use crate::connect::Context;
use crate::error::CliError;
use clap::Subcommand;
use std::net::SocketAddr;
use std::path::Path;

/// The commands.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum DevCommand {
    /// Start the cluster in --dir, or its stopped daemons, and wait until it serves
    #[command(
        after_help = "Examples:\n  ogee dev up\n  ogee dev up --dir /var/tmp/try --chunkservers 5 --mds 3\n\n\
        The first run makes the folder and chooses ports; later runs keep data and ports and start only what is dead.\n\
        More chunkservers than before are added; fewer, or another number of MDS, is refused."
    )]
    Up(up::UpArgs),
    /// Show the daemons and whether the cluster serves
    #[command(after_help = "Example:\n  ogee dev status --dir /var/tmp/try --json")]
    Status,
    /// Stop the cluster and keep its data
    #[command(after_help = "Example:\n  ogee dev down --dir /var/tmp/try")]
    Down,
    /// Stop the cluster and delete its data
    #[command(after_help = "Example:\n  ogee dev destroy --dir /var/tmp/try --yes")]
    Destroy(down::DestroyArgs),
}

/// A daemon that is running.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DaemonProcess {
    /// `mds-1`, `cs-2`.
    pub name: String,
    /// Its process id.
    pub pid: u32,
    /// Address of its metrics endpoint.
    pub metrics: Option<SocketAddr>,
}

/// Lists the running daemons of the dev cluster in `dir`.
pub(crate) fn processes(dir: &Path) -> Result<Vec<DaemonProcess>, CliError> {
    let (root, record) = layout::existing_root(dir)?;
    let running = |place: layout::DaemonPlace| {
        process::find(&place).map(|r| DaemonProcess {
            name: place.name,
            pid: r.pid,
            metrics: place.metrics,
        })
    };
    Ok(layout::daemons(&root, &record).into_iter().filter_map(running).collect())
}

pub(crate) async fn run(context: &Context, command: DevCommand) -> Result<(), CliError> {
    match command {
        DevCommand::Up(args) => up::run(context, args).await,
        DevCommand::Status => status::run(context).await,
        DevCommand::Down => down::run(context).await,
        DevCommand::Destroy(args) => down::destroy(context, &args).await,
    }
}
