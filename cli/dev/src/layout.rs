//! The folder layout of a dev cluster.
//!
//! ```text
//! DIR/dev.toml            addresses        DIR/mds-1/mds.toml          configuration
//! DIR/.lock               one command      DIR/mds-1/data/             the daemon's own
//!                         at a time        DIR/mds-1/pid, log
//!                                          DIR/cs-1/chunkserver.toml, data/, pid, log
//!                                          DIR/snapclone-1/snapclone.toml, pid, log
//!                                          DIR/nvme-1/control, pid, log
//! ```

use super::record::DevClusterRecord;
use crate::Result;
use crate::config::{self, DevDaemon};
use crate::error::CliError;
use ogee_cli_support::fail::{self, OnFile, OrError};
use ogee_common::file_lock;
use ogee_network::net::TlsConfig;
use ogee_os::files::replace_file;
use std::ffi::OsString;
use std::fs::{File, TryLockError};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// The file in an MDS's data directory that makes it a member (`docs/internals/formats/mds.md`).
const MDS_IDENTITY: &str = "identity";

/// What a daemon is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// `ogee daemon mds`.
    Mds,
    /// `ogee daemon chunkserver`.
    Chunkserver,
    /// `ogee daemon snapclone`, which runs moves, mirrors and other tasks.
    Snapclone,
    /// `ogee daemon host --nvme-listen`.
    NvmeGateway,
}

impl Role {
    /// The subcommand that runs it.
    pub(crate) const fn command(self) -> &'static str {
        match self {
            Self::Mds => "mds",
            Self::Chunkserver => "chunkserver",
            Self::Snapclone => "snapclone",
            Self::NvmeGateway => "host",
        }
    }

    /// Whether it stores nothing, and uses the other daemons.
    pub(crate) const fn is_client(self) -> bool {
        matches!(self, Self::Snapclone | Self::NvmeGateway)
    }
}

/// One daemon of a dev cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DaemonSpec {
    /// `mds-1`, `cs-2`.
    pub name: String,
    /// What it is.
    pub role: Role,
    /// Its number within its role, starting at 1.
    pub number: u32,
    /// Where it listens.
    pub addr: SocketAddr,
    /// Address of its metrics endpoint; `None` if the record lists none for it.
    pub metrics: Option<SocketAddr>,
    /// Its folder.
    pub dir: PathBuf,
}

impl DaemonSpec {
    pub(crate) fn config(&self) -> PathBuf {
        self.dir.join(format!("{}.toml", self.role.command()))
    }

    /// The cluster's folder.
    pub(crate) fn root(&self) -> &Path {
        self.dir.parent().unwrap_or(&self.dir)
    }

    /// Its command line, which no other process has. It runs in its folder.
    pub(crate) fn arguments(&self) -> Vec<OsString> {
        let command = self.role.command();
        if self.role != Role::NvmeGateway {
            return vec!["daemon".into(), command.into(), "--config".into(), self.config().into()];
        }
        let Self { addr, name, .. } = self;
        let words =
            format!("daemon {command} --control control --nvme-listen {addr} --nvme-name {name}");
        words.split(' ').map(OsString::from).chain(["--dir".into(), self.root().into()]).collect()
    }

    /// Its standard output and error.
    pub fn log(&self) -> PathBuf {
        self.dir.join("log")
    }

    /// The file with the process id of its last start.
    pub(crate) fn pid_file(&self) -> PathBuf {
        self.dir.join("pid")
    }

    pub(crate) fn data(&self) -> PathBuf {
        self.dir.join("data")
    }

    /// Creates the folder and the configuration file if they are missing. Never overwrites the
    /// file.
    pub(crate) fn prepare(&self, mds: &[SocketAddr], tls: Option<&TlsConfig>) -> Result<()> {
        let data = self.data();
        let folder = if self.role.is_client() { &self.dir } else { &data };
        std::fs::create_dir_all(folder).on_file("create", folder)?;
        let config = self.config();
        if config.exists() {
            return Ok(());
        }
        let number = self.number;
        let listen = self.addr;
        let metrics = self.metrics;
        let daemon = DevDaemon { number, data: &data, listen, metrics, mds, tls };
        let text = match self.role {
            Role::Mds => config::mds_config(&daemon),
            Role::Chunkserver => config::chunkserver_config(&daemon),
            Role::Snapclone => config::snapclone_config(&daemon),
            Role::NvmeGateway => return Ok(()),
        };
        let text = text.or_failure(format!("write {}", config.display()))?;
        Ok(replace_file(&config, &text, None)?)
    }

    /// Turns `bootstrap` off in an MDS node's configuration once the cluster has served, so that a
    /// node that loses its data cannot start as a new one. A node that has not joined yet keeps the
    /// setting, because two of three nodes can serve without it.
    pub(crate) fn settle(&self) -> Result<()> {
        if self.role != Role::Mds || !self.data().join(MDS_IDENTITY).exists() {
            return Ok(());
        }
        let config = self.config();
        let text = std::fs::read_to_string(&config).on_file("read", &config)?;
        config::settled_config(&text)
            .map_or(Ok(()), |settled| Ok(replace_file(&config, &settled, None)?))
    }
}

/// The daemons of a cluster, the MDS first.
pub(crate) fn daemons(root: &Path, record: &DevClusterRecord) -> Vec<DaemonSpec> {
    let mut all = vec![];
    for (role, short, addrs, metrics) in [
        (Role::Mds, "mds", &record.mds, &record.mds_metrics),
        (Role::Chunkserver, "cs", &record.chunkservers, &record.chunkserver_metrics),
        (Role::Snapclone, "snapclone", &record.snapclones, &vec![]),
        (Role::NvmeGateway, "nvme", &record.nvme_gateways, &vec![]),
    ] {
        let mut metrics = metrics.iter().copied();
        for (number, &addr) in (1u32..).zip(addrs) {
            let name = format!("{short}-{number}");
            let metrics = metrics.next();
            all.push(DaemonSpec { dir: root.join(&name), name, role, number, addr, metrics });
        }
    }
    all
}

/// Locks the folder until the file is dropped. Fails with `Conflict` if another command holds it.
pub(crate) fn lock(root: &Path) -> Result<File> {
    let path = root.join(".lock");
    let file = File::create(&path).on_file("create", &path)?;
    match file_lock::take(&file, file_lock::BRIEF) {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => {
            let text = format!("another ogee dev command is using {}; wait for it", root.display());
            Err(fail::conflict(text))
        }
        Err(TryLockError::Error(e)) => Err(CliError::file("lock", &path, e)),
    }
}
