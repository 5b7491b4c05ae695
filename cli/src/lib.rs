//! The `ogee` command: parses the arguments, runs one command and reports the result.
//!
//! Each noun of `ogee NOUN VERB` has the file or folder of its name, with its arguments. Besides:
//!
//! | file or folder | what |
//! | --- | --- |
//! | `args.rs` | the command line as a whole, its synonyms and its hints |
//! | `connect.rs` | cluster selection |
//! | `cluster/` | also `status`, `host`, and parts of `disk` and `admin` |
//! | `domain/` | `vm`; calling `virsh` |
//! | `attach.rs`, `host/`, `nbd/` | `volume attach` and `map`, and the daemons behind them |
//! | `mirror/` | also `peer` |
//! | `manual.rs` | the man pages, the shell completion and the reference of commands |
//! | `output/`, `names.rs` | tables, JSON; names |
//!
//! The hosts' daemons are in [`ogee_host`], and the commands' errors in [`ogee_cli_support`]. The
//! work behind other commands is in [`ogee_image`], [`ogee_setup`] and [`ogee_dev`].
//!
//! Invariants: an error is exactly one line on standard error, with the exit code that `ogee
//! --help` documents; a failing command prints nothing on standard output; names and sizes are
//! validated before any action; no input causes a panic. Policy belongs in the servers and retries
//! in the SDK, not here.

mod access;
mod admin;
mod adopt;
mod args;
mod attach;
mod backup;
mod bench;
mod bundle;
mod checksum;
mod cluster;
mod confirm;
mod connect;
mod console;
mod csi;
mod daemon;
mod dev;
mod disk;
mod domain;
mod encrypted_copy;
mod events;
mod export;
mod host;
mod image;
mod import_diff;
mod key;
mod labels;
mod libvirt;
mod manual;
mod mds;
mod mirror;
mod names;
mod nbd;
mod notify;
mod nvme;
mod output;
mod policy;
mod pool;
mod pool_move;
mod qos;
mod repo;
mod scrub;
mod setup;
mod snapshot;
mod socket_access;
mod space;
mod task;
mod tenant;
mod tls;
mod top;
mod trash;
mod usage;
mod verify;
mod volume;
mod volume_list;
mod volume_space;
mod why;

use args::{Command, Parsed};
use connect::Context;
use error::CliError;
use ogee_cli_support::fail::{self, OrError};
use ogee_cli_support::{error, open, sdk_error};
use ogee_os::logging;
use output::Output;
use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

type Result<T, E = CliError> = std::result::Result<T, E>;

/// How long to wait at exit for unfinished blocking tasks, which only do file IO.
const BLOCKING_END_LIMIT: Duration = Duration::from_secs(5);

/// Runs the command given by `arguments` (program name first) and prints any error.
#[must_use]
pub fn run(arguments: impl Iterator<Item = OsString>) -> ExitCode {
    let arguments: Vec<OsString> = arguments.collect();
    // Honour --json even if the arguments fail to parse.
    let json = arguments.iter().any(|a| a == "--json");
    match parse_and_act(arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // If standard error is closed, the exit code still reports the failure.
            let _ = writeln!(std::io::stderr(), "{}", output::printable(&error.render(json)));
            ExitCode::from(error.kind().exit_code())
        }
    }
}

fn parse_and_act(arguments: Vec<OsString>) -> Result<()> {
    let cli = match args::parse(arguments)? {
        Parsed::Show(text) => return output::print_line(&text),
        Parsed::Run(cli) => *cli,
    };
    let context = Context { out: Output { json: cli.global.json }, global: cli.global };
    match cli.command {
        Command::Daemon(command) => daemon::run(&context, *command),
        Command::Admin(command) => admin::run(&context, command),
        Command::Access(access::AccessCommand::Tls(command)) => tls::run(&context, command),
        command => context.as_client(act_as_client(&context, command)),
    }
}

impl Context {
    /// Runs a command that talks to a cluster, and then renews the certificate if that is due.
    fn as_client(&self, work: impl Future<Output = Result<()>>) -> Result<()> {
        logging::start_for_command();
        let runtime = two_threads()?;
        let done = runtime.block_on(Box::pin(work));
        if done.is_ok() {
            runtime.block_on(access::renew_in_passing(self));
        }
        runtime.shutdown_timeout(BLOCKING_END_LIMIT);
        done
    }
}

/// Commands that talk to a cluster.
async fn act_as_client(c: &Context, command: Command) -> Result<()> {
    match command {
        Command::Dev(command) => dev::run(c, command).await,
        Command::Setup(args) => setup::run(c, args).await,
        Command::Access(command) => access::run(c, command).await,
        Command::Policy(command) => policy::run(c, command).await,
        Command::Repo(command) => repo::run(c, *command).await,
        Command::Mirror(command) => Box::pin(mirror::run(c, *command)).await,
        Command::Key(command) => key::run(c, command).await,
        Command::Tenant(command) => tenant::run(c, command).await,
        Command::Status(args) => cluster::status(c, args).await,
        Command::Cluster(command) => Box::pin(cluster::run(c, command)).await,
        Command::Disk(command) => Box::pin(disk::run(c, command)).await,
        Command::Pool(command) => pool::run(c, command).await,
        Command::Image(command) => Box::pin(image::run(c, command)).await,
        Command::Volume(command) => Box::pin(volume::run(c, *command)).await,
        Command::Snapshot(command) => snapshot::run(c, command).await,
        Command::Trash(command) => trash::run(c, command).await,
        Command::Backup(command) => Box::pin(backup::run(c, command)).await,
        Command::Task(command) => task::run(c, command).await,
        Command::Host(command) => cluster::hosts::run(c, command).await,
        Command::Peer(command) => Box::pin(mirror::peer::run(c, *command)).await,
        Command::Vm(command) => Box::pin(domain::run(c, command)).await,
        Command::Nvme(command) => Box::pin(nvme::run(c, command)).await,
        Command::Events(args) => events::run(c, args).await,
        Command::Top(args) => Box::pin(top::run(c, args)).await,
        _ => Err(fail::failure("this command does not use a cluster")),
    }
}

/// A runtime with two worker threads: one for a client command's IO, and one for everything else.
fn two_threads() -> Result<tokio::runtime::Runtime> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(2).enable_all().build().or_failure("start the runtime")
}
