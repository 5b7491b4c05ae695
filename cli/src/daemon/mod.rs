//! `ogee mds`, `ogee chunkserver` and `ogee snapclone`: run a daemon in the foreground until SIGINT
//! or SIGTERM.
//!
//! Each daemon has one file, with its startup code and any dev cluster configuration.

pub(crate) mod chunkserver;
pub(crate) mod mds;
pub(crate) mod snapclone;

use clap::Args;
use ogee_proto::net::TlsConfig;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// Arguments common to all daemons.
#[derive(Debug, Clone, Args)]
pub(crate) struct DaemonArgs {
    /// The configuration, a TOML file
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
}

/// A daemon of a dev cluster.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DevDaemon<'a> {
    /// Index among daemons of the same kind, from 1.
    pub number: u32,
    /// Its data directory.
    pub data: &'a Path,
    /// Listen address.
    pub listen: SocketAddr,
    /// Address of the metrics endpoint.
    pub metrics: Option<SocketAddr>,
    /// Addresses of all MDS nodes.
    pub mds: &'a [SocketAddr],
    /// Its certificates, if the cluster has any.
    pub tls: Option<&'a TlsConfig>,
}

/// Raises the open file limit to the hard limit. A chunkserver keeps thousands of chunk files open,
/// but a login session defaults to 1,024.
pub(crate) fn allow_many_files() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    // On failure the daemon continues, and reports an error if it runs out of descriptors.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, maximum: limit.maximum });
}
