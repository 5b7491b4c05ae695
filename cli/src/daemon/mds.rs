//! `ogee mds`.

use super::{DaemonArgs, DevDaemon};
use crate::error::{CliError, ErrorKind};
use crate::logging;
use crate::setup::refuse_root_on;
use crate::signals::StopSignals;
use ogee_common::limits::COPYSETS_PER_CHUNKSERVER_LIMIT;
use ogee_host::process::detach_if_asked;
use ogee_mds::{MdsConfig, PeerConfig};

/// A chunkserver is marked out after this much silence. Same as the configuration default.
const REBUILD_AFTER_SECONDS: u32 = 600;

/// By default, deleted items can be restored for a day.
const TRASH_HOURS: u32 = 24;

/// A dev cluster also allows experiments that would be unwise in production.
const COPYSETS_MAX: u32 = COPYSETS_PER_CHUNKSERVER_LIMIT;

/// The line that lets an empty data directory become a member, as `dev_config` writes it.
const BOOTSTRAP: &str = "bootstrap = true";

/// Renders the configuration for the first start of a dev MDS node.
pub(crate) fn dev_config(daemon: &DevDaemon<'_>) -> Result<String, toml::ser::Error> {
    let DevDaemon { number, data, listen, metrics, mds, tls } = *daemon;
    let peers = (1u32..).zip(mds).map(|(id, addr)| PeerConfig { id, addr: *addr }).collect();
    let config = MdsConfig {
        node: number,
        cluster: "dev".to_owned(),
        data_dir: data.to_owned(),
        listen,
        bootstrap: true,
        metrics,
        rebuild_after_seconds: REBUILD_AFTER_SECONDS,
        trash_hours: TRASH_HOURS,
        copysets_per_chunkserver_max: COPYSETS_MAX,
        tls: tls.cloned(),
        peers,
    };
    toml::to_string(&config)
}

/// Turns `bootstrap` off for later starts: a node that lost its data must not rejoin as if it were
/// new. Returns `None` if it is already off.
#[must_use]
pub(crate) fn settled_config(text: &str) -> Option<String> {
    let settled = |line: &str| {
        if line.trim() == BOOTSTRAP { "bootstrap = false".to_owned() } else { line.to_owned() }
    };
    let new: Vec<String> = text.lines().map(settled).collect();
    let new = new.join("\n") + "\n";
    (new.trim_end() != text.trim_end()).then_some(new)
}

/// Runs an MDS until SIGINT or SIGTERM, on a single-threaded runtime.
pub(crate) fn run(args: &DaemonArgs) -> Result<(), CliError> {
    detach_if_asked();
    let doing = || format!("mds {}", args.config.display());
    let config = MdsConfig::load(&args.config)
        .map_err(|e| CliError::caused(ErrorKind::Usage, doing(), e))?;
    refuse_root_on(&config.data_dir, &format!("ogee mds --config {}", args.config.display()))?;
    logging::start_for_daemon();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime =
        runtime.map_err(|e| CliError::caused(ErrorKind::Failure, "start the runtime", e))?;
    runtime.block_on(async {
        let mut signals = StopSignals::listen()?;
        let shutdown = async move { signals.wait().await };
        let done = ogee_mds::run(config, shutdown).await;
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
    fn the_dev_configuration_is_one_that_an_mds_takes() {
        let addr = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let tls = TlsConfig { dir: "/x/tls/daemon".into(), loopback: true };
        let text = dev_config(&DevDaemon {
            number: 2,
            data: Path::new("/x/mds-2/data"),
            listen: addr(2),
            metrics: Some(addr(9)),
            mds: &[addr(1), addr(2), addr(3)],
            tls: Some(&tls),
        })
        .expect("written");
        let config: MdsConfig = toml::from_str(&text).expect("read");
        config.validate().expect("valid");
        assert_eq!((config.node, config.listen, config.bootstrap), (2, addr(2), true));
        assert_eq!((config.metrics, &config.tls), (Some(addr(9)), &Some(tls)));
        assert_eq!(
            config.peers.iter().map(|p| (p.id, p.addr)).collect::<Vec<_>>(),
            vec![(1, addr(1)), (2, addr(2)), (3, addr(3))]
        );
        let settled = settled_config(&text).expect("a first start's configuration changes");
        let later: MdsConfig = toml::from_str(&settled).expect("read");
        assert_eq!(later, MdsConfig { bootstrap: false, ..config });
        assert_eq!(settled_config(&settled), None);
    }
}
