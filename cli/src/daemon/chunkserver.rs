//! `ogee chunkserver`.

use super::{DaemonArgs, DevDaemon, allow_many_files};
use crate::dev::NEW_DISK_VARIABLE;
use crate::error::{CliError, ErrorKind};
use crate::logging;
use crate::setup::refuse_root_on;
use crate::signals::StopSignals;
use clap::Args;
use ogee_chunkserver::{ChunkserverConfig, LARGE_WRITE_KIB, StartOptions};
use ogee_host::process::detach_if_asked;

/// Arguments of `ogee chunkserver`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ChunkserverArgs {
    #[command(flatten)]
    daemon: DaemonArgs,
    /// Confirm that the data folder is empty because the disk is new, not unmounted, and start a
    /// new chunkserver in place of the old one. Needed only once
    #[arg(long)]
    new_disk: bool,
    /// Accept a disk restored from an older copy when the other replicas have no working majority.
    /// Writes made after the copy are lost. Needed only once
    #[arg(long)]
    accept_older_copy: bool,
}

/// Page metadata cache of a dev chunkserver, enough for 64 GiB of data. It is small because several
/// run on one machine.
const METADATA_CACHE_MIB: u32 = 64;

/// Same as the configuration default.
const REBUILD_MIB_PER_SECOND: u32 = 128;

/// Same as the configuration default: a week.
const SCRUB_INTERVAL_HOURS: u32 = 168;
/// Same as the configuration default: a day.
const COMPARE_INTERVAL_HOURS: u32 = 24;
/// Same as the configuration default.
const SCRUB_MIB_PER_SECOND: u32 = 32;
/// Same as the configuration default.
const FLATTEN_MIB_PER_SECOND: u32 = 32;

/// Renders the configuration of a dev chunkserver. Each one gets its own zone.
pub(crate) fn dev_config(daemon: &DevDaemon<'_>) -> Result<String, toml::ser::Error> {
    let DevDaemon { number, data, listen, metrics, mds, tls } = *daemon;
    let config = ChunkserverConfig {
        data_dir: data.to_owned(),
        listen,
        mds: mds.to_vec(),
        pool: "default".to_owned(),
        zone: format!("zone-{number}"),
        host: format!("dev-{number}"),
        capacity_bytes: None,
        reserve_bytes: None,
        metadata_cache_mib: METADATA_CACHE_MIB,
        large_write_kib: LARGE_WRITE_KIB,
        rebuild_mib_per_second: REBUILD_MIB_PER_SECOND,
        scrub_interval_hours: SCRUB_INTERVAL_HOURS,
        compare_interval_hours: COMPARE_INTERVAL_HOURS,
        scrub_mib_per_second: SCRUB_MIB_PER_SECOND,
        flatten_mib_per_second: FLATTEN_MIB_PER_SECOND,
        metrics,
        tls: tls.cloned(),
    };
    toml::to_string(&config)
}

/// The command to start this chunkserver by hand. It switches to the systemd unit's user, if any,
/// who owns the data.
fn own_command(file: &str, unit_user: Option<String>) -> String {
    let command = format!("ogee chunkserver --config {file}");
    unit_user.map_or_else(|| command.clone(), |user| format!("runuser -u {user} -- {command}"))
}

/// Runs a chunkserver until SIGINT or SIGTERM. The runtime is single-threaded, so a request never
/// changes threads.
pub(crate) fn run(args: &ChunkserverArgs) -> Result<(), CliError> {
    detach_if_asked();
    allow_many_files();
    let file = &args.daemon.config;
    let doing = || format!("chunkserver {}", file.display());
    let options = StartOptions {
        new_disk: args.new_disk || std::env::var_os(NEW_DISK_VARIABLE).is_some(),
        accept_older_copy: args.accept_older_copy,
        command: own_command(
            &file.display().to_string(),
            std::env::var_os("NOTIFY_SOCKET").and(std::env::var("USER").ok()),
        ),
    };
    let config = ChunkserverConfig::load(file)
        .map_err(|e| CliError::caused(ErrorKind::Usage, doing(), e))?;
    let flags = [(args.new_disk, " --new-disk"), (args.accept_older_copy, " --accept-older-copy")];
    let flags: String = flags.iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| *flag).collect();
    refuse_root_on(
        &config.data_dir,
        &format!("ogee chunkserver --config {}{flags}", file.display()),
    )?;
    logging::start_for_daemon();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime =
        runtime.map_err(|e| CliError::caused(ErrorKind::Failure, "start the runtime", e))?;
    runtime.block_on(async {
        let mut signals = StopSignals::listen()?;
        let shutdown = async move { signals.wait().await };
        let done = ogee_chunkserver::run_with(config, options, shutdown).await;
        done.map_err(|e| CliError::caused(ErrorKind::Failure, doing(), e))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_proto::net::TlsConfig;
    use std::net::SocketAddr;
    use std::path::Path;

    #[test]
    fn advice_leaves_the_data_to_their_user() {
        assert_eq!(own_command("a.toml", None), "ogee chunkserver --config a.toml");
        let of_unit = own_command("a.toml", Some("ogee".to_owned()));
        assert_eq!(of_unit, "runuser -u ogee -- ogee chunkserver --config a.toml");
    }

    #[test]
    fn the_dev_configuration_is_one_that_a_chunkserver_takes() {
        let addr = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let tls = TlsConfig { dir: "/x/tls/daemon".into(), loopback: true };
        let text = dev_config(&DevDaemon {
            number: 2,
            data: Path::new("/x/cs-2/data"),
            listen: addr(2),
            metrics: Some(addr(9)),
            mds: &[addr(1)],
            tls: Some(&tls),
        })
        .expect("written");
        let config: ChunkserverConfig = toml::from_str(&text).expect("read");
        config.validate().expect("valid");
        assert_eq!((config.zone.as_str(), config.pool.as_str()), ("zone-2", "default"));
        assert_eq!((config.listen, config.mds), (addr(2), vec![addr(1)]));
        assert_eq!((config.metrics, &config.tls), (Some(addr(9)), &Some(tls)));
    }
}
