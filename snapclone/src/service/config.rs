//! [`SnapcloneConfig`]: an instance's TOML configuration. Unknown keys are errors.
//!
//! Invariant: a configuration that passes [`SnapcloneConfig::validate`] can be run. Validation
//! reports all problems together, so the operator edits the file only once.

use super::failure::chain;
use super::listen_addr::ListenAddr;
use crate::backend::RepoLocation;
use crate::error::RepoError;
use ogee_client::discovery::{Discovery, metrics_address, with_later_nodes};
use ogee_common::limits::SERVICE_TASK_CHOICES_MAX;
use ogee_common::name::{NameError, check_name};
use ogee_network::net::{Address, TlsConfig};
use serde::Deserialize;
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The port that `ogee setup --metrics` opens.
const METRICS_PORT: u16 = 9300;

/// Concurrent tasks per snapclone. Each keeps 16 blocks in memory.
const SNAPCLONE_TASKS_MAX: usize = 64;

/// The maximum number of repositories in the file. An instance lists these and the cluster's
/// repositories in a single call, so each kind gets half of that call's limit.
const REPOSITORIES_MAX: usize = SERVICE_TASK_CHOICES_MAX / 2;

/// The configuration of one instance.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SnapcloneConfig {
    /// Addresses of the MDS nodes, `host:port`. Default: those that `ogee` uses on this host.
    #[serde(default)]
    pub mds: Vec<String>,
    /// Maximum number of concurrent tasks. As many restores may run beside them. Default: 4.
    #[serde(default = "default_tasks")]
    pub tasks: usize,
    /// Repositories in addition to those of the cluster, or this host's own settings for one of the
    /// cluster's.
    #[serde(rename = "repository", default)]
    pub repositories: Vec<RepositoryConfig>,
    /// TLS to the cluster, with a client certificate. Off by default. See [`TlsConfig`].
    pub tls: Option<TlsConfig>,
    /// The REST API. Off by default.
    pub api: Option<ApiConfig>,
    /// Curve's API. Off by default.
    pub curve: Option<CurveConfig>,
    /// The `host:port` that serves `GET /metrics` for Prometheus. Off by default. It has no
    /// TLS or tokens and exposes no volume names.
    pub metrics: Option<Address>,
    /// The `host:port` that serves paired clusters. It opens at the first pairing. Default: port
    /// 7400 of all interfaces, or only of loopback if the MDS is reached through loopback.
    pub mirror_listen: Option<Address>,
}

/// The REST API.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ApiConfig {
    /// The listen address: `host:port` or `unix:/path`.
    pub listen: ListenAddr,
    /// The tokens file. Without one there is no authentication, so `listen` must be local.
    pub tokens: Option<PathBuf>,
    /// A folder with `ca.pem`, `cert.pem` and `key.pem`. Enables TLS 1.3 on TCP. Off by default.
    pub tls_dir: Option<PathBuf>,
}

/// Curve's API, whose clients support neither tokens nor TLS.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CurveConfig {
    /// The listen address: `host:port` or `unix:/path`.
    pub listen: ListenAddr,
    /// Allow a non-local address. Every host that can connect then has full access to the API.
    #[serde(default)]
    pub trust_network: bool,
    /// Further DNS names by which clients or a proxy call the listener, without a port.
    #[serde(default)]
    pub names: Vec<String>,
}

/// Enough to keep two cores busy.
fn default_tasks() -> usize {
    4
}

/// A repository and the name that tasks use for it.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "toml::Table")]
pub struct RepositoryConfig {
    /// Its name, the same in all instances.
    pub name: String,
    /// Its location.
    pub location: RepoLocation,
}

impl TryFrom<toml::Table> for RepositoryConfig {
    type Error = toml::de::Error;

    fn try_from(mut table: toml::Table) -> Result<Self, toml::de::Error> {
        let missing = || <toml::de::Error as serde::de::Error>::custom("a repository needs a name");
        let name = String::deserialize(table.remove("name").ok_or_else(missing)?)?;
        Ok(Self { name, location: RepoLocation::deserialize(toml::Value::Table(table))? })
    }
}

/// The configuration cannot be used.
pub type ConfigError = ogee_config::ConfigError<ConfigProblem>;

