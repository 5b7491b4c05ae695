//! Ogee's wire protocols: the binary data protocol ([`data`]), the gRPC control plane ([`mds`]),
//! and the certificates and tickets of [`access`]. The crate `ogee-network` carries them.
//!
//! Invariants: all input from a socket is validated before use, every length is checked against a
//! limit before allocating, and no decoder panics.

pub mod access;
pub mod data;
mod disks;
pub mod grpc;
pub mod key;
pub mod limits;
pub mod load;
pub mod metadata_copy;
pub mod neighbours;
mod notify;
mod nvme;
mod owner;
pub mod policy;
mod qos;
mod repository;
pub mod room;
mod stop;
mod words;
mod work;

pub use mds::task_work::Work;
pub use qos::{limit_changes, volume_limits};

/// The messages of the MDS, from `protos/`. [`grpc`] carries them.
#[allow(missing_docs, clippy::all, unreachable_pub, clippy::unwrap_used, clippy::too_many_lines)]
pub mod mds {
    tonic::include_proto!("ogee.mds.v1");
}

/// The human-readable version of this build.
pub const BUILD_VERSION: &str = env!("CARGO_PKG_VERSION");
/// The newest feature level that this build supports. A level covers disk and log formats that
/// older builds cannot read. A cluster uses the level that its operator has finalised. See
/// `docs/internals/upgrades.md`.
///
/// A build with the feature `test-hooks` plays an older one if `OGEE_TEST_LEVEL` names its level.
pub fn feature_level() -> u32 {
    const NEWEST: u32 = 2;
    if ogee_common::TEST_HOOKS
        && let Ok(level) = std::env::var("OGEE_TEST_LEVEL")
    {
        return level.parse().expect("the test sets OGEE_TEST_LEVEL to a number");
    }
    NEWEST
}

/// gRPC metadata key for a request's unique number, 32 hex digits. The MDS applies a mutation once
/// and gives every retry the same reply.
pub const REQUEST_METADATA: &str = "ogee-request";

/// gRPC metadata key for the [`access::Principal`] on whose behalf a service calls.
pub const PRINCIPAL_METADATA: &str = "ogee-on-behalf-of";

/// gRPC metadata key by which a non-leader MDS names the leader's address.
pub const LEADER_METADATA: &str = "ogee-leader";
/// gRPC metadata key that carries an [`MdsErrorKind`].
pub const ERROR_METADATA: &str = "ogee-error";

macro_rules! error_kinds {
    ($($(#[$doc:meta])* $name:ident = $text:literal),+ $(,)?) => {
        /// Why the MDS refused a call, in machine-readable form. The status message is for people.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        pub enum MdsErrorKind { $($(#[$doc])* $name),+ }

        impl MdsErrorKind {
            /// The word used in metadata and in `--json` errors.
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$name => $text),+ }
            }

            /// The kind named by `text`, if there is one.
            pub fn parse(text: &str) -> Option<Self> {
                match text { $($text => Some(Self::$name),)+ _ => None }
            }
        }
    };
}

error_kinds! {
    /// The named volume, snapshot, folder, pool or copyset does not exist.
    NotFound = "not-found",
    /// The name is taken.
    AlreadyExists = "already-exists",
    /// A field is out of range or malformed.
    InvalidArgument = "invalid-argument",
    /// The volume is attached by another client.
    Attached = "attached",
    /// The attach epoch is not the current one.
    Fenced = "fenced",
    /// Something still refers to the object (snapshots, clones, a folder's content).
    InUse = "in-use",
    /// The caller's role or tenant does not allow this.
    Denied = "denied",
    /// The volume is encrypted, and the caller lacks its key. Or the caller has the key of another.
    NeedsKey = "needs-key",
    /// The change would delete copies or end a protection. The message says which, and the caller
    /// may repeat the call with `confirm`.
    NeedsConfirmation = "needs-confirmation",
    /// Too few zones, chunkservers or bytes.
    NoSpace = "no-space",
    /// A limit of the system is reached (ancestry depth, path length).
    Limit = "limit",
    /// This node is not the leader. Try the leader it names, or retry if it names none.
    NotLeader = "not-leader",
    /// The request belongs to another cluster, or a disk's identity does not match.
    WrongCluster = "wrong-cluster",
    /// A temporary failure. The outcome may be unknown, but a retry is safe.
    Unavailable = "unavailable",
    /// The metadata is older than the cluster. The MDS refuses changes until it has been recovered.
    Outdated = "outdated",
}

impl MdsErrorKind {
    /// Whether the error is transient, so that running clients should wait and retry.
    pub const fn passes(self) -> bool {
        matches!(self, Self::Unavailable | Self::NotLeader | Self::Outdated)
    }
}

/// Says that the client `by` keeps a command from changing the volume `path`, and what to do.
#[must_use]
pub fn attached_text(path: &str, by: &str, is_gone: bool) -> String {
    let advice = if is_gone {
        ", which is gone (dead, or cut off from the cluster); if no guest runs there"
    } else {
        "; shut its guest down or stop that client first, or if it has crashed"
    };
    format!("attached by {by}{advice}: ogee volume detach {path}")
}
