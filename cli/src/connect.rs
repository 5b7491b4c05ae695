//! Selects the cluster for a command and connects to it.
//!
//! The addresses come, in this order, from `--mds`, `--dir` (a dev cluster), `OGEE_MDS`,
//! `OGEE_DIR`, `./ogee-dev` if that is a dev cluster, and the host's configuration ([`HostConf`]).
//! The host's configuration is used entirely or not at all, so that one cluster's certificates are
//! never presented to another. The MDS is not contacted before the command's first call.

use crate::error::CliError;
use crate::open::open_volume;
use crate::output::Output;
use clap::Args;
use ogee_client::{
    BackupOpener, Cluster, ClusterConfig, LimitsPolicy, MdsClient, OpenMode, Volume,
};
use ogee_common::name::VolumeRef;
use ogee_host::fail::{self, Doing, OrError};
use ogee_proto::net::{Network, TlsConfig};
use ogee_setup::host_conf::{self, HostConf};
use ogee_snapclone::Repositories;
use ogee_snapclone::service::SnapcloneConfig;
use std::num::NonZeroU64;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// The folder of the dev cluster when none is named.
pub(crate) const DEFAULT_DIR: &str = "./ogee-dev";

/// Options that every command takes.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct GlobalArgs {
    /// Addresses of the MDS nodes, host:port[,host:port] [env: OGEE_MDS]
    #[arg(
        long,
        global = true,
        value_delimiter = ',',
        value_name = "ADDR",
        help_heading = "Global options"
    )]
    pub mds: Vec<String>,
    /// Folder of the dev cluster to use [env: OGEE_DIR] [default: ./ogee-dev]
    #[arg(long, global = true, value_name = "DIR", help_heading = "Global options")]
    pub dir: Option<PathBuf>,
    /// Folder with ca.pem, cert.pem and key.pem: connections to other hosts use TLS [env:
    /// OGEE_TLS_DIR]
    #[arg(long, global = true, value_name = "DIR", help_heading = "Global options")]
    pub tls_dir: Option<PathBuf>,
    /// Use TLS on loopback too; off by default [env: OGEE_TLS_LOOPBACK=1]
    #[arg(long, global = true, help_heading = "Global options")]
    pub tls_loopback: bool,
    /// snapclone's configuration, or just its [[repository]] tables; needed for lazily restored
    /// volumes [env: OGEE_REPO_CONFIG]
    #[arg(long, global = true, value_name = "FILE", help_heading = "Global options")]
    pub repo_config: Option<PathBuf>,
    /// Print JSON: one document on one line, errors too (on standard error)
    #[arg(long, global = true, help_heading = "Global options")]
    pub json: bool,
}

/// Settings shared by all commands.
#[derive(Debug, Clone)]
pub(crate) struct Context {
    /// The global options as given.
    pub global: GlobalArgs,
    /// Where results go.
    pub out: Output,
}

/// Commands time out on slow IO so that the user sees an error. A served disk waits forever.
pub(crate) const COMMAND_IO_TIMEOUT: Duration = Duration::from_secs(60);

impl Context {
    /// The folder of the dev cluster: `--dir`, `OGEE_DIR` or the default.
    pub(crate) fn dev_dir(&self) -> PathBuf {
        let named =
            self.global.dir.clone().or_else(|| std::env::var_os("OGEE_DIR").map(PathBuf::from));
        named.unwrap_or_else(|| PathBuf::from(DEFAULT_DIR))
    }

    /// Connects to the cluster. `io_timeout` bounds each volume IO; `None` waits forever. Fails
    /// with [`ErrorKind::Usage`] if no address is known.
    pub(crate) fn cluster(&self, io_timeout: Option<Duration>) -> Result<Cluster, CliError> {
        self.cluster_as(None, io_timeout)
    }

    /// Connects for a command that copies volumes. The connection ignores their IO limits.
    pub(crate) fn copying_cluster(&self) -> Result<Cluster, CliError> {
        let config = self.config(None, Some(COMMAND_IO_TIMEOUT))?;
        connect(ClusterConfig { limits: LimitsPolicy::Ignore, ..config })
    }

