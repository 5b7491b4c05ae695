//! Finds the cluster, in the same way for the command line and for the SDK.
//!
//! The addresses come, in this order, from the caller, the caller's dev cluster, `OGEE_MDS`,
//! `OGEE_DIR`, `./ogee-dev` if that is a dev cluster, and the host's configuration. The host's
//! certificates are presented only to the cluster that its configuration names. If the addresses
//! include the host's own MDS node, the nodes that it knows are added.

mod host_conf;

use crate::encryption::Keyring;
use host_conf::HostConf;
use ogee_network::net::{Address, KEY_FILE, Network, TlsConfig, TlsError};
use ogee_proto::access::{Role, TLS_ROOT};
use serde::Deserialize;
use std::io;
use std::path::{Path, PathBuf};

/// The file in which a dev cluster lists its daemons.
pub const DEV_RECORD: &str = "dev.toml";

/// Where the host's MDS node lists all nodes, one per line, beginning with itself.
pub const NODES_FILE: &str = "/var/lib/ogee/mds-nodes";
/// Environment variable with the host address at which daemons serve metrics on their default
/// ports.
pub const METRICS_VARIABLE: &str = "OGEE_METRICS_HOST";
/// Where a host keeps the wrapping keys of encrypted volumes.
const KEY_DIR: &str = "/etc/ogee/keys";

