//! `ogee mds`, `ogee chunkserver` and `ogee snapclone`: run a daemon in the foreground until SIGINT
//! or SIGTERM. A panic aborts them.

mod check;
pub(crate) mod chunkserver;

use crate::Result;
use clap::Args;
use ogee_cli_support::fail::OrError;
use ogee_mds::{MdsConfig, MdsError};
use ogee_os::logging;
use ogee_os::panics::abort_on_panic;
use ogee_os::process::detach_if_asked;
use ogee_os::signals::StopSignals;
use ogee_proto::net::TlsConfig;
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

/// Runs an MDS until SIGINT or SIGTERM, on a single-threaded runtime.
pub(crate) fn run_mds(args: &DaemonArgs) -> Result<()> {
    detach_if_asked();
    allow_many_files();
    let action = format!("mds {}", args.config.display());
    let config = MdsConfig::load(&args.config).or_usage(&action)?;
    refuse_root_on(&config.data_dir, &format!("ogee mds --config {}", args.config.display()))?;
    let is_final = |error: &MdsError| matches!(error, MdsError::Removed { .. });
    on_one_thread(action, is_final, async |mut signals| {
        ogee_mds::run(config, async move { signals.wait().await }).await
    })
}

/// Runs snapclone until SIGINT or SIGTERM, then releases its unfinished tasks.
pub(crate) fn run_snapclone(args: &DaemonArgs, tls_dir: Option<PathBuf>) -> Result<()> {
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
        ogee_console::run_snapclone(config, Box::pin(shutdown)).await.or_failure(action())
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

/// Runs a daemon on a single-threaded runtime. `run` must end when its signals come. An error
/// that `is_final` gets the exit code of a wrong configuration, so systemd does not restart it.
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
