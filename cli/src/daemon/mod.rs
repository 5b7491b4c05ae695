//! `ogee mds`, `ogee chunkserver` and `ogee snapclone`: run a daemon in the foreground until SIGINT
//! or SIGTERM.

pub(crate) mod chunkserver;
pub(crate) mod mds;
pub(crate) mod snapclone;

use crate::error::CliError;
use crate::logging;
use crate::signals::StopSignals;
use clap::Args;
use ogee_host::fail::OrError;
use std::error::Error;
use std::path::PathBuf;

/// Arguments common to all daemons.
#[derive(Debug, Clone, Args)]
pub(crate) struct DaemonArgs {
    /// The configuration, a TOML file
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
}

/// Raises the open file limit to the hard limit. A chunkserver keeps thousands of chunk files open,
/// but a login session defaults to 1,024.
pub(crate) fn allow_many_files() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    // On failure the daemon continues, and reports an error if it runs out of descriptors.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, maximum: limit.maximum });
}

/// Runs a daemon on a single-threaded runtime. `run` must end when its signals come.
fn on_one_thread<E: Error + Send + 'static>(
    doing: String,
    run: impl AsyncFnOnce(StopSignals) -> Result<(), E>,
) -> Result<(), CliError> {
    logging::start_for_daemon();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.or_failure("start the runtime")?;
    runtime.block_on(async { run(StopSignals::listen()?).await.or_failure(doing) })
}