    /// Like [`Context::copying_cluster`], but reads backups only from the given repositories.
    pub(crate) fn copying_cluster_with(&self, backups: Repositories) -> Result<Cluster, CliError> {
        let config = self.config(None, Some(COMMAND_IO_TIMEOUT))?;
        connect(ClusterConfig {
            limits: LimitsPolicy::Ignore,
            backups: Some(Arc::new(backups)),
            ..config
        })
    }

    /// Like [`Context::cluster`], with a given client id.
    pub(crate) fn cluster_as(
        &self,
        client: Option<NonZeroU64>,
        io_timeout: Option<Duration>,
    ) -> Result<Cluster, CliError> {
        connect(self.config(client, io_timeout)?)
    }

    fn config(
        &self,
        client: Option<NonZeroU64>,
        io_timeout: Option<Duration>,
    ) -> Result<ClusterConfig, CliError> {
        let description = format!("{} ogee {}", host_name(), std::process::id());
        let (mds, network) = (self.mds_addrs()?, self.network()?);
        let backups = self.repositories()?.map(|all| -> Arc<dyn BackupOpener> { Arc::new(all) });
        Ok(ClusterConfig {
            mds,
            network,
            description,
            client,
            io_timeout,
            backups,
            ..ClusterConfig::default()
        })
    }

    /// Loads the repositories available to this process; `None` if no file is configured.
    pub(crate) fn repositories(&self) -> Result<Option<Repositories>, CliError> {
        let named =
            std::env::var_os("OGEE_REPO_CONFIG").filter(|path| !path.is_empty()).map(PathBuf::from);
        let path = match self.global.repo_config.clone().or(named) {
            Some(path) => path,
            None => match self.host_conf()?.get("OGEE_REPO_CONFIG") {
                Some(path) => path.into(),
                None => return Ok(None),
            },
        };
        let doing = || format!("repositories of {}", path.display());
        let all = SnapcloneConfig::load_repositories(&path).or_usage(doing())?;
        Ok(Some(Repositories::new(all.into_iter().map(|r| (r.name, r.place)))))
    }

    /// An MDS client for commands that open no volume.
    pub(crate) fn mds(&self) -> Result<Mds, CliError> {
        let cluster = self.cluster(Some(COMMAND_IO_TIMEOUT))?;
        Ok(Mds { client: cluster.mds().clone(), _cluster: cluster })
    }

    /// Like [`Context::mds`], but connects now, so that later timings exclude connection setup.
    pub(crate) async fn connected_mds(&self) -> Result<Mds, CliError> {
        let mds = self.mds()?;
        mds.cluster_status().await.doing("connect")?;
        Ok(mds)
    }

    /// The folder of the dev cluster that the command talks to; `None` if it is another cluster.
    pub(crate) fn dev_cluster(&self) -> Option<PathBuf> {
        if self.global.dir.is_some() {
            return self.global.dir.clone();
        }
        let is_named = |list: String| !list.trim().is_empty();
        let elsewhere =
            !self.global.mds.is_empty() || std::env::var("OGEE_MDS").is_ok_and(is_named);
        Some(self.dev_dir()).filter(|dir| !elsewhere && ogee_dev::is_dev_dir(dir))
    }

    /// Whether a cluster is configured for [`Context::cluster`].
    pub(crate) fn names_cluster(&self) -> bool {
        self.names_other_cluster()
            || self.host_conf().is_ok_and(|conf| conf.get("OGEE_MDS").is_some())
    }

    /// The host's configuration, or an empty one if another source selects the cluster.
    fn host_conf(&self) -> Result<HostConf, CliError> {
        if self.names_other_cluster() { Ok(HostConf::default()) } else { HostConf::load() }
    }

    fn names_other_cluster(&self) -> bool {
        let is_named = |list: String| !list.trim().is_empty();
        let by_variable =
            std::env::var("OGEE_MDS").is_ok_and(is_named) || std::env::var_os("OGEE_DIR").is_some();
        !self.global.mds.is_empty()
            || self.global.dir.is_some()
            || by_variable
            || ogee_dev::is_dev_dir(&self.dev_dir())
    }

