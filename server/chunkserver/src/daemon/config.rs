//! Configuration of a chunkserver: a TOML file. Unknown keys are errors;
//! [`ChunkserverConfig::validate`] reports everything that is wrong at once.

use ogee_common::name::check_name;
use ogee_network::busy_poll;
use ogee_network::net::{Address, TlsConfig};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

/// The settings of one chunkserver: one process, one data directory, ideally one disk.
///
/// ```toml
/// data_dir = "/var/lib/ogee/cs-1"
/// listen = "10.0.0.11:7100"
/// mds = ["10.0.0.1:7000", "10.0.0.2:7000", "10.0.0.3:7000"]
/// zone = "rack-1"
/// host = "node-11"
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ChunkserverConfig {
    /// Where everything is kept. Empty at the first start.
    pub data_dir: PathBuf,
    /// If true, a missing `data_dir` is taken to mean that the disk is not mounted, and only
    /// `--new-disk` creates it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub require_data_dir: bool,
    /// Address that clients and other chunkservers connect to for data. Must not be a wildcard.
    pub listen: Address,
    /// gRPC addresses of the MDS nodes.
    pub mds: Vec<Address>,
    /// Pool that the disk joins.
    #[serde(default = "default_pool")]
    pub pool: String,
    /// Fault domain: no two replicas of a copyset share a zone.
    pub zone: String,
    /// Host name, for display.
    pub host: String,
    /// A name for the drive, if other chunkservers of this host may use other partitions of it.
    /// Those with the same name stay in one zone, and are drained and replaced together.
    /// `ogee setup` writes the id of the partition table here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drive: Option<String>,
    /// Bytes of the disk to use (default: the size of the file system).
    #[serde(default)]
    pub capacity_bytes: Option<u64>,
    /// Writes that need new space are refused when fewer bytes than this are free (default: the
    /// smaller of 1 GiB and 5 %).
    #[serde(default)]
    pub reserve_bytes: Option<u64>,
    /// MiB of page metadata kept in memory (default 256). Each TiB of written data has 1.5 to 3.5
    /// GiB of such metadata.
    #[serde(default = "number::<256>")]
    pub metadata_cache_mib: u32,
    /// Writes of at least this many KiB go straight to data blocks and the log keeps only a
    /// reference, so the data is written once (default 64, docs/adr/0017-large-writes-once.md).
    /// With 0, everything goes through the log.
    #[serde(default = "number::<LARGE_WRITE_KIB>")]
    pub large_write_kib: u32,
    /// The `host:port` that serves `GET /metrics` for Prometheus. By default, the cluster decides.
    /// It has no authentication and shows no volume names.
    #[serde(default)]
    pub metrics: Option<Address>,
    /// MiB per second that replicas on this disk fetch during a rebuild (default 128); 0: no limit.
    #[serde(default = "default_rebuild_mib_per_second")]
    pub rebuild_mib_per_second: u32,
    /// Hours between the starts of two full scrubs (default 168, a week); 0: only on request.
    #[serde(default = "number::<168>")]
    pub scrub_interval_hours: u32,
    /// Hours between the starts of two comparisons of this disk's records with the other replicas
    /// (default 24); 0: only as part of a scrub.
    #[serde(default = "number::<24>")]
    pub compare_interval_hours: u32,
    /// MiB per second that a scrub reads (default 32); 0: no limit.
    #[serde(default = "number::<32>")]
    pub scrub_mib_per_second: u32,
    /// MiB per second that the copysets led here copy to flatten clones or merge versions (default
    /// 32); 0: no limit.
    #[serde(default = "number::<32>")]
    pub flatten_mib_per_second: u32,
    /// Microseconds for which the chunkserver polls for the next event after traffic, instead of
    /// sleeping (default 0, at most 10,000). This lowers latency, but keeps a core busy.
    #[serde(default)]
    pub busy_poll_us: u32,
    /// TLS with other hosts, for both planes; by default none. See [`TlsConfig`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<TlsConfig>,
}

fn default_pool() -> String {
    "default".to_owned()
}

fn default_rebuild_mib_per_second() -> u32 {
    u32::try_from(crate::limits::INSTALL_BYTES_PER_SECOND >> 20).unwrap_or(u32::MAX)
}

/// Returns `N`. It exists because serde takes a function, not a constant, as a field's default.
const fn number<const N: u32>() -> u32 {
    N
}

