//! `ogee snapclone`: runs the tasks queued in the MDS.

use super::{DaemonArgs, allow_many_files};
use crate::error::CliError;
use crate::logging;
use crate::signals::StopSignals;
use ogee_host::fail::OrError;
use ogee_snapclone::service::{self, SnapcloneConfig};

/// Runs an instance until SIGINT or SIGTERM, then releases its unfinished tasks.
pub(crate) fn run(args: &DaemonArgs) -> Result<(), CliError> {
    allow_many_files();
    let doing = || format!("snapclone {}", args.config.display());
    let config = SnapcloneConfig::load(&args.config).or_usage(doing())?;
    logging::start_for_daemon();
    // Tasks run on the calling thread; lease renewals run on the workers.
    let runtime = crate::two_threads()?;
    let done = runtime.block_on(async {
        let mut signals = StopSignals::listen()?;
        let shutdown = async move { signals.wait().await };
        Box::pin(service::run(config, shutdown)).await.or_failure(doing())
    });
    // Do not wait for the block writes of released tasks; nothing depends on them.
    runtime.shutdown_background();
    done
}
