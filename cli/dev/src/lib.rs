//! Runs a whole cluster on this machine, for experiments and tests.
//!
//! | file | what |
//! | --- | --- |
//! | `record.rs` | `dev.toml`: the addresses, chosen once and kept |
//! | `certificates.rs` | the cluster's own certificate authority, with `--tls` |
//! | `layout.rs`, `config.rs` | folders, configuration files, pid files and logs of the daemons |
//! | `ports.rs` | free ports outside the ephemeral range |
//! | `process.rs` | starts, finds and stops detached daemons |
//! | `ready.rs` | waits until the cluster serves |
//! | `up.rs`, `down.rs` | start and stop the whole cluster |
//!
//! Invariants: a folder belongs to one cluster, and only `destroy` touches its data. Every step can
//! be retried after a crash. A lock keeps two commands from changing one folder at once. The
//! daemons are the production ones.

mod certificates;
mod config;
mod down;
mod layout;
mod ports;
mod process;
mod ready;
mod record;
mod up;

pub use down::{StopOutcome, StoppedDaemon, destroy, down};
pub use layout::{DaemonSpec, Role};
pub use process::{NEW_DISK_VARIABLE, find, recorded_pid};
pub use ready::Member;
pub use up::{UpRequest, up};

use error::CliError;
use ogee_cli_support::error;
use ogee_cli_support::fail::{ErrorContext, OnFile, OrError};
use ogee_client::{Cluster, ClusterConfig};
use ogee_network::net::Network;
use record::DevClusterRecord;
use std::path::{Path, PathBuf};

type Result<T, E = CliError> = std::result::Result<T, E>;

/// A dev cluster that exists, whether it runs or not.
#[derive(Debug)]
pub struct DevCluster {
    /// Its folder. The path is canonical, because daemons are identified by their command line.
    pub root: PathBuf,
    record: DevClusterRecord,
}

impl DevCluster {
    /// Reads the cluster in `dir`. Fails with `NotFound` if there is none.
    pub fn open(dir: &Path) -> Result<Self> {
        let record = record::load_existing(dir)?;
        let root = dir.canonicalize().on_file("open", dir)?;
        Ok(Self { root, record })
    }

    /// Its daemons, the MDS first.
    pub fn daemons(&self) -> Vec<DaemonSpec> {
        layout::daemons(&self.root, &self.record)
    }

    /// The addresses of its MDS nodes.
    pub fn mds_addrs(&self) -> Vec<String> {
        self.record.mds.iter().map(ToString::to_string).collect()
    }

    /// A client that connects at its first call.
    pub fn connect(&self, description: &str) -> Result<Cluster> {
        let mds = self.mds_addrs();
        let description = description.to_owned();
        let tls = self.record.tls.then(|| ogee_client::discovery::dev_client_tls(&self.root));
        let network = Network::new(tls.as_ref()).or_failure("set up TLS")?;
        let config = ClusterConfig { mds, network, description, ..ClusterConfig::default() };
        Cluster::connect_lazy(config).context("connect")
    }
}
