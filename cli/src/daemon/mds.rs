//! `ogee mds`.

use super::DaemonArgs;
use crate::error::CliError;
use crate::logging;
use crate::signals::StopSignals;
use ogee_host::fail::OrError;
use ogee_host::process::detach_if_asked;
use ogee_mds::MdsConfig;
use ogee_setup::refuse_root_on;

/// Runs an MDS until SIGINT or SIGTERM, on a single-threaded runtime.
pub(crate) fn run(args: &DaemonArgs) -> Result<(), CliError> {
    detach_if_asked();
    let doing = || format!("mds {}", args.config.display());
    let config = MdsConfig::load(&args.config).or_usage(doing())?;
    refuse_root_on(&config.data_dir, &format!("ogee mds --config {}", args.config.display()))?;
    logging::start_for_daemon();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.or_failure("start the runtime")?;
    runtime.block_on(async {
        let mut signals = StopSignals::listen()?;
        let shutdown = async move { signals.wait().await };
        ogee_mds::run(config, shutdown).await.or_failure(doing())
    })
}