/// One wrong value.
#[derive(Debug, thiserror::Error)]
pub enum ConfigProblem {
    /// No MDS address is given.
    #[error("mds: expected at least one host:port")]
    NoMds,
    /// An MDS address is malformed.
    #[error("mds: invalid address {0:?}; expected host:port")]
    MdsAddr(String),
    /// `tasks` is 0 or above the limit that bounds memory use.
    #[error("tasks = {0}: expected 1 to {SNAPCLONE_TASKS_MAX}")]
    Tasks(usize),
    /// There are too many repositories.
    #[error("[[repository]]: found {0}, expected at most {REPOSITORIES_MAX}")]
    Repositories(usize),
    /// A malformed name.
    #[error("repository name = {0:?}: {1}")]
    Name(String, NameError),
    /// A name that is used twice.
    #[error("repository name = {0:?} is used twice")]
    Twice(String),
    /// A repository's location is invalid.
    #[error("repository {0:?}: {text}", text = chain(.1))]
    RepoLocation(String, RepoError),
    /// The file holds secrets that all users can read.
    #[error("it holds keys, and every user of this host has access to it; run chmod o= on it")]
    PublicSecrets,
    /// A relative path.
    #[error("{0} = {1:?}: expected an absolute path")]
    RelativePath(&'static str, PathBuf),
    /// The REST API would be open to the network without tokens.
    #[error(
        "api.listen = {0}: others can connect, so api.tokens must name a tokens file; or listen on a loopback address or unix:/path"
    )]
    Open(ListenAddr),
    /// Curve's API would be open to the network without `trust_network`.
    #[error(
        "curve.listen = {0}: others can connect, and Curve's clients send no tokens; listen on a loopback address or unix:/path, or set curve.trust_network = true"
    )]
    CurveOpen(ListenAddr),
    /// `mirror_listen` has port 0, so peers could not know where to connect.
    #[error("mirror_listen: expected a port other than 0")]
    MirrorPort,
    /// TLS is configured for a UNIX socket.
    #[error("api.tls_dir: TLS is not supported on a UNIX socket")]
    SocketTls,
}