/// Why no cluster was found.
#[derive(Debug, thiserror::Error)]
pub enum DiscoveryError {
    /// No argument, environment variable or configuration file names a cluster.
    #[error(
        "this host belongs to no cluster yet; to create or join one: ogee setup; to try Ogee out: \
         ogee dev up; to reach an existing cluster, use --mds HOST:PORT or set OGEE_MDS"
    )]
    Unspecified,
    /// The folder is not that of a dev cluster.
    #[error("{0} holds no dev cluster; create one: ogee dev up --dir {0}")]
    NoDevCluster(PathBuf),
    /// A malformed address: its origin, and the address itself.
    #[error("{0}: invalid address {1:?}; expected host:port[,host:port]")]
    Address(&'static str, String),
    /// A file is unreadable or damaged.
    #[error("read {0}")]
    File(PathBuf, #[source] io::Error),
    /// The host has certificates, but none for this user.
    #[error("this user can read no certificate in {TLS_ROOT}; use sudo, or --tls-dir DIR")]
    NoCertificate,
    /// The certificates cannot be used.
    #[error("set up TLS")]
    Tls(#[from] TlsError),
}

type Result<T> = std::result::Result<T, DiscoveryError>;

/// The caller's explicit choice of a cluster. Anything unset comes from the environment.
#[derive(Debug, Clone, Default)]
pub struct Discovery {
    /// Addresses of the MDS nodes, `host:port`.
    pub mds: Vec<String>,
    /// The folder of a dev cluster.
    pub dev_dir: Option<PathBuf>,
    /// A folder with `ca.pem`, `cert.pem` and `key.pem`.
    pub tls_dir: Option<PathBuf>,
}

/// The part of [`DEV_RECORD`] that clients need.
#[derive(Deserialize)]
struct DevRecord {
    mds: Vec<String>,
    #[serde(default)]
    tls: bool,
}

impl DevRecord {
    fn load(dir: &Path) -> Result<Self> {
        let path = dir.join(DEV_RECORD);
        let text =
            read_if_exists(&path)?.ok_or_else(|| DiscoveryError::NoDevCluster(dir.into()))?;
        toml::from_str(&text).map_err(|e| DiscoveryError::File(path, io::Error::other(e)))
    }
}

/// Reads the host's configuration. A missing file counts as empty.
fn load_host_conf() -> Result<HostConf> {
    Ok(HostConf::parse(&read_if_exists(&host_conf::path())?.unwrap_or_default()))
}

impl Discovery {
    /// The folder of the dev cluster, whether or not there is one.
    pub fn dev_dir(&self) -> PathBuf {
        self.named_dev_dir().unwrap_or_else(|| "./ogee-dev".into())
    }

    fn named_dev_dir(&self) -> Option<PathBuf> {
        self.dev_dir.clone().or_else(|| std::env::var_os("OGEE_DIR").map(PathBuf::from))
    }

    /// The folder of the selected cluster, if that is a dev cluster.
    pub fn dev_cluster(&self) -> Option<PathBuf> {
        let found = Some(self.dev_dir()).filter(|_| !self.has_addrs() && self.has_dev_record());
        self.dev_dir.clone().or(found)
    }

    fn has_addrs(&self) -> bool {
        !self.mds.is_empty() || mds_variable().is_some()
    }

    fn has_dev_record(&self) -> bool {
        self.dev_dir().join(DEV_RECORD).is_file()
    }

    fn names_dev_cluster(&self) -> bool {
        self.named_dev_dir().is_some() || self.has_dev_record()
    }

    /// A variable of the host's configuration, unless another source selects the cluster.
    pub fn host_setting(&self, name: &str) -> Result<Option<String>> {
        if self.has_addrs() || self.names_dev_cluster() {
            return Ok(None);
        }
        Ok(load_host_conf()?.get(name).map(str::to_owned))
    }

    /// The zone that `OGEE_ZONE` names, in the environment or else in the host's configuration.
    pub fn zone(&self) -> Result<Option<String>> {
        self.setting("OGEE_ZONE")
    }

    /// The keys of encrypted volumes. `dir` and `command` default to `OGEE_KEY_DIR` and
    /// `OGEE_KEY_COMMAND`. Failing that, the folder is `keys` in a dev cluster, and otherwise
    /// `/etc/ogee/keys`.
    pub fn keyring(&self, dir: Option<PathBuf>, command: Option<String>) -> Result<Keyring> {
        let dir = dir.or(self.setting("OGEE_KEY_DIR")?.map(PathBuf::from));
        let dir = dir.or_else(|| Some(self.dev_cluster()?.join("keys")));
        let command = command.or(self.setting("OGEE_KEY_COMMAND")?);
        Ok(Keyring::new(dir.unwrap_or_else(|| KEY_DIR.into()), command))
    }

    /// A variable of the environment, or else of the host's configuration.
    pub fn setting(&self, name: &str) -> Result<Option<String>> {
        match std::env::var(name) {
            Ok(value) if !value.is_empty() => Ok(Some(value)),
            _ => self.host_setting(name),
        }
    }

    /// The addresses of the MDS nodes.
    pub fn mds_addrs(&self) -> Result<Vec<String>> {
        if !self.mds.is_empty() {
            return checked(&self.mds.join(","), "--mds");
        }
        if let Some(list) = mds_variable().filter(|_| self.dev_dir.is_none()) {
            return checked(&list, "OGEE_MDS").map(with_later_nodes);
        }
        if self.names_dev_cluster() {
            return Ok(DevRecord::load(&self.dev_dir())?.mds);
        }
        let list = self.host_setting("OGEE_MDS")?.ok_or(DiscoveryError::Unspecified)?;
        checked(&list, host_conf::PATH).map(with_later_nodes)
    }

    /// The transport, with the certificates of the caller, the dev cluster or the host.
    pub fn network(&self) -> Result<Network> {
        let dir =
            self.tls_dir.clone().or_else(|| std::env::var_os("OGEE_TLS_DIR").map(PathBuf::from));
        let config = match (dir, self.dev_cluster()) {
            (Some(dir), _) => Some(TlsConfig { dir }),
            (None, Some(dev)) => {
                (self.has_dev_record() && DevRecord::load(&dev)?.tls).then(|| dev_client_tls(&dev))
            }
            (None, None) => self.host_tls_dir()?.map(|dir| TlsConfig { dir }),
        };
        Ok(Network::new(config.as_ref())?)
    }

    /// The certificate folder that the host's configuration names, or else that of the most
    /// privileged role whose key this user can read. `None` if the addresses are not those of the
    /// host's cluster.
    fn host_tls_dir(&self) -> Result<Option<PathBuf>> {
        if let Some(named) = self.host_setting("OGEE_TLS_DIR")? {
            return Ok(Some(named.into()));
        }
        let roles = Role::ALL.into_iter().filter(|role| *role != Role::Storage);
        let folders = roles.map(|role| Path::new(TLS_ROOT).join(role.as_str()));
        let folders: Vec<_> = folders.filter(|dir| dir.exists()).collect();
        if folders.is_empty() || !self.is_host_cluster()? {
            return Ok(None);
        }
        let readable =
            folders.into_iter().find(|dir| std::fs::File::open(dir.join(KEY_FILE)).is_ok());
        readable.map(Some).ok_or(DiscoveryError::NoCertificate)
    }

    fn is_host_cluster(&self) -> Result<bool> {
        let addrs = self.mds_addrs()?;
        let conf = load_host_conf()?;
        let mut own = conf.get("OGEE_MDS").unwrap_or_default().split(',');
        Ok(own.any(|own| addrs.iter().any(|addr| addr == own.trim())))
    }
}

/// Adds the nodes listed in [`NODES_FILE`], if `addrs` includes the node that wrote the file.
pub fn with_later_nodes(mut addrs: Vec<String>) -> Vec<String> {
    let text = std::fs::read_to_string(NODES_FILE).unwrap_or_default();
    let mut known: Vec<String> = text.lines().map(str::to_owned).collect();
    if known.first().is_some_and(|writer| addrs.contains(writer)) {
        known.retain(|addr| !addrs.contains(addr));
        addrs.extend(known);
    }
    addrs
}

/// Where a daemon with this usual port serves metrics, if [`METRICS_VARIABLE`] names a host.
pub fn metrics_address(port: u16) -> Option<Address> {
    Address::of_host(&std::env::var(METRICS_VARIABLE).ok()?, port).ok()
}

/// The certificates that clients present to a dev cluster with TLS.
pub fn dev_client_tls(dir: &Path) -> TlsConfig {
    TlsConfig { dir: dir.join("tls/admin") }
}

/// The host name, for display only.
pub fn host_name() -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let name = name.trim();
    if name.is_empty() { "unknown-host".to_owned() } else { name.to_owned() }
}

fn read_if_exists(path: &Path) -> Result<Option<String>> {
    match std::fs::read_to_string(path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        text => text.map(Some).map_err(|e| DiscoveryError::File(path.into(), e)),
    }
}

fn mds_variable() -> Option<String> {
    std::env::var("OGEE_MDS").ok().filter(|list| !list.trim().is_empty())
}

/// Splits and validates a comma-separated list of `host:port`. A typo would otherwise look like an
/// unreachable cluster.
fn checked(list: &str, origin: &'static str) -> Result<Vec<String>> {
    let check = |addr: &str| match addr.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => Ok(addr.into()),
        _ => Err(DiscoveryError::Address(origin, addr.into())),
    };
    list.split(',').map(str::trim).map(check).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_checked() {
        assert_eq!(checked("a:1, [::1]:70 ", "--mds").expect("good"), ["a:1", "[::1]:70"]);
        for bad in ["", "a", "a:", ":1", "a:99999"] {
            checked(&format!("a:1,{bad}"), "--mds").expect_err(bad);
        }
    }
}
