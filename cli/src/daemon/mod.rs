//! `ogee mds`, `ogee chunkserver` and `ogee snapclone`: run a daemon in the foreground until SIGINT
//! or SIGTERM.

pub(crate) mod chunkserver;
pub(crate) mod mds;
pub(crate) mod snapclone;

use clap::Args;
use std::path::PathBuf;

/// Arguments common to all daemons.
#[derive(Debug, Clone, Args)]
pub(crate) struct DaemonArgs {
    /// The configuration, a TOML file
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
}

/// Raises the open file limit to the hard limit. A chunkserver keeps thousands of chunk files open,
/// but a login session defaults to 1,024.
pub(crate) fn allow_many_files() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    // On failure the daemon continues, and reports an error if it runs out of descriptors.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, maximum: limit.maximum });
}