/// The default of `large_write_kib`.
pub const LARGE_WRITE_KIB: u32 = 64;

/// Why a configuration was rejected.
type ConfigError = ogee_config::ConfigError<ConfigProblem>;

/// One wrong value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigProblem {
    /// The listening address is a wildcard or has port 0.
    #[error(
        "listen = \"{0}\": give the address and port that others connect to, not 0.0.0.0, [::] or port 0"
    )]
    Listen(Address),
    /// The list of MDS addresses is empty.
    #[error("mds is empty: name at least one MDS address")]
    NoMds,
    /// A name with characters that are not allowed.
    #[error("{key}: {why}")]
    Name {
        /// The key.
        key: &'static str,
        /// What is wrong.
        why: ogee_common::name::NameError,
    },
    /// `data_dir` is a relative path.
    #[error("data_dir = {0:?}: give an absolute path")]
    RelativeDataDir(PathBuf),
    /// The TLS directory is a relative path.
    #[error("tls.dir = {0:?}: give an absolute path")]
    RelativeTlsDir(PathBuf),
    /// The metadata cache is below its minimum size.
    #[error("metadata_cache_mib = {0}: at least 8")]
    CacheTooSmall(u32),
    /// The polling time is so long that an idle chunkserver would poll all the time.
    #[error("busy_poll_us = {0}: at most {max}; try 200", max = busy_poll::MICROS_MAX)]
    BusyPollTooLong(u32),
}

impl ChunkserverConfig {
    /// Reads and validates a file.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        ogee_config::load(path, Self::validate)
    }

    /// Checks every value and reports all problems at once.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let mut problems = vec![];
        if !self.listen.is_specific() {
            problems.push(ConfigProblem::Listen(self.listen.clone()));
        }
        if self.busy_poll_us > busy_poll::MICROS_MAX {
            problems.push(ConfigProblem::BusyPollTooLong(self.busy_poll_us));
        }
        if self.mds.is_empty() {
            problems.push(ConfigProblem::NoMds);
        }
        let names = [("pool", &self.pool), ("zone", &self.zone), ("host", &self.host)];
        for (key, value) in names.into_iter().chain(self.drive.iter().map(|it| ("drive", it))) {
            if let Err(why) = check_name(value) {
                problems.push(ConfigProblem::Name { key, why });
            }
        }
        if !self.data_dir.is_absolute() {
            problems.push(ConfigProblem::RelativeDataDir(self.data_dir.clone()));
        }
        if let Some(tls) = self.tls.as_ref().filter(|tls| !tls.dir.is_absolute()) {
            problems.push(ConfigProblem::RelativeTlsDir(tls.dir.clone()));
        }
        if self.metadata_cache_mib < 8 {
            problems.push(ConfigProblem::CacheTooSmall(self.metadata_cache_mib));
        }
        if problems.is_empty() { Ok(()) } else { Err(ConfigError::Invalid(problems)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = r#"
        data_dir = "/var/lib/ogee/cs-1"
        listen = "10.0.0.11:7100"
        mds = ["10.0.0.1:7000"]
        zone = "rack-1"
        host = "node-11"
    "#;

    #[test]
    fn a_minimal_file_is_enough() {
        let config: ChunkserverConfig = toml::from_str(GOOD).expect("the example is valid");
        assert_eq!(config.pool, "default");
        assert_eq!(config.validate(), Ok(()));
    }

    #[test]
    fn unknown_keys_are_refused() {
        let text = format!("{GOOD}\nzoen = 1");
        let error = toml::from_str::<ChunkserverConfig>(&text).expect_err("a typo must not pass");
        assert!(error.to_string().contains("zoen"), "{error}");
    }

    #[test]
    fn all_problems_are_reported_at_once() {
        let mut config: ChunkserverConfig = toml::from_str(GOOD).expect("valid");
        config.listen = "0.0.0.0:0".parse().expect("an address");
        config.mds.clear();
        config.zone = "a b".to_owned();
        config.data_dir = "x".into();
        config.metadata_cache_mib = 1;
        config.busy_poll_us = 1_000_000;
        let Err(ConfigError::Invalid(problems)) = config.validate() else {
            panic!("must be refused")
        };
        assert_eq!(problems.len(), 6, "{problems:?}");
    }
}
