//! `ogee daemon`: the daemons, and the hooks that libvirt and systemd run.
//! The daemons run until SIGINT or SIGTERM. A panic aborts them.

pub(crate) mod check;
pub(crate) mod chunkserver;

use crate::Result;
use crate::{Context, console, csi, domain, host, nbd};
use clap::{Args, Subcommand};
use ogee_cli_support::fail::OrError;
use ogee_mds::{MdsConfig, MdsError};
use ogee_network::net::TlsConfig;
use ogee_os::logging;
use ogee_os::panics::abort_on_panic;
use ogee_os::process::detach_if_asked;
use ogee_os::signals::StopSignals;
use ogee_setup::refuse_root_on;
use ogee_snapclone::service::SnapcloneConfig;
use std::error::Error;
use std::path::PathBuf;

/// Arguments common to all daemons.
#[derive(Debug, Clone, Args)]
pub(crate) struct DaemonArgs {
    /// The configuration, a TOML file
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
}

/// The subcommands of `ogee daemon`.
#[derive(Debug, Subcommand)]
pub(crate) enum DaemonCommand {
    /// Run a node of the metadata service; a new node joins the cluster that its file names
    #[command(after_help = "Example:\n  ogee daemon mds --config /etc/ogee/mds.toml")]
    Mds(DaemonArgs),
    /// Run the chunkserver of one disk
    #[command(
        after_help = "Example:\n  ogee daemon chunkserver --config /etc/ogee/chunkserver.toml"
    )]
    Chunkserver(chunkserver::ChunkserverArgs),
    /// Run a worker for backups, restores, mirrors and pool moves
    #[command(after_help = "Example:\n  ogee daemon snapclone --config /etc/ogee/snapclone.toml")]
    Snapclone(DaemonArgs),
    /// Serve the web console and the REST API
    #[command(after_help = console::EXAMPLES)]
    Console(console::ConsoleArgs),
    /// Serve all volumes that are attached on this host, and NVMe/TCP exports
    #[command(after_help = host::SERVE_EXAMPLES)]
    Host(host::ServeArgs),
    /// Store the state of this host's VMs, restart those of failed hosts, and freeze guests for
    /// backups
    #[command(after_help = "Example:\n  ogee daemon vm\n\nogee-vm.service runs it as root.")]
    Vm(host::ControlArgs),
    /// Serve one volume to a virtual machine on a vhost-user socket
    #[command(after_help = host::EXAMPLES)]
    VhostBlk(host::single::VhostBlkArgs),
    /// Serve volumes and snapshots over NBD, to other hosts and backup tools
    #[command(after_help = nbd::SERVE_EXAMPLES)]
    Nbd(nbd::ServeArgs),
    /// Run the storage plugin for Kubernetes and Nomad
    #[command(subcommand)]
    Csi(csi::CsiCommand),
    /// Run by libvirt to attach a virtual machine's volumes at start and detach them at stop
    #[command(after_help = host::HOOK_HELP)]
    LibvirtHook(host::hook::HookArgs),
    /// Record the boot epochs of a running VM's volumes in its libvirt domain
    #[command(
        after_help = "Example:\n  ogee daemon record-boot vm1\n\nThe hook and `volume attach` do this by themselves."
    )]
    RecordBoot(host::hook::boot_record::RecordBootArgs),
    /// Start a domain when the storage is back; for `libvirt-hook`
    #[command(hide = true)]
    StartLater(host::hook::autostart::StartLaterArgs),
    /// Keep a guest frozen until standard input ends; for `vm snapshot`
    #[command(hide = true)]
    FreezeGuard(domain::freeze::GuardArgs),
    /// Take mappings down if the host is shutting down; for the systemd units
    #[command(hide = true)]
    NbdShutdown(nbd::map::ShutdownArgs),
}

