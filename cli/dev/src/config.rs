//! The configuration files of a dev cluster's daemons. Plain numbers repeat the defaults.

use ogee_chunkserver::{ChunkserverConfig, LARGE_WRITE_KIB};
use ogee_common::limits::COPYSETS_PER_CHUNKSERVER_LIMIT;
use ogee_mds::{MdsConfig, PeerConfig};
use ogee_network::net::TlsConfig;
use std::net::SocketAddr;
use std::path::Path;

/// A daemon of a dev cluster.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DevDaemon<'a> {
    /// Index among daemons of the same kind, from 1.
    pub number: u32,
    pub data: &'a Path,
    pub listen: SocketAddr,
    pub metrics: Option<SocketAddr>,
    /// Addresses of all MDS nodes.
    pub mds: &'a [SocketAddr],
    /// Its certificates, if the cluster has any.
    pub tls: Option<&'a TlsConfig>,
}

/// The line that lets an empty data directory become a member, as `mds_config` writes it.
const BOOTSTRAP: &str = "bootstrap = true";

/// Renders the configuration for the first start of a dev MDS node.
pub(crate) fn mds_config(daemon: &DevDaemon<'_>) -> Result<String, toml::ser::Error> {
    let DevDaemon { number, data, listen, metrics, mds, tls } = *daemon;
    let peers =
        (1u32..).zip(mds).map(|(id, addr)| PeerConfig { id, addr: (*addr).into() }).collect();
    let config = MdsConfig {
        node: number,
        cluster: ogee_mds::DEV_CLUSTER_NAME.to_owned(),
        data_dir: data.to_owned(),
        listen: listen.into(),
        bootstrap: true,
        nodes_file: None,
        metrics: metrics.map(Into::into),
        rebuild_after_seconds: 600,
        takeover_seconds: 60,
        trash_hours: 24,
        // A dev cluster also allows experiments that would be unwise in production.
        copysets_per_chunkserver_max: COPYSETS_PER_CHUNKSERVER_LIMIT,
        tls: tls.cloned(),
        peers,
    };
    toml::to_string(&config)
}

/// Turns `bootstrap` off for later starts: a node that lost its data must not rejoin as if it were
/// new. Returns `None` if it is already off.
pub(crate) fn settled_config(text: &str) -> Option<String> {
    let settled = |line: &str| {
        if line.trim() == BOOTSTRAP { "bootstrap = false".to_owned() } else { line.to_owned() }
    };
    let new: Vec<String> = text.lines().map(settled).collect();
    let new = new.join("\n") + "\n";
    (new.trim_end() != text.trim_end()).then_some(new)
}

/// Page metadata cache of a dev chunkserver, enough for 64 GiB of data. It is small because several
/// run on one machine.
const METADATA_CACHE_MIB: u32 = 64;

/// Renders the configuration of a dev chunkserver. Each one gets its own zone.
pub(crate) fn chunkserver_config(daemon: &DevDaemon<'_>) -> Result<String, toml::ser::Error> {
    let DevDaemon { number, data, listen, metrics, mds, tls } = *daemon;
    let config = ChunkserverConfig {
        data_dir: data.to_owned(),
        listen: listen.into(),
        mds: mds.iter().copied().map(Into::into).collect(),
        require_data_dir: false,
        pool: "default".to_owned(),
        zone: format!("zone-{number}"),
        host: format!("dev-{number}"),
        drive: None,
        capacity_bytes: None,
        reserve_bytes: None,
        metadata_cache_mib: METADATA_CACHE_MIB,
        large_write_kib: LARGE_WRITE_KIB,
        rebuild_mib_per_second: 128,
        scrub_interval_hours: 7 * 24,
        compare_interval_hours: 24,
        scrub_mib_per_second: 32,
        flatten_mib_per_second: 32,
        busy_poll_us: 0,
        metrics: metrics.map(Into::into),
        tls: tls.cloned(),
    };
    toml::to_string(&config)
}

/// Renders the configuration of a dev snapclone. The user may append repositories.
pub(crate) fn snapclone_config(daemon: &DevDaemon<'_>) -> Result<String, toml::ser::Error> {
    #[derive(serde::Serialize)]
    struct Config<'a> {
        mds: &'a [SocketAddr],
        mirror_listen: SocketAddr,
        tls: Option<&'a TlsConfig>,
    }
    toml::to_string(&Config { mds: daemon.mds, mirror_listen: daemon.listen, tls: daemon.tls })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_dev_configuration_is_one_that_an_mds_takes() {
        let addr = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let tls = TlsConfig { dir: "/x/tls/daemon".into() };
        let text = mds_config(&DevDaemon {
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
        let addr = |port| ogee_network::net::Address::Ip(addr(port));
        assert_eq!((config.node, config.listen.clone(), config.bootstrap), (2, addr(2), true));
        assert_eq!((config.metrics.clone(), &config.tls), (Some(addr(9)), &Some(tls)));
        assert_eq!(
            config.peers.iter().map(|p| (p.id, p.addr.clone())).collect::<Vec<_>>(),
            vec![(1, addr(1)), (2, addr(2)), (3, addr(3))]
        );
        let settled = settled_config(&text).expect("a first start's configuration changes");
        let later: MdsConfig = toml::from_str(&settled).expect("read");
        assert_eq!(later, MdsConfig { bootstrap: false, ..config });
        assert_eq!(settled_config(&settled), None);
    }

    #[test]
    fn the_dev_configuration_is_one_that_a_chunkserver_takes() {
        let addr = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let tls = TlsConfig { dir: "/x/tls/daemon".into() };
        let text = chunkserver_config(&DevDaemon {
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
        let addr = |port| ogee_network::net::Address::Ip(addr(port));
        assert_eq!((config.zone.as_str(), config.pool.as_str()), ("zone-2", "default"));
        assert_eq!((config.listen, config.mds), (addr(2), vec![addr(1)]));
        assert_eq!((config.metrics, &config.tls), (Some(addr(9)), &Some(tls)));
    }
}
