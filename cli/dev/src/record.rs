//! `DIR/dev.toml`: the daemons of a dev cluster and their addresses. The addresses never change,
//! because members identify each other by address.
//!
//! ```toml
//! mds = ["127.0.0.1:21001"]
//! chunkservers = ["127.0.0.1:21002", "127.0.0.1:21003", "127.0.0.1:21004"]
//! mds_metrics = ["127.0.0.1:21005"]
//! chunkserver_metrics = ["127.0.0.1:21006", "127.0.0.1:21007", "127.0.0.1:21008"]
//! snapclones = ["127.0.0.1:21009"]
//! ```
//!
//! The file is replaced atomically by rename. The rest of the folder layout derives from it.

use crate::Result;
use ogee_cli_support::fail::{self, OrError};
use ogee_cli_support::text::read_if_exists;
use ogee_client::discovery::DEV_RECORD as FILE;
use ogee_os::files::replace_file;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::path::Path;

const HEADER: &str =
    "# Made by `ogee dev up`: where the daemons of this cluster listen. Kept between runs.\n";

/// The daemons' addresses, in the order of their numbers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct DevClusterRecord {
    /// Addresses of `mds-1`, `mds-2`, ...
    pub mds: Vec<SocketAddr>,
    /// Addresses of `cs-1`, `cs-2`, ...
    pub chunkservers: Vec<SocketAddr>,
    /// Metrics addresses of the MDS nodes. Without them, they serve no metrics.
    #[serde(default)]
    pub mds_metrics: Vec<SocketAddr>,
    /// Metrics addresses of the chunkservers. Without them, they serve no metrics.
    #[serde(default)]
    pub chunkserver_metrics: Vec<SocketAddr>,
    /// Where `snapclone-1`, ... listen for paired clusters.
    #[serde(default)]
    pub snapclones: Vec<SocketAddr>,
    /// Where `nvme-1`, ... serve NVMe/TCP.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nvme_gateways: Vec<SocketAddr>,
    /// Whether connections use TLS, with certificates in `DIR/tls`.
    #[serde(default)]
    pub tls: bool,
}

impl DevClusterRecord {
    /// Reads the record in `dir`. Returns `None` if there is none, and an error if it is damaged.
    pub(crate) fn load(dir: &Path) -> Result<Option<Self>> {
        let path = dir.join(FILE);
        let Some(text) = read_if_exists(&path)? else { return Ok(None) };
        let record: Self = toml::from_str(&text).or_failure(format!("read {}", path.display()))?;
        if record.mds.is_empty() {
            return Err(fail::failure(format!("{} lists no MDS", path.display())));
        }
        Ok(Some(record))
    }

    /// Writes the record in `dir` atomically.
    pub(crate) fn save(&self, dir: &Path) -> Result<()> {
        let path = dir.join(FILE);
        let body = toml::to_string(self).or_failure(format!("write {}", path.display()))?;
        Ok(replace_file(&path, &format!("{HEADER}{body}"), None)?)
    }
}

/// Reads the record in `dir`. Fails with `ErrorKind::NotFound` if there is none.
pub(crate) fn load_existing(dir: &Path) -> Result<DevClusterRecord> {
    let text = format!("{} holds no dev cluster; create one: ogee dev up --dir {0}", dir.display());
    DevClusterRecord::load(dir)?.ok_or_else(|| fail::not_found(text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ErrorKind;

    #[test]
    fn a_record_is_read_as_it_was_written() {
        let dir = tempfile::tempdir().expect("a folder");
        assert_eq!(DevClusterRecord::load(dir.path()).expect("none"), None);
        assert_eq!(load_existing(dir.path()).expect_err("none").kind(), ErrorKind::NotFound);
        let addr = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let metrics = (vec![addr(4)], vec![addr(5), addr(6)]);
        let record = DevClusterRecord {
            mds: vec![addr(1)],
            chunkservers: vec![addr(2), addr(3)],
            mds_metrics: metrics.0,
            chunkserver_metrics: metrics.1,
            snapclones: vec![addr(7)],
            nvme_gateways: vec![addr(8)],
            tls: true,
        };
        record.save(dir.path()).expect("saved");
        assert_eq!(DevClusterRecord::load(dir.path()).expect("loaded"), Some(record));
        let client = ogee_client::discovery::Discovery {
            dev_dir: Some(dir.path().into()),
            ..Default::default()
        };
        assert_eq!(client.mds_addrs().expect("known"), vec!["127.0.0.1:1"]);
        assert_eq!(
            std::fs::read_dir(dir.path()).expect("list").count(),
            1,
            "no temporary file stays"
        );
    }

    #[test]
    fn a_record_without_metrics_is_read() {
        let dir = tempfile::tempdir().expect("a folder");
        std::fs::write(
            dir.path().join(FILE),
            "mds = [\"127.0.0.1:1\"]\nchunkservers = [\"127.0.0.1:2\"]",
        )
        .expect("written");
        let record = DevClusterRecord::load(dir.path()).expect("read").expect("a record");
        assert_eq!((record.chunkservers.len(), record.chunkserver_metrics.len()), (1, 0));
    }

    #[test]
    fn a_damaged_record_is_an_error_and_not_a_new_cluster() {
        let dir = tempfile::tempdir().expect("a folder");
        for text in [
            "mds = [",
            "mds = []\nchunkservers = []",
            "mds = [\"x\"]\nchunkservers = []",
            "color = 1",
        ] {
            std::fs::write(dir.path().join(FILE), text).expect("written");
            assert!(DevClusterRecord::load(dir.path()).is_err(), "{text}");
        }
    }
}