impl SnapcloneConfig {
    /// Reads and validates a configuration file.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let mut config = Self::read(path)?;
        config.mds = match config.mds.is_empty() {
            true => Discovery::default().mds_addrs().unwrap_or_default(),
            false => with_later_nodes(config.mds),
        };
        config.metrics = config.metrics.or_else(|| metrics_address(METRICS_PORT));
        config.validate().map(|()| config)
    }

    /// Reads and validates only the repositories of a file. Other keys may be missing.
    pub fn load_repositories(path: &Path) -> Result<Vec<RepositoryConfig>, ConfigError> {
        let config = Self::read(path)?;
        let problems = config.repository_problems();
        if problems.is_empty() {
            Ok(config.repositories)
        } else {
            Err(ConfigError::Invalid(problems))
        }
    }

    /// Parses a file. It may hold secrets only if other users have no access to it.
    fn read(path: &Path) -> Result<Self, ConfigError> {
        let is_public =
            std::fs::metadata(path).is_ok_and(|it| it.is_file() && it.mode() & 0o006 != 0);
        match ogee_config::load::<Self, _>(path, |_| Ok(())) {
            // Remove the quoted line from the error, because it may contain a secret and errors are
            // logged.
            Err(ConfigError::Syntax(mut error)) if !is_public => {
                error.set_input(None);
                Err(ConfigError::Syntax(error))
            }
            Ok(config)
                if is_public && config.repositories.iter().any(|r| r.location.has_secrets()) =>
            {
                Err(ConfigError::Invalid(vec![ConfigProblem::PublicSecrets]))
            }
            read => read,
        }
    }

    /// Validates the configuration and reports all problems in one [`ConfigError::Invalid`].
    pub fn validate(&self) -> Result<(), ConfigError> {
        let mut problems = vec![];
        if self.mds.is_empty() {
            problems.push(ConfigProblem::NoMds);
        }
        let is_addr = |a: &str| {
            a.rsplit_once(':').is_some_and(|(h, p)| !h.is_empty() && p.parse::<u16>().is_ok())
        };
        problems
            .extend(self.mds.iter().filter(|a| !is_addr(a)).cloned().map(ConfigProblem::MdsAddr));
        if self.tasks == 0 || self.tasks > SNAPCLONE_TASKS_MAX {
            problems.push(ConfigProblem::Tasks(self.tasks));
        }
        problems.extend(self.repository_problems());
        if let Some(tls) = self.tls.as_ref().filter(|tls| !tls.dir.is_absolute()) {
            problems.push(ConfigProblem::RelativePath("tls.dir", tls.dir.clone()));
        }
        self.check_listeners(&mut problems);
        if problems.is_empty() { Ok(()) } else { Err(ConfigError::Invalid(problems)) }
    }

    fn repository_problems(&self) -> Vec<ConfigProblem> {
        let mut problems = vec![];
        if self.repositories.len() > REPOSITORIES_MAX {
            problems.push(ConfigProblem::Repositories(self.repositories.len()));
        }
        let mut names = BTreeSet::new();
        for repository in &self.repositories {
            let name = repository.name.clone();
            if let Err(e) = check_name(&name) {
                problems.push(ConfigProblem::Name(name.clone(), e));
            }
            if !names.insert(name.clone()) {
                problems.push(ConfigProblem::Twice(name.clone()));
            }
            if let Err(e) = repository.location.backend() {
                problems.push(ConfigProblem::RepoLocation(name, e));
            }
        }
        problems
    }

    fn check_listeners(&self, problems: &mut Vec<ConfigProblem>) {
        if self.mirror_listen.as_ref().is_some_and(|address| address.port() == 0) {
            problems.push(ConfigProblem::MirrorPort);
        }
        if let Some(api) = &self.api {
            for (key, path) in [("api.tokens", &api.tokens), ("api.tls_dir", &api.tls_dir)] {
                if let Some(path) = path.as_ref().filter(|path| !path.is_absolute()) {
                    problems.push(ConfigProblem::RelativePath(key, path.clone()));
                }
            }
            if api.tokens.is_none() && !api.listen.is_local() {
                problems.push(ConfigProblem::Open(api.listen.clone()));
            }
            if api.tls_dir.is_some() && matches!(api.listen, ListenAddr::Unix(_)) {
                problems.push(ConfigProblem::SocketTls);
            }
        }
        let guarded = self.curve.as_ref().filter(|curve| !curve.trust_network);
        if let Some(curve) = guarded.filter(|curve| !curve.listen.is_local()) {
            problems.push(ConfigProblem::CurveOpen(curve.listen.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<SnapcloneConfig, ConfigError> {
        let config: SnapcloneConfig =
            toml::from_str(text).map_err(|e| ConfigError::Syntax(Box::new(e)))?;
        config.validate()?;
        Ok(config)
    }

    #[test]
    fn a_whole_file_is_understood() {
        let text = "mds = [\"10.0.0.1:7000\"]\n[[repository]]\nname = \"main\"\nurl = \"file:///srv/backup\"\nkey_file = \"/etc/key\"\n";
        let config = read(text).expect("a configuration");
        assert_eq!((config.tasks, config.repositories.len()), (4, 1));
        assert_eq!(config.repositories[0].location.key_file, Some("/etc/key".into()));
    }

    #[test]
    fn all_mistakes_are_reported_at_once() {
        let text = "mds = [\"nowhere\"]\ntasks = 0\n[[repository]]\nname = \"a b\"\nurl = \"main\"\n\
            [[repository]]\nname = \"x\"\nurl = \"file:///x\"\n[[repository]]\nname = \"x\"\nurl = \"file:///y\"\n[tls]\ndir = \"tls\"\n";
        let error = read(text).expect_err("mistakes").to_string();
        for part in ["nowhere", "tasks = 0", "\"a b\"", "s3://bucket", "used twice", "tls.dir"] {
            assert!(error.contains(part), "{part}: {error}");
        }
        assert!(!error.contains('\n'));
        let error = read("mds = []\n").expect_err("nothing").to_string();
        assert!(error.contains("mds"), "{error}");
        assert!(read("mds = [\"a:1\"]\n").is_ok(), "policies for snapshots need no repository");
        let unknown = "mds = [\"a:1\"]\n[[repository]]\nname = \"x\"\nurl = \"file:///x\"\ncolour = \"red\"\n";
        assert!(matches!(read(unknown), Err(ConfigError::Syntax(_))));
        assert!(matches!(read("mds = [\"a:1\"]\nport = 1\n"), Err(ConfigError::Syntax(_))));
    }
    #[test]
    fn nobody_is_let_in_from_elsewhere_without_a_token() {
        let with = |more: &str| {
            read(&format!(
                "mds = [\"a:1\"]\n[[repository]]\nname = \"x\"\nurl = \"file:///x\"\n{more}"
            ))
        };
        for fine in [
            "[api]\nlisten = \"127.0.0.1:5556\"\n",
            "[api]\nlisten = \"unix:/run/ogee.sock\"\n",
            "[api]\nlisten = \"0.0.0.0:5556\"\ntokens = \"/etc/ogee/tokens\"\ntls_dir = \"/etc/ogee/tls\"\n",
            "[curve]\nlisten = \"127.0.0.1:5555\"\n",
            "[curve]\nlisten = \"0.0.0.0:5555\"\ntrust_network = true\n",
        ] {
            assert!(with(fine).is_ok(), "{fine}");
        }
        for (bad, part) in [
            ("[api]\nlisten = \"0.0.0.0:5556\"\n", "api.tokens"),
            ("[api]\nlisten = \"[::]:5556\"\n", "api.tokens"),
            ("[api]\nlisten = \"127.0.0.1:5556\"\ntokens = \"tokens\"\n", "absolute"),
            ("[api]\nlisten = \"unix:/a\"\ntls_dir = \"/tls\"\n", "TLS is not supported"),
            ("[api]\nlisten = \"5556\"\n", "invalid address"),
            ("[curve]\nlisten = \"10.0.0.1:5555\"\n", "trust_network"),
        ] {
            let error = with(bad).expect_err(bad).to_string();
            assert!(error.contains(part) && !error.contains('\n'), "{bad}: {error}");
        }
    }
}