pub(crate) fn run(context: &Context, command: DaemonCommand) -> Result<()> {
    match command {
        DaemonCommand::Mds(args) => {
            keep_files_private();
            run_mds(&args)
        }
        DaemonCommand::Chunkserver(args) => {
            keep_files_private();
            chunkserver::run(&args)
        }
        DaemonCommand::Snapclone(args) => run_snapclone(&args, context.global.tls_dir.clone()),
        DaemonCommand::Console(args) => as_daemon(context, console::run(context, args)),
        DaemonCommand::Host(args) => as_daemon(context, host::serve(context, &args)),
        DaemonCommand::Vm(args) => host::monitor::run(&context.as_host(), &args),
        DaemonCommand::VhostBlk(args) => as_daemon(context, host::single::run(context, &args)),
        DaemonCommand::Nbd(args) => as_daemon(context, nbd::serve(context, args)),
        DaemonCommand::Csi(command) => as_daemon(context, csi::run(context, command)),
        // The remaining commands must not wait for the cluster, not even to renew a certificate.
        DaemonCommand::LibvirtHook(args) => locally(host::hook::run(context, &args)),
        DaemonCommand::RecordBoot(args) => locally(host::hook::boot_record::run(context, &args)),
        DaemonCommand::StartLater(args) => locally(host::hook::autostart::start_later(&args)),
        DaemonCommand::FreezeGuard(args) => locally(domain::freeze::run_guard(&args)),
        DaemonCommand::NbdShutdown(args) => args.run(),
    }
}

/// Runs a daemon that is a client of the cluster. Its log is held back until `work` calls
/// [`logging::start_for_daemon`], so that a failed start prints only its error.
fn as_daemon(context: &Context, work: impl Future<Output = Result<()>>) -> Result<()> {
    logging::hold_for_daemon();
    context.as_client(work)
}

fn locally(work: impl Future<Output = Result<()>>) -> Result<()> {
    crate::two_threads()?.block_on(Box::pin(work))
}

/// Sets the umask of the packaged units, because the files of the MDS and of a chunkserver hold the
/// data of guests and the key for tickets.
pub(crate) fn keep_files_private() {
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
}

fn run_mds(args: &DaemonArgs) -> Result<()> {
    detach_if_asked();
    allow_many_files();
    let action = format!("mds {}", args.config.display());
    let config = MdsConfig::load(&args.config).or_usage(&action)?;
    refuse_root_on(
        &config.data_dir,
        &format!("ogee daemon mds --config {}", args.config.display()),
    )?;
    let is_final = |error: &MdsError| matches!(error, MdsError::Removed { .. });
    on_one_thread(action, is_final, async |mut signals| {
        ogee_mds::run(config, async move { signals.wait().await }).await
    })
}

/// Runs snapclone until SIGINT or SIGTERM, then releases its unfinished tasks.
fn run_snapclone(args: &DaemonArgs, tls_dir: Option<PathBuf>) -> Result<()> {
    detach_if_asked();
    allow_many_files();
    let action = || format!("snapclone {}", args.config.display());
    let mut config = SnapcloneConfig::load(&args.config).or_usage(action())?;
    config.tls = tls_dir.map(|dir| TlsConfig { dir }).or(config.tls);
    logging::start_for_daemon();
    abort_on_panic();
    // Tasks run on the calling thread; lease renewals run on the workers.
    let runtime = crate::two_threads()?;
    let done = runtime.block_on(async {
        let mut signals = StopSignals::listen()?;
        let shutdown = async move { signals.wait().await };
        ogee_rest_api::run_snapclone(config, Box::pin(shutdown)).await.or_failure(action())
    });
    // Do not wait for the block writes of released tasks; nothing depends on them.
    runtime.shutdown_background();
    done
}

/// Raises the open file limit to the hard limit. A daemon may have thousands of connections, but a
/// login session defaults to 1,024.
pub(crate) fn allow_many_files() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    // On failure the daemon continues, and reports an error if it runs out of descriptors.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, maximum: limit.maximum });
}

/// Runs a daemon on a single-threaded runtime. `run` must return when a stop signal arrives. If
/// `is_final` is true for its error, the process exits with the code for a wrong configuration, so
/// that systemd does not restart it.
fn on_one_thread<E: Error + Send + 'static>(
    action: String,
    is_final: fn(&E) -> bool,
    run: impl AsyncFnOnce(StopSignals) -> Result<(), E>,
) -> Result<()> {
    logging::start_for_daemon();
    abort_on_panic();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.or_failure("start the runtime")?;
    runtime.block_on(async {
        match run(StopSignals::listen()?).await {
            Err(error) if is_final(&error) => Err(error).or_usage(action),
            ended => ended.or_failure(action),
        }
    })
}
