//! Selects the cluster for a command and connects to it.
//!
//! [`Discovery`] finds it. The MDS is not contacted before the command's first call.

use crate::Result;
use crate::open::{close_volume, open_volume};
use crate::output::{Output, Progress};
use clap::Args;
use ogee_cli_support::fail::{ErrorContext, OrError};
use ogee_client::discovery::{Discovery, DiscoveryError, host_name};
use ogee_client::encryption::Keyring;
use ogee_client::{
    BackupOpener, Cluster, ClusterConfig, LimitsPolicy, MdsClient, OpenMode, Volume, Workload,
};
use ogee_common::name::VolumeRef;
use ogee_proto::access::{Role, TLS_ROOT};
use ogee_sdk::Client;
use ogee_snapclone::Repositories;
use std::ffi::OsString;
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Options that every command takes.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct GlobalArgs {
    /// Addresses of the MDS nodes, host:port[,host:port] [env: OGEE_MDS]
    #[arg(long, global = true, value_name = "ADDR", help_heading = "Global options")]
    #[arg(value_delimiter = ',')]
    pub mds: Vec<String>,
    /// Folder of the dev cluster to use [env: OGEE_DIR] [default: ./ogee-dev]
    #[arg(long, global = true, value_name = "DIR", help_heading = "Global options")]
    pub dir: Option<PathBuf>,
    /// Folder with your certificate; by default the host's in /etc/ogee/tls [env: OGEE_TLS_DIR]
    #[arg(long, global = true, value_name = "DIR", help_heading = "Global options")]
    pub tls_dir: Option<PathBuf>,
    /// File with repositories to use besides those of the cluster: a recovery file, or snapclone's
    /// configuration [env: OGEE_REPO_CONFIG]
    #[arg(long, global = true, value_name = "FILE", help_heading = "Global options")]
    pub repo_config: Option<PathBuf>,
    /// Folder with the keys of encrypted volumes; by default /etc/ogee/keys [env: OGEE_KEY_DIR]
    #[arg(long, global = true, value_name = "DIR", help_heading = "Global options")]
    pub key_dir: Option<PathBuf>,
    /// Print JSON: one document on one line, errors too (on standard error)
    #[arg(long, global = true, help_heading = "Global options")]
    pub json: bool,
}

/// The options that point a child process at the same cluster.
pub(crate) fn cluster_arguments(global: &GlobalArgs) -> Vec<OsString> {
    let mut words: Vec<OsString> = vec![];
    if !global.mds.is_empty() {
        words.extend([OsString::from("--mds"), global.mds.join(",").into()]);
    }
    let GlobalArgs { dir, tls_dir, repo_config, key_dir, .. } = global;
    for (name, dir) in [
        ("--dir", dir),
        ("--tls-dir", tls_dir),
        ("--repo-config", repo_config),
        ("--key-dir", key_dir),
    ] {
        words.extend(dir.iter().flat_map(|dir| [OsString::from(name), dir.into()]));
    }
    words
}

/// Settings shared by all commands.
#[derive(Debug, Clone)]
pub(crate) struct Context {
    pub global: GlobalArgs,
    pub out: Output,
}

/// Commands time out on slow IO so that the user sees an error. A served disk waits forever.
const COMMAND_IO_TIMEOUT: Duration = Duration::from_secs(60);

impl Context {
    /// The folder of the dev cluster: `--dir`, `OGEE_DIR` or the default.
    pub(crate) fn dev_dir(&self) -> PathBuf {
        self.discovery().dev_dir()
    }

    /// A context that uses this host's own certificate, even if root also has an operator's. Only
    /// the host's certificate is renewed automatically, and only it identifies the host.
    pub(crate) fn as_host(&self) -> Self {
        let own = Path::new(TLS_ROOT).join(Role::Host.as_str());
        let is_chosen = self.global.tls_dir.is_some() || path_variable("OGEE_TLS_DIR").is_some();
        let mut context = self.clone();
        if !is_chosen
            && own.exists()
            && self.discovery().host_setting("OGEE_MDS").is_ok_and(|it| it.is_some())
        {
            context.global.tls_dir = Some(own);
        }
        context
    }

    pub(crate) fn discovery(&self) -> Discovery {
        let GlobalArgs { mds, dir, tls_dir, .. } = self.global.clone();
        Discovery { mds, dev_dir: dir, tls_dir }
    }

    /// The SDK, for commands that manage volumes and snapshots.
    pub(crate) fn client(&self) -> Result<Client> {
        self.cluster().map(Client::from_engine)
    }

    /// Replaces ids by the present names, for commands that write a name into a file or a backup.
    pub(crate) async fn by_name(&self, what: VolumeRef) -> Result<VolumeRef> {
        let text = what.to_string();
        let name = if !text.contains(':') {
            text
        } else if what.snapshot.is_some() {
            self.client()?.snapshot(text).await.map(|s| format!("{}@{}", s.volume, s.name))?
        } else {
            self.client()?.volume(text).await?.path
        };
        VolumeRef::parse(&name).or_failure(name)
    }

    /// Connects to the cluster. Fails with a usage error if no address is known.
    pub(crate) fn cluster(&self) -> Result<Cluster> {
        connect(self.config()?)
    }