    /// Takes the TLS settings from the options, the dev cluster or the host's configuration.
    fn network(&self) -> Result<Network, CliError> {
        let dir = self
            .global
            .tls_dir
            .clone()
            .or_else(|| std::env::var_os("OGEE_TLS_DIR").map(PathBuf::from));
        let config = match (dir, self.dev_cluster()) {
            (Some(dir), _) => {
                let loopback = self.global.tls_loopback
                    || std::env::var_os("OGEE_TLS_LOOPBACK").is_some_and(|v| v == "1");
                Some(TlsConfig { dir, loopback })
            }
            (None, Some(dev)) => ogee_dev::client_tls(&dev)?,
            (None, None) => {
                let conf = self.host_conf()?;
                let loopback = conf.get("OGEE_TLS_LOOPBACK") == Some("1");
                conf.get("OGEE_TLS_DIR").map(|dir| TlsConfig { dir: dir.into(), loopback })
            }
        };
        Network::new(config.as_ref()).or_usage("set TLS up")
    }

    fn mds_addrs(&self) -> Result<Vec<String>, CliError> {
        if !self.global.mds.is_empty() {
            return checked(&self.global.mds, "--mds");
        }
        if let Some(dir) = &self.global.dir {
            return ogee_dev::mds_addrs(dir);
        }
        if let Ok(list) = std::env::var("OGEE_MDS")
            && !list.trim().is_empty()
        {
            let list: Vec<String> = list.split(',').map(str::to_owned).collect();
            return checked(&list, "OGEE_MDS");
        }
        let dir = self.dev_dir();
        if std::env::var_os("OGEE_DIR").is_some() || ogee_dev::is_dev_dir(&dir) {
            return ogee_dev::mds_addrs(&dir);
        }
        if let Some(list) = self.host_conf()?.get("OGEE_MDS") {
            let list: Vec<String> = list.split(',').map(str::to_owned).collect();
            return checked(&list, host_conf::PATH);
        }
        let text = "no cluster is named: give --mds HOST:PORT or set OGEE_MDS; for a local one: ogee dev up";
        Err(fail::usage(text))
    }
}

/// Opens a volume or snapshot read-only. Callers only warn if closing fails, because by then they
/// have read everything.
pub(crate) async fn open_for_reading(
    context: &Context,
    name: &VolumeRef,
) -> Result<(Cluster, Volume), CliError> {
    let cluster = context.copying_cluster()?;
    let volume = open_volume(&cluster, name, OpenMode::ReadOnly).await?;
    Ok((cluster, volume))
}

fn connect(config: ClusterConfig) -> Result<Cluster, CliError> {
    Cluster::connect_lazy(config).doing("connect")
}

/// The MDS client together with the connection that carries it.
#[derive(Debug)]
pub(crate) struct Mds {
    client: MdsClient,
    _cluster: Cluster,
}

impl std::ops::Deref for Mds {
    type Target = MdsClient;

    fn deref(&self) -> &MdsClient {
        &self.client
    }
}

/// Checks that every address has the form `host:port`. A typo would otherwise look like a dead
/// cluster.
fn checked(list: &[String], origin: &str) -> Result<Vec<String>, CliError> {
    let list: Vec<String> = list.iter().map(|a| a.trim().to_owned()).collect();
    let is_addr = |a: &str| {
        a.rsplit_once(':').is_some_and(|(h, p)| !h.is_empty() && p.parse::<u16>().is_ok())
    };
    match list.iter().find(|a| !is_addr(a)) {
        None => Ok(list),
        Some(bad) => {
            let text = format!("{origin}: {bad:?} is not an address; write host:port[,host:port]");
            Err(fail::usage(text))
        }
    }
}

/// The host name, for display only.
pub(crate) fn host_name() -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let name = name.trim();
    if name.is_empty() { "unknown-host".to_owned() } else { name.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ErrorKind;

    #[test]
    fn addresses_are_checked() {
        let list = |texts: &[&str]| {
            checked(&texts.iter().map(|t| (*t).to_owned()).collect::<Vec<_>>(), "--mds")
        };
        assert_eq!(list(&["a:1", " [::1]:70 "]).expect("good"), vec!["a:1", "[::1]:70"]);
        for bad in ["", "a", "a:", ":1", "a:99999"] {
            assert_eq!(list(&["a:1", bad]).expect_err(bad).kind(), ErrorKind::Usage);
        }
    }
}
