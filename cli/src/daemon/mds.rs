//! `ogee mds`.

use super::{DaemonArgs, on_one_thread};
use crate::error::CliError;
use ogee_host::fail::OrError;
use ogee_host::process::detach_if_asked;
use ogee_mds::MdsConfig;
use ogee_setup::refuse_root_on;

/// Runs an MDS until SIGINT or SIGTERM, on a single-threaded runtime.
pub(crate) fn run(args: &DaemonArgs) -> Result<(), CliError> {
    detach_if_asked();
    let doing = format!("mds {}", args.config.display());
    let config = MdsConfig::load(&args.config).or_usage(&doing)?;
    refuse_root_on(&config.data_dir, &format!("ogee mds --config {}", args.config.display()))?;
    on_one_thread(doing, async |mut signals| {
        ogee_mds::run(config, async move { signals.wait().await }).await
    })
}
