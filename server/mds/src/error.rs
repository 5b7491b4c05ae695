//! [`MdsError`]: why a node did not start or stopped.

use crate::config::ConfigError;
use ogee_raft::{OpenError, WalError};
use std::error::Error;
use std::path::{Path, PathBuf};

/// What a node was doing when it failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MdsErrorStage {
    /// Reading its certificates.
    #[error("read certificates")]
    Certificate,
    /// Listening on its addresses.
    #[error("listen for clients and peers")]
    Listen,
    /// Opening its data directory.
    #[error("open data directory")]
    DataDir,
    /// Reading its identity.
    #[error("read identity of the node")]
    Identity,
    /// Opening its metadata.
    #[error("open metadata store")]
    Store,
    /// Opening its log.
    #[error("open log")]
    Log,
    /// Joining the group.
    #[error("join the MDS group")]
    Join,
    /// Serving calls.
    #[error("serve calls")]
    Serve,
    /// Replicating; the disk of the log or the metadata failed.
    #[error("replicate metadata")]
    Replicate,
}

/// Why a node cannot run.
#[derive(Debug, thiserror::Error)]
pub enum MdsError {
    /// The configuration is wrong.
    #[error("read configuration")]
    Config(#[source] ConfigError),
    /// The data directory has no identity and `bootstrap` is not set.
    #[error(
        "{} has no identity: is its disk mounted? With `bootstrap = true` it becomes that of a new \
         node", .0.display()
    )]
    NoIdentity(PathBuf),
    /// An incompatible version of Ogee wrote the data directory. Nothing in it was changed.
    #[error(
        "{} has data format {found}, but this version of Ogee reads only format {known}; start \
         it with the version that wrote it",
        dir.display()
    )]
    Format {
        /// The directory.
        dir: PathBuf,
        /// Its format.
        found: u8,
        /// The format of this version.
        known: u8,
    },
    /// The data directory belongs to another node or cluster.
    #[error("{} belongs to node {node} of cluster {cluster:?}", dir.display())]
    OtherIdentity {
        /// The directory.
        dir: PathBuf,
        /// The node it belongs to.
        node: u32,
        /// The cluster it belongs to.
        cluster: String,
    },
    /// The node was removed from the cluster, or its number belongs to another data directory.
    #[error("MDS node {node} was removed from the cluster; to let this machine join again as a new node, delete {}", dir.display())]
    Removed {
        /// Its number.
        node: u32,
        /// Its now unusable data directory.
        dir: PathBuf,
    },
    /// A wiped node formed a new cluster although one with that name already exists.
    #[error(
        "{addr} belongs to a cluster of this name, which knows this node: delete {}, write `peers = [{{ addr = \"{addr}\" }}]` \
         into the configuration and start again", dir.display()
    )]
    SecondCluster {
        /// A node of the original cluster.
        addr: String,
        /// The data directory of the new cluster, which has no chunkservers.
        dir: PathBuf,
    },
    /// The other nodes were wiped or restored from older copies and lost changes that this one has.
    #[error(
        "MDS node {node} has changes that the other nodes have lost; if `ogee status` asks for it, \
         run `ogee admin mds recover`; then move {} away and start this node again: it joins as a \
         new one", dir.display()
    )]
    LogDivergence {
        /// Its number.
        node: u32,
        /// Its directory.
        dir: PathBuf,
    },
    /// The data directory has lost something that this node acknowledged.
    #[error(
        "{} is damaged ({why}); if `ogee admin mds ls` answers, move it away, start this node with \
         `bootstrap = true`, and run `ogee admin mds rm` with its old number; otherwise see: ogee \
         admin mds recover --help", dir.display()
    )]
    Damaged {
        /// Its directory.
        dir: PathBuf,
        /// What was found.
        why: String,
    },
    /// A lower layer failed.
    #[error("{stage}")]
    Failed {
        /// What the node was doing.
        stage: MdsErrorStage,
        /// Why it failed.
        #[source]
        source: Box<dyn Error + Send + Sync>,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the list of MDS nodes is damaged")]
pub(crate) struct DamagedRoster;

impl MdsError {
    pub(crate) fn damaged(dir: &Path, why: impl Into<String>) -> Self {
        Self::Damaged { dir: dir.to_owned(), why: why.into() }
    }

    /// Adds the next step if the cause is a damaged or missing file in `dir`.
    pub(crate) fn with_advice(self, dir: &Path) -> Self {
        let causes = || std::iter::successors(self.source(), |&error| error.source());
        let is_damage = causes().any(|error| {
            WalError::is_corruption(error)
                || error.is::<DamagedRoster>()
                || error.downcast_ref().is_some_and(OpenError::is_gap)
        });
        let why = causes().map(ToString::to_string).collect::<Vec<_>>().join(": ");
        if is_damage { Self::damaged(dir, why) } else { self }
    }

    /// Wraps an error from a lower layer.
    pub(crate) fn at<E: Into<Box<dyn Error + Send + Sync>>>(
        stage: MdsErrorStage,
    ) -> impl FnOnce(E) -> Self {
        move |source| Self::Failed { stage, source: source.into() }
    }
}