    /// Connects for a command that copies volumes. The connection ignores their IO limits.
    pub(crate) fn copying_cluster(&self) -> Result<Cluster> {
        connect(ClusterConfig { limits: LimitsPolicy::Ignore, ..self.config()? })
    }

    /// Like [`Context::copying_cluster`], but reads backups only from the given repositories.
    pub(crate) fn copying_cluster_with(&self, backups: Repositories) -> Result<Cluster> {
        let config = ClusterConfig { backups: Some(Arc::new(backups)), ..self.config()? };
        connect(ClusterConfig { limits: LimitsPolicy::Ignore, ..config })
    }

    /// Connects for a benchmark, with its own IO timeout.
    pub(crate) fn benchmark_cluster(&self, io_timeout: Duration) -> Result<Cluster> {
        connect(ClusterConfig {
            io_timeout: Some(io_timeout),
            is_benchmark: true,
            ..self.config()?
        })
    }

    /// Connects for a daemon that serves guests, with a given client id. Without `io_timeout`, IO
    /// waits forever, also for space.
    pub(crate) fn cluster_as(
        &self,
        client: Option<NonZeroU64>,
        io_timeout: Option<Duration>,
    ) -> Result<Cluster> {
        connect(ClusterConfig { client, io_timeout, workload: Workload::Guest, ..self.config()? })
    }

    fn config(&self) -> Result<ClusterConfig> {
        let description = format!("{} (ogee, process {})", host_name(), std::process::id());
        let mds = self.discovery().mds_addrs()?;
        let network = self.discovery().network()?;
        let backups = Some(Arc::new(self.repositories()?) as Arc<dyn BackupOpener>);
        let io_timeout = Some(COMMAND_IO_TIMEOUT);
        Ok(ClusterConfig {
            mds,
            network,
            zone: self.discovery().zone()?,
            description,
            io_timeout,
            backups,
            keys: self.keys()?,
            workload: Workload::Bulk,
            ..Default::default()
        })
    }

    /// Where the keys of encrypted volumes are.
    pub(crate) fn keys(&self) -> Result<Keyring> {
        Ok(self.discovery().keyring(self.global.key_dir.clone(), None)?)
    }

    /// Loads the repositories of `--repo-config`. Those of the cluster are fetched when needed.
    pub(crate) fn repositories(&self) -> Result<Repositories> {
        let named = path_variable("OGEE_REPO_CONFIG").filter(|path| !path.as_os_str().is_empty());
        let mut path = self.global.repo_config.clone().or(named);
        if path.is_none() {
            path = self.discovery().host_setting("OGEE_REPO_CONFIG")?.map(PathBuf::from);
        }
        let Some(path) = path else { return Ok(Repositories::default()) };
        Repositories::load(&path).or_usage(format!("repositories of {}", path.display()))
    }

    /// An MDS client for commands that open no volume.
    pub(crate) fn mds(&self) -> Result<Mds> {
        self.cluster().map(Mds)
    }

    /// Like [`Context::client`], but connects now, so that later timings exclude connection setup.
    pub(crate) async fn connected_client(&self) -> Result<Client> {
        let cluster = self.cluster()?;
        cluster.mds().cluster_status().await.context("connect")?;
        Ok(Client::from_engine(cluster))
    }

    /// The folder of the dev cluster that the command talks to; `None` if it is another cluster.
    pub(crate) fn dev_cluster(&self) -> Option<PathBuf> {
        self.discovery().dev_cluster()
    }

    /// Whether a cluster is configured for [`Context::cluster`].
    pub(crate) fn names_cluster(&self) -> bool {
        !matches!(self.discovery().mds_addrs(), Err(DiscoveryError::Unspecified))
    }
}

pub(crate) async fn open_for_reading(
    context: &Context,
    name: &VolumeRef,
) -> Result<(Cluster, Volume)> {
    let cluster = context.copying_cluster()?;
    let volume = open_volume(&cluster, name, OpenMode::ReadOnly).await?;
    Ok((cluster, volume))
}

/// Ends a read. A failed close is only a warning, because everything has been read.
pub(crate) async fn end_reading(context: &Context, volume: &Volume, progress: &Progress) {
    progress.finish();
    if let Err(e) = close_volume(volume).await {
        context.out.warn(&e.chain());
    }
}

fn path_variable(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).map(PathBuf::from)
}

fn connect(config: ClusterConfig) -> Result<Cluster> {
    Cluster::connect_lazy(config).context("connect")
}

/// The MDS client together with the connection that carries it.
#[derive(Debug)]
pub(crate) struct Mds(Cluster);

impl std::ops::Deref for Mds {
    type Target = MdsClient;

    fn deref(&self) -> &MdsClient {
        self.0.mds()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cluster_is_handed_on() {
        let global = GlobalArgs {
            mds: vec!["a:1".to_owned(), "b:2".to_owned()],
            dir: None,
            tls_dir: Some("/etc/ogee/tls".into()),
            repo_config: Some("/etc/ogee/snapclone.toml".into()),
            key_dir: None,
            json: false,
        };
        let repositories = ["--repo-config", "/etc/ogee/snapclone.toml"];
        let tls = ["--tls-dir", "/etc/ogee/tls"];
        assert_eq!(
            cluster_arguments(&global),
            [&["--mds", "a:1,b:2"][..], &tls, &repositories].concat()
        );
        assert!(cluster_arguments(&GlobalArgs::default()).is_empty());
    }
}
